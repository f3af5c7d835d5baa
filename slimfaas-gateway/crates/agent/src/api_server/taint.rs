//! Removes the startup taint, which keeps the scheduler from using a node before its agent guards.

use std::time::Duration;

use futures::stream::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams};
use kube::runtime::watcher::Event;
use serde_json::{Value, json};
use slimfaas_kube_objects::client::with_timeout;
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_kube_objects::watches;

use super::{NodeApi, NodeApiError};

/// Pause after a failure. It is short, because callers may be waiting for the node.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

impl NodeApi {
    /// Removes the taint `key` whenever `node` has it, and never returns. Once would not be enough:
    /// Karpenter copies its startup taints to a node some time after the node has registered.
    pub(crate) async fn run_taint_removal(self, node: String, key: String) {
        loop {
            if let Err(error) = self.watch_and_remove_taint(&node, &key).await {
                tracing::warn!(%error, %key, "failed to remove the startup taint; will retry");
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn watch_and_remove_taint(&self, name: &str, key: &str) -> Result<(), NodeApiError> {
        let nodes = Api::all_with(self.client.clone(), &ApiResource::erase::<Node>(&()));
        let mut events = nodes
            .collection()
            .watch(watches::config().fields(&format!("metadata.name={name}")));
        let params = PatchParams::default();

        while let Some(event) = events.next().await {
            let event = event.map_err(|error| NodeApiError::Failed(error.to_string()))?;
            let (Event::InitApply(node) | Event::Apply(node)) = event else {
                continue;
            };
            let Some(patch) = plan_removal(&node, key).map(Patch::Merge) else {
                continue;
            };

            let result = with_timeout(nodes.patch(name, &params, &patch)).await;
            match result.map_err(NodeApiError::of) {
                Ok(_) => tracing::info!(%key, "removed the startup taint"),
                // The watch is about to report the newer version.
                Err(NodeApiError::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Returns the merge patch that removes the taint `key`, if the node has it. A patch replaces the
/// whole list, so it names the version: other controllers change a new node's taints too.
fn plan_removal(node: &DynamicObject, key: &str) -> Option<Value> {
    let taints = node.data["spec"]["taints"].as_array()?;
    let others: Vec<_> = taints.iter().filter(|taint| taint["key"] != key).collect();
    if others.len() == taints.len() {
        return None;
    }

    Some(json!({
        "metadata": {"resourceVersion": node.metadata.resource_version},
        "spec": {"taints": others},
    }))
}

#[cfg(test)]
mod tests {
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    fn with_taints(taints: &Value) -> Value {
        json!({"metadata": {"resourceVersion": "7"}, "spec": {"taints": taints}})
    }

    #[test]
    fn removes_each_effect_of_its_key_from_the_version_that_it_has_read() {
        let repels = json!({"key": "startup", "effect": "NoSchedule"});
        let evicts = json!({"key": "startup", "value": "true", "effect": "NoExecute"});
        let other =
            json!({"key": "gpu", "effect": "NoExecute", "timeAdded": "2026-01-01T00:00:00Z"});

        for (taints, remaining) in [
            (Value::Null, None),
            (json!([other]), None),
            (json!([repels]), Some(json!([]))),
            (json!([repels, other, evicts]), Some(json!([other]))),
        ] {
            let node: DynamicObject = decoded(&with_taints(&taints));
            let expected = remaining.as_ref().map(with_taints);
            assert_eq!(plan_removal(&node, "startup"), expected, "{taints}");
        }
    }
}
