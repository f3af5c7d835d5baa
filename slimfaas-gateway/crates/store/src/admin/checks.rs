//! Decides whether a cluster is healthy, and whether a restore, a recovery or a reset is safe.
//!
//! Pure.

use std::collections::BTreeSet;

use crate::state::inventory::Inventory;
use crate::status::{MemberStatus, ProblemKind, UNSET};

/// The status of all members, as one of them sees it.
#[derive(Clone, Debug, Default)]
pub struct ClusterStatus {
    /// The member that was asked.
    pub me: MemberStatus,
    /// The peers that answered, whatever their cluster.
    pub peers: Vec<MemberStatus>,
    /// Names of the voters and listed peers that did not answer.
    pub silent: BTreeSet<String>,
    /// The content of the member that was asked; `None` if it cannot be read at present.
    pub inventory: Option<Inventory>,
}

impl ClusterStatus {
    /// Returns all members that answered.
    pub fn members(&self) -> impl Iterator<Item = &MemberStatus> {
        self.peers.iter().chain([&self.me])
    }

    /// Returns whether all members answer, vote in the same cluster, have a leader and have no
    /// problem.
    pub fn is_healthy(&self) -> bool {
        self.silent.is_empty() && self.members().all(|member| self.is_healthy_member(member))
    }

    fn is_healthy_member(&self, member: &MemberStatus) -> bool {
        member.cluster == self.me.cluster
            && member.votes
            && member.leader.is_some()
            && member.problems.is_empty()
    }

    /// Returns the ids of the members' present and former clusters.
    pub(super) fn clusters(&self) -> impl Iterator<Item = u64> {
        let clusters = self
            .members()
            .flat_map(|member| member.replaces.iter().copied().chain([member.cluster]));
        clusters.filter(|cluster| *cluster != UNSET)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoreContent {
    Counted(Inventory),
    /// The files cannot be read, for this reason.
    Unreadable(String),
}

impl Default for StoreContent {
    fn default() -> Self {
        Self::Counted(Inventory::default())
    }
}

/// The facts on which the checks decide.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreSurvey {
    pub(super) status: ClusterStatus,
    /// The voters in this member's state.
    pub(super) voters: BTreeSet<u64>,
    /// True if a leader has just confirmed to this member that it has a majority.
    pub(super) has_leader: bool,
    pub(super) content: StoreContent,
}

impl StoreSurvey {
    /// Returns the peers whose log has the same history as this member's.
    fn replicas(&self) -> impl Iterator<Item = &MemberStatus> {
        let ClusterStatus { me, peers, .. } = &self.status;
        peers
            .iter()
            .filter(move |peer| peer.cluster == me.cluster && !me.has(ProblemKind::LogConflict))
    }

    /// Returns whether the other voters that meet a condition are a majority.
    pub(super) fn has_other_majority(&self, counts: fn(&MemberStatus) -> bool) -> bool {
        let voters = self
            .replicas()
            .filter(|peer| counts(peer) && self.voters.contains(&peer.node));
        2 * voters.count() > self.voters.len()
    }

    /// Returns whether the cluster keeps its content and its quorum without this member.
    pub(super) fn is_redundant(&self) -> bool {
        self.has_other_majority(|peer| peer.can_store() && peer.is_full_copy())
    }

