//! Several nodes: no fault of one of them loses an acknowledged request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::id::RequestId;

use super::{large, purge_log, until_equal};
use crate::StoreError;
use crate::state::queue::command::{Command, Reply};
use crate::status::{ProblemKind, other_cluster};
use crate::test_util::bodies::until;
use crate::test_util::cluster::{StoreCluster, WAIT, budget, enqueue, function, id, until_problem};

/// Returns the name of a node that does not lead.
fn follower(cluster: &StoreCluster) -> String {
    let mut names = cluster.nodes.keys();
    let name = names.find(|name| !cluster.store(name).role().borrow().leads);
    name.unwrap().clone()
}

/// Waits for a delivery on any node, and returns its request id, `attempt` and `try_number`.
async fn any_delivery(cluster: &mut StoreCluster) -> (RequestId, u32, u32) {
    let nodes = cluster.nodes.values_mut();
    let deliveries = nodes.map(|node| Box::pin(node.delivery()));
    let (first, ..) = futures::future::select_all(deliveries).await;
    first
}

#[tokio::test]
async fn every_node_proposes_and_delivers() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    let names = ["a", "b", "c"];
    cluster.nodes["a"].propose(budget("f", 3)).await;
    for (number, name) in (1..).zip(names) {
        assert_eq!(
            cluster.nodes[name].propose(enqueue(number, "f")).await,
            Reply::Done
        );
    }

    let mut delivered = BTreeSet::new();
    for name in names {
        let node = cluster.nodes.get_mut(name).unwrap();
        let (request_id, attempt, _) = node.delivery().await;
        delivered.insert(request_id);
        assert_eq!(node.complete(request_id, attempt, 200).await, Reply::Done);
    }
    assert_eq!(delivered, [1, 2, 3].map(id).into(), "one each");

    for name in names {
        let store = cluster.store(name);
        store.catch_up(WAIT).await.unwrap();
        assert_eq!(store.totals(), (0, 0));
    }
}

/// A promotion takes two log entries. After the first, the new voters still need the former one.
#[tokio::test]
async fn new_voters_survive_the_first_one_once_they_report_their_votes() {
    let mut cluster = StoreCluster::new();
    for name in ["a", "b", "c"] {
        cluster.start(name).await;
    }

    for name in ["b", "c"] {
        let mut role = cluster.store(name).role();
        let promoted = tokio::time::timeout(WAIT, role.wait_for(|role| role.votes));
        promoted.await.unwrap().unwrap();
    }
    cluster.cut("a", true);

    assert_eq!(
        cluster.nodes["b"].propose(enqueue(1, "f")).await,
        Reply::Done
    );
}

#[tokio::test]
async fn acknowledged_requests_survive_the_leader() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    for number in 1..=20 {
        cluster.nodes["b"].propose(enqueue(number, "f")).await;
    }

    let leader = cluster.leader().await;
    cluster.kill(&leader).await;
    let survivor = cluster.nodes.keys().next().unwrap().clone();
    assert_eq!(
        cluster.nodes[&survivor].propose(enqueue(21, "f")).await,
        Reply::Done
    );

    let store = cluster.store(&survivor);
    store.catch_up(WAIT).await.unwrap();
    assert_eq!(store.queue(&function("f")).unwrap().ready, 21);

    // The former leader returns and catches up.
    cluster.start(&leader).await;
    cluster.store(&leader).catch_up(WAIT).await.unwrap();
    assert_eq!(
        cluster.store(&leader).queue(&function("f")).unwrap().ready,
        21
    );
}

#[tokio::test]
async fn redelivers_what_a_lost_node_was_delivering() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    // A reply means that the proposing node is registered, so each node gets one request.
    for node in cluster.nodes.values() {
        node.propose(budget("f", 3)).await;
    }
    for number in 1..=3 {
        cluster.nodes["a"].propose(enqueue(number, "f")).await;
    }

    let lost = follower(&cluster);
    let (request_id, ..) = cluster.nodes.get_mut(&lost).unwrap().delivery().await;
    cluster.kill(&lost).await;
    for node in cluster.nodes.values_mut() {
        let (assigned, attempt, _) = node.delivery().await;
        node.complete(assigned, attempt, 200).await;
    }

    let (redelivered, attempt, try_number) = any_delivery(&mut cluster).await;
    assert_eq!(redelivered, request_id);
    assert_eq!(attempt, 2);
    assert_eq!(try_number, 1);
}

