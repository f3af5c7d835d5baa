//! Explains where the time of a group's last wake went, and what would shorten it.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_api::group::{MemberRequest, MemberWake};
use slimfaas_api::status::PhaseTiming;
use slimfaas_model::scaling::workload::WakeStep;
use slimfaas_platform::clock::Instant;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake_timer::WakeTiming;

use super::views::fractional_millis;

/// Time from which a wait for a probe gets advice. Even `periodSeconds: 1` may take nearly as long.
const LONG_WAIT: Duration = Duration::from_secs(2);
/// Time from which the start of a pod or of its program gets advice.
const SLOW_START: Duration = Duration::from_secs(10);

/// Describes the members that the last wake has started, the slowest first. Returns none
/// unless all of them came to serve, since the time of the others would pass for that of the wake.
pub(super) fn of_members(members: &[Arc<Function>]) -> Vec<MemberWake> {
    // A member that is kept stopped takes no part in later wakes.
    let mut woken = members.iter().filter(|member| !member.is_kept_stopped());
    if woken.any(|member| member.live.wake_timer.is_unfinished()) {
        return Vec::new();
    }

    let timings = members
        .iter()
        .filter_map(|member| Some((&*member.id.name, member.live.wake_timer.last()?)));
    describe(timings.collect())
}

/// Returns the latest request that has woken one of the members.
pub(super) fn waking_request(members: &[Arc<Function>]) -> Option<MemberRequest> {
    let requests = members.iter().filter_map(|member| {
        let request = member.live.waking_request()?;
        Some(MemberRequest {
            at: request.at,
            member: member.id.name.to_string(),
            request: request.text().to_owned(),
        })
    });
    requests.max_by_key(|request| request.at)
}

fn describe(mut timings: Vec<(&str, WakeTiming)>) -> Vec<MemberWake> {
    // A member that has stayed up during the last sleep still has the timing of an earlier wake.
    let stopped_at = timings.iter().map(|(_, timing)| timing.stopped_at).max();
    timings.retain(|(_, timing)| Some(timing.requested_at) >= stopped_at);

    let Some(began) = timings.iter().map(|(_, timing)| timing.requested_at).min() else {
        return Vec::new();
    };
    let mut wakes: Vec<_> = timings
        .iter()
        .map(|(name, timing)| describe_member(name, timing, began))
        .collect();
    wakes.sort_by(|a, b| b.milliseconds.total_cmp(&a.milliseconds));
    wakes
}

fn describe_member(name: &str, timing: &WakeTiming, began: Instant) -> MemberWake {
    let postponed = timing.requested_at.duration_since(began);
    let mut wake = MemberWake {
        member: name.to_owned(),
        milliseconds: fractional_millis(postponed + timing.steps.values().sum::<Duration>()),
        parts: vec![PhaseTiming {
            name: "postponed".to_owned(),
            milliseconds: fractional_millis(postponed),
        }],
        advice: Vec::new(),
    };

    for (&step, &time) in &timing.steps {
        wake.parts.push(PhaseTiming {
            name: step.to_string(),
            milliseconds: fractional_millis(time),
        });
        wake.advice.extend(advice(step, time).map(str::to_owned));
    }
    wake
}

fn advice(step: WakeStep, time: Duration) -> Option<&'static str> {
    let (threshold, text) = match step {
        WakeStep::Pod => (
            SLOW_START,
            "Check the pod's Events for scheduling, image pulls, init containers and restarts.",
        ),
        WakeStep::Program => (
            SLOW_START,
            "Give the program more CPU, or avoid its start with SlimFaas/FreezeSeconds.",
        ),
        WakeStep::InitialDelay => (
            LONG_WAIT,
            "If its probe passes only once it can serve, set SlimFaas/SkipInitialDelay: \"true\".",
        ),
        WakeStep::Kubelet => (
            LONG_WAIT,
            "Lower periodSeconds and initialDelaySeconds of its probes, including sidecars'.",
        ),
        WakeStep::Majority => (
            LONG_WAIT,
            "Its pods start in turn. Lower minReadySeconds, or use podManagementPolicy: Parallel.",
        ),
        WakeStep::Routing => (LONG_WAIT, "Check that the agent of every node is running."),
    };
    (time >= threshold).then_some(text)
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    #[test]
    fn lists_the_members_of_the_last_wake_with_advice_for_long_steps() {
        let secs = Duration::from_secs;
        let start = clock::now();
        let timing = |stopped, requested, step, length| WakeTiming {
            stopped_at: start + secs(stopped),
            requested_at: start + secs(requested),
            steps: [(step, secs(length))].into(),
        };

        let wakes = describe(vec![
            ("cache", timing(0, 10, WakeStep::Pod, 1)),
            ("db", timing(55, 100, WakeStep::Program, 3)),
            ("web", timing(50, 103, WakeStep::InitialDelay, 9)),
        ]);

        let totals: Vec<_> = wakes
            .iter()
            .map(|wake| format!("{} {}", wake.member, wake.milliseconds))
            .collect();
        assert_eq!(totals, ["web 12000", "db 3000"]);
        assert!(wakes[0].advice[0].contains("SkipInitialDelay"));
        assert!(wakes[1].advice.is_empty());
    }
}
