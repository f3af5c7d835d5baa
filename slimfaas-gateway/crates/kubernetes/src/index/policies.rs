//! Keeps NetworkPolicies in force while a Service leads to the gateways.
//!
//! The network plugin then sees two connections, to the gateway and from it. A function's plan
//! checks that the plugin allows both, and the gateway decides on the connection that they replace.
//!
//! A trial connection decides whether the second one works, and the policies only explain a failure.
//! Under a policy of a network plugin, which is `unread`, the owner has to name the callers.

mod unread;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use slimfaas_ebpf::contract::NameDigest;
use slimfaas_ebpf::identity::{name_digest, namespace_digest};
use slimfaas_kube_objects::namespaces::WatchScope;
use slimfaas_kube_objects::network_policy;
use slimfaas_kube_objects::network_policy::PolicyMatch::{No, Unknown, Yes};
use slimfaas_kube_objects::network_policy::PolicyType::{Egress, Ingress};
use slimfaas_kube_objects::network_policy::{
    CompactLabels, DestinationPorts, KnownLabels, PolicyFacts, PolicyMatch, PolicyParty,
    PolicyPeer, PolicyType,
};
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::plugin_policy::PluginPolicy;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::access::visibility::{CallerSelector, RelayedCallers};
use slimfaas_model::function::FunctionId;
use slimfaas_model::hash::stable_hash;
use slimfaas_model::plan::PolicyConflict;
use slimfaas_model::share::Tally;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_registry::listing::Listing;
use slimfaas_registry::{Entrance, PolicyOutcome, PolicyQuery, PolicyVerdict};

use self::unread::UnreadPolicies;
use super::gateways::ThisGateway;
use super::namespaces::NamespaceIndex;
use super::pods::{PodIndex, digest};
use super::work::UNINTERRUPTED_STEPS_MAX;
use super::workloads::{ParsedFunction, WorkloadIndex, function_ids};

/// Maximum steps for the policies of one end of a connection, which a traffic thread evaluates.
/// Policies that need more count as unreadable.
const CONNECTION_STEPS_MAX: usize = 50_000;

/// Maximum steps for all known callers of a function, which are examined every few seconds.
const CALLERS_STEPS_MAX: usize = 200_000;

/// Bytes of an object's labels that are searched in one step.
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
    pub labels: CompactLabels,
    /// The ports to which Services lead.
    pub ports: RangeInclusive<u16>,
    /// The namespaces whose pods and policies the gateways know.
    pub scope: WatchScope,
}

impl PolicyGateway {
    fn party(&self) -> PolicyParty<'_> {
        PolicyParty::pods(&self.namespace, self.labels.known())
    }

    fn port_range(&self) -> String {
        format!("{}-{}", self.ports.start(), self.ports.end())
    }
}

/// The pods of a workload that calls a function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyCaller {
    /// Its namespace, and the name under which it calls.
    pub id: FunctionId,
    /// The labels of its pods; unknown if they have `hostNetwork`.
    pub labels: CompactLabels,
    /// The address of one pod.
    pub address: Option<IpAddr>,
}

impl PolicyCaller {
    fn party(&self) -> PolicyParty<'_> {
        PolicyParty {
            address: self.address,
            ..PolicyParty::pods(&self.id.namespace, self.labels.known())
        }
    }
}

/// The result of a trial connection to one port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrialOutcome {
    Connected,
    /// Nothing listens, or a network plugin rejects the connection as kube-router does.
    Refused,
    /// The port is open only at the pod's secondary address.
    OtherIpFamily,
    /// The packets were dropped, or have no route.
    Unreachable,
}

/// The latest outcome for each port of a function's pods.
pub(crate) type TrialOutcomes = BTreeMap<u16, TrialOutcome>;

/// The findings of this gateway about the way from a function's callers to its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WayBack {
    pub(crate) trial: TrialOutcomes,
    /// The reason why a known caller could not wake the function.
    pub(crate) caller_conflict: Option<PolicyConflict>,
}

