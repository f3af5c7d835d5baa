//! Failures that only the gateway which forwards a call can notice. Those of all gateways are added
//! up before they are worded.

use std::sync::Arc;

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
    fn ejection_warning(&self, function: &Function, failures: &CallFailures) -> String {
        let endpoints = function.endpoints.iter();
        let ejected = endpoints
            .filter(|endpoint| failures.ejected_pods.contains(&*endpoint.pod))
            .count();
        if ejected == 0 {
            return String::new();
        }
        self.describe_ejections(function, &ejected.to_string())
    }

    /// Like [`Self::ejection_warning`], for a stored text, which asks no peer.
    pub(super) fn lasting_ejection_warning(&self, function: &Function) -> String {
        match ejected_at_least(function) {
            0 => String::new(),
            ejected => self.describe_ejections(function, &format!("at least {ejected}")),
        }
    }

    fn describe_ejections(&self, function: &Function, ejected: &str) -> String {
        let total = function.endpoints.len();
        let name = self.command_name(&function.id.namespace, &function.id.name);
        format!(" Calls keep failing on {ejected} of {total} replicas; see `slimfaas logs {name}`.")
    }

    /// Renews the status of each namespace whose ejections have changed. No decision follows those.
    pub(super) fn publish_ejections(&self) {
        let view = Arc::clone(&self.registry.view());
        let mut records = self.records.lock();
        let published = std::mem::take(&mut records.published_ejections);

        for function in view.iter() {
            let id = &function.id;
            let ejected = ejected_at_least(function);
            if ejected != published.get(id).copied().unwrap_or(0) {
                records.changed_namespaces.insert(Arc::clone(&id.namespace));
            }
            if ejected > 0 {
                records.published_ejections.insert(id.clone(), ejected);
            }
        }
    }
}

/// Returns the most replicas that any one gateway has ejected. Peers report no names, and may still
/// count a pod that is gone.
fn ejected_at_least(function: &Function) -> usize {
    let by_peer = function.live.ejected_by_peer();
    let ejected = function.replicas_ejected().max(by_peer) as usize;
    ejected.min(function.endpoints.len())
}
