//! A simulated cluster: nodes on a network, in steps of a millisecond.
//!
//! The simulation uses neither real time nor any randomness except the seed's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::net::peer::{DesiredNodes, Peer};
use slimfaas_model::spec::WhenFull;
use slimfaas_store::Entropy;
use slimfaas_store::state::jobs::plan::RunPhase;
use slimfaas_store::state::queue::command::Command;
use slimfaas_store::test_util::disk::SimulatedDisk;
use tokio::sync::watch;

use crate::disk::{Crash, DiskConditions};
use crate::function::Functions;
use crate::invariants::{Violation, Watch};
use crate::jobs::Runs;
use crate::journal::{Event, Journal};
use crate::keyed::KeyedClients;
use crate::network::{Content, Network, Packet};
use crate::node::{Node, Parts};
use crate::oracle::Oracle;
use crate::planted::Planted;
use crate::rng::SharedRng;
use crate::trace::Trace;
use crate::workload::{self, FUNCTIONS, Operation, OperationKind, Workload};

/// Termination grace period in milliseconds, after which a process is killed, as by the kubelet.
const GRACE_MS: u64 = 15_000;

/// Interval at which clients read the results of their latest calls on every node, and the number
/// of those calls.
const READ_EVERY_MS: u64 = 200;
const READ_CALLS: usize = 32;

/// Time between two attempts with [`Planted::Slowdown`].
const SLOWDOWN_INTERVAL: Duration = Duration::from_millis(100);

/// One pod of the StatefulSet, with the state that outlives its processes.
#[derive(Default)]
pub struct GatewayPod {
    pub node: Option<Node>,
    pub disk: SimulatedDisk,
    /// The disk as it was when the current process started, for [`Planted::OldDisks`].
    former_disk: SimulatedDisk,
    disk_conditions: watch::Sender<DiskConditions>,
    /// End of the process's pause, in simulated milliseconds.
    pub paused_until: Option<u64>,
    /// Offset of the pod's wall clock, in milliseconds.
    pub skew_ms: i64,
    /// Time at which the terminating process is killed, in simulated milliseconds.
    pub ends_by: Option<u64>,
}

impl GatewayPod {
    fn new(planted: Option<Planted>) -> Self {
        let mut pod = Self::default();
        if planted == Some(Planted::LyingDisks) {
            pod.disk = SimulatedDisk::ignoring_syncs();
        }
        pod
    }

    fn prepare_start(&mut self, planted: Option<Planted>) {
        if planted == Some(Planted::OldDisks) {
            self.former_disk = self.disk.copy();
        }
        self.disk.set_full(self.disk_conditions.borrow().is_full);
        self.paused_until = None;
        self.ends_by = None;
    }

    fn change_disk(&self, change: impl FnOnce(&mut DiskConditions)) {
        self.disk_conditions.send_modify(change);
        self.disk.set_full(self.disk_conditions.borrow().is_full);
    }
}

/// Whether the next process finds the disk of a killed one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DiskFate {
    Kept,
    Lost,
}

