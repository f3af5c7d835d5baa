//! Turns the kernel's counts of connections into reports with the names of workloads. Pure.
//!
//! The kernel counts by caller, and knows nothing of groups. Members are told from other callers
//! here, at each reading, so a change of membership also applies to connections that are open.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_ebpf::contract;
use slimfaas_ebpf::contract::{Connections, Identity};
use slimfaas_kube_objects::object::PodOwner;
use slimfaas_model::agent::PodConnections;
use slimfaas_model::net::network::IpNetwork;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_model::time::duration::millis;

use super::observed::CgroupId;
use crate::api_server::objects::NodePod;
use crate::limits::AgentLimit;

/// Maximum number of callers that a report names for one pod.
const CALLERS_MAX: usize = 4;
/// Maximum number of members that a report names for one pod.
const MEMBERS_MAX: usize = 32;
/// Number of entries in the kernel's map of callers from which namespaces compete for it.
const CROWDED_ENTRIES: usize = contract::CALLERS_MAX as usize / 4 * 3;
/// Time for which a caller is still named after its last connection.
const RECENT: Duration = Duration::from_secs(60);

/// A caller as the kernel counts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CallerKey {
    Workload(Identity),
    /// The source of connections without a valid tag.
    Address(IpAddr),
}

impl CallerKey {
    /// All callers for which the kernel's maps had no room.
    pub(crate) const UNTRACKED: Self = Self::Workload(Identity::NONE);
}

/// The direct connections of each pod's callers.
pub(crate) type CallerCounts = BTreeMap<CgroupId, BTreeMap<CallerKey, Connections>>;

/// The group and the workload's name of a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CallingMember {
    pub(crate) group: GroupId,
    pub(crate) name: Arc<str>,
    /// Gateways follow Jobs by their status, so reports do not name them.
    pub(crate) is_job: bool,
}

struct CountedCaller {
    key: CallerKey,
    open: u32,
    /// Time at which a connection last began or ended, in nanoseconds of `CLOCK_MONOTONIC`.
    used_at: u64,
    member: Option<CallingMember>,
    /// `SlimFaas/NoWake` lists the caller's network.
    is_passive: bool,
}

impl CountedCaller {
    fn is_recent(&self, at: Duration) -> bool {
        self.open > 0 || Duration::from_nanos(self.used_at) + RECENT >= at
    }

    fn shares_group_with(&self, pod: &NodePod) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| pod.group.as_ref() == Some(&member.group))
    }
}

/// The last reading of the callers of this node's pods.
#[derive(Default)]
pub(crate) struct PodCallers(BTreeMap<CgroupId, BTreeMap<CallerKey, CountedCaller>>);

impl PodCallers {
    /// Replaces the reading. A member stays one once it no longer `has_pod`: otherwise the
    /// connections that it closed when it stopped would wake its group again.
    pub(crate) fn update(
        &mut self,
        reading: CallerCounts,
        pods: &BTreeMap<CgroupId, &NodePod>,
        members: &BTreeMap<CallerKey, CallingMember>,
        has_pod: impl Fn(CallerKey) -> bool,
    ) {
        let previous = std::mem::take(&mut self.0);

        for (pod, callers) in reading {
            for (key, counts) in callers {
                let former = previous
                    .get(&pod)
                    .and_then(|callers| callers.get(&key)?.member.as_ref());
                let member = match (members.get(&key), former) {
                    (None, Some(former)) if !has_pod(key) => Some(former),
                    (current, _) => current,
                };

                let caller = CountedCaller {
                    key,
                    open: open_count(counts.direct),
                    used_at: counts.used_at,
                    member: member.cloned(),
                    is_passive: pods.get(&pod).is_some_and(|pod| is_passive(key, pod)),
                };
                self.0.entry(pod).or_default().insert(key, caller);
            }
        }
    }

    /// Returns the callers that no report needs any more. The latest one that is neither a member
    /// nor passive is needed for the time of the pod's last use.
    pub(crate) fn expired(&self, now: Duration) -> Vec<(CgroupId, CallerKey)> {
        let mut expired = Vec::new();
        for (pod, callers) in &self.0 {
            let users = callers
                .values()
                .filter(|caller| caller.member.is_none() && !caller.is_passive);
            let last_use = users.map(|caller| caller.used_at).max();

            for caller in callers.values() {
                if !caller.is_recent(now) && Some(caller.used_at) != last_use {
                    expired.push((*pod, caller.key));
                }
            }
        }
        expired
    }

    /// Builds the report on a pod with these `total` counts. `now` is the time of
    /// `CLOCK_MONOTONIC`. Apply [`limit_members`] before sending it.
    pub(crate) fn report(
        &self,
        pod: &NodePod,
        cgroup: CgroupId,
        total: Connections,
        workloads: &BTreeMap<Identity, PodOwner>,
        now: Duration,
    ) -> PodConnections {
        let callers = self.0.get(&cgroup).into_iter().flat_map(BTreeMap::values);
        let (members, others): (Vec<_>, Vec<_>) =
            callers.partition(|caller| caller.shares_group_with(pod));
        let (passive, others): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|caller| caller.is_passive);
        let passive_open = open_count(total.passive)
            .saturating_add(sum_open(&members))
            .saturating_add(sum_open(&passive));

