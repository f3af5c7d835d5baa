//! The election timer.
//!
//! This replaces openraft's election timer, which draws a node's timeout once per process and
//! checks it at fixed ticks: two followers with close timeouts then collided in one election after
//! the other. Here every timeout is drawn anew. And of two candidates, the one with more of the log
//! goes first: the other cannot win, and each of its attempts takes a term in which the first one
//! cannot win either.
//!
//! An election takes three syncs in sequence. Timeouts therefore do not run while this node writes,
//! allow for the speed of its disk, and grow after failed attempts, as the disks of its peers may
//! be slower.

use std::sync::Arc;
use std::time::Duration;

use openraft::Raft;
use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use rand::RngCore;
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::Notify;

use super::shared::StoreShared;
use super::types::{Entropy, LogId, Types};

/// A node rejects vote requests for this long after its last contact with a leader. It is three and
/// a half heartbeats.
pub(super) const LEASE: Duration = Duration::from_millis(350);

/// Margin added to the lease, because peers last heard from the leader at slightly different times.
const LEASE_MARGIN: Duration = Duration::from_millis(20);

/// Timeouts are spread over this range. A vote takes two syncs and a round trip, a small part of
/// it.
const TIMEOUT_SPREAD: Duration = Duration::from_millis(250);

/// Minimum wait for votes before the next attempt.
const VOTE_TIMEOUT: Duration = Duration::from_millis(150);

/// A write that ends this long after the start of a timeout starts it again.
const SLOW_WRITE: Duration = Duration::from_millis(50);

/// Timeouts double with each further attempt, up to this many times.
const DOUBLINGS_MAX: u32 = 3;

/// A timer that fires this late means that the process was suspended, and received no heartbeats.
/// The election timeout starts again.
const SUSPENDED_AFTER: Duration = Duration::from_millis(100);

/// Observations about leaders and candidates from calls with peers.
#[derive(Default)]
pub(super) struct ElectionState {
    /// Last contact with a leader, or with a candidate that will be one.
    leader_seen: Mutex<Option<Instant>>,
    /// Last contact with an elected leader or, as the leader, with a majority.
    contact: Mutex<Option<Instant>>,
    /// Last time that a peer turned out to have a more recent log.
    behind: Mutex<Option<Instant>>,
    /// Signals that a competing candidate has a less recent log.
    ahead: Notify,
}

impl ElectionState {
    /// Records a call of the current leader.
    pub(super) fn heard_from_leader(&self) {
        self.saw_leader();
        *self.contact.lock() = Some(clock::now());
    }

    /// Records when a majority last answered this node as their leader, and returns the last
    /// contact.
    pub(super) fn heard_from_quorum(&self, at: Option<Instant>) -> Option<Instant> {
        let mut contact = self.contact.lock();
        *contact = at.max(*contact);
        *contact
    }

    pub(super) fn last_contact(&self) -> Option<Instant> {
        *self.contact.lock()
    }

    fn saw_leader(&self) {
        *self.leader_seen.lock() = Some(clock::now());
    }

    fn leader_since(&self, since: Instant) -> Option<Instant> {
        self.leader_seen.lock().filter(|seen| *seen > since)
    }

    fn is_lease_over(&self) -> bool {
        self.leader_seen
            .lock()
            .is_none_or(|seen| clock::now().saturating_duration_since(seen) > LEASE)
    }

    /// Records an incoming vote request. If this node will grant the vote, it does not become a
    /// candidate while the vote is being written.
    pub(super) fn before_vote(&self, request: &VoteRequest<u64>, last: Option<LogId>) {
        if self.is_lease_over() && request.last_log_id >= last {
            self.saw_leader();
        }
    }

    /// Records this node's answer to a vote request.
    pub(super) fn after_vote(&self, request: &VoteRequest<u64>, response: &VoteResponse<u64>) {
        if response.vote_granted {
            self.saw_leader();
        } else if response.last_log_id > request.last_log_id && self.is_lease_over() {
            self.ahead.notify_one();
        }
    }

    /// Records a peer's answer to this node's vote request.
    pub(super) fn on_response(&self, request: &VoteRequest<u64>, response: &VoteResponse<u64>) {
        if response.vote_granted {
            return;
        }
        if response.last_log_id > request.last_log_id {
            *self.behind.lock() = Some(clock::now());
        } else if response.last_log_id < request.last_log_id && !response.vote.is_committed() {
            // The peer is a candidate in this term or a later one.
            self.ahead.notify_one();
        }
    }

    fn is_behind_since(&self, since: Instant) -> bool {
        self.behind.lock().is_some_and(|behind| behind >= since)
    }
}

/// The event that started the current timeout.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ElectionPhase {
    /// Contact with a leader.
    Following,
    /// This node's vote requests.
    Candidate,
}

/// Returns the factor of timeouts after this many elections that this node started without a leader
/// resulting.
fn backoff(attempts: u32) -> u32 {
    1 << attempts.saturating_sub(1).min(DOUBLINGS_MAX)
}

fn election_timeout(
    phase: ElectionPhase,
    attempts: u32,
    sync_time: Duration,
    random: u64,
) -> Duration {
    let spread = (TIMEOUT_SPREAD + 2 * sync_time).max(backoff(attempts) * TIMEOUT_SPREAD);
    let spread = u64::try_from(spread.as_micros()).expect("a few seconds");
    let base = match phase {
        ElectionPhase::Following => LEASE + LEASE_MARGIN,
        ElectionPhase::Candidate => VOTE_TIMEOUT,
    };
    (base + 2 * sync_time).max(backoff(attempts) * VOTE_TIMEOUT)
        + Duration::from_micros(random % spread)
}

