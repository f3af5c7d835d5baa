//! Decides when the way from a function's callers to its pods is examined, and remembers the callers.
//! Pure.
//!
//! A caller needs two connections during a wake. A trial connection shows whether the gateway's
//! works. The caller's own cannot be tried, so its policies are evaluated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use slimfaas_kube_objects::network_policy::CompactLabels;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::services::slice::{CutOffCaller, RECORDED_CALLERS_MAX, ServiceSlice};
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::PolicyConflict;
use slimfaas_model::service::ReportedCallers;
use slimfaas_model::share::Tally;
use slimfaas_platform::clock::Instant;
use slimfaas_registry::view::Function;

use crate::index::Index;
use crate::index::policies::{PolicyCaller, PolicyRevision, TrialOutcome, TrialOutcomes};
use crate::index::replicas::TrialPod;

/// Time that a network plugin gets to apply its policies to a new pod, or a changed policy to any.
/// An earlier trial could pass although a relay would fail.
const ENFORCEMENT_DELAY: Duration = Duration::from_secs(10);
/// Interval at which a failed trial is repeated, since a firewall changes without notice.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Time after which a stop that waits for a trial gets that as its reason.
const OVERDUE_AFTER: Duration = Duration::from_secs(30);
/// Time for which a caller without pods is remembered, so that a daily job counts.
const CALLER_LIFETIME: Duration = Duration::from_hours(25);
/// Step to which the end of that time is rounded up in the slices, in seconds. Each costs a write.
const RECORDED_STEP_SECONDS: i64 = 3600;
/// Maximum number of callers that are remembered for one function, and of those of one namespace.
const CALLERS_MAX: usize = 64;
const CALLERS_OF_NAMESPACE_MAX: usize = 16;
/// Maximum number of unlisted addresses that are remembered for one function.
const ADDRESSES_MAX: usize = 16;

/// Everything for which the outcome of a trial holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TrialSubject {
    /// `None` while no Service leads to a pod.
    pub(super) pod: Option<TrialPod>,
    pub(super) ports: BTreeSet<u16>,
    pub(super) policies: PolicyRevision,
}

/// The interest in the outcome of a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrialDemand {
    /// A connection could thaw the pod, so it waits until a stop needs it.
    Deferred,
    /// A stop will need it.
    Once,
    /// A policy keeps the function up, which a later trial may end.
    UntilConnected,
}

#[derive(Clone, Copy)]
enum TrialStage {
    Waiting {
        until: Instant,
    },
    Running,
    Finished {
        at: Instant,
    },
    /// Another attempt runs, and the last outcomes still hold.
    Repeating,
}

/// The trials of one function.
#[derive(Default)]
pub(super) struct PathTrial {
    current: Option<(TrialSubject, TrialStage)>,
    /// The last outcomes, which hold until those for a new subject replace them.
    outcomes: TrialOutcomes,
    /// The pod had answered other callers before the trial, so something listens.
    is_pod_in_use: bool,
    /// Time since which an outcome has been wanted.
    wanted_since: Option<Instant>,
}

impl PathTrial {
    pub(super) fn outcomes(&self) -> &TrialOutcomes {
        &self.outcomes
    }

    pub(super) fn pod(&self) -> Option<&Uid> {
        let (subject, _) = self.current.as_ref()?;
        Some(&subject.pod.as_ref()?.uid)
    }

    /// Returns whether a stop must wait for an outcome.
    pub(super) fn is_pending(&self) -> bool {
        let stage = self.current.as_ref().map(|(_, stage)| stage);
        matches!(
            stage,
            Some(TrialStage::Waiting { .. } | TrialStage::Running)
        )
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        let since = self.wanted_since.filter(|_since| self.is_pending());
        since.is_some_and(|since| since + OVERDUE_AFTER <= now)
    }

    /// Notes that the pod has answered a caller. If it has refused the gateway on all ports, it did
    /// not listen yet, or a firewall rejects the gateway. Another trial tells which.
    pub(super) fn note_use(&mut self, now: Instant) {
        let Some((_, stage)) = &mut self.current else {
            return;
        };
        if self.is_pod_in_use || matches!(stage, TrialStage::Running | TrialStage::Repeating) {
            return;
        }

        self.is_pod_in_use = true;
        if matches!(stage, TrialStage::Finished { .. }) && are_all_refused(&self.outcomes) {
            *stage = TrialStage::Waiting { until: now };
        }
    }

