//! Chooses the port of a pod that receives calls: the one of `SlimFaas/Port`, else the target of
//! the function's Service, else the best candidate in the pod. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, PodSpec, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use slimfaas_config::annotations::{APP_PROTOCOL, PORT};
use slimfaas_model::problem::Problem;

use crate::services::ServiceFacts;
use crate::serving::{self, valid_port};

/// The port of pods whose manifests name none.
const PORT_ASSUMED: u16 = 8080;

/// Default ports of common HTTP servers. They only break ties.
const USUAL_PORTS: [u16; 5] = [80, 3000, 5000, 8000, 8080];

/// The purpose of a port, as far as its names show it. Later variants are preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    /// Metrics, diagnostics, or traffic between replicas. Only such a target of a Service yields to
    /// the pod's ports.
    Auxiliary,
    OtherProtocol,
    /// Administration, which may be the application itself.
    Management,
    /// HTTP that needs TLS or HTTP/2.
    OtherHttp,
    Unknown,
    Http,
    /// HTTP/2, in a function whose annotation asks for it.
    Http2,
}

impl Purpose {
    /// Classifies the words of a name. The least suitable word decides, as in `http-metrics`.
    fn of<'a>(words: impl Iterator<Item = &'a str>, wants_h2c: bool) -> Option<Self> {
        let of_word = |word: &str| match word {
            "metrics" | "metric" | "prometheus" | "prom" | "exporter" | "actuator" | "healthz"
            | "debug" | "pprof" | "jmx" | "gossip" | "memberlist" | "jgroups" | "linkerd"
            | "dapr" => Some(Self::Auxiliary),
            "admin" | "management" | "mgmt" | "monitoring" | "telemetry" | "stats" | "status"
            | "health" | "probe" | "probes" => Some(Self::Management),
            "grpc" | "h2c" | "http2" if wants_h2c => Some(Self::Http2),
            "grpc" | "ssh" | "smtp" | "amqp" | "mqtt" | "redis" | "mysql" | "postgresql" => {
                Some(Self::OtherProtocol)
            }
            "https" | "tls" | "ssl" | "wss" => Some(Self::OtherHttp),
            "http" | "web" | "api" | "rest" | "h2c" | "http2" => Some(Self::Http),
            _ => None,
        };
        words.filter_map(of_word).min()
    }
}

/// The origin of a candidate. Later variants and greater fields are preferred, in the order of the
/// fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PortSource {
    Pod {
        in_main_container: bool,
        is_declared: bool,
    },
    Service {
        is_usable: bool,
        is_namesake: bool,
        has_cluster_ip: bool,
        is_plain: bool,
        is_port_80: bool,
    },
}

/// A port that may receive calls.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PortCandidate {
    number: u16,
    /// Name of the container port.
    name: Option<String>,
    source: PortSource,
    purpose: Purpose,
    is_probed: bool,
    /// `prometheus.io/port` names the port, and nothing suggests that it also serves the
    /// application.
    is_only_scraped: bool,
    /// The `appProtocol` of a Service says cleartext HTTP/2.
    is_h2c: bool,
}

impl PortCandidate {
    fn rank(&self) -> (bool, PortSource, Purpose, bool) {
        (
            self.purpose != Purpose::Auxiliary,
            self.source,
            self.purpose,
            !self.is_only_scraped,
        )
    }

    fn is_target(&self) -> bool {
        matches!(self.source, PortSource::Service { .. })
    }

    fn is_declared(&self) -> bool {
        matches!(
            self.source,
            PortSource::Pod {
                is_declared: true,
                ..
            }
        )
    }
}

/// The evidence about ports in a pod or pod template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodPorts {
    candidates: Vec<PortCandidate>,
    /// Value of `SlimFaas/Port`. Each pod has its own, so that a rollout can change the port.
    annotated: Option<String>,
    wants_h2c: bool,
}

/// The port that receives calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PortChoice {
    pub(crate) number: u16,
    /// A Service declares the port as cleartext HTTP/2.
    pub(crate) is_h2c: bool,
    /// The reason why the choice may be wrong.
    pub(crate) doubt: Option<Problem>,
}

