//! Recent events of each function, and the reason for its current state.
//!
//! Every gateway records the registry and the decisions of its own scaler, which also runs on
//! followers, so a change of leader loses nothing. `record` holds the history of one function,
//! `explanation` derives its state, and `failures` diagnoses failed starts. `worker` records what
//! has to be polled, `file` persists the history, and `views` converts it into the API's models.
//! `group` derives the state of a group, `last_wake` explains the time of its last wake, and
//! `sleep_time` adds up the time that functions have slept. `published_uses` tells tenants which
//! request keeps a function awake. `savings` records the sleep of groups for 30 days.
//! `call_failures` has the warnings that depend on the gateway through which a call has passed.
//! `peer_steps` hands the replica changes to a new gateway.

mod call_failures;
mod explanation;
mod failures;
mod file;
mod group;
mod last_wake;
mod peer_steps;
mod published_uses;
mod record;
pub(crate) mod savings;
mod sleep_time;
pub(crate) mod views;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_api::history::{HistoryEntry, HistoryKind};
use slimfaas_model::example::UseExample;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::ScaleError;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::decision::Blocker;
use slimfaas_registry::view::Function;
use slimfaas_scaler::ScaleObserver;
use slimfaas_scaler::decide::{Decision, Reason};
use slimfaas_scaler::demand::DemandSummary;
use slimfaas_scaler::explain::ReadingTime;
use slimfaas_store::Store;

pub(crate) use self::record::ReplicaStep;
use self::record::{FunctionRecord, ScalerPass};
pub(crate) use self::sleep_time::SleepTime;

/// Retention period in milliseconds: seven days.
const RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// The shared event history of all functions.
pub struct History {
    registry: Arc<Registry>,
    store: Option<Store>,
    records: Mutex<Records>,
    savings: Mutex<savings::Savings>,
}

#[derive(Default)]
struct Records {
    functions: BTreeMap<FunctionId, FunctionRecord>,
    bytes: usize,
    /// Memory limit for all entries and steps, in bytes; the oldest are evicted first.
    bytes_max: usize,
    /// Whether the functions come from a fixed list, so that scaling decisions have no effect.
    is_scaling_unsupported: bool,
    /// Whether this gateway is the scaling leader.
    is_leader: bool,
    /// Name of the scaling leader's Lease, while no gateway holds it.
    expired_lease: Option<String>,
    /// One dependency that does not exist, for each sleeping function that has any.
    missing_dependencies: BTreeMap<FunctionId, Blocker>,
    /// The namespaces with a new decision, diagnosis or event.
    changed_namespaces: BTreeSet<Arc<str>>,
    /// The use of each function that the status of its namespace shows.
    published_uses: BTreeMap<FunctionId, UseExample>,
    /// The number of ejected replicas that the status shows, for each function that has any.
    published_ejections: BTreeMap<FunctionId, usize>,
}

impl History {
    /// Creates an empty history, whose oldest entries are removed at a limit in bytes.
    pub fn new(registry: &Arc<Registry>, store: Option<Store>, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            registry: Arc::clone(registry),
            store,
            records: Mutex::new(Records {
                bytes_max,
                ..Records::default()
            }),
            savings: Mutex::default(),
        })
    }

    /// Returns the last result of the demand rule, if the function scales by demand.
    pub(crate) fn demand(&self, id: &FunctionId) -> Option<DemandSummary> {
        let records = self.records.lock();
        let observation = records.functions.get(id)?.observation()?;
        observation.decision.demand.map(|(_, summary)| summary)
    }

    /// Returns the replica changes of a function, oldest first.
    pub(crate) fn steps(&self, id: &FunctionId) -> Vec<ReplicaStep> {
        let records = self.records.lock();
        let record = records.functions.get(id);
        record.map(FunctionRecord::steps).unwrap_or_default()
    }

    fn is_decided(&self, id: &FunctionId) -> bool {
        let records = self.records.lock();
        let record = records.functions.get(id);
        record.is_some_and(|record| record.observation().is_some())
    }

    /// Returns whether this gateway was the scaling leader in its scaler's last pass.
    pub(crate) fn is_leader(&self) -> bool {
        self.records.lock().is_leader
    }

    /// Returns the events of a function, newest first.
    pub(crate) fn entries(&self, id: &FunctionId) -> Vec<HistoryEntry> {
        let records = self.records.lock();
        let record = records.functions.get(id);
        record.map(FunctionRecord::entries).unwrap_or_default()
    }

    /// Records an event that cannot be derived from the registry.
    pub(crate) fn note(
        &self,
        id: &FunctionId,
        kind: HistoryKind,
        text: &str,
        details: Option<String>,
    ) {
        let at = clock::unix_millis();
        let mut records = self.records.lock();
        records.changed_namespaces.insert(Arc::clone(&id.namespace));
        records.change(id, |record| record.add(at, kind, text, details));
    }

    pub(crate) fn take_changed_namespaces(&self) -> BTreeSet<Arc<str>> {
        std::mem::take(&mut self.records.lock().changed_namespaces)
    }

    /// Returns the total size of all entries and steps, in bytes.
    pub fn bytes(&self) -> usize {
        self.records.lock().bytes
    }

    /// Records errors and removes expired history. Runs once a minute.
    fn sweep(&self) {
        let now = clock::unix_millis();
        let mut records = self.records.lock();
        // The view is read last, so that it has every function with a new record.
        let view = Arc::clone(&self.registry.view());
        for function in view.iter() {
            records.change(&function.id, |record| record.count_errors(function, now));
        }

        records.forget_until(now.saturating_sub(RETENTION_MS));
        records
            .functions
            .retain(|id, record| !record.is_empty() || view.function(id).is_some());
        records.count_bytes();
    }

    /// Prepends the history saved by a previous process.
    fn restore(&self, functions: Vec<(FunctionId, FunctionRecord)>) {
        let mut records = self.records.lock();
        for (id, previous) in functions {
            records.change(&id, |record| record.continue_from(previous));
        }
    }
}

