//! Backups and restores of real stores in one process.

use super::*;
use crate::backup::{BackupHeader, BackupWriter, verify};
use crate::budget::StoreBudget;
use crate::state::entry::{Batch, encode_entry};
use crate::state::queue::command::{Command, QueueQuota};
use crate::state::queue::plan::queued_request;
use crate::state::queue::request::{AttemptEnd, PeerRun, RequestPhase};
use crate::state::tables::tests::MemoryTables;
use crate::state::version::VERSION_MAX;
use crate::test_util::bodies::{BYTES, BodiesCluster, WAIT, content, id, until};
use crate::test_util::cluster as small;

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

#[tokio::test]
async fn restores_the_body_of_a_request_that_ended_during_the_backup() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let (admin, node) = (admin(&cluster, "a"), &cluster.nodes["a"]);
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
    let (after, counted) = (node.store.status(), node.bodies.totals());
    assert!(after.node != before.node && after.cluster != before.cluster);
    assert_eq!((after.replaces, after.requests), (vec![before.cluster], 1));
    assert_eq!(
        (cluster.files("a"), counted.0, counted.1),
        (vec![id(1).to_string()], 1, BYTES as u64)
    );
    assert!(cluster.read("a", id(1), file).await.unwrap() == content(1));
}

#[tokio::test]
async fn a_restored_store_accepts_requests_once_the_running_peers_have_joined() {
    let mut cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    cluster.enqueue("a", id(1), &content(1)).await;
    let (a, b) = (admin(&cluster, "a"), admin(&cluster, "b"));
    b.store.catch_up(WAIT).await.unwrap();
    restore(&a, written(begin_backup(&a).await.unwrap()).await, true)
        .await
        .unwrap();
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
async fn a_refused_restore_changes_nothing() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let admin = admin(&cluster, "a");
    cluster.enqueue("a", id(1), &content(1)).await;
    let (whole, before) = (
        written(begin_backup(&admin).await.unwrap()).await,
        admin.store.me(),
    );
    let mut flipped = whole.clone();
    *flipped.last_mut().unwrap() ^= 1;
    let with_header = |version, request_bytes| {
        let (mut bytes, header) = (
            Vec::new(),
            BackupHeader {
                version,
                request_bytes,
                ..BackupHeader::default()
            },
        );
        BackupWriter::new(&mut bytes, &header)
            .unwrap()
            .finish()
            .unwrap();
        bytes
    };
    for (backup, force, expected) in [
        (whole[..whole.len() / 2].to_vec(), true, "truncated"),
        (flipped, true, "corrupt"),
        (with_header(VERSION_MAX + 1, 0), true, "upgrade it first"),
        (with_header(VERSION_MAX, u64::MAX), true, "no room"),
        (whole, false, "--force"),
    ] {
        let message = restore(&admin, backup, force)
            .await
            .unwrap_err()
            .to_string();
        assert!(message.contains(expected), "{message}");
        assert_eq!(
            (admin.store.me(), cluster.files("a")),
            (before, vec![id(1).to_string()])
        );
        assert!(
            !admin
                .volume
                .dir
                .join(files::STAGING_DIR)
                .try_exists()
                .unwrap()
        );
    }
}

#[tokio::test]
async fn backup_and_recovery_include_entries_that_are_not_known_to_be_committed() {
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
    assert!(
        survivor
            .store
            .propose(small::enqueue(3, "f"), Duration::from_secs(2))
            .await
            .is_err()
    );
    until("the quorum is lost", || {
        survivor.store.status().has(ProblemKind::NoLeader)
    })
    .await;
    let backup = written(begin_backup(&survivor).await.unwrap()).await;
    let header = verify(&backup[..], |_| {}).unwrap().header;
    assert_eq!((header.is_linearizable, header.requests), (false, 2));

    let other = BodiesCluster::of(&["c"]).await;
    restore(&admin(&other, "c"), backup, false).await.unwrap();
    survivor
        .spawn(|admin| admin.recover(false))
        .await
        .unwrap()
        .unwrap();
    survivor.store.catch_up(WAIT).await.unwrap();
    for store in [&other.nodes["c"].store, &survivor.store] {
        assert!((1..=3).all(|number| store.request(small::id(number)).unwrap().is_some()));
    }
}

#[test]
fn an_old_backup_repeats_unfinished_attempts_and_expires_nothing() {
    const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;
    let (mut tables, from) = (
        MemoryTables::default(),
        PeerRun {
            node: 1,
            incarnation: 1,
        },
    );
    let apply = |tables: &mut MemoryTables, now_ms, commands| {
        let mut state = ReplicatedState::load(&*tables, VERSION_MAX).unwrap();
        let entry = encode_entry(
            now_ms,
            &[Batch {
                from,
                number: 0,
                settled: 0,
                commands,
            }
            .encode()],
        );
        state.apply(1, entry, tables, &mut Vec::new()).unwrap();
        state.save(tables).unwrap();
        state
    };
    let answer = |number, status| Command::Complete {
        id: small::id(number),
        attempt: 1,
        end: AttemptEnd::Status(status),
    };
    let limits = Command::Limits(QueueQuota {
        dead_age_ms: 1000,
        ..QueueQuota::default()
    });
    let mut commands = vec![limits, Command::PeerUp(from), small::budget("f", 3)];
    commands.extend(
        (1..=3)
            .map(|number| small::enqueue(number, "f"))
            .chain([answer(2, 202), answer(3, 400)]),
    );
    apply(&mut tables, 1, commands)
        .resume(YEAR_MS, &mut tables)
        .unwrap();

    assert!(
        !apply(&mut tables, YEAR_MS, vec![Command::Due])
            .queue
            .is_up(from)
    );
    let [running, accepted, dead] =
        [1, 2, 3].map(|number| queued_request(&tables, small::id(number)).unwrap().unwrap());
    assert_eq!(
        [running, accepted].map(|queued| (queued.phase, queued.tries)),
        [(RequestPhase::Ready, 0); 2]
    );
    assert_eq!(dead.timer_ms, Some(YEAR_MS + 1000));
}

#[test]
fn completes_a_restore_that_was_interrupted_at_any_step() {
    for moved in 0..=2 {
        let scratch = tempfile::tempdir().unwrap();
        let (dir, ready) = (scratch.path(), scratch.path().join("restore.ready"));
        std::fs::create_dir(&ready).unwrap();
        let identity = |dir| {
            StoreFiles::open(dir, "a", &StoreBudget::largest())
                .unwrap()
                .log
                .identity()
                .unwrap()
        };
        let (_former, restored) = (identity(dir), identity(ready.as_path()));
        files::mark(dir, &StoreProblem::new(ProblemKind::LogConflict, "")).unwrap();
        for file in [files::LOG_FILE, files::STATE_FILE].into_iter().take(moved) {
            std::fs::rename(ready.join(file), dir.join(file)).unwrap();
        }
        files::finish_restore(dir).unwrap();
        assert_eq!(
            (
                identity(dir),
                files::marked(dir).unwrap(),
                ready.try_exists().unwrap()
            ),
            (restored, None, false)
        );
    }
}