impl PodPorts {
    /// Collects the declared and probed TCP ports of all containers and native sidecars.
    pub(crate) fn of(spec: &PodSpec, annotations: &BTreeMap<String, String>) -> Self {
        let annotation = |key: &str| annotations.get(key).map(|text| text.trim());
        let wants_h2c =
            annotation(APP_PROTOCOL).is_some_and(|text| text.to_ascii_lowercase().ends_with("h2c"));
        let scraped: Option<u16> =
            annotation("prometheus.io/port").and_then(|text| text.parse().ok());
        let main = serving::main_containers(spec, annotations);
        let mut candidates = Vec::new();
        for container in serving::running_containers(spec) {
            let in_main_container = main.iter().any(|main| main.name == container.name);
            let probed: Vec<u16> = serving::probed_ports(container).collect();
            let candidate = |number: u16, name: Option<&str>, is_declared: bool| PortCandidate {
                number,
                name: name.map(str::to_owned),
                source: PortSource::Pod {
                    in_main_container,
                    is_declared,
                },
                purpose: Purpose::of(words(name), wants_h2c).unwrap_or(Purpose::Unknown),
                is_probed: probed.contains(&number),
                is_only_scraped: scraped == Some(number)
                    && !probed.contains(&number)
                    && !USUAL_PORTS.contains(&number),
                is_h2c: false,
            };
            candidates.extend(
                declared_ports(container).map(|(number, name)| candidate(number, name, true)),
            );
            let is_undeclared = |number: &u16| {
                serving::running_containers(spec)
                    .flat_map(declared_ports)
                    .all(|(declared, _)| declared != *number)
            };
            candidates.extend(
                probed
                    .iter()
                    .copied()
                    .find(is_undeclared)
                    .map(|number| candidate(number, None, false)),
            );
        }
        // Each pod keeps a copy, and no port has a longer name.
        let annotated = annotation(PORT).map(|text| text.chars().take(64).collect());
        Self {
            candidates,
            annotated,
            wants_h2c,
        }
    }

    /// Returns the declared ports in order, as indexed by `{pod_port_N}`.
    pub(crate) fn declared(&self) -> Vec<u16> {
        self.candidates
            .iter()
            .filter(|port| port.is_declared())
            .map(|port| port.number)
            .collect()
    }

    /// Chooses the port for the function named `function`, whose pods `services` select. `fixed` is
    /// the port in the gateway's URL template; it does not apply to pods with only other ports,
    /// such as databases.
    pub(crate) fn choose(
        &self,
        function: &str,
        services: &[Arc<ServiceFacts>],
        fixed: Option<u16>,
    ) -> PortChoice {
        let mut candidates = self.candidates.clone();
        for service in services {
            candidates.extend(
                service
                    .ports
                    .iter()
                    .filter_map(|port| self.target_of(function, service, port)),
            );
        }
        let annotated = self.annotated.as_deref().map(|text| self.resolve(text));
        let fixed = fixed.filter(|fixed| {
            candidates.is_empty() || candidates.iter().any(|port| port.number == *fixed)
        });
        let (number, doubt) = match (annotated.flatten().or(fixed), best(&candidates)) {
            (Some(number), _) => (number, None),
            (_, Some(port)) => (port.number, doubt(port, &candidates)),
            (_, None) => (PORT_ASSUMED, Some(NO_PORT.to_owned())),
        };
        let doubt = match annotated {
            Some(None) => Some(
                "the value is neither a port number nor the name of a TCP port of the pod"
                    .to_owned(),
            ),
            _ => doubt,
        };
        let advice = "set this annotation to the name or number of the application's port";
        PortChoice {
            number,
            is_h2c: candidates
                .iter()
                .any(|port| port.number == number && port.is_h2c),
            doubt: doubt.map(|doubt| {
                Problem::new(PORT, format!("{doubt}; used instead: {number}; {advice}"))
            }),
        }
    }

    /// Returns whether a Service's `port` leads to the pod's port `number`.
    pub(crate) fn leads_to(&self, number: u16, port: &ServicePort) -> bool {
        self.target(port) == Some(number)
    }

