//! The rules for a workload's record: what it means, and when it changes. Pure.

use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::{SleepRecord, WorkloadRecord};
use slimfaas_kube_objects::workload::rollout::RolloutStatus;
use slimfaas_model::scaling::workload::Rollout;
use slimfaas_model::spec::FunctionSpec;

/// Time after which a recorded scale-down is no longer expected to arrive, even from a gateway that
/// has lost its Lease, in seconds. The API server ends a request after a minute.
const STOP_SECONDS_MAX: u64 = 90;

/// A write that brings a workload and its record into agreement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordAction {
    /// Creates or replaces the record.
    Write(WorkloadRecord),
    /// Removes the record.
    Remove,
    /// Scales to the replicas from before the sleep.
    Restore(u32),
}

impl RecordAction {
    /// Returns the record that the action writes.
    pub(crate) fn record(&self) -> Option<&WorkloadRecord> {
        match self {
            Self::Write(record) => Some(record),
            Self::Remove | Self::Restore(_) => None,
        }
    }
}

/// Returns the record that holds for the `new` version of a workload.
///
/// `kubectl rollout undo` replaces a Deployment's annotations with the copies on an old ReplicaSet.
/// An older record that arrives together with a change of the template is therefore ignored.
pub(crate) fn record_after_update(old: &Workload, new: &Workload) -> Option<WorkloadRecord> {
    let is_undone = new.template != old.template && written_at(new) < written_at(old);
    if is_undone || new.stored_record == old.stored_record {
        old.record.clone()
    } else {
        new.record.clone()
    }
}

fn written_at(workload: &Workload) -> Option<i64> {
    workload.record.as_ref()?.generation
}

fn recorded_sleep(workload: &Workload) -> Option<SleepRecord> {
    workload.record.as_ref()?.sleep
}

/// Returns the recorded sleep, unless it has not begun or has ended.
pub(crate) fn current_sleep(workload: &Workload, spec: &FunctionSpec) -> Option<SleepRecord> {
    let sleep = recorded_sleep(workload)?;
    let replicas = workload.replicas_requested;

    // The sleep continues if a gateway has only scaled up to a higher minimum.
    let has_minimum = spec.replicas_min > 0 || spec.schedule.is_some();
    let is_at_minimum = has_minimum
        && spec.restores_replicas()
        && workload.replicas_manager.is_none()
        && replicas < sleep.from;

    if replicas <= sleep.to || is_at_minimum {
        Some(sleep)
    } else {
        None
    }
}

/// Returns whether the workload is a member that no gateway has scaled to zero.
pub(crate) fn is_stopped_by_owner(workload: &Workload, spec: &FunctionSpec) -> bool {
    let asks_for_replicas = spec.has_routes || spec.sets_replicas_at_start || spec.replicas_min > 0;
    workload.replicas_requested == 0 && recorded_sleep(workload).is_none() && !asks_for_replicas
}

/// Returns whether the template differs from the last one that is known to start.
pub(crate) fn has_new_template(workload: &Workload) -> bool {
    let record = workload.record.as_ref();
    record.is_some_and(|record| record.template != workload.template)
}

/// Returns whether there are pods, and all are ready and up to date.
pub(crate) fn is_rolled_out(workload: &Workload) -> bool {
    workload.rollout == RolloutStatus::Updated
        && workload.replicas_requested > 0
        && workload.replicas_ready >= workload.replicas_requested
}

/// Returns the state of the rollout as far as the workload itself shows it.
pub(crate) fn rollout(workload: &Workload, spec: &FunctionSpec) -> Rollout {
    if is_stopped_by_owner(workload, spec) || is_rolled_out(workload) {
        return Rollout::Complete;
    }

    let is_running = workload.replicas_requested > 0;
    match workload.rollout {
        RolloutStatus::Held => Rollout::Complete,
        RolloutStatus::Overdue if is_running => Rollout::Failed,
        RolloutStatus::Replacing if is_running => Rollout::Unfinished,
        _ if has_new_template(workload) => Rollout::Unfinished,
        _ => Rollout::Complete,
    }
}

/// Returns whether the workload must stay up if its sleep cannot be recorded. Its wake would lack
/// the replicas, or an outdated template in the record would start it again after each stop.
pub(crate) fn sleep_needs_record(workload: &Workload, spec: &FunctionSpec) -> bool {
    spec.restores_replicas() || !spec.has_routes || has_new_template(workload)
}

