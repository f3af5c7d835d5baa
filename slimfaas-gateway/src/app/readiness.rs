//! The store's part in `/ready`. Synchronous calls need no store, so a gateway is unready only
//! while another one serves its callers better, and while it joins the store after its start.
//! [`is_ready`] is the rule.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::peer::Peer;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::readiness::{Readiness, ReadinessBlocker};
use slimfaas_platform::workers::{changed_or_pending, wait_or_pending};
use slimfaas_store::Store;
use slimfaas_store::status::ProblemKind::{CatchingUp, NoLeader, Opening, SplitBrain};
use slimfaas_store::status::{MemberStatus, ProblemKind};
use tokio::sync::watch;

use crate::app::peers::Channel;
use crate::app::source::always;

/// Name under which `/ready` reports that it waits for the store.
pub(super) const BLOCKER: &str = "the store";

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
    let Some(starting_for) = input.starting_for else {
        return input.behind_for.is_none_or(|time| time < SETTLE_TIME)
            && (input.has_joined || !input.has_joined_peer);
    };
    let timeout = match (input.has_peers, input.has_fault) {
        (false, true) => Duration::ZERO,
        (false, false) | (true, true) => SETTLE_TIME,
        (true, false) => JOIN_TIMEOUT,
    };
    // Waiting beside a ready peer stops a rollout before it replaces the pods that have the queued
    // requests.
    input.behind_for.is_none()
        && (input.has_joined || !input.has_ready_peer && starting_for >= timeout)
}

/// Applies [`is_ready`] continuously.
pub(super) struct ReadinessWorker {
    store: Store,
    peers: watch::Receiver<Arc<[Peer]>>,
    /// True if `peers` is known.
    listed: watch::Receiver<bool>,
    /// False for a fixed list of peers, which calls all of them ready, running or not.
    are_peers_probed: bool,
}

impl ReadinessWorker {
    pub(super) fn new(store: Store, channel: Option<&Channel>) -> Self {
        Self {
            store,
            peers: channel.map_or_else(|| always(Arc::from([])), Channel::membership),
            listed: channel.map_or_else(|| always(true), Channel::is_listed),
            are_peers_probed: channel.and_then(Channel::unreached).is_some(),
        }
    }

    /// Runs until it is aborted. `blocker` keeps the gateway unready until the first decision.
    pub(super) async fn run(mut self, readiness: Readiness, blocker: ReadinessBlocker) {
        wait_or_pending(&mut self.listed, |listed| *listed).await;
        let (mut blocker, mut problems) = (Some(blocker), self.store.problems());
        let mut member = pin!(wait_until_member(&self.store));
        let (mut node, mut is_member, mut has_joined) = (self.store.me().node, false, false);
        let (mut starting_since, mut behind_since) = (Some(clock::now()), None::<Instant>);
        loop {
            let (now, status, peers) = (
                clock::now(),
                self.store.status(),
                self.peers.borrow().clone(),
            );
            // A restore, a recovery, a reset or corruption makes this gateway a new member.
            if std::mem::replace(&mut node, self.store.me().node) != node {
                member.set(wait_until_member(&self.store));
                (is_member, has_joined) = (false, false);
            }
            has_joined |=
                is_member && status.node == node && !status.has(Opening) && !status.has(CatchingUp);
            let reports = self.store.peer_statuses();
            let is_behind = !status.can_store() && storing_peers(&peers, &reports).next().is_some();
            behind_since = is_behind.then_some(behind_since.unwrap_or(now));
            let kinds: Vec<ProblemKind> =
                status.problems.iter().map(|problem| problem.kind).collect();
            let input = ReadinessInput {
                starting_for: starting_since.map(|since| now - since),
                behind_for: behind_since.map(|since| now - since),
                has_joined: has_joined && !status.has(SplitBrain),
                has_fault: kinds
                    .iter()
                    .any(|kind| !matches!(kind, Opening | NoLeader | CatchingUp)),
                has_peers: !peers.is_empty(),
                has_ready_peer: self.are_peers_probed
                    && may_a_ready_peer_have_a_log(&peers, &reports),
                has_joined_peer: storing_peers(&peers, &reports).any(MemberStatus::is_full_copy),
            };
            readiness.impair(impairment(&kinds));
            if is_ready(input) {
                (blocker, starting_since) = (None, None);
            } else if blocker.is_none() {
                tracing::warn!(
                    "the store is impaired or joining, unlike a peer's; reporting this gateway as not ready"
                );
                blocker = Some(readiness.block(BLOCKER));
            }
            tokio::select! {
                () = &mut member, if !is_member => is_member = true,
                () = changed_or_pending(&mut problems) => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }
}

/// An empty peer has nothing that a rollout could lose. It may wait for a voter whose pod, with
/// `OrderedReady`, is created only once this one is ready.
fn may_a_ready_peer_have_a_log(peers: &[Peer], reports: &[MemberStatus]) -> bool {
    let is_empty = |peer: &Peer| {
        reports
            .iter()
            .any(|report| *report.name == *peer.name && !report.has_log)
    };
    peers.iter().any(|peer| peer.ready && !is_empty(peer))
}

/// Returns the reports of the ready peers that can store.
fn storing_peers<'a>(
    peers: &'a [Peer],
    reports: &'a [MemberStatus],
) -> impl Iterator<Item = &'a MemberStatus> {
    let is_ready = move |name: &str| peers.iter().any(|peer| peer.ready && *peer.name == *name);
    reports
        .iter()
        .filter(move |report| report.can_store() && is_ready(&report.name))
}

/// Describes problems for `/ready`. Any caller can read it, so it omits their messages, which name
/// files and peers.
fn impairment(problems: &[ProblemKind]) -> Option<String> {
    let kinds: Vec<&str> = problems.iter().map(|kind| kind.as_str()).collect();
    (!kinds.is_empty()).then(|| {
        format!(
            "store impaired ({}): see `slimfaas store status`",
            kinds.join(", ")
        )
    })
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
    let _late = tokio::time::timeout(VOTE_TIMEOUT, role.wait_for(|role| role.votes))
        .await
        .is_err();
}

#[cfg(test)]
mod tests {
    use super::*;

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
