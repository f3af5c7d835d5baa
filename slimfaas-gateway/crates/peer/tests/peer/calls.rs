//! Calls between authenticated peers.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::peer::Peer;
use slimfaas_peer::{CallError, CallKind, Lost, NotDone, PeerService, ServiceError, ServiceFuture};
use slimfaas_platform::clock;
use slimfaas_platform::net::{TcpListener, listen};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::fixture::{KEY, Size, TIMEOUT, bind, echo, fixed, run, soon, until};
use crate::paused::{without_timers, yield_until};

#[tokio::test]
async fn transfers_requests_and_replies_of_any_size() {
    let (one, other) = (echo("one", KEY), bind("other", fixed(KEY)));
    other.register(CallKind::Raft, Arc::new(Size));
    other.register(CallKind::BodyRead, Arc::new(Size));
    let other = run(other);
    for size in [0, 1, 15_999, 16_000, 16_001, 65_519, 1 << 20] {
        let mut request = vec![1; size];
        request.extend_from_slice(&64_u32.to_be_bytes());
        let reply = one
            .client
            .call(other.address, CallKind::Raft, request.into(), soon())
            .await;
        assert_eq!(reply, Ok(Bytes::from(vec![7; 64])), "{size}");
        let request = Bytes::copy_from_slice(&(size as u32).to_be_bytes());
        let reply = one
            .client
            .call(other.address, CallKind::BodyRead, request, soon())
            .await;
        assert_eq!(reply, Ok(Bytes::from(vec![7; size])), "{size}");
    }
    assert_eq!(
        one.stats.outgoing.load(Ordering::Relaxed),
        2,
        "one is for bulk transfers"
    );
    assert_eq!(other.stats.incoming.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn short_calls_overtake_bulk_transfers() {
    let (one, other) = (echo("one", KEY), bind("other", fixed(KEY)));
    other.register(CallKind::Raft, Arc::new(Size));
    let other = run(other);
    let call = |bytes| {
        one.client
            .call(other.address, CallKind::Raft, vec![0; bytes].into(), soon())
    };
    let received = || other.stats.bytes_received.load(Ordering::Relaxed);
    let bulk_bytes = CallKind::Raft.limits().request;
    // Both peers run on this thread, so the transfer makes no progress while the test is preempted.
    let short = async {
        yield_until(|| received() > 100_000).await;
        assert_eq!(call(100).await, Ok(Bytes::new()));
        assert!(
            received() < bulk_bytes as u64,
            "the short call waited for the whole transfer"
        );
    };
    let (bulk, ()) = without_timers(futures::future::join(call(bulk_bytes), short)).await;
    assert_eq!(bulk, Ok(Bytes::new()));
}

#[tokio::test]
async fn limits_payloads_in_both_directions() {
    let (one, other) = (echo("one", KEY), bind("other", fixed(KEY)));
    other.register(CallKind::Raft, Arc::new(Size));
    other.register(CallKind::BodyRead, Arc::new(Size));
    let other = run(other);
    let limits = CallKind::Raft.limits();
    let call =
        |kind, request: Vec<u8>| one.client.call(other.address, kind, request.into(), soon());
    assert_eq!(
        call(CallKind::Raft, vec![0; limits.request]).await,
        Ok(Bytes::new())
    );
    let refused = call(CallKind::Raft, vec![0; limits.request + 1]).await;
    assert_eq!(refused, Err(CallError::NotDone(NotDone::TooLarge)));
    let limit = u32::try_from(CallKind::BodyRead.limits().reply).unwrap();
    let reply = call(CallKind::BodyRead, limit.to_be_bytes().to_vec()).await;
    assert_eq!(reply.map(|reply| reply.len()), Ok(limit as usize));
    let failed = call(CallKind::BodyRead, (limit + 1).to_be_bytes().to_vec()).await;
    assert_eq!(
        failed,
        Err(CallError::Failed(ServiceError(
            "the reply is larger than its kind allows".to_owned()
        )))
    );
    assert_eq!(
        one.stats.outgoing.load(Ordering::Relaxed),
        1,
        "the connection stays open"
    );
}

/// Fails, panics or never answers, depending on the request.
struct Faulty {
    seen: AtomicU32,
    dropped: Arc<AtomicU32>,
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
    let faulty = Arc::new(Faulty {
        seen: AtomicU32::new(0),
        dropped: Arc::default(),
    });
    let (one, other) = (echo("one", KEY), bind("other", fixed(KEY)));
    other.register(CallKind::Raft, Arc::<Faulty>::clone(&faulty));
    let other = run(other);
    let call = |kind, request: &'static str, timeout: Duration| {
        let deadline = clock::now() + timeout;
        one.client.call(
            other.address,
            kind,
            Bytes::from_static(request.as_bytes()),
            deadline,
        )
    };
    let failed = |text: &str| Err(CallError::Failed(ServiceError(text.to_owned())));
    assert_eq!(
        call(CallKind::Raft, "fail", TIMEOUT).await,
        failed("not for one")
    );
    assert_eq!(
        call(CallKind::Raft, "panic", TIMEOUT).await,
        failed("the service panicked")
    );
    assert_eq!(
        call(CallKind::Raft, "long failure", TIMEOUT).await,
        failed(&"é".repeat(256))
    );
    assert_eq!(
        call(CallKind::Permits, "", TIMEOUT).await,
        Err(CallError::NotDone(NotDone::NoService))
    );
    let timeout = Duration::from_millis(300);
    let expire = async {
        yield_until(|| faulty.seen.load(Ordering::SeqCst) == 4).await;
        tokio::time::advance(2 * timeout).await;
    };
    let (expired, ()) =
        without_timers(async { tokio::join!(call(CallKind::Raft, "wait", timeout), expire) }).await;
    assert_eq!(expired, Err(CallError::Unknown(Lost::Deadline)));
    // Cancelling a call cancels the peer's work.
    until("the service is dropped", || {
        faulty.dropped.load(Ordering::SeqCst) == 4
    })
    .await;
    {
        let cancelled = call(CallKind::Raft, "wait", Duration::from_secs(3600));
        tokio::pin!(cancelled);
        tokio::select! {
            biased;
            result = &mut cancelled => panic!("{result:?}"),
            () = until("it is seen", || faulty.seen.load(Ordering::SeqCst) == 5) => {}
        }
    }
    until("the second service is dropped", || {
        faulty.dropped.load(Ordering::SeqCst) == 5
    })
    .await;
    let counts = one.stats.calls[1]
        .each_ref()
        .map(|count| count.load(Ordering::Relaxed));
    assert_eq!(counts, [0, 3, 0, 1]);
}

#[tokio::test]
async fn reconnects_to_a_restarted_peer() {
    let faulty = Arc::new(Faulty {
        seen: AtomicU32::new(0),
        dropped: Arc::default(),
    });
    let (one, gateway) = (echo("one", KEY), bind("other", fixed(KEY)));
    gateway.register(CallKind::Raft, Arc::<Faulty>::clone(&faulty));
    let mut other = run(gateway);
    let address = other.address;
    let (seen, client) = (Arc::clone(&faulty), one.client.clone());
    let mut calls = JoinSet::new();
    calls.spawn(async move {
        client
            .call(address, CallKind::Raft, Bytes::from_static(b"wait"), soon())
            .await
    });
    until("it is seen", || seen.seen.load(Ordering::SeqCst) == 1).await;
    other.tasks.shutdown().await;
    let ended = calls
        .join_next()
        .await
        .expect("one call")
        .expect("does not panic");
    assert_eq!(ended, Err(CallError::Unknown(Lost::Disconnected)));
    let refused = without_timers(
        one.client
            .call(address, CallKind::Raft, Bytes::new(), soon()),
    )
    .await;
    assert_eq!(refused, Err(CallError::NotDone(NotDone::NotRunning)));
    // A new process at the same address.
    let options = slimfaas_peer::PeerNetworkOptions {
        listen: address,
        name: "other".into(),
        keys: fixed(KEY),
    };
    let gateway = slimfaas_peer::PeerNetwork::bind(options).expect("binds");
    gateway.register(CallKind::Raft, Arc::new(Size));
    let _other = run(gateway);
    let end = soon();
    while one
        .client
        .call(address, CallKind::Raft, Bytes::new(), soon())
        .await
        != Ok(Bytes::new())
    {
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
    let refused = one
        .client
        .call(address, CallKind::Raft, Bytes::new(), soon())
        .await;
    let Err(CallError::NotDone(NotDone::Unreachable(why))) = refused else {
        panic!("{refused:?}")
    };
    assert_eq!(&*why, "handshake timed out");
    let short = one
        .client
        .call(
            address,
            CallKind::Raft,
            Bytes::new(),
            clock::now() + Duration::from_millis(1500),
        )
        .await;
    assert!(short.is_err_and(|error| matches!(error, CallError::NotDone(_))));
}

/// Blocks every call until it is released.
#[derive(Default)]
struct Gate {
    inside: AtomicU32,
    open: Notify,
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
    let (one, gateway) = (echo("one", KEY), bind("other", fixed(KEY)));
    gateway.register(CallKind::Raft, Arc::<Gate>::clone(&gate));
    gateway.register(CallKind::BodyRead, Arc::<Gate>::clone(&gate));
    let other = run(gateway);
    let mut calls = JoinSet::new();
    let begin = |calls: &mut JoinSet<_>, kind, count| {
        for _ in 0..count {
            let (client, address) = (one.client.clone(), other.address);
            calls.spawn(async move { client.call(address, kind, Bytes::new(), soon()).await });
        }
    };
    begin(&mut calls, CallKind::BodyRead, 20);
    // 16 MiB hold 15 replies of 1 MiB and 4 KiB.
    until("the bulk is full", || {
        gate.inside.load(Ordering::SeqCst) == 15
    })
    .await;
    begin(&mut calls, CallKind::Raft, 1024);
    until("the calls are full", || {
        gate.inside.load(Ordering::SeqCst) == 15 + 1024
    })
    .await;
    let late = one
        .client
        .call(
            other.address,
            CallKind::Raft,
            Bytes::new(),
            clock::now() + Duration::from_millis(50),
        )
        .await;
    assert_eq!(late, Err(CallError::NotDone(NotDone::Deadline)));
    assert_eq!(gate.inside.load(Ordering::SeqCst), 15 + 1024);
    while !calls.is_empty() {
        gate.open.notify_waiters();
        if let Ok(Some(result)) =
            tokio::time::timeout(Duration::from_millis(20), calls.join_next()).await
        {
            assert_eq!(result.expect("does not panic"), Ok(Bytes::new()));
        }
    }
}

#[tokio::test]
async fn closes_connections_to_former_peers_and_drains_calls() {
    let gate = Arc::new(Gate::default());
    let (one, gateway) = (echo("one", KEY), bind("other", fixed(KEY)));
    gateway.register(CallKind::Raft, Arc::<Gate>::clone(&gate));
    gateway.register(CallKind::Permits, Arc::new(Size));
    let other = run(gateway);
    let peer = Peer {
        name: "other".into(),
        address: other.address,
        ready: true,
    };
    one.members.send_replace(Arc::from([peer]));
    one.client
        .call(other.address, CallKind::Permits, Bytes::new(), soon())
        .await
        .expect("answers");
    one.members.send_replace(Arc::from([]));
    until("it is closed", || {
        one.stats.outgoing.load(Ordering::Relaxed) == 0
    })
    .await;

    let (client, address) = (one.client.clone(), other.address);
    let mut calls = JoinSet::new();
    calls.spawn(async move {
        client
            .call(address, CallKind::Raft, Bytes::new(), soon())
            .await
    });
    until("it runs", || gate.inside.load(Ordering::SeqCst) == 1).await;
    let mut ends = JoinSet::new();
    ends.spawn(other.drain.drain(TIMEOUT));
    let end = soon();
    while one
        .client
        .call(address, CallKind::Permits, Bytes::new(), soon())
        .await
        .is_ok()
    {
        assert!(clock::now() < end, "the draining peer still accepts calls");
    }
    let refused = one
        .client
        .call(address, CallKind::Permits, Bytes::new(), soon())
        .await;
    assert!(refused.is_err_and(|error| matches!(error, CallError::NotDone(_))));
    gate.open.notify_waiters();
    assert_eq!(
        calls
            .join_next()
            .await
            .expect("a call")
            .expect("does not panic"),
        Ok(Bytes::new())
    );
    let forced = ends
        .join_next()
        .await
        .expect("a drain")
        .expect("does not panic");
    assert!(!forced, "no call was aborted");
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
    let gateway = bind("zero", fixed(KEY));
    gateway.register(CallKind::Raft, Arc::<Names>::clone(&names));
    let zero = run(gateway);
    for name in ["one", "two"] {
        echo(name, KEY)
            .client
            .call(zero.address, CallKind::Raft, Bytes::new(), soon())
            .await
            .expect("answers");
    }
    assert_eq!(
        *names.0.lock().unwrap(),
        ["one".into(), Arc::<str>::from("two")]
    );
}
