//! The values that all members must share: the cluster version, the quota and the state's digest.

use std::cell::Cell;
use std::time::Duration;

use super::until_equal;
use crate::state::queue::command::{Command, QueueQuota, Reply};
use crate::state::version::{VERSION_MAX, VERSION_TEST};
use crate::status::ProblemKind;
use crate::test_util::bodies::until;
use crate::test_util::cluster::{StoreCluster, WAIT, budget, enqueue, function, until_problem};
use crate::{Store, StoreError};

/// Pause between the calls of a load.
const CALL_INTERVAL: Duration = Duration::from_millis(10);

fn quota(mebibytes: u64) -> QueueQuota {
    QueueQuota {
        total_bytes: mebibytes << 20,
        ..QueueQuota::default()
    }
}

/// Starts or restarts a node.
async fn deploy(cluster: &mut StoreCluster, name: &str, version_max: u32, quota: QueueQuota) {
    if cluster.nodes.contains_key(name) {
        cluster.stop(name).await;
    }
    cluster
        .start_with(name, |options| {
            options.version_max = version_max;
            options.quota = Some(quota);
        })
        .await;
}

async fn with_quotas(mebibytes: [u64; 3]) -> StoreCluster {
    let mut cluster = StoreCluster::new();
    for (name, mebibytes) in ["a", "b", "c"].into_iter().zip(mebibytes) {
        deploy(&mut cluster, name, VERSION_MAX, quota(mebibytes)).await;
    }
    cluster.until_voters(3).await;
    cluster
}

async fn until_all(cluster: &StoreCluster, what: &str, is_done: impl Fn(&Store) -> bool) {
    until(what, || {
        cluster.nodes.values().all(|node| is_done(&node.store))
    })
    .await;
}

/// Checks that all members have the same state, in which a function has these slots.
async fn check_slots(cluster: &StoreCluster, name: &str, expected: u32) {
    until_equal(cluster).await;
    for (member, node) in &cluster.nodes {
        let queue = node.store.queue(&function(name)).unwrap();
        assert_eq!(queue.slots, expected, "{name} on {member}");
    }
}

/// Proposes the command that only [`VERSION_TEST`] has.
async fn propose_new_command(store: &Store) -> Result<Reply, StoreError> {
    let command = Command::Pause {
        function: function(""),
        paused: true,
    };
    store.propose(command, WAIT).await
}

#[tokio::test]
async fn raises_the_version_after_the_last_upgrade_and_then_refuses_older_releases() {
    let mut cluster = with_quotas([9; 3]).await;
    deploy(&mut cluster, "a", VERSION_TEST, quota(9)).await;
    // The leader decides on quota and version together, so the new quota shows that it has
    // considered the upgrade.
    deploy(&mut cluster, "b", VERSION_TEST, quota(8)).await;
    until_all(&cluster, "the leader has the reports", |store| {
        store.quota() == quota(8)
    })
    .await;
    cluster.nodes["c"].propose(enqueue(1, "f")).await;
    until_equal(&cluster).await;
    assert_eq!(cluster.store("a").status().version, VERSION_MAX);

    // The upgraded majority still follows the former rules.
    cluster.nodes["a"].propose(budget("before", 3)).await;
    check_slots(&cluster, "before", 3).await;
    assert_eq!(
        propose_new_command(&cluster.store("a")).await,
        Err(StoreError::Unavailable(ProblemKind::OtherVersion))
    );

    deploy(&mut cluster, "c", VERSION_TEST, quota(9)).await;
    until_all(&cluster, "the version is raised", |store| {
        store.status().version == VERSION_TEST
    })
    .await;

    cluster.nodes["a"].propose(budget("after", 3)).await;
    check_slots(&cluster, "after", 6).await;
    assert_eq!(
        propose_new_command(&cluster.store("a")).await,
        Ok(Reply::Done)
    );

    // An older release finds the version in its state or, as a new member, in the log.
    for name in ["c", "d"] {
        deploy(&mut cluster, name, VERSION_MAX, quota(9)).await;
        let message = until_problem(&cluster.store(name), ProblemKind::OtherVersion).await;
        assert!(
            message.contains(&format!("cluster version {VERSION_TEST}")),
            "{message}"
        );

        // Each entry is applied by the rules of its time, and no call is lost.
        deploy(&mut cluster, name, VERSION_TEST, quota(9)).await;
        check_slots(&cluster, "before", 3).await;
        check_slots(&cluster, "after", 6).await;
        assert_eq!(cluster.store(name).status().requests, 1);
    }
}

#[tokio::test]
async fn a_rolling_upgrade_under_load_keeps_every_acknowledged_call() {
    let mut cluster = with_quotas([9; 3]).await;
    let mut acknowledged = 0;

    for (upgraded, called, version) in [
        ("a", "b", VERSION_MAX),
        ("b", "c", VERSION_MAX),
        ("c", "a", VERSION_TEST),
    ] {
        let store = cluster.store(called);
        let is_upgraded = Cell::new(false);

        let upgrade = async {
            deploy(&mut cluster, upgraded, VERSION_TEST, quota(9)).await;
            until_all(&cluster, "all members have the version", |store| {
                store.status().version == version
            })
            .await;
            is_upgraded.set(true);
        };
        let load = async {
            while !is_upgraded.get() {
                // A call is repeated with its id until it is acknowledged.
                let call = enqueue(acknowledged + 1, "f");
                while store.propose(call.clone(), WAIT).await.is_err() {
                    tokio::time::sleep(CALL_INTERVAL).await;
                }
                acknowledged += 1;
                tokio::time::sleep(CALL_INTERVAL).await;
            }
        };
        tokio::join!(load, upgrade);
    }

    until_equal(&cluster).await;
    for (name, node) in &cluster.nodes {
        assert_eq!(node.store.status().requests, acknowledged, "{name}");
    }
}

#[tokio::test]
async fn the_quota_is_that_of_the_smallest_member() {
    let mut cluster = with_quotas([9, 5, 7]).await;
    until_all(&cluster, "b limits the queue", |store| {
        store.quota() == quota(5)
    })
    .await;

    cluster.kill("b").await;
    cluster.kill("c").await;
    deploy(&mut cluster, "c", VERSION_MAX, quota(3)).await;
    until_all(&cluster, "a majority lowers the quota", |store| {
        store.quota() == quota(3)
    })
    .await;

    for name in ["b", "c"] {
        deploy(&mut cluster, name, VERSION_MAX, quota(20)).await;
    }
    until_all(&cluster, "the quota grows with the volumes", |store| {
        store.quota() == quota(9)
    })
    .await;
}

#[tokio::test]
async fn reports_a_member_that_applies_an_entry_differently() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    cluster.nodes["a"].propose(budget("f", 1)).await;
    until_equal(&cluster).await;

    cluster.stop("c").await;
    crate::raft::tests::pause_outside_the_log(&cluster.dir.path().join("c"));
    cluster.start("c").await;
    until_equal(&cluster).await;

    cluster.nodes["a"].propose(enqueue(1, "f")).await;
    for name in ["a", "b"] {
        let message = until_problem(&cluster.store(name), ProblemKind::Diverged).await;
        assert!(message.contains("differs from that of c at"), "{message}");
    }
    until_problem(&cluster.store("c"), ProblemKind::Diverged).await;
}
