//! Finds mistakes in the objects of a cluster, or in manifests. It does no I/O.
//!
//! `functions` passes the objects through the gateway's own index, so it reports what a gateway
//! would. `installation` examines the gateways and agents, and `permissions` their RBAC.

mod functions;
mod installation;
mod permissions;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use slimfaas_config::annotations;
use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_registry::view::Function;

use self::installation::Gateway;
pub use self::permissions::Permission;

/// The seriousness of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Severity {
    /// Something does not work as its configuration says.
    Error,
    /// A risk that may be intended, or a mistake that other manifests may correct.
    Warning,
}

/// A mistake in one object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Finding {
    /// Its seriousness.
    pub severity: Severity,
    /// The object, as `Kind namespace/name`.
    pub object: String,
    /// The mistake, followed by its remedy.
    pub message: String,
}

/// The rules that belong to the scaler.
#[derive(Clone, Copy)]
pub struct ScalerRules {
    /// Finds cycles and unknown names in `SlimFaas/DependsOn`.
    pub dependencies: DependencyRule,
    /// Parses the queries of a function's triggers.
    pub triggers: fn(&Function) -> Vec<Problem>,
}

type DependencyRule = fn(&[Arc<Function>], &dyn Orchestrator) -> Vec<(FunctionId, Problem)>;

/// The objects under examination.
pub struct Examination {
    objects: Vec<Value>,
    /// The objects are those of a cluster, so one that is missing does not exist.
    is_cluster: bool,
    gateways: Vec<Gateway>,
    findings: Vec<Finding>,
}

/// Parses YAML or JSON documents, and unpacks lists. Documents that are no Kubernetes objects are
/// skipped.
///
/// # Errors
/// Returns the parser's message, with the line.
pub fn parse(text: &str) -> Result<Vec<Value>, String> {
    // kubectl reads YAML 1.1, in which a file mode such as 0644 is octal.
    let options = serde_saphyr::options! { legacy_octal_numbers: true };
    let documents: Vec<Value> = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| error.render_with_formatter(&serde_saphyr::UserMessageFormatter))?;
    let unpack = |document: Value| {
        document["items"]
            .as_array()
            .cloned()
            .unwrap_or_else(|| vec![document])
    };
    Ok(documents
        .into_iter()
        .flat_map(unpack)
        .filter(|it| it["kind"].is_string() && it["metadata"]["name"].is_string())
        .collect())
}

impl Examination {
    /// Prepares the objects of a cluster, or those of manifests, which are in `namespace` unless
    /// they name one. On a cluster, a `namespace` that is not empty excludes the gateways that do
    /// not serve it.
    pub fn new(mut objects: Vec<Value>, is_cluster: bool, namespace: &str) -> Self {
        let mut findings = Vec::new();
        for (number, object) in objects
            .iter_mut()
            .enumerate()
            .filter(|(_, object)| object["metadata"].is_object())
        {
            if object["metadata"]["namespace"].is_null() {
                object["metadata"]["namespace"] = json!(namespace);
            }
            object["metadata"]["uid"] = json!(number.to_string());
            let mut unquoted = Vec::new();
            stringify(object, &mut unquoted);
            let message = |key| {
                format!("{key}: Kubernetes rejects a value that is not a string; put it in quotes")
            };
            findings.extend(
                unquoted
                    .iter()
                    .map(|key| finding(Severity::Error, object, message(key))),
            );
        }
        if is_cluster && !namespace.is_empty() {
            let serves = |gateway: Gateway| gateway.namespaces().any(|served| served == namespace);
            objects.retain(|object| Gateway::of(object, &mut Vec::new()).is_none_or(serves));
        }
        let gateways = objects
            .iter()
            .filter_map(|object| Gateway::of(object, &mut findings))
            .collect();
        Self {
            objects,
            is_cluster,
            gateways,
            findings,
        }
    }

