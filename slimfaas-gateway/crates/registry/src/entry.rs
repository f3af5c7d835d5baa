//! Collects the reports on one function, and builds its [`Function`] for each new view.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::plan::{FunctionPlan, PlanInput};
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::FunctionResources;
use slimfaas_model::scaling::autoscaler::Autoscaler;
use slimfaas_model::scaling::workload::WorkloadState;
use slimfaas_model::service::FunctionServices;
use slimfaas_model::spec::{FunctionSpec, Pause};
use slimfaas_platform::clock::{self, Tick};

use crate::cordon::{BusyPods, Cordon, PodCalls, Retirement};
use crate::decision::RequestHold;
use crate::health::limit_ejections;
use crate::hosts::HostCandidate;
use crate::live::Live;
use crate::pod::{Pod, PodState};
use crate::view::{Endpoint, Function};

/// Time after a wake in which every open waiting page reloads. It does so once a second.
const RELOAD_TIME: Duration = Duration::from_secs(5);

/// The state of one function, as an orchestrator reports it.
#[derive(Clone, Debug, PartialEq)]
pub struct FunctionReport {
    /// Namespace and name of the function.
    pub id: FunctionId,
    /// Kind of the function's workload.
    pub kind: WorkloadKind,
    /// Creation time of the workload in Unix seconds, or any rank by age. The oldest one gets a
    /// contested host name.
    pub created: i64,
    /// Configuration parsed from the annotations.
    pub spec: Arc<FunctionSpec>,
    /// Configuration errors to show in the status.
    pub problems: Arc<[Problem]>,
    /// Image of the serving container; in local mode, the command.
    pub image: Option<Arc<str>>,
    /// Desired replica count of the workload.
    pub replicas_requested: u32,
    /// External autoscaler that also sets the replicas.
    pub autoscaler: Option<Arc<Autoscaler>>,
    /// The facts that decide whether the workload may stop, and how it comes back.
    pub workload: WorkloadState,
    /// All pods, ready or not.
    pub pods: Vec<Pod>,
}

impl FunctionReport {
    /// Describes a Deployment at zero replicas, with the default configuration.
    pub fn deployment(id: FunctionId) -> Self {
        Self {
            id,
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::default(),
            problems: Arc::default(),
            image: None,
            replicas_requested: 0,
            autoscaler: None,
            workload: WorkloadState::default(),
            pods: Vec::new(),
        }
    }

    pub(crate) fn host_candidate(&self) -> HostCandidate<'_> {
        HostCandidate {
            created: self.created,
            function: &self.id,
            hosts: &self.spec.web.hosts,
        }
    }
}

/// Everything that the registry knows of one function.
pub(crate) struct Entry {
    pub(crate) report: FunctionReport,
    pub(crate) live: Arc<Live>,
    /// The endpoints of the ready pods, by pod name.
    pub(crate) endpoints: HashMap<Arc<str>, Arc<Endpoint>>,
    /// The endpoints of the pods that may become ready, by pod name. A busy pod often fails its
    /// readiness probe, and must not come back with a second set of permits.
    unready_endpoints: HashMap<Arc<str>, Arc<Endpoint>>,
    /// Endpoints that were ready, and may still have calls.
    former_endpoints: Vec<Arc<Endpoint>>,
    pub(crate) cordon: Option<Cordon>,
    /// The requests that the scaler lets wait, even if there are endpoints.
    pub(crate) hold: RequestHold,
    /// The plan that the orchestrator has resolved; `None` if it follows from the report alone.
    pub(crate) plan: Option<Arc<FunctionPlan>>,
    pub(crate) services: Arc<FunctionServices>,
    pub(crate) resources: FunctionResources,
    /// The host names that the function did not get.
    pub(crate) host_problems: Vec<Problem>,
    /// See [`Function::reloads_until`]. It is `None` while browsers get the waiting page.
    reloads_until: Option<Tick>,
}

impl Entry {
    pub(crate) fn new(report: FunctionReport, live: Live) -> Self {
        Self {
            report,
            live: Arc::new(live),
            endpoints: HashMap::new(),
            unready_endpoints: HashMap::new(),
            former_endpoints: Vec::new(),
            cordon: None,
            hold: RequestHold::None,
            plan: None,
            services: Arc::default(),
            resources: FunctionResources::default(),
            host_problems: Vec::new(),
            reloads_until: Some(Tick::NEVER),
        }
    }

    pub(crate) fn lists_hosts(&self) -> bool {
        !self.report.spec.web.hosts.is_empty()
    }

