//! The state that the tasks of this crate share, and the channels by which the gateway follows it.

pub(crate) mod switch_inbox;

use std::collections::BTreeSet;
use std::error::Error;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use slimfaas_config::namespace_label::NamespaceLabel;
use slimfaas_config::namespace_policy::NamespacePolicy;
use slimfaas_config::policy_kinds::PluginPolicyKind;
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_kube_objects::client;
use slimfaas_kube_objects::client::{ApiClients, ConnectError, RequestError};
use slimfaas_kube_objects::namespaces::NamespaceSelection;
use slimfaas_kube_objects::object::PodOwner;
use slimfaas_kube_objects::rbac::{MissingPermissions, is_missing_permission};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::{CustomKind, FunctionId};
use slimfaas_model::net::peer::{DesiredNodes, Peer, StoreRecord};
use slimfaas_model::plan::{AgentSupport, ServiceSupport};
use slimfaas_orchestrator::DeletedNamespace;
use slimfaas_platform::clock::Instant;
use slimfaas_registry::Registry;
use slimfaas_registry::listing::Listing;
use tokio::sync::{broadcast, watch};

use self::switch_inbox::SwitchInbox;
use crate::consent::NamespaceConsent;
use crate::events::EventQueue;
use crate::failed_writes::FailedWrites;
use crate::gateways::own_pod;
use crate::gateways::own_pod::OwnPod;
use crate::gateways::secrets::{GatewaySecret, SharedSecret};
use crate::index::Index;
use crate::index::gateways::PlanEnvironment;
use crate::index::pods::PodAddresses;
use crate::intake::FactIntake;
use crate::jobs::KubeJobs;
use crate::record_store::RecordStore;
use crate::trial::Connect;

/// The Lease's name where the gateway is not run by a workload.
const LEASE: &str = "slimfaas";

/// Deletions of namespaces that may wait for their subscriber. Older ones are dropped.
const DELETIONS_MAX: usize = 1024;

/// Configuration of a [`KubeOrchestrator`].
pub struct KubeOptions {
    /// The gateway's own namespace, which contains its Lease.
    pub namespace: String,
    /// The label by which further namespaces join at run time.
    pub namespace_label: Option<NamespaceLabel>,
    /// The policy that makes groups of further namespaces.
    pub namespace_policy: Option<NamespacePolicy>,
    /// Custom resources that can be functions or members.
    pub workload_kinds: Vec<CustomKind>,
    /// Kinds of network policies that the gateway notices, and cannot read.
    pub policy_kinds: &'static [PluginPolicyKind],
    /// Opens and closes a trial connection to a pod: [`connect_by_tcp`](crate::connect_by_tcp),
    /// except in a simulation.
    pub connect: Connect,
    /// Templates of the URLs at which a function's pod is reached.
    pub templates: UrlTemplates,
    /// Name of this gateway's pod.
    pub pod_name: String,
    /// TCP port on which gateways accept connections from peers.
    pub peer_port: u16,
    /// Ports for the Services of functions; `None` if no Service may lead to the gateways.
    pub service_ports: Option<RangeInclusive<u16>>,
    /// Percentage of their requests that frozen pods may release; 0 if the gateways may not resize
    /// pods.
    pub release_percent: u8,
    /// Names of the jobs that the options define, in the gateway's own namespace.
    pub configured_jobs: Vec<String>,
    /// Memory for the watched objects in bytes, from which the budgets of namespaces follow.
    pub memory_limit: Option<u64>,
}

impl KubeOptions {
    /// Returns the inputs of plans that apply until the gateways and the agents are known.
    fn initial_environment(&self) -> PlanEnvironment {
        let services = match self.service_ports {
            Some(_) => ServiceSupport::Available,
            None => ServiceSupport::Disabled,
        };

        PlanEnvironment {
            agents: AgentSupport::NotReporting,
            services,
            is_ipv6: false,
            is_dual_stack: false,
            release_percent: self.release_percent,
        }
    }
}

