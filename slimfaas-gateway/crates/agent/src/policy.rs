//! Derives the contents of the kernel's maps from the observed state. Gateways have no influence on
//! who may connect. Pure.
//!
//! `hold` bounds the wait of new pods, about which nothing is known yet.

pub(crate) mod hold;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use slimfaas_ebpf::contract::{
    GuardEntry, GuardFlags, Identity, IdentityEntry, IdentityFlags, Key, NameDigest, PortFlags,
    PortKey, RULES_PER_POD, RuleFlags, RuleKey,
};
use slimfaas_ebpf::identity::{
    entry_of, group_digest, identity_of, installation_digest, name_digest, namespace_digest,
};
use slimfaas_kube_objects::installation::Installation;
use slimfaas_kube_objects::object::PodOwner;
use slimfaas_model::access::visibility::{CallerSelector, Trust};
use slimfaas_model::agent::GuardReport;

use super::connections::{CallerKey, CallingMember};
use super::desired::{MapContents, MapUpdate};
use super::limits::ExceededLimits;
use super::observed::{CgroupId, ObservedState, PodCgroup};
use crate::api_server::objects::{NodePod, PodAccess};
use crate::limits::AgentLimit;
use crate::observed::pod_cache::{CallerTraits, ChangedCallers};

/// Length of a UID that the API server assigns. The kubelet gives static pods a shorter hash.
const UID_LEN: usize = 36;

/// The policy of one node.
#[derive(Default)]
pub(crate) struct NodePolicy {
    /// The contents of the kernel's maps.
    pub(crate) maps: MapContents,
    /// The workload of each known identity.
    pub(crate) workloads: BTreeMap<Identity, PodOwner>,
    /// The members of all groups, by their identities and by the addresses of their pods.
    pub(crate) members: BTreeMap<CallerKey, CallingMember>,
    /// Workloads whose identities collide. Their connections are not tagged, so no node can confuse
    /// them.
    pub(crate) contested: BTreeSet<PodOwner>,
    /// The salt with which the identities were planned, unless they are outdated.
    planned_salt: Option<Key>,
}

impl NodePolicy {
    /// Returns the policy of an agent that finds these `maps` in the kernel.
    pub(crate) fn inherit(maps: MapContents) -> Self {
        Self {
            maps,
            ..Self::default()
        }
    }

    /// Plans the pods of this node, and the `changed` callers of all nodes. Returns the update of
    /// the maps, or `None` until the Secret is known.
    ///
    /// Commit the update to [`Self::maps`] once it is written, or else call [`Self::invalidate`].
    pub(crate) fn plan(
        &mut self,
        observed: &ObservedState,
        monitors: &[CallerSelector],
        mut changed: ChangedCallers,
        exceeded: &mut ExceededLimits,
    ) -> Option<MapUpdate> {
        let keyring = observed.secret.keyring?;
        let salt = keyring.salt();
        let mut update = MapUpdate::default();
        update.maps.keys = keyring.tag_keys(self.maps.keys);

        if self.planned_salt != Some(salt) {
            *self = Self::inherit(std::mem::take(&mut self.maps));
            self.planned_salt = Some(salt);
            update.covered.extend(self.maps.known.keys());
            changed = observed.pods.all_callers();
        }
        for workload in changed.workloads {
            self.plan_workload(observed, workload, salt, &mut update);
        }
        for ip in changed.addresses {
            self.plan_address(observed, ip);
        }

        let mut planner = LocalPlanner {
            observed,
            monitors,
            policy: self,
            maps: &mut update.maps,
            exceeded,
        };
        planner.add_node();
        for (pod, cgroup) in observed.local_pods() {
            let Some(cgroup) = cgroup else { continue };
            planner.add_local_pod(pod, cgroup.id, salt);
            planner.guard_peer_port(pod, cgroup.id);
        }
        Some(update)
    }

    /// Makes the next plan cover all callers.
    pub(crate) fn invalidate(&mut self) {
        self.planned_salt = None;
    }

