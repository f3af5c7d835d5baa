//! Keeps the state of one function between two decisions, and builds the input of the next one.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use slimfaas_model::function::FunctionId;
use slimfaas_model::keep_up::{KeepUp, KeepUpSetting};
use slimfaas_model::plan::ScaleToZero;
use slimfaas_model::scaling::autoscaler::Autoscaler;
use slimfaas_model::scaling::group::{ForcedStop, SleepAbility};
use slimfaas_model::scaling::schedule::{CalendarState, WakeMode};
use slimfaas_model::scaling::wish::is_hold_in_force;
use slimfaas_model::scaling::workload::{RecordedSleep, Rollout, WakeStep};
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::clock::{Instant, Tick};
use slimfaas_registry::decision::ReasonEffect;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::usage::Usage;
use slimfaas_registry::view::Function;

use crate::call_chain::RecentCall;
use crate::changes::ReplicaChanges;
use crate::decide::{Reason, ScaleInput, ScheduleAges, StayUp};
use crate::demand::Needed;
use crate::depends::DependentActivity;
use crate::group::{GroupMember, MemberCallers, MemberReadiness, StopStage};
use crate::reasons::{Uses, delays_of_workload};
use crate::schedule::{self, ScheduleOutcome};
use crate::tracker::DemandTracker;

/// Timers do not follow the wall clock when it is set, or when a laptop sleeps: a function with a
/// schedule is checked this often at least.
const WALL_CLOCK_RECHECK: Duration = Duration::from_secs(15 * 60);

/// Time after which a blocked switch counts as a property of the cluster. It is blocked briefly
/// after each start of a gateway or a pod, and a forced stop would then lose connections needlessly.
const SWITCH_WAIT: Duration = Duration::from_secs(20);

/// Time for which a [`ReleaseSeries`] starts its group, in seconds.
const RELEASE_SERIES_SECONDS_MAX: i64 = 3600;
/// Pause that ends a [`ReleaseSeries`], in seconds. GitOps tools repeat a sync sooner.
const RELEASE_PAUSE_SECONDS: i64 = 15 * 60;

/// One moment, on both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) at: Instant,
    pub(crate) utc: DateTime<Utc>,
}

/// The state of one function between decisions.
pub(crate) struct TrackedFunction {
    pub(crate) function: Arc<Function>,
    pub(crate) changes: ReplicaChanges,
    /// The last decision was about the extra replica that replaces a starved or lost pod.
    pub(crate) was_replacing: bool,
    /// The highest number of lost pods during that replacement.
    lost_pods_max: u32,
    /// Time of the next decision, unless an event comes first.
    pub(crate) deadline: Option<Instant>,
    /// The settings of the function's group, which replace its own.
    pub(crate) group_settings: Option<SleepSettings>,
    /// During `OnClick`, the latest call of the function or its group that leads back to a Job or a hold.
    pub(crate) counted_call: Option<RecentCall>,
    /// The effect of the last decision on the function's dependencies, beyond that of its own use.
    pub(crate) effect_on_dependencies: Option<ReasonEffect>,
    /// Time at which an operator's request for sleep took effect.
    timeout_ended_at: Option<Tick>,
    /// Neither a use nor a change of the mode has followed that request.
    pub(crate) is_sleep_in_force: bool,
    /// Time since which its Services cannot be switched to the gateways.
    pub(crate) switch_blocked_since: Option<DateTime<Utc>>,
    observed_mode: Option<ObservedMode>,
    rollout_ended_at: Option<Tick>,
    release_series: Option<ReleaseSeries>,
    first_seen: Tick,
    dependent_start: Option<DependentStart>,
    schedule: Option<CachedSchedule>,
    /// State of the demand rule, if the function scales by demand.
    demand: Option<Box<DemandTracker>>,
}

/// The settings that all members of a group share, at one moment.
#[derive(Clone, Copy)]
pub(crate) struct SleepSettings {
    timeout: ConfiguredTimeout,
    /// The mode by a hold or by the schedule's periods; `None` without either.
    calendar: Option<CalendarState>,
    /// The recorded start of the present sleep.
    asleep_since: Option<DateTime<Utc>>,
    /// The record shows a request for sleep that still applies.
    has_recorded_request: bool,
    ability: SleepAbility,
}

impl SleepSettings {
    pub(crate) fn mode(&self) -> WakeMode {
        self.calendar.unwrap_or_default().mode
    }

