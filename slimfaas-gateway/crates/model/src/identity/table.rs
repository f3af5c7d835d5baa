//! Maps workloads to identities. All workloads of the watched namespaces are processed together, to detect hash
//! collisions: colliding workloads are trusted by neither the gateway nor the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_ebpf::contract::{ExclusionKey, GuardFlags, Identity, IdentityEntry, IdentityFlags, Key, NamespaceId};
use slimfaas_ebpf::identity::{identity_of, namespace_of};

use crate::caller::Caller;
use crate::function::FunctionId;

/// A workload that owns pods, with its access rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityWorkload {
    /// Namespace and name of the workload.
    pub id: FunctionId,
    /// Kubernetes kind, such as `Deployment`.
    pub kind: Arc<str>,
    /// Caller that the gateway attributes the workload's requests to.
    pub caller: Caller,
    /// Flags of the workload's identity, such as untrusted.
    pub flags: IdentityFlags,
    /// Access rules of the guarded ports, by port number.
    pub guarded: BTreeMap<u16, GuardFlags>,
    /// Names of workloads in its namespace that may not call it.
    pub excludes: BTreeSet<String>,
}

/// The access policy that node agents load into the eBPF maps.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct IdentityPolicy {
    /// Namespace and flags of each known identity.
    pub known: BTreeMap<Identity, IdentityEntry>,
    /// Access rules by destination identity and port.
    pub guarded: BTreeMap<(Identity, u16), GuardFlags>,
    /// Pairs of a function and a caller that the function excludes.
    pub exclusions: BTreeSet<ExclusionKey>,
}

/// The identity policy, plus the gateway's mapping from identities to callers.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct IdentityTable {
    /// Policy that is sent to the node agents.
    pub policy: IdentityPolicy,
    callers: BTreeMap<Identity, Caller>,
    /// Pairs of workloads or namespaces whose hashes collide.
    pub contested: Vec<(String, String)>,
}

impl IdentityTable {
    /// Builds the table. Entries with the same namespace, kind and name are one workload.
    pub fn new(salt: Key, workloads: &[IdentityWorkload]) -> Self {
        let mut table = Self::default();
        let contested_namespaces = table.number_namespaces(salt, workloads);
        let mut names: BTreeMap<Identity, String> = BTreeMap::new();
        let mut by_name: BTreeMap<&FunctionId, Vec<Identity>> = BTreeMap::new();
        for workload in workloads {
            let FunctionId { namespace, name } = &workload.id;
            let identity = identity_of(salt, namespace, &workload.kind, name);
            let namespace_id = namespace_of(salt, namespace);
            let full_name = format!("{namespace}/{}/{name}", workload.kind);
            let mut flags = workload.flags;
            if contested_namespaces.contains(&namespace_id) {
                flags = flags.with(IdentityFlags::CONTESTED);
            }
            if let Some(other) = names.insert(identity, full_name.clone()).filter(|other| *other != full_name) {
                flags = flags.with(IdentityFlags::CONTESTED);
                table.contested.push((other, full_name));
            }
            if let Some(earlier) = table.policy.known.get(&identity) {
                flags = flags.with(earlier.flags);
            }
            table.policy.known.insert(identity, IdentityEntry { namespace: namespace_id, flags });
            table.callers.insert(identity, workload.caller.clone());
            by_name.entry(&workload.id).or_default().push(identity);
            for (port, flags) in &workload.guarded {
                table.policy.guarded.insert((identity, *port), *flags);
            }
        }
        for function in workloads.iter().filter(|workload| !workload.guarded.is_empty()) {
            let own = identity_of(salt, &function.id.namespace, &function.kind, &function.id.name);
            for name in &function.excludes {
                let excluded = FunctionId::new(&function.id.namespace, name);
                let callers = by_name.get(&excluded).into_iter().flatten();
                table.policy.exclusions.extend(callers.map(|caller| ExclusionKey { function: own, caller: *caller }));
            }
        }
        table
    }

