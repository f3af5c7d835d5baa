//! The tenant `blog` takes all that it gets of a resource, with many pods and functions. The tenant
//! `shop` is still served. A fake API server lists pods with loopback addresses.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::backend::{Backend, Latch, ok};
use slimfaas_tests::gateway::{Fixed, Gateway, reserve_ports};
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;

use super::connections::connect;
use super::proxied::{TIMEOUT, close_answered};

const CONNECTIONS: u32 = 360;
const BLOG_PODS: u32 = 400;
const BLOG_FUNCTIONS: u32 = 50;

/// Concurrent calls of the honest tenant: more than the eight that any client may have.
const HONEST_CALLS: usize = 12;

const REPLICA: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const SHOP_POD: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);
const INGRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 4);

fn blog_pod(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number)
}

fn pod(namespace: &str, workload: &str, address: Ipv4Addr) -> Value {
    let uid = address.to_string();
    let mut pod = api_server::pod(&uid, namespace, "ReplicaSet", &format!("{workload}-1"));
    pod["status"]["podIP"] = json!(address);
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod
}

fn function(namespace: &str, name: &str, containers: &Value) -> Value {
    let annotations = json!({
        "SlimFaas/Function": "true", "SlimFaas/ReplicasMin": "1", "SlimFaas/OpenApi": "none",
    });
    json!({
        "metadata": {"name": name, "namespace": namespace, "uid": name},
        "spec": {
            "replicas": 1, "selector": {},
            "template": {"metadata": {"annotations": annotations}, "spec": {"containers": containers}},
        },
    })
}

/// Lists both tenants. Only `orders` has a replica, so calls of all other functions wait.
fn start_api_server(port: u16) -> Result<ApiServer> {
    let api = ApiServer::start()?;
    for name in ["shop", "blog"] {
        let metadata = json!({"name": name, "uid": name, "labels": {"served": "yes"}});
        api.add_object("namespaces", json!({"metadata": metadata}));
    }
    let mut own = api_server::pod("0", "demo", "StatefulSet", "slimfaas");
    own["status"] = pod("demo", "slimfaas", Ipv4Addr::LOCALHOST)["status"].take();
    api.add_object("pods", own);

    let containers = json!([{"name": "c", "ports": [{"containerPort": port}]}]);
    let mut replica = pod("shop", "orders", REPLICA);
    replica["spec"]["containers"] = containers.clone();
    api.add_object("pods", replica);
    api.add_object("pods", pod("shop", "web", SHOP_POD));
    for name in ["orders", "mail"] {
        api.add_object("deployments", function("shop", name, &containers));
    }

    for number in 0..BLOG_PODS {
        api.add_object("pods", pod("blog", "flood", blog_pod(number)));
    }
    for number in 0..BLOG_FUNCTIONS {
        let name = format!("f{number}");
        api.add_object("deployments", function("blog", &name, &containers));
    }
    Ok(api)
}

struct TwoTenants {
    gateway: Gateway,
    /// The replica of `orders`, which answers `/gated` once the gate is open.
    backend: Backend,
    gate: Latch,
    _api: ApiServer,
    _dir: Scratch,
}

impl TwoTenants {
    fn start() -> Result<Self> {
        let gate = Latch::default();
        let awaited = gate.clone();
        let backend = Backend::start_at((REPLICA, 0).into(), move |request| {
            if request.target() == "/gated" {
                awaited.wait();
            }
            ok("done")
        })?;

        let api = start_api_server(backend.address.port())?;
        let dir = Scratch::new("namespace-shares")?;
        let kubeconfig = dir.path().join("kubeconfig");
        std::fs::write(&kubeconfig, api.kubeconfig())?;
        let gateway = Fixed::new()
            .set("SlimFaas__Orchestrator", "Kubernetes")
            .set("KUBECONFIG", kubeconfig.display())
            .set("SlimFaas__Namespace", "demo")
            .set("SlimFaas__NamespaceLabel", "served=yes")
            .set("SlimFaas__Peer__Port", reserve_ports(1)?)
            .set(
                "SlimFaas__Store__Directory",
                dir.path().join("store").display(),
            )
            .set("SlimFaas__Queue__Bytes", "2MiB")
            .set("SlimFaas__Limits__Connections", CONNECTIONS)
            .set("SlimFaas__Limits__HeadersTimeoutSeconds", 3600)
            .set(
                "SlimFaas__TrustedProxies",
                format!("{INGRESS},127.2.0.0/16"),
            )
            .set("SlimFaas__TrafficThreads", 1)
            .start_ready()?;

        let tenants = Self {
            gateway,
            backend,
            gate,
            _api: api,
            _dir: dir,
        };
        wait_until("both tenants are served", TIMEOUT, || {
            let mut call = tenants.call(SHOP_POD, SHOP_POD, "orders.shop/")?;
            Ok(call.answer()?.status == 200
                && tenants.enqueue(blog_pod(0), "f0.blog", 0)?.status == 202)
        })
        .with_context(|| tenants.gateway.log())?;
        Ok(tenants)
    }

    /// Begins a synchronous call. `client` counts only if `peer` is the ingress.
    fn call(&self, peer: Ipv4Addr, client: Ipv4Addr, target: &str) -> Result<Connection> {
        let mut connection = connect(peer, self.gateway.address)?;
        connection.send(format!(
            "GET /function/{target} HTTP/1.1\r\nHost: slimfaas\r\nX-Forwarded-For: {client}\r\n\r\n"
        ))?;
        Ok(connection)
    }

