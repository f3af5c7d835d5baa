//! Describes the state of a function and its reason in human-readable text. Pure.
//!
//! Reasons come from the scaler's own last decision, never from counts: a wrong reason is worse
//! than none. Times are ages, since the reader may live in another time zone. They are rounded, so
//! that a text changes at most every ten seconds.

mod queue;
mod reasons;
mod release;
mod summary;

use std::fmt;
use std::time::Duration;

use slimfaas_config::plural::counted;
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::monitor::MonitorRules;
use slimfaas_model::problem::Problem;
use slimfaas_model::scaling::freeze::{FrozenPods, MayFreeze};
use slimfaas_model::scaling::group::SleepAbility;
use slimfaas_model::scaling::schedule::{CalendarState, WakeMode};
use slimfaas_model::scaling::workload::Rollout;
use slimfaas_model::service::StopBlocker;
use slimfaas_model::spec::FunctionSpec;
pub use slimfaas_model::status::FunctionState;
use slimfaas_model::time::duration::millis;
use slimfaas_registry::decision::ReasonTerm;
use slimfaas_registry::view::Function;

pub use self::queue::QueueSummary;
pub use self::reasons::{
    ListedReason, ReadingTime, ReasonDetail, ReasonList, ReasonSummary, WAKE_UP, because,
    obstacle_behind, present_example,
};
pub use self::release::describe_release;
pub use self::summary::summarize;
use crate::decide::{Decision, Reason, ReplicaConflict};
use crate::demand::{DemandReason, DemandSummary};
use crate::depends::{Blocker, BlockerKind};

/// Duration from which a failure needs attention; shorter ones are part of many starts.
pub const ATTENTION_AFTER: Duration = Duration::from_secs(5);

/// Duration from which a start that is merely slow needs attention, unless its callers time out
/// earlier.
const SLOW_ATTENTION_AFTER: Duration = Duration::from_secs(60);

/// Duration from which the wait for a new node needs attention. Most arrive within three minutes.
const NODE_ATTENTION_AFTER: Duration = Duration::from_mins(5);

/// Explains [`Reason::AwaitsTurn`], for a function or a group.
pub const AWAITS_TURN: &str = "Awaits its turn, since schedules start a few workloads at a time.";

/// Times below this many seconds are described without a number.
const FEW_SECS: u64 = 10;

/// Annotations of a function start with this; other problems are hints that need no action.
const ANNOTATION: &str = "SlimFaas/";

/// The reason of each failure of a local process, whatever its cause.
const LOCAL_FAILURE: &str = "CrashLoopBackOff";

/// Maximum number of annotations whose problems one explanation quotes.
const PROBLEMS_MAX: usize = 2;

/// Maximum number of items that one sentence lists.
const LISTED_MAX: usize = 3;

/// The kind of problem for which a function needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Concern {
    /// A dependency does not exist.
    UnknownDependency,
    /// A replica takes long to become ready, and may still do so.
    SlowStart,
    /// An error keeps a replica from becoming ready.
    StartFailure,
    /// Another client reverts the replica count.
    ReplicaConflict,
    /// The orchestrator rejects scale requests.
    ScaleRejected,
    /// An idle function cannot sleep without a node agent.
    AgentMissing,
    /// Queued requests wait for their retry budget, or for room.
    QueueHeldBack,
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
    /// The function's name as an argument of `slimfaas`.
    pub name: &'a str,
    /// The function's parsed annotations.
    pub spec: &'a FunctionSpec,
    /// Problems with the function's configuration.
    pub problems: &'a [Problem],
    /// Replicas that the workload requests.
    pub replicas_requested: u32,
    /// Replicas that can serve.
    pub replicas_ready: u32,
    /// The function's own reasons to be up, if it has any.
    pub reasons: Option<ReasonSummary>,
    /// One of those reasons is a conflict that its owner has to resolve. It is not among `problems`.
    pub has_obstacle: bool,
    /// The state of the last release.
    pub rollout: Rollout,
    /// The effect of a request while the function sleeps.
    pub wake: NextWake,
    /// The scaler's last decision. `None`: this orchestrator does not scale, or the function is new.
    pub decision: Option<&'a Decision>,
    /// Time since the replicas last changed between none, starting and ready.
    pub unchanged_for: Option<Duration>,
    /// A dependency that does not exist, if the function sleeps. A decision names one only while a
    /// start waits for it.
    pub missing_dependency: Option<&'a Blocker>,
    /// The error with which the orchestrator refuses to scale the function.
    pub refused: Option<&'a str>,
    /// A scale-down waits for calls to end.
    pub is_draining: bool,
    /// The failure that keeps a pod from becoming ready.
    pub failure: Option<Failure<'a>>,
    /// The failure of an earlier start, in a sentence.
    pub last_failure: Option<&'a str>,
    /// The step that a start is waiting for.
    pub start_step: Option<&'static str>,
    /// Freeze state of the pods; `None` if freezing is not enabled.
    pub frozen: Option<FrozenPods>,
    /// The kubelet keeps connecting to the pods, which thaws frozen ones.
    pub has_recurring_probe: bool,
    /// The reason why the function's Services do not allow it to sleep.
    pub stop_blocker: Option<&'a StopBlocker>,
    /// Requests that wait for a replica or a slot.
    pub waiting: u32,
    /// State of the function's queue.
    pub queue: QueueSummary,
}

