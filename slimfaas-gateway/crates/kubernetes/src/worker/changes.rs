//! The watches that feed the index, as streams of changes.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Event as ClusterEvent, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::DynamicObject;
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_config::policy_kinds::{PluginPolicyKind, ResourceScope};
use slimfaas_kube_objects::autoscalers::AutoscalerFacts;
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::budgets::BudgetFacts;
use slimfaas_kube_objects::client::RequestError;
use slimfaas_kube_objects::collection::{ApiExt as _, Collection, WatchEvents};
use slimfaas_kube_objects::destination_rule::{self, SubsetRule};
use slimfaas_kube_objects::extensions::{ExtensionFacts, ExtensionKind};
use slimfaas_kube_objects::failure::StartEvent;
use slimfaas_kube_objects::ingress::IngressFacts;
use slimfaas_kube_objects::kinds;
use slimfaas_kube_objects::kinds::{KindInfo, SleepKind};
use slimfaas_kube_objects::mesh::MeshSettings;
use slimfaas_kube_objects::namespaces::{NamespaceSelection, WatchScope};
use slimfaas_kube_objects::network_policy::{CompactLabels, PolicyFacts};
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::plugin_policy::{self, PluginPolicy};
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::watches::backoff::{ListPermission, is_unknown_kind, with_backoff};
use slimfaas_kube_objects::watches::{
    WatchNotice, Watchable, api, config, dynamic_api, follow, into_changes,
};
use slimfaas_kube_objects::wishes::{NamespaceWishes, WISHES};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::claims::ClaimFacts;
use slimfaas_kube_objects::workload::record::{NamespaceRecords, RECORDS};
use slimfaas_model::function::{CustomKind, WorkloadKind};
use slimfaas_model::problem::Problem;
use tokio::sync::watch;

use crate::intake::{Charged, FactPurpose, TenantChange};
use crate::state::KubeOrchestrator;

/// Memory of a function in the registry, the scaler and the reconcilers, in bytes.
const FUNCTION_BYTES: usize = 6 << 10;

/// Memory of one entry in the index of the hosts that lead to Services, in bytes.
const HOST_BYTES: usize = 160;

/// Size of a parsed spec, in multiples of its annotations.
const SPEC_FACTOR: usize = 4;

/// Interval between reads of the gateway's own Namespace, if it cannot be watched.
const NAMESPACE_PERIOD: Duration = Duration::from_secs(3);

/// Delay between a failed watch and the next list. A starting API server denies requests briefly.
const RELIST_DELAY: Duration = Duration::from_secs(5);

type ChangeStream = BoxStream<'static, TenantChange<Change>>;

/// A change of the objects in the index, or of one of their watches.
pub(crate) enum Change {
    Namespace(Box<NamespaceFacts>),
    /// The gateway's own Namespace is polled, and could not be read.
    NamespaceUnreadable(Box<RequestError>),
    Workload(Box<Workload>),
    Pod(Box<PodFacts>),
    Records(Box<NamespaceRecords>),
    Wishes(Box<NamespaceWishes>),
    Claim(Box<ClaimFacts>),
    Autoscaler(Box<AutoscalerFacts>),
    Budget(Box<BudgetFacts>),
    Service(Box<ServiceFacts>),
    Ingress(Box<IngressFacts>),
    SubsetRule(Box<SubsetRule>),
    Policy(Box<PolicyFacts>),
    PluginPolicy(Box<PluginPolicy>),
    Extension(Box<ExtensionFacts>),
    Notice(WatchedKind, WatchNotice),
}

impl Charged for Change {
    fn purpose(&self) -> FactPurpose {
        match self {
            Self::Workload(workload) => {
                FactPurpose::of_sleeper(SleepKind::Workload(workload.kind), &workload.id.name)
            }
            Self::Pod(pod) if pod.awaits_address() || !pod.caller_addresses().is_empty() => {
                FactPurpose::Caller
            }
            // A rule may name a host in any namespace.
            Self::SubsetRule(_) => FactPurpose::Caller,
            Self::Policy(_) => FactPurpose::Egress,
            Self::Records(_) => FactPurpose::Records,
            Self::Service(service) if service.is_wake_service => FactPurpose::Restore,
            _ => FactPurpose::Evaluation,
        }
    }