    /// Combines the settings of all members. The one that keeps the group up for longest applies.
    pub(crate) fn of_group(members: &[Self]) -> Option<Self> {
        Some(Self {
            timeout: members.iter().map(|member| member.timeout).max()?,
            calendar: members.iter().filter_map(|member| member.calendar).max(),
            asleep_since: members
                .iter()
                .filter_map(|member| member.asleep_since)
                .min(),
            has_recorded_request: members.iter().any(|member| member.has_recorded_request),
            ability: members.iter().map(|member| member.ability).min()?,
        })
    }
}

/// The mode in a function's latest input.
#[derive(Clone, Copy)]
struct ObservedMode {
    mode: WakeMode,
    /// A daily Job keeps the function up, or during `OnClick` a counted call does. Their end counts
    /// like that of a hold.
    serves_job_or_hold: bool,
    /// The last change of either; [`Tick::NEVER`] if that was before this gateway saw the function.
    since: Tick,
}

/// The Jobs of releases that follow each other during `Off`. They count as one release, so that a
/// tool that keeps recreating a hook cannot hold the group up all night. Times are Unix seconds.
#[derive(Clone, Copy)]
struct ReleaseSeries {
    /// Creation of the first Job.
    began_at: i64,
    /// End of the last Job; `None` while it runs.
    ended_at: Option<i64>,
}

/// An inactivity timeout with its origin. The greatest one among its members applies to a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ConfiguredTimeout {
    origin: TimeoutOrigin,
    length: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TimeoutOrigin {
    Default,
    Annotation,
    Schedule,
}

/// The dependent that was last seen starting. Its start is a use of this function, though not a
/// call.
struct DependentStart {
    dependent: FunctionId,
    seen_at: Tick,
    is_ongoing: bool,
}

/// The outcome of a schedule, which takes microseconds to compute.
struct CachedSchedule {
    computed_at: DateTime<Utc>,
    outcome: ScheduleOutcome,
}

/// The facts about a function that its dependents wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Availability {
    is_ready: bool,
    is_asleep_or_waking: bool,
}

impl TrackedFunction {
    pub(crate) fn new(function: &Arc<Function>, now: Tick) -> Self {
        Self {
            function: Arc::clone(function),
            changes: ReplicaChanges::new(function, now),
            was_replacing: false,
            lost_pods_max: 0,
            deadline: None,
            group_settings: None,
            counted_call: None,
            effect_on_dependencies: None,
            timeout_ended_at: None,
            is_sleep_in_force: false,
            switch_blocked_since: None,
            observed_mode: None,
            rollout_ended_at: None,
            release_series: None,
            first_seen: now,
            dependent_start: None,
            schedule: None,
            demand: None,
        }
    }

    /// Applies a new version of the function: its spec, replica count and pods.
    pub(crate) fn update(
        &mut self,
        updated: &Arc<Function>,
        now: Tick,
        orchestrator: &dyn Orchestrator,
    ) {
        let previous = std::mem::replace(&mut self.function, Arc::clone(updated));
        if !Arc::ptr_eq(&previous.spec, &updated.spec) {
            // Both belong to the previous annotations.
            self.schedule = None;
            self.group_settings = None;
        }

        let rollout = updated.workload.rollout;
        let has_ended = rollout != previous.workload.rollout && rollout != Rollout::Unfinished;
        if has_ended && previous.workload.rollout.is_open() && updated.replicas_requested > 0 {
            self.rollout_ended_at = Some(now);
        }

        let scales_by_demand = updated.plan.load.demand_max.is_some();
        if scales_by_demand {
            let tracker = self.demand.get_or_insert_default();
            tracker.record_pods(&updated.pods, now);
        } else {
            self.demand = None;
        }

        let previous_replicas = previous.replicas_requested;
        if previous_replicas != updated.replicas_requested {
            // An assumed wake restores the count that the owner wrote, but is not the owner's.
            let foreign_manager = if previous.spec.run_mode.is_dry() {
                None
            } else {
                orchestrator.replicas_manager(&updated.id, updated.replicas_requested)
            };
            self.changes
                .record_scaling(previous_replicas, updated, foreign_manager, now);
        }
        self.changes.record_pods(updated, now);
    }

