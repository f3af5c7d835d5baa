//! Peers in this process, connected by real sockets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::net::peer::Peer;
use slimfaas_peer::key::{KeySource, Keys};
use slimfaas_peer::stats::PeerStats;
use slimfaas_peer::{
    CallError, CallKind, PeerClient, PeerNetwork, PeerNetworkOptions, PeerService, ServiceFuture,
};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::drain;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(crate) const KEY: &str = "correct horse battery staple, twice over";

/// Deadline of calls and waits. It is shorter than the idle timeout of a connection, which must not
/// end a wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) struct Running {
    pub(crate) address: SocketAddr,
    pub(crate) client: PeerClient,
    pub(crate) stats: Arc<PeerStats>,
    pub(crate) members: watch::Sender<Arc<[Peer]>>,
    pub(crate) drain: drain::Trigger,
    pub(crate) tasks: JoinSet<()>,
}

impl Running {
    /// Makes a call whose deadline only a failing test reaches.
    pub(crate) fn call<P: Into<Bytes>>(
        &self,
        address: SocketAddr,
        kind: CallKind,
        payload: P,
    ) -> impl Future<Output = Result<Bytes, CallError>> + use<P> {
        self.call_within(TIMEOUT, address, kind, payload)
    }

    pub(crate) fn call_within<P: Into<Bytes>>(
        &self,
        timeout: Duration,
        address: SocketAddr,
        kind: CallKind,
        payload: P,
    ) -> impl Future<Output = Result<Bytes, CallError>> + use<P> {
        let client = self.client.clone();
        let deadline = clock::now() + timeout;
        async move { client.call(address, kind, payload.into(), deadline).await }
    }
}

pub(crate) fn bind(name: &str, keys: KeySource) -> PeerNetwork {
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    PeerNetwork::bind(PeerNetworkOptions {
        listen,
        name: name.into(),
        keys,
    })
    .expect("binds")
}

pub(crate) fn fixed(text: &str) -> KeySource {
    KeySource::Fixed(Keys::parse(text).expect("a key"))
}

pub(crate) fn run(gateway: PeerNetwork) -> Running {
    run_with(gateway, watch::Sender::new(Arc::from([])))
}

pub(crate) fn run_with(gateway: PeerNetwork, members: watch::Sender<Arc<[Peer]>>) -> Running {
    let address = gateway.address();
    let client = gateway.client();
    let stats = gateway.stats();

    let (drain, watch) = drain::channel();
    let membership = members.subscribe();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { gateway.run(membership, watch).await.expect("runs") });

    Running {
        address,
        client,
        stats,
        members,
        drain,
        tasks,
    }
}

/// A peer whose services echo their requests.
pub(crate) fn echo(name: &str, key: &str) -> Running {
    let gateway = bind(name, fixed(key));
    for kind in CallKind::ALL {
        gateway.register(kind, Arc::new(Echo));
    }
    run(gateway)
}

pub(crate) struct Echo;

impl PeerService for Echo {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move { Ok(request) })
    }
}

/// Replies with as many bytes as the last four bytes of the request say.
pub(crate) struct Size;

impl PeerService for Size {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        let size = request
            .last_chunk()
            .map_or(0, |size| u32::from_be_bytes(*size));
        Box::pin(async move { Ok(Bytes::from(vec![7; size as usize])) })
    }
}

pub(crate) fn soon() -> Instant {
    clock::now() + TIMEOUT
}

/// Waits until `done` returns true.
pub(crate) async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let end = soon();
    while !done() {
        assert!(clock::now() < end, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
