//! The effective configuration of a gateway, by topic. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use slimfaas_model::access::callback::CallbackNetworks;
use slimfaas_model::access::visibility::CallerSelector;
use slimfaas_model::function::CustomKind;
use slimfaas_model::net::address::Address;
use slimfaas_model::net::host::HostRules;
use slimfaas_model::net::network::IpNetwork;

use crate::event_targets::EventTarget;
use crate::namespace_label::NamespaceLabel;
use crate::namespace_policy::NamespacePolicy;
use crate::policy_kinds::PluginPolicyKind;
use crate::url_template::{UrlError, UrlTemplates};
use crate::{jobs, otlp};

/// The effective configuration of one gateway process. It is logged, so it has no secrets.
/// `Default` is empty: [`crate::env::load`] applies the defaults of the options.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Config {
    /// The gateway's own namespace, whose functions are called by their plain names.
    pub namespace: String,
    /// The label by which further namespaces join at run time.
    pub namespace_label: Option<NamespaceLabel>,
    /// The policy that makes groups of further namespaces.
    pub namespace_policy: Option<NamespacePolicy>,
    /// Custom resources that can be functions or members.
    pub workload_kinds: Vec<CustomKind>,
    /// Kinds of network policies that the gateway notices, and cannot read.
    pub policy_kinds: Vec<PluginPolicyKind>,
    /// This gateway's name among its peers.
    pub pod_name: String,
    /// Orchestrator that runs the functions.
    pub orchestrator: OrchestratorConfig,
    /// Address and ports for client traffic.
    pub listen: Listen,
    /// Threads of the traffic plane, each with its own listeners and connection pools.
    pub traffic_threads: usize,
    /// Proxies whose `X-Forwarded-For` names the client that a request is accounted to.
    pub trusted_proxies: Vec<IpNetwork>,
    /// Namespaces whose pods may be such proxies, besides the gateway's own.
    pub proxy_namespaces: Vec<String>,
    /// Workloads that read the metrics of a cluster-wide gateway without a token.
    pub monitoring_callers: Vec<CallerSelector>,
    /// The namespace to which each host name is granted.
    pub host_namespaces: BTreeMap<String, String>,
    /// Addresses that result callbacks may connect to; `None` is [`CallbackNetworks::default_for`]
    /// the mode.
    pub callback_networks: Option<CallbackNetworks>,
    /// Ports on which the gateway accepts connections for functions' Services; `None` disables
    /// that.
    pub service_ports: Option<RangeInclusive<u16>>,
    /// Percentage of their requests that frozen pods may release; 0 disables that.
    pub release_percent: u8,
    /// Names of further headers that scope an idempotency key, in lower case.
    pub identity_headers: Vec<String>,
    /// Hides the names of private functions and jobs from external callers.
    pub hides_private: bool,
    /// Origins that may make cross-origin requests.
    pub cors: CorsOrigins,
    /// Further host names of the gateway; `.example.com` includes all subdomains.
    pub allowed_hosts: Vec<String>,
    /// Domains whose host names belong to functions, in lower case.
    pub function_domains: Vec<String>,
    /// Template that replaces the built-in waiting page. It is too long for the log.
    #[serde(skip)]
    pub waiting_page: Option<String>,
    /// Template of a function's address (`{pod_ip}`, `{pod_port}`, `{pod_port_N}`,
    /// `{function_name}`, `{namespace}`).
    pub base_function_url: String,
    /// Template of the address of one replica, for events, metrics and API documents.
    pub base_function_pod_url: Option<String>,
    /// Certificates of functions and event targets are not verified.
    pub skips_tls_verification: bool,
    /// Functions that were never called count as called at start.
    pub awake_when_never_called: bool,
    /// Default scrape interval for the metrics of scaling triggers.
    pub scrape_interval: Duration,
    /// Data directory of the store; `None` disables asynchronous calls.
    pub store_directory: Option<PathBuf>,
    /// Limit in bytes of the store's directory that its file system does not enforce.
    pub store_volume_bytes: Option<u64>,
    /// The store's directory is deleted when this process has ended.
    pub store_is_ephemeral: bool,
    /// The store's directory is the default one in the system's temporary directory, which other
    /// users can write.
    pub store_is_temporary: bool,
    /// Latest cluster version to which this gateway agrees; `None` for the latest of this release.
    pub store_version_max: Option<u32>,
    /// Limits on queued requests.
    pub queue: QueueLimits,
    /// Limits on published events.
    pub events: EventLimits,
    /// Addresses outside the cluster that get events.
    pub event_targets: Vec<EventTarget>,
    /// Limits on job runs and schedules.
    pub jobs: JobLimits,
    /// Job definitions. They are not logged, since their environment variables may be secret.
    #[serde(skip)]
    pub jobs_configuration: jobs::JobsConfiguration,
    /// Requests with the token in this file may see and change every queue.
    pub admin_token_file: Option<PathBuf>,
    /// Requests with the token in this file may see the status of all functions.
    pub viewer_token_file: Option<PathBuf>,
    /// Settings of the dashboard and the status stream.
    pub dashboard: DashboardOptions,
    /// Limits and timeouts of HTTP traffic.
    pub limits: Limits,
    /// Filter and format of the gateway's log.
    pub log: Log,
    /// Settings for traffic between gateways.
    pub peer: PeerConfig,
    /// Settings for OTLP export.
    pub otlp: otlp::Otlp,
    /// Time without a new call after which a stopping gateway closes its ports.
    pub drain_delay: Duration,
    /// Time from the closing of the ports until in-flight requests are aborted.
    pub drain_timeout: Duration,
}

