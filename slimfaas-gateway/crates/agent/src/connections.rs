//! Turns the kernel's counts of connections into reports with the names of workloads. Pure.
//!
//! The kernel counts by caller, and knows nothing of groups. Members and monitors are told from
//! other callers here, at each reading, so a change of annotations also applies to open connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_ebpf::contract;
use slimfaas_ebpf::contract::{CallerConnections, Connections, Identity};
use slimfaas_kube_objects::object::PodOwner;
use slimfaas_model::access::visibility::CallerSelector;
use slimfaas_model::agent::{CallerActivity, PodConnections};
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::scaling::group::GroupId;
use slimfaas_model::share::Tally;
use slimfaas_model::time::duration::millis;

use super::observed::CgroupId;
use crate::api_server::objects::NodePod;
use crate::limits::{AgentLimit, largest_holder};

/// Maximum number of callers that a report names for one pod.
const CALLERS_MAX: usize = 4;
/// Maximum number of further callers in a report. Reports follow each other within seconds, and name
/// the latest callers first.
const OTHER_CALLERS_MAX: usize = 8;
/// Maximum number of unidentified callers whose addresses a report has for one pod.
const ADDRESSES_MAX: usize = 4;
/// Maximum number of callers whose use a dry run tells apart, for all pods of one namespace. With
/// the longest names, they still fit a report.
const ACTIVITIES_MAX: usize = 512;
/// Maximum number of members that a report names for one pod.
const MEMBERS_MAX: usize = 32;
/// Number of entries in the kernel's map of callers from which namespaces compete for it.
const CROWDED_ENTRIES: usize = contract::CALLERS_MAX as usize / 4 * 3;
/// Number of entries in the kernel's map of unidentified callers from which it may evict some. That
/// begins long before the map is full, since each CPU reserves up to 128 entries.
const EVICTING_SOURCES: usize = contract::SOURCES_MAX as usize / 8;
/// Time for which a caller is still named after its last connection.
const RECENT: Duration = Duration::from_secs(60);
/// Time from which a connection without data counts as use, as it does at a gateway.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Time by which a caller's last change may lag that of its pod, since CPUs race to write both.
const CHANGE_LAG_MAX: Duration = Duration::from_millis(100);
/// Duration from which a connection is not taken for a probe of the kubelet.
const PROBE_MAX: Duration = Duration::from_secs(30);

/// A caller as the kernel counts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CallerKey {
    Workload(Identity),
    /// The source of connections without a valid tag.
    Address(IpAddr),
    /// The commands of `kubectl exec`.
    Command,
}

impl CallerKey {
    /// All callers for which the kernel's maps had no room.
    pub(crate) const UNTRACKED: Self = Self::Workload(Identity::NONE);
    const PORT_FORWARD: Self = Self::Workload(Identity::PORT_FORWARD);
    const NODE: Self = Self::Workload(Identity::NODE);
}

/// The direct connections of each pod's callers.
pub(crate) type CallerCounts = BTreeMap<CgroupId, BTreeMap<CallerKey, CallerConnections>>;

/// The part of a [`UseExample`] that the kernel knows. Its time is that of `CLOCK_MONOTONIC`.
pub(crate) struct CallerUse {
    pub(crate) state: UseState,
    pub(crate) at: Duration,
    pub(crate) request: String,
}

pub(crate) type CallerUses = BTreeMap<(CgroupId, CallerKey), CallerUse>;

/// The group and the workload's name of a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CallingMember {
    pub(crate) group: GroupId,
    pub(crate) name: Arc<str>,
    /// Gateways follow Jobs by their status, so reports do not name them.
    pub(crate) is_job: bool,
}

/// The workload behind a [`CallerKey`].
#[derive(Clone)]
pub(crate) struct CallingWorkload {
    pub(crate) owner: PodOwner,
    pub(crate) member: Option<CallingMember>,
}

/// The meaning of a caller's connections for the pod that it calls.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallerRelation {
    User,
    /// The caller is in the pod's group.
    Member,
    /// The caller is a replica or a monitor, or `SlimFaas/NoWake` lists it.
    Passive,
}

/// One caller of one pod. Times are those of `CLOCK_MONOTONIC`.
struct CountedCaller {
    key: CallerKey,
    workload: Option<CallingWorkload>,
    relation: CallerRelation,
    /// See [`may_be_probe`].
    may_be_probe: bool,
    open: u32,
    /// Number of open connections that are in use.
    busy: u32,
    /// Time at which a connection last began or ended.
    changed_at: Duration,
    /// Time of the last use; zero if there was none.
    used_at: Duration,
    example: Option<CallerUse>,
}

