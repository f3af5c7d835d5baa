//! Handles termination signals.

use std::io;
use std::task::Poll;

#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlC as Signal, ctrl_c};

/// The name of the signal that Ctrl-C sends.
const CTRL_C: &str = if cfg!(windows) { "Ctrl-C" } else { "SIGINT" };

/// A listener for SIGTERM (Kubernetes), SIGINT (Ctrl-C) and SIGHUP (a closed terminal).
pub struct Termination(Vec<(&'static str, Signal)>);

impl Termination {
    /// Replaces the default action of these signals. SIGHUP stays ignored under `nohup`. Needs a
    /// runtime with I/O.
    ///
    /// # Errors
    ///
    /// Fails if a signal handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        install_handlers().map(Self)
    }

    /// Waits for the next signal and returns its name.
    pub async fn wait(&mut self) -> &'static str {
        std::future::poll_fn(|context| {
            for (name, signal) in &mut self.0 {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(*name);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for the next Ctrl-C, and ignores the other signals.
    pub async fn wait_for_ctrl_c(&mut self) {
        while self.wait().await != CTRL_C {}
    }
}

#[cfg(windows)]
fn install_handlers() -> io::Result<Vec<(&'static str, Signal)>> {
    Ok(vec![(CTRL_C, ctrl_c()?)])
}

#[cfg(unix)]
fn install_handlers() -> io::Result<Vec<(&'static str, Signal)>> {
    let mut signals = vec![
        ("SIGTERM", signal(SignalKind::terminate())?),
        (CTRL_C, signal(SignalKind::interrupt())?),
    ];
    if !is_ignored(SignalKind::hangup()) {
        signals.push(("SIGHUP", signal(SignalKind::hangup())?));
    }
    Ok(signals)
}

#[cfg(unix)]
fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let Some(mask) = status.lines().find_map(|line| line.strip_prefix("SigIgn:")) else {
        return false;
    };

    // Signals are numbered from 1.
    let bit = 1 << (kind.as_raw_value() - 1);
    u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & bit != 0)
}
