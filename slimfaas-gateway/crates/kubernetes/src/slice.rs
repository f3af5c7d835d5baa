//! The EndpointSlice that makes the gateways a further endpoint of a function's Service. It is the
//! only record of the function's port on the gateways and of the state of its switch; gateways and
//! node agents read it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use serde_json::{Value, json};
use slimfaas_model::function::FunctionId;
use slimfaas_model::switch::SliceMode;

/// Selects these slices. The EndpointSlice controller leaves those of other managers alone.
pub(crate) const SELECTOR: &str = "endpointslice.kubernetes.io/managed-by=slimfaas";
/// Name of the RoleBinding that allows the slices of a namespace. It owns them, so uninstalling
/// removes them.
pub(crate) const OWNER: &str = "slimfaas-services";

const SERVICE_NAME: &str = "kubernetes.io/service-name";
const FUNCTION: &str = "slimfaas.io/function";
const POD_PORT: &str = "slimfaas.io/pod-port";
const CLOSING: &str = "slimfaas.io/closing";

/// Limits on what is read of a slice, which a tenant may have written.
const NAME_MAX: usize = 253;
const GATEWAYS_MAX: usize = 16;
pub(crate) const PORTS_MAX: usize = 8;

/// The content of one slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSlice {
    /// The function, in the namespace of the slice and its Service.
    pub function: FunctionId,
    /// Name of the Service.
    pub service: String,
    /// Names of the Service's ports that lead to the function's port. A Service's only port may
    /// have an empty name.
    pub port_names: Vec<String>,
    /// The function's port on the gateways.
    pub gateway_port: u16,
    /// The port of the function's pods; `None` if the Service has no selector, so that nothing is
    /// redirected.
    pub pod_port: Option<u16>,
    /// The slice has the address type IPv6.
    pub is_ipv6: bool,
    /// Addresses of the ready gateways, with their nodes.
    pub gateways: Vec<(IpAddr, Option<Arc<str>>)>,
    /// The role of the gateways.
    pub mode: SliceMode,
}

impl ServiceSlice {
    /// Reads a slice, or returns `None` if it lacks a part.
    pub(crate) fn of(object: &EndpointSlice) -> Option<Self> {
        let annotation = |key: &str| {
            object
                .annotations()
                .get(key)
                .filter(|text| text.len() <= NAME_MAX)
        };
        let port = object.ports.as_ref()?.first()?;
        let endpoints = || object.endpoints.iter().take(GATEWAYS_MAX);
        let is_active = endpoints().any(|it| {
            it.conditions
                .as_ref()
                .is_some_and(|it| it.ready == Some(true))
        });
        let gateways = endpoints().filter_map(|it| {
            Some((
                it.addresses.first()?.parse().ok()?,
                it.node_name.as_deref().map(Arc::from),
            ))
        });
        Some(Self {
            function: FunctionId::new(&object.namespace()?, annotation(FUNCTION)?),
            service: object
                .labels()
                .get(SERVICE_NAME)
                .filter(|name| object.name_any() == name_for(name))?
                .clone(),
            port_names: object
                .ports
                .iter()
                .flatten()
                .take(PORTS_MAX)
                .map(|it| it.name.clone().unwrap_or_default())
                .collect(),
            gateway_port: port.port?.try_into().ok()?,
            pod_port: annotation(POD_PORT).and_then(|text| text.parse().ok()),
            is_ipv6: object.address_type == "IPv6",
            gateways: gateways.collect(),
            mode: match annotation(CLOSING).and_then(|text| text.parse().ok()) {
                Some(id) => SliceMode::Closing(id),
                None if is_active => SliceMode::Active,
                None => SliceMode::Standby,
            },
        })
    }

