//! The status that members report to each other, and the conclusions that a member draws from it.
//!
//! Pure. `raft::monitor` exchanges the reports and acts on the conclusions.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_model::codec::{fixed, record, tagged};
use strum::{IntoStaticStr, VariantArray};

use crate::state::queue::command::QueueQuota;
use crate::state::tables::TableError;

/// Placeholder id: any node, or no node or cluster yet.
pub(crate) const UNSET: u64 = 0;

tagged! {
    /// Kind of a [`StoreProblem`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
    #[strum(serialize_all = "snake_case")]
    pub enum ProblemKind {
        /// The files are being opened, or changed by an administrator.
        Opening = 0,
        /// The volume has less free space than the reserve.
        DiskFull = 1,
        /// A write has not returned for several seconds.
        DiskStalled = 2,
        /// An I/O error or a bug closed the store, which is reopened periodically.
        Failed = 3,
        /// The files are corrupt, and no peer has their content.
        Corrupt = 4,
        /// The files or the cluster have a version that this release does not support.
        OtherVersion = 5,
        /// The leader lacks entries that this member has committed.
        LogConflict = 6,
        /// A peer belongs to another cluster.
        SplitBrain = 7,
        /// A peer has restored or recovered a cluster that replaces this member's.
        Replaced = 8,
        /// There is no contact with a leader, or the leader has none with a majority.
        NoLeader = 9,
        /// A peer had another state at the same log index.
        Diverged = 10,
        /// The member may lack log entries or body files that its peers have.
        CatchingUp = 11,
        /// Running gateways have not joined a restored or recovered cluster, which rejects new
        /// requests meanwhile.
        AwaitingPeers = 12,
        /// A restored or recovered cluster accepts requests with fewer voters than there should be
        /// gateways.
        UnderReplicated = 13,
    }
}

impl ProblemKind {
    /// Returns the name in metrics and in the status.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    pub(crate) fn is_among(self, problems: &[StoreProblem]) -> bool {
        problems.iter().any(|problem| problem.kind == self)
    }

    /// Returns whether new requests are rejected at once, and not after waiting for the problem to
    /// end.
    pub(crate) fn rejects_requests(self) -> bool {
        !self.allows_storing() && !matches!(self, Self::Opening | Self::NoLeader)
    }

    fn allows_storing(self) -> bool {
        matches!(
            self,
            Self::Diverged | Self::CatchingUp | Self::UnderReplicated
        )
    }
}

record! {
    /// A condition of one member that needs attention if it lasts.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StoreProblem {
        /// Kind of the problem.
        pub kind: ProblemKind,
        /// Cause and next step, for administrators: it may name files and peers.
        pub message: String,
    }
}

impl StoreProblem {
    pub(crate) fn new(kind: ProblemKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
        }
    }

    pub(crate) fn opening() -> Self {
        Self::new(ProblemKind::Opening, "the store is being opened")
    }
}

impl From<&TableError> for StoreProblem {
    fn from(error: &TableError) -> Self {
        let kind = match error {
            TableError::Full => ProblemKind::DiskFull,
            TableError::Database(_) => ProblemKind::Failed,
            TableError::OtherVersion { .. } | TableError::OtherFormat => ProblemKind::OtherVersion,
            TableError::Corrupt { .. }
            | TableError::CorruptLog { .. }
            | TableError::CorruptFile(_) => ProblemKind::Corrupt,
        };
        Self::new(kind, error.to_string())
    }
}

impl<E: Into<TableError>> From<E> for StoreProblem {
    fn from(error: E) -> Self {
        Self::from(&error.into())
    }
}

record! {
    /// The id of a log entry.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct LogPosition {
        /// Term of the leader that has appended the entry.
        pub term: u64,
        /// Raft id of that leader.
        pub leader: u64 as fixed,
        /// Index of the entry.
        pub index: u64,
    }
}

record! {
    /// The log of a former cluster, as far as a restore or a recovery has taken it over.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct InheritedLog {
        /// Id of the former cluster.
        pub cluster: u64 as fixed,
        /// The first entry of each of its latest leaders.
        pub epochs: Vec<LogPosition>,
        /// The last entry that was taken over.
        pub last: LogPosition,
    }
}

