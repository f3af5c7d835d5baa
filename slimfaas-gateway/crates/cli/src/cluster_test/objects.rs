//! The manifests of the test's namespaces and workloads. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use slimfaas_config::annotations::{GROUP, RELAYED_CALLERS};
use slimfaas_config::namespace_label::NamespaceLabel;
use slimfaas_kube_objects::namespaces::effective_labels;

use super::environment::TestEnvironment;
use super::plan::{
    HTTP_PORT, IDLE_TIMEOUT, RUN_LABEL, TCP_PORT, TestPlan, TestWorkload, WorkloadRole,
};

const IDLE_ANNOTATION: &str = "SlimFaas/TimeoutSecondBeforeSetReplicasMin";

/// A number of seconds that outlasts any run.
const ONE_DAY: &str = "86400";

/// The user and the group of the gateway's image.
const NONROOT: u32 = 65532;

/// Without a list, nothing would sleep under a cluster-wide policy of a network plugin. The test
/// does not know the ingress controller, and its servers hold nothing to protect.
const ALL_CALLERS: &str = "*";

const GROUP_NAME: &str = "test";
const VOLUME_PATH: &str = "/data";

/// Returns the Namespaces of all workloads that can run.
pub(super) fn namespaces(plan: &TestPlan, environment: &TestEnvironment) -> Vec<Value> {
    let served = &environment.gateway.namespace_label;

    let mut namespaces = BTreeMap::new();
    for workload in &plan.workloads {
        if workload.skip_reason(environment).is_some() {
            continue;
        }

        let mut labels = json!({
            RUN_LABEL: plan.run_id,
            "pod-security.kubernetes.io/enforce": "restricted",
        });
        if needs_label(workload.role, served) {
            labels[&served.key] = json!(served.value);
        }

        let mut namespace = object("v1", "Namespace", &workload.namespace, json!({}));
        namespace["metadata"]["labels"] = labels;
        namespace["metadata"]["annotations"] = json!({RELAYED_CALLERS: ALL_CALLERS});
        namespaces.insert(&workload.namespace, namespace);
    }
    namespaces.into_values().collect()
}

/// Returns whether a namespace joins by the `served` label. Like a user's, that of an application
/// does without it if its annotation is enough.
fn needs_label(role: WorkloadRole, served: &NamespaceLabel) -> bool {
    match role {
        WorkloadRole::ExternalClient => false,
        WorkloadRole::Application
        | WorkloadRole::ApplicationWithIngress
        | WorkloadRole::ApplicationWithSchedule
        | WorkloadRole::ApplicationWithClaim => {
            let group = ObjectMeta {
                annotations: Some([(GROUP.to_owned(), GROUP_NAME.to_owned())].into()),
                ..ObjectMeta::default()
            };
            !served.is_among(&effective_labels(&group))
        }
        _ => true,
    }
}

/// Returns the copy of a gateway's pull Secret for a namespace of the test. The older type
/// `dockercfg` is left out, since OpenShift keeps the token of the gateway's ServiceAccount in it.
pub(super) fn pull_secret_copy(secret: &Secret) -> Option<Value> {
    if secret.type_.as_deref() != Some("kubernetes.io/dockerconfigjson") {
        return None;
    }

    Some(json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": secret.metadata.name},
        "type": secret.type_,
        "data": secret.data,
    }))
}

/// Returns the merge patch that makes a Namespace a group, which is always in this `mode`.
pub(super) fn group_patch(mode: &str) -> Value {
    let schedule = json!({"TimeZoneID": "UTC", "Periods": [{"Mode": mode}]});
    json!({"metadata": {"annotations": {
        GROUP: GROUP_NAME,
        "SlimFaas/Schedule": schedule.to_string(),
        IDLE_ANNOTATION: IDLE_TIMEOUT.as_secs().to_string(),
    }}})
}

