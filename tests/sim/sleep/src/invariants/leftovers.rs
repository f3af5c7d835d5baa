//! After the group or the gateway is removed, no object, label, annotation or field manager of
//! SlimFaas is left in the namespace.

use serde_json::Value;

use super::{Checked, violated};
use crate::application::NAMESPACE;
use crate::cluster::SimulatedCluster;

pub(crate) fn check(cluster: &SimulatedCluster) -> Checked {
    for resource in &cluster.written_resources {
        for object in cluster.api.all(resource) {
            let mut metadata = object["metadata"].clone();
            if let Some(entries) = metadata["managedFields"].as_array_mut() {
                entries.retain(|entry| !is_last_scale_up(entry));
            }

            if metadata["namespace"] == NAMESPACE && metadata.to_string().contains("slimfaas") {
                return violated("leftovers", format!("one of the {resource} is {object}"));
            }
        }
    }
    Ok(())
}

/// Kubernetes names the last client of `/scale`, which cannot remove that entry.
fn is_last_scale_up(entry: &Value) -> bool {
    entry["subresource"] == "scale" && entry["operation"] == "Update"
}
