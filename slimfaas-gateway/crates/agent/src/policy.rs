//! Derives the contents of the kernel's maps from the observed state. Gateways have no influence on
//! them. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use slimfaas_ebpf::contract::{
    GuardEntry, GuardFlags, Identity, IdentityFlags, Key, NameDigest, PortFlags, PortKey,
    RULES_PER_POD, RuleFlags, RuleKey, TagKeys,
};
use slimfaas_ebpf::identity::{identity_of, installation_digest, name_digest, namespace_digest};
use slimfaas_kubernetes::node::objects::{AGENT_NAME, Installation, NodePod, PodAccess, PodOwner};
use slimfaas_model::agent::GuardReport;
use slimfaas_model::visibility::{CallerSelector, Trust};

use super::desired::MapContents;
use super::observed::{CgroupId, ObservedState};

/// Length of a UID that the API server assigns. The kubelet gives static pods a shorter hash.
const UID_LEN: usize = 36;

/// The agent's options that affect the policy.
pub(crate) struct PolicySettings {
    /// Namespace of the agents.
    pub(crate) namespace: String,
    /// Callers that may connect to all scrape ports.
    pub(crate) monitors: Vec<CallerSelector>,
}

impl PolicySettings {
    fn is_agent(&self, pod: &NodePod) -> bool {
        *pod.owner.namespace == *self.namespace && *pod.service_account == *AGENT_NAME
    }
}

/// The policy of one node.
#[derive(Default)]
pub(crate) struct NodePolicy {
    pub(crate) maps: MapContents,
    /// The workload of each known identity.
    pub(crate) workloads: BTreeMap<Identity, PodOwner>,
    /// Workloads whose identities collide. Their connections are not tagged, so no node can confuse
    /// them.
    pub(crate) contested: BTreeSet<PodOwner>,
}

impl NodePolicy {
    /// Returns the policy, or `None` until the Secret is known. `held` are the keys that the kernel
    /// has.
    pub(crate) fn plan(
        observed: &ObservedState,
        settings: &PolicySettings,
        held: TagKeys,
    ) -> Option<Self> {
        let keyring = observed.secret.keyring?;
        let maps = MapContents {
            keys: keyring.tag_keys(held),
            ..MapContents::default()
        };
        let mut policy = Self {
            maps,
            ..Self::default()
        };
        policy.add_workloads(observed, settings, keyring.salt());
        policy.add_node(observed);
        for (pod, cgroup) in observed.local_pods() {
            let Some(cgroup) = cgroup.map(|cgroup| cgroup.id) else {
                continue;
            };
            let namespace = &*pod.owner.namespace;
            let is_contested = policy.contested.contains(&pod.owner);
            let function = if is_contested {
                Identity::NONE
            } else {
                identity(keyring.salt(), &pod.owner)
            };
            let access = pod
                .access
                .as_deref()
                .filter(|_| observed.authority.guards(namespace));
            let flags = match access.filter(|access| access.is_guarded) {
                None => GuardFlags::OPEN,
                Some(access) if access.is_gateways_only => GuardFlags::GATEWAYS_ONLY,
                Some(_) => GuardFlags::default(),
            };
            policy.maps.cgroups.insert(cgroup, function);
            policy.maps.guards.insert(
                cgroup,
                GuardEntry {
                    function,
                    namespace: namespace_digest(namespace),
                    flags,
                },
            );
            if let Some(access) = access {
                policy.add_ports(cgroup, access);
                policy.add_rules(cgroup, rules(observed, settings, namespace, access));
            }
            if let (Some(installation), Some(port)) = (observed.installation_of(pod), pod.peer_port)
                && has_agents_everywhere(observed, settings, &installation)
            {
                policy
                    .maps
                    .ports
                    .insert(PortKey::new(cgroup, port), PortFlags::PEER);
                policy.add_rules(cgroup, [(digest_of(&installation), RuleFlags::PEER)]);
            }
        }
        Some(policy)
    }

    /// Adds the workloads of all nodes. A workload has the flags of all its pods.
    fn add_workloads(&mut self, observed: &ObservedState, settings: &PolicySettings, salt: Key) {
        for (pod, entry) in observed.pods() {
            let identity = identity(salt, &pod.owner);
            let first = self
                .workloads
                .entry(identity)
                .or_insert_with(|| pod.owner.clone());
            if *first != pod.owner {
                self.contested.extend([first.clone(), pod.owner.clone()]);
            }
            let entry = self.maps.known.entry(identity).or_insert(entry);
            if let Some(installation) = observed.installation_of(pod) {
                entry.installation = digest_of(&installation);
                entry.flags = entry.flags.with(IdentityFlags::GATEWAY);
            }
            if settings.is_agent(pod) {
                entry.flags = entry.flags.with(IdentityFlags::AGENT);
            }
            if pod.trust == Trust::Untrusted {
                entry.flags = entry.flags.with(IdentityFlags::UNTRUSTED);
            }
        }
        for identity in self.contested.iter().map(|owner| identity(salt, owner)) {
            self.maps.known.remove(&identity);
            self.workloads.remove(&identity);
        }
    }

    /// Adds the node's own processes, and its static pods, which may include the API server.
    fn add_node(&mut self, observed: &ObservedState) {
        let found = &observed.found;
        // Without a known parent, pods would pass for the node.
        if !found.parents.is_empty() {
            self.maps.cgroups.insert(found.root, Identity::NODE);
        }
        self.maps
            .cgroups
            .extend(found.parents.keys().map(|parent| (*parent, Identity::NONE)));
        // A forged mirror pod opens nothing: the entry of the pod that it names replaces this one.
        let mirrored = observed
            .local_pods()
            .filter_map(|(pod, _)| found.pods.get(pod.mirror_of.as_ref()?));
        self.maps.guards.extend(
            mirrored
                .map(|cgroup| cgroup.id)
                .chain(static_pods(observed))
                .map(|id| (id, STATIC_POD)),
        );
    }

