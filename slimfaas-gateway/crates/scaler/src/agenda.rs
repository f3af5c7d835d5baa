//! Tracks which functions may need another decision, and decides for them.
//!
//! A pass decides for functions that changed, were called or reached a deadline, and for everything
//! that these depend on, each with its whole group. All others would get the same decision again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;
use slimfaas_model::scaling::freeze::MayFreeze;
use slimfaas_model::scaling::group::{GroupId, SleepAbility};
use slimfaas_model::scaling::schedule::WakeMode;
use slimfaas_model::spec::Dependency;
use slimfaas_model::status::WakingRequest;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::clock::{Instant, Tick};
use slimfaas_registry::decision::{ReasonEffect, RequestHold};
use slimfaas_registry::usage::Usage;
use slimfaas_registry::view::Function;

use crate::call_chain::{self, RecentCall};
use crate::changes::ScalerRole;
use crate::decide::{self, Decision, Reason, ScaleInput};
use crate::depends::{self, Blocker, BlockerKind, DependencyGraph, OwnActivity};
use crate::group::{self, MemberReadiness, START_RECHECK, WakeProgress};
use crate::input::{self, Moment, SleepSettings, TrackedFunction, group_member};
use crate::reasons::{KEEP_RECHECK, Uses, age};
use crate::turns::{StartTurns, TurnDemand};

/// Time without use after which a request for sleep takes effect. Node agents report within it.
const SLEEP_REQUEST_QUIET: Duration = Duration::from_secs(3);

/// Time after which a request for sleep is dropped, since the function is still in use.
const SLEEP_REQUEST_TTL: Duration = Duration::from_mins(5);

/// Interval at which an open request for sleep is checked.
const SLEEP_REQUEST_RECHECK: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct ScaleAgenda {
    graph: DependencyGraph,
    functions: TrackedFunctions,
    groups: BTreeMap<GroupId, TrackedGroup>,
    /// Functions to decide for in the next pass.
    due: BTreeSet<FunctionId>,
    deadlines: BTreeSet<(Instant, FunctionId)>,
    /// Functions that any call in their namespace would wake, directly or through a dependent.
    asleep_until_any: BTreeSet<FunctionId>,
    /// Functions with dependencies that may be frozen, or whose thaw waits for a dependency.
    frozen_dependents: BTreeSet<FunctionId>,
    turns: StartTurns,
}

#[derive(Default)]
struct TrackedFunctions {
    by_id: BTreeMap<FunctionId, TrackedFunction>,
    awake_when_never_called: bool,
    /// Time since a function of each namespace was called or busy, once this pass has needed it.
    since_any_call: BTreeMap<Arc<str>, Option<Duration>>,
}

#[derive(Default)]
struct TrackedGroup {
    members: BTreeSet<FunctionId>,
    progress: WakeProgress,
}

/// A dependency for which the requests of a function with replicas must wait.
struct AwaitedDependency {
    blocker: Blocker,
    /// Time until the next check; `None`: the registry reports the change.
    recheck: Option<Duration>,
}

impl ScaleAgenda {
    pub(crate) fn new(awake_when_never_called: bool) -> Self {
        Self {
            functions: TrackedFunctions {
                awake_when_never_called,
                ..TrackedFunctions::default()
            },
            ..Self::default()
        }
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = &FunctionId> {
        self.functions.by_id.keys()
    }

    pub(crate) fn contains(&self, id: &FunctionId) -> bool {
        self.functions.by_id.contains_key(id)
    }

    /// Stores a new or changed function, and schedules decisions for all functions that this
    /// affects. Returns whether its dependencies have changed.
    pub(crate) fn put(
        &mut self,
        function: &Arc<Function>,
        now: Tick,
        orchestrator: &dyn Orchestrator,
    ) -> bool {
        let id = &function.id;

        self.set_group(id, function.group());

        // A new function has no previous availability, so it counts as changed.
        let functions = &mut self.functions.by_id;
        let previous_availability = functions.get(id).map(|tracked| tracked.availability(now));
        let tracked = functions
            .entry(id.clone())
            .or_insert_with(|| TrackedFunction::new(function, now));
        tracked.update(function, now, orchestrator);
        let availability_changed = previous_availability != Some(tracked.availability(now));
        self.recheck(id);

        let previous_dependencies: Vec<_> =
            self.graph.dependencies(id).into_iter().cloned().collect();
        let dependencies_changed = self.graph.put(id, &function.spec.depends_on);
        if dependencies_changed {
            // The previous dependencies may no longer be needed.
            self.due.extend(previous_dependencies);
        }

        if dependencies_changed || availability_changed {
            // The dependents may be waiting for this function.
            let dependents = self.graph.dependents(id);
            self.due.extend(dependents.into_iter().cloned());
        }
        dependencies_changed
    }

    /// Forgets a function that has left the registry.
    pub(crate) fn remove(&mut self, id: &FunctionId) {
        self.set_group(id, None);
        self.set_deadline(id, None);

        let dependencies = self.graph.dependencies(id);
        let dependents = self.graph.dependents(id);
        self.due
            .extend(dependencies.into_iter().chain(dependents).cloned());

        self.graph.remove(id);
        self.turns.remove(id);
        self.functions.by_id.remove(id);
        self.asleep_until_any.remove(id);
        self.frozen_dependents.remove(id);
    }

    /// Moves a function from the group of its tracked version to `group`.
    fn set_group(&mut self, id: &FunctionId, group: Option<GroupId>) {
        let previous = self.functions.group_of(id);
        if previous == group {
            return;
        }

        if let Some(previous) = previous
            && let Some(tracked) = self.groups.get_mut(&previous)
        {
            tracked.members.remove(id);
            // A decision for one member includes the whole group.
            self.due.extend(tracked.members.first().cloned());
            if tracked.members.is_empty() {
                self.groups.remove(&previous);
            }
        }

        if let Some(group) = group {
            self.groups
                .entry(group)
                .or_default()
                .members
                .insert(id.clone());
        }
    }

    /// Describes the dependency cycles that contain one of `ids`.
    pub(crate) fn cycles<'a>(&'a self, ids: impl Iterator<Item = &'a FunctionId>) -> Vec<String> {
        self.graph
            .cycles(ids)
            .iter()
            .map(|cycle| depends::describe(cycle))
            .collect()
    }

