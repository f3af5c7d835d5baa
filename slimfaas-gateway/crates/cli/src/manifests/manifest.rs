//! Reads the fields of manifests without requiring them to be valid.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::{Map, Value, json};
use slimfaas_config::annotations;
use slimfaas_kube_objects::decode::Decode;
use slimfaas_kube_objects::kinds;
use slimfaas_kube_objects::kinds::KindInfo;
use slimfaas_registry::view::Function;

/// Returns the namespace that the objects name, if they name exactly one. `helm template` leaves it
/// out of some objects of a release.
pub(crate) fn only_namespace(objects: &[Value]) -> Option<String> {
    let mut named = objects
        .iter()
        .map(namespace)
        .filter(|name| !name.is_empty());
    let first = named.next()?;
    if named.any(|other| other != first) {
        return None;
    }
    Some(first.to_owned())
}

/// Gives values the types in which an API server would return them: without nulls, with integers
/// for whole numbers, and with strings for quantities. Also converts the `SlimFaas/…` annotations
/// that are no strings, and collects their names.
pub(super) fn convert_types(value: &mut Value, unquoted: &mut Vec<String>) {
    match value {
        Value::Array(items) => {
            items.retain(|item| !item.is_null());
            for item in items {
                convert_types(item, unquoted);
            }
        }
        Value::Object(fields) => {
            fields.retain(|name, field| !field.is_null() || annotations::is_ours(name));
            for (name, field) in fields {
                convert_types(field, unquoted);
                stringify_field(name, field, unquoted);
            }
        }
        // Helm prints large integers as floats, such as 1e+06.
        Value::Number(number) if number.is_f64() => {
            let digits = number.as_f64().unwrap_or_default().to_string();
            if let Ok(integer) = digits.parse::<i64>() {
                *number = integer.into();
            }
        }
        _ => {}
    }
}

fn stringify_field(name: &str, field: &mut Value, unquoted: &mut Vec<String>) {
    match (name, &mut *field) {
        ("target", Value::Object(target)) => {
            for (name, quantity) in target {
                if matches!(&**name, "value" | "averageValue") {
                    stringify_quantity(quantity);
                }
            }
        }
        ("divisor" | "sizeLimit", _) => stringify_quantity(field),
        ("requests" | "limits" | "overhead", Value::Object(quantities)) => {
            for quantity in quantities.values_mut() {
                stringify_quantity(quantity);
            }
        }
        ("annotations", Value::Object(entries)) => stringify_annotations(entries, unquoted),
        _ => {}
    }
}

fn stringify_quantity(quantity: &mut Value) {
    if quantity.is_number() {
        *quantity = json!(quantity.to_string());
    }
}

fn stringify_annotations(entries: &mut Map<String, Value>, unquoted: &mut Vec<String>) {
    for (key, entry) in entries {
        if annotations::is_ours(key) && !entry.is_string() {
            unquoted.push(key.clone());
            *entry = json!(entry.to_string());
        }
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(value: &Value) -> impl Iterator<Item = &Value> + Clone {
    value.as_array().into_iter().flatten()
}

pub(super) fn namespace(object: &Value) -> &str {
    text(&object["metadata"]["namespace"])
}

pub(super) fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub(super) fn kind(object: &Value) -> &str {
    text(&object["kind"])
}

/// Returns `Kind namespace/name`, or `Namespace name`.
pub(super) fn title(object: &Value) -> String {
    match kind(object) {
        "Namespace" => format!("Namespace {}", name(object)),
        kind => format!("{kind} {}/{}", namespace(object), name(object)),
    }
}

/// Returns the template of an object's pods, which is null if it has none.
pub(super) fn pod_template(object: &Value) -> &Value {
    match kind(object) {
        "CronJob" => &object["spec"]["jobTemplate"]["spec"]["template"],
        _ => &object["spec"]["template"],
    }
}

pub(super) fn pod_labels(object: &Value) -> BTreeMap<String, String> {
    typed(&pod_template(object)["metadata"]["labels"]).unwrap_or_default()
}

pub(super) fn typed<T: Decode>(object: &Value) -> Option<T> {
    T::from_value(object).ok()
}

/// Returns whether the object is of a kind that can be a function.
pub(super) fn is_scalable(object: &Value) -> bool {
    KindInfo::named(kind(object)).is_some() || kinds::custom_kind_of(object).is_some()
}

pub(super) fn is_workload_of(object: &Value, function: &Function) -> bool {
    function.kind.as_str() == kind(object)
        && *function.id.namespace == *namespace(object)
        && *function.id.name == *name(object)
}

/// Returns whether the object keeps pods running.
pub(super) fn runs_pods(object: &Value) -> bool {
    is_scalable(object) || kind(object) == "DaemonSet"
}

/// Returns whether the object is a pod, or creates pods that call under its name.
pub(super) fn creates_pods(object: &Value) -> bool {
    match kind(object) {
        "Pod" | "CronJob" | "AdvancedCronJob" | "Rollout" => true,
        // The pods of a Knative Service belong to Deployments with other names.
        "Service" => false,
        _ => pod_template(object)["spec"]["containers"].is_array(),
    }
}

pub(super) fn is_function(object: &Value) -> bool {
    let of_pods = slimfaas_annotations(&object["spec"]["template"]);
    is_scalable(object) && annotations::is_function(&of_pods)
}

/// Returns the `SlimFaas/…` annotations of an object or a template.
pub(super) fn slimfaas_annotations(object: &Value) -> BTreeMap<String, String> {
    let all = object["metadata"]["annotations"]
        .as_object()
        .into_iter()
        .flatten();
    all.filter(|(key, _)| annotations::is_ours(key))
        .map(|(key, value)| (key.clone(), text(value).to_owned()))
        .collect()
}

/// Returns the pod template of an object that keeps pods running.
pub(super) fn template(object: &Value) -> Option<PodTemplateSpec> {
    if !runs_pods(object) {
        return None;
    }
    typed(&object["spec"]["template"])
}