    /// Plans the identity of a workload that has appeared, changed or gone.
    fn plan_workload(
        &mut self,
        observed: &ObservedState,
        workload: PodOwner,
        salt: Key,
        update: &mut MapUpdate,
    ) {
        let planned = identity(salt, &workload);
        update.covered.insert(planned);
        update.maps.known.remove(&planned);
        self.members.remove(&CallerKey::Workload(planned));

        let colliding = self
            .contested
            .extract_if(.., |other| identity(salt, other) == planned);
        let mut candidates: BTreeSet<_> = colliding.collect();
        candidates.extend(self.workloads.remove(&planned));
        candidates.insert(workload);
        candidates.retain(|candidate| observed.pods.traits_of(candidate).next().is_some());
        if candidates.len() > 1 {
            self.contested.extend(candidates);
            return;
        }
        let Some(holder) = candidates.pop_first() else {
            return;
        };

        let all_traits = observed.pods.traits_of(&holder);
        let members = all_traits.filter_map(|traits| calling_member(observed, &holder, traits));
        if let Some(member) = members.last() {
            self.members.insert(CallerKey::Workload(planned), member);
        }
        let entry = workload_entry(observed, &holder);
        update.maps.known.insert(planned, entry);
        self.workloads.insert(planned, holder);
    }

    fn plan_address(&mut self, observed: &ObservedState, ip: IpAddr) {
        let member = observed
            .pods
            .at_address(ip)
            .filter_map(|pod| calling_member(observed, &pod.owner, &CallerTraits::of(pod)))
            .last();

        match member {
            Some(member) => self.members.insert(CallerKey::Address(ip), member),
            None => self.members.remove(&CallerKey::Address(ip)),
        };
    }
}

/// Returns the entry of a workload, which has the flags of all its pods.
fn workload_entry(observed: &ObservedState, workload: &PodOwner) -> IdentityEntry {
    let namespace = &workload.namespace;
    let mut entry = entry_of(namespace, &workload.kind, &workload.name);
    entry.name = name_digest(namespace, workload.caller_name());

    for traits in observed.pods.traits_of(workload) {
        if let Some(installation) = observed.installation_with(namespace, traits) {
            entry.installation = digest_of(&installation);
            entry.flags = entry.flags.with(IdentityFlags::GATEWAY);
        }
        if observed.pods.is_agent(namespace, &traits.service_account) {
            entry.flags = entry.flags.with(IdentityFlags::AGENT);
        }
        if traits.trust == Trust::Untrusted {
            entry.flags = entry.flags.with(IdentityFlags::UNTRUSTED);
        }
        // Distrust of a workload that does not sleep is the way to declare a proxy.
        if traits.trust == Trust::Untrusted && !traits.is_managed {
            entry.flags = entry.flags.with(IdentityFlags::INGRESS);
        }
        if traits.is_meshed {
            entry.flags = entry.flags.with(IdentityFlags::MESHED);
        }
    }
    entry
}

/// Returns a pod as a member of its group. Gateways and agents are none, whatever their labels are.
fn calling_member(
    observed: &ObservedState,
    workload: &PodOwner,
    traits: &CallerTraits,
) -> Option<CallingMember> {
    let group = traits.group.as_ref()?;
    let namespace = &workload.namespace;
    if observed.pods.is_agent(namespace, &traits.service_account)
        || observed.installation_with(namespace, traits).is_some()
    {
        return None;
    }

    Some(CallingMember {
        group: group.clone(),
        name: Arc::clone(&workload.name),
        is_job: !traits.is_managed,
    })
}

/// Fills the maps with this node and its pods.
struct LocalPlanner<'a> {
    observed: &'a ObservedState,
    monitors: &'a [CallerSelector],
    policy: &'a NodePolicy,
    maps: &'a mut MapContents,
    exceeded: &'a mut ExceededLimits,
}

