//! Computes how many replicas a function needs for its load. Pure.
//!
//! For short synchronous calls, the result follows from the arrival rate and from a replica's
//! capacity (concurrency and call duration). Calls in flight and waiting grow with every
//! bottleneck, such as a saturated database, so they do not decide alone. Queued calls and long
//! calls outlast any window of arrivals, so for them the unfinished work decides.
//!
//! [`recommend_replicas`] has the steps in order, and `tests/sim/src/scaling.rs` measures them.

use std::collections::VecDeque;
use std::time::Duration;

use slimfaas_model::spec::CONCURRENCY_DEFAULT;
pub use slimfaas_registry::decision::{DemandReason, DemandSummary};

/// Window over which calls are counted.
const STABLE_WINDOW: Duration = Duration::from_secs(60);
/// Window that is used instead if fewer than [`CALLS_MIN`] calls ended.
const LONG_WINDOW: Duration = Duration::from_secs(600);
/// Minimum number of completed calls for an estimate.
const CALLS_MIN: f64 = 20.0;
/// Bounds of the window in which a rising rate is detected; the window is one start-up time.
const RISE_MIN: Duration = Duration::from_secs(2);
const RISE_MAX: Duration = Duration::from_secs(15);
/// Standard deviations by which a rise must exceed random variation.
const RISE_SIGMAS: f64 = 2.0;
/// Latency objective: at most this fraction of calls waits longer than [`WAIT_TARGET_SECS`], or
/// than half a call's duration.
const LATE_FRACTION_MAX: f64 = 0.05;
/// Acceptable wait for a slot, in seconds.
const WAIT_TARGET_SECS: f64 = 1.0;
/// Slowdown factor beyond which the bottleneck is assumed not to be the number of replicas.
const SLOWDOWN_MAX: f64 = 1.5;
/// Maximum replicas for clearing a backlog, as a multiple of those that the load needs.
const BACKLOG_FACTOR_MAX: u32 = 2;
/// Replicas that may start at the same time, or as many as are ready.
const STARTING_MAX: u32 = 10;
/// Scale-down stabilization window for replicas that the load needed.
const STABILIZATION: Duration = Duration::from_secs(300);
/// Scale-down stabilization window for replicas that cleared a backlog.
const BACKLOG_STABILIZATION: Duration = Duration::from_secs(60);
/// Scale-down stabilization window for replicas that unfinished work needed.
const WORK_STABILIZATION: Duration = Duration::from_secs(30);
/// Duration from which calls count as long.
const LONG_CALL: Duration = Duration::from_secs(5);
/// Minimum interval between two scale-downs.
const SCALE_DOWN_INTERVAL: Duration = Duration::from_secs(30);
/// Assumed concurrency of a replica before it is measured.
const SLOTS_UNKNOWN: u32 = 10;
/// Assumed call duration before it is measured, in seconds.
const DURATION_UNKNOWN: f64 = 0.3;
/// Assumed start-up time before it is measured.
const START_UP_UNKNOWN: Duration = Duration::from_secs(5);
/// Half-life of the estimates, in seconds.
const HALF_LIFE: f64 = 1800.0;
/// Window of the throughput measurement with several gateways, whose digests may arrive late or
/// together.
const PEER_WINDOW: Duration = Duration::from_secs(3);
/// Interval of the decisions while there are calls.
const DECISION_INTERVAL: Duration = Duration::from_secs(1);
/// Load, in busy slots, above which square-root staffing replaces the exact formula.
const LOAD_EXACT_MAX: f64 = 500.0;
/// Shortest call duration that is estimated, in seconds.
const DURATION_MIN: f64 = 0.001;
/// Largest change of the calls in flight, as a fraction of the completed ones, in a steady state.
const STEADY_CHANGE_MAX: f64 = 0.1;
/// Fraction of the ideal throughput from which a replica counts as not saturated.
const UNSATURATED_EFFICIENCY: f64 = 0.75;
/// Assumed concurrency of a replica that was never saturated, as a multiple of the highest one
/// seen.
const UNSATURATED_HEADROOM: f64 = 2.0;
/// Number of buckets of [`Throughput`].
const LOAD_CLASSES: usize = 14;
/// Values below this are rounding errors.
const EPSILON: f64 = 1e-9;

