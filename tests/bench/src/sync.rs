//! `bench sync`: synchronous calls to one function, directly and through proxies.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use xtask::binaries::{Build, gateway_binary};
use xtask::cargo::build_optimized;
use xtask::{packages, tools};

use crate::load::{BenchLoad, CONNECTION_CLOSE, HttpExchange, Protocol};
use crate::measure::{BenchCase, BenchTarget, compare, memory, print_table, write_json};
use crate::process::{BenchProcess, free_port, loopback, request, start_function};

/// Duration of the warm-up, which opens connections and fills the proxies' pools.
const WARMUP: Duration = Duration::from_millis(700);
/// Delay before idle memory is read.
const SETTLE: Duration = Duration::from_secs(1);
const LARGE: usize = 64 * 1024;
const HUGE: usize = 1024 * 1024;
const CHUNKED: usize = 4 * 1024;
/// Concurrent streams on each connection of [`Shape::Multiplexed`].
const STREAMS: usize = 8;
/// The function with a concurrency limit that is never reached.
const LIMITED_FUNCTION: &str = r#"{"Functions":[{"Name":"bench","NumberParallelRequest":100000,
    "Annotations":{"SlimFaas/LimitSynchronousCalls":"true"}}]}"#;
/// The gateway's domain for functions.
const DOMAIN: &str = "apps.example";

/// Chromium's headers for a page with a session, without the cookie's value.
const BROWSER_HEADERS: &str = "connection: keep-alive\r\n\
    sec-ch-ua: \"Chromium\";v=\"140\", \"Not=A?Brand\";v=\"24\"\r\n\
    sec-ch-ua-mobile: ?0\r\n\
    sec-ch-ua-platform: \"Linux\"\r\n\
    upgrade-insecure-requests: 1\r\n\
    user-agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) \
        Chrome/140.0.0.0 Safari/537.36\r\n\
    accept: text/html,application/xhtml+xml,application/xml;q=0.9,\
        image/avif,image/webp,image/apng,*/*;q=0.8\r\n\
    sec-fetch-site: same-origin\r\n\
    sec-fetch-mode: navigate\r\n\
    sec-fetch-user: ?1\r\n\
    sec-fetch-dest: document\r\n\
    referer: https://shop.example/catalog\r\n\
    accept-encoding: gzip, deflate, br, zstd\r\n\
    accept-language: en-US,en;q=0.9\r\n\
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
    /// GET, 1 MiB down
    Huge,
    /// POST, 64 KiB up
    Upload,
    /// POST, 1 KiB up
    Post,
    /// GET, chunked response of 4 KiB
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

    fn window(self) -> usize {
        match self {
            Self::Multiplexed => STREAMS,
            _ => 1,
        }
    }

    fn protocol(self, proxy: Proxy) -> Protocol {
        let download_bytes = match self {
            Self::Chunked => CHUNKED,
            Self::Download => LARGE,
            Self::Huge => HUGE,
            _ => 64,
        };
        let path = proxy.path("", download_bytes);

        let mut http = HttpExchange::get(&path, download_bytes);
        match self {
            Self::Small | Self::Download | Self::Huge => {}
            Self::Upload => http.upload_bytes = LARGE,
            Self::Post => http.upload_bytes = 1024,
            Self::Chunked => http.path = proxy.path("/chunked", download_bytes),
            Self::Encoded => http.path = proxy.path("/annual%20report", download_bytes),
            Self::Host => {
                http.path = format!("/{download_bytes}");
                http.headers = format!("host: bench.{DOMAIN}\r\n");
            }
            Self::Browser => http.headers = format!("{BROWSER_HEADERS:c<BROWSER_BYTES$}\r\n"),
            Self::Connect => http.headers = CONNECTION_CLOSE.to_owned(),
            Self::Http2 | Self::Multiplexed => {
                return Protocol::Http2 {
                    path,
                    download_bytes,
                };
            }
        }
        Protocol::Http(http)
    }
}

