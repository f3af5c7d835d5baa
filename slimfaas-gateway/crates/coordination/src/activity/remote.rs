//! The activity that peers have reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::codec::DecodeError;
use slimfaas_model::example::UseExample;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::peer::{NOWHERE, Peer};
use slimfaas_model::stats::Work;
use slimfaas_model::time::duration::millis;
use slimfaas_platform::clock::{Instant, Tick};
use slimfaas_registry::usage::QueueCounts;

use crate::activity::digest::{Digest, FunctionActivity, Scope};

/// Time without a digest after which a peer is silent: the interval of full reports, and a second
/// for a retry.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(6);

/// Maximum time from a peer's start to its first digest, with a margin for busy machines.
const UNREACHED_AFTER: Duration = Duration::from_secs(10);

/// The reports of a peer that is neither ready nor sends digests expire: in a crash loop the pod
/// remains, and its last report must not keep functions awake.
const LOST_AFTER: Duration = Duration::from_secs(60);

/// Maximum number of functions in one peer's reports; more than any gateway serves.
const FUNCTIONS_PER_PEER_MAX: usize = 50_000;

/// The reported activity, by peer name.
#[derive(Default)]
pub(super) struct RemoteActivity(BTreeMap<Arc<str>, RemotePeer>);

struct RemotePeer {
    ready: bool,
    /// Time at which the peer got its address.
    reachable: Option<Instant>,
    /// Time of the last digest; before the first one, the time at which the peer joined.
    last_digest: Instant,
    /// The value of [`Digest::can_take_over`] in the last digest.
    can_take_over: bool,
    /// A full report has arrived in this run.
    has_sent_full_report: bool,
    run: u64,
    sequence: u64,
    functions: BTreeMap<FunctionId, RemoteFunction>,
}

struct RemoteFunction {
    reported: FunctionActivity,
    /// `reported.called` on this gateway's clock.
    called: Tick,
    /// The function is part of the full report that is arriving.
    is_in_full_report: bool,
    /// Work reported since the last [`RemoteActivity::take_work`].
    new_work: Work,
}

