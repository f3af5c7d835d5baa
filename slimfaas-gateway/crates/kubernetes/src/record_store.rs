//! Reads and writes the ConfigMaps of records.
//!
//! Each change is a compare-and-swap of one record. The changes that wait for a ConfigMap share one
//! write, since the API server stores and sends the whole object each time.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client};
use parking_lot::Mutex;
use serde_json::{Value, json};
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::client::{CONFLICT, RequestError, UNPROCESSABLE};
use slimfaas_kube_objects::object::{FIELD_MANAGER, NAME_MAX};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::{ObjectRecord, RECORDS};
use tokio::sync::oneshot;

use crate::index::gateways::is_marked_for;
use crate::uninstall_marker;

/// Repetitions of a write after a conflict.
const CONFLICT_RETRIES: usize = 3;

/// Replaces one record, if it is still the expected one. `None` stands for no record.
pub(crate) struct RecordSwap {
    pub(crate) key: String,
    pub(crate) expected: Option<ObjectRecord>,
    pub(crate) new: Option<ObjectRecord>,
}

/// The writer of the records of all namespaces.
#[derive(Default)]
pub(crate) struct RecordStore {
    queues: Mutex<BTreeMap<Arc<str>, Weak<SwapQueue>>>,
}

/// The swaps of one namespace.
#[derive(Default)]
struct SwapQueue {
    waiting: Mutex<Vec<WaitingSwaps>>,
    /// Held by the caller that writes on behalf of all.
    writer: tokio::sync::Mutex<()>,
}

/// The swaps of one caller.
struct WaitingSwaps {
    swaps: Vec<RecordSwap>,
    result: oneshot::Sender<Result<(), RequestError>>,
}

impl RecordStore {
    /// Stores changes in one write. Fails with [`RequestError::Outdated`] if a record is not the
    /// expected one, which does not keep the others from changing.
    pub(crate) async fn swap(
        &self,
        client: Client,
        namespace: &Arc<str>,
        swaps: Vec<RecordSwap>,
    ) -> Result<(), RequestError> {
        // The API server would reject the changes of the other callers too.
        if swaps.iter().any(|swap| swap.key.len() > NAME_MAX) {
            let message = "the name is too long for a key of a ConfigMap";
            return Err(RequestError::Unstorable(message.to_owned()));
        }

        let queue = self.queue(namespace);
        let (result, mut outcome) = oneshot::channel();
        queue.waiting.lock().push(WaitingSwaps { swaps, result });

        // If the caller that writes is cancelled, the others decide again.
        let outcome = tokio::select! {
            biased;
            outcome = &mut outcome => outcome,
            _writer = queue.writer.lock() => {
                queue.flush(&client, namespace).await;
                outcome.await
            }
        };
        outcome.unwrap_or(Err(RequestError::Outdated))
    }

    fn queue(&self, namespace: &Arc<str>) -> Arc<SwapQueue> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(namespace).and_then(Weak::upgrade) {
            return queue;
        }

        let queue = Arc::default();
        queues.retain(|_, other| other.strong_count() > 0);
        queues.insert(Arc::clone(namespace), Arc::downgrade(&queue));
        queue
    }
}

impl SwapQueue {
    async fn flush(&self, client: &Client, namespace: &str) {
        let mut batch = std::mem::take(&mut *self.waiting.lock());
        batch.retain(|waiting| !waiting.result.is_closed());

        let all: Vec<_> = batch.iter().flat_map(|waiting| &waiting.swaps).collect();
        let mut stored = write(client, namespace, &all).await;
        for _ in 0..CONFLICT_RETRIES {
            if stored
                .as_ref()
                .is_err_and(|error| error.code() == Some(CONFLICT))
            {
                stored = write(client, namespace, &all).await;
            }
        }

        for WaitingSwaps { swaps, result } in batch {
            let outcome = match &stored {
                Ok(data)
                    if swaps
                        .iter()
                        .all(|swap| record_in(data, &swap.key) == swap.new) =>
                {
                    Ok(())
                }
                Ok(_) => Err(RequestError::Outdated),
                Err(error) => Err(failure_of_swap(error)),
            };
            let _ = result.send(outcome);
        }
    }
}