impl LocalPlanner<'_> {
    /// Adds the identity and the guard of a pod.
    fn add_local_pod(&mut self, pod: &NodePod, cgroup: CgroupId, salt: Key) {
        // Workloads whose identities collide get none, so that neither gains the other's access.
        // A node's proxy gets none either, or all pods that connect through it would have its access.
        let pod_identity = if pod.is_node_proxy || self.policy.contested.contains(&pod.owner) {
            Identity::NONE
        } else {
            identity(salt, &pod.owner)
        };
        self.maps.cgroups.insert(cgroup, pod_identity);
        if let Some(member) = self.policy.members.get(&CallerKey::Workload(pod_identity)) {
            let group = group_digest(&member.group.namespace, &member.group.name);
            self.maps.members.insert(pod_identity, group);
        }

        let namespace = &pod.owner.namespace;
        let flags = if let Some(access) = &pod.access
            && self.observed.authority.enforces_guards_in(namespace)
        {
            let rules = pod_rules(self.observed, self.monitors, namespace, access);
            if rules.len() > RULES_PER_POD as usize {
                self.exceeded
                    .insert(AgentLimit::Rules, Arc::clone(namespace));
            }
            for limit in &access.exceeded {
                self.exceeded.insert(*limit, Arc::clone(namespace));
            }

            self.add_ports(cgroup, access);
            self.add_operator_ports(pod, cgroup);
            self.add_rules(cgroup, rules);
            guard_flags(access)
        } else {
            // A pod stays open if it has no access settings, or no gateway serves its namespace.
            GuardFlags::OPEN
        };

        let guard = GuardEntry {
            function: pod_identity,
            namespace: namespace_digest(namespace),
            flags,
        };
        self.maps.guards.insert(cgroup, guard);
    }

    /// Closes the peer port of a gateway's pod to all but the gateways of its installation.
    fn guard_peer_port(&mut self, pod: &NodePod, cgroup: CgroupId) {
        if let Some(port) = pod.peer_port
            && let Some(installation) = self.observed.installation_of(pod)
            && has_agents_everywhere(self.observed, &installation)
        {
            let key = PortKey::new(cgroup, port);
            self.maps.ports.insert(key, PortFlags::PEER);
            self.add_rules(cgroup, [(digest_of(&installation), RuleFlags::PEER)]);
        }
    }

    /// Adds the node's own processes, and its static pods, which may include the API server.
    fn add_node(&mut self) {
        let found = &self.observed.cgroups;
        // Without a known parent, pods would pass for the node.
        if !found.parents.is_empty() {
            self.maps.cgroups.insert(found.root, Identity::NODE);
        }
        for parent in found.parents.keys() {
            self.maps.cgroups.insert(*parent, Identity::NONE);
        }

        // A forged mirror pod opens nothing: the entry of the pod that it names replaces this one.
        for cgroup in mirrored_pods(self.observed).chain(static_pods(self.observed)) {
            self.maps.guards.insert(cgroup, OPEN_POD);
        }
    }

    fn add_ports(&mut self, pod: CgroupId, access: &PodAccess) {
        for &port in &access.open_ports {
            self.add_port_flags(pod, port, PortFlags::OPEN);
        }
        for &port in &access.scrape_ports {
            self.add_port_flags(pod, port, PortFlags::SCRAPE);
            if access.only_serves_metrics(port) {
                self.add_port_flags(pod, port, PortFlags::NO_CALLS);
            }
        }
    }

    /// Keeps the connections of a member's operator from counting as use. This grants no access.
    fn add_operator_ports(&mut self, pod: &NodePod, cgroup: CgroupId) {
        if pod.is_function {
            return;
        }
        for &port in self.observed.services.operator_ports(&pod.owner) {
            self.add_port_flags(cgroup, port, PortFlags::NO_CALLS);
        }
    }

    fn add_port_flags(&mut self, pod: CgroupId, port: u16, added: PortFlags) {
        let flags = self.maps.ports.entry(PortKey::new(pod, port)).or_default();
        *flags = flags.with(added);
    }

    fn add_rules(
        &mut self,
        pod: CgroupId,
        rules: impl IntoIterator<Item = (NameDigest, RuleFlags)>,
    ) {
        for (caller, added) in rules.into_iter().take(RULES_PER_POD as usize) {
            let flags = self.maps.rules.entry(RuleKey { pod, caller }).or_default();
            *flags = flags.with(added);
        }
    }
}

