//! Tracks which functions may need another decision, and the state of each between two decisions.
//!
//! A pass decides for functions that changed, were called or reached a deadline, and for everything
//! that these depend on. All others would get the same decision again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use slimfaas_model::freeze::MayFreeze;
use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::clock::{Instant, Tick};
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::Function;

use crate::changes::ReplicaChanges;
use crate::decide::{self, Decision, Dependents, Reason, ScaleInput, ScheduleAges};
use crate::demand::Needed;
use crate::depends::{self, Blocker, BlockerKind, DependencyGraph, OwnActivity};
use crate::forecast::CallForecast;
use crate::schedule::{self, ScheduleOutcome};
use crate::tracker::DemandTracker;

/// Timers do not follow the wall clock when it is set, or when a laptop sleeps: a function with a
/// schedule is checked this often at least.
const WALL_CLOCK_RECHECK: Duration = Duration::from_secs(15 * 60);

/// One moment, on both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) at: Instant,
    pub(crate) utc: DateTime<Utc>,
}

#[derive(Default)]
pub(crate) struct ScalePlan {
    graph: DependencyGraph,
    functions: TrackedFunctions,
    /// Functions to decide for in the next pass.
    due: BTreeSet<FunctionId>,
    deadlines: BTreeSet<(Instant, FunctionId)>,
    /// Functions that a call of any function would wake, by themselves or because of a dependent.
    asleep_until_any: BTreeSet<FunctionId>,
    /// Functions with dependencies that may be frozen, or whose thaw waits for a dependency.
    frozen: BTreeSet<FunctionId>,
}

#[derive(Default)]
struct TrackedFunctions {
    known: BTreeMap<FunctionId, TrackedFunction>,
    awake_when_never_called: bool,
    /// Time since some function was called or busy, once a decision of this pass has needed it.
    since_any_call: Option<Option<Duration>>,
}

/// The state of one function between decisions.
struct TrackedFunction {
    function: Arc<Function>,
    first_seen: Tick,
    /// Some dependent was starting at the last decision.
    held: bool,
    /// The last decision was for [`Reason::Replacement`].
    was_replacing: bool,
    /// The dependent last seen starting, and when. Its start is a use of this function, though not
    /// a call.
    last_held: Option<(Tick, FunctionId)>,
    /// The schedule's outcome and since when it holds; computing it takes microseconds.
    schedule: Option<(DateTime<Utc>, ScheduleOutcome)>,
    forecast: CallForecast,
    changes: ReplicaChanges,
    /// State of the demand rule, if the function scales by demand.
    demand: Option<Box<DemandTracker>>,
    deadline: Option<Instant>,
}

