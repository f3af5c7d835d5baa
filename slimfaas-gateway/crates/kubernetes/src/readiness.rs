//! Readiness probes from the gateway. They detect within milliseconds that a pod is ready, before
//! the kubelet does.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::pod_spec::serving::ReadinessCheck;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::probe::{
    HealthPolicy, Probe, StartPolicy, wait_ready_paced, watch_health,
};
use slimfaas_platform::clock;
use slimfaas_platform::metrics::InProgress;
use slimfaas_registry::view::Address;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

/// Timeout of one probe, equal to the kubelet's default.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum average interval between the probes of all starting pods of one namespace.
const PROBE_SPACING: Duration = Duration::from_micros(500);

/// Duration of one round of probes. Rounds repeat for as long as the pod exists.
const ROUND: Duration = Duration::from_secs(3600);

/// Timing of the checks of a pod that serves but is not ready yet, equal to the kubelet's defaults.
const HEALTH: HealthPolicy = HealthPolicy {
    period: Duration::from_secs(10),
    timeout: RESPONSE_TIMEOUT,
};

/// A starting pod that must pass a probe before it receives requests.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ProbeTarget {
    pub(crate) uid: Uid,
    pub(crate) total_restarts: i32,
    pub(crate) ip: IpAddr,
    pub(crate) port: u16,
    /// The probes that must succeed, in order; `None` if the kubelet decides.
    pub(crate) checks: Option<Vec<ReadinessCheck>>,
}

/// The treatment of `initialDelaySeconds`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InitialDelay {
    Observe,
    Skip,
}

/// The probe result for one instance of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProbeResult {
    pub(crate) total_restarts: i32,
    pub(crate) port: u16,
    pub(crate) state: ProbeState,
}

/// The state of a pod whose port has accepted a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeState {
    /// The next probe waits for its `initialDelaySeconds`.
    Delayed,
    /// The startup and readiness probes have not passed yet, or no longer pass.
    Unready,
    /// The startup and readiness probes succeed.
    Ready,
}

impl ProbeResult {
    /// Reuses the kubelet's result if it has probed the serving port. A probe from the gateway
    /// would thaw a frozen pod.
    pub(crate) fn of_kubelet(pod: &PodFacts, port: u16) -> Option<Self> {
        let has_passed = pod.ready && pod.serving.answers_on == Some(port);
        has_passed.then_some(Self {
            total_restarts: pod.total_restarts,
            port,
            state: ProbeState::Ready,
        })
    }
}

type ResultSender = mpsc::UnboundedSender<(Uid, ProbeResult)>;

/// The tasks that probe the starting pods of all functions.
pub(crate) struct RunningProbes {
    tasks: JoinSet<()>,
    by_function: BTreeMap<FunctionId, BTreeMap<Uid, RunningProbe>>,
    /// The number of pods that are being polled, by namespace.
    polled_pods: BTreeMap<Arc<str>, Arc<AtomicI64>>,
    results: ResultSender,
}

struct RunningProbe {
    target: ProbeTarget,
    task: AbortHandle,
}

impl RunningProbes {
    pub(crate) fn new(results: ResultSender) -> Self {
        Self {
            tasks: JoinSet::new(),
            by_function: BTreeMap::new(),
            polled_pods: BTreeMap::new(),
            results,
        }
    }

    /// Starts the probes of `wanted` and cancels the function's other probes. `delay` applies only
    /// to new probes, so that a pod that already serves is not delayed again.
    pub(crate) fn reconcile(
        &mut self,
        function: &FunctionId,
        wanted: Vec<ProbeTarget>,
        delay: InitialDelay,
    ) {
        let mut former = self.by_function.remove(function).unwrap_or_default();

        for target in wanted {
            let probe = match former.remove(&target.uid) {
                Some(running) if running.target == target => running,
                Some(outdated) => {
                    outdated.task.abort();
                    self.start(function, target, delay)
                }
                None => self.start(function, target, delay),
            };
            let probes = self.by_function.entry(function.clone()).or_default();
            probes.insert(Uid::clone(&probe.target.uid), probe);
        }

        for unwanted in former.values() {
            unwanted.task.abort();
        }
    }

    fn start(
        &mut self,
        function: &FunctionId,
        target: ProbeTarget,
        delay: InitialDelay,
    ) -> RunningProbe {
        self.polled_pods
            .retain(|_, count| Arc::strong_count(count) > 1);
        let polled_pods = self
            .polled_pods
            .entry(Arc::clone(&function.namespace))
            .or_default();

        let probing = probe_pod(
            target.clone(),
            delay,
            Arc::clone(polled_pods),
            self.results.clone(),
        );
        let task = self.tasks.spawn(probing);
        RunningProbe { target, task }
    }

