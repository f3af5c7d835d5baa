//! How many replicas a function needs for its calls. Pure: what the gateways counted comes in, with times since a start.
//!
//! The answer follows from what callers do (calls per second) and from what a replica can do (calls at once, duration of
//! a call). Calls in flight and waiting grow with every bottleneck, also with a full database, so they never decide
//! alone. [`needed`] has the steps in order; `docs/scaling.md` explains them, `tests/sim/src/scaling.rs` measures them.

use std::collections::VecDeque;
use std::time::Duration;

/// Calls are counted over this time,
const STEADY: Duration = Duration::from_secs(60);
/// or over this one if fewer than [`ENOUGH`] ended.
const LONG: Duration = Duration::from_secs(600);
/// Ended calls from which something is learnt.
const ENOUGH: f64 = 20.0;
/// A rise is looked for within one start-up time, within these bounds,
const RISE_MIN: Duration = Duration::from_secs(2);
const RISE_MAX: Duration = Duration::from_secs(15);
/// and believed if it is so many standard deviations beyond chance.
const SURE: f64 = 2.0;
/// The promise: at most this part of the calls waits longer than [`WAIT_OK`], or than half of a call's duration.
const LATE_MAX: f64 = 0.05;
const WAIT_OK: f64 = 1.0;
/// Calls that take so many times their usual duration have another bottleneck than too few replicas.
const SLOWER_MAX: f64 = 1.5;
/// To clear what waits, at most so many times the replicas that the load needs.
const CLEAR_MAX: u32 = 2;
/// Replicas that may start at the same time, or as many as are ready.
const STARTING_MAX: u32 = 10;
/// How long replicas stay that the load needed,
const HOLD: Duration = Duration::from_secs(300);
/// and those that were needed to clear what waited.
const HOLD_CLEARING: Duration = Duration::from_secs(60);
/// Least time between two steps down.
const LOWER_EVERY: Duration = Duration::from_secs(30);
/// Of a replica of which nothing is known: calls at once, seconds for each, and the time to start.
const SLOTS_UNKNOWN: u32 = 10;
const DURATION_UNKNOWN: f64 = 0.3;
const START_UP_UNKNOWN: Duration = Duration::from_secs(5);
/// What was learnt counts half after this time.
const HALF_LIFE: f64 = 1800.0;
/// The throughput of replicas is measured over this time if several gateways count: messages come late or two at a time.
const EVEN: Duration = Duration::from_secs(3);
/// Interval of the decisions while there are calls.
const EVERY: Duration = Duration::from_secs(1);
/// Above this load (in slots) a square root replaces the exact formula.
const LOAD_EXACT_MAX: f64 = 500.0;

/// What all gateways together know about one function at one moment.
#[derive(Clone, Debug, Default)]
pub struct Demand {
    /// Since any fixed start.
    pub at: Duration,
    /// Calls that came and that ended, and the time that they spent in slots: sums since the memory was created.
    pub came: u64,
    pub ended: u64,
    pub busy: Duration,
    pub in_flight: u32,
    pub waiting: u32,
    pub replicas_requested: u32,
    pub replicas_ready: u32,
    /// Usual time from a new replica's creation until it is ready; `None`: not known yet.
    pub start_up: Option<Duration>,
    /// The owner's bounds of the calls in flight, for each replica and for the function.
    pub slots_per_replica: Option<u32>,
    pub slots_in_all: Option<u32>,
    pub replicas_min: u32,
    pub replicas_max: u32,
    /// Other gateways have counted too.
    pub has_peers: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Needed {
    pub replicas: u32,
    pub because: DemandSummary,
    /// When to ask again though nothing happens; `None`: not before the next call.
    pub next: Option<Duration>,
}

/// What the number of replicas follows from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DemandSummary {
    pub reason: DemandReason,
    pub calls_per_minute: u32,
    pub call_millis: u32,
    /// Calls on which a replica truly works at once.
    pub slots_per_replica: u32,
}