/// The load of one function at one moment, summed over all gateways.
#[derive(Clone, Debug, Default)]
pub struct Demand {
    /// Time since an arbitrary fixed origin.
    pub at: Duration,
    /// Calls that have arrived since the [`DemandMemory`] was created.
    pub arrived: u64,
    /// Calls that have ended since the [`DemandMemory`] was created.
    pub ended: u64,
    /// Total time that calls have spent in flight since the [`DemandMemory`] was created.
    pub busy: Duration,
    /// Calls that replicas are serving.
    pub in_flight: u32,
    /// Calls that wait for a replica or a slot.
    pub waiting: u32,
    /// The part of `in_flight` and `waiting` that comes from the function's queue.
    pub queue: QueueDemand,
    /// Replicas that the workload requests.
    pub replicas_requested: u32,
    /// Replicas that can serve.
    pub replicas_ready: u32,
    /// Usual time from a new replica's creation until it is ready; `None`: not known yet.
    pub start_up: Option<Duration>,
    /// Concurrency target of each replica. Synchronous calls may exceed it, and then count as
    /// backlog.
    pub slots_per_replica: Option<u32>,
    /// Concurrency limit of the whole function, if it applies to all calls.
    pub slots_per_function: Option<u32>,
    /// Lower bound of the recommendation.
    pub replicas_min: u32,
    /// Upper bound of the recommendation.
    pub replicas_max: u32,
    /// The counts include reports of peers.
    pub has_peers: bool,
}

/// The unfinished calls of a function's queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueDemand {
    /// Calls that are being delivered, or await their completion report.
    pub in_flight: u32,
    /// Calls that are due, and wait only for a slot.
    pub waiting: u32,
}

/// The recommendation of the demand rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Needed {
    /// Recommended number of replicas.
    pub replicas: u32,
    /// The measurements behind the recommendation.
    pub because: DemandSummary,
    /// Time until the next evaluation; `None`: not before the next call.
    pub next: Option<Duration>,
}

/// The estimated load of a function, and the capacity of its replicas.
struct Estimate {
    /// Calls per second.
    rate: f64,
    /// Duration of a call, in seconds.
    duration: f64,
    /// A call has ended recently. Otherwise `duration` is an assumption.
    is_duration_measured: bool,
    /// Effective concurrency of one replica.
    slots: u32,
    start_up: Duration,
}

impl Estimate {
    /// Returns the offered load: the number of slots that are busy on average.
    fn offered(&self) -> f64 {
        self.rate * self.duration
    }

    fn summary(&self, reason: DemandReason) -> DemandSummary {
        let call_millis = round(self.duration * 1000.0);
        DemandSummary {
            reason,
            calls_per_minute: round(self.rate * 60.0),
            call_millis: self.is_duration_measured.then_some(call_millis),
            slots_per_replica: self.slots,
        }
    }
}

/// A number of replicas, with the last step that changed it.
struct Recommendation {
    replicas: u32,
    reason: DemandReason,
}

impl Recommendation {
    fn adjust(&mut self, replicas: u32, reason: DemandReason) {
        if replicas != self.replicas {
            *self = Self { replicas, reason };
        }
    }
}

/// The replicas that each step has asked for. Each has its own stabilization window.
struct ReplicaNeeds {
    load: u32,
    backlog: u32,
    work: u32,
}

