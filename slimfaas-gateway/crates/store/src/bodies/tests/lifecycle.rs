//! The lifecycle of bodies without failures.

use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::queue::request::{QueuedBody, RequestPayload};
use slimfaas_platform::clock;

use crate::bodies::maintenance;
use crate::state::queue::command::{Command, Reply};
use crate::test_util::bodies::{
    BYTES, BodiesCluster, WAIT, budget, content, enqueue, id, until, upload,
};

#[tokio::test]
async fn a_body_is_on_every_node_until_its_request_is_done() {
    let mut cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let bytes = content(1);
    let names = ["a", "b", "c"];

    let file = cluster.enqueue("b", id(1), &bytes).await;
    assert_eq!(file.bytes, BYTES as u64);
    for name in names {
        cluster.until_files(name, &[id(1).to_string()]).await;
        assert!(
            std::fs::read(cluster.path(name, id(1))).unwrap() == bytes,
            "{name}"
        );
        cluster.nodes[name].store.catch_up(WAIT).await.unwrap();
        assert_eq!(
            cluster.nodes[name].store.bodies(id(0), 9).unwrap(),
            [(id(1), file)]
        );
    }
    let (requests, queued_bytes) = cluster.nodes["a"].store.totals();
    assert_eq!(requests, 1);
    assert!(queued_bytes > BYTES as u64, "the file counts");

    cluster.nodes["a"].propose(budget(1)).await;
    let (name, delivery) = next_delivery(&mut cluster).await;
    let request = RequestPayload::decode(delivery.request).unwrap();
    assert_eq!(request.body, QueuedBody::File(file));
    assert!(cluster.read(&name, id(1), file).await.unwrap() == bytes);

    cluster.nodes[&name]
        .complete(id(1), delivery.assignment.attempt)
        .await;
    for name in names {
        cluster.until_files(name, &[]).await;
        until("it is no longer counted", || {
            cluster.bodies(name).total_bytes() == 0
        })
        .await;
    }
}

async fn next_delivery(cluster: &mut BodiesCluster) -> (String, crate::AssignedRequest) {
    let end = clock::now() + WAIT;
    loop {
        for (name, node) in &mut cluster.nodes {
            if let Ok(delivery) = node.deliveries.try_recv() {
                return (name.clone(), delivery);
            }
        }
        assert!(clock::now() < end, "nothing is delivered");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_single_node_stores_and_reads_bodies() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let bytes = content(1);
    let file = cluster.enqueue("a", id(1), &bytes).await;

    assert!(cluster.read("a", id(1), file).await.unwrap() == bytes);
    assert_eq!(cluster.bodies("a").file_count(), 1);
    assert_eq!(cluster.bodies("a").total_bytes(), BYTES as u64);
    // Counted by another task.
    until("it is counted", || {
        cluster.bodies("a").count(|stats| &stats.stored) == 1
    })
    .await;
}

#[tokio::test]
async fn equal_bodies_have_separate_files() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let bytes = content(1);
    let file = cluster.enqueue("a", id(1), &bytes).await;
    assert_eq!(cluster.enqueue("a", id(2), &bytes).await, file);

    cluster.nodes["a"].propose(Command::Delete(id(1))).await;
    cluster.until_files("a", &[id(2).to_string()]).await;
    assert!(cluster.read("a", id(2), file).await.unwrap() == bytes);
}

#[tokio::test]
async fn removes_abandoned_uploads() {
    let cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let mut begun = cluster.bodies("a").upload(id(1), None).await.unwrap();
    for piece in content(1).chunks(100_000) {
        begun.write(Bytes::copy_from_slice(piece)).await.unwrap();
    }
    until("the peers have begun", || {
        cluster.files("b") == [format!("{}.part", id(1))]
    })
    .await;

    drop(begun);
    for name in ["a", "b", "c"] {
        cluster.until_files(name, &[]).await;
    }
    assert_eq!(cluster.bodies("a").failures("abandoned"), 1);

    // Complete, but rejected by the log.
    let stored = upload(cluster.bodies("a"), id(2), &content(2))
        .await
        .unwrap();
    assert_eq!(cluster.files("a"), [id(2).to_string()]);
    stored.discard();
    for name in ["a", "b", "c"] {
        cluster.until_files(name, &[]).await;
    }
}

#[tokio::test]
async fn a_new_node_fetches_existing_bodies() {
    let mut cluster = BodiesCluster::of(&["a"]).await;
    let file = cluster.enqueue("a", id(1), &content(1)).await;

    cluster.start("b").await;
    cluster.until_voters(2).await;
    cluster.repair("b");

    cluster.until_files("b", &[id(1).to_string()]).await;
    assert!(cluster.read("b", id(1), file).await.unwrap() == content(1));
    until("it is counted", || {
        cluster.bodies("b").count(|stats| &stats.repaired) == 1
    })
    .await;
}

#[tokio::test]
async fn hand_over_waits_until_peers_have_all_bodies() {
    let cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    cluster.enqueue("a", id(1), &content(1)).await;
    for name in ["b", "c"] {
        cluster.until_files(name, &[id(1).to_string()]).await;
        std::fs::remove_file(cluster.path(name, id(1))).unwrap();
    }

    cluster.bodies("a").hand_over(WAIT).await;
    for name in ["b", "c"] {
        assert_eq!(cluster.files(name), [id(1).to_string()]);
    }
}

#[tokio::test]
async fn sweeps_bodies_without_a_request() {
    let cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let named = cluster.enqueue("a", id(1), &content(1)).await;

    // Its outcome is unknown, as after a crash.
    let orphan = upload(cluster.bodies("a"), id(2), &content(2)).await;
    drop(orphan.unwrap());

    // The same, but its request is stored later.
    let stored = upload(cluster.bodies("a"), id(3), &content(3))
        .await
        .unwrap();
    let late = stored.file;
    drop(stored);
    assert_eq!(
        cluster.nodes["b"].propose(enqueue(id(3), late)).await,
        Reply::Done
    );

    maintenance::sweep(&cluster.bodies("a").0, vec![id(1), id(2), id(3)]).await;

    assert_eq!(cluster.files("a"), [id(1).to_string(), id(3).to_string()]);
    assert!(cluster.read("a", id(1), named).await.is_ok());
}
