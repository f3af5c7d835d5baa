//! Fault injection. Each seed selects some kinds of faults and their rate: with all of them at
//! once, few runs would explore any of them in depth.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::disk::{Crash, DiskConditions};
use crate::function::{Answer, Failure};
use crate::network::NetworkConditions;
use crate::workload::FUNCTIONS;
use crate::world::{Action, DiskFate, World, name_of};

/// Milliseconds without a fault after which every node is a voter with the whole log.
const SETTLED_MS: u64 = 1500;
/// Probability that a pause targets the leader instead of a random node.
const PAUSE_LEADER_PROBABILITY: f64 = 0.4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
    Kill,
    KillLeader,
    LoseDisk,
    LoseLeadersDisk,
    Pause,
    Partition,
    OneWay,
    FlakyNetwork,
    SlowDisk,
    HangingDisk,
    FullDisk,
    WallClock,
    Resize,
    StopAll,
    Replicas,
    ApiServer,
    FailingFunction,
}

impl Fault {
    pub const ALL: [Self; 17] = [
        Self::Kill,
        Self::KillLeader,
        Self::LoseDisk,
        Self::LoseLeadersDisk,
        Self::Pause,
        Self::Partition,
        Self::OneWay,
        Self::FlakyNetwork,
        Self::SlowDisk,
        Self::HangingDisk,
        Self::FullDisk,
        Self::WallClock,
        Self::Resize,
        Self::StopAll,
        Self::Replicas,
        Self::ApiServer,
        Self::FailingFunction,
    ];
}

/// A cluster size and faults that replace those which the seed selects.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub size: usize,
    pub kinds: Vec<Fault>,
    pub every_ms: u64,
}

/// The faults that a seed selects.
pub struct Faults {
    kinds: Vec<Fault>,
    /// Mean interval between faults, in milliseconds.
    every_ms: u64,
    settled: Option<Settled>,
}

/// The time since which all nodes vote, and the last log index at that time.
struct Settled {
    since: u64,
    last_log: u64,
}

impl Faults {
    pub fn new(world: &mut World) -> Self {
        world.size = world.rng.weighted(&[(1, 1), (6, 3), (2, 5)]);
        let kinds = world.rng.subset(&Fault::ALL, 0.4);
        let every_ms = world.rng.within(150..=2500);
        Self {
            kinds,
            every_ms,
            settled: None,
        }
    }

    /// Selects the faults of `scenario`.
    pub fn of(world: &mut World, scenario: &Scenario) -> Self {
        world.size = scenario.size;
        Self {
            kinds: scenario.kinds.clone(),
            every_ms: scenario.every_ms,
            settled: None,
        }
    }

    /// Injects a fault at random; called once per millisecond.
    pub fn act(&mut self, world: &mut World) {
        self.track_health(world);
        if world.rng.within(0..=self.every_ms) == 0
            && let Some(fault) = world.rng.one_of(&self.kinds).copied()
        {
            self.inject(fault, world);
        }
    }

    fn track_health(&mut self, world: &World) {
        if !world.is_healthy() {
            self.settled = None;
        } else if self.settled.is_none() {
            let last_logs = world.nodes().map(|node| node.store.status().last_log);
            self.settled = Some(Settled {
                since: world.now_ms,
                last_log: last_logs.max().unwrap_or(0),
            });
        }
    }

    /// Returns whether all acknowledged requests would survive the loss of one more disk.
    fn is_settled(&self, world: &World) -> bool {
        let Some(settled) = &self.settled else {
            return false;
        };
        if world.is_stopping_all() || world.now_ms < settled.since + SETTLED_MS {
            return false;
        }

        world
            .nodes()
            .all(|node| node.store.status().applied >= settled.last_log)
    }

