//! Checks whether this kernel and this process can run the eBPF programs. The agent checks at
//! startup, and `slimfaas-agent check` prints the report.
//!
//! `facts` reads files, and [`CapabilityReport`] evaluates them. No program is loaded, so the
//! report misses what only loading shows: a kernel without `CONFIG_CGROUP_BPF`, a seccomp filter, a
//! security module.

pub(crate) mod facts;
mod kernel;
pub(crate) mod mountinfo;

use std::fmt;
use std::path::Path;

use facts::{FactError, Facts};
use kernel::{HOOKS, IO_THREADS_KERNEL, KernelVersion, LOWEST_KERNEL};
use serde::Serialize;

/// The result of all checks of a node. It displays as text and serializes as JSON.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CapabilityReport {
    /// The node meets every mandatory requirement of in-kernel identity.
    pub identity_can_run: bool,
    pub(crate) findings: Vec<Requirement>,
    hooks: Vec<HookState>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Requirement {
    pub(crate) topic: &'static str,
    pub(crate) state: FindingState,
    /// The observed value, or the reason why it is unknown.
    pub(crate) found: String,
    reason: &'static str,
    next_step: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum FindingState {
    Ok,
    /// Identity works with restrictions.
    Limited,
    /// Identity does not work.
    Missing,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct HookState {
    #[serde(flatten)]
    hook: &'static kernel::Hook,
    /// The kernel has this hook; `None` if its version is unknown.
    available: Option<bool>,
}

impl CapabilityReport {
    /// Evaluates every requirement of the agent against the facts about this node.
    pub(crate) fn of(facts: &Facts) -> Self {
        let version = facts
            .kernel_release
            .as_deref()
            .ok()
            .and_then(KernelVersion::parse);

        let mut findings = vec![kernel_version(facts, version), bpf_syscall(facts)];
        findings.extend(CAPABILITIES.map(|required| capability(required, facts)));
        findings.extend([
            user_namespace(facts),
            cgroup_hierarchy(facts),
            bpffs(facts),
            kernel_btf(facts),
            unprivileged_bpf(facts),
            swap_space(facts),
        ]);

        // A `Limited` finding only restricts in-kernel identity.
        let identity_can_run = findings
            .iter()
            .all(|finding| finding.state != FindingState::Missing);

        let hooks = HOOKS.iter().map(|hook| HookState {
            hook,
            available: version.map(|version| version >= hook.since),
        });
        Self {
            identity_can_run,
            findings,
            hooks: hooks.collect(),
        }
    }
}

impl Requirement {
    /// Creates a requirement, which has the state `if_unmet` until it is found to be met.
    const fn new(topic: &'static str, if_unmet: FindingState, reason: &'static str) -> Self {
        Self {
            topic,
            state: if_unmet,
            found: String::new(),
            reason,
            next_step: None,
        }
    }

    fn met(self, found: impl Into<String>) -> Self {
        Self {
            state: FindingState::Ok,
            found: found.into(),
            ..self
        }
    }

    fn unmet(self, found: impl Into<String>, next_step: impl Into<String>) -> Self {
        Self {
            found: found.into(),
            next_step: Some(next_step.into()),
            ..self
        }
    }

    fn unknown(self, error: &FactError) -> Self {
        let next = "let the agent read this file: mount /proc and /sys into its container";
        self.unmet(format!("unknown: {error}"), next)
    }
}

fn kernel_version(facts: &Facts, version: Option<KernelVersion>) -> Requirement {
    let reason = "the programs need the TCP header options of sock_ops, from Linux 5.10 on";
    let requirement = Requirement::new("kernel version", FindingState::Missing, reason);

    match (&facts.kernel_release, version) {
        (Err(error), _) => requirement.unknown(error),
        (Ok(release), Some(version)) if version >= IO_THREADS_KERNEL => requirement.met(release),
        (Ok(release), Some(version)) if version >= LOWEST_KERNEL => io_threads(facts, release),
        (Ok(release), Some(version)) => {
            let found = format!("{release}, which lacks {}", missing_hooks(version));
            let next = format!(
                "run this node with Linux {LOWEST_KERNEL} or later; a vendor's back-ports do not \
                 count here"
            );
            requirement.unmet(found, next)
        }
        (Ok(release), None) => {
            let found = format!("{release:?}, which does not start with a version");
            requirement.unmet(found, "report this kernel's release text")
        }
    }
}

/// Checks an early kernel for the back-port of io_uring in Linux 5.10.162. The release does not show
/// it: Debian calls each of these kernels `5.10.0`.
fn io_threads(facts: &Facts, release: &str) -> Requirement {
    let reason = "io_uring must connect from a pod's own threads, since the kernel's threads count \
                  as the node and pass every guard";
    let requirement = Requirement::new("kernel version", FindingState::Missing, reason);

    match &facts.has_io_threads {
        Ok(true) => requirement.met(release),
        Ok(false) => requirement.unmet(
            format!("{release}, whose io_uring bypasses the guards (fixed in 5.10.162 and 5.12)"),
            "run this node with Linux 5.10.162 or a later 5.10, or with 5.12 or later",
        ),
        Err(error) => requirement.unknown(error),
    }
}

fn missing_hooks(version: KernelVersion) -> String {
    let names: Vec<&str> = HOOKS
        .iter()
        .filter(|hook| hook.since > version)
        .map(|hook| hook.name)
        .collect();
    names.join(", ")
}

fn bpf_syscall(facts: &Facts) -> Requirement {
    let reason = "loads programs and creates maps; a kernel that has it has the setting \
                  kernel.unprivileged_bpf_disabled";
    let requirement = Requirement::new("bpf system call", FindingState::Missing, reason);

    match &facts.unprivileged_bpf_disabled {
        Ok(Some(_)) => requirement.met("present"),
        Ok(None) => requirement.unmet(
            "absent",
            "run a kernel built with CONFIG_BPF_SYSCALL and CONFIG_CGROUP_BPF",
        ),
        Err(error) => requirement.unknown(error),
    }
}

/// The predecessor of [`CAPABILITIES`], which still includes them.
const CAP_SYS_ADMIN: u32 = 21;

struct Capability {
    name: &'static str,
    /// Position in `CapEff`.
    bit: u32,
    reason: &'static str,
}

const CAPABILITIES: [Capability; 3] = [
    Capability {
        name: "CAP_BPF",
        bit: 39,
        reason: "to load programs and to create maps",
    },
    Capability {
        name: "CAP_NET_ADMIN",
        bit: 12,
        reason: "to load programs of network types and to attach them to cgroups",
    },
    Capability {
        name: "CAP_PERFMON",
        bit: 38,
        reason: "without it the verifier rejects variable offsets (Spectre hardening)",
    },
];

fn capability(Capability { name, bit, reason }: Capability, facts: &Facts) -> Requirement {
    let requirement = Requirement::new(name, FindingState::Missing, reason);

    match &facts.effective_capabilities {
        Err(error) => requirement.unknown(error),
        Ok(set) if set & (1 << bit) != 0 => requirement.met("effective"),
        Ok(set) if set & (1 << CAP_SYS_ADMIN) != 0 => requirement.met("included in CAP_SYS_ADMIN"),
        Ok(_) => {
            let short = name.trim_start_matches("CAP_");
            requirement.unmet(
                "not effective",
                format!("add {short} to the container's securityContext.capabilities.add"),
            )
        }
    }
}

fn user_namespace(facts: &Facts) -> Requirement {
    let reason = "the kernel honours BPF capabilities only in the initial one";
    let requirement = Requirement::new("user namespace", FindingState::Missing, reason);

    match &facts.is_initial_user_namespace {
        Ok(true) => requirement.met("the initial one"),
        Ok(false) => {
            let next =
                "run the agent's pod without hostUsers: false, and not under a rootless runtime";
            requirement.unmet("a nested one", next)
        }
        Err(error) => requirement.unknown(error),
    }
}

/// Checks that the node's cgroup v2 hierarchy is mounted, and not just the container's part of it.
fn cgroup_hierarchy(facts: &Facts) -> Requirement {
    let reason = "the programs attach to the node's cgroups, and so see its pods and services";
    let state_if_unmet = FindingState::Missing;
    let requirement = Requirement::new("cgroup v2", state_if_unmet, reason);
    let mounts = match &facts.mounts {
        Ok(mounts) => mounts,
        Err(error) => return requirement.unknown(error),
    };

    if let Some(root) = facts.cgroup_roots.first() {
        return requirement.met(format!("the node's hierarchy at {}", root.display()));
    }

    // Any other cgroup v2 mount is a subtree without the kubelet's pods.
    let subtree_mounts: Vec<String> = mounts
        .iter()
        .filter(|mount| mount.is_cgroup2())
        .map(|mount| mount.point.display().to_string())
        .collect();
    if subtree_mounts.is_empty() {
        let next_step = "mount it (mount -t cgroup2 none /sys/fs/cgroup/unified), or mount the \
                         node's into the agent's container";
        requirement.unmet("not mounted", next_step)
    } else {
        let found = format!(
            "only a part of the hierarchy at {}",
            subtree_mounts.join(", ")
        );
        let next_step = "mount the node's cgroup directory into the agent's container (hostPath)";
        requirement.unmet(found, next_step)
    }
}

fn bpffs(facts: &Facts) -> Requirement {
    let reason = "pinned there, programs and maps outlive the agent; otherwise enforcement ends \
                  with its process";
    let requirement = Requirement::new("bpffs", FindingState::Limited, reason);
    let mounts = match &facts.mounts {
        Ok(mounts) => mounts,
        Err(error) => return requirement.unknown(error),
    };

    if let Some(writable) = mounts.iter().find(|mount| mount.is_writable_bpffs()) {
        return requirement.met(format!("at {}", writable.point.display()));
    }
    if let Some(read_only) = mounts.iter().find(|mount| mount.is_bpffs()) {
        let found = format!("read-only at {}", read_only.point.display());
        return requirement.unmet(found, "mount it writable into the agent's container");
    }

    let next = "mount it (mount -t bpf bpf /sys/fs/bpf), or mount the node's into the agent's \
                container, outside of /sys/fs, where AppArmor may deny writes";
    requirement.unmet("not mounted", next)
}

fn kernel_btf(facts: &Facts) -> Requirement {
    let reason = "describes the kernel's types; not required, since the programs use none of them";
    let found = match &facts.has_kernel_btf {
        Ok(true) => format!("at /{}", facts::KERNEL_BTF),
        Ok(false) => "absent".to_owned(),
        Err(error) => format!("unknown: {error}"),
    };
    Requirement::new("kernel BTF", FindingState::Ok, reason).met(found)
}

fn unprivileged_bpf(facts: &Facts) -> Requirement {
    let reason =
        "hardening: the agent has capabilities, and other processes should not have access to BPF";
    let requirement = Requirement::new("unprivileged BPF", FindingState::Limited, reason);

    match &facts.unprivileged_bpf_disabled {
        Ok(Some(0)) => {
            let next = "set kernel.unprivileged_bpf_disabled to 1 or 2 on the node";
            requirement.unmet("allowed for every process", next)
        }
        Ok(Some(value)) => requirement.met(format!("disabled ({value})")),
        Ok(None) => requirement.met("no such setting"),
        Err(error) => requirement.met(format!("unknown: {error}")),
    }
}

fn swap_space(facts: &Facts) -> Requirement {
    let reason = "takes the memory of frozen pods; not required, since they can keep it";
    let found = match facts.swaps.as_deref() {
        Ok([]) => {
            "none: frozen pods keep their memory (see docs/guides/freezing.md for zram)".to_owned()
        }
        Ok(swaps) if swaps.iter().all(|swap| swap.contains("zram")) => swaps.join(", "),
        Ok(swaps) => format!(
            "{}; a disk must be encrypted, since it gets the pods' secrets",
            swaps.join(", ")
        ),
        Err(error) => format!("unknown: {error}"),
    };
    Requirement::new("swap space", FindingState::Ok, reason).met(found)
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<8} {:<16} {}", self.state, self.topic, self.found)?;
        if let Some(next) = &self.next_step {
            write!(f, "\n{:<8} why: {}", "", self.reason)?;
            write!(f, "\n{:<8} next: {next}", "")?;
        }
        Ok(())
    }
}

impl fmt::Display for HookState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kernel::Hook { name, purpose, .. } = self.hook;
        let since = self.hook.since.to_string();
        let availability = match self.available {
            Some(true) => "here",
            Some(false) => "not here",
            None => "unknown",
        };
        write!(f, "{since:<5} {name} ({availability}): {purpose}")
    }
}

impl fmt::Display for CapabilityReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.identity_can_run {
            "can run"
        } else {
            "cannot run"
        };
        writeln!(
            f,
            "In-kernel identity {verdict} on this node, according to its kernel version and this \
             process's permissions.\n"
        )?;
        for finding in &self.findings {
            writeln!(f, "{finding}")?;
        }

        writeln!(
            f,
            "\nKernel features that the eBPF programs use, by first Linux version:"
        )?;
        for hook in &self.hooks {
            writeln!(f, "{hook}")?;
        }

        writeln!(
            f,
            "\nNo program was loaded: CONFIG_CGROUP_BPF, seccomp filters and security modules \
             were not checked."
        )
    }
}

/// Checks this node and this process by reading `/proc` and `/sys`.
pub fn check_this_machine() -> CapabilityReport {
    CapabilityReport::of(&Facts::read(Path::new("/")))
}

#[cfg(test)]
mod tests;
