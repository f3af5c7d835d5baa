//! The store's part in `/ready`. Synchronous calls need no store, so a gateway is unready only
//! while another one serves its callers better, and while it joins the store after its start.
//! `is_ready` is the rule.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slimfaas_model::net::peer::{Peer, RecordedStore};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::readiness::{Readiness, ReadinessBlocker};
use slimfaas_platform::workers::{changed_or_pending, wait_or_pending};
use tokio::sync::watch;

use crate::Store;
use crate::status::MemberStatus;
use crate::status::ProblemKind::{CatchingUp, NoLeader, Opening, SplitBrain};

/// Name under which `/ready` reports that it waits for the store.
pub const BLOCKER: &str = "the store";

/// Time for an election, and for the peers' reports to show its result.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Maximum wait to join the store while no peer is ready. Longer than new gateways take to find
/// each other.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum wait for the leader to make this gateway a voter. That takes seconds, unless the leader
/// waits for another peer to keep the number of voters odd.
const VOTE_TIMEOUT: Duration = Duration::from_secs(30);

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The inputs of [`is_ready`].
#[derive(Clone, Copy, Debug, Default)]
struct ReadinessInput {
    /// Time since the start; `None` once the gateway has been ready.
    starting_for: Option<Duration>,
    /// Time for which this gateway could not store while a ready peer could; `None` if that is not
    /// so now.
    behind_for: Option<Duration>,
    /// The gateway has had a copy of its peers' store, with its bodies, under its present node id.
    has_joined: bool,
    /// The store has a problem that a normal start does not have.
    has_fault: bool,
    has_peers: bool,
    /// The orchestrator reports a ready peer that may have a log, whether or not it can store or be
    /// reached.
    has_ready_peer: bool,
    /// A ready peer has joined and can store, so it stays ready.
    has_joined_peer: bool,
}

/// Decides whether the store lets this gateway be ready. Being unready for longer than
/// [`JOIN_TIMEOUT`] takes a ready peer, so the store never keeps all gateways unready.
fn is_ready(input: ReadinessInput) -> bool {
    match input.starting_for {
        Some(starting_for) => becomes_ready(input, starting_for),
        None => stays_ready(input),
    }
}

fn becomes_ready(input: ReadinessInput, starting_for: Duration) -> bool {
    if input.behind_for.is_some() {
        return false;
    }
    if input.has_joined {
        return true;
    }

    // Waiting beside a ready peer stops a rollout before it replaces the pods that have the queued
    // requests.
    if input.has_ready_peer {
        return false;
    }

    // A store with a fault is unlikely to join, so it is given less time.
    let timeout = match (input.has_peers, input.has_fault) {
        (false, true) => Duration::ZERO,
        (false, false) | (true, true) => SETTLE_TIME,
        (true, false) => JOIN_TIMEOUT,
    };
    starting_for >= timeout
}

fn stays_ready(input: ReadinessInput) -> bool {
    let is_behind = input.behind_for.is_some_and(|time| time >= SETTLE_TIME);
    let is_rejoining = !input.has_joined && input.has_joined_peer;

    !is_behind && !is_rejoining
}

/// The steps by which a node joins the store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JoinStep {
    Outside,
    /// The node has a leader and its vote.
    Member,
    /// The node has also had a full copy of the store.
    Joined,
}

/// The state that [`ReadinessWorker`] keeps between its checks.
struct JoinProgress {
    /// The node id to which `step` applies.
    node: u64,
    step: JoinStep,
    /// The start of the worker; `None` once the gateway has been ready.
    starting_since: Option<Instant>,
    behind_since: Option<Instant>,
}

impl JoinProgress {
    /// Marks a member as joined once it has a full copy of the store.
    fn complete_join_if_caught_up(&mut self, status: &MemberStatus) {
        // After a change of the node id, the status may still describe the former node.
        let has_copy = status.node == self.node && !status.has(Opening) && !status.has(CatchingUp);
        if self.step == JoinStep::Member && has_copy {
            self.step = JoinStep::Joined;
        }
    }
}

/// The worker that keeps `/ready` in line with the store.
pub struct ReadinessWorker {
    /// The store to follow.
    pub store: Store,
    /// The other gateways.
    pub peers: watch::Receiver<Arc<[Peer]>>,
    /// True if `peers` is known.
    pub is_membership_known: watch::Receiver<bool>,
    /// False for a fixed list of peers, which calls all of them ready, running or not.
    pub are_peers_probed: bool,
}

