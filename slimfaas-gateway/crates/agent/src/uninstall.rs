//! Removes the agents from all nodes, with a confirmation from each.
//!
//! [`uninstall`] changes the DaemonSet's command to [`detach_and_stay`], whose pod is ready once its
//! node is clean. The kubelets deliver that change, so it needs no watch of an agent, and also
//! reaches nodes whose agent has crashed.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use std::{fmt, io};

use http::StatusCode;
use slimfaas_kube_objects::client::ConnectError;
use slimfaas_platform::signal::Termination;
use slimfaas_platform::{clock, net};

use crate::api_server::{NodeApi, NodeApiError, UninstallProgress};
use crate::kernel::pins::{Pins, PinsError};

/// Interval at which [`uninstall`] reads the DaemonSet's status.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of nodes that an error names. A pod's termination message is short.
const NAMES_SHOWN: usize = 10;

/// The eBPF programs may have stayed on a node.
#[derive(Debug, thiserror::Error)]
pub enum UninstallError {
    /// The Kubernetes client could not be configured.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The DaemonSet could not be changed or read.
    #[error("cannot use the DaemonSet slimfaas-agent: {0}")]
    Api(#[from] NodeApiError),
    /// No pod can clean the nodes.
    #[error(
        "the DaemonSet slimfaas-agent does not exist, so no node can confirm that its eBPF programs \
         are removed; install the agents again and repeat the uninstall, or skip the confirmation \
         with `helm uninstall --no-hooks`"
    )]
    NoDaemonSet,
    /// These nodes could not confirm, so the uninstall has not begun.
    #[error(
        "no agent was removed, because these nodes are not ready and could not remove their \
         eBPF programs: {0}. Repair or delete them, and uninstall again. To leave the programs on \
         them, run `helm uninstall --no-hooks`. Gateways of the same release put nothing to sleep \
         while their StatefulSet has the annotation slimfaas.io/uninstalling"
    )]
    NodesNotReady(NodeNames),
    /// These nodes have not confirmed in time.
    #[error(
        "not all nodes have confirmed that their eBPF programs are removed ({0}), and the others \
         are already unguarded; check the pods of the DaemonSet slimfaas-agent on those nodes, and \
         uninstall again. To leave the programs there, run `helm uninstall --no-hooks`. To get the \
         agents back, run `kubectl rollout undo daemonset/slimfaas-agent` in their namespace"
    )]
    Unconfirmed(NodeNames),
    /// The programs of this node could not be detached.
    #[error(transparent)]
    Detach(#[from] PinsError),
    /// The port for probes could not be bound.
    #[error("cannot listen for probes: {0}")]
    Listen(#[source] io::Error),
}

/// The nodes that a message names.
#[derive(Debug)]
pub struct NodeNames(BTreeSet<String>);

impl fmt::Display for NodeNames {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(names) = self;
        if names.is_empty() {
            return formatter.write_str("nodes without a pod of the DaemonSet");
        }

        let shown: Vec<_> = names.iter().take(NAMES_SHOWN).map(String::as_str).collect();
        formatter.write_str(&shown.join(", "))?;
        if names.len() > shown.len() {
            write!(formatter, " and {} more", names.len() - shown.len())?;
        }
        Ok(())
    }
}

/// The result of an uninstall.
#[derive(Debug)]
pub struct Uninstalled {
    /// The number of nodes that have confirmed that they are clean.
    pub nodes: u32,
    /// The nodes that were not waited for, because no agent of the DaemonSet has started there, or
    /// they are being removed.
    pub skipped: Option<NodeNames>,
}

/// Makes all nodes remove their programs, and waits until they have.
///
/// # Errors
/// Fails if the DaemonSet in `namespace` cannot be changed, or a node has not confirmed within
/// `timeout`. Fails without a change if a node is known not to be ready.
pub async fn uninstall(namespace: &str, timeout: Duration) -> Result<Uninstalled, UninstallError> {
    let deadline = clock::now() + timeout;
    let api = NodeApi::connect(namespace).await?;
    if api.uninstall_progress(&BTreeSet::new()).await? == UninstallProgress::NoDaemonSet {
        return Err(UninstallError::NoDaemonSet);
    }

    // A failed uninstall would leave the private pods of all other nodes open.
    let pending = api.pending_nodes().await?;
    let exempt = pending.exempt;
    let not_ready = &pending.not_ready - &exempt;
    if !not_ready.is_empty() && !api.has_uninstall_begun().await? {
        return Err(UninstallError::NodesNotReady(NodeNames(not_ready)));
    }
    api.begin_uninstall().await?;

    loop {
        let is_overdue = clock::now() >= deadline;
        match api.uninstall_progress(&exempt).await {
            Ok(UninstallProgress::Confirmed { nodes }) => {
                let skipped = if exempt.is_empty() {
                    None
                } else {
                    Some(NodeNames(exempt))
                };
                return Ok(Uninstalled { nodes, skipped });
            }
            Ok(UninstallProgress::NoDaemonSet) => return Err(UninstallError::NoDaemonSet),
            Ok(UninstallProgress::Unconfirmed) if is_overdue => {
                let unconfirmed = &api.pending_nodes().await?.unconfirmed - &exempt;
                return Err(UninstallError::Unconfirmed(NodeNames(unconfirmed)));
            }
            Err(error) if is_overdue => return Err(error.into()),
            Ok(UninstallProgress::Unconfirmed) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Detaches this node's programs, and then passes all probes until termination is requested.
///
/// # Errors
/// Fails if a pin cannot be removed, or `address` cannot be bound.
pub async fn detach_and_stay(
    pins: Option<Pins>,
    address: Option<SocketAddr>,
    mut termination: Termination,
) -> Result<(), UninstallError> {
    if let Some(pins) = pins {
        let removed = pins.detach()?;
        tracing::info!(removed, "removed the pinned programs and maps");
    } else {
        tracing::info!("no bpffs is mounted, so nothing is pinned");
    }

    let listener = crate::status::listen(address).map_err(UninstallError::Listen)?;
    let server = net::status::serve(listener, |_path| (StatusCode::OK, String::new()));
    tokio::select! {
        biased;
        _signal = termination.wait() => {}
        () = server => {}
    }
    Ok(())
}

/// Returns whether [`uninstall`] has stopped this agent. The request uses a new connection, because
/// the watches' connection may be dead.
pub(crate) async fn has_begun(namespace: String) -> bool {
    let answer = async {
        let api = NodeApi::connect(&namespace).await?;
        Ok::<_, UninstallError>(api.has_uninstall_begun().await?)
    };

    answer.await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to check for an uninstall; assuming a restart");
        false
    })
}
