//! Misbehaving peers, over real sockets: other versions, silence, protocol violations and excessive load.

#[path = "../tests/peer/paused.rs"]
mod paused;

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_runtime::clock;
use slimfaas_runtime::net::TcpStream;
use tokio::io::AsyncReadExt as _;
use tokio::io::AsyncWriteExt as _;

use self::paused::{without_timers, yield_until};
use super::frame::{Frames, MessageHead, PeerFrame, ProtocolError};
use super::handshake::{HandshakeError, Negotiated};
use super::limits::{BULK_BYTES_MAX, CALLS_MAX, CONNECTIONS_MAX, IDLE_MAX, SILENCE_MAX, bulk_bytes};
use super::link::Enqueued;
use super::noise::Handshake;
use super::pipe::{RecordReader, RecordWriter};
use super::service::ReplyStatus;
use super::serving::IncomingCalls;
use super::*;

const NEXT: Versions = Versions { newest: 2, oldest: 2 };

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
    let options = PeerNetworkOptions { listen, name: "node".into(), keys: KeySource::Fixed(keys()) };
    let mut gateway = PeerNetwork::bind(options).unwrap();
    gateway.connector.versions = versions;
    [CallKind::Raft, CallKind::BodyRead].into_iter().for_each(|kind| gateway.register(kind, Arc::new(Silent)));
    let (drain, watch) = drain::channel();
    let (address, client, stats) = (gateway.address(), gateway.client(), gateway.stats());
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { gateway.run(watch::Sender::new(Arc::from([])).subscribe(), watch).await.unwrap() });
    Running { address, client, stats, _drain: drain, _tasks: tasks }
}

async fn dial(address: SocketAddr) -> (RecordReader, RecordWriter) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let Negotiated { session, .. } =
        handshake::initiate(&mut stream, keys().current().unwrap(), "raw", VERSIONS).await.unwrap();
    pipe::split(stream, session, &Arc::default())
}

async fn send(writer: &mut RecordWriter, frames: &[PeerFrame<'_>]) {
    let mut frames = Some(frames);
    let fill = |record: &mut Vec<u8>| frames.take().into_iter().flatten().for_each(|frame| frame.write(record));
    writer.flush(fill).await.unwrap();
}

fn begin(id: u32, kind: CallKind, total: u32, data: &[u8]) -> PeerFrame<'_> {
    PeerFrame::Begin { id, head: MessageHead { code: kind as u8, millis: 60_000, total }, data }
}

/// The outcomes of the next record, by call.
async fn outcomes(reader: &mut RecordReader) -> Vec<(u32, Option<ReplyStatus>)> {
    let record = tokio::time::timeout(TIMEOUT, reader.record()).await.expect("in time").unwrap();
    let outcome = |frame: Result<PeerFrame<'_>, ProtocolError>| match frame.unwrap() {
        PeerFrame::Begin { id, head, .. } => Some((id, ReplyStatus::of(head.code))),
        _ => None,
    };
    Frames(record).filter_map(outcome).collect()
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
    let (old, new) = (gateway(VERSIONS), gateway(NEXT));
    for (from, to, ours, theirs) in [(&old, &new, 1, 2), (&new, &old, 2, 1)] {
        let deadline = clock::now() + TIMEOUT;
        let refused = from.client.call(to.address, CallKind::Raft, Bytes::new(), deadline).await;
        let why = format!(
            "the peer speaks version {theirs} and this gateway version {ours} of the peer protocol; update the older one"
        );
        assert_eq!(refused, Err(CallError::NotDone(NotDone::Unreachable(why.into()))));
        assert_eq!(to.stats.handshakes_failed_incoming.load(Ordering::Relaxed), 1);
    }
    let mut stream = TcpStream::connect(new.address).await.unwrap();
    let refused = handshake::initiate(&mut stream, keys().current().unwrap(), "raw", VERSIONS).await;
    assert!(matches!(refused, Err(HandshakeError::Version { ours: VERSIONS, theirs: NEXT })));
}

#[tokio::test]
async fn replayed_first_message_does_not_authenticate() {
    let gateway = gateway(VERSIONS);
    let (_, first) = Handshake::initiate(keys().current().unwrap().bytes(), &[0, 1, 0, 1, b'x']);
    let mut stream = TcpStream::connect(gateway.address).await.unwrap();
    let framed = [&u16::try_from(first.len()).unwrap().to_be_bytes()[..], &first].concat();
    stream.write_all(&framed).await.unwrap();
    // A complete record, made without the session's secrets.
    stream.write_all(&[&[0, 40][..], &[9; 40]].concat()).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.ok();
    assert_eq!(answer.len(), 2 + 48 + 6, "only the second message, which is useless without the secrets");
    assert_eq!(gateway.stats.incoming.load(Ordering::Relaxed), 0);
    until("it is counted", || gateway.stats.handshakes_failed_incoming.load(Ordering::Relaxed) == 1).await;
}