record! {
    /// The report of one gateway about its store. Later releases may append fields.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct MemberStatus {
        /// Name of the gateway.
        pub name: String,
        /// Raft id of the member; zero while its files are closed.
        pub node: u64 as fixed,
        /// Id of its cluster; zero while it has none, or its files are closed.
        pub cluster: u64 as fixed,
        /// Clusters that this member replaced by a restore or a recovery.
        pub replaces: Vec<u64>,
        /// False only if the member certainly has no log, and is not about to bootstrap one.
        pub has_log: bool,
        /// Release of the gateway, such as `0.1.0`.
        pub release: String,
        /// Cluster version of its state.
        pub version: u32,
        /// Latest cluster version to which the member agrees.
        pub version_max: u32,
        /// Name of the leader that it knows.
        pub leader: Option<String>,
        /// True if the member is a voter, and its promotion is complete.
        pub votes: bool,
        /// Term of its last log entry.
        pub last_term: u64,
        /// Index of its last log entry.
        pub last_log: u64,
        /// Index of the last entry that it has applied.
        pub applied: u64,
        /// Digest of its state as of `applied`.
        pub digest: u64 as fixed,
        /// Number of queued requests, including dead letters.
        pub requests: u64,
        /// Bytes of those requests.
        pub request_bytes: u64,
        /// Free bytes of its volume.
        pub free_bytes: Option<u64>,
        /// Limits of the queue that its options and its volume allow.
        pub quota: Option<QueueQuota>,
        /// Current problems, ordered by kind.
        pub problems: Vec<StoreProblem>,
        /// True if the member is shutting down, and its volume will be deleted.
        pub loses_volume: bool,
        /// The log with which this member has created its cluster, by a restore or a recovery.
        pub inherited: Option<InheritedLog>,
        /// The cluster whose content an operator has given up, by forcing a restore on this member.
        pub discards: Option<u64>,
    }
}

impl MemberStatus {
    /// Returns whether the member is expected to store a new request.
    pub fn can_store(&self) -> bool {
        self.leader.is_some()
            && self
                .problems
                .iter()
                .all(|problem| problem.kind.allows_storing())
    }

    /// Returns whether the member votes, and has caught up with the log and the body files.
    pub fn is_full_copy(&self) -> bool {
        self.votes && !self.has(ProblemKind::CatchingUp)
    }

    /// Returns whether the member has a problem of this kind.
    pub fn has(&self, kind: ProblemKind) -> bool {
        kind.is_among(&self.problems)
    }

    pub(crate) fn problem(&self, kind: ProblemKind) -> Option<&StoreProblem> {
        self.problems.iter().find(|problem| problem.kind == kind)
    }

    /// Returns what this member has taken over from `cluster`, once it has the bodies too. Until
    /// then it may have to fetch them from the members of that cluster.
    fn inherited_from(&self, cluster: u64) -> Option<&InheritedLog> {
        if !self.is_established() {
            return None;
        }
        self.inherited.as_ref().filter(|log| log.cluster == cluster)
    }

    /// Returns whether this member's store works, and needs nothing from a former one.
    fn is_established(&self) -> bool {
        self.is_full_copy() && self.leader.is_some() && !self.has(ProblemKind::Opening)
    }

    /// Returns whether a peer has replaced this member's cluster by a forced restore.
    pub(crate) fn is_discarded_by(&self, peers: &[Self]) -> bool {
        peers
            .iter()
            .any(|peer| peer.discards == Some(self.cluster) && peer.is_established())
    }

    /// Returns the peer that has replaced this member's cluster by a restore or a recovery.
    pub(crate) fn successor_among<'a>(&self, peers: &'a [Self]) -> Option<&'a Self> {
        peers
            .iter()
            .find(|peer| peer.replaces.contains(&self.cluster))
    }

    /// Returns what the successor has taken over from this member's cluster. Returns `None` while
    /// another member has a longer log, since that one may need this member's vote to deliver work
    /// that the successor lacks.
    pub(crate) fn inherited_among<'a>(&self, peers: &'a [Self]) -> Option<&'a InheritedLog> {
        let is_behind = peers
            .iter()
            .any(|peer| peer.cluster == self.cluster && peer.log_rank() > self.log_rank());
        if is_behind {
            return None;
        }
        self.successor_among(peers)?.inherited_from(self.cluster)
    }

    /// Orders logs as Raft does: by their last term, and then by their length.
    pub(crate) fn log_rank(&self) -> (u64, u64) {
        (self.last_term, self.last_log)
    }
}

