//! The options of a store.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::net::peer::{DesiredNodes, Peer};
use tokio::sync::watch;

use super::database::StoreBackend;
use super::shared::DiskWriter;
use crate::budget::StoreBudget;
use crate::state::queue::command::QueueQuota;
use crate::state::version::VERSION_MAX;
use crate::transport::{NoPeers, Transport};
use crate::volume::Volume;

/// Options of [`crate::Store::new`].
#[derive(Clone)]
pub struct StoreOptions {
    /// Name of this node: stable across restarts, and unique among the peers.
    pub name: Arc<str>,
    /// Location of the files.
    pub storage: Storage,
    /// Execution context of disk writes.
    pub writer: DiskWriter,
    /// Carries calls to the peers.
    pub transport: Arc<dyn Transport>,
    /// Current list of peers, which may include this node. An empty list means that this node is
    /// alone.
    pub peers: watch::Receiver<Arc<[Peer]>>,
    /// Nodes that should exist. Excluded nodes lose their vote, and leave the cluster when they
    /// stop.
    pub desired: watch::Receiver<DesiredNodes>,
    /// Maximum wait for an empty list of peers to fill before a node without a log bootstraps a
    /// cluster. Zero for a single node.
    pub bootstrap_after: Duration,
    /// A single node accepts its wall clock at once after any downtime. Otherwise it first waits
    /// for a correction.
    pub trusts_clock_at_start: bool,
    /// Limits of the log and the caches.
    pub budget: StoreBudget,
    /// Limits of the queue that this node asks for. `None` leaves them to
    /// [`crate::state::queue::command::Command::Limits`].
    pub quota: Option<QueueQuota>,
    /// Latest cluster version to which this node agrees. Below [`VERSION_MAX`], it keeps a rollback
    /// possible.
    pub version_max: u32,
}

impl StoreOptions {
    /// Returns the options of a node without peers, with the largest budget.
    pub fn alone(name: &str, storage: Storage) -> Self {
        Self {
            name: name.into(),
            storage,
            writer: DiskWriter::Thread,
            transport: Arc::new(NoPeers),
            peers: watch::Sender::default().subscribe(),
            desired: watch::Sender::default().subscribe(),
            bootstrap_after: Duration::ZERO,
            trusts_clock_at_start: false,
            budget: StoreBudget::largest(),
            quota: None,
            version_max: VERSION_MAX,
        }
    }
}

/// Location of a store.
#[derive(Clone)]
pub enum Storage {
    /// Files in an existing directory.
    Volume(Volume),
    /// A replacement of the files, for tests and simulations.
    Backend(StoreBackend),
}
