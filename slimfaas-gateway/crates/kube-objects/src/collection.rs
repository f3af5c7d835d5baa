//! Lists and watches the objects of one kind, with one object in memory at a time.
//!
//! kube's `Api::list` and its watcher hold a whole page, whose size a tenant would choose, and fail
//! for all objects if one cannot be decoded. Here, `response` holds each object to the
//! [`bounds`](crate::bounds), and `list_watch` follows pages and events. An object beyond the bounds
//! is delivered as its outline, so that it affects no other object.

mod list_watch;
mod response;

use std::marker::PhantomData;

use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use kube::api::{DynamicObject, ListParams, PartialObjectMeta};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource};

use self::list_watch::ListSource;
pub use self::response::{bounded, written};
use crate::bounds::scanner::BoundedObject;
use crate::decode::Decode;

/// Objects per page of a list; even a page of the largest objects must arrive before the API
/// server's timeout.
pub(crate) const PAGE_SIZE: u32 = 32;

/// The events of a watcher. It retries after each error without a pause, and never ends.
pub type WatchEvents<K> = BoxStream<'static, watcher::Result<Event<K>>>;

/// The objects of the kind `K`, in one namespace or in all.
#[derive(Clone)]
pub struct Collection<K> {
    source: ListSource,
    kind: PhantomData<fn() -> K>,
}

/// Adds bounded lists and watches to kube's [`Api`].
pub trait ApiExt<K> {
    /// Returns the objects that this `Api` addresses.
    fn collection(&self) -> Collection<K>;
}

impl<K: Resource + Clone> ApiExt<K> for Api<K> {
    fn collection(&self) -> Collection<K> {
        let source = ListSource {
            path: self.resource_url().to_owned(),
            client: self.clone().into_client(),
            is_metadata_only: false,
        };
        Collection {
            source,
            kind: PhantomData,
        }
    }
}

impl<K> Collection<K> {
    /// Narrows the objects of all namespaces to those of one.
    #[must_use]
    pub fn within(mut self, namespace: &str) -> Self {
        let path = &self.source.path;
        let (group, plural) = path.rsplit_once('/').expect("a path has a slash");
        debug_assert!(!group.contains("/namespaces/"), "{path} has a namespace");

        self.source.path = format!("{group}/namespaces/{namespace}/{plural}");
        self
    }

    /// Like [`Self::watch`], but receives only the metadata of the objects.
    pub fn watch_metadata(
        mut self,
        config: watcher::Config,
    ) -> WatchEvents<PartialObjectMeta<DynamicObject>> {
        self.source.is_metadata_only = true;
        watch_as(self.source, config)
    }
}

impl<K: Decode + 'static> Collection<K> {
    /// Collects the objects. If a tenant chooses their number, use [`Self::visit`].
    ///
    /// # Errors
    /// Fails if a request fails or is rejected, or a response cannot be decoded.
    pub async fn list(self, params: &ListParams) -> kube::Result<Vec<K>> {
        let objects = list_watch::list(self.source, params.clone());
        objects.map(|object| decode(object?)).try_collect().await
    }

    /// Calls `visit` for each object.
    ///
    /// # Errors
    /// Fails if a request fails or is rejected, or a response cannot be decoded.
    pub async fn visit(self, params: ListParams, mut visit: impl FnMut(K)) -> kube::Result<()> {
        let mut objects = list_watch::list(self.source, params.limit(PAGE_SIZE));
        while let Some(object) = objects.try_next().await? {
            visit(decode(object)?);
        }
        Ok(())
    }

    /// Lists the objects, and then watches them. Of `config`, the selectors, the page size and the
    /// strategy of the list apply.
    pub fn watch(self, config: watcher::Config) -> WatchEvents<K> {
        watch_as(self.source, config)
    }
}

fn watch_as<K: Decode + 'static>(source: ListSource, config: watcher::Config) -> WatchEvents<K> {
    list_watch::watch(source, config)
        .map(|event| decode_event(event?).map_err(watcher::Error::WatchFailed))
        .boxed()
}

fn decode_event<K: Decode>(event: Event<BoundedObject>) -> kube::Result<Event<K>> {
    Ok(match event {
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(decode(object)?),
        Event::InitDone => Event::InitDone,
        Event::Apply(object) => Event::Apply(decode(object)?),
        Event::Delete(object) => Event::Delete(decode(object)?),
    })
}

fn decode<K: Decode>(object: BoundedObject) -> kube::Result<K> {
    object.decode_or_outline().map_err(kube::Error::SerdeError)
}

#[cfg(test)]
mod tests;
