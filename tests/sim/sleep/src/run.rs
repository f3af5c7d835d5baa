//! The phases of one seed: faults, a wake, a sleep, and the removal of the group or the gateway.
//! Seeds with a calendar follow its periods and a hold instead of the first three. Others reach one
//! of the `situations`.

mod limited;
pub(crate) mod overtaken_apply;
mod situations;

use std::collections::BTreeMap;

use slimfaas_api_server_model::ObjectChange;
use tokio::runtime::{Builder, Runtime};

use crate::application::{Component, NAMESPACE, namespace_key};
use crate::calendar::{ClockChange, PHASE};
use crate::days;
use crate::invariants::{Checked, SleepViolation, declared, idle, leftovers};
use crate::limits::ClusterLimit;
use crate::planted::SleepBug;
use crate::situation::GroupSituation;
use crate::timeline::Millis;
use crate::world::{Disturbance, Removal, SleepWorld};

/// Time for a wake or a removal. A zero from Git takes three starts, with a backoff between them.
const WAKE_TIMEOUT: Millis = 240_000;
/// Time for a sleep. After three reverts by the owner, the scaler waits ten minutes.
const SLEEP_TIMEOUT: Millis = 720_000;
/// Time for which a state must last. Argo CD heals drift sooner.
const STABLE_TIME: Millis = 6_000;
/// Time before the end of a period from which no fault begins, so that the next one starts on time.
const CALM_TIME: Millis = 45_000;
const CHECK_PERIOD: Millis = 1_000;

/// The result of one seed.
#[derive(Debug, PartialEq, Eq)]
pub struct SleepOutcome {
    pub violation: Option<SleepViolation>,
    /// A hash of all events with their times.
    pub fingerprint: u64,
    /// How often each notable event has occurred.
    pub counts: BTreeMap<&'static str, u64>,
}

/// Returns a runtime in virtual time.
#[cfg_attr(
    not(tokio_unstable),
    expect(unused_variables, reason = "only an unstable API takes a seed")
)]
pub(crate) fn runtime(seed: u64) -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    // Makes `select!` depend on the seed.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()));
    builder
        .build()
        .expect("a runtime without I/O needs nothing of the system")
}

/// Runs one seed on this thread.
pub fn run(seed: u64, bug: Option<SleepBug>) -> SleepOutcome {
    runtime(seed).block_on(async {
        let mut world = SleepWorld::new(seed, bug);
        let result = run_phases(&mut world, seed).await;
        let violation = result.and(world.views.result).err();
        world
            .time
            .counts
            .insert("simulated seconds", world.time.now / 1_000);
        SleepOutcome {
            violation,
            fingerprint: world.time.fingerprint(),
            counts: world.time.counts,
        }
    })
}

async fn run_phases(world: &mut SleepWorld, seed: u64) -> Checked {
    if let Some(situation) = GroupSituation::of_seed(seed) {
        return situations::follow(world, situation).await;
    }

    let removal = world.time.one_of(&[
        Removal::GroupAnnotation,
        Removal::NamespaceLabel,
        Removal::Uninstall,
        Removal::UninstallWithoutGateways,
    ]);
    if seed % 10 == 5 && !world.oracle.excuses_staying_up() {
        days::follow(world).await?;
        world.remove(removal);
        return eventually(world, WAKE_TIMEOUT, check_removal).await;
    }
    if let Some(change) = world.clock_change
        && !world.oracle.excuses_staying_up()
    {
        match ClusterLimit::of_seed(seed) {
            Some(limit) => limited::follow(world, change, limit).await?,
            None => follow_calendar(world, change).await?,
        }
        world.remove(removal);
        return eventually(world, WAKE_TIMEOUT, check_removal).await;
    }

    let end = world.time.after(15_000..=80_000);
    disturb_until(world, end).await?;

    if world.time.chance(0.4) {
        world.remove(removal);
        disturb_until(world, end + 10_000).await?;
        end_faults(world).await?;
    } else {
        end_faults(world).await?;
        eventually(world, WAKE_TIMEOUT, check_wake).await?;

        world.time.note("the callers leave");
        world.callers.hang_up();
        if !world.oracle.excuses_staying_up() {
            eventually(world, SLEEP_TIMEOUT, check_sleep).await?;
        }
        world.remove(removal);
    }
    eventually(world, WAKE_TIMEOUT, check_removal).await
}

/// Checks that the group runs exactly during its period and during a hold, regardless of calls.
async fn follow_calendar(world: &mut SleepWorld, change: ClockChange) -> Checked {
    world
        .cluster
        .api
        .merge(&namespace_key(), &change.namespace_patch());
    world.oracle.ignores_calls = true;
    world.owner.repair(&world.cluster, &mut world.time);

    reach_and_keep(world, PHASE, check_off).await?;
    reach_and_keep(world, 2 * PHASE, check_unused_but_awake).await?;
    reach_and_keep(world, 3 * PHASE, check_off).await?;

    world.hold_for(PHASE);
    reach_and_keep(world, world.time.now + PHASE, check_unused_but_awake).await?;
    eventually(world, PHASE, check_off).await
}

