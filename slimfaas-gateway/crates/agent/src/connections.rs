//! Turns the kernel's counts of connections into reports with the names of workloads. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_ebpf::contract::{Connections, Identity};
use slimfaas_kubernetes::node::objects::{NodePod, PodOwner};
use slimfaas_model::agent::PodConnections;

/// Maximum number of callers that a report names for one pod.
const CALLERS_MAX: usize = 4;
/// Time before a pod's latest connection within which other callers are named too.
const RECENT: Duration = Duration::from_secs(60);

/// Returns the number of open connections in a counter, which is negative if its entry is younger
/// than they are.
pub(crate) fn open(counter: u64) -> u32 {
    counter.cast_signed().max(0).try_into().unwrap_or(u32::MAX)
}

/// Builds the report on a pod. `now` is the time of `CLOCK_MONOTONIC`.
pub(crate) fn report(
    pod: &NodePod,
    counts: Connections,
    callers: &[(Identity, Connections)],
    workloads: &BTreeMap<Identity, PodOwner>,
    now: Duration,
) -> PodConnections {
    let used_at = Duration::from_nanos(counts.used_at);
    let is_recent = |caller: &Connections| Duration::from_nanos(caller.used_at) + RECENT >= used_at;
    let mut callers: Vec<_> = callers
        .iter()
        .filter(|(_, it)| open(it.direct) > 0 || is_recent(it))
        .collect();
    callers.sort_unstable_by_key(|(_, it)| Reverse((open(it.direct) > 0, it.used_at)));
    let name = |caller: &Identity| match workloads.get(caller) {
        Some(workload) => workload.printable_name(),
        None if *caller == Identity::NODE => "a process of a node".to_owned(),
        None => "an unidentified client".to_owned(),
    };
    PodConnections {
        namespace: pod.owner.namespace.to_string(),
        function: pod.owner.name.to_string(),
        pod: pod.name.to_string(),
        open: open(counts.direct),
        passive: Some(open(counts.passive)),
        version: counts.used_at,
        idle_ms: now
            .saturating_sub(used_at)
            .as_millis()
            .try_into()
            .unwrap_or(u64::MAX),
        callers: callers
            .into_iter()
            .take(CALLERS_MAX)
            .map(|(caller, _)| name(caller))
            .collect(),
    }
}
