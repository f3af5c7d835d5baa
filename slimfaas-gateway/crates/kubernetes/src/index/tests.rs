mod operators;
mod work;

use serde_json::{Value, json};
use slimfaas_kube_objects::extensions::ExtensionKind;
use slimfaas_kube_objects::failure::{PendingStep, StartEvent};
use slimfaas_kube_objects::fixtures::decoded;
use slimfaas_kube_objects::pod_spec::traits;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Trust;
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::WorkloadKind;
use slimfaas_model::plan::{Conflict, Mesh, PodPorts};
use slimfaas_model::problem::Problem;
use slimfaas_model::scaling::autoscaler::Autoscaler;
use slimfaas_model::scaling::workload::{Rollout, WakeStep};
use slimfaas_model::service::{FunctionServices, ServiceState, ServiceStatus};
use slimfaas_model::spec::{Pause, UpstreamProtocol};
use slimfaas_platform::clock;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::Registry;
use slimfaas_registry::pod::{PodState, ThawStatus};
use slimfaas_registry::view::{Address, BaseUrl, Function};

use super::pods::{PORT_WAIT_MAX, ROUTING_DELAY, TERMINATION_MARGIN, digest};
use super::*;
use crate::readiness::{InitialDelay, ProbeState};
use slimfaas_ebpf::identity::workload_digest;
use slimfaas_kube_objects::pod::Stage;
use std::collections::BTreeMap;

const DEMO: &str = "demo";

/// A gateway whose pod has no controller.
const BARE_GATEWAY: ThisGateway<'_> = ThisGateway {
    namespace: DEMO,
    pod_name: "pod-own",
    workload: None,
};

pub(super) fn index() -> Index {
    index_with("http://{pod_ip}:{pod_port}")
}

fn index_with(url_template: &str) -> Index {
    let templates = UrlTemplates::parse(url_template, None).expect("a template");
    Index::new(templates, PlanEnvironment::default())
}

fn id(name: &str) -> FunctionId {
    FunctionId::new(DEMO, name)
}

/// A workload as the API server shows it; a function unless `annotations` is null.
fn workload(
    kind: WorkloadKind,
    uid: &str,
    name: &str,
    created: u32,
    annotations: Value,
) -> Workload {
    let object = json!({
        "apiVersion": "apps/v1", "kind": kind.as_str(),
        "metadata": {
            "uid": uid, "namespace": DEMO, "name": name,
            "creationTimestamp": format!("1970-01-01T00:00:{created:02}Z"),
        },
        "spec": {
            "replicas": 1, "selector": {}, "serviceName": "s",
            "template": {
                "metadata": {"annotations": annotations, "labels": {"app": name}},
                "spec": {"containers": [{"name": "main", "ports": [{"containerPort": 5000}]}]},
            },
        },
    });
    Workload::of_manifest(&object).expect("complete")
}

fn stateful_function(uid: &str, name: &str) -> Workload {
    let annotations = json!({"SlimFaas/Function": "true"});
    workload(WorkloadKind::StatefulSet, uid, name, 0, annotations)
}

/// Returns a StatefulSet that is no function.
fn stateful_set(uid: &str, name: &str) -> Workload {
    workload(WorkloadKind::StatefulSet, uid, name, 0, Value::Null)
}

fn function(uid: &str, name: &str) -> Workload {
    workload(
        WorkloadKind::Deployment,
        uid,
        name,
        0,
        json!({"SlimFaas/Function": "true"}),
    )
}

/// Returns a ready pod. Its controller is given as `Kind/name`.
fn ready_pod(uid: &str, controller: &str, ip: &str) -> PodFacts {
    let (kind, name) = controller.split_once('/').expect("a kind and a name");
    let owner = json!({"kind": kind, "name": name, "controller": true});
    let object = json!({
        "metadata": {
            "uid": uid, "namespace": DEMO, "name": format!("pod-{uid}"),
            "labels": {"pod-template-hash": name.rsplit('-').next()},
            "ownerReferences": [owner],
        },
        "spec": {"nodeName": "n", "containers": [{
            "name": "main", "ports": [{"containerPort": 5000}],
            "readinessProbe": {"httpGet": {"port": 5000}},
        }]},
        "status": {
            "phase": "Running", "podIP": ip,
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "main", "ready": true, "state": {"running": {}}}],
        },
    });

    PodFacts::of(&decoded(&object)).expect("complete")
}

/// Returns a running pod that has not passed the kubelet's probe.
fn unready_pod(uid: &str, controller: &str, ip: &str) -> PodFacts {
    PodFacts {
        ready: false,
        step: PendingStep::Probes("main".to_owned()),
        ..ready_pod(uid, controller, ip)
    }
}

fn names(index: &Index, function: &str) -> Vec<String> {
    let report = index.report(&id(function)).expect("a function");
    report.pods.iter().map(|pod| pod.name.to_string()).collect()
}

fn uid(text: &str) -> Uid {
    text.into()
}

fn states(index: &Index, name: &str) -> Vec<PodState> {
    index
        .report(&id(name))
        .expect("a function")
        .pods
        .into_iter()
        .map(|pod| pod.state)
        .collect()
}

const LISTENS: ProbeResult = ProbeResult {
    total_restarts: 0,
    port: 5000,
    state: ProbeState::Unready,
};
const PASSED: ProbeResult = ProbeResult {
    total_restarts: 0,
    port: 5000,
    state: ProbeState::Ready,
};

#[test]
fn the_shared_addresses_follow_the_pods() {
    let mut index = index();
    let addresses = Arc::clone(&index.pods.by_ip);
    let namespace_at =
        |host: u8| addresses.with_pod([10, 0, 0, host].into(), |pod| pod.namespace.to_string());

    index.put_pod(ready_pod("a", "Job/import", "10.0.0.1"));
    assert_eq!(namespace_at(1).as_deref(), Some(DEMO));

    let moved = ready_pod("a", "Job/import", "10.0.0.2");
    let uid = Uid::clone(&moved.uid);
    index.put_pod(moved);
    assert_eq!(namespace_at(1), None);
    assert_eq!(namespace_at(2).as_deref(), Some(DEMO));

    index.remove_pod(&uid);
    assert_eq!(namespace_at(2), None);
}

#[test]
fn the_end_of_a_pod_makes_its_address_new_again() {
    let running = || ready_pod("a", "Job/import", "10.0.0.1");
    let starting = || PodFacts {
        ip: None,
        ..running()
    };
    let ended = || PodFacts {
        stage: Stage::Ended,
        ..running()
    };
    let on_host = PodFacts {
        host_network: true,
        ..running()
    };

    for (change, former, current, is_new) in [
        ("deleted", running(), None, true),
        ("ended", running(), Some(ended()), true),
        ("ended without a report", starting(), Some(ended()), true),
        ("updated", running(), Some(running()), false),
        ("deleted after its end", ended(), None, false),
        ("deleted from the host network", on_host, None, false),
    ] {
        let mut index = index();
        let addresses = Arc::clone(&index.pods.by_ip);
        let first = clock::now();
        let later = first + ROUTING_DELAY;
        index.put_pod(former);
        addresses.unknown.record_call([10, 0, 0, 1].into(), first);

        match current {
            Some(pod) => index.put_pod(pod),
            None => index.remove_pod(&uid("a")),
        };

        let since = addresses.unknown.record_call([10, 0, 0, 1].into(), later);
        assert_eq!(since == later, is_new, "{change}");
    }
}