/// Recommends a replica count for one function. Runs once a second while it has calls, and at once
/// when calls begin to wait.
pub fn recommend_replicas(load: &Demand, memory: &mut DemandMemory) -> Needed {
    let now = memory.record(load);
    let estimate = memory.estimate(load);

    // The load needs the slots that are busy on average, and spare ones for the latency objective.
    // A rate says little about few calls, so their concurrency bounds the result.
    let usable_replicas = memory.usable_slots(load, now).div_ceil(estimate.slots);
    let load_replicas =
        replicas_for(estimate.offered(), estimate.duration, estimate.slots).min(usable_replicas);
    let mut target = Recommendation {
        replicas: load_replicas,
        reason: DemandReason::Load,
    };

    // Add replicas for a backlog, but only a bounded number: its cause may be another bottleneck.
    let backlog_replicas_max = load_replicas
        .saturating_mul(BACKLOG_FACTOR_MAX)
        .min(usable_replicas);
    let backlog_replicas =
        replicas_for_backlog(load, &estimate).clamp(load_replicas, backlog_replicas_max);
    target.adjust(backlog_replicas, DemandReason::Waiting);

    // Queued calls and long calls need replicas until they end, whenever they arrived.
    let work_replicas = memory.replicas_for_work(load, &estimate);
    target.adjust(target.replicas.max(work_replicas), DemandReason::Unfinished);

    // Limit concurrent starts, delay scale-downs, and apply the configured bounds.
    let startable = target.replicas.min(startable_replicas(load));
    target.adjust(startable, DemandReason::Starting);

    let needs = ReplicaNeeds {
        load: load_replicas,
        backlog: backlog_replicas.min(startable),
        work: work_replicas.min(startable),
    };
    let stabilized = memory.stabilize(&needs, target.replicas, now);
    target.adjust(stabilized, DemandReason::Hold);

    let bounded = within_bounds(target.replicas, load, estimate.slots);
    target.adjust(bounded, DemandReason::Bounds);

    // Without calls or replicas to remove, the result cannot change before the next call.
    let is_at_rest = memory.is_quiet(load) && target.replicas <= load.replicas_min;
    let next_decision_in = if is_at_rest {
        None
    } else {
        Some(DECISION_INTERVAL)
    };
    Needed {
        replicas: target.replicas,
        because: estimate.summary(target.reason),
        next: next_decision_in,
    }
}

/// Returns the replicas that serve the load and also clear the backlog, at the gateways and in
/// overloaded replicas, within one start-up time.
fn replicas_for_backlog(load: &Demand, estimate: &Estimate) -> u32 {
    let ready_slots = estimate.slots.saturating_mul(load.replicas_ready.max(1));
    let backlog = f64::from(load.waiting) + f64::from(load.in_flight.saturating_sub(ready_slots));

    let slots_per_call = (estimate.duration / estimate.start_up.as_secs_f64()).min(1.0);
    let slots = estimate.offered() + backlog * slots_per_call;
    ceil(slots / f64::from(estimate.slots) - EPSILON)
}

/// Returns the most replicas that the limit of concurrent starts allows.
fn startable_replicas(load: &Demand) -> u32 {
    let starting = load.replicas_ready.max(STARTING_MAX);
    let allowed = load.replicas_ready.saturating_add(starting);
    allowed.max(load.replicas_requested)
}

fn within_bounds(replicas: u32, load: &Demand, slots: u32) -> u32 {
    // More replicas than the function has slots could not work.
    let useful = load
        .slots_per_function
        .map_or(u32::MAX, |all| all.max(1).div_ceil(slots));
    replicas
        .min(load.replicas_max)
        .min(useful)
        .max(load.replicas_min)
}

