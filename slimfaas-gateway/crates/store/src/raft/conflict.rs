//! Detects a leader that lacks entries which this node has committed.
//!
//! Raft rules that out (leader completeness, §5.4 of the paper) unless a voter forgets its log, for
//! example because an older copy of its volume was restored. Following such a leader would erase
//! acknowledged requests.
//!
//! A snapshot has no entries to compare, so the state records the first entry of each recent
//! leader, like Kafka's leader epochs (KIP-101).

use std::cmp::Ordering;

use bytes::Bytes;
use slimfaas_model::codec::{self, Reader};

use super::types::LogId;
use super::wire;
use crate::state::tables::{Result, Row, StateTable, TableError, TableReader, Tables};

const EPOCHS_KEY: &[u8] = b"epochs";

/// Number of leaders whose first entry is recorded; they fit one page. This is one of the apply
/// rules.
pub(super) const EPOCHS_KEPT: usize = 200;

/// Returns whether a log that has the entry `theirs` cannot have the entry `committed`: leaders
/// ascend along a log.
pub(super) fn excludes(theirs: &LogId, committed: &LogId) -> bool {
    match theirs.leader_id.cmp(&committed.leader_id) {
        Ordering::Greater => theirs.index <= committed.index,
        Ordering::Less => theirs.index >= committed.index,
        Ordering::Equal => false,
    }
}

/// Returns the first entries of the recent leaders, oldest first.
pub(super) fn epochs(tables: &impl TableReader) -> Result<Vec<LogId>> {
    match tables.value(StateTable::Meta, EPOCHS_KEY)? {
        Some(row) => decode(row).map_err(TableError::undecodable(StateTable::Meta, EPOCHS_KEY)),
        None => Ok(Vec::new()),
    }
}

/// Records the first entry of a leader.
pub(super) fn record_epoch(tables: &mut impl Tables, first: LogId) -> Result<()> {
    let mut epochs = epochs(&*tables)?;
    epochs.push(first);

    let kept = &epochs[epochs.len().saturating_sub(EPOCHS_KEPT)..];
    let row = wire::encoded(0, |writer| writer.list(kept.iter(), wire::write_log_id));
    tables.put(StateTable::Meta, EPOCHS_KEY, &row)
}

/// Returns the first entries of leaders, if these rows of a snapshot record them.
pub(super) fn epochs_in(rows: &[(StateTable, Row)]) -> codec::Result<Vec<LogId>> {
    for (table, (key, value)) in rows {
        if *table == StateTable::Meta && key == EPOCHS_KEY {
            return decode(value.clone());
        }
    }
    Ok(Vec::new())
}

fn decode(row: Bytes) -> codec::Result<Vec<LogId>> {
    Reader::new(row).list(wire::read_log_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LeaderId;

    #[test]
    fn an_entry_excludes_a_committed_one_if_leaders_would_descend() {
        let id = |term, index| LogId::new(LeaderId { term, node_id: 1 }, index);
        for (term, expected) in [
            (4, [false, true, true]),
            (5, [false; 3]),
            (6, [true, true, false]),
        ] {
            assert_eq!(
                [9, 10, 11].map(|index| excludes(&id(term, index), &id(5, 10))),
                expected,
                "term {term}"
            );
        }
    }
}