#[tokio::test]
async fn a_minority_acknowledges_nothing() {
    let cluster = StoreCluster::of(&["a", "b", "c"]).await;
    let leader = cluster.leader().await;

    cluster.cut(&leader, true);
    let alone = cluster.store(&leader);
    let answered = alone.propose(enqueue(1, "f"), Duration::from_secs(2)).await;
    assert!(
        matches!(answered, Err(StoreError::Unknown | StoreError::NotAccepted)),
        "{answered:?}"
    );
    assert_eq!(
        alone.catch_up(Duration::from_millis(500)).await,
        Err(StoreError::NotAccepted)
    );
    assert_eq!(alone.totals(), (0, 0));

    cluster.cut(&leader, false);
    alone.catch_up(WAIT).await.unwrap();
    assert_eq!(alone.propose(enqueue(2, "f"), WAIT).await, Ok(Reply::Done));
}

#[tokio::test]
async fn a_proposal_whose_answer_is_lost_is_applied_once() {
    let cluster = StoreCluster::of(&["a", "b", "c"]).await;
    let leader = cluster.leader().await;
    let follower = ["a", "b", "c"]
        .into_iter()
        .find(|name| *name != leader)
        .unwrap();
    let store = cluster.store(follower);
    store.propose(budget("f", 1), WAIT).await.unwrap();

    cluster.mute(follower, true);
    let proposing = tokio::time::timeout(WAIT, store.propose(enqueue(1, "f"), WAIT));
    // Meanwhile the request is stored and deleted, so that only the batch's number shows the
    // repetition.
    let interfering = async {
        let leader = cluster.store(&leader);
        until("the request is stored", || {
            leader.queued_request(id(1)).unwrap().is_some()
        })
        .await;
        leader.propose(Command::Delete(id(1)), WAIT).await.unwrap();

        let before = cluster.net.dropped_answers();
        until("the follower has retried", || {
            cluster.net.dropped_answers() >= before + 2
        })
        .await;
        cluster.mute(follower, false);
    };
    let (reply, ()) = tokio::join!(proposing, interfering);

    assert_eq!(reply.unwrap(), Ok(Reply::Done));
    store.catch_up(WAIT).await.unwrap();
    assert_eq!(store.queue(&function("f")).unwrap().totals.enqueued, 1);
    assert_eq!(store.totals(), (0, 0));
}

#[tokio::test]
async fn grows_to_five_nodes_and_shrinks_to_one() {
    let mut cluster = StoreCluster::of(&["a"]).await;
    cluster.nodes["a"].propose(enqueue(1, "f")).await;

    for name in ["b", "c", "d", "e"] {
        cluster.start(name).await;
    }
    cluster.until_voters(5).await;

    let names = ["a", "b", "c", "d", "e"];
    for size in (1..5).rev() {
        cluster.scale_to(&names[..size]);
        cluster.stop(names[size]).await;
        cluster.list(names[size], None);
    }
    cluster.until_voters(1).await;

    let store = cluster.store("a");
    assert_eq!(store.propose(enqueue(2, "f"), WAIT).await, Ok(Reply::Done));
    assert_eq!(store.queue(&function("f")).unwrap().ready, 2);
}

