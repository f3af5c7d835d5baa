//! Three gateways exchange the activity of their functions over real sockets.

use std::sync::atomic::AtomicU32;

use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_peer::PeerNetworkOptions;
use slimfaas_peer::key::{KeySource, Keys};
use slimfaas_peer::stats::PeerCallOutcome;
use slimfaas_registry::FunctionReport;
use slimfaas_registry::live::Live;
use slimfaas_registry::pod::{Pod, PodInstance, PodState};
use slimfaas_registry::usage::QueueCounts;

use super::*;

const KEY: &str = "correct horse battery staple, twice over";

/// Real time after which a wait fails.
const TIMEOUT: Duration = Duration::from_secs(45);

struct Member {
    peer: Peer,
    stats: Arc<PeerStats>,
    members: watch::Sender<Arc<[Peer]>>,
    tasks: JoinSet<()>,
    registry: Arc<Registry>,
    complete: watch::Receiver<bool>,
    wakes: Arc<AtomicU32>,
    readiness: Readiness,
    is_view_stale: watch::Sender<bool>,
    _drain: drain::Trigger,
}

impl Member {
    fn live(&self, name: &str) -> Arc<Live> {
        let view = self.registry.view();
        Arc::clone(&view.route(name).unwrap().live)
    }

    fn last_call(&self, name: &str) -> Tick {
        self.live(name).calls.total().last_call
    }

    /// Number of digests that peers have accepted from this gateway.
    fn digests_sent(&self) -> u64 {
        self.stats.calls(CallKind::Activity, PeerCallOutcome::Done)
    }

    /// Requests in flight and waiting, on all gateways.
    fn counts(&self, name: &str) -> (u32, u32) {
        let calls = self.live(name).calls.total();
        (calls.in_flight, calls.waiting)
    }
}

fn report(name: &str) -> FunctionReport {
    FunctionReport::deployment(FunctionId::new("demo", name))
}

fn bind(name: &str) -> PeerNetwork {
    let options = PeerNetworkOptions {
        listen: ([127, 0, 0, 1], 0).into(),
        name: name.into(),
        keys: KeySource::Fixed(Keys::parse(KEY).unwrap()),
    };
    PeerNetwork::bind(options).unwrap()
}

fn member(name: &str) -> Member {
    let network = bind(name);
    let stats = network.stats();
    let peer = Peer {
        name: name.into(),
        address: network.address(),
        ready: true,
    };

    let registry = Registry::new("demo");
    registry.put(report("f"));
    registry.put(report("g"));

    let members = watch::Sender::new(Arc::from([]));
    let wakes = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&wakes);
    let readiness = Readiness::default();
    let is_view_stale = watch::Sender::new(false);
    let health = OwnHealth {
        readiness: readiness.clone(),
        is_view_stale: is_view_stale.subscribe(),
    };
    let activity = Activity::new(
        &network,
        Arc::clone(&registry),
        members.subscribe(),
        health,
        move |_| {
            counted.fetch_add(1, Ordering::SeqCst);
        },
    );
    let complete = activity.is_complete();

    let (trigger, watch) = drain::channel();
    let serving = network.run(members.subscribe(), watch.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { serving.await.unwrap() });
    tasks.spawn(activity.run(watch));

    Member {
        peer,
        stats,
        members,
        tasks,
        registry,
        complete,
        wakes,
        readiness,
        is_view_stale,
        _drain: trigger,
    }
}

fn introduce(members: &[&Member]) {
    for member in members {
        let all = members.iter().map(|other| other.peer.clone());
        let peers = all.filter(|peer| peer.name != member.peer.name);
        member.members.send_replace(peers.collect());
    }
}