/// The effect of a request on a function or a group that sleeps on demand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NextWake {
    /// Its last start has failed, so the next one may too.
    pub has_failed: bool,
    /// Its namespace has NetworkPolicies, and a request that they reject does not wake it.
    has_policies: bool,
    /// The requests of listed monitors do not wake it.
    has_monitors: bool,
}

impl NextWake {
    /// Returns the effect of a request for this function.
    pub fn of(function: &Function) -> Self {
        Self {
            has_failed: function.live.start.progress().has_failed,
            has_policies: function.spec.wakes_on_service && function.workload.has_network_policies,
            has_monitors: function.spec.web.monitors != MonitorRules::default(),
        }
    }

    /// Returns the effect for a group, which has the limits of all its members.
    #[must_use]
    pub fn combine(self, other: Self) -> Self {
        Self {
            has_failed: self.has_failed || other.has_failed,
            has_policies: self.has_policies || other.has_policies,
            has_monitors: self.has_monitors || other.has_monitors,
        }
    }
}

impl fmt::Display for NextWake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.has_failed {
            return f.write_str("Its last start failed, and the next request tries again.");
        }

        let mut conditions = Vec::new();
        if self.has_policies {
            conditions.push("the NetworkPolicies admit");
        }
        if self.has_monitors {
            conditions.push("SlimFaas/NoWake does not list");
        }

        if conditions.is_empty() {
            f.write_str("Wakes on the next request.")
        } else {
            let conditions = conditions.join(" and ");
            write!(f, "Wakes on the next request that {conditions}.")
        }
    }
}

/// The reason why a pod has not become ready since the function was last ready.
#[derive(Clone, Copy, Debug)]
pub struct Failure<'a> {
    /// The orchestrator's explanation.
    pub cause: &'a StartFailure,
    /// Time since the failure began.
    pub lasts: Duration,
}

/// A problem that an operator has to solve.
struct Alert {
    concern: Concern,
    text: String,
}

impl Alert {
    fn new(concern: Concern, text: String) -> Self {
        Self { concern, text }
    }
}

/// Determines the state of a function and explains it.
pub fn explain(input: &ExplainInput<'_>) -> Explanation {
    let (state, text) = input.normal_state();
    let mut text = input.describe_dry_run().unwrap_or(text);
    if input.spec.group.is_none() {
        text += &describe_ability(input.ability());
    }
    text += &input.queue.describe_waits(input.name);
    let since = input.unchanged_for.map(|age| input.unix_millis_ago(age));
    let until = input
        .sleeps_in(state)
        .map(|delay| input.now.saturating_add(millis(delay)));
    let mut explanation = Explanation {
        state,
        concern: None,
        text,
        since,
        until,
    };

    // A problem overrides the state, which then dates from the start of the failure if there is
    // one.
    if let Some(alert) = input.alert(&explanation.text) {
        explanation.state = FunctionState::Attention;
        explanation.concern = Some(alert.concern);
        explanation.text = alert.text;
        if let Some(failure) = input.failure {
            explanation.since = Some(input.unix_millis_ago(failure.lasts));
        }
    }
    explanation
}

