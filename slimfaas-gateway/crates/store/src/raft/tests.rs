use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::{StoreBuilder, Suite};
use openraft::{CommittedLeaderId, EntryPayload, RaftLogReader};
use slimfaas_model::codec::Writer;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::peer::{DesiredNodes, NOWHERE, Peer};
use tokio::sync::{mpsc, watch};

use super::corruption;
use super::database::{self, StateImage};
use super::links::{CallHeader, RaftCallError, kind};
use super::log::RaftLog;
use super::machine::StateMachine;
use super::open::{DiskWriter, OpenedStore, open};
use super::types::{
    EntryContent, LogEntry, LogId, Membership, RaftMember, SnapshotMeta, StorageError, StoredMembership, Types, Vote,
};
use super::wire;
use super::writer::Job;
use crate::state::entry::{Batch, encode_entry};
use crate::state::queue::command::{Command, Enqueue};
use crate::state::queue::request::{LogPosition, PeerRun, Policy};
use crate::state::snapshot::{SnapshotPosition, chunk_at};
use crate::state::tables::tests::MemoryTables;
use crate::state::tables::{StateTable, TableReader, Tables};
use crate::test_util::cluster::{Port, StoreCluster, WAIT};
use crate::{Effect, Store, StoreOptions};

struct Fresh(DiskWriter);

impl StoreBuilder<Types, RaftLog, StateMachine, tempfile::TempDir> for Fresh {
    async fn build(&self) -> Result<(tempfile::TempDir, RaftLog, StateMachine), StorageError> {
        let dir = tempfile::tempdir().unwrap();
        let files = corruption::open(dir.path(), false).unwrap();
        let OpenedStore { log, machine, .. } =
            open(files, "a", 0, self.0.clone(), mpsc::unbounded_channel().0, None).unwrap();
        Ok((dir, log, machine))
    }
}

#[test]
fn openrafts_suite_passes_with_a_thread() {
    Suite::test_all(Fresh(DiskWriter::Thread)).unwrap();
}

#[test]
fn openrafts_suite_passes_inline() {
    Suite::test_all(Fresh(DiskWriter::Inline)).unwrap();
}

fn entry(index: u64, from: PeerRun, commands: Vec<Command>) -> LogEntry {
    let log_id = LogId::new(CommittedLeaderId::new(1, from.node), index);
    let batch = Batch { from, number: 0, settled: 0, commands };
    LogEntry { log_id, payload: EntryPayload::Normal(EntryContent(encode_entry(1000, &[batch.encode()]))) }
}

/// openraft requests the installation of a snapshot and the purge of the log at the same time, while entries are still
/// being applied to the former state.
#[tokio::test]
async fn keeps_the_log_until_the_snapshot_is_installed() {
    cov_mark::check!(log_goes_with_the_installed_state);
    let dir = tempfile::tempdir().unwrap();
    let files = corruption::open(dir.path(), false).unwrap();
    let (effects, mut effects_out) = mpsc::unbounded_channel();
    let OpenedStore { disk, shared, .. } = open(files, "a", 0, DiskWriter::Inline, effects, None).unwrap();
    let (me, function) = (*shared.me.borrow(), FunctionId::new("demo", "f"));
    let enqueue = Enqueue {
        id: RequestId([1; 16]),
        function: function.clone(),
        policy: Policy { timeout_ms: 1000, retry_delays_ms: Vec::new(), retry_statuses: Vec::new() },
        request: "the request".into(),
        position: LogPosition::default(),
        body_file: None,
    };
    let first = entry(1, me, vec![Command::PeerUp(me), Command::Enqueue(enqueue)]);
    let second = entry(2, me, vec![Command::Budget { function, slots: 1 }]);
    for entry in [&first, &second] {
        let entries = vec![entry.clone()];
        disk.submit(Job::Append { entries, last: entry.log_id, flushed: None }).unwrap();
    }
    disk.ask(|done| Job::Apply { entries: vec![first], done }).await.unwrap();
    disk.ask(|done| Job::Receive { rows: Vec::new(), fresh: true, done }).await.unwrap();
    let upto = LogId::new(CommittedLeaderId::new(1, me.node), 3);
    let mut purge = Box::pin(disk.ask(|done| Job::Purge { upto, done }));
    assert!(futures::poll!(&mut purge).is_pending());
    disk.ask(|done| Job::Apply { entries: vec![second], done }).await.unwrap();
    let Some(Effect::Deliver(delivery)) = effects_out.recv().await else { panic!("no delivery") };
    assert_eq!(delivery.request, "the request");
    let (last_log_id, last_membership) = (Some(upto), StoredMembership::default());
    let meta = Box::new(SnapshotMeta { last_log_id, last_membership, snapshot_id: "a".to_owned() });
    disk.ask(|done| Job::Install { meta, done }).await.unwrap();
    purge.await.unwrap();
    assert_eq!(*shared.failure.borrow(), None);
}

