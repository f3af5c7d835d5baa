//! Pauses the autoscaler of a member while its group is not in use, as for KEDA's ScaledObject.
//!
//! The operator confirms the pause by deleting its HorizontalPodAutoscaler. From then on, the
//! member stops and wakes like any other: in order, and with its own record.

use slimfaas_model::scaling::group::GroupPhase;
use slimfaas_registry::view::Function;

/// The state in which the resource of an autoscaler should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AutoscalerGoal {
    Running,
    Paused,
    Unchanged,
}

/// Decides for the autoscaler of a member.
pub(super) fn decide_goal(target: &Function) -> AutoscalerGoal {
    let wants_pause = target.live.decision().pauses_autoscaler;
    let is_asleep = target.replicas_requested == 0 && !target.workload.is_stopped_by_owner;
    match target.group_phase() {
        // The autoscaler could stop a member for which callers wait.
        None | Some(GroupPhase::Starting) => AutoscalerGoal::Unchanged,
        Some(GroupPhase::Awake) => AutoscalerGoal::Running,
        // Without a HorizontalPodAutoscaler, the owner may have paused it in another way.
        Some(_) if wants_pause && target.autoscaler.is_some() => AutoscalerGoal::Paused,
        Some(_) if wants_pause || is_asleep => AutoscalerGoal::Unchanged,
        Some(_) => AutoscalerGoal::Running,
    }
}
