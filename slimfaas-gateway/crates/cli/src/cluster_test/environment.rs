//! Describes the installation under test, and selects its nodes and its storage. Pure.
//!
//! The report contains these types, so they must hold no secret.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;
use slimfaas_config::duration;
use slimfaas_config::namespace_label::NamespaceLabel;

/// Number of nodes that are tested unless the user names some. Each adds four pods.
const SAMPLE_SIZE: usize = 3;

/// The agent's default for `SLIMFAAS_FREEZE_QUIET_SECONDS`.
const DEFAULT_QUIET_TIME: Duration = Duration::from_secs(90);

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TestEnvironment {
    pub(super) gateway: TestedGateway,
    /// The selected nodes; at least one.
    pub(super) nodes: Vec<TestedNode>,
    /// Some node of the cluster has an agent, although the selected ones may not.
    pub(super) has_agents: bool,
    pub(super) ingress_class: Option<String>,
    pub(super) storage_class: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TestedGateway {
    pub(super) namespace: String,
    pub(super) namespace_label: NamespaceLabel,
    /// The ports on which the gateways accept the connections of sleeping Services.
    pub(super) service_ports: RangeInclusive<u16>,
    pub(super) image: String,
    pub(super) pull_policy: Option<String>,
    #[serde(skip)]
    pub(super) pull_secret_names: Vec<String>,
    pub(super) is_on_openshift: bool,
    #[serde(skip)]
    pub(super) has_store: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TestedNode {
    pub(super) name: String,
    #[serde(flatten)]
    software: NodeSoftware,
    /// The keys of the taints that keep pods away.
    #[serde(skip)]
    pub(super) taints: Vec<String>,
    /// Time for which a pod must be quiet to be frozen; `None` if the agent does not freeze.
    #[serde(skip)]
    pub(super) quiet_time: Option<Duration>,
}

/// The properties in which the behaviour of nodes may differ.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeSoftware {
    agent_image: Option<String>,
    architecture: String,
    os_image: String,
    kernel: String,
    runtime: String,
    kubelet: String,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum NodeSelectionError {
    #[error("{0} is not a ready Linux node; see `kubectl get nodes`")]
    Unusable(String),
    #[error("found no ready Linux node without a taint; select nodes with --node")]
    NoCandidate,
}

impl TestedNode {
    /// Reads a Node, and its agent among `agent_pods`. Returns `None` unless it is a ready Linux node.
    pub(super) fn of(node: &Value, agent_pods: &[Value]) -> Option<Self> {
        let info = &node["status"]["nodeInfo"];
        let is_ready = items(&node["status"]["conditions"])
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        if !is_ready || info["operatingSystem"] != "linux" {
            return None;
        }

        let name = text(&node["metadata"]["name"]);
        let agent = agent_pods
            .iter()
            .find(|pod| pod["spec"]["nodeName"] == name)
            .map(|pod| &pod["spec"]["containers"][0]);
        let taints = items(&node["spec"]["taints"])
            .filter(|taint| taint["effect"] != "PreferNoSchedule")
            .map(|taint| text(&taint["key"]));

        Some(Self {
            name,
            software: NodeSoftware {
                agent_image: agent.map(|container| text(&container["image"])),
                architecture: text(&info["architecture"]),
                os_image: text(&info["osImage"]),
                kernel: text(&info["kernelVersion"]),
                runtime: text(&info["containerRuntimeVersion"]),
                kubelet: text(&info["kubeletVersion"]),
            },
            taints: taints.collect(),
            quiet_time: agent.and_then(quiet_time),
        })
    }
}

fn quiet_time(agent: &Value) -> Option<Duration> {
    // An agent freezes pods only if it has a watchdog.
    variable(agent, "SLIMFAAS_WATCHDOG")?;

    let configured = variable(agent, "SLIMFAAS_FREEZE_QUIET_SECONDS")
        .and_then(|text| duration::parse(text).ok());
    Some(configured.unwrap_or(DEFAULT_QUIET_TIME))
}

fn variable<'a>(container: &'a Value, name: &str) -> Option<&'a str> {
    items(&container["env"]).find(|variable| variable["name"] == name)?["value"].as_str()
}

/// Selects the nodes with these `names`, or a sample if there are no names.
pub(super) fn select_nodes(
    mut nodes: Vec<TestedNode>,
    names: &[String],
) -> Result<Vec<TestedNode>, NodeSelectionError> {
    if names.is_empty() {
        return sample_nodes(nodes);
    }

    for name in names {
        if !nodes.iter().any(|node| node.name == *name) {
            return Err(NodeSelectionError::Unusable(name.clone()));
        }
    }
    nodes.retain(|node| names.contains(&node.name));
    Ok(nodes)
}

/// Prefers nodes whose software differs, and never hides that a node lacks an agent.
fn sample_nodes(mut nodes: Vec<TestedNode>) -> Result<Vec<TestedNode>, NodeSelectionError> {
    nodes.retain(|node| node.taints.is_empty());
    if nodes.is_empty() {
        return Err(NodeSelectionError::NoCandidate);
    }
    nodes.sort_by_key(|node| node.software.agent_image.is_some());

    let mut seen = BTreeSet::new();
    let (mut sample, similar): (Vec<_>, Vec<_>) = nodes
        .into_iter()
        .partition(|node| seen.insert(node.software.clone()));
    sample.extend(similar);
    sample.truncate(SAMPLE_SIZE);
    Ok(sample)
}

/// The test's claim could bind a volume whose data Kubernetes would then delete.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error(
    "the test's claim could bind the available volume {0}, whose reclaim policy would then delete \
     its data; pass another --storage-class, or none"
)]
pub(super) struct EndangeredVolume(pub(super) String);

/// Returns the StorageClass of the test's claim. Only a class that the user has `named` may bind one
/// of the existing `volumes`, and only if those keep their data.
pub(super) fn select_storage_class(
    named: Option<&str>,
    classes: &[Value],
    volumes: &[Value],
) -> Result<Option<String>, EndangeredVolume> {
    let Some(class) = named else {
        let class = disposable_storage_class(classes);
        return Ok(class.filter(|class| available_volumes(volumes, class).next().is_none()));
    };

    for volume in available_volumes(volumes, class) {
        if volume["spec"]["persistentVolumeReclaimPolicy"] != "Retain" {
            return Err(EndangeredVolume(text(&volume["metadata"]["name"])));
        }
    }
    Ok(Some(class.to_owned()))
}

/// Returns the volumes that any claim of a class can bind.
fn available_volumes<'a>(volumes: &'a [Value], class: &str) -> impl Iterator<Item = &'a Value> {
    volumes.iter().filter(move |volume| {
        let spec = &volume["spec"];
        spec["claimRef"].is_null() && text(&spec["storageClassName"]) == class
    })
}

/// Returns the default StorageClass, if it provisions and deletes its volumes.
fn disposable_storage_class(classes: &[Value]) -> Option<String> {
    let class = classes.iter().find(|class| {
        class["metadata"]["annotations"]["storageclass.kubernetes.io/is-default-class"] == "true"
    })?;

    if class["provisioner"] == "kubernetes.io/no-provisioner" || class["reclaimPolicy"] == "Retain"
    {
        return None;
    }
    Some(text(&class["metadata"]["name"]))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
