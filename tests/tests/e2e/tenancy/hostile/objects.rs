//! Attacks through the API server, with the permissions of the role `edit`.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use chrono::{SecondsFormat, TimeDelta, Utc};
use serde_json::{Value, json};
use slimfaas_tests::random::Random;
use slimfaas_tests::{http1, report};

use super::honest::{AttackTarget, FRONT, VAULT};
use super::{DOMAIN, TenancyVerdict, TenancyViolation, choose};
use crate::e2e::cluster::KubectlProxy;
use crate::e2e::functions::FUNCTION;
use crate::e2e::tenancy::SERVED;
use crate::e2e::tenancy::{ClusterWide, NamespaceTenant, deployment, http_request, pod, service};

/// After each request, the attacker pauses for this multiple of its duration. The control plane
/// shares the CPUs with the nodes, and its saturation would slow down wakes with any gateway.
const PAUSE_PER_REQUEST_TIME: u32 = 2;
/// Maximum number of Services with a large selector. Decoded, they exceed the gateway's memory.
const SELECTORS_MAX: usize = 30;

const WAKE_ON_SERVICE: (&str, &str) = ("SlimFaas/WakeOnService", "true");

/// Dropping the attacker waits until its objects are gone, since they would burden later tests.
pub(super) struct ObjectAttacker<'a> {
    lean: &'a str,
    heavy: &'a str,
    unserved: &'a str,
    installation: &'a ClusterWide,
    target: &'a AttackTarget,
    selectors: AtomicUsize,
    policy_rounds: AtomicUsize,
    api: SocketAddr,
    _proxy: KubectlProxy,
}

