//! A DestinationRule of Istio that divides a Service into subsets. Pure.
//!
//! A subset selects endpoints by the labels of their pods, so it never contains a gateway. The pods
//! need not be in the mesh for that: it is enough that their callers are.

use std::sync::Arc;

use kube::api::{ApiResource, DynamicObject, GroupVersionKind};

use crate::object::{NAME_MAX, Uid};

/// Returns the API resource of DestinationRules, which only a cluster with Istio has.
pub fn api_resource() -> ApiResource {
    let kind = GroupVersionKind::gvk("networking.istio.io", "v1", "DestinationRule");
    ApiResource::from_gvk(&kind)
}

/// A DestinationRule that has subsets.
#[derive(Debug, PartialEq, Eq)]
pub struct SubsetRule {
    /// UID of the DestinationRule.
    pub uid: Uid,
    /// The Services that it divides.
    pub host: RuleHost,
}

/// The Services that the `host` of a DestinationRule names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuleHost {
    /// Namespace of the Services, which may differ from the rule's.
    pub namespace: Arc<str>,
    /// Name of the Service; `None` for a wildcard.
    service: Option<String>,
}

impl SubsetRule {
    /// Extracts the facts, or returns `None` if the rule has no subsets or names no Service.
    pub fn of(object: DynamicObject) -> Option<Self> {
        let spec = &object.data["spec"];
        let host = spec["host"].as_str()?;
        if spec["subsets"].as_array()?.is_empty() || host.len() > NAME_MAX {
            return None;
        }

        Some(Self {
            uid: object.metadata.uid?.into(),
            host: RuleHost::parse(host, &object.metadata.namespace?)?,
        })
    }
}

impl RuleHost {
    /// Returns the hosts that match a Service: its name, and the wildcard of its namespace.
    pub fn matching(namespace: &str, service: &str) -> [Self; 2] {
        [Self::new(namespace, service), Self::new(namespace, "*")]
    }

    /// Parses a host. A wildcard counts only in `own_namespace`, so that one object of a tenant
    /// cannot end the sleep of a whole other namespace.
    fn parse(host: &str, own_namespace: &str) -> Option<Self> {
        let labels: Vec<&str> = host.split('.').collect();
        match labels[..] {
            [service] => Some(Self::new(own_namespace, service)),
            ["*", namespace, "svc", ..] if namespace != own_namespace => None,
            [service, namespace, "svc", ..] => Some(Self::new(namespace, service)),
            ["*", "svc", ..] | ["*", "cluster", "local"] | ["*", "local"] => {
                Some(Self::new(own_namespace, "*"))
            }
            _ => None,
        }
    }

    fn new(namespace: &str, service: &str) -> Self {
        let service = match service {
            "*" => None,
            name => Some(name.to_owned()),
        };
        Self {
            namespace: namespace.into(),
            service,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::decoded;

    fn rule(namespace: &str, host: &str, subsets: &Value) -> Option<SubsetRule> {
        SubsetRule::of(decoded(&json!({
            "metadata": {"uid": "u", "namespace": namespace, "name": "rule"},
            "spec": {"host": host, "subsets": subsets},
        })))
    }

    #[test]
    fn a_host_names_services_by_a_short_name_a_full_name_or_a_wildcard() {
        let web = RuleHost::matching("shop", "web");

        for (namespace, host, expected) in [
            ("shop", "web", true),
            ("shop", "api", false),
            ("edge", "web", false),
            ("edge", "web.shop.svc.cluster.local", true),
            ("shop", "web.bank.svc.cluster.local", false),
            ("shop", "*.shop.svc.example.org", true),
            ("edge", "*.shop.svc.example.org", false),
            ("shop", "*", true),
            ("shop", "*.local", true),
            ("edge", "*.local", false),
            ("shop", "web.shop.example.org", false),
            ("shop", "*.example.org", false),
        ] {
            let rule = rule(namespace, host, &json!([{"name": "v1"}]));
            let matches = rule.is_some_and(|rule| web.contains(&rule.host));
            assert_eq!(matches, expected, "{host} in {namespace}");
        }
    }

    #[test]
    fn ignores_a_rule_without_subsets_or_with_an_overlong_host() {
        let overlong = "a".repeat(NAME_MAX + 1);

        assert_eq!(rule("shop", "web", &Value::Null), None);
        assert_eq!(rule("shop", "web", &json!([])), None);
        assert_eq!(rule("shop", &overlong, &json!([{"name": "v1"}])), None);
    }
}
