//! The callers of the group, and the ways in which gateways learn of them: their own data path,
//! their peers, and the node agent. The agent also reports the pods that are busy.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::agent::{NodeReport, PodConnections, PodWork, WorkKind};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::calls::PeerCalls;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;

use crate::application::{Component, NODE, name_of};
use crate::cluster::SimulatedCluster;
use crate::cluster::kubelet::is_ready;
use crate::gateway::GatewayProcess;
use crate::planted::SleepBug;
use crate::timeline::{Millis, Timeline};

/// Interval between the reports of the node agent.
pub(crate) const REPORT_PERIOD: Millis = 2_000;

/// The running gateways, by their ordinal.
pub(crate) type RunningGateways = BTreeMap<usize, GatewayProcess>;

pub(crate) struct GroupCallers {
    pub(crate) busy_pods: Vec<BusyPod>,
    /// The last time at which a call was open.
    pub(crate) last_use: Millis,
    bug: Option<SleepBug>,
    calls: Vec<OpenCall>,
    /// The time at which each pod last had a direct connection.
    pods_used_at: BTreeMap<String, Millis>,
    next_report: Millis,
}

/// A pod that computes without a caller, as for a background job.
pub(crate) struct BusyPod {
    pub(crate) component: Component,
    pub(crate) name: String,
    pub(crate) since: Millis,
    pub(crate) until: Millis,
}

struct OpenCall {
    began: Millis,
    ends: Millis,
    path: CallPath,
}

enum CallPath {
    Direct { pod: String },
    Held { gateway: usize, web: Arc<Function> },
    Relayed { gateway: usize, web: Arc<Function> },
}

impl GroupCallers {
    pub(crate) fn new(bug: Option<SleepBug>) -> Self {
        Self {
            busy_pods: Vec::new(),
            last_use: 0,
            bug,
            calls: Vec::new(),
            pods_used_at: BTreeMap::new(),
            next_report: 0,
        }
    }

    /// Returns the start of the oldest open call.
    pub(crate) fn in_use_since(&self) -> Option<Millis> {
        self.calls.first().map(|call| call.began)
    }

    /// Returns whether an open call has reached a pod.
    pub(crate) fn is_served(&self) -> bool {
        self.calls
            .iter()
            .any(|call| !matches!(call.path, CallPath::Held { .. }))
    }

    /// Ends the reports of the node agent.
    pub(crate) fn remove_agent(&mut self) {
        self.next_report = Millis::MAX;
    }

    pub(crate) fn hang_up(&mut self) {
        for call in &mut self.calls {
            call.ends = 0;
        }
    }

    /// Connects to the Service of the group, unless it leads nowhere.
    pub(crate) fn call(
        &mut self,
        ends: Millis,
        cluster: &SimulatedCluster,
        gateways: &RunningGateways,
        time: &mut Timeline,
    ) {
        let Some(path) = direct_path(cluster).or_else(|| hold(gateways, time)) else {
            return;
        };

        match &path {
            CallPath::Direct { pod } => time.note(format_args!("call to {pod} until {ends}")),
            CallPath::Held { gateway, .. } | CallPath::Relayed { gateway, .. } => {
                time.note(format_args!("call to gateway {gateway} until {ends}"));
            }
        }
        time.count("calls");
        self.calls.push(OpenCall {
            began: time.now,
            ends,
            path,
        });
    }

    pub(crate) fn step(
        &mut self,
        cluster: &SimulatedCluster,
        gateways: &RunningGateways,
        now: Millis,
    ) {
        for call in &self.calls {
            if let CallPath::Direct { pod } = &call.path {
                self.pods_used_at.insert(pod.clone(), now);
            }
        }
        self.calls
            .retain_mut(|call| call.advance(cluster, gateways, now));
        if !self.calls.is_empty() {
            self.last_use = now;
        }
        self.busy_pods
            .retain(|pod| now < pod.until && has_ready_pod(cluster, pod.component, &pod.name));

        for (ordinal, gateway) in gateways {
            let mut peers = gateways.iter().filter(|(other, _)| *other != ordinal);
            report_peer(gateway, peers.next().map(|(_, peer)| peer));
        }

        if now >= self.next_report {
            self.next_report = now + REPORT_PERIOD;
            let report = self.node_report(cluster, now);
            for gateway in gateways.values() {
                report_node(gateway, &report);
            }
        }
    }

    fn node_report(&self, cluster: &SimulatedCluster, now: Millis) -> NodeReport {
        let mut report = NodeReport {
            node: NODE.to_owned(),
            agents: 1,
            ..NodeReport::default()
        };

        for slice in cluster.api.all("endpointslices") {
            let closing = slice["metadata"]["annotations"]["slimfaas.io/closing"].as_str();
            report
                .closings
                .extend(closing.and_then(|id| id.parse::<u64>().ok()));
        }

        for pod in cluster.api.all("pods") {
            let mut connections = PodConnections {
                pod: name_of(&pod).to_owned(),
                ..PodConnections::default()
            };
            if let Some(&used_at) = self.pods_used_at.get(&connections.pod)
                && self.bug != Some(SleepBug::UncountedConnections)
            {
                connections.open = u32::from(used_at == now);
                connections.version = used_at;
                connections.idle_ms = now - used_at;
            }
            self.report_work(&mut connections, now);
            report.connections.push(connections);
        }
        report
    }

