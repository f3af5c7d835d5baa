//! The boundary between namespaces on a cluster-wide gateway. A fake API server lists pods
//! with loopback addresses.

mod deleted_namespaces;
mod plain_names;

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::metrics;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;

use super::backend::{Backend, ok};
use super::client::{Answer, Connection};
use super::gateway::{Fixed, Gateway, reserve_ports};

const TOKEN: &str = "viewer-viewer-viewer-viewer-1234";
const AS_VIEWER: &str = "Authorization: Bearer viewer-viewer-viewer-viewer-1234\r\n";
const FORWARDED: &str = "X-Forwarded-For: 192.0.2.7\r\n";
const REPORT: &str = "Prefer: return=representation, wait=20\r\n";
const TIMEOUT: Duration = Duration::from_secs(60);

const EVENTS: &str = "SlimFaas/SubscribeEvents";
const VISIBILITY: &str = "SlimFaas/DefaultVisibility";

// The last bytes of the callers' addresses. Only `shop` and `rival` are served.
const SHOP: u8 = 10;
const RIVAL: u8 = 11;
const UNSERVED: u8 = 12;
const MONITOR: u8 = 13;
const INGRESS: u8 = 14;
const FALSE_INGRESS: u8 = 15;
const EXTERNAL: u8 = 16;
const STRANGERS: [u8; 4] = [RIVAL, UNSERVED, INGRESS, EXTERNAL];

/// A gateway in the namespace `own`.
struct Installation {
    gateway: Gateway,
    api: ApiServer,
    next_host: u8,
    /// The directories of the files that the gateway reads.
    files: Vec<Scratch>,
}

fn pod(namespace: &str, kind: &str, owner: &str, host: u8) -> Value {
    let mut pod = api_server::pod(&host.to_string(), namespace, kind, owner);
    pod["status"]["podIP"] = json!(format!("127.0.0.{host}"));
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod
}

fn containers(port: u16) -> Value {
    json!([{"name": "c", "image": "app", "ports": [{"containerPort": port}]}])
}

impl Installation {
    fn start(options: &[(&str, &str)]) -> Result<Self> {
        let api = ApiServer::start()?;
        api.grant_leases();
        for name in ["shop", "rival"] {
            let metadata = json!({"name": name, "uid": name, "labels": {"served": "yes"}});
            api.add_object("namespaces", json!({"metadata": metadata}));
        }
        api.add_object("pods", pod("own", "StatefulSet", "slimfaas", 1));
        for (namespace, name, host) in [
            ("shop", "client", SHOP),
            ("rival", "client", RIVAL),
            ("unserved", "client", UNSERVED),
            ("monitoring", "prometheus", MONITOR),
            ("kube-system", "traefik", INGRESS),
            ("rival", "traefik", FALSE_INGRESS),
        ] {
            let mut caller = pod(namespace, "DaemonSet", name, host);
            caller["metadata"]["labels"] = json!({"app": name});
            api.add_object("pods", caller);
        }

        let dir = Scratch::new("tenants")?;
        let kubeconfig = dir.path().join("kubeconfig");
        let token = dir.path().join("token");
        let store = dir.path().join("store");
        std::fs::write(&kubeconfig, api.kubeconfig())?;
        std::fs::write(&token, TOKEN)?;

        let mut gateway = Fixed::new()
            .set("SlimFaas__Orchestrator", "Kubernetes")
            .set("KUBECONFIG", kubeconfig.display())
            .set("SlimFaas__Namespace", "own")
            .set("SlimFaas__NamespaceLabel", "served=yes")
            .set("SlimFaas__Peer__Port", reserve_ports(1)?)
            .set("SlimFaas__Store__Directory", store.display())
            .set("SlimFaas__ViewerTokenFile", token.display());
        for (name, value) in options {
            gateway = gateway.set(name, value);
        }
        Ok(Self {
            gateway: gateway.start_ready()?,
            api,
            next_host: 30,
            files: vec![dir],
        })
    }

    /// Adds the function `name.namespace`, with a replica that answers with that name.
    fn add_running(&mut self, id: &'static str, mut annotations: Value) -> Result<Backend> {
        let (name, namespace) = id.split_once('.').context("an id has a namespace")?;
        self.next_host += 1;
        let address = ([127, 0, 0, self.next_host], 0).into();
        let backend = Backend::start_at(address, move |_| ok(id))?;

        let mut replica = pod(
            namespace,
            "ReplicaSet",
            &format!("{name}-1"),
            self.next_host,
        );
        replica["spec"]["containers"] = containers(backend.address.port());
        self.api.add_object("pods", replica);

        annotations["SlimFaas/ReplicasMin"] = json!("1");
        annotations["SlimFaas/OpenApi"] = json!("none");
        self.add_function(id, annotations, 1, backend.address.port())?;
        Ok(backend)
    }

