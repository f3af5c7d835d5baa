//! Nodes in one process, with real disks, stores and peer ports.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::net::peer::Peer;
use slimfaas_model::queue::request::{BodyFile, PayloadHead, QueuedBody};
use slimfaas_peer::key::{KeySource, Keys};
use slimfaas_peer::{CallKind, PeerNetwork, PeerNetworkOptions};
use slimfaas_platform::drain;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::bodies::{Bodies, BodiesOptions, Missing, StoredBody, UploadError};
use crate::state::queue::command::{Command, Enqueue, Reply};
use crate::state::queue::request::{AttemptEnd, LogPosition, Policy};
use crate::volume::Volume;
use crate::{AssignedRequest, Effect, Effects, Storage, Store, StoreOptions, StoreWorker};

/// Deadline of every wait; longer than the maintenance interval.
pub const WAIT: Duration = Duration::from_secs(60);

/// Size of a test body: not a multiple of a part, and more parts than a peer's queue holds.
pub const BYTES: usize = 2_500_001;

pub struct BodiesNode {
    pub bodies: Bodies,
    pub store: Store,
    pub deliveries: mpsc::UnboundedReceiver<AssignedRequest>,
    tasks: JoinSet<()>,
    _drain: drain::Trigger,
}

pub struct BodiesCluster {
    pub nodes: BTreeMap<String, BodiesNode>,
    listed: watch::Sender<Arc<[Peer]>>,
    dir: tempfile::TempDir,
}

pub fn id(number: u8) -> RequestId {
    RequestId([number; 16])
}

/// Bytes that differ everywhere.
pub fn content(seed: u64) -> Vec<u8> {
    (0..BYTES as u64)
        .map(|at| ((at + seed).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8)
        .collect()
}

impl BodiesCluster {
    pub async fn of(names: &[&str]) -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            listed: watch::Sender::new(Arc::from([])),
            dir: tempfile::tempdir().unwrap(),
        };
        for name in names {
            cluster.start(name).await;
        }
        cluster.until_voters(names.len()).await;
        cluster
    }

    pub async fn start(&mut self, name: &str) {
        self.start_with(name, 0, u64::MAX).await;
    }

    /// Starts a node that leaves `reserve` bytes of the disk free, and has `quota` bytes for body
    /// files.
    pub async fn start_with(&mut self, name: &str, reserve: u64, quota: u64) {
        let network = bind_peer_port(name);
        let dir = self.dir.path().join(name).join("bodies");
        std::fs::create_dir_all(&dir).unwrap();
        super::cluster::set_address(&self.listed, name, Some(network.address()));

        let (store, store_worker, effects) = self.new_store(name, &network, reserve);
        let (bodies, bodies_worker) = Bodies::new(BodiesOptions {
            name: name.into(),
            dir,
            quota,
            store: store.clone(),
            client: Some(network.client()),
            peers: self.listed.subscribe(),
        });
        network.register(CallKind::Raft, Arc::new(store.clone()));
        network.register(CallKind::Snapshot, Arc::new(store.clone()));
        network.register(CallKind::BodyWrite, bodies.writes());
        network.register(CallKind::BodyRead, bodies.reads());

        let (drain, drained) = drain::channel();
        let listed = self.listed.subscribe();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { network.run(listed, drained).await.unwrap() });
        tasks.spawn(store_worker.run(Box::pin(std::future::pending())));
        super::cluster::until_opened(&store).await;

        let (deliver, deliveries) = mpsc::unbounded_channel();
        tasks.spawn(bodies_worker.run(Box::pin(std::future::pending())));
        tasks.spawn(route_effects(effects, bodies.clone(), deliver));

        let node = BodiesNode {
            bodies,
            store,
            deliveries,
            tasks,
            _drain: drain,
        };
        self.nodes.insert(name.to_owned(), node);
    }

    fn new_store(
        &self,
        name: &str,
        network: &PeerNetwork,
        reserve: u64,
    ) -> (Store, StoreWorker, Effects) {
        let volume = Volume::at(self.dir.path().join(name));
        let mut options = StoreOptions::alone(name, Storage::Volume(volume));
        options.transport = Arc::new(network.client());
        options.peers = self.listed.subscribe();
        options.budget.reserve = reserve;
        Store::new(options).unwrap()
    }

    /// Stops a node like `kill -9`; its address remains listed.
    pub async fn kill(&mut self, name: &str) {
        let mut node = self.nodes.remove(name).unwrap();
        node.tasks.shutdown().await;
        node.store.abort().await;
    }

    pub async fn until_voters(&self, count: usize) {
        for node in self.nodes.values() {
            let mut role = node.store.role();
            let settled = role.wait_for(|role| role.voters == count && role.leader.is_some());
            tokio::time::timeout(WAIT, settled)
                .await
                .expect("the membership settles")
                .unwrap();
        }
    }

    pub fn bodies(&self, name: &str) -> &Bodies {
        &self.nodes[name].bodies
    }

    pub fn path(&self, name: &str, id: RequestId) -> PathBuf {
        self.dir
            .path()
            .join(name)
            .join("bodies")
            .join(id.to_string())
    }

    /// Names of the files that a node has.
    pub fn files(&self, name: &str) -> Vec<String> {
        let entries = std::fs::read_dir(self.dir.path().join(name).join("bodies")).unwrap();
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    pub async fn until_files(&self, name: &str, expected: &[String]) {
        until(&format!("{name} has {expected:?}"), || {
            self.files(name) == expected
        })
        .await;
    }

    /// Uploads through one node, and stores the request.
    pub async fn enqueue(&self, name: &str, id: RequestId, bytes: &[u8]) -> BodyFile {
        let stored = upload(self.bodies(name), id, bytes).await.unwrap();
        let file = stored.file;
        assert_eq!(
            self.nodes[name].propose(enqueue(id, file)).await,
            Reply::Done
        );
        stored.keep();
        file
    }

    /// Reads a body as the queue worker does.
    pub async fn read(
        &self,
        name: &str,
        id: RequestId,
        file: BodyFile,
    ) -> Result<Vec<u8>, Missing> {
        let opened = tokio::time::timeout(WAIT, self.bodies(name).open_file(id, file))
            .await
            .expect("it is opened");
        let mut bytes = Vec::new();
        opened?.read_to_end(&mut bytes).unwrap();
        Ok(bytes)
    }

    /// Makes a node fetch the bodies that it lacks.
    pub fn repair(&self, name: &str) {
        self.bodies(name).request_repair();
    }
}

