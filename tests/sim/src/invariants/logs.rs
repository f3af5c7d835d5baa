//! All nodes apply the same log with the same result: at each index they have the same entry and
//! the same state.

use std::collections::BTreeMap;

use slimfaas_store::state::entry::decode_entry;
use slimfaas_store::state::queue::command::Command;
use slimfaas_store::state::snapshot::{SnapshotPosition, chunk_at};
use slimfaas_store::state::tables::TableReader;

use super::{Seen, Verdict, violated};

/// The checksum at each index, and the first node that had it.
#[derive(Default)]
struct Checksums(BTreeMap<u64, (u32, String)>);

impl Checksums {
    /// Records a node's checksum. Returns the node that had another one at this index, if any.
    fn record(&mut self, index: u64, sum: u32, node: &str) -> Option<&str> {
        let (expected, first) = self
            .0
            .entry(index)
            .or_insert_with(|| (sum, node.to_owned()));
        if *expected == sum { None } else { Some(first) }
    }
}

#[derive(Default)]
pub(super) struct Logs {
    entries: Checksums,
    states: Checksums,
    /// The functions' slots according to the log.
    budgets: BTreeMap<String, BTreeMap<u64, u32>>,
}

impl Logs {
    /// Checks that a node's entries and state equal those of the other nodes at the same index.
    pub(super) fn check(&mut self, seen: &Seen<'_>) -> Verdict {
        let Some(applied) = &seen.applied else {
            return Ok(());
        };
        for (index, content) in &applied.entries {
            self.note_budgets(*index, content.clone());
        }

        // Only settled entries are compared: a snapshot may have replaced the newest ones.
        let node = &seen.node.name;
        for (index, content) in &applied.settled {
            let checksum = crc32fast::hash(content);
            if let Some(conflicting_node) = self.entries.record(*index, checksum, node) {
                let problem =
                    format!("{node} applied another entry {index} than {conflicting_node}");
                return violated("logs", problem);
            }
        }

        let Some((index, full_state)) = seen.full_state() else {
            return Ok(());
        };
        if let Some(conflicting_node) = self.states.record(index, full_state.checksum, node) {
            let problem =
                format!("{node} has another state after entry {index} than {conflicting_node}");
            return violated("logs", problem);
        }
        Ok(())
    }

    /// The most slots that a function had at any index from this one on.
    pub(super) fn slots_since(&self, function: &str, index: u64) -> u32 {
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

    fn note_budgets(&mut self, index: u64, content: bytes::Bytes) {
        let Ok((_, batches)) = decode_entry(content) else {
            return;
        };
        for command in batches.into_iter().flat_map(|batch| batch.commands) {
            if let Command::Budget { function, slots } = command {
                let budgets = self.budgets.entry(function.name.to_string()).or_default();
                let highest = budgets.entry(index).or_default();
                *highest = slots.max(*highest);
            }
        }
    }
}

/// Returns a checksum of the whole state, independent of where its requests are stored.
pub(super) fn sum(state: &impl TableReader) -> anyhow::Result<u32> {
    let mut hasher = crc32fast::Hasher::new();
    let mut next = Some(SnapshotPosition::start());
    while let Some(position) = next {
        let (chunk, following) = chunk_at(state, &position)?;
        next = following;
        // Without the stored checksum: the CRC of data with its own CRC is constant.
        hasher.update(&chunk[..chunk.len() - 4]);
    }
    Ok(hasher.finalize())
}
