//! Members whose volume is reverted to an older copy, so that they forget entries which they have
//! acknowledged.

use tempfile::TempDir;

use super::{purge_log, until_equal};
use crate::StoreError;
use crate::status::ProblemKind;
use crate::test_util::cluster::{StoreCluster, WAIT, enqueue, id, until_problem};

const REQUESTS: u64 = 5;

async fn copy_volume(cluster: &mut StoreCluster, name: &str) -> TempDir {
    cluster.stop(name).await;
    let copy = tempfile::tempdir_in(cluster.dir.path()).unwrap();
    for file in ["store.redb", "log.redb"] {
        std::fs::copy(
            cluster.dir.path().join(name).join(file),
            copy.path().join(file),
        )
        .unwrap();
    }
    cluster.start(name).await;
    copy
}

async fn start_from(cluster: &mut StoreCluster, name: &str, copy: TempDir) {
    let dir = cluster.dir.path().join(name);
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(copy.path(), dir).unwrap();
    cluster.start(name).await;
}

async fn store_requests(cluster: &StoreCluster) {
    for number in 1..=REQUESTS {
        cluster.nodes["a"].propose(enqueue(number, "f")).await;
    }
    until_equal(cluster).await;
}

#[tokio::test]
async fn a_reverted_follower_catches_up() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    let copy = copy_volume(&mut cluster, "c").await;
    store_requests(&cluster).await;

    cluster.kill("c").await;
    start_from(&mut cluster, "c", copy).await;

    until_equal(&cluster).await;
    assert_eq!(cluster.store("c").totals().0, REQUESTS);
}

#[tokio::test]
async fn refuses_entries_that_would_replace_committed_ones() {
    let mut cluster = reverted_majority().await;
    check_conflict(&mut cluster).await;
    assert_eq!(cluster.net.snapshot_calls(), 0);
}

#[tokio::test]
async fn refuses_a_snapshot_that_lacks_committed_entries() {
    let mut cluster = reverted_majority().await;
    purge_log(&cluster).await;
    check_conflict(&mut cluster).await;
    assert!(cluster.net.snapshot_calls() > 0);
}

/// Returns a cluster in which `b` and `c` have elected a leader without the requests that the
/// stopped `a` has.
async fn reverted_majority() -> StoreCluster {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    let b = copy_volume(&mut cluster, "b").await;
    let c = copy_volume(&mut cluster, "c").await;
    store_requests(&cluster).await;

    cluster.stop("a").await;
    let term = cluster
        .nodes
        .values()
        .map(|node| node.store.role().borrow().term)
        .max()
        .unwrap();
    cluster.kill("b").await;
    cluster.kill("c").await;

    start_from(&mut cluster, "b", b).await;
    start_from(&mut cluster, "c", c).await;

    // Each restart of the leader raises the term, until it exceeds every term that `a` knows.
    loop {
        let leader = cluster.leader().await;
        if cluster.store(&leader).role().borrow().term > term {
            break;
        }
        cluster.kill(&leader).await;
        cluster.start(&leader).await;
    }

    cluster.store("b").catch_up(WAIT).await.unwrap();
    assert_eq!(cluster.store("b").totals().0, 0);
    cluster
}

async fn check_conflict(cluster: &mut StoreCluster) {
    cluster.start("a").await;
    let message = until_problem(&cluster.store("a"), ProblemKind::LogConflict).await;
    assert!(message.contains("slimfaas store recover"), "{message}");

    // The conflict is remembered without a leader to reveal it again.
    cluster.kill("b").await;
    cluster.kill("c").await;
    cluster.stop("a").await;
    cluster.start("a").await;
    assert_eq!(
        cluster.store("a").opened().await,
        Err(StoreError::Unavailable(ProblemKind::LogConflict))
    );

    cluster.stop("a").await;
    std::fs::remove_file(cluster.dir.path().join("a/store.conflict")).unwrap();
    cluster.start("a").await;
    for number in 1..=REQUESTS {
        assert_eq!(
            cluster.store("a").request(id(number)).unwrap().unwrap(),
            number.to_be_bytes().repeat(128)
        );
    }
}
