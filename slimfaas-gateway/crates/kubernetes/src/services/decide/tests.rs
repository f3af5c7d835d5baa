//! Follows a member from its manifests to its slices.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Value, json};
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_kube_objects::destination_rule::SubsetRule;
use slimfaas_kube_objects::fixtures::decoded;
use slimfaas_kube_objects::mesh::MeshSettings;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::services::slice::PodReference;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::plan::{
    AgentSupport, Conflict, FunctionPlan, Ineligible, Mesh, POD_NAMES_MAX, ServiceSupport,
};
use slimfaas_model::service::switch::SliceMode::{Active, Closing, Standby};
use slimfaas_platform::clock;

use super::*;
use crate::index::Index;
use crate::index::gateways::PlanEnvironment;

/// The StatefulSet `db`, which has two replicas while it is awake, and its leader.
struct Fixture {
    index: Index,
    state: SwitchedFunction,
    now: Instant,
    hold: RequestHold,
    agents_confirm: bool,
    last_address: u8,
}

fn id() -> FunctionId {
    FunctionId::new("shop", "db")
}

fn gateways() -> GatewayEndpoints {
    let endpoints = ["10.0.0.1", "fd00::1"].map(|ip| SliceEndpoint {
        address: ip.parse().unwrap(),
        node: None,
        hostname: None,
        target: Some(PodReference {
            namespace: "edge".into(),
            name: "slimfaas-0".into(),
        }),
    });
    GatewayEndpoints {
        endpoints: endpoints.into(),
        ..GatewayEndpoints::default()
    }
}

fn pod_spec() -> Value {
    json!({"nodeName": "n", "containers": [{
        "name": "main", "ports": [{"containerPort": 80}],
        "readinessProbe": {"httpGet": {"port": 80}},
    }]})
}

impl Fixture {
    /// Starts with a sleeping member, and a Service of its name with these changes to the spec.
    fn new(service: &Value) -> Self {
        let templates = UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).unwrap();
        let mut fixture = Self {
            index: Index::new(templates, PlanEnvironment::default()),
            state: SwitchedFunction::default(),
            now: clock::now(),
            hold: RequestHold::None,
            agents_confirm: false,
            last_address: 0,
        };
        fixture.scale("db", 0);
        fixture.add_service("db", service);
        fixture
    }

    fn scale(&mut self, name: &str, replicas: u32) {
        let metadata = json!({
            "labels": {"app": "db", "name": name},
            "annotations": {"SlimFaas/Group": "shop", "SlimFaas/SafeToStop": "true"},
        });
        let object = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet",
            "metadata": {"uid": name, "namespace": "shop", "name": name},
            "spec": {
                "replicas": replicas, "selector": {},
                "template": {"metadata": metadata, "spec": pod_spec()},
            },
        });
        self.index
            .put_workload(Workload::of_manifest(&object).unwrap());
    }

    /// Scales a workload up, and lets its first pod turn ready.
    fn start(&mut self, name: &str) {
        self.scale(name, 2);
        let pod = format!("{name}-0");
        let object = json!({
            "metadata": {
                "uid": pod, "namespace": "shop", "name": pod,
                "ownerReferences": [{"kind": "StatefulSet", "name": name, "controller": true}],
            },
            "spec": pod_spec(),
            "status": {
                "phase": "Running", "podIP": "10.0.1.1",
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{"name": "main", "ready": true, "state": {"running": {}}}],
            },
        });
        self.index.put_pod(PodFacts::of(&decoded(&object)).unwrap());
    }

    fn add_service(&mut self, name: &str, changes: &Value) {
        let mut spec = json!({"selector": {"app": "db"}, "ports": [{"port": 80}]});
        json_patch::merge(&mut spec, changes);
        self.create(json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec}));
    }

    fn create(&mut self, mut service: Value) {
        service["metadata"]["uid"] = service["metadata"]["name"].clone();
        let spec = &mut service["spec"];
        if spec["clusterIP"].is_null() && spec["clusterIPs"].is_null() {
            self.last_address += 1;
            spec["clusterIPs"] = json!([format!("10.96.0.{}", self.last_address)]);
        }

        let facts = ServiceFacts::of(decoded(&service)).unwrap();
        self.index.set_service(&Uid::clone(&facts.uid), Some(facts));
    }

    fn plan(&self) -> FunctionPlan {
        self.index.plan(&id()).unwrap()
    }

    fn observe(&mut self) -> SwitchFacts {
        let plan = self.plan();
        let report = self.index.report(&id()).unwrap();
        let facts = SwitchFacts {
            id: id(),
            now: self.now,
            addresses: self.index.addresses(&id(), &plan.traffic.routes, 2),
            routes: plan.traffic.routes,
            scale_to_zero: plan.sleep.scale_to_zero,
            hold: self.hold,
            pods: PodSummary {
                replicas_requested: report.replicas_requested,
                existing: report.pods.len(),
                has_ready: self.index.replicas(&id()).has_service_endpoint(),
                uncounted: None,
            },
        };
        self.state.track(&facts, |_| self.agents_confirm);
        facts
    }

    fn services(&mut self) -> FunctionServices {
        let facts = self.observe();
        self.state.services(&facts)
    }

    /// Carries out the leader's writes until none is left, and returns the slices of Service `db`.
    fn settle(&mut self, mode: SliceMode) -> Vec<ServiceSlice> {
        self.state.switch = Some(Switch::resume(mode, Duration::ZERO));
        for _ in 0..4 {
            let facts = self.observe();
            for frontend in &facts.addresses.frontends {
                for port in &frontend.ports {
                    self.state
                        .ports
                        .insert(frontend.target(&id(), port), 20_000 + port.number);
                }
            }

            let desired = self.state.desired_slices(&facts, &gateways());
            let Some(write) = self.state.plan_write(&desired, &facts.addresses) else {
                return self.state.slices_of("db").cloned().collect();
            };
            self.execute(write);
        }
        panic!("the writes do not end");
    }

    fn execute(&mut self, write: SliceWrite) {
        for slice in write.apply {
            let object = decoded(&slice.manifest(&OwnerReference::default()));
            self.state
                .slices
                .insert(slice.name.into(), ServiceSlice::of(&object).unwrap());
        }
        for name in write.delete {
            self.state.slices.remove(name.as_str());
        }
        for service in write.create_services {
            self.create(service.manifest(&OwnerReference::default()));
        }
        for name in write.delete_services {
            self.index.set_service(&name.into(), None);
        }
    }

    #[track_caller]
    fn check_records(&mut self, mode: SliceMode, expected: &[&str]) {
        let endpoints = self
            .settle(mode)
            .into_iter()
            .flat_map(|slice| slice.endpoints);
        let names: Vec<Arc<str>> = endpoints.filter_map(|endpoint| endpoint.hostname).collect();
        assert_eq!(names.join(","), expected.join(","));
    }
}

