//! The pods of all nodes, with indexes and counts that each change keeps current. So the work for one
//! pod does not grow with the cluster, and only the first policy visits all pods. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_kube_objects::installation::AGENT_NAME;
use slimfaas_kube_objects::object::PodOwner;
use slimfaas_model::access::visibility::Trust;
use slimfaas_model::scaling::group::GroupId;

use crate::api_server::objects::NodePod;

type PodUid = Arc<str>;

/// Bytes of names for which a pod takes one slot of the cache; about twice the usual.
const SLOT_BYTES: usize = 384;

/// Returns the slots that a pod takes, so that one limit bounds both the pods and their memory.
/// The rules of local pods have an allowance of their own.
fn slots_of(pod: &NodePod) -> usize {
    let PodOwner {
        namespace,
        kind,
        name,
    } = &pod.owner;
    let names = [
        &pod.uid,
        &pod.name,
        &pod.node,
        &pod.service_account,
        namespace,
        kind,
        name,
    ];
    let group = pod.group.as_ref().map(|group| &group.name);

    let names = names.into_iter().chain(&pod.mirror_of).chain(group);
    names
        .map(|name| name.len())
        .sum::<usize>()
        .div_ceil(SLOT_BYTES)
}

/// The properties of a pod that decide how its workload is treated as a caller. Usually all pods of
/// a workload have the same.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct CallerTraits {
    pub(crate) service_account: Arc<str>,
    pub(crate) trust: Trust,
    pub(crate) is_function: bool,
    pub(crate) is_managed: bool,
    pub(crate) is_meshed: bool,
    pub(crate) group: Option<GroupId>,
}

impl CallerTraits {
    pub(crate) fn of(pod: &NodePod) -> Self {
        Self {
            service_account: Arc::clone(&pod.service_account),
            trust: pod.trust,
            is_function: pod.is_function,
            is_managed: pod.is_managed(),
            is_meshed: pod.mesh.is_some(),
            group: pod.group.clone(),
        }
    }

    fn sort_key(&self) -> impl Ord {
        let is_trusted = self.trust != Trust::Untrusted;
        let role = (self.is_function, self.is_managed, is_trusted);
        (&self.group, &self.service_account, role, self.is_meshed)
    }
}

/// The callers whose part of the policy must be planned again.
#[derive(Default)]
pub(crate) struct ChangedCallers {
    pub(crate) workloads: BTreeSet<PodOwner>,
    /// Addresses that members of groups have or had.
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// Pods by their namespace and a name within it.
#[derive(Default)]
struct NameIndex(BTreeSet<(Arc<str>, Arc<str>, PodUid)>);

impl NameIndex {
    fn update(&mut self, pod: &NodePod, name: &Arc<str>, direction: Direction) {
        let namespace = Arc::clone(&pod.owner.namespace);
        let entry = (namespace, Arc::clone(name), Arc::clone(&pod.uid));
        direction.apply_to_set(&mut self.0, entry);
    }

    /// Returns the pods with a name, or with `None` all pods of the namespace.
    fn find(&self, namespace: &str, name: Option<&str>) -> impl Iterator<Item = &PodUid> {
        let first_name = name.unwrap_or_default();
        let first = (namespace.into(), first_name.into(), Arc::default());

        self.0
            .range(first..)
            .take_while(move |(found_namespace, found_name, _)| {
                **found_namespace == *namespace && name.is_none_or(|name| **found_name == *name)
            })
            .map(|(_, _, uid)| uid)
    }
}

/// Whether a pod enters or leaves the indexes and counts.
#[derive(Clone, Copy)]
enum Direction {
    In,
    Out,
}

impl Direction {
    fn apply_to_count(self, count: &mut usize) {
        self.apply_to_sum(count, 1);
    }

    fn apply_to_sum(self, sum: &mut usize, amount: usize) {
        match self {
            Self::In => *sum += amount,
            Self::Out => *sum -= amount,
        }
    }

