//! Deletes a store that a restore or a recovery has replaced, so that this node joins the successor.
//!
//! Nothing is discarded that the successor may lack, unless an operator has forced the restore after
//! its refusal named that loss. Even then, the former store first delivers what it can.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::wait_or_pending;

use super::files::{self, StoreFiles};
use super::handle::StoreInner;
use super::inheritance;
use super::maintenance::POLL_INTERVAL;
use super::options::StoreOptions;
use crate::state::inventory::{Inventory, StateKind};
use crate::state::queue::function::FunctionQueue;
use crate::state::tables;
use crate::status::{InheritedLog, MemberStatus, ProblemKind};
use crate::volume::Volume;

/// A replaced store is deleted after it was obsolete for this long, so that its other members have
/// the last commit too.
const OBSOLETE_FOR: Duration = Duration::from_secs(2);

/// After a forced restore, an idle former store that has delivered nothing for this long is given
/// up: the successor rejects new requests while it waits.
const STALLED_AFTER: Duration = Duration::from_secs(20);

/// The same limit while calls wait for a replica. A synchronous call waits as long by default.
const WAKE_TIMEOUT: Duration = Duration::from_secs(120);

/// The part of a former store that may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AcceptedLoss {
    Nothing,
    /// The restore was forced.
    Undeliverable,
    /// The restore was forced, and deliveries have stalled.
    Everything,
}

impl AcceptedLoss {
    fn covers(self, loss: &Inventory) -> bool {
        match self {
            // A pause holds no data, and the successor's queues have their own.
            Self::Nothing => loss.iter().all(|(kind, _)| kind == StateKind::PausedQueues),
            Self::Undeliverable => loss.deliverable() == 0,
            Self::Everything => true,
        }
    }
}

/// The present activity of the queues of a former store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DrainActivity {
    /// An attempt is running. Its timeout limits the wait.
    Delivering,
    /// Calls are ready, but their function has no free slot.
    AwaitingSlots,
    Idle,
}

impl DrainActivity {
    fn of(me: &MemberStatus, queues: &[FunctionQueue]) -> Self {
        if me.leader.is_none() || me.has(ProblemKind::NoLeader) {
            Self::Idle
        } else if queues.iter().any(|queue| queue.running > 0) {
            Self::Delivering
        } else if queues.iter().any(|queue| queue.ready > 0 && !queue.paused) {
            Self::AwaitingSlots
        } else {
            Self::Idle
        }
    }

    /// Returns whether a store is given up whose backlog has not fallen for this long.
    fn is_stalled_after(self, elapsed: Duration) -> bool {
        match self {
            Self::Delivering => false,
            Self::AwaitingSlots => elapsed >= WAKE_TIMEOUT,
            Self::Idle => elapsed >= STALLED_AFTER,
        }
    }
}

/// The smallest backlog that a former store has had, and the time at which it was reached.
#[derive(Default)]
struct DrainProgress {
    lowest: Option<(u64, Instant)>,
}

impl DrainProgress {
    /// Records what the store still holds, and returns the loss that a forced restore accepts.
    fn record(&mut self, loss: &Inventory, activity: DrainActivity, now: Instant) -> AcceptedLoss {
        // The calls of one ordering key become deliverable one by one.
        let backlog = loss.deliverable() + loss.count(StateKind::BlockedCalls);

        match self.lowest {
            Some((lowest, since)) if backlog >= lowest => {
                if activity.is_stalled_after(now.saturating_duration_since(since)) {
                    return AcceptedLoss::Everything;
                }
            }
            _ => self.lowest = Some((backlog, now)),
        }
        AcceptedLoss::Undeliverable
    }
}

/// The reasons for which the store of `node` may be deleted.
struct Obsolescence {
    node: u64,
    inherited: Option<InheritedLog>,
    accepted: AcceptedLoss,
}

/// Runs until it is dropped.
pub(super) async fn join_successor(inner: &StoreInner) {
    let mut problems = inner.shared.health.problems.subscribe();
    loop {
        wait_or_pending(&mut problems, |all| ProblemKind::Replaced.is_among(all)).await;

        let mut progress = DrainProgress::default();
        while inner.shared.has(ProblemKind::Replaced) {
            tokio::time::sleep(POLL_INTERVAL).await;
            delete_once_obsolete(inner, &mut progress).await;
        }
    }
}

async fn delete_once_obsolete(inner: &StoreInner, progress: &mut DrainProgress) {
    if assess(inner, progress).await.is_none() {
        return;
    }

    tokio::time::sleep(OBSOLETE_FOR).await;
    let Some(obsolescence) = assess(inner, progress).await else {
        return;
    };

    let options = inner.options.clone();
    let deleted = inner.with_closed_files(move |volume| delete(volume, &options, &obsolescence));
    if let Ok(Err(error)) = deleted.await {
        tracing::warn!(%error, "failed to delete the former store; will retry");
    }
}