/// The functions of the watched namespaces. No watch starts before [`KubeOrchestrator::run`].
pub struct KubeOrchestrator {
    pub(crate) clients: ApiClients,
    pub(crate) options: KubeOptions,
    pub(crate) namespaces: NamespaceSelection,
    pub(crate) registry: Arc<Registry>,
    pub(crate) permissions: MissingPermissions,
    /// Number of failed lists and watches of pods and built-in workloads.
    pub(crate) watch_failures: Arc<AtomicU64>,
    pub(crate) events: EventQueue,
    pub(crate) failed_writes: Arc<FailedWrites>,
    pub(crate) jobs: KubeJobs,
    pub(crate) switches: SwitchInbox,
    pub(crate) records: Arc<RecordStore>,
    /// Number of writes by the `status` reconciler.
    pub(crate) status_writes: Arc<AtomicU64>,
    pub(crate) intake: Arc<FactIntake>,
    /// Plans are resolved under the read lock, so that no connection waits for one.
    index: RwLock<Index>,
    /// The part of the index that can be read without its lock.
    pub(crate) pod_addresses: Arc<PodAddresses>,
    /// The workload that runs the gateways, once this gateway's pod was found.
    pub(crate) gateway_workload: OnceLock<PodOwner>,
    /// Notified when the CustomResourceDefinition of one of the options' `policy_kinds` changes.
    pub(crate) policy_definitions: watch::Sender<()>,
    /// End of the latest known term of any leader; `None` before the election.
    pub(crate) lease_expiry: watch::Sender<Option<Instant>>,

    // The worker takes these when it starts their tasks.
    pub(crate) shared_secrets: Mutex<Vec<SharedSecret>>,

    // The methods that subscribe to these channels describe them.
    pub(crate) dependency_generation: watch::Sender<u64>,
    pub(crate) peers: watch::Sender<Arc<[Peer]>>,
    pub(crate) desired: watch::Sender<DesiredNodes>,
    pub(crate) led_store: watch::Sender<Option<StoreRecord>>,
    pub(crate) is_synced: watch::Sender<bool>,
    pub(crate) is_leader: watch::Sender<bool>,
    pub(crate) is_only_gateway: watch::Sender<bool>,
    pub(crate) is_view_stale: watch::Sender<bool>,
    pub(crate) deleted_namespaces: broadcast::Sender<DeletedNamespace>,
}

impl KubeOrchestrator {
    /// Finds the API server by the pod's service account or a kubeconfig; sends no request yet.
    ///
    /// # Errors
    /// Fails if neither provides a valid client configuration.
    pub async fn connect(
        options: KubeOptions,
        registry: Arc<Registry>,
    ) -> Result<Arc<Self>, ConnectError> {
        Ok(Self::new(ApiClients::connect().await?, options, registry))
    }

    /// Creates an orchestrator that reaches the API server through `clients`.
    pub fn new(clients: ApiClients, options: KubeOptions, registry: Arc<Registry>) -> Arc<Self> {
        let namespaces = NamespaceSelection {
            own: options.namespace.as_str().into(),
            label: options.namespace_label.clone(),
            policy: options.namespace_policy.clone(),
        };
        let intake = FactIntake::new(&namespaces, options.memory_limit);
        let mut index = Index::new(options.templates.clone(), options.initial_environment());
        index.defers_parsing = true;
        index.set_served(BTreeSet::new(), Listing::Nothing);
        registry.set_listing(Listing::Nothing);

        Arc::new(Self {
            clients,
            jobs: KubeJobs::new(&namespaces.own),
            namespaces,
            options,
            registry,
            permissions: MissingPermissions::default(),
            watch_failures: Arc::default(),
            events: EventQueue::default(),
            failed_writes: Arc::default(),
            switches: SwitchInbox::default(),
            records: Arc::default(),
            status_writes: Arc::default(),
            intake,
            pod_addresses: Arc::clone(&index.pods.by_ip),
            index: RwLock::new(index),
            gateway_workload: OnceLock::new(),
            policy_definitions: watch::Sender::new(()),
            lease_expiry: watch::Sender::new(None),

            // The worker takes these when it starts their tasks.
            shared_secrets: Mutex::default(),

            // Channels that publish the state of the cluster.
            dependency_generation: watch::Sender::new(0),
            peers: watch::Sender::new(Arc::new([])),
            desired: watch::Sender::default(),
            led_store: watch::Sender::default(),
            is_synced: watch::Sender::new(false),
            is_leader: watch::Sender::new(false),
            // Matches the empty list of `peers`.
            is_only_gateway: watch::Sender::new(true),
            is_view_stale: watch::Sender::new(false),
            deleted_namespaces: broadcast::Sender::new(DELETIONS_MAX),
        })
    }