    /// Returns what is known to be lost with this member's store.
    pub(super) fn loss(&self) -> Inventory {
        match &self.content {
            StoreContent::Counted(inventory) => inventory.loss(),
            StoreContent::Unreadable(_) => Inventory::default(),
        }
    }
}

const RECOVERY_ADVICE: &str = "See `slimfaas store status`; --force recovers here anyway";

/// The reason why an operation needs `--force`. The text names the next step.
#[derive(Debug, thiserror::Error)]
pub enum UnsafeOperation {
    /// The store that would be discarded holds these items.
    #[error(
        "the content of this gateway's store would be lost: {0}. Wait until that is delivered or \
         has expired (a paused queue must be resumed), or take a backup and add --force"
    )]
    WouldLose(Inventory),
    /// The store that would be discarded cannot be read, for this reason.
    #[error(
        "this gateway's store may hold requests, but cannot be read ({0}). --force discards it"
    )]
    MayHoldWork(String),
    /// The store to be recovered cannot be read, for this reason.
    #[error("this gateway's store cannot be read: {0}")]
    Unreadable(String),
    /// There is no log to recover.
    #[error(
        "this gateway has no log, so the store would be empty. Recover on a gateway that has \
         one, or restore a backup. {RECOVERY_ADVICE}"
    )]
    NoLog,
    /// The peer with this name has replaced the cluster.
    #[error("{0} has already restored or recovered the store. {RECOVERY_ADVICE}")]
    AlreadyReplaced(String),
    /// The cluster has a leader, or enough other members to elect one.
    #[error("the store has a working leader, and needs no recovery. {RECOVERY_ADVICE}")]
    ClusterAvailable,
    /// The peer with this name has more of the log.
    #[error("{0} has a longer log: recover on that gateway. {RECOVERY_ADVICE}")]
    LongerLog(String),
    /// The peer with this name has caught up further.
    #[error(
        "this gateway has not caught up, and may lack bodies: recover on {0}, unless its log is \
         shorter. {RECOVERY_ADVICE}"
    )]
    FullerCopy(String),
    /// The cluster needs this member's vote or content.
    #[error(
        "the other voters are not a working majority that has caught up, so the store would lose \
         its quorum and may lose what this gateway holds: {0}. Wait until \
         `slimfaas store status` shows them healthy, or add --force"
    )]
    LosesQuorum(Inventory),
    /// The peers have not fetched all body files in time.
    #[error(
        "a peer still lacks large bodies, of which this gateway may have the only copy. Check \
         `slimfaas_bodies_missing` and the peers' logs, and try again, or add --force"
    )]
    PeersLackBodies,
}

pub(super) type SafetyCheck = fn(&StoreSurvey) -> Result<(), UnsafeOperation>;

pub(super) fn restore(survey: &StoreSurvey) -> Result<(), UnsafeOperation> {
    if let StoreContent::Unreadable(reason) = &survey.content {
        return Err(UnsafeOperation::MayHoldWork(reason.clone()));
    }

    let loss = survey.loss();
    if loss.is_empty() {
        Ok(())
    } else {
        Err(UnsafeOperation::WouldLose(loss))
    }
}

/// Checks that a recovery is needed, and that this member has the best copy to recover from.
pub(super) fn recover(survey: &StoreSurvey) -> Result<(), UnsafeOperation> {
    let ClusterStatus { me, peers, .. } = &survey.status;
    if let StoreContent::Unreadable(reason) = &survey.content {
        return Err(UnsafeOperation::Unreadable(reason.clone()));
    }
    if !me.has_log {
        return Err(UnsafeOperation::NoLog);
    }

    if let Some(successor) = me.successor_among(peers) {
        return Err(UnsafeOperation::AlreadyReplaced(successor.name.clone()));
    }
    if survey.has_leader || survey.has_other_majority(MemberStatus::can_store) {
        return Err(UnsafeOperation::ClusterAvailable);
    }

    // The peers' copies are discarded afterwards, so none may have more entries or bodies.
    if let Some(longest) = survey.replicas().max_by_key(|peer| peer.log_rank())
        && longest.log_rank() > me.log_rank()
    {
        return Err(UnsafeOperation::LongerLog(longest.name.clone()));
    }
    if let Some(peer) = survey
        .replicas()
        .find(|peer| has_more_complete_copy(peer, me))
    {
        return Err(UnsafeOperation::FullerCopy(peer.name.clone()));
    }
    Ok(())
}

/// Returns whether `peer` has caught up further than `me`. Voters that have restarted without a
/// leader are all catching up, and none is better than another.
fn has_more_complete_copy(peer: &MemberStatus, me: &MemberStatus) -> bool {
    (peer.votes, peer.is_full_copy()) > (me.votes, me.is_full_copy())
}

