//! Finds mistakes in the objects of a cluster, or in manifests. It does no I/O.
//!
//! `functions` passes the objects through the gateway's own index and plan, so it reports what a
//! gateway would. `placement` finds annotations that a gateway would not see, `installation`
//! examines the gateways and agents, and `permissions` their RBAC. `groups` describes the effect of
//! each group, and `relays` that of meshes and load balancers. `network_policies` prints the
//! policies that a closed namespace needs, and `local_volumes` finds data that would be lost with
//! a node. All read the objects from `inventory`, and those of a container's environment from
//! `variables`. Before them, `stream` parses manifests, and `schema` finds the objects that they
//! could not read.

mod finding;
mod functions;
mod gateway;
mod gitops;
mod groups;
mod installation;
mod inventory;
mod local_volumes;
mod manifest;
mod network_policies;
mod permissions;
mod placement;
mod relays;
mod schema;
mod stream;
mod variables;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use slimfaas_config::policy_kinds::PluginPolicyKind;
use slimfaas_model::function::CustomKind;

pub(crate) use self::finding::{Finding, Severity};
use self::gateway::Gateway;
pub(crate) use self::gateway::gateway_container;
pub(crate) use self::groups::{CronJobFate, GroupPreview, SleepObstacle, SleepingMember};
use self::inventory::Inventory;
pub(crate) use self::inventory::{DataReference, NamespaceGroups, Origin};
pub(crate) use self::local_volumes::is_removable_node;
pub(crate) use self::manifest::only_namespace;
pub(crate) use self::permissions::Permission;
pub(crate) use self::stream::Manifests;

/// The objects under examination.
pub(crate) struct Examination {
    inventory: Inventory,
    findings: Vec<Finding>,
    groups: NamespaceGroups,
}

/// The result of an [`Examination`].
pub(crate) struct CheckReport {
    /// The source of the objects.
    pub(crate) origin: Origin,
    /// The mistakes, errors first.
    pub(crate) findings: Vec<Finding>,
    /// Number of workloads that run gateways.
    pub(crate) installations: usize,
    /// Number of workloads with `SlimFaas/Function`.
    pub(crate) functions: usize,
    /// Number of members of groups, which may be functions too.
    pub(crate) members: usize,
    /// Number of CronJobs that define a job.
    pub(crate) jobs: usize,
    /// The effect of each group, with [`NamespaceGroups::Assumed`].
    pub(crate) groups: Vec<GroupPreview>,
}

impl Examination {
    /// Prepares the objects of a cluster, or those of manifests, which are in `namespace` unless
    /// they name one. On a cluster, a `namespace` that is not empty excludes the gateways that do
    /// not serve it.
    pub(crate) fn new(
        objects: Vec<Value>,
        origin: Origin,
        namespace: &str,
        groups: NamespaceGroups,
    ) -> Self {
        let mut findings = Vec::new();
        let inventory = Inventory::new(objects, origin, namespace, groups, &mut findings);
        Self {
            inventory,
            findings,
            groups,
        }
    }

    /// Returns the ConfigMaps and Secrets that the rules read. A cluster's are not listed.
    pub(crate) fn data_references(&self) -> BTreeSet<DataReference> {
        self.inventory.data_references()
    }

    /// Returns whether a rule reads the cluster's pods: for a preview, or because a NetworkPolicy
    /// may keep one from the gateways.
    pub(crate) fn needs_pods(&self) -> bool {
        self.groups == NamespaceGroups::Assumed
            || network_policies::any_restricts_egress(&self.inventory)
    }

    /// Adds the cluster's pods as possible callers. A preview also names those for which no other
    /// object stands.
    pub(crate) fn add_pods(&mut self, mut pods: Vec<Value>) {
        for caller in pods.iter().filter_map(network_policies::calling_pod) {
            self.inventory
                .calling_pods
                .insert(caller.id.clone(), caller);
        }

        if self.groups == NamespaceGroups::Assumed {
            pods.retain(|pod| groups::reports_pod(&self.inventory, pod));
            self.inventory.extend(pods);
        }
    }

