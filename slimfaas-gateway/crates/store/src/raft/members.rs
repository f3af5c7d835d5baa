//! Raft membership. The leader reconciles it with the desired nodes ([`DesiredNodes`]): new nodes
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

use openraft::{ChangeMembers, Raft, RaftMetrics};
use parking_lot::Mutex;
use slimfaas_model::peer::{DesiredNodes, Peer};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::changed_or_pending;
use tokio::sync::Notify;

use super::links::PeerLinks;
use super::proposer::StoreContext;
use super::types::{RaftMember, Types};
use crate::status::{MemberStatus, ProblemKind, UNSET};

/// Interval at which the leader reconciles even if no change was reported.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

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
    me: u64,
    /// The leader's name, if the membership has another: its files were moved, or restored while it
    /// was stopped.
    new_name: Option<String>,
    voters: BTreeSet<u64>,
    /// The future voters of a change that a former leader did not complete. Until it is completed,
    /// two majorities are needed.
    begun: Option<BTreeSet<u64>>,
    /// All members by name, voters or not.
    members: BTreeMap<u64, String>,
    /// Members that have almost all of the log.
    caught_up: BTreeSet<u64>,
    /// Peers that answer, with their ids; without this node.
    present: BTreeMap<String, u64>,
    /// Peers that are listed, whether or not they answer.
    listed: BTreeSet<String>,
    /// Members that are not desired any more, whether or not they still run.
    surplus: BTreeSet<u64>,
    leaving: BTreeSet<u64>,
}

impl MembershipView {
    fn leaves(&self, node: u64) -> bool {
        self.leaving.contains(&node) || self.surplus.contains(&node)
    }

    fn is_present(&self, node: u64) -> bool {
        node == self.me || self.present.values().any(|present| *present == node)
    }

