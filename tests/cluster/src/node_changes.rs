//! `cargo xtask cluster node`: adds, removes, reboots and disconnects nodes of the running cluster.
//! Tests and the provider in `xtask/tools/karpenter` run these commands.

use std::fs;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use xtask::cargo::repository;
use xtask::packages::{self, GoBuild};
use xtask::terminal::{failure, line};
use xtask::tools;

use super::binaries::Binaries;
use super::layout::{ADMINISTRATOR, ClusterDir, ClusterNode, IpFamily, NODES_MAX, remove_dir};
use super::lifecycle::{self, kubectl, lock_machine};
use super::{cgroups, control_plane, network, node, processes};

/// Environment variable with the path of this binary, for the programs that run these commands.
pub(crate) const TOOL_VARIABLE: &str = "SLIMFAAS_CLUSTER_TOOL";

/// Persistent volumes of an added node, which serves only one test.
const VOLUMES: usize = 8;

#[derive(Subcommand)]
pub(crate) enum NodeCommand {
    /// Start a node with all loaded images, and print its name once it is ready
    Add(NodeRegistration),
    /// Power a node off without a drain, and delete its Node, pods and volumes
    Remove(NodeArgument),
    /// Power a node off and on; only its disk and its objects remain
    Reboot(NodeArgument),
    /// Drop all packets from and to a node and its pods
    Disconnect(NodeArgument),
    /// Undo `disconnect`
    Reconnect(NodeArgument),
    /// Enforce NetworkPolicies for the pods of a node with kube-router, until it is powered off
    EnforcePolicies(NodeArgument),
}

#[derive(Args)]
pub(crate) struct NodeArgument {
    /// Any node but the first, which runs the control plane
    #[arg(value_parser = parse_node)]
    node: ClusterNode,
}

/// The fields with which a kubelet creates its Node.
#[derive(Args)]
pub(crate) struct NodeRegistration {
    /// Register the node with this taint
    #[arg(long = "taint", value_name = "KEY=VALUE:EFFECT")]
    taints: Vec<String>,
    /// The ID by which a node autoscaler recognizes the node
    #[arg(long)]
    provider_id: Option<String>,
}

impl NodeRegistration {
    fn kubelet_options(&self) -> Vec<String> {
        let mut options = Vec::new();
        if !self.taints.is_empty() {
            options.push(format!("--register-with-taints={}", self.taints.join(",")));
        }
        if let Some(id) = &self.provider_id {
            options.push(format!("--provider-id={id}"));
        }
        options
    }
}

fn parse_node(name: &str) -> Result<ClusterNode> {
    ClusterNode::all(NODES_MAX)
        .find(|node| *node != ClusterNode::FIRST && node.name() == name)
        .with_context(|| format!("expected node-2 to node-{NODES_MAX}"))
}

pub(crate) fn run(dir: &ClusterDir, command: NodeCommand) -> Result<()> {
    let _lock = lock_machine()?;
    lifecycle::check_owner(dir)?;
    ensure!(
        lifecycle::running()?.is_some(),
        "no cluster is running; start one with `cargo xtask cluster up`"
    );

    match command {
        NodeCommand::Add(registration) => add(dir, &registration),
        NodeCommand::Remove(NodeArgument { node }) => remove(dir, node),
        NodeCommand::Reboot(NodeArgument { node }) => reboot(dir, node),
        NodeCommand::Disconnect(NodeArgument { node }) => {
            network::drop_packets(processes::find(dir, &node.name())?.id)
        }
        NodeCommand::Reconnect(NodeArgument { node }) => {
            network::pass_packets(processes::find(dir, &node.name())?.id)
        }
        NodeCommand::EnforcePolicies(NodeArgument { node }) => enforce_policies(dir, node),
    }
}

