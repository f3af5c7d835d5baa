//! The requests that put workloads and CronJobs to sleep, and restore them.
//!
//! Decisions come from several watches, any of which may be behind. So each step that could lose a
//! record, overrule the owner or overlap two pods first reads its object from the API server, and
//! fails as outdated if that differs.

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::DateTime;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, ListParams, ObjectMeta, Patch, PatchParams,
    Preconditions,
};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::client::{CONFLICT, FORBIDDEN, NOT_FOUND, RequestError};
use slimfaas_kube_objects::collection::{self, ApiExt as _};
use slimfaas_kube_objects::kinds::{SleepKind, StopMethod};
use slimfaas_kube_objects::object::{FIELD_MANAGER, PodOwner, SLEEP_FIELD_MANAGER};
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::workload::record::ObjectRecord;
use slimfaas_kube_objects::workload::rollout::TemplateHash;
use slimfaas_kube_objects::workload::writers::Declarations;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::operator::FieldValue;
use slimfaas_platform::clock;

use super::grace_period::PodDeletion;
use super::overlap::{self, Overlap};
use super::restore_limit;
use crate::patches::{json_patch, patch_params};
use crate::record_rules::SleepObject;
use crate::record_store::{self, RecordStore, RecordSwap};

/// Maximum attempts of a write to one generation. Each update of the status fails one.
const ATTEMPTS_MAX: usize = 5;

/// Maximum number of labels by which the pods of a workload are listed. Fewer only select more.
const SELECTOR_LABELS_MAX: usize = 16;
/// Time after which the API server ends a request, in seconds.
const REQUEST_SECONDS_MAX: i64 = 60;

/// The records of one namespace whose objects seem to be gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OrphanedRecords {
    pub(super) namespace: Arc<str>,
    /// The records of each kind, by their object.
    by_kind: Vec<(SleepKind, BTreeMap<FunctionId, ObjectRecord>)>,
}

