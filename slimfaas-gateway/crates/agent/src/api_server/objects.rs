//! The objects that the node agent watches, and their changes. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Namespace, Secret, Service, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;
use slimfaas_kube_objects::installation::{AGENT_NAME, Installation, declared_label};
use slimfaas_kube_objects::namespaces::effective_labels;
use slimfaas_kube_objects::services::slice::ServiceSlice;

pub(crate) use super::pods::{NodePod, PidNamespace, PodAccess};
use crate::limits::AgentLimit;

/// One of the agent's watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AgentWatch {
    /// The pods of the agent's node.
    LocalPods,
    /// The pods of all other nodes.
    RemotePods,
    /// The ServiceAccounts of gateways.
    Installations,
    /// The agents' Secret.
    Secret,
    /// The agents' DaemonSet.
    DaemonSet,
    /// The agents' ServiceAccount.
    ServiceAccount,
    /// The agents' namespace.
    Namespace,
    /// All Namespaces, for their groups and labels.
    AllNamespaces,
    /// The ClusterRoleBindings with the policies of installations.
    NamespacePolicies,
    /// All Services of the cluster.
    Services,
    /// The EndpointSlices that gateways write.
    Slices,
}

/// An event of one of the agent's watches.
pub(crate) enum NodeChange {
    /// A pod was added or has changed.
    Pod(Box<NodePod>),
    /// The group of a Namespace has changed. [`NodePod::inherit_group`] applies that to the pods
    /// that were reported earlier.
    Group {
        /// Name of the Namespace.
        namespace: Arc<str>,
        /// Name of the group; `None` if there is none any more.
        name: Option<Arc<str>>,
    },
    /// A Namespace was added or has changed.
    Labels(NamespaceLabels),
    /// The ServiceAccount of an installation was added or has changed.
    Installation(Installation, InstallationAccount),
    /// The Secret with this UID was created or has changed.
    Secret(Arc<str>, AgentSecret),
    /// The Service with this UID was added or has changed.
    Service(Arc<str>, Box<NodeService>),
    /// The EndpointSlice with this UID was added or has changed.
    Slice(Arc<str>, Box<ServiceSlice>),
    /// The agents' DaemonSet, ServiceAccount or namespace exists, and is not terminating.
    AgentObject {
        /// Kind of the object.
        watch: AgentWatch,
        /// UID of the object.
        uid: Arc<str>,
        /// The object's annotation enables the log of the eBPF programs.
        enables_log: bool,
    },
    /// An object in this namespace was truncated or ignored.
    Exceeded(AgentLimit, Arc<str>),
    /// The object with this UID has ended or was deleted.
    Gone(AgentWatch, Arc<str>),
    /// All existing objects were reported.
    Listed(AgentWatch),
    /// The watch failed and restarts.
    Failed(AgentWatch, String),
}

/// An event of the watches of RBAC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RbacEvent {
    /// All kinds are listed, and their changes are reported from now on. Earlier ones may have been
    /// missed.
    Listed,
    /// Permissions may have changed.
    Changed(RbacScope),
    /// A watch has failed with this error, so changes are missed until the next [`Self::Listed`].
    Failed(String),
}

/// The permissions that an RBAC object can affect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RbacScope {
    /// Those of any subject in this namespace.
    Namespace(Arc<str>),
    /// Those of this ServiceAccount in any namespace.
    Account(Installation),
    /// Any.
    Cluster,
}

/// The addresses of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeService {
    /// Namespace of the Service.
    pub(crate) namespace: Arc<str>,
    /// Name of the Service.
    pub(crate) name: String,
    /// The cluster IPs, which the API server assigns to no other Service.
    pub(crate) addresses: Vec<IpAddr>,
    /// Names and numbers of the ports.
    pub(crate) ports: Vec<(String, u16)>,
}

