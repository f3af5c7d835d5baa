//! Freezes the containers of a pod and pages out their memory, through the cgroup interface files.
//!
//! Each container's own cgroup is frozen, and not the pod's: a container that is restarted has a
//! new cgroup, and runs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use slimfaas_platform::clock;

const FREEZE: &str = "cgroup.freeze";
const MIB: u64 = 1 << 20;

/// Maximum wait for all processes to stop. One that is blocked on a device can take longer; then
/// the pod is thawed.
const FREEZE_TIMEOUT: Duration = Duration::from_millis(20);
const FREEZE_POLL_INTERVAL: Duration = Duration::from_micros(100);
/// Maximum number of threads whose state is read before a freeze. Each takes one file.
const THREADS_MAX: usize = 1000;
/// Bytes that are paged out per step. A thaw can cancel the page-out between steps.
const STEP_MAX: u64 = 64 * MIB;
const STEP_MIN: u64 = 4 * MIB;
/// Divisor for the share of the node's swap space that stays free: one tenth.
const SWAP_RESERVE_DIVISOR: u64 = 10;

/// The cgroups of one pod's containers.
pub struct Containers {
    /// Directory of the pod's cgroup.
    pod: PathBuf,
    /// Directories of the containers' cgroups.
    cgroups: Vec<PathBuf>,
}

impl Containers {
    /// Finds the cgroups of these container IDs below the pod's cgroup.
    ///
    /// # Errors
    /// Fails if `pod` cannot be read, `ids` is empty, or a container has no cgroup.
    pub fn find(pod: &Path, ids: &[Arc<str>]) -> io::Result<Self> {
        let mut cgroups = Vec::new();
        for entry in fs::read_dir(pod)? {
            let entry = entry?;
            let name = entry.file_name().into_string().unwrap_or_default();
            if ids.iter().any(|id| is_container(&name, id)) {
                cgroups.push(entry.path());
            }
        }

        if ids.is_empty() || cgroups.len() != ids.len() {
            return Err(io::Error::other(format!(
                "{} of {} containers have a cgroup",
                cgroups.len(),
                ids.len()
            )));
        }

        Ok(Self {
            pod: pod.to_owned(),
            cgroups,
        })
    }