    /// Returns whether functions that depend on it may start.
    pub(crate) fn is_ready(&self) -> bool {
        self.function.replicas_routable() >= self.function.replicas_to_be_ready()
    }

    pub(crate) fn is_asleep_or_waking(&self, now: Tick) -> bool {
        let is_waking =
            self.function.replicas_routable() == 0 && self.changes.starting(now).is_some();
        self.function.replicas_requested == 0 || is_waking
    }

    pub(crate) fn availability(&self, now: Tick) -> Availability {
        Availability {
            is_ready: self.is_ready(),
            is_asleep_or_waking: self.is_asleep_or_waking(now),
        }
    }

    /// Builds the input from the function alone. The caller adds what depends on other functions.
    pub(crate) fn input<'a>(
        &mut self,
        function: &'a Function,
        usage: &Usage,
        now: Moment,
    ) -> ScaleInput<'a> {
        let tick = Tick::of(now.at);
        let settings = self.settings(now.utc);
        let schedule = self.schedule_ages(settings, now.utc);
        let mode = schedule.calendar.mode;
        let keep_up = KeepUp::new(&function.spec, mode, schedule.overrides.replicas_min);
        let uses = self.uses(usage, keep_up, mode, now);
        let serves_job_or_hold = match mode {
            WakeMode::Off => false,
            WakeMode::OnClick => self.counted_call.is_some(),
            _ => function.workload.daily_job.is_some(),
        };
        self.observe_mode(mode, serves_job_or_hold, tick);
        self.observe_release_job(mode, now.utc.timestamp());

        let frozen = if function.plan.sleep.freezes {
            Some(function.live.freezing.track_pods(&function.pods, tick))
        } else {
            None
        };
        let idle_timeout = schedule.idle_timeout(&function.spec);

        if !self.was_replacing {
            self.lost_pods_max = 0;
        }
        self.lost_pods_max = self.lost_pods_max.max(function.workload.lost_pods);

        let mut input = ScaleInput {
            // The workload and its pods.
            spec: &function.spec,
            replicas_requested: function.replicas_requested,
            // A workload without a port is routable, and has no endpoint.
            replicas_ready: function.replicas_ready().max(function.replicas_routable()),
            workload: function.workload.clone(),
            stay_up: reason_to_stay_up(function),
            ability: settings.ability,
            forced_stop: None,
            keeps_group_up: function.plan.sleep.keeps_group_up,
            has_unschedulable_pod: has_unschedulable_pod(function),
            has_starved_pod: function.resources.has_starved_pod,
            frozen,

            // The evidence for its reasons.
            uses,
            delays: delays(function, usage, mode, tick),
            work_delay: self.work_delay(usage, tick),

            // Other sources of a replica count.
            schedule,
            keep_up,
            autoscaler: function.autoscaler.as_deref(),
            triggers: replicas_by_triggers(function),

            // Scaling history.
            since_seen: self.first_seen.until(tick),
            since_start: self.changes.since_start(tick),
            was_replacing: self.was_replacing,
            lost_pods_max: self.lost_pods_max,
            grace: self.changes.grace(idle_timeout, tick),
            pending_wake: self.changes.pending_wake(tick),

            // Filled in by the caller.
            blocked_by: None,
            group: None,
            demand: None,
        };
        self.apply_stop_order(settings, &mut input);
        input
    }

    /// Lists the function's own uses.
    fn uses(&mut self, usage: &Usage, keep_up: KeepUp, mode: WakeMode, now: Moment) -> Uses {
        let tick = Tick::of(now.at);
        let workload = &self.function.workload;
        let mut uses = Uses::of_traffic(usage, tick);

        if let Some(job) = &workload.daily_job
            && !mode.is_off()
        {
            uses.add_ongoing(Reason::DailyJob(Arc::clone(job)));
        }
        if workload.rollout == Rollout::Unfinished {
            uses.add_ongoing(Reason::Rollout);
        }
        if let Some(setting) = keep_up.as_use() {
            uses.add_ongoing(Reason::KeptUp(setting));
        }

        // Times of day apply on every day, so a weekend or a holiday has to overrule them.
        if !mode.is_off() {
            let last_wake = self.schedule_outcome(now.utc).last_wake;
            let age = last_wake.map(|wake| between(wake, now.utc));
            uses.add_ended(Reason::KeptUp(KeepUpSetting::WakeUp), age);
        }
        let since_rollout = self.rollout_ended_at.map(|at| at.until(tick));
        uses.add_ended(Reason::Rollout, since_rollout);
        uses
    }

    /// Lets a schedule or a person stop a function that idleness cannot, and starts it again once
    /// that order has ended.
    fn apply_stop_order(&self, settings: SleepSettings, input: &mut ScaleInput<'_>) {
        let calendar = input.schedule.calendar;
        let order = if calendar.mode.is_off() {
            ForcedStop::Schedule
        } else if self.is_sleep_in_force || settings.has_recorded_request {
            let until = calendar.until.map(|time| time.timestamp());
            ForcedStop::Request { until }
        } else {
            if recorded_forced_stop(&self.function).is_some() {
                input.stay_up = Some(StayUp::Unwakeable);
                input.keeps_group_up = true;
            }
            return;
        };

        if settings.ability == SleepAbility::Scheduled {
            input.force_stop(order);
        }
    }

    /// Returns the function's own ability, and notes since when its switch is blocked.
    fn track_ability(&mut self, now: DateTime<Utc>) -> SleepAbility {
        if self.function.is_kept_stopped() || wakes_without_agents(&self.function) {
            self.switch_blocked_since = None;
            return SleepAbility::OnDemand;
        }
        if reason_to_stay_up(&self.function) != Some(StayUp::SwitchBlocked) {
            self.switch_blocked_since = None;
            return self.function.plan.sleep.ability();
        }

        if between(*self.switch_blocked_since.get_or_insert(now), now) < SWITCH_WAIT {
            SleepAbility::OnDemand
        } else {
            SleepAbility::Scheduled
        }
    }

    /// Returns the settings of the function's group, or else its own.
    pub(crate) fn settings(&mut self, now: DateTime<Utc>) -> SleepSettings {
        self.group_settings
            .unwrap_or_else(|| self.own_settings(now))
    }

    /// Returns the settings that the function's own annotations and hold give at this time.
    pub(crate) fn own_settings(&mut self, now: DateTime<Utc>) -> SleepSettings {
        let outcome = self.schedule_outcome(now);
        let overrides = outcome.overrides.unwrap_or_default();
        let spec = &self.function.spec;

        let origin = if overrides.idle_timeout.is_some() {
            TimeoutOrigin::Schedule
        } else if spec.sets_idle_timeout {
            TimeoutOrigin::Annotation
        } else {
            TimeoutOrigin::Default
        };
        let length = overrides.idle_timeout.unwrap_or(spec.idle_timeout);

        SleepSettings {
            timeout: ConfiguredTimeout { origin, length },
            calendar: present_hold(&self.function, now).or(outcome.calendar),
            asleep_since: asleep_since(&self.function),
            has_recorded_request: match recorded_forced_stop(&self.function) {
                Some(ForcedStop::Request { until }) => until.is_none_or(|at| now.timestamp() < at),
                Some(ForcedStop::Schedule) | None => false,
            },
            ability: self.track_ability(now),
        }
    }

    /// Grants an operator's request for sleep: no use until `now` keeps the function up any more.
    pub(crate) fn end_timeout(&mut self, now: Tick) {
        self.timeout_ended_at = Some(now);
        self.is_sleep_in_force = true;
        self.changes.end_grace();
    }

    /// Returns the time since the last use that may have caused work. A change of the mode counts,
    /// since a hold is use until it ends, and an `Off` period replaces the time of the last call.
    fn work_delay(&self, usage: &Usage, now: Tick) -> Duration {
        let mut used_at = self.first_seen;
        if let Some(observed) = self.observed_mode {
            used_at = used_at.max(observed.since);
            if !observed.mode.is_off() {
                used_at = used_at.max(usage.calls.last_call);
            }
        }

        let since_start = self.changes.since_start(now).unwrap_or(Duration::MAX);
        used_at.until(now).min(since_start)
    }

    fn observe_mode(&mut self, mode: WakeMode, serves_job_or_hold: bool, now: Tick) {
        let observed = self.observed_mode.get_or_insert(ObservedMode {
            mode,
            serves_job_or_hold,
            since: Tick::NEVER,
        });

        if observed.mode != mode || observed.serves_job_or_hold != serves_job_or_hold {
            observed.mode = mode;
            observed.serves_job_or_hold = serves_job_or_hold;
            observed.since = now;
            self.is_sleep_in_force = false;
            if mode.is_off() {
                self.changes.end_grace();
            }
        }
    }

    fn observe_release_job(&mut self, mode: WakeMode, now: i64) {
        if mode != WakeMode::Off {
            self.release_series = None;
            return;
        }
        let Some(job) = &self.function.workload.release_job else {
            if let Some(series) = &mut self.release_series {
                series.ended_at = series.ended_at.or(Some(now));
            }
            return;
        };

        let continued = self.release_series.filter(|series| {
            series
                .ended_at
                .is_none_or(|end| now - end < RELEASE_PAUSE_SECONDS)
        });
        self.release_series = Some(ReleaseSeries {
            began_at: continued.map_or(job.created_at, |series| series.began_at),
            ended_at: None,
        });
    }

    /// Returns whether the function's hold, or a Job or hold that it serves, wakes a dependency that is off by `mode`.
    pub(crate) fn overrules(&self, mode: WakeMode) -> bool {
        self.observed_mode.is_some_and(|observed| {
            observed.mode == WakeMode::Held
                || (observed.serves_job_or_hold && mode == WakeMode::OnClick)
        })
    }

    /// Applies the last [`Self::end_timeout`] and an `Off` period to an input that has all its uses.
    pub(crate) fn expire_uses(&self, input: &mut ScaleInput<'_>, now: Moment) {
        let tick = Tick::of(now.at);
        if let Some(observed) = self.observed_mode
            && observed.mode.is_off()
        {
            self.expire_uses_while_off(input, observed, tick);
        }

        // A later Job of the series only delays the stop, like any other.
        if let Some(series) = self.release_series
            && let Some(job) = &self.function.workload.release_job
            && now.utc.timestamp() - series.began_at < RELEASE_SERIES_SECONDS_MAX
        {
            let reason = Reason::RunningJob(Arc::clone(&job.name));
            input.uses.add_ongoing(reason);
        }

        // A sleep that is older than this gateway may have followed a request that it never saw.
        let recorded = match self.group_settings {
            Some(settings) => settings.asleep_since,
            None => asleep_since(&self.function),
        };
        if let Some(ago) = recorded.map(|since| between(since, now.utc))
            && ago > input.since_seen
        {
            input.end_timeout(ago);
        }

        if let Some(ended_at) = self.timeout_ended_at {
            input.end_timeout(ended_at.until(tick));
        }
    }

    /// Drops all use by programs, and then adds the calls that count during `OnClick`.
    fn expire_uses_while_off(&self, input: &mut ScaleInput<'_>, observed: ObservedMode, now: Tick) {
        let ongoing_traffic = input
            .uses
            .only(|reason| reason.is_traffic() && *reason != Reason::Call);
        input.ignore_use(observed.since.until(now));

        if observed.serves_job_or_hold
            && let Some(call) = &self.counted_call
        {
            input.uses.append(ongoing_traffic);
            if call.target == self.function.id {
                let reason = Reason::CalledForJobOrHold(call.caller.clone());
                input.uses.add_ended(reason, Some(call.at.until(now)));
            }
        }
    }

    /// Returns whether the function has been neither used nor started since the last
    /// [`Self::end_timeout`].
    pub(crate) fn sleeps_on_request(&self, input: &ScaleInput<'_>, now: Tick) -> bool {
        let Some(ended_at) = self.timeout_ended_at else {
            return false;
        };

        let ago = ended_at.until(now);
        input.unused_for() >= ago && input.since_start.is_none_or(|age| age >= ago)
    }

    /// Runs the demand rule, if the function scales by demand.
    pub(crate) fn demand(&mut self, usage: &Usage, replicas_min: u32, now: Tick) -> Option<Needed> {
        let tracker = self.demand.as_mut()?;
        let replicas_max = self.function.plan.load.demand_max?;
        Some(tracker.recommend(&self.function, usage, replicas_min..=replicas_max, now))
    }

    /// Adds the uses by dependents. The start of a dependent counts as a use until it ends, so that
    /// this function does not sleep right after a slow start.
    pub(crate) fn add_dependents(
        &mut self,
        activity: DependentActivity,
        uses: &mut Uses,
        now: Tick,
    ) {
        self.track_dependent_start(&activity, now);

        if let Some(dependent) = activity.busy.or(activity.starting) {
            uses.add_ongoing(Reason::DependentWaiting(dependent));
        }

        let last_start = self
            .dependent_start
            .as_ref()
            .map(|start| (start.seen_at.until(now), start.dependent.clone()));
        let ended = activity.used.into_iter().chain(last_start);
        if let Some((age, dependent)) = ended.min_by_key(|(age, _)| *age) {
            uses.add_ended(Reason::DependentCalled(dependent), Some(age));
        }
    }

    /// Records the last time at which a dependent was starting.
    fn track_dependent_start(&mut self, activity: &DependentActivity, now: Tick) {
        if let Some(dependent) = &activity.starting {
            self.dependent_start = Some(DependentStart {
                dependent: dependent.clone(),
                seen_at: now,
                is_ongoing: true,
            });
        } else if let Some(start) = &mut self.dependent_start
            && start.is_ongoing
        {
            // The dependent was starting until now, whether it succeeded or not.
            start.seen_at = now;
            start.is_ongoing = false;
        }
    }

    fn schedule_ages(&mut self, settings: SleepSettings, now: DateTime<Utc>) -> ScheduleAges {
        let outcome = self.schedule_outcome(now);
        let calendar = settings.calendar.unwrap_or_default();

        let mut overrides = outcome.overrides.unwrap_or_default();
        overrides.idle_timeout = Some(settings.timeout.length);

        let next_change = [outcome.next_change, calendar.until]
            .into_iter()
            .flatten()
            .min();
        ScheduleAges {
            overrides,
            calendar,
            change_in: next_change.map(|change| between(now, change).min(WALL_CLOCK_RECHECK)),
        }
    }

    fn schedule_outcome(&mut self, now: DateTime<Utc>) -> ScheduleOutcome {
        let Some(schedule) = &self.function.spec.schedule else {
            return ScheduleOutcome::default();
        };

        self.schedule.take_if(|cached| !cached.holds_at(now));
        let cached = self.schedule.get_or_insert_with(|| CachedSchedule {
            computed_at: now,
            outcome: schedule::outcome(schedule, now),
        });
        cached.outcome.clone()
    }
}

