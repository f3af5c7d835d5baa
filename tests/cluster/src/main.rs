//! `cargo xtask cluster`: a Kubernetes cluster on this machine, for tests, without Docker or a
//! registry. It consists of etcd, the control plane, and nodes with containerd, kubelet and
//! kube-proxy. The nodes share this machine's kernel, except for an optional virtual machine.
//!
//! All its processes are in one cgroup, and the nodes' mounts in mount namespaces, so that `down`
//! can remove all of it in any state. There is one cluster on a machine. It needs root.
#![expect(
    clippy::disallowed_methods,
    reason = "development tools read the environment and the clock directly"
)]

mod autoscalers;
mod binaries;
mod cgroups;
mod control_plane;
mod image;
mod lifecycle;
mod network;
mod node;
mod node_changes;
mod processes;
mod vm;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use image::{ImageName, TestImages};
use layout::{ADMINISTRATOR, ClusterDir, ClusterNode, IpFamily, NODES_MAX};
use lifecycle::lock_machine;
use slimfaas_test_cluster::{access, api_server, layout};
use xtask::binaries::Build;
use xtask::cargo::{cargo, target_dir};
use xtask::interrupts;
use xtask::packages::{self, path_variable};
use xtask::terminal::{Colour, exit_code, failure, line, paint, progress};

/// Time between SIGTERM and SIGKILL when a process is stopped.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Number of nodes for tests. Traffic between nodes takes another path through the kernel, which
/// some tests cover.
const TEST_NODES: u8 = 2;

