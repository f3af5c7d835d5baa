//! The EndpointSlice that makes the gateways a further endpoint of a function's Service. It is the
//! only record of the Service's ports on the gateways and of the state of its switch; gateways and
//! node agents read it. A Service has one for each function and IP family. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;
use serde_json::{Value, json};
use slimfaas_model::function::FunctionId;
use slimfaas_model::hash::stable_hash;
use slimfaas_model::plan::{RoutePath, WAKE_PORTS_MAX};
use slimfaas_model::scaling::operator::OPERATOR_PORTS_MAX;
use slimfaas_model::service::ServiceTarget;
use slimfaas_model::service::switch::SliceMode;

use crate::object::NAME_MAX;

/// Selects these slices. The EndpointSlice controller leaves those of other managers alone.
pub const SELECTOR: &str = "endpointslice.kubernetes.io/managed-by=slimfaas";

const SERVICE_NAME: &str = "kubernetes.io/service-name";
pub(crate) const FUNCTION: &str = "slimfaas.io/function";
const KIND: &str = "slimfaas.io/kind";
const POD_PORTS: &str = "slimfaas.io/pod-port";
const POD: &str = "slimfaas.io/pod";
const ROLE_SERVICE: &str = "slimfaas.io/role-service";
const OPERATOR_PORTS: &str = "slimfaas.io/operator-ports";
const UNREADY_PODS: &str = "slimfaas.io/includes-unready-pods";
const HEADLESS: &str = "slimfaas.io/headless";
const CLOSING: &str = "slimfaas.io/closing";
const READY_PODS: &str = "slimfaas.io/ready-pods";
const HOLDS_OUTSIDERS: &str = "slimfaas.io/holds-outsiders";
const CALLERS: &str = "slimfaas.io/callers";
const CUT_OFF_CALLERS: &str = "slimfaas.io/cut-off-callers";

/// Maximum number of endpoints, and of ready pods, in a slice. A tenant may have written it.
pub const ENDPOINTS_MAX: usize = 16;
/// Maximum number of callers in each list of a slice.
pub const RECORDED_CALLERS_MAX: usize = 16;

/// The content of one slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSlice {
    /// Name of the slice.
    pub name: String,
    /// The function, in the namespace of the slice and its Service.
    pub function: FunctionId,
    /// Kind of the function's workload, which tells its pods from those of a namesake. `None`
    /// matches all kinds.
    pub kind: Option<Arc<str>>,
    /// Name of the Service.
    pub service: String,
    /// The way of the Service's connections. Only those of a switched one are redirected.
    pub path: RoutePath,
    /// The slice has the address type IPv6.
    pub is_ipv6: bool,
    /// The Service's ports that wake the function.
    pub ports: Vec<SlicePort>,
    /// The only pod that the Service selects.
    pub pod: Option<Arc<str>>,
    /// The value of [`ServiceTarget::role_service`].
    pub role_service: Option<Arc<str>>,
    /// The ports of the function's pods to which their operator connects, which is not use.
    pub operator_ports: Vec<u16>,
    /// The Service has `publishNotReadyAddresses`.
    pub includes_unready_pods: bool,
    /// The ready gateways; for a headless Service, its wake Services.
    pub endpoints: Vec<SliceEndpoint>,
    /// The gateways that are stopping, and get no new connections. Cilium would reset their open
    /// connections if they were not listed.
    pub terminating: Vec<SliceEndpoint>,
    /// The role of [`Self::endpoints`].
    pub mode: SliceMode,
    /// The handover: agents send connections to these pods, which kube-proxy may not know yet.
    pub ready_pods: Vec<IpAddr>,
    /// Only members of the function's group are handed over. Other callers go to the gateways.
    pub holds_outsiders: bool,
    /// The function's known callers that a policy restricts. A new gateway could not learn them
    /// during a sleep. None has a comma in its name.
    pub callers: Vec<FunctionId>,
    /// The callers that keep the function up, because they could not wake it. None has a comma in
    /// its name.
    pub cut_off_callers: Vec<CutOffCaller>,
    /// The addresses of such callers that are no pods, each with the time at which it is forgotten,
    /// in Unix seconds.
    pub cut_off_addresses: BTreeMap<IpAddr, i64>,
}

/// A caller that counts even without a pod, as between the runs of a daily Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CutOffCaller {
    /// Its namespace, and the name under which it calls.
    pub id: FunctionId,
    /// The time at which it is forgotten unless it has a pod again, in Unix seconds.
    pub until: i64,
}