    /// Records a call, which may need functions that sleep.
    pub(crate) fn called(&mut self, id: &FunctionId) {
        self.recheck_asleep_until_any(&id.namespace);
        self.recheck(id);
    }

    fn recheck_asleep_until_any(&mut self, namespace: &str) {
        let asleep = self
            .asleep_until_any
            .range(FunctionId::new(namespace, "")..)
            .take_while(|id| &*id.namespace == namespace);
        self.due.extend(asleep.cloned());
    }

    /// Decides for the function in the next pass.
    pub(crate) fn recheck(&mut self, id: &FunctionId) {
        self.due.insert(id.clone());
    }

    /// Decides for frozen functions in the next pass, because a workload that they depend on may
    /// have changed.
    pub(crate) fn recheck_frozen(&mut self) {
        self.due.extend(self.frozen_dependents.iter().cloned());
    }

    pub(crate) fn recheck_all(&mut self) {
        self.due.extend(self.functions.by_id.keys().cloned());
    }

    /// Records a decision, and adds the function's conflict to it if there is one.
    pub(crate) fn record_decision(
        &mut self,
        function: &Function,
        decision: &mut Decision,
        role: ScalerRole,
        now: Tick,
    ) {
        let Some(tracked) = self.functions.by_id.get_mut(&function.id) else {
            return;
        };

        let requested = function.replicas_requested;
        tracked
            .changes
            .record_decision(requested, decision, role, now);
        tracked.changes.add_conflict(requested, decision, now);
    }

