//! The writes that the reconciler and an uninstallation decide, as values that can be compared and
//! logged.

use slimfaas_kube_objects::client::RequestError;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::ObjectRecord;
use slimfaas_kube_objects::workload::rollout::TemplateHash;

use super::batch::CronJobAction;
use super::client::{OrphanedRecords, SleepClient};
use super::grace_period::PodDeletion;
use super::overlap::Overlap;
use crate::record_rules::{RecordAction, SleepObject};

/// A change to one version of an object. [`SleepClient`] describes each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SleepWrite {
    WriteRecord(SleepObject, ObjectRecord),
    RemoveRecord(SleepObject),
    Prune(OrphanedRecords),
    Start(SleepObject, u32, Overlap),
    PostponeStart(SleepObject),
    StartFormerVersion(SleepObject, TemplateHash),
    Suspend(SleepObject),
    SkipAndResume(SleepObject, i64),
    Disown(SleepObject),
    DeletePod(PodDeletion),
}

impl SleepWrite {
    pub(super) fn of(object: SleepObject, action: RecordAction, overlap: Overlap) -> Self {
        match action {
            RecordAction::Write(record) => Self::WriteRecord(object, record),
            RecordAction::Remove => Self::RemoveRecord(object),
            RecordAction::Restore(replicas) => Self::Start(object, replicas, overlap),
        }
    }

    pub(super) fn of_cron_job(object: SleepObject, action: CronJobAction) -> Self {
        match action {
            CronJobAction::Suspend => Self::Suspend(object),
            CronJobAction::SkipAndResume(until) => Self::SkipAndResume(object, until),
            CronJobAction::Restore(action) => Self::of(object, action, Overlap::Allowed),
            CronJobAction::Disown => Self::Disown(object),
        }
    }

    /// Returns the write that finishes a gateway's last patch of an operator's resource, if any.
    pub(super) fn disowning(workload: &Workload) -> Option<Self> {
        if !workload.operator.as_ref()?.has_own_fields {
            return None;
        }
        Some(Self::Disown(SleepObject::of_workload(workload)))
    }

    pub(super) fn namespace(&self) -> &str {
        match self {
            Self::WriteRecord(object, _)
            | Self::RemoveRecord(object)
            | Self::Start(object, ..)
            | Self::PostponeStart(object)
            | Self::StartFormerVersion(object, _)
            | Self::Suspend(object)
            | Self::SkipAndResume(object, _)
            | Self::Disown(object) => &object.id.namespace,
            Self::Prune(orphans) => &orphans.namespace,
            Self::DeletePod(pod) => &pod.namespace,
        }
    }

    /// Returns whether the write stops something or creates a record, which a restore would have to
    /// undo.
    pub(super) fn needs_restore(&self) -> bool {
        match self {
            Self::Suspend(_) | Self::PostponeStart(_) => true,
            Self::WriteRecord(object, _) => object.record.is_none(),
            Self::RemoveRecord(_)
            | Self::Prune(_)
            | Self::Start(..)
            | Self::SkipAndResume(..)
            | Self::StartFormerVersion(..)
            | Self::Disown(_)
            | Self::DeletePod(_) => false,
        }
    }

    /// Returns the object that the write stops or restores.
    pub(super) fn stopped_or_restored(&self) -> Option<&SleepObject> {
        match self {
            Self::Start(object, ..) | Self::Suspend(object) | Self::SkipAndResume(object, _) => {
                Some(object)
            }
            Self::WriteRecord(..)
            | Self::RemoveRecord(_)
            | Self::Prune(_)
            | Self::PostponeStart(_)
            | Self::StartFormerVersion(..)
            | Self::Disown(_)
            | Self::DeletePod(_) => None,
        }
    }

    pub(super) fn removes_records(&self) -> bool {
        matches!(self, Self::RemoveRecord(_) | Self::Prune(_))
    }

    /// Returns whether the write has to arrive before the kubelet starts a container.
    pub(super) fn races_kubelet(&self) -> bool {
        matches!(self, Self::PostponeStart(_) | Self::DeletePod(_))
    }

    /// Describes the write in the imperative.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::WriteRecord(object, _) => format!("write the record of {}", object.id),
            Self::RemoveRecord(object) => format!("remove the record of {}", object.id),
            Self::Prune(orphans) => {
                format!(
                    "remove the records of deleted objects in {}",
                    orphans.namespace
                )
            }
            Self::Start(object, ..) if object.kind.stop_method().subresource().is_none() => {
                format!("resume {} {}", object.kind.as_str(), object.id)
            }
            Self::Start(object, replicas, _) => format!("scale {} back to {replicas}", object.id),
            Self::PostponeStart(object) => {
                format!("keep {} at zero until its old pods are gone", object.id)
            }
            Self::StartFormerVersion(object, _) => {
                format!("start the last working version of {}", object.id)
            }
            Self::Suspend(object) => format!("suspend {} {}", object.kind.as_str(), object.id),
            Self::SkipAndResume(object, _) => {
                format!("resume CronJob {} without its missed runs", object.id)
            }
            Self::Disown(object) => format!(
                "give up the fields of {} {}",
                object.kind.as_str(),
                object.id
            ),
            Self::DeletePod(pod) => format!("delete pod {}/{}", pod.namespace, pod.name),
        }
    }

    /// Sends the write for the installation in the namespace `gateway`.
    pub(super) async fn send(
        self,
        client: SleepClient,
        gateway: String,
    ) -> Result<(), RequestError> {
        match self {
            Self::WriteRecord(object, record) => client.set_record(&object, Some(record)).await,
            Self::RemoveRecord(object) => client.set_record(&object, None).await,
            Self::Prune(orphans) => client.prune(orphans).await,
            Self::Start(object, replicas, overlap) => {
                client.start(&object, replicas, overlap).await
            }
            Self::PostponeStart(object) => client.postpone_start(&object, &gateway).await,
            Self::StartFormerVersion(object, template) => {
                client.start_former_version(&object, template).await
            }
            Self::Suspend(object) => client.suspend(&object, &gateway).await,
            Self::SkipAndResume(object, until) => client.skip_and_resume(&object, until).await,
            Self::Disown(object) => client.disown(&object).await,
            Self::DeletePod(pod) => client.delete_pod(&pod).await,
        }
    }
}
