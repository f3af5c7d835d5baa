//! Changes closed files by other rules than those of the log, for a restore or a recovery. All
//! functions block.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::{EntryPayload, LogIdOptionExt};
use redb::Durability;

use super::files::StoreFiles;
use super::log_database::NodeIdentity;
use super::state_database::{StateGeneration, StateTables};
use super::types::{Entropy, LeaderId, LogEntry, LogId, Membership, RaftMember, Vote};
use crate::state::tables::{self, Row, StateTable, Tables};
use crate::state::version::VERSION_MAX;
use crate::state::{ReplicatedState, settle_requests};
use crate::status::{InheritedLog, UNSET};

/// Turns closed files into those of the only voter of a new cluster, in one transaction. The new
/// membership is appended after the whole log, so that all entries get committed: a survivor may
/// not know which of them were acknowledged.
pub(crate) fn bootstrap_successor(
    files: &StoreFiles,
    name: &str,
    replaced_clusters: BTreeSet<u64>,
    discarded_cluster: Option<u64>,
    inherited: Option<InheritedLog>,
) -> tables::Result<()> {
    let purged = files.image()?.progress()?.purged;
    let saved_log = files.log.load(purged, |_index, _bytes| {})?;

    let identity = NodeIdentity {
        cluster: Entropy::cluster_id(),
        replaces: Vec::from_iter(replaced_clusters),
        inherited,
        discards: discarded_cluster,
        ..NodeIdentity::new(name)
    };
    let node = identity.node;

    // The new term must exceed every term that this node has seen.
    let voted_term = saved_log.vote.map_or(0, |vote| vote.leader_id.term);
    let logged_term = saved_log.last.map_or(0, |last| last.leader_id.term);
    let term = voted_term.max(logged_term) + 1;
    let entry = LogEntry {
        log_id: LogId::new(
            LeaderId {
                term,
                node_id: node,
            },
            saved_log.last.next_index(),
        ),
        payload: EntryPayload::Membership(single_voter(node, name)),
    };

    let log = files.log.begin()?;
    log.save_identity(&identity)?;
    log.save_vote(&Vote::new(term, node))?;
    log.append(&[entry], saved_log.committed)?;
    log.commit()
}

fn single_voter(node: u64, name: &str) -> Membership {
    let name = name.to_owned();
    let members = BTreeMap::from([(node, RaftMember { name })]);
    Membership::from(members)
}

/// Builds a state without log entries in new files.
pub(crate) struct StateBuilder {
    files: StoreFiles,
    generation: StateGeneration,
    /// The entry up to which the state counts as applied and purged.
    last: LogId,
}

impl StateBuilder {
    /// Begins the copy of a state that had applied the entry with this term and index.
    pub(crate) fn new(files: StoreFiles, term: u64, index: u64) -> tables::Result<Self> {
        let generation = files.image()?.generation()?;
        // The copy gets a later term, since no leader of the former cluster had its state.
        let last = LogId::new(
            LeaderId {
                term: term + 1,
                node_id: UNSET,
            },
            index,
        );
        Ok(Self {
            files,
            generation,
            last,
        })
    }

    pub(crate) fn put_rows(&mut self, rows: &[(StateTable, Row)]) -> tables::Result<()> {
        self.change(|tables| {
            for (table, (key, value)) in rows {
                tables.put(*table, key, value)?;
            }
            Ok(())
        })
    }

    pub(crate) fn apply(&mut self, content: &Bytes) -> tables::Result<()> {
        self.last.index += 1;
        let index = self.last.index;
        self.change(|tables| {
            let mut state = ReplicatedState::load(&*tables, VERSION_MAX)?;
            state.apply(index, content.clone(), tables, &mut Vec::new())?;
            state.save(tables)?;
            settle_requests(tables, index, content)
        })
    }

    /// Continues the state at `now_ms` without its former peers, and syncs it.
    pub(crate) fn finish(mut self, now_ms: u64) -> tables::Result<StoreFiles> {
        self.change(|tables| ReplicatedState::load(&*tables, VERSION_MAX)?.resume(now_ms, tables))?;
        self.sync()?;
        Ok(self.files)
    }

    fn change(
        &mut self,
        change: impl FnOnce(&mut StateTables<'_>) -> tables::Result<()>,
    ) -> tables::Result<()> {
        let progress = &mut self.generation.progress;
        progress.applied = Some(self.last);
        progress.purged = Some(self.last);

        let mut transaction = self.files.state.write()?;
        transaction.set_durability(Durability::None)?;
        change(&mut self.generation.tables(&transaction)?)?;
        Ok(transaction.commit()?)
    }

    pub(crate) fn sync(&mut self) -> tables::Result<()> {
        let transaction = self.files.state.write()?;
        self.generation.save(&transaction)?;
        Ok(transaction.commit()?)
    }
}
