//! Reads the resource of an operator by its row, as a workload with one replica or none. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, ContainerPort, PodSpec};
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde::Deserialize;
use serde_json::{Value, json};
use slimfaas_config::annotations;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::plan::{DataLoss, PodData, WorkloadLifecycle};
use slimfaas_model::scaling::operator::{
    Controlled, FieldValue, NAME_PLACEHOLDER, OperatedPods, OperatorRow,
};
use slimfaas_model::scaling::workload::Rollout;

use super::rollout::TemplateHash;
use super::{DeclaredPods, Workload};
use crate::bounds;
use crate::kinds::StopMethod;
use crate::object::{FIELD_MANAGER, NAME_MAX, PodOwner, Uid};
use crate::pod::PodFacts;
use crate::services::ServiceFacts;

/// The API group of CloudNativePG, the only operator whose backups are recognized.
const CLOUDNATIVE_PG: &str = "postgresql.cnpg.io";

/// One resource of a kind that has an [`OperatorRow`].
#[derive(Clone, Debug, PartialEq)]
pub struct OperatorResource {
    /// Kind of the resource.
    pub kind: WorkloadKind,
    /// The row of that kind.
    pub row: &'static OperatorRow,
    /// Namespace and name of the resource.
    pub id: FunctionId,
    /// UID of the resource.
    pub uid: Uid,
    /// The present value of the field that a stop changes.
    pub value: Option<FieldValue>,
    /// The row's readiness condition holds, or the row has none.
    pub is_ready: bool,
    /// The resource has neither opted out, nor a controller that would undo the patch.
    pub may_stop: bool,
    /// A gateway's patch is still listed in `managedFields`.
    pub has_own_fields: bool,
    /// The workload that an autoscaler's resource scales.
    pub scale_target: Option<PodOwner>,
}

impl Workload {
    /// Converts a resource, or returns `None` if a record could not hold its field's value.
    pub(super) fn of_operator_resource(
        kind: WorkloadKind,
        row: &'static OperatorRow,
        object: DynamicObject,
    ) -> Option<Self> {
        // An outline lacks the field, so it would pass for running, and lose its record.
        if bounds::is_outline(&object.metadata) {
            return None;
        }

        let method = StopMethod::Operator(&row.stop);
        let mut manifest = json!(object);
        let field = method.value_in(&manifest);
        if field.to_string().len() > NAME_MAX {
            return None;
        }
        let value = Option::<FieldValue>::deserialize(field).ok()?;
        let is_running = value.as_ref() != Some(&row.stop.value);

        // Any change of the spec is a release, except for the stop.
        method.set(&mut manifest, 0, None);
        let revision = TemplateHash::of(&manifest["spec"]);

        let condition = row.ready_condition.as_deref();
        let is_ready = condition.is_none_or(|name| is_true(&manifest["status"], name));
        let opts_out = annotations::opts_out(object.annotations());
        let has_own_fields = object
            .managed_fields()
            .iter()
            .any(|entry| entry.manager.as_deref() == Some(FIELD_MANAGER));

        let own_pods = match &row.controls {
            Controlled::Pods(pods) => Some(pods),
            Controlled::Workload | Controlled::Autoscaler => None,
        };
        let labels = own_pods.map(|pods| pod_labels(pods, &object.name_any()));
        let spec = own_pods.map(pod_spec);
        let pods = DeclaredPods {
            revision,
            labels: labels.as_ref(),
            annotations: None,
            spec: spec.as_ref(),
        };

        // Without pods of its own, it must not pass for a ready dependency of the same name.
        let ready = i32::from(is_running && is_ready && own_pods.is_some());
        let mut workload = Self::new(
            object.metadata,
            kind,
            Some(is_running.into()),
            Some(ready),
            pods,
        )?;
        workload.rollout = Some(Rollout::Complete);
        workload.lifecycle.stops_by_operator = true;

        if opts_out || own_pods.is_none() {
            workload.function = None;
        } else if let Some(function) = &mut workload.function {
            // The row declares that its patch keeps the data.
            function.pod.data = if declares_backups(kind, &manifest["spec"]) {
                PodData::Lost(DataLoss::MissedBackups)
            } else {
                PodData::Kept
            };
            function.pod.has_claim = true;
        }

        workload.operator = Some(Box::new(OperatorResource {
            kind,
            row,
            id: workload.id.clone(),
            uid: Uid::clone(&workload.uid),
            value,
            is_ready,
            may_stop: !opts_out && workload.lifecycle.controller.is_none(),
            has_own_fields,
            scale_target: scale_target(row, &workload.id.namespace, &manifest["spec"]),
        }));
        Some(workload)
    }

