//! Functions as Deployments and StatefulSets of a Kubernetes cluster.
//!
//! `watches` watches the API server. `workload`, `pod` and `serving` extract facts from its
//! objects, `index` combines them, and `worker` writes the registry and probes starting pods
//! (`readiness`). Nothing here is on a request's path: while the API server is unavailable, the
//! last known state stays in use. `failure` explains failed starts. `port` chooses the port that
//! receives calls, from a pod and its `services`, and `switches` lets these wake functions.
//! `resizer` releases the `requests` of frozen pods. [`remote`] and [`check`] serve the command
//! line.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod autoscalers;
pub mod check;
mod events;
mod failure;
mod index;
mod jobs;
mod lease;
pub mod node;
mod own_pod;
mod peer_key;
mod pod;
mod port;
mod rbac;
mod readiness;
pub mod remote;
mod requests;
mod resizer;
mod scale;
mod services;
mod serving;
mod slice;
mod store_record;
mod switches;
mod watches;
mod worker;
mod workload;

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use kube::Client;
use parking_lot::{Mutex, MutexGuard};
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_ebpf::contract::NameDigest;
use slimfaas_model::caller::Caller;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::peer::{DesiredNodes, Peer, StoreRecord};
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::logs::{LogError, LogStream, ReplicaLog};
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, ScaleError, Scaling};
use slimfaas_peer::key::Keys;
use slimfaas_platform::clock;
use slimfaas_registry::{CallerIndex, IdentityIndex, Registry};
use tokio::sync::watch;

use self::events::{EventQueue, EventSender};
use self::index::Index;
use self::jobs::KubeJobs;
pub use self::own_pod::OwnPod;
use self::pod::PodOwner;
use self::rbac::MissingPermissions;
use self::switches::SwitchInbox;
use self::workload::Workload;

/// The API server's UID of an object; never reused.
type Uid = Arc<str>;

/// Configuration of a [`KubeOrchestrator`].
pub struct KubeOptions {
    /// The gateway's own namespace, which contains its Lease.
    pub namespace: String,
    /// Further namespaces whose functions are served.
    pub other_namespaces: Vec<String>,
    /// Templates of the URLs at which a function's pod is reached.
    pub templates: UrlTemplates,
    /// Name of this gateway's pod.
    pub pod_name: String,
    /// TCP port on which gateways accept connections from peers.
    pub peer_port: u16,
    /// The gateways create and share the peer key themselves.
    pub shares_key: bool,
    /// Ports for the Services of functions; `None` if no Service may lead to the gateways.
    pub service_ports: Option<RangeInclusive<u16>>,
    /// Percentage of their requests that frozen pods may release; 0 if the gateways may not resize
    /// pods.
    pub release_percent: u8,
}

/// The functions of the watched namespaces. No watch starts before [`KubeOrchestrator::run`].
pub struct KubeOrchestrator {
    client: Client,
    options: KubeOptions,
    registry: Arc<Registry>,
    index: Mutex<Index>,
    event_sender: EventSender,
    event_queue: Mutex<Option<EventQueue>>,
    /// The gateway's own workload, once its pod was found.
    own_workload: Mutex<Option<PodOwner>>,
    dependencies: watch::Sender<u64>,
    peers: watch::Sender<Arc<[Peer]>>,
    desired: watch::Sender<DesiredNodes>,
    led_store: watch::Sender<Option<StoreRecord>>,
    listed: watch::Sender<bool>,
    leads: watch::Sender<bool>,
    alone: watch::Sender<bool>,
    peer_keys: watch::Sender<Arc<Keys>>,
    permissions: MissingPermissions,
    jobs: KubeJobs,
    switches: SwitchInbox,
}