/// What determined the number of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemandReason {
    /// The rate of calls and their duration.
    Load,
    /// More than the load needs, to clear what waits.
    Waiting,
    /// More are needed, but enough are starting already.
    Starting,
    /// Fewer are needed, but more were needed a short time ago, or the last step down was.
    Hold,
    /// The owner's bounds.
    Bounds,
}

/// Decides for one function, once a second while it has calls, and at once when calls begin to wait.
pub fn needed(load: &Demand, memory: &mut DemandMemory) -> Needed {
    let now = memory.record(load);
    let start_up = load.start_up.unwrap_or(START_UP_UNKNOWN).max(RISE_MIN);

    // What the load needs: the slots that are busy on average, and spare ones for the promise.
    let duration = memory.duration;
    let rate = memory.arrival_rate(start_up.min(RISE_MAX));
    let offered = rate * duration;
    let slots = memory.throughput.slots(duration, load.slots_per_replica);
    let for_load = replicas_for(offered, duration, slots);

    // What clears within one start-up time the calls that wait, at the gateways and in replicas with too many.
    let ready_slots = slots.saturating_mul(load.replicas_ready.max(1));
    let waiting = f64::from(load.waiting) + f64::from(load.in_flight.saturating_sub(ready_slots));
    let to_clear = waiting * (duration / start_up.as_secs_f64()).min(1.0);
    let clearing = ceil((offered + to_clear) / f64::from(slots) - 1e-9);

    let wanted = for_load.max(clearing.min(for_load.saturating_mul(CLEAR_MAX)));
    let reason = if wanted > for_load { DemandReason::Waiting } else { DemandReason::Load };
    let may_start = load.replicas_ready.saturating_add(load.replicas_ready.max(STARTING_MAX));
    let allowed = may_start.max(load.replicas_requested);
    let (wanted, reason) = if wanted > allowed { (allowed, DemandReason::Starting) } else { (wanted, reason) };

    // Up at once, down late.
    let held = memory.for_load.most(now, for_load).max(memory.for_clearing.most(now, wanted));
    let (wanted, reason) = if wanted >= load.replicas_requested {
        (wanted, reason)
    } else if held >= load.replicas_requested || memory.lowered.is_some_and(|at| now - at < LOWER_EVERY) {
        (load.replicas_requested, DemandReason::Hold)
    } else {
        (held, if held > wanted { DemandReason::Hold } else { reason })
    };

    // More replicas than the function has slots could not work.
    let useful = load.slots_in_all.map_or(u32::MAX, |all| all.max(1).div_ceil(slots));
    let replicas = wanted.min(load.replicas_max).min(useful).max(load.replicas_min);
    let reason = if replicas == wanted { reason } else { DemandReason::Bounds };
    let is_quiet = load.in_flight == 0 && load.waiting == 0 && memory.since(LONG).came == 0.0;
    let next = (!is_quiet || replicas > load.replicas_min).then_some(EVERY);
    let because = DemandSummary {
        reason,
        calls_per_minute: round(rate * 60.0),
        call_millis: round(duration * 1000.0),
        slots_per_replica: slots,
    };
    Needed { replicas, because, next }
}

