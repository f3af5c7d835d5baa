//! Corrects the log time when the wall clocks of most voters contradict it, and records how far it
//! is ahead of them: it never goes back.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use rustix::time::{ClockId, clock_gettime};
use slimfaas_model::codec::Reader;
use slimfaas_platform::clock::{self, Instant};

use super::links::kind;
use super::maintenance::{POLL_INTERVAL, PROPOSE_TIMEOUT};
use super::proposer::StoreContext;
use super::time::STEP_MAX_MS;
use crate::state::jobs::plan::AHEAD_MAX_MS;
use crate::state::queue::command::Command;

/// A gateway without peers has only its own clock as evidence. It accepts a larger difference than
/// [`RESTART_MS`] after this time: most wrong clocks are corrected within a minute of a start.
const CONFIRMED_ALONE_AFTER: Duration = Duration::from_secs(120);

/// Duration of a typical restart, during which the log time of a single gateway stands still.
const RESTART_MS: u64 = 60_000;

const CLOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// Schedules that are created while the log is ahead of the clocks are corrected at this interval.
const CORRECT_INTERVAL: Duration = Duration::from_secs(60);

/// Smallest change of the log time's lead that is recorded. Smaller ones are measurement errors.
const AHEAD_CHANGE_MIN_MS: u64 = 1000;

/// Interval at which a leader compares the voters' clocks although its own shows no change.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

/// Time of suspension below which the system counts as having run without interruption.
const SUSPENDED_MIN: Duration = Duration::from_secs(1);

/// Returns whether the wall clock differs from the log time by more than the log follows, or than
/// schedules tolerate.
fn is_off(wall_ms: u64, log_ms: u64) -> bool {
    wall_ms > log_ms.saturating_add(STEP_MAX_MS) || log_ms > wall_ms.saturating_add(AHEAD_MAX_MS)
}

/// Returns whether a gateway without peers still ignores its own clock, which has been off for some
/// time.
fn waits_alone(wall_ms: u64, log_ms: u64, off_for: Duration) -> bool {
    wall_ms.abs_diff(log_ms) > RESTART_MS && off_for < CONFIRMED_ALONE_AFTER
}

/// Returns the time that a majority of the voters' clocks has reached, or has not passed, if the
/// log time is off.
fn confirmed(mut clocks: Vec<u64>, voters: usize, log_ms: u64) -> Option<u64> {
    let majority = voters / 2 + 1;
    if clocks.len() < majority {
        return None;
    }

    clocks.sort_unstable();
    let reached = clocks[clocks.len() - majority];
    let not_passed = clocks[majority - 1];
    if reached > log_ms && is_off(reached, log_ms) {
        Some(reached)
    } else if not_passed < log_ms && is_off(not_passed, log_ms) {
        Some(not_passed)
    } else {
        None
    }
}

/// Returns how far the log time is ahead of a majority of the voters' clocks, unless that is what
/// `recorded_ms` says, or too few have answered.
fn changed_ahead(
    mut clocks: Vec<u64>,
    voters: usize,
    log_ms: u64,
    recorded_ms: u64,
) -> Option<u64> {
    clocks.sort_unstable();
    let not_passed = clocks.get(voters / 2)?;
    let ahead_ms = log_ms.saturating_sub(*not_passed);
    if ahead_ms.abs_diff(recorded_ms) < AHEAD_CHANGE_MIN_MS {
        return None;
    }
    Some(ahead_ms)
}

/// Returns for how long the system was suspended since its boot, which the monotonic clock omits.
fn suspended_for() -> Duration {
    let since_boot = Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
    let running = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
    since_boot.saturating_sub(running)
}