impl NodeService {
    /// Maximum number of ports that are kept. The API server has no limit.
    pub(super) const PORTS_MAX: usize = 32;

    /// Converts a Service, or returns `None` if it has no selector or no cluster IP.
    pub(super) fn of(object: &Service) -> Option<Self> {
        let spec = object.spec.as_ref()?;
        let cluster_ips = spec.cluster_ips.iter().flatten();
        let addresses: Vec<IpAddr> = cluster_ips.filter_map(|ip| ip.parse().ok()).collect();
        if spec.selector.is_none() || addresses.is_empty() {
            return None;
        }

        let mut ports = Vec::new();
        for port in spec.ports.as_ref()?.iter().take(Self::PORTS_MAX) {
            if let Ok(number) = port.port.try_into() {
                ports.push((port.name.clone().unwrap_or_default(), number));
            }
        }

        Some(Self {
            namespace: object.namespace()?.into(),
            name: object.metadata.name.clone()?,
            addresses,
            ports,
        })
    }
}

/// The namespaces that a SubjectAccessReview asks about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReviewScope {
    /// All namespaces.
    Cluster,
    /// The namespace of this name.
    Namespace(Arc<str>),
}

/// One version of an installation's ServiceAccount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InstallationAccount {
    /// UID of the ServiceAccount.
    pub(crate) uid: Arc<str>,
    /// The resource version, which changes with each update.
    pub(crate) version: String,
    /// The `KEY=VALUE` by which namespaces join; `None` if the installation serves only its own.
    pub(crate) namespace_label: Option<String>,
}

impl InstallationAccount {
    pub(super) fn of(object: &ServiceAccount) -> Option<Self> {
        Some(Self {
            uid: object.uid()?.into(),
            version: object.resource_version().unwrap_or_default(),
            namespace_label: declared_label(object.annotations()).map(str::to_owned),
        })
    }
}

/// The labels of a Namespace, by which it may join an installation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamespaceLabels {
    /// UID of the Namespace.
    pub(crate) uid: Arc<str>,
    /// Name of the Namespace.
    pub(crate) name: Arc<str>,
    /// Each label as `KEY=VALUE`.
    pub(crate) labels: BTreeSet<String>,
}

impl NamespaceLabels {
    pub(super) fn of(object: &Namespace) -> Option<Self> {
        let labels = effective_labels(&object.metadata).into_iter();
        Some(Self {
            uid: object.uid()?.into(),
            name: object.name_any().into(),
            labels: labels
                .map(|(key, value)| format!("{key}={value}"))
                .collect(),
        })
    }
}

/// One version of the agents' Secret.
#[derive(Clone)]
pub(crate) struct AgentSecret(pub(super) Box<Secret>);

impl AgentSecret {
    /// Returns an empty Secret, to be garbage-collected with the agents' ServiceAccount if its UID
    /// is given.
    pub(crate) fn owned_by(service_account: Option<&str>) -> Self {
        let mut secret = Secret::default();
        secret.metadata.name = Some(AGENT_NAME.to_owned());

        if let Some(uid) = service_account {
            secret.owner_references_mut().push(OwnerReference {
                api_version: "v1".to_owned(),
                kind: "ServiceAccount".to_owned(),
                name: AGENT_NAME.to_owned(),
                uid: uid.to_owned(),
                ..OwnerReference::default()
            });
        }
        Self(Box::new(secret))
    }

    /// Returns the value of an entry, unless it is missing or not text.
    pub(crate) fn get(&self, entry: &str) -> Option<&str> {
        str::from_utf8(&self.0.data.as_ref()?.get(entry)?.0).ok()
    }

    /// Sets or removes an entry.
    pub(crate) fn set(&mut self, entry: &str, value: Option<String>) {
        let data = self.0.data.get_or_insert_default();
        match value {
            Some(value) => data.insert(entry.to_owned(), ByteString(value.into_bytes())),
            None => data.remove(entry),
        };
    }
}
