//! Large bodies of queued requests: files beside the log, on every node, named after the request's
//! id.
//!
//! **Storing** (`upload`). The node that receives a call writes the body to its own disk and, part
//! by part, to its peers. Once a majority of the voters has all of it on their disks, the request
//! is proposed to the log, with the body's digest; then the client gets 202. So the loss of any
//! minority of nodes leaves a node with both the request and its body. Voters are determined at the
//! end of the upload, and copies are counted by disk.
//!
//! **Delivery** (`fetch`). A node verifies its file before it sends any of it to a function. A
//! missing or corrupt file is first fetched from a peer. If that fails, a file that seemed corrupt
//! is read again.
//!
//! **Maintenance** (`maintenance`). Every half minute a node compares its directory with the state.
//! It fetches the bodies that it lacks, and removes files that have had no request for a quarter of
//! an hour with a leader: a body is older than its request. Before that it waits until its state
//! includes everything that the cluster acknowledged. A node that may have missed bodies fetches
//! them at once, and reports the problem `catching_up` meanwhile.
//!
//! **Space** (`dir`). Complete and incomplete files share a quota, which is charged before each
//! write, whether the data comes from a client or a peer.
//!
//! **Failures.** A failed or rejected upload is removed from all nodes. If it is not known whether
//! the request was stored, the body is left to the sweep. Incomplete files have a suffix, and are
//! removed at the next start. A full or failing disk only stops uploads.

mod dir;
mod fetch;
mod hold;
mod maintenance;
mod serve;
mod upload;
mod wire;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::peer::Peer;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_peer::{PeerClient, PeerService};
use slimfaas_platform::metrics::{Instruments, KeyValue, Series};
use slimfaas_platform::workers;
use strum::{EnumCount, VariantArray};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use self::dir::Directory;
pub use self::fetch::Missing;
pub(crate) use self::hold::BodyHold;
use self::hold::HeldBodies;
use self::serve::{BodyReads, BodyWrites, IncomingBody};
pub use self::upload::{StoredBody, Upload, UploadError};
use crate::raft::Store;
use crate::types::StoreError;

/// Maximum number of concurrent uploads on one node. Each takes about a megabyte of memory.
const UPLOADS_MAX: usize = 64;

/// Maximum number of threads that wait for the disk.
const THREADS_MAX: usize = 16;

/// Number of released bodies that are remembered, to recognize transfers that the release has
/// overtaken.
const RELEASED_KEPT: usize = 4096;

/// Maximum wait at shutdown for uploads to answer their clients.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Options of [`Bodies::new`].
pub struct BodiesOptions {
    /// Name of this node in the list of peers.
    pub name: Arc<str>,
    /// Directory of the body files, exclusive to this process. It is created if it does not exist.
    pub dir: PathBuf,
    /// Limit of complete and incomplete files in bytes: twice the bytes of the queue.
    pub quota: u64,
    /// Store whose queued requests own the bodies.
    pub store: Store,
    /// RPC client for the peers; `None` if there are no peers.
    pub client: Option<PeerClient>,
    /// Current list of peers, which may include this node.
    pub peers: watch::Receiver<Arc<[Peer]>>,
}

/// Handle to the body files of this node. Cheap to clone.
#[derive(Clone)]
pub struct Bodies(Arc<BodiesShared>);

/// Runs uploads and the maintenance.
pub struct BodiesWorker {
    shared: Arc<BodiesShared>,
    uploads: mpsc::UnboundedReceiver<upload::UploadTask>,
    releases: mpsc::UnboundedReceiver<RequestId>,
}

struct BodiesShared {
    name: Arc<str>,
    dir: Arc<Directory>,
    store: Store,
    client: Option<PeerClient>,
    peers: watch::Receiver<Arc<[Peer]>>,
    upload_permits: Arc<Semaphore>,
    /// New uploads for the worker; `upload_permits` bounds their number.
    uploads: mpsc::UnboundedSender<upload::UploadTask>,
    /// Bodies for the worker to remove; the number of files bounds the channel.
    releases: mpsc::UnboundedSender<RequestId>,
    /// Bodies that peers are sending.
    incoming: Mutex<BTreeMap<RequestId, Arc<IncomingBody>>>,
    /// Bodies that this node is fetching, each once.
    fetching: Mutex<BTreeSet<RequestId>>,
    /// Signals that the transfer of a body has completed or failed.
    transfer_finished: Notify,
    /// Signals that there may be bodies to fetch.
    repair_requested: Notify,
    /// Most recently released bodies, newest first.
    released: Mutex<VecDeque<RequestId>>,
    held: Mutex<HeldBodies>,
    /// Permits for blocking threads, which a hanging disk does not give back.
    thread_permits: Arc<Semaphore>,
    stats: BodyStats,
}

