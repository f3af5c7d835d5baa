//! A gateway with the function `app`, whose rules change, the public function `source`, which sends
//! result callbacks, and a pod for each class of caller.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::api_server::{self, ApiServer};
use slimfaas_tests::process::Scratch;

use super::{Caller, Rules, Way};
use crate::loopback::backend::{Backend, Latch, keep, ok};
use crate::loopback::client::{Answer, Connection, wait_until};
use crate::loopback::gateway::{Fixed, Gateway, claim_ports};

const TOKEN: &str = "loopback-loopback-loopback-loopback";
const TIMEOUT: Duration = Duration::from_secs(60);

// The last bytes of the functions' addresses.
const APP: u8 = 2;
const SOURCE: u8 = 3;

const FOREIGN_ORIGIN: &str = "https://evil.example";

impl Caller {
    /// Returns the last byte of the caller's address.
    fn host(self) -> u8 {
        match self {
            Self::Web => 10,
            Self::Worker | Self::Page => 11,
            Self::Untrusted => 12,
            Self::OtherNamespace => 13,
            Self::Proxy => 14,
            Self::Job => 15,
            Self::Outside => 99,
        }
    }
}

fn pod(namespace: &str, kind: &str, owner: &str, host: u8) -> Value {
    let mut pod = api_server::pod("0", namespace, kind, owner);
    pod["metadata"]["uid"] = json!(format!("pod-{host}"));
    pod["status"]["podIP"] = json!(format!("127.0.0.{host}"));
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod
}

fn containers(backend: &Backend) -> Value {
    json!([{"name": "c", "ports": [{"containerPort": backend.address.port()}]}])
}

fn replica(name: &str, host: u8, backend: &Backend) -> Value {
    let mut replica = pod("demo", "ReplicaSet", &format!("{name}-1"), host);
    replica["spec"]["containers"] = containers(backend);
    replica
}

fn deployment(name: &str, backend: &Backend, mut annotations: Value) -> Value {
    annotations["SlimFaas/Function"] = json!("true");
    annotations["SlimFaas/ReplicasMin"] = json!("1");
    annotations["SlimFaas/OpenApi"] = json!("none");

    let template = json!({
        "metadata": {"annotations": annotations},
        "spec": {"containers": containers(backend)},
    });
    json!({
        "metadata": {"name": name, "namespace": "demo", "uid": name},
        "spec": {"replicas": 1, "selector": {}, "template": template},
    })
}

fn source(backend: &Backend) -> Value {
    let urls = format!("/function/app,http://{}", backend.address);
    deployment("source", backend, json!({"SlimFaas/CallbackUrls": urls}))
}

fn add_callers(api: &ApiServer) {
    let mut untrusted = pod("demo", "DaemonSet", "tunnel", Caller::Untrusted.host());
    untrusted["metadata"]["annotations"] = json!({"SlimFaas/DefaultTrust": "Untrusted"});

    for caller in [
        pod("demo", "StatefulSet", "slimfaas", 1),
        pod("demo", "ReplicaSet", "web-1", Caller::Web.host()),
        pod("demo", "ReplicaSet", "worker-1", Caller::Worker.host()),
        pod(
            "bank",
            "ReplicaSet",
            "worker-1",
            Caller::OtherNamespace.host(),
        ),
        pod("demo", "DaemonSet", "balancer", Caller::Proxy.host()),
        pod("demo", "Job", "report", Caller::Job.host()),
        untrusted,
    ] {
        api.add_object("pods", caller);
    }
}

pub(super) struct Installation {
    pub(super) gateway: Gateway,
    pub(super) backend: Backend,
    pub(super) source_backend: Backend,
    /// Holds the requests with the header `X-Fail`, which then get 503.
    pub(super) failures: Latch,
    api: ApiServer,
    /// The value of `SlimFaas/Configuration` of `app`.
    configuration: Value,
    /// The number of changes of `app` so far.
    revision: u32,
    _dir: Scratch,
}

impl Installation {
    /// Starts with public rules.
    pub(super) fn start() -> Result<Self> {
        Self::configured(json!({}))
    }

    /// Starts with one retry of synchronous calls and broadcasts, which keeps calls off the fast
    /// path.
    pub(super) fn with_retries() -> Result<Self> {
        let policy = json!({"TimeoutRetries": [1], "HttpStatusRetries": [503]});
        Self::configured(json!({"DefaultSync": policy, "DefaultPublish": policy}))
    }