#[derive(Parser)]
#[command(
    bin_name = "cargo xtask cluster",
    about = "A Kubernetes cluster on this machine",
    disable_help_subcommand = true
)]
struct ClusterArguments {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Start a cluster; replaces a running one
    Up {
        /// Number of nodes; each after the first is a network namespace
        #[arg(long, default_value_t = 1)]
        #[arg(value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
        nodes: u8,
    },
    /// Remove the cluster, except for its logs
    Down,
    /// Show processes and nodes
    Status,
    /// Load image archives into all nodes except the virtual machine
    LoadImage {
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Add, remove, reboot or disconnect a node
    #[command(subcommand)]
    Node(node_changes::NodeCommand),
    /// Stop a process, for example `kube-apiserver` or `node-2-kubelet`
    Stop {
        #[arg(value_name = "PROCESS")]
        name: String,
        /// Send SIGKILL at once
        #[arg(long)]
        kill: bool,
    },
    /// Start a stopped process again
    Start {
        #[arg(value_name = "PROCESS")]
        name: String,
    },
    /// Build container images; the same as `cargo xtask image`
    Image {
        /// Build only these
        names: Vec<ImageName>,
    },
    /// Compare the gateway with an alternative, which is built on first use; takes about 20 minutes
    Compare { comparison: ClusterComparison },
    /// Run a test command with a cluster
    #[command(hide = true)]
    RunTests {
        /// Start metrics-server and KEDA, which the ignored tests need
        #[arg(long)]
        autoscalers: bool,
        /// Add the node `node-vm`: Debian in QEMU, with systemd, only cgroup v2, and AppArmor
        #[arg(long, conflicts_with = "autoscalers")]
        vm: bool,
        /// Start with one node, and let Karpenter add and remove others
        #[arg(long, conflicts_with_all = ["autoscalers", "vm"])]
        karpenter: bool,
        /// Load this image archive, and build no image
        #[arg(long = "image", value_name = "ARCHIVE")]
        archives: Vec<PathBuf>,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        command: Vec<OsString>,
    },
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum ClusterComparison {
    /// A HorizontalPodAutoscaler on CPU utilization: delayed requests and pod-seconds
    Hpa,
    /// Cold starts of four applications, compared with thawing their frozen pods
    ColdStarts,
    /// KEDA and a HorizontalPodAutoscaler, each beside the gateway: replica changes and failed
    /// requests
    Keda,
    /// The throughput of a Service without SlimFaas, compared with that of an awake function
    Services,
}

/// Optional components of a cluster.
#[derive(Clone, Copy, PartialEq)]
enum Addons {
    None,
    MetricsServer,
    MetricsServerAndKeda,
    Karpenter,
    Vm,
}

/// The origin of the images that tests run.
enum ImageSource {
    Built(Build),
    Archives(Vec<PathBuf>),
}

/// How tests set up the cluster of this machine.
struct TestSetup {
    images: ImageSource,
    addons: Addons,
    nodes: u8,
}

impl Default for TestSetup {
    fn default() -> Self {
        Self {
            images: ImageSource::Built(Build::Release),
            addons: Addons::None,
            nodes: TEST_NODES,
        }
    }
}

fn main() -> ExitCode {
    exit_code(run(ClusterArguments::parse().command))
}

/// Runs a subcommand. Returns `Ok(false)` if it ran and reported a failure.
fn run(action: ClusterCommand) -> Result<bool> {
    interrupts::catch()?;
    IpFamily::check_variable()?;
    let dir = ClusterDir::below(&target_dir())?;

    match action {
        ClusterCommand::Up { nodes } => {
            up(&dir, nodes)?;
            print_kubeconfig(&dir);
        }
        ClusterCommand::Down => down(&dir)?,
        ClusterCommand::Status => return status(&dir),
        ClusterCommand::LoadImage { files } => load_images(&dir, &files)?,
        ClusterCommand::Node(command) => node_changes::run(&dir, command)?,
        ClusterCommand::Stop { name, kill } => {
            let grace = if kill { Duration::ZERO } else { GRACE_PERIOD };
            processes::find(&dir, &name)?.end(grace)?;
        }
        ClusterCommand::Start { name } => processes::restart(&dir, &name)?,
        ClusterCommand::Image { names } => build_images(&names)?,
        ClusterCommand::Compare { comparison } => return compare(&dir, comparison),
        ClusterCommand::RunTests {
            autoscalers,
            vm,
            karpenter,
            archives,
            command,
        } => {
            let mut setup = TestSetup::default();
            if autoscalers {
                setup.addons = Addons::MetricsServerAndKeda;
            }
            if vm {
                setup.addons = Addons::Vm;
                setup.nodes = 1;
            }
            if karpenter {
                setup.addons = Addons::Karpenter;
                setup.nodes = 1;
            }
            if !archives.is_empty() {
                setup.images = ImageSource::Archives(archives);
            }

            let mut tests = Command::new(&command[0]);
            tests.args(&command[1..]);
            return run_with_cluster(&dir, tests, &setup);
        }
    }
    Ok(true)
}

/// Builds the named images, or all of them.
fn build_images(mut names: &[ImageName]) -> Result<()> {
    if names.is_empty() {
        names = ImageName::value_variants();
    }
    image::build(names, Build::Release)?;
    Ok(())
}

fn print_kubeconfig(dir: &ClusterDir) {
    let kubeconfig = dir.kubeconfig(ADMINISTRATOR);
    line(&format!("export KUBECONFIG={}", kubeconfig.display()));
}

fn up(dir: &ClusterDir, nodes: u8) -> Result<()> {
    lifecycle::check_machine()?;
    let binaries = binaries::Binaries::install()?;
    let pause = image::build(&[ImageName::Pause], Build::Release)?.remove(0);

    let _lock = lock_machine()?;
    lifecycle::check_owner(dir)?;

    let start = Instant::now();
    lifecycle::remove(dir).context("cannot remove the previous cluster")?;
    lifecycle::start(dir, &binaries, nodes, &pause)?;
    progress(&format!(
        "{nodes} node(s) ready in {:.1} s",
        start.elapsed().as_secs_f64()
    ));
    Ok(())
}

fn down(dir: &ClusterDir) -> Result<()> {
    lifecycle::check_machine()?;
    let _lock = lock_machine()?;
    lifecycle::check_owner(dir)?;

    let start = Instant::now();
    lifecycle::remove(dir)?;
    progress(&format!(
        "removed the cluster in {:.1} s",
        start.elapsed().as_secs_f64()
    ));
    Ok(())
}

/// Returns whether all processes run and all nodes are ready.
fn status(dir: &ClusterDir) -> Result<bool> {
    if let Err(error) = lifecycle::check_owner(dir) {
        line(&format!("{error:#}"));
    }

    let processes = processes::all(dir)?;
    if processes.is_empty() {
        line("no cluster is running; start one with `cargo xtask cluster up`");
        return Ok(false);
    }

    for (name, process) in &processes {
        print_component(name, process.is_alive(), &format!("process {}", process.id));
    }
    let are_nodes_ready = print_nodes(dir);
    print_kubeconfig(dir);

    Ok(are_nodes_ready && processes.values().all(|process| process.is_alive()))
}

/// Returns whether all nodes are ready.
fn print_nodes(dir: &ClusterDir) -> bool {
    match lifecycle::nodes(dir) {
        Ok(nodes) => {
            for node in &nodes {
                print_component(&node.name, node.is_ready, &node.message);
            }
            nodes.iter().all(|node| node.is_ready)
        }
        Err(error) => {
            print_component("nodes", false, &format!("{error:#}"));
            false
        }
    }
}

fn print_component(name: &str, is_up: bool, detail: &str) {
    let verdict = if is_up {
        paint(Colour::Green, "ok  ")
    } else {
        paint(Colour::Red, "DOWN")
    };
    line(&format!("  {verdict} {name:<26} {detail}"));
}

fn load_images(dir: &ClusterDir, files: &[PathBuf]) -> Result<()> {
    let names: Vec<String> = ClusterNode::all(NODES_MAX).map(ClusterNode::name).collect();
    let mut nodes = processes::all(dir)?;
    nodes.retain(|name, anchor| names.contains(name) && anchor.is_alive());
    ensure!(
        !nodes.is_empty(),
        "no cluster is running; start one with `cargo xtask cluster up`"
    );

    for file in files {
        let file = std::path::absolute(file)?;
        for (name, anchor) in &nodes {
            node::import_image(anchor.id, &file).with_context(|| name.clone())?;
        }
        dir.record_image(&file)?;
        progress(&format!("loaded {}", file.display()));
    }
    Ok(())
}

/// Runs a comparison: a part of the `cluster` benchmark, or the e2e suite's KEDA test.
fn compare(dir: &ClusterDir, comparison: ClusterComparison) -> Result<bool> {
    if comparison == ClusterComparison::Services {
        packages::install("the benchmark needs it", || {
            packages::missing(&[("wrk", "wrk")])
        })?;
    }

    // `cargo test` reuses the debug build for the benchmark, which only sends requests to the
    // optimized images.
    let arguments = match comparison {
        ClusterComparison::Hpa => "test --bench cluster -- hpa",
        ClusterComparison::ColdStarts => "test --bench cluster -- cold-starts",
        ClusterComparison::Services => "test --bench cluster -- services",
        ClusterComparison::Keda => "test --test e2e -- keda:: --ignored",
    };
    let mut command = cargo(&arguments.split(' ').collect::<Vec<_>>());
    command.env("SLIMFAAS_REQUIRE", "e2e");
    run_with_cluster(dir, command, &setup_for(comparison))
}

fn setup_for(comparison: ClusterComparison) -> TestSetup {
    match comparison {
        ClusterComparison::ColdStarts => TestSetup::default(),
        ClusterComparison::Hpa => TestSetup {
            images: ImageSource::Built(Build::Dist),
            addons: Addons::MetricsServer,
            nodes: TEST_NODES,
        },
        ClusterComparison::Keda => TestSetup {
            images: ImageSource::Built(Build::Dist),
            addons: Addons::MetricsServerAndKeda,
            nodes: TEST_NODES,
        },
        // Nodes of this machine share a kernel, which would run the eBPF programs of each for every
        // connection.
        ClusterComparison::Services => TestSetup {
            nodes: 1,
            ..TestSetup::default()
        },
    }
}

/// Runs `tests` with the cluster of `KUBECONFIG`, or else with one on this machine. Without any,
/// the tests skip or fail by themselves.
fn run_with_cluster(dir: &ClusterDir, mut tests: Command, setup: &TestSetup) -> Result<bool> {
    let kubeconfig = dir.kubeconfig(ADMINISTRATOR);
    let is_external = path_variable("KUBECONFIG").is_some_and(|named| named != kubeconfig);
    if !is_external && let Err(error) = lifecycle::check_machine() {
        tests.env("SLIMFAAS_NO_CLUSTER", format!("{error:#}"));
        return run_tests(tests);
    }

    let (kubectl, helm) = binaries::clients()?;
    tests.env("SLIMFAAS_KUBECTL", kubectl);
    tests.env("SLIMFAAS_HELM", helm);
    // Tests start both very often, and they exit before their garbage matters.
    tests.env("GOGC", "400");
    if is_external {
        run_tests(tests)
    } else {
        run_on_this_machine(dir, tests, setup)
    }
}

/// Runs `tests` with the running cluster, or with one that is started now and removed afterwards.
fn run_on_this_machine(dir: &ClusterDir, mut tests: Command, setup: &TestSetup) -> Result<bool> {
    // Checked before images are built, which takes minutes.
    lifecycle::check_owner(dir)?;
    let TestImages { archives, no_agent } = match &setup.images {
        ImageSource::Built(build) => image::build_for_tests(*build)?,
        ImageSource::Archives(archives) => TestImages {
            archives: archives.clone(),
            no_agent: None,
        },
    };
    if let Some(reason) = no_agent {
        tests.env("SLIMFAAS_NO_AGENT", reason);
    }
    let kubelet = binaries::Binaries::install()?.kubernetes("kubelet");
    tests.env("SLIMFAAS_KUBELET", kubelet);

    if lifecycle::running()?.is_some() {
        return deploy_and_test(dir, tests, &archives, setup.addons);
    }

    up(dir, setup.nodes)?;
    let result = deploy_and_test(dir, tests, &archives, setup.addons);
    if let Err(error) = down(dir) {
        failure(&format!("cannot remove the cluster: {error:#}"));
    }
    result
}

fn deploy_and_test(
    dir: &ClusterDir,
    mut tests: Command,
    images: &[PathBuf],
    addons: Addons,
) -> Result<bool> {
    load_images(dir, images)?;
    match addons {
        Addons::None => {}
        Addons::MetricsServer => autoscalers::start_metrics_server(dir)?,
        Addons::MetricsServerAndKeda => {
            autoscalers::start_metrics_server(dir)?;
            autoscalers::start_keda(dir)?;
        }
        Addons::Karpenter => autoscalers::start_karpenter(dir)?,
        Addons::Vm => {
            let mut archives = image::build(&[ImageName::Pause], Build::Release)?;
            archives.extend_from_slice(images);
            lifecycle::start_vm(dir, &binaries::Binaries::install()?, &archives)?;
            tests.env("SLIMFAAS_VM_SSH_CONFIG", vm::ssh_config(dir));
        }
    }

    set_cluster_variables(dir, &mut tests)?;
    run_tests(tests)
}

/// Tells the tests where the cluster's files and processes are.
fn set_cluster_variables(dir: &ClusterDir, tests: &mut Command) -> Result<()> {
    let api_server = processes::find(dir, api_server::API_SERVER)?;
    let proxy_ids: Vec<_> = processes::all(dir)?
        .into_iter()
        .filter(|(name, _)| name.ends_with("-kube-proxy"))
        .map(|(_, proxy)| proxy.id.to_string())
        .collect();

    tests
        .env("KUBECONFIG", dir.kubeconfig(ADMINISTRATOR))
        .env(node_changes::TOOL_VARIABLE, std::env::current_exe()?)
        .env("SLIMFAAS_AUDIT_LOG", api_server::audit_log(dir))
        .env("SLIMFAAS_CLUSTER_CGROUP", cgroups::tracking_group()?)
        .env("SLIMFAAS_CLUSTER_CPU_CGROUP", cgroups::cpu_group()?)
        .env("SLIMFAAS_APISERVER_PID", api_server.id.to_string())
        .env("SLIMFAAS_PROXY_PIDS", proxy_ids.join(","));
    Ok(())
}

fn run_tests(mut tests: Command) -> Result<bool> {
    Ok(tests.status().context("cannot run the tests")?.success())
}