/// An entry that the leader commits and another node cannot apply would stop that node.
#[tokio::test]
async fn the_leader_rejects_commands_that_it_does_not_know() {
    let cluster = StoreCluster::of(&["a"]).await;
    let (store, at) = (cluster.store("a"), cluster.nodes["a"].at);
    let links = &store.node.context.links;
    let known = Batch { from: store.me(), number: 0, settled: 0, commands: vec![Command::Due] }.encode();
    let mut unknown = known.to_vec();
    *unknown.last_mut().unwrap() = 0xff;
    let refused = links.call_at(at, links.node, kind::PROPOSE, &unknown, WAIT).await;
    assert!(matches!(refused, Err(RaftCallError::Unsupported(_))), "{refused:?}");
    assert!(links.call_at(at, links.node, kind::PROPOSE, &known, WAIT).await.is_ok());
    assert_eq!(*store.failure().borrow(), None);
}

/// Returns the options of a new node `a` whose `peers` are not running.
fn options(dir: &tempfile::TempDir, peers: &[&str], have_run: bool) -> StoreOptions {
    let peer = |name: &&str| Peer { name: (*name).into(), address: NOWHERE, ready: false };
    let mut desired = DesiredNodes::named([]);
    desired.have_run = have_run;
    StoreOptions {
        name: "a".into(),
        dir: dir.path().to_owned(),
        backend: None,
        writer: DiskWriter::Inline,
        transport: Arc::new(Port { net: Arc::default(), at: ([127, 0, 0, 1], 1).into() }),
        peers: watch::Sender::new(peers.iter().map(peer).collect()).subscribe(),
        desired: watch::Sender::new(desired).subscribe(),
        bootstrap_after: Duration::ZERO,
        log_bytes: 1 << 20,
    }
}

#[tokio::test(start_paused = true)]
async fn bootstraps_without_absent_peers_only_if_all_nodes_are_new() {
    for have_run in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (store, worker, _effects) = Store::open(options(&dir, &["b", "c"], have_run)).await.unwrap();
        let mut role = store.role();
        let leads = role.wait_for(|role| role.leads);
        let outcome = tokio::select! {
            () = worker.run(std::future::pending()) => panic!("the store has ended"),
            outcome = tokio::time::timeout(Duration::from_secs(600), leads) => outcome,
        };
        assert_eq!(outcome.is_ok(), !have_run, "after others: {have_run}");
    }
}

