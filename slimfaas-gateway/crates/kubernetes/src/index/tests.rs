use serde_json::{Value, json};
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::WorkloadKind;
use slimfaas_registry::view::{Address, BaseUrl};

use super::*;
use crate::failure::StartEvent;
use crate::port::PodPorts;

const DEMO: &str = "demo";

fn index() -> Index {
    Index::new(
        UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).expect("a template"),
        0,
    )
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
        "metadata": {
            "uid": uid, "namespace": DEMO, "name": name, "creationTimestamp": format!("1970-01-01T00:00:{created:02}Z"),
        },
        "spec": {
            "replicas": 1, "selector": {}, "serviceName": "s",
            "template": {
                "metadata": {"annotations": annotations, "labels": {"app": name}},
                "spec": {"containers": [{"name": "main", "ports": [{"containerPort": 5000}]}]},
            },
        },
    });
    match kind {
        WorkloadKind::Deployment => {
            Workload::of_deployment(serde_json::from_value(object).expect("valid"))
        }
        WorkloadKind::StatefulSet => {
            Workload::of_stateful_set(serde_json::from_value(object).expect("valid"))
        }
    }
    .expect("complete")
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

fn pod(uid: &str, controller: (&str, &str, &str), ip: &str, ready: bool) -> PodFacts {
    let (kind, controller_uid, controller_name) = controller;
    let hash = controller_name
        .rsplit('-')
        .next()
        .filter(|_| kind == "ReplicaSet");
    let labels = hash.map(|hash| json!({"pod-template-hash": hash}));
    PodFacts::of(
        &serde_json::from_value(json!({
            "metadata": {
                "uid": uid, "namespace": DEMO, "name": format!("pod-{uid}"),
                "labels": labels,
                "ownerReferences": [{
                    "apiVersion": "apps/v1", "kind": kind, "name": controller_name, "uid": controller_uid,
                    "controller": true,
                }],
            },
            "spec": {"nodeName": "n", "containers": [{
                "name": "main", "ports": [{"containerPort": 5000}], "readinessProbe": {"httpGet": {"port": 5000}},
            }]},
            "status": {
                "phase": "Running", "podIP": ip,
                "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}],
                "containerStatuses": [{
                    "name": "main", "ready": ready, "restartCount": 0, "image": "", "imageID": "",
                    "state": {"running": {}},
                }],
            },
        }))
        .expect("a pod"),
    )
    .expect("complete")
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
    instance: 0,
    port: 5000,
    passed: false,
};
const PASSED: ProbeResult = ProbeResult {
    instance: 0,
    port: 5000,
    passed: true,
};

