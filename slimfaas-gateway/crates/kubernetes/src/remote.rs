//! Reaches a cluster from outside, with the user's kubeconfig and permissions.

use std::convert::Infallible;
use std::io;

use k8s_openapi::api::authorization::v1::SubjectAccessReview;
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret};
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams, PostParams};
use kube::config::KubeConfigOptions;
use kube::{Client, ResourceExt};
use serde_json::{Value, json};
use slimfaas_platform::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::check::Permission;
use crate::pod::PodFacts;

const GATEWAYS: &str = "app.kubernetes.io/name=slimfaas";
const AGENTS: &str = "app.kubernetes.io/name=slimfaas-agent";

/// Group, version and kind of the namespaced objects that [`check`](super::check) examines.
const NAMESPACED: [(&str, &str, &str); 8] = [
    ("apps", "v1", "Deployment"),
    ("apps", "v1", "StatefulSet"),
    ("apps", "v1", "DaemonSet"),
    ("batch", "v1", "CronJob"),
    ("autoscaling", "v2", "HorizontalPodAutoscaler"),
    ("networking.k8s.io", "v1", "Ingress"),
    ("", "v1", "Service"),
    ("", "v1", "PersistentVolumeClaim"),
];

/// The reason why a cluster or its gateway cannot be reached.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    /// There is no usable kubeconfig.
    #[error("cannot read the kubeconfig: {0}")]
    Config(String),
    /// A request failed.
    #[error("the Kubernetes API server: {0}")]
    Api(String),
    /// The namespace has no gateway pod that runs.
    #[error(
        "no gateway runs in the namespace {0}; select that of the gateway with --namespace, or run `slimfaas check`"
    )]
    NoGateway(String),
    /// Only other namespaces have gateways.
    #[error(
        "gateways run only in other namespaces: {0}; select one with --namespace, \
         and name the functions that it serves elsewhere as NAME.NAMESPACE"
    )]
    Elsewhere(String),
    /// The selected namespace does not exist.
    #[error("the namespace {0} does not exist; see `kubectl get namespaces`")]
    NoNamespace(String),
}

impl From<kube::Error> for RemoteError {
    fn from(error: kube::Error) -> Self {
        Self::Api(if let kube::Error::Api(status) = error {
            status.message
        } else {
            error.to_string()
        })
    }
}

/// A cluster of the kubeconfig.
pub struct RemoteCluster {
    client: Client,
    /// The namespace that the user has selected.
    namespace: Option<String>,
}

/// A gateway's pod.
pub struct RemoteGateway {
    client: Client,
    pod: Pod,
}

impl RemoteCluster {
    /// Reads the kubeconfig; sends no request yet.
    ///
    /// # Errors
    /// Fails if there is no kubeconfig, or it lacks the context.
    pub async fn connect(
        context: Option<String>,
        namespace: Option<String>,
    ) -> Result<Self, RemoteError> {
        let config = kube::Config::from_kubeconfig(&KubeConfigOptions {
            context,
            ..KubeConfigOptions::default()
        })
        .await;
        let config = config.map_err(|error| RemoteError::Config(error.to_string()))?;
        Ok(Self {
            client: Client::try_from(config)?,
            namespace,
        })
    }

    fn namespace(&self) -> &str {
        self.namespace
            .as_deref()
            .unwrap_or(self.client.default_namespace())
    }

    /// Finds a running gateway, preferably a ready one: in the selected namespace, or else in the
    /// only one that has any.
    ///
    /// # Errors
    /// Fails if there is none, or pods cannot be listed.
    pub async fn gateway(&self) -> Result<RemoteGateway, RemoteError> {
        let running = ListParams::default()
            .labels(GATEWAYS)
            .fields("status.phase=Running");
        let mut pods = Api::<Pod>::namespaced(self.client.clone(), self.namespace())
            .list(&running)
            .await?
            .items;
        let is_elsewhere = pods.is_empty();
        if is_elsewhere {
            pods = Api::<Pod>::all(self.client.clone())
                .list(&running)
                .await
                .map(|all| all.items)
                .unwrap_or_default();
        }
        let mut namespaces: Vec<String> = pods.iter().filter_map(ResourceExt::namespace).collect();
        namespaces.dedup();
        if is_elsewhere && namespaces.len() > usize::from(self.namespace.is_none()) {
            return Err(RemoteError::Elsewhere(namespaces.join(", ")));
        }
        let pod = pods
            .into_iter()
            .min_by_key(|pod| !PodFacts::of(pod).is_some_and(|it| it.ready && it.can_serve()));
        let pod = pod.ok_or_else(|| RemoteError::NoGateway(self.namespace().to_owned()))?;
        Ok(RemoteGateway {
            client: self.client.clone(),
            pod,
        })
    }

