//! The largest objects that a real API server accepts, against a gateway and an agent with the
//! chart's memory limits. Needs root, etcd and kube-apiserver.

use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use slimfaas_tests::cgroup::MemoryCgroup;
use slimfaas_tests::control_plane::{
    ADMIN_TOKEN, Agent, ControlPlane, NODE, collection_path, object_path,
};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::process::{self, Scratch, free_address};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::{Wait, wait_until};
use slimfaas_tests::{report, tools};

/// Environment variable with the number of objects that flood each hostile namespace. Setting it
/// selects the long form of the test.
const FLOOD: &str = "SLIMFAAS_LARGE_OBJECTS";
/// Maximum length of a list in the short form. A busy API server times out on the longest ones.
const SHORT_LIST_MAX: usize = 100_000;
const GROWTH_KIB_MAX: u64 = 32 << 10;
const TIMEOUT: Duration = Duration::from_secs(300);
const SERVED: &str = "served";
const UNSERVED: &str = "unserved";

/// A way to inflate a field.
#[derive(Clone, Copy, Debug)]
enum Filling {
    /// A list of empty objects, each of which is a large struct once it is decoded.
    Empties,
    /// A map with short keys.
    Keys,
    /// A string that JSON escapes to six times its length.
    Escapes,
    /// A string with JSON, which is large once that is parsed.
    Json,
    /// Managed fields that are nested deeper than a decoder recurses.
    Nesting,
}

