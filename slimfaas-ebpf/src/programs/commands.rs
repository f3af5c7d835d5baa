//! `sched_process_exec` and `sched_process_exit`: record the commands that a runtime executes in
//! running containers. The agent does not see the node's processes, so it cannot look for them.

use aya_ebpf::bindings::BPF_NOEXIST;
use aya_ebpf::helpers::generated::{bpf_get_current_cgroup_id, bpf_get_current_task};
use aya_ebpf::helpers::{bpf_get_current_pid_tgid, bpf_probe_read_kernel};
use aya_ebpf::macros::raw_tracepoint;
use aya_ebpf::programs::RawTracePointContext;
use slimfaas_ebpf::contract::ExecCommand;

use super::maps;

#[raw_tracepoint(tracepoint = "sched_process_exec")]
pub(crate) fn command_started(_context: RawTracePointContext) -> i32 {
    if has_entered_container() == Some(true) {
        let command = ExecCommand {
            // SAFETY: the helper has no arguments.
            container: unsafe { bpf_get_current_cgroup_id() },
            started_at: maps::now(),
        };
        // A shell that replaces itself with a program keeps its entry.
        let _ = maps::COMMANDS.insert(thread_id(), command, BPF_NOEXIST.into());
    }
    0
}

#[raw_tracepoint(tracepoint = "sched_process_exit")]
pub(crate) fn command_ended(_context: RawTracePointContext) -> i32 {
    // Most threads have no entry.
    let _ = maps::COMMANDS.remove(thread_id());
    0
}

/// The ID of a process is that of its first thread.
#[inline(always)]
fn thread_id() -> u32 {
    bpf_get_current_pid_tgid() as u32
}

/// Returns whether the current process runs beside the first process of its PID namespace, in the
/// same cgroups, while its parent runs elsewhere.
#[inline(always)]
fn has_entered_container() -> Option<bool> {
    let layout = maps::TASK_LAYOUT.get(0)?;
    // SAFETY: the helper has no arguments.
    let task = unsafe { bpf_get_current_task() };
    let cgroups = field(task, layout.cgroups)?;

    let parent = field(task, layout.parent)?;
    if field(parent, layout.cgroups)? == cgroups {
        return Some(false);
    }

    let pid_namespace = field(field(task, layout.namespaces)?, layout.pid_namespace)?;
    let init = field(pid_namespace, layout.init)?;
    Some(init != task && field(init, layout.cgroups)? == cgroups)
}

/// Reads a pointer in one of the kernel's structures.
#[inline(always)]
fn field(structure: u64, offset: u32) -> Option<u64> {
    let address = structure.wrapping_add(offset.into());
    // SAFETY: the helper fails for an invalid address.
    unsafe { bpf_probe_read_kernel(address as *const u64) }.ok()
}