impl Bodies {
    /// Creates the handle and its worker, without touching the disk.
    pub fn new(options: BodiesOptions) -> (Self, BodiesWorker) {
        let dir = Arc::new(Directory::new(options.dir, options.quota));
        // Each queued upload holds one of the `upload_permits`, which bounds this channel.
        let (uploads, uploads_rx) = mpsc::unbounded_channel();
        let (releases, releases_rx) = mpsc::unbounded_channel();

        let shared = Arc::new(BodiesShared {
            name: options.name,
            dir,
            store: options.store,
            client: options.client,
            peers: options.peers,
            upload_permits: Arc::new(Semaphore::new(UPLOADS_MAX)),
            uploads,
            releases,
            incoming: Mutex::default(),
            fetching: Mutex::default(),
            transfer_finished: Notify::new(),
            repair_requested: Notify::new(),
            released: Mutex::default(),
            held: Mutex::default(),
            thread_permits: Arc::new(Semaphore::new(THREADS_MAX)),
            stats: BodyStats::default(),
        });

        let bodies = Self(Arc::clone(&shared));
        let worker = BodiesWorker {
            shared,
            uploads: uploads_rx,
            releases: releases_rx,
        };
        (bodies, worker)
    }

    /// Returns the service for [`slimfaas_peer::CallKind::BodyWrite`].
    pub fn writes(&self) -> Arc<dyn PeerService> {
        Arc::new(BodyWrites(Arc::clone(&self.0)))
    }

    /// Returns the service for [`slimfaas_peer::CallKind::BodyRead`].
    pub fn reads(&self) -> Arc<dyn PeerService> {
        Arc::new(BodyReads(Arc::clone(&self.0)))
    }

    /// Begins to store the body of a new request. `declared` is its length in bytes, if the client
    /// has sent one.
    ///
    /// # Errors
    ///
    /// Fails if no upload permit becomes free, too few voters are listed, or the disk is full or
    /// failing.
    pub async fn upload(
        &self,
        id: RequestId,
        declared: Option<u64>,
    ) -> Result<Upload, UploadError> {
        let begun = upload::begin(&self.0, id, declared.unwrap_or(0)).await;
        begun.inspect_err(|error| self.0.stats.count(error.as_failure()))
    }

    /// Opens the verified body of a queued request, fetching it from a peer if necessary.
    ///
    /// # Errors
    ///
    /// Fails if neither this node nor a reachable peer has an intact copy, or if the disk is full
    /// or failing.
    pub async fn open_file(&self, id: RequestId, file: BodyFile) -> Result<std::fs::File, Missing> {
        fetch::open(&self.0, id, file).await
    }

    /// Returns the bytes that uploads may still write on this node, which also has the incomplete
    /// files of its peers.
    pub fn upload_room(&self) -> u64 {
        self.0.dir.upload_room()
    }

    /// Removes the body of a request that is done.
    pub fn release(&self, id: RequestId) {
        // After the worker has stopped, the next process's sweep removes it.
        let _ = self.0.releases.send(id);
    }

    /// Starts fetching missing bodies now, without waiting for the next maintenance run.
    pub fn request_repair(&self) {
        self.0.repair_requested.notify_one();
    }

    /// Waits until the remaining nodes have all bodies, within `limit`.
    pub fn hand_over(&self, limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if !self.try_hand_over(limit).await {
                tracing::warn!(
                    "timed out copying bodies; some peers lack bodies of queued requests"
                );
            }
        })
    }

    /// Returns whether the remaining nodes have got all bodies within `limit`.
    pub(crate) async fn try_hand_over(&self, limit: Duration) -> bool {
        let handed_over = maintenance::hand_over(&self.0);
        tokio::time::timeout(limit, handed_over).await.is_ok()
    }

    /// Declares the metrics of body files.
    pub(crate) fn register(&self, instruments: &Instruments) {
        instruments
            .observe(Arc::clone(&self.0))
            .value(
                "slimfaas_bodies",
                "Body files of queued requests on this gateway.",
                |shared| shared.dir.file_count(),
            )
            .value(
                "slimfaas_bodies_bytes",
                "Total size of the body files.",
                |shared| shared.dir.total_bytes(),
            )
            .value(
                "slimfaas_bodies_missing",
                "Body files that this gateway lacks and fetches from peers.",
                |shared| read(&shared.stats.missing),
            )
            .total(
                "slimfaas_bodies_uploaded_total",
                "Bodies from clients that were stored.",
                |shared| read(&shared.stats.stored),
            )
            .counter(
                "slimfaas_bodies_refused_total",
                "Bodies from clients that were not stored, by reason.",
                |shared, series| shared.stats.observe_failures(series),
            )
            .total(
                "slimfaas_bodies_repaired_total",
                "Body files fetched from peers.",
                |shared| read(&shared.stats.repaired),
            )
            .total(
                "slimfaas_bodies_damaged_total",
                "Corrupt body files, local or from peers.",
                |shared| read(&shared.stats.corrupt),
            );
    }
}

impl BodiesWorker {
    /// Runs uploads, removals and maintenance until `stop`. Uploads in progress then get a limited
    /// time to finish.
    pub fn run(self, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(self.run_until(stop))
    }