    fn reduce(&mut self) -> FactPurpose {
        if let Self::Workload(workload) = self {
            workload.function = None;
            workload.labels.clear();
        }
        if let Self::Policy(policy) = self {
            policy.reduce_to_egress();
        }
        if let Self::Pod(pod) = self {
            pod.reduce_to_caller();
            if !pod.caller_addresses().is_empty() {
                return FactPurpose::Address;
            }
        }
        self.purpose()
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Workload(workload) => workload_bytes(workload),
            Self::Pod(facts) => bounds::weight(facts),
            Self::Records(facts) => bounds::weight(facts),
            Self::Wishes(facts) => bounds::weight(facts),
            Self::Claim(facts) => bounds::weight(facts),
            Self::Autoscaler(facts) => bounds::weight(facts),
            Self::Budget(facts) => bounds::weight(facts),
            Self::Service(facts) => bounds::weight(facts) + HOST_BYTES * facts.external_hosts.len(),
            Self::Ingress(facts) => bounds::weight(facts) + HOST_BYTES * facts.routes.len(),
            Self::SubsetRule(facts) => bounds::weight(facts),
            Self::Policy(facts) => bounds::weight(facts),
            Self::PluginPolicy(facts) => bounds::weight(facts),
            Self::Namespace(_)
            | Self::NamespaceUnreadable(..)
            | Self::Extension(_)
            | Self::Notice(..) => 0,
        }
    }

    fn is_tolerable_failure(&self) -> bool {
        matches!(self, Self::Notice(kind, WatchNotice::Failed(error)) if kind.tolerates(error))
    }
}

/// The budget of work limits the members without annotations, since they all form one group.
fn workload_bytes(workload: &Workload) -> usize {
    let mut bytes = bounds::weight(workload);
    // The index of operators has a copy.
    if workload.operator.is_some() || workload.controller_uid.is_some() {
        bytes *= 2;
    }
    if let Some(function) = &workload.function
        && !function.annotations.is_empty()
    {
        bytes += FUNCTION_BYTES + SPEC_FACTOR * bounds::weight(&function.annotations);
    }
    bytes
}

/// A Namespace. Policies may select any by its labels.
pub(crate) struct NamespaceFacts {
    pub(crate) name: Arc<str>,
    pub(crate) uid: Uid,
    pub(crate) labels: CompactLabels,
    /// True once its deletion has begun.
    pub(crate) is_terminating: bool,
    /// `None` unless the gateway's options select it: as its own, by its label or by the policy.
    pub(crate) settings: Option<NamespaceSettings>,
}

/// The settings that the workloads of a selected Namespace inherit.
pub(crate) struct NamespaceSettings {
    pub(crate) annotations: NamespaceAnnotations,
    pub(crate) mesh: MeshSettings,
    pub(crate) problems: Vec<Problem>,
}

impl NamespaceFacts {
    fn of(name: Arc<str>, metadata: ObjectMeta, selection: &NamespaceSelection) -> Box<Self> {
        Box::new(Self {
            uid: metadata.uid.clone().unwrap_or_default().into(),
            labels: CompactLabels::of_namespace(&metadata),
            is_terminating: metadata.deletion_timestamp.is_some(),
            settings: selection.select(&name, metadata).map(NamespaceSettings::of),
            name,
        })
    }
}

impl NamespaceSettings {
    fn of(metadata: ObjectMeta) -> Self {
        let mesh = MeshSettings::of_namespace(&metadata);
        let annotations = metadata.annotations.unwrap_or_default();
        Self {
            annotations: NamespaceAnnotations::of(&annotations),
            mesh,
            problems: NamespaceAnnotations::problems(&annotations),
        }
    }
}

/// A kind of the objects in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchedKind {
    Namespace,
    Workloads(WorkloadKind),
    Pods,
    Records,
    Wishes,
    Claims,
    Autoscalers,
    Budgets,
    Services,
    Ingresses,
    DestinationRules,
    Policies,
    PluginPolicies(&'static PluginPolicyKind),
    Extensions(ExtensionKind),
}