impl ReadinessWorker {
    /// Keeps `/ready` in line with the state of the store, until the task is aborted. The gateway
    /// is unready for as long as a blocker is held, starting with `startup_blocker`.
    pub fn run(
        self,
        readiness: Readiness,
        startup_blocker: ReadinessBlocker,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.follow_store(readiness, startup_blocker))
    }

    async fn follow_store(mut self, readiness: Readiness, startup_blocker: ReadinessBlocker) {
        wait_or_pending(&mut self.is_membership_known, |is_known| *is_known).await;

        let mut blocker = Some(startup_blocker);
        let mut problems = self.store.problems();
        let mut membership_wait = pin!(wait_until_member(&self.store));
        let mut progress = JoinProgress {
            node: self.store.me().node,
            step: JoinStep::Outside,
            starting_since: Some(clock::now()),
            behind_since: None,
        };

        loop {
            let status = self.store.status();
            readiness.impair(impairment(&status));

            // A restore, a recovery, a reset or corruption makes this gateway a new member.
            let node = self.store.me().node;
            if node != progress.node {
                progress.node = node;
                progress.step = JoinStep::Outside;
                membership_wait.set(wait_until_member(&self.store));
            }

            let input = self.update_progress(&status, &mut progress);
            if is_ready(input) {
                // Dropping the blocker lets `/ready` succeed. The startup is over from then on.
                blocker = None;
                progress.starting_since = None;
            } else if blocker.is_none() {
                tracing::warn!(
                    "the store is impaired or joining, unlike a peer's; reporting this gateway as \
                     not ready"
                );
                blocker = Some(readiness.block(BLOCKER));
            }

            tokio::select! {
                () = &mut membership_wait, if progress.step == JoinStep::Outside => {
                    progress.step = JoinStep::Member;
                }
                () = changed_or_pending(&mut problems) => {}
                // Timeouts expire and the peers' reports change without a notification.
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Updates `progress` from the status of this gateway and of its peers, and returns the inputs
    /// of [`is_ready`].
    fn update_progress(
        &self,
        status: &MemberStatus,
        progress: &mut JoinProgress,
    ) -> ReadinessInput {
        let now = clock::now();
        let peers = self.peers.borrow().clone();
        let peer_statuses = self.store.peer_statuses();

        progress.complete_join_if_caught_up(status);

        // A gateway that cannot store is only behind if a peer would serve its callers better.
        let can_a_peer_store = storing_peers(&peers, &peer_statuses).next().is_some();
        let is_behind = !status.can_store() && can_a_peer_store;
        if is_behind {
            progress.behind_since.get_or_insert(now);
        } else {
            progress.behind_since = None;
        }

        // These three problems are part of every normal start.
        let has_fault = status
            .problems
            .iter()
            .any(|problem| !matches!(problem.kind, Opening | NoLeader | CatchingUp));

        let record = self.store.recorded();
        ReadinessInput {
            starting_for: progress.starting_since.map(|since| now - since),
            behind_for: progress.behind_since.map(|since| now - since),
            has_joined: progress.step == JoinStep::Joined && !status.has(SplitBrain),
            has_fault,
            has_peers: !peers.is_empty(),
            has_ready_peer: self.are_peers_probed
                && may_a_ready_peer_have_a_log(&peers, &peer_statuses, &record),
            has_joined_peer: storing_peers(&peers, &peer_statuses).any(MemberStatus::is_full_copy),
        }
    }
}

/// An empty peer has nothing that a rollout could lose. It may wait for a voter whose pod, with
/// `OrderedReady`, is created only once this one is ready.
fn may_a_ready_peer_have_a_log(
    peers: &[Peer],
    reports: &[MemberStatus],
    record: &RecordedStore,
) -> bool {
    peers.iter().filter(|peer| peer.ready).any(|peer| {
        match reports.iter().find(|report| *report.name == *peer.name) {
            Some(report) => report.has_log,
            // While a store is added to an installation, the former gateways report nothing.
            None => *record != RecordedStore::Absent,
        }
    })
}

fn is_ready_peer(name: &str, peers: &[Peer]) -> bool {
    peers.iter().any(|peer| peer.ready && *peer.name == *name)
}

/// Returns the reports of the ready peers that can store.
fn storing_peers<'a>(
    peers: &'a [Peer],
    reports: &'a [MemberStatus],
) -> impl Iterator<Item = &'a MemberStatus> {
    reports
        .iter()
        .filter(move |report| report.can_store() && is_ready_peer(&report.name, peers))
}

