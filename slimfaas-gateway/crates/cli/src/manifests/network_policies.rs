//! Prints the NetworkPolicies that a closed namespace needs to sleep.
//!
//! Each policy that blocks a wake gets a supplement with the same `podSelector`, and only with
//! directions that the policy isolates. A supplement therefore isolates nothing that was open. Its
//! only peer is the gateways, which enforce the other policies on the connections that they forward.
//! Any other policy gets one if it lets its pods call a function, but not the gateways.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Namespace;
use serde_json::{Value, json};
use slimfaas_config::policy_kinds::{self, PluginPolicyKind};
use slimfaas_kube_objects::namespaces::{NamespaceSelection, WatchScope};
use slimfaas_kube_objects::network_policy::{
    CompactLabels, KnownLabels, PolicyFacts, PolicyMatch, PolicyParty, PolicyType,
};
use slimfaas_kube_objects::plugin_policy::PluginPolicy;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kubernetes::offline::{OfflineIndex, PolicyCaller, PolicyGateway};
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{Conflict, PolicyConflict};
use slimfaas_registry::Registry;

use super::finding::{Finding, Severity};
use super::inventory::Inventory;
use super::manifest::{creates_pods, is_function, kind, name, namespace, pod_labels, text, typed};

/// The default of the chart's value `services.policyKinds`.
const CHART_POLICY_KINDS: &str = "\
    cilium.io/v2/CiliumNetworkPolicy/ciliumnetworkpolicies/Namespaced,\
    cilium.io/v2/CiliumClusterwideNetworkPolicy/ciliumclusterwidenetworkpolicies/Cluster,\
    crd.projectcalico.org/v1/NetworkPolicy/networkpolicies/Namespaced,\
    crd.projectcalico.org/v1/GlobalNetworkPolicy/globalnetworkpolicies/Cluster,\
    policy.networking.k8s.io/v1alpha1/AdminNetworkPolicy/adminnetworkpolicies/Cluster,\
    policy.networking.k8s.io/v1alpha1/BaselineAdminNetworkPolicy/baselineadminnetworkpolicies/Cluster,\
    policy.networking.k8s.io/v1alpha2/ClusterNetworkPolicy/clusternetworkpolicies/Cluster";

/// The rules that one policy lacks.
struct PolicySupplement<'a> {
    /// The end of the supplement's name. A policy may get one for each of two purposes.
    suffix: &'static str,
    policy: &'a Value,
    facts: PolicyFacts,
    /// The ports of the selected pods that the gateways must reach.
    ingress_ports: BTreeSet<u16>,
    /// The selected pods must reach the gateways' ports for Services.
    needs_egress: bool,
}

/// Stores the policies that concern a namespace, and describes its gateway to them.
pub(super) fn add_to_index(inventory: &Inventory, namespace: &str, index: &mut OfflineIndex) {
    for object in standard_policies(inventory) {
        if let Some(policy) = typed(object).and_then(PolicyFacts::of) {
            index.add_policy(policy);
        }
    }

    for object in inventory.of_kind("Namespace") {
        if let Some(Namespace { metadata, .. }) = typed(object) {
            index.set_namespace_labels(name(object), CompactLabels::of_namespace(&metadata));
        }
    }

    let kinds = match inventory.gateway_for(namespace) {
        Some(gateway) => gateway.config.policy_kinds.clone(),
        None => chart_policy_kinds(),
    };
    for policy_kind in &kinds {
        let objects = inventory.objects.iter();
        let objects = objects.filter(|object| is_of_kind(object, policy_kind));
        for object in objects.filter_map(typed) {
            if let Some(policy) = PluginPolicy::of(policy_kind, object) {
                index.add_plugin_policy(policy);
            }
        }
    }

    if let Some(gateway) = policy_gateway(inventory, namespace) {
        index.set_gateway(gateway);
    }
}

pub(super) fn chart_policy_kinds() -> Vec<PluginPolicyKind> {
    policy_kinds::parse(CHART_POLICY_KINDS).expect("the default is valid")
}