    /// Freezes all processes, and returns whether all of them stopped in time.
    ///
    /// # Errors
    /// Fails if `cgroup.freeze` cannot be written.
    #[expect(
        clippy::disallowed_methods,
        reason = "on the freezer's own thread, for a moment"
    )]
    pub fn freeze(&self) -> io::Result<bool> {
        for cgroup in &self.cgroups {
            fs::write(cgroup.join(FREEZE), "1")?;
        }

        let deadline = clock::now() + FREEZE_TIMEOUT;
        loop {
            if self.cgroups.iter().all(|cgroup| is_frozen(cgroup)) {
                return Ok(true);
            }
            if clock::now() > deadline {
                return Ok(false);
            }
            std::thread::sleep(FREEZE_POLL_INTERVAL);
        }
    }

    /// Thaws all containers that still exist.
    ///
    /// # Errors
    /// Returns the first failure to write `cgroup.freeze`, after attempting every container.
    pub fn thaw(&self) -> io::Result<()> {
        let mut result = Ok(());
        for cgroup in &self.cgroups {
            result = result.and(thaw(cgroup));
        }
        result
    }

    /// CPU time of all processes so far.
    pub(super) fn cpu_time(&self) -> io::Result<Duration> {
        let text = fs::read_to_string(self.pod.join("cpu.stat"))?;
        number_after(&text, "usage_usec ")
            .map(Duration::from_micros)
            .ok_or_else(|| io::Error::other("cpu.stat has no usage_usec"))
    }

    /// Returns the pod's working set as the kubelet defines it: memory usage without inactive file
    /// pages. In bytes, and rounded up to MiB, so that it rarely changes.
    pub(super) fn working_set(&self) -> Option<u64> {
        if let Some(bytes) = working_set(&self.pod.join("memory.current"), "inactive_file ") {
            return Some(bytes);
        }

        let usage_file = memory_file_v1(&self.pod, "memory.usage_in_bytes")?;
        working_set(&usage_file, "total_inactive_file ")
    }

    /// Returns the first process of each container that is visible in this PID namespace.
    pub(super) fn first_processes(&self) -> Vec<u32> {
        self.cgroups
            .iter()
            .filter_map(|cgroup| processes_below(cgroup).into_iter().find(|pid| *pid > 0))
            .collect()
    }

    /// All processes of the containers.
    pub(super) fn processes(&self) -> Vec<u32> {
        self.cgroups
            .iter()
            .flat_map(|cgroup| processes_below(cgroup))
            .collect()
    }

    /// Returns whether a thread is running, waits for a CPU, or is in uninterruptible sleep, such
    /// as for a page in swap.
    pub(super) fn has_busy_thread(&self, procfs: &Path) -> bool {
        self.cgroups
            .iter()
            .flat_map(|cgroup| ids_below(cgroup, "cgroup.threads"))
            .take(THREADS_MAX)
            .filter_map(|tid| stat_after_name(procfs, tid))
            .any(|stat| stat.starts_with(['R', 'D']))
    }

    /// Returns whether the runtime runs a command in one of the containers, or `None` if the pod
    /// has more than `count_max` processes.
    pub(super) fn has_exec_command(&self, procfs: &Path, count_max: usize) -> Option<bool> {
        let listed = crate::cgroups::list_processes(&self.pod, procfs, count_max)?;

        // Native sidecars and debug containers are not frozen, so their commands do not hang.
        let own = self.processes();
        let commands = crate::probes::commands(&listed);
        Some(commands.iter().any(|command| own.contains(&command.id)))
    }

    /// Pages out the memory of the frozen containers until `end` is set. Returns whether all
    /// reclaimable memory was paged out.
    ///
    /// # Errors
    /// Fails if the memory controller's files are missing or cannot be read or written.
    pub fn page_out(&self, procfs: &Path, end: &AtomicBool) -> io::Result<bool> {
        let mut is_complete = true;
        for cgroup in &self.cgroups {
            let is_paged_out = page_out(cgroup, procfs, end)?;
            is_complete = is_complete && is_paged_out;
        }
        Ok(is_complete)
    }
}

/// Lists a directory, which is taken to be empty if it has been removed.
fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// Returns the number on the line of `text` that starts with `key`.
fn number_after(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}

fn working_set(usage_file: &Path, inactive_key: &str) -> Option<u64> {
    let stat = fs::read_to_string(usage_file.with_file_name("memory.stat")).ok()?;
    let inactive = number_after(&stat, inactive_key)?;
    let usage: u64 = fs::read_to_string(usage_file).ok()?.trim().parse().ok()?;
    usage.saturating_sub(inactive).checked_next_multiple_of(MIB)
}

/// Thaws the containers of all pods below `root`, and returns their number. Also resets their swap
/// limit to zero, since an interrupted page-out may have raised it.
pub(super) fn thaw_all(root: &Path) -> io::Result<usize> {
    let mut thawed = 0;
    for pod in crate::cgroups::find(root)?.pods.values() {
        for cgroup in entries(&pod.path) {
            let should_be_frozen =
                fs::read_to_string(cgroup.join(FREEZE)).is_ok_and(|text| text.trim() == "1");
            if should_be_frozen {
                reset_swap_limit(&cgroup);
                thaw(&cgroup)?;
                thawed += 1;
            }
        }
    }
    Ok(thawed)
}

fn thaw(cgroup: &Path) -> io::Result<()> {
    match fs::write(cgroup.join(FREEZE), "0") {
        // A container that has been removed needs no thaw.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(()),
        result => result,
    }
}

fn reset_swap_limit(cgroup: &Path) {
    for limit in swap_limits(cgroup) {
        let is_raised = fs::read_to_string(&limit).is_ok_and(|text| text.trim() == "max");
        if is_raised && let Err(error) = fs::write(&limit, "0") {
            tracing::warn!(
                %error,
                cgroup = %cgroup.display(),
                "failed to reset a container's swap limit"
            );
        }
    }
}

