//! The rules for the record of a workload or a CronJob: what it means, and when it changes. Pure.
//!
//! - A sleep is recorded before the stop, which applies only to the recorded generation.
//! - The sleep holds until the object is up again, or its owner declares the sleeping value.
//! - A GitOps tool declares nothing by one write, so there the sleep also outlasts the wake.
//! - A zero that kubectl declares during a wake counts as if it had arrived before.

use slimfaas_kube_objects::kinds::{SleepKind, StopMethod};
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::{ObjectRecord, SleepRecord, TemplateRecord};
use slimfaas_kube_objects::workload::writers::{Declarations, OwnedReplicas};
use slimfaas_model::function::FunctionId;
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::ForcedStop;
use slimfaas_model::scaling::operator::FieldValue;
use slimfaas_model::spec::FunctionSpec;

use crate::rollout_rules;

/// Time after which a recorded scale-down is no longer expected to arrive, even from a gateway that
/// has lost its Lease, in seconds. The API server ends a request after a minute.
const STOP_SECONDS_MAX: u64 = 90;
/// Time after a wake in which the patch of an apply that it has overtaken can arrive and be noticed,
/// even by a new leader, in seconds.
const APPLY_SECONDS_MAX: u64 = 300;

/// One version of a workload or a CronJob, as far as its sleep depends on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SleepObject {
    pub(crate) kind: SleepKind,
    pub(crate) id: FunctionId,
    pub(crate) uid: Uid,
    pub(crate) generation: Option<i64>,
    pub(crate) replicas: u32,
    /// The value of the field that stops an operator's resource.
    pub(crate) value: Option<FieldValue>,
    pub(crate) declarations: Declarations,
    pub(crate) record: Option<ObjectRecord>,
}

/// A step that brings an object and its record into agreement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordAction {
    /// Creates or replaces the record.
    Write(ObjectRecord),
    /// Removes the record.
    Remove,
    /// Scales to the replicas from before the sleep.
    Restore(u32),
}

/// The chance that a GitOps tool still writes back the value of a sleep that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Echo {
    Possible,
    RuledOut,
}

impl SleepObject {
    pub(crate) fn of_workload(workload: &Workload) -> Self {
        let (kind, id) = workload.recorded_as();
        let resource = workload.operator.as_ref();
        Self {
            kind,
            id: id.clone(),
            uid: Uid::clone(workload.recorded_uid()),
            generation: workload.generation,
            replicas: workload.replicas_requested,
            value: resource.and_then(|resource| resource.value.clone()),
            declarations: workload.declarations,
            record: workload.record.clone(),
        }
    }

    /// Returns the recorded sleep, which may not have begun or may have ended. Returns `None` if
    /// the owner has since declared that the object stays as it is.
    pub(crate) fn recorded_sleep(&self) -> Option<SleepRecord> {
        let record = self.record.as_ref()?;
        let sleep = record.sleep?;

        // No gateway writes such a record, whose restore would change a running resource.
        if let StopMethod::Operator(stop) = self.kind.stop_method()
            && (sleep.to > 0 || record.former.as_ref() == Some(&stop.value))
        {
            return None;
        }

        // A successor inherits only a complete stop.
        let is_successor = *record.uid != *self.uid;
        if is_successor && self.replicas > 0 && sleep.to > 0 {
            return None;
        }
        let Declarations::Explicit { owned, applied } = self.declarations else {
            return Some(sleep);
        };

        let is_owned = match owned {
            Some(OwnedReplicas::ByManifest(replicas)) => replicas == self.replicas,
            // The creator of a copy owns all its fields, without having chosen them.
            Some(OwnedReplicas::ByUpdate(replicas)) => replicas == self.replicas && !is_successor,
            None => false,
        };
        let is_newly_applied =
            applied == Some(self.replicas) && (applied != record.applied || is_successor);

        if self.replicas <= sleep.to && (is_owned || is_newly_applied) {
            None
        } else {
            Some(sleep)
        }
    }