impl CountedCaller {
    fn new(key: CallerKey, counts: CallerConnections, now: Duration) -> Self {
        let open = open_count(counts.open);
        let changed_at = Duration::from_nanos(counts.changed_at);

        // A pool of HTTP connections may hold spare ones, which have never carried a request.
        let idle = open_count(counts.idle);
        let mut busy = open.saturating_sub(idle);
        if idle > 0 || now < changed_at + SILENCE_MAX {
            busy = busy.saturating_sub(open_count(counts.silent));
        }
        let used_at = if busy > 0 {
            now
        } else {
            Duration::from_nanos(counts.used_at)
        };

        Self {
            key,
            workload: None,
            relation: CallerRelation::User,
            may_be_probe: may_be_probe(counts, now),
            open,
            busy,
            changed_at,
            used_at,
            example: None,
        }
    }

    /// Ends the use by a caller that has no pod any more. A pod that has lost its network first has
    /// never closed its connections.
    fn abandon(&mut self, counts: CallerConnections) {
        self.busy = 0;
        self.used_at = Duration::from_nanos(counts.used_at);
    }

    /// Prefers a `sampled` request to the former example, and both to a mere connection, as long as
    /// they agree with the counts.
    fn update_example(&mut self, sampled: Option<CallerUse>) -> &CallerUse {
        let (state, at) = match self.busy {
            0 => (UseState::Ended, self.used_at),
            _ if self.changed_at.is_zero() => (UseState::Open, self.used_at),
            _ => (UseState::Open, self.changed_at),
        };
        let former = self.example.take().filter(|former| match former.state {
            // A request that is still open is sampled again.
            UseState::Open => former.request.is_empty(),
            UseState::Ended => former.at + SILENCE_MAX >= at,
        });

        let mut known = sampled.into_iter().chain(former);
        let example = known.find(|example| example.state == state);
        let request = String::new();
        self.example
            .insert(example.unwrap_or(CallerUse { state, at, request }))
    }

    fn is_recent(&self, now: Duration) -> bool {
        self.open > 0 || self.changed_at.max(self.used_at) + RECENT >= now
    }

    fn member(&self) -> Option<&CallingMember> {
        self.workload.as_ref()?.member.as_ref()
    }

    fn relation_to(&self, pod: &NodePod, monitors: &[CallerSelector]) -> CallerRelation {
        if self.is_passive(pod, monitors) {
            CallerRelation::Passive
        } else if self
            .member()
            .is_some_and(|member| pod.group.as_ref() == Some(&member.group))
        {
            CallerRelation::Member
        } else {
            CallerRelation::User
        }
    }

    fn is_passive(&self, pod: &NodePod, monitors: &[CallerSelector]) -> bool {
        let Some(access) = &pod.access else {
            return false;
        };

        if let Some(CallingWorkload { owner, .. }) = &self.workload {
            let mut listed = access.passive.iter().chain(monitors);
            if *owner == pod.owner
                || listed.any(|caller| caller.selects(&owner.namespace, owner.caller_name()))
            {
                return true;
            }
        }
        match self.key {
            CallerKey::Address(ip) => access
                .passive_networks
                .iter()
                .any(|network| network.contains(ip)),
            // On the node's network, probes connect to localhost too.
            CallerKey::PORT_FORWARD => pod.ip.is_none(),
            _ => false,
        }
    }

    /// Returns the address of a caller that is no pod. The kernel records none for the processes of
    /// nodes, so the node of the called `pod` stands for them.
    fn unidentified_address(&self, pod: &NodePod) -> Option<IpAddr> {
        match (&self.workload, self.key) {
            (None, CallerKey::Address(address)) if !self.may_be_probe => Some(address),
            (None, CallerKey::NODE) => pod.access.as_ref()?.node_ip,
            _ => None,
        }
    }

    fn name(&self) -> String {
        match (&self.workload, self.key) {
            (Some(workload), _) => workload.owner.printable_name(),
            (None, CallerKey::Command) => "kubectl exec".to_owned(),
            (None, CallerKey::PORT_FORWARD) => "kubectl port-forward".to_owned(),
            (None, CallerKey::NODE) => "a process of a node".to_owned(),
            (None, _) => "an unidentified client".to_owned(),
        }
    }
}

