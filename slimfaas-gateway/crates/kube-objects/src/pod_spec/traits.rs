//! Reads what the plan needs to know about a pod or a pod template. The gateway, the node agent and
//! `slimfaas check` share this reading. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, PodSpec, Probe};
use slimfaas_config::annotations::{APP_PROTOCOL, PORT};
use slimfaas_model::plan::{ContainerPort, PodPorts, PodTraits};

use super::{data, resource_requests, serving};

/// Annotation with the port that Prometheus scrapes.
pub const PROMETHEUS_PORT: &str = "prometheus.io/port";

/// Characters that are kept of `SlimFaas/Port`. Each pod has a copy, and no port has a longer name.
const ANNOTATED_PORT_MAX: usize = 64;

/// Parts of a command that show a connection to its own pod.
const LOOPBACK_SIGNS: [&str; 5] = [
    "localhost",
    "127.0.0.1",
    "[::1]",
    "0.0.0.0",
    "grpc_health_probe",
];

/// The agents' default quiet period, in seconds. A rarer probe leaves time to freeze the pod.
const QUIET_SECONDS: i32 = 90;

/// Reads the traits of a pod or a pod template with these annotations.
pub fn read(spec: &PodSpec, annotations: &BTreeMap<String, String>) -> PodTraits {
    let priority_class = spec.priority_class_name.as_deref().unwrap_or_default();

    PodTraits {
        ports: read_ports(spec, annotations),
        uses_host_network: spec.host_network == Some(true),
        has_host_port: serving::running_containers(spec).any(has_host_port),
        has_system_priority: priority_class.starts_with("system-"),
        uses_devices: spec.containers.iter().any(uses_devices),
        loopback_probe: serving::running_containers(spec).find_map(loopback_probe),
        resize: resource_requests::resize_traits(spec),
        data: data::read(spec),
        has_claim: !data::claims(spec).is_empty(),
        grace_period: spec
            .termination_grace_period_seconds
            .map(|seconds| Duration::from_secs(seconds.unsigned_abs())),
    }
}

fn has_host_port(container: &Container) -> bool {
    let mut ports = container.ports.iter().flatten();
    ports.any(|port| port.host_port.is_some_and(|number| number != 0))
}

/// Reads the declared and probed TCP ports of all containers and native sidecars.
pub fn read_ports(spec: &PodSpec, annotations: &BTreeMap<String, String>) -> PodPorts {
    let annotated = annotations.get(PORT).map(|text| text.trim());
    let scraped = annotations.get(PROMETHEUS_PORT).map(|text| text.trim());
    let protocol = annotations.get(APP_PROTOCOL).map_or("", |text| text.trim());

    PodPorts {
        all: container_ports(spec, annotations),
        annotated: annotated.map(|text| text.chars().take(ANNOTATED_PORT_MAX).collect()),
        scraped: scraped.and_then(|text| text.parse().ok()),
        wants_h2c: protocol.to_ascii_lowercase().ends_with("h2c"),
    }
}

/// Lists the ports that a pod's running containers declare, and for each container the first
/// undeclared port that it probes.
fn container_ports(spec: &PodSpec, annotations: &BTreeMap<String, String>) -> Vec<ContainerPort> {
    let main_containers = serving::main_containers(spec, annotations);
    let mut ports = Vec::new();

    for container in serving::running_containers(spec) {
        let in_main_container = main_containers
            .iter()
            .any(|main| main.name == container.name);
        let probed_ports: Vec<u16> = serving::probed_ports(container).collect();

        for (number, name) in declared_ports(container) {
            ports.push(ContainerPort {
                number,
                name: name.map(str::to_owned),
                in_main_container,
                is_declared: true,
                is_probed: probed_ports.contains(&number),
            });
        }

        // Declaring ports is optional, so a probe may be the only sign of one.
        let first_undeclared = probed_ports
            .iter()
            .find(|number| !is_declared(spec, **number));
        if let Some(&number) = first_undeclared {
            ports.push(ContainerPort {
                number,
                name: None,
                in_main_container,
                is_declared: false,
                is_probed: true,
            });
        }
    }

    // Most pods have one port, and a vector starts with room for four.
    ports.shrink_to_fit();
    ports
}

fn is_declared(spec: &PodSpec, number: u16) -> bool {
    serving::running_containers(spec)
        .flat_map(declared_ports)
        .any(|(declared, _)| declared == number)
}

/// Returns the numbers and names of a container's TCP ports.
fn declared_ports(container: &Container) -> impl Iterator<Item = (u16, Option<&str>)> {
    let ports = container.ports.iter().flatten();
    ports
        .filter(|port| serving::is_tcp(port.protocol.as_deref()))
        .filter_map(|port| {
            let number = serving::valid_port(port.container_port)?;
            Some((number, port.name.as_deref()))
        })
}