fn is_frozen(cgroup: &Path) -> bool {
    fs::read_to_string(cgroup.join("cgroup.events"))
        .is_ok_and(|text| text.lines().any(|line| line == "frozen 1"))
}

/// Matches a container's cgroup name: its ID, or `cri-containerd-<id>.scope` and similar with
/// systemd. Excludes the cgroup of CRI-O's monitor, which must keep running.
fn is_container(name: &str, id: &str) -> bool {
    let plain = name.strip_suffix(".scope").unwrap_or(name);
    match plain.strip_suffix(id) {
        Some("") => true,
        Some(runtime) => runtime.ends_with('-') && !crate::cgroups::is_runtime_monitor(runtime),
        None => false,
    }
}

fn processes_below(cgroup: &Path) -> Vec<u32> {
    ids_below(cgroup, "cgroup.procs")
}

/// Returns the PIDs or TIDs in `file` of a cgroup, or of its children, where some runtimes put the
/// processes.
fn ids_below(cgroup: &Path, file: &str) -> Vec<u32> {
    let text = fs::read_to_string(cgroup.join(file)).unwrap_or_default();
    if !text.is_empty() {
        return text.lines().filter_map(|line| line.parse().ok()).collect();
    }

    entries(cgroup)
        .filter(|path| path.is_dir())
        .flat_map(|path| ids_below(&path, file))
        .collect()
}

/// Returns the fields `STATE PPID …` of a thread's `stat` file.
fn stat_after_name(procfs: &Path, tid: u32) -> Option<String> {
    // The file of the whole process would sum up the counters of all its threads.
    let bytes = fs::read(procfs.join(format!("{tid}/task/{tid}/stat"))).ok()?;

    // The format is `TID (NAME) STATE PPID …`, and the name may contain anything.
    let text = String::from_utf8_lossy(&bytes);
    let (_, after_name) = text.rsplit_once(") ")?;
    Some(after_name.to_owned())
}

/// Returns whether a process has a pending stop signal, which it can handle only after a thaw.
pub(super) fn has_pending_stop_signal(procfs: &Path, pid: u32) -> bool {
    /// Mask of common stop signals: SIGINT, SIGQUIT, SIGTERM, SIGWINCH and systemd's SIGRTMIN+3.
    const STOP_SIGNALS: u64 = 1 << 1 | 1 << 2 | 1 << 14 | 1 << 27 | 1 << 36;

    // The name of a process need not be UTF-8.
    let bytes = fs::read(procfs.join(format!("{pid}/status"))).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let sets = text.lines().filter_map(|line| {
        line.strip_prefix("ShdPnd:")
            .or_else(|| line.strip_prefix("SigPnd:"))
    });
    sets.filter_map(|set| u64::from_str_radix(set.trim(), 16).ok())
        .any(|set| set & STOP_SIGNALS != 0)
}

fn page_out(cgroup: &Path, procfs: &Path, end: &AtomicBool) -> io::Result<bool> {
    let reclaim = cgroup.join("memory.reclaim");
    if !reclaim.try_exists()? {
        return page_out_v1(cgroup);
    }

    // The kubelet usually allows containers no swap. Pages stay swapped out after the limit is
    // restored.
    let files = swap_limits(cgroup);
    let former_limits = files
        .iter()
        .map(fs::read_to_string)
        .collect::<io::Result<Vec<_>>>()?;

    let result = files
        .iter()
        .try_for_each(|file| fs::write(file, "max"))
        .and_then(|()| reclaim_all(&reclaim, procfs, end));

    for (file, limit) in files.iter().zip(former_limits) {
        fs::write(file, limit.trim())?;
    }
    result
}

/// Returns the `memory.swap.max` files of a container's cgroup and of its children.
fn swap_limits(cgroup: &Path) -> Vec<PathBuf> {
    std::iter::once(cgroup.to_owned())
        .chain(entries(cgroup))
        .map(|dir| dir.join("memory.swap.max"))
        .filter(|limit| limit.is_file())
        .collect()
}