impl WatchedKind {
    /// Returns the kinds that every gateway watches.
    pub(crate) fn all(custom: &[CustomKind]) -> impl Iterator<Item = Self> {
        let workloads = kinds::all(custom).into_iter().map(Self::Workloads);
        workloads.chain([
            Self::Pods,
            Self::Records,
            Self::Wishes,
            Self::Claims,
            Self::Autoscalers,
            Self::Budgets,
            Self::Services,
        ])
    }

    /// Returns whether it is normal for a cluster to lack the kind.
    pub(crate) fn is_optional(self) -> bool {
        match self {
            Self::Workloads(kind) => kind.operator_row().is_some(),
            Self::DestinationRules | Self::PluginPolicies(_) => true,
            _ => false,
        }
    }

    /// Returns whether functions are served without this kind while its list fails with `error`.
    pub(crate) fn tolerates(self, error: &watcher::Error) -> bool {
        match self {
            Self::Autoscalers
            | Self::Budgets
            | Self::Claims
            | Self::Workloads(WorkloadKind::Custom(_)) => true,
            Self::Extensions(_) => is_denied(error) || is_unknown_kind(error),
            Self::Ingresses | Self::DestinationRules | Self::Records | Self::Wishes => {
                is_denied(error)
            }
            Self::Namespace
            | Self::Workloads(_)
            | Self::Pods
            | Self::Services
            | Self::Policies
            | Self::PluginPolicies(_) => false,
        }
    }

