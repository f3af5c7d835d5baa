//! Reads, writes and watches the objects of one kind.
//!
//! [`Api`] has the methods of kube's type of that name, which clippy bans: kube compiles its
//! requests, its watcher and two deserializers for each kind, in each crate. Here, `collection`
//! sends all requests, kube sees only a `raw_object`, and [`Decode`] gives that its type.

mod collection;
mod raw_object;

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use futures::AsyncBufRead;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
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
use self::raw_object::RawObject;
use crate::decode::Decode;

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
    json: String,
    kind: PhantomData<fn() -> K>,
}

impl<K> Undecoded<K> {
    fn new(json: String) -> Self {
        Self {
            json,
            kind: PhantomData,
        }
    }
}

impl<K: Decode> Undecoded<K> {
    /// Decodes the object.
    ///
    /// # Errors
    /// Fails if it does not have the shape of its kind.
    pub fn decode(self) -> kube::Result<K> {
        K::from_json(&self.json).map_err(kube::Error::SerdeError)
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

    /// Lists the objects, or one page of them.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, or the response cannot be decoded.
    pub async fn list(&self, params: &ListParams) -> kube::Result<ObjectList<K>> {
        let list = self.collection.list(params).await?;
        let items = list.items.into_iter().map(|object| object.decode());

        Ok(ObjectList {
            types: list.types,
            metadata: list.metadata,
            items: items.collect::<kube::Result<_>>()?,
        })
    }

    /// Lists the objects, and then watches them.
    pub fn watch(&self, config: watcher::Config) -> WatchEvents<K> {
        let collection = Arc::clone(&self.collection);
        let mut events = collection.watch(config.clone());

        stream::poll_fn(move |context| {
            let event = match ready!(events.poll_next_unpin(context)) {
                Some(Ok(event)) => decode_event(event),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            };

            // The list starts again, since it must not complete without one of its objects.
            if matches!(event, Err(watcher::Error::InitialListFailed(_))) {
                events = collection.watch(config.clone());
            }
            Poll::Ready(Some(event))
        })
        .boxed()
    }
}

impl<K> Api<K> {
    fn new(client: Client, namespace: Option<&str>, resource: ApiResource) -> Self {
        let collection = Collection {
            client,
            resource,
            namespace: namespace.map(str::to_owned),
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
        self.collection.watch_metadata(config)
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
        let object: DynamicObject =
            Undecoded::new(self.collection.send(request).await?).decode()?;
        Ok(object.metadata.into_response_partial())
    }

    /// Creates an object.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn create(&self, params: &PostParams, object: &K) -> kube::Result<Undecoded<K>>
    where
        K: Serialize,
    {
        let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
        let request = self.collection.requests().create(params, body);
        self.collection.send(request).await.map(Undecoded::new)
    }

    /// Replaces the version of an object that `object` was read from.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn replace(
        &self,
        name: &str,
        params: &PostParams,
        object: &K,
    ) -> kube::Result<Undecoded<K>>
    where
        K: Serialize,
    {
        let body = serde_json::to_vec(object).map_err(kube::Error::SerdeError)?;
        let request = self.collection.requests().replace(name, params, body);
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

    /// Patches the subresource `status`.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn patch_status<P: Serialize>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> kube::Result<()> {
        self.patch_at(Some("status"), name, params, patch)
            .await
            .map(drop)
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
    pub async fn evict(&self, name: &str, params: &EvictParams) -> kube::Result<()> {
        let request = self.collection.requests().evict(name, params);
        self.collection.send(request).await.map(drop)
    }

    /// Opens the log of a pod.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn log_stream(&self, name: &str, params: &LogParams) -> kube::Result<LogReader> {
        self.collection.log_stream(name, params).await
    }

    /// Opens connections to ports of a pod, through the API server.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected.
    pub async fn portforward(&self, name: &str, ports: &[u16]) -> kube::Result<Portforwarder> {
        self.collection.portforward(name, ports).await
    }
}

fn decode_event<K: Decode>(event: Event<RawObject>) -> watcher::Result<Event<K>> {
    use watcher::Error::{InitialListFailed, WatchFailed};

    Ok(match event {
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(object.decode().map_err(InitialListFailed)?),
        Event::InitDone => Event::InitDone,
        Event::Apply(object) => Event::Apply(object.decode().map_err(WatchFailed)?),
        Event::Delete(object) => Event::Delete(object.decode().map_err(WatchFailed)?),
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// Returns the first events of a watch, for an API server that lists one pod with this `spec`.
    async fn first_events(spec: Value) -> Vec<watcher::Result<Event<Pod>>> {
        let list = json!({
            "apiVersion": "v1", "kind": "PodList", "metadata": {"resourceVersion": "1"},
            "items": [{"metadata": {"name": "web"}, "spec": spec}],
        });
        let server = tower::service_fn(move |request: http::Request<Body>| {
            assert_eq!(request.uri().path(), "/api/v1/namespaces/shop/pods");
            let response = http::Response::new(Body::from(list.to_string().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response))
        });

        let api = Api::namespaced(Client::new(server, "default"), "shop");
        api.watch(watcher::Config::default())
            .take(3)
            .collect()
            .await
    }

    #[tokio::test]
    async fn a_list_completes_only_if_all_its_objects_are_decoded() {
        let valid = first_events(json!({"containers": []})).await;
        let invalid = first_events(json!({"containers": 1})).await;

        assert!(matches!(
            valid[..],
            [
                Ok(Event::Init),
                Ok(Event::InitApply(_)),
                Ok(Event::InitDone)
            ]
        ));
        assert!(matches!(
            invalid[..],
            [Ok(Event::Init), Err(_), Ok(Event::Init)]
        ));
    }
}
