//! Reads the environment of a test from the cluster.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use slimfaas_kube_objects::collection::ApiExt as _;

use super::environment::{
    TestEnvironment, TestedGateway, TestedNode, select_nodes, select_storage_class,
};
use super::plan::RUN_LABEL;
use crate::cluster::{AGENTS, RemoteError, resource};
use crate::manifests;

#[derive(Args)]
pub(super) struct TestSelection {
    /// A node to test, even if it has taints; may be repeated. By default, up to three nodes that
    /// differ in their software.
    #[arg(long = "node", value_name = "NAME")]
    nodes: Vec<String>,
    /// Also wake a workload through an Ingress of this class.
    #[arg(long, value_name = "NAME")]
    ingress_class: Option<String>,
    /// The class of the test's volume claim. By default that of the cluster, if it provisions and
    /// deletes its volumes. A class that you name may bind an available volume with the reclaim
    /// policy Retain.
    #[arg(long, value_name = "NAME")]
    storage_class: Option<String>,
}

/// Fails if the installation cannot be tested, or the user may not read the cluster.
pub(super) async fn discover(
    client: &Client,
    gateway: &Pod,
    selection: &TestSelection,
) -> Result<TestEnvironment> {
    let gateway = read_gateway(gateway)?;

    let agents = list(client, resource("", "v1", "Pod"), AGENTS).await?;
    let nodes = list(client, resource("", "v1", "Node"), "").await?;
    let nodes = nodes
        .iter()
        .filter_map(|node| TestedNode::of(node, &agents));

    let classes = list(client, resource("storage.k8s.io", "v1", "StorageClass"), "").await?;
    let volumes = list(client, resource("", "v1", "PersistentVolume"), "").await?;
    let storage_class =
        select_storage_class(selection.storage_class.as_deref(), &classes, &volumes)?;

    Ok(TestEnvironment {
        gateway,
        nodes: select_nodes(nodes.collect(), &selection.nodes)?,
        has_agents: !agents.is_empty(),
        ingress_class: selection.ingress_class.clone(),
        storage_class,
    })
}

pub(super) fn read_gateway(pod: &Pod) -> Result<TestedGateway> {
    let (container, config) = manifests::gateway_container(pod)
        .with_context(|| format!("the pod {} does not run `slimfaas gateway`", pod.name_any()))?;
    let namespace_label = config.namespace_label.context(
        "the gateway serves only its own namespace, so the test's namespaces cannot join it; set \
         the chart's clusterWide=true, or examine this installation with `slimfaas check`",
    )?;
    let service_ports = config.service_ports.context(
        "the gateway does not wake workloads by their Services; set the chart's services.enabled=true",
    )?;

    let pull_secrets = pod
        .spec
        .iter()
        .flat_map(|spec| &spec.image_pull_secrets)
        .flatten();
    Ok(TestedGateway {
        namespace: pod.namespace().unwrap_or_default(),
        namespace_label,
        service_ports,
        image: container.image.clone().unwrap_or_default(),
        pull_policy: container.image_pull_policy.clone(),
        pull_secret_names: pull_secrets.map(|secret| secret.name.clone()).collect(),
        has_store: config.store_directory.is_some(),
        is_on_openshift: pod.annotations().contains_key("openshift.io/scc"),
    })
}

/// Returns a label selector for the namespaces of each run that has not cleaned up.
pub(super) async fn other_runs(client: &Client) -> Result<BTreeSet<String>> {
    let namespaces = list(client, resource("", "v1", "Namespace"), RUN_LABEL).await?;
    Ok(namespaces
        .iter()
        .filter(|namespace| namespace["status"]["phase"] == "Active")
        .filter_map(|namespace| namespace["metadata"]["labels"][RUN_LABEL].as_str())
        .map(|run| format!("{RUN_LABEL}={run}"))
        .collect())
}

async fn list(
    client: &Client,
    resource: ApiResource,
    labels: &str,
) -> Result<Vec<Value>, RemoteError> {
    let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
    let list = api
        .collection()
        .list(&ListParams::default().labels(labels))
        .await?;
    Ok(list.iter().map(|object| json!(object)).collect())
}
