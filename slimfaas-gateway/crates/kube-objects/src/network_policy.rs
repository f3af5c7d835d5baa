//! Reads and evaluates NetworkPolicies, for TCP. Pure.
//!
//! The gateway knows less than a network plugin: no address of a sleeping pod, and unless it is
//! cluster-wide, no labels in or of other namespaces. Each answer is therefore a [`PolicyMatch`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use slimfaas_ebpf::contract::NameDigest;
use slimfaas_ebpf::identity::namespace_digest;
use slimfaas_model::net::network::IpNetwork;
use slimfaas_model::plan::PodPorts;

use crate::bounds;
use crate::namespaces::WatchScope;
use crate::object::Uid;
use crate::pod_spec::serving::is_tcp;
use crate::services::wake_service::POD_NAME_LABEL;

/// Maximum size of an object's labels. Larger ones are not kept, and match as unknown.
const LABEL_BYTES_MAX: usize = 4096;

/// The label in which the API server repeats the name of a Namespace.
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// The labels that controllers add to those of a pod template.
const GENERATED_LABELS: [&str; 5] = [
    "apps.kubernetes.io/pod-index",
    "controller-revision-hash",
    "pod-template-hash",
    "rollouts-pod-template-hash",
    POD_NAME_LABEL,
];

/// A value of three-valued logic, in which `min` is "and" and `max` is "or".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyMatch {
    /// It certainly does not match.
    No,
    /// The result depends on something that the gateway does not know.
    Unknown,
    /// It certainly matches.
    Yes,
}

impl PolicyMatch {
    fn of(is_true: bool) -> Self {
        if is_true { Self::Yes } else { Self::No }
    }

    fn negated(self) -> Self {
        match self {
            Self::No => Self::Yes,
            Self::Unknown => Self::Unknown,
            Self::Yes => Self::No,
        }
    }
}

/// The labels of a pod or a Namespace as `key=value,…`, which takes a fraction of the memory of a map.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CompactLabels(Option<Arc<str>>);

impl CompactLabels {
    pub(crate) const UNKNOWN: Self = Self(None);

    /// Stores the labels, unless they exceed the size limit.
    pub fn of(labels: &BTreeMap<String, String>) -> Self {
        let pairs: Vec<_> = labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        let text = pairs.join(",");
        if text.len() > LABEL_BYTES_MAX {
            return Self::UNKNOWN;
        }
        Self(Some(text.into()))
    }

    /// Stores the labels of a Namespace, unless it is too large to read.
    pub fn of_namespace(metadata: &ObjectMeta) -> Self {
        if bounds::is_outline(metadata) {
            return Self::UNKNOWN;
        }
        Self::of(&metadata.labels.clone().unwrap_or_default())
    }

    /// Returns whether the object is known to have a label.
    pub fn contains(&self, key: &str, value: &str) -> bool {
        let mut pairs = self.0.as_deref().unwrap_or_default().split(',');
        pairs.any(|pair| pair.split_once('=') == Some((key, value)))
    }

    /// Returns the labels for matching against selectors.
    pub fn known(&self) -> KnownLabels<'_> {
        self.0
            .as_deref()
            .map_or(KnownLabels::None, KnownLabels::Object)
    }
}

/// The labels of one end of a connection.
#[derive(Clone, Copy, Default)]
pub enum KnownLabels<'a> {
    /// No label is known.
    #[default]
    None,
    /// The text of [`CompactLabels`].
    Object(&'a str),
    /// The labels of a pod template, to which controllers may add others.
    Template(&'a BTreeMap<String, String>),
}

/// One end of a connection, as far as it is known. The default stands for any client.
#[derive(Clone, Copy, Default)]
pub struct PolicyParty<'a> {
    /// A digest, since that is all that an identity tag says about another namespace.
    pub namespace: Option<NameDigest>,
    /// The labels of that Namespace, as far as they are known.
    pub namespace_labels: KnownLabels<'a>,
    /// The labels of its pods, as far as they are known.
    pub labels: KnownLabels<'a>,
    /// Its IP address, if that is known.
    pub address: Option<IpAddr>,
}

