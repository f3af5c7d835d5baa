//! Fault injection. Each seed selects some kinds of faults and their rate: with all of them at
//! once, few runs would explore any of them in depth.

use std::sync::Arc;

use crate::disk::{Crash, DiskConditions};
use crate::network::NetworkConditions;
use crate::workload::FUNCTIONS;
use crate::world::{Action, World, name_of};

/// Milliseconds without a fault after which every node is a voter with the whole log.
const SETTLED_MS: u64 = 1500;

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
}

impl Fault {
    pub const ALL: [Self; 16] = [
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
        let kinds: Vec<Fault> = Fault::ALL
            .into_iter()
            .filter(|_| world.rng.chance(0.4))
            .collect();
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
        self.look(world);
        if world.rng.within(0..=self.every_ms) == 0
            && let Some(fault) = world.rng.one_of(&self.kinds).copied()
        {
            self.make(fault, world);
        }
    }

    fn look(&mut self, world: &World) {
        let nodes = world.pods.values().filter_map(|pod| pod.node.as_ref());
        let last_log = nodes
            .map(|node| node.store.role().borrow().last_log)
            .max()
            .unwrap_or(0);
        match &self.settled {
            _ if !world.is_healthy() => self.settled = None,
            None => {
                self.settled = Some(Settled {
                    since: world.now_ms,
                    last_log,
                })
            }
            Some(_) => {}
        }
    }

    /// Returns whether all acknowledged requests would survive the loss of one more disk.
    fn is_settled(&self, world: &World) -> bool {
        let Some(settled) = self.settled.as_ref().filter(|_| !world.is_stopping_all()) else {
            return false;
        };
        let nodes = world.pods.values().filter_map(|pod| pod.node.as_ref());
        let has_all = |applied: u64| applied >= settled.last_log;
        settled.since + SETTLED_MS <= world.now_ms
            && nodes
                .into_iter()
                .all(|node| has_all(node.store.role().borrow().last_applied))
    }

    fn make(&mut self, fault: Fault, world: &mut World) {
        let running = world.running();
        let Some(any) = world.rng.one_of(&running).cloned() else {
            return;
        };
        let leader = world.leader().unwrap_or_else(|| Arc::clone(&any));
        match fault {
            Fault::Kill => self.kill(world, &any),
            Fault::KillLeader => self.kill(world, &leader),
            Fault::LoseDisk => self.lose_disk(world, &any),
            Fault::LoseLeadersDisk => self.lose_disk(world, &leader),
            Fault::Pause => {
                let name = if world.rng.chance(0.4) { leader } else { any };
                let lasts = world.rng.within(50..=5000);
                world.fault(format!("{name} is stopped for {lasts} ms"));
                let until = world.now_ms + lasts;
                if let Some(pod) = world.pods.get_mut(&name) {
                    pod.paused_until = Some(until);
                }
            }
            Fault::Partition => partition(world, &running),
            Fault::OneWay => one_way(world, &running),
            Fault::FlakyNetwork => flaky_network(world),
            Fault::SlowDisk => {
                let (least, most) = world.rng.weighted(&[
                    (4, (10, 20)),
                    (2, (100, 200)),
                    (3, (500, 500)),
                    (1, (750, 1500)),
                ]);
                impair_disks(world, &any, |disk| disk.sync_ms = least..=most);
            }
            Fault::HangingDisk => {
                let until = world.now_ms + world.rng.within(1000..=8000);
                impair_disks(world, &any, |disk| disk.hangs_until_ms = until);
            }
            Fault::FullDisk => impair_disks(world, &any, |disk| disk.is_full = true),
            Fault::WallClock => {
                let most = world.rng.weighted(&[(3, 500), (2, 30_000), (1, 3_600_000)]);
                let skew = i64::try_from(world.rng.within(0..=2 * most)).expect("hours")
                    - i64::try_from(most).expect("hours");
                world.fault(format!("the wall clock of {any} is {skew} ms off"));
                if let Some(pod) = world.pods.get_mut(&any) {
                    pod.skew_ms = skew;
                    world.keyed.has_skew = true;
                }
            }
            Fault::Resize => self.resize(world),
            Fault::StopAll => self.stop_all(world, &any),
            Fault::Replicas => {
                let function = world
                    .rng
                    .one_of(&FUNCTIONS)
                    .copied()
                    .expect("there are functions");
                let (replicas, per_pod) = (
                    world.rng.within(0..=3),
                    world.rng.weighted(&[(1, 1), (1, 2), (1, 5)]),
                );
                world.scale(function, replicas, per_pod);
            }
            Fault::ApiServer => {
                let lasts = world.rng.within(100..=5000);
                world.fault(format!("the API server does not answer for {lasts} ms"));
                world.runs.start_outage(lasts);
            }
        }
    }

    fn kill(&self, world: &mut World, name: &Arc<str>) {
        let crash = world.rng.weighted(&[
            (2, Crash::Process),
            (1, Crash::Power),
            (1, Crash::TornPower),
        ]);
        world.crash(name, crash, false);
        come_back(world, name);
    }

    /// Kills a node and wipes its disk, but only once all nodes have recovered from the previous
    /// loss.
    fn lose_disk(&mut self, world: &mut World, name: &Arc<str>) {
        if world.size < 3 || !self.is_settled(world) {
            return;
        }
        self.settled = None;
        world.crash(name, Crash::Process, true);
        come_back(world, name);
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
            1 | 3 if world.size == 1 || world.rng.chance(0.5) => {
                world.size += 2;
                world.fault(format!("grows to {}", world.size));
                for ordinal in world.size - 2..world.size {
                    world.start(&name_of(ordinal));
                }
            }
            4 | 5 => {
                world.size -= 1;
                let name = name_of(world.size);
                world.fault(format!("shrinks to {}", world.size));
                world.stop(&name);
                world.unlist(&name);
            }
            _ => {}
        }
    }
}

fn come_back(world: &mut World, name: &Arc<str>) {
    // Until then peers may have an old address of the node, or none. But while a node has no log, a
    // node that is not listed does not exist for it: new nodes would bootstrap a cluster of their
    // own, which their rules allow.
    let nodes = world.pods.values().filter_map(|pod| pod.node.as_ref());
    let all_have_logs = nodes
        .into_iter()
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
    let side: Vec<_> = running
        .iter()
        .filter(|_| world.rng.chance(0.5))
        .cloned()
        .collect();
    cut(world, &side, running, true);
}

fn one_way(world: &mut World, running: &[Arc<str>]) {
    let Some(one) = world.rng.one_of(running).cloned() else {
        return;
    };
    cut(world, &[one], running, false);
}

/// Disconnects some nodes from all others, in both directions or only for what they send.
fn cut(world: &mut World, side: &[Arc<str>], running: &[Arc<str>], both_ways: bool) {
    let address = |name: &Arc<str>| world.node(name).map(|node| node.at);
    let mut pairs = Vec::new();
    for from in side {
        for to in running.iter().filter(|name| !side.contains(name)) {
            let (Some(from), Some(to)) = (address(from), address(to)) else {
                continue;
            };
            pairs.push((from, to));
            if both_ways {
                pairs.push((to, from));
            }
        }
    }
    for (from, to) in pairs {
        world.network.cut(from, to);
    }
    world.fault(format!("cut off, both ways: {both_ways}: {side:?}"));
    let lasts = world.rng.within(100..=6000);
    world.at(lasts, Action::Heal);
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