impl Config {
    /// Returns the templates of function URLs.
    ///
    /// # Errors
    ///
    /// Fails if one is invalid, which [`crate::env::load`] rules out.
    pub fn url_templates(&self) -> Result<UrlTemplates, UrlError> {
        UrlTemplates::parse(
            &self.base_function_url,
            self.base_function_pod_url.as_deref(),
        )
    }

    /// Returns which host names are the gateway's, and which belong to functions.
    pub fn host_rules(&self) -> HostRules {
        let mut rules = HostRules {
            function_domains: self.function_domains.clone(),
            gateway_names: self.allowed_hosts.clone(),
            namespace: None,
            grants: None,
        };

        if self.namespace_label.is_some() {
            rules.grants = Some(self.host_namespaces.clone());
        }

        if self.orchestrator == OrchestratorConfig::Local {
            rules.function_domains.push("localhost".to_owned());
        } else {
            rules.namespace = Some(self.namespace.clone());
        }
        rules
    }
}

/// The orchestrator that runs the functions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub enum OrchestratorConfig {
    /// Workloads discovered through the Kubernetes API.
    #[default]
    Kubernetes,
    /// Child processes, from a manifest on the command line.
    Local,
    /// The JSON text of `MOCK_KUBERNETES_FUNCTIONS`.
    Fixed(String),
}

/// The listen addresses for client traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Listen {
    /// Address to bind; `::` accepts IPv4 too.
    pub address: IpAddr,
    /// Ports to bind, at least one. All serve the same routes, and 0 selects a free port.
    pub ports: Vec<u16>,
}

impl Default for Listen {
    fn default() -> Self {
        Self {
            address: IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            ports: Vec::new(),
        }
    }
}

impl Listen {
    /// Yields one socket address per port.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.ports
            .iter()
            .map(|port| SocketAddr::new(self.address, *port))
    }
}

/// The settings for traffic between gateways.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PeerConfig {
    /// TCP port, the same on all gateways.
    pub port: u16,
    /// File with the shared keys that authenticate peers.
    pub key_file: Option<PathBuf>,
    /// All gateways, if the orchestrator cannot discover them.
    pub nodes: Vec<PeerNode>,
}

/// A gateway in the option `SlimFaas__Peer__Nodes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PeerNode {
    /// The gateway's `SlimFaas__Hostname`.
    pub name: String,
    /// Address of the gateway's peer port.
    pub address: Address,
}

/// The settings of the dashboard and of the status stream that feeds it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DashboardOptions {
    /// The dashboard is served.
    pub is_enabled: bool,
    /// Dashboard port; `None` uses the default, or a free port if that is in use.
    pub port: Option<u16>,
    /// Authentication required on the dashboard port.
    pub access: DashboardAccess,
    /// Maximum concurrent readers of the status stream.
    pub viewers: usize,
    /// Interval between messages of the status stream.
    pub interval: Duration,
}