    /// Returns whether these voters could commit by themselves at once.
    fn is_working_majority(&self, voters: &BTreeSet<u64>) -> bool {
        let is_up = |node: &&u64| {
            self.is_present(**node) && (**node == self.me || self.caught_up.contains(node))
        };
        voters.iter().filter(is_up).count() * 2 > voters.len()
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
fn plan(now: &MembershipView) -> Option<MembershipChange> {
    // Before peers join, which call the leader by its name.
    if let Some(name) = now.new_name.as_ref().filter(|_| now.voters.len() == 1) {
        return Some(MembershipChange::Rename(now.me, name.clone()));
    }
    if let Some(voters) = &now.begun {
        return Some(MembershipChange::Vote(voters.clone()));
    }
    let remaining: BTreeSet<u64> = now
        .voters
        .iter()
        .copied()
        .filter(|node| !now.leaves(*node))
        .collect();
    if remaining != now.voters && now.is_working_majority(&remaining) {
        return Some(MembershipChange::Vote(remaining));
    }
    let newcomer = now
        .present
        .iter()
        .find(|(_, node)| !now.members.contains_key(node) && !now.leaving.contains(node));
    if let Some((name, node)) = newcomer {
        return Some(MembershipChange::AddLearner {
            node: *node,
            name: name.clone(),
        });
    }
    // Another node has the name now: the former disk is lost.
    let is_replaced = |node: &u64| {
        let successor = now.members.get(node).and_then(|name| now.present.get(name));
        successor.is_some_and(|present| present != node)
    };
    let may_vote = |node: &u64| now.caught_up.contains(node) && !now.leaves(*node);
    let ready: BTreeSet<u64> = now.present.values().copied().filter(may_vote).collect();
    let mut wanted: BTreeSet<u64> = now
        .voters
        .iter()
        .copied()
        .filter(|node| !is_replaced(node))
        .collect();
    let lost = now.voters.len() - wanted.len();
    wanted.extend(&ready);
    // Two voters are worse than one, as the failure of either stops both. An even number is skipped
    // if more nodes are listed.
    let is_odd_later = wanted.len().is_multiple_of(2) && now.listed.len() + 1 > wanted.len();
    if wanted != now.voters
        && (lost > 0 || !is_odd_later)
        && (lost == 0 || wanted.len() >= now.voters.len())
    {
        return Some(MembershipChange::Vote(wanted));
    }
    // A surplus node remains a learner while it runs, as it still delivers.
    let is_gone = |node: u64| {
        now.leaving.contains(&node) || now.surplus.contains(&node) && !now.is_present(node)
    };
    let is_useless =
        |node: &&u64| !now.voters.contains(node) && (is_replaced(node) || is_gone(**node));
    now.members
        .keys()
        .find(is_useless)
        .map(|node| MembershipChange::Forget(*node))
}

pub(super) async fn run(context: StoreContext, departures: Departures) {
    let StoreContext { raft, links, .. } = &context;
    let mut peers = links.peers.clone();
    let mut desired = links.desired.clone();
    loop {
        let _woken = tokio::time::timeout(RECONCILE_INTERVAL, async {
            tokio::select! {
                biased;
                () = departures.added.notified() => {}
                () = changed_or_pending(&mut peers) => {}
                () = changed_or_pending(&mut desired) => {}
            }
        })
        .await;
        // Members that leave a replaced cluster are to join its successor.
        if !context.leads() || context.shared.has(ProblemKind::Replaced) {
            raft.runtime_config().tick(true);
            continue;
        }
        let metrics = raft.metrics().borrow().clone();
        let listed = peers.borrow_and_update().clone();
        let desired = desired.borrow_and_update().clone();
        let mut view = observe(links, &metrics, &listed, &desired, departures.current()).await;
        // Requests are rejected meanwhile, so a peer that cannot join is not waited for.
        if context.shared.has(ProblemKind::AwaitingPeers) {
            view.listed = view.present.keys().cloned().collect();
        }
        let change = plan(&view);
        // Ticks only send heartbeats. A leader without peers needs none, and an idle laptop can
        // sleep.
        raft.runtime_config()
            .tick(change.is_some() || view.members.keys().ne([&view.me]));
        if let Some(change) = change {
            tracing::info!(?change, "changing the store's membership");
            if let Ok(Err(error)) = tokio::time::timeout(CHANGE_TIMEOUT, apply(raft, change)).await
            {
                tracing::warn!(error, "failed to change the store's membership; will retry");
            }
        }
    }
}

/// Asks the listed peers for their ids, and compares them with the members.
async fn observe(
    links: &PeerLinks,
    metrics: &RaftMetrics<u64, RaftMember>,
    listed: &[Peer],
    desired: &DesiredNodes,
    leaving: BTreeSet<u64>,
) -> MembershipView {
    let membership = metrics.membership_config.membership();
    let members: BTreeMap<u64, String> = membership
        .nodes()
        .map(|(id, member)| (*id, member.name.clone()))
        .collect();
    let others = || listed.iter().filter(|peer| peer.name != links.name);
    let mut present = BTreeMap::new();
    for peer in others() {
        let status = links
            .hello(peer, true)
            .await
            .filter(|status| may_join(links, status));
        present.extend(status.map(|status| (status.name, status.node)));
    }
    let surplus = members
        .iter()
        .filter(|(_, name)| desired.exclude(name))
        .map(|(node, _)| *node)
        .collect();
    let begun = match membership.get_joint_config().as_slice() {
        [_, .., last] => Some(last.clone()),
        _ => None,
    };
    let last = metrics.last_log_index.unwrap_or(0);
    let replication = metrics.replication.iter().flatten();
    let caught_up = replication
        .filter(|(_, matching)| {
            matching.is_some_and(|matching| matching.index + LEARNER_LAG_MAX >= last)
        })
        .map(|(node, _)| *node);
    MembershipView {
        me: links.node,
        new_name: members
            .get(&links.node)
            .filter(|name| ***name != *links.name)
            .map(|_| links.name.to_string()),
        voters: membership.voter_ids().collect(),
        begun,
        caught_up: caught_up.collect(),
        surplus,
        members,
        present,
        listed: others().map(|peer| peer.name.to_string()).collect(),
        leaving,
    }
}

/// A node of another cluster cannot join, whatever its name.
fn may_join(links: &PeerLinks, peer: &MemberStatus) -> bool {
    peer.cluster == links.cluster() || peer.cluster == UNSET && !peer.has_log
}

async fn apply(raft: &Raft<Types>, change: MembershipChange) -> Result<(), String> {
    let applied = match change {
        MembershipChange::AddLearner { node, name } => {
            raft.add_learner(node, RaftMember { name }, false).await
        }
        MembershipChange::Vote(voters) => {
            raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false)
                .await
        }
        MembershipChange::Rename(node, name) => {
            raft.change_membership(
                ChangeMembers::SetNodes([(node, RaftMember { name })].into()),
                false,
            )
            .await
        }
        MembershipChange::Forget(node) => {
            raft.change_membership(ChangeMembers::RemoveNodes([node].into()), false)
                .await
        }
    };
    applied.map(drop).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 is `a`, and leads. Upper-case letters are voters, lower-case ones learners that have
    /// the log.
    fn view(members: &str, present: &[(&str, u64)]) -> MembershipView {
        let number = |char: char| u64::from(char.to_ascii_lowercase() as u8 - b'a' + 1);
        let name = |char: char| char.to_ascii_lowercase().to_string();
        MembershipView {
            me: 1,
            voters: members
                .chars()
                .filter(char::is_ascii_uppercase)
                .map(number)
                .collect(),
            members: members
                .chars()
                .map(|char| (number(char), name(char)))
                .collect(),
            caught_up: members.chars().map(number).collect(),
            present: present
                .iter()
                .map(|(name, node)| ((*name).to_owned(), *node))
                .collect(),
            listed: present.iter().map(|(name, _)| (*name).to_owned()).collect(),
            ..MembershipView::default()
        }
    }

    #[track_caller]
    fn check(situation: &MembershipView, expected: Option<MembershipChange>) {
        assert_eq!(plan(situation), expected, "{situation:?}");
    }

    fn vote(nodes: &[u64]) -> Option<MembershipChange> {
        Some(MembershipChange::Vote(nodes.iter().copied().collect()))
    }

    #[test]
    fn grows_from_one_to_three_voters_in_one_step() {
        let peers = [("b", 2), ("c", 3)];
        check(&view("A", &[]), None);
        check(
            &view("A", &peers),
            Some(MembershipChange::AddLearner {
                node: 2,
                name: "b".to_owned(),
            }),
        );
        check(
            &view("Ab", &peers),
            Some(MembershipChange::AddLearner {
                node: 3,
                name: "c".to_owned(),
            }),
        );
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
        check(
            &now,
            Some(MembershipChange::AddLearner {
                node: 9,
                name: "b".to_owned(),
            }),
        );
        now.members.insert(9, "b".to_owned());
        check(&now, None);
        now.caught_up.insert(9);
        check(&now, vote(&[1, 3, 9]));
        now.voters = [1, 3, 9].into();
        check(&now, Some(MembershipChange::Forget(2)));
    }

    #[test]
    fn completes_a_change_of_a_former_leader() {
        let mut now = view("ABCI", &[("b", 2), ("c", 9)]);
        now.members.insert(9, "c".to_owned());
        now.begun = Some([1, 2, 9].into());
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
        now.present.insert("b".to_owned(), 2);
        now.caught_up.remove(&2);
        check(&now, None);
        now.caught_up.insert(2);
        check(&now, vote(&[1, 2]));
        // The only remaining one has lost its disk, and has to catch up first.
        let mut now = view("ABC", &[("b", 2), ("c", 9)]);
        now.surplus = [1, 2].into();
        check(
            &now,
            Some(MembershipChange::AddLearner {
                node: 9,
                name: "c".to_owned(),
            }),
        );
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
        now.present.remove("c");
        check(&now, Some(MembershipChange::Forget(3)));
    }

    #[test]
    fn delays_readding_a_departed_node() {
        let mut now = view("AB", &[("b", 2), ("c", 3)]);
        now.leaving = [3].into();
        check(&now, None);
        now.leaving = BTreeSet::new();
        check(
            &now,
            Some(MembershipChange::AddLearner {
                node: 3,
                name: "c".to_owned(),
            }),
        );
    }
}