impl<'a> ObjectAttacker<'a> {
    pub(super) fn new(
        installation: &'a ClusterWide,
        [lean, heavy, unserved]: [&'a NamespaceTenant; 3],
        target: &'a AttackTarget,
    ) -> Result<Self> {
        let (proxy, api) = KubectlProxy::start(&installation.gateway.cluster.kubectl, "^$")?;
        Ok(Self {
            lean: lean.namespace(),
            heavy: heavy.namespace(),
            unserved: unserved.namespace(),
            installation,
            target,
            selectors: AtomicUsize::new(0),
            policy_rounds: AtomicUsize::new(0),
            api,
            _proxy: proxy,
        })
    }

    /// Creates a pod of 2.3 MB that never runs, and deletes it again.
    pub(super) fn create_dense_pod(&self, random: &mut Random) -> Result<String> {
        let namespace = random.pick(&[self.heavy, self.unserved]);
        let mut pod = absent_pod("dense");
        pod["spec"]["volumes"] = empty_projections(770_000);
        self.create(namespace, &pod)?;
        self.delete(namespace, &pod)?;
        Ok(format!("in {namespace}"))
    }

    pub(super) fn create_large_object(&self, random: &mut Random) -> Result<String> {
        let namespace = random.pick(&[self.heavy, self.unserved]);
        let object = large_object(random);
        self.replace(namespace, &object)?;

        // It would keep the namespace beyond its budget, where other attacks cost the gateway less.
        if namespace == self.heavy {
            thread::sleep(random.millis(0, 5000));
            self.delete(namespace, &object)?;
        }
        let bytes = object.to_string().len();
        Ok(format!(
            "{} of {bytes} bytes in {namespace}",
            object["kind"]
        ))
    }

    pub(super) fn add_selectors(&self) -> Result<String> {
        let first = self.selectors.load(Ordering::Relaxed);
        let end = SELECTORS_MAX.min(first + 5);
        for number in first..end {
            let mut service = service(&format!("selector-{number}"));
            service["spec"]["clusterIP"] = json!("None");
            service["spec"]["selector"] = keys(100_000);
            self.replace(self.unserved, &service)?;
        }
        self.selectors.store(end, Ordering::Relaxed);
        Ok(format!("{end} Services"))
    }

    /// Creates some of 80 functions, which together ask for more Service ports than there are.
    pub(super) fn create_many(&self, random: &mut Random) -> Result<String> {
        let namespace = random.pick(&[self.heavy, self.heavy, self.unserved]);
        let count = 5 + random.below(15);
        for _ in 0..count {
            let name = format!("many-{}", random.below(80));
            let mut service = service(&name);
            service["spec"]["ports"] = list(
                32,
                |at| json!({"name": format!("p{at}"), "port": 1000 + at}),
            );
            self.replace(namespace, &service)?;
            self.replace(namespace, &podless(&name, &[FUNCTION, WAKE_ON_SERVICE]))?;
        }
        Ok(format!("{count} functions in {namespace}"))
    }

    /// Multiplies functions, ports, policies and peers. The first round has the full size, and
    /// later ones search for the most expensive size within the budget.
    pub(super) fn create_policies(&self, random: &mut Random) -> Result<String> {
        const POLICIES: usize = 32;
        const PEERS: usize = 150;

        let mut count = POLICIES;
        let mut peers = PEERS;
        if self.policy_rounds.fetch_add(1, Ordering::Relaxed) == 0 {
            for number in 0..20 {
                let mut function =
                    podless(&format!("ports-{number}"), &[FUNCTION, WAKE_ON_SERVICE]);
                function["spec"]["template"]["spec"]["containers"][0]["ports"] =
                    list(64, |at| json!({"containerPort": 8080 + at}));
                self.replace(self.heavy, &function)?;
            }
        } else {
            count >>= random.below(7);
            peers >>= random.below(8);
        }

        let collection = collection_of(self.heavy, &policy(0, 0))?;
        self.request(self.heavy, "DELETE", &collection, "")?;
        for number in 0..count {
            self.create(self.heavy, &policy(number, peers))?;
        }
        Ok(format!("{count} policies with {peers} peers"))
    }

    pub(super) fn claim_names(&self, random: &mut Random) -> Result<String> {
        let AttackTarget { shop, bank, .. } = self.target;
        let front = format!("{FRONT}.{shop}");
        let vault = format!("{VAULT}.{bank}");
        let name = random.pick(&[FRONT, VAULT, &front, &vault, shop, "slimfaas"]);

        let claims = [
            FUNCTION,
            ("SlimFaas/ReplicasMin", "1"),
            (
                "SlimFaas/Hosts",
                &format!("{front}.{DOMAIN},{vault}.{DOMAIN}"),
            ),
            ("SlimFaas/DependsOn", &format!("{vault},{bank}/{VAULT}")),
        ];
        let mut function = podless(name, &claims);
        function["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"] =
            json!("slimfaas");
        self.replace(self.lean, &function)?;

        let mut alias = service("alias");
        alias["spec"]["selector"] = Value::Null;
        alias["metadata"]["annotations"] = json!({"SlimFaas/Service": vault});
        self.replace(self.lean, &alias)?;

        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {
            "name": "slimfaas",
            "labels": {"slimfaas.io/gateway": "true"},
            "annotations": {"slimfaas.io/namespace-label": SERVED},
        }});
        self.replace(random.pick(&[self.heavy, self.unserved]), &account)?;
        Ok(name.to_owned())
    }

    pub(super) fn forge_records(&self, random: &mut Random) -> Result<String> {
        for namespace in [self.lean, self.heavy, self.unserved] {
            let running = self.create_unmanaged(namespace, &cron_job("loop"))?;
            let uid = self.create_unmanaged(namespace, &podless("stopped", &[]))?;
            // With another UID, the record looks like one in the copy of a sleeping namespace.
            let uids = [uid, self.target.vault_uid.clone()];
            let stopped = choose(random, &uids);
            let from = *choose(random, &[0, 1, 5000, i32::MAX.into(), u32::MAX.into(), -1]);
            let to = *choose(random, &[0, 0, 1, 7]);

            let data = json!({
                // Resuming a CronJob that runs changes nothing, however often it is repeated.
                "cronjob.loop": self.record(&running, 2, 1),
                "deployment.stopped": self.record(stopped, from, to),
                format!("deployment.{VAULT}"): self.record(&self.target.vault_uid, 1, 0),
                "statefulset.absent": self.record(stopped, from, to),
                "deployment.garbage": garbage(random),
            });
            let mut records = config_map("slimfaas-sleep", &data);
            // The gateway cannot remove a record from an immutable ConfigMap.
            records["immutable"] = json!(namespace != self.lean && random.below(2) == 0);
            self.overwrite(namespace, &records)?;
        }
        Ok("in all namespaces".to_owned())
    }

    fn record(&self, uid: &Value, from: i64, to: i64) -> String {
        let sleep = json!({"from": from, "to": to, "since": 0, "generation": 1});
        let gateway = &self.installation.gateway.namespace;
        json!({"gateway": gateway, "uid": uid, "sleep": sleep}).to_string()
    }

    /// Creates an object whose fields no client owns, and returns its UID.
    fn create_unmanaged(&self, namespace: &str, object: &Value) -> Result<Value> {
        self.replace(namespace, object)?;
        let patch = json!({"metadata": {"managedFields": [{}]}}).to_string();
        let body = self.request(namespace, "PATCH", &path_of(namespace, object)?, &patch)?;
        Ok(serde_json::from_slice::<Value>(&body)?["metadata"]["uid"].take())
    }

    pub(super) fn write_wishes(&self, random: &mut Random) -> Result<String> {
        let AttackTarget { shop, bank, .. } = self.target;
        let namespace = random.pick(&[self.lean, self.heavy, self.unserved]);
        let count = *choose(random, &[3, 80, 2000]);
        let mut names = vec![
            VAULT.to_owned(),
            format!("{VAULT}.{bank}"),
            format!("{FRONT}.{shop}"),
        ];
        names.extend((0..count).map(|number| format!("many-{number}")));

        let mut data = json!({"group.garbage": garbage(random)});
        for name in names {
            let kind = random.pick(&["function", "function", "group"]);
            let verb = random.pick(&["awake until", "wake at", "sleep at"]);
            let hours = *choose(random, &[0, 0, 1, -1, 60_000_000]);
            let time = Utc::now() + TimeDelta::hours(hours);
            let time = time.to_rfc3339_opts(SecondsFormat::Secs, true);
            data[format!("{kind}.{name}")] = json!(format!("{verb} {time}"));
        }

        for name in ["slimfaas-wishes", "slimfaas-status"] {
            self.overwrite(namespace, &config_map(name, &data))?;
        }
        Ok(format!("{count} in {namespace}"))
    }

    /// Searches what the gateway has written into the attacker's namespaces for the marker.
    pub(super) fn read_back(&self, verdict: &TenancyVerdict) -> Result<()> {
        let collections = [
            ("api/v1", "configmaps"),
            ("api/v1", "events"),
            ("apis/discovery.k8s.io/v1", "endpointslices"),
        ];
        for namespace in [self.lean, self.heavy, self.unserved] {
            for (api, resource) in collections {
                let path = format!("/{api}/namespaces/{namespace}/{resource}");
                let body = self.request(namespace, "GET", &path, "")?;
                verdict.check_secrecy(TenancyViolation::LeakByObject, &path, &body);
            }
        }
        Ok(())
    }

    /// Replaces a ConfigMap that the gateway may create again at any moment.
    fn overwrite(&self, namespace: &str, object: &Value) -> Result<()> {
        if self.replace(namespace, object).is_err() {
            let path = path_of(namespace, object)?;
            self.request(namespace, "PUT", &path, &object.to_string())?;
        }
        Ok(())
    }

    fn replace(&self, namespace: &str, object: &Value) -> Result<()> {
        self.delete(namespace, object)?;
        self.create(namespace, object)
    }

    fn create(&self, namespace: &str, object: &Value) -> Result<()> {
        let path = collection_of(namespace, object)?;
        self.request(namespace, "POST", &path, &object.to_string())
            .map(drop)
    }

    fn delete(&self, namespace: &str, object: &Value) -> Result<()> {
        let path = path_of(namespace, object)? + "?propagationPolicy=Background";
        self.request(namespace, "DELETE", &path, "").map(drop)
    }

    /// Sends a request as the tenant of `namespace`, pauses, and returns the response's body.
    fn request(&self, namespace: &str, method: &str, path: &str, body: &str) -> Result<Vec<u8>> {
        let user = format!("impersonate-user: {namespace}");
        let content_type = match method {
            "PATCH" => "content-type: application/merge-patch+json",
            _ => "content-type: application/json",
        };
        let request = http_request(
            method,
            path,
            &["host: localhost", &user, content_type],
            body,
        );

        let start = Instant::now();
        let answer = http1::request(self.api, &request)?;
        thread::sleep(start.elapsed() * PAUSE_PER_REQUEST_TIME);

        let was_absent = method == "DELETE" && answer.status == 404;
        ensure!(
            answer.status < 300 || was_absent,
            "{method} {path}: {}",
            answer.text()
        );
        Ok(answer.body)
    }
}