/// The call that brings the last chunk may end before Raft has asked for the installation.
#[tokio::test]
async fn installs_a_snapshot_whole_although_the_next_one_begins() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _worker, _effects) = Store::open(options(&dir, &[], false)).await.unwrap();
    let leader = 9;
    let chunk = |index: u64, number: u64, is_last: bool| {
        let mut rows = MemoryTables::default();
        rows.put(StateTable::Documents, format!("row {index}").as_bytes(), b"value").unwrap();
        let (rows, _) = chunk_at(&rows, &SnapshotPosition::start()).unwrap();
        let last_log_id = Some(LogId::new(CommittedLeaderId::new(1, leader), index));
        let members = Membership::new(vec![[leader].into()], BTreeMap::from([(leader, RaftMember::default())]));
        let last_membership = StoredMembership::new(last_log_id, members);
        let meta = SnapshotMeta { last_log_id, last_membership, snapshot_id: index.to_string() };
        let mut writer = Writer::default();
        CallHeader { kind: kind::SNAPSHOT, cluster: 5, from: leader, to: store.me().node }.write(&mut writer);
        wire::write_vote(&mut writer, &Vote::new_committed(1, leader));
        wire::write_snapshot_meta(&mut writer, &meta);
        writer.number(number);
        writer.flag(is_last);
        writer.bytes(&rows);
        Bytes::from(writer.0)
    };
    // With this writer, a call first waits where it has given the whole snapshot to Raft, which has not run yet.
    assert!(futures::poll!(Box::pin(store.serve(chunk(7, 0, true)))).is_pending());
    let mut next = Box::pin(store.serve(chunk(8, 0, false)));
    let _received = futures::poll!(&mut next);
    let mut applied = store.applied();
    let installed = tokio::time::timeout(WAIT, applied.wait_for(|applied| *applied == Some(7))).await;
    installed.expect("the snapshot is installed").unwrap();
    let row = store.state().unwrap().value(StateTable::Documents, b"row 7").unwrap();
    assert_eq!(row.as_deref(), Some(&b"value"[..]));
}

#[tokio::test]
async fn a_snapshot_reads_the_requests_of_an_entry_once() {
    let dir = tempfile::tempdir().unwrap();
    let files = corruption::open(dir.path(), false).unwrap();
    let (effects, _effects_out) = mpsc::unbounded_channel();
    let OpenedStore { disk, shared, database, file, .. } =
        open(files, "a", 0, DiskWriter::Inline, effects, None).unwrap();
    let written = entry(1, *shared.me.borrow(), vec![Command::Due]);
    disk.submit(Job::Append { entries: vec![written.clone()], last: written.log_id, flushed: None }).unwrap();
    let image = StateImage::now(&database, &file).unwrap();
    let content = image.entry(1).unwrap();
    assert!(content.is_some());
    // Reading the file again would fail.
    std::fs::write(dir.path().join("store.log"), []).unwrap();
    assert_eq!(image.entry(1).unwrap(), content);
}

/// A former leader may purge entries before its last call to a follower, which assumes that they begin where it asked.
#[tokio::test]
async fn sends_a_follower_nothing_if_the_first_entry_was_purged() {
    let (_dir, mut log, _machine) = Fresh(DiskWriter::Thread).build().await.unwrap();
    let from = PeerRun { node: 7, incarnation: 1 };
    log.blocking_append((1..=8).map(|index| entry(index, from, Vec::new()))).await.unwrap();
    log.purge(entry(5, from, Vec::new()).log_id).await.unwrap();
    let indices = |entries: Vec<LogEntry>| entries.iter().map(|entry| entry.log_id.index).collect::<Vec<_>>();
    for (from, below, expected) in [(6, 9, &[6, 7, 8][..]), (8, 9, &[8]), (5, 9, &[]), (2, 9, &[]), (2, 5, &[])] {
        let read = log.limited_get_log_entries(from, below).await.unwrap();
        assert_eq!(indices(read), expected, "{from}..{below}");
    }
    assert_eq!(indices(log.try_get_log_entries(2..9).await.unwrap()), [6, 7, 8], "what is there of it");
}

#[test]
fn detects_every_changed_bit_of_a_value() {
    let key = b"key";
    let stored = [&b"value"[..], &database::sum(3, key, b"value")].concat();
    assert_eq!(database::checked(3, key, &stored).unwrap(), &b"value"[..]);
    for bit in 0..stored.len() * 8 {
        let mut changed = stored.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(database::checked(3, key, &changed).is_err(), "{bit}");
    }
    assert!(database::checked(4, key, &stored).is_err(), "another table's value");
    assert!(database::checked(3, b"kez", &stored).is_err(), "another key's value");
    assert_eq!(database::checked(3, key, b"abc"), Err("is too short"));
}

/// Creates an empty database.
pub(crate) fn make(backend: impl database::StorageBackend) {
    redb::Builder::new().create_with_backend(backend).unwrap().close().unwrap();
}

/// Returns whether no process or task has the file open.
pub(crate) fn is_closed(file: &std::path::Path) -> bool {
    redb::Database::open(file).is_ok()
}
