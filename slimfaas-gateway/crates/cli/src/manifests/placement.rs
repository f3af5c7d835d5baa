//! Finds objects that a gateway cannot read, and annotations that it would not see.

use std::collections::BTreeMap;

use serde_json::Value;
use slimfaas_config::{annotations, jobs};
use slimfaas_kube_objects::kinds;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kubernetes::{RUN_ID, is_store_annotation};
use slimfaas_model::function::CustomKind;

use super::finding::Finding;
use super::inventory::Inventory;
use super::manifest::{
    is_scalable, kind, name, namespace, pod_template, runs_pods, slimfaas_annotations, text,
};
use super::schema;
use super::schema::SchemaError;

/// The fields whose keys are labels.
const LABEL_MAPS: [&str; 4] = ["labels", "matchLabels", "selector", "nodeSelector"];

/// The annotations of the trust level, which applies to any pod.
const TRUST_KEYS: [&str; 2] = ["SlimFaas/DefaultTrust", "SlimFaas/DefaultTrusted"];

/// The path of an object's own annotations.
const OWN_ANNOTATIONS: &str = "metadata.annotations.";

/// A `SlimFaas/…` key anywhere in an object.
struct PlacedKey<'a> {
    /// The path of the key's map, with a final dot.
    parent: String,
    key: &'a str,
    value: &'a Value,
}

impl PlacedKey<'_> {
    fn path(&self) -> String {
        format!("{}{}", self.parent, self.key)
    }
}

#[derive(Debug, thiserror::Error)]
enum Misplacement {
    #[error("{0} is not an annotation; check its indentation")]
    StrayKey(String),
    #[error(
        "{0} is not read on this kind of object; move it to a workload's pod template, or check \
         the objects that this one creates"
    )]
    UnreadKey(String),
    #[error("is not a valid workload; see `kubectl apply --dry-run=server`")]
    InvalidWorkload,
    #[error("{0} does not make it a function; annotate its pods with SlimFaas/Function: \"true\"")]
    MisspelledFunction(String),
    #[error("{0} is ignored; did you mean {1}?")]
    Misspelled(String, &'static str),
    #[error("SlimFaas/DryRun is ignored here, so the workload may stop; move it to the Namespace")]
    DryRunOfWorkload,
    #[error("SlimFaas/RelayedCallers is ignored here; move it to the Namespace")]
    RelayedCallersOfWorkload,
    #[error("{0} is ignored here; move it to spec.template.metadata.annotations")]
    OnWorkload(String),
    #[error("{0} has no effect; add SlimFaas/Function: \"true\" in exactly this spelling")]
    NotAFunction(String),
    #[error("cannot be a function; use a Deployment or a StatefulSet")]
    UnsupportedKind,
    #[error("is ignored as a job; set SlimFaas/Job to \"true\" or \"false\"")]
    InvalidJobMarker,
    #[error("is ignored as a job; set spec.suspend: true")]
    JobNotSuspended,
    #[error("is ignored as a job; give it a name of 3 to 30 characters")]
    InvalidJobName,
    #[error("SlimFaas/Service is ignored; remove the selector, or this annotation")]
    ServiceHasSelector,
    #[error("{0} is ignored here; move it to the pod template")]
    OnService(String),
    #[error(
        "{0} is not passed on by a Namespace; check its spelling, or move it to the pod templates"
    )]
    NotInherited(String),
    #[error("{0} has no effect on a Namespace without SlimFaas/Group, unless a policy selects it")]
    NamespaceWithoutGroup(String),
    #[error("SlimFaas/Group forms no group; use up to 63 lower-case letters, digits and hyphens")]
    InvalidGroup,
}

pub(super) fn examine(inventory: &Inventory, findings: &mut Vec<Finding>) {
    for object in &inventory.objects {
        let mistake = check_object(inventory, object).err();
        match (schema::validate(object), mistake) {
            // An invalid object is the cause of most other mistakes.
            (Err(error @ SchemaError::Field { .. }), _) => {
                findings.push(Finding::error(object, error));
            }
            // Manifests without the gateway do not show its policy.
            (_, Some(mistake @ Misplacement::NamespaceWithoutGroup(_)))
                if inventory.gateways.is_empty() =>
            {
                findings.push(Finding::warning(object, mistake));
            }
            (_, Some(mistake)) => findings.push(Finding::error(object, mistake)),
            (Err(_), None) if is_unrelated_autoscaler(inventory, object) => {}
            // The API server may convert another version.
            (Err(error), None) => findings.push(Finding::warning(object, error)),
            (Ok(()), None) => {}
        }
        findings.extend(unlisted_kind(inventory, object));
    }
}

