//! The number of syncs that calls cost three nodes, on a paused clock.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use slimfaas_platform::clock;

use crate::test_util::cluster::{StoreCluster, budget, enqueue};
use crate::test_util::disk::SimulatedDisk;
use crate::{DiskWriter, Storage};

const NAMES: [&str; 3] = ["a", "b", "c"];
const MILLISECOND: Duration = Duration::from_millis(1);

/// Starts nodes whose syncs take so many milliseconds. The first one leads.
async fn start(sync_ms: [u32; 3]) -> StoreCluster {
    // The real wall clock would fall behind, and the leader would add entries that record this.
    clock::simulate_utc(clock::now(), clock::utc());

    let mut cluster = StoreCluster::new();
    for (name, millis) in NAMES.into_iter().zip(sync_ms) {
        let started = cluster.start_with(name, |options| {
            options.writer = DiskWriter::Task(Arc::new(move || millis * MILLISECOND));
            options.storage = Storage::Backend(SimulatedDisk::default().backend());
        });
        started.await;
    }
    cluster.until_voters(NAMES.len()).await;
    tokio::time::sleep(Duration::from_secs(5)).await;

    assert_eq!(cluster.leader().await, "a");
    cluster
}

fn syncs(cluster: &StoreCluster, name: &str) -> u64 {
    cluster.store(name).counters().syncs()
}

/// Stores a call through the leader, and returns how long that took.
async fn time_call(cluster: &StoreCluster, number: u64) -> Duration {
    let began = clock::now();
    cluster.nodes["a"].propose(enqueue(number, "f")).await;
    clock::now() - began
}

#[tokio::test(start_paused = true)]
async fn a_spare_follower_stores_entries_together_until_it_is_needed() {
    let mut cluster = start([1, 1, 2]).await;
    let before = syncs(&cluster, "c");

    for number in 0..100 {
        assert_eq!(time_call(&cluster, number).await, MILLISECOND);
    }
    let count = syncs(&cluster, "c") - before;
    assert!((5..=12).contains(&count), "{count}");

    cluster.kill("b").await;
    assert!(time_call(&cluster, 100).await <= 14 * MILLISECOND);
    assert_eq!(time_call(&cluster, 101).await, 2 * MILLISECOND);
}

#[tokio::test(start_paused = true)]
async fn a_spare_follower_learns_of_its_delivery_at_once() {
    let mut cluster = start([1, 1, 2]).await;
    cluster.nodes["a"].propose(budget("f", 3)).await;
    tokio::time::sleep(2 * MILLISECOND).await;

    // Each node is assigned one of the calls.
    let began = clock::now();
    for number in 0..3 {
        time_call(&cluster, number).await;
    }
    cluster.nodes.get_mut("c").unwrap().delivery().await;

    assert!(clock::now() - began <= 6 * MILLISECOND);
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_of_all_nodes_share_each_sync() {
    const CALLERS: u32 = 15;
    const ROUNDS: u32 = 20;
    let cluster = &start([10; 3]).await;
    let before = syncs(cluster, "a");

    // The callers of each node send their next calls one after the other.
    let callers = (0..CALLERS).map(|caller| async move {
        let node = &cluster.nodes[NAMES[caller as usize % 3]];
        for round in 0..ROUNDS {
            tokio::time::sleep(caller / 3 * MILLISECOND).await;
            let number = round * CALLERS + caller;
            node.propose(enqueue(number.into(), "f")).await;
        }
    });
    join_all(callers).await;

    let count = syncs(cluster, "a") - before;
    assert!(count <= u64::from(ROUNDS) + 3, "{count}");
}
