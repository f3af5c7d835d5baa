//! Lost and corrupt files.

use crate::bodies::Missing;
use crate::status::ProblemKind;
use crate::test_util::bodies::{BodiesCluster, content, id, until};

fn flip_a_bit(cluster: &BodiesCluster, name: &str) {
    let path = cluster.path(name, id(1));
    let mut bytes = std::fs::read(&path).unwrap();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn fetches_lost_bodies_from_peers() {
    let cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let file = cluster.enqueue("a", id(1), &content(1)).await;
    for name in ["b", "c"] {
        cluster.until_files(name, &[id(1).to_string()]).await;
        std::fs::remove_file(cluster.path(name, id(1))).unwrap();
    }

    // Node b fetches for a delivery, node c during maintenance.
    assert!(cluster.read("b", id(1), file).await.unwrap() == content(1));
    cluster.repair("c");
    cluster.until_files("c", &[id(1).to_string()]).await;
    assert!(std::fs::read(cluster.path("c", id(1))).unwrap() == content(1));
}

#[tokio::test]
async fn a_node_with_an_empty_dir_fetches_all_bodies() {
    let mut cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let ids: Vec<_> = (1..=5).map(id).collect();
    for (number, id) in (1..).zip(&ids) {
        cluster.enqueue("a", *id, &content(number)).await;
    }
    let names: Vec<_> = ids.iter().map(ToString::to_string).collect();
    cluster.until_files("c", &names).await;

    cluster.kill("c").await;
    for id in &ids {
        std::fs::remove_file(cluster.path("c", *id)).unwrap();
    }
    cluster.start("c").await;
    cluster.repair("c");

    cluster.until_files("c", &names).await;
    for (number, id) in (1..).zip(&ids) {
        assert!(std::fs::read(cluster.path("c", *id)).unwrap() == content(number));
    }
}

#[tokio::test]
async fn a_node_is_catching_up_until_it_has_every_body_that_a_peer_has() {
    let mut cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    for number in [1, 2] {
        cluster.enqueue("a", id(number), b"body").await;
    }
    for name in ["a", "b", "c"] {
        cluster
            .until_files(name, &[id(1).to_string(), id(2).to_string()])
            .await;
    }

    cluster.kill("b").await;
    cluster.kill("c").await;
    // Only b keeps the first body, and no node the second.
    for (name, number) in [("a", 1), ("c", 1), ("a", 2), ("b", 2), ("c", 2)] {
        std::fs::remove_file(cluster.path(name, id(number))).unwrap();
    }

    cluster.start("c").await;
    let store = cluster.nodes["c"].store.clone();
    let is_catching_up = || store.status().has(ProblemKind::CatchingUp);
    let has_compared = || cluster.bodies("c").count(|stats| &stats.missing) == 2;
    until("c stores while it catches up", || {
        has_compared() && is_catching_up() && store.status().can_store()
    })
    .await;
    assert_eq!(store.check_accepting(), Ok(()));

    cluster.start("b").await;
    until("c has caught up", || !is_catching_up()).await;
    assert!(cluster.files("c").contains(&id(1).to_string()));
}

#[tokio::test]
async fn detects_and_repairs_one_flipped_bit() {
    let cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let file = cluster.enqueue("a", id(1), &content(1)).await;
    cluster.until_files("b", &[id(1).to_string()]).await;
    // A node that lagged during the upload has fetched the body once already.
    let repaired = cluster.bodies("b").count(|stats| &stats.repaired);

    flip_a_bit(&cluster, "b");
    assert!(cluster.read("b", id(1), file).await.unwrap() == content(1));
    assert_eq!(
        cluster.files("b"),
        [id(1).to_string(), format!("{}.damaged", id(1))]
    );
    assert_eq!(cluster.bodies("b").count(|stats| &stats.corrupt), 1);
    assert!(cluster.bodies("b").count(|stats| &stats.repaired) > repaired);
}

#[tokio::test]
async fn the_only_copy_is_used_again_once_it_can_be_read() {
    let cluster = BodiesCluster::of(&["a"]).await;
    let file = cluster.enqueue("a", id(1), &content(1)).await;
    let aside = format!("{}.damaged", id(1));

    // A read error has the same effect.
    flip_a_bit(&cluster, "a");
    assert_eq!(cluster.read("a", id(1), file).await, Err(Missing::Nowhere));
    assert_eq!(cluster.files("a"), [aside.as_str()]);

    let path = cluster.path("a", id(1)).with_file_name(aside);
    std::fs::write(path, content(1)).unwrap();
    assert!(cluster.read("a", id(1), file).await.unwrap() == content(1));
    assert_eq!(cluster.files("a"), [id(1).to_string()]);
    assert_eq!(cluster.bodies("a").file_count(), 1);
}

#[tokio::test]
async fn rejects_a_corrupt_copy_and_has_its_owner_repair_it() {
    let cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let file = cluster.enqueue("a", id(1), &content(1)).await;
    for name in ["b", "c"] {
        cluster.until_files(name, &[id(1).to_string()]).await;
    }

    // The peer that is tried first for this id.
    flip_a_bit(&cluster, "b");
    std::fs::remove_file(cluster.path("c", id(1))).unwrap();
    assert!(cluster.read("c", id(1), file).await.unwrap() == content(1));
    assert_eq!(cluster.bodies("c").count(|stats| &stats.corrupt), 1);
    assert_eq!(cluster.bodies("b").count(|stats| &stats.corrupt), 1);

    let repaired =
        || std::fs::read(cluster.path("b", id(1))).is_ok_and(|bytes| bytes == content(1));
    until("the corrupt copy is replaced", repaired).await;
}

#[tokio::test]
async fn distinguishes_lost_bodies_from_unreachable_peers() {
    let mut cluster = BodiesCluster::of(&["a", "b", "c"]).await;
    let file = cluster.enqueue("a", id(1), &content(1)).await;
    for name in ["a", "b", "c"] {
        cluster.until_files(name, &[id(1).to_string()]).await;
    }

    for name in ["a", "b", "c"] {
        std::fs::remove_file(cluster.path(name, id(1))).unwrap();
    }
    assert_eq!(cluster.read("a", id(1), file).await, Err(Missing::Nowhere));

    cluster.kill("c").await;
    assert_eq!(
        cluster.read("a", id(1), file).await,
        Err(Missing::Unreachable)
    );
}