/// Corrects the log time, if this node leads and most wall clocks contradict it: because no node
/// ran for a while, or because the log began with a wrong clock.
pub(super) async fn run(context: StoreContext, trusts_clock_at_start: bool) {
    let mut sync = ClockSync {
        context,
        trusts_clock_at_start,
        off_since: None,
        agreed_before: false,
        has_warned: false,
        suspended_at_agreement: Duration::ZERO,
        is_behind_log: false,
        compared_at: None,
    };
    loop {
        sync.check_ahead().await;
        sync.check().await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct ClockSync {
    context: StoreContext,
    trusts_clock_at_start: bool,
    /// Since when this node leads while its clock and the log time differ.
    off_since: Option<Instant>,
    /// True once this node's clock has agreed with the log time.
    agreed_before: bool,
    /// True if the last correction was backwards. Those repeat, and are logged once.
    has_warned: bool,
    /// The value of [`suspended_for`] when this node's clock last agreed with the log time.
    suspended_at_agreement: Duration,
    /// True while the log time is ahead of this node's clock, which is logged once.
    is_behind_log: bool,
    /// Last time at which this node has compared the voters' clocks for [`Command::ClockAhead`].
    compared_at: Option<Instant>,
}

impl ClockSync {
    /// Warns if the log time is ahead of this node's clock. As the leader, records by how much it
    /// is ahead of most clocks. That needs no waiting period, since it can be undone.
    async fn check_ahead(&mut self) {
        let shared = &self.context.shared;
        let own_ahead_ms = shared.time_ms().saturating_sub(clock::unix_millis());

        let is_behind_log = own_ahead_ms > STEP_MAX_MS;
        if is_behind_log && !self.is_behind_log {
            tracing::warn!(
                ahead_secs = own_ahead_ms / 1000,
                "the log time is ahead of this node's wall clock; calls are not delivered early, \
                 but schedules may pause for that long: check the time synchronization"
            );
        }
        self.is_behind_log = is_behind_log;

        let recorded_ms = shared.applied.lock().ahead_ms;
        let has_changed = own_ahead_ms.abs_diff(recorded_ms) >= AHEAD_CHANGE_MIN_MS;
        let is_due = self
            .compared_at
            .is_none_or(|last| clock::now() >= last + COMPARE_INTERVAL);
        if !self.context.is_leader() || !(has_changed || is_due) {
            return;
        }
        self.compared_at = Some(clock::now());

        // The log time is read first, so that a voter that does not answer causes no error.
        let log_ms = shared.time_ms();
        let (clocks, voters) = voters_clocks(&self.context, clock::unix_millis()).await;
        if let Some(ahead_ms) = changed_ahead(clocks, voters, log_ms, recorded_ms) {
            // A later check repeats a proposal that has failed.
            let command = Command::ClockAhead(ahead_ms);
            let _ = self.context.command(command, PROPOSE_TIMEOUT).await;
        }
    }

    /// Returns whether the monotonic clock has measured all time since the wall clock agreed with
    /// the log time. A wall clock that is ahead now has then been set forward.
    fn has_missed_no_time(&self) -> bool {
        self.agreed_before && suspended_for() < self.suspended_at_agreement + SUSPENDED_MIN
    }

    async fn check(&mut self) {
        let wall_ms = clock::unix_millis();
        let log_ms = self.context.shared.time_ms();

        if !is_off(wall_ms, log_ms) {
            self.agreed_before = true;
            self.suspended_at_agreement = suspended_for();
            self.off_since = None;
            self.mark_settled();
        } else if self.context.is_leader() {
            self.consult_voters(wall_ms, log_ms).await;
        } else {
            self.off_since = None;
        }
    }

    /// Decides by the voters' clocks whether this leader's clock or the log time is wrong.
    async fn consult_voters(&mut self, wall_ms: u64, log_ms: u64) {
        let is_first_check = self.off_since.is_none();
        let off_since = *self.off_since.get_or_insert_with(clock::now);

        let (clocks, voters) = voters_clocks(&self.context, wall_ms).await;
        let has_majority = clocks.len() > voters / 2;
        let confirmed_ms = confirmed(clocks, voters, log_ms);
        if has_majority && confirmed_ms.is_none() {
            // The log time is right, and this node's clock is not.
            self.mark_settled();
        }

        let is_trusted = self.trusts_clock_at_start && !self.agreed_before;
        let lacks_evidence = voters == 1 && !is_trusted;
        let off_for = clock::now().saturating_duration_since(off_since);
        let must_wait = lacks_evidence && waits_alone(wall_ms, log_ms, off_for);

        let off_secs = self.context.shared.clock_offset_secs();
        match confirmed_ms {
            Some(now_ms) if !must_wait => self.correct(now_ms, log_ms, off_secs).await,
            _ if is_first_check => self.log_ignored_clock(voters, off_secs),
            _ => {}
        }
    }

    /// Proposes to move the log time from `log_ms` to `now_ms`, the time that the voters confirm.
    /// `off_secs` is the offset of this node's clock from the log time, and is only logged.
    async fn correct(&mut self, now_ms: u64, log_ms: u64, off_secs: i64) {
        // A backward correction repeats while the difference lasts, so only the first is logged.
        let is_backwards = now_ms < log_ms;
        let is_step = !is_backwards && self.has_missed_no_time();
        if is_step {
            tracing::warn!(
                off_secs,
                "most gateways' clocks were set forward; delayed calls, retries, results and keys \
                 keep their remaining time"
            );
        } else if !is_backwards {
            tracing::info!(off_secs, "advancing the log time to the gateways' clocks");
        } else if !self.has_warned {
            tracing::warn!(
                off_secs,
                "correcting the log time: most gateways' clocks contradict it"
            );
        }
        self.has_warned = is_backwards;

        let since_ms = self.context.shared.agreed_ms();
        let command = if is_step {
            Command::ClockStep { now_ms, since_ms }
        } else {
            Command::Clock { now_ms, since_ms }
        };
        let result = self.context.command(command, PROPOSE_TIMEOUT).await;
        if result.is_err() {
            // The next check proposes the correction again.
            return;
        }

        self.mark_settled();
        // The wait for the next timer was computed from the former time.
        self.context.shared.next_due.send_modify(|_| {});

        // The log time never goes back: a backward correction only resets schedules. The next check
        // would find the same difference, so it is delayed.
        if is_backwards {
            tokio::time::sleep(CORRECT_INTERVAL).await;
        }
    }

    fn log_ignored_clock(&self, voters: usize, off_secs: i64) {
        if self.agreed_before || voters > 1 {
            tracing::error!(
                off_secs,
                "ignoring this node's wall clock: it has jumped, or differs from most gateways'; \
                 check its time synchronization"
            );
        } else {
            tracing::warn!(
                off_secs,
                wait = ?CONFIRMED_ALONE_AFTER,
                "the wall clock is far from the log's last time; schedules are paused until it \
                 has been stable for a while"
            );
        }
    }

    fn mark_settled(&self) {
        let shared = &self.context.shared;
        shared
            .process
            .is_time_settled
            .store(true, Ordering::Relaxed);
    }
}

/// The wall clocks of the voters that answer, including this node's, and the number of voters.
async fn voters_clocks(context: &StoreContext, own_ms: u64) -> (Vec<u64>, usize) {
    let voters = context.voters();
    let clocks = voters.iter().map(|(id, name)| async move {
        if *id == context.links.node {
            return Some(own_ms);
        }
        let answer = context
            .links
            .call(*id, name, kind::CLOCK, &[], CLOCK_TIMEOUT)
            .await
            .ok()?;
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
    fn a_majority_of_clocks_corrects_the_log() {
        let now = 100 * DAY;
        for (clocks, voters, log_ms, expected) in [
            // One clock that is ahead, of a leader or not.
            (vec![130 * DAY, now, now], 3, now, None),
            (vec![130 * DAY], 3, now, None),
            (vec![130 * DAY, now], 3, now, None),
            // No gateway ran for a week.
            (
                vec![now, now + 10, now + 20],
                3,
                now - 7 * DAY,
                Some(now + 10),
            ),
            (vec![now + 20, now], 3, now - 7 * DAY, Some(now)),
            (
                vec![now, 130 * DAY, now + 10],
                3,
                now - 7 * DAY,
                Some(now + 10),
            ),
            (vec![now], 1, now - 7 * DAY, Some(now)),
            // The log began with a clock that was ahead.
            (vec![now, now + 10, 130 * DAY], 3, 130 * DAY, Some(now + 10)),
            (vec![now], 1, 130 * DAY, Some(now)),
            // Less than a schedule waits for, and than the log follows.
            (vec![now], 1, now + DAY, None),
            (vec![now], 1, now - 10_000, None),
            (vec![], 3, now, None),
        ] {
            assert_eq!(
                confirmed(clocks.clone(), voters, log_ms),
                expected,
                "{clocks:?} {voters} {log_ms}"
            );
        }
    }

    #[test]
    fn records_how_far_the_log_is_ahead_of_a_majority_of_clocks() {
        let log_ms = 100 * DAY;
        let behind = log_ms - MINUTE;

        for (clocks, voters, recorded_ms, expected) in [
            (vec![behind], 1, 0, Some(MINUTE)),
            (vec![log_ms, behind, behind], 3, 0, Some(MINUTE)),
            (vec![behind - 999], 1, MINUTE, None),
            // One wrong clock changes nothing.
            (vec![behind, log_ms, log_ms], 3, 0, None),
            (vec![behind, log_ms], 3, 0, None),
            (vec![behind], 3, 0, None),
            // The clocks have caught up.
            (vec![log_ms + MINUTE], 1, MINUTE, Some(0)),
        ] {
            let found = changed_ahead(clocks.clone(), voters, log_ms, recorded_ms);
            assert_eq!(found, expected, "{clocks:?} {voters} {recorded_ms}");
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
