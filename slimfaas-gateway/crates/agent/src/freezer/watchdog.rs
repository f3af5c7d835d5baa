//! Thaws all pods when the agent exits, even if it crashes.
//!
//! The agent and its watchdog are two containers of a pod. Each holds the lock of a file for as
//! long as it lives, and the kernel releases it. The watchdog waits for the agent's lock; the agent
//! checks whether the watchdog's is held.

use std::fs::File;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use rustix::fs::FlockOperation;

use super::containers;

const AGENT: &str = "agent.lock";
const WATCHDOG: &str = "watchdog.lock";

/// Poll interval while no agent is running. An agent that exited before this watchdog started may
/// have frozen containers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Acquires the agent's lock, which is held while the file is open. The watchdog holds it only
/// briefly.
pub(super) fn lock_as_agent(dir: &Path) -> io::Result<File> {
    lock(&dir.join(AGENT), FlockOperation::LockExclusive)
}

pub(super) fn is_running(dir: &Path) -> bool {
    let free = lock(
        &dir.join(WATCHDOG),
        FlockOperation::NonBlockingLockExclusive,
    );
    free.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Runs the watchdog until the process is killed. `dir` is shared with the agent, and `root` is the
/// root of the cgroup v2 hierarchy.
///
/// # Errors
/// Fails if the lock files in `dir` cannot be created or locked.
#[expect(clippy::disallowed_methods, reason = "the process does nothing else")]
pub fn watch(dir: &Path, root: &Path) -> io::Result<()> {
    let _watchdog_lock = lock(&dir.join(WATCHDOG), FlockOperation::LockExclusive)?;

    loop {
        // Blocks for as long as an agent is running.
        let agent_lock = lock_as_agent(dir)?;
        match containers::thaw_all(root) {
            Ok(0) => {}
            Ok(containers) => tracing::warn!(
                containers,
                "thawed frozen containers because no agent is running"
            ),
            Err(error) => tracing::error!(%error, "failed to thaw containers; will retry"),
        }

        drop(agent_lock);
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn lock(path: &Path, operation: FlockOperation) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }

    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    rustix::fs::flock(&file, operation)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_shows_whether_the_watchdog_is_running() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(!is_running(dir.path()));

        let watchdog =
            lock(&dir.path().join(WATCHDOG), FlockOperation::LockExclusive).expect("free");
        assert!(is_running(dir.path()));

        drop(watchdog);
        assert!(!is_running(dir.path()));
    }
}