        // The kernel's total includes members and passive networks.
        let (open, version) = if pod.group.is_some() || !passive_networks(pod).is_empty() {
            let last_use = others.iter().map(|caller| caller.used_at).max();
            (sum_open(&others), last_use.unwrap_or(0))
        } else {
            (open_count(total.direct), total.used_at)
        };
        let used_at = Duration::from_nanos(version);

        let caller_names =
            ranked(&others, used_at).map(|caller| caller_name(caller.key, workloads));
        let member_names = ranked(&members, now)
            .filter_map(|caller| caller.member.as_ref())
            .filter(|member| !member.is_job && member.name != pod.owner.name)
            .map(|member| member.name.replace(char::is_control, "?"));

        PodConnections {
            namespace: pod.owner.namespace.to_string(),
            function: pod.owner.name.to_string(),
            pod: pod.name.to_string(),
            open,
            passive: passive_open,
            version,
            idle_ms: millis(now.saturating_sub(used_at)),
            callers: distinct(caller_names).take(CALLERS_MAX).collect(),
            members: distinct(member_names).collect(),
        }
    }
}

/// Drops the members that a report has no room for. Returns the limit if there were any.
pub(crate) fn limit_members(report: &mut PodConnections) -> Option<AgentLimit> {
    if report.members.len() <= MEMBERS_MAX {
        return None;
    }

    report.members.truncate(MEMBERS_MAX);
    Some(AgentLimit::Members)
}

/// Returns the number of open connections in a counter, which is negative if its entry is younger
/// than they are.
pub(crate) fn open_count(counter: u64) -> u32 {
    counter.cast_signed().max(0).try_into().unwrap_or(u32::MAX)
}

/// Returns the part of a pod's `total` that none of its `callers` accounts for.
pub(crate) fn untracked(
    total: Connections,
    callers: &BTreeMap<CallerKey, Connections>,
) -> Connections {
    let open = callers
        .values()
        .map(|counts| open_count(counts.direct))
        .fold(open_count(total.direct), u32::saturating_sub);

    Connections {
        direct: open.into(),
        used_at: total.used_at,
        ..Connections::default()
    }
}

/// Returns the namespace with the most entries in the kernel's map of callers, if that map is about
/// to be full. All pods of a node share it.
pub(crate) fn crowding_namespace<'a>(
    reading: &CallerCounts,
    pods: impl Iterator<Item = (&'a Arc<str>, CgroupId)>,
) -> Option<&'a Arc<str>> {
    let mut entries = BTreeMap::<_, usize>::new();
    for (namespace, cgroup) in pods {
        let callers = reading.get(&cgroup).into_iter().flat_map(BTreeMap::keys);
        let workloads = callers.filter(|caller| matches!(caller, CallerKey::Workload(_)));
        *entries.entry(namespace).or_default() += workloads.count();
    }

    if entries.values().sum::<usize>() < CROWDED_ENTRIES {
        return None;
    }
    let (namespace, _) = entries.into_iter().max_by_key(|(_, count)| *count)?;
    Some(namespace)
}

/// Returns whether the `SlimFaas/NoWake` of `pod` lists the network of a caller.
fn is_passive(caller: CallerKey, pod: &NodePod) -> bool {
    let CallerKey::Address(address) = caller else {
        return false;
    };
    passive_networks(pod)
        .iter()
        .any(|network| network.contains(address))
}

fn passive_networks(pod: &NodePod) -> &[IpNetwork] {
    match &pod.access {
        Some(access) => &access.passive_networks,
        None => &[],
    }
}

fn sum_open(callers: &[&CountedCaller]) -> u32 {
    callers
        .iter()
        .map(|caller| caller.open)
        .fold(0, u32::saturating_add)
}

/// Selects the callers that are recent at a time: connected ones first, then the latest ones.
fn ranked<'a>(
    callers: &[&'a CountedCaller],
    at: Duration,
) -> impl Iterator<Item = &'a CountedCaller> {
    let mut callers = callers.to_vec();
    callers.retain(|caller| caller.is_recent(at));
    callers.sort_unstable_by_key(|caller| Reverse((caller.open > 0, caller.used_at)));
    callers.into_iter()
}

fn distinct(names: impl Iterator<Item = String>) -> impl Iterator<Item = String> {
    let mut seen = BTreeSet::new();
    names.filter(move |name| seen.insert(name.clone()))
}

