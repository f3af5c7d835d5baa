//! `bench queue`: storing asynchronous calls durably, beside NATS JetStream and Redis Streams with
//! the same guarantee: a message is on the disks of a majority before the answer.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use serde_json::json;
use xtask::binaries::{Build, gateway_binary};
use xtask::cargo::repository;
use xtask::packages::GoBuild;
use xtask::terminal::{Colour, line, paint, progress};
use xtask::{interrupts, packages, tools};

use crate::function;
use crate::gateways::{BenchGateways, function as function_at};
use crate::load::{
    BenchLoad, HttpExchange, ID_PLACEHOLDER, Protocol, nats_publish, nats_subscribe, redis_command,
};
use crate::measure::{BenchTarget, compare, latency_row, print_table, time_disk_syncs, write_json};
use crate::process::{BenchProcess, TIMEOUT, free_port, free_ports, loopback};

/// Size of the body of the timed single calls.
const TIMED_BODY_BYTES: usize = 1024;
/// Duration of the warm-up, which opens connections and lets group commits reach their size.
const WARMUP: Duration = Duration::from_millis(300);
/// Subject of the NATS stream, and key of the Redis stream.
const QUEUE: &str = "queue";
/// Calls to each node that are not timed, since they open connections to the function.
const WARMUP_CALLS: usize = 10;
/// Pause after a timed call, in which the gateways finish it.
const CALL_INTERVAL: Duration = Duration::from_millis(5);
/// Concurrency limit of the function that receives the timed single calls.
const TIMED_FUNCTION_SLOTS: u32 = 10;

type RunningQueue = BenchTarget<QueueTarget>;

#[derive(Args)]
pub(crate) struct QueueOptions {
    /// Nodes of each target
    #[arg(long, value_delimiter = ',', default_value = "1,3")]
    nodes: Vec<usize>,
    /// Concurrent callers, each with one call in flight
    #[arg(long, value_delimiter = ',', default_value = "1,4,16,256")]
    callers: Vec<usize>,
    /// Size of each call's body in KiB
    #[arg(long, default_value_t = 1)]
    body_kib: usize,
    /// Duration of one measurement
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Measurements of each target and case
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Measure one round
    #[arg(long, conflicts_with = "rounds")]
    quick: bool,
    /// Targets to measure
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "gateway,gateway-keyed,nats,nats-shared,nats-keyed,redis"
    )]
    only: Vec<QueueTarget>,
    /// Another build of the gateway, for the targets `baseline` and `baseline-keyed`
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
    /// Calls whose time to the function is measured; 0 skips this
    #[arg(long, default_value_t = 200)]
    calls: usize,
    /// Write all measurements to this file
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum QueueTarget {
    Gateway,
    /// The gateway, with a random `Idempotency-Key` on each call
    #[strum(serialize = "gateway, keyed")]
    GatewayKeyed,
    /// The build that `--baseline` names
    Baseline,
    /// The same, with keys
    #[strum(serialize = "baseline, keyed")]
    BaselineKeyed,
    /// JetStream with `sync_interval: always`
    Nats,
    /// JetStream with one shared connection per node, as NATS clients use it
    #[strum(serialize = "nats, shared")]
    NatsShared,
    /// JetStream with a random `Nats-Msg-Id` on each message
    #[strum(serialize = "nats, keyed")]
    NatsKeyed,
    /// Streams with `appendfsync always`
    Redis,
}

#[derive(Clone, Copy, PartialEq)]
enum QueueServer {
    Gateway,
    Baseline,
    Nats,
    Redis,
}

impl QueueTarget {
    fn server(self) -> QueueServer {
        match self {
            Self::Gateway | Self::GatewayKeyed => QueueServer::Gateway,
            Self::Baseline | Self::BaselineKeyed => QueueServer::Baseline,
            Self::Nats | Self::NatsShared | Self::NatsKeyed => QueueServer::Nats,
            Self::Redis => QueueServer::Redis,
        }
    }

    fn protocol(self, nodes: usize, upload_bytes: usize) -> Protocol {
        let path = "/async-function/silent/0";
        match self {
            Self::Gateway | Self::Baseline => {
                Protocol::Http(HttpExchange::enqueue(path, "", upload_bytes))
            }
            Self::GatewayKeyed | Self::BaselineKeyed => {
                let headers = format!("idempotency-key: {ID_PLACEHOLDER}\r\n");
                Protocol::Http(HttpExchange::enqueue(path, &headers, upload_bytes))
            }
            Self::Nats | Self::NatsShared | Self::NatsKeyed => Protocol::Nats {
                subject: QUEUE,
                upload_bytes,
                is_keyed: self == Self::NatsKeyed,
            },
            Self::Redis => Protocol::Redis {
                key: QUEUE,
                upload_bytes,
                replicated: nodes > 1,
            },
        }
    }
}

