//! Divides the memory and the volume among the consumers outside the store.
//!
//! Pure. The program takes a fixed amount of memory and the store a fifth; the rest is divided into
//! 32 shares. Of the volume, the store leaves a sixteenth. `docs/operations/sizing.md` lists the
//! results.
//!
//! | consumer | shares of memory | part of the volume |
//! |---|---|---|
//! | connections, with their heads and read buffers | 16 | |
//! | buffered bodies and uploads, doubled by copies and by the uploads of peers | 6 | |
//! | wide HTTP/2 windows | 1 | |
//! | events in delivery | 7/4 | 1/32 |
//! | API documents: parsed (2) and merged (1) | 3 | 1/128 |
//! | jobs | 1 | 1/64 |
//! | telemetry that waits for the collector | 1/2 | |
//! | scaling triggers: samples, scrapes in flight and one evaluation, a third each | 9/4 | |
//! | the history, doubled while it is saved | 1/2 | 1/128 |

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Smallest memory limit in bytes that the budgets fit.
pub const MEMORY_BYTES_MIN: u64 = 60 * MIB;

/// Memory of a connection in bytes: a full read buffer and a request in flight. A large head costs
/// extra.
pub const CONNECTION_BYTES: u64 = 80 * KIB;

/// Resident memory of an idle gateway in bytes. Most of it is code, which the kernel can reclaim.
/// That is the margin for socket buffers, and for stalled connections that hold a second or third
/// read buffer.
const PROGRAM_BYTES: u64 = 23 * MIB;

/// Limits that follow from the memory limit and the size of the volume; in bytes, unless they are
/// numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessBudget {
    /// Number of client connections.
    pub connections: u64,
    /// Bodies that are buffered before they are forwarded or stored.
    pub body_memory: u64,
    /// Number of HTTP/2 connections with a window of 1 MiB.
    pub wide_windows: usize,
    /// Events in delivery, with the buffers of their deliveries.
    pub event_memory: u64,
    /// Event bodies on the volume.
    pub event_files: u64,
    /// One parsed API document.
    pub parsed_document: usize,
    /// Merged API documents that are cached or being sent.
    pub merged_documents: usize,
    /// API documents in the store.
    pub stored_documents: u64,
    /// Specs of unfinished runs of one size. A mix of sizes, with the schedules, may take eight
    /// times as much.
    pub job_specs: u64,
    /// Telemetry that waits for the collector.
    pub telemetry: usize,
    /// Samples of all scaling triggers.
    pub samples: usize,
    /// The history in memory. Its file is up to three times as large, and exists twice while it is
    /// replaced.
    pub history: usize,
}

impl ProcessBudget {
    /// Derives the limits from the size of the volume and the memory limit of the process, both in
    /// bytes.
    pub fn new(volume: u64, memory: Option<u64>) -> Self {
        let memory = memory.unwrap_or(u64::MAX).max(MEMORY_BYTES_MIN);
        let store_memory = memory / 5;
        let share = (memory - store_memory - PROGRAM_BYTES) / 32;

        // The factors are those of the table at the top of this file.
        Self {
            connections: (16 * share / CONNECTION_BYTES).min(16_384),
            body_memory: (3 * share).min(24 * MIB),
            wide_windows: saturating_usize((share / MIB).min(32)),
            event_memory: 7 * share / 4,
            event_files: (volume / 32).min(2 * GIB),
            parsed_document: saturating_usize((2 * share).min(64 * MIB)),
            merged_documents: saturating_usize(share.min(64 * MIB)),
            // All of them must fit one merged document.
            stored_documents: (volume / 128).min(share / 2).min(64 * MIB),
            // Only the specs of schedules stay in memory.
            job_specs: (volume / 512).min(share / 2),
            telemetry: saturating_usize((share / 2).min(16 * MIB)),
            samples: saturating_usize(3 * share / 4),
            history: saturating_usize((volume / 128 / 6).min(share / 4).min(8 * MIB)),
        }
    }
}

fn saturating_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_fit_every_memory_limit() {
        for memory in [MEMORY_BYTES_MIN, 76 * MIB, 256 * MIB, 600 * MIB, 64 * GIB] {
            let budget = ProcessBudget::new(u64::MAX, Some(memory));

            let connections =
                budget.connections * CONNECTION_BYTES + budget.wide_windows as u64 * MIB;
            let requests = 2 * budget.body_memory + budget.event_memory + 2 * budget.job_specs;
            let documents = budget.parsed_document + budget.merged_documents;
            let others =
                (documents + budget.telemetry + 3 * budget.samples + 2 * budget.history) as u64;

            assert!(
                PROGRAM_BYTES + memory / 5 + connections + requests + others <= memory,
                "{budget:?}"
            );
            assert!(
                budget.body_memory >= 2 * MIB,
                "an upload takes 1 MiB, and must leave room for other bodies"
            );
        }
    }

    #[test]
    fn shares_fit_a_sixteenth_of_every_volume() {
        for volume in [8 * MIB, 10 * MIB, 2 * GIB, 1000 * GIB] {
            let budget = ProcessBudget::new(volume, None);
            let used = budget.event_files
                + budget.stored_documents
                + 8 * budget.job_specs
                + 6 * budget.history as u64;
            assert!(used <= volume / 16, "{budget:?}");
        }
    }

    #[test]
    fn connections_follow_the_memory_limit() {
        for (memory, connections) in [
            (Some(0), 160),
            (Some(76 * MIB), 241),
            (Some(256 * MIB), 1163),
            (None, 16_384),
        ] {
            assert_eq!(
                ProcessBudget::new(u64::MAX, memory).connections,
                connections,
                "{memory:?}"
            );
        }
    }
}
