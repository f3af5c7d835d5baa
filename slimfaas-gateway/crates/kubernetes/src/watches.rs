//! The watches of one namespace as a stream of changes: lists once, then watches, with bookmarks
//! and backoff.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::pin::Pin;

use futures::stream::{self, Stream, StreamExt};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::Api;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch};
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;

use crate::Uid;
use crate::autoscalers::AutoscalerFacts;
use crate::failure::StartEvent;
use crate::pod::PodFacts;
use crate::services::ServiceFacts;
use crate::workload::Workload;

/// Objects per page of a list; bounds the memory of a list whose objects have 256 KiB of
/// annotations each.
const PAGE_SIZE: u32 = 32;

/// Seconds until the server ends a watch, which is then resumed. A connection that died silently is
/// noticed after this time, so it is shorter than the usual 290.
const WATCH_SECONDS: u32 = 90;

/// A change of the cluster, or of a watch.
pub(crate) enum Change {
    Workload(Box<Workload>),
    WorkloadGone(Uid),
    Pod(Box<PodFacts>),
    PodGone(Uid),
    Autoscaler(Box<AutoscalerFacts>),
    AutoscalerGone(Uid),
    Service(Box<ServiceFacts>),
    ServiceGone(Uid),
    /// The first list of one kind is complete.
    Listed(Kind),
    /// The watch of one kind failed; it is retried.
    Failed(Kind, watcher::Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Deployments,
    StatefulSets,
    Pods,
    Autoscalers,
    Services,
}

impl Kind {
    pub(crate) const ALL: [Self; 5] = [
        Self::Deployments,
        Self::StatefulSets,
        Self::Pods,
        Self::Autoscalers,
        Self::Services,
    ];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Deployments => "deployments",
            Self::StatefulSets => "statefulsets",
            Self::Pods => "pods",
            Self::Autoscalers => "horizontalpodautoscalers",
            Self::Services => "services",
        }
    }
}

pub(crate) type Changes = Pin<Box<dyn Stream<Item = Change> + Send>>;

/// Returns an endless stream of the changes in a namespace.
pub(crate) fn of_namespace(client: &Client, namespace: &str) -> Changes {
    let deployments = follow(
        watch(
            Api::<Deployment>::namespaced(client.clone(), namespace),
            config(),
        ),
        Kind::Deployments,
        |object| {
            Workload::of_deployment(object).map(|workload| Change::Workload(Box::new(workload)))
        },
        Change::WorkloadGone,
    );
    let stateful_sets = follow(
        watch(
            Api::<StatefulSet>::namespaced(client.clone(), namespace),
            config(),
        ),
        Kind::StatefulSets,
        |object| {
            Workload::of_stateful_set(object).map(|workload| Change::Workload(Box::new(workload)))
        },
        Change::WorkloadGone,
    );
    let pods = follow(
        watch(Api::<Pod>::namespaced(client.clone(), namespace), config()),
        Kind::Pods,
        |object| PodFacts::of(&object).map(|facts| Change::Pod(Box::new(facts))),
        Change::PodGone,
    );
    let autoscalers = follow(
        watch(
            Api::<HorizontalPodAutoscaler>::namespaced(client.clone(), namespace),
            config(),
        ),
        Kind::Autoscalers,
        |object| AutoscalerFacts::of(object).map(|facts| Change::Autoscaler(Box::new(facts))),
        Change::AutoscalerGone,
    );
    let services = follow(
        watch(
            Api::<Service>::namespaced(client.clone(), namespace),
            config(),
        ),
        Kind::Services,
        |object| ServiceFacts::of(object).map(|facts| Change::Service(Box::new(facts))),
        Change::ServiceGone,
    );
    stream::select_all([deployments, stateful_sets, pods, autoscalers, services]).boxed()
}

/// Watches the Events of a namespace that explain failed starts. `Pulling` is the first sign that a
/// pod's volumes and sandbox work, and supersedes warnings about them.
pub(crate) fn start_events(
    client: &Client,
    namespace: &str,
) -> stream::BoxStream<'static, Result<StartEvent, WatchNotice>> {
    let select = |fields: &str| {
        let events = watch(
            Api::namespaced(client.clone(), namespace),
            config().fields(fields),
        );
        into_changes(events, |event| StartEvent::of(event).map(Ok), Err)
    };
    stream::select(select("type=Warning"), select("reason=Pulling")).boxed()
}

