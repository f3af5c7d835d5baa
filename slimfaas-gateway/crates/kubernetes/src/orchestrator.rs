//! Implements the traits by which the gateway scales functions and identifies callers.
//!
//! `scale` changes replicas, and `victims` chooses the pods that a scale-down removes. `job_runner`
//! creates the Jobs of runs, and `logs` streams the logs of pods.

mod job_runner;
mod logs;
mod scale;
mod victims;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::{BoxFuture, TryFutureExt};
use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use slimfaas_ebpf::contract::NameDigest;
use slimfaas_kube_objects::object::{JOB, PodOwner};
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::Tenant;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::logs::{LogError, LogStream, ReplicaLog};
use slimfaas_orchestrator::{
    DeletedNamespace, Orchestrator, OrchestratorFuture, RemovalOrder, ScaleError, Scaling,
    WishHandler,
};
use slimfaas_platform::clock;
use slimfaas_platform::clock::{Instant, Tick};
use slimfaas_platform::metrics::{Instruments, KeyValue, function_labels};
use slimfaas_registry::view::Function;
use slimfaas_registry::{CallerIndex, IdentityIndex, PeerPod, PolicyQuery, PolicyVerdict};
use tokio::sync::broadcast;

use crate::gateways::savings;
use crate::index::gateways::ThisGateway;
use crate::state::KubeOrchestrator;
use crate::status;