    /// Decides for the function at this instant, whatever happens before. Replaces its former
    /// deadline.
    pub(crate) fn set_deadline(&mut self, id: &FunctionId, deadline: Option<Instant>) {
        let Some(tracked) = self.functions.by_id.get_mut(id) else {
            return;
        };

        if let Some(previous) = tracked.deadline {
            self.deadlines.remove(&(previous, id.clone()));
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, id.clone()));
        }
        tracked.deadline = deadline;
    }

    /// Moves the decisions that are due from the next pass to `deadline`.
    pub(crate) fn postpone_due(&mut self, deadline: Instant) {
        for id in std::mem::take(&mut self.due) {
            self.set_deadline(&id, Some(deadline));
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Decides for the `due` functions, their dependencies and their groups, in the order of their ids.
    pub(crate) fn decide_for(
        &mut self,
        due: &[FunctionId],
        now: Moment,
        orchestrator: &dyn Orchestrator,
    ) -> Vec<(Arc<Function>, Decision)> {
        self.functions.since_any_call.clear();

        let mut groups = BTreeSet::new();
        let mut others = Vec::new();
        for id in self.with_dependencies(due) {
            if let Some(group) = self.functions.group_of(&id) {
                groups.insert(group);
            } else {
                others.push(id);
            }
        }

        // Groups come first, since their use extends to the dependencies of all members.
        let mut decisions = Vec::new();
        for group in &groups {
            decisions.extend(self.decide_group(group, now, orchestrator));
        }

        // For the same reason, dependents precede their dependencies.
        others.sort_by_cached_key(|id| self.graph.dependents(id).len());
        for id in &others {
            if let Some(decided) = self.decide_one(id, now, orchestrator) {
                decisions.push(decided);
            }
        }

        decisions.sort_by(|(one, _), (other, _)| one.id.cmp(&other.id));
        decisions
    }

    /// Takes the functions that changed or reached their deadline, in the order of their ids.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<FunctionId> {
        while let Some((deadline, id)) = self.deadlines.first()
            && *deadline <= now
        {
            let id = id.clone();
            self.set_deadline(&id, None);
            self.due.insert(id);
        }
        std::mem::take(&mut self.due).into_iter().collect()
    }

    fn with_dependencies(&self, ids: &[FunctionId]) -> BTreeSet<FunctionId> {
        // Unlike `collect`, this does not buffer the duplicates, whose number can be quadratic.
        let mut due = BTreeSet::new();
        for id in ids {
            due.extend(self.graph.dependencies(id).into_iter().cloned());
            due.insert(id.clone());
        }
        due
    }

    /// Decides for a function outside of any group. Returns `None` if it has been removed.
    fn decide_one(
        &mut self,
        id: &FunctionId,
        now: Moment,
        orchestrator: &dyn Orchestrator,
    ) -> Option<(Arc<Function>, Decision)> {
        let function = Arc::clone(&self.functions.by_id.get(id)?.function);
        let functions = std::slice::from_ref(&function);
        self.trace_calls(functions, now, orchestrator);
        self.settle_sleep_request(functions, now, orchestrator);

        let input = self.input(&function, now, orchestrator)?;
        let mut decision = decide::decide(&input);
        let decisions = std::slice::from_mut(&mut decision);
        self.await_turn(functions, &[&input], decisions, now);
        self.complete_decision(id, &input, &mut decision, now, orchestrator);

        let effect = match decision.reason {
            Reason::FailedRollout
            | Reason::UnknownConnections
            | Reason::FinishingCalls
            | Reason::Working(_) => Some(ReasonEffect::Keep),
            Reason::Idle | Reason::SleepRequested | Reason::ScheduledOff
                if is_draining(&function) =>
            {
                Some(ReasonEffect::Keep)
            }
            _ => None,
        };
        self.set_effect_on_dependencies(id, effect);
        Some((function, decision))
    }

    /// Decides for all members of a group.
    fn decide_group(
        &mut self,
        id: &GroupId,
        now: Moment,
        orchestrator: &dyn Orchestrator,
    ) -> Vec<(Arc<Function>, Decision)> {
        let Some(tracked) = self.groups.get(id) else {
            return Vec::new();
        };
        let functions = self.functions.share_settings(&tracked.members, now);
        self.trace_calls(&functions, now, orchestrator);

        let mut tracked = self.groups.remove(id).expect("the group is tracked");
        self.settle_sleep_request(&functions, now, orchestrator);

        let mut members: Vec<_> = functions
            .iter()
            .map(|function| {
                let input = self.input(function, now, orchestrator);
                group_member(function, input.expect("members are tracked"), &functions)
            })
            .collect();
        let mut outcome = group::decide(&mut members, &mut tracked.progress, Tick::of(now.at));

        let inputs: Vec<_> = members.iter().map(|member| &member.input).collect();
        if self.await_turn(&functions, &inputs, &mut outcome.decisions, now) {
            tracked.progress.postpone();
        }
        self.groups.insert(id.clone(), tracked);

        for (member, decision) in members.iter().zip(&mut outcome.decisions) {
            self.complete_decision(member.id, &member.input, decision, now, orchestrator);

            let effect = match outcome.effect_on_dependencies {
                None if decision.reason == Reason::FailedRollout => Some(ReasonEffect::Keep),
                of_group => of_group,
            };
            self.set_effect_on_dependencies(member.id, effect);
        }
        functions.into_iter().zip(outcome.decisions).collect()
    }

    /// Gives the `members` of a group, or a single function, their latest call that counts during `OnClick`.
    fn trace_calls(
        &mut self,
        members: &[Arc<Function>],
        now: Moment,
        orchestrator: &dyn Orchestrator,
    ) {
        let first = members
            .first()
            .and_then(|member| self.functions.by_id.get_mut(&member.id));
        let mode = first.map(|tracked| tracked.settings(now.utc).mode());

        let latest = if mode == Some(WakeMode::OnClick) {
            call_chain::latest_counted_call(
                members,
                Tick::of(now.at),
                |id| self.with_group(id),
                |id| orchestrator.is_running_job(id),
            )
        } else {
            None
        };
        if let Some(call) = &latest {
            record_waking_call(members, call, now);
        }
        for member in members {
            if let Some(tracked) = self.functions.by_id.get_mut(&member.id) {
                tracked.counted_call.clone_from(&latest);
            }
        }
    }

    /// Returns a function with the other members of its group.
    fn with_group(&self, id: &FunctionId) -> Vec<Arc<Function>> {
        let group = self.functions.group_of(id);
        let members = match group.and_then(|group| self.groups.get(&group)) {
            Some(group) => group.members.iter().collect(),
            None => vec![id],
        };

        let tracked = members
            .into_iter()
            .filter_map(|id| self.functions.by_id.get(id));
        tracked
            .map(|tracked| Arc::clone(&tracked.function))
            .collect()
    }

    /// Postpones the scheduled start of a group or a single function until its turn. Returns
    /// whether it has to wait.
    fn await_turn(
        &mut self,
        members: &[Arc<Function>],
        inputs: &[&ScaleInput<'_>],
        decisions: &mut [Decision],
        now: Moment,
    ) -> bool {
        let group = &members.first().expect("a group has members").id;
        let demand = turn_demand(members, inputs, decisions);
        self.turns.record(group, demand, Tick::of(now.at));
        while let Some(next) = self.turns.grant(Tick::of(now.at)) {
            self.due.insert(next);
        }
        if !self.turns.is_waiting(group) {
            return false;
        }

        for (member, decision) in members.iter().zip(decisions) {
            decision.awaits_call = true;
            if is_wake(member, decision) {
                decision.replicas = 0;
                decision.reason = Reason::AwaitsTurn;
                decision.recheck_within(Some(START_RECHECK));
            }
        }
        true
    }

    /// Combines a function's own state with that of its dependents and dependencies.
    fn input<'a>(
        &mut self,
        function: &'a Function,
        now: Moment,
        orchestrator: &dyn Orchestrator,
    ) -> Option<ScaleInput<'a>> {
        let id = &function.id;
        let tick = Tick::of(now.at);
        let usage = function.usage(tick);

        let mut input = self.functions.input(function, &usage, now)?;
        self.add_dependents(id, &mut input.uses, now);
        let lingering = self.dependent_with_effect(id, ReasonEffect::Keep);
        input.delays.extend(lingering.map(Reason::DependentUp));
        input.blocked_by = self.blocker(id, orchestrator);

        let tracked = self.functions.by_id.get_mut(id)?;
        tracked.expire_uses(&mut input, now);
        input.demand = tracked.demand(&usage, input.replicas_when_needed(), tick);

        let mode = input.schedule.calendar.mode;
        if mode.is_off()
            && let Some(dependent) = self.find_dependent(id, |tracked| tracked.overrules(mode))
        {
            input.uses.add_ongoing(Reason::DependentWaiting(dependent));
        }
        Some(input)
    }

    /// Returns a dependent outside of the function's group that `matches`.
    fn find_dependent(
        &self,
        id: &FunctionId,
        matches: impl Fn(&TrackedFunction) -> bool,
    ) -> Option<FunctionId> {
        let mut dependents = self.graph.dependents(id).into_iter();
        let found = dependents.find(|dependent| {
            self.functions.by_id.get(*dependent).is_some_and(&matches)
                && !self.functions.share_group(id, dependent)
        });
        found.cloned()
    }

    /// Keeps what the next decision needs of this one, and adds what follows from the calendar,
    /// from dependencies and from a request for sleep.
    fn complete_decision(
        &mut self,
        id: &FunctionId,
        input: &ScaleInput<'_>,
        decision: &mut Decision,
        now: Moment,
        orchestrator: &dyn Orchestrator,
    ) {
        let Some(tracked) = self.functions.by_id.get_mut(id) else {
            return;
        };
        let tick = Tick::of(now.at);

        tracked.changes.record_use(input.unused_for(), tick);
        tracked.was_replacing = decision.reason == Reason::Replacement;

        decision.at = tick;
        decision.reasons = input.reasons();

        // Even a paused member may have the schedule or the hold of its group.
        decision.calendar = input.schedule.calendar;
        decision.keep_up = input.keep_up;
        decision.ability = input.ability;
        decision.forced_stop = input.forced_stop;
        decision.recheck_within(input.schedule.change_in);
        if decision.reason == Reason::Idle && decision.calendar.mode.is_off() {
            decision.reason = Reason::ScheduledOff;
        }

        // No event reports the end of a caller's Job or hold, or that a waiting call counts.
        let has_counted_call = tracked.counted_call.is_some();
        let has_refused_calls =
            decision.awaits_click() && tracked.function.usage(tick).waiting() > 0;
        if has_counted_call || has_refused_calls {
            decision.recheck_within(Some(KEEP_RECHECK));
        }

        if decision.is_off() {
            decision.hold = decision.hold.max(hold_while_off(decision));
        }

        // No event reports that a blocked switch has lasted long enough to limit the ability.
        let may_lose_ability =
            tracked.switch_blocked_since.is_some() && input.ability == SleepAbility::OnDemand;
        if may_lose_ability || decision.reason == Reason::ServiceObstacle {
            decision.recheck_within(Some(KEEP_RECHECK));
        }

        if !tracked.sleeps_on_request(input, tick) || input.need().is_some() {
            tracked.is_sleep_in_force = false;
        } else if decision.reason == Reason::Idle {
            decision.reason = Reason::SleepRequested;
        }
        if tracked.function.live.sleep_requested_at().is_some() {
            decision.recheck_within(Some(SLEEP_REQUEST_RECHECK));
        }

        if input.spec.depends_on.is_empty() {
            // The set lists only functions whose thaw may have to wait for a dependency.
            self.frozen_dependents.remove(id);
        } else {
            decide::recheck_on_own_activity(input, decision);
            self.hold_for_dependencies(id, input, decision, tick, orchestrator);
        }
    }

    /// Grants an operator's request for the sleep of `functions` once all of them are quiet, or
    /// drops it if it is too old.
    fn settle_sleep_request(
        &mut self,
        functions: &[Arc<Function>],
        now: Moment,
        orchestrator: &dyn Orchestrator,
    ) {
        let requests = functions
            .iter()
            .filter_map(|function| function.live.sleep_requested_at());
        let Some(requested_at) = requests.max() else {
            return;
        };

        let tick = Tick::of(now.at);
        let is_quiet = functions
            .iter()
            .filter_map(|function| self.input(function, now, orchestrator))
            .all(|input| input.is_quiet_for(SLEEP_REQUEST_QUIET));
        if !is_quiet && requested_at.until(tick) < SLEEP_REQUEST_TTL {
            return;
        }

        for function in functions {
            function.live.clear_sleep_request();
            if is_quiet && let Some(tracked) = self.functions.by_id.get_mut(&function.id) {
                tracked.end_timeout(tick);
            }
        }
    }

    /// Records what a function asks of its dependencies, and decides for them again if that is new.
    fn set_effect_on_dependencies(&mut self, id: &FunctionId, effect: Option<ReasonEffect>) {
        if let Some(tracked) = self.functions.by_id.get_mut(id)
            && tracked.effect_on_dependencies != effect
        {
            tracked.effect_on_dependencies = effect;
            self.due
                .extend(self.graph.dependencies(id).into_iter().cloned());
        }
    }

    /// Returns a dependent outside of the function's group with this effect on its dependencies.
    fn dependent_with_effect(&self, id: &FunctionId, effect: ReasonEffect) -> Option<FunctionId> {
        self.find_dependent(id, |tracked| tracked.effect_on_dependencies == Some(effect))
    }

    /// Amends `decision` to hold the requests of a function with replicas while a direct or
    /// transitive dependency is unavailable.
    ///
    /// A thaw waits for all dependencies, as a start does. A running function waits only for those
    /// that were scaled to zero: it may be able to answer during an outage of a dependency.
    fn hold_for_dependencies(
        &mut self,
        id: &FunctionId,
        input: &ScaleInput<'_>,
        decision: &mut Decision,
        now: Tick,
        orchestrator: &dyn Orchestrator,
    ) {
        let was_frozen = self.frozen_dependents.contains(id);
        let is_frozen = may_be_frozen(input, decision);

        let blocking_dependency = if input.replicas_requested == 0 {
            // Without replicas, requests wait anyway, and `decide` postpones the start.
            None
        } else if was_frozen || is_frozen {
            self.unready_dependency(id, orchestrator)
        } else {
            self.sleeping_dependency(id, now)
        };
        if blocking_dependency.is_some() {
            decision.hold = RequestHold::All;
        }

        // The function counts as frozen until all dependencies of its thaw are ready.
        let is_thaw_delayed = was_frozen && blocking_dependency.is_some();
        if is_frozen || is_thaw_delayed {
            self.frozen_dependents.insert(id.clone());
        } else {
            self.frozen_dependents.remove(id);
        }

        // The dependency is polled and reported only while it delays a request.
        if let Some(dependency) = blocking_dependency
            && input.uses.contains(&Reason::WaitingRequests)
        {
            decision.recheck_within(dependency.recheck);
            // A change of the replica count keeps the reason that explains the change.
            if decision.replicas == input.replicas_requested {
                decision.reason = Reason::BlockedByDependency(dependency.blocker);
            }
        }
    }

    /// Returns the first direct dependency that is not ready.
    fn blocker(&self, id: &FunctionId, orchestrator: &dyn Orchestrator) -> Option<Blocker> {
        self.graph.blocker(
            id,
            |function| self.functions.is_ready(function),
            |dependency| orchestrator.dependency_ready(id, dependency),
        )
    }

    /// Returns a direct or transitive dependency that is not ready.
    fn unready_dependency(
        &self,
        id: &FunctionId,
        orchestrator: &dyn Orchestrator,
    ) -> Option<AwaitedDependency> {
        let mut functions = self.graph.dependencies(id).into_iter().chain([id]);
        let blocker = functions.find_map(|function| self.blocker(function, orchestrator))?;
        let recheck = depends::recheck_interval(&blocker);
        Some(AwaitedDependency { blocker, recheck })
    }

    /// Returns a direct or transitive dependency that was scaled to zero, and is not back yet.
    fn sleeping_dependency(&self, id: &FunctionId, now: Tick) -> Option<AwaitedDependency> {
        let is_circular = self.graph.circular_with(id);
        let dependencies = self.graph.dependencies(id).into_iter();
        let sleeping = dependencies
            .filter_map(|dependency| self.functions.by_id.get(dependency))
            .find(|tracked| {
                tracked.is_asleep_or_waking(now) && !is_circular(&tracked.function.id)
            })?;

        let blocker = Blocker {
            dependency: Dependency::Workload(sleeping.function.id.name.to_string()),
            kind: BlockerKind::Function,
        };
        let recheck = sleeping.changes.starting(now);
        Some(AwaitedDependency { blocker, recheck })
    }

    fn add_dependents(&mut self, id: &FunctionId, uses: &mut Uses, now: Moment) {
        let in_used_group = self.dependent_with_effect(id, ReasonEffect::Start);

        let functions = &mut self.functions;
        let mut activity = self.graph.dependent_activity(id, |dependent| {
            // Within a group, `DependsOn` only orders.
            if functions.share_group(id, dependent) {
                return OwnActivity::default();
            }
            functions.own_activity(dependent, now).unwrap_or_default()
        });
        activity.busy = activity.busy.or(in_used_group);

        if let Some(tracked) = functions.by_id.get_mut(id) {
            tracked.add_dependents(activity, uses, Tick::of(now.at));
        }
    }

    /// Subscribes to each call that would change one of these decisions. Returns true if the
    /// caller must decide again: a call may have preceded a new subscription, or a decision affects
    /// other functions.
    pub(crate) fn await_calls(&mut self, decisions: &[(Arc<Function>, Decision)]) -> bool {
        let awaited_any_call = !self.asleep_until_any.is_empty();
        let wakers = self.collect_wakers(decisions);
        let new_wakers = self.functions.await_calls(wakers.iter());

        let new_for_any_call = if self.asleep_until_any.is_empty() {
            Vec::new()
        } else if awaited_any_call {
            // All other functions are still subscribed from an earlier pass.
            let decided = decisions.iter().map(|(function, _)| &function.id);
            self.functions.await_calls(decided)
        } else {
            self.functions.await_calls(self.ids())
        };

        self.due.extend(new_wakers);
        let namespaces: BTreeSet<_> = new_for_any_call.iter().map(|id| &id.namespace).collect();
        for namespace in namespaces {
            self.recheck_asleep_until_any(namespace);
        }
        !self.due.is_empty()
    }

    /// Returns the functions whose next call would change one of these decisions, and updates
    /// `asleep_until_any`.
    fn collect_wakers(&mut self, decisions: &[(Arc<Function>, Decision)]) -> BTreeSet<FunctionId> {
        let mut all_wakers = BTreeSet::new();
        for (function, decision) in decisions {
            self.asleep_until_any.remove(&function.id);
            if !decision.awaits_call || decision.calendar.mode.is_off() {
                continue;
            }

            let mut wakers = self.graph.dependents(&function.id);
            wakers.insert(&function.id);
            if wakers.iter().any(|id| self.functions.wakes_with_any(id)) {
                self.asleep_until_any.insert(function.id.clone());
            }
            all_wakers.extend(wakers);
        }
        all_wakers.into_iter().cloned().collect()
    }
}

