//! Handles termination signals.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A listener for SIGTERM (Kubernetes) and SIGINT (Ctrl-C).
pub struct Termination {
    terminate: Signal,
    interrupt: Signal,
}

impl Termination {
    /// Replaces the default action of both signals. Needs a runtime with I/O.
    ///
    /// # Errors
    ///
    /// Fails if a signal handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next signal and returns its name.
    pub async fn wait(&mut self) -> &'static str {
        tokio::select! {
            biased; // either ends the process: the order only decides which name is logged
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}
