//! Reads a group's state from the scaler's decisions, and words its warnings.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::plan::{Conflict, PreventedStop};
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::GroupPhase;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::decision::Reason;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::{ListedReason, ReasonList, present_example};

use super::ledger::{CauseKind, GroupSample, RecordedCause};
use crate::history::group;
use crate::history::reading_time;

/// Maximum length of the details of a cause, in bytes. They may quote the API server.
const DETAILS_MAX: usize = 300;

/// Silence of an agent from which a dry run is unobserved. It outlasts the restart of an agent.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Returns `None` until the scaler has decided, and while the group's use is not visible.
/// `was_in_doubt` is the [`GroupSample::may_be_asleep`] of the previous sample.
pub(super) fn read(members: &[Arc<Function>], was_in_doubt: bool) -> Option<GroupSample> {
    if members.iter().any(|member| may_miss_wake(member)) {
        return None;
    }

    let decision = members
        .iter()
        .find_map(|member| member.live.planned().group.clone())?;

    let reasons = ReasonList::of_group(members, reading_time());
    let strongest = reasons.entries().first();
    if strongest.is_some_and(|entry| entry.up.reason == Reason::UnknownConnections) {
        return None;
    }

    let cause = match (decision.phase, strongest) {
        (GroupPhase::Asleep, _) => None,
        (GroupPhase::Stopping, _) if !decision.awaited.is_empty() => Some(cause_of_stop(members)),
        // While an obstacle lasts, the group is awake with or without its callers.
        (_, Some(strongest)) => {
            let obstacle = reasons.deciding().find(|entry| entry.obstacle().is_some());
            Some(cause_of(obstacle.unwrap_or(strongest)))
        }
        (_, None) => Some(cause_of_stop(members)),
    };
    Some(GroupSample {
        phase: decision.phase,
        cause,
        may_be_asleep: members[0].spec.run_mode.is_dry()
            && is_only_found_running(&reasons, was_in_doubt),
        was_called: was_called(members),
        requests: requests(members),
        released: members
            .iter()
            .map(|member| member.assumed().saved_requests())
            .sum(),
    })
}

/// Returns whether a group is up only because this gateway has found its pods running. That includes
/// work that has gone on since then, which sleeping pods would not do.
fn is_only_found_running(reasons: &ReasonList<'_>, was_in_doubt: bool) -> bool {
    let mut reasons = reasons.entries().iter().map(|entry| &entry.up.reason);
    match reasons.next() {
        Some(Reason::FoundRunning) => true,
        Some(Reason::Working(_)) => {
            was_in_doubt || reasons.any(|reason| *reason == Reason::FoundRunning)
        }
        _ => false,
    }
}

/// Returns whether a client has used a member since this gateway started.
pub(super) fn was_called(members: &[Arc<Function>]) -> bool {
    members
        .iter()
        .any(|member| member.live.calls.total().last_call != Tick::NEVER)
}

/// A real sleep is a fact, whereas only an agent sees the call that would end that of a dry run.
fn may_miss_wake(member: &Function) -> bool {
    let now = Tick::of(clock::now());
    let counted_until = member.live.direct.counted_until(&member.pods, now);
    member.would_be_stopped() && counted_until.is_ok_and(|at| at.until(now) > SILENCE_MAX)
}

/// Returns the requests of all members while they are awake.
pub(super) fn requests(members: &[Arc<Function>]) -> Resources {
    let mut total = Resources::default();
    for member in members {
        let before_sleep = member.workload.sleep.map_or(0, |sleep| sleep.replicas);
        let replicas = member.replicas_requested.max(before_sleep);
        let requests = member.resources.per_replica.times(replicas.into());
        total = total + requests.zip(member.saved_requests(), u64::max);
    }
    total
}