/// Something that happens at a later time.
pub enum Action {
    Start(Arc<str>),
    Stop(Arc<str>),
    /// A node gets the list of its peers.
    SendPeers(Arc<str>),
    /// A node gets a function's number of replicas.
    ReportReplicas(Arc<str>, &'static str),
    Propose(Box<Operation>),
    /// A node gets the list of runs.
    ReportRuns(Arc<str>),
    /// The faults of the network and the disks end.
    Heal,
    /// A function stops failing its bad calls.
    RepairFunction(&'static str),
}

#[derive(Clone, Copy)]
struct Capacity {
    replicas: u64,
    /// Concurrency limit of each replica.
    per_pod: u32,
}

const INITIAL_CAPACITY: Capacity = Capacity {
    replicas: 1,
    per_pod: 3,
};

pub struct World {
    pub now_ms: u64,
    /// The desired number of nodes.
    pub size: usize,
    pub rng: SharedRng,
    pub network: Network,
    pub pods: BTreeMap<Arc<str>, GatewayPod>,
    pub workload: Workload,
    pub keyed: KeyedClients,
    pub oracle: Oracle,
    pub trace: Trace,
    pub functions: Functions,
    pub runs: Runs,
    journal: Journal,
    pub watch: Watch,
    scheduled_actions: BTreeMap<(u64, u64), Action>,
    scheduled_count: u64,
    operation_count: u64,
    discoverable_peers: BTreeMap<Arc<str>, Peer>,
    /// The node that loses its disk after the current shutdown of all nodes. None restarts before
    /// all have exited.
    stopping_all: Option<Arc<str>>,
    capacities: BTreeMap<&'static str, Capacity>,
    next_port: u16,
    pub planted: Option<Planted>,
}

pub fn name_of(ordinal: usize) -> Arc<str> {
    format!("slimfaas-{ordinal}").into()
}

impl World {
    /// Creates a world without nodes. All of its randomness derives from `seed`. `planted` is a
    /// deliberate bug that the invariants must detect.
    pub fn new(seed: u64, planted: Option<Planted>, trace: Trace) -> Self {
        let rng = SharedRng::new(seed);
        Entropy::seed(rng.within(0..=u64::MAX));
        let journal = Journal::default();
        let mut network = Network::new(rng.clone());
        network.invents_answers = planted == Some(Planted::InventedAnswers);

        Self {
            // The gateway cluster.
            size: 0,
            network,
            pods: BTreeMap::new(),
            discoverable_peers: BTreeMap::new(),
            stopping_all: None,
            next_port: 1,

            // Clients, functions and jobs.
            workload: Workload::new(rng.clone()),
            keyed: KeyedClients::new(rng.clone(), planted),
            operation_count: 0,
            functions: Functions::new(rng.clone()),
            capacities: FUNCTIONS
                .into_iter()
                .map(|name| (name, INITIAL_CAPACITY))
                .collect(),
            runs: Runs::new(&rng, &journal, planted),

            // Recording and checking of invariants.
            oracle: Oracle::default(),
            trace,
            journal,
            watch: Watch::default(),

            // The simulator.
            now_ms: 1,
            scheduled_actions: BTreeMap::new(),
            scheduled_count: 0,
            planted,
            rng,
        }
    }

    /// Advances the time by a millisecond.
    pub fn step(&mut self) -> Result<(), Violation> {
        self.step_by(1)
    }

    /// Advances the time by `millis` in one step. Packets move and callers act once per step, so
    /// long steps suit only an idle cluster.
    pub fn step_by(&mut self, millis: u64) -> Result<(), Violation> {
        self.now_ms += millis;
        self.run_due_actions();
        self.propose_new_operations();

        let have_runs_changed = self.runs.step(self.now_ms);
        if have_runs_changed {
            for name in self.running() {
                self.report_runs(name);
            }
        }

        for packet in self.network.arrived(self.now_ms) {
            self.deliver(packet);
        }
        self.run_nodes();
        self.kill_overdue_nodes();

        self.settle_events()?;
        self.restart_after_stop_all();
        self.check_nodes()
    }

    fn run_due_actions(&mut self) {
        let later = self.scheduled_actions.split_off(&(self.now_ms + 1, 0));
        let due = std::mem::replace(&mut self.scheduled_actions, later);
        for action in due.into_values() {
            self.act(action);
        }
    }

    fn propose_new_operations(&mut self) {
        if let Some(operation) = self.workload.next_operation() {
            self.propose(operation);
        }
        for operation in self.keyed.step(self.now_ms, &mut self.workload) {
            self.propose(operation);
        }
    }

    fn check_nodes(&mut self) -> Result<(), Violation> {
        for pod in self.pods.values() {
            let Some(node) = &pod.node else { continue };
            self.watch.check_node(node, &self.oracle)?;
            if self.now_ms.is_multiple_of(READ_EVERY_MS) {
                self.keyed.read(node, READ_CALLS);
            }
        }
        Ok(())
    }

    pub fn at(&mut self, in_ms: u64, action: Action) {
        self.scheduled_count += 1;
        self.scheduled_actions
            .insert((self.now_ms + in_ms, self.scheduled_count), action);
    }

    pub fn fault(&mut self, what: String) {
        self.journal.note(Event::Fault(what));
    }

    /// Performs a scheduled action that has fallen due.
    fn act(&mut self, action: Action) {
        match action {
            Action::Start(name) => {
                // The cluster may have shrunk meanwhile.
                if self.desired_names().any(|desired| desired == name) {
                    self.start(&name);
                }
            }
            Action::Stop(name) => {
                if self.planted == Some(Planted::LeavingStops) {
                    self.pretend_scale_down(&name);
                }
                self.stop(&name);
            }
            Action::SendPeers(name) => self.send_peers(&name),
            Action::ReportReplicas(name, function) => self.send_report(&name, function),
            Action::Propose(operation) => self.propose(*operation),
            Action::ReportRuns(name) => {
                if let Some(node) = self.node(&name) {
                    node.runs.send_replace(Some(self.runs.seen()));
                }
            }
            Action::Heal => self.heal(),
            Action::RepairFunction(name) => self.functions.repair(name),
        }
    }

    fn desired_names(&self) -> impl Iterator<Item = Arc<str>> {
        (0..self.size).map(name_of)
    }

    fn pretend_scale_down(&self, name: &str) {
        let Some(node) = self.node(name) else { return };
        let others = self.desired_names().filter(|other| **other != *name);
        node.desired.send_replace(DesiredNodes::named(others));
    }

    fn send_peers(&self, name: &str) {
        let Some(node) = self.node(name) else { return };
        node.peers
            .send_replace(self.discoverable_peers.values().cloned().collect());
        if !self.is_stopping_all() {
            node.desired
                .send_replace(DesiredNodes::named(self.desired_names()));
        }
    }

    fn send_report(&self, name: &str, function: &str) {
        let Some(node) = self.node(name) else { return };
        let Capacity { replicas, per_pod } = self.capacities[function];
        let mut spec = self.workload.specs[&workload::id(function)].clone();
        match self.planted {
            Some(Planted::Slowdown) => {
                spec.async_options.request_interval = Some(SLOWDOWN_INTERVAL)
            }
            Some(Planted::UnwantedEviction) => spec.async_options.when_full = WhenFull::DropOldest,
            _ => {}
        }
        node.registry
            .put(workload::report(function, &spec, replicas, per_pod));
    }

    /// The running nodes, by name.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.pods.values().filter_map(|pod| pod.node.as_ref())
    }

    pub fn node(&self, name: &str) -> Option<&Node> {
        self.pods.get(name).and_then(|pod| pod.node.as_ref())
    }

    pub fn running(&self) -> Vec<Arc<str>> {
        self.nodes().map(|node| Arc::clone(&node.name)).collect()
    }

    /// The node that considers itself the leader; of several, the one with the latest term.
    pub fn leader(&self) -> Option<Arc<str>> {
        self.nodes()
            .filter(|node| node.store.role().borrow().leads)
            .max_by_key(|node| node.store.role().borrow().term)
            .map(|node| Arc::clone(&node.name))
    }

    // Processes.

    /// Starts a process with a new address, if none runs.
    pub fn start(&mut self, name: &Arc<str>) {
        let planted = self.planted;
        let pod = self
            .pods
            .entry(Arc::clone(name))
            .or_insert_with(|| GatewayPod::new(planted));
        if pod.node.is_some() || self.stopping_all.is_some() {
            return;
        }
        pod.prepare_start(planted);

        let at = self.assign_address(name);
        let node = Node::start(self.parts(name, at));
        self.pods.get_mut(name).expect("the pod exists").node = Some(node);
        for function in self.capacities.keys() {
            self.send_report(name, function);
        }

        self.fault(format!("{name} starts at {at}"));
        self.report_runs(Arc::clone(name));
        self.publish();
    }

    /// Lists a node under a new address.
    fn assign_address(&mut self, name: &Arc<str>) -> SocketAddr {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.next_port));
        self.next_port += 1;