impl Filling {
    fn of(self, count: usize) -> Value {
        match self {
            Self::Empties => json!(vec![json!({}); count]),
            Self::Keys => (0..count).map(|key| (format!("{key:x}"), "")).collect(),
            Self::Escapes => json!("<".repeat(count)),
            Self::Json => json!(format!("[{}0]", r#"{"":0},"#.repeat(count))),
            Self::Nesting => {
                let fields = (0..count).fold(json!({}), |inner, _| json!({"f:a": inner}));
                json!([{
                    "manager": "deep", "operation": "Update", "apiVersion": "v1",
                    "fieldsType": "FieldsV1", "fieldsV1": fields,
                }])
            }
        }
    }
}

/// A kind, the keys that lead to a field, and its filling with the first count to try.
#[derive(Clone, Copy, Debug)]
struct Inflation(&'static str, &'static str, Filling, usize);

const LABELS: &str = "metadata labels";
const SOURCES: &str = "spec template spec volumes 0 projected sources";
const LAST_APPLIED: &str = "metadata annotations kubectl.kubernetes.io/last-applied-configuration";

const EACH_KIND: &[Inflation] = {
    use Filling::{Empties, Escapes, Json, Keys, Nesting};
    &[
        // These are just within the bounds, so they are decoded.
        Inflation("Deployment", SOURCES, Empties, 3700),
        Inflation("Deployment", LAST_APPLIED, Json, 37_000),
        Inflation("Service", "spec selector", Keys, 38_000),
        // These fill the 1.5 MiB that etcd stores.
        Inflation("Pod", "spec volumes 0 projected sources", Empties, 770_000),
        Inflation("Deployment", SOURCES, Empties, 770_000),
        Inflation("StatefulSet", SOURCES, Empties, 770_000),
        Inflation("Job", SOURCES, Empties, 770_000),
        Inflation(
            "CronJob",
            "spec jobTemplate spec template spec containers 0 workingDir",
            Escapes,
            1_560_000,
        ),
        Inflation("NetworkPolicy", "spec ingress", Empties, 770_000),
        Inflation("Ingress", "spec tls", Empties, 390_000),
        Inflation("Event", "message", Escapes, 1_560_000),
        Inflation("ConfigMap", "data key", Escapes, 1_048_000),
        Inflation(
            "HorizontalPodAutoscaler",
            "spec scaleTargetRef name",
            Escapes,
            1_560_000,
        ),
        Inflation(
            "PodDisruptionBudget",
            "spec selector matchLabels",
            Keys,
            145_000,
        ),
        Inflation(
            "PersistentVolumeClaim",
            "spec selector matchLabels",
            Keys,
            145_000,
        ),
        Inflation("ServiceAccount", "imagePullSecrets", Empties, 390_000),
        Inflation(
            "EndpointSlice",
            "endpoints 0 targetRef name",
            Escapes,
            1_560_000,
        ),
        Inflation("Role", LABELS, Keys, 145_000),
        Inflation("RoleBinding", LABELS, Keys, 145_000),
        Inflation("DestinationRule", "spec subsets", Empties, 515_000),
        Inflation("Pod", "metadata managedFields", Nesting, 200),
    ]
};

/// These fill the pages of lists, and the memory for facts.
const FLOODS: &[Inflation] = &[
    Inflation(
        "Pod",
        "spec containers 0 workingDir",
        Filling::Escapes,
        1_560_000,
    ),
    Inflation("Service", "spec selector", Filling::Keys, 145_000),
    Inflation("Pod", LABELS, Filling::Keys, 18_000),
    Inflation("Service", "spec selector", Filling::Keys, 38_000),
];

fn template(name: &str) -> Value {
    let annotations = json!({"SlimFaas/Function": "true"});
    json!({
        "metadata": {"labels": {"app": name}, "annotations": annotations},
        "spec": {
            "containers": [{"name": "main", "image": "app", "ports": [{"containerPort": 8080}]}],
            "volumes": [{"name": "volume"}],
        },
    })
}

/// Returns a small valid object that the watches of its kind select.
fn small(kind: &str, namespace: &str, name: &str) -> Value {
    const RBAC: &str = "rbac.authorization.k8s.io/v1";
    const NETWORKING: &str = "networking.k8s.io/v1";

    let spec = |spec| json!({"spec": spec});
    let mut job = spec(json!({"template": template(name)}));
    job["spec"]["template"]["spec"]["restartPolicy"] = json!("Never");
    let workload = json!({"selector": {"matchLabels": {"app": name}}, "template": template(name)});
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment"});
    let storage = json!({"requests": {"storage": "1"}});
    let event = json!({
        "type": "Warning", "reason": "FailedMount",
        "involvedObject": {"kind": "Pod", "namespace": namespace, "uid": "1"},
    });
    let slice = json!({
        "metadata": {"labels": {"endpointslice.kubernetes.io/managed-by": "slimfaas"}},
        "addressType": "IPv4", "endpoints": [{"addresses": ["10.1.0.1"]}],
    });

    let (version, mut object) = match kind {
        "Pod" => ("v1", template(name)),
        "Deployment" | "StatefulSet" => ("apps/v1", spec(workload)),
        "Job" => ("batch/v1", job),
        "CronJob" => (
            "batch/v1",
            spec(json!({"schedule": "@daily", "jobTemplate": job})),
        ),
        "Service" => ("v1", spec(json!({"clusterIP": "None"}))),
        "EndpointSlice" => ("discovery.k8s.io/v1", slice),
        "NetworkPolicy" => (NETWORKING, json!({})),
        "Ingress" => (NETWORKING, spec(json!({"defaultBackend": backend}))),
        "DestinationRule" => ("networking.istio.io/v1", spec(json!({"host": "web"}))),
        "Event" => ("v1", event),
        "HorizontalPodAutoscaler" => (
            "autoscaling/v2",
            spec(json!({"maxReplicas": 2, "scaleTargetRef": target})),
        ),
        "PodDisruptionBudget" => ("policy/v1", spec(json!({"minAvailable": 1}))),
        "PersistentVolumeClaim" => (
            "v1",
            spec(json!({"accessModes": ["ReadWriteMany"], "resources": storage})),
        ),
        "Role" => (RBAC, json!({})),
        "RoleBinding" => (RBAC, json!({"roleRef": {"kind": "Role", "name": "any"}})),
        _ => ("v1", json!({})),
    };

    object["apiVersion"] = json!(version);
    object["kind"] = json!(kind);
    object["metadata"]["namespace"] = json!(namespace);
    object["metadata"]["name"] = json!(name);
    match kind {
        "Pod" if namespace == UNSERVED => object["spec"]["nodeName"] = json!("absent"),
        "Pod" => object["spec"]["nodeName"] = json!(NODE),
        "ConfigMap" => object["metadata"]["name"] = json!("slimfaas-sleep"),
        "ServiceAccount" => object["metadata"]["labels"]["slimfaas.io/gateway"] = json!("true"),
        _ => {}
    }
    object
}

/// Creates the object, with fewer items as long as the API server finds it too large.
fn create(plane: &ControlPlane, inflation: Inflation, namespace: &str, name: &str) -> Result<()> {
    let Inflation(kind, keys, filling, mut count) = inflation;
    if matches!(filling, Filling::Empties) && std::env::var_os(FLOOD).is_none() {
        count = count.min(SHORT_LIST_MAX);
    }

    let mut object = small(kind, namespace, name);
    loop {
        let field = keys.split(' ').fold(&mut object, |parent, key| match key {
            "0" => &mut parent[0],
            _ => &mut parent[key],
        });
        *field = filling.of(count);

        match plane.request(
            ADMIN_TOKEN,
            "POST",
            &collection_path(&object),
            Some(&object),
        )? {
            (201, _) => return Ok(()),
            (409, _) => drop(plane.delete(&object_path(&object))?),
            (413 | 500, text) if text.contains("large") => count -= count / 10,
            (504, _) if count > 1 => {
                report::line(format!("the API server timed out; halving {inflation:?}"));
                count /= 2;
            }
            (status, text) => bail!("{inflation:?}: {status} {text:.500}"),
        }
    }
}

fn start_plane(test: &str) -> Result<Option<ControlPlane>> {
    if !rustix::process::geteuid().is_root() {
        skip_or_fail("hostile", test, "needs root");
        return Ok(None);
    }
    if let Err(reason) = tools::find("etcd").and(tools::find("kube-apiserver")) {
        skip_or_fail("hostile", test, reason);
        return Ok(None);
    }

    let plane = ControlPlane::start()?;
    plane.create_namespace(SERVED, &json!({"SlimFaas/Group": "all"}))?;
    plane.create_namespace(UNSERVED, &json!({}))?;

    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    plane.create(&json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "destinationrules.networking.istio.io"},
        "spec": {
            "group": "networking.istio.io", "scope": "Namespaced",
            "names": {"kind": "DestinationRule", "plural": "destinationrules"},
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema},
            }],
        },
    }))?;
    Ok(Some(plane))
}