    /// Returns whether a recorded scale-down may still arrive at `now`, in Unix seconds. The record
    /// must stay meanwhile.
    pub(crate) fn is_stop_pending(&self, now: i64) -> bool {
        self.recorded_sleep().is_some_and(|sleep| {
            self.replicas > sleep.to
                && sleep.generation == self.generation
                && now.abs_diff(sleep.since) < STOP_SECONDS_MAX
        })
    }

    /// Returns whether a wake has overtaken a client-side `kubectl apply` that newly declares zero.
    /// kubectl has read the zero of the sleep, and so has left the field out of its patch. `now` is
    /// in Unix seconds.
    pub(crate) fn has_unsent_zero(&self, now: i64) -> bool {
        let Some(record) = &self.record else {
            return false;
        };

        // A client that sets the field owns it. One that removes it leaves no trace, so a later
        // difference from the manifest may be the owner's wish.
        let is_recent = |time| now.abs_diff(time) < APPLY_SECONDS_MAX;
        let has_just_woken = record.sleep.is_some() || record.woken.is_some_and(is_recent);
        let only_in_manifest = Declarations::Explicit {
            owned: None,
            applied: Some(0),
        };
        let is_new = *record.uid == *self.uid && record.applied != Some(0);
        self.replicas > 0 && has_just_woken && self.declarations == only_in_manifest && is_new
    }

    fn applied(&self) -> Option<u32> {
        match self.declarations {
            Declarations::Explicit { applied, .. } => applied,
            Declarations::MayEcho => None,
        }
    }

    /// Returns the value that a start gives back to an operator's resource.
    pub(crate) fn former_value(&self) -> Option<&FieldValue> {
        self.record.as_ref()?.former.as_ref()
    }

    /// Describes a scale-down of this version at `now`, in Unix seconds.
    pub(crate) fn sleep_to(&self, replicas: u32, now: i64) -> SleepRecord {
        SleepRecord {
            requests: Resources::default(),
            from: self.replicas,
            to: replicas,
            since: now,
            forced: None,
            generation: self.generation,
        }
    }

    /// Returns the record with which the installation in the namespace `gateway` begins a sleep.
    pub(crate) fn record_of(
        &self,
        gateway: &str,
        template: Option<TemplateRecord>,
        sleep: SleepRecord,
    ) -> ObjectRecord {
        // An unsent zero stays new, so that this stop counts as the owner's.
        let applied = if self.has_unsent_zero(sleep.since) {
            self.record.as_ref().and_then(|old| old.applied)
        } else {
            self.applied()
        };

        ObjectRecord {
            gateway: gateway.to_owned(),
            uid: self.uid.to_string(),
            template,
            sleep: Some(sleep),
            former: self.value.clone(),
            applied,
            woken: None,
        }
    }

    /// Brings the `record` of an object that does not sleep up to date.
    fn note_awake(&self, record: &mut ObjectRecord, echo: Echo, now: i64) {
        record.uid = self.uid.to_string();
        record.applied = self.applied();
        if echo == Echo::RuledOut && record.sleep.is_some() {
            record.sleep = None;
            record.former = None;
            record.woken = Some(now);
        }
    }

    fn write_if_changed(&self, record: ObjectRecord) -> Option<RecordAction> {
        if self.record.as_ref() == Some(&record) {
            return None;
        }
        Some(RecordAction::Write(record))
    }

    /// Returns whether the object was at zero before the recorded stop, which would have raised its
    /// generation. That proves nothing for a successor, or where an annotation may stop the object.
    fn was_never_stopped(&self, sleep: SleepRecord) -> bool {
        let is_original = self
            .record
            .as_ref()
            .is_some_and(|record| *record.uid == *self.uid);
        let stops_by_spec = !matches!(self.kind.stop_method(), StopMethod::Operator(_));
        let is_unchanged = self
            .generation
            .is_some_and(|present| sleep.generation.is_none_or(|recorded| present <= recorded));
        self.replicas == 0 && is_original && stops_by_spec && is_unchanged
    }

