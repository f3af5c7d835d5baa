//! Files that cannot be used, and volumes without space.

use redb::{ReadableDatabase as _, ReadableTable as _};

use super::disk::SurvivingWrites;
use super::{SingleNode, large};
use crate::state::queue::command::{Command, Reply};
use crate::status::ProblemKind;
use crate::test_util::bodies::until;
use crate::test_util::cluster::{StoreCluster, WAIT, enqueue, function, id, until_problem};
use crate::test_util::disk::SimulatedDisk;
use crate::volume::Volume;
use crate::{DiskWriter, Storage, StoreError};

#[tokio::test]
async fn refuses_a_corrupt_log() {
    let disk = SimulatedDisk::default();
    let node = SingleNode::on(&disk, DiskWriter::Inline).await.unwrap();
    // A defect in the last commit alone would look like an interrupted write.
    for number in [77, 78] {
        node.store
            .propose(enqueue(number, "f"), WAIT)
            .await
            .unwrap();
    }

    assert!(disk.flip_bits_in(&77_u64.to_be_bytes().repeat(128)) > 0);
    let corrupt = disk.after_power_failure(SurvivingWrites::Nothing);
    let reopened = SingleNode::on(&corrupt, DiskWriter::Inline).await;

    assert_eq!(
        reopened.err(),
        Some(StoreError::Unavailable(ProblemKind::Corrupt))
    );
}

#[tokio::test]
async fn refuses_another_format_and_leaves_it_unchanged() {
    let mut cluster = StoreCluster::of(&["a"]).await;
    let dir = cluster.dir.path().join("b");
    std::fs::create_dir(&dir).unwrap();
    let file = dir.join("store.redb");
    let table = redb::TableDefinition::<u8, u8>::new("unknown");
    {
        let database = redb::Database::create(&file).unwrap();
        let transaction = database.begin_write().unwrap();
        transaction.open_table(table).unwrap().insert(1, 2).unwrap();
        transaction.commit().unwrap();
    }

    // With a peer, corrupt files would be set aside.
    cluster.start("b").await;
    let message = until_problem(&cluster.store("b"), ProblemKind::OtherVersion).await;

    assert!(message.contains("have a format"), "{message}");
    assert!(message.contains("slimfaas store reset"), "{message}");
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1);

    cluster.stop("b").await;
    let database = redb::Database::open(&file).unwrap();
    let transaction = database.begin_read().unwrap();
    assert_eq!(transaction.list_tables().unwrap().count(), 1);
    let rows = transaction.open_table(table).unwrap();
    assert_eq!(rows.get(1).unwrap().unwrap().value(), 2);
}

#[tokio::test]
async fn refuses_files_of_different_stores_until_a_peer_is_listed() {
    let mut cluster = StoreCluster::of(&["a"]).await;
    let mut other = StoreCluster::of(&["a"]).await;
    cluster.stop("a").await;
    other.stop("a").await;
    let dir = cluster.dir.path().join("a");
    std::fs::copy(other.dir.path().join("a/log.redb"), dir.join("log.redb")).unwrap();

    cluster.start("a").await;
    let message = until_problem(&cluster.store("a"), ProblemKind::Corrupt).await;
    assert!(message.contains("belong to different stores"), "{message}");
    let is_aside = || dir.join("store.redb.corrupt").try_exists().unwrap();
    assert!(!is_aside());

    cluster.start("b").await;
    until("the files are set aside", is_aside).await;
}

#[tokio::test]
async fn a_full_disk_closes_the_store_until_there_is_space() {
    for writer in [DiskWriter::Thread, DiskWriter::Inline] {
        let disk = SimulatedDisk::default();
        let node = SingleNode::on(&disk, writer).await.unwrap();
        let propose = |number| node.store.propose(enqueue(number, "f"), WAIT);
        assert_eq!(propose(1).await, Ok(Reply::Done));

        disk.set_full(true);
        assert!(propose(2).await.is_err());
        until_problem(&node.store, ProblemKind::DiskFull).await;
        assert_eq!(
            propose(3).await,
            Err(StoreError::Unavailable(ProblemKind::DiskFull))
        );

        disk.set_full(false);
        until("the store is reopened", || node.store.status().can_store()).await;
        assert_eq!(propose(4).await, Ok(Reply::Done));

        node.store.make_readable().await.unwrap();
        assert_eq!(
            [1, 3, 4].map(|number| node.store.request(id(number)).unwrap().is_some()),
            [true, false, true]
        );
    }
}

#[tokio::test]
async fn returns_the_space_of_a_drained_queue_to_the_volume() {
    let mut cluster = StoreCluster::new();
    let volume = Volume {
        limit: Some(16 << 20),
        ..Volume::at(cluster.dir.path().join("a"))
    };
    let storage = Storage::Volume(volume.clone());
    cluster
        .start_with("a", |options| {
            options.storage = storage;
            options.budget.reserve = 15 << 20;
        })
        .await;

    let node = &cluster.nodes["a"];
    for number in 0..8 {
        if node.store.propose(large(number), WAIT).await.is_err() {
            break;
        }
    }
    until_problem(&node.store, ProblemKind::DiskFull).await;

    node.propose(Command::Purge {
        function: function("f"),
        max: 8,
    })
    .await;
    until("the files have shrunk", || {
        volume.free().unwrap() > 15 << 20 && node.store.status().can_store()
    })
    .await;
    assert_eq!(node.propose(enqueue(9, "f")).await, Reply::Done);
}
