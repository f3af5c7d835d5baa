//! Keeps NetworkPolicies in force while a Service leads to the gateways.
//!
//! The network plugin then sees two connections, to the gateway and from it. A function's plan
//! checks that the plugin allows both, and the gateway decides on the connection that they replace.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use slimfaas_ebpf::contract::NameDigest;
use slimfaas_ebpf::identity::namespace_digest;
use slimfaas_kube_objects::network_policy;
use slimfaas_kube_objects::network_policy::PolicyMatch::{No, Unknown, Yes};
use slimfaas_kube_objects::network_policy::PolicyType::{Egress, Ingress};
use slimfaas_kube_objects::network_policy::{
    DestinationPorts, KnownLabels, PodLabels, PolicyFacts, PolicyMatch, PolicyParty, PolicyPeer,
    PolicyType,
};
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::PolicyConflict;
use slimfaas_model::share::Tally;
use slimfaas_registry::listing::Listing;
use slimfaas_registry::{PolicyOutcome, PolicyQuery, PolicyVerdict};

use super::gateways::ThisGateway;
use super::namespaces::NamespaceIndex;
use super::pods::{PodIndex, digest};
use super::work::UNINTERRUPTED_STEPS_MAX;
use super::workloads::{ParsedFunction, WorkloadIndex, function_ids};

/// Maximum steps for the policies of one end of a connection, which a traffic thread evaluates.
/// Policies that need more count as unreadable.
const CONNECTION_STEPS_MAX: usize = 50_000;

/// Bytes of a pod's labels that are searched in one step.
const LABEL_BYTES_PER_STEP: usize = 128;

/// Maximum number of ports that a plan examines. Connections to further ones are still checked.
const PORTS_MAX: usize = 64;

/// Maximum number of pods without an address for which one connection is evaluated.
const NEW_PODS_MAX: usize = 64;

/// The gateways, as policies see them.
#[derive(PartialEq, Eq)]
pub struct PolicyGateway {
    /// Namespace of the gateways' pods.
    pub namespace: String,
    /// Labels of the gateways' pods.
    pub labels: PodLabels,
    /// The ports to which Services lead.
    pub ports: RangeInclusive<u16>,
    /// The namespaces whose pods the gateways know.
    pub served: Vec<String>,
}

impl PolicyGateway {
    fn party(&self) -> PolicyParty<'_> {
        PolicyParty::pods(&self.namespace, self.labels.known())
    }

    fn port_range(&self) -> String {
        format!("{}-{}", self.ports.start(), self.ports.end())
    }
}

/// The NetworkPolicies of all served namespaces.
#[derive(Default)]
pub(crate) struct NetworkPolicies {
    by_namespace: BTreeMap<NameDigest, BTreeMap<Uid, PolicyFacts>>,
    /// The sum of [`PolicyFacts::steps`] in each namespace.
    steps: Tally<NameDigest, usize>,
    /// Namespaces beyond their budget, whose policies may be missing or outdated.
    not_evaluable: BTreeSet<NameDigest>,
    /// Namespaces whose policies may not be listed.
    unlisted: BTreeSet<NameDigest>,
    /// Namespaces whose plans must be resolved again.
    changed: BTreeSet<String>,
    /// `None` if no Service may lead to the gateways.
    gateway: Option<PolicyGateway>,
}

impl NetworkPolicies {
    /// Describes the gateways, which concerns the plans of all namespaces with policies.
    pub(crate) fn set_gateway(&mut self, gateway: PolicyGateway) {
        if self.gateway.as_ref() == Some(&gateway) {
            return;
        }

        for policy in self.by_namespace.values().flat_map(BTreeMap::values) {
            self.changed.insert(policy.namespace.clone());
        }
        self.gateway = Some(gateway);
    }

    pub(crate) fn put(&mut self, policy: PolicyFacts) {
        let namespace = namespace_digest(&policy.namespace);
        let policies = self.by_namespace.entry(namespace).or_default();
        if policies.get(&policy.uid) == Some(&policy) {
            return;
        }

        self.changed.insert(policy.namespace.clone());
        self.steps.add(namespace, policy.steps());
        if let Some(former) = policies.insert(Uid::clone(&policy.uid), policy) {
            self.steps.remove(&namespace, former.steps());
        }
    }

    pub(crate) fn remove(&mut self, uid: &Uid) {
        for (namespace, policies) in &mut self.by_namespace {
            if let Some(policy) = policies.remove(uid) {
                self.steps.remove(namespace, policy.steps());
                self.changed.insert(policy.namespace);
            }
        }
        self.by_namespace.retain(|_, policies| !policies.is_empty());
    }