/// Returns whether a caller's connections may all be probes of the kubelet. They count as use, but
/// must not name a client that is no pod, which gateways remember for a day.
///
/// The kernel recognizes a probe by its handshake. A connection that is older than its count can
/// only be told from one by lasting longer.
fn may_be_probe(counts: CallerConnections, now: Duration) -> bool {
    // A busy connection may be an outdated entry of the pod's table of sockets. It keeps the pod up
    // until it ends.
    let seen_at = if open_count(counts.idle) > 0 {
        now
    } else {
        Duration::from_nanos(counts.changed_at.max(counts.used_at))
    };

    let adopted_at = Duration::from_nanos(counts.adopted_at);
    counts.accepted_at == 0 && seen_at < adopted_at + PROBE_MAX
}

/// The last reading of the callers of this node's pods.
#[derive(Default)]
pub(crate) struct PodCallers {
    /// Callers that keep no pod awake.
    monitors: Vec<CallerSelector>,
    pods: BTreeMap<CgroupId, BTreeMap<CallerKey, CountedCaller>>,
}

impl PodCallers {
    pub(crate) fn new(monitors: Vec<CallerSelector>) -> Self {
        Self {
            monitors,
            pods: BTreeMap::new(),
        }
    }

    /// Replaces the reading. A caller keeps its workload once `identify` finds no pod of it:
    /// otherwise the connections that a member closed when it stopped would wake its group again.
    pub(crate) fn update(
        &mut self,
        reading: CallerCounts,
        pods: &BTreeMap<CgroupId, &NodePod>,
        identify: impl Fn(CallerKey) -> Option<CallingWorkload>,
        now: Duration,
    ) {
        let mut previous = std::mem::take(&mut self.pods);

        for (cgroup, callers) in reading {
            let mut former_callers = previous.remove(&cgroup).unwrap_or_default();
            for (key, counts) in callers {
                let mut caller = CountedCaller::new(key, counts, now);
                caller.workload = identify(key);
                if let Some(former) = former_callers.remove(&key) {
                    if caller.workload.is_none() && former.workload.is_some() {
                        caller.workload = former.workload;
                        caller.abandon(counts);
                    }
                    caller.used_at = caller.used_at.max(former.used_at);
                    caller.example = former.example;
                }
                if let Some(pod) = pods.get(&cgroup) {
                    caller.relation = caller.relation_to(pod, &self.monitors);
                }
                self.pods.entry(cgroup).or_default().insert(key, caller);
            }

            // The kernel forgets a command when it ends.
            if let Some(mut command) = former_callers.remove(&CallerKey::Command) {
                command.open = 0;
                command.busy = 0;
                self.pods
                    .entry(cgroup)
                    .or_default()
                    .insert(command.key, command);
            }
        }
    }

    /// Takes a pod's requests from `sampled`, and returns its most relevant use. `booted_at` is the
    /// origin of `CLOCK_MONOTONIC`, in Unix milliseconds.
    pub(crate) fn update_example(
        &mut self,
        pod: CgroupId,
        sampled: &mut CallerUses,
        booted_at: u64,
    ) -> Option<UseExample> {
        let mut examples = Vec::new();
        for caller in self.pods.get_mut(&pod)?.values_mut() {
            if caller.relation == CallerRelation::User && !caller.used_at.is_zero() {
                let name = caller.name();
                let used = caller.update_example(sampled.remove(&(pod, caller.key)));
                let at = booted_at + millis(used.at);
                examples.push(UseExample::new(used.state, at, &used.request, &name));
            }
        }
        examples.into_iter().max_by_key(UseExample::relevance)
    }

    /// Returns the callers that no report needs any more. The latest user is needed for the time of
    /// the pod's last use.
    pub(crate) fn expired(&self, now: Duration) -> Vec<(CgroupId, CallerKey)> {
        let mut expired = Vec::new();
        for (pod, callers) in &self.pods {
            let users = self.ranked(*pod, CallerRelation::User);
            let latest_user = users.first().map(|caller| caller.key);

            for caller in callers.values() {
                if !caller.is_recent(now) && Some(caller.key) != latest_user {
                    expired.push((*pod, caller.key));
                }
            }
        }
        expired
    }

