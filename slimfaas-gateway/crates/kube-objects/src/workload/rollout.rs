//! Reads the progress of a rollout from a workload's status. Pure.
//!
//! The controller only knows whether pods of an earlier template are left, so it reports a workload
//! without pods as complete. The result is `None` while the status describes an earlier spec.

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use slimfaas_model::scaling::workload::Rollout;

use crate::decode::Decode;

/// Identifies a pod template. It is stored in records: if a release of the gateway computes it
/// differently, each sleeping workload starts once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateHash(u32);

impl TemplateHash {
    /// Hashes a template, independently of the order of its keys.
    pub fn of(template: &impl Serialize) -> Self {
        let mut template = json!(template);
        template.sort_all_objects();
        Self(crc32fast::hash(template.to_string().as_bytes()))
    }

    /// Hashes the template of the Deployment from which a ReplicaSet was created.
    pub fn of_replica_set(object: &Value) -> Option<Self> {
        let mut template = PodTemplateSpec::from_value(&object["spec"]["template"]).ok()?;
        let labels = template.metadata.as_mut()?.labels.as_mut()?;
        labels.remove("pod-template-hash");
        Some(Self::of(&template))
    }
}

pub(crate) fn of_deployment(object: &Deployment) -> Option<Rollout> {
    let spec = object.spec.as_ref()?;
    let status = object.status.as_ref()?;
    if spec.paused == Some(true) {
        return Some(Rollout::Dormant);
    }
    if status.observed_generation < object.metadata.generation {
        return None;
    }
    if status.replicas.unwrap_or(0) <= status.updated_replicas.unwrap_or(0) {
        return Some(Rollout::Complete);
    }

    let conditions = status.conditions.iter().flatten();
    let mut reasons = conditions.filter_map(|condition| condition.reason.as_deref());
    if reasons.any(|reason| reason == "ProgressDeadlineExceeded") {
        Some(Rollout::Failed)
    } else {
        Some(Rollout::Unfinished)
    }
}

pub(crate) fn of_stateful_set(object: &StatefulSet) -> Option<Rollout> {
    let spec = object.spec.as_ref()?;
    let status = object.status.as_ref()?;
    if status.observed_generation < object.metadata.generation {
        return None;
    }

    // Terminating pods count as replicas, but never as updated ones.
    let pods = status.replicas.min(spec.replicas.unwrap_or(1));
    let outdated = pods.saturating_sub(status.updated_replicas.unwrap_or(0));
    let strategy = spec.update_strategy.clone().unwrap_or_default();
    let partition = strategy.rolling_update.and_then(|update| update.partition);

    if status.current_revision == status.update_revision || outdated <= partition.unwrap_or(0) {
        Some(Rollout::Complete)
    } else if strategy.type_.as_deref() == Some("OnDelete") {
        Some(Rollout::Dormant)
    } else {
        Some(Rollout::Unfinished)
    }
}

/// Reads the fields that custom kinds commonly copy from Deployments, where they exist.
pub(crate) fn of_custom(generation: Option<i64>, spec: &Value, status: &Value) -> Option<Rollout> {
    if spec["paused"] == true {
        return Some(Rollout::Dormant);
    }

    // Argo Rollouts writes the generation as a string.
    let observed = match &status["observedGeneration"] {
        Value::String(text) => text.parse().ok(),
        other => other.as_i64(),
    };
    if observed.is_some() && observed < generation {
        return None;
    }

    // Argo Rollouts omits counts of zero, so only the revisions show an aborted rollout.
    let is_unpromoted =
        status["stableRS"].is_string() && status["stableRS"] != status["currentPodHash"];
    let updated = status["updatedReplicas"].as_u64();
    let has_outdated_pods = updated.is_some() && updated < status["replicas"].as_u64();
    if is_unpromoted || has_outdated_pods {
        Some(Rollout::Unfinished)
    } else {
        Some(Rollout::Complete)
    }
}

#[cfg(test)]
mod tests {
    use super::Rollout::{Complete, Dormant, Failed, Unfinished};
    use super::*;
    use crate::fixtures::decoded;

    fn object<K: Decode>(spec: &Value, status: &Value) -> K {
        let mut object = json!({
            "metadata": {"generation": 2},
            "spec": {"replicas": 3},
            "status": {"observedGeneration": 2, "replicas": 3, "updatedReplicas": 1},
        });
        json_patch::merge(&mut object, &json!({"spec": spec, "status": status}));
        decoded(&object)
    }

    #[test]
    fn reads_deployments() {
        let overdue = json!({"conditions": [{"reason": "ProgressDeadlineExceeded"}]});
        for (spec, status, expected) in [
            (json!({}), json!({}), Some(Unfinished)),
            (json!({}), json!({"updatedReplicas": 3}), Some(Complete)),
            (json!({}), json!({"observedGeneration": 1}), None),
            (json!({}), overdue, Some(Failed)),
            (json!({"paused": true}), json!({}), Some(Dormant)),
        ] {
            let found = of_deployment(&object(&spec, &status));
            assert_eq!(found, expected, "{spec} {status}");
        }
    }

    #[test]
    fn reads_stateful_sets() {
        for (strategy, revision, expected) in [
            (json!({}), "a", Some(Complete)),
            (json!({}), "b", Some(Unfinished)),
            (
                json!({"rollingUpdate": {"partition": 1}}),
                "b",
                Some(Unfinished),
            ),
            (
                json!({"rollingUpdate": {"partition": 2}}),
                "b",
                Some(Complete),
            ),
            (json!({"type": "OnDelete"}), "b", Some(Dormant)),
        ] {
            let spec = json!({"updateStrategy": strategy});
            let status = json!({"currentRevision": "a", "updateRevision": revision});
            let found = of_stateful_set(&object(&spec, &status));
            assert_eq!(found, expected, "{spec} {status}");
        }
    }

    #[test]
    fn reads_custom_kinds() {
        for (status, expected) in [
            (json!({"replicas": 2}), Some(Complete)),
            (
                json!({"replicas": 2, "updatedReplicas": 1}),
                Some(Unfinished),
            ),
            (
                json!({"stableRS": "a", "currentPodHash": "b"}),
                Some(Unfinished),
            ),
            (json!({"observedGeneration": "1"}), None),
        ] {
            let found = of_custom(Some(2), &Value::Null, &status);
            assert_eq!(found, expected, "{status}");
        }
    }
}
