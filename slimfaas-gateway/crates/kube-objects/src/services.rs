//! A Service, reduced to what the plan of a function needs. Pure.
//!
//! [`mod@slice`] and [`wake_service`] are the objects by which gateways lead its clients to
//! themselves.

pub mod slice;
pub mod wake_service;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort as PortObject, ServiceSpec, ServiceStatus};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use slimfaas_config::annotations;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::plan::{ServicePort, ServiceTraits, TargetPort};

use self::wake_service::POD_NAME_LABEL;
use crate::bounds;
use crate::kinds::KindInfo;
use crate::object::Uid;
use crate::pod_spec::serving::{is_tcp, valid_port};

const POD_INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";
/// Annotation of a Service or an Ingress that selects the targets of an AWS ALB.
pub(crate) const ALB_TARGET_TYPE: &str = "alb.ingress.kubernetes.io/target-type";

/// A Service that selects pods, or names a function.
#[derive(Clone, Debug, PartialEq)]
pub struct ServiceFacts {
    /// UID of the Service.
    pub uid: Uid,
    /// Namespace of the Service.
    pub namespace: String,
    /// The labels of the selected pods; empty without a selector.
    /// Most selectors have one or two labels, for which a B-tree would allocate room for eleven.
    pub selector: Box<[(String, String)]>,
    /// The function in `SlimFaas/Service`, if the Service has no selector; or that of a wake
    /// Service.
    pub function: Option<FunctionId>,
    /// A gateway has created the Service. Its selector is left out, so that no plan depends on it.
    pub is_wake_service: bool,
    /// Name of the ClusterRoleBinding that owns a wake Service, which shows its installation.
    pub binding: Option<Box<str>>,
    /// Value of `publishNotReadyAddresses`.
    pub includes_unready_pods: bool,
    /// `spec.ipFamilies`, with the primary family first.
    pub ip_families: Vec<String>,
    /// Where a load balancer sends the Service's clients.
    pub balancer_targets: BalancerTargets,
    /// Its `externalIPs` in their canonical form, and the host names of its load balancer.
    pub external_hosts: Box<[Arc<str>]>,
    /// The index also sets `has_pod_load_balancer` if an Ingress is the reason, and `has_subsets`.
    pub traits: ServiceTraits,
}

/// The targets of a Service's cloud load balancers, as far as the Service itself decides them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BalancerTargets {
    /// Its annotations show a load balancer that targets its pods.
    Pods,
    /// It has no node ports, so the load balancer of an Ingress can only target its pods.
    PodsIfAny,
    /// Its annotation selects its node ports, which overrides that of an Ingress.
    Nodes,
    /// An Ingress chooses between its pods and its node ports.
    Either,
}

impl BalancerTargets {
    fn of(annotations: &BTreeMap<String, String>, spec: &ServiceSpec) -> Self {
        let has_node_ports = matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer"));

        if has_aws_ip_targets(annotations, spec) || has_gke_neg(annotations) {
            Self::Pods
        } else if !has_node_ports {
            Self::PodsIfAny
        } else if annotations
            .get(ALB_TARGET_TYPE)
            .is_some_and(|value| value == "instance")
        {
            Self::Nodes
        } else {
            Self::Either
        }
    }
}

impl ServiceFacts {
    /// Extracts the facts, or returns `None` if the Service leads to no pod or function, or lacks a
    /// required field.
    pub fn of(object: Service) -> Option<Self> {
        let metadata = object.metadata;
        let woken_function = wake_service::function_of(&metadata);
        let is_wake_service = woken_function.is_some();
        let binding = if is_wake_service {
            wake_service::binding_of(&metadata)
        } else {
            None
        };
        let namespace = metadata.namespace?;
        let mut spec = object.spec?;
        if spec.type_.as_deref() == Some("ExternalName") {
            return None;
        }

        let mut selector = spec.selector.clone().unwrap_or_default();
        let function = if is_wake_service {
            selector.clear();
            woken_function
        } else if selector.is_empty() {
            let name = metadata.annotations.as_ref()?.get(annotations::SERVICE)?;
            Some(FunctionId::new(&namespace, name.trim()))
        } else {
            None
        };

        let service_annotations = metadata.annotations.unwrap_or_default();
        let balancer_targets = BalancerTargets::of(&service_annotations, &spec);
        Some(Self {
            uid: metadata.uid?.into(),
            namespace,
            selector: selector.into_iter().collect(),
            function,
            is_wake_service,
            binding,
            includes_unready_pods: spec.publish_not_ready_addresses == Some(true),
            ip_families: spec.ip_families.take().unwrap_or_default(),
            balancer_targets,
            external_hosts: external_hosts(&spec, object.status.as_ref()),
            traits: read_traits(metadata.name?, balancer_targets, spec, object.status),
        })
    }

