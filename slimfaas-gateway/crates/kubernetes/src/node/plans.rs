//! Joins the function pods of the agent's node with the Services that select them, so that the
//! agent resolves the same port as the gateways. Otherwise it could take calls for scrapes, which
//! do not keep a function awake. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;

use super::objects::{AgentWatch, NodeChange, NodeService};
use super::pods::{LocalFunctionPod, WatchedPod};
use crate::object::Uid;
use crate::services::ServiceFacts;

/// Maximum number of cached Services in one namespace; Kubernetes is tested with as many.
const SERVICES_PER_NAMESPACE_MAX: usize = 5000;
/// Maximum number of labels in the selector of a cached Service. The API server has no limit.
const SELECTOR_LABELS_MAX: usize = 16;

/// An event of the watch of pods or of Services.
pub(super) enum PlanEvent {
    Pod(WatchedPod),
    Service(Uid, Box<Service>),
    /// An event without an object.
    Notice(NodeChange),
}

/// The inputs of the plans of one node's pods.
#[derive(Default)]
pub(super) struct NodePlans {
    pods: BTreeMap<Uid, Box<LocalFunctionPod>>,
    /// The Services with a selector, by namespace.
    services: BTreeMap<String, BTreeMap<Uid, ServiceFacts>>,
    /// The namespace of each of these Services.
    namespaces: BTreeMap<Uid, String>,
}

impl NodePlans {
    /// Applies an event, and returns the changes that follow for the agent.
    pub(super) fn apply(&mut self, event: PlanEvent) -> Vec<NodeChange> {
        match event {
            PlanEvent::Pod(pod) => vec![self.put_pod(pod)],
            PlanEvent::Service(uid, object) => self.set_service(uid, Some(*object)),
            PlanEvent::Notice(NodeChange::Gone(AgentWatch::Services, uid)) => {
                self.set_service(uid, None)
            }
            PlanEvent::Notice(change) => {
                if let NodeChange::Gone(AgentWatch::Pods, uid) = &change {
                    self.pods.remove(uid);
                }
                vec![change]
            }
        }
    }

    fn put_pod(&mut self, pod: WatchedPod) -> NodeChange {
        match pod {
            WatchedPod::LocalFunction(mut local) => {
                let services = self.services.get(&*local.pod.owner.namespace);
                local.replan(services.into_iter().flat_map(BTreeMap::values));

                let change = NodeChange::Pod(Box::new(local.pod.clone()));
                self.pods.insert(Uid::clone(&local.pod.uid), local);
                change
            }
            WatchedPod::Other(pod) => {
                // The annotations of a running pod can change.
                self.pods.remove(&pod.uid);
                NodeChange::Pod(pod)
            }
        }
    }

    /// Stores or removes a Service. Returns the pods whose rules change, and then the Service.
    fn set_service(&mut self, uid: Uid, object: Option<Service>) -> Vec<NodeChange> {
        let addresses = object.as_ref().and_then(NodeService::of);

        let mut versions = Vec::from_iter(self.remove_service(&uid));
        if let Some(facts) = object.and_then(bounded_facts) {
            self.insert_service(facts.clone());
            versions.push(facts);
        }

        let mut changes = self.replan_pods_of(&versions);
        changes.push(match addresses {
            Some(service) => NodeChange::Service(uid, Box::new(service)),
            None => NodeChange::Gone(AgentWatch::Services, uid),
        });
        changes
    }

    fn insert_service(&mut self, facts: ServiceFacts) {
        let services = self.services.entry(facts.namespace.clone()).or_default();
        if services.len() < SERVICES_PER_NAMESPACE_MAX {
            self.namespaces
                .insert(Uid::clone(&facts.uid), facts.namespace.clone());
            services.insert(Uid::clone(&facts.uid), facts);
        }
    }

    fn remove_service(&mut self, uid: &Uid) -> Option<ServiceFacts> {
        let namespace = self.namespaces.remove(uid)?;
        let services = self.services.get_mut(&namespace)?;

        let removed = services.remove(uid);
        if services.is_empty() {
            self.services.remove(&namespace);
        }
        removed
    }

    /// Plans the pods that one of the `changed` Services selects, and returns those that differ.
    fn replan_pods_of(&mut self, changed: &[ServiceFacts]) -> Vec<NodeChange> {
        let mut changes = Vec::new();
        for local in self.pods.values_mut() {
            if !changed.iter().any(|service| local.is_selected_by(service)) {
                continue;
            }

            let former = local.pod.clone();
            let services = self.services.get(&*local.pod.owner.namespace);
            local.replan(services.into_iter().flat_map(BTreeMap::values));
            if local.pod != former {
                changes.push(NodeChange::Pod(Box::new(local.pod.clone())));
            }
        }
        changes
    }
}