/// The guard of an open pod without an identity, such as a static pod.
pub(crate) const OPEN_POD: GuardEntry = GuardEntry {
    function: Identity::NONE,
    namespace: NameDigest::NONE,
    flags: GuardFlags::OPEN,
};

/// The guard of a private pod whose callers are not known yet. It admits only processes of nodes.
const CLOSED_POD: GuardEntry = GuardEntry {
    flags: GuardFlags::GATEWAYS_ONLY,
    ..OPEN_POD
};

/// Classifies this node's new pods while the first policy still lacks inputs, which in a large
/// cluster takes long. All that an earlier agent has planned stays as it is in `enforced`.
///
/// That includes the static pods: the API server that the agent is waiting for may be one of them.
pub(crate) fn classify_new_pods(observed: &ObservedState, enforced: &MapContents) -> MapUpdate {
    let mut guards = BTreeMap::new();
    for cgroup in static_pods(observed) {
        guards.insert(cgroup, OPEN_POD);
    }
    for (pod, cgroup) in observed.local_pods() {
        let Some(cgroup) = cgroup else { continue };
        let guard = match &pod.access {
            Some(access) if access.is_guarded => CLOSED_POD,
            _ => OPEN_POD,
        };
        guards.insert(cgroup.id, guard);
    }

    let mut update = enforced.to_update(BTreeSet::new());
    for (cgroup, guard) in guards {
        if enforced.guards.get(&cgroup).is_none_or(is_provisional) {
            update.maps.guards.insert(cgroup, guard);
        }
    }

    // Before the first scan, all cgroups would seem to be gone.
    let found = &observed.cgroups;
    if !found.parents.is_empty() {
        let existing: BTreeSet<_> = found.pods.values().map(|cgroup| cgroup.id).collect();
        let guards = &mut update.maps.guards;
        guards.retain(|cgroup, guard| existing.contains(cgroup) || !is_provisional(guard));
    }
    update
}

/// Returns whether [`classify_new_pods`] may change a guard. Only those of a complete policy have a
/// namespace.
fn is_provisional(guard: &GuardEntry) -> bool {
    guard.namespace == NameDigest::NONE
}

/// Returns the cgroups that the mirror pods of this node name.
fn mirrored_pods(observed: &ObservedState) -> impl Iterator<Item = CgroupId> {
    observed
        .local_pods()
        .filter_map(|(pod, _)| observed.cgroups.pods.get(pod.mirror_of.as_ref()?))
        .map(|cgroup| cgroup.id)
}

/// Returns the cgroups of the static pods that can be recognized without the API server.
fn static_pods(observed: &ObservedState) -> impl Iterator<Item = CgroupId> {
    observed
        .cgroups
        .pods
        .iter()
        .filter(|(uid, _)| uid.len() != UID_LEN)
        .map(|(_, cgroup)| cgroup.id)
}

fn guard_flags(access: &PodAccess) -> GuardFlags {
    if !access.is_guarded {
        GuardFlags::OPEN
    } else if access.is_gateways_only {
        GuardFlags::GATEWAYS_ONLY
    } else {
        GuardFlags::default()
    }
}

/// Returns the rules of a function's pod. Exclusions come first, because the list is truncated to a
/// limit per pod, which must drop grants rather than exclusions.
fn pod_rules(
    observed: &ObservedState,
    monitors: &[CallerSelector],
    namespace: &str,
    access: &PodAccess,
) -> Vec<(NameDigest, RuleFlags)> {
    let mut rules = Vec::new();
    for name in &access.excluded {
        rules.push((name_digest(namespace, name), RuleFlags::EXCLUDED));
    }

    for installation in observed.authority.authorized_installations(namespace) {
        rules.push((digest_of(installation), RuleFlags::GATEWAY));
    }
    for caller in &access.allowed {
        rules.push((selector_digest(caller), RuleFlags::ALLOWED));
    }
    for caller in monitors {
        rules.push((selector_digest(caller), RuleFlags::MONITOR));
    }
    rules
}

