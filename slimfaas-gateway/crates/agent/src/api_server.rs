//! The node agent's access to the API server: its watches, its Secret, and access reviews. `pods`
//! reduces each pod to what the agent needs, and `plans` adds what follows from its Namespace and
//! its Services. `permissions` reports when access reviews may be outdated. `objects` has the
//! events that the rest of the agent receives. `taint` opens a new node to the scheduler, and
//! `uninstall` changes the agents' DaemonSet.

pub(crate) mod objects;
mod permissions;
mod plans;
mod pods;
mod taint;
mod uninstall;

use std::sync::{Arc, Once};

use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::authorization::v1::ResourceAttributes;
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret, Service, ServiceAccount};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::api::PostParams;
use kube::runtime::watcher;
use kube::{Api, Client, Resource, ResourceExt};
use slimfaas_kube_objects::client::{
    BAD_REQUEST, CONFLICT, ConnectError, FORBIDDEN, RESPONSE_TIMEOUT, RequestError, UNPROCESSABLE,
    with_timeout,
};
use slimfaas_kube_objects::collection::{ApiExt as _, WatchEvents};
use slimfaas_kube_objects::installation::{
    AGENT_NAME, INSTALLATION_LABEL, Installation, NAMESPACE_POLICY,
};
use slimfaas_kube_objects::kinds::KindInfo;
use slimfaas_kube_objects::services::slice;
use slimfaas_kube_objects::services::slice::ServiceSlice;
use slimfaas_kube_objects::watches::backoff::{ListPermission, with_backoff};
use slimfaas_kube_objects::watches::{WatchNotice, Watchable};
use slimfaas_kube_objects::{client, rbac, watches};
use slimfaas_model::function::WorkloadKind;

use self::objects::{AgentSecret, AgentWatch, InstallationAccount, NodeChange, ReviewScope};
use self::plans::{NodePlans, PlanEvent};
use self::pods::WatchedPod;
pub(crate) use self::uninstall::UninstallProgress;

/// Annotation of the DaemonSet that enables the log of the eBPF programs.
const KERNEL_LOG: &str = "slimfaas.io/kernel-log";
const INTERNAL_ERROR: u16 = 500;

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

impl NodeApiError {
    fn of(error: RequestError) -> Self {
        match error {
            RequestError::Timeout => Self::Timeout,
            _ if error.code() == Some(CONFLICT) => Self::Conflict,
            _ => Self::Failed(error.to_string()),
        }
    }
}

type NodeChanges = BoxStream<'static, NodeChange>;

/// The agent's client of the API server.
#[derive(Clone)]
pub(crate) struct NodeApi {
    client: Client,
    namespace: Arc<str>,
}

impl NodeApi {
    /// Configures the client of an agent that runs in `namespace`; sends no request yet.
    ///
    /// # Errors
    /// Fails if neither the pod's service account nor a kubeconfig provides a valid configuration.
    pub(crate) async fn connect(namespace: &str) -> Result<Self, ConnectError> {
        Ok(Self {
            client: client::connect().await?,
            namespace: namespace.into(),
        })
    }

    /// Starts all watches of the agent on `node`. The stream retries after failures and never ends.
    pub(crate) fn follow(&self, node: &str) -> BoxStream<'static, NodeChange> {
        let daemon_sets = Api::<DaemonSet>::namespaced(self.client.clone(), &self.namespace);
        let accounts = Api::<ServiceAccount>::namespaced(self.client.clone(), &self.namespace);
        let namespaces = Api::<Namespace>::all(self.client.clone());

