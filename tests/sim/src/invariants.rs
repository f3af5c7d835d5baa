//! The invariants, one file each. `Watch` reads the nodes after every step and checks them all.

mod attempts;
mod budgets;
mod completed;
mod discarded;
mod kept;
mod leaders;
mod logs;
mod lost;
mod problems;
mod refused;
mod runs;
mod state;
mod waiting;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use slimfaas_store::Role;
use slimfaas_store::state::queue::request::PeerRun;
use slimfaas_store::state::tables::TableReader;

pub use self::state::FullState;
use crate::journal::Event;
use crate::node::Node;
use crate::oracle::Oracle;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's file.
    pub invariant: &'static str,
    pub problem: String,
}

pub(crate) type Verdict = Result<(), Violation>;

pub(crate) fn violated(invariant: &'static str, problem: String) -> Verdict {
    Err(Violation { invariant, problem })
}

/// One node's state at the end of a step.
pub struct NodeObservation<'a> {
    pub node: &'a Node,
    pub role: Role,
    /// The last applied entry, if any was applied since the last step.
    pub applied: Option<Applied>,
}

impl NodeObservation<'_> {
    /// Returns the applied index and the whole state, if that was read in this step.
    fn full_state(&self) -> Option<(u64, &FullState)> {
        let applied = self.applied.as_ref()?;
        Some((applied.index, applied.full_state.as_ref()?))
    }
}

/// The entries that a node has applied, and the resulting state.
pub struct Applied {
    pub index: u64,
    /// Newly applied entries that the node still has, by index.
    pub entries: Vec<(u64, bytes::Bytes)>,
    /// Earlier entries that the node still has. Those that a snapshot replaces are purged after its
    /// installation, and before anything else is applied.
    pub settled: Vec<(u64, bytes::Bytes)>,
    /// The whole state, read only now and then because that is slow.
    pub full_state: Option<FullState>,
}

/// All invariants with their history.
#[derive(Default)]
pub struct Watch {
    leaders: leaders::Leaders,
    logs: logs::Logs,
    budgets: budgets::Budgets,
    completed: completed::Completed,
    kept: kept::Kept,
    runs: runs::Runs,
    /// The incarnation of each node to which its readings belong.
    incarnations: BTreeMap<Arc<str>, PeerRun>,
    indices: BTreeMap<Arc<str>, AppliedIndices>,
    /// The state is large, because it keeps results.
    pub is_state_large: bool,
}

/// The last two applied indices that were read from a node.
#[derive(Clone, Copy, Default)]
struct AppliedIndices {
    last: u64,
    previous: u64,
}

/// The whole state is read at multiples of this index, so that nodes can be compared.
const FULL_STATE_EVERY: u64 = 5;
const LARGE_STATE_EVERY: u64 = 100;

impl Watch {
    /// Forgets the readings of a node, whose state may have been reopened or replaced by a
    /// snapshot.
    fn forget(&mut self, node: &str) {
        self.indices.remove(node);
        self.budgets.forget(node);
        self.completed.forget(node);
    }

    pub fn events(&mut self, oracle: &mut Oracle, events: &[Event]) -> Verdict {
        for event in events {
            oracle
                .learn(event)
                .or_else(|problem| violated("oracle", problem.to_string()))?;
            attempts::check(oracle, event)?;
            self.completed.check_event(oracle, event)?;
            self.runs.check_event(oracle, event)?;
        }
        Ok(())
    }

    /// Checks all invariants against what a node has applied since its last check.
    pub fn check_node(&mut self, node: &Node, oracle: &Oracle) -> Verdict {
        problems::check(node)?;
        self.forget_if_reopened(node);

        let full_state_every = if self.is_state_large {
            LARGE_STATE_EVERY
        } else {
            FULL_STATE_EVERY
        };
        let applied = self
            .take_newly_applied(node, full_state_every)
            .map_err(|error| unreadable(node, &error))?;
        let observation = NodeObservation {
            node,
            role: node.store.role().borrow().clone(),
            applied,
        };

        self.leaders.check(&observation)?;
        self.logs.check(&observation)?;
        self.budgets.check(&observation)?;
        self.completed.check(&observation, oracle)?;
        self.runs.record_firings(&observation);
        refused::check(&observation, oracle)?;
        discarded::check(&observation, oracle)?;
        self.kept.check(&observation, oracle)?;
        waiting::check(&observation, oracle)
    }

    /// Discards the readings of a node whose store has a new incarnation.
    fn forget_if_reopened(&mut self, node: &Node) {
        let incarnation = node.store.me();
        let previous = self
            .incarnations
            .insert(Arc::clone(&node.name), incarnation);
        if previous != Some(incarnation) {
            self.forget(&node.name);
        }
    }

    /// The checks at the end, when nothing is in progress any more.
    pub fn end(&mut self, nodes: &[&Node], oracle: &Oracle) -> Verdict {
        for node in nodes {
            self.indices.remove(&node.name);
            let applied = self
                .take_newly_applied(node, 1)
                .map_err(|error| unreadable(node, &error))?;
            let full_state = applied.and_then(|applied| applied.full_state);
            lost::check(&node.name, &full_state.unwrap_or_default(), oracle)?;

            let jobs = node
                .store
                .jobs()
                .map_err(|error| unreadable(node, &error))?;
            self.runs.end(&node.name, &jobs, oracle)?;
        }
        Ok(())
    }

    /// Reads what a node has applied since the last reading, and its whole state if the index is a
    /// multiple of `full_state_every`. Returns `None` if nothing is new or the store is closed.
    fn take_newly_applied(
        &mut self,
        node: &Node,
        full_state_every: u64,
    ) -> anyhow::Result<Option<Applied>> {
        let index = node.store.applied().borrow().unwrap_or(0);
        let last_reading = self.indices.get(&node.name).copied();
        if last_reading.is_some_and(|reading| reading.last == index) {
            return Ok(None);
        }
        // `problems` checks why a store is closed.
        let Ok(state) = node.store.state() else {
            return Ok(None);
        };

        let old_indices = last_reading.unwrap_or_default();
        let new_indices = AppliedIndices {
            last: index,
            previous: old_indices.last,
        };
        self.indices.insert(Arc::clone(&node.name), new_indices);

        let entries = read_entries(&state, old_indices.last + 1..=index)?;
        // Read the entries of the last reading again: those that a snapshot has replaced are
        // purged by now, so the rest can be compared between nodes.
        let settled = read_entries(&state, old_indices.previous + 1..=old_indices.last)?;
        let full_state = if index.is_multiple_of(full_state_every) {
            Some(FullState::read(&state)?)
        } else {
            None
        };
        Ok(Some(Applied {
            index,
            entries,
            settled,
            full_state,
        }))
    }
}

/// Reads the log entries that are not purged yet.
fn read_entries(
    state: &impl TableReader,
    indices: RangeInclusive<u64>,
) -> anyhow::Result<Vec<(u64, bytes::Bytes)>> {
    let mut entries = Vec::new();
    for index in indices {
        if let Some(entry) = state.entry(index)? {
            entries.push((index, entry));
        }
    }
    Ok(entries)
}

fn unreadable(node: &Node, error: &dyn std::fmt::Display) -> Violation {
    Violation {
        invariant: "store",
        problem: format!("{}: {error}", node.name),
    }
}
