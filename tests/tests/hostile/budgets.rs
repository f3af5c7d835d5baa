//! A tenant fills its namespace with objects that cost memory or work, on a real API server. The
//! namespace `shop` is honest, and `rival` is not.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Map, Value, json};
use slimfaas_tests::control_plane::{ControlPlane, object_path};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::Wait;
use slimfaas_tests::{http1, metrics};

const TOKEN: &str = "the-token-of-the-gateways-administrator";
const TIMEOUT: Duration = Duration::from_secs(180);

/// A small limit needs few objects. A served namespace may have 4 MiB of large ones.
const MEMORY_LIMIT: &str = "128MiB";

struct Tenants {
    gateway: Gateway,
    plane: ControlPlane,
    _scratch: Scratch,
}

impl Tenants {
    fn test(test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let scratch = Scratch::new("budgets")?;
        let token_file = scratch.path().join("token");
        std::fs::write(&token_file, TOKEN)?;

        let plane = ControlPlane::start()?;
        let options = [
            ("SlimFaas__AdminTokenFile", &*token_file.to_string_lossy()),
            ("SlimFaas__Limits__MemoryBytes", MEMORY_LIMIT),
        ];
        let gateway = plane.install(&[])?.start_gateway(&options, None)?;
        let mut tenants = Self {
            gateway,
            plane,
            _scratch: scratch,
        };

        for namespace in ["shop", "rival"] {
            tenants.plane.create_namespace(namespace, &json!({}))?;
        }
        tenants.set_label("shop", Some("default"))?;
        test(&mut tenants).with_context(|| tenants.gateway.log())
    }

    /// An unoptimized gateway may need longer for its lists than [`Gateway::restart`] waits.
    fn restart_gateway(&mut self) -> Result<()> {
        if self.gateway.restart().is_ok() {
            return Ok(());
        }
        wait("ready", || Ok(self.gateway.get("/ready")?.status == 200))
    }

    fn set_label(&self, namespace: &str, installation: Option<&str>) -> Result<()> {
        let patch = json!({"metadata": {"labels": {"slimfaas.io/served-by": installation}}});
        self.plane
            .patch(&format!("/api/v1/namespaces/{namespace}"), &patch)
            .map(drop)
    }

    fn administer(&self, target: &str) -> Result<http1::Answer> {
        let request = format!(
            "GET {target} HTTP/1.1\r\nHost: gateway\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
        );
        http1::request(self.gateway.address, &request)
    }

    fn await_function(&self, name: &str) -> Result<()> {
        wait(name, || {
            Ok(self.administer(&format!("/status-function/{name}"))?.status == 200)
        })
    }

    fn await_replicas(&self, deployment: &Value, replicas: u32) -> Result<()> {
        let path = object_path(deployment);
        wait(&format!("{replicas} replicas of {path}"), || {
            Ok(self.plane.get(&path)?["spec"]["replicas"] == replicas)
        })
    }

    fn await_excess(&self, reason: &str) -> Result<()> {
        let labels = ["namespace=\"rival\"", &format!("reason=\"{reason}\"")];
        wait(reason, || {
            let text = self.administer("/metrics")?.text();
            Ok(metrics::sum(&text, "slimfaas_namespace_not_evaluable", &labels)? == 1)
        })
    }

    /// Checks that the honest tenant can deploy a function, and wake it.
    fn check_wake(&self, name: &str) -> Result<()> {
        let deployment = self.plane.create(&function("shop", name))?;
        self.await_function(&format!("{name}.shop"))?;
        self.enqueue(&format!("{name}.shop"))?;
        self.await_replicas(&deployment, 1)
    }

    fn enqueue(&self, function: &str) -> Result<()> {
        let target = format!("/async-function/{function}/");
        let answer = http1::post(self.gateway.address, &target, b"order")?;
        ensure!(answer.status == 202, "{}", answer.text());
        Ok(())
    }

    /// Creates a function of `rival` that a gateway has put to sleep with three replicas.
    fn create_sleeper(&self) -> Result<Value> {
        let mut deployment = function("rival", "sleeper");
        deployment["spec"]["replicas"] = json!(3);
        let path = object_path(&self.plane.create(&deployment)?);
        self.plane.patch(&path, &json!({"spec": {"replicas": 0}}))?;
        // The creator would otherwise count as having asked for zero replicas.
        let sleeper = self
            .plane
            .patch(&path, &json!({"metadata": {"managedFields": [{}]}}))?;

        let sleep = json!({"from": 3, "to": 0, "since": 1_700_000_000, "generation": 1});
        let record =
            json!({"gateway": "slimfaas", "uid": sleeper["metadata"]["uid"], "sleep": sleep});
        self.plane.create(&json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"namespace": "rival", "name": "slimfaas-sleep"},
            "data": {"deployment.sleeper": record.to_string()},
        }))?;
        Ok(sleeper)
    }

    /// A busy API server times out on the collection, and the next attempt deletes the rest.
    fn delete_services(&self) -> Result<()> {
        Wait::new("the deletion of the Services", TIMEOUT)
            .retrying_errors()
            .until(|| {
                self.plane.delete("/api/v1/namespaces/rival/services")?;
                Ok(true)
            })
    }

    fn create_services(&self, count: usize, keys: usize) -> Result<()> {
        let selector: Map<_, _> = (0..keys)
            .map(|key| (format!("{key:x}"), json!("")))
            .collect();
        for number in 0..count {
            self.plane.create(&json!({
                "apiVersion": "v1", "kind": "Service",
                "metadata": {"namespace": "rival", "name": format!("keys-{keys}-{number}")},
                "spec": {"clusterIP": "None", "selector": selector},
            }))?;
        }
        Ok(())
    }
}

