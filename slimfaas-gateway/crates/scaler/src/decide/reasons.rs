//! Turns the evidence in the input of a decision into its list of reasons. Pure.

use std::time::Duration;

use slimfaas_model::agent::WORK_DELAY_MAX;
use slimfaas_model::scaling::workload::Rollout;
use slimfaas_registry::decision::{Reason, ReasonScope, ReasonTerm, UpReason};

use super::{ScaleInput, StayUp};
use crate::depends::BlockerKind;
use crate::reasons::{keeps_group, keeps_workload, remaining, starts_group};

/// Time that node agents get to find a new gateway, and to report busy pods to it.
const FIRST_REPORT_WAIT: Duration = Duration::from_secs(15);

impl ScaleInput<'_> {
    /// Lists the function's own reasons to be up, the strongest first.
    pub(crate) fn reasons(&self) -> Vec<UpReason> {
        if self.is_left_stopped() {
            return Vec::new();
        }

        let mut reasons = self.needs();
        if self.spec.group.is_some() {
            self.add_reasons_of_member(&mut reasons);
        }

        let is_running = self.replicas_requested > 0;
        if self.triggers_above_minimum().is_some() {
            reasons.push(if is_running {
                keeps_group(Reason::Triggers, ReasonTerm::Indefinite)
            } else {
                starts_group(Reason::Triggers, ReasonTerm::Indefinite)
            });
        }
        if is_running {
            reasons.extend(self.obstacle());
            reasons.extend(self.delays_in_force());
            reasons.extend(self.reason_of_new_replicas());
            reasons.extend(self.reason_of_settings());
        }
        reasons
    }

    /// Returns the strongest of a member's reasons that extend to its group.
    pub(crate) fn reason_for_group(&self) -> Option<UpReason> {
        let mut reasons = self.reasons().into_iter();
        reasons.find(|reason| reason.scope == ReasonScope::Group)
    }

    /// Lists the reasons for which the function itself is needed, and so are its dependencies.
    pub(crate) fn needs(&self) -> Vec<UpReason> {
        let mut needs = self.uses.in_force(self.idle_timeout());
        if let Some(left) = self.pending_wake {
            needs.push(starts_group(Reason::RecentStart, ReasonTerm::Left(left)));
        }
        needs
    }

    fn add_reasons_of_member(&self, reasons: &mut Vec<UpReason>) {
        if self.keeps_group_up {
            let ongoing = reasons.partition_point(|need| need.term == ReasonTerm::InUse);
            reasons.insert(
                ongoing,
                starts_group(Reason::NotOff, ReasonTerm::Indefinite),
            );
        }

        // One started member starts the others, also if the gateway that began the wake has failed.
        if let Some(age) = self.since_start
            && let Some(left) = remaining(self.idle_timeout(), age)
        {
            reasons.push(starts_group(Reason::RecentStart, ReasonTerm::Left(left)));
        }

        // A member that has to run would wait for ever for a dependency that sleeps with the group.
        let has_to_run = self.replicas_min() > 0 || self.is_stranded();
        if has_to_run
            && self.replicas_requested == 0
            && let Some(blocker) = &self.blocked_by
            && blocker.kind == BlockerKind::Function
        {
            let reason = Reason::BlockedByDependency(blocker.clone());
            reasons.push(starts_group(reason, ReasonTerm::Indefinite));
        }
    }

    /// Returns the reason why the function does not sleep, however long it is idle.
    fn obstacle(&self) -> Option<UpReason> {
        let term = ReasonTerm::Indefinite;
        Some(match self.stay_up? {
            StayUp::SwitchBlocked => keeps_group(Reason::ServiceObstacle, term),
            StayUp::Unwakeable => keeps_workload(Reason::ServiceObstacle, term),
            StayUp::Harmful => keeps_workload(Reason::HarmfulStop, term),
        })
    }

    /// Lists the delays that still count.
    pub(crate) fn delays_in_force(&self) -> impl Iterator<Item = UpReason> {
        let patience = remaining(WORK_DELAY_MAX, self.work_delay.min(self.unused_for()));
        let limited = patience.map(ReasonTerm::AtMost);

        self.delays.iter().cloned().filter_map(move |reason| {
            Some(match reason {
                // A member that stays up anyway keeps only what it calls.
                Reason::Working(_) if self.stays_up_without_work() => return None,
                Reason::Working(_) => keeps_group(reason, limited?),
                // Each member has the Jobs of its group.
                Reason::RunningJob(_) => keeps_workload(reason, ReasonTerm::Indefinite),
                Reason::FailedRollout | Reason::StuckJob(_) => keeps_workload(reason, limited?),
                _ => keeps_group(reason, ReasonTerm::Indefinite),
            })
        })
    }

    fn stays_up_without_work(&self) -> bool {
        let keeps_pods = self.stay_up.is_some() || self.replicas_requested <= self.replicas_min();
        // A freeze interrupts work too.
        (keeps_pods && !self.can_freeze()) || self.workload.rollout == Rollout::Failed
    }

    /// Gives replicas one inactivity timeout after their start, or after this gateway first saw
    /// them.
    pub(crate) fn reason_of_new_replicas(&self) -> Option<UpReason> {
        // The function may have been called just before this gateway first saw it. A peer may know
        // its last call, but not its work.
        let wait = if self.uses.contains(&Reason::Call) {
            self.idle_timeout().min(FIRST_REPORT_WAIT)
        } else {
            self.idle_timeout()
        };
        if let Some(left) = remaining(wait, self.since_seen) {
            return Some(keeps_group(Reason::FoundRunning, ReasonTerm::Left(left)));
        }

        let left = self.grace?.left;
        Some(keeps_group(Reason::RecentStart, ReasonTerm::Left(left)))
    }

    /// Returns the autoscaler, the minimum or the freeze that keeps the replicas of an idle function.
    fn reason_of_settings(&self) -> Option<UpReason> {
        if let Some(autoscaler) = self.autoscaler
            && autoscaler.decides_zero()
        {
            let reason = Reason::Autoscaler(autoscaler.clone());
            return Some(keeps_workload(reason, ReasonTerm::Indefinite));
        }

        if let Some(setting) = self.keep_up.setting
            && self.keep_up.as_use().is_none()
        {
            let reason = Reason::KeptUp(setting);
            return Some(keeps_workload(reason, ReasonTerm::Indefinite));
        }

        let left = self.time_frozen()?;
        Some(keeps_workload(Reason::Frozen, ReasonTerm::Left(left)))
    }
}
