//! Describes functions and their pods for the registry.

use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::workload::WorkloadState;
use slimfaas_registry::FunctionReport;
use slimfaas_registry::pod::{Pod, PodState};

use super::operators::operated_state;
use super::tracked_pod::{Replacement, ThawCheck, TrackedPod};
use super::workloads::TrackedWorkload;
use super::{Index, records, routable, thaws};

/// Returns the registry entry for a function, or `None` if there is no such function.
pub(super) fn report(index: &Index, id: &FunctionId) -> Option<FunctionReport> {
    let TrackedWorkload { workload, parsed } = index.workloads.function(id)?;
    let parsed = parsed.as_ref()?;

    let mut pods: Vec<Pod> = index
        .pods
        .of_workload(workload)
        .map(|pod| pod_report(index, id, pod))
        .collect();
    pods.sort_by(|a, b| a.name.cmp(&b.name));

    let mut problems = parsed.problems.clone();
    problems.extend(index.exclusion_problems(id));
    let routable =
        routable::replicas_routable(&index.pods, index.gateways.environment, workload, parsed);
    let steps = index
        .pods
        .of_workload(workload)
        .filter_map(TrackedPod::wake_step);
    let marker = index.uninstall_marker();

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
            held_until: index.wishes.held_until(id, parsed.spec.group.as_deref()),
            is_being_restored: marker.is_some_and(|marker| marker.covers(&id.namespace)),
            wake_step: steps.max(),
            has_http_probe: index
                .pods
                .of_workload(workload)
                .any(TrackedPod::has_http_probe),
            has_recurring_probe: index
                .pods
                .of_workload(workload)
                .any(|pod| pod.facts.serving.has_recurring_probe),
            has_network_policies: index.policies.may_restrict(&id.namespace),
            lost_pods: thaws::lost_pods(&index.pods, workload, &parsed.spec),
            operated: operated_state(&index.pods, workload, parsed).map(Arc::new),
            has_pausable_autoscaler: index
                .operators
                .has_pausable_autoscaler(&workload.as_owner()),
            ..records::workload_state(index, workload, &parsed.spec)
        },
        autoscaler: index.autoscalers.of(&workload.as_owner()).cloned(),
        pods,
    })
}

/// Describes a pod for the registry. It is reported as ready only if it should get new calls.
fn pod_report(index: &Index, id: &FunctionId, pod: &TrackedPod) -> Pod {
    let facts = &pod.facts;
    let urls = facts.ip.map(|ip| {
        index
            .gateways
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
        instance: pod.instance(),
        state,
        message: message.map(Into::into),
    }
}