    /// Returns some callers of a pod, the latest use first.
    fn ranked(&self, pod: CgroupId, relation: CallerRelation) -> Vec<&CountedCaller> {
        let all = self.pods.get(&pod).into_iter().flat_map(BTreeMap::values);
        let mut callers: Vec<_> = all.filter(|caller| caller.relation == relation).collect();
        callers.sort_by_key(|caller| Reverse(caller.used_at));
        callers
    }

    /// Builds the report on a pod with these `total` counts. `now` is the time of
    /// `CLOCK_MONOTONIC`. Apply [`limit_members`] and [`limit_activities`] before sending it.
    pub(crate) fn report(
        &self,
        pod: &NodePod,
        cgroup: CgroupId,
        total: Connections,
        now: Duration,
    ) -> PodConnections {
        let mut users = self.ranked(cgroup, CallerRelation::User);
        let open = users
            .iter()
            .map(|user| user.busy)
            .fold(0, u32::saturating_add);
        let unused = open_count(total.direct).saturating_sub(open);
        let used_at = users.first().map_or(Duration::ZERO, |user| user.used_at);

        let by_caller = match &pod.access {
            Some(access) if access.run_mode.is_dry() => activities(&users, now),
            _ => Vec::new(),
        };

        let recent = users.iter().filter(|user| user.is_recent(now));
        let addresses = recent
            .clone()
            .filter_map(|user| user.unidentified_address(pod))
            .filter(|address| !is_listed_as_relayed(pod, *address))
            .take(ADDRESSES_MAX)
            .collect();
        let mut other_callers: Vec<_> = distinct(recent.map(|user| user.name()))
            .take(CALLERS_MAX + OTHER_CALLERS_MAX)
            .collect();

        if open > 0 {
            users.retain(|user| user.busy > 0);
        } else {
            users.retain(|user| !user.used_at.is_zero() && user.used_at + RECENT >= used_at);
        }
        let caller_names = users.into_iter().map(CountedCaller::name);
        let callers: Vec<_> = distinct(caller_names).take(CALLERS_MAX).collect();
        other_callers.retain(|name| !callers.contains(name));
        other_callers.truncate(OTHER_CALLERS_MAX);

        let member_names = self
            .ranked(cgroup, CallerRelation::Member)
            .into_iter()
            .filter(|caller| caller.is_recent(now))
            .filter_map(CountedCaller::member)
            .filter(|member| !member.is_job && member.name != pod.owner.name)
            .map(|member| member.name.replace(char::is_control, "?"));

        PodConnections {
            namespace: pod.owner.namespace.to_string(),
            function: pod.owner.name.to_string(),
            pod: pod.name.to_string(),
            open,
            passive: open_count(total.passive).saturating_add(unused),
            version: millis(used_at),
            idle_ms: millis(now.saturating_sub(used_at)),
            callers,
            other_callers,
            addresses,
            example: None,
            members: distinct(member_names).collect(),
            by_caller,
            ..PodConnections::default()
        }
    }
}

/// Returns whether `SlimFaas/RelayedCallers` lists an address. Gateways need only the others, which
/// could not wake the pod, so listed ones must not take their room in a report.
fn is_listed_as_relayed(pod: &NodePod, address: IpAddr) -> bool {
    let Some(access) = &pod.access else {
        return false;
    };
    let mut networks = access.relayed_networks.iter();
    networks.any(|network| network.contains(address))
}

/// Returns the use by each workload among `users`, and by the latest of the others. A dry run only
/// ignores workloads, and an outside client can have any number of addresses.
fn activities(users: &[&CountedCaller], now: Duration) -> Vec<CallerActivity> {
    let mut activities = Vec::new();
    let mut has_other = false;
    for user in users.iter().filter(|user| !user.used_at.is_zero()) {
        if user.workload.is_none() {
            if has_other {
                continue;
            }
            has_other = true;
        }

        activities.push(CallerActivity {
            name: user.name(),
            open: user.busy,
            idle_ms: millis(now.saturating_sub(user.used_at)),
        });
    }
    activities
}

/// Drops the members that a report has no room for. Returns the limit if there were any.
pub(crate) fn limit_members(report: &mut PodConnections) -> Option<AgentLimit> {
    if report.members.len() <= MEMBERS_MAX {
        return None;
    }

    report.members.truncate(MEMBERS_MAX);
    Some(AgentLimit::Members)
}

