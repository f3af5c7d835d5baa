//! Backups and restores of real stores in one process.

use slimfaas_model::id::ScheduleId;

use super::*;
use crate::backup::{BackupHeader, BackupWriter, verify};
use crate::budget::StoreBudget;
use crate::state::entry::{Batch, encode_entry};
use crate::state::jobs::command::JobCommand;
use crate::state::queue::call::{CallOptions, IdempotencyKey};
use crate::state::queue::command::{Command, Enqueue, QueueQuota, ScheduledWork};
use crate::state::queue::plan::queued_request;
use crate::state::queue::request::{AttemptEnd, PeerRun, RequestPhase};
use crate::state::version::VERSION_MAX;
use crate::test_util::bodies::{BYTES, BodiesCluster, WAIT, content, id, until};
use crate::test_util::cluster as small;
use crate::test_util::tables::MemoryTables;

fn admin(cluster: &BodiesCluster, name: &str) -> StoreAdmin {
    StoreAdmin::new(
        cluster.nodes[name].store.clone(),
        cluster.bodies(name).clone(),
    )
    .unwrap()
}

async fn begin_backup(admin: &StoreAdmin) -> Result<Backup, AdminError> {
    admin.spawn(StoreAdmin::backup).await.unwrap()
}

async fn written(backup: Backup) -> Vec<u8> {
    let writing = tokio::task::spawn_blocking(move || {
        let mut bytes = Vec::new();
        backup.write_to(&mut bytes);
        bytes
    });
    writing.await.unwrap()
}

async fn restore(admin: &StoreAdmin, backup: Vec<u8>, force: bool) -> Result<(), AdminError> {
    admin
        .spawn(move |admin| admin.restore(&backup[..], force))
        .await
        .unwrap()?;
    admin.store.catch_up(WAIT).await.unwrap();
    Ok(())
}

/// An output whose reader begins another backup as soon as it is closed.
struct EagerReader(StoreAdmin);

impl io::Write for EagerReader {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for EagerReader {
    fn drop(&mut self) {
        self.0.backup().expect("the first backup has ended");
    }
}

#[tokio::test]
async fn a_backup_can_begin_once_the_output_of_the_previous_one_is_closed() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let admin = admin(&cluster, "a");
    cluster.enqueue("a", id(1), &content(1)).await;

    let backup = begin_backup(&admin).await.unwrap();
    let writing = admin.spawn(|admin| backup.write_to(EagerReader(admin.clone())));
    writing.await.unwrap();
}

#[tokio::test]
async fn restores_the_body_of_a_request_that_ended_during_the_backup() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let admin = admin(&cluster, "a");
    let node = &cluster.nodes["a"];
    let file = cluster.enqueue("a", id(1), &content(1)).await;

    let backup = begin_backup(&admin).await.unwrap();
    assert!(begin_backup(&admin).await.is_err(), "one at a time");

    cluster.enqueue("a", id(2), &content(2)).await;
    node.propose(Command::Delete(id(1))).await;
    node.propose(Command::Delete(id(2))).await;
    cluster.until_files("a", &[id(1).to_string()]).await;
    let backup = written(backup).await;
    cluster.until_files("a", &[]).await;

    cluster
        .enqueue("a", id(3), b"replaced by the restore")
        .await;
    let before = node.store.status();
    restore(&admin, backup, true).await.unwrap();

    let after = node.store.status();
    assert_ne!(after.node, before.node);
    assert_ne!(after.cluster, before.cluster);
    assert_eq!(after.replaces, [before.cluster]);
    assert_eq!(after.requests, 1);

    assert_eq!(node.bodies.file_count(), 1);
    assert_eq!(node.bodies.total_bytes(), BYTES as u64);
    assert_eq!(cluster.files("a"), [id(1).to_string()]);
    assert!(cluster.read("a", id(1), file).await.unwrap() == content(1));
}