impl<'a> PolicyParty<'a> {
    /// Describes pods of a namespace whose addresses are unknown.
    pub fn pods(namespace: &str, labels: KnownLabels<'a>) -> Self {
        Self {
            namespace: Some(namespace_digest(namespace)),
            labels,
            ..Self::default()
        }
    }
}

/// The ports that a connection may have at its destination. A rule must cover all of them.
#[derive(Clone, Copy)]
pub enum DestinationPorts<'a> {
    /// One port, with the ports of its pod, by which names are resolved.
    One(u16, &'a PodPorts),
    /// A range of ports without names.
    Range(&'a RangeInclusive<u16>),
}

/// An entry of `policyTypes`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PolicyType {
    /// Connections to the selected pods.
    Ingress,
    /// Connections from the selected pods.
    Egress,
}

/// One NetworkPolicy.
#[derive(Debug, PartialEq)]
pub struct PolicyFacts {
    /// UID of the policy.
    pub uid: Uid,
    /// Namespace of the policy and the pods that it selects.
    pub namespace: String,
    /// Name of the policy.
    pub name: String,
    /// A number that changes with its rules.
    pub generation: i64,
    /// The pods to which the policy applies; `None` if even its selector is too large.
    pods: Option<Selector>,
    /// The rules of each type; `None` if the policy does not isolate in that direction.
    ingress: Option<Vec<PolicyRule>>,
    egress: Option<Vec<PolicyRule>>,
}

#[derive(Debug, PartialEq)]
struct PolicyRule {
    /// Empty for all ports.
    ports: Vec<NetworkPolicyPort>,
    peers: Vec<PolicyPeer>,
}

/// An entry of `from` or `to`.
#[derive(Debug, PartialEq)]
pub enum PolicyPeer {
    /// Any pod or address.
    Everyone,
    /// The pods that match both selectors.
    Pods {
        /// Selects their namespaces.
        namespaces: Selector,
        /// Selects pods within those namespaces.
        pods: Selector,
    },
    /// A block of IP addresses.
    Addresses(IPBlock),
    /// The peers of a policy that is too large to read.
    Unread,
}

/// A label selector, whose requirements must all hold.
#[derive(Debug, PartialEq)]
pub struct Selector {
    terms: Vec<Requirement>,
}

#[derive(Debug, PartialEq)]
struct Requirement {
    key: String,
    /// Empty for any value.
    values: Vec<String>,
    /// The digests of the values, if they name namespaces. Hashing would dominate each match.
    namespaces: Box<[NameDigest]>,
    is_negated: bool,
}

impl PolicyFacts {
    /// Extracts the facts, or returns `None` if the object lacks a required field.
    pub fn of(object: NetworkPolicy) -> Option<Self> {
        let is_outline = bounds::is_outline(&object.metadata);
        let spec = object.spec.unwrap_or_default();
        let namespace = object.metadata.namespace?;

        let mut ingress = Vec::new();
        for rule in spec.ingress.unwrap_or_default() {
            ingress.push(PolicyRule::new(rule.ports, rule.from, &namespace));
        }
        let mut egress = Vec::new();
        for rule in spec.egress.unwrap_or_default() {
            egress.push(PolicyRule::new(rule.ports, rule.to, &namespace));
        }
        if is_outline {
            ingress.push(PolicyRule::unread());
            egress.push(PolicyRule::unread());
        }

        // Manifests may lack the types, which the API server derives in this way.
        let mut types = spec.policy_types.unwrap_or_default();
        if types.is_empty() {
            types.push("Ingress".to_owned());
            if !egress.is_empty() {
                types.push("Egress".to_owned());
            }
        }

        let pods = match spec.pod_selector {
            None if is_outline => None,
            selector => Some(Selector::new(selector.unwrap_or_default())),
        };
        Some(Self {
            uid: object.metadata.uid?.into(),
            namespace,
            name: object.metadata.name?,
            generation: object.metadata.generation.unwrap_or_default(),
            pods,
            ingress: rules_if_listed(&types, "Ingress", ingress),
            egress: rules_if_listed(&types, "Egress", egress),
        })
    }

    /// Drops the ingress rules, which do not concern the policy's pods as callers.
    pub fn reduce_to_egress(&mut self) {
        if self.ingress.is_some() {
            self.ingress = Some(vec![PolicyRule::unread()]);
        }
    }

