//! The manifests of the simulated application. They are minimal, since decoding them takes most of
//! a seed's CPU time.

use serde_json::{Value, json};
use slimfaas_api_server_model::{ApiServerModel, ObjectKey, field_of, set_field};

pub(crate) const NAMESPACE: &str = "shop";
pub(crate) const NAMESPACE_LABEL: &str = "served";
pub(crate) const GROUP_ANNOTATION: &str = "SlimFaas/Group";
pub(crate) const TIMEOUT_ANNOTATION: &str = "SlimFaas/TimeoutSecondBeforeSetReplicasMin";
pub(crate) const CONSENT_ANNOTATION: &str = "SlimFaas/SafeToStop";
pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
pub(crate) const NODE: &str = "node";
/// Ends the tag of an image whose pods never become ready.
pub(crate) const BROKEN: &str = "broken";

/// The size of a running broker. It is not the default, so only a record can restore it.
pub(crate) const BROKER_SIZE: u64 = 2;

const IDLE_SECONDS: &str = "5";
const PORT: u16 = 8080;

/// A workload, the CronJob or an operator's resource. The last two count as one replica, or none
/// while they are stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Component {
    /// A Deployment with a Service, which the callers use.
    Web,
    /// A Deployment with `Recreate` and a `ReadWriteOnce` claim.
    Cache,
    /// A StatefulSet with a claim for each pod.
    Database,
    /// A Deployment with `SlimFaas/DrainSeconds`.
    Worker,
    /// A CronJob that is due each minute.
    Report,
    /// A resource that owns its pod, and stops by an annotation, as for CloudNativePG.
    Cluster,
    /// A resource that owns a StatefulSet, and stops by a number in its spec, as for RabbitMQ.
    Broker,
    /// A resource that keeps the worker up unless an annotation pauses it, as for KEDA.
    Scaler,
}

impl Component {
    const ALL: [Self; 8] = [
        Self::Web,
        Self::Cache,
        Self::Database,
        Self::Worker,
        Self::Report,
        Self::Cluster,
        Self::Broker,
        Self::Scaler,
    ];

    pub(crate) fn has_operator(self) -> bool {
        matches!(self, Self::Cluster | Self::Broker | Self::Scaler)
    }

