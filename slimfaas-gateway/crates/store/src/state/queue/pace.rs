//! A limit on the rate at which attempts start: the generic cell rate algorithm (ITU-T I.371).

use slimfaas_model::codec::record;

/// Timers and commits take milliseconds, so a high rate is reached only if the starts of this many
/// microseconds may happen at once.
const BURST_US: u64 = 50_000;

const US_PER_MS: u64 = 1000;

record! {
    /// The minimum spacing of attempts. The default value limits nothing.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Pace {
        /// Microseconds from the start of one attempt to that of the next.
        pub interval_us: u64,
        /// Earliest start of the next attempt, in microseconds of log time.
        next_start_us: u64,
    }
}

impl Pace {
    /// Returns the earliest start of the next attempt, in milliseconds of log time.
    pub(super) fn next_start_ms(&self) -> u64 {
        self.next_start_us.div_ceil(US_PER_MS)
    }

    pub(super) fn record_start(&mut self, now_ms: u64) {
        if self.interval_us == 0 {
            return;
        }

        let credit_us = BURST_US.saturating_sub(self.interval_us);
        let counted_from_us = now_ms.saturating_mul(US_PER_MS).saturating_sub(credit_us);
        let start_us = self.next_start_us.max(counted_from_us);
        self.next_start_us = start_us.saturating_add(self.interval_us);
    }

    /// Replaces the interval, also for the wait that is under way.
    pub(super) fn set_interval(&mut self, interval_us: u64) {
        let last_start_us = self.next_start_us.saturating_sub(self.interval_us);
        self.next_start_us = last_start_us.saturating_add(interval_us);
        self.interval_us = interval_us;
    }
}