/// One port of a slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlicePort {
    /// Name of the Service's port. A Service's only port may have an empty one.
    pub name: String,
    /// The port of the slice's endpoints.
    pub number: u16,
    /// The port of the function's pods; `None` if the Service has no selector.
    pub pod_port: Option<u16>,
}

/// One endpoint of a slice.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SliceEndpoint {
    /// The address of a gateway, or the cluster IP of a wake Service.
    pub address: IpAddr,
    /// The node of a gateway.
    pub node: Option<Arc<str>>,
    /// The pod name that DNS resolves to the address.
    pub hostname: Option<Arc<str>>,
    /// The pod of a gateway. Cloud load balancers register no endpoint without one.
    pub target: Option<PodReference>,
}

/// The `targetRef` of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodReference {
    /// Namespace of the pod.
    pub namespace: Arc<str>,
    /// Name of the pod.
    pub name: Arc<str>,
}

impl ServiceSlice {
    /// Returns a slice without ports and endpoints.
    pub fn new(function: &FunctionId, service: &str, path: RoutePath, is_ipv6: bool) -> Self {
        // Cilium before 1.18.8 confuses slices of the same name in different namespaces.
        let hash = stable_hash(&[
            function.namespace.as_bytes(),
            function.name.as_bytes(),
            &[is_ipv6.into()],
        ]);

        Self {
            name: format!("slimfaas-{service}-{:08x}", hash >> 32),
            function: function.clone(),
            kind: None,
            service: service.to_owned(),
            path,
            is_ipv6,
            ports: Vec::new(),
            pod: None,
            role_service: None,
            operator_ports: Vec::new(),
            includes_unready_pods: false,
            endpoints: Vec::new(),
            terminating: Vec::new(),
            mode: SliceMode::Standby,
            ready_pods: Vec::new(),
            holds_outsiders: false,
            callers: Vec::new(),
            cut_off_callers: Vec::new(),
            cut_off_addresses: BTreeMap::new(),
        }
    }

    /// Reads a slice, or returns `None` if it lacks a part.
    pub fn of(object: &EndpointSlice) -> Option<Self> {
        let path = if annotation(object, HEADLESS).is_some() {
            RoutePath::Headless
        } else if annotation(object, POD_PORTS).is_some() {
            RoutePath::Switched
        } else {
            RoutePath::Proxied
        };

        let (serving, terminating) = endpoints(object).partition(|endpoint| is_serving(endpoint));

        Some(Self {
            name: object.name_any(),
            function: FunctionId::new(&object.namespace()?, annotation(object, FUNCTION)?),
            kind: annotation(object, KIND).map(|kind| kind.as_str().into()),
            service: object.labels().get(SERVICE_NAME)?.clone(),
            path,
            is_ipv6: object.address_type == "IPv6",
            ports: read_ports(object)?,
            pod: annotation(object, POD).map(|name| name.as_str().into()),
            role_service: annotation(object, ROLE_SERVICE).map(|name| name.as_str().into()),
            operator_ports: read_list(object, OPERATOR_PORTS, OPERATOR_PORTS_MAX),
            includes_unready_pods: annotation(object, UNREADY_PODS).is_some(),
            endpoints: read_endpoints(serving),
            terminating: read_endpoints(terminating),
            mode: mode_of(object),
            ready_pods: read_list(object, READY_PODS, ENDPOINTS_MAX),
            holds_outsiders: annotation(object, HOLDS_OUTSIDERS).is_some(),
            callers: read_callers(object),
            cut_off_callers: read_cut_off(object, parse_cut_off_caller),
            cut_off_addresses: BTreeMap::from_iter(read_cut_off(object, parse_cut_off_address)),
        })
    }

    /// Returns the number by which agents confirm the slice's handover.
    pub fn handover_id(&self) -> u64 {
        stable_hash(&[self.function.namespace.as_bytes(), self.name.as_bytes()])
    }

    /// Returns the ports of the gateways that the slice uses, each with its target.
    pub fn targets(&self) -> impl Iterator<Item = (u16, ServiceTarget)> {
        let gateway_ports = match self.path {
            RoutePath::Switched | RoutePath::Proxied => &self.ports[..],
            RoutePath::Headless => &[],
        };
        gateway_ports.iter().map(|port| {
            let target = ServiceTarget {
                function: self.function.clone(),
                pod_port: port.pod_port,
                pod: self.pod.clone(),
                role_service: self.role_service.clone(),
                includes_unready_pods: self.includes_unready_pods,
            };
            (port.number, target)
        })
    }