impl Orchestrator for KubeOrchestrator {
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(self.patch_scale(scaling))
    }

    fn set_hold<'a>(
        &'a self,
        members: &'a [Arc<Function>],
        until: Option<i64>,
    ) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(async move {
            let member = members.first().ok_or(ScaleError::FunctionRemoved)?;
            let result = self.request(status::store_hold(self, member, until)).await;
            result.map_err(|error| ScaleError::Refused(error.message()))
        })
    }

    fn serve_wishes<'a>(&'a self, handler: &'a dyn WishHandler) -> OrchestratorFuture<'a, !> {
        Box::pin(status::run(self, handler))
    }

    fn load_savings(&self) -> OrchestratorFuture<'_, io::Result<Option<Vec<u8>>>> {
        let load = savings::load(&self.clients.background, &self.options.namespace);
        Box::pin(self.request(load).map_err(io::Error::other))
    }

    fn store_savings(&self, bytes: Vec<u8>) -> OrchestratorFuture<'_, io::Result<()>> {
        let store = savings::store(&self.clients.background, &self.options.namespace, bytes);
        Box::pin(self.request(store).map_err(io::Error::other))
    }

    fn namespace_uid(&self, name: &str) -> Option<Arc<str>> {
        self.index().namespaces.uids.get(name).cloned()
    }

    fn deleted_namespaces(&self) -> Option<broadcast::Receiver<DeletedNamespace>> {
        Some(self.deleted_namespaces.subscribe())
    }

    fn namespace_exists<'a>(&'a self, name: &'a str) -> OrchestratorFuture<'a, io::Result<bool>> {
        Box::pin(async move {
            let api = Api::<Namespace>::all(self.clients.background.clone());
            let found = self.request(api.get_opt(name)).await;
            Ok(found.map_err(io::Error::other)?.is_some())
        })
    }

    fn removal_order(&self, function: &Function, scaling: &Scaling) -> Option<RemovalOrder> {
        self.predict_removals(function, scaling)
    }

    fn mark_victims<'a>(
        &'a self,
        function: &'a FunctionId,
        victims: &'a BTreeSet<Arc<str>>,
    ) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(self.lower_deletion_cost(function, victims))
    }

    /// Any workload in the function's namespace is ready when its Services route to a ready pod.
    fn dependency_ready(&self, function: &FunctionId, name: &Dependency) -> Option<bool> {
        self.index().dependency_ready(function, name)
    }

    fn is_running_job(&self, job: &FunctionId) -> bool {
        let owner = PodOwner::new(&job.namespace, JOB, &job.name);
        let index = self.index();
        let mut pods = index.pods.owned_by(&owner);
        pods.any(PodFacts::may_be_running)
    }

    fn would_be_skipped(&self, job: &FunctionId) -> bool {
        // The Job may be gone, whereas agents still report its last connection.
        let cron_job = PodOwner::new(&job.namespace, JOB, &job.name).caller_id();
        cron_job != *job
            && self
                .index()
                .findings
                .assumed_suspensions
                .contains(&cron_job)
    }

    fn oversized_objects(&self) -> BTreeMap<Arc<str>, Arc<str>> {
        self.index().namespaces.oversized.clone()
    }

    fn start_failure(&self, workload: &FunctionId) -> Option<StartFailure> {
        let view = self.registry.view();
        let was_called = view
            .function(workload)
            .is_some_and(|function| function.live.calls.total().last_call != Tick::NEVER);

        let index = self.index();
        match index.start_failure(workload, clock::utc().timestamp()) {
            None if was_called => index.replicas(workload).undeclared_port_failure(),
            failure => failure,
        }
    }

    fn expired_lease(&self) -> Option<String> {
        let expiry = (*self.lease_expiry.borrow())?;
        if clock::now() < expiry {
            return None;
        }
        Some(format!("{}/{}", self.options.namespace, self.lease_name()))
    }

    fn replicas_manager(&self, function: &FunctionId, replicas: u32) -> Option<Arc<str>> {
        let index = self.index();
        let workload = index.workloads.function_workload(function)?;
        if workload.replicas_requested != replicas {
            return None;
        }
        workload.replicas_manager.clone()
    }

    fn logs<'a>(
        &'a self,
        function: &'a FunctionId,
        wanted: &'a ReplicaLog,
    ) -> OrchestratorFuture<'a, Result<LogStream, LogError>> {
        Box::pin(self.open_replica_log(function, wanted))
    }

    fn register_metrics(&self, instruments: &Instruments) {
        let admission = Arc::clone(&self.clients.admission);
        instruments.observe(admission).value(
            "slimfaas_api_server_requests_waiting",
            "Requests to the API server that wait because of the limit on those in flight.",
            |admission| admission.waiting(),
        );

        if let Some(transport) = &self.clients.transport {
            instruments
                .observe(Arc::clone(transport))
                .value(
                    "slimfaas_api_server_connections",
                    "HTTP/2 connections in the pool for the API server.",
                    |transport| transport.connections(),
                )
                .value(
                    "slimfaas_api_server_streams",
                    "Open watches, log streams and requests at the API server.",
                    |transport| transport.streams(),
                );
        }

        instruments.observe(Arc::clone(&self.status_writes)).total(
            "slimfaas_namespace_status_writes_total",
            "Attempts to create, update or remove the status and the wishes of a namespace.",
            |writes| writes.load(Ordering::Relaxed),
        );

        instruments
            .observe(Arc::clone(&self.intake))
            .gauge(
                "slimfaas_namespace_memory_bytes",
                "Estimated memory for the Kubernetes objects of a served namespace.",
                |intake, series| {
                    for (namespace, bytes) in intake.ledger().usage() {
                        series.observe(&[KeyValue::new("namespace", Arc::clone(namespace))], bytes);
                    }
                },
            )
            .value(
                "slimfaas_namespace_memory_free_bytes",
                "Memory left for Kubernetes objects. A namespace may grow until it has this much.",
                |intake| intake.ledger().pool().free(),
            );

        instruments.observe(Arc::clone(&self.failed_writes)).gauge(
            "slimfaas_function_write_failing",
            "1 while the API server rejects the scaling, the stop or the restore of a workload or \
             a CronJob.",
            |failures, series| {
                for failure in failures.current().into_values() {
                    series.observe(&function_labels(&failure.object), 1_u64);
                }
            },
        );

        instruments.observe(Arc::clone(&self.pod_addresses)).value(
            "slimfaas_unknown_addresses",
            "Remembered addresses that have called the gateway's cluster name without a known pod.",
            |addresses| addresses.unknown.count(),
        );

        let failures = Arc::clone(&self.watch_failures);
        instruments.observe(failures).total(
            "slimfaas_api_server_watch_failures_total",
            "Failed attempts to list or watch pods, Deployments or StatefulSets.",
            |failures| failures.load(Ordering::Relaxed),
        );
    }

    fn supports_guards(&self) -> bool {
        true
    }

    fn report_protection(&self, function: &FunctionId, is_guarded: bool, text: &str) {
        match self.reference_to(function) {
            Some(about) if is_guarded => self.events.protected(about, text),
            Some(about) => self.events.unprotected(about, text),
            None => {}
        }
    }

    fn report_attention(&self, function: &FunctionId, text: &str) {
        if let Some(about) = self.reference_to(function) {
            self.events.attention(about, text);
        }
    }
}

