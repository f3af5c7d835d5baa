//! The objects by which the API server calls Services: admission webhooks, conversion webhooks and
//! APIServices. Pure.
//!
//! A wake needs the API server. So a workload behind such a Service may be unable to start once it
//! has stopped, and can fail the requests of all other namespaces meanwhile.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use http::Uri;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::Value;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::ServiceTraits;

use crate::object::Uid;

/// A cluster-scoped kind that extends the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtensionKind {
    /// A MutatingWebhookConfiguration.
    MutatingWebhooks,
    /// A ValidatingWebhookConfiguration.
    ValidatingWebhooks,
    /// A CustomResourceDefinition, which may have a conversion webhook.
    CustomResource,
    /// An APIService, by which the API server aggregates another server.
    ApiService,
}

impl ExtensionKind {
    /// All kinds.
    pub const ALL: [Self; 4] = [
        Self::MutatingWebhooks,
        Self::ValidatingWebhooks,
        Self::CustomResource,
        Self::ApiService,
    ];

    /// Returns the API group.
    pub fn group(self) -> &'static str {
        match self {
            Self::MutatingWebhooks | Self::ValidatingWebhooks => "admissionregistration.k8s.io",
            Self::CustomResource => "apiextensions.k8s.io",
            Self::ApiService => "apiregistration.k8s.io",
        }
    }

    /// Returns the `kind` of a manifest.
    pub fn name(self) -> &'static str {
        match self {
            Self::MutatingWebhooks => "MutatingWebhookConfiguration",
            Self::ValidatingWebhooks => "ValidatingWebhookConfiguration",
            Self::CustomResource => "CustomResourceDefinition",
            Self::ApiService => "APIService",
        }
    }

    /// Returns the name of the resource.
    pub fn plural(self) -> &'static str {
        match self {
            Self::MutatingWebhooks => "mutatingwebhookconfigurations",
            Self::ValidatingWebhooks => "validatingwebhookconfigurations",
            Self::CustomResource => "customresourcedefinitions",
            Self::ApiService => "apiservices",
        }
    }

    /// Returns the API resource, of version `v1`.
    pub fn api_resource(self) -> ApiResource {
        let kind = GroupVersionKind::gvk(self.group(), "v1", self.name());
        ApiResource::from_gvk_with_plural(&kind, self.plural())
    }

    /// Returns the parts of an object that may have the field `service` or `url`.
    fn client_configs(self, object: &Value) -> Vec<&Value> {
        let spec = &object["spec"];
        match self {
            Self::MutatingWebhooks | Self::ValidatingWebhooks => {
                let webhooks = object["webhooks"].as_array().into_iter().flatten();
                webhooks.map(|webhook| &webhook["clientConfig"]).collect()
            }
            Self::CustomResource => vec![&spec["conversion"]["webhook"]["clientConfig"]],
            Self::ApiService => vec![spec],
        }
    }
}

/// The way in which an extension refers to a Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CalledService {
    /// By its namespace and name.
    Named(FunctionId),
    /// By an address, which may be its cluster IP or that of its load balancer.
    At(IpAddr),
    /// By a port of any host, which may be a node.
    NodePort(u16),
    /// By a host that any number of Services and Ingresses may claim: a name, a wildcard, or one of
    /// the `externalIPs`.
    Host(Arc<str>),
}

impl CalledService {
    /// Returns the addresses and node ports that the cluster has assigned to a Service.
    pub fn without_name(service: &ServiceTraits) -> impl Iterator<Item = Self> {
        let addresses = service.addresses.iter().chain(&service.balancer_addresses);
        let node_ports = service.node_ports.iter().copied().map(Self::NodePort);
        addresses.copied().map(Self::At).chain(node_ports)
    }
}

/// Returns the Services that a client configuration may mean, by reference or in its URL.
fn called_services(config: &Value) -> Vec<CalledService> {
    if let Some(url) = config["url"]
        .as_str()
        .and_then(|url| url.parse::<Uri>().ok())
    {
        let mut services = Vec::from_iter(url.host().and_then(service_at));
        services.extend(url.host().into_iter().flat_map(claimed_hosts));
        services.extend(url.port_u16().map(CalledService::NodePort));
        return services;
    }

    let service = &config["service"];
    match (service["namespace"].as_str(), service["name"].as_str()) {
        (Some(namespace), Some(name)) => {
            vec![CalledService::Named(FunctionId::new(namespace, name))]
        }
        _ => Vec::new(),
    }
}

/// Returns the forms in which a Service or an Ingress can claim a host.
fn claimed_hosts(host: &str) -> Vec<CalledService> {
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return vec![CalledService::Host(address.to_string().into())];
    }

    let name = host.trim_end_matches('.').to_ascii_lowercase();
    let mut hosts = vec![CalledService::Host(name.as_str().into())];
    // The wildcard of an Ingress stands for one label.
    if let Some((_, domain)) = name.split_once('.') {
        hosts.push(CalledService::Host(format!("*.{domain}").into()));
    }
    hosts
}