    /// Returns the name of the resource.
    pub(crate) fn plural(self) -> &'static str {
        match self {
            Self::Namespace => "namespaces",
            Self::Workloads(kind) => KindInfo::of(kind).plural,
            Self::Pods => "pods",
            Self::Records | Self::Wishes => "configmaps",
            Self::Claims => "persistentvolumeclaims",
            Self::Autoscalers => "horizontalpodautoscalers",
            Self::Budgets => "poddisruptionbudgets",
            Self::Services => "services",
            Self::Ingresses => "ingresses",
            Self::DestinationRules => "destinationrules",
            Self::Policies => "networkpolicies",
            Self::PluginPolicies(kind) => &kind.plural,
            Self::Extensions(kind) => kind.plural(),
        }
    }

    /// Returns an endless stream of the changes to this kind.
    pub(crate) fn watch(self, kube: &KubeOrchestrator) -> ChangeStream {
        let client = &kube.clients.background;
        let scope = &kube.namespaces.scope();

        match self {
            Self::Namespace => follow_namespaces(client, &kube.namespaces),
            Self::Workloads(kind @ WorkloadKind::Custom(_)) => {
                let read = move |object| Workload::of_object(kind, object);
                let api = dynamic_api(client, scope, &KindInfo::of(kind).api_resource());
                self.follow_api(kube, api, read, Change::Workload)
            }
            // Built-in kinds reach their readers without the cost of a `DynamicObject`.
            Self::Workloads(WorkloadKind::Deployment) => {
                self.follow(kube, Workload::of_deployment, Change::Workload)
            }
            Self::Workloads(WorkloadKind::StatefulSet) => {
                self.follow(kube, Workload::of_stateful_set, Change::Workload)
            }
            Self::Pods => {
                let read = |pod| PodFacts::of(&pod);
                self.follow(kube, read, Change::Pod)
            }
            Self::Records => self.follow(kube, NamespaceRecords::of, Change::Records),
            Self::Wishes => self.follow(kube, NamespaceWishes::of, Change::Wishes),
            Self::Claims => {
                let read = |claim| ClaimFacts::of(&claim);
                self.follow(kube, read, Change::Claim)
            }
            Self::Autoscalers => self.follow(kube, AutoscalerFacts::of, Change::Autoscaler),
            Self::Budgets => self.follow(kube, BudgetFacts::of, Change::Budget),
            Self::Ingresses => self.follow(kube, IngressFacts::of, Change::Ingress),
            Self::DestinationRules => {
                let api = dynamic_api(client, scope, &destination_rule::api_resource());
                self.follow_api(kube, api, SubsetRule::of, Change::SubsetRule)
            }
            Self::Policies => self.follow(kube, PolicyFacts::of, Change::Policy),
            Self::PluginPolicies(kind) => self.follow_plugin_policies(kube, kind),
            Self::Extensions(kind) => follow_extensions(kube, kind),
            Self::Services => self.follow(kube, ServiceFacts::of, Change::Service),
        }
    }

    fn follow_plugin_policies(
        self,
        kube: &KubeOrchestrator,
        kind: &'static PluginPolicyKind,
    ) -> ChangeStream {
        let resource = plugin_policy::api_resource(kind);
        let api = dynamic_api(
            &kube.clients.background,
            &kube.namespaces.scope(),
            &resource,
        );
        let read = move |object| PluginPolicy::of(kind, object);
        if kind.scope == ResourceScope::Namespaced {
            return self.follow_api(kube, api, read, Change::PluginPolicy);
        }

        // No tenant can write these, so they bypass the intake.
        without_tenant(into_changes(
            self.events(api.collection(), kube.policy_definitions.clone()),
            move |object| read(object).map(Box::new).map(Change::PluginPolicy),
            move |notice| Change::Notice(self, notice),
        ))
    }

    fn follow<K, Facts: 'static>(
        self,
        kube: &KubeOrchestrator,
        read: impl Fn(K) -> Option<Facts> + Clone + Send + 'static,
        change: fn(Box<Facts>) -> Change,
    ) -> ChangeStream
    where
        K: Watchable<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        let api = api::<K>(&kube.clients.background, &kube.namespaces.scope());
        self.follow_api(kube, api, read, change)
    }

    fn follow_api<K: Watchable, Facts: 'static>(
        self,
        kube: &KubeOrchestrator,
        api: Api<K>,
        read: impl Fn(K) -> Option<Facts> + Clone + Send + 'static,
        change: fn(Box<Facts>) -> Change,
    ) -> ChangeStream {
        let policy_definitions = kube.policy_definitions.clone();
        kube.intake.follow_with(
            api,
            move |objects| self.events(objects, policy_definitions.clone()),
            move |object| read(object).map(Box::new).map(change),
            move |notice| Change::Notice(self, notice),
        )
    }

    fn events<K: Watchable>(
        self,
        objects: Collection<K>,
        policy_definitions: watch::Sender<()>,
    ) -> WatchEvents<K> {
        let config = match self {
            Self::Records => config().fields(&format!("metadata.name={RECORDS}")),
            Self::Wishes => config().fields(&format!("metadata.name={WISHES}")),
            _ => config(),
        };
        let permission = if self.is_optional() || self == Self::Ingresses {
            ListPermission::Optional
        } else {
            ListPermission::Required
        };
        let needs_list: fn(&watcher::Error) -> bool = match self {
            // A watch that merely resumes would not show that the policies are current again.
            Self::Policies => is_denied_watch,
            // Only a list shows that a kind has been uninstalled.
            _ if self.is_optional() => is_failed_watch,
            _ => |_| false,
        };

        stream::repeat(objects)
            .map(move |objects| with_backoff(objects.watch(config.clone()), permission))
            .map(move |events| match self {
                Self::PluginPolicies(_) => until_defined(events, policy_definitions.subscribe()),
                _ => events,
            })
            .flat_map(move |events| until_error(events, needs_list))
            .boxed()
    }
}

/// Ends the events of a watcher whose kind is unknown, as soon as the `definitions` change. During
/// the rest of its backoff, the gateway would relay callers that the first policies reject.
fn until_defined<T: Send + 'static>(
    events: BoxStream<'static, watcher::Result<T>>,
    definitions: watch::Receiver<()>,
) -> BoxStream<'static, watcher::Result<T>> {
    let start = (events, definitions, false);
    stream::unfold(
        start,
        |(mut events, mut definitions, is_unknown)| async move {
            let event = tokio::select! {
                biased; // the end of the pause is as good as a new watcher
                event = events.next() => event?,
                Ok(()) = definitions.changed(), if is_unknown => return None,
            };
            let is_unknown = event.as_ref().is_err_and(is_unknown_kind);
            Some((event, (events, definitions, is_unknown)))
        },
    )
    .boxed()
}

