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
        let hangup = Some(("SIGHUP", SignalKind::hangup())).filter(|(_, kind)| !is_ignored(*kind));
        let kinds = [
            ("SIGTERM", SignalKind::terminate()),
            ("SIGINT", SignalKind::interrupt()),
        ];
        let listen = |(name, kind)| Ok((name, signal(kind)?));
        kinds
            .into_iter()
            .chain(hangup)
            .map(listen)
            .collect::<io::Result<_>>()
            .map(Self)
    }

    /// Waits for the next signal and returns its name.
    pub async fn wait(&mut self) -> &'static str {
        std::future::poll_fn(|context| {
            let received = self
                .0
                .iter_mut()
                .find_map(|(name, it)| it.poll_recv(context).is_ready().then_some(*name));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (kind.as_raw_value() - 1) & 1 == 1)
}