fn bind_peer_port(name: &str) -> PeerNetwork {
    let options = PeerNetworkOptions {
        listen: ([127, 0, 0, 1], 0).into(),
        name: name.into(),
        keys: KeySource::Fixed(Keys::parse(&"k".repeat(32)).unwrap()),
    };
    PeerNetwork::bind(options).unwrap()
}

/// Releases bodies as the gateway does, and passes deliveries to the test.
async fn route_effects(
    mut effects: Effects,
    bodies: Bodies,
    deliveries: mpsc::UnboundedSender<AssignedRequest>,
) {
    while let Some(effect) = effects.recv().await {
        match effect {
            Effect::Deliver(delivery) => {
                let _ = deliveries.send(delivery);
            }
            Effect::ReleaseBody { id, .. } => bodies.release(id),
            Effect::Postpone(_)
            | Effect::Revoke { .. }
            | Effect::RevokeAll
            | Effect::LogDeadLetter { .. } => {}
        }
    }
}

impl BodiesNode {
    pub async fn propose(&self, command: Command) -> Reply {
        self.store.propose(command, WAIT).await.unwrap()
    }

    pub async fn complete(&self, id: RequestId, attempt: u32) {
        self.propose(Command::Complete {
            id,
            attempt,
            end: AttemptEnd::Status(200),
        })
        .await;
    }
}

pub async fn upload(
    bodies: &Bodies,
    id: RequestId,
    bytes: &[u8],
) -> Result<StoredBody, UploadError> {
    let mut upload = bodies.upload(id, Some(bytes.len() as u64)).await?;
    for piece in bytes.chunks(100_000) {
        upload.write(Bytes::copy_from_slice(piece)).await?;
    }
    tokio::time::timeout(2 * WAIT, upload.finish())
        .await
        .expect("an upload ends")
}

pub fn enqueue(id: RequestId, file: BodyFile) -> Command {
    Command::Enqueue(Enqueue {
        id,
        function: FunctionId::new("demo", "f"),
        request: PayloadHead::new("POST", "/", &[]).with_body(&QueuedBody::File(file)),
        position: LogPosition::default(),
        body_file: Some(file),
        client: ClientId::Gateway,
    })
}

pub fn budget(slots: u32) -> Command {
    Command::Configure {
        function: FunctionId::new("demo", "f"),
        slots,
        policy: Policy {
            timeout_ms: 5000,
            retry_delays_ms: Vec::new(),
            retry_statuses: Vec::new(),
            ..Policy::default()
        },
    }
}

pub async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let end = slimfaas_platform::clock::now() + WAIT;
    while !done() {
        assert!(
            slimfaas_platform::clock::now() < end,
            "timed out waiting until {what}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
