//! The log's time, by which timers, ages and schedules work on every node.
//!
//! It follows the leader's wall clock, but no jump of it: it advances with the monotonic clock, and a wall clock that
//! is more than [`STEP_MAX_MS`] ahead is ignored until the clocks of most voters confirm it. `docs/storage-format.md`
//! states the rule.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use slimfaas_model::codec::Reader;
use slimfaas_runtime::clock::{self, Instant};

use super::links::kind;
use super::maintenance::{POLL_INTERVAL, PROPOSE_TIMEOUT};
use super::proposer::StoreContext;
use crate::state::jobs::plan::AHEAD_MAX_MS;
use crate::state::queue::command::Command;

/// What the log's time may gain from an unconfirmed wall clock, such as that of a new leader. Calls that wait for a
/// callback lose this much of their time, and after the clock is corrected, schedules do not fire for as long.
const STEP_MAX_MS: u64 = 10_000;

/// A gateway without peers has only its own clock as evidence. It accepts a larger difference than [`RESTART_MS`] after
/// this time: most wrong clocks are corrected within a minute of a start.
const CONFIRMED_ALONE_AFTER: Duration = Duration::from_secs(120);

/// A usual restart, in which a log without other gateways stands still.
const RESTART_MS: u64 = 60_000;

const CLOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// Schedules that are created while the log is ahead of the clocks are corrected at this interval.
const CORRECT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct LogTime {
    /// Zero: the log has no entry yet.
    ms: u64,
    /// When `ms` was reached.
    at: Instant,
    /// The last time that the wall clock confirmed.
    agreed_ms: u64,
}

impl LogTime {
    pub(super) fn new(at: Instant) -> Self {
        Self { ms: 0, at, agreed_ms: 0 }
    }

    fn now(&self, at: Instant) -> u64 {
        let since = at.saturating_duration_since(self.at).as_millis();
        self.ms.saturating_add(u64::try_from(since).unwrap_or(u64::MAX))
    }

    /// The time stamp of a new entry.
    pub(super) fn stamp(&mut self, wall_ms: u64, at: Instant) -> u64 {
        let now = self.now(at);
        if self.ms == 0 || (now..=now.saturating_add(STEP_MAX_MS)).contains(&wall_ms) {
            self.agreed_ms = wall_ms;
            return wall_ms;
        }
        now
    }

    pub(super) fn agreed_ms(&self) -> u64 {
        self.agreed_ms
    }

    /// An entry with this time was applied.
    pub(super) fn reached(&mut self, ms: u64, at: Instant) {
        // An older stamp only shows how long its entry took.
        if ms > self.now(at) {
            (self.ms, self.at) = (ms, at);
        }
        if self.agreed_ms == 0 {
            self.agreed_ms = ms;
        }
    }
}

/// Whether the wall clock differs from the log's time by more than the log follows, or than schedules tolerate.
fn is_off(wall_ms: u64, log_ms: u64) -> bool {
    wall_ms > log_ms.saturating_add(STEP_MAX_MS) || log_ms > wall_ms.saturating_add(AHEAD_MAX_MS)
}

/// Whether a gateway without peers still ignores its own clock, which has been off for some time.
fn waits_alone(wall_ms: u64, log_ms: u64, off_for: Duration) -> bool {
    wall_ms.abs_diff(log_ms) > RESTART_MS && off_for < CONFIRMED_ALONE_AFTER
}

/// Where the log's time is off: the time that a majority of the voters' clocks has reached, or has not passed.
fn confirmed(mut clocks: Vec<u64>, voters: usize, log_ms: u64) -> Option<u64> {
    let majority = voters / 2 + 1;
    clocks.sort_unstable();
    let reached = clocks.len().checked_sub(majority).and_then(|at| clocks.get(at));
    let not_passed = clocks.get(majority - 1);
    let is_ahead = |clock: &&u64| **clock > log_ms && is_off(**clock, log_ms);
    let is_behind = |clock: &&u64| **clock < log_ms && is_off(**clock, log_ms);
    reached.filter(is_ahead).or(not_passed.filter(is_behind)).copied()
}

