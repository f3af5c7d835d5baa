//! Chooses the port of a pod that receives calls: the one of `SlimFaas/Port`, else the target of
//! the function's Service, else the best candidate in the pod.

use super::conflict::{Conflict, PortAmbiguity};
use super::input::{
    ContainerPort, PlanInput, PodPorts, ServiceBinding, ServicePort, ServiceTraits,
};

/// The port of pods whose manifests name none.
const FALLBACK_PORT: u16 = 8080;

/// Maximum number of ports of Services that are candidates. The choice is made for each pod.
const SERVICE_PORTS_MAX: usize = 128;

/// Default ports of common HTTP servers. They only break ties.
const USUAL_PORTS: [u16; 5] = [80, 3000, 5000, 8000, 8080];

/// Start of the dynamic ports (RFC 6335), on which HTTP servers rarely listen.
const FIRST_DYNAMIC_PORT: u16 = 49152;

/// The port that receives calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortChoice {
    /// Number of the port.
    pub number: u16,
    /// A Service declares the port as cleartext HTTP/2.
    pub is_h2c: bool,
    /// The reason why the choice may be wrong.
    pub ambiguity: Option<PortAmbiguity>,
}

pub(super) fn resolve(input: &PlanInput<'_>, conflicts: &mut Vec<Conflict>) -> Option<u16> {
    let workload = input.workload?;
    let selecting = input
        .services
        .iter()
        .filter(|bound| bound.binding != ServiceBinding::Annotation)
        .map(|bound| bound.service);

    let ports = &workload.pod.ports;
    let choice = ports.choose(workload.name, selecting, input.gateway.fixed_pod_port);
    let chosen = choice.number;
    match choice.ambiguity {
        None => {}
        // The callers of a member without routes choose the port by its Services.
        Some(reason) if !input.spec.has_routes && reason != PortAmbiguity::InvalidAnnotation => {}
        Some(reason @ PortAmbiguity::Undeclared)
            if ports.all.is_empty() && input.services.is_empty() =>
        {
            conflicts.push(Conflict::NoPort { chosen, reason });
        }
        Some(reason) => conflicts.push(Conflict::AmbiguousPort { chosen, reason }),
    }
    Some(chosen)
}

