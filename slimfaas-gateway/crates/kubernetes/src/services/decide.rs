//! Derives the status of a function's Services, and the EndpointSlices that they should have, from
//! its addresses and the slices that exist. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::services::slice::{
    CutOffCaller, ENDPOINTS_MAX, ServiceSlice, SliceEndpoint, SlicePort,
};
use slimfaas_kube_objects::services::wake_service::WakeService;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{RoutePath, ScaleToZero, ServiceRoute};
use slimfaas_model::service::switch::{ClosingOutcome, HOLD_MAX, SliceMode, Switch, SwitchInput};
use slimfaas_model::service::{
    FunctionServices, ServiceState, ServiceStatus, ServiceTarget, StopBlocker,
};
use slimfaas_platform::clock::Instant;
use slimfaas_registry::decision::RequestHold;

use super::way_back::{KnownCallers, PathTrial};
use crate::index::addresses::{Frontend, FunctionAddresses};
use crate::index::gateways::GatewayEndpoints;

/// Maximum wait for the confirmation of a handover, in case the leader or an agent is missing.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after a closing in which a proxy may still send connections to the stopped pods.
const PROXY_LAG: Duration = Duration::from_secs(10);
/// Time for which a name resolves to both its pod and its wake Service. The EndpointSlice
/// controller adds the pod meanwhile; DNS would cache a gap.
const RECORD_OVERLAP: Duration = Duration::from_secs(2);

/// A function that has slices, or asks for them.
#[derive(Default)]
pub(super) struct SwitchedFunction {
    /// The slices that exist.
    pub(super) slices: BTreeMap<Uid, ServiceSlice>,
    /// The plan in the registry agrees with the state of the gateways, their ports and the agents.
    pub(super) has_current_plan: bool,
    /// The closing in these slices.
    closing: Option<ObservedClosing>,
    /// The latest time at which the slices had a closing.
    closing_seen_at: Option<Instant>,
    handover: Handover,
    /// Time since which Kubernetes publishes a pod, by the name of its frontend.
    published_since: BTreeMap<String, Instant>,

    pub(super) trial: PathTrial,
    pub(super) callers: KnownCallers,
    /// Those of the callers that the slices should record.
    pub(super) recorded_callers: Vec<FunctionId>,
    /// The callers that the slices should name as cut off.
    pub(super) cut_off_callers: Vec<CutOffCaller>,
    /// The same for callers that are no pods.
    pub(super) cut_off_addresses: BTreeMap<IpAddr, i64>,

    // Only the leader has the following.
    pub(super) switch: Option<Switch>,
    /// The function's ports on the gateways.
    pub(super) ports: BTreeMap<ServiceTarget, u16>,
    /// The message with which the last write failed.
    pub(super) write_error: Option<String>,
}

#[derive(Clone, Copy)]
struct ObservedClosing {
    id: u64,
    /// Time at which this gateway first saw the closing.
    since: Instant,
}

/// The progress of the step after a wake in which agents send connections straight to a pod.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Handover {
    AwaitsPod,
    AwaitsAgents {
        since: Instant,
    },
    #[default]
    Complete,
}

/// A function at the time of one pass.
pub(super) struct SwitchFacts {
    pub(super) id: FunctionId,
    pub(super) now: Instant,
    pub(super) routes: Vec<ServiceRoute>,
    pub(super) addresses: FunctionAddresses,
    pub(super) scale_to_zero: ScaleToZero,
    pub(super) hold: RequestHold,
    pub(super) pods: PodSummary,
}

/// The pods of a function, as far as the status of its Services depends on them.
#[derive(Default)]
pub(super) struct PodSummary {
    pub(super) replicas_requested: u32,
    /// Number of pods, including terminating ones.
    pub(super) existing: usize,
    /// A pod is ready for the gateway or for other workloads.
    pub(super) has_ready: bool,
    /// Names a ready pod whose connections no agent counts, or its node.
    pub(super) uncounted: Option<StopBlocker>,
}

