//! Readiness probes from the gateway. They detect within milliseconds that a pod is ready, before the kubelet does.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_table::probe::{Probe, StartPolicy, wait_ready};
use slimfaas_table::view::Address;

use super::Uid;
use super::pod::PodFacts;
use super::serving::{ReadinessCheck, Serving};

/// A starting pod that must pass a probe before it receives requests.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ProbeTarget {
    pub(super) uid: Uid,
    pub(super) instance: i32,
    pub(super) ip: IpAddr,
    pub(super) serving: Serving,
}

/// The probe result for one instance of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProbeResult {
    pub(super) instance: i32,
    pub(super) port: u16,
    /// The readiness probe succeeds, as far as the gateway can run it.
    pub(super) passed: bool,
}

impl ProbeResult {
    /// Reuses the kubelet's result if it has probed the serving port. A probe from the gateway would thaw a frozen pod.
    pub(super) fn of_kubelet(pod: &PodFacts) -> Option<Self> {
        let port = pod.serving.ports[0];
        let has_passed =
            pod.ready && matches!(pod.serving.readiness, ReadinessCheck::Http { port: probed, .. } if probed == port);
        has_passed.then_some(Self { instance: pod.instance, port, passed: true })
    }
}

/// Timeout of one probe, equal to the kubelet's default.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for the declared port to open after the probe of an undeclared port has succeeded.
const DECLARED_PORT_GRACE: Duration = Duration::from_secs(2);

/// Duration of one round of probes. Rounds repeat for as long as the pod exists.
const ROUND: Duration = Duration::from_secs(3600);

/// Probes a pod until it is ready, and reports each step to `found`. Drop the future when the pod ends.
pub(super) async fn probe_pod(pod: ProbeTarget, mut found: impl FnMut(ProbeResult)) {
    let port = serving_port(&pod).await;
    let mut result = ProbeResult { instance: pod.instance, port, passed: false };
    until_ready(pod.ip, port, &Probe::Tcp).await;
    match &pod.serving.readiness {
        ReadinessCheck::Opaque => found(result),
        ReadinessCheck::Tcp { port: probed } if *probed == port => {
            result.passed = true;
            found(result);
        }
        readiness => {
            found(result);
            let (probe, probed) = probe(readiness, &pod);
            until_ready(pod.ip, probed, &probe).await;
            result.passed = true;
            found(result);
        }
    }
}

/// The declared port, or the port of the probe if only that one is open.
async fn serving_port(pod: &ProbeTarget) -> u16 {
    let declared = pod.serving.ports[0];
    let Some(undeclared) = pod.serving.undeclared else { return declared };
    // The first open port wins; the declared one is checked first.
    tokio::select! {
        biased;
        () = until_ready(pod.ip, declared, &Probe::Tcp) => return declared,
        () = until_ready(pod.ip, undeclared, &Probe::Tcp) => {}
    }
    match tokio::time::timeout(DECLARED_PORT_GRACE, until_ready(pod.ip, declared, &Probe::Tcp)).await {
        Ok(()) => declared,
        Err(_elapsed) => undeclared,
    }
}

fn probe(readiness: &ReadinessCheck, pod: &ProbeTarget) -> (Probe, u16) {
    match readiness {
        // Over HTTP/1.1 whatever the function speaks, like the kubelet.
        ReadinessCheck::Http { path, port } => {
            (Probe::Http { path: path.clone(), protocol: UpstreamProtocol::Http1 }, *port)
        }
        ReadinessCheck::Tcp { port } => (Probe::Tcp, *port),
        ReadinessCheck::Opaque => (Probe::Tcp, pod.serving.ports[0]),
    }
}

async fn until_ready(ip: IpAddr, port: u16, probe: &Probe) {
    let address = Address::Socket(SocketAddr::new(ip, port));
    let policy = StartPolicy { startup_timeout: ROUND, answer_timeout: RESPONSE_TIMEOUT };
    while let Err(error) = wait_ready(&address, probe, policy).await {
        tracing::warn!(%address, %error, "pod is still not ready");
    }
}
