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
    /// The last two readings.
    accounts: BTreeMap<NodeFunction, (Account, Option<Account>)>,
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
            let Some((last, before)) = self.accounts.get(&key).copied() else {
                // A process may start with an old state.
                self.accounts.insert(key, (now, None));
                continue;
            };
            self.accounts.insert(key, (now, Some(last)));
            let Some(before) = before else { continue };
            let slots = logs
                .slots_since(&queue.id.name, before.index)
                .max(last.slots);
            let most = u64::from(slots).max(before.busy);
            if last.busy > most {
                let problem = format!(
                    "{} has {} busy requests of {} after entry {}, with at most {most} slots since entry {}",
                    seen.node.name, last.busy, queue.id.name, last.index, before.index
                );
                return violated("budgets", problem);
            }
        }
        Ok(())
    }

    pub(super) fn forget(&mut self, node: &str) {
        self.accounts.retain(|(of, _), _| &**of != node);
    }
}
