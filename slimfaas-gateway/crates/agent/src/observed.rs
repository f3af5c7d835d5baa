//! The state that the agent has observed from the API server and the node. Pure.
//!
//! `pod_cache` has the pods of all nodes, `authority` the namespaces of each installation,
//! `secrets` the keys, and `agent_objects` the objects whose deletion means an uninstall.

pub(crate) mod agent_objects;
pub(crate) mod authority;
pub(crate) mod pod_cache;
pub(crate) mod secrets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use slimfaas_ebpf::contract::{GuardFlags, KNOWN_MAX};
use slimfaas_ebpf::identity::namespace_digest;
use slimfaas_kube_objects::installation::Installation;
use slimfaas_kube_objects::services::slice::ServiceSlice;
use slimfaas_platform::clock::Instant;

use self::agent_objects::AgentObjects;
use self::authority::{AuthorityCache, NeededNamespaces};
use self::pod_cache::{CallerTraits, PodCache};
use self::secrets::ObservedSecret;
use super::desired::MapContents;
use super::limits::ExceededLimits;
use super::redirects::{ObservedServices, RedirectPlan};
use crate::api_server::objects::{
    AgentSecret, AgentWatch, InstallationAccount, NodeChange, NodePod,
};
use crate::limits::AgentLimit;

/// Maximum number of cached pods, so that their workloads always fit the kernel's map. A pod with
/// long names counts as several. Tests reach the limit sooner.
pub(crate) const PODS_MAX: usize = if cfg!(test) { 64 } else { KNOWN_MAX as usize };

/// The inode number of a cgroup directory; never reused.
pub(crate) type CgroupId = u64;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct FoundCgroups {
    pub(crate) root: CgroupId,
    /// The cgroups below which connecting processes are identified.
    pub(crate) branches: BTreeMap<CgroupId, PathBuf>,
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
    pub(crate) pods: PodCache,
    /// UIDs of this node's pods.
    local: BTreeSet<Arc<str>>,
    /// Deleted pods whose cgroups still exist. After a forced deletion, processes keep running and
    /// stay guarded.
    deleted: BTreeSet<Arc<str>>,
    synced_watches: BTreeSet<AgentWatch>,
    /// The watch of this node's pods has failed, and has not listed them again yet.
    pub(crate) is_stale: bool,
    /// Number of pods that were dropped because the cache was full.
    pub(crate) evicted: u64,
    /// The limits that were exceeded since the main loop last took them.
    pub(crate) exceeded: ExceededLimits,
    pub(crate) is_kernel_log_enabled: bool,
    pub(crate) cgroups: FoundCgroups,
    pub(crate) authority: AuthorityCache,
    pub(crate) secret: ObservedSecret,
    pub(crate) services: ObservedServices,
    pub(crate) agent_objects: AgentObjects,
}

/// The part of the policy that must be planned again after an event, although the result may be the
/// same. Each variant includes the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PolicyImpact {
    Unaffected,
    /// The pods of this node and the changed callers. That work is independent of the cluster's
    /// size.
    Node,
    /// The authority of all installations, and their gateways.
    Authority,
}

impl ObservedState {
    pub(crate) fn new(node: &str, agents_namespace: &str) -> Self {
        Self {
            node: node.into(),
            pods: PodCache::new(agents_namespace),
            ..Self::default()
        }
    }

    /// Applies a watch event, and returns the part of the policy that may have changed.
    pub(crate) fn apply(&mut self, change: NodeChange) -> PolicyImpact {
        self.update_staleness(&change);

        let expected_agents = self.pods.expected_agents();
        let impact = self.store(change);

        if self.pods.has_changed_callers() || self.pods.expected_agents() != expected_agents {
            return impact.max(PolicyImpact::Node);
        }
        impact
    }

