//! The log, the state machine and the writer, mostly without a running Raft.

mod batching;
mod buffering;
mod replay;
mod scenario;
mod timeouts;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt as _;
use openraft::{EntryPayload, StorageError};
use slimfaas_model::codec::{Codec, Writer};
use slimfaas_model::net::peer::{DesiredNodes, NOWHERE, Peer, RecordedStore, StoreRecord};
use tokio::sync::{mpsc, watch};

use super::files::StoreFiles;
use super::links::{CallHeader, CallRefusal, RaftCallError, kind};
use super::log::RaftLog;
use super::machine::StateMachine;
use super::node::OpenedFiles;
use super::shared::StoreShared;
use super::types::{
    EntryContent, EntryReplies, LeaderId, LogEntry, LogId, Membership, RaftMember, SnapshotMeta,
    StoredMembership, Types, Vote,
};
use super::wire;
use super::writer::{Job, LogChange};
use crate::budget::StoreBudget;
use crate::state::entry::{Batch, encode_entry};
use crate::state::queue::command::Command;
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::request::PeerRun;
use crate::state::snapshot::{SnapshotPosition, chunk_at};
use crate::state::tables::{StateTable, TableReader, Tables};
use crate::state::version::VERSION_MAX;
use crate::test_util::cluster::{StoreCluster, WAIT, enqueue};
use crate::test_util::disk::SimulatedDisk;
use crate::test_util::tables::MemoryTables;
use crate::tests::{SingleNode, padding};
use crate::{DiskWriter, Effects, Storage, StorageBackend, StoreOptions};

/// New files on a simulated disk with their writer, but without Raft.
struct TestFiles {
    disk: SimulatedDisk,
    opened: OpenedFiles,
    shared: Arc<StoreShared>,
    _effects: Effects,
}

impl TestFiles {
    fn new(writer: DiskWriter, budget: StoreBudget) -> Self {
        let disk = SimulatedDisk::default();
        let (sender, effects) = mpsc::unbounded_channel();
        let shared = Arc::new(StoreShared::new(budget, writer, VERSION_MAX, sender));
        let files = StoreFiles::open_backend(&disk.backend(), "a", &budget).unwrap();
        Self {
            disk,
            opened: OpenedFiles::load(files, None, &shared).unwrap(),
            shared,
            _effects: effects,
        }
    }

    fn append(&self, entries: Vec<LogEntry>) {
        let append = LogChange::Append {
            entries,
            flushed: IOFlushed::noop(),
        };
        self.opened.disk.submit(Job::Log(append)).unwrap();
    }

    async fn apply(&self, entry: LogEntry) -> EntryReplies {
        let entries = vec![entry];
        let writer = &self.opened.disk;
        let replies = writer.ask(|done| Job::Apply { entries, done }).await;
        replies
            .unwrap_or_else(|_stopped| panic!("{:?}", *self.shared.health.failure.borrow()))
            .remove(0)
    }

    /// Appends and applies one command, and then purges the log as openraft would.
    async fn write(&self, index: u64, command: Command) {
        let entry = entry(index, *self.shared.process.id.borrow(), vec![command]);
        self.append(vec![entry.clone()]);
        self.apply(entry).await;

        let unneeded = *self.shared.log.purged.borrow();
        if let Some(upto) = unneeded {
            let (mut log, _machine) = self.opened.storage(&self.shared);
            log.purge(upto).await.unwrap();
        }
    }

    fn has_entry(&self, index: u64) -> bool {
        let log = &self.opened.source.files.log;
        log.content(index).unwrap().is_some()
    }
}

struct Fresh(DiskWriter);

impl StoreBuilder<Types, RaftLog, StateMachine, ()> for Fresh {
    async fn build(&self) -> Result<((), RaftLog, StateMachine), StorageError<Types>> {
        let files = TestFiles::new(self.0.clone(), StoreBudget::largest());
        let (log, machine) = files.opened.storage(&files.shared);
        Ok(((), log, machine))
    }
}

#[test]
fn openrafts_suite_passes_with_a_thread() {
    Types::run(Suite::test_all(Fresh(DiskWriter::Thread))).unwrap();
}

#[test]
fn openrafts_suite_passes_inline() {
    Types::run(Suite::test_all(Fresh(DiskWriter::Inline))).unwrap();
}

fn entry(index: u64, from: PeerRun, commands: Vec<Command>) -> LogEntry {
    let log_id = LogId::new(
        LeaderId {
            term: 1,
            node_id: from.node,
        },
        index,
    );
    let batch = Batch {
        from,
        number: 0,
        commands,
    };
    LogEntry {
        log_id,
        payload: EntryPayload::Normal(EntryContent(encode_entry(1000, &[batch.encode()]))),
    }
}

