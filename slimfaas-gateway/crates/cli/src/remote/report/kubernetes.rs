//! The parts of the report that are read with the user's own credentials: the nodes, and a
//! tenant's copy of its figures.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, ResourceExt};
use serde::Deserialize;
use slimfaas_api::report::{DAYS_MAX, SavingsReport};
use slimfaas_kube_objects::client::with_timeout;
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::pod_spec::resource_requests;
use slimfaas_kube_objects::wishes::{REPORT, STATUS};
use slimfaas_model::function::FunctionId;
use slimfaas_model::resources::Resources;
use slimfaas_platform::clock;
use slimfaas_scaler::explain::span;

use super::{NearlyEmptyNode, fetch};
use crate::cluster::{RemoteCluster, RemoteError};
use crate::connection::{GatewayConnection, GatewayOptions};
use crate::output::note;
use crate::remote::overview::fetch_state;

/// The share of requests below which the Cluster Autoscaler tries to remove a node, by default.
const NEARLY_EMPTY_RATIO: f64 = 0.5;

const REMOVABLE_NODES: &str = "!node-role.kubernetes.io/control-plane";

/// Returns the report, with the nodes if it covers the whole installation.
pub(super) async fn read(
    options: &GatewayOptions,
    cluster: &RemoteCluster,
    days: u64,
) -> Result<(SavingsReport, Option<Vec<NearlyEmptyNode>>)> {
    let gateway = match options.forward_port(cluster, "http").await {
        Ok(gateway) if gateway.token.is_some() => gateway,
        Ok(gateway) => return Ok((read_copy(cluster, gateway.token_advice()).await?, None)),
        Err(error) => return Ok((read_copy(cluster, &error.to_string()).await?, None)),
    };

    let savings = fetch(&gateway, days).await?;
    if gateway.scope().is_some() {
        return Ok((savings, None));
    }

    let nodes = read_nodes(cluster, &would_stop(&gateway).await?).await;
    if let Err(error) = &nodes {
        note(&format!("The report omits the nodes: {error}"));
    }
    Ok((savings, nodes.ok()))
}

/// Reads the report in the status of the namespace. `obstacle` says why no gateway can be asked.
async fn read_copy(cluster: &RemoteCluster, obstacle: &str) -> Result<SavingsReport> {
    let namespace = cluster.namespace();
    let api = Api::<ConfigMap>::namespaced(cluster.client(), namespace);
    let status = with_timeout(api.get(STATUS)).await.ok();
    let json = status.and_then(|status| status.data?.remove(REPORT));
    let json = json.context(format!(
        "the namespace {namespace} has no copy of the report that you may read. A dry run writes \
         none; see docs/guides/report.md#access\nNo gateway can be asked either: {obstacle}"
    ))?;

    let savings: SavingsReport = serde_json::from_str(&json)?;
    let age_ms = clock::unix_millis().saturating_sub(savings.until);
    let age = span(Duration::from_millis(age_ms));
    note(&format!(
        "Using {STATUS}, which is {age} old and always covers {DAYS_MAX} days."
    ));
    Ok(savings)
}

/// Returns the members of dry groups that a real sleep would stop.
async fn would_stop(gateway: &GatewayConnection) -> Result<BTreeSet<FunctionId>> {
    let groups = fetch_state(gateway).await?.groups;

    let mut workloads = BTreeSet::new();
    for group in groups.iter().filter(|group| group.run_mode.is_dry()) {
        for member in group.members.iter().filter(|member| !member.stays_up) {
            workloads.insert(FunctionId::new(&group.namespace, &member.name));
        }
    }
    Ok(workloads)
}