/// Returns whether an object is a HorizontalPodAutoscaler of no function or member.
fn is_unrelated_autoscaler(inventory: &Inventory, object: &Value) -> bool {
    let target = text(&object["spec"]["scaleTargetRef"]["name"]);
    let mut neighbors = inventory.in_namespace(namespace(object));
    kind(object) == "HorizontalPodAutoscaler"
        && !neighbors.any(|other| name(other) == target && inventory.is_managed(other))
}

/// Reports a function or a member of a custom kind, unless its gateway is known to list that kind.
fn unlisted_kind(inventory: &Inventory, object: &Value) -> Option<Finding> {
    let CustomKind {
        group,
        version,
        kind,
        plural,
        ..
    } = kinds::custom_kind_of(object)?;
    if !inventory.is_managed(object) {
        return None;
    }

    let message = format!(
        "is only scaled if the chart's value workloadKinds has \
         {{group: {group}, version: {version}, kind: {kind}, resource: {plural}}}"
    );
    let Some(gateway) = inventory.gateway_for(namespace(object)) else {
        return Some(Finding::warning(object, message));
    };

    let mut listed = gateway.config.workload_kinds.iter();
    if listed.any(|custom| custom.group == group && custom.kind == kind) {
        return None;
    }
    Some(Finding::error(object, message))
}

fn check_object(inventory: &Inventory, object: &Value) -> Result<(), Misplacement> {
    let mut pod_annotations = slimfaas_annotations(&object["spec"]["template"]);
    pod_annotations.retain(|key, _| !TRUST_KEYS.contains(&key.as_str()));
    if pod_annotations.is_empty() {
        check_spelling(object)?;
    }
    check_prefixes(object)?;

    let keys = placed_keys(object);
    if has_known_layout(object) {
        check_indentation(object, &keys)?;
    }

    // A Deployment's ReplicaSets have its template.
    let has_owner = !object["metadata"]["ownerReferences"].is_null();
    match kind(object) {
        _ if is_scalable(object) => check_workload(inventory, object, &pod_annotations),
        "Namespace" => check_namespace(inventory, object),
        _ if has_owner && kind(object) != "Service" && kind(object) != "CronJob" => Ok(()),
        _ if annotations::is_function(&pod_annotations) => Err(Misplacement::UnsupportedKind),
        "Service" => check_service(object),
        "CronJob" => check_cron_job(object).and_then(|()| check_other_kind(object, &keys)),
        _ => check_other_kind(object, &keys),
    }
}

/// Returns whether the places of an object's annotations are known.
fn has_known_layout(object: &Value) -> bool {
    match kind(object) {
        // A custom resource may have the same kind.
        "CronJob" | "Job" => text(&object["apiVersion"]).starts_with("batch/"),
        "Namespace" | "Service" => true,
        _ => runs_pods(object),
    }
}

/// Returns the `SlimFaas/…` keys of an object whose places matter.
fn placed_keys(object: &Value) -> Vec<PlacedKey<'_>> {
    let mut keys = Vec::new();
    collect_keys(object, "", &mut keys);

    // Kustomize's `commonAnnotations` copies those of the pods to all other metadata.
    let of_pods = &pod_template(object)["metadata"]["annotations"];
    keys.retain(|key| {
        let is_copy = key.parent != pod_annotations_path(object)
            && key.parent.ends_with(OWN_ANNOTATIONS)
            && of_pods.get(key.key) == Some(key.value);
        !is_copy && !is_label(key)
    });
    keys
}

/// Returns whether a key is a label. Kubernetes rejects a label with capitals in its prefix.
fn is_label(key: &PlacedKey<'_>) -> bool {
    let field = key.parent.rsplit('.').nth(1).unwrap_or_default();
    LABEL_MAPS.contains(&field) && key.key.starts_with("slimfaas/")
}