    /// Notes the namespaces that are not evaluable. None of them has functions, so no plan changes.
    pub(super) fn set_not_evaluable(&mut self, listing: &Listing) {
        let names = listing
            .unlisted()
            .filter(|name| listing.excess(name).is_some());
        self.not_evaluable = names.map(|name| namespace_digest(name)).collect();
    }

    pub(crate) fn note_unlisted(&mut self, namespace: &str) {
        if self.unlisted.insert(namespace_digest(namespace)) {
            self.changed.insert(namespace.to_owned());
        }
    }

    pub(crate) fn note_listed(&mut self, namespace: &str) {
        if self.unlisted.remove(&namespace_digest(namespace)) {
            self.changed.insert(namespace.to_owned());
        }
    }

    /// Records a new, relabeled or removed workload, which policies may name as a caller.
    pub(super) fn note_workload(&mut self, namespace: &str) {
        if self.by_namespace.contains_key(&namespace_digest(namespace)) {
            self.changed.insert(namespace.to_owned());
        }
    }

    /// Returns whether a policy may reject a connection to a pod of the namespace.
    pub(super) fn may_restrict(&self, namespace: &str) -> bool {
        let namespace = namespace_digest(namespace);
        self.by_namespace.contains_key(&namespace) || self.is_unreadable(namespace)
    }

    fn restricts_egress(&self, namespace: &str) -> bool {
        self.of(Some(namespace_digest(namespace)))
            .any(PolicyFacts::restricts_egress)
    }

    fn of(&self, namespace: Option<NameDigest>) -> impl Iterator<Item = &PolicyFacts> {
        let policies = namespace.and_then(|namespace| self.by_namespace.get(&namespace));
        policies.into_iter().flat_map(BTreeMap::values)
    }

    fn is_unreadable(&self, namespace: NameDigest) -> bool {
        self.steps.held(&namespace) > CONNECTION_STEPS_MAX
            || self.unlisted.contains(&namespace)
            || self.not_evaluable.contains(&namespace)
    }

    /// Returns the steps of [`Self::allow`].
    fn steps_to_allow(&self, subject: PolicyParty<'_>, other: PolicyParty<'_>) -> usize {
        let steps = subject
            .namespace
            .map_or(0, |namespace| self.steps.held(&namespace));
        steps * steps_per_label(subject).max(steps_per_label(other))
    }

    /// Returns the steps of [`Self::check_port`] for a function of this namespace.
    pub(super) fn steps_per_port(&self, workloads: &WorkloadIndex, namespace: &str) -> usize {
        let steps = self.steps.held(&namespace_digest(namespace));
        if self.restricts_egress(namespace) {
            steps * (1 + workloads.in_namespace(namespace).count())
        } else {
            steps
        }
    }

    /// Returns whether the policies of `subject` allow a connection from or to `other`.
    fn allow(
        &self,
        direction: PolicyType,
        subject: PolicyParty<'_>,
        other: PolicyParty<'_>,
        ports: DestinationPorts<'_>,
    ) -> PolicyMatch {
        let is_unreadable = subject
            .namespace
            .is_some_and(|namespace| self.is_unreadable(namespace));
        if is_unreadable || self.steps_to_allow(subject, other) > CONNECTION_STEPS_MAX {
            return Unknown;
        }
        let policies = self.of(subject.namespace);
        network_policy::allows(policies, direction, subject, ports, |peer| {
            peer.matches(other)
        })
    }

    /// Returns whether the policies of both ends allow a connection.
    fn connect(
        &self,
        from: PolicyParty<'_>,
        to: PolicyParty<'_>,
        ports: DestinationPorts<'_>,
    ) -> PolicyMatch {
        self.allow(Egress, from, to, ports)
            .min(self.allow(Ingress, to, from, ports))
    }

    /// Names a policy that isolates `subject`. Rules add up, so any of them can take a new one.
    fn isolating(&self, direction: PolicyType, subject: PolicyParty<'_>) -> String {
        self.of(subject.namespace)
            .filter(|policy| policy.isolates(direction, subject) != No)
            .map(qualified_name)
            .min()
            .unwrap_or_default()
    }

