//! The operator's configuration as plain values. `config::env` reads it.
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod annotations;
pub mod env;
mod event_targets;
pub mod fixed_functions;
pub mod jobs;
pub mod otlp;
pub mod suggest;
pub mod url_template;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use slimfaas_model::address::Address;
use slimfaas_model::network::IpNetwork;

pub use crate::event_targets::EventTarget;

/// The effective configuration of one gateway process. It is logged, so it has no secrets. `Default` is empty:
/// `config::env` has the defaults of the options.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Config {
    /// The gateway's own namespace, whose functions are called by their plain names.
    pub namespace: String,
    /// Further namespaces whose functions are served.
    pub other_namespaces: Vec<String>,
    /// This gateway's name among its peers.
    pub pod_name: String,
    pub cluster: ClusterSource,
    pub listen: Listen,
    /// Threads of the traffic plane, each with its own listeners and connection pools.
    pub traffic_threads: usize,
    /// Plain calls are served by `proxy/direct.rs`.
    pub direct_calls: bool,
    /// Their `X-Forwarded-For` names the client that a request is accounted to.
    pub trusted_proxies: Vec<IpNetwork>,
    pub cors: CorsOrigins,
    /// Further host names of the gateway; `.example.com` includes all subdomains.
    pub allowed_hosts: Vec<String>,
    /// Template of a function's address (`{pod_ip}`, `{pod_port}`, `{pod_port_N}`, `{function_name}`, `{namespace}`).
    pub base_function_url: String,
    /// Functions that were never called count as called at start.
    pub awake_when_never_called: bool,
    /// Interval in which the metrics of triggers are read.
    pub scrape_interval: Duration,
    /// Where asynchronous requests are stored; `None`: they are not supported.
    pub store_directory: Option<PathBuf>,
    pub queue: QueueLimits,
    pub events: EventLimits,
    /// Addresses outside the cluster that get events.
    pub event_targets: Vec<EventTarget>,
    pub jobs: JobLimits,
    /// Not logged: environment variables of jobs may be secret.
    #[serde(skip)]
    pub jobs_configuration: jobs::JobsConfiguration,
    /// Requests with the token in this file may see and change every queue.
    pub admin_token_file: Option<PathBuf>,
    /// Requests with the token in this file may see the status of all functions.
    pub viewer_token_file: Option<PathBuf>,
    pub dashboard: DashboardOptions,
    pub limits: Limits,
    pub log: Log,
    pub peer: PeerPort,
    /// The salt of workload identities. Without it the gateway does not ask the kernel for callers.
    pub identity_salt_file: Option<PathBuf>,
    pub otlp: otlp::Otlp,
    /// How long connections are accepted after SIGTERM, until load balancers have removed this process.
    pub drain_delay: Duration,
    /// How long running requests may take after that before they are aborted.
    pub drain_timeout: Duration,
}

/// Which implementation of `cluster::Cluster` runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub enum ClusterSource {
    #[default]
    Kubernetes,
    /// Child processes, from a manifest on the command line.
    Local,
    /// The JSON text of `MOCK_KUBERNETES_FUNCTIONS`.
    Fixed(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Listen {
    /// `::` accepts IPv4 too.
    pub address: IpAddr,
    /// All serve the same routes. Never empty. 0 is any free port.
    pub ports: Vec<u16>,
}

impl Default for Listen {
    fn default() -> Self {
        Self { address: IpAddr::V6(Ipv6Addr::UNSPECIFIED), ports: Vec::new() }
    }
}

impl Listen {
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.ports.iter().map(|port| SocketAddr::new(self.address, *port))
    }
}

/// The port for traffic between gateways.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PeerPort {
    pub port: u16,
    pub key_file: Option<PathBuf>,
    /// All gateways, if there is no cluster to discover them.
    pub nodes: Vec<PeerNode>,
}

/// A gateway in the option `SlimFaas__Peer__Nodes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PeerNode {
    pub name: String,
    /// Of its peer port.
    pub address: Address,
}

/// The pages for people, and the status stream that feeds them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DashboardOptions {
    pub is_enabled: bool,
    /// `None`: the default one, or any other if that is in use.
    pub port: Option<u16>,
    pub access: DashboardAccess,
    /// Concurrent readers of the status stream.
    pub viewers: usize,
    /// Between two messages of the status stream.
    pub interval: Duration,
}

