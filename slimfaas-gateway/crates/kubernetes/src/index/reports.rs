//! Describes functions and their pods for the registry.

use std::sync::Arc;

use slimfaas_kube_objects::autoscalers::Autoscalers;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::workload::WorkloadState;
use slimfaas_registry::FunctionReport;
use slimfaas_registry::pod::{Pod, PodState};

use super::claims::ClaimIndex;
use super::exclusions::Exclusions;
use super::gateways::GatewayFacts;
use super::operators::{OperatorIndex, operated_state};
use super::pods::PodIndex;
use super::policies::NetworkPolicies;
use super::records::ReconcilerFindings;
use super::tracked_pod::{Replacement, ThawCheck, TrackedPod};
use super::wishes::WishIndex;
use super::workloads::{TrackedWorkload, WorkloadIndex};
use super::{records, routable, thaws};

/// The parts of the index on which the entries of the registry depend.
pub(super) struct ReportSources<'a> {
    pub(super) workloads: &'a WorkloadIndex,
    pub(super) pods: &'a PodIndex,
    pub(super) policies: &'a NetworkPolicies,
    pub(super) autoscalers: &'a Autoscalers,
    pub(super) exclusions: &'a Exclusions,
    pub(super) claims: &'a ClaimIndex,
    pub(super) operators: &'a OperatorIndex,
    pub(super) findings: &'a ReconcilerFindings,
    pub(super) wishes: &'a WishIndex,
    pub(super) gateways: &'a GatewayFacts,
}

impl ReportSources<'_> {
    /// Returns the registry entry for a function, or `None` if there is no such function.
    pub(super) fn report(&self, id: &FunctionId) -> Option<FunctionReport> {
        let TrackedWorkload { workload, parsed } = self.workloads.function(id)?;
        let parsed = parsed.as_ref()?;

        let mut pods: Vec<Pod> = self
            .pods
            .of_workload(workload)
            .map(|pod| self.pod_report(id, pod))
            .collect();
        pods.sort_by(|a, b| a.name.cmp(&b.name));

        let mut problems = parsed.problems.clone();
        problems.extend(self.exclusions.problems(self.workloads, id));
        let routable =
            routable::replicas_routable(self.pods, self.gateways.environment, workload, parsed);
        let steps = self
            .pods
            .of_workload(workload)
            .filter_map(TrackedPod::wake_step);
        let marker = self.gateways.uninstall_marker(self.workloads);

        Some(FunctionReport {
            id: id.clone(),
            kind: workload.kind,
            created: workload.created_unix_seconds,
            spec: Arc::clone(&parsed.spec),
            problems: problems.into(),
            image: workload.function.as_ref()?.image.clone(),
            replicas_requested: workload.replicas_requested,
            workload: WorkloadState {
                replicas_routable: Some(routable),
                held_until: self.wishes.held_until(id, parsed.spec.group.as_deref()),
                is_being_restored: marker.is_some_and(|marker| marker.covers(&id.namespace)),
                wake_step: steps.max(),
                has_http_probe: self
                    .pods
                    .of_workload(workload)
                    .any(TrackedPod::has_http_probe),
                has_network_policies: self.policies.may_restrict(&id.namespace),
                lost_pods: thaws::lost_pods(self.pods, workload, &parsed.spec),
                operated: operated_state(self.pods, workload, parsed).map(Arc::new),
                has_pausable_autoscaler: self
                    .operators
                    .has_pausable_autoscaler(&workload.as_owner()),
                ..records::workload_state(
                    self.findings,
                    self.claims,
                    self.pods,
                    workload,
                    &parsed.spec,
                )
            },
            autoscaler: self.autoscalers.of(&workload.as_owner()).cloned(),
            pods,
        })
    }

    /// Describes a pod for the registry. It is reported as ready only if it should get new calls.
    fn pod_report(&self, id: &FunctionId, pod: &TrackedPod) -> Pod {
        let facts = &pod.facts;
        let urls = facts.ip.map(|ip| {
            self.gateways
                .pod_urls(id, &facts.name, ip, pod.port, &facts.ports)
        });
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
}
