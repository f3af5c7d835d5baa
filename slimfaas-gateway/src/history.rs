//! Recent events of each function, and the reason for its current state.
//!
//! Every gateway records the registry and the decisions of its own scaler, which also runs on
//! followers, so a change of leader loses nothing. `record` holds the history of one function, and
//! `failures` tracks failed starts.

mod failures;
mod file;
mod follow;
mod record;
pub(crate) mod shown;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::ScaleError;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::start::{StartPhase, StartReceipt};
use slimfaas_registry::view::Function;
use slimfaas_scaler::decide::Decision;
use slimfaas_scaler::demand::DemandSummary;
use slimfaas_scaler::explain::{self, ExplainInput, Explanation, FunctionState, LastCall};

use crate::history::record::{FunctionRecord, HistoryTime};
pub(crate) use crate::history::record::{HistoryEntry, HistoryKind, ReplicaStep};

/// Retention period in milliseconds: seven days.
const RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// The shared event history of all functions.
pub(crate) struct History {
    registry: Arc<Registry>,
    records: Mutex<Records>,
}

#[derive(Default)]
struct Records {
    functions: BTreeMap<FunctionId, FunctionRecord>,
    bytes: usize,
    /// Memory limit for all entries and steps, in bytes; the oldest are evicted first.
    bytes_max: usize,
    /// Whether the functions come from a fixed list, so that scaling decisions have no effect.
    is_fixed: bool,
    /// Whether this gateway is the scaling leader.
    leads: bool,
}

impl History {
    pub(crate) fn new(registry: &Arc<Registry>, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            registry: Arc::clone(registry),
            records: Mutex::new(Records {
                bytes_max,
                ..Records::default()
            }),
        })
    }

    /// Returns the state of a function and the reason for it.
    pub(crate) fn verdict(&self, function: &Function) -> Explanation {
        let now = clock::now();
        let live = &function.live;
        let last_call = live.calls.total().last_call;
        let last_caller = live
            .stats
            .callers
            .caller_at(last_call)
            .map(|caller| caller.to_string());
        let direct = function.direct_connections();
        // Each gateway dates a direct connection by its own report, and tells its peers.
        let was_direct = live
            .direct
            .last_use()
            .is_some_and(|at| at.until(last_call) < Duration::from_secs(1));
        let direct_caller = direct
            .callers
            .first()
            .filter(|_| was_direct)
            .map(|it| format!("{it}, on a direct connection"));
        let last_caller = last_caller.or(direct_caller);
        let records = self.records.lock();
        let record = records.functions.get(&function.id);
        let seen = record.and_then(FunctionRecord::seen);
        let at = clock::unix_millis();
        let since = |since: u64| Duration::from_millis(at.saturating_sub(since));
        let stop_blocker = function
            .services
            .stop_blocker
            .as_ref()
            .map(ToString::to_string);
        let mut verdict = explain::explain(&ExplainInput {
            now: at,
            spec: &function.spec,
            problems: &function.problems,
            replicas_requested: function.replicas_requested,
            replicas_ready: function.replicas_ready(),
            decision: seen
                .filter(|_| !records.is_fixed)
                .map(|seen| (&seen.decision, now.saturating_duration_since(seen.decided))),
            unchanged_for: record.and_then(FunctionRecord::unchanged_since).map(since),
            scaled_by_others: seen.is_some_and(|seen| seen.scaled_by_others),
            refused: seen.and_then(|seen| seen.refused.as_deref()),
            failure: seen
                .and_then(|seen| seen.failure.as_ref())
                .map(|failure| failure.at(at)),
            start_step: live.start.reached().and_then(next_step),
            last_call: (last_call != Tick::NEVER).then(|| LastCall {
                age: last_call.until(Tick::of(now)),
                by: last_caller.as_deref(),
            }),
            frozen: function.spec.freeze_for.map(|_| function.frozen_pods()),
            in_flight: live.calls.total().in_flight,
            direct,
            service_obstacle: stop_blocker.as_deref(),
            waiting: live.calls.total().waiting,
            queue: record.map(FunctionRecord::queue).unwrap_or_default(),
        });
        if verdict.state == FunctionState::Asleep && function.replicas_requested == 0 {
            if let Some(service) = function
                .services
                .all
                .iter()
                .find(|service| !service.reason.is_empty())
            {
                verdict.text += &format!(" Service {}: {}.", service.name, service.reason);
            } else if function.services.all.is_empty() && live.direct.last_use().is_some() {
                verdict.text +=
                    " Callers of its own Services are refused; see SlimFaas/WakeOnService.";
            }
        }
        if live.protection.is_unprotected() {
            verdict.state = FunctionState::Attention;
            verdict
                .text
                .insert_str(0, "The guard of its pods is missing or unconfirmed. ");
        }
        verdict
    }

    /// Returns the last result of the demand rule, if the function scales by demand.
    pub(crate) fn demand(&self, id: &FunctionId) -> Option<DemandSummary> {
        self.records
            .lock()
            .functions
            .get(id)?
            .seen()?
            .decision
            .demand
            .map(|(_, because)| because)
    }

    /// Returns the replica changes of a function, oldest first.
    pub(crate) fn steps(&self, id: &FunctionId) -> Vec<ReplicaStep> {
        self.records
            .lock()
            .functions
            .get(id)
            .map(FunctionRecord::steps)
            .unwrap_or_default()
    }

    /// Returns the events of a function, newest first.
    pub(crate) fn entries(&self, id: &FunctionId) -> Vec<HistoryEntry> {
        self.refresh(id);
        self.records
            .lock()
            .functions
            .get(id)
            .map(FunctionRecord::entries)
            .unwrap_or_default()
    }

    /// Returns the last cold start that a request on this gateway waited for.
    pub(crate) fn cold_start(&self, id: &FunctionId) -> Option<StartReceipt> {
        self.refresh(id);
        self.records.lock().functions.get(id)?.cold_start()
    }

    /// Records an event that cannot be derived from the registry.
    pub(crate) fn note(
        &self,
        id: &FunctionId,
        kind: HistoryKind,
        text: String,
        details: Option<String>,
    ) {
        let at = clock::unix_millis();
        self.records
            .lock()
            .change(id, |record| record.add(at, kind, text, details, 1));
    }

    /// Records the scaler's decisions and the observed state of their functions.
    pub(crate) fn decided(&self, decisions: &[(Arc<Function>, Decision)], leads: bool) {
        let now = HistoryTime {
            at: clock::now(),
            millis: clock::unix_millis(),
        };
        let mut records = self.records.lock();
        records.leads = leads;
        for (function, decision) in decisions {
            records.change(&function.id, |record| {
                record.observe(function, decision, leads, now);
                function.live.set_broken(record.is_broken(now.millis));
            });
        }
    }

    /// Records that the cluster refused to scale a function.
    pub(crate) fn refused(&self, id: &FunctionId, error: &ScaleError) {
        let mut records = self.records.lock();
        match error {
            ScaleError::Unsupported => records.is_fixed = true,
            error => records.change(id, |record| record.refused(error)),
        }
    }

    /// Returns the total size of all entries and steps, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.records.lock().bytes
    }

    /// Records errors and removes expired history. Runs once a minute.
    fn sweep(&self) {
        let now = clock::unix_millis();
        let view = Arc::clone(&self.registry.view());
        let mut records = self.records.lock();
        for function in view.iter() {
            records.change(&function.id, |record| {
                record.import_cold_start(function);
                record.count_errors(function, now);
            });
        }
        let too_old = now.saturating_sub(RETENTION_MS);
        records
            .functions
            .values_mut()
            .for_each(|record| record.forget_until(too_old));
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

    /// Imports the function's latest cold start.
    fn refresh(&self, id: &FunctionId) {
        if let Some(function) = self.registry.view().function(id) {
            self.records
                .lock()
                .change(id, |record| record.import_cold_start(function));
        }
    }
}