/// Ends the events of a watcher [`RELIST_DELAY`] after an error that `needs_list`.
fn until_error<T: Send + 'static>(
    events: BoxStream<'static, watcher::Result<T>>,
    needs_list: fn(&watcher::Error) -> bool,
) -> BoxStream<'static, watcher::Result<T>> {
    stream::unfold(Some(events), move |remaining| async move {
        let Some(mut events) = remaining else {
            tokio::time::sleep(RELIST_DELAY).await;
            return None;
        };

        match events.next().await? {
            Err(error) if needs_list(&error) => Some((Err(error), None)),
            event => Some((event, Some(events))),
        }
    })
    .boxed()
}

fn is_failed_watch(error: &watcher::Error) -> bool {
    !matches!(error, watcher::Error::InitialListFailed(_))
}

fn is_denied_watch(error: &watcher::Error) -> bool {
    is_failed_watch(error) && is_denied(error)
}

fn is_denied(error: &watcher::Error) -> bool {
    match error {
        watcher::Error::InitialListFailed(kube::Error::Api(status))
        | watcher::Error::WatchStartFailed(kube::Error::Api(status))
        | watcher::Error::WatchFailed(kube::Error::Api(status))
        | watcher::Error::WatchError(status) => status.is_forbidden(),
        _ => false,
    }
}

/// Follows the Namespaces, which bypass the intake: no tenant can write them.
fn follow_namespaces(client: &Client, selection: &NamespaceSelection) -> ChangeStream {
    let changes = match selection.scope() {
        WatchScope::Cluster => watch_namespaces(client, selection.clone()),
        WatchScope::Namespace(_) => poll_namespace(client, selection.clone()),
    };
    without_tenant(changes)
}

/// Follows the extensions of the API server, which no tenant can write either.
fn follow_extensions(kube: &KubeOrchestrator, kind: ExtensionKind) -> ChangeStream {
    let client = &kube.clients.background;
    let api = dynamic_api(client, &WatchScope::Cluster, &kind.api_resource());
    let policy_kinds = kube.options.policy_kinds;
    let policy_definitions = kube.policy_definitions.clone();

    let read = move |object: DynamicObject| {
        if policy_kinds.iter().any(|policy| defines(&object, policy)) {
            policy_definitions.send_replace(());
        }
        Some(Change::Extension(ExtensionFacts::of(kind, object)?.into()))
    };
    let notify = move |notice| Change::Notice(WatchedKind::Extensions(kind), notice);
    without_tenant(follow(api, config(), read, notify))
}

/// Returns whether an object has the name of a kind's CustomResourceDefinition.
fn defines(object: &DynamicObject, kind: &PluginPolicyKind) -> bool {
    object.name_any().split_once('.') == Some((&kind.plural, &kind.group))
}

fn without_tenant(changes: BoxStream<'static, Change>) -> ChangeStream {
    changes
        .map(|change| TenantChange {
            namespace: None,
            change,
            is_churn: false,
        })
        .boxed()
}

fn watch_namespaces(client: &Client, selection: NamespaceSelection) -> BoxStream<'static, Change> {
    let read = move |object: Namespace| {
        let facts = NamespaceFacts::of(object.name_any().into(), object.metadata, &selection);
        Some(Change::Namespace(facts))
    };

    follow(Api::all(client.clone()), config(), read, |notice| {
        Change::Notice(WatchedKind::Namespace, notice)
    })
}

/// Reads a Namespace periodically. A Role can grant `get` on its own Namespace,
/// whereas a watch would need a ClusterRole.
fn poll_namespace(client: &Client, selection: NamespaceSelection) -> BoxStream<'static, Change> {
    let api = Api::<Namespace>::all(client.clone());

    let pauses = stream::iter([Duration::ZERO]).chain(stream::repeat(NAMESPACE_PERIOD));
    pauses
        .then(tokio::time::sleep)
        .then(move |()| read_namespace(api.clone(), selection.clone()))
        .boxed()
}

async fn read_namespace(api: Api<Namespace>, selection: NamespaceSelection) -> Change {
    let name = Arc::clone(&selection.own);
    match Box::pin(api.get_opt(&name)).await {
        Ok(object) => {
            let metadata = object.unwrap_or_default().metadata;
            Change::Namespace(NamespaceFacts::of(name, metadata, &selection))
        }
        Err(error) => Change::NamespaceUnreadable(Box::new(RequestError::Failed(error))),
    }
}

