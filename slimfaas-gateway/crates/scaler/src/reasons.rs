//! Lists the reasons for which a workload is up. Pure.
//!
//! Each source of evidence adds a use or a delay to the input of a decision:
//!
//! - A use, such as a call or a rollout, starts replicas. It counts while it goes on, and for one
//!   inactivity timeout after its end.
//! - A delay, such as a busy pod or a silent node agent, only keeps the replicas that run.
//!
//! `decide::reasons` gives each its end. `decide` and `group` combine that list, and
//! `explain` words it.

use std::time::Duration;

use slimfaas_model::scaling::workload::{Rollout, WorkloadState};
use slimfaas_platform::clock::Tick;
use slimfaas_registry::decision::{Reason, ReasonEffect, ReasonScope, ReasonTerm, UpReason};
use slimfaas_registry::usage::Usage;

/// The end of a request is not reported to the scaler, so a busy function is checked again after
/// its inactivity timeout: it cannot be idle earlier. This bounds the interval for a timeout of
/// zero.
const BUSY_RECHECK_MIN: Duration = Duration::from_secs(1);

/// Interval at which a reason without a known end is checked, since no event reports that of some.
pub(crate) const KEEP_RECHECK: Duration = Duration::from_secs(5);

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

    pub(crate) fn append(&mut self, mut others: Self) {
        self.0.append(&mut others.0);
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
    delays.extend(workload.stuck_job.clone().map(Reason::StuckJob));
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

/// Returns the time since an event, or `None` if it has never happened.
pub(crate) fn age(event: Tick, now: Tick) -> Option<Duration> {
    if event == Tick::NEVER {
        return None;
    }
    Some(event.until(now))
}

/// Returns the rest of a period after `elapsed`, or `None` if it is over.
pub(crate) fn remaining(period: Duration, elapsed: Duration) -> Option<Duration> {
    period.checked_sub(elapsed).filter(|left| !left.is_zero())
}

pub(crate) fn starts_group(reason: Reason, term: ReasonTerm) -> UpReason {
    UpReason {
        effect: ReasonEffect::Start,
        ..keeps_group(reason, term)
    }
}

pub(crate) fn keeps_group(reason: Reason, term: ReasonTerm) -> UpReason {
    UpReason {
        scope: ReasonScope::Group,
        ..keeps_workload(reason, term)
    }
}

pub(crate) fn keeps_workload(reason: Reason, term: ReasonTerm) -> UpReason {
    UpReason {
        reason,
        effect: ReasonEffect::Keep,
        scope: ReasonScope::Workload,
        age: None,
        term,
    }
}