struct Processes {
    gateway: Gateway,
    agent: Agent,
}

impl Processes {
    /// Creates a function and a private pod, and waits until the processes have seen them. By then
    /// they have read the earlier objects of those watches.
    fn catch_up(&self, plane: &ControlPlane, number: u8) -> Result<()> {
        let name = format!("honest-{number}");
        let port = free_address()?.port();
        let ports = json!([{"containerPort": port}]);
        let mut set = small("StatefulSet", "slimfaas", &name);
        set["spec"]["template"]["spec"]["containers"][0]["ports"] = ports.clone();
        let set = plane.create(&set)?;

        let mut pod = small("Pod", "slimfaas", &format!("{name}-0"));
        pod["spec"]["containers"][0]["ports"] = ports;
        pod["metadata"]["annotations"]["SlimFaas/DefaultVisibility"] = json!("Private");
        pod["metadata"]["ownerReferences"] = json!([{
            "apiVersion": "apps/v1", "kind": "StatefulSet", "controller": true,
            "name": name, "uid": set["metadata"]["uid"],
        }]);

        // The gateway connects to a pod without a readiness probe before it counts the pod as ready.
        let ip = format!("127.0.1.{number}");
        let _listener = TcpListener::bind((ip.as_str(), port))?;

        let guarded = self.guarded_pods()?;
        let pod = plane.create_ready_pod(&pod, &ip)?;
        self.agent.add_cgroup(&pod)?;
        wait_until(
            "a new guard",
            TIMEOUT,
            || Ok(self.guarded_pods()? > guarded),
        )?;
        wait_until("a ready replica", TIMEOUT, || {
            let status = self.gateway.get(format!("/status-function/{name}"))?;
            Ok(status.text().contains(r#""NumberReady":1"#))
        })
        .with_context(|| self.gateway.log())
    }

    fn guarded_pods(&self) -> Result<u64> {
        self.agent.metric("slimfaas_agent_guarded_pods", &[])
    }

    /// Returns the peak memory of the gateway and of the agent, in KiB.
    fn peaks(&mut self) -> Result<[u64; 2]> {
        self.gateway.check_alive()?;
        self.agent.server.check_alive()?;
        Ok([self.gateway.peak_memory()?, self.agent.peak_memory()?])
    }

    fn check_growth(&mut self, before: [u64; 2], cause: &str) -> Result<String> {
        let after = self.peaks().with_context(|| cause.to_owned())?;
        let [gateway, agent] = [0, 1].map(|process| after[process].saturating_sub(before[process]));

        let growth = format!("{cause}: gateway +{gateway} KiB, agent +{agent} KiB");
        ensure!(gateway.max(agent) <= GROWTH_KIB_MAX, "{growth}");
        Ok(growth)
    }
}

#[test]
fn the_largest_objects_take_little_memory_also_at_a_restart() -> Result<()> {
    let flood: usize = std::env::var(FLOOD).map_or(Ok(8), |count| count.parse())?;
    let Some(plane) = start_plane("the_largest_objects")? else {
        return Ok(());
    };
    let release = plane.install(&[])?;
    // The other half of the limit must remain for traffic.
    let gateway_memory = MemoryCgroup::create(release.memory_limit("StatefulSet")? / 2)?;
    let agent_memory = MemoryCgroup::create(release.memory_limit("DaemonSet")?)?;
    let mut processes = Processes {
        gateway: release.start_gateway(&[], Some(&gateway_memory))?,
        agent: release.start_agent(Some(&agent_memory))?,
    };
    processes.catch_up(&plane, 1)?;
    let before = processes.peaks()?;

    let floods = FLOODS.iter().cycle().take(flood);
    for (number, inflation) in EACH_KIND.iter().chain(floods).enumerate() {
        for namespace in [UNSERVED, SERVED] {
            create(&plane, *inflation, namespace, &format!("large-{number}"))?;
            processes.check_growth(before, &format!("{inflation:?}"))?;
        }
    }
    processes.catch_up(&plane, 2)?;
    report::line(processes.check_growth(before, "watches")?);

    processes.gateway.restart()?;
    drop(processes.agent);
    processes.agent = release.start_agent(Some(&agent_memory))?;
    processes.catch_up(&plane, 3)?;
    report::line(processes.check_growth(before, "restart")?);
    Ok(())
}

#[test]
fn beyond_the_bounds_a_sleeping_workload_is_restored_and_only_a_private_pod_is_closed() -> Result<()>
{
    let Some(plane) = start_plane("beyond_the_bounds")? else {
        return Ok(());
    };
    let release = plane.install(&[])?;

    let mut member = small("Deployment", SERVED, "web");
    member["spec"]["replicas"] = json!(3);
    member["spec"]["template"]["metadata"]["annotations"] = json!({});
    let member = plane.create(&member)?;
    let path = object_path(&member);
    plane.patch(
        &format!("{path}/scale?fieldManager=slimfaas"),
        &json!({"spec": {"replicas": 0}}),
    )?;

    let since = chrono::Utc::now().timestamp() - 600;
    let sleep = json!({"from": 3, "to": 0, "since": since, "generation": 1});
    let record = json!({"gateway": "slimfaas", "uid": member["metadata"]["uid"], "sleep": sleep});
    let mut records = small("ConfigMap", SERVED, "");
    records["data"]["deployment.web"] = json!(record.to_string());
    plane.create(&records)?;

    let gateway = release.start_gateway(&[], None)?;
    let agent = release.start_agent(None)?;
    ensure!(
        plane.get(&path)?["spec"]["replicas"] == 0,
        "the member does not sleep"
    );

    let excess = json!({"metadata": {"annotations": {"large": Filling::Escapes.of(200_000)}}});
    plane.patch(&path, &excess)?;
    Wait::new("the recorded replicas", TIMEOUT)
        .pausing(Duration::from_secs(1)..=Duration::from_secs(2))
        .until(|| Ok(plane.get(&format!("{path}/scale"))?["spec"]["replicas"] == 3))
        .with_context(|| gateway.log())?;

    // The agent reads the pods in this order, so it has decided on the first when it guards the last.
    for (name, annotations) in [
        ("plain", json!({})),
        ("public", json!({"SlimFaas/Function": "true"})),
        (
            "private",
            json!({"SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": "Private"}),
        ),
    ] {
        let mut pod = small("Pod", SERVED, name);
        pod["metadata"]["annotations"] = annotations;
        pod["metadata"]["annotations"]["large"] = Filling::Escapes.of(200_000);
        agent.add_cgroup(&plane.create(&pod)?)?;
    }

    let guarded_pods = || agent.metric("slimfaas_agent_guarded_pods", &[]);
    wait_until("a guard", TIMEOUT, || Ok(guarded_pods()? > 0))
        .with_context(|| agent.server.output())?;
    ensure!(guarded_pods()? == 1, "{}", agent.server.output());
    Ok(())
}

#[test]
fn an_object_beyond_the_bounds_is_named_and_costs_its_neighbours_only_their_sleep() -> Result<()> {
    let Some(plane) = start_plane("an_object_beyond_the_bounds")? else {
        return Ok(());
    };
    plane.create(&small("Deployment", SERVED, "web"))?;
    let gateway = plane.install(&[])?.start_gateway(&[], None)?;
    let await_answers = |is_named: bool, status_of_large: u16| {
        wait_until("the status and the answers", TIMEOUT, || {
            let path = format!("/api/v1/namespaces/{SERVED}/configmaps/slimfaas-status");
            let (_, status) = plane.request(ADMIN_TOKEN, "GET", &path, None)?;
            let web = gateway.get(format!("/async-function/web.{SERVED}/"))?;
            let large = gateway.get(format!("/function/large.{SERVED}/"))?;

            Ok(
                status.contains("deployments/large is too large") == is_named
                    && web.status == 202
                    && large.status == status_of_large,
            )
        })
        .with_context(|| gateway.log())
    };

    let inflation = Inflation("Deployment", SOURCES, Filling::Empties, 10_000);
    create(&plane, inflation, SERVED, "large")?;
    await_answers(true, 503)?;

    plane.delete(&object_path(&small("Deployment", SERVED, "large")))?;
    await_answers(false, 404)
}

#[test]
fn status_and_report_name_a_namespace_whose_only_workload_is_beyond_the_bounds() -> Result<()> {
    const TOKEN: &str = "a-token-of-the-tests-that-everybody-may-know";

    let Some(plane) = start_plane("status_and_report_name_a_namespace")? else {
        return Ok(());
    };
    // A member needs no annotation of its own.
    let mut large = small("Deployment", SERVED, "large");
    let template = &mut large["spec"]["template"];
    template["metadata"]["annotations"] = json!({});
    template["spec"]["containers"][0]["env"] = vec![json!({"name": "A"}); 10_000].into();
    plane.create(&large)?;

    let scratch = Scratch::new("unread")?;
    let token = scratch.path().join("token");
    std::fs::write(&token, TOKEN)?;
    let token = token.display().to_string();
    let gateway = plane
        .install(&[])?
        .start_gateway(&[("SlimFaas__AdminTokenFile", &token)], None)?;

    for name in ["status", "report"] {
        wait_until(name, TIMEOUT, || {
            let mut command = Command::new(tools::gateway_binary()?);
            let url = format!("http://{}", gateway.address);
            command.args([name, "--url", &url, "--token-file", &token]);
            let (_, text) = process::run(name, &mut command, TIMEOUT, scratch.path())?;
            Ok(text.contains("the namespace served, because deployments/large"))
        })
        .with_context(|| gateway.log())?;
    }
    Ok(())
}