    pub(crate) fn has_pods(self) -> bool {
        !matches!(self, Self::Report | Self::Scaler)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Cache => "cache",
            Self::Database => "database",
            Self::Worker => "worker",
            Self::Report => "report",
            Self::Cluster => "cluster",
            Self::Broker => "broker",
            Self::Scaler => "scaler",
        }
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|component| component.name() == name)
    }

    pub(crate) fn at(key: &ObjectKey) -> Option<Self> {
        Self::named(&key.name).filter(|component| component.key() == *key)
    }

    pub(crate) fn key(self) -> ObjectKey {
        let resource = match self {
            Self::Web | Self::Cache | Self::Worker => "deployments",
            Self::Database => "statefulsets",
            Self::Report => "cronjobs",
            Self::Cluster => "clusters",
            Self::Broker => "brokers",
            Self::Scaler => "scalers",
        };
        ObjectKey::new(resource, NAMESPACE, self.name())
    }

    /// Returns the replicas that an owner may declare, starting with the usual number.
    pub(crate) fn possible_replicas(self) -> &'static [u64] {
        match self {
            Self::Web => &[2, 1, 3],
            Self::Cache | Self::Report | Self::Cluster | Self::Broker | Self::Scaler => &[1, 0],
            Self::Database | Self::Worker => &[1, 0, 2],
        }
    }

    /// Returns the field of `spec` or the annotation that a sleep changes.
    pub(crate) fn field(self) -> &'static str {
        match self {
            Self::Report => "suspend",
            Self::Cluster | Self::Scaler => "example.com/stopped",
            Self::Broker => "size",
            _ => "replicas",
        }
    }

    /// Returns the value of [`Self::field`] that declares these replicas.
    pub(crate) fn value_for(self, replicas: u64) -> Value {
        match self {
            Self::Report => json!(replicas == 0),
            Self::Cluster | Self::Scaler => json!((replicas == 0).to_string()),
            Self::Broker => json!(replicas * BROKER_SIZE),
            _ => json!(replicas),
        }
    }

    pub(crate) fn replicas_in(self, object: &Value) -> Option<u64> {
        match field_of(object, self.field()) {
            value if self.has_operator() && !object.is_null() => {
                Some(u64::from(*value != self.value_for(0)))
            }
            Value::Bool(is_suspended) => Some(u64::from(!is_suspended)),
            replicas => replicas.as_u64(),
        }
    }

    /// Returns the tag of the image in an object of this component.
    pub(crate) fn tag_in(self, object: &Value) -> &str {
        match self {
            Self::Report => tag_of(&object["spec"]["jobTemplate"]["spec"]["template"]),
            _ => tag_of(&object["spec"]["template"]),
        }
    }

    /// Renders the manifest, which may omit the replicas.
    pub(crate) fn manifest(self, tag: &str, replicas: Option<u64>) -> Value {
        let template = self.template(tag);
        let mut spec = match self {
            Self::Report => {
                json!({"schedule": "* * * * *", "jobTemplate": {"spec": {"template": template}}})
            }
            _ => json!({"selector": {"matchLabels": {"app": self.name()}}, "template": template}),
        };

        match self {
            Self::Cache => spec["strategy"] = json!({"type": "Recreate"}),
            Self::Database | Self::Broker => {
                spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}}])
            }
            Self::Web | Self::Worker | Self::Report | Self::Cluster => {}
            Self::Scaler => spec["scaleTargetRef"] = json!({"name": Self::Worker.name()}),
        }

        let mut manifest = json!({"metadata": {"name": self.name()}, "spec": spec});
        if let Some(replicas) = replicas {
            set_field(&mut manifest, self.field(), &self.value_for(replicas));
        }
        manifest
    }

    fn template(self, tag: &str) -> Value {
        let mut metadata = json!({"labels": {"app": self.name()}});
        let mut container = json!({"name": "main", "image": format!("shop:{tag}")});
        match self {
            // The gateway trusts this probe, and so opens no connection of its own.
            Self::Web => {
                container["ports"] = json!([{"containerPort": PORT}]);
                container["readinessProbe"] = json!({"httpGet": {"port": PORT}});
            }
            Self::Cache | Self::Database | Self::Cluster | Self::Broker => {
                container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
            }
            Self::Worker => metadata["annotations"] = json!({"SlimFaas/DrainSeconds": "60"}),
            Self::Report | Self::Scaler => {}
        }

        let mut spec = json!({"containers": [container], "terminationGracePeriodSeconds": 30});
        if self == Self::Cache {
            let claim = json!({"claimName": self.name()});
            spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": claim}]);
        }
        json!({"metadata": metadata, "spec": spec})
    }
}

/// Returns the tag of the image in a pod or a pod template.
pub(crate) fn tag_of(pod: &Value) -> &str {
    let image = pod["spec"]["containers"][0]["image"].as_str();
    image.unwrap_or_default().trim_start_matches("shop:")
}

pub(crate) fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

pub(crate) fn namespace_key() -> ObjectKey {
    ObjectKey::new("namespaces", "", NAMESPACE)
}

/// Creates the objects that no release changes.
pub(crate) fn create_fixed_objects(api: &mut ApiServerModel) {
    let annotations = json!({
        GROUP_ANNOTATION: NAMESPACE,
        TIMEOUT_ANNOTATION: IDLE_SECONDS,
    });
    let metadata = json!({"labels": {NAMESPACE_LABEL: "true"}, "annotations": annotations});
    api.merge(&namespace_key(), &json!({"metadata": metadata}));

    let web = Component::Web.name();
    let service = json!({"spec": {
        "selector": {"app": web},
        "clusterIPs": ["192.0.2.1"],
        "ports": [{"port": PORT}],
    }});
    api.merge(&ObjectKey::new("services", NAMESPACE, web), &service);

    let claim = ObjectKey::new("persistentvolumeclaims", NAMESPACE, Component::Cache.name());
    api.merge(&claim, &json!({"spec": {"accessModes": ["ReadWriteOnce"]}}));
}
