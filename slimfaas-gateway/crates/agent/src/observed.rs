//! The state that the agent has observed from the API server, the gateways, the Secret and the node, and the map
//! contents that follow from it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use slimfaas_ebpf::contract::{GuardEntry, GuardKey, Identity, TagKeys};
use slimfaas_model::identity::table::IdentityPolicy;

use super::desired::MapContents;

/// The inode number of a cgroup directory; never reused.
pub(crate) type CgroupId = u64;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct FoundCgroups {
    pub(crate) root: CgroupId,
    /// The parents of all pods of a kubelet.
    pub(crate) parents: BTreeSet<CgroupId>,
    pub(crate) pods: BTreeMap<Arc<str>, PodCgroup>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodCgroup {
    pub(crate) id: CgroupId,
    pub(crate) path: PathBuf,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ObservedState {
    pods: BTreeMap<Arc<str>, Identity>,
    /// The API server has listed all pods of the node.
    listed: bool,
    found: FoundCgroups,
    policy: Option<IdentityPolicy>,
    keys: TagKeys,
}

impl ObservedState {
    pub(crate) fn put_pod(&mut self, uid: Arc<str>, identity: Identity) {
        self.pods.insert(uid, identity);
    }

    pub(crate) fn remove_pod(&mut self, uid: &str) {
        self.pods.remove(uid);
    }

    /// Returns the cgroup of the pod with this UID.
    pub(crate) fn cgroup(&self, uid: &str) -> Option<&PodCgroup> {
        self.found.pods.get(uid)
    }

    pub(crate) fn set_listed(&mut self) {
        self.listed = true;
    }

    /// Stores the result of a cgroup scan, and returns whether it changed.
    pub(crate) fn set_found(&mut self, found: FoundCgroups) -> bool {
        let changed = self.found != found;
        self.found = found;
        changed
    }

    pub(crate) fn set_policy(&mut self, policy: IdentityPolicy) {
        self.policy = Some(policy);
    }

    /// Stores the tag keys, and returns whether they changed.
    pub(crate) fn set_keys(&mut self, keys: TagKeys) -> bool {
        let generation = self.keys.generation;
        let changed = keys != TagKeys { generation: keys.generation, ..self.keys };
        if changed {
            self.keys = TagKeys { generation: generation.wrapping_add(1), ..keys };
        }
        changed
    }

    /// Counts the pods whose cgroup was not found: it is about to be created, or the pod runs under another kernel.
    pub(crate) fn awaited(&self) -> usize {
        self.pods.keys().filter(|uid| !self.found.pods.contains_key(*uid)).count()
    }

    /// Describes the inputs that the agent is still waiting for.
    pub(crate) fn pending(&self) -> Vec<&'static str> {
        let missing = [
            (!self.listed, "the node's pods from the API server"),
            (self.found.parents.is_empty(), "the cgroup of the kubelet's pods"),
            (self.policy.is_none(), "the policy from a gateway"),
            (self.keys.present & TagKeys::HAS_CURRENT == 0, "the tag keys"),
        ];
        missing.into_iter().filter(|(is_missing, _)| *is_missing).map(|(_, what)| what).collect()
    }

    /// The map contents to aim for. Where nothing is known yet, the contents that an earlier agent left are kept.
    pub(crate) fn desired(&self, held: &MapContents) -> MapContents {
        let cgroups = self.cgroups(held);
        let mut desired = MapContents { cgroups, ..held.clone() };
        if self.keys.present != 0 {
            desired.keys = self.keys;
        }
        match &self.policy {
            Some(policy) => {
                desired.known = policy.known.clone();
                desired.exclusions = policy.exclusions.clone();
                desired.guards = guards(policy, &desired.cgroups);
            }
            None => desired.guards.retain(|key, _| desired.cgroups.contains_key(&key.cgroup)),
        }
        desired
    }

    pub(crate) fn guarded(&self, held: &MapContents) -> BTreeMap<CgroupId, PathBuf> {
        let guarded: BTreeSet<CgroupId> = held.guards.keys().map(|key| key.cgroup).collect();
        let pods = self.found.pods.values().filter(|pod| guarded.contains(&pod.id));
        pods.map(|pod| (pod.id, pod.path.clone())).collect()
    }

    /// The root gets the node's identity only once the parents of pods are known; before, pods could pass for the node.
    fn cgroups(&self, held: &MapContents) -> BTreeMap<CgroupId, Identity> {
        let mut cgroups = BTreeMap::new();
        if !self.found.parents.is_empty() {
            cgroups.insert(self.found.root, Identity::NODE);
        }
        cgroups.extend(self.found.parents.iter().map(|parent| (*parent, Identity::NONE)));
        let present: BTreeSet<&CgroupId> = self.found.pods.values().map(|pod| &pod.id).collect();
        if !self.listed {
            cgroups.extend(held.cgroups.iter().filter(|(cgroup, _)| present.contains(cgroup)));
        }
        for (uid, identity) in &self.pods {
            cgroups.extend(self.found.pods.get(uid).map(|pod| (pod.id, *identity)));
        }
        cgroups
    }
}

fn guards(policy: &IdentityPolicy, cgroups: &BTreeMap<CgroupId, Identity>) -> BTreeMap<GuardKey, GuardEntry> {
    let mut guards = BTreeMap::new();
    for (cgroup, function) in cgroups {
        let Some(entry) = policy.known.get(function) else { continue };
        let all_ports = (*function, 0)..=(*function, u16::MAX);
        for ((_, port), flags) in policy.guarded.range(all_ports) {
            let key = GuardKey { cgroup: *cgroup, port: *port, reserved_a: 0, reserved_b: 0 };
            guards.insert(key, GuardEntry { function: *function, namespace: entry.namespace, flags: *flags });
        }
    }
    guards
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::{GuardFlags, IdentityEntry, IdentityFlags, Key, NamespaceId};

    use super::*;

    const ORDERS: Identity = Identity(50);
    const ENTRY: IdentityEntry = IdentityEntry { namespace: NamespaceId(7), flags: IdentityFlags(0) };

    fn found(pods: &[(&str, CgroupId)]) -> FoundCgroups {
        let pod =
            |(uid, id): &(&str, CgroupId)| ((*uid).into(), PodCgroup { id: *id, path: format!("pods/{uid}").into() });
        let pods = pods.iter().map(pod).collect();
        FoundCgroups { root: 1, parents: [2].into(), pods }
    }

    fn policy() -> IdentityPolicy {
        IdentityPolicy {
            known: [(ORDERS, ENTRY)].into(),
            guarded: [((ORDERS, 8080), GuardFlags(0)), ((Identity(51), 80), GuardFlags(0))].into(),
            ..IdentityPolicy::default()
        }
    }

    fn keys(k0: u64) -> TagKeys {
        TagKeys { current: Key { k0, k1: 0 }, present: TagKeys::HAS_CURRENT, ..TagKeys::default() }
    }

    #[test]
    fn keeps_the_maps_of_an_earlier_agent_until_more_is_known() {
        let guard = GuardEntry { function: ORDERS, namespace: NamespaceId(7), flags: GuardFlags(0) };
        let key = |cgroup| GuardKey { cgroup, port: 8080, reserved_a: 0, reserved_b: 0 };
        let held = MapContents {
            cgroups: [(1, Identity::NODE), (2, Identity::NONE), (10, ORDERS), (11, ORDERS)].into(),
            known: [(ORDERS, ENTRY)].into(),
            guards: [(key(10), guard), (key(11), guard)].into(),
            keys: keys(1),
            ..MapContents::default()
        };
        let mut observed = ObservedState::default();
        observed.set_found(found(&[("a", 10)]));
        // The pod with cgroup 11 ended while no agent was running.
        let mut expected = held.clone();
        expected.cgroups.remove(&11);
        expected.guards.remove(&key(11));
        assert_eq!(observed.desired(&held), expected);
        assert_eq!(
            observed.pending(),
            ["the node's pods from the API server", "the policy from a gateway", "the tag keys"]
        );
        // Once all pods are listed, unknown ones have no identity.
        observed.set_listed();
        assert_eq!(observed.desired(&held).cgroups, [(1, Identity::NODE), (2, Identity::NONE)].into());
    }

    #[test]
    fn pod_gets_its_identity_and_guards_with_its_cgroup() {
        let mut observed = ObservedState::default();
        observed.set_listed();
        observed.set_policy(policy());
        assert!(observed.set_keys(keys(1)));
        observed.put_pod("a".into(), ORDERS);
        // Until the parents of pods are known, no process has the node's identity.
        assert_eq!(observed.desired(&MapContents::default()).cgroups, BTreeMap::new());
        observed.set_found(found(&[]));
        assert_eq!(observed.awaited(), 1);
        assert!(observed.desired(&MapContents::default()).guards.is_empty());
        observed.set_found(found(&[("a", 10), ("unknown", 12)]));
        assert_eq!(observed.awaited(), 0);
        assert!(observed.pending().is_empty());
        let desired = observed.desired(&MapContents::default());
        assert_eq!(desired.cgroups, [(1, Identity::NODE), (2, Identity::NONE), (10, ORDERS)].into());
        let key = GuardKey { cgroup: 10, port: 8080, reserved_a: 0, reserved_b: 0 };
        let guard = GuardEntry { function: ORDERS, namespace: NamespaceId(7), flags: GuardFlags(0) };
        assert_eq!(desired.guards, [(key, guard)].into());
        assert_eq!(observed.guarded(&desired), [(10, "pods/a".into())].into());
        assert_eq!(desired.known, policy().known);
        observed.remove_pod("a");
        let desired = observed.desired(&desired);
        assert_eq!(desired.cgroups, [(1, Identity::NODE), (2, Identity::NONE)].into());
        assert!(desired.guards.is_empty());
    }

    #[test]
    fn each_change_of_keys_gets_a_new_generation() {
        let mut observed = ObservedState::default();
        assert!(observed.set_keys(keys(1)));
        assert!(!observed.set_keys(keys(1)));
        assert!(observed.set_keys(keys(2)));
        assert_eq!(observed.desired(&MapContents::default()).keys, TagKeys { generation: 2, ..keys(2) });
    }
}
