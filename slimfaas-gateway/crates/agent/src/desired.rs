//! The contents of the kernel's maps, and the changes between two versions of them. Pure.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_ebpf::contract::{
    GuardEntry, Identity, IdentityEntry, NameDigest, PortFlags, PortKey, RuleFlags, RuleKey,
    TagKeys,
};

/// The contents of the BPF maps that the agent writes.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MapContents {
    /// Identities by the inode number of the cgroup v2 directory. A process has the identity of its
    /// innermost cgroup in this map: `NODE` for the root, `NONE` for the parent of all pods, and
    /// the workload's for a pod.
    pub cgroups: BTreeMap<u64, Identity>,
    /// Names and flags of each known workload.
    pub known: BTreeMap<Identity, IdentityEntry>,
    /// The group of each member with a pod on this node.
    pub members: BTreeMap<Identity, NameDigest>,
    /// Guards of all classified pods, including open ones, by the inode number of the pod's cgroup.
    pub guards: BTreeMap<u64, GuardEntry>,
    /// Ports that differ from the other ports of their pod.
    pub ports: BTreeMap<PortKey, PortFlags>,
    /// Callers that a pod treats differently from the rest of their namespace, or from other
    /// namespaces.
    pub rules: BTreeMap<RuleKey, RuleFlags>,
    /// Keys that sign and verify tags.
    pub keys: TagKeys,
}

/// One write to a BPF map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapChange {
    /// Replaces the tag keys.
    SetKeys(TagKeys),
    /// Adds or updates the guard of a pod.
    SetGuard(u64, GuardEntry),
    /// Makes a pod unclassified.
    RemoveGuard(u64),
    /// Adds or updates the flags of a port.
    SetPort(PortKey, PortFlags),
    /// Removes the flags of a port.
    RemovePort(PortKey),
    /// Adds or updates the rule for a caller.
    SetRule(RuleKey, RuleFlags),
    /// Removes the rule for a caller.
    RemoveRule(RuleKey),
    /// Adds or updates a known workload.
    SetWorkload(Identity, IdentityEntry),
    /// Removes a workload from the known ones.
    RemoveWorkload(Identity),
    /// Sets the group of a workload.
    SetMember(Identity, NameDigest),
    /// Removes a workload from its group.
    RemoveMember(Identity),
    /// Assigns an identity to the cgroup with this inode number.
    SetCgroup(u64, Identity),
    /// Removes the identity of the cgroup with this inode number.
    RemoveCgroup(u64),
}

/// New contents of the maps. The known workloads are those of the whole cluster, so an update only
/// covers some of them.
#[derive(Default)]
pub(crate) struct MapUpdate {
    /// The contents, with only the `covered` part of the known workloads.
    pub(crate) maps: MapContents,
    pub(crate) covered: BTreeSet<Identity>,
}

impl MapContents {
    /// Returns an update that covers these workloads, and changes nothing.
    pub(crate) fn to_update(&self, covered: BTreeSet<Identity>) -> MapUpdate {
        let known = covered
            .iter()
            .filter_map(|identity| Some((*identity, *self.known.get(identity)?)));

        let maps = Self {
            cgroups: self.cgroups.clone(),
            known: known.collect(),
            members: self.members.clone(),
            guards: self.guards.clone(),
            ports: self.ports.clone(),
            rules: self.rules.clone(),
            keys: self.keys,
        };
        MapUpdate { maps, covered }
    }

    /// Returns the writes that apply an update; see [`Self::changes`].
    pub(crate) fn changes_for(&self, update: &MapUpdate) -> Vec<MapChange> {
        let current = self.to_update(update.covered.clone());
        current.maps.changes(&update.maps)
    }

    /// Records that an update was written.
    pub(crate) fn commit(&mut self, update: MapUpdate) {
        let mut known = std::mem::take(&mut self.known);
        for identity in &update.covered {
            known.remove(identity);
        }
        known.extend(update.maps.known);

        *self = Self {
            known,
            ..update.maps
        };
    }