impl ExplainInput<'_> {
    fn unix_millis_ago(&self, age: Duration) -> u64 {
        self.now.saturating_sub(millis(age))
    }

    /// Returns the most urgent problem, if any. Only a minor one is followed by `state_text`.
    fn alert(&self, state_text: &str) -> Option<Alert> {
        if let Some(urgent) = self.urgent_alert() {
            let waits = self.queue.describe_waits(self.name);
            let text = format!("{}{}{waits}", urgent.text, self.and_waiting());
            return Some(Alert::new(urgent.concern, text));
        }

        let Some(minor) = self.minor_alert() else {
            let alert = Alert::new(Concern::Annotation, state_text.to_owned());
            return self.has_obstacle.then_some(alert);
        };
        let text = format!("{} {state_text}", minor.text);
        Some(Alert::new(minor.concern, text))
    }

    /// Explains why the function cannot have the replicas that it needs; `None` if it can.
    fn urgent_alert(&self) -> Option<Alert> {
        let awaited = self.reason().and_then(Reason::blocker);
        if let Some(blocker) = awaited.or(self.missing_dependency)
            && blocker.kind == BlockerKind::Unknown
        {
            let text = format!(
                "Cannot start: it depends on {blocker}, which does not exist. \
                 Check SlimFaas/DependsOn."
            );
            return Some(Alert::new(Concern::UnknownDependency, text));
        }

        if let Some(failure) = self.failure
            && failure.needs_attention(self.spec)
        {
            let text = self.failure_text(failure);
            return Some(Alert::new(failure.concern(), text));
        }

        if let Some(decision) = self.decision
            && let Some(conflict) = &decision.conflict
        {
            let text = describe_conflict(conflict);
            return Some(Alert::new(Concern::ReplicaConflict, text));
        }

        let refusal = self.refused?;
        let text = format!("Cannot be scaled: {}", sentence(refusal));
        Some(Alert::new(Concern::ScaleRejected, text))
    }

    fn failure_text(&self, failure: Failure<'_>) -> String {
        let requested = self.replicas_requested;
        let symptom = match self.replicas_ready {
            0 if failure.concern() == Concern::SlowStart => "Not ready".to_owned(),
            0 => "Cannot start".to_owned(),
            ready if ready >= requested => "A replica is not ready".to_owned(),
            ready => format!("Only {ready} of {requested} replicas ready"),
        };

        let since = span(failure.lasts);
        let text = format!("{symptom} for {since}: {}", failure.describe());

        // The message of a local process names its log already.
        let cause = failure.cause;
        if cause.severity == FailureSeverity::CrashLoop && cause.reason != LOCAL_FAILURE {
            return format!("{text} See `slimfaas logs {}`.", self.name);
        }
        text
    }

    /// Describes a less urgent action that an operator has to take.
    fn minor_alert(&self) -> Option<Alert> {
        // Without a pod, nothing else shows the failure.
        if self.rollout == Rollout::Failed && self.replicas_requested == 0 {
            let text = "Its last rollout has failed: release a working version.".to_owned();
            return Some(Alert::new(Concern::StartFailure, text));
        }

        if self.queue.is_held_back() {
            let text = "Its queue is held back.".to_owned();
            return Some(Alert::new(Concern::QueueHeldBack, text));
        }

        if self.queue.dead > 0 {
            let dead_letters = counted(self.queue.dead, "dead letter");
            let text = format!(
                "{dead_letters}, which `slimfaas queue dead-letters {}` lists: replay or delete.",
                self.name
            );
            return Some(Alert::new(Concern::DeadLetters, text));
        }

        if self.reason() == Some(&Reason::ServiceObstacle)
            && self.stop_blocker.is_some_and(StopBlocker::awaits_agent)
        {
            let text = "Check the node agents.".to_owned();
            return Some(Alert::new(Concern::AgentMissing, text));
        }

        let mut sentences = Vec::new();
        for problem in self.problems {
            if problem.key.starts_with(ANNOTATION) {
                let message = sentence(&problem.message);
                sentences.push(format!("Check {}: {message}", problem.key));
            }
        }
        if sentences.is_empty() {
            return None;
        }

        let omitted = sentences.len().saturating_sub(PROBLEMS_MAX);
        sentences.truncate(PROBLEMS_MAX);
        if omitted > 0 {
            sentences.push(format!("It has {}.", counted(omitted, "further problem")));
        }
        let text = sentences.join(" ");
        Some(Alert::new(Concern::Annotation, text))
    }

    /// Determines the state without regard to problems.
    fn normal_state(&self) -> (FunctionState, String) {
        if let Some(text) = self.before_scale_up().or_else(|| self.starting()) {
            return (FunctionState::Starting, text);
        }

        let frozen = self.frozen.as_ref().map_or(0, |pods| pods.frozen);
        if self.replicas_ready > 0 && frozen >= self.replicas_ready {
            (FunctionState::Asleep, self.frozen_text())
        } else if self.replicas_ready > 0 {
            let text = self.awake() + self.and_draining();
            (FunctionState::Awake, text)
        } else {
            (FunctionState::Asleep, self.asleep())
        }
    }

    fn ability(&self) -> SleepAbility {
        self.decision
            .map_or(SleepAbility::OnDemand, |decision| decision.ability)
    }

    fn reason(&self) -> Option<&Reason> {
        self.decision.map(|decision| &decision.reason)
    }

    /// Returns a suffix such as ` because it was called`, or nothing without a decision.
    fn and_because(&self) -> String {
        let Some(reason) = self.reason() else {
            return String::new();
        };

        // The end of a request causes no new decision, so the last one may name outdated traffic.
        match self
            .reasons
            .as_ref()
            .and_then(|reasons| reasons.cause.as_ref())
        {
            Some(cause) if reason.is_traffic() => format!(" because {cause}"),
            _ => format!(" because {}", because(reason, self.spec)),
        }
    }

    /// Describes a scale-up that has not been requested yet.
    fn before_scale_up(&self) -> Option<String> {
        let decision = self.decision?;
        let requested = self.replicas_requested;
        let wanted = decision.replicas;

        let text = match &decision.reason {
            Reason::BlockedByDependency(blocker) => {
                let waiting = self.and_waiting();
                match self.failure {
                    Some(failure) => {
                        let cause = sentence(&failure.cause.message);
                        format!("Waits for a dependency: {cause}{waiting}")
                    }
                    None => format!("Waits for {blocker}, which is not ready.{waiting}"),
                }
            }
            Reason::StartsAfterStop => {
                let waiting = self.and_waiting();
                format!(
                    "Starts once its old pods are gone, since it has an operator, the strategy \
                     Recreate or a claim that is not ReadWriteMany. If one outlasts its grace \
                     period, check its node and its finalizers.{waiting}"
                )
            }
            Reason::AwaitsTurn => AWAITS_TURN.to_owned(),
            Reason::Unschedulable => {
                let waiting = self.and_waiting();
                format!("Waits for a node with room for a new pod.{waiting}")
            }
            _ if wanted <= requested => return None,
            _ if requested == 0 => format!("About to start{}.", self.and_because()),
            _ => {
                let because = self.and_because();
                format!("About to get {wanted} replicas instead of {requested}{because}.")
            }
        };
        Some(text)
    }

    /// Describes requested replicas that are not ready yet.
    fn starting(&self) -> Option<String> {
        let requested = self.replicas_requested;
        let ready = self.replicas_ready;
        if ready >= requested {
            return None;
        }

        let text = if self.reason() == Some(&Reason::Replacement) {
            let because = self.and_because();
            let replicas = counted(requested, "replica");
            format!("{ready} of {replicas} in use{because}.")
        } else if ready > 0 {
            format!("{ready} of {requested} replicas are ready, the others start.")
        } else {
            self.cold_start()
        };
        Some(text)
    }

    fn cold_start(&self) -> String {
        let because = self.and_because();
        let begin = match self.unchanged_for {
            Some(age) => format!("Starting for {}{because}", span(age)),
            None => format!("Starting{because}"),
        };

        match (self.failure, self.start_step) {
            (Some(failure), _) => format!("{begin}. Not ready yet: {}", failure.describe()),
            (None, Some(step)) => format!("{begin}: {step}."),
            (None, None) => format!("{begin}."),
        }
    }

    fn describe_dry_run(&self) -> Option<String> {
        let decision = self.decision?;
        let planned = decision.dry_run.as_ref()?;
        let cause = because(&planned.reason, self.spec);

        Some(if self.replicas_requested == 0 {
            "Dry run: it has no replicas, and no request starts it.".to_owned()
        } else if planned.wants_replicas() {
            // The strongest reason may end long before the pods could stop.
            let mut reasons = planned.reasons.iter();
            let lasting = reasons.find(|up| up.term == ReasonTerm::Indefinite);
            let cause = lasting.map_or(cause, |up| because(&up.reason, self.spec));
            format!("Dry run: it would keep its pods because {cause}.")
        } else {
            format!("Dry run: it runs, but would be stopped because {cause}.")
        })
    }

    fn awake(&self) -> String {
        match self.calendar_text() {
            Some(text) if self.is_kept_awake() => text,
            Some(text) => format!("{} {text}", self.awake_by_use()),
            None => self.awake_by_use(),
        }
    }

    fn calendar_text(&self) -> Option<String> {
        let decision = self.decision?;
        describe_calendar(decision.calendar, self.name, self.now)
    }

    fn is_kept_awake(&self) -> bool {
        self.decision
            .is_some_and(|decision| decision.calendar.mode.keeps_awake())
    }

    fn awake_by_use(&self) -> String {
        if let Some(reasons) = &self.reasons
            && reasons.has_traffic
        {
            return reasons.text.clone();
        }
        let Some(decision) = self.decision else {
            return "Up. This gateway does not scale it.".to_owned();
        };
        if decision.may_freeze == MayFreeze::Yes && !self.has_obstacle {
            return "Not in use. Its pods are frozen as soon as they are quiet.".to_owned();
        }

        match &self.reasons {
            Some(reasons) => format!("{}{}", reasons.text, self.not_frozen()),
            None if decision.replicas < self.replicas_ready => {
                "Not needed any more; stops as soon as all gateways agree.".to_owned()
            }
            None => format!("Up{}.", self.and_because()),
        }
    }

    fn frozen_text(&self) -> String {
        let mut text =
            "Frozen with its memory. Answers the next request within milliseconds.".to_owned();
        if let Some(left) = self.reasons.as_ref().and_then(|reasons| reasons.stops_in) {
            text += &format!(" Stops in {} unless called.", span(left));
        }
        if self.has_recurring_probe {
            text += " Each readiness or liveness probe thaws it briefly, so its timers still fire.";
        }
        text
    }

    /// Explains why the pods will not be frozen although freezing is enabled.
    fn not_frozen(&self) -> String {
        match self.frozen.as_ref().and_then(FrozenPods::why_not) {
            Some(cause) => format!(" Its pods are not frozen when idle: {}", sentence(cause)),
            None => String::new(),
        }
    }

    fn asleep(&self) -> String {
        if let Some(Reason::StoppedByOwner | Reason::Paused) = self.reason() {
            let because = self.and_because();
            return format!("Stopped{because}. No request wakes it until you undo that.");
        }

        if self.reason() == Some(&Reason::StoppedByAutoscaler) {
            let because = self.and_because();
            return format!("Stopped{because}. Only that autoscaler starts it.");
        }

        if self.reason() == Some(&Reason::ScheduledOff)
            && let Some(text) = self.calendar_text()
        {
            return text + &self.and_start() + &self.and_waiting();
        }

        let begin = describe_sleep(self.unchanged_for);
        let is_on_demand = self.ability() == SleepAbility::OnDemand;
        match (&self.spec.group, self.last_failure) {
            (_, Some(cause)) if is_on_demand && self.wake.has_failed => {
                format!("{begin} {} The cause was: {cause}", self.wake)
            }
            (Some(group), _) => format!("{begin} Wakes with its group {group}."),
            (None, _) if is_on_demand => format!("{begin} {}", self.wake),
            (None, _) => begin,
        }
    }

    /// Time until the function sleeps unless it is called; `None`: it sleeps, or never does.
    fn sleeps_in(&self, state: FunctionState) -> Option<Duration> {
        let decision = self.decision?;
        if state != FunctionState::Awake || decision.dry_run.is_some() {
            return None;
        }
        self.reasons.as_ref()?.sleeps_in
    }

    fn and_start(&self) -> String {
        let Some(decision) = self.decision else {
            return String::new();
        };
        let start = describe_start(decision.calendar.mode, decision.ability, self.name);
        format!(" {start}")
    }

    fn and_draining(&self) -> &'static str {
        if self.is_draining {
            " A scale-down waits for calls to end."
        } else {
            ""
        }
    }

    /// Returns a suffix such as ` 4 requests wait.`, or nothing.
    fn and_waiting(&self) -> String {
        match u64::from(self.waiting) + self.queue.pending {
            0 => String::new(),
            1 => " 1 request waits.".to_owned(),
            waiting => format!(" {waiting} requests wait."),
        }
    }
}

