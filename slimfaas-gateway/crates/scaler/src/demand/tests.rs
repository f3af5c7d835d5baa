use super::*;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A function with one replica that was never called.
fn quiet() -> Demand {
    Demand {
        replicas_requested: 1,
        replicas_ready: 1,
        replicas_max: 100,
        ..Demand::default()
    }
}

/// A quiet function with a concurrency target.
fn with_slots(slots: u32) -> Demand {
    Demand {
        slots_per_replica: Some(slots),
        ..quiet()
    }
}

fn with_replicas(replicas: u32) -> Demand {
    Demand {
        replicas_requested: replicas,
        replicas_ready: replicas,
        ..quiet()
    }
}

/// Runs the rule without any history.
fn first_decision(load: &Demand) -> Needed {
    recommend_replicas(load, &mut DemandMemory::default())
}

/// Simulates `rate` calls per second that each take `duration`, for `seconds`. The cluster scales
/// immediately.
fn run(
    load: &mut Demand,
    memory: &mut DemandMemory,
    seconds: u64,
    rate: u64,
    duration: Duration,
) -> Needed {
    let mut last = recommend_replicas(load, memory);
    for _ in 0..seconds {
        load.at += secs(1);
        load.arrived += rate;
        load.ended += rate;
        load.busy += duration * rate as u32;
        load.in_flight = (duration.as_secs_f64() * rate as f64).round() as u32;

        last = recommend_replicas(load, memory);
        load.replicas_requested = last.replicas;
        load.replicas_ready = last.replicas;
    }
    last
}

#[track_caller]
fn check_replicas(offered: f64, duration: f64, slots: u32, expected: u32) {
    assert_eq!(
        replicas_for(offered, duration, slots),
        expected,
        "load {offered}, calls of {duration} s, {slots} slots"
    );
}

#[test]
fn five_percent_may_wait() {
    check_replicas(0.0, 1.0, 1, 0);
    check_replicas(0.1, 1.0, 1, 1);
    // Published tables of Erlang C: with 10 slots and a load of 8, 41 % wait, and 5.5 % longer than
    // a call takes.
    check_replicas(8.0, 1.0, 1, 11);
    check_replicas(8.0, 0.1, 1, 9);
    check_replicas(8.0, 1.0, 10, 2);
    check_replicas(8.0, 1.0, 1000, 1);
}

#[test]
fn terminates_for_huge_loads() {
    check_replicas(10_000.0, 1.0, 1, 10_100);
    check_replicas(400.0, 1.0, u32::MAX, 1);
    check_replicas(f64::INFINITY, 1.0, 1, u32::MAX);
}

#[test]
fn no_calls_need_no_replicas() {
    let needed = first_decision(&Demand {
        replicas_requested: 0,
        ..quiet()
    });

    assert_eq!(needed.replicas, 0);
    assert_eq!(needed.next, None);
}

#[test]
fn first_call_needs_one_replica() {
    let needed = first_decision(&Demand {
        arrived: 1,
        waiting: 1,
        ..with_replicas(0)
    });

    assert_eq!(needed.replicas, 1);
    assert_eq!(needed.because.reason, DemandReason::Load);
    assert_eq!(needed.next, Some(DECISION_INTERVAL));
}

#[test]
fn reports_no_duration_until_a_call_has_ended() {
    let mut memory = DemandMemory::default();
    let mut load = Demand {
        arrived: 1,
        in_flight: 1,
        ..quiet()
    };
    let running = recommend_replicas(&load, &mut memory).because;
    assert_eq!(running.call_millis, None);

    load.at += secs(2);
    load.busy = secs(2);
    load.in_flight = 0;
    load.ended = 1;
    let ended = recommend_replicas(&load, &mut memory).because;
    assert!(ended.call_millis.is_some());
}