/// Returns the objects of a workload, in the order of their creation. The gateway holds a call to a
/// function for up to `wake_timeout`.
pub(super) fn of_workload(
    workload: &TestWorkload,
    environment: &TestEnvironment,
    wake_timeout: Duration,
) -> Vec<Value> {
    let mut objects = Vec::new();
    match workload.role {
        WorkloadRole::Application => objects.push(headless_service(workload)),
        WorkloadRole::ApplicationWithIngress => objects.push(ingress(workload, environment)),
        WorkloadRole::ApplicationWithClaim => objects.push(claim(workload, environment)),
        WorkloadRole::FunctionWithPolicy => objects.push(network_policy(workload, environment)),
        _ => {}
    }

    if !workload.role.is_client() {
        objects.push(service(workload, &workload.name));
    }
    objects.push(controller(workload, environment, wake_timeout));
    objects
}

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn controller(
    workload: &TestWorkload,
    environment: &TestEnvironment,
    wake_timeout: Duration,
) -> Value {
    let mut annotations = role_annotations(workload.role);
    let is_function = annotations.get("SlimFaas/Function").is_some();
    if is_function {
        let configuration = json!({"DefaultSync": {"HttpTimeout": wake_timeout.as_secs()}});
        annotations["SlimFaas/Configuration"] = json!(configuration.to_string());
        annotations["SlimFaas/Port"] = json!(HTTP_PORT.to_string());
    }

    // Node autoscalers would evict pods in the middle of a check.
    annotations["cluster-autoscaler.kubernetes.io/safe-to-evict"] = json!("false");
    annotations["karpenter.sh/do-not-disrupt"] = json!("true");

    // A pod in a service mesh would not sleep when idle.
    annotations["linkerd.io/inject"] = json!("disabled");
    let labels = json!({
        "app": workload.name,
        "sidecar.istio.io/inject": "false",
        "istio.io/dataplane-mode": "none",
    });

    let mut spec = json!({
        "replicas": if is_function { 0 } else { 1 },
        "selector": {"matchLabels": {"app": workload.name}},
        "template": {
            "metadata": {"labels": labels, "annotations": annotations},
            "spec": pod_spec(workload, environment),
        },
    });
    if workload.role == WorkloadRole::Application {
        spec["serviceName"] = json!(workload.headless_service());
    }
    object("apps/v1", workload.kind(), &workload.name, spec)
}

fn role_annotations(role: WorkloadRole) -> Value {
    match role {
        WorkloadRole::ExternalClient
        | WorkloadRole::InternalClient
        | WorkloadRole::ApplicationWithIngress
        | WorkloadRole::ApplicationWithSchedule => json!({}),
        // A StatefulSet without a claim, or a Deployment with one, would stay up to protect its data.
        WorkloadRole::Application | WorkloadRole::ApplicationWithClaim => {
            json!({"SlimFaas/SafeToStop": "true"})
        }
        WorkloadRole::FreezingFunction => json!({
            "SlimFaas/Function": "true",
            "SlimFaas/FreezeSeconds": ONE_DAY,
            IDLE_ANNOTATION: IDLE_TIMEOUT.as_secs().to_string(),
        }),
        WorkloadRole::PrivateFunction => json!({
            "SlimFaas/Function": "true",
            "SlimFaas/WakeOnService": "true",
            "SlimFaas/DefaultVisibility": "Private",
            "SlimFaas/OpenPorts": TCP_PORT.to_string(),
            IDLE_ANNOTATION: ONE_DAY,
        }),
        WorkloadRole::FunctionWithPolicy => json!({
            "SlimFaas/Function": "true",
            "SlimFaas/WakeOnService": "true",
            IDLE_ANNOTATION: ONE_DAY,
        }),
        WorkloadRole::QueuedFunction => json!({
            "SlimFaas/Function": "true",
            IDLE_ANNOTATION: ONE_DAY,
        }),
    }
}