impl Failure<'_> {
    fn concern(&self) -> Concern {
        if self.cause.severity <= FailureSeverity::Slow {
            Concern::SlowStart
        } else {
            Concern::StartFailure
        }
    }

    /// Returns whether a node is being started for the pod, and is not overdue.
    pub fn awaits_node(&self) -> bool {
        self.cause.severity == FailureSeverity::AwaitsNode && self.lasts < NODE_ATTENTION_AFTER
    }

    fn needs_attention(&self, spec: &FunctionSpec) -> bool {
        match self.cause.severity {
            FailureSeverity::AwaitsNode => !self.awaits_node(),
            FailureSeverity::Slow => {
                self.lasts >= SLOW_ATTENTION_AFTER.min(spec.sync_calls.http_timeout)
            }
            FailureSeverity::Delayed | FailureSeverity::CrashLoop | FailureSeverity::Broken => {
                self.lasts >= ATTENTION_AFTER
            }
        }
    }

    /// Describes the failure with the orchestrator's message; the text ends with a full stop.
    pub fn describe(&self) -> String {
        match &*self.cause.reason {
            LOCAL_FAILURE => sentence(&self.cause.message),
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
         Remove spec.replicas from its manifest, or see docs/guides/gitops.md.",
        conflict.replicas
    )
}