fn wait(what: &str, condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let pauses = Duration::from_millis(100)..=Duration::from_secs(1);
    Wait::new(what, TIMEOUT).pausing(pauses).until(condition)
}

/// Returns a function at zero replicas.
fn function(namespace: &str, name: &str) -> Value {
    let annotations = json!({"SlimFaas/Function": "true", "SlimFaas/ReplicasMin": "0"});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {
            "replicas": 0,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}, "annotations": annotations},
                "spec": {"containers": [{"name": "main", "image": "none"}]},
            },
        },
    })
}

#[test]
fn large_services_cost_nothing_until_their_namespace_opts_in_and_then_close_only_it() -> Result<()>
{
    Tenants::test(|tenants| {
        tenants.check_wake("first")?;
        let before = tenants.gateway.peak_memory()?;
        tenants.plane.create(&function("rival", "web"))?;
        tenants.create_services(50, 10_000)?;
        tenants.check_wake("second")?;
        tenants.gateway.ensure_little_memory_growth(before)?;

        let sleeper = tenants.create_sleeper()?;
        tenants.await_replicas(&sleeper, 3)?;

        tenants.set_label("rival", Some("default"))?;
        tenants.await_excess("memory")?;
        tenants.restart_gateway()?;
        tenants.await_excess("memory")?;
        tenants.check_wake("third")?;

        tenants.delete_services()?;
        tenants.await_function("web.rival")?;

        // One object beyond the bounds costs its namespace no function.
        tenants.create_services(1, 100_000)?;
        wait("the object in the log", || {
            Ok(tenants.gateway.log().contains("too large to read"))
        })?;
        tenants.plane.create(&function("rival", "later"))?;
        tenants.await_function("later.rival")?;
        tenants.await_function("web.rival")?;
        tenants.delete_services()?;

        tenants.set_label("rival", None)?;
        wait("the end of web", || {
            Ok(tenants.administer("/status-function/web.rival")?.status == 404)
        })
    })
}

#[test]
fn costly_network_policies_close_only_their_namespace_and_lose_nothing() -> Result<()> {
    Tenants::test(|tenants| {
        // A running gateway would write a record of its own first.
        tenants.set_label("rival", Some("default"))?;
        tenants.gateway.signal(Signal::STOP)?;
        let sleeper = tenants.create_sleeper();
        tenants.restart_gateway()?;
        let sleeper = sleeper?;

        let queued = tenants.plane.create(&function("rival", "queued"))?;
        tenants.await_function("queued.rival")?;
        tenants.enqueue("queued.rival")?;
        tenants.await_replicas(&queued, 1)?;
        tenants.await_replicas(&sleeper, 0)?;

        create_costly_policies(&tenants.plane)?;
        tenants.check_wake("web")?;
        tenants.await_excess("selectors")?;
        let why = tenants.administer("/status-group/queued.rival")?.text();
        ensure!(why.contains("simplify the policies"), "{why}");
        wait("the cause in the status", || {
            let status = tenants
                .plane
                .get("/api/v1/namespaces/rival/configmaps/slimfaas-status");
            Ok(status.is_ok_and(|status| status["data"]["notEvaluable"].is_string()))
        })?;
        tenants.await_replicas(&sleeper, 3)?;
        ensure!(tenants.gateway.get("/function/queued.rival/")?.status == 503);

        // Only the queued call can start the function again.
        tenants
            .plane
            .patch(&object_path(&queued), &json!({"spec": {"replicas": 0}}))?;
        tenants
            .plane
            .delete("/apis/networking.k8s.io/v1/namespaces/rival/networkpolicies")?;
        tenants.await_replicas(&queued, 1)
    })
}

/// Creates 20 functions with 64 ports each, and 32 policies that admit them through 151 peers.
fn create_costly_policies(plane: &ControlPlane) -> Result<()> {
    let ports: Vec<_> = (1..=64)
        .map(|port| json!({"containerPort": port}))
        .collect();
    for number in 0..20 {
        let mut deployment = function("rival", &format!("wide-{number}"));
        let template = &mut deployment["spec"]["template"];
        template["metadata"]["annotations"]["SlimFaas/WakeOnService"] = json!("true");
        template["spec"]["containers"][0]["ports"] = json!(ports);
        plane.create(&deployment)?;
    }

    let mut peers = vec![json!({"podSelector": {}}); 150];
    peers.push(json!({"namespaceSelector": {}}));
    for number in 0..32 {
        plane.create(&json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"namespace": "rival", "name": format!("peers-{number}")},
            "spec": {"podSelector": {}, "ingress": [{"from": peers}], "egress": [{"to": peers}]},
        }))?;
    }
    Ok(())
}