    fn target(&self, port: &ServicePort) -> Option<u16> {
        match &port.target_port {
            Some(IntOrString::String(name)) => self.resolve(name),
            Some(IntOrString::Int(number)) => valid_port(*number),
            None => valid_port(port.port),
        }
    }

    /// Resolves a port number or the name of a container port.
    fn resolve(&self, text: &str) -> Option<u16> {
        let named = self
            .candidates
            .iter()
            .find(|port| port.name.as_deref() == Some(text));
        named
            .map(|port| port.number)
            .or_else(|| valid_port(text.parse().ok()?))
    }

    /// Returns the target of a Service's port, or `None` if the pod has no port of the target's
    /// name.
    fn target_of(
        &self,
        function: &str,
        service: &ServiceFacts,
        port: &ServicePort,
    ) -> Option<PortCandidate> {
        let number = self.target(port)?;
        let in_pod = self
            .candidates
            .iter()
            .find(|candidate| candidate.number == number);
        let protocol = port.app_protocol.as_deref();
        let is_h2c = matches!(protocol, Some("kubernetes.io/h2c" | "h2c" | "grpc"));
        let is_probed = in_pod.is_some_and(|candidate| candidate.is_probed);
        let named = Purpose::of(
            words(port.name.as_deref()).chain(words(protocol)),
            self.wants_h2c,
        )
        .or(in_pod.map(|candidate| candidate.purpose))
        .unwrap_or(Purpose::Unknown);
        // `shop-metrics` serves the metrics of `shop`, but `my-metrics` may be the main Service of
        // `metrics`.
        let suffix = service
            .name
            .rsplit('-')
            .next()
            .filter(|word| function.split('-').all(|own| own != *word));
        let is_secondary = Purpose::of(suffix.into_iter(), false)
            .is_some_and(|purpose| purpose <= Purpose::Management);
        let purpose = match named {
            _ if suffix == Some("metrics") => Purpose::Auxiliary,
            _ if is_secondary => named.min(Purpose::Management),
            Purpose::OtherProtocol if is_h2c => Purpose::OtherHttp,
            // Loki, Mimir and Tempo serve their API on this port.
            _ if is_probed
                && service.ports.len() > 1
                && port.name.as_deref() == Some("http-metrics") =>
            {
                Purpose::Management
            }
            _ => named,
        };
        Some(PortCandidate {
            number,
            name: None,
            source: PortSource::Service {
                is_usable: purpose > Purpose::OtherProtocol,
                is_namesake: service.name == function,
                has_cluster_ip: !service.is_headless,
                is_plain: purpose >= Purpose::Unknown,
                is_port_80: port.port == 80,
            },
            purpose,
            is_probed,
            is_only_scraped: in_pod.is_some_and(|candidate| candidate.is_only_scraped),
            is_h2c,
        })
    }
}

const NO_PORT: &str = "neither a Service nor a container declares the application's port";

/// Returns the first candidate of the highest rank. A probe alone does not break a tie: it may use
/// a management port.
fn best(candidates: &[PortCandidate]) -> Option<&PortCandidate> {
    let rank = candidates.iter().map(PortCandidate::rank).max()?;
    let mut tied = candidates.iter().filter(|port| port.rank() == rank);
    let first = tied.next()?;
    if USUAL_PORTS.contains(&first.number) {
        return Some(first);
    }
    tied.find(|port| port.is_probed && USUAL_PORTS.contains(&port.number))
        .or(Some(first))
}

/// Returns whether only a guess ranks `port` below `chosen`.
fn is_rival(port: &PortCandidate, chosen: &PortCandidate, candidates: &[PortCandidate]) -> bool {
    match (chosen.is_target(), port.is_target()) {
        _ if port.rank() == chosen.rank() => true,
        (true, false) => false,
        // An unknown name may be that of another protocol.
        (true, true) => {
            port.purpose == Purpose::Management
                && chosen.purpose == Purpose::Unknown
                && !USUAL_PORTS.contains(&chosen.number)
        }
        // A Service is passed over silently only if the pod agrees on the purpose of its target.
        (false, true) => !candidates.iter().any(|own| {
            own.number == port.number
                && own.is_declared()
                && (own.purpose == Purpose::Auxiliary || own.is_only_scraped)
        }),
        // Without a Service, nothing shows whether the other port is a proxy that calls must pass.
        (false, false) => {
            port.is_declared() && port.purpose > Purpose::Management && !port.is_only_scraped
        }
    }
}