fn collect_keys<'a>(value: &'a Value, path: &str, keys: &mut Vec<PlacedKey<'a>>) {
    match value {
        Value::Array(items) => {
            let list = path.trim_end_matches('.');
            for (index, item) in items.iter().enumerate() {
                collect_keys(item, &format!("{list}[{index}]."), keys);
            }
        }
        Value::Object(fields) => {
            for (key, value) in fields {
                if annotations::is_ours(key) {
                    let parent = path.to_owned();
                    keys.push(PlacedKey { parent, key, value });
                } else {
                    collect_keys(value, &format!("{path}{key}."), keys);
                }
            }
        }
        _ => {}
    }
}

/// Returns the path of the annotations of an object's pods.
fn pod_annotations_path(object: &Value) -> &'static str {
    match kind(object) {
        "Pod" => OWN_ANNOTATIONS,
        "CronJob" => "spec.jobTemplate.spec.template.metadata.annotations.",
        _ => "spec.template.metadata.annotations.",
    }
}

/// Checks that all `keys` of an object are annotations, of the object or of its pods.
fn check_indentation(object: &Value, keys: &[PlacedKey<'_>]) -> Result<(), Misplacement> {
    let of_pods = pod_annotations_path(object);
    let mut keys = keys.iter();
    match keys.find(|key| key.parent != OWN_ANNOTATIONS && key.parent != of_pods) {
        Some(stray) => Err(Misplacement::StrayKey(stray.path())),
        None => Ok(()),
    }
}

/// Checks the `keys` of an object that cannot be a function.
fn check_other_kind(object: &Value, keys: &[PlacedKey<'_>]) -> Result<(), Misplacement> {
    let own = slimfaas_annotations(object);
    let is_disabled_job = own.get(jobs::JOB).is_some_and(|value| is_false(value));
    let defines_job = kind(object) == "CronJob" && (jobs::is_job(&own) || is_disabled_job);
    let is_run = object["metadata"]["labels"].get(RUN_ID).is_some();

    for key in keys {
        let is_read = if key.parent == pod_annotations_path(object) {
            applies_to_any_pod(key)
        } else if key.parent == OWN_ANNOTATIONS {
            defines_job || is_run || applies_to_any_object(key) || opts_resource_out(object, key)
        } else {
            // An operator copies such annotations to its pods, from a field of its choice.
            applies_to_any_pod(key) && key.parent.to_lowercase().ends_with("annotations.")
        };
        if !is_read {
            return Err(Misplacement::UnreadKey(key.path()));
        }
    }
    Ok(())
}

/// Returns whether an annotation keeps a custom resource from stopping by its operator's row.
fn opts_resource_out(object: &Value, key: &PlacedKey<'_>) -> bool {
    text(&object["apiVersion"]).contains('.')
        && key.key == "SlimFaas/Function"
        && is_false(text(key.value))
}

fn is_false(value: &str) -> bool {
    value.trim().eq_ignore_ascii_case("false")
}

/// Returns whether an annotation is one that gateways write, or read on workloads.
fn applies_to_any_object(key: &PlacedKey<'_>) -> bool {
    is_store_annotation(key.key) || annotations::WORKLOAD_ANNOTATIONS.contains(&key.key)
}

/// Returns whether an annotation has a meaning on pods that belong to no function.
fn applies_to_any_pod(key: &PlacedKey<'_>) -> bool {
    match key.key {
        annotations::GROUP => true,
        "SlimFaas/Function" => is_false(text(key.value)),
        other => TRUST_KEYS.contains(&other) || annotations::WORKLOAD_ANNOTATIONS.contains(&other),
    }
}

/// Looks for a label or an annotation of the pods that resembles `SlimFaas/Function`.
fn check_spelling(object: &Value) -> Result<(), Misplacement> {
    let metadata = &object["spec"]["template"]["metadata"];
    let maps = [&metadata["labels"], &metadata["annotations"]];

    for (key, _) in maps.into_iter().filter_map(Value::as_object).flatten() {
        let lowercase = key.to_lowercase();
        if lowercase.starts_with("slimf") && lowercase.ends_with("/function") {
            return Err(Misplacement::MisspelledFunction(key.clone()));
        }
    }
    Ok(())
}

/// Looks for an annotation such as `slimfaas.io/group`, on a Namespace or a pod template.
fn check_prefixes(object: &Value) -> Result<(), Misplacement> {
    let metadata = match kind(object) {
        "Namespace" => &object["metadata"],
        _ => &object["spec"]["template"]["metadata"],
    };

    for (key, _) in metadata["annotations"].as_object().into_iter().flatten() {
        // The parser reports the other keys with our prefix, once it reads the workload at all.
        if let Some(intended) = annotations::intended_by(key)
            && (intended == annotations::GROUP || !annotations::is_ours(key))
        {
            return Err(Misplacement::Misspelled(key.clone(), intended));
        }
    }
    Ok(())
}

/// Checks that a workload's SlimFaas annotations take effect: most must be on the pod template, and
/// the workload must be a function or a member.
fn check_workload(
    inventory: &Inventory,
    object: &Value,
    pod_annotations: &BTreeMap<String, String>,
) -> Result<(), Misplacement> {
    if pod_annotations.contains_key(annotations::DRY_RUN) {
        return Err(Misplacement::DryRunOfWorkload);
    }
    if pod_annotations.contains_key(annotations::RELAYED_CALLERS) {
        return Err(Misplacement::RelayedCallersOfWorkload);
    }

    let mut workload_keys = slimfaas_annotations(object)
        .into_keys()
        .filter(|key| !annotations::WORKLOAD_ANNOTATIONS.contains(&key.as_str()));
    if let Some(key) = workload_keys.find(|key| !pod_annotations.contains_key(key)) {
        return Err(Misplacement::OnWorkload(key));
    }

    check_group_name(pod_annotations)?;
    if inventory.is_managed(object) {
        // A terminating workload is never converted, although it is valid.
        let is_terminating = !object["metadata"]["deletionTimestamp"].is_null();
        if !is_terminating && Workload::of_manifest(object).is_none() {
            return Err(Misplacement::InvalidWorkload);
        }
        return Ok(());
    }

    // Annotations on any other workload suggest a forgotten marker, unless it is explicitly false.
    let opts_out = pod_annotations
        .get("SlimFaas/Function")
        .is_some_and(|value| is_false(value));
    if opts_out {
        return Ok(());
    }

    // A chart may carry these annotations for the namespaces in which it is a group.
    let mut keys = pod_annotations.keys();
    match keys.find(|key| !annotations::WORKLOAD_ANNOTATIONS.contains(&key.as_str())) {
        Some(key) => Err(Misplacement::NotAFunction(key.clone())),
        None => Ok(()),
    }
}

/// Checks the names of a Namespace's annotations. Their values are parsed with its members.
fn check_namespace(inventory: &Inventory, object: &Value) -> Result<(), Misplacement> {
    let own = slimfaas_annotations(object);
    check_group_name(&own)?;

    for key in own.keys() {
        if !annotations::INHERITED.contains(&key.as_str()) {
            return Err(Misplacement::NotInherited(key.clone()));
        }
        let needs_group = !annotations::NAMESPACE_ONLY.contains(&key.as_str());
        if needs_group && inventory.group_of(name(object)).is_none() {
            return Err(Misplacement::NamespaceWithoutGroup(key.clone()));
        }
    }
    Ok(())
}

/// Finds an invalid name where no gateway would report it, because it registers no workload.
fn check_group_name(own: &BTreeMap<String, String>) -> Result<(), Misplacement> {
    let is_invalid = own.contains_key(annotations::GROUP) && annotations::group_name(own).is_none();
    if is_invalid && !annotations::is_function(own) {
        return Err(Misplacement::InvalidGroup);
    }
    Ok(())
}

fn check_cron_job(object: &Value) -> Result<(), Misplacement> {
    let own = slimfaas_annotations(object);
    if !jobs::is_job(&own) {
        return match own.get(jobs::JOB) {
            Some(value) if !is_false(value) => Err(Misplacement::InvalidJobMarker),
            _ => Ok(()),
        };
    }

    if object["spec"]["suspend"] != true {
        return Err(Misplacement::JobNotSuspended);
    }
    if !jobs::is_name(name(object)) {
        return Err(Misplacement::InvalidJobName);
    }
    Ok(())
}

fn check_service(object: &Value) -> Result<(), Misplacement> {
    let mut remaining = slimfaas_annotations(object);
    let function = remaining.remove(annotations::SERVICE);
    let has_selector = object["spec"]["selector"]
        .as_object()
        .is_some_and(|selector| !selector.is_empty());
    if has_selector && function.is_some() {
        return Err(Misplacement::ServiceHasSelector);
    }

    match remaining.into_keys().next() {
        Some(key) => Err(Misplacement::OnService(key)),
        None => Ok(()),
    }
}
