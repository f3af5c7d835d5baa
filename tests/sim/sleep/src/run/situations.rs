//! Reaches each [`GroupSituation`], and checks that it survives a restart of all gateways.

use serde_json::json;
use slimfaas_api_server_model::ObjectKey;

use super::{WAKE_TIMEOUT, check_sleep, check_wake, eventually};
use crate::application::{Component, NAMESPACE, TIMEOUT_ANNOTATION, namespace_key};
use crate::cluster::cron_jobs::STUCK_JOB;
use crate::cluster::kubelet::is_terminating;
use crate::invariants::restart::GroupShape;
use crate::invariants::{Checked, busy, violated};
use crate::situation::GroupSituation;
use crate::timeline::Millis;
use crate::world::{Disturbance, SleepWorld};

/// Time in which gateways start, elect a leader, and stop an idle group.
const REACTION_TIME: Millis = 60_000;
const HOLD: Millis = 90_000;

pub(super) async fn follow(world: &mut SleepWorld, situation: GroupSituation) -> Checked {
    world.time.note(format_args!("situation: {situation:?}"));
    match situation {
        GroupSituation::FailedRollout => {
            restart_asleep(world).await?;
            stop_after_an_hour(world).await
        }
        GroupSituation::StuckJob => {
            let template = Component::Report.manifest("v0", Some(1))["spec"]["jobTemplate"].take();
            let key = ObjectKey::new("jobs", NAMESPACE, STUCK_JOB);
            world.cluster.api.merge(&key, &template);
            use_once(world).await?;
            stop_after_an_hour(world).await
        }
        GroupSituation::PossibleCluster | GroupSituation::ExclusiveClaim => {
            restart_asleep(world).await
        }
        GroupSituation::Busy => restart_busy(world).await,
        GroupSituation::Spinning => spin(world).await,
        GroupSituation::Held => restart_held(world).await,
        GroupSituation::RequestedSleep => restart_after_request(world).await,
        GroupSituation::Idle => restart_idle(world).await,
    }
}

/// Restarts all gateways, whose first lists may then arrive late and in any order.
pub(super) async fn restart_unchanged(world: &mut SleepWorld) -> Checked {
    let before = GroupShape::of(&world.owner, &world.cluster);
    world.restart_gateways();
    if world.time.chance(0.5) {
        world
            .disturbances
            .add(world.time.now, Disturbance::FlakyRequests);
    }

    let end = world.time.now + REACTION_TIME;
    while world.time.now < end {
        world.step().await?;
        before.check_unchanged(&world.owner, &world.cluster)?;
    }
    Ok(())
}

pub(super) async fn restart_asleep(world: &mut SleepWorld) -> Checked {
    eventually(world, WAKE_TIMEOUT, check_stops_ended).await?;
    restart_unchanged(world).await
}

async fn restart_idle(world: &mut SleepWorld) -> Checked {
    use_once(world).await?;
    let before_or_during_stop = world.time.within(0..=15_000);
    world.run_for(before_or_during_stop).await?;
    world.restart_gateways();

    restart_asleep(world).await?;
    use_once(world).await
}

async fn restart_held(world: &mut SleepWorld) -> Checked {
    use_once(world).await?;
    world.hold_for(HOLD);
    world.run_for(10_000).await?;

    restart_unchanged(world).await?;
    eventually(world, WAKE_TIMEOUT, check_sleep).await
}

/// The run begins at 8:00, so a new gateway finds a wake-up time within the idle timeout.
async fn restart_after_request(world: &mut SleepWorld) -> Checked {
    let schedule = json!({"TimeZoneID": "UTC", "Default": {"WakeUp": ["08:00"]}});
    let annotations =
        json!({TIMEOUT_ANNOTATION: "3600", "SlimFaas/Schedule": schedule.to_string()});
    let patch = json!({"metadata": {"annotations": annotations}});
    world.cluster.api.merge(&namespace_key(), &patch);

    use_once(world).await?;
    world.request_sleep();
    restart_asleep(world).await?;
    use_once(world).await
}

async fn restart_busy(world: &mut SleepWorld) -> Checked {
    use_once(world).await?;
    world.work_until(world.time.now + 2 * REACTION_TIME + 1_000);
    world.run_for(REACTION_TIME).await?;

    restart_unchanged(world).await?;
    eventually(world, WAKE_TIMEOUT, check_sleep).await
}

/// This situation has no restart, which would begin the hour again.
async fn spin(world: &mut SleepWorld) -> Checked {
    use_once(world).await?;
    world.work_until(Millis::MAX);

    world.fast_forward(busy::HOUR - REACTION_TIME).await?;
    eventually(world, 3 * REACTION_TIME, |world| {
        busy::check_ended(&world.callers)
    })
    .await?;
    eventually(world, WAKE_TIMEOUT, check_sleep).await
}

/// Checks that something broken delays a stop for an hour, and that nothing starts again then.
async fn stop_after_an_hour(world: &mut SleepWorld) -> Checked {
    world.fast_forward(busy::HOUR - 3 * REACTION_TIME).await?;
    if check_all_stopped(world).is_ok() {
        return violated("busy", "a stop has not waited for an hour".to_owned());
    }

    eventually(world, 6 * REACTION_TIME, check_all_stopped).await?;
    restart_unchanged(world).await
}

/// Like [`check_sleep`], without its exception for failed rollouts.
fn check_all_stopped(world: &mut SleepWorld) -> Checked {
    check_sleep(world)?;

    for (&component, state) in &world.owner.declared {
        if state.is_broken() && world.cluster.replicas(component) > 0 {
            return violated("idle", format!("the failed {component:?} stays up"));
        }
    }
    Ok(())
}

async fn use_once(world: &mut SleepWorld) -> Checked {
    eventually(world, WAKE_TIMEOUT, check_wake).await?;
    world.callers.hang_up();
    Ok(())
}

/// Checks that the group sleeps, that its stopped pods are gone, and that a failed member runs.
fn check_stops_ended(world: &mut SleepWorld) -> Checked {
    check_sleep(world)?;

    let pods = world.cluster.api.all("pods");
    if pods.iter().any(|pod| is_terminating(pod)) {
        return violated("idle", "a pod is still terminating".to_owned());
    }
    for (&component, state) in &world.owner.declared {
        if state.is_broken() && world.cluster.replicas(component) == 0 {
            return violated(
                "declared",
                format!("a stop hides the failure of {component:?}"),
            );
        }
    }
    Ok(())
}
