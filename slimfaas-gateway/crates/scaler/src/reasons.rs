//! Lists the reasons for which a workload is up. Pure.
//!
//! Each source of evidence adds a use or a delay to the input of a decision:
//!
//! - A use, such as a call or a rollout, starts replicas. It counts while it goes on, and for one
//!   inactivity timeout after its end.
//! - A delay, such as a busy pod or a silent node agent, only keeps the replicas that run.
//!
//! [`ScaleInput::reasons`] gives each its end. `decide` and `group` combine that list, and
//! `explain` words it.

use std::time::Duration;

use slimfaas_model::agent::WORK_DELAY_MAX;
use slimfaas_model::scaling::workload::{Rollout, WorkloadState};
use slimfaas_platform::clock::Tick;
use slimfaas_registry::decision::{Reason, ReasonEffect, ReasonScope, ReasonTerm, UpReason};
use slimfaas_registry::usage::Usage;

use crate::decide::{ScaleInput, StayUp};
use crate::depends::BlockerKind;
use crate::input::age;

/// The end of a request is not reported to the scaler, so a busy function is checked again after
/// its inactivity timeout: it cannot be idle earlier. This bounds the interval for a timeout of
/// zero.
const BUSY_RECHECK_MIN: Duration = Duration::from_secs(1);

/// Interval at which a reason without a known end is checked, since no event reports that of some.
pub(crate) const KEEP_RECHECK: Duration = Duration::from_secs(5);

/// Time that node agents get to find a new gateway, and to report busy pods to it.
const FIRST_REPORT_WAIT: Duration = Duration::from_secs(15);

/// The uses of one function. Among those of the same age, the first one added is named.
#[derive(Clone, Debug, Default)]
pub(crate) struct Uses(Vec<Use>);

#[derive(Clone, Debug)]
struct Use {
    reason: Reason,
    /// Time since its end; `None` while it goes on.
    age: Option<Duration>,
}

impl Uses {
    /// Returns the uses by clients, on all gateways and nodes.
    pub(crate) fn of_traffic(usage: &Usage, now: Tick) -> Self {
        let mut uses = Self::default();
        if usage.waiting() > 0 {
            uses.add_ongoing(Reason::WaitingRequests);
        }
        if usage.calls.in_flight > 0 {
            uses.add_ongoing(Reason::Busy);
        }
        if usage.direct.open > 0 {
            uses.add_ongoing(Reason::DirectConnections);
        }
        uses.add_ended(Reason::Call, age(usage.calls.last_call, now));
        uses
    }

    pub(crate) fn add_ongoing(&mut self, reason: Reason) {
        self.0.push(Use { reason, age: None });
    }

    /// Adds a use that has ended `age` ago; `None`: it has never happened.
    pub(crate) fn add_ended(&mut self, reason: Reason, age: Option<Duration>) {
        if age.is_some() {
            self.0.push(Use { reason, age });
        }
    }

    pub(crate) fn contains(&self, reason: &Reason) -> bool {
        self.0.iter().any(|entry| entry.reason == *reason)
    }

    /// Returns the uses whose reason `matches`.
    pub(crate) fn only(&self, matches: impl Fn(&Reason) -> bool) -> Self {
        let kept = self.0.iter().filter(|entry| matches(&entry.reason));
        Self(kept.cloned().collect())
    }

    pub(crate) fn is_ongoing(&self) -> bool {
        self.0.iter().any(|entry| entry.age.is_none())
    }

    /// Returns the time since the latest use that has ended.
    pub(crate) fn since_latest(&self) -> Option<Duration> {
        self.0.iter().filter_map(|entry| entry.age).min()
    }

    pub(crate) fn ages_mut(&mut self) -> impl Iterator<Item = &mut Duration> {
        self.0.iter_mut().filter_map(|entry| entry.age.as_mut())
    }

    /// Returns the uses that still count under an inactivity `timeout`, the latest first.
    pub(crate) fn in_force(&self, timeout: Duration) -> Vec<UpReason> {
        let mut reasons = Vec::new();
        for Use { reason, age } in &self.0 {
            let term = match age {
                None => Some(ReasonTerm::InUse),
                Some(age) => remaining(timeout, *age).map(ReasonTerm::Left),
            };
            reasons.extend(term.map(|term| UpReason {
                age: *age,
                ..starts_group(reason.clone(), term)
            }));
        }

        reasons.sort_by_key(|reason| reason.age);
        reasons
    }
}

/// Returns the delays that follow from the rollout of a workload, and from the Jobs of its group.
pub(crate) fn delays_of_workload(workload: &WorkloadState) -> Vec<Reason> {
    let mut delays = Vec::new();
    if workload.rollout == Rollout::Failed {
        delays.push(Reason::FailedRollout);
    }
    delays.extend(workload.running_job.clone().map(Reason::RunningJob));
    delays
}

/// Returns the time for which a reason holds unless an event ends it.
pub(crate) fn holds_for(reason: &UpReason, idle_timeout: Duration) -> Duration {
    match reason.term {
        ReasonTerm::InUse => idle_timeout.max(BUSY_RECHECK_MIN),
        ReasonTerm::Left(time) => time,
        ReasonTerm::AtMost(_) | ReasonTerm::Indefinite => KEEP_RECHECK,
    }
}

/// Returns the rest of a period after `elapsed`, or `None` if it is over.
pub(crate) fn remaining(period: Duration, elapsed: Duration) -> Option<Duration> {
    period.checked_sub(elapsed).filter(|left| !left.is_zero())
}

fn starts_group(reason: Reason, term: ReasonTerm) -> UpReason {
    UpReason {
        effect: ReasonEffect::Start,
        ..keeps_group(reason, term)
    }
}

fn keeps_group(reason: Reason, term: ReasonTerm) -> UpReason {
    UpReason {
        scope: ReasonScope::Group,
        ..keeps_workload(reason, term)
    }
}

fn keeps_workload(reason: Reason, term: ReasonTerm) -> UpReason {
    UpReason {
        reason,
        effect: ReasonEffect::Keep,
        scope: ReasonScope::Workload,
        age: None,
        term,
    }
}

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
                Reason::FailedRollout | Reason::RunningJob(_) => {
                    keeps_workload(reason, ReasonTerm::Indefinite)
                }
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