    /// Frees the next task that ends, or returns `None` if there is no task.
    pub(crate) async fn reap(&mut self) -> Option<()> {
        self.tasks.join_next().await.map(drop)
    }

    pub(crate) async fn shutdown(&mut self) {
        self.tasks.shutdown().await;
    }
}

/// Probes a running pod and reports each step. Drop the future when the kubelet takes over or the
/// pod ends.
async fn probe_pod(
    pod: ProbeTarget,
    delay: InitialDelay,
    polled_pods: Arc<AtomicI64>,
    results: ResultSender,
) {
    // The container started before this instant, so initial delays are never cut short.
    let probing_since = clock::now();

    // The first report says that the port is open, although the pod's checks have not passed yet.
    until_ready(&pod.address(pod.port), &Probe::Tcp, &polled_pods).await;
    let listening = ProbeResult {
        total_restarts: pod.total_restarts,
        port: pod.port,
        state: ProbeState::Unready,
    };
    pod.report(&results, listening);

    // If the gateway cannot run the pod's checks, only the kubelet can report it as ready.
    let Some(checks) = &pod.checks else { return };
    for check in checks {
        let remaining_delay = check.initial_delay.saturating_sub(probing_since.elapsed());
        if delay == InitialDelay::Observe && !remaining_delay.is_zero() {
            let state = ProbeState::Delayed;
            pod.report(&results, ProbeResult { state, ..listening });
            tokio::time::sleep(remaining_delay).await;
            pod.report(&results, listening);
        }
        let (address, probe) = pod.probe_for(check);
        until_ready(&address, &probe, &polled_pods).await;
    }
    let ready = ProbeResult {
        state: ProbeState::Ready,
        ..listening
    };
    pod.report(&results, ready);

    monitor_ready_pod(&pod, checks.last(), ready, &results).await;
}

/// Repeats a ready pod's last check forever, and reports its health. If the check fails before the
/// kubelet has seen it succeed, the pod's status does not change, so no watch would show it.
async fn monitor_ready_pod(
    pod: &ProbeTarget,
    last_check: Option<&ReadinessCheck>,
    ready: ProbeResult,
    results: &ResultSender,
) {
    let (address, probe) = match last_check {
        Some(check) => pod.probe_for(check),
        None => (pod.address(pod.port), Probe::Tcp),
    };

    let health = watch_health(&address, &probe, HEALTH, |passed| {
        let state = if passed {
            ProbeState::Ready
        } else {
            ProbeState::Unready
        };
        pod.report(results, ProbeResult { state, ..ready });
    });
    health.await
}

impl ProbeTarget {
    fn probe_for(&self, check: &ReadinessCheck) -> (Address, Probe) {
        let probe = check.path.clone().map_or(Probe::Tcp, Probe::HttpSuccess);
        (self.address(check.port), probe)
    }

    fn address(&self, port: u16) -> Address {
        Address::Socket(SocketAddr::new(self.ip, port))
    }

    fn report(&self, results: &ResultSender, result: ProbeResult) {
        // An error means that the worker has ended.
        let _ = results.send((Uid::clone(&self.uid), result));
    }
}

async fn until_ready(address: &Address, probe: &Probe, polled_pods: &AtomicI64) {
    let _polling = InProgress::count(polled_pods);
    let interval_min =
        || PROBE_SPACING * u32::try_from(polled_pods.load(Ordering::Relaxed)).unwrap_or(1);

    let policy = StartPolicy {
        startup_timeout: ROUND,
        response_timeout: RESPONSE_TIMEOUT,
    };
    while let Err(error) = wait_ready_paced(address, probe, policy, interval_min).await {
        tracing::warn!(%address, %error, "pod is still not ready");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_initial_delay_holds_unless_it_is_skipped() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let target = ProbeTarget {
            uid: "a".into(),
            total_restarts: 0,
            ip: address.ip(),
            port: address.port(),
            checks: Some(vec![ReadinessCheck {
                port: address.port(),
                path: None,
                initial_delay: ROUND,
            }]),
        };

        for (delay, outcome) in [
            (InitialDelay::Observe, ProbeState::Delayed),
            (InitialDelay::Skip, ProbeState::Ready),
        ] {
            let (sender, mut results) = mpsc::unbounded_channel();
            let mut probes = RunningProbes::new(sender);
            let id = FunctionId::new("shop", "web");
            probes.reconcile(&id, vec![target.clone()], delay);
            probes.reconcile(&id, vec![target.clone()], InitialDelay::Observe);

            for expected in [ProbeState::Unready, outcome] {
                let (_, result) = results.recv().await.unwrap();
                assert_eq!(result.state, expected);
            }
        }
    }
}