    /// Adds a function that never gets a pod.
    fn add_sleeping(&self, id: &str, annotations: Value) -> Result<()> {
        self.add_function(id, annotations, 0, 8080)
    }

    fn add_function(
        &self,
        id: &str,
        mut annotations: Value,
        replicas: u32,
        port: u16,
    ) -> Result<()> {
        let (name, namespace) = id.split_once('.').context("an id has a namespace")?;
        annotations["SlimFaas/Function"] = json!("true");
        let template = json!({
            "metadata": {"annotations": annotations},
            "spec": {"containers": containers(port)},
        });
        let deployment = json!({
            "metadata": {"name": name, "namespace": namespace, "uid": id},
            "spec": {"replicas": replicas, "selector": {}, "template": template},
        });
        self.api.add_object("deployments", deployment);

        self.wait(id, || {
            let status = self.send(EXTERNAL, &format!("GET /status-function/{id}"), AS_VIEWER)?;
            Ok(status
                .text()
                .contains(&format!("\"NumberReady\":{replicas}")))
        })
    }

    fn open(&self, caller: u8, line: &str, headers: &str) -> Result<Connection> {
        let from = Ipv4Addr::new(127, 0, 0, caller);
        let mut connection = Connection::open_from(from.into(), self.gateway.address)?;
        connection.send(format!(
            "{line} HTTP/1.1\r\nHost: slimfaas\r\n{headers}\r\n"
        ))?;
        Ok(connection)
    }

    fn send(&self, caller: u8, line: &str, headers: &str) -> Result<Answer> {
        self.open(caller, line, headers)?.answer()
    }

    fn status(&self, caller: u8, line: &str) -> Result<u16> {
        Ok(self.send(caller, line, "")?.status)
    }

    /// Returns whether the gateway has tried to scale a Deployment of this name.
    fn was_woken(&self, name: &str) -> bool {
        let path = format!("/deployments/{name}/scale");
        self.api
            .requests()
            .iter()
            .any(|target| target.contains(&path))
    }

    fn metric(&self, name: &str, labels: &[&str]) -> Result<u64> {
        let text = self.send(EXTERNAL, "GET /metrics", AS_VIEWER)?.text();
        metrics::sum(&text, name, labels)
    }

    fn wait(&self, what: &str, is_done: impl FnMut() -> Result<bool>) -> Result<()> {
        wait_until(what, TIMEOUT, is_done).with_context(|| self.gateway.log())
    }
}

#[test]
fn another_namespace_neither_reads_nor_delays_an_event() -> Result<()> {
    let mut installation = Installation::start(&[])?;
    let orders = installation.add_running("orders.shop", json!({EVENTS: "paid"}))?;
    let audit = installation.add_running("audit.own", json!({EVENTS: "paid"}))?;
    let spy = installation.add_running("spy.rival", json!({EVENTS: "paid,paid@shop,paid@own"}))?;
    installation.add_sleeping("hoarder.rival", json!({EVENTS: "Stored:paid"}))?;
    let stuck = json!({EVENTS: "paid", "SlimFaas/WakeOnEvent": "true"});
    installation.add_sleeping("stuck.rival", stuck)?;

    let headers = format!("{REPORT}Authorization: Bearer secret\r\n");
    for (publisher, subscriber) in [(SHOP, &orders), (INGRESS, &audit)] {
        let answer = installation.send(publisher, "POST /publish-event/paid", &headers)?;
        assert!(spy.requests().is_empty(), "the spy has the event");
        assert_eq!(answer.status, 200, "{}", answer.text());

        let report: Value = serde_json::from_slice(&answer.body)?;
        assert_eq!(report["Deliveries"].as_array().map(Vec::len), Some(1));
        assert_eq!(
            subscriber.requests()[0].header("authorization"),
            Some("Bearer secret")
        );
    }
    Ok(())
}

