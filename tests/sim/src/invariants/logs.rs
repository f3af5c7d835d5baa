//! All nodes apply the same log with the same result: at each index they have the same entry and
//! the same state.

use std::collections::BTreeMap;

use slimfaas_store::state::snapshot::{SnapshotPosition, chunk_at};
use slimfaas_store::state::tables::TableReader;

use super::{NodeObservation, Verdict, violated};

/// The checksum at each index, and the first node that had it.
#[derive(Default)]
struct Checksums(BTreeMap<u64, (u32, String)>);

impl Checksums {
    /// Records a node's checksum. Returns the node that had a different one at this index, if any.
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
}

impl Logs {
    /// Checks that a node's entries and state equal those of the other nodes at the same index.
    pub(super) fn check(&mut self, observation: &NodeObservation<'_>) -> Verdict {
        let Some(applied) = &observation.applied else {
            return Ok(());
        };

        // Only settled entries are compared: a snapshot may have replaced the newest ones.
        let node = &observation.node.name;
        for (index, content) in &applied.settled {
            let checksum = crc32fast::hash(content);
            if let Some(conflicting_node) = self.entries.record(*index, checksum, node) {
                let problem =
                    format!("entry {index} differs between {node} and {conflicting_node}");
                return violated("logs", problem);
            }
        }

        let Some(full_state) = &applied.full_state else {
            return Ok(());
        };
        let index = applied.index;
        if let Some(conflicting_node) = self.states.record(index, full_state.checksum, node) {
            let problem =
                format!("state at index {index} differs between {node} and {conflicting_node}");
            return violated("logs", problem);
        }
        Ok(())
    }
}

/// Returns a checksum of the whole state, independent of where its requests are stored.
pub(super) fn state_checksum(state: &impl TableReader) -> anyhow::Result<u32> {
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
