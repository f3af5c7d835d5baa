//! Reads a group's state from the scaler's decisions, and words its causes and warnings.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_api::report::AwakeCause;
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::plan::{CLAIM_RISK_ADVICE, ClaimRisk};
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::GroupPhase;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::decision::{GroupDecision, Reason};
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::because;

use super::ledger::{GroupSample, RecordedCause};
use crate::history::{group, use_advice};

/// Silence of an agent from which a dry run is unobserved. It outlasts the restart of an agent.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Returns `None` until the scaler has decided, and while the group's use is not visible.
pub(super) fn read(members: &[Arc<Function>]) -> Option<GroupSample> {
    if members.iter().any(|member| may_miss_wake(member)) {
        return None;
    }

    let decision = members
        .iter()
        .find_map(|member| member.live.planned().group.clone())?;

    let cause = match deciding_member(&decision, members) {
        Some((_, Reason::UnknownConnections)) => return None,
        Some((member, reason)) => Some(cause(member, reason, members)),
        None => None,
    };
    Some(GroupSample {
        phase: decision.phase,
        cause,
        requests: requests(members),
        released: members
            .iter()
            .map(|member| member.assumed().saved_requests())
            .sum(),
    })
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

/// Returns the member that keeps a group from being asleep, with its reason.
fn deciding_member<'a>(
    group: &GroupDecision,
    members: &'a [Arc<Function>],
) -> Option<(&'a Arc<Function>, Reason)> {
    if let Some(decided) = &group.kept_up_by {
        let member = members.iter().find(|member| member.id == decided.member)?;
        return Some((member, decided.reason.clone()));
    }
    if group.phase == GroupPhase::Asleep {
        return None;
    }

    members.iter().find_map(|member| {
        let decision = member.live.planned();
        let has_own_reason = !matches!(decision.reason, Reason::StopsAfter(_));
        (decision.wants_replicas() && has_own_reason).then(|| (member, decision.reason.clone()))
    })
}

fn cause(member: &Function, mut reason: Reason, members: &[Arc<Function>]) -> RecordedCause {
    // Calls to a group that is up cause no decision, so the examples are more recent.
    let may_be_client = matches!(
        reason,
        Reason::Call
            | Reason::Busy
            | Reason::WaitingRequests
            | Reason::DirectConnections
            | Reason::RecentStart
            | Reason::FoundRunning
    );
    if may_be_client && let Some(client) = present_client(members) {
        return client;
    }

    // The Jobs of one CronJob differ only in a number.
    if let Reason::RunningJob(job) | Reason::DailyJob(job) = &mut reason
        && let Some((cron_job, number)) = job.rsplit_once('-')
        && number.parse::<u64>().is_ok()
    {
        *job = format!("{cron_job}-*").into();
    }

    let text = match &member.services.stop_blocker {
        Some(blocker) if reason == Reason::ServiceObstacle => blocker.to_string(),
        _ => because(&reason, &member.spec),
    };
    RecordedCause::Member {
        text: format!("{}: {text}", member.id.name),
        remedy: remedy(&reason).map(str::to_owned),
    }
}

fn present_client(members: &[Arc<Function>]) -> Option<RecordedCause> {
    let (member, example) = members
        .iter()
        .filter_map(|member| Some((member, use_advice::present_example(member)?)))
        .max_by_key(|(_, example)| example.relevance())?;

    Some(RecordedCause::Client {
        member: member.id.name.to_string(),
        request: example.request,
        caller: example.caller,
    })
}

fn remedy(reason: &Reason) -> Option<&'static str> {
    Some(match reason {
        Reason::KeptUp(_) => "Remove or shorten that setting.",
        Reason::RunningJob(_) | Reason::DailyJob(_) => "End the Job, or suspend its CronJob.",
        Reason::Rollout | Reason::FailedRollout => "Fix or undo a rollout that does not finish.",
        Reason::HarmfulStop => "Follow the warning about this member.",
        Reason::Autoscaler(_) => "Let the autoscaler scale to zero, or remove it.",
        Reason::NotOff | Reason::ServiceObstacle | Reason::Working(_) => {
            "Remove the obstacle that `slimfaas why` names, or add an Off period to SlimFaas/Schedule."
        }
        Reason::Call | Reason::Busy | Reason::WaitingRequests | Reason::DirectConnections => {
            "Add a period with the mode OnClick to SlimFaas/Schedule."
        }
        _ => return None,
    })
}

/// Describes a cause. For the reader of one namespace, a `tenant`, it names no other.
pub(super) fn describe(cause: &RecordedCause, seconds: u64, tenant: Option<&str>) -> AwakeCause {
    let (cause, remedy) = match cause {
        RecordedCause::Member { text, remedy } => (text.clone(), remedy.clone()),
        RecordedCause::Client {
            member,
            request,
            caller,
        } => {
            let mut example = UseExample::new(UseState::Ended, 0, request, caller);
            if let Some(namespace) = tenant {
                use_advice::hide_foreign_caller(&mut example, namespace);
            }
            let cause = format!("{member}: {}", use_advice::describe_client(&example));
            let mut remedy = use_advice::remedy(&example);
            if request.is_empty() && example.caller.contains('/') {
                remedy += &format!(
                    " If the caller may fail during sleep, add Caller:{caller} to SlimFaas/NoWake."
                );
            }
            (cause, Some(remedy))
        }
    };
    AwakeCause {
        cause,
        seconds,
        remedy,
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
        if member.plan.sleep.claim_risk == ClaimRisk::Possible {
            warnings.push(format!(
                "{name}: a start during its stop can put two pods on its volume; {CLAIM_RISK_ADVICE}."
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
    warnings.extend(group::advice(members, |_| None));
    warnings
}
