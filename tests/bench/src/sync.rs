//! `bench sync`: synchronous calls to one function, directly and through proxies.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use xtask::binaries::{Build, gateway_binary};
use xtask::packages;

use crate::load::{BenchLoad, CONNECTION_CLOSE, Protocol};
use crate::measure::{BenchTarget, compare, memory, print_table, write_json};
use crate::process::{BenchProcess, free_port, loopback, request, start_function};

/// Duration of the warm-up, which opens connections and fills the proxies' pools.
const WARMUP: Duration = Duration::from_millis(700);
/// Delay before idle memory is read.
const SETTLE: Duration = Duration::from_secs(1);
const LARGE: usize = 64 * 1024;
/// The gateway's domain for functions.
const DOMAIN: &str = "apps.example";

/// Chromium's headers for a page with a session, without the cookie's value.
const BROWSER_HEADERS: &str = "connection: keep-alive\r\n\
    sec-ch-ua: \"Chromium\";v=\"140\", \"Not=A?Brand\";v=\"24\"\r\nsec-ch-ua-mobile: ?0\r\nsec-ch-ua-platform: \"Linux\"\r\n\
    upgrade-insecure-requests: 1\r\n\
    user-agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36\r\n\
    accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,image/apng,*/*;q=0.8\r\n\
    sec-fetch-site: same-origin\r\nsec-fetch-mode: navigate\r\nsec-fetch-user: ?1\r\nsec-fetch-dest: document\r\n\
    referer: https://shop.example/catalog\r\naccept-encoding: gzip, deflate, br, zstd\r\naccept-language: en-US,en;q=0.9\r\n\
    cookie: session=";
/// Size in bytes of these headers with the cookie's value.
const BROWSER_BYTES: usize = 2048;

/// A kind of request. Unless its description says otherwise, it is a GET for 64 bytes on a
/// persistent connection.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Shape {
    /// GET, 64 bytes down
    Small,
    /// GET, 64 KiB down
    Download,
    /// POST, 64 KiB up
    Upload,
    /// POST, 1 KiB up
    Post,
    /// GET, chunked response
    Chunked,
    /// GET, %20 in the path
    Encoded,
    /// GET, host routing
    Host,
    /// GET, 2 KB of browser headers
    Browser,
    /// GET, a new connection per request
    Connect,
    /// GET, HTTP/2
    Http2,
    /// GET, HTTP/2 with 8 streams per connection
    Multiplexed,
}

impl Shape {
    fn description(self) -> String {
        self.to_possible_value()
            .and_then(|value| value.get_help().map(ToString::to_string))
            .unwrap_or_default()
    }

    fn protocol(self, target: &str) -> Protocol {
        let download = if self == Self::Download { LARGE } else { 64 };
        let (mut path, mut headers, mut upload) = (path(target, "", download), String::new(), 0);
        match self {
            Self::Small | Self::Download => {}
            Self::Upload => upload = LARGE,
            Self::Post => upload = 1024,
            Self::Chunked => path = self::path(target, "/chunked", download),
            Self::Encoded => path = self::path(target, "/annual%20report", download),
            Self::Host => {
                (path, headers) = (format!("/{download}"), format!("host: bench.{DOMAIN}\r\n"))
            }
            Self::Browser => headers = format!("{BROWSER_HEADERS:c<BROWSER_BYTES$}\r\n"),
            Self::Connect => CONNECTION_CLOSE.clone_into(&mut headers),
            Self::Http2 | Self::Multiplexed => return Protocol::Http2 { path, download },
        }
        Protocol::Http {
            path,
            headers,
            upload,
            status: 200,
            download,
        }
    }
}

#[derive(Args)]
pub(crate) struct SyncOptions {
    /// Workers of each proxy; one per core by default
    #[arg(long)]
    cores: Option<usize>,
    /// Duration of one measurement
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Measurements of each target and case
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Targets to measure
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "direct,nginx,haproxy,gateway"
    )]
    only: Vec<Proxy>,
    /// Kinds of request; all by default
    #[arg(long, value_enum, value_delimiter = ',')]
    shapes: Vec<Shape>,
    /// Concurrent connections
    #[arg(long, value_delimiter = ',', default_value = "1,16,64")]
    connections: Vec<usize>,
    /// Write all measurements to this file
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Proxy {
    /// The function without a proxy
    Direct,
    Nginx,
    Haproxy,
    Gateway,
    /// The gateway, with a concurrency limit that is never reached
    GatewayLimited,
    /// The gateway, which exports 1 % of all traces to the function
    GatewayTraces1,
    /// The gateway, which exports all traces to the function
    GatewayTraces100,
    /// The gateway, which records all traces while its collector is down
    GatewayCollectorDown,
}