impl CachedSchedule {
    fn holds_at(&self, now: DateTime<Utc>) -> bool {
        self.computed_at <= now && self.outcome.next_change.is_none_or(|change| now < change)
    }
}

/// Lists the function's own reasons to keep replicas that are not in use.
fn delays(function: &Function, usage: &Usage, mode: WakeMode, now: Tick) -> Vec<Reason> {
    let mut delays = delays_of_workload(&function.workload);
    if usage.direct.is_unknown {
        delays.push(Reason::UnknownConnections);
    }

    let has_open_attempts = usage.queue.running > 0 || usage.queue.accepted > 0;
    if has_open_attempts && mode.is_off() {
        delays.push(Reason::FinishingCalls);
    }

    let work = function.live.direct.work(function.pods.iter(), now);
    delays.extend(work.map(Reason::Working));
    delays
}

/// Returns the record of a stop for sleep. A paused member stops even while its group is used.
fn present_sleep(function: &Function) -> Option<RecordedSleep> {
    if function.replicas_requested > 0 || function.spec.pause.is_some() {
        return None;
    }
    function.workload.sleep
}

fn asleep_since(function: &Function) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp(present_sleep(function)?.since, 0)
}

fn recorded_forced_stop(function: &Function) -> Option<ForcedStop> {
    // KEDA may leave its workload at zero, and so with its record, after the group has woken.
    let autoscaler = function.autoscaler.as_deref();
    if autoscaler.is_some_and(Autoscaler::decides_zero) {
        return None;
    }
    present_sleep(function)?.forced
}