impl TrackedFunctions {
    fn group_of(&self, id: &FunctionId) -> Option<GroupId> {
        self.by_id.get(id)?.function.group()
    }

    fn share_group(&self, one: &FunctionId, other: &FunctionId) -> bool {
        self.group_of(one)
            .is_some_and(|group| self.group_of(other) == Some(group))
    }

    /// Gives the members of a group one inactivity timeout and one mode, and returns them.
    fn share_settings(
        &mut self,
        members: &BTreeSet<FunctionId>,
        now: Moment,
    ) -> Vec<Arc<Function>> {
        let own_settings: Vec<_> = members
            .iter()
            .filter_map(|id| Some(self.by_id.get_mut(id)?.own_settings(now.utc)))
            .collect();
        let settings = SleepSettings::of_group(&own_settings);

        let mut functions = Vec::new();
        for id in members {
            if let Some(tracked) = self.by_id.get_mut(id) {
                tracked.group_settings = settings;
                functions.push(Arc::clone(&tracked.function));
            }
        }
        functions
    }

    fn is_ready(&self, id: &FunctionId) -> bool {
        self.by_id.get(id).is_some_and(TrackedFunction::is_ready)
    }

    fn wakes_with_any(&self, id: &FunctionId) -> bool {
        self.by_id
            .get(id)
            .is_some_and(|tracked| tracked.function.spec.wakes_with_any)
    }

