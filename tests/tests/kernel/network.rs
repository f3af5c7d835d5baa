//! Private network namespaces, and veth pairs between them.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// A network namespace, which is deleted with its interfaces on drop.
pub(crate) struct Network {
    pub(crate) name: String,
}

impl Network {
    pub(crate) fn new(name: String) -> Result<Self> {
        run(&["ip", "netns", "add", &name], "")?;
        let network = Self { name };
        network.run(&["ip", "link", "set", "lo", "up"])?;
        Ok(network)
    }

    /// Runs a command in the namespace.
    pub(crate) fn run(&self, command: &[&str]) -> Result<()> {
        run(
            &[&["ip", "netns", "exec", &self.name], command].concat(),
            "",
        )
    }

    /// Loads firewall rules.
    pub(crate) fn rules(&self, rules: &str) -> Result<()> {
        run(
            &["ip", "netns", "exec", &self.name, "nft", "-f", "-"],
            rules,
        )
    }

    /// Connects this namespace to `other` with a veth pair. The addresses of both ends are in CIDR
    /// notation.
    pub(crate) fn connect(
        &self,
        veth: &str,
        own: &[&str],
        other: &Self,
        others: &[&str],
    ) -> Result<()> {
        let (near, far) = (format!("{veth}0"), format!("{veth}1"));
        run(
            &[
                "ip",
                "link",
                "add",
                &near,
                "netns",
                &self.name,
                "type",
                "veth",
                "peer",
                &far,
                "netns",
                &other.name,
            ],
            "",
        )?;
        for (network, end, addresses) in [(self, near, own), (other, far, others)] {
            for address in addresses {
                let command = ["ip", "address", "add", address, "dev", &end];
                // Without "nodad" an IPv6 address cannot be used for the first second.
                let nodad: &[&str] = if address.contains(':') {
                    &["nodad"]
                } else {
                    &[]
                };
                network.run(&[&command, nodad].concat())?;
            }
            network.run(&["ip", "link", "set", &end, "up"])?;
        }
        Ok(())
    }

    pub(crate) fn sysctl(&self, setting: &str) -> Result<()> {
        self.run(&["sysctl", "-q", "-w", setting])
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Cleanup is best effort: a second panic would hide the first.
        let _left_behind = run(&["ip", "netns", "delete", &self.name], "");
    }
}

fn run(command: &[&str], input: &str) -> Result<()> {
    let mut child = Command::new(command[0])
        .args(&command[1..])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {}", command[0]))?;
    child
        .stdin
        .take()
        .context("stdin is piped")?
        .write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{} failed: {stderr}",
        command.join(" ")
    );
    Ok(())
}