/// Runs until `end`. Once `check` has passed, it must go on passing, in spite of faults.
async fn reach_and_keep(
    world: &mut SleepWorld,
    end: Millis,
    check: fn(&mut SleepWorld) -> Checked,
) -> Checked {
    use Disturbance::{FlakyRequests, LeaderCrash, StaleWatch};

    eventually(world, end - CALM_TIME - world.time.now, check).await?;

    let calm_in = (end - CALM_TIME).saturating_sub(world.time.now);
    for fault in [FlakyRequests, LeaderCrash, StaleWatch] {
        world.disturbances.add(world.time.after(0..=calm_in), fault);
    }

    // The end of a hold is rounded down to a second.
    while world.time.now + CHECK_PERIOD < end {
        check(world)?;
        world.step().await?;
    }
    Ok(())
}

/// Disturbs at random times, and above all right after the steps of a stop or a start.
async fn disturb_until(world: &mut SleepWorld, end: Millis) -> Checked {
    use Disturbance::{Call, Change, FlakyRequests, LeaderCrash, StaleWatch, Work};
    const KINDS: &[Disturbance] = &[
        Call,
        Call,
        Work,
        Change,
        Change,
        Change,
        StaleWatch,
        StaleWatch,
        FlakyRequests,
        LeaderCrash,
    ];

    let aim = world.time.one_of(&[0.1, 0.25, 0.4]);
    let mut next_unaimed = world.time.after(0..=30_000);
    while world.time.now < end {
        let seen = world.cluster.api.changes().len();
        world.step().await?;

        let time = &mut world.time;
        if time.now >= next_unaimed {
            next_unaimed = time.after(0..=30_000);
            world.disturbances.add(time.now, time.one_of(KINDS));
        }
        if world.cluster.api.changes()[seen..]
            .iter()
            .any(is_step_of_sleep)
        {
            while time.chance(aim) {
                let delay_max = time.one_of(&[60, 500, 5_000]);
                world
                    .disturbances
                    .add(time.after(0..=delay_max), time.one_of(KINDS));
            }
        }
    }
    Ok(())
}

/// Returns whether a change concerns the replicas of a component, or an object of the gateways.
fn is_step_of_sleep(change: &ObjectChange) -> bool {
    let ObjectChange {
        key, before, after, ..
    } = change;
    match (Component::at(key), before, after) {
        (Some(component), Some(before), Some(after)) => {
            component.replicas_in(before) != component.replicas_in(after)
        }
        _ => key.namespace == NAMESPACE && !matches!(key.resource.as_str(), "pods" | "replicasets"),
    }
}

async fn end_faults(world: &mut SleepWorld) -> Checked {
    while world.time.now < world.oracle.faulty_until || world.disturbances.next_at() < Millis::MAX {
        world.step().await?;
    }

    world.time.note("the faults have ended");
    world.owner.repair(&world.cluster, &mut world.time);
    Ok(())
}

/// Runs until `check` has passed for [`STABLE_TIME`], or fails after `timeout`.
async fn eventually(
    world: &mut SleepWorld,
    timeout: Millis,
    check: fn(&mut SleepWorld) -> Checked,
) -> Checked {
    let deadline = world.time.now + timeout;
    let mut failed_at = world.time.now;
    loop {
        let now = world.time.now;
        match check(world) {
            Ok(()) if now >= failed_at + STABLE_TIME => return Ok(()),
            Ok(()) => {}
            Err(violation) if now >= deadline => return Err(violation),
            Err(_) => failed_at = now,
        }

        while world.time.now < now + CHECK_PERIOD {
            world.step().await?;
        }
    }
}

fn check_wake(world: &mut SleepWorld) -> Checked {
    if world.callers.in_use_since().is_none() {
        world.call_until(Millis::MAX);
    }
    declared::check(&world.owner, &world.cluster, &world.oracle)?;
    declared::check_served(&world.callers)
}

fn check_sleep(world: &mut SleepWorld) -> Checked {
    idle::check(&world.owner, &world.cluster)
}

fn check_off(world: &mut SleepWorld) -> Checked {
    if world.callers.in_use_since().is_none() {
        world.call_until(Millis::MAX);
    }
    check_sleep(world)
}

fn check_unused_but_awake(world: &mut SleepWorld) -> Checked {
    world.callers.hang_up();
    declared::check(&world.owner, &world.cluster, &world.oracle)
}

fn check_removal(world: &mut SleepWorld) -> Checked {
    world.collect_garbage();
    declared::check(&world.owner, &world.cluster, &world.oracle)?;
    leftovers::check(&world.cluster)
}
