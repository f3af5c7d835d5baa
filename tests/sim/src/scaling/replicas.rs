//! A discrete-event simulation of one function with its replicas, its calls and an autoscaler.
//!
//! Calls share the CPU of their replica: up to `cores` of them run at full speed, more get equal
//! shares. Calls beyond the concurrency limit wait in a FIFO queue. With several gateways, each
//! counts its own calls; the queue is shared.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};

use crate::rng::SharedRng;
use crate::scaling::traces::{Arrival, lognormal};

/// A function and where it runs. Times are in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Median time until a new replica is ready.
    pub start_up: f64,
    /// Calls that a replica runs at full speed.
    pub cores: f64,
    /// Concurrency limit per replica (`NumberParallelRequestPerPod` with `LimitSynchronousCalls`).
    pub limit: Option<u32>,
    pub replicas_min: u32,
    pub replicas_max: u32,
    pub calls: CallPath,
    pub removal: Removal,
    /// Simulated time after the last arrival.
    pub run_out: f64,
    /// Capacity, in concurrent calls, of a database that all calls share.
    pub database: Option<f64>,
    pub gateways: usize,
}

/// The way in which calls reach the function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallPath {
    Synchronous,
    Queued,
}

/// The replicas that a scale-down removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// The youngest ones go, after their calls have ended.
    Youngest,
    /// Idle ones go first. There is no drain, so the calls of busy ones count as aborted.
    IdleFirst,
}

impl Setup {
    pub const DEFAULT: Self = Self {
        start_up: 4.0,
        cores: f64::INFINITY,
        limit: None,
        replicas_min: 1,
        replicas_max: REPLICAS_MAX,
        calls: CallPath::Synchronous,
        removal: Removal::Youngest,
        run_out: 120.0,
        database: None,
        gateways: 1,
    };
}

pub const REPLICAS_MAX: u32 = 200;
/// Delay above which a call counts as late.
const LATE_AFTER_SECONDS: f64 = 1.0;
const SECONDS_PER_HOUR: f64 = 3600.0;
/// Number of recent startups whose median an autoscaler sees.
const RECENT_START_UPS: usize = 20;

/// One gateway's counters and gauges.
#[derive(Clone, Copy, Debug, Default)]
pub struct GatewayCounts {
    pub arrived: u64,
    pub ended: u64,
    /// Slot-seconds.
    pub busy: f64,
    pub in_flight: u32,
    pub waiting: u32,
}

/// The inputs of an autoscaler.
#[derive(Debug)]
pub struct Observation<'a> {
    pub now: f64,
    pub setup: &'a Setup,
    pub gateways: &'a [GatewayCounts],
    /// Seconds that calls waited or ran.
    pub call_seconds: f64,
    pub cpu_seconds: f64,
    pub replicas_requested: u32,
    pub replicas_ready: u32,
    /// Median of the recent startup times, in seconds.
    pub start_up: Option<f64>,
    pub seconds_since_call: f64,
}

impl Observation<'_> {
    /// Calls at the gateways and in replicas.
    pub fn calls(&self) -> f64 {
        self.gateways
            .iter()
            .map(|counts| f64::from(counts.in_flight + counts.waiting))
            .sum()
    }
}

pub trait Autoscaler {
    /// Seconds between two decisions.
    fn interval(&self) -> f64;
    /// Returns the desired replicas, or `None` for no change.
    fn decide(&mut self, observation: &Observation<'_>) -> Option<u32>;
}

/// Quality of service and cost of one simulation.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScalingStats {
    /// Fraction of the calls that were delayed by more than a second.
    pub late_fraction: f64,
    /// The 99th percentile of the delay, in seconds.
    pub p99_delay_seconds: f64,
    pub replica_hours: f64,
    /// Number of changes of the replica count.
    pub replica_changes: f64,
    /// Results of a single run; they are zero in means and totals.
    pub calls: CallOutcomes,
}

/// The outcomes of the calls of one simulation.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallOutcomes {
    pub ended: usize,
    /// Calls whose replica was removed under [`Removal::IdleFirst`].
    pub aborted: u32,
    /// The second at which the last call ended.
    pub last_end: f64,
    /// The highest replica count that they caused.
    pub replicas_peak: usize,
}

