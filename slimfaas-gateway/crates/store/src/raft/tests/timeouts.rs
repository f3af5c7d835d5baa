//! Late and lost calls between whole nodes, on a paused clock.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use slimfaas_peer::{CallError, CallKind, Lost};
use slimfaas_platform::clock;

use crate::raft::links::kind;
use crate::raft::node::PEER_DOWN_TIMEOUT;
use crate::test_util::cluster::{StoreCluster, WAIT, budget, enqueue};
use crate::test_util::disk::SimulatedDisk;
use crate::tests::padding;
use crate::transport::{Calling, Transport};
use crate::{DiskWriter, Storage};

/// Size of the request of [`enqueue`]. No other entry is as large.
const REQUEST_BYTES: usize = 1024;

const ENTRY_BYTES: usize = 32 << 10;
const LOG_BYTES_MAX: usize = 2 << 20;

/// A delay that exceeds every timeout.
const LOST: Duration = Duration::MAX;

/// Delays the first appends that carry a request to each peer.
#[derive(Default)]
struct Faults {
    delays: Vec<Duration>,
    /// Limits the delays to the appends from or to one node.
    only: Mutex<Option<FaultyLink>>,
    sent: Mutex<BTreeMap<SocketAddr, usize>>,
    /// All appends, with and without entries.
    appends: Mutex<usize>,
}

enum FaultyLink {
    From(String),
    To(SocketAddr),
}

impl Faults {
    fn next_delay(&self, from: &str, to: SocketAddr) -> Duration {
        match &*self.only.lock() {
            Some(FaultyLink::From(sender)) if sender != from => return Duration::ZERO,
            Some(FaultyLink::To(receiver)) if *receiver != to => return Duration::ZERO,
            _ => {}
        }

        let mut sent = self.sent.lock();
        let count = sent.entry(to).or_default();
        *count += 1;
        self.delays.get(*count - 1).copied().unwrap_or_default()
    }

    fn appends_by_peer(&self) -> Vec<usize> {
        self.sent.lock().values().copied().collect()
    }
}

struct FaultyTransport {
    name: String,
    inner: Arc<dyn Transport>,
    faults: Arc<Faults>,
}

impl Transport for FaultyTransport {
    fn call(
        &self,
        to: SocketAddr,
        lane: CallKind,
        payload: Bytes,
        timeout: Duration,
    ) -> Calling<'_> {
        if payload[0] == kind::APPEND {
            *self.faults.appends.lock() += 1;
        }
        if payload[0] != kind::APPEND || payload.len() < REQUEST_BYTES {
            return self.inner.call(to, lane, payload, timeout);
        }

        let delay = self.faults.next_delay(&self.name, to);
        Box::pin(async move {
            tokio::time::sleep(delay.min(timeout)).await;
            match timeout.checked_sub(delay) {
                Some(rest) => self.inner.call(to, lane, payload, rest).await,
                None => Err(CallError::Unknown(Lost::Deadline)),
            }
        })
    }
}

async fn start(names: &[&str], delays: Vec<Duration>) -> (StoreCluster, Arc<Faults>) {
    // The real wall clock would fall behind, and the leader would add entries that record this.
    clock::simulate_utc(clock::now(), clock::utc());

    let faults = Arc::new(Faults {
        delays,
        ..Faults::default()
    });

    let mut cluster = StoreCluster::new();
    for name in names {
        let started = cluster.start_with(name, |options| {
            options.writer = DiskWriter::Inline;
            options.budget.entry = ENTRY_BYTES;
            options.budget.log_max = LOG_BYTES_MAX as u64;
            options.storage = Storage::Backend(SimulatedDisk::default().backend());
            options.transport = Arc::new(FaultyTransport {
                name: (*name).to_owned(),
                inner: Arc::clone(&options.transport),
                faults: Arc::clone(&faults),
            });
        });
        started.await;
    }
    cluster.until_voters(names.len()).await;

    // The nodes poll each other meanwhile.
    tokio::time::sleep(Duration::from_secs(5)).await;
    (cluster, faults)
}

fn highest_term(cluster: &StoreCluster) -> Option<u64> {
    let nodes = cluster.nodes.values();
    nodes.map(|node| node.store.role().borrow().term).max()
}

