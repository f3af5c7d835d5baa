//! Describes the state of a function and its reason in human-readable text. Pure.
//!
//! Reasons come from the scaler's own last decision, never from counts: a wrong reason is worse
//! than none. Times are ages, since the reader may live in another time zone. They are rounded, so
//! that a text changes at most every ten seconds.

use std::fmt::Write;
use std::time::Duration;

use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::freeze::{FrozenPods, MayFreeze};
use slimfaas_model::problem::Problem;
use slimfaas_model::service::DirectConnections;
use slimfaas_model::spec::FunctionSpec;
pub use slimfaas_model::status::FunctionState;

use crate::decide::{Decision, Reason, ReplicaConflict};
use crate::demand::{DemandReason, DemandSummary};
use crate::depends::{Blocker, BlockerKind};

/// Duration from which a failure needs attention; shorter ones are part of many starts.
pub const ATTENTION_AFTER: Duration = Duration::from_secs(5);

/// Duration from which a start that is merely slow needs attention, unless its callers time out
/// earlier.
const SLOW_ATTENTION_AFTER: Duration = Duration::from_secs(60);

/// Annotations of a function start with this; other problems are hints that need no action.
const ANNOTATION: &str = "SlimFaas/";

/// The kind of problem for which a function needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Concern {
    /// A dependency does not exist.
    UnknownDependency,
    /// A replica does not become ready.
    StartFailure,
    /// Another client reverts the replica count.
    ReplicaConflict,
    /// The cluster rejects scale requests.
    ScaleRejected,
    /// Queued requests have failed.
    DeadLetters,
    /// An annotation is invalid or missing.
    Annotation,
}

/// The state of a function with its explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The current state.
    pub state: FunctionState,
    /// The most urgent problem, if the state is [`FunctionState::Attention`].
    pub concern: Option<Concern>,
    /// The explanation, in one or two sentences.
    pub text: String,
    /// Start of the state, in Unix milliseconds; `None`: before this gateway started.
    pub since: Option<u64>,
    /// Time at which the function sleeps unless it is called, in Unix milliseconds.
    pub until: Option<u64>,
}

/// The input of [`explain`]: one function at one moment.
#[derive(Clone, Debug)]
pub struct ExplainInput<'a> {
    /// Current time, in Unix milliseconds.
    pub now: u64,
    /// The function's parsed annotations.
    pub spec: &'a FunctionSpec,
    /// Problems with the function's configuration.
    pub problems: &'a [Problem],
    /// Replicas that the workload requests.
    pub replicas_requested: u32,
    /// Replicas that can serve.
    pub replicas_ready: u32,
    /// The scaler's last decision, and its age. `None`: this cluster does not scale, or the
    /// function is new.
    pub decision: Option<(&'a Decision, Duration)>,
    /// Time since the replicas last changed between none, starting and ready.
    pub unchanged_for: Option<Duration>,
    /// Another client than a gateway has requested the present replicas.
    pub scaled_by_others: bool,
    /// The error with which the cluster refuses to scale the function.
    pub refused: Option<&'a str>,
    /// The failure that keeps a pod from becoming ready.
    pub failure: Option<Failure<'a>>,
    /// The step that a start is waiting for.
    pub start_step: Option<&'static str>,
    /// The most recent call, if there was one.
    pub last_call: Option<LastCall<'a>>,
    /// Freeze state of the pods; `None` if freezing is not enabled.
    pub frozen: Option<FrozenPods>,
    /// Requests that replicas are serving.
    pub in_flight: u32,
    /// Connections that bypass the gateways.
    pub direct: DirectConnections,
    /// The reason why the function's Services do not allow it to sleep.
    pub service_obstacle: Option<&'a str>,
    /// Requests that wait for a replica or a slot.
    pub waiting: u32,
    /// State of the function's queue.
    pub queue: QueueSummary,
}

/// The reason why a pod has not become ready since the function was last ready.
#[derive(Clone, Copy, Debug)]
pub struct Failure<'a> {
    /// The cluster's explanation.
    pub cause: &'a StartFailure,
    /// Time since the failure began.
    pub lasts: Duration,
}

/// The most recent call of a function.
#[derive(Clone, Copy, Debug)]
pub struct LastCall<'a> {
    /// Time since the call.
    pub age: Duration,
    /// Name of the caller; `None`: unknown, or outside the cluster.
    pub by: Option<&'a str>,
}

/// The state of a function's queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueSummary {
    /// Queued requests that are still to be delivered.
    pub pending: u64,
    /// Number of dead letters.
    pub dead: u64,
    /// Delivery is paused.
    pub paused: bool,
}