impl ScalePlan {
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
        self.functions.known.keys()
    }

    pub(crate) fn contains(&self, id: &FunctionId) -> bool {
        self.functions.known.contains_key(id)
    }

    /// Follows the registry: `function` is new or has changed. True: its dependencies have changed.
    pub(crate) fn put(
        &mut self,
        function: &Arc<Function>,
        now: Tick,
        cluster: &dyn Orchestrator,
    ) -> bool {
        let id = &function.id;
        let former = self.functions.known.remove(id);
        let availability = |memory: &TrackedFunction| {
            (is_ready(&memory.function), memory.is_asleep_or_waking(now))
        };
        let was_available = former.as_ref().map(availability);
        let requested = function.replicas_requested;
        let from = former
            .as_ref()
            .map_or(requested, |former| former.function.replicas_requested);
        let mut memory = match former {
            Some(former) if Arc::ptr_eq(&former.function.spec, &function.spec) => TrackedFunction {
                function: Arc::clone(function),
                ..former
            },
            Some(former) => TrackedFunction {
                function: Arc::clone(function),
                schedule: None,
                ..former
            },
            None => TrackedFunction {
                function: Arc::clone(function),
                first_seen: now,
                held: false,
                was_replacing: false,
                last_held: None,
                schedule: None,
                forecast: CallForecast::default(),
                changes: ReplicaChanges::new(function, now),
                demand: None,
                deadline: None,
            },
        };
        memory.follow_demand(now);
        if from != requested {
            memory
                .changes
                .scaled(from, function, cluster.replicas_manager(id, requested), now);
        }
        memory.changes.follow_pods(function, now);
        let is_available = availability(&memory);
        self.functions.known.insert(id.clone(), memory);
        self.due.insert(id.clone());
        // Its former dependencies may no longer be needed.
        let former: Vec<FunctionId> = self.graph.dependencies(id).into_iter().cloned().collect();
        let changed = self.graph.put(id, &function.spec.depends_on);
        if changed {
            self.due.extend(former);
        }
        if changed || was_available != Some(is_available) {
            // They may wait for it.
            self.due
                .extend(self.graph.dependents(id).into_iter().cloned());
        }
        changed
    }

    /// Follows the registry: the function is gone.
    pub(crate) fn remove(&mut self, id: &FunctionId) {
        self.set_deadline(id, None);
        self.due.extend(
            self.graph
                .dependencies(id)
                .into_iter()
                .chain(self.graph.dependents(id))
                .cloned(),
        );
        self.graph.remove(id);
        self.functions.known.remove(id);
        self.asleep_until_any.remove(id);
        self.frozen.remove(id);
    }

    /// Cycles of dependencies that contain one of `ids`, in words.
    pub(crate) fn cycles<'a>(&'a self, ids: impl Iterator<Item = &'a FunctionId>) -> Vec<String> {
        self.graph
            .cycles(ids)
            .iter()
            .map(|cycle| depends::describe(cycle))
            .collect()
    }

    /// The function was called, and something that sleeps may be needed now.
    pub(crate) fn called(&mut self, id: &FunctionId) {
        self.due.extend(self.asleep_until_any.iter().cloned());
        self.recheck(id);
    }

    /// Decides for the function in the next pass.
    pub(crate) fn recheck(&mut self, id: &FunctionId) {
        self.due.insert(id.clone());
    }

    /// Decides for frozen functions in the next pass, because a workload that they depend on may
    /// have changed.
    pub(crate) fn recheck_frozen(&mut self) {
        self.due.extend(self.frozen.iter().cloned());
    }

    /// Records a decision of a gateway that `leads` or not, and adds the function's conflict to it
    /// if there is one.
    pub(crate) fn decided(
        &mut self,
        function: &Function,
        decision: &mut Decision,
        leads: bool,
        now: Tick,
    ) {
        if let Some(memory) = self.functions.known.get_mut(&function.id) {
            memory
                .changes
                .decided(function.replicas_requested, decision, leads, now);
        }
    }

    pub(crate) fn recheck_all(&mut self) {
        self.due.extend(self.functions.known.keys().cloned());
    }

    /// Decides for the function at this instant, whatever happens before. Replaces its former
    /// deadline.
    pub(crate) fn set_deadline(&mut self, id: &FunctionId, deadline: Option<Instant>) {
        let Some(memory) = self.functions.known.get_mut(id) else {
            return;
        };
        if let Some(former) = std::mem::replace(&mut memory.deadline, deadline) {
            self.deadlines.remove(&(former, id.clone()));
        }
        self.deadlines
            .extend(deadline.map(|deadline| (deadline, id.clone())));
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Decides for all functions whose decision may have changed, in the order of their ids.
    pub(crate) fn decide(
        &mut self,
        now: Moment,
        cluster: &dyn Orchestrator,
    ) -> Vec<(Arc<Function>, Decision)> {
        while let Some((_, id)) = self
            .deadlines
            .first()
            .filter(|(deadline, _)| *deadline <= now.at)
        {
            let id = id.clone();
            self.set_deadline(&id, None);
            self.due.insert(id);
        }
        self.functions.since_any_call = None;
        let mut due = std::mem::take(&mut self.due);
        let dependencies = due
            .iter()
            .flat_map(|id| self.graph.dependencies(id))
            .cloned();
        // Unlike `collect`, `extend` does not buffer the duplicates, whose number can be quadratic.
        let mut distinct = BTreeSet::new();
        distinct.extend(dependencies);
        due.append(&mut distinct);
        due.iter()
            .filter_map(|id| self.decide_one(id, now, cluster))
            .collect()
    }

    fn decide_one(
        &mut self,
        id: &FunctionId,
        now: Moment,
        cluster: &dyn Orchestrator,
    ) -> Option<(Arc<Function>, Decision)> {
        let function = Arc::clone(&self.functions.known.get(id)?.function);
        let dependents = self.dependents(id, now);
        let reading = self.functions.read(&function, now);
        let demand = self
            .functions
            .demand(&function, reading.replicas_when_needed(), now);
        let reading = ScaleInput {
            dependents,
            blocked_by: self.blocker(id, cluster),
            demand,
            ..reading
        };
        let tick = Tick::of(now.at);
        self.functions
            .known
            .get_mut(id)?
            .changes
            .used(reading.unused_for(), tick);
        let mut decision = decide::decide(&reading);
        self.functions.known.get_mut(id)?.was_replacing = decision.reason == Reason::Replacement;
        let was_frozen = self.frozen.remove(id);
        if function.spec.depends_on.is_empty() {
            return Some((function, decision));
        }
        // Its own uses decide what it asks of its dependencies; it may be up for its dependents.
        decision.next = [
            decision.next,
            decide::unused_in(&reading),
            reading.pending_wake,
        ]
        .into_iter()
        .flatten()
        .min();
        decision.awaits_call |= decide::would_start(&reading);
        let is_frozen = match decision.may_freeze {
            MayFreeze::Yes => true,
            MayFreeze::Keep => reading.frozen.as_ref().is_some_and(|pods| pods.frozen > 0),
            MayFreeze::No => false,
        };
        let awaited = self.awaited_dependency(&function, was_frozen || is_frozen, tick, cluster);
        decision.holds_requests = awaited.is_some();
        if is_frozen || (was_frozen && decision.holds_requests) {
            self.frozen.insert(id.clone());
        }
        if let Some((blocker, recheck)) = awaited.filter(|_| reading.waiting > 0) {
            decision.next = [decision.next, recheck].into_iter().flatten().min();
            if decision.replicas == function.replicas_requested {
                decision.reason = Reason::BlockedByDependency(blocker);
            }
        }
        Some((function, decision))
    }

    /// Returns the first direct dependency that is not ready.
    fn blocker(&self, id: &FunctionId, cluster: &dyn Orchestrator) -> Option<Blocker> {
        let is_ready = |id: &FunctionId| {
            self.functions
                .known
                .get(id)
                .is_some_and(|memory| is_ready(&memory.function))
        };
        self.graph.blocker(id, is_ready, |dependency| {
            cluster.dependency_ready(id, dependency)
        })
    }

    /// Returns a direct or transitive dependency for which the requests of a function with replicas
    /// must wait, and the time after which to check it again.
    ///
    /// A thaw waits for all dependencies, as a start does. A running function waits only for those
    /// that were scaled to zero: it may be able to answer during an outage of a dependency.
    fn awaited_dependency(
        &self,
        function: &Function,
        is_frozen: bool,
        now: Tick,
        cluster: &dyn Orchestrator,
    ) -> Option<(Blocker, Option<Duration>)> {
        if function.replicas_requested == 0 {
            return None;
        }
        let id = &function.id;
        let mut dependencies = self.graph.dependencies(id).into_iter();
        if is_frozen {
            let blocker = dependencies
                .chain([id])
                .find_map(|id| self.blocker(id, cluster))?;
            let recheck = depends::recheck_interval(&blocker);
            return Some((blocker, recheck));
        }
        let is_circular = self.graph.circular_with(id);
        dependencies.find_map(|on| {
            let memory = self.functions.known.get(on)?;
            (memory.is_asleep_or_waking(now) && !is_circular(on)).then(|| {
                let dependency = Dependency::Workload(on.name.to_string());
                (
                    Blocker {
                        dependency,
                        kind: BlockerKind::Function,
                    },
                    memory.changes.starting(now),
                )
            })
        })
    }

    fn dependents(&mut self, id: &FunctionId, now: Moment) -> Dependents {
        let functions = &mut self.functions;
        let asked = self
            .graph
            .asked(id, |dependent| functions.own(dependent, now));
        let Some(memory) = functions.known.get_mut(id) else {
            return Dependents::default();
        };
        let tick = Tick::of(now.at);
        match &asked.starting {
            Some(starting) => memory.last_held = Some((tick, starting.clone())),
            // It was starting until now, whatever ended that.
            None if memory.held => {
                memory.last_held = memory.last_held.take().map(|(_, by)| (tick, by))
            }
            None => {}
        }
        memory.held = asked.starting.is_some();
        let held = memory
            .last_held
            .as_ref()
            .map(|(at, by)| (at.until(tick), by.clone()));
        Dependents {
            waiting: asked.busy.or(asked.starting),
            called: asked
                .used
                .into_iter()
                .chain(held)
                .min_by_key(|(age, _)| *age),
        }
    }

    /// Asks to be notified of each call that would change one of these decisions. True: a call may
    /// have come before that, so decide again.
    pub(crate) fn await_calls(&mut self, decisions: &[(Arc<Function>, Decision)]) -> bool {
        let had_any = !self.asleep_until_any.is_empty();
        let mut concerned: BTreeSet<&FunctionId> = BTreeSet::new();
        for (function, decision) in decisions {
            let mut wakes_with_any = false;
            if decision.awaits_call {
                let users: Vec<_> = self
                    .graph
                    .dependents(&function.id)
                    .into_iter()
                    .chain([&function.id])
                    .collect();
                let is_any = |id: &&FunctionId| {
                    self.functions
                        .known
                        .get(*id)
                        .is_some_and(|memory| memory.function.spec.wakes_with_any)
                };
                wakes_with_any = users.iter().any(is_any);
                concerned.extend(users);
            }
            if wakes_with_any {
                self.asleep_until_any.insert(function.id.clone());
            } else {
                self.asleep_until_any.remove(&function.id);
            }
        }
        let await_call = |id: &&FunctionId| {
            self.functions
                .known
                .get(*id)
                .is_some_and(|memory| memory.function.live.calls.scaler.await_call())
        };
        let newly: Vec<FunctionId> = concerned.into_iter().filter(await_call).cloned().collect();
        let newly_any = match (had_any, !self.asleep_until_any.is_empty()) {
            (false, true) => self.functions.known.keys().filter(await_call).count(),
            (true, true) => decisions
                .iter()
                .map(|(function, _)| &function.id)
                .filter(await_call)
                .count(),
            (_, false) => 0,
        };
        if newly_any > 0 {
            self.due.extend(self.asleep_until_any.iter().cloned());
        }
        let is_new = newly_any > 0 || !newly.is_empty();
        self.due.extend(newly);
        is_new
    }
}

