//! The state that the agent has observed from the API server and the node. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use slimfaas_ebpf::contract::{GuardFlags, IdentityEntry, KNOWN_MAX};
use slimfaas_ebpf::identity::{entry_of, namespace_digest};
use slimfaas_kubernetes::node::objects::{
    AgentSecret, AgentWatch, Installation, NodeChange, NodePod,
};
use slimfaas_platform::clock::Instant;

use super::authority::AuthorityCache;
use super::desired::MapContents;
use super::redirects::{ObservedServices, RedirectPlan};
use super::secrets::ObservedSecret;
use super::uninstall::OwnObjects;

/// Maximum number of cached pods, so that their workloads always fit the kernel's map. Tests reach
/// it sooner.
pub(crate) const PODS_MAX: usize = if cfg!(test) { 64 } else { KNOWN_MAX as usize };

/// The inode number of a cgroup directory; never reused.
pub(crate) type CgroupId = u64;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct FoundCgroups {
    pub(crate) root: CgroupId,
    /// The parents of all pods of a kubelet.
    pub(crate) parents: BTreeMap<CgroupId, PathBuf>,
    pub(crate) pods: BTreeMap<Arc<str>, PodCgroup>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodCgroup {
    pub(crate) id: CgroupId,
    pub(crate) path: PathBuf,
}

#[derive(Default)]
pub(crate) struct ObservedState {
    node: Arc<str>,
    /// The pods of all nodes by UID, with the digests of their workloads.
    pods: BTreeMap<Arc<str>, (Box<NodePod>, IdentityEntry)>,
    pods_per_namespace: BTreeMap<Arc<str>, usize>,
    /// UIDs of this node's pods.
    local: BTreeSet<Arc<str>>,
    /// Deleted pods whose cgroups still exist. After a forced deletion, processes keep running and
    /// stay guarded.
    deleted: BTreeSet<Arc<str>>,
    listed: BTreeSet<AgentWatch>,
    /// The watch of pods has failed, and has delivered nothing since.
    pub(crate) is_stale: bool,
    /// Number of pods that were dropped because the cache was full.
    pub(crate) evicted: u64,
    pub(crate) is_kernel_log_enabled: bool,
    pub(crate) found: FoundCgroups,
    pub(crate) authority: AuthorityCache,
    pub(crate) secret: ObservedSecret,
    pub(crate) services: ObservedServices,
    pub(crate) own: OwnObjects,
}

impl ObservedState {
    pub(crate) fn new(node: &str) -> Self {
        Self {
            node: node.into(),
            ..Self::default()
        }
    }

    /// Applies a watch event, and returns whether the policy may have changed.
    pub(crate) fn apply(&mut self, change: NodeChange) -> bool {
        self.is_stale &= !matches!(
            change,
            NodeChange::Pod(_) | NodeChange::Listed(AgentWatch::Pods)
        );
        match change {
            NodeChange::Pod(pod) => return self.put_pod(pod),
            NodeChange::Installation(uid, installation) => self.authority.put(uid, installation),
            NodeChange::Secret(uid, secret) => self.secret.put(uid, secret),
            NodeChange::Service(uid, service) => {
                self.services.put_service(uid, *service);
                return false;
            }
            // Only a new namespace needs access reviews.
            NodeChange::Slice(uid, slice) => return self.services.put_slice(uid, *slice),
            NodeChange::Gone(AgentWatch::Services | AgentWatch::Slices, uid) => {
                self.services.remove(&uid);
                return false;
            }
            NodeChange::Own {
                watch,
                uid,
                enables_log,
            } => {
                self.own.put(watch, uid);
                if watch == AgentWatch::DaemonSet {
                    self.is_kernel_log_enabled = enables_log;
                }
            }
            NodeChange::Gone(AgentWatch::Pods, uid) => match self.pods.get_mut(&uid) {
                Some((pod, _)) if self.found.pods.contains_key(&uid) => {
                    (pod.is_ready, pod.address, pod.freezable) = (false, None, None);
                    self.deleted.insert(uid);
                }
                _ => self.remove_pod(&uid),
            },
            NodeChange::Gone(AgentWatch::Installations, uid) => self.authority.remove(&uid),
            NodeChange::Gone(AgentWatch::Secret, uid) => self.secret.remove(&uid),
            NodeChange::Gone(watch, uid) => self.own.remove(watch, &uid),
            NodeChange::Listed(watch) => _ = self.listed.insert(watch),
            NodeChange::Failed(watch, _) => self.is_stale |= watch == AgentWatch::Pods,
        }
        true
    }

    fn put_pod(&mut self, pod: Box<NodePod>) -> bool {
        if self
            .pods
            .get(&pod.uid)
            .is_some_and(|(known, _)| *known == pod)
        {
            return false;
        }
        self.remove_pod(&pod.uid);
        if self.pods.len() >= PODS_MAX {
            self.evict();
        }
        if pod.node == self.node {
            self.local.insert(Arc::clone(&pod.uid));
        }
        *self
            .pods_per_namespace
            .entry(Arc::clone(&pod.owner.namespace))
            .or_default() += 1;
        let entry = entry_of(&pod.owner.namespace, &pod.owner.kind, &pod.owner.name);
        self.pods.insert(Arc::clone(&pod.uid), (pod, entry));
        true
    }

    /// Drops a pod of the largest namespace that does not run here, so that a tenant can only
    /// displace its own pods.
    fn evict(&mut self) {
        let largest = self
            .pods_per_namespace
            .iter()
            .max_by_key(|(_, count)| **count)
            .map(|(name, _)| name);
        let victim = self
            .pods()
            .find(|(pod, _)| {
                Some(&pod.owner.namespace) == largest && !self.found.pods.contains_key(&pod.uid)
            })
            .map(|(pod, _)| Arc::clone(&pod.uid));
        if let Some(uid) = victim {
            self.remove_pod(&uid);
            self.evicted += 1;
        }
    }

    fn remove_pod(&mut self, uid: &str) {
        self.local.remove(uid);
        self.deleted.remove(uid);
        let Some((pod, _)) = self.pods.remove(uid) else {
            return;
        };
        match self.pods_per_namespace.get_mut(&pod.owner.namespace) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.pods_per_namespace.remove(&pod.owner.namespace),
        }
    }

    /// Stores the result of a cgroup scan, and returns whether it changed.
    pub(crate) fn set_found(&mut self, found: FoundCgroups) -> bool {
        let ended: Vec<_> = self
            .deleted
            .extract_if(.., |uid| !found.pods.contains_key(uid))
            .collect();
        ended.iter().for_each(|uid| self.remove_pod(uid));
        std::mem::replace(&mut self.found, found) != self.found
    }

    /// Schedules the access reviews that the current pods and installations need, once both are
    /// listed.
    pub(crate) fn track_authority(&mut self, held: &MapContents, now: Instant) {
        if !self.has_listed([AgentWatch::Pods, AgentWatch::Installations]) {
            return;
        }
        let mut needed: BTreeMap<Arc<str>, bool> = self
            .services
            .namespaces()
            .map(|name| (name, false))
            .collect();
        for (pod, _) in self.pods().filter(|(pod, _)| pod.is_function) {
            *needed.entry(Arc::clone(&pod.owner.namespace)).or_default() |= pod.node == self.node;
        }
        let is_guarded = |namespace: &str| {
            let digest = namespace_digest(namespace);
            held.guards
                .values()
                .any(|guard| guard.namespace == digest && !guard.flags.has(GuardFlags::OPEN))
        };
        self.authority.track(&needed, is_guarded, now);
    }

    /// Returns the Secret to write if it is missing or invalid, unless the agents are being
    /// uninstalled.
    pub(crate) fn secret_to_write(&self, random: fn() -> u128) -> Option<AgentSecret> {
        if !self.has_listed([AgentWatch::Secret, AgentWatch::ServiceAccount])
            || self.own.is_any_deleted()
        {
            return None;
        }
        self.secret
            .repair(self.own.uid(AgentWatch::ServiceAccount), random)
    }

    fn has_listed(&self, watches: [AgentWatch; 2]) -> bool {
        watches.iter().all(|watch| self.listed.contains(watch))
    }

    /// Returns the pods of all nodes, with the digests of their workloads.
    pub(crate) fn pods(&self) -> impl Iterator<Item = (&NodePod, IdentityEntry)> {
        self.pods.values().map(|(pod, entry)| (&**pod, *entry))
    }

    /// Plans this node's redirects; see [`ObservedServices::plan`].
    pub(crate) fn plan_redirects(
        &mut self,
        may_use: impl Fn(&str, IpAddr) -> bool,
        now: Instant,
    ) -> RedirectPlan {
        let seed = namespace_digest(&self.node).a as usize;
        // The address of a deleted pod may belong to a new one while its cgroup still exists.
        let pods = self
            .pods
            .iter()
            .filter(|(uid, _)| !self.deleted.contains(*uid))
            .map(|(_, (pod, _))| &**pod);
        self.services.plan(pods, may_use, seed, now)
    }

    /// Returns the pods of this node, with their cgroups once these exist.
    pub(crate) fn local_pods(&self) -> impl Iterator<Item = (&NodePod, Option<&PodCgroup>)> {
        self.local
            .iter()
            .filter_map(|uid| Some((&*self.pods.get(uid)?.0, self.found.pods.get(uid))))
    }

    /// Returns the installation of a gateway. A function that shares the gateways' ServiceAccount
    /// is not one of them.
    pub(crate) fn installation_of(&self, pod: &NodePod) -> Option<Installation> {
        let account = Installation {
            namespace: Arc::clone(&pod.owner.namespace),
            name: Arc::clone(&pod.service_account),
        };
        (!pod.is_function && self.authority.installations().contains_key(&account))
            .then_some(account)
    }

    /// Returns the parent cgroups of this node's pods. Others belong to nodes that share the
    /// kernel.
    pub(crate) fn own_parents(&self) -> BTreeMap<CgroupId, PathBuf> {
        let mut parents = self.found.parents.clone();
        if parents.len() > 1 {
            parents.retain(|_, parent| {
                self.local_pods()
                    .filter_map(|(_, cgroup)| cgroup)
                    .any(|cgroup| cgroup.path.starts_with(&*parent))
            });
        }
        parents
    }

    /// Counts the pods whose cgroup was not found: it is about to be created, or the pod runs under
    /// another kernel.
    pub(crate) fn awaited(&self) -> usize {
        self.local_pods()
            .filter(|(pod, cgroup)| cgroup.is_none() && pod.mirror_of.is_none())
            .count()
    }

    /// Describes the inputs that a complete policy still lacks.
    pub(crate) fn pending(&self) -> Vec<&'static str> {
        let inputs = [
            (self.listed.contains(&AgentWatch::Pods), "the list of pods"),
            (
                self.listed.contains(&AgentWatch::Installations),
                "the list of the gateways' ServiceAccounts",
            ),
            (self.authority.is_settled(), "SubjectAccessReviews"),
            (self.secret.keyring.is_some(), "the Secret slimfaas-agent"),
            (
                !self.found.parents.is_empty(),
                "the cgroup of the kubelet's pods",
            ),
        ];
        inputs
            .into_iter()
            .filter(|(is_present, _)| !is_present)
            .map(|(_, what)| what)
            .collect()
    }
}
