//! A workload of any kind, reduced to what the gateway needs. Pure.
//!
//! `readers` converts the objects of each kind. [`rollout`] reads their status, [`writers`] their
//! field managers, and [`claims`] their volumes. [`record`] is what gateways remember about them,
//! and [`uninstall`] marks their own StatefulSet. [`operator`] reads the resources of operators.

pub mod claims;
pub mod operator;
mod readers;
pub mod record;
pub mod rollout;
pub mod uninstall;
pub mod writers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use slimfaas_config::annotations;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::plan::{PodTraits, WorkloadLifecycle};
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::workload::Rollout;

use self::operator::OperatorResource;
use self::record::{ObjectRecord, TemplateRecord};
use self::rollout::TemplateHash;
use self::uninstall::UninstallMarker;
use self::writers::Declarations;
use crate::bounds;
use crate::kinds::{KindInfo, SleepKind};
use crate::mesh::MeshSettings;
use crate::object::{NAME_MAX, PodOwner, Uid, describe_owner};
use crate::pod_spec::{resource_requests, serving, traits};
use crate::services::ServiceFacts;

/// One workload at one moment.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// UID of the workload.
    pub uid: Uid,
    /// Namespace and name of the workload.
    pub id: FunctionId,
    /// Kind of the workload.
    pub kind: WorkloadKind,
    /// Creation time in Unix seconds. If two workloads share a name, the older one is the function.
    pub created_unix_seconds: i64,
    /// `metadata.generation`, which each change of the spec increments.
    pub generation: Option<i64>,
    /// `spec.replicas`.
    pub replicas_requested: u32,
    /// The field manager that owns `spec.replicas`, unless a gateway does.
    pub replicas_manager: Option<Arc<str>>,
    /// The replicas that other clients have declared.
    pub declarations: Declarations,
    /// The ready replicas, according to the status.
    pub replicas_ready: u32,
    /// Identifies the current pod template.
    pub template: TemplateHash,
    /// The progress of the latest rollout, as far as the status shows it; see [`rollout`].
    pub rollout: Option<Rollout>,
    /// The longer of `progressDeadlineSeconds` and the time that the startup probes allow.
    pub startup_limit: Option<Duration>,
    /// The workload's record, which the index adds.
    pub record: Option<ObjectRecord>,
    /// The outcomes of rollouts that this gateway has seen, which the index keeps.
    pub observed_template: TemplateRecord,
    /// The workloads that must not be put to sleep, if this one runs gateways.
    pub uninstall_marker: Option<UninstallMarker>,
    /// The explanation in the workload's status that applies if pods are missing.
    pub failure: Option<StartFailure>,
    /// The owner accepts that a pod runs beside its replacement.
    pub can_surge: bool,
    /// The strategy is `Recreate`, or unknown.
    pub recreates: bool,
    /// Names of the claims that all its pods mount for writing.
    pub writable_claims: Vec<String>,
    /// The traits of the workload that decide whether it may be stopped.
    pub lifecycle: WorkloadLifecycle,
    /// Ordinal of a StatefulSet's first pod.
    pub first_ordinal: u32,
    /// Labels of the pod template, by which Services select the workload.
    pub labels: BTreeMap<String, String>,
    /// The `SlimFaas/…` annotations and the serving ports; `None` if the workload opts out. Any
    /// other one may become a member by its namespace, so the index decides what is a function.
    pub function: Option<FunctionParts>,
    /// UID of the object that controls the workload.
    pub controller_uid: Option<Uid>,
    /// The resource that receives the stop: the workload itself, or its controller. The generation,
    /// the replicas, their writers and the record are then those of that resource.
    pub operator: Option<Box<OperatorResource>>,
    /// The workload's own `spec.replicas`, if it stops through its controller.
    pub operated_replicas: Option<u32>,
}

/// The parts of a pod template from which a function is derived.
#[derive(Clone, Debug, PartialEq)]
pub struct FunctionParts {
    /// Those of the pod template and of the workload itself, without the namespace's.
    pub annotations: BTreeMap<String, String>,
    /// The traits of the template's pods.
    pub pod: PodTraits,
    /// The settings by which they join a service mesh.
    pub mesh: MeshSettings,
    /// Image of the serving container.
    pub image: Option<Arc<str>>,
    /// Requests of one pod.
    pub requests: Resources,
}

/// The facts that a workload declares about its pods, in a pod template or in any other way.
struct DeclaredPods<'a> {
    /// Changes whenever the pods must be replaced.
    revision: TemplateHash,
    labels: Option<&'a BTreeMap<String, String>>,
    annotations: Option<&'a BTreeMap<String, String>>,
    spec: Option<&'a PodSpec>,
}

