//! Chooses the pods that a scale-down removes, and decides when they are drained.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_orchestrator::RemovalOrder;
use slimfaas_registry::cordon::PodCalls;

/// A pod that is not terminating.
pub(super) struct Candidate {
    pub(super) name: Arc<str>,
    pub(super) is_ready: bool,
    /// The pod is a victim already.
    pub(super) is_cordoned: bool,
    /// The calls of all gateways; `None` if the pod is idle.
    pub(super) calls: Option<PodCalls>,
    /// Open connections that bypass the gateways. They are not drained.
    pub(super) direct_connections: u32,
}

impl Candidate {
    /// Orders the names of a StatefulSet's pods by descending ordinal.
    fn highest_first(&self) -> Reverse<(usize, &str)> {
        Reverse((self.name.len(), &self.name))
    }
}

/// The order of preference among victims: the least is chosen, and earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VictimRank<'a> {
    can_be_spared: bool,
    is_busy: bool,
    /// A drain that has begun continues, or steady load would never let one end.
    gets_calls: bool,
    is_ready: bool,
    deletion_cost: i32,
    direct_connections: u32,
    in_flight: u32,
    name: Reverse<(usize, &'a str)>,
}

/// Returns the pods that a scale-down removes, in the order of their removal. Returns `None` if all
/// pods must be drained: the victims are unknown, or no ready pod would serve meanwhile.
pub(super) fn choose(
    pods: &[Candidate],
    order: &RemovalOrder,
    from: u32,
    to: u32,
) -> Option<Vec<Arc<str>>> {
    let mut ranked: Vec<&Candidate> = pods.iter().collect();
    let surplus = pods.len().saturating_sub(to as usize);

    let count = match order {
        RemovalOrder::Unknown => return None,
        RemovalOrder::HighestOrdinal => {
            ranked.sort_by_key(|pod| pod.highest_first());
            // The highest ordinals go even if a lower one has no pod at the moment.
            surplus.max(from.saturating_sub(to) as usize)
        }
        RemovalOrder::Marked { first, costs } => {
            ranked.sort_by_key(|pod| VictimRank {
                can_be_spared: !first.contains(&pod.name),
                is_busy: pod.calls.is_some(),
                gets_calls: !pod.is_cordoned,
                is_ready: pod.is_ready,
                deletion_cost: costs.get(&pod.name).copied().unwrap_or(0),
                direct_connections: pod.direct_connections,
                in_flight: pod.calls.map_or(0, |calls| calls.in_flight),
                name: pod.highest_first(),
            });
            surplus
        }
    };

    let (victims, survivors) = ranked.split_at(count.min(ranked.len()));
    let serves = |pods: &[&Candidate]| pods.iter().any(|pod| pod.is_ready);
    if serves(victims) && !serves(survivors) {
        return None;
    }
    Some(victims.iter().map(|pod| Arc::clone(&pod.name)).collect())
}

/// Returns whether a pod can stop that has had no new call for `cordoned_for`. A request that is
/// older than `timeout` is a stream or a WebSocket, which may never end.
pub(super) fn is_drained(
    calls: Option<PodCalls>,
    cordoned_for: Duration,
    timeout: Duration,
) -> bool {
    match calls {
        None => true,
        Some(calls) => !calls.awaits_report && cordoned_for > timeout,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    /// Parses pods such as `f-0`. Each `*` is a call, `~` a direct connection, `?` means not ready,
    /// and `!` cordoned.
    fn candidate(text: &str) -> Candidate {
        let in_flight = u32::try_from(text.matches('*').count()).unwrap();
        let calls = PodCalls {
            in_flight,
            awaits_report: false,
        };
        Candidate {
            name: text.trim_end_matches(['*', '~', '?', '!']).into(),
            is_ready: !text.contains('?'),
            is_cordoned: text.contains('!'),
            calls: (in_flight > 0).then_some(calls),
            direct_connections: text.contains('~').into(),
        }
    }

    #[track_caller]
    fn check(pods: &str, order: &RemovalOrder, from: u32, to: u32, expected: Option<&str>) {
        let pods: Vec<_> = pods.split(' ').map(candidate).collect();
        let victims = choose(&pods, order, from, to).map(|victims| victims.join(" "));
        assert_eq!(victims.as_deref(), expected);
    }

    fn marked(first: &[&str]) -> RemovalOrder {
        let first = first.iter().map(|name| Arc::from(*name)).collect();
        let costs = BTreeMap::new();
        RemovalOrder::Marked { first, costs }
    }

    #[test]
    fn ranks_idle_pods_by_their_cost_and_then_by_direct_connections() {
        let order = RemovalOrder::Marked {
            first: BTreeSet::new(),
            costs: BTreeMap::from([("a".into(), -1), ("d".into(), 100)]),
        };
        check("a b c~ d", &order, 4, 1, Some("a b c"));
        check("a* b c d", &order, 4, 1, Some("c b d"));
    }

    #[test]
    fn prefers_idle_pods_and_then_those_that_are_draining() {
        let free = marked(&[]);
        check("a b* c*", &free, 3, 2, Some("a"));
        check("a* b c** d", &free, 4, 1, Some("d b a"));
        check("a? b c", &free, 3, 2, Some("a"));
        check("a**! b* c*", &free, 3, 2, Some("a"));
        check("a**! b c*", &free, 3, 2, Some("b"));
        check("a b", &free, 4, 2, Some(""));
    }

    #[test]
    fn follows_the_order_of_the_controller() {
        check("a* b c", &marked(&["a"]), 3, 1, Some("a c"));

        let ordinal = RemovalOrder::HighestOrdinal;
        check("f-8 f-9 f-10*", &ordinal, 3, 1, Some("f-10 f-9"));
        check("f-0 f-2*", &ordinal, 3, 2, Some("f-2"));
    }

    #[test]
    fn drains_all_pods_if_no_survivor_is_certain_to_serve() {
        check("a b", &RemovalOrder::Unknown, 2, 1, None);
        check("f-0? f-1*", &RemovalOrder::HighestOrdinal, 2, 1, None);
    }

    #[test]
    fn a_busy_pod_is_drained_after_the_timeout_unless_a_report_is_due() {
        let timeout = Duration::from_secs(10);
        assert!(is_drained(None, Duration::ZERO, timeout));

        for (awaits_report, seconds, expected) in
            [(false, 10, false), (false, 11, true), (true, 11, false)]
        {
            let calls = PodCalls {
                in_flight: 1,
                awaits_report,
            };
            let actual = is_drained(Some(calls), Duration::from_secs(seconds), timeout);
            assert_eq!(actual, expected, "{awaits_report} {seconds}");
        }
    }
}