    /// Returns the ids of colliding namespaces, and reports them as contested.
    fn number_namespaces(&mut self, salt: Key, workloads: &[IdentityWorkload]) -> BTreeSet<NamespaceId> {
        let mut names: BTreeMap<NamespaceId, &str> = BTreeMap::new();
        let mut contested = BTreeSet::new();
        let namespaces: BTreeSet<&str> = workloads.iter().map(|workload| &*workload.id.namespace).collect();
        for namespace in namespaces {
            let id = namespace_of(salt, namespace);
            if let Some(other) = names.insert(id, namespace) {
                contested.insert(id);
                self.contested.push((other.to_owned(), namespace.to_owned()));
            }
        }
        contested
    }

    /// Returns the caller with this identity, or `Outside` if the identity is unknown or contested.
    pub fn caller(&self, identity: Identity) -> Caller {
        let entry = self.policy.known.get(&identity);
        let is_trusted = entry.is_some_and(|entry| !entry.flags.has(IdentityFlags::CONTESTED));
        let caller = self.callers.get(&identity).filter(|_| is_trusted);
        caller.cloned().unwrap_or(Caller::Outside)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::visibility::Trust;

    const SALT: Key = Key::from_secret([3; 16]);

    fn workload(namespace: &str, kind: &str, name: &str) -> IdentityWorkload {
        let id = FunctionId::new(namespace, name);
        IdentityWorkload {
            caller: Caller::Pod { workload: id.clone(), trust: Trust::Trusted },
            id,
            kind: kind.into(),
            flags: IdentityFlags(0),
            guarded: BTreeMap::new(),
            excludes: BTreeSet::new(),
        }
    }

    #[test]
    fn maps_workloads_to_identities() {
        let mut orders = workload("shop", "Deployment", "orders");
        orders.guarded = [(8080, GuardFlags(0))].into();
        orders.excludes = ["tracker".to_owned(), "unknown".to_owned()].into();
        let mut shady = workload("shop", "Deployment", "shady");
        shady.flags = IdentityFlags::UNTRUSTED;
        let all = [
            orders.clone(),
            shady.clone(),
            workload("shop", "Deployment", "tracker"),
            workload("shop", "StatefulSet", "tracker"),
            workload("bank", "Deployment", "tracker"),
        ];
        let table = IdentityTable::new(SALT, &all);
        let of = |namespace: &str, kind: &str, name: &str| identity_of(SALT, namespace, kind, name);
        let (own, shady_id) = (of("shop", "Deployment", "orders"), of("shop", "Deployment", "shady"));
        assert_eq!(table.policy.known.len(), 5);
        assert_eq!(
            table.policy.known[&shady_id],
            IdentityEntry { namespace: namespace_of(SALT, "shop"), flags: IdentityFlags::UNTRUSTED }
        );
        assert_eq!(table.policy.guarded, [((own, 8080), GuardFlags(0))].into());
        let excluded = ["Deployment", "StatefulSet"].map(|kind| of("shop", kind, "tracker"));
        assert_eq!(
            table.policy.exclusions,
            excluded.into_iter().map(|caller| ExclusionKey { function: own, caller }).collect()
        );
        assert_eq!(table.caller(own), orders.caller);
        assert_eq!(table.caller(Identity(2)), Caller::Outside);
        assert_eq!(table.caller(Identity::NODE), Caller::Outside);
        assert!(table.contested.is_empty());
        assert_eq!(IdentityTable::new(SALT, &[shady.clone(), shady]).policy.known.len(), 1);
    }

    /// A collision of 32-bit hashes is almost certain among 400,000 names.
    #[test]
    fn colliding_workloads_are_contested() {
        let mut seen: BTreeMap<Identity, String> = BTreeMap::new();
        let names = (0..400_000).map(|number| format!("f{number}"));
        let (one, other) = names
            .into_iter()
            .find_map(|name| {
                let identity = identity_of(SALT, "shop", "Deployment", &name);
                seen.insert(identity, name.clone()).map(|other| (other, name))
            })
            .expect("so many names have a collision");
        let pair = [workload("shop", "Deployment", &one), workload("shop", "Deployment", &other)];
        let table = IdentityTable::new(SALT, &pair);
        let identity = identity_of(SALT, "shop", "Deployment", &one);
        assert!(table.policy.known[&identity].flags.has(IdentityFlags::CONTESTED));
        assert_eq!(table.caller(identity), Caller::Outside);
        assert_eq!(table.contested, [(format!("shop/Deployment/{one}"), format!("shop/Deployment/{other}"))]);
    }
}
