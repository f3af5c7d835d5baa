//! Words the reasons for which a function or a group is up. `slimfaas why`, the status, the
//! history, Events and the report all take their sentences from here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::plural::counted;
use slimfaas_model::agent::{BUSY_CPUS, WORK_DELAY_MAX, WorkKind};
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::keep_up::KeepUpSetting;
use slimfaas_model::plan::{Conflict, PreventedStop};
use slimfaas_model::scaling::schedule::WakeMode;
use slimfaas_model::spec::{Dependency, FunctionSpec, Pause};
use slimfaas_platform::clock::Tick;
use slimfaas_registry::decision::{
    Decision, Reason, ReasonEffect, ReasonScope, ReasonTerm, UpReason,
};
use slimfaas_registry::view::Function;

use super::release::{describe_release, is_recovering};
use super::{at_most, demanded, exactly, sentence, span};
use crate::reasons::{Uses, remaining};

/// The request in the example of a wake without a call, as by `slimfaas wake`.
pub const WAKE_UP: &str = "a wake-up";

const ALL_STAY_UP: &str = "All its members have to stay up, even when it is not in use.";

/// Describes `reason` as a clause that can follow "because".
pub fn because(reason: &Reason, spec: &FunctionSpec) -> String {
    clause(reason, spec, "it")
}

/// Describes the `reason` of a workload, for which `it` is the word.
fn clause(reason: &Reason, spec: &FunctionSpec, it: &str) -> String {
    match reason {
        Reason::WaitingRequests => format!("a request waits for {it}"),
        Reason::Busy => format!("{it} has requests in flight"),
        Reason::DirectConnections => format!("{it} has direct connections"),
        Reason::ServiceObstacle | Reason::NotOff => format!("{it} cannot sleep when idle"),
        Reason::Call => format!("{it} was called"),
        Reason::KeptUp(setting) => describe_setting(*setting, spec),
        Reason::ScheduledOff => format!("{it} is in an Off or OnClick period"),
        Reason::Working(WorkKind::Cpu) => format!("{it} needs more than {BUSY_CPUS} CPU"),
        Reason::Working(WorkKind::Process) => {
            format!("{it} runs a process that `kubectl exec` or `kubectl debug` has left behind")
        }
        Reason::Working(WorkKind::Unobserved) => {
            format!("{it} has too many processes to tell whether `kubectl exec` has left one")
        }
        Reason::FinishingCalls => format!("{it} still runs queued calls"),
        Reason::DependentWaiting(other) => format!("{other} depends on {it} and is in use"),
        Reason::DependentCalled(other) => format!("{other} depends on {it} and was called"),
        Reason::DependentUp(other) => format!("{other} depends on {it} and is still up"),
        Reason::AnyCalled => format!("{it} wakes with any function, and one was called"),
        Reason::NeverCalled | Reason::FoundRunning => format!("{it} has had no request yet"),
        Reason::Idle => format!("{it} is not in use"),
        Reason::SleepRequested => format!("an operator asked {it} to sleep"),
        Reason::RecentStart => format!("{it} was woken or scaled up recently"),
        Reason::Frozen => format!("{it} is not in use and is frozen"),
        Reason::BlockedByDependency(blocker) => format!("{blocker} is not ready"),
        Reason::StartsAfterStop => format!("{it} waits for its old pods to terminate"),
        Reason::AwaitsTurn => format!("{it} awaits its turn among scheduled starts"),
        Reason::Unschedulable => "no node has room for another pod".to_owned(),
        Reason::Demand(demand) => demanded(demand),
        Reason::Autoscaler(autoscaler) => format!("{autoscaler} scales {it}"),
        Reason::Triggers => format!("the triggers of SlimFaas/Scale ask for {it}"),
        Reason::Replacement => {
            "a frozen pod that did not answer or get its requests back is replaced".to_owned()
        }
        Reason::DryRun => format!("{it} is in a dry run"),
        Reason::Paused => "SlimFaas/Paused is Stopped".to_owned(),
        Reason::StoppedByOwner => format!("the owner has scaled {it} to zero"),
        Reason::StoppedByAutoscaler => format!("an autoscaler such as KEDA keeps {it} at zero"),
        Reason::Rollout => format!("{it} has a new pod template"),
        Reason::FailedRollout => format!("{it} has a failed rollout"),
        Reason::HarmfulStop => format!("{it} is not safe to stop"),
        Reason::UnknownConnections => {
            format!("{it} had direct connections, and the agent of its node has stopped reporting")
        }
        Reason::MemberWaiting(member) => format!("{} of its group is needed", member.name),
        Reason::MemberUp(member) => format!("{} keeps its group awake", member.name),
        Reason::StopsAfter(member) => format!(
            "{it} stops only after the last pod of {} is gone (callers stop first, members with a \
             claim last)",
            member.name
        ),
        Reason::RunningJob(job) | Reason::DailyJob(job) => format!("the Job {job} is unfinished"),
        Reason::StuckJob(job) => format!("the Job {job} is unfinished, and has no running pod"),
        Reason::CalledForJobOrHold(_) => format!("a running Job or a held group has called {it}"),
    }
}

