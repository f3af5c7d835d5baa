//! Records what the clients send and what the functions run, and finds the violated guarantees.
//!
//! A call has the path `/{number}/{milliseconds}`. Its pod reports it with `reporting.py`, and waits
//! while the ledger sleeps for that time. Pods always finish their calls, so no repeat is excused.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use chrono::Utc;
use slimfaas_tests::wait::wait_until;

use crate::e2e::cluster::TIMEOUT;

/// Longest time without a successful short call for which synchronous calls count as going on. The
/// time in which gateways hold calls for lack of a ready replica does not count.
const OUTAGE_MAX: Duration = Duration::from_secs(20);

/// The functions of an installation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TestFunction {
    /// Has two replicas and no limit, and subscribes to the event.
    Api,
    /// Runs three queued calls at once.
    Batch,
    /// Runs one call of any kind at once, and sleeps when it gets none.
    Sleeper,
}

impl TestFunction {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Batch => "batch",
            Self::Sleeper => "sleeper",
        }
    }

    fn concurrency_limit(self) -> Option<u32> {
        match self {
            Self::Api => None,
            Self::Batch => Some(3),
            Self::Sleeper => Some(1),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallRoute {
    Synchronous,
    Queued,
    /// A broadcast, which runs once on each replica.
    Event,
}

/// A kind of call.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallShape {
    pub(super) route: CallRoute,
    pub(super) function: TestFunction,
    pub(super) millis: u64,
    pub(super) body_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Guarantees {
    /// No request fails, no call runs twice, and no limit is exceeded.
    NoCallFails,
    /// Each accepted call runs, and synchronous calls go on.
    NoAcceptedCallIsLost,
}

#[derive(Default)]
pub(super) struct CallLedger(Mutex<LedgerState>);

#[derive(Default)]
struct LedgerState {
    /// The calls, by their number.
    calls: Vec<SentCall>,
    /// The description of the current operations.
    step: String,
    in_flight: BTreeMap<TestFunction, u32>,
    exceeded_limits: Vec<String>,
    /// `None` until the first short call has succeeded.
    gap: Option<CallGap>,
    longest_gap: Duration,
    longest_outage: Duration,
    /// When the longest outage ended, and during which operations.
    outage_end: String,
}

/// The time since the last successful short call.
struct CallGap {
    start: Instant,
    /// The part in which a drain has left `api` without a ready replica.
    without_replica: Duration,
    has_failed_call: bool,
}

impl CallGap {
    fn begin() -> Self {
        Self {
            start: Instant::now(),
            without_replica: Duration::ZERO,
            has_failed_call: false,
        }
    }

    /// Returns the part that is the gateways' fault. Without a replica, they must still hold calls.
    fn outage(&self) -> Duration {
        if self.has_failed_call {
            return self.start.elapsed();
        }
        self.start.elapsed().saturating_sub(self.without_replica)
    }
}

struct SentCall {
    shape: CallShape,
    step: String,
    /// The error is the failure that the client has seen. `None` until the response.
    response: Option<Result<(), String>>,
    /// The pod of each run that has got the whole body.
    runs: Vec<String>,
}

impl SentCall {
    fn is_lost(&self) -> bool {
        self.response == Some(Ok(())) && self.runs.is_empty()
    }

    fn is_repeated(&self) -> bool {
        match self.shape.route {
            CallRoute::Synchronous | CallRoute::Queued => self.runs.len() > 1,
            CallRoute::Event => self.runs.len() > BTreeSet::from_iter(&self.runs).len(),
        }
    }

    fn describe(&self, number: usize) -> String {
        format!("call {number} of {}, {:?}", self.step, self.shape)
    }

    fn failure(&self) -> Option<&String> {
        self.response.as_ref()?.as_ref().err()
    }
}

impl CallLedger {
    fn state(&self) -> MutexGuard<'_, LedgerState> {
        self.0.lock().expect("no thread has panicked")
    }

    pub(super) fn begin_step(&self, description: String) {
        self.state().step = description;
    }

    /// Records a call that is about to be sent, and returns its number.
    pub(super) fn send(&self, shape: CallShape) -> usize {
        let mut state = self.state();
        let step = state.step.clone();
        state.calls.push(SentCall {
            shape,
            step,
            response: None,
            runs: Vec::new(),
        });
        state.calls.len() - 1
    }

    pub(super) fn record_response(&self, number: usize, response: Result<(), String>) {
        let mut state = self.state();
        let shape = state.calls[number].shape;

        if shape.route == CallRoute::Synchronous && shape.millis == 0 {
            state.record_short_call(&response);
        }
        state.calls[number].response = Some(response);
    }

    /// Records that a drain has left `api` without a ready replica for this long.
    pub(super) fn record_no_ready_replica(&self, duration: Duration) {
        if let Some(gap) = &mut self.state().gap {
            gap.without_replica += duration;
        }
    }

    /// Returns whether a call has failed or has started to run.
    pub(super) fn is_settled(&self, number: usize) -> bool {
        let call = &self.state().calls[number];
        call.failure().is_some() || !call.runs.is_empty()
    }

    /// Runs a call that a pod has reported as `/{number}/{milliseconds}/{pod}/{body bytes}`.
    pub(super) fn run(&self, target: &str) {
        let parts: Vec<&str> = target.split('/').collect();
        let ["", number, _millis, pod, body_bytes] = parts[..] else {
            panic!("unexpected report {target}");
        };
        let number = number.parse().expect("a call has a number");
        let body_bytes = body_bytes.parse().expect("a body has a length");

        let shape = self.state().begin_run(number, pod, body_bytes);
        std::thread::sleep(Duration::from_millis(shape.millis));
        *self.state().in_flight.entry(shape.function).or_default() -= 1;
    }

    /// Waits until all accepted calls have run. [`Self::violations`] reports those that have not.
    pub(super) fn wait_for_accepted_calls(&self) {
        let _ = wait_until("all accepted calls have run", TIMEOUT, || {
            let state = self.state();
            let is_idle = state.in_flight.values().all(|count| *count == 0);
            Ok(is_idle && !state.calls.iter().any(SentCall::is_lost))
        });
    }

    pub(super) fn summary(&self) -> String {
        let state = self.state();
        let count = |is_counted: fn(&SentCall) -> bool| {
            state.calls.iter().filter(|call| is_counted(call)).count()
        };

        format!(
            "{} calls, of which {} long; {} failed, {} lost, {} repeated; {} times over a limit; at \
             most {:.1?} between two short calls, and {:.1?} with a ready replica",
            state.calls.len(),
            count(|call| call.shape.millis > 35_000),
            count(|call| call.failure().is_some()),
            count(SentCall::is_lost),
            count(SentCall::is_repeated),
            state.exceeded_limits.len(),
            state.longest_gap,
            state.longest_outage,
        )
    }

    /// Describes each call whose client has seen a failure.
    pub(super) fn failed_calls(&self) -> Vec<String> {
        let mut failures = Vec::new();
        for (number, call) in self.state().calls.iter().enumerate() {
            if let Some(failure) = call.failure() {
                failures.push(format!("{} failed: {failure}", call.describe(number)));
            }
        }
        failures
    }

    pub(super) fn violations(&self, guarantees: Guarantees) -> Vec<String> {
        let state = self.state();
        let is_strict = guarantees == Guarantees::NoCallFails;

        let mut violations = Vec::new();
        if state.longest_outage > OUTAGE_MAX {
            let outage = state.longest_outage;
            let end = &state.outage_end;
            violations.push(format!(
                "no synchronous call succeeded for {outage:.0?}, until {end}"
            ));
        }
        if is_strict {
            violations.extend_from_slice(&state.exceeded_limits);
        }

        for (number, call) in state.calls.iter().enumerate() {
            let subject = call.describe(number);
            if call.is_lost() {
                violations.push(format!("{subject} was accepted, and never ran"));
            }
            if is_strict && call.is_repeated() {
                violations.push(format!("{subject} ran on {:?}", call.runs));
            }
            if is_strict && let Some(failure) = call.failure() {
                violations.push(format!("{subject} failed: {failure}"));
            }
        }
        violations
    }
}

impl LedgerState {
    fn record_short_call(&mut self, response: &Result<(), String>) {
        if let Some(gap) = &mut self.gap {
            gap.has_failed_call |= response.is_err();
            self.longest_gap = self.longest_gap.max(gap.start.elapsed());

            let outage = gap.outage();
            if outage > self.longest_outage {
                self.longest_outage = outage;
                self.outage_end = format!("{} in {}", Utc::now(), self.step);
            }
        }

        if response.is_ok() {
            self.gap = Some(CallGap::begin());
        }
    }

    fn begin_run(&mut self, number: usize, pod: &str, body_bytes: usize) -> CallShape {
        let call = &mut self.calls[number];
        let shape = call.shape;
        if body_bytes == shape.body_bytes {
            call.runs.push(pod.to_owned());
        }

        let function = shape.function;
        let in_flight = self.in_flight.entry(function).or_default();
        *in_flight += 1;
        if function
            .concurrency_limit()
            .is_some_and(|limit| *in_flight > limit)
        {
            let step = &self.step;
            let excess = format!("{function:?} ran {in_flight} calls at once in {step}");
            self.exceeded_limits.push(excess);
        }
        shape
    }
}
