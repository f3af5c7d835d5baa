//! Waits for a state by polling. Most tests need only [`eventually`] and [`wait_until`].

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

/// Default pause after the first polls.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Pause that long waits back off to, which leaves the CPU to other tests.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Calls `poll` until it returns a value or an error, or `timeout` has elapsed. `what` names the
/// awaited state.
pub fn eventually<T>(
    what: &str,
    timeout: Duration,
    poll: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    Wait::new(what, timeout).for_value(poll)
}

/// Like [`eventually`], for a condition without a value.
pub fn wait_until(
    what: &str,
    timeout: Duration,
    condition: impl FnMut() -> Result<bool>,
) -> Result<()> {
    Wait::new(what, timeout).until(condition)
}

/// The settings of one wait.
#[must_use]
pub struct Wait<'a> {
    what: &'a str,
    timeout: Duration,
    pauses: RangeInclusive<Duration>,
    on_error: OnError,
}

#[derive(PartialEq, Eq)]
enum OnError {
    Fail,
    Retry,
}

impl<'a> Wait<'a> {
    /// `what` names the awaited state in the error of a timeout.
    pub fn new(what: &'a str, timeout: Duration) -> Self {
        Self {
            what,
            timeout,
            pauses: PAUSE_MIN..=PAUSE_MAX,
            on_error: OnError::Fail,
        }
    }

    /// Sets the bounds of the pause between two polls. Within them, expensive polls are repeated
    /// less often.
    pub fn pausing(self, pauses: RangeInclusive<Duration>) -> Self {
        Self { pauses, ..self }
    }

    /// Polls again after an error. A timeout reports the error of the last poll.
    pub fn retrying_errors(self) -> Self {
        Self {
            on_error: OnError::Retry,
            ..self
        }
    }

    /// Calls `condition` until it holds.
    pub fn until(self, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
        self.for_value(|| Ok(condition()?.then_some(())))
    }

    /// Calls `poll` until it returns a value.
    pub fn for_value<T>(self, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        let start = Instant::now();
        loop {
            let poll_start = Instant::now();
            let error = match poll() {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => None,
                Err(error) if self.on_error == OnError::Retry => Some(error),
                Err(error) => return Err(error),
            };
            self.pause(start.elapsed(), poll_start.elapsed(), error)?;
        }
    }

    /// Sleeps until the next poll, or fails if the timeout has elapsed.
    fn pause(
        &self,
        waited: Duration,
        poll_time: Duration,
        error: Option<anyhow::Error>,
    ) -> Result<()> {
        let cause = error
            .map(|error| format!(": {error:#}"))
            .unwrap_or_default();
        ensure!(
            waited <= self.timeout,
            "timed out after {} s waiting for: {}{cause}",
            self.timeout.as_secs(),
            self.what
        );

        let backoff = (waited / 10).min(PAUSE_MAX);
        let pause = backoff.max(poll_time * 10);
        std::thread::sleep(pause.clamp(*self.pauses.start(), *self.pauses.end()));
        Ok(())
    }
}