impl PodPorts {
    /// Chooses the port for the function named `function_name`, whose pods `services` select.
    /// `template_port` is the port in the gateway's URL template.
    ///
    /// This step of the plan is public because the pods of a rollout differ from their template.
    pub fn choose<'a>(
        &self,
        function_name: &str,
        services: impl IntoIterator<Item = &'a ServiceTraits>,
        template_port: Option<u16>,
    ) -> PortChoice {
        let candidates = self.candidates(function_name, services.into_iter().collect());

        let annotated_port = self.annotated.as_deref().and_then(|text| self.lookup(text));
        // The template's port does not apply to pods with only other ports, such as databases.
        let applicable_template_port = template_port.filter(|number| {
            candidates.is_empty() || candidates.iter().any(|port| port.number == *number)
        });
        let configured_port = annotated_port.or(applicable_template_port);

        let (number, choice_ambiguity) = match (configured_port, best(&candidates)) {
            (Some(configured), _) => (configured, None),
            (None, Some(port)) => match self.probed_instead_of(port, &candidates) {
                Some(probed) => (probed, Some(PortAmbiguity::Rival(port.number))),
                None => (port.number, ambiguity_of(port, &candidates)),
            },
            (None, None) => (FALLBACK_PORT, Some(PortAmbiguity::Undeclared)),
        };

        // An invalid annotation is reported instead of any doubt about the port that replaces it.
        let is_annotation_invalid = self.annotated.is_some() && annotated_port.is_none();
        let ambiguity = if is_annotation_invalid {
            Some(PortAmbiguity::InvalidAnnotation)
        } else {
            choice_ambiguity
        };

        let is_h2c = candidates
            .iter()
            .any(|port| port.number == number && port.is_h2c);
        PortChoice {
            number,
            is_h2c,
            ambiguity,
        }
    }

    /// Returns a usual HTTP port that only a probe names, if nothing but its declaration speaks for
    /// `best`. Kubernetes never checks a `containerPort`, but a pod runs only if its probes pass.
    /// A plausible declaration still wins: many servers answer their probes on a management port.
    fn probed_instead_of(&self, best: &PortCandidate, candidates: &[PortCandidate]) -> Option<u16> {
        const UNDECLARED: PortSource = PortSource::Pod {
            in_main_container: true,
            is_declared: false,
        };

        let is_only_declared = best.is_declared()
            && best.purpose == Purpose::Unknown
            && !best.is_probed
            && best.number >= FIRST_DYNAMIC_PORT;
        // An HTTP/2 server often answers its probes on a second port.
        if !is_only_declared || self.wants_h2c || candidates.len() != 2 {
            return None;
        }

        candidates
            .iter()
            .find(|port| port.source == UNDECLARED && USUAL_PORTS.contains(&port.number))
            .map(|port| port.number)
    }

    /// Returns whether clients other than scrapers can reach the pods by a Service.
    pub fn is_called_by(&self, service: &ServiceTraits) -> bool {
        if service.ports.is_empty() {
            return service.is_headless && !self.all.is_empty();
        }
        service
            .ports
            .iter()
            .any(|port| self.target_of(port).is_some() && !only_serves_metrics(port))
    }

    /// Lists the pod's own ports, and then the targets of its Services.
    fn candidates(
        &self,
        function_name: &str,
        mut services: Vec<&ServiceTraits>,
    ) -> Vec<PortCandidate> {
        // The order breaks ties, so it must not depend on the caller.
        services.sort_by_key(|service| &service.name);

        let mut candidates: Vec<_> = self
            .all
            .iter()
            .map(|port| self.pod_candidate(port))
            .collect();
        let service_ports = services
            .iter()
            .flat_map(|service| service.ports.iter().map(move |port| (service, port)));
        for (service, port) in service_ports.take(SERVICE_PORTS_MAX) {
            candidates.extend(self.service_candidate(function_name, service, port));
        }
        candidates
    }

    fn pod_candidate(&self, port: &ContainerPort) -> PortCandidate {
        let name = port.name.as_deref().unwrap_or_default();
        let may_serve_application = port.is_probed || USUAL_PORTS.contains(&port.number);

        PortCandidate {
            number: port.number,
            source: PortSource::Pod {
                in_main_container: port.in_main_container,
                is_declared: port.is_declared,
            },
            purpose: self.purpose_of(&[name]).unwrap_or(Purpose::Unknown),
            is_probed: port.is_probed,
            is_only_scraped: self.scraped == Some(port.number) && !may_serve_application,
            is_h2c: false,
        }
    }

    /// Returns the target of a Service's port, or `None` if the pod has no port of the target's
    /// name.
    fn service_candidate(
        &self,
        function_name: &str,
        service: &ServiceTraits,
        service_port: &ServicePort,
    ) -> Option<PortCandidate> {
        let number = self.target_of(service_port)?;
        let container_port = self.all.iter().find(|target| target.number == number);
        let pod_candidate = container_port.map(|target| self.pod_candidate(target));
        let purpose = self.target_purpose(function_name, service, service_port, pod_candidate);

        // These properties rank the candidates, the most significant one first.
        let source = PortSource::Service {
            is_usable: purpose.may_serve_calls(),
            has_function_name: service.name == function_name,
            has_cluster_ip: !service.is_headless,
            is_plain_http: purpose.may_be_plain_http(),
            is_port_80: service_port.number == 80,
        };
        Some(PortCandidate {
            number,
            source,
            purpose,
            is_probed: pod_candidate.is_some_and(|target| target.is_probed),
            is_only_scraped: pod_candidate.is_some_and(|target| target.is_only_scraped),
            is_h2c: declares_h2c(service_port),
        })
    }

    /// Classifies the target of a Service's port by the names of the Service and of both ports.
    fn target_purpose(
        &self,
        function_name: &str,
        service: &ServiceTraits,
        service_port: &ServicePort,
        pod_candidate: Option<PortCandidate>,
    ) -> Purpose {
        let by_port_name = self
            .purpose_of(&[&service_port.name, &service_port.app_protocol])
            .or(pod_candidate.map(|target| target.purpose))
            .unwrap_or(Purpose::Unknown);

        // A Service with a name like `<function>-metrics` outweighs the names of its ports.
        let suffix = service_suffix(&service.name, function_name);
        if suffix == Some("metrics") {
            return Purpose::Auxiliary;
        }
        let by_suffix = suffix.and_then(Purpose::of_word);
        if by_suffix.is_some_and(Purpose::is_secondary) {
            // Purposes are ordered by preference, so this caps the port's rank.
            return by_port_name.min(Purpose::Management);
        }

        // Cleartext HTTP/2 can be proxied, even if the name suggests another protocol.
        if by_port_name == Purpose::OtherProtocol && declares_h2c(service_port) {
            return Purpose::OtherHttp;
        }

        // Loki, Mimir and Tempo serve their API on a probed port named `http-metrics`, beside
        // other ports. It must rank above ports that only serve metrics.
        let is_probed = pod_candidate.is_some_and(|target| target.is_probed);
        if service_port.name == "http-metrics" && is_probed && service.ports.len() > 1 {
            return Purpose::Management;
        }
        by_port_name
    }

    /// Classifies the names of a port. The least suitable word decides, as in `http-metrics`.
    fn purpose_of(&self, names: &[&str]) -> Option<Purpose> {
        let words = names.iter().flat_map(|name| name.split(['-', '/']));
        let purposes = words.filter_map(|word| match word {
            "grpc" | "h2c" | "http2" if self.wants_h2c => Some(Purpose::Http2),
            _ => Purpose::of_word(word),
        });
        purposes.min()
    }
}

