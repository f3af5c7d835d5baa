//! The rules by which a release fails as it does without the gateway. Pure.
//!
//! A workload without replicas counts as rolled out for Helm, kubectl and Argo CD. So a template
//! that has never been ready must run, and must not be put to sleep.

use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::KnownTemplate;
use slimfaas_kube_objects::workload::rollout::{RolloutStatus, TemplateHash};
use slimfaas_model::function::WorkloadKind;
use slimfaas_model::scaling::workload::Rollout;

/// Returns the last template that needs no rollout. The gateway's own observation stands in for a
/// record that is behind, or that RBAC denies.
pub(crate) fn known_template(workload: &Workload) -> Option<KnownTemplate> {
    if workload.observed_template == Some(KnownTemplate::Ready(workload.template)) {
        return workload.observed_template;
    }

    match &workload.record {
        Some(record) if *record.uid == **workload.recorded_uid() => {
            record.template.or(workload.observed_template)
        }
        _ => workload.observed_template,
    }
}

/// Returns whether all pods of the present template have been ready at some time.
pub(crate) fn has_been_ready(workload: &Workload) -> bool {
    known_template(workload) == Some(KnownTemplate::Ready(workload.template))
}

/// Returns whether there are pods, and all are ready and up to date.
pub(crate) fn is_rolled_out(workload: &Workload) -> bool {
    workload.rollout == RolloutStatus::Updated
        && workload.replicas_requested > 0
        && workload.replicas_ready >= workload.replicas_requested
}

/// Returns the state of the rollout as far as the workload itself shows it.
pub(crate) fn rollout(workload: &Workload) -> Rollout {
    if is_rolled_out(workload) {
        return Rollout::Complete;
    }

    let is_running = workload.replicas_requested > 0;
    match workload.rollout {
        RolloutStatus::Held => Rollout::Complete,
        RolloutStatus::Overdue if is_running => Rollout::Failed,
        RolloutStatus::Replacing if is_running => Rollout::Unfinished,
        _ if is_new_release(workload) => Rollout::Unfinished,
        _ => Rollout::Complete,
    }
}

fn is_new_release(workload: &Workload) -> bool {
    let is_running = workload.replicas_requested > 0;
    match known_template(workload) {
        Some(KnownTemplate::Ready(known)) => known != workload.template,
        Some(KnownTemplate::Unstarted(known)) => {
            let is_started_by_owner = is_running && workload.replicas_manager.is_some();
            known != workload.template || is_started_by_owner
        }
        None => is_running,
    }
}

/// Returns the template whose pods would still run if the present one had been released while the
/// workload was awake.
pub(crate) fn former_version(workload: &Workload) -> Option<TemplateHash> {
    let keeps_old_pods = workload.kind == WorkloadKind::Deployment && workload.can_surge;

    match known_template(workload)? {
        KnownTemplate::Ready(known) if keeps_old_pods && known != workload.template => Some(known),
        KnownTemplate::Ready(_) | KnownTemplate::Unstarted(_) => None,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    /// Returns a Deployment without ready pods.
    pub(crate) fn deployment(image: &str, replicas: u32) -> Workload {
        let object = json!({
            "metadata": {"uid": "u", "namespace": "shop", "name": "web", "generation": 5},
            "spec": {
                "replicas": replicas,
                "template": {"spec": {"containers": [{"name": "main", "image": image}]}},
            },
            "status": {"observedGeneration": 5},
        });
        Workload::of_deployment(decoded(&object)).unwrap()
    }

    fn after(known: fn(TemplateHash) -> KnownTemplate, image: &str, replicas: u32) -> Workload {
        Workload {
            observed_template: Some(known(deployment("v1", 0).template)),
            ..deployment(image, replicas)
        }
    }

    #[test]
    fn only_a_new_template_is_a_rollout() {
        for (image, requested, ready, expected) in [
            ("v1", 0, 0, Rollout::Complete),
            ("v1", 3, 0, Rollout::Complete),
            ("v2", 0, 0, Rollout::Unfinished),
            ("v2", 3, 2, Rollout::Unfinished),
            ("v2", 3, 3, Rollout::Complete),
        ] {
            let mut workload = after(KnownTemplate::Ready, image, requested);
            workload.replicas_ready = ready;

            let found = rollout(&workload);
            assert_eq!(found, expected, "{image}, {ready} of {requested}");
        }
    }

    #[test]
    fn the_first_release_with_replicas_is_a_rollout() {
        assert_eq!(rollout(&deployment("v1", 1)), Rollout::Unfinished);

        let mut started = after(KnownTemplate::Unstarted, "v1", 1);
        assert_eq!(rollout(&started), Rollout::Complete, "a wake is no release");

        started.replicas_manager = Some("helm".into());
        assert_eq!(rollout(&started), Rollout::Unfinished);
    }

    #[test]
    fn a_function_that_never_ran_starts_for_its_second_template() {
        let changed = after(KnownTemplate::Unstarted, "v2", 0);

        assert_eq!(rollout(&deployment("v1", 0)), Rollout::Complete);
        assert_eq!(rollout(&changed), Rollout::Unfinished);
    }

    #[test]
    fn only_a_version_that_a_rollout_would_keep_can_stand_in() {
        let mut released = after(KnownTemplate::Ready, "v2", 1);
        let former = deployment("v1", 0).template;
        assert_eq!(former_version(&released), Some(former));

        released.can_surge = false;
        assert_eq!(former_version(&released), None);

        let never_ready = after(KnownTemplate::Unstarted, "v2", 1);
        assert_eq!(former_version(&never_ready), None);
    }
}
