//! The contents of the kernel's maps, and the changes between two versions of them. Pure.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_ebpf::contract::{ExclusionKey, GuardEntry, GuardKey, Identity, IdentityEntry, TagKeys};

/// The contents of the BPF maps that the agent writes.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MapContents {
    /// Identities by the inode number of the cgroup v2 directory. A process has the identity of its innermost cgroup in
    /// this map: `NODE` for the root, `NONE` for the parent of all pods, and the workload's for a pod.
    pub cgroups: BTreeMap<u64, Identity>,
    /// Namespace and flags of each known workload.
    pub known: BTreeMap<Identity, IdentityEntry>,
    /// Guarded ports, by cgroup and port number.
    pub guards: BTreeMap<GuardKey, GuardEntry>,
    /// Pairs of a function and a caller that it rejects.
    pub exclusions: BTreeSet<ExclusionKey>,
    /// Keys that sign and verify tags.
    pub keys: TagKeys,
}

/// One write to a BPF map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapChange {
    /// Replaces the tag keys.
    SetKeys(TagKeys),
    /// Adds or updates the guard of a port.
    SetGuard(GuardKey, GuardEntry),
    /// Stops guarding a port.
    RemoveGuard(GuardKey),
    /// Denies a caller access to a function.
    AddExclusion(ExclusionKey),
    /// Lifts the exclusion of a caller.
    RemoveExclusion(ExclusionKey),
    /// Adds or updates a known workload.
    SetWorkload(Identity, IdentityEntry),
    /// Removes a workload from the known ones.
    RemoveWorkload(Identity),
    /// Assigns an identity to the cgroup with this inode number.
    SetCgroup(u64, Identity),
    /// Removes the identity of the cgroup with this inode number.
    RemoveCgroup(u64),
}

impl MapContents {
    /// The changes from `self` to `to`. Those that revoke access come first, so an interrupted update grants no
    /// workload more than both versions do, except for changes of the workload's own entry.
    pub fn changes(&self, to: &Self) -> Vec<MapChange> {
        let mut changes = Vec::new();
        changes.extend(missing(&self.cgroups, &to.cgroups).map(|(cgroup, _)| MapChange::RemoveCgroup(*cgroup)));
        changes.extend(missing(&self.known, &to.known).map(|(identity, _)| MapChange::RemoveWorkload(*identity)));
        changes.extend(new(&self.guards, &to.guards).map(|(key, guard)| MapChange::SetGuard(*key, *guard)));
        changes.extend(to.exclusions.difference(&self.exclusions).map(|key| MapChange::AddExclusion(*key)));
        if self.keys != to.keys {
            changes.push(MapChange::SetKeys(to.keys));
        }
        changes.extend(new(&self.known, &to.known).map(|(identity, entry)| MapChange::SetWorkload(*identity, *entry)));
        changes
            .extend(new(&self.cgroups, &to.cgroups).map(|(cgroup, identity)| MapChange::SetCgroup(*cgroup, *identity)));
        changes.extend(self.exclusions.difference(&to.exclusions).map(|key| MapChange::RemoveExclusion(*key)));
        changes.extend(missing(&self.guards, &to.guards).map(|(key, _)| MapChange::RemoveGuard(*key)));
        changes
    }
}

/// Entries of `from` whose keys are not in `to`.
fn missing<'a, K: Ord, V>(from: &'a BTreeMap<K, V>, to: &'a BTreeMap<K, V>) -> impl Iterator<Item = (&'a K, &'a V)> {
    from.iter().filter(|(key, _)| !to.contains_key(key))
}