    fn report_work(&self, report: &mut PodConnections, now: Millis) {
        report.work = PodWork::Idle;
        if self.busy_pods.iter().all(|pod| pod.name != report.pod) {
            return;
        }

        match self.bug {
            Some(SleepBug::UnreportedWork) => {}
            Some(SleepBug::WorkAsUse) => {
                report.open = 1;
                report.version = now;
            }
            _ => report.work = PodWork::Busy(WorkKind::Cpu),
        }
    }
}

impl OpenCall {
    /// Returns whether the call is still open.
    fn advance(
        &mut self,
        cluster: &SimulatedCluster,
        gateways: &RunningGateways,
        now: Millis,
    ) -> bool {
        let (gateway, web, gauge) = match &self.path {
            CallPath::Direct { pod } => {
                return now < self.ends && has_ready_pod(cluster, Component::Web, pod);
            }
            CallPath::Held { gateway, web } => (*gateway, web, &web.live.calls.waiting),
            CallPath::Relayed { gateway, web } => (*gateway, web, &web.live.calls.in_flight),
        };
        let Some(current) = gateways.get(&gateway).and_then(GatewayProcess::web) else {
            return false;
        };

        if now >= self.ends {
            web.live.calls.note_call(Tick::of(clock::now()));
            gauge.leave();
            return false;
        }
        if current.is_serving && matches!(self.path, CallPath::Held { .. }) {
            current.live.calls.in_flight.enter();
            gauge.leave();
            self.path = CallPath::Relayed {
                gateway,
                web: current,
            };
        }
        true
    }
}

fn has_ready_pod(cluster: &SimulatedCluster, component: Component, name: &str) -> bool {
    let pods = cluster.pods(component);
    pods.iter().any(|pod| name_of(pod) == name && is_ready(pod))
}

/// Returns whether the Service of the group leads to a gateway or to a pod.
pub(crate) fn has_path(cluster: &SimulatedCluster) -> bool {
    is_switched(cluster) || direct_path(cluster).is_some()
}

fn is_switched(cluster: &SimulatedCluster) -> bool {
    let slices = cluster.api.all("endpointslices");
    slices
        .iter()
        .any(|slice| slice["endpoints"][0]["conditions"]["ready"] == true)
}

/// Returns the way to a ready pod, unless the Service is switched to the gateways.
fn direct_path(cluster: &SimulatedCluster) -> Option<CallPath> {
    if is_switched(cluster) {
        return None;
    }

    let pods = cluster.pods(Component::Web);
    let pod = name_of(pods.iter().find(|pod| is_ready(pod))?).to_owned();
    Some(CallPath::Direct { pod })
}

/// Lets a call wait at a random gateway.
fn hold(gateways: &RunningGateways, time: &mut Timeline) -> Option<CallPath> {
    let ready: Vec<_> = gateways
        .iter()
        .filter(|(_, process)| process.is_ready())
        .collect();
    if ready.is_empty() {
        return None;
    }

    let (&gateway, process) = time.one_of(&ready);
    let web = process.web()?;
    web.live.calls.waiting.enter();
    process.wake.wake(&web, Tick::of(clock::now()));
    Some(CallPath::Held { gateway, web })
}

fn report_peer(gateway: &GatewayProcess, peer: Option<&GatewayProcess>) {
    let Some(web) = gateway.web() else { return };

    let mut report = PeerCalls::default();
    if let Some(remote) = peer.and_then(GatewayProcess::web) {
        report.last_call = remote.live.calls.last_local_call();
        report.in_flight = remote.live.calls.in_flight.get();
        report.waiting = remote.live.calls.local_waiting();
    }
    if web.live.calls.report_peers(report) && web.live.calls.scaler.take_call_awaited() {
        gateway.wake.notify(&web);
    }
}

fn report_node(gateway: &GatewayProcess, report: &NodeReport) {
    let now = Tick::of(clock::now());
    for function in gateway.registry.view().iter() {
        let traffic = &function.live.direct;
        let previous_work = traffic.work(function.pods.iter(), now);
        for connections in &report.connections {
            let used_at = traffic.report(connections.clone(), &function.pods, now);
            if let Some(at) = used_at {
                gateway.wake.called(function, at);
            }
        }
        if traffic.work(function.pods.iter(), now) != previous_work {
            gateway.wake.notify(function);
        }
    }
    gateway.registry.agents.record_report(report, now);
}
