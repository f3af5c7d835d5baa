use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::client::Body;
use serde_json::{Value, json};
use slimfaas_kube_objects::decode::Decode;
use slimfaas_model::plan::PolicyConflict;
use slimfaas_model::service::StopBlocker;

use super::diagnosis::{FailureEvidence, LikelyCause, diagnose};
use super::discovery::read_gateway;
use super::environment::{
    EndangeredVolume, NodeSelectionError, TestEnvironment, TestedNode, select_nodes,
    select_storage_class,
};
use super::objects;
use super::plan::{CheckId, CheckKind, TestPlan, WorkloadRole};
use super::report::{CheckOutcome, CheckRecord, FailedVerdict, TestReport};
use super::symptom::{CallFailure, CallPath, SkipReason, Symptom};
use super::testbed::Testbed;
use crate::connection::GatewayConnection;

const LABEL: (&str, &str) = ("SlimFaas__NamespaceLabel", "served=yes");
const PORTS: (&str, &str) = ("SlimFaas__Services__Ports", "20000-21999");

fn gateway_pod(variables: &[(&str, &str)]) -> Pod {
    let env: Vec<_> = variables
        .iter()
        .map(|(name, value)| json!({"name": name, "value": value}))
        .collect();
    let container = json!({"name": "main", "image": "slimfaas:1", "args": ["gateway"], "env": env});
    let pod = json!({
        "metadata": {"name": "slimfaas-0", "namespace": "slimfaas"},
        "spec": {"containers": [container], "imagePullSecrets": [{"name": "hunter2"}]},
    });
    Pod::from_value(&pod).unwrap()
}

/// Returns a node whose kernel is the first letter of its name. The names `bare` and `tainted` give
/// one without an agent, and one with a taint.
fn node(name: &str) -> TestedNode {
    let mut node = json!({
        "metadata": {"name": name},
        "status": {
            "conditions": [{"type": "Ready", "status": "True"}],
            "nodeInfo": {"operatingSystem": "linux", "kernelVersion": name[..1]},
        },
    });
    let mut agents = vec![json!({"spec": {"nodeName": name, "containers": [{"image": "agent"}]}})];

    match name {
        "bare" => agents.clear(),
        "tainted" => node["spec"] = json!({"taints": [{"key": "gpu", "effect": "NoSchedule"}]}),
        _ => {}
    }
    TestedNode::of(&node, &agents).unwrap()
}

fn environment(nodes: &[&str]) -> TestEnvironment {
    let pod = gateway_pod(&[LABEL, PORTS, ("PASSWORD", "hunter2")]);
    TestEnvironment {
        gateway: read_gateway(&pod).unwrap(),
        nodes: nodes.iter().copied().map(node).collect(),
        has_agents: true,
        ingress_class: None,
        storage_class: None,
    }
}

fn client_pod(environment: &TestEnvironment) -> Value {
    let plan = TestPlan::new(1, environment);
    let client = plan.first(WorkloadRole::ExternalClient);
    let objects = objects::of_workload(client, environment, Duration::from_secs(1));
    objects[0]["spec"]["template"]["spec"].clone()
}