/// Returns whether only scrapers use a Service's port. A name such as `http-metrics` is not enough:
/// Loki serves its API there. Nor is the name of the Service, which changes with a release's.
pub(super) fn only_serves_metrics(port: &ServicePort) -> bool {
    port.name == "metrics"
}

/// Returns the last word of a Service's name, unless it is part of the function's: `shop-metrics`
/// serves the metrics of `shop`, but `my-metrics` may be the main Service of `metrics`.
fn service_suffix<'a>(service: &'a str, function: &str) -> Option<&'a str> {
    let last_word = service.rsplit('-').next();
    last_word.filter(|suffix| function.split('-').all(|word| word != *suffix))
}

fn declares_h2c(port: &ServicePort) -> bool {
    matches!(&*port.app_protocol, "kubernetes.io/h2c" | "h2c" | "grpc")
}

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
    fn may_serve_calls(self) -> bool {
        self > Self::OtherProtocol
    }

    fn may_be_plain_http(self) -> bool {
        self >= Self::Unknown
    }

    /// Returns whether the name suggests something other than the application's HTTP API.
    fn is_secondary(self) -> bool {
        self <= Self::Management
    }

    fn of_word(word: &str) -> Option<Self> {
        match word {
            "metrics" | "metric" | "prometheus" | "prom" | "exporter" | "actuator" | "healthz"
            | "debug" | "pprof" | "jmx" | "gossip" | "memberlist" | "jgroups" | "linkerd"
            | "dapr" => Some(Self::Auxiliary),
            "admin" | "management" | "mgmt" | "monitoring" | "telemetry" | "stats" | "status"
            | "health" | "probe" | "probes" => Some(Self::Management),
            "grpc" | "ssh" | "smtp" | "amqp" | "mqtt" | "redis" | "mysql" | "postgresql" => {
                Some(Self::OtherProtocol)
            }
            "https" | "tls" | "ssl" | "wss" => Some(Self::OtherHttp),
            "http" | "web" | "api" | "rest" | "h2c" | "http2" => Some(Self::Http),
            _ => None,
        }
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
        has_function_name: bool,
        has_cluster_ip: bool,
        is_plain_http: bool,
        is_port_80: bool,
    },
}

