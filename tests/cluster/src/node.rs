//! One node: containerd, kubelet and kube-proxy in mount and cgroup namespaces of their own, and
//! from the second node on in a network namespace too. The node's mounts vanish with its last
//! process.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use slimfaas_test_cluster::words;
use xtask::packages::{output, run};

use super::binaries::Binaries;
use super::cgroups::{self, NODE_SERVICES};
use super::layout::{ClusterDir, ClusterNode, IpFamily, NAME, NODE_DIR};
use super::{access, image, network};

/// Directories of the machine over which a node mounts its own. They must exist.
pub(crate) const MOUNT_POINTS: &[&str] = &["/var/lib/cni", "/var/lib/kubelet"];

/// Runs as the node's first process, with the node's directory as `$0`, its cgroup as `$1`, and the
/// child of that for its services as `$2`. Further arguments are kernel settings to enable. Keeps the
/// node's namespaces open.
///
/// Replaces all fixed paths where containerd, runc and the kubelet keep state. Mounts are shared,
/// for volumes with mount propagation, but only among the node's own namespaces.
const ANCHOR: &str = r#"
# Without -n, mount writes to the machine's /run.
mount -n -t tmpfs -o mode=755 node /run
mkdir -p /run/node /run/netns /run/lock /run/cgroup
# Of each hierarchy, only the node's own subtree stays mounted.
for hierarchy in $(findmnt --noheadings --raw --output=TARGET --types cgroup,cgroup2); do
    mount -n --bind "$hierarchy/$1" /run/cgroup
    umount -n --lazy "$hierarchy"
    mount -n --move /run/cgroup "$hierarchy"
    echo 0 > "$hierarchy/$2/cgroup.procs"
done
mount -n --make-rshared /
mount -n --bind "$0" /run/node
mkdir -p /run/node/kubelet
mount -n --bind /run/node/kubelet /var/lib/kubelet
mount -n -t tmpfs -o mode=755 node /var/log
mount -n -t tmpfs -o mode=755 node /var/lib/cni
if [ -d /sys/fs/bpf ]; then mount -n -t bpf -o mode=700 bpf /sys/fs/bpf; fi
shift 2
for setting in "$@"; do
    if [ -e "/proc/sys/$setting" ]; then echo 1 > "/proc/sys/$setting"; fi
done
echo ready > /run/node/anchored
exec sleep infinity
"#;

/// The command of the node's first process. When it is ready, the file `anchored` exists in the
/// node's directory.
pub(crate) fn anchor(dir: &ClusterDir, node: ClusterNode) -> Vec<String> {
    let mut command = vec!["unshare", "--cgroup", "--mount", "--propagation", "private"];
    if node != ClusterNode::FIRST {
        command.push("--net");
    }

    let node_dir = dir.node(node).display().to_string();
    let cgroup = format!("{NAME}/{}", node.name());
    command.extend([
        "--",
        "sh",
        "-euc",
        ANCHOR,
        &node_dir,
        &cgroup,
        NODE_SERVICES,
    ]);

    let mut words = cgroups::join(cgroups::node_groups(node));
    words.extend(command.into_iter().map(str::to_owned));
    words.extend(network::kernel_settings().map(str::to_owned));
    words
}

/// Wraps `command` to run as a service of the node whose first process is `anchor`.
pub(crate) fn service(node: ClusterNode, anchor: u32, command: Vec<String>) -> Vec<String> {
    let groups = cgroups::node_groups(node).map(|group| group.join(NODE_SERVICES));
    let mut words = cgroups::join(groups);
    words.extend(inside(anchor, command));
    words
}

/// Wraps `command` to run in the namespaces of process `anchor`.
fn inside(anchor: u32, command: impl IntoIterator<Item = String>) -> Vec<String> {
    let target = anchor.to_string();
    let enter = [
        "nsenter", "--target", &target, "--mount", "--net", "--cgroup", "--",
    ]
    .map(str::to_owned);
    enter.into_iter().chain(command).collect()
}

