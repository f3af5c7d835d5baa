//! Reaches a cluster from outside, with the user's kubeconfig and permissions.

use std::collections::BTreeSet;
use std::io;

use k8s_openapi::ByteString;
use k8s_openapi::api::authorization::v1::ResourceAttributes;
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret};
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::config::KubeConfigOptions;
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use slimfaas_config::policy_kinds::ResourceScope;
use slimfaas_kube_objects::client::{FORBIDDEN, NOT_FOUND, RequestError};
use slimfaas_kube_objects::collection::{ApiExt as _, bounded};
use slimfaas_kube_objects::destination_rule;
use slimfaas_kube_objects::extensions::ExtensionKind;
use slimfaas_kube_objects::installation::INSTALLATION_LABEL;
use slimfaas_kube_objects::kinds::{KINDS, KindInfo};
use slimfaas_kube_objects::namespaces::NamespaceSelection;
use slimfaas_kube_objects::plugin_policy;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::rbac;
use slimfaas_kubernetes::GatewaySecret;
use slimfaas_platform::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::manifests;
use crate::manifests::{DataReference, Origin, Permission};

/// The objects of a resource, or `None` if the user may not read them.
type ListedObjects = Option<Vec<DynamicObject>>;

const GATEWAYS: &str = "app.kubernetes.io/name=slimfaas";
pub(crate) const AGENTS: &str = "app.kubernetes.io/name=slimfaas-agent";

/// The reason why a cluster or its gateway cannot be reached.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoteError {
    /// There is no usable kubeconfig.
    #[error("cannot read the kubeconfig: {0}")]
    Config(String),
    /// A request failed.
    #[error("the Kubernetes API server: {0}")]
    Api(String),
    /// The user sees no gateway pod that runs.
    #[error(
        "you see no running gateway for the namespace {0}; if you may not list pods everywhere, \
         name the gateways' namespace, and otherwise run `slimfaas check`"
    )]
    NoGateway(String),
    /// No installation serves the selected namespace.
    #[error(
        "the gateways in {0} do not serve this namespace, or you may not read it; to serve its \
         annotated functions, label the Namespace with slimfaas.io/served-by=default; to let all \
         its workloads sleep, annotate it with SlimFaas/Group=NAME, which `slimfaas check \
         --as-group` previews"
    )]
    NotServed(String),
    /// The only candidates are in other namespaces, and any tenant could have created them.
    #[error(
        "found gateways only in {0}, so name their namespace with --namespace if you trust them; \
         they have no cluster-wide role, or you may not read its binding, so they could be a \
         tenant's pods"
    )]
    Unverified(String),
    /// The options fit more than one installation.
    #[error("the cluster has several installations ({0}), so select one with --namespace")]
    Ambiguous(String),
    /// The user may list no kind of workload.
    #[error("you may not list the workloads of the namespace {0}")]
    NoWorkloads(String),
    /// The selected namespace does not exist.
    #[error("the namespace {0} does not exist; see `kubectl get namespaces`")]
    NoNamespace(String),
}

impl From<kube::Error> for RemoteError {
    fn from(error: kube::Error) -> Self {
        Self::Api(RequestError::Failed(error).message())
    }
}

/// A cluster of the kubeconfig.
pub(crate) struct RemoteCluster {
    client: Client,
    /// The namespace that the user has selected.
    namespace: Option<String>,
}

/// A gateway's pod.
pub(crate) struct RemoteGateway {
    client: Client,
    pod: Pod,
    /// The namespace that the user has selected.
    pub(crate) selected: Option<String>,
}

/// The objects of a cluster that [`manifests`] examines.
#[derive(Default)]
pub(crate) struct ClusterObjects {
    /// The objects that the user may list.
    pub(crate) objects: Vec<Value>,
    /// The kinds that the user may not list everywhere.
    pub(crate) forbidden: BTreeSet<String>,
    /// The user may not list the gateways or the agents of all namespaces.
    lacks_installations: bool,
    uids: BTreeSet<String>,
}

