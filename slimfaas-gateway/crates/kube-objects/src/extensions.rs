//! The objects by which the API server calls Services: admission webhooks, conversion webhooks and
//! APIServices. Pure.
//!
//! A wake needs the API server. So a workload behind such a Service may be unable to start once it
//! has stopped, and can fail the requests of all other namespaces meanwhile.

use std::collections::BTreeSet;

use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::Value;
use slimfaas_model::function::FunctionId;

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

    /// Returns the fields of an object that may refer to a Service.
    fn service_references(self, object: &Value) -> Vec<&Value> {
        let spec = &object["spec"];
        match self {
            Self::MutatingWebhooks | Self::ValidatingWebhooks => {
                let webhooks = object["webhooks"].as_array().into_iter().flatten();
                webhooks
                    .map(|webhook| &webhook["clientConfig"]["service"])
                    .collect()
            }
            Self::CustomResource => vec![&spec["conversion"]["webhook"]["clientConfig"]["service"]],
            Self::ApiService => vec![&spec["service"]],
        }
    }
}

/// An object by which the API server calls at least one Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtensionFacts {
    /// UID of the object.
    pub uid: Uid,
    /// Its kind and name, such as `APIService v1beta1.metrics.k8s.io`.
    pub title: String,
    /// The namespaces and names of the Services.
    pub services: BTreeSet<FunctionId>,
}

impl ExtensionFacts {
    /// Extracts the facts, or returns `None` if the object refers to no Service.
    pub fn of(kind: ExtensionKind, object: DynamicObject) -> Option<Self> {
        let mut services = BTreeSet::new();
        for service in kind.service_references(&object.data) {
            if let Some(namespace) = service["namespace"].as_str()
                && let Some(name) = service["name"].as_str()
            {
                services.insert(FunctionId::new(namespace, name));
            }
        }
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
        let unrelated = json!({"metadata": {"uid": "2", "name": "two"}, "webhooks": [by_url]});

        for kind in ExtensionKind::ALL {
            let facts = ExtensionFacts::of(kind, decoded(&object)).unwrap();
            assert_eq!(facts.services, [FunctionId::new("shop", "policy")].into());
            assert_eq!(ExtensionFacts::of(kind, decoded(&unrelated)), None);
        }

        // The schemas of many operators exceed the bounds.
        assert!(ExtensionFacts::of(ExtensionKind::CustomResource, outlined(&object)).is_some());
    }
}
