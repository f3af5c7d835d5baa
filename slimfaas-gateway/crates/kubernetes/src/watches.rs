//! The watches of one scope as a stream of changes: lists once, then watches, with bookmarks and
//! backoff.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Event as ClusterEvent, Namespace};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{Api, DynamicObject};
use kube::runtime::watcher::{self, Event};
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_model::function::{CustomKind, WorkloadKind};
use slimfaas_model::problem::Problem;

use crate::autoscalers::AutoscalerFacts;
use crate::client::RequestError;
use crate::failure::StartEvent;
use crate::index::budgets::BudgetFacts;
use crate::ingress::IngressFacts;
use crate::kinds::{self, KindInfo};
use crate::namespaces::{NamespaceSelection, WatchScope};
use crate::network_policy::PolicyFacts;
use crate::object::Uid;
use crate::pod::PodFacts;
use crate::services::ServiceFacts;
use crate::watch_backoff::{ListPermission, with_backoff};
use crate::workload::Workload;

/// Objects per page of a list; bounds the memory of a list whose objects have 256 KiB of
/// annotations each.
pub(crate) const PAGE_SIZE: u32 = 32;

/// Minimum interval between reads of a Namespace.
const NAMESPACE_PERIOD: Duration = Duration::from_secs(3);

/// Minimum interval between reads of any Namespaces, on average.
const NAMESPACE_READ_SPACING: Duration = Duration::from_millis(100);

/// Delay between a denied watch and the next list. A starting API server denies requests briefly.
const RELIST_DELAY: Duration = Duration::from_secs(5);

/// A Kubernetes object that can be watched.
pub(crate) trait Watchable:
    Resource + Clone + DeserializeOwned + Debug + Send + 'static
{
}

impl<K: Resource + Clone + DeserializeOwned + Debug + Send + 'static> Watchable for K {}

/// A change of the objects in the index, or of one of their watches.
pub(crate) enum Change {
    Namespace(Box<NamespaceFacts>),
    /// A Namespace that is polled could not be read.
    NamespaceUnreadable(Arc<str>, Box<RequestError>),
    Workload(Box<Workload>),
    Pod(Box<PodFacts>),
    Autoscaler(Box<AutoscalerFacts>),
    Budget(Box<BudgetFacts>),
    Service(Box<ServiceFacts>),
    Ingress(Box<IngressFacts>),
    Policy(Box<PolicyFacts>),
    Notice(WatchedKind, WatchNotice),
}

/// A Namespace that the gateway's options select, by its name or its label.
pub(crate) struct NamespaceFacts {
    pub(crate) name: Arc<str>,
    pub(crate) uid: Uid,
    pub(crate) annotations: NamespaceAnnotations,
    pub(crate) problems: Vec<Problem>,
}

impl NamespaceFacts {
    fn of(name: Arc<str>, object: &Namespace) -> Box<Self> {
        Box::new(Self {
            name,
            uid: object.uid().unwrap_or_default().into(),
            annotations: NamespaceAnnotations::of(object.annotations()),
            problems: NamespaceAnnotations::problems(object.annotations()),
        })
    }
}

/// A watch event that carries no object.
pub(crate) enum WatchNotice {
    Gone(Uid),
    /// The list is complete.
    Listed,
    /// The watch is retried.
    Failed(watcher::Error),
}

/// A kind of the objects in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchedKind {
    Namespace,
    Workloads(WorkloadKind),
    Pods,
    Autoscalers,
    Budgets,
    Services,
    Ingresses,
    Policies,
}

impl WatchedKind {
    /// Returns the kinds that every gateway watches.
    pub(crate) fn all(custom: &[CustomKind]) -> impl Iterator<Item = Self> {
        let workloads = kinds::all(custom).into_iter().map(Self::Workloads);
        workloads.chain([Self::Pods, Self::Autoscalers, Self::Budgets, Self::Services])
    }