/// The binaries that are needed and available.
#[derive(Default)]
struct QueueBinaries {
    gateway: Option<PathBuf>,
    baseline: Option<PathBuf>,
    nats: Option<PathBuf>,
    redis: Option<PathBuf>,
}

impl QueueBinaries {
    fn install(options: &QueueOptions) -> Result<Self> {
        let servers: Vec<_> = options.only.iter().map(|target| target.server()).collect();
        let mut binaries = Self::default();
        if servers.contains(&QueueServer::Gateway) {
            binaries.gateway = Some(gateway_binary(Build::Dist)?);
        }

        if servers.contains(&QueueServer::Baseline) {
            let baseline = options.baseline.clone();
            binaries.baseline = Some(baseline.context("name the other build with --baseline")?);
        }

        if servers.contains(&QueueServer::Nats) {
            let module = repository().join("tests/bench/nats-server");
            match tools::install_go(
                "nats-server",
                &module,
                "github.com/nats-io/nats-server/v2",
                GoBuild::Optimized,
            ) {
                Ok(binary) => binaries.nats = Some(binary),
                Err(error) => print_skipped(&format!("NATS: {error:#}")),
            }
        }

        if servers.contains(&QueueServer::Redis) {
            binaries.redis = packages::find("redis-server");
            if binaries.redis.is_none() {
                print_skipped("Redis: redis-server is not installed");
            }
        }
        Ok(binaries)
    }

    fn get(&self, server: QueueServer) -> Option<&Path> {
        match server {
            QueueServer::Gateway => self.gateway.as_deref(),
            QueueServer::Baseline => self.baseline.as_deref(),
            QueueServer::Nats => self.nats.as_deref(),
            QueueServer::Redis => self.redis.as_deref(),
        }
    }
}

fn print_skipped(reason: &str) {
    line(&paint(Colour::Yellow, &format!("skipped: {reason}")));
}

/// Compares the targets for each number of nodes and callers.
pub(crate) fn run(options: &QueueOptions) -> Result<()> {
    let binaries = QueueBinaries::install(options)?;
    let rounds = if options.quick { 1 } else { options.rounds };

    let mut cases = Vec::new();
    for &nodes in &options.nodes {
        // Removed after each number of nodes: a full disk is slower.
        let scratch = tempfile::tempdir()?;
        let sync_millis = time_disk_syncs(scratch.path())?;
        // Accepts connections and never answers, so queued requests stay stored.
        let silent_function = TcpListener::bind(loopback(0))?;
        let function_port = silent_function.local_addr()?.port();

        let mut targets = start_targets(options, &binaries, scratch.path(), nodes, function_port)?;
        for &callers in &options.callers {
            let table_title = format!("{nodes} node(s), {callers} caller(s)");
            let table_cases = compare(&table_title, rounds, &mut targets, |target| {
                prepare_load(options, target, callers, nodes)
            })?;
            cases.extend(table_cases);
        }

        // Stop the servers, so that they do not disturb the timing of single calls. A gateway would
        // wait for its deliveries to the function.
        drop(silent_function);
        drop(targets);

        report_single_calls(options, &binaries, scratch.path(), nodes, &sync_millis)?;
    }
    write_json(options.json.as_deref(), &cases)
}

fn start_targets(
    options: &QueueOptions,
    binaries: &QueueBinaries,
    scratch: &Path,
    nodes: usize,
    function_port: u16,
) -> Result<Vec<RunningQueue>> {
    let mut targets = Vec::new();
    for &kind in &options.only {
        let Some(binary) = binaries.get(kind.server()) else {
            continue;
        };

        let dir = tempfile::tempdir_in(scratch)?.keep();
        let target = match kind.server() {
            QueueServer::Gateway | QueueServer::Baseline => {
                start_gateways(kind, binary, &dir, nodes, function_port)?
            }
            QueueServer::Nats => start_nats(kind, binary, &dir, nodes)?,
            QueueServer::Redis => start_redis(binary, &dir, nodes)?,
        };
        targets.push(target);
    }
    Ok(targets)
}

/// Measures the gateway's latency without concurrency, and prints it beside the disk's.
fn report_single_calls(
    options: &QueueOptions,
    binaries: &QueueBinaries,
    dir: &Path,
    nodes: usize,
    disk: &[f64],
) -> Result<()> {
    let mut rows = vec![row("this disk, 4 KiB and fdatasync", disk)];
    if let Some(gateway) = &binaries.gateway
        && options.calls > 0
    {
        progress(&format!("{nodes} node(s): time to the function"));
        let times = time_calls(gateway, dir, nodes, options.calls)?;
        rows.push(row("response 202", &times.accepted));
        rows.push(row("call of the function", &times.called));
    }

    let title = format!("{nodes} node(s), one call at a time, from the first byte to");
    print_table(&title, &["", "p50 ms", "p99 ms"], &rows);
    Ok(())
}