/// Calico's manifests name the group `projectcalico.org`, and are stored in its subdomain `crd`.
fn is_of_kind(object: &Value, policy_kind: &PluginPolicyKind) -> bool {
    let group = group_of(object);
    kind(object) == policy_kind.kind
        && (group == policy_kind.group || Some(group) == policy_kind.group.strip_prefix("crd."))
}

fn group_of(object: &Value) -> &str {
    let (group, _) = text(&object["apiVersion"])
        .split_once('/')
        .unwrap_or_default();
    group
}

/// Adds a note with each policy that the namespace needs. Also adds these policies to `index`, and
/// publishes the resulting plans to `registry`.
pub(super) fn examine(
    inventory: &Inventory,
    namespace: &str,
    index: &mut OfflineIndex,
    registry: &Registry,
    findings: &mut Vec<Finding>,
) {
    let Some(gateway) = policy_gateway(inventory, namespace) else {
        return;
    };
    let peer = gateway_peer(inventory, namespace, &gateway);
    let mut supplements: Vec<_> = policies_in(inventory, namespace)
        .filter_map(|policy| PolicySupplement::new(policy, "slimfaas-wake", &gateway))
        .collect();

    // A plan names only its first conflict, so each new rule may reveal another one.
    while add_missing_rules(&mut supplements, registry) {
        for supplement in &supplements {
            if let Some(manifest) = supplement.manifest(&gateway, &peer)
                && let Some(policy) = as_applied(inventory, &manifest)
            {
                index.add_policy(policy);
            }
        }
        index.publish(registry);
    }

    let of_callers = supplements_of_callers(inventory, &gateway, index, registry);
    for supplement in supplements.iter().chain(&of_callers) {
        if let Some(manifest) = supplement.manifest(&gateway, &peer) {
            let message = format!("{}\n{manifest}", supplement.advice(inventory));
            findings.push(Finding::new(Severity::Note, supplement.policy, message));
        }
    }
}

/// Returns whether any NetworkPolicy limits the connections of its pods.
pub(super) fn any_restricts_egress(inventory: &Inventory) -> bool {
    let mut policies = standard_policies(inventory)
        .filter_map(typed)
        .filter_map(PolicyFacts::of);
    policies.any(|policy| policy.restricts_egress())
}

/// Describes a pod as a caller. Unlike its workload, it has an address that an `ipBlock` can match.
pub(super) fn calling_pod(object: &Value) -> Option<PolicyCaller> {
    let pod = PodFacts::of(&typed(object)?)?;
    if pod.host_network {
        return None;
    }

    Some(PolicyCaller {
        id: pod.owner.caller_id(),
        labels: pod.labels,
        address: pod.ip,
    })
}

/// Describes the pods of an object as a caller, if it has any.
fn as_caller(object: &Value) -> Option<PolicyCaller> {
    if !creates_pods(object) {
        return None;
    }

    let labels = match kind(object) {
        "Pod" => typed(&object["metadata"]["labels"]).unwrap_or_default(),
        _ => pod_labels(object),
    };
    Some(PolicyCaller {
        id: FunctionId::new(namespace(object), name(object)),
        labels: CompactLabels::of(&labels),
        address: None,
    })
}

/// Returns the supplements for the callers that no plan knows beforehand: the workloads of other
/// namespaces, Jobs and bare pods.
fn supplements_of_callers<'a>(
    inventory: &'a Inventory,
    gateway: &PolicyGateway,
    index: &OfflineIndex,
    registry: &Registry,
) -> Vec<PolicySupplement<'a>> {
    let mut supplements: Vec<_> = standard_policies(inventory)
        .filter_map(|policy| PolicySupplement::new(policy, "slimfaas-call", gateway))
        .filter(|supplement| supplement.facts.restricts_egress())
        .collect();
    let namespaces: BTreeSet<_> = supplements
        .iter()
        .map(|supplement| namespace(supplement.policy))
        .collect();

    let view = registry.view();
    let objects = namespaces
        .iter()
        .flat_map(|name| inventory.in_namespace(name));
    let pods = inventory.calling_pods.values();
    let pods = pods.filter(|pod| namespaces.contains(&*pod.id.namespace));
    for caller in objects.filter_map(as_caller).chain(pods.cloned()) {
        for function in view.iter() {
            let ports = &function.plan.traffic.relayed_ports;
            if let Some(conflict) = index.caller_conflict(&function.id, ports, &caller) {
                for supplement in &mut supplements {
                    supplement.add_rule(&conflict);
                }
            }
        }
    }
    supplements
}