    /// Returns the name of the resource.
    pub(crate) fn plural(self) -> &'static str {
        match self {
            Self::Namespace => "namespaces",
            Self::Workloads(kind) => KindInfo::of(kind).plural,
            Self::Pods => "pods",
            Self::Autoscalers => "horizontalpodautoscalers",
            Self::Budgets => "poddisruptionbudgets",
            Self::Services => "services",
            Self::Ingresses => "ingresses",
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
            Self::Workloads(kind @ WorkloadKind::Custom(_)) => follow(
                workload_api(client, scope, kind),
                config(),
                move |object| {
                    Workload::of_custom(kind, object)
                        .map(Box::new)
                        .map(Change::Workload)
                },
                move |notice| Change::Notice(self, notice),
            ),
            Self::Workloads(WorkloadKind::Deployment) => {
                self.watch_as(client, scope, Workload::of_deployment, Change::Workload)
            }
            Self::Workloads(WorkloadKind::StatefulSet) => {
                self.watch_as(client, scope, Workload::of_stateful_set, Change::Workload)
            }
            Self::Pods => self.watch_as(client, scope, |pod| PodFacts::of(&pod), Change::Pod),
            Self::Autoscalers => {
                self.watch_as(client, scope, AutoscalerFacts::of, Change::Autoscaler)
            }
            Self::Budgets => self.watch_as(client, scope, BudgetFacts::of, Change::Budget),
            Self::Ingresses => self.watch_as(client, scope, IngressFacts::of, Change::Ingress),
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
            with_backoff(watcher::watcher(api(client, scope), config()), permission),
            move |object| read(object).map(Box::new).map(change),
            move |notice| Change::Notice(self, notice),
        )
    }
}

/// Watches NetworkPolicies, and lists them again after a denied watch. A watch that merely resumes
/// reports nothing, so it would not show that the policies are current again.
fn watch_policies(client: &Client, scope: &WatchScope) -> BoxStream<'static, Change> {
    let events = stream::repeat(api::<NetworkPolicy>(client, scope))
        .map(|api| with_backoff(watcher::watcher(api, config()), ListPermission::Required))
        .flat_map(until_denied);

    into_changes(
        events,
        |object| PolicyFacts::of(object).map(Box::new).map(Change::Policy),
        |notice| Change::Notice(WatchedKind::Policies, notice),
    )
}

/// Ends the events of a watcher [`RELIST_DELAY`] after a denied watch.
fn until_denied<T: Send + 'static>(
    events: BoxStream<'static, watcher::Result<T>>,
) -> BoxStream<'static, watcher::Result<T>> {
    stream::unfold(Some(events), |remaining| async move {
        let Some(mut events) = remaining else {
            tokio::time::sleep(RELIST_DELAY).await;
            return None;
        };

        match events.next().await? {
            Err(error) if is_denied_watch(&error) => Some((Err(error), None)),
            event => Some((event, Some(events))),
        }
    })
    .boxed()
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
        if !selection.includes(&name, object.labels()) {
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

pub(crate) fn config() -> watcher::Config {
    watcher::Config::default().page_size(PAGE_SIZE)
}

/// Returns the API of a kind within a scope.
pub(crate) fn api<K>(client: &Client, scope: &WatchScope) -> Api<K>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
{
    match scope {
        WatchScope::Cluster => Api::all(client.clone()),
        WatchScope::Namespace(name) => Api::namespaced(client.clone(), name),
    }
}

/// Returns the API of a kind of workloads within a scope.
pub(crate) fn workload_api(
    client: &Client,
    scope: &WatchScope,
    kind: WorkloadKind,
) -> Api<DynamicObject> {
    let resource = KindInfo::of(kind).api_resource();
    match scope {
        WatchScope::Cluster => Api::all_with(client.clone(), &resource),
        WatchScope::Namespace(name) => Api::namespaced_with(client.clone(), name, &resource),
    }
}

/// Watches objects as a stream of changes. An object is reported as gone if it is deleted, is
/// missing from a relist, or `read` no longer accepts it.
pub(crate) fn follow<K: Watchable, C: Send + 'static>(
    api: Api<K>,
    config: watcher::Config,
    read: impl Fn(K) -> Option<C> + Send + 'static,
    notify: impl Fn(WatchNotice) -> C + Send + 'static,
) -> BoxStream<'static, C> {
    let events = with_backoff(watcher::watcher(api, config), ListPermission::Required);
    into_changes(events, read, notify)
}

