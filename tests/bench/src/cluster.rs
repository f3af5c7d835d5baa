//! `bench cluster`: what a large cluster costs the gateway and the agent, and what they cost its
//! API server. etcd and kube-apiserver are real; there are no kubelets and no controllers.
//!
//! `plane.rs` runs the API server, into whose `etcd.rs` go the objects of `population.rs` and
//! `charts.rs`; `objects.rs` gives them their shape. `gateway.rs`, `agent.rs` and `wakes.rs`
//! measure, and `report.rs` compares the figures with their limits.

mod agent;
mod audit;
mod cgroup;
mod charts;
mod etcd;
mod gateway;
mod objects;
mod pacing;
mod plane;
mod population;
mod report;
mod wakes;

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use xtask::binaries::{Build, agent_binary, gateway_binary};
use xtask::ebpf;
use xtask::packages::{path_variable, run as run_command};
use xtask::terminal::{failure, line};

use self::agent::{AgentFiles, ClusterAgent};
use self::gateway::ClusterGateway;
use self::pacing::step;
use self::plane::ControlPlane;
use self::population::{BLOCK_PODS, Population};
use self::report::{ClusterReport, SizeFigures};
use crate::function;

/// The largest size; the Services of a larger cluster would not fit into their network.
const PODS_MAX: usize = 200_000;

/// Prepares the new namespaces. All addresses of nodes and pods are local, and the agent's pins end
/// with the mount namespace.
const SETUP_SCRIPT: &str = "ip link set lo up
ip route add local 10.0.0.0/8 dev lo
mount -t bpf bpf /sys/fs/bpf";

#[derive(Args)]
pub(crate) struct ClusterOptions {
    /// Parts to run
    #[arg(long, value_delimiter = ',')]
    #[arg(default_value = "wakes,gateway,agent,idle")]
    parts: Vec<ClusterPart>,
    /// Numbers of pods, in ascending order; each thousand has 15 namespaces and 10 nodes
    #[arg(long, value_delimiter = ',', default_value = "1000,5000,20000")]
    sizes: Vec<usize>,
    /// Numbers of installations, in ascending order; `idle` counts requests once for each
    #[arg(long, value_delimiter = ',', default_value = "100")]
    installations: Vec<usize>,
    /// Duration of each count of `idle`, and of the warm-up before it; with less, it misses the
    /// renewals of watches and the repeated access reviews
    #[arg(long, default_value_t = 300)]
    idle_seconds: u64,
    /// Functions that `wakes` calls at once
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..=1000))]
    wakes: u16,
    /// This process is already in its own network and mount namespaces
    #[arg(long, hide = true)]
    isolated: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum ClusterPart {
    /// Many wakes at once on a throttled API server, beside the same patches by a plain client
    Wakes,
    /// The gateway's memory, connections and start, at each size
    Gateway,
    /// The agent's memory, start and CPU time for a change, at each size
    Agent,
    /// The requests of an idle agent, at the largest size
    Idle,
}

impl ClusterOptions {
    fn has(&self, part: ClusterPart) -> bool {
        self.parts.contains(&part)
    }

    fn check(&self) -> Result<()> {
        let is_valid =
            |pods: &usize| pods.is_multiple_of(BLOCK_PODS) && (1..=PODS_MAX).contains(pods);
        ensure!(
            self.sizes.is_sorted() && self.sizes.iter().all(is_valid),
            "--sizes needs ascending multiples of {BLOCK_PODS}, up to {PODS_MAX}"
        );
        ensure!(
            self.installations.is_sorted(),
            "--installations needs ascending numbers"
        );
        Ok(())
    }
}

/// Prints the figures, also those from before a failure. Fails if one misses its limit.
pub(crate) fn run(options: &ClusterOptions) -> Result<()> {
    options.check()?;
    ensure!(
        rustix::process::geteuid().is_root(),
        "this benchmark needs root: it creates namespaces and cgroups"
    );
    if !options.isolated {
        return run_isolated();
    }

    run_command(Command::new("sh").args(["-ec", SETUP_SCRIPT]))?;
    std::thread::spawn(answer_for_all_pods);

    let mut report = ClusterReport::default();
    let result = measure(options, &mut report);
    line(&report.to_markdown());
    result?;

    let missed = report.missed_limits();
    ensure!(missed.is_empty(), "missed limits: {}", missed.join("; "));
    Ok(())
}