fn add(dir: &ClusterDir, registration: &NodeRegistration) -> Result<()> {
    // A finalizer can keep the Node of a removed machine, and a new kubelet would adopt it.
    let registered = lifecycle::nodes(dir)?;
    let node = ClusterNode::all(NODES_MAX)
        .filter(|node| !dir.node(*node).exists())
        .find(|node| registered.iter().all(|other| other.name != node.name()))
        .with_context(|| format!("the cluster already has {NODES_MAX} nodes"))?;

    provision(dir, node, registration).inspect_err(|_| {
        if let Err(error) = remove(dir, node) {
            failure(&format!("cannot remove {}: {error:#}", node.name()));
        }
    })?;
    line(&node.name());
    Ok(())
}

/// Starts a node with an empty disk, and waits until it is ready.
fn provision(dir: &ClusterDir, node: ClusterNode, registration: &NodeRegistration) -> Result<()> {
    let binaries = Binaries::install()?;
    fs::create_dir_all(dir.node(node).join("cni"))?;
    lifecycle::create_objects(dir, &control_plane::volumes(dir, node, VOLUMES)?)?;

    let anchor = lifecycle::start_containerd(dir, node, &binaries)?;
    for archive in dir.loaded_images()? {
        node::import_image(anchor, &archive)?;
    }
    let options = registration.kubelet_options();
    lifecycle::start_kubelet_and_proxy(dir, node, anchor, &binaries, &options)?;

    let kubelet = format!("{}-kubelet", node.name());
    lifecycle::wait_for(dir, &kubelet, &processes::find(dir, &kubelet)?, || {
        lifecycle::is_node_ready(dir, node)
    })
}

fn remove(dir: &ClusterDir, node: ClusterNode) -> Result<()> {
    power_off(dir, node)?;
    remove_dir(&dir.node(node))?;

    // The pod garbage collector would take a minute, in which the name may be used again.
    let name = node.name();
    let pods = format!("--field-selector=spec.nodeName={name}");
    let volumes = format!("--selector=kubernetes.io/hostname={name}");
    let selections: [&[&str]; 3] = [
        &["node", &name],
        &["pods", "--all-namespaces", "--force", &pods],
        &["persistentvolumes", &volumes],
    ];
    for selection in selections {
        let mut arguments = vec!["delete", "--ignore-not-found", "--wait=false"];
        arguments.extend_from_slice(selection);
        kubectl(dir, &arguments)?;
    }
    Ok(())
}

fn reboot(dir: &ClusterDir, node: ClusterNode) -> Result<()> {
    ensure!(dir.node(node).exists(), "{} does not exist", node.name());
    let binaries = Binaries::install()?;
    power_off(dir, node)?;
    fs::remove_file(dir.node(node).join("anchored"))?;

    // A kubelet ignores the options of its registration if its Node exists.
    let anchor = lifecycle::start_containerd(dir, node, &binaries)?;
    lifecycle::start_kubelet_and_proxy(dir, node, anchor, &binaries, &[])
}

/// Starts kube-router's controller, which is built on first use. It would rewrite the packet filter of
/// this machine on the first node.
fn enforce_policies(dir: &ClusterDir, node: ClusterNode) -> Result<()> {
    ensure!(
        IpFamily::of_cluster() == [IpFamily::V4],
        "this version of kube-router supports only IPv4: unset SLIMFAAS_IP_FAMILIES"
    );
    packages::install("NetworkPolicies", || {
        packages::missing(&[("iptables", "iptables"), ("ipset", "ipset")])
    })?;
    let source = repository().join("xtask/tools/netpol");
    let binary = tools::install_go("netpol", &source, ".", GoBuild::Quick)?;

    let command = vec![
        binary.display().to_string(),
        dir.kubeconfig(ADMINISTRATOR).display().to_string(),
        node.name(),
        IpFamily::V4.service_network().to_owned(),
    ];
    let service = node::service(node, processes::find(dir, &node.name())?.id, command);
    processes::start(dir, &format!("{}-netpol", node.name()), &service)?;
    Ok(())
}

/// Kills all processes of a node. Its mounts and eBPF programs vanish with them.
fn power_off(dir: &ClusterDir, node: ClusterNode) -> Result<()> {
    // The link goes first, because a machine without power closes no connection.
    network::unplug(node)?;
    cgroups::remove_node(node)?;
    processes::forget(dir, &node.name())
}