    /// Subscribes to the next call of each function, and returns those that were not subscribed
    /// yet.
    fn await_calls<'a>(&self, ids: impl Iterator<Item = &'a FunctionId>) -> Vec<FunctionId> {
        let mut subscribed = Vec::new();
        for tracked in ids.filter_map(|id| self.by_id.get(id)) {
            let is_new = tracked.function.live.calls.scaler.await_call();
            if is_new {
                subscribed.push(tracked.function.id.clone());
            }
        }
        subscribed
    }

    /// Returns a function's own activity, which keeps its dependencies awake.
    fn own_activity(&mut self, id: &FunctionId, now: Moment) -> Option<OwnActivity> {
        let function = Arc::clone(&self.by_id.get(id)?.function);
        let usage = function.usage(Tick::of(now.at));
        let mut input = self.input(&function, &usage, now)?;
        self.by_id.get(id)?.expire_uses(&mut input, now);
        Some(decide::own_activity(&input))
    }

    /// Builds the input of a decision, without the function's dependents and dependencies.
    fn input<'a>(
        &mut self,
        function: &'a Function,
        usage: &Usage,
        now: Moment,
    ) -> Option<ScaleInput<'a>> {
        let tracked = self.by_id.get_mut(&function.id)?;
        let mut input = tracked.input(function, usage, now);

        if function.spec.wakes_with_any {
            let age = self.since_any_call(&function.id.namespace, Tick::of(now.at));
            input.uses.add_ended(Reason::AnyCalled, age);
        }
        if self.awake_when_never_called && !input.uses.contains(&Reason::Call) {
            let age = Some(input.since_seen);
            input.uses.add_ended(Reason::NeverCalled, age);
        }
        Some(input)
    }

    fn since_any_call(&mut self, namespace: &Arc<str>, now: Tick) -> Option<Duration> {
        let cached = self.since_any_call.entry(Arc::clone(namespace));
        *cached.or_insert_with(|| {
            let last_requests = self
                .by_id
                .range(FunctionId::new(namespace, "")..)
                .take_while(|(id, _)| id.namespace == *namespace)
                .map(|(_, tracked)| last_request(&tracked.function, now));
            age(last_requests.max()?, now)
        })
    }
}

