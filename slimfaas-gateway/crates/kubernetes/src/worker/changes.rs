//! The watches that feed the index, as streams of changes.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Event as ClusterEvent, Namespace};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::DynamicObject;
use kube::runtime::watcher;
use kube::{Client, ResourceExt};
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::autoscalers::AutoscalerFacts;
use slimfaas_kube_objects::budgets::BudgetFacts;
use slimfaas_kube_objects::client::RequestError;
use slimfaas_kube_objects::destination_rule::{self, SubsetRule};
use slimfaas_kube_objects::failure::StartEvent;
use slimfaas_kube_objects::ingress::IngressFacts;
use slimfaas_kube_objects::kinds;
use slimfaas_kube_objects::kinds::KindInfo;
use slimfaas_kube_objects::mesh::MeshSettings;
use slimfaas_kube_objects::namespaces::{NamespaceSelection, WatchScope, effective_labels};
use slimfaas_kube_objects::network_policy::PolicyFacts;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::watches::backoff::{ListPermission, with_backoff};
use slimfaas_kube_objects::watches::{
    WatchNotice, Watchable, api, config, dynamic_api, follow, into_changes, workload_api,
};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::claims::SharedClaim;
use slimfaas_kube_objects::workload::record::{NamespaceRecords, RECORDS};
use slimfaas_model::function::{CustomKind, WorkloadKind};
use slimfaas_model::problem::Problem;

/// Minimum interval between reads of a Namespace.
const NAMESPACE_PERIOD: Duration = Duration::from_secs(3);

/// Minimum interval between reads of any Namespaces, on average.
const NAMESPACE_READ_SPACING: Duration = Duration::from_millis(100);

/// Delay between a failed watch and the next list. A starting API server denies requests briefly.
const RELIST_DELAY: Duration = Duration::from_secs(5);

/// A change of the objects in the index, or of one of their watches.
pub(crate) enum Change {
    Namespace(Box<NamespaceFacts>),
    /// A Namespace that is polled could not be read.
    NamespaceUnreadable(Arc<str>, Box<RequestError>),
    Workload(Box<Workload>),
    Pod(Box<PodFacts>),
    Records(NamespaceRecords),
    Claim(Box<SharedClaim>),
    Autoscaler(Box<AutoscalerFacts>),
    Budget(Box<BudgetFacts>),
    Service(Box<ServiceFacts>),
    Ingress(Box<IngressFacts>),
    SubsetRule(Box<SubsetRule>),
    Policy(Box<PolicyFacts>),
    Notice(WatchedKind, WatchNotice),
}

/// A Namespace that the gateway's options select, by its name or its label.
pub(crate) struct NamespaceFacts {
    pub(crate) name: Arc<str>,
    pub(crate) uid: Uid,
    pub(crate) annotations: NamespaceAnnotations,
    pub(crate) mesh: MeshSettings,
    pub(crate) problems: Vec<Problem>,
}

impl NamespaceFacts {
    fn of(name: Arc<str>, object: &Namespace) -> Box<Self> {
        Box::new(Self {
            name,
            uid: object.uid().unwrap_or_default().into(),
            annotations: NamespaceAnnotations::of(object.annotations()),
            mesh: MeshSettings::of_namespace(&object.metadata),
            problems: NamespaceAnnotations::problems(object.annotations()),
        })
    }
}

/// A kind of the objects in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchedKind {
    Namespace,
    Workloads(WorkloadKind),
    Pods,
    Records,
    Claims,
    Autoscalers,
    Budgets,
    Services,
    Ingresses,
    DestinationRules,
    Policies,
}

impl WatchedKind {
    /// Returns the kinds that every gateway watches.
    pub(crate) fn all(custom: &[CustomKind]) -> impl Iterator<Item = Self> {
        let workloads = kinds::all(custom).into_iter().map(Self::Workloads);
        workloads.chain([
            Self::Pods,
            Self::Records,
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
            _ => self == Self::DestinationRules,
        }
    }

    /// Returns the name of the resource.
    pub(crate) fn plural(self) -> &'static str {
        match self {
            Self::Namespace => "namespaces",
            Self::Workloads(kind) => KindInfo::of(kind).plural,
            Self::Pods => "pods",
            Self::Records => "configmaps",
            Self::Claims => "persistentvolumeclaims",
            Self::Autoscalers => "horizontalpodautoscalers",
            Self::Budgets => "poddisruptionbudgets",
            Self::Services => "services",
            Self::Ingresses => "ingresses",
            Self::DestinationRules => "destinationrules",
            Self::Policies => "networkpolicies",
        }
    }