    /// Returns the only pod of a StatefulSet that the Service selects, if it names one.
    pub fn selected_pod(&self, workload: &str) -> Option<Arc<str>> {
        if let Some(name) = self.selected_value(POD_NAME_LABEL) {
            return Some(name.into());
        }
        let ordinal = self.selected_value(POD_INDEX_LABEL)?;
        Some(format!("{workload}-{ordinal}").into())
    }

    /// Returns the value that the selector requires for a label.
    pub(crate) fn selected_value(&self, label: &str) -> Option<&str> {
        let (_, value) = self.selector.iter().find(|(key, _)| key == label)?;
        Some(value)
    }

    /// Returns whether the Service selects pods of a workload, by its template's `labels` or those
    /// of its controller.
    pub fn selects(
        &self,
        id: &FunctionId,
        kind: WorkloadKind,
        labels: &BTreeMap<String, String>,
    ) -> bool {
        if *self.namespace != *id.namespace || self.selector.is_empty() {
            return false;
        }

        let has_stable_pods = KindInfo::of(kind).has_stable_pods;
        self.selector.iter().all(|(key, value)| match key.as_str() {
            // Both values are the workload's name with a suffix.
            POD_NAME_LABEL | "controller-revision-hash" => {
                let owner = value.rsplit_once('-').map(|(owner, _)| owner);
                has_stable_pods && owner == Some(&id.name)
            }
            POD_INDEX_LABEL => has_stable_pods,
            // The hash does not show its workload, so another label must.
            "pod-template-hash" | "rollouts-pod-template-hash" => {
                !has_stable_pods && self.selector.len() > 1
            }
            _ => labels.get(key) == Some(value),
        })
    }
}

fn read_traits(
    name: String,
    balancer_targets: BalancerTargets,
    spec: ServiceSpec,
    status: Option<ServiceStatus>,
) -> ServiceTraits {
    let cluster_ips = spec.cluster_ips.iter().flatten();
    // A headless Service needs no ports.
    let ports = spec.ports.unwrap_or_default();
    let selector = spec.selector.unwrap_or_default();
    let has_other_protocols = ports.iter().any(|port| !is_tcp(port.protocol.as_deref()));
    let node_ports = ports
        .iter()
        .filter_map(|port| valid_port(port.node_port?))
        .collect();

    // `collect` would reuse the allocation of the decoded ports, which is several times as large.
    let mut tcp_ports = Vec::with_capacity(ports.len());
    tcp_ports.extend(ports.into_iter().filter_map(read_tcp_port));

    ServiceTraits {
        name,
        has_other_protocols,
        ports: tcp_ports,
        addresses: cluster_ips.filter_map(|ip| ip.parse().ok()).collect(),
        balancer_addresses: balancer_addresses(status),
        node_ports,
        is_headless: spec.cluster_ip.as_deref() == Some("None"),
        selects_one_pod: selector.contains_key(POD_NAME_LABEL)
            || selector.contains_key(POD_INDEX_LABEL),
        is_node_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
        is_externally_node_local: spec.external_traffic_policy.as_deref() == Some("Local"),
        has_pod_load_balancer: balancer_targets == BalancerTargets::Pods,
        has_subsets: false,
    }
}

fn external_hosts(spec: &ServiceSpec, status: Option<&ServiceStatus>) -> Box<[Arc<str>]> {
    let mut hosts: Vec<Arc<str>> = Vec::new();
    for text in spec.external_ips.iter().flatten() {
        if let Ok(address) = text.parse::<IpAddr>() {
            hosts.push(address.to_string().into());
        }
    }

    let entries = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    for entry in entries.into_iter().flatten() {
        hosts.extend(entry.hostname.as_deref().map(Arc::from));
    }
    hosts.into_boxed_slice()
}

fn balancer_addresses(status: Option<ServiceStatus>) -> Vec<IpAddr> {
    let entries = status.and_then(|status| status.load_balancer?.ingress);
    entries
        .iter()
        .flatten()
        .filter_map(|entry| entry.ip.as_ref()?.parse().ok())
        .collect()
}