/// Names a container's recurring probe whose command connects to the pod.
fn loopback_probe(container: &Container) -> Option<String> {
    let probes = [
        ("livenessProbe", &container.liveness_probe),
        ("readinessProbe", &container.readiness_probe),
    ];

    let (field, _) = probes
        .into_iter()
        .find(|(_, probe)| probe.as_ref().is_some_and(calls_own_pod_often))?;
    Some(format!("{field} of container {}", container.name))
}

fn calls_own_pod_often(probe: &Probe) -> bool {
    if probe.period_seconds > Some(QUIET_SECONDS) {
        return false;
    }

    let command = probe.exec.as_ref().and_then(|exec| exec.command.as_ref());
    let mut words = command.into_iter().flatten();
    words.any(|word| LOOPBACK_SIGNS.iter().any(|sign| word.contains(sign)))
}

/// Extended resources have names with a slash, such as `nvidia.com/gpu`.
fn uses_devices(container: &Container) -> bool {
    let limits = container
        .resources
        .as_ref()
        .and_then(|resources| resources.limits.as_ref());
    limits.is_some_and(|limits| limits.keys().any(|name| name.contains('/')))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_model::plan::{PortChoice, ServiceTraits};

    use self::Expected::{Ambiguous, Certain};
    use super::*;
    use crate::fixtures::decoded;
    use crate::services::ServiceFacts;

    #[derive(Debug, PartialEq)]
    enum Expected {
        Certain(u16),
        Ambiguous(u16),
    }

    /// Returns a container with named or unnamed (`""`) ports, and a probe of `probed`.
    fn container(name: &str, ports: &[(&str, u16)], probed: Option<u16>) -> Value {
        let ports: Vec<Value> = ports
            .iter()
            .map(|(name, port)| json!({"name": name, "containerPort": port}))
            .collect();
        let probe = probed.map(|port| json!({"httpGet": {"port": port}}));
        json!({"name": name, "ports": ports, "readinessProbe": probe})
    }

    /// Returns a Service, which is headless if its name ends with `-hl`.
    fn service((name, ports): &(&str, Value)) -> ServiceTraits {
        let cluster_ip = name.ends_with("-hl").then_some("None");
        let object = json!({
            "metadata": {"uid": name, "namespace": "demo", "name": name},
            "spec": {"selector": {"a": "b"}, "ports": ports, "clusterIP": cluster_ip},
        });
        let facts = ServiceFacts::of(decoded(&object));
        facts.unwrap().traits
    }

    fn choose(containers: &[&Value], annotations: Value, services: &[(&str, Value)]) -> PortChoice {
        let spec: PodSpec = decoded(&json!({"containers": containers}));
        let annotations: BTreeMap<String, String> = decoded(&annotations);
        let services: Vec<_> = services.iter().map(service).collect();

        read_ports(&spec, &annotations).choose("shop", &services, None)
    }

    #[track_caller]
    fn check(choice: PortChoice, expected: Expected) {
        let found = match choice.ambiguity {
            None => Certain(choice.number),
            Some(_) => Ambiguous(choice.number),
        };
        assert_eq!(found, expected, "{choice:?}");
    }

    #[test]
    fn ranks_the_ports_of_a_container() {
        let of = |ports: &[(&str, u16)], probed| {
            choose(
                &[&container("app", ports, probed)],
                json!({"prometheus.io/port": "9102"}),
                &[],
            )
        };

        check(of(&[("mysql", 3306)], None), Certain(3306));
        check(
            of(&[("http-metrics", 9090), ("", 7000)], Some(9090)),
            Certain(7000),
        );
        check(
            of(&[("https", 8443), ("", 7000), ("web", 7001)], None),
            Ambiguous(7001),
        );
        check(of(&[("", 9102), ("", 7000)], None), Certain(7000));
        check(of(&[("", 9102)], None), Certain(9102));
        check(of(&[("", 7000), ("", 7001)], Some(7001)), Ambiguous(7000));
        check(of(&[("", 9090), ("", 8080)], Some(8080)), Ambiguous(8080));
        check(of(&[("metrics", 9090)], Some(3000)), Ambiguous(3000));
        check(of(&[("metrics", 9090)], None), Ambiguous(9090));
        check(
            of(&[("grpc", 9095), ("http-metrics", 3100)], None),
            Ambiguous(9095),
        );
        check(of(&[], None), Ambiguous(8080));
        check(
            PodPorts::default().choose("shop", &[], Some(5000)),
            Certain(5000),
        );
        check(of(&[("", 8080)], Some(8081)), Certain(8080));
        check(of(&[("", 50004)], Some(8080)), Ambiguous(8080));
        check(of(&[("", 50004)], Some(8081)), Certain(50004));
        check(of(&[("http", 50004)], Some(8080)), Certain(50004));
        check(of(&[("", 3000)], Some(8080)), Certain(3000));
        check(of(&[("", 9000)], Some(8080)), Certain(9000));
    }

    #[test]
    fn prefers_the_main_container() {
        let app = container("app", &[("", 7000)], None);
        let [exporter, cache] =
            ["sql-exporter", "cache"].map(|name| container(name, &[("http", 9000)], None));

        check(choose(&[&exporter, &app], json!({}), &[]), Ambiguous(7000));
        check(
            choose(
                &[&cache, &app],
                json!({"kubectl.kubernetes.io/default-container": "app"}),
                &[],
            ),
            Ambiguous(7000),
        );
        check(
            choose(&[&exporter, &container("app", &[], None)], json!({}), &[]),
            Ambiguous(9000),
        );
    }

    #[test]
    fn prefers_the_main_port_of_the_main_service() {
        let app = container(
            "app",
            &[("http", 8080), ("proxy", 4180), ("metrics", 9090)],
            None,
        );
        let of = |services: &[(&str, Value)]| choose(&[&app], json!({}), services);
        let to = |target: &str| json!([{"port": 80, "targetPort": target}]);

        check(of(&[("any", to("proxy"))]), Certain(4180));
        check(
            of(&[("canary", to("http")), ("shop", to("proxy"))]),
            Certain(4180),
        );
        check(
            of(&[("shop-hl", to("http")), ("front", to("proxy"))]),
            Certain(4180),
        );
        check(
            of(&[
                ("shop-metrics", to("proxy")),
                ("shop", to("metrics")),
                ("old", to("gone")),
            ]),
            Ambiguous(8080),
        );
        check(of(&[]), Ambiguous(8080));
        check(of(&[("admin-portal", to("proxy"))]), Certain(4180));
        check(of(&[("shop-admin", to("proxy"))]), Ambiguous(4180));
        check(
            of(&[
                ("shop-admin", to("http")),
                ("front", json!([{"name": "http", "port": 4180}])),
            ]),
            Certain(4180),
        );
        check(
            of(&[
                ("shop-hl", to("http")),
                ("shop", json!([{"name": "http-admin", "port": 4180}])),
            ]),
            Ambiguous(4180),
        );
        check(
            of(&[(
                "shop",
                json!([{"port": 80, "protocol": "UDP"}, {"port": 4180}]),
            )]),
            Certain(4180),
        );
        check(of(&[("shop", json!([{"port": 3000}]))]), Ambiguous(3000));
        check(
            of(&[("shop", json!([{"name": "https", "port": 4180}]))]),
            Ambiguous(4180),
        );
    }

    #[test]
    fn ranks_the_targets_of_a_service() {
        let of = |ports: &[(&str, u16)], probed| {
            let targets: Value = ports
                .iter()
                .map(|(name, port)| json!({"name": name, "port": port}))
                .collect();
            choose(
                &[&container("app", ports, probed)],
                json!({}),
                &[("shop", targets)],
            )
        };

        check(
            of(&[("amqp", 5672), ("management", 15672)], None),
            Ambiguous(15672),
        );
        check(
            of(&[("stomp", 61613), ("management", 15672)], None),
            Ambiguous(61613),
        );
        check(
            of(&[("management", 9000), ("https", 8443)], None),
            Ambiguous(8443),
        );
        check(
            of(&[("management", 9000), ("app", 8080)], Some(9000)),
            Certain(8080),
        );
        check(of(&[("tcp-smtp", 1025), ("ui", 8025)], None), Certain(8025));
        check(
            of(&[("grpc", 9095), ("http-metrics", 3100)], Some(3100)),
            Ambiguous(3100),
        );
        check(
            of(&[("metrics", 9090), ("grpc", 9095)], Some(9090)),
            Ambiguous(9095),
        );
    }

    #[test]
    fn reports_a_skipped_metrics_service_unless_the_pod_agrees() {
        let app = container("app", &[("http", 8080), ("metrics", 9090)], None);
        let of = |port: u16| {
            choose(
                &[&app],
                json!({}),
                &[("shop-metrics", json!([{"port": port}]))],
            )
        };

        check(of(9090), Certain(8080));
        check(of(4180), Ambiguous(8080));
    }

    #[test]
    fn annotations_take_precedence() {
        let app = container("app", &[("http", 8080), ("grpc", 9000)], None);
        let of = |annotations| {
            choose(
                &[&app],
                annotations,
                &[("shop", json!([{"port": 8080}, {"port": 9000}]))],
            )
        };

        check(of(json!({PORT: "grpc"})), Certain(9000));
        check(of(json!({PORT: " 7000 "})), Certain(7000));
        check(of(json!({APP_PROTOCOL: "h2c"})), Certain(9000));
        for invalid in ["web", "0", "65536"] {
            check(of(json!({PORT: invalid})), Ambiguous(8080));
        }
    }
}
