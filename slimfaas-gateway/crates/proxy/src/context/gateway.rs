//! The state that all cores share, and the state of one core.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use slimfaas_config::Limits;
use slimfaas_model::access::callback::CallbackNetworks;
use slimfaas_model::net::client::Payer;
use slimfaas_model::net::network::IpNetwork;
use slimfaas_platform::net::upstream::UpstreamConnector;
use slimfaas_registry::{CallerIndex, IdentityIndex, Registry};
use slimfaas_telemetry::tracer::Tracer;
use tokio::sync::Semaphore;

use super::proxy_warnings::ProxyWarnings;
use super::shutdown::ShutdownState;
use super::stats::TrafficStats;
use crate::authorize::delivery::JobRules;
use crate::authorize::origin_policy::OriginPolicy;
use crate::authorize::port_guard::PortGuard;
use crate::authorize::tenancy::Tenancy;
use crate::budget::body::BodyMemory;
use crate::client::admission::Admission;
use crate::client::streams::StreamExecutor;
use crate::upstream::pool::{Pool, PoolLimits};
use crate::upstream::target::TargetEndpoints;

/// Idle connections that a core keeps to one endpoint. As many requests can start at once without
/// connecting.
const IDLE_PER_ENDPOINT_MAX: usize = 128;

/// State shared by all cores.
pub struct Gateway {
    /// The budget of client connections.
    pub admission: Admission,
    /// The current functions and their endpoints.
    pub registry: Arc<Registry>,
    /// Identifies callers by their address.
    pub callers: Arc<dyn CallerIndex>,
    /// Callers as the node agent's eBPF programs identify them. Their answer takes precedence over
    /// `callers`.
    pub identities: Option<Arc<dyn IdentityIndex>>,
    /// Reports calls to the scaler, which wakes functions.
    pub wake: Arc<dyn slimfaas_registry::wake::Wake>,
    /// Addresses that result callbacks may connect to.
    pub callback_networks: CallbackNetworks,
    /// Authorizes the callbacks of runs; `None` if this gateway runs no jobs.
    pub jobs: Option<Box<dyn JobRules>>,
    /// Names of further headers that scope an idempotency key, in lower case.
    pub identity_headers: Vec<String>,
    /// Memory for bodies that are buffered before they are forwarded or stored.
    pub body_memory: Arc<BodyMemory>,
    /// Opens connections to functions and event targets.
    pub connector: Arc<UpstreamConnector>,
    /// Trusted origins and host names.
    pub origin_policy: OriginPolicy,
    /// Template that replaces the built-in waiting page.
    pub waiting_page: Option<String>,
    /// A listening port with access control of its own, and its guard.
    pub guarded_port: Option<(u16, Box<dyn PortGuard>)>,
    /// Size limits and timeouts of requests and connections.
    pub limits: Limits,
    /// Permits for HTTP/2 connections with wide windows.
    pub h2_windows: Arc<Semaphore>,
    /// Proxies whose `X-Forwarded-For` names the client that a request is accounted to. Their
    /// requests are external.
    pub trusted_proxies: Vec<IpNetwork>,
    /// Reports internal callers that appear to be proxies.
    pub proxy_warnings: ProxyWarnings,
    /// The boundaries between namespaces.
    pub tenancy: Arc<Tenancy>,
    /// Traffic counters for metrics.
    pub stats: Arc<TrafficStats>,
    /// Records spans; `None` if no traces are exported.
    pub tracer: Option<Arc<Tracer>>,
    /// The calls that the shutdown waits for, and whether it has begun.
    pub shutdown: ShutdownState,
}

impl Gateway {
    /// Returns the sender at `address`, with its namespace if it is a pod.
    pub(crate) fn payer(&self, address: IpAddr) -> Payer {
        Payer::new(self.callers.tenant_at(address.to_canonical()), address)
    }
}

/// State of one core: the shared part, and its own connections to functions.
pub(crate) struct Core {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) pool: Rc<Pool>,
    pub(crate) targets: TargetEndpoints,
    pub(crate) streams: StreamExecutor,
}

impl Core {
    /// Creates a core that keeps at most `idle_upstream_max` unused connections to functions.
    pub(crate) fn new(gateway: Arc<Gateway>, idle_upstream_max: usize) -> Self {
        let limits = PoolLimits {
            idle: IDLE_PER_ENDPOINT_MAX,
            idle_total: idle_upstream_max,
            idle_timeout: gateway.limits.idle_upstream_timeout,
            connect_timeout: gateway.limits.connect_timeout,
            header_bytes: gateway.limits.header_bytes,
        };
        let pool = Pool::new(
            limits,
            Arc::clone(&gateway.connector),
            gateway.admission.clone(),
        );

        Self {
            gateway,
            pool,
            targets: TargetEndpoints::default(),
            streams: StreamExecutor::default(),
        }
    }
}