#[tokio::test]
async fn keeps_purged_entries_until_their_reader_ends() {
    let budget = StoreBudget {
        log: 4 << 10,
        ..StoreBudget::largest()
    };
    let files = TestFiles::new(DiskWriter::Inline, budget);
    files.write(0, enqueue(1, "f")).await;
    let image = files.opened.source.files.image().unwrap();

    for index in 1..5 {
        files.write(index, padding(4 << 10)).await;
    }
    assert!(files.shared.log.purged.borrow().is_some());
    chunk_at(&image, &SnapshotPosition::start()).expect("the request is read from the log");

    drop(image);
    files.write(5, Command::Due).await;
    assert!(!files.has_entry(0));
}

#[tokio::test]
async fn the_log_stays_within_its_maximum_and_reuses_its_pages() {
    const ENTRY_BYTES: u64 = 16 << 10;
    let budget = StoreBudget {
        log: 8 * ENTRY_BYTES,
        log_max: 32 * ENTRY_BYTES,
        ..StoreBudget::largest()
    };
    let files = TestFiles::new(DiskWriter::Inline, budget);

    let mut first = 0;
    let mut peak = 0;
    for index in 0..256 {
        // A follower that answers, but makes no progress.
        let now = slimfaas_platform::clock::now();
        files.shared.retention.lock().answered(7, 0, now);
        files.write(index, padding(ENTRY_BYTES as usize)).await;

        first = (first..=index)
            .find(|index| files.has_entry(*index))
            .unwrap();
        peak = u64::max(peak, (index - first) * ENTRY_BYTES);
    }

    assert!(
        peak > 2 * budget.log,
        "the log is retained for the follower: {peak}"
    );
    assert!(peak <= budget.log_max + budget.checkpoint(), "{peak}");
    // Pages are partly filled, and redb doubles the length of a file.
    assert!(files.disk.log().len().unwrap() <= 5 * budget.log_max);
}

/// An entry that the leader commits and another node cannot apply would stop that node.
#[tokio::test]
async fn the_leader_rejects_commands_that_it_does_not_know() {
    let cluster = StoreCluster::of(&["a"]).await;
    let store = cluster.store("a");
    let at = cluster.nodes["a"].at;
    let links = Arc::clone(&store.inner.node().unwrap().context.links);
    let known = Batch {
        from: store.me(),
        number: 0,
        commands: vec![Command::Due],
    }
    .encode();
    let mut unknown = known.to_vec();
    *unknown.last_mut().unwrap() = 0xff;

    let refused = links
        .call_at(at, links.node, kind::PROPOSE, &unknown, WAIT)
        .await;
    assert!(
        matches!(
            refused,
            Err(RaftCallError::Refused(_, CallRefusal::Malformed))
        ),
        "{refused:?}"
    );

    let accepted = links.call_at(at, links.node, kind::PROPOSE, &known, WAIT);
    assert!(accepted.await.is_ok());
    assert_eq!(*store.inner.shared.health.failure.borrow(), None);
}

/// Returns the options of a new node `a` whose `peers` are not running.
fn options(peers: &[&str], are_recorded: bool) -> StoreOptions {
    let peer = |name: &&str| Peer {
        name: (*name).into(),
        address: NOWHERE,
        ready: false,
    };
    let mut desired = DesiredNodes::named([]);
    if are_recorded {
        let voters = peers.iter().copied().map(str::to_owned).collect();
        desired.store = RecordedStore::Found(StoreRecord { cluster: 7, voters });
    }

    StoreOptions {
        writer: DiskWriter::Inline,
        peers: watch::Sender::new(peers.iter().map(peer).collect()).subscribe(),
        desired: watch::Sender::new(desired).subscribe(),
        ..StoreOptions::alone("a", Storage::Backend(SimulatedDisk::default().backend()))
    }
}

#[tokio::test(start_paused = true)]
async fn bootstraps_without_absent_peers_only_if_all_nodes_are_new() {
    for are_recorded in [false, true] {
        let node = SingleNode::with(options(&["b", "c"], are_recorded))
            .await
            .unwrap();
        let mut role = node.store.role();
        let outcome =
            tokio::time::timeout(Duration::from_secs(600), role.wait_for(|role| role.leads)).await;
        assert_eq!(outcome.is_ok(), !are_recorded, "recorded: {are_recorded}");
    }
}

/// Encodes the first chunk of a snapshot up to `index`, which has the one row `row <index>`.
fn first_chunk(to: u64, index: u64, is_last: bool) -> Bytes {
    const LEADER: u64 = 9;

    let mut tables = MemoryTables::default();
    let key = format!("row {index}").into_bytes();
    tables.put(StateTable::Documents, &key, b"value").unwrap();
    let (rows, _) = chunk_at(&tables, &SnapshotPosition::start()).unwrap();

    let last_log_id = Some(LogId::new(
        LeaderId {
            term: 1,
            node_id: LEADER,
        },
        index,
    ));
    let nodes = BTreeMap::from([(LEADER, RaftMember::default())]);
    let members = Membership::from(nodes);
    let meta = SnapshotMeta {
        last_log_id,
        last_membership: StoredMembership::new(last_log_id, members),
    };
    let header = CallHeader {
        kind: kind::SNAPSHOT,
        cluster: 5,
        from: LEADER,
        to,
    };

    let mut writer = Writer::default();
    header.write(&mut writer);
    wire::write_vote(&mut writer, &Vote::new_committed(1, LEADER));
    wire::write_snapshot_meta(&mut writer, &meta);
    writer.number(0);
    writer.flag(is_last);
    writer.bytes(&rows);
    Bytes::from(writer.0)
}

