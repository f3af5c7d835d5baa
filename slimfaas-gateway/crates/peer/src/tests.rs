//! Misbehaving peers, over real sockets: other versions, silence, protocol violations and excessive
//! load.

#[path = "../tests/peer/paused.rs"]
mod paused;

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use slimfaas_platform::clock;
use slimfaas_platform::net::TcpStream;
use tokio::io::AsyncReadExt as _;
use tokio::io::AsyncWriteExt as _;

use self::paused::{without_timers, yield_until};
use super::handshake::{HandshakeError, Negotiated};
use super::limits::{
    BULK_BYTES_MAX, CALLS_MAX, CONNECTIONS_MAX, IDLE_MAX, PING_PERIOD, PING_TIMEOUT, bulk_bytes,
};
use super::noise::Handshake;
use super::stream::EncryptedStream;
use super::*;

/// The protocol before HTTP/2.
const FIRST: Versions = Versions {
    newest: 1,
    oldest: 1,
};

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

fn gateway(versions: Versions) -> Running {
    let listen = ([127, 0, 0, 1], 0).into();
    let options = PeerNetworkOptions {
        listen,
        name: "node".into(),
        keys: KeySource::Fixed(keys()),
    };
    let mut gateway = PeerNetwork::bind(options).unwrap();
    gateway.versions = versions;
    [CallKind::Raft, CallKind::BodyRead]
        .into_iter()
        .for_each(|kind| gateway.register(kind, Arc::new(Silent)));
    let (drain, watch) = drain::channel();
    let (address, client, stats) = (gateway.address(), gateway.client(), gateway.stats());
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        gateway
            .run(watch::Sender::new(Arc::from([])).subscribe(), watch)
            .await
            .unwrap()
    });
    Running {
        address,
        client,
        stats,
        _drain: drain,
        _tasks: tasks,
    }
}

async fn dial(address: SocketAddr) -> EncryptedStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let Negotiated { session, .. } =
        handshake::initiate(&mut stream, keys().current().unwrap(), "raw", VERSIONS)
            .await
            .unwrap();
    EncryptedStream::new(stream, session, &Arc::default())
}

/// Opens a connection that sends the preface of HTTP/2, and nothing after it.
async fn dial_silently(address: SocketAddr) -> EncryptedStream {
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
    let (old, new) = (gateway(FIRST), gateway(VERSIONS));
    for (from, to, ours, theirs) in [(&old, &new, 1, 2), (&new, &old, 2, 1)] {
        let deadline = clock::now() + TIMEOUT;
        let refused = from
            .client
            .call(to.address, CallKind::Raft, Bytes::new(), deadline)
            .await;
        let why = format!(
            "the peer speaks version {theirs} and this gateway version {ours} of the peer protocol; update the older one"
        );
        assert_eq!(
            refused,
            Err(CallError::NotDone(NotDone::Unreachable(why.into())))
        );
        assert_eq!(
            to.stats.handshakes_failed_incoming.load(Ordering::Relaxed),
            1
        );
    }
    let mut stream = TcpStream::connect(new.address).await.unwrap();
    let refused = handshake::initiate(&mut stream, keys().current().unwrap(), "raw", FIRST).await;
    assert!(matches!(
        refused,
        Err(HandshakeError::Version {
            ours: FIRST,
            theirs: VERSIONS
        })
    ));
}

#[tokio::test]
async fn replayed_first_message_does_not_authenticate() {
    let gateway = gateway(VERSIONS);
    let (_, first) = Handshake::initiate(keys().current().unwrap().bytes(), &[0, 2, 0, 2, b'x']);
    let mut stream = TcpStream::connect(gateway.address).await.unwrap();
    let framed = [
        &u16::try_from(first.len()).unwrap().to_be_bytes()[..],
        &first,
    ]
    .concat();
    stream.write_all(&framed).await.unwrap();
    // A complete record, made without the session's secrets.
    stream
        .write_all(&[&[0, 40][..], &[9; 40]].concat())
        .await
        .unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.ok();
    assert_eq!(
        answer.len(),
        2 + 48 + 6,
        "only the second message, which is useless without the secrets"
    );
    assert_eq!(gateway.stats.incoming.load(Ordering::Relaxed), 0);
    until("it is counted", || {
        gateway
            .stats
            .handshakes_failed_incoming
            .load(Ordering::Relaxed)
            == 1
    })
    .await;
}