/// A change of the Events that explain failed starts.
pub(crate) enum StartEventChange {
    Applied(StartEvent),
    Notice(WatchNotice),
}

impl Charged for StartEventChange {
    const MUST_BE_READABLE: bool = false;

    fn purpose(&self) -> FactPurpose {
        FactPurpose::Evaluation
    }

    /// The index keeps a fixed number of Events, so only the intake's own entry counts.
    fn bytes(&self) -> usize {
        0
    }

    fn is_tolerable_failure(&self) -> bool {
        matches!(self, Self::Notice(WatchNotice::Failed(_)))
    }
}

/// Watches the Events that explain failed starts. `Pulling` is the first sign that a pod's volumes
/// and sandbox work, and supersedes warnings about them.
pub(crate) fn start_events(kube: &KubeOrchestrator) -> BoxStream<'static, StartEventChange> {
    // Field selectors have no "or", so each reason of a `Normal` Event needs a watch.
    let selectors = [
        "type=Warning",
        "reason=Pulling",
        "reason=Nominated",
        "reason=TriggeredScaleUp",
    ];
    let watches = selectors.map(|selector| {
        kube.intake.follow(
            api(&kube.clients.background, &kube.namespaces.scope()),
            config().fields(selector),
            |event: ClusterEvent| StartEvent::of(event).map(StartEventChange::Applied),
            StartEventChange::Notice,
        )
    });
    stream::select_all(watches).boxed()
}

#[cfg(test)]
mod tests {
    use kube::client::Body;
    use serde_json::json;
    use slimfaas_config::policy_kinds;
    use slimfaas_config::url_template::UrlTemplates;
    use slimfaas_kube_objects::client::ApiClients;
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_registry::Registry;

    use super::*;
    use crate::state::KubeOptions;