/// Returns the error that a failed write means for each of its callers.
fn failure_of_swap(error: &RequestError) -> RequestError {
    match error.status() {
        // The ConfigMap is full or immutable.
        Some(status) if status.code == UNPROCESSABLE => {
            RequestError::Unstorable(status.message.clone())
        }
        Some(status) => kube::Error::Api(Box::new(status.clone())).into(),
        None if matches!(error, RequestError::Outdated) => RequestError::Outdated,
        None => kube::Error::Service(error.to_string().into()).into(),
    }
}

/// Applies those swaps whose expectation holds, and returns the resulting data.
async fn write(
    client: &Client,
    namespace: &str,
    swaps: &[&RecordSwap],
) -> Result<BTreeMap<String, String>, RequestError> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let addition = swaps.iter().find(|swap| swap.expected.is_none());
    let added = addition.and_then(|swap| swap.new.as_ref());

    let object = match (api.get_opt(RECORDS).await?, added) {
        (Some(object), _) => object,
        (None, Some(record)) => {
            create(client, &record.gateway, namespace, RECORDS, Value::Null).await?
        }
        (None, None) => return Ok(BTreeMap::new()),
    };
    let resource_version = object.metadata.resource_version;
    let mut data = object.data.unwrap_or_default();

    // A merge patch removes a key by null.
    let mut changes = BTreeMap::new();
    for swap in swaps {
        if record_in(&data, &swap.key) != swap.expected {
            continue;
        }
        match &swap.new {
            Some(record) => data.insert(swap.key.clone(), json!(record).to_string()),
            None => data.remove(&swap.key),
        };
        changes.insert(&swap.key, data.get(&swap.key).cloned());
    }

    // A finalizer would keep the deleted ConfigMap, and its records with it.
    let has_records = data.keys().any(|key| record_in(&data, key).is_some());
    if !has_records && object.metadata.finalizers.unwrap_or_default().is_empty() {
        let params = DeleteParams::default().preconditions(Preconditions {
            uid: object.metadata.uid,
            resource_version,
        });
        api.delete(RECORDS, &params).await?;
    } else if !changes.is_empty() {
        let patch = json!({"metadata": {"resourceVersion": resource_version}, "data": changes});
        let params = PatchParams::apply(FIELD_MANAGER);
        api.patch(RECORDS, &params, &Patch::Merge(patch)).await?;
    }
    Ok(data)
}

/// Creates one of the ConfigMaps of the gateways in the namespace `gateway`. It uses server-side
/// apply, for which RBAC can restrict `create` to a name.
pub(crate) async fn create(
    client: &Client,
    gateway: &str,
    namespace: &str,
    name: &str,
    data: Value,
) -> Result<ConfigMap, RequestError> {
    // A restore ends when the ConfigMaps are gone. A gateway whose watch has yet to show the marker
    // must not create them again, or nothing would undo its next stop.
    let gateways = uninstall_marker::read_gateways(client, gateway).await?;
    if let Some(gateways) = gateways.and_then(Workload::of_stateful_set)
        && is_marked_for(&gateways, namespace)
    {
        return Err(RequestError::Outdated);
    }

    let mut object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "labels": {"app.kubernetes.io/managed-by": FIELD_MANAGER}},
    });
    if !data.is_null() {
        object["data"] = data;
    }

    let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let params = PatchParams::apply(FIELD_MANAGER);
    let applied = api.patch(name, &params, &Patch::Apply(object)).await?;

    // Its records are unknown, and a write based on their absence could replace one.
    if bounds::is_outline(&applied.metadata) {
        return Err(RequestError::Outdated);
    }
    Ok(applied)
}

/// Reads a record from the API server.
pub(crate) async fn read(
    client: Client,
    namespace: &str,
    key: &str,
) -> kube::Result<Option<ObjectRecord>> {
    let api = Api::<ConfigMap>::namespaced(client, namespace);
    let data = api.get_opt(RECORDS).await?.and_then(|object| object.data);
    Ok(record_in(&data.unwrap_or_default(), key))
}

fn record_in(data: &BTreeMap<String, String>, key: &str) -> Option<ObjectRecord> {
    ObjectRecord::parse(key, data.get(key)?)
}