#[test]
fn each_port_but_that_of_metrics_wakes_in_each_family() {
    let mut fixture = Fixture::new(&json!({
        "clusterIPs": ["10.96.1.1", "fd01::1"],
        "ports": [
            {"name": "http", "port": 80},
            {"name": "ssh", "port": 22, "targetPort": 2222},
            {"name": "metrics", "port": 9090},
        ],
    }));
    fixture.index.gateways.environment.is_dual_stack = true;
    let metrics = json!({"ports": [{"name": "metrics", "port": 9187}]});
    fixture.add_service("db-metrics", &metrics);

    let slices = fixture.settle(Active);

    assert_eq!(fixture.state.slices.len(), 2);
    for slice in slices {
        let pod_ports: Vec<_> = slice
            .ports
            .iter()
            .filter_map(|port| port.pod_port)
            .collect();
        assert_eq!(pod_ports, [80, 2222]);
        assert_eq!(slice.endpoints[0].address.is_ipv6(), slice.is_ipv6);
    }
}

fn without_selector(target_type: &str) -> Value {
    let annotations = json!({
        "SlimFaas/Service": "db",
        "alb.ingress.kubernetes.io/target-type": target_type,
    });
    json!({
        "metadata": {"namespace": "shop", "name": "front", "annotations": annotations},
        "spec": {"ports": [{"port": 80}]},
    })
}

#[test]
fn only_a_service_whose_load_balancer_targets_pods_names_the_gateways_pods() {
    let gateway = gateways().endpoints.remove(0);

    for (target_type, expected) in [("ip", gateway.target), ("instance", None)] {
        let mut fixture = Fixture::new(&json!({}));
        fixture.create(without_selector(target_type));

        let switched = fixture.settle(Active);

        assert_eq!(switched[0].endpoints[0].target, None);
        let proxied = fixture.state.slices_of("front").next().unwrap();
        assert_eq!(proxied.endpoints[0].target, expected);
    }
}

#[test]
fn a_sleeping_member_loses_all_its_slices_while_its_namespace_is_in_a_mesh() {
    let mut fixture = Fixture::new(&json!({}));
    fixture.add_service("peers", &json!({"clusterIP": "None"}));
    fixture.create(without_selector("instance"));
    fixture.settle(Active);
    let slice_count = fixture.state.slices.len();

    let namespace = json!({"labels": {"istio-injection": "enabled"}});
    let settings = MeshSettings::of_namespace(&decoded(&namespace));
    assert_eq!(fixture.index.set_namespace_mesh("shop", settings), [id()]);
    assert_eq!(fixture.index.set_namespace_mesh("shop", settings), []);
    fixture.settle(Active);

    assert!(fixture.state.slices.is_empty());
    let plan = fixture.plan();
    assert_eq!(plan.mesh, Some(Mesh::IstioSidecar));
    assert_eq!(plan.sleep.scale_to_zero, ScaleToZero::WhenForced);
    assert!(plan.sleep.keeps_group_up);

    fixture
        .index
        .set_namespace_mesh("shop", MeshSettings::default());
    fixture.settle(Active);
    assert_eq!(fixture.state.slices.len(), slice_count);
}