/// What the dashboard's port requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum DashboardAccess {
    /// A viewer's or an administrator's token.
    #[default]
    Token,
    /// Nothing: a proxy in front of it authenticates people.
    Everyone,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub enum CorsOrigins {
    #[default]
    Any,
    /// Exactly these, as browsers send them (`https://app.example.com`).
    Listed(Vec<String>),
}

/// Limits of the traffic plane. The reasons of the defaults are in `config::env`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Limits {
    /// Client connections of all cores, plus requests beyond the first on each HTTP/2 connection. The effective limit
    /// may be lower.
    pub connections: usize,
    /// From the first byte of a request, or from accept, to the end of its headers.
    pub headers_timeout: Duration,
    /// Between two requests of one connection.
    pub keep_alive_timeout: Duration,
    /// All headers of one request together.
    pub header_bytes: usize,
    /// A request's body.
    pub body_bytes: u64,
    /// Minimum average rate at which clients send a body, after `body_rate_grace`.
    pub body_bytes_per_second: u64,
    pub body_rate_grace: Duration,
    /// All buffered bodies together.
    pub buffered_bytes: u64,
    /// Minimum rate at which clients read a response.
    pub response_bytes_per_second: u64,
    /// How long a client may be slower.
    pub response_rate_grace: Duration,
    /// Concurrent streams of an HTTP/2 connection.
    pub h2_streams: u32,
    /// Requests that wait for one function to wake or for its slots.
    pub waiting_per_function: u32,
    /// The longest wait for a slot.
    pub slot_timeout: Duration,
    pub connect_timeout: Duration,
    /// Idle connections per endpoint and core.
    pub idle_upstream: usize,
    /// Shorter than in servers, which could otherwise close a connection while a request is sent.
    pub idle_upstream_timeout: Duration,
}

/// Limits of queued requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct QueueLimits {
    /// Of one function. Its dead letters count in the bytes, and not in the number.
    pub function_elements: u64,
    /// `None`: depends on the size of the disk.
    pub function_bytes: Option<u64>,
    /// Of all functions, dead letters included.
    pub total_elements: u64,
    /// `None`: depends on the size of the disk.
    pub total_bytes: Option<u64>,
    /// Dead letters of one function; beyond it the oldest are deleted.
    pub dead_elements: u64,
    /// Age at which dead letters are deleted; zero: never.
    pub dead_age: Duration,
    /// One request's body.
    pub body_bytes: u64,
    /// Free bytes of the store's disk below which requests are rejected.
    pub disk_reserve: u64,
}

/// Limits of events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EventLimits {
    /// Events that are being delivered.
    pub at_once: usize,
    /// Concurrent deliveries to all targets together.
    pub deliveries: usize,
    /// One event's body.
    pub body_bytes: u64,
    /// Bodies up to this size are kept in memory, larger ones in files.
    pub memory_bytes: usize,
    /// All these files together; `None`: depends on the size of the disk.
    pub file_bytes: Option<u64>,
    /// The body of a structured CloudEvent, or of a batch of them.
    pub structured_bytes: u64,
}

/// Limits of jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JobLimits {
    /// A body of `POST /job/…` or `/job-schedules/…`.
    pub request_bytes: u64,
    /// Runs of one job that wait for a slot.
    pub waiting_per_job: u32,
    /// Waiting runs of all jobs.
    pub waiting: u32,
    /// Schedules of one job that were created over HTTP.
    pub schedules_per_job: u32,
    /// Schedules of all jobs that were created over HTTP.
    pub schedules: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Log {
    /// In the syntax of `RUST_LOG`: `info`, `slimfaas_store=debug`.
    pub filter: String,
    pub format: LogFormat,
    /// `NO_COLOR` is set (no-color.org).
    pub no_color: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum LogFormat {
    /// For people; colored on a terminal.
    #[default]
    Text,
    Json,
}

/// Fails unless the file, named from the repository's root, holds `text`; with `UPDATE_DOCS=1` it is written.
#[cfg(test)]
fn check_document(file: &str, text: &str) {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(file);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, text).expect("the directory of the document exists");
    }
    let current = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(current == text, "{file} is out of date: run the tests once with UPDATE_DOCS=1");
}
