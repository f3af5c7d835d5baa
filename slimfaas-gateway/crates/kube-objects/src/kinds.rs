//! The tables that say how each kind is read, stopped and started. Pure.
//!
//! Watches, scale requests, Events and the permissions that `slimfaas check` expects follow from
//! them, and from the custom kinds in `SlimFaas__WorkloadKinds`.
//!
//! [`KindInfo::of`] selects a kind's [`StopMethod`] and `StateReader`. Its pods are those that it
//! controls, directly or through ReplicaSets.

use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::api::{ApiResource, GroupVersionKind};
use serde_json::{Value, json};
use slimfaas_model::function::{CustomKind, WorkloadKind};
use slimfaas_model::scaling::operator::{FieldValue, OperatorRow, StopPatch};

/// The kinds that run their pods through ReplicaSets, each with the label that it sets on them. A
/// ReplicaSet is named after its owner, a hyphen and the label's value.
pub(crate) const REPLICA_SET_OWNERS: [(&str, &str); 2] = [
    ("Deployment", "pod-template-hash"),
    ("Rollout", "rollouts-pod-template-hash"),
];

/// A reversible patch of one field, which stops an object at zero replicas and otherwise starts it.
#[derive(Clone, Copy)]
pub enum StopMethod {
    /// Sets the replicas through the `scale` subresource.
    Scale,
    /// Suspends a CronJob, which counts as one replica while it may run.
    Suspend,
    /// Sets the field in a row. The resource counts as one replica while that has any other value.
    Operator(&'static StopPatch),
}

impl StopMethod {
    /// Returns the subresource that receives the patch; `None` for the object itself.
    pub fn subresource(&self) -> Option<&'static str> {
        match self {
            Self::Scale => Some("scale"),
            Self::Suspend | Self::Operator(_) => None,
        }
    }

    /// Returns the keys that lead to the field.
    fn path(&self) -> Vec<&'static str> {
        match self {
            Self::Scale => vec!["spec", "replicas"],
            Self::Suspend => vec!["spec", "suspend"],
            Self::Operator(stop) => stop.path.iter().map(String::as_str).collect(),
        }
    }

    fn value_for(&self, replicas: u32, former: Option<&FieldValue>) -> Value {
        match self {
            Self::Scale => json!(replicas),
            Self::Suspend => json!(replicas == 0),
            Self::Operator(stop) if replicas == 0 => json!(stop.value),
            Self::Operator(_) => json!(former),
        }
    }

    /// Adds the change to `replicas` to a merge patch. The field of an operator's resource gets
    /// its `former` value back, or is removed if it had none.
    pub fn set(&self, patch: &mut Value, replicas: u32, former: Option<&FieldValue>) {
        let field = self
            .path()
            .into_iter()
            .fold(patch, |parent, key| &mut parent[key]);
        *field = self.value_for(replicas, former);
    }

    /// Returns a JSON patch for the `scale` subresource that sets the replicas to `to`, and fails
    /// unless they are `from`.
    pub fn compare_and_scale(from: u32, to: u32) -> Value {
        // The API server omits a zero, which the patch's test sees as null.
        let expected = if from == 0 { Value::Null } else { json!(from) };
        let path = Self::Scale.pointer("");

        json!([
            {"op": "test", "path": path, "value": expected},
            {"op": "add", "path": path, "value": to},
        ])
    }

    /// Returns the field's value in a manifest, or null.
    pub fn value_in<'a>(&self, manifest: &'a Value) -> &'a Value {
        self.path()
            .into_iter()
            .fold(manifest, |parent, key| &parent[key])
    }

    /// Returns the replicas that a manifest declares.
    pub(crate) fn replicas_in(&self, manifest: &Value) -> Option<u32> {
        let value = self.value_in(manifest);
        match self {
            Self::Scale => value.as_u64()?.try_into().ok(),
            Self::Suspend => Some(u32::from(!value.as_bool()?)),
            Self::Operator(_) if value.is_null() => None,
            Self::Operator(stop) => Some(u32::from(*value != json!(stop.value))),
        }
    }

    /// Returns whether the manager of a `managedFields` entry owns the field.
    pub fn is_managed_by(&self, entry: &ManagedFieldsEntry) -> bool {
        let fields = entry.fields_v1.as_ref();
        fields.is_some_and(|fields| fields.0.pointer(&self.pointer("f:")).is_some())
    }

    /// Returns the field's JSON pointer (RFC 6901), with `prefix` before each key.
    fn pointer(&self, prefix: &str) -> String {
        let mut pointer = String::new();
        for key in self.path() {
            let escaped = key.replace('~', "~0").replace('/', "~1");
            pointer.extend(["/", prefix, &escaped]);
        }
        pointer
    }
}