    /// Returns the object for server-side apply, which is garbage-collected with its `owner`.
    pub fn manifest(&self, owner: &OwnerReference) -> Value {
        // The label comes from the watches' selector, so that they always match the slice.
        let (managed_by_label, manager) = SELECTOR.split_once('=').expect("a label and its value");
        let mut labels = json!({SERVICE_NAME: self.service, managed_by_label: manager});
        if self.path == RoutePath::Headless {
            // kube-proxy does not watch slices with this label.
            labels["service.kubernetes.io/headless"] = "".into();
        }
        let ports: Vec<Value> = self
            .ports
            .iter()
            .map(|port| json!({"name": port.name, "port": port.number, "protocol": "TCP"}))
            .collect();

        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": self.name,
                "namespace": &*self.function.namespace,
                "labels": labels,
                "annotations": self.annotations(),
                "ownerReferences": [owner],
            },
            "addressType": if self.is_ipv6 { "IPv6" } else { "IPv4" },
            "ports": ports,
            "endpoints": self.endpoints_json(),
        })
    }

    fn annotations(&self) -> BTreeMap<&'static str, String> {
        let pod_ports = self.ports.iter().filter_map(|port| port.pod_port);
        let cut_off_callers = self
            .cut_off_callers
            .iter()
            .map(|CutOffCaller { id, until }| format!("{id} until {until}"));
        let cut_off_addresses = self
            .cut_off_addresses
            .iter()
            .map(|(address, until)| format!("{address} until {until}"));
        let mut annotations = BTreeMap::from([
            (FUNCTION, self.function.name.to_string()),
            (KIND, self.kind.as_deref().unwrap_or_default().to_owned()),
            (POD_PORTS, write_list(pod_ports)),
            (POD, self.pod.as_deref().unwrap_or_default().to_owned()),
            (
                ROLE_SERVICE,
                self.role_service.as_deref().unwrap_or_default().to_owned(),
            ),
            (OPERATOR_PORTS, write_list(self.operator_ports.iter())),
            (READY_PODS, write_list(self.ready_pods.iter())),
            (CALLERS, write_list(self.callers.iter())),
            (
                CUT_OFF_CALLERS,
                write_list(cut_off_callers.chain(cut_off_addresses)),
            ),
        ]);
        annotations.retain(|_, text| !text.is_empty());

        for (key, is_set) in [
            (HEADLESS, self.path == RoutePath::Headless),
            (UNREADY_PODS, self.includes_unready_pods),
            (HOLDS_OUTSIDERS, self.holds_outsiders),
        ] {
            if is_set {
                annotations.insert(key, "true".to_owned());
            }
        }
        if let SliceMode::Closing(id) = self.mode {
            annotations.insert(CLOSING, id.to_string());
        }
        annotations
    }

    fn endpoints_json(&self) -> Value {
        // Proxies use a serving, terminating endpoint only if no other one is ready (KEP-1669).
        // They disagree on what a missing condition means.
        let is_active = self.mode != SliceMode::Standby;
        let serving = json!({"ready": is_active, "serving": true, "terminating": !is_active});
        let terminating = json!({"ready": false, "serving": false, "terminating": true});

        let mut endpoints = Vec::new();
        for endpoint in &self.endpoints {
            endpoints.push(endpoint.to_json(&serving));
        }
        for endpoint in &self.terminating {
            endpoints.push(endpoint.to_json(&terminating));
        }
        endpoints.into()
    }
}

impl SliceEndpoint {
    fn to_json(&self, conditions: &Value) -> Value {
        let mut object = json!({"addresses": [self.address], "conditions": conditions});
        if let Some(node) = self.node.as_deref() {
            object["nodeName"] = node.into();
        }
        if let Some(hostname) = self.hostname.as_deref() {
            object["hostname"] = hostname.into();
        }
        if let Some(PodReference { namespace, name }) = &self.target {
            object["targetRef"] =
                json!({"kind": "Pod", "namespace": &**namespace, "name": &**name});
        }
        object
    }
}

fn annotation<'a>(object: &'a EndpointSlice, key: &str) -> Option<&'a String> {
    object
        .annotations()
        .get(key)
        .filter(|text| text.len() <= NAME_MAX)
}

fn write_list(items: impl Iterator<Item = impl ToString>) -> String {
    let texts: Vec<String> = items.map(|item| item.to_string()).collect();
    texts.join(",")
}