    fn store(&mut self, change: NodeChange) -> PolicyImpact {
        match change {
            NodeChange::Pod(pod) => self.put_pod(pod),
            NodeChange::Group { namespace, name } => {
                self.set_group(&namespace, name.as_deref());
                PolicyImpact::Authority
            }
            NodeChange::Labels(namespace) => {
                if self.authority.put_labels(namespace) {
                    PolicyImpact::Authority
                } else {
                    PolicyImpact::Unaffected
                }
            }
            NodeChange::Gone(watch, uid) => self.remove(watch, uid),
            NodeChange::Slice(uid, slice) => self.put_slice(uid, *slice),
            NodeChange::Service(uid, service) => {
                let namespace = Arc::clone(&service.namespace);
                if let Some(limit) = self.services.put_service(uid, *service) {
                    self.exceeded.insert(limit, namespace);
                }
                // Services only affect the redirects, which are planned periodically.
                PolicyImpact::Unaffected
            }
            NodeChange::Installation(installation, account) => {
                self.put_installation(installation, account);
                PolicyImpact::Authority
            }
            NodeChange::Secret(uid, secret) => {
                self.secret.put(uid, secret);
                PolicyImpact::Node
            }
            NodeChange::Exceeded(limit, namespace) => {
                self.exceeded.insert(limit, namespace);
                PolicyImpact::Unaffected
            }
            NodeChange::AgentObject {
                watch,
                uid,
                enables_log,
            } => {
                self.agent_objects.put(watch, uid);
                if watch == AgentWatch::DaemonSet {
                    self.is_kernel_log_enabled = enables_log;
                }
                PolicyImpact::Node
            }
            NodeChange::Listed(watch) => {
                self.synced_watches.insert(watch);
                PolicyImpact::Authority
            }
            // `update_staleness` may just have marked the list of pods as stale.
            NodeChange::Failed(..) => PolicyImpact::Node,
        }
    }

    fn update_staleness(&mut self, change: &NodeChange) {
        match change {
            NodeChange::Pod(pod) if pod.node == self.node => self.is_stale = false,
            NodeChange::Listed(AgentWatch::LocalPods) => self.is_stale = false,
            NodeChange::Failed(AgentWatch::LocalPods, _) => self.is_stale = true,
            _ => {}
        }
    }

    fn put_slice(&mut self, uid: Arc<str>, slice: ServiceSlice) -> PolicyImpact {
        let namespace = Arc::clone(&slice.function.namespace);
        // A new slice suggests that a gateway has got its RoleBinding.
        let has_expired =
            !self.services.contains(&uid) && self.authority.expire_denials(&namespace);
        let impact = if !self.authority.tracks(&namespace) || has_expired {
            PolicyImpact::Authority
        } else {
            self.impact_of_operator_ports(&uid, &slice.operator_ports)
        };

        if let Some(limit) = self.services.put_slice(uid, slice) {
            self.exceeded.insert(limit, namespace);
        }
        impact
    }

    fn impact_of_operator_ports(&self, slice_uid: &str, ports: &[u16]) -> PolicyImpact {
        if self.services.operator_ports_in(slice_uid) == ports {
            PolicyImpact::Unaffected
        } else {
            PolicyImpact::Node
        }
    }

    fn put_installation(&mut self, installation: Installation, account: InstallationAccount) {
        let namespace = Arc::clone(&installation.namespace);
        self.pods
            .mark_service_account(&namespace, &installation.name);

        if let Some(limit) = self.authority.put(installation, account) {
            self.exceeded.insert(limit, namespace);
        }
    }

    fn set_group(&mut self, namespace: &str, name: Option<&str>) {
        let pods = self.pods.in_namespace(namespace);
        let inheriting: Vec<_> = pods.filter(|pod| pod.inherits_group).cloned().collect();

        for mut pod in inheriting {
            pod.inherit_group(name);
            self.pods.put(Box::new(pod));
        }
    }