    /// Updates the endpoints by the report and cordon, and returns the function for a new view.
    /// Adds the endpoints that must get no new requests to `retired`.
    pub(crate) fn refresh(&mut self, retired: &mut Vec<(Arc<Endpoint>, Retirement)>) -> Function {
        let ready_endpoints: Arc<[Arc<Endpoint>]> = self.endpoints_of(Pod::is_ready).into();
        let unready_endpoints = self.endpoints_of(may_become_ready);
        self.record_replicas(&ready_endpoints);
        self.replace_endpoints(&ready_endpoints, retired);
        self.replace_unready_endpoints(&unready_endpoints, retired);
        let uncordoned = self.apply_cordon(&ready_endpoints, retired);
        limit_ejections(uncordoned.iter().map(|endpoint| &endpoint.health));

        let mut function = self.build_function(ready_endpoints, unready_endpoints, uncordoned);
        if function.is_awake() {
            let end = Tick::of(clock::now()) + RELOAD_TIME;
            function.reloads_until = *self.reloads_until.get_or_insert(end);
        } else if function.spec.web.has_waiting_page {
            self.reloads_until = None;
        }

        let wake_timer = &self.live.wake_timer;
        if function.replicas_requested == 0 {
            wake_timer.record_stop(clock::now());
        } else {
            wake_timer.record_step(function.wake_step(), clock::now());
        }
        function
    }

    fn build_function(
        &self,
        ready_endpoints: Arc<[Arc<Endpoint>]>,
        unready_endpoints: Vec<Arc<Endpoint>>,
        uncordoned: Vec<Arc<Endpoint>>,
    ) -> Function {
        // A function whose pods are all cordoned does not look asleep: its requests wait.
        let endpoints = if self.is_fully_cordoned() || uncordoned.len() == ready_endpoints.len() {
            Arc::clone(&ready_endpoints)
        } else {
            uncordoned.into()
        };

        let limited_endpoints = if unready_endpoints.is_empty() {
            Arc::clone(&ready_endpoints)
        } else {
            ready_endpoints
                .iter()
                .cloned()
                .chain(unready_endpoints)
                .collect()
        };

        let plan = self.plan();
        let hold = self.effective_hold();
        Function {
            id: self.report.id.clone(),
            kind: self.report.kind,
            spec: Arc::clone(&self.report.spec),
            problems: self.problems(&plan),
            plan,
            services: Arc::clone(&self.services),
            resources: self.resources,
            image: self.report.image.clone(),
            replicas_requested: self.report.replicas_requested,
            autoscaler: self.report.autoscaler.clone(),
            pods: self.report.pods.clone(),
            is_serving: !endpoints.is_empty() && hold.admits_calls(),
            awaits_scale_down: self.awaits_scale_down(),
            reloads_until: Tick::NEVER,
            hold,
            workload: self.report.workload.clone(),
            endpoints,
            ready_endpoints,
            limited_endpoints,
            live: Arc::clone(&self.live),
        }
    }

    /// Returns the requests that must wait even if there are endpoints.
    fn effective_hold(&self) -> RequestHold {
        if self.is_fully_cordoned() {
            RequestHold::All
        } else {
            self.hold_without_cordon()
        }
    }

    fn hold_without_cordon(&self) -> RequestHold {
        let spec = &self.report.spec;
        let is_stopped = spec.pause == Some(Pause::Stopped) && !spec.run_mode.is_dry();
        if self.services.holds_requests || is_stopped {
            RequestHold::All
        } else {
            self.hold
        }
    }

    /// Returns whether requests wait only for a scale-down that will leave replicas.
    fn awaits_scale_down(&self) -> bool {
        let Some(cordon) = &self.cordon else {
            return false;
        };
        cordon.replicas > 0
            && self.is_fully_cordoned()
            && self.hold_without_cordon() == RequestHold::None
    }

    fn is_cordoned(&self, pod: &str) -> bool {
        let cordon = self.cordon.as_ref();
        cordon.is_some_and(|cordon| cordon.pods.contains(pod))
    }

    fn is_fully_cordoned(&self) -> bool {
        !self.endpoints.is_empty() && self.endpoints.keys().all(|pod| self.is_cordoned(pod))
    }

    /// Adds the cordoned endpoints to `retired`, and returns the others.
    fn apply_cordon(
        &self,
        ready: &[Arc<Endpoint>],
        retired: &mut Vec<(Arc<Endpoint>, Retirement)>,
    ) -> Vec<Arc<Endpoint>> {
        let retirement = self.retirement_of_cordoned();

        let mut uncordoned = Vec::new();
        for endpoint in ready {
            if self.is_cordoned(&endpoint.pod) {
                retired.push((Arc::clone(endpoint), retirement));
            } else {
                endpoint.uncordon();
                uncordoned.push(Arc::clone(endpoint));
            }
        }
        uncordoned
    }

    /// Returns the requests that cordoned pods refuse. Sessions wait like all requests if no other
    /// pod serves, and move once their pod may be deleted at any moment.
    fn retirement_of_cordoned(&self) -> Retirement {
        let cordon = self.cordon.as_ref();
        let is_draining =
            cordon.is_some_and(|cordon| cordon.replicas < self.report.replicas_requested);

        if is_draining && !self.is_fully_cordoned() {
            Retirement::ExceptSessions
        } else {
            Retirement::Complete
        }
    }

