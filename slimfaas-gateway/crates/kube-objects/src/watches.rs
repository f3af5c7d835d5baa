//! The watches of one scope as a stream of changes: lists once, then watches, with bookmarks and
//! backoff.

pub mod backoff;

use std::collections::BTreeSet;

use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use kube::api::{ApiResource, DynamicObject};
use kube::runtime::watcher;
use kube::runtime::watcher::Event;
use kube::{Api, Client, Resource, ResourceExt};

use self::backoff::{ListPermission, with_backoff};
use crate::collection::{ApiExt as _, PAGE_SIZE, WatchEvents};
use crate::decode::Decode;
use crate::namespaces::WatchScope;
use crate::object::Uid;

/// A Kubernetes object that can be watched.
pub trait Watchable: Resource + Clone + Decode + Send + 'static {}

impl<K: Resource + Clone + Decode + Send + 'static> Watchable for K {}

/// A watch event that carries no object.
pub enum WatchNotice {
    /// The object with this UID was deleted, or is no longer relevant.
    Gone(Uid),
    /// The list is complete.
    Listed,
    /// The watch is retried.
    Failed(watcher::Error),
}

/// Returns the configuration of a watch that lists in small pages.
pub fn config() -> watcher::Config {
    watcher::Config::default().page_size(PAGE_SIZE)
}

/// Returns the API of a kind within a scope.
pub fn api<K>(client: &Client, scope: &WatchScope) -> Api<K>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
{
    match scope {
        WatchScope::Cluster => Api::all(client.clone()),
        WatchScope::Namespace(name) => Api::namespaced(client.clone(), name),
    }
}

/// Returns the API of a resource without a Rust type, within a scope.
pub fn dynamic_api(
    client: &Client,
    scope: &WatchScope,
    resource: &ApiResource,
) -> Api<DynamicObject> {
    match scope {
        WatchScope::Cluster => Api::all_with(client.clone(), resource),
        WatchScope::Namespace(name) => Api::namespaced_with(client.clone(), name, resource),
    }
}

/// Watches objects as a stream of changes. An object is reported as gone if it is deleted, is
/// missing from a relist, or `read` no longer accepts it.
pub fn follow<K: Watchable, C: Send + 'static>(
    api: Api<K>,
    config: watcher::Config,
    read: impl Fn(K) -> Option<C> + Send + 'static,
    notify: impl Fn(WatchNotice) -> C + Send + 'static,
) -> BoxStream<'static, C> {
    let events = with_backoff(api.collection().watch(config), ListPermission::Required);
    into_changes(events, read, notify)
}

/// Converts the events of a watcher to changes, as [`follow`] describes.
pub fn into_changes<K: Watchable, C: Send + 'static>(
    events: WatchEvents<K>,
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
        let (uid, change) = match event {
            Ok(Event::InitApply(object) | Event::Apply(object)) => (object.uid(), read(object)),
            Ok(Event::Delete(object)) => (object.uid(), None),
            Ok(Event::Init) => {
                self.begin_relist();
                return Vec::new();
            }
            Ok(Event::InitDone) => {
                // Objects that are missing from a relist were deleted while the watch was down.
                let deletions = self.finish_relist().into_iter().map(WatchNotice::Gone);
                let notices = deletions.chain([WatchNotice::Listed]);
                return notices.map(wrap_notice).collect();
            }
            Err(error) => return vec![wrap_notice(WatchNotice::Failed(error))],
        };
        let Some(uid) = uid else {
            return Vec::new();
        };

        if let Some(change) = change {
            self.insert(uid.into());
            return vec![change];
        }

        // A deleted or irrelevant object is gone only if it had been reported as present.
        Vec::from_iter(self.remove(&uid).map(WatchNotice::Gone).map(wrap_notice))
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