#[tokio::test]
async fn a_restored_store_accepts_requests_once_the_running_peers_have_joined() {
    let mut cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    cluster.enqueue("a", id(1), &content(1)).await;
    let a = admin(&cluster, "a");
    let b = admin(&cluster, "b");

    // The peers keep their store for a request that the backup lacks.
    let backup = written(begin_backup(&a).await.unwrap()).await;
    cluster.nodes["b"].propose(small::enqueue(3, "f")).await;
    b.store.catch_up(WAIT).await.unwrap();
    restore(&a, backup, true).await.unwrap();

    small::until_problem(&a.store, ProblemKind::AwaitingPeers).await;
    let rejected = a.store.propose(small::enqueue(2, "f"), WAIT).await;
    assert_eq!(
        rejected,
        Err(crate::StoreError::Unavailable(ProblemKind::AwaitingPeers))
    );

    cluster.kill("c").await;
    b.spawn(|admin| admin.reset(true)).await.unwrap().unwrap();
    until("b has joined", || b.store.status().is_full_copy()).await;
    assert!(cluster.files("b").contains(&id(1).to_string()));
    small::until_problem(&a.store, ProblemKind::UnderReplicated).await;
    cluster.nodes["a"].propose(small::enqueue(2, "f")).await;
}

#[tokio::test]
async fn peers_join_a_restored_store_that_has_all_their_requests() {
    let cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let file = cluster.enqueue("a", id(1), &content(1)).await;
    let a = admin(&cluster, "a");

    let backup = written(begin_backup(&a).await.unwrap()).await;
    restore(&a, backup, true).await.unwrap();

    let restored = a.store.status().cluster;
    for (name, node) in &cluster.nodes {
        until("the peer has joined", || {
            let status = node.store.status();
            status.cluster == restored && status.is_full_copy() && status.can_store()
        })
        .await;
        assert!(cluster.read(name, id(1), file).await.unwrap() == content(1));
    }
}

#[tokio::test]
async fn an_inherited_log_includes_a_store_until_that_gets_another_request() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let admin = admin(&cluster, "a");
    let node = &cluster.nodes["a"];
    node.propose(small::enqueue(1, "f")).await;
    let files = admin.store.open_files().unwrap().files;
    let inherited = inheritance::of_recovery(&files).unwrap().unwrap();
    assert!(inheritance::includes(&inherited, &files).unwrap());

    node.propose(Command::Delete(small::id(1))).await;
    assert!(inheritance::includes(&inherited, &files).unwrap());

    node.propose(small::enqueue(2, "f")).await;
    assert!(!inheritance::includes(&inherited, &files).unwrap());
}

#[tokio::test]
async fn an_inherited_log_lacks_the_call_of_a_later_tick() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let admin = admin(&cluster, "a");
    let node = &cluster.nodes["a"];
    let schedule = ScheduleId([1; 16]);
    let registration = JobCommand::RegisterSchedule {
        id: schedule,
        job: small::function("f"),
    };
    node.propose(Command::Job(registration)).await;
    until("the version is raised", || {
        node.store.status().version == VERSION_MAX
    })
    .await;
    let files = admin.store.open_files().unwrap().files;
    let inherited = inheritance::of_recovery(&files).unwrap().unwrap();

    node.propose(Command::Tick {
        schedule,
        planned_ms: 1,
        is_exclusive: false,
        work: ScheduledWork::Call(request(1)),
    })
    .await;

    assert!(!inheritance::includes(&inherited, &files).unwrap());
}

#[tokio::test]
async fn an_idempotency_key_is_only_discarded_by_force() {
    let mut cluster = BodiesCluster::of(&["a"]).await;
    let admin = admin(&cluster, "a");
    let node = cluster.nodes.get_mut("a").unwrap();
    until("the version is raised", || {
        node.store.status().version == VERSION_MAX
    })
    .await;
    let backup = written(begin_backup(&admin).await.unwrap()).await;

    let key = IdempotencyKey {
        digest: [1; 16],
        fingerprint: [2; 16],
        retention_ms: 3_600_000,
    };
    let options = Box::new(CallOptions {
        key: Some(key),
        ..CallOptions::default()
    });
    let enqueue = request(1);
    node.propose(small::budget("f", 1)).await;
    node.propose(Command::Submit { enqueue, options }).await;
    let delivery = node.deliveries.recv().await.unwrap();
    node.complete(small::id(1), delivery.assignment.attempt)
        .await;

    let reset = admin.spawn(|admin| admin.reset(false)).await.unwrap();
    for outcome in [
        reset.map(drop),
        restore(&admin, backup.clone(), false).await,
    ] {
        let refusal = outcome.unwrap_err().to_string();
        assert!(refusal.contains("lost: 1 idempotency key."), "{refusal}");
    }
    restore(&admin, backup, true).await.unwrap();
}

