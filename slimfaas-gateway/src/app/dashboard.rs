//! The dashboard's port, and the status that it shows.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use slimfaas_config::{Config, OrchestratorConfig};
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::net;
use slimfaas_proxy::PortGuard;

use crate::api::dashboard::Dashboard;
use crate::api::stream::{self, StatusSources, StatusStream, StatusWorker};
use crate::api::token::{RoleToken, RoleTokens};
use crate::app::peers::PeerServices;
use crate::app::{BuildError, Foundation, listen};
use crate::jobs::handle::Jobs;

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
    };

    let (stream, worker) = stream::channel(sources, &config.dashboard);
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

/// A link that opens the dashboard on this machine.
pub(super) fn link(address: SocketAddr, admin: Option<&RoleToken>) -> String {
    let host = match address.ip() {
        ip if ip.is_loopback() || ip.is_unspecified() => "localhost".to_owned(),
        _ => address.ip().to_string(),
    };
    let token = admin
        .and_then(RoleToken::current)
        .map(|token| format!("#token={token}"))
        .unwrap_or_default();
    format!("http://{host}:{}/{token}", address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_has_the_token() {
        let dir = tempfile::tempdir().expect("it can be created");
        let file = dir.path().join("token");
        crate::api::token::create_file(&file).expect("it can be written");
        let token = RoleToken::in_file("administrator", file);
        let secret = token.current().expect("it is valid");
        let link = |address: &str, token| link(address.parse().expect("an address"), token);
        assert_eq!(
            link("127.0.0.1:30019", Some(&token)),
            format!("http://localhost:30019/#token={secret}")
        );
        assert_eq!(link("[::]:5001", None), "http://localhost:5001/");
        assert_eq!(link("192.0.2.7:5001", None), "http://192.0.2.7:5001/");
    }
}