impl OrphanedRecords {
    pub(super) fn new(namespace: &Arc<str>) -> Self {
        Self {
            namespace: Arc::clone(namespace),
            by_kind: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, kind: SleepKind, id: FunctionId, record: ObjectRecord) {
        if let Some((_, records)) = self.by_kind.iter_mut().find(|(other, _)| *other == kind) {
            records.insert(id, record);
        } else {
            self.by_kind.push((kind, BTreeMap::from([(id, record)])));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_kind.is_empty()
    }
}

/// Sends the steps of sleep to the API server.
#[derive(Clone)]
pub(crate) struct SleepClient {
    client: Client,
    records: Arc<RecordStore>,
}

impl SleepClient {
    pub(crate) fn new(client: &Client, records: &Arc<RecordStore>) -> Self {
        Self {
            client: client.clone(),
            records: Arc::clone(records),
        }
    }

    /// Replaces or removes the record of an object.
    pub(crate) async fn set_record(
        &self,
        object: &SleepObject,
        new: Option<ObjectRecord>,
    ) -> Result<(), RequestError> {
        let expected = object.record.clone();
        let has_sleep = expected.as_ref().is_some_and(|old| old.sleep.is_some());
        if has_sleep || new.is_none() {
            self.confirm(object).await?;
        }

        let key = object.kind.record_key(&object.id.name);
        self.swap(
            &object.id.namespace,
            vec![RecordSwap { key, expected, new }],
        )
        .await
    }

    /// Removes the records of objects that no longer exist, in one write. A kind that cannot be
    /// listed keeps its records, and fails the request after the others are removed.
    pub(super) async fn prune(&self, orphans: OrphanedRecords) -> Result<(), RequestError> {
        let namespace = &orphans.namespace;
        let mut swaps = Vec::new();
        let mut outcome = Ok(());

        for (kind, mut records) in orphans.by_kind {
            let api = self.api(kind, namespace);
            let listed = api
                .collection()
                .visit(ListParams::default(), |live| {
                    if live.metadata.deletion_timestamp.is_none() {
                        records.remove(&FunctionId::new(namespace, &live.name_any()));
                    }
                })
                .await;
            if let Err(error) = listed {
                outcome = Err(error.into());
                continue;
            }

            swaps.extend(records.into_iter().map(|(id, record)| RecordSwap {
                key: kind.record_key(&id.name),
                expected: Some(record),
                new: None,
            }));
        }

        if !swaps.is_empty() {
            self.swap(namespace, swaps).await?;
        }
        outcome
    }

    async fn swap(&self, namespace: &Arc<str>, swaps: Vec<RecordSwap>) -> Result<(), RequestError> {
        self.records
            .swap(self.client.clone(), namespace, swaps)
            .await
    }

    /// Removes the replicas beyond `replicas`, after that has been recorded. A read may take
    /// seconds, so `is_wanted` is asked right before each write.
    pub(crate) async fn stop(
        &self,
        object: &SleepObject,
        replicas: u32,
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), RequestError> {
        let live = self.confirm(object).await?;
        self.scale(object, live, replicas, is_wanted).await
    }

    /// Ends a sleep. Beyond the chart's `restoreLimits`, it starts what they allow, and still fails.
    pub(crate) async fn start(
        &self,
        object: &SleepObject,
        replicas: u32,
        overlap: Overlap,
    ) -> Result<(), RequestError> {
        // Without its record, a start would remove a value that the owner has set.
        if object.value.is_some() && object.recorded_sleep().is_none() {
            return Err(RequestError::Outdated);
        }

        let (live, ()) = futures::try_join!(self.confirm(object), self.confirm_record(object))?;

        if overlap == Overlap::Excluded && object.replicas == 0 {
            let old_pods = self.pods(object, &live).await?;
            if !old_pods.is_empty() {
                return Err(RequestError::Outdated);
            }
        }

        let started = self.scale(object, live, replicas, &|| true).await;
        if let Some(limit) = started.as_ref().err().and_then(restore_limit::named_in) {
            Box::pin(self.start_up_to(object.clone(), replicas, limit)).await?;
        }
        started
    }

    async fn start_up_to(
        &self,
        mut object: SleepObject,
        mut replicas: u32,
        limit: u32,
    ) -> Result<(), RequestError> {
        // An operator's resource gets its replicas from the record.
        if let Some(record) = &mut object.record
            && let Some(FieldValue::Count(former)) = &mut record.former
        {
            replicas = std::mem::replace(former, limit);
        }

        // The Event comes first, because nothing is retried after the start.
        restore_limit::report(self.client.clone(), &object, replicas, limit).await;
        if limit <= object.replicas {
            return Ok(());
        }
        let live = self.confirm(&object).await?;
        self.scale(&object, live, limit, &|| true).await
    }

    /// Resumes a CronJob without the runs that were due `until` these Unix seconds. Kubernetes would
    /// start the latest run after `status.lastScheduleTime` at once.
    pub(super) async fn skip_and_resume(
        &self,
        object: &SleepObject,
        until: i64,
    ) -> Result<(), RequestError> {
        let live = self.confirm(object).await?;
        let time = DateTime::from_timestamp(until, 0).unwrap_or_default();
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": live.metadata.resource_version},
            "status": {"lastScheduleTime": time.to_rfc3339()},
        }));

