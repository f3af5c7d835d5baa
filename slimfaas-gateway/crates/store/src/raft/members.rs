//! Raft membership. The leader reconciles it with the desired nodes (`StoreOptions::desired`): new nodes
//! are learners until they have the log, then voters; those that a scale-down removed, or that
//! returned with another disk, are removed.
//!
//! A node that stops or is silent, for however long, remains a voter (for an even number of voters
//! see `StoreNode::leave`). Otherwise an orderly stop of all nodes would shrink the voters to the
//! last one, and the loss of its disk would lose everything. Only a scale-down shrinks the voters,
//! as soon as it is known, while the removed nodes still run and help to commit the change; and
//! only if the remaining ones are a working majority with the whole log by themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use parking_lot::Mutex;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::changed_or_pending;
use tokio::sync::Notify;

use super::links::PeerLinks;
use super::machine::Raft;
use super::proposer::StoreContext;
use super::types::{RaftMember, Types};
use crate::status::{MemberStatus, ProblemKind, UNSET};

/// A learner may vote once it lacks at most this many entries.
const LEARNER_LAG_MAX: u64 = 200;

/// Timeout of a membership change, which commits two entries.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A node that asked to be removed may be added again after this time.
const LEAVE_PERIOD: Duration = Duration::from_secs(3);

/// Nodes that stop and asked to be removed.
#[derive(Clone, Default)]
pub(super) struct Departures {
    leaving: Arc<Mutex<BTreeMap<u64, Instant>>>,
    added: Arc<Notify>,
}

impl Departures {
    pub(super) fn add(&self, node: u64) {
        self.leaving.lock().insert(node, clock::now());
        self.added.notify_one();
    }

    fn current(&self) -> BTreeSet<u64> {
        let mut leaving = self.leaving.lock();
        let now = clock::now();
        leaving.retain(|_, asked| now.saturating_duration_since(*asked) < LEAVE_PERIOD);
        leaving.keys().copied().collect()
    }
}

/// The leader's view of the members and peers.
#[derive(Debug, Default)]
struct MembershipView {
    /// The leader.
    leader: u64,
    /// The leader's name, if the membership has another: its files were moved, or restored while it
    /// was stopped.
    new_name: Option<String>,
    voters: BTreeSet<u64>,
    /// The future voters of a change that a former leader did not complete. Until it is completed,
    /// two majorities are needed.
    pending_voters: Option<BTreeSet<u64>>,
    /// All members by name, voters or not.
    members: BTreeMap<u64, String>,
    /// Members that have almost all of the log.
    caught_up: BTreeSet<u64>,
    /// Peers that answer, with their ids; without this node.
    reachable: BTreeMap<String, u64>,
    /// Peers that are discovered, whether or not they answer.
    discovered: BTreeSet<String>,
    /// Members that are not desired any more, whether or not they still run.
    surplus: BTreeSet<u64>,
    leaving: BTreeSet<u64>,
}

impl MembershipView {
    fn is_leaving(&self, node: u64) -> bool {
        self.leaving.contains(&node) || self.surplus.contains(&node)
    }

    fn is_reachable(&self, node: u64) -> bool {
        node == self.leader || self.reachable.values().any(|reachable| *reachable == node)
    }

    /// Returns whether these voters could commit by themselves at once.
    fn is_working_majority(&self, voters: &BTreeSet<u64>) -> bool {
        let working = voters.iter().filter(|node| self.can_commit(**node));
        working.count() * 2 > voters.len()
    }

    fn can_commit(&self, node: u64) -> bool {
        node == self.leader || (self.is_reachable(node) && self.caught_up.contains(&node))
    }

    /// Returns whether another node has the member's name now, because its disk was lost.
    fn is_replaced(&self, node: u64) -> bool {
        let Some(name) = self.members.get(&node) else {
            return false;
        };
        self.reachable
            .get(name)
            .is_some_and(|reachable| *reachable != node)
    }

