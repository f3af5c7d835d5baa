//! Three gateways exchange the activity of their functions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::peer::Peer;
use slimfaas_peer::CallKind;
use slimfaas_peer::activity::Activity;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_registry::activity::Live;
use slimfaas_registry::view::Function;
use slimfaas_registry::{FunctionReport, Registry};
use tokio::sync::watch;

use crate::fixture::{KEY, Running, bind, fixed, run_with, until};
use crate::paused::{without_timers, yield_until};

struct Member {
    gateway: Running,
    registry: Arc<Registry>,
    complete: watch::Receiver<bool>,
    wakes: Arc<AtomicU32>,
    _drain: drain::Trigger,
}

impl Member {
    fn live(&self, name: &str) -> Arc<Live> {
        Arc::clone(
            &self
                .registry
                .view()
                .function(&FunctionId::new("demo", name))
                .expect("it is there")
                .live,
        )
    }

    /// Number of digests that peers have accepted from this gateway.
    fn digests_sent(&self) -> u64 {
        self.gateway.stats.calls[CallKind::Activity as usize - 1][0].load(Ordering::Relaxed)
    }

    /// Requests in flight and waiting, on all gateways.
    fn counts(&self, name: &str) -> (u32, u32) {
        (self.live(name).in_flight(), self.live(name).waiting())
    }
}

fn report(name: &str) -> FunctionReport {
    FunctionReport {
        id: FunctionId::new("demo", name),
        kind: WorkloadKind::Deployment,
        created: 0,
        spec: Arc::default(),
        problems: Arc::default(),
        image: None,
        replicas_requested: 0,
        autoscaler: None,
        pods: Vec::new(),
    }
}

fn member(name: &str) -> Member {
    let gateway = bind(name, fixed(KEY));
    let registry = Registry::new("demo");
    ["f", "g"]
        .into_iter()
        .for_each(|name| registry.put(report(name)));
    let members = watch::Sender::new(Arc::from([]));
    let wakes = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&wakes);
    let wake = move |_: &Function| {
        counted.fetch_add(1, Ordering::SeqCst);
    };
    let activity = Activity::new(&gateway, Arc::clone(&registry), members.subscribe(), wake);
    let complete = activity.is_complete();
    let (trigger, watch) = drain::channel();
    let mut gateway = run_with(gateway, members);
    gateway.tasks.spawn(activity.run(watch));
    Member {
        gateway,
        registry,
        complete,
        wakes,
        _drain: trigger,
    }
}

fn introduce(members: &[&Member], ready: bool) {
    for member in members {
        let others = members
            .iter()
            .filter(|other| other.gateway.address != member.gateway.address);
        let peer = |other: &&Member| {
            let name = other.gateway.name.as_str().into();
            Peer {
                name,
                address: other.gateway.address,
                ready,
            }
        };
        member
            .gateway
            .members
            .send_replace(others.map(peer).collect());
    }
}

#[tokio::test]
async fn shares_activity_until_the_gateway_is_gone() {
    let [one, two, three] = ["one", "two", "three"].map(member);
    introduce(&[&one, &two, &three], true);
    let began = Tick::of(clock::now());
    without_timers(async {
        for member in [&one, &two, &three] {
            yield_until(|| member.digests_sent() >= 2 && *member.complete.borrow()).await;
        }
        // The scaler waits for the next call; a first call is reported before any periodic scan.
        assert!(three.live("f").await_call());
        one.live("f").waiting.fetch_add(2, Ordering::SeqCst);
        one.live("f").note_call(began);
        tokio::time::advance(Duration::from_millis(20)).await;
        yield_until(|| three.counts("f") == (0, 2) && two.counts("f") == (0, 2)).await;
    })
    .await;
    assert_eq!(three.wakes.load(Ordering::SeqCst), 1);
    assert_eq!(three.live("f").last_call(), began);
    assert_eq!(three.live("f").last_local_call(), Tick::NEVER);
    assert_eq!(three.live("g").last_call(), Tick::NEVER);

    one.live("f").waiting.fetch_sub(2, Ordering::SeqCst);
    one.live("f").in_flight.fetch_add(1, Ordering::SeqCst);
    two.live("f").in_flight.fetch_add(4, Ordering::SeqCst);
    two.live("f").note_call(Tick::of(clock::now()));
    until("the sum is known", || {
        [&one, &two, &three]
            .iter()
            .all(|member| member.counts("f") == (5, 0))
    })
    .await;

    // A function that appears later gets the earlier reports.
    three.registry.remove(&FunctionId::new("demo", "f"));
    three.registry.put(report("f"));
    until("it is known again", || three.counts("f") == (5, 0)).await;

    // A killed gateway becomes silent and leaves the membership later.
    let Member { mut gateway, .. } = two;
    gateway.tasks.shutdown().await;
    until("it counts as silent", || !*three.complete.borrow()).await;
    assert_eq!(three.counts("f"), (5, 0), "it may still be working");
    introduce(&[&one, &three], true);
    until("it is gone", || {
        three.counts("f") == (1, 0) && *three.complete.borrow()
    })
    .await;
    assert_eq!(three.gateway.stats.silent.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn idle_gateways_report_rarely_and_do_not_echo_calls() {
    let [one, two] = ["one", "two"].map(member);
    introduce(&[&one, &two], true);
    let began = clock::now();
    one.live("f").note_call(Tick::of(began));
    until("the calls are reported", || {
        two.live("f").last_call() != Tick::NEVER
    })
    .await;
    let called = two.live("f").last_call();
    // The first report, at most one change, and then a full report every five seconds.
    until("full reports are repeated", || one.digests_sent() >= 4).await;
    assert!(
        began.elapsed() >= Duration::from_secs(10),
        "four reports within {:?}",
        began.elapsed()
    );
    assert_eq!(two.live("f").last_call(), called);
    assert_eq!(
        one.live("f").last_call(),
        one.live("f").last_local_call(),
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
    one.gateway.members.send_replace(Arc::from([peer.clone()]));
    // The membership is applied on this thread, while the test sleeps.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(*one.complete.borrow());
    one.gateway.members.send_replace(Arc::from([Peer {
        ready: true,
        ..peer
    }]));
    until("it counts as silent", || !*one.complete.borrow()).await;
    introduce(&[&one, &two], true);
    until("all is known", || *one.complete.borrow()).await;
}