fn cause_of(entry: &ListedReason<'_>) -> RecordedCause {
    let reason = &entry.up.reason;
    if reason.is_traffic() {
        let example = present_example(entry.function, reading_time());
        let (caller, example) = example
            .map(|example| (example.caller, example.request))
            .unwrap_or_default();
        return RecordedCause {
            kind: CauseKind::Client,
            subject: entry.function.id.name.to_string(),
            caller,
            example,
        };
    }

    // The Jobs of one CronJob differ only in a number.
    let mut subject = entry.clause();
    if let Reason::RunningJob(job) | Reason::StuckJob(job) | Reason::DailyJob(job) = reason
        && let Some((cron_job, number)) = job.rsplit_once('-')
        && number.parse::<u64>().is_ok()
    {
        subject = subject.replace(&**job, &format!("{cron_job}-*"));
    }

    let kind = match reason {
        Reason::NotOff | Reason::ServiceObstacle => CauseKind::Obstacle,
        _ => CauseKind::Other,
    };
    cause_without_client(kind, subject, &entry.obstacle().unwrap_or_default())
}

/// Returns the cause for a group that has no reason to be up, and is not asleep yet.
fn cause_of_stop(members: &[Arc<Function>]) -> RecordedCause {
    let failure = members
        .iter()
        .find_map(|member| member.workload.failed_write.as_deref());
    let is_undone = members
        .iter()
        .any(|member| member.live.decision().conflict.is_some());

    let (subject, details) = match failure {
        Some(failure) => ("its stop has failed", failure),
        None if is_undone => (
            "another client undoes its stops",
            "see docs/guides/gitops.md",
        ),
        None => ("its members are stopping", ""),
    };
    cause_without_client(CauseKind::Other, subject.to_owned(), details)
}

fn cause_without_client(kind: CauseKind, subject: String, details: &str) -> RecordedCause {
    RecordedCause {
        kind,
        subject,
        caller: String::new(),
        example: details[..details.floor_char_boundary(DETAILS_MAX)].to_owned(),
    }
}

/// Names a member that keeps its pods while its group sleeps, with the reason.
pub(super) fn member_that_stays_up(members: &[Arc<Function>]) -> Option<String> {
    let reasons = ReasonList::of_group(members, reading_time());
    let mut entries = reasons.entries().iter();
    let entry = entries.find(|entry| entry.stays_up_alone())?;

    let mut conflicts = entry.function.plan.conflicts.iter();
    match conflicts.find(|conflict| conflict.prevented_stop() == Some(PreventedStop::Any)) {
        Some(Conflict::LosesData(loss, _)) => {
            Some(format!("{} stays up: {loss}", entry.function.id.name))
        }
        _ => Some(entry.clause()),
    }
}

/// Names ignored settings, members that a wake might not bring back, and pods that never stop.
pub(super) fn warnings(members: &[Arc<Function>]) -> Vec<String> {
    let mut warnings = Vec::new();
    for member in members {
        let name = &member.id.name;
        // The other conflicts are among the problems.
        let conflicts = member.plan.conflicts.iter();
        for conflict in conflicts.filter(|conflict| conflict.has_own_status()) {
            warnings.push(format!("{name}: {conflict}."));
        }
        for problem in member.problems.iter() {
            warnings.push(format!("{name}: {problem}."));
        }
        if member.live.start.progress().has_failed {
            warnings.push(format!(
                "{name}: its last start has failed; `slimfaas why {name}.{} --verbose` has the cause.",
                member.id.namespace
            ));
        }
        if let Some(loss) = &member.plan.accepted_loss
            && member.spec.run_mode.is_dry()
        {
            warnings.push(format!(
                "{name}: SlimFaas/SafeToStop lets each stop reset its data: {loss}."
            ));
        }
    }

    if let Some(member) = members.first() {
        for owner in member.workload.unmanaged_owners.iter() {
            warnings.push(format!(
                "{owner}: it stays up; `slimfaas check` gives the reason."
            ));
        }
    }
    warnings.extend(group::advice(members));
    warnings
}