fn selector_digest(caller: &CallerSelector) -> NameDigest {
    match &caller.workload {
        Some(name) => name_digest(&caller.namespace, name),
        None => namespace_digest(&caller.namespace),
    }
}

/// Returns whether each gateway of an installation has a ready agent. If not, a guard on the peer
/// port could partition Raft, and only the peer key protects that port.
fn has_agents_everywhere(observed: &ObservedState, installation: &Installation) -> bool {
    let mut gateways = observed.gateways_of(installation).into_iter();
    gateways.all(|pod| observed.pods.has_ready_agent(&pod.node))
}

pub(crate) fn identity(salt: Key, owner: &PodOwner) -> Identity {
    identity_of(salt, &owner.namespace, &owner.kind, &owner.name)
}

fn digest_of(installation: &Installation) -> NameDigest {
    installation_digest(&installation.namespace, &installation.name)
}

/// A running gateway, as the API server describes it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KnownGateway {
    pub(crate) namespace: Arc<str>,
    pub(crate) name: Arc<str>,
    /// The pod's IP address and HTTP port.
    pub(crate) address: SocketAddr,
    /// Namespaces in which the gateway may scale workloads.
    pub(crate) authority: BTreeSet<Arc<str>>,
}

/// The parts of a report that follow from the policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeFacts {
    pub(crate) guards: Vec<GuardReport>,
    /// Number of nodes with an agent's pod and a ready pod. A node that is down soon has none of
    /// the latter.
    pub(crate) agents: u32,
}

/// Returns the facts to report, once the kernel holds the policy.
pub(crate) fn node_facts(observed: &ObservedState) -> NodeFacts {
    let guards = observed
        .local_pods()
        .filter_map(|(pod, cgroup)| guard_report(pod, cgroup))
        .collect();
    let agents = observed.pods.expected_agents();

    NodeFacts {
        guards,
        agents: agents.try_into().unwrap_or(u32::MAX),
    }
}

/// Returns the running gateways of all installations.
pub(crate) fn running_gateways(observed: &ObservedState) -> Vec<KnownGateway> {
    let mut namespaces = observed.authority.by_installation();

    let mut gateways = Vec::new();
    for installation in observed.authority.installations().keys() {
        let authority = namespaces.remove(installation).unwrap_or_default();
        for pod in observed.gateways_of(installation) {
            // The chart's hooks share the gateways' ServiceAccount, but serve nothing.
            if &*pod.owner.kind == "Job" {
                continue;
            }
            let Some(address) = pod.address else { continue };
            gateways.push(KnownGateway {
                namespace: Arc::clone(&installation.namespace),
                name: Arc::clone(&pod.name),
                address,
                authority: authority.clone(),
            });
        }
    }
    gateways
}

/// The reason why a pod does not get the guard that it asks for.
#[derive(Debug, thiserror::Error)]
enum GuardProblem {
    #[error("its RuntimeClass bypasses the node's network stack; use a NetworkPolicy")]
    Sandboxed,
    #[error("the agent cannot find its cgroup; run `slimfaas-agent check` on its node")]
    NoCgroup,
}

fn guard_report(pod: &NodePod, cgroup: Option<&PodCgroup>) -> Option<GuardReport> {
    let access = pod.access.as_ref().filter(|access| access.is_guarded)?;
    let problem = if access.is_sandboxed {
        Some(GuardProblem::Sandboxed)
    } else if cgroup.is_some() {
        None
    } else if pod.is_ready {
        Some(GuardProblem::NoCgroup)
    } else {
        // The pod is starting, and its cgroup may still appear.
        return None;
    };

    Some(GuardReport {
        namespace: pod.owner.namespace.to_string(),
        function: pod.owner.name.to_string(),
        pod: pod.name.to_string(),
        problem: problem.map(|problem| problem.to_string()),
    })
}

#[cfg(test)]
mod tests;
