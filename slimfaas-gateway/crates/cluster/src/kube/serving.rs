//! Derives the serving port and the readiness probe of a pod from its containers. Pure.

use k8s_openapi::api::core::v1::{Container, HTTPGetAction, Probe as ProbeObject};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use slimfaas_model::problem::Problem;

/// The port of pods that declare none.
const PORT_ASSUMED: u16 = 8080;

/// The ports and the readiness probe of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Serving {
    /// The declared container ports in order, as indexed by `{pod_port_N}`. Never empty: see [`Serving::assumed`].
    pub(super) ports: Vec<u16>,
    /// Source of the fallback in `ports`, if no port was declared.
    pub(super) assumed: Option<Assumed>,
    pub(super) readiness: ReadinessCheck,
    /// The port of its probe, if no container declares it: used when nothing listens on the declared port.
    pub(super) undeclared: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Assumed {
    FromProbe,
    FromNothing,
}

/// The serving container's readiness probe, as far as the gateway can run it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReadinessCheck {
    /// GET of this path.
    Http { path: String, port: u16 },
    /// A TCP connection attempt; also used for pods without a probe.
    Tcp { port: u16 },
    /// A probe that only the kubelet can run (exec, gRPC, TLS, headers, a success threshold above 1).
    Opaque,
}

impl Serving {
    /// Reads the ports and probes of `containers`, or returns `None` if there are no containers.
    pub(super) fn of(containers: &[Container]) -> Option<Self> {
        let serving = container(containers)?;
        let mut ports: Vec<u16> = containers.iter().flat_map(declared_ports).collect();
        let probes = [&serving.readiness_probe, &serving.startup_probe, &serving.liveness_probe];
        let probed = probes.into_iter().flatten().find_map(|probe| probed_port(probe, serving));
        let mut assumed = None;
        if ports.is_empty() {
            assumed = Some(if probed.is_some() { Assumed::FromProbe } else { Assumed::FromNothing });
            ports.push(probed.unwrap_or(PORT_ASSUMED));
        }
        let undeclared = probed.filter(|port| !ports.contains(port));
        let readiness = match &serving.readiness_probe {
            Some(probe) => readiness(probe, serving),
            None => ReadinessCheck::Tcp { port: ports[0] },
        };
        Some(Self { ports, assumed, readiness, undeclared })
    }

    /// Returns the problem to report if no port is declared.
    pub(super) fn problem(&self) -> Option<Problem> {
        let source = match self.assumed? {
            Assumed::FromProbe => "the port of its probe",
            Assumed::FromNothing => "the default",
        };
        let message = format!("no container of the pod declares a port; used instead: {}, {source}", self.ports[0]);
        Some(Problem::new("containerPort", message))
    }
}

/// Returns the serving container: the first that declares a port, or else the first.
pub(super) fn container(containers: &[Container]) -> Option<&Container> {
    containers.iter().find(|container| declared_ports(container).next().is_some()).or_else(|| containers.first())
}

fn declared_ports(container: &Container) -> impl Iterator<Item = u16> + '_ {
    let ports = container.ports.iter().flatten();
    ports
        .filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"))
        .filter_map(|port| u16::try_from(port.container_port).ok())
}

fn readiness(probe: &ProbeObject, container: &Container) -> ReadinessCheck {
    // The gateway would trust the first success.
    if probe.success_threshold.is_some_and(|successes| successes > 1) {
        return ReadinessCheck::Opaque;
    }
    if let Some(get) = &probe.http_get {
        return http(get, container).unwrap_or(ReadinessCheck::Opaque);
    }
    let tcp = probe.tcp_socket.as_ref().filter(|tcp| tcp.host.is_none());
    tcp.and_then(|tcp| port_number(&tcp.port, container))
        .map_or(ReadinessCheck::Opaque, |port| ReadinessCheck::Tcp { port })
}

fn http(get: &HTTPGetAction, container: &Container) -> Option<ReadinessCheck> {
    let is_plain = get.scheme.as_deref().is_none_or(|scheme| scheme == "HTTP")
        && get.host.is_none()
        && get.http_headers.as_ref().is_none_or(Vec::is_empty);
    let port = port_number(&get.port, container).filter(|_| is_plain)?;
    let path = get.path.clone().filter(|path| !path.is_empty()).unwrap_or_else(|| "/".to_owned());
    let path = if path.starts_with('/') { path } else { format!("/{path}") };
    Some(ReadinessCheck::Http { path, port })
}