    /// Returns whether the policy may isolate `subject` by rules that were too large to read.
    pub fn has_unread_rules(&self, direction: PolicyType, subject: PolicyParty<'_>) -> bool {
        let first_rule = self.rules(direction).and_then(<[_]>::first);
        first_rule.is_some_and(|rule| rule.peers == [PolicyPeer::Unread])
            && self.isolates(direction, subject) != PolicyMatch::No
    }

    /// Returns whether the policy isolates pods of its namespace in one direction.
    pub fn isolates(&self, direction: PolicyType, subject: PolicyParty<'_>) -> PolicyMatch {
        match (self.rules(direction), &self.pods) {
            (None, _) => PolicyMatch::No,
            (Some(_), None) => PolicyMatch::Unknown,
            (Some(_), Some(pods)) => pods.matches_pod(subject.labels),
        }
    }

    /// Returns the peers of the rules that cover `ports`.
    pub fn peers(
        &self,
        direction: PolicyType,
        ports: DestinationPorts<'_>,
    ) -> impl Iterator<Item = &PolicyPeer> {
        let rules = self.rules(direction).unwrap_or_default().iter();
        rules
            .filter(move |rule| rule.covers(ports))
            .flat_map(|rule| &rule.peers)
    }

    /// Returns whether the policy can reject an outgoing connection.
    pub fn restricts_egress(&self) -> bool {
        let all_ports = 1..=u16::MAX;
        let mut peers = self.peers(PolicyType::Egress, DestinationPorts::Range(&all_ports));
        self.egress.is_some() && !peers.any(|peer| *peer == PolicyPeer::Everyone)
    }

    /// Returns the most comparisons that one connection can need.
    pub fn steps(&self) -> usize {
        let mut steps = 1 + self.pods.as_ref().map_or(0, Selector::steps);
        for rule in self.ingress.iter().chain(&self.egress).flatten() {
            steps += rule.ports.len() + rule.peers.iter().map(PolicyPeer::steps).sum::<usize>();
        }
        steps
    }

    fn rules(&self, direction: PolicyType) -> Option<&[PolicyRule]> {
        match direction {
            PolicyType::Ingress => self.ingress.as_deref(),
            PolicyType::Egress => self.egress.as_deref(),
        }
    }
}

/// Returns the rules of one direction, which apply only if `policyTypes` lists it.
fn rules_if_listed(
    types: &[String],
    direction: &str,
    rules: Vec<PolicyRule>,
) -> Option<Vec<PolicyRule>> {
    if types.iter().any(|name| name == direction) {
        Some(rules)
    } else {
        None
    }
}

/// Returns whether the `policies` of the subject's namespace allow a connection: none isolates the
/// subject, or one that does has a peer that `matches`.
pub fn allows<'a>(
    policies: impl Iterator<Item = &'a PolicyFacts>,
    direction: PolicyType,
    subject: PolicyParty<'_>,
    ports: DestinationPorts<'_>,
    matches: impl Fn(&PolicyPeer) -> PolicyMatch,
) -> PolicyMatch {
    let mut rejected = PolicyMatch::No;
    let mut admitted = PolicyMatch::No;

    for policy in policies {
        let isolates = policy.isolates(direction, subject);
        if isolates == PolicyMatch::No {
            continue;
        }

        let peers = policy.peers(direction, ports);
        let has_peer = peers.map(&matches).max().unwrap_or(PolicyMatch::No);
        rejected = rejected.max(isolates.min(has_peer.negated()));
        admitted = admitted.max(isolates.min(has_peer));
    }
    admitted.max(rejected.negated())
}

impl PolicyRule {
    fn new(
        ports: Option<Vec<NetworkPolicyPort>>,
        peers: Option<Vec<NetworkPolicyPeer>>,
        namespace: &str,
    ) -> Self {
        let listed = peers.unwrap_or_default().into_iter();
        let mut peers: Vec<_> = listed
            .map(|peer| PolicyPeer::new(peer, namespace))
            .collect();
        if peers.is_empty() {
            peers.push(PolicyPeer::Everyone);
        }
        Self {
            ports: ports.unwrap_or_default(),
            peers,
        }
    }