    fn apply_to_set<T: Ord>(self, set: &mut BTreeSet<T>, entry: T) {
        match self {
            Self::In => set.insert(entry),
            Self::Out => set.remove(&entry),
        };
    }
}

#[derive(Default, PartialEq)]
struct NamespaceCounts {
    slots: usize,
    managed_pods: usize,
}

#[derive(Default, PartialEq)]
struct NodeCounts {
    ready_pods: usize,
    agents: usize,
    ready_agents: usize,
}

impl NodeCounts {
    /// A node that is down soon has no ready pod.
    fn should_report(&self) -> bool {
        self.agents > 0 && self.ready_pods > 0
    }
}

#[derive(Default)]
pub(crate) struct PodCache {
    agents_namespace: Arc<str>,
    pods: BTreeMap<PodUid, Box<NodePod>>,
    by_workload: NameIndex,
    by_service_account: NameIndex,
    by_address: BTreeSet<(IpAddr, PodUid)>,
    /// The distinct traits of each workload's pods, with the number of pods that have them.
    workloads: BTreeMap<PodOwner, Vec<(CallerTraits, usize)>>,
    namespaces: BTreeMap<Arc<str>, NamespaceCounts>,
    nodes: BTreeMap<Arc<str>, NodeCounts>,
    slots: usize,
    expected_agents: usize,
    changed: ChangedCallers,
}

impl PodCache {
    pub(crate) fn new(agents_namespace: &str) -> Self {
        Self {
            agents_namespace: agents_namespace.into(),
            ..Self::default()
        }
    }

    /// Adds or replaces a pod.
    pub(crate) fn put(&mut self, mut pod: Box<NodePod>) {
        // The pods of a workload or a node store its names once.
        if let Some((owner, _)) = self.workloads.get_key_value(&pod.owner) {
            pod.owner = owner.clone();
        }
        if let Some((node, _)) = self.nodes.get_key_value(&pod.node) {
            pod.node = Arc::clone(node);
        }

        let former = self.pods.remove(&pod.uid);

        // The new version is counted first, so that unchanged traits never seem to disappear.
        self.count(&pod, Direction::In);
        if let Some(former) = &former {
            self.count(former, Direction::Out);
            self.index(former, Direction::Out);
        }
        self.index(&pod, Direction::In);

        let is_same_caller = former.as_ref().is_some_and(|former| {
            former.owner == pod.owner
                && former.ips().eq(pod.ips())
                && CallerTraits::of(former) == CallerTraits::of(&pod)
        });
        if !is_same_caller {
            for version in former.iter().chain([&pod]) {
                self.changed.addresses.extend(member_addresses(version));
            }
        }
        self.pods.insert(Arc::clone(&pod.uid), pod);
    }

    pub(crate) fn remove(&mut self, uid: &str) {
        let Some(pod) = self.pods.remove(uid) else {
            return;
        };

        self.count(&pod, Direction::Out);
        self.index(&pod, Direction::Out);
        self.changed.addresses.extend(member_addresses(&pod));
    }

    fn index(&mut self, pod: &NodePod, direction: Direction) {
        self.by_workload.update(pod, &pod.owner.name, direction);
        self.by_service_account
            .update(pod, &pod.service_account, direction);
        for ip in pod.ips() {
            direction.apply_to_set(&mut self.by_address, (ip, Arc::clone(&pod.uid)));
        }
    }

    fn count(&mut self, pod: &NodePod, direction: Direction) {
        self.count_in_workload(pod, direction);
        self.count_in_namespace(pod, direction);
        self.count_on_node(pod, direction);
    }

    fn count_in_workload(&mut self, pod: &NodePod, direction: Direction) {
        let traits = CallerTraits::of(pod);
        let all = self.workloads.entry(pod.owner.clone()).or_default();

        // The order makes the policy independent of the order of events.
        match all.binary_search_by(|(other, _)| other.sort_key().cmp(&traits.sort_key())) {
            Ok(position) => {
                let (_, count) = &mut all[position];
                direction.apply_to_count(count);
                if *count > 0 {
                    return;
                }
                all.remove(position);
            }
            Err(position) => {
                all.reserve_exact(1);
                all.insert(position, (traits, 1));
            }
        }

        if all.is_empty() {
            self.workloads.remove(&pod.owner);
        }
        self.changed.workloads.insert(pod.owner.clone());
    }

    fn count_in_namespace(&mut self, pod: &NodePod, direction: Direction) {
        let namespace = &pod.owner.namespace;
        let counts = self.namespaces.entry(Arc::clone(namespace)).or_default();

        let slots = slots_of(pod);
        direction.apply_to_sum(&mut self.slots, slots);
        direction.apply_to_sum(&mut counts.slots, slots);
        if pod.is_managed() {
            direction.apply_to_count(&mut counts.managed_pods);
        }

        if *counts == NamespaceCounts::default() {
            self.namespaces.remove(namespace);
        }
    }