fn is_wake(function: &Function, decision: &Decision) -> bool {
    function.replicas_requested == 0 && decision.wants_replicas()
}

/// Records a `call` that wakes its target during `OnClick`. The gateway that received it could not
/// know whether it counts.
fn record_waking_call(members: &[Arc<Function>], call: &RecentCall, now: Moment) {
    if let Some(target) = members.iter().find(|member| member.id == call.target)
        && target.replicas_requested == 0
        && target.live.decision().awaits_click()
    {
        let at = u64::try_from(now.utc.timestamp_millis()).unwrap_or_default();
        let request = WakingRequest::new(at, &format!("a call from {}", call.caller));
        target.live.record_waking_request(request);
    }
}

/// Returns the state of the start of `members`, given the input and the decision of each.
fn turn_demand(
    members: &[Arc<Function>],
    inputs: &[&ScaleInput<'_>],
    decisions: &[Decision],
) -> TurnDemand {
    let mut decided = members.iter().zip(decisions);
    if decided.any(|(member, decision)| is_wake(member, decision)) {
        let has_schedule = members.iter().any(|member| member.spec.schedule.is_some());
        if has_schedule && !inputs.iter().any(|input| input.is_in_demand()) {
            return TurnDemand::Scheduled;
        }
        return TurnDemand::Starting;
    }

    // A node autoscaler has to see the pods of all groups, or it would add their nodes one by one.
    let awaits_node = inputs.iter().any(|input| input.has_unschedulable_pod);
    let is_starting = members.iter().any(|member| {
        let state = input::readiness_of(member);
        state == MemberReadiness::AwaitsPod || state == MemberReadiness::Starting
    });
    if is_starting && !awaits_node {
        TurnDemand::Starting
    } else {
        TurnDemand::None
    }
}

/// Returns the time at which a gateway last had a request for the function.
fn last_request(function: &Function, now: Tick) -> Tick {
    let usage = function.usage(now);
    if usage.has_requests() {
        now
    } else {
        usage.calls.last_call
    }
}

/// Returns the requests that would keep a function from stopping for an `Off` period.
fn hold_while_off(decision: &Decision) -> RequestHold {
    // The work that delays the stop may still call the function or its group.
    if decision.wants_replicas() || decision.group.is_some() {
        RequestHold::Queued
    } else {
        RequestHold::All
    }
}

/// Returns whether the function has pods that get extra time to finish their work when they stop.
fn is_draining(function: &Function) -> bool {
    function.may_drain() && !function.pods.is_empty()
}

fn may_be_frozen(input: &ScaleInput<'_>, decision: &Decision) -> bool {
    match decision.may_freeze {
        MayFreeze::Yes => true,
        MayFreeze::Keep => input.frozen.as_ref().is_some_and(|pods| pods.frozen > 0),
        MayFreeze::No => false,
    }
}

/// Lists the dependency cycles among `functions`, and their dependencies that do not exist.
pub fn dependency_problems(
    functions: &[Arc<Function>],
    orchestrator: &dyn Orchestrator,
) -> Vec<(FunctionId, Problem)> {
    let mut graph = DependencyGraph::default();
    for function in functions {
        graph.put(&function.id, &function.spec.depends_on);
    }
    graph.problems(|function: &FunctionId, dependency: &Dependency| {
        orchestrator.dependency_ready(function, dependency)
    })
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use proptest::prelude::*;
    use slimfaas_model::function::WorkloadKind;
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_orchestrator::{OrchestratorFuture, ScaleError, Scaling};
    use slimfaas_registry::pod::{Pod, PodState};
    use slimfaas_registry::view::{Address, BaseUrl};
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    const FUNCTIONS: usize = 6;

    /// An orchestrator without anything but functions.
    struct Empty;

    impl Orchestrator for Empty {
        fn scale<'a>(
            &'a self,
            _scaling: &'a Scaling,
        ) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
            Box::pin(std::future::ready(Err(ScaleError::Unsupported)))
        }

        fn dependency_ready(&self, _function: &FunctionId, _name: &Dependency) -> Option<bool> {
            None
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Call(usize),
        /// A call that lasts until the next one of these.
        Busy(usize),
        Replicas {
            function: usize,
            requested: u32,
            ready: u32,
        },
        Spec {
            function: usize,
            spec: Arc<FunctionSpec>,
        },
        Remove(usize),
        Wait {
            millis: u64,
        },
    }

    prop_compose! {
        fn spec_step()(
            function in 0..FUNCTIONS,
            depends_on in proptest::collection::vec(0..FUNCTIONS, 0..3),
            timeout_secs in 1..20_u64,
            replicas_min in 0..2_u32,
            one_in_six in 0..6_u32,
        ) -> Step {
            let names = depends_on.iter().map(|number| format!("f{number}"));
            let spec = Arc::new(FunctionSpec {
                depends_on: names.map(Dependency::Workload).collect(),
                idle_timeout: Duration::from_secs(timeout_secs),
                replicas_min,
                wakes_with_any: one_in_six == 0,
                ..FunctionSpec::default()
            });
            Step::Spec { function, spec }
        }
    }

    prop_compose! {
        fn replicas_step()(
            function in 0..FUNCTIONS,
            requested in 0..3_u32,
            ready in 0..3_u32,
        ) -> Step {
            Step::Replicas { function, requested, ready }
        }
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            4 => (0..FUNCTIONS).prop_map(Step::Call),
            1 => (0..FUNCTIONS).prop_map(Step::Busy),
            3 => replicas_step(),
            2 => spec_step(),
            1 => (0..FUNCTIONS).prop_map(Step::Remove),
            5 => (0..15_000_u64).prop_map(|millis| Step::Wait { millis }),
        ];
        proptest::collection::vec(step, 1..60)
    }

    fn id(function: usize) -> FunctionId {
        FunctionId::new("default", &format!("f{function}"))
    }

    fn scale(report: &mut FunctionReport, replicas: u32) {
        report.replicas_requested = replicas;
        report.pods.truncate(replicas as usize);
        for number in report.pods.len()..replicas as usize {
            report.pods.push(Pod {
                name: format!("pod-{number}").into(),
                url: Some(BaseUrl::http(Address::Socket(([127, 0, 0, 1], 1).into()))),
                direct_url: None,
                instance: Default::default(),
                state: PodState::Starting,
                message: None,
            });
        }
    }

    struct World {
        registry: Arc<Registry>,
        reports: BTreeMap<usize, FunctionReport>,
        now: Instant,
        generation: u64,
        incremental: ScaleAgenda,
        /// The incremental agenda's latest decision for each function.
        decided: BTreeMap<FunctionId, u32>,
        /// Decides for every function each time.
        complete: ScaleAgenda,
    }

    impl World {
        fn new() -> Self {
            let now = slimfaas_platform::clock::now();
            // Ticks count from the first reading of this process, which must not lie ahead of other
            // tests.
            Tick::of(now);
            Self {
                registry: Registry::new("default"),
                reports: BTreeMap::new(),
                now,
                generation: 0,
                incremental: ScaleAgenda::default(),
                decided: BTreeMap::new(),
                complete: ScaleAgenda::default(),
            }
        }

        fn report(&mut self, function: usize, change: impl FnOnce(&mut FunctionReport)) {
            let report = self
                .reports
                .entry(function)
                .or_insert_with(|| FunctionReport {
                    id: id(function),
                    kind: WorkloadKind::Deployment,
                    created: 0,
                    spec: Arc::default(),
                    problems: Arc::default(),
                    image: None,
                    replicas_requested: 0,
                    autoscaler: None,
                    workload: Default::default(),
                    pods: Vec::new(),
                });
            change(report);
            self.registry.put(report.clone());
        }

        /// Records a call as the proxy and `WakeHandle::called` do.
        fn call(&mut self, function: usize) {
            let Some(function) = self.registry.view().function(&id(function)).cloned() else {
                return;
            };

            function.live.calls.note_call(Tick::of(self.now));
            if function.live.calls.scaler.take_call_awaited() {
                self.incremental.called(&function.id);
            }
        }

        fn begin_or_end_call(&mut self, function: usize) {
            if let Some(function) = self.registry.view().function(&id(function)) {
                let in_flight = &function.live.calls.in_flight;
                if in_flight.get() == 0 {
                    in_flight.enter();
                } else {
                    in_flight.leave();
                }
            }
            self.call(function);
        }

        fn set_replicas(&mut self, function: usize, requested: u32, ready: u32) {
            self.report(function, |report| {
                scale(report, requested);
                for pod in report.pods.iter_mut().take(ready as usize) {
                    pod.state = PodState::Ready;
                }
            });
        }

        fn remove(&mut self, function: usize) {
            // Calls of a removed function stop waking others, which these notice at their
            // deadlines.
            let mut reports = self.reports.values();
            if reports.any(|report| report.spec.wakes_with_any) {
                return;
            }

            self.reports.remove(&function);
            self.registry.remove(&id(function));
        }

        fn wait(&mut self, millis: u64) {
            let until = self.now + Duration::from_millis(millis);
            while let Some(deadline) = self.incremental.next_deadline()
                && deadline <= until
            {
                self.now = deadline;
                self.check();
            }
            self.now = until;
        }

        fn apply(&mut self, step: Step) {
            match step {
                Step::Call(function) => self.call(function),
                Step::Busy(function) => self.begin_or_end_call(function),
                Step::Replicas {
                    function,
                    requested,
                    ready,
                } => self.set_replicas(function, requested, ready),
                Step::Spec { function, spec } => self.report(function, |report| report.spec = spec),
                Step::Remove(function) => self.remove(function),
                Step::Wait { millis } => self.wait(millis),
            }
            self.check();
        }

        /// Decides and scales as the scaler does, and compares with decisions for all functions.
        #[track_caller]
        fn check(&mut self) {
            let now = Moment {
                at: self.now,
                utc: DateTime::UNIX_EPOCH,
            };
            loop {
                self.apply_registry_changes();
                self.decide(now);
                let has_scaled = self.apply_decisions();
                if !has_scaled {
                    break;
                }
            }

            self.complete.recheck_all();
            let complete = decide_due(&mut self.complete, now).into_iter();
            let complete: BTreeMap<_, _> = complete
                .map(|(function, decision)| (function.id.clone(), decision.replicas))
                .collect();
            assert_eq!(self.decided, complete);
        }

        fn apply_registry_changes(&mut self) {
            let view = Arc::clone(&self.registry.view());
            let changed = self.registry.changed_since(&mut self.generation);
            for id in changed.expect("few changes") {
                for agenda in [&mut self.incremental, &mut self.complete] {
                    match view.function(&id) {
                        Some(function) => drop(agenda.put(function, Tick::of(self.now), &Empty)),
                        None => agenda.remove(&id),
                    }
                }
                self.decided.remove(&id);
            }
        }

        fn decide(&mut self, now: Moment) {
            loop {
                let decisions = decide_due(&mut self.incremental, now);
                for (function, decision) in &decisions {
                    self.incremental
                        .set_deadline(&function.id, decision.next.map(|next| self.now + next));
                    self.decided.insert(function.id.clone(), decision.replicas);
                }
                if !self.incremental.await_calls(&decisions) {
                    break;
                }
            }
        }

        /// Scales each function as decided, and returns whether any has changed.
        fn apply_decisions(&mut self) -> bool {
            let mut has_scaled = false;
            for report in self.reports.values_mut() {
                let replicas = self.decided[&report.id];
                if replicas != report.replicas_requested {
                    scale(report, replicas);
                    self.registry.put(report.clone());
                    has_scaled = true;
                }
            }
            has_scaled
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(512))]

        #[test]
        fn deciding_for_changed_functions_equals_deciding_for_all(steps in steps()) {
            let mut world = World::new();
            for step in steps {
                world.apply(step);
            }
        }
    }

    fn decide_due(agenda: &mut ScaleAgenda, now: Moment) -> Vec<(Arc<Function>, Decision)> {
        let due = agenda.take_due(now.at);
        agenda.decide_for(&due, now, &Empty)
    }
}