    /// Returns the permissions that the gateways need.
    pub fn permissions(&self) -> Vec<Permission> {
        self.gateways.iter().flat_map(permissions::needed).collect()
    }

    /// Returns whether the Roles and bindings among the objects grant a permission.
    pub fn grants(&self, permission: &Permission) -> bool {
        permissions::is_granted(&self.objects, permission)
    }

    /// Applies all rules. Returns the findings, errors first, and the number of functions.
    pub fn finish(mut self, denied: &[Permission], rules: ScalerRules) -> (Vec<Finding>, usize) {
        let mut findings = std::mem::take(&mut self.findings);
        findings.extend(permissions::findings(denied));
        installation::examine(&self, &mut findings);
        let functions = functions::examine(&self, rules, &mut findings);
        findings.sort();
        findings.dedup();
        (findings, functions)
    }

    /// Returns the number of installations.
    pub fn gateways(&self) -> usize {
        self.gateways.len()
    }

    fn of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.objects
            .iter()
            .filter(move |object| object["kind"] == kind)
    }

    fn gateway_for(&self, namespace: &str) -> Option<&Gateway> {
        self.gateways
            .iter()
            .find(|gateway| gateway.namespaces().any(|served| served == namespace))
    }

    /// Returns the severity of a reference to an object that is not among these.
    fn missing(&self) -> Severity {
        if self.is_cluster {
            Severity::Error
        } else {
            Severity::Warning
        }
    }
}

/// Converts annotations and quantities to strings, as the typed objects expect. Collects the names
/// of our annotations that were none.
fn stringify(value: &mut Value, unquoted: &mut Vec<String>) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| stringify(item, unquoted)),
        Value::Object(fields) => {
            for (name, field) in fields {
                if matches!(&**name, "divisor" | "sizeLimit") && field.is_number() {
                    *field = json!(field.to_string());
                }
                let has_strings =
                    matches!(&**name, "annotations" | "requests" | "limits" | "overhead");
                for (key, entry) in field
                    .as_object_mut()
                    .filter(|_| has_strings)
                    .into_iter()
                    .flatten()
                {
                    if !entry.is_string() {
                        unquoted.extend(annotations::is_ours(key).then(|| key.clone()));
                        *entry = json!(entry.to_string());
                    }
                }
                stringify(field, unquoted);
            }
        }
        _ => {}
    }
}

fn finding(severity: Severity, object: &Value, message: impl Into<String>) -> Finding {
    let name = format!(
        "{} {}/{}",
        text(&object["kind"]),
        namespace(object),
        text(&object["metadata"]["name"])
    );
    Finding {
        severity,
        object: name,
        message: message.into(),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> + Clone {
    value.as_array().into_iter().flatten()
}

fn namespace(object: &Value) -> &str {
    text(&object["metadata"]["namespace"])
}

fn typed<T: DeserializeOwned>(object: &Value) -> Option<T> {
    T::deserialize(object).ok()
}

fn is_function(object: &Value) -> bool {
    matches!(text(&object["kind"]), "Deployment" | "StatefulSet")
        && annotations::is_function(&ours(&object["spec"]["template"]))
}

/// Returns the `SlimFaas/…` annotations of an object or a template.
fn ours(object: &Value) -> BTreeMap<String, String> {
    let all = object["metadata"]["annotations"]
        .as_object()
        .into_iter()
        .flatten();
    all.filter(|(key, _)| annotations::is_ours(key))
        .map(|(key, value)| (key.clone(), text(value).to_owned()))
        .collect()
}

/// Returns the pod template of a Deployment, a StatefulSet or a DaemonSet.
fn template(object: &Value) -> Option<PodTemplateSpec> {
    let is_workload = matches!(
        text(&object["kind"]),
        "Deployment" | "StatefulSet" | "DaemonSet"
    );
    PodTemplateSpec::deserialize(&object["spec"]["template"])
        .ok()
        .filter(|_| is_workload)
}
