//! Finds the container that runs a pod's application, and those of its probes that the gateway can
//! run. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, HTTPGetAction, PodSpec, Probe as ProbeObject};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// Words in the names of containers that do not run the application.
const SIDECAR_WORDS: [&str; 5] = ["exporter", "metrics", "reloader", "istio", "linkerd"];

/// The startup and readiness probes of the serving container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Serving {
    /// The probes that must succeed, in order; `None` if only the kubelet can decide.
    pub checks: Option<Vec<ReadinessCheck>>,
    /// The port of the HTTP readiness probe, on which a ready pod is known to listen.
    pub answers_on: Option<u16>,
    /// Without a readiness probe, Kubernetes calls the pod ready before it listens.
    pub has_readiness_probe: bool,
    /// The kubelet keeps connecting to some container of the pod, which thaws a frozen one.
    pub has_recurring_probe: bool,
}

/// A probe that the gateway can run in the same way as the kubelet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadinessCheck {
    /// The port that is probed.
    pub port: u16,
    /// Path of the GET request; `None` for a TCP probe.
    pub path: Option<String>,
    /// The probe's `initialDelaySeconds`.
    pub initial_delay: Duration,
}

impl Serving {
    /// Reads the probes of `container`, which is part of `spec`.
    pub fn of(spec: &PodSpec, container: &Container) -> Self {
        let mut checks: Option<Vec<_>> = if spec.host_network == Some(true) {
            // On the node's network, another process may answer the probes.
            None
        } else {
            let probes = container
                .startup_probe
                .iter()
                .chain(&container.readiness_probe);
            probes
                .map(|probe| readiness_check(probe, container))
                .collect()
        };
        // Most pods have one check, and a vector starts with room for four.
        if let Some(checks) = &mut checks {
            checks.shrink_to_fit();
        }

        let readiness_probe = container.readiness_probe.as_ref();
        let http_probe = readiness_probe.filter(|probe| probe.http_get.is_some());

        Self {
            checks,
            has_readiness_probe: readiness_probe.is_some(),
            has_recurring_probe: running_containers(spec).any(has_recurring_probe),
            answers_on: http_probe.and_then(|probe| probed_port(probe, container)),
        }
    }

    /// Lets only the kubelet decide if one of the checks merely opens a connection.
    pub(crate) fn leave_tcp_probes_to_kubelet(&mut self) {
        if self
            .checks
            .iter()
            .flatten()
            .any(|check| check.path.is_none())
        {
            self.checks = None;
        }
    }
}

/// Returns the serving container: the first main container that declares a port, or else the first.
/// Readiness does not depend on this guess, since the kubelet must report all other containers as
/// ready.
pub(crate) fn container<'a>(
    spec: &'a PodSpec,
    annotations: &BTreeMap<String, String>,
) -> Option<&'a Container> {
    main_containers(spec, annotations)
        .into_iter()
        .min_by_key(|container| container.ports.as_ref().is_none_or(Vec::is_empty))
}

/// Returns the containers that may run the application: the default container, else those not named
/// like a sidecar.
pub(crate) fn main_containers<'a>(
    spec: &'a PodSpec,
    annotations: &BTreeMap<String, String>,
) -> Vec<&'a Container> {
    let default_name = annotations.get("kubectl.kubernetes.io/default-container");
    let default = spec
        .containers
        .iter()
        .find(|container| Some(&container.name) == default_name);
    if let Some(default) = default {
        return vec![default];
    }

    let (sidecars, others): (Vec<_>, Vec<_>) = spec
        .containers
        .iter()
        .partition(|container| is_named_like_sidecar(container));
    if others.is_empty() { sidecars } else { others }
}

fn is_named_like_sidecar(container: &Container) -> bool {
    container
        .name
        .split('-')
        .any(|word| SIDECAR_WORDS.contains(&word))
}

/// Returns the containers that run for the pod's lifetime, including native sidecars (KEP-753).
pub(crate) fn running_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let init = spec.init_containers.iter().flatten();
    spec.containers
        .iter()
        .chain(init.filter(|container| container.restart_policy.as_deref() == Some("Always")))
}

/// Returns whether a container has a readiness or liveness probe that connects to it.
fn has_recurring_probe(container: &Container) -> bool {
    let probes = [&container.readiness_probe, &container.liveness_probe];
    probes
        .into_iter()
        .flatten()
        .any(|probe| probe.exec.is_none())
}

/// Returns the longest time that a startup probe of the pod allows before the kubelet restarts its
/// container.
pub(crate) fn startup_limit(spec: &PodSpec) -> Option<Duration> {
    let probes = running_containers(spec).filter_map(|container| container.startup_probe.as_ref());
    probes.map(time_until_failure).max()
}

fn time_until_failure(probe: &ProbeObject) -> Duration {
    // These are the API server's defaults.
    let delay = i64::from(probe.initial_delay_seconds.unwrap_or(0));
    let period = i64::from(probe.period_seconds.unwrap_or(10));
    let failures = i64::from(probe.failure_threshold.unwrap_or(3));

    Duration::from_secs(u64::try_from(delay + period * failures).unwrap_or(0))
}

/// Returns the ports of a container's probes, starting with the readiness probe.
pub(crate) fn probed_ports(container: &Container) -> impl Iterator<Item = u16> {
    let probes = [
        &container.readiness_probe,
        &container.startup_probe,
        &container.liveness_probe,
    ];
    probes
        .into_iter()
        .flatten()
        .filter_map(move |probe| probed_port(probe, container))
}