fn row(name: &str, millis: &[f64]) -> Vec<String> {
    latency_row(name, millis, &[0.5, 0.99])
}

/// Readies a target for a measurement. Returns its load, or `None` to skip it.
fn prepare_load(
    options: &QueueOptions,
    target: &RunningQueue,
    callers: usize,
    nodes: usize,
) -> Result<Option<BenchLoad>> {
    if target.kind == QueueTarget::Redis {
        // Redis keeps the whole stream in memory, so delete the entries of the previous
        // measurement.
        query_redis(target.addresses[0].port(), &[b"DEL", QUEUE.as_bytes()])?;
    }

    let shares_connections = target.kind == QueueTarget::NatsShared;
    if shares_connections && callers <= nodes {
        // Each caller would still have a connection to itself.
        return Ok(None);
    }

    // Callers either share one pipelined connection per node, or have one each.
    let connections = if shares_connections { nodes } else { callers };
    let window = if shares_connections {
        callers.div_ceil(nodes)
    } else {
        1
    };
    Ok(Some(BenchLoad {
        addresses: target.addresses.clone(),
        protocol: target.kind.protocol(nodes, options.body_kib << 10),
        connections,
        window,
        warmup: WARMUP,
        period: Duration::from_secs_f64(options.seconds),
        max_requests: u64::MAX,
    }))
}

fn start_gateways(
    kind: QueueTarget,
    binary: &Path,
    dir: &Path,
    nodes: usize,
    function_port: u16,
) -> Result<RunningQueue> {
    let function = function_at("silent", function_port, 1);
    let gateways = BenchGateways::start(binary, dir, nodes, &function)?;
    Ok(BenchTarget {
        kind,
        addresses: gateways.addresses(),
        processes: gateways.processes,
    })
}

/// NATS nodes with a stream that has a replica on each and syncs every message.
fn start_nats(kind: QueueTarget, binary: &Path, dir: &Path, nodes: usize) -> Result<RunningQueue> {
    let ports = free_ports(nodes)?;
    let route_ports = free_ports(nodes)?;

    let mut processes = Vec::new();
    for (node, port) in ports.iter().enumerate() {
        let file = dir.join(format!("{node}.conf"));
        std::fs::write(&file, nats_settings(dir, node, *port, &route_ports))?;

        let name = format!("nats-{node}");
        let mut command = BenchProcess::command(binary);
        command.arg("--config").arg(&file);
        processes.push(BenchProcess::start(&name, dir, &mut command)?);
    }

    processes[0].wait_until(|| create_nats_stream(ports[0], nodes).map(|()| true))?;
    Ok(BenchTarget {
        kind,
        processes,
        addresses: ports.into_iter().map(loopback).collect(),
    })
}

fn nats_settings(dir: &Path, node: usize, port: u16, route_ports: &[u16]) -> String {
    let mut settings = json!({
        "server_name": format!("nats-{node}"),
        "listen": format!("127.0.0.1:{port}"),
        "max_payload": 8 << 20,
        "jetstream": { "store_dir": dir.join(node.to_string()), "sync_interval": "always" },
    });

    if route_ports.len() > 1 {
        let listen = format!("127.0.0.1:{}", route_ports[node]);
        let routes: Vec<String> = route_ports
            .iter()
            .map(|port| format!("nats://127.0.0.1:{port}"))
            .collect();
        settings["cluster"] = json!({ "name": "bench", "listen": listen, "routes": routes });
    }
    settings.to_string()
}

/// Creates the JetStream stream, with a replica on each of the nodes.
fn create_nats_stream(port: u16, nodes: usize) -> Result<()> {
    let mut connection = TcpStream::connect(loopback(port))?;
    // There is no answer while the nodes have no leader.
    connection.set_read_timeout(Some(Duration::from_secs(2)))?;
    nats_subscribe(&mut connection, "_INBOX.bench")?;

    let stream = json!({
        "name": "QUEUE", "subjects": [QUEUE], "storage": "file", "num_replicas": nodes,
        "discard": "new",
    });
    let request = nats_publish(
        "$JS.API.STREAM.CREATE.QUEUE",
        "_INBOX.bench",
        stream.to_string().as_bytes(),
    );
    connection.write_all(&request)?;

    let reply = read_nats_reply(&mut connection)?;
    ensure!(
        reply.contains(&format!("\"num_replicas\":{nodes}")),
        "cannot create the stream: {reply}"
    );
    Ok(())
}

/// Reads until the end of a message with a JSON payload.
fn read_nats_reply(connection: &mut TcpStream) -> Result<String> {
    let mut reply = String::new();
    while !reply.contains("}\r\n") {
        let mut buffer = [0; 4096];
        let read = connection.read(&mut buffer)?;
        ensure!(read > 0, "connection closed");
        reply.push_str(std::str::from_utf8(&buffer[..read])?);
    }
    Ok(reply)
}