#[tokio::test]
async fn a_volume_that_a_scale_down_has_left_behind_does_not_close_a_later_store() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    cluster.scale_to(&["a"]);
    for name in ["c", "b"] {
        cluster.stop(name).await;
        cluster.list(name, None);
    }
    cluster.until_voters(1).await;
    cluster.kill("a").await;
    std::fs::remove_dir_all(cluster.dir.path().join("a")).unwrap();
    cluster.start("a").await;
    cluster.until_voters(1).await;

    cluster.scale_to(&["a", "b", "c"]);
    for name in ["b", "c"] {
        cluster.start(name).await;
        until_problem(&cluster.store(name), ProblemKind::SplitBrain).await;
    }
    let store = cluster.store("a");
    let peers = || store.peer_statuses();
    let has_seen_both = async {
        while peers()
            .iter()
            .filter(|peer| peer.has(ProblemKind::SplitBrain))
            .count()
            < 2
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(WAIT, has_seen_both).await.unwrap();

    assert_eq!(other_cluster(&store.status(), &peers()), None);
    cluster.nodes["a"].propose(enqueue(1, "f")).await;
}

#[tokio::test]
async fn scales_from_three_to_one_with_a_killed_node() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    cluster.nodes["a"].propose(enqueue(1, "f")).await;

    cluster.scale_to(&["a"]);
    cluster.until_voters(1).await;
    cluster.kill("b").await;
    cluster.stop("c").await;

    let store = cluster.store("a");
    assert_eq!(store.propose(enqueue(2, "f"), WAIT).await, Ok(Reply::Done));
    assert_eq!(store.queue(&function("f")).unwrap().ready, 2);
}

#[tokio::test]
async fn loses_nothing_when_all_stop_and_one_disk_is_lost() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    for number in 1..=10 {
        cluster.nodes["a"].propose(enqueue(number, "f")).await;
    }

    for name in ["a", "b", "c"] {
        cluster.stop(name).await;
    }
    std::fs::remove_dir_all(cluster.dir.path().join("c")).unwrap();
    cluster.start("a").await;
    cluster.start("b").await;
    cluster.until_voters(3).await;

    let store = cluster.store("a");
    store.catch_up(WAIT).await.unwrap();
    assert_eq!(store.queue(&function("f")).unwrap().ready, 10);
}

#[tokio::test]
async fn updates_two_nodes_in_turn_without_volumes() {
    let mut cluster = StoreCluster::of(&["a", "b"]).await;
    cluster.until_voters(2).await;
    cluster.nodes["a"].propose(enqueue(1, "f")).await;

    for name in ["b", "a"] {
        cluster.stop(name).await;
        std::fs::remove_dir_all(cluster.dir.path().join(name)).unwrap();
        cluster.start(name).await;
        cluster.until_voters(2).await;
    }

    let store = cluster.store("a");
    store.catch_up(WAIT).await.unwrap();
    assert_eq!(store.queue(&function("f")).unwrap().ready, 1);
}

#[tokio::test]
async fn a_node_that_lost_its_disk_joins_as_a_new_node() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    for number in 1..=10 {
        cluster.nodes["a"].propose(enqueue(number, "f")).await;
    }

    let former = cluster.store("c").me().node;
    cluster.kill("c").await;
    std::fs::remove_file(cluster.dir.path().join("c/store.redb")).unwrap();
    cluster.start("c").await;
    let store = cluster.store("c");
    assert_ne!(store.me().node, former);

    store.catch_up(WAIT).await.unwrap();
    until("its former disk loses the vote", || {
        !store.replaces_a_voter()
    })
    .await;
    assert!(
        store.voters().contains_key(&store.me().node),
        "its new disk has the vote"
    );

    cluster.until_voters(3).await;
    assert_eq!(store.propose(enqueue(11, "f"), WAIT).await, Ok(Reply::Done));
    store.catch_up(WAIT).await.unwrap();
    assert_eq!(store.queue(&function("f")).unwrap().ready, 11);
    assert_eq!(
        store.request(id(3)).unwrap().unwrap(),
        3_u64.to_be_bytes().repeat(128)
    );
}

