//! Passes the cordons of a scale-down from the scaling leader to its peers, which reply with their
//! calls on each pod.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use slimfaas_model::codec::Codec;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::peer::{NOWHERE, Peer};
use slimfaas_orchestrator::ScaleError;
use slimfaas_peer::{
    CallError, CallKind, NotDone, PeerClient, PeerNetwork, PeerService, ServiceFuture,
};
use slimfaas_platform::clock;
use slimfaas_registry::Registry;
use slimfaas_registry::cordon::{BusyPods, CordonChange, PodCalls};
use slimfaas_scaler::CordonPeers;
use tokio::sync::watch;

/// Timeout of the call to a peer, which normally takes a millisecond.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a peer that is not ready. It may be gone, and calls that are held wait for it.
const UNREADY_PEER_TIMEOUT: Duration = Duration::from_millis(200);

/// One element of the reply: the name of a pod, and its calls.
type BusyPod = (Arc<str>, PodCalls);

/// Sends cordons to the peers.
pub(crate) struct PeerCordons {
    client: PeerClient,
    membership: watch::Receiver<Arc<[Peer]>>,
}

impl PeerCordons {
    /// Creates the sender, and lets `network` apply the cordons of peers to `registry`.
    pub(crate) fn new(
        network: &PeerNetwork,
        registry: Arc<Registry>,
        membership: watch::Receiver<Arc<[Peer]>>,
    ) -> Self {
        network.register(CallKind::Cordon, Arc::new(CordonService(registry)));
        Self {
            client: network.client(),
            membership,
        }
    }

    async fn send(&self, id: &FunctionId, change: &CordonChange) -> Result<BusyPods, ScaleError> {
        let payload = (id.clone(), change.clone()).to_message();

        // A peer that is not ready may be shutting down, and still has calls.
        let mut peers = self.membership.borrow().to_vec();
        peers.retain(|peer| peer.address != NOWHERE);
        let calls = peers.iter().map(|peer| {
            let timeout = if peer.ready {
                PEER_TIMEOUT
            } else {
                UNREADY_PEER_TIMEOUT
            };
            let deadline = clock::now() + timeout;
            self.client
                .call(peer.address, CallKind::Cordon, payload.clone(), deadline)
        });
        let replies = join_all(calls).await;

        let mut busy = BusyPods::default();
        for (peer, reply) in peers.iter().zip(replies) {
            for (pod, calls) in read_reply(peer, reply)? {
                busy.add(&pod, calls);
            }
        }
        Ok(busy)
    }
}

impl CordonPeers for PeerCordons {
    fn change_cordon<'a>(
        &'a self,
        function: &'a FunctionId,
        change: &'a CordonChange,
    ) -> BoxFuture<'a, Result<BusyPods, ScaleError>> {
        Box::pin(self.send(function, change))
    }
}

fn read_reply(peer: &Peer, reply: Result<Bytes, CallError>) -> Result<Vec<BusyPod>, ScaleError> {
    let unreachable = || ScaleError::PeerUnreachable(Arc::clone(&peer.name));
    match reply {
        Ok(body) => Vec::from_row(body).map_err(|_malformed| unreachable()),
        // A stopped gateway must not block scale-downs.
        Err(CallError::NotDone(NotDone::NotRunning)) => Ok(Vec::new()),
        Err(_) if !peer.ready => Ok(Vec::new()),
        Err(_) => Err(unreachable()),
    }
}

/// Applies the leader's cordons to this gateway.
struct CordonService(Arc<Registry>);

impl PeerService for CordonService {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            let (id, change) = <(FunctionId, CordonChange)>::from_row(request)?;
            let busy = self.0.change_cordon(&id, &change);

            let reply: Vec<BusyPod> = busy
                .iter()
                .map(|(pod, calls)| (Arc::clone(pod), calls))
                .collect();
            Ok(reply.to_message())
        })
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_peer::Lost;

    use super::*;

    #[test]
    fn only_a_ready_peer_with_unknown_calls_blocks_a_scale_down() {
        for (ready, error, blocks) in [
            (true, CallError::Unknown(Lost::Deadline), true),
            (true, CallError::NotDone(NotDone::Busy), true),
            (true, CallError::NotDone(NotDone::NotRunning), false),
            (true, CallError::NotDone(NotDone::NoService), true),
            (false, CallError::Unknown(Lost::Deadline), false),
        ] {
            let peer = Peer {
                name: "a".into(),
                address: ([127, 0, 0, 1], 1).into(),
                ready,
            };
            let reply = read_reply(&peer, Err(error.clone()));
            assert_eq!(reply.is_err(), blocks, "{error}");
        }
    }
}