#[test]
fn a_service_has_no_slice_while_any_rule_divides_it_into_subsets() {
    let mut fixture = Fixture::new(&json!({}));
    let mut now = clock::now();
    for (uid, host, affected) in [
        ("a", "db", vec![id()]),
        ("b", "*", vec![]),
        ("a", "web", vec![]),
    ] {
        let object = json!({
            "metadata": {"uid": uid, "namespace": "shop"},
            "spec": {"host": host, "subsets": [{"name": "v1"}]},
        });
        let rule = SubsetRule::of(decoded(&object)).unwrap();

        now += Duration::from_secs(10);
        fixture.index.put_subset_rule(rule);
        assert_eq!(fixture.index.apply_subset_rules(now), affected);
        assert_eq!(fixture.settle(Active), []);
        assert!(fixture.plan().sleep.keeps_group_up);
    }

    // Any tenant may write such a rule, so its changes take effect only at intervals.
    fixture.index.remove_subset_rule(&"b".into());
    assert_eq!(fixture.index.apply_subset_rules(now), []);
    let due = fixture.index.services.next_rule_update().unwrap();
    assert_eq!(fixture.index.apply_subset_rules(due), [id()]);
    assert_eq!(fixture.settle(Active).len(), 1);
    assert!(!fixture.plan().sleep.keeps_group_up);
}

#[test]
fn a_load_balancer_that_targets_pods_keeps_the_function_up() {
    let spec = json!({"type": "LoadBalancer", "loadBalancerClass": "eks.amazonaws.com/nlb"});
    let mut fixture = Fixture::new(&spec);

    assert_eq!(fixture.settle(Active), []);
    assert_eq!(fixture.services().all[0].state, ServiceState::NotUsed);
    let plan = fixture.plan();
    assert_eq!(plan.sleep.scale_to_zero, ScaleToZero::WhenForced);
    assert_eq!(
        plan.traffic.routes[0].eligibility,
        Err(Ineligible::PodLoadBalancer)
    );
}

#[test]
fn the_state_follows_the_slice_and_the_pods() {
    for (mode, replicas, has_pod, expected) in [
        (Standby, 1, true, ServiceState::Direct),
        (Closing(7), 1, true, ServiceState::Closing),
        (Closing(7), 0, true, ServiceState::Leaving),
        (Active, 0, false, ServiceState::Held),
        (Active, 1, false, ServiceState::Waking),
    ] {
        let mut fixture = Fixture::new(&json!({}));
        if has_pod {
            fixture.start("db");
        }
        fixture.scale("db", replicas);

        fixture.settle(mode);
        assert_eq!(fixture.services().all[0].state, expected);
    }
}

#[test]
fn any_service_that_cannot_wake_keeps_the_last_pod() {
    let mut fixture = Fixture::new(&json!({}));
    let blocker = fixture.services().stop_blocker;
    assert!(matches!(blocker, Some(StopBlocker::SliceNotWritten(_))));

    fixture.settle(Standby);
    assert_eq!(fixture.services().stop_blocker, None);

    fixture.add_service("dns", &json!({"ports": [{"port": 53, "protocol": "UDP"}]}));
    assert_eq!(
        fixture.services().stop_blocker,
        Some(StopBlocker::NoWakingService)
    );
}

#[test]
fn a_member_without_a_service_stops_only_if_its_group_can_wake() {
    let mut fixture = Fixture::new(&json!({"selector": {"name": "web"}}));
    assert_eq!(fixture.plan().conflicts, [Conflict::GroupUnreachable]);

    fixture.scale("web", 1);
    assert_eq!(fixture.plan().conflicts, []);
    assert_eq!(fixture.services(), FunctionServices::default());

    fixture.index.gateways.environment.agents = AgentSupport::NotReporting;
    let blocker = fixture.services().stop_blocker;
    assert_eq!(blocker, Some(StopBlocker::NoAgents));

    fixture.index.gateways.environment.services = ServiceSupport::Disabled;
    assert_eq!(fixture.plan().conflicts, [Conflict::GroupNeedsServices]);
}