#[test]
fn pods_belong_to_the_workload_that_controls_them_whatever_their_names() {
    let mut index = index();
    index.put_workload(function("d1", "fib"));
    // The pod of `fib-api` is seen before its Deployment.
    assert_eq!(
        index.put_pod(pod(
            "b",
            ("ReplicaSet", "rs2", "fib-api-1"),
            "10.0.0.2",
            false
        )),
        Affected::default()
    );
    let affected = index.put_workload(function("d2", "fib-api"));
    assert_eq!(
        affected,
        Affected {
            function: Some(id("fib-api")),
            dependency: true
        }
    );
    let affected = index.put_pod(pod("a", ("ReplicaSet", "rs1", "fib-1"), "10.0.0.1", false));
    assert_eq!(affected, Affected::function(Some(id("fib"))));
    let names = |index: &Index, name| {
        let report = index.report(&id(name)).expect("a function");
        report
            .pods
            .iter()
            .map(|pod| pod.name.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(&index, "fib"), ["pod-a"]);
    assert_eq!(names(&index, "fib-api"), ["pod-b"]);
    assert_eq!(
        index.remove_pod(&uid("a")),
        Affected::function(Some(id("fib")))
    );
    assert!(names(&index, "fib").is_empty());
    assert_eq!(
        index.remove_workload(&uid("d1")),
        Affected {
            function: Some(id("fib")),
            dependency: true
        }
    );
    assert!(index.report(&id("fib")).is_none());
}

#[test]
fn a_pod_behind_a_service_url_waits_for_the_kubelet() {
    let mut index = Index::new(
        UrlTemplates::parse("http://{function_name}", None).expect("a template"),
        0,
    );
    index.put_workload(workload(
        WorkloadKind::StatefulSet,
        "s1",
        "fib",
        0,
        json!({"SlimFaas/Function": "true"}),
    ));
    let at = |ready| pod("a", ("StatefulSet", "s1", "fib"), "10.0.0.1", ready);
    index.put_pod(at(false));
    index.put_probe_result(&uid("a"), PASSED);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    index.put_pod(at(true));
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
}

#[test]
fn own_probe_counts_only_until_kubernetes_reports_readiness() {
    let mut index = index();
    let set = ("StatefulSet", "s1", "fib");
    index.put_workload(workload(
        WorkloadKind::StatefulSet,
        "s1",
        "fib",
        0,
        json!({"SlimFaas/Function": "true"}),
    ));
    let at = |ready| pod("a", set, "10.0.0.1", ready);
    index.put_pod(at(false));
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    index.put_probe_result(&uid("a"), LISTENS);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    assert_eq!(index.probe_targets(&id("fib")).len(), 1);
    index.put_probe_result(&uid("a"), PASSED);
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    let pod = &index.report(&id("fib")).expect("a function").pods[0];
    assert_eq!(
        pod.url,
        Some(BaseUrl::http(Address::Socket(
            "10.0.0.1:5000".parse().unwrap()
        )))
    );
    index.put_pod(at(true));
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    assert!(index.probe_targets(&id("fib")).is_empty());
    // From now on only the readiness that Kubernetes reports counts.
    index.put_pod(at(false));
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    index.put_pod(at(true));
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    // A restarted container must be probed again.
    let mut restarted = at(false);
    restarted.instance = 1;
    index.put_pod(restarted);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    assert_eq!(
        index.put_probe_result(&uid("a"), PASSED),
        Affected::default()
    );
    index.put_probe_result(
        &uid("a"),
        ProbeResult {
            instance: 1,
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
    let mut unprobed = pod("a", ("ReplicaSet", "rs", "fib-1"), "10.0.0.1", true);
    unprobed.serving.answers_on = None;
    index.put_pod(unprobed);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    index.put_probe_result(&uid("a"), LISTENS);
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    let mut ending = pod("a", ("ReplicaSet", "rs", "fib-1"), "10.0.0.1", true);
    ending.stage = Stage::Terminating;
    index.put_pod(ending);
    assert_eq!(states(&index, "fib"), [PodState::Terminating]);
}

/// A probe would thaw the pod if it is frozen.
#[test]
fn a_pod_that_answers_the_kubelet_is_not_probed() {
    let mut index = index();
    index.put_workload(function("d", "fib"));
    index.put_pod(pod("a", ("ReplicaSet", "rs", "fib-1"), "10.0.0.1", true));
    assert_eq!(states(&index, "fib"), [PodState::Ready]);
    assert!(index.probe_targets(&id("fib")).is_empty());
}

#[test]
fn readiness_gates_and_opaque_probes_wait_for_kubernetes() {
    let mut index = index();
    index.put_workload(function("d", "fib"));
    let mut gated = pod("a", ("ReplicaSet", "rs", "fib-1"), "10.0.0.1", false);
    gated.others_ready = false;
    let mut opaque = pod("b", ("ReplicaSet", "rs", "fib-1"), "10.0.0.2", false);
    opaque.serving.checks = None;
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
        ..pod("a", ("ReplicaSet", "rs", "fib-1"), "10.0.0.1", false)
    };
    index.put_pod(waiting);
    assert!(index.probe_targets(&id("fib")).is_empty());
    index.put_probe_result(&uid("a"), PASSED);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
}

fn ports(container: Value) -> PodPorts {
    PodPorts::of(
        &serde_json::from_value(json!({"containers": [container]})).expect("a pod spec"),
        &BTreeMap::new(),
    )
}

#[test]
fn port_and_protocol_follow_the_service() {
    let mut index = index();
    let private = json!({"SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": "Private"});
    index.put_workload(workload(WorkloadKind::Deployment, "d", "fib", 0, private));
    index.put_pod(pod("a", ("ReplicaSet", "rs", "fib-1"), "10.0.0.1", true));
    let service = |namespace: &str, app: &str| {
        let object = json!({
            "metadata": {"uid": "s", "namespace": namespace, "name": "front"},
            "spec": {"selector": {"app": app}, "ports": [{"port": 3000, "appProtocol": "kubernetes.io/h2c"}]},
        });
        ServiceFacts::of(serde_json::from_value(object).expect("a Service"))
    };
    let check = |index: &Index, port: u16, protocol: UpstreamProtocol| {
        let report = index.report(&id("fib")).expect("a function");
        assert_eq!(
            report.pods[0].url,
            Some(BaseUrl::http(Address::Socket(([10, 0, 0, 1], port).into())))
        );
        assert_eq!(report.spec.protocol, protocol);
    };
    assert!(
        index
            .set_service(&uid("s"), service("other", "fib"))
            .is_empty()
    );
    assert!(
        index
            .set_service(&uid("s"), service(DEMO, "other"))
            .is_empty()
    );
    check(&index, 5000, UpstreamProtocol::Http1);
    assert_eq!(
        index.set_service(&uid("s"), service(DEMO, "fib")),
        [id("fib")]
    );
    check(&index, 3000, UpstreamProtocol::H2c);
    // A late result for the former port does not count.
    index.put_probe_result(&uid("a"), PASSED);
    assert_eq!(states(&index, "fib"), [PodState::Starting]);
    assert_eq!(index.set_service(&uid("s"), None), [id("fib")]);
    check(&index, 5000, UpstreamProtocol::Http1);
}

#[test]
fn one_untrusted_pod_makes_its_workload_digest_untrusted() {
    let mut index = index();
    let trusted = pod("a", ("StatefulSet", "s", "web"), "10.0.0.1", true);
    index.put_pod(PodFacts {
        uid: uid("b"),
        trust: Trust::Untrusted,
        ..trusted.clone()
    });
    index.put_pod(trusted);
    let caller = |index: &Index, namespace| {
        index.identified(workload_digest(namespace, "StatefulSet", "web"), None)
    };
    assert_eq!(caller(&index, "other"), None);
    for (trust, removed) in [(Trust::Untrusted, "b"), (Trust::Trusted, "a")] {
        assert_eq!(
            caller(&index, DEMO),
            Some(Caller::Pod {
                workload: id("web"),
                trust
            })
        );
        index.remove_pod(&uid(removed));
    }
    assert_eq!(caller(&index, DEMO), None);
}

#[test]
fn the_port_of_a_probe_does_not_replace_a_closed_port() {
    let mut index = index();
    index.put_workload(function("d", "fib"));
    let mut facts = pod("a", ("ReplicaSet", "rs", "fib-1"), "10.0.0.1", true);
    facts.ports = ports(json!({
        "name": "main", "ports": [{"containerPort": 5000}], "readinessProbe": {"httpGet": {"port": 5001}},
    }));
    facts.serving.answers_on = Some(5001);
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
    let set = workload(
        WorkloadKind::StatefulSet,
        "s",
        "fib",
        0,
        json!({"SlimFaas/Function": "true"}),
    );
    let workloads = [set, function("d", "fib")];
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
        let service =
            ServiceFacts::of(serde_json::from_value(object).expect("a Service")).expect("complete");
        assert_eq!(
            workloads.each_ref().map(|one| one.is_selected_by(&service)),
            expected,
            "{selector}"
        );
    }
}

#[test]
fn bad_annotations_keep_the_last_good_value() {
    let mut index = index();
    let with = |min: &str| {
        let annotations = json!({"SlimFaas/Function": "true", "SlimFaas/ReplicasMin": min});
        workload(WorkloadKind::Deployment, "d", "fib", 0, annotations)
    };
    index.put_workload(with("2"));
    assert_eq!(index.put_workload(with("2")), Affected::default());
    index.put_workload(with("two"));
    let report = index.report(&id("fib")).expect("a function");
    assert_eq!((report.spec.replicas_min, report.problems.len()), (2, 1));
    // A second update with the same invalid value keeps the last good one too.
    let mut scaled = with("two");
    scaled.replicas_requested = 5;
    index.put_workload(scaled);
    assert_eq!(
        index
            .report(&id("fib"))
            .expect("a function")
            .spec
            .replicas_min,
        2
    );
}

#[test]
fn older_workload_wins_a_name_conflict() {
    let mut index = index();
    let annotations = json!({"SlimFaas/Function": "true"});
    index.put_workload(workload(
        WorkloadKind::StatefulSet,
        "young",
        "fib",
        9,
        annotations.clone(),
    ));
    index.put_workload(workload(
        WorkloadKind::Deployment,
        "old",
        "fib",
        1,
        annotations,
    ));
    assert_eq!(
        index.report(&id("fib")).expect("a function").kind,
        WorkloadKind::Deployment
    );
    let problems: Vec<(String, usize, String)> = index
        .problems(&id("fib"))
        .into_iter()
        .map(|(workload, problems)| {
            let text = problems
                .first()
                .map(ToString::to_string)
                .unwrap_or_default();
            (workload.uid.to_string(), problems.len(), text)
        })
        .collect();
    let expected = "metadata.name: the Deployment of this name is older and is the function fib; this one is not used: \
                    rename it";
    assert_eq!(
        problems,
        [
            ("old".into(), 0, String::new()),
            ("young".into(), 1, expected.into())
        ]
    );
    index.remove_workload(&uid("old"));
    assert_eq!(
        index.report(&id("fib")).expect("a function").kind,
        WorkloadKind::StatefulSet
    );
}

#[test]
fn any_workload_can_be_depended_on() {
    let mut index = index();
    let mut mysql = workload(WorkloadKind::StatefulSet, "s", "mysql", 0, json!(null));
    assert_eq!(index.dependency_ready(&id("mysql")), None);
    index.put_workload(mysql.clone());
    assert_eq!(index.dependency_ready(&id("mysql")), Some(false));
    assert!(index.report(&id("mysql")).is_none());
    mysql.replicas_ready = 1;
    assert!(index.put_workload(mysql).dependency);
    assert_eq!(index.dependency_ready(&id("mysql")), Some(true));
}

#[test]
fn callers_are_known_by_the_exact_address_of_their_pod() {
    let mut index = index();
    let untrusted = json!({"SlimFaas/Function": "true", "SlimFaas/DefaultTrust": "Untrusted"});
    index.put_workload(workload(WorkloadKind::Deployment, "d", "fib", 0, untrusted));
    index.put_pod(pod("a", ("ReplicaSet", "rs", "fib-1"), "10.0.0.1", true));
    index.put_pod(pod("j", ("Job", "job", "import-1"), "10.0.0.2", true));
    index.put_pod(pod(
        "g",
        ("StatefulSet", "gw", "slimfaas"),
        "10.0.0.3",
        true,
    ));
    index.put_pod(pod("x", ("DaemonSet", "ds", "logger"), "10.0.0.4", true));
    let mut on_host = pod("h", ("DaemonSet", "ds", "logger"), "10.0.0.5", true);
    on_host.host_network = true;
    index.put_pod(on_host);
    let gateway = PodOwner {
        namespace: DEMO.into(),
        kind: "StatefulSet".into(),
        name: "slimfaas".into(),
    };
    let check = |index: &Index, ip: &str, expected: Option<Caller>| {
        assert_eq!(
            index.caller(ip.parse().unwrap(), Some(&gateway)),
            expected,
            "{ip}"
        );
    };
    let of = |name: &str, trust| {
        Some(Caller::Pod {
            workload: id(name),
            trust,
        })
    };
    check(&index, "10.0.0.1", of("fib", Trust::Untrusted));
    check(&index, "10.0.0.10", None);
    check(
        &index,
        "10.0.0.2",
        Some(Caller::Job {
            job: id("import-1"),
        }),
    );
    check(&index, "10.0.0.3", Some(Caller::Gateway));
    check(&index, "10.0.0.4", of("logger", Trust::Trusted));
    check(&index, "10.0.0.5", None);
    // An address that two pods share identifies neither, until one of them has ended.
    let mut reused = pod("b", ("ReplicaSet", "rs", "fib-1"), "10.0.0.4", true);
    index.put_pod(reused.clone());
    check(&index, "10.0.0.4", None);
    reused.stage = Stage::Ended;
    index.put_pod(reused);
    check(&index, "10.0.0.4", of("logger", Trust::Trusted));
    index.remove_pod(&uid("x"));
    check(&index, "10.0.0.4", None);
}

#[test]
fn only_a_scale_down_excludes_a_gateway_of_a_stateful_set() {
    let mut index = index();
    let excluded = |index: &Index| -> Vec<bool> {
        let set = PodOwner {
            namespace: DEMO.into(),
            kind: "StatefulSet".into(),
            name: "slimfaas".into(),
        };
        let desired = index.desired_pods(&set);
        ["slimfaas-0", "slimfaas-1", "slimfaas-2"]
            .map(|name| desired.exclude(name))
            .to_vec()
    };
    let put_set = |index: &mut Index, replicas: u32| {
        let mut set = workload(WorkloadKind::StatefulSet, "gw", "slimfaas", 0, json!(null));
        set.replicas_requested = replicas;
        index.put_workload(set);
    };
    put_set(&mut index, 3);
    // The other pods are gone for the moment.
    index.put_pod(pod(
        "g",
        ("StatefulSet", "gw", "slimfaas"),
        "10.0.0.3",
        true,
    ));
    assert_eq!(excluded(&index), [false, false, false]);
    put_set(&mut index, 1);
    assert_eq!(excluded(&index), [false, true, true]);
    // Scaled to zero, all pods may come back.
    put_set(&mut index, 0);
    assert_eq!(excluded(&index), [false, false, false]);
    put_set(&mut index, 2);
    assert_eq!(excluded(&index), [false, false, true]);
    index.remove_workload(&uid("gw"));
    assert_eq!(excluded(&index), [false, false, false]);
}

#[test]
fn a_gateway_of_a_replica_set_that_ends_is_excluded() {
    let mut index = index();
    let mut ending = pod("b", ("ReplicaSet", "rs", "slimfaas"), "10.0.0.2", true);
    index.put_pod(pod("a", ("ReplicaSet", "rs", "slimfaas"), "10.0.0.1", true));
    index.put_pod(ending.clone());
    let owner = index
        .owner_of_pod(DEMO, "pod-a")
        .expect("it has one")
        .clone();
    assert!(!index.desired_pods(&owner).exclude("pod-b"));
    ending.stage = Stage::Terminating;
    index.put_pod(ending);
    let desired = index.desired_pods(&owner);
    assert_eq!(
        (desired.exclude("pod-a"), desired.exclude("pod-b")),
        (false, true)
    );
}

#[test]
fn an_autoscaler_belongs_to_the_workload_that_it_targets() {
    let mut index = index();
    index.put_workload(function("d", "fib"));
    let put = |index: &mut Index, target: (&str, &str), min_replicas: Value, owner: &str| {
        let object = json!({
            "metadata": {"name": "hpa", "namespace": "demo", "uid": "h", "ownerReferences":
                [{"apiVersion": "v1", "kind": owner, "name": "o", "uid": "o"}]},
            "spec": {"maxReplicas": 9, "minReplicas": min_replicas,
                     "scaleTargetRef": {"apiVersion": "apps/v1", "kind": target.0, "name": target.1}},
        });
        let facts =
            AutoscalerFacts::of(serde_json::from_value(object).expect("valid")).expect("complete");
        index
            .put_autoscaler(facts)
            .map(|id| id.name.to_string())
            .collect::<Vec<_>>()
    };
    let shown = |index: &Index| {
        let autoscaler = index.report(&id("fib")).expect("a function").autoscaler?;
        Some((autoscaler.is_keda, autoscaler.replicas_min))
    };
    assert_eq!(
        put(&mut index, ("StatefulSet", "fib"), json!(2), "X"),
        ["fib"]
    );
    assert_eq!(shown(&index), None, "another workload of this name");
    assert_eq!(
        put(&mut index, ("Deployment", "fib"), json!(null), "X"),
        ["fib", "fib"]
    );
    assert_eq!(shown(&index), Some((false, 1)));
    assert!(
        put(&mut index, ("Deployment", "fib"), json!(null), "X").is_empty(),
        "nothing new"
    );
    assert_eq!(
        put(&mut index, ("Deployment", "fib"), json!(0), "ScaledObject"),
        ["fib"]
    );
    assert_eq!(shown(&index), Some((true, 0)));
    assert_eq!(index.remove_autoscaler(&uid("h")).count(), 1);
    assert_eq!(shown(&index), None);
}

#[test]
fn past_failures_do_not_explain_later_starts() {
    let mut index = index();
    let reason = |index: &Index, now| {
        index
            .start_failure(&id("db"), now)
            .map(|failure| failure.reason)
    };
    index.put_workload(workload(
        WorkloadKind::StatefulSet,
        "s",
        "db",
        0,
        Value::Null,
    ));
    for (about, reason) in [("s", "FailedCreate"), ("a", "FailedMount")] {
        let metadata = json!({"uid": reason, "creationTimestamp": "1970-01-01T00:00:00Z"});
        let event =
            json!({"metadata": metadata, "involvedObject": {"uid": about}, "reason": reason});
        index.events.put(
            StartEvent::of(serde_json::from_value(event).expect("an Event"))
                .expect("about a start"),
        );
    }
    assert_eq!(reason(&index, 0).as_deref(), Some("FailedCreate"));
    let running = pod("a", ("StatefulSet", "s", "db"), "10.0.0.1", false);
    index.put_pod(PodFacts {
        ip: None,
        stage: Stage::Scheduled,
        ..running.clone()
    });
    assert_eq!(reason(&index, 0).as_deref(), Some("FailedMount"));
    index.put_pod(running.clone());
    assert_eq!(reason(&index, 0).as_deref(), Some("ContainersNotReady"));
    let failure = Some(StartFailure::new(FailureSeverity::Delayed, "Evicted", ""));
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
fn repeated_rejections_are_broken_until_a_pod_is_admitted() {
    use FailureSeverity::{Broken, Delayed, Slow};
    let mut index = index();
    let severity = |index: &Index| {
        index
            .start_failure(&id("db"), 0)
            .map(|failure| failure.severity)
    };
    let replica = |name: &str| pod(name, ("StatefulSet", "s", "db"), "10.0.0.1", false);
    index.put_workload(workload(
        WorkloadKind::StatefulSet,
        "s",
        "db",
        0,
        Value::Null,
    ));
    assert_eq!(severity(&index), Some(Slow));
    for (name, expected) in [("a", Delayed), ("b", Delayed), ("c", Broken)] {
        let failure = Some(StartFailure::new(Delayed, "SysctlForbidden", ""));
        let rejected = PodFacts {
            stage: Stage::Ended,
            failure,
            evicted_at: Some(0),
            ..replica(name)
        };
        index.put_pod(rejected.clone());
        index.put_pod(rejected);
        index.remove_pod(&uid(name));
        assert_eq!(severity(&index), Some(expected), "{name}");
    }
    index.put_pod(replica("d"));
    assert_eq!(severity(&index), Some(Delayed));
}