/// Simulates all `arrivals` and the run-out after them.
pub fn simulate(
    setup: Setup,
    arrivals: &[Arrival],
    autoscaler: &mut dyn Autoscaler,
    seed: u64,
) -> ScalingStats {
    let ends_at = arrivals.last().map_or(0.0, |last| last.at) + setup.run_out;
    let mut model = FunctionModel::new(setup, seed);
    model.scale(setup.replicas_min);
    model.schedule(0.0, Occurrence::Decision);

    // Merge arrivals and scheduled events in order of time; an arrival wins a tie.
    let mut arrivals = arrivals.iter().peekable();
    loop {
        let next_event_at = model.events.peek().map_or(f64::INFINITY, |event| event.at);
        let arrival = arrivals.next_if(|arrival| arrival.at <= next_event_at);
        let now = arrival.map_or(next_event_at, |arrival| arrival.at);
        if now > ends_at {
            return model.summarize(ends_at);
        }

        model.advance(now);
        match arrival {
            Some(arrival) => model.arrive(arrival.work),
            None => model.handle_next_event(autoscaler),
        }
    }
}

struct FunctionModel {
    setup: Setup,
    rng: SharedRng,
    now: f64,
    /// All replicas ever created; index 0 is the database.
    replicas: Vec<Worker>,
    /// Indices of the replicas that were not scaled down.
    active_replicas: Vec<usize>,
    queue: VecDeque<Waiting>,
    events: BinaryHeap<Timed<Occurrence>>,
    scheduled: u64,
    gateways: Vec<GatewayCounts>,
    call_seconds: f64,
    cpu_seconds: f64,
    last_call_at: f64,
    start_ups: Vec<f64>,
    delays: Vec<f64>,
    stopped_replica_seconds: f64,
    replica_changes: u32,
    outcomes: CallOutcomes,
}

/// Works on calls: a replica, or the database.
struct Worker {
    is_ready: bool,
    is_scaled_down: bool,
    requested_at: f64,
    ready_at: f64,
    cores: f64,
    in_flight: u32,
    /// Calls by the `progress` at which they end.
    running: BinaryHeap<Timed<Running>>,
    /// Seconds of work that a call running since the start would have received.
    progress: f64,
    progress_at: f64,
    /// Version of the scheduled completion; events with an older version are stale.
    version: u64,
}

impl Worker {
    fn new(cores: f64, requested_at: f64) -> Self {
        Self {
            is_ready: false,
            is_scaled_down: false,
            requested_at,
            ready_at: f64::INFINITY,
            cores,
            in_flight: 0,
            running: BinaryHeap::new(),
            progress: 0.0,
            progress_at: 0.0,
            version: 0,
        }
    }

    fn speed(&self) -> f64 {
        (self.cores / f64::from(self.in_flight)).min(1.0)
    }

    /// Returns the CPU time used since the last time.
    fn advance_to(&mut self, now: f64) -> f64 {
        let passed = now - self.progress_at;
        self.progress_at = now;
        if self.in_flight == 0 {
            return 0.0;
        }
        self.progress += passed * self.speed();
        passed * self.cores.min(f64::from(self.in_flight))
    }
}

#[derive(Clone, Copy)]
struct Waiting {
    arrived: f64,
    work: f64,
    gateway: usize,
}

struct Running {
    call: Waiting,
    replica: usize,
}

enum Occurrence {
    End { worker: usize, version: u64 },
    Ready(usize),
    Decision,
}

/// A heap entry, ordered so that the earliest is popped first.
struct Timed<T> {
    at: f64,
    order: u64,
    payload: T,
}

impl<T> Ord for Timed<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        other
            .at
            .total_cmp(&self.at)
            .then(other.order.cmp(&self.order))
    }
}

impl<T> PartialOrd for Timed<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> PartialEq for Timed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<T> Eq for Timed<T> {}

const DATABASE: usize = 0;

impl FunctionModel {
    fn new(setup: Setup, seed: u64) -> Self {
        Self {
            setup,
            rng: SharedRng::new(seed),
            now: 0.0,
            replicas: vec![Worker::new(setup.database.unwrap_or(f64::INFINITY), 0.0)],
            active_replicas: Vec::new(),
            queue: VecDeque::new(),
            events: BinaryHeap::new(),
            scheduled: 0,
            gateways: vec![GatewayCounts::default(); setup.gateways],
            call_seconds: 0.0,
            cpu_seconds: 0.0,
            last_call_at: f64::NEG_INFINITY,
            start_ups: Vec::new(),
            delays: Vec::new(),
            stopped_replica_seconds: 0.0,
            replica_changes: 0,
            outcomes: CallOutcomes::default(),
        }
    }

    fn schedule(&mut self, at: f64, payload: Occurrence) {
        self.scheduled += 1;
        self.events.push(Timed {
            at,
            order: self.scheduled,
            payload,
        });
    }

