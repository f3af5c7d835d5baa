//! Failures that only the gateway which forwards a call can notice. Those of all gateways are added
//! up before they are worded.

use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::view::Function;

use super::History;
use crate::merge::CallFailures;

impl CallFailures {
    /// Returns the failures at this gateway.
    pub(crate) fn of(function: &Function) -> Self {
        let ejected_pods = function
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.health.is_ejected())
            .map(|endpoint| endpoint.pod.to_string())
            .collect();
        Self {
            ejected_pods,
            closed_port: function.live.direct.closed_port(Tick::of(clock::now())),
        }
    }

    /// Describes the closed port of the workload `name` in a sentence after a space, if it has one.
    pub(crate) fn port_warning(&self, name: &str) -> Option<String> {
        let port = self.closed_port?;
        Some(format!(
            " Calls wait because {name} accepts no connections on port {port}; if it has \
             finished starting, check the targetPort of its Service."
        ))
    }
}

impl History {
    /// Describes the `failures` in sentences, each after a space.
    pub(crate) fn call_warnings(&self, function: &Function, failures: &CallFailures) -> String {
        let port = failures.port_warning(&function.id.name).unwrap_or_default();
        port + &self.ejection_warning(function, failures)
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