impl ClusterObjects {
    /// Returns whether the objects include all installations.
    pub(crate) fn origin(&self) -> Origin {
        if self.lacks_installations {
            Origin::Tenant
        } else {
            Origin::Cluster
        }
    }

    /// Adds the new objects of a list, which is `None` if it was forbidden.
    fn add(&mut self, resource: &ApiResource, list: ListedObjects) {
        let Some(list) = list else {
            self.forbidden.insert(resource.kind.clone());
            return;
        };

        for item in list {
            let is_new = self.uids.insert(item.uid().unwrap_or_default());
            if is_new {
                self.objects.push(typed_object(resource, &item));
            }
        }
    }
}

/// Returns an item of a list with its type, which lists omit.
fn typed_object(resource: &ApiResource, item: &DynamicObject) -> Value {
    let mut object = json!(item);
    object["apiVersion"] = json!(resource.api_version);
    object["kind"] = json!(resource.kind);
    object
}

impl RemoteCluster {
    /// Reads the kubeconfig; sends no request yet.
    ///
    /// # Errors
    /// Fails if there is no kubeconfig, or it lacks the context.
    pub(crate) async fn connect(
        context: Option<String>,
        namespace: Option<String>,
    ) -> Result<Self, RemoteError> {
        let options = KubeConfigOptions {
            context,
            ..KubeConfigOptions::default()
        };
        let config = kube::Config::from_kubeconfig(&options)
            .await
            .map_err(|error| RemoteError::Config(error.to_string()))?;

        Ok(Self {
            client: bounded(Client::try_from(config)?),
            namespace,
        })
    }

    /// Returns a client with the user's permissions.
    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    pub(crate) fn namespace(&self) -> &str {
        self.namespace
            .as_deref()
            .unwrap_or(self.client.default_namespace())
    }

