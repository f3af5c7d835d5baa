//! Sends the requests for objects of any kind. The futures and streams are boxed, since those of an
//! `async fn` are compiled in each crate that polls them.

use futures::StreamExt;
use kube::api::{
    ApiResource, DynamicObject, ListParams, LogParams, ObjectList, PartialObjectMeta, Portforwarder,
};
use kube::core::{DynamicResourceScope, Request, request};
use kube::runtime::watcher;
use kube::{Client, Resource};

use super::raw_object::RawObject;
use super::{ApiFuture, LogReader, WatchEvents};

#[expect(
    clippy::disallowed_types,
    reason = "the one use of kube's generic client"
)]
type KubeApi<K> = kube::Api<K>;

/// The objects of one kind, in one namespace or in all.
pub(super) struct Collection {
    pub(super) client: Client,
    pub(super) resource: ApiResource,
    pub(super) namespace: Option<String>,
}

impl Collection {
    /// Returns the builder of requests for these objects.
    pub(super) fn requests(&self) -> Request {
        Request::new(RawObject::url_path(
            &self.resource,
            self.namespace.as_deref(),
        ))
    }

    /// Sends a request, and returns the body of a successful response.
    pub(super) fn send(
        &self,
        request: Result<http::Request<Vec<u8>>, request::Error>,
    ) -> ApiFuture<'_, String> {
        Box::pin(async move {
            let request = request.map_err(kube::Error::BuildRequest)?;
            self.client.request_text(request).await
        })
    }

    pub(super) fn list<'a>(
        &'a self,
        params: &'a ListParams,
    ) -> ApiFuture<'a, ObjectList<RawObject>> {
        Box::pin(async move { self.api().list(params).await })
    }

    pub(super) fn watch(&self, config: watcher::Config) -> WatchEvents<RawObject> {
        watcher(self.api(), config).boxed()
    }

    pub(super) fn watch_metadata(
        &self,
        config: watcher::Config,
    ) -> WatchEvents<PartialObjectMeta<DynamicObject>> {
        watcher(self.api(), config).boxed()
    }

    pub(super) fn log_stream(&self, pod: &str, params: &LogParams) -> ApiFuture<'_, LogReader> {
        let request = self.requests().logs(pod, params);
        Box::pin(async move {
            let request = request.map_err(kube::Error::BuildRequest)?;
            let log: LogReader = Box::pin(self.client.request_stream(request).await?);
            Ok(log)
        })
    }

    pub(super) fn portforward<'a>(
        &'a self,
        pod: &'a str,
        ports: &'a [u16],
    ) -> ApiFuture<'a, Portforwarder> {
        Box::pin(async move { self.api::<RawObject>().portforward(pod, ports).await })
    }

    fn api<K>(&self) -> KubeApi<K>
    where
        K: Resource<DynamicType = ApiResource, Scope = DynamicResourceScope>,
    {
        let client = self.client.clone();
        match &self.namespace {
            Some(namespace) => KubeApi::namespaced_with(client, namespace, &self.resource),
            None => KubeApi::all_with(client, &self.resource),
        }
    }
}
