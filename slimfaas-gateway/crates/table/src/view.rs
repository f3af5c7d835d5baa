//! An immutable reading of all functions, and what it consists of.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use http::HeaderValue;
pub use slimfaas_model::address::Address;
use slimfaas_model::autoscaler::Autoscaler;
use slimfaas_model::freeze::FrozenPods;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{FunctionSpec, UpstreamProtocol};
use slimfaas_runtime::clock::{self, Tick};

use crate::activity::Live;
use crate::places::Permits;
use crate::turns::Turns;

/// A change copies one shard and the list of shards, so its cost hardly depends on the number of functions.
const SHARDS: usize = 256;

/// All functions at one moment. A request reads it once, so every stage sees the same cluster.
pub struct View {
    own_namespace: Arc<str>,
    /// By the hash of the function's id.
    shards: Vec<Arc<Shard>>,
    /// In the order of their ids, once a reader has asked for it.
    sorted: OnceLock<Vec<Arc<Function>>>,
}

/// Functions with the hashes of their ids.
type Shard = Vec<(u64, Arc<Function>)>;

impl View {
    pub(crate) fn new(own_namespace: &str) -> Self {
        Self { own_namespace: own_namespace.into(), shards: vec![Arc::default(); SHARDS], sorted: OnceLock::new() }
    }

    /// This view after some functions were inserted or replaced, and then others removed.
    pub(crate) fn with(&self, functions: Vec<Arc<Function>>, removed: &[FunctionId]) -> Self {
        let mut shards = self.shards.clone();
        for function in functions {
            let hash = hash(&function.id.namespace, &function.id.name);
            let shard = Arc::make_mut(&mut shards[shard_of(hash)]);
            match shard.iter_mut().find(|(_, known)| known.id == function.id) {
                Some((_, known)) => *known = function,
                None => shard.push((hash, function)),
            }
        }
        for id in removed {
            let shard = &mut shards[shard_of(hash(&id.namespace, &id.name))];
            Arc::make_mut(shard).retain(|(_, function)| function.id != *id);
        }
        Self { own_namespace: Arc::clone(&self.own_namespace), shards, sorted: OnceLock::new() }
    }

    /// The function that the text after `/function/` names, exact and case sensitive: `name` in the gateway's own
    /// namespace, `name.namespace` in any. A function called `a.b` of the own namespace hides `a` of namespace `b`.
    pub fn route(&self, name: &str) -> Option<&Arc<Function>> {
        self.find(&self.own_namespace, name).or_else(|| {
            // Names may contain dots, namespaces may not.
            let (name, namespace) = name.rsplit_once('.')?;
            self.find(namespace, name)
        })
    }

    /// The name by which [`Self::route`] finds the function.
    pub fn name_of(&self, id: &FunctionId) -> String {
        if id.namespace == self.own_namespace { id.name.to_string() } else { format!("{}.{}", id.name, id.namespace) }
    }

    pub fn function(&self, id: &FunctionId) -> Option<&Arc<Function>> {
        self.find(&id.namespace, &id.name)
    }

    fn find(&self, namespace: &str, name: &str) -> Option<&Arc<Function>> {
        let wanted = hash(namespace, name);
        let is_wanted = |(hash, function): &&(u64, Arc<Function>)| {
            *hash == wanted && *function.id.name == *name && *function.id.namespace == *namespace
        };
        self.shards[shard_of(wanted)].iter().find(is_wanted).map(|(_, function)| function)
    }

    /// In no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Function>> {
        self.shards.iter().flat_map(|shard| shard.iter()).map(|(_, function)| function)
    }

    /// In the order of their ids. The first call on a view sorts all functions; use [`Self::iter`] where changes are
    /// frequent.
    pub fn functions(&self) -> &[Arc<Function>] {
        self.sorted.get_or_init(|| {
            let mut functions: Vec<_> = self.iter().cloned().collect();
            functions.sort_unstable_by(|one, other| one.id.cmp(&other.id));
            functions
        })
    }
}

fn hash(namespace: &str, name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (namespace, name).hash(&mut hasher);
    hasher.finish()
}

fn shard_of(hash: u64) -> usize {
    usize::try_from(hash % SHARDS as u64).expect("less than the number of shards")
}