    /// Queues a call that claims to come from a pod of `shop`.
    fn enqueue(&self, pod: Ipv4Addr, function: &str, bytes: usize) -> Result<Answer> {
        let body = "x".repeat(bytes);
        let mut connection = connect(pod, self.gateway.address)?;
        // With a key, the gateway reads the body before it rejects the call.
        let key = connection.stream().local_addr()?;
        connection.send(format!(
            "POST /async-function/{function}/ HTTP/1.1\r\nHost: slimfaas\r\nX-Forwarded-For: {SHOP_POD}\r\n\
             Idempotency-Key: {key}-{bytes}\r\nContent-Length: {bytes}\r\n\r\n{body}"
        ))?;
        connection.answer()
    }

    /// Queues calls of decreasing size until a small one is rejected. Returns that rejection.
    fn fill(&self, pod: Ipv4Addr, function: &str) -> Result<String> {
        let mut bytes = 128 << 10;
        loop {
            let answer = self.enqueue(pod, function, bytes)?;
            match answer.status {
                202 => {}
                429 if bytes > 512 => bytes /= 4,
                429 => return Ok(answer.text()),
                status => bail!("{function} answered {status}: {}", answer.text()),
            }
        }
    }

    /// Opens a connection for each pod of `blog`, and returns those that the gateway holds.
    fn flood(&self, open: impl Fn(u32) -> Result<Connection>) -> Result<Vec<Connection>> {
        let mut held = Vec::new();
        for number in 0..BLOG_PODS {
            held.push(open(number)?);
            // The round trip paces the flood, since the gateway has one thread for both requests.
            self.gateway.get("/health")?;
            close_answered(&mut held);
        }
        assert!(held.len() > CONNECTIONS as usize * 3 / 4, "{}", held.len());
        Ok(held)
    }

    fn check_concurrent_calls(&self, peer: Ipv4Addr) -> Result<()> {
        self.backend.forget();
        let mut calls = Vec::new();
        for number in 1..=HONEST_CALLS {
            calls.push(self.call(peer, [192, 0, 2, 1].into(), "orders.shop/gated")?);
            let forwarded = self.backend.wait_for_requests(number);
            forwarded.with_context(|| format!("call {number} of shop was not forwarded"))?;
        }

        self.gate.open();
        for mut call in calls {
            assert_eq!(call.answer()?.status, 200);
        }
        Ok(())
    }
}

#[test]
fn many_pods_and_queues_leave_room_in_the_store() -> Result<()> {
    let tenants = TwoTenants::start()?;
    let mut rejection = String::new();
    for number in 0..8 {
        rejection = tenants.fill(blog_pod(number), &format!("f{number}.blog"))?;
    }
    let as_guest = tenants.fill(blog_pod(8), "mail.shop")?;

    let honest = tenants.enqueue(SHOP_POD, "mail.shop", 64 << 10)?;
    assert_eq!(honest.status, 202, "{}", honest.text());

    assert!(
        rejection.contains("function's namespace is full of unfinished calls"),
        "{rejection}"
    );
    assert!(
        as_guest.contains("caller's namespace is full"),
        "{as_guest}"
    );
    let too_large = tenants.enqueue(SHOP_POD, "mail.shop", 160 << 10)?.text();
    assert!(
        too_large.contains("its namespace holds little"),
        "{too_large}"
    );
    Ok(())
}

#[test]
fn many_pods_leave_room_in_the_queue_of_another_tenant() -> Result<()> {
    let tenants = TwoTenants::start()?;
    for number in 0..8 {
        tenants.fill(blog_pod(number), "mail.shop")?;
        tenants.fill(blog_pod(number), &format!("f{number}.blog"))?;
    }

    let honest = tenants.enqueue(SHOP_POD, "mail.shop", 64 << 10)?;
    assert_eq!(honest.status, 202, "{}", honest.text());
    Ok(())
}

#[test]
fn unknown_pods_in_the_network_of_proxies_cannot_charge_another_tenant() -> Result<()> {
    let tenants = TwoTenants::start()?;
    for host in 1..=8 {
        let function = format!("f{host}.blog");
        tenants.fill([127, 2, 0, host].into(), &function)?;
        tenants.fill(blog_pod(host.into()), &function)?;
    }

    let honest = tenants.enqueue(SHOP_POD, "mail.shop", 128 << 10)?;
    assert_eq!(honest.status, 202, "{}", honest.text());
    Ok(())
}

#[test]
fn silent_connections_of_many_pods_are_evicted_for_another_tenant() -> Result<()> {
    let tenants = TwoTenants::start()?;
    let _held = tenants.flood(|number| connect(blog_pod(number), tenants.gateway.address))?;
    tenants.check_concurrent_calls(SHOP_POD)
}

#[test]
fn held_calls_of_many_pods_leave_connections() -> Result<()> {
    let tenants = TwoTenants::start()?;
    let _held = tenants.flood(|number| {
        let target = format!("f{}.blog/", number % BLOG_FUNCTIONS);
        tenants.call(blog_pod(number), blog_pod(number), &target)
    })?;
    tenants.check_concurrent_calls(SHOP_POD)
}

#[test]
fn held_calls_of_many_functions_behind_an_ingress_leave_connections() -> Result<()> {
    let tenants = TwoTenants::start()?;
    let call = |number| {
        let client = Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + number);
        tenants.call(
            INGRESS,
            client,
            &format!("f{}.blog/", number % BLOG_FUNCTIONS),
        )
    };
    let _held = tenants.flood(call)?;
    tenants.check_concurrent_calls(INGRESS)?;

    let rejection = call(BLOG_PODS)?.answer()?.text();
    assert!(rejection.contains("of this namespace"), "{rejection}");
    Ok(())
}
