//! The Jobs and CronJobs of groups: a Job delays the stop, and a CronJob is suspended during sleep.
//! Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::ResourceExt;
use slimfaas_config::annotations;
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_kube_objects::kinds::SUSPEND;
use slimfaas_kube_objects::object::Uid;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::group::{GroupId, GroupPhase};

/// Annotation of a CronJob that gateways have suspended; its value is their namespace.
pub(crate) const SUSPENDED_BY: &str = "slimfaas.io/suspended-by";

/// A Job or a CronJob, with the parts of its pod template that decide its group.
#[derive(Clone)]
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

#[derive(Clone)]
pub(crate) struct CronJobFacts {
    pub(crate) object: BatchObject,
    pub(crate) resource_version: Option<String>,
    suspension: Suspension,
    /// [`SUSPENDED_BY`] names this installation.
    is_marked: bool,
    /// An operator owns the CronJob, and would undo a suspension.
    has_controller: bool,
}

#[derive(Clone, Copy)]
enum Suspension {
    None,
    ByGateway,
    /// By the owner or another installation. The definitions of SlimFaas jobs are always suspended.
    ByOthers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CronJobAction {
    Suspend,
    Resume,
    /// Removes the mark from a CronJob whose owner has set `spec.suspend` during the sleep.
    Unmark,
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
    /// Converts a CronJob for the installation in the namespace `gateway`.
    pub(crate) fn of(cron_job: &CronJob, gateway: &str) -> Option<Self> {
        let spec = cron_job.spec.as_ref()?;
        let mark = cron_job.annotations().get(SUSPENDED_BY);
        let is_marked = mark.is_some_and(|namespace| namespace == gateway);

        let suspension = if spec.suspend != Some(true) {
            Suspension::None
        } else if is_marked && !applies_suspend(cron_job) {
            Suspension::ByGateway
        } else {
            Suspension::ByOthers
        };

        let has_controller = cron_job
            .owner_references()
            .iter()
            .any(|owner| owner.controller == Some(true));

        Some(Self {
            object: BatchObject::new(cron_job, &spec.job_template.spec.as_ref()?.template)?,
            resource_version: cron_job.resource_version(),
            suspension,
            is_marked,
            has_controller,
        })
    }

    /// Decides the write that the state of the CronJob's `group` calls for.
    pub(crate) fn decide(&self, group: CronJobGroup) -> Option<CronJobAction> {
        let may_run = match group {
            CronJobGroup::Unknown => return None,
            CronJobGroup::None => true,
            CronJobGroup::InPhase(phase) => phase.is_up() || self.has_controller,
        };

        match self.suspension {
            Suspension::None if !may_run => Some(CronJobAction::Suspend),
            Suspension::ByGateway if may_run => Some(CronJobAction::Resume),
            Suspension::None | Suspension::ByOthers if self.is_marked => {
                Some(CronJobAction::Unmark)
            }
            Suspension::None | Suspension::ByGateway | Suspension::ByOthers => None,
        }
    }
}

/// Returns whether a manifest has set `spec.suspend` by server-side apply since its last change.
fn applies_suspend(cron_job: &CronJob) -> bool {
    cron_job
        .managed_fields()
        .iter()
        .filter(|entry| entry.operation.as_deref() == Some("Apply"))
        .any(|entry| SUSPEND.is_managed_by(entry))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;

    use super::CronJobAction::{Resume, Suspend, Unmark};
    use super::CronJobGroup::{InPhase, Unknown};
    use super::GroupPhase::{Asleep, Awake, Starting, Stopping};
    use super::*;

    #[test]
    fn resumes_only_the_cron_jobs_that_it_has_suspended() {
        for (suspend, mark, operation, group, expected) in [
            (false, "", "Apply", InPhase(Awake), None),
            (false, "", "Apply", InPhase(Stopping), Some(Suspend)),
            (true, "own", "Update", InPhase(Asleep), None),
            (true, "own", "Update", InPhase(Starting), Some(Resume)),
            (true, "own", "Update", CronJobGroup::None, Some(Resume)),
            (true, "own", "Update", Unknown, None),
            (true, "", "Update", InPhase(Awake), None),
            (true, "other", "Update", CronJobGroup::None, None),
            (true, "own", "Apply", InPhase(Awake), Some(Unmark)),
            (false, "own", "Apply", InPhase(Asleep), Some(Suspend)),
        ] {
            let fields = json!({"f:spec": {"f:suspend": {}}});
            let object = json!({
                "metadata": {
                    "uid": "u", "namespace": "shop", "name": "report",
                    "annotations": {SUSPENDED_BY: mark},
                    "managedFields": [{"operation": operation, "fieldsV1": fields}],
                },
                "spec": {"suspend": suspend, "jobTemplate": {"spec": {"template": {}}}},
            });
            let cron_job = decoded(&object);

            let facts = CronJobFacts::of(&cron_job, "own").unwrap();
            assert_eq!(facts.decide(group), expected, "{object} in {group:?}");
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

        let facts = CronJobFacts::of(&decoded(&object), "own").unwrap();
        assert_eq!(facts.decide(InPhase(Asleep)), None);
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
}