/// Returns the function's hold, unless it has expired or is too long.
fn present_hold(function: &Function, now: DateTime<Utc>) -> Option<CalendarState> {
    let until = DateTime::from_timestamp(function.workload.held_until?, 0)?;
    if !is_hold_in_force(until, now) {
        return None;
    }
    Some(CalendarState {
        mode: WakeMode::Held,
        until: Some(until),
    })
}

/// Returns the time between two readings of the wall clock; zero if the clock was set back.
fn between(from: DateTime<Utc>, to: DateTime<Utc>) -> Duration {
    (to - from).to_std().unwrap_or_default()
}

/// Describes `function` as one of the `members` of its group.
pub(crate) fn group_member<'a>(
    function: &'a Function,
    input: ScaleInput<'a>,
    members: &[Arc<Function>],
) -> GroupMember<'a> {
    let stage = if function.plan.sleep.has_claim {
        StopStage::WithClaim
    } else {
        StopStage::WithoutClaim
    };

    GroupMember {
        id: &function.id,
        input,
        stage,
        is_callable: function.is_callable(),
        readiness: readiness_of(function),
        has_pods: !function.pods.is_empty(),
        callers: update_callers(function, members),
    }
}

/// Returns the `members` that need `function`, and forgets the connections of those without pods.
fn update_callers(function: &Function, members: &[Arc<Function>]) -> MemberCallers {
    let dependency = Dependency::Workload(function.id.name.to_string());
    let declared = members
        .iter()
        .filter(|member| member.spec.depends_on.contains(&dependency))
        .map(|member| member.id.name.to_string())
        .collect();

    let traffic = &function.live.direct;
    traffic.remember_members(&function.pods);
    let observed = traffic.retain_members(|name| {
        members
            .iter()
            .any(|member| *member.id.name == *name && !member.pods.is_empty())
    });
    MemberCallers { declared, observed }
}

