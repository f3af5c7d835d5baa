//! Finds the volumes that Karpenter would destroy with their node, once sleep has emptied it. The
//! Cluster Autoscaler does not mark its nodes.

use std::sync::Arc;

use serde_json::Value;
use slimfaas_kube_objects::pod_spec::data::{self, MountedClaim};
use slimfaas_model::plan::ScaleToZero;
use slimfaas_registry::view::Function;

use super::finding::Finding;
use super::inventory::Inventory;
use super::manifest::{is_workload_of, items, kind, name, template, text};

/// Returns whether an object is a Node that Karpenter removes when it is empty.
pub(crate) fn is_removable_node(object: &Value) -> bool {
    let metadata = &object["metadata"];
    kind(object) == "Node"
        && metadata["labels"]["karpenter.sh/nodepool"].is_string()
        && metadata["annotations"]["karpenter.sh/do-not-disrupt"] != "true"
}

/// Warns of each of the `functions` that sleeps, and has a volume on a removable node.
pub(super) fn examine(
    inventory: &Inventory,
    functions: &[Arc<Function>],
    findings: &mut Vec<Finding>,
) {
    for volume in inventory.of_kind("PersistentVolume") {
        let mut nodes = inventory.of_kind("Node");
        let Some(node) = nodes.find(|node| is_removable_node(node) && is_tied_to(volume, node))
        else {
            continue;
        };

        let claim = &volume["spec"]["claimRef"];
        let namespace = text(&claim["namespace"]);
        for object in inventory.in_namespace(namespace) {
            let mut sleeping = functions.iter().filter(|function| may_stop(function));
            if writes_to(object, text(&claim["name"]))
                && sleeping.any(|function| is_workload_of(object, function))
            {
                let message = format!(
                    "Karpenter may remove the node {} while it sleeps, and the local volume {} \
                     with it; use a network volume, or annotate the Node with \
                     karpenter.sh/do-not-disrupt: \"true\"",
                    name(node),
                    name(volume)
                );
                findings.push(Finding::warning(object, message));
            }
        }
    }
}

/// Each provisioner has a label of its own for the node, so only the value is compared.
fn is_tied_to(volume: &Value, node: &Value) -> bool {
    let host_name = node["metadata"]["labels"]["kubernetes.io/hostname"].as_str();
    let terms = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];

    items(terms)
        .flat_map(|term| items(&term["matchExpressions"]).chain(items(&term["matchFields"])))
        .filter(|requirement| requirement["operator"] == "In")
        .flat_map(|requirement| items(&requirement["values"]))
        .map(text)
        .any(|value| value == name(node) || Some(value) == host_name)
}

fn writes_to(workload: &Value, claim: &str) -> bool {
    let Some(pod) = template(workload).and_then(|template| template.spec) else {
        return false;
    };
    let mounted = data::claims(&pod);
    mounted
        .iter()
        .any(|mounted| is_claim_of(mounted, name(workload), claim))
}

/// A StatefulSet names its claims `TEMPLATE-NAME-ORDINAL`.
fn is_claim_of(mounted: &MountedClaim<'_>, workload: &str, claim: &str) -> bool {
    if !mounted.is_from_template {
        return mounted.name == claim;
    }
    let ordinal = claim.strip_prefix(&format!("{}-{workload}-", mounted.name));
    ordinal.is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
}

fn may_stop(function: &Function) -> bool {
    let sleep = function.plan.sleep;
    !sleep.has_minimum && sleep.scale_to_zero != ScaleToZero::Harmful
}
