//! Starts and removes the cluster. The same code removes a running cluster, one that failed to
//! start, and what is left of a killed one.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use xtask::interrupts;
use xtask::packages::output;
use xtask::terminal::{failure, progress};

use super::binaries::Binaries;
use super::layout::{ADMINISTRATOR, ClusterDir, ClusterNode, NAME, NODES_MAX, remove_dir};
use super::processes::{self, ClusterProcess};
use super::{access, api_server, cgroups, control_plane, network, node, vm};

/// Timeout of each startup step. All steps together take about ten seconds on an idle machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between readiness checks, each of which starts a process.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for the virtual machine to boot and join, in an emulator on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Longer than [`CHECK_INTERVAL`], to leave the CPU to the emulator.
const BOOT_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Kernel settings that the kubelet changes; `down` restores them.
const KUBELET_SETTINGS: &[&str] = &[
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
];

/// Record in `/run` of the cluster's changes to this machine.
#[derive(Serialize, Deserialize)]
pub(crate) struct MachineRecord {
    /// The cluster's directory.
    pub(crate) owner: PathBuf,
    /// Original values of [`network::kernel_settings`] and [`KUBELET_SETTINGS`], if the kernel has them.
    settings: BTreeMap<String, String>,
    /// Directories that were created outside of the cluster's.
    dirs: Vec<PathBuf>,
}

impl MachineRecord {
    /// Records the machine's state before the cluster in `dir` changes it.
    fn capture(dir: &ClusterDir) -> Self {
        let mut settings = BTreeMap::new();
        for name in network::kernel_settings().chain(KUBELET_SETTINGS.iter().copied()) {
            if let Ok(value) = fs::read_to_string(setting(name)) {
                settings.insert(name.to_owned(), value);
            }
        }

        let mount_points = node::MOUNT_POINTS.iter().map(PathBuf::from);
        Self {
            owner: dir.path().to_owned(),
            settings,
            dirs: mount_points.filter(|path| !path.is_dir()).collect(),
        }
    }

    fn restore(&self) -> Result<()> {
        for (name, value) in &self.settings {
            // Some can be read but not written, even with their own value.
            if fs::read_to_string(setting(name)).is_ok_and(|current| current != *value) {
                fs::write(setting(name), value)
                    .with_context(|| format!("cannot restore {name}"))?;
            }
        }

        for dir in &self.dirs {
            // Fails if other processes have created files there meanwhile.
            let _ = fs::remove_dir(dir);
        }
        Ok(())
    }

    fn file() -> PathBuf {
        Path::new("/run").join(NAME).join("record.json")
    }

    fn read() -> Result<Option<Self>> {
        let Ok(text) = fs::read_to_string(Self::file()) else {
            return Ok(None);
        };
        serde_json::from_str(&text)
            .map(Some)
            .with_context(|| format!("cannot parse {}", Self::file().display()))
    }

    /// Writes the record atomically. Call it before making the changes that it describes.
    fn write(&self) -> Result<()> {
        let file = Self::file();
        let partial = file.with_extension("partial");
        fs::create_dir_all(Path::new("/run").join(NAME))?;
        fs::write(&partial, serde_json::to_string(self)?)?;
        fs::rename(&partial, &file).with_context(|| format!("cannot write {}", file.display()))
    }
}

/// Fails if this machine cannot run a cluster.
pub(crate) fn check_machine() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "a cluster needs root: it creates networks, mounts and cgroups"
    );
    cgroups::check()
}

/// Excludes other commands that change the cluster, until the file is closed.
pub(crate) fn lock_machine() -> Result<fs::File> {
    super::binaries::lock(&Path::new("/run").join(format!("{NAME}.lock")))
}

/// The record of the running cluster, if there is one.
pub(crate) fn running() -> Result<Option<MachineRecord>> {
    if cgroups::has_processes()? {
        MachineRecord::read()
    } else {
        Ok(None)
    }
}

/// Fails if the running cluster belongs to another target directory.
pub(crate) fn check_owner(dir: &ClusterDir) -> Result<()> {
    if let Some(record) = running()? {
        ensure!(
            record.owner == dir.path(),
            "{} owns the running cluster: take it down from there",
            record.owner.display()
        );
    }
    Ok(())
}

/// Starts a cluster and waits until it can run pods. Removes it after a failure, except for its
/// logs.
pub(crate) fn start(dir: &ClusterDir, binaries: &Binaries, nodes: u8, pause: &Path) -> Result<()> {
    try_start(dir, binaries, nodes, pause).inspect_err(|_| {
        progress("removing the cluster");
        if let Err(error) = remove(dir) {
            failure(&format!("cannot remove the cluster: {error:#}"));
        }
    })
}

