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
    /// Sequence number and time of the first delivery.
    delivered: Option<(u64, u64)>,
    /// Sequence number of the function's first success.
    processed: Option<u64>,
    results: BTreeSet<(bool, String)>,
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
            call.delivered.get_or_insert((sequence, now_ms));
        });
    }

    /// Records that the function is about to report success.
    pub fn processed(&mut self, key: u64) {
        self.observe(key, |call, sequence| {
            _ = call.processed.get_or_insert(sequence)
        });
    }

    /// Records a result that a gateway has shown.
    pub fn result(&mut self, key: u64, has_succeeded: bool, content: String) {
        self.observe(key, |call, _| {
            _ = call.results.insert((has_succeeded, content))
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
        let mut found = Vec::new();
        for (key, call) in &self.calls {
            let mut check = |holds: bool, guarantee, problem: &dyn Fn() -> String| {
                found.extend((!holds).then(|| (guarantee, format!("call {key}: {}", problem()))));
            };
            check(call.ids.len() <= 1, "once", &|| {
                format!("stored as {:?}", call.ids)
            });
            check(call.results.len() <= 1, "result", &|| {
                format!("has the results {:?}", call.results)
            });
            check(
                !call.is_acknowledged || !call.results.is_empty(),
                "lost",
                &|| "has no result".to_owned(),
            );
            check(
                !call.has_succeeded() || call.processed.is_some(),
                "lost",
                &|| "was never processed".to_owned(),
            );
            let Some((sequence, at_ms)) = call.delivered else {
                continue;
            };
            check(at_ms >= call.not_before_ms, "early", &|| {
                format!("{} ms early", call.not_before_ms - at_ms)
            });
            // Later deliveries may overlap: an attempt whose gateway was given up may still be on
            // its way.
            let earlier = call
                .predecessor
                .and_then(|key| self.calls.get(&key))
                .filter(|call| call.has_succeeded());
            let is_in_order =
                earlier.is_none_or(|earlier| earlier.processed.is_some_and(|at| at < sequence));
            check(is_in_order, "order", &|| {
                format!("started before call {:?} was processed", call.predecessor)
            });
        }
        found
    }
}

impl KeyedCall {
    fn has_succeeded(&self) -> bool {
        self.results.iter().any(|(has_succeeded, _)| *has_succeeded)
    }
}
