//! A Service, reduced to what the choice of a function's port needs. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Service, ServicePort};

use super::Uid;

/// A Service that selects pods.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ServiceFacts {
    pub(super) uid: Uid,
    pub(super) name: String,
    pub(super) is_headless: bool,
    /// The TCP ports, in the order of the manifest.
    pub(super) ports: Vec<ServicePort>,
    namespace: String,
    selector: BTreeMap<String, String>,
}

impl ServiceFacts {
    /// Extracts the facts, or returns `None` if the Service does not route by a selector or lacks a required field.
    pub(super) fn of(object: Service) -> Option<Self> {
        let spec = object.spec.filter(|spec| spec.type_.as_deref() != Some("ExternalName"))?;
        let mut ports = spec.ports?;
        ports.retain(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"));
        Some(Self {
            uid: object.metadata.uid?.into(),
            name: object.metadata.name?,
            is_headless: spec.cluster_ip.as_deref() == Some("None"),
            ports,
            namespace: object.metadata.namespace?,
            selector: spec.selector.filter(|selector| !selector.is_empty())?,
        })
    }

    /// Returns whether the Service selects the pods with these labels.
    pub(super) fn selects(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        self.namespace == namespace && self.selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    }
}
