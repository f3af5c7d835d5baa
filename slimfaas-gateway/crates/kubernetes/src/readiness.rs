//! Readiness probes from the gateway. They detect within milliseconds that a pod is ready, before
//! the kubelet does.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use slimfaas_orchestrator::probe::{HealthPolicy, Probe, StartPolicy, wait_ready, watch_health};
use slimfaas_platform::clock;
use slimfaas_registry::view::Address;

use crate::Uid;
use crate::pod::PodFacts;
use crate::serving::ReadinessCheck;

/// A starting pod that must pass a probe before it receives requests.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ProbeTarget {
    pub(crate) uid: Uid,
    pub(crate) instance: i32,
    pub(crate) ip: IpAddr,
    pub(crate) port: u16,
    /// The probes that must succeed, in order; `None` if the kubelet decides.
    pub(crate) checks: Option<Vec<ReadinessCheck>>,
}

/// The probe result for one instance of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProbeResult {
    pub(crate) instance: i32,
    pub(crate) port: u16,
    /// The startup and readiness probes succeed.
    pub(crate) passed: bool,
}

impl ProbeResult {
    /// Reuses the kubelet's result if it has probed the serving port. A probe from the gateway
    /// would thaw a frozen pod.
    pub(crate) fn of_kubelet(pod: &PodFacts, port: u16) -> Option<Self> {
        let has_passed = pod.ready && pod.serving.answers_on == Some(port);
        has_passed.then_some(Self {
            instance: pod.instance,
            port,
            passed: true,
        })
    }
}

/// Timeout of one probe, equal to the kubelet's default.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Duration of one round of probes. Rounds repeat for as long as the pod exists.
const ROUND: Duration = Duration::from_secs(3600);

/// Timing of the checks of a pod that serves but is not ready yet, equal to the kubelet's defaults.
const HEALTH: HealthPolicy = HealthPolicy {
    period: Duration::from_secs(10),
    timeout: RESPONSE_TIMEOUT,
};

/// Probes a running pod and reports each step to `found`. Drop the future when the kubelet takes
/// over or the pod ends.
pub(crate) async fn probe_pod(pod: ProbeTarget, mut found: impl FnMut(ProbeResult)) {
    // The container started before this instant, so initial delays are never cut short.
    let began = clock::now();
    let port = pod.port;
    until_ready(pod.ip, port, &Probe::Tcp).await;
    let mut report = |passed| {
        found(ProbeResult {
            instance: pod.instance,
            port,
            passed,
        })
    };
    report(false);
    let Some(checks) = &pod.checks else { return };
    let mut last = (port, Probe::Tcp);
    for check in checks {
        if let Some(delay) = check.initial_delay.checked_sub(began.elapsed()) {
            tokio::time::sleep(delay).await;
        }
        last = (
            check.port,
            check.path.clone().map_or(Probe::Tcp, Probe::HttpSuccess),
        );
        until_ready(pod.ip, last.0, &last.1).await;
    }
    report(true);
    // If the probe fails again before the kubelet has seen it succeed, the pod's status does not
    // change.
    let address = Address::Socket(SocketAddr::new(pod.ip, last.0));
    match watch_health(&address, &last.1, HEALTH, report).await {}
}

async fn until_ready(ip: IpAddr, port: u16, probe: &Probe) {
    let address = Address::Socket(SocketAddr::new(ip, port));
    let policy = StartPolicy {
        startup_timeout: ROUND,
        answer_timeout: RESPONSE_TIMEOUT,
    };
    while let Err(error) = wait_ready(&address, probe, policy).await {
        tracing::warn!(%address, %error, "pod is still not ready");
    }
}
