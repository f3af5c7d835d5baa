//! The status at one moment, and the events that are made of it.

use std::sync::Arc;

use slimfaas_api::group::{GroupMembership, GroupOverview};
use slimfaas_api::jobs::JobStatus;
use slimfaas_api::stream::{
    CallEdge, ChangesEvent, FunctionOverview, GatewayNode, GatewayOverview, GatewayPhase,
    PodOverview, QueueLength, QueueOverview, RemovedKeys, StateEvent, StatusSummary,
};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::problem::Problem;
use slimfaas_proxy::Tenancy;
use slimfaas_registry::pod::Pod;
use slimfaas_registry::start::StartReceipt;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::Explanation;

use super::diff::Diff;
use super::rates::RequestRates;
use super::settings::{durable_settings, function_settings};
use super::traffic::edge_key;
use crate::history::{ReplicaStep, views};

const NO_PAGES: &str = "the dashboard is switched off: SlimFaas__EnableFront is false";

/// Tolerance in milliseconds for comparing `until`, which is derived from two clocks.
const UNTIL_JITTER_MS: u64 = 250;

/// The status at one moment. All lists are sorted.
pub(super) struct StatusReading {
    pub(super) functions: Vec<FunctionRow>,
    pub(super) groups: Vec<GroupOverview>,
    pub(super) edges: Vec<CallEdge>,
    pub(super) gateways: Vec<GatewayRow>,
    pub(super) jobs: Arc<[JobStatus]>,
    pub(super) summary: StatusSummary,
    /// True if there is a dashboard.
    pub(super) has_pages: bool,
    pub(super) tenancy: Arc<Tenancy>,
}

impl StatusReading {
    pub(super) fn state(&self) -> StateEvent {
        let rows = &self.functions;
        let missing = &self.summary.missing_gateways;
        StateEvent {
            functions: rows.iter().map(FunctionRow::overview).collect(),
            groups: self.groups.clone(),
            queues: rows.iter().map(FunctionRow::queue_length).collect(),
            jobs: self.jobs.to_vec(),
            slim_faas_replicas: self.gateways.len(),
            slim_faas_nodes: self.gateways.iter().map(|row| row.node(missing)).collect(),
            edges: self.edges.clone(),
            gateways: self.gateways.iter().map(GatewayRow::overview).collect(),
            summary: Some(self.summary.clone()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..self.empty_state()
        }
    }

    /// Returns the part of the state that needs no token. Its viewers share it, so all of them count
    /// as external.
    pub(super) fn public_state(&self) -> StateEvent {
        let functions = self
            .functions
            .iter()
            .filter(|row| row.function.spec.has_routes)
            .filter(|row| row.function.spec.default_visibility == Visibility::Public)
            .filter(|row| {
                self.tenancy
                    .lists(&Caller::Outside, &row.function.id.namespace)
            })
            .map(FunctionRow::public_overview)
            .collect();
        StateEvent {
            functions,
            ..self.empty_state()
        }
    }

    fn empty_state(&self) -> StateEvent {
        let front_message = if self.has_pages { "" } else { NO_PAGES };
        StateEvent {
            functions: Vec::new(),
            groups: Vec::new(),
            queues: Vec::new(),
            jobs: Vec::new(),
            recent_activity: [],
            slim_faas_replicas: 0,
            slim_faas_nodes: Vec::new(),
            front_enabled: self.has_pages,
            front_message: front_message.to_owned(),
            edges: Vec::new(),
            gateways: Vec::new(),
            summary: None,
            version: String::new(),
        }
    }

    /// Returns the event for viewers that have `before`; `None` if nothing has changed.
    pub(super) fn changes_since(&self, before: &Self) -> Option<ChangesEvent> {
        let functions = Diff::between(&before.functions, &self.functions, |row| &row.function.id);
        let groups = Diff::between(&before.groups, &self.groups, |group| {
            (&group.namespace, &group.name)
        });
        let jobs = Diff::between(&before.jobs, &self.jobs, |job| &job.name);
        let edges = Diff::between(&before.edges, &self.edges, edge_key);
        let gateways = Diff::between(&before.gateways, &self.gateways, |row| &row.overview.name);

        let are_lists_equal = functions.is_empty()
            && groups.is_empty()
            && jobs.is_empty()
            && edges.is_empty()
            && gateways.is_empty();
        if are_lists_equal && before.summary == self.summary {
            return None;
        }

        let removed = RemovedKeys {
            functions: functions.map_removed(|row| row.function.id.to_string()),
            groups: groups.map_removed(|group| format!("{}/{}", group.namespace, group.name)),
            jobs: jobs.map_removed(|job| job.name.clone()),
            edges: edges.map_removed(|edge| (edge.source.clone(), edge.target.clone())),
            gateways: gateways.map_removed(|row| row.overview.name.clone()),
        };
        Some(ChangesEvent {
            functions: functions.map_changed(FunctionRow::overview),
            groups: groups.map_changed(GroupOverview::clone),
            jobs: jobs.map_changed(JobStatus::clone),
            edges: edges.map_changed(CallEdge::clone),
            gateways: gateways.map_changed(GatewayRow::overview),
            summary: self.summary.clone(),
            removed,
        })
    }
}

/// A function at one moment. It is cheaper to read and compare than its [`FunctionOverview`].
pub(super) struct FunctionRow {
    pub(super) function: Arc<Function>,
    /// Time of the reading, in Unix milliseconds.
    pub(super) now_ms: u64,
    pub(super) explanation: Explanation,
    /// Problems with its dependencies.
    pub(super) unmet_dependencies: Vec<Problem>,
    /// Generation of the protection status and the denials. A changed row makes the dashboard load
    /// them again.
    pub(super) protection: u64,
    pub(super) in_flight: u32,
    pub(super) waiting: u32,
    pub(super) rates: RequestRates,
    pub(super) cold_start: Option<StartReceipt>,
    /// Changes of the replica counts, oldest first.
    pub(super) steps: Vec<ReplicaStep>,
    pub(super) queue: Option<QueueOverview>,
}

impl FunctionRow {
    /// Returns the fields of a public function that need no token.
    fn public_overview(&self) -> FunctionOverview {
        let function = &self.function;
        FunctionOverview {
            name: function.id.name.to_string(),
            namespace: function.id.namespace.to_string(),
            number_ready: function.replicas_up(),
            number_requested: function.replicas_requested,
            pod_type: function.kind.as_str().to_owned(),
            visibility: function.spec.default_visibility,
            state: self.explanation.state,

            // Everything else needs a token.
            ..FunctionOverview::default()
        }
    }

