//! Reads, writes and watches the objects of one kind.
//!
//! [`Api`] has the methods of kube's type of that name, which clippy bans: kube compiles its
//! requests, its watcher and two deserializers for each kind, in each crate. Here, `collection`
//! sends all requests, `response` holds each object to the [`bounds`](crate::bounds), `list_watch`
//! follows pages and events, and [`Decode`] gives an object its type.
//!
//! Lists and watches deliver the outline of an object beyond the bounds, so that it affects no other
//! object. Reading only that object fails, so that no write is based on missing fields.

mod collection;
mod list_watch;
mod response;

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;

use futures::AsyncBufRead;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, EvictParams, GetParams, ListParams, LogParams,
    ObjectList, PartialObjectMeta, PartialObjectMetaExt, Patch, PatchParams, Portforwarder,
    PostParams,
};
use kube::runtime::watcher::{self, Event};
use kube::{Client, Resource};
use serde::Serialize;

use self::collection::Collection;
pub use self::response::discarding_responses;
use crate::bounds::scanner::BoundedObject;
use crate::decode::Decode;

/// Objects per page of a list; even a page of the largest objects must arrive before the API
/// server's timeout.
pub(crate) const PAGE_SIZE: u32 = 32;

/// A request to the API server, which is sent when it is first polled.
pub type ApiFuture<'a, T> = BoxFuture<'a, kube::Result<T>>;

/// The events of a watcher. It retries after each error without a pause, and never ends.
pub type WatchEvents<K> = BoxStream<'static, watcher::Result<Event<K>>>;

/// The log of a container, as it arrives.
pub type LogReader = Pin<Box<dyn AsyncBufRead + Send>>;

/// The objects of the kind `K`, in one namespace or in all.
#[derive(Clone)]
pub struct Api<K> {
    collection: Arc<Collection>,
    kind: PhantomData<fn() -> K>,
}

/// An object in a response. Most writers ignore it, so it is only decoded on demand.
pub struct Undecoded<K> {
    object: Option<BoundedObject>,
    kind: PhantomData<fn() -> K>,
}

#[derive(Debug, thiserror::Error)]
#[error("the object is too large or too deeply nested to be read; make it smaller")]
struct ObjectTooLarge;

impl<K> Undecoded<K> {
    fn new(object: Option<BoundedObject>) -> Self {
        Self {
            object,
            kind: PhantomData,
        }
    }
}

impl<K: Decode> Undecoded<K> {
    /// Decodes the object.
    ///
    /// # Errors
    /// Fails if it exceeds the bounds, or does not have the shape of its kind.
    pub fn decode(self) -> kube::Result<K> {
        match self.object.ok_or_else(response::incomplete)? {
            BoundedObject::Whole(json) => K::from_json(&json).map_err(kube::Error::SerdeError),
            BoundedObject::Outline(_) => Err(kube::Error::Service(ObjectTooLarge.into())),
        }
    }
}

impl<K: Resource<DynamicType = ()>> Api<K> {
    /// Addresses the objects of the whole cluster.
    pub fn all(client: Client) -> Self {
        Self::new(client, None, ApiResource::erase::<K>(&()))
    }

    /// Addresses the objects of one namespace.
    pub fn namespaced(client: Client, namespace: &str) -> Self
    where
        K: Resource<Scope = NamespaceResourceScope>,
    {
        Self::new(client, Some(namespace), ApiResource::erase::<K>(&()))
    }
}

impl Api<DynamicObject> {
    /// Like [`Api::all`], for a kind that is chosen at run time.
    pub fn all_with(client: Client, resource: &ApiResource) -> Self {
        Self::new(client, None, resource.clone())
    }

    /// Like [`Api::namespaced`], for a kind that is chosen at run time.
    pub fn namespaced_with(client: Client, namespace: &str, resource: &ApiResource) -> Self {
        Self::new(client, Some(namespace), resource.clone())
    }
}

impl<K: Decode + Clone + Send + 'static> Api<K> {
    /// Reads an object.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, or the response cannot be decoded.
    pub async fn get(&self, name: &str) -> kube::Result<K> {
        let request = self.collection.requests().get(name, &GetParams::default());
        Undecoded::new(self.collection.send(request).await?).decode()
    }

    /// Reads an object, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, or the response cannot be decoded.
    pub async fn get_opt(&self, name: &str) -> kube::Result<Option<K>> {
        match self.get(name).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Collects the objects. If a tenant chooses their number, use [`Api::visit`].
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, or the response cannot be decoded.
    pub async fn list(&self, params: &ListParams) -> kube::Result<ObjectList<K>> {
        let objects = list_watch::list(Arc::clone(&self.collection), params.clone());
        Ok(ObjectList {
            types: Default::default(),
            metadata: Default::default(),
            items: objects.map(|object| decode(object?)).try_collect().await?,
        })
    }

    /// Lists the objects, with only one of them in memory at a time.
    ///
    /// # Errors
    /// Fails if a request fails or is rejected, or a response cannot be decoded.
    pub async fn visit(&self, params: ListParams, mut visit: impl FnMut(K)) -> kube::Result<()> {
        let mut objects = list_watch::list(Arc::clone(&self.collection), params.limit(PAGE_SIZE));
        while let Some(object) = objects.try_next().await? {
            visit(decode(object)?);
        }
        Ok(())
    }

    /// Lists the objects, and then watches them. Of `config`, the selectors, the page size and the
    /// strategy of the list apply.
    pub fn watch(&self, config: watcher::Config) -> WatchEvents<K> {
        watch_as(Arc::clone(&self.collection), config)
    }
}