fn describe_setting(setting: KeepUpSetting, spec: &FunctionSpec) -> String {
    match setting {
        KeepUpSetting::Minimum => format!("SlimFaas/ReplicasMin is {}", spec.replicas_min),
        KeepUpSetting::ScheduledMinimum => {
            "SlimFaas/Schedule sets a minimum of replicas at this time".to_owned()
        }
        KeepUpSetting::WakeUp => "its schedule woke it".to_owned(),
        KeepUpSetting::AwakePeriod => "SlimFaas/Schedule keeps it awake".to_owned(),
        KeepUpSetting::Hold => {
            "it is held awake, by `slimfaas wake` or a visitor's button".to_owned()
        }
        KeepUpSetting::Pause => "SlimFaas/Paused is Up".to_owned(),
    }
}

/// Returns the conflict that is behind a function's `reason`, if that is an obstacle.
pub fn obstacle_behind<'a>(function: &'a Function, reason: &Reason) -> Option<&'a Conflict> {
    let find = |stop| {
        let mut conflicts = function.plan.conflicts.iter();
        conflicts.find(|conflict| conflict.prevented_stop() == Some(stop))
    };
    match reason {
        Reason::HarmfulStop => find(PreventedStop::Any),
        Reason::ServiceObstacle | Reason::NotOff => {
            find(PreventedStop::WhenIdle).or_else(|| find(PreventedStop::Any))
        }
        _ => None,
    }
}

/// The facts that a text may contain, the fewest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReasonDetail {
    /// Neither times nor traffic, so that the text stays true until the state changes.
    Lasting,
    /// Times, counts, and the callers of the same namespace. Events have these, and every user of
    /// the namespace can read them.
    Callers,
    /// Also the paths of requests and the callers of other namespaces.
    Requests,
}

/// The moment at which reasons are read, on both clocks.
#[derive(Clone, Copy)]
pub struct ReadingTime {
    /// The time on the monotonic clock.
    pub tick: Tick,
    /// The time on the wall clock, in Unix milliseconds.
    pub unix_millis: u64,
}

impl ReadingTime {
    /// Returns the time for which an example has been in its state.
    pub fn age_of(self, example: &UseExample) -> Duration {
        Duration::from_millis(self.unix_millis.saturating_sub(example.at))
    }
}

/// The subject of a [`ReasonList`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListSubject {
    /// One function or member, which sentences call "it".
    Workload,
    /// A group, whose members are named.
    Group,
}

/// One reason, with the workload that has it.
pub struct ListedReason<'a> {
    /// The function or member.
    pub function: &'a Function,
    /// The reason, whose times count from the creation of its list.
    pub up: UpReason,
    subject: ListSubject,
    now: ReadingTime,
}

