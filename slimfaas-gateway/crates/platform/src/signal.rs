//! Handles termination signals.

use std::io;
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};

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
        let mut signals = vec![
            ("SIGTERM", signal(SignalKind::terminate())?),
            ("SIGINT", signal(SignalKind::interrupt())?),
        ];
        if !is_ignored(SignalKind::hangup()) {
            signals.push(("SIGHUP", signal(SignalKind::hangup())?));
        }
        Ok(Self(signals))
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
}

fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let Some(mask) = status.lines().find_map(|line| line.strip_prefix("SigIgn:")) else {
        return false;
    };

    // Signals are numbered from 1.
    let bit = 1 << (kind.as_raw_value() - 1);
    u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & bit != 0)
}
