//! Feeds the demand rule with what the registry shows of one function.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::stats::Work;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::view::Function;

use crate::demand::{Demand, DemandMemory, Needed, needed};

/// Number of recent start-up times that are kept.
const STARTS: usize = 20;

/// The demand rule's inputs and state; every gateway has one for each function that scales by
/// demand.
#[derive(Default)]
pub(crate) struct DemandTracker {
    memory: DemandMemory,
    /// The function's total work when the tracker was created.
    before: Option<Work>,
    start_ups: StartUps,
}

impl DemandTracker {
    /// Follows the function's replicas.
    pub(crate) fn follow(&mut self, pods: &[Pod], now: Tick) {
        self.start_ups.follow(pods, now);
    }

    pub(crate) fn needed(
        &mut self,
        function: &Function,
        replicas_min: u32,
        replicas_max: u32,
        now: Tick,
    ) -> Needed {
        let usage = function.usage(now);
        let (own, remote) = (usage.calls.local_work, usage.calls.peer_work);
        let sum = Work {
            ended: own.ended + remote.ended,
            busy_millis: own.busy_millis + remote.busy_millis,
        };
        let work = sum.since(*self.before.get_or_insert(sum));
        let in_flight = usage.calls.in_flight;
        let limits = function.spec.concurrency;
        // A limit on asynchronous requests alone must not cap the replicas that synchronous calls
        // need. Instead, the requests that it holds back are no demand.
        let queue_limit = limits
            .per_function
            .filter(|_| !limits.includes_synchronous)
            .unwrap_or(u32::MAX);
        let admissible = queue_limit.saturating_sub(usage.queue.running);
        let waiting = usage
            .calls
            .waiting
            .saturating_add(usage.queue.ready.min(admissible));
        let demand = Demand {
            at: Duration::from_millis(now.0),
            arrived: work.ended + u64::from(in_flight) + u64::from(waiting),
            ended: work.ended,
            busy: Duration::from_millis(work.busy_millis),
            in_flight,
            waiting,
            replicas_requested: function.replicas_requested,
            replicas_ready: function.replicas_ready(),
            start_up: self.start_ups.usual(),
            slots_per_replica: limits.per_pod,
            slots_per_function: limits.per_function.filter(|_| limits.includes_synchronous),
            replicas_min,
            replicas_max,
            has_peers: remote != Work::default(),
        };
        needed(&demand, &mut self.memory)
    }
}

/// Start-up times of replicas, without the time that they wait for a node.
#[derive(Default)]
struct StartUps {
    /// Replicas that are not ready, and since when they start.
    starting: BTreeMap<Arc<str>, Tick>,
    last: VecDeque<Duration>,
}

impl StartUps {
    fn follow(&mut self, pods: &[Pod], now: Tick) {
        let former = std::mem::take(&mut self.starting);
        for pod in pods {
            let since = former.get(&pod.name).copied();
            match pod.state {
                PodState::Pending(None) | PodState::Starting => {
                    self.starting
                        .insert(Arc::clone(&pod.name), since.unwrap_or(now));
                }
                PodState::Pending(Some(_)) => {
                    self.starting.insert(Arc::clone(&pod.name), now);
                }
                PodState::Ready => self.last.extend(since.map(|since| since.until(now))),
                PodState::Terminating | PodState::Failed(_) => {}
            }
        }
        self.last.drain(..self.last.len().saturating_sub(STARTS));
    }

    /// Returns the median start-up time.
    fn usual(&self) -> Option<Duration> {
        let mut sorted: Vec<Duration> = self.last.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_up_is_the_median_without_the_wait_for_a_node() {
        let mut start_ups = StartUps::default();
        let pod = |number: u32, state| Pod {
            name: format!("f-{number}").into(),
            url: None,
            direct_url: None,
            state,
            message: None,
        };
        start_ups.follow(&[pod(0, PodState::Ready)], Tick(500));
        assert_eq!(start_ups.usual(), None, "it was ready before");
        start_ups.follow(
            &[pod(1, PodState::Pending(Some("Unschedulable".to_owned())))],
            Tick(1_000),
        );
        start_ups.follow(
            &[pod(1, PodState::Pending(Some("Unschedulable".to_owned())))],
            Tick(60_000),
        );
        start_ups.follow(&[pod(1, PodState::Starting)], Tick(60_100));
        start_ups.follow(&[pod(1, PodState::Ready)], Tick(63_000));
        assert_eq!(start_ups.usual(), Some(Duration::from_secs(3)));
        for (number, millis) in [(2, 9_000), (3, 4_000)] {
            start_ups.follow(&[pod(number, PodState::Starting)], Tick(100_000));
            start_ups.follow(&[pod(number, PodState::Ready)], Tick(100_000 + millis));
        }
        assert_eq!(start_ups.usual(), Some(Duration::from_secs(4)));
        start_ups.follow(&[pod(4, PodState::Starting)], Tick(200_000));
        start_ups.follow(
            &[pod(4, PodState::Failed("Error".to_owned()))],
            Tick(201_000),
        );
        assert_eq!((start_ups.last.len(), start_ups.starting.len()), (3, 0));
    }
}