/// The reasons for which a function or a group is up at this moment, the strongest first.
pub struct ReasonList<'a> {
    entries: Vec<ListedReason<'a>>,
    /// The subject is a group in which the end of the inactivity timeout would stop no member.
    has_only_staying_members: bool,
    /// The period that ends the present time on demand.
    next_period: Option<NextPeriod>,
}

/// A period of a schedule that has not begun yet.
#[derive(Clone, Copy)]
struct NextPeriod {
    mode: WakeMode,
    begins_in: Duration,
}

impl NextPeriod {
    /// Returns the period that follows the mode `OnDemand` by the function's own schedule.
    fn of(function: &Function, now: ReadingTime) -> Option<Self> {
        let calendar = function.live.planned().calendar;
        if calendar.mode != WakeMode::OnDemand {
            return None;
        }

        let begin = calendar.until?;
        let begin_millis = u64::try_from(begin.timestamp_millis()).ok()?;
        Some(Self {
            mode: function.spec.schedule.as_ref()?.mode_at(begin)?,
            begins_in: Duration::from_millis(begin_millis.saturating_sub(now.unix_millis)),
        })
    }

    /// Describes the period, unless the inactivity timeout goes on during it.
    fn describe(self) -> Option<String> {
        let (mode, effect) = match self.mode {
            WakeMode::Off => ("Off", "stops it even if it is called"),
            WakeMode::OnClick => ("OnClick", "stops it even if it is called"),
            WakeMode::Awake => ("Awake", "keeps it up"),
            WakeMode::OnDemand | WakeMode::Held => return None,
        };
        let time = span(self.begins_in);
        Some(format!(
            "In {time}, its schedule changes to {mode}, which {effect}."
        ))
    }
}

/// A [`ReasonList`] in words.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReasonSummary {
    /// The strongest reason and what follows it, in sentences.
    pub text: String,
    /// The strongest reason as a clause that can follow "because". A lasting text has none.
    pub cause: Option<String>,
    /// Time until the last reason ends, unless a call comes first.
    pub sleeps_in: Option<Duration>,
    /// Time until frozen pods are stopped, unless a call comes first.
    pub stops_in: Option<Duration>,
    /// Clients use it at this moment.
    pub has_traffic: bool,
}

impl<'a> ReasonList<'a> {
    /// Lists the reasons that a function or a member itself has.
    pub fn of_function(function: &'a Function, now: ReadingTime) -> Self {
        let mut list = Self::of([function], ListSubject::Workload, now);

        // Such a reason keeps no replica that the minimum would not keep.
        let minimum = function.live.planned().keep_up.replicas;
        if function.spec.group.is_none() && minimum > 0 && function.replicas_requested <= minimum {
            list.entries
                .retain(|entry| !matches!(entry.up.term, ReasonTerm::Left(_)));
        }
        list
    }

    /// Lists the reasons of all `members`. Those that concern the whole group come first.
    pub fn of_group(members: &'a [Arc<Function>], now: ReadingTime) -> Self {
        let mut list = Self::of(members.iter().map(AsRef::as_ref), ListSubject::Group, now);
        let staying = staying_members(members);
        list.has_only_staying_members = members
            .iter()
            .filter(|member| !member.workload.is_stopped_by_owner)
            .all(|member| staying.contains(&*member.id.name));
        list
    }

