//! Exponential backoff.

use std::time::Duration;

/// The delays between attempts: each is twice the last one, up to a maximum.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `first` and is capped at `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self {
            first,
            longest,
            next: first,
        }
    }

    /// Returns the current delay and doubles the next one.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(self.longest);
        delay
    }

    /// Returns the delay before a restart. A run that lasted at least the longest delay resets the
    /// backoff.
    pub fn after_run(&mut self, ran: Duration) -> Duration {
        if ran >= self.longest {
            self.reset();
        }
        self.next_delay()
    }

    /// Restarts from the first delay.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_up_to_the_longest_delay_until_a_stable_run() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
        let ran = [0, 0, 29, 0, 0, 0, 0, 30, 0].map(Duration::from_secs);
        let delays = ran.map(|ran| backoff.after_run(ran).as_secs());
        assert_eq!(delays, [1, 2, 4, 8, 16, 30, 30, 1, 2]);
    }
}