#[tokio::test]
async fn refuses_calls_beyond_the_limits_one_by_one() {
    let gateway = gateway(VERSIONS);
    let (mut reader, mut writer) = dial(gateway.address).await;
    let over = u32::try_from(CallKind::Raft.limits().request + 1).unwrap();
    send(&mut writer, &[begin(1, CallKind::Raft, over, b"x"), begin(2, CallKind::Permits, 0, b"")]).await;
    let refused = outcomes(&mut reader).await;
    assert_eq!(refused, [(1, Some(ReplyStatus::TooLarge)), (2, Some(ReplyStatus::NoService))]);

    let fit = BULK_BYTES_MAX / bulk_bytes(CallKind::BodyRead, 0);
    let bulk: Vec<PeerFrame<'_>> = (10..).take(fit + 1).map(|id| begin(id, CallKind::BodyRead, 0, b"")).collect();
    send(&mut writer, &bulk).await;
    assert_eq!(outcomes(&mut reader).await, [(10 + fit as u32, Some(ReplyStatus::Busy))]);

    let small: Vec<PeerFrame<'_>> =
        (100..).take(CALLS_MAX - fit + 1).map(|id| begin(id, CallKind::Raft, 0, b"")).collect();
    send(&mut writer, &small).await;
    assert_eq!(outcomes(&mut reader).await, [(100 + (CALLS_MAX - fit) as u32, Some(ReplyStatus::Busy))]);
    // A cancelled call frees its share.
    send(&mut writer, &[PeerFrame::Cancel { id: 10 }, begin(5000, CallKind::BodyRead, 0, b""), PeerFrame::Ping]).await;
    assert_eq!(outcomes(&mut reader).await, []);
}

#[tokio::test]
async fn closes_connections_on_protocol_violations_and_silence() {
    let gateway = gateway(VERSIONS);
    let open = || gateway.stats.incoming.load(Ordering::Relaxed);
    for frames in [
        &[PeerFrame::Pong][..],
        &[begin(1, CallKind::Raft, 0, b""), begin(1, CallKind::Raft, 0, b"")],
        &[begin(1, CallKind::Raft, 1, b"xx")],
        &[begin(1, CallKind::Raft, 3, b"x"), PeerFrame::More { id: 1, data: b"xxx" }],
    ] {
        let (_reader, mut writer) = dial(gateway.address).await;
        send(&mut writer, &[PeerFrame::Ping]).await;
        until("it is open", || open() == 1).await;
        send(&mut writer, frames).await;
        // The violation must close the connection, not the silence after it.
        without_timers(yield_until(|| open() == 0)).await;
    }
    let began = clock::now();
    let (_reader, mut writer) = dial(gateway.address).await;
    send(&mut writer, &[PeerFrame::Ping]).await;
    until("it is open", || open() == 1).await;
    until("it is closed for its silence", || open() == 0).await;
    assert!(began.elapsed() >= SILENCE_MAX);
}

#[tokio::test]
async fn limits_the_number_of_connections() {
    let gateway = gateway(VERSIONS);
    let open = || gateway.stats.incoming.load(Ordering::Relaxed);
    // On a busy machine the handshakes take longer than `SILENCE_MAX`, which would close the first connections.
    without_timers(async {
        let mut held = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            let (reader, mut writer) = dial(gateway.address).await;
            send(&mut writer, &[PeerFrame::Ping]).await;
            held.push((reader, writer));
        }
        yield_until(|| open() == CONNECTIONS_MAX as i64).await;
        let (mut reader, mut writer) = dial(gateway.address).await;
        send(&mut writer, &[PeerFrame::Ping]).await;
        assert!(reader.record().await.is_err());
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
        let negotiated = handshake::respond(&mut stream, &keys(), VERSIONS).await.unwrap();
        let (mut reader, _writer) = pipe::split(stream, negotiated.session, &Arc::default());
        while reader.record().await.is_ok() {}
    });
    let began = clock::now();
    let deadline = began + TIMEOUT;
    let lost = gateway.client.call(address, CallKind::Raft, Bytes::new(), deadline).await;
    assert_eq!(lost, Err(CallError::Unknown(Lost::Disconnected)));
    assert!(began.elapsed() >= SILENCE_MAX, "{:?}", began.elapsed());
}

#[tokio::test]
async fn limits_unread_refusals() {
    let serving = IncomingCalls::new("raw".into(), &Arc::default(), &Arc::default());
    let mut tasks = JoinSet::new();
    let refused = |id: u32| {
        let mut record = Vec::new();
        begin(id, CallKind::Raft, 0, b"").write(&mut record);
        record
    };
    for id in 0..CALLS_MAX as u32 {
        assert_eq!(serving.take(&refused(id), &mut tasks), Ok(()));
    }
    assert_eq!(serving.take(&refused(9999), &mut tasks), Err(ProtocolError::TooManyRefused));
}

#[tokio::test(start_paused = true)]
async fn link_ends_after_an_idle_period() {
    let link = Arc::new(PeerLink::new(([127, 0, 0, 1], 1).into()));
    let deadline = clock::now() + Duration::from_secs(3600);
    let Ok(Enqueued::Waiting(call)) = link.enqueue(CallKind::Raft, Bytes::new(), deadline, link.reserve(0).await)
    else {
        panic!("the link is new");
    };
    tokio::time::sleep(IDLE_MAX - Duration::from_millis(1)).await;
    assert!(!link.is_unwanted());
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(link.is_unwanted() && !link.end_if_idle(), "a call waits");
    drop(call);
    assert!(link.end_if_idle());
    let late = link.enqueue(CallKind::Raft, Bytes::new(), deadline, link.reserve(0).await);
    assert!(matches!(late, Ok(Enqueued::LinkEnded)));
}