async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let end = clock::now() + TIMEOUT;
    while !done() {
        assert!(clock::now() < end, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Real time after which a test under a paused clock fails.
const WATCHDOG: Duration = Duration::from_secs(180);

/// Runs `future` while the clock only moves by [`tokio::time::advance`], so that no timeout affects
/// its outcome.
async fn without_timers<T>(future: impl Future<Output = T>) -> T {
    tokio::time::pause();
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    // Tokio does not auto-advance a paused clock while a blocking task runs.
    let watchdog = tokio::task::spawn_blocking(move || ended.recv_timeout(WATCHDOG));
    let output = tokio::select! {
        biased;
        _ = watchdog => panic!("timed out under a paused clock"),
        output = future => output,
    };
    tokio::time::resume();
    output
}

/// Lets other tasks run until `done` returns true. Use it within [`without_timers`], which bounds
/// the wait.
async fn yield_until(mut done: impl FnMut() -> bool) {
    while !done() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn shares_activity_until_the_gateway_is_gone() {
    let [one, two, three] = ["one", "two", "three"].map(member);
    introduce(&[&one, &two, &three]);
    let began = Tick::of(clock::now());
    without_timers(async {
        for member in [&one, &two, &three] {
            yield_until(|| member.digests_sent() >= 2 && *member.complete.borrow()).await;
        }
        // The scaler waits for the next call; a first call is reported before any periodic scan.
        assert!(three.live("f").calls.scaler.await_call());
        one.live("f").calls.waiting.enter();
        one.live("f").calls.waiting.enter();
        one.live("f").calls.note_call(began);
        tokio::time::advance(Duration::from_millis(20)).await;
        yield_until(|| three.counts("f") == (0, 2) && two.counts("f") == (0, 2)).await;
    })
    .await;
    assert_eq!(three.wakes.load(Ordering::SeqCst), 1);
    assert_eq!(three.last_call("f"), began);
    assert_eq!(three.live("f").calls.last_local_call(), Tick::NEVER);
    assert_eq!(three.last_call("g"), Tick::NEVER);

    for _ in 0..2 {
        one.live("f").calls.waiting.leave();
    }
    let stream = UseExample::new(UseState::Open, 1, "GET /events", "edge/envoy");
    let _open = one.live("f").examples.begin(stream.clone(), began);
    one.live("f").calls.in_flight.enter();
    for _ in 0..4 {
        two.live("f").calls.in_flight.enter();
    }
    two.live("f").calls.note_call(Tick::of(clock::now()));
    until("the sum is known", || {
        [&one, &two, &three]
            .iter()
            .all(|member| member.counts("f") == (5, 0))
    })
    .await;
    assert_eq!(three.live("f").examples.overall(), Some(stream));

    // A function that appears later gets the earlier reports.
    three.registry.remove(&FunctionId::new("demo", "f"));
    three.registry.put(report("f"));
    until("it is known again", || three.counts("f") == (5, 0)).await;

    // A killed gateway becomes silent and leaves the membership later.
    let Member { mut tasks, .. } = two;
    tasks.shutdown().await;
    until("it counts as silent", || !*three.complete.borrow()).await;
    assert_eq!(three.counts("f"), (5, 0), "it may still be working");
    introduce(&[&one, &three]);
    until("it is gone", || {
        three.counts("f") == (1, 0) && *three.complete.borrow()
    })
    .await;
    assert_eq!(three.stats.silent_peers(), 0);
}

#[tokio::test]
async fn only_a_gateway_with_an_impaired_store_counts_the_backlog_of_the_leader() {
    let [leader, follower, impaired] = ["one", "two", "three"].map(member);
    for (member, standing, pending) in [
        (&leader, StoreStanding::Leader, 50),
        (&follower, StoreStanding::Follower, 70),
        (&impaired, StoreStanding::Impaired, 0),
    ] {
        member.registry.set_store_standing(standing);
        member.live("f").publish_queue(QueueCounts {
            pending,
            ..QueueCounts::default()
        });
    }
    let pending = |member: &Member| member.live("f").queue().pending;

    introduce(&[&leader, &follower, &impaired]);
    until("all have reported", || {
        *follower.complete.borrow() && pending(&impaired) == 50
    })
    .await;
    assert_eq!(pending(&follower), 70);

    leader.live("f").publish_queue(QueueCounts::default());
    until("the backlog is gone", || pending(&impaired) == 0).await;
}

#[tokio::test]
async fn idle_gateways_report_rarely_and_do_not_echo_calls() {
    let [one, two] = ["one", "two"].map(member);
    introduce(&[&one, &two]);
    let began = clock::now();
    one.live("f").calls.note_call(Tick::of(began));
    until("the calls are reported", || {
        two.last_call("f") != Tick::NEVER
    })
    .await;
    let called = two.last_call("f");
    // The first report, at most one change, and then a full report every five seconds.
    until("full reports are repeated", || one.digests_sent() >= 4).await;
    assert!(
        began.elapsed() >= Duration::from_secs(10),
        "four reports within {:?}",
        began.elapsed()
    );
    assert_eq!(two.last_call("f"), called);
    assert_eq!(
        one.last_call("f"),
        one.live("f").calls.last_local_call(),
        "the call was echoed by a peer"
    );
}

#[tokio::test]
async fn only_ready_peers_count_as_silent() {
    let [one, two] = ["one", "two"].map(member);
    let peer = Peer {
        name: "absent".into(),
        address: ([127, 0, 0, 1], 1).into(),
        ready: false,
    };
    one.members.send_replace(Arc::from([peer.clone()]));
    // The membership is applied on this thread, while the test sleeps.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(*one.complete.borrow());
    one.members.send_replace(Arc::from([Peer {
        ready: true,
        ..peer
    }]));
    until("it counts as silent", || !*one.complete.borrow()).await;
    introduce(&[&one, &two]);
    until("all is known", || *one.complete.borrow()).await;
}

#[tokio::test]
async fn a_gateway_with_a_stale_view_is_unready_unless_it_is_the_last() {
    let one = member("one");
    let two = member("two");
    introduce(&[&one, &two]);
    let is_ready = |member: &Member| member.readiness.pending().is_empty();

    one.is_view_stale.send_replace(true);
    until("the stale gateway leaves", || !is_ready(&one)).await;

    // The peer's shutdown makes it the last one.
    let stopping = two.readiness.block("the process to end");
    until("the last gateway returns", || is_ready(&one)).await;
    drop(stopping);
    until("it leaves again", || !is_ready(&one)).await;

    two.is_view_stale.send_replace(true);
    until("both serve", || is_ready(&one) && is_ready(&two)).await;

    one.is_view_stale.send_replace(false);
    until("the other one leaves", || !is_ready(&two)).await;
    assert!(is_ready(&one));
}

#[tokio::test]
async fn shares_ejections_until_they_end() {
    let [one, two] = ["one", "two"].map(member);
    let mut running = report("f");
    running.replicas_requested = 1;
    running.pods.push(Pod {
        name: "f-0".into(),
        url: Some(BaseUrl::http(Address::Socket(([127, 0, 0, 1], 1).into()))),
        direct_url: None,
        instance: PodInstance::default(),
        state: PodState::Ready,
        message: None,
    });
    one.registry.put(running);
    introduce(&[&one, &two]);

    let endpoint = Arc::clone(&one.registry.view().route("f").unwrap().endpoints[0]);
    while !endpoint.health.record_failure() {}
    one.live("f").calls.note_call(Tick::of(clock::now()));
    one.live("f").calls.in_flight.enter();
    until("the peer knows", || two.live("f").ejected_by_peer() == 1).await;

    endpoint.health.record_success(std::iter::empty());
    until("it has ended", || two.live("f").ejected_by_peer() == 0).await;
}