/// Entries of `to` that are new or different.
fn new<'a, K: Ord, V: PartialEq>(
    from: &'a BTreeMap<K, V>,
    to: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    to.iter().filter(|(key, value)| from.get(key) != Some(value))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use slimfaas_ebpf::contract::{GuardFlags, IdentityFlags, Key, NamespaceId};

    use super::*;

    const ENTRY: IdentityEntry = IdentityEntry { namespace: NamespaceId(7), flags: IdentityFlags(0) };

    fn guard_key(port: u16) -> GuardKey {
        GuardKey { cgroup: 1, port, reserved_a: 0, reserved_b: 0 }
    }

    #[test]
    fn revokes_before_it_grants() {
        let guard = GuardEntry { function: Identity(5), namespace: NamespaceId(7), flags: GuardFlags(0) };
        let exclusion = |caller| ExclusionKey { function: Identity(5), caller: Identity(caller) };
        let from = MapContents {
            cgroups: [(10, Identity(5)), (11, Identity(6))].into(),
            known: [(Identity(5), ENTRY), (Identity(6), ENTRY)].into(),
            guards: [(guard_key(80), guard)].into(),
            exclusions: [exclusion(6)].into(),
            keys: TagKeys::default(),
        };
        let keys = TagKeys { present: TagKeys::HAS_CURRENT, current: Key { k0: 1, k1: 2 }, ..TagKeys::default() };
        let untrusted = IdentityEntry { flags: IdentityFlags::UNTRUSTED, ..ENTRY };
        let to = MapContents {
            cgroups: [(10, Identity(5)), (12, Identity(8))].into(),
            known: [(Identity(5), untrusted), (Identity(8), ENTRY)].into(),
            guards: [(guard_key(81), guard)].into(),
            exclusions: [exclusion(8)].into(),
            keys,
        };
        assert_eq!(
            from.changes(&to),
            [
                MapChange::RemoveCgroup(11),
                MapChange::RemoveWorkload(Identity(6)),
                MapChange::SetGuard(guard_key(81), guard),
                MapChange::AddExclusion(exclusion(8)),
                MapChange::SetKeys(keys),
                MapChange::SetWorkload(Identity(5), untrusted),
                MapChange::SetWorkload(Identity(8), ENTRY),
                MapChange::SetCgroup(12, Identity(8)),
                MapChange::RemoveExclusion(exclusion(6)),
                MapChange::RemoveGuard(guard_key(80)),
            ]
        );
    }

    impl MapContents {
        fn apply(&mut self, change: MapChange) {
            match change {
                MapChange::SetKeys(keys) => self.keys = keys,
                MapChange::SetGuard(key, guard) => _ = self.guards.insert(key, guard),
                MapChange::RemoveGuard(key) => _ = self.guards.remove(&key),
                MapChange::AddExclusion(key) => _ = self.exclusions.insert(key),
                MapChange::RemoveExclusion(key) => _ = self.exclusions.remove(&key),
                MapChange::SetWorkload(identity, entry) => _ = self.known.insert(identity, entry),
                MapChange::RemoveWorkload(identity) => _ = self.known.remove(&identity),
                MapChange::SetCgroup(cgroup, identity) => _ = self.cgroups.insert(cgroup, identity),
                MapChange::RemoveCgroup(cgroup) => _ = self.cgroups.remove(&cgroup),
            }
        }
    }

    fn any_desired() -> impl Strategy<Value = MapContents> {
        let cgroups = prop::collection::btree_map(0..6_u64, (0..4_u32).prop_map(Identity), 0..5);
        let entry = (0..3_u32, 0..4_u32).prop_map(|(namespace, flags)| IdentityEntry {
            namespace: NamespaceId(namespace),
            flags: IdentityFlags(flags),
        });
        let known = prop::collection::btree_map((2..8_u32).prop_map(Identity), entry, 0..5);
        let guard =
            (0..3_u32).prop_map(|function| GuardEntry { function: Identity(function), ..GuardEntry::default() });
        let guards = prop::collection::btree_map((0..4_u16).prop_map(guard_key), guard, 0..4);
        let exclusion = (0..3_u32, 0..3_u32)
            .prop_map(|(function, caller)| ExclusionKey { function: Identity(function), caller: Identity(caller) });
        let exclusions = prop::collection::btree_set(exclusion, 0..5);
        (cgroups, known, guards, exclusions, 0..3_u32).prop_map(|(cgroups, known, guards, exclusions, generation)| {
            MapContents { cgroups, known, guards, exclusions, keys: TagKeys { generation, ..TagKeys::default() } }
        })
    }

    proptest! {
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