    /// Adds further objects of the cluster.
    pub(crate) fn extend(&mut self, objects: Vec<Value>) {
        self.inventory.extend(objects);
    }

    /// Adds findings about input that is not among the objects.
    pub(crate) fn report_unread(&mut self, unread: Vec<Finding>) {
        self.findings.extend(unread);
    }

    /// Returns the permissions that the gateways need.
    pub(crate) fn permissions(&self) -> Vec<Permission> {
        self.inventory
            .gateways
            .iter()
            .flat_map(|gateway| permissions::needed(&self.inventory, gateway))
            .collect()
    }

    /// Returns whether the Roles and bindings among the objects grant a permission.
    pub(crate) fn grants(&self, permission: &Permission) -> bool {
        permission.is_granted_by(&self.inventory.objects)
    }

    /// Applies all rules, given the permissions that the gateways lack.
    pub(crate) fn finish(self, denied: &[Permission]) -> CheckReport {
        let inventory = self.inventory;
        let mut findings = self.findings;

        findings.extend(permissions::findings(denied));
        installation::examine(&inventory, &mut findings);
        placement::examine(&inventory, &mut findings);
        let jobs = functions::examine_jobs(&inventory, &mut findings);
        let functions = functions::examine(&inventory, &mut findings);
        let groups = if self.groups == NamespaceGroups::Assumed {
            groups::preview(&inventory, &functions, &mut findings)
        } else {
            Vec::new()
        };
        gitops::examine(&functions, &mut findings);
        local_volumes::examine(&inventory, &functions, &mut findings);

        findings.sort();
        findings.dedup();

        let specs = functions.iter().map(|function| &function.spec);
        CheckReport {
            origin: inventory.origin,
            findings,
            installations: inventory.gateways.len(),
            functions: specs.clone().filter(|spec| spec.has_routes).count(),
            members: specs.filter(|spec| spec.group.is_some()).count(),
            jobs,
            groups,
        }
    }
}

/// Returns the ConfigMaps from which the gateways among `objects` take options.
pub(crate) fn option_references(objects: &[Value]) -> BTreeSet<DataReference> {
    let mut references = BTreeSet::new();
    for object in objects {
        let Some(gateway) = Gateway::of(object, objects, &BTreeMap::new(), &mut Vec::new()) else {
            continue;
        };
        for (kind, name) in gateway.option_sources() {
            if kind == "ConfigMap" {
                references.insert(DataReference {
                    kind,
                    namespace: gateway.account.namespace.to_string(),
                    name: name.to_owned(),
                });
            }
        }
    }
    references
}

/// Returns the custom kinds that the gateways among `objects` scale.
pub(crate) fn custom_kinds(objects: &[Value]) -> BTreeSet<CustomKind> {
    objects
        .iter()
        .filter_map(|object| Gateway::of(object, objects, &BTreeMap::new(), &mut Vec::new()))
        .flat_map(|gateway| gateway.config.workload_kinds)
        .collect()
}

/// Returns the kinds of policies that the gateways among `objects` notice, or else those of the chart.
pub(crate) fn policy_kinds(objects: &[Value]) -> BTreeSet<PluginPolicyKind> {
    let kinds: BTreeSet<_> = objects
        .iter()
        .filter_map(|object| Gateway::of(object, objects, &BTreeMap::new(), &mut Vec::new()))
        .flat_map(|gateway| gateway.config.policy_kinds)
        .collect();
    if kinds.is_empty() {
        return BTreeSet::from_iter(network_policies::chart_policy_kinds());
    }
    kinds
}

#[cfg(test)]
mod compatibility_tests;
#[cfg(test)]
mod rename_tests;
#[cfg(test)]
mod tests;
