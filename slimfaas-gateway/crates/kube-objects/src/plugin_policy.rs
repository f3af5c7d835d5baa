//! The policies of network plugins, such as a CiliumNetworkPolicy, and the cluster-wide ones of
//! Kubernetes. Pure.
//!
//! Each kind has a language of its own, so the gateway only notices that such a policy exists.

use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use slimfaas_config::policy_kinds::{PluginPolicyKind, ResourceScope};

use crate::object::Uid;

/// Returns the API resource of a kind.
pub fn api_resource(kind: &PluginPolicyKind) -> ApiResource {
    let names = GroupVersionKind::gvk(&kind.group, &kind.version, &kind.kind);
    ApiResource::from_gvk_with_plural(&names, &kind.plural)
}

/// A policy that the gateway cannot read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginPolicy {
    /// UID of the policy.
    pub uid: Uid,
    /// Its namespace; `None` if it may apply to all.
    pub namespace: Option<String>,
    /// Its kind and name, such as `CiliumNetworkPolicy.cilium.io shop/web`. The group tells
    /// Calico's NetworkPolicy from that of Kubernetes.
    pub title: String,
    /// A number that changes with its rules.
    pub generation: i64,
}

impl PluginPolicy {
    /// Extracts the facts, or returns `None` if the object lacks a required field.
    pub fn of(kind: &PluginPolicyKind, object: DynamicObject) -> Option<Self> {
        let metadata = object.metadata;
        let namespace = match kind.scope {
            ResourceScope::Namespaced => Some(metadata.namespace?),
            ResourceScope::Cluster => None,
        };
        let name = match &namespace {
            Some(namespace) => format!("{namespace}/{}", metadata.name?),
            None => metadata.name?,
        };

        Some(Self {
            uid: metadata.uid?.into(),
            namespace,
            title: format!("{}.{} {name}", kind.kind, kind.group),
            generation: metadata.generation.unwrap_or_default(),
        })
    }
}