    /// Applies a deletion.
    fn remove(&mut self, watch: AgentWatch, uid: Arc<str>) -> PolicyImpact {
        match watch {
            AgentWatch::Services | AgentWatch::Slices => {
                let impact = self.impact_of_operator_ports(&uid, &[]);
                self.services.remove(&uid);
                impact
            }
            // The effects arrive as changes of the namespaces.
            AgentWatch::NamespacePolicies => PolicyImpact::Unaffected,
            // The end of its group arrives as `NodeChange::Group`.
            AgentWatch::AllNamespaces => {
                self.authority.remove_namespace(&uid);
                PolicyImpact::Authority
            }
            AgentWatch::LocalPods | AgentWatch::RemotePods => self.mark_deleted(uid),
            AgentWatch::Installations => {
                if let Some(Installation { namespace, name }) = self.authority.remove(&uid) {
                    self.pods.mark_service_account(&namespace, &name);
                }
                PolicyImpact::Authority
            }
            AgentWatch::Secret => {
                self.secret.remove(&uid);
                PolicyImpact::Node
            }
            AgentWatch::DaemonSet | AgentWatch::ServiceAccount | AgentWatch::Namespace => {
                self.agent_objects.remove(watch, &uid);
                PolicyImpact::Node
            }
        }
    }

    /// Returns the impact of a pod's arrival or departure, apart from that as a caller.
    fn impact_of(&self, pod: &NodePod) -> PolicyImpact {
        let namespace = &pod.owner.namespace;
        let is_local = pod.node == self.node;
        let is_tracked = if is_local {
            self.authority.tracks_as_local(namespace)
        } else {
            self.authority.tracks(namespace)
        };

        let needs_review = if pod.is_managed() {
            !is_tracked
        } else {
            is_local && !self.authority.tracks(namespace) && self.may_join_group(pod)
        };

        if self.installation_of(pod).is_some() || needs_review {
            PolicyImpact::Authority
        } else if is_local || self.pods.is_agent(namespace, &pod.service_account) {
            PolicyImpact::Node
        } else {
            PolicyImpact::Unaffected
        }
    }

    /// Returns whether an annotation of its Namespace would make a pod a member, provided that the
    /// installation that declares the namespace has authority there.
    fn may_join_group(&self, pod: &NodePod) -> bool {
        pod.inherits_group && self.authority.is_declared(&pod.owner.namespace)
    }

    /// Returns the cgroups of the local pods that can join a group in a served namespace.
    ///
    /// A namespace counts until its first review, or a restarted agent would miss the sessions that
    /// begin meanwhile.
    pub(crate) fn group_candidates(&self) -> impl Iterator<Item = &PodCgroup> {
        self.local_pods()
            .filter(|(pod, _)| pod.inherits_group)
            .filter(|(pod, _)| self.authority.may_be_served(&pod.owner.namespace))
            .filter_map(|(_, cgroup)| cgroup)
    }

    /// Removes a pod, or keeps it for its guard while its cgroup exists.
    fn mark_deleted(&mut self, uid: Arc<str>) -> PolicyImpact {
        let Some(pod) = self.pods.get(&uid) else {
            return PolicyImpact::Unaffected;
        };
        let impact = self.impact_of(pod);

        if self.cgroups.pods.contains_key(&uid) {
            let tombstone = NodePod {
                is_ready: false,
                address: None,
                freezable: None,
                ..pod.clone()
            };
            self.pods.put(Box::new(tombstone));
            self.deleted.insert(uid);
        } else {
            self.remove_pod(&uid);
        }
        impact
    }

    /// Adds or replaces a pod.
    fn put_pod(&mut self, pod: Box<NodePod>) -> PolicyImpact {
        let former_impact = match self.pods.get(&pod.uid) {
            Some(former) if *former == *pod => return PolicyImpact::Unaffected,
            Some(former) => self.impact_of(former),
            None => PolicyImpact::Unaffected,
        };
        let mut impact = self.impact_of(&pod).max(former_impact);
        while self.pods.slots_with(&pod) > PODS_MAX
            && let Some(eviction_impact) = self.evict()
        {
            impact = impact.max(eviction_impact);
        }

        // An outdated denial would leave the pod open.
        let needs_new_guard =
            asks_for_guard(&pod) && !self.pods.get(&pod.uid).is_some_and(asks_for_guard);
        if pod.node == self.node
            && needs_new_guard
            && self.authority.expire_denials(&pod.owner.namespace)
        {
            impact = PolicyImpact::Authority;
        }

        self.deleted.remove(&pod.uid);
        if pod.node == self.node {
            self.local.insert(Arc::clone(&pod.uid));
        }
        self.pods.put(pod);
        impact
    }

