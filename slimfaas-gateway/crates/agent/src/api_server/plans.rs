//! Joins pods with their Namespace, which may make them members of a group, and the pods of the
//! agent's node with the Services that select them. So the agent resolves the same port as the
//! gateways; otherwise it could take calls for scrapes, which do not keep a function awake. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Service};
use kube::ResourceExt;
use slimfaas_config::annotations;
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_config::namespace_policy::NamespacePolicy;
use slimfaas_kube_objects::namespaces::apply_policy;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::services::ServiceFacts;

use super::objects::{AgentWatch, NamespaceLabels, NodeChange, NodeService};
use super::pods::{PlannedPod, WatchedPod};
use crate::limits::{AgentLimit, NamespaceAllowance};

/// Maximum number of cached Services in one namespace; Kubernetes is tested with as many.
const SERVICES_PER_NAMESPACE_MAX: usize = 5000;
/// Maximum number of labels in the selector of a cached Service. The API server has no limit.
const SELECTOR_LABELS_MAX: usize = 16;
/// Maximum memory for the Services of one namespace, which is enough for 5,000 ordinary ones.
const SERVICE_BYTES_MAX: u64 = 8 << 20;
/// Maximum memory for the slices of one namespace, of which gateways write at most 2,000.
const SLICE_BYTES_MAX: u64 = 4 << 20;
/// Maximum memory for the pods of one namespace on this node, which is enough for 500 ordinary ones.
const POD_BYTES_MAX: u64 = 4 << 20;

/// A Namespace with annotations for its pods.
#[derive(PartialEq)]
struct GroupNamespace {
    uid: Uid,
    name: Arc<str>,
    /// Name of the group, unless it is invalid.
    group: Option<Arc<str>>,
    annotations: NamespaceAnnotations,
}

impl GroupNamespace {
    fn of(object: &Namespace) -> Option<Self> {
        let inherited = NamespaceAnnotations::of(object.annotations());
        if inherited == NamespaceAnnotations::NONE {
            return None;
        }

        Some(Self {
            uid: object.uid()?.into(),
            name: object.name_any().into(),
            group: annotations::group_name(object.annotations()).map(Arc::from),
            annotations: inherited,
        })
    }
}

/// An event of the watch of Namespaces, policies, pods or Services.
pub(super) enum PlanEvent {
    Namespace(Box<Namespace>),
    Policy(Uid, Box<NamespacePolicy>),
    Pod(WatchedPod),
    Service(Uid, Box<Service>),
    /// An event that is no input of a plan.
    Notice(NodeChange),
}

/// The inputs of the plans of one node's pods.
#[derive(Default)]
pub(super) struct NodePlans {
    pods: BTreeMap<Uid, Box<PlannedPod>>,
    /// All Namespaces by name, before any policy is applied.
    namespaces: BTreeMap<String, Namespace>,
    policies: BTreeMap<Uid, NamespacePolicy>,
    /// The Namespaces with a group, by name.
    groups: BTreeMap<Arc<str>, GroupNamespace>,
    /// The Services with a selector, by namespace.
    services: BTreeMap<String, BTreeMap<Uid, ServiceFacts>>,
    service_allowance: NamespaceAllowance<SERVICE_BYTES_MAX>,
    slice_allowance: NamespaceAllowance<SLICE_BYTES_MAX>,
    pod_allowance: NamespaceAllowance<POD_BYTES_MAX>,
}

impl NodePlans {
    /// Applies an event, and returns the changes that follow for the agent.
    pub(super) fn apply(&mut self, event: PlanEvent) -> Vec<NodeChange> {
        match event {
            PlanEvent::Namespace(namespace) => self.put_namespace(*namespace),
            PlanEvent::Policy(uid, policy) => {
                self.policies.insert(uid, *policy);
                self.reapply_policies()
            }
            PlanEvent::Notice(NodeChange::Gone(AgentWatch::NamespacePolicies, uid)) => {
                self.policies.remove(&uid);
                self.reapply_policies()
            }
            PlanEvent::Notice(NodeChange::Gone(AgentWatch::AllNamespaces, uid)) => {
                self.namespaces
                    .retain(|_, object| object.metadata.uid.as_deref() != Some(&*uid));
                let mut changes = self.remove_group(&uid);
                changes.push(NodeChange::Gone(AgentWatch::AllNamespaces, uid));
                changes
            }
            PlanEvent::Pod(pod) => vec![self.put_pod(pod)],
            PlanEvent::Service(uid, object) => self.set_service(uid, Some(*object)),
            PlanEvent::Notice(NodeChange::Gone(AgentWatch::Services, uid)) => {
                self.set_service(uid, None)
            }
            PlanEvent::Notice(NodeChange::Slice(uid, slice)) => {
                let namespace = Arc::clone(&slice.function.namespace);
                if self.slice_allowance.admit(&uid, &namespace, &*slice) {
                    return vec![NodeChange::Slice(uid, slice)];
                }
                vec![
                    NodeChange::Exceeded(AgentLimit::Services, namespace),
                    NodeChange::Gone(AgentWatch::Slices, uid),
                ]
            }
            PlanEvent::Notice(change) => {
                if let NodeChange::Gone(AgentWatch::LocalPods | AgentWatch::Slices, uid) = &change {
                    self.slice_allowance.release(uid);
                    self.pod_allowance.release(uid);
                    self.pods.remove(uid);
                }
                vec![change]
            }
        }
    }