    fn of(
        functions: impl IntoIterator<Item = &'a Function>,
        subject: ListSubject,
        now: ReadingTime,
    ) -> Self {
        let mut entries = Vec::new();
        let mut periods = Vec::new();
        for function in functions {
            periods.extend(NextPeriod::of(function, now));
            for up in present_reasons(function, now.tick) {
                entries.push(ListedReason {
                    function,
                    up,
                    subject,
                    now,
                });
            }
        }

        entries.sort_by_key(|entry| {
            let up = &entry.up;
            let rank = match (up.effect, up.term) {
                (_, ReasonTerm::InUse) if up.reason.is_traffic() => 0,
                (_, ReasonTerm::InUse) => 1,
                (ReasonEffect::Start, ReasonTerm::Indefinite) => 2,
                (ReasonEffect::Start, _) => 3,
                (ReasonEffect::Keep, _) => 4,
            };
            (!entry.keeps_all_up(), rank, up.age.unwrap_or(Duration::MAX))
        });
        Self {
            entries,
            has_only_staying_members: false,
            // In a group, the mode that keeps it up for longest applies.
            next_period: periods.into_iter().max_by_key(|period| period.mode),
        }
    }

    /// Returns the reasons, the strongest first.
    pub fn entries(&self) -> &[ListedReason<'a>] {
        &self.entries
    }

    /// Returns the reasons that keep all of the subject up, and not only one member.
    pub fn deciding(&self) -> impl Iterator<Item = &ListedReason<'a>> {
        self.entries.iter().filter(|entry| entry.keeps_all_up())
    }

    /// Words the list. Returns `None` if no reason keeps all of the subject up.
    pub fn summarize(&self, detail: ReasonDetail) -> Option<ReasonSummary> {
        let first = self.deciding().next()?;
        let decision = first.function.live.planned();
        let lasting = self.deciding().find(|entry| entry.outlasts_timeout());

        // The timeout of a member is that of its group.
        let is_member = first.subject == ListSubject::Workload && decision.group.is_some();
        let may_sleep = !is_member && !self.has_broken_member() && !self.has_only_staying_members;
        let time_left = match lasting {
            None if may_sleep => self.time_left(),
            _ => None,
        };
        let earlier_period = self
            .next_period
            .filter(|period| Some(period.begins_in) < time_left);
        let sleeps_in = match earlier_period {
            Some(period) if period.mode.is_off() => Some(period.begins_in),
            Some(period) if period.mode.keeps_awake() => None,
            _ => time_left,
        };

        let mut cause = None;
        let text = if detail == ReasonDetail::Lasting {
            self.describe_lasting(&decision)
        } else {
            cause = Some(first.clause());
            let mut sentences = vec![first.describe(detail)];
            sentences.extend(lasting.map(|entry| entry.describe(detail)));
            sentences.dedup();
            let end = earlier_period
                .and_then(NextPeriod::describe)
                .or_else(|| sleeps_in.map(|left| first.describe_end(&decision, left)));
            sentences.extend(end);
            if self.has_only_staying_members {
                sentences.push(ALL_STAY_UP.to_owned());
            }
            sentences.join(" ")
        };
        Some(ReasonSummary {
            text,
            cause,
            sleeps_in,
            stops_in: self.time_frozen(),
            has_traffic: first.up.term == ReasonTerm::InUse && first.up.reason.is_traffic(),
        })
    }

    /// Words a reason that keeps one member up for a limited time, while its group may sleep.
    pub fn describe_member_delay(&self, detail: ReasonDetail) -> Option<String> {
        for entry in self.entries.iter().filter(|entry| entry.stays_up_alone()) {
            if let ReasonTerm::AtMost(left) = entry.up.term {
                let limit = match detail {
                    ReasonDetail::Lasting => at_most(WORK_DELAY_MAX),
                    ReasonDetail::Callers | ReasonDetail::Requests => at_most(left),
                };
                let clause = entry.clause();
                let repair = entry.repair().unwrap_or_default();
                return Some(format!(
                    "A member stays up for {limit}, because {clause}.{repair}"
                ));
            }
        }
        None
    }

    fn has_broken_member(&self) -> bool {
        self.entries.iter().any(|entry| entry.repair().is_some())
    }

    /// Returns the time until the inactivity timeout ends, if it runs.
    fn time_left(&self) -> Option<Duration> {
        let mut longest = None;
        for entry in self.deciding() {
            match entry.up.term {
                ReasonTerm::InUse => return None,
                ReasonTerm::Left(left) if entry.up.reason != Reason::Frozen => {
                    longest = longest.max(Some(entry.limit_to_timeout(left)));
                }
                ReasonTerm::Left(_) | ReasonTerm::AtMost(_) | ReasonTerm::Indefinite => {}
            }
        }
        longest
    }

    fn time_frozen(&self) -> Option<Duration> {
        self.deciding().find_map(|entry| match entry.up.term {
            ReasonTerm::Left(left) if entry.up.reason == Reason::Frozen => Some(left),
            _ => None,
        })
    }

    fn describe_lasting(&self, decision: &Decision) -> String {
        // Work goes along with most requests, and so is named only once it delays the stop.
        let is_idle = self.time_left().is_none()
            && self
                .deciding()
                .all(|entry| entry.up.term != ReasonTerm::InUse);
        let lasting = self.deciding().find(|entry| match entry.up.term {
            ReasonTerm::Indefinite => true,
            ReasonTerm::InUse => !entry.up.reason.is_traffic(),
            ReasonTerm::AtMost(_) => is_idle,
            ReasonTerm::Left(_) => false,
        });

        match lasting {
            Some(entry) => entry.describe(ReasonDetail::Lasting),
            None if self.has_only_staying_members => ALL_STAY_UP.to_owned(),
            None => format!(
                "Sleeps after {} without use.",
                exactly(decision.idle_timeout)
            ),
        }
    }
}

