//! `sched_process_exec`, `sched_process_fork` and `sched_process_exit`: record the commands that a
//! runtime executes in running containers, and their descendants. The agent does not see the node's
//! processes, so it cannot look for them.

use aya_ebpf::EbpfContext;
use aya_ebpf::bindings::BPF_NOEXIST;
use aya_ebpf::btf_maps::HashMap;
use aya_ebpf::helpers::generated::{bpf_get_current_cgroup_id, bpf_get_current_task};
use aya_ebpf::helpers::{bpf_get_current_pid_tgid, bpf_probe_read_kernel};
use aya_ebpf::macros::raw_tracepoint;
use aya_ebpf::programs::RawTracePointContext;
use slimfaas_ebpf::contract::{COMMANDS_MAX, COMMANDS_PER_POD, ExecCommand};

use super::connections::add;
use super::maps;

/// A map of processes, of which each pod has a share. A pod would refill the map at once if the
/// agent enforced the share by eviction.
#[derive(Clone, Copy)]
enum ProcessMap {
    Commands,
    Descendants,
}

impl ProcessMap {
    #[inline(always)]
    fn entries(self) -> &'static HashMap<u32, ExecCommand, { COMMANDS_MAX as usize }> {
        match self {
            Self::Commands => &maps::COMMANDS,
            Self::Descendants => &maps::DESCENDANTS,
        }
    }

    #[inline(always)]
    fn count(self, pod: u64) -> Option<*mut u64> {
        let counts = maps::COMMAND_COUNTS.get_ptr_mut(&pod)?;
        Some(counts.cast::<u64>().wrapping_add(self as usize))
    }

    #[inline(always)]
    fn get(self, process: u32) -> Option<ExecCommand> {
        // SAFETY: entries are never changed, and this one is copied at once.
        unsafe { self.entries().get(&process) }.copied()
    }

    #[inline(always)]
    fn insert(self, process: u32, command: ExecCommand) {
        let if_absent = BPF_NOEXIST.into();
        if self.count(command.pod).is_none() {
            let _ = maps::COMMAND_COUNTS.insert(&command.pod, &[0_u64; 2], if_absent);
        }
        let Some(count) = self.count(command.pod) else {
            return;
        };

        // SAFETY: `count` points into a map's value. It can be negative after an eviction.
        let has_room = unsafe { *count }.cast_signed() < i64::from(COMMANDS_PER_POD);
        if has_room && self.entries().insert(&process, &command, if_absent).is_ok() {
            // SAFETY: as above.
            unsafe { add(count, 1) };
        }
    }

    #[inline(always)]
    fn remove(self, process: u32) {
        if let Some(command) = self.get(process)
            && self.entries().remove(&process).is_ok()
            && let Some(count) = self.count(command.pod)
        {
            // SAFETY: `count` points into a map's value.
            unsafe { add(count, -1) };
        }
    }
}

#[raw_tracepoint(tracepoint = "sched_process_exec")]
pub(crate) fn command_started(_context: RawTracePointContext) -> i32 {
    if has_entered_container() == Some(true) {
        let command = ExecCommand {
            // SAFETY: the helper has no arguments.
            container: unsafe { bpf_get_current_cgroup_id() },
            started_at: maps::now(),
            pod: current_pod().unwrap_or(0),
        };
        // A shell that replaces itself with a program keeps its entry.
        ProcessMap::Commands.insert(thread_id(), command);
    }
    0
}

/// Only the fork shows where a process comes from. After `nohup job &`, the shell may exit before
/// its child executes anything, and an orphan looks like any daemon of the application.
#[raw_tracepoint(tracepoint = "sched_process_fork")]
pub(crate) fn command_forked(context: RawTracePointContext) -> i32 {
    // SAFETY: the context is the array of the tracepoint's arguments: the parent and the child.
    let child_task = unsafe { *context.as_ptr().cast::<u64>().add(1) };
    let parent = (bpf_get_current_pid_tgid() >> 32) as u32;
    let command = ProcessMap::Commands.get(parent);

    // A new thread has the process ID of its parent.
    if let Some(command) = command.or_else(|| ProcessMap::Descendants.get(parent))
        && let Some(child) = process_id(child_task)
        && child != parent
    {
        ProcessMap::Descendants.insert(child, command);
    }
    0
}

#[raw_tracepoint(tracepoint = "sched_process_exit")]
pub(crate) fn command_ended(_context: RawTracePointContext) -> i32 {
    // Most threads have no entry.
    ProcessMap::Commands.remove(thread_id());
    ProcessMap::Descendants.remove(thread_id());
    0
}

/// Identifies a pod by the network namespace that its containers share. On Linux 5.10, a tracepoint
/// cannot ask for the pod's cgroup.
#[inline(always)]
fn current_pod() -> Option<u64> {
    let layout = maps::TASK_LAYOUT.get(0)?;
    // SAFETY: the helper has no arguments.
    let task = unsafe { bpf_get_current_task() };
    field(field(task, layout.namespaces)?, layout.network_namespace)
}

#[inline(always)]
fn process_id(task: u64) -> Option<u32> {
    let address = task.wrapping_add(maps::TASK_LAYOUT.get(0)?.process_id.into());
    // SAFETY: the helper fails for an invalid address.
    unsafe { bpf_probe_read_kernel(address as *const u32) }.ok()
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