    /// Returns all fields, for viewers with a token.
    fn overview(&self) -> FunctionOverview {
        let function = &self.function;
        let problems = function.problems.iter().chain(&self.unmet_dependencies);

        FunctionOverview {
            settings: function_settings(&function.spec),
            group: membership(function),
            pods: function.pods.iter().map(pod_overview).collect(),
            reason: self.explanation.text.clone(),
            since: self.explanation.since,
            until: self.explanation.until,
            in_flight: self.in_flight,
            waiting: self.waiting,
            requests_per_second: self.rates.per_second,
            error_ratio: self.rates.error_ratio,
            p95_milliseconds: self.rates.p95_ms,
            last_cold_start: self.cold_start.map(views::cold_start_timings),
            steps: views::last_hour(&self.steps, self.now_ms),
            image: function.image.as_deref().map(str::to_owned),
            queue: self.queue.clone(),
            durable: durable_settings(&function.spec.durable),
            services: function.services.all.clone(),
            saved_requests: function.saved_requests(),
            problems: problems.cloned().collect(),
            ..self.public_overview()
        }
    }

    fn queue_length(&self) -> QueueLength {
        QueueLength {
            name: self.function.id.name.to_string(),
            length: self.queue.as_ref().map_or(0, QueueOverview::length),
        }
    }
}

fn membership(function: &Function) -> Option<GroupMembership> {
    Some(GroupMembership {
        name: function.spec.group.as_deref()?.to_owned(),
        has_routes: function.spec.has_routes,
    })
}

fn pod_overview(pod: &Pod) -> PodOverview {
    PodOverview {
        name: pod.name.to_string(),
        status: pod.state.as_str().to_owned(),
        ready: pod.is_ready(),
        identity: pod.name.to_string(),
        message: pod.message.as_deref().map(str::to_owned),
    }
}

/// Ignores the time of the reading, so that the passing of time alone is no change.
impl PartialEq for FunctionRow {
    fn eq(&self, other: &Self) -> bool {
        // The registry replaces a function when it changes.
        Arc::ptr_eq(&self.function, &other.function)
            && is_same_explanation(&self.explanation, &other.explanation)
            && self.unmet_dependencies == other.unmet_dependencies
            && self.protection == other.protection
            && self.in_flight == other.in_flight
            && self.waiting == other.waiting
            && self.rates == other.rates
            && self.cold_start == other.cold_start
            && self.steps == other.steps
            && self.queue == other.queue
    }
}

fn is_same_explanation(left: &Explanation, right: &Explanation) -> bool {
    let has_same_end = match (left.until, right.until) {
        (Some(left_ms), Some(right_ms)) => left_ms.abs_diff(right_ms) <= UNTIL_JITTER_MS,
        _ => left.until == right.until,
    };
    has_same_end
        && left.state == right.state
        && left.text == right.text
        && left.since == right.since
}

/// A gateway at one moment.
#[derive(PartialEq)]
pub(super) struct GatewayRow {
    pub(super) overview: GatewayOverview,
    pub(super) is_ready: bool,
}

impl GatewayRow {
    fn overview(&self) -> GatewayOverview {
        self.overview.clone()
    }

    /// Returns the entry of `SlimFaasNodes`. The pod of a `missing` gateway may still be listed as
    /// ready.
    fn node(&self, missing: &[String]) -> GatewayNode {
        let status = if self.is_ready && !missing.contains(&self.overview.name) {
            GatewayPhase::Running
        } else {
            GatewayPhase::Starting
        };
        GatewayNode {
            name: self.overview.name.clone(),
            status,
            role: self.overview.role,
        }
    }
}