    /// Returns the peers that may connect to a port, if the gateway can recognize all of them.
    fn admitted_peers(
        &self,
        gateway: &PolicyGateway,
        target: PolicyParty<'_>,
        ports: DestinationPorts<'_>,
    ) -> Result<Vec<&PolicyPeer>, PolicyConflict> {
        if self.allow(Ingress, target, PolicyParty::default(), ports) == Yes {
            return Ok(vec![&PolicyPeer::Everyone]);
        }

        let mut admitted = Vec::new();
        for policy in self.of(target.namespace) {
            let peers: Vec<_> = policy.peers(Ingress, ports).collect();
            let is_recognizable = peers
                .iter()
                .all(|peer| peer.is_recognizable(&gateway.served));
            match policy.isolates(Ingress, target) {
                No => {}
                Yes if is_recognizable => admitted.extend(peers),
                Yes | Unknown => return Err(PolicyConflict::NotEvaluable(qualified_name(policy))),
            }
        }
        Ok(admitted)
    }

    /// Checks that no policy isolates a `pod` by a label that it got at run time. The gateway
    /// evaluates the `template`, so it would admit callers that such a policy rejects.
    fn check_added_labels(
        &self,
        pod: PolicyParty<'_>,
        template: PolicyParty<'_>,
    ) -> Result<(), PolicyConflict> {
        for policy in self.of(template.namespace) {
            if policy.isolates(Ingress, pod) == Yes && policy.isolates(Ingress, template) == No {
                return Err(PolicyConflict::NotEvaluable(qualified_name(policy)));
            }
        }
        Ok(())
    }

    /// Checks that all callers of one port could reach it through the gateways.
    fn check_path_through_gateway(
        &self,
        workloads: &WorkloadIndex,
        gateway: &PolicyGateway,
        workload: &Workload,
        port: u16,
        ports: DestinationPorts<'_>,
    ) -> Result<(), PolicyConflict> {
        let target = template_party(workload);
        let callers = self.admitted_peers(gateway, target, ports)?;
        // The gateway closes all connections to a port that is closed to everyone.
        if callers.is_empty() {
            return Ok(());
        }

        let relay = gateway.party();
        for (direction, subject, other) in [(Ingress, target, relay), (Egress, relay, target)] {
            if self.allow(direction, subject, other, ports) != Yes {
                // This only words the advice, so it is not worth many scans of the namespace.
                let count = workloads.in_namespace(&workload.id.namespace).count();
                let is_cheap = count * self.steps_to_allow(target, target) <= CONNECTION_STEPS_MAX;
                return Err(PolicyConflict::BlocksGateway {
                    policy: self.isolating(direction, subject),
                    namespace: gateway.namespace.clone(),
                    port,
                    is_between_replicas: is_cheap
                        && callers
                            .iter()
                            .all(|peer| selects_only(peer, workload, workloads)),
                });
            }
        }

        let relay_ports = DestinationPorts::Range(&gateway.ports);
        for caller in callers {
            let policies = self.of(relay.namespace);
            let admitted = network_policy::allows(policies, Ingress, relay, relay_ports, |peer| {
                peer.includes(caller)
            });
            if admitted != Yes {
                return Err(PolicyConflict::BlocksCallers {
                    policy: self.isolating(Ingress, relay),
                    ports: gateway.port_range(),
                });
            }
        }
        Ok(())
    }

    /// Checks that a workload that may connect to a port may also connect to the gateways.
    fn check_egress(
        &self,
        gateway: &PolicyGateway,
        caller: PolicyParty<'_>,
        target: PolicyParty<'_>,
        ports: DestinationPorts<'_>,
    ) -> Result<(), PolicyConflict> {
        if self.connect(caller, target, ports) == No {
            return Ok(());
        }
        if self.allow(Egress, caller, target, ports) == Unknown {
            return Err(PolicyConflict::NotEvaluable(self.isolating(Egress, caller)));
        }

        let relay_ports = DestinationPorts::Range(&gateway.ports);
        if self.allow(Egress, caller, gateway.party(), relay_ports) != Yes {
            return Err(PolicyConflict::BlocksCallers {
                policy: self.isolating(Egress, caller),
                ports: gateway.port_range(),
            });
        }
        Ok(())
    }

    /// Returns the functions whose plans may have changed through policies since the last call.
    pub(super) fn take_changes(&mut self, workloads: &WorkloadIndex) -> Vec<FunctionId> {
        let changed = std::mem::take(&mut self.changed);
        if changed.is_empty() {
            return Vec::new();
        }

        let gateway = self.gateway.as_ref();
        if gateway.is_some_and(|gateway| changed.contains(&gateway.namespace)) {
            return function_ids(workloads.iter());
        }
        function_ids(changed.iter().flat_map(|name| workloads.in_namespace(name)))
    }