    fn reapply_policies(&mut self) -> Vec<NodeChange> {
        let namespaces = std::mem::take(&mut self.namespaces).into_values();
        namespaces
            .flat_map(|object| self.put_namespace(object))
            .collect()
    }

    fn put_namespace(&mut self, mut object: Namespace) -> Vec<NodeChange> {
        let name = object.name_any();
        object.metadata.managed_fields = None;
        object.metadata.annotations = Some(annotations::relevant(object.annotations()));
        self.namespaces.insert(name.clone(), object.clone());

        for policy in self.policies.values() {
            apply_policy(policy, &name, &mut object.metadata);
        }
        let Some(labels) = NamespaceLabels::of(&object) else {
            return Vec::new();
        };

        let mut changes = match GroupNamespace::of(&object) {
            Some(namespace) => self.put_group(namespace),
            None => self.remove_group(&labels.uid),
        };
        changes.push(NodeChange::Labels(labels));
        changes
    }

    fn put_group(&mut self, namespace: GroupNamespace) -> Vec<NodeChange> {
        let name = Arc::clone(&namespace.name);
        if self.groups.get(&name) == Some(&namespace) {
            return Vec::new();
        }

        self.groups.insert(Arc::clone(&name), namespace);
        self.replan_namespace(name)
    }

    fn remove_group(&mut self, uid: &Uid) -> Vec<NodeChange> {
        let removed = self
            .groups
            .extract_if(.., |_, namespace| namespace.uid == *uid)
            .next();
        match removed {
            Some((name, _)) => self.replan_namespace(name),
            None => Vec::new(),
        }
    }

    /// Returns the group of a namespace, and then its local pods with their new rules.
    fn replan_namespace(&mut self, namespace: Arc<str>) -> Vec<NodeChange> {
        let pods: Vec<_> = self
            .pods
            .extract_if(.., |_, local| local.pod.owner.namespace == namespace)
            .collect();

        let name = self.group_name(&namespace).map(Arc::from);
        let mut changes = vec![NodeChange::Group { namespace, name }];
        for (_, local) in pods {
            changes.push(self.put_pod(WatchedPod::Planned(local)));
        }
        changes
    }

    fn group_name(&self, namespace: &str) -> Option<&str> {
        self.groups.get(namespace)?.group.as_deref()
    }

    fn put_pod(&mut self, pod: WatchedPod) -> NodeChange {
        match pod {
            WatchedPod::Planned(mut local) => {
                match self.groups.get(&local.pod.owner.namespace) {
                    Some(namespace) => local.inherit(&namespace.annotations),
                    None => local.inherit(&NamespaceAnnotations::NONE),
                }
                let pod = &local.pod;
                if !self
                    .pod_allowance
                    .admit(&pod.uid, &pod.owner.namespace, &*local)
                {
                    let is_private = pod.access.as_ref().is_some_and(|access| access.is_guarded);
                    let reduced = Box::new(local.pod.without_rules(is_private));
                    return self.put_pod(WatchedPod::Other(reduced));
                }

                let services = self.services.get(&*local.pod.owner.namespace);
                local.replan(services.into_iter().flat_map(BTreeMap::values));

                let change = NodeChange::Pod(Box::new(local.pod.clone()));
                self.pods.insert(Uid::clone(&local.pod.uid), local);
                change
            }
            WatchedPod::Other(mut pod) => {
                pod.inherit_group(self.group_name(&pod.owner.namespace));
                // The annotations of a running pod can change.
                self.pods.remove(&pod.uid);
                self.pod_allowance.release(&pod.uid);
                NodeChange::Pod(pod)
            }
        }
    }

