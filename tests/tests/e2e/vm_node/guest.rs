//! Runs commands in the test cluster's virtual machine.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::require::skip_or_fail;

use super::VM_NODE;
use crate::e2e::pods::PodInfo;

/// Environment variable with the configuration file of `ssh`.
const SSH_CONFIG: &str = "SLIMFAAS_VM_SSH_CONFIG";

pub(super) struct Guest {
    ssh_config: OsString,
}

impl Guest {
    /// Returns `None` if the cluster has no virtual machine, and the test is skipped.
    pub(super) fn for_test(test: &str) -> Option<Self> {
        let Some(ssh_config) = std::env::var_os(SSH_CONFIG) else {
            let reason = format!("{SSH_CONFIG} is not set: run cargo xtask test --soak vm-node");
            skip_or_fail("e2e", test, reason);
            return None;
        };
        Some(Self { ssh_config })
    }

    /// Runs a shell script as root, and returns its trimmed output.
    pub(super) fn run(&self, script: &str) -> Result<String> {
        let output = Command::new("ssh")
            .arg("-F")
            .arg(&self.ssh_config)
            .args([VM_NODE, script])
            .output()
            .context("cannot run ssh")?;
        ensure!(output.status.success(), "`{script}`: {output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    pub(super) fn check_output(&self, script: &str, expected: &str) -> Result<()> {
        let found = self.run(script)?;
        ensure!(
            found == expected,
            "`{script}`: expected {expected:?}, found {found:?}"
        );
        Ok(())
    }

    /// Returns whether the kernel reports a container of the pod as frozen.
    pub(super) fn is_frozen(&self, pod: &PodInfo) -> Result<bool> {
        let uid = pod.uid.replace('-', "_");
        let slice = format!("/sys/fs/cgroup/kubepods.slice/*/*-pod{uid}.slice");
        let events = self.run(&format!("cat {slice}/*.scope/cgroup.events"))?;
        Ok(events.contains("frozen 1"))
    }

    /// Returns the addresses of the next `count` pods. The network plugin assigns them in order.
    pub(super) fn next_pod_addresses(&self, count: u32) -> Result<Vec<Ipv4Addr>> {
        let last: Ipv4Addr = self
            .run("cat /var/lib/cni/networks/pods/last_reserved_ip.0")?
            .parse()?;
        Ok((1..=count)
            .map(|offset| Ipv4Addr::from_bits(last.to_bits() + offset))
            .collect())
    }

    pub(super) fn boot_id(&self) -> Result<String> {
        self.run("cat /proc/sys/kernel/random/boot_id")
    }

    /// Begins an orderly reboot, without draining the node.
    pub(super) fn begin_reboot(&self) -> Result<()> {
        self.run("systemctl reboot --no-block").map(drop)
    }
}