/// Determines the state of a function and explains it.
pub fn explain(function: &ExplainInput<'_>) -> Explanation {
    let (state, text) = function.usual();
    // With a less urgent problem, the normal state is still of interest.
    let to_do = || {
        function
            .to_do()
            .map(|(concern, to_do)| (concern, format!("{to_do} {text}")))
    };
    let (state, concern, text) = match function.urgent().or_else(to_do) {
        Some((concern, text)) => (FunctionState::Attention, Some(concern), text),
        None => (state, None, text),
    };
    let failure = function
        .failure
        .filter(|_| state == FunctionState::Attention);
    let since = failure
        .map(|failure| failure.lasts)
        .or(function.unchanged_for);
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Explanation {
        state,
        concern,
        text,
        since: since.map(|age| function.now.saturating_sub(millis(age))),
        until: function
            .sleeps_in()
            .map(|left| function.now.saturating_add(millis(left))),
    }
}

impl ExplainInput<'_> {
    /// Explains why the function cannot have the replicas that it needs.
    fn urgent(&self) -> Option<(Concern, String)> {
        if let Some(Reason::BlockedByDependency(
            blocker @ Blocker {
                kind: BlockerKind::Unknown,
                ..
            },
        )) = self.reason()
        {
            let text = format!(
                "Cannot start: it depends on {blocker}, which does not exist. Check SlimFaas/DependsOn."
            );
            return Some((Concern::UnknownDependency, text + &self.and_waiting()));
        }
        if let Some(failure) = self
            .failure
            .filter(|failure| failure.needs_attention(self.spec))
        {
            let since = span(failure.lasts);
            let begin = match self.replicas_ready {
                0 if failure.cause.severity == FailureSeverity::Slow => {
                    format!("Not ready for {since}")
                }
                0 => format!("Cannot start for {since}"),
                ready if ready >= self.replicas_requested => {
                    format!("A replica is not ready for {since}")
                }
                ready => format!(
                    "Only {ready} of {} replicas ready for {since}",
                    self.replicas_requested
                ),
            };
            return Some((
                Concern::StartFailure,
                format!("{begin}: {}{}", failure.describe(), self.and_waiting()),
            ));
        }
        if let Some(conflict) = self
            .decision
            .and_then(|(decision, _)| decision.conflict.as_ref())
        {
            return Some((
                Concern::ReplicaConflict,
                describe_conflict(conflict) + &self.and_waiting(),
            ));
        }
        let refused = self.refused?;
        Some((
            Concern::ScaleRejected,
            format!(
                "Cannot be scaled: {}{}",
                sentence(refused),
                self.and_waiting()
            ),
        ))
    }

    /// Describes a less urgent action that an operator has to take.
    fn to_do(&self) -> Option<(Concern, String)> {
        if self.queue.dead > 0 {
            let (count, s) = (self.queue.dead, plural(self.queue.dead));
            return Some((
                Concern::DeadLetters,
                format!("{count} dead letter{s}: replay or delete."),
            ));
        }
        let problem = self
            .problems
            .iter()
            .find(|problem| problem.key.starts_with(ANNOTATION))?;
        Some((
            Concern::Annotation,
            format!("Check {}: {}", problem.key, sentence(&problem.message)),
        ))
    }

    fn usual(&self) -> (FunctionState, String) {
        if let Some(text) = self.starting() {
            return (FunctionState::Starting, text);
        }
        let frozen = self.frozen.as_ref().map_or(0, |pods| pods.frozen);
        if self.replicas_ready > 0 && frozen >= self.replicas_ready {
            (FunctionState::Asleep, self.frozen_text())
        } else if self.replicas_ready > 0 {
            (FunctionState::Awake, self.awake())
        } else {
            (FunctionState::Asleep, self.asleep())
        }
    }

    fn reason(&self) -> Option<&Reason> {
        self.decision.map(|(decision, _)| &decision.reason)
    }

    fn starting(&self) -> Option<String> {
        let (requested, ready) = (self.replicas_requested, self.replicas_ready);
        let wanted = self
            .decision
            .map_or(requested, |(decision, _)| decision.replicas);
        match self.reason() {
            Some(Reason::BlockedByDependency(blocker)) => {
                return Some(format!(
                    "Waits for {blocker}, which is not ready.{}",
                    self.and_waiting()
                ));
            }
            Some(Reason::Unschedulable) => {
                return Some(format!(
                    "Waits for a node with room for a new pod.{}",
                    self.and_waiting()
                ));
            }
            _ => {}
        }
        let because = || match self.reason() {
            Some(reason) => format!(" because {}", because(reason, self.spec)),
            None => String::new(),
        };
        if wanted > requested {
            return Some(match requested {
                0 => format!("About to start{}.", because()),
                _ => format!(
                    "About to get {wanted} replicas instead of {requested}{}.",
                    because()
                ),
            });
        }
        if ready >= requested {
            return None;
        }
        if self.reason() == Some(&Reason::Replacement) {
            return Some(format!(
                "{ready} of {requested} replicas are in use{}.",
                because()
            ));
        }
        if ready > 0 {
            return Some(format!(
                "{ready} of {requested} replicas are ready, the others start."
            ));
        }
        let since = self
            .unchanged_for
            .map_or(String::new(), |since| format!(" for {}", span(since)));
        if let Some(failure) = self.failure {
            return Some(format!(
                "Starting{since}{}: {}",
                because(),
                failure.describe()
            ));
        }
        let step = self
            .start_step
            .map_or(String::new(), |step| format!(": {step}"));
        Some(format!("Starting{since}{}{step}.", because()))
    }

    fn awake(&self) -> String {
        if self.in_flight > 0 {
            let waiting = match self.waiting {
                0 => String::new(),
                waiting => format!(", {waiting} more wait for a slot"),
            };
            return format!(
                "Busy: {} in flight{waiting}.",
                requests(self.in_flight.into())
            );
        }
        let Some((decision, age)) = self.decision else {
            return "Up. This gateway does not scale it.".to_owned();
        };
        if self.direct.is_unknown {
            return "Up because it had direct connections, and the agent of its node has stopped reporting.".to_owned();
        }
        if let open @ 1.. = self.direct.open {
            let from = if self.direct.callers.is_empty() {
                ""
            } else {
                ", from "
            };
            return format!(
                "In use: {open} direct connection{} open{from}{}.",
                plural(open.into()),
                self.direct.callers.join(", ")
            );
        }
        if let (Reason::ServiceObstacle, Some(obstacle)) = (&decision.reason, self.service_obstacle)
        {
            return format!(
                "Not in use, but stays up, since callers of its Services could be refused: {}",
                sentence(obstacle)
            );
        }
        if decision.may_freeze == MayFreeze::Yes {
            return "Not in use. Its pods are frozen as soon as they are quiet.".to_owned();
        }
        if decision.replicas < self.replicas_ready && decision.needed_for.is_none() {
            return "Not needed any more; stops as soon as all gateways agree.".to_owned();
        }
        if let Reason::Autoscaler(autoscaler) = &decision.reason {
            return format!("Up for as long as {autoscaler} wants.");
        }
        if decision.reason == Reason::Triggers && decision.needed_for.is_none() {
            return "Up because of its triggers (SlimFaas/Scale).".to_owned();
        }
        let Some(sleeps_in) = self.sleeps_in() else {
            let begin = if decision.scheduled_min.is_some() {
                "Up"
            } else {
                "Always up"
            };
            return format!(
                "{begin}: {}.{}",
                because(&Reason::ReplicasMin, self.spec),
                self.not_frozen()
            );
        };
        let mut text = match &decision.reason {
            // A later call replaces the reason, since it would be the next one's.
            _ if self.last_call.is_some_and(|call| call.age <= age) => self.called(),
            Reason::WaitingRequests | Reason::Busy | Reason::DirectConnections | Reason::Call => {
                self.called()
            }
            Reason::Schedule => "Up because its schedule woke it.".to_owned(),
            Reason::DependentWaiting(function) => {
                return format!("Up because {function} depends on it and is in use.");
            }
            Reason::DependentCalled(function) => {
                format!("Up because {function} depends on it and was called.")
            }
            Reason::AnyCalled => {
                "Up because some function was called, and it wakes with any.".to_owned()
            }
            Reason::NeverCalled => "Up because it has not been called yet.".to_owned(),
            Reason::ExpectedCall => "Up because a request usually comes at this time.".to_owned(),
            Reason::FoundRunning => {
                "Was up when this gateway discovered it; no request since then.".to_owned()
            }
            reason => format!("Up: {}.", because(reason, self.spec)),
        };
        let end = match decision.scheduled_min.unwrap_or(self.spec.replicas_min) {
            0 => "Sleeps".to_owned(),
            min => format!("Goes back to {min} replica{}", plural(min.into())),
        };
        // Writing to a string cannot fail.
        write!(
            text,
            " {end} in {} unless called.{}",
            span(sleeps_in),
            self.not_frozen()
        )
        .ok();
        text
    }

    fn frozen_text(&self) -> String {
        let begin = "Frozen with its memory. Answers the next request within milliseconds.";
        match self
            .decision
            .and_then(|(decision, age)| Some(decision.frozen_for?.saturating_sub(age)))
        {
            Some(left) => format!("{begin} Stops in {} unless called.", span(left)),
            None => begin.to_owned(),
        }
    }

    /// Explains why the pods will not be frozen although freezing is enabled.
    fn not_frozen(&self) -> String {
        match self.frozen.as_ref().and_then(FrozenPods::why_not) {
            Some(obstacle) => format!(" Its pods are not frozen when idle: {}", sentence(obstacle)),
            None => String::new(),
        }
    }

    fn called(&self) -> String {
        match self.last_call {
            Some(LastCall {
                age,
                by: Some(caller),
            }) => format!("Last request {} ago, by {caller}.", span(age)),
            Some(LastCall { age, by: None }) => format!("Last request {} ago.", span(age)),
            None => "Was called.".to_owned(),
        }
    }

    fn asleep(&self) -> String {
        let begin = match (self.unchanged_for.map(span), self.decision) {
            (Some(since), _) if self.scaled_by_others => {
                format!("Stopped by another client {since} ago.")
            }
            (Some(since), Some((decision, _))) if self.last_call.is_some() => {
                format!(
                    "Asleep for {since}, after {} without a request.",
                    exactly(decision.idle_timeout)
                )
            }
            (Some(since), _) => format!("Asleep for {since}."),
            (None, _) => "Asleep.".to_owned(),
        };
        if self.queue.paused && self.queue.pending > 0 {
            return format!(
                "{begin} {} wait: the queue is paused.",
                queued_requests(self.queue.pending)
            );
        }
        format!("{begin} Wakes on the next request.")
    }

    /// Time until the function sleeps unless it is called; `None`: it sleeps, or never does.
    fn sleeps_in(&self) -> Option<Duration> {
        let (decision, age) = self.decision?;
        if self.replicas_requested <= decision.scheduled_min.unwrap_or(self.spec.replicas_min) {
            return None;
        }
        let mut needed_for = decision.needed_for?.saturating_sub(age);
        // A decision made during a start includes the deadline for readiness, and is replaced only
        // after readiness.
        if self.replicas_ready >= self.replicas_requested && decision.reason != Reason::ExpectedCall
        {
            needed_for = needed_for.min(decision.idle_timeout);
        }
        // Calls to a function that is up cause no decision, and prolong the last one.
        let since_call = if self.in_flight > 0 || self.direct.is_in_use() {
            Some(Duration::ZERO)
        } else {
            self.last_call.map(|call| call.age)
        };
        let by_call = since_call.and_then(|since| decision.idle_timeout.checked_sub(since));
        Some(needed_for.max(by_call.unwrap_or_default()))
    }

    /// Returns a suffix such as ` 4 requests wait.`, or nothing.
    fn and_waiting(&self) -> String {
        let waiting = u64::from(self.waiting)
            + if self.queue.paused {
                0
            } else {
                self.queue.pending
            };
        match waiting {
            0 => String::new(),
            1 => " 1 request waits.".to_owned(),
            waiting => format!(" {waiting} requests wait."),
        }
    }
}

