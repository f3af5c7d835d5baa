//! What the triggers of `SlimFaas/Scale` say.

use serde::Serialize;

/// Of all triggers of one function, on the gateway that evaluates them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TriggerResult {
    /// What the triggers ask for, within the limits of `Behavior`. `None`: they have no say.
    pub replicas: Option<u32>,
    pub triggers: Vec<TriggerStatus>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TriggerStatus {
    /// `MetricName`, or a number.
    pub name: String,
    pub threshold: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
    /// Why there is no value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