#[test]
fn too_many_pod_names_are_a_conflict_of_their_member() {
    let mut fixture = Fixture::new(&json!({"clusterIP": "None"}));
    fixture.scale("db", POD_NAMES_MAX);
    assert_eq!(fixture.plan().conflicts, []);

    fixture.scale("db", POD_NAMES_MAX + 1);
    let conflict = Conflict::NoEligibleService {
        service: "db".to_owned(),
        reason: Ineligible::TooManyPodNames,
    };
    assert_eq!(fixture.plan().conflicts, [conflict]);
    assert_eq!(fixture.plan().sleep.scale_to_zero, ScaleToZero::WhenForced);

    let one_pod = json!({"statefulset.kubernetes.io/pod-name": "db-0"});
    fixture.add_service("db", &json!({"clusterIP": "None", "selector": one_pod}));
    assert_eq!(fixture.plan().conflicts, []);
}

#[test]
fn each_closing_holds_requests_for_a_limited_time() {
    let mut fixture = Fixture::new(&json!({}));

    for (mode, delay, expected) in [
        (Closing(1), Duration::ZERO, true),
        (Closing(1), HOLD_MAX, false),
        (Closing(2), Duration::ZERO, true),
        (Active, Duration::ZERO, false),
    ] {
        fixture.now += delay;
        fixture.settle(mode);
        assert_eq!(fixture.services().holds_requests, expected, "{mode:?}");
    }
}

#[test]
fn a_new_leader_resumes_from_the_slices() {
    let asleep = SwitchInput::default();
    let awake = SwitchInput {
        has_replicas: true,
        has_ready_pod: true,
        ..asleep
    };

    for (recorded, input, expected) in [
        (Standby, awake, Standby),
        (Closing(7), awake, Closing(7)),
        (Closing(7), asleep, Active),
        (Active, awake, Active),
    ] {
        let mut fixture = Fixture::new(&json!({}));
        fixture.settle(recorded);
        fixture.state.switch = None;

        fixture.state.step(&input);
        assert_eq!(fixture.state.switch.unwrap().mode(), expected, "{input:?}");
    }
}

#[test]
fn the_gateways_stay_active_while_they_hold_callers() {
    let mut switch = Switch::resume(Active, Duration::ZERO);

    for (seconds, holds_callers, expected) in
        [(0, true, Active), (60, true, Active), (61, false, Standby)]
    {
        switch.step(&SwitchInput {
            now: Duration::from_secs(seconds),
            has_replicas: true,
            has_ready_pod: true,
            holds_callers,
            ..SwitchInput::default()
        });
        assert_eq!(switch.mode(), expected);
    }
}

#[test]
fn a_stopped_member_leaves_a_shared_service_to_a_running_workload() {
    let mut fixture = Fixture::new(&json!({}));
    fixture.start("other");

    assert_eq!(fixture.settle(Closing(7))[0].mode, Closing(7));
    assert_eq!(fixture.settle(Active)[0].mode, Active);

    fixture.now += PROXY_LAG;
    assert_eq!(fixture.settle(Active)[0].mode, Standby);

    fixture.scale("other", 0);
    assert_eq!(fixture.settle(Active)[0].mode, Active);
}

#[test]
fn the_handover_lasts_from_the_sleep_to_its_confirmation_or_timeout() {
    for (agents_confirm, delay) in [(true, Duration::ZERO), (false, HANDOVER_TIMEOUT)] {
        let mut fixture = Fixture::new(&json!({}));
        fixture.hold = RequestHold::NonMembers;
        fixture.settle(Active);
        assert!(fixture.services().awaits_handover);

        fixture.start("db");
        let slice = fixture.settle(Active).remove(0);
        assert_eq!(slice.ready_pods, [IpAddr::from([10, 0, 1, 1])]);
        assert!(slice.holds_outsiders);
        assert!(fixture.services().awaits_handover);

        fixture.agents_confirm = agents_confirm;
        fixture.now += delay;
        assert!(!fixture.services().awaits_handover);
    }
}

#[test]
fn a_pod_name_resolves_from_the_closing_until_the_pod_has_a_record() {
    let mut fixture = Fixture::new(&json!({"clusterIP": "None", "ports": null}));
    fixture.scale("db", 2);
    fixture.check_records(Active, &[]);
    fixture.check_records(Closing(7), &["db-0", "db-1"]);
    assert_eq!(fixture.services().all.len(), 1);

    fixture.start("db");
    fixture.check_records(Active, &["db-0", "db-1"]);
    fixture.now += RECORD_OVERLAP;
    fixture.check_records(Active, &["db-1"]);
    fixture.check_records(Standby, &[]);

    fixture.index.set_service(&"db".into(), None);
    fixture.settle(Standby);
    assert!(fixture.state.slices.is_empty());
    assert!(!fixture.index.services.names_function(&id()));
}
