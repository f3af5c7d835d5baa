//! Misbehaving peers, over real sockets: other versions, silence, protocol violations and excessive
//! load.

#[path = "../tests/peer/paused.rs"]
mod paused;

use std::time::Duration;

use bytes::Bytes;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use http::StatusCode;
use slimfaas_platform::clock;
use slimfaas_platform::net::TcpStream;
use tokio::io::AsyncReadExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpSocket;

use self::paused::{without_timers, yield_until};
use super::handshake::PeerStream;
use super::limits::{
    BULK_BYTES_MAX, CALLS_MAX, CONNECTIONS_MAX, IDLE_MAX, PENDING_MAX, PING_PERIOD, PING_TIMEOUT,
    bulk_bytes,
};
use super::*;

const FIRST: Versions = &["slimfaas-peer/1"];

/// Deadline of calls and waits; only failing tests reach it.
const TIMEOUT: Duration = Duration::from_secs(45);

fn keys() -> Keys {
    Keys::parse(&"k".repeat(32)).unwrap()
}

/// A service that never replies.
struct Silent;

impl PeerService for Silent {
    fn serve(&self, _from: Arc<str>, _request: Bytes) -> ServiceFuture<'_> {
        Box::pin(std::future::pending())
    }
}

struct Running {
    address: SocketAddr,
    client: PeerClient,
    stats: Arc<PeerStats>,
    _drain: drain::Trigger,
    _tasks: JoinSet<()>,
}

impl Running {
    async fn call(&self, address: SocketAddr, kind: CallKind) -> Result<Bytes, CallError> {
        let deadline = clock::now() + TIMEOUT;
        self.client
            .call(address, kind, Bytes::new(), deadline)
            .await
    }
}

/// An HTTP/2 client that does not respect the limits of the peer port.
struct RawClient {
    sender: SendRequest<Bytes>,
    _connection: JoinSet<Result<(), h2::Error>>,
}

impl RawClient {
    async fn connect(address: SocketAddr) -> Self {
        let (sender, connection) = h2::client::handshake(dial(address).await).await.unwrap();
        Self {
            sender,
            _connection: JoinSet::from_iter([connection]),
        }
    }

    /// Sends the head of a call that announces a payload of `bytes`.
    fn start(&mut self, kind: CallKind, bytes: usize) -> (ResponseFuture, SendStream<Bytes>) {
        let request = wire::request(kind, bytes, TIMEOUT);
        self.sender.send_request(request, bytes == 0).unwrap()
    }

    async fn status(&mut self, kind: CallKind, bytes: usize) -> StatusCode {
        let (response, _body) = self.start(kind, bytes);
        response.await.unwrap().status()
    }
}

fn gateway(versions: Versions) -> Running {
    gateway_with_peers(versions, &[])
}

fn gateway_with_peers(versions: Versions, peers: &[Peer]) -> Running {
    let listen = ([127, 0, 0, 1], 0).into();
    let options = PeerNetworkOptions {
        listen,
        name: "node".into(),
        keys: KeySource::Fixed(keys()),
    };
    let mut gateway = PeerNetwork::bind(options).unwrap();
    gateway.versions = versions;
    gateway.register(CallKind::Raft, Arc::new(Silent));
    gateway.register(CallKind::BodyRead, Arc::new(Silent));
    let address = gateway.address();
    let client = gateway.client();
    let stats = gateway.stats();

    let (drain, watch) = drain::channel();
    let (_, membership) = watch::channel(Arc::<[Peer]>::from(peers));
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { gateway.run(membership, watch).await.unwrap() });

    Running {
        address,
        client,
        stats,
        _drain: drain,
        _tasks: tasks,
    }
}

async fn dial(address: SocketAddr) -> PeerStream {
    let socket = TcpStream::connect(address).await.unwrap();
    let keys = keys();
    let key = keys.current().unwrap();
    handshake::initiate(socket, key, "raw", VERSIONS, &Arc::default())
        .await
        .unwrap()
}

/// Opens a connection that sends the preface of HTTP/2, and nothing after it.
async fn dial_silently(address: SocketAddr) -> PeerStream {
    let mut stream = dial(address).await;
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    stream.flush().await.unwrap();
    stream
}

