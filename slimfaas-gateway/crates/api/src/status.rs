//! The replica counts and problems of a function, and the phases of its start.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::Resources;
use slimfaas_model::service::ServiceStatus;

/// The response of `GET /status-function/{name}`, and an item of `GET /status-functions`. The first
/// five fields are those of SlimFaas (.NET); the others are omitted while they are empty.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct FunctionStatus {
    /// Number of ready replicas.
    pub number_ready: u32,
    /// Number of requested replicas.
    pub number_requested: u32,
    /// Kind of the workload, such as `Deployment`.
    pub pod_type: String,
    /// Visibility of the paths that have no rule.
    pub visibility: Visibility,
    /// Name of the function.
    pub name: String,
    /// Desired replicas, if the function scales by demand.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wanted_replicas: Option<u32>,
    /// Ready replicas that are frozen, if freezing is enabled for the function.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number_frozen: Option<u32>,
    /// CPU and memory requests that frozen pods have released.
    #[serde(default, skip_serializing_if = "Resources::is_zero")]
    pub released_requests: Resources,
    /// The external autoscaler that sets the replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scaled_by: Option<String>,
    /// The Services that can wake the function.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceStatus>,
    /// Open connections that bypass the gateways, once the pods have had any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<u32>,
    /// The latest workloads that bypassed the gateways.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub callers: Vec<String>,
    /// Invalid annotations and unmet dependencies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
}

/// One phase of a cold start, or of a member's wake.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct PhaseTiming {
    /// Name of the phase, such as `listening`.
    pub name: String,
    /// Duration of the phase.
    pub milliseconds: f64,
}
