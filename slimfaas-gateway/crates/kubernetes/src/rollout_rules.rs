//! The rules by which a release fails as it does without the gateway. Pure.
//!
//! A workload without replicas counts as rolled out for Helm, kubectl and Argo CD. So a template
//! that has never been ready must run until it has succeeded or failed. The scaler then keeps a
//! failed one up for an hour, which outlasts the timeouts of those tools.

use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::TemplateRecord;
use slimfaas_kube_objects::workload::rollout::TemplateHash;
use slimfaas_model::function::WorkloadKind;
use slimfaas_model::scaling::workload::Rollout;

/// Returns the outcomes that still apply. The gateway's own observation stands in for a record
/// that is behind, or that RBAC denies.
pub(crate) fn known_templates(workload: &Workload) -> TemplateRecord {
    let present = Some(workload.template);
    let observed = workload.observed_template;
    let recorded = workload
        .record
        .as_ref()
        .filter(|record| *record.uid == **workload.recorded_uid())
        .and_then(|record| record.template)
        .unwrap_or_default();

    let mut known = match recorded.ready.or(observed.ready) {
        _ if observed.ready == present => TemplateRecord::of_ready(workload.template),
        Some(ready) => TemplateRecord::of_ready(ready),
        None => TemplateRecord {
            unstarted: recorded.unstarted.or(observed.unstarted),
            ..TemplateRecord::default()
        },
    };

    // Even a rollback can fail: a StatefulSet does not replace a pod that never became ready.
    let has_succeeded = known.ready == present && !has_old_pods(workload);
    for source in [recorded, observed] {
        if source.failed == present && !has_succeeded {
            known.failed = present;
            // A stop removes the pods that have made a fallback needless.
            known.no_fallback |= source.no_fallback && workload.replicas_requested > 0;
        }
    }
    known
}

/// Returns whether all pods of the present template have been ready at some time.
pub(crate) fn has_been_ready(workload: &Workload) -> bool {
    known_templates(workload).ready == Some(workload.template)
}

/// Returns whether the controller has yet to replace pods of an earlier template.
pub(crate) fn has_old_pods(workload: &Workload) -> bool {
    workload.rollout.is_some_and(Rollout::is_open)
}

/// Returns whether there are pods, and all are ready and up to date.
pub(crate) fn is_rolled_out(workload: &Workload) -> bool {
    workload.rollout == Some(Rollout::Complete)
        && workload.replicas_requested > 0
        && workload.replicas_ready >= workload.replicas_requested
}

/// Returns the state of the rollout, from the workload's status and its record.
pub(crate) fn rollout(workload: &Workload) -> Rollout {
    let known = known_templates(workload);
    let is_running = workload.replicas_requested > 0;
    let is_released = match known.ready.or(known.unstarted) {
        Some(template) if template != workload.template => true,
        // The first start is a release only if the owner asks for it.
        Some(_) => is_running && workload.replicas_manager.is_some(),
        None => is_running,
    };

    match workload.rollout {
        Some(Rollout::Dormant) if !has_been_ready(workload) => Rollout::Dormant,
        // The failure outlasts a stop, or the release would start again.
        _ if known.failed.is_some() => Rollout::Failed,
        Some(status) if is_running && status.is_open() => status,
        _ if is_rolled_out(workload) || has_been_ready(workload) => Rollout::Complete,
        _ if is_released => Rollout::Unfinished,
        _ => Rollout::Dormant,
    }
}

/// Returns the template whose pods would still run if the present one had been released while the
/// workload was awake.
pub(crate) fn former_version(workload: &Workload) -> Option<TemplateHash> {
    if workload.kind != WorkloadKind::Deployment || !workload.can_surge {
        return None;
    }
    let ready = known_templates(workload).ready;
    ready.filter(|ready| *ready != workload.template)
}

/// Returns whether pods of the last working template run during a rollout, or are going to.
pub(crate) fn has_fallback(workload: &Workload, excludes_overlap: bool) -> bool {
    let is_replacing = workload.rollout == Some(Rollout::Unfinished);
    let may_start = !excludes_overlap && !known_templates(workload).no_fallback;
    former_version(workload).is_some() && (is_replacing || may_start)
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

    fn unstarted(template: TemplateHash) -> TemplateRecord {
        TemplateRecord {
            unstarted: Some(template),
            ..TemplateRecord::default()
        }
    }

    fn after(known: fn(TemplateHash) -> TemplateRecord, image: &str, replicas: u32) -> Workload {
        Workload {
            observed_template: known(deployment("v1", 0).template),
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
            let mut workload = after(TemplateRecord::of_ready, image, requested);
            workload.replicas_ready = ready;

            let found = rollout(&workload);
            assert_eq!(found, expected, "{image}, {ready} of {requested}");
        }
    }

    #[test]
    fn the_first_release_with_replicas_is_a_rollout() {
        assert_eq!(rollout(&deployment("v1", 1)), Rollout::Unfinished);

        let mut started = after(unstarted, "v1", 1);
        assert_eq!(rollout(&started), Rollout::Dormant, "a wake is no release");

        started.replicas_manager = Some("helm".into());
        assert_eq!(rollout(&started), Rollout::Unfinished);
    }

    #[test]
    fn a_function_that_never_ran_starts_for_its_second_template() {
        let changed = after(unstarted, "v2", 0);

        assert_eq!(rollout(&deployment("v1", 0)), Rollout::Dormant);
        assert_eq!(rollout(&changed), Rollout::Unfinished);
    }

    #[test]
    fn a_stuck_rollback_has_failed_until_the_old_pods_are_gone() {
        let mut workload = after(TemplateRecord::of_ready, "v1", 1);
        workload.observed_template.failed = Some(workload.template);
        workload.rollout = Some(Rollout::Unfinished);
        assert_eq!(rollout(&workload), Rollout::Failed);

        workload.rollout = Some(Rollout::Complete);
        assert_eq!(rollout(&workload), Rollout::Complete);
    }

    #[test]
    fn only_a_version_that_a_rollout_would_keep_can_stand_in() {
        let mut released = after(TemplateRecord::of_ready, "v2", 1);
        let former = deployment("v1", 0).template;
        assert_eq!(former_version(&released), Some(former));

        released.can_surge = false;
        assert_eq!(former_version(&released), None);

        let never_ready = after(unstarted, "v2", 1);
        assert_eq!(former_version(&never_ready), None);
    }
}
