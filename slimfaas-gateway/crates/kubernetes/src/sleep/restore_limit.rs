//! The chart's `restoreLimits`, which bound a start in a namespace that has left.
//!
//! The admission policy enforces them and names the limit in its denial, so the gateway needs no
//! option that could disagree with it.

use k8s_openapi::api::events::v1::Event;
use kube::api::PostParams;
use kube::{Api, Client};
use serde_json::json;
use slimfaas_kube_objects::client::{CONFLICT, RequestError};
use slimfaas_kube_objects::decode::Decode as _;
use slimfaas_platform::clock;

use crate::record_rules::SleepObject;

/// Returns the most replicas that the policy allows, if that is why it has denied a write.
pub(super) fn named_in(error: &RequestError) -> Option<u32> {
    let (_, rest) = error.status()?.message.split_once("restoreLimits allow ")?;
    rest.split(' ').next()?.parse().ok()
}

/// Tells the owner by an Event that an object does not get its `former` replicas back.
pub(super) async fn report(client: Client, object: &SleepObject, former: u32, limit: u32) {
    let resource = object.kind.api_resource();
    let event = json!({
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        // A retry has the same name, and so adds no Event.
        "metadata": {"name": format!("{}.{}", object.uid, object.generation.unwrap_or(0))},
        "eventTime": clock::utc().to_rfc3339_opts(chrono::SecondsFormat::Micros, true),
        "reportingController": "slimfaas",
        "reportingInstance": "slimfaas",
        "type": "Warning",
        "action": "Restore",
        "reason": "RestoreLimited",
        "note": format!(
            "SlimFaas no longer serves this namespace, so it may restore at most {limit} of the \
             {former} replicas from before the sleep; scale the workload by hand"
        ),
        "regarding": {
            "apiVersion": resource.api_version,
            "kind": resource.kind,
            "namespace": &*object.id.namespace,
            "name": &*object.id.name,
            "uid": &*object.uid,
        },
    });

    let event = Event::from_value(&event).expect("the manifest is valid");

    let api = Api::<Event>::namespaced(client, &object.id.namespace);
    let created = api.create(&PostParams::default(), &event).await;
    if let Err(error) = created.map_err(RequestError::Failed)
        && error.code() != Some(CONFLICT)
    {
        tracing::warn!(%error, workload = %object.id, "failed to create a Kubernetes Event");
    }
}