impl SwitchFacts {
    fn frontends_of(&self, route: &ServiceRoute) -> impl Iterator<Item = &Frontend> {
        let frontends = self.addresses.frontends.iter();
        frontends.filter(|frontend| frontend.route == route.service)
    }
}

/// The requests to the API server for one function.
#[derive(Debug, Default, PartialEq)]
pub(super) struct SliceWrite {
    pub(super) apply: Vec<ServiceSlice>,
    pub(super) delete: Vec<String>,
    pub(super) create_services: Vec<WakeService>,
    pub(super) delete_services: Vec<String>,
}

impl SwitchedFunction {
    /// Notes the start and the end of all that lasts for a limited time. `is_confirmed` says
    /// whether all agents confirm the handover with an id.
    pub(super) fn track(&mut self, facts: &SwitchFacts, is_confirmed: impl Fn(u64) -> bool) {
        self.track_closing(facts.now);
        self.handover = self.next_handover(facts, is_confirmed);

        let former = std::mem::take(&mut self.published_since);
        for frontend in &facts.addresses.frontends {
            if frontend.has_published_pod && self.has_record(frontend) {
                let since = former.get(&frontend.service).unwrap_or(&facts.now);
                self.published_since
                    .insert(frontend.service.clone(), *since);
            }
        }
    }

    fn track_closing(&mut self, now: Instant) {
        let SliceMode::Closing(id) = self.recorded_mode() else {
            self.closing = None;
            return;
        };

        self.closing_seen_at = Some(now);
        if self.closing.is_none_or(|closing| closing.id != id) {
            self.closing = Some(ObservedClosing { id, since: now });
        }
    }

    fn next_handover(&self, facts: &SwitchFacts, is_confirmed: impl Fn(u64) -> bool) -> Handover {
        if self.switched_slices().next().is_none() {
            return Handover::Complete;
        }
        // The wait begins with the sleep, so that it is published before any pod turns ready.
        if !facts.pods.has_ready {
            return Handover::AwaitsPod;
        }
        let since = match self.handover {
            Handover::AwaitsPod => facts.now,
            Handover::AwaitsAgents { since } => since,
            Handover::Complete => return Handover::Complete,
        };

        let frontends = facts.addresses.frontends.iter();
        let is_complete = frontends
            .filter(|frontend| !frontend.ready_pods.is_empty())
            .flat_map(|frontend| self.slices_of(&frontend.service))
            .filter(|slice| slice.path == RoutePath::Switched && slice.mode != SliceMode::Standby)
            .all(|slice| !slice.ready_pods.is_empty() && is_confirmed(slice.handover_id()));
        if is_complete || facts.now >= since + HANDOVER_TIMEOUT {
            Handover::Complete
        } else {
            Handover::AwaitsAgents { since }
        }
    }

    /// Returns whether time, an agent's report or the end of a hold may soon change the result.
    pub(super) fn is_switching(&self, facts: &SwitchFacts) -> bool {
        if matches!(self.handover, Handover::AwaitsAgents { .. }) {
            return true;
        }
        let Some(switch) = self.switch else {
            return false;
        };

        let is_waking = switch.mode() == SliceMode::Active && facts.pods.has_ready;
        !switch.is_at_rest() || is_waking || !self.published_since.is_empty()
    }

    /// Describes the Services by the slices that exist.
    pub(super) fn services(&self, facts: &SwitchFacts) -> FunctionServices {
        let routes = facts.routes.iter();
        let hold_end = self.closing.map(|closing| closing.since + HOLD_MAX);

        FunctionServices {
            all: routes.map(|route| self.status(route, facts)).collect(),
            stop_blocker: self.stop_blocker(facts),
            holds_requests: hold_end.is_some_and(|end| facts.now < end),
            awaits_handover: self.handover != Handover::Complete,
        }
    }