#[test]
fn replicas_follow_rate_and_duration() {
    let mut load = with_slots(4);
    let mut memory = DemandMemory::default();

    let few = run(&mut load, &mut memory, 120, 20, Duration::from_millis(500)).replicas;
    // 10 slots are busy on average: 3 replicas would have 12, of which 5 % of the calls wait over a
    // second.
    assert!((3..=4).contains(&few), "{few}");

    let summary = recommend_replicas(&load, &mut memory).because;
    assert_eq!(summary.calls_per_minute, 1200);
    assert_eq!(summary.call_millis, Some(500));
    assert_eq!(summary.slots_per_replica, 4);

    let many = run(&mut load, &mut memory, 60, 200, Duration::from_millis(500)).replicas;
    assert!((25..=30).contains(&many), "{many}");
}

#[test]
fn slower_calls_have_another_bottleneck() {
    let mut load = with_slots(4);
    let mut memory = DemandMemory::default();

    let before = run(&mut load, &mut memory, 120, 20, Duration::from_millis(500)).replicas;
    let after = run(&mut load, &mut memory, 120, 20, secs(10)).replicas;

    assert!(
        after <= before * 4,
        "{before} replicas became {after}, though calls take 20 times as long"
    );
}

#[test]
fn sparse_calls_do_not_distort_the_estimates() {
    let mut load = with_slots(4);
    let mut memory = DemandMemory::default();
    run(&mut load, &mut memory, 120, 20, Duration::from_millis(500));

    for _ in 0..12 * 60 {
        run(&mut load, &mut memory, 1, 1, Duration::from_millis(500));
        run(&mut load, &mut memory, 59, 0, Duration::ZERO);
    }
    assert_eq!(recommend_replicas(&load, &mut memory).replicas, 1);

    // Nor does a pause in which the rule did not run.
    load.at += secs(30 * 24 * 3600);
    assert_eq!(
        run(&mut load, &mut memory, 2, 1, Duration::from_millis(500)).replicas,
        1
    );
}

/// Records ten seconds of one replica.
fn learn(throughput: &mut Throughput, ended: f64, busy: f64) {
    let counted = WindowCounts {
        seconds: 10.0,
        arrived: ended,
        ended,
        busy,
        in_flight_change: 0.0,
        ready_seconds: 10.0,
    };
    throughput.learn(&counted, 10.0);
}

#[test]
fn learns_how_many_calls_a_replica_can_run() {
    let mut throughput = Throughput::default();
    assert_eq!(throughput.slots(0.1, None), SLOTS_UNKNOWN);
    assert_eq!(throughput.slots(0.1, Some(3)), 3);
    assert_eq!(throughput.slots(0.1, Some(0)), 1);

    // Two at a time, at full speed: it can do more.
    learn(&mut throughput, 200.0, 20.0);
    assert_eq!(throughput.slots(0.1, None), 4);

    // Sixteen at a time, and each takes four times as long: it has four cores.
    learn(&mut throughput, 400.0, 160.0);
    assert_eq!(throughput.slots(0.1, None), 4);
    assert_eq!(throughput.slots(0.1, Some(3)), 3);
}

#[test]
fn waiting_calls_at_most_double_the_replicas() {
    let mut load = with_slots(4);
    let mut memory = DemandMemory::default();
    let before = run(&mut load, &mut memory, 120, 20, Duration::from_millis(500)).replicas;

    load.waiting = 1_000_000;
    let after = recommend_replicas(&load, &mut memory);

    assert_eq!(after.replicas, before * 2);
    assert_eq!(after.because.reason, DemandReason::Waiting);
}

#[test]
fn ten_replicas_start_at_a_time_or_as_many_as_are_ready() {
    let mut load = Demand {
        arrived: 100_000,
        replicas_max: 1000,
        ..quiet()
    };

    for (ready, expected) in [(0, 10), (1, 11), (30, 60)] {
        load.replicas_ready = ready;
        let needed = first_decision(&load);

        assert_eq!(needed.replicas, expected, "{ready} ready");
        assert_eq!(needed.because.reason, DemandReason::Starting);
    }
}

