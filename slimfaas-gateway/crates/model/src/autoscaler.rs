//! Another program that sets a function's replicas.

use std::fmt;
use std::sync::Arc;

/// A HorizontalPodAutoscaler that targets the function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Autoscaler {
    pub name: Arc<str>,
    /// KEDA has created it for a ScaledObject, and sets zero and one itself.
    pub is_keda: bool,
    pub replicas_min: u32,
}

impl Autoscaler {
    /// It may also let the function sleep. Otherwise it does nothing while there are no replicas.
    pub fn decides_zero(&self) -> bool {
        self.is_keda || self.replicas_min == 0
    }
}

impl fmt::Display for Autoscaler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_keda { "KEDA's HorizontalPodAutoscaler" } else { "the HorizontalPodAutoscaler" };
        write!(f, "{kind} {}", self.name)
    }
}
