//! Combines the reports of all gateways into one that does not depend on the gateway that serves
//! it. Pure.
//!
//! All gateways observe the same replicas, each at its own times. Those facts come from the leader,
//! which also knows why it has scaled. The facts about calls and operators are added from all.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use slimfaas_api::group::GroupOverview;
use slimfaas_api::history::{FunctionHistory, HistoryEntry, HistoryKind};
use slimfaas_model::status::DeniedCaller;

/// Maximum number of entries of one function.
pub(crate) const ENTRIES_MAX: usize = 64;

/// Maximum gap between equal entries that are merged, in milliseconds.
pub(crate) const MERGED_WITHIN_MS: u64 = 15 * 60 * 1000;

/// One gateway's view of a function or a group.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct GatewayReport<T> {
    /// The gateway is the scaling leader.
    pub(crate) is_leader: bool,
    pub(crate) view: T,
    /// The failures at this gateway, by the name of the function or member.
    pub(crate) failures: BTreeMap<String, CallFailures>,
}

/// The present failures of the calls to one function, at one or more gateways.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CallFailures {
    pub(crate) ejected_pods: BTreeSet<String>,
    /// A port of the pods for which calls by a Service wait.
    pub(crate) closed_port: Option<u16>,
}

impl CallFailures {
    /// Adds the failures at another gateway.
    pub(crate) fn add(&mut self, other: Self) {
        self.ejected_pods.extend(other.ejected_pods);
        self.closed_port = self.closed_port.max(other.closed_port);
    }
}

/// The place where gateways count their calls.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallCounters {
    PerGateway,
    /// All gateways run in one process, and each reports the calls of all.
    Shared,
}

/// Merges the reports on a function, which are sorted by the names of their gateways. Returns `None`
/// if there are none.
pub(crate) fn functions(
    reports: Vec<GatewayReport<FunctionHistory>>,
    counters: CallCounters,
) -> Option<FunctionHistory> {
    let (mut merged, others) = split_off_leader(reports)?;

    for other in others {
        let entries = other.entries.into_iter();
        merged
            .entries
            .extend(entries.filter(|entry| is_own_entry(entry.kind, counters)));
        if counters == CallCounters::Shared {
            continue;
        }

        for denied in other.denied {
            add_denied(&mut merged.denied, denied);
        }
        let cold_starts = [merged.cold_start.take(), other.cold_start];
        merged.cold_start = cold_starts
            .into_iter()
            .flatten()
            .max_by_key(|start| start.at);
    }

    merged.entries = condense(merged.entries);
    merged.denied.sort_by_key(|denied| u64::MAX - denied.at);
    Some(merged)
}

/// Merges the reports on a group, like [`functions`].
pub(crate) fn groups(
    reports: Vec<GatewayReport<GroupOverview>>,
    counters: CallCounters,
) -> Option<GroupOverview> {
    let (mut merged, others) = split_off_leader(reports)?;

    if counters == CallCounters::PerGateway {
        for other in others {
            merged.relayed_connections += other.relayed_connections;
        }
    }
    Some(merged)
}

/// Removes the failures from the `reports`, and returns their sums by function.
pub(crate) fn take_failures<T>(reports: &mut [GatewayReport<T>]) -> BTreeMap<String, CallFailures> {
    let mut sums = BTreeMap::<_, CallFailures>::new();
    for report in reports {
        for (name, failures) in std::mem::take(&mut report.failures) {
            sums.entry(name).or_default().add(failures);
        }
    }
    sums
}

/// Returns the leader's view, or without a leader the first one, and the other views.
fn split_off_leader<T>(reports: Vec<GatewayReport<T>>) -> Option<(T, Vec<T>)> {
    if reports.is_empty() {
        return None;
    }

    let leader = reports.iter().position(|report| report.is_leader);
    let mut views: Vec<T> = reports.into_iter().map(|report| report.view).collect();
    let reference = views.remove(leader.unwrap_or(0));
    Some((reference, views))
}

/// Returns whether only the gateway that has recorded an entry knows of its event.
fn is_own_entry(kind: HistoryKind, counters: CallCounters) -> bool {
    match kind {
        HistoryKind::Operator => true,
        HistoryKind::Errors => counters == CallCounters::PerGateway,
        HistoryKind::Scaled
        | HistoryKind::Replica
        | HistoryKind::Template
        | HistoryKind::Queue
        | HistoryKind::Job => false,
    }
}

fn add_denied(all: &mut Vec<DeniedCaller>, new: DeniedCaller) {
    let same = all
        .iter_mut()
        .find(|known| known.caller == new.caller && known.reason == new.reason);
    let Some(known) = same else {
        return all.push(new);
    };

    known.at = known.at.max(new.at);
    // Agents report each dropped connection to all gateways.
    known.count = if new.reason.starts_with(DROPPED_BY_GUARD) {
        known.count.max(new.count)
    } else {
        known.count.saturating_add(new.count)
    };
}