        let watches = [
            self.watch_pods_and_services(node),
            self.watch_installations(),
            self.watch_secret(),
            watch_agent_object(AgentWatch::DaemonSet, daemon_sets, AGENT_NAME),
            watch_agent_object(AgentWatch::ServiceAccount, accounts, AGENT_NAME),
            watch_agent_object(AgentWatch::Namespace, namespaces, &self.namespace),
        ];
        stream::select_all(watches).boxed()
    }

    fn watch_pods_and_services(&self, node: &str) -> NodeChanges {
        let local_pods = self.watch_local_pods(node.to_owned());
        let remote_pods = self.watch_remote_pods(node.to_owned());
        let services = watches::follow(
            Api::<Service>::all(self.client.clone()),
            watches::config(),
            |service| Some(PlanEvent::Service(service.uid()?.into(), Box::new(service))),
            |notice| PlanEvent::Notice(change_of(AgentWatch::Services, notice)),
        );

        let slices = self.watch_slices().map(PlanEvent::Notice).boxed();

        let mut plans = NodePlans::default();
        stream::select_all([
            self.watch_namespaces(),
            self.watch_policies(),
            local_pods,
            remote_pods,
            services,
            slices,
        ])
        .flat_map(move |event| stream::iter(plans.apply(event)))
        .boxed()
    }

    /// Watches the pods of the agent's node, so that they need not wait for the list of all pods.
    ///
    /// The API server answers a streaming list from its index of nodes, whereas for a paged list
    /// it scans all pods. Pages are the fallback for servers without the feature `WatchList`.
    fn watch_local_pods(&self, node: String) -> BoxStream<'static, PlanEvent> {
        let api = Api::<Pod>::all(self.client.clone());
        let config = watches::config().fields(&format!("spec.nodeName={node}"));

        let events = relist_after_errors(move || {
            let streamed = api
                .collection()
                .watch(config.clone().streaming_lists())
                .take_while(|event| std::future::ready(!rejects_streaming(event)));
            streamed
                .chain(api.collection().watch(config.clone()))
                .boxed()
        });

        watches::into_changes(
            with_backoff(events, ListPermission::Required),
            move |pod| {
                if !runs_on(&pod, &node) {
                    return None;
                }
                WatchedPod::of(&pod, &node).map(PlanEvent::Pod)
            },
            |notice| PlanEvent::Notice(change_of(AgentWatch::LocalPods, notice)),
        )
    }

    /// Watches all other scheduled pods. No pod is in both watches, since none changes its node.
    fn watch_remote_pods(&self, node: String) -> BoxStream<'static, PlanEvent> {
        watches::follow(
            Api::<Pod>::all(self.client.clone()),
            watches::config().fields(&format!("spec.nodeName!=,spec.nodeName!={node}")),
            move |pod| {
                if runs_on(&pod, &node) {
                    return None;
                }
                WatchedPod::of(&pod, &node).map(PlanEvent::Pod)
            },
            |notice| PlanEvent::Notice(change_of(AgentWatch::RemotePods, notice)),
        )
    }

    fn watch_namespaces(&self) -> BoxStream<'static, PlanEvent> {
        watches::follow(
            Api::<Namespace>::all(self.client.clone()),
            watches::config(),
            |namespace| Some(PlanEvent::Namespace(Box::new(namespace))),
            empty_if_forbidden(
                AgentWatch::AllNamespaces,
                "cannot list namespaces; their groups will not sleep, and private pods reject the \
                 gateways that serve them by a label",
            ),
        )
    }

    fn watch_policies(&self) -> BoxStream<'static, PlanEvent> {
        let api = Api::<ClusterRoleBinding>::all(self.client.clone());
        let events = api
            .collection()
            .watch(watches::config().labels(INSTALLATION_LABEL));

        watches::into_changes(
            with_backoff(events, ListPermission::Optional),
            |binding| {
                let policy = serde_json::from_str(binding.annotations().get(NAMESPACE_POLICY)?);
                Some(PlanEvent::Policy(binding.uid()?.into(), policy.ok()?))
            },
            empty_if_forbidden(
                AgentWatch::NamespacePolicies,
                "cannot list ClusterRoleBindings; the groups of a policy will not sleep",
            ),
        )
    }

    fn watch_installations(&self) -> NodeChanges {
        let api = Api::<ServiceAccount>::all(self.client.clone());
        let config = watches::config().labels(INSTALLATION_LABEL);

        follow(AgentWatch::Installations, api, config, |account| {
            let installation = Installation {
                namespace: account.namespace()?.into(),
                name: account.name_any().into(),
            };
            let account = InstallationAccount::of(&account)?;
            Some(NodeChange::Installation(installation, account))
        })
    }

    fn watch_secret(&self) -> NodeChanges {
        let config = watches::config().fields(&format!("metadata.name={AGENT_NAME}"));

        follow(AgentWatch::Secret, self.secrets(), config, |secret| {
            let uid = secret.uid()?.into();
            Some(NodeChange::Secret(uid, AgentSecret(Box::new(secret))))
        })
    }

    fn watch_slices(&self) -> NodeChanges {
        let api = Api::<EndpointSlice>::all(self.client.clone());
        let config = watches::config().labels(slice::SELECTOR);

        follow(AgentWatch::Slices, api, config, |object| {
            let slice = Box::new(ServiceSlice::of(&object)?);
            Some(NodeChange::Slice(object.uid()?.into(), slice))
        })
    }

    /// Returns whether Kubernetes authorizes an installation to scale the Deployments in `scope`.
    ///
    /// # Errors
    /// Fails if the API server does not complete the SubjectAccessReview.
    pub(crate) async fn may_scale(
        &self,
        installation: &Installation,
        scope: &ReviewScope,
    ) -> Result<bool, NodeApiError> {
        let namespace = match scope {
            ReviewScope::Cluster => None,
            ReviewScope::Namespace(name) => Some(name.to_string()),
        };
        let deployments = KindInfo::of(WorkloadKind::Deployment);
        let access = ResourceAttributes {
            namespace,
            verb: Some("patch".to_owned()),
            group: Some(deployments.group.to_owned()),
            resource: Some(deployments.plural.to_owned()),
            subresource: Some("scale".to_owned()),
            ..ResourceAttributes::default()
        };

        let review = rbac::review_access(
            self.client.clone(),
            &installation.namespace,
            &installation.name,
            access,
        );
        let is_allowed = with_timeout(review).await.map_err(NodeApiError::of)?;
        Ok(is_allowed == Some(true))
    }

    /// Reads the agents' Secret.
    ///
    /// # Errors
    /// Fails if the Secret does not exist, or the request fails.
    pub(crate) async fn read_secret(&self) -> Result<AgentSecret, NodeApiError> {
        let secret = with_timeout(self.secrets().get(AGENT_NAME))
            .await
            .map_err(NodeApiError::of)?;
        Ok(AgentSecret(Box::new(secret)))
    }

    /// Creates the Secret, or replaces the version that `secret` was read from.
    ///
    /// # Errors
    /// Fails if the Secret was created or changed in the meantime, or the request fails.
    pub(crate) async fn write_secret(&self, secret: &AgentSecret) -> Result<(), NodeApiError> {
        let AgentSecret(secret) = secret;
        let api = self.secrets();

        let written = match secret.metadata.resource_version {
            Some(_) => with_timeout(api.replace(AGENT_NAME, &PostParams::default(), secret)).await,
            None => with_timeout(api.create(&PostParams::default(), secret)).await,
        };
        written.map(drop).map_err(NodeApiError::of)
    }

    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }
}