impl Records {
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
        let mut ages: Vec<(u64, usize)> = self
            .functions
            .values()
            .flat_map(FunctionRecord::costs)
            .collect();
        ages.sort_unstable();
        let mut surplus = self.bytes.saturating_sub(self.bytes_max / 8 * 7);
        let is_surplus = |(_, bytes): &&(u64, usize)| {
            let is_surplus = surplus > 0;
            surplus = surplus.saturating_sub(*bytes);
            is_surplus
        };
        let Some((last, _)) = ages.iter().take_while(is_surplus).last() else {
            return;
        };
        self.functions
            .values_mut()
            .for_each(|record| record.forget_until(*last));
        self.count_bytes();
    }

    fn count_bytes(&mut self) {
        self.bytes = self.functions.values().map(FunctionRecord::bytes).sum();
    }
}

/// Describes what a start waits for after the phase `reached`.
fn next_step(reached: StartPhase) -> Option<&'static str> {
    match reached {
        StartPhase::Requested => Some("the cluster has not answered yet"),
        StartPhase::Accepted => Some("no node has been chosen yet"),
        StartPhase::Scheduled => Some("its process does not run yet"),
        StartPhase::Started => Some("its process does not answer yet"),
        StartPhase::Listening => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_oldest_entries_when_memory_is_full() {
        const BYTES_MAX: usize = 8 << 20;
        let history = History::new(&Registry::new("shop"), BYTES_MAX);
        let id = |number: usize| FunctionId::new("shop", &number.to_string());
        let mut written = 0;
        while history.bytes() + 1000 < BYTES_MAX {
            let text = format!("{written:0250}");
            history.note(&id(written / 50), HistoryKind::Operator, text, None);
            written += 1;
        }
        assert!(written > 20_000);
        for more in 0..100 {
            history.note(
                &id(written / 50 + 1 + more),
                HistoryKind::Operator,
                format!("{more:0250}"),
                None,
            );
            assert!(history.bytes() <= BYTES_MAX);
        }
        assert!(history.bytes() > BYTES_MAX / 4 * 3);
        assert_eq!(history.entries(&id(written / 50 + 100)).len(), 1);
    }
}