/// Describes problems for `/ready`. Any caller can read it, so it omits their messages, which name
/// files and peers.
fn impairment(status: &MemberStatus) -> Option<String> {
    if status.problems.is_empty() {
        return None;
    }

    let kinds: Vec<&str> = status
        .problems
        .iter()
        .map(|problem| problem.kind.as_str())
        .collect();
    Some(format!(
        "store impaired ({}): see `slimfaas store status`",
        kinds.join(", ")
    ))
}

/// Waits until this node has a leader and its vote: a rollout continues once it is ready, and the
/// next node may lose its disk.
async fn wait_until_member(store: &Store) {
    let mut role = store.role();
    loop {
        if role.wait_for(|role| role.leader.is_some()).await.is_err() {
            // The store has stopped.
            return std::future::pending().await;
        }
        if store.catch_up(CATCH_UP_TIMEOUT).await.is_ok() && !store.replaces_a_voter() {
            break;
        }
        tokio::time::sleep(JOIN_POLL_INTERVAL).await;
    }

    // The leader may keep this node a learner, to have an odd number of voters.
    let _ = tokio::time::timeout(VOTE_TIMEOUT, role.wait_for(|role| role.votes)).await;
}

#[cfg(test)]
mod tests {
    use slimfaas_model::net::peer::{NOWHERE, StoreRecord};

    use super::*;

    #[test]
    fn a_silent_peer_has_no_log_only_if_no_store_has_ever_existed() {
        let peers = [Peer {
            name: "old".into(),
            address: NOWHERE,
            ready: true,
        }];
        let found = RecordedStore::Found(StoreRecord {
            cluster: 1,
            voters: ["old".to_owned()].into(),
        });

        for (record, expected) in [
            (RecordedStore::Absent, false),
            (RecordedStore::Unknown, true),
            (found, true),
        ] {
            let may_have_log = may_a_ready_peer_have_a_log(&peers, &[], &record);
            assert_eq!(may_have_log, expected, "{record:?}");
        }
    }

    #[test]
    fn unready_only_while_joining_or_behind_a_ready_peer() {
        let secs = |secs| Some(Duration::from_secs(secs));
        let alone = |time| ReadinessInput {
            starting_for: secs(time),
            ..ReadinessInput::default()
        };
        let first = |time| ReadinessInput {
            has_peers: true,
            ..alone(time)
        };
        let rollout = ReadinessInput {
            has_ready_peer: true,
            ..first(3600)
        };
        let serving = ReadinessInput {
            starting_for: None,
            ..rollout
        };
        let joined = |input: ReadinessInput| ReadinessInput {
            has_joined: true,
            ..input
        };
        let faulty = |input: ReadinessInput| ReadinessInput {
            has_fault: true,
            ..input
        };
        let behind = |time, input: ReadinessInput| ReadinessInput {
            behind_for: secs(time),
            ..input
        };

        for (case, input, expected) in [
            ("alone, opening", alone(4), false),
            ("alone, open", joined(alone(0)), true),
            ("alone, corrupt", faulty(alone(0)), true),
            ("alone, the disk hangs", alone(5), true),
            ("all start", first(29), false),
            ("all start without a quorum", first(30), true),
            (
                "corrupt, before the peers have reported",
                faulty(first(0)),
                false,
            ),
            ("all start with full disks", faulty(first(5)), true),
            (
                "corrupt, beside a listed peer that stores",
                behind(0, faulty(first(3600))),
                false,
            ),
            ("rollout, joining", rollout, false),
            ("rollout, another version", faulty(rollout), false),
            ("rollout, joined", joined(rollout), true),
            (
                "rollout, this disk is full",
                behind(0, faulty(joined(rollout))),
                false,
            ),
            ("rollout, all disks are full", faulty(joined(rollout)), true),
            ("election", behind(4, joined(serving)), true),
            ("cut off from the leader", behind(5, joined(serving)), false),
            ("no gateway can store", faulty(serving), true),
            (
                "reset, joining",
                ReadinessInput {
                    has_joined_peer: true,
                    ..serving
                },
                false,
            ),
            (
                "reset, joined",
                ReadinessInput {
                    has_joined_peer: true,
                    ..joined(serving)
                },
                true,
            ),
            ("all were reset", serving, true),
        ] {
            assert_eq!(is_ready(input), expected, "{case}");
        }
    }
}
