//! Reads the state of a workload, with one function for each [`StateReader`]. Only these functions
//! know where a kind declares its replicas, its readiness and its pods.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentStrategy, StatefulSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::DynamicObject;
use serde::Deserialize;
use serde_json::Value;
use slimfaas_model::function::WorkloadKind;
use slimfaas_model::plan::WorkloadLifecycle;

use super::rollout::{self, TemplateHash};
use super::{DeclaredPods, Workload, unsigned};
use crate::bounds;
use crate::decode::Decode;
use crate::failure::deployment_failure;
use crate::kinds::{self, KindInfo, StateReader};

impl Workload {
    /// Converts a manifest of any kind, or returns `None` if it is no valid workload.
    pub fn of_manifest(object: &Value) -> Option<Self> {
        let kind = match kinds::custom_kind_of(object) {
            Some(custom) => custom.leak(),
            None => KindInfo::named(object["kind"].as_str()?)?.kind,
        };

        Self::of_object(kind, DynamicObject::from_value(object).ok()?)
    }

    /// Converts an object with the reader of its kind, or returns `None` if it is no valid workload.
    pub fn of_object(kind: WorkloadKind, object: DynamicObject) -> Option<Self> {
        match KindInfo::of(kind).reader {
            StateReader::Deployment => Self::of_deployment(typed(&object)?),
            StateReader::StatefulSet => Self::of_stateful_set(typed(&object)?),
            StateReader::DeploymentLike => Self::of_deployment_like(kind, object),
            StateReader::Operator(row) => Self::of_operator_resource(kind, row, object),
        }
    }

    /// Converts a Deployment, or returns `None` if it is being deleted or lacks a required field.
    pub fn of_deployment(object: Deployment) -> Option<Self> {
        let failure = deployment_failure(&object);
        let rollout = rollout::of_deployment(&object);
        let spec = object.spec?;
        let ready = object.status.and_then(|status| status.ready_replicas);

        let workload = Self::new(
            object.metadata,
            WorkloadKind::Deployment,
            spec.replicas,
            ready,
            pods_of(&spec.template),
        )?;
        Some(Self {
            failure,
            rollout,
            startup_limit: workload
                .startup_limit
                .max(spec.progress_deadline_seconds.map(seconds)),
            recreates: workload.recreates || spec.strategy.as_ref().is_some_and(recreates),
            can_surge: spec.strategy.is_none_or(can_surge),
            ..workload
        })
    }

    /// Converts a StatefulSet, or returns `None` if it is being deleted or lacks a required field.
    pub fn of_stateful_set(object: StatefulSet) -> Option<Self> {
        let rollout = rollout::of_stateful_set(&object);
        let spec = object.spec?;
        let ready = object.status.and_then(|status| status.ready_replicas);
        let first_ordinal = spec.ordinals.and_then(|ordinals| ordinals.start);
        let has_claims = spec
            .volume_claim_templates
            .is_some_and(|claims| !claims.is_empty());
        let when_scaled = spec
            .persistent_volume_claim_retention_policy
            .and_then(|policy| policy.when_scaled);

        let workload = Self::new(
            object.metadata,
            WorkloadKind::StatefulSet,
            spec.replicas,
            ready,
            pods_of(&spec.template),
        )?;
        Some(Self {
            rollout,
            first_ordinal: first_ordinal.map_or(0, unsigned),
            lifecycle: WorkloadLifecycle {
                has_stable_pods: true,
                stops_in_order: spec.pod_management_policy.as_deref() != Some("Parallel"),
                deletes_claims: has_claims && when_scaled.as_deref() == Some("Delete"),
                ..workload.lifecycle
            },
            ..workload
        })
    }

    /// Converts a custom resource, or returns `None` if it has no valid pod template.
    fn of_deployment_like(kind: WorkloadKind, object: DynamicObject) -> Option<Self> {
        let spec = &object.data["spec"];
        let status = &object.data["status"];
        let template = PodTemplateSpec::from_value(&spec["template"]).unwrap_or_default();
        // An Argo Rollout with a `workloadRef` has an empty template.
        if !bounds::is_outline(&object.metadata) && template.spec.as_ref()?.containers.is_empty() {
            return None;
        }

        let rollout = rollout::of_custom(object.metadata.generation, spec, status);
        let replicas = i32::deserialize(&spec["replicas"]).ok();
        let ready = i32::deserialize(&status["readyReplicas"]).ok();
        let mut workload = Self::new(object.metadata, kind, replicas, ready, pods_of(&template))?;
        workload.rollout = rollout;
        let deadline = i32::deserialize(&spec["progressDeadlineSeconds"]).ok();
        workload.startup_limit = workload.startup_limit.max(deadline.map(seconds));
        workload.recreates |= spec["strategy"]["type"] == "Recreate";

        // Only a pod that comes back under its name finds its claims again.
        let has_stable_pods = KindInfo::of(kind).has_stable_pods;
        let has_claims = spec["volumeClaimTemplates"].get(0).is_some();
        let when_scaled = &spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"];
        let keeps_claims = has_stable_pods && when_scaled != "Delete";
        workload.lifecycle.has_stable_pods = has_stable_pods;
        workload.lifecycle.stops_in_order =
            has_stable_pods && spec["podManagementPolicy"] != "Parallel";
        workload.lifecycle.deletes_claims = has_claims && !keeps_claims;
        Some(workload)
    }
}

fn typed<K: Decode>(object: &DynamicObject) -> Option<K> {
    K::from_json(&serde_json::to_string(object).ok()?).ok()
}

fn pods_of(template: &PodTemplateSpec) -> DeclaredPods<'_> {
    let metadata = template.metadata.as_ref();
    DeclaredPods {
        revision: TemplateHash::of(template),
        labels: metadata.and_then(|metadata| metadata.labels.as_ref()),
        annotations: metadata.and_then(|metadata| metadata.annotations.as_ref()),
        spec: template.spec.as_ref(),
    }
}

fn seconds(count: i32) -> Duration {
    Duration::from_secs(unsigned(count).into())
}

fn recreates(strategy: &DeploymentStrategy) -> bool {
    strategy.type_.as_deref() == Some("Recreate")
}

fn can_surge(strategy: DeploymentStrategy) -> bool {
    if recreates(&strategy) {
        return false;
    }

    let is_zero = match strategy.rolling_update.and_then(|update| update.max_surge) {
        Some(IntOrString::Int(pods)) => pods == 0,
        Some(IntOrString::String(percent)) => percent == "0%",
        None => false,
    };
    !is_zero
}