    /// Returns the namespace of `--namespace`, without the default of the kubeconfig.
    pub(crate) fn selected(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    /// Finds a running gateway for the selected namespace, preferably a ready one.
    ///
    /// # Errors
    /// Fails if there is none, several installations fit, or pods cannot be listed.
    pub(crate) async fn gateway(&self) -> Result<RemoteGateway, RemoteError> {
        let pods = self.candidates().await?;
        if let several @ [_, _, ..] = &namespaces_of(&pods)[..] {
            return Err(RemoteError::Ambiguous(several.join(", ")));
        }

        let ready = pods
            .iter()
            .find(|pod| PodFacts::of(pod).is_some_and(|facts| facts.is_routable()));
        let Some(pod) = ready.or(pods.first()).cloned() else {
            return Err(RemoteError::NoGateway(self.namespace().to_owned()));
        };

        Ok(RemoteGateway {
            client: self.client(),
            pod,
            selected: self.namespace.clone(),
        })
    }

    /// Lists the gateways in the namespace, or else those that serve it. Any tenant can run a pod
    /// that looks like a gateway, so a cluster-wide installation takes precedence, and no other is
    /// accepted outside of the namespace.
    async fn candidates(&self) -> Result<Vec<Pod>, RemoteError> {
        let running = ListParams::default()
            .labels(GATEWAYS)
            .fields("status.phase=Running");
        let api = Api::<Pod>::namespaced(self.client(), self.namespace());
        let local = api.collection().list(&running).await?;
        if !local.is_empty() && self.is_cluster_wide(&local[0]).await? {
            return Ok(local);
        }

        let listed = unless_forbidden(
            Api::<Pod>::all(self.client())
                .collection()
                .list(&running)
                .await,
        )?;
        let visible = listed.unwrap_or_default();
        let serving = self.serving(&visible).await?;

        let cluster_wide = self.cluster_wide(&serving).await?;
        if !cluster_wide.is_empty() {
            return Ok(cluster_wide);
        }
        if !local.is_empty() || visible.is_empty() {
            return Ok(local);
        }

        if self.namespace.is_some() {
            return Err(if serving.is_empty() {
                RemoteError::NotServed(namespaces_of(&visible).join(", "))
            } else {
                RemoteError::Unverified(namespaces_of(&serving).join(", "))
            });
        }

        // The namespace of the context is often `default`, which need not be served.
        let cluster_wide = self.cluster_wide(&visible).await?;
        if cluster_wide.is_empty() {
            return Err(RemoteError::Unverified(namespaces_of(&visible).join(", ")));
        }
        Ok(cluster_wide)
    }

    /// Returns the `gateways` that belong to cluster-wide installations.
    async fn cluster_wide(&self, gateways: &[Pod]) -> Result<Vec<Pod>, RemoteError> {
        let mut found = Vec::new();
        for installation in gateways.chunk_by(|left, right| left.namespace() == right.namespace()) {
            if self.is_cluster_wide(&installation[0]).await? {
                found.extend_from_slice(installation);
            }
        }
        Ok(found)
    }

    /// Returns the `gateways` that claim to serve the namespace, or none if the user may not read it.
    async fn serving(&self, gateways: &[Pod]) -> Result<Vec<Pod>, RemoteError> {
        let api = Api::<Namespace>::all(self.client());
        let found = unless_forbidden(api.get_opt(self.namespace()).await)?;
        let namespace = match (found, &self.namespace) {
            (Some(Some(namespace)), _) => namespace,
            (Some(None), Some(name)) => return Err(RemoteError::NoNamespace(name.clone())),
            _ => return Ok(Vec::new()),
        };

        let serving = gateways.iter().filter(|pod| serves(pod, &namespace));
        Ok(serving.cloned().collect())
    }

    /// Returns whether a gateway may scale workloads everywhere, which no tenant can grant.
    /// Returns `false` if the user may neither ask that, nor read the chart's binding.
    pub(crate) async fn is_cluster_wide(&self, pod: &Pod) -> Result<bool, RemoteError> {
        let namespace = pod.namespace().unwrap_or_default();
        let spec = pod.spec.clone().unwrap_or_default();
        let account = spec.service_account_name.unwrap_or_default();
        let access = ResourceAttributes {
            verb: Some("patch".to_owned()),
            group: Some("apps".to_owned()),
            resource: Some("deployments".to_owned()),
            subresource: Some("scale".to_owned()),
            ..ResourceAttributes::default()
        };

        let review = rbac::review_access(self.client(), &namespace, &account, access);
        match unless_forbidden(review.await)? {
            Some(is_allowed) => Ok(is_allowed == Some(true)),
            None => self.has_cluster_role(&namespace, &account).await,
        }
    }

    /// Returns whether the chart has bound the ClusterRole of gateways to a ServiceAccount. The chart
    /// lets those who may view the cluster read that binding.
    async fn has_cluster_role(&self, namespace: &str, account: &str) -> Result<bool, RemoteError> {
        let name = format!("slimfaas-{namespace}");
        let api = Api::<ClusterRoleBinding>::all(self.client());
        let Some(binding) = unless_forbidden(api.get_opt(&name).await)?.flatten() else {
            return Ok(false);
        };

        let mut subjects = binding.subjects.iter().flatten();
        let is_bound = subjects.any(|subject| {
            subject.namespace.as_deref() == Some(namespace) && subject.name == account
        });
        Ok(is_bound && binding.role_ref.name == name)
    }

    /// Lists what [`manifests`] examines: in the selected namespace, or else in all that
    /// the user may read.
    ///
    /// # Errors
    /// Fails if the API server does not respond, the selected namespace does not exist, or the user
    /// may list no workloads.
    pub(crate) async fn objects(&self) -> Result<ClusterObjects, RemoteError> {
        let mut found = ClusterObjects::default();
        let namespaces = resource("", "v1", "Namespace");
        found.add(&namespaces, self.selected_namespaces(&namespaces).await?);

        for resource in namespaced_resources() {
            found.add(&resource, self.list_selected(&resource).await?);
        }
        // A check of no workloads would pass.
        let mut kinds = KINDS.iter().map(|info| info.api_resource().kind);
        if kinds.all(|kind| found.forbidden.contains(&kind)) {
            return Err(RemoteError::NoWorkloads(self.namespace().to_owned()));
        }

        // Gateways and agents serve other namespaces than their own.
        for (resource, labels) in [
            (resource("apps", "v1", "StatefulSet"), GATEWAYS),
            (resource("apps", "v1", "DaemonSet"), AGENTS),
        ] {
            let api = Api::all_with(self.client.clone(), &resource);
            let listed = list(api, labels).await?;
            found.lacks_installations |= listed.is_none();
            found.add(&resource, listed);
        }
        for (resource, labels) in [
            (resource("", "v1", "ServiceAccount"), INSTALLATION_LABEL),
            (resource("", "v1", "Node"), ""),
        ] {
            let api = Api::all_with(self.client.clone(), &resource);
            found.add(&resource, list(api, labels).await?);
        }
        if found.objects.iter().any(manifests::is_removable_node) {
            let volumes = resource("", "v1", "PersistentVolume");
            let api = Api::all_with(self.client.clone(), &volumes);
            found.add(&volumes, list(api, "").await?);
        }
        let options = manifests::option_references(&found.objects);
        self.add_referenced(options, &mut found).await?;

        // A rule of any namespace can name a Service. Without Istio, a user with a Role is denied
        // this list too, which deserves no warning.
        let rules = destination_rule::api_resource();
        match self.list_widely(&rules).await {
            Ok(None) => {}
            Err(kube::Error::Api(status)) if status.code == NOT_FOUND => {}
            listed => found.add(&rules, listed?),
        }

        // Few users may list these, and the gateway keeps their workloads up anyway.
        for resource in ExtensionKind::ALL.map(ExtensionKind::api_resource) {
            let api = Api::all_with(self.client.clone(), &resource);
            if let Some(extensions) = list(api, "").await? {
                found.add(&resource, Some(extensions));
            }
        }

        // Most of these kinds are not installed, and the gateway notices their objects anyway.
        for kind in manifests::policy_kinds(&found.objects) {
            let resource = plugin_policy::api_resource(&kind);
            let listed = match kind.scope {
                ResourceScope::Namespaced => self.list_selected(&resource).await,
                ResourceScope::Cluster => list(Api::all_with(self.client(), &resource), "").await,
            };
            match listed {
                Ok(None) => {}
                Err(kube::Error::Api(status)) if status.code == NOT_FOUND => {}
                listed => found.add(&resource, listed?),
            }
        }

        for custom in manifests::custom_kinds(&found.objects) {
            let resource = KindInfo::of(custom.leak()).api_resource();
            match self.list_selected(&resource).await {
                // The kind is not installed.
                Err(kube::Error::Api(status)) if status.code == NOT_FOUND => {}
                listed => found.add(&resource, listed?),
            }
        }
        Ok(found)
    }

    /// Adds those of the referenced objects that exist to `found`.
    ///
    /// # Errors
    /// Fails if the API server does not respond.
    pub(crate) async fn add_referenced(
        &self,
        references: BTreeSet<DataReference>,
        found: &mut ClusterObjects,
    ) -> Result<(), RemoteError> {
        for reference in references {
            let resource = resource("", "v1", reference.kind);
            let api = Api::<DynamicObject>::namespaced_with(
                self.client.clone(),
                &reference.namespace,
                &resource,
            );
            let object = unless_forbidden(api.get_opt(&reference.name).await)?;
            found.add(&resource, object.map(Vec::from_iter));
        }
        Ok(())
    }

    /// Adds the pods to `found`.
    ///
    /// # Errors
    /// Fails if the API server does not respond.
    pub(crate) async fn add_pods(&self, found: &mut ClusterObjects) -> Result<(), RemoteError> {
        let resource = resource("", "v1", "Pod");
        found.add(&resource, self.list_selected(&resource).await?);
        Ok(())
    }

    /// Reads the Namespaces whose objects [`Self::list_selected`] lists.
    async fn selected_namespaces(
        &self,
        resource: &ApiResource,
    ) -> Result<ListedObjects, RemoteError> {
        let api = Api::<DynamicObject>::all_with(self.client.clone(), resource);
        if self.namespace.is_none()
            && let Some(all) = list(api.clone(), "").await?
        {
            return Ok(Some(all));
        }

        match unless_forbidden(api.get_opt(self.namespace()).await)? {
            Some(Some(namespace)) => Ok(Some(vec![namespace])),
            Some(None) => Err(RemoteError::NoNamespace(self.namespace().to_owned())),
            // A user who may not read namespaces may still read their objects.
            None => Ok(None),
        }
    }

    /// Lists a resource in the selected namespace, or without one like [`Self::list_widely`].
    async fn list_selected(&self, resource: &ApiResource) -> kube::Result<ListedObjects> {
        match self.namespace {
            Some(_) => self.list_in_namespace(resource).await,
            None => self.list_widely(resource).await,
        }
    }

    /// Lists a resource everywhere if the user may, and otherwise in one namespace.
    async fn list_widely(&self, resource: &ApiResource) -> kube::Result<ListedObjects> {
        match list(Api::all_with(self.client.clone(), resource), "").await? {
            Some(everywhere) => Ok(Some(everywhere)),
            None => self.list_in_namespace(resource).await,
        }
    }

    /// Lists a resource in the selected or the default namespace.
    async fn list_in_namespace(&self, resource: &ApiResource) -> kube::Result<ListedObjects> {
        let api = Api::namespaced_with(self.client.clone(), self.namespace(), resource);
        list(api, "").await
    }

    /// Asks the API server whether a gateway has a permission. Returns `None` if the user may not
    /// ask that.
    ///
    /// # Errors
    /// Fails if the API server does not respond.
    pub(crate) async fn is_granted(
        &self,
        permission: &Permission,
    ) -> Result<Option<bool>, RemoteError> {
        let Permission {
            account, target, ..
        } = permission;
        let path = target.resource.as_str();
        let (resource, subresource) = path.split_once('/').unwrap_or((path, ""));
        let access = ResourceAttributes {
            namespace: Some(permission.namespace.clone()),
            group: Some(target.group.to_owned()),
            resource: Some(resource.to_owned()),
            subresource: Some(subresource.to_owned()),
            verb: Some(permission.verb.to_owned()),
            name: Some(target.name.to_owned()),
            ..ResourceAttributes::default()
        };

        let client = self.client.clone();
        let reviewed = rbac::review_access(client, &account.namespace, &account.name, access).await;
        Ok(unless_forbidden(reviewed)?.flatten())
    }
}

fn serves(gateway: &Pod, namespace: &Namespace) -> bool {
    manifests::gateway_container(gateway).is_some_and(|(_, config)| {
        NamespaceSelection::of(&config)
            .select(&namespace.name_any(), namespace.metadata.clone())
            .is_some()
    })
}

fn namespaces_of(pods: &[Pod]) -> Vec<String> {
    let mut namespaces: Vec<String> = pods.iter().filter_map(ResourceExt::namespace).collect();
    namespaces.dedup();
    namespaces
}

/// Returns the namespaced resources that [`manifests`] examines.
fn namespaced_resources() -> Vec<ApiResource> {
    let mut resources: Vec<_> = KINDS.iter().map(KindInfo::api_resource).collect();
    resources.extend([
        resource("apps", "v1", "DaemonSet"),
        resource("batch", "v1", "CronJob"),
        resource("autoscaling", "v2", "HorizontalPodAutoscaler"),
        resource("policy", "v1", "PodDisruptionBudget"),
        resource("networking.k8s.io", "v1", "Ingress"),
        resource("networking.k8s.io", "v1", "NetworkPolicy"),
        resource("", "v1", "Service"),
        resource("", "v1", "PersistentVolumeClaim"),
    ]);
    resources
}

pub(crate) fn resource(group: &str, version: &str, kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind))
}