/// The start of the reason of a denial that a node agent has reported.
pub(crate) const DROPPED_BY_GUARD: &str = "direct connection dropped";

/// Sorts entries with the newest first, and joins those that several gateways have recorded.
fn condense(mut entries: Vec<HistoryEntry>) -> Vec<HistoryEntry> {
    // The sort is stable, so entries of one millisecond keep their order.
    entries.sort_by_key(|entry| u64::MAX - entry.at);

    let mut condensed: Vec<HistoryEntry> = Vec::new();
    for entry in entries {
        match condensed.last_mut() {
            Some(later) if is_repetition(&entry, later) => {
                later.count = later.count.saturating_add(entry.count);
                later.first = later.first.min(entry.first);
            }
            _ => condensed.push(entry),
        }
    }

    condensed.truncate(ENTRIES_MAX);
    condensed
}

/// Returns whether `later` repeats the entry before it, so that the two are shown as one.
pub(crate) fn is_repetition(earlier: &HistoryEntry, later: &HistoryEntry) -> bool {
    earlier.kind == later.kind
        && earlier.text == later.text
        && earlier.details == later.details
        && later.at.saturating_sub(earlier.at) <= MERGED_WITHIN_MS
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn entry(at: u64, kind: &str, text: &str, count: u32) -> Value {
        json!({"At": at, "First": at, "Count": count, "Kind": kind, "Text": text})
    }

    fn denied(reason: &str, count: u64) -> Value {
        json!({"Caller": "shop/web", "Reason": reason, "Count": count, "At": 1})
    }

    /// Returns the reports of a follower and of the leader.
    fn reports() -> Vec<GatewayReport<FunctionHistory>> {
        let follower = json!([
            entry(70_000, "Operator", "Queue purged", 1),
            entry(60_000, "Errors", "Answered with 5xx", 80),
            entry(3010, "Scaled", "Scaled from 0 to 1", 1),
        ]);
        let leader = json!([
            entry(61_000, "Errors", "Answered with 5xx", 2),
            entry(3000, "Scaled", "Scaled from 0 to 1", 1),
        ]);

        let report = |is_leader: bool, reason: &str, entries: Value| {
            let history = json!({
                "Name": "orders", "Namespace": "shop", "State": "Awake", "Reason": reason,
                "Steps": [], "Entries": entries,
                "Denied": [denied("direct connection dropped: Private", 5), denied("rejected", 3)],
            });
            GatewayReport {
                is_leader,
                view: serde_json::from_value(history).unwrap(),
                failures: BTreeMap::new(),
            }
        };
        vec![
            report(false, "of the follower", follower),
            report(true, "of the leader", leader),
        ]
    }

    #[track_caller]
    fn check(counters: CallCounters, entries: &[(u64, u32)], denials: [u64; 2]) {
        let merged = functions(reports(), counters).unwrap();

        let times_and_counts = merged.entries.iter().map(|entry| (entry.at, entry.count));
        assert_eq!(times_and_counts.collect::<Vec<_>>(), entries);
        let counts = merged.denied.iter().map(|denied| denied.count);
        assert_eq!(counts.collect::<Vec<_>>(), denials);
        assert_eq!(merged.reason, "of the leader");
    }

    #[test]
    fn each_event_counts_once() {
        let entries = [(70_000, 1), (61_000, 82), (3000, 1)];
        check(CallCounters::PerGateway, &entries, [5, 6]);
    }

    #[test]
    fn shared_counters_are_not_added() {
        let entries = [(70_000, 1), (61_000, 2), (3000, 1)];
        check(CallCounters::Shared, &entries, [5, 3]);
    }

    #[test]
    fn a_replica_counts_once_if_any_gateway_has_ejected_it() {
        let ejected = |pods: &[&str]| -> BTreeMap<String, CallFailures> {
            serde_json::from_value(json!({"orders": {"ejected_pods": pods}})).unwrap()
        };
        let mut reports = reports();
        reports[0].failures = ejected(&["a", "b"]);
        reports[1].failures = ejected(&["b", "c"]);

        assert_eq!(take_failures(&mut reports), ejected(&["a", "b", "c"]));
    }

    #[test]
    fn names_a_port_for_which_calls_wait_at_a_follower() {
        let mut reports = reports();
        for (report, port) in reports.iter_mut().zip([Some(3000), None]) {
            let failures = json!({"orders": {"ejected_pods": [], "closed_port": port}});
            report.failures = serde_json::from_value(failures).unwrap();
        }

        let warning = take_failures(&mut reports)["orders"].port_warning("orders");

        assert!(
            warning
                .unwrap()
                .contains("orders accepts no connections on port 3000")
        );
    }
}