    fn count_on_node(&mut self, pod: &NodePod, direction: Direction) {
        let is_agent = self.is_agent(&pod.owner.namespace, &pod.service_account);
        let counts = self.nodes.entry(Arc::clone(&pod.node)).or_default();
        self.expected_agents -= usize::from(counts.should_report());

        if pod.is_ready {
            direction.apply_to_count(&mut counts.ready_pods);
        }
        if is_agent {
            direction.apply_to_count(&mut counts.agents);
        }
        if is_agent && pod.is_ready {
            direction.apply_to_count(&mut counts.ready_agents);
        }

        self.expected_agents += usize::from(counts.should_report());
        if *counts == NodeCounts::default() {
            self.nodes.remove(&pod.node);
        }
    }

    /// Marks the pods of a ServiceAccount as changed callers.
    pub(crate) fn mark_service_account(&mut self, namespace: &str, name: &str) {
        let uids = self.by_service_account.find(namespace, Some(name));
        for pod in uids.filter_map(|uid| self.pods.get(uid)) {
            self.changed.workloads.insert(pod.owner.clone());
            self.changed.addresses.extend(member_addresses(pod));
        }
    }

    pub(crate) fn has_changed_callers(&self) -> bool {
        !self.changed.workloads.is_empty() || !self.changed.addresses.is_empty()
    }

    /// Returns the callers that have changed since the last call.
    pub(crate) fn take_changed_callers(&mut self) -> ChangedCallers {
        std::mem::take(&mut self.changed)
    }

    /// Returns all callers, for a policy that starts from nothing.
    pub(crate) fn all_callers(&self) -> ChangedCallers {
        ChangedCallers {
            workloads: self.workloads.keys().cloned().collect(),
            addresses: self.by_address.iter().map(|(ip, _)| *ip).collect(),
        }
    }

    /// Returns the slots that all pods would take after [`Self::put`].
    pub(crate) fn slots_with(&self, pod: &NodePod) -> usize {
        self.slots + slots_of(pod) - self.get(&pod.uid).map_or(0, slots_of)
    }

    pub(crate) fn get(&self, uid: &str) -> Option<&NodePod> {
        self.pods.get(uid).map(Box::as_ref)
    }

    pub(crate) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &NodePod> {
        let uids = self.by_workload.find(namespace, None);
        uids.filter_map(|uid| self.get(uid))
    }

    /// Returns the pods of the workloads with a name, which may be of several kinds.
    pub(crate) fn of_workload(&self, namespace: &str, name: &str) -> Vec<&NodePod> {
        let uids = self.by_workload.find(namespace, Some(name));
        uids.filter_map(|uid| self.get(uid)).collect()
    }

    pub(crate) fn of_service_account(&self, namespace: &str, name: &str) -> Vec<&NodePod> {
        let uids = self.by_service_account.find(namespace, Some(name));
        uids.filter_map(|uid| self.get(uid)).collect()
    }

    /// Returns the pods with an address: more than one if a deletion has not been seen yet.
    pub(crate) fn at_address(&self, ip: IpAddr) -> impl Iterator<Item = &NodePod> {
        self.by_address
            .range((ip, Arc::default())..)
            .take_while(move |(found, _)| *found == ip)
            .filter_map(|(_, uid)| self.get(uid))
    }

    /// Returns the distinct traits of a workload's pods; none if it has no pod.
    pub(crate) fn traits_of(&self, workload: &PodOwner) -> impl Iterator<Item = &CallerTraits> {
        let all = self.workloads.get(workload).into_iter().flatten();
        all.map(|(traits, _)| traits)
    }

    pub(crate) fn largest_namespace(&self) -> Option<&Arc<str>> {
        let namespaces = self.namespaces.iter();
        let (name, _) = namespaces.max_by_key(|(_, counts)| counts.slots)?;
        Some(name)
    }

    /// Returns the namespaces with pods of functions or members.
    pub(crate) fn managed_namespaces(&self) -> impl Iterator<Item = Arc<str>> {
        self.namespaces
            .iter()
            .filter(|(_, counts)| counts.managed_pods > 0)
            .map(|(name, _)| Arc::clone(name))
    }

    /// Returns whether the pods of a ServiceAccount are node agents.
    pub(crate) fn is_agent(&self, namespace: &str, service_account: &str) -> bool {
        *self.agents_namespace == *namespace && service_account == AGENT_NAME
    }

    pub(crate) fn has_ready_agent(&self, node: &str) -> bool {
        let counts = self.nodes.get(node);
        counts.is_some_and(|counts| counts.ready_agents > 0)
    }

    /// Returns the number of nodes with an agent's pod and a ready pod.
    pub(crate) fn expected_agents(&self) -> usize {
        self.expected_agents
    }
}

fn member_addresses(pod: &NodePod) -> Vec<IpAddr> {
    match pod.group {
        Some(_) => pod.ips().collect(),
        None => Vec::new(),
    }
}