/// A digest of the policies between the gateways and the pods of one namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PolicyRevision {
    NoPolicies,
    Digest(u64),
}

/// The NetworkPolicies of all watched namespaces. Those that are not served have only egress rules.
#[derive(Default)]
pub(crate) struct NetworkPolicies {
    by_namespace: BTreeMap<NameDigest, BTreeMap<Uid, PolicyFacts>>,
    /// The UID and the labels of each watched Namespace.
    namespaces: BTreeMap<NameDigest, (Uid, CompactLabels)>,
    /// The sum of [`PolicyFacts::steps`] in each namespace.
    steps: Tally<NameDigest, usize>,
    /// Namespaces beyond their budget, whose policies may be missing or outdated.
    not_evaluable: BTreeSet<NameDigest>,
    /// Namespaces, served or not, of which a policy did not fit their budget.
    incomplete: BTreeSet<NameDigest>,
    /// Namespaces whose policies may not be listed.
    unlisted: BTreeSet<NameDigest>,
    /// Namespaces whose plans must be resolved again.
    changed: BTreeSet<String>,
    /// `None` if no Service may lead to the gateways.
    gateway: Option<PolicyGateway>,
    unread: UnreadPolicies,
    /// `slimfaas check` has none of these, since it makes no connection and sees no caller.
    pub(crate) ways_back: BTreeMap<FunctionId, WayBack>,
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

    /// Stores the labels by which policies select a Namespace.
    pub(crate) fn put_namespace(&mut self, uid: &Uid, name: &str, labels: CompactLabels) {
        let entry = (Uid::clone(uid), labels);
        let namespace = namespace_digest(name);
        if self.namespaces.get(&namespace) != Some(&entry) {
            self.namespaces.insert(namespace, entry);
            self.changed.insert(name.to_owned());
        }
    }

    pub(crate) fn remove_namespace(&mut self, uid: &Uid) {
        self.namespaces.retain(|_, (known, _)| known != uid);
    }