    /// Returns the object for server-side apply, given the UID of the RoleBinding [`OWNER`].
    pub(crate) fn manifest(&self, owner: &str) -> Value {
        // Proxies use a serving, terminating endpoint only if no other one is ready (KEP-1669).
        // They disagree on what a missing condition means.
        let is_active = self.mode != SliceMode::Standby;
        let conditions = json!({"ready": is_active, "serving": true, "terminating": !is_active});
        let endpoint = |(address, node): &(IpAddr, Option<Arc<str>>)| json!({"addresses": [address], "nodeName": node.as_deref(), "conditions": conditions});
        let port = |name| json!({"name": name, "port": self.gateway_port, "protocol": "TCP"});
        let mut annotations = json!({FUNCTION: &*self.function.name});
        if let Some(port) = self.pod_port {
            annotations[POD_PORT] = port.to_string().into();
        }
        if let SliceMode::Closing(id) = self.mode {
            annotations[CLOSING] = id.to_string().into();
        }
        let (label, manager) = SELECTOR.split_once('=').expect("a label and its value");
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": name_for(&self.service),
                "namespace": &*self.function.namespace,
                "labels": {SERVICE_NAME: self.service, label: manager},
                "annotations": annotations,
                "ownerReferences": [
                    {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "name": OWNER, "uid": owner},
                ],
            },
            "addressType": if self.is_ipv6 { "IPv6" } else { "IPv4" },
            "ports": self.port_names.iter().map(port).collect::<Vec<_>>(),
            "endpoints": self.gateways.iter().map(endpoint).collect::<Vec<_>>(),
        })
    }
}

/// Returns the function of each port in the slices. A port that several functions claim stays with
/// its `known` owner; without one, none gets it, since a tenant may have forged its slice to
/// receive the connections of another.
pub(crate) fn ports<'a>(
    slices: impl Iterator<Item = &'a ServiceSlice>,
    known: &BTreeMap<u16, FunctionId>,
) -> BTreeMap<u16, FunctionId> {
    let mut claims = BTreeMap::<u16, BTreeSet<&FunctionId>>::new();
    for slice in slices {
        claims
            .entry(slice.gateway_port)
            .or_default()
            .insert(&slice.function);
    }
    let owner = |(port, claims): (u16, BTreeSet<&FunctionId>)| {
        let owner = claims
            .iter()
            .find(|id| claims.len() == 1 || known.get(&port) == Some(id))?;
        Some((port, (*owner).clone()))
    };
    claims.into_iter().filter_map(owner).collect()
}

/// Returns the name of a Service's slice.
pub(crate) fn name_for(service: &str) -> String {
    format!("slimfaas-{service}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(namespace: &str, mode: SliceMode) -> ServiceSlice {
        ServiceSlice {
            function: FunctionId::new(namespace, "orders"),
            service: "orders-http".to_owned(),
            port_names: vec!["http".to_owned(), "alt".to_owned()],
            gateway_port: 20_017,
            pod_port: Some(8080),
            is_ipv6: false,
            gateways: vec![([10, 0, 3, 7].into(), Some("n1".into()))],
            mode,
        }
    }

    #[test]
    fn a_forged_slice_takes_no_port() {
        let slices = ["shop", "evil"].map(|namespace| slice(namespace, SliceMode::Active));
        let known = ports(slices[..1].iter(), &BTreeMap::new());
        assert_eq!(known, [(20_017, FunctionId::new("shop", "orders"))].into());
        assert_eq!(ports(slices.iter(), &known), known);
        assert_eq!(ports(slices.iter(), &BTreeMap::new()), BTreeMap::new());
    }

    #[test]
    fn slices_are_read_as_they_were_written() {
        for (mode, ready) in [
            (SliceMode::Standby, false),
            (SliceMode::Active, true),
            (SliceMode::Closing(7), true),
        ] {
            let slice = slice("shop", mode);
            let mut manifest = slice.manifest("uid");
            let conditions = json!({"ready": ready, "serving": true, "terminating": !ready});
            assert_eq!(manifest["endpoints"][0]["conditions"], conditions);
            let read = |manifest: &Value| {
                ServiceSlice::of(&serde_json::from_value(manifest.clone()).unwrap())
            };
            assert_eq!(read(&manifest), Some(slice));
            manifest["metadata"]["name"] = json!("a-copy");
            assert_eq!(read(&manifest), None);
        }
    }
}