/// Selects the function in `workload::readers` that reads a kind's replicas, readiness and pods.
#[derive(Clone, Copy)]
pub(crate) enum StateReader {
    Deployment,
    StatefulSet,
    /// A custom resource that copies `spec.replicas`, `spec.template` and its status from these.
    DeploymentLike,
    /// The resource of an operator, as its row describes it.
    Operator(&'static OperatorRow),
}

/// The properties of one kind of workload.
#[derive(Clone, Copy)]
pub struct KindInfo {
    /// The kind that is described.
    pub kind: WorkloadKind,
    /// API group, such as `apps`.
    pub group: &'static str,
    /// API version, such as `v1`.
    pub version: &'static str,
    /// Name of the resource in URLs and Roles.
    pub plural: &'static str,
    /// The pods have ordinals, and come back under their names.
    pub has_stable_pods: bool,
    pub(crate) reader: StateReader,
    /// The patch that changes the replicas.
    pub stop_method: StopMethod,
}

/// The built-in kinds.
pub const KINDS: &[KindInfo] = &[
    KindInfo {
        kind: WorkloadKind::Deployment,
        group: "apps",
        version: "v1",
        plural: "deployments",
        has_stable_pods: false,
        reader: StateReader::Deployment,
        stop_method: StopMethod::Scale,
    },
    KindInfo {
        kind: WorkloadKind::StatefulSet,
        group: "apps",
        version: "v1",
        plural: "statefulsets",
        has_stable_pods: true,
        reader: StateReader::StatefulSet,
        stop_method: StopMethod::Scale,
    },
];

impl KindInfo {
    /// Returns the properties of a built-in or custom kind.
    pub fn of(kind: WorkloadKind) -> Self {
        let built_in = Self::named(kind.as_str());
        let WorkloadKind::Custom(custom) = kind else {
            return *built_in.expect("each built-in kind has a row");
        };

        let (reader, stop_method) = match &custom.operator {
            Some(row) => (StateReader::Operator(row), StopMethod::Operator(&row.stop)),
            None => (StateReader::DeploymentLike, StopMethod::Scale),
        };
        Self {
            kind,
            group: &custom.group,
            version: &custom.version,
            plural: &custom.plural,
            // OpenKruise extends the StatefulSet under the same name.
            has_stable_pods: built_in.is_some_and(|info| info.has_stable_pods),
            reader,
            stop_method,
        }
    }

    /// Looks up the `kind` of a manifest or an owner reference among the built-in kinds.
    pub fn named(kind: &str) -> Option<&'static Self> {
        KINDS.iter().find(|info| info.kind.as_str() == kind)
    }

    /// Returns the description from which kube builds the URLs of the kind.
    pub fn api_resource(&self) -> ApiResource {
        let gvk = GroupVersionKind::gvk(self.group, self.version, self.kind.as_str());
        ApiResource::from_gvk_with_plural(&gvk, self.plural)
    }

    /// Returns the resource in Roles through which the gateway changes a workload's replicas.
    pub fn scale_resource(&self) -> String {
        match self.stop_method.subresource() {
            Some(subresource) => format!("{}/{subresource}", self.plural),
            None => self.plural.to_owned(),
        }
    }
}

/// A kind of the objects that gateways put to sleep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SleepKind {
    /// A workload, which is scaled down.
    Workload(WorkloadKind),
    /// A CronJob, which is suspended.
    CronJob,
}