    /// Decides the next step in giving the object back to its owner. The record is removed last, so
    /// that any gateway can continue.
    pub(crate) fn decide_restore(&self, gateway: &str, echo: Echo) -> Option<RecordAction> {
        // Another installation may count the object as a member, although this one does not.
        if self.record.as_ref()?.gateway != gateway {
            return None;
        }

        match self.recorded_sleep() {
            Some(sleep) if self.was_never_stopped(sleep) => Some(RecordAction::Remove),
            Some(sleep) if self.replicas <= sleep.to => Some(RecordAction::Restore(sleep.from)),
            Some(_) if echo == Echo::Possible => None,
            _ => Some(RecordAction::Remove),
        }
    }

    /// Like [`Self::decide_restore`], for a CronJob or an autoscaler that stays in its group. It
    /// keeps a record while it runs, as a member does, for [`Self::has_unsent_zero`].
    pub(crate) fn decide_resume(
        &self,
        gateway: &str,
        echo: Echo,
        now: i64,
    ) -> Option<RecordAction> {
        let action = self.decide_restore(gateway, echo)?;
        if action != RecordAction::Remove || self.replicas == 0 {
            return Some(action);
        }

        let mut record = self.record.clone()?;
        self.note_awake(&mut record, echo, now);
        self.write_if_changed(record)
    }
}

/// Returns the recorded sleep, unless it has not begun or has ended.
pub(crate) fn current_sleep(workload: &Workload, spec: &FunctionSpec) -> Option<SleepRecord> {
    let sleep = SleepObject::of_workload(workload).recorded_sleep()?;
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

/// The state of a member that is at zero without a recorded sleep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnerStop {
    /// The watch of the records may merely be behind that of the workloads.
    Suspected,
    /// The leader has checked both, and removed the record.
    Confirmed,
}

/// Returns whether a gateway starts the workload even if its owner has scaled it to zero.
pub(crate) fn starts_without_record(workload: &Workload, spec: &FunctionSpec) -> bool {
    let asks_for_replicas = spec.has_routes || spec.sets_replicas_at_start || spec.replicas_min > 0;
    // Only a record says which value starts an operator's resource.
    asks_for_replicas && workload.operator.is_none()
}

/// Returns whether the workload is a member that no gateway has scaled to zero.
pub(crate) fn owner_stop(workload: &Workload, spec: &FunctionSpec) -> Option<OwnerStop> {
    if workload.replicas_requested > 0
        || starts_without_record(workload, spec)
        || current_sleep(workload, spec).is_some()
    {
        return None;
    }

    match workload.record {
        Some(_) => Some(OwnerStop::Suspected),
        None => Some(OwnerStop::Confirmed),
    }
}

/// Returns whether the workload needs its record to wake as it was.
pub(crate) fn wake_needs_record(spec: &FunctionSpec) -> bool {
    spec.restores_replicas() || !spec.has_routes
}

/// Returns the record to write before a scale-down to `replicas` at `now`, in Unix seconds.
pub(crate) fn record_for_sleep(
    workload: &Workload,
    spec: &FunctionSpec,
    gateway: &str,
    replicas: u32,
    forced: Option<ForcedStop>,
    now: i64,
) -> ObjectRecord {
    let object = SleepObject::of_workload(workload);
    let mut sleep = object.sleep_to(replicas, now);
    sleep.forced = forced;

    // A second scale-down, as from one frozen pod to none, keeps the original replica count.
    if let Some(first) = current_sleep(workload, spec) {
        sleep.from = first.from;
        sleep.to = first.to.max(replicas);
        sleep.since = first.since;
    }

    let mut templates = rollout_rules::known_templates(workload);
    if templates.failed.is_some() && replicas == 0 {
        // The next wake needs the last working version again, and a repair counts as a release.
        templates.no_fallback = false;
        if templates.ready.is_none() {
            templates.unstarted = templates.failed;
        }
    }
    object.record_of(gateway, Some(templates), sleep)
}