impl Failure<'_> {
    fn needs_attention(&self, spec: &FunctionSpec) -> bool {
        match self.cause.severity {
            FailureSeverity::Slow => {
                self.lasts >= SLOW_ATTENTION_AFTER.min(spec.sync_calls.http_timeout)
            }
            FailureSeverity::Delayed | FailureSeverity::Broken => self.lasts >= ATTENTION_AFTER,
        }
    }

    /// Describes the failure with the cluster's message; the text ends with a full stop.
    pub fn describe(&self) -> String {
        match &*self.cause.reason {
            // Local processes have this reason whatever the cause.
            "CrashLoopBackOff" => sentence(&self.cause.message),
            _ => sentence(&self.cause.to_string()),
        }
    }
}

/// Describes a conflict and its remedy.
fn describe_conflict(conflict: &ReplicaConflict) -> String {
    let manager = match &conflict.manager {
        Some(name) => format!(" (field manager {name})"),
        None => String::new(),
    };
    format!(
        "Another client{manager} keeps resetting its replicas to {}, so the gateway backs off. \
         With Flux or Helm, remove spec.replicas from the manifest. With Argo CD, do the same, or \
         add /spec/replicas to ignoreDifferences and set RespectIgnoreDifferences=true.",
        conflict.replicas
    )
}

