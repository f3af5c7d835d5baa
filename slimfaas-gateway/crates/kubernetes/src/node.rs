//! The node agent's access to the API server: its watches, its Secret, and access reviews. `pods`
//! reduces each pod to what the agent needs.

pub mod objects;
pub(crate) mod pods;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret, Service, ServiceAccount};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Api, PostParams};
use kube::runtime::watcher;
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;

use self::objects::{
    AGENT_NAME, AgentSecret, AgentWatch, Installation, NodeChange, NodePod, NodeService,
};
use crate::ConnectError;
use crate::slice::{self, ServiceSlice};
use crate::watches::{self, WatchNotice};

/// Selects the ServiceAccounts of gateways.
const INSTALLATION_LABEL: &str = "slimfaas.io/gateway=true";
/// Annotation of the DaemonSet that enables the log of the eBPF programs.
const KERNEL_LOG: &str = "slimfaas.io/kernel-log";
/// Objects per page of a list. A tenant can make each one larger than a megabyte.
const PAGE_SIZE: u32 = 25;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A request of the agent to the API server failed.
#[derive(Debug, thiserror::Error)]
pub enum NodeApiError {
    /// The request timed out.
    #[error("no response from the API server in {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    /// Another writer was faster.
    #[error("the object was changed concurrently; try again")]
    Conflict,
    /// The request could not be sent, or was rejected.
    #[error("{0} (check the agent's RBAC permissions and its connection to the API server)")]
    Failed(String),
}

/// The agent's client of the API server.
#[derive(Clone)]
pub struct NodeApi {
    client: Client,
    namespace: Arc<str>,
}

impl NodeApi {
    /// Configures the client of an agent that runs in `namespace`; sends no request yet.
    ///
    /// # Errors
    /// Fails if neither the pod's service account nor a kubeconfig provides a valid configuration.
    pub async fn connect(namespace: &str) -> Result<Self, ConnectError> {
        let client = Client::try_default()
            .await
            .map_err(|error| ConnectError(error.into()))?;
        Ok(Self {
            client,
            namespace: namespace.into(),
        })
    }

