//! Feeds the demand rule with what the registry shows of one function.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::spec::ConcurrencyLimits;
use slimfaas_model::stats::Work;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::usage::{GatewayCalls, Usage};
use slimfaas_registry::view::Function;

use crate::demand::{Demand, DemandMemory, Needed, QueueDemand, recommend_replicas};

/// Number of recent start-up times that are kept.
const STARTS: usize = 20;

/// The demand rule's inputs and state; every gateway has one for each function that scales by
/// demand.
#[derive(Default)]
pub(crate) struct DemandTracker {
    memory: DemandMemory,
    /// The function's total work when the tracker was created.
    initial_work: Option<Work>,
    start_ups: StartUps,
    accepted: AcceptedTime,
}

/// The time that replicas have spent on calls that were answered with 202, and hold no slot.
#[derive(Default)]
struct AcceptedTime {
    total: Duration,
    /// The time and the number of accepted calls at the last sample.
    last: Option<(Tick, u32)>,
}

impl AcceptedTime {
    /// Records the present number of accepted calls, and returns the total time.
    fn record(&mut self, accepted: u32, now: Tick) -> Duration {
        if let Some((then, calls)) = self.last.replace((now, accepted)) {
            self.total += then.until(now).saturating_mul(calls);
        }
        self.total
    }
}

impl DemandTracker {
    /// Measures the start-up times of the pods.
    pub(crate) fn record_pods(&mut self, pods: &[Pod], now: Tick) {
        self.start_ups.record_pods(pods, now);
    }

    /// Runs the demand rule, which recommends a replica count within `replica_bounds`.
    pub(crate) fn recommend(
        &mut self,
        function: &Function,
        usage: &Usage,
        replica_bounds: RangeInclusive<u32>,
        now: Tick,
    ) -> Needed {
        let limits = function.spec.concurrency;
        let work = self.work_since_creation(&usage.calls);
        let queue = queue_demand(usage, limits);
        let waiting = usage.calls.waiting.saturating_add(queue.waiting);

        // A call that awaits its completion report holds a slot, unless its gateway has restarted.
        // Only the log knows of it then.
        let accepted = usage.queue.accepted.saturating_sub(usage.calls.in_flight);
        let in_flight = usage.calls.in_flight.saturating_add(accepted);
        let ended = work.ended.saturating_sub(accepted.into());
        let busy = Duration::from_millis(work.busy_millis) + self.accepted.record(accepted, now);

        // Arrivals are not counted directly: each call has ended, is in flight, or still waits.
        let arrived = ended + u64::from(in_flight) + u64::from(waiting);

        // A limit on asynchronous requests alone must not cap the replicas that synchronous calls
        // need.
        let slots_per_function = if limits.includes_synchronous {
            limits.per_function
        } else {
            None
        };

        let demand = Demand {
            at: Duration::from_millis(now.0),
            arrived,
            ended,
            busy,
            in_flight,
            waiting,
            queue,
            replicas_requested: function.replicas_requested,
            replicas_ready: function.replicas_ready(),
            start_up: self.start_ups.usual(),
            slots_per_replica: limits.per_pod,
            slots_per_function,
            replicas_min: *replica_bounds.start(),
            replicas_max: *replica_bounds.end(),
            // Other gateways matter only if they have reported work for this function.
            has_peers: usage.calls.peer_work != Work::default(),
        };
        recommend_replicas(&demand, &mut self.memory)
    }

    fn work_since_creation(&mut self, calls: &GatewayCalls) -> Work {
        let total = Work {
            ended: calls.local_work.ended + calls.peer_work.ended,
            busy_millis: calls.local_work.busy_millis + calls.peer_work.busy_millis,
        };
        let initial = *self.initial_work.get_or_insert(total);
        total.since(initial)
    }
}

