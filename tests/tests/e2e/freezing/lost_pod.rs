//! The node of a frozen pod is lost, and Kubernetes has not noticed it yet.
//!
//! Other tests use the node too, so only the gateway loses the pod and the agent of its node.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::e2e::fixture::Fixture;
use crate::e2e::freezable::{pod_of, wait_frozen};
use crate::e2e::pods::PodInfo;

/// Calls a function whose only pod is frozen and unreachable. The gateway's last call must be older
/// than its idle connections, since a request that was written to one is never sent again.
pub(super) fn another_replica_answers(fixture: &Fixture, name: &str) -> Result<()> {
    let pod = PodInfo::of(&pod_of(fixture, name)?).context("the pod does not run")?;
    let agents = fixture.agents().pods()?;
    let agent = agents
        .iter()
        .filter_map(PodInfo::of)
        .find(|agent| agent.node == pod.node)
        .context("the pod's node has no agent")?;
    let gateway = PodInfo::of(&fixture.get("pod", "slimfaas-0")?).context("no gateway runs")?;
    let (_, network) = gateway.container(&fixture.agents().cgroup)?;

    wait_frozen(fixture, name)?;
    drop_packets_from(&network, [pod.address, agent.address])?;
    let answer = fixture.call(&format!("/function/{name}/"));
    nft(&network, "delete table inet partition")?;

    let answer = answer.with_context(|| fixture.logs())?;
    ensure!(
        answer.status == 200,
        "{}\n{}",
        answer.text(),
        fixture.logs()
    );
    ensure!(lost_pods(fixture, name)? > 0, "the lost pod is not counted");
    Ok(())
}

/// Returns the number of a function's pods that the gateway has taken for lost.
pub(super) fn lost_pods(fixture: &Fixture, name: &str) -> Result<u64> {
    let metrics = fixture.call("/metrics")?.text();
    let label = format!("function=\"{name}\"");

    let mut series = metrics
        .lines()
        .filter(|line| line.starts_with("slimfaas_function_lost_pods_total"));
    let line = series
        .find(|line| line.contains(&label))
        .context("the metric is missing")?;
    Ok(line.rsplit(' ').next().unwrap_or_default().parse()?)
}

fn drop_packets_from(network: &Path, [pod, agent]: [IpAddr; 2]) -> Result<()> {
    let family = if pod.is_ipv4() { "ip" } else { "ip6" };
    let commands = format!(
        "add table inet partition; \
         add chain inet partition incoming {{ type filter hook input priority 0; }}; \
         add rule inet partition incoming {family} saddr {{ {pod}, {agent} }} drop"
    );
    nft(network, &commands)
}

/// Runs nftables commands in a network namespace.
fn nft(network: &Path, commands: &str) -> Result<()> {
    let output = Command::new("nsenter")
        .arg(format!("--net={}", network.display()))
        .args(["nft", commands])
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
