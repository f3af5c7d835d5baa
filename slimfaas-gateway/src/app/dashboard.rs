//! The dashboard's port, and the status that it shows.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use slimfaas_admin::{
    Dashboard, RoleTokens, StatusSources, StatusStream, StatusWorker, status_channel,
};
use slimfaas_config::{Config, OrchestratorConfig};
use slimfaas_coordination::PeerServices;
use slimfaas_dispatch::jobs::handle::Jobs;
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::net;
use slimfaas_proxy::{PortGuard, Tenancy};

use crate::app::{BuildError, Foundation, listen};

const PORT: u16 = 5001;
/// Default dashboard port in local mode, next to the gateway's ports.
const LOCAL_PORT: u16 = 30_019;

/// Binds the port; `None`: this gateway has no dashboard.
pub(super) fn bind(config: &Config) -> Result<Option<TcpListener>, BuildError> {
    if !config.dashboard.is_enabled {
        return Ok(None);
    }

    let listener = match config.dashboard.port {
        Some(port) => bind_port(config, port)?,
        None => bind_default_port(config)?,
    };
    if let Ok(address) = listener.local_addr() {
        tracing::info!(%address, "serving the dashboard");
    }
    Ok(Some(listener))
}

/// Binds the default port, or any free one: functions must be served even if another process uses
/// the default.
fn bind_default_port(config: &Config) -> Result<TcpListener, BuildError> {
    let port = match config.orchestrator {
        OrchestratorConfig::Local => LOCAL_PORT,
        _ => PORT,
    };

    bind_port(config, port).or_else(|error| {
        tracing::warn!(%error, "the dashboard uses another port");
        bind_port(config, 0)
    })
}

fn bind_port(config: &Config, port: u16) -> Result<TcpListener, BuildError> {
    let address = SocketAddr::new(config.listen.address, port);
    net::check_unused(address).map_err(|source| BuildError::Listen { address, source })?;
    listen(config, address)
}

/// Creates the access control for the dashboard's port.
pub(super) fn guard(config: &Config, tokens: &RoleTokens) -> Box<dyn PortGuard> {
    Box::new(Dashboard {
        access: config.dashboard.access,
        tokens: tokens.clone(),
    })
}

/// Creates the status stream, and the worker that feeds it.
pub(super) fn status_stream(
    foundation: &Foundation,
    jobs: Option<&Jobs>,
) -> (StatusStream, StatusWorker) {
    let Foundation { config, source, .. } = foundation;
    let peer_services = foundation.peer_services.as_ref();
    let storage = foundation.storage.as_ref();

    // On Kubernetes, a browser does not reach the gateway on the port that it listens on.
    let browser_port = match config.orchestrator {
        OrchestratorConfig::Kubernetes => None,
        _ => config.listen.ports.first().copied(),
    };

    let sources = StatusSources {
        registry: Arc::clone(&source.registry),
        history: Arc::clone(&foundation.history),
        orchestrator: Arc::clone(&source.orchestrator),
        store: foundation.store(),
        jobs: jobs.cloned(),
        name: config.pod_name.as_str().into(),
        peers: peer_services.map(PeerServices::membership),
        silence: peer_services.and_then(PeerServices::silence),
        callers: caller_identification(&config.orchestrator),
        browser_port,
        volume_bytes: storage.map(|storage| storage.volume_bytes),
        has_pages: config.dashboard.is_enabled,
        tenancy: Tenancy::of(config),
    };

    let peers = foundation.status_peers.clone();
    let (stream, worker) = status_channel(sources, peers, &config.dashboard);
    register_viewer_budgets(&foundation.instruments, &stream);
    (stream, worker)
}

/// Returns the status stream's name for the way in which an orchestrator identifies callers.
fn caller_identification(orchestrator: &OrchestratorConfig) -> &'static str {
    match orchestrator {
        OrchestratorConfig::Local => "process",
        OrchestratorConfig::Fixed(_) => "none",
        OrchestratorConfig::Kubernetes => "address",
    }
}

fn register_viewer_budgets(instruments: &Instruments, stream: &StatusStream) {
    let for_metrics = stream.clone();
    instruments.budget("anonymous_viewers", move || for_metrics.viewers()[0]);
    let for_metrics = stream.clone();
    instruments.budget("viewers", move || for_metrics.viewers()[1]);
}