    fn status(&self, route: &ServiceRoute, facts: &SwitchFacts) -> ServiceStatus {
        let (state, reason) = match &route.eligibility {
            Err(reason) => (ServiceState::NotUsed, reason.to_string()),
            Ok(_) if self.is_written(route, facts) => (self.state_of(route, facts), String::new()),
            Ok(_) => (ServiceState::NotUsed, self.describe_missing_slice()),
        };

        let first_port = route.eligibility.iter().flatten().next();
        ServiceStatus {
            name: route.service.clone(),
            port: first_port.map(|port| port.number),
            state,
            reason,
        }
    }

    fn state_of(&self, route: &ServiceRoute, facts: &SwitchFacts) -> ServiceState {
        if route.path == RoutePath::Proxied {
            return ServiceState::Proxied;
        }

        let frontends = facts.frontends_of(route);
        let slices = frontends.flat_map(|frontend| self.slices_of(&frontend.service));
        match (highest_mode(slices), facts.pods.replicas_requested) {
            (SliceMode::Standby, _) => ServiceState::Direct,
            (_, 0) if facts.pods.existing == 0 => ServiceState::Held,
            (_, 0) => ServiceState::Leaving,
            (SliceMode::Closing(_), _) => ServiceState::Closing,
            (SliceMode::Active, _) => ServiceState::Waking,
        }
    }

    /// Returns whether each port of each address of a route is in a slice.
    fn is_written(&self, route: &ServiceRoute, facts: &SwitchFacts) -> bool {
        let mut missing = facts.addresses.missing_wake_services.iter();
        if missing.any(|service| service.headless == route.service) {
            return false;
        }

        facts.frontends_of(route).all(|frontend| {
            let slices = self.slices_of(&frontend.service);
            let complete = slices.filter(|slice| slice.ports.len() == frontend.ports.len());
            complete.count() >= frontend.cluster_ips.len()
        })
    }

    fn describe_missing_slice(&self) -> String {
        match &self.write_error {
            Some(error) => format!("its EndpointSlice is not written yet: {error}"),
            None => "its EndpointSlice is not written yet".to_owned(),
        }
    }

    fn stop_blocker(&self, facts: &SwitchFacts) -> Option<StopBlocker> {
        let unwritten = facts
            .routes
            .iter()
            .filter(|route| route.path != RoutePath::Proxied && route.eligibility.is_ok())
            .find(|route| !self.is_written(route, facts));
        if let Some(route) = unwritten {
            return Some(StopBlocker::SliceNotWritten(self.status(route, facts)));
        }

        match facts.scale_to_zero {
            ScaleToZero::AtOnce | ScaleToZero::Harmful => None,
            ScaleToZero::AfterSwitch if self.trial.is_overdue(facts.now) => {
                Some(StopBlocker::TrialOverdue)
            }
            ScaleToZero::AfterSwitch => facts.pods.uncounted.clone(),
            ScaleToZero::AwaitsAgents => Some(StopBlocker::NoAgents),
            ScaleToZero::AwaitsService | ScaleToZero::WhenForced => {
                Some(StopBlocker::NoWakingService)
            }
        }
    }

    fn slices_of(&self, service: &str) -> impl Iterator<Item = &ServiceSlice> {
        self.slices
            .values()
            .filter(move |slice| slice.service == service)
    }

    /// Returns the slices whose connections agents redirect.
    pub(super) fn switched_slices(&self) -> impl Iterator<Item = &ServiceSlice> {
        self.slices
            .values()
            .filter(|slice| slice.path == RoutePath::Switched)
    }

    /// Returns whether each slice that agents redirect shows this closing.
    pub(super) fn has_published(&self, closing: u64) -> bool {
        self.switched_slices()
            .all(|slice| slice.mode == SliceMode::Closing(closing))
    }

    /// Returns the mode of the function's switch, as the slices show it.
    pub(super) fn recorded_mode(&self) -> SliceMode {
        highest_mode(self.switched_slices())
    }

    /// Advances the switch. A new leader resumes it from the slices.
    pub(super) fn step(&mut self, input: &SwitchInput) -> Option<ClosingOutcome> {
        let resumed = Switch::resume(self.recorded_mode(), input.now);
        self.switch.get_or_insert(resumed).step(input)
    }