/// Adds a rule for each conflict of the current plans, and returns whether any rule is new.
fn add_missing_rules(supplements: &mut [PolicySupplement<'_>], registry: &Registry) -> bool {
    let view = registry.view();
    let mut has_new_rule = false;
    for conflict in view.iter().flat_map(|function| &function.plan.conflicts) {
        if let Conflict::NetworkPolicy(conflict) = conflict {
            for supplement in &mut *supplements {
                has_new_rule |= supplement.add_rule(conflict);
            }
        }
    }
    has_new_rule
}

impl<'a> PolicySupplement<'a> {
    /// Returns `None` for a policy that is too large to evaluate, or that selects the gateways,
    /// whose conflicts have the opposite directions.
    fn new(policy: &'a Value, suffix: &'static str, gateway: &PolicyGateway) -> Option<Self> {
        let facts = PolicyFacts::of(typed(policy)?)?;

        let gateways = PolicyParty::pods(&gateway.namespace, gateway.labels.known());
        for direction in [PolicyType::Ingress, PolicyType::Egress] {
            match facts.isolates(direction, gateways) {
                PolicyMatch::Unknown => return None,
                PolicyMatch::Yes if facts.namespace == gateway.namespace => return None,
                PolicyMatch::Yes | PolicyMatch::No => {}
            }
        }

        Some(Self {
            suffix,
            policy,
            facts,
            ingress_ports: BTreeSet::new(),
            needs_egress: false,
        })
    }

    /// Adds the rule that resolves a conflict of this policy, and returns whether the rule is new.
    fn add_rule(&mut self, conflict: &PolicyConflict) -> bool {
        let qualified_name = format!("{}/{}", self.facts.namespace, self.facts.name);
        match conflict {
            PolicyConflict::BlocksGateway { policy, port, .. } if *policy == qualified_name => {
                self.ingress_ports.insert(*port)
            }
            PolicyConflict::BlocksCallers { policy, .. } if *policy == qualified_name => {
                !std::mem::replace(&mut self.needs_egress, true)
            }
            _ => false,
        }
    }

    /// Returns the supplement as YAML, or `None` if the policy lacks no rule.
    fn manifest(&self, gateway: &PolicyGateway, peer: &str) -> Option<String> {
        let mut types = Vec::new();
        let mut rules = String::new();
        if !self.ingress_ports.is_empty() {
            types.push("Ingress");
            rules += &format!("  ingress:\n    - from:\n{peer}      ports:\n");
            for port in &self.ingress_ports {
                rules += &format!("        - port: {port}\n");
            }
        }
        if self.needs_egress {
            let (first, last) = gateway.ports.clone().into_inner();
            types.push("Egress");
            rules += &format!("  egress:\n    - to:\n{peer}      ports:\n");
            rules += &format!("        - {{port: {first}, endPort: {last}}}\n");
        }
        if types.is_empty() {
            return None;
        }

        let pods = match &self.policy["spec"]["podSelector"] {
            Value::Null => json!({}),
            selector => selector.clone(),
        };
        Some(format!(
            "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {name}-{suffix}
  namespace: {namespace}
spec:
  podSelector: {pods}
  policyTypes: [{types}]
{rules}",
            name = self.facts.name,
            suffix = self.suffix,
            namespace = json!(self.facts.namespace),
            types = types.join(", "),
        ))
    }

    /// Introduces the manifest, and names the functions whose routes it may open.
    fn advice(&self, inventory: &Inventory) -> String {
        let objects = inventory.in_namespace(&self.facts.namespace);
        let functions: Vec<&str> = objects
            .filter(|object| is_function(object) && self.admits_gateways_to(object))
            .map(name)
            .collect();

        let mut advice = "prevents sleep where it is enforced; apply the following policy too. It \
                          adds only the gateways, which enforce your policies on the Services that \
                          they wake."
            .to_owned();
        if !functions.is_empty() {
            advice += &format!(
                " The routes of functions follow no policy, so first check the \
                 SlimFaas/DefaultVisibility of {}.",
                functions.join(", ")
            );
        }
        advice
    }

    fn admits_gateways_to(&self, workload: &Value) -> bool {
        let labels = pod_labels(workload);
        let pods = PolicyParty::pods(&self.facts.namespace, KnownLabels::Template(&labels));
        !self.ingress_ports.is_empty()
            && self.facts.isolates(PolicyType::Ingress, pods) != PolicyMatch::No
    }
}

/// Reads a printed policy. It replaces one of the same name, as with `kubectl apply`, so that the
/// rules of an earlier supplement are found again.
fn as_applied(inventory: &Inventory, manifest: &str) -> Option<PolicyFacts> {
    let mut policy: Value = serde_saphyr::from_str(manifest).ok()?;

    let earlier =
        policies_in(inventory, namespace(&policy)).find(|other| name(other) == name(&policy));
    policy["metadata"]["uid"] = match earlier {
        Some(earlier) => earlier["metadata"]["uid"].clone(),
        None => json!(name(&policy)),
    };
    PolicyFacts::of(typed(&policy)?)
}

/// Returns the NetworkPolicies of Kubernetes. Calico has a kind of the same name.
fn standard_policies(inventory: &Inventory) -> impl Iterator<Item = &Value> {
    let policies = inventory.of_kind("NetworkPolicy");
    policies.filter(|policy| group_of(policy) == "networking.k8s.io")
}

fn policies_in<'a>(inventory: &'a Inventory, name: &str) -> impl Iterator<Item = &'a Value> {
    standard_policies(inventory).filter(move |policy| namespace(policy) == name)
}