    /// Stores or removes a Service. Returns the pods whose rules change, and then the Service.
    fn set_service(&mut self, uid: Uid, object: Option<Service>) -> Vec<NodeChange> {
        let mut addresses = object.as_ref().and_then(NodeService::of);

        let mut versions = Vec::from_iter(self.remove_service(&uid));
        let mut changes = Vec::new();
        if let Some(facts) = object.and_then(ServiceFacts::of) {
            let namespace = facts.namespace.as_str().into();
            if !self
                .service_allowance
                .admit(&uid, &namespace, &(&facts, &addresses))
            {
                addresses = None;
                changes.push(NodeChange::Exceeded(AgentLimit::Services, namespace));
            } else if let Some(limit) = self.insert_service(facts.clone()) {
                changes.push(NodeChange::Exceeded(limit, namespace));
            }
            versions.push(facts);
        }

        changes.extend(self.replan_pods_of(&versions));
        changes.push(match addresses {
            Some(service) => NodeChange::Service(uid, Box::new(service)),
            None => NodeChange::Gone(AgentWatch::Services, uid),
        });
        changes
    }

    /// Stores a Service if it has a selector. Any tenant can write one, so their size and number
    /// are limited. Returns the limit that the Service exceeds.
    fn insert_service(&mut self, mut facts: ServiceFacts) -> Option<AgentLimit> {
        if facts.selector.is_empty() {
            return None;
        }
        if facts.selector.len() > SELECTOR_LABELS_MAX {
            return Some(AgentLimit::ServiceSize);
        }

        let services = self.services.entry(facts.namespace.clone()).or_default();
        if services.len() >= SERVICES_PER_NAMESPACE_MAX {
            return Some(AgentLimit::Services);
        }

        let has_too_many_ports = facts.traits.ports.len() > NodeService::PORTS_MAX;
        facts.traits.ports.truncate(NodeService::PORTS_MAX);
        facts.traits.ports.shrink_to_fit();

        services.insert(Uid::clone(&facts.uid), facts);
        has_too_many_ports.then_some(AgentLimit::ServiceSize)
    }

