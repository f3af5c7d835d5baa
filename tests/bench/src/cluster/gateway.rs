//! A gateway in the cluster: its start, its memory, and its connections to the API server.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use slimfaas_test_cluster::layout::api_address;
use xtask::packages::output;

use super::audit::{AuditReader, AuditedRequest};
use super::charts::{ChartRelease, GATEWAY, GATEWAY_PLACEMENT, GATEWAY_POD};
use super::pacing::step;
use super::plane::{AccountAccess, ControlPlane, START_TIMEOUT};
use crate::measure::ProcessMemory;
use crate::process::{BenchProcess, request};

pub(super) const GATEWAY_PORT: u16 = 5000;
/// A function that is awake in each served namespace. Its answer shows that the gateway has listed
/// the namespace.
pub(super) const PROBED_FUNCTION: &str = "api";

/// Time without a write after which the gateway has finished what follows from its start.
const QUIET: Duration = Duration::from_secs(2);
const QUIET_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct GatewayFigures {
    /// Time from the start until the gateway is ready and serves all namespaces.
    pub(super) start: Duration,
    pub(super) memory: ProcessMemory,
    pub(super) connections: usize,
}

pub(super) struct ClusterGateway {
    process: BenchProcess,
    pub(super) access: AccountAccess,
    start: Duration,
}

impl ClusterGateway {
    /// Starts the installed gateway, and waits until it serves all `namespaces`.
    pub(super) fn start(
        plane: &ControlPlane,
        binary: &Path,
        namespaces: &[String],
    ) -> Result<Self> {
        step(&format!(
            "starting a gateway for {} namespaces",
            namespaces.len()
        ));
        let access = plane.access_of(GATEWAY, GATEWAY)?;
        let release = ChartRelease::gateway()?;

        // The budgets follow from the chart's memory limit, which is not enforced here.
        let mut command = BenchProcess::command(binary);
        release.set_environment(&mut command, GATEWAY_POD, &GATEWAY_PLACEMENT)?;
        command
            .arg("gateway")
            .env("KUBECONFIG", &access.kubeconfig)
            .env("SlimFaas__Orchestrator", "Kubernetes")
            .env("SlimFaas__Listen__Address", "0.0.0.0")
            .env("SlimFaas__Store__Directory", plane.dir.path().join("store"))
            .env("SlimFaas__Limits__MemoryBytes", "512MiB")
            .env("SlimFaas__DrainDelaySeconds", "0")
            .env_remove(xtask::ebpf::OBJECT_VARIABLE);

        let started_at = Instant::now();
        let mut process = BenchProcess::start("gateway", &plane.dir.logs(), &mut command)?;
        let calls = namespaces
            .iter()
            .map(|namespace| format!("/function/{PROBED_FUNCTION}.{namespace}/"));
        for path in std::iter::once("/ready".to_owned()).chain(calls) {
            process.wait_within(START_TIMEOUT, || {
                Ok(request(GATEWAY_PORT, "GET", &path, "")?.status == 200)
            })?;
        }

        Ok(Self {
            process,
            access,
            start: started_at.elapsed(),
        })
    }

    /// Measures once the gateway has created its EndpointSlices and Events.
    pub(super) fn measure(&mut self, plane: &ControlPlane) -> Result<GatewayFigures> {
        let connections_at_start = self.api_connections()?;
        self.wait_until_settled(plane)?;

        let figures = GatewayFigures {
            start: self.start,
            memory: ProcessMemory::of(&self.process)?,
            connections: self.api_connections()?.max(connections_at_start),
        };
        step(&format!(
            "the gateway started in {:.1?}, and has {:.0} MiB and {} connections",
            figures.start, figures.memory.resident_mib, figures.connections
        ));
        Ok(figures)
    }

    pub(super) fn wait_until_settled(&mut self, plane: &ControlPlane) -> Result<()> {
        let mut audit = AuditReader::from_now(plane, &self.access.user)?;
        audit.wait_until_quiet(QUIET, QUIET_TIMEOUT, is_write)?;
        self.process.check_alive()
    }

    fn api_connections(&self) -> Result<usize> {
        let address = api_address().to_string();
        let arguments = ["--tcp", "--numeric", "--processes", "dst", &address];
        let sockets = output(Command::new("ss").args(arguments))?;

        let owner = format!("pid={},", self.process.id());
        Ok(sockets.lines().filter(|line| line.contains(&owner)).count())
    }
}

/// Renewals of the Lease do not count, since they never end.
fn is_write(request: &AuditedRequest) -> bool {
    !matches!(&*request.verb, "get" | "list" | "watch") && request.resource != "leases"
}