fn read_list<T: FromStr>(object: &EndpointSlice, key: &str, limit: usize) -> Vec<T> {
    let text = object.annotations().get(key).map_or("", String::as_str);
    let items = text.split(',').take(limit);
    items.filter_map(|item| item.parse().ok()).collect()
}

fn read_callers(object: &EndpointSlice) -> Vec<FunctionId> {
    let entries = read_list::<String>(object, CALLERS, RECORDED_CALLERS_MAX);
    entries
        .iter()
        .filter_map(|entry| parse_caller(entry))
        .collect()
}

/// Reads either the workloads or the addresses, which share one annotation.
fn read_cut_off<T>(object: &EndpointSlice, parse: fn(&str) -> Option<T>) -> Vec<T> {
    let entries = read_list::<String>(object, CUT_OFF_CALLERS, 2 * RECORDED_CALLERS_MAX);
    entries
        .iter()
        .filter_map(|entry| parse(entry))
        .take(RECORDED_CALLERS_MAX)
        .collect()
}

fn parse_cut_off_address(text: &str) -> Option<(IpAddr, i64)> {
    let (address, until) = text.rsplit_once(" until ")?;
    Some((address.parse().ok()?, until.parse().ok()?))
}

fn parse_cut_off_caller(text: &str) -> Option<CutOffCaller> {
    let (caller, until) = text.rsplit_once(" until ")?;
    Some(CutOffCaller {
        id: parse_caller(caller)?,
        until: until.parse().ok()?,
    })
}

fn parse_caller(text: &str) -> Option<FunctionId> {
    let (namespace, name) = text.split_once('/')?;
    if namespace.len().max(name.len()) > NAME_MAX {
        return None;
    }
    Some(FunctionId::new(namespace, name))
}

fn read_ports(object: &EndpointSlice) -> Option<Vec<SlicePort>> {
    let mut pod_ports = read_list(object, POD_PORTS, WAKE_PORTS_MAX).into_iter();

    let mut ports = Vec::new();
    for port in object.ports.iter().flatten().take(WAKE_PORTS_MAX) {
        ports.push(SlicePort {
            name: port.name.clone().unwrap_or_default(),
            number: port.port?.try_into().ok()?,
            pod_port: pod_ports.next(),
        });
    }
    Some(ports)
}

fn endpoints(object: &EndpointSlice) -> impl Iterator<Item = &Endpoint> {
    object.endpoints.iter().take(ENDPOINTS_MAX)
}

fn is_serving(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.is_none_or(|conditions| conditions.serving != Some(false))
}

fn read_endpoints(endpoints: Vec<&Endpoint>) -> Vec<SliceEndpoint> {
    endpoints.into_iter().filter_map(read_endpoint).collect()
}

fn read_endpoint(endpoint: &Endpoint) -> Option<SliceEndpoint> {
    Some(SliceEndpoint {
        address: endpoint.addresses.first()?.parse().ok()?,
        node: endpoint.node_name.as_deref().map(Arc::from),
        hostname: endpoint.hostname.as_deref().map(Arc::from),
        target: read_target(endpoint),
    })
}

fn read_target(endpoint: &Endpoint) -> Option<PodReference> {
    let target = endpoint.target_ref.as_ref()?;
    let namespace = target.namespace.as_deref()?;
    let name = target.name.as_deref()?;
    // The API server does not validate these fields.
    if namespace.len().max(name.len()) > NAME_MAX {
        return None;
    }

    Some(PodReference {
        namespace: namespace.into(),
        name: name.into(),
    })
}

fn mode_of(object: &EndpointSlice) -> SliceMode {
    let is_active = endpoints(object)
        .filter_map(|endpoint| endpoint.conditions.as_ref())
        .any(|conditions| conditions.ready == Some(true));

    match annotation(object, CLOSING).and_then(|text| text.parse().ok()) {
        Some(id) => SliceMode::Closing(id),
        None if is_active => SliceMode::Active,
        None => SliceMode::Standby,
    }
}