/// Triggers elections while there is no contact with a leader. Returns when Raft has ended.
pub(super) async fn run(
    raft: Raft<Types>,
    node: u64,
    state: Arc<ElectionState>,
    shared: Arc<StoreShared>,
) {
    let leads = || raft.metrics().borrow().current_leader == Some(node);
    let mut server = raft.server_metrics();
    let (mut since, mut phase) = (clock::now(), ElectionPhase::Following);
    let (mut attempts, mut contact) = (0, None);
    loop {
        if server
            .wait_for(|now| now.current_leader != Some(node))
            .await
            .is_err()
        {
            return;
        }
        if std::mem::replace(&mut contact, state.last_contact()) != contact {
            attempts = 0;
        }
        let sync_time = shared.disk.sync_time();
        let mut until = since + election_timeout(phase, attempts, sync_time, Entropy.next_u64());
        let is_ahead = tokio::select! {
            biased;
            () = state.ahead.notified() => true,
            () = tokio::time::sleep_until(until) => false,
        };
        if phase == ElectionPhase::Candidate && !is_ahead && state.is_behind_since(since) {
            // Leaves the peer with more of the log time to win.
            until += backoff(attempts) * (VOTE_TIMEOUT + TIMEOUT_SPREAD) + 4 * sync_time;
            tokio::time::sleep_until(until).await;
        }
        let now = clock::now();
        let was_suspended = now > until + SUSPENDED_AFTER;
        // The candidate was rejected before there was a leader.
        let is_outdated = is_ahead && !state.is_lease_over();
        let is_voter = || {
            server
                .borrow()
                .membership_config
                .voter_ids()
                .any(|voter| voter == node)
        };
        if let Some(seen) = state.leader_since(since) {
            (since, phase) = (seen, ElectionPhase::Following);
        } else if was_suspended || is_outdated || !is_voter() || leads() {
            (since, phase) = (now, ElectionPhase::Following);
        } else if let Some(busy) = shared
            .disk
            .busy_until()
            .filter(|busy| *busy > since + SLOW_WRITE && !is_ahead)
        {
            since = busy;
        } else {
            (since, phase, attempts) = (now, ElectionPhase::Candidate, attempts.saturating_add(1));
            if raft.trigger().elect().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::{CommittedLeaderId, Vote};

    use super::*;

    #[test]
    fn timeouts_allow_for_slow_disks() {
        let sync = Duration::from_millis(500);
        for phase in [ElectionPhase::Following, ElectionPhase::Candidate] {
            assert!(
                election_timeout(phase, 0, sync, 0) > 2 * sync,
                "this node's disk"
            );
            assert!(
                election_timeout(phase, 4, Duration::ZERO, 0) > 2 * sync,
                "a peer's disk"
            );
            assert!(election_timeout(phase, u32::MAX, sync, u64::MAX) < 8 * sync);
        }
    }

    #[test]
    fn timeouts_outlast_the_lease() {
        let election_timeout = |phase, random| election_timeout(phase, 0, Duration::ZERO, random);
        for random in [0, 1, 12_345_678, u64::MAX] {
            let first = election_timeout(ElectionPhase::Following, random);
            assert!(
                first > LEASE && first < LEASE + LEASE_MARGIN + TIMEOUT_SPREAD,
                "{first:?}"
            );
            assert!(election_timeout(ElectionPhase::Candidate, random) >= VOTE_TIMEOUT);
        }
        assert_ne!(
            election_timeout(ElectionPhase::Candidate, 1000),
            election_timeout(ElectionPhase::Candidate, 2000)
        );
    }

    fn log(index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId::new(1, 1), index))
    }

    /// Returns whether the state has recorded a leader, being behind, and being ahead.
    fn noted(state: &ElectionState) -> (bool, bool, bool) {
        let ahead = state.ahead.notified().now_or_never().is_some();
        (
            state.leader_seen.lock().is_some(),
            state.behind.lock().is_some(),
            ahead,
        )
    }

    #[test]
    fn the_candidate_with_more_of_the_log_goes_first() {
        let request = |last| VoteRequest::new(Vote::new(3, 1), log(last));
        let response = |last, granted| VoteResponse::new(Vote::new(3, 2), log(last), granted);
        let asked = |mine, theirs, granted| {
            let state = ElectionState::default();
            state.after_vote(&request(theirs), &response(mine, granted));
            noted(&state)
        };
        assert_eq!(asked(5, 5, true), (true, false, false));
        assert_eq!(asked(6, 5, false), (false, false, true));
        assert_eq!(asked(5, 5, false), (false, false, false));
        let asks = |mine, theirs, granted| {
            let state = ElectionState::default();
            state.on_response(&request(mine), &response(theirs, granted));
            noted(&state)
        };
        assert_eq!(asks(5, 5, true), (false, false, false));
        assert_eq!(asks(5, 6, false), (false, true, false));
        assert_eq!(asks(6, 5, false), (false, false, true));
        assert_eq!(asks(5, 5, false), (false, false, false));
    }

    #[test]
    fn does_not_compete_with_a_candidate_that_it_votes_for() {
        let request = VoteRequest::new(Vote::new(3, 1), log(5));
        let state = ElectionState::default();
        state.before_vote(&request, log(6));
        assert_eq!(noted(&state), (false, false, false));
        state.before_vote(&request, log(5));
        assert_eq!(noted(&state), (true, false, false));
        // Rejected because of the lease, not because of the log.
        state.after_vote(&request, &VoteResponse::new(Vote::new(3, 2), log(6), false));
        assert_eq!(noted(&state), (true, false, false));
    }
}