#[derive(Args)]
pub(crate) struct SyncOptions {
    /// Workers of each proxy; one per core by default
    #[arg(long)]
    cores: Option<NonZeroUsize>,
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

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum Proxy {
    /// The function without a proxy
    Direct,
    Nginx,
    Haproxy,
    Traefik,
    /// A bare proxy with hyper on both sides, and one worker
    Hyper,
    Gateway,
    /// The gateway, with a concurrency limit that is never reached
    #[strum(serialize = "gateway, limited")]
    GatewayLimited,
    /// The gateway, which exports 1 % of all traces to the function
    #[strum(serialize = "gateway, 1 % traces")]
    GatewayTraces1,
    /// The gateway, which exports all traces to the function
    #[strum(serialize = "gateway, all traces")]
    GatewayTraces100,
    /// The gateway, which records all traces while its collector is down
    #[strum(serialize = "gateway, collector down")]
    GatewayCollectorDown,
}

impl Proxy {
    fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the path below `directory` whose response has `bytes` bytes.
    fn path(self, directory: &str, bytes: usize) -> String {
        match self {
            Self::Direct | Self::Nginx | Self::Haproxy | Self::Traefik => {
                format!("{directory}/{bytes}")
            }
            _ => format!("/function/bench{directory}/{bytes}"),
        }
    }

    fn target(self, process: BenchProcess, port: u16) -> BenchTarget<Self> {
        BenchTarget {
            kind: self,
            processes: vec![process],
            addresses: vec![loopback(port)],
        }
    }
}

pub(crate) fn run(options: &SyncOptions) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut bench = SyncBench::new(options, scratch.path())?;
    let mut targets = Vec::new();
    for &proxy in &options.only {
        targets.push(bench.start(proxy)?);
    }

    std::thread::sleep(SETTLE);
    let mut idle_rows = Vec::new();
    for target in &targets {
        let mib = memory(&target.processes[0])?;
        idle_rows.push(vec![target.kind.name().to_owned(), format!("{mib:.1}")]);
    }

    let cases = bench.compare_all(&mut targets)?;
    print_table("Memory when idle", &["target", "RSS MiB"], &idle_rows);
    write_json(options.json.as_deref(), &cases)
}

/// The function, and the settings that all proxies in front of it share.
struct SyncBench<'a> {
    options: &'a SyncOptions,
    dir: &'a Path,
    cores: usize,
    /// Moves to the target [`Proxy::Direct`], whose CPU time and memory are the function's.
    function: Option<BenchProcess>,
    function_port: u16,
    /// Before version 1.25, nginx serves HTTP/2 without TLS on a port of its own only.
    nginx_http2_port: u16,
}

impl<'a> SyncBench<'a> {
    fn new(options: &'a SyncOptions, dir: &'a Path) -> Result<Self> {
        let cores = match options.cores {
            Some(cores) => cores,
            None => std::thread::available_parallelism()
                .context("cannot determine the number of cores")?,
        };

        let (function, function_port) = start_function(dir)?;
        Ok(Self {
            options,
            dir,
            cores: cores.get(),
            function: Some(function),
            function_port,
            nginx_http2_port: free_port()?,
        })
    }

    fn start(&mut self, proxy: Proxy) -> Result<BenchTarget<Proxy>> {
        let function = self.function_port;
        match proxy {
            Proxy::Direct => {
                let process = self.function.take().context("`direct` is listed twice")?;
                Ok(proxy.target(process, function))
            }
            Proxy::Nginx => self.start_proxy(proxy, |port| nginx(self, port)),
            Proxy::Haproxy => {
                self.start_proxy(proxy, |port| haproxy(self.dir, port, function, self.cores))
            }
            Proxy::Traefik => self.start_proxy(proxy, |port| traefik(self, port)),
            Proxy::Hyper => self.start_proxy(proxy, |port| bare_proxy(self, port)),
            Proxy::Gateway => self.start_gateway(proxy, &[]),
            Proxy::GatewayLimited => {
                let settings = [("MOCK_KUBERNETES_FUNCTIONS", LIMITED_FUNCTION.to_owned())];
                self.start_gateway(proxy, &settings)
            }
            Proxy::GatewayTraces1 => self.start_gateway(proxy, &traces("0.01", function)),
            Proxy::GatewayTraces100 => self.start_gateway(proxy, &traces("1", function)),
            Proxy::GatewayCollectorDown => self.start_gateway(proxy, &traces("1", free_port()?)),
        }
    }

