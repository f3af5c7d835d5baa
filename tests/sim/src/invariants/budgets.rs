//! No function has more requests running or awaiting their callback than slots. A lowered budget
//! revokes nothing, so their number may remain above it, but must not grow.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_store::state::entry::decode_entry;
use slimfaas_store::state::queue::command::Command;

use super::{NodeObservation, Verdict, violated};

/// A node's counters of a function, when last seen.
#[derive(Clone, Copy)]
struct Account {
    /// Running, or awaiting their callback.
    busy: u64,
    slots: u32,
    /// The last entry that they surely include. Later ones show at the next step.
    index: u64,
}

#[derive(Default)]
pub(super) struct Budgets {
    /// The last two readings, the older one first.
    accounts: BTreeMap<NodeFunction, [Option<Account>; 2]>,
    history: BudgetHistory,
}

/// A node and a function.
type NodeFunction = (Arc<str>, Arc<str>);

impl Budgets {
    pub(super) fn check(&mut self, observation: &NodeObservation<'_>) -> Verdict {
        let Some(applied) = &observation.applied else {
            return Ok(());
        };

        for (index, content) in &applied.entries {
            self.history.record(*index, content.clone());
        }

        for queue in observation.node.store.queues() {
            let key = (
                Arc::clone(&observation.node.name),
                Arc::clone(&queue.id.name),
            );
            let now = Account {
                busy: queue.running + queue.accepted,
                slots: queue.slots,
                index: applied.index,
            };
            let readings = self.accounts.entry(key).or_default();
            let [before, last] = *readings;
            *readings = [last, Some(now)];

            // A process may start with an old state, so its first reading is only a baseline.
            if let (Some(before), Some(last)) = (before, last) {
                check_growth(
                    &observation.node.name,
                    &queue.id.name,
                    before,
                    last,
                    &self.history,
                )?;
            }
        }
        Ok(())
    }

    pub(super) fn forget(&mut self, node: &str) {
        self.accounts.retain(|(of, _), _| &**of != node);
    }
}

/// The budgets that the log has set.
#[derive(Default)]
struct BudgetHistory {
    /// Slots by function name and log index.
    budgets: BTreeMap<String, BTreeMap<u64, u32>>,
}

impl BudgetHistory {
    /// The most slots that a function had at any index from this one on.
    fn max_slots_since(&self, function: &str, index: u64) -> u32 {
        let Some(budgets) = self.budgets.get(function) else {
            return 0;
        };
        let then = budgets.range(..=index).next_back().map(|(_, slots)| *slots);
        budgets
            .range(index..)
            .map(|(_, slots)| *slots)
            .chain(then)
            .max()
            .unwrap_or(0)
    }

    /// Records the budgets that a log entry sets.
    fn record(&mut self, index: u64, content: bytes::Bytes) {
        let Ok((_, batches)) = decode_entry(content) else {
            return;
        };
        for command in batches.into_iter().flat_map(|batch| batch.commands) {
            if let Command::Configure {
                function, slots, ..
            } = command
            {
                let budgets = self.budgets.entry(function.name.to_string()).or_default();
                let highest = budgets.entry(index).or_default();
                *highest = slots.max(*highest);
            }
        }
    }
}

fn check_growth(
    node: &str,
    function: &str,
    before: Account,
    last: Account,
    history: &BudgetHistory,
) -> Verdict {
    let slots = history
        .max_slots_since(function, before.index)
        .max(last.slots);
    let limit = u64::from(slots).max(before.busy);
    if last.busy <= limit {
        return Ok(());
    }

    let problem = format!(
        "{node} has {} busy requests of {function} after entry {}, \
         with at most {limit} slots since entry {}",
        last.busy, last.index, before.index
    );
    violated("budgets", problem)
}
