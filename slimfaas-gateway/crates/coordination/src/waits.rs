//! Tells the peers which workloads wait at this gateway, since the connections that form a cycle
//! may be held by different gateways. A wait is renewed while it lasts, so nothing is retried.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::peer::Peer;
use slimfaas_peer::{CallKind, PeerClient, PeerNetwork, PeerService, ServiceError, ServiceFuture};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_registry::Registry;
use slimfaas_registry::waits::{RENEWAL_INTERVAL, WorkloadWait};
use tokio::sync::watch;

/// Minimum interval between two messages.
const SEND_INTERVAL: Duration = Duration::from_millis(100);

/// An item of the payload of [`CallKind::Waits`], which is a JSON array. Functions are given by
/// namespace and name.
#[derive(Serialize, Deserialize)]
struct WaitMessage {
    caller: [String; 2],
    target: [String; 2],
    blocks_start: bool,
}

impl From<WorkloadWait> for WaitMessage {
    fn from(wait: WorkloadWait) -> Self {
        let names = |id: FunctionId| [id.namespace.to_string(), id.name.to_string()];
        Self {
            caller: names(wait.caller),
            target: names(wait.target),
            blocks_start: wait.blocks_start,
        }
    }
}

impl From<WaitMessage> for WorkloadWait {
    fn from(message: WaitMessage) -> Self {
        let id = |[namespace, name]: [String; 2]| FunctionId::new(&namespace, &name);
        Self {
            caller: id(message.caller),
            target: id(message.target),
            blocks_start: message.blocks_start,
        }
    }
}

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
        let waits = self.registry.unsent_waits.take().await;
        let messages: Vec<_> = waits.into_iter().map(WaitMessage::from).collect();
        let payload = Bytes::from(serde_json::to_vec(&messages).expect("a message has no map"));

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
            let messages: Vec<WaitMessage> = serde_json::from_slice(&request)
                .map_err(|error| ServiceError(error.to_string()))?;

            let now = Tick::of(clock::now());
            for message in messages {
                self.0.record_wait(&message.into(), now);
            }
            Ok(Bytes::new())
        })
    }
}
