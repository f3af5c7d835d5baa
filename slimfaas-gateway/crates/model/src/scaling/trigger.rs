//! Results of evaluating the triggers of `SlimFaas/Scale`.

use schemars::JsonSchema;
use serde::Serialize;

/// The combined result of a function's triggers, on the gateway that evaluates them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TriggerResult {
    /// Recommended replicas, within the limits of `Behavior`; `None` if there is no recommendation.
    pub replicas: Option<u32>,
    /// Result of each trigger.
    pub triggers: Vec<TriggerStatus>,
    /// Memory of the stored samples in bytes.
    pub sample_bytes: usize,
    /// A trigger has no value because the function exceeded its budget of memory or work.
    pub is_over_budget: bool,
}

/// The latest evaluation of one trigger.
#[derive(Clone, Debug, PartialEq, Serialize, serde::Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct TriggerStatus {
    /// The trigger's `MetricName`, or its number if it has none.
    pub name: String,
    /// Target value of the query.
    pub threshold: f64,
    /// Result of the query, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
    /// Reason why the query has no result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
