//! Decides whether a restored or recovered store has all work of a member of the former cluster.
//! All functions that take files block.
//!
//! A former store that holds work is not deleted, but it cannot drain without a leader, or with
//! dead letters or a paused queue. So the successor reports the log that it has taken over, and a
//! member whose log adds no work to that one deletes its store at once.

use super::conflict;
use super::files::StoreFiles;
use super::types::{LeaderId, LogId};
use crate::backup::BackupHeader;
use crate::state::entry::adds_work;
use crate::state::tables::Result;
use crate::status::{InheritedLog, LogPosition, UNSET};

/// Number of leaders whose first entry is reported. Every status of the successor carries them.
const EPOCHS_REPORTED: usize = 32;

/// Describes the log of closed files, all of which a recovery commits.
pub(crate) fn of_recovery(files: &StoreFiles) -> Result<Option<InheritedLog>> {
    let image = files.image()?;
    let progress = image.progress()?;
    let saved = files.log.load(progress.purged, |_, _| {})?;

    // The state only records the leaders of applied entries.
    let mut epochs = conflict::epochs(&image)?;
    epochs.extend(files.log.epochs_after(progress.applied)?);

    let cluster = saved.identity.cluster;
    Ok(saved.last.map(|last| describe(cluster, &epochs, last)))
}

/// Describes the log that the state of a backup had applied. `files` were built from that backup.
pub(crate) fn of_restore(
    files: &StoreFiles,
    backup: &BackupHeader,
) -> Result<Option<InheritedLog>> {
    let epochs = conflict::epochs(&files.image()?)?;

    // The header has only the term of the last leader.
    let Some(epoch) = epochs
        .last()
        .filter(|epoch| epoch.leader_id.term == backup.term)
    else {
        return Ok(None);
    };
    let last = LogId::new(epoch.leader_id, backup.index);
    Ok(Some(describe(backup.cluster, &epochs, last)))
}

fn describe(cluster: u64, epochs: &[LogId], last: LogId) -> InheritedLog {
    let latest = &epochs[epochs.len().saturating_sub(EPOCHS_REPORTED)..];
    InheritedLog {
        cluster,
        epochs: latest.iter().copied().map(position).collect(),
        last: position(last),
    }
}

/// Returns whether `inherited` has all work in `files` that may have been acknowledged.
pub(crate) fn includes(inherited: &InheritedLog, files: &StoreFiles) -> Result<bool> {
    let image = files.image()?;
    let progress = image.progress()?;
    if files.log.identity()?.cluster != inherited.cluster {
        return Ok(false);
    }

    let last = log_id(inherited.last);
    let own_last = files.log.last_id()?.max(progress.applied);
    let Some(own_last) = own_last.filter(|own_last| *own_last > last) else {
        // The inherited log could have won an election against this one, so it has every committed
        // entry (§5.4 of the Raft paper), unless a reverted volume has broken that rule.
        return Ok(!progress
            .applied
            .is_some_and(|applied| lacks(inherited, &applied)));
    };

    // A longer log must continue the inherited one, without further work. Entries that are
    // purged cannot be examined.
    let continues = own_last.leader_id == last.leader_id || files.log.contains(&last)?;
    if !continues
        || progress
            .purged
            .is_some_and(|purged| purged.index > last.index)
    {
        return Ok(false);
    }
    for entry in files.log.contents_after(Some(last))? {
        let (_, content) = entry?;
        if adds_work(content) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether nothing proves that the inherited log has this entry. The proof is an entry of the
/// same leader at or after its index (log matching, §5.3 of the Raft paper).
fn lacks(inherited: &InheritedLog, committed: &LogId) -> bool {
    // A restored state has no leader and no epoch. Every member of its cluster starts from it.
    if committed.leader_id.node_id == UNSET {
        return false;
    }

    let covers = |first: LogPosition, end: u64| {
        log_id(first).leader_id == committed.leader_id && committed.index < end
    };

    let mut successions = inherited.epochs.iter().zip(inherited.epochs.iter().skip(1));
    let is_in_earlier_epoch = successions.any(|(epoch, next)| covers(*epoch, next.index));
    let is_in_last_epoch = covers(inherited.last, inherited.last.index.saturating_add(1));
    !is_in_earlier_epoch && !is_in_last_epoch
}

fn position(id: LogId) -> LogPosition {
    LogPosition {
        term: id.leader_id.term,
        leader: id.leader_id.node_id,
        index: id.index,
    }
}

fn log_id(position: LogPosition) -> LogId {
    let leader = LeaderId {
        term: position.term,
        node_id: position.leader,
    };
    LogId::new(leader, position.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    #[test]
    fn a_later_log_lacks_what_was_committed_after_its_volume_was_copied() {
        let inherited = describe(7, &[id(1, 1), id(3, 20)], id(3, 90));

        for (committed, expected) in [
            (id(1, 19), false),
            (id(3, 90), false),
            (id(1, 20), true),
            (id(1, 50), true),
            (id(2, 15), true),
            (id(3, 91), true),
        ] {
            assert_eq!(lacks(&inherited, &committed), expected, "{committed}");
        }
    }

    #[test]
    fn an_entry_before_the_reported_epochs_is_not_known_to_be_inherited() {
        let epochs: Vec<_> = (1..=40).map(|term| id(term, 10 * term)).collect();
        let inherited = describe(7, &epochs, id(40, 400));

        assert!(lacks(&inherited, &id(8, 85)));
        assert!(!lacks(&inherited, &id(9, 95)));
    }
}
