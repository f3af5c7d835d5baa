//! Reaches a gateway in the cluster of the kubeconfig.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use http::Uri;
use slimfaas_platform::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{
    ClusterOptions, GatewayConnection, GatewayLocation, GatewayOptions, TIMEOUT, read_token,
};
use crate::cluster::{RemoteCluster, RemoteError, RemoteGateway};
use crate::output::note;

impl ClusterOptions {
    pub(crate) async fn connect(&self) -> Result<RemoteCluster, RemoteError> {
        RemoteCluster::connect(self.context.clone(), self.namespace.clone()).await
    }

    /// Returns `None` if there is no usable kubeconfig, and no option asks for a cluster.
    pub(super) async fn locate(&self) -> Result<Option<GatewayLocation>> {
        match self.connect().await {
            Ok(cluster) => Ok(Some(GatewayLocation::Cluster(cluster))),
            Err(RemoteError::Config(_)) if !self.is_given() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl GatewayOptions {
    /// Forwards a free local port to the named port of a gateway's pod.
    pub(crate) async fn forward_port(
        &self,
        cluster: &RemoteCluster,
        port_name: &'static str,
    ) -> Result<GatewayConnection> {
        let gateway = timeout(TIMEOUT, cluster.gateway())
            .await
            .context("the Kubernetes API server does not respond")??;
        GatewayConnection::forward(gateway, port_name, self.token_file.as_deref()).await
    }
}

impl GatewayConnection {
    /// Connects through a port-forward, with the token in `token_file` or else that of the cluster.
    pub(crate) async fn forward(
        gateway: RemoteGateway,
        port_name: &'static str,
        token_file: Option<&Path>,
    ) -> Result<Self> {
        let home = gateway.namespace();
        let name = format!("the namespace {home}");
        let scope = gateway.selected.clone().filter(|name| *name != home);

        // Any tenant can run a pod that claims to be the gateway of a namespace.
        ensure!(
            token_file.is_none() || gateway.selected == Some(home),
            "with --token-file, --namespace must name the namespace in which the gateways run"
        );

        let token = match token_file {
            Some(file) => Some(read_token(file)?),
            None => gateway.token().await,
        };

        let (listener, url) = listen_on_loopback().await?;

        // The connection owns this set, so that dropping it stops the forwarding.
        let mut forwarding = JoinSet::new();
        forwarding.spawn(gateway.forward(port_name, listener, |error| {
            note(&format!("port-forward failed: {error}"))
        }));

        Ok(Self {
            url,
            token,
            name,
            scope,
            forwarding,
        })
    }
}

/// Returns a listener on a free port, and its URL. That has the address, since `localhost` also
/// resolves to `::1`, where another user could listen on the same port and receive the token.
async fn listen_on_loopback() -> Result<(TcpListener, Uri)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let url = format!("http://{}", listener.local_addr()?).parse()?;
    Ok((listener, url))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_names_only_the_address_that_is_bound() {
        let runtime = crate::control_runtime().unwrap();

        let (listener, url) = runtime.block_on(listen_on_loopback()).unwrap();

        assert_eq!(url.host(), Some("127.0.0.1"));
        assert_eq!(url.port_u16(), Some(listener.local_addr().unwrap().port()));
    }
}