    /// Returns the map updates that turn `self` into `to`, in the order in which to apply them.
    ///
    /// The kernel sees each update on its own, so those that revoke access come first. At no point
    /// does a workload have more access than both versions grant, unless its own entry changes.
    pub fn changes(&self, to: &Self) -> Vec<MapChange> {
        use MapChange::*;

        let strict_ports = strictest(&self.ports, &to.ports, stricter_port);
        let strict_rules = strictest(&self.rules, &to.rules, stricter_rule);

        // Remove the pods and workloads that are gone.
        let mut changes = Vec::new();
        changes.extend(removals(&self.cgroups, &to.cgroups, RemoveCgroup));
        changes.extend(removals(&self.known, &to.known, RemoveWorkload));
        changes.extend(removals(&self.members, &to.members, RemoveMember));
        changes.extend(removals(&self.guards, &to.guards, RemoveGuard));

        // Tighten to what both versions allow. A rule for a peer takes effect with a peer port, so
        // ports change only while the rules are strictest.
        changes.extend(removals(&self.rules, &strict_rules, RemoveRule));
        changes.extend(updates(&self.rules, &strict_rules, SetRule));
        changes.extend(removals(&self.ports, &strict_ports, RemovePort));
        changes.extend(updates(&self.ports, &strict_ports, SetPort));

        // Switch the guards, and relax to the new version in the opposite order.
        changes.extend(updates(&self.guards, &to.guards, SetGuard));
        changes.extend(removals(&strict_ports, &to.ports, RemovePort));
        changes.extend(updates(&strict_ports, &to.ports, SetPort));
        changes.extend(removals(&strict_rules, &to.rules, RemoveRule));
        changes.extend(updates(&strict_rules, &to.rules, SetRule));

        // New callers get their identities last, once all rules about them are in place.
        if self.keys != to.keys {
            changes.push(SetKeys(to.keys));
        }
        changes.extend(updates(&self.known, &to.known, SetWorkload));
        changes.extend(updates(&self.members, &to.members, SetMember));
        changes.extend(updates(&self.cgroups, &to.cgroups, SetCgroup));
        changes
    }
}

fn stricter_port(a: PortFlags, b: PortFlags) -> PortFlags {
    PortFlags(stricter(a.0, b.0, PortFlags::PEER.0))
}

fn stricter_rule(a: RuleFlags, b: RuleFlags) -> RuleFlags {
    RuleFlags(stricter(a.0, b.0, RuleFlags::EXCLUDED.0))
}

/// Keeps the grants that both sets of flags have, and the `restrictions` that either has.
const fn stricter(a: u32, b: u32, restrictions: u32) -> u32 {
    (a & b) | ((a | b) & restrictions)
}

/// Merges two maps of flags, in which a missing entry has no flag.
fn strictest<K: Ord + Copy, V: Copy + Default + PartialEq>(
    from: &BTreeMap<K, V>,
    to: &BTreeMap<K, V>,
    merge: fn(V, V) -> V,
) -> BTreeMap<K, V> {
    let mut merged = BTreeMap::new();
    for key in from.keys().chain(to.keys()) {
        let old = from.get(key).copied();
        let new = to.get(key).copied();
        let flags = merge(old.unwrap_or_default(), new.unwrap_or_default());

        // An unchanged entry stays even without flags, so that it causes no write.
        if old == new || flags != V::default() {
            merged.insert(*key, flags);
        }
    }
    merged
}

/// Returns a change for each key of `from` that is not in `to`.
fn removals<K: Ord + Copy, V>(
    from: &BTreeMap<K, V>,
    to: &BTreeMap<K, V>,
    change: fn(K) -> MapChange,
) -> impl Iterator<Item = MapChange> {
    from.keys()
        .filter(|key| !to.contains_key(key))
        .copied()
        .map(change)
}