    fn remove_service(&mut self, uid: &Uid) -> Option<ServiceFacts> {
        let namespace = self.service_allowance.release(uid)?;
        let services = self.services.get_mut(&*namespace)?;

        let removed = services.remove(uid);
        if services.is_empty() {
            self.services.remove(&*namespace);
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_kube_objects::fixtures::ports::{HTTP, loki, port_choices, service};
    use slimfaas_kube_objects::fixtures::{decoded, outlined};

    use super::*;
    use crate::api_server::pods::{NodePod, PodAccess};

    fn pod_event() -> PlanEvent {
        let object = decoded(&loki());
        PlanEvent::Pod(WatchedPod::of(&object, "node").unwrap())
    }

    fn service_event(service: &Service) -> PlanEvent {
        let uid = service.metadata.uid.as_deref().unwrap();
        PlanEvent::Service(uid.into(), Box::new(service.clone()))
    }

    fn gone(watch: AgentWatch, uid: &str) -> PlanEvent {
        PlanEvent::Notice(NodeChange::Gone(watch, uid.into()))
    }

    /// Returns the pod as the agent last received it.
    fn pod_after(events: impl IntoIterator<Item = PlanEvent>) -> Box<NodePod> {
        let mut plans = NodePlans::default();
        let mut latest = None;
        for change in events.into_iter().flat_map(|event| plans.apply(event)) {
            if let NodeChange::Pod(pod) = change {
                latest = Some(pod);
            }
        }
        latest.unwrap()
    }

    fn access_after(events: impl IntoIterator<Item = PlanEvent>) -> Box<PodAccess> {
        pod_after(events).access.unwrap()
    }

    fn namespace_event() -> PlanEvent {
        let object = json!({"metadata": {
            "uid": "namespace", "name": "demo",
            "annotations": {"SlimFaas/Group": "staging", "SlimFaas/FreezeSeconds": "60"},
        }});
        PlanEvent::Namespace(Box::new(decoded(&object)))
    }

    /// Returns a ready pod without ports, with further `metadata`.
    fn worker_event(node: &str, kind: &str, metadata: &Value) -> PlanEvent {
        let mut object = json!({
            "metadata": {
                "uid": "pod", "namespace": "demo", "name": "worker-0",
                "ownerReferences": [{"kind": kind, "name": "worker", "controller": true}],
            },
            "spec": {"nodeName": node, "containers": [{"name": "main"}]},
            "status": {
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{"name": "main", "ready": true, "state": {"running": {}}}],
            },
        });
        json_patch::merge(&mut object["metadata"], metadata);
        PlanEvent::Pod(WatchedPod::of(&decoded(&object), "node").unwrap())
    }

    #[test]
    fn pods_follow_a_policy_in_any_order_of_events() {
        let worker = || worker_event("node", "StatefulSet", &json!({}));
        let namespace = || {
            let metadata = json!({"uid": "namespace", "name": "demo", "labels": {"env": "test"}});
            PlanEvent::Namespace(Box::new(decoded(&json!({"metadata": metadata}))))
        };
        let policy = |env: &str| {
            let policy = json!({
                "matchLabels": {"env": env}, "except": [],
                "joins": {"key": "served", "value": "yes"}, "annotations": {},
            });
            let policy = serde_json::from_str(&policy.to_string()).unwrap();
            PlanEvent::Policy("policy".into(), policy)
        };

        let member = pod_after([policy("test"), namespace(), worker()]);
        assert_eq!(member.group.as_ref().unwrap().to_string(), "demo/demo");
        assert_eq!(member, pod_after([worker(), namespace(), policy("test")]));

        for end in [
            policy("other"),
            gone(AgentWatch::NamespacePolicies, "policy"),
        ] {
            assert!(!pod_after([policy("test"), namespace(), worker(), end]).is_managed());
        }
    }

    #[test]
    fn all_nodes_agree_on_membership() {
        let plain = json!({});
        let own_group = json!({"annotations": {"SlimFaas/Group": "own"}});
        let foreign_group = json!({"annotations": {"SlimFaas/Group": "bank/staging"}});
        let opted_out = json!({"annotations": {"SlimFaas/Function": "false"}});
        let gateway = json!({"labels": {"app.kubernetes.io/name": "slimfaas"}});

        for (kind, metadata, group, is_managed) in [
            ("StatefulSet", &plain, Some("demo/staging"), true),
            ("CloneSet", &plain, Some("demo/staging"), true),
            ("Job", &plain, Some("demo/staging"), false),
            ("StatefulSet", &own_group, Some("demo/own"), true),
            ("StatefulSet", &foreign_group, None, false),
            ("StatefulSet", &opted_out, None, false),
            ("StatefulSet", &gateway, None, false),
            ("DaemonSet", &own_group, None, false),
            ("Node", &plain, None, false),
        ] {
            for node in ["node", "other"] {
                let pod = pod_after([namespace_event(), worker_event(node, kind, metadata)]);

                let found = pod.group.as_ref().map(ToString::to_string);
                assert_eq!(found.as_deref(), group, "{kind} {metadata}");
                assert_eq!(pod.is_managed(), is_managed, "{kind} {metadata}");
            }
        }
    }

    #[test]
    fn a_running_pod_joins_and_leaves_without_a_guard() {
        let metadata = json!({"annotations": {"SlimFaas/DefaultVisibility": "Private"}});
        let worker = || worker_event("node", "StatefulSet", &metadata);

        let joined = pod_after([worker(), namespace_event()]);
        assert_eq!(joined, pod_after([namespace_event(), worker()]));
        assert!(!joined.access.unwrap().is_guarded);
        assert_eq!(joined.freezable.unwrap().conflict, None);

        let left = pod_after([
            namespace_event(),
            worker(),
            gone(AgentWatch::AllNamespaces, "namespace"),
        ]);
        assert_eq!(left, pod_after([worker()]));
        assert_eq!(left.access, None);
    }

    #[test]
    fn a_pod_gets_the_relayed_networks_of_its_namespace() {
        let object = json!({"metadata": {
            "uid": "namespace", "name": "demo",
            "annotations": {"SlimFaas/RelayedCallers": "edge/*, 192.0.2.0/24"},
        }});
        let namespace = PlanEvent::Namespace(Box::new(decoded(&object)));

        let networks = access_after([pod_event(), namespace]).relayed_networks;

        assert_eq!(networks.len(), 1);
        assert!(networks[0].contains([192, 0, 2, 1].into()));
    }

    /// The gateway has the other half of this test.
    #[test]
    fn agent_and_gateway_choose_the_same_port() {
        for (service, expected) in port_choices() {
            let pod_first = access_after([pod_event(), service_event(&service)]);
            let service_first = access_after([service_event(&service), pod_event()]);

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
    fn the_only_port_of_a_member_is_for_scrapes_unless_a_service_calls_it() {
        let mut object = loki();
        object["metadata"]["annotations"] = json!({"SlimFaas/Group": "logs"});
        object["metadata"]["ownerReferences"] =
            json!([{"kind": "StatefulSet", "name": "loki", "controller": true}]);
        object["spec"]["containers"][0]["ports"] =
            json!([{"name": "http-metrics", "containerPort": HTTP}]);
        let object = decoded(&object);

        for (service, expected) in [
            (service("other", "other", "10.96.0.1"), true),
            (service("loki-metrics", "loki", "10.96.0.1"), true),
            (service("loki", "loki", "10.96.0.1"), false),
        ] {
            let pod = PlanEvent::Pod(WatchedPod::of(&object, "node").unwrap());
            let access = access_after([pod, service_event(&service)]);
            assert_eq!(access.only_serves_metrics(HTTP), expected, "{service:?}");
        }
    }

    #[test]
    fn a_pod_on_the_nodes_network_has_the_ports_of_its_annotation_and_its_services() {
        let mut object = loki();
        object["metadata"]["annotations"]["SlimFaas/Port"] = json!("7000");
        object["spec"]["hostNetwork"] = json!(true);
        object["spec"]["containers"] = json!([{"name": "main", "ports": [{"containerPort": 80}]}]);
        let object = decoded(&object);

        for (app, expected) in [
            ("other", vec![80, 7000]),
            ("loki", vec![80, HTTP, 7000, 9095]),
        ] {
            let pod = PlanEvent::Pod(WatchedPod::of(&object, "node").unwrap());
            let access = access_after([pod, service_event(&service(app, app, "10.96.0.1"))]);
            assert_eq!(access.host_ports, expected, "{app}");
        }
    }

    #[test]
    fn a_service_does_not_bring_back_a_deleted_pod() {
        let mut plans = NodePlans::default();
        plans.apply(pod_event());
        plans.apply(gone(AgentWatch::LocalPods, "pod"));

        let changes = plans.apply(service_event(&service("loki", "loki", "10.96.0.1")));

        assert!(matches!(changes[..], [NodeChange::Service(..)]));
    }

    #[test]
    fn caches_a_limited_number_of_services_per_namespace() {
        let mut plans = NodePlans::default();

        for number in 0..SERVICES_PER_NAMESPACE_MAX {
            plans.apply(service_event(&service(&number.to_string(), "app", "None")));
        }
        let changes = plans.apply(service_event(&service("last", "app", "None")));

        assert!(matches!(
            changes[0],
            NodeChange::Exceeded(AgentLimit::Services, _)
        ));
        assert_eq!(plans.services["demo"].len(), SERVICES_PER_NAMESPACE_MAX);
    }

    #[test]
    fn large_services_exhaust_only_the_memory_of_their_namespace() {
        let mut plans = NodePlans::default();
        let mut is_kept = |namespace: &str, name: &str| {
            let mut large = service(name, &"x".repeat(1_000_000), "10.96.0.1");
            large.metadata.namespace = Some(namespace.to_owned());
            matches!(
                plans.apply(service_event(&large))[..],
                [NodeChange::Service(..)]
            )
        };

        let kept = (0..10).filter(|number| is_kept("demo", &number.to_string()));
        assert_eq!(kept.count(), 8);
        assert!(is_kept("demo", "0"));
        assert!(is_kept("shop", "other"));
    }

    #[test]
    fn beyond_the_memory_of_its_namespace_only_a_private_pod_is_closed() {
        let large = |namespace: &str, uid: &str, visibility: &str| {
            let metadata = json!({
                "namespace": namespace, "uid": uid, "labels": {"large": "x".repeat(3 << 20)},
                "annotations": {"SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": visibility},
            });
            worker_event("node", "StatefulSet", &metadata)
        };
        let first = || large("demo", "1", "Public");
        let deletion = gone(AgentWatch::LocalPods, "1");

        let private = access_after([first(), large("demo", "2", "Private")]);
        assert!(private.is_guarded && private.is_gateways_only);
        let public = access_after([first(), large("demo", "2", "Public")]);
        assert!(!public.is_guarded && public.exceeded == [AgentLimit::PodSize]);

        let neighbour = access_after([first(), large("shop", "2", "Private")]);
        let successor = access_after([first(), deletion, large("demo", "2", "Private")]);
        assert!(neighbour.exceeded.is_empty() && successor.exceeded.is_empty());
    }

    #[test]
    fn a_pod_that_outgrows_the_bounds_is_closed_only_if_it_may_have_asked_for_that() {
        let large = "x".repeat(100_000);

        for (key, value, is_guarded) in [
            ("applied", &*large, false),
            ("SlimFaas/DefaultVisibility", "Private", true),
            ("SlimFaas/PathsStartWithVisibility", &*large, true),
        ] {
            let mut pod = loki();
            pod["metadata"]["annotations"][key] = json!(value);
            let outline = WatchedPod::of(&outlined(&pod), "node").unwrap();

            let access = access_after([pod_event(), PlanEvent::Pod(outline)]);

            assert_eq!(access.is_guarded, is_guarded, "{key}");
        }
    }
}