/// The Kubernetes client could not be configured.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot configure the Kubernetes client (in a pod, check its service account; elsewhere, check KUBECONFIG; without a \
     cluster, use `slimfaas local up`): {0}"
)]
pub struct ConnectError(#[source] Box<dyn std::error::Error + Send + Sync>);

impl KubeOrchestrator {
    /// Finds the API server by the pod's service account or a kubeconfig; sends no request yet.
    ///
    /// # Errors
    /// Fails if neither provides a valid client configuration.
    pub async fn connect(
        options: KubeOptions,
        registry: Arc<Registry>,
    ) -> Result<Arc<Self>, ConnectError> {
        let client = Client::try_default()
            .await
            .map_err(|error| ConnectError(error.into()))?;
        let (event_sender, event_queue) = events::channel();
        Ok(Arc::new(Self {
            client,
            registry,
            index: Mutex::new(Index::new(
                options.templates.clone(),
                options.release_percent,
            )),
            event_sender,
            event_queue: Mutex::new(Some(event_queue)),
            own_workload: Mutex::default(),
            dependencies: watch::Sender::new(0),
            peers: watch::Sender::new(Arc::new([])),
            desired: watch::Sender::default(),
            led_store: watch::Sender::default(),
            listed: watch::Sender::new(false),
            leads: watch::Sender::new(false),
            alone: watch::Sender::new(true),
            peer_keys: watch::Sender::default(),
            permissions: MissingPermissions::default(),
            jobs: KubeJobs::new(),
            switches: SwitchInbox::default(),
            options,
        }))
    }

    /// Reads the spec of the gateway's pod, which stores in `dir`. Returns `None` if there is no
    /// such pod, or the API server does not provide it within 10 seconds.
    pub async fn read_own_pod(&self, dir: &Path) -> Option<OwnPod> {
        let pod = own_pod::read(
            self.client.clone(),
            &self.options.namespace,
            &self.options.pod_name,
            dir,
        )
        .await?;
        self.desired
            .send_modify(|desired| desired.are_ephemeral = pod.is_ephemeral);
        Some(pod)
    }

    /// Returns the sender for the store that this gateway leads, which is then recorded in a Lease.
    pub fn led_store(&self) -> watch::Sender<Option<StoreRecord>> {
        self.led_store.clone()
    }

    /// Subscribes to a counter that changes whenever the result of `dependency_ready` may have
    /// changed.
    pub fn dependency_changes(&self) -> watch::Receiver<u64> {
        self.dependencies.subscribe()
    }

    /// Subscribes to the peers: the other pods of the gateway's own workload.
    pub fn peers(&self) -> watch::Receiver<Arc<[Peer]>> {
        self.peers.subscribe()
    }

    /// Subscribes to the set of gateways that the gateway's own workload requests.
    pub fn desired(&self) -> watch::Receiver<DesiredNodes> {
        self.desired.subscribe()
    }

    /// Subscribes to the shared keys of the peer port, which are empty until the API server has
    /// responded.
    pub fn peer_keys(&self) -> watch::Receiver<Arc<Keys>> {
        self.peer_keys.subscribe()
    }

    /// Subscribes to whether the initial list of pods is complete; until then the peers are
    /// unknown.
    pub fn is_listed(&self) -> watch::Receiver<bool> {
        self.listed.subscribe()
    }

    /// Subscribes to whether this gateway holds the leader Lease.
    pub fn leads(&self) -> watch::Receiver<bool> {
        self.leads.subscribe()
    }

    /// Subscribes to whether this gateway has no peers.
    pub fn is_alone(&self) -> watch::Receiver<bool> {
        self.alone.subscribe()
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    fn own_workload(&self) -> MutexGuard<'_, Option<PodOwner>> {
        self.own_workload.lock()
    }
}

impl Orchestrator for KubeOrchestrator {
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(self.patch_scale(scaling))
    }

    /// Any Deployment or StatefulSet in the function's namespace is ready when one of its pods is.
    fn dependency_ready(&self, function: &FunctionId, name: &Dependency) -> Option<bool> {
        match name {
            Dependency::Workload(name) => self
                .index()
                .dependency_ready(&FunctionId::new(&function.namespace, name)),
            Dependency::Process(_) => None,
        }
    }

    fn start_failure(&self, workload: &FunctionId) -> Option<StartFailure> {
        self.index()
            .start_failure(workload, clock::utc().timestamp())
    }

    fn replicas_manager(&self, function: &FunctionId, replicas: u32) -> Option<Arc<str>> {
        let index = self.index();
        let workload = index.function_workload(function)?;
        workload
            .replicas_manager
            .clone()
            .filter(|_| workload.replicas_requested == replicas)
    }

    fn logs<'a>(
        &'a self,
        function: &'a FunctionId,
        wanted: &'a ReplicaLog,
    ) -> OrchestratorFuture<'a, Result<LogStream, LogError>> {
        Box::pin(self.open_replica_log(function, wanted))
    }

    fn supports_guards(&self) -> bool {
        true
    }

    fn report_protection(&self, function: &FunctionId, is_guarded: bool, text: &str) {
        let workload = self
            .index()
            .function_workload(function)
            .map(Workload::reference);
        if let Some(about) = workload {
            self.event_sender.protection(about, is_guarded, text);
        }
    }

    fn report_attention(&self, function: &FunctionId, text: &str) {
        let workload = self
            .index()
            .function_workload(function)
            .map(Workload::reference);
        if let Some(about) = workload {
            self.event_sender.attention(about, text);
        }
    }
}

impl KubeOrchestrator {
    fn caller_of(&self, peer: SocketAddr) -> Caller {
        let own = self.own_workload().clone();
        self.index()
            .caller(peer.ip().to_canonical(), own.as_ref())
            .unwrap_or(Caller::Outside)
    }
}

/// Identifies callers by the address of their pod, on nodes without an agent. Host-network pods and
/// processes of nodes are outside.
impl CallerIndex for KubeOrchestrator {
    fn identify(
        &self,
        peer: SocketAddr,
        _local: SocketAddr,
    ) -> Pin<Box<dyn Future<Output = Caller> + Send + '_>> {
        Box::pin(std::future::ready(self.caller_of(peer)))
    }

    fn identify_now(&self, peer: SocketAddr) -> Option<Caller> {
        Some(self.caller_of(peer))
    }

    fn leads_to_private_function(&self, address: IpAddr) -> bool {
        self.index().leads_to_private_function(address)
    }
}

/// Identifies callers by the tag that their kernel put into the SYN.
impl IdentityIndex for KubeOrchestrator {
    fn caller(&self, workload: NameDigest) -> Caller {
        let own = self.own_workload().clone();
        self.index()
            .identified(workload, own.as_ref())
            .unwrap_or(Caller::Outside)
    }

    fn node_of(&self, address: IpAddr) -> Option<Arc<str>> {
        self.index().pod_at(address)?.node.clone()
    }
}