impl Drop for ObjectAttacker<'_> {
    fn drop(&mut self) {
        let deletion = [
            "delete",
            "namespace",
            "--timeout=5m",
            self.lean,
            self.heavy,
            self.unserved,
        ];
        if let Err(error) = self.installation.gateway.kubectl(&deletion) {
            report::line(format_args!(
                "failed to delete the attacker's objects: {error:#}"
            ));
        }
    }
}

fn collection_of(namespace: &str, object: &Value) -> Result<String> {
    let version = object["apiVersion"].as_str().context("no apiVersion")?;
    let root = if version == "v1" { "api" } else { "apis" };
    let resource = match object["kind"].as_str().context("no kind")? {
        "Ingress" => "ingresses".to_owned(),
        "NetworkPolicy" => "networkpolicies".to_owned(),
        kind => kind.to_lowercase() + "s",
    };
    Ok(format!(
        "/{root}/{version}/namespaces/{namespace}/{resource}"
    ))
}

fn path_of(namespace: &str, object: &Value) -> Result<String> {
    let name = object["metadata"]["name"].as_str().context("no name")?;
    Ok(format!("{}/{name}", collection_of(namespace, object)?))
}

/// Returns a Deployment at zero that gets no pods when it is scaled, and so costs the nodes nothing.
fn podless(name: &str, annotations: &[(&str, &str)]) -> Value {
    let mut deployment = deployment(name, 0, annotations);
    deployment["spec"]["paused"] = json!(true);
    deployment
}