impl TrackedFunctions {
    /// Returns a function's own activity, which keeps its dependencies awake.
    fn own(&mut self, id: &FunctionId, now: Moment) -> OwnActivity {
        let Some(memory) = self.known.get(id) else {
            return OwnActivity::default();
        };
        let function = Arc::clone(&memory.function);
        decide::own(&self.read(&function, now))
    }

    /// The function by itself, without its dependents and dependencies.
    fn read<'a>(&mut self, function: &'a Function, now: Moment) -> ScaleInput<'a> {
        let tick = Tick::of(now.at);
        let memory = self.known.get_mut(&function.id);
        let usage = function.usage(tick);
        let last_call = usage.calls.last_call;
        let (first_seen, schedule, expected) =
            memory.map_or((tick, ScheduleAges::default(), None), |memory| {
                (
                    memory.first_seen,
                    memory.schedule(now.utc),
                    memory.forecast.expected(last_call, tick),
                )
            });
        let reading = ScaleInput {
            spec: &function.spec,
            replicas_requested: function.replicas_requested,
            replicas_ready: function.replicas_ready(),
            waiting: usage.waiting(),
            in_flight: usage.calls.in_flight,
            is_connected: usage.direct.is_in_use(),
            must_stay_up: function.services.needs_replica(function.replicas_requested),
            since_call: (last_call != Tick::NEVER).then(|| last_call.until(tick)),
            since_seen: first_seen.until(tick),
            since_any_call: if function.spec.wakes_with_any {
                self.since_any_call(tick)
            } else {
                None
            },
            awake_when_never_called: self.awake_when_never_called,
            schedule,
            dependents: Dependents::default(),
            blocked_by: None,
            unschedulable: function
                .pods
                .iter()
                .any(|pod| matches!(pod.state, PodState::Pending(Some(_)))),
            demand: None,
            autoscaler: function.autoscaler.as_deref(),
            triggers: by_triggers(function),
            expected,
            frozen: function
                .spec
                .freeze_for
                .map(|_| function.live.freezing.read(&function.pods, tick)),
            has_starved_pod: function.resources.has_starved_pod,
            was_replacing: self
                .known
                .get(&function.id)
                .is_some_and(|memory| memory.was_replacing),
            grace: None,
            pending_wake: None,
        };
        let Some(TrackedFunction { changes, .. }) = self.known.get(&function.id) else {
            return reading;
        };
        let grace = changes.grace(reading.idle_timeout(), tick);
        ScaleInput {
            grace,
            pending_wake: changes.pending_wake(tick),
            ..reading
        }
    }

    fn demand(&mut self, function: &Function, replicas_min: u32, now: Moment) -> Option<Needed> {
        let tracker = self.known.get_mut(&function.id)?.demand.as_mut()?;
        let replicas_max = function.spec.scales_by_demand()?;
        Some(tracker.needed(function, replicas_min, replicas_max, Tick::of(now.at)))
    }

    fn since_any_call(&mut self, now: Tick) -> Option<Duration> {
        *self.since_any_call.get_or_insert_with(|| {
            let last = |memory: &TrackedFunction| {
                let usage = memory.function.usage(now);
                if usage.has_requests() {
                    now
                } else {
                    usage.calls.last_call
                }
            };
            let last = self
                .known
                .values()
                .map(last)
                .max()
                .filter(|last| *last != Tick::NEVER);
            last.map(|last| last.until(now))
        })
    }
}

