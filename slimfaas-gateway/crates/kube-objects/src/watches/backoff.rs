//! The pauses between the attempts of a failing watch.
//!
//! The backoff of `kube` restarts with any event, and each attempt to list begins with one. So it
//! never grows while a list fails.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use futures::stream;
use futures::stream::{BoxStream, Stream, StreamExt};
use kube::runtime::watcher;
use slimfaas_model::time::backoff::Backoff;
use slimfaas_platform::clock;

use crate::client::NOT_FOUND;

const DELAY_MIN: Duration = Duration::from_secs(1);

/// Longest delay of a list that something may be waiting for.
const AWAITED_DELAY_MAX: Duration = Duration::from_secs(4);

/// Longest delay, and the time without a failure after which the backoff restarts. No event can
/// restart it: a resumed watch may report none, and a list may succeed while each watch fails.
const DELAY_MAX: Duration = Duration::from_secs(30);

/// The importance of the permission to list a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListPermission {
    /// Readiness, or a namespace that is joining, may be waiting for it.
    Required,
    /// Nothing waits for it, so it may be missing for good, and so may the kind.
    Optional,
}

/// Pauses the events of a watcher after each error, for longer while it keeps failing.
pub fn with_backoff<T: Send + 'static>(
    events: impl Stream<Item = watcher::Result<T>> + Send + 'static,
    permission: ListPermission,
) -> BoxStream<'static, watcher::Result<T>> {
    let watch = PausedWatch {
        events: events.boxed(),
        permission,
        backoff: Backoff::new(DELAY_MIN, DELAY_MAX),
        resumes_at: clock::now(),
    };

    stream::unfold(watch, |mut watch| async move {
        let event = watch.next().await?;
        Some((event, watch))
    })
    .boxed()
}

struct PausedWatch<T> {
    events: BoxStream<'static, watcher::Result<T>>,
    permission: ListPermission,
    backoff: Backoff,
    /// The end of the last pause.
    resumes_at: clock::Instant,
}

impl<T> PausedWatch<T> {
    async fn next(&mut self) -> Option<watcher::Result<T>> {
        if clock::now() < self.resumes_at {
            tokio::time::sleep_until(self.resumes_at).await;
        }

        let event = self.events.next().await?;
        if let Err(error) = &event {
            self.pause_after(error);
        }
        Some(event)
    }

    fn pause_after(&mut self, error: &watcher::Error) {
        let now = clock::now();
        let mut delay = self.backoff.after_run(now - self.resumes_at);

        let is_awaited = self.permission == ListPermission::Required || !is_unavailable(error);
        if is_awaited {
            delay = delay.min(AWAITED_DELAY_MAX);
        }
        self.resumes_at = now + with_jitter(delay);
    }
}

fn is_unavailable(error: &watcher::Error) -> bool {
    let is_denied = matches!(
        error,
        watcher::Error::InitialListFailed(kube::Error::Api(status)) if status.is_forbidden()
    );
    is_denied || is_unknown_kind(error)
}

/// Returns whether a list has failed because its CustomResourceDefinition is not installed.
pub fn is_unknown_kind(error: &watcher::Error) -> bool {
    matches!(
        error,
        watcher::Error::InitialListFailed(kube::Error::Api(status)) if status.code == NOT_FOUND
    )
}

/// Shortens a delay by up to a quarter, so that watches that fail together do not retry together.
fn with_jitter(delay: Duration) -> Duration {
    let [random, ..] = RandomState::new().hash_one(delay).to_le_bytes();
    delay.saturating_sub(delay / 4 * u32::from(random) / u32::from(u8::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::decoded;

    fn failed_list(code: u16, reason: &str) -> watcher::Result<()> {
        let status = serde_json::json!({"code": code, "reason": reason});
        let error = kube::Error::Api(Box::new(decoded(&status)));
        Err(watcher::Error::InitialListFailed(error))
    }

    /// Returns the time until the next event.
    async fn pause(events: &mut BoxStream<'static, watcher::Result<()>>) -> Duration {
        let start = clock::now();
        assert!(events.next().await.is_some());
        clock::now() - start
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_list_backs_off_until_an_attempt_lasts() {
        for (permission, code, reason, longest) in [
            (ListPermission::Optional, 403, "Forbidden", DELAY_MAX),
            (ListPermission::Optional, 404, "NotFound", DELAY_MAX),
            (
                ListPermission::Optional,
                500,
                "InternalError",
                AWAITED_DELAY_MAX,
            ),
            (
                ListPermission::Required,
                403,
                "Forbidden",
                AWAITED_DELAY_MAX,
            ),
        ] {
            // Each attempt begins with an event, as that of a watcher does.
            let attempts = stream::repeat_with(move || [Ok(()), failed_list(code, reason)]);
            let mut events = with_backoff(attempts.flat_map(stream::iter), permission);
            for _ in 0..20 {
                pause(&mut events).await;
            }

            let delay = pause(&mut events).await;
            assert!(
                (longest / 2..longest + DELAY_MIN).contains(&delay),
                "{delay:?}"
            );

            tokio::time::sleep(DELAY_MAX).await;
            assert_eq!(pause(&mut events).await, Duration::ZERO);
            assert!(pause(&mut events).await < 2 * DELAY_MIN);
        }
    }
}