/// Counts the queued calls that replicas work on or could work on. Those that the queue or the
/// function's limit holds back are no demand.
fn queue_demand(usage: &Usage, limits: ConcurrencyLimits) -> QueueDemand {
    let in_flight = usage.queue.running.saturating_add(usage.queue.accepted);
    let limit = limits.per_function.unwrap_or(u32::MAX);
    let admissible = limit.saturating_sub(in_flight);

    QueueDemand {
        in_flight,
        waiting: usage.queue.deliverable.min(admissible),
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
    fn record_pods(&mut self, pods: &[Pod], now: Tick) {
        let former = std::mem::take(&mut self.starting);
        for pod in pods {
            let since = former.get(&pod.name).copied();
            match pod.state {
                PodState::Pending(None) | PodState::Starting => {
                    self.starting
                        .insert(Arc::clone(&pod.name), since.unwrap_or(now));
                }
                // The clock restarts for as long as the pod cannot be scheduled.
                PodState::Pending(Some(_)) => {
                    self.starting.insert(Arc::clone(&pod.name), now);
                }
                PodState::Ready => {
                    if let Some(since) = since {
                        self.last.push_back(since.until(now));
                    }
                }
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
    use slimfaas_model::function::{FunctionId, WorkloadKind};
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_registry::usage::QueueCounts;
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    /// Returns the replicas for a queue that has not changed for ten minutes, at one call per pod.
    fn replicas_for_queue(queue: QueueCounts, per_function: Option<u32>) -> u32 {
        let mut spec = FunctionSpec::default();
        spec.concurrency.per_pod = Some(1);
        spec.concurrency.per_function = per_function;
        let registry = Registry::new("demo");
        registry.put(FunctionReport {
            id: FunctionId::new("demo", "f"),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(spec),
            problems: Arc::default(),
            image: None,
            replicas_requested: 8,
            autoscaler: None,
            workload: Default::default(),
            pods: Vec::new(),
        });
        let function = Arc::clone(registry.view().route("f").unwrap());
        function.live.publish_queue(queue);

        let mut tracker = DemandTracker::default();
        let mut replicas = 0;
        for second in 1..600 {
            let now = Tick(second * 1000);
            let usage = function.usage(now);
            replicas = tracker.recommend(&function, &usage, 1..=8, now).replicas;
        }
        replicas
    }

    #[test]
    fn accepted_and_deliverable_calls_need_replicas_and_others_do_not() {
        let held_back = QueueCounts {
            pending: 1003,
            ready: 500,
            waiting: 500,
            accepted: 3,
            ..QueueCounts::default()
        };
        assert_eq!(replicas_for_queue(held_back, None), 3);

        let backlog = QueueCounts {
            deliverable: 500,
            ..held_back
        };
        assert_eq!(replicas_for_queue(backlog, None), 8);
        assert_eq!(replicas_for_queue(backlog, Some(5)), 5);
    }

    /// Reports that the function has only this pod.
    fn observe(start_ups: &mut StartUps, number: u32, state: PodState, at: Tick) {
        let pod = Pod {
            name: format!("f-{number}").into(),
            url: None,
            direct_url: None,
            instance: Default::default(),
            state,
            message: None,
        };
        start_ups.record_pods(&[pod], at);
    }

    #[test]
    fn start_up_is_the_median_without_the_wait_for_a_node() {
        let mut start_ups = StartUps::default();
        observe(&mut start_ups, 0, PodState::Ready, Tick(500));
        assert_eq!(start_ups.usual(), None, "it was ready before");

        let unschedulable = PodState::Pending(Some("Unschedulable".to_owned()));
        observe(&mut start_ups, 1, unschedulable.clone(), Tick(1_000));
        observe(&mut start_ups, 1, unschedulable, Tick(60_000));
        observe(&mut start_ups, 1, PodState::Starting, Tick(60_100));
        observe(&mut start_ups, 1, PodState::Ready, Tick(63_000));
        assert_eq!(start_ups.usual(), Some(Duration::from_secs(3)));

        for (number, ready_at) in [(2, Tick(109_000)), (3, Tick(104_000))] {
            observe(&mut start_ups, number, PodState::Starting, Tick(100_000));
            observe(&mut start_ups, number, PodState::Ready, ready_at);
        }
        assert_eq!(start_ups.usual(), Some(Duration::from_secs(4)));

        let failed = PodState::Failed("Error".to_owned());
        observe(&mut start_ups, 4, PodState::Starting, Tick(200_000));
        observe(&mut start_ups, 4, failed, Tick(201_000));
        assert_eq!(start_ups.last.len(), 3);
        assert!(start_ups.starting.is_empty());
    }
}
