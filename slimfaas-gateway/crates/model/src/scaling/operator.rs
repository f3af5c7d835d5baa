//! The rows by which the custom resources of operators sleep with a group.
//! `docs/guides/operators.md` describes the behaviour.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Maximum number of ports in [`OperatorRow::operator_ports`]. Each takes an entry of an eBPF map.
pub const OPERATOR_PORTS_MAX: usize = 4;

/// Stands for the resource's name in [`OperatedPods::labels`].
pub const NAME_PLACEHOLDER: &str = "{name}";

/// The way in which the resources of one kind are stopped and observed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct OperatorRow {
    /// The patch that stops a resource.
    pub stop: StopPatch,
    /// The objects that a resource controls.
    pub controls: Controlled,
    /// Type of the condition in `status.conditions` that is true while the resource is ready.
    pub ready_condition: Option<String>,
    /// The labels that the operator gives each pod at run time, and by which Services select.
    pub role_labels: Vec<String>,
    /// The ports of the pods whose connections are not use.
    pub operator_ports: Vec<u16>,
}

/// A change of one field, which a wake reverses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct StopPatch {
    /// The keys that lead to the field.
    pub path: Vec<String>,
    /// The value at which the resource is stopped.
    pub value: FieldValue,
}

/// A value of the field in a [`StopPatch`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a boolean, a whole number or a string")]
pub enum FieldValue {
    /// As in `shutdown: true`.
    Flag(bool),
    /// As in `replicas: 0`.
    Count(u32),
    /// As in an annotation.
    Text(String),
}

/// The relation of a resource to the pods that stop with it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Controlled {
    /// The resource owns its pods, and is itself the member.
    Pods(OperatedPods),
    /// The resource owns one workload, which is the member.
    Workload,
    /// The resource scales the member in its `spec.scaleTargetRef`. The patch makes the operator
    /// delete its HorizontalPodAutoscaler.
    Autoscaler,
}

/// The facts that a pod template would show.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperatedPods {
    /// The labels of all pods of a resource, with [`NAME_PLACEHOLDER`] for its name.
    pub labels: BTreeMap<String, String>,
    /// The ports for clients, by name.
    pub ports: BTreeMap<String, u16>,
}

/// The state of a member that its operator stops and starts. It counts as one replica.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct OperatedState {
    /// The row's readiness condition holds, or the row has roles and only broken pods are not ready.
    pub is_ready: bool,
    /// The row has a readiness condition, which holds, and all pods are ready.
    pub has_assigned_roles: bool,
    /// Names of the pods behind each Service that selects by a role, by the Service's name.
    pub pods_by_service: BTreeMap<Arc<str>, Vec<Arc<str>>>,
}