fn pod_spec(workload: &TestWorkload, environment: &TestEnvironment) -> Value {
    let mut node_terms = Vec::new();
    let mut tolerations = Vec::new();
    for node in &environment.nodes {
        if workload.node.as_ref().is_none_or(|name| *name == node.name) {
            let name = json!({"key": "metadata.name", "operator": "In", "values": [node.name]});
            node_terms.push(json!({"matchFields": [name]}));
            for key in &node.taints {
                tolerations.push(json!({"key": key, "operator": "Exists"}));
            }
        }
    }

    // OpenShift assigns other ids to each namespace, and rejects these.
    let mut security = json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}});
    if !environment.gateway.is_on_openshift {
        for field in ["runAsUser", "runAsGroup", "fsGroup"] {
            security[field] = json!(NONROOT);
        }
    }

    let secret_names = environment.gateway.pull_secret_names.iter();
    let pull_secrets: Vec<_> = secret_names.map(|name| json!({"name": name})).collect();

    let mut spec = json!({
        "affinity": {"nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": node_terms},
        }},
        "tolerations": tolerations,
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "imagePullSecrets": pull_secrets,
        "securityContext": security,
        "terminationGracePeriodSeconds": 3,
        "containers": [container(workload.role, environment)],
    });
    if workload.role == WorkloadRole::ApplicationWithClaim {
        let claim = json!({"claimName": workload.name});
        spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": claim}]);
    }
    spec
}

fn container(role: WorkloadRole, environment: &TestEnvironment) -> Value {
    let program = if role.is_client() { "client" } else { "server" };
    let mut container = json!({
        "name": program,
        "image": environment.gateway.image,
        "imagePullPolicy": environment.gateway.pull_policy,
        "command": ["slimfaas", "test-pod", program],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "resources": {
            "requests": {"cpu": "25m", "memory": "16Mi"},
            "limits": {"cpu": "1", "memory": "128Mi"},
        },
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
        },
    });
    if role.is_client() {
        return container;
    }

    container["ports"] = json!([
        {"name": "http", "containerPort": HTTP_PORT},
        {"name": "tcp", "containerPort": TCP_PORT},
    ]);

    // A readiness probe would thaw a frozen pod, and so interrupt the pause that proves the freeze.
    let probe = match role {
        WorkloadRole::FreezingFunction => "startupProbe",
        _ => "readinessProbe",
    };
    container[probe] = json!({
        "httpGet": {"path": "/", "port": "http"},
        "periodSeconds": 2,
        "timeoutSeconds": 10,
        "failureThreshold": 300,
    });

    if role == WorkloadRole::ApplicationWithClaim {
        container["args"] = json!(["--volume", VOLUME_PATH]);
        container["volumeMounts"] = json!([{"name": "data", "mountPath": VOLUME_PATH}]);
    }
    container
}

fn service(workload: &TestWorkload, name: &str) -> Value {
    let spec = json!({
        "selector": {"app": workload.name},
        "ports": [{"name": "http", "port": HTTP_PORT}, {"name": "tcp", "port": TCP_PORT}],
    });
    object("v1", "Service", name, spec)
}

fn headless_service(workload: &TestWorkload) -> Value {
    let mut service = service(workload, &workload.headless_service());
    service["spec"]["clusterIP"] = json!("None");
    service
}

fn ingress(workload: &TestWorkload, environment: &TestEnvironment) -> Value {
    let backend = json!({"service": {"name": workload.name, "port": {"number": HTTP_PORT}}});
    let spec = json!({
        "ingressClassName": environment.ingress_class,
        "rules": [{
            "host": workload.ingress_host(),
            "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]},
        }],
    });
    object("networking.k8s.io/v1", "Ingress", &workload.name, spec)
}

fn claim(workload: &TestWorkload, environment: &TestEnvironment) -> Value {
    let spec = json!({
        "storageClassName": environment.storage_class,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    object("v1", "PersistentVolumeClaim", &workload.name, spec)
}

/// Opens the HTTP port to the workload's namespace and the gateways, and the TCP port to all callers.
fn network_policy(workload: &TestWorkload, environment: &TestEnvironment) -> Value {
    let gateways = json!({"namespaceSelector": {
        "matchLabels": {"kubernetes.io/metadata.name": environment.gateway.namespace},
    }});
    let spec = json!({
        "podSelector": {"matchLabels": {"app": workload.name}},
        "ingress": [
            {"ports": [{"port": HTTP_PORT}], "from": [{"podSelector": {}}, gateways]},
            {"ports": [{"port": TCP_PORT}]},
        ],
    });
    object(
        "networking.k8s.io/v1",
        "NetworkPolicy",
        &workload.name,
        spec,
    )
}