    /// Starts a proxy and waits for its first response. `command` gets the port to listen on.
    fn start_proxy(
        &self,
        proxy: Proxy,
        command: impl FnOnce(u16) -> Result<Command>,
    ) -> Result<BenchTarget<Proxy>> {
        let port = free_port()?;
        let mut process = BenchProcess::start(proxy.name(), self.dir, &mut command(port)?)?;
        process.wait_until(|| Ok(request(port, "GET", &proxy.path("", 64), "")?.status == 200))?;
        Ok(proxy.target(process, port))
    }

    fn start_gateway(
        &self,
        proxy: Proxy,
        settings: &[(&str, String)],
    ) -> Result<BenchTarget<Proxy>> {
        let binary = gateway_binary(Build::Dist)?;
        self.start_proxy(proxy, |port| {
            let mut command = BenchProcess::command(binary);
            gateway_settings(&mut command, port, self.function_port, self.cores);
            command.envs(settings.iter().cloned());
            Ok(command)
        })
    }

    /// Compares the targets for each kind of request and number of connections.
    fn compare_all(&self, targets: &mut [BenchTarget<Proxy>]) -> Result<Vec<BenchCase>> {
        let shapes = match self.options.shapes.as_slice() {
            [] => Shape::value_variants(),
            selected => selected,
        };

        let mut cases = Vec::new();
        for &shape in shapes {
            for &connections in &self.options.connections {
                let table = format!("{}, {connections} connection(s)", shape.description());
                let compared = compare(&table, self.options.rounds, targets, |target| {
                    Ok(self.load(target, shape, connections))
                })?;
                cases.extend(compared);
            }
        }
        Ok(cases)
    }

    fn load(
        &self,
        target: &BenchTarget<Proxy>,
        shape: Shape,
        connections: usize,
    ) -> Option<BenchLoad> {
        let protocol = shape.protocol(target.kind);
        let addresses = match (&protocol, target.kind) {
            // The function only speaks HTTP/1.1.
            (Protocol::Http2 { .. }, Proxy::Direct) => return None,
            // The bare proxy routes only by path.
            (_, Proxy::Hyper) if shape == Shape::Host => return None,
            (Protocol::Http2 { .. }, Proxy::Nginx) => vec![loopback(self.nginx_http2_port)],
            _ => target.addresses.clone(),
        };

        Some(BenchLoad {
            addresses,
            protocol,
            connections,
            window: shape.window(),
            warmup: WARMUP,
            period: Duration::from_secs_f64(self.options.seconds),
            max_requests: u64::MAX,
        })
    }
}

fn nginx(bench: &SyncBench<'_>, port: u16) -> Result<Command> {
    ensure!(
        packages::find("nginx").is_some(),
        "nginx is not installed; install it or use --only"
    );

    let file = bench.dir.join("nginx.conf");
    std::fs::write(&file, nginx_config(bench, port))?;

    let mut command = BenchProcess::command("nginx");
    command.arg("-p").arg(bench.dir);
    command.args(["-e", "stderr", "-c"]).arg(file);
    Ok(command)
}