/// The rule's state for one function. Every gateway keeps its own, so that a new leader knows as
/// much as the last.
#[derive(Clone, Debug, Default)]
pub struct DemandMemory {
    /// Samples of the last [`LONG_WINDOW`], about one per second and at least two; the last is the
    /// current one.
    samples: VecDeque<DemandSample>,
    throughput: Throughput,
    /// Current duration of a call, in seconds.
    duration: f64,
    /// Duration of a call without contention, in seconds.
    usual: Option<f64>,
    for_load: SlidingMax,
    for_clearing: SlidingMax,
    for_work: SlidingMax,
    /// Most unfinished calls of the queue, within the time by which reports of peers may lag.
    queued_peak: SlidingMax,
    /// Most unfinished synchronous calls and events.
    synchronous_peak: SlidingMax,
    replicas_requested: u32,
    /// Time of the last observed scale-down.
    last_scale_down: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
struct DemandSample {
    at: Duration,
    arrived: u64,
    ended: u64,
    busy: Duration,
    in_flight: u32,
    /// The sum of the times for which replicas were ready.
    ready_seconds: f64,
}

/// Differences between now and an earlier sample.
struct WindowCounts {
    seconds: f64,
    arrived: f64,
    ended: f64,
    busy: f64,
    /// Change in the number of calls in flight.
    in_flight_change: f64,
    ready_seconds: f64,
}

impl DemandMemory {
    /// Records a sample and updates the estimates; returns the sample's time, which is monotonic.
    fn record(&mut self, load: &Demand) -> Duration {
        if self.samples.is_empty() {
            self.initialize(load);
        }
        let previous = *self.samples.back().expect("initialization adds a sample");
        let now = load.at.max(previous.at);
        let elapsed_secs = (now - previous.at).as_secs_f64();

        if load.replicas_requested < self.replicas_requested {
            self.last_scale_down = Some(now);
        }
        self.replicas_requested = load.replicas_requested;

        // The rule pauses while there are no calls. Counting such a pause as time in which the
        // replicas worked would underestimate their throughput, so the time is capped at the
        // longest window over which throughput is measured.
        let active_secs = elapsed_secs.min(PEER_WINDOW.as_secs_f64());
        let added_ready_seconds = f64::from(load.replicas_ready) * active_secs;
        self.push_sample(DemandSample {
            at: now,
            arrived: load.arrived,
            ended: load.ended,
            busy: load.busy,
            in_flight: load.in_flight,
            ready_seconds: previous.ready_seconds + added_ready_seconds,
        });

        // Reports of peers arrive late or in bursts, which a longer window evens out.
        let window = if load.has_peers {
            PEER_WINDOW
        } else {
            DECISION_INTERVAL
        };
        self.throughput.learn(&self.since(window), elapsed_secs);
        self.learn_duration(elapsed_secs);
        now
    }

    fn initialize(&mut self, load: &Demand) {
        self.samples.push_back(DemandSample {
            at: load.at,
            ..DemandSample::default()
        });

        // The load behind the existing replicas is unknown, so they get one stabilization window.
        self.for_load = SlidingMax::new(STABILIZATION, load.at, load.replicas_requested);
        self.for_clearing = SlidingMax::new(BACKLOG_STABILIZATION, load.at, 0);
        self.for_work = SlidingMax::new(WORK_STABILIZATION, load.at, 0);
        self.queued_peak = SlidingMax::new(PEER_WINDOW, load.at, 0);
        self.synchronous_peak = SlidingMax::new(STABILIZATION, load.at, 0);
    }

    fn push_sample(&mut self, sample: DemandSample) {
        // Asked more often than once a second, the rule replaces the last sample.
        let len = self.samples.len();
        if len > 1 && self.samples[len - 1].at - self.samples[len - 2].at < DECISION_INTERVAL / 2 {
            self.samples.pop_back();
        }
        self.samples.push_back(sample);

        while self.samples.len() > 2 && sample.at - self.samples[0].at > LONG_WINDOW {
            self.samples.pop_front();
        }
    }

    fn estimate(&self, load: &Demand) -> Estimate {
        let start_up = load.start_up.unwrap_or(START_UP_UNKNOWN).max(RISE_MIN);
        Estimate {
            rate: self.arrival_rate(start_up.min(RISE_MAX)),
            duration: self.duration,
            is_duration_measured: self.since(LONG_WINDOW).ended > 0.0,
            slots: self.throughput.slots(self.duration, load.slots_per_replica),
            start_up,
        }
    }

