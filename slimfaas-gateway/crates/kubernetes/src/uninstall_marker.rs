//! Reads the gateways' StatefulSet, which a restore marks to keep them from writing.

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::api::ListParams;
use kube::{Api, Client};
use slimfaas_kube_objects::collection::ApiExt as _;

/// Name of the gateways' StatefulSet, and of their Service.
pub(crate) const GATEWAYS: &str = "slimfaas";

/// Reads the gateways by a list, which needs no permission beyond those of their watch.
pub(crate) async fn read_gateways(
    client: &Client,
    namespace: &str,
) -> kube::Result<Option<StatefulSet>> {
    let api = Api::<StatefulSet>::namespaced(client.clone(), namespace);
    let params = ListParams::default().fields(&format!("metadata.name={GATEWAYS}"));
    Ok(api.collection().list(&params).await?.pop())
}
