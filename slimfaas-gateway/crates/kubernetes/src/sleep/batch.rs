//! The Jobs and CronJobs of groups. Pure.
//!
//! A running Job delays the stop until its end, and a stuck one for an hour. A CronJob that is due
//! at most once a day runs on time, except during `Off`. Any other is also suspended during sleep
//! and `OnClick`. Missed runs are skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Timelike, Utc};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::ResourceExt;
use slimfaas_config::annotations;
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::kinds::{SleepKind, StopMethod};
use slimfaas_kube_objects::object::{FIELD_MANAGER, Uid};
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::workload::writers::Declarations;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::group::{GroupId, GroupPhase};
use slimfaas_model::scaling::schedule::{CalendarState, Schedule, WakeMode};
use slimfaas_model::scaling::workload::ReleaseJob;
use slimfaas_model::time::cron_job::CronJobTiming;

use crate::record_rules::{Echo, RecordAction, SleepObject};

/// Time before `Off` at which daily CronJobs are suspended, since a run may be due at its very start.
const SUSPENSION_LEAD: TimeDelta = TimeDelta::seconds(30);
/// Minutes after `Off` in which a daily run that was due since its end still starts. They cover a
/// change of the leader.
const LATE_MINUTES_MAX: i64 = 5;

/// Age from which a run is reported as missed. The scaler needs a moment to notice the end of `Off`.
const REPORT_DELAY_SECONDS: i64 = 2;

/// Time for which a Job without a running pod still counts as running, in seconds. Its next pod may
/// be starting. The back-off of a crash loop soon exceeds this.
const POD_GAP_SECONDS: i64 = 60;

/// The annotations that make a Job a step of a release.
const HOOKS: [&str; 2] = ["helm.sh/hook", "argocd.argoproj.io/hook"];

/// A Job that is neither finished nor suspended.
pub(crate) struct UnfinishedJob {
    pub(crate) object: BatchObject,
    /// The last time at which it had a running pod or was new, in Unix seconds.
    active_at: i64,
}

impl UnfinishedJob {
    pub(crate) fn new(object: BatchObject) -> Self {
        Self {
            active_at: object.created_at,
            object,
        }
    }

    /// Notes whether one of the Job's `pods` runs.
    pub(crate) fn observe<'a>(&mut self, mut pods: impl Iterator<Item = &'a PodFacts>, now: i64) {
        if pods.any(|pod| pod.has_running_container) {
            self.active_at = now;
        }
    }

    pub(crate) fn is_stuck(&self, now: i64) -> bool {
        now - self.active_at > POD_GAP_SECONDS
    }
}

/// A Job or a CronJob, with the parts of its pod template that decide its group.
#[derive(Clone, Debug)]
pub(crate) struct BatchObject {
    pub(crate) uid: Uid,
    pub(crate) id: FunctionId,
    /// The CronJob of a Job, or the operator of a CronJob.
    pub(crate) controller: Option<Uid>,
    /// Time of its creation, in Unix seconds.
    created_at: i64,
    annotations: BTreeMap<String, String>,
    is_infrastructure: bool,
    is_hook: bool,
}

impl BatchObject {
    fn new(object: &impl ResourceExt, template: &PodTemplateSpec) -> Option<Self> {
        if object.meta().deletion_timestamp.is_some() {
            return None;
        }

        let mut owners = object.owner_references().iter();
        let controller = owners.find(|owner| owner.controller == Some(true));
        let pod = template.metadata.clone().unwrap_or_default();
        Some(Self {
            uid: object.uid()?.into(),
            id: FunctionId::new(&object.namespace()?, &object.name_any()),
            controller: controller.map(|owner| owner.uid.as_str().into()),
            created_at: object
                .creation_timestamp()
                .map_or(0, |time| time.0.as_second()),
            annotations: annotations::relevant(&pod.annotations.unwrap_or_default()),
            is_infrastructure: annotations::is_infrastructure(&pod.labels.unwrap_or_default()),
            is_hook: HOOKS
                .iter()
                .any(|key| object.annotations().contains_key(*key)),
        })
    }