/// Decides how the record of a function or a member has to change at `now`, in Unix seconds.
pub(crate) fn decide_update(
    workload: &Workload,
    spec: &FunctionSpec,
    gateway: &str,
    echo: Echo,
    now: i64,
) -> Option<RecordAction> {
    match owner_stop(workload, spec) {
        Some(OwnerStop::Suspected) => return Some(RecordAction::Remove),
        Some(OwnerStop::Confirmed) => return None,
        None => {}
    }

    let object = SleepObject::of_workload(workload);
    let mut record = workload.record.clone().unwrap_or_else(|| ObjectRecord {
        gateway: gateway.to_owned(),
        ..ObjectRecord::default()
    });

    if let Some(sleep) = current_sleep(workload, spec) {
        // A restore does not know the minimum to which a gateway may have scaled up.
        let to = sleep.to.max(workload.replicas_requested);
        record.sleep = Some(SleepRecord { to, ..sleep });
    } else {
        object.note_awake(&mut record, echo, now);
    }
    record.template = Some(rollout_rules::known_templates(workload));
    object.write_if_changed(record)
}

#[cfg(test)]
mod tests {
    use slimfaas_model::scaling::workload::Rollout;

    use super::OwnedReplicas::{ByManifest, ByUpdate};
    use super::*;
    use crate::rollout_rules::tests::deployment;

    const GATEWAY: &str = "gateway";

    fn member() -> FunctionSpec {
        FunctionSpec {
            has_routes: false,
            wakes_on_service: true,
            ..FunctionSpec::default()
        }
    }

    fn stop(workload: &Workload, to: u32) -> ObjectRecord {
        record_for_sleep(workload, &member(), GATEWAY, to, None, 0)
    }

    fn with_record(image: &str, replicas: u32, record: ObjectRecord) -> Workload {
        Workload {
            record: Some(record),
            ..deployment(image, replicas)
        }
    }

    /// Returns the present state of a Deployment that went to sleep with three replicas of `v1`.
    fn after_sleep(image: &str, replicas: u32) -> Workload {
        let mut ready = deployment("v1", 3);
        ready.observed_template = TemplateRecord::of_ready(ready.template);
        with_record(image, replicas, stop(&ready, 0))
    }

    fn update(workload: &Workload, spec: &FunctionSpec, echo: Echo) -> Option<ObjectRecord> {
        match decide_update(workload, spec, GATEWAY, echo, 0)? {
            RecordAction::Write(record) => Some(record),
            action => panic!("expected a write, found {action:?}"),
        }
    }

    #[test]
    fn sleep_in_two_steps_keeps_the_first_count() {
        let frozen = stop(&deployment("v1", 3), 1);
        let stopped = stop(&with_record("v1", 1, frozen), 0);

        assert_eq!(stopped.sleep.unwrap().from, 3);
    }

    #[test]
    fn only_a_member_without_a_recorded_sleep_is_stopped_by_its_owner() {
        let at_zero = deployment("v1", 0);
        assert_eq!(owner_stop(&at_zero, &member()), Some(OwnerStop::Confirmed));
        assert_eq!(owner_stop(&at_zero, &FunctionSpec::default()), None);
        assert_eq!(owner_stop(&after_sleep("v1", 0), &member()), None);

        let awake = update(&deployment("v1", 3), &member(), Echo::RuledOut).unwrap();
        let stopped = with_record("v1", 0, awake);
        let action = decide_update(&stopped, &member(), GATEWAY, Echo::RuledOut, 0);
        assert_eq!(owner_stop(&stopped, &member()), Some(OwnerStop::Suspected));
        assert_eq!(action, Some(RecordAction::Remove));
    }

    #[test]
    fn a_newly_declared_zero_ends_the_sleep() {
        for (uid, owned, applied, is_asleep) in [
            ("u", Some(ByManifest(0)), None, false),
            ("u", Some(ByUpdate(0)), None, false),
            ("u", None, Some(0), false),
            ("u", None, Some(3), true),
            // The watch has yet to show the stop.
            ("u", Some(ByManifest(3)), None, true),
            ("successor", Some(ByManifest(0)), None, false),
            ("successor", Some(ByUpdate(0)), None, true),
        ] {
            let mut workload = after_sleep("v1", 0);
            workload.uid = uid.into();
            workload.declarations = Declarations::Explicit { owned, applied };

            let sleep = current_sleep(&workload, &member());
            assert_eq!(sleep.is_some(), is_asleep, "{uid} {owned:?} {applied:?}");
        }
    }