/// Returns the Service of a host that is an address, `NAME.NAMESPACE`, or has the labels
/// `NAME.NAMESPACE.svc`. The name of a pod may precede those, and any cluster domain may follow.
fn service_at(host: &str) -> Option<CalledService> {
    let host = host.to_ascii_lowercase();
    if let Ok(address) = host.trim_matches(['[', ']']).parse() {
        return Some(CalledService::At(address));
    }

    let labels: Vec<&str> = host.split('.').collect();
    match labels[..] {
        [_, "svc"] => None,
        [name, namespace] | [name, namespace, "svc", ..] | [_, name, namespace, "svc", ..] => {
            Some(CalledService::Named(FunctionId::new(namespace, name)))
        }
        _ => None,
    }
}

/// An object by which the API server may call a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtensionFacts {
    /// UID of the object.
    pub uid: Uid,
    /// Its kind and name, such as `APIService v1beta1.metrics.k8s.io`.
    pub title: String,
    /// The Services, which need not exist.
    pub services: BTreeSet<CalledService>,
}

impl ExtensionFacts {
    /// Extracts the facts, or returns `None` if the object refers to no Service.
    pub fn of(kind: ExtensionKind, object: DynamicObject) -> Option<Self> {
        let configs = kind.client_configs(&object.data).into_iter();
        let services: BTreeSet<CalledService> = configs.flat_map(called_services).collect();
        if services.is_empty() {
            return None;
        }

        Some(Self {
            uid: object.metadata.uid?.into(),
            title: format!("{} {}", kind.name(), object.metadata.name?),
            services,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{decoded, outlined};

    fn policy_service() -> CalledService {
        CalledService::Named(FunctionId::new("shop", "policy"))
    }

    fn without_hosts(facts: Option<ExtensionFacts>) -> BTreeSet<CalledService> {
        let mut services = facts.map(|facts| facts.services).unwrap_or_default();
        services.retain(|called| !matches!(called, CalledService::Host(_)));
        services
    }

    #[test]
    fn finds_the_service_of_each_kind() {
        let service = json!({"namespace": "shop", "name": "policy"});
        let webhook = json!({"clientConfig": {"service": service}});
        let by_url = json!({"clientConfig": {"url": "https://policy.example.com"}});
        let object = json!({
            "metadata": {"uid": "1", "name": "one"},
            "webhooks": [by_url, webhook],
            "spec": {"service": service, "conversion": {"webhook": webhook}},
        });
        let unrelated = json!({"metadata": {"uid": "2", "name": "two"}, "webhooks": []});

        for kind in ExtensionKind::ALL {
            let facts = ExtensionFacts::of(kind, decoded(&object));
            assert_eq!(without_hosts(facts), [policy_service()].into());
            assert_eq!(ExtensionFacts::of(kind, decoded(&unrelated)), None);
        }

        // The schemas of many operators exceed the bounds.
        assert!(ExtensionFacts::of(ExtensionKind::CustomResource, outlined(&object)).is_some());
    }

    #[test]
    fn finds_the_services_of_a_configuration_that_is_too_large_to_read() {
        let mut webhooks: Vec<Value> = (0..1000)
            .map(|number| {
                let service =
                    json!({"namespace": "shop", "name": "policy", "path": format!("/{number}")});
                json!({
                    "admissionReviewVersions": ["v1", "url"],
                    "clientConfig": {"caBundle": "x".repeat(2000), "service": service},
                    "objectSelector": {"matchLabels": {"url": "https://label.shop"}},
                })
            })
            .collect();
        webhooks.push(json!({
            "clientConfig": {"caBundle": "x".repeat(100_000), "url": "https://last.shop.svc/a,b"},
        }));
        let object = json!({"metadata": {"uid": "1", "name": "one"}, "webhooks": webhooks});

        let facts = ExtensionFacts::of(ExtensionKind::MutatingWebhooks, outlined(&object));

        let last = CalledService::Named(FunctionId::new("shop", "last"));
        assert_eq!(without_hosts(facts), [policy_service(), last].into());
    }

    #[test]
    fn the_outline_of_a_configuration_has_a_bounded_size() {
        let webhooks: Vec<Value> = (0..10_000)
            .map(|number| json!({"clientConfig": {"url": format!("https://{number}.shop")}}))
            .collect();

        let outline: DynamicObject = outlined(&json!({"metadata": {}, "webhooks": webhooks}));

        assert!((10_000..20_000).contains(&outline.data.to_string().len()));
    }

    #[test]
    fn finds_the_service_in_the_url_of_a_webhook() {
        for (url, is_found) in [
            ("https://policy.shop:8443", true),
            ("https://policy.shop.svc", true),
            ("https://policy.shop.svc:8443/validate", true),
            ("https://Policy.shop.svc.cluster.local./", true),
            ("https://policy-0.policy.shop.svc/", true),
            ("https://policy.shop.example/a.b.svc", false),
            ("https://shop.svc", false),
            ("not a URL", false),
        ] {
            let object = json!({
                "metadata": {"uid": "1", "name": "one"},
                "webhooks": [{"clientConfig": {"url": url}}],
            });

            let facts = ExtensionFacts::of(ExtensionKind::ValidatingWebhooks, decoded(&object));
            let mut services = without_hosts(facts);
            services.remove(&CalledService::NodePort(8443));

            let expected = BTreeSet::from_iter(is_found.then(policy_service));
            assert_eq!(services, expected, "{url}");
        }
    }
}