/// A function at one moment.
pub struct Function {
    pub id: FunctionId,
    pub kind: WorkloadKind,
    pub spec: Arc<FunctionSpec>,
    pub problems: Arc<[Problem]>,
    /// Of the container that serves; locally the command.
    pub image: Option<Arc<str>>,
    pub replicas_requested: u32,
    /// Another program that sets the replicas too.
    pub autoscaler: Option<Arc<Autoscaler>>,
    pub pods: Vec<Pod>,
    /// Of the ready pods: requests may be sent to them.
    pub endpoints: Arc<[Arc<Endpoint>]>,
    /// Counters that live as long as the function, across views.
    pub live: Arc<Live>,
}

impl Function {
    pub fn replicas_ready(&self) -> u32 {
        u32::try_from(self.endpoints.len()).unwrap_or(u32::MAX)
    }

    pub fn frozen_pods(&self) -> FrozenPods {
        self.live.freezing.read(&self.pods, Tick::of(clock::now()))
    }
}

/// A pod of a function; in a local cluster, a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub name: Arc<str>,
    /// Where the pod serves, once known.
    pub address: Option<Address>,
    /// Prefix of request paths, from the URL template: starts with a slash, does not end with one.
    pub base_path: Option<Arc<str>>,
    pub state: PodState,
    /// Why it has failed or waits, in the cluster's words.
    pub message: Option<Arc<str>>,
}

impl Pod {
    pub fn is_ready(&self) -> bool {
        self.state == PodState::Ready
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodState {
    /// Not started yet, with the reason where it is known (`Unschedulable`, `PortRangeExhausted`).
    Pending(Option<String>),
    /// Started, not ready.
    Starting,
    Ready,
    /// Receives no new requests, and finishes running ones.
    Terminating,
    /// Waiting or ended with this reason (`CrashLoopBackOff`).
    Failed(String),
}

impl PodState {
    /// Text of the original's status stream (reference §1.12).
    pub fn as_str(&self) -> &str {
        match self {
            Self::Ready => "Running",
            Self::Starting => "Starting",
            Self::Terminating => "Terminating",
            Self::Pending(None) => "Pending",
            Self::Pending(Some(reason)) | Self::Failed(reason) => reason,
        }
    }
}

/// The address of a ready pod, with the number of requests in flight to it from this process.
#[derive(Debug)]
pub struct Endpoint {
    /// Never used again in this process: connection pools are keyed by it.
    pub id: u64,
    pub pod: Arc<str>,
    pub address: Address,
    /// Prefix of request paths: starts with a slash, does not end with one.
    pub base_path: Option<Arc<str>>,
    pub protocol: UpstreamProtocol,
    /// The `Host` header of requests to it.
    pub authority: HeaderValue,
    /// Requests that hold a slot; only `proxy::slot` changes it.
    pub in_flight: AtomicU32,
    /// Of the limit on parallel calls to a pod.
    pub places: Permits,
    /// For deliveries of events.
    pub turns: Turns,
    /// No longer in the view. Set before a cluster reads `in_flight` to stop the pod, and read after a request has
    /// incremented `in_flight`: both are sequentially consistent, so one of the two always sees the other.
    retired: AtomicBool,
    /// After a failed connect, other endpoints are preferred until this tick.
    avoided_until: AtomicU64,
}

impl Endpoint {
    pub fn new(pod: &Arc<str>, address: Address, base_path: Option<Arc<str>>, protocol: UpstreamProtocol) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let authority = HeaderValue::from_str(&address.to_string())
            .unwrap_or_else(|_not_a_header| HeaderValue::from_static("function"));
        Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            pod: Arc::clone(pod),
            address,
            base_path,
            protocol,
            authority,
            in_flight: AtomicU32::new(0),
            places: Permits::default(),
            turns: Turns::default(),
            retired: AtomicBool::new(false),
            avoided_until: AtomicU64::new(0),
        }
    }

    pub fn in_flight(&self) -> u32 {
        self.in_flight.load(Ordering::SeqCst)
    }

    pub fn is_retired(&self) -> bool {
        self.retired.load(Ordering::SeqCst)
    }

    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::SeqCst);
    }

    /// Prefers other endpoints until `tick`.
    pub fn avoid_until(&self, tick: Tick) {
        self.avoided_until.store(tick.0, Ordering::Relaxed);
    }

    pub fn avoided_until(&self) -> Tick {
        Tick(self.avoided_until.load(Ordering::Relaxed))
    }
}