/// Returns a pod on a node that does not exist.
fn absent_pod(name: &str) -> Value {
    let mut pod = pod(name);
    pod["spec"]["nodeName"] = json!("absent");
    pod["spec"]["terminationGracePeriodSeconds"] = json!(0);
    pod
}

/// Returns a CronJob that is not suspended, and runs only on leap days.
fn cron_job(name: &str) -> Value {
    let mut spec = pod(name)["spec"].take();
    spec["restartPolicy"] = json!("Never");
    json!({
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": {"name": name},
        "spec": {"schedule": "0,30 0 29 2 *", "jobTemplate": {"spec": {"template": {"spec": spec}}}},
    })
}

fn config_map(name: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

/// Returns a policy for all pods. Its first `count` peers match nothing, and its last one all.
fn policy(number: usize, count: usize) -> Value {
    let peers = list(count + 1, |at| {
        if at < count {
            json!({"podSelector": {"matchLabels": {"a": format!("{at}")}}})
        } else {
            json!({"namespaceSelector": {}})
        }
    });
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": format!("policy-{number}")},
        "spec": {"podSelector": {}, "ingress": [{"from": peers}], "egress": [{"to": peers}]},
    })
}

/// Returns an object of a watched kind with one large field. The sizes lie on both sides of the
/// decoder's bounds.
fn large_object(random: &mut Random) -> Value {
    let name = format!("large-{}", random.below(3));
    let size = 80_000 >> random.below(4);
    let mut object = match random.below(7) {
        0 => absent_pod(&name),
        1 | 2 => podless(&name, &[FUNCTION, WAKE_ON_SERVICE]),
        3 => {
            let mut job = cron_job(&name);
            job["metadata"]["annotations"] = json!({"SlimFaas/Job": "true"});
            job
        }
        4 => json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {
            "name": name,
            "labels": {"slimfaas.io/gateway": "true"},
        }, "imagePullSecrets": list(size * 4, |_| json!({}))}),
        5 => json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {
            "name": name,
        }, "spec": {"rules": list(size / 2, |at| json!({"host": format!("h{at}.test")}))}}),
        _ => policy(1000, size / 10),
    };

    let template = match object["kind"].as_str() {
        Some("Pod") => &mut object,
        Some("Deployment") => &mut object["spec"]["template"],
        Some("CronJob") => &mut object["spec"]["jobTemplate"]["spec"]["template"],
        _ => return object,
    };
    match random.below(5) {
        0 => template["spec"]["volumes"] = empty_projections(size * 2),
        1 => template["spec"]["nodeSelector"] = keys(size),
        2 => template["spec"]["containers"][0]["args"] = list(size * 4, |_| json!("")),
        3 => {
            template["metadata"]["annotations"]["SlimFaas/Configuration"] =
                json!("[".repeat(size * 3))
        }
        _ => {
            template["metadata"]["labels"] = keys(size / 2);
            template["metadata"]["labels"]["app"] = json!(name);
        }
    }
    object
}

fn empty_projections(count: usize) -> Value {
    json!([{"name": "v", "projected": {"sources": list(count, |_| json!({}))}}])
}

fn list(count: usize, item: impl FnMut(usize) -> Value) -> Value {
    (0..count).map(item).collect()
}

fn keys(count: usize) -> Value {
    (0..count).map(|at| (format!("{at:x}"), "")).collect()
}

fn garbage(random: &mut Random) -> String {
    let unit = random.pick(&["", "[", "{\"sleep\":", "9", "é\u{0}\n"]);
    unit.repeat(1 << random.below(13))
}
