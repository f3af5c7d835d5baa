//! Detects within milliseconds that a pod is ready, before the kubelet's next probe does.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_table::probe::{Probe, StartPolicy, wait_ready};
use slimfaas_table::view::Address;

use super::index::ProbeTarget;
use super::pod::PodFacts;
use super::serving::ReadinessCheck;

/// The probe result for one instance of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadinessProbe {
    pub(super) instance: i32,
    pub(super) port: u16,
    /// The readiness probe succeeds, as far as the gateway can run it.
    pub(super) answers: bool,
}

impl ReadinessProbe {
    /// The kubelet has got a response from the port that requests go to. Another probe would thaw the pod if it is frozen.
    pub(super) fn of_kubelet(pod: &PodFacts) -> Option<Self> {
        let port = pod.serving.ports[0];
        let is_proven =
            pod.ready && matches!(pod.serving.readiness, ReadinessCheck::Http { port: probed, .. } if probed == port);
        is_proven.then_some(Self { instance: pod.instance, port, answers: true })
    }
}

/// For one probe; the kubelet's default is a second too.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a declared port may stay closed after the probe of an undeclared one has succeeded.
const DECLARED_PORT_GRACE: Duration = Duration::from_secs(2);

/// Pods are probed while they exist; this only bounds one round.
const ROUND: Duration = Duration::from_secs(3600);

/// Reports each step to `found`, and returns after the last one. Drop the future when the pod ends.
pub(super) async fn prove(pod: ProbeTarget, mut found: impl FnMut(ReadinessProbe)) {
    let port = serving_port(&pod).await;
    let mut proof = ReadinessProbe { instance: pod.instance, port, answers: false };
    until_ready(pod.ip, port, &Probe::Tcp).await;
    match &pod.serving.readiness {
        ReadinessCheck::Opaque => found(proof),
        ReadinessCheck::Tcp { port: probed } if *probed == port => {
            proof.answers = true;
            found(proof);
        }
        readiness => {
            found(proof);
            let (probe, probed) = probe(readiness, &pod);
            until_ready(pod.ip, probed, &probe).await;
            proof.answers = true;
            found(proof);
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
    let policy = StartPolicy { startup_timeout: ROUND, answer_timeout: ANSWER_TIMEOUT };
    while let Err(error) = wait_ready(&address, probe, policy).await {
        tracing::warn!(%address, %error, "pod is still not ready");
    }
}
