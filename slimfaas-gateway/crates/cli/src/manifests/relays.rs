//! Examines the service meshes of gateways and functions.

use serde_json::Value;
use slimfaas_kube_objects::mesh;
use slimfaas_model::plan::{AgentSupport, Conflict, Mesh, MeshEffect};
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

pub(super) fn examine_function(
    inventory: &Inventory,
    object: &Value,
    function: &Function,
    findings: &mut Vec<Finding>,
) {
    if let Some(mesh) = mesh_of(inventory, object) {
        for conflict in mesh.conflicts_on_replicas(&function.spec, inventory.agent_support()) {
            findings.push(mesh_finding(object, &conflict));
        }
    }
}

fn mesh_finding(object: &Value, conflict: &Conflict) -> Finding {
    match conflict {
        Conflict::Mesh {
            effect: MeshEffect::UnreliableSleep,
            ..
        } => Finding::warning(object, conflict.to_problem()),
        _ => Finding::error(object, conflict.to_problem()),
    }
}

/// Returns the mesh that the pods of a workload would join.
pub(super) fn mesh_of(inventory: &Inventory, workload: &Value) -> Option<Mesh> {
    let namespace = inventory
        .of_kind("Namespace")
        .find(|object| name(object) == namespace(workload));
    let metadata = namespace.and_then(|object| typed(&object["metadata"]));
    mesh::of_template(&template(workload)?, &metadata.unwrap_or_default())
}