    async fn run_until(self, stop: BoxFuture<'static, ()>) {
        let Self {
            shared,
            uploads: mut new_uploads,
            releases,
        } = self;
        let mut background = JoinSet::new();
        background.spawn(maintenance::run(Arc::clone(&shared)));
        background.spawn(remove_released(Arc::clone(&shared), releases));

        let mut uploads = JoinSet::new();
        tokio::select! {
            biased;
            () = stop => {}
            () = supervise(&shared, &mut new_uploads, &mut uploads, &mut background) => {}
        }

        background.shutdown().await;

        // Uploads that outlast the timeout are aborted when their set is dropped.
        let join_uploads = async { while uploads.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, join_uploads).await;
    }
}

async fn remove_released(
    shared: Arc<BodiesShared>,
    mut releases: mpsc::UnboundedReceiver<RequestId>,
) {
    while let Some(id) = releases.recv().await {
        shared.release(id).await;
    }
}

/// Spawns new uploads and reaps finished tasks, until the channel of uploads is closed.
async fn supervise(
    shared: &Arc<BodiesShared>,
    new_uploads: &mut mpsc::UnboundedReceiver<upload::UploadTask>,
    uploads: &mut JoinSet<()>,
    background: &mut JoinSet<()>,
) {
    loop {
        tokio::select! {
            task = new_uploads.recv() => {
                let Some(task) = task else { return };
                uploads.spawn(upload::run(Arc::clone(shared), task));
            }
            // An upload reports its outcome to its client, so it is only reaped here.
            Some(_result) = uploads.join_next(), if !uploads.is_empty() => {}
            Some(result) = background.join_next() => {
                // Propagates the panic of a background task.
                workers::unless_panicked(result);
            }
        }
    }
}

impl BodiesShared {
    /// The listed peers.
    fn other_peers(&self) -> Vec<Peer> {
        let listed = self.peers.borrow().clone();
        listed
            .iter()
            .filter(|peer| peer.name != self.name)
            .cloned()
            .collect()
    }

    fn node(&self) -> u64 {
        self.store.me().node
    }

    /// Does blocking work with the directory.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Arc<Directory>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let dir = Arc::clone(&self.dir);
        let permit = Arc::clone(&self.thread_permits).acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || {
            // The thread holds the permit, because it stays blocked if the caller gives up.
            let _permit = permit;
            work(&dir)
        });
        done.await
            .unwrap_or_else(|panic| Err(io::Error::other(panic)))
    }

    /// Fails if `bytes` more would use the reserve of the volume.
    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if self.store.has_room(bytes) {
            Ok(())
        } else {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    /// Returns the body file that a queued request names.
    async fn named(&self, id: RequestId) -> Result<Option<BodyFile>, StoreError> {
        self.store.read_async(move |store| store.body(id)).await
    }

    fn was_released(&self, id: RequestId) -> bool {
        self.released.lock().contains(&id)
    }

    /// Removes a body, also if a peer is still sending it or is about to.
    async fn release(&self, id: RequestId) {
        if self.held.lock().defer(id) {
            return;
        }

        {
            let mut released = self.released.lock();
            released.truncate(RELEASED_KEPT - 1);
            released.push_front(id);
        }

        let incoming = self.incoming.lock().remove(&id);
        let removed = self.on_disk(move |dir| {
            if let Some(incoming) = incoming {
                incoming.abort();
            }
            dir.remove(id)
        });
        if let Err(error) = removed.await {
            tracing::warn!(request = %id, %error, "failed to remove a request body; will retry");
        }
        self.transfer_finished.notify_waiters();
    }
}

/// Reason why an upload did not become a queued request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
enum UploadFailure {
    /// The client closed the connection, or the request was rejected.
    Abandoned,
    /// Too many uploads were in progress, or body files had reached their quota.
    Busy,
    /// The disk of this node, or of too many peers, is nearly full.
    Full,
    /// No majority stored the body, or the log did not store the request.
    NotStored,
    /// This node's disk failed.
    Failed,
}

#[derive(Debug, Default)]
struct BodyStats {
    stored: AtomicU64,
    failures: [AtomicU64; UploadFailure::COUNT],
    /// Bodies fetched from a peer.
    repaired: AtomicU64,
    corrupt: AtomicU64,
    /// Bodies that this node lacks, as of the last comparison.
    missing: AtomicU64,
}

impl BodyStats {
    fn count(&self, failure: UploadFailure) {
        increment(&self.failures[failure as usize]);
    }

    fn set_missing(&self, count: usize) {
        self.missing.store(count as u64, Ordering::Relaxed);
    }

    fn observe_failures(&self, series: &Series<'_>) {
        for (failure, count) in UploadFailure::VARIANTS.iter().zip(&self.failures) {
            let reason: &'static str = failure.into();
            series.observe(&[KeyValue::new("reason", reason)], count);
        }
    }
}

fn read(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

fn increment(count: &AtomicU64) {
    count.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests;