    /// Returns the write that leaves exactly the `desired` slices and the needed wake Services, or
    /// `None` if nothing differs.
    pub(super) fn plan_write(
        &self,
        desired: &[ServiceSlice],
        addresses: &FunctionAddresses,
    ) -> Option<SliceWrite> {
        let outdated = desired
            .iter()
            .filter(|slice| self.slices.values().all(|existing| existing != *slice));
        let obsolete = self
            .slices
            .values()
            .filter(|existing| desired.iter().all(|slice| slice.name != existing.name));

        let write = SliceWrite {
            apply: outdated.cloned().collect(),
            delete: obsolete.map(|slice| slice.name.clone()).collect(),
            create_services: addresses.missing_wake_services.clone(),
            delete_services: addresses.obsolete_wake_services.clone(),
        };
        if write == SliceWrite::default() {
            return None;
        }
        Some(write)
    }

    /// Returns the slices that the function should have.
    pub(super) fn desired_slices(
        &self,
        facts: &SwitchFacts,
        gateways: &GatewayEndpoints,
    ) -> Vec<ServiceSlice> {
        let mut slices = Vec::new();
        for frontend in &facts.addresses.frontends {
            for is_ipv6 in frontend.cluster_ips.iter().map(IpAddr::is_ipv6) {
                slices.extend(self.gateway_slice(frontend, is_ipv6, facts, gateways));
            }
        }

        for route in &facts.routes {
            if route.path == RoutePath::Headless {
                for is_ipv6 in [false, true] {
                    slices.extend(self.headless_slice(route, is_ipv6, facts));
                }
            }
        }
        slices
    }

    /// Returns the slice that adds the gateways to a Service, unless they have no port for it.
    fn gateway_slice(
        &self,
        frontend: &Frontend,
        is_ipv6: bool,
        facts: &SwitchFacts,
        gateways: &GatewayEndpoints,
    ) -> Option<ServiceSlice> {
        let (path, mode) = match frontend.path {
            RoutePath::Proxied => (RoutePath::Proxied, SliceMode::Active),
            RoutePath::Switched | RoutePath::Headless => {
                (RoutePath::Switched, self.mode_for(frontend, facts.now)?)
            }
        };
        let mut slice = ServiceSlice::new(&facts.id, &frontend.service, path, is_ipv6);
        slice.kind = Some(frontend.kind.as_str().into());
        slice.pod.clone_from(&frontend.pod);
        slice.role_service.clone_from(&frontend.role_service);
        slice.operator_ports = frontend.operator_ports.to_vec();
        slice.includes_unready_pods = frontend.includes_unready_pods;
        slice.callers.clone_from(&self.recorded_callers);
        slice.cut_off_callers.clone_from(&self.cut_off_callers);
        slice.cut_off_addresses.clone_from(&self.cut_off_addresses);

        for port in &frontend.ports {
            if let Some(&number) = self.ports.get(&frontend.target(&facts.id, port)) {
                slice.ports.push(SlicePort {
                    name: port.name.clone()?,
                    number,
                    pod_port: port.pod_port,
                });
            }
        }
        if slice.ports.is_empty() {
            return None;
        }

        slice.endpoints = of_family(&gateways.endpoints, is_ipv6, ENDPOINTS_MAX);
        let remaining = ENDPOINTS_MAX - slice.endpoints.len();
        slice.terminating = of_family(&gateways.terminating, is_ipv6, remaining);
        // Only a cloud load balancer needs the names of the pods. Prometheus would scrape all their
        // ports, and Istio's ztunnel would not use the endpoints.
        if path != RoutePath::Proxied || !frontend.has_pod_load_balancer {
            for endpoint in slice.endpoints.iter_mut().chain(&mut slice.terminating) {
                endpoint.target = None;
            }
        }

        // A slice without endpoints is read back as `Standby`. With any other desired mode, it
        // would never look up to date, and would be rewritten forever.
        if !slice.endpoints.is_empty() {
            slice.mode = mode;
        }

        let is_redirected = path == RoutePath::Switched && slice.mode == SliceMode::Active;
        if is_redirected && facts.hold != RequestHold::All {
            slice.ready_pods.clone_from(&frontend.ready_pods);
            slice.ready_pods.retain(|pod| pod.is_ipv6() == is_ipv6);
            slice.ready_pods.truncate(ENDPOINTS_MAX);
            slice.holds_outsiders = facts.hold == RequestHold::NonMembers;
        }
        Some(slice)
    }