    fn advance(&mut self, now: f64) {
        let passed = now - self.now;
        for counts in &mut self.gateways {
            counts.busy += f64::from(counts.in_flight) * passed;
            self.call_seconds += f64::from(counts.in_flight + counts.waiting) * passed;
        }
        self.now = now;
    }

    fn handle_next_event(&mut self, autoscaler: &mut dyn Autoscaler) {
        let Some(event) = self.events.pop() else {
            return;
        };

        match event.payload {
            Occurrence::End { worker, version } => {
                if version == self.replicas[worker].version {
                    self.complete_call(worker);
                }
            }
            Occurrence::Ready(replica) => self.ready(replica),
            Occurrence::Decision => {
                if let Some(replicas) = self.ask(autoscaler) {
                    self.scale(replicas);
                }
                self.schedule(self.now + autoscaler.interval(), Occurrence::Decision);
            }
        }
    }

    fn ready_replicas(&self) -> impl Iterator<Item = usize> {
        let current = self.active_replicas.iter().copied();
        current.filter(|replica| self.replicas[*replica].is_ready)
    }

    fn ask(&mut self, autoscaler: &mut dyn Autoscaler) -> Option<u32> {
        for replica in &self.active_replicas {
            self.cpu_seconds += self.replicas[*replica].advance_to(self.now);
        }

        let first_recent = self.start_ups.len().saturating_sub(RECENT_START_UPS);
        let mut start_ups = self.start_ups[first_recent..].to_vec();
        start_ups.sort_by(f64::total_cmp);

        autoscaler.decide(&Observation {
            now: self.now,
            setup: &self.setup,
            gateways: &self.gateways,
            call_seconds: self.call_seconds,
            cpu_seconds: self.cpu_seconds,
            replicas_requested: self.active_replicas.len() as u32,
            replicas_ready: self.ready_replicas().count() as u32,
            start_up: start_ups.get(start_ups.len() / 2).copied(),
            seconds_since_call: self.now - self.last_call_at,
        })
    }

    fn scale(&mut self, replicas: u32) {
        let replicas = replicas.min(self.setup.replicas_max) as usize;
        self.outcomes.replicas_peak = self.outcomes.replicas_peak.max(replicas);
        self.replica_changes += u32::from(replicas != self.active_replicas.len());

        while self.active_replicas.len() < replicas {
            let starts_in = self.setup.start_up * start_up_spread(&self.rng);
            self.active_replicas.push(self.replicas.len());
            self.schedule(self.now + starts_in, Occurrence::Ready(self.replicas.len()));
            self.replicas.push(Worker::new(self.setup.cores, self.now));
        }
        if self.active_replicas.len() > replicas {
            self.scale_down(replicas);
        }
    }

    fn scale_down(&mut self, replicas: usize) {
        // As a ReplicaSet does: those that are not ready first, then the youngest. Their calls
        // may end.
        let all = &self.replicas;
        self.active_replicas
            .sort_by(|a, b| all[*b].ready_at.total_cmp(&all[*a].ready_at));
        if self.setup.removal == Removal::IdleFirst {
            self.active_replicas
                .sort_by_key(|replica| all[*replica].in_flight);
            let victims = &self.active_replicas[..self.active_replicas.len() - replicas];
            let calls = victims.iter().map(|replica| all[*replica].in_flight);
            self.outcomes.aborted += calls.sum::<u32>();
        }

        for replica in self
            .active_replicas
            .drain(..self.active_replicas.len() - replicas)
        {
            self.replicas[replica].is_scaled_down = true;
            if self.replicas[replica].in_flight == 0 {
                self.stopped_replica_seconds += self.now - self.replicas[replica].requested_at;
            }
        }
    }

    fn arrive(&mut self, work: f64) {
        let gateway = if self.gateways.len() > 1 {
            self.rng.within(1..=self.gateways.len() as u64) as usize - 1
        } else {
            0
        };

        self.gateways[gateway].arrived += 1;
        self.last_call_at = self.now;
        self.gateways[gateway].waiting += 1;
        self.queue.push_back(Waiting {
            arrived: self.now,
            work,
            gateway,
        });

        self.dispatch_waiting();
        if !self.queue.is_empty() && self.active_replicas.is_empty() {
            self.scale(1);
        }
    }

    /// Dispatches waiting calls to the replicas with the fewest calls.
    fn dispatch_waiting(&mut self) {
        while !self.queue.is_empty() {
            let Some(replica) = self.free_replica() else {
                return;
            };
            if let Some(call) = self.queue.pop_front() {
                self.begin(call, replica);
            }
        }
    }