/// Names the members that are neither stopped nor frozen when their group is not in use: those
/// with a reason of their own, and all that these call, since callers stop first.
fn staying_members(members: &[Arc<Function>]) -> BTreeSet<&str> {
    let mut unvisited: Vec<&str> = members
        .iter()
        .filter(|member| stays_up_when_idle(member))
        .map(|member| &*member.id.name)
        .collect();
    if unvisited.is_empty() {
        return BTreeSet::new();
    }

    let mut callees = BTreeMap::<String, Vec<&str>>::new();
    for member in members {
        for dependency in &member.spec.depends_on {
            if let Dependency::Workload(name) = dependency {
                let caller = member.id.name.to_string();
                callees.entry(caller).or_default().push(name);
            }
        }
        for caller in member.live.direct.remembered_members() {
            callees.entry(caller).or_default().push(&member.id.name);
        }
    }

    let waiting: BTreeSet<&str> = members
        .iter()
        .filter(|member| waits_for_callers(member))
        .map(|member| &*member.id.name)
        .collect();
    let mut staying = BTreeSet::new();
    while let Some(name) = unvisited.pop() {
        if staying.insert(name) {
            let called = callees.remove(name).unwrap_or_default();
            unvisited.extend(called.into_iter().filter(|callee| waiting.contains(callee)));
        }
    }
    staying
}

/// Returns whether a member keeps running for as long as one of its callers does.
fn waits_for_callers(member: &Function) -> bool {
    member.replicas_requested > 0
        && !member.plan.sleep.freezes
        && member.spec.pause != Some(Pause::Stopped)
}

/// Returns whether a member has a reason of its own to run when its group is not in use.
fn stays_up_when_idle(member: &Function) -> bool {
    let keeps_pods = |up: &UpReason| {
        up.term == ReasonTerm::Indefinite
            && matches!(up.reason, Reason::HarmfulStop | Reason::KeptUp(_))
    };
    !member.plan.sleep.freezes && member.live.planned().reasons.iter().any(keeps_pods)
}

