//! Passes an operator's request to sleep to the scalers of all gateways, since each decides for
//! itself and any of them may become the leader.
//!
//! Requests are kept in memory and sent once. A gateway that misses one waits for the inactivity
//! timeout as usual.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use slimfaas_model::codec::{Codec, tagged};
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::peer::Peer;
use slimfaas_peer::{CallKind, PeerClient, PeerNetwork, PeerService, ServiceFuture};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::Registry;
use slimfaas_scaler::WakeHandle;
use tokio::sync::watch;

/// Timeout of the call to a peer, which normally takes a millisecond.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

tagged! {
    /// A change to the sleep request of a function and its group.
    #[derive(Clone, Copy)]
    pub enum SleepAction {
        /// Puts them to sleep without waiting for the idle timeout.
        Request = 0,
        /// Cancels an earlier request.
        Withdraw = 1,
    }
}

/// Changes the sleep requests on this gateway and its peers.
pub struct SleepRequests {
    local: Arc<SleepService>,
    peers: Option<(PeerClient, watch::Receiver<Arc<[Peer]>>)>,
}

impl SleepRequests {
    /// Creates the requests of a gateway without peers. `scaler` is notified of each change.
    pub fn new(registry: Arc<Registry>, scaler: WakeHandle) -> Self {
        Self {
            local: Arc::new(SleepService { registry, scaler }),
            peers: None,
        }
    }

    /// Exchanges the requests with the peers in `membership`.
    pub fn share(&mut self, network: &PeerNetwork, membership: watch::Receiver<Arc<[Peer]>>) {
        network.register(CallKind::Sleep, Arc::<SleepService>::clone(&self.local));
        self.peers = Some((network.client(), membership));
    }

    /// Applies `action` to a function and its group. Returns the peers that have not confirmed it.
    pub async fn send(&self, id: &FunctionId, action: SleepAction) -> Vec<String> {
        self.local.apply(id, action);
        let Some((client, membership)) = &self.peers else {
            return Vec::new();
        };

        let payload = (id.clone(), action).to_message();
        let peers = Arc::clone(&membership.borrow());
        let deadline = clock::now() + PEER_TIMEOUT;
        let calls = peers
            .iter()
            .map(|peer| client.call(peer.address, CallKind::Sleep, payload.clone(), deadline));

        let mut unconfirmed = Vec::new();
        for (peer, reply) in peers.iter().zip(join_all(calls).await) {
            if let Err(error) = reply {
                tracing::info!(
                    peer = %peer.name,
                    function = %id,
                    %error,
                    "failed to update the sleep request of a peer"
                );
                unconfirmed.push(peer.name.to_string());
            }
        }
        unconfirmed
    }
}

/// Changes the sleep requests of this gateway.
struct SleepService {
    registry: Arc<Registry>,
    scaler: WakeHandle,
}

impl SleepService {
    fn apply(&self, id: &FunctionId, action: SleepAction) {
        let members = self.registry.view().with_group(id);
        let now = Tick::of(clock::now());
        for member in &members {
            match action {
                SleepAction::Request => member.live.request_sleep(now),
                SleepAction::Withdraw => member.live.clear_sleep_request(),
            }
        }

        for member in &members {
            self.scaler.notify(member);
        }
    }
}

impl PeerService for SleepService {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            let (id, action) = <(FunctionId, SleepAction)>::from_row(request)?;
            self.apply(&id, action);
            Ok(Bytes::new())
        })
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::function::WorkloadKind;
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_registry::FunctionReport;

    use super::*;

    fn report(namespace: &str, name: &str, group: Option<&str>) -> FunctionReport {
        FunctionReport {
            id: FunctionId::new(namespace, name),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(FunctionSpec {
                group: group.map(Arc::from),
                ..FunctionSpec::default()
            }),
            problems: Arc::default(),
            image: None,
            replicas_requested: 1,
            autoscaler: None,
            workload: Default::default(),
            pods: Vec::new(),
        }
    }

    #[tokio::test]
    async fn a_peers_request_applies_to_the_group_and_is_no_call() {
        let registry = Registry::new("a");
        registry.put(report("a", "alone", None));
        registry.put(report("a", "db", Some("shop")));
        registry.put(report("a", "web", Some("shop")));
        registry.put(report("b", "web", Some("shop")));
        let requests = SleepRequests::new(Arc::clone(&registry), WakeHandle::default());

        for (name, action, expected) in [
            ("web", SleepAction::Request, [false, true, true, false]),
            ("alone", SleepAction::Request, [true, true, true, false]),
            ("db", SleepAction::Withdraw, [true, false, false, false]),
            ("absent", SleepAction::Request, [true, false, false, false]),
        ] {
            let message = (FunctionId::new("a", name), action).to_message();
            let reply = requests.local.serve("peer".into(), message).await;

            assert_eq!(reply, Ok(Bytes::new()));
            for (function, is_requested) in registry.view().functions().iter().zip(expected) {
                assert_eq!(function.live.sleep_requested_at().is_some(), is_requested);
                assert_eq!(function.live.calls.total().last_call, Tick::NEVER);
            }
        }
    }
}