    /// Notes the present `subject`. A new gateway trusts the ports that the leader has `published`.
    pub(super) fn observe(
        &mut self,
        subject: TrialSubject,
        published: impl Iterator<Item = u16>,
        now: Instant,
    ) {
        match &self.current {
            Some((former, _)) if *former == subject => return,
            Some((former, _)) => {
                // Without a pod, only the policies themselves can show that they have closed the way.
                if subject.pod.is_none() && subject.policies != former.policies {
                    self.outcomes.clear();
                }
            }
            None => {
                self.outcomes = published
                    .map(|port| (port, TrialOutcome::Connected))
                    .collect()
            }
        }

        let stage = if subject.pod.is_none() || subject.ports.is_empty() {
            TrialStage::Finished { at: now }
        } else if subject.policies == PolicyRevision::NoPolicies {
            TrialStage::Waiting { until: now }
        } else {
            let until = now + ENFORCEMENT_DELAY;
            TrialStage::Waiting { until }
        };
        if !matches!(stage, TrialStage::Waiting { .. }) {
            self.wanted_since = None;
        }
        self.current = Some((subject, stage));
        self.is_pod_in_use = false;
    }

    /// Starts a trial if one is due, and returns its subject with the ports to try.
    pub(super) fn start(
        &mut self,
        demand: TrialDemand,
        now: Instant,
    ) -> Option<(TrialSubject, Vec<u16>)> {
        if demand == TrialDemand::Deferred {
            self.wanted_since = None;
            return None;
        }
        if self.is_pending() {
            self.wanted_since.get_or_insert(now);
        }

        let (subject, stage) = self.current.as_mut()?;
        let mut ports = Vec::from_iter(subject.ports.iter().copied());

        *stage = match (*stage, demand) {
            (TrialStage::Waiting { until }, _) if until <= now => TrialStage::Running,
            (TrialStage::Finished { at }, TrialDemand::UntilConnected) => {
                ports.retain(|port| self.outcomes.get(port) != Some(&TrialOutcome::Connected));
                if now < at + RETRY_INTERVAL || subject.pod.is_none() || ports.is_empty() {
                    return None;
                }
                TrialStage::Repeating
            }
            _ => return None,
        };
        Some((subject.clone(), ports))
    }

    /// Records the `outcomes` of a trial, unless its subject has changed meanwhile.
    pub(super) fn finish(&mut self, tried: &TrialSubject, outcomes: TrialOutcomes, now: Instant) {
        if let Some((subject, stage @ (TrialStage::Running | TrialStage::Repeating))) =
            &mut self.current
            && subject == tried
        {
            *stage = TrialStage::Finished { at: now };
            self.outcomes.retain(|port, _| tried.ports.contains(port));
            self.outcomes.extend(outcomes);
            self.wanted_since = None;

            if self.is_pod_in_use && are_all_refused(&self.outcomes) {
                for outcome in self.outcomes.values_mut() {
                    *outcome = TrialOutcome::Unreachable;
                }
            }
        }
    }
}

fn are_all_refused(outcomes: &TrialOutcomes) -> bool {
    let is_refused = |outcome: &TrialOutcome| *outcome == TrialOutcome::Refused;
    !outcomes.is_empty() && outcomes.values().all(is_refused)
}

/// The callers that have connected to the pods of one function.
#[derive(Default)]
pub(super) struct KnownCallers {
    /// By their names as callers.
    workloads: BTreeMap<FunctionId, KnownCaller>,
    /// The clients that are no pods, and outside of the networks in `SlimFaas/RelayedCallers`. Each
    /// has the last time at which it was reported.
    unlisted_addresses: BTreeMap<IpAddr, Instant>,
    /// The callers that the slices name as cut off, which this gateway may never have seen.
    recorded_cut_off: Vec<CutOffCaller>,
    /// The same for addresses, each with its end in Unix seconds.
    recorded_addresses: BTreeMap<IpAddr, i64>,
}

struct KnownCaller {
    pods: PolicyCaller,
    /// The last time at which it had a pod.
    seen_at: Instant,
}

/// The result of evaluating the policies for the known callers of a function.
pub(super) struct ExaminedCallers {
    /// The reason why one of them could not wake the function.
    pub(super) conflict: Option<PolicyConflict>,
    /// The callers that must outlast a restart of the gateways.
    pub(super) to_record: Vec<FunctionId>,
    /// The workloads that could not wake it, which must outlast a restart even without a pod.
    pub(super) cut_off: Vec<CutOffCaller>,
    /// The same for clients that are no pods, each with its end in Unix seconds.
    pub(super) cut_off_addresses: BTreeMap<IpAddr, i64>,
}