    /// Describes a Job, if it is a step of a release.
    pub(crate) fn as_release_job(&self) -> Option<ReleaseJob> {
        if !self.is_hook {
            return None;
        }
        Some(ReleaseJob {
            created_at: self.created_at,
            name: Arc::clone(&self.id.name),
        })
    }

    /// Converts a Job, unless it is finished or suspended.
    pub(crate) fn of_unfinished_job(job: &Job) -> Option<Self> {
        let spec = job.spec.as_ref()?;
        let is_finished = job
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten())
            .filter(|condition| condition.status == "True")
            .any(|condition| matches!(&*condition.type_, "Complete" | "Failed"));

        if is_finished || spec.suspend == Some(true) {
            return None;
        }
        Self::new(job, &spec.template)
    }

    pub(crate) fn group(&self, namespace: &NamespaceAnnotations) -> Option<GroupId> {
        // The labels are not kept, since nothing bounds their size.
        let inherited = if self.is_infrastructure {
            &NamespaceAnnotations::NONE
        } else {
            namespace
        };
        let effective = inherited.apply_to(&BTreeMap::new(), &self.annotations)?;

        Some(GroupId {
            namespace: Arc::clone(&self.id.namespace),
            name: annotations::group_name(&effective)?.into(),
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct CronJobFacts {
    pub(crate) object: BatchObject,
    /// The state of the suspension. The caller adds the record.
    pub(crate) state: SleepObject,
    /// A gateway's patch is still listed in `managedFields`.
    has_own_fields: bool,
    pub(crate) timing: CronJobTiming,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CronJobAction {
    Suspend,
    /// Sets `status.lastScheduleTime` to these Unix seconds, and resumes the CronJob.
    SkipAndResume(i64),
    /// Resumes the CronJob, or changes its record.
    Restore(RecordAction),
    /// Removes the gateway from `managedFields`.
    Disown,
}

/// The state of the group to which a CronJob belongs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CronJobGroup {
    /// The CronJob is in no group that has members.
    None,
    /// The Namespace cannot be read, or the scaler has not decided yet.
    Unknown,
    InPhase(GroupPhase, OffPeriod),
}

impl CronJobGroup {
    /// Evaluates the `phase` and the `calendar` of a group, and the `schedules` of its members.
    pub(crate) fn at(
        now: DateTime<Utc>,
        mut phase: GroupPhase,
        calendar: CalendarState,
        schedules: &[&Schedule],
    ) -> Self {
        // A Job's call or a release resumes no frequent CronJob, whose Jobs would delay the stop.
        if calendar.mode.is_off() {
            phase = GroupPhase::Asleep;
        }
        Self::InPhase(phase, OffPeriod::at(now, calendar, schedules))
    }
}

/// The position of a group relative to its nearest `Off` period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OffPeriod {
    Distant,
    /// The period has begun, or begins within [`SUSPENSION_LEAD`].
    InForce,
    /// The period has just ended, at these Unix seconds.
    Ended(i64),
}

impl OffPeriod {
    fn at(now: DateTime<Utc>, calendar: CalendarState, schedules: &[&Schedule]) -> Self {
        let is_off = |time| {
            let modes = schedules
                .iter()
                .filter_map(|schedule| schedule.mode_at(time));
            modes.max() == Some(WakeMode::Off)
        };
        let imminent_change = calendar.until.filter(|end| *end - now <= SUSPENSION_LEAD);
        if calendar.mode == WakeMode::Off || imminent_change.is_some_and(is_off) {
            return Self::InForce;
        }

        // Periods end on full minutes. One that a hold overrides has not ended.
        let this_minute = now - TimeDelta::seconds(now.second().into());
        let end = (0..LATE_MINUTES_MAX)
            .map(|minutes| this_minute - TimeDelta::minutes(minutes))
            .take_while(|minute| !is_off(*minute))
            .find(|minute| is_off(*minute - TimeDelta::minutes(1)));
        end.map_or(Self::Distant, |end| Self::Ended(end.timestamp()))
    }
}

impl CronJobFacts {
    pub(crate) fn of(cron_job: &CronJob) -> Option<Self> {
        let spec = cron_job.spec.as_ref()?;
        let object = if bounds::is_outline(&cron_job.metadata) {
            // Like infrastructure, it inherits no group, so it is resumed and never suspended.
            BatchObject {
                is_infrastructure: true,
                ..BatchObject::new(cron_job, &PodTemplateSpec::default())?
            }
        } else {
            BatchObject::new(cron_job, &spec.job_template.spec.as_ref()?.template)?
        };

        let replicas = u32::from(spec.suspend != Some(true));
        let state = SleepObject {
            kind: SleepKind::CronJob,
            id: object.id.clone(),
            uid: Uid::clone(&object.uid),
            generation: cron_job.metadata.generation,
            replicas,
            declarations: Declarations::of(&cron_job.metadata, &StopMethod::Suspend, replicas),
            value: None,
            record: None,
        };

        let status = cron_job.status.as_ref();
        let last_run = status
            .and_then(|status| status.last_schedule_time.as_ref())
            .or(cron_job.metadata.creation_timestamp.as_ref())
            .map_or(0, |time| time.0.as_second());

        let mut entries = cron_job.managed_fields().iter();
        Some(Self {
            object,
            state,
            has_own_fields: entries.any(|entry| entry.manager.as_deref() == Some(FIELD_MANAGER)),
            timing: CronJobTiming::new(&spec.schedule, spec.time_zone.as_deref(), last_run),
        })
    }

    /// Returns whether a gateway's suspension has cost the CronJob a run before `now`.
    pub(crate) fn has_missed_run(&self, group: CronJobGroup, now: i64) -> bool {
        self.state.replicas == 0
            && self.state.recorded_sleep().is_some()
            && self.timing.next_run <= self.missed_until(group, now - REPORT_DELAY_SECONDS)
    }

    /// Returns the time up to which the runs of the suspended CronJob count as missed.
    fn missed_until(&self, group: CronJobGroup, now: i64) -> i64 {
        match group {
            CronJobGroup::InPhase(_, OffPeriod::Ended(end)) if self.timing.is_daily => end - 1,
            _ => now,
        }
    }

    /// Returns whether the state of its `group` lets the CronJob run, if that state is known.
    pub(crate) fn may_run(&self, group: CronJobGroup) -> Option<bool> {
        Some(match group {
            CronJobGroup::Unknown => return None,
            CronJobGroup::None => true,
            // An operator would undo the suspension.
            _ if self.object.controller.is_some() => true,
            CronJobGroup::InPhase(_, off) if self.timing.is_daily => off != OffPeriod::InForce,
            // A group whose members all stay up does not sleep, and is left alone.
            CronJobGroup::InPhase(phase, _) => phase.is_up() || phase == GroupPhase::Idle,
        })
    }

    /// Decides the write that the state of the CronJob's `group` calls for, at `now` in Unix seconds.
    /// `gateway` is the namespace of the installation.
    pub(crate) fn decide(
        &self,
        group: CronJobGroup,
        gateway: &str,
        echo: Echo,
        now: i64,
    ) -> Option<CronJobAction> {
        let may_run = self.may_run(group)?;

        let state = &self.state;
        let is_in_group = matches!(group, CronJobGroup::InPhase(..));
        let must_stop = !may_run || (is_in_group && state.has_unsent_zero(now));
        if must_stop && state.replicas > 0 {
            return Some(CronJobAction::Suspend);
        }
        if state.is_stop_pending(now) {
            return None;
        }

        let action = if is_in_group {
            state.decide_resume(gateway, echo, now)?
        } else {
            state.decide_restore(gateway, echo)?
        };
        match action {
            RecordAction::Restore(_) if may_run => {
                let skipped = self.timing.skip_until(self.missed_until(group, now));
                Some(skipped.map_or(CronJobAction::Restore(action), CronJobAction::SkipAndResume))
            }
            _ if self.has_own_fields => Some(CronJobAction::Disown),
            RecordAction::Restore(_) => None,
            _ => Some(CronJobAction::Restore(action)),
        }
    }
}

/// Returns the `cron_jobs` that may not run in the state of their group, and have none of the `jobs`.
/// A Job that has begun before a suspension goes on.
pub(crate) fn without_runs<'a>(
    cron_jobs: &[(&CronJobFacts, CronJobGroup)],
    jobs: impl Iterator<Item = &'a UnfinishedJob>,
) -> BTreeSet<FunctionId> {
    let running: BTreeSet<_> = jobs
        .filter_map(|job| job.object.controller.as_ref())
        .collect();

    let mut idle = BTreeSet::new();
    for (cron_job, group) in cron_jobs {
        if cron_job.may_run(*group) == Some(false) && !running.contains(&cron_job.object.uid) {
            idle.insert(cron_job.object.id.clone());
        }
    }
    idle
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_kube_objects::workload::record::ObjectRecord;

    use super::CronJobAction::{Disown, Restore, SkipAndResume, Suspend};
    use super::CronJobGroup::{InPhase, Unknown};
    use super::GroupPhase::{Asleep, Awake, Idle, Starting, Stopping};
    use super::OffPeriod::{Distant, Ended, InForce};
    use super::*;

    /// Returns a CronJob whose field `suspend` belongs to `manager`, with the record of an earlier
    /// suspension by `gateway`. Either may be empty.
    fn cron_job(suspend: bool, gateway: &str, manager: &str) -> CronJobFacts {
        let mut object = json!({
            "metadata": {"uid": "u", "namespace": "shop", "name": "report", "generation": 2},
            "spec": {"suspend": suspend, "jobTemplate": {"spec": {"template": {}}}},
        });
        if !manager.is_empty() {
            let fields = json!({"f:spec": {"f:suspend": {}}});
            object["metadata"]["managedFields"] = json!([{"manager": manager, "fieldsV1": fields}]);
        }

        let mut facts = CronJobFacts::of(&decoded(&object)).unwrap();
        if !gateway.is_empty() {
            let sleep = json!({"from": 1, "to": 0, "since": 0, "generation": 1});
            let record = json!({"gateway": gateway, "uid": "u", "sleep": sleep});
            facts.state.record = ObjectRecord::parse("cronjob.report", &record.to_string());
        }
        facts
    }

    #[test]
    fn resumes_only_the_cron_jobs_that_it_has_suspended() {
        const RESUME: Option<CronJobAction> = Some(Restore(RecordAction::Restore(1)));
        const FORGET: Option<CronJobAction> = Some(Restore(RecordAction::Remove));

        for (suspend, gateway, manager, group, expected) in [
            (false, "", "helm", InPhase(Awake, Distant), None),
            (false, "", "helm", InPhase(Stopping, Distant), Some(Suspend)),
            (true, "own", "", InPhase(Asleep, Distant), None),
            (
                true,
                "own",
                FIELD_MANAGER,
                InPhase(Asleep, Distant),
                Some(Disown),
            ),
            (true, "own", "", InPhase(Starting, Distant), RESUME),
            (false, "", "helm", InPhase(Idle, Distant), None),
            (true, "own", "", InPhase(Idle, Distant), RESUME),
            (true, "own", "", CronJobGroup::None, RESUME),
            (true, "own", "", Unknown, None),
            (true, "", "helm", InPhase(Awake, Distant), None),
            (true, "other", "", CronJobGroup::None, None),
            (true, "own", "helm", InPhase(Awake, Distant), FORGET),
            (
                true,
                "own",
                "argocd-controller",
                InPhase(Awake, Distant),
                RESUME,
            ),
            (false, "own", "", CronJobGroup::None, FORGET),
            (
                false,
                "own",
                "helm",
                InPhase(Asleep, Distant),
                Some(Suspend),
            ),
        ] {
            let action =
                cron_job(suspend, gateway, manager).decide(group, "own", Echo::RuledOut, 0);
            assert_eq!(action, expected, "{suspend} {gateway} {manager} {group:?}");
        }
    }

    #[test]
    fn suspends_again_if_a_wake_has_overtaken_the_owners_suspension() {
        let decide = |facts: &CronJobFacts, group| facts.decide(group, "own", Echo::RuledOut, 0);
        let awake = InPhase(Awake, Distant);

        let mut facts = cron_job(false, "own", "");
        let Some(Restore(RecordAction::Write(record))) = decide(&facts, awake) else {
            panic!("a resumed CronJob keeps a record");
        };
        assert_eq!(record.sleep, None);
        facts.state.record = Some(record);
        assert_eq!(decide(&facts, awake), None);

        facts.state.declarations = Declarations::Explicit {
            owned: None,
            applied: Some(0),
        };
        assert_eq!(decide(&facts, awake), Some(Suspend));
        assert_eq!(
            decide(&facts, CronJobGroup::None),
            Some(Restore(RecordAction::Remove))
        );
    }

    #[test]
    fn suspends_a_daily_cron_job_only_for_off() {
        let during = |mode, phase| {
            let calendar = CalendarState { mode, until: None };
            CronJobGroup::at(DateTime::UNIX_EPOCH, phase, calendar, &[])
        };

        for (schedule, group, expected) in [
            ("@daily", InPhase(Asleep, Distant), None),
            ("@daily", during(WakeMode::OnClick, Asleep), None),
            ("@daily", during(WakeMode::Off, Asleep), Some(Suspend)),
            ("@hourly", InPhase(Asleep, Distant), Some(Suspend)),
            ("@hourly", InPhase(Awake, InForce), None),
            ("@hourly", during(WakeMode::Off, Idle), Some(Suspend)),
            ("@hourly", during(WakeMode::OnClick, Awake), Some(Suspend)),
        ] {
            let mut facts = cron_job(false, "", "helm");
            facts.timing = CronJobTiming::new(schedule, None, 0);

            let action = facts.decide(group, "own", Echo::RuledOut, 0);
            assert_eq!(action, expected, "{schedule} {group:?}");
        }
    }

    #[test]
    fn skips_missed_runs_but_not_a_daily_one_at_the_end_of_off() {
        const SIX: i64 = 6 * 3600;
        const RESUME: CronJobAction = Restore(RecordAction::Restore(1));

        for (schedule, group, expected) in [
            (
                "0 3 * * *",
                InPhase(Asleep, Ended(SIX)),
                SkipAndResume(SIX - 60),
            ),
            ("0 6 * * *", InPhase(Asleep, Ended(SIX)), RESUME),
            ("0 6 * * *", InPhase(Starting, Distant), SkipAndResume(SIX)),
            ("0 6 * * *", CronJobGroup::None, SkipAndResume(SIX)),
            ("0 7 * * *", CronJobGroup::None, RESUME),
            ("@hourly", InPhase(Starting, Ended(SIX)), SkipAndResume(SIX)),
        ] {
            let mut facts = cron_job(true, "own", "");
            facts.timing = CronJobTiming::new(schedule, Some("UTC"), 0);

            assert_eq!(facts.has_missed_run(group, SIX + 20), expected != RESUME);
            let action = facts.decide(group, "own", Echo::RuledOut, SIX + 20);
            assert_eq!(action, Some(expected), "{schedule} {group:?}");
        }
    }

    #[test]
    fn leaves_the_cron_job_of_an_operator_running() {
        let owner = json!({
            "apiVersion": "example.com/v1", "kind": "Database", "name": "db", "uid": "o",
            "controller": true,
        });
        let object = json!({
            "metadata": {
                "uid": "u", "namespace": "shop", "name": "backup", "ownerReferences": [owner],
            },
            "spec": {"jobTemplate": {"spec": {"template": {}}}},
        });

        let facts = CronJobFacts::of(&decoded(&object)).unwrap();
        assert_eq!(
            facts.decide(InPhase(Asleep, Distant), "own", Echo::RuledOut, 0),
            None
        );
    }

    #[test]
    fn a_cron_job_has_no_runs_once_it_is_suspended_and_its_last_job_has_ended() {
        let owner = json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "name": "report", "uid": "u",
            "controller": true,
        });
        let job = json!({
            "metadata": {"uid": "j", "namespace": "shop", "name": "job", "ownerReferences": [owner]},
            "spec": {},
        });
        let job = UnfinishedJob::new(BatchObject::of_unfinished_job(&decoded(&job)).unwrap());
        let report = cron_job(false, "", "");

        for (group, job, expected) in [
            (InPhase(Asleep, Distant), None, true),
            (InPhase(Stopping, Distant), Some(&job), false),
            (InPhase(Awake, Distant), None, false),
            (Unknown, None, false),
        ] {
            let idle = without_runs(&[(&report, group)], job.into_iter());
            assert_eq!(idle.contains(&report.object.id), expected, "{group:?}");
        }
    }

    #[test]
    fn only_running_jobs_of_members_delay_a_stop() {
        let group = (annotations::GROUP.to_owned(), "shop".to_owned());
        let namespace = NamespaceAnnotations::of(&[group].into());
        let opted_out = json!({"metadata": {"annotations": {"SlimFaas/Function": "false"}}});

        for (spec, condition, expected) in [
            (json!({}), "FailureTarget", true),
            (json!({}), "Complete", false),
            (json!({}), "Failed", false),
            (json!({"suspend": true}), "", false),
            (json!({"template": opted_out}), "", false),
        ] {
            let object = json!({
                "metadata": {"uid": "u", "namespace": "shop", "name": "report"},
                "spec": spec,
                "status": {"conditions": [{"type": condition, "status": "True"}]},
            });

            let job = BatchObject::of_unfinished_job(&decoded(&object));
            let group = job.and_then(|job| job.group(&namespace));
            assert_eq!(group.is_some(), expected, "{spec} {condition}");
        }
    }

    #[test]
    fn only_a_hook_is_the_job_of_a_release() {
        for (annotations, expected) in [
            (json!({"helm.sh/hook": "pre-upgrade"}), true),
            (json!({"argocd.argoproj.io/hook": "PreSync"}), true),
            (json!({"meta.helm.sh/release-name": "shop"}), false),
        ] {
            let object = json!({
                "metadata": {
                    "uid": "u", "namespace": "shop", "name": "migrate", "annotations": annotations,
                },
                "spec": {},
            });

            let job = BatchObject::of_unfinished_job(&decoded(&object)).unwrap();
            assert_eq!(job.as_release_job().is_some(), expected, "{object}");
        }
    }

    #[test]
    fn a_job_is_stuck_a_minute_after_its_last_running_container() {
        let job =
            json!({"metadata": {"uid": "u", "namespace": "shop", "name": "report"}, "spec": {}});
        let job = BatchObject::of_unfinished_job(&decoded(&job)).unwrap();
        let waiting = json!({"name": "main", "state": {"waiting": {"reason": "ImagePullBackOff"}}});
        let running = json!({"name": "main", "state": {"running": {}}});

        for (container, stuck_from) in [(waiting, 61), (running, 1061)] {
            let pod = json!({
                "metadata": {"uid": "p", "namespace": "shop", "name": "report-1"},
                "spec": {"containers": [{"name": "main"}]},
                "status": {"containerStatuses": [container]},
            });
            let pod = PodFacts::of(&decoded(&pod)).unwrap();
            let mut job = UnfinishedJob::new(job.clone());

            job.observe([&pod].into_iter(), 1000);

            assert!(!job.is_stuck(stuck_from - 1) && job.is_stuck(stuck_from));
        }
    }

    #[test]
    fn a_job_runs_until_a_final_condition_is_true_or_it_is_deleted() {
        for (failed, deleted_at, expected) in [
            ("False", None, true),
            ("Unknown", None, true),
            ("True", None, false),
            ("False", Some("2026-01-01T00:00:00Z"), false),
        ] {
            let mut object = json!({
                "metadata": {"uid": "u", "namespace": "shop", "name": "report"},
                "spec": {"suspend": false},
                "status": {"conditions": [
                    {"type": "FailureTarget", "status": "True"},
                    {"type": "Failed", "status": failed},
                ]},
            });
            if let Some(time) = deleted_at {
                object["metadata"]["deletionTimestamp"] = json!(time);
            }

            let job = BatchObject::of_unfinished_job(&decoded(&object));
            assert_eq!(job.is_some(), expected, "{failed} {deleted_at:?}");
        }
    }
}