/// Returns `None` if the list is forbidden.
async fn list(api: Api<DynamicObject>, labels: &str) -> kube::Result<ListedObjects> {
    let params = ListParams::default().labels(labels);
    unless_forbidden(api.collection().list(&params).await)
}

fn unless_forbidden<T>(result: kube::Result<T>) -> kube::Result<Option<T>> {
    match result {
        Err(kube::Error::Api(status)) if status.code == FORBIDDEN => Ok(None),
        result => result.map(Some),
    }
}

impl RemoteGateway {
    pub(crate) fn pod(&self) -> &Pod {
        &self.pod
    }

    /// Returns the pod's namespace.
    pub(crate) fn namespace(&self) -> String {
        self.pod.namespace().unwrap_or_default()
    }

    /// Returns the administrator's token, or else the viewer's, if the user may read the pod's
    /// Secret with them.
    pub(crate) async fn token(&self) -> Option<String> {
        let mut volumes = self.pod.spec.as_ref()?.volumes.iter().flatten();
        let volume = volumes.find(|volume| volume.name == "admin-token");
        let mounted = volume.and_then(|volume| volume.secret.as_ref()?.secret_name.as_deref());
        let secret_name = mounted.unwrap_or(GatewaySecret::AdminToken.name());

        let secrets = Api::<Secret>::namespaced(self.client.clone(), &self.namespace());
        let data = secrets.get(secret_name).await.ok()?.data?;

        let ByteString(token) = data.get("token").or(data.get("viewer-token"))?;
        let first_line = str::from_utf8(token).ok()?.lines().next()?;
        Some(first_line.to_owned())
    }