fn caller_name(caller: CallerKey, workloads: &BTreeMap<Identity, PodOwner>) -> String {
    if let CallerKey::Workload(identity) = caller
        && let Some(workload) = workloads.get(&identity)
    {
        workload.printable_name()
    } else if caller == CallerKey::Workload(Identity::NODE) {
        "a process of a node".to_owned()
    } else {
        "an unidentified client".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    const DATABASE: CgroupId = 7;
    const WEB: CallerKey = CallerKey::Workload(Identity(10));
    const OTHER: CallerKey = CallerKey::Workload(Identity(11));
    const ADDRESS: CallerKey = CallerKey::Address(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));

    fn counts(direct: u64, used_at: u64) -> Connections {
        Connections {
            direct,
            used_at,
            ..Connections::default()
        }
    }

    fn reading(callers: &[(CallerKey, Connections)]) -> CallerCounts {
        [(DATABASE, callers.iter().copied().collect())].into()
    }

    fn member(namespace: &str, name: &str) -> CallingMember {
        let group = GroupId {
            namespace: namespace.into(),
            name: "staging".into(),
        };
        CallingMember {
            group,
            name: name.into(),
            is_job: false,
        }
    }

    /// Returns the report on a member in `shop`.
    fn report(callers: &PodCallers) -> PodConnections {
        let object = json!({
            "metadata": {"uid": "u", "namespace": "shop", "name": "db"},
            "spec": {"nodeName": "n", "containers": [{"name": "c"}]},
        });
        let mut pod = NodePod::of(&decoded(&object), "n").unwrap();
        pod.group = Some(member("shop", "db").group);

        callers.report(&pod, DATABASE, counts(99, 99), &BTreeMap::new(), RECENT)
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
        let mut callers = PodCallers::default();
        callers.update(reading(&all), &BTreeMap::new(), &members.into(), |_| true);

        let report = report(&callers);

        assert_eq!((report.open, report.version, report.passive), (1, 10, 7));
        assert_eq!(report.members, ["web"]);
        assert_eq!(report.callers.len(), 1);
    }

    #[test]
    fn health_checks_from_a_listed_network_do_not_keep_a_pod_awake() {
        let annotations =
            json!({"SlimFaas/Function": "true", "SlimFaas/NoWake": "Network:10.0.0.0/28"});
        let object = json!({
            "metadata": {"uid": "u", "namespace": "shop", "name": "db", "annotations": annotations},
            "spec": {"nodeName": "n", "containers": [{"name": "c"}]},
        });
        let pod = NodePod::of(&decoded(&object), "n").unwrap();
        let client = CallerKey::Address([192, 0, 2, 1].into());
        let all = [(client, counts(0, 10)), (ADDRESS, counts(1, 30))];

        let mut callers = PodCallers::default();
        callers.update(
            reading(&all),
            &[(DATABASE, &pod)].into(),
            &BTreeMap::new(),
            |_| false,
        );
        let report = callers.report(&pod, DATABASE, counts(1, 30), &BTreeMap::new(), RECENT);

        assert_eq!(report.open, 0);
        assert_eq!(report.passive, 1);
        assert_eq!(report.version, 10);
        // Without the client's entry, the time of the last use would change.
        assert_eq!(callers.expired(2 * RECENT), []);
    }

    #[test]
    fn a_member_that_stops_is_no_use_but_one_that_leaves_is() {
        for (has_pod, version) in [(false, 0), (true, 20)] {
            let members = [(WEB, member("shop", "web"))].into();
            let mut callers = PodCallers::default();

            callers.update(
                reading(&[(WEB, counts(1, 10))]),
                &BTreeMap::new(),
                &members,
                |_| true,
            );
            callers.update(
                reading(&[(WEB, counts(0, 20))]),
                &BTreeMap::new(),
                &BTreeMap::new(),
                |_| has_pod,
            );

            assert_eq!(report(&callers).version, version);
        }
    }

    #[test]
    fn names_a_limited_number_of_members() {
        let mut members = BTreeMap::new();
        let mut all = Vec::new();
        for number in 10..100 {
            let key = CallerKey::Workload(Identity(number));
            members.insert(key, member("shop", &number.to_string()));
            all.push((key, counts(1, 10)));
        }
        let mut callers = PodCallers::default();
        callers.update(reading(&all), &BTreeMap::new(), &members, |_| true);

        let mut report = report(&callers);
        assert_eq!(limit_members(&mut report), Some(AgentLimit::Members));
        assert_eq!(limit_members(&mut report), None);
        assert_eq!(report.members.len(), MEMBERS_MAX);
        assert_eq!(report.open, 0);
    }

    #[test]
    fn open_connections_and_the_last_use_never_expire() {
        let all = [
            (WEB, counts(1, 10)),
            (ADDRESS, counts(0, 20)),
            (OTHER, counts(0, 30)),
        ];
        let mut callers = PodCallers::default();
        callers.update(reading(&all), &BTreeMap::new(), &BTreeMap::new(), |_| false);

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

        assert_eq!(untracked(counts(3, 30), &callers), counts(1, 30));
        assert_eq!(untracked(counts(1, 30), &callers).direct, 0);
    }
}
