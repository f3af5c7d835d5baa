//! Follows the identity policy of the gateways by long polling.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::identity::table::IdentityPolicy;
use slimfaas_model::identity::{decode, digest};
use slimfaas_peer::{CallKind, PeerClient};
use slimfaas_runtime::clock;
use slimfaas_runtime::net;
use tokio::sync::watch;

/// Timeout of a long poll; longer than a gateway holds a request when nothing changes.
const DEADLINE: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) struct PolicyClient {
    /// Host and port of the peer port, for example of a headless Service.
    pub(crate) address: String,
    pub(crate) client: PeerClient,
}

impl PolicyClient {
    /// Sends each new policy to `policies`; never returns.
    pub(crate) async fn follow(self, policies: watch::Sender<Option<Arc<IdentityPolicy>>>) {
        let mut known = Bytes::new();
        let mut is_failing = false;
        // Stays with the gateway that answered last: another one may not have listed the cluster yet.
        let mut preferred = None;
        loop {
            match self.ask(&mut preferred, &known).await {
                Ok(answer) => {
                    is_failing = false;
                    let Some((policy, encoded)) = answer else { continue };
                    known = Bytes::copy_from_slice(&digest(&encoded));
                    tracing::info!(
                        workloads = policy.known.len(),
                        guarded_ports = policy.guarded.len(),
                        exclusions = policy.exclusions.len(),
                        "received a new policy"
                    );
                    policies.send_replace(Some(Arc::new(policy)));
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!(
                            error,
                            gateways = self.address,
                            "no gateway reachable; keeping the last known policy"
                        );
                    }
                    preferred = None;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Polls a gateway for the policy, and returns `None` if it has not changed.
    async fn ask(
        &self,
        preferred: &mut Option<SocketAddr>,
        known: &Bytes,
    ) -> Result<Option<(IdentityPolicy, Bytes)>, String> {
        let addresses = match *preferred {
            Some(address) => vec![address],
            None => net::resolve_all(&self.address).await.map_err(|error| format!("cannot resolve: {error}"))?,
        };
        let mut last = "the name has no address".to_owned();
        for address in addresses {
            let deadline = clock::now() + DEADLINE;
            match self.client.call(address, CallKind::Agent, known.clone(), deadline).await {
                Ok(answer) if answer.is_empty() => {
                    *preferred = Some(address);
                    return Ok(None);
                }
                Ok(answer) => {
                    let policy = decode(&answer).map_err(|error| format!("{address}: {error}"))?;
                    *preferred = Some(address);
                    return Ok(Some((policy, answer)));
                }
                Err(error) => last = format!("{address}: {error}"),
            }
        }
        Err(last)
    }
}
