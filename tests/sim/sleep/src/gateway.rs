//! The production code: gateways without their data path, and the uninstaller.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use kube::Client;
use serde_json::json;
use slimfaas_admin::{History, ReportScope};
use slimfaas_api::group::GroupOverview;
use slimfaas_api::report::{DAYS_MAX, GroupReport};
use slimfaas_api_server_model::{ApiServerModel, ObjectKey};
use slimfaas_config::{Config, env};
use slimfaas_kube_objects::client::ApiClients;
use slimfaas_kubernetes::{KubeOptions, KubeOrchestrator, restore};
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::wish::WishVerb;
use slimfaas_orchestrator::{Orchestrator, WishHandler};
use slimfaas_platform::drain;
use slimfaas_platform::readiness::Readiness;
use slimfaas_registry::Registry;
use slimfaas_registry::decision::{Decision, Reason};
use slimfaas_registry::view::Function;
use slimfaas_scaler::{Leadership, ScaleObserver, Scaler, WakeHandle};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::application::{Component, NAMESPACE, NAMESPACE_LABEL, NODE};
use crate::cluster::kubelet::ready_status;
use crate::cluster::operators;

/// The name of the gateways' namespace and StatefulSet.
const GATEWAYS: &str = "slimfaas";

const HISTORY_BYTES_MAX: usize = 1 << 20;

/// A running gateway. Dropping it is a crash.
pub(crate) struct GatewayProcess {
    pub(crate) registry: Arc<Registry>,
    pub(crate) wake: WakeHandle,
    kube: Arc<KubeOrchestrator>,
    history: Arc<History>,
    leads: watch::Receiver<bool>,
    readiness: Readiness,
    tasks: JoinSet<()>,
    _drain: drain::Trigger,
}

impl GatewayProcess {
    pub(crate) fn start(config: &Config, ordinal: usize, client: &Client) -> Self {
        let registry = Registry::new(GATEWAYS);
        let clients = ApiClients::of_client(client);
        let kube = KubeOrchestrator::new(clients, options(config, ordinal), Arc::clone(&registry));

        let history = History::new(&registry, None, HISTORY_BYTES_MAX);
        let log = DecisionLog {
            ordinal,
            history: Arc::clone(&history),
        };

        let wake = WakeHandle::default();
        let leads = kube.leads();
        let scaler = Scaler::new(
            Arc::clone(&registry),
            Arc::<KubeOrchestrator>::clone(&kube),
            Arc::new(log),
            Leadership::new(leads.clone(), watch::Sender::new(true).subscribe()),
            wake.clone(),
            config.awake_when_never_called,
        );

        let readiness = Readiness::default();
        let (trigger, end) = drain::channel();
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&kube).run(readiness.block("cluster"), end));
        tasks.spawn(scaler.run(Box::pin(std::future::pending())));
        let orchestrator = Arc::clone(&kube);
        tasks.spawn(async move { match orchestrator.serve_wishes(&ReplicaSummaries).await {} });

        Self {
            registry,
            wake,
            kube,
            history,
            leads,
            readiness,
            tasks,
            _drain: trigger,
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        *self.leads.borrow()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.readiness.pending().is_empty()
    }

    /// Returns whether a worker has ended, as it does by a panic.
    pub(crate) fn has_failed(&mut self) -> bool {
        self.tasks.try_join_next().is_some()
    }

    /// Holds the group awake as `slimfaas wake --for` does, until a time in Unix seconds.
    pub(crate) fn hold(&mut self, until: i64) {
        let kube = Arc::clone(&self.kube);
        let members = self.registry.view().functions().to_vec();

        self.tasks.spawn(async move {
            let stored = kube.set_hold(&members, Some(until)).await;
            stored.expect("a hold is stored while nothing fails");
            // A task that ends counts as a failed worker.
            std::future::pending().await
        });
    }

    /// Takes a sample for `slimfaas report`.
    pub(crate) fn sample(&self) {
        self.history.sample_groups(&*self.kube);
    }

    /// Returns the group's entry in `slimfaas report`.
    pub(crate) fn report(&self) -> Option<GroupReport> {
        let mut report = self
            .history
            .report(&ReportScope::All, DAYS_MAX, &*self.kube);
        report.groups.pop()
    }

    /// Returns what `slimfaas why`, `slimfaas status` and the dashboard show of the group.
    pub(crate) fn overview(&self) -> Option<GroupOverview> {
        let members = self.registry.view().with_group(&self.web()?.id);
        self.history.explain_group(&members)
    }

    /// Returns the member that callers use.
    pub(crate) fn web(&self) -> Option<Arc<Function>> {
        let id = FunctionId::new(NAMESPACE, Component::Web.name());
        self.registry.view().function(&id).cloned()
    }
}