pub(crate) fn into_changes<K: Watchable, C: Send + 'static>(
    events: impl Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
    read: impl Fn(K) -> Option<C> + Send + 'static,
    notify: impl Fn(WatchNotice) -> C + Send + 'static,
) -> BoxStream<'static, C> {
    let mut known = KnownObjects::default();
    events
        .flat_map(move |event| stream::iter(known.apply(event, &read, &notify)))
        .boxed()
}

/// The UIDs of the existing objects, tracked across relists.
#[derive(Default)]
struct KnownObjects {
    present: BTreeSet<Uid>,
    /// UIDs not yet seen in the current relist.
    unseen: BTreeSet<Uid>,
}

impl KnownObjects {
    /// Records a watch event, and converts it to the caller's type of change. `read` converts an
    /// object, or returns `None` if it is irrelevant; `wrap_notice` converts everything else.
    fn apply<K: Resource, C>(
        &mut self,
        event: watcher::Result<Event<K>>,
        read: impl Fn(K) -> Option<C>,
        wrap_notice: impl Fn(WatchNotice) -> C,
    ) -> Vec<C> {
        match event {
            Ok(Event::Init) => {
                self.begin_relist();
                Vec::new()
            }
            Ok(Event::InitApply(object) | Event::Apply(object)) => {
                Vec::from_iter(self.apply_object(object, read, wrap_notice))
            }
            Ok(Event::Delete(object)) => {
                let Some(uid) = object.uid() else {
                    return Vec::new();
                };
                let notice = self.report_gone(&uid);
                Vec::from_iter(notice.map(wrap_notice))
            }
            Ok(Event::InitDone) => {
                // Objects that are missing from a relist were deleted while the watch was down.
                let deletions = self.finish_relist().into_iter().map(WatchNotice::Gone);
                let notices = deletions.chain([WatchNotice::Listed]);
                notices.map(wrap_notice).collect()
            }
            Err(error) => vec![wrap_notice(WatchNotice::Failed(error))],
        }
    }

    /// Records a new or updated object, and returns the change to report, if any.
    fn apply_object<K: Resource, C>(
        &mut self,
        object: K,
        read: impl Fn(K) -> Option<C>,
        wrap_notice: impl Fn(WatchNotice) -> C,
    ) -> Option<C> {
        let uid = object.uid()?;
        match read(object) {
            Some(change) => {
                self.insert(uid.into());
                Some(change)
            }
            // The object still exists, but is no longer relevant.
            None => self.report_gone(&uid).map(wrap_notice),
        }
    }

    /// Removes an object, and returns a notice if it had been reported as present.
    fn report_gone(&mut self, uid: &str) -> Option<WatchNotice> {
        self.remove(uid).map(WatchNotice::Gone)
    }

    fn begin_relist(&mut self) {
        self.unseen = self.present.clone();
    }

    fn insert(&mut self, uid: Uid) {
        self.unseen.remove(&uid);
        self.present.insert(uid);
    }

    fn remove(&mut self, uid: &str) -> Option<Uid> {
        self.unseen.remove(uid);
        self.present.take(uid)
    }

    /// Ends a relist, and returns the objects that it lacks.
    fn finish_relist(&mut self) -> Vec<Uid> {
        let gone = std::mem::take(&mut self.unseen);
        self.present.retain(|uid| !gone.contains(uid));
        gone.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uid(text: &str) -> Uid {
        text.into()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_denied_watch_ends_its_watcher() {
        for (code, reason, expected) in [(403, "Forbidden", 2), (500, "InternalError", 3)] {
            let status = serde_json::json!({"code": code, "reason": reason});
            let error = watcher::Error::WatchError(serde_json::from_value(status).unwrap());
            let events = stream::iter([Ok(()), Err(error), Ok(())]).boxed();

            assert_eq!(until_denied(events).count().await, expected);
        }
    }

    #[test]
    fn relist_detects_deleted_objects() {
        let mut known = KnownObjects::default();
        known.begin_relist();
        for name in ["a", "b", "c"] {
            known.insert(uid(name));
        }
        assert!(known.finish_relist().is_empty());

        assert_eq!(known.remove("b"), Some(uid("b")));
        assert_eq!(known.remove("b"), None);

        known.begin_relist();
        known.insert(uid("a"));
        known.insert(uid("d"));
        assert_eq!(known.finish_relist(), [uid("c")]);

        known.begin_relist();
        assert_eq!(known.finish_relist(), [uid("a"), uid("d")]);
    }
}