pub(super) fn reset(survey: &StoreSurvey) -> Result<(), UnsafeOperation> {
    if survey.is_redundant() {
        return Ok(());
    }

    let me = &survey.status.me;
    // A joint membership may need a member whose promotion is not complete.
    let may_vote = me.votes || survey.voters.contains(&me.node);
    let is_needed_by_peers = may_vote && survey.voters.len() > 1;
    // With these problems, the member is meant to leave its cluster, or takes no part in it.
    let is_leaving = me.has(ProblemKind::SplitBrain)
        || me.has(ProblemKind::Replaced)
        || me.has(ProblemKind::LogConflict);
    if is_needed_by_peers && !is_leaving {
        return Err(UnsafeOperation::LosesQuorum(survey.loss()));
    }

    // The content is discarded, as by a restore.
    restore(survey)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::inventory::StateKind;
    use crate::status::StoreProblem;

    /// Returns the survey of `a` in a healthy cluster of three that holds work.
    fn healthy() -> StoreSurvey {
        let [me, b, c] = [("a", 1), ("b", 2), ("c", 3)].map(|(name, node)| MemberStatus {
            name: name.to_owned(),
            node,
            cluster: 7,
            has_log: true,
            leader: Some("b".to_owned()),
            votes: true,
            ..MemberStatus::default()
        });
        let status = ClusterStatus {
            me,
            peers: vec![b, c],
            ..ClusterStatus::default()
        };
        StoreSurvey {
            status,
            voters: [1, 2, 3].into(),
            has_leader: true,
            content: StoreContent::Counted(Inventory::from_iter([(StateKind::Results, 2)])),
        }
    }

    fn without_quorum() -> StoreSurvey {
        let mut survey = StoreSurvey {
            has_leader: false,
            ..healthy()
        };
        for peer in &mut survey.status.peers {
            peer.leader = None;
        }
        survey
    }

    fn with_problem(kind: ProblemKind, mut survey: StoreSurvey) -> StoreSurvey {
        survey.status.me.problems.push(StoreProblem::new(kind, ""));
        survey
    }

    #[track_caller]
    fn check(operation: SafetyCheck, survey: &StoreSurvey, expected: &str) {
        let outcome = match operation(survey) {
            Ok(()) => "allowed".to_owned(),
            Err(refusal) => refusal.to_string(),
        };
        assert!(outcome.contains(expected), "{outcome}");
    }

    #[test]
    fn recovers_only_the_best_survivor_of_a_cluster_without_a_leader() {
        check(recover, &healthy(), "working leader");

        let mut cut_off = StoreSurvey {
            has_leader: false,
            ..healthy()
        };
        check(recover, &cut_off, "working leader");

        cut_off.status.peers[0].last_term = 9;
        check(
            recover,
            &with_problem(ProblemKind::LogConflict, cut_off),
            "allowed",
        );

        let mut survey = without_quorum();
        check(recover, &survey, "allowed");

        survey.status.me.last_log = 99;
        survey.status.peers[1].last_term = 1;
        check(recover, &survey, "c has a longer log");

        survey.status.peers[1].cluster = 8;
        check(recover, &survey, "allowed");

        survey.status.peers[1].replaces = vec![7];
        check(recover, &survey, "c has already");

        check(recover, &StoreSurvey::default(), "has no log");
    }

    fn peers_behind(mut survey: StoreSurvey) -> StoreSurvey {
        for peer in &mut survey.status.peers {
            peer.problems
                .push(StoreProblem::new(ProblemKind::CatchingUp, ""));
        }
        survey
    }

    #[test]
    fn a_member_that_has_not_caught_up_is_no_copy() {
        check(reset, &peers_behind(healthy()), "has caught up");

        let behind = with_problem(ProblemKind::CatchingUp, without_quorum());
        check(recover, &behind, "recover on b");

        let mut all_behind = peers_behind(behind);
        check(recover, &all_behind, "allowed");

        all_behind.status.me.votes = false;
        check(recover, &all_behind, "recover on b");
    }

    #[test]
    fn a_reset_loses_neither_work_nor_the_quorum() {
        check(reset, &healthy(), "allowed");
        check(
            reset,
            &with_problem(ProblemKind::LogConflict, healthy()),
            "would be lost: 2 results.",
        );

        let mut degraded = StoreSurvey {
            content: StoreContent::default(),
            ..healthy()
        };
        degraded.status.peers[1].node = 9;
        check(reset, &degraded, "lose its quorum");
        let mut in_promotion = degraded.clone();
        in_promotion.status.me.votes = false;
        check(reset, &in_promotion, "lose its quorum");
        check(
            reset,
            &with_problem(ProblemKind::SplitBrain, degraded),
            "allowed",
        );

        check(
            reset,
            &with_problem(ProblemKind::Replaced, without_quorum()),
            "would be lost: 2 results.",
        );

        let unreadable = StoreSurvey {
            content: StoreContent::Unreadable("corrupt".to_owned()),
            ..StoreSurvey::default()
        };
        check(reset, &unreadable, "cannot be read");
    }

    #[test]
    fn a_cluster_is_healthy_only_if_every_member_is() {
        assert!(healthy().status.is_healthy());
        assert!(!without_quorum().status.is_healthy());

        let diverged = with_problem(ProblemKind::Diverged, healthy());
        assert!(!diverged.status.is_healthy());

        let mut with_silent_peer = healthy().status;
        with_silent_peer.silent.insert("d".to_owned());
        assert!(!with_silent_peer.is_healthy());
    }
}
