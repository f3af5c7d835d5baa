//! An Ingress, reduced to its hosts and to the targets of its load balancer. Pure.
//!
//! A host may be that of a webhook. A load balancer that sends its clients straight to the pods
//! does not follow a switch to the gateways, unlike a controller that runs in the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressSpec};

use crate::bounds;
use crate::object::Uid;
use crate::services::{ALB_TARGET_TYPE, BalancerTargets, ServiceFacts};

/// Annotation that names the class, in place of `spec.ingressClassName`.
const CLASS: &str = "kubernetes.io/ingress.class";
/// The usual class of the AWS Load Balancer Controller and of EKS Auto Mode.
const ALB_CLASS: &str = "alb";
/// The classes of Azure's Application Gateway, which always targets pods.
const AZURE_CLASSES: [&str; 2] = ["azure-application-gateway", "azure/application-gateway"];
/// Prefix of the annotations in which an ALB's rules name further Services.
const ALB_ACTIONS: &str = "alb.ingress.kubernetes.io/actions.";

/// Maximum number of Services that are kept for one Ingress. An ALB has as many rules.
const BACKENDS_MAX: usize = 100;
/// Maximum length of a Service's name. The names in annotations are not validated.
const NAME_BYTES_MAX: usize = 63;

/// One Ingress, reduced to the Services that it leads to.
#[derive(Debug, PartialEq)]
pub struct IngressFacts {
    /// UID of the Ingress.
    pub uid: Uid,
    /// Namespace of the Ingress and its Services.
    pub namespace: Arc<str>,
    /// The hosts of its rules, each with a Service that serves some of its paths.
    pub routes: Box<[IngressRoute]>,
    pod_balancer: Option<PodBalancer>,
}

/// A host of an Ingress, and one of its backends.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IngressRoute {
    /// The host, which may begin with the wildcard `*.`.
    pub host: Arc<str>,
    /// Name of the Service.
    pub service: Arc<str>,
}

/// A load balancer that may target pods.
#[derive(Debug, PartialEq)]
struct PodBalancer {
    targets: IngressTargets,
    backends: IngressBackends,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum IngressTargets {
    Pods,
    /// The controller or the class sets the target type of this ALB. Only pods are possible for a
    /// Service without node ports.
    Unspecified,
}

#[derive(Debug, PartialEq)]
enum IngressBackends {
    Named(BTreeSet<String>),
    /// There are more than [`BACKENDS_MAX`], so any Service of the namespace may be one.
    Any,
}

impl IngressFacts {
    /// Extracts the facts, or returns `None` if the Ingress has no host and targets no pods.
    pub fn of(object: Ingress) -> Option<Self> {
        let annotations = object.metadata.annotations.unwrap_or_default();
        let spec = object.spec?;
        let routes = read_routes(&spec);
        let pod_balancer = PodBalancer::of(&annotations, spec);
        if routes.is_empty() && pod_balancer.is_none() {
            return None;
        }

        Some(Self {
            uid: object.metadata.uid?.into(),
            namespace: object.metadata.namespace?.into(),
            routes,
            pod_balancer,
        })
    }

    /// Returns whether the load balancer may register the pods of any Service.
    pub fn may_target_pods(&self) -> bool {
        self.pod_balancer.is_some()
    }

    /// Returns whether the load balancer registers the pods of a Service of its namespace.
    pub fn targets_pods_of(&self, service: &ServiceFacts) -> bool {
        let balancer = self.pod_balancer.as_ref();
        balancer.is_some_and(|balancer| balancer.targets_pods_of(service))
    }
}

impl PodBalancer {
    fn of(annotations: &BTreeMap<String, String>, spec: IngressSpec) -> Option<Self> {
        let targets = read_targets(annotations, &spec)?;

        let mut names = services_in_spec(spec);
        names.extend(services_in_actions(annotations));
        names.retain(|name| name.len() <= NAME_BYTES_MAX);
        let backends = if names.len() > BACKENDS_MAX {
            IngressBackends::Any
        } else {
            IngressBackends::Named(names)
        };

        Some(Self { targets, backends })
    }

