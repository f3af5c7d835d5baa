//! Keeps the data of `slimfaas report` in a ConfigMap of the gateways' own namespace, since they
//! need no volume, and write nothing to a namespace in a dry run.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Resource};
use serde_json::json;
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_kube_objects::object::FIELD_MANAGER;

use crate::uninstall_marker::GATEWAYS;

const NAME: &str = "slimfaas-report";

/// The key of the data. Another encoding needs another key.
const KEY: &str = "v1";

pub(crate) async fn load(client: &kube::Client, namespace: &str) -> kube::Result<Option<Vec<u8>>> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let object = api.get_opt(NAME).await?;
    let entry = object.and_then(|object| object.binary_data?.remove(KEY));
    Ok(entry.map(|ByteString(bytes)| bytes))
}

pub(crate) async fn store(
    client: &kube::Client,
    namespace: &str,
    bytes: Vec<u8>,
) -> kube::Result<()> {
    // Kubernetes deletes the ConfigMap with its owner. Without one, it would outlast an uninstall.
    // The StatefulSet cannot be the owner, because a change of the storage replaces it.
    let services = Api::<Service>::namespaced(client.clone(), namespace);
    let by_name = ListParams::default().fields(&format!("metadata.name={GATEWAYS}"));
    let Some(service) = services.collection().list(&by_name).await?.pop() else {
        return Ok(());
    };

    let object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": NAME, "ownerReferences": [service.owner_ref(&())]},
        "binaryData": {KEY: ByteString(bytes)},
    });
    let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let params = PatchParams::apply(FIELD_MANAGER).force();
    api.patch(NAME, &params, &Patch::Apply(object))
        .await
        .map(drop)
}