/// Writes the configuration of the node's processes.
pub(crate) fn configure(dir: &ClusterDir, node: ClusterNode, cni_plugins: &Path) -> Result<()> {
    let files = [
        ("containerd.toml", containerd_config(node, cni_plugins)),
        ("cni/10-pods.conflist", network::pod_network_config(node)),
        ("kubelet.yaml", kubelet_config(dir, node)),
        // For pods that do not use the cluster's DNS. The machine's file may be a link into /run.
        (
            "resolv.conf",
            fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
        ),
    ];
    for (name, content) in files {
        let file = dir.node(node).join(name);
        fs::write(&file, content).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(())
}

pub(crate) fn containerd(binaries: &Binaries) -> Vec<String> {
    words(&format!(
        "{}\n--config\n{NODE_DIR}/containerd.toml",
        binaries.containerd.display()
    ))
}

/// Returns containerd's configuration, with paths as seen from inside a node.
fn containerd_config(node: ClusterNode, cni_plugins: &Path) -> String {
    // The disabled plugins probe for file systems that are not used here, or create directories on
    // the machine.
    format!(
        r#"version = 2
root = "{NODE_DIR}/containerd"
state = "/run/containerd"
disabled_plugins = [
    "io.containerd.internal.v1.opt",
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
]

[grpc]
address = "/run/containerd/containerd.sock"

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
# Without CAP_SYS_RESOURCE, runc fails if it has to lower the score below its own.
restrict_oom_score_adj = true

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{plugins}"
conf_dir = "{NODE_DIR}/cni"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
SystemdCgroup = {has_systemd}
"#,
        has_systemd = node == ClusterNode::VM,
        pause = image::PAUSE,
        plugins = cni_plugins.display(),
    )
}

pub(crate) fn kubelet(dir: &ClusterDir, node: ClusterNode, binaries: &Binaries) -> Vec<String> {
    words(&format!(
        "{kubelet}
        --config={NODE_DIR}/kubelet.yaml
        --kubeconfig={kubeconfig}
        --hostname-override={name}
        --node-ip={addresses}",
        kubelet = binaries.kubernetes("kubelet"),
        kubeconfig = dir.kubeconfig(&access::kubelet(node)).display(),
        name = node.name(),
        addresses = IpFamily::join(|family| node.address_in(family)),
    ))
}

/// Returns the configuration of a node's kubelet, which shares its machine with other nodes.
fn kubelet_config(dir: &ClusterDir, node: ClusterNode) -> String {
    let cgroup_driver = if node == ClusterNode::VM {
        "systemd"
    } else {
        "cgroupfs"
    };

    format!(
        "apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: '{address}'
healthzBindAddress: '{address}'
authentication:
  anonymous: {{ enabled: false }}
  webhook: {{ enabled: true }}
  x509: {{ clientCAFile: '{ca}' }}
authorization: {{ mode: Webhook }}
tlsCertFile: '{certificate}'
tlsPrivateKeyFile: '{key}'
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: {cgroup_driver}
cgroupRoot: {pods_root}
failCgroupV1: false
failSwapOn: false
enforceNodeAllocatable: []
oomScoreAdj: 0
# Chains for hostPorts, which are not used and would stay on the machine.
makeIPTablesUtilChains: false
podLogsDir: {NODE_DIR}/pod-logs
volumePluginDir: {NODE_DIR}/volume-plugins
clusterDNS: ['{dns}']
clusterDomain: cluster.local
resolvConf: {NODE_DIR}/resolv.conf
# The disk is shared with the rest of the machine: a full one must not evict pods or remove images,
# which cannot be pulled again.
evictionHard:
  memory.available: 0%
  nodefs.available: 0%
  nodefs.inodesFree: 0%
  imagefs.available: 0%
imageGCHighThresholdPercent: 100
imageGCLowThresholdPercent: 99
",
        address = node.address(),
        ca = dir.access("ca.crt").display(),
        certificate = dir.access("cluster.crt").display(),
        key = dir.access("cluster.key").display(),
        pods_root = node.pods_root(),
        dns = ClusterNode::FIRST.address(),
    )
}

/// Returns the command line of a node's kube-proxy.
pub(crate) fn kube_proxy(dir: &ClusterDir, node: ClusterNode, binaries: &Binaries) -> Vec<String> {
    let mode = if network::uses_iptables() {
        "iptables"
    } else {
        "nftables"
    };

    // Zero for the `conntrack` flags leaves the machine's connection tracking unchanged.
    words(&format!(
        "{proxy}
        --kubeconfig={kubeconfig}
        --hostname-override={name}
        --cluster-cidr={pods}
        --proxy-mode={mode}
        --healthz-bind-address={health}
        --metrics-bind-address={metrics}
        --oom-score-adj=0
        --conntrack-max-per-core=0
        --conntrack-tcp-timeout-established=0
        --conntrack-tcp-timeout-close-wait=0",
        proxy = binaries.kubernetes("kube-proxy"),
        kubeconfig = dir.kubeconfig(access::PROXY).display(),
        name = node.name(),
        pods = IpFamily::join(IpFamily::pod_network),
        health = node.at(10256),
        metrics = node.at(10249),
    ))
}

/// Returns a `ctr` command for the node's namespaces and the kubelet's containerd namespace.
fn ctr(anchor: u32, arguments: &[&str]) -> Command {
    let words = inside(anchor, ["ctr", "--namespace", "k8s.io"].map(str::to_owned));
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).args(arguments);
    command
}

/// Returns whether the node's containerd responds.
pub(crate) fn has_containerd(anchor: u32) -> bool {
    output(&mut ctr(anchor, &["version"])).is_ok()
}

/// Loads the image archive `file` into the node.
pub(crate) fn import_image(anchor: u32, file: &Path) -> Result<()> {
    let mut import = ctr(anchor, &["images", "import", &file.display().to_string()]);
    run(import.stdout(Stdio::null())).with_context(|| format!("cannot import {}", file.display()))
}