/// Returns the target of each port in the slices. A port that several targets use stays with
/// its `current` owner; without one, none gets it, since a tenant may have forged its slice to
/// receive the connections of another.
pub fn port_owners<'a>(
    slices: impl Iterator<Item = &'a ServiceSlice>,
    current: &BTreeMap<u16, ServiceTarget>,
) -> BTreeMap<u16, ServiceTarget> {
    let mut targets_by_port = BTreeMap::<u16, BTreeSet<ServiceTarget>>::new();
    for (port, target) in slices.flat_map(ServiceSlice::targets) {
        targets_by_port.entry(port).or_default().insert(target);
    }

    let mut owners = BTreeMap::new();
    for (port, candidates) in targets_by_port {
        let owner = if candidates.len() == 1 {
            candidates.first()
        } else {
            current
                .get(&port)
                .filter(|owner| candidates.contains(owner))
        };
        if let Some(owner) = owner {
            owners.insert(port, owner.clone());
        }
    }
    owners
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::decoded;

    fn slice(namespace: &str, mode: SliceMode) -> ServiceSlice {
        let function = FunctionId::new(namespace, "orders");
        let ports = [("http", 20_017, 8080), ("ssh", 20_018, 22)];
        let ports = ports.map(|(name, number, pod_port)| SlicePort {
            name: name.to_owned(),
            number,
            pod_port: Some(pod_port),
        });

        ServiceSlice {
            ports: ports.into(),
            pod: Some("orders-0".into()),
            role_service: Some("orders-rw".into()),
            operator_ports: vec![8000],
            includes_unready_pods: true,
            endpoints: vec![SliceEndpoint {
                address: [10, 0, 3, 7].into(),
                node: Some("n1".into()),
                hostname: Some("orders-0".into()),
                target: Some(PodReference {
                    namespace: "edge".into(),
                    name: "slimfaas-0".into(),
                }),
            }],
            terminating: vec![SliceEndpoint {
                address: [10, 0, 3, 8].into(),
                node: Some("n2".into()),
                hostname: None,
                target: None,
            }],
            mode,
            ready_pods: vec![[10, 0, 1, 1].into(), [10, 0, 1, 2].into()],
            holds_outsiders: true,
            callers: vec![
                FunctionId::new("tools", "report"),
                FunctionId::new("a", "b/c"),
            ],
            cut_off_callers: Vec::from(["report", "backup"].map(|name| CutOffCaller {
                id: FunctionId::new("tools", name),
                until: 3600,
            })),
            cut_off_addresses: BTreeMap::from([
                (IpAddr::from([198, 51, 100, 7]), 3600),
                ("2001:db8::7".parse().unwrap(), 7200),
            ]),
            ..ServiceSlice::new(&function, "orders-http", RoutePath::Switched, false)
        }
    }

    fn read(manifest: &Value) -> Option<ServiceSlice> {
        ServiceSlice::of(&decoded(manifest))
    }

    #[test]
    fn a_forged_slice_takes_no_port() {
        let slices = ["shop", "evil"].map(|namespace| slice(namespace, SliceMode::Active));

        let current = port_owners(slices[..1].iter(), &BTreeMap::new());
        assert_eq!(current[&20_017].function, slices[0].function);
        assert_eq!(port_owners(slices.iter(), &current), current);
        assert_eq!(
            port_owners(slices.iter(), &BTreeMap::new()),
            BTreeMap::new()
        );
    }

    #[test]
    fn slices_are_read_as_they_were_written() {
        for (mode, ready) in [
            (SliceMode::Standby, false),
            (SliceMode::Active, true),
            (SliceMode::Closing(7), true),
        ] {
            let slice = slice("shop", mode);
            let mut manifest = slice.manifest(&OwnerReference::default());

            let conditions = json!({"ready": ready, "serving": true, "terminating": !ready});
            assert_eq!(manifest["endpoints"][0]["conditions"], conditions);
            assert_eq!(manifest["endpoints"][0]["targetRef"]["kind"], "Pod");
            let terminating = json!({"ready": false, "serving": false, "terminating": true});
            assert_eq!(manifest["endpoints"][1]["conditions"], terminating);
            assert_eq!(read(&manifest), Some(slice));

            manifest["metadata"]["annotations"] = json!({});
            assert_eq!(read(&manifest), None);
        }
    }

    #[test]
    fn copies_of_an_application_have_slices_of_different_names() {
        let [first, second] = ["pr-1", "pr-2"].map(|namespace| {
            let function = FunctionId::new(namespace, "shop");
            ServiceSlice::new(&function, "shop", RoutePath::Switched, false).name
        });

        assert_ne!(first, second);
    }

    #[test]
    fn the_kind_of_the_function_is_read_back() {
        let function = FunctionId::new("shop", "db");
        let mut slice = ServiceSlice::new(&function, "db", RoutePath::Switched, false);
        slice.kind = Some("Deployment".into());

        let object = decoded(&slice.manifest(&OwnerReference::default()));

        assert_eq!(ServiceSlice::of(&object).unwrap().kind, slice.kind);
    }
}