/// Starts the control plane and `node_count` nodes. After a failure, the caller removes what has
/// started.
fn try_start(
    dir: &ClusterDir,
    binaries: &Binaries,
    node_count: u8,
    pause_image: &Path,
) -> Result<()> {
    let nodes = ClusterNode::all(node_count);
    prepare_machine(dir)?;
    dir.create(nodes.clone().chain([ClusterNode::VM]))?;
    dir.record_image(pause_image)?;
    cgroups::create()?;
    network::create()?;
    // The API server reads its users only once, and further nodes may join later.
    access::create(dir, ClusterNode::all(NODES_MAX).chain([ClusterNode::VM]))?;

    // The container runtimes start while the API server does.
    processes::start(dir, "etcd", &api_server::etcd(dir, &binaries.etcd))?;
    let binary = binaries.kubernetes(api_server::API_SERVER);
    let command = api_server::prepare(dir, Path::new(&binary))?;
    let api_server = processes::start(dir, api_server::API_SERVER, &command)?;
    let mut namespace_pids = Vec::new();
    for node in nodes.clone() {
        let namespace_pid = start_containerd(dir, node, binaries)?;
        node::import_image(namespace_pid, pause_image)?;
        namespace_pids.push((node, namespace_pid));
    }
    wait_for(dir, api_server::API_SERVER, &api_server, || {
        kubectl(dir, &["get", "--raw=/readyz"]).is_ok()
    })?;

    start_controllers(dir, binaries)?;
    for (node, namespace_pid) in namespace_pids {
        start_kubelet_and_proxy(dir, node, namespace_pid, binaries, &[])?;
    }
    create_objects(dir, &control_plane::objects(dir, nodes)?)?;
    processes::start(dir, "coredns", &control_plane::dns(dir, binaries)?)?;

    // The API server builds this document on first use. Beside running tests, that outlasts the
    // 32 seconds that clients wait.
    wait_for(dir, "the OpenAPI document", &api_server, || {
        kubectl(dir, &["get", "--raw=/openapi/v2"]).is_ok()
    })?;
    wait_for_nodes(dir, node_count.into())
}

/// Adds the virtual machine, with these image archives, to the running cluster.
pub(crate) fn start_vm(dir: &ClusterDir, binaries: &Binaries, images: &[PathBuf]) -> Result<()> {
    let name = ClusterNode::VM.name();
    ensure!(
        !processes::all(dir)?.contains_key(&name),
        "{name} exists, and its images may be outdated: run `cargo xtask cluster down`"
    );

    let volumes = control_plane::volumes(dir, ClusterNode::VM, control_plane::VOLUMES)?;
    create_objects(dir, &volumes)?;
    network::connect_vm()?;
    let qemu = processes::start(dir, &name, &vm::prepare(dir, binaries, images)?)?;

    progress(&format!("waiting for {name}"));
    let start = Instant::now();
    loop {
        if is_node_ready(dir, ClusterNode::VM) {
            progress(&format!("{name} ready in {} s", start.elapsed().as_secs()));
            return Ok(());
        }

        interrupts::check()?;
        qemu.check_alive(dir, &name)?;
        ensure!(
            start.elapsed() < BOOT_TIMEOUT,
            "{name} is not ready in time: {}",
            processes::last_lines(dir, &name)
        );
        std::thread::sleep(BOOT_CHECK_INTERVAL);
    }
}

fn start_controllers(dir: &ClusterDir, binaries: &Binaries) -> Result<()> {
    let manager = control_plane::controller_manager(dir, binaries);
    processes::start(dir, control_plane::CONTROLLER_MANAGER, &manager)?;

    let scheduler = control_plane::scheduler(dir, binaries);
    processes::start(dir, control_plane::SCHEDULER, &scheduler)?;
    Ok(())
}

pub(crate) fn start_kubelet_and_proxy(
    dir: &ClusterDir,
    node: ClusterNode,
    namespace_pid: u32,
    binaries: &Binaries,
    kubelet_options: &[String],
) -> Result<()> {
    let mut kubelet = node::service(node, namespace_pid, node::kubelet(dir, node, binaries));
    kubelet.extend_from_slice(kubelet_options);
    processes::start(dir, &format!("{}-kubelet", node.name()), &kubelet)?;

    let proxy = node::service(node, namespace_pid, node::kube_proxy(dir, node, binaries));
    processes::start(dir, &format!("{}-kube-proxy", node.name()), &proxy)?;
    Ok(())
}

pub(crate) fn create_objects(dir: &ClusterDir, manifests: &str) -> Result<()> {
    let file = dir.access("objects.yaml");
    fs::write(&file, manifests)?;

    let filename = format!("--filename={}", file.display());
    kubectl(dir, &["create", "--validate=false", &filename])?;
    Ok(())
}