fn request(number: u64) -> Enqueue {
    let mut command = small::enqueue(number, "f");
    command.enqueued().next().unwrap().clone()
}

/// Returns a backup without records.
fn with_header(version: u32, request_bytes: u64) -> Vec<u8> {
    let header = BackupHeader {
        version,
        request_bytes,
        ..BackupHeader::default()
    };
    let mut bytes = Vec::new();
    let writer = BackupWriter::new(&mut bytes, &header).unwrap();
    writer.finish().unwrap();
    bytes
}

#[tokio::test]
async fn a_refused_restore_changes_nothing() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let admin = admin(&cluster, "a");
    cluster.enqueue("a", id(1), &content(1)).await;
    let staging_dir = admin.volume.dir.join(files::STAGING_DIR);

    let whole = written(begin_backup(&admin).await.unwrap()).await;
    let before = admin.store.me();
    let mut flipped = whole.clone();
    *flipped.last_mut().unwrap() ^= 1;

    for (backup, force, expected) in [
        (whole[..whole.len() / 2].to_vec(), true, "truncated"),
        (flipped, true, "corrupt"),
        (with_header(VERSION_MAX + 1, 0), true, "upgrade it first"),
        (with_header(VERSION_MAX, u64::MAX), true, "no room"),
        (whole, false, "--force"),
    ] {
        let error = restore(&admin, backup, force).await.unwrap_err();

        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(admin.store.me(), before);
        assert_eq!(cluster.files("a"), [id(1).to_string()]);
        assert!(!staging_dir.try_exists().unwrap());
    }
}

#[tokio::test]
async fn backup_and_recovery_include_entries_that_are_not_known_to_be_committed() {
    // The leader does not append the entry if its lease has expired, or while an entry of its own
    // awaits the dead follower. Both happen on a busy machine.
    for _ in 0..12 {
        if keeps_an_uncommitted_entry().await {
            return;
        }
    }
    panic!("the uncommitted entry was never kept");
}

/// Proposes an entry without a quorum. Returns whether the backup and the recovery have it, and
/// asserts that they agree and have all committed entries.
async fn keeps_an_uncommitted_entry() -> bool {
    let mut cluster = BodiesCluster::of(&["a", "b"]).await;
    for (number, node) in (1..).zip(cluster.nodes.values()) {
        node.propose(small::enqueue(number, "f")).await;
    }
    let (leader, follower) = if cluster.nodes["a"].store.role().borrow().leads {
        ("a", "b")
    } else {
        ("b", "a")
    };

    cluster.kill(follower).await;
    let survivor = admin(&cluster, leader);
    let timeout = Duration::from_secs(2);
    let uncommitted = survivor.store.propose(small::enqueue(3, "f"), timeout);
    assert!(uncommitted.await.is_err());
    until("the quorum is lost", || {
        survivor.store.status().has(ProblemKind::NoLeader)
    })
    .await;

    let backup = written(begin_backup(&survivor).await.unwrap()).await;
    let header = verify(&backup[..], |_| {}).unwrap().header;
    assert!(!header.is_linearizable);
    assert_eq!(header.requests, 2);

    let other = BodiesCluster::of(&["c"]).await;
    restore(&admin(&other, "c"), backup, false).await.unwrap();
    survivor
        .spawn(|admin| admin.recover(false))
        .await
        .unwrap()
        .unwrap();
    survivor.store.catch_up(WAIT).await.unwrap();

    let [restored, recovered] = [&other.nodes["c"].store, &survivor.store]
        .map(|store| [1, 2, 3].map(|number| store.request(small::id(number)).unwrap().is_some()));
    assert_eq!(restored, recovered);
    assert_eq!(recovered[..2], [true, true]);
    recovered[2]
}