/// The authentication mode of the dashboard port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum DashboardAccess {
    /// Requires a viewer or administrator token.
    #[default]
    Token,
    /// Requires no token, because a reverse proxy authenticates users.
    Everyone,
}

/// The origins that may make cross-origin requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub enum CorsOrigins {
    /// Allows every origin (`*`).
    #[default]
    Any,
    /// Allows exactly these origins, as browsers send them (`https://app.example.com`).
    Listed(Vec<String>),
}

/// Limits and timeouts of HTTP traffic. `docs/reference/configuration.md` explains the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Limits {
    /// Client connections of all cores, plus requests beyond the first on each HTTP/2 connection.
    /// The effective limit may be lower. `None` derives it from the memory limit.
    pub connections: Option<u64>,
    /// Memory from which budgets are derived, in bytes; `None` uses the limit of the process's
    /// cgroup.
    pub memory_bytes: Option<u64>,
    /// Maximum time from the first byte of a request, or from accept, to the end of its headers.
    pub headers_timeout: Duration,
    /// Maximum idle time between two requests on a connection.
    pub keep_alive_timeout: Duration,
    /// Maximum total size of a request's headers, in bytes.
    pub header_bytes: usize,
    /// Maximum size of a request body, in bytes.
    pub body_bytes: u64,
    /// Minimum average rate at which clients send a body, after `body_rate_grace`.
    pub body_bytes_per_second: u64,
    /// Grace period before the minimum body rate applies.
    pub body_rate_grace: Duration,
    /// Memory budget for all buffered bodies, in bytes; `None` derives it from the memory limit.
    pub buffered_bytes: Option<u64>,
    /// Minimum rate at which clients read a response.
    pub response_bytes_per_second: u64,
    /// Grace period in which a client may read below the minimum rate.
    pub response_rate_grace: Duration,
    /// Concurrent streams of an HTTP/2 connection.
    pub h2_streams: u32,
    /// Requests that wait for one function to wake or for its slots.
    pub waiting_per_function: u32,
    /// The longest wait of a synchronous call for a start; `None` uses the function's
    /// `HttpTimeout`.
    pub wake_timeout: Option<Duration>,
    /// The longest wait for a slot.
    pub slot_timeout: Duration,
    /// Timeout for connecting to a pod.
    pub connect_timeout: Duration,
    /// Lifetime of an idle upstream connection. It should be shorter than the server's keep-alive
    /// timeout.
    pub idle_upstream_timeout: Duration,
}

/// Limits of queued requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct QueueLimits {
    /// Maximum queued requests per function, including dead letters.
    pub function_requests: u64,
    /// Maximum bytes of all that a function has stored; `None` derives it from the disk size.
    pub function_bytes: Option<u64>,
    /// Maximum queued requests of all functions, including dead letters.
    pub total_requests: u64,
    /// Maximum bytes of all functions; `None` derives it from the disk size.
    pub total_bytes: Option<u64>,
    /// Age at which dead letters are deleted; zero: never.
    pub dead_age: Duration,
    /// Maximum size of a request body, in bytes.
    pub body_bytes: u64,
    /// Free bytes of the store's disk below which requests are rejected; `None` derives it from the
    /// disk size.
    pub disk_reserve: Option<u64>,
}

/// Limits of events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EventLimits {
    /// Maximum number of events in delivery.
    pub at_once: usize,
    /// Concurrent deliveries to all targets together.
    pub deliveries: usize,
    /// Maximum size of an event body, in bytes.
    pub body_bytes: u64,
    /// Disk budget for event bodies, in bytes; `None` derives it from the disk size.
    pub file_bytes: Option<u64>,
}

/// Limits of jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JobLimits {
    /// Runs of one job that wait for a slot.
    pub waiting_per_job: u32,
    /// Waiting runs of all jobs.
    pub waiting: u32,
    /// Schedules of one job that were created over HTTP.
    pub schedules_per_job: u32,
    /// Schedules of all jobs that were created over HTTP.
    pub schedules: u32,
}

/// The settings of the gateway's own log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Log {
    /// Filter in the syntax of `RUST_LOG`: `info`, `slimfaas_store=debug`.
    pub filter: String,
    /// Output format of log lines.
    pub format: LogFormat,
    /// `NO_COLOR` is set (no-color.org).
    pub no_color: bool,
}

/// The output format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum LogFormat {
    /// Human-readable text, colored on a terminal.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}