    fn configured(configuration: Value) -> Result<Self> {
        let failures = Latch::default();
        let latch = failures.clone();
        let backend = Backend::start_at(([127, 0, 0, APP], 0).into(), move |request| {
            if request.header("x-fail").is_none() {
                return ok("");
            }
            latch.wait();
            keep("HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n")
        })?;
        let source_backend = Backend::start_at(([127, 0, 0, SOURCE], 0).into(), |_| ok(""))?;

        let api = ApiServer::start()?;
        add_callers(&api);
        api.add_object("deployments", source(&source_backend));
        api.add_object("pods", replica("source", SOURCE, &source_backend));
        api.add_object("pods", replica("app", APP, &backend));

        let dir = Scratch::new("access")?;
        let file = |name| dir.path().join(name);
        std::fs::write(file("kubeconfig"), api.kubeconfig())?;
        std::fs::write(file("token"), TOKEN)?;
        let gateway = Fixed::new()
            .set("SlimFaas__Orchestrator", "Kubernetes")
            .set("KUBECONFIG", file("kubeconfig").display())
            .set("SlimFaas__Namespace", "demo")
            .set("SlimFaas__Peer__Port", claim_ports(1)?)
            .set("SlimFaas__Store__Directory", file("store").display())
            .set("SlimFaas__AdminTokenFile", file("token").display())
            .set("SlimFaas__FunctionDomains", "apps.example")
            .set("SlimFaas__TrustedProxies", "127.0.0.14")
            .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.0/8")
            .start_ready()?;
        gateway.wait_for_metric("slimfaas_store_version", &[], 3)?;

        let mut installation = Self {
            gateway,
            backend,
            source_backend,
            failures,
            api,
            configuration,
            revision: 0,
            _dir: dir,
        };
        installation.apply(Rules::Public)?;
        installation
            .wait_for_status("app", |status| status.text().contains(r#""NumberReady":1"#))?;
        Ok(installation)
    }

    /// Deploys `app` with these rules, and waits until the gateway has them.
    pub(super) fn apply(&mut self, rules: Rules) -> Result<()> {
        self.apply_with(rules, &json!({}))
    }

    /// Deploys `app` like [`Self::apply`], with some annotations replaced.
    pub(super) fn apply_with(&mut self, rules: Rules, replaced: &Value) -> Result<()> {
        self.revision += 1;
        let marker = format!("/revision-{}-", self.revision);
        let visibility = match rules {
            Rules::Public | Rules::PrivatePath => "Public",
            Rules::Private | Rules::PrivateWithoutWeb => "Private",
        };

        let mut annotations = json!({
            "SlimFaas/DefaultVisibility": visibility,
            "SlimFaas/SubscribeEvents": format!("{visibility}:broadcast,{visibility}:Stored:stored"),
            "SlimFaas/ResultTtlSeconds": "600",
            "SlimFaas/ExternalOptions": "Delay:60,OrderingKey",
            "SlimFaas/Configuration": self.configuration.to_string(),
            // The status shows this invalid value, which tells the revisions apart.
            "SlimFaas/NoWake": marker,
        });
        if rules == Rules::PrivatePath {
            annotations["SlimFaas/PathsStartWithVisibility"] = json!("Private:/admin");
        }
        if rules == Rules::PrivateWithoutWeb {
            annotations["SlimFaas/ExcludeDeploymentsFromVisibilityPrivate"] = json!("web");
        }
        for (key, value) in replaced.as_object().context("annotations")? {
            annotations[key] = value.clone();
        }
        self.api
            .add_object("deployments", deployment("app", &self.backend, annotations));

        self.wait_for_status("app", |status| status.text().contains(&marker))
    }

    pub(super) fn remove_function(&self, name: &str) -> Result<()> {
        self.api.delete("deployments", name);
        self.wait_for_status(name, |status| status.status == 404)
    }

    pub(super) fn deploy_source(&self) {
        self.api
            .add_object("deployments", source(&self.source_backend));
    }

    /// Waits until at least `count` attempts of queued requests have had this outcome.
    pub(super) fn wait_for_attempts(&self, outcome: &str, count: u64) -> Result<()> {
        let label = format!("outcome=\"{outcome}\"");
        wait_until(&format!("{count} attempts with {label}"), TIMEOUT, || {
            Ok(self
                .gateway
                .metric("slimfaas_async_attempts_total", &[&label])?
                >= count)
        })
    }

    pub(super) fn remove_replica(&self) -> Result<()> {
        self.api.delete("pods", &format!("pod-{APP}"));
        self.wait_for_status("app", |status| status.text().contains(r#""NumberReady":0"#))
    }

    pub(super) fn add_replica(&self) {
        self.api
            .add_object("pods", replica("app", APP, &self.backend));
    }

    /// Gives the replica of `app` the address of its node.
    pub(super) fn move_replica_to_host_network(&self) {
        let mut replica = replica("app", APP, &self.backend);
        replica["spec"]["hostNetwork"] = json!(true);
        self.api.add_object("pods", replica);
    }

    /// Replaces the entries of `SlimFaas/CallbackUrls` of `source`.
    pub(super) fn revoke_callbacks(&self) -> Result<()> {
        let annotations = json!({
            "SlimFaas/CallbackUrls": "/function/app/other",
            "SlimFaas/NoWake": "revoked",
        });
        let source = deployment("source", &self.source_backend, annotations);
        self.api.add_object("deployments", source);
        self.wait_for_status("source", |status| status.text().contains("revoked"))
    }

    fn wait_for_status(&self, name: &str, is_expected: impl Fn(&Answer) -> bool) -> Result<()> {
        let line = format!("GET /status-function/{name}");
        wait_until(&line, TIMEOUT, || {
            Ok(is_expected(&self.send_with_token(&line)?))
        })
        .with_context(|| self.gateway.log())
    }

    fn connect(&self, caller: Caller) -> Result<Connection> {
        let address = Ipv4Addr::new(127, 0, 0, caller.host());
        Connection::open_from(address.into(), self.gateway.address)
    }

    fn begin(&self, caller: Caller, line: &str, headers: &str) -> Result<Connection> {
        let origin = match caller {
            Caller::Page => format!("Origin: {FOREIGN_ORIGIN}\r\n"),
            _ => String::new(),
        };

        let mut connection = self.connect(caller)?;
        connection.send(format!("{line} HTTP/1.1\r\n{headers}{origin}\r\n"))?;
        Ok(connection)
    }

    pub(super) fn send(&self, caller: Caller, line: &str, headers: &str) -> Result<Answer> {
        self.begin(caller, line, headers)?.answer()
    }

    /// Sends a request for a `path` of `app`, and leaves its response unread.
    pub(super) fn begin_call(&self, caller: Caller, way: &Way, path: &str) -> Result<Connection> {
        let headers = format!(
            "Host: {}\r\n{}",
            way.host,
            way.headers.replace("{path}", path)
        );
        self.begin(caller, &format!("GET {}{path}", way.prefix), &headers)
    }

    pub(super) fn call(&self, caller: Caller, way: &Way, path: &str) -> Result<Answer> {
        self.begin_call(caller, way, path)?.answer()
    }

    /// Calls `app` over HTTP/2, and waits for the head of the response.
    pub(super) fn call_over_http2(&self, caller: Caller, path: &str) -> Result<()> {
        const HEADERS: u8 = 1;
        const END_OF_STREAM_AND_HEADERS: u8 = 5;
        const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

        let target = format!("/function/app{path}");
        let mut fields = vec![
            (":method", "GET"),
            (":scheme", "http"),
            (":authority", "slimfaas"),
            (":path", &target),
        ];
        if caller == Caller::Page {
            fields.push(("origin", FOREIGN_ORIGIN));
        }

        // Literal fields of less than 127 bytes (RFC 7541 §6.2.2).
        let mut block = Vec::new();
        for (name, value) in fields {
            block.push(0);
            for text in [name, value] {
                block.push(u8::try_from(text.len())?);
                block.extend(text.bytes());
            }
        }
        let length = u8::try_from(block.len())?;
        let frame = [0, 0, length, HEADERS, END_OF_STREAM_AND_HEADERS, 0, 0, 0, 1];

        let mut connection = self.connect(caller)?;
        connection.send([PREFACE_AND_SETTINGS, &frame, &block].concat())?;
        loop {
            let header = connection.bytes(frame.len())?;
            if header[3] == HEADERS {
                return Ok(());
            }
            connection.skip(u16::from_be_bytes([header[1], header[2]]).into())?;
        }
    }

    fn send_with_token(&self, line: &str) -> Result<Answer> {
        let headers = format!("Host: slimfaas\r\nAuthorization: Bearer {TOKEN}\r\n");
        self.send(Caller::Outside, line, &headers)
    }

    /// Sends a request with the admin token, which must succeed.
    pub(super) fn administer(&self, line: &str) -> Result<Answer> {
        let answer = self.send_with_token(line)?;
        ensure!(answer.status < 300, "{line}: {}", answer.head);
        Ok(answer)
    }

    pub(super) fn queue(&self, name: &str) -> Result<Value> {
        let answer = self.administer(&format!("GET /async-functions/{name}/queue"))?;
        Ok(serde_json::from_slice(&answer.body)?)
    }

    /// Waits until each request of a queue has succeeded or is a dead letter.
    pub(super) fn wait_until_empty(&self, name: &str) -> Result<()> {
        const PHASES: [&str; 6] = [
            "Ready", "Running", "Accepted", "Waiting", "Delayed", "Blocked",
        ];

        wait_until(&format!("an empty queue of {name}"), TIMEOUT, || {
            let queue = self.queue(name)?;
            ensure!(
                queue["Backoff"].is_null(),
                "a denial is no failure: {queue}"
            );
            Ok(PHASES.iter().all(|phase| queue[phase] == 0))
        })
        .with_context(|| format!("{:?}", self.queue(name)))
    }

    /// Returns the paths of the requests that have reached `app`.
    pub(super) fn reached(&self) -> BTreeSet<String> {
        let requests = self.backend.requests();
        requests
            .iter()
            .map(|request| request.target().to_owned())
            .collect()
    }
}