/// Returns `None` unless the open store was replaced, and may be deleted.
async fn assess(inner: &StoreInner, progress: &mut DrainProgress) -> Option<Obsolescence> {
    let me = inner.status();
    let files = Arc::clone(&inner.node().ok()?.source.files);
    if !me.has(ProblemKind::Replaced) {
        return None;
    }

    let peers = inner.shared.peer_reports();
    let inherited = me.inherited_among(&peers).cloned();
    let compared = inherited.clone();
    let read_loss = move || loss_of_joining(&files, compared.as_ref());
    let loss = inner.shared.blocking(read_loss).await.ok()?;

    let accepted = if me.is_discarded_by(&peers) {
        let activity = DrainActivity::of(&me, &inner.shared.function_queues());
        progress.record(&loss, activity, clock::now())
    } else {
        AcceptedLoss::Nothing
    };
    if !accepted.covers(&loss) {
        return None;
    }

    Some(Obsolescence {
        node: me.node,
        inherited,
        accepted,
    })
}

/// Deletes the closed store, unless a request or a restore came before it was closed. Blocks.
fn delete(
    volume: &Volume,
    options: &StoreOptions,
    obsolescence: &Obsolescence,
) -> tables::Result<()> {
    let store = StoreFiles::open(&volume.dir, &options.name, &options.budget)?;
    let is_same_store = store.log.identity()?.node == obsolescence.node;
    let loss = loss_of_joining(&store, obsolescence.inherited.as_ref())?;
    if !is_same_store || !obsolescence.accepted.covers(&loss) {
        return Ok(());
    }
    drop(store);

    files::reset(&volume.dir)?;
    if obsolescence.accepted == AcceptedLoss::Nothing || loss.is_empty() {
        tracing::info!(discarded = %loss, "deleted the former store; joining its successor");
    } else {
        tracing::warn!(
            discarded = %loss,
            "deleted the former store after a forced restore; joining its successor"
        );
    }
    Ok(())
}

/// Returns what the files hold, unless the successor is known to have it too. Blocks.
fn loss_of_joining(
    files: &StoreFiles,
    inherited: Option<&InheritedLog>,
) -> tables::Result<Inventory> {
    if let Some(inherited) = inherited
        && inheritance::includes(inherited, files)?
    {
        return Ok(Inventory::default());
    }
    Ok(files.inventory()?.loss())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_forced_restore_discards_anything() {
        for (kind, without_force, with_force) in [
            (StateKind::QueuedCalls, false, false),
            (StateKind::QueuedJobRuns, false, false),
            (StateKind::DelayedCalls, false, true),
            (StateKind::Results, false, true),
            (StateKind::IdempotencyKeys, false, true),
            (StateKind::PausedQueues, true, true),
            (StateKind::CronStates, true, true),
        ] {
            let loss = Inventory::from_iter([(kind, 1)]).loss();

            assert_eq!(AcceptedLoss::Nothing.covers(&loss), without_force);
            assert_eq!(AcceptedLoss::Undeliverable.covers(&loss), with_force);
        }
    }

    #[test]
    fn a_former_store_delivers_for_as_long_as_its_backlog_shrinks() {
        let start = clock::now();
        let mut progress = DrainProgress::default();

        for (secs, queued, blocked, expected) in [
            (0, 5, 2, AcceptedLoss::Undeliverable),
            (19, 5, 2, AcceptedLoss::Undeliverable),
            (100, 5, 1, AcceptedLoss::Undeliverable),
            (119, 6, 1, AcceptedLoss::Undeliverable),
            (120, 5, 1, AcceptedLoss::Everything),
        ] {
            let loss = Inventory::from_iter([
                (StateKind::QueuedCalls, queued),
                (StateKind::BlockedCalls, blocked),
            ]);
            let now = start + Duration::from_secs(secs);

            let accepted = progress.record(&loss, DrainActivity::Idle, now);
            assert_eq!(accepted, expected, "after {secs} s");
        }
    }

    #[test]
    fn a_former_store_waits_for_slow_attempts_and_for_a_wake() {
        let running = FunctionQueue {
            running: 1,
            ..FunctionQueue::default()
        };
        let ready = FunctionQueue {
            ready: 1,
            ..FunctionQueue::default()
        };
        let paused = FunctionQueue {
            paused: true,
            ..ready.clone()
        };

        for (leader, queue, secs, is_stalled) in [
            (Some("a"), &running, 3600, false),
            (Some("a"), &ready, 119, false),
            (Some("a"), &ready, 120, true),
            (Some("a"), &paused, 20, true),
            (None, &running, 20, true),
        ] {
            let me = MemberStatus {
                leader: leader.map(str::to_owned),
                ..MemberStatus::default()
            };
            let activity = DrainActivity::of(&me, std::slice::from_ref(queue));

            let found = activity.is_stalled_after(Duration::from_secs(secs));
            assert_eq!(found, is_stalled, "{activity:?} after {secs} s");
        }
    }
}