#[tokio::test]
async fn refuses_calls_beyond_the_limits_one_by_one() {
    let gateway = gateway(VERSIONS);
    let (mut sender, connection) = h2::client::handshake(dial(gateway.address).await)
        .await
        .unwrap();
    let _connection = JoinSet::from_iter([connection]);
    let mut call = |kind, bytes| {
        sender
            .send_request(wire::request(kind, bytes, TIMEOUT), bytes == 0)
            .unwrap()
    };
    let served =
        |kind: CallKind| gateway.stats.served[kind.index()].load(Ordering::Relaxed) as usize;
    let (too_large, _body) = call(CallKind::Raft, CallKind::Raft.limits().request + 1);
    assert_eq!(
        too_large.await.unwrap().status(),
        StatusCode::PAYLOAD_TOO_LARGE
    );
    assert_eq!(
        call(CallKind::Permits, 0).0.await.unwrap().status(),
        StatusCode::NOT_FOUND
    );

    let fit = BULK_BYTES_MAX / bulk_bytes(CallKind::BodyRead, 0);
    let mut running: Vec<_> = (0..fit).map(|_| call(CallKind::BodyRead, 0)).collect();
    assert_eq!(
        call(CallKind::BodyRead, 0).0.await.unwrap().status(),
        StatusCode::TOO_MANY_REQUESTS
    );
    // A cancelled call frees its share.
    running.pop();
    assert_eq!(
        call(CallKind::Permits, 0).0.await.unwrap().status(),
        StatusCode::NOT_FOUND
    );
    running.push(call(CallKind::BodyRead, 0));
    until("it is served", || served(CallKind::BodyRead) == fit + 1).await;

    // A body that is longer than announced reaches no service.
    let (longer, mut body) = call(CallKind::Raft, 1);
    body.send_data(Bytes::from_static(b"xx"), true).unwrap();
    assert!(longer.await.is_err());
    assert_eq!(
        (served(CallKind::Raft), sender.current_max_send_streams()),
        (0, CALLS_MAX)
    );
}

#[tokio::test]
async fn the_deadline_of_a_call_includes_its_body() {
    let gateway = gateway(VERSIONS);
    let (mut sender, connection) = h2::client::handshake(dial(gateway.address).await)
        .await
        .unwrap();
    let _connection = JoinSet::from_iter([connection]);
    let request = wire::request(CallKind::Raft, 1, Duration::from_millis(10));
    let (response, _unsent_body) = sender.send_request(request, false).unwrap();
    let reset = tokio::time::timeout(TIMEOUT, response)
        .await
        .expect("the call ends")
        .unwrap_err();
    assert_eq!(reset.reason(), Some(h2::Reason::CANCEL));
}

#[tokio::test]
async fn closes_connections_on_protocol_violations_and_silence() {
    let gateway = gateway(VERSIONS);
    let open = || gateway.stats.incoming.load(Ordering::Relaxed);
    let mut stream = dial_silently(gateway.address).await;
    until("it is open", || open() == 1).await;
    // DATA on stream 0.
    stream.write_all(&[0; 9]).await.unwrap();
    stream.flush().await.unwrap();
    // The violation must close the connection, not the silence after it.
    without_timers(yield_until(|| open() == 0)).await;

    let began = clock::now();
    let _stream = dial_silently(gateway.address).await;
    until("it is open", || open() == 1).await;
    until("it is closed for its silence", || open() == 0).await;
    assert!(began.elapsed() >= PING_PERIOD + PING_TIMEOUT);
}

#[tokio::test]
async fn limits_the_number_of_connections() {
    let gateway = gateway(VERSIONS);
    let open = || gateway.stats.incoming.load(Ordering::Relaxed);
    // On a busy machine the handshakes take longer than a ping may, which would close the first
    // connections.
    without_timers(async {
        let mut held = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            held.push(dial_silently(gateway.address).await);
        }
        yield_until(|| open() == CONNECTIONS_MAX as i64).await;
        assert!(
            dial_silently(gateway.address)
                .await
                .read_u8()
                .await
                .is_err()
        );
        assert_eq!(open(), CONNECTIONS_MAX as i64);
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
        let (mut stream, _) = listener.accept().await.unwrap();
        handshake::respond(&mut stream, &keys(), VERSIONS)
            .await
            .unwrap();
        stream.read_to_end(&mut Vec::new()).await.ok();
    });
    let began = clock::now();
    let lost = gateway
        .client
        .call(address, CallKind::Raft, Bytes::new(), began + TIMEOUT)
        .await;
    assert_eq!(lost, Err(CallError::Unknown(Lost::Disconnected)));
    assert!(
        began.elapsed() >= PING_PERIOD + PING_TIMEOUT,
        "{:?}",
        began.elapsed()
    );
}

#[tokio::test]
async fn closes_idle_connections_and_keeps_used_ones() {
    let (one, other) = (gateway(VERSIONS), gateway(VERSIONS));
    let call = || {
        one.client.call(
            other.address,
            CallKind::Permits,
            Bytes::new(),
            clock::now() + TIMEOUT,
        )
    };
    let open = || one.stats.outgoing.load(Ordering::Relaxed);
    // In steps, so that pings get their replies.
    let pass = async |time: Duration| {
        for _ in 0..time.as_millis() / 100 {
            tokio::time::advance(Duration::from_millis(100)).await;
        }
    };
    without_timers(async {
        for _ in 0..3 {
            assert_eq!(call().await, Err(CallError::NotDone(NotDone::NoService)));
            pass(IDLE_MAX * 9 / 10).await;
            assert_eq!(open(), 1);
        }
        pass(2 * IDLE_MAX).await;
        yield_until(|| open() == 0).await;
    })
    .await;
}
