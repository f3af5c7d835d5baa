//! Three days of a group with two daily CronJobs. On one of the days, a period begins exactly
//! when the first is due. `Off` ends exactly when the second is due, and `OnClick` covers both runs.
//!
//! Only the minutes after 8:00 UTC are simulated. Then the clock jumps, and the gateways restart.

use serde_json::json;
use slimfaas_api_server_model::ObjectKey;

use crate::application::{Component, NAMESPACE, name_of, namespace_key};
use crate::invariants::{Checked, daily_runs};
use crate::timeline::Millis;
use crate::world::{Disturbance, SleepWorld};

const MINUTE: Millis = 60_000;
const DAY: Millis = 24 * 60 * MINUTE;
/// A seed starts on a Friday, at 8:00 UTC.
const DAYS: [&str; 3] = ["Fri", "Sat", "Sun"];

pub(crate) async fn follow(world: &mut SleepWorld) -> Checked {
    use Disturbance::{FlakyRequests, LeaderCrash, StaleWatch};

    let day_off = world.time.one_of(&DAYS);
    let mode = world.time.one_of(&["Off", "OnClick"]);
    install(world, day_off, mode);

    let mut expected = Vec::new();
    for (index, day) in (0..).zip(DAYS) {
        let start: Millis = index * DAY;
        if index > 0 {
            world.time.now = start;
            world.restart_gateways();
        }

        // An earlier fault could delay the suspension until the first run has started.
        for fault in [FlakyRequests, LeaderCrash, StaleWatch] {
            let at = world.time.after(2 * MINUTE..=4 * MINUTE);
            world.disturbances.add(at, fault);
        }
        if day != day_off || mode == "OnClick" {
            expected.push("first");
        }
        expected.push("second");
        let end = start + 6 * MINUTE + MINUTE / 2;
        if day == day_off && mode == "OnClick" {
            run_with_calling_jobs(world, end).await?;
        } else {
            run_until(world, end).await?;
        }
        daily_runs::check(&world.cluster, &expected)?;

        if day == day_off && mode == "OnClick" {
            run_until(world, start + 7 * MINUTE + MINUTE / 2).await?;
        }

        // A visitor starts no further run.
        world.call_until(world.time.now + 10_000);
        let end = world.time.now + MINUTE / 2;
        run_until(world, end).await?;
        daily_runs::check(&world.cluster, &expected)?;
    }
    Ok(())
}

fn install(world: &mut SleepWorld, day_off: &str, mode: &str) {
    let api = &mut world.cluster.api;
    for (name, schedule) in [("first", "2 8 * * *"), ("second", "4 8 * * *")] {
        let mut manifest = Component::Report.manifest("v0", Some(1));
        manifest["spec"]["schedule"] = json!(schedule);
        api.merge(&ObjectKey::new("cronjobs", NAMESPACE, name), &manifest);
    }

    let end = if mode == "Off" { "9:04" } else { "9:07" };
    let period = json!({"Mode": mode, "Days": [day_off], "From": "9:02", "To": end});
    let schedule = json!({"TimeZoneID": "Europe/Paris", "Periods": [period]});
    let annotations = json!({"SlimFaas/Schedule": schedule.to_string()});
    api.merge(
        &namespace_key(),
        &json!({"metadata": {"annotations": annotations}}),
    );
}

async fn run_until(world: &mut SleepWorld, end: Millis) -> Checked {
    while world.time.now < end {
        world.step().await?;
    }
    Ok(())
}

/// Lets each Job call the group until it ends. During `OnClick`, its start alone wakes nothing.
async fn run_with_calling_jobs(world: &mut SleepWorld, end: Millis) -> Checked {
    while world.time.now < end {
        match world.cluster.api.all("jobs").first() {
            Some(job) => world.call_as_job(name_of(job)),
            None => world.callers.hang_up(),
        }
        world.step().await?;
    }
    Ok(())
}