/// Describes `reason` as a clause that can follow "because".
pub fn because(reason: &Reason, spec: &FunctionSpec) -> String {
    match reason {
        Reason::WaitingRequests => "a request waits for it".to_owned(),
        Reason::Busy => "it has requests in flight".to_owned(),
        Reason::DirectConnections => "it has direct connections".to_owned(),
        Reason::ServiceObstacle => "its Services cannot be switched to the gateway".to_owned(),
        Reason::Call => "it was called".to_owned(),
        Reason::Schedule => "its schedule wakes it".to_owned(),
        Reason::DependentWaiting(function) => format!("{function} depends on it and is needed"),
        Reason::DependentCalled(function) => format!("{function} depends on it and was called"),
        Reason::AnyCalled => "it wakes with any function".to_owned(),
        Reason::NeverCalled => "it has not been called yet".to_owned(),
        Reason::FoundRunning => "it was up when this gateway discovered it".to_owned(),
        Reason::Idle => "it is not in use".to_owned(),
        Reason::RecentStart => "it was woken or scaled up recently".to_owned(),
        Reason::ReplicasMin if spec.minimums().any(|(idle, _)| idle != spec.replicas_min) => {
            "it has a minimum of replicas at this time of day".to_owned()
        }
        Reason::ReplicasMin => format!("SlimFaas/ReplicasMin is {}", spec.replicas_min),
        Reason::Frozen => "it is not in use and is frozen".to_owned(),
        Reason::BlockedByDependency(blocker) => format!("{blocker} is not ready"),
        Reason::Unschedulable => "no node has room for another pod".to_owned(),
        Reason::Demand(demand) => demanded(demand),
        Reason::Autoscaler(autoscaler) => format!("{autoscaler} sets its replicas"),
        Reason::Triggers => "its triggers ask for it".to_owned(),
        Reason::Replacement => {
            "a thawed pod that did not get its requests back is replaced".to_owned()
        }
        Reason::ExpectedCall => "a request usually comes at this time".to_owned(),
    }
}

