//! A single node, end to end.

use super::large;
use crate::budget::REQUEST_BYTES_MAX;
use crate::state::queue::command::{Command, Enqueue, Reply};
use crate::state::queue::request::{AttemptEnd, RequestPhase};
use crate::status::ProblemKind;
use crate::test_util::bodies::until;
use crate::test_util::cluster::{
    StoreCluster, WAIT, budget, enqueue, function, id, until_opened, until_problem,
};
use crate::{Effect, StoreError};

#[tokio::test]
async fn a_single_node_stores_delivers_and_deletes() {
    let mut cluster = StoreCluster::of(&["a"]).await;
    let node = cluster.nodes.get_mut("a").unwrap();
    assert_eq!(node.propose(enqueue(1, "f")).await, Reply::Done);
    assert_eq!(node.store.queue(&function("f")).unwrap().ready, 1);

    assert_eq!(node.propose(budget("f", 1)).await, Reply::Done);
    let Some(Effect::Deliver(delivery)) = node.effects.recv().await else {
        panic!("no delivery")
    };
    assert_eq!(delivery.request, [0, 0, 0, 0, 0, 0, 0, 1].repeat(128));

    assert_eq!(node.complete(id(1), 1, 500).await, Reply::Done);
    assert_eq!(
        node.delivery().await,
        (id(1), 2, 2),
        "the retry is due after 50 ms"
    );
    assert_eq!(node.complete(id(1), 2, 500).await, Reply::Done);

    node.store.catch_up(WAIT).await.unwrap();
    let (dead, next) = node.store.dead_letters(&function("f"), 0, 10).unwrap();
    assert_eq!(dead.len(), 1);
    assert_eq!(next, None);
    let history = &dead[0].queued.history;
    let ends: Vec<_> = history.iter().map(|attempt| attempt.end.clone()).collect();
    assert_eq!(ends, [AttemptEnd::Status(500), AttemptEnd::Status(500)]);

    assert_eq!(node.propose(Command::Replay(id(1))).await, Reply::Done);
    assert_eq!(node.delivery().await, (id(1), 3, 1));
    assert_eq!(node.complete(id(1), 3, 200).await, Reply::Done);
    assert_eq!(node.store.totals(), (0, 0));
    node.store.catch_up(WAIT).await.unwrap();
    assert_eq!(node.store.request(id(1)).unwrap(), None);
}

#[tokio::test]
async fn a_restarted_node_redelivers_what_was_running() {
    let mut cluster = StoreCluster::of(&["a"]).await;
    let node = cluster.nodes.get_mut("a").unwrap();
    node.propose(budget("f", 1)).await;
    for number in 1..=3 {
        node.propose(enqueue(number, "f")).await;
    }
    assert_eq!(node.delivery().await, (id(1), 1, 1));

    let former = node.store.me();
    cluster.kill("a").await;
    cluster.start("a").await;

    let node = cluster.nodes.get_mut("a").unwrap();
    assert_eq!(
        node.delivery().await,
        (id(1), 2, 1),
        "a failure of the node uses up no retry"
    );
    assert_eq!(node.store.me().node, former.node);
    assert_ne!(node.store.me().incarnation, former.incarnation);

    assert_eq!(node.complete(id(1), 1, 200).await, Reply::Stale);
    assert_eq!(node.complete(id(1), 2, 200).await, Reply::Done);
    assert_eq!(node.delivery().await, (id(2), 1, 1));

    node.store.make_readable().await.unwrap();
    let found = node.store.queued_request(id(3)).unwrap().unwrap();
    assert_eq!(found.function, function("f"));
    assert_eq!(found.queued.phase, RequestPhase::Ready);
    cluster.stop("a").await;
}

#[tokio::test]
async fn pages_through_dead_letters() {
    let cluster = StoreCluster::of(&["a"]).await;
    let node = &cluster.nodes["a"];
    node.propose(budget("f", 10)).await;
    for number in 1..=5 {
        node.propose(enqueue(number, "f")).await;
        node.complete(id(number), 1, 400).await;
    }
    node.store.catch_up(WAIT).await.unwrap();

    let mut seen = Vec::new();
    let mut cursor = Some(0);
    while let Some(from) = cursor {
        let (page, next) = node.store.dead_letters(&function("f"), from, 2).unwrap();
        assert!(page.len() <= 2);
        seen.extend(page.into_iter().map(|found| found.id));
        cursor = next;
    }

    assert_eq!(seen, [1, 2, 3, 4, 5].map(id));
}

#[tokio::test]
async fn reopens_the_store_when_raft_ends() {
    let cluster = StoreCluster::of(&["a"]).await;
    let node = &cluster.nodes["a"];
    node.propose(enqueue(1, "f")).await;

    node.store.abort().await;
    let message = until_problem(&node.store, ProblemKind::Failed).await;
    assert!(message.contains("Raft stopped unexpectedly"), "{message}");

    until_opened(&node.store).await;
    node.propose(enqueue(2, "f")).await;
    assert_eq!(node.store.totals().0, 2);
}

#[tokio::test]
async fn rejects_requests_that_are_too_large_for_the_log() {
    let cluster = StoreCluster::of(&["a"]).await;
    let Command::Enqueue(enqueue) = enqueue(1, "f") else {
        unreachable!()
    };

    for (bytes, expected) in [
        (REQUEST_BYTES_MAX, Ok(Reply::Done)),
        (REQUEST_BYTES_MAX + 1, Err(StoreError::TooLarge)),
    ] {
        let enqueue = Enqueue {
            request: vec![0; bytes].into(),
            ..enqueue.clone()
        };
        let reply = cluster
            .store("a")
            .propose(Command::Enqueue(enqueue), WAIT)
            .await;
        assert_eq!(reply, expected, "{bytes}");
    }
}

#[tokio::test]
async fn purges_the_log_of_former_processes() {
    let mut cluster = StoreCluster::of(&["a"]).await;
    // Each process writes less than the 1 MiB that is kept.
    for life in 0..3 {
        for number in 0..3 {
            assert_eq!(
                cluster.nodes["a"].propose(large(life * 3 + number)).await,
                Reply::Done
            );
        }
        cluster.kill("a").await;
        cluster.start("a").await;
    }

    until("the log is purged", || cluster.store("a").first_log() > 0).await;
}