/// On the leader: corrects the log's time where most wall clocks contradict it, because no node ran for a while or
/// because the log began with a wrong clock.
pub(super) async fn run(context: StoreContext) {
    let shared = &context.shared;
    // Since when this node's clock and the log's time differ.
    let mut off_since: Option<Instant> = None;
    let mut agreed_before = false;
    let mut has_warned = false;
    loop {
        let (wall_ms, log_ms) = (clock::unix_millis(), shared.time_ms());
        let is_off = is_off(wall_ms, log_ms);
        if !is_off {
            agreed_before = true;
            shared.is_time_settled.store(true, Ordering::Relaxed);
        }
        if !is_off || !context.leads() {
            off_since = None;
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let is_new = off_since.is_none();
        let since = *off_since.get_or_insert_with(clock::now);
        let (clocks, voters) = voters_clocks(&context, wall_ms).await;
        let has_majority = clocks.len() > voters / 2;
        let confirmed = confirmed(clocks, voters, log_ms);
        let waits = voters == 1 && waits_alone(wall_ms, log_ms, clock::now().saturating_duration_since(since));
        if has_majority && confirmed.is_none() {
            // The log's time is right, and this node's clock is not.
            shared.is_time_settled.store(true, Ordering::Relaxed);
        }
        let off_secs = shared.clock_offset_secs();
        match confirmed.filter(|_| !waits) {
            Some(now_ms) => {
                if now_ms > log_ms {
                    tracing::info!(off_secs, "advancing the log's time to the gateways' clocks");
                } else if !has_warned {
                    tracing::warn!(off_secs, "correcting the log's time: most gateways' clocks contradict it");
                }
                has_warned = now_ms < log_ms;
                let command = Command::Clock { now_ms, since_ms: shared.agreed_ms() };
                let corrected = context.command(command, PROPOSE_TIMEOUT).await.is_ok();
                shared.is_time_settled.fetch_or(corrected, Ordering::Relaxed);
                if corrected && now_ms < log_ms {
                    tokio::time::sleep(CORRECT_INTERVAL).await;
                }
            }
            None if is_new && (agreed_before || voters > 1) => tracing::error!(
                off_secs,
                "ignoring this node's wall clock: it has jumped, or differs from most gateways'; check its time \
                 synchronization"
            ),
            None if is_new => tracing::warn!(
                off_secs,
                wait = ?CONFIRMED_ALONE_AFTER,
                "the wall clock is far from the log's last time; schedules are paused until it has been stable for a while"
            ),
            None => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The wall clocks of the voters that answer, including this node's, and the number of voters.
async fn voters_clocks(context: &StoreContext, own_ms: u64) -> (Vec<u64>, usize) {
    let voters = context.voters();
    let clocks = voters.iter().map(|(id, name)| async move {
        if *id == context.links.node {
            return Some(own_ms);
        }
        let answer = context.links.call(*id, name, kind::CLOCK, &[], CLOCK_TIMEOUT).await.ok()?;
        Reader::new(answer).number().ok()
    });
    let clocks = join_all(clocks).await;
    (clocks.into_iter().flatten().collect(), voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;
    const DAY: u64 = 24 * 60 * MINUTE;

    #[test]
    fn advances_while_wall_clocks_are_set_back() {
        let begin = clock::now();
        let after = |ms| begin + Duration::from_millis(ms);
        let mut time = LogTime { ms: 1000, at: begin, agreed_ms: 0 };
        assert_eq!(time.stamp(0, after(50)), 1050);
        // Stamped earlier, applied now.
        time.reached(1030, after(50));
        assert_eq!(time.stamp(0, after(60)), 1060);
        // A leader whose clock was ahead moves the time of all later entries.
        time.reached(51_000, after(60));
        time.reached(1100, after(100));
        assert_eq!(time.stamp(1100, after(1060)), 52_000);
    }

    #[test]
    fn ignores_jumps_of_the_wall_clock() {
        let begin = clock::now();
        let mut time = LogTime { ms: DAY, at: begin, agreed_ms: DAY };
        let second = begin + Duration::from_secs(1);
        assert_eq!(time.stamp(DAY + 5000, second), DAY + 5000);
        assert_eq!(time.stamp(DAY + 11_000, second), DAY + 11_000);
        assert_eq!(time.stamp(DAY + 11_001, second), DAY + 1000);
        // A new leader whose clock is less than a minute ahead.
        assert_eq!(time.stamp(DAY + 51_000, second), DAY + 1000);
        assert_eq!(time.stamp(31 * DAY, second), DAY + 1000);
        assert_eq!(time.agreed_ms(), DAY + 11_000);
        assert_eq!(LogTime::new(begin).stamp(31 * DAY, second), 31 * DAY, "a new log has no other time");
    }

    #[test]
    fn a_majority_of_clocks_corrects_the_log() {
        let now = 100 * DAY;
        for (clocks, voters, log_ms, expected) in [
            // One clock that is ahead, of a leader or not.
            (vec![130 * DAY, now, now], 3, now, None),
            (vec![130 * DAY], 3, now, None),
            (vec![130 * DAY, now], 3, now, None),
            // No gateway ran for a week.
            (vec![now, now + 10, now + 20], 3, now - 7 * DAY, Some(now + 10)),
            (vec![now + 20, now], 3, now - 7 * DAY, Some(now)),
            (vec![now, 130 * DAY, now + 10], 3, now - 7 * DAY, Some(now + 10)),
            (vec![now], 1, now - 7 * DAY, Some(now)),
            // The log began with a clock that was ahead.
            (vec![now, now + 10, 130 * DAY], 3, 130 * DAY, Some(now + 10)),
            (vec![now], 1, 130 * DAY, Some(now)),
            // Less than a schedule waits for, and than the log follows.
            (vec![now], 1, now + DAY, None),
            (vec![now], 1, now - 10_000, None),
            (vec![], 3, now, None),
        ] {
            assert_eq!(confirmed(clocks.clone(), voters, log_ms), expected, "{clocks:?} {voters} {log_ms}");
        }
    }

    #[test]
    fn a_single_gateway_accepts_the_time_of_a_restart_at_once() {
        let minute = Duration::from_secs(60);
        assert!(!waits_alone(DAY + MINUTE, DAY, Duration::ZERO));
        assert!(waits_alone(2 * DAY, DAY, minute));
        assert!(!waits_alone(2 * DAY, DAY, 2 * minute));
        assert!(waits_alone(DAY, 3 * DAY, minute));
    }
}
