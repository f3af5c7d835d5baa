//! The kubelet's `exec` probes of a frozen container, on an emulated node with only cgroup v2: the
//! runtime rejects them, and the kubelet ignores the result. With cgroup v1 controllers, which this
//! machine may have, each probe thaws the pod briefly; `soak` covers that case.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::external::emulator::{self, Machine};
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;

/// Script that starts a static pod, freezes one of its containers, and prints the pod's status
/// periodically.
const NODE: &str = include_str!("exec_probes/node.sh");
const NODE_MIB: u32 = 3072;
/// Maximum time to boot and to start the pod.
const START: Duration = Duration::from_secs(900);
const BINARIES: &[&str] = &["containerd", "containerd-shim-runc-v2", "ctr", "runc"];

#[test]
#[ignore = "takes an hour: cargo xtask test --soak"]
fn exec_probes_leave_a_frozen_container_alone() -> Result<()> {
    let found = emulator::kernel("6.18").and_then(|kernel| Ok((find_binaries()?, kernel)));
    let (binaries, kernel) = match found {
        Ok(found) => found,
        Err(reason) => {
            skip_or_fail(
                "e2e",
                "exec_probes_leave_a_frozen_container_alone",
                format!("{reason:#}"),
            );
            return Ok(());
        }
    };
    let minutes: u32 =
        std::env::var("SLIMFAAS_FREEZE_MINUTES").map_or(Ok(1), |text| text.parse())?;
    let machine = Machine::new()?.with(NODE_MIB, START + minutes * Duration::from_secs(66));
    for (name, path) in &binaries {
        machine.add_binary(path, name)?;
    }
    let console = machine.boot(&kernel, &NODE.replace("$MINUTES", &minutes.to_string()))?;
    let values = |name: &str| {
        console
            .lines()
            .filter_map(|line| line.trim().strip_prefix(name))
            .collect::<Vec<_>>()
    };
    let number = |name| {
        values(name)
            .first()
            .and_then(|text| text.parse::<u64>().ok())
    };
    let (used, refused) = number("used_usec=")
        .zip(number("refused="))
        .with_context(|| console.clone())?;
    let mut failing_restarts = 0;
    for pods in values("pods=") {
        let pods: Value = serde_json::from_str(pods).with_context(|| pods.to_owned())?;
        let containers = pods["items"][0]["status"]["containerStatuses"]
            .as_array()
            .context("there is no pod")?;
        let of = |name| {
            containers
                .iter()
                .find(|container| container["name"] == name)
                .context("a container is missing")
        };
        let frozen = of("frozen")?;
        ensure!(
            frozen["restartCount"] == 0 && frozen["ready"] == true,
            "{frozen}\n{console}"
        );
        failing_restarts = of("failing")?["restartCount"]
            .as_u64()
            .context("no count")?;
    }
    ensure!(
        failing_restarts > 0,
        "the kubelet restarts nothing, so this test shows nothing: {console}"
    );
    ensure!(refused > 0, "no probe was made: {console}");
    report::line(format_args!(
        "{minutes} minutes frozen, probes: exec; no restart, always ready, {} ms of CPU time",
        used / 1000
    ));
    Ok(())
}

fn find_binaries() -> Result<Vec<(&'static str, PathBuf)>> {
    let kubelet = std::env::var_os("SLIMFAAS_KUBELET").map(PathBuf::from);
    let kubelet = kubelet.context("SLIMFAAS_KUBELET is not set: run cargo xtask test --soak")?;
    ensure!(kubelet.is_file(), "there is no {}", kubelet.display());
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let mut binaries = vec![("kubelet", kubelet)];
    for name in BINARIES {
        let found = std::env::split_paths(&paths)
            .map(|dir| dir.join(name))
            .find(|path| path.is_file());
        binaries.push((name, found.with_context(|| format!("{name} is missing"))?));
    }
    Ok(binaries)
}