    fn add_ports(&mut self, pod: CgroupId, access: &PodAccess) {
        let open = access
            .open_ports
            .iter()
            .map(|port| (*port, PortFlags::OPEN));
        let scraped =
            access
                .scrape_ports
                .iter()
                .map(|port| match access.only_serves_metrics(*port) {
                    true => (*port, PortFlags::SCRAPE.with(PortFlags::NO_CALLS)),
                    false => (*port, PortFlags::SCRAPE),
                });
        for (port, added) in open.chain(scraped) {
            let flags = self.maps.ports.entry(PortKey::new(pod, port)).or_default();
            *flags = flags.with(added);
        }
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

/// The guard of a static pod, which is open and has no identity.
pub(crate) const STATIC_POD: GuardEntry = GuardEntry {
    function: Identity::NONE,
    namespace: NameDigest::NONE,
    flags: GuardFlags::OPEN,
};

/// Returns the cgroups of the static pods that can be recognized without the API server.
pub(crate) fn static_pods(observed: &ObservedState) -> impl Iterator<Item = CgroupId> {
    observed
        .found
        .pods
        .iter()
        .filter(|(uid, _)| uid.len() != UID_LEN)
        .map(|(_, cgroup)| cgroup.id)
}

/// Returns the rules of a function's pod. Exclusions come first, so that exceeding the pod's share
/// only drops grants.
fn rules(
    observed: &ObservedState,
    settings: &PolicySettings,
    namespace: &str,
    access: &PodAccess,
) -> Vec<(NameDigest, RuleFlags)> {
    let selected = |caller: &CallerSelector| match &caller.workload {
        Some(name) => name_digest(&caller.namespace, name),
        None => namespace_digest(&caller.namespace),
    };
    let excluded = access
        .excluded
        .iter()
        .map(|name| (name_digest(namespace, name), RuleFlags::EXCLUDED));
    excluded
        .chain(
            observed
                .authority
                .over(namespace)
                .map(|installation| (digest_of(installation), RuleFlags::GATEWAY)),
        )
        .chain(
            access
                .allowed
                .iter()
                .map(|caller| (selected(caller), RuleFlags::ALLOWED)),
        )
        .chain(
            settings
                .monitors
                .iter()
                .map(|caller| (selected(caller), RuleFlags::MONITOR)),
        )
        .chain(
            access
                .passive
                .iter()
                .map(|caller| (selected(caller), RuleFlags::PASSIVE)),
        )
        .collect()
}

/// Returns whether each gateway of an installation has a ready agent. If not, a guard on the peer
/// port could partition Raft, and only the peer key protects that port.
fn has_agents_everywhere(
    observed: &ObservedState,
    settings: &PolicySettings,
    installation: &Installation,
) -> bool {
    let pods = || observed.pods().map(|(pod, _)| pod);
    let nodes: BTreeSet<_> = pods()
        .filter(|pod| pod.is_ready && settings.is_agent(pod))
        .map(|pod| &pod.node)
        .collect();
    pods().all(|pod| {
        nodes.contains(&pod.node) || observed.installation_of(pod).as_ref() != Some(installation)
    })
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

/// The gateways of the cluster, and the guards of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeFacts {
    pub(crate) gateways: Vec<KnownGateway>,
    pub(crate) guards: Vec<GuardReport>,
    /// Number of nodes with an agent's pod and a ready pod. A node that is down soon has none of
    /// the latter.
    pub(crate) agents: u32,
}

/// Returns the gateways and the guards to report to them, once the kernel holds the policy.
pub(crate) fn node_facts(observed: &ObservedState, settings: &PolicySettings) -> NodeFacts {
    let gateways = observed.pods().filter_map(|(pod, _)| {
        let (address, installation) = (pod.address?, observed.installation_of(pod)?);
        let authority = observed.authority.of(&installation);
        Some(KnownGateway {
            namespace: installation.namespace,
            name: Arc::clone(&pod.name),
            address,
            authority,
        })
    });
    let guards = observed.local_pods().filter_map(|(pod, cgroup)| {
        let access = pod.access.as_ref().filter(|access| access.is_guarded)?;
        let problem = match cgroup {
            _ if access.is_sandboxed => {
                Some("its RuntimeClass bypasses the node's network stack; use a NetworkPolicy")
            }
            Some(_) => None,
            None if pod.is_ready => {
                Some("the agent cannot find its cgroup; run `slimfaas-agent check` on its node")
            }
            None => return None,
        };
        Some(GuardReport {
            namespace: pod.owner.namespace.to_string(),
            function: pod.owner.name.to_string(),
            pod: pod.name.to_string(),
            problem: problem.map(str::to_owned),
        })
    });
    let nodes = |has: &dyn Fn(&NodePod) -> bool| -> BTreeSet<&Arc<str>> {
        observed
            .pods()
            .filter(|(pod, _)| has(pod))
            .map(|(pod, _)| &pod.node)
            .collect()
    };
    let agents = nodes(&|pod| settings.is_agent(pod))
        .intersection(&nodes(&|pod| pod.is_ready))
        .count();
    NodeFacts {
        gateways: gateways.collect(),
        guards: guards.collect(),
        agents: agents.try_into().unwrap_or(u32::MAX),
    }
}

#[cfg(test)]
mod tests;