impl KubeOrchestrator {
    pub(crate) fn this_gateway(&self) -> ThisGateway<'_> {
        ThisGateway {
            namespace: &self.options.namespace,
            pod_name: &self.options.pod_name,
            workload: self.gateway_workload.get(),
        }
    }

    fn caller_of(&self, peer: SocketAddr) -> Caller {
        self.index()
            .caller(peer.ip().to_canonical(), self.this_gateway())
            .unwrap_or(Caller::Outside)
    }
}

/// Identifies callers by the address of their pod, on nodes without an agent. Host-network pods and
/// processes of nodes are outside.
impl CallerIndex for KubeOrchestrator {
    fn identify(&self, peer: SocketAddr, _local: SocketAddr) -> BoxFuture<'_, Caller> {
        Box::pin(std::future::ready(self.caller_of(peer)))
    }

    fn identify_now(&self, peer: SocketAddr) -> Option<Caller> {
        Some(self.caller_of(peer))
    }

    fn peer_pod(&self, address: IpAddr, identity: Option<NameDigest>) -> Option<PeerPod> {
        // Cluster-wide watches also report the pods of namespaces that are not served.
        let index = self.index();
        let pod = match identity {
            Some(workload) => index.pods.with_digest(workload).next()?,
            None => index.pods.at(address)?,
        };
        let is_job = &*pod.owner.kind == JOB;
        Some(PeerPod {
            workload: pod.owner.caller_id(),
            job: is_job.then(|| pod.owner.id()),
            trust: pod.trust,
            is_ingress: pod.is_ingress,
        })
    }

    fn tenant_at(&self, address: IpAddr) -> Option<Tenant> {
        self.pod_addresses
            .with_pod(address, |pod| Tenant::of(&pod.namespace))
    }

    fn record_unknown_call(&self, address: IpAddr, now: Instant) -> Instant {
        self.pod_addresses.unknown.record_call(address, now)
    }

    fn leads_to_private_function(&self, address: IpAddr) -> bool {
        self.index().leads_to_private_function(address)
    }

    fn identifies_replicas(&self, function: &FunctionId) -> bool {
        !self.index().replicas(function).has_host_network_pods()
    }

    fn awaits_addresses(&self, namespace: &Arc<str>) -> bool {
        self.index().pods.awaits_addresses(namespace)
    }

    fn is_tenant(&self, namespace: &str) -> bool {
        let index = self.index();
        if namespace == self.options.namespace || index.namespaces.is_foreign(namespace) {
            return false;
        }
        if !index.namespaces.is_dry(namespace) {
            return true;
        }

        // A dry run must not redirect calls: neither those to the gateway's namespace, nor those to
        // the functions of a namespace that had opted in before.
        let view = self.registry.view();
        let mut members = view.functions_in(namespace).iter();
        members.any(|member| member.spec.has_routes)
    }

    fn awaits_tenant_addresses(&self) -> bool {
        let index = self.index();
        let mut new_pods = index.pods.awaiting_address(|namespace| {
            namespace != self.options.namespace && index.namespaces.serves(namespace)
        });
        new_pods.next().is_some()
    }

    fn check_policies(&self, query: PolicyQuery<'_>) -> PolicyVerdict {
        self.index().check_policies(query, self.this_gateway())
    }
}

/// Identifies callers by the tag that their kernel put into the SYN.
impl IdentityIndex for KubeOrchestrator {
    fn caller(&self, workload: NameDigest) -> Caller {
        self.index()
            .identified(workload, self.this_gateway())
            .unwrap_or(Caller::Outside)
    }

    fn node_of(&self, address: IpAddr) -> Option<Arc<str>> {
        self.pod_addresses
            .with_pod(address, |pod| pod.node.clone())?
    }
}