async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let end = clock::now() + TIMEOUT;
    while !done() {
        assert!(clock::now() < end, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn version_mismatch_is_reported_on_both_ends() {
    let old = gateway(FIRST);
    let new = gateway(VERSIONS);

    for (from, to) in [(&old, &new), (&new, &old)] {
        let refused = from.call(to.address, CallKind::Raft).await;

        let why = "the peer speaks another version of the peer protocol; update the older gateway";
        assert_eq!(
            refused,
            Err(CallError::NotDone(NotDone::Unreachable(why.into())))
        );
        let is_counted = || to.stats.handshakes_failed_incoming() == 1;
        until("the responder has counted the failure", is_counted).await;
    }
}

#[tokio::test]
async fn refuses_calls_beyond_the_limits_one_by_one() {
    let gateway = gateway(VERSIONS);
    let stats = &gateway.stats;
    let mut client = RawClient::connect(gateway.address).await;

    let too_large = CallKind::Raft.limits().request + 1;
    let status = client.status(CallKind::Raft, too_large).await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    let status = client.status(CallKind::Permits, 0).await;
    assert_eq!(status, StatusCode::NOT_FOUND);

    let fit = BULK_BYTES_MAX / bulk_bytes(CallKind::BodyRead, 0);
    let mut running: Vec<_> = (0..fit)
        .map(|_| client.start(CallKind::BodyRead, 0))
        .collect();
    let status = client.status(CallKind::BodyRead, 0).await;
    assert_eq!(status, StatusCode::TOO_MANY_REQUESTS);

    // A cancelled call frees its share. The round trip lets the cancellation arrive.
    running.pop();
    let status = client.status(CallKind::Permits, 0).await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    running.push(client.start(CallKind::BodyRead, 0));
    until("it is served", || {
        stats.served(CallKind::BodyRead) == fit as u64 + 1
    })
    .await;

    // A body that is longer than announced reaches no service.
    let (longer, mut body) = client.start(CallKind::Raft, 1);
    body.send_data(Bytes::from_static(b"xx"), true).unwrap();
    assert!(longer.await.is_err());
    assert_eq!(stats.served(CallKind::Raft), 0);
    assert_eq!(client.sender.current_max_send_streams(), CALLS_MAX);
}

#[tokio::test]
async fn the_deadline_of_a_call_includes_its_body() {
    let gateway = gateway(VERSIONS);
    let mut client = RawClient::connect(gateway.address).await;

    let request = wire::request(CallKind::Raft, 1, Duration::from_millis(10));
    let (response, _unsent_body) = client.sender.send_request(request, false).unwrap();

    let reset = tokio::time::timeout(TIMEOUT, response)
        .await
        .expect("the call ends")
        .unwrap_err();
    assert_eq!(reset.reason(), Some(h2::Reason::CANCEL));
}

#[tokio::test]
async fn closes_connections_on_protocol_violations_and_silence() {
    let gateway = gateway(VERSIONS);
    let stats = &gateway.stats;
    let mut stream = dial_silently(gateway.address).await;
    until("it is open", || stats.incoming() == 1).await;

    // DATA on stream 0.
    stream.write_all(&[0; 9]).await.unwrap();
    stream.flush().await.unwrap();
    // The violation must close the connection, not the silence after it.
    without_timers(yield_until(|| stats.incoming() == 0)).await;

    let began = clock::now();
    let _stream = dial_silently(gateway.address).await;
    until("it is open", || stats.incoming() == 1).await;
    until("it is closed for its silence", || stats.incoming() == 0).await;
    assert!(began.elapsed() >= PING_PERIOD + PING_TIMEOUT);
}

#[tokio::test]
async fn limits_the_number_of_connections() {
    let gateway = gateway(VERSIONS);
    let stats = &gateway.stats;

    // On a busy machine the handshakes take longer than a ping may, which would close the first
    // connections.
    without_timers(async {
        let mut held = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            held.push(dial_silently(gateway.address).await);
        }
        yield_until(|| stats.incoming() == CONNECTIONS_MAX as i64).await;

        let mut excess = dial_silently(gateway.address).await;
        assert!(excess.read_u8().await.is_err());
        assert_eq!(stats.incoming(), CONNECTIONS_MAX as i64);
    })
    .await;
}

#[tokio::test]
async fn a_flood_does_not_evict_the_handshake_of_a_listed_peer() {
    let peer = Peer {
        name: "peer".into(),
        address: ([127, 0, 0, 2], 3262).into(),
        ready: false,
    };
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::new(peer.address.ip(), 0)).unwrap();
    let gateway = gateway_with_peers(VERSIONS, &[peer]);

    without_timers(async {
        let stream = socket.connect(gateway.address).await.unwrap();
        let mut flood = Vec::new();
        for _ in 0..2 * PENDING_MAX {
            flood.push(TcpStream::connect(gateway.address).await.unwrap());
        }
        yield_until(|| gateway.stats.handshakes_failed_incoming() > PENDING_MAX as u64).await;

        let keys = keys();
        let key = keys.current().unwrap();
        let _stream = handshake::initiate(stream, key, "peer", VERSIONS, &Arc::default())
            .await
            .unwrap();
        yield_until(|| gateway.stats.incoming() == 1).await;
    })
    .await;
}

#[tokio::test]
async fn calls_to_a_silent_peer_have_an_unknown_outcome() {
    let listener = net::listen(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    let listener = TcpListener::from_std(listener).unwrap();
    let gateway = gateway(VERSIONS);

    let mut mute = JoinSet::new();
    mute.spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let mut peer = handshake::respond(socket, &keys(), VERSIONS, &Arc::default())
            .await
            .unwrap();
        peer.stream.read_to_end(&mut Vec::new()).await.ok();
    });

    let began = clock::now();
    let lost = gateway.call(address, CallKind::Raft).await;

    assert_eq!(lost, Err(CallError::Unknown(Lost::Disconnected)));
    assert!(
        began.elapsed() >= PING_PERIOD + PING_TIMEOUT,
        "{:?}",
        began.elapsed()
    );
}

/// Advances the paused clock in steps, so that pings get their replies.
async fn advance_gradually(time: Duration) {
    for _ in 0..time.as_millis() / 100 {
        tokio::time::advance(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn closes_idle_connections_and_keeps_used_ones() {
    let one = gateway(VERSIONS);
    let other = gateway(VERSIONS);

    without_timers(async {
        for _ in 0..3 {
            let result = one.call(other.address, CallKind::Permits).await;
            assert_eq!(result, Err(CallError::NotDone(NotDone::NoService)));
            advance_gradually(IDLE_MAX * 9 / 10).await;
            assert_eq!(one.stats.outgoing(), 1);
        }

        advance_gradually(2 * IDLE_MAX).await;
        yield_until(|| one.stats.outgoing() == 0).await;
    })
    .await;
}