    fn unread() -> Self {
        Self {
            ports: Vec::new(),
            peers: vec![PolicyPeer::Unread],
        }
    }

    fn covers(&self, ports: DestinationPorts<'_>) -> bool {
        self.ports.is_empty() || self.ports.iter().any(|entry| ports.are_covered_by(entry))
    }
}

impl DestinationPorts<'_> {
    fn are_covered_by(self, entry: &NetworkPolicyPort) -> bool {
        if !is_tcp(entry.protocol.as_deref()) {
            return false;
        }

        let (first, last) = match self {
            Self::One(port, _) => (port, port),
            Self::Range(range) => (*range.start(), *range.end()),
        };
        match (&entry.port, self) {
            (None, _) => true,
            (Some(IntOrString::Int(start)), _) => {
                *start <= i32::from(first) && i32::from(last) <= entry.end_port.unwrap_or(*start)
            }
            (Some(IntOrString::String(name)), Self::One(port, pod)) => {
                pod.lookup(name) == Some(port)
            }
            (Some(IntOrString::String(_)), Self::Range(_)) => false,
        }
    }
}

impl PolicyPeer {
    fn new(peer: NetworkPolicyPeer, own_namespace: &str) -> Self {
        if let Some(block) = peer.ip_block {
            return Self::Addresses(block);
        }

        let namespaces = match peer.namespace_selector {
            Some(selector) => Selector::new(selector),
            None => Selector {
                terms: vec![Requirement::equals(NAMESPACE_NAME, own_namespace)],
            },
        };
        let pods = Selector::new(peer.pod_selector.unwrap_or_default());
        Self::Pods { namespaces, pods }
    }

    fn steps(&self) -> usize {
        match self {
            Self::Everyone | Self::Unread => 1,
            Self::Pods { namespaces, pods } => 1 + namespaces.steps() + pods.steps(),
            Self::Addresses(block) => 1 + block.except.as_ref().map_or(0, Vec::len),
        }
    }

    /// Returns whether the peer includes `party`.
    pub fn matches(&self, party: PolicyParty<'_>) -> PolicyMatch {
        match self {
            Self::Everyone => PolicyMatch::Yes,
            Self::Pods { namespaces, pods } => namespaces
                .matches_namespace(party)
                .min(pods.matches_pod(party.labels)),
            Self::Addresses(block) => block_matches(block, party.address),
            Self::Unread => PolicyMatch::Unknown,
        }
    }

    /// Returns whether this peer evidently matches all clients that `other` does.
    pub fn includes(&self, other: &Self) -> PolicyMatch {
        let is_wider = match (self, other) {
            (
                Self::Pods { namespaces, pods },
                Self::Pods {
                    namespaces: other_namespaces,
                    pods: other_pods,
                },
            ) => namespaces.includes(other_namespaces) && pods.includes(other_pods),
            _ => self == other,
        };
        PolicyMatch::of(is_wider).max(self.matches(PolicyParty::default()))
    }

    /// Returns whether the peer is limited to those pods of one namespace that have certain labels.
    pub fn selects_some_pods_of(&self, namespace: &str) -> bool {
        let Self::Pods { namespaces, pods } = self else {
            return false;
        };
        let by_name = Requirement::equals(NAMESPACE_NAME, namespace);
        namespaces.terms.contains(&by_name) && pods.terms.iter().any(|term| !term.is_negated)
    }

    /// Returns whether a gateway that watches the pods in `scope` recognizes all matching clients.
    pub fn is_recognizable(&self, scope: &WatchScope) -> bool {
        let Self::Pods { namespaces, pods } = self else {
            return *self != Self::Unread;
        };
        let WatchScope::Namespace(own) = scope else {
            return true;
        };

        // An identity tag tells the name of another namespace, but no labels.
        let terms = &namespaces.terms;
        let is_by_name = terms.iter().all(|term| term.key == NAMESPACE_NAME);
        let is_own = terms.iter().any(|term| term.allows_only(own));
        is_by_name && (pods.terms.is_empty() || is_own)
    }
}