    /// Drops a pod of the largest namespace that does not run here, so that a tenant can only
    /// displace its own pods.
    fn evict(&mut self) -> Option<PolicyImpact> {
        let namespace = Arc::clone(self.pods.largest_namespace()?);
        let uid = self
            .pods
            .in_namespace(&namespace)
            .find(|pod| !self.cgroups.pods.contains_key(&pod.uid))
            .map(|pod| Arc::clone(&pod.uid))?;

        self.evicted += 1;
        self.exceeded.insert(AgentLimit::Pods, namespace);
        Some(self.mark_deleted(uid))
    }

    fn remove_pod(&mut self, uid: &str) {
        self.local.remove(uid);
        self.deleted.remove(uid);
        self.pods.remove(uid);
    }

    /// Stores the result of a cgroup scan, and returns whether it changed.
    pub(crate) fn set_cgroups(&mut self, found: FoundCgroups) -> bool {
        let ended: Vec<_> = self
            .deleted
            .extract_if(.., |uid| !found.pods.contains_key(uid))
            .collect();
        for uid in ended {
            self.remove_pod(&uid);
        }

        let has_changed = self.cgroups != found;
        self.cgroups = found;
        has_changed
    }

    /// Schedules the access reviews that the current pods and installations need, once all are
    /// listed.
    pub(crate) fn track_authority(&mut self, enforced: &MapContents, now: Instant) {
        if !self.has_listed(&[
            AgentWatch::LocalPods,
            AgentWatch::RemotePods,
            AgentWatch::AllNamespaces,
            AgentWatch::NamespacePolicies,
            AgentWatch::Installations,
        ]) {
            return;
        }

        let mut needed = NeededNamespaces::default();
        needed.all.extend(self.services.namespaces());
        needed.all.extend(self.pods.managed_namespaces());
        for (pod, _) in self.local_pods() {
            if pod.is_managed() {
                needed.local.insert(Arc::clone(&pod.owner.namespace));
            } else if self.may_join_group(pod) {
                needed.all.insert(Arc::clone(&pod.owner.namespace));
            }
        }

        let is_guarded = |namespace: &str| has_guard_in(enforced, namespace);
        let exceeded = self.authority.track(&needed, is_guarded, now);
        self.exceeded.extend(exceeded);
    }

    /// Returns the Secret to write if it is missing or invalid, unless the agents are being
    /// uninstalled.
    pub(crate) fn secret_to_write(&self, random: fn() -> u128) -> Option<AgentSecret> {
        let is_listed = self.has_listed(&[AgentWatch::Secret, AgentWatch::ServiceAccount]);
        if !is_listed || self.agent_objects.is_any_deleted() {
            return None;
        }

        let owner = self.agent_objects.uid(AgentWatch::ServiceAccount);
        self.secret.repair(owner, random)
    }

    fn has_listed(&self, watches: &[AgentWatch]) -> bool {
        watches
            .iter()
            .all(|watch| self.synced_watches.contains(watch))
    }