/// The activity of one function on all peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ActivitySum {
    pub(super) called: Tick,
    pub(super) in_flight: u32,
    pub(super) waiting: u32,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DigestRejected {
    #[error("the digest {0}")]
    Malformed(#[from] DecodeError),
    #[error("the sender is not a known peer")]
    UnknownPeer,
    #[error("the digest is older than the last one")]
    Outdated,
    #[error("the sender reports more than 50000 functions")]
    TooMany,
}

impl RemoteActivity {
    /// Applies the membership; returns the functions of peers that left.
    pub(super) fn apply_membership(
        &mut self,
        peers: &[Peer],
        now: Instant,
    ) -> BTreeSet<FunctionId> {
        let mut former = std::mem::take(&mut self.0);
        for peer in peers {
            let mut remote = former
                .remove(&peer.name)
                .unwrap_or_else(|| RemotePeer::new(now));
            remote.ready = peer.ready;
            if peer.address == NOWHERE {
                remote.reachable = None;
            } else {
                remote.reachable.get_or_insert(now);
            }
            self.0.insert(Arc::clone(&peer.name), remote);
        }

        former
            .into_values()
            .flat_map(|peer| peer.functions.into_keys())
            .collect()
    }

    /// Merges a digest, and returns the functions that it concerns. A full report may span several
    /// digests; its last one removes the functions that none of them has listed.
    ///
    /// If the peer reports too many functions, those before the limit stay merged.
    pub(super) fn accept(
        &mut self,
        from: &str,
        digest: Digest,
        now: Instant,
    ) -> Result<BTreeSet<FunctionId>, DigestRejected> {
        let peer = self.0.get_mut(from).ok_or(DigestRejected::UnknownPeer)?;
        peer.advance_sequence(&digest)?;
        peer.last_digest = now;
        peer.can_take_over = digest.can_take_over;

        if let Scope::FullReport { first: true, .. } = digest.scope {
            peer.begin_full_report();
        }

        let mut changed = BTreeSet::new();
        for reported in digest.functions {
            if !peer.has_room_for(&reported.id) {
                return Err(DigestRejected::TooMany);
            }
            changed.insert(reported.id.clone());
            peer.merge(reported, digest.now, now);
        }

        if let Scope::FullReport { last: true, .. } = digest.scope {
            let removed = peer.finish_full_report();
            changed.extend(removed);
        }
        Ok(changed)
    }

    pub(super) fn sum(&self, id: &FunctionId) -> ActivitySum {
        let mut sum = ActivitySum {
            called: Tick::NEVER,
            in_flight: 0,
            waiting: 0,
        };
        for function in self.0.values().filter_map(|peer| peer.functions.get(id)) {
            sum.called = sum.called.max(function.called);
            sum.in_flight = sum.in_flight.saturating_add(function.reported.in_flight);
            sum.waiting = sum.waiting.saturating_add(function.reported.waiting);
        }
        sum
    }

    /// Returns the function's backlog according to the store's leader. A former leader may still
    /// have a report, so the latest one counts.
    pub(super) fn queue(&self, id: &FunctionId) -> Option<QueueCounts> {
        let reports = self.0.values().filter_map(|peer| {
            let counts = peer.functions.get(id)?.reported.queue?;
            Some((peer.last_digest, counts))
        });
        let (_, counts) = reports.max_by_key(|(received, _)| *received)?;
        Some(counts)
    }

    /// Returns the most relevant call of the function on any peer.
    pub(super) fn example(&self, id: &FunctionId) -> Option<UseExample> {
        self.0
            .values()
            .filter_map(|peer| peer.functions.get(id)?.reported.example.clone())
            .max_by_key(UseExample::relevance)
    }

    /// Returns the most replicas of the function that any one peer has ejected.
    pub(super) fn ejected(&self, id: &FunctionId) -> u32 {
        let reports = self.0.values().filter_map(|peer| peer.functions.get(id));
        let counts = reports.map(|function| function.reported.ejected);
        counts.max().unwrap_or(0)
    }

    /// Takes the work that peers have reported for the function since the last call.
    pub(super) fn take_work(&mut self, id: &FunctionId) -> Work {
        let mut sum = Work::default();
        let peers = self.0.values_mut();
        for function in peers.filter_map(|peer| peer.functions.get_mut(id)) {
            let new = std::mem::take(&mut function.new_work);
            sum.ended += new.ended;
            sum.busy_millis += new.busy_millis;
        }
        sum
    }

    /// Drops the reports of lost peers; returns their functions.
    pub(super) fn forget_lost(&mut self, now: Instant) -> BTreeSet<FunctionId> {
        let mut functions = BTreeSet::new();
        for peer in self.0.values_mut() {
            if !peer.ready && now >= peer.last_digest + LOST_AFTER {
                let reports = std::mem::take(&mut peer.functions);
                functions.extend(reports.into_keys());
            }
        }
        functions
    }

    /// Returns the time since a peer's last digest; zero within the usual time between two digests.
    pub(super) fn silence(&self, peer: &str, now: Instant) -> Option<Duration> {
        let silence = now.saturating_duration_since(self.0.get(peer)?.last_digest);
        if silence <= SILENCE_MAX {
            return Some(Duration::ZERO);
        }
        Some(silence)
    }

    /// Returns whether a peer has just reported that it can take this gateway's calls. Unlike
    /// [`Peer::ready`], that does not depend on the API server.
    pub(super) fn has_healthy_peer(&self, now: Instant) -> bool {
        let mut peers = self.0.values();
        peers.any(|peer| peer.can_take_over && now <= peer.last_digest + SILENCE_MAX)
    }

    /// Ready peers whose activity is unknown.
    pub(super) fn silent(&self, now: Instant) -> Vec<Arc<str>> {
        self.silent_since(now).into_keys().collect()
    }

    /// Returns the time of the last digest of each [`Self::silent`] peer.
    pub(super) fn silent_since(&self, now: Instant) -> BTreeMap<Arc<str>, Instant> {
        let silent = self.0.iter().filter(|(_, peer)| peer.is_silent(now));
        silent
            .map(|(name, peer)| (Arc::clone(name), peer.last_digest))
            .collect()
    }

    /// Running peers that have sent nothing since their start: there is no route to them, or no
    /// common key. A peer that has become silent is not among them, since it belongs to the same
    /// cluster.
    pub(super) fn unreached(&self, now: Instant) -> Vec<Arc<str>> {
        let unreached = self
            .0
            .iter()
            .filter(|(_, peer)| peer.unreached_at().is_some_and(|at| now >= at));
        unreached.map(|(name, _)| Arc::clone(name)).collect()
    }

    /// Returns the next instant at which a peer may become silent, unreached or lost.
    pub(super) fn next_change(&self, now: Instant) -> Option<Instant> {
        let changes = self.0.values().map(RemotePeer::overdue_at);
        let unreached = self.0.values().filter_map(RemotePeer::unreached_at);
        changes
            .chain(unreached)
            .filter(|change| *change > now)
            .min()
    }
}

impl RemotePeer {
    fn new(now: Instant) -> Self {
        Self {
            ready: false,
            reachable: None,
            last_digest: now,
            can_take_over: false,
            has_sent_full_report: false,
            run: 0,
            sequence: 0,
            functions: BTreeMap::new(),
        }
    }

    fn advance_sequence(&mut self, digest: &Digest) -> Result<(), DigestRejected> {
        if digest.run != self.run {
            // After a restart the earlier reports are void until a full one has arrived.
            self.run = digest.run;
            self.has_sent_full_report = false;
        } else if digest.sequence <= self.sequence {
            return Err(DigestRejected::Outdated);
        }

        self.sequence = digest.sequence;
        Ok(())
    }

    fn begin_full_report(&mut self) {
        for function in self.functions.values_mut() {
            function.is_in_full_report = false;
        }
    }

    /// Removes and returns the functions that the full report did not contain.
    fn finish_full_report(&mut self) -> Vec<FunctionId> {
        self.has_sent_full_report = true;
        self.functions
            .extract_if(.., |_, function| !function.is_in_full_report)
            .map(|(id, _)| id)
            .collect()
    }

    fn has_room_for(&self, id: &FunctionId) -> bool {
        self.functions.len() < FUNCTIONS_PER_PEER_MAX || self.functions.contains_key(id)
    }

    fn is_silent(&self, now: Instant) -> bool {
        let is_up_to_date = self.has_sent_full_report && now <= self.last_digest + SILENCE_MAX;
        self.ready && !is_up_to_date
    }

    /// Returns the first instant at which the peer is silent or lost without another digest.
    fn overdue_at(&self) -> Instant {
        if self.ready {
            self.last_digest + SILENCE_MAX + Duration::from_millis(1)
        } else {
            self.last_digest + LOST_AFTER
        }
    }

    fn unreached_at(&self) -> Option<Instant> {
        let since = self.reachable.filter(|since| self.last_digest <= *since)?;
        Some(since + UNREACHED_AFTER)
    }

    /// Stores the report on a function, which the peer sent at `reported_at` of its own clock.
    fn merge(&mut self, reported: FunctionActivity, reported_at: Tick, now: Instant) {
        let previous = self.functions.get(&reported.id);

        // Clocks are not comparable, so a call is dated by its age. Each conversion adds network
        // delay, so a call that was reported before keeps its time.
        let called = match previous {
            Some(previous) if previous.reported.called == reported.called => previous.called,
            _ if reported.called == Tick::NEVER => Tick::NEVER,
            _ => {
                let age = reported.called.until(reported_at);
                tick_before(Tick::of(now), age)
            }
        };

        // Peers report totals. Those in their first full report are history, not current load.
        let new_work = match previous {
            Some(previous) => reported.work.since(previous.reported.work),
            None if self.has_sent_full_report => reported.work,
            None => Work::default(),
        };

        let id = reported.id.clone();
        let function = RemoteFunction {
            reported,
            called,
            is_in_full_report: true,
            new_work,
        };
        self.functions.insert(id, function);
    }
}

/// Subtracts `age` from `tick`; never returns [`Tick::NEVER`].
fn tick_before(tick: Tick, age: Duration) -> Tick {
    Tick(tick.0.saturating_sub(millis(age)).max(1))
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    fn peers(list: &[(&str, bool)]) -> Vec<Peer> {
        let address = ([127, 0, 0, 1], 3262).into();
        list.iter()
            .map(|(name, ready)| Peer {
                name: (*name).into(),
                address,
                ready: *ready,
            })
            .collect()
    }

    fn id(name: &str) -> FunctionId {
        FunctionId::new("demo", name)
    }

    /// Functions with their requests in flight, called one second ago.
    fn digest(run: u64, sequence: u64, scope: Scope, functions: &[(&str, u32)]) -> Digest {
        let work = Work {
            ended: sequence * 10,
            busy_millis: sequence * 100,
        };
        let functions = functions.iter().map(|&(name, in_flight)| FunctionActivity {
            id: id(name),
            called: Tick(9_000),
            in_flight,
            waiting: 0,
            work,
            waking_request: None,
            example: None,
            browser_waited_at: 0,
            queue: None,
            ejected: 0,
        });

        Digest {
            run,
            sequence,
            now: Tick(10_000),
            can_take_over: true,
            scope,
            functions: functions.collect(),
        }
    }

    const WHOLE: Scope = Scope::FullReport {
        first: true,
        last: true,
    };
    const FIRST: Scope = Scope::FullReport {
        first: true,
        last: false,
    };
    const LAST: Scope = Scope::FullReport {
        first: false,
        last: true,
    };

    fn ids(names: &[&str]) -> BTreeSet<FunctionId> {
        names.iter().map(|name| id(name)).collect()
    }

    /// Returns an instant long after the origin of the ticks.
    fn start() -> Instant {
        Tick::of(clock::now());
        clock::now() + Duration::from_secs(1000)
    }

    fn following(members: &[(&str, bool)], now: Instant) -> RemoteActivity {
        let mut remote = RemoteActivity::default();
        remote.apply_membership(&peers(members), now);
        remote
    }

    fn sum(called: Tick, in_flight: u32) -> ActivitySum {
        ActivitySum {
            called,
            in_flight,
            waiting: 0,
        }
    }

    fn in_flight(remote: &RemoteActivity) -> [u32; 3] {
        ["f", "g", "h"].map(|name| remote.sum(&id(name)).in_flight)
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn sums_activity_of_all_members() {
        let now = start();
        let later = now + ms(400);
        let called = Tick(Tick::of(later).0 - 1000);
        let mut remote = following(&[("a", true), ("b", true)], now);

        let changed = remote.accept("a", digest(1, 1, WHOLE, &[("f", 2), ("g", 1)]), now);
        assert_eq!(changed, Ok(ids(&["f", "g"])));

        let changed = remote.accept("b", digest(5, 1, WHOLE, &[("f", 3)]), later);
        assert_eq!(changed, Ok(ids(&["f"])));
        assert_eq!(remote.sum(&id("f")), sum(called, 5));

        // Peer a leaves.
        let changed = remote.apply_membership(&peers(&[("b", true)]), later);
        assert_eq!(changed, ids(&["f", "g"]));
        assert_eq!(remote.sum(&id("f")), sum(called, 3));
        assert_eq!(remote.sum(&id("g")), sum(Tick::NEVER, 0));

        let rejected = remote.accept("a", digest(1, 2, WHOLE, &[]), later);
        assert_eq!(rejected, Err(DigestRejected::UnknownPeer));
    }

    #[test]
    fn calls_from_before_this_process_keep_their_age() {
        let now = clock::now();
        let mut remote = following(&[("a", true)], now);
        let hours = Duration::from_secs(5 * 3600);
        let old = Digest {
            now: Tick(9_000) + hours,
            ..digest(1, 1, WHOLE, &[("f", 1)])
        };

        remote.accept("a", old, now).unwrap();

        assert_eq!(remote.sum(&id("f")).called.until(Tick::of(now)), hours);
    }

    #[test]
    fn counts_reported_work_once() {
        let now = start();
        let mut remote = following(&[("a", true), ("b", true)], now);
        let steps = [
            // The peer did this work before this gateway knew it.
            ("a", digest(1, 7, WHOLE, &[("f", 1)]), 0),
            ("a", digest(1, 9, Scope::Changes, &[("f", 1)]), 20),
            // The first call on b follows its full report.
            ("b", digest(1, 1, WHOLE, &[]), 0),
            ("b", digest(1, 2, Scope::Changes, &[("f", 1)]), 20),
            // Peer a restarts.
            ("a", digest(2, 1, WHOLE, &[("f", 1)]), 0),
            ("a", digest(2, 2, Scope::Changes, &[("f", 1)]), 10),
        ];

        for (step, (from, digest, ended)) in steps.into_iter().enumerate() {
            remote.accept(from, digest, now).unwrap();
            assert_eq!(remote.take_work(&id("f")).ended, ended, "step {step}");
        }
    }

    #[test]
    fn keeps_the_time_of_the_first_report_of_a_call() {
        let now = start();
        let mut remote = following(&[("a", true)], now);
        remote
            .accept("a", digest(1, 1, WHOLE, &[("f", 1)]), now)
            .unwrap();
        let called = remote.sum(&id("f")).called;

        // The same call, in a later and delayed report.
        let again = Digest {
            now: Tick(15_000),
            ..digest(1, 2, WHOLE, &[("f", 0)])
        };
        remote.accept("a", again, now + ms(5_900)).unwrap();

        assert_eq!(remote.sum(&id("f")), sum(called, 0));
    }

    #[test]
    fn full_report_removes_functions_that_it_lacks() {
        let now = start();
        let mut remote = following(&[("a", true)], now);

        remote
            .accept("a", digest(1, 1, WHOLE, &[("f", 1), ("g", 1)]), now)
            .unwrap();
        remote
            .accept("a", digest(1, 2, Scope::Changes, &[("h", 1)]), now)
            .unwrap();
        assert_eq!(in_flight(&remote), [1, 1, 1]);

        // An incomplete full report has no effect on the next one.
        remote
            .accept("a", digest(1, 3, FIRST, &[("g", 2)]), now)
            .unwrap();
        assert_eq!(in_flight(&remote), [1, 2, 1]);

        remote
            .accept("a", digest(1, 4, FIRST, &[("f", 4)]), now)
            .unwrap();
        assert_eq!(
            remote.accept("a", digest(1, 5, LAST, &[("h", 5)]), now),
            Ok(ids(&["g", "h"]))
        );
        assert_eq!(in_flight(&remote), [4, 0, 5]);

        // The peer restarts.
        assert_eq!(
            remote.accept("a", digest(2, 1, WHOLE, &[]), now),
            Ok(ids(&["f", "h"]))
        );
        assert_eq!(in_flight(&remote), [0, 0, 0]);
    }

    #[test]
    fn rejects_outdated_digests() {
        let now = start();
        let mut remote = following(&[("a", true)], now);
        remote
            .accept("a", digest(1, 7, WHOLE, &[("f", 1)]), now)
            .unwrap();

        for sequence in [7, 6] {
            assert_eq!(
                remote.accept("a", digest(1, sequence, WHOLE, &[]), now),
                Err(DigestRejected::Outdated)
            );
        }
        assert_eq!(remote.sum(&id("f")).in_flight, 1);
    }

    #[test]
    fn ready_peer_is_silent_without_a_recent_full_report() {
        let now = start();
        let mut remote = following(&[("a", true), ("b", false)], now);
        assert_eq!(remote.silent(now).len(), 1);

        remote.accept("a", digest(1, 1, FIRST, &[]), now).unwrap();
        assert_eq!(remote.silent(now).len(), 1);

        remote.accept("a", digest(1, 2, LAST, &[]), now).unwrap();
        assert_eq!(remote.silent(now).len(), 0);
        assert_eq!(remote.silent(now + ms(6_000)).len(), 0);
        assert_eq!(remote.silent(now + ms(6_001)).len(), 1);
        assert_eq!(remote.next_change(now), Some(now + ms(6_001)));

        assert_eq!(remote.silence("a", now + ms(5_000)), Some(ms(0)));
        assert_eq!(remote.silence("a", now + ms(9_000)), Some(ms(9_000)));
        assert_eq!(remote.silence("c", now), None);

        let later = now + ms(5_000);
        let changes = digest(1, 3, Scope::Changes, &[]);
        remote.accept("a", changes, later).unwrap();
        assert_eq!(remote.silent(now + ms(11_000)).len(), 0);
        assert_eq!(remote.silent(now + ms(11_001)).len(), 1);

        // A restarted peer has to send a full report again.
        remote.accept("a", digest(2, 1, FIRST, &[]), later).unwrap();
        assert_eq!(remote.silent(later).len(), 1);
    }

    #[test]
    fn forgets_reports_of_lost_peers_only() {
        let now = start();
        let mut remote = following(&[("a", true), ("b", false)], now);
        remote
            .accept("a", digest(1, 1, WHOLE, &[("f", 1)]), now)
            .unwrap();
        remote
            .accept("b", digest(1, 1, WHOLE, &[("g", 1)]), now)
            .unwrap();

        assert_eq!(remote.forget_lost(now + ms(59_999)), ids(&[]));
        assert_eq!(remote.forget_lost(now + ms(60_000)), ids(&["g"]));
        assert_eq!(in_flight(&remote), [1, 0, 0]);
    }

    fn peer(address: std::net::SocketAddr) -> [Peer; 1] {
        [Peer {
            name: "a".into(),
            address,
            ready: false,
        }]
    }

    #[test]
    fn peer_without_digest_since_its_start_is_unreached() {
        let now = start();
        let mut remote = RemoteActivity::default();
        let somewhere = ([127, 0, 0, 1], 3262).into();

        remote.apply_membership(&peer(NOWHERE), now);
        let started = now + Duration::from_secs(60);
        assert!(remote.unreached(started).is_empty(), "no address yet");

        remote.apply_membership(&peer(somewhere), started);
        assert!(remote.unreached(started).is_empty(), "just started");
        assert_eq!(
            remote.next_change(started + Duration::from_secs(1)),
            Some(started + UNREACHED_AFTER)
        );

        let late = started + UNREACHED_AFTER;
        assert_eq!(remote.unreached(late), ["a".into()]);

        remote.accept("a", digest(1, 1, WHOLE, &[]), late).unwrap();
        assert!(
            remote.unreached(late + UNREACHED_AFTER * 2).is_empty(),
            "sent a digest"
        );

        remote.apply_membership(&peer(NOWHERE), late);
        remote.apply_membership(&peer(somewhere), late + UNREACHED_AFTER);
        assert_eq!(
            remote.unreached(late + UNREACHED_AFTER * 2),
            ["a".into()],
            "started again"
        );
    }
}