    fn namespace_labels(&self, namespace: Option<NameDigest>) -> KnownLabels<'_> {
        let entry = namespace.and_then(|namespace| self.namespaces.get(&namespace));
        entry.map_or(KnownLabels::None, |(_, labels)| labels.known())
    }

    pub(crate) fn put_unread(&mut self, policy: PluginPolicy) {
        self.unread.put(policy);
    }

    pub(crate) fn remove_unread(&mut self, uid: &Uid) {
        self.unread.remove(uid);
    }

    /// Notes the namespaces of which a policy is missing. None of them has functions.
    pub(crate) fn set_incomplete(&mut self, names: &[Arc<str>]) {
        self.incomplete = names.iter().map(|name| namespace_digest(name)).collect();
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

    /// Returns a value that changes with each policy that could keep the gateways from a namespace,
    /// and with the labels by which it could select either side.
    pub(crate) fn revision(&self, namespace: &str) -> PolicyRevision {
        let mut namespaces = BTreeSet::from([namespace]);
        namespaces.extend(self.gateway.iter().map(|gateway| &*gateway.namespace));

        let mut versions = Vec::new();
        let mut digest = 0_u64;
        for name in namespaces {
            let namespace = Some(namespace_digest(name));
            let standard = self.of(namespace);
            versions.extend(standard.map(|policy| (&policy.uid, policy.generation)));
            let unread = self.unread.applying_to(name);
            versions.extend(unread.map(|policy| (&policy.uid, policy.generation)));

            if let KnownLabels::Object(labels) = self.namespace_labels(namespace) {
                digest = digest.wrapping_add(stable_hash(&[labels.as_bytes()]));
            }
        }
        if versions.is_empty() {
            return PolicyRevision::NoPolicies;
        }

        for (uid, generation) in versions {
            digest = digest.wrapping_add(stable_hash(&[uid.as_bytes(), &generation.to_be_bytes()]));
        }
        PolicyRevision::Digest(digest)
    }

    /// Returns the reason why a known caller could not wake a function.
    pub(super) fn caller_conflict(&self, id: &FunctionId) -> Option<&PolicyConflict> {
        self.ways_back.get(id)?.caller_conflict.as_ref()
    }

    /// Returns whether a policy of the namespace limits the connections of its pods.
    pub(crate) fn restricts_egress(&self, namespace: &str) -> bool {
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
            || self.incomplete.contains(&namespace)
    }

    /// Returns the steps of [`Self::allow`].
    fn steps_to_allow(&self, subject: PolicyParty<'_>, other: PolicyParty<'_>) -> usize {
        let steps = subject
            .namespace
            .map_or(0, |namespace| self.steps.held(&namespace));
        let namespace_labels = self.namespace_labels(other.namespace);
        let searched = [subject.labels, other.labels, namespace_labels];
        steps
            * searched
                .map(steps_per_label)
                .into_iter()
                .fold(1, usize::max)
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

        let other = PolicyParty {
            namespace_labels: self.namespace_labels(other.namespace),
            ..other
        };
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
                .all(|peer| peer.is_recognizable(&gateway.scope));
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
        if callers.is_empty() {
            // The gateway closes all connections to this port, as the network probably does.
            return self.check_rejection(workload, port);
        }
        self.check_relay(workloads, gateway, workload, port, ports, &callers)?;

        let relay = gateway.party();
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

    /// Checks that the network rejects a caller that the NetworkPolicies do not admit. The rules of
    /// a network plugin add to theirs.
    fn check_rejection(&self, workload: &Workload, port: u16) -> Result<(), PolicyConflict> {
        match self.unread.first_title(&workload.id.namespace) {
            Some(unread) => Err(PolicyConflict::AdmitsFewer {
                policy: self.isolating(Ingress, template_party(workload)),
                unread,
                port,
            }),
            None => Ok(()),
        }
    }

    /// Checks that the gateways reach a port that is open to `callers`. The policies decide only if
    /// no trial connection has.
    fn check_relay(
        &self,
        workloads: &WorkloadIndex,
        gateway: &PolicyGateway,
        workload: &Workload,
        port: u16,
        ports: DestinationPorts<'_>,
        callers: &[&PolicyPeer],
    ) -> Result<(), PolicyConflict> {
        let way_back = self.ways_back.get(&workload.id);
        let outcome = way_back.and_then(|way_back| way_back.trial.get(&port).copied());
        match outcome {
            Some(TrialOutcome::Connected) => return Ok(()),
            Some(TrialOutcome::OtherIpFamily) => return Err(PolicyConflict::OtherIpFamily(port)),
            Some(TrialOutcome::Refused | TrialOutcome::Unreachable) | None => {}
        }

        let target = template_party(workload);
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

        if outcome == Some(TrialOutcome::Unreachable) {
            return Err(PolicyConflict::Unreachable {
                port,
                namespace: gateway.namespace.clone(),
                suspect: self.unread.first_title(&workload.id.namespace),
            });
        }
        Ok(())
    }

    /// Returns those of the `callers` of a function that could not wake it by any of the `ports`
    /// that they may use, each with the reason.
    pub(crate) fn cut_off_callers<'a>(
        &self,
        workloads: &WorkloadIndex,
        id: &FunctionId,
        ports: &BTreeSet<u16>,
        callers: &[&'a PolicyCaller],
    ) -> Vec<(&'a PolicyCaller, PolicyConflict)> {
        let (Some(gateway), Some(workload), Some(parsed)) = (
            &self.gateway,
            workloads.function_workload(id),
            workloads.parsed_function(id),
        ) else {
            return Vec::new();
        };
        let spec = &parsed.spec;
        let target = template_party(workload);

        let mut callers = callers.to_vec();
        callers.retain(|caller| {
            let mut passive = spec.passive_callers.iter();
            !passive.any(|selector| selects(selector, id, &caller.id))
        });

        // Leaving some callers out would let a costly one hide an obstacle of another.
        let steps = |caller: &&PolicyCaller| {
            let party = caller.party();
            let of_port = self.steps_to_allow(party, target) + self.steps_to_allow(target, party);
            ports.len().min(PORTS_MAX) * of_port
        };
        if callers.iter().map(steps).sum::<usize>() > CALLERS_STEPS_MAX
            && let Some(caller) = callers.iter().copied().max_by_key(steps)
        {
            let namespace = caller.id.namespace.to_string();
            return vec![(caller, PolicyConflict::Unreadable(namespace))];
        }

        callers
            .into_iter()
            .filter_map(|caller| {
                let checked = self.check_caller(gateway, workload, spec, ports, caller);
                Some((caller, checked.err()?))
            })
            .collect()
    }

    /// Checks that a caller, which has reached a port of the pods, could reach it by the gateways.
    fn check_caller(
        &self,
        gateway: &PolicyGateway,
        workload: &Workload,
        spec: &FunctionSpec,
        numbers: &BTreeSet<u16>,
        caller: &PolicyCaller,
    ) -> Result<(), PolicyConflict> {
        let (Some(parts), Some(first_port)) = (&workload.function, numbers.first()) else {
            return Ok(());
        };
        let target = template_party(workload);
        let mut admitted = Vec::new();
        for &port in numbers.iter().take(PORTS_MAX) {
            let ports = DestinationPorts::One(port, &parts.pod.ports);
            if self.allow(Ingress, target, caller.party(), ports) != No {
                admitted.push(ports);
            }
        }

        // A caller that the owner has shut out since then is no obstacle.
        if admitted.is_empty() {
            return self.check_rejection(workload, *first_port);
        }
        if !is_relayed_workload(spec, &workload.id, &caller.id) {
            return Err(PolicyConflict::CallerUnlisted);
        }
        if self.is_unreadable(namespace_digest(&caller.id.namespace)) {
            return Err(PolicyConflict::Unreadable(caller.id.namespace.to_string()));
        }

        for ports in admitted {
            self.check_egress(gateway, caller.party(), target, ports)?;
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
        let mut changed = std::mem::take(&mut self.changed);
        for namespace in self.unread.take_changes() {
            match namespace {
                Some(name) => changed.insert(name),
                None => return function_ids(workloads.iter()),
            };
        }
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
        let evaluable = self
            .check_callers_named(&workload.id, &parsed.spec)
            .and_then(|()| self.check_evaluable(pods, gateway, workload, steps));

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

    /// Checks that the owner has named the callers, if a policy cannot be read.
    fn check_callers_named(
        &self,
        id: &FunctionId,
        spec: &FunctionSpec,
    ) -> Result<(), PolicyConflict> {
        if spec.relayed_callers == RelayedCallers::Unnamed
            && let Some(policy) = self.unread.first_title(&id.namespace)
        {
            return Err(PolicyConflict::CallersUnnamed {
                policy,
                namespace: id.namespace.to_string(),
            });
        }
        Ok(())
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

        // Workloads of other namespaces count only once they have called, or any tenant could keep
        // the function up.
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
        let (Some(parts), Some(parsed)) = (
            &workload.function,
            workloads.parsed_function(query.function),
        ) else {
            return PolicyVerdict::DENY;
        };
        let spec = &*parsed.spec;
        let is_by_service = query.entrance == Entrance::Service;
        if is_by_service && self.check_callers_named(query.function, spec).is_err() {
            return PolicyVerdict::DENY;
        }

        let target = template_party(workload);
        let ports = DestinationPorts::One(query.port, &parts.pod.ports);
        let allows = |pod: Option<&PodFacts>| {
            self.allows_client(namespaces, spec, target, ports, query, pod)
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
        let is_proxied = query.address.is_loopback()
            || calling_pod.is_some_and(|pod| gateway.runs_in(pod) && may_have_proxy(pod));
        if is_proxied {
            let is_open = self.connect(PolicyParty::default(), target, ports) == Yes
                && (!is_by_service || spec.relayed_callers.limit().is_none());
            return PolicyVerdict {
                outcome: outcome(is_open),
                is_provisional: false,
            };
        }

        // A tenant can keep a pod without an address for ever, so that pod must not delay the
        // connections that another namespace allows.
        let is_allowed = allows(calling_pod);
        let new_pods =
            pods.awaiting_address(|namespace| *namespace == *workload.id.namespace || !is_allowed);
        let is_provisional = calling_pod.is_none()
            && query.identity.is_none()
            && self.may_differ_for(new_pods, target, |pod| allows(Some(pod)) != is_allowed);
        PolicyVerdict {
            outcome: outcome(is_allowed),
            is_provisional,
        }
    }

    /// Returns whether the client of a query may connect to `target`, if it is this `pod`.
    fn allows_client(
        &self,
        namespaces: &NamespaceIndex,
        spec: &FunctionSpec,
        target: PolicyParty<'_>,
        ports: DestinationPorts<'_>,
        query: PolicyQuery<'_>,
        pod: Option<&PodFacts>,
    ) -> bool {
        let mut client = match pod {
            Some(pod) => pod_party(pod),
            None => PolicyParty {
                namespace: query.identity.map(|identity| identity.namespace),
                ..PolicyParty::default()
            },
        };
        client.address = Some(query.address);

        match query.entrance {
            Entrance::Service => {
                is_relayed_client(spec, query, pod) && self.connect(client, target, ports) == Yes
            }
            Entrance::Route if pod.is_some_and(|pod| namespaces.is_foreign(&pod.namespace)) => {
                // An ingress controller may be allowed to call nothing but the gateways.
                self.allow(Ingress, target, client, ports) == Yes
            }
            Entrance::Route => self.connect(client, target, ports) == Yes,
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
        differs: impl Fn(&PodFacts) -> bool,
    ) -> bool {
        let mut steps = 0;
        for (number, pod) in new_pods.enumerate() {
            let caller = pod_party(pod);
            steps += self.steps_to_allow(caller, target) + self.steps_to_allow(target, caller);

            // The remaining pods are not evaluated, so an egress policy may reject any of them.
            if number == NEW_PODS_MAX || steps > CONNECTION_STEPS_MAX {
                return self.restricts_egress(&pod.namespace);
            }
            if differs(pod) {
                return true;
            }
        }
        false
    }
}

/// Returns whether `SlimFaas/RelayedCallers` of the `function` admits a workload.
fn is_relayed_workload(spec: &FunctionSpec, function: &FunctionId, caller: &FunctionId) -> bool {
    let Some(list) = spec.relayed_callers.limit() else {
        return true;
    };
    let mut selectors = list.workloads.iter();
    selectors.any(|selector| selects(selector, function, caller))
}

/// Returns whether `SlimFaas/RelayedCallers` admits the client of a query, which may have only an
/// identity tag or an address.
///
/// A network admits no pod, since one that is meant for an office may contain the whole cluster.
fn is_relayed_client(spec: &FunctionSpec, query: PolicyQuery<'_>, pod: Option<&PodFacts>) -> bool {
    let Some(list) = spec.relayed_callers.limit() else {
        return true;
    };
    if pod.is_some_and(|pod| is_relayed_workload(spec, query.function, &pod.owner.caller_id())) {
        return true;
    }

    let Some(identity) = query.identity else {
        let mut networks = list.networks.iter();
        return pod.is_none() && networks.any(|network| network.contains(query.address));
    };
    list.workloads.iter().any(|selector| {
        let CallerSelector {
            namespace,
            workload,
        } = selector.relative_to(&query.function.namespace);
        identity.namespace == namespace_digest(&namespace)
            && workload.is_none_or(|name| identity.name == name_digest(&namespace, &name))
    })
}

fn selects(selector: &CallerSelector, function: &FunctionId, caller: &FunctionId) -> bool {
    let selector = selector.relative_to(&function.namespace);
    selector.selects(&caller.namespace, &caller.name)
}

fn steps_per_label(labels: KnownLabels<'_>) -> usize {
    match labels {
        KnownLabels::Object(text) => 1 + text.len() / LABEL_BYTES_PER_STEP,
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