    /// Plans this node's redirects; see [`ObservedServices::plan`].
    pub(crate) fn plan_redirects(
        &mut self,
        may_use: impl Fn(&str, IpAddr) -> bool,
        now: Instant,
    ) -> RedirectPlan {
        let seed = namespace_digest(&self.node).a as usize;

        let mut pods = BTreeMap::new();
        for function in self.services.redirected_functions() {
            for pod in self.pods.of_workload(&function.namespace, &function.name) {
                pods.insert(&pod.uid, pod);
            }
        }

        // Other pods only matter if they are gateways, or have taken over an address.
        let mut addresses = self.services.addresses_of_interest();
        addresses.extend(pods.values().flat_map(|pod| pod.ips()));
        for pod in addresses
            .into_iter()
            .flat_map(|ip| self.pods.at_address(ip))
        {
            pods.insert(&pod.uid, pod);
        }

        // The address of a deleted pod may belong to a new one while its cgroup still exists.
        pods.retain(|uid, _| !self.deleted.contains(*uid));

        let mut plan = self
            .services
            .plan(pods.values().copied(), may_use, seed, now);
        self.exceeded.append(&mut plan.exceeded);
        plan
    }

    /// Returns the pods of this node, with their cgroups once these exist.
    pub(crate) fn local_pods(&self) -> impl Iterator<Item = (&NodePod, Option<&PodCgroup>)> {
        self.local.iter().filter_map(|uid| {
            let pod = self.pods.get(uid)?;
            Some((pod, self.cgroups.pods.get(uid)))
        })
    }

    /// Returns the installation of a gateway.
    pub(crate) fn installation_of(&self, pod: &NodePod) -> Option<Installation> {
        self.installation_with(&pod.owner.namespace, &CallerTraits::of(pod))
    }

    /// Returns the installation whose gateways have these traits. A function that shares their
    /// ServiceAccount is not one of them.
    pub(crate) fn installation_with(
        &self,
        namespace: &Arc<str>,
        traits: &CallerTraits,
    ) -> Option<Installation> {
        if traits.is_function {
            return None;
        }

        let account = Installation {
            namespace: Arc::clone(namespace),
            name: Arc::clone(&traits.service_account),
        };
        let is_installation = self.authority.installations().contains_key(&account);
        is_installation.then_some(account)
    }

    /// Returns the pods of an installation's gateways.
    pub(crate) fn gateways_of(&self, installation: &Installation) -> Vec<&NodePod> {
        let Installation { namespace, name } = installation;
        let mut pods = self.pods.of_service_account(namespace, name);
        pods.retain(|pod| self.installation_of(pod).is_some());
        pods
    }

    /// Returns the parent cgroups of this node's pods. Others belong to nodes that share the
    /// kernel.
    pub(crate) fn local_parents(&self) -> BTreeMap<CgroupId, PathBuf> {
        let mut parents = self.cgroups.parents.clone();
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
    pub(crate) fn pods_without_cgroup(&self) -> usize {
        self.local_pods()
            .filter(|(pod, cgroup)| cgroup.is_none() && pod.mirror_of.is_none())
            .count()
    }

    /// Describes the inputs that a complete policy still lacks.
    pub(crate) fn pending(&self) -> Vec<&'static str> {
        let mut pending = Vec::new();
        if !self.has_listed(&[AgentWatch::LocalPods, AgentWatch::RemotePods]) {
            pending.push("the list of pods");
        }
        if !self.has_listed(&[AgentWatch::AllNamespaces, AgentWatch::NamespacePolicies]) {
            pending.push("the list of namespaces");
        }
        if !self.synced_watches.contains(&AgentWatch::Installations) {
            pending.push("the list of the gateways' ServiceAccounts");
        }
        if !self.authority.is_settled() {
            pending.push("SubjectAccessReviews");
        }
        if self.secret.keyring.is_none() {
            pending.push("the Secret slimfaas-agent");
        }
        if self.cgroups.parents.is_empty() {
            pending.push("the cgroup of the kubelet's pods");
        }
        pending
    }
}

fn asks_for_guard(pod: &NodePod) -> bool {
    pod.access.as_ref().is_some_and(|access| access.is_guarded)
}

fn has_guard_in(maps: &MapContents, namespace: &str) -> bool {
    let digest = namespace_digest(namespace);
    maps.guards
        .values()
        .any(|guard| guard.namespace == digest && !guard.flags.has(GuardFlags::OPEN))
}
