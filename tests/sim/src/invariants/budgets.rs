//! No function has more requests running or awaiting their callback than slots. A lowered budget
//! revokes nothing, so their number may remain above it, but must not grow.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::logs::Logs;
use super::{Seen, Verdict, violated};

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
}

/// A node and a function.
type NodeFunction = (Arc<str>, Arc<str>);

impl Budgets {
    pub(super) fn check(&mut self, seen: &Seen<'_>, logs: &Logs) -> Verdict {
        let Some(applied) = &seen.applied else {
            return Ok(());
        };

        for queue in seen.node.store.queues() {
            let key = (Arc::clone(&seen.node.name), Arc::clone(&queue.id.name));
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
                check_growth(&seen.node.name, &queue.id.name, before, last, logs)?;
            }
        }
        Ok(())
    }

    pub(super) fn forget(&mut self, node: &str) {
        self.accounts.retain(|(of, _), _| &**of != node);
    }
}

fn check_growth(
    node: &str,
    function: &str,
    before: Account,
    last: Account,
    logs: &Logs,
) -> Verdict {
    let slots = logs.slots_since(function, before.index).max(last.slots);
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