impl KnownCallers {
    /// Evaluates the policies at `now`, which is `unix_now` in Unix seconds.
    pub(super) fn examine(
        &self,
        index: &Index,
        function: &Function,
        now: Instant,
        unix_now: i64,
    ) -> ExaminedCallers {
        let policies = &index.policies;
        let ports = &function.plan.traffic.relayed_ports;
        let limit = function.spec.relayed_callers.limit();
        let unseen = self.unseen_cut_off(unix_now);
        let callers: Vec<_> = unseen.iter().chain(self.iter()).collect();
        let cut_off = policies.cut_off_callers(&index.workloads, &function.id, ports, &callers);

        let is_restricted =
            |caller: &FunctionId| limit.is_some() || policies.restricts_egress(&caller.namespace);
        let first = cut_off.first().map(|(caller, _)| &caller.id);
        let to_record = self.to_record(first, is_restricted);
        let mut cut_off_records: Vec<_> = cut_off
            .iter()
            .filter(|(caller, _)| !caller.id.name.contains(','))
            .filter_map(|(caller, _)| self.record_of(&caller.id, now, unix_now))
            .collect();
        cut_off_records.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        cut_off_records.truncate(RECORDED_CALLERS_MAX);

        let is_unlisted = |address| index.is_unlisted_outsider(&function.spec, address);
        let cut_off_addresses = self.cut_off_addresses(is_unlisted, now, unix_now);

        let conflict = match cut_off.into_iter().next() {
            Some((caller, cause)) => Some(PolicyConflict::CallerCutOff(
                caller.id.clone(),
                cause.into(),
            )),
            None => {
                let address = cut_off_addresses.keys().next().copied();
                address.map(PolicyConflict::AddressUnlisted)
            }
        };
        ExaminedCallers {
            conflict,
            to_record,
            cut_off: cut_off_records,
            cut_off_addresses,
        }
    }

    /// Returns the unlisted addresses that this gateway or the slices know, each with its end. Only a
    /// connection renews that, so that restarts do not.
    fn cut_off_addresses(
        &self,
        is_unlisted: impl Fn(IpAddr) -> bool,
        now: Instant,
        unix_now: i64,
    ) -> BTreeMap<IpAddr, i64> {
        let mut ends = self.recorded_addresses.clone();
        ends.retain(|address, until| unix_now < *until && is_unlisted(*address));

        for (address, seen_at) in &self.unlisted_addresses {
            let recorded = ends.get(address).copied();
            ends.insert(*address, end_to_record(*seen_at, recorded, now, unix_now));
        }
        ends.into_iter().take(RECORDED_CALLERS_MAX).collect()
    }

    /// Takes over the callers that the `slices` name as cut off. A new leader may delete all slices
    /// until the agents report, which says nothing about those callers.
    pub(super) fn follow_slices(&mut self, slices: &BTreeMap<Uid, ServiceSlice>) {
        if !slices.is_empty() {
            let mut lists = slices.values().map(|slice| &slice.cut_off_callers);
            let recorded = lists.find(|callers| !callers.is_empty());
            self.recorded_cut_off = recorded.cloned().unwrap_or_default();

            let mut lists = slices.values().map(|slice| &slice.cut_off_addresses);
            let recorded = lists.find(|addresses| !addresses.is_empty());
            self.recorded_addresses = recorded.cloned().unwrap_or_default();
        }
    }

    /// Returns the recorded callers that have not expired and are not known. Only their next pods
    /// show their labels.
    fn unseen_cut_off(&self, unix_now: i64) -> Vec<PolicyCaller> {
        self.recorded_cut_off
            .iter()
            .filter(|caller| unix_now < caller.until && !self.workloads.contains_key(&caller.id))
            .map(|caller| PolicyCaller {
                id: caller.id.clone(),
                labels: CompactLabels::default(),
                address: None,
            })
            .collect()
    }

    /// Describes a caller for the slices. Only a pod renews its time, so that restarts do not.
    fn record_of(&self, id: &FunctionId, now: Instant, unix_now: i64) -> Option<CutOffCaller> {
        let recorded = self.recorded_cut_off.iter().find(|caller| caller.id == *id);
        let Some(known) = self.workloads.get(id) else {
            return recorded.cloned();
        };

        let recorded_end = recorded.map(|caller| caller.until);
        Some(CutOffCaller {
            id: id.clone(),
            until: end_to_record(known.seen_at, recorded_end, now, unix_now),
        })
    }