    /// Returns the most slots that synchronous calls may get: as many as were unfinished at once,
    /// and, if calls overlap at all, a spare one for each that has ended recently.
    fn usable_slots(&mut self, load: &Demand, now: Duration) -> u32 {
        let queued = load.queue.in_flight.saturating_add(load.queue.waiting);
        let queued = self.queued_peak.update(now, queued);

        let counted = u32::try_from(load.arrived.saturating_sub(load.ended)).unwrap_or(u32::MAX);
        let unfinished = load.in_flight.saturating_add(load.waiting).max(counted);
        let synchronous = unfinished.saturating_sub(queued);
        // Short calls may begin and end between two samples.
        let peak = self.synchronous_peak.update(now, synchronous).max(1);

        if peak == 1 {
            return 1;
        }
        peak.saturating_add(round(self.since(LONG_WINDOW).ended))
    }

    /// Returns the replicas that keep the calls in flight running, and clear the waiting ones within
    /// one start-up time. Synchronous calls count if they are long, and a replica's concurrency is
    /// configured.
    fn replicas_for_work(&self, load: &Demand, estimate: &Estimate) -> u32 {
        let mut in_flight = load.queue.in_flight;
        let mut waiting = load.queue.waiting;
        if load.slots_per_replica.is_some() && self.has_long_calls() {
            in_flight = in_flight.max(load.in_flight);
            // A delivery that waits for a permit is in flight for the queue, and waiting here.
            let unfinished = load.in_flight.saturating_add(load.waiting);
            waiting = waiting.max(unfinished.saturating_sub(in_flight));
        }

        let duration = estimate
            .duration
            .max(self.recent_duration(estimate.start_up));
        let slots_per_call = (duration / estimate.start_up.as_secs_f64()).min(1.0);
        let slots = f64::from(in_flight) + f64::from(waiting) * slots_per_call;

        let slots_per_replica = load.slots_per_replica.unwrap_or(CONCURRENCY_DEFAULT).max(1);
        ceil(slots / f64::from(slots_per_replica) - EPSILON)
    }

    /// Returns whether the present calls are long. If calls are usually short and many still end,
    /// they are more likely to be slowed down by another bottleneck.
    fn has_long_calls(&self) -> bool {
        let long = LONG_CALL.as_secs_f64();
        let are_usually_long = self.duration >= long;
        let are_few = self.since(2 * LONG_CALL).ended < CALLS_MIN;
        self.recent_duration(LONG_CALL) >= long && (are_usually_long || are_few)
    }

    /// Returns a lower bound of the present duration of calls, in seconds, which reaches `scale`
    /// if they take at least that long. Unlike the estimate, it follows a slowdown at once.
    fn recent_duration(&self, scale: Duration) -> f64 {
        let counted = self.since(scale.saturating_mul(2));
        let in_flight = self.samples.back().map_or(0, |sample| sample.in_flight);
        counted.busy / counted.ended.max(f64::from(in_flight)).max(1.0)
    }

    /// Allows a scale-up to `wanted` immediately, and a scale-down only after stabilization.
    fn stabilize(&mut self, needs: &ReplicaNeeds, wanted: u32, now: Duration) -> u32 {
        let held_for_load = self.for_load.update(now, needs.load);
        let held_for_backlog = self.for_clearing.update(now, needs.backlog);
        let held_for_work = self.for_work.update(now, needs.work);
        if wanted >= self.replicas_requested {
            return wanted;
        }

        let was_just_lowered = self
            .last_scale_down
            .is_some_and(|at| now - at < SCALE_DOWN_INTERVAL);
        if was_just_lowered {
            return self.replicas_requested;
        }

        let held = held_for_load.max(held_for_backlog).max(held_for_work);
        held.min(self.replicas_requested)
    }

    /// Returns whether the function has no calls, and no window contains any.
    fn is_quiet(&self, load: &Demand) -> bool {
        load.in_flight == 0 && load.waiting == 0 && self.since(LONG_WINDOW).arrived == 0.0
    }