/// Returns the reasons of the function's last decision, as they are at `now`. Calls to a function
/// that is up cause no decision, so its traffic is read anew.
fn present_reasons(function: &Function, now: Tick) -> Vec<UpReason> {
    let decision = function.live.planned();
    let usage = function.usage(now);

    let mut reasons = Vec::new();
    if !decision.ignores_traffic() && !function.is_kept_stopped() {
        reasons = Uses::of_traffic(&usage, now).in_force(decision.idle_timeout);
    }

    // `slimfaas sleep` may have ended the timeout of a call that the decision knew.
    let counts_call = decision.reasons.iter().any(|up| up.reason == Reason::Call);
    if !counts_call && usage.calls.last_call <= decision.at {
        reasons.retain(|up| up.reason != Reason::Call);
    }

    let elapsed = decision.at.until(now);
    for up in decision.reasons.iter().filter(|up| !up.reason.is_traffic()) {
        // The scaler decides again when the last reason has ended.
        let term = match up.term {
            ReasonTerm::Left(left) => remaining(left, elapsed).map(ReasonTerm::Left),
            ReasonTerm::AtMost(left) => remaining(left, elapsed).map(ReasonTerm::AtMost),
            ReasonTerm::InUse | ReasonTerm::Indefinite => Some(up.term),
        };
        reasons.extend(term.map(|term| UpReason {
            term,
            age: up.age.map(|age| age.saturating_add(elapsed)),
            ..up.clone()
        }));
    }
    reasons
}

/// Returns the request or connection that best explains the traffic of a function, if any counts.
pub fn present_example(function: &Function, now: ReadingTime) -> Option<UseExample> {
    let live = &function.live;
    let timeout = live.planned().idle_timeout;

    let direct = live.direct.example(&function.pods, now.tick);
    let all = live.examples.overall().into_iter().chain(direct);
    all.filter(|example| example.state == UseState::Open || now.age_of(example) < timeout)
        .max_by_key(UseExample::relevance)
}

