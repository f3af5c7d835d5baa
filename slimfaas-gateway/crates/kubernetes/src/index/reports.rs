//! Describes functions and their pods for the registry.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_config::url_template::{PodUrls, UrlError, UrlValues};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::PodPorts;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::Dependency;
use slimfaas_model::workload::WorkloadState;
use slimfaas_registry::FunctionReport;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::start::StartPhase;

use super::Index;
use super::tracked::{Replacement, ThawCheck, TrackedPod, TrackedWorkload};
use crate::readiness::ProbeTarget;

impl Index {
    /// Returns the registry entry for a function, or `None` if there is no such function.
    pub(crate) fn report(&self, id: &FunctionId) -> Option<FunctionReport> {
        let TrackedWorkload { workload, parsed } = self.function(id)?;
        let parsed = parsed.as_ref()?;

        let mut pods: Vec<Pod> = self
            .pods_of(workload)
            .map(|pod| self.pod_report(id, pod))
            .collect();
        pods.sort_by(|a, b| a.name.cmp(&b.name));

        let mut problems = parsed.problems.clone();
        problems.extend(self.exclusion_problems(id));

        Some(FunctionReport {
            id: id.clone(),
            kind: workload.kind,
            created: workload.created_unix_seconds,
            spec: Arc::clone(&parsed.spec),
            problems: problems.into(),
            image: workload.function.as_ref()?.image.clone(),
            replicas_requested: workload.replicas_requested,
            workload: WorkloadState {
                replicas_routable: Some(self.replicas_routable(workload, parsed)),
                ..self.workload_state(workload, &parsed.spec)
            },
            autoscaler: self.autoscalers.of(&workload.as_owner()).cloned(),
            pods,
        })
    }

    /// Describes a pod for the registry. It is reported as ready only if it should get new calls.
    fn pod_report(&self, id: &FunctionId, pod: &TrackedPod) -> Pod {
        let facts = &pod.facts;
        let urls = facts
            .ip
            .map(|ip| self.pod_urls(id, &facts.name, ip, pod.port, &facts.ports));
        let (url, direct_url) = match urls {
            Some(Ok(urls)) => (Some(urls.calls), urls.direct),
            // An invalid URL template is reported once, when the function is parsed.
            Some(Err(_)) | None => (None, None),
        };

        let is_draining = pod.resize.replacement == Some(Replacement::Draining);
        // The gateway's probe may pass before the kubelet's. A pod that is called through a Service
        // must wait for the kubelet: until then it is no endpoint, and DNS would cache its absence.
        let awaits_kubelet = !facts.ready && url.as_ref().is_some_and(|url| url.is_service);
        let state = match pod.state() {
            PodState::Ready if is_draining => PodState::Terminating,
            PodState::Ready if awaits_kubelet => PodState::Starting,
            state => state,
        };

        let message = match &facts.failure {
            Some(failure) => Some(failure.message.as_str()),
            None if pod.thaw == ThawCheck::Failed => Some("does not answer after it was frozen"),
            None => pod.resize.replacement.map(Replacement::describe),
        };

        Pod {
            name: Arc::clone(&facts.name),
            url,
            direct_url,
            state,
            message: message.map(Into::into),
        }
    }

    pub(super) fn pod_urls(
        &self,
        id: &FunctionId,
        pod: &str,
        ip: IpAddr,
        port: u16,
        ports: &PodPorts,
    ) -> Result<PodUrls, UrlError> {
        self.templates.pod_urls(&UrlValues {
            function_name: &id.name,
            namespace: &id.namespace,
            // SlimFaas (.NET) documents a Service with the function's name.
            service_name: Some(&id.name),
            pod_name: Some(pod),
            pod_ip: Some(ip),
            pod_port: Some(port),
            pod_ports: &ports.declared(),
        })
    }

    /// Returns the latest start phase that any pod of a function has reached.
    pub(crate) fn phase_reached(&self, id: &FunctionId) -> Option<StartPhase> {
        let workload = self.function_workload(id)?;
        self.pods_of(workload).filter_map(TrackedPod::phase).max()
    }

    /// Returns the function's pods that the gateway should probe.
    pub(crate) fn probe_targets(&self, id: &FunctionId) -> Vec<ProbeTarget> {
        self.pods_of_function(id)
            .filter_map(TrackedPod::probe_target)
            .collect()
    }

    /// Returns whether kube-proxy would send connections to a pod of the function, and the pod
    /// would accept them.
    pub(crate) fn has_service_endpoint(&self, id: &FunctionId) -> bool {
        self.pods_of_function(id)
            .filter(|pod| pod.facts.is_routable())
            .any(|pod| pod.is_ready() || pod.has_started())
    }

    /// Returns the nodes that run a ready pod of the function.
    pub(crate) fn nodes_of_ready_pods(&self, id: &FunctionId) -> BTreeSet<Arc<str>> {
        self.pods_of_function(id)
            .filter(|pod| pod.is_ready())
            .filter_map(|pod| pod.facts.node.clone())
            .collect()
    }

    /// Returns whether a dependency of a function is ready, or `None` if it does not exist.
    pub(crate) fn dependency_ready(
        &self,
        function: &FunctionId,
        dependency: &Dependency,
    ) -> Option<bool> {
        match dependency {
            Dependency::Workload(name) => {
                self.workload_ready(&FunctionId::new(&function.namespace, name))
            }
            Dependency::Process(_) => None,
        }
    }

    /// Returns the configuration problems of each function workload with this name. The conflicts
    /// of the plan are not among them.
    pub(crate) fn problems(&self, id: &FunctionId) -> Vec<(&Workload, Vec<Problem>)> {
        let Some(function) = self.function_workload(id) else {
            return Vec::new();
        };

        let mut all = Vec::new();
        for TrackedWorkload { workload, parsed } in self.workloads_named(id) {
            let problems = match parsed {
                Some(parsed) if workload.uid == function.uid => parsed.problems.clone(),
                Some(parsed) if !parsed.spec.has_routes => vec![member_hidden_by(function)],
                Some(_) => vec![name_taken_by(function)],
                None => continue,
            };
            all.push((workload, problems));
        }
        all
    }
}

fn member_hidden_by(function: &Workload) -> Problem {
    let kind = function.kind.as_str();
    let message = format!("a {kind} has the same name, so this workload never sleeps: rename it");
    Problem::new("metadata.name", message)
}

fn name_taken_by(function: &Workload) -> Problem {
    let message = format!(
        "the {} of this name is older and is the function {}; this one is not used: rename it",
        function.kind.as_str(),
        function.id.name
    );
    Problem::new("metadata.name", message)
}
