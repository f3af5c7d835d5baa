//! The gateways, node agents and ingress controller that all scenarios share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::{http1, tools};

use crate::e2e::cluster::{ClusterAccess, TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::host::HostPrograms;
use crate::e2e::labelled_release::LabelledRelease;
use crate::e2e::pods::{PodInfo, pod_processes};

pub(super) const GATEWAY_REPLICAS: u32 = 2;
/// The chart value with which a test gets no node agents.
pub(super) const NO_AGENTS: &str = "agent.enabled=false";
const AGENT_VALUES: &str = "freezing.enabled=true,freezing.quietSeconds=5";
const ADMIN_TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// Environment variable with the lifetime of Traefik's idle connections. The default ends them before
/// the servers do, which on a busy machine could lose a POST without any sleep.
const INGRESS_IDLE_SECONDS: &str = "SLIMFAAS_INGRESS_IDLE_SECONDS";

pub(super) struct Installation {
    /// The namespaces for applications, in the order of the names given to [`Self::install`].
    pub(super) served: Vec<Fixture>,
    /// The namespace of Traefik and the client pod, which the gateways do not serve.
    pub(super) outside: Fixture,
    release: LabelledRelease,
    /// The namespace of the gateways. It owns the agents and the cluster's lock, so it drops last.
    pub(super) gateway: Fixture,
    /// Address of Traefik's Service.
    pub(super) ingress: SocketAddr,
    pub(super) programs: HostPrograms,
    cli: PathBuf,
}

impl Installation {
    /// Installs all components, with an empty namespace for each of `names`. Returns `None` if the
    /// test is skipped.
    pub(super) fn install(
        test: &str,
        chart_values: &[&str],
        names: &[String],
    ) -> Result<Option<Self>> {
        let Ok(programs) =
            HostPrograms::find().inspect_err(|error| skip_or_fail("e2e", test, error))
        else {
            return Ok(None);
        };
        let gateway = if chart_values.contains(&NO_AGENTS) {
            Fixture::empty(test, ClusterAccess::Agents)?
        } else {
            Fixture::with_agents(test, &[AGENT_VALUES])?
        };
        let Some(gateway) = gateway else {
            return Ok(None);
        };

        let release = LabelledRelease::of(&gateway);
        let outside = create_namespace(test, "ingress")?;
        let role =
            include_str!("manifests/ingress-role.yaml").replace("${INGRESS}", &outside.namespace);
        let mut served = Vec::new();
        let mut namespaces = Vec::new();
        for name in names {
            let fixture = create_namespace(test, name)?;
            fixture.apply(&role)?;
            release.join(&fixture)?;
            namespaces.push(fixture.namespace.clone());
            served.push(fixture);
        }
        let namespaces = namespaces.join(",");

        let idle_seconds = std::env::var(INGRESS_IDLE_SECONDS);
        let callers = include_str!("manifests/ingress.yaml")
            .replace("${SERVED}", &namespaces)
            .replace("${IDLE_SECONDS}", idle_seconds.as_deref().unwrap_or("1"));
        programs.apply(&outside, &callers)?;

        let token = format!("--from-literal=token={ADMIN_TOKEN}");
        gateway.kubectl(&["create", "secret", "generic", "slimfaas-admin", &token])?;
        let values = release.values();
        let values = [&[values.as_str()], chart_values].concat().join(",");
        let gateway = gateway.with_chart(GATEWAY_REPLICAS, &values)?;

        let ingress = outside.service_address("traefik", 80)?;
        outside.kubectl(&["rollout", "status", "deployment", "--timeout=5m"])?;
        wait("Traefik answers", TIMEOUT, || {
            http1::get(ingress, "/").map(Some)
        })?;

        Ok(Some(Self {
            served,
            outside,
            release,
            gateway,
            ingress,
            programs,
            cli: tools::gateway_binary()?,
        }))
    }

    /// Creates a further namespace that the gateways serve, but Traefik does not.
    pub(super) fn add_namespace(&self, test: &str, name: &str) -> Result<Fixture> {
        let fixture = create_namespace(test, name)?;
        self.release.join(&fixture)?;
        Ok(fixture)
    }

    /// Runs a command in the client pod, and returns its standard output.
    pub(super) fn run_client(&self, command: &[&str]) -> Result<String> {
        let seconds = TIMEOUT.as_secs().to_string();
        let exec = ["exec", "deployment/client", "--", "timeout", &seconds];
        self.outside.kubectl(&[&exec, command].concat())
    }

    /// Runs a `slimfaas` command against the gateways, and returns its standard output.
    pub(super) fn slimfaas(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new(&self.cli)
            .args(arguments)
            .args(["--namespace", &self.gateway.namespace])
            .output()?;

        let stdout = String::from_utf8(output.stdout)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "slimfaas {arguments:?}: {stdout}{stderr}"
        );
        Ok(stdout)
    }

    /// Returns the metrics of one of the gateways.
    pub(super) fn metrics(&self) -> Result<String> {
        let request = format!(
            "GET /metrics HTTP/1.1\r\nhost: slimfaas\r\nauthorization: Bearer {ADMIN_TOKEN}\r\n\r\n"
        );
        let answer = http1::request(self.gateway.address, &request)?;
        ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
        Ok(answer.text())
    }

    /// Sends SIGKILL to the gateway that holds the Lease. Its pod is replaced, since the kubelet
    /// would back off for minutes after a few kills.
    pub(super) fn kill_leader(&self) -> Result<()> {
        let (name, pod) = wait("a ready gateway leads", TIMEOUT, || self.ready_leader())?;

        let processes = pod_processes(&pod.cgroup(&self.gateway.agents().cgroup)?);
        let mut ids = processes.into_iter().map(|(_, id)| id);
        let gateway = ids.find(|id| is_gateway(*id)).and_then(Pid::from_raw);
        kill_process(gateway.context("the leader has no process")?, Signal::KILL)?;

        self.gateway
            .kubectl(&["delete", "pod", &name, "--now", "--wait=false"])?;
        Ok(())
    }

    fn ready_leader(&self) -> Result<Option<(String, PodInfo)>> {
        let lease = self.gateway.get("lease", "slimfaas")?;
        let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
        let name = (0..GATEWAY_REPLICAS)
            .map(|ordinal| format!("slimfaas-{ordinal}"))
            .find(|name| holder.starts_with(name))
            .context("the Lease has no holder")?;

        let pod = PodInfo::of(&self.gateway.get("pod", &name)?);
        Ok(pod.filter(|pod| pod.ready).map(|pod| (name, pod)))
    }
}

pub(super) fn create_namespace(test: &str, name: &str) -> Result<Fixture> {
    Fixture::empty(&format!("{test}-{name}"), ClusterAccess::Held)?
        .context("the cluster no longer responds")
}

fn is_gateway(process: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{process}/cmdline"))
        .is_ok_and(|command| command.contains("\0gateway"))
}