/// Drops the callers of a dry run that the pod's namespace has no room for, and adds the others to
/// those `reported` for it. Returns the limit if it has dropped any.
pub(crate) fn limit_activities(
    report: &mut PodConnections,
    reported: &mut Tally<String, usize>,
) -> Option<AgentLimit> {
    let room = ACTIVITIES_MAX - reported.held(&report.namespace);
    reported.add(report.namespace.clone(), report.by_caller.len().min(room));
    if report.by_caller.len() <= room {
        return None;
    }

    report.by_caller.truncate(room);
    Some(AgentLimit::DryRunCallers)
}

/// Returns the number of open connections in a counter, which is negative if its entry is younger
/// than they are.
pub(crate) fn open_count(counter: u64) -> u32 {
    counter.cast_signed().max(0).try_into().unwrap_or(u32::MAX)
}

/// Returns the part of a pod's `total` that none of its `callers` accounts for. All of it is use.
pub(crate) fn untracked(
    total: Connections,
    callers: &BTreeMap<CallerKey, CallerConnections>,
) -> CallerConnections {
    let open = callers
        .values()
        .map(|counts| open_count(counts.open))
        .fold(open_count(total.direct), u32::saturating_sub);

    CallerConnections {
        open: open.into(),
        used_at: total.changed_at,
        ..CallerConnections::default()
    }
}

/// Returns whether the kernel has evicted the caller whose connection to a pod began or ended last.
/// `callers` must be read after `total`. `sources` counts the unidentified callers of the node.
///
/// Any pod can flood their map from its loopback addresses. Only the total then shows the short
/// connections to other pods.
pub(crate) fn has_evicted_caller(
    total: Connections,
    callers: &BTreeMap<CallerKey, CallerConnections>,
    sources: usize,
    now: Duration,
) -> bool {
    let changed_at = Duration::from_nanos(total.changed_at);
    // The agent itself removes the callers that are not recent.
    if sources < EVICTING_SOURCES || changed_at + RECENT < now {
        return false;
    }

    let latest = callers.values().map(|counts| counts.changed_at).max();
    Duration::from_nanos(latest.unwrap_or(0)) + CHANGE_LAG_MAX < changed_at
}

/// Returns the namespace with the most entries in the kernel's map of callers, if that map is about
/// to be full. All pods of a node share it.
pub(crate) fn crowding_namespace<'a>(
    reading: &CallerCounts,
    pods: impl Iterator<Item = (&'a Arc<str>, CgroupId)>,
) -> Option<&'a Arc<str>> {
    let entries = pods.map(|(namespace, cgroup)| {
        let callers = reading.get(&cgroup).into_iter().flat_map(BTreeMap::keys);
        let workloads = callers.filter(|caller| matches!(caller, CallerKey::Workload(_)));
        (namespace, workloads.count())
    });
    largest_holder(entries, CROWDED_ENTRIES)
}