    /// Returns whether the member has stopped for good.
    fn is_gone(&self, node: u64) -> bool {
        // A surplus node remains a learner while it runs, as it still delivers.
        let is_scaled_down = self.surplus.contains(&node) && !self.is_reachable(node);
        is_scaled_down || self.leaving.contains(&node)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum MembershipChange {
    AddLearner {
        node: u64,
        name: String,
    },
    /// Replaces the voters. Other members are removed, unless they are learners.
    Vote(BTreeSet<u64>),
    Forget(u64),
    Rename(u64, String),
}

/// The next change that brings the members closer to the desired nodes.
fn plan(view: &MembershipView) -> Option<MembershipChange> {
    // The name is corrected before peers join, because they call the leader by it.
    if let Some(name) = &view.new_name
        && view.voters.len() == 1
    {
        return Some(MembershipChange::Rename(view.leader, name.clone()));
    }
    if let Some(voters) = &view.pending_voters {
        return Some(MembershipChange::Vote(voters.clone()));
    }

    plan_demotion(view)
        .or_else(|| plan_learner(view))
        .or_else(|| plan_promotion(view))
        .or_else(|| plan_removal(view))
}

/// Takes the vote from nodes that leave, if the others can do without them.
fn plan_demotion(view: &MembershipView) -> Option<MembershipChange> {
    let mut remaining = view.voters.clone();
    remaining.retain(|node| !view.is_leaving(*node));
    if remaining == view.voters || !view.is_working_majority(&remaining) {
        return None;
    }
    Some(MembershipChange::Vote(remaining))
}

/// Adds a peer that is not a member yet.
fn plan_learner(view: &MembershipView) -> Option<MembershipChange> {
    // The change could not be committed, but the peer would get a copy of the store at once.
    if !view.is_working_majority(&view.voters) {
        return None;
    }

    let (name, node) = view
        .reachable
        .iter()
        .find(|(_, node)| !view.members.contains_key(node) && !view.leaving.contains(node))?;
    Some(MembershipChange::AddLearner {
        node: *node,
        name: name.clone(),
    })
}

/// Gives the vote to learners that have caught up, and takes it from the nodes that they replace.
/// Returns `None` if the voters should stay as they are for now.
fn plan_promotion(view: &MembershipView) -> Option<MembershipChange> {
    let mut next_voters = view.voters.clone();
    next_voters.retain(|node| !view.is_replaced(*node));
    let replaces_a_voter = next_voters.len() < view.voters.len();

    for &node in view.reachable.values() {
        if view.caught_up.contains(&node) && !view.is_leaving(node) {
            next_voters.insert(node);
        }
    }

    let should_wait = if replaces_a_voter {
        // Only a scale-down shrinks the voters, so the successor must catch up first.
        next_voters.len() < view.voters.len()
    } else {
        // Two voters are worse than one, as the failure of either stops both. An even number is
        // skipped if more nodes are discovered.
        let discovered_with_leader = view.discovered.len() + 1;
        next_voters.len().is_multiple_of(2) && discovered_with_leader > next_voters.len()
    };
    if should_wait || next_voters == view.voters {
        return None;
    }
    Some(MembershipChange::Vote(next_voters))
}

/// Removes a learner that will not return.
fn plan_removal(view: &MembershipView) -> Option<MembershipChange> {
    view.members
        .keys()
        .filter(|node| !view.voters.contains(node))
        .find(|node| view.is_replaced(**node) || view.is_gone(**node))
        .map(|node| MembershipChange::Forget(*node))
}

/// Reconciles the membership with the desired nodes, while this node leads.
pub(super) async fn run(context: StoreContext, departures: Departures) {
    let StoreContext { raft, links, .. } = &context;
    let mut reports = context.shared.health.reports.subscribe();
    let mut role = context.shared.role.subscribe();
    let mut desired = links.desired.clone();

    loop {
        // The reports are published after every poll of the peers, so a retry needs no timer.
        tokio::select! {
            biased;
            () = departures.added.notified() => {}
            () = changed_or_pending(&mut reports) => {}
            () = changed_or_pending(&mut role) => {}
            () = changed_or_pending(&mut desired) => {}
        }

        // A replaced cluster keeps its membership, so that it does not take back the members that
        // have left to join its successor.
        if !context.is_leader() || context.shared.has(ProblemKind::Replaced) {
            // `reconcile` may have turned off Raft's ticks while this node was the only member.
            raft.runtime_config().tick(true);
            continue;
        }

        let mut view = observe(&context, &context.shared.peer_reports(), &departures);
        // A peer may have stopped since the last poll, and a change takes effect before its commit.
        if plan(&view).is_some() {
            let has_log = true;
            view = observe(&context, &links.poll(has_log).await, &departures);
        }

        reconcile(raft, &view).await;
    }
}

/// Makes the next change of the membership, if one is needed.
async fn reconcile(raft: &Raft, view: &MembershipView) {
    let change = plan(view);

    // Ticks only send heartbeats. A leader without peers needs none, and an idle laptop can sleep.
    let has_peers = view.members.keys().ne([&view.leader]);
    raft.runtime_config().tick(change.is_some() || has_peers);

    let Some(change) = change else { return };
    tracing::info!(?change, "changing the store's membership");
    if let Ok(Err(error)) = tokio::time::timeout(CHANGE_TIMEOUT, apply(raft, change)).await {
        let error = error.to_string();
        tracing::warn!(error, "failed to change the store's membership; will retry");
    }
}

/// Builds the leader's view from Raft's membership, the desired nodes, and the discovered peers'
/// status `reports`.
fn observe(
    context: &StoreContext,
    reports: &[MemberStatus],
    departures: &Departures,
) -> MembershipView {
    let links = &context.links;
    let desired = links.desired.borrow().clone();
    let metrics = context.raft.metrics().borrow_watched().clone();

    let membership = metrics.membership_config.membership();
    let mut view = MembershipView {
        leader: links.node,
        voters: membership.voter_ids().collect(),
        caught_up: caught_up(&metrics),
        leaving: departures.current(),
        ..MembershipView::default()
    };
    // More than one set of voters means that a change is incomplete.
    if let [_, .., future_voters] = membership.get_joint_config().as_slice() {
        view.pending_voters = Some(future_voters.clone());
    }

    for (&node, RaftMember { name }) in membership.nodes() {
        view.members.insert(node, name.clone());
        if desired.exclude(name) {
            view.surplus.insert(node);
        }
        // The names differ if the leader's files were moved or restored from another gateway.
        if node == links.node && **name != *links.name {
            view.new_name = Some(links.name.to_string());
        }
    }

    let peers = links.peers.borrow();
    let others = peers.iter().filter(|peer| peer.name != links.name);
    view.discovered = others.map(|peer| peer.name.to_string()).collect();

    for report in reports {
        if view.discovered.contains(&report.name) && may_join(links, report) {
            view.reachable.insert(report.name.clone(), report.node);
        }
    }

    // While the store awaits peers it rejects requests. Treating only the peers that answer as
    // discovered keeps their promotion from waiting for one that cannot join.
    if context.shared.has(ProblemKind::AwaitingPeers) {
        view.discovered = view.reachable.keys().cloned().collect();
    }
    view
}

/// Returns the members that have almost all of the leader's log.
fn caught_up(metrics: &RaftMetrics<Types>) -> BTreeSet<u64> {
    let last = metrics.last_log_index.unwrap_or(0);
    let replication = metrics.replication.iter().flatten();
    replication
        .filter(|(_, matching)| matching.is_some_and(|id| id.index + LEARNER_LAG_MAX >= last))
        .map(|(node, _)| *node)
        .collect()
}

/// A node of another cluster cannot join, whatever its name.
fn may_join(links: &PeerLinks, peer: &MemberStatus) -> bool {
    let is_new = peer.cluster == UNSET && !peer.has_log;
    is_new || peer.cluster == links.cluster()
}

type MembershipError = RaftError<Types, ClientWriteError<Types>>;

async fn apply(raft: &Raft, change: MembershipChange) -> Result<(), MembershipError> {
    let members = match change {
        MembershipChange::AddLearner { node, name } => {
            let wait_for_catch_up = false;
            raft.add_learner(node, RaftMember { name }, wait_for_catch_up)
                .await?;
            return Ok(());
        }
        MembershipChange::Vote(voters) => ChangeMembers::ReplaceAllVoters(voters),
        MembershipChange::Rename(node, name) => {
            ChangeMembers::SetNodes([(node, RaftMember { name })].into())
        }
        MembershipChange::Forget(node) => ChangeMembers::RemoveNodes([node].into()),
    };

    let retain_as_learners = false;
    raft.change_membership(members, retain_as_learners).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 is `a`, and leads. Upper-case letters are voters, lower-case ones learners that have
    /// the log.
    fn view(members: &str, reachable: &[(&str, u64)]) -> MembershipView {
        let mut view = MembershipView {
            leader: 1,
            ..MembershipView::default()
        };

        for letter in members.chars() {
            let name = letter.to_ascii_lowercase();
            let node = u64::from(name as u8 - b'a' + 1);
            view.members.insert(node, name.to_string());
            view.caught_up.insert(node);
            if letter.is_ascii_uppercase() {
                view.voters.insert(node);
            }
        }

        for &(name, node) in reachable {
            view.reachable.insert(name.to_owned(), node);
            view.discovered.insert(name.to_owned());
        }
        view
    }

    #[track_caller]
    fn check(situation: &MembershipView, expected: Option<MembershipChange>) {
        assert_eq!(plan(situation), expected, "{situation:?}");
    }

    fn vote(nodes: &[u64]) -> Option<MembershipChange> {
        Some(MembershipChange::Vote(nodes.iter().copied().collect()))
    }

    fn learner(node: u64, name: &str) -> Option<MembershipChange> {
        let name = name.to_owned();
        Some(MembershipChange::AddLearner { node, name })
    }

    #[test]
    fn grows_from_one_to_three_voters_in_one_step() {
        let peers = [("b", 2), ("c", 3)];
        check(&view("A", &[]), None);
        check(&view("A", &peers), learner(2, "b"));
        check(&view("Ab", &peers), learner(3, "c"));
        check(&view("Abc", &peers), vote(&[1, 2, 3]));
        check(&view("ABC", &peers), None);
    }

    #[test]
    fn a_sole_voter_corrects_its_name_before_peers_join() {
        let moved = MembershipView {
            new_name: Some("z".to_owned()),
            ..view("A", &[("a", 2)])
        };
        check(&moved, Some(MembershipChange::Rename(1, "z".to_owned())));
    }

    #[test]
    fn a_learner_votes_once_it_has_the_log() {
        let mut behind = view("Abc", &[("b", 2), ("c", 3)]);
        behind.caught_up.remove(&3);
        check(&behind, None);
    }

    #[test]
    fn has_two_voters_if_no_more_nodes_are_listed() {
        check(&view("Ab", &[("b", 2)]), vote(&[1, 2]));
    }

    #[test]
    fn replaces_a_node_that_lost_its_disk() {
        let peers = [("b", 9), ("c", 3)];
        let mut now = view("ABC", &peers);
        check(&now, learner(9, "b"));

        now.members.insert(9, "b".to_owned());
        check(&now, None);

        now.caught_up.insert(9);
        check(&now, vote(&[1, 3, 9]));

        now.voters = [1, 3, 9].into();
        check(&now, Some(MembershipChange::Forget(2)));
    }

    #[test]
    fn a_leader_without_a_majority_adds_no_learner() {
        check(&view("ABC", &[("b", 8), ("c", 9)]), None);
    }

    #[test]
    fn completes_a_change_of_a_former_leader() {
        let mut now = view("ABCI", &[("b", 2), ("c", 9)]);
        now.members.insert(9, "c".to_owned());
        now.pending_voters = Some([1, 2, 9].into());
        check(&now, vote(&[1, 2, 9]));
        now.leaving = [2].into();
        check(&now, vote(&[1, 2, 9]));
    }

    #[test]
    fn removes_nodes_that_leave_or_were_scaled_down() {
        let mut now = view("ABC", &[("b", 2), ("c", 3)]);
        now.leaving = [3].into();
        check(&now, vote(&[1, 2]));

        now.leaving = [1].into();
        check(&now, vote(&[2, 3]));

        now.leaving = BTreeSet::new();
        now.surplus = [2].into();
        check(&now, vote(&[1, 3]));

        // This includes the leader.
        now.surplus = [1, 2].into();
        check(&now, vote(&[3]));

        let mut last = view("A", &[]);
        last.leaving = [1].into();
        check(&last, None);
    }

    #[test]
    fn an_absent_voter_remains_a_voter() {
        check(&view("ABC", &[("b", 2)]), None);
        check(&view("ABC", &[]), None);
    }

    #[test]
    fn keeps_voters_that_the_remaining_ones_need() {
        // One of the two remaining nodes is unreachable.
        let mut now = view("ABC", &[("c", 3)]);
        now.surplus = [3].into();
        check(&now, None);

        now.reachable.insert("b".to_owned(), 2);
        now.caught_up.remove(&2);
        check(&now, None);

        now.caught_up.insert(2);
        check(&now, vote(&[1, 2]));

        // The only remaining one has lost its disk, and has to catch up first.
        let mut now = view("ABC", &[("b", 2), ("c", 9)]);
        now.surplus = [1, 2].into();
        check(&now, learner(9, "c"));

        now.members.insert(9, "c".to_owned());
        check(&now, None);

        now.caught_up.insert(9);
        check(&now, vote(&[1, 2, 9]));

        now.voters = [1, 2, 9].into();
        check(&now, vote(&[9]));
    }

    #[test]
    fn surplus_nodes_follow_the_log_until_they_end() {
        let mut now = view("Abc", &[("b", 2), ("c", 3)]);
        now.surplus = [2, 3].into();
        check(&now, None);

        now.reachable.remove("c");
        check(&now, Some(MembershipChange::Forget(3)));
    }

    #[test]
    fn delays_readding_a_departed_node() {
        let mut now = view("AB", &[("b", 2), ("c", 3)]);
        now.leaving = [3].into();
        check(&now, None);

        now.leaving = BTreeSet::new();
        check(&now, learner(3, "c"));
    }
}