/// Describes the demand rule's recommendation as a clause that can stand alone or follow "because".
pub fn demanded(demand: &DemandSummary) -> String {
    let DemandSummary {
        reason,
        calls_per_minute,
        call_millis,
        slots_per_replica,
    } = *demand;
    let rate = if calls_per_minute >= 60 {
        format!("{} requests/s", calls_per_minute / 60)
    } else {
        format!("{calls_per_minute} requests/min")
    };
    let duration = match call_millis {
        0..1000 => format!("{call_millis} ms"),
        1000..10_000 => format!("{}.{} s", call_millis / 1000, call_millis / 100 % 10),
        _ => format!("{} s", call_millis / 1000),
    };
    let load =
        format!("it gets {rate} of {duration}, and a replica serves {slots_per_replica} at once");
    match reason {
        DemandReason::Load => load,
        DemandReason::Waiting => format!("{load}; more, because requests wait"),
        DemandReason::Starting => format!("{load}; not more, because enough are starting"),
        DemandReason::Hold => format!("{load}; it needed more in the last minutes"),
        DemandReason::Bounds => format!("{load}; within the limits of its annotations"),
    }
}

/// Formats an age or a remaining time, rounded down: `40 s`, `11 min`, `3 h`, `5 days`.
pub fn span(time: Duration) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    match time.as_secs() {
        0..10 => "a few seconds".to_owned(),
        secs @ 10..MINUTE => format!("{} s", secs / 10 * 10),
        secs @ MINUTE..HOUR => format!("{} min", secs / MINUTE),
        secs if secs < 48 * HOUR => format!("{} h", secs / HOUR),
        secs => format!("{} days", secs / (24 * HOUR)),
    }
}

/// Formats a configured time without rounding: `90 s`, `5 min`, `2 h`.
pub(crate) fn exactly(time: Duration) -> String {
    match time.as_secs() {
        secs if secs > 0 && secs % 3600 == 0 => format!("{} h", secs / 3600),
        secs if secs > 0 && secs % 60 == 0 => format!("{} min", secs / 60),
        secs => format!("{secs} s"),
    }
}

fn requests(count: u64) -> String {
    format!("{count} request{}", plural(count))
}

fn queued_requests(count: u64) -> String {
    format!("{count} queued request{}", plural(count))
}

fn plural(count: u64) -> &'static str {
    if count == 1 { "" } else { "s" }
}

/// Capitalizes the first letter of `text`.
pub fn capitalized(text: &str) -> String {
    let mut rest = text.chars();
    rest.next().map_or(String::new(), |first| {
        first.to_uppercase().chain(rest).collect()
    })
}

/// Terminates `text` with exactly one full stop.
fn sentence(text: &str) -> String {
    let text = text.trim_end_matches(['.', '\n', ' ']);
    format!("{text}.")
}

#[cfg(test)]
mod tests;