/// Returns a suffix with the times of the scheduled calls, if there are any. It omits their paths,
/// which may be secret.
pub fn describe_scheduled_calls(spec: &FunctionSpec) -> String {
    // A TCP function is sent no calls, which its problems say.
    if spec.durable.schedules.is_empty() || spec.is_tcp {
        return String::new();
    }

    let mut times = Vec::new();
    for call in &spec.durable.schedules {
        // The parser accepts line breaks between the fields, and any padding of the zone.
        let fields: Vec<&str> = call.schedule.split_whitespace().collect();
        let zone = match call.time_zone.as_deref().map(str::trim) {
            None | Some("") => "UTC",
            Some(zone) => zone,
        };
        times.push(format!("`{}` ({zone})", fields.join(" ")));
    }
    format!(" Scheduled calls: {}.", short_list(&times))
}

/// Joins the first few items, and counts the others: `a, b, c and 2 more`.
fn short_list(items: &[String]) -> String {
    let listed = items[..items.len().min(LISTED_MAX)].join(", ");
    match items.len().saturating_sub(LISTED_MAX) {
        0 => listed,
        others => format!("{listed} and {others} more"),
    }
}

/// Returns a suffix that names a limited ability, or nothing for the full one.
pub fn describe_ability(ability: SleepAbility) -> String {
    match ability {
        SleepAbility::Scheduled => format!(" It sleeps and wakes {ability}."),
        SleepAbility::OnDemand => String::new(),
    }
}