/// Reports that a peer has replaced this member's cluster, or that a peer belongs to an unrelated
/// cluster (split brain).
pub(crate) fn other_cluster(local: &MemberStatus, peers: &[MemberStatus]) -> Option<StoreProblem> {
    if local.cluster == UNSET {
        return None;
    }

    if let Some(successor) = local.successor_among(peers) {
        let name = &successor.name;
        let message = if successor.discards == Some(local.cluster) {
            format!(
                "{name} has restored the store with --force. This gateway delivers what it can, \
                 discards the rest of its former store, and joins the new one"
            )
        } else {
            format!(
                "{name} has restored or recovered the store. This gateway joins it once its former \
                 store holds nothing that the new one may lack; `slimfaas store status` on this \
                 gateway lists what it holds. To discard that, take a backup and run \
                 `slimfaas store reset --force` on this gateway"
            )
        };
        return Some(StoreProblem::new(ProblemKind::Replaced, message));
    }

    // Members of a replaced cluster report that themselves, so they do not count as unrelated.
    // A peer with `UNSET` reports no cluster at all.
    let mut related_clusters = BTreeSet::from([UNSET, local.cluster]);
    related_clusters.extend(
        peers
            .iter()
            .chain([local])
            .flat_map(|member| &member.replaces),
    );

    // Only voters keep a store in use. A volume that a scale-down has left behind has no vote.
    let unrelated_peers = join_names_where(peers, |peer| {
        peer.votes && !related_clusters.contains(&peer.cluster)
    })?;

    let message = if local.votes {
        format!(
            "another store is in use by {unrelated_peers}. Both deliver what they hold, and \
             reject new requests. Compare them with `slimfaas store status`, and run \
             `slimfaas store reset` on the gateways of one of them once it is empty; --force \
             discards what is left"
        )
    } else {
        format!(
            "another store is in use by {unrelated_peers}, and this gateway has no vote in its \
             own. If a scale-down has left its volume behind, run `slimfaas store reset` on it; \
             --force discards what is left"
        )
    };
    Some(StoreProblem::new(ProblemKind::SplitBrain, message))
}

/// Reports the gateways that have yet to join a restored or recovered cluster. `missing` names the
/// gateways that should vote but do not.
pub(crate) fn missing_peers(
    local: &MemberStatus,
    peers: &[MemberStatus],
    voter_count: usize,
    missing: &[String],
) -> Option<StoreProblem> {
    // Only the member that created the cluster decides. The others repeat its problem, so that they
    // reject requests too.
    if local.replaces.is_empty() {
        let mut creators = peers.iter().filter(|peer| !peer.replaces.is_empty());
        let creator =
            creators.find(|peer| local.cluster == UNSET || local.cluster == peer.cluster)?;
        return creator.problem(ProblemKind::AwaitingPeers).cloned();
    }

    // Requests are rejected while a peer still has the former store, or while the voters do not
    // outnumber the missing peers that are running.
    let running_missing_peers = peers.iter().filter(|peer| missing.contains(&peer.name));
    let is_minority = voter_count <= running_missing_peers.count();
    let required_peers = join_names_where(peers, |peer| {
        let is_needed_for_majority = is_minority && missing.contains(&peer.name);
        is_needed_for_majority || local.replaces.contains(&peer.cluster)
    });
    if let Some(required_peers) = required_peers {
        let message = format!(
            "the restored or recovered store delivers, but rejects new requests until it is \
             joined by {required_peers}. If that lasts, take a backup and run \
             `slimfaas store reset --force` on each that reports `replaced`, and repair or stop \
             the others"
        );
        return Some(StoreProblem::new(ProblemKind::AwaitingPeers, message));
    }

    // The other missing gateways only reduce the number of copies.
    let absent = join_names(missing.iter())?;
    let message = format!(
        "the restored or recovered store accepts requests without a copy on {absent}: start or \
         repair these gateways, or scale down"
    );
    Some(StoreProblem::new(ProblemKind::UnderReplicated, message))
}

/// The reason why there is no leader, with the names of the gateways concerned.
#[derive(Debug, thiserror::Error)]
enum NoLeaderCause {
    #[error(
        "the former store has no leader, and does not drain: if this lasts, take a backup, and run \
         `slimfaas store reset --force`"
    )]
    Replaced,
    #[error(
        "no leader: this gateway and {0} have copies of the same files. Run \
         `slimfaas store recover` on one of them, and `slimfaas store reset --force` on the others"
    )]
    CopiedFiles(String),
    #[error(
        "quorum lost: the volumes of {0} were replaced. Run `slimfaas store recover` on the member \
         with the longest log, which `slimfaas store status` shows"
    )]
    LostVolumes(String),
    #[error("not a member yet: see `slimfaas store status` for the state of the peers")]
    NotMember,
    #[error(
        "no leader: a majority of {0} must run and reach each other. If their volumes are lost, \
         run `slimfaas store recover` on the member with the longest log"
    )]
    NoMajority(String),
}

