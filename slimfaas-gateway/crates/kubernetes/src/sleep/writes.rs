//! The writes that the reconciler and an uninstallation decide, as values that can be compared and
//! logged.

use slimfaas_kube_objects::client::{CONFLICT, NOT_FOUND, RequestError};
use slimfaas_kube_objects::kinds::SleepKind;
use slimfaas_kube_objects::workload::record::ObjectRecord;
use slimfaas_kube_objects::workload::rollout::TemplateHash;
use slimfaas_model::function::FunctionId;

use super::batch::CronJobAction;
use super::client::SleepClient;
use super::grace_period::PodDeletion;
use super::overlap::Overlap;
use crate::record_rules::{RecordAction, SleepObject};

/// A change to one version of an object. [`SleepClient`] describes each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SleepWrite {
    SetRecord(SleepObject, Option<ObjectRecord>),
    Prune(SleepKind, FunctionId, ObjectRecord),
    Start(SleepObject, u32, Overlap),
    PostponeStart(SleepObject),
    StartFormerVersion(SleepObject, TemplateHash),
    Suspend(SleepObject),
    Disown(SleepObject),
    DeletePod(PodDeletion),
}

impl SleepWrite {
    pub(super) fn of(object: SleepObject, action: RecordAction, overlap: Overlap) -> Self {
        match action {
            RecordAction::Write(record) => Self::SetRecord(object, Some(record)),
            RecordAction::Remove => Self::SetRecord(object, None),
            RecordAction::Restore(replicas) => Self::Start(object, replicas, overlap),
        }
    }

    pub(super) fn of_cron_job(object: SleepObject, action: CronJobAction) -> Self {
        match action {
            CronJobAction::Suspend => Self::Suspend(object),
            CronJobAction::Restore(action) => Self::of(object, action, Overlap::Allowed),
            CronJobAction::Disown => Self::Disown(object),
        }
    }

    pub(super) fn namespace(&self) -> &str {
        match self {
            Self::SetRecord(object, _)
            | Self::Start(object, ..)
            | Self::PostponeStart(object)
            | Self::StartFormerVersion(object, _)
            | Self::Suspend(object)
            | Self::Disown(object) => &object.id.namespace,
            Self::Prune(_, id, _) => &id.namespace,
            Self::DeletePod(pod) => &pod.namespace,
        }
    }

    /// Describes the write in the imperative.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::SetRecord(object, Some(_)) => format!("write the record of {}", object.id),
            Self::SetRecord(SleepObject { id, .. }, None) | Self::Prune(_, id, _) => {
                format!("remove the record of {id}")
            }
            Self::Start(object, ..) if object.kind == SleepKind::CronJob => {
                format!("resume CronJob {}", object.id)
            }
            Self::Start(object, replicas, _) => format!("scale {} back to {replicas}", object.id),
            Self::PostponeStart(object) => {
                format!("keep {} at zero until its old pods are gone", object.id)
            }
            Self::StartFormerVersion(object, _) => {
                format!("start the last working version of {}", object.id)
            }
            Self::Suspend(object) => format!("suspend CronJob {}", object.id),
            Self::Disown(object) => format!("give up the fields of CronJob {}", object.id),
            Self::DeletePod(pod) => format!("delete pod {}/{}", pod.namespace, pod.name),
        }
    }

    /// Sends the write for the installation in the namespace `gateway`.
    pub(super) async fn send(self, client: SleepClient, gateway: String) -> kube::Result<()> {
        match self {
            Self::SetRecord(object, record) => client.set_record(&object, record).await,
            Self::Prune(kind, id, record) => client.prune(kind, &id, record).await,
            Self::Start(object, replicas, overlap) => {
                client.start(&object, replicas, overlap).await
            }
            Self::PostponeStart(object) => client.postpone_start(&object, &gateway).await,
            Self::StartFormerVersion(object, template) => {
                client.start_former_version(&object, template).await
            }
            Self::Suspend(object) => client.suspend(&object, &gateway).await,
            Self::Disown(object) => client.disown(&object).await,
            Self::DeletePod(pod) => client.delete_pod(&pod).await,
        }
    }
}

/// Returns whether a write has failed because its object has changed or is gone.
pub(crate) fn is_superseded(error: &RequestError) -> bool {
    matches!(error.code(), Some(CONFLICT | NOT_FOUND))
}