/// Returns whether an ALB or an NLB registers the addresses of the Service's pods.
fn has_aws_ip_targets(annotations: &BTreeMap<String, String>, spec: &ServiceSpec) -> bool {
    let value = |key: &str| annotations.get(key).map(String::as_str);
    if value(ALB_TARGET_TYPE) == Some("ip") {
        return true;
    }

    // The controller ignores other Services, whatever their target type.
    let balancer_type = value("service.beta.kubernetes.io/aws-load-balancer-type");
    let has_nlb = spec.type_.as_deref() == Some("LoadBalancer")
        || matches!(balancer_type, Some("external" | "nlb-ip"));
    if !has_nlb {
        return false;
    }

    match value("service.beta.kubernetes.io/aws-load-balancer-nlb-target-type") {
        Some(target_type) => target_type == "ip",
        // IP targets are the default of EKS Auto Mode.
        None => {
            spec.load_balancer_class.as_deref() == Some("eks.amazonaws.com/nlb")
                || balancer_type == Some("nlb-ip")
        }
    }
}

/// Returns whether GKE keeps a network endpoint group with the Service's pods.
///
/// `{"ingress": true}` is no evidence, since GKE adds it to Services that no Ingress uses.
fn has_gke_neg(annotations: &BTreeMap<String, String>) -> bool {
    let requested = annotations.get("cloud.google.com/neg");
    let created = annotations.get("cloud.google.com/neg-status");

    requested.is_some_and(|json| lists_pod_group(json, "exposed_ports"))
        || created.is_some_and(|json| lists_pod_group(json, "network_endpoint_groups"))
}

/// Returns whether `field` in a JSON object maps a port to a group of pods. The groups of a
/// passthrough load balancer contain nodes, and are listed under port 0.
fn lists_pod_group(json: &str, field: &str) -> bool {
    let Some(object) = bounds::parse_json(json) else {
        return false;
    };

    let groups = object[field].as_object();
    groups.is_some_and(|groups| groups.keys().any(|port| port != "0"))
}

fn read_tcp_port(port: PortObject) -> Option<ServicePort> {
    if !is_tcp(port.protocol.as_deref()) {
        return None;
    }

    let number = valid_port(port.port)?;
    let target = match port.target_port {
        Some(IntOrString::String(name)) => TargetPort::Name(name),
        Some(IntOrString::Int(target)) => TargetPort::Number(valid_port(target)?),
        None => TargetPort::Number(number),
    };

    Some(ServicePort {
        name: port.name.unwrap_or_default(),
        number,
        target,
        app_protocol: port.app_protocol.unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::decoded;

    const NLB_TARGET_TYPE: &str = "service.beta.kubernetes.io/aws-load-balancer-nlb-target-type";
    const NEG: &str = "cloud.google.com/neg";
    const NEG_STATUS: &str = "cloud.google.com/neg-status";

    #[track_caller]
    fn check(annotations: &Value, class: Option<&str>, expected: bool) {
        check_type("LoadBalancer", annotations, class, expected);
    }

    #[track_caller]
    fn check_type(service_type: &str, annotations: &Value, class: Option<&str>, expected: bool) {
        let object = json!({
            "metadata": {"uid": "u", "namespace": "shop", "name": "a", "annotations": annotations},
            "spec": {"type": service_type, "selector": {"app": "a"}, "loadBalancerClass": class},
        });
        let facts = ServiceFacts::of(decoded(&object)).unwrap();
        assert_eq!(
            facts.traits.has_pod_load_balancer, expected,
            "{annotations}"
        );
    }

    #[test]
    fn an_nlb_target_type_counts_only_if_the_controller_selects_the_service() {
        let selected = json!({
            NLB_TARGET_TYPE: "ip",
            "service.beta.kubernetes.io/aws-load-balancer-type": "external",
        });

        check_type("ClusterIP", &json!({NLB_TARGET_TYPE: "ip"}), None, false);
        check_type("ClusterIP", &selected, None, true);
        check_type("ClusterIP", &json!({ALB_TARGET_TYPE: "ip"}), None, true);
    }

    #[test]
    fn recognizes_load_balancers_that_target_pods() {
        for (key, value, expected) in [
            (ALB_TARGET_TYPE, "ip", true),
            (ALB_TARGET_TYPE, "instance", false),
            (NLB_TARGET_TYPE, "ip", true),
            (NEG, r#"{"exposed_ports": {"80": {}}}"#, true),
            (NEG, r#"{"ingress": true}"#, false),
            (NEG, "7", false),
            (NEG, "{", false),
            (
                NEG_STATUS,
                r#"{"network_endpoint_groups":{"80":"a"}}"#,
                true,
            ),
            (
                NEG_STATUS,
                r#"{"network_endpoint_groups":{"0":"a"}}"#,
                false,
            ),
        ] {
            check(&json!({key: value}), None, expected);
        }

        let auto_mode = Some("eks.amazonaws.com/nlb");
        check(&json!({}), None, false);
        check(&json!({}), auto_mode, true);
        check(&json!({NLB_TARGET_TYPE: "instance"}), auto_mode, false);
    }
}