impl Records {
    /// Changes the record of a function, and keeps all records within the memory limit.
    fn change<T>(&mut self, id: &FunctionId, change: impl FnOnce(&mut FunctionRecord) -> T) -> T {
        let record = self.functions.entry(id.clone()).or_default();
        let before = record.bytes();
        let result = change(record);

        self.bytes = self.bytes - before + record.bytes();
        if self.bytes > self.bytes_max {
            self.evict();
        }
        result
    }

    /// Removes the oldest eighth, so that the next entries need no eviction.
    fn evict(&mut self) {
        let mut items: Vec<_> = self
            .functions
            .values()
            .flat_map(FunctionRecord::costs)
            .collect();
        items.sort_unstable();

        let target_bytes = self.bytes_max / 8 * 7;
        let mut remaining_bytes = self.bytes;
        for (unix_ms, bytes) in items {
            remaining_bytes = remaining_bytes.saturating_sub(bytes);
            if remaining_bytes <= target_bytes {
                self.forget_until(unix_ms);
                break;
            }
        }

        self.count_bytes();
    }

    fn forget_until(&mut self, unix_ms: u64) {
        for record in self.functions.values_mut() {
            record.forget_until(unix_ms);
        }
    }

    fn count_bytes(&mut self) {
        self.bytes = self.functions.values().map(FunctionRecord::bytes).sum();
    }
}

impl ScaleObserver for History {
    fn requested(&self, id: &FunctionId, from: u32, to: u32, reason: &Reason) {
        let mut records = self.records.lock();
        records.change(id, |record| record.record_request(from, to, reason));
    }

    fn decided(&self, id: &FunctionId, from: u32, to: u32, reason: &Reason) {
        if let Some(function) = self.registry.view().function(id) {
            function.live.stats.count_scaling(from, to, reason);
        }

        let mut records = self.records.lock();
        records.change(id, |record| record.record_acceptance(from, to, reason));
    }

    fn abandoned(&self, id: &FunctionId) {
        let mut records = self.records.lock();
        records.change(id, FunctionRecord::forget_request);
    }

    fn refused(&self, id: &FunctionId, error: &ScaleError) {
        let mut records = self.records.lock();
        match error {
            ScaleError::Unsupported => records.is_scaling_unsupported = true,
            error => records.change(id, |record| record.refused(error)),
        }
    }

    fn explained(&self, decisions: &[(Arc<Function>, Decision)], is_leader: bool) {
        let pass = ScalerPass {
            unix_ms: clock::unix_millis(),
            is_leader,
        };

        let mut records = self.records.lock();
        records.is_leader = is_leader;
        for (function, decision) in decisions {
            records
                .changed_namespaces
                .insert(Arc::clone(&function.id.namespace));
            records.change(&function.id, |record| {
                record.observe(function, decision, pass);
                record.publish_failure(function, pass.unix_ms);
            });
        }
    }
}

fn reading_time() -> ReadingTime {
    ReadingTime {
        tick: Tick::of(clock::now()),
        unix_millis: clock::unix_millis(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: usize) -> FunctionId {
        FunctionId::new("shop", &number.to_string())
    }

    /// Adds an entry with a text of 250 bytes.
    fn add_entry(history: &History, function: usize, number: usize) {
        let text = format!("{number:0250}");
        history.note(&id(function), HistoryKind::Operator, &text, None);
    }

    #[test]
    fn evicts_oldest_entries_when_memory_is_full() {
        const BYTES_MAX: usize = 8 << 20;
        const ENTRIES_PER_FUNCTION: usize = 50;
        let history = History::new(&Registry::new("shop"), None, BYTES_MAX);

        let mut written = 0;
        while history.bytes() + 1000 < BYTES_MAX {
            add_entry(&history, written / ENTRIES_PER_FUNCTION, written);
            written += 1;
        }
        assert!(written > 20_000);

        let first_unused = written / ENTRIES_PER_FUNCTION + 1;
        for more in 0..100 {
            add_entry(&history, first_unused + more, more);
            assert!(history.bytes() <= BYTES_MAX);
        }

        assert!(history.bytes() > BYTES_MAX / 4 * 3);
        assert_eq!(history.entries(&id(first_unused + 99)).len(), 1);
    }
}