#[test]
fn refuses_an_installation_that_it_cannot_test() {
    for (variable, advice) in [(PORTS, "clusterWide"), (LABEL, "services.enabled")] {
        let error = read_gateway(&gateway_pod(&[variable])).unwrap_err();
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[test]
fn samples_different_nodes_unless_some_are_named() {
    #[track_caller]
    fn check(nodes: &str, named: &str, expected: Result<&str, NodeSelectionError>) {
        let named: Vec<_> = named.split_whitespace().map(str::to_owned).collect();
        let selected = select_nodes(nodes.split(' ').map(node).collect(), &named);
        let names =
            selected.map(|nodes| Vec::from_iter(nodes.into_iter().map(|node| node.name)).join(" "));
        assert_eq!(names, expected.map(str::to_owned));
    }

    check("a1 a2 a3 c1", "", Ok("a1 c1 a2"));
    check("a1 c1 d1 bare", "", Ok("bare a1 c1"));
    check("a1 tainted", "", Ok("a1"));
    check("a1 tainted", "tainted tainted", Ok("tainted"));
    check("tainted", "", Err(NodeSelectionError::NoCandidate));
    check("a1", "a2", Err(NodeSelectionError::Unusable("a2".into())));
}

#[test]
fn uses_only_a_default_storage_class_that_leaves_nothing_behind() {
    for (is_default, provisioner, policy, expected) in [
        ("true", "csi", "Delete", Some("disk")),
        ("false", "csi", "Delete", None),
        ("true", "csi", "Retain", None),
        ("true", "kubernetes.io/no-provisioner", "Delete", None),
    ] {
        let annotations = json!({"storageclass.kubernetes.io/is-default-class": is_default});
        let class = json!({
            "metadata": {"name": "disk", "annotations": annotations},
            "provisioner": provisioner,
            "reclaimPolicy": policy,
        });
        let selected = select_storage_class(None, &[class], &[]).unwrap();
        assert_eq!(selected.as_deref(), expected);
    }
}

#[test]
fn binds_an_existing_volume_only_by_consent_and_if_it_keeps_its_data() {
    let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    let classes = [json!({"metadata": {"name": "disk", "annotations": annotations}})];
    let disk = || Ok(Some("disk".to_owned()));
    let refusal = || Err(EndangeredVolume("old".to_owned()));

    for (named, class, policy, claim, expected) in [
        (None, "disk", "Delete", None, Ok(None)),
        (None, "disk", "Retain", None, Ok(None)),
        (None, "other", "Delete", None, disk()),
        (None, "disk", "Delete", Some("data"), disk()),
        (Some("disk"), "disk", "Delete", None, refusal()),
        (Some("disk"), "disk", "Recycle", None, refusal()),
        (Some("disk"), "disk", "Retain", None, disk()),
    ] {
        let spec = json!({
            "storageClassName": class,
            "persistentVolumeReclaimPolicy": policy,
            "claimRef": claim.map(|name| json!({"name": name})),
        });
        let volumes = [json!({"metadata": {"name": "old"}, "spec": spec})];
        assert_eq!(select_storage_class(named, &classes, &volumes), expected);
    }
}

#[test]
fn each_node_calls_the_application_of_another() {
    let plan = TestPlan::new(1, &environment(&["a", "b", "c"]));

    let mut callers = BTreeSet::new();
    for workload in &plan.workloads {
        if workload.role == WorkloadRole::Application {
            let caller = plan.caller_of(workload);
            assert_ne!(caller.node, workload.node);
            callers.insert(&caller.node);
        }
    }
    assert_eq!(callers.len(), 3);
}

#[test]
fn skips_the_features_that_the_environment_lacks() {
    let environment = environment(&["a"]);
    let workloads = TestPlan::new(1, &environment).workloads;

    let reasons: Vec<_> = workloads
        .iter()
        .filter_map(|workload| workload.skip_reason(&environment))
        .collect();
    assert_eq!(
        reasons,
        [
            SkipReason::FreezingDisabled,
            SkipReason::NoIngressClass,
            SkipReason::NoStorageClass
        ]
    );
}

#[test]
fn applications_join_the_default_installation_by_their_annotation_alone() {
    for (value, expected) in [("default", Value::Null), ("other", json!("other"))] {
        let mut environment = environment(&["a"]);
        environment.gateway.namespace_label.key = "slimfaas.io/served-by".into();
        environment.gateway.namespace_label.value = value.into();
        let plan = TestPlan::new(1, &environment);
        let name = &plan.first(WorkloadRole::Application).namespace;

        let mut namespaces = objects::namespaces(&plan, &environment);

        namespaces.retain(|namespace| namespace["metadata"]["name"] == *name);
        assert_eq!(
            namespaces[0]["metadata"]["labels"]["slimfaas.io/served-by"],
            expected
        );
    }
}

#[test]
fn leaves_user_ids_to_openshift() {
    let mut environment = environment(&["a"]);
    assert_eq!(
        client_pod(&environment)["securityContext"]["fsGroup"],
        65532
    );

    environment.gateway.is_on_openshift = true;
    assert_eq!(
        client_pod(&environment)["securityContext"],
        json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}})
    );
}

#[test]
fn tolerates_the_taints_of_a_named_node() {
    assert_eq!(
        client_pod(&environment(&["tainted"]))["tolerations"],
        json!([{"key": "gpu", "operator": "Exists"}])
    );
}

#[test]
fn locates_a_failed_wake() {
    use CallFailure::{Closed, NotConnected, Status, TimedOut, Unresolved};

    for (failure, replicas, pod_problem, expected) in [
        (Unresolved, 0, None, LikelyCause::DnsDuringSleep),
        (
            NotConnected("refused".into()),
            0,
            None,
            LikelyCause::ServicePorts,
        ),
        (
            NotConnected("refused".into()),
            1,
            None,
            LikelyCause::PodNetwork,
        ),
        (TimedOut, 0, None, LikelyCause::GatewayWrites),
        (Status(503), 1, Some("ErrImagePull"), LikelyCause::ImagePull),
        (TimedOut, 1, Some("Unschedulable"), LikelyCause::PodStart),
        (Closed, 1, None, LikelyCause::GatewayToPod),
    ] {
        let symptom = Symptom::Call {
            path: CallPath::SleepingService,
            address: "app:80".into(),
            failure,
        };
        let evidence = FailureEvidence {
            replicas: Some(replicas),
            pod_problem: pod_problem.map(str::to_owned),
            gateway_reason: None,
        };
        assert_eq!(diagnose(&symptom, &evidence), expected, "{symptom}");
    }
}