impl TrackedFunction {
    fn is_asleep_or_waking(&self, now: Tick) -> bool {
        let is_waking = self.function.replicas_ready() == 0 && self.changes.starting(now).is_some();
        self.function.replicas_requested == 0 || is_waking
    }

    fn follow_demand(&mut self, now: Tick) {
        if self.function.spec.scales_by_demand().is_some() {
            self.demand
                .get_or_insert_default()
                .follow(&self.function.pods, now);
        } else {
            self.demand = None;
        }
    }

    fn schedule(&mut self, now: DateTime<Utc>) -> ScheduleAges {
        let Some(schedule) = &self.function.spec.schedule else {
            return ScheduleAges::default();
        };
        let holds = |(from, outcome): &(DateTime<Utc>, ScheduleOutcome)| {
            *from <= now && outcome.next_change.is_none_or(|change| now < change)
        };
        if !self.schedule.as_ref().is_some_and(holds) {
            self.schedule = Some((now, schedule::outcome(schedule, now)));
        }
        let outcome = self
            .schedule
            .as_ref()
            .map(|(_, outcome)| outcome)
            .expect("computed just above");
        // A negative difference is a clock that was set back: nothing has passed.
        let between =
            |from: DateTime<Utc>, to: DateTime<Utc>| (to - from).to_std().unwrap_or_default();
        ScheduleAges {
            since_wake: outcome.last_wake.map(|wake| between(wake, now)),
            overrides: outcome.overrides.unwrap_or_default(),
            change_in: outcome
                .next_change
                .map(|change| between(now, change).min(WALL_CLOCK_RECHECK)),
        }
    }
}

