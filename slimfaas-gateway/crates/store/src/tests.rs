//! Whole stores in one process, on real and simulated disks.

mod agreement;
mod disk;
mod files;
mod many;
mod one;
mod power;
mod reverted;

use std::time::Duration;

use tokio::task::JoinSet;

use crate::budget::StoreBudget;
use crate::state::documents::command::{DocumentCommand, DocumentPart};
use crate::state::queue::command::{Command, Enqueue};
use crate::status::ProblemKind;
use crate::test_util::bodies::until;
use crate::test_util::cluster::{StoreCluster, WAIT, enqueue, function};
use crate::test_util::disk::SimulatedDisk;
use crate::{DiskWriter, Effects, Storage, Store, StoreError, StoreOptions};

/// A node without a network, which runs until it is dropped.
pub(crate) struct SingleNode {
    pub(crate) store: Store,
    effects: Effects,
    _worker: JoinSet<()>,
}

impl SingleNode {
    /// Starts a node that makes a checkpoint after two requests, and purges the entries of all but
    /// the last six.
    async fn on(disk: &SimulatedDisk, writer: DiskWriter) -> Result<Self, StoreError> {
        let budget = StoreBudget {
            log: 6 << 10,
            ..StoreBudget::largest()
        };
        Self::with(StoreOptions {
            writer,
            budget,
            ..StoreOptions::alone("a", Storage::Backend(disk.backend()))
        })
        .await
    }

    pub(crate) async fn with(options: StoreOptions) -> Result<Self, StoreError> {
        let (store, worker, effects) = Store::new(options).unwrap();
        let _worker = JoinSet::from_iter([worker.run(Box::pin(std::future::pending()))]);
        store.opened().await?;
        Ok(Self {
            store,
            effects,
            _worker,
        })
    }
}

/// Returns a request of 200 KiB.
fn large(number: u64) -> Command {
    let Command::Enqueue(enqueue) = enqueue(number, "f") else {
        unreachable!()
    };
    Command::Enqueue(Enqueue {
        request: vec![1; 200 << 10].into(),
        ..enqueue
    })
}

/// Returns a command that takes space in the log, and stores nothing.
pub(crate) fn padding(bytes: usize) -> Command {
    let content = vec![0; bytes].into();
    let orphan = DocumentPart {
        function: function("padding"),
        version: 0,
        number: 1,
        count: 2,
        content,
    };
    Command::Document(DocumentCommand::Put(orphan))
}

/// Writes until the running nodes have purged all entries so far, so that the others need a
/// snapshot.
async fn purge_log(cluster: &StoreCluster) {
    let node = cluster.nodes.values().next().unwrap();
    node.propose(Command::Due).await;
    node.store.catch_up(WAIT).await.unwrap();
    let last = node.store.status().last_log;

    let nodes = &cluster.nodes;
    let purged = async {
        while nodes.values().any(|node| node.store.first_log() <= last) {
            node.propose(padding(128 << 10)).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(WAIT, purged)
        .await
        .expect("the log is purged");
}

/// Waits until all nodes have the same state, and checks that none has found a difference on the
/// way.
async fn until_equal(cluster: &StoreCluster) {
    until("all nodes have the same digest", || {
        let all: Vec<_> = cluster
            .nodes
            .values()
            .map(|node| node.store.status())
            .collect();
        assert!(
            !all.iter().any(|status| status.has(ProblemKind::Diverged)),
            "{all:?}"
        );
        all.iter()
            .all(|status| (status.applied, status.digest) == (all[0].applied, all[0].digest))
    })
    .await;
}
