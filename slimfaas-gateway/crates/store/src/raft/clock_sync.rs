//! Corrects the log time when the wall clocks of most voters contradict it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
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
    clocks.sort_unstable();
    let reached = clocks
        .len()
        .checked_sub(majority)
        .and_then(|at| clocks.get(at));
    let not_passed = clocks.get(majority - 1);
    let is_ahead = |clock: &&u64| **clock > log_ms && is_off(**clock, log_ms);
    let is_behind = |clock: &&u64| **clock < log_ms && is_off(**clock, log_ms);
    reached
        .filter(is_ahead)
        .or(not_passed.filter(is_behind))
        .copied()
}

/// Corrects the log time, if this node leads and most wall clocks contradict it: because no node
/// ran for a while, or because the log began with a wrong clock.
pub(super) async fn run(context: StoreContext, trusts_clock_at_start: bool) {
    let shared = &context.shared;
    // Since when this node's clock and the log time differ.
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
        let is_trusted = trusts_clock_at_start && !agreed_before;
        let waits = voters == 1
            && !is_trusted
            && waits_alone(
                wall_ms,
                log_ms,
                clock::now().saturating_duration_since(since),
            );
        if has_majority && confirmed.is_none() {
            // The log time is right, and this node's clock is not.
            shared.is_time_settled.store(true, Ordering::Relaxed);
        }
        let off_secs = shared.clock_offset_secs();
        match confirmed.filter(|_| !waits) {
            Some(now_ms) => {
                if now_ms > log_ms {
                    tracing::info!(off_secs, "advancing the log time to the gateways' clocks");
                } else if !has_warned {
                    tracing::warn!(
                        off_secs,
                        "correcting the log time: most gateways' clocks contradict it"
                    );
                }
                has_warned = now_ms < log_ms;
                let command = Command::Clock {
                    now_ms,
                    since_ms: shared.agreed_ms(),
                };
                let corrected = context.command(command, PROPOSE_TIMEOUT).await.is_ok();
                shared
                    .is_time_settled
                    .fetch_or(corrected, Ordering::Relaxed);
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
    fn a_single_gateway_accepts_the_time_of_a_restart_at_once() {
        let minute = Duration::from_secs(60);
        assert!(!waits_alone(DAY + MINUTE, DAY, Duration::ZERO));
        assert!(waits_alone(2 * DAY, DAY, minute));
        assert!(!waits_alone(2 * DAY, DAY, 2 * minute));
        assert!(waits_alone(DAY, 3 * DAY, minute));
    }
}
