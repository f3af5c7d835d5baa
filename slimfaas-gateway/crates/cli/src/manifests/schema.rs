//! Finds the objects that the rules would skip, because they cannot be decoded.

use k8s_openapi::Resource;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Namespace, PodTemplateSpec, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::Value;
use slimfaas_kube_objects::decode::Decode;

use super::manifest::{kind, runs_pods, text};

#[derive(Debug, thiserror::Error)]
pub(super) enum SchemaError {
    #[error("was not examined completely: {path}: {reason}; see `kubectl apply --dry-run=server`")]
    Field { path: String, reason: String },
    #[error("was not examined completely; use apiVersion {0}")]
    Version(&'static str),
}

/// Checks that an object of a kind that the rules read has the types of that kind.
pub(super) fn validate(object: &Value) -> Result<(), SchemaError> {
    let template = &object["spec"]["template"];
    if runs_pods(object) && !template.is_null() {
        decode::<PodTemplateSpec>(template, "spec.template.")?;
    }

    validate_as::<CronJob>(object)?;
    validate_as::<DaemonSet>(object)?;
    validate_as::<Deployment>(object)?;
    validate_as::<HorizontalPodAutoscaler>(object)?;
    validate_as::<Ingress>(object)?;
    validate_as::<Job>(object)?;
    validate_as::<Namespace>(object)?;
    validate_as::<NetworkPolicy>(object)?;
    validate_as::<PodDisruptionBudget>(object)?;
    validate_as::<Service>(object)?;
    validate_as::<ServiceAccount>(object)?;
    validate_as::<StatefulSet>(object)
}

/// Decodes an object as `T`, if it is of that kind.
fn validate_as<T: Resource + Decode>(object: &Value) -> Result<(), SchemaError> {
    let version = text(&object["apiVersion"]);
    let (group, _) = version.split_once('/').unwrap_or_default();
    // A custom resource may have the same kind. Its group is a domain name.
    let is_custom = group.contains('.') && group != T::GROUP;
    if kind(object) != T::KIND || is_custom {
        return Ok(());
    }

    if version != T::API_VERSION {
        return Err(SchemaError::Version(T::API_VERSION));
    }
    decode::<T>(object, "")
}

/// Decodes the `value` at the path `prefix` of its object.
fn decode<T: Decode>(value: &Value, prefix: &str) -> Result<(), SchemaError> {
    let Err(error) = T::from_value(value) else {
        return Ok(());
    };

    Err(SchemaError::Field {
        path: format!("{prefix}{}", error.path),
        reason: error.reason,
    })
}
