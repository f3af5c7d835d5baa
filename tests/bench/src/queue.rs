//! `bench queue`: storing asynchronous calls durably, beside NATS JetStream and Redis Streams with
//! the same guarantee: a message is on the disks of a majority before the answer.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use serde_json::json;
use xtask::binaries::{Build, gateway_binary};
use xtask::cargo::repository;
use xtask::terminal::{Colour, line, paint, progress};
use xtask::{interrupts, packages, tools};

use crate::function;
use crate::gateways::{BenchGateways, function as function_at};
use crate::load::{BenchLoad, Protocol, UNIQUE, nats_publish, nats_subscribe, redis_command};
use crate::measure::{BenchTarget, compare, disk_syncs, print_table, quantile, write_json};
use crate::process::{BenchProcess, TIMEOUT, free_port, loopback};

const BODY_BYTES: usize = 1024;
/// Duration of the warm-up, which opens connections and lets group commits reach their size.
const WARMUP: Duration = Duration::from_millis(300);
/// Subject of the NATS stream, and key of the Redis stream.
const QUEUE: &str = "queue";

#[derive(Args)]
pub(crate) struct QueueOptions {
    /// Nodes of each target
    #[arg(long, value_delimiter = ',', default_value = "1,3")]
    nodes: Vec<usize>,
    /// Concurrent callers, each with one call in flight
    #[arg(long, value_delimiter = ',', default_value = "1,4,16,256")]
    callers: Vec<usize>,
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
    /// Calls whose time to the function is measured; 0 skips this
    #[arg(long, default_value_t = 200)]
    calls: usize,
    /// Write all measurements to this file
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum QueueTarget {
    Gateway,
    /// The gateway, with a random `Idempotency-Key` on each call
    GatewayKeyed,
    /// JetStream with `sync_interval: always`
    Nats,
    /// JetStream with one shared connection per node, as NATS clients use it
    NatsShared,
    /// JetStream with a random `Nats-Msg-Id` on each message
    NatsKeyed,
    /// Streams with `appendfsync always`
    Redis,
}

pub(crate) fn run(options: &QueueOptions) -> Result<()> {
    let wants = |stores: &[QueueTarget]| stores.iter().any(|store| options.only.contains(store));
    let skip = |reason: &str| line(&paint(Colour::Yellow, &format!("skipped: {reason}")));
    let gateway = wants(&[QueueTarget::Gateway, QueueTarget::GatewayKeyed])
        .then(|| gateway_binary(Build::Dist))
        .transpose()?;
    let module = repository().join("tests/bench/nats-server");
    let nats = wants(&[
        QueueTarget::Nats,
        QueueTarget::NatsShared,
        QueueTarget::NatsKeyed,
    ])
    .then(|| tools::install_go("nats-server", &module, "github.com/nats-io/nats-server/v2"));
    let nats = nats.and_then(|installed| {
        installed
            .inspect_err(|error| skip(&format!("NATS: {error:#}")))
            .ok()
    });
    let redis = packages::find("redis-server").filter(|_| wants(&[QueueTarget::Redis]));
    if wants(&[QueueTarget::Redis]) && redis.is_none() {
        skip("Redis: redis-server is not installed");
    }
    let mut cases = Vec::new();
    for nodes in &options.nodes {
        // Removed after each number of nodes: a full disk is slower.
        let scratch = tempfile::tempdir()?;
        let disk = disk_syncs(scratch.path())?;
        // Accepts connections and never answers, so queued requests stay stored.
        let silent = TcpListener::bind(loopback(0))?;
        let mut targets = Vec::new();
        for store in &options.only {
            let binary = match store {
                QueueTarget::Gateway | QueueTarget::GatewayKeyed => &gateway,
                QueueTarget::Nats | QueueTarget::NatsShared | QueueTarget::NatsKeyed => &nats,
                QueueTarget::Redis => &redis,
            };
            let Some(binary) = binary else { continue };
            let dir = tempfile::tempdir_in(&scratch)?.keep();
            targets.push(match store {
                QueueTarget::Gateway | QueueTarget::GatewayKeyed => {
                    let name = if *store == QueueTarget::Gateway {
                        "gateway"
                    } else {
                        "gateway, keyed"
                    };
                    let function = function_at("silent", silent.local_addr()?.port(), 1);
                    let BenchGateways { processes, ports } =
                        BenchGateways::start(binary, &dir, *nodes, &function)?;
                    BenchTarget {
                        name,
                        processes,
                        addresses: ports.into_iter().map(loopback).collect(),
                    }
                }
                QueueTarget::Nats => start_nats("nats", binary, &dir, *nodes)?,
                QueueTarget::NatsShared => start_nats("nats, shared", binary, &dir, *nodes)?,
                QueueTarget::NatsKeyed => start_nats("nats, keyed", binary, &dir, *nodes)?,
                QueueTarget::Redis => start_redis(binary, &dir, *nodes)?,
            });
        }
        for callers in &options.callers {
            let rounds = if options.quick { 1 } else { options.rounds };
            cases.extend(compare(
                &format!("{nodes} node(s), {callers} caller(s)"),
                rounds,
                &mut targets,
                |target| {
                    load(
                        target,
                        *callers,
                        *nodes,
                        Duration::from_secs_f64(options.seconds),
                    )
                },
            )?);
        }
        drop(targets);
        let mut rows = vec![row("this disk, 4 KiB and fdatasync", &disk)];
        if let Some(gateway) = gateway.as_ref().filter(|_| options.calls > 0) {
            progress(&format!("{nodes} node(s): time to the function"));
            let (accepted, called) = time_calls(gateway, scratch.path(), *nodes, options.calls)?;
            rows.extend([
                row("response 202", &accepted),
                row("call of the function", &called),
            ]);
        }
        print_table(
            &format!("{nodes} node(s), one call at a time, from the first byte to"),
            &["", "p50 ms", "p99 ms"],
            &rows,
        );
    }
    write_json(options.json.as_deref(), &cases)
}

fn row(name: &str, millis: &[f64]) -> Vec<String> {
    let at = |part| format!("{:.2}", quantile(millis.iter().copied(), part));
    vec![name.to_owned(), at(0.5), at(0.99)]
}

fn load(
    target: &BenchTarget,
    callers: usize,
    nodes: usize,
    period: Duration,
) -> Result<Option<BenchLoad>> {
    let (mut connections, mut window) = (callers, 1);
    let is_keyed = target.name.ends_with("keyed");
    let protocol = match target.name {
        "gateway" | "gateway, keyed" => {
            let headers = if is_keyed {
                format!("idempotency-key: {UNIQUE}\r\n")
            } else {
                String::new()
            };
            let path = "/async-function/silent/0".to_owned();
            Protocol::Http {
                path,
                headers,
                upload: BODY_BYTES,
                status: 202,
                download: 0,
            }
        }
        "redis" => {
            // It keeps everything in memory.
            redis(target.addresses[0].port(), &[b"DEL", QUEUE.as_bytes()])?;
            Protocol::Redis {
                key: QUEUE,
                upload: BODY_BYTES,
                replicated: nodes > 1,
            }
        }
        name => {
            if name == "nats, shared" {
                connections = nodes;
                window = callers.div_ceil(nodes);
                if callers <= nodes {
                    return Ok(None);
                }
            }
            Protocol::Nats {
                subject: QUEUE,
                upload: BODY_BYTES,
                is_keyed,
            }
        }
    };
    let addresses = target.addresses.clone();
    Ok(Some(BenchLoad {
        addresses,
        protocol,
        connections,
        window,
        warmup: WARMUP,
        period,
        requests: u64::MAX,
    }))
}

/// NATS nodes with a stream that has a replica on each and syncs every message.
fn start_nats(name: &'static str, binary: &Path, dir: &Path, nodes: usize) -> Result<BenchTarget> {
    let ports = (0..2 * nodes)
        .map(|_| free_port())
        .collect::<Result<Vec<_>>>()?;
    let (ports, routes) = ports.split_at(nodes);
    let mut processes = Vec::new();
    for (node, (port, route)) in ports.iter().zip(routes).enumerate() {
        let mut settings = json!({
            "server_name": format!("nats-{node}"),
            "listen": format!("127.0.0.1:{port}"),
            "jetstream": { "store_dir": dir.join(node.to_string()), "sync_interval": "always" },
        });
        if nodes > 1 {
            let routes: Vec<String> = routes
                .iter()
                .map(|port| format!("nats://127.0.0.1:{port}"))
                .collect();
            settings["cluster"] = json!({ "name": "bench", "listen": format!("127.0.0.1:{route}"), "routes": routes });
        }
        let file = dir.join(format!("{node}.conf"));
        std::fs::write(&file, settings.to_string())?;
        let mut command = BenchProcess::command(binary);
        processes.push(BenchProcess::start(
            &format!("nats-{node}"),
            dir,
            command.arg("--config").arg(&file),
        )?);
    }
    let stream = json!({ "name": "QUEUE", "subjects": [QUEUE], "storage": "file", "num_replicas": nodes, "discard": "new" });
    processes[0].wait_until(|| {
        let mut connection = TcpStream::connect(loopback(ports[0]))?;
        // There is no answer while the nodes have no leader.
        connection.set_read_timeout(Some(Duration::from_secs(2)))?;
        nats_subscribe(&mut connection, "_INBOX.bench")?;
        let request = nats_publish(
            "$JS.API.STREAM.CREATE.QUEUE",
            "_INBOX.bench",
            stream.to_string().as_bytes(),
        );
        connection.write_all(&request)?;
        let mut answer = String::new();
        while !answer.contains("}\r\n") {
            let mut buffer = [0; 4096];
            let read = connection.read(&mut buffer)?;
            ensure!(read > 0, "connection closed");
            answer.push_str(std::str::from_utf8(&buffer[..read])?);
        }
        ensure!(
            answer.contains(&format!("\"num_replicas\":{nodes}")),
            "cannot create the stream: {answer}"
        );
        Ok(true)
    })?;
    Ok(BenchTarget {
        name,
        processes,
        addresses: ports.iter().copied().map(loopback).collect(),
    })
}

/// A Redis server and its replicas, which all sync every entry.
fn start_redis(binary: &Path, dir: &Path, nodes: usize) -> Result<BenchTarget> {
    let ports = (0..nodes)
        .map(|_| free_port())
        .collect::<Result<Vec<_>>>()?;
    let mut processes = Vec::new();
    for (node, port) in ports.iter().enumerate() {
        let data = dir.join(node.to_string());
        std::fs::create_dir(&data)?;
        let mut command = BenchProcess::command(binary);
        command
            .args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir"])
            .arg(&data);
        command.args([
            "--appendonly",
            "yes",
            "--appendfsync",
            "always",
            "--save",
            "",
        ]);
        // A rewrite of the file would distort a measurement.
        command.args(["--auto-aof-rewrite-percentage", "0"]);
        if node > 0 {
            command.args(["--replicaof", "127.0.0.1", &ports[0].to_string()]);
        }
        processes.push(BenchProcess::start(
            &format!("redis-{node}"),
            dir,
            &mut command,
        )?);
    }
    let replicas = format!(":{}", nodes - 1);
    processes[0].wait_until(|| Ok(redis(ports[0], &[b"WAIT", b"0", b"1"])? == replicas))?;
    Ok(BenchTarget {
        name: "redis",
        processes,
        addresses: vec![loopback(ports[0])],
    })
}

/// Sends one command; returns the first line of the answer.
fn redis(port: u16, words: &[&[u8]]) -> Result<String> {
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
fn time_calls(
    gateway: &Path,
    dir: &Path,
    nodes: usize,
    calls: usize,
) -> Result<(Vec<f64>, Vec<f64>)> {
    let dir = tempfile::tempdir_in(dir)?.keep();
    let port = free_port()?;
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        function::serve(port, move |time| {
            let _finished = sender.send(time);
        })
    });
    let gateways = BenchGateways::start(gateway, &dir, nodes, &function_at("called", port, 10))?;
    let mut callers = Vec::new();
    for port in &gateways.ports {
        let stream = TcpStream::connect(loopback(*port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        callers.push(stream);
    }
    let head = format!(
        "POST /async-function/called/0 HTTP/1.1\r\nhost: localhost\r\ncontent-length: {BODY_BYTES}\r\n\r\n"
    );
    let request = [head.as_bytes(), &[b'u'; BODY_BYTES]].concat();
    let (mut accepted, mut called) = (Vec::new(), Vec::new());
    // The first calls open connections to the function.
    let warmup = callers.len() * 10;
    for number in 0..warmup + calls {
        interrupts::check()?;
        let caller = &mut callers[number % gateways.ports.len()];
        let start = Instant::now();
        caller.write_all(&request)?;
        let mut answer = [0; 4096];
        let read = caller.read(&mut answer)?;
        let answered = start.elapsed();
        let answer = &answer[..read];
        ensure!(
            answer.starts_with(b"HTTP/1.1 202 "),
            "expected 202, received {}",
            String::from_utf8_lossy(answer)
        );
        let call = receiver
            .recv_timeout(TIMEOUT)
            .context("the function was not called")?;
        if number >= warmup {
            accepted.push(answered.as_secs_f64() * 1e3);
            called.push(call.duration_since(start).as_secs_f64() * 1e3);
        }
        // Lets the gateways finish the call.
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok((accepted, called))
}