/// Returns a change for each entry of `to` that is new or different.
fn updates<K: Ord + Copy, V: Copy + PartialEq>(
    from: &BTreeMap<K, V>,
    to: &BTreeMap<K, V>,
    change: fn(K, V) -> MapChange,
) -> impl Iterator<Item = MapChange> {
    to.iter()
        .filter(|(key, value)| from.get(key) != Some(value))
        .map(move |(key, value)| change(*key, *value))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use slimfaas_ebpf::contract::{GuardFlags, IdentityFlags};
    use slimfaas_ebpf::policy;
    use slimfaas_ebpf::policy::SynSender;
    use slimfaas_ebpf::tag::TagCheck;

    use super::*;

    const SHOP: NameDigest = digest(1);

    const fn digest(a: u32) -> NameDigest {
        NameDigest {
            a,
            ..NameDigest::NONE
        }
    }

    impl MapContents {
        /// Returns whether a workload of this namespace may connect to port 0 of pod 0.
        fn admits(&self, namespace: NameDigest) -> bool {
            let entry = IdentityEntry {
                namespace,
                name: digest(3),
                ..IdentityEntry::default()
            };
            let rules = policy::matching_rules(&entry, |caller| {
                let key = RuleKey { pod: 0, caller };
                self.rules.get(&key).copied().unwrap_or_default()
            });
            let sender = SynSender {
                check: TagCheck::Valid(Identity(9)),
                entry: Some(&entry),
                rules,
                is_loopback: false,
                is_translated: false,
            };

            let guard = self.guards.get(&0);
            let port_key = PortKey::new(0, 0);
            let port = self.ports.get(&port_key).copied().unwrap_or_default();
            let is_open = guard.is_some_and(|guard| !policy::is_guarded(guard.flags, port));
            is_open || policy::decide_guard(&sender, guard, port).allows()
        }

        fn apply(&mut self, change: MapChange) {
            match change {
                MapChange::SetKeys(keys) => self.keys = keys,
                MapChange::SetGuard(key, guard) => _ = self.guards.insert(key, guard),
                MapChange::RemoveGuard(key) => _ = self.guards.remove(&key),
                MapChange::SetPort(key, flags) => _ = self.ports.insert(key, flags),
                MapChange::RemovePort(key) => _ = self.ports.remove(&key),
                MapChange::SetRule(key, flags) => _ = self.rules.insert(key, flags),
                MapChange::RemoveRule(key) => _ = self.rules.remove(&key),
                MapChange::SetWorkload(identity, entry) => _ = self.known.insert(identity, entry),
                MapChange::RemoveWorkload(identity) => _ = self.known.remove(&identity),
                MapChange::SetMember(identity, group) => _ = self.members.insert(identity, group),
                MapChange::RemoveMember(identity) => _ = self.members.remove(&identity),
                MapChange::SetCgroup(cgroup, identity) => _ = self.cgroups.insert(cgroup, identity),
                MapChange::RemoveCgroup(cgroup) => _ = self.cgroups.remove(&cgroup),
            }
        }
    }

    fn any_desired() -> impl Strategy<Value = MapContents> {
        let cgroups = prop::collection::btree_map(0..6_u64, (0..4_u32).prop_map(Identity), 0..5);

        let entry = (0..4_u32).prop_map(|flags| IdentityEntry {
            flags: IdentityFlags(flags),
            ..IdentityEntry::default()
        });
        let known = prop::collection::btree_map((2..8_u32).prop_map(Identity), entry, 0..5);

        let group = (1..3_u32).prop_map(digest);
        let members = prop::collection::btree_map((2..5_u32).prop_map(Identity), group, 0..3);

        let guard = (0..3_u32).prop_map(|flags| GuardEntry {
            function: Identity(5),
            namespace: SHOP,
            flags: GuardFlags(flags),
        });
        let guards = prop::collection::btree_map(0..2_u64, guard, 0..3);

        let port = (0..2_u16).prop_map(|port| PortKey::new(0, port));
        let ports = prop::collection::btree_map(port, (0..16_u32).prop_map(PortFlags), 0..3);

        let caller = (0..4_u32).prop_map(|caller| RuleKey {
            pod: 0,
            caller: digest(caller),
        });
        // A peer port is no restriction for a peer.
        let flags = (0..32_u32).prop_map(|flags| RuleFlags(flags & !RuleFlags::PEER.0));
        let rules = prop::collection::btree_map(caller, flags, 0..3);

        let keys = (0..3_u32).prop_map(|generation| TagKeys {
            generation,
            ..TagKeys::default()
        });

        (cgroups, known, members, guards, ports, rules, keys).prop_map(
            |(cgroups, known, members, guards, ports, rules, keys)| MapContents {
                cgroups,
                known,
                members,
                guards,
                ports,
                rules,
                keys,
            },
        )
    }

    proptest! {
        #[test]
        fn interrupted_update_admits_no_caller_that_both_versions_deny(
            from in any_desired(),
            to in any_desired(),
        ) {
            let mut state = from.clone();
            for change in from.changes(&to) {
                state.apply(change);
                for caller in [SHOP, digest(2)] {
                    if state.admits(caller) {
                        prop_assert!(from.admits(caller) || to.admits(caller), "{change:?}");
                    }
                }
            }
        }

        #[test]
        fn changes_lead_to_the_desired_contents(from in any_desired(), to in any_desired()) {
            let mut state = from.clone();
            let changes = from.changes(&to);
            prop_assert_eq!(changes.is_empty(), from == to);

            for change in changes {
                state.apply(change);
            }
            prop_assert_eq!(state, to);
        }
    }
}
