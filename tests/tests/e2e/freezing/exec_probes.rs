//! A frozen container and the kubelet's `exec` probes on a node with cgroup v2 alone, in an emulator: the runtime refuses
//! them, and the kubelet takes that for no answer. With controllers of cgroup v1, which this machine may have, each of them
//! thaws the pod for a moment: `applications` has them too.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::emulator::{self, Machine};
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools::kernels;

/// Starts a pod without an API server, freezes one of its containers, and prints the pod again and again.
const NODE: &str = include_str!("exec_probes/node.sh");
const NODE_MIB: u32 = 3072;
/// To boot and to start the pod.
const START: Duration = Duration::from_secs(240);
const PROGRAMS: &[&str] = &["containerd", "containerd-shim-runc-v2", "ctr", "runc"];

#[test]
#[ignore = "takes minutes: cargo xtask cluster compare cold-starts"]
fn exec_probes_leave_a_frozen_container_alone() -> Result<()> {
    let found = emulator::check().and_then(|()| Ok((find_programs()?, kernels()?)));
    let (programs, kernels) = match found {
        Ok(found) => found,
        Err(reason) => {
            skip_or_fail("e2e", "exec_probes_leave_a_frozen_container_alone", format!("{reason:#}"));
            return Ok(());
        }
    };
    let minutes: u32 = std::env::var("SLIMFAAS_FREEZE_MINUTES").map_or(Ok(1), |text| text.parse())?;
    let machine = Machine::new()?.with(NODE_MIB, START + minutes * Duration::from_secs(66));
    for (name, path) in &programs {
        machine.add_program(path, name)?;
    }
    let kernel = kernels.last().context("there is a kernel")?;
    let said = machine.boot(kernel, &NODE.replace("$MINUTES", &minutes.to_string()))?;
    let values = |name: &str| said.lines().filter_map(|line| line.trim().strip_prefix(name)).collect::<Vec<_>>();
    let number = |name| values(name).first().and_then(|text| text.parse::<u64>().ok());
    let (used, refused) = number("used_usec=").zip(number("refused=")).with_context(|| said.clone())?;
    let mut failing_restarts = 0;
    for pods in values("pods=") {
        let pods: Value = serde_json::from_str(pods).with_context(|| pods.to_owned())?;
        let containers = pods["items"][0]["status"]["containerStatuses"].as_array().context("there is no pod")?;
        let of = |name| containers.iter().find(|container| container["name"] == name).context("a container is missing");
        let frozen = of("frozen")?;
        ensure!(frozen["restartCount"] == 0 && frozen["ready"] == true, "{frozen}\n{said}");
        failing_restarts = of("failing")?["restartCount"].as_u64().context("no count")?;
    }
    ensure!(failing_restarts > 0, "the kubelet restarts nothing, so this test shows nothing: {said}");
    ensure!(refused > 0, "no probe was made: {said}");
    report::line(format_args!(
        "{minutes} minutes frozen, probes: exec; no restart, always ready, {} ms of CPU time",
        used / 1000
    ));
    Ok(())
}

fn find_programs() -> Result<Vec<(&'static str, PathBuf)>> {
    let kubectl = std::env::var_os("SLIMFAAS_KUBECTL").context("there is no kubelet: cargo xtask test e2e has one")?;
    let kubelet = PathBuf::from(kubectl).with_file_name("kubelet");
    ensure!(kubelet.is_file(), "there is no {}", kubelet.display());
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let mut programs = vec![("kubelet", kubelet)];
    for name in PROGRAMS {
        let found = std::env::split_paths(&paths).map(|dir| dir.join(name)).find(|path| path.is_file());
        programs.push((name, found.with_context(|| format!("{name} is missing"))?));
    }
    Ok(programs)
}