#[test]
fn replicas_stay_for_five_minutes() {
    let mut load = with_slots(1);
    let mut memory = DemandMemory::default();
    let busy = run(&mut load, &mut memory, 60, 20, Duration::from_millis(500)).replicas;

    let held = run(&mut load, &mut memory, 290, 1, Duration::from_millis(500));
    assert_eq!(held.replicas, busy);
    assert_eq!(held.because.reason, DemandReason::Hold);

    // The first step goes to what was needed up to then, the next one is half a minute later.
    assert!(run(&mut load, &mut memory, 120, 1, Duration::from_millis(500)).replicas < 4);
}

#[test]
fn steps_down_are_half_a_minute_apart() {
    let mut load = with_replicas(9);
    let mut memory = DemandMemory::default();
    recommend_replicas(&load, &mut memory);

    load.at = secs(400);
    // Another client removed a replica.
    load.replicas_requested = 8;
    assert_eq!(
        recommend_replicas(&load, &mut memory).because.reason,
        DemandReason::Hold
    );

    load.at = secs(429);
    assert_eq!(recommend_replicas(&load, &mut memory).replicas, 8);
    load.at = secs(430);
    assert_eq!(recommend_replicas(&load, &mut memory).replicas, 0);
}

#[test]
fn found_replicas_count_as_needed() {
    let mut load = with_replicas(7);
    let mut memory = DemandMemory::default();
    assert_eq!(recommend_replicas(&load, &mut memory).replicas, 7);

    load.at = secs(300);
    assert_eq!(recommend_replicas(&load, &mut memory).replicas, 7);
    load.at = secs(301);
    assert_eq!(recommend_replicas(&load, &mut memory).replicas, 0);
}

#[test]
fn bounds_of_the_owner_win() {
    let busy = Demand {
        arrived: 1000,
        replicas_ready: 50,
        ..quiet()
    };

    let mut capped = busy.clone();
    capped.replicas_max = 5;
    assert_eq!(first_decision(&capped).replicas, 5);

    // In a contradiction, the minimum wins.
    capped.replicas_min = 6;
    assert_eq!(first_decision(&capped).replicas, 6);

    let mut raised = busy.clone();
    raised.replicas_min = 60;
    assert_eq!(first_decision(&raised).replicas, 60);

    // 12 calls at a time in all keep three replicas busy that run four each.
    let mut limited = busy;
    limited.slots_per_replica = Some(4);
    limited.slots_per_function = Some(12);
    assert_eq!(first_decision(&limited).replicas, 3);

    limited.slots_per_replica = Some(0);
    limited.slots_per_function = Some(0);
    assert_eq!(first_decision(&limited).replicas, 1);
}

#[test]
fn handles_extreme_counts() {
    let large = Demand {
        at: Duration::MAX,
        arrived: u64::MAX,
        ended: u64::MAX,
        busy: Duration::MAX,
        in_flight: u32::MAX,
        waiting: u32::MAX,
        queue: QueueDemand {
            in_flight: u32::MAX,
            waiting: u32::MAX,
        },
        replicas_requested: u32::MAX,
        replicas_ready: u32::MAX,
        start_up: Some(Duration::MAX),
        slots_per_replica: Some(u32::MAX),
        slots_per_function: Some(u32::MAX),
        replicas_min: 0,
        replicas_max: 1000,
        has_peers: true,
    };
    let zero = Demand {
        start_up: Some(Duration::ZERO),
        slots_per_replica: Some(0),
        ..Demand::default()
    };

    let mut memory = DemandMemory::default();
    for load in [&zero, &zero, &large, &large, &zero, &quiet(), &large, &zero] {
        assert!(recommend_replicas(load, &mut memory).replicas <= 1000);
        assert!(memory.duration.is_finite());
        assert!(memory.duration > 0.0);
    }
}

#[test]
fn memory_stays_small_however_often_it_is_asked() {
    let mut load = quiet();
    let mut memory = DemandMemory::default();

    for _ in 0..200_000 {
        load.at += Duration::from_millis(10);
        load.arrived += 1;
        recommend_replicas(&load, &mut memory);
    }

    assert!(memory.samples.len() <= 1300, "{}", memory.samples.len());
}
