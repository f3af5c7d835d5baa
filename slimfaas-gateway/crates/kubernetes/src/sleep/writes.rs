//! The requests that put workloads and CronJobs to sleep, and restore them. Each has a
//! precondition, so that a decision from stale state fails instead of undoing a concurrent change.

use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, Preconditions};
use kube::{Client, ResourceExt};
use serde_json::{Value, json};
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::client::{CONFLICT, NOT_FOUND, RequestError};
use slimfaas_kube_objects::decode::Decode;
use slimfaas_kube_objects::kinds::{KindInfo, SUSPEND};
use slimfaas_kube_objects::object::FIELD_MANAGER;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::RECORD;
use slimfaas_model::function::{FunctionId, WorkloadKind};

use super::batch::{CronJobAction, CronJobFacts, SUSPENDED_BY};
use super::grace_period::PodDeletion;
use crate::record_rules::RecordAction;

/// A change to one version of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SleepWrite {
    Workload {
        kind: WorkloadKind,
        version: ObjectVersion,
        action: RecordAction,
    },
    CronJob {
        version: ObjectVersion,
        action: CronJobAction,
    },
    Pod(PodDeletion),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectVersion {
    pub(crate) id: FunctionId,
    pub(crate) resource_version: Option<String>,
}

/// The state that a workload must still have for its replicas to change.
pub(crate) enum ScalePrecondition<'a> {
    Replicas(u32),
    ResourceVersion(Option<&'a str>),
}

impl SleepWrite {
    pub(crate) fn to_workload(workload: &Workload, action: RecordAction) -> Self {
        let version = ObjectVersion {
            id: workload.id.clone(),
            resource_version: workload.resource_version.clone(),
        };
        Self::Workload {
            kind: workload.kind,
            version,
            action,
        }
    }

    pub(crate) fn to_cron_job(cron_job: &CronJobFacts, action: CronJobAction) -> Self {
        let version = ObjectVersion {
            id: cron_job.object.id.clone(),
            resource_version: cron_job.resource_version.clone(),
        };
        Self::CronJob { version, action }
    }

    /// Describes the write in the imperative.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Workload {
                version: ObjectVersion { id, .. },
                action,
                ..
            } => match action {
                RecordAction::Restore(replicas) => format!("scale {id} back to {replicas}"),
                RecordAction::Write(_) => format!("write {RECORD} of {id}"),
                RecordAction::Remove => format!("remove {RECORD} from {id}"),
            },
            Self::CronJob {
                version: ObjectVersion { id, .. },
                action,
            } => match action {
                CronJobAction::Suspend => format!("suspend CronJob {id}"),
                CronJobAction::Resume => format!("resume CronJob {id}"),
                CronJobAction::Unmark => format!("remove {SUSPENDED_BY} from CronJob {id}"),
            },
            Self::Pod(pod) => format!("delete pod {}/{}", pod.namespace, pod.name),
        }
    }

    /// Sends the write for the installation in the namespace `gateway`.
    pub(crate) async fn send(self, client: Client, gateway: String) -> kube::Result<()> {
        match self {
            Self::Workload {
                kind,
                version,
                action,
            } => patch_workload(client, kind, &version, action).await,
            Self::CronJob { version, action } => {
                patch_cron_job(client, &version, action, &gateway).await
            }
            Self::Pod(deletion) => delete_pod(client, &deletion).await,
        }
    }
}

/// Returns whether a write has failed because its object has changed or is gone.
pub(crate) fn is_superseded(error: &RequestError) -> bool {
    matches!(error.code(), Some(CONFLICT | NOT_FOUND))
}

pub(crate) fn patch_params() -> PatchParams {
    PatchParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PatchParams::default()
    }
}

pub(crate) fn workloads(client: Client, kind: WorkloadKind, namespace: &str) -> Api<DynamicObject> {
    Api::namespaced_with(client, namespace, &KindInfo::of(kind).api_resource())
}