/// Returns the configuration of nginx as a reverse proxy for the function. Its keep-alive limits
/// are so high that it closes no connection during a measurement.
fn nginx_config(bench: &SyncBench<'_>, port: u16) -> String {
    // As root, nginx would run its workers as a user that cannot read the directory.
    let user_directive = if rustix::process::geteuid().is_root() {
        "user root;"
    } else {
        ""
    };

    format!(
        "{user_directive}
daemon off;
worker_processes {cores};
pid {dir}/nginx.pid;
error_log stderr error;
events {{ worker_connections 4096; }}
http {{
    access_log off;
    tcp_nodelay on;
    keepalive_timeout 1h;
    keepalive_requests 1000000000;
    client_max_body_size 0;
    client_body_buffer_size 128k;
    client_body_temp_path {dir}/nginx-body;
    proxy_temp_path {dir}/nginx-proxy;
    fastcgi_temp_path {dir}/nginx-fastcgi;
    uwsgi_temp_path {dir}/nginx-uwsgi;
    scgi_temp_path {dir}/nginx-scgi;
    upstream function {{
        server 127.0.0.1:{function_port};
        keepalive 256;
        keepalive_requests 1000000000;
        keepalive_timeout 1h;
    }}
    server {{
        listen 127.0.0.1:{port} reuseport;
        listen 127.0.0.1:{http2_port} reuseport http2;
        location / {{
            proxy_pass http://function;
            proxy_http_version 1.1;
            proxy_set_header Connection \"\";
            proxy_buffers 16 16k;
        }}
    }}
}}
",
        dir = bench.dir.display(),
        cores = bench.cores,
        function_port = bench.function_port,
        http2_port = bench.nginx_http2_port
    )
}

/// Writes HAProxy's configuration to `dir`, and returns the command that runs it.
fn haproxy(dir: &Path, port: u16, function_port: u16, cores: usize) -> Result<Command> {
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
    server function 127.0.0.1:{function_port} pool-max-conn 256
"
    );
    let file = dir.join("haproxy.cfg");
    std::fs::write(&file, config)?;

    let mut command = BenchProcess::command("haproxy");
    // `-db` keeps HAProxy in the foreground.
    command.arg("-db").arg("-f").arg(file);
    Ok(command)
}

/// Writes Traefik's route to the bench's directory, and returns the command that runs it.
fn traefik(bench: &SyncBench<'_>, port: u16) -> Result<Command> {
    let binary = tools::dir()?.join("bin/traefik");
    ensure!(
        binary.is_file(),
        "Traefik is not installed; run `cargo xtask tools` or use --only"
    );

    let route = format!(
        "http:
  routers:
    bench: {{rule: 'PathPrefix(`/`)', service: bench}}
  services:
    bench: {{loadBalancer: {{servers: [url: 'http://127.0.0.1:{}']}}}}
",
        bench.function_port
    );
    let file = bench.dir.join("traefik-route.yaml");
    std::fs::write(&file, route)?;

    let mut command = BenchProcess::command(binary);
    command
        .arg(format!("--entryPoints.public.address=127.0.0.1:{port}"))
        .arg(format!("--providers.file.filename={}", file.display()))
        .arg("--global.checkNewVersion=false")
        .env("GOMAXPROCS", bench.cores.to_string());
    Ok(command)
}

/// Builds the bare proxy with the profile of releases, and returns the command that runs it.
fn bare_proxy(bench: &SyncBench<'_>, port: u16) -> Result<Command> {
    ensure!(bench.cores == 1, "the bare proxy needs --cores 1");

    let mut command = BenchProcess::command(build_optimized("dist", &["bare-proxy"])?);
    command
        .args([loopback(port), loopback(bench.function_port)].map(|address| address.to_string()));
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
        .env("SlimFaas__Store__Directory", "none")
        .env("MOCK_KUBERNETES_FUNCTIONS", functions)
        .env("SlimFaas__FunctionDomains", DOMAIN)
        .env("BASE_FUNCTION_URL", format!("http://127.0.0.1:{function}"))
        .env("SLIMFAAS_PORTS", port.to_string())
        .env("SlimFaas__TrafficThreads", cores.to_string());
}