#[test]
fn replicas_share_their_ports_and_probes_only_if_those_are_equal() {
    let mut index = index();
    let mut changed = ready_pod("c", "StatefulSet/db", "10.0.0.3");
    changed.reduce_to_caller();
    index.put_pod(ready_pod("a", "StatefulSet/db", "10.0.0.1"));
    index.put_pod(ready_pod("b", "StatefulSet/db", "10.0.0.2"));
    index.put_pod(changed.clone());

    let stored = |name: &str| index.pods.get(&uid(name)).unwrap();
    assert!(Arc::ptr_eq(&stored("a").ports, &stored("b").ports));
    assert!(Arc::ptr_eq(&stored("a").serving, &stored("b").serving));
    assert_eq!(*stored("c"), changed);
}

#[test]
fn only_the_controller_tells_whether_a_release_has_old_pods() {
    for (status, has_old_pods) in [(Rollout::Unfinished, true), (Rollout::Complete, false)] {
        let mut index = index();
        let mut released = function("d1", "web");
        released.rollout = Some(status);
        index.put_workload(released);

        let state = index.report(&id("web")).expect("a function").workload;

        assert_eq!(state.rollout, Rollout::Unfinished);
        assert_eq!(state.has_old_pods, has_old_pods);
    }
}

#[test]
fn pods_belong_to_the_workload_that_controls_them_whatever_their_names() {
    let mut index = index();
    index.put_workload(function("d1", "fib"));

    // The pod of `fib-api` is seen before its Deployment.
    let affected = index.put_pod(unready_pod("b", "ReplicaSet/fib-api-1", "10.0.0.2"));
    assert_eq!(affected, Affected::default());
    let affected = index.put_workload(function("d2", "fib-api"));
    assert_eq!(affected, Affected::workload(id("fib-api")));

    let affected = index.put_pod(unready_pod("a", "ReplicaSet/fib-1", "10.0.0.1"));
    assert_eq!(affected, Affected::function(Some(id("fib"))));
    assert_eq!(names(&index, "fib"), ["pod-a"]);
    assert_eq!(names(&index, "fib-api"), ["pod-b"]);

    assert_eq!(
        index.remove_pod(&uid("a")),
        Affected::function(Some(id("fib")))
    );
    assert!(names(&index, "fib").is_empty());

    let affected = index.remove_workload(&uid("d1"));
    assert_eq!(affected, Affected::workload(id("fib")));
    assert!(index.report(&id("fib")).is_none());
}

