//! A Service, reduced to what the gateway needs. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use slimfaas_config::annotations;
use slimfaas_model::function::{FunctionId, WorkloadKind};

use crate::Uid;

/// A Service that selects pods, or names a function.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ServiceFacts {
    pub(crate) uid: Uid,
    pub(crate) name: String,
    pub(crate) is_headless: bool,
    /// The cluster IPs.
    pub(crate) addresses: Vec<IpAddr>,
    /// The TCP ports, in the order of the manifest.
    pub(crate) ports: Vec<ServicePort>,
    /// `internalTrafficPolicy` is `Local`.
    pub(crate) is_node_local: bool,
    /// The function in `SlimFaas/Service`, if the Service has no selector.
    pub(crate) function: Option<FunctionId>,
    namespace: String,
    selector: BTreeMap<String, String>,
}

impl ServiceFacts {
    /// Extracts the facts, or returns `None` if the Service leads to no pod or function, or lacks a
    /// required field.
    pub(crate) fn of(object: Service) -> Option<Self> {
        let spec = object
            .spec
            .filter(|spec| spec.type_.as_deref() != Some("ExternalName"))?;
        let mut ports = spec.ports?;
        ports.retain(|port| {
            port.protocol
                .as_deref()
                .is_none_or(|protocol| protocol == "TCP")
        });
        let (namespace, selector) = (
            object.metadata.namespace?,
            spec.selector.unwrap_or_default(),
        );
        let named = object
            .metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(annotations::SERVICE));
        let function = if selector.is_empty() {
            Some(FunctionId::new(&namespace, named?.trim()))
        } else {
            None
        };
        Some(Self {
            uid: object.metadata.uid?.into(),
            name: object.metadata.name?,
            is_headless: spec.cluster_ip.as_deref() == Some("None"),
            addresses: spec
                .cluster_ips
                .iter()
                .flatten()
                .filter_map(|address| address.parse().ok())
                .collect(),
            ports,
            is_node_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
            function,
            namespace,
            selector,
        })
    }

    /// Returns whether the Service selects pods of a workload, by its template's `labels` or those
    /// of its controller.
    pub(crate) fn selects(
        &self,
        id: &FunctionId,
        kind: WorkloadKind,
        labels: &BTreeMap<String, String>,
    ) -> bool {
        let is_stateful = kind == WorkloadKind::StatefulSet;
        let has_label = |(key, value): (&String, &String)| match key.as_str() {
            "statefulset.kubernetes.io/pod-name" | "controller-revision-hash" => {
                is_stateful
                    && value
                        .rsplit_once('-')
                        .is_some_and(|(owner, _)| owner == &*id.name)
            }
            "apps.kubernetes.io/pod-index" => is_stateful,
            // The hash does not show its Deployment, so another label must.
            "pod-template-hash" => !is_stateful && self.selector.len() > 1,
            _ => labels.get(key) == Some(value),
        };
        *self.namespace == *id.namespace
            && self.function.is_none()
            && self.selector.iter().all(has_label)
    }
}
