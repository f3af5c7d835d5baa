//! Unreachable nodes and full disks.

use slimfaas_model::codec::Codec;
use slimfaas_platform::clock;

use crate::bodies::fetch::FetchGuard;
use crate::bodies::maintenance::{ORPHAN_AGE, Orphans, sweep_and_list_missing};
use crate::bodies::wire::{WriteCall, WriteReply};
use crate::bodies::{UPLOADS_MAX, UploadError};
use crate::status::ProblemKind;
use crate::test_util::bodies::{BodiesCluster, WAIT, content, id, until, upload};

#[tokio::test]
async fn stores_without_an_absent_minority() {
    // Uploads do not wait for a node that does not answer.
    cov_mark::check_count!(lagging_peer_times_out, 0);
    let mut cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    cluster.kill("c").await;

    let file = cluster.enqueue("a", id(1), &content(1)).await;
    let is_released = || cluster.bodies("a").0.upload_permits.available_permits() == UPLOADS_MAX;
    until("the upload releases its permit", is_released).await;
    assert_eq!(cluster.files("a"), [id(1).to_string()]);
    assert_eq!(cluster.files("b"), [id(1).to_string()]);

    // Then the node that received the upload is lost.
    cluster.start("c").await;
    cluster.kill("a").await;
    assert!(cluster.read("c", id(1), file).await.unwrap() == content(1));
}

#[tokio::test]
async fn stores_nothing_without_a_majority() {
    let mut cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    cluster.kill("b").await;
    cluster.kill("c").await;

    let refused = upload(cluster.bodies("a"), id(1), &content(1)).await.err();
    assert_eq!(refused, Some(UploadError::NoMajority));
    cluster.until_files("a", &[]).await;
    assert_eq!(cluster.bodies("a").failures("not-stored"), 1);
}

#[tokio::test]
async fn a_file_that_awaits_its_request_does_not_age_without_a_leader() {
    let mut cluster = BodiesCluster::of(&["a", "b"]).await;
    let bodies = cluster.bodies("a").clone();
    let store = cluster.nodes["a"].store.clone();
    let _stored = upload(&bodies, id(1), b"response").await.unwrap();

    cluster.kill("b").await;
    until("the leader is lost", || {
        store.status().has(ProblemKind::NoLeader)
    })
    .await;
    let mut orphans = Orphans::default();
    orphans.update([id(1)], clock::now() - ORPHAN_AGE, ORPHAN_AGE);
    sweep_and_list_missing(&bodies.0, &mut orphans)
        .await
        .unwrap();

    // The sweep is faster than the proposal that names the file.
    cluster.start("b").await;
    store.catch_up(WAIT).await.unwrap();
    sweep_and_list_missing(&bodies.0, &mut orphans)
        .await
        .unwrap();

    assert_eq!(cluster.files("a"), [id(1).to_string()]);
}

async fn restart_with_full_disk(cluster: &mut BodiesCluster, name: &str) {
    cluster.kill(name).await;
    cluster.start_with(name, u64::MAX, u64::MAX).await;
    let store = &cluster.nodes[name].store;
    until("the volume is measured", || !store.has_room(0)).await;
    cluster.until_voters(3).await;
}

#[tokio::test]
async fn a_full_disk_rejects_only_uploads() {
    let mut cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let kept = cluster.enqueue("a", id(1), &content(1)).await;
    for name in ["b", "c"] {
        cluster.until_files(name, &[id(1).to_string()]).await;
    }

    restart_with_full_disk(&mut cluster, "c").await;
    assert_eq!(
        upload(cluster.bodies("c"), id(2), &content(2)).await.err(),
        Some(UploadError::Full)
    );

    // The other nodes still store, and this one can still read.
    cluster.enqueue("a", id(3), &content(3)).await;
    assert!(cluster.read("c", id(1), kept).await.unwrap() == content(1));

    restart_with_full_disk(&mut cluster, "b").await;
    assert_eq!(
        upload(cluster.bodies("a"), id(4), &content(4)).await.err(),
        Some(UploadError::Full)
    );
    cluster
        .until_files("a", &[id(1).to_string(), id(3).to_string()])
        .await;
}

#[tokio::test]
async fn limits_the_number_of_uploads() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let bodies = cluster.bodies("a");
    let mut begun = Vec::new();
    for number in 1..=u8::try_from(UPLOADS_MAX).unwrap() {
        begun.push(bodies.upload(id(number), None).await.unwrap());
    }

    assert_eq!(
        bodies.upload(id(100), None).await.err(),
        Some(UploadError::Busy)
    );
    assert_eq!(bodies.failures("busy"), 1);

    begun.pop();
    until("the dropped upload releases its permit", || {
        bodies.0.upload_permits.available_permits() == 1
    })
    .await;
    assert!(bodies.upload(id(100), None).await.is_ok());
    assert!(bodies.0.has_limit_of_incoming());
}

#[tokio::test]
async fn fetches_a_body_once_at_a_time() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let shared = &cluster.bodies("a").0;
    let first = FetchGuard::acquire(shared, id(1));
    assert!(first.is_some());
    assert!(FetchGuard::acquire(shared, id(1)).is_none());
    assert!(
        FetchGuard::acquire(shared, id(1)).is_none(),
        "the rejected guard has not released the first one"
    );

    drop(first);
    assert!(FetchGuard::acquire(shared, id(1)).is_some());
}

#[tokio::test]
async fn the_quota_of_a_peer_rejects_uploads_but_not_fetches() {
    let mut cluster = BodiesCluster::of(&["a"]).await;
    let file = cluster.enqueue("a", id(1), &content(1)).await;
    cluster.start_with("b", 0, 1 << 20).await;
    cluster.until_voters(2).await;

    for (name, number) in [("a", 2), ("b", 3)] {
        let uploaded = upload(cluster.bodies(name), id(number), &content(2)).await;
        assert_eq!(uploaded.err(), Some(UploadError::OverQuota));
    }

    assert!(cluster.read("b", id(1), file).await.unwrap() == content(1));
    for name in ["a", "b"] {
        cluster.until_files(name, &[id(1).to_string()]).await;
    }
}

#[tokio::test]
async fn a_part_that_arrives_after_its_release_leaves_no_file() {
    let cluster = BodiesCluster::of(&["a"]).await;
    cluster.bodies("a").0.release(id(1)).await;

    let late = WriteCall::Part {
        id: id(1),
        offset: 0,
        declared_bytes: 1,
        data: vec![0].into(),
    };
    let reply = cluster
        .bodies("a")
        .writes()
        .serve("b".into(), late.to_message())
        .await
        .unwrap();

    assert_eq!(WriteReply::from_row(reply), Ok(WriteReply::Unknown));
    assert_eq!(cluster.files("a"), [""; 0]);
}