#[test]
fn a_pod_behind_a_service_url_waits_for_the_kubelet() {
    let mut index = index_with("http://{function_name}");
    index.put_workload(stateful_function("s1", "fib"));

    index.put_pod(unready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    index.put_probe_result(&uid("a"), PASSED);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);

    index.put_pod(ready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
}

#[test]
fn own_probe_counts_only_until_kubernetes_reports_readiness() {
    let mut index = index();
    index.put_workload(stateful_function("s1", "fib"));

    index.put_pod(unready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    assert_eq!(states(&index, "fib"), [PodState::Starting]);

    index.put_probe_result(&uid("a"), LISTENS);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    assert_eq!(index.replicas(&id("fib")).probe_targets().len(), 1);

    index.put_probe_result(&uid("a"), PASSED);
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    check_port(&index, 5000, UpstreamProtocol::Http1);

    index.put_pod(ready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    assert!(index.replicas(&id("fib")).probe_targets().is_empty());

    // From now on only the readiness that Kubernetes reports counts.
    index.put_pod(unready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    index.put_pod(ready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    assert_eq!(states(&index, "fib"), [PodState::Ready]);

    // A restarted container must be probed again.
    let mut restarted = unready_pod("a", "StatefulSet/fib", "10.0.0.1");
    restarted.total_restarts = 1;
    index.put_pod(restarted);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    assert_eq!(
        index.put_probe_result(&uid("a"), PASSED),
        Affected::default()
    );

    index.put_probe_result(
        &uid("a"),
        ProbeResult {
            total_restarts: 1,
            ..PASSED
        },
    );
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
}

#[test]
fn pod_without_a_listener_is_not_ready() {
    let mut index = index();
    index.put_workload(function("d", "fib"));

    // Kubernetes calls it ready, since it has no probe.
    let mut unprobed = ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1");
    Arc::make_mut(&mut unprobed.serving).answers_on = None;
    index.put_pod(unprobed);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);

    index.put_probe_result(&uid("a"), LISTENS);
    assert_eq!(states(&index, "fib"), [PodState::Ready]);

    let mut ending = ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1");
    ending.stage = Stage::Terminating;
    index.put_pod(ending);
    assert_eq!(states(&index, "fib"), [PodState::Terminating]);
}

#[test]
fn a_terminating_pod_ends_soon_after_its_grace_period_although_it_stays() {
    let grace_period = std::time::Duration::from_secs(600);
    let mut index = index();
    index.put_workload(function("d", "fib"));
    let mut pod = ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1");
    index.put_pod(pod.clone());
    let pods = |index: &Index| reports::report(index, &id("fib")).unwrap().pods;
    let running = pods(&index).remove(0);

    pod.stage = Stage::Terminating;
    pod.terminating_until = Some(600);
    index.put_pod(pod.clone());
    let start = clock::now();
    index.advance(start, 0);
    index.advance(start + grace_period, 600);
    assert_eq!(running.find_end(&pods(&index)), None);

    let affected = index.advance(start + grace_period + TERMINATION_MARGIN, 630);
    assert_eq!(affected, [Affected::workload(id("fib"))]);
    assert!(running.find_end(&pods(&index)).is_some());

    pod.terminating_until = Some(1200);
    index.put_pod(pod);
    index.pods.remove(&uid("a"));
    assert_eq!(index.pods.next_deadline(), None);
}

/// A probe would thaw the pod if it is frozen.
#[test]
fn a_pod_that_answers_the_kubelet_is_not_probed() {
    let mut index = index();
    index.put_workload(function("d", "fib"));
    index.put_pod(ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1"));
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    assert!(index.replicas(&id("fib")).probe_targets().is_empty());
}

#[test]
fn readiness_gates_and_opaque_probes_wait_for_kubernetes() {
    let mut index = index();
    index.put_workload(function("d", "fib"));
    let mut gated = unready_pod("a", "ReplicaSet/fib-1", "10.0.0.1");
    gated.others_ready = false;
    let mut opaque = unready_pod("b", "ReplicaSet/fib-1", "10.0.0.2");
    Arc::make_mut(&mut opaque.serving).checks = None;

    index.put_pod(gated);
    index.put_pod(opaque.clone());
    index.put_probe_result(&uid("a"), PASSED);
    index.put_probe_result(&uid("b"), LISTENS);
    assert_eq!(
        states(&index, "fib"),
        [PodState::Starting, PodState::Starting]
    );

    opaque.ready = true;
    index.put_pod(opaque);
    assert_eq!(states(&index, "fib"), [PodState::Starting, PodState::Ready]);
}

#[test]
fn own_probe_counts_only_while_the_container_runs() {
    let mut index = index();
    index.put_workload(function("d", "fib"));
    let waiting = PodFacts {
        stage: Stage::Scheduled,
        ..unready_pod("a", "ReplicaSet/fib-1", "10.0.0.1")
    };

    index.put_pod(waiting);
    assert!(index.replicas(&id("fib")).probe_targets().is_empty());

    index.put_probe_result(&uid("a"), PASSED);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
}

fn ports(container: Value) -> PodPorts {
    traits::read_ports(
        &decoded(&json!({"containers": [container]})),
        &BTreeMap::new(),
    )
}

/// Returns a Service whose port 3000 speaks cleartext HTTP/2.
fn service(namespace: &str, app: &str) -> Option<ServiceFacts> {
    let port = json!({"port": 3000, "appProtocol": "kubernetes.io/h2c"});
    let object = json!({
        "metadata": {"uid": "s", "namespace": namespace, "name": "front"},
        "spec": {"selector": {"app": app}, "ports": [port]},
    });
    ServiceFacts::of(decoded(&object))
}

/// Checks how the gateway calls the pod of `fib`.
#[track_caller]
fn check_port(index: &Index, port: u16, protocol: UpstreamProtocol) {
    let report = index.report(&id("fib")).expect("a function");
    let address = Address::Socket(([10, 0, 0, 1], port).into());

    assert_eq!(report.pods[0].url, Some(BaseUrl::http(address)));
    assert_eq!(report.spec.protocol, protocol);
}

#[test]
fn port_and_protocol_follow_the_service() {
    let mut index = index();
    let private = json!({"SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": "Private"});
    index.put_workload(workload(WorkloadKind::Deployment, "d", "fib", 0, private));
    index.put_pod(ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1"));

    assert_eq!(index.set_service(&uid("s"), service("other", "fib")), []);
    assert_eq!(index.set_service(&uid("s"), service(DEMO, "other")), []);
    check_port(&index, 5000, UpstreamProtocol::Http1);

    assert_eq!(
        index.set_service(&uid("s"), service(DEMO, "fib")),
        [id("fib")]
    );
    check_port(&index, 3000, UpstreamProtocol::H2c);

    // A late result for the former port does not count.
    index.put_probe_result(&uid("a"), PASSED);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);

    assert_eq!(index.set_service(&uid("s"), None), [id("fib")]);
    check_port(&index, 5000, UpstreamProtocol::Http1);
}

fn caller(name: &str, trust: Trust) -> Option<Caller> {
    Some(Caller::Pod {
        workload: id(name),
        trust,
    })
}

#[test]
fn one_untrusted_pod_makes_its_workload_digest_untrusted() {
    let mut index = index();
    let trusted = ready_pod("a", "StatefulSet/web", "10.0.0.1");
    index.put_pod(PodFacts {
        uid: uid("b"),
        trust: Trust::Untrusted,
        ..trusted.clone()
    });
    index.put_pod(trusted);

    let elsewhere = workload_digest("other", "StatefulSet", "web");
    assert_eq!(index.identified(elsewhere, BARE_GATEWAY), None);

    let digest = workload_digest(DEMO, "StatefulSet", "web");
    for (trust, removed) in [(Trust::Untrusted, "b"), (Trust::Trusted, "a")] {
        assert_eq!(index.identified(digest, BARE_GATEWAY), caller("web", trust));
        index.remove_pod(&uid(removed));
    }
    assert_eq!(index.identified(digest, BARE_GATEWAY), None);
}

#[test]
fn the_port_of_a_probe_does_not_replace_a_closed_port() {
    let mut index = index();
    index.put_workload(function("d", "fib"));
    let mut facts = ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1");
    *Arc::make_mut(&mut facts.ports) = ports(json!({
        "name": "main", "ports": [{"containerPort": 5000}],
        "readinessProbe": {"httpGet": {"port": 5001}},
    }));
    Arc::make_mut(&mut facts.serving).answers_on = Some(5001);
    index.put_pod(facts);

    index.put_probe_result(
        &uid("a"),
        ProbeResult {
            port: 5001,
            ..PASSED
        },
    );
    assert_eq!(states(&index, "fib"), [PodState::Starting]);

    index.put_probe_result(&uid("a"), LISTENS);
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
}

#[test]
fn services_select_by_the_labels_that_controllers_add() {
    let workloads = [stateful_function("s", "fib"), function("d", "fib")];

    for (selector, expected) in [
        (
            json!({"statefulset.kubernetes.io/pod-name": "fib-0"}),
            [true, false],
        ),
        (
            json!({"statefulset.kubernetes.io/pod-name": "fib-db-0"}),
            [false, false],
        ),
        (
            json!({"app": "fib", "apps.kubernetes.io/pod-index": "0"}),
            [true, false],
        ),
        (
            json!({"app": "fib", "controller-revision-hash": "fib-5d8"}),
            [true, false],
        ),
        (
            json!({"app": "fib", "pod-template-hash": "5d8"}),
            [false, true],
        ),
        (json!({"pod-template-hash": "5d8"}), [false, false]),
    ] {
        let object = json!({
            "metadata": {"uid": "s", "namespace": DEMO, "name": "front"},
            "spec": {"selector": selector, "ports": [{"port": 80}]},
        });
        let service = ServiceFacts::of(decoded(&object)).expect("complete");

        assert_eq!(
            workloads.each_ref().map(|one| one.is_selected_by(&service)),
            expected,
            "{selector}"
        );
    }
}

fn with_minimum(replicas: &str) -> Workload {
    let annotations = json!({"SlimFaas/Function": "true", "SlimFaas/ReplicasMin": replicas});
    workload(WorkloadKind::Deployment, "d", "fib", 0, annotations)
}

#[test]
fn bad_annotations_keep_the_last_good_value() {
    let mut index = index();
    index.put_workload(with_minimum("2"));
    assert_eq!(index.put_workload(with_minimum("2")), Affected::default());

    index.put_workload(with_minimum("two"));
    let report = index.report(&id("fib")).expect("a function");
    assert_eq!(report.spec.replicas_min, 2);
    assert_eq!(report.problems.len(), 1);

    // A second update with the same invalid value keeps the last good one too.
    let mut scaled = with_minimum("two");
    scaled.replicas_requested = 5;
    index.put_workload(scaled);
    let report = index.report(&id("fib")).expect("a function");
    assert_eq!(report.spec.replicas_min, 2);
}

#[test]
fn older_workload_wins_a_name_conflict() {
    let mut index = index();
    let mut young = stateful_function("young", "fib");
    young.created_unix_seconds = 9;
    let mut old = function("old", "fib");
    old.created_unix_seconds = 1;

    index.put_workload(young.clone());
    index.put_workload(old.clone());
    assert_eq!(
        index.report(&id("fib")).expect("a function").kind,
        WorkloadKind::Deployment
    );

    let message = "the Deployment of this name is older and is the function fib; this one is not \
                   used: rename it";
    let problem = Problem::new("metadata.name", message);
    assert_eq!(
        index.workloads.problems(&id("fib")),
        [(&old, vec![]), (&young, vec![problem])]
    );

    index.remove_workload(&uid("old"));
    assert_eq!(
        index.report(&id("fib")).expect("a function").kind,
        WorkloadKind::StatefulSet
    );
}

#[test]
fn no_service_is_switched_for_a_name_that_two_workloads_share() {
    let member = json!({"SlimFaas/Function": "true", "SlimFaas/Group": "shop"});
    let plain = json!({"SlimFaas/Function": "true"});
    let service = json!({
        "metadata": {"namespace": DEMO, "name": "db", "uid": "service"},
        "spec": {"selector": {"app": "db"}, "ports": [{"port": 5000}], "clusterIPs": ["10.96.0.1"]},
    });

    for (older, younger, is_switched, stays_up) in [
        (member.clone(), member.clone(), false, true),
        (member, Value::Null, true, false),
        (plain.clone(), plain, false, false),
    ] {
        let mut index = index();
        index.put_workload(workload(WorkloadKind::Deployment, "old", "db", 1, older));
        index.put_workload(workload(WorkloadKind::StatefulSet, "new", "db", 2, younger));
        index.set_service(&uid("service"), ServiceFacts::of(decoded(&service)));

        let plan = index.plan(&id("db")).expect("a function");
        assert_eq!(plan.traffic.is_switched(), is_switched);
        assert_eq!(plan.conflicts.contains(&Conflict::SharedName), stays_up);
    }
}

#[test]
fn any_workload_can_be_depended_on() {
    let mut index = index();
    let mut mysql = workload(WorkloadKind::StatefulSet, "s", "mysql", 0, json!(null));
    assert_eq!(index.workload_ready(&id("mysql")), None);

    index.put_workload(mysql.clone());
    assert_eq!(index.workload_ready(&id("mysql")), Some(false));
    assert!(index.report(&id("mysql")).is_none());

    mysql.replicas_ready = 1;
    assert!(index.put_workload(mysql).dependency);
    assert_eq!(index.workload_ready(&id("mysql")), Some(true));
}

fn set_group(index: &mut Index) -> Vec<FunctionId> {
    let annotations = [("SlimFaas/Group".to_owned(), "shop".to_owned())].into();
    index.set_namespace(DEMO, NamespaceAnnotations::of(&annotations))
}

#[test]
fn workloads_join_and_leave_with_their_namespace() {
    let mut index = index();
    index.put_workload(stateful_set("s", "db"));
    index.namespaces.note_unreadable(DEMO);
    assert!(!index.namespaces.knows(DEMO));

    assert_eq!(set_group(&mut index), [id("db")]);
    assert_eq!(set_group(&mut index), []);

    index.namespaces.note_unreadable(DEMO);
    assert!(!index.report(&id("db")).expect("a member").spec.has_routes);

    index.set_namespace(DEMO, NamespaceAnnotations::NONE);
    assert!(index.report(&id("db")).is_none());
}

#[test]
fn the_dry_run_of_a_policy_gives_no_function_a_route() {
    let mut index = index();
    index.put_workload(function("f", "fib"));

    for (marker, has_routes) in [
        (slimfaas_config::annotations::OBSERVED, false),
        ("other", true),
    ] {
        let all = json!({"SlimFaas/Group": DEMO, "SlimFaas/DryRun": "true", marker: ""});
        let all: BTreeMap<String, String> =
            serde_json::from_str(&all.to_string()).expect("strings");
        index.set_namespace(DEMO, NamespaceAnnotations::of(&all));

        let report = index.report(&id("fib")).expect("a member");
        assert_eq!(report.spec.has_routes, has_routes);
    }
}

#[test]
fn the_gateway_is_no_member_whatever_its_labels() {
    let mut index = index();
    set_group(&mut index);
    index.put_workload(stateful_set("s", "slimfaas"));

    index.set_gateway_workload(gateways());
    assert!(index.report(&id("slimfaas")).is_none());
}

#[test]
fn a_function_keeps_its_name_against_an_older_member() {
    let mut index = index();
    let mut young = function("young", "fib");
    young.created_unix_seconds = 9;
    index.put_workload(young.clone());
    index.put_workload(stateful_set("old", "fib"));

    set_group(&mut index);
    assert_eq!(index.workloads.function_workload(&id("fib")), Some(&young));
}

#[test]
fn a_custom_resource_has_pods_an_autoscaler_and_annotations_of_its_own() {
    let object = json!({
        "apiVersion": "apps.kruise.io/v1alpha1", "kind": "CloneSet",
        "metadata": {
            "uid": "c", "namespace": DEMO, "name": "fib",
            "annotations": {"SlimFaas/Paused": "Stopped"},
        },
        "spec": {"replicas": 3, "volumeClaimTemplates": [{}], "template": {
            "metadata": {"annotations": {"SlimFaas/Function": "true", "SlimFaas/Paused": "Up"}},
            "spec": {"containers": [{"name": "main", "resources": {"limits": {"cpu": 1}}}]},
        }},
    });
    let workload = Workload::of_manifest(&object).expect("a workload");
    assert!(workload.lifecycle.deletes_claims);

    let mut index = index();
    index.put_workload(workload);
    index.put_pod(ready_pod("a", "CloneSet/fib", "10.0.0.1"));
    index.put_autoscaler(autoscaler("CloneSet", None, "X"));

    let report = index.report(&id("fib")).expect("a function");
    assert_eq!(report.replicas_requested, 3);
    assert_eq!(report.pods.len(), 1);
    assert_eq!(report.spec.pause, Some(Pause::Stopped));
    assert!(report.autoscaler.is_some());
}

fn is_routable(index: &Index) -> bool {
    let report = index.report(&id("fib")).expect("a function");
    report.workload.replicas_routable == Some(1)
}

/// Returns a pod of the StatefulSet `fib`, which is ready because it has no readiness probe.
fn unprobed_pod() -> PodFacts {
    let mut pod = ready_pod("a", "StatefulSet/fib", "10.0.0.1");
    Arc::make_mut(&mut pod.serving).answers_on = None;
    Arc::make_mut(&mut pod.serving).has_readiness_probe = false;
    pod
}

#[test]
fn a_dependency_is_ready_when_its_service_routes() {
    let start = clock::now();
    let mut index = index();
    let mut workload = stateful_function("s", "fib");
    workload.replicas_ready = 1;
    index.put_workload(workload);
    index.advance(start, 0);

    index.put_pod(unready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    index.put_probe_result(&uid("a"), PASSED);
    assert!(is_routable(&index), "no Service lags behind");

    index.set_service(&uid("s"), service(DEMO, "fib"));
    index.put_pod(ready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    assert!(!is_routable(&index));
    assert_eq!(index.workload_ready(&id("fib")), Some(false));

    let affected = index.advance(start + ROUTING_DELAY, 0);
    assert_eq!(affected, [Affected::workload(id("fib"))]);
    assert!(is_routable(&index));
    assert_eq!(index.workload_ready(&id("fib")), Some(true));
}

#[test]
fn a_member_without_a_service_is_probed_step_by_step() {
    let mut index = index();
    set_group(&mut index);
    index.put_workload(stateful_set("s", "fib"));
    index.put_pod(unready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    assert_eq!(index.replicas(&id("fib")).probe_targets().len(), 1);

    for (state, step) in [
        (ProbeState::Delayed, WakeStep::InitialDelay),
        (ProbeState::Unready, WakeStep::Program),
        (ProbeState::Ready, WakeStep::Kubelet),
    ] {
        index.put_probe_result(&uid("a"), ProbeResult { state, ..LISTENS });

        let report = index.report(&id("fib")).expect("a member");
        assert_eq!(report.workload.wake_step, Some(step));
        assert_eq!(is_routable(&index), state == ProbeState::Ready);
    }
}

#[test]
fn a_namespace_skips_the_initial_delay_only_without_a_ready_pod() {
    let delay = |index: &Index| index.replicas(&id("fib")).initial_delay();
    let mut index = index();
    set_group(&mut index);
    index.put_workload(stateful_set("s", "fib"));
    index.put_pod(unready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    assert_eq!(delay(&index), InitialDelay::Observe);

    let annotations = BTreeMap::from([
        ("SlimFaas/Group".to_owned(), "shop".to_owned()),
        ("SlimFaas/SkipInitialDelay".to_owned(), "true".to_owned()),
    ]);
    index.set_namespace(DEMO, NamespaceAnnotations::of(&annotations));
    assert_eq!(delay(&index), InitialDelay::Skip);

    index.put_pod(ready_pod("b", "StatefulSet/fib", "10.0.0.2"));
    assert_eq!(delay(&index), InitialDelay::Observe);
}

/// Returns the registry's function for a member whose pod has passed only the gateway's probe.
fn probed_member(cluster_ip: &str, state: ServiceState, awaits_handover: bool) -> Arc<Function> {
    let service = json!({
        "metadata": {"uid": "v", "namespace": DEMO, "name": "front"},
        "spec": {"selector": {"app": "fib"}, "clusterIP": cluster_ip, "ports": [{"port": 5000}]},
    });
    let mut index = index();
    set_group(&mut index);
    index.put_workload(stateful_set("s", "fib"));
    index.set_service(&uid("v"), ServiceFacts::of(decoded(&service)));
    index.put_pod(unready_pod("a", "StatefulSet/fib", "10.0.0.1"));
    index.put_probe_result(&uid("a"), PASSED);

    let status = ServiceStatus {
        name: "front".to_owned(),
        port: Some(5000),
        state,
        reason: String::new(),
    };
    let services = FunctionServices {
        all: vec![status],
        awaits_handover,
        ..FunctionServices::default()
    };
    let id = id("fib");
    let registry = Registry::new(DEMO);
    registry.put(index.report(&id).expect("a member"));
    registry.set_plan(&id, index.plan(&id).expect("a member"));
    registry.set_services(&id, services);
    Arc::clone(registry.view().function(&id).expect("a member"))
}

#[test]
fn the_gateways_probe_counts_only_where_services_follow_it() {
    for (cluster_ip, state, awaits_handover, expected) in [
        ("10.96.0.1", ServiceState::Waking, false, true),
        ("10.96.0.1", ServiceState::Waking, true, false),
        ("10.96.0.1", ServiceState::Direct, false, false),
        ("10.96.0.1", ServiceState::NotUsed, false, false),
        ("None", ServiceState::Waking, false, false),
    ] {
        let member = probed_member(cluster_ip, state, awaits_handover);
        assert_eq!(member.can_serve_group(), expected, "{cluster_ip} {state:?}");
        assert_eq!(member.replicas_started(), 0);
    }
}

#[test]
fn a_closed_port_is_awaited_for_a_limited_time() {
    for (workload, state) in [
        (stateful_function("s", "fib"), PodState::Starting),
        (stateful_set("s", "fib"), PodState::Ready),
    ] {
        let start = clock::now();
        let mut index = index();
        set_group(&mut index);
        index.put_workload(workload);
        index.set_service(&uid("s"), service(DEMO, "fib"));
        index.advance(start, 0);

        index.put_pod(unprobed_pod());
        index.advance(start + ROUTING_DELAY, 0);
        assert!(!is_routable(&index));
        assert_eq!(index.replicas(&id("fib")).probe_targets().len(), 1);

        index.advance(start + PORT_WAIT_MAX, 0);
        assert!(is_routable(&index));
        assert_eq!(states(&index, "fib"), [state]);
        assert_eq!(index.pods.next_deadline(), None);
    }
}

#[test]
fn a_workload_without_a_port_is_ready_when_kubernetes_says_so() {
    // A function may still listen on the default port, and gets no calls before it does.
    for (workload, state, probes) in [
        (stateful_function("s", "fib"), PodState::Starting, 1),
        (stateful_set("s", "fib"), PodState::Ready, 0),
    ] {
        let mut index = index();
        set_group(&mut index);
        index.put_workload(workload);
        index.advance(clock::now(), 0);
        index.put_pod(PodFacts {
            ports: Arc::default(),
            ..unprobed_pod()
        });

        assert!(is_routable(&index));
        assert_eq!(index.start_failure(&id("fib"), 0), None);
        let for_callers = index.replicas(&id("fib")).undeclared_port_failure();
        assert_eq!(for_callers.is_some(), state == PodState::Starting);
        assert_eq!(states(&index, "fib"), [state]);
        assert_eq!(index.replicas(&id("fib")).probe_targets().len(), probes);
    }
}

fn gateways() -> PodOwner {
    PodOwner::new(DEMO, "StatefulSet", "slimfaas")
}

#[track_caller]
fn check_caller(index: &Index, ip: &str, expected: Option<Caller>) {
    let gateway = ThisGateway {
        workload: Some(&gateways()),
        ..BARE_GATEWAY
    };
    let found = index.caller(ip.parse().unwrap(), gateway);
    assert_eq!(found, expected, "{ip}");
}

#[test]
fn the_pod_of_a_gateway_without_a_controller_is_external() {
    let mut index = index();
    let pod = ready_pod("own", "Pod/pod-own", "10.0.0.3");
    let tag = digest(&pod.owner);
    index.put_pod(pod);

    let by_address = index.caller([10, 0, 0, 3].into(), BARE_GATEWAY);
    assert!(by_address.unwrap().is_external());
    assert!(index.identified(tag, BARE_GATEWAY).unwrap().is_external());
}

#[test]
fn only_a_sidecar_in_its_own_pod_stops_a_gateway() {
    for (pod, mesh, is_stopped) in [
        ("own", Some(Mesh::Linkerd), true),
        ("own", Some(Mesh::IstioSidecar), true),
        ("own", Some(Mesh::IstioAmbient), false),
        ("own", None, false),
        ("peer", Some(Mesh::Linkerd), false),
    ] {
        let mut index = index();
        index.put_pod(PodFacts {
            mesh,
            ..ready_pod(pod, "StatefulSet/slimfaas", "10.0.0.3")
        });
        let gateway = ThisGateway {
            workload: Some(&gateways()),
            ..BARE_GATEWAY
        };

        assert_eq!(
            gateway.sidecar(&index.pods).is_some(),
            is_stopped,
            "{pod} {mesh:?}"
        );
    }
}

fn with_private_function() -> Index {
    let mut index = index();
    let private = json!({"SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": "Private"});
    index.put_workload(workload(WorkloadKind::Deployment, "d", "fib", 0, private));
    index
}

fn plan_problems(index: &Index) -> Vec<Problem> {
    let report = index.report(&id("fib")).unwrap();
    let plan = index.plan(&id("fib")).unwrap();
    plan.problems(&report.spec).collect()
}

#[test]
fn plans_report_the_mesh_of_the_gateways() {
    let mut index = with_private_function();
    index.set_gateway_workload(gateways());
    index.put_pod(PodFacts {
        mesh: Some(Mesh::IstioAmbient),
        ..ready_pod("g", "StatefulSet/slimfaas", "10.0.0.3")
    });

    assert_eq!(index.update_gateway_mesh(), [id("fib")]);
    assert_eq!(index.update_gateway_mesh(), []);
    assert!(
        plan_problems(&index)[0]
            .message
            .contains("the gateways' pods have Istio's ambient")
    );

    index.remove_pod(&uid("g"));
    assert_eq!(index.update_gateway_mesh(), [id("fib")]);
    assert_eq!(plan_problems(&index), []);
}

#[test]
fn the_problem_of_a_meshed_function_stays_the_same_until_its_pods_leave_the_mesh() {
    let plain = |name| ready_pod(name, "ReplicaSet/fib-1", "10.0.0.1");
    let meshed = |name| PodFacts {
        mesh: Some(Mesh::IstioAmbient),
        ..plain(name)
    };
    let mut index = with_private_function();
    index.put_pod(meshed("a"));
    let problems = plan_problems(&index);
    assert!(problems[0].message.contains("the function's pods have"));

    index.remove_pod(&uid("a"));
    assert_eq!(plan_problems(&index), problems, "asleep");

    index.put_pod(PodFacts {
        ip: None,
        ..plain("b")
    });
    assert_eq!(plan_problems(&index), problems, "waking");

    index.put_pod(meshed("b"));
    index.put_pod(plain("c"));
    assert_eq!(plan_problems(&index), problems, "during a rollout");

    index.remove_pod(&uid("b"));
    assert_eq!(plan_problems(&index), []);
}

#[test]
fn callers_are_known_by_the_exact_address_of_their_pod() {
    let mut index = index();
    let untrusted = json!({"SlimFaas/Function": "true", "SlimFaas/DefaultTrust": "Untrusted"});
    index.put_workload(workload(WorkloadKind::Deployment, "d", "fib", 0, untrusted));
    index.put_pod(ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1"));
    index.put_pod(ready_pod("j", "Job/import-1", "10.0.0.2"));
    index.put_pod(ready_pod("g", "StatefulSet/slimfaas", "10.0.0.3"));
    index.put_pod(ready_pod("x", "DaemonSet/logger", "10.0.0.4"));
    let mut on_host = ready_pod("h", "DaemonSet/logger", "10.0.0.5");
    on_host.host_network = true;
    index.put_pod(on_host);

    check_caller(&index, "10.0.0.1", caller("fib", Trust::Untrusted));
    check_caller(&index, "10.0.0.10", None);
    check_caller(
        &index,
        "10.0.0.2",
        Some(Caller::Job {
            job: id("import-1"),
        }),
    );
    check_caller(&index, "10.0.0.3", Some(Caller::Gateway));
    check_caller(&index, "10.0.0.4", caller("logger", Trust::Trusted));
    check_caller(&index, "10.0.0.5", None);

    // An address that two pods share identifies neither, until one of them has ended.
    let mut reused = ready_pod("b", "ReplicaSet/fib-1", "10.0.0.4");
    index.put_pod(reused.clone());
    check_caller(&index, "10.0.0.4", None);

    reused.stage = Stage::Ended;
    index.put_pod(reused);
    check_caller(&index, "10.0.0.4", caller("logger", Trust::Trusted));

    index.remove_pod(&uid("x"));
    check_caller(&index, "10.0.0.4", None);
}

/// Returns which of three gateways should no longer exist.
fn excluded(index: &Index) -> [bool; 3] {
    let desired = index.desired_pods(&gateways());
    ["slimfaas-0", "slimfaas-1", "slimfaas-2"].map(|name| desired.exclude(name))
}

fn scale_gateways(index: &mut Index, replicas: u32) {
    let mut set = stateful_set("gw", "slimfaas");
    set.replicas_requested = replicas;
    index.put_workload(set);
}

#[test]
fn only_a_scale_down_excludes_a_gateway_of_a_stateful_set() {
    let mut index = index();
    scale_gateways(&mut index, 3);
    // The other pods are gone for the moment.
    index.put_pod(ready_pod("g", "StatefulSet/slimfaas", "10.0.0.3"));
    assert_eq!(excluded(&index), [false, false, false]);

    scale_gateways(&mut index, 1);
    assert_eq!(excluded(&index), [false, true, true]);

    // Scaled to zero, all pods may come back.
    scale_gateways(&mut index, 0);
    assert_eq!(excluded(&index), [false, false, false]);

    scale_gateways(&mut index, 2);
    assert_eq!(excluded(&index), [false, false, true]);

    index.remove_workload(&uid("gw"));
    assert_eq!(excluded(&index), [false, false, false]);
}

#[test]
fn a_gateway_of_a_replica_set_that_ends_is_excluded() {
    let mut index = index();
    let mut ending = ready_pod("b", "ReplicaSet/slimfaas", "10.0.0.2");
    index.put_pod(ready_pod("a", "ReplicaSet/slimfaas", "10.0.0.1"));
    index.put_pod(ending.clone());
    let owner = index
        .pods
        .controller_of(DEMO, "pod-a")
        .expect("it has one")
        .clone();
    assert!(!index.desired_pods(&owner).exclude("pod-b"));

    ending.stage = Stage::Terminating;
    index.put_pod(ending);
    let desired = index.desired_pods(&owner);
    assert!(!desired.exclude("pod-a"));
    assert!(desired.exclude("pod-b"));
}

/// Returns an autoscaler of the workload `fib` of this kind, which an object of the kind `owner`
/// has created.
fn autoscaler(kind: &str, min_replicas: Option<u32>, owner: &str) -> AutoscalerFacts {
    let owner = json!({"apiVersion": "v1", "kind": owner, "name": "o", "uid": "o"});
    let target = json!({"apiVersion": "apps/v1", "kind": kind, "name": "fib"});
    let object = json!({
        "metadata": {"name": "hpa", "namespace": "demo", "uid": "h", "ownerReferences": [owner]},
        "spec": {"maxReplicas": 9, "minReplicas": min_replicas, "scaleTargetRef": target},
    });
    AutoscalerFacts::of(decoded(&object)).expect("complete")
}

fn scaled_by(index: &Index) -> Option<Arc<Autoscaler>> {
    index.report(&id("fib")).expect("a function").autoscaler
}

#[test]
fn an_autoscaler_belongs_to_the_workload_that_it_targets() {
    let mut index = index();
    index.put_workload(function("d", "fib"));

    let affected = index.put_autoscaler(autoscaler("StatefulSet", Some(2), "X"));
    assert_eq!(affected, [id("fib")]);
    assert_eq!(scaled_by(&index), None, "another workload of this name");

    let plain = autoscaler("Deployment", None, "X");
    assert_eq!(index.put_autoscaler(plain.clone()), [id("fib"), id("fib")]);
    assert!(!scaled_by(&index).unwrap().is_keda);
    assert_eq!(scaled_by(&index).unwrap().replicas_min, 1);
    assert_eq!(index.put_autoscaler(plain), [], "nothing new");

    let affected = index.put_autoscaler(autoscaler("Deployment", Some(0), "ScaledObject"));
    assert_eq!(affected, [id("fib")]);
    assert!(scaled_by(&index).unwrap().is_keda);
    assert_eq!(scaled_by(&index).unwrap().replicas_min, 0);

    assert_eq!(index.remove_autoscaler(&uid("h")).function, Some(id("fib")));
    assert_eq!(scaled_by(&index), None);
}

fn reason(index: &Index, now: i64) -> Option<String> {
    Some(index.start_failure(&id("db"), now)?.reason)
}

fn severity(index: &Index) -> Option<FailureSeverity> {
    Some(index.start_failure(&id("db"), 0)?.severity)
}

#[test]
fn past_failures_do_not_explain_later_starts() {
    let mut index = index();
    index.put_workload(stateful_set("s", "db"));
    for (about, reason) in [("s", "FailedCreate"), ("a", "FailedMount")] {
        let metadata = json!({
            "namespace": DEMO, "uid": reason, "creationTimestamp": "1970-01-01T00:00:00Z",
        });
        let event =
            json!({"metadata": metadata, "involvedObject": {"uid": about}, "reason": reason});
        index
            .failures
            .events
            .put(StartEvent::of(decoded(&event)).expect("about a start"));
    }
    assert_eq!(reason(&index, 0).as_deref(), Some("FailedCreate"));

    let running = unready_pod("a", "StatefulSet/db", "10.0.0.1");
    index.put_pod(PodFacts {
        ip: None,
        stage: Stage::Scheduled,
        ..running.clone()
    });
    assert_eq!(reason(&index, 0).as_deref(), Some("FailedMount"));

    index.put_pod(running.clone());
    assert_eq!(reason(&index, 0).as_deref(), Some("ContainersNotReady"));

    let failure = Some(StartFailure::new(FailureSeverity::Delayed, "Evicted", "").into());
    index.put_pod(PodFacts {
        uid: uid("b"),
        stage: Stage::Ended,
        failure,
        evicted_at: Some(0),
        ..running
    });
    assert_eq!(reason(&index, 59).as_deref(), Some("Evicted"));
    assert_eq!(reason(&index, 60).as_deref(), Some("ContainersNotReady"));
}

#[test]
fn an_announced_node_explains_a_pod_until_it_is_scheduled() {
    use FailureSeverity::{AwaitsNode, Delayed, Slow};
    for reason in ["Nominated", "TriggeredScaleUp"] {
        let mut index = index();
        index.put_workload(stateful_set("s", "db"));
        let scheduled = PodFacts {
            ip: None,
            stage: Stage::Scheduled,
            ..unready_pod("a", "StatefulSet/db", "10.0.0.1")
        };
        index.put_pod(PodFacts {
            stage: Stage::Pending(Some("Unschedulable".to_owned())),
            failure: Some(StartFailure::new(Delayed, "Unschedulable", "").into()),
            ..scheduled.clone()
        });
        assert_eq!(severity(&index), Some(Delayed));

        let metadata =
            json!({"namespace": DEMO, "uid": "e", "creationTimestamp": "1970-01-01T00:00:00Z"});
        let about = json!({"uid": &*scheduled.uid});
        let event = json!({"metadata": metadata, "involvedObject": about, "reason": reason});
        let event = StartEvent::of(decoded(&event)).expect("about a start");
        index.failures.events.put(event);
        assert_eq!(severity(&index), Some(AwaitsNode));

        index.put_pod(scheduled);
        assert_eq!(severity(&index), Some(Slow));
    }
}

#[test]
fn repeated_rejections_are_broken_until_a_pod_is_admitted() {
    use FailureSeverity::{Broken, Delayed, Slow};
    let mut index = index();
    index.put_workload(stateful_set("s", "db"));
    assert_eq!(severity(&index), Some(Slow));

    for (name, expected) in [("a", Delayed), ("b", Delayed), ("c", Broken)] {
        let failure = Some(StartFailure::new(Delayed, "SysctlForbidden", "").into());
        let rejected = PodFacts {
            stage: Stage::Ended,
            failure,
            evicted_at: Some(0),
            ..unready_pod(name, "StatefulSet/db", "10.0.0.1")
        };

        index.put_pod(rejected.clone());
        index.put_pod(rejected);
        index.remove_pod(&uid(name));
        assert_eq!(severity(&index), Some(expected), "{name}");
    }

    index.put_pod(unready_pod("d", "StatefulSet/db", "10.0.0.1"));
    assert_eq!(severity(&index), Some(Delayed));
}

/// Returns an index with the freezable function `fib` and its ready pod `a`.
fn index_with_freezable_pod() -> Index {
    let annotations = json!({"SlimFaas/Function": "true", "SlimFaas/FreezeSeconds": "60"});
    let mut index = index();
    index.put_workload(workload(
        WorkloadKind::Deployment,
        "d1",
        "fib",
        0,
        annotations,
    ));
    index.put_pod(ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1"));
    index
}

fn lost_pods(index: &Index) -> u32 {
    index
        .report(&id("fib"))
        .expect("a function")
        .workload
        .lost_pods
}

#[test]
fn only_a_freezable_function_counts_the_pods_of_a_lost_node() {
    let mut index = index_with_freezable_pod();
    assert_eq!(lost_pods(&index), 0);

    index.put_pod(PodFacts {
        ready: false,
        is_node_lost: true,
        ..ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1")
    });
    assert_eq!(lost_pods(&index), 1);

    index.put_workload(function("d1", "fib"));
    assert_eq!(lost_pods(&index), 0);
}

#[test]
fn a_pod_whose_thaw_is_unconfirmed_is_lost_while_its_probe_fails() {
    let mut index = index_with_freezable_pod();
    let unconfirmed = |_: &str| ThawStatus::Unconfirmed(Tick(1000));

    for (now, probes, state, lost) in [
        (Tick(2000), 0, PodState::Ready, 0),
        (Tick(4000), 1, PodState::Ready, 0),
        (Tick(9000), 1, PodState::Starting, 1),
    ] {
        index.check_thaws(&id("fib"), unconfirmed, now);
        assert_eq!(
            index.replicas(&id("fib")).probe_targets().len(),
            probes,
            "{now:?}"
        );
        assert_eq!(states(&index, "fib"), [state], "{now:?}");
        assert_eq!(lost_pods(&index), lost, "{now:?}");
    }

    // Neither an expired report, nor an update of the pod, nor an open port shows that it runs.
    index.check_thaws(&id("fib"), |_| ThawStatus::Unknown, Tick(70_000));
    index.put_pod(ready_pod("a", "ReplicaSet/fib-1", "10.0.0.1"));
    index.put_probe_result(&uid("a"), LISTENS);
    assert_eq!(lost_pods(&index), 1);

    index.put_probe_result(&uid("a"), PASSED);
    assert!(!index.check_thaws(&id("fib"), unconfirmed, Tick(80_000)));
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    assert_eq!(index.replicas(&id("fib")).probe_targets(), []);
}

#[test]
fn a_late_confirmation_recovers_a_pod_that_never_passes_the_probe() {
    let mut index = index_with_freezable_pod();
    for now in [Tick(4000), Tick(9000)] {
        index.check_thaws(&id("fib"), |_| ThawStatus::Unconfirmed(Tick(1000)), now);
    }
    assert_eq!(lost_pods(&index), 1);

    assert!(index.check_thaws(&id("fib"), |_| ThawStatus::Settled, Tick(10_000)));

    assert_eq!(lost_pods(&index), 0);
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    assert_eq!(index.replicas(&id("fib")).probe_targets(), []);
}

#[test]
fn an_ingress_with_ip_targets_marks_its_service_for_as_long_as_it_exists() {
    let is_targeted = |index: &Index| {
        let parsed = index
            .workloads
            .function(&id("fib"))
            .unwrap()
            .parsed
            .as_ref()
            .unwrap();
        parsed.services[0].traits.has_pod_load_balancer
    };
    let ingress = |namespace: &str| {
        let annotations = json!({"alb.ingress.kubernetes.io/target-type": "ip"});
        let object = json!({
            "metadata": {"uid": namespace, "namespace": namespace, "annotations": annotations},
            "spec": {"defaultBackend": {"service": {"name": "front"}}},
        });
        IngressFacts::of(decoded(&object)).unwrap()
    };
    let mut index = index();
    index.put_workload(function("w", "fib"));
    index.set_service(&"s".into(), service(DEMO, "fib"));

    assert_eq!(index.put_ingress(ingress("other")), []);
    assert!(!is_targeted(&index));

    assert_eq!(index.put_ingress(ingress(DEMO)), [id("fib")]);
    assert!(is_targeted(&index));

    // The Service may also come after its Ingress.
    index.set_service(&"s".into(), None);
    index.set_service(&"s".into(), service(DEMO, "fib"));
    assert!(is_targeted(&index));

    assert_eq!(index.remove_ingress(&DEMO.into()), [id("fib")]);
    assert!(!is_targeted(&index));
}

fn index_with_group() -> Index {
    let group = [("SlimFaas/Group".to_owned(), DEMO.to_owned())];
    let mut index = index();
    index.set_namespace(DEMO, NamespaceAnnotations::of(&group.into()));
    index
}

#[test]
fn a_webhook_behind_a_load_balancer_or_a_node_port_keeps_its_group_up() {
    let service = json!({
        "metadata": {"uid": "s", "namespace": DEMO, "name": "policy"},
        "spec": {
            "type": "LoadBalancer", "selector": {"app": "policy"},
            "ports": [
                {"name": "https", "port": 443, "targetPort": 5000, "nodePort": 30443},
                {"name": "other", "port": 444, "targetPort": 5000, "nodePort": 8443},
            ],
            "externalIPs": ["198.51.100.7", "2001:db8:0::7"],
        },
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}, {"hostname": "a.elb.example"}]}},
    });

    for (url, is_called) in [
        ("https://192.0.2.7/validate", true),
        ("https://192.0.2.8/validate", false),
        ("https://198.51.100.7/validate", true),
        ("https://[2001:DB8::7]/validate", true),
        ("https://A.elb.example./validate", true),
        ("https://b.elb.example/validate", false),
        ("https://192.0.2.8:30443", true),
        ("https://nodes.cluster.example:30443", true),
        ("https://nodes.cluster.example:8443", true),
        ("https://nodes.cluster.example:30444", false),
    ] {
        let mut index = index_with_group();
        for name in ["policy", "db"] {
            index.put_workload(stateful_set(name, name));
        }
        index.set_service(&uid("s"), ServiceFacts::of(decoded(&service)));

        let affected = index.set_extension(&uid("w"), webhook_at(url));

        let conflicts = index.plan(&id("policy")).unwrap().conflicts;
        let stays_up = conflicts
            .iter()
            .any(|conflict| matches!(conflict, Conflict::CalledByApiServer(_)));
        assert_eq!(stays_up, is_called, "{url}: {conflicts:?}");
        assert_eq!(affected.contains(&id("db")), is_called, "{url}");

        let affected = index.set_service(&uid("s"), None);
        assert_eq!(affected.contains(&id("db")), is_called, "{url}");
        assert!(!index.extensions.calls_into(DEMO, &index.services));
    }
}

fn webhook_at(url: &str) -> Option<ExtensionFacts> {
    let webhook = json!({
        "metadata": {"uid": "w", "name": "policy"},
        "webhooks": [{"clientConfig": {"url": url}}],
    });
    ExtensionFacts::of(ExtensionKind::ValidatingWebhooks, decoded(&webhook))
}

#[test]
fn a_webhook_behind_an_ingress_keeps_its_group_up_for_as_long_as_the_ingress_exists() {
    fn has_conflict(index: &Index, name: &str, is_wanted: fn(&Conflict) -> bool) -> bool {
        let conflicts = index.plan(&id(name)).unwrap().conflicts;
        conflicts.iter().any(is_wanted)
    }
    fn stays_up(index: &Index) -> [bool; 2] {
        [
            has_conflict(index, "policy", |conflict| {
                matches!(conflict, Conflict::CalledByApiServer(_))
            }),
            has_conflict(index, "db", |conflict| {
                matches!(conflict, Conflict::BehindApiExtension(_))
            }),
        ]
    }

    for (namespace, host, backend, is_called) in [
        (DEMO, "policy.example.com", "front", true),
        (DEMO, "*.example.com", "front", true),
        (DEMO, "shop.example.com", "front", false),
        (DEMO, "policy.example.com", "another", false),
        ("other", "policy.example.com", "front", false),
    ] {
        let mut index = index_with_group();
        for name in ["policy", "db"] {
            index.put_workload(stateful_set(name, name));
        }
        index.set_service(&uid("s"), service(DEMO, "policy"));
        index.set_extension(&uid("w"), webhook_at("https://policy.example.com/check"));

        let path = json!({"pathType": "Prefix", "backend": {"service": {"name": backend}}});
        let ingress = json!({
            "metadata": {"uid": "i", "namespace": namespace},
            "spec": {"rules": [{"host": host, "http": {"paths": [path]}}]},
        });
        let affected = index.put_ingress(IngressFacts::of(decoded(&ingress)).unwrap());
        assert_eq!(stays_up(&index), [is_called; 2], "{ingress}");
        assert!(!is_called || affected.contains(&id("db")), "{ingress}");

        assert_eq!(index.remove_ingress(&uid("i")), affected, "{ingress}");
        assert_eq!(stays_up(&index), [false; 2], "{ingress}");
    }
}

#[test]
fn names_the_owners_of_pods_that_no_gateway_can_stop() {
    let mut index = index_with_group();
    index.put_workload(stateful_set("u", "db"));
    for (uid, controller) in [
        ("1", "StatefulSet/db"),
        ("2", "Job/backup"),
        ("3", "Cluster/pg"),
        ("4", "Cluster/pg"),
    ] {
        index.put_pod(ready_pod(uid, controller, &format!("10.0.0.{uid}")));
    }

    let (_, owners) = index.unmanaged_owners().pop_first().unwrap();
    assert_eq!(*owners, ["Cluster pg"]);
}

#[test]
fn a_denied_retry_replaces_the_failure_of_the_attempt_before() {
    for (denied_at, expected) in [(10, "Error"), (30, "FailedCreate")] {
        let mut index = index();
        let failed = PodFacts {
            stage: Stage::Ended,
            created_at: 20,
            failure: Some(StartFailure::new(FailureSeverity::Delayed, "Error", "").into()),
            ..unready_pod("a", "Job/run", "10.0.0.1")
        };
        let job = failed.owner.clone();
        index.put_pod(failed);

        let event = json!({
            "metadata": {"namespace": DEMO, "uid": "e"},
            "involvedObject": {"uid": "job"},
            "reason": "FailedCreate",
            "lastTimestamp": format!("1970-01-01T00:00:{denied_at}Z"),
        });
        let event = StartEvent::of(decoded(&event)).expect("about a start");
        index.failures.events.put(event);

        let failure = index.failures.job_failure(&index.pods, "job", &job);
        assert_eq!(&*failure.expect("a failure").reason, expected);
    }
}
