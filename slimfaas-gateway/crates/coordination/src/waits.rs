//! Tells the peers which workloads wait at this gateway, since the connections that form a cycle
//! may be held by different gateways. A wait is renewed while it lasts, so nothing is retried.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use slimfaas_model::codec::Codec;
use slimfaas_model::net::peer::Peer;
use slimfaas_peer::{CallKind, PeerClient, PeerNetwork, PeerService, ServiceFuture};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_registry::Registry;
use slimfaas_registry::waits::{RENEWAL_INTERVAL, WorkloadWait};
use tokio::sync::watch;

/// Minimum interval between two messages.
const SEND_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct WaitSender {
    registry: Arc<Registry>,
    client: PeerClient,
    membership: watch::Receiver<Arc<[Peer]>>,
}

impl WaitSender {
    /// Starts to accept the waits of peers.
    pub(crate) fn new(
        network: &PeerNetwork,
        registry: &Arc<Registry>,
        membership: watch::Receiver<Arc<[Peer]>>,
    ) -> Self {
        network.register(CallKind::Waits, Arc::new(WaitService(Arc::clone(registry))));
        Self {
            registry: Arc::clone(registry),
            client: network.client(),
            membership,
        }
    }

    pub(crate) async fn run(self, mut shutdown: drain::Watch) {
        loop {
            tokio::select! {
                biased;
                () = shutdown.signaled() => return,
                () = self.send_next() => {}
            }
        }
    }

    async fn send_next(&self) {
        let payload = self.registry.unsent_waits.take().await.to_message();

        let peers = Arc::clone(&self.membership.borrow());
        let deadline = clock::now() + RENEWAL_INTERVAL;
        let calls = peers.iter().map(|peer| {
            self.client
                .call(peer.address, CallKind::Waits, payload.clone(), deadline)
        });
        for (peer, reply) in peers.iter().zip(join_all(calls).await) {
            if let Err(error) = reply {
                tracing::debug!(peer = %peer.name, %error, "failed to report waiting workloads");
            }
        }

        tokio::time::sleep(SEND_INTERVAL).await;
    }
}

struct WaitService(Arc<Registry>);

impl PeerService for WaitService {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            let now = Tick::of(clock::now());
            for wait in BTreeSet::<WorkloadWait>::from_row(request)? {
                self.0.record_wait(&wait, now);
            }
            Ok(Bytes::new())
        })
    }
}