impl Workload {
    /// Reads the parts that all kinds of workloads share; the caller sets those specific to its
    /// kind. Returns `None` if the workload is being deleted, or lacks a name or UID.
    fn new(
        metadata: ObjectMeta,
        kind: WorkloadKind,
        spec_replicas: Option<i32>,
        ready_replicas: Option<i32>,
        pods: DeclaredPods<'_>,
    ) -> Option<Self> {
        if metadata.deletion_timestamp.is_some() {
            return None;
        }

        let uid = metadata.uid.as_deref()?;
        let namespace = metadata.namespace.as_deref()?;
        let name = metadata.name.as_deref()?;

        // Only a manifest that was never applied lacks a creation time.
        let created_unix_seconds = metadata
            .creation_timestamp
            .as_ref()
            .map_or(0, |time| time.0.as_second());
        let own_annotations = metadata.annotations.as_ref();
        let method = &KindInfo::of(kind).stop_method;
        let mut owners = metadata.owner_references.iter().flatten();
        let owner = owners.find(|owner| owner.controller == Some(true));

        // The API server's default is one replica.
        let replicas = spec_replicas.map_or(1, unsigned);
        let observed_template = TemplateRecord {
            unstarted: (replicas == 0).then_some(pods.revision),
            ..TemplateRecord::default()
        };

        let mut workload = Self {
            uid: uid.into(),
            id: FunctionId::new(namespace, name),
            kind,
            created_unix_seconds,
            generation: metadata.generation,
            template: pods.revision,
            record: None,
            observed_template,
            uninstall_marker: own_annotations.and_then(UninstallMarker::of),
            replicas_manager: writers::replicas_manager(&metadata, method).map(Arc::from),
            declarations: Declarations::of(&metadata, method, replicas),
            replicas_requested: replicas,
            replicas_ready: ready_replicas.map_or(0, unsigned),
            lifecycle: WorkloadLifecycle {
                controller: owner.map(|owner| describe_owner(&owner.kind, &owner.name)),
                gitops: writers::gitops_tool(&metadata),
                ..WorkloadLifecycle::default()
            },
            startup_limit: pods.spec.and_then(serving::startup_limit),
            writable_claims: pods.spec.map(claims::writable).unwrap_or_default(),
            labels: pods.labels.cloned().unwrap_or_default(),
            function: function_parts(pods, own_annotations),
            controller_uid: owner
                .filter(|owner| owner.uid.len() <= NAME_MAX)
                .map(|owner| owner.uid.as_str().into()),

            // Defaults of the parts that are specific to a kind.
            failure: None,
            rollout: None,
            can_surge: false,
            recreates: false,
            first_ordinal: 0,
            operator: None,
            operated_replicas: None,
        };

        // Without its template, a workload can only be restored, and may have an exclusive claim.
        if bounds::is_outline(&metadata) {
            workload.function = None;
            workload.recreates = true;
        }
        Some(workload)
    }

    /// Returns whether both versions of a workload have the same spec, ports and Services.
    pub fn is_same_function(&self, other: &Self) -> bool {
        self.id == other.id
            && self.function == other.function
            && self.labels == other.labels
            && self.role_labels() == other.role_labels()
    }

    /// Returns the kind and the name of the object that is stopped, and has the record.
    pub fn recorded_as(&self) -> (SleepKind, &FunctionId) {
        match &self.operator {
            Some(resource) => (SleepKind::Workload(resource.kind), &resource.id),
            None => (SleepKind::Workload(self.kind), &self.id),
        }
    }

    /// Returns the UID of the object in [`Self::recorded_as`].
    pub fn recorded_uid(&self) -> &Uid {
        self.operator
            .as_ref()
            .map_or(&self.uid, |resource| &resource.uid)
    }

    /// The names of the pods that a StatefulSet asks for.
    pub fn pod_names(&self) -> impl Iterator<Item = Arc<str>> {
        let ordinals =
            self.first_ordinal..self.first_ordinal.saturating_add(self.replicas_requested);
        ordinals.map(|ordinal| format!("{}-{ordinal}", self.id.name).into())
    }

    /// Returns whether `service` selects the pod template.
    pub fn is_selected_by(&self, service: &ServiceFacts) -> bool {
        if !self.is_selected_by_role(service) {
            return service.selects(&self.id, self.kind, &self.labels);
        }

        // Any pod may get any role, so the other labels must show the workload.
        let mut without_roles = service.clone();
        without_roles.selector = service
            .selector
            .iter()
            .filter(|(key, _)| !self.role_labels().contains(key))
            .cloned()
            .collect();
        without_roles.selects(&self.id, self.kind, &self.labels)
    }