pub(crate) fn config() -> watcher::Config {
    watcher::Config::default()
        .page_size(PAGE_SIZE)
        .timeout(WATCH_SECONDS)
}

/// A watch event that carries no object.
pub(crate) enum WatchNotice {
    Gone(Uid),
    /// The list is complete.
    Listed,
    /// The watch is retried.
    Failed(watcher::Error),
}

fn follow<K>(
    events: impl Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
    kind: Kind,
    read: fn(K) -> Option<Change>,
    gone: fn(Uid) -> Change,
) -> Changes
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    into_changes(events, read, move |notice| match notice {
        WatchNotice::Gone(uid) => gone(uid),
        WatchNotice::Listed => Change::Listed(kind),
        WatchNotice::Failed(error) => Change::Failed(kind, error),
    })
}

/// Converts a watch to a stream of changes. Objects that are missing from a relist are reported as
/// gone.
pub(crate) fn into_changes<K, C>(
    events: impl Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
    read: impl Fn(K) -> Option<C> + Send + 'static,
    other: impl Fn(WatchNotice) -> C + Send + 'static,
) -> Pin<Box<dyn Stream<Item = C> + Send>>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    C: Send + 'static,
{
    let mut listing = Listing::default();
    let changes = events.default_backoff().flat_map(move |event| {
        let gone = |uid| other(WatchNotice::Gone(uid));
        let changes: Vec<C> = match event {
            Ok(Event::Init) => {
                listing.begin();
                Vec::new()
            }
            Ok(Event::InitApply(object) | Event::Apply(object)) => {
                let Some(uid) = object.uid().map(Uid::from) else {
                    return stream::iter(Vec::new());
                };
                match read(object) {
                    Some(change) => {
                        listing.has(uid);
                        vec![change]
                    }
                    // The object is no longer relevant.
                    None => listing.lost(&uid).map(gone).into_iter().collect(),
                }
            }
            Ok(Event::Delete(object)) => {
                let uid = object.uid().map(Uid::from);
                uid.and_then(|uid| listing.lost(&uid))
                    .map(gone)
                    .into_iter()
                    .collect()
            }
            Ok(Event::InitDone) => {
                let left = listing.end().into_iter().map(gone);
                left.chain([other(WatchNotice::Listed)]).collect()
            }
            Err(error) => vec![other(WatchNotice::Failed(error))],
        };
        stream::iter(changes)
    });
    changes.boxed()
}

/// The UIDs of the existing objects, tracked across relists.
#[derive(Default)]
struct Listing {
    present: BTreeSet<Uid>,
    /// UIDs not yet seen in the current relist.
    unseen: BTreeSet<Uid>,
}

impl Listing {
    fn begin(&mut self) {
        self.unseen = self.present.clone();
    }

    fn has(&mut self, uid: Uid) {
        self.unseen.remove(&uid);
        self.present.insert(uid);
    }

    fn lost(&mut self, uid: &Uid) -> Option<Uid> {
        self.unseen.remove(uid);
        self.present.take(uid)
    }

    fn end(&mut self) -> Vec<Uid> {
        let gone = std::mem::take(&mut self.unseen);
        self.present.retain(|uid| !gone.contains(uid));
        gone.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relist_detects_deleted_objects() {
        let uid = |text: &str| Uid::from(text);
        let mut listing = Listing::default();
        listing.begin();
        for name in ["a", "b", "c"] {
            listing.has(uid(name));
        }
        assert!(listing.end().is_empty());
        assert_eq!(listing.lost(&uid("b")), Some(uid("b")));
        assert_eq!(listing.lost(&uid("b")), None);
        listing.begin();
        listing.has(uid("a"));
        listing.has(uid("d"));
        assert_eq!(listing.end(), [uid("c")]);
        listing.begin();
        assert_eq!(listing.end(), [uid("a"), uid("d")]);
    }
}