    fn iter(&self) -> impl Iterator<Item = &PolicyCaller> {
        self.workloads.values().map(|known| &known.pods)
    }

    /// Returns the caller that is `cut_off`, and those that a change of their policies could cut
    /// off. Other callers cause no writes. If not all fit, each namespace gets an equal share.
    fn to_record(
        &self,
        cut_off: Option<&FunctionId>,
        is_restricted: impl Fn(&FunctionId) -> bool,
    ) -> Vec<FunctionId> {
        let mut counts = Tally::<&str, usize>::default();
        let mut further = Vec::new();
        for caller in self.workloads.keys() {
            if Some(caller) != cut_off && is_restricted(caller) {
                let namespace = &*caller.namespace;
                further.push((counts.held(&namespace), caller));
                counts.add(namespace, 1);
            }
        }
        further.sort_unstable();

        cut_off
            .into_iter()
            .chain(further.into_iter().map(|(_rank, caller)| caller))
            .filter(|caller| !caller.name.contains(','))
            .take(RECORDED_CALLERS_MAX)
            .cloned()
            .collect()
    }

    /// Adds the `reported` addresses that the gateways would not relay, and forgets all others.
    pub(super) fn update_addresses(
        &mut self,
        reported: &BTreeSet<IpAddr>,
        is_unlisted: impl Fn(IpAddr) -> bool,
        now: Instant,
    ) {
        let known = &mut self.unlisted_addresses;
        known.retain(|address, seen_at| now < *seen_at + CALLER_LIFETIME && is_unlisted(*address));

        for &address in reported {
            let has_room = known.len() < ADDRESSES_MAX || known.contains_key(&address);
            if has_room && is_unlisted(address) {
                known.insert(address, now);
            }
        }
    }

    /// Adds the `reported` callers, and updates all by their present pods, which `find` looks up.
    pub(super) fn update(
        &mut self,
        reported: ReportedCallers,
        find: impl Fn(&FunctionId) -> Option<PolicyCaller>,
        now: Instant,
    ) {
        self.workloads
            .retain(|_, known| now < known.seen_at + CALLER_LIFETIME);

        let mut names = reported.workloads;
        names.extend(self.workloads.keys().cloned());
        for pods in names.iter().filter_map(find) {
            if self.workloads.contains_key(&pods.id) || self.make_room(&pods.id.namespace, now) {
                let known = KnownCaller { pods, seen_at: now };
                self.workloads.insert(known.pods.id.clone(), known);
            }
        }
    }

    /// Returns whether a further caller of a namespace fits, if necessary in place of the one of that
    /// namespace that has been without pods for longest.
    fn make_room(&mut self, namespace: &str, now: Instant) -> bool {
        let neighbours = self
            .workloads
            .iter()
            .filter(|(id, _)| *id.namespace == *namespace);
        if self.workloads.len() < CALLERS_MAX
            && neighbours.clone().count() < CALLERS_OF_NAMESPACE_MAX
        {
            return true;
        }

        let ended = neighbours.filter(|(_, known)| known.seen_at < now);
        let oldest = ended.min_by_key(|(_, known)| known.seen_at);
        match oldest.map(|(id, _)| id.clone()) {
            Some(id) => self.workloads.remove(&id).is_some(),
            None => false,
        }
    }
}