#[test]
fn recognizes_the_gateways_reasons_to_stay_up() {
    for (blocker, expected) in [
        (StopBlocker::NoAgents, LikelyCause::AgentSilent),
        (
            StopBlocker::AgentSilent("a".into()),
            LikelyCause::AgentSilent,
        ),
        (StopBlocker::ReportLate, LikelyCause::AgentSilent),
        (StopBlocker::ClosingNotWritten, LikelyCause::GatewayWrites),
    ] {
        let evidence = FailureEvidence {
            gateway_reason: Some(blocker.to_string()),
            ..FailureEvidence::default()
        };
        assert_eq!(diagnose(&Symptom::NotScaledDown, &evidence), expected);
    }
}

#[test]
fn recognizes_a_blocked_way_through_the_gateways() {
    let unreachable = PolicyConflict::Unreachable {
        port: 80,
        namespace: "slimfaas".to_owned(),
        suspect: None,
    };
    let blocks_gateway = PolicyConflict::BlocksGateway {
        policy: "app/deny".to_owned(),
        namespace: "slimfaas".to_owned(),
        port: 80,
        is_between_replicas: false,
    };
    let blocks_callers = PolicyConflict::BlocksCallers {
        policy: "clients/deny".to_owned(),
        ports: "20000-21999".to_owned(),
    };

    for (conflict, expected) in [
        (unreachable, LikelyCause::GatewayToPod),
        (blocks_gateway, LikelyCause::GatewayToPod),
        (blocks_callers, LikelyCause::ServicePorts),
    ] {
        let evidence = FailureEvidence {
            gateway_reason: Some(conflict.to_string()),
            ..FailureEvidence::default()
        };
        assert_eq!(diagnose(&Symptom::NotScaledDown, &evidence), expected);
    }
}

#[test]
fn a_skipped_check_is_no_pass() {
    let environment = environment(&["a"]);
    let record = CheckRecord {
        id: CheckId {
            check: CheckKind::Freezing,
            node: None,
        },
        outcome: CheckOutcome::skipped(SkipReason::FreezingDisabled),
        seconds: 0,
    };

    let report = TestReport::new(&environment, vec![record], 7);
    assert_eq!(
        report.summary(),
        "0 passed, 0 failed, 1 skipped in 7 s. Skipped features are untested."
    );
    assert_eq!(report.verdict(false), Ok(()));
    assert_eq!(report.verdict(true), Err(FailedVerdict::SkippedChecks));
}

#[test]
fn the_report_omits_variables_and_secrets() {
    let environment = environment(&["a"]);
    let report = json!(TestReport::new(&environment, Vec::new(), 0)).to_string();
    assert!(
        report.contains("slimfaas:1") && !report.contains("hunter2"),
        "{report}"
    );
}

/// Returns the requests with which a run prepares its namespaces, as their paths and bodies.
async fn created_objects(pull_secret: Value) -> Vec<(String, Value)> {
    let (sender, created) = mpsc::channel();
    let server = tower::service_fn(move |request: http::Request<Body>| {
        let sender = sender.clone();
        let pull_secret = pull_secret.clone();
        async move {
            let path = request.uri().path().to_owned();
            if path == "/api/v1/namespaces/slimfaas/secrets/hunter2" {
                return http::Response::builder().body(pull_secret.to_string().into_bytes().into());
            }

            let body = request.into_body().collect_bytes().await.unwrap();
            let object = serde_json::from_slice(&body).unwrap();
            sender.send((path, object)).unwrap();
            http::Response::builder().body(Body::from(body))
        }
    });

    let environment = environment(&["a"]);
    let plan = TestPlan::new(1, &environment);
    let client = kube::Client::new(server, "default");
    let gateway = GatewayConnection::unused();
    let testbed = Testbed::new(client, gateway, environment, plan, Duration::from_secs(60));
    testbed.create_namespaces().await.unwrap();
    created.try_iter().collect()
}

#[tokio::test]
async fn copies_the_credentials_of_the_registry_into_each_namespace() {
    let mut secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "hunter2"},
        "type": "kubernetes.io/dockerconfigjson",
        "data": {".dockerconfigjson": "e30="},
    });

    let created = created_objects(secret.clone()).await;
    let (namespaces, copies) = created.split_at(created.len() / 2);
    for ((_, namespace), copy) in namespaces.iter().zip(copies) {
        let name = namespace["metadata"]["name"].as_str().unwrap();
        let path = format!("/api/v1/namespaces/{name}/secrets");
        assert_eq!(*copy, (path, secret.clone()));
    }

    secret["type"] = json!("kubernetes.io/dockercfg");
    assert_eq!(created_objects(secret).await, namespaces);
}