pub(crate) fn run(options: &SyncOptions) -> Result<()> {
    let cores = options
        .cores
        .map_or_else(std::thread::available_parallelism, |cores| {
            cores.try_into().map_err(std::io::Error::other)
        });
    let cores = cores.context("cannot determine the number of cores")?.get();
    let scratch = tempfile::tempdir()?;
    let (function, port) = start_function(scratch.path())?;
    let mut function = Some(function);
    let mut targets = Vec::new();
    // Before version 1.25, nginx serves HTTP/2 without TLS on a port of its own only.
    let nginx_http2 = free_port()?;
    for proxy in &options.only {
        let (name, process, own_port) = match proxy {
            // Its CPU time and memory are the function's.
            Proxy::Direct => (
                "direct",
                function.take().context("`direct` is listed twice")?,
                port,
            ),
            Proxy::Nginx => start_proxy("nginx", scratch.path(), |own| {
                nginx(scratch.path(), [own, nginx_http2], port, cores)
            })?,
            Proxy::Haproxy => start_proxy("haproxy", scratch.path(), |own| {
                haproxy(scratch.path(), own, port, cores)
            })?,
            Proxy::Gateway => start_gateway("gateway", scratch.path(), port, cores, &[])?,
            Proxy::GatewayLimited => {
                let functions = r#"{"Functions":[{"Name":"bench","NumberParallelRequest":100000,
                    "Annotations":{"SlimFaas/LimitSynchronousCalls":"true"}}]}"#;
                let limited = [("MOCK_KUBERNETES_FUNCTIONS", functions.to_owned())];
                start_gateway("gateway, limited", scratch.path(), port, cores, &limited)?
            }
            Proxy::GatewayTraces1 => start_gateway(
                "gateway, 1 % traces",
                scratch.path(),
                port,
                cores,
                &traces("0.01", port),
            )?,
            Proxy::GatewayCollectorDown => start_gateway(
                "gateway, collector down",
                scratch.path(),
                port,
                cores,
                &traces("1", free_port()?),
            )?,
            Proxy::GatewayTraces100 => start_gateway(
                "gateway, all traces",
                scratch.path(),
                port,
                cores,
                &traces("1", port),
            )?,
        };
        targets.push(BenchTarget {
            name,
            processes: vec![process],
            addresses: vec![loopback(own_port)],
        });
    }
    std::thread::sleep(SETTLE);
    let idle = |target: &BenchTarget| {
        Ok(vec![
            target.name.to_owned(),
            format!("{:.1}", memory(&target.processes[0])?),
        ])
    };
    let idle = targets.iter().map(idle).collect::<Result<Vec<_>>>()?;
    let mut cases = Vec::new();
    for shape in if options.shapes.is_empty() {
        Shape::value_variants()
    } else {
        &options.shapes
    } {
        for &connections in &options.connections {
            let load = |target: &BenchTarget| {
                let protocol = shape.protocol(target.name);
                let addresses = match (&protocol, target.name) {
                    (Protocol::Http2 { .. }, "direct") => return Ok(None),
                    (Protocol::Http2 { .. }, "nginx") => vec![loopback(nginx_http2)],
                    _ => target.addresses.clone(),
                };
                let window = if *shape == Shape::Multiplexed { 8 } else { 1 };
                let period = Duration::from_secs_f64(options.seconds);
                Ok(Some(BenchLoad {
                    addresses,
                    protocol,
                    connections,
                    window,
                    warmup: WARMUP,
                    period,
                    requests: u64::MAX,
                }))
            };
            let table = format!("{}, {connections} connection(s)", shape.description());
            cases.extend(compare(&table, options.rounds, &mut targets, load)?);
        }
    }
    print_table("Memory when idle", &["target", "RSS MiB"], &idle);
    write_json(options.json.as_deref(), &cases)
}

/// Returns the path below `directory` whose response has `bytes` bytes.
fn path(target: &str, directory: &str, bytes: usize) -> String {
    let prefix = if target.starts_with("gateway") {
        "/function/bench"
    } else {
        ""
    };
    format!("{prefix}{directory}/{bytes}")
}

/// Starts a proxy and waits for its first response. `command` gets the port to listen on.
fn start_proxy(
    name: &'static str,
    dir: &Path,
    command: impl FnOnce(u16) -> Result<Command>,
) -> Result<(&'static str, BenchProcess, u16)> {
    let port = free_port()?;
    let mut process = BenchProcess::start(name, dir, &mut command(port)?)?;
    process.wait_until(|| Ok(request(port, "GET", &path(name, "", 64), "")?.status == 200))?;
    Ok((name, process, port))
}

