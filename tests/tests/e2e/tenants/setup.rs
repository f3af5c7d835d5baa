//! Three `restricted` namespaces: two with a release of the gateway's chart each, and one with
//! Prometheus.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools;

use crate::e2e::actor::Actor;
use crate::e2e::cluster::{ClusterAccess, TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::pods::PodInfo;

pub(super) const ADMIN_TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// Idle time before a pod is frozen, which is longer than the scrape interval.
pub(super) const QUIET_SECONDS: u64 = 5;
const SCRAPE_INTERVAL: &str = "2s";
/// Values of both gateway releases. The host is the one that actors send.
const GATEWAY_VALUES: &str =
    "image.tag=dev,image.pullPolicy=Never,ingress.enabled=true,ingress.host=identity";

pub(super) struct Tenants {
    pub(super) rival: Fixture,
    pub(super) monitoring: Fixture,
    /// The tenant with the ingress. Its fixture owns the agents.
    pub(super) shop: Fixture,
    pub(super) chart: Renderer,
    pub(super) nodes: [String; 2],
    agent_values: String,
}

impl Tenants {
    /// Installs the agents and the gateways, and waits for nothing. Returns `None` if the test is
    /// skipped.
    pub(super) fn install() -> Result<Option<Self>> {
        if let Err(missing) = tools::find("traefik").and_then(|_| tools::find("prometheus")) {
            skip_or_fail("e2e", "tenants", missing);
            return Ok(None);
        }
        let Some(monitoring) = Fixture::empty("monitoring", ClusterAccess::Shared)? else {
            return Ok(None);
        };
        let callers = json!([format!("{}/*", monitoring.namespace)]);
        let agent_values = format!(
            "freezing.enabled=true,freezing.quietSeconds={QUIET_SECONDS},monitoring.callers={callers}"
        );
        let Some(shop) = Fixture::with_agents("shop", &[&agent_values])? else {
            return Ok(None);
        };
        let Some(rival) = Fixture::empty("rival", ClusterAccess::Shared)? else {
            return Ok(None);
        };
        let enforce = "pod-security.kubernetes.io/enforce=restricted";
        shop.kubectl(&[
            "label",
            "namespace",
            &shop.namespace,
            &rival.namespace,
            &monitoring.namespace,
            enforce,
        ])?;
        let token = format!("--from-literal=token={ADMIN_TOKEN}");
        shop.kubectl(&["create", "secret", "generic", "slimfaas-admin", &token])?;
        let nodes = shop.cluster.two_nodes()?;
        let mut tenants = Self {
            rival,
            monitoring,
            shop,
            chart: Renderer::find()?,
            nodes,
            agent_values,
        };
        tenants.upgrade_gateways(&[])?;
        tenants.shop.address = tenants.shop.service_address("slimfaas", 5000)?;
        Ok(Some(tenants))
    }

    /// Deploys functions, callers, Traefik and Prometheus, and waits until all components are
    /// ready.
    pub(super) fn deploy_workloads(&self) -> Result<()> {
        let [first, second] = &self.nodes;
        let orders = json!({"SlimFaas/DefaultVisibility": "Private", "SlimFaas/OpenPorts": "6060"});
        // Idle and freezable, but its own gateway never allows freezing within the test.
        let catalog = json!({
            "SlimFaas/FreezeSeconds": "86400", "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "86400",
            "SlimFaas/PathsStartWithVisibility": "Private:/hello/secret",
        });
        let sleeper = json!({"SlimFaas/FreezeSeconds": "86400", "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "1"});
        self.shop.apply(&list(&[
            function("orders", second, orders),
            function("catalog", first, catalog),
            function("sleeper", second, sleeper),
            deployment("client", first, &json!({})),
            deployment(
                "untrusted",
                first,
                &json!({"SlimFaas/DefaultTrust": "Untrusted"}),
            ),
        ]))?;

        // Agents take this pod for one of the rival's gateways.
        let mut impostor = deployment("impostor", first, &json!({}));
        let pod = &mut impostor["spec"]["template"]["spec"];
        pod["serviceAccountName"] = json!("slimfaas");
        pod["containers"][0]["ports"] = json!([{"name": "http", "containerPort": 5000}]);
        let allowed = format!("{}/prometheus", self.monitoring.namespace);
        let catalog =
            json!({"SlimFaas/DefaultVisibility": "Private", "SlimFaas/AllowedCallers": allowed});
        let client = deployment("client", second, &json!({}));
        self.rival.apply(&list(&[
            function("catalog", first, catalog),
            client,
            impostor,
        ]))?;

        deploy_traefik(&self.shop, first)?;
        self.deploy_prometheus()?;
        self.shop.agents().wait_ready()?;
        self.wait_gateways()
    }

    fn deploy_prometheus(&self) -> Result<()> {
        let job = |name: &str| -> Result<Value> {
            let target = ready_pod(&self.shop, name)?.at(9090).to_string();
            Ok(
                json!({"job_name": name, "scrape_interval": SCRAPE_INTERVAL, "static_configs": [{"targets": [target]}]}),
            )
        };
        let mut prometheus = host_program(&self.monitoring, "prometheus", &self.nodes[0])?;
        let config = json!({"scrape_configs": [job("orders")?, job("sleeper")?]});
        self.monitoring.kubectl(&[
            "create",
            "configmap",
            "prometheus",
            &format!("--from-literal=main.yaml={config}"),
        ])?;
        prometheus["spec"]["template"]["spec"]["containers"][0]["args"] = json!([
            "--config.file=/config/main.yaml",
            "--storage.tsdb.path=/tmp/data"
        ]);
        self.monitoring.apply(&prometheus.to_string())
    }

    /// Installs or upgrades both gateway releases; waits for nothing.
    pub(super) fn upgrade_gateways(&self, values: &[&str]) -> Result<()> {
        for tenant in [&self.shop, &self.rival] {
            let arguments = [
                "upgrade",
                "--install",
                "slimfaas",
                "--force-conflicts",
                "--namespace",
                &tenant.namespace,
            ];
            self.chart
                .helm(&arguments, &[&[GATEWAY_VALUES], values].concat())?;
        }
        Ok(())
    }

    pub(super) fn wait_gateways(&self) -> Result<()> {
        self.shop.wait_ready("slimfaas", 1)?;
        self.rival.wait_ready("slimfaas", 1)
    }

    /// Replaces the agents with ones that drop connections to unclassified pods, as they do by
    /// default.
    pub(super) fn upgrade_agents(&self) -> Result<()> {
        self.shop.agents().upgrade(&[&self.agent_values])?;
        self.shop.agents().wait_ready()
    }

    /// Runs `helm template | kubectl apply` over all three releases.
    pub(super) fn reapply(&self) -> Result<()> {
        for tenant in [&self.shop, &self.rival] {
            tenant
                .cluster
                .overwrite(&self.chart.chart(&tenant.namespace, &[GATEWAY_VALUES])?)?;
        }
        self.shop.agents().reapply(&[&self.agent_values])
    }

    /// Starts an actor in the pod of a workload.
    pub(super) fn enter(&self, tenant: &Fixture, workload: &str) -> Result<Actor> {
        ready_pod(tenant, workload)?.enter(&self.shop.agents().cgroup)
    }

    /// Waits until all cases hold at once. Each has the caller's tenant and workload, a command,
    /// and its result.
    pub(super) fn wait_results(&self, cases: &[(&Fixture, &str, String, &str)]) -> Result<()> {
        let actors = cases
            .iter()
            .map(|(tenant, workload, ..)| self.enter(tenant, workload));
        let mut actors = actors.collect::<Result<Vec<_>>>()?;
        wait("the expected results", TIMEOUT, || {
            let mut wrong = Vec::new();
            for (row, (actor, (tenant, workload, command, expected))) in
                actors.iter_mut().zip(cases).enumerate()
            {
                let got = actor
                    .send(command)
                    .unwrap_or_else(|error| error.to_string());
                if got != *expected {
                    wrong.push(format!(
                        "row {row}, {}/{workload}, {command}: {got}, not {expected}",
                        tenant.namespace
                    ));
                }
            }
            ensure!(wrong.is_empty(), "\n{}", wrong.join("\n"));
            Ok(Some(()))
        })
    }
}

/// Deploys Traefik on `node`, for the Ingresses of the tenant. Its Service has port 5000.
pub(crate) fn deploy_traefik(tenant: &Fixture, node: &str) -> Result<()> {
    deploy_traefik_for(tenant, &tenant.namespace, node)
}

/// Like [`deploy_traefik`], for the Ingresses of the namespace `served`, which must allow that.
pub(super) fn deploy_traefik_for(tenant: &Fixture, served: &str, node: &str) -> Result<()> {
    tenant.apply(include_str!("traefik.yaml"))?;
    let mut traefik = host_program(tenant, "traefik", node)?;
    let pod = &mut traefik["spec"]["template"]["spec"];
    pod["serviceAccountName"] = json!("traefik");
    // Without a request, a pod hardly runs on saturated CPUs.
    pod["containers"][0]["resources"] = json!({"requests": {"cpu": "100m"}});
    pod["containers"][0]["args"] = json!([
        "--global.checknewversion=false",
        "--entrypoints.web.address=:5000",
        "--serverstransport.forwardingtimeouts.dialtimeout=2s",
        "--providers.kubernetesingress.disableclusterscoperesources=true",
        format!("--providers.kubernetesingress.namespaces={served}"),
    ]);
    tenant.apply(&traefik.to_string())
}

/// Waits for the ready pod of a workload.
pub(super) fn ready_pod(tenant: &Fixture, workload: &str) -> Result<PodInfo> {
    let selector = format!("app={workload}");
    let pod = wait(
        &format!("{workload} is ready in {}", tenant.namespace),
        TIMEOUT,
        || {
            Ok(tenant
                .list("pods", &selector)?
                .iter()
                .filter_map(PodInfo::of)
                .find(|pod| pod.ready))
        },
    );
    pod.with_context(|| {
        let events = tenant.kubectl(&["get", "events", "--field-selector=type=Warning"]);
        [events, tenant.kubectl(&["logs", "--selector", &selector])]
            .map(Result::unwrap_or_default)
            .concat()
    })
}

fn list(objects: &[Value]) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

/// Returns a Deployment with one `restricted` pod of the example image, which listens on two
/// undeclared ports too.
fn deployment(name: &str, node: &str, annotations: &Value) -> Value {
    let labels = json!({"app": name});
    let container = json!({
        "name": "main", "image": "slimfaas-example:dev", "imagePullPolicy": "Never",
        "env": [{"name": "PORT", "value": "8080,9090,7070,6060"}],
        "ports": [{"name": "http", "containerPort": 8080}, {"containerPort": 9090}],
        "resources": {"requests": {"cpu": "25m"}},
        "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
    });
    let pod = json!({
        "nodeSelector": {"kubernetes.io/hostname": node}, "containers": [container],
        "terminationGracePeriodSeconds": 1, "enableServiceLinks": false,
        "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
    });
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels, "annotations": annotations}, "spec": pod},
    }})
}

