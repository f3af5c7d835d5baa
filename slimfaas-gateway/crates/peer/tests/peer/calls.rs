//! Calls between authenticated peers.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::net::peer::Peer;
use slimfaas_peer::CallKind::{BodyRead, Permits, Raft};
use slimfaas_peer::stats::PeerCallOutcome;
use slimfaas_peer::{CallError, Lost, NotDone, PeerService, ServiceError, ServiceFuture};
use slimfaas_platform::clock;
use slimfaas_platform::net::{TcpListener, listen};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::fixture::{KEY, Running, Size, TIMEOUT, bind, echo, fixed, run, soon, until};
use crate::paused::{without_timers, yield_until};

/// Starts a peer that handles calls of the kinds `Raft` and `BodyRead` with `service`.
fn serving<S: PeerService>(service: &Arc<S>) -> Running {
    let gateway = bind("other", fixed(KEY));
    gateway.register(Raft, Arc::<S>::clone(service));
    gateway.register(BodyRead, Arc::<S>::clone(service));
    run(gateway)
}

/// Returns the request to which [`Size`] replies with `bytes`.
fn ask_for(bytes: usize) -> Vec<u8> {
    (bytes as u32).to_be_bytes().to_vec()
}

fn failed(message: &str) -> Result<Bytes, CallError> {
    Err(CallError::Failed(ServiceError(message.to_owned())))
}

#[tokio::test]
async fn transfers_requests_and_replies_of_any_size() {
    let one = echo("one", KEY);
    let other = serving(&Arc::new(Size));

    for size in [0, 1, 15_999, 16_000, 16_001, 65_519, 1 << 20] {
        let request = [vec![1; size], ask_for(64)].concat();
        let reply = one.call(other.address, Raft, request).await;
        assert_eq!(reply, Ok(Bytes::from(vec![7; 64])), "{size}");

        let reply = one.call(other.address, BodyRead, ask_for(size)).await;
        assert_eq!(reply, Ok(Bytes::from(vec![7; size])), "{size}");
    }

    assert_eq!(one.stats.outgoing(), 2, "one is for bulk transfers");
    assert_eq!(other.stats.incoming(), 2);
}

#[tokio::test]
async fn short_calls_overtake_bulk_transfers() {
    let one = echo("one", KEY);
    let other = serving(&Arc::new(Size));
    let bulk_bytes = Raft.limits().request;

    let bulk = one.call(other.address, Raft, vec![0; bulk_bytes]);
    // Both peers run on this thread, so the transfer makes no progress while the test is preempted.
    let short = async {
        yield_until(|| other.stats.bytes_received() > 100_000).await;
        let reply = one.call(other.address, Raft, vec![0; 100]).await;
        assert_eq!(reply, Ok(Bytes::new()));
        assert!(
            other.stats.bytes_received() < bulk_bytes as u64,
            "the short call waited for the whole transfer"
        );
    };

    let (bulk_reply, ()) = without_timers(futures::future::join(bulk, short)).await;
    assert_eq!(bulk_reply, Ok(Bytes::new()));
}

#[tokio::test]
async fn limits_payloads_in_both_directions() {
    let one = echo("one", KEY);
    let other = serving(&Arc::new(Size));

    let limit = Raft.limits().request;
    let reply = one.call(other.address, Raft, vec![0; limit]).await;
    assert_eq!(reply, Ok(Bytes::new()));
    let reply = one.call(other.address, Raft, vec![0; limit + 1]).await;
    assert_eq!(reply, Err(CallError::NotDone(NotDone::TooLarge)));

    let limit = BodyRead.limits().reply;
    let reply = one.call(other.address, BodyRead, ask_for(limit)).await;
    assert_eq!(reply.map(|reply| reply.len()), Ok(limit));
    let reply = one.call(other.address, BodyRead, ask_for(limit + 1)).await;
    assert_eq!(reply, failed("the reply is larger than its kind allows"));

    assert_eq!(one.stats.outgoing(), 1, "the connection stays open");
}

/// Fails, panics or never answers, depending on the request.
#[derive(Default)]
struct Faulty {
    seen: AtomicU32,
    dropped: Arc<AtomicU32>,
}

