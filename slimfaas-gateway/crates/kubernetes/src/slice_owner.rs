//! Names the owner of the gateways' EndpointSlices and wake Services. It is a binding that the
//! chart has only while Services may wake functions, so that Kubernetes deletes these objects once
//! no gateway maintains them.

use std::sync::Arc;

use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Api, Client, Resource};
use slimfaas_kube_objects::namespaces::NamespaceSelection;

/// Name of the RoleBinding in the gateway's own namespace. The name of the ClusterRoleBinding adds
/// a dot and that namespace.
const ROLE_BINDING: &str = "slimfaas-services";

pub(crate) enum SliceOwner {
    RoleBinding {
        namespace: Arc<str>,
    },
    /// For the namespaces that join by a label.
    ClusterRoleBinding {
        name: String,
    },
}

impl SliceOwner {
    /// Returns the owner in `namespace`, for the installation with this selection.
    pub(crate) fn of(served: &NamespaceSelection, namespace: &Arc<str>) -> Self {
        if served.is_own(namespace) {
            let namespace = Arc::clone(namespace);
            Self::RoleBinding { namespace }
        } else {
            let name = format!("{ROLE_BINDING}.{}", served.own);
            Self::ClusterRoleBinding { name }
        }
    }

    /// Returns whether a slice with these owners is this installation's to change and delete. A
    /// namespace can have the RoleBinding of only one installation.
    pub(crate) fn accepts(&self, owners: &[OwnerReference]) -> bool {
        match self {
            Self::RoleBinding { .. } => true,
            Self::ClusterRoleBinding { name } => owners
                .iter()
                .any(|owner| owner.kind == ClusterRoleBinding::kind(&()) && owner.name == *name),
        }
    }

    pub(crate) async fn read_reference(&self, client: Client) -> kube::Result<OwnerReference> {
        let reference = match self {
            Self::RoleBinding { namespace } => {
                let api = Api::<RoleBinding>::namespaced(client, namespace);
                api.get_metadata(ROLE_BINDING).await?.owner_ref(&())
            }
            Self::ClusterRoleBinding { name } => {
                let api = Api::<ClusterRoleBinding>::all(client);
                api.get_metadata(name).await?.owner_ref(&())
            }
        };
        // Every stored object has a name and a UID.
        Ok(reference.unwrap_or_default())
    }
}