    /// Returns an endless stream of the changes to this kind in a scope.
    pub(crate) fn watch(
        self,
        client: &Client,
        scope: &WatchScope,
        selection: &NamespaceSelection,
    ) -> BoxStream<'static, Change> {
        match self {
            Self::Namespace => match scope {
                WatchScope::Cluster => watch_namespaces(client, selection.clone()),
                WatchScope::Namespace(name) => poll_namespace(client, name, selection.names.len()),
            },
            Self::Workloads(kind) if self.is_optional() => {
                watch_optional(self, workload_api(client, scope, kind), move |object| {
                    read_workload(kind, object)
                })
            }
            Self::Workloads(kind @ WorkloadKind::Custom(_)) => follow(
                workload_api(client, scope, kind),
                config(),
                move |object| read_workload(kind, object),
                move |notice| Change::Notice(self, notice),
            ),
            // Built-in kinds reach their readers without the cost of a `DynamicObject`.
            Self::Workloads(WorkloadKind::Deployment) => {
                self.watch_as(client, scope, Workload::of_deployment, Change::Workload)
            }
            Self::Workloads(WorkloadKind::StatefulSet) => {
                self.watch_as(client, scope, Workload::of_stateful_set, Change::Workload)
            }
            Self::Pods => self.watch_as(client, scope, |pod| PodFacts::of(&pod), Change::Pod),
            Self::Records => follow(
                api(client, scope),
                config().fields(&format!("metadata.name={RECORDS}")),
                |object| NamespaceRecords::of(object).map(Change::Records),
                move |notice| Change::Notice(self, notice),
            ),
            Self::Claims => self.watch_as(
                client,
                scope,
                |claim| SharedClaim::of(&claim),
                Change::Claim,
            ),
            Self::Autoscalers => {
                self.watch_as(client, scope, AutoscalerFacts::of, Change::Autoscaler)
            }
            Self::Budgets => self.watch_as(client, scope, BudgetFacts::of, Change::Budget),
            Self::Ingresses => self.watch_as(client, scope, IngressFacts::of, Change::Ingress),
            Self::DestinationRules => watch_destination_rules(client, scope),
            Self::Policies => watch_policies(client, scope),
            Self::Services => self.watch_as(client, scope, ServiceFacts::of, Change::Service),
        }
    }

    fn watch_as<K, Facts: 'static>(
        self,
        client: &Client,
        scope: &WatchScope,
        read: fn(K) -> Option<Facts>,
        change: fn(Box<Facts>) -> Change,
    ) -> BoxStream<'static, Change>
    where
        K: Watchable<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        let permission = if self == Self::Ingresses {
            ListPermission::Optional
        } else {
            ListPermission::Required
        };

        into_changes(
            with_backoff(api(client, scope).watch(config()), permission),
            move |object| read(object).map(Box::new).map(change),
            move |notice| Change::Notice(self, notice),
        )
    }
}

/// Watches NetworkPolicies, and lists them again after a denied watch. A watch that merely resumes
/// reports nothing, so it would not show that the policies are current again.
fn watch_policies(client: &Client, scope: &WatchScope) -> BoxStream<'static, Change> {
    let events = stream::repeat(api::<NetworkPolicy>(client, scope))
        .map(|api| with_backoff(api.watch(config()), ListPermission::Required))
        .flat_map(|events| until_error(events, is_denied_watch))
        .boxed();

    into_changes(
        events,
        |object| PolicyFacts::of(object).map(Box::new).map(Change::Policy),
        |notice| Change::Notice(WatchedKind::Policies, notice),
    )
}

/// Watches a kind that may be installed or removed at any time. It is listed again after a failed
/// watch, since only a list shows that a kind does not exist.
fn watch_optional(
    kind: WatchedKind,
    api: Api<DynamicObject>,
    read: impl Fn(DynamicObject) -> Option<Change> + Send + 'static,
) -> BoxStream<'static, Change> {
    let events = stream::repeat(api)
        .map(|api| with_backoff(api.watch(config()), ListPermission::Optional))
        .flat_map(|events| until_error(events, is_failed_watch))
        .boxed();

    into_changes(events, read, move |notice| Change::Notice(kind, notice))
}

