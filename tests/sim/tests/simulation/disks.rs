//! Progress while disks are slow, hanging or full. Random seeds require progress only after their
//! faults have ended.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::id::RequestId;
use slimfaas_sim::disk::Crash;
use slimfaas_sim::trace::Trace;
use slimfaas_sim::world::{DiskFate, World};
use slimfaas_store::Store;
use slimfaas_store::state::queue::request::{PeerRun, RequestPhase};
use slimfaas_store::status::ProblemKind;

const SEEDS: RangeInclusive<u64> = 1..=4;

/// Simulated milliseconds within which each expected state must be reached.
const DEADLINE_MS: u64 = 15_000;

/// Step in milliseconds, and so the latency of the network.
const STEP_MS: u64 = 5;

/// Interval between two new requests, in milliseconds.
const REQUEST_EVERY_MS: u64 = 250;

fn send_request(world: &mut World) -> RequestId {
    let mut operation = world.workload.enqueue();
    operation.timeout = Duration::from_secs(10);

    let id = operation.request_id;
    world.propose(operation);
    id
}

fn is_assigned_to(run: PeerRun, store: &Store, id: RequestId) -> bool {
    let Some(request) = store.queued_request(id).expect("a readable state") else {
        return false;
    };
    matches!(request.queued.phase, RequestPhase::Running { by, .. } if by == run)
}

/// Three nodes with functions that always succeed.
struct LoadedCluster {
    world: World,
    /// Names of the nodes, starting with the initial leader.
    names: Vec<Arc<str>>,
    /// Description of the test case, for failures.
    case: String,
}

impl LoadedCluster {
    fn start(seed: u64, case: impl std::fmt::Debug) -> Self {
        let mut world = World::new(seed, None, Trace::default());
        world.size = 3;
        for spec in world.workload.specs.values_mut() {
            // No attempt is reassigned merely because it has timed out.
            spec.async_calls.http_timeout = Duration::from_millis(100 * DEADLINE_MS);
        }
        world.end_faults();
        let mut cluster = Self {
            names: world.running(),
            world,
            case: format!("seed {seed}, case {case:?}"),
        };

        cluster.until("three voters", |world, _| world.is_healthy());
        cluster.until_stored();
        cluster.until("an idle cluster", |world, _| world.is_quiet());

        let leader = cluster.world.leader().expect("a node leads");
        cluster.names.sort_by_key(|name| *name != leader);
        cluster
    }

    /// Sends requests until a state is reached. `reached` gets the ids of those that this call has
    /// sent.
    #[track_caller]
    fn until(&mut self, what: &str, reached: impl Fn(&World, &[RequestId]) -> bool) {
        let Self { world, case, .. } = self;
        let mut sent = Vec::new();
        for step in 0..DEADLINE_MS / STEP_MS {
            if reached(world, &sent) {
                return;
            }
            if (step * STEP_MS).is_multiple_of(REQUEST_EVERY_MS) {
                sent.push(send_request(world));
            }
            assert_eq!(world.step_by(STEP_MS), Ok(()), "{case}");
        }

        panic!(
            "{case}: timed out waiting for {what}: {}",
            world.situation()
        );
    }

    #[track_caller]
    fn until_stored(&mut self) {
        self.until("a stored request", |world, sent| {
            sent.iter()
                .any(|id| world.oracle.histories[id].is_acknowledged)
        });
    }

    /// Waits until a node reports a problem, and its peers have delivered the requests that it was
    /// assigned.
    fn until_taken_over(&mut self, node: usize, problem: ProblemKind) {
        let impaired = self.store(node);
        let peer = self.store((node + 1) % self.names.len());
        let run = impaired.me();
        self.until("a delivery for the impaired node", |_, sent| {
            sent.iter().any(|id| is_assigned_to(run, &peer, *id))
        });

        let all = self.world.oracle.histories.keys().copied();
        let held: Vec<_> = all.filter(|id| is_assigned_to(run, &peer, *id)).collect();
        self.until("its reassignment", |world, _| {
            held.iter()
                .all(|id| world.oracle.histories[id].has_succeeded)
        });

        self.until(problem.as_str(), |_, _| {
            impaired.status().has(problem) && !impaired.role().borrow().leads
        });
    }

    fn store(&self, node: usize) -> Store {
        self.world
            .node(&self.names[node])
            .expect("the node runs")
            .store
            .clone()
    }
}

#[test]
fn a_new_leader_stores_within_15_seconds_with_syncs_of_500_ms() {
    for seed in SEEDS {
        for slow in [0..3, 1..3, 0..2, 2..3] {
            let mut cluster = LoadedCluster::start(seed, &slow);
            for name in &cluster.names[slow] {
                cluster
                    .world
                    .change_disk(name, |disk| disk.sync_ms = 500..=500);
            }

            // The logs of the followers differ, and they may not have completed a slow sync yet.
            let killed_at = cluster.world.now_ms + cluster.world.rng.within(0..=2000);
            cluster.until("a leader", |world, _| {
                world.now_ms >= killed_at && world.leader().is_some()
            });

            let leader = cluster.world.leader().expect("a node leads");
            cluster.world.crash(&leader, Crash::Process, DiskFate::Kept);
            cluster.until_stored();
        }
    }
}

#[test]
fn deliveries_of_a_node_with_a_hanging_disk_are_reassigned() {
    for (seed, node) in SEEDS.zip([0, 1].into_iter().cycle()) {
        let mut cluster = LoadedCluster::start(seed, node);
        let until = cluster.world.now_ms + DEADLINE_MS;
        cluster
            .world
            .change_disk(&cluster.names[node], |disk| disk.hangs_until_ms = until);

        cluster.until_taken_over(node, ProblemKind::DiskStalled);
        assert!(
            cluster.world.now_ms < until,
            "{}: the peers waited for the disk",
            cluster.case
        );
        cluster.until("the recovery", |world, _| world.is_healthy());
    }
}

#[test]
fn a_node_with_a_full_disk_recovers_without_a_restart() {
    for (seed, node) in SEEDS.zip([0, 1].into_iter().cycle()) {
        let mut cluster = LoadedCluster::start(seed, node);
        cluster
            .world
            .change_disk(&cluster.names[node], |disk| disk.is_full = true);
        cluster.until_taken_over(node, ProblemKind::DiskFull);

        cluster.world.heal();
        // The recovered node is needed for a majority.
        cluster
            .world
            .crash(&cluster.names[2], Crash::Process, DiskFate::Kept);
        cluster.until_stored();
    }
}