    #[test]
    fn a_zero_that_was_applied_before_the_sleep_does_not_end_it() {
        let mut workload = deployment("v1", 2);
        workload.declarations = Declarations::Explicit {
            owned: None,
            applied: Some(0),
        };
        workload.record = Some(stop(&workload, 0));
        workload.replicas_requested = 0;

        assert!(current_sleep(&workload, &member()).is_some());
    }

    /// Returns a member that has woken, and whose manifest has then changed from `former` to zero.
    fn woken_before_zero(former: Option<u32>, owned: Option<OwnedReplicas>) -> Workload {
        let mut workload = after_sleep("v1", 3);
        workload.declarations = Declarations::Explicit {
            owned: None,
            applied: former,
        };
        workload.record = update(&workload, &member(), Echo::RuledOut);
        workload.declarations = Declarations::Explicit {
            owned,
            applied: Some(0),
        };
        workload
    }

    #[test]
    fn a_zero_is_unsent_if_it_is_new_and_only_a_gateway_has_started_the_object() {
        for (uid, former, owned, expected) in [
            ("u", Some(3), None, true),
            ("u", None, None, true),
            ("u", Some(0), None, false),
            ("u", Some(3), Some(ByUpdate(3)), false),
            ("successor", Some(3), None, false),
        ] {
            let mut object = SleepObject::of_workload(&woken_before_zero(former, owned));
            object.uid = uid.into();

            assert_eq!(
                object.has_unsent_zero(0),
                expected,
                "{uid} {former:?} {owned:?}"
            );
        }
    }

    #[test]
    fn a_zero_is_unsent_only_shortly_after_a_wake() {
        let mut object = SleepObject::of_workload(&woken_before_zero(Some(3), None));
        assert!(object.has_unsent_zero(299));
        assert!(!object.has_unsent_zero(300));

        object.record = update(&deployment("v1", 3), &member(), Echo::RuledOut);
        assert!(!object.has_unsent_zero(0));
    }

    #[test]
    fn a_stop_after_an_unsent_zero_is_the_owners() {
        let mut workload = woken_before_zero(Some(3), None);
        workload.record = Some(stop(&workload, 0));
        assert!(SleepObject::of_workload(&workload).has_unsent_zero(0));

        workload.replicas_requested = 0;
        assert_eq!(owner_stop(&workload, &member()), Some(OwnerStop::Suspected));
    }

    #[test]
    fn a_stop_is_pending_until_the_spec_changes_or_it_expires() {
        let mut object = SleepObject::of_workload(&after_sleep("v1", 3));
        assert!(object.is_stop_pending(10));
        assert!(!object.is_stop_pending(100));

        object.generation = Some(7);
        assert!(!object.is_stop_pending(10));
    }

    #[test]
    fn a_wake_ends_the_sleep_but_not_the_rollout() {
        let asleep = after_sleep("v2", 0);
        assert_eq!(update(&asleep, &member(), Echo::RuledOut), None);

        let mut woken = after_sleep("v2", 3);
        let ready = Some(TemplateRecord::of_ready(woken.template));
        let record = update(&woken, &member(), Echo::RuledOut).unwrap();
        assert_eq!(record.sleep, None);
        assert_ne!(record.template, ready);

        woken.observed_template = TemplateRecord::of_ready(woken.template);
        let record = update(&woken, &member(), Echo::RuledOut).unwrap();
        assert_eq!(record.template, ready);
    }

    #[test]
    fn a_new_gateway_reads_a_failed_rollout_from_the_record() {
        let mut broken = deployment("v1", 1);
        broken.observed_template.failed = Some(broken.template);
        let written = update(&broken, &member(), Echo::RuledOut).unwrap();
        let text = serde_json::to_string(&written).unwrap();
        let record = ObjectRecord::parse("deployment.web", &text).unwrap();

        let mut found = with_record("v1", 1, record.clone());
        assert_eq!(rollout_rules::rollout(&found), Rollout::Failed);
        assert_eq!(update(&found, &member(), Echo::RuledOut), None);

        let repaired = with_record("v2", 1, record);
        assert_eq!(rollout_rules::rollout(&repaired), Rollout::Unfinished);

        found.observed_template = TemplateRecord::of_ready(found.template);
        let recovered = update(&found, &member(), Echo::RuledOut).unwrap();
        assert_eq!(recovered.template, Some(found.observed_template));
    }