    /// Reads the spec of the gateway's pod, which stores in `dir`. Returns `None` if there is no
    /// such pod, or the API server does not provide it within 10 seconds.
    pub async fn read_own_pod(&self, dir: &Path) -> Option<OwnPod> {
        let pod = own_pod::read(
            self.clients.background.clone(),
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
        self.dependency_generation.subscribe()
    }

    /// Subscribes to the peers: the other pods of the gateway's own workload.
    pub fn peers(&self) -> watch::Receiver<Arc<[Peer]>> {
        self.peers.subscribe()
    }

    /// Subscribes to the set of gateways that the gateway's own workload requests.
    pub fn desired(&self) -> watch::Receiver<DesiredNodes> {
        self.desired.subscribe()
    }

    /// Subscribes to the value of a Secret, which gets the text of `generate` if it does not exist.
    /// The value has its default until the API server has responded. Call this before
    /// [`Self::run`].
    pub fn share_secret<V, E>(
        &self,
        secret: GatewaySecret,
        generate: fn() -> String,
        parse: fn(&str) -> Result<V, E>,
    ) -> watch::Receiver<Arc<V>>
    where
        V: Default + PartialEq + Send + Sync + 'static,
        E: Error + Send + Sync + 'static,
    {
        let (sender, receiver) = watch::channel(Arc::default());
        let shared = SharedSecret::new(secret, generate, parse, sender);
        self.shared_secrets.lock().push(shared);
        receiver
    }

    /// Subscribes to whether the initial list of pods is complete; until then the peers are
    /// unknown.
    pub fn is_listed(&self) -> watch::Receiver<bool> {
        self.is_synced.subscribe()
    }

    /// Subscribes to whether this gateway holds the leader Lease.
    pub fn leads(&self) -> watch::Receiver<bool> {
        self.is_leader.subscribe()
    }

    /// Subscribes to whether this gateway has no peers.
    pub fn is_alone(&self) -> watch::Receiver<bool> {
        self.is_only_gateway.subscribe()
    }

    /// Subscribes to whether this gateway has lost contact with the API server.
    pub fn is_view_stale(&self) -> watch::Receiver<bool> {
        self.is_view_stale.subscribe()
    }

    pub(crate) fn index(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read()
    }

    pub(crate) fn index_mut(&self) -> RwLockWriteGuard<'_, Index> {
        self.index.write()
    }

    pub(crate) fn is_leader(&self) -> bool {
        *self.is_leader.borrow()
    }

    /// Returns the name of the leader's Lease.
    pub(crate) fn lease_name(&self) -> &str {
        self.gateway_workload
            .get()
            .map_or(LEASE, |workload| &workload.name)
    }

    /// Returns the subject of Events about a function.
    pub(crate) fn reference_to(&self, function: &FunctionId) -> Option<ObjectReference> {
        self.index()
            .workloads
            .function_workload(function)
            .map(Workload::reference)
    }

    /// Sends a request with a timeout, and logs missing permissions.
    pub(crate) async fn request<T, E: Into<RequestError>>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, RequestError> {
        let response = client::with_timeout(request).await;
        if let Err(error) = &response {
            self.permissions.report_if_request_denied(error);
        }
        response
    }

    /// Returns the remedy if a request has failed because `namespace` has not given `consent`.
    /// Otherwise it reports a missing permission, like [`Self::request`].
    pub(crate) fn missing_consent(
        &self,
        consent: NamespaceConsent,
        namespace: &str,
        error: &RequestError,
    ) -> Option<String> {
        // The gateway's own namespace has a Role with these permissions.
        if is_missing_permission(error) && !self.namespaces.is_own(namespace) {
            return Some(consent.remedy(namespace, &self.options.namespace));
        }

        self.permissions.report_if_request_denied(error);
        None
    }
}