    /// Returns this workload as one that stops and starts through the `resource` that controls it.
    #[must_use]
    pub fn stopped_through(self, resource: &Self) -> Self {
        let is_ready = resource.replicas_requested > 0
            && resource
                .operator
                .as_ref()
                .is_some_and(|state| state.is_ready)
            && self.replicas_ready >= self.replicas_requested.max(1);

        Self {
            generation: resource.generation,
            replicas_requested: resource.replicas_requested,
            replicas_manager: resource.replicas_manager.clone(),
            declarations: resource.declarations,
            replicas_ready: is_ready.into(),
            can_surge: false,
            lifecycle: WorkloadLifecycle {
                controller: None,
                stops_by_operator: true,
                gitops: resource.lifecycle.gitops,
                ..self.lifecycle
            },
            operator: resource.operator.clone(),
            operated_replicas: Some(self.replicas_requested),
            ..self
        }
    }

    pub(super) fn role_labels(&self) -> &'static [String] {
        self.operator
            .as_ref()
            .map_or(&[], |resource| &resource.row.role_labels)
    }

    /// Returns whether a Service selects by a label that the workload's operator assigns.
    pub fn is_selected_by_role(&self, service: &ServiceFacts) -> bool {
        self.role_labels()
            .iter()
            .any(|key| service.selected_value(key).is_some())
    }

    /// Returns whether one of the workload's pods has each role by which a Service selects.
    pub fn has_selected_role(&self, pod: &PodFacts, service: &ServiceFacts) -> bool {
        service
            .selector
            .iter()
            .filter(|(key, _)| self.role_labels().contains(key))
            .all(|(key, value)| pod.labels.contains(key, value))
    }
}

/// Returns whether a `spec` configures one of CloudNativePG's three methods of backup. Only a
/// `Backup` object says whether a plugin makes backups, so each plugin counts.
fn declares_backups(kind: WorkloadKind, spec: &Value) -> bool {
    // The same fields of another operator may mean anything.
    if !matches!(kind, WorkloadKind::Custom(custom) if custom.group == CLOUDNATIVE_PG) {
        return false;
    }

    let backup = &spec["backup"];
    let mut plugins = spec["plugins"].as_array().into_iter().flatten();

    backup["barmanObjectStore"].is_object()
        || backup["volumeSnapshot"].is_object()
        || plugins.any(|plugin| plugin["enabled"] != false)
}

fn is_true(status: &Value, name: &str) -> bool {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == name && condition["status"] == "True")
}

fn pod_labels(pods: &OperatedPods, name: &str) -> BTreeMap<String, String> {
    pods.labels
        .iter()
        .map(|(key, value)| (key.clone(), value.replace(NAME_PLACEHOLDER, name)))
        .collect()
}

fn pod_spec(pods: &OperatedPods) -> PodSpec {
    let ports = pods.ports.iter().map(|(name, number)| ContainerPort {
        name: Some(name.clone()),
        container_port: (*number).into(),
        ..ContainerPort::default()
    });
    let container = Container {
        ports: Some(ports.collect()),
        ..Container::default()
    };
    PodSpec {
        containers: vec![container],
        ..PodSpec::default()
    }
}

fn scale_target(row: &OperatorRow, namespace: &str, spec: &Value) -> Option<PodOwner> {
    let target = &spec["scaleTargetRef"];
    let kind = target["kind"].as_str().unwrap_or("Deployment");
    let name = target["name"].as_str()?;
    if row.controls != Controlled::Autoscaler || kind.len().max(name.len()) > NAME_MAX {
        return None;
    }
    Some(PodOwner::new(namespace, kind, name))
}