    /// Returns the ports of a function's Services for which the gateways cannot stand in.
    pub(super) fn conflicts(
        &self,
        workloads: &WorkloadIndex,
        pods: &PodIndex,
        workload: &Workload,
        parsed: &ParsedFunction,
    ) -> Vec<(u16, PolicyConflict)> {
        let (Some(gateway), Some(parts)) = (&self.gateway, &workload.function) else {
            return Vec::new();
        };
        if !parsed.spec.wakes_on_service {
            return Vec::new();
        }

        let pod_ports = &parts.pod.ports;
        let service_ports = parsed
            .services
            .iter()
            .flat_map(|service| &service.traits.ports);
        let mut numbers: BTreeSet<_> = service_ports
            .filter_map(|port| pod_ports.target_of(port))
            .collect();
        // A headless Service leads to all ports.
        numbers.extend(pod_ports.all.iter().map(|port| port.number));

        let port_steps = self.steps_per_port(workloads, &workload.id.namespace);
        let steps = numbers.len().min(PORTS_MAX) * port_steps;
        let evaluable = self.check_evaluable(pods, gateway, workload, steps);

        let mut conflicts = Vec::new();
        for port in numbers.into_iter().take(PORTS_MAX) {
            let ports = DestinationPorts::One(port, pod_ports);
            let checked = evaluable
                .clone()
                .and_then(|()| self.check_port(workloads, gateway, workload, port, ports));
            if let Err(conflict) = checked {
                conflicts.push((port, conflict));
            }
        }
        conflicts
    }

    /// Checks that the policies are known and apply to all pods of a workload alike, and that this
    /// leaves room for the `steps` of its ports.
    fn check_evaluable(
        &self,
        pods: &PodIndex,
        gateway: &PolicyGateway,
        workload: &Workload,
        mut steps: usize,
    ) -> Result<(), PolicyConflict> {
        let namespace = &*workload.id.namespace;
        for name in [namespace, gateway.namespace.as_str()] {
            if self.is_unreadable(namespace_digest(name)) {
                return Err(PolicyConflict::Unreadable(name.to_owned()));
            }
        }

        let template = template_party(workload);
        let owner = workload.as_owner();
        let mut distinct: Vec<_> = pods.owned_by(&owner).collect();
        distinct.sort_by_key(|pod| (&pod.labels, pod.host_network));
        distinct.dedup_by_key(|pod| (&pod.labels, pod.host_network));
        for pod in &distinct {
            steps += self.steps_to_allow(template, pod_party(pod));
        }
        if steps > UNINTERRUPTED_STEPS_MAX {
            return Err(PolicyConflict::Unreadable(namespace.to_owned()));
        }

        for pod in distinct {
            self.check_added_labels(pod_party(pod), template)?;
        }
        Ok(())
    }

    fn check_port(
        &self,
        workloads: &WorkloadIndex,
        gateway: &PolicyGateway,
        workload: &Workload,
        port: u16,
        ports: DestinationPorts<'_>,
    ) -> Result<(), PolicyConflict> {
        let namespace = &*workload.id.namespace;
        let target = template_party(workload);
        self.check_path_through_gateway(workloads, gateway, workload, port, ports)?;

        // Only the function's own namespace is examined, or another tenant could keep it up.
        if self.restricts_egress(namespace) {
            for tracked in workloads.in_namespace(namespace) {
                let caller = template_party(&tracked.workload);
                self.check_egress(gateway, caller, target, ports)?;
            }
        }
        Ok(())
    }

    /// Decides whether a client of the gateway could connect to the function's pods directly.
    pub(super) fn verdict(
        &self,
        namespaces: &NamespaceIndex,
        workloads: &WorkloadIndex,
        pods: &PodIndex,
        query: PolicyQuery<'_>,
        gateway: ThisGateway<'_>,
    ) -> PolicyVerdict {
        let Some(workload) = workloads.function_workload(query.function) else {
            return PolicyVerdict::DENY;
        };
        let Some(parts) = &workload.function else {
            return PolicyVerdict::DENY;
        };
        let target = template_party(workload);
        let ports = DestinationPorts::One(query.port, &parts.pod.ports);
        let allows = |caller: PolicyParty<'_>| {
            let caller = PolicyParty {
                address: Some(query.address),
                ..caller
            };
            self.connect(caller, target, ports) == Yes
        };
        let outcome = |is_allowed: bool| {
            if is_allowed {
                PolicyOutcome::Allowed
            } else if self.has_unread_ingress(target) {
                PolicyOutcome::Unreadable
            } else {
                PolicyOutcome::Denied
            }
        };