fn runs_on(pod: &Pod, node: &str) -> bool {
    let spec = pod.spec.as_ref();
    spec.is_some_and(|spec| spec.node_name.as_deref() == Some(node))
}

/// Returns whether the API server, or its etcd, does not support streaming lists. The former
/// rejects the parameter, and the latter makes the watch fail with an internal error.
fn rejects_streaming<T>(event: &watcher::Result<T>) -> bool {
    match event {
        Err(
            watcher::Error::WatchStartFailed(kube::Error::Api(status))
            | watcher::Error::WatchFailed(kube::Error::Api(status))
            | watcher::Error::WatchError(status),
        ) => matches!(status.code, BAD_REQUEST | UNPROCESSABLE | INTERNAL_ERROR),
        _ => false,
    }
}

/// Starts a new watcher after each error. A watch that merely resumes reports nothing, so it would
/// not show that the objects are current again.
fn relist_after_errors<K: Send + 'static>(
    start_watcher: impl FnMut() -> WatchEvents<K> + Send + 'static,
) -> WatchEvents<K> {
    stream::repeat_with(start_watcher)
        .flat_map(until_error)
        .boxed()
}

/// Ends the events of a watcher after its first error.
fn until_error<K: Send + 'static>(events: WatchEvents<K>) -> WatchEvents<K> {
    stream::unfold(Some(events), |remaining| async move {
        let mut events = remaining?;
        match events.next().await? {
            Ok(event) => Some((Ok(event), Some(events))),
            Err(error) => Some((Err(error), None)),
        }
    })
    .boxed()
}