    fn targets_pods_of(&self, service: &ServiceFacts) -> bool {
        if let IngressBackends::Named(names) = &self.backends
            && !names.contains(&service.traits.name)
        {
            return false;
        }

        match service.balancer_targets {
            BalancerTargets::Pods | BalancerTargets::PodsIfAny => true,
            BalancerTargets::Nodes => false,
            BalancerTargets::Either => self.targets == IngressTargets::Pods,
        }
    }
}

fn read_routes(spec: &IngressSpec) -> Box<[IngressRoute]> {
    let mut routes = BTreeSet::new();
    for rule in spec.rules.iter().flatten() {
        let Some(host) = rule.host.as_deref().map(Arc::<str>::from) else {
            continue;
        };

        let paths = rule.http.iter().flat_map(|http| &http.paths);
        let backends = paths.map(|path| &path.backend).chain(&spec.default_backend);
        for service in backends.filter_map(|backend| backend.service.as_ref()) {
            routes.insert(IngressRoute {
                host: Arc::clone(&host),
                service: service.name.as_str().into(),
            });
        }
    }
    routes.into_iter().collect()
}

fn read_targets(
    annotations: &BTreeMap<String, String>,
    spec: &IngressSpec,
) -> Option<IngressTargets> {
    let class = spec.ingress_class_name.as_ref().or(annotations.get(CLASS));
    let class = class.map_or("", String::as_str);

    match annotations.get(ALB_TARGET_TYPE).map(String::as_str) {
        Some("ip") => Some(IngressTargets::Pods),
        _ if AZURE_CLASSES.contains(&class) => Some(IngressTargets::Pods),
        None if class == ALB_CLASS => Some(IngressTargets::Unspecified),
        _ => None,
    }
}

fn services_in_spec(spec: IngressSpec) -> BTreeSet<String> {
    let rules = spec.rules.into_iter().flatten();
    let paths = rules
        .filter_map(|rule| rule.http)
        .flat_map(|http| http.paths);

    paths
        .map(|path| path.backend)
        .chain(spec.default_backend)
        .filter_map(|backend| Some(backend.service?.name))
        .collect()
}

fn services_in_actions(annotations: &BTreeMap<String, String>) -> Vec<String> {
    let mut names = Vec::new();
    for (key, json) in annotations {
        if key.starts_with(ALB_ACTIONS)
            && let Some(action) = bounds::parse_json(json)
            && let Some(groups) = action["forwardConfig"]["targetGroups"].as_array()
        {
            let services = groups
                .iter()
                .filter_map(|group| group["serviceName"].as_str());
            names.extend(services.map(str::to_owned));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::decoded;

    fn service(service_type: &str, annotations: &Value) -> ServiceFacts {
        let object = json!({
            "metadata": {"uid": "s", "namespace": "shop", "name": "web", "annotations": annotations},
            "spec": {"type": service_type, "selector": {"app": "web"}},
        });
        ServiceFacts::of(decoded(&object)).unwrap()
    }

    fn targets_pods(annotations: &Value, backends: &[&str], service: &ServiceFacts) -> bool {
        let paths: Vec<_> = backends
            .iter()
            .map(|name| json!({"pathType": "Prefix", "backend": {"service": {"name": name}}}))
            .collect();
        let object = json!({
            "metadata": {"uid": "i", "namespace": "shop", "annotations": annotations},
            "spec": {"rules": [{"http": {"paths": paths}}]},
        });

        let ingress = IngressFacts::of(decoded(&object));
        ingress.is_some_and(|ingress| ingress.targets_pods_of(service))
    }

    #[test]
    fn the_targets_follow_from_the_ingress_and_the_service() {
        let services = [
            service("ClusterIP", &json!({})),
            service("NodePort", &json!({})),
            service("NodePort", &json!({ALB_TARGET_TYPE: "instance"})),
        ];

        for (annotations, expected) in [
            (json!({ALB_TARGET_TYPE: "ip"}), [true, true, false]),
            (
                json!({CLASS: "azure/application-gateway"}),
                [true, true, false],
            ),
            (json!({CLASS: "alb"}), [true, false, false]),
            (
                json!({CLASS: "alb", ALB_TARGET_TYPE: "instance"}),
                [false; 3],
            ),
            (json!({CLASS: "nginx"}), [false; 3]),
        ] {
            let found = services
                .each_ref()
                .map(|service| targets_pods(&annotations, &["web"], service));
            assert_eq!(found, expected, "{annotations}");
        }
    }

    #[test]
    fn only_backends_are_targeted_unless_there_are_too_many() {
        let web = service("ClusterIP", &json!({}));
        let mut annotations = json!({ALB_TARGET_TYPE: "ip"});
        let names: Vec<_> = (0..=BACKENDS_MAX)
            .map(|number| format!("s{number}"))
            .collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();

        assert!(!targets_pods(&annotations, &names[1..], &web));
        assert!(targets_pods(&annotations, &names, &web));

        let action = json!({"forwardConfig": {"targetGroups": [{"serviceName": "web"}]}});
        annotations[format!("{ALB_ACTIONS}canary")] = action.to_string().into();
        assert!(targets_pods(&annotations, &["canary"], &web));
    }
}