/// Describes the mode of the function or group `name` at `now`, in Unix milliseconds. Returns
/// `None` for the usual one.
pub fn describe_calendar(calendar: CalendarState, name: &str, now: u64) -> Option<String> {
    let rest = match calendar.until {
        Some(until) => {
            let until = u64::try_from(until.timestamp_millis()).unwrap_or(0);
            let left = Duration::from_millis(until.saturating_sub(now));
            format!(" for another {}", rest_of_period(left))
        }
        None => String::new(),
    };

    match calendar.mode {
        WakeMode::OnDemand => None,
        WakeMode::OnClick => Some(format!(
            "OnClick by its schedule{rest}, so a visit alone does not wake it."
        )),
        WakeMode::Off => Some(format!(
            "Off by its schedule{rest}, so no request wakes it."
        )),
        WakeMode::Awake => Some(format!("Awake by its schedule{rest}.")),
        WakeMode::Held => Some(format!(
            "Held awake{rest}; `slimfaas sleep {name}` ends the hold."
        )),
    }
}

/// Says how to start the stopped function or group `name`, which is off by its schedule. Only one
/// that wakes on demand is sure to have a page.
pub fn describe_start(mode: WakeMode, ability: SleepAbility, name: &str) -> String {
    if mode == WakeMode::OnClick && ability == SleepAbility::OnDemand {
        format!("To start it, press the button on its page, or run `slimfaas wake {name}`.")
    } else {
        format!("To start it, run `slimfaas wake {name}`.")
    }
}