/// What the rule remembers of one function. Every gateway feeds its own, so that a new leader knows as much as the last.
#[derive(Clone, Debug, Default)]
pub struct DemandMemory {
    /// Two at least, the last one of now; about one for each second of the last [`LONG`].
    samples: VecDeque<DemandSample>,
    throughput: Throughput,
    /// Seconds that a call takes now,
    duration: f64,
    /// and while nothing slows it down.
    usual: Option<f64>,
    for_load: Held,
    for_clearing: Held,
    replicas_requested: u32,
    /// When the replicas were last seen to become fewer.
    lowered: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
struct DemandSample {
    at: Duration,
    came: u64,
    ended: u64,
    busy: Duration,
    in_flight: u32,
    /// The sum of the times for which replicas were ready.
    ready_seconds: f64,
}

/// Differences between now and an earlier sample.
struct Counted {
    seconds: f64,
    came: f64,
    ended: f64,
    busy: f64,
    /// By how many the calls in flight have changed.
    in_flight_change: f64,
    ready_seconds: f64,
}

impl DemandMemory {
    /// Returns the time, which never goes back.
    fn record(&mut self, load: &Demand) -> Duration {
        let first = DemandSample { at: load.at, ..DemandSample::default() };
        let last = self.samples.back().copied().unwrap_or(first);
        let now = load.at.max(last.at);
        if self.samples.is_empty() {
            self.samples.push_back(first);
            // The replicas that are found were requested for a reason.
            self.for_load = Held::new(HOLD, now, load.replicas_requested);
            self.for_clearing = Held::new(HOLD_CLEARING, now, 0);
        } else if load.replicas_requested < self.replicas_requested {
            self.lowered = Some(now);
        }
        self.replicas_requested = load.replicas_requested;

        let passed = (now - last.at).as_secs_f64();
        // While the rule did not run, there were no calls to learn from.
        let ready_seconds = last.ready_seconds + f64::from(load.replicas_ready) * passed.min(EVEN.as_secs_f64());

        // Asked more often than once a second, the rule replaces the last sample.
        let len = self.samples.len();
        if len > 1 && last.at - self.samples[len - 2].at < EVERY / 2 {
            self.samples.pop_back();
        }
        let Demand { came, ended, busy, in_flight, .. } = *load;
        self.samples.push_back(DemandSample { at: now, came, ended, busy, in_flight, ready_seconds });
        while self.samples.len() > 2 && now - self.samples[0].at > LONG {
            self.samples.pop_front();
        }
        let window = if load.has_peers { EVEN } else { EVERY };
        self.throughput.learn(&self.since(window), passed);
        self.learn_duration(passed);
        now
    }

    /// What was counted within `window`, or since the function is known. After a pause without calls, everything that was
    /// counted since is new.
    fn since(&self, window: Duration) -> Counted {
        let now = self.samples[self.samples.len() - 1];
        let first = self.samples.partition_point(|sample| now.at - sample.at > window);
        let then = self.samples[first.min(self.samples.len() - 2)];
        Counted {
            seconds: (now.at - then.at).min(window).as_secs_f64().max(1.0),
            came: now.came.saturating_sub(then.came) as f64,
            ended: now.ended.saturating_sub(then.ended) as f64,
            busy: now.busy.saturating_sub(then.busy).as_secs_f64(),
            in_flight_change: f64::from(now.in_flight) - f64::from(then.in_flight),
            ready_seconds: now.ready_seconds - then.ready_seconds,
        }
    }

    /// The time in slots of each call that ended, together with one that took as long as usual. Calls that still run
    /// count with their time so far.
    fn learn_duration(&mut self, passed: f64) {
        let minute = self.since(STEADY);
        let counted = if minute.ended >= ENOUGH { minute } else { self.since(LONG) };
        let measured = (counted.busy + self.usual.unwrap_or(DURATION_UNKNOWN)) / (counted.ended + 1.0);
        let measured = measured.max(0.001);
        let is_steady = counted.ended >= ENOUGH && counted.in_flight_change.abs() <= 0.1 * counted.ended;
        // A faster function is believed at once, a slower one takes its time: it may be its database.
        self.usual = match self.usual {
            Some(usual) => {
                let grown = usual * (passed / HALF_LIFE).exp2();
                Some(grown.min(if is_steady { measured } else { measured.max(usual) }))
            }
            None => is_steady.then_some(measured),
        };
        self.duration = measured.min(SLOWER_MAX * self.usual.unwrap_or(measured));
    }