        let peer = Peer {
            name: Arc::clone(name),
            address,
            ready: true,
        };
        self.discoverable_peers.insert(Arc::clone(name), peer);
        address
    }

    fn parts(&self, name: &Arc<str>, at: SocketAddr) -> Parts {
        let pod = &self.pods[name];
        Parts {
            name: Arc::clone(name),
            at,
            disk: pod.disk.clone(),
            peers: self.discoverable_peers.values().cloned().collect(),
            desired: DesiredNodes::named(self.desired_names()),
            rng: self.rng.clone(),
            journal: self.journal.clone(),
            functions: self.functions.clone(),
            runs: self.runs.clone(),
            disk_conditions: pod.disk_conditions.subscribe(),
            now_ms: self.now_ms,
            skew_ms: pod.skew_ms,
            repeats_effects: self.planted == Some(Planted::RepeatedEffects),
        }
    }

    /// Kills a process, with or without its machine, and with or without the loss of its disk.
    pub fn crash(&mut self, name: &str, crash: Crash, disk: DiskFate) {
        let Some(pod) = self.pods.get_mut(name) else {
            return;
        };
        let Some(node) = pod.node.take() else { return };

        pod.disk = node.crash(crash, &self.rng);
        let loses_disk = disk == DiskFate::Lost;
        if loses_disk {
            pod.disk = GatewayPod::new(self.planted).disk;
        } else if self.planted == Some(Planted::OldDisks) {
            pod.disk = pod.former_disk.copy();
        }
        pod.paused_until = None;

        self.fault(format!(
            "{name} is killed: {crash:?}, loses its disk: {loses_disk}"
        ));
        for operation in self.oracle.crashed(name) {
            self.retry_later(operation);
        }
    }

    /// Changes the faults of a pod's disk.
    pub fn change_disk(&mut self, name: &str, change: impl FnOnce(&mut DiskConditions)) {
        let Some(pod) = self.pods.get(name) else {
            return;
        };
        pod.change_disk(change);
        let conditions = pod.disk_conditions.borrow().clone();
        self.fault(format!("{name} has {conditions:?}"));
    }

    /// Stops a process gracefully.
    pub fn stop(&mut self, name: &str) {
        let now_ms = self.now_ms;
        let Some(pod) = self.pods.get_mut(name) else {
            return;
        };
        if let (Some(node), None) = (&mut pod.node, pod.ends_by) {
            node.stop();
            pod.ends_by = Some(now_ms + GRACE_MS);
            self.fault(format!("{name} is asked to end"));
        }
    }

    /// Stops all nodes gracefully within `spread_ms`. Once none runs, one disk is lost and all
    /// restart.
    pub fn stop_all(&mut self, spread_ms: u64, loses_disk: &Arc<str>) {
        self.fault(format!(
            "all are stopped within {spread_ms} ms, and {loses_disk} loses its disk"
        ));
        self.stopping_all = Some(Arc::clone(loses_disk));
        for name in self.running() {
            let after = self.rng.within(0..=spread_ms);
            self.at(after, Action::Stop(name));
        }
    }

    pub fn is_stopping_all(&self) -> bool {
        self.stopping_all.is_some()
    }

    fn restart_after_stop_all(&mut self) {
        if self.stopping_all.is_none() || !self.running().is_empty() {
            return;
        }

        // A node may have crashed before its turn. Nothing would restart it after a late stop.
        self.scheduled_actions
            .retain(|_, action| !matches!(action, Action::Stop(_)));

        let lost = self
            .stopping_all
            .take()
            .and_then(|lost| self.pods.get_mut(&lost));
        if let Some(pod) = lost {
            pod.disk = GatewayPod::new(self.planted).disk;
        }

        for ordinal in 0..self.size {
            let after = self.rng.within(1..=3000);
            self.at(after, Action::Start(name_of(ordinal)));
        }
    }

    /// Removes the node's address.
    pub fn unlist(&mut self, name: &str) {
        self.discoverable_peers.remove(name);
        self.publish();
    }

    /// Sends the list of peers to all nodes, with delays.
    fn publish(&mut self) {
        for name in self.running() {
            let after = self.rng.within(1..=300);
            self.at(after, Action::SendPeers(name));
        }
    }

    fn report_runs(&mut self, name: Arc<str>) {
        let after = self.rng.within(1..=300);
        self.at(after, Action::ReportRuns(name));
    }

    /// Changes the replicas of a function, and with them its slots.
    pub fn scale(&mut self, function: &'static str, replicas: u64, per_pod: u32) {
        self.capacities
            .insert(function, Capacity { replicas, per_pod });
        self.fault(format!(
            "{function} has {replicas} replicas for {per_pod} calls each"
        ));
        for name in self.running() {
            let after = self.rng.within(1..=200);
            self.at(after, Action::ReportReplicas(name, function));
        }
    }

    fn run_nodes(&mut self) {
        let now_ms = self.now_ms;
        for pod in self.pods.values_mut() {
            let Some(node) = &pod.node else { continue };
            match pod.paused_until {
                Some(until) if until > now_ms => continue,
                Some(_) => {
                    pod.paused_until = None;
                    node.resume(now_ms, pod.skew_ms);
                }
                None => {}
            }

            node.run_until(now_ms, pod.skew_ms);
            for packet in node.take_sent() {
                self.trace.packet(now_ms, &packet);
                self.network.send(now_ms, packet);
            }
        }
    }

    /// Kills the processes whose grace period has ended.
    fn kill_overdue_nodes(&mut self) {
        let late: Vec<_> = self
            .pods
            .iter()
            .filter(|(_, pod)| pod.node.is_some())
            .filter(|(_, pod)| pod.ends_by.is_some_and(|by| by <= self.now_ms))
            .map(|(name, _)| Arc::clone(name))
            .collect();
        for name in late {
            self.crash(&name, Crash::Process, DiskFate::Kept);
        }
    }

    fn deliver(&mut self, packet: Packet) {
        if let Some(node) = self.nodes().find(|node| node.at == packet.to) {
            node.receive(packet);
        } else if matches!(packet.content, Content::Call(_)) {
            self.network
                .send(self.now_ms, packet.reply(Content::Refused));
        }
    }

    // Callers.

    /// Proposes an operation at any running node.
    pub fn propose(&mut self, mut operation: Operation) {
        let running = self.running();
        let Some(name) = self.rng.one_of(&running).cloned() else {
            if matches!(operation.kind, OperationKind::Retried) {
                self.retry_later(operation);
            }
            return;
        };

        let number = self.operation_count;
        self.operation_count += 1;
        self.oracle
            .proposed(number, Arc::clone(&name), operation.clone());

        if let Some(bug) = self.planted {
            bug.corrupt(&mut operation.command);
        }
        if let Some(node) = self.node(&name) {
            node.propose(number, operation.command, operation.timeout);
        }
    }

    fn retry_later(&mut self, operation: Operation) {
        let retries = match operation.kind {
            // The repeat of a durable call has a new id.
            OperationKind::Enqueue { .. }
                if matches!(operation.command, Command::Submit { .. }) =>
            {
                false
            }
            OperationKind::Enqueue { .. } => self.workload.retries(),
            OperationKind::Retried => true,
            _ => false,
        };
        if retries {
            let after = self.rng.within(1..=2000);
            self.at(after, Action::Propose(Box::new(operation)));
        }
    }

    fn settle_events(&mut self) -> Result<(), Violation> {
        let events = self.journal.take();
        for event in &events {
            self.trace.event(self.now_ms, event);
            self.keyed.observe(self.now_ms, event, &self.oracle);
            self.react_to(event);
        }
        self.watch.events(&mut self.oracle, &events)
    }

    /// Does what functions, callers and the kubelet would do after an event.
    fn react_to(&mut self, event: &Event) {
        match event {
            Event::CallsBack {
                request_id,
                after_ms,
                succeeded,
            } => {
                let callback = self.workload.callback(*request_id, *succeeded);
                self.at(*after_ms, Action::Propose(Box::new(callback)));
            }
            Event::Replied {
                operation, reply, ..
            } if reply.is_err() => {
                if let Some(proposal) = self.oracle.pending.get(operation) {
                    self.retry_later(proposal.operation.clone());
                }
            }
            Event::Ended { node } => self.ended(node),
            _ => {}
        }
    }

    /// Removes a process that has completed its graceful shutdown.
    fn ended(&mut self, name: &Arc<str>) {
        if self.pods.get(name).is_some_and(|pod| pod.ends_by.is_some()) {
            self.crash(name, Crash::Process, DiskFate::Kept);
        }
    }

    // The end.

    pub fn heal(&mut self) {
        self.network.heal();
        self.network.conditions = crate::network::NetworkConditions::HEALTHY;
        for pod in self.pods.values() {
            pod.change_disk(|disk| *disk = DiskConditions::default());
        }
        self.fault("network and disk faults end".to_owned());
    }

    /// Ends all faults, and starts all nodes.
    pub fn end_faults(&mut self) {
        self.heal();
        for ordinal in 0..self.size {
            self.start(&name_of(ordinal));
        }

        self.functions.end_faults();
        self.runs.end_faults();
        self.workload.rate = 0.0;
        self.keyed.is_ending = true;
        for pod in self.pods.values_mut() {
            pod.paused_until = pod.paused_until.map(|_| self.now_ms);
            pod.skew_ms = 0;
        }
    }

    /// Returns whether nothing is in progress or waiting any more, in a healthy cluster.
    pub fn is_quiet(&self) -> bool {
        let is_idle = self.oracle.pending.is_empty()
            && self.scheduled_actions.is_empty()
            && self.keyed.is_idle();
        if !is_idle || !self.is_healthy() {
            return false;
        }

        let applied: BTreeSet<_> = self
            .nodes()
            .map(|node| *node.store.applied().borrow())
            .collect();
        let are_in_sync = applied.len() <= 1;
        are_in_sync && self.nodes().all(has_empty_queues) && self.nodes().all(has_finished_runs)
    }

    /// Repeats the operation until it succeeds.
    pub fn propose_until_done(&mut self, command: Command) {
        let operation = self.workload.retried(command);
        self.propose(operation);
    }

    /// Returns whether all nodes run and vote, and none reports a problem.
    pub fn is_healthy(&self) -> bool {
        self.nodes().count() == self.size && self.nodes().all(|node| self.is_healthy_voter(node))
    }

    fn is_healthy_voter(&self, node: &Node) -> bool {
        let role = node.store.role().borrow().clone();
        let is_in_full_cluster = role.votes && role.voters == self.size;
        is_in_full_cluster && role.leader.is_some() && node.store.problems().borrow().is_empty()
    }

    /// Describes what is not completed.
    pub fn situation(&self) -> String {
        let mut text = format!(
            "{} proposals without a reply, {} actions to come",
            self.oracle.pending.len(),
            self.scheduled_actions.len()
        );
        for node in self.nodes() {
            text += &format!("\n  {}: {}", node.name, describe(node));
        }
        text
    }

    pub fn end(&mut self) -> Result<(), Violation> {
        let nodes: Vec<&Node> = self
            .pods
            .values()
            .filter_map(|pod| pod.node.as_ref())
            .collect();
        self.watch.end(&nodes, &self.oracle)?;
        self.keyed.end(&nodes)
    }
}

fn has_empty_queues(node: &Node) -> bool {
    let queues = node.store.queues();
    queues
        .iter()
        .all(|queue| queue.pending() + queue.deferred() == 0)
}

fn has_finished_runs(node: &Node) -> bool {
    let Ok(jobs) = node.store.jobs() else {
        return false;
    };
    jobs.runs
        .values()
        .all(|run| matches!(run.phase, RunPhase::Finished { .. }))
}

fn describe(node: &Node) -> String {
    let mut queues = Vec::new();
    for queue in node.store.queues() {
        if queue.pending() > 0 {
            queues.push(format!(
                "{}: {} ready ({} without room), {} running, {} accepted, {} waiting, \
                 {} postponed, {} slots, paused {}",
                queue.id.name,
                queue.ready,
                queue.awaiting_room,
                queue.running,
                queue.accepted,
                queue.waiting,
                queue.postponed,
                queue.slots,
                queue.paused
            ));
        }
    }

    let role = node.store.role().borrow().clone();
    let problems = node.store.status().problems;
    let applied = *node.store.applied().borrow();
    format!("{role:?}, {problems:?}, applied {applied:?}, {queues:?}")
}