/// Lists the dependency cycles among `functions`, and their dependencies that do not exist.
pub fn dependency_problems(
    functions: &[Arc<Function>],
    cluster: &dyn Orchestrator,
) -> Vec<(FunctionId, Problem)> {
    let mut graph = DependencyGraph::default();
    for function in functions {
        graph.put(&function.id, &function.spec.depends_on);
    }
    graph.problems(|function: &FunctionId, dependency: &Dependency| {
        cluster.dependency_ready(function, dependency)
    })
}

/// Returns the replicas that a function's triggers ask for; the current ones until they are
/// evaluated. At zero replicas the last result is stale, and is ignored unless the triggers may
/// scale from zero.
fn by_triggers(function: &Function) -> Option<u32> {
    let may_start = function
        .spec
        .scale
        .as_ref()
        .is_some_and(|scale| scale.from_zero);
    if function.replicas_requested == 0 && !may_start {
        return function.spec.has_triggers().then_some(0);
    }
    function.spec.has_triggers().then(|| {
        function
            .live
            .triggers()
            .replicas
            .unwrap_or(function.replicas_requested)
    })
}

/// Returns whether functions that depend on it may start.
fn is_ready(function: &Function) -> bool {
    function.replicas_ready() >= function.spec.replicas_to_be_ready()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use slimfaas_model::function::WorkloadKind;
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_orchestrator::{OrchestratorFuture, ScaleError, Scaling};
    use slimfaas_registry::pod::Pod;
    use slimfaas_registry::view::{Address, BaseUrl};
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    const FUNCTIONS: usize = 6;

    /// A cluster without anything but functions.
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
            depends_on: Vec<usize>,
            timeout_secs: u64,
            replicas_min: u32,
            wakes_with_any: bool,
        },
        Remove(usize),
        Wait {
            millis: u64,
        },
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let function = || 0..FUNCTIONS;
        let spec = (
            function(),
            proptest::collection::vec(function(), 0..3),
            1..20_u64,
            0..2_u32,
            0..6_u32,
        );
        let step = prop_oneof![
            4 => function().prop_map(Step::Call),
            1 => function().prop_map(Step::Busy),
            3 => (function(), 0..3_u32, 0..3_u32)
                .prop_map(|(function, requested, ready)| Step::Replicas { function, requested, ready }),
            2 => spec.prop_map(|(function, depends_on, timeout_secs, replicas_min, any)| Step::Spec {
                function, depends_on, timeout_secs, replicas_min, wakes_with_any: any == 0,
            }),
            1 => function().prop_map(Step::Remove),
            5 => (0..15_000_u64).prop_map(|millis| Step::Wait { millis }),
        ];
        proptest::collection::vec(step, 1..60)
    }

    fn id(function: usize) -> FunctionId {
        FunctionId::new("default", &format!("f{function}"))
    }

    fn scale(report: &mut FunctionReport, replicas: u32) {
        let pod = |number: u32| Pod {
            name: format!("pod-{number}").into(),
            url: Some(BaseUrl::http(Address::Socket(([127, 0, 0, 1], 1).into()))),
            direct_url: None,
            state: PodState::Starting,
            message: None,
        };
        let known = u32::try_from(report.pods.len()).expect("few pods");
        report.replicas_requested = replicas;
        report.pods.truncate(replicas as usize);
        report.pods.extend((known..replicas).map(pod));
    }

    struct World {
        registry: Arc<Registry>,
        reports: BTreeMap<usize, FunctionReport>,
        now: Instant,
        generation: u64,
        incremental: ScalePlan,
        /// The incremental plan's latest decision for each function.
        decided: BTreeMap<FunctionId, u32>,
        /// Decides for every function each time.
        complete: ScalePlan,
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
                incremental: ScalePlan::default(),
                decided: BTreeMap::new(),
                complete: ScalePlan::default(),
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
                    pods: Vec::new(),
                });
            change(report);
            self.registry.put(report.clone());
        }

        /// Records a call as the proxy and `WakeHandle::called` do.
        fn call(&mut self, function: usize, in_flight: impl Fn(u32) -> u32) {
            let Some(function) = self.registry.view().function(&id(function)).cloned() else {
                return;
            };
            let live = &function.live;
            let gauge = &live.calls.in_flight;
            let wanted = in_flight(gauge.get());
            if wanted > gauge.get() {
                gauge.enter();
            }
            if wanted < gauge.get() {
                gauge.leave();
            }
            live.calls.note_call(Tick::of(self.now));
            if live.calls.scaler.take_call_awaited() {
                self.incremental.called(&function.id);
            }
        }

        fn apply(&mut self, step: Step) {
            match step {
                Step::Call(function) => self.call(function, |in_flight| in_flight),
                Step::Busy(function) => self.call(function, |in_flight| 1 - in_flight),
                Step::Replicas {
                    function,
                    requested,
                    ready,
                } => self.report(function, |report| {
                    scale(report, requested);
                    report
                        .pods
                        .iter_mut()
                        .take(ready as usize)
                        .for_each(|pod| pod.state = PodState::Ready);
                }),
                Step::Spec {
                    function,
                    depends_on,
                    timeout_secs,
                    replicas_min,
                    wakes_with_any,
                } => {
                    self.report(function, |report| {
                        report.spec = Arc::new(FunctionSpec {
                            depends_on: depends_on
                                .iter()
                                .map(|on| Dependency::Workload(format!("f{on}")))
                                .collect(),
                            idle_timeout: Duration::from_secs(timeout_secs),
                            replicas_min,
                            wakes_with_any,
                            ..FunctionSpec::default()
                        });
                    });
                }
                // Calls of a removed function stop waking others, which these notice at their
                // deadlines.
                Step::Remove(_)
                    if self
                        .reports
                        .values()
                        .any(|report| report.spec.wakes_with_any) => {}
                Step::Remove(function) => {
                    self.reports.remove(&function);
                    self.registry.remove(&id(function));
                }
                Step::Wait { millis } => {
                    let until = self.now + Duration::from_millis(millis);
                    while let Some(deadline) = self
                        .incremental
                        .next_deadline()
                        .filter(|deadline| *deadline <= until)
                    {
                        self.now = deadline;
                        self.check();
                    }
                    self.now = until;
                }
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
            while self.pass(now) {}
            self.complete.recheck_all();
            let complete = self.complete.decide(now, &Empty).into_iter();
            let complete: BTreeMap<_, _> = complete
                .map(|(function, decision)| (function.id.clone(), decision.replicas))
                .collect();
            assert_eq!(self.decided, complete);
        }

        /// Runs one pass; returns true if something was scaled.
        fn pass(&mut self, now: Moment) -> bool {
            let view = Arc::clone(&self.registry.view());
            for id in self
                .registry
                .changed_since(&mut self.generation)
                .expect("few changes")
            {
                for plan in [&mut self.incremental, &mut self.complete] {
                    match view.function(&id) {
                        Some(function) => drop(plan.put(function, Tick::of(self.now), &Empty)),
                        None => plan.remove(&id),
                    }
                }
                self.decided.remove(&id);
            }
            loop {
                let decisions = self.incremental.decide(now, &Empty);
                for (function, decision) in &decisions {
                    self.incremental
                        .set_deadline(&function.id, decision.next.map(|next| self.now + next));
                    self.decided.insert(function.id.clone(), decision.replicas);
                }
                if !self.incremental.await_calls(&decisions) {
                    break;
                }
            }
            let requested = |function: &usize| self.reports[function].replicas_requested;
            let wanted = self
                .reports
                .keys()
                .map(|function| (*function, self.decided[&id(*function)]));
            let wanted: Vec<_> = wanted
                .filter(|(function, replicas)| requested(function) != *replicas)
                .collect();
            for (function, replicas) in &wanted {
                self.report(*function, |report| scale(report, *replicas));
            }
            !wanted.is_empty()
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
}