/// Returns the record to write before the scale-down `step`.
pub(crate) fn record_for_sleep(
    workload: &Workload,
    spec: &FunctionSpec,
    gateway: &str,
    step: SleepRecord,
) -> WorkloadRecord {
    // A second scale-down, as from one frozen pod to none, keeps the original replica count.
    let sleep = match current_sleep(workload, spec) {
        Some(first) => SleepRecord {
            to: first.to.max(step.to),
            ..first
        },
        None => step,
    };
    let template = match &workload.record {
        Some(record) if !is_rolled_out(workload) => record.template,
        _ => workload.template,
    };

    WorkloadRecord {
        gateway: gateway.into(),
        generation: workload.generation,
        template,
        sleep: Some(sleep),
    }
}

/// Returns whether a recorded scale-down may still arrive at `now`, in Unix seconds. The record
/// must stay as it is meanwhile.
pub(crate) fn is_stop_pending(workload: &Workload, now: i64) -> bool {
    recorded_sleep(workload).is_some_and(|sleep| {
        workload.replicas_requested > sleep.to
            && written_at(workload) == workload.generation
            && now.abs_diff(sleep.since) < STOP_SECONDS_MAX
    })
}

/// The gateway's verdict on the present template of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TemplateVerdict {
    /// Its pods have not been ready for long enough.
    Pending,
    /// Its pods have stayed ready.
    Healthy,
}

/// Decides how the record of a function or a member has to change.
pub(crate) fn decide_update(
    workload: &Workload,
    spec: &FunctionSpec,
    gateway: &str,
    verdict: TemplateVerdict,
) -> Option<RecordAction> {
    // An operator may remove foreign annotations as fast as the gateway adds them.
    if workload.record.is_none() && workload.lifecycle.controller.is_some() {
        return None;
    }

    let mut record = workload.record.clone().unwrap_or_else(|| WorkloadRecord {
        gateway: gateway.to_owned(),
        generation: workload.generation,
        template: workload.template,
        sleep: None,
    });
    // A restore does not know the minimum to which a gateway may have scaled up during the sleep.
    record.sleep = current_sleep(workload, spec).map(|sleep| SleepRecord {
        to: sleep.to.max(workload.replicas_requested),
        ..sleep
    });
    if verdict == TemplateVerdict::Healthy {
        record.template = workload.template;
    }

    if workload.stored_record.as_ref() == Some(&record) {
        return None;
    }
    record.generation = workload.generation;
    Some(RecordAction::Write(record))
}