    #[test]
    fn a_failed_rollout_sleeps_until_a_call_or_a_repair() {
        let working = deployment("v1", 1).template;
        for ready in [None, Some(working)] {
            let mut broken = deployment("v2", 1);
            broken.observed_template = TemplateRecord {
                ready,
                failed: Some(broken.template),
                no_fallback: true,
                ..TemplateRecord::default()
            };
            let record = record_for_sleep(&broken, &member(), GATEWAY, 0, None, 0);

            let asleep = with_record("v2", 0, record.clone());
            assert_eq!(rollout_rules::rollout(&asleep), Rollout::Failed);
            let woken = with_record("v2", 1, record.clone());
            assert_eq!(rollout_rules::has_fallback(&woken, false), ready.is_some());
            let repaired = with_record("v3", 0, record);
            assert_eq!(rollout_rules::rollout(&repaired), Rollout::Unfinished);
        }
    }

    #[test]
    fn the_record_outlasts_a_wake_while_an_echo_is_possible() {
        let woken = after_sleep("v1", 3);
        let object = SleepObject::of_workload(&woken);

        assert_eq!(update(&woken, &member(), Echo::Possible), None);
        assert_eq!(object.decide_restore(GATEWAY, Echo::Possible), None);
    }

    #[test]
    fn a_member_that_sleeps_at_a_raised_minimum_gets_its_replicas_back() {
        let spec = FunctionSpec {
            replicas_min: 1,
            ..member()
        };
        let record = update(&after_sleep("v1", 1), &spec, Echo::RuledOut).unwrap();

        let object = SleepObject::of_workload(&with_record("v1", 1, record));
        let action = object.decide_restore(GATEWAY, Echo::RuledOut);
        assert_eq!(action, Some(RecordAction::Restore(3)));
    }

    #[test]
    fn a_record_does_not_start_what_it_cannot_have_stopped() {
        for (uid, recorded, expected) in [
            ("u", Some(4), RecordAction::Restore(3)),
            ("u", Some(5), RecordAction::Remove),
            ("u", None, RecordAction::Remove),
            ("successor", Some(9), RecordAction::Restore(3)),
        ] {
            let mut running = deployment("v1", 3);
            running.generation = recorded;
            let mut object = SleepObject::of_workload(&with_record("v1", 0, stop(&running, 0)));
            object.uid = uid.into();
            object.generation = Some(5);

            let action = object.decide_restore(GATEWAY, Echo::RuledOut);
            assert_eq!(action, Some(expected), "{uid} {recorded:?}");
        }
    }

    #[test]
    fn a_forged_record_does_not_scale_a_running_workload_whose_owner_set_the_replicas() {
        for (uid, owned, expected) in [
            ("u", Some(ByManifest(2)), RecordAction::Remove),
            ("u", Some(ByUpdate(2)), RecordAction::Remove),
            ("successor", Some(ByUpdate(2)), RecordAction::Remove),
            ("u", None, RecordAction::Restore(50)),
        ] {
            let forged = stop(&deployment("v1", 50), 2);
            let mut object = SleepObject::of_workload(&with_record("v1", 2, forged));
            object.uid = uid.into();
            object.declarations = Declarations::Explicit {
                owned,
                applied: None,
            };

            let action = object.decide_restore(GATEWAY, Echo::RuledOut);
            assert_eq!(action, Some(expected), "{uid} {owned:?}");
        }
    }

    #[test]
    fn a_former_member_gets_its_replicas_back_from_its_own_gateway() {
        for (replicas, gateway, expected) in [
            (0, GATEWAY, Some(RecordAction::Restore(3))),
            (2, GATEWAY, Some(RecordAction::Remove)),
            (0, "other", None),
        ] {
            let mut object = SleepObject::of_workload(&after_sleep("v1", replicas));
            // The stop has raised the generation.
            object.generation = Some(6);
            assert_eq!(object.decide_restore(gateway, Echo::RuledOut), expected);
        }
    }
}
