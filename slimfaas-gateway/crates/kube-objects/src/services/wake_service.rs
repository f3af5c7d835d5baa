//! The Service that stands in for a name of a headless Service during sleep. Pure.
//!
//! DNS cannot name a port of the gateways, so the name resolves to this Service's cluster IP. The
//! Service selects the same pods as the name, so a cached answer stays valid after the wake.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};
use slimfaas_model::function::FunctionId;
use slimfaas_model::hash::stable_hash;
use slimfaas_model::plan::WakePort;

use super::slice::FUNCTION;

/// The label with which a StatefulSet names each of its pods.
pub const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";

/// Prefix of all wake Services. Pods get environment variables named after each Service, and the
/// prefix keeps those apart from an application's variables.
const NAME_PREFIX: &str = "slimfaas-wake-";

/// The content of one wake Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WakeService {
    /// The function that a connection wakes.
    pub function: FunctionId,
    /// Name of the headless Service.
    pub headless: String,
    /// The labels of the pods behind the name.
    pub selector: BTreeMap<String, String>,
    /// The TCP ports, which have the same numbers on the Service and the pods.
    pub ports: BTreeSet<u16>,
    /// `spec.publishNotReadyAddresses`.
    pub includes_unready_pods: bool,
    /// `spec.ipFamilies`, with the primary family first.
    pub ip_families: Vec<String>,
}

impl WakeService {
    /// Derives the name from the content, so that gateways need no permission to change Services.
    pub fn name(&self) -> String {
        let content = json!([
            &*self.function.name,
            self.headless,
            self.selector,
            self.ports,
            self.includes_unready_pods,
            self.ip_families,
        ]);
        let hash = stable_hash(&[content.to_string().as_bytes()]);
        format!("{NAME_PREFIX}{hash:016x}")
    }

    /// Returns the ports, with the names that they have in the Service.
    pub fn wake_ports(&self) -> impl Iterator<Item = WakePort> {
        self.ports.iter().map(|&number| WakePort {
            name: Some(format!("tcp-{number}")),
            number,
            pod_port: Some(number),
        })
    }

    /// Returns the object, which is garbage-collected with its `owner`.
    pub fn manifest(&self, owner: &OwnerReference) -> Value {
        let ports: Vec<Value> = self
            .wake_ports()
            .map(|port| json!({"name": port.name, "port": port.number}))
            .collect();
        let family_policy = match self.ip_families.len() {
            0 | 1 => "SingleStack",
            _ => "PreferDualStack",
        };

        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": self.name(),
                "namespace": &*self.function.namespace,
                "labels": {
                    "app.kubernetes.io/managed-by": "slimfaas",
                    "slimfaas.io/headless-service": self.headless,
                },
                "annotations": {FUNCTION: &*self.function.name},
                "ownerReferences": [owner],
            },
            "spec": {
                "selector": self.selector,
                "ports": ports,
                "publishNotReadyAddresses": self.includes_unready_pods,
                "ipFamilies": self.ip_families,
                "ipFamilyPolicy": family_policy,
            },
        })
    }
}

/// Returns the function of a wake Service, and `None` for any other Service.
pub(crate) fn function_of(service: &ObjectMeta) -> Option<FunctionId> {
    if !service.name.as_ref()?.starts_with(NAME_PREFIX) {
        return None;
    }
    let name = service.annotations.as_ref()?.get(FUNCTION)?;
    Some(FunctionId::new(service.namespace.as_ref()?, name))
}

/// Returns the name of the ClusterRoleBinding that owns a wake Service.
pub(crate) fn binding_of(service: &ObjectMeta) -> Option<Box<str>> {
    let mut owners = service.owner_references.iter().flatten();
    let owner = owners.find(|owner| owner.kind == "ClusterRoleBinding")?;
    Some(owner.name.as_str().into())
}