    /// Returns whether the cordon outlasts its lease, since its pods may be deleted at any moment.
    /// A controller that is stuck must not keep requests waiting.
    pub(crate) fn must_keep_cordon(&self) -> bool {
        let Some(cordon) = &self.cordon else {
            return false;
        };
        cordon.awaits_controller(self.report.replicas_requested, &self.report.pods)
            && !self.is_fully_cordoned()
    }

    /// Returns this gateway's unfinished calls on each pod.
    pub(crate) fn busy_pods(&self) -> BusyPods {
        // Requests that would not keep the function awake do not delay a scale-down either.
        let has_calls = self.live.calls.in_flight.get() > 0;

        let mut busy = BusyPods::default();
        for endpoint in self.endpoints.values().chain(&self.former_endpoints) {
            let calls = PodCalls {
                in_flight: if has_calls { endpoint.in_flight() } else { 0 },
                awaits_report: endpoint.accepted.get() > 0,
            };
            busy.add(&endpoint.pod, calls);
        }
        busy
    }

    /// Returns an endpoint for each selected pod. Endpoints keep their identity (and their
    /// counters) for as long as the same instance is reached in the same way.
    fn endpoints_of(&self, is_selected: fn(&Pod) -> bool) -> Vec<Arc<Endpoint>> {
        let spec = &self.report.spec;
        let mut endpoints = Vec::new();
        for pod in self.report.pods.iter().filter(|pod| is_selected(pod)) {
            let Some(url) = &pod.url else {
                continue;
            };
            let ready = self.endpoints.get(&pod.name);
            let endpoint = match ready.or_else(|| self.unready_endpoints.get(&pod.name)) {
                Some(existing) if existing.reaches(pod, url, spec) => Arc::clone(existing),
                _ => Arc::new(Endpoint::for_pod(pod, url, spec)),
            };
            endpoints.push(endpoint);
        }
        endpoints
    }

    /// Updates the timing of starts, before `ready` replaces the current endpoints.
    fn record_replicas(&self, ready: &[Arc<Endpoint>]) {
        let requested = self.report.replicas_requested;
        if requested > 0 || !self.report.pods.is_empty() {
            self.live.stats.note_replicas();
        }

        let lost_last_endpoint = ready.is_empty() && !self.endpoints.is_empty();
        if lost_last_endpoint {
            self.live.start.clear();
        }
        self.live
            .start
            .record_replicas(requested, ready.len(), clock::now());
    }

    fn replace_endpoints(
        &mut self,
        ready: &[Arc<Endpoint>],
        retired: &mut Vec<(Arc<Endpoint>, Retirement)>,
    ) {
        let previous = std::mem::replace(&mut self.endpoints, by_pod(ready));

        // Each slot holds a reference to its endpoint.
        let pods = &self.report.pods;
        self.former_endpoints.retain(|endpoint| {
            let is_used = Arc::strong_count(endpoint) > 1;
            let is_ready_again = ready.iter().any(|current| current.id == endpoint.id);
            is_used && !is_ready_again && pods.iter().any(|pod| pod.name == endpoint.pod)
        });

        for (pod, endpoint) in previous {
            let current = self.endpoints.get(&pod);
            if current.is_none_or(|current| current.id != endpoint.id) {
                self.former_endpoints.push(Arc::clone(&endpoint));
                retired.push((endpoint, Retirement::Complete));
            }
        }
    }

    /// Retires the `unready` endpoints. The ready ones must have been replaced before.
    fn replace_unready_endpoints(
        &mut self,
        unready: &[Arc<Endpoint>],
        retired: &mut Vec<(Arc<Endpoint>, Retirement)>,
    ) {
        let previous = std::mem::replace(&mut self.unready_endpoints, by_pod(unready));
        for pod in previous.keys() {
            if let Some(ready) = self.endpoints.get(pod) {
                ready.forget_failures();
            }
        }

        for endpoint in unready {
            retired.push((Arc::clone(endpoint), Retirement::Complete));
        }
    }

    fn plan(&self) -> Arc<FunctionPlan> {
        if let Some(plan) = &self.plan {
            return Arc::clone(plan);
        }

        let input = PlanInput {
            autoscaler: self.report.autoscaler.as_deref(),
            ..PlanInput::standalone(&self.report.spec)
        };
        Arc::new(FunctionPlan::resolve(&input))
    }

    /// Returns the reported problems, followed by those of the plan and of host names.
    fn problems(&self, plan: &FunctionPlan) -> Arc<[Problem]> {
        if self.host_problems.is_empty() && plan.conflicts.is_empty() {
            return Arc::clone(&self.report.problems);
        }

        let mut problems = self.report.problems.to_vec();
        problems.extend(plan.problems(&self.report.spec));
        problems.extend_from_slice(&self.host_problems);
        problems.into()
    }
}

fn may_become_ready(pod: &Pod) -> bool {
    !pod.is_ready() && pod.state != PodState::Terminating
}

fn by_pod(endpoints: &[Arc<Endpoint>]) -> HashMap<Arc<str>, Arc<Endpoint>> {
    endpoints
        .iter()
        .map(|endpoint| (Arc::clone(&endpoint.pod), Arc::clone(endpoint)))
        .collect()
}