    /// Lists what [`check`](super::check) examines: in the selected namespace, or else in all that
    /// the user may read. Also returns the kinds that the user may not list.
    ///
    /// # Errors
    /// Fails if the API server does not respond, or the selected namespace does not exist.
    pub async fn objects(&self) -> Result<(Vec<Value>, Vec<&'static str>), RemoteError> {
        if let Some(name) = &self.namespace
            && unless_forbidden(
                Api::<Namespace>::all(self.client.clone())
                    .get_opt(name)
                    .await,
            )? == Some(None)
        {
            return Err(RemoteError::NoNamespace(name.clone()));
        }
        let (mut objects, mut forbidden) = (Vec::new(), Vec::new());
        for kind in NAMESPACED {
            let everywhere = if self.namespace.is_none() {
                self.list(kind, None, "").await?
            } else {
                None
            };
            let listed = match everywhere {
                Some(listed) => Some(listed),
                None => self.list(kind, Some(self.namespace()), "").await?,
            };
            forbidden.extend(listed.is_none().then_some(kind.2));
            objects.extend(listed.into_iter().flatten());
        }
        // Gateways and agents serve other namespaces than their own.
        for (kind, labels) in [
            (NAMESPACED[1], GATEWAYS),
            (NAMESPACED[2], AGENTS),
            (("", "v1", "Node"), ""),
        ] {
            let listed = self.list(kind, None, labels).await?;
            forbidden.extend(listed.is_none().then_some(kind.2));
            let is_new = |new: &Value| {
                objects
                    .iter()
                    .all(|known| known["metadata"]["uid"] != new["metadata"]["uid"])
            };
            objects.extend(
                listed
                    .into_iter()
                    .flatten()
                    .filter(is_new)
                    .collect::<Vec<_>>(),
            );
        }
        forbidden.sort_unstable();
        forbidden.dedup();
        Ok((objects, forbidden))
    }

    /// Returns `None` if the list is forbidden.
    async fn list(
        &self,
        (group, version, kind): (&str, &str, &str),
        namespace: Option<&str>,
        labels: &str,
    ) -> kube::Result<Option<Vec<Value>>> {
        let (client, resource) = (
            self.client.clone(),
            ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind)),
        );
        let api: Api<DynamicObject> = match namespace {
            Some(namespace) => Api::namespaced_with(client, namespace, &resource),
            None => Api::all_with(client, &resource),
        };
        let typed = |object: DynamicObject| {
            let mut object = json!(object);
            (object["apiVersion"], object["kind"]) = (json!(resource.api_version), json!(kind));
            object
        };
        let listed = unless_forbidden(api.list(&ListParams::default().labels(labels)).await)?;
        Ok(listed.map(|list| list.into_iter().map(typed).collect()))
    }

    /// Asks the API server whether a gateway has a permission. Returns `None` if the user may not
    /// ask that.
    ///
    /// # Errors
    /// Fails if the API server does not respond.
    pub async fn is_granted(&self, permission: &Permission) -> Result<Option<bool>, RemoteError> {
        let Permission {
            account: (home, account),
            namespace,
            group,
            resource,
            verb,
            name,
        } = permission;
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let review = serde_json::from_value(json!({"spec": {
            "user": format!("system:serviceaccount:{home}:{account}"),
            "groups": ["system:authenticated", "system:serviceaccounts", format!("system:serviceaccounts:{home}")],
            "resourceAttributes": {
                "namespace": namespace, "group": group, "resource": resource, "subresource": subresource,
                "verb": verb, "name": name,
            },
        }}));
        let reviews = Api::<SubjectAccessReview>::all(self.client.clone());
        let reviewed = reviews
            .create(
                &PostParams::default(),
                &review.expect("a SubjectAccessReview"),
            )
            .await;
        Ok(unless_forbidden(reviewed)?.and_then(|review| Some(review.status?.allowed)))
    }
}

fn unless_forbidden<T>(result: kube::Result<T>) -> kube::Result<Option<T>> {
    match result {
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
        result => result.map(Some),
    }
}

impl RemoteGateway {
    /// Returns the pod's namespace.
    pub fn namespace(&self) -> String {
        self.pod.namespace().unwrap_or_default()
    }

    /// Returns the administrator's token, or else the viewer's, if the user may read the pod's
    /// Secret with them.
    pub async fn token(&self) -> Option<String> {
        let volume = self
            .pod
            .spec
            .as_ref()?
            .volumes
            .iter()
            .flatten()
            .find(|volume| volume.name == "admin-token")?;
        let secrets = Api::<Secret>::namespaced(self.client.clone(), &self.namespace());
        let mut data = secrets
            .get(volume.secret.as_ref()?.secret_name.as_ref()?)
            .await
            .ok()?
            .data?;
        let token = data
            .remove("token")
            .or_else(|| data.remove("viewer-token"))?;
        Some(String::from_utf8(token.0).ok()?.lines().next()?.to_owned())
    }

    /// Forwards the connections of `listener` to the pod's port of this name, as
    /// `kubectl port-forward` does. Reports failures to `failed`.
    pub async fn forward(
        self,
        name: &str,
        listener: TcpListener,
        failed: fn(io::Error),
    ) -> Infallible {
        let containers = self.pod.spec.iter().flat_map(|spec| &spec.containers);
        let port = containers
            .flat_map(|it| it.ports.iter().flatten())
            .find(|port| port.name.as_deref() == Some(name));
        let port = port.and_then(|port| u16::try_from(port.container_port).ok());
        let mut tunnels = JoinSet::new();
        loop {
            let accepted = listener.accept().await;
            while tunnels.try_join_next().is_some() {}
            let (pods, pod) = (
                Api::namespaced(self.client.clone(), &self.namespace()),
                self.pod.name_any(),
            );
            let port =
                port.ok_or_else(|| io::Error::other(format!("pod {pod} has no port named {name}")));
            tunnels.spawn(async move {
                async { tunnel(&pods, &pod, port?, accepted?.0).await }
                    .await
                    .map_err(failed)
            });
        }
    }
}

async fn tunnel(pods: &Api<Pod>, pod: &str, port: u16, mut client: TcpStream) -> io::Result<()> {
    let mut forwarder = pods
        .portforward(pod, &[port])
        .await
        .map_err(io::Error::other)?;
    let mut stream = forwarder.take_stream(port).expect("the port was requested");
    let _ended = tokio::io::copy_bidirectional(&mut client, &mut stream).await;
    forwarder.abort();
    Ok(())
}