/// Stops, starts or scales a workload, by the stop method of its kind.
pub(crate) async fn set_replicas(
    client: Client,
    kind: WorkloadKind,
    id: &FunctionId,
    precondition: ScalePrecondition<'_>,
    replicas: u32,
    params: &PatchParams,
) -> kube::Result<()> {
    let method = KindInfo::of(kind).stop_method;
    let patch = match precondition {
        ScalePrecondition::Replicas(from) => json_patch(method.compare_and_set(from, replicas)),
        ScalePrecondition::ResourceVersion(version) => {
            let mut patch = json!({"metadata": {"resourceVersion": version}});
            method.set(&mut patch, replicas);
            Patch::Merge(patch)
        }
    };

    let api = workloads(client, kind, &id.namespace);
    api.patch_at(method.subresource, &id.name, params, &patch)
        .await?;
    Ok(())
}

async fn patch_workload(
    client: Client,
    kind: WorkloadKind,
    version: &ObjectVersion,
    action: RecordAction,
) -> kube::Result<()> {
    let id = &version.id;
    let version = version.resource_version.as_deref();
    let params = patch_params();

    match action {
        RecordAction::Restore(replicas) => {
            let precondition = ScalePrecondition::ResourceVersion(version);
            set_replicas(client, kind, id, precondition, replicas, &params).await?;
        }
        RecordAction::Write(_) | RecordAction::Remove => {
            // A merge patch removes the annotation by null.
            let text = action.record().map(|record| json!(record).to_string());
            let metadata = json!({"resourceVersion": version, "annotations": {RECORD: text}});
            let patch = Patch::Merge(json!({"metadata": metadata}));

            let subresource = KindInfo::of(kind).record_subresource;
            let api = workloads(client, kind, &id.namespace);
            api.patch_at(subresource, &id.name, &params, &patch).await?;
        }
    }
    Ok(())
}

async fn patch_cron_job(
    client: Client,
    version: &ObjectVersion,
    action: CronJobAction,
    gateway: &str,
) -> kube::Result<()> {
    let FunctionId { namespace, name } = &version.id;
    let api = Api::<CronJob>::namespaced(client, namespace);
    let params = patch_params();

    let mark = match action {
        CronJobAction::Suspend => json!(gateway),
        CronJobAction::Resume | CronJobAction::Unmark => Value::Null,
    };
    let metadata =
        json!({"resourceVersion": version.resource_version, "annotations": {SUSPENDED_BY: mark}});
    let mut patch = json!({"metadata": metadata, "spec": {}});
    match action {
        CronJobAction::Suspend => SUSPEND.set(&mut patch, 0),
        CronJobAction::Resume => SUSPEND.set(&mut patch, 1),
        CronJobAction::Unmark => {}
    }

    let patched = api
        .patch_at(SUSPEND.subresource, name, &params, &Patch::Merge(patch))
        .await?;
    release_field_ownership(&api, &patched.decode()?).await
}

/// Removes the gateway from `managedFields`, or a server-side apply that sets `spec.suspend` would
/// conflict.
async fn release_field_ownership(api: &Api<CronJob>, cron_job: &CronJob) -> kube::Result<()> {
    let mut entries = cron_job.managed_fields().iter();
    if let Some(own) = entries.position(|entry| entry.manager.as_deref() == Some(FIELD_MANAGER)) {
        let entry = format!("/metadata/managedFields/{own}");
        let patch = json_patch(json!([
            {"op": "test", "path": format!("{entry}/manager"), "value": FIELD_MANAGER},
            {"op": "remove", "path": entry},
        ]));
        api.patch(&cron_job.name_any(), &patch_params(), &patch)
            .await?;
    }
    Ok(())
}

fn json_patch(operations: Value) -> Patch<Value> {
    Patch::Json(Decode::from_value(&operations).expect("a JSON patch"))
}

/// Deletes a pod as a scale-down does. An eviction would fail for the last pod under a
/// PodDisruptionBudget.
async fn delete_pod(client: Client, pod: &PodDeletion) -> kube::Result<()> {
    let params = DeleteParams {
        grace_period_seconds: Some(pod.grace_seconds),
        preconditions: Some(Preconditions {
            uid: Some(pod.uid.to_string()),
            resource_version: None,
        }),
        ..DeleteParams::default()
    };

    let api = Api::<Pod>::namespaced(client, &pod.namespace);
    match api.delete(&pod.name, &params).await {
        // The pod is gone, and another one may have its name.
        Err(kube::Error::Api(status)) if matches!(status.code, NOT_FOUND | CONFLICT) => Ok(()),
        result => result,
    }
}