impl ListedReason<'_> {
    fn keeps_all_up(&self) -> bool {
        // Each member has the Jobs of its group.
        self.subject == ListSubject::Workload
            || self.up.scope == ReasonScope::Group
            || self.up.reason.job().is_some()
    }

    /// Returns whether the member keeps its pods while the rest of its group sleeps.
    pub fn stays_up_alone(&self) -> bool {
        let lasts = matches!(self.up.term, ReasonTerm::Indefinite | ReasonTerm::AtMost(_));
        lasts && !self.keeps_all_up()
    }

    /// Returns whether the reason prevents the sleep that the inactivity timeout would bring.
    fn outlasts_timeout(&self) -> bool {
        let is_setting = matches!(self.up.reason, Reason::KeptUp(_));
        (self.up.term == ReasonTerm::Indefinite && !is_setting) || self.repair().is_some()
    }

    /// Returns the next step for what is broken, as a sentence after a space.
    fn repair(&self) -> Option<String> {
        let namespace = &self.function.id.namespace;
        match &self.up.reason {
            Reason::FailedRollout if is_recovering(self.function) => {
                Some(" Its pods are ready, and only have to stay so for a few seconds.".to_owned())
            }
            Reason::FailedRollout => Some(" Release a working version, or roll back.".to_owned()),
            Reason::StuckJob(job) => Some(format!(
                " Fix or delete it; `kubectl describe pods -n {namespace} -l job-name={job}` has \
                 the cause."
            )),
            _ => None,
        }
    }

    /// The grace period of a start includes its deadline, which no longer applies once a replica is
    /// ready, although the next decision may come later.
    fn limit_to_timeout(&self, left: Duration) -> Duration {
        if self.function.replicas_routable() == 0 {
            return left;
        }
        left.min(self.function.live.planned().idle_timeout)
    }

    fn name(&self) -> &str {
        match self.subject {
            ListSubject::Workload => "it",
            ListSubject::Group => &self.function.id.name,
        }
    }

    /// Describes the reason as a clause that can follow "because".
    pub fn clause(&self) -> String {
        let text = clause(&self.up.reason, &self.function.spec, self.name());
        match self.up.reason {
            Reason::KeptUp(KeepUpSetting::Minimum) if self.subject == ListSubject::Group => {
                format!("{text} for {}", self.name())
            }
            Reason::Call if self.is_wake_up() => format!("{} got {WAKE_UP}", self.name()),
            Reason::FailedRollout if is_recovering(self.function) => {
                format!("{} is recovering from a failed rollout", self.name())
            }
            _ => text,
        }
    }

    /// Returns whether a text may name a `caller`, which is `namespace/name` if it is a workload.
    fn may_name(&self, caller: &str, detail: ReasonDetail) -> bool {
        let is_foreign = caller
            .split_once('/')
            .is_some_and(|(namespace, _)| namespace != &*self.function.id.namespace);
        match detail {
            ReasonDetail::Lasting => false,
            ReasonDetail::Callers => !caller.is_empty() && !is_foreign,
            ReasonDetail::Requests => !caller.is_empty(),
        }
    }

    fn is_wake_up(&self) -> bool {
        let example = present_example(self.function, self.now);
        example.is_some_and(|example| example.request == WAKE_UP)
    }

    /// Describes the obstacle behind the reason with its remedy, if there is one.
    pub fn obstacle(&self) -> Option<String> {
        if let Some(conflict) = obstacle_behind(self.function, &self.up.reason) {
            return Some(conflict.to_string());
        }
        if !matches!(self.up.reason, Reason::ServiceObstacle | Reason::NotOff) {
            return None;
        }
        Some(self.function.services.stop_blocker.as_ref()?.to_string())
    }

    /// Describes the reason in sentences.
    pub fn describe(&self, detail: ReasonDetail) -> String {
        let clause = self.clause();
        if let Some(obstacle) = self.obstacle() {
            return format!("{}: {}", self.begin(&clause), sentence(&obstacle));
        }

        let [up, stays] = if self.function.spec.run_mode.is_dry() {
            ["Would be up", "Would stay up"]
        } else {
            ["Up", "Stays up"]
        };
        match (&self.up.reason, self.up.term) {
            (Reason::Call, _) => self.describe_last_call(detail),
            (reason, _) if reason.is_traffic() => self.describe_traffic(detail),
            (Reason::CalledForJobOrHold(caller), _)
                if self.may_name(&caller.to_string(), detail) =>
            {
                format!("{up} because {clause}. The caller is {caller}.")
            }
            (Reason::FoundRunning | Reason::NeverCalled, _) => "No request yet.".to_owned(),
            (Reason::KeptUp(KeepUpSetting::Minimum), _) => format!("Always up: {clause}."),
            // The explanation of a single workload names those pods, whatever its first reason is.
            (Reason::Rollout, ReasonTerm::InUse) if self.subject == ListSubject::Group => {
                format!("{up} because {clause}.{}", describe_release(self.function))
            }
            (_, ReasonTerm::AtMost(left)) if detail > ReasonDetail::Lasting => {
                let repair = self.repair().unwrap_or_default();
                format!("{stays} for {}, because {clause}.{repair}", at_most(left))
            }
            (_, ReasonTerm::AtMost(_) | ReasonTerm::Indefinite) => {
                format!("{stays} because {clause}.")
            }
            (_, ReasonTerm::InUse | ReasonTerm::Left(_)) => format!("{up} because {clause}."),
        }
    }

    /// Begins a sentence with a `clause` whose subject is the workload. A name keeps its case.
    fn begin(&self, clause: &str) -> String {
        match self.subject {
            ListSubject::Workload => super::capitalized(clause),
            ListSubject::Group => clause.to_owned(),
        }
    }

    fn describe_end(&self, decision: &Decision, left: Duration) -> String {
        let end = match decision.keep_up.replicas {
            _ if self.function.spec.run_mode.is_dry() => "Would sleep".to_owned(),
            min @ 1.. if self.subject == ListSubject::Workload => {
                format!("Goes back to {}", counted(min, "replica"))
            }
            _ => "Sleeps".to_owned(),
        };

        let left = span(left);
        if decision.ignores_traffic() {
            format!("{end} in {left}.")
        } else {
            format!("{end} in {left} unless called.")
        }
    }

    fn describe_last_call(&self, detail: ReasonDetail) -> String {
        let age = span(self.up.age.unwrap_or_default());
        if self.is_wake_up() {
            return format!("{} {age} ago.", self.begin(&self.clause()));
        }

        let (request, caller) = present_example(self.function, self.now)
            .map(|example| (example.request, example.caller))
            .unwrap_or_default();
        let mut text = format!("Last request {age} ago");

        let has_request = detail == ReasonDetail::Requests && !request.is_empty();
        if has_request {
            text += &format!(": {request}");
        }
        if self.subject == ListSubject::Group {
            let comma = if has_request { "" } else { "," };
            text += &format!("{comma} to {}", self.name());
        }
        if self.may_name(&caller, detail) {
            text += &format!(", by {caller}");
        }
        text + "."
    }

    fn describe_traffic(&self, detail: ReasonDetail) -> String {
        let (state, mut amount) = count_traffic(self.function, self.now.tick);
        let callers = self.function.direct_connections().callers;
        if self.up.reason == Reason::DirectConnections {
            let mut named = callers.clone();
            named.retain(|caller| self.may_name(caller, detail));
            if !named.is_empty() {
                amount += &format!(", from {}", named.join(", "));
            }
        }

        let mut text = match self.subject {
            ListSubject::Workload => format!("{}: {amount}.", super::capitalized(state)),
            ListSubject::Group => format!("{} is {state}: {amount}.", self.name()),
        };

        if detail == ReasonDetail::Requests
            && let Some(example) = present_example(self.function, self.now)
            && example.state == UseState::Open
        {
            let age = span(self.now.age_of(&example));
            text += &format!(
                " Open for {age}: {}. Sleep waits until it ends or is closed.",
                example.client()
            );

            // A sample has only a caller that was known at once, whereas a wake's record waits for it.
            if example.request.is_empty()
                && example.caller.is_empty()
                && let Some(waking) = self.function.live.waking_request_around(example.at)
            {
                text += &format!(" It was woken by {}.", waking.text());
            }
        }

        if self.up.reason == Reason::DirectConnections
            && callers.iter().any(|caller| may_be_istio_proxy(caller))
        {
            text += " Istio keeps idle connections for an hour, unless a DestinationRule sets \
                     idleTimeout.";
        }
        text
    }
}