/// Returns a function that keeps its one pod.
pub(super) fn function(name: &str, node: &str, mut annotations: Value) -> Value {
    annotations["SlimFaas/Function"] = json!("true");
    annotations["SlimFaas/ReplicasMin"] = json!("1");
    annotations["prometheus.io/port"] = json!("9090");
    deployment(name, node, &annotations)
}

/// Returns a Deployment that runs the tool `name` of this machine, with the ConfigMap of that name
/// at `/config`. Creates a PersistentVolume for the binary, since Pod Security forbids `hostPath`
/// in the pod itself.
fn host_program(tenant: &Fixture, name: &str, node: &str) -> Result<Value> {
    let (namespace, binary) = (&tenant.namespace, tools::find(name)?.canonicalize()?);
    let uid = tenant.kubectl(&[
        "get",
        "namespace",
        namespace,
        "--output=jsonpath={.metadata.uid}",
    ])?;
    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": namespace, "uid": uid});
    let (volume, size) = (format!("{namespace}-{name}"), json!({"storage": "1Gi"}));
    let metadata = json!({"name": volume, "ownerReferences": [owner]});
    tenant.apply(&list(&[
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": {
            "accessModes": ["ReadOnlyMany"], "capacity": size, "storageClassName": volume,
            "hostPath": {"path": binary, "type": "File"}, "persistentVolumeReclaimPolicy": "Retain",
        }}),
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": {
            "accessModes": ["ReadOnlyMany"], "resources": {"requests": size}, "storageClassName": volume,
            "volumeName": volume,
        }}),
    ]))?;
    let mut workload = deployment(name, node, &json!({}));
    let pod = &mut workload["spec"]["template"]["spec"];
    pod["volumes"] = json!([
        {"name": "binary", "persistentVolumeClaim": {"claimName": name, "readOnly": true}},
        {"name": "config", "configMap": {"name": name, "optional": true}},
    ]);
    let (container, path) = (&mut pod["containers"][0], format!("/usr/bin/{name}"));
    container["command"] = json!([path]);
    container["volumeMounts"] =
        json!([{"name": "binary", "mountPath": path}, {"name": "config", "mountPath": "/config"}]);
    Ok(workload)
}
