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
use super::layout::{ADMINISTRATOR, ClusterDir, ClusterNode, NAME, remove_dir};
use super::processes::{self, ClusterProcess};
use super::{access, cgroups, control_plane, network, node};

/// Timeout of each startup step. All steps together take about ten seconds on an idle machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between readiness checks, each of which starts a process.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Kernel settings that a cluster changes; `down` restores them. The first two are set here if
/// present, the others by the kubelet.
const SETTINGS: &[&str] = &[
    "net/ipv4/ip_forward",
    "net/bridge/bridge-nf-call-iptables",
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
    /// Original values of [`SETTINGS`].
    settings: BTreeMap<String, String>,
    /// Directories that were created outside of the cluster's.
    dirs: Vec<PathBuf>,
}

impl MachineRecord {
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
        let (file, partial) = (Self::file(), Self::file().with_extension("partial"));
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
    let other = running()?
        .map(|record| record.owner)
        .filter(|owner| owner != dir.path());
    let other = other.unwrap_or_default();
    ensure!(
        other.as_os_str().is_empty(),
        "{} owns the running cluster: take it down from there",
        other.display()
    );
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

fn try_start(dir: &ClusterDir, binaries: &Binaries, count: u8, pause: &Path) -> Result<()> {
    let nodes = ClusterNode::all(count);
    prepare_machine(dir)?;
    dir.create(nodes.clone())?;
    cgroups::create(nodes.clone())?;
    network::create()?;
    access::create(dir, nodes.clone())?;

    let start = |name: &str, command: &[String]| processes::start(dir, name, command);
    start("etcd", &control_plane::etcd(dir, binaries))?;
    let api_server = start(
        control_plane::API_SERVER,
        &control_plane::api_server(dir, binaries)?,
    )?;
    let mut anchors = Vec::new();
    for node in nodes.clone() {
        anchors.push((node, start_containerd(dir, node, binaries, pause)?));
    }
    wait_for(dir, control_plane::API_SERVER, &api_server, || {
        kubectl(dir, &["get", "--raw=/readyz"]).is_ok()
    })?;
    for (name, command) in control_plane::controllers(dir, binaries) {
        start(name, &command)?;
    }
    for (node, anchor) in anchors {
        let name = node.name();
        start(
            &format!("{name}-kubelet"),
            &node::inside(anchor, node::kubelet(dir, node, binaries)),
        )?;
        start(
            &format!("{name}-kube-proxy"),
            &node::inside(anchor, node::kube_proxy(dir, node, binaries)),
        )?;
    }
    let objects = dir.access("objects.yaml");
    fs::write(&objects, control_plane::objects(dir, nodes)?)?;
    kubectl(
        dir,
        &[
            "create",
            "--validate=false",
            &format!("--filename={}", objects.display()),
        ],
    )?;
    start("coredns", &control_plane::dns(dir, binaries)?)?;
    // The API server builds this document on first use. Beside running tests, that outlasts the 32
    // s that clients wait.
    wait_for(dir, "the OpenAPI document", &api_server, || {
        kubectl(dir, &["get", "--raw=/openapi/v2"]).is_ok()
    })?;
    wait_for_nodes(dir, count.into())
}

/// Records what will change on the machine, and changes what pods need.
fn prepare_machine(dir: &ClusterDir) -> Result<()> {
    network::check_free()?;
    let value = |name: &&str| Some(((*name).to_owned(), fs::read_to_string(setting(name)).ok()?));
    let missing = node::MOUNT_POINTS
        .iter()
        .map(PathBuf::from)
        .filter(|dir| !dir.is_dir());
    let record = MachineRecord {
        owner: dir.path().to_owned(),
        settings: SETTINGS.iter().filter_map(value).collect(),
        dirs: missing.collect(),
    };
    record.write()?;
    for dir in &record.dirs {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    for name in SETTINGS
        .iter()
        .take(2)
        .filter(|name| record.settings.contains_key(**name))
    {
        fs::write(setting(name), "1").with_context(|| format!("cannot set {name}"))?;
    }
    Ok(())
}

fn setting(name: &str) -> PathBuf {
    Path::new("/proc/sys").join(name)
}

/// Starts a node's containerd with the pause image. Returns the process that holds the node's
/// namespaces.
fn start_containerd(
    dir: &ClusterDir,
    node: ClusterNode,
    binaries: &Binaries,
    pause: &Path,
) -> Result<u32> {
    node::configure(dir, node, binaries)?;
    let name = node.name();
    let anchor = processes::start(dir, &name, &node::anchor(dir, node))?;
    wait_for(dir, &name, &anchor, || {
        dir.node(node).join("anchored").is_file()
    })?;
    if node != ClusterNode::FIRST {
        network::connect(node, anchor.id)?;
    }
    let name = format!("{name}-containerd");
    let containerd = processes::start(
        dir,
        &name,
        &node::inside(anchor.id, node::containerd(binaries)),
    )?;
    wait_for(dir, &name, &containerd, || node::has_containerd(anchor.id))?;
    node::import_image(anchor.id, pause)?;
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
        ensure!(
            process.is_alive(),
            "{name} ended: {}",
            processes::last_lines(dir, name)
        );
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
fn wait_for_nodes(dir: &ClusterDir, count: usize) -> Result<()> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    progress("waiting for the nodes");
    loop {
        interrupts::check()?;
        for (name, process) in processes::all(dir)? {
            ensure!(
                process.is_alive(),
                "{name} ended: {}",
                processes::last_lines(dir, &name)
            );
        }
        let nodes = nodes(dir).unwrap_or_default();
        let ready = nodes.iter().filter(|node| node.is_ready).count();
        if ready == count && kubectl(dir, &["get", "serviceaccount/default"]).is_ok() {
            return Ok(());
        }
        let reason = nodes
            .into_iter()
            .find(|node| !node.is_ready)
            .map_or(String::new(), |node| node.message);
        let logs = dir.logs();
        ensure!(
            Instant::now() < deadline,
            "{ready} of {count} nodes are ready: {reason}; see {}",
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
        {.status.conditions[?(@.type=='Ready')].status}{'\\t'}{.status.conditions[?(@.type=='Ready')].message}{'\\n'}{end}";
    let listed = kubectl(dir, &["get", "nodes", FORMAT])?;
    let parse = |line: &str| {
        let mut fields = line.split('\t').map(str::to_owned);
        let (name, status) = (fields.next()?, fields.next()?);
        Some(NodeStatus {
            name,
            is_ready: status == "True",
            message: fields.next()?,
        })
    };
    Ok(listed.lines().filter_map(parse).collect())
}

pub(crate) fn kubectl(dir: &ClusterDir, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(super::binaries::clients()?.0);
    output(
        command
            .args(arguments)
            .arg("--request-timeout=5s")
            .env("KUBECONFIG", dir.kubeconfig(ADMINISTRATOR)),
    )
}

/// Ends and removes whatever exists of a cluster, except for its logs.
pub(crate) fn remove(dir: &ClusterDir) -> Result<()> {
    cgroups::remove()?;
    network::remove()?;
    let has_iptables = |(_, process): &(_, ClusterProcess)| {
        process
            .command
            .iter()
            .any(|it| it == "--proxy-mode=iptables")
    };
    if processes::all(dir).is_ok_and(|all| all.iter().any(has_iptables)) {
        network::remove_iptables_rules()?;
    }
    dir.clear()?;
    if let Some(record) = MachineRecord::read()? {
        for (name, value) in &record.settings {
            // Some can be read but not written, even with their own value.
            if fs::read_to_string(setting(name)).is_ok_and(|now| now != *value) {
                fs::write(setting(name), value)
                    .with_context(|| format!("cannot restore {name}"))?;
            }
        }
        for dir in &record.dirs {
            // Fails if other processes have created files there meanwhile.
            let _in_use = fs::remove_dir(dir);
        }
    }
    remove_dir(&Path::new("/run").join(NAME))
}