fn reason_to_stay_up(function: &Function) -> Option<StayUp> {
    match function.plan.sleep.scale_to_zero {
        ScaleToZero::Harmful => Some(StayUp::Harmful),
        ScaleToZero::WhenForced => Some(StayUp::Unwakeable),
        ScaleToZero::AwaitsService | ScaleToZero::AwaitsAgents => Some(StayUp::SwitchBlocked),
        _ if function.services.stop_blocker.is_some() => Some(StayUp::SwitchBlocked),
        _ => None,
    }
}

/// Returns whether a function lacks only agents, and is at zero. A request then wakes it, since only
/// a stop needs them, unless that stop was forced.
fn wakes_without_agents(function: &Function) -> bool {
    let sleep = function.plan.sleep;
    let lacks_only_agents =
        sleep.scale_to_zero == ScaleToZero::AwaitsAgents && !sleep.keeps_group_up;
    lacks_only_agents
        && function.replicas_requested == 0
        && recorded_forced_stop(function).is_none()
}

/// Returns how far a member is from serving the others.
pub(crate) fn readiness_of(member: &Function) -> MemberReadiness {
    if starts_during_drain(member) {
        return MemberReadiness::Draining;
    }

    let requested = member.replicas_requested;
    let is_broken = member.live.start.progress().is_broken;
    if requested == 0 {
        let is_blocked = member.live.decision().reason.blocker().is_some();
        return if is_blocked && is_broken {
            MemberReadiness::Broken
        } else {
            MemberReadiness::Stopped
        };
    }

    if member.can_serve_group() {
        MemberReadiness::Routable
    } else if is_broken {
        MemberReadiness::Broken
    } else if awaits_pod(member) {
        MemberReadiness::AwaitsPod
    } else {
        MemberReadiness::Starting
    }
}