#[tokio::test]
async fn a_reset_keeps_a_body_that_the_peers_have_failed_to_fetch() {
    let cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    cluster.enqueue("a", id(1), b"body").await;
    for name in ["b", "c"] {
        cluster.until_files(name, &[id(1).to_string()]).await;
    }
    let admin = admin(&cluster, "a");
    until("the peers have caught up", || {
        let peers = admin.store.peer_statuses();
        let is_healthy = |peer: &&MemberStatus| peer.can_store() && peer.is_full_copy();
        peers.iter().filter(is_healthy).count() == 2
    })
    .await;

    // A directory with the name of its temporary file fails each fetch.
    for name in ["b", "c"] {
        let path = cluster.path(name, id(1));
        std::fs::create_dir(path.with_extension("fetch")).unwrap();
        std::fs::remove_file(path).unwrap();
    }
    let reset = admin.spawn(|admin| admin.reset_within(Duration::from_secs(1), false));

    assert!(matches!(
        reset.await.unwrap(),
        Err(AdminError::Unsafe(UnsafeOperation::PeersLackBodies))
    ));
    assert_eq!(cluster.files("a"), [id(1).to_string()]);
}

const PROCESS: PeerRun = PeerRun {
    node: 1,
    incarnation: 1,
};

/// Loads the state, and applies one entry to it.
fn apply(tables: &mut MemoryTables, now_ms: u64, commands: Vec<Command>) -> ReplicatedState {
    let batch = Batch {
        from: PROCESS,
        number: 0,
        commands,
    };
    let entry = encode_entry(now_ms, &[batch.encode()]);

    let mut state = ReplicatedState::load(&*tables, VERSION_MAX).unwrap();
    state.apply(1, entry, tables, &mut Vec::new()).unwrap();
    state.save(tables).unwrap();
    state
}

fn answer(number: u64, status: u16) -> Command {
    Command::Complete {
        id: small::id(number),
        attempt: 1,
        end: AttemptEnd::Status(status),
    }
}

#[test]
fn an_old_backup_repeats_unfinished_attempts_and_expires_nothing() {
    const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;
    let mut tables = MemoryTables::default();
    let limits = Command::Limits(QueueQuota {
        dead_age_ms: 1000,
        ..QueueQuota::default()
    });
    let mut commands = vec![limits, Command::PeerUp(PROCESS), small::budget("f", 3)];
    commands.extend((1..=3).map(|number| small::enqueue(number, "f")));
    commands.extend([answer(2, 202), answer(3, 400)]);
    let backed_up = apply(&mut tables, 1, commands);

    backed_up.resume(YEAR_MS, &mut tables).unwrap();
    let resumed = apply(&mut tables, YEAR_MS, vec![Command::Due]);

    assert!(!resumed.queue.is_up(PROCESS));
    let [running, accepted, dead] =
        [1, 2, 3].map(|number| queued_request(&tables, small::id(number)).unwrap().unwrap());
    for unfinished in [running, accepted] {
        assert_eq!(unfinished.phase, RequestPhase::Ready);
        assert_eq!(unfinished.tries, 0);
    }
    assert_eq!(dead.timer_ms, Some(YEAR_MS + 1000));
}

fn open_or_create(dir: &std::path::Path) -> StoreFiles {
    StoreFiles::open(dir, "a", &StoreBudget::largest()).unwrap()
}

#[test]
fn completes_a_restore_that_was_interrupted_at_any_step() {
    for moved in 0..=2 {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path();
        let ready = dir.join("restore.ready");
        std::fs::create_dir(&ready).unwrap();
        open_or_create(dir);
        let restored = open_or_create(&ready).log.identity().unwrap();

        files::mark(dir, &StoreProblem::new(ProblemKind::LogConflict, "")).unwrap();
        for file in [files::LOG_FILE, files::STATE_FILE].into_iter().take(moved) {
            std::fs::rename(ready.join(file), dir.join(file)).unwrap();
        }

        files::finish_restore(dir).unwrap();

        assert_eq!(open_or_create(dir).log.identity().unwrap(), restored);
        assert_eq!(files::recorded_problem(dir).unwrap(), None);
        assert!(!ready.try_exists().unwrap());
    }
}