impl Faulty {
    fn seen(&self) -> u32 {
        self.seen.load(Ordering::SeqCst)
    }

    fn dropped(&self) -> u32 {
        self.dropped.load(Ordering::SeqCst)
    }
}

struct CountDrop(Arc<AtomicU32>);

impl Drop for CountDrop {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl PeerService for Faulty {
    fn serve(&self, from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        self.seen.fetch_add(1, Ordering::SeqCst);
        let dropped = CountDrop(Arc::clone(&self.dropped));
        Box::pin(async move {
            let _dropped = dropped;
            match &request[..] {
                b"fail" => Err(ServiceError(format!("not for {from}"))),
                b"panic" => panic!("on purpose"),
                b"long failure" => Err(ServiceError("é".repeat(1000))),
                _ => std::future::pending().await,
            }
        })
    }
}

#[tokio::test]
async fn distinguishes_errors_from_unknown_outcomes() {
    let faulty = Arc::<Faulty>::default();
    let one = echo("one", KEY);
    let other = serving(&faulty);

    for (kind, request, expected) in [
        (Raft, "fail", failed("not for one")),
        (Raft, "panic", failed("the service panicked")),
        (Raft, "long failure", failed(&"é".repeat(256))),
        (Permits, "", Err(CallError::NotDone(NotDone::NoService))),
    ] {
        assert_eq!(one.call(other.address, kind, request).await, expected);
    }

    // The deadline cancels the peer's work.
    let timeout = Duration::from_millis(300);
    let call = async { one.call_within(timeout, other.address, Raft, "wait").await };
    let expire = async {
        yield_until(|| faulty.seen() == 4).await;
        tokio::time::advance(2 * timeout).await;
    };
    let (expired, ()) = without_timers(async { tokio::join!(call, expire) }).await;
    assert_eq!(expired, Err(CallError::Unknown(Lost::Deadline)));
    until("the service is dropped", || faulty.dropped() == 4).await;

    // Dropping the call does too.
    let cancelled = one.call_within(Duration::from_secs(3600), other.address, Raft, "wait");
    tokio::select! {
        biased;
        result = cancelled => panic!("{result:?}"),
        () = until("it is seen", || faulty.seen() == 5) => {}
    }
    until("the second service is dropped", || faulty.dropped() == 5).await;

    assert_eq!(one.stats.calls(Raft, PeerCallOutcome::Done), 0);
    assert_eq!(one.stats.calls(Raft, PeerCallOutcome::Failed), 3);
    assert_eq!(one.stats.calls(Raft, PeerCallOutcome::NotDone), 0);
    assert_eq!(one.stats.calls(Raft, PeerCallOutcome::Unknown), 1);
}

#[tokio::test]
async fn reconnects_to_a_restarted_peer() {
    let faulty = Arc::<Faulty>::default();
    let one = echo("one", KEY);
    let mut other = serving(&faulty);
    let address = other.address;
    let calls = JoinSet::from_iter([one.call(address, Raft, "wait")]);
    until("it is seen", || faulty.seen() == 1).await;

    other.tasks.shutdown().await;
    let ended = calls.join_all().await;
    assert_eq!(ended, [Err(CallError::Unknown(Lost::Disconnected))]);
    let refused = without_timers(one.call(address, Raft, "")).await;
    assert_eq!(refused, Err(CallError::NotDone(NotDone::NotRunning)));

    // A new process at the same address.
    let options = slimfaas_peer::PeerNetworkOptions {
        listen: address,
        name: "other".into(),
        keys: fixed(KEY),
    };
    let gateway = slimfaas_peer::PeerNetwork::bind(options).expect("binds");
    gateway.register(Raft, Arc::new(Size));
    let _other = run(gateway);

    let end = soon();
    while one.call(address, Raft, "").await != Ok(Bytes::new()) {
        assert!(clock::now() < end, "the new process was not reached");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn times_out_a_hanging_handshake() {
    // Accepts connections but never answers.
    let silent = TcpListener::from_std(listen(([127, 0, 0, 1], 0).into()).unwrap()).unwrap();
    let one = echo("one", KEY);
    let address = silent.local_addr().unwrap();

    let refused = one.call(address, Raft, "").await;
    let Err(CallError::NotDone(NotDone::Unreachable(why))) = refused else {
        panic!("{refused:?}")
    };
    assert_eq!(&*why, "handshake timed out");

    let timeout = Duration::from_millis(1500);
    let short = one.call_within(timeout, address, Raft, "").await;
    assert!(matches!(short, Err(CallError::NotDone(_))));
}

/// Blocks every call until it is released.
#[derive(Default)]
struct Gate {
    inside: AtomicU32,
    open: Notify,
}

impl Gate {
    fn inside(&self) -> u32 {
        self.inside.load(Ordering::SeqCst)
    }
}

impl PeerService for Gate {
    fn serve(&self, _from: Arc<str>, _request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            let open = self.open.notified();
            self.inside.fetch_add(1, Ordering::SeqCst);
            open.await;
            Ok(Bytes::new())
        })
    }
}

#[tokio::test]
async fn calls_over_the_limit_wait() {
    let gate = Arc::new(Gate::default());
    let one = echo("one", KEY);
    let other = serving(&gate);
    let mut calls = JoinSet::new();

    for _ in 0..20 {
        calls.spawn(one.call(other.address, BodyRead, ""));
    }
    // 16 MiB hold 15 replies of 1 MiB and 4 KiB.
    until("the bulk is full", || gate.inside() == 15).await;
    for _ in 0..1024 {
        calls.spawn(one.call(other.address, Raft, ""));
    }
    until("the calls are full", || gate.inside() == 15 + 1024).await;

    let timeout = Duration::from_millis(50);
    let late = one.call_within(timeout, other.address, Raft, "").await;
    assert_eq!(late, Err(CallError::NotDone(NotDone::Deadline)));
    assert_eq!(gate.inside(), 15 + 1024);

    while !calls.is_empty() {
        gate.open.notify_waiters();
        let ended = tokio::time::timeout(Duration::from_millis(20), calls.join_next()).await;
        if let Ok(Some(result)) = ended {
            assert_eq!(result.expect("does not panic"), Ok(Bytes::new()));
        }
    }
}

#[tokio::test]
async fn closes_connections_to_former_peers_and_drains_calls() {
    let gate = Arc::new(Gate::default());
    let one = echo("one", KEY);
    let gateway = bind("other", fixed(KEY));
    gateway.register(Raft, Arc::<Gate>::clone(&gate));
    gateway.register(Permits, Arc::new(Size));
    let other = run(gateway);
    let address = other.address;

    let peer = Peer {
        name: "other".into(),
        address,
        ready: true,
    };
    one.members.send_replace(Arc::from([peer]));
    one.call(address, Permits, "").await.expect("answers");
    one.members.send_replace(Arc::from([]));
    until("it is closed", || one.stats.outgoing() == 0).await;

    // A draining peer refuses new calls.
    let running_call = JoinSet::from_iter([one.call(address, Raft, "")]);
    until("it runs", || gate.inside() == 1).await;
    let drain = JoinSet::from_iter([other.drain.drain(TIMEOUT)]);
    let end = soon();
    while one.call(address, Permits, "").await.is_ok() {
        assert!(clock::now() < end, "the draining peer still accepts calls");
    }
    let refused = one.call(address, Permits, "").await;
    assert!(matches!(refused, Err(CallError::NotDone(_))));

    // It finishes the call that was running.
    gate.open.notify_waiters();
    assert_eq!(running_call.join_all().await, [Ok(Bytes::new())]);
    let was_forced = drain.join_all().await;
    assert_eq!(was_forced, [false], "no call was aborted");
}

#[tokio::test]
async fn services_see_the_name_of_the_caller() {
    struct Names(Mutex<Vec<Arc<str>>>);

    impl PeerService for Names {
        fn serve(&self, from: Arc<str>, _request: Bytes) -> ServiceFuture<'_> {
            self.0.lock().unwrap().push(from);
            Box::pin(async { Ok(Bytes::new()) })
        }
    }

    let names = Arc::new(Names(Mutex::default()));
    let other = serving(&names);

    for name in ["one", "two"] {
        let caller = echo(name, KEY);
        caller.call(other.address, Raft, "").await.expect("answers");
    }

    assert_eq!(
        *names.0.lock().unwrap(),
        ["one".into(), Arc::<str>::from("two")]
    );
}