fn watch_destination_rules(client: &Client, scope: &WatchScope) -> BoxStream<'static, Change> {
    let api = dynamic_api(client, scope, &destination_rule::api_resource());
    watch_optional(WatchedKind::DestinationRules, api, |object| {
        SubsetRule::of(object).map(Box::new).map(Change::SubsetRule)
    })
}

fn read_workload(kind: WorkloadKind, object: DynamicObject) -> Option<Change> {
    Workload::of_object(kind, object)
        .map(Box::new)
        .map(Change::Workload)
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
    match error {
        watcher::Error::WatchStartFailed(kube::Error::Api(status))
        | watcher::Error::WatchFailed(kube::Error::Api(status))
        | watcher::Error::WatchError(status) => status.is_forbidden(),
        _ => false,
    }
}

/// Watches the selected Namespaces. One that loses its label is reported as gone.
fn watch_namespaces(client: &Client, selection: NamespaceSelection) -> BoxStream<'static, Change> {
    let read = move |object: Namespace| {
        let name = object.name_any();
        if !selection.includes(&name, &effective_labels(&object.metadata)) {
            return None;
        }
        Some(Change::Namespace(NamespaceFacts::of(name.into(), &object)))
    };

    follow(Api::all(client.clone()), config(), read, |notice| {
        Change::Notice(WatchedKind::Namespace, notice)
    })
}

/// Reads one of `count` Namespaces periodically. A Role can grant `get` on its own Namespace,
/// whereas a watch would need a ClusterRole.
fn poll_namespace(client: &Client, name: &Arc<str>, count: usize) -> BoxStream<'static, Change> {
    let api = Api::<Namespace>::all(client.clone());
    let name = Arc::clone(name);
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let period = NAMESPACE_PERIOD.max(NAMESPACE_READ_SPACING * count);

    let pauses = stream::iter([Duration::ZERO]).chain(stream::repeat(period));
    pauses
        .then(tokio::time::sleep)
        .then(move |()| read_namespace(api.clone(), Arc::clone(&name)))
        .boxed()
}

async fn read_namespace(api: Api<Namespace>, name: Arc<str>) -> Change {
    match Box::pin(api.get_opt(&name)).await {
        Ok(object) => Change::Namespace(NamespaceFacts::of(name, &object.unwrap_or_default())),
        Err(error) => Change::NamespaceUnreadable(name, Box::new(RequestError::Failed(error))),
    }
}

/// A change of the Events that explain failed starts.
pub(crate) enum StartEventChange {
    Applied(StartEvent),
    Notice(WatchNotice),
}

/// Watches the Events that explain failed starts, in the namespaces that `is_wanted`. `Pulling` is
/// the first sign that a pod's volumes and sandbox work, and supersedes warnings about them.
pub(crate) fn start_events(
    client: &Client,
    scope: &WatchScope,
    is_wanted: impl Fn(&str) -> bool + Clone + Send + 'static,
) -> BoxStream<'static, StartEventChange> {
    let read = move |event: ClusterEvent| {
        if !is_wanted(event.metadata.namespace.as_deref()?) {
            return None;
        }
        StartEvent::of(event).map(StartEventChange::Applied)
    };

    let watches = ["type=Warning", "reason=Pulling"].map(|selector| {
        follow(
            api(client, scope),
            config().fields(selector),
            read.clone(),
            StartEventChange::Notice,
        )
    });
    stream::select_all(watches).boxed()
}

#[cfg(test)]
mod tests {
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_denied_watch_ends_its_watcher() {
        for (code, reason, expected) in [(403, "Forbidden", 2), (500, "InternalError", 3)] {
            let status = serde_json::json!({"code": code, "reason": reason});
            let error = watcher::Error::WatchError(Box::new(decoded(&status)));
            let events = stream::iter([Ok(()), Err(error), Ok(())]).boxed();

            assert_eq!(until_error(events, is_denied_watch).count().await, expected);
        }
    }
}
