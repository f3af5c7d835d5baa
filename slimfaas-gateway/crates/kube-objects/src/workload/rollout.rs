//! Reads the progress of a rollout from a workload's status. Pure.

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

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

/// The state of a rollout according to the workload's controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutStatus {
    /// The status describes an earlier spec.
    Unobserved,
    /// No pod is left to replace, which also holds for a workload without pods.
    Updated,
    /// Pods of an earlier template are yet to be replaced.
    Replacing,
    /// Pods of an earlier template are left after `progressDeadlineSeconds`.
    Overdue,
    /// The rollout waits for its owner, who has paused it or deletes the pods by hand.
    Held,
}

impl RolloutStatus {
    pub(crate) fn of_deployment(object: &Deployment) -> Self {
        let (Some(spec), Some(status)) = (&object.spec, &object.status) else {
            return Self::Unobserved;
        };
        if spec.paused == Some(true) {
            return Self::Held;
        }
        if status.observed_generation < object.metadata.generation {
            return Self::Unobserved;
        }
        if status.replicas.unwrap_or(0) <= status.updated_replicas.unwrap_or(0) {
            return Self::Updated;
        }

        let conditions = status.conditions.iter().flatten();
        let mut reasons = conditions.filter_map(|condition| condition.reason.as_deref());
        if reasons.any(|reason| reason == "ProgressDeadlineExceeded") {
            Self::Overdue
        } else {
            Self::Replacing
        }
    }

    pub(crate) fn of_stateful_set(object: &StatefulSet) -> Self {
        let (Some(spec), Some(status)) = (&object.spec, &object.status) else {
            return Self::Unobserved;
        };
        if status.observed_generation < object.metadata.generation {
            return Self::Unobserved;
        }

        // Terminating pods count as replicas, but never as updated ones.
        let pods = status.replicas.min(spec.replicas.unwrap_or(1));
        let outdated = pods.saturating_sub(status.updated_replicas.unwrap_or(0));
        let strategy = spec.update_strategy.clone().unwrap_or_default();
        let partition = strategy.rolling_update.and_then(|update| update.partition);

        if status.current_revision == status.update_revision || outdated <= partition.unwrap_or(0) {
            Self::Updated
        } else if strategy.type_.as_deref() == Some("OnDelete") {
            Self::Held
        } else {
            Self::Replacing
        }
    }

    /// Reads the fields that custom kinds commonly copy from Deployments, where they exist.
    pub(crate) fn of_custom(generation: Option<i64>, spec: &Value, status: &Value) -> Self {
        if spec["paused"] == true {
            return Self::Held;
        }

        // Argo Rollouts writes the generation as a string.
        let observed = match &status["observedGeneration"] {
            Value::String(text) => text.parse().ok(),
            other => other.as_i64(),
        };
        if observed.is_some() && observed < generation {
            return Self::Unobserved;
        }

        // Argo Rollouts omits counts of zero, so only the revisions show an aborted rollout.
        let is_unpromoted =
            status["stableRS"].is_string() && status["stableRS"] != status["currentPodHash"];
        let updated = status["updatedReplicas"].as_u64();
        let has_outdated_pods = updated.is_some() && updated < status["replicas"].as_u64();
        if is_unpromoted || has_outdated_pods {
            Self::Replacing
        } else {
            Self::Updated
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RolloutStatus::{Held, Overdue, Replacing, Unobserved, Updated};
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
            (json!({}), json!({}), Replacing),
            (json!({}), json!({"updatedReplicas": 3}), Updated),
            (json!({}), json!({"observedGeneration": 1}), Unobserved),
            (json!({}), overdue, Overdue),
            (json!({"paused": true}), json!({}), Held),
        ] {
            let found = RolloutStatus::of_deployment(&object(&spec, &status));
            assert_eq!(found, expected, "{spec} {status}");
        }
    }

    #[test]
    fn reads_stateful_sets() {
        for (strategy, revision, expected) in [
            (json!({}), "a", Updated),
            (json!({}), "b", Replacing),
            (json!({"rollingUpdate": {"partition": 1}}), "b", Replacing),
            (json!({"rollingUpdate": {"partition": 2}}), "b", Updated),
            (json!({"type": "OnDelete"}), "b", Held),
        ] {
            let spec = json!({"updateStrategy": strategy});
            let status = json!({"currentRevision": "a", "updateRevision": revision});
            let found = RolloutStatus::of_stateful_set(&object(&spec, &status));
            assert_eq!(found, expected, "{spec} {status}");
        }
    }

    #[test]
    fn reads_custom_kinds() {
        for (status, expected) in [
            (json!({"replicas": 2}), Updated),
            (json!({"replicas": 2, "updatedReplicas": 1}), Replacing),
            (json!({"stableRS": "a", "currentPodHash": "b"}), Replacing),
            (json!({"observedGeneration": "1"}), Unobserved),
        ] {
            let found = RolloutStatus::of_custom(Some(2), &Value::Null, &status);
            assert_eq!(found, expected, "{status}");
        }
    }
}