/// Builds and installs what is missing, which needs the machine's network. Then replaces this
/// process by one in new namespaces, where the addresses of the test cluster are free.
fn run_isolated() -> Result<()> {
    plane::install_tools()?;
    let gateway = gateway_binary(Build::Dist)?;
    agent_binary(Build::Dist)?;
    let programs = match path_variable(ebpf::OBJECT_VARIABLE) {
        Some(programs) => programs,
        None => ebpf::build()?,
    };

    let error = Command::new("unshare")
        .args(["--net", "--mount"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .arg("--isolated")
        .env(xtask::cargo::BINARY, gateway)
        .env(ebpf::OBJECT_VARIABLE, programs)
        .exec();
    Err(error).context("cannot run unshare")
}

fn answer_for_all_pods() {
    let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, objects::POD_PORT));
    if let Err(error) = function::serve(address, |_| ()) {
        failure(&format!("the server of the pods has ended: {error:#}"));
    }
}

fn measure(options: &ClusterOptions, report: &mut ClusterReport) -> Result<()> {
    let gateway = gateway_binary(Build::Dist)?;

    // The wakes have an API server of their own. At its CPU limit, a single garbage collection of a
    // large cluster's cache would take longer than many of the patches.
    if options.has(ClusterPart::Wakes) {
        report.wakes = Some(wakes::measure(&gateway, options.wakes)?);
    }
    if options.parts.iter().all(|part| *part == ClusterPart::Wakes) {
        return Ok(());
    }

    let mut cluster = GrowingCluster {
        plane: ControlPlane::start()?,
        population: Population::new(),
        gateway,
        agent: AgentFiles {
            binary: agent_binary(Build::Dist)?,
            programs: path_variable(ebpf::OBJECT_VARIABLE).context("no eBPF programs")?,
        },
        options,
    };
    for &pods in &options.sizes {
        report.sizes.push(cluster.measure_size(pods)?);
    }
    cluster.measure_largest_size(report)
}

/// One cluster that grows from size to size. The gateway and the agent start anew at each.
struct GrowingCluster<'a> {
    plane: ControlPlane,
    population: Population,
    gateway: PathBuf,
    agent: AgentFiles,
    options: &'a ClusterOptions,
}

impl GrowingCluster<'_> {
    fn measure_size(&mut self, pods: usize) -> Result<SizeFigures> {
        step(&format!("growing the cluster to {pods} pods"));
        self.population.grow(&mut self.plane, pods)?;
        let namespaces = self.population.namespaces();
        charts::install_gateway(&mut self.plane)?;

        let mut figures = SizeFigures {
            pods,
            nodes: self.population.nodes(),
            namespaces: namespaces.len(),
            gateway: None,
            agent: None,
        };

        if !self.options.has(ClusterPart::Gateway) && !self.options.has(ClusterPart::Agent) {
            return Ok(figures);
        }

        // The gateway also runs beside the agent, which reports to it.
        let mut gateway = self.start_gateway()?;
        if self.options.has(ClusterPart::Gateway) {
            figures.gateway = Some(gateway.measure(&self.plane)?);
        }
        if self.options.has(ClusterPart::Agent) {
            let mut agent = ClusterAgent::start(&self.plane, &self.agent, &self.population)?;
            figures.agent = Some(agent.measure(&self.plane, &self.population)?);
        }
        Ok(figures)
    }

    fn measure_largest_size(&mut self, report: &mut ClusterReport) -> Result<()> {
        if !self.options.has(ClusterPart::Idle) {
            return Ok(());
        }

        for &count in &self.options.installations {
            step(&format!("growing to {count} installations"));
            self.population.add_installations(&mut self.plane, count)?;
            let mut agent = ClusterAgent::start(&self.plane, &self.agent, &self.population)?;
            let _gateway = self.start_gateway()?;
            let duration = Duration::from_secs(self.options.idle_seconds);
            report
                .idle
                .push(agent.count_idle_requests(&self.plane, duration, count)?);
        }
        Ok(())
    }

    fn start_gateway(&self) -> Result<ClusterGateway> {
        let namespaces = self.population.namespaces();
        ClusterGateway::start(&self.plane, &self.gateway, &namespaces)
    }
}