/// Converts a port number of the Kubernetes API, or returns `None` if it is not from 1 to 65535.
pub(crate) fn valid_port(number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|number| *number != 0)
}

/// Interprets the `protocol` of a port, whose default is TCP.
pub(crate) fn is_tcp(protocol: Option<&str>) -> bool {
    matches!(protocol, None | Some("TCP"))
}

/// Converts a TCP or plain HTTP probe whose first success counts.
fn readiness_check(probe: &ProbeObject, container: &Container) -> Option<ReadinessCheck> {
    let get = probe.http_get.as_ref();
    let is_supported = get.is_some_and(is_plain_http) || probe.tcp_socket.is_some();
    if !is_supported || probe.success_threshold > Some(1) {
        return None;
    }

    let path = get.map(|get| get.path.as_deref().unwrap_or_default());
    let delay_secs = u64::try_from(probe.initial_delay_seconds.unwrap_or(0)).ok()?;
    Some(ReadinessCheck {
        port: probed_port(probe, container)?,
        path: path.map(|path| format!("/{}", path.strip_prefix('/').unwrap_or(path))),
        initial_delay: Duration::from_secs(delay_secs),
    })
}

fn is_plain_http(get: &HTTPGetAction) -> bool {
    get.scheme.as_deref() != Some("HTTPS") && get.http_headers.as_ref().is_none_or(Vec::is_empty)
}

/// Returns the port of a probe that connects to the pod's address. Names refer to ports of the same
/// container.
fn probed_port(probe: &ProbeObject, container: &Container) -> Option<u16> {
    let (host, port) = match (&probe.http_get, &probe.tcp_socket) {
        (Some(get), _) => (&get.host, &get.port),
        (_, Some(tcp)) => (&tcp.host, &tcp.port),
        _ => return valid_port(probe.grpc.as_ref()?.port),
    };
    if host.is_some() {
        return None;
    }

    match port {
        IntOrString::Int(number) => valid_port(*number),
        IntOrString::String(name) => {
            let named = container
                .ports
                .iter()
                .flatten()
                .find(|port| port.name.as_ref() == Some(name))?;
            valid_port(named.container_port)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::decoded;

    fn checks(
        startup: &Value,
        readiness: &Value,
        host_network: bool,
    ) -> Option<Vec<ReadinessCheck>> {
        let spec = json!({"hostNetwork": host_network, "containers": [{
            "name": "main", "ports": [{"name": "web", "containerPort": 5000}],
            "startupProbe": startup, "readinessProbe": readiness,
        }]});
        let spec: PodSpec = decoded(&spec);
        Serving::of(&spec, &spec.containers[0]).checks
    }

    #[test]
    fn readiness_and_liveness_probes_of_any_container_recur() {
        let tcp = json!({"tcpSocket": {"port": 80}});
        let exec = json!({"exec": {"command": ["true"]}});

        for (kind, probe, expected) in [
            ("readinessProbe", &tcp, true),
            ("livenessProbe", &tcp, true),
            ("livenessProbe", &exec, false),
            ("startupProbe", &tcp, false),
        ] {
            let spec = json!({"containers": [{"name": "main"}, {"name": "proxy", kind: probe}]});
            let spec: PodSpec = decoded(&spec);

            let serving = Serving::of(&spec, &spec.containers[0]);

            assert_eq!(serving.has_recurring_probe, expected, "{kind}");
        }
    }

    #[test]
    fn startup_probe_precedes_readiness_probe() {
        let startup = json!({"httpGet": {"path": "started", "port": "web", "scheme": "HTTP"}});
        let readiness =
            json!({"tcpSocket": {"port": 81}, "initialDelaySeconds": 15, "successThreshold": 1});
        let expected = vec![
            ReadinessCheck {
                port: 5000,
                path: Some("/started".to_owned()),
                initial_delay: Duration::ZERO,
            },
            ReadinessCheck {
                port: 81,
                path: None,
                initial_delay: Duration::from_secs(15),
            },
        ];

        assert_eq!(checks(&startup, &readiness, false), Some(expected));
        assert_eq!(checks(&Value::Null, &Value::Null, false), Some(Vec::new()));
    }

    #[test]
    fn only_plain_http_and_tcp_probes_run_in_the_gateway() {
        let plain = json!({"httpGet": {"port": 5000}});
        assert_eq!(checks(&plain, &plain, true), None);

        for opaque in [
            json!({"exec": {"command": ["true"]}}),
            json!({"grpc": {"port": 5000}}),
            json!({"httpGet": {"port": 5000, "scheme": "HTTPS"}}),
            json!({"httpGet": {"port": 5000, "httpHeaders": [{"name": "Host", "value": "x"}]}}),
            json!({"httpGet": {"port": 5000, "host": "10.0.0.1"}}),
            json!({"tcpSocket": {"port": 5000, "host": "10.0.0.1"}}),
            json!({"httpGet": {"port": "nowhere"}}),
            json!({"httpGet": {"port": 5000}, "successThreshold": 2}),
        ] {
            assert_eq!(checks(&opaque, &plain, false), None, "{opaque}");
            assert_eq!(checks(&plain, &opaque, false), None, "{opaque}");
        }
    }
}