/// Returns the names of the lost `voters`, if the others are no majority.
fn lost_quorum(
    local: &MemberStatus,
    peers: &[MemberStatus],
    voters: &BTreeMap<u64, String>,
) -> Option<String> {
    let mut lost_voters = Vec::new();
    for (id, name) in voters {
        // A voter whose name has another id now has lost its volume.
        let mut same_name = peers
            .iter()
            .chain([local])
            .filter(|member| member.name == *name);
        if same_name.any(|member| member.node != UNSET && member.node != *id) {
            lost_voters.push(name);
        }
    }

    // A majority needs more than half of the voters.
    if lost_voters.len() * 2 < voters.len() {
        return None;
    }
    join_names(lost_voters.into_iter())
}

/// Explains why there is no leader. Each of the `voter_sets` has names by id, and a leader needs a
/// majority of each.
pub(crate) fn no_leader(
    local: &MemberStatus,
    peers: &[MemberStatus],
    voter_sets: &[BTreeMap<u64, String>],
) -> StoreProblem {
    let lost_voters = voter_sets
        .iter()
        .find_map(|voters| lost_quorum(local, peers, voters));
    let peers_with_same_id: Vec<_> = peers
        .iter()
        .filter(|peer| peer.node == local.node)
        .map(|peer| &peer.name)
        .collect();

    // The most specific cause is reported.
    let cause = if local.successor_among(peers).is_some() {
        NoLeaderCause::Replaced
    } else if !peers_with_same_id.is_empty() {
        NoLeaderCause::CopiedFiles(name_list(peers_with_same_id))
    } else if voter_sets.is_empty() {
        NoLeaderCause::NotMember
    } else if let Some(names) = lost_voters {
        NoLeaderCause::LostVolumes(names)
    } else {
        let lists = voter_sets.iter().map(|voters| name_list(voters.values()));
        NoLeaderCause::NoMajority(Vec::from_iter(lists).join(" and a majority of "))
    };
    StoreProblem::new(ProblemKind::NoLeader, cause.to_string())
}

/// Returns whether the store can continue on `peers` alone. Half of the voters are enough, as a
/// member that stops gives up its vote if their number is even.
pub(crate) fn survives_on(peers: &[MemberStatus], voters: &BTreeMap<u64, String>) -> bool {
    let staying = peers
        .iter()
        .filter(|peer| voters.contains_key(&peer.node) && !peer.loses_volume);
    staying.count() * 2 >= voters.len()
}

/// Reports the peers whose state differed from this member's.
pub(crate) fn diverged<'a>(peers: impl Iterator<Item = &'a String>) -> Option<StoreProblem> {
    let message = format!(
        "the state differs from that of {} at the same log index. Take a backup on each gateway, \
         run `slimfaas store reset` on the one that differs from the majority, and report a bug",
        join_names(peers)?
    );
    Some(StoreProblem::new(ProblemKind::Diverged, message))
}

/// Joins names in alphabetical order. Returns `None` if there are none.
fn join_names<'a>(names: impl Iterator<Item = &'a String>) -> Option<String> {
    let names: BTreeSet<&str> = names.map(String::as_str).collect();
    if names.is_empty() {
        return None;
    }
    Some(Vec::from_iter(names).join(", "))
}

fn name_list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    join_names(names.into_iter()).unwrap_or_default()
}

fn join_names_where(
    peers: &[MemberStatus],
    matches: impl Fn(&MemberStatus) -> bool,
) -> Option<String> {
    let matching = peers.iter().filter(|peer| matches(peer));
    join_names(matching.map(|peer| &peer.name))
}

/// Returns the version to which the cluster can be raised. `members` has `None` for each one that
/// did not report.
pub(crate) fn next_version(current: u32, members: &[Option<&MemberStatus>]) -> Option<u32> {
    let reports: Vec<&MemberStatus> = members.iter().copied().collect::<Option<_>>()?;
    let agreed = reports.iter().map(|member| member.version_max).min()?;
    (agreed > current).then_some(agreed)
}

