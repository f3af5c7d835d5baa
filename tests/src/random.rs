//! Random numbers that a seed reproduces.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};

/// A seeded xorshift generator.
pub struct Random {
    pub seed: u64,
    state: u64,
}

impl Random {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
        }
    }

    /// Takes the seed from the environment variable `name`, or else from the current time.
    ///
    /// # Errors
    /// When the variable is not a number.
    pub fn from_environment(name: &str) -> Result<Self> {
        let seed = match std::env::var(name) {
            Ok(text) if !text.is_empty() => text
                .parse()
                .with_context(|| format!("{name} is a number"))?,
            _ => SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() % 1_000_000,
        };
        Ok(Self::new(seed))
    }

    /// Returns a number in `0..end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        usize::try_from(self.state >> 33).expect("31 bits") % end
    }

    pub fn millis(&mut self, from: usize, to: usize) -> Duration {
        Duration::from_millis((from + self.below(to - from)) as u64)
    }

    pub fn pick<'a>(&mut self, from: &[&'a str]) -> &'a str {
        from[self.below(from.len())]
    }
}