/// Returns a word for the present traffic of a function, and its amount.
fn count_traffic(function: &Function, now: Tick) -> (&'static str, String) {
    let usage = function.usage(now);
    let in_flight = usage.calls.in_flight;

    let example = function.live.examples.overall();
    let is_relayed = example
        .is_some_and(|example| example.state == UseState::Open && example.request.is_empty());
    if in_flight > 0 && is_relayed {
        let connections = counted(in_flight, "relayed connection");
        return ("in use", format!("{connections} open"));
    }

    if in_flight > 0 {
        let requests = counted(in_flight, "request");
        let amount = match usage.calls.waiting {
            0 => format!("{requests} in flight"),
            1 => format!("{requests} in flight, 1 more waits for a slot"),
            waiting => format!("{requests} in flight, {waiting} more wait for a slot"),
        };
        return ("busy", amount);
    }

    if usage.direct.open == 0 {
        let requests = counted(usage.waiting(), "request");
        return ("in use", format!("{requests} not finished yet"));
    }
    let connections = counted(usage.direct.open, "direct connection");
    ("in use", format!("{connections} open"))
}

/// Guesses from a caller's `namespace/name` whether it is a gateway or a waypoint of Istio.
fn may_be_istio_proxy(caller: &str) -> bool {
    let mut words = caller.split(['/', '-']);
    words.any(|word| matches!(word, "istio" | "waypoint"))
}

#[cfg(test)]
mod tests;