/// Returns the entry of `from` or `to` that selects the gateways of a namespace, as indented YAML.
fn gateway_peer(inventory: &Inventory, namespace: &str, gateway: &PolicyGateway) -> String {
    let namespaces = json!({"matchLabels": {"kubernetes.io/metadata.name": gateway.namespace}});
    let pods = match inventory.gateway_for(namespace) {
        Some(installed) => installed.object["spec"]["selector"].clone(),
        None => json!({"matchLabels": chart_labels()}),
    };
    format!("        - namespaceSelector: {namespaces}\n          podSelector: {pods}\n")
}

/// Returns the labels that the chart gives to the gateways' pods.
fn chart_labels() -> BTreeMap<String, String> {
    [("app.kubernetes.io/name".to_owned(), "slimfaas".to_owned())].into()
}

/// Describes the gateway of a namespace, or returns `None` if it serves no Services. Without one in
/// the inventory, assumes the chart's defaults and the namespace `slimfaas`.
fn policy_gateway(inventory: &Inventory, namespace: &str) -> Option<PolicyGateway> {
    let Some(gateway) = inventory.gateway_for(namespace) else {
        return Some(PolicyGateway {
            namespace: "slimfaas".to_owned(),
            labels: CompactLabels::of(&chart_labels()),
            ports: 20000..=21999,
            scope: WatchScope::Cluster,
        });
    };

    Some(PolicyGateway {
        namespace: gateway.config.namespace.clone(),
        labels: CompactLabels::of(&pod_labels(&gateway.object)),
        ports: gateway.config.service_ports.clone()?,
        scope: NamespaceSelection::of(&gateway.config).scope(),
    })
}
