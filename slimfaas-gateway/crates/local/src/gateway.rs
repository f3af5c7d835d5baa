//! The configuration of the gateways that serve a manifest.

use slimfaas_config::{Config, CorsOrigins};

use crate::manifest::Manifest;

/// Token file in the state directory of local mode, which keeps the dashboard link valid across
/// restarts.
pub const DASHBOARD_TOKEN: &str = "dashboard-token";

/// Returns the configuration of the local gateway with the index `node`, counted from 0.
pub fn gateway_config(node: u16, manifest: &Manifest, config: &Config) -> Config {
    let mut config = config.clone();

    // Only the first gateway serves the dashboard and the entry point, which may be its own port.
    let is_first_gateway = node == 0;
    config.listen.ports = vec![manifest.node_http_port + node];
    if is_first_gateway {
        config.listen.ports.insert(0, manifest.entrypoint_port);
        config.listen.ports.dedup();
    } else {
        config.dashboard.is_enabled = false;
    }

    allow_manifest_clients(&mut config, manifest);

    // Several gateways each need their own name, peer port and store directory.
    let store_root = config
        .store_directory
        .unwrap_or_else(|| manifest.state.directory.join("store"));
    if manifest.nodes == 1 {
        config.store_directory = Some(store_root);
    } else {
        config.pod_name = format!("slimfaas-{node}");
        config.peer.port = manifest.raft_port + node;
        config.store_directory = Some(store_root.join(&config.pod_name));
    }
    config
}

/// Adds the manifest's allowed hosts and origins to those from the environment.
fn allow_manifest_clients(config: &mut Config, manifest: &Manifest) {
    config
        .allowed_hosts
        .extend_from_slice(&manifest.allowed_hosts);

    match (&mut config.cors, &manifest.allowed_origins) {
        (CorsOrigins::Listed(origins), Some(CorsOrigins::Listed(additional))) => {
            origins.extend_from_slice(additional);
        }
        (cors, Some(CorsOrigins::Any)) => *cors = CorsOrigins::Any,
        _ => {}
    }
}
