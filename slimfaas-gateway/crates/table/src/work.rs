//! How much work a function did in its slots, for scaling by demand.

use std::sync::atomic::{AtomicU64, Ordering};

use slimfaas_model::stats::Work;
use slimfaas_runtime::clock::{self, Tick};

/// More milliseconds than all slots are ever busy; 2¹⁸ calls may be in flight.
const CALL: u64 = 1 << 46;

/// Two additions for each call.
#[derive(Default)]
pub struct WorkCounter {
    ended: AtomicU64,
    /// `CALL` less the begin of each call in flight, plus the milliseconds of those that ended. So one load tells how many
    /// are in flight and for how long they have been.
    sum: AtomicU64,
}

impl WorkCounter {
    /// A call takes a slot.
    pub fn begin(&self) {
        self.sum.fetch_add(CALL - Tick::of(clock::now()).0, Ordering::SeqCst);
    }

    /// A call releases its slot.
    pub fn end(&self) {
        self.sum.fetch_sub(CALL - Tick::of(clock::now()).0, Ordering::SeqCst);
        self.ended.fetch_add(1, Ordering::Relaxed);
    }

    pub fn read(&self) -> Work {
        let sum = self.sum.load(Ordering::SeqCst);
        // Read later than by any call that `sum` contains, so that no call has a negative duration.
        let now = Tick::of(clock::now());
        Work { ended: self.ended.load(Ordering::Relaxed), busy_millis: sum % (CALL - now.0) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn counts_calls_in_flight_with_their_time_so_far() {
        let counter = WorkCounter::default();
        let pass = |millis| tokio::time::advance(Duration::from_millis(millis));
        let work = |ended, busy_millis| Work { ended, busy_millis };
        assert_eq!(counter.read(), work(0, 0));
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
        let serve = || {
            for _ in 0..20_000 {
                counter.begin();
                counter.end();
            }
        };
        std::thread::scope(|scope| {
            let servers = [scope.spawn(serve), scope.spawn(serve)];
            while !servers.iter().all(|server| server.is_finished()) {
                let busy = u128::from(counter.read().busy_millis);
                // Two slots, each of which may be a millisecond off.
                assert!(busy <= 2 * (clock::now().duration_since(began).as_millis() + 1) + 2, "{busy}");
            }
        });
        assert_eq!(counter.read().ended, 40_000);
    }
}