    /// Returns the mode of the switch, except that a function without a pod leaves a shared Service
    /// to the workloads that serve it.
    fn mode_for(&self, frontend: &Frontend, now: Instant) -> Option<SliceMode> {
        let is_served_by_others = frontend.has_other_backend && frontend.ready_pods.is_empty();
        let proxies_may_lag = self.closing_seen_at.is_some_and(|at| now < at + PROXY_LAG);

        match self.switch?.mode() {
            SliceMode::Active if is_served_by_others && !proxies_may_lag => {
                Some(SliceMode::Standby)
            }
            mode => Some(mode),
        }
    }

    /// Returns the slice that resolves names of a headless Service to their wake Services, if any
    /// name needs that.
    fn headless_slice(
        &self,
        route: &ServiceRoute,
        is_ipv6: bool,
        facts: &SwitchFacts,
    ) -> Option<ServiceSlice> {
        let mut slice = ServiceSlice::new(&facts.id, &route.service, route.path, is_ipv6);
        slice.mode = SliceMode::Active;

        // SRV records and ingress controllers need the ports.
        for port in route.eligibility.iter().flatten() {
            if let Some(name) = port.name.clone() {
                slice.ports.push(SlicePort {
                    name,
                    number: port.number,
                    pod_port: None,
                });
            }
        }

        for frontend in facts.frontends_of(route) {
            if let Some(&address) = frontend
                .cluster_ips
                .iter()
                .find(|ip| ip.is_ipv6() == is_ipv6)
                && self.needs_record(frontend, facts)
            {
                slice.endpoints.push(SliceEndpoint {
                    address,
                    node: None,
                    hostname: frontend.pod.clone(),
                    target: None,
                });
            }
        }

        if slice.endpoints.is_empty() {
            return None;
        }
        Some(slice)
    }

    /// Returns whether a name should resolve to its wake Service. Only a sleep adds a record: at
    /// their first start, replicas would take it for a cluster that they must join.
    fn needs_record(&self, frontend: &Frontend, facts: &SwitchFacts) -> bool {
        match self.switch.map(Switch::mode) {
            None | Some(SliceMode::Standby) => false,
            Some(SliceMode::Closing(_)) => true,
            Some(SliceMode::Active) if facts.pods.replicas_requested == 0 => true,
            Some(SliceMode::Active) => match self.published_since.get(&frontend.service) {
                Some(&since) => facts.now < since + RECORD_OVERLAP,
                None => self.has_record(frontend),
            },
        }
    }

    fn has_record(&self, frontend: &Frontend) -> bool {
        self.slices_of(&frontend.route)
            .flat_map(|slice| &slice.endpoints)
            .any(|endpoint| frontend.cluster_ips.contains(&endpoint.address))
    }
}

/// Returns at most `limit` of the endpoints of one IP family.
fn of_family(endpoints: &[SliceEndpoint], is_ipv6: bool, limit: usize) -> Vec<SliceEndpoint> {
    let matching = endpoints
        .iter()
        .filter(|endpoint| endpoint.address.is_ipv6() == is_ipv6);
    matching.take(limit).cloned().collect()
}

/// Returns the mode that keeps the most connections from the pods. Slices are written one by one.
fn highest_mode<'a>(slices: impl Iterator<Item = &'a ServiceSlice>) -> SliceMode {
    slices
        .map(|slice| slice.mode)
        .max()
        .unwrap_or(SliceMode::Standby)
}

#[cfg(test)]
mod tests;
