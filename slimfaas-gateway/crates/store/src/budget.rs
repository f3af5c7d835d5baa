//! Divides the volume and the memory that the store is given.
//!
//! Pure. The shares are fixed, and their worst cases fit together, so staying within a volume does
//! not depend on measuring it in time:
//!
//! | share of the volume | content |
//! |---|---|
//! | 1/2 | the state: calls and small responses (1/8), doubled by partly filled pages, again by a snapshot |
//! | 1/4 | body files: those of calls and responses (3/16), and uploads |
//! | 1/8 | the log (1/16), doubled by partly filled pages |
//! | 1/16 | jobs, API documents, bodies of events and the history |
//! | 1/16 | the reserve, which stays free |

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Size in bytes of the smallest usable volume. Below it, a few log entries of the largest size
/// exceed the log's share.
pub const VOLUME_BYTES_MIN: u64 = 8 * MIB;

/// Maximum size of an encoded request with its body. Larger bodies are files: a log entry delays
/// all later ones, and a row of the state must fit a snapshot chunk, which the peer port limits to
/// 1 MiB.
pub(crate) const REQUEST_BYTES_MAX: usize = 256 << 10;

/// Limits of the store, all in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreBudget {
    /// Default limit of all queued requests.
    pub queue: u64,
    /// Default free space below which new requests are rejected.
    pub reserve: u64,
    /// Log that is retained for peers that are away. Requests that are still queued when their
    /// entry is purged are written a second time, to the state.
    pub log: u64,
    /// Log that is retained at most, while a peer catches up.
    pub log_max: u64,
    /// Target size of a log entry, which ends after the command that exceeds it.
    pub entry: usize,
    /// Page cache of the state.
    pub state_cache: usize,
    /// Most recent log entries in memory, to be applied and replicated.
    pub log_cache: usize,
    /// Requests that are being delivered, with their buffers. One function gets half.
    pub deliveries: u64,
}

impl StoreBudget {
    /// Limits for an unlimited volume and unlimited memory.
    pub fn largest() -> Self {
        Self::new(u64::MAX, None)
    }

    /// Derives the limits from the size of the volume and the memory limit of the process, of which
    /// the store takes about a fifth.
    pub fn new(volume: u64, memory: Option<u64>) -> Self {
        let memory = memory.unwrap_or(u64::MAX);
        Self {
            queue: (volume / 8).min(8 * GIB),
            reserve: (volume / 16).min(256 * MIB),
            // Two minutes at a thousand requests of 1 KiB per second.
            log: (volume / 32).min(128 * MIB),
            log_max: (volume / 16).clamp(MIB, 2 * GIB),
            entry: narrow((volume / 256).min(memory / 512).clamp(32 * KIB, MIB)),
            state_cache: narrow((memory / 20).clamp(MIB, 48 * MIB)),
            log_cache: narrow((memory / 48).clamp(MIB, 8 * MIB)),
            deliveries: (memory / 14).max(2 * MIB),
        }
    }

    /// Returns the bytes of log after which the state is synced, and so the most that a restart
    /// applies again.
    pub(crate) fn checkpoint(&self) -> u64 {
        (self.log / 4).min(self.log_cache as u64)
    }
}

fn narrow(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_fit_every_volume() {
        for volume in [VOLUME_BYTES_MIN, 10 * MIB, 512 * MIB, 2 * GIB, 1000 * GIB] {
            let budget = StoreBudget::new(volume, None);
            assert!(
                6 * budget.queue + budget.log_max + budget.reserve < volume,
                "{volume}"
            );
            // The leader waits for a follower at half of the maximum, and may have written one more
            // entry by then.
            let entry = (2 * budget.entry + REQUEST_BYTES_MAX) as u64;
            assert!(budget.log.max(entry) <= budget.log_max / 2, "{volume}");
        }
    }

    #[test]
    fn caches_entries_and_deliveries_take_a_fifth_of_the_memory() {
        for memory in [60 * MIB, 76 * MIB, 256 * MIB, 8 * GIB] {
            let budget = StoreBudget::new(u64::MAX, Some(memory));
            let raft = budget.state_cache + 2 * budget.log_cache + 16 * budget.entry;
            assert!(raft as u64 + budget.deliveries < memory / 5, "{memory}");
        }
    }
}