/// The call that brings the last chunk may end before Raft has asked for the installation.
#[tokio::test]
async fn installs_a_snapshot_whole_although_the_next_one_begins() {
    // The absent peer keeps the node from bootstrapping.
    let node = SingleNode::with(options(&["b"], true)).await.unwrap();
    let store = &node.store;
    let whole = first_chunk(store.me().node, 7, true);
    let start_of_next = first_chunk(store.me().node, 8, false);

    // With this writer, a call first waits where it has given the whole snapshot to Raft, which has
    // not run yet.
    assert!(futures::poll!(Box::pin(store.serve(whole))).is_pending());
    let mut next = Box::pin(store.serve(start_of_next));
    let _received = futures::poll!(&mut next);

    let mut applied = store.applied();
    let installed =
        tokio::time::timeout(WAIT, applied.wait_for(|applied| *applied == Some(7))).await;
    installed.expect("the snapshot is installed").unwrap();
    let state = store.state().unwrap();
    let row = state.value(StateTable::Documents, b"row 7").unwrap();
    assert_eq!(row.as_deref(), Some(&b"value"[..]));
}

#[tokio::test]
async fn deletes_an_interrupted_snapshot_once_the_leader_sends_its_log() {
    const LEADER: u64 = 9;

    let node = SingleNode::with(options(&["b"], true)).await.unwrap();
    let store = &node.store;
    let files = store.open_files().unwrap().files;
    let tables = || files.state.read().unwrap().list_tables().unwrap().count();
    let append = |entries| {
        let header = CallHeader {
            kind: kind::APPEND,
            cluster: 5,
            from: LEADER,
            to: store.me().node,
        };
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(1, LEADER),
            prev_log_id: None,
            leader_commit: None,
            entries,
        };

        let mut writer = Writer::default();
        header.write(&mut writer);
        writer.0.extend_from_slice(&wire::append_request(&request));
        store.serve(Bytes::from(writer.0))
    };
    let tables_before = tables();

    store.serve(first_chunk(store.me().node, 7, false)).await;
    append(Vec::new()).await;
    let committed = async {
        while tables() == tables_before {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(WAIT, committed)
        .await
        .expect("a heartbeat keeps the rows");

    let leader = LeaderId {
        term: 1,
        node_id: LEADER,
    };
    let first = LogEntry {
        log_id: LogId::new(leader, 0),
        payload: EntryPayload::Blank,
    };
    append(vec![first]).await;
    assert_eq!(tables(), tables_before);
}

#[tokio::test]
async fn a_snapshot_reads_the_requests_of_an_entry_once() {
    let files = TestFiles::new(DiskWriter::Inline, StoreBudget::largest());
    files.write(1, Command::Due).await;
    let image = files.opened.source.files.image().unwrap();
    let content = image.entry(1).unwrap();
    assert!(content.is_some());

    // Reading the file again would fail.
    files.opened.source.files.log.database.close();
    assert_eq!(image.entry(1).unwrap(), content);
}

#[tokio::test]
async fn entries_stay_readable_until_openraft_purges_them() {
    let budget = StoreBudget {
        log: 4 << 10,
        ..StoreBudget::largest()
    };
    let files = TestFiles::new(DiskWriter::Inline, budget);
    let me = *files.shared.process.id.borrow();
    for index in 0..5 {
        let entry = entry(index, me, vec![padding(4 << 10)]);
        files.append(vec![entry.clone()]);
        files.apply(entry).await;
    }

    assert!(files.shared.log.purged.borrow().is_some());
    assert!(files.has_entry(0));
}

/// Pauses the first function in the files of a stopped node. The digest stays as it is, so that it
/// differs only once the node applies an entry differently, like a release with a changed rule.
pub(crate) fn pause_outside_the_log(dir: &Path) {
    let files = StoreFiles::open(dir, "", &StoreBudget::largest()).unwrap();
    let mut state = files.image().unwrap().generation().unwrap();
    let transaction = files.state.write().unwrap();
    let mut tables = state.tables(&transaction).unwrap();

    let table = StateTable::Functions;
    let key = 0_u64.to_be_bytes();
    let mut queue: FunctionQueue = tables.decoded(table, &key).unwrap().unwrap();
    queue.paused = true;
    tables.put(table, &key, &queue.to_row()).unwrap();

    drop(tables);
    transaction.commit().unwrap();
}