/// Watches an object whose deletion is part of uninstalling. An established watch outlives the
/// agent's permissions, so it keeps the longest timeout.
fn watch_agent_object<K: Watchable>(watch: AgentWatch, api: Api<K>, name: &str) -> NodeChanges {
    let config = watcher::Config::default().fields(&format!("metadata.name={name}"));

    follow(watch, api, config, move |object| {
        if Resource::meta(&object).deletion_timestamp.is_some() {
            return None;
        }

        let kernel_log = object.annotations().get(KERNEL_LOG);
        Some(NodeChange::AgentObject {
            watch,
            uid: object.uid()?.into(),
            enables_log: kernel_log.is_some_and(|value| value == "true"),
        })
    })
}

fn follow<K: Watchable>(
    watch: AgentWatch,
    api: Api<K>,
    config: watcher::Config,
    read: impl Fn(K) -> Option<NodeChange> + Send + 'static,
) -> NodeChanges {
    watches::follow(api, config, read, move |notice| change_of(watch, notice))
}

/// Converts the notices of a watch. A forbidden list counts as empty, so that the agent still gets
/// ready, and causes one `warning`.
fn empty_if_forbidden(
    watch: AgentWatch,
    warning: &'static str,
) -> impl Fn(WatchNotice) -> PlanEvent {
    let once = Once::new();
    move |notice| match notice {
        WatchNotice::Failed(watcher::Error::InitialListFailed(kube::Error::Api(status)))
            if status.code == FORBIDDEN =>
        {
            once.call_once(|| tracing::warn!("{warning} (check the agent's ClusterRole)"));
            PlanEvent::Notice(NodeChange::Listed(watch))
        }
        notice => PlanEvent::Notice(change_of(watch, notice)),
    }
}

fn change_of(watch: AgentWatch, notice: WatchNotice) -> NodeChange {
    match notice {
        WatchNotice::Gone(uid) => NodeChange::Gone(watch, uid),
        WatchNotice::Listed => NodeChange::Listed(watch),
        WatchNotice::Failed(error) => NodeChange::Failed(watch, format!("{error:#}")),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Returns a streaming list of one pod, whose watch fails once and then stays quiet.
    fn failing_watch(uid: &str) -> WatchEvents<Pod> {
        let mut pod = Pod::default();
        pod.metadata.uid = Some(uid.to_owned());

        let events = [
            Ok(watcher::Event::Init),
            Ok(watcher::Event::InitApply(pod)),
            Ok(watcher::Event::InitDone),
            Err(watcher::Error::NoResourceVersion),
        ];
        stream::iter(events).chain(stream::pending()).boxed()
    }

    #[test]
    fn a_failed_watch_is_listed_again_and_reports_missed_deletions() {
        let mut uids = ["a", "b"].into_iter().cycle();
        let events = relist_after_errors(move || failing_watch(uids.next().unwrap()));
        let describe = |notice| match notice {
            WatchNotice::Gone(uid) => format!("{uid} is gone"),
            WatchNotice::Listed => "listed".to_owned(),
            WatchNotice::Failed(_) => "failed".to_owned(),
        };

        let changes = watches::into_changes(events, |pod| pod.uid(), describe);
        let changes = changes.take(6).collect::<Vec<_>>().now_or_never();

        assert_eq!(
            changes.expect("no change is outstanding"),
            ["a", "listed", "failed", "b", "a is gone", "listed"]
        );
    }
}