/// Matches an `ipBlock`. Without an address, the answer is for any pod.
fn block_matches(block: &IPBlock, address: Option<IpAddr>) -> PolicyMatch {
    let exceptions = block.except.as_deref().unwrap_or_default();
    if let Some(address) = address {
        let excepted = exceptions.iter().map(|cidr| contains(cidr, address)).max();
        return contains(&block.cidr, address).min(excepted.unwrap_or(PolicyMatch::No).negated());
    }

    // The usual blocks: all but the cloud's metadata service, the internet, and one fixed server.
    let is_everything =
        block.cidr == "0.0.0.0/0" && exceptions.iter().all(|cidr| cidr.starts_with("169.254."));
    let is_external =
        block.cidr.ends_with("/32") || exceptions.iter().any(|cidr| cidr == "10.0.0.0/8");
    if is_everything {
        PolicyMatch::Yes
    } else if is_external {
        PolicyMatch::No
    } else {
        PolicyMatch::Unknown
    }
}

fn contains(cidr: &str, address: IpAddr) -> PolicyMatch {
    match cidr.parse::<IpNetwork>() {
        Ok(network) => PolicyMatch::of(network.contains(address)),
        Err(_) => PolicyMatch::Unknown,
    }
}

impl Selector {
    pub(crate) fn new(selector: LabelSelector) -> Self {
        let mut terms = Vec::new();
        for (key, value) in selector.match_labels.unwrap_or_default() {
            terms.push(Requirement::equals(&key, &value));
        }
        for expression in selector.match_expressions.unwrap_or_default() {
            let is_negated = matches!(expression.operator.as_str(), "NotIn" | "DoesNotExist");
            terms.push(Requirement {
                is_negated,
                ..Requirement::one_of(expression.key, expression.values.unwrap_or_default())
            });
        }
        Self { terms }
    }

    /// Returns whether the selector matches the labels of a pod template.
    pub fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_pod(KnownLabels::Template(labels)) == PolicyMatch::Yes
    }

    fn steps(&self) -> usize {
        self.terms.iter().map(|term| term.values.len().max(1)).sum()
    }

    fn includes(&self, other: &Self) -> bool {
        self.terms.iter().all(|term| other.terms.contains(term))
    }

    fn matches_pod(&self, labels: KnownLabels<'_>) -> PolicyMatch {
        let matches = self.terms.iter().map(|term| term.matches(labels));
        matches.min().unwrap_or(PolicyMatch::Yes)
    }

    fn matches_namespace(&self, party: PolicyParty<'_>) -> PolicyMatch {
        let Some(namespace) = party.namespace else {
            return PolicyMatch::Unknown;
        };
        let matches = self.terms.iter().map(|term| {
            if term.key == NAMESPACE_NAME {
                term.matches_value(term.namespaces.contains(&namespace))
            } else {
                term.matches(party.namespace_labels)
            }
        });
        matches.min().unwrap_or(PolicyMatch::Yes)
    }
}

impl Requirement {
    fn equals(key: &str, value: &str) -> Self {
        Self::one_of(key.to_owned(), vec![value.to_owned()])
    }

    fn one_of(key: String, values: Vec<String>) -> Self {
        let namespaces = if key == NAMESPACE_NAME {
            values.iter().map(|name| namespace_digest(name)).collect()
        } else {
            Box::default()
        };

        Self {
            key,
            values,
            namespaces,
            is_negated: false,
        }
    }

    fn allows_only(&self, value: &str) -> bool {
        !self.is_negated && self.values == [value]
    }

    fn matches(&self, labels: KnownLabels<'_>) -> PolicyMatch {
        let key = self.key.as_str();
        let value = match labels {
            KnownLabels::None => return PolicyMatch::Unknown,
            KnownLabels::Template(_) if GENERATED_LABELS.contains(&key) => {
                return PolicyMatch::Unknown;
            }
            KnownLabels::Template(labels) => labels.get(key).map(String::as_str),
            KnownLabels::Object(text) => text
                .split(',')
                .find_map(|pair| pair.strip_prefix(key)?.strip_prefix('=')),
        };

        match value {
            Some(value) => self.matches_value(self.values.iter().any(|listed| listed == value)),
            None => PolicyMatch::of(self.is_negated),
        }
    }

    fn matches_value(&self, is_listed: bool) -> PolicyMatch {
        let is_included = is_listed || self.values.is_empty();
        PolicyMatch::of(is_included != self.is_negated)
    }
}