        let api = self.api(object.kind, &object.id.namespace);
        api.patch_status(&object.id.name, &patch_params(), &patch)
            .await?;
        self.start(object, 1, Overlap::Allowed).await
    }

    /// Suspends a CronJob or an autoscaler, or stops a member for its owner.
    pub(super) async fn suspend(
        &self,
        object: &SleepObject,
        gateway: &str,
    ) -> Result<(), RequestError> {
        // A new record for each attempt would defeat the delay after a denial. The last one serves
        // if it outlasts this request.
        if object.is_stop_pending(clock::utc().timestamp() + REQUEST_SECONDS_MAX)
            && object.former_value() == object.value.as_ref()
        {
            return self.stop(object, 0, &|| true).await;
        }
        self.record_and_stop(object, record_of_stop(object, gateway))
            .await
    }

    async fn record_and_stop(
        &self,
        object: &SleepObject,
        record: ObjectRecord,
    ) -> Result<(), RequestError> {
        self.set_record(object, Some(record)).await?;
        self.stop(object, 0, &|| true).await
    }

    /// Takes back another client's start, and aborts its pods. The record gets its replicas.
    pub(super) async fn postpone_start(
        &self,
        object: &SleepObject,
        gateway: &str,
    ) -> Result<(), RequestError> {
        let live = self.confirm(object).await?;
        let pods = self.pods(object, &live).await?;
        if !overlap::is_imminent(&pods) {
            return Err(RequestError::Outdated);
        }

        let record = record_of_stop(object, gateway);

        // The first aborts only gain time, since the ReplicaSet still replaces those pods.
        let (_aborted, stopped) = futures::join!(
            self.abort_unstarted(&pods),
            self.record_and_stop(object, record)
        );
        stopped?;
        self.abort_unstarted(&self.pods(object, &live).await?).await
    }

    async fn abort_unstarted(&self, pods: &[PodFacts]) -> Result<(), RequestError> {
        for pod in pods {
            if !pod.has_started {
                self.delete_pod(&PodDeletion::abort(pod)).await?;
            }
        }
        Ok(())
    }

    /// Scales up the ReplicaSet that has a Deployment's former `template`, if it still exists.
    pub(super) async fn start_former_version(
        &self,
        object: &SleepObject,
        template: TemplateHash,
    ) -> Result<(), RequestError> {
        let live = self.confirm(object).await?;
        let resource = ApiResource::erase::<ReplicaSet>(&());
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), &object.id.namespace, &resource);

        let mut former = None;
        api.collection()
            .visit(selected_by(&live), |set| {
                let mut owners = set.owner_references().iter();
                if owners.any(|owner| *owner.uid == *object.uid)
                    && TemplateHash::of_replica_set(&set.data) == Some(template)
                {
                    former = set.metadata.name;
                }
            })
            .await?;
        let Some(name) = former else {
            tracing::warn!(function = %object.id, "cannot start the last working version; its ReplicaSet is gone");
            return Ok(());
        };

        // The Deployment's controller adds what else `maxSurge` allows. Beyond that, it would
        // multiply the replicas by their ratio to those during sleep.
        let patch = json_patch(&StopMethod::compare_and_scale(0, 1));
        api.patch_scale(&name, &patch_params(), &patch).await?;
        tracing::info!(function = %object.id, "started the last working version");
        Ok(())
    }

    /// Sets the replicas if they are still those of `object`, in a single request.
    pub(crate) async fn compare_and_scale(
        &self,
        object: &SleepObject,
        to: u32,
        params: &PatchParams,
    ) -> Result<(), RequestError> {
        let patch = json_patch(&StopMethod::compare_and_scale(object.replicas, to));

        self.api(object.kind, &object.id.namespace)
            .patch_scale(&object.id.name, params, &patch)
            .await?;
        Ok(())
    }

    /// Sets the replicas of exactly the generation that was decided on, which `live` has.
    async fn scale(
        &self,
        object: &SleepObject,
        mut live: DynamicObject,
        replicas: u32,
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), RequestError> {
        let api = self.api(object.kind, &object.id.namespace);
        let subresource = object.kind.stop_method().subresource();

        for _ in 0..ATTEMPTS_MAX {
            if !is_wanted() {
                break;
            }

            let (params, patch) = scale_patch(object, &live, replicas);
            let name = &object.id.name;
            let written = match subresource {
                Some(subresource) => {
                    api.patch_subresource(subresource, name, &params, &patch)
                        .await
                }
                None => api.patch(name, &params, &patch).await,
            };
            match written {
                Ok(patched) => {
                    // A default or a webhook has undone the change, as it would a repetition.
                    if patched.metadata.resource_version == live.metadata.resource_version {
                        let message = "the API server has accepted the patch, but changed nothing";
                        return Err(RequestError::Unstorable(message.to_owned()));
                    }
                    if subresource.is_none() {
                        self.remove_own_fields(object, &patched).await?;
                    }
                    return Ok(());
                }
                Err(kube::Error::Api(status)) if status.code == CONFLICT => {}
                Err(error) => return Err(error.into()),
            }
            live = self.confirm(object).await?;
        }
        Err(RequestError::Outdated)
    }

    /// Finishes a change whose gateway has failed before it gave up the field.
    pub(super) async fn disown(&self, object: &SleepObject) -> Result<(), RequestError> {
        let live = self.confirm(object).await?;
        self.remove_own_fields(object, &live).await
    }

    /// Removes the gateway from `managedFields`, or a server-side apply would conflict.
    async fn remove_own_fields(
        &self,
        object: &SleepObject,
        live: &DynamicObject,
    ) -> Result<(), RequestError> {
        // A patch of the status has an entry of its own.
        let mut remaining = live.managed_fields().len();
        let mut operations = Vec::new();
        for (index, entry) in live.managed_fields().iter().enumerate().rev() {
            if entry.manager.as_deref() != Some(FIELD_MANAGER) {
                continue;
            }
            let path = format!("/metadata/managedFields/{index}");
            let manager = format!("{path}/manager");
            operations.push(json!({"op": "test", "path": manager, "value": FIELD_MANAGER}));

            // The API server ignores an empty list, and takes one with an empty entry for a reset.
            remaining -= 1;
            operations.push(match remaining {
                0 => json!({"op": "replace", "path": path, "value": {}}),
                _ => json!({"op": "remove", "path": path}),
            });
        }

        if !operations.is_empty() {
            let api = self.api(object.kind, &object.id.namespace);
            let patch = json_patch(&json!(operations));
            api.patch(&object.id.name, &patch_params(), &patch).await?;
        }
        Ok(())
    }

    /// Deletes a pod as a scale-down does. An eviction would fail for the last pod under a
    /// PodDisruptionBudget.
    pub(crate) async fn delete_pod(&self, pod: &PodDeletion) -> Result<(), RequestError> {
        let params = DeleteParams {
            grace_period_seconds: Some(pod.grace_seconds),
            preconditions: Some(Preconditions {
                uid: Some(pod.uid.to_string()),
                resource_version: None,
            }),
            ..DeleteParams::default()
        };

        let api = Api::<Pod>::namespaced(self.client.clone(), &pod.namespace);
        match collection::written(api.delete(&pod.name, &params).await) {
            // The pod is gone, and another one may have its name.
            Err(kube::Error::Api(status)) if matches!(status.code, NOT_FOUND | CONFLICT) => Ok(()),
            result => Ok(result?),
        }
    }
}