/// Returns whether Kubernetes is preparing a pod of the member, and none has failed.
fn awaits_pod(member: &Function) -> bool {
    let mut pods = member.pods.iter();
    member.workload.wake_step == Some(WakeStep::Pod)
        && !pods.any(|pod| matches!(pod.state, PodState::Failed(_)))
}

/// Returns whether a member without a Service is woken while a former pod may be finishing a job.
fn starts_during_drain(member: &Function) -> bool {
    let is_woken = member.replicas_requested > 0
        || matches!(member.live.decision().reason, Reason::StartsAfterStop);

    let mut pods = member.pods.iter();
    is_woken && !member.plan.sleep.has_service && pods.any(|pod| pod.state == PodState::Terminating)
}

fn has_unschedulable_pod(function: &Function) -> bool {
    function
        .pods
        .iter()
        .any(|pod| matches!(pod.state, PodState::Pending(Some(_))))
}

/// Returns the replicas that a function's triggers ask for; the current ones until they are
/// evaluated. At zero replicas the last result is stale, and is ignored unless the triggers may
/// scale from zero.
fn replicas_by_triggers(function: &Function) -> Option<u32> {
    if !function.plan.load.has_triggers {
        return None;
    }

    let scale = function.spec.scale.as_ref()?;
    if function.replicas_requested == 0 && !scale.from_zero {
        return Some(0);
    }

    let result = function.live.triggers();
    Some(result.replicas.unwrap_or(function.replicas_requested))
}