fn distinct(names: impl Iterator<Item = String>) -> impl Iterator<Item = String> {
    let mut seen = BTreeSet::new();
    names.filter(move |name| seen.insert(name.clone()))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_model::scaling::group::RunMode;

    use super::*;

    const DATABASE: CgroupId = 7;
    const WEB: CallerKey = CallerKey::Workload(Identity(10));
    const OTHER: CallerKey = CallerKey::Workload(Identity(11));
    const ADDRESS: CallerKey = CallerKey::Address(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));

    const NOW_MS: u64 = 60_000;

    fn counts(open: u64, used_at_ms: u64) -> CallerConnections {
        CallerConnections {
            open,
            used_at: used_at_ms * 1_000_000,
            ..CallerConnections::default()
        }
    }

    fn accepted(open: u64, used_at_ms: u64) -> CallerConnections {
        CallerConnections {
            accepted_at: 1,
            ..counts(open, used_at_ms)
        }
    }

    fn total(direct: u64, changed_at_ms: u64) -> Connections {
        Connections {
            direct,
            changed_at: changed_at_ms * 1_000_000,
            ..Connections::default()
        }
    }

    fn outsider(namespace: &str, name: &str) -> CallingWorkload {
        CallingWorkload {
            owner: PodOwner::new(namespace, "Deployment", name),
            member: None,
        }
    }

    fn member(namespace: &str, name: &str) -> CallingWorkload {
        let group = GroupId {
            namespace: namespace.into(),
            name: "staging".into(),
        };
        let member = CallingMember {
            group,
            name: name.into(),
            is_job: false,
        };
        CallingWorkload {
            member: Some(member),
            ..outsider(namespace, name)
        }
    }

    /// Applies a reading of a member in `shop`, and returns the report on it.
    fn observe(
        callers: &mut PodCallers,
        reading: &[(CallerKey, CallerConnections)],
        workloads: &[(CallerKey, CallingWorkload)],
    ) -> PodConnections {
        observe_in(RunMode::Real, callers, reading, workloads)
    }

    fn observe_in(
        run_mode: RunMode,
        callers: &mut PodCallers,
        reading: &[(CallerKey, CallerConnections)],
        workloads: &[(CallerKey, CallingWorkload)],
    ) -> PodConnections {
        let annotations = json!({
            "SlimFaas/Function": "true",
            "SlimFaas/NoWake": "Network:10.0.0.0/28, Caller:backup",
        });
        let object = json!({
            "metadata": {"uid": "u", "namespace": "shop", "name": "db", "annotations": annotations},
            "spec": {"nodeName": "n", "containers": [{"name": "c"}]},
            "status": {"hostIP": "192.0.2.1"},
        });
        let mut pod = NodePod::of(&decoded(&object), "n").unwrap();
        pod.group = member("shop", "db").member.map(|member| member.group);
        let access = pod.access.as_mut().unwrap();
        access.run_mode = run_mode;
        access.relayed_networks = vec!["203.0.113.0/24".parse().unwrap()];

        let now = Duration::from_millis(NOW_MS);
        let workloads: BTreeMap<_, _> = workloads.iter().cloned().collect();
        let direct = reading.iter().map(|(_, counts)| counts.open).sum();
        let reading = [(DATABASE, reading.iter().copied().collect())].into();
        callers.update(
            reading,
            &[(DATABASE, &pod)].into(),
            |key| workloads.get(&key).cloned(),
            now,
        );
        callers.report(&pod, DATABASE, total(direct, 99), now)
    }

    #[test]
    fn a_process_of_a_node_is_reported_with_the_address_of_the_pods_node() {
        let reading = [(CallerKey::NODE, counts(1, 10))];

        let report = observe(&mut PodCallers::default(), &reading, &[]);

        assert_eq!(report.addresses, [IpAddr::from([192, 0, 2, 1])]);
    }

    #[test]
    fn only_callers_outside_of_the_group_count() {
        let members = [
            (WEB, member("shop", "web")),
            (ADDRESS, member("shop", "web")),
            (OTHER, member("bank", "thief")),
        ];
        let all = [
            (WEB, counts(5, 30)),
            (ADDRESS, counts(2, 20)),
            (OTHER, counts(1, 10)),
        ];

        let report = observe(&mut PodCallers::default(), &all, &members);

        assert_eq!((report.open, report.passive), (1, 7));
        assert_eq!(report.members, ["web"]);
        assert_eq!(report.callers, ["bank/thief"]);
    }

    #[test]
    fn reports_the_latest_addresses_of_users_that_are_no_pods() {
        let client = |number: u8| CallerKey::Address([192, 0, 2, number].into());
        let mut all = vec![(ADDRESS, accepted(1, 300)), (OTHER, accepted(1, 300))];
        all.extend((1..=20).map(|number| (client(number), accepted(0, number.into()))));
        let pods = [(client(20), outsider("bank", "client"))];

        let report = observe(&mut PodCallers::default(), &all, &pods);

        let expected = [19, 18, 17, 16].map(|number| IpAddr::from([192, 0, 2, number]));
        assert_eq!(report.addresses, expected);
    }

    #[test]
    fn an_older_connection_names_a_client_only_once_it_has_outlasted_a_probe() {
        let client = CallerKey::Address([192, 0, 2, 9].into());

        for (case, adopted_at_ms, changed_at_ms, used_at_ms, idle, is_named) in [
            ("not adopted", 0, 0, 0, 0, false),
            ("ended soon", 1000, 30_000, 30_000, 0, false),
            ("ended late", 1000, 31_000, 0, 0, true),
            ("used late", 1000, 1000, 31_000, 0, true),
            ("idle for long", 1000, 1000, 1000, 1, true),
            ("just answered", NOW_MS, NOW_MS, NOW_MS, 1, false),
        ] {
            let older = CallerConnections {
                idle,
                adopted_at: adopted_at_ms * 1_000_000,
                changed_at: changed_at_ms * 1_000_000,
                ..counts(1, used_at_ms)
            };

            let report = observe(&mut PodCallers::default(), &[(client, older)], &[]);

            assert_eq!(u64::from(report.open), 1 - idle, "{case}");
            assert_eq!(report.addresses.len(), usize::from(is_named), "{case}");
        }
    }

    #[test]
    fn relayed_clients_hide_no_address_that_could_not_wake_the_pod() {
        let unlisted = IpAddr::from([192, 0, 2, 1]);
        let listed = |number: u8| CallerKey::Address([203, 0, 113, number].into());
        let mut all = vec![(CallerKey::Address(unlisted), accepted(0, 1))];
        all.extend((1..=20).map(|number| (listed(number), accepted(1, 300))));

        let report = observe(&mut PodCallers::default(), &all, &[]);

        assert_eq!(report.addresses, [unlisted]);
        assert_eq!(report.open, 20);
    }

    #[test]
    fn a_dry_run_can_ignore_the_pools_of_many_workloads() {
        let mut previews = Vec::new();
        let mut all = Vec::new();
        for number in 10..110_u8 {
            let key = CallerKey::Workload(Identity(number.into()));
            previews.push((key, outsider(&format!("preview-{number}"), "web")));
            all.push((key, counts(2, 10)));

            let client = CallerKey::Address([192, 0, 2, number].into());
            all.push((client, counts(0, number.into())));
        }

        let mut report = observe_in(RunMode::Dry, &mut PodCallers::default(), &all, &previews);
        assert_eq!((report.open, report.by_caller.len()), (200, 101));

        report.ignore_callers(|_, name| name == "web");
        assert_eq!((report.open, report.idle_ms), (0, NOW_MS - 109));
    }

    #[test]
    fn the_callers_in_a_dry_run_are_limited_for_each_namespace() {
        let caller = CallerActivity {
            name: "preview/web".into(),
            open: 1,
            idle_ms: 0,
        };
        let exceeded = Some(AgentLimit::DryRunCallers);
        let mut reported = Tally::default();

        for (namespace, count, expected) in [
            ("shop", ACTIVITIES_MAX - 1, (ACTIVITIES_MAX - 1, None)),
            ("shop", 2, (1, exceeded)),
            ("shop", 1, (0, exceeded)),
            ("shop", 0, (0, None)),
            ("bank", ACTIVITIES_MAX, (ACTIVITIES_MAX, None)),
        ] {
            let mut report = PodConnections {
                namespace: namespace.into(),
                by_caller: vec![caller.clone(); count],
                ..PodConnections::default()
            };

            let limit = limit_activities(&mut report, &mut reported);

            assert_eq!((report.by_caller.len(), limit), expected, "{namespace}");
        }
    }

    #[test]
    fn a_caller_without_a_pod_has_no_open_session() {
        let session = [(OTHER, counts(1, 10))];
        let client = [(OTHER, outsider("bank", "client"))];
        let mut callers = PodCallers::default();

        assert_eq!(observe(&mut callers, &session, &client).open, 1);
        for _ in 0..2 {
            assert_eq!(observe(&mut callers, &session, &[]).open, 0);
        }
        assert_eq!(observe(&mut callers, &session, &client).open, 1);
    }

    #[test]
    fn health_checks_from_a_listed_network_do_not_keep_a_pod_awake() {
        let client = CallerKey::Address([192, 0, 2, 1].into());
        let all = [(client, counts(0, 10)), (ADDRESS, counts(1, 30))];
        let mut callers = PodCallers::default();

        let report = observe(&mut callers, &all, &[]);

        assert_eq!(report.open, 0);
        assert_eq!(report.passive, 1);
        assert_eq!(report.version, 10);
        // Without the client's entry, the time of the last use would change.
        assert_eq!(callers.expired(2 * RECENT), []);
    }

    #[test]
    fn silent_connections_count_after_a_second_unless_their_caller_has_idle_ones() {
        for (idle, silent, age_ms, expected) in [
            (3, 0, 5000, 0),
            (2, 0, 0, 1),
            (1, 2, 5000, 0),
            (0, 3, 999, 0),
            (0, 3, 1000, 3),
        ] {
            let changed_at = (NOW_MS - age_ms) * 1_000_000;
            let counts = CallerConnections {
                idle,
                silent,
                changed_at,
                ..counts(3, 10)
            };

            let report = observe(&mut PodCallers::default(), &[(WEB, counts)], &[]);

            assert_eq!(report.open, expected, "{counts:?}");
        }
    }

    #[test]
    fn a_member_that_leaves_counts_as_use_but_a_caller_that_stops_does_not() {
        let departed = [(WEB, outsider("shop", "web"))];
        for (before, after, is_use) in [
            (member("shop", "web"), &[][..], false),
            (outsider("shop", "backup"), &[], false),
            (member("shop", "web"), &departed, true),
        ] {
            let mut callers = PodCallers::default();
            observe(&mut callers, &[(WEB, counts(1, 10))], &[(WEB, before)]);

            let report = observe(&mut callers, &[(WEB, counts(0, 20))], after);

            assert_eq!(report.version > 0, is_use);
        }
    }

    #[test]
    fn names_a_limited_number_of_members() {
        let mut members = Vec::new();
        let mut all = Vec::new();
        for number in 10..100 {
            let key = CallerKey::Workload(Identity(number));
            members.push((key, member("shop", &number.to_string())));
            all.push((key, counts(1, 10)));
        }

        let mut report = observe(&mut PodCallers::default(), &all, &members);
        assert_eq!(limit_members(&mut report), Some(AgentLimit::Members));
        assert_eq!(limit_members(&mut report), None);
        assert_eq!(report.members.len(), MEMBERS_MAX);
        assert_eq!(report.open, 0);
    }

    #[test]
    fn open_connections_and_the_last_use_never_expire() {
        let all = [
            (
                WEB,
                CallerConnections {
                    idle: 1,
                    ..counts(1, 10)
                },
            ),
            (ADDRESS, counts(0, 20)),
            (OTHER, counts(0, 30)),
        ];
        let mut callers = PodCallers::default();
        observe(&mut callers, &all, &[]);

        assert_eq!(callers.expired(RECENT), []);
        assert_eq!(callers.expired(2 * RECENT), [(DATABASE, ADDRESS)]);
    }

    #[test]
    fn the_namespace_with_the_most_callers_gives_way_before_the_map_is_full() {
        let [shop, evil]: [Arc<str>; 2] = ["shop".into(), "evil".into()];
        let pods = [(&shop, 1), (&evil, 2), (&evil, 3)];
        let callers = |count: usize| {
            let keys = (2..).map(|number| CallerKey::Workload(Identity(number)));
            keys.take(count).map(|key| (key, counts(1, 10))).collect()
        };
        let third = CROWDED_ENTRIES / 3;

        for (of_shop, expected) in [(third - 1, None), (third + 1, Some(&evil))] {
            let reading = [
                (1, callers(of_shop)),
                (2, callers(third)),
                (3, callers(third)),
            ];
            assert_eq!(
                crowding_namespace(&reading.into(), pods.into_iter()),
                expected
            );
        }
    }

    #[test]
    fn connections_without_an_entry_are_untracked() {
        let negative = counts(u64::MAX, 20);
        let callers = [(WEB, counts(2, 10)), (ADDRESS, negative)].into();

        assert_eq!(untracked(total(3, 30), &callers), counts(1, 30));
        assert_eq!(untracked(total(1, 30), &callers).open, 0);
    }

    #[test]
    fn a_closed_connection_is_noticed_after_the_eviction_of_its_caller() {
        for (caller_ms, pod_ms, now_ms, expected) in [
            (None::<u64>, 5000, 6000, true),
            (Some(1000), 5000, 6000, true),
            (None, 0, 6000, false),
            (Some(5000), 5000, 6000, false),
            (Some(4999), 5000, 6000, false),
            (Some(5500), 5000, 6000, false),
            // The caller has expired.
            (None, 5000, 65_001, false),
        ] {
            let mut callers = BTreeMap::new();
            if let Some(at) = caller_ms {
                let counts = CallerConnections {
                    changed_at: at * 1_000_000,
                    ..CallerConnections::default()
                };
                callers.insert(WEB, counts);
            }

            let now = Duration::from_millis(now_ms);
            let pod = total(0, pod_ms);
            let is_evicted = has_evicted_caller(pod, &callers, EVICTING_SOURCES, now);

            assert_eq!(is_evicted, expected, "{caller_ms:?} {pod_ms} {now_ms}");
            assert!(!has_evicted_caller(pod, &callers, 1, now));
        }
    }
}