/// Reads.
impl SleepClient {
    /// Returns the present object, if its spec and declarations are still those of `object`.
    async fn confirm(&self, object: &SleepObject) -> Result<DynamicObject, RequestError> {
        let live = self.read(object.kind, &object.id).await?;
        let live = live.ok_or(RequestError::Outdated)?;

        let method = object.kind.stop_method();
        // An annotation changes without a new generation.
        if matches!(method, StopMethod::Operator(_))
            && *method.value_in(&json!(live)) != json!(object.value)
        {
            return Err(RequestError::Outdated);
        }

        let is_same = live.metadata.uid.as_deref() == Some(&object.uid)
            && live.metadata.generation == object.generation
            && Declarations::of(&live.metadata, &method, object.replicas) == object.declarations;
        if is_same {
            Ok(without_details(live))
        } else {
            Err(RequestError::Outdated)
        }
    }

    async fn confirm_record(&self, object: &SleepObject) -> Result<(), RequestError> {
        let key = object.kind.record_key(&object.id.name);
        match record_store::read(self.client.clone(), &object.id.namespace, &key).await {
            Ok(record) if record == object.record => Ok(()),
            Ok(_) => Err(RequestError::Outdated),
            // No gateway can have changed it.
            Err(kube::Error::Api(status)) if status.code == FORBIDDEN => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads an object by a list, which needs no permission beyond those of its watch.
    async fn read(&self, kind: SleepKind, id: &FunctionId) -> kube::Result<Option<DynamicObject>> {
        let params = ListParams::default().fields(&format!("metadata.name={}", id.name));
        Ok(self
            .api(kind, &id.namespace)
            .collection()
            .list(&params)
            .await?
            .pop())
    }

    /// Lists the pods of a workload that have not ended.
    async fn pods(
        &self,
        object: &SleepObject,
        live: &DynamicObject,
    ) -> kube::Result<Vec<PodFacts>> {
        let FunctionId { namespace, name } = &object.id;
        let owner = PodOwner::new(namespace, object.kind.as_str(), name);
        let api = Api::<Pod>::namespaced(self.client.clone(), namespace);

        let mut pods = Vec::new();
        api.collection()
            .visit(selected_by(live), |pod| {
                // An outline may have lost its owner, and may still write to the workload's volume.
                let is_outline = bounds::is_outline(&pod.metadata);
                if let Some(pod) = PodFacts::of(&pod)
                    && (pod.owner == owner || (is_outline && pod.stage == Stage::Terminating))
                    && pod.stage != Stage::Ended
                {
                    pods.push(pod);
                }
            })
            .await?;
        Ok(pods)
    }

    fn api(&self, kind: SleepKind, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), namespace, &kind.api_resource())
    }
}