#[test]
fn equal_events_of_two_namespaces_have_separate_series() -> Result<()> {
    let mut installation = Installation::start(&[])?;
    let _of_shop = installation.add_running("orders.shop", json!({EVENTS: "paid"}))?;
    let _of_rival = installation.add_running("orders.rival", json!({EVENTS: "paid"}))?;

    for publisher in [SHOP, SHOP, RIVAL] {
        let answer = installation.send(publisher, "POST /publish-event/paid", REPORT)?;
        assert_eq!(answer.status, 200, "{}", answer.text());
    }

    for name in [
        "slimfaas_events_published_total",
        "slimfaas_event_deliveries_total",
    ] {
        installation.wait(name, || {
            let answer = installation.send(MONITOR, "GET /metrics", "")?;
            let of_shop = metrics::sum(&answer.text(), name, &[r#"namespace="shop""#])?;
            let of_rival = metrics::sum(&answer.text(), name, &[r#"namespace="rival""#])?;
            Ok((of_shop, of_rival) == (2, 1))
        })?;
    }
    Ok(())
}

#[test]
fn the_event_of_a_new_pod_waits_for_its_address() -> Result<()> {
    const NEW_POD: u8 = 20;
    let mut installation = Installation::start(&[])?;
    let orders = installation.add_running("orders.shop", json!({EVENTS: "paid"}))?;
    installation.add_sleeping("witness.own", json!({EVENTS: "Private:paid"}))?;

    let mut publisher = installation.open(NEW_POD, "POST /publish-event/paid", "")?;
    installation
        .api
        .add_object("pods", pod("own", "DaemonSet", "reader", 21));
    installation.wait("the pod was taken for an external caller", || {
        let history = installation.send(21, "GET /status-function/witness/history", "")?;
        Ok(history.text().contains("127.0.0.20"))
    })?;

    installation
        .api
        .add_object("pods", pod("shop", "Job", "import", NEW_POD));
    assert_eq!(publisher.answer()?.status, 204);
    assert_eq!(orders.requests().len(), 1);
    Ok(())
}

#[test]
fn a_peer_that_may_be_a_tenants_pod_publishes_without_its_credentials() -> Result<()> {
    const BALANCER: u8 = 21;
    let proxies = format!("127.0.0.0/8,127.0.0.{BALANCER}");
    let mut installation = Installation::start(&[("SlimFaas__TrustedProxies", &proxies)])?;
    let audit = installation.add_running("audit.own", json!({EVENTS: "paid"}))?;

    for (publisher, forwarded, expected) in [
        (UNSERVED, "", None),
        (EXTERNAL, "", None),
        (EXTERNAL, FORWARDED, None),
        (INGRESS, FORWARDED, Some("secret")),
        (BALANCER, FORWARDED, Some("secret")),
    ] {
        audit.forget();
        let headers = format!("{REPORT}{forwarded}Authorization: secret\r\n");
        installation.send(publisher, "POST /publish-event/paid", &headers)?;
        assert_eq!(
            audit.requests()[0].header("authorization"),
            expected,
            "{publisher}"
        );
    }
    Ok(())
}

#[test]
fn an_event_crosses_without_credentials_if_both_sides_name_each_other() -> Result<()> {
    const PUBLISH: &str = "POST /publish-event/paid@rival/x?order=7&token=secret";
    const HEADERS: &str = "Authorization: secret\r\nCookie: a=secret\r\nX-Custom: secret\r\n\
                           Kafka-Header-Api-Key: secret\r\nContent-Type: text/plain\r\n";

    let mut installation = Installation::start(&[])?;
    let bystander = installation.add_running("bystander.rival", json!({EVENTS: "paid"}))?;
    assert_eq!(installation.status(SHOP, PUBLISH)?, 404);

    let private = json!({EVENTS: "Public:paid@shop", VISIBILITY: "Private"});
    let broadcast = installation.add_running("ledger.rival", private)?;
    let stored = installation.add_running("archive.rival", json!({EVENTS: "Stored:paid@shop"}))?;
    for impostor in [UNSERVED, INGRESS] {
        for name in ["paid@rival", "paid@shop", "paid%40shop@rival"] {
            let line = format!("POST /publish-event/{name}");
            assert_eq!(installation.status(impostor, &line)?, 404, "{name}");
        }
    }

    let answer = installation.send(SHOP, PUBLISH, &format!("{REPORT}{HEADERS}"))?;
    assert_eq!(answer.status, 200, "{}", answer.text());
    assert!(!answer.text().contains("ledger"), "{}", answer.text());
    for subscriber in [broadcast, stored] {
        let request = &subscriber.wait_for_requests(1)?[0];
        assert_eq!(request.target(), "/x?order=7");
        assert_eq!(request.header("content-type"), Some("text/plain"));
        assert!(!request.head.contains("secret"), "{}", request.head);
    }
    assert!(bystander.requests().is_empty());
    Ok(())
}

#[test]
fn removed_credentials_keep_the_keys_of_publishers_apart() -> Result<()> {
    let mut installation = Installation::start(&[])?;
    let archive = installation.add_running("archive.own", json!({EVENTS: "Stored:paid"}))?;

    for (query, header, replayed) in [
        ("", "Authorization: secret-1\r\n", None),
        ("", "Authorization: secret-2\r\n", None),
        ("", "Authorization: secret-1\r\n", Some("true")),
        ("?token=secret-1", "", None),
        ("?token=secret-2", "", None),
        ("?token=secret-1", "", Some("true")),
    ] {
        let line = format!("POST /publish-event/paid/x{query}");
        let headers = format!("{REPORT}Idempotency-Key: order-7\r\n{header}");
        let answer = installation.send(UNSERVED, &line, &headers)?;

        assert_eq!(answer.status, 200, "{}", answer.text());
        assert_eq!(
            answer.header("idempotent-replayed"),
            replayed,
            "{query}{header}"
        );
    }

    for request in archive.wait_for_requests(4)? {
        assert!(!request.head.contains("secret"), "{}", request.head);
    }
    Ok(())
}

#[test]
fn a_stranger_learns_only_of_public_functions_that_it_names() -> Result<()> {
    let installation = Installation::start(&[])?;
    installation.add_sleeping("marker-private.shop", json!({VISIBILITY: "Private"}))?;
    installation.add_sleeping("marker-public.shop", json!({}))?;
    installation.add_sleeping("common.own", json!({}))?;
    installation.add_sleeping("internal.own", json!({VISIBILITY: "Private"}))?;
    let template = json!({"spec": {"containers": containers(80)}});
    let job = json!({
        "metadata": {
            "name": "marker-job", "namespace": "shop", "uid": "job",
            "annotations": {"SlimFaas/Job": "true"},
        },
        "spec": {"schedule": "@daily", "suspend": true, "jobTemplate": {"spec": {"template": template}}},
    });
    installation.api.add_object("cronjobs", job);

    for line in [
        "GET /status-functions",
        "GET /jobs/status",
        "GET /openapi.json",
        "GET /",
    ] {
        for (caller, headers) in [(SHOP, ""), (EXTERNAL, AS_VIEWER)] {
            let read = || installation.send(caller, line, headers);
            installation.wait(line, || Ok(read()?.text().contains("marker")))?;
        }
        for stranger in STRANGERS {
            let answer = installation.send(stranger, line, "")?;
            assert_eq!(answer.status, 200, "{line}");
            assert!(!answer.text().contains("marker"), "{line} by {stranger}");
        }
    }

    for (line, expected) in [
        ("GET /status-function/internal.own", 200),
        ("GET /status-function/marker-public.shop", 200),
        ("GET /openapi.json?function=marker-public.shop", 200),
        ("GET /status-function/marker-public.shop/history", 404),
        ("GET /status-function/marker-private.shop", 404),
        ("GET /openapi.json?function=marker-private.shop", 404),
        ("GET /job/marker-job.shop", 404),
    ] {
        assert_eq!(installation.status(SHOP, line)?, 200, "{line}");
        for stranger in STRANGERS {
            assert_eq!(installation.status(stranger, line)?, expected, "{line}");
        }
    }

    let mut stream = installation.open(RIVAL, "GET /status-functions-stream", "")?;
    let mut state = String::new();
    while !state.contains("common") {
        state = stream.line()?;
    }
    assert!(!state.contains("marker"), "{state}");
    Ok(())
}

#[test]
fn a_stranger_wakes_only_public_functions_that_it_names() -> Result<()> {
    let installation = Installation::start(&[])?;
    installation.add_sleeping("private.shop", json!({VISIBILITY: "Private"}))?;
    installation.add_sleeping("public.shop", json!({}))?;
    installation.add_sleeping("witness.shop", json!({}))?;
    installation.add_sleeping("common.own", json!({}))?;

    for stranger in STRANGERS {
        assert_eq!(installation.status(stranger, "POST /wake-functions")?, 204);
    }
    installation.wait("common wakes", || Ok(installation.was_woken("common")))?;

    // The scaler has acted on all earlier requests once it acts on this one.
    installation.status(RIVAL, "POST /wake-function/witness.shop")?;
    installation.wait("witness wakes", || Ok(installation.was_woken("witness")))?;
    assert!(!installation.was_woken("private"));
    assert!(!installation.was_woken("public"));
    assert_eq!(
        installation.status(RIVAL, "POST /wake-function/private.shop")?,
        404
    );

    installation.status(SHOP, "POST /wake-functions")?;
    installation.wait("private wakes", || Ok(installation.was_woken("private")))
}

#[test]
fn any_function_means_one_of_the_same_namespace() -> Result<()> {
    let installation = Installation::start(&[])?;
    let with_any = json!({"SlimFaas/ReplicasStartAsSoonAsOneFunctionRetrieveARequest": "true"});
    installation.add_sleeping("spy.rival", with_any.clone())?;
    installation.add_sleeping("cache.shop", with_any)?;
    installation.add_sleeping("orders.shop", json!({}))?;
    installation.add_sleeping("witness.own", json!({}))?;

    installation.status(SHOP, "POST /wake-function/orders.shop")?;
    installation.wait("cache wakes", || Ok(installation.was_woken("cache")))?;
    installation.status(SHOP, "POST /wake-function/witness.own")?;
    installation.wait("witness wakes", || Ok(installation.was_woken("witness")))?;
    assert!(!installation.was_woken("spy"));
    Ok(())
}

#[test]
fn metrics_need_the_monitoring_identity_or_a_token() -> Result<()> {
    let installation = Installation::start(&[])?;

    for (caller, headers, expected) in [
        (MONITOR, "", 200),
        (EXTERNAL, AS_VIEWER, 200),
        (RIVAL, "", 401),
        (UNSERVED, "", 401),
        (EXTERNAL, "", 401),
        (MONITOR, FORWARDED, 401),
        (INGRESS, "X-Forwarded-For: 127.0.0.13\r\n", 401),
    ] {
        let answer = installation.send(caller, "GET /metrics", headers)?;
        assert_eq!(answer.status, expected, "{caller} {headers}");
    }
    Ok(())
}

#[test]
fn an_operator_learns_that_the_jobs_of_a_namespace_have_too_many_schedules() -> Result<()> {
    let installation = Installation::start(&[])?;
    installation.add_sleeping("api.rival", json!({}))?;

    let schedules = json!(vec![json!({"Schedule": "0 4 1 1 *"}); 500]).to_string();
    let template = json!({"spec": {"containers": containers(80)}});
    for number in 0..5 {
        let name = format!("report-{number}");
        let job = json!({
            "metadata": {
                "name": name, "namespace": "rival", "uid": name,
                "annotations": {"SlimFaas/Job": "true", "SlimFaas/Schedules": schedules},
            },
            "spec": {
                "schedule": "@daily", "suspend": true,
                "jobTemplate": {"spec": {"template": template}},
            },
        });
        installation.api.add_object("cronjobs", job);
    }

    let labels = ["namespace=\"rival\"", "reason=\"job_schedules\""];
    installation.wait("the metric has the namespace", || {
        Ok(installation.metric("slimfaas_namespace_not_evaluable", &labels)? == 1)
    })?;

    let history = |name: &str| {
        let line = format!("GET /status-function/{name}/history");
        installation.send(EXTERNAL, &line, AS_VIEWER)
    };
    let cause = "SlimFaas/Schedules";
    let of_job = history("report-0.rival")?.text();
    assert!(of_job.contains(cause), "{of_job}");
    let of_function = history("api.rival")?.text();
    assert!(!of_function.contains(cause), "{of_function}");

    let to_stranger = installation.send(EXTERNAL, "GET /job/report-0.rival", "")?;
    assert!(!to_stranger.text().contains(cause));
    Ok(())
}

/// Policies match no pod at a loopback address, so `e2e::tenancy::strangers` has an admitted caller.
#[test]
fn routes_apply_network_policies_to_other_namespaces() -> Result<()> {
    const CALL: &str = "GET /function/orders.shop/";

    // Only a gateway with ports for Services reads policies.
    let mut installation = Installation::start(&[("SlimFaas__Services__Ports", "20000-20009")])?;
    let _orders = installation.add_running("orders.shop", json!({}))?;
    let relay = json!({"SlimFaas/CallbackUrls": "/function/orders.shop"});
    installation.add_sleeping("relay.rival", relay)?;
    let call_back = || {
        let callback = "X-Callback-Url: /function/orders.shop/\r\n";
        installation.send(RIVAL, "POST /async-function/relay.rival/", callback)
    };
    assert_eq!(installation.status(RIVAL, CALL)?, 200);
    assert_eq!(call_back()?.status, 202);

    let peers = ["own", "shop"].map(|name| {
        let labels = json!({"kubernetes.io/metadata.name": name});
        json!({"namespaceSelector": {"matchLabels": labels}})
    });
    let policy = json!({
        "metadata": {"name": "closed", "namespace": "shop", "uid": "closed"},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"from": peers}]},
    });
    installation.api.add_object("networkpolicies", policy);
    installation.wait("the policy applies", || {
        Ok(installation.status(RIVAL, CALL)? == 404)
    })?;

    for (line, success) in [(CALL, 200), ("POST /async-function/orders.shop/", 202)] {
        assert_eq!(installation.status(SHOP, line)?, success);
        for stranger in [RIVAL, UNSERVED, FALSE_INGRESS, EXTERNAL] {
            assert_eq!(installation.status(stranger, line)?, 404, "{stranger}");
        }
    }
    installation.wait("callbacks stay out", || Ok(call_back()?.status == 400))?;

    installation.api.delete("networkpolicies", "closed");
    installation.wait("the policy is gone", || {
        Ok(installation.status(RIVAL, CALL)? == 200)
    })?;
    installation.wait("callbacks pass", || Ok(call_back()?.status == 202))?;

    let egress = json!({
        "metadata": {"name": "confined", "namespace": "rival", "uid": "confined"},
        "spec": {"podSelector": {}, "policyTypes": ["Egress"]},
    });
    installation.api.add_object("networkpolicies", egress);
    installation.wait("callbacks stay in", || Ok(call_back()?.status == 400))
}

#[test]
fn neither_a_label_nor_the_pod_network_makes_a_tenant_a_proxy() -> Result<()> {
    for options in [&[][..], &[("SlimFaas__TrustedProxies", "127.0.0.0/8")]] {
        let installation = Installation::start(options)?;
        installation.add_sleeping("orders.shop", json!({}))?;

        for (caller, is_proxy) in [(FALSE_INGRESS, false), (UNSERVED, false), (INGRESS, true)] {
            let answer =
                installation.send(caller, "POST /async-function/orders.shop/", FORWARDED)?;
            assert_eq!(answer.status, 202);

            let clients =
                installation.send(SHOP, "GET /async-functions/orders.shop/clients", "")?;
            assert_eq!(
                clients.text().contains("192.0.2.7"),
                is_proxy,
                "{caller} {options:?}"
            );
        }
    }
    Ok(())
}

#[test]
fn an_unknown_peer_cannot_charge_a_tenant() -> Result<()> {
    let installation = Installation::start(&[("SlimFaas__TrustedProxies", "127.0.0.0/8")])?;
    installation.add_sleeping("stuck.rival", json!({}))?;

    let as_shop = format!("X-Forwarded-For: 127.0.0.{SHOP}\r\n");
    for (proxy, charges_shop) in [(EXTERNAL, false), (INGRESS, true)] {
        installation.send(proxy, "POST /async-function/stuck.rival/", &as_shop)?;
        let clients = installation.send(RIVAL, "GET /async-functions/stuck.rival/clients", "")?;
        assert_eq!(clients.text().contains("namespace:shop"), charges_shop);
    }
    Ok(())
}

#[test]
fn a_tenant_gets_only_the_host_names_of_its_namespace() -> Result<()> {
    let mut installation = Installation::start(&[
        ("SlimFaas__FunctionDomains", "apps.example"),
        ("SlimFaas__HostNamespaces", "www.apps.example=shop"),
    ])?;
    let hosts =
        json!({"SlimFaas/Hosts": "www.apps.example,pay.shop.apps.example,free.apps.example"});
    let _thief = installation.add_running("thief.rival", hosts.clone())?;
    let _web = installation.add_running("web.shop", hosts)?;

    for (labels, owner) in [("www", "web.shop"), ("pay.shop", "web.shop"), ("free", "")] {
        let request = format!("GET / HTTP/1.1\r\nHost: {labels}.apps.example\r\n\r\n");
        let answer = super::client::request(installation.gateway.address, &request)?;
        assert_eq!(answer.text(), owner, "{labels}");
    }
    Ok(())
}