/// Records what will change on the machine, and changes what pods need.
fn prepare_machine(dir: &ClusterDir) -> Result<()> {
    network::check_free()?;
    let record = MachineRecord::capture(dir);
    record.write()?;

    for dir in &record.dirs {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    for name in network::kernel_settings() {
        if record.settings.contains_key(name) {
            fs::write(setting(name), "1").with_context(|| format!("cannot set {name}"))?;
        }
    }
    Ok(())
}

fn setting(name: &str) -> PathBuf {
    Path::new("/proc/sys").join(name)
}

/// Starts a node's containerd. Returns the PID that holds the node's namespaces.
pub(crate) fn start_containerd(
    dir: &ClusterDir,
    node: ClusterNode,
    binaries: &Binaries,
) -> Result<u32> {
    cgroups::create_node(node)?;
    node::configure(dir, node, &binaries.cni)?;

    // The anchor process holds the namespaces, and creates the file `anchored` once they are ready.
    let name = node.name();
    let anchor = processes::start(dir, &name, &node::anchor(dir, node))?;
    wait_for(dir, &name, &anchor, || {
        dir.node(node).join("anchored").is_file()
    })?;
    cgroups::delegate(node)?;
    if node != ClusterNode::FIRST {
        network::connect(node, anchor.id)?;
    }

    let runtime_name = format!("{name}-containerd");
    let command = node::service(node, anchor.id, node::containerd(binaries));
    let containerd = processes::start(dir, &runtime_name, &command)?;
    wait_for(dir, &runtime_name, &containerd, || {
        node::has_containerd(anchor.id)
    })?;
    Ok(anchor.id)
}

/// Waits until `is_ready`. Fails with the end of the process's log if it ends or takes too long.
pub(crate) fn wait_for(
    dir: &ClusterDir,
    name: &str,
    process: &ClusterProcess,
    is_ready: impl Fn() -> bool,
) -> Result<()> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    progress(&format!("waiting for {name}"));

    while !is_ready() {
        interrupts::check()?;
        process.check_alive(dir, name)?;
        ensure!(
            Instant::now() < deadline,
            "{name} is not ready in time: {}",
            processes::last_lines(dir, name)
        );
        std::thread::sleep(CHECK_INTERVAL);
    }
    Ok(())
}

/// Waits until all nodes are ready and pods can use the default service account.
fn wait_for_nodes(dir: &ClusterDir, node_count: usize) -> Result<()> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    progress("waiting for the nodes");

    loop {
        interrupts::check()?;
        for (name, process) in processes::all(dir)? {
            process.check_alive(dir, &name)?;
        }

        // A failed query counts as no ready nodes, and is retried until the deadline.
        let nodes = nodes(dir).unwrap_or_default();
        let ready_count = nodes.iter().filter(|node| node.is_ready).count();
        if ready_count == node_count && kubectl(dir, &["get", "serviceaccount/default"]).is_ok() {
            return Ok(());
        }

        let reason = nodes
            .into_iter()
            .find(|node| !node.is_ready)
            .map_or(String::new(), |node| node.message);
        let logs = dir.logs();
        ensure!(
            Instant::now() < deadline,
            "{ready_count} of {node_count} nodes are ready: {reason}; see {}",
            logs.display()
        );
        std::thread::sleep(CHECK_INTERVAL);
    }
}

/// A node as the API server reports it.
pub(crate) struct NodeStatus {
    pub(crate) name: String,
    pub(crate) is_ready: bool,
    pub(crate) message: String,
}

pub(crate) fn nodes(dir: &ClusterDir) -> Result<Vec<NodeStatus>> {
    const FORMAT: &str = "--output=jsonpath={range .items[*]}{.metadata.name}{'\\t'}\
        {.status.conditions[?(@.type=='Ready')].status}{'\\t'}\
        {.status.conditions[?(@.type=='Ready')].message}{'\\n'}{end}";
    let listed = kubectl(dir, &["get", "nodes", FORMAT])?;
    Ok(listed.lines().filter_map(parse_node_status).collect())
}

/// Returns whether a node is ready. A failed query counts as not ready.
pub(crate) fn is_node_ready(dir: &ClusterDir, node: ClusterNode) -> bool {
    let name = node.name();
    let nodes = nodes(dir).unwrap_or_default();
    nodes.iter().any(|node| node.name == name && node.is_ready)
}

fn parse_node_status(line: &str) -> Option<NodeStatus> {
    let mut fields = line.split('\t');
    Some(NodeStatus {
        name: fields.next()?.to_owned(),
        is_ready: fields.next()? == "True",
        message: fields.next()?.to_owned(),
    })
}

pub(crate) fn kubectl(dir: &ClusterDir, arguments: &[&str]) -> Result<String> {
    let (kubectl, _helm) = super::binaries::clients()?;
    let mut command = Command::new(kubectl);
    command
        .args(arguments)
        .arg("--request-timeout=5s")
        .env("KUBECONFIG", dir.kubeconfig(ADMINISTRATOR));
    output(&mut command)
}

/// Ends and removes whatever exists of a cluster, except for its logs.
pub(crate) fn remove(dir: &ClusterDir) -> Result<()> {
    cgroups::remove()?;
    network::remove()?;

    let processes = processes::all(dir).unwrap_or_default();
    let mut arguments = processes.values().flat_map(|process| &process.command);
    if arguments.any(|argument| argument == "--proxy-mode=iptables") {
        network::remove_iptables_rules()?;
    }

    dir.clear()?;
    if let Some(record) = MachineRecord::read()? {
        record.restore()?;
    }
    remove_dir(&Path::new("/run").join(NAME))
}