/// Returns the patch that sets the replicas of the version `live`.
///
/// A GitOps tool can be told to ignore a field manager, and only server-side apply records one for
/// zero replicas. Elsewhere, that manager would make Helm's own server-side apply conflict.
fn scale_patch(
    object: &SleepObject,
    live: &DynamicObject,
    replicas: u32,
) -> (PatchParams, Patch<Value>) {
    let method = object.kind.stop_method();
    let mut patch = json!({"metadata": {"resourceVersion": live.metadata.resource_version}});
    method.set(&mut patch, replicas, object.former_value());

    let is_stop = replicas < object.replicas;
    if !is_stop || object.declarations != Declarations::MayEcho {
        return (patch_params(), Patch::Merge(patch));
    }

    let resource = match method {
        StopMethod::Scale => ApiResource::erase::<Scale>(&()),
        StopMethod::Suspend | StopMethod::Operator(_) => object.kind.api_resource(),
    };
    patch["apiVersion"] = json!(resource.api_version);
    patch["kind"] = json!(resource.kind);
    patch["metadata"]["name"] = json!(&*object.id.name);
    let params = PatchParams::apply(SLEEP_FIELD_MANAGER).force();
    (params, Patch::Apply(patch))
}

fn record_of_stop(object: &SleepObject, gateway: &str) -> ObjectRecord {
    let template = object.record.as_ref().and_then(|record| record.template);
    let sleep = object.sleep_to(0, clock::utc().timestamp());
    object.record_of(gateway, template, sleep)
}

/// Keeps what the writes after a confirmation need, since many of them may be waiting at once.
fn without_details(mut live: DynamicObject) -> DynamicObject {
    let selector = &live.data["spec"]["selector"]["matchLabels"];
    let labels = selector.as_object().into_iter().flatten();
    let labels: Value = labels
        .filter_map(|(key, value)| Some((key, value.as_str()?)))
        .take(SELECTOR_LABELS_MAX)
        .collect();
    live.data = json!({"spec": {"selector": {"matchLabels": labels}}});

    for entry in live.managed_fields_mut() {
        entry.fields_v1 = None;
    }
    live.metadata = ObjectMeta {
        resource_version: live.metadata.resource_version,
        managed_fields: live.metadata.managed_fields,
        ..ObjectMeta::default()
    };
    live
}

/// Selects at least the objects that a workload controls.
fn selected_by(workload: &DynamicObject) -> ListParams {
    let labels = workload.data["spec"]["selector"]["matchLabels"].as_object();
    let requirements: Vec<_> = labels
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some(format!("{key}={}", value.as_str()?)))
        .collect();
    ListParams::default().labels(&requirements.join(","))
}
