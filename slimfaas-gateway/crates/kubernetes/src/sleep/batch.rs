//! The Jobs and CronJobs of groups: a Job delays the stop, and a CronJob is suspended during sleep.
//! Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::ResourceExt;
use slimfaas_config::annotations;
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::kinds::{SleepKind, StopMethod};
use slimfaas_kube_objects::object::{FIELD_MANAGER, Uid};
use slimfaas_kube_objects::workload::writers::Declarations;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::group::{GroupId, GroupPhase};

use crate::record_rules::{Echo, RecordAction, SleepObject};

/// A Job or a CronJob, with the parts of its pod template that decide its group.
#[derive(Clone, Debug)]
pub(crate) struct BatchObject {
    pub(crate) uid: Uid,
    pub(crate) id: FunctionId,
    annotations: BTreeMap<String, String>,
    is_infrastructure: bool,
}

impl BatchObject {
    fn new(object: &impl ResourceExt, template: &PodTemplateSpec) -> Option<Self> {
        if object.meta().deletion_timestamp.is_some() {
            return None;
        }

        let pod = template.metadata.clone().unwrap_or_default();
        Some(Self {
            uid: object.uid()?.into(),
            id: FunctionId::new(&object.namespace()?, &object.name_any()),
            annotations: annotations::relevant(&pod.annotations.unwrap_or_default()),
            is_infrastructure: annotations::is_infrastructure(&pod.labels.unwrap_or_default()),
        })
    }

    /// Converts a Job, unless it is finished or suspended.
    pub(crate) fn of_running_job(job: &Job) -> Option<Self> {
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
    /// An operator owns the CronJob, and would undo a suspension.
    has_controller: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CronJobAction {
    Suspend,
    /// Resumes the CronJob, or removes its record.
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
    InPhase(GroupPhase),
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

        let mut entries = cron_job.managed_fields().iter();
        let mut owners = cron_job.owner_references().iter();
        Some(Self {
            object,
            state,
            has_own_fields: entries.any(|entry| entry.manager.as_deref() == Some(FIELD_MANAGER)),
            has_controller: owners.any(|owner| owner.controller == Some(true)),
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
        let may_run = match group {
            CronJobGroup::Unknown => return None,
            // A group whose members all stay up does not sleep, and is left alone.
            CronJobGroup::None | CronJobGroup::InPhase(GroupPhase::Idle) => true,
            CronJobGroup::InPhase(phase) => phase.is_up() || self.has_controller,
        };

        let state = &self.state;
        if !may_run && state.replicas > 0 {
            return Some(CronJobAction::Suspend);
        }
        if state.is_stop_pending(now) {
            return None;
        }

        match state.decide_restore(gateway, echo)? {
            action @ RecordAction::Restore(_) if may_run => Some(CronJobAction::Restore(action)),
            _ if self.has_own_fields => Some(CronJobAction::Disown),
            RecordAction::Restore(_) => None,
            action => Some(CronJobAction::Restore(action)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_kube_objects::workload::record::ObjectRecord;

    use super::CronJobAction::{Disown, Restore, Suspend};
    use super::CronJobGroup::{InPhase, Unknown};
    use super::GroupPhase::{Asleep, Awake, Idle, Starting, Stopping};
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
            (false, "", "helm", InPhase(Awake), None),
            (false, "", "helm", InPhase(Stopping), Some(Suspend)),
            (true, "own", "", InPhase(Asleep), None),
            (true, "own", FIELD_MANAGER, InPhase(Asleep), Some(Disown)),
            (true, "own", "", InPhase(Starting), RESUME),
            (false, "", "helm", InPhase(Idle), None),
            (true, "own", "", InPhase(Idle), RESUME),
            (true, "own", "", CronJobGroup::None, RESUME),
            (true, "own", "", Unknown, None),
            (true, "", "helm", InPhase(Awake), None),
            (true, "other", "", CronJobGroup::None, None),
            (true, "own", "helm", InPhase(Awake), FORGET),
            (true, "own", "argocd-controller", InPhase(Awake), RESUME),
            (false, "own", "", InPhase(Awake), FORGET),
            (false, "own", "helm", InPhase(Asleep), Some(Suspend)),
        ] {
            let action =
                cron_job(suspend, gateway, manager).decide(group, "own", Echo::RuledOut, 0);
            assert_eq!(action, expected, "{suspend} {gateway} {manager} {group:?}");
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
            facts.decide(InPhase(Asleep), "own", Echo::RuledOut, 0),
            None
        );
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

            let job = BatchObject::of_running_job(&decoded(&object));
            let group = job.and_then(|job| job.group(&namespace));
            assert_eq!(group.is_some(), expected, "{spec} {condition}");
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

            let job = BatchObject::of_running_job(&decoded(&object));
            assert_eq!(job.is_some(), expected, "{failed} {deleted_at:?}");
        }
    }
}