    /// Starts all watches of the agent on `node`. The stream retries after failures and never ends.
    pub fn follow(&self, node: &str) -> BoxStream<'static, NodeChange> {
        let (client, node) = (|| self.client.clone(), node.to_owned());
        let config = || watches::config().page_size(PAGE_SIZE);
        let pod = move |pod: Pod| Some(NodeChange::Pod(Box::new(NodePod::of(&pod, &node)?)));
        let installation = |account: ServiceAccount| {
            let installation = Installation {
                namespace: account.namespace()?.into(),
                name: account.name_any().into(),
            };
            Some(NodeChange::Installation(
                account.uid()?.into(),
                installation,
            ))
        };
        let secret = |secret: Secret| {
            Some(NodeChange::Secret(
                secret.uid()?.into(),
                AgentSecret(Box::new(secret)),
            ))
        };
        let service = |it: Service| {
            Some(NodeChange::Service(
                it.uid()?.into(),
                Box::new(NodeService::of(it)?),
            ))
        };
        let slice = |it: EndpointSlice| {
            Some(NodeChange::Slice(
                it.uid()?.into(),
                Box::new(ServiceSlice::of(&it)?),
            ))
        };
        stream::select_all([
            follow(
                AgentWatch::Pods,
                Api::all(client()),
                config().fields("spec.nodeName!="),
                pod,
            ),
            follow(
                AgentWatch::Installations,
                Api::all(client()),
                config().labels(INSTALLATION_LABEL),
                installation,
            ),
            follow(
                AgentWatch::Secret,
                self.secrets(),
                config().fields(&format!("metadata.name={AGENT_NAME}")),
                secret,
            ),
            follow(AgentWatch::Services, Api::all(client()), config(), service),
            follow(
                AgentWatch::Slices,
                Api::all(client()),
                config().labels(slice::SELECTOR),
                slice,
            ),
            own::<DaemonSet>(
                AgentWatch::DaemonSet,
                Api::namespaced(client(), &self.namespace),
                AGENT_NAME,
            ),
            own::<ServiceAccount>(
                AgentWatch::ServiceAccount,
                Api::namespaced(client(), &self.namespace),
                AGENT_NAME,
            ),
            own::<Namespace>(AgentWatch::Namespace, Api::all(client()), &self.namespace),
        ])
        .boxed()
    }

    /// Returns whether Kubernetes authorizes an installation to scale the Deployments of
    /// `namespace`.
    ///
    /// # Errors
    /// Fails if the API server does not complete the SubjectAccessReview.
    pub async fn may_scale(
        &self,
        installation: &Installation,
        namespace: &str,
    ) -> Result<bool, NodeApiError> {
        let spec = SubjectAccessReviewSpec {
            user: Some(format!(
                "system:serviceaccount:{}:{}",
                installation.namespace, installation.name
            )),
            groups: Some(vec![
                "system:authenticated".to_owned(),
                "system:serviceaccounts".to_owned(),
                format!("system:serviceaccounts:{}", installation.namespace),
            ]),
            resource_attributes: Some(ResourceAttributes {
                namespace: Some(namespace.to_owned()),
                verb: Some("patch".to_owned()),
                group: Some("apps".to_owned()),
                resource: Some("deployments".to_owned()),
                subresource: Some("scale".to_owned()),
                ..ResourceAttributes::default()
            }),
            ..SubjectAccessReviewSpec::default()
        };
        let api = Api::<SubjectAccessReview>::all(self.client.clone());
        let review = SubjectAccessReview {
            spec,
            ..SubjectAccessReview::default()
        };
        let review = send(api.create(&PostParams::default(), &review)).await?;
        Ok(review.status.is_some_and(|status| status.allowed))
    }

    /// Reads the agents' Secret.
    ///
    /// # Errors
    /// Fails if the Secret does not exist, or the request fails.
    pub async fn read_secret(&self) -> Result<AgentSecret, NodeApiError> {
        Ok(AgentSecret(Box::new(
            send(self.secrets().get(AGENT_NAME)).await?,
        )))
    }

    /// Creates the Secret, or replaces the version that `secret` was read from.
    ///
    /// # Errors
    /// Fails if the Secret was created or changed in the meantime, or the request fails.
    pub async fn write_secret(&self, secret: &AgentSecret) -> Result<(), NodeApiError> {
        let (api, params) = (self.secrets(), PostParams::default());
        match secret.0.metadata.resource_version {
            Some(_) => send(api.replace(AGENT_NAME, &params, &secret.0))
                .await
                .map(drop),
            None => send(api.create(&params, &secret.0)).await.map(drop),
        }
    }

    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }
}

async fn send<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, NodeApiError> {
    match tokio::time::timeout(RESPONSE_TIMEOUT, Box::pin(request)).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(kube::Error::Api(status))) if status.code == 409 => Err(NodeApiError::Conflict),
        Ok(Err(error)) => Err(NodeApiError::Failed(error.to_string())),
        Err(_elapsed) => Err(NodeApiError::Timeout),
    }
}

/// Watches an object whose deletion is part of uninstalling. An established watch outlives the
/// agent's permissions, so it keeps the longest timeout.
fn own<K>(watch: AgentWatch, api: Api<K>, name: &str) -> BoxStream<'static, NodeChange>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    follow(
        watch,
        api,
        watcher::Config::default().fields(&format!("metadata.name={name}")),
        move |object: K| {
            let uid = object
                .uid()
                .filter(|_| object.meta().deletion_timestamp.is_none())?
                .into();
            let enables_log = object
                .annotations()
                .get(KERNEL_LOG)
                .is_some_and(|value| value == "true");
            Some(NodeChange::Own {
                watch,
                uid,
                enables_log,
            })
        },
    )
}

fn follow<K>(
    watch: AgentWatch,
    api: Api<K>,
    config: watcher::Config,
    read: impl Fn(K) -> Option<NodeChange> + Send + 'static,
) -> BoxStream<'static, NodeChange>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    watches::into_changes(watcher(api, config), read, move |notice| match notice {
        WatchNotice::Gone(uid) => NodeChange::Gone(watch, uid),
        WatchNotice::Listed => NodeChange::Listed(watch),
        WatchNotice::Failed(error) => NodeChange::Failed(watch, format!("{error:#}")),
    })
}