    /// The owner that its pods refer to.
    pub fn as_owner(&self) -> PodOwner {
        let FunctionId { namespace, name } = self.id.clone();
        PodOwner {
            namespace,
            kind: self.kind.as_str().into(),
            name,
        }
    }

    /// Returns the sort key among workloads with the same name; the lowest one is the function.
    pub fn precedence(&self) -> impl Ord {
        // A database often has the name of its application, and must not sleep in its place.
        let is_operator_resource = self.kind.operator_row().is_some();
        (
            is_operator_resource,
            self.created_unix_seconds,
            self.kind,
            &self.uid,
        )
    }

    /// Returns the object reference for Events about this workload.
    pub fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some(KindInfo::of(self.kind).api_resource().api_version),
            kind: Some(self.kind.as_str().to_owned()),
            namespace: Some(self.id.namespace.to_string()),
            name: Some(self.id.name.to_string()),
            uid: Some(self.uid.to_string()),
            ..ObjectReference::default()
        }
    }
}

fn unsigned(count: i32) -> u32 {
    u32::try_from(count).unwrap_or(0)
}

fn function_parts(
    pods: DeclaredPods<'_>,
    workload_annotations: Option<&BTreeMap<String, String>>,
) -> Option<FunctionParts> {
    let empty = BTreeMap::new();
    let annotations = pods.annotations.unwrap_or(&empty);
    if annotations::opts_out(annotations) {
        return None;
    }

    let mut relevant = annotations::relevant(annotations);
    relevant.extend(annotations::of_workload(
        workload_annotations.unwrap_or(&empty),
    ));

    let spec = pods.spec;
    let image = spec.and_then(|spec| serving::container(spec, annotations)?.image.as_deref());
    let pod = spec.map(|spec| traits::read(spec, annotations));

    Some(FunctionParts {
        annotations: relevant,
        pod: pod.unwrap_or_default(),
        mesh: MeshSettings::of_template(pods.labels, pods.annotations, spec),
        image: image.map(Arc::from),
        requests: spec.map(resource_requests::of_template).unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::decoded;

    fn read(object: Value) -> Option<Workload> {
        Workload::of_deployment(decoded(&object))
    }

    #[test]
    fn the_startup_limit_is_the_longer_of_the_deadline_and_the_probe() {
        let slow = json!({"initialDelaySeconds": 60, "failureThreshold": 354});

        for (deadline, probe, expected) in [
            (None, &Value::Null, None),
            (Some(1800), &Value::Null, Some(1800)),
            (Some(600), &slow, Some(3600)),
            (Some(7200), &slow, Some(7200)),
        ] {
            let pod = json!({"containers": [{"name": "main", "startupProbe": probe}]});
            let object = json!({
                "metadata": {"uid": "u", "namespace": "demo", "name": "model"},
                "spec": {"selector": {}, "progressDeadlineSeconds": deadline, "template": {"spec": pod}},
            });

            let limit = read(object).expect("a workload").startup_limit;
            assert_eq!(limit, expected.map(Duration::from_secs));
        }
    }

    #[test]
    fn a_function_is_annotated_on_its_pod_template() {
        let annotations =
            json!({"SlimFaas/Function": "True", "SlimFaas/ReplicasMin": "1", "other": "x"});
        let template = json!({
            "metadata": {"annotations": annotations},
            "spec": {"containers": [{"name": "main", "ports": [{"containerPort": 5000}]}]},
        });
        let mut object = json!({
            "metadata": {
                "uid": "u", "namespace": "demo", "name": "fib",
                "creationTimestamp": "1970-01-01T00:00:09Z",
            },
            "spec": {"selector": {}, "template": template},
            "status": {"readyReplicas": 3},
        });

        let workload = read(object.clone()).expect("a workload");
        assert_eq!(workload.id, FunctionId::new("demo", "fib"));
        assert_eq!(workload.created_unix_seconds, 9);
        assert_eq!(workload.replicas_requested, 1);
        assert_eq!(workload.replicas_ready, 3);

        let function = workload.function.expect("a function");
        assert_eq!(function.annotations["SlimFaas/ReplicasMin"], "1");
        assert_eq!(function.pod.ports.declared(), [5000]);

        // This annotation is ignored on the workload itself, as in SlimFaas (.NET).
        object["metadata"]["annotations"] = json!({"SlimFaas/Function": "true"});
        object["spec"]["template"]["metadata"] = json!({});
        object["spec"]["replicas"] = json!(0);
        let plain = read(object.clone()).expect("a workload");
        assert!(plain.function.unwrap().annotations.is_empty());
        assert_eq!(plain.replicas_requested, 0);

        object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        assert_eq!(read(object), None);
    }
}