    /// Returns the counts within `window`, or since the function is known. After a pause without
    /// calls, everything that was counted since is new.
    fn since(&self, window: Duration) -> WindowCounts {
        let now = self.samples[self.samples.len() - 1];
        let first = self
            .samples
            .partition_point(|sample| now.at - sample.at > window);
        let then = self.samples[first.min(self.samples.len() - 2)];

        WindowCounts {
            seconds: (now.at - then.at).min(window).as_secs_f64().max(1.0),
            arrived: now.arrived.saturating_sub(then.arrived) as f64,
            ended: now.ended.saturating_sub(then.ended) as f64,
            busy: now.busy.saturating_sub(then.busy).as_secs_f64(),
            in_flight_change: f64::from(now.in_flight) - f64::from(then.in_flight),
            ready_seconds: now.ready_seconds - then.ready_seconds,
        }
    }

    /// Estimates the mean call duration, with one call of the usual duration as a prior. Calls in
    /// flight count with their time so far.
    fn learn_duration(&mut self, elapsed_secs: f64) {
        let minute = self.since(STABLE_WINDOW);
        let counted = if minute.ended >= CALLS_MIN {
            minute
        } else {
            self.since(LONG_WINDOW)
        };

        let prior = self.usual.unwrap_or(DURATION_UNKNOWN);
        let measured = ((counted.busy + prior) / (counted.ended + 1.0)).max(DURATION_MIN);
        let is_steady = counted.ended >= CALLS_MIN
            && counted.in_flight_change.abs() <= STEADY_CHANGE_MAX * counted.ended;

        // A speed-up is adopted immediately, a slowdown gradually: its cause may be a database.
        let growth_max = (elapsed_secs / HALF_LIFE).exp2();
        self.usual = match self.usual {
            Some(usual) if is_steady => Some(measured.min(usual * growth_max)),
            Some(usual) => Some(measured.max(usual).min(usual * growth_max)),
            None if is_steady => Some(measured),
            None => None,
        };
        self.duration = measured.min(SLOWDOWN_MAX * self.usual.unwrap_or(measured));
    }

    /// Returns calls per second over the last minute, or over one start-up time if that is
    /// significantly higher.
    fn arrival_rate(&self, start_up: Duration) -> f64 {
        let minute = self.since(STABLE_WINDOW);
        let stable_rate = minute.arrived / minute.seconds;

        let rise = self.since(start_up);
        let random_variation = RISE_SIGMAS * rise.arrived.sqrt();
        let rising_rate = (rise.arrived - random_variation) / rise.seconds;

        stable_rate.max(rising_rate)
    }
}

/// Throughput of one replica, bucketed by its calls in flight: 1, 2, 3 to 4, 5 to 8 and so on.
#[derive(Clone, Debug, Default)]
struct Throughput([LoadClass; LOAD_CLASSES]);

#[derive(Clone, Copy, Debug, Default)]
struct LoadClass {
    replica_seconds: f64,
    ended: f64,
    /// Total time of calls in flight, in seconds.
    busy: f64,
}

impl LoadClass {
    /// Returns the slots that this throughput fills with calls of `duration` (Little's law).
    fn effective_slots(&self, duration: f64) -> f64 {
        self.ended / self.replica_seconds * duration
    }
}

impl Throughput {
    /// Records `elapsed_secs` seconds in which replicas worked at the rates of `counted`.
    fn learn(&mut self, counted: &WindowCounts, elapsed_secs: f64) {
        let kept = (-elapsed_secs / HALF_LIFE).exp2();
        for class in &mut self.0 {
            class.replica_seconds *= kept;
            class.ended *= kept;
            class.busy *= kept;
        }

        if counted.ready_seconds > 0.0 && counted.busy > 0.0 {
            let in_flight = ceil(counted.busy / counted.ready_seconds).max(1);
            let index = u64::from(in_flight).next_power_of_two().ilog2() as usize;
            let class = &mut self.0[index.min(LOAD_CLASSES - 1)];

            let part = (elapsed_secs / counted.seconds).min(1.0);
            class.replica_seconds += counted.ready_seconds * part;
            class.ended += counted.ended * part;
            class.busy += counted.busy * part;
        }
    }