impl SleepKind {
    /// Returns the `kind` of a manifest.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Workload(kind) => kind.as_str(),
            Self::CronJob => "CronJob",
        }
    }

    /// Returns the patch that stops and starts an object.
    pub fn stop_method(self) -> StopMethod {
        match self {
            Self::Workload(kind) => KindInfo::of(kind).stop_method,
            Self::CronJob => StopMethod::Suspend,
        }
    }

    /// Returns the description from which kube builds the URLs of the kind.
    pub fn api_resource(self) -> ApiResource {
        match self {
            Self::Workload(kind) => KindInfo::of(kind).api_resource(),
            Self::CronJob => ApiResource::erase::<CronJob>(&()),
        }
    }

    /// Returns the key of an object's record, such as `deployment.web` or
    /// `rollouts.argoproj.io_web`.
    pub fn record_key(self, name: &str) -> String {
        match self {
            Self::Workload(WorkloadKind::Custom(custom)) => {
                format!("{}.{}_{name}", custom.plural, custom.group)
            }
            _ => format!("{}.{name}", self.as_str().to_ascii_lowercase()),
        }
    }

    /// Returns the name in a [`Self::record_key`], or `None` if the key is of another kind.
    pub fn name_in(self, record_key: &str) -> Option<&str> {
        record_key.strip_prefix(&self.record_key(""))
    }
}

/// Returns the built-in kinds and the configured ones. Call it once; see [`CustomKind::leak`].
pub fn all(custom: &[CustomKind]) -> Vec<WorkloadKind> {
    let built_in = KINDS.iter().map(|info| info.kind);
    built_in
        .chain(custom.iter().cloned().map(CustomKind::leak))
        .collect()
}

/// Returns the kind of a custom resource whose manifest has the shape of a workload. The plural is
/// a guess.
pub fn custom_kind_of(object: &Value) -> Option<CustomKind> {
    let (group, version) = object["apiVersion"].as_str()?.split_once('/')?;
    let kind = object["kind"].as_str()?;
    let spec = &object["spec"];

    // The group of a custom resource is a domain name.
    let is_custom = group.contains('.');
    let has_pods = spec["template"]["spec"]["containers"].is_array();
    let has_replicas = spec["replicas"].is_number() || spec["selector"].is_object();
    if !is_custom || !has_pods || !has_replicas || kind == "DaemonSet" {
        return None;
    }

    Some(CustomKind {
        group: group.to_owned(),
        version: version.to_owned(),
        kind: kind.to_owned(),
        plural: format!("{}s", kind.to_lowercase()),
        operator: None,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn a_stop_method_sets_only_its_field() {
        for (method, replicas, spec) in [
            (StopMethod::Scale, 3, json!({"replicas": 3})),
            (StopMethod::Suspend, 0, json!({"suspend": true})),
            (StopMethod::Suspend, 1, json!({"suspend": false})),
        ] {
            let mut patch = json!({"metadata": {}});
            method.set(&mut patch, replicas, None);
            assert_eq!(patch, json!({"metadata": {}, "spec": spec}));
        }
    }

    #[test]
    fn a_scale_from_zero_expects_an_omitted_field() {
        for (from, to, tested) in [(0, 2, Value::Null), (2, 0, json!(2))] {
            let expected = json!([
                {"op": "test", "path": "/spec/replicas", "value": tested},
                {"op": "add", "path": "/spec/replicas", "value": to},
            ]);
            assert_eq!(StopMethod::compare_and_scale(from, to), expected);
        }
    }

    #[test]
    fn the_chart_grants_exactly_these_kinds() {
        let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy");
        let watched: Vec<_> = KINDS.iter().map(|info| info.plural).collect();
        let scaled: Vec<_> = KINDS.iter().map(KindInfo::scale_resource).collect();

        let rules = fs::read_to_string(deploy.join("helm/slimfaas/templates/_rbac.tpl")).unwrap();
        for resources in [watched.join(", "), scaled.join(", ")] {
            let rule = format!("resources: [{resources}]");
            assert!(rules.contains(&rule), "the chart lacks `{rule}`");
        }
    }
}
