//! A PodDisruptionBudget, reduced to the evictions that it allows. Pure.

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::network_policy::Selector;
use crate::object::Uid;
use crate::workload::Workload;

/// One PodDisruptionBudget, without its status.
#[derive(Debug, PartialEq)]
pub struct BudgetFacts {
    /// UID of the budget.
    pub uid: Uid,
    /// Namespace of the budget and its pods.
    pub namespace: String,
    /// Name of the budget.
    pub name: String,
    selector: Selector,
    limit: DisruptionLimit,
}

#[derive(Debug, PartialEq)]
enum DisruptionLimit {
    MinAvailable(IntOrString),
    MaxUnavailable(IntOrString),
}

impl BudgetFacts {
    /// Extracts the facts, or returns `None` if the budget has no selector or no limit.
    pub fn of(object: PodDisruptionBudget) -> Option<Self> {
        let spec = object.spec?;
        let limit = match spec.min_available {
            Some(amount) => DisruptionLimit::MinAvailable(amount),
            None => DisruptionLimit::MaxUnavailable(spec.max_unavailable?),
        };

        Some(Self {
            uid: object.metadata.uid?.into(),
            namespace: object.metadata.namespace?,
            name: object.metadata.name?,
            selector: Selector::new(spec.selector?),
            limit,
        })
    }

    /// Returns whether the budget selects the pods of a workload.
    pub fn applies_to(&self, workload: &Workload) -> bool {
        *self.namespace == *workload.id.namespace && self.selector.selects(&workload.labels)
    }

    /// Returns whether one of this many ready pods may be evicted.
    pub fn allows_eviction(&self, replicas: u32) -> bool {
        match &self.limit {
            DisruptionLimit::MinAvailable(amount) => pods(amount, replicas) < u64::from(replicas),
            DisruptionLimit::MaxUnavailable(amount) => pods(amount, replicas) > 0,
        }
    }
}

/// Resolves a number or a percentage of `replicas`, which Kubernetes rounds up.
fn pods(amount: &IntOrString, replicas: u32) -> u64 {
    match amount {
        IntOrString::Int(count) => u64::try_from(*count).unwrap_or(0),
        IntOrString::String(text) => {
            let percent: u32 = text.trim_end_matches('%').parse().unwrap_or(0);
            (u64::from(percent) * u64::from(replicas)).div_ceil(100)
        }
    }
}