fn reclaim_all(reclaim: &Path, procfs: &Path, end: &AtomicBool) -> io::Result<bool> {
    // Reclaim anonymous memory only (Linux 6.16 and later): evicted binaries would have to be read
    // again.
    let mut option = " swappiness=max";
    let mut step = STEP_MAX;

    while step >= STEP_MIN {
        if end.load(Ordering::Relaxed) || !has_swap_space(procfs)? {
            return Ok(false);
        }
        match fs::write(reclaim, format!("{step}{option}")) {
            Ok(()) => {}
            // Less than a step was reclaimable.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => step /= 2,
            // An older kernel, which does not know the option.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput && !option.is_empty() => {
                option = ""
            }
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Pages out all memory at once, on hybrid nodes whose memory controller is in cgroup v1.
fn page_out_v1(cgroup: &Path) -> io::Result<bool> {
    let file = memory_file_v1(cgroup, "memory.force_empty").ok_or_else(|| {
        io::Error::other("the kernel has neither memory.reclaim nor memory.force_empty for it")
    })?;
    fs::write(file, "0")?;
    Ok(true)
}

/// Finds a file of the cgroup v1 memory controller for a cgroup v2 directory.
fn memory_file_v1(cgroup: &Path, name: &str) -> Option<PathBuf> {
    // The v1 controllers are mounted beside the root of the v2 hierarchy. That can be any ancestor,
    // since the root of a nested node looks like every other cgroup.
    cgroup.ancestors().find_map(|root| {
        let relative = cgroup.strip_prefix(root).ok()?;
        let file = root.parent()?.join("memory").join(relative).join(name);
        file.is_file().then_some(file)
    })
}

/// Returns whether the node has free swap space above the reserve.
pub(super) fn has_swap_space(procfs: &Path) -> io::Result<bool> {
    let text = fs::read_to_string(procfs.join("meminfo"))?;
    let total = number_after(&text, "SwapTotal:").unwrap_or(0);
    let free = number_after(&text, "SwapFree:").unwrap_or(0);
    Ok(free > total / SWAP_RESERVE_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_have_the_names_of_their_runtimes() {
        for (name, expected) in [
            ("abc", true),
            ("cri-containerd-abc.scope", true),
            ("crio-abc.scope", true),
            ("crio-conmon-abc.scope", false),
            ("cri-containerd-xabc.scope", false),
            ("ab", false),
        ] {
            assert_eq!(is_container(name, "abc"), expected, "{name}");
        }
    }

    fn write(dir: &Path, file: &str, text: &str) {
        let path = dir.join(file);
        fs::create_dir_all(path.parent().expect("in a directory")).expect("a directory");
        fs::write(path, text).expect("written");
    }

    #[test]
    fn commands_of_the_runtime_are_noticed() {
        let dir = tempfile::tempdir().expect("a directory");
        let pod = dir.path().join("pod");
        let procfs = dir.path().join("proc");
        write(&pod, "sandbox/cgroup.procs", "10\n");
        write(&pod, "main/cgroup.procs", "20\n21\n22\n");
        write(&pod, "side/cgroup.procs", "30\n");
        // 21 is a child, and 22 an orphan. 23 is in no cgroup yet.
        for (pid, parent) in [(10, 5), (20, 5), (21, 20), (22, 10), (23, 6), (30, 5)] {
            let stat = format!("{pid} (a ) b) S {parent}{}", " 0".repeat(29));
            write(&procfs, &format!("{pid}/stat"), &stat);
        }

        let containers = Containers::find(&pod, &["main".into(), "side".into()]).expect("found");
        assert_eq!(containers.has_exec_command(&procfs, 5), Some(false));
        assert_eq!(containers.has_exec_command(&procfs, 4), None);

        write(&pod, "main/cgroup.procs", "20\n21\n22\n23\n");
        assert_eq!(containers.has_exec_command(&procfs, 9), Some(true));

        // CRI-O's monitors may be in the pod.
        write(&pod, "crio-conmon-main.scope/cgroup.procs", "5\n6\n");
        assert_eq!(containers.has_exec_command(&procfs, 9), Some(true));

        let others = Containers::find(&pod, &["side".into()]).expect("found");
        assert_eq!(others.has_exec_command(&procfs, 9), Some(false));
    }

    #[test]
    fn a_thread_that_waits_for_a_cpu_or_a_page_is_busy() {
        let dir = tempfile::tempdir().expect("a directory");
        let pod = dir.path().join("pod");
        let procfs = dir.path().join("proc");
        // 22 has exited.
        write(&pod, "main/container/cgroup.threads", "20\n22\n21\n");
        write(&procfs, "20/task/20/stat", "20 (a) R b) S 5 1 1");
        let containers = Containers::find(&pod, &["main".into()]).expect("found");

        for (state, expected) in [('S', false), ('Z', false), ('R', true), ('D', true)] {
            write(&procfs, "21/task/21/stat", &format!("21 (a) {state} 5 1 1"));
            assert_eq!(containers.has_busy_thread(&procfs), expected, "{state}");
        }
    }

    #[test]
    fn the_working_set_excludes_inactive_file_pages() {
        let dir = tempfile::tempdir().expect("a directory");
        let containers = Containers {
            pod: dir.path().to_owned(),
            cgroups: Vec::new(),
        };
        assert_eq!(containers.working_set(), None);

        fs::write(dir.path().join("memory.current"), "9000000\n").expect("written");
        fs::write(
            dir.path().join("memory.stat"),
            "anon 1\ninactive_file 6000000\nactive_file 2\n",
        )
        .expect("written");
        assert_eq!(containers.working_set(), Some(3 << 20));
    }

    #[test]
    fn finds_the_v1_memory_controller_of_a_nested_node() {
        let dir = tempfile::tempdir().expect("a directory");
        for cgroup in ["unified", "unified/kubepods", "unified/kubepods/pod1"] {
            write(dir.path(), &format!("{cgroup}/cgroup.type"), "domain\n");
        }
        let file = "memory/kubepods/pod1/memory.force_empty";
        write(dir.path(), file, "");

        let pod = dir.path().join("unified/kubepods/pod1");
        let found = memory_file_v1(&pod, "memory.force_empty");
        assert_eq!(found, Some(dir.path().join(file)));
    }

    #[test]
    fn pending_signals_are_seen() {
        let procfs = tempfile::tempdir().expect("a directory");
        fs::create_dir(procfs.path().join("7")).expect("a directory");

        for (pending, expected) in [
            ("0000000000004000", true),
            ("0000000000000004", true),
            ("0000000000010000", false),
        ] {
            let text = format!("Name:\tjava\nSigPnd:\t0000000000000000\nShdPnd:\t{pending}\n");
            fs::write(procfs.path().join("7/status"), text).expect("written");
            assert_eq!(has_pending_stop_signal(procfs.path(), 7), expected);
        }
        assert!(!has_pending_stop_signal(procfs.path(), 8));
    }

    #[test]
    fn pending_signals_are_seen_in_a_process_whose_name_is_cut_within_a_character() {
        let procfs = tempfile::tempdir().expect("a directory");
        fs::create_dir(procfs.path().join("7")).expect("a directory");
        let status = b"Name:\tcommandes-du-m\xc3\nShdPnd:\t0000000000004000\n";
        fs::write(procfs.path().join("7/status"), status).expect("written");

        assert!(has_pending_stop_signal(procfs.path(), 7));
    }

    #[test]
    fn some_swap_space_stays_free() {
        let procfs = tempfile::tempdir().expect("a directory");
        for (total, free, expected) in [(0, 0, false), (1000, 101, true), (1000, 100, false)] {
            let text = format!("MemTotal: 9 kB\nSwapTotal:   {total} kB\nSwapFree:    {free} kB\n");
            fs::write(procfs.path().join("meminfo"), text).expect("written");
            assert_eq!(
                has_swap_space(procfs.path()).expect("readable"),
                expected,
                "{free} of {total}"
            );
        }
    }
}
