//! The agent of one node: its start, its memory, its CPU time for a change, and its requests. It
//! attaches its programs to empty cgroups that are named like those of the node's pods.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tempfile::TempDir;

use super::audit::{AuditReader, AuditedRequest};
use super::cgroup::ScratchCgroup;
use super::charts::{AGENT, AGENT_NAMESPACE, ChartRelease};
use super::etcd;
use super::pacing::{pause, step};
use super::plane::{ControlPlane, START_TIMEOUT};
use super::population::{AGENT_PLACEMENT, Population, agent_pod_name};
use crate::gateways::{ANY_LABEL, metric};
use crate::measure::ProcessMemory;
use crate::process::{BenchProcess, request};

const STATUS_PORT: u16 = 3263;
/// The bpffs of the benchmark's mount namespace.
const BPFFS: &str = "/sys/fs/bpf";

/// Pods that are created and deleted, which are two changes each.
const TRANSIENT_PODS: usize = 120;
/// Pause between two changes, so that the agent does not handle them together.
const CHANGE_INTERVAL: Duration = Duration::from_millis(20);
/// Duration of the measurement of the CPU time without changes. It spans several of the agent's
/// readings of the pods' CPU time.
const BASELINE: Duration = Duration::from_secs(30);
/// The agent has no backlog once it uses less than a quarter of this interval.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(200);

/// Time without a request after which the agent has finished what follows from its start.
const QUIET: Duration = Duration::from_secs(2);
const QUIET_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct AgentFiles {
    pub(super) binary: PathBuf,
    pub(super) programs: PathBuf,
}

pub(super) struct AgentFigures {
    /// Time from the start until all private pods of the node have their guards. It is up to a
    /// second too long, since the agent updates its metrics that often.
    pub(super) classified: Duration,
    pub(super) ready: Duration,
    pub(super) memory: ProcessMemory,
    /// The part of a CPU that the agent uses without changes.
    pub(super) idle_cores: f64,
    /// CPU time beyond that, for a pod that appears or disappears on another node.
    pub(super) cpu_per_change: Duration,
}

pub(super) struct IdleFigures {
    pub(super) installations: usize,
    pub(super) duration: Duration,
    pub(super) requests: BTreeMap<AuditedRequest, usize>,
}

/// Dropping it ends the agent, detaches its programs and removes the cgroups, in that order.
pub(super) struct ClusterAgent {
    process: BenchProcess,
    _pins: TempDir,
    _node: ScratchCgroup,
    /// The cgroup of the agent's process.
    accounting: ScratchCgroup,
    user: String,
    classified: Duration,
    ready: Duration,
    ready_at: Instant,
}

impl ClusterAgent {
    /// Starts an agent on a node that had none before, and waits until it is ready.
    pub(super) fn start(
        plane: &ControlPlane,
        files: &AgentFiles,
        population: &Population,
    ) -> Result<Self> {
        step("starting an agent");
        let local_pods = population.local_pods();
        let node = ScratchCgroup::unified("node")?;
        for uid in &local_pods.uids {
            fs::create_dir_all(node.path().join(format!("kubepods/burstable/pod{uid}/app")))?;
        }
        let accounting = ScratchCgroup::unified("agent")?;
        // A bpffs rejects the dot of the default prefix.
        let pins = TempDir::with_prefix_in("bench", BPFFS)?;
        let access = plane.access_of(AGENT_NAMESPACE, AGENT)?;

        let mut command = BenchProcess::command(&files.binary);
        let pod_name = agent_pod_name(AGENT_PLACEMENT.node);
        ChartRelease::agent()?.set_environment(&mut command, &pod_name, &AGENT_PLACEMENT)?;
        command
            .arg("run")
            .env("KUBECONFIG", &access.kubeconfig)
            .env("SLIMFAAS_PROGRAMS", &files.programs)
            .env("SLIMFAAS_CGROUP", node.path())
            .env("SLIMFAAS_PINS", pins.path().join("agent"));

        let started_at = Instant::now();
        let mut process = BenchProcess::start("agent", &plane.dir.logs(), &mut command)?;
        accounting.add(&process)?;
        process.wait_within(START_TIMEOUT, || {
            let guarded = metric(STATUS_PORT, "slimfaas_agent_guarded_pods", ANY_LABEL)?;
            Ok(guarded >= local_pods.private as u64)
        })?;
        let classified = started_at.elapsed();
        process.wait_within(START_TIMEOUT, || {
            Ok(request(STATUS_PORT, "GET", "/ready", "")?.status == 200)
        })?;

        Ok(Self {
            process,
            _pins: pins,
            _node: node,
            accounting,
            user: access.user,
            classified,
            ready: started_at.elapsed(),
            ready_at: Instant::now(),
        })
    }

    pub(super) fn measure(
        &mut self,
        plane: &ControlPlane,
        population: &Population,
    ) -> Result<AgentFigures> {
        step(&format!(
            "the agent classified its pods in {:.1?}",
            self.classified
        ));
        let mut audit = AuditReader::from_now(plane, &self.user)?;
        audit.wait_until_quiet(QUIET, QUIET_TIMEOUT, |_| true)?;
        let idle_cores = self.cpu_time_in(BASELINE)?.div_duration_f64(BASELINE);

        step("creating and deleting pods on another node");
        let pods = population.transient_pods(TRANSIENT_PODS);
        let start = Instant::now();
        let cpu_before = self.accounting.cpu_time()?;
        for pod in &pods {
            etcd::put(std::slice::from_ref(pod))?;
            pause(CHANGE_INTERVAL)?;
            etcd::delete(pod)?;
            pause(CHANGE_INTERVAL)?;
        }
        self.wait_for_backlog()?;

        let cpu_time = self.accounting.cpu_time()? - cpu_before;
        let cpu_for_changes = cpu_time.saturating_sub(start.elapsed().mul_f64(idle_cores));
        Ok(AgentFigures {
            classified: self.classified,
            ready: self.ready,
            memory: ProcessMemory::of(&self.process)?,
            idle_cores,
            cpu_per_change: cpu_for_changes / (2 * TRANSIENT_PODS as u32),
        })
    }

    /// Counts the requests in a `duration` that starts when the agent has run for as long. Only
    /// then does it renew its watches.
    pub(super) fn count_idle_requests(
        &mut self,
        plane: &ControlPlane,
        duration: Duration,
        installations: usize,
    ) -> Result<IdleFigures> {
        let warm_up = duration.saturating_sub(self.ready_at.elapsed());
        step(&format!(
            "waiting {} s for the agent's steady state",
            warm_up.as_secs()
        ));
        pause(warm_up)?;

        step(&format!(
            "counting its requests for {} s",
            duration.as_secs()
        ));
        let mut audit = AuditReader::from_now(plane, &self.user)?;
        pause(duration)?;
        self.process.check_alive()?;

        let mut requests = BTreeMap::new();
        for request in audit.read()? {
            *requests.entry(request).or_default() += 1;
        }
        Ok(IdleFigures {
            installations,
            duration,
            requests,
        })
    }

    fn wait_for_backlog(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while self.cpu_time_in(BACKLOG_INTERVAL)? > BACKLOG_INTERVAL / 4 {
            ensure!(Instant::now() < deadline, "the agent stays busy");
        }
        self.process.check_alive()
    }

    fn cpu_time_in(&self, duration: Duration) -> Result<Duration> {
        let before = self.accounting.cpu_time()?;
        pause(duration)?;
        Ok(self.accounting.cpu_time()? - before)
    }
}