/// Decides the next step in restoring a former function or member. The record is removed last, so
/// that any gateway can continue.
pub(crate) fn decide_restore(workload: &Workload, gateway: &str) -> Option<RecordAction> {
    let record = workload.record.as_ref()?;
    // Another installation may count the workload as a member, although this one does not.
    if record.gateway != gateway {
        return None;
    }

    match record.sleep {
        Some(sleep) if workload.replicas_requested <= sleep.to && sleep.to < sleep.from => {
            Some(RecordAction::Restore(sleep.from))
        }
        _ => Some(RecordAction::Remove),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_kube_objects::workload::record::RECORD;

    use super::*;

    const GATEWAY: &str = "gateway";

    fn member() -> FunctionSpec {
        FunctionSpec {
            has_routes: false,
            wakes_on_service: true,
            ..FunctionSpec::default()
        }
    }

    /// Returns a Deployment without ready pods.
    fn deployment(image: &str, replicas: u32, record: Option<&WorkloadRecord>) -> Workload {
        let object = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {
                "uid": "u", "namespace": "shop", "name": "web", "generation": 5,
                "annotations": {RECORD: json!(record).to_string()},
            },
            "spec": {
                "replicas": replicas,
                "template": {"spec": {"containers": [{"name": "main", "image": image}]}},
            },
            "status": {"observedGeneration": 5},
        });
        Workload::of_deployment(decoded(&object)).unwrap()
    }

    fn stop(workload: &Workload, to: u32) -> WorkloadRecord {
        let from = workload.replicas_requested;
        let step = SleepRecord { from, to, since: 0 };
        record_for_sleep(workload, &member(), GATEWAY, step)
    }

    /// Returns the present state of a Deployment that went to sleep with three replicas of `v1`.
    fn after_sleep(image: &str, replicas: u32) -> Workload {
        let record = stop(&deployment("v1", 3, None), 0);
        deployment(image, replicas, Some(&record))
    }

    fn update(workload: &Workload, verdict: TemplateVerdict) -> Option<WorkloadRecord> {
        match decide_update(workload, &member(), GATEWAY, verdict)? {
            RecordAction::Write(record) => Some(record),
            action => panic!("expected a write, found {action:?}"),
        }
    }

    #[test]
    fn sleep_in_two_steps_keeps_the_first_count() {
        let frozen = stop(&deployment("v1", 3, None), 1);
        let stopped = stop(&deployment("v1", 1, Some(&frozen)), 0);

        assert_eq!(stopped.sleep.unwrap().from, 3);
    }

    #[test]
    fn only_a_member_without_a_recorded_sleep_is_stopped_by_its_owner() {
        let at_zero = deployment("v1", 0, None);

        assert!(is_stopped_by_owner(&at_zero, &member()));
        assert!(!is_stopped_by_owner(&at_zero, &FunctionSpec::default()));
        assert!(!is_stopped_by_owner(&after_sleep("v1", 0), &member()));
    }

    #[test]
    fn a_stop_is_pending_until_the_spec_changes_or_it_expires() {
        let mut workload = after_sleep("v1", 3);
        assert!(is_stop_pending(&workload, 10));
        assert!(!is_stop_pending(&workload, 100));

        workload.generation = Some(7);
        assert!(!is_stop_pending(&workload, 10));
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
            let mut workload = after_sleep(image, requested);
            workload.replicas_ready = ready;

            let found = rollout(&workload, &member());
            assert_eq!(found, expected, "{image}, {ready} of {requested}");
        }
    }

    #[test]
    fn a_function_that_never_ran_starts_for_its_second_template() {
        let function = FunctionSpec::default();
        let created = deployment("v1", 0, None);
        let record = update(&created, TemplateVerdict::Pending);
        let changed = deployment("v2", 0, record.as_ref());

        assert_eq!(rollout(&created, &function), Rollout::Complete);
        assert_eq!(rollout(&changed, &function), Rollout::Unfinished);
        assert_eq!(rollout(&changed, &member()), Rollout::Complete);
    }

    #[test]
    fn a_wake_ends_the_sleep_but_not_the_rollout() {
        assert_eq!(
            update(&after_sleep("v2", 0), TemplateVerdict::Pending),
            None
        );

        let woken = after_sleep("v2", 3);
        let record = update(&woken, TemplateVerdict::Pending).unwrap();
        assert_eq!(record.sleep, None);
        assert_ne!(record.template, woken.template);

        let record = update(&woken, TemplateVerdict::Healthy).unwrap();
        assert_eq!(record.template, woken.template);
    }

    #[test]
    fn a_plain_function_needs_a_record_only_to_replace_an_outdated_one() {
        let function = FunctionSpec::default();

        assert!(!sleep_needs_record(&deployment("v1", 1, None), &function));
        assert!(!sleep_needs_record(&after_sleep("v1", 1), &function));
        assert!(sleep_needs_record(&after_sleep("v2", 1), &function));
    }

    #[test]
    fn the_workload_of_an_operator_gets_no_record_while_it_runs() {
        let mut workload = deployment("v1", 1, None);
        workload.lifecycle.controller = Some("Kafka main".into());

        assert_eq!(update(&workload, TemplateVerdict::Pending), None);
    }

    #[test]
    fn a_member_that_sleeps_at_a_raised_minimum_gets_its_replicas_back() {
        let spec = FunctionSpec {
            replicas_min: 1,
            ..member()
        };
        let raised = after_sleep("v1", 1);

        let action = decide_update(&raised, &spec, GATEWAY, TemplateVerdict::Pending);
        let Some(RecordAction::Write(record)) = action else {
            panic!("expected a write, found {action:?}");
        };

        let action = decide_restore(&deployment("v1", 1, Some(&record)), GATEWAY);
        assert_eq!(action, Some(RecordAction::Restore(3)));
    }

    #[test]
    fn the_record_survives_rollout_undo() {
        let asleep = after_sleep("v1", 0);
        let mut undone = deployment("v0", 0, None);
        undone.record = record_after_update(&asleep, &undone);
        assert_eq!(update(&undone, TemplateVerdict::Pending), asleep.record);

        let removed_by_hand = deployment("v1", 0, None);
        assert_eq!(record_after_update(&asleep, &removed_by_hand), None);
    }

    #[test]
    fn a_former_member_gets_its_replicas_back_from_its_own_gateway() {
        for (replicas, gateway, expected) in [
            (0, GATEWAY, Some(RecordAction::Restore(3))),
            (2, GATEWAY, Some(RecordAction::Remove)),
            (0, "other", None),
        ] {
            assert_eq!(
                decide_restore(&after_sleep("v1", replicas), gateway),
                expected
            );
        }
    }
}
