//! Wall clocks that are wrong by days, and days during which no gateway ran.

use std::sync::Arc;

use slimfaas_sim::disk::Crash;
use slimfaas_sim::node::wall_clock_origin;
use slimfaas_sim::trace::Trace;
use slimfaas_sim::world::{DiskFate, World, name_of};

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const DAY: i64 = 24 * 60 * 60 * 1000;

/// Step of an idle cluster in milliseconds: ten times fewer steps, and still far below the election
/// timeout.
const IDLE_STEP: u64 = 10;

/// Milliseconds for the schedule `* * * * *` to fire and for its run to be stored.
const FIRES_WITHIN: u64 = MINUTE + 5 * SECOND;

/// Starts a cluster in which all wall clocks have this offset.
fn cluster(size: usize, skew_ms: i64) -> World {
    let mut world = World::new(7, None, Trace::default());
    world.size = size;
    for ordinal in 0..size {
        world.pods.entry(name_of(ordinal)).or_default().skew_ms = skew_ms;
        world.start(&name_of(ordinal));
    }
    until_healthy(&mut world);
    world
}

#[track_caller]
fn pass(world: &mut World, millis: u64) {
    let step = if world.workload.rate > 0.0 {
        1
    } else {
        IDLE_STEP
    };
    for _ in 0..millis / step {
        world
            .step_by(step)
            .unwrap_or_else(|violation| panic!("{}: {}", violation.invariant, violation.problem));
    }
}

#[track_caller]
fn until_healthy(world: &mut World) {
    for _ in 0..60 {
        if world.is_healthy() {
            return;
        }
        pass(world, SECOND);
    }
    panic!("no cluster: {}", world.situation());
}

fn leader(world: &World) -> Arc<str> {
    world.leader().expect("a node leads")
}

fn set_skew(world: &mut World, name: &str, skew_ms: i64) {
    world.pods.get_mut(name).expect("the pod exists").skew_ms = skew_ms;
}

fn dead_letters(world: &World) -> u64 {
    let node = world.node(&leader(world)).expect("it runs");
    node.store.queues().iter().map(|queue| queue.dead).sum()
}

/// Time since the last instant for which the schedule fired, by a clock with this offset.
fn fired_ago_ms(world: &World, skew_ms: i64) -> i64 {
    let node = world.node(&leader(world)).expect("it runs");
    let schedules = node.store.jobs().expect("a readable state").schedules;
    let last = schedules
        .values()
        .map(|schedule| schedule.last_ms)
        .max()
        .expect("the job has a schedule");

    let now = wall_clock_origin().timestamp_millis()
        + i64::try_from(world.now_ms).expect("minutes")
        + skew_ms;
    now - i64::try_from(last).expect("a date")
}

#[track_caller]
fn check_schedule(world: &World, skew_ms: i64) {
    let ago = fired_ago_ms(world, skew_ms);
    assert!(
        (0..i64::try_from(FIRES_WITHIN).expect("minutes")).contains(&ago),
        "the schedule fired {ago} ms ago"
    );
}

#[test]
fn a_leader_whose_clock_is_a_month_ahead_for_a_minute_changes_nothing() {
    for size in [1, 3] {
        let mut world = cluster(size, 0);
        world.workload.rate = 20.0;
        pass(&mut world, 5 * SECOND);
        world.workload.rate = 0.0;
        pass(&mut world, 40 * SECOND);
        let dead = dead_letters(&world);
        assert!(dead > 0, "some requests failed for good");

        let name = leader(&world);
        set_skew(&mut world, &name, 30 * DAY);
        pass(&mut world, MINUTE);
        check_schedule(&world, 0);

        set_skew(&mut world, &name, 0);
        pass(&mut world, FIRES_WITHIN);
        check_schedule(&world, 0);
        assert_eq!(
            dead_letters(&world),
            dead,
            "{size} nodes: dead letters are kept for a week"
        );
    }
}

#[test]
fn schedules_fire_again_after_a_cluster_began_with_a_clock_ahead() {
    let mut world = cluster(1, 30 * DAY);
    pass(&mut world, MINUTE);

    let name = leader(&world);
    set_skew(&mut world, &name, 0);

    // A single gateway trusts a changed clock after two minutes.
    pass(&mut world, 2 * MINUTE + FIRES_WITHIN);
    check_schedule(&world, 0);
}

#[test]
fn schedules_fire_on_time_after_a_week_without_any_gateway() {
    for (size, believes_after) in [(1, 2 * MINUTE), (3, 0)] {
        let mut world = cluster(size, 0);
        pass(&mut world, FIRES_WITHIN);
        check_schedule(&world, 0);

        for ordinal in 0..size {
            world.crash(&name_of(ordinal), Crash::Process, DiskFate::Kept);
            set_skew(&mut world, &name_of(ordinal), 7 * DAY);
        }
        for ordinal in 0..size {
            world.start(&name_of(ordinal));
        }
        until_healthy(&mut world);

        pass(&mut world, believes_after + FIRES_WITHIN);
        check_schedule(&world, 7 * DAY);
    }
}