/// Returns the limits that should replace `current`: the leader's, within the bytes that every
/// member can hold. A member that did not report is assumed to hold what it had to so far.
pub(crate) fn next_quota(
    current: QueueQuota,
    leader: QueueQuota,
    members: &[Option<&MemberStatus>],
) -> Option<QueueQuota> {
    let mut wanted = leader;
    for member in members {
        let quota = member.and_then(|member| member.quota).unwrap_or(current);
        wanted.function_bytes = wanted.function_bytes.min(quota.function_bytes);
        wanted.total_bytes = wanted.total_bytes.min(quota.total_bytes);
    }
    (wanted != current).then_some(wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, node: u64, cluster: u64) -> MemberStatus {
        MemberStatus {
            name: name.to_owned(),
            node,
            cluster,
            ..MemberStatus::default()
        }
    }

    #[track_caller]
    fn check(me: &MemberStatus, peers: &[MemberStatus], expected: Option<ProblemKind>) {
        let found = other_cluster(me, peers).map(|problem| problem.kind);
        assert_eq!(found, expected, "{me:?} {peers:?}");
    }

    #[test]
    fn a_member_stays_for_a_longer_log_of_its_former_cluster() {
        let with_log = |(last_term, last_log), status| MemberStatus {
            last_term,
            last_log,
            ..status
        };
        let last = LogPosition {
            term: 2,
            leader: 1,
            index: 10,
        };
        let successor = MemberStatus {
            replaces: vec![7],
            votes: true,
            leader: Some("a".to_owned()),
            inherited: Some(InheritedLog {
                cluster: 7,
                epochs: vec![last],
                last,
            }),
            ..with_log((9, 99), member("a", 1, 8))
        };
        let me = with_log((2, 10), member("b", 2, 7));

        for (log, expected) in [
            ((2, 10), true),
            ((1, 20), true),
            ((2, 11), false),
            ((3, 9), false),
        ] {
            let peers = [successor.clone(), with_log(log, member("c", 3, 7))];
            assert_eq!(me.inherited_among(&peers).is_some(), expected, "{log:?}");
        }
    }

    #[test]
    fn two_clusters_are_a_split_brain_unless_one_replaces_the_other() {
        let member = |name, node, cluster| MemberStatus {
            votes: true,
            ..member(name, node, cluster)
        };
        let old = member("a", 1, 7);
        let joined = member("b", 2, 8);
        let empty = member("c", 3, UNSET);
        let recovered = MemberStatus {
            replaces: vec![7],
            ..member("d", 4, 8)
        };

        check(&old, &[member("b", 2, 7), empty.clone()], None);
        check(&empty, &[old.clone(), joined.clone()], None);
        check(
            &old,
            &[joined.clone(), empty],
            Some(ProblemKind::SplitBrain),
        );

        check(
            &old,
            &[joined.clone(), recovered.clone()],
            Some(ProblemKind::Replaced),
        );
        check(&joined, &[old.clone(), recovered.clone()], None);
        check(&recovered, &[old, joined], None);

        let rival = MemberStatus {
            cluster: 9,
            ..recovered.clone()
        };
        check(&recovered, &[rival], Some(ProblemKind::SplitBrain));
    }

    #[test]
    fn a_recovered_cluster_rejects_requests_while_running_peers_are_missing() {
        use ProblemKind::{AwaitingPeers, UnderReplicated};

        let recovered = MemberStatus {
            replaces: vec![7],
            ..member("a", 1, 8)
        };
        let waiting = MemberStatus {
            problems: vec![StoreProblem::new(AwaitingPeers, "")],
            ..recovered.clone()
        };
        let joined = member("b", 2, 8);
        let empty = member("c", 3, UNSET);
        let replaced = member("c", 3, 7);

        for (case, me, peers, missing, expected) in [
            (
                "the peers do not run",
                &recovered,
                vec![],
                "b c",
                Some(UnderReplicated),
            ),
            (
                "one voter of two",
                &recovered,
                vec![&empty],
                "b c",
                Some(AwaitingPeers),
            ),
            (
                "two voters of three",
                &recovered,
                vec![&joined, &empty],
                "c",
                Some(UnderReplicated),
            ),
            (
                "a replaced peer",
                &recovered,
                vec![&joined, &replaced],
                "c",
                Some(AwaitingPeers),
            ),
            ("a later scale-up", &recovered, vec![&empty], "", None),
            ("a member", &joined, vec![&waiting], "", Some(AwaitingPeers)),
            (
                "a future member",
                &empty,
                vec![&waiting],
                "",
                Some(AwaitingPeers),
            ),
            ("a first start", &joined, vec![&empty], "a c", None),
        ] {
            let peers: Vec<_> = peers.into_iter().cloned().collect();
            let missing: Vec<_> = missing.split_whitespace().map(str::to_owned).collect();
            let problem = missing_peers(me, &peers, 3 - missing.len(), &missing);
            assert_eq!(problem.map(|problem| problem.kind), expected, "{case}");
        }
    }

    fn named(voters: &[(u64, &str)]) -> BTreeMap<u64, String> {
        let voters = voters.iter();
        voters.map(|(id, name)| (*id, (*name).to_owned())).collect()
    }

    #[test]
    fn an_interrupted_promotion_needs_the_former_voters() {
        let voters = [named(&[(2, "b")]), named(&[(1, "a"), (2, "b"), (3, "c")])];

        for (peer, expected) in [
            (member("c", 3, 7), "of b and a majority of a, b, c must run"),
            (member("b", 8, UNSET), "quorum lost: the volumes of b were"),
        ] {
            let message = no_leader(&member("a", 1, 7), &[peer], &voters).message;
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn explains_a_missing_leader() {
        let voters = [named(&[(1, "a"), (2, "b"), (3, "c")])];
        let recovered = MemberStatus {
            replaces: vec![7],
            ..member("b", 8, 8)
        };

        for (peers, expected) in [
            (vec![], "a majority of a, b, c must run"),
            (
                vec![member("b", 8, UNSET), member("c", UNSET, UNSET)],
                "a majority of a, b, c must run",
            ),
            (
                vec![member("b", 8, UNSET), member("c", 9, UNSET)],
                "quorum lost: the volumes of b, c",
            ),
            (
                vec![member("b", 1, 7), member("c", 1, 7)],
                "b, c have copies of the same files",
            ),
            (vec![recovered, member("c", 9, 8)], "reset --force"),
        ] {
            let message = no_leader(&member("a", 1, 7), &peers, &voters).message;
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn the_store_survives_on_half_of_its_voters() {
        let b = member("b", 2, 7);
        let c = member("c", 3, 7);
        let ending = MemberStatus {
            loses_volume: true,
            ..c.clone()
        };

        for (voters, peers, expected) in [
            (1, vec![], false),
            (1, vec![b.clone()], false),
            (2, vec![b.clone()], true),
            (3, vec![b.clone(), c.clone()], true),
            (3, vec![b.clone(), member("c", 9, UNSET)], false),
            (3, vec![b, ending], false),
        ] {
            let voters = (1..=voters).map(|node| (node, String::new())).collect();
            assert_eq!(
                survives_on(&peers, &voters),
                expected,
                "{voters:?} {peers:?}"
            );
        }
    }

    #[test]
    fn raises_the_version_once_all_members_support_it() {
        let [one, two, three] = [1, 2, 3].map(|version_max| MemberStatus {
            version_max,
            ..MemberStatus::default()
        });
        assert_eq!(next_version(1, &[Some(&two), Some(&three)]), Some(2));
        assert_eq!(next_version(1, &[Some(&two), Some(&one)]), None);
        assert_eq!(next_version(1, &[Some(&two), None]), None);
        assert_eq!(next_version(3, &[Some(&two)]), None, "never lowered");
    }

    #[test]
    fn the_quota_fits_the_smallest_volume() {
        let quota = |total_bytes| QueueQuota {
            total_bytes,
            ..QueueQuota::default()
        };
        let small = MemberStatus {
            quota: Some(quota(10)),
            ..MemberStatus::default()
        };

        assert_eq!(
            next_quota(quota(50), quota(99), &[Some(&small), None]),
            Some(quota(10))
        );
        assert_eq!(
            next_quota(quota(5), quota(99), &[Some(&small)]),
            Some(quota(10))
        );
        assert_eq!(next_quota(quota(5), quota(99), &[Some(&small), None]), None);
    }

    #[test]
    fn a_successor_stands_in_for_the_former_store_only_once_it_has_the_bodies() {
        let last = LogPosition {
            term: 1,
            leader: 1,
            index: 9,
        };
        let mut successor = MemberStatus {
            votes: true,
            leader: Some("a".to_owned()),
            inherited: Some(InheritedLog {
                cluster: 7,
                epochs: Vec::new(),
                last,
            }),
            ..MemberStatus::default()
        };
        assert!(successor.inherited_from(7).is_some());
        assert!(successor.inherited_from(8).is_none());

        for kind in [ProblemKind::Opening, ProblemKind::CatchingUp] {
            successor.problems = vec![StoreProblem::new(kind, "")];
            assert!(successor.inherited_from(7).is_none(), "{kind:?}");
        }
    }
}