/// Commits a request despite `delays` in an unchanged term. Returns how often each follower was
/// sent the request.
async fn commit_in_one_term(delays: Vec<Duration>) -> Vec<usize> {
    let (cluster, faults) = start(&["a", "b", "c"], delays).await;
    let leader = cluster.leader().await;
    let term = highest_term(&cluster);

    cluster.nodes[&leader].propose(enqueue(1, "f")).await;
    tokio::time::sleep(Duration::from_secs(1)).await;

    assert_eq!(highest_term(&cluster), term);
    faults.appends_by_peer()
}

#[tokio::test(start_paused = true)]
async fn a_late_append_is_sent_once_and_starts_no_election() {
    let appends = commit_in_one_term(vec![Duration::from_millis(500)]).await;

    assert_eq!(appends, [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn two_lost_appends_start_no_election() {
    let appends = commit_in_one_term(vec![LOST; 2]).await;

    // The proposer repeats the request meanwhile, which may add an append.
    assert_eq!(appends.len(), 2);
    assert!(appends.iter().all(|count| *count > 2), "{appends:?}");
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_entries_never_arrive_is_replaced() {
    let (cluster, faults) = start(&["a", "b", "c"], vec![LOST; 1000]).await;
    let leader = cluster.leader().await;
    *faults.only.lock() = Some(FaultyLink::From(leader.clone()));

    let took = time_to_commit(&cluster, &leader).await;

    assert!(took < Duration::from_secs(12), "{took:?}");
    assert_ne!(cluster.leader().await, leader);
}

#[tokio::test(start_paused = true)]
async fn a_slow_follower_does_not_keep_the_log_beyond_its_limit() {
    // Each call then has one entry, and the follower falls behind even a leader that waits for it.
    const LARGE_ENTRY_BYTES: usize = 2 * ENTRY_BYTES;
    const ENTRIES_MAX: usize = LOG_BYTES_MAX / LARGE_ENTRY_BYTES;

    let delays = vec![Duration::from_millis(900); 1000];
    let (cluster, faults) = start(&["a", "b", "c"], delays).await;
    let leader = cluster.leader().await;
    let follower = if leader == "a" { "b" } else { "a" };
    *faults.only.lock() = Some(FaultyLink::To(cluster.nodes[follower].at));

    let leader = &cluster.nodes[&leader];
    for _ in 0..5 * ENTRIES_MAX {
        leader.propose(padding(LARGE_ENTRY_BYTES)).await;
        // A purge waits for the call in flight, so writing must take time too.
        tokio::time::sleep(Duration::from_millis(100)).await;

        let entries = leader.store.status().last_log - leader.store.first_log();
        assert!(entries < 2 * ENTRIES_MAX as u64, "{entries} entries");
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_leader_reports_a_commit_with_the_next_entry() {
    const ENTRIES: usize = 50;
    let (cluster, faults) = start(&["a", "b"], Vec::new()).await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let before = *faults.appends.lock();

    for number in 1..=ENTRIES {
        leader.propose(enqueue(number as _, "f")).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    let appends = *faults.appends.lock() - before;
    assert!(appends < ENTRIES * 3 / 2, "{appends} appends");
}

/// The time that each sync of a node takes.
type SyncTime = Arc<Mutex<Duration>>;

async fn start_with_disk(cluster: &mut StoreCluster, name: &str) -> SyncTime {
    let sync_time = SyncTime::default();
    let latency = Arc::clone(&sync_time);
    let started = cluster.start_with(name, |options| {
        options.writer = DiskWriter::Task(Arc::new(move || *latency.lock()));
        options.storage = Storage::Backend(SimulatedDisk::default().backend());
    });
    started.await;
    sync_time
}

/// Starts three nodes whose disks take `sync` for each sync from now on.
async fn start_with_disks(sync: Duration) -> (StoreCluster, BTreeMap<&'static str, SyncTime>) {
    let mut cluster = StoreCluster::new();
    let mut disks = BTreeMap::new();
    for name in ["a", "b", "c"] {
        disks.insert(name, start_with_disk(&mut cluster, name).await);
    }
    cluster.until_voters(3).await;

    tokio::time::sleep(Duration::from_secs(5)).await;
    for disk in disks.values() {
        *disk.lock() = sync;
    }
    (cluster, disks)
}

/// Returns how long a follower of `leader` needs to commit a request.
async fn time_to_commit(cluster: &StoreCluster, leader: &str) -> Duration {
    let follower = if leader == "a" { "b" } else { "a" };
    let began = clock::now();
    cluster.nodes[follower].propose(enqueue(1, "f")).await;
    clock::now() - began
}

#[tokio::test(start_paused = true)]
async fn a_crashed_leader_is_replaced_with_disks_of_any_speed() {
    for sync in [1, 20, 100, 500].map(Duration::from_millis) {
        for _ in 0..3 {
            let (mut cluster, _disks) = start_with_disks(sync).await;
            let leader = cluster.leader().await;

            cluster.kill(&leader).await;

            let took = time_to_commit(&cluster, &leader).await;
            let limit = Duration::from_millis(900) + 16 * sync;
            assert!(took < limit, "{took:?} with syncs of {sync:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_stalled_disk_is_replaced() {
    let (cluster, disks) = start_with_disks(Duration::from_millis(1)).await;
    let leader = cluster.leader().await;
    *disks[leader.as_str()].lock() = Duration::from_secs(600);

    let took = time_to_commit(&cluster, &leader).await;

    assert!(took < Duration::from_secs(3), "{took:?}");
}

fn is_joint(cluster: &StoreCluster, name: &str) -> bool {
    let node = cluster.store(name).inner.node().unwrap();
    let metrics = node.context.raft.server_metrics().borrow_watched().clone();
    metrics.membership_config.get_joint_config().len() > 1
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_completes_a_joint_membership() {
    let (mut cluster, _disks) = start_with_disks(Duration::from_millis(20)).await;
    let leader = cluster.leader().await;
    let follower = if leader == "a" { "b" } else { "a" };

    // A change of only one voter needs no joint membership. After a scale-down, the next leader
    // would plan the same change anyway.
    start_with_disk(&mut cluster, "d").await;
    start_with_disk(&mut cluster, "e").await;
    let changing = async {
        while !is_joint(&cluster, follower) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(WAIT, changing).await.unwrap();
    cluster.kill(&leader).await;

    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(!is_joint(&cluster, follower));
}

#[tokio::test(start_paused = true)]
async fn a_stopping_leader_leaves_a_successor() {
    let sync = Duration::from_millis(5);
    let (mut cluster, _disks) = start_with_disks(sync).await;
    let leader = cluster.leader().await;

    let began = clock::now();
    cluster.stop(&leader).await;
    time_to_commit(&cluster, &leader).await;

    let took = clock::now() - began;
    assert!(took < 20 * sync, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stopped_leader_is_assigned_no_more_deliveries() {
    let (mut cluster, _disks) = start_with_disks(Duration::from_millis(5)).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let leader = cluster.leader().await;

    cluster.stop(&leader).await;
    time_to_commit(&cluster, &leader).await;

    let successor = cluster.leader().await;
    let registered = cluster.store(&successor).shared().peers.borrow().len();
    assert_eq!(registered, 2);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stands_aside_neither_leads_nor_delivers_until_it_resumes() {
    let (mut cluster, _disks) = start_with_disks(Duration::from_millis(5)).await;
    let aside = cluster.leader().await;
    let store = cluster.store(&aside);
    store.propose(budget("f", 100), WAIT).await.unwrap();
    let mut numbers = 1..;
    let mut deliveries_of_six = async |cluster: &mut StoreCluster| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        for number in numbers.by_ref().take(6) {
            store.propose(enqueue(number, "f"), WAIT).await.unwrap();
        }

        tokio::time::sleep(Duration::from_secs(1)).await;
        let effects = &mut cluster.nodes.get_mut(&aside).unwrap().effects;
        std::iter::from_fn(|| effects.try_recv().ok())
            .filter(|effect| matches!(effect, crate::Effect::Deliver(_)))
            .count()
    };

    store.stand_aside();
    assert_eq!(deliveries_of_six(&mut cluster).await, 0);
    assert_ne!(cluster.leader().await, aside);

    store.resume();
    assert_eq!(deliveries_of_six(&mut cluster).await, 4);

    store.begin_shutdown();
    store.resume();
    assert_eq!(deliveries_of_six(&mut cluster).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_stands_aside_hands_over_only_to_a_running_node_that_serves() {
    for has_crashed in [false, true] {
        let (mut cluster, _disks) = start_with_disks(Duration::from_millis(5)).await;
        let leader = cluster.leader().await;
        let mut followers = ["a", "b", "c"].into_iter().filter(|name| *name != leader);
        cluster.store(followers.next().unwrap()).stand_aside();
        let last = followers.next().unwrap();
        if has_crashed {
            cluster.kill(last).await;
        } else {
            cluster.store(last).stand_aside();
        }
        // The state still lists a crashed node after this time.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let term = highest_term(&cluster);

        cluster.store(&leader).stand_aside();
        tokio::time::sleep(Duration::from_secs(10)).await;

        assert_eq!(highest_term(&cluster), term, "{has_crashed}");
        assert_eq!(cluster.leader().await, leader);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_removed_itself_does_not_lead_after_a_restart() {
    let mut cluster = StoreCluster::new();
    let disks = ["a", "b", "c"].map(|name| (name, SimulatedDisk::default()));
    let disks = BTreeMap::from(disks);
    let start = async |cluster: &mut StoreCluster, name: &str| {
        let started = cluster.start_with(name, |options| {
            options.writer = DiskWriter::Inline;
            options.storage = Storage::Backend(disks[name].backend());
        });
        started.await;
    };
    for name in disks.keys() {
        start(&mut cluster, name).await;
    }
    cluster.until_voters(3).await;
    let leader = cluster.leader().await;
    let others: Vec<&str> = disks
        .keys()
        .copied()
        .filter(|name| *name != leader)
        .collect();

    // The leader must not learn of its successor.
    let node = cluster.store(&leader).inner.node().unwrap();
    let mut metrics = node.context.raft.server_metrics();
    drop(node);
    cluster.scale_to(&others);
    let removed =
        metrics.wait_until(|now| now.committed_membership_config.voter_ids().count() == 2);
    tokio::time::timeout(WAIT, removed).await.unwrap().unwrap();
    cluster.cut(&leader, true);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!cluster.store(&leader).role().borrow().leads);

    for name in disks.keys() {
        cluster.kill(name).await;
    }
    start(&mut cluster, &leader).await;
    tokio::time::sleep(Duration::from_secs(1)).await;

    assert!(!cluster.store(&leader).role().borrow().leads);
}

#[tokio::test(start_paused = true)]
async fn a_returning_follower_starts_no_election() {
    let (cluster, _faults) = start(&["a", "b", "c"], Vec::new()).await;
    let leader = cluster.leader().await;
    let term = highest_term(&cluster);

    cluster.cut(if leader == "a" { "b" } else { "a" }, true);
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.net.heal();
    tokio::time::sleep(Duration::from_secs(2)).await;

    assert_eq!(highest_term(&cluster), term);
}

#[tokio::test(start_paused = true)]
async fn the_last_node_stops_without_waiting_for_a_majority() {
    for names in [&["a", "b"][..], &["a", "b", "c"]] {
        for is_leader in [true, false] {
            let (mut cluster, _faults) = start(names, Vec::new()).await;
            let leader = cluster.leader().await;
            let mut candidates = names.iter();
            let last = candidates.find(|name| (**name == leader) == is_leader);
            let last = last.unwrap();
            for name in names.iter().filter(|name| *name != last) {
                cluster.kill(name).await;
            }

            let began = clock::now();
            cluster.stop(last).await;

            let took = clock::now().saturating_duration_since(began);
            assert!(took < PEER_DOWN_TIMEOUT, "{names:?} {last}: {took:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_two_voters_leaves_although_its_peer_is_away_for_a_moment() {
    let (mut cluster, _faults) = start(&["a", "b"], Vec::new()).await;
    let leader = cluster.leader().await;
    let follower = if leader == "a" { "b" } else { "a" };

    cluster.cut(follower, true);
    let net = Arc::clone(&cluster.net);
    tokio::join!(cluster.stop(follower), async {
        tokio::time::sleep(Duration::from_millis(150)).await;
        net.heal();
    });

    cluster.until_voters(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_does_not_count_its_own_pause_as_silence_of_its_peers() {
    let (cluster, _faults) = start(&["a", "b", "c"], Vec::new()).await;
    let leader = cluster.leader().await;
    let registered = cluster.store(&leader).inner.shared.peers.subscribe();
    assert_eq!(registered.borrow().len(), 3);

    // No task runs during the jump, and the first answers arrive after the leader's overdue poll.
    cluster.cut(&leader, true);
    tokio::time::advance(Duration::from_secs(15)).await;
    tokio::time::sleep(Duration::from_millis(10)).await;
    cluster.net.heal();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!registered.has_changed().unwrap());

    cluster.cut(if leader == "a" { "b" } else { "a" }, true);
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(registered.borrow().len(), 2, "real silence still counts");
}