    /// Calls per second: of the last minute, or of one start-up time if that is more beyond chance.
    fn arrival_rate(&self, start_up: Duration) -> f64 {
        let minute = self.since(STEADY);
        let rise = self.since(start_up);
        (minute.came / minute.seconds).max((rise.came - SURE * rise.came.sqrt()) / rise.seconds)
    }
}

/// What one replica can do, by classes of calls in flight for each replica: 1, 2, 3 to 4, 5 to 8 and so on.
#[derive(Clone, Debug, Default)]
struct Throughput([LoadClass; 14]);

#[derive(Clone, Copy, Debug, Default)]
struct LoadClass {
    replica_seconds: f64,
    ended: f64,
    /// Time in slots.
    busy: f64,
}

impl Throughput {
    /// `passed` seconds went by, in which replicas worked as they did in `counted`.
    fn learn(&mut self, counted: &Counted, passed: f64) {
        let kept = (-passed / HALF_LIFE).exp2();
        for class in &mut self.0 {
            class.replica_seconds *= kept;
            class.ended *= kept;
            class.busy *= kept;
        }
        if counted.ready_seconds > 0.0 && counted.busy > 0.0 {
            let in_flight = ceil(counted.busy / counted.ready_seconds).max(1);
            let class = (u32::BITS - (in_flight - 1).leading_zeros()) as usize;
            let class = &mut self.0[class.min(13)];
            let part = (passed / counted.seconds).min(1.0);
            class.replica_seconds += counted.ready_seconds * part;
            class.ended += counted.ended * part;
            class.busy += counted.busy * part;
        }
    }

    /// Calls on which a replica truly works at once: its largest throughput times the duration of a call.
    fn slots(&self, duration: f64, limit: Option<u32>) -> u32 {
        let limit = limit.map(|limit| limit.max(1));
        let seen = self.0.iter().filter(|class| class.ended >= ENOUGH);
        let work = |class: &LoadClass| class.ended / class.replica_seconds * duration;
        let Some(highest) = seen.clone().next_back() else {
            return limit.unwrap_or(SLOTS_UNKNOWN);
        };
        let in_flight = highest.busy / highest.replica_seconds;
        if work(highest) >= 0.75 * in_flight {
            // Calls were not slowed down, so it can do more than was ever asked of it.
            return limit.unwrap_or(round(2.0 * in_flight).max(1));
        }
        let slots = round(seen.map(work).fold(0.0, f64::max)).max(1);
        slots.min(limit.unwrap_or(u32::MAX))
    }
}

/// The largest value of a time that ends now.
#[derive(Clone, Debug, Default)]
struct Held {
    lasts: Duration,
    /// Only those that are larger than all later ones, so they fall.
    values: VecDeque<(Duration, u32)>,
}

impl Held {
    fn new(lasts: Duration, now: Duration, value: u32) -> Self {
        Self { lasts, values: VecDeque::from([(now, value)]) }
    }

    fn most(&mut self, now: Duration, value: u32) -> u32 {
        while self.values.back().is_some_and(|(_, last)| *last <= value) {
            self.values.pop_back();
        }
        self.values.push_back((now, value));
        while now - self.values[0].0 > self.lasts {
            self.values.pop_front();
        }
        self.values[0].1
    }
}

/// The fewest replicas that keep the promise for an offered load: calls per second times their duration.
fn replicas_for(offered: f64, duration: f64, slots_per_replica: u32) -> u32 {
    if offered <= 0.0 {
        return 0;
    }
    if offered > LOAD_EXACT_MAX {
        return ceil((offered + offered.sqrt()) / f64::from(slots_per_replica));
    }
    let wait = WAIT_OK.max(duration / 2.0);
    // Erlang's formulas. B: the part of calls that finds all slots busy, if those calls go away; C: if they wait.
    let mut blocked = 1.0;
    let mut slots = 0_u32;
    loop {
        slots += 1;
        let count = f64::from(slots);
        blocked = offered * blocked / (count + offered * blocked);
        if blocked < 1e-9 {
            return slots.div_ceil(slots_per_replica);
        }
        if count > offered && slots.is_multiple_of(slots_per_replica) {
            let waits = blocked / (1.0 - offered / count * (1.0 - blocked));
            if waits * (-(count - offered) * wait / duration).exp() <= LATE_MAX {
                return slots / slots_per_replica;
            }
        }
    }
}

/// Both stop at the bounds of `u32`.
fn ceil(value: f64) -> u32 {
    value.ceil() as u32
}

fn round(value: f64) -> u32 {
    value.round_ties_even() as u32
}

#[cfg(test)]
mod tests;