impl<K> Api<K> {
    fn new(client: Client, namespace: Option<&str>, resource: ApiResource) -> Self {
        let collection = Collection {
            client,
            resource,
            namespace: namespace.map(str::to_owned),
            is_metadata_only: false,
        };
        Self {
            collection: Arc::new(collection),
            kind: PhantomData,
        }
    }

    /// Addresses the objects of the same kind in one namespace.
    #[must_use]
    pub fn within(&self, namespace: &str) -> Self {
        let collection = &self.collection;
        Self::new(
            collection.client.clone(),
            Some(namespace),
            collection.resource.clone(),
        )
    }

    /// Like [`Api::watch`], but receives only the metadata of the objects.
    pub fn watch_metadata(
        &self,
        config: watcher::Config,
    ) -> WatchEvents<PartialObjectMeta<DynamicObject>> {
        let collection = Collection {
            is_metadata_only: true,
            ..Collection::clone(&self.collection)
        };
        watch_as(Arc::new(collection), config)
    }

    /// Reads only the metadata of an object.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, or the response cannot be decoded.
    pub async fn get_metadata(&self, name: &str) -> kube::Result<PartialObjectMeta<K>> {
        let request = self
            .collection
            .requests()
            .get_metadata(name, &GetParams::default());
        let object: PartialObjectMeta<DynamicObject> =
            Undecoded::new(self.collection.send(request).await?).decode()?;
        Ok(object.metadata.into_response_partial())
    }

    /// Creates an object.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn create(&self, object: &impl Serialize) -> kube::Result<Undecoded<K>> {
        let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
        let request = self
            .collection
            .requests()
            .create(&PostParams::default(), body);
        self.collection.send(request).await.map(Undecoded::new)
    }

    /// Replaces the version of an object that `object` was read from.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn replace(&self, name: &str, object: &K) -> kube::Result<Undecoded<K>>
    where
        K: Serialize,
    {
        let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
        let request = self
            .collection
            .requests()
            .replace(name, &PostParams::default(), body);
        self.collection.send(request).await.map(Undecoded::new)
    }

    /// Patches an object.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn patch<P: Serialize>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> kube::Result<Undecoded<K>> {
        self.patch_at(None, name, params, patch).await
    }

    /// Patches a subresource of an object, or the object itself if `subresource` is `None`.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn patch_at<P: Serialize>(
        &self,
        subresource: Option<&str>,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> kube::Result<Undecoded<K>> {
        let requests = self.collection.requests();
        let request = match subresource {
            Some(subresource) => requests.patch_subresource(subresource, name, params, patch),
            None => requests.patch(name, params, patch),
        };
        self.collection.send(request).await.map(Undecoded::new)
    }

    /// Deletes an object.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn delete(&self, name: &str, params: &DeleteParams) -> kube::Result<()> {
        let request = self.collection.requests().delete(name, params);
        self.collection.send(request).await.map(drop)
    }
}

impl Api<Pod> {
    /// Evicts a pod, if its PodDisruptionBudgets allow that.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn evict(&self, name: &str) -> kube::Result<()> {
        let params = EvictParams::default();
        let request = self.collection.requests().evict(name, &params);
        self.collection.send(request).await.map(drop)
    }

    /// Opens the log of a pod.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub fn log_stream(&self, pod: &str, params: &LogParams) -> ApiFuture<'_, LogReader> {
        let request = self.collection.requests().logs(pod, params);
        Box::pin(async move {
            let request = request.map_err(kube::Error::BuildRequest)?;
            let log: LogReader = Box::pin(self.collection.client.request_stream(request).await?);
            Ok(log)
        })
    }

    /// Opens connections to ports of a pod, through the API server.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    #[expect(
        clippy::disallowed_types,
        reason = "the one use of kube's generic client"
    )]
    pub fn portforward<'a>(&self, pod: &'a str, ports: &'a [u16]) -> ApiFuture<'a, Portforwarder> {
        let namespace = self.collection.namespace.as_deref().unwrap_or_default();
        let api = kube::Api::<Pod>::namespaced(self.collection.client.clone(), namespace);
        Box::pin(async move { api.portforward(pod, ports).await })
    }
}

fn watch_as<K: Decode + 'static>(
    collection: Arc<Collection>,
    config: watcher::Config,
) -> WatchEvents<K> {
    list_watch::watch(collection, config)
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