    /// Forwards the connections of `listener` to the pod's port of this name, as
    /// `kubectl port-forward` does. Reports failures to `failed`.
    pub(crate) async fn forward(
        self,
        name: &str,
        listener: TcpListener,
        failed: fn(io::Error),
    ) -> ! {
        let pods = Api::namespaced(self.client.clone(), &self.namespace());
        let mut tunnels = JoinSet::new();

        loop {
            let accepted = listener.accept().await;
            while tunnels.try_join_next().is_some() {}

            match (self.port_named(name), accepted) {
                (Ok(port), Ok((client, _))) => {
                    let tunnel = tunnel(pods.clone(), self.pod.name_any(), port, client);
                    tunnels.spawn(async move { tunnel.await.map_err(failed) });
                }
                (Err(error), _) | (_, Err(error)) => failed(error),
            }
        }
    }

    fn port_named(&self, name: &str) -> io::Result<u16> {
        let port = PodFacts::of(&self.pod).and_then(|facts| facts.ports.lookup(name));
        let pod = self.pod.name_any();
        port.ok_or_else(|| io::Error::other(format!("pod {pod} has no port named {name}")))
    }
}

async fn tunnel(pods: Api<Pod>, pod: String, port: u16, mut client: TcpStream) -> io::Result<()> {
    let mut forwarder = pods
        .portforward(&pod, &[port])
        .await
        .map_err(io::Error::other)?;
    let mut stream = forwarder.take_stream(port).expect("the port was requested");

    // Either side may end the connection with a reset.
    let _ = tokio::io::copy_bidirectional(&mut client, &mut stream).await;
    forwarder.abort();
    Ok(())
}