/// Reads a Service with a selector. Any tenant can write one, so its size is limited.
fn bounded_facts(object: Service) -> Option<ServiceFacts> {
    let mut facts = ServiceFacts::of(object)?;
    if facts.selector.is_empty() || facts.selector.len() > SELECTOR_LABELS_MAX {
        return None;
    }

    facts.traits.ports.truncate(NodeService::PORTS_MAX);
    facts.traits.ports.shrink_to_fit();
    Some(facts)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_config::url_template::UrlTemplates;
    use slimfaas_model::function::FunctionId;

    use super::*;
    use crate::index::{Index, PlanEnvironment};
    use crate::node::pods::PodAccess;
    use crate::workload::Workload;

    const GRPC: u16 = 9095;
    const HTTP: u16 = 3100;

    /// Returns a pod of Loki, which serves its API on a port that is named like a metrics port.
    fn loki() -> Value {
        json!({
            "metadata": {
                "uid": "pod", "namespace": "demo", "name": "loki",
                "labels": {"app": "loki"}, "annotations": {"SlimFaas/Function": "true"},
            },
            "spec": {"nodeName": "node", "containers": [{
                "name": "main",
                "ports": [
                    {"name": "grpc", "containerPort": GRPC},
                    {"name": "http-metrics", "containerPort": HTTP},
                ],
                "readinessProbe": {"httpGet": {"port": HTTP}},
            }]},
        })
    }

    fn service(uid: &str, app: &str, cluster_ip: &str) -> Service {
        let object = json!({
            "metadata": {"uid": uid, "namespace": "demo", "name": uid},
            "spec": {
                "selector": {"app": app}, "clusterIP": cluster_ip, "clusterIPs": [cluster_ip],
                "ports": [{"name": "grpc", "port": GRPC}, {"name": "http-metrics", "port": HTTP}],
            },
        });
        serde_json::from_value(object).unwrap()
    }

    fn pod_event() -> PlanEvent {
        let object = serde_json::from_value(loki()).unwrap();
        PlanEvent::Pod(WatchedPod::of(&object, "node").unwrap())
    }

    fn service_event(service: &Service) -> PlanEvent {
        let uid = service.metadata.uid.as_deref().unwrap();
        PlanEvent::Service(uid.into(), Box::new(service.clone()))
    }

    fn gone(watch: AgentWatch, uid: &str) -> PlanEvent {
        PlanEvent::Notice(NodeChange::Gone(watch, uid.into()))
    }

    /// Returns the pod's rules as the agent last received them.
    fn access_after(events: impl IntoIterator<Item = PlanEvent>) -> Box<PodAccess> {
        let mut plans = NodePlans::default();
        let mut access = None;
        for change in events.into_iter().flat_map(|event| plans.apply(event)) {
            if let NodeChange::Pod(pod) = change {
                access = pod.access;
            }
        }
        access.unwrap()
    }

    fn port_of_gateway(service: Service) -> Option<u16> {
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"uid": "deployment", "namespace": "demo", "name": "loki"},
            "spec": {"selector": {}, "template": loki()},
        });
        let templates = UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).unwrap();
        let mut index = Index::new(templates, PlanEnvironment::default());

        index.put_workload(Workload::of_manifest(&deployment).unwrap());
        index.set_service(&"loki".into(), ServiceFacts::of(service));
        index.plan(&FunctionId::new("demo", "loki"))?.port
    }

    #[test]
    fn agent_and_gateway_choose_the_same_port() {
        for (service, expected) in [
            (service("loki", "loki", "10.96.0.1"), HTTP),
            (service("loki", "loki", "None"), HTTP),
            (service("loki", "other", "10.96.0.1"), GRPC),
        ] {
            let pod_first = access_after([pod_event(), service_event(&service)]);
            let service_first = access_after([service_event(&service), pod_event()]);

            assert_eq!(port_of_gateway(service), Some(expected));
            assert_eq!(pod_first.call_ports, [expected]);
            assert_eq!(pod_first, service_first);
        }
    }

    #[test]
    fn calls_are_not_scrapes_while_the_service_exists() {
        let service = service("loki", "loki", "10.96.0.1");
        let deletion = gone(AgentWatch::Services, "loki");

        let with_service = access_after([pod_event(), service_event(&service)]);
        let after_deletion = access_after([pod_event(), service_event(&service), deletion]);

        assert!(!with_service.only_serves_metrics(HTTP));
        assert!(after_deletion.only_serves_metrics(HTTP));
    }

    #[test]
    fn a_service_does_not_bring_back_a_deleted_pod() {
        let mut plans = NodePlans::default();
        plans.apply(pod_event());
        plans.apply(gone(AgentWatch::Pods, "pod"));

        let changes = plans.apply(service_event(&service("loki", "loki", "10.96.0.1")));

        assert!(matches!(changes[..], [NodeChange::Service(..)]));
    }

    #[test]
    fn caches_a_limited_number_of_services_per_namespace() {
        let mut plans = NodePlans::default();

        for number in 0..=SERVICES_PER_NAMESPACE_MAX {
            plans.apply(service_event(&service(&number.to_string(), "app", "None")));
        }

        assert_eq!(plans.services["demo"].len(), SERVICES_PER_NAMESPACE_MAX);
        assert_eq!(plans.namespaces.len(), SERVICES_PER_NAMESPACE_MAX);
    }
}