fn nginx(dir: &Path, [port, http2]: [u16; 2], function: u16, cores: usize) -> Result<Command> {
    ensure!(
        packages::find("nginx").is_some(),
        "nginx is not installed; install it or use --only"
    );
    let at = dir.display();
    // As root, nginx would run its workers as a user that cannot read the directory.
    let user = if rustix::process::geteuid().is_root() {
        "user root;"
    } else {
        ""
    };
    let config = format!(
        "{user}
daemon off;
worker_processes {cores};
pid {at}/nginx.pid;
error_log stderr error;
events {{ worker_connections 4096; }}
http {{
    access_log off;
    tcp_nodelay on;
    keepalive_timeout 1h;
    keepalive_requests 1000000000;
    client_max_body_size 0;
    client_body_buffer_size 128k;
    client_body_temp_path {at}/nginx-body;
    proxy_temp_path {at}/nginx-proxy;
    fastcgi_temp_path {at}/nginx-fastcgi;
    uwsgi_temp_path {at}/nginx-uwsgi;
    scgi_temp_path {at}/nginx-scgi;
    upstream function {{
        server 127.0.0.1:{function};
        keepalive 256;
        keepalive_requests 1000000000;
        keepalive_timeout 1h;
    }}
    server {{
        listen 127.0.0.1:{port} reuseport;
        listen 127.0.0.1:{http2} reuseport http2;
        location / {{
            proxy_pass http://function;
            proxy_http_version 1.1;
            proxy_set_header Connection \"\";
            proxy_buffers 16 16k;
        }}
    }}
}}
"
    );
    let file = dir.join("nginx.conf");
    std::fs::write(&file, config)?;
    let mut command = BenchProcess::command("nginx");
    command
        .arg("-p")
        .arg(dir)
        .arg("-e")
        .arg("stderr")
        .arg("-c")
        .arg(file);
    Ok(command)
}

fn haproxy(dir: &Path, port: u16, function: u16, cores: usize) -> Result<Command> {
    ensure!(
        packages::find("haproxy").is_some(),
        "haproxy is not installed; install it or use --only"
    );
    let config = format!(
        "global
    nbthread {cores}
    maxconn 4096
defaults
    mode http
    timeout connect 5s
    timeout client 1h
    timeout server 1h
    option http-keep-alive
    http-reuse always
frontend public
    bind 127.0.0.1:{port}
    default_backend function
backend function
    server function 127.0.0.1:{function} pool-max-conn 256
"
    );
    let file = dir.join("haproxy.cfg");
    std::fs::write(&file, config)?;
    let mut command = BenchProcess::command("haproxy");
    command.arg("-db").arg("-f").arg(file);
    Ok(command)
}

/// Settings for exporting this share of all traces to the function.
fn traces(share: &str, function: u16) -> [(&'static str, String); 3] {
    [
        (
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            format!("http://127.0.0.1:{function}/0"),
        ),
        ("OTEL_TRACES_SAMPLER", "traceidratio".to_owned()),
        ("OTEL_TRACES_SAMPLER_ARG", share.to_owned()),
    ]
}

/// A gateway on `port` with the function `bench`.
pub(crate) fn gateway_settings(command: &mut Command, port: u16, function: u16, cores: usize) {
    let functions = r#"{"Functions":[{"Name":"bench"}],"Slimfaas":[{"Name":"slimfaas-1"}]}"#;
    command
        .arg("gateway")
        .env("SlimFaas__Store__Directory", "none");
    command
        .env("MOCK_KUBERNETES_FUNCTIONS", functions)
        .env("SlimFaas__FunctionDomains", DOMAIN);
    command.env("BASE_FUNCTION_URL", format!("http://127.0.0.1:{function}"));
    command
        .env("SLIMFAAS_PORTS", port.to_string())
        .env("SlimFaas__TrafficThreads", cores.to_string());
}

fn start_gateway(
    name: &'static str,
    dir: &Path,
    function: u16,
    cores: usize,
    settings: &[(&str, String)],
) -> Result<(&'static str, BenchProcess, u16)> {
    let binary = gateway_binary(Build::Dist)?;
    start_proxy(name, dir, |port| {
        let mut command = BenchProcess::command(binary);
        gateway_settings(&mut command, port, function, cores);
        command.envs(settings.iter().map(|(name, value)| (name, value)));
        Ok(command)
    })
}
