//! External autoscalers that set a function's replicas.

use std::fmt;
use std::sync::Arc;

/// A HorizontalPodAutoscaler that targets the function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Autoscaler {
    /// Name of the HorizontalPodAutoscaler.
    pub name: Arc<str>,
    /// KEDA created the autoscaler for a ScaledObject, and scales between zero and one itself.
    pub is_keda: bool,
    /// The autoscaler's `minReplicas`.
    pub replicas_min: u32,
}

impl Autoscaler {
    /// Returns whether the autoscaler handles scaling to and from zero. Otherwise it is inactive at
    /// zero replicas.
    pub fn decides_zero(&self) -> bool {
        self.is_keda || self.replicas_min == 0
    }
}

impl fmt::Display for Autoscaler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_keda {
            "KEDA's HorizontalPodAutoscaler"
        } else {
            "the HorizontalPodAutoscaler"
        };
        write!(f, "{kind} {}", self.name)
    }
}