/// Formats a time that follows "another": `40 s`, or to the nearest minute, as in `2 h 59 min`.
fn rest_of_period(time: Duration) -> String {
    let total_minutes = match time.as_secs() {
        0..FEW_SECS => return "few seconds".to_owned(),
        FEW_SECS..60 => return span(time),
        secs => (secs + 30) / 60,
    };
    match (total_minutes / 60, total_minutes % 60) {
        (0, minutes) => format!("{minutes} min"),
        (hours, 0) => format!("{hours} h"),
        (hours, minutes) => format!("{hours} h {minutes} min"),
    }
}

/// Describes the demand rule's recommendation as a clause that can stand alone or follow "because".
pub fn demanded(demand: &DemandSummary) -> String {
    let rate = call_rate(demand.calls_per_minute);
    let slots = demand.slots_per_replica;
    let load = match demand.call_millis.map(call_duration) {
        Some(duration) => {
            format!("it gets {rate} of {duration}, and a replica serves {slots} at once")
        }
        None => format!(
            "it gets {rate} of unknown duration, and a replica is expected to serve {slots} at once"
        ),
    };

    match demand.reason {
        DemandReason::Load => load,
        DemandReason::Waiting => format!("{load}; more, because requests wait"),
        DemandReason::Unfinished => format!("{load}; more, because of unfinished calls"),
        DemandReason::Starting => format!("{load}; not more, because enough are starting"),
        DemandReason::Hold => format!("{load}; it needed more in the last minutes"),
        DemandReason::Bounds => format!("{load}; within the limits of its annotations"),
    }
}

fn call_rate(calls_per_minute: u32) -> String {
    if calls_per_minute >= 60 {
        format!("{} requests/s", calls_per_minute / 60)
    } else {
        format!("{calls_per_minute} requests/min")
    }
}

/// Formats a duration, rounded down: `250 ms`, `1.5 s`, `12 s`.
fn call_duration(call_millis: u32) -> String {
    match call_millis {
        0..1000 => format!("{call_millis} ms"),
        1000..10_000 => format!("{}.{} s", call_millis / 1000, call_millis / 100 % 10),
        _ => format!("{} s", call_millis / 1000),
    }
}

/// Describes pods whose grace period ends after the time `left`, and the ways to shorten it.
pub fn describe_drain(left: Duration) -> String {
    format!(
        "Stopping: its pods have not exited since SIGTERM, and are killed in {}. If they ignore \
         that signal, set a short terminationGracePeriodSeconds and no SlimFaas/DrainSeconds. \
         `kubectl delete pod --force` ends this wait, but not the processes.",
        at_most(left)
    )
}

/// Formats an upper bound, rounded up to minutes: `at most 10 min`.
pub fn at_most(time: Duration) -> String {
    format!("at most {} min", time.as_secs().div_ceil(60).max(1))
}

/// Describes a sleep whose length may be known: `Just fell asleep.`, `Asleep for 11 min.`
pub fn describe_sleep(length: Option<Duration>) -> String {
    match length {
        None => "Asleep.".to_owned(),
        Some(time) if time.as_secs() < FEW_SECS => "Just fell asleep.".to_owned(),
        Some(time) => format!("Asleep for {}.", span(time)),
    }
}

/// Formats an age or a remaining time, rounded down: `40 s`, `11 min`, `3 h`, `5 days`.
pub fn span(time: Duration) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    match time.as_secs() {
        0..FEW_SECS => "a few seconds".to_owned(),
        secs @ FEW_SECS..MINUTE => format!("{} s", secs / 10 * 10),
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

/// Capitalizes the first letter of `text`.
pub fn capitalized(text: &str) -> String {
    let mut rest = text.chars();
    rest.next().map_or(String::new(), |first| {
        first.to_uppercase().chain(rest).collect()
    })
}

/// Terminates `text` with exactly one full stop, unless it is a question.
fn sentence(text: &str) -> String {
    let text = text.trim_end_matches(['.', '\n', ' ']);
    if text.ends_with('?') {
        return text.to_owned();
    }
    format!("{text}.")
}

#[cfg(test)]
mod tests;