async fn read_nodes(
    cluster: &RemoteCluster,
    stopped: &BTreeSet<FunctionId>,
) -> Result<Vec<NearlyEmptyNode>, RemoteError> {
    let mut loads = NodeLoads::default();
    Api::<Pod>::all(cluster.client())
        .collection()
        .visit(ListParams::default(), |pod| loads.add(&pod, stopped))
        .await?;

    let mut nodes = Vec::new();
    let removable = ListParams::default().labels(REMOVABLE_NODES);
    Api::all_with(cluster.client(), &ApiResource::erase::<Node>(&()))
        .collection()
        .visit(removable, |node| nodes.extend(loads.nearly_empty(&node)))
        .await?;
    Ok(nodes)
}

/// The pods of each node, by its name.
#[derive(Default)]
struct NodeLoads(BTreeMap<String, NodeLoad>);

#[derive(Default)]
struct NodeLoad {
    requests: Resources,
    pods: Vec<String>,
}

impl NodeLoads {
    fn add(&mut self, pod: &Pod, stopped: &BTreeSet<FunctionId>) {
        let (Some(facts), Some(spec)) = (PodFacts::of(pod), &pod.spec) else {
            return;
        };
        let Some(node) = &spec.node_name else { return };
        if facts.stage == Stage::Ended || stopped.contains(&facts.owner.id()) {
            return;
        }

        let load = self.0.entry(node.clone()).or_default();
        load.requests = load.requests + resource_requests::of_template(spec);
        // The pods of DaemonSets, and static pods, end with their node.
        if !matches!(&*facts.owner.kind, "DaemonSet" | "Node") {
            let name = format!("{}/{}", facts.namespace, facts.name);
            load.pods.push(name);
        }
    }

    fn nearly_empty(&mut self, node: &DynamicObject) -> Option<NearlyEmptyNode> {
        let name = node.name_any();
        let NodeLoad { requests, pods } = self.0.remove(&name).unwrap_or_default();
        let allocatable = BTreeMap::deserialize(&node.data["status"]["allocatable"]).ok()?;
        let allocatable = resource_requests::amounts(&[&allocatable]);

        let cpu = requests.cpu_millis as f64 / allocatable.cpu_millis as f64;
        let memory = requests.memory_bytes as f64 / allocatable.memory_bytes as f64;
        let requested_ratio = cpu.max(memory);
        (requested_ratio < NEARLY_EMPTY_RATIO).then_some(NearlyEmptyNode {
            name,
            requested_ratio,
            pods,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    fn pod(kind: &str, owner: &str, phase: &str, memory: &str) -> Pod {
        let requests = json!({"cpu": "10m", "memory": memory});
        decoded(&json!({
            "metadata": {
                "name": format!("{owner}-0"), "namespace": "shop", "uid": owner,
                "ownerReferences": [
                    {"apiVersion": "v1", "kind": kind, "name": owner, "uid": "1", "controller": true},
                ],
            },
            "spec": {"nodeName": "a", "containers": [{"name": "main", "resources": {"requests": requests}}]},
            "status": {"phase": phase},
        }))
    }

    fn check(stopped: &[&str], expected: &Value) {
        let stopped = stopped.iter().map(|name| FunctionId::new("shop", name));
        let stopped = stopped.collect();
        let mut loads = NodeLoads::default();
        for pod in [
            pod("StatefulSet", "web", "Running", "2Gi"),
            pod("StatefulSet", "db", "Running", "1Gi"),
            pod("DaemonSet", "logs", "Running", "1Gi"),
            pod("Job", "import", "Succeeded", "4Gi"),
        ] {
            loads.add(&pod, &stopped);
        }

        let node = decoded(&json!({
            "metadata": {"name": "a"},
            "status": {"allocatable": {"cpu": "2", "memory": "8388608Ki"}},
        }));
        assert_eq!(&json!(loads.nearly_empty(&node)), expected);
    }

    #[test]
    fn names_the_pods_that_would_keep_a_node_during_sleep() {
        check(&[], &Value::Null);
        check(
            &["web"],
            &json!({"Name": "a", "RequestedRatio": 0.25, "Pods": ["shop/db-0"]}),
        );
        check(
            &["web", "db"],
            &json!({"Name": "a", "RequestedRatio": 0.125, "Pods": []}),
        );
    }
}
