//! All nodes apply the same log with the same result: at each index they have the same entry and
//! the same state.

use std::collections::BTreeMap;

use slimfaas_store::state::entry::decode_entry;
use slimfaas_store::state::queue::command::Command;
use slimfaas_store::state::snapshot::{SnapshotPosition, chunk_at};
use slimfaas_store::state::tables::TableReader;

use super::{Seen, Verdict, violated};

#[derive(Default)]
pub(super) struct Logs {
    /// Checksum of each entry, and the first node that had it.
    entries: BTreeMap<u64, (u32, String)>,
    states: BTreeMap<u64, (u32, String)>,
    /// The functions' slots according to the log.
    budgets: BTreeMap<String, BTreeMap<u64, u32>>,
}

impl Logs {
    pub(super) fn check(&mut self, seen: &Seen<'_>) -> Verdict {
        let Some(applied) = &seen.applied else {
            return Ok(());
        };
        for (index, content) in &applied.entries {
            self.note_budgets(*index, content.clone());
        }
        for (index, content) in &applied.settled {
            let sum = crc32fast::hash(content);
            let (known, first) = self
                .entries
                .entry(*index)
                .or_insert_with(|| (sum, seen.node.name.to_string()));
            if *known != sum {
                let problem = format!(
                    "{} applied another entry {index} than {first}",
                    seen.node.name
                );
                return violated("logs", problem);
            }
        }
        let Some(full_state) = &applied.full_state else {
            return Ok(());
        };
        let (index, sum) = (applied.index, full_state.sum);
        let (known, first) = self
            .states
            .entry(index)
            .or_insert_with(|| (sum, seen.node.name.to_string()));
        if *known != sum {
            let problem = format!(
                "{} has another state after entry {index} than {first}",
                seen.node.name
            );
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
                let most = self
                    .budgets
                    .entry(function.name.to_string())
                    .or_default()
                    .entry(index)
                    .or_default();
                *most = slots.max(*most);
            }
        }
    }
}

/// Returns a checksum of the whole state, independent of where its requests are stored.
pub(super) fn sum(state: &impl TableReader) -> Result<u32, String> {
    let mut hasher = crc32fast::Hasher::new();
    let mut next = Some(SnapshotPosition::start());
    while let Some(position) = next {
        let chunk;
        (chunk, next) = chunk_at(state, &position).map_err(|error| error.to_string())?;
        // Without the stored checksum: the CRC of data with its own CRC is constant.
        hasher.update(&chunk[..chunk.len() - 4]);
    }
    Ok(hasher.finalize())
}