    #[test]
    fn twenty_thousand_pods_with_their_workloads_fit_the_share_of_one_namespace() {
        let labels =
            json!({"app.kubernetes.io/name": "checkout", "app.kubernetes.io/instance": "shop"});
        let metadata = json!({
            "namespace": "production", "name": "checkout-5d8f7c9b64-x2k4q", "labels": labels,
            "uid": "3f2b8c1e-7a4d-4e9b-b6c5-0d1e2f3a4b5c",
        });
        let container = json!({
            "name": "checkout", "image": "registry.example.com/shop/checkout:1.2.3",
            "ports": [{"name": "http", "containerPort": 8080}],
            "readinessProbe": {"httpGet": {"path": "/ready", "port": 8080}},
        });
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "node-123", "containers": [container]}});
        let service =
            json!({"metadata": metadata, "spec": {"selector": labels, "ports": [{"port": 80}]}});
        let deployment = json!({"metadata": metadata, "spec": {"selector": {}, "template": pod}});
        let mut function = deployment.clone();
        function["spec"]["template"]["metadata"]["annotations"] =
            json!({"SlimFaas/Function": "true", "SlimFaas/ReplicasMin": "0"});

        let workload =
            |object| Change::Workload(Workload::of_deployment(decoded(object)).unwrap().into());
        let objects = [
            (
                20_000,
                Change::Pod(PodFacts::of(&decoded(&pod)).unwrap().into()),
            ),
            (
                4800,
                Change::Service(ServiceFacts::of(decoded(&service)).unwrap().into()),
            ),
            (6000, workload(&deployment)),
            (1800, workload(&function)),
        ];
        let bytes = objects.map(|(count, change)| count * change.bytes());

        // Of 96 MiB, the intake's own entries take 8.
        assert!(bytes.iter().sum::<usize>() < 80 << 20, "{bytes:?}");
    }

    #[test]
    fn each_host_is_charged_with_its_entry_in_the_index() {
        const HOSTS: usize = 100;
        // A key and a vector, in a node of a B-tree that may be half empty.
        const ENTRY_BYTES: usize = 2 * size_of::<([Arc<str>; 3], Vec<Uid>)>();

        let addresses: Vec<_> = (0..HOSTS).map(|number| format!("::{number}")).collect();
        let rules: Vec<_> = (0..HOSTS)
            .map(|number| json!({"host": format!("h{number}")}))
            .collect();
        let object = json!({
            "metadata": {"uid": "1", "namespace": "shop", "name": "web"},
            "spec": {
                "selector": {"app": "web"}, "externalIPs": addresses,
                "defaultBackend": {"service": {"name": "web"}}, "rules": rules,
            },
        });
        let service = ServiceFacts::of(decoded(&object)).unwrap();
        let ingress = IngressFacts::of(decoded(&object)).unwrap();

        for (facts_bytes, change) in [
            (bounds::weight(&service), Change::Service(service.into())),
            (bounds::weight(&ingress), Change::Ingress(ingress.into())),
        ] {
            assert!(change.bytes() >= facts_bytes + HOSTS * ENTRY_BYTES);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_denied_watch_ends_its_watcher() {
        for (code, reason, expected) in [(403, "Forbidden", 2), (500, "InternalError", 3)] {
            let status = json!({"code": code, "reason": reason});
            let error = watcher::Error::WatchError(Box::new(decoded(&status)));
            let events = stream::iter([Ok(()), Err(error), Ok(())]).boxed();

            assert_eq!(until_error(events, is_denied_watch).count().await, expected);
        }
    }

    /// Returns an API server without objects, which knows the kind of policies if `is_installed`.
    fn api_server(is_installed: watch::Receiver<bool>) -> Client {
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let mut is_installed = is_installed.clone();
            async move {
                let uri = request.uri().to_string();
                if uri.contains("watch=true") {
                    std::future::pending::<()>().await;
                }

                let (code, body) = if uri.contains("customresourcedefinitions") {
                    is_installed.wait_for(|is_set| *is_set).await.unwrap();
                    let definition = json!({"metadata": {"name": "rules.plugin.io", "uid": "u"}});
                    let metadata = json!({"resourceVersion": "1"});
                    (200, json!({"metadata": metadata, "items": [definition]}))
                } else if *is_installed.borrow() {
                    (
                        200,
                        json!({"metadata": {"resourceVersion": "1"}, "items": []}),
                    )
                } else {
                    (
                        404,
                        json!({"status": "Failure", "code": 404, "reason": "NotFound"}),
                    )
                };
                let body = Body::from(body.to_string().into_bytes());
                http::Response::builder().status(code).body(body)
            }
        });
        Client::new(server, "shop")
    }

    #[tokio::test(start_paused = true)]
    async fn the_policies_of_a_plugin_are_listed_as_soon_as_their_kind_is_installed() {
        let kinds = policy_kinds::parse("plugin.io/v1/Rule/rules/Namespaced").unwrap();
        let kinds = &*kinds.leak();
        let options = KubeOptions {
            namespace: "shop".to_owned(),
            namespace_label: None,
            namespace_policy: None,
            workload_kinds: Vec::new(),
            policy_kinds: kinds,
            connect: crate::connect_by_tcp,
            templates: UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).unwrap(),
            pod_name: "slimfaas-0".to_owned(),
            peer_port: 1,
            service_ports: None,
            release_percent: 0,
            configured_jobs: Vec::new(),
            memory_limit: None,
        };
        let is_installed = watch::Sender::new(false);
        let clients = ApiClients::of_client(&api_server(is_installed.subscribe()));
        let kube = KubeOrchestrator::new(clients, options, Registry::new("shop"));

        // The backoff grows to its maximum.
        let mut policies = WatchedKind::PluginPolicies(&kinds[0]).watch(&kube);
        for _ in 0..10 {
            let change = policies.next().await.unwrap().change;
            assert!(matches!(change, Change::Notice(_, WatchNotice::Failed(_))));
        }

        is_installed.send_replace(true);
        let mut definitions = WatchedKind::Extensions(ExtensionKind::CustomResource).watch(&kube);
        definitions.next().await.unwrap();

        let next = tokio::time::timeout(Duration::from_secs(1), policies.next()).await;
        let change = next.unwrap().unwrap().change;
        assert!(matches!(change, Change::Notice(_, WatchNotice::Listed)));
    }
}