/// Explains why `chosen` may be the wrong one of `candidates`.
fn doubt(chosen: &PortCandidate, candidates: &[PortCandidate]) -> Option<String> {
    let others = || {
        candidates
            .iter()
            .filter(|port| port.number != chosen.number)
    };
    if let Some(rival) = others().find(|port| is_rival(port, chosen, candidates)) {
        return Some(format!(
            "port {} may also be the application's",
            rival.number
        ));
    }
    let is_confirmed = chosen.is_probed
        || candidates
            .iter()
            .any(|port| port.number == chosen.number && port.is_declared());
    match chosen.source {
        _ if chosen.purpose == Purpose::Auxiliary => {
            Some("all ports are named like metrics or diagnostic ports".into())
        }
        _ if chosen.purpose < Purpose::Unknown && !chosen.is_h2c && others().next().is_some() => {
            Some("the best port is not named like an application's HTTP port".to_owned())
        }
        PortSource::Pod {
            in_main_container: true,
            is_declared: true,
        } => None,
        PortSource::Pod { .. } => Some(NO_PORT.to_owned()),
        PortSource::Service { .. } if is_confirmed => None,
        PortSource::Service { .. } => others()
            .find(|port| port.is_declared() && port.purpose >= Purpose::Unknown)
            .map(|declared| {
                format!(
                    "the pod declares port {}, but its Service targets another",
                    declared.number
                )
            }),
    }
}

/// Returns the numbers and names of a container's TCP ports.
pub(crate) fn declared_ports(container: &Container) -> impl Iterator<Item = (u16, Option<&str>)> {
    let ports = container.ports.iter().flatten();
    ports
        .filter(|port| {
            port.protocol
                .as_deref()
                .is_none_or(|protocol| protocol == "TCP")
        })
        .filter_map(|port| Some((valid_port(port.container_port)?, port.name.as_deref())))
}