    /// Injects a fault, unless no node is running. Without a leader, faults that target it hit a
    /// random node.
    fn inject(&mut self, fault: Fault, world: &mut World) {
        let running = world.running();
        let Some(victim) = world.rng.one_of(&running).cloned() else {
            return;
        };
        let leader = world.leader().unwrap_or_else(|| Arc::clone(&victim));

        match fault {
            Fault::Kill => kill(world, &victim),
            Fault::KillLeader => kill(world, &leader),
            Fault::LoseDisk => self.lose_disk(world, &victim),
            Fault::LoseLeadersDisk => self.lose_disk(world, &leader),
            Fault::Pause => {
                let target = if world.rng.chance(PAUSE_LEADER_PROBABILITY) {
                    leader
                } else {
                    victim
                };
                pause(world, &target);
            }
            Fault::Partition => partition(world, &running),
            Fault::OneWay => one_way(world, &running),
            Fault::FlakyNetwork => flaky_network(world),
            Fault::SlowDisk => slow_disks(world, &victim),
            Fault::HangingDisk => hang_disks(world, &victim),
            Fault::FullDisk => impair_disks(world, &victim, |disk| disk.is_full = true),
            Fault::WallClock => skew_wall_clock(world, &victim),
            Fault::Resize => self.resize(world),
            Fault::StopAll => self.stop_all(world, &victim),
            Fault::Replicas => change_replicas(world),
            Fault::ApiServer => api_server_outage(world),
            Fault::FailingFunction => fail_function(world),
        }
    }

    /// Kills a node and wipes its disk, but only once all nodes have recovered from the previous
    /// loss.
    fn lose_disk(&mut self, world: &mut World, name: &Arc<str>) {
        if world.size < 3 || !self.is_settled(world) {
            return;
        }
        self.settled = None;
        world.crash(name, Crash::Process, DiskFate::Lost);
        schedule_restart(world, name);
    }

    /// Stops all nodes gracefully, as for an upgrade of the whole cluster.
    fn stop_all(&mut self, world: &mut World, loses_disk: &Arc<str>) {
        if world.size < 3 || !self.is_settled(world) {
            return;
        }
        self.settled = None;
        let spread_ms = world.rng.weighted(&[(1, 0), (2, 1000), (2, 5000)]);
        world.stop_all(spread_ms, loses_disk);
    }

    /// Resizes the cluster 1 → 3 → 5 → 3, downwards in steps of one, like a StatefulSet.
    fn resize(&mut self, world: &mut World) {
        if !self.is_settled(world) {
            return;
        }
        self.settled = None;

        match world.size {
            1 => grow(world),
            3 if world.rng.chance(0.5) => grow(world),
            4 | 5 => shrink(world),
            _ => {}
        }
    }
}

fn grow(world: &mut World) {
    world.size += 2;
    world.fault(format!("grows to {}", world.size));
    for ordinal in world.size - 2..world.size {
        world.start(&name_of(ordinal));
    }
}

fn shrink(world: &mut World) {
    world.size -= 1;
    let name = name_of(world.size);
    world.fault(format!("shrinks to {}", world.size));
    world.stop(&name);
    world.unlist(&name);
}

fn kill(world: &mut World, name: &Arc<str>) {
    let crash = world.rng.weighted(&[
        (2, Crash::Process),
        (1, Crash::Power),
        (1, Crash::TornPower),
    ]);
    world.crash(name, crash, DiskFate::Kept);
    schedule_restart(world, name);
}

fn pause(world: &mut World, name: &str) {
    let lasts = world.rng.within(50..=5000);
    world.fault(format!("{name} is stopped for {lasts} ms"));
    if let Some(pod) = world.pods.get_mut(name) {
        pod.paused_until = Some(world.now_ms + lasts);
    }
}

fn slow_disks(world: &mut World, name: &Arc<str>) {
    let sync_ms = world.rng.weighted(&[
        (4, 10..=20),
        (2, 100..=200),
        (3, 500..=500),
        (1, 750..=1500),
    ]);
    impair_disks(world, name, |disk| disk.sync_ms = sync_ms.clone());
}

fn hang_disks(world: &mut World, name: &Arc<str>) {
    let until = world.now_ms + world.rng.within(1000..=8000);
    impair_disks(world, name, |disk| disk.hangs_until_ms = until);
}

fn skew_wall_clock(world: &mut World, name: &str) {
    let max_ms: u64 = world.rng.weighted(&[(3, 500), (2, 30_000), (1, 3_600_000)]);
    let skew = world.rng.within(0..=2 * max_ms).cast_signed() - max_ms.cast_signed();

    world.fault(format!("the wall clock of {name} is {skew} ms off"));
    if let Some(pod) = world.pods.get_mut(name) {
        pod.skew_ms = skew;
        world.keyed.has_skew = true;
    }
}