    /// Returns a replica's effective concurrency: its highest throughput times the duration of a
    /// call.
    fn slots(&self, duration: f64, limit: Option<u32>) -> u32 {
        let limit = limit.map(|limit| limit.max(1));
        let seen = self.0.iter().filter(|class| class.ended >= CALLS_MIN);
        let Some(highest) = seen.clone().next_back() else {
            return limit.unwrap_or(SLOTS_UNKNOWN);
        };

        let in_flight = highest.busy / highest.replica_seconds;
        if highest.effective_slots(duration) >= UNSATURATED_EFFICIENCY * in_flight {
            // Calls were not slowed down, so a replica can serve more than it has ever had to.
            return limit.unwrap_or(round(UNSATURATED_HEADROOM * in_flight).max(1));
        }

        let best = seen
            .map(|class| class.effective_slots(duration))
            .fold(0.0, f64::max);
        round(best).clamp(1, limit.unwrap_or(u32::MAX))
    }
}

/// The maximum over a sliding window.
#[derive(Clone, Debug, Default)]
struct SlidingMax {
    lasts: Duration,
    /// Values that are larger than all later ones, hence in descending order.
    values: VecDeque<(Duration, u32)>,
}

impl SlidingMax {
    fn new(lasts: Duration, now: Duration, value: u32) -> Self {
        Self {
            lasts,
            values: VecDeque::from([(now, value)]),
        }
    }

    fn update(&mut self, now: Duration, value: u32) -> u32 {
        while self.values.back().is_some_and(|(_, last)| *last <= value) {
            self.values.pop_back();
        }
        self.values.push_back((now, value));

        while let Some((at, _)) = self.values.front()
            && now - *at > self.lasts
        {
            self.values.pop_front();
        }
        let (_, max) = self.values[0];
        max
    }
}

/// Returns the fewest replicas that meet the latency objective for an offered load (arrival rate
/// times duration).
fn replicas_for(offered_load: f64, duration_secs: f64, slots_per_replica: u32) -> u32 {
    if offered_load <= 0.0 {
        return 0;
    }
    if offered_load > LOAD_EXACT_MAX {
        // Square-root staffing approximates the loop below, which takes one step per slot.
        let slots = offered_load + offered_load.sqrt();
        return ceil(slots / f64::from(slots_per_replica));
    }

    // The recurrence of Erlang B: the fraction of calls that find all slots busy, if such calls are
    // dropped. It is 1 without slots and falls towards 0 with each one, so the loop ends.
    let mut blocking_probability = 1.0;
    let mut slots = 0_u32;
    loop {
        slots += 1;
        let capacity = f64::from(slots);
        blocking_probability =
            offered_load * blocking_probability / (capacity + offered_load * blocking_probability);
        if blocking_probability < EPSILON {
            // Practically no call waits, so the rest of this replica's slots need no check.
            return slots.div_ceil(slots_per_replica);
        }

        // The queue is stable only with more slots than load, and slots come in whole replicas.
        let is_candidate = capacity > offered_load && slots.is_multiple_of(slots_per_replica);
        if is_candidate
            && late_fraction(offered_load, duration_secs, capacity, blocking_probability)
                <= LATE_FRACTION_MAX
        {
            return slots / slots_per_replica;
        }
    }
}

/// Returns the fraction of calls that wait longer than the latency objective in an M/M/c queue.
fn late_fraction(offered: f64, duration: f64, slots: f64, erlang_b: f64) -> f64 {
    let wait = WAIT_TARGET_SECS.max(duration / 2.0);
    let erlang_c = erlang_b / (1.0 - offered / slots * (1.0 - erlang_b));
    erlang_c * (-(slots - offered) * wait / duration).exp()
}

/// Rounds up, saturating at the bounds of `u32`.
fn ceil(value: f64) -> u32 {
    value.ceil() as u32
}

fn round(value: f64) -> u32 {
    value.round_ties_even() as u32
}

#[cfg(test)]
mod tests;