    /// Returns the ready replica with the fewest calls, unless it is at its limit.
    fn free_replica(&self) -> Option<usize> {
        let replica = self
            .ready_replicas()
            .min_by_key(|replica| self.replicas[*replica].in_flight)?;
        match self.setup.limit {
            Some(limit) if self.replicas[replica].in_flight >= limit => None,
            _ => Some(replica),
        }
    }

    fn begin(&mut self, call: Waiting, replica: usize) {
        let worker = if self.setup.database.is_some() {
            DATABASE
        } else {
            replica
        };
        self.gateways[call.gateway].waiting -= 1;
        self.gateways[call.gateway].in_flight += 1;

        self.cpu_seconds += self.replicas[worker].advance_to(self.now);
        self.replicas[worker].in_flight += 1;
        if worker != replica {
            self.replicas[replica].in_flight += 1;
        }

        let at = self.replicas[worker].progress + call.work;
        self.scheduled += 1;
        self.replicas[worker].running.push(Timed {
            at,
            order: self.scheduled,
            payload: Running { call, replica },
        });
        self.schedule_end(worker);
    }

    fn schedule_end(&mut self, worker: usize) {
        let state = &mut self.replicas[worker];
        state.version += 1;
        if let Some(next) = state.running.peek() {
            let at = self.now + (next.at - state.progress).max(0.0) / state.speed();
            let version = state.version;
            self.schedule(at, Occurrence::End { worker, version });
        }
    }

    /// Completes the next call of `worker`, which is the call's replica or the shared database.
    fn complete_call(&mut self, worker: usize) {
        self.cpu_seconds += self.replicas[worker].advance_to(self.now);
        let Some(finished) = self.replicas[worker].running.pop() else {
            return;
        };
        let Running { call, replica } = finished.payload;

        self.replicas[worker].in_flight -= 1;
        // A call at the database also occupies the replica that waits for it.
        if worker != replica {
            self.replicas[replica].in_flight -= 1;
        }

        self.gateways[call.gateway].in_flight -= 1;
        self.gateways[call.gateway].ended += 1;
        self.last_call_at = self.now;
        self.outcomes.ended += 1;
        self.outcomes.last_end = self.now;
        // The delay is the time lost to queueing and to sharing the CPU.
        let delay_seconds = (self.now - call.arrived - call.work).max(0.0);
        self.delays.push(delay_seconds);
        self.schedule_end(worker);

        // A replica that was scaled down runs until its last call has ended.
        let host = &self.replicas[replica];
        if host.is_scaled_down && host.in_flight == 0 {
            self.stopped_replica_seconds += self.now - host.requested_at;
        }
        self.dispatch_waiting();
    }

    fn ready(&mut self, replica: usize) {
        let replica = &mut self.replicas[replica];
        if !replica.is_scaled_down {
            replica.is_ready = true;
            replica.ready_at = self.now;
            replica.progress_at = self.now;
            self.start_ups.push(self.now - replica.requested_at);
            self.dispatch_waiting();
        }
    }

    /// Summarizes the delays and the cost of a simulation that ends at second `ends_at`.
    fn summarize(self, ends_at: f64) -> ScalingStats {
        let active_replica_seconds: f64 = self
            .active_replicas
            .iter()
            .map(|replica| ends_at - self.replicas[*replica].requested_at)
            .sum();
        let replica_seconds = self.stopped_replica_seconds + active_replica_seconds;

        // Calls that are still queued count as delayed until the end.
        let mut delays = self.delays;
        delays.extend(self.queue.iter().map(|call| ends_at - call.arrived));
        delays.sort_by(f64::total_cmp);

        // Without any calls, both statistics are zero.
        let call_count = delays.len();
        let on_time_count = delays.partition_point(|delay| *delay <= LATE_AFTER_SECONDS);
        let late_fraction = (call_count - on_time_count) as f64 / call_count.max(1) as f64;
        let p99_delay_seconds = delays.get(call_count * 99 / 100).copied().unwrap_or(0.0);

        ScalingStats {
            late_fraction,
            p99_delay_seconds,
            replica_hours: replica_seconds / SECONDS_PER_HOUR,
            replica_changes: f64::from(self.replica_changes),
            calls: self.outcomes,
        }
    }
}

fn start_up_spread(rng: &SharedRng) -> f64 {
    // The median is 1, not the mean.
    lognormal((0.25_f64 * 0.25 / 2.0).exp(), 0.25)(rng)
}
