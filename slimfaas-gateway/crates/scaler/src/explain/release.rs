//! Describes the pods of a release that has not succeeded yet. Pure.

use slimfaas_config::plural::counted;
use slimfaas_model::scaling::workload::Rollout;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::Function;

use super::short_list;

/// Returns a suffix that names the pods for which a release waits, if there are any.
pub fn describe_release(function: &Function) -> String {
    if !function.workload.rollout.is_open() {
        return String::new();
    }
    let unready = count_unready(function);
    if unready == 0 {
        return String::new();
    }

    let mut names = Vec::new();
    for pod in &function.pods {
        if !matches!(pod.state, PodState::Ready | PodState::Terminating) {
            names.push(pod.name.to_string());
        }
    }
    if names.is_empty() {
        return String::new();
    }

    let pods = counted(unready, "unready pod");
    let mut text = format!(" The release of {} waits for {pods}", function.id.name);
    // The state of a pod without a port does not tell whether it works.
    if names.len() == unready {
        text += &format!(": {}", short_list(&names));
    }
    text.push('.');

    // The old pods may be the unready ones, as when a release repairs a broken one.
    if function.workload.has_old_pods && function.replicas_ready() > 0 {
        text += " Meanwhile, the ready pods answer, and may still run the earlier version.";
    }
    text
}

/// Returns whether a rollout counts as failed only because its pods have not been ready for long.
pub(super) fn is_recovering(function: &Function) -> bool {
    function.workload.rollout == Rollout::Failed
        && !function.workload.has_old_pods
        && function.replicas_up() >= function.replicas_requested.max(1)
}

fn count_unready(function: &Function) -> usize {
    let pods = function.pods.iter();
    let present = pods.filter(|pod| pod.state != PodState::Terminating);
    let ready = function.replicas_up() as usize;
    present.count().saturating_sub(ready)
}