/// Starts a Redis primary and `nodes - 1` replicas, which all sync every entry to disk.
fn start_redis(binary: &Path, dir: &Path, nodes: usize) -> Result<RunningQueue> {
    let ports = free_ports(nodes)?;
    let primary_port = ports[0];
    let mut processes = Vec::new();
    for (node, port) in ports.iter().enumerate() {
        let data_dir = dir.join(node.to_string());
        std::fs::create_dir(&data_dir)?;

        let mut command = BenchProcess::command(binary);
        command
            .args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir"])
            .arg(&data_dir);
        command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        // Snapshots and rewrites of the append-only file would distort a measurement.
        command.args(["--save", ""]);
        command.args(["--auto-aof-rewrite-percentage", "0"]);
        if node > 0 {
            command.args(["--replicaof", "127.0.0.1", &primary_port.to_string()]);
        }
        let name = format!("redis-{node}");
        processes.push(BenchProcess::start(&name, dir, &mut command)?);
    }

    // `WAIT 0 1` requires no replica and waits at most 1 ms. It replies with the number of replicas
    // that have caught up.
    let expected_reply = format!(":{}", nodes - 1);
    processes[0]
        .wait_until(|| Ok(query_redis(primary_port, &[b"WAIT", b"0", b"1"])? == expected_reply))?;
    Ok(BenchTarget {
        kind: QueueTarget::Redis,
        processes,
        addresses: vec![loopback(primary_port)],
    })
}

/// Sends one command; returns the first line of the answer.
fn query_redis(port: u16, words: &[&[u8]]) -> Result<String> {
    let mut stream = TcpStream::connect(loopback(port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&redis_command(words))?;

    let mut answer = [0; 256];
    let read = stream.read(&mut answer)?;
    let answer = std::str::from_utf8(&answer[..read])?
        .lines()
        .next()
        .context("Redis closed the connection")?;
    ensure!(!answer.starts_with('-'), "Redis reports {answer}");
    Ok(answer.to_owned())
}

/// Milliseconds from the first byte of each call to its response, and to the call of the function.
#[derive(Default)]
struct CallTimes {
    accepted: Vec<f64>,
    called: Vec<f64>,
}

/// Sends asynchronous calls one at a time, to each node in turn, and times their acceptance and
/// delivery.
fn time_calls(binary: &Path, dir: &Path, nodes: usize, calls: usize) -> Result<CallTimes> {
    // The subdirectory is removed together with the caller's scratch directory.
    let dir = tempfile::tempdir_in(dir)?.keep();
    let function_port = free_port()?;
    let deliveries = function::spawn(function_port);
    let function_spec = function_at("called", function_port, TIMED_FUNCTION_SLOTS);
    let gateways = BenchGateways::start(binary, &dir, nodes, &function_spec)?;
    let mut callers = connect_to_each(&gateways)?;
    let request = timed_request();

    let mut times = CallTimes::default();
    let warmup_calls = nodes * WARMUP_CALLS;
    for number in 0..warmup_calls + calls {
        interrupts::check()?;
        let start = Instant::now();
        let accepted_at = enqueue(&mut callers[number % nodes], &request)?;
        let called_at = deliveries
            .recv_timeout(TIMEOUT)
            .context("the function was not called")?;

        if number >= warmup_calls {
            let accepted_millis = (accepted_at - start).as_secs_f64() * 1e3;
            let called_millis = (called_at - start).as_secs_f64() * 1e3;
            times.accepted.push(accepted_millis);
            times.called.push(called_millis);
        }
        std::thread::sleep(CALL_INTERVAL);
    }
    Ok(times)
}

fn connect_to_each(gateways: &BenchGateways) -> Result<Vec<TcpStream>> {
    let mut streams = Vec::new();
    for address in gateways.addresses() {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        streams.push(stream);
    }
    Ok(streams)
}

fn timed_request() -> Vec<u8> {
    let head = format!(
        "POST /async-function/called/0 HTTP/1.1\r\n\
         host: localhost\r\ncontent-length: {TIMED_BODY_BYTES}\r\n\r\n"
    );
    [head.as_bytes(), &[b'u'; TIMED_BODY_BYTES]].concat()
}

/// Sends an asynchronous call, and returns the time of its response.
fn enqueue(stream: &mut TcpStream, request: &[u8]) -> Result<Instant> {
    stream.write_all(request)?;
    let mut buffer = [0; 4096];
    let read = stream.read(&mut buffer)?;
    let answered = Instant::now();

    let answer = String::from_utf8_lossy(&buffer[..read]);
    ensure!(
        answer.starts_with("HTTP/1.1 202 "),
        "expected 202, received {answer}"
    );
    Ok(answered)
}