/// Stands in for the admin API. A hold needs no more, since the scaler reads it from the wishes.
struct ReplicaSummaries;

impl WishHandler for ReplicaSummaries {
    fn grant<'a>(
        &'a self,
        _: &'a [Arc<Function>],
        _: WishVerb,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn summarize(&self, members: &[Arc<Function>]) -> Option<String> {
        let replicas = members.iter().map(|member| member.replicas_requested);
        Some(replicas.sum::<u32>().to_string())
    }

    fn take_changed_namespaces(&self) -> BTreeSet<Arc<str>> {
        BTreeSet::new()
    }
}

struct DecisionLog {
    ordinal: usize,
    history: Arc<History>,
}

impl ScaleObserver for DecisionLog {
    fn decided(&self, _function: &FunctionId, _from: u32, _to: u32, _reason: &Reason) {}

    fn explained(&self, decisions: &[(Arc<Function>, Decision)], leads: bool) {
        self.history.explained(decisions, leads);

        for (
            function,
            Decision {
                replicas, reason, ..
            },
        ) in decisions
        {
            let from = function.replicas_requested;
            tracing::trace!(gateway = self.ordinal, %function.id, from, replicas, ?reason, "decided");
        }
    }
}

/// Runs the chart's hook until it reports no problem, as an operator would.
pub(crate) async fn restore_workloads(config: Arc<Config>, client: Client) {
    loop {
        match Box::pin(restore::run(client.clone(), &config, |_| {})).await {
            Ok(unrestored) if unrestored.is_empty() => return,
            outcome => tracing::warn!(?outcome, "failed to restore the workloads; will retry"),
        }
    }
}

pub(crate) fn config(has_operators: bool) -> Config {
    let rows = if has_operators {
        operators::rows()
    } else {
        json!([])
    };
    let variables = [
        ("SlimFaas__Orchestrator", "Kubernetes"),
        ("SlimFaas__Namespace", GATEWAYS),
        (
            "SlimFaas__NamespaceLabel",
            &format!("{NAMESPACE_LABEL}=true"),
        ),
        ("SlimFaas__Services__Ports", "20000-20099"),
        ("SlimFaas__WorkloadKinds", &rows.to_string()),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    env::load(variables).expect("the options are valid").config
}

fn options(config: &Config, ordinal: usize) -> KubeOptions {
    KubeOptions {
        namespace: config.namespace.clone(),
        namespace_label: config.namespace_label.clone(),
        namespace_policy: config.namespace_policy.clone(),
        workload_kinds: config.workload_kinds.clone(),
        policy_kinds: &[],
        connect: |_| Box::pin(std::future::ready(Ok(()))),
        templates: config.url_templates().expect("the defaults are valid"),
        pod_name: format!("{GATEWAYS}-{ordinal}"),
        peer_port: config.peer.port,
        service_ports: config.service_ports.clone(),
        release_percent: 0,
        configured_jobs: Vec::new(),
        memory_limit: None,
    }
}

/// Creates the objects of the chart that the gateways read.
pub(crate) fn install(api: &mut ApiServerModel, replicas: usize) {
    let name = format!("slimfaas-services.{GATEWAYS}");
    let binding = ObjectKey::new("clusterrolebindings", "", &name);
    api.merge(&binding, &json!({}));
    api.merge(&ObjectKey::new("namespaces", "", GATEWAYS), &json!({}));

    let spec = json!({"containers": [{"name": "main"}], "nodeName": NODE});
    let set = json!({"spec": {"replicas": replicas, "template": {"spec": spec}}});
    api.merge(&ObjectKey::new("statefulsets", GATEWAYS, GATEWAYS), &set);

    for ordinal in 0..replicas {
        let owner = json!({"kind": "StatefulSet", "name": GATEWAYS, "controller": true});
        let pod = json!({
            "metadata": {"ownerReferences": [owner]},
            "spec": spec,
            "status": ready_status(&format!("198.19.0.{}", ordinal + 1)),
        });
        api.merge(
            &ObjectKey::new("pods", GATEWAYS, &format!("{GATEWAYS}-{ordinal}")),
            &pod,
        );
    }
}