fn probed_port(probe: &ProbeObject, container: &Container) -> Option<u16> {
    let http = probe.http_get.as_ref().map(|get| &get.port);
    let port = http.or_else(|| probe.tcp_socket.as_ref().map(|tcp| &tcp.port))?;
    port_number(port, container)
}

/// A probe names a port by its number or by its name in the same container.
fn port_number(port: &IntOrString, container: &Container) -> Option<u16> {
    match port {
        IntOrString::Int(number) => u16::try_from(*number).ok().filter(|number| *number != 0),
        IntOrString::String(name) => {
            let mut ports = container.ports.iter().flatten();
            let named = ports.find(|port| port.name.as_deref() == Some(name));
            named.and_then(|port| u16::try_from(port.container_port).ok()).or_else(|| name.parse().ok())
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn serving(containers: Value) -> Serving {
        let containers: Vec<Container> = serde_json::from_value(containers).expect("containers");
        Serving::of(&containers).expect("a container")
    }

    #[test]
    fn the_first_declared_port_serves() {
        let all = serving(json!([
            {"name": "sidecar"},
            {"name": "main", "ports": [{"containerPort": 53, "protocol": "UDP"}, {"containerPort": 5000},
                {"containerPort": 9090, "protocol": "TCP"}]},
            {"name": "other", "ports": [{"containerPort": 1}]},
        ]));
        assert_eq!(all.ports, [5000, 9090, 1]);
        assert_eq!((all.assumed, all.undeclared), (None, None));
        assert_eq!(all.readiness, ReadinessCheck::Tcp { port: 5000 });
        assert_eq!(all.problem(), None);
    }

    #[test]
    fn only_plain_http_and_tcp_probes_run_in_the_gateway() {
        let check = |probe: Value, expected: ReadinessCheck| {
            let ports = json!([{"name": "web", "containerPort": 5000}]);
            let found = serving(json!([{"name": "main", "ports": ports, "readinessProbe": probe}]));
            assert_eq!(found.readiness, expected, "{probe}");
        };
        let http = |path: &str, port| ReadinessCheck::Http { path: path.to_owned(), port };
        check(json!({"httpGet": {"path": "/health", "port": 5000}}), http("/health", 5000));
        check(json!({"httpGet": {"path": "health", "port": "web", "scheme": "HTTP"}}), http("/health", 5000));
        check(json!({"httpGet": {"port": 81}}), http("/", 81));
        check(json!({"tcpSocket": {"port": "web"}}), ReadinessCheck::Tcp { port: 5000 });
        for opaque in [
            json!({"exec": {"command": ["true"]}}),
            json!({"grpc": {"port": 5000}}),
            json!({"httpGet": {"port": 5000, "scheme": "HTTPS"}}),
            json!({"httpGet": {"port": 5000, "httpHeaders": [{"name": "Host", "value": "x"}]}}),
            json!({"httpGet": {"port": 5000, "host": "10.0.0.1"}}),
            json!({"httpGet": {"port": "nowhere"}}),
            json!({"httpGet": {"port": 5000}, "successThreshold": 2}),
        ] {
            check(opaque, ReadinessCheck::Opaque);
        }
    }

    #[test]
    fn falls_back_to_the_probe_port() {
        let probed = serving(json!([{"name": "main", "livenessProbe": {"tcpSocket": {"port": 3306}}}]));
        assert_eq!((&probed.ports[..], probed.assumed), (&[3306][..], Some(Assumed::FromProbe)));
        assert_eq!(
            probed.problem().map(|problem| problem.to_string()).as_deref(),
            Some("containerPort: no container of the pod declares a port; used instead: 3306, the port of its probe"),
        );
        let silent = serving(json!([{"name": "main"}]));
        assert_eq!((&silent.ports[..], silent.assumed), (&[8080][..], Some(Assumed::FromNothing)));
    }

    #[test]
    fn a_probe_on_another_port_is_remembered() {
        let probe = json!({"httpGet": {"path": "/health", "port": 5000}});
        let seed = serving(json!([
            {"name": "main", "ports": [{"containerPort": 50004}], "readinessProbe": probe}
        ]));
        assert_eq!((&seed.ports[..], seed.undeclared), (&[50004][..], Some(5000)));
    }
}