fn words(name: Option<&str>) -> impl Iterator<Item = &str> {
    name.unwrap_or_default().split(['-', '/'])
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns a container with named or unnamed (`""`) ports, and a probe of `probed`.
    fn container(name: &str, ports: &[(&str, u16)], probed: Option<u16>) -> Value {
        let ports: Vec<Value> = ports
            .iter()
            .map(|(name, port)| json!({"name": name, "containerPort": port}))
            .collect();
        let probe = probed.map(|port| json!({"httpGet": {"port": port}}));
        json!({"name": name, "ports": ports, "readinessProbe": probe})
    }

    fn choose(containers: &[&Value], annotations: Value, services: &[(&str, Value)]) -> PortChoice {
        let service = |(name, ports): &(&str, Value)| {
            let object = json!({
                "metadata": {"uid": name, "namespace": "demo", "name": name},
                "spec": {"selector": {"a": "b"}, "ports": ports, "clusterIP": name.ends_with("-hl").then_some("None")},
            });
            Arc::new(ServiceFacts::of(serde_json::from_value(object).unwrap()).unwrap())
        };
        let spec: PodSpec = serde_json::from_value(json!({"containers": containers})).unwrap();
        let annotations: BTreeMap<String, String> = serde_json::from_value(annotations).unwrap();
        PodPorts::of(&spec, &annotations).choose(
            "shop",
            &services.iter().map(service).collect::<Vec<_>>(),
            None,
        )
    }

    /// Compares with `Ok` for a certain choice, and `Err` for a doubtful one.
    #[track_caller]
    fn check(choice: PortChoice, expected: Result<u16, u16>) {
        assert_eq!(
            if choice.doubt.is_none() {
                Ok(choice.number)
            } else {
                Err(choice.number)
            },
            expected,
            "{choice:?}"
        );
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
        check(of(&[("mysql", 3306)], None), Ok(3306));
        check(
            of(&[("http-metrics", 9090), ("", 7000)], Some(9090)),
            Ok(7000),
        );
        check(
            of(&[("https", 8443), ("", 7000), ("web", 7001)], None),
            Err(7001),
        );
        check(of(&[("", 9102), ("", 7000)], None), Ok(7000));
        check(of(&[("", 9102)], None), Ok(9102));
        check(of(&[("", 7000), ("", 7001)], Some(7001)), Err(7000));
        check(of(&[("", 9090), ("", 8080)], Some(8080)), Err(8080));
        check(of(&[("metrics", 9090)], Some(3000)), Err(3000));
        check(of(&[("metrics", 9090)], None), Err(9090));
        check(
            of(&[("grpc", 9095), ("http-metrics", 3100)], None),
            Err(9095),
        );
        check(of(&[], None), Err(8080));
        check(
            PodPorts::default().choose("shop", &[], Some(5000)),
            Ok(5000),
        );
        check(of(&[("", 8080)], Some(8081)), Ok(8080));
    }

    #[test]
    fn prefers_the_main_container() {
        let app = container("app", &[("", 7000)], None);
        let [exporter, cache] =
            ["sql-exporter", "cache"].map(|name| container(name, &[("http", 9000)], None));
        check(choose(&[&exporter, &app], json!({}), &[]), Err(7000));
        check(
            choose(
                &[&cache, &app],
                json!({"kubectl.kubernetes.io/default-container": "app"}),
                &[],
            ),
            Err(7000),
        );
        check(
            choose(&[&exporter, &container("app", &[], None)], json!({}), &[]),
            Err(9000),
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
        check(of(&[("any", to("proxy"))]), Ok(4180));
        check(
            of(&[("canary", to("http")), ("shop", to("proxy"))]),
            Ok(4180),
        );
        check(
            of(&[("shop-hl", to("http")), ("front", to("proxy"))]),
            Ok(4180),
        );
        check(
            of(&[
                ("shop-metrics", to("proxy")),
                ("shop", to("metrics")),
                ("old", to("gone")),
            ]),
            Err(8080),
        );
        check(of(&[]), Err(8080));
        check(of(&[("admin-portal", to("proxy"))]), Ok(4180));
        check(of(&[("shop-admin", to("proxy"))]), Err(4180));
        check(
            of(&[
                ("shop-admin", to("http")),
                ("front", json!([{"name": "http", "port": 4180}])),
            ]),
            Ok(4180),
        );
        check(
            of(&[
                ("shop-hl", to("http")),
                ("shop", json!([{"name": "http-admin", "port": 4180}])),
            ]),
            Err(4180),
        );
        check(
            of(&[(
                "shop",
                json!([{"port": 80, "protocol": "UDP"}, {"port": 4180}]),
            )]),
            Ok(4180),
        );
        check(of(&[("shop", json!([{"port": 3000}]))]), Err(3000));
        check(
            of(&[("shop", json!([{"name": "https", "port": 4180}]))]),
            Err(4180),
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
            Err(15672),
        );
        check(
            of(&[("stomp", 61613), ("management", 15672)], None),
            Err(61613),
        );
        check(
            of(&[("management", 9000), ("https", 8443)], None),
            Err(8443),
        );
        check(
            of(&[("management", 9000), ("app", 8080)], Some(9000)),
            Ok(8080),
        );
        check(of(&[("tcp-smtp", 1025), ("ui", 8025)], None), Ok(8025));
        check(
            of(&[("grpc", 9095), ("http-metrics", 3100)], Some(3100)),
            Err(3100),
        );
        check(
            of(&[("metrics", 9090), ("grpc", 9095)], Some(9090)),
            Err(9095),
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
        check(of(9090), Ok(8080));
        check(of(4180), Err(8080));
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
        check(of(json!({PORT: "grpc"})), Ok(9000));
        check(of(json!({PORT: " 7000 "})), Ok(7000));
        check(of(json!({APP_PROTOCOL: "h2c"})), Ok(9000));
        for invalid in ["web", "0", "65536"] {
            check(of(json!({PORT: invalid})), Err(8080));
        }
    }
}
