//! Measures the load of a function, for scaling by demand.

use std::sync::atomic::{AtomicU64, Ordering};

use slimfaas_model::stats::Work;
use slimfaas_platform::clock::{self, Tick};

/// Weight of one in-flight call in the packed sum. It exceeds any total of busy milliseconds, and
/// allows 2¹⁸ calls.
const CALL: u64 = 1 << 46;

/// A lock-free counter of completed calls and their busy time.
#[derive(Default)]
pub struct WorkCounter {
    ended: AtomicU64,
    /// Sum of `CALL - start` over in-flight calls, plus the milliseconds of completed calls. One
    /// atomic load thus yields both the number of in-flight calls and their duration.
    sum: AtomicU64,
}

impl WorkCounter {
    /// Records that a call acquired a slot.
    pub fn begin(&self) {
        self.sum
            .fetch_add(CALL - Tick::of(clock::now()).0, Ordering::SeqCst);
    }

    /// Records that a call released its slot.
    pub fn end(&self) {
        self.sum
            .fetch_sub(CALL - Tick::of(clock::now()).0, Ordering::SeqCst);
        self.ended.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the totals, including the elapsed time of in-flight calls.
    pub fn read(&self) -> Work {
        let sum = self.sum.load(Ordering::SeqCst);
        // Read later than by any call that `sum` contains, so that no call has a negative duration.
        let now = Tick::of(clock::now());
        Work {
            ended: self.ended.load(Ordering::Relaxed),
            busy_millis: sum % (CALL - now.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    async fn pass(millis: u64) {
        tokio::time::advance(Duration::from_millis(millis)).await;
    }

    fn work(ended: u64, busy_millis: u64) -> Work {
        Work { ended, busy_millis }
    }

    fn serve(counter: &WorkCounter) {
        for _ in 0..20_000 {
            counter.begin();
            counter.end();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn counts_calls_in_flight_with_their_time_so_far() {
        let counter = WorkCounter::default();
        assert_eq!(counter.read(), work(0, 0));

        // Another test may have set the origin of ticks after this clock was paused.
        pass(3_600_000).await;
        counter.begin();
        pass(100).await;
        counter.begin();
        pass(50).await;
        assert_eq!(counter.read(), work(0, 200));

        counter.end();
        pass(10).await;
        assert_eq!(counter.read(), work(1, 210));

        counter.end();
        pass(1000).await;
        assert_eq!(counter.read(), work(2, 210));
    }

    #[test]
    fn readers_see_no_call_half_counted() {
        let counter = WorkCounter::default();
        let began = clock::now();

        std::thread::scope(|scope| {
            let servers = [
                scope.spawn(|| serve(&counter)),
                scope.spawn(|| serve(&counter)),
            ];
            while !servers.iter().all(|server| server.is_finished()) {
                let busy = u128::from(counter.read().busy_millis);
                let elapsed = clock::now().duration_since(began).as_millis() + 1;
                // Two slots, each of which may be a millisecond off.
                assert!(busy <= 2 * elapsed + 2, "{busy}");
            }
        });

        assert_eq!(counter.read().ended, 40_000);
    }
}