/// A port that may receive calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PortCandidate {
    number: u16,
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
    /// Returns a key by which better candidates sort last.
    fn rank(&self) -> impl Ord + use<> {
        (
            self.purpose != Purpose::Auxiliary,
            self.source,
            self.purpose,
            !self.is_only_scraped,
        )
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
    if port.rank() == chosen.rank() {
        return true;
    }

    match (chosen.source, port.source) {
        (PortSource::Service { .. }, PortSource::Pod { .. }) => false,
        // An unknown name may be that of another protocol.
        (PortSource::Service { .. }, PortSource::Service { .. }) => {
            let is_unrecognized =
                chosen.purpose == Purpose::Unknown && !USUAL_PORTS.contains(&chosen.number);
            is_unrecognized && port.purpose == Purpose::Management
        }
        // A Service is passed over silently only if the pod agrees on the purpose of its target.
        (PortSource::Pod { .. }, PortSource::Service { .. }) => {
            !is_declared_as_auxiliary(port.number, candidates)
        }
        // Without a Service, nothing shows whether the other port is a proxy that calls must pass.
        (PortSource::Pod { .. }, PortSource::Pod { is_declared, .. }) => {
            is_declared && port.purpose > Purpose::Management && !port.is_only_scraped
        }
    }
}

fn is_declared_as_auxiliary(number: u16, candidates: &[PortCandidate]) -> bool {
    candidates
        .iter()
        .filter(|port| port.number == number && port.is_declared())
        .any(|port| port.purpose == Purpose::Auxiliary || port.is_only_scraped)
}

/// Explains why `chosen` may be the wrong one of `candidates`. Returns `None` if the choice is
/// clear.
fn ambiguity_of(chosen: &PortCandidate, candidates: &[PortCandidate]) -> Option<PortAmbiguity> {
    let others: Vec<_> = candidates
        .iter()
        .filter(|port| port.number != chosen.number)
        .collect();

    // Another port is about as plausible as the chosen one.
    let rival = others
        .iter()
        .find(|port| is_rival(port, chosen, candidates));
    if let Some(rival) = rival {
        return Some(PortAmbiguity::Rival(rival.number));
    }

    // The port's names suggest that it does not serve HTTP calls.
    if chosen.purpose == Purpose::Auxiliary {
        return Some(PortAmbiguity::OnlyAuxiliary);
    }
    let may_be_http = chosen.purpose.may_be_plain_http() || chosen.is_h2c;
    if !may_be_http && !others.is_empty() {
        return Some(PortAmbiguity::NotHttp);
    }

    // A port taken from the pod is a clear choice only if the main container declares it.
    match chosen.source {
        PortSource::Pod {
            in_main_container: true,
            is_declared: true,
        } => None,
        PortSource::Pod { .. } => Some(PortAmbiguity::Undeclared),
        PortSource::Service { .. } => service_target_ambiguity(chosen, candidates),
    }
}

/// Reports a Service's target if the pod does not mention it, and declares another port that may
/// serve HTTP.
fn service_target_ambiguity(
    target: &PortCandidate,
    candidates: &[PortCandidate],
) -> Option<PortAmbiguity> {
    let mut declared = candidates.iter().filter(|port| port.is_declared());
    if target.is_probed || declared.clone().any(|port| port.number == target.number) {
        return None;
    }

    let alternative = declared.find(|port| port.purpose.may_be_plain_http())?;
    Some(PortAmbiguity::NotTargeted(alternative.number))
}
