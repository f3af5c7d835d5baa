//! Limits the writes of statuses, for each namespace and for all together.

use std::time::Duration;

use slimfaas_platform::clock::{self, Instant};
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// Average interval between the writes of a namespace that has used up its burst.
const WRITE_INTERVAL: Duration = Duration::from_secs(10);
/// Writes of a namespace that need not wait; enough to follow a few wakes and sleeps.
const WRITE_BURST: u32 = 30;
/// Maximum number of namespaces that write at once.
const CONCURRENCY: usize = 4;
/// Time for which a write keeps its permit afterwards, which limits the rate of all namespaces.
const WRITE_SPACING: Duration = Duration::from_millis(200);

/// The token bucket of one namespace. A turn may overdraw it, so that its writes are not outdated.
pub(super) struct WriteBucket {
    /// The time at which the namespace has its whole burst again.
    refilled_at: Instant,
}

impl WriteBucket {
    pub(super) fn full() -> Self {
        Self {
            refilled_at: clock::now(),
        }
    }

    /// Waits until the bucket is not overdrawn.
    pub(super) async fn ready(&self) {
        let debt = self.refilled_at.saturating_duration_since(clock::now());
        sleep(debt.saturating_sub(WRITE_INTERVAL * WRITE_BURST)).await;
    }
}

/// The permits that the namespaces get in the order of their writes.
pub(super) struct WritePermits(Semaphore);

impl WritePermits {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(CONCURRENCY))
    }

    /// Charges a `write` to a `bucket`, and sends it once it has a permit.
    pub(super) async fn send<T>(
        &self,
        bucket: &mut WriteBucket,
        write: impl Future<Output = T>,
    ) -> T {
        bucket.refilled_at = bucket.refilled_at.max(clock::now()) + WRITE_INTERVAL;

        let _permit = self.0.acquire().await;
        let result = write.await;
        sleep(WRITE_SPACING).await;
        result
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::timeout;

    use super::*;

    /// Returns the number of writes of a namespace whose status keeps changing for some `seconds`.
    async fn flood(permits: &WritePermits, bucket: &mut WriteBucket, seconds: u64) -> u32 {
        let mut writes = 0;
        let turns = async {
            for _ in 0..10_000 {
                permits.send(bucket, async { writes += 1 }).await;
                bucket.ready().await;
            }
        };
        let duration = Duration::from_millis(seconds * 1000 - 50);
        timeout(duration, turns).await.unwrap_err();
        writes
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_gets_a_burst_and_then_a_write_in_ten_seconds() {
        let permits = WritePermits::new();
        let mut bucket = WriteBucket::full();
        assert_eq!(flood(&permits, &mut bucket, 600).await, 30 + 60);

        // A quiet day saves up one burst, and no more.
        sleep(Duration::from_hours(24)).await;
        assert_eq!(flood(&permits, &mut bucket, 10).await, 30 + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn all_namespaces_share_twenty_writes_a_second_equally() {
        let permits = WritePermits::new();
        let mut buckets: Vec<_> = (0..100).map(|_| WriteBucket::full()).collect();

        let floods = buckets.iter_mut().map(|bucket| flood(&permits, bucket, 62));
        let writes = join_all(floods).await;

        // Each flood that ends releases its permit early, for one more write of the next.
        assert!(
            writes.iter().all(|count| (12..=14).contains(count)),
            "{writes:?}"
        );
    }
}