/// Returns the time in Unix seconds until which the slices name a caller that was `seen_at`.
fn end_to_record(seen_at: Instant, recorded: Option<i64>, now: Instant, unix_now: i64) -> i64 {
    let remaining = (seen_at + CALLER_LIFETIME).saturating_duration_since(now);
    let end = unix_now + remaining.as_secs().cast_signed();

    // The end varies by a second between passes, and would otherwise flap around a full hour.
    match recorded {
        Some(until) if until >= end => until,
        _ => (end / RECORDED_STEP_SECONDS + 1) * RECORDED_STEP_SECONDS,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use slimfaas_config::annotations::{NamespaceAnnotations, RELAYED_CALLERS};
    use slimfaas_config::url_template::UrlTemplates;
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_kube_objects::namespaces::WatchScope;
    use slimfaas_kube_objects::network_policy::PolicyFacts;
    use slimfaas_kube_objects::pod::PodFacts;
    use slimfaas_kube_objects::services::ServiceFacts;
    use slimfaas_kube_objects::workload::Workload;
    use slimfaas_model::plan::RoutePath;
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_platform::clock;
    use slimfaas_registry::Registry;

    use super::TrialDemand::{Deferred, Once, UntilConnected};
    use super::*;
    use crate::index::gateways::PlanEnvironment;
    use crate::index::policies::PolicyGateway;
    use crate::index::policies::TrialOutcome::{Connected, Refused, Unreachable};
    use crate::index::replicas::TrialAddresses;

    const POLICY: PolicyRevision = PolicyRevision::Digest(1);
    const CHANGED_POLICY: PolicyRevision = PolicyRevision::Digest(2);

    fn subject(pod: Option<&str>, policies: PolicyRevision) -> TrialSubject {
        let pod = pod.map(|uid| TrialPod {
            uid: uid.into(),
            name: uid.into(),
            addresses: TrialAddresses {
                primary: [10, 0, 0, 1].into(),
                secondary: None,
            },
            has_started: true,
        });
        TrialSubject {
            pod,
            ports: [80, 443].into(),
            policies,
        }
    }

    /// Runs the trial that is due, in which only port 80 connects. Returns the ports that it tries.
    fn run(trial: &mut PathTrial, demand: TrialDemand, now: Instant) -> Vec<u16> {
        let Some((subject, ports)) = trial.start(demand, now) else {
            return Vec::new();
        };
        let outcome = |port| if port == 80 { Connected } else { Unreachable };
        let outcomes = ports.iter().map(|&port| (port, outcome(port)));
        trial.finish(&subject, outcomes.collect(), now);
        ports
    }

    #[test]
    fn a_trial_is_repeated_only_for_a_new_pod_or_a_changed_policy() {
        let mut trial = PathTrial::default();
        let mut now = clock::now();

        for (pod, policies, is_tried) in [
            (Some("a"), POLICY, true),
            (Some("a"), POLICY, false),
            (Some("a"), CHANGED_POLICY, true),
            (None, CHANGED_POLICY, false),
            (Some("b"), CHANGED_POLICY, true),
        ] {
            trial.observe(subject(pod, policies), [].into_iter(), now);
            assert_eq!(trial.is_pending(), is_tried);
            assert!(run(&mut trial, Once, now).is_empty(), "the plugin lags");

            now += ENFORCEMENT_DELAY + RETRY_INTERVAL;
            assert!(run(&mut trial, Deferred, now).is_empty());
            assert_eq!(!run(&mut trial, Once, now).is_empty(), is_tried);
            assert!(!trial.is_pending());
        }
    }

    #[test]
    fn an_obstacle_is_tried_again_without_the_ports_that_work() {
        let mut trial = PathTrial::default();
        let now = clock::now();
        let subject = subject(Some("a"), PolicyRevision::NoPolicies);
        trial.observe(subject, [].into_iter(), now);

        assert_eq!(run(&mut trial, Once, now), [80, 443]);
        assert!(run(&mut trial, UntilConnected, now).is_empty());
        assert_eq!(run(&mut trial, UntilConnected, now + RETRY_INTERVAL), [443]);
        assert_eq!(
            *trial.outcomes(),
            [(80, Connected), (443, Unreachable)].into()
        );
    }

    #[test]
    fn the_outcome_for_an_earlier_policy_permits_no_stop() {
        let mut trial = PathTrial::default();
        let now = clock::now() + ENFORCEMENT_DELAY;
        trial.observe(subject(Some("a"), POLICY), [].into_iter(), clock::now());
        let (tried, _) = trial.start(Once, now + ENFORCEMENT_DELAY).unwrap();

        trial.observe(subject(Some("a"), CHANGED_POLICY), [].into_iter(), now);
        trial.finish(&tried, [(80, Connected)].into(), now);

        assert!(trial.is_pending() && trial.outcomes().is_empty());
    }

    #[test]
    fn a_new_gateway_trusts_a_sleep_until_a_policy_changes() {
        let mut trial = PathTrial::default();
        let now = clock::now();

        trial.observe(subject(None, POLICY), [80].into_iter(), now);
        assert_eq!(*trial.outcomes(), [(80, Connected)].into());

        trial.observe(subject(None, CHANGED_POLICY), [80].into_iter(), now);
        assert!(trial.outcomes().is_empty());
    }

    #[test]
    fn callers_outlast_their_pods_by_a_day_and_each_namespace_has_a_share() {
        let with_pods = |id: &FunctionId| {
            Some(PolicyCaller {
                id: id.clone(),
                labels: CompactLabels::default(),
                address: None,
            })
        };
        let reported = |workloads| ReportedCallers {
            workloads,
            ..ReportedCallers::default()
        };
        let mut callers = KnownCallers::default();
        let now = clock::now();

        let flood = (0..1000).map(|number| FunctionId::new("rival", &number.to_string()));
        callers.update(reported(flood.collect()), with_pods, now);
        callers.update(
            reported([FunctionId::new("tools", "report")].into()),
            with_pods,
            now,
        );
        assert_eq!(callers.iter().count(), CALLERS_OF_NAMESPACE_MAX + 1);

        let report = FunctionId::new("tools", "report");
        let recorded = callers.to_record(Some(&report), |_caller| true);
        assert_eq!(
            (recorded.len(), &recorded[0]),
            (RECORDED_CALLERS_MAX, &report)
        );
        assert!(callers.to_record(None, |_caller| true).contains(&report));
        assert_eq!(callers.to_record(None, |_caller| false), []);

        callers.update(
            ReportedCallers::default(),
            |_| None,
            now + Duration::from_hours(24),
        );
        assert_eq!(callers.iter().count(), CALLERS_OF_NAMESPACE_MAX + 1);
        callers.update(ReportedCallers::default(), |_| None, now + CALLER_LIFETIME);
        assert_eq!(callers.iter().count(), 0);
    }

    /// Returns an index with the member `shop/db`, and that member with its plan.
    fn member(relayed_callers: &str) -> (Index, Arc<Function>) {
        let templates = UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).unwrap();
        let mut index = Index::new(templates, PlanEnvironment::default());
        index.policies.set_gateway(PolicyGateway {
            namespace: "gateway".to_owned(),
            labels: CompactLabels::default(),
            ports: 7000..=7999,
            scope: WatchScope::Cluster,
        });
        let annotations = [
            ("SlimFaas/Group", "shop"),
            (RELAYED_CALLERS, relayed_callers),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
        index.set_namespace("shop", NamespaceAnnotations::of(&annotations.into()));

        let labels = json!({"app": "db"});
        let metadata = json!({"namespace": "shop", "name": "db", "uid": "db", "labels": labels});
        let pod = json!({
            "metadata": metadata,
            "spec": {"nodeName": "node", "containers": [{"name": "main"}]},
            "status": {"podIP": "10.0.0.1"},
        });
        let object = |spec| json!({"metadata": metadata, "spec": spec});
        let deployment = object(json!({"selector": {}, "template": pod}));
        let service = object(json!({"selector": labels, "ports": [{"port": 5432}]}));
        index.put_workload(Workload::of_deployment(decoded(&deployment)).unwrap());
        index.set_service(&"db".into(), ServiceFacts::of(decoded(&service)));
        index.put_pod(PodFacts::of(&decoded(&pod)).unwrap());

        let id = FunctionId::new("shop", "db");
        let registry = Registry::new("shop");
        registry.put(index.report(&id).unwrap());
        registry.set_plan(&id, index.plan(&id).unwrap());
        let function = Arc::clone(registry.view().function(&id).unwrap());
        (index, function)
    }

    #[test]
    fn a_client_outside_of_the_listed_networks_is_an_obstacle_for_a_day() {
        let office = "192.0.2.0/24";
        let client = IpAddr::from([198, 51, 100, 7]);
        let pod = IpAddr::from([10, 0, 0, 1]);
        let mut callers = KnownCallers::default();
        let start = clock::now();

        for (hours, list, reported, expected) in [
            (0, office, vec![[192, 0, 2, 1].into(), pod], None),
            (0, "*", vec![client], None),
            (0, office, vec![client], Some(client)),
            (0, "192.0.2.0/24, 198.51.100.0/24", vec![], None),
            (0, office, vec![client], Some(client)),
            (24, office, vec![], Some(client)),
            (25, office, vec![], None),
            (25, "tools/report", vec![pod], None),
            (25, "tools/report", vec![client], Some(client)),
        ] {
            let (index, function) = member(list);
            let now = start + Duration::from_hours(hours);
            let is_unlisted = |address| index.is_unlisted_outsider(&function.spec, address);
            callers.update_addresses(&reported.into_iter().collect(), is_unlisted, now);

            let conflict = callers.examine(&index, &function, now, 0).conflict;
            let expected = expected.map(PolicyConflict::AddressUnlisted);
            assert_eq!(conflict, expected, "{list} after {hours} h");
        }

        let (index, function) = member(office);
        let ignoring = FunctionSpec {
            passive_networks: vec!["198.51.100.0/24".parse().unwrap()],
            ..FunctionSpec::clone(&function.spec)
        };
        assert!(!index.is_unlisted_outsider(&ignoring, client));

        let flood = (0..=255).map(|number| IpAddr::from([203, 0, 113, number]));
        callers.update_addresses(&flood.collect(), |_| true, start);
        assert_eq!(callers.unlisted_addresses.len(), ADDRESSES_MAX);
    }

    #[test]
    fn an_unlisted_address_outlasts_restarts_until_it_expires_or_is_listed() {
        let office = "192.0.2.0/24";
        let client = IpAddr::from([198, 51, 100, 7]);
        let now = clock::now();

        for restarts in [
            [(1, office, true), (25, office, true), (26, office, false)],
            [
                (1, office, true),
                (2, "198.51.100.0/24", false),
                (3, office, false),
            ],
        ] {
            let (index, function) = member(office);
            let mut first = KnownCallers::default();
            first.update_addresses(&BTreeSet::from([client]), |_| true, now);
            let mut recorded = first.examine(&index, &function, now, 0).cut_off_addresses;

            for (hours, list, is_obstacle) in restarts {
                let slice = ServiceSlice {
                    cut_off_addresses: recorded,
                    ..ServiceSlice::new(&function.id, "db", RoutePath::Switched, false)
                };
                let mut restarted = KnownCallers::default();
                restarted.follow_slices(&BTreeMap::from([(Uid::from("slice"), slice)]));

                let (index, function) = member(list);
                let examined = restarted.examine(&index, &function, now, hours * 3600);
                let expected = is_obstacle.then_some(PolicyConflict::AddressUnlisted(client));
                assert_eq!(examined.conflict, expected, "{list} after {hours} h");
                recorded = examined.cut_off_addresses;
            }
        }
    }

    /// Returns the member, whose gateways the pods `app: report` in `tools` may not reach.
    fn member_with_egress_policy() -> (Index, Arc<Function>) {
        let (mut index, function) = member("*");
        let shop = json!({"matchLabels": {"kubernetes.io/metadata.name": "shop"}});
        let policy = json!({
            "metadata": {"namespace": "tools", "name": "egress", "uid": "egress"},
            "spec": {
                "podSelector": {"matchLabels": {"app": "report"}},
                "egress": [{"to": [{"namespaceSelector": shop}]}],
            },
        });
        index
            .policies
            .put(PolicyFacts::of(decoded(&policy)).unwrap());
        (index, function)
    }

    fn slices_with(callers: impl IntoIterator<Item = CutOffCaller>) -> BTreeMap<Uid, ServiceSlice> {
        let id = FunctionId::new("shop", "db");
        let slice = ServiceSlice {
            cut_off_callers: callers.into_iter().collect(),
            ..ServiceSlice::new(&id, "db", RoutePath::Switched, false)
        };
        [("slice".into(), slice)].into()
    }

    #[test]
    fn a_cut_off_caller_without_pods_outlasts_restarts_for_a_day() {
        let (index, function) = member_with_egress_policy();
        let now = clock::now();
        let report = PolicyCaller {
            id: FunctionId::new("tools", "report"),
            labels: CompactLabels::of(&[("app".to_owned(), "report".to_owned())].into()),
            address: None,
        };
        let reported = ReportedCallers {
            workloads: [report.id.clone()].into(),
            ..ReportedCallers::default()
        };
        let mut first = KnownCallers::default();
        first.update(reported, |_| Some(report.clone()), now);
        let mut recorded = first.examine(&index, &function, now, 0).cut_off;

        for (hours, is_obstacle) in [(1, true), (24, true), (25, true), (26, false)] {
            let mut restarted = KnownCallers::default();
            restarted.follow_slices(&slices_with(recorded));

            let examined = restarted.examine(&index, &function, now, hours * 3600);
            assert_eq!(examined.conflict.is_some(), is_obstacle, "after {hours} h");
            recorded = examined.cut_off;
        }
    }

    #[test]
    fn each_cut_off_caller_outlasts_a_restart_and_the_repair_of_another() {
        let (mut index, function) = member("*");
        let shop = json!({"matchLabels": {"kubernetes.io/metadata.name": "shop"}});
        let limit_egress = |index: &mut Index, namespace: &str, allowed: &serde_json::Value| {
            let policy = json!({
                "metadata": {"namespace": namespace, "name": "egress", "uid": namespace},
                "spec": {"podSelector": {}, "egress": [{"to": [{"namespaceSelector": allowed}]}]},
            });
            index
                .policies
                .put(PolicyFacts::of(decoded(&policy)).unwrap());
        };
        let jobs = ["audit", "tools"].map(|namespace| FunctionId::new(namespace, "report"));
        for job in &jobs {
            limit_egress(&mut index, &job.namespace, &shop);
        }

        let now = clock::now();
        let reported = ReportedCallers {
            workloads: jobs.clone().into(),
            ..ReportedCallers::default()
        };
        let with_pods = |id: &FunctionId| {
            Some(PolicyCaller {
                id: id.clone(),
                labels: CompactLabels::default(),
                address: None,
            })
        };
        let mut first = KnownCallers::default();
        first.update(reported, with_pods, now);
        let mut recorded = first.examine(&index, &function, now, 0).cut_off;

        for (repaired, is_obstacle) in [("audit", true), ("tools", false)] {
            let mut restarted = KnownCallers::default();
            restarted.follow_slices(&slices_with(recorded));
            limit_egress(&mut index, repaired, &json!({}));

            let examined = restarted.examine(&index, &function, now, 3600);
            assert_eq!(examined.conflict.is_some(), is_obstacle, "{repaired}");
            recorded = examined.cut_off;
        }
    }

    #[test]
    fn the_recorded_time_does_not_flap_at_a_full_hour() {
        let report = PolicyCaller {
            id: FunctionId::new("tools", "report"),
            labels: CompactLabels::default(),
            address: None,
        };
        let reported = ReportedCallers {
            workloads: [report.id.clone()].into(),
            ..ReportedCallers::default()
        };
        let start = clock::now();
        let mut callers = KnownCallers::default();
        callers.update(reported, |_| Some(report.clone()), start);
        let recorded = callers.record_of(&report.id, start, 0);
        callers.follow_slices(&slices_with(recorded.clone()));

        let later = start + Duration::from_millis(500);
        assert_eq!(callers.record_of(&report.id, later, 0), recorded);
    }

    #[test]
    fn a_recorded_caller_ends_with_its_mark_but_not_with_the_slices() {
        let (index, function) = member_with_egress_policy();
        let report = CutOffCaller {
            id: FunctionId::new("tools", "report"),
            until: 3600,
        };
        let mut callers = KnownCallers::default();

        for (slices, is_obstacle) in [
            (slices_with(Some(report)), true),
            (BTreeMap::new(), true),
            (slices_with(None), false),
        ] {
            callers.follow_slices(&slices);
            let examined = callers.examine(&index, &function, clock::now(), 0);
            assert_eq!(examined.conflict.is_some(), is_obstacle);
        }
    }

    #[test]
    fn a_refusal_is_an_obstacle_only_if_it_recurs_after_the_pod_has_answered_others() {
        for (second, expected) in [(Connected, Connected), (Refused, Unreachable)] {
            let mut trial = PathTrial::default();
            let now = clock::now();
            let subject = subject(Some("a"), PolicyRevision::NoPolicies);
            trial.observe(subject.clone(), [].into_iter(), now);

            trial.start(Once, now).unwrap();
            trial.finish(&subject, [(80, Refused), (443, Refused)].into(), now);
            assert_eq!(trial.outcomes()[&80], Refused);

            trial.note_use(now);
            trial.start(Once, now).unwrap();
            trial.finish(&subject, [(80, second), (443, Refused)].into(), now);
            assert_eq!(trial.outcomes()[&80], expected);

            trial.note_use(now);
            assert!(!trial.is_pending());
        }
    }

    #[test]
    fn a_trial_is_overdue_if_the_policies_keep_changing() {
        let mut trial = PathTrial::default();
        let start = clock::now();

        for seconds in 0..=OVERDUE_AFTER.as_secs() {
            let now = start + Duration::from_secs(seconds);
            let policies = PolicyRevision::Digest(seconds);
            trial.observe(subject(Some("a"), policies), [].into_iter(), now);

            assert!(run(&mut trial, Once, now).is_empty());
            assert_eq!(trial.is_overdue(now), now == start + OVERDUE_AFTER);
        }
    }
}
