//! Failures that only the gateway which forwards a call can notice. Those of all gateways are added
//! up before they are worded.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use slimfaas_registry::view::Function;

use super::History;

/// The present failures of the calls to one function, at one or more gateways.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CallFailures {
    ejected_pods: BTreeSet<String>,
}

impl CallFailures {
    /// Returns the failures at this gateway.
    pub(crate) fn of(function: &Function) -> Self {
        let ejected_pods = function
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.health.is_ejected())
            .map(|endpoint| endpoint.pod.to_string())
            .collect();
        Self { ejected_pods }
    }

    /// Adds the failures at another gateway.
    pub(crate) fn add(&mut self, other: Self) {
        self.ejected_pods.extend(other.ejected_pods);
    }
}

impl History {
    /// Describes the `failures` in sentences, each after a space.
    pub(crate) fn call_warnings(&self, function: &Function, failures: &CallFailures) -> String {
        self.ejection_warning(function, failures)
    }

    /// Describes the ejected replicas in a sentence after a space, if there are any.
    pub(super) fn ejection_warning(&self, function: &Function, failures: &CallFailures) -> String {
        let endpoints = function.endpoints.iter();
        let ejected = endpoints
            .filter(|endpoint| failures.ejected_pods.contains(&*endpoint.pod))
            .count();
        if ejected == 0 {
            return String::new();
        }

        let total = function.endpoints.len();
        let name = self.command_name(&function.id.namespace, &function.id.name);
        format!(" Calls keep failing on {ejected} of {total} replicas; see `slimfaas logs {name}`.")
    }
}
