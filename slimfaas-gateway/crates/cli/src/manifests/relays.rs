//! Examines the service meshes of gateways, and reads what the plans of functions need to know
//! about meshes.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use slimfaas_kube_objects::destination_rule::{RuleHost, SubsetRule};
use slimfaas_kube_objects::mesh::{self, MeshSettings};
use slimfaas_kubernetes::offline::OfflineIndex;
use slimfaas_model::plan::{AgentSupport, Mesh};
use slimfaas_registry::view::Function;

use super::finding::Finding;
use super::inventory::Inventory;
use super::manifest::{name, namespace, template, typed};

pub(super) fn examine_gateway(inventory: &Inventory, object: &Value, findings: &mut Vec<Finding>) {
    let Some(mesh) = mesh_of(inventory, object) else {
        return;
    };

    let message = |effect: &str| {
        format!(
            "its pods get {mesh}, so {effect}; remove them from the mesh with {}",
            mesh.opt_out()
        )
    };
    let without_identity = "node agents would drop its calls, and could not report to it";

    if mesh.is_sidecar() {
        findings.push(Finding::error(object, message("they refuse to serve")));
    } else if inventory.agents().is_some() {
        findings.push(Finding::error(object, message(without_identity)));
    } else if inventory.agent_support() != AgentSupport::NotInstalled {
        // Manifests do not show whether the cluster has agents.
        findings.push(Finding::warning(object, message(without_identity)));
    }
}

/// Adds what the gateway of the namespace `served` would know about meshes to its `index`.
pub(super) fn add_to_index(inventory: &Inventory, served: &str, index: &mut OfflineIndex) {
    index.set_namespace_mesh(served, settings_of(inventory, served));
    for (object, rule) in subset_rules(inventory) {
        if is_watched(inventory, served, object) {
            index.add_subset_rule(rule);
        }
    }
}

/// Reports the DestinationRules that divide a waking Service, and that its gateway does not read.
pub(super) fn examine_subsets(
    inventory: &Inventory,
    functions: &[Arc<Function>],
    findings: &mut Vec<Finding>,
) {
    let mut waking = BTreeSet::new();
    for function in functions {
        for route in function.plan.traffic.selecting() {
            if route.eligibility.is_ok() {
                waking.extend(RuleHost::matching(&function.id.namespace, &route.service));
            }
        }
    }

    for (object, rule) in subset_rules(inventory) {
        if waking.contains(&rule.host) {
            let message = format!(
                "calls to its subsets fail during sleep, and the gateway does not read this rule; \
                 move it to the namespace {}, so that its workloads stay up",
                rule.host.namespace
            );
            findings.push(Finding::error(object, message));
        }
    }
}

fn subset_rules(inventory: &Inventory) -> impl Iterator<Item = (&Value, SubsetRule)> {
    inventory
        .of_kind("DestinationRule")
        .filter_map(|object| Some((object, SubsetRule::of(typed(object)?)?)))
}

/// Returns whether the gateway of the namespace `served` watches the namespace of `object`.
fn is_watched(inventory: &Inventory, served: &str, object: &Value) -> bool {
    match inventory.gateway_for(served) {
        Some(gateway) => {
            gateway.config.namespace_label.is_some() || gateway.serves(namespace(object))
        }
        None => namespace(object) == served,
    }
}

/// Returns the mesh that the pods of a workload would join.
fn mesh_of(inventory: &Inventory, workload: &Value) -> Option<Mesh> {
    mesh::of_template(
        &template(workload)?,
        settings_of(inventory, namespace(workload)),
    )
}

fn settings_of(inventory: &Inventory, namespace: &str) -> MeshSettings {
    let object = inventory
        .of_kind("Namespace")
        .find(|object| name(object) == namespace);
    let metadata = object.and_then(|object| typed(&object["metadata"]));
    MeshSettings::of_namespace(&metadata.unwrap_or_default())
}