#[tokio::test]
async fn a_node_that_lacks_purged_entries_gets_a_snapshot() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    cluster.nodes["a"].propose(enqueue(1, "f")).await;
    cluster.kill("c").await;
    for number in 2..MANY {
        cluster.nodes["a"].propose(enqueue(number, "f")).await;
    }
    purge_log(&cluster).await;
    // The snapshot takes this request from the log, and the others from the state.
    cluster.nodes["a"].propose(enqueue(MANY, "f")).await;

    // The leader backs off while the node is away.
    let before = cluster.net.snapshot_calls();
    let began = slimfaas_platform::clock::now();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let attempts = cluster.net.snapshot_calls() - before;
    let secs = began.elapsed().as_secs();
    assert!(attempts <= 20 * secs, "{attempts} attempts in {secs} s");

    cluster.start("c").await;
    let store = cluster.store("c");
    store.catch_up(WAIT).await.unwrap();
    assert_eq!(store.queue(&function("f")).unwrap().ready, MANY);
    for number in [2, MANY] {
        assert_eq!(
            store.request(id(number)).unwrap().unwrap(),
            number.to_be_bytes().repeat(128)
        );
    }
    assert!(cluster.net.snapshot_calls() > before);

    // A reply means that the node has registered its new incarnation, so it gets a share of the
    // deliveries.
    let node = cluster.nodes.get_mut("c").unwrap();
    node.propose(budget("f", 3)).await;
    let (request_id, attempt, _) = node.delivery().await;
    assert_eq!(node.complete(request_id, attempt, 200).await, Reply::Done);
    until_equal(&cluster).await;
}

#[tokio::test]
async fn keeps_the_log_for_a_node_that_receives_a_snapshot() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    cluster.kill("c").await;
    cluster.list("c", None);
    // Each time several times the log that is kept.
    write_much(&cluster, 1).await;
    purge_log(&cluster).await;

    let net = Arc::clone(&cluster.net);
    let before = net.snapshot_calls();
    let transfer = net.hold_snapshots().await;
    cluster.start("c").await;
    until("a snapshot is sent", || net.snapshot_calls() > before).await;
    write_much(&cluster, 2).await;
    drop(transfer);

    cluster.store("c").catch_up(WAIT).await.unwrap();
    assert_eq!(
        cluster.store("c").queue(&function("f")).unwrap().ready,
        2 * MANY
    );
    // Three requests a chunk. A second snapshot would have twice as many.
    let chunks = net.snapshot_calls() - before;
    assert!(chunks <= MANY / 2, "{chunks} chunks");
}

const MANY: u64 = 20;

/// Stores requests of 4 MiB together.
async fn write_much(cluster: &StoreCluster, time: u64) {
    for number in 0..MANY {
        let request = large(time * MANY + number);
        assert_eq!(cluster.nodes["a"].propose(request).await, Reply::Done);
    }
}

#[tokio::test]
async fn restores_corrupt_files_from_the_peers() {
    let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
    for number in 1..=50 {
        cluster.nodes["a"].propose(enqueue(number, "f")).await;
    }
    cluster.store("c").catch_up(WAIT).await.unwrap();

    cluster.stop("c").await;
    let dir = cluster.dir.path().join("c");
    flip_bits(&dir.join("log.redb"), &40_u64.to_be_bytes().repeat(128));
    cluster.start("c").await;
    cluster.until_voters(3).await;

    let store = cluster.store("c");
    store.catch_up(WAIT).await.unwrap();
    assert_eq!(
        store.request(id(40)).unwrap().unwrap(),
        40_u64.to_be_bytes().repeat(128)
    );
    for kept in ["store.redb.corrupt", "log.redb.corrupt"] {
        assert!(
            dir.join(kept).try_exists().unwrap(),
            "corrupt files are kept: {kept}"
        );
    }

    until("c votes", || store.status().votes).await;
    cluster.stop("c").await;
    cluster
        .start_with("c", |options| options.budget.reserve = u64::MAX)
        .await;
    until("their space is reclaimed", || {
        !dir.join("store.redb.corrupt").try_exists().unwrap()
    })
    .await;
}

/// Flips a bit in each copy of `within`, as free pages may have some too.
fn flip_bits(file: &std::path::Path, within: &[u8]) {
    let mut bytes = std::fs::read(file).unwrap();
    while let Some(at) = bytes
        .windows(within.len())
        .position(|window| window == within)
    {
        bytes[at] ^= 1;
    }
    std::fs::write(file, bytes).unwrap();
}
