//! Decodes Kubernetes objects with k8s-openapi's deserializers. Pure.
//!
//! The `Deserialize` of a type such as `Pod` is megabytes of generic code, which is compiled again
//! for each deserializer, in each crate that uses it. [`Decode::from_json`] is not generic, so it
//! is compiled once, here. To read another type, add it to the list below.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::{
    apps, authorization, autoscaling, batch, coordination, core, discovery, events, networking,
    policy, rbac,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::core::{DynamicObject, ObjectMeta, PartialObjectMeta, Status};
use serde::Serialize;
use serde_json::ser::PrettyFormatter;
use serde_json::{Serializer, Value};
use slimfaas_config::describe_json_error;

/// A Kubernetes object, or a part of one, that can be read from JSON.
pub trait Decode: Sized {
    /// Decodes JSON text.
    ///
    /// # Errors
    /// Fails if the text is not JSON, or does not have the shape of this type.
    fn from_json(json: &str) -> serde_json::Result<Self>;

    /// Decodes a manifest, or a part of one.
    ///
    /// # Errors
    /// Fails with the first field that is invalid.
    fn from_value(value: &Value) -> Result<Self, InvalidField> {
        Self::from_json(&to_lines(value)).map_err(|error| InvalidField::new(value, &error))
    }
}

macro_rules! impl_decode {
    ($($decoded:ty,)*) => {$(
        impl Decode for $decoded {
            #[inline(never)]
            fn from_json(json: &str) -> serde_json::Result<Self> {
                serde_json::from_str(json)
            }
        }
    )*};
}

impl_decode! {
    apps::v1::DaemonSet,
    apps::v1::Deployment,
    apps::v1::StatefulSet,
    authorization::v1::SubjectAccessReview,
    autoscaling::v2::HorizontalPodAutoscaler,
    batch::v1::CronJob,
    batch::v1::Job,
    coordination::v1::Lease,
    core::v1::ConfigMap,
    core::v1::Event,
    core::v1::Namespace,
    core::v1::PersistentVolumeClaim,
    core::v1::Pod,
    core::v1::Secret,
    core::v1::Service,
    core::v1::ServiceAccount,
    discovery::v1::EndpointSlice,
    events::v1::Event,
    networking::v1::Ingress,
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
    rbac::v1::ClusterRole,
    rbac::v1::ClusterRoleBinding,
    DynamicObject,
    PartialObjectMeta<DynamicObject>,
    Status,

    // Parts of objects and of requests.
    batch::v1::JobSpec,
    core::v1::Container,
    core::v1::PodSpec,
    core::v1::PodTemplateSpec,
    json_patch::Patch,
    BTreeMap<String, String>,
    ByteString,
    ManagedFieldsEntry,
    ObjectMeta,
}

/// A field of a manifest that does not have the expected type.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {reason}")]
pub struct InvalidField {
    /// A path such as `spec.ports[0].port`, or `.` for the whole value.
    pub path: String,
    /// The expectation. It does not quote the value, which may be a secret.
    pub reason: String,
}

impl InvalidField {
    /// Locates an error in the text that [`to_lines`] has written for `value`. Tracking the path
    /// while decoding would need a second deserializer.
    fn new(value: &Value, error: &serde_json::Error) -> Self {
        let path = path_of_line(value, error.line(), &mut 0).unwrap_or_default();
        let position = format!(" at line {} column {}", error.line(), error.column());

        Self {
            path: path.strip_prefix('.').unwrap_or(".").to_owned(),
            reason: describe_json_error(error).replace(&position, ""),
        }
    }
}

/// Writes JSON in which each value starts a line, so that the line of an error identifies it.
fn to_lines(value: &Value) -> String {
    let mut json = Vec::new();
    let mut serializer = Serializer::with_formatter(&mut json, PrettyFormatter::with_indent(b""));
    value
        .serialize(&mut serializer)
        .expect("a Value is valid JSON");
    String::from_utf8(json).expect("JSON is UTF-8")
}

/// Returns the path of the part of `value` that starts or ends in the line `wanted` of
/// [`to_lines`]. `line` counts the lines that were visited.
fn path_of_line(value: &Value, wanted: usize, line: &mut usize) -> Option<String> {
    *line += 1;
    let first_line = *line;

    match value {
        Value::Array(items) => {
            for (position, item) in items.iter().enumerate() {
                if let Some(rest) = path_of_line(item, wanted, line) {
                    return Some(format!("[{position}]{rest}"));
                }
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                if let Some(rest) = path_of_line(field, wanted, line) {
                    return Some(format!(".{name}{rest}"));
                }
            }
        }
        _ => {}
    }

    // A closing bracket has a line of its own, unless the array or object is empty.
    if *line > first_line {
        *line += 1;
    }
    (wanted == first_line || wanted == *line).then(String::new)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_the_invalid_field_without_its_value() {
        let metadata = json!({"annotations": {"a": "two\nlines"}, "finalizers": [], "labels": {}});

        for port in [
            json!("secret"),
            json!(1.5),
            json!([]),
            json!([80]),
            json!({"a": 1}),
        ] {
            let ports = json!([{"port": 80}, {"port": port}]);
            let service = json!({"metadata": metadata, "spec": {"ports": ports}});

            let error = core::v1::Service::from_value(&service).unwrap_err();

            assert_eq!(error.path, "spec.ports[1].port", "{port}");
            assert_eq!(error.reason, "invalid value, expected i32", "{port}");
        }
    }
}