        // A proxy in a gateway's pod connects for others, so neither the pod's labels nor its
        // address apply. Without one, the client is the gateway itself, with a result callback.
        let calling_pod = calling_pod(pods, query);
        let is_relayed = query.address.is_loopback()
            || calling_pod.is_some_and(|pod| gateway.runs_in(pod) && may_have_proxy(pod));
        if is_relayed {
            return PolicyVerdict {
                outcome: outcome(self.connect(PolicyParty::default(), target, ports) == Yes),
                is_provisional: false,
            };
        }

        if let Some(pod) = calling_pod {
            return PolicyVerdict {
                outcome: outcome(allows(pod_party(pod))),
                is_provisional: false,
            };
        }

        let is_allowed = allows(PolicyParty {
            namespace: query.identity.map(|identity| identity.namespace),
            ..PolicyParty::default()
        });

        // A tenant can keep a pod without an address for ever, so that pod must not delay the
        // connections that another namespace allows.
        let new_pods = pods.awaiting_address(|namespace| {
            *namespace == *workload.id.namespace || (!is_allowed && namespaces.serves(namespace))
        });
        let is_provisional = query.identity.is_none()
            && self.may_differ_for(new_pods, target, |pod| allows(pod) != is_allowed);
        PolicyVerdict {
            outcome: outcome(is_allowed),
            is_provisional,
        }
    }

    /// Returns whether a rule that the gateway could not read may admit callers to `target`.
    fn has_unread_ingress(&self, target: PolicyParty<'_>) -> bool {
        let mut policies = self.of(target.namespace);
        target
            .namespace
            .is_some_and(|name| self.is_unreadable(name))
            || policies.any(|policy| policy.has_unread_rules(Ingress, target))
    }

    /// Returns whether the verdict on a connection to `target` `differs` for one of the `new_pods`.
    fn may_differ_for<'a>(
        &self,
        new_pods: impl Iterator<Item = &'a PodFacts>,
        target: PolicyParty<'_>,
        differs: impl Fn(PolicyParty<'_>) -> bool,
    ) -> bool {
        let mut steps = 0;
        for (number, pod) in new_pods.enumerate() {
            let caller = pod_party(pod);
            steps += self.steps_to_allow(caller, target) + self.steps_to_allow(target, caller);

            // The remaining pods are not evaluated, so an egress policy may reject any of them.
            if number == NEW_PODS_MAX || steps > CONNECTION_STEPS_MAX {
                return self.restricts_egress(&pod.namespace);
            }
            if differs(caller) {
                return true;
            }
        }
        false
    }
}

fn steps_per_label(party: PolicyParty<'_>) -> usize {
    match party.labels {
        KnownLabels::Pod(text) => 1 + text.len() / LABEL_BYTES_PER_STEP,
        KnownLabels::Template(_) | KnownLabels::None => 1,
    }
}

/// Returns the pod with the client's address. An identity takes precedence, since addresses are
/// reused, and reported late.
fn calling_pod<'a>(pods: &'a PodIndex, query: PolicyQuery<'_>) -> Option<&'a PodFacts> {
    let by_address = pods.at(query.address);
    let Some(identity) = query.identity else {
        return by_address;
    };
    if by_address.is_some_and(|pod| digest(&pod.owner) == identity.workload) {
        return by_address;
    }

    // During a rollout the pods of a workload differ, and the caller is likely a new one.
    pods.with_digest(identity.workload)
        .max_by_key(|pod| pod.awaits_address())
}

/// Returns whether `peer` selects the pods of `workload` by their labels, and no other workload's.
fn selects_only(peer: &PolicyPeer, workload: &Workload, workloads: &WorkloadIndex) -> bool {
    let namespace = &workload.id.namespace;
    let mut others = workloads
        .in_namespace(namespace)
        .filter(|other| other.workload.uid != workload.uid);

    peer.selects_some_pods_of(namespace)
        && peer.matches(template_party(workload)) == Yes
        && others.all(|other| peer.matches(template_party(&other.workload)) == No)
}

fn may_have_proxy(pod: &PodFacts) -> bool {
    pod.has_sidecars || pod.mesh.is_some()
}

fn template_party(workload: &Workload) -> PolicyParty<'_> {
    PolicyParty::pods(
        &workload.id.namespace,
        KnownLabels::Template(&workload.labels),
    )
}

fn pod_party(pod: &PodFacts) -> PolicyParty<'_> {
    // Most network plugins treat a pod with `hostNetwork` as its node.
    if pod.host_network {
        return PolicyParty::default();
    }
    PolicyParty::pods(&pod.namespace, pod.labels.known())
}

fn qualified_name(policy: &PolicyFacts) -> String {
    format!("{}/{}", policy.namespace, policy.name)
}

#[cfg(test)]
mod tests;
