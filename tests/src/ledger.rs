//! Checks the guarantees of durable calls from what clients and functions saw. The crash suite and
//! the simulation share it; it knows nothing of the gateway.

use std::collections::{BTreeMap, BTreeSet};

/// A violated guarantee: `once`, `result`, `order`, `early` or `lost`, and what was seen.
pub type Violation = (&'static str, String);

/// The observations of all calls, by the number that is their idempotency key.
#[derive(Default)]
pub struct Ledger {
    calls: BTreeMap<u64, KeyedCall>,
    /// The latest call of each ordering key.
    last_of_line: BTreeMap<u64, u64>,
    /// Counts observations, to order them.
    sequence: u64,
}

#[derive(Default)]
struct KeyedCall {
    not_before_ms: u64,
    /// The call with the same ordering key that was acknowledged before this one was sent.
    predecessor: Option<u64>,
    ids: BTreeSet<String>,
    is_acknowledged: bool,
    first_delivery: Option<Delivery>,
    /// Sequence number of the function's first success.
    processed: Option<u64>,
    results: BTreeSet<(bool, String)>,
}

#[derive(Clone, Copy)]
struct Delivery {
    sequence: u64,
    at_ms: u64,
}

impl Ledger {
    /// Records a call before it is first sent. Calls of one `line` are sent one after the other.
    pub fn begin(&mut self, key: u64, not_before_ms: u64, line: Option<u64>) {
        let predecessor = line.and_then(|line| self.last_of_line.insert(line, key));
        self.calls.insert(
            key,
            KeyedCall {
                not_before_ms,
                predecessor,
                ..KeyedCall::default()
            },
        );
    }

    pub fn acknowledged(&mut self, key: u64, id: &str) {
        self.observe(key, |call, _| {
            call.is_acknowledged = true;
            call.ids.insert(id.to_owned());
        });
    }

    pub fn delivered(&mut self, key: u64, id: &str, now_ms: u64) {
        self.observe(key, |call, sequence| {
            call.ids.insert(id.to_owned());
            call.first_delivery.get_or_insert(Delivery {
                sequence,
                at_ms: now_ms,
            });
        });
    }

    /// Records that the function is about to report success.
    pub fn processed(&mut self, key: u64) {
        self.observe(key, |call, sequence| {
            call.processed.get_or_insert(sequence);
        });
    }

    /// Records a result that a gateway has shown.
    pub fn result(&mut self, key: u64, has_succeeded: bool, content: String) {
        self.observe(key, |call, _| {
            call.results.insert((has_succeeded, content));
        });
    }

    fn observe(&mut self, key: u64, change: impl FnOnce(&mut KeyedCall, u64)) {
        self.sequence += 1;
        if let Some(call) = self.calls.get_mut(&key) {
            change(call, self.sequence);
        }
    }

    /// Returns the number of acknowledged calls.
    pub fn count(&self) -> u64 {
        self.calls
            .values()
            .filter(|call| call.is_acknowledged)
            .count() as u64
    }

    /// Returns all violations, once every call has ended and its result was read.
    pub fn violations(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (key, call) in &self.calls {
            let problems = [call.outcome_violations(), self.timing_violations(call)].concat();
            for (guarantee, problem) in problems {
                violations.push((guarantee, format!("call {key}: {problem}")));
            }
        }
        violations
    }

    /// Checks the first delivery only. Later ones may overlap: an attempt whose gateway was given
    /// up may still be on its way.
    fn timing_violations(&self, call: &KeyedCall) -> Vec<Violation> {
        let mut violations = Vec::new();
        let Some(delivery) = call.first_delivery else {
            return violations;
        };

        if delivery.at_ms < call.not_before_ms {
            let early_ms = call.not_before_ms - delivery.at_ms;
            violations.push(("early", format!("{early_ms} ms early")));
        }

        let predecessor = call.predecessor.and_then(|key| self.calls.get(&key));
        if predecessor.is_some_and(|earlier| earlier.was_overtaken_by(delivery)) {
            let problem = format!("started before call {:?} was processed", call.predecessor);
            violations.push(("order", problem));
        }
        violations
    }
}

impl KeyedCall {
    fn outcome_violations(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        if self.ids.len() > 1 {
            violations.push(("once", format!("stored as {:?}", self.ids)));
        }
        if self.results.len() > 1 {
            violations.push(("result", format!("has the results {:?}", self.results)));
        }
        if self.is_acknowledged && self.results.is_empty() {
            violations.push(("lost", "has no result".to_owned()));
        }
        if self.has_succeeded() && self.processed.is_none() {
            violations.push(("lost", "was never processed".to_owned()));
        }
        violations
    }

    /// Whether this call succeeded, but had not been processed by the time of `delivery`.
    fn was_overtaken_by(&self, delivery: Delivery) -> bool {
        self.has_succeeded() && self.processed.is_none_or(|at| at >= delivery.sequence)
    }

    fn has_succeeded(&self) -> bool {
        self.results.iter().any(|(has_succeeded, _)| *has_succeeded)
    }
}
