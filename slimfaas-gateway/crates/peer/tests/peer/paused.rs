//! Real sockets under a paused clock, for tests that must not depend on the speed of the machine.

use std::time::Duration;

/// Real time after which a test under a paused clock fails.
const WATCHDOG: Duration = Duration::from_secs(180);

/// Runs `future` while the clock only moves by [`tokio::time::advance`], so that no timeout affects
/// its outcome.
pub(crate) async fn without_timers<T>(future: impl Future<Output = T>) -> T {
    tokio::time::pause();
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    // Tokio does not auto-advance a paused clock while a blocking task runs.
    let watchdog = tokio::task::spawn_blocking(move || ended.recv_timeout(WATCHDOG));
    let output = tokio::select! {
        biased;
        _ = watchdog => panic!("timed out under a paused clock"),
        output = future => output,
    };
    tokio::time::resume();
    output
}

/// Lets other tasks run until `done` returns true. Use it within [`without_timers`], which bounds
/// the wait.
pub(crate) async fn yield_until(mut done: impl FnMut() -> bool) {
    while !done() {
        tokio::task::yield_now().await;
    }
}