#[cfg(test)]
mod tests {
    use kube::client::Body;

    use super::*;

    /// Returns the namespaces of the DestinationRules that `check --namespace shop` reads, if their
    /// list in all namespaces is answered with this status.
    async fn namespaces_of_rules(status_everywhere: u16) -> Vec<Value> {
        let rule = |namespace| json!({"metadata": {"namespace": namespace, "uid": namespace}});
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let (code, items) = match request.uri().path() {
                "/apis/networking.istio.io/v1/destinationrules" => {
                    (status_everywhere, vec![rule("edge"), rule("shop")])
                }
                "/apis/networking.istio.io/v1/namespaces/shop/destinationrules" => {
                    (200, vec![rule("shop")])
                }
                "/apis/apps/v1/namespaces/shop/deployments" => (200, Vec::new()),
                _ => (FORBIDDEN, Vec::new()),
            };

            let body = json!({"code": code, "metadata": {}, "items": items}).to_string();
            let response = http::Response::builder().status(code);
            std::future::ready(response.body(Body::from(body.into_bytes())))
        });
        let cluster = RemoteCluster {
            client: Client::new(server, "default"),
            namespace: Some("shop".to_owned()),
        };

        let found = cluster.objects().await.unwrap();
        let rules = found.objects.iter();
        rules
            .map(|rule| rule["metadata"]["namespace"].clone())
            .collect()
    }

    #[tokio::test]
    async fn reads_the_destination_rules_of_all_namespaces_if_it_may() {
        assert_eq!(namespaces_of_rules(200).await, ["edge", "shop"]);
        assert_eq!(namespaces_of_rules(FORBIDDEN).await, ["shop"]);
    }

    /// Returns the origin of `check --namespace shop` for a user who may list these paths.
    async fn origin_with(allowed: &'static [&str]) -> Result<Origin, RemoteError> {
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let path = request.uri().path().trim_start_matches("/apis/apps/v1/");
            let code = if allowed.contains(&path) {
                200
            } else {
                FORBIDDEN
            };

            let body = json!({"code": code, "metadata": {}, "items": []}).to_string();
            let response = http::Response::builder().status(code);
            std::future::ready(response.body(Body::from(body.into_bytes())))
        });
        let cluster = RemoteCluster {
            client: Client::new(server, "default"),
            namespace: Some("shop".to_owned()),
        };

        Ok(cluster.objects().await?.origin())
    }

    #[tokio::test]
    async fn the_origin_says_whether_gateways_and_agents_were_listed() {
        const OWN: &str = "namespaces/shop/statefulsets";

        for (allowed, expected) in [
            (&["namespaces/shop/deployments"][..], Origin::Tenant),
            (&[OWN], Origin::Tenant),
            (&[OWN, "statefulsets"], Origin::Tenant),
            (&[OWN, "statefulsets", "daemonsets"], Origin::Cluster),
        ] {
            assert_eq!(origin_with(allowed).await.unwrap(), expected, "{allowed:?}");
        }
        assert!(matches!(
            origin_with(&[]).await,
            Err(RemoteError::NoWorkloads(_))
        ));
    }

    /// Looks for a gateway without `--namespace`, where each of the `namespaces` has a pod with its
    /// label. Only that in `slimfaas` has the chart's ClusterRoleBinding.
    async fn gateway_among(namespaces: &'static [&str]) -> Result<RemoteGateway, RemoteError> {
        let pod = |namespace: &&str| {
            json!({
                "metadata": {"namespace": namespace, "name": "slimfaas-0", "uid": namespace},
                "spec": {"serviceAccountName": "slimfaas", "containers": []},
            })
        };
        let pods: Vec<Value> = namespaces.iter().map(pod).collect();
        let binding = json!({
            "metadata": {},
            "roleRef": {"apiGroup": "", "kind": "ClusterRole", "name": "slimfaas-slimfaas"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "slimfaas", "name": "slimfaas"}],
        });

        let server = tower::service_fn(move |request: http::Request<Body>| {
            let (code, body) = match request.uri().path() {
                "/api/v1/pods" => (200, json!({"metadata": {}, "items": pods})),
                "/api/v1/namespaces/default/pods" => (200, json!({"metadata": {}, "items": []})),
                path if path.ends_with("/slimfaas-slimfaas") => (200, binding.clone()),
                _ => (FORBIDDEN, json!({"code": FORBIDDEN, "metadata": {}})),
            };

            let response = http::Response::builder().status(code);
            std::future::ready(response.body(Body::from(body.to_string().into_bytes())))
        });
        let cluster = RemoteCluster {
            client: Client::new(server, "default"),
            namespace: None,
        };

        cluster.gateway().await
    }

    #[tokio::test]
    async fn accepts_only_a_cluster_wide_gateway_from_another_namespace() {
        let found = gateway_among(&["rival", "slimfaas"]).await.unwrap();
        assert_eq!(found.namespace(), "slimfaas");

        assert!(matches!(
            gateway_among(&["rival"]).await,
            Err(RemoteError::Unverified(_))
        ));
    }

    #[test]
    fn an_unserved_namespace_is_offered_the_label_before_a_group() {
        let message = RemoteError::NotServed("slimfaas".to_owned()).to_string();

        let (for_functions, _) = message.split_once("SlimFaas/Group").unwrap();
        assert!(for_functions.contains("slimfaas.io/served-by=default"));
    }
}