fn change_replicas(world: &mut World) {
    let function = world.rng.one_of(&FUNCTIONS).expect("there are functions");
    let replicas = world.rng.within(0..=3);
    let per_pod = world.rng.weighted(&[(1, 1), (1, 2), (1, 5)]);
    world.scale(function, replicas, per_pod);
}

fn api_server_outage(world: &mut World) {
    let lasts = world.rng.within(100..=5000);
    world.fault(format!("the API server does not answer for {lasts} ms"));
    world.runs.start_outage(lasts);
}

/// Restarts a killed node later. Until then, its peers have its old address or none.
fn schedule_restart(world: &mut World, name: &Arc<str>) {
    // Nodes without a log only know the listed peers, and would rightly bootstrap a new cluster
    // without this node. So it stays listed while any other node may lack a log.
    let all_have_logs = world
        .nodes()
        .all(|node| node.store.role().borrow().voters > 0);
    // A node that is down may have lost its disk.
    let others_run = world.running().len() + 1 >= world.size;
    if all_have_logs && others_run && world.rng.chance(0.5) {
        world.unlist(name);
    }

    let after = world.rng.within(20..=4000);
    world.at(after, Action::Start(Arc::clone(name)));
}

/// Changes the disk of one node for a while, and those of none, some or all of the others.
fn impair_disks(world: &mut World, one: &Arc<str>, change: impl Fn(&mut DiskConditions)) {
    let others = world.rng.weighted(&[(4, 0.0), (1, 0.5), (1, 1.0)]);
    for name in world.running() {
        if name == *one || world.rng.chance(others) {
            world.change_disk(&name, &change);
        }
    }
    let lasts = world.rng.within(500..=5000);
    world.at(lasts, Action::Heal);
}

fn partition(world: &mut World, running: &[Arc<str>]) {
    let side = world.rng.subset(running, 0.5);
    cut(world, &side, running, Direction::Both);
}

fn one_way(world: &mut World, running: &[Arc<str>]) {
    let Some(one) = world.rng.one_of(running).cloned() else {
        return;
    };
    cut(world, &[one], running, Direction::Outgoing);
}

#[derive(PartialEq)]
enum Direction {
    Outgoing,
    Both,
}

/// Disconnects the nodes of `side` from all others for a while.
fn cut(world: &mut World, side: &[Arc<str>], running: &[Arc<str>], direction: Direction) {
    let both_ways = direction == Direction::Both;
    let inside = addresses(world, side);
    let mut outside = addresses(world, running);
    outside.retain(|address| !inside.contains(address));

    for &from in &inside {
        for &to in &outside {
            world.network.cut(from, to);
            if both_ways {
                world.network.cut(to, from);
            }
        }
    }

    world.fault(format!("cut off, both ways: {both_ways}: {side:?}"));
    let lasts = world.rng.within(100..=6000);
    world.at(lasts, Action::Heal);
}

fn addresses(world: &World, names: &[Arc<str>]) -> Vec<SocketAddr> {
    let nodes = names.iter().filter_map(|name| world.node(name));
    nodes.map(|node| node.at).collect()
}

fn flaky_network(world: &mut World) {
    let rng = world.rng.clone();
    let tail = rng.weighted(&[(2, 50), (2, 400), (1, 3000)]);
    let conditions = NetworkConditions {
        loss: rng.weighted(&[(2, 0.0), (2, 0.02), (1, 0.2)]),
        duplication: rng.weighted(&[(1, 0.0), (1, 0.05), (1, 0.3)]),
        delay_ms: (1, rng.weighted(&[(3, 3), (2, 20), (1, 120)])),
        tail_ms: (1, tail),
    };
    world.network.conditions = conditions;
    world.fault(format!("{conditions:?}"));
    let lasts = rng.within(500..=6000);
    world.at(lasts, Action::Heal);
}

/// Lets some or all calls of one function fail in the same way, for up to five seconds.
fn fail_function(world: &mut World) {
    let name = *world.rng.one_of(&FUNCTIONS).expect("there are functions");
    let failure = Failure {
        answer: world.rng.weighted(Answer::FAILURES),
        percent: world.rng.weighted(&[(1, 5), (1, 30), (2, 70), (3, 100)]),
    };
    let lasts = world.rng.within(100..=5000);

    world.functions.fail(name, failure);
    world.at(lasts, Action::RepairFunction(name));
    world.fault(format!("{name} has {failure:?} for {lasts} ms"));
}
