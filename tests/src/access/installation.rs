//! A gateway with the function `app`, whose rules change, the public function `source`, which sends
//! result callbacks to it, and a pod for each class of caller. A fake API server lists the pods with
//! loopback addresses.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::call::{CallParts, PendingCall};
use super::{Caller, Port, Role, Rules, Setting, Way};
use crate::api_server::{self, ApiServer};
use crate::backend::{Backend, Latch, Reply, Request, keep, ok};
use crate::gateway::{Fixed, Gateway, loopback, reserve_ports};
use crate::http1::{Answer, Connection};
use crate::process::Scratch;
use crate::wait::wait_until;

const ADMIN_TOKEN: &str = "loopback-loopback-loopback-loopback";
const VIEWER_TOKEN: &str = "viewer-viewer-viewer-viewer-viewer";
const TIMEOUT: Duration = Duration::from_secs(180);

// The last bytes of the backends' addresses.
const APP: u8 = 2;
const SOURCE: u8 = 3;
const SERVER: u8 = 4;

/// The script of `app`.
fn respond(request: &Request, failures: &Latch) -> Reply {
    if request.header("x-fail").is_some() {
        failures.wait();
        return keep("HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n");
    }
    if request.target().contains("/rejected/") {
        return keep("HTTP/1.1 400 Bad\r\ncontent-length: 0\r\n\r\n");
    }
    if request.header("upgrade").is_some() {
        return keep("HTTP/1.1 101 Go\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n");
    }
    if let Some(location) = request.target().strip_prefix("/redirect") {
        return keep(&format!(
            "HTTP/1.1 307 Moved\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n"
        ));
    }

    match request.target() {
        "/openapi.json" => ok(r#"{"openapi": "3.0.3", "paths": {"/admin/listed": {"get": {}}}}"#),
        _ => ok(""),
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
    replica["metadata"]["labels"]["app"] = json!(name);
    replica["spec"]["containers"] = containers(backend);
    replica
}

fn deployment(name: &str, backend: &Backend, mut annotations: Value) -> Value {
    annotations["SlimFaas/Function"] = json!("true");
    for (key, default) in [("SlimFaas/ReplicasMin", "1"), ("SlimFaas/OpenApi", "none")] {
        if annotations[key].is_null() {
            annotations[key] = json!(default);
        }
    }
    let replicas = u32::from(annotations["SlimFaas/ReplicasMin"] != "0");

    let template = json!({
        "metadata": {"labels": {"app": name}, "annotations": annotations},
        "spec": {"containers": containers(backend)},
    });
    json!({
        "metadata": {"name": name, "namespace": "demo", "uid": name},
        "spec": {"replicas": replicas, "selector": {}, "template": template},
    })
}

fn source(backend: &Backend, server: &Backend) -> Value {
    let urls = format!(
        "/function/app,/async-function/app,http://{}",
        server.address
    );
    deployment("source", backend, json!({"SlimFaas/CallbackUrls": urls}))
}

fn add_callers(api: &ApiServer) {
    let mut untrusted = pod("demo", "DaemonSet", "tunnel", Caller::Untrusted.host());
    untrusted["metadata"]["annotations"] = json!({"SlimFaas/DefaultTrust": "Untrusted"});

    for caller in [
        pod("demo", "StatefulSet", "slimfaas", Caller::Sidecar.host()),
        pod("demo", "ReplicaSet", "web-1", Caller::Web.host()),
        pod("demo", "ReplicaSet", "worker-1", Caller::Worker.host()),
        pod(
            "bank",
            "ReplicaSet",
            "worker-1",
            Caller::OtherNamespace.host(),
        ),
        pod("demo", "DaemonSet", "balancer", Caller::Proxy.host()),
        pod("demo", "DaemonSet", "edge", Caller::NetworkProxy.host()),
        pod("demo", "Job", "report", Caller::Job.host()),
        untrusted,
    ] {
        api.add_object("pods", caller);
    }
}

/// Adds two Services of `app`: `proxied` on the gateway's `first_port`, and `switched` on the next.
/// The gateway gets no Lease, so it reads their EndpointSlices as if another leader wrote them.
fn add_services(api: &ApiServer, first_port: u16, pod_port: u16) {
    let service = |name: &str, address: &str| {
        json!({
            "metadata": {"name": name, "namespace": "demo", "uid": name},
            "spec": {"clusterIPs": [address], "ports": [{"port": 80, "targetPort": pod_port}]},
        })
    };
    let mut proxied = service("proxied", "10.96.0.1");
    proxied["metadata"]["annotations"] = json!({"SlimFaas/Service": "app"});
    api.add_object("services", proxied);

    let mut switched = service("switched", "10.96.0.2");
    switched["spec"]["selector"] = json!({"app": "app"});
    api.add_object("services", switched);

    api.add_object("endpointslices", slice("proxied", first_port));
    let mut switched = slice("switched", first_port + 1);
    switched["metadata"]["annotations"]["slimfaas.io/pod-port"] = json!(pod_port.to_string());
    api.add_object("endpointslices", switched);
}

fn slice(service: &str, port: u16) -> Value {
    json!({
        "metadata": {
            "name": service, "namespace": "demo", "uid": service,
            "labels": {"kubernetes.io/service-name": service},
            "annotations": {"slimfaas.io/function": "app"},
        },
        "addressType": "IPv4",
        "ports": [{"port": port}],
        "endpoints": [],
    })
}

/// Returns the header lines by which a request shows its origin and its role.
fn credentials(caller: Caller, port: Port, role: Role) -> String {
    let mut headers = match role {
        Role::Anonymous => String::new(),
        Role::Viewer => format!("Authorization: Bearer {VIEWER_TOKEN}\r\n"),
        Role::Administrator => format!("Authorization: Bearer {ADMIN_TOKEN}\r\n"),
    };
    if caller == Caller::Page {
        headers += "Origin: https://evil.example\r\n";
    }
    if caller == Caller::NetworkProxy {
        headers += "X-Forwarded-For: 192.0.2.7\r\n";
    }
    if port == Port::Dashboard {
        headers += "SlimFaas-Dashboard: 1\r\n";
    }
    headers
}

pub struct Installation {
    pub gateway: Gateway,
    pub backend: Backend,
    pub source_backend: Backend,
    /// A server outside the cluster, which both functions list in `SlimFaas/CallbackUrls`. It
    /// subscribes to the public event `open` and to the private event `closed`.
    pub server: Backend,
    pub setting: Setting,
    /// Holds the requests with the header `X-Fail`, which then get 503.
    pub failures: Latch,
    api: ApiServer,
    /// The annotations that `app` has under all rules.
    annotations: Value,
    first_service_port: u16,
    /// The number of changes of `app` so far.
    revision: u32,
    _dir: Scratch,
}

impl Installation {
    /// Starts with public rules.
    pub fn start() -> Result<Self> {
        Self::start_with(json!({}))
    }

    /// Starts with public rules, and further annotations of `app`.
    pub fn start_with(annotations: Value) -> Result<Self> {
        Self::start_with_setting(Setting::Default, annotations)
    }

    /// Starts like [`Self::start_with`], with an option of the gateway.
    pub fn start_with_setting(setting: Setting, annotations: Value) -> Result<Self> {
        let failures = Latch::default();
        let latch = failures.clone();
        let backend = Backend::start_at(([127, 0, 0, APP], 0).into(), move |request| {
            respond(request, &latch)
        })?;
        let source_backend = Backend::start_at(([127, 0, 0, SOURCE], 0).into(), |_| ok(""))?;
        let server = Backend::start_at(([127, 0, 0, SERVER], 0).into(), |_| ok(""))?;

        let api = ApiServer::start()?;
        add_callers(&api);
        api.add_object("deployments", source(&source_backend, &server));
        api.add_object("pods", replica("source", SOURCE, &source_backend));
        api.add_object("pods", replica("app", APP, &backend));

        let first_service_port = reserve_ports(2)?;
        let service_ports = format!("{first_service_port}-{}", first_service_port + 1);
        add_services(&api, first_service_port, backend.address.port());

        let dir = Scratch::new("access")?;
        let file = |name| dir.path().join(name);
        std::fs::write(file("kubeconfig"), api.kubeconfig())?;
        std::fs::write(file("token"), ADMIN_TOKEN)?;
        std::fs::write(file("viewer"), VIEWER_TOKEN)?;
        let subscriptions = format!(
            "open=>http://{0},Private:closed=>http://{0}",
            server.address
        );
        let mut gateway = Fixed::new()
            .set("SlimFaas__Orchestrator", "Kubernetes")
            .set("KUBECONFIG", file("kubeconfig").display())
            .set("SlimFaas__Namespace", "demo")
            .set("SlimFaas__Peer__Port", reserve_ports(1)?)
            .set("SlimFaas__Store__Directory", file("store").display())
            .set("SlimFaas__AdminTokenFile", file("token").display())
            .set("SlimFaas__ViewerTokenFile", file("viewer").display())
            .set("SlimFaas__Services__Ports", service_ports)
            .set("SlimFaas__SubscribeEvents", subscriptions)
            .set("SlimFaas__FunctionDomains", "apps.example")
            .set("SlimFaas__TrustedProxies", "127.0.0.14,127.0.0.16/30")
            .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.0/8")
            // An anonymous viewer waits up to this interval for its first state.
            .set("SlimFaas__StatusStream__StateIntervalMilliseconds", 100)
            .start_ready()?;
        gateway.wait_for_metric("slimfaas_store_leads", &[], 1)?;

        // The setting may hide that metric, so it comes afterwards.
        if let Some((name, value)) = setting.variable() {
            gateway.restart_with(name, value)?;
        }

        let mut installation = Self {
            gateway,
            backend,
            source_backend,
            server,
            setting,
            failures,
            api,
            annotations,
            first_service_port,
            revision: 0,
            _dir: dir,
        };
        installation.apply(Rules::Public)?;
        installation
            .wait_for_status("app", |status| status.text().contains(r#""NumberReady":1"#))?;

        for port in [Port::ProxiedService, Port::SwitchedService] {
            wait_until("the port of a Service", TIMEOUT, || {
                Ok(Connection::open(installation.address(port)).is_ok())
            })?;
        }
        Ok(installation)
    }

    /// Deploys `app` with these rules, and waits until the gateway has them.
    pub fn apply(&mut self, rules: Rules) -> Result<()> {
        self.apply_with(rules, &json!({}))
    }

    /// Deploys `app` like [`Self::apply`], with some annotations replaced.
    pub fn apply_with(&mut self, rules: Rules, replaced: &Value) -> Result<()> {
        self.revision += 1;
        let marker = self.revision_marker();
        let visibility = rules.default_visibility();

        let mut annotations = rules.annotations();
        let features = json!({
            "SlimFaas/SubscribeEvents": format!("{visibility}:broadcast,{visibility}:Stored:stored"),
            "SlimFaas/ResultTtlSeconds": "600",
            "SlimFaas/CallbackUrls": format!("http://{}", self.server.address),
            "SlimFaas/ExternalOptions": "Delay:60,OrderingKey",
            "SlimFaas/WakeOnService": "true",
            "SlimFaas/NoWake": marker,
        });
        for further in [&features, &self.annotations, replaced] {
            for (key, value) in further.as_object().context("annotations")? {
                annotations[key] = value.clone();
            }
        }
        let needs_gateway =
            rules == Rules::PrivatePath || annotations["SlimFaas/LimitSynchronousCalls"] == "true";
        self.api
            .add_object("deployments", deployment("app", &self.backend, annotations));
        self.wait_for_status("app", |status| status.text().contains(&marker))?;

        // The states of the Services follow a little later.
        let switched = if needs_gateway { "NotUsed" } else { "Direct" };
        self.wait_for_status("app", |status| {
            let status: Value = serde_json::from_slice(&status.body).unwrap_or_default();
            let services = &status["Services"];
            services[0]["State"] == "Proxied" && services[1]["State"] == switched
        })
    }

    /// Returns an invalid value in the latest annotations of `app`. The status shows it as a
    /// problem, which tells the revisions apart.
    pub fn revision_marker(&self) -> String {
        format!("/revision-{}-", self.revision)
    }

    /// Defines the job `export`, which depends on `app` and has its default visibility under these
    /// rules. Waits until the gateway has the definition.
    pub fn apply_job(&self, rules: Rules) -> Result<()> {
        self.apply_job_with_schedules(rules, &json!([]))
    }

    /// Defines the job like [`Self::apply_job`], with a value of `SlimFaas/Schedules`.
    pub fn apply_job_with_schedules(&self, rules: Rules, schedules: &Value) -> Result<()> {
        let visibility = rules.default_visibility();
        let annotations = json!({
            "SlimFaas/Job": "true",
            "SlimFaas/DefaultVisibility": visibility,
            "SlimFaas/DependsOn": "app",
            "SlimFaas/Schedules": schedules.to_string(),
        });
        let pod = json!({"containers": [{"name": "c", "image": "export"}]});
        let job = json!({"ttlSecondsAfterFinished": 3600, "template": {"spec": pod}});
        let cron_job = json!({
            "metadata": {
                "name": "export", "namespace": "demo", "uid": "export", "annotations": annotations,
            },
            "spec": {"suspend": true, "schedule": "0 0 31 2 *", "jobTemplate": {"spec": job}},
        });
        self.api.add_object("cronjobs", cron_job);

        let expected = format!(r#""Visibility":"{visibility}""#);
        wait_until(&expected, TIMEOUT, || {
            let jobs = self.administer("GET /jobs/status")?;
            Ok(jobs.text().contains(&expected))
        })
    }

    pub fn add_job(&self, job: Value) {
        self.api.add_object("jobs", job);
    }

    pub fn remove_function(&self, name: &str) -> Result<()> {
        self.api.delete("deployments", name);
        self.wait_for_status(name, |status| status.status == 404)
    }

    pub fn deploy_source(&self) {
        let source = source(&self.source_backend, &self.server);
        self.api.add_object("deployments", source);
    }

    /// Deploys a function at zero replicas whose root has the visibility of `rules`.
    pub fn deploy_sleeping(&self, name: &str, rules: Rules) -> Result<()> {
        let mut annotations = rules.annotations();
        annotations["SlimFaas/ReplicasMin"] = json!("0");
        self.deploy(name, annotations)
    }

    /// Deploys a function, which has one replica unless its `SlimFaas/ReplicasMin` is 0.
    pub fn deploy(&self, name: &str, annotations: Value) -> Result<()> {
        let function = deployment(name, &self.backend, annotations);
        self.api.add_object("deployments", function);
        self.wait_for_status(name, |status| status.status == 200)
    }

    /// Returns the arguments of all Jobs that the gateway has tried to create.
    pub fn job_arguments(&self) -> BTreeSet<String> {
        let jobs = self.api.rejected_jobs();
        jobs.iter()
            .filter_map(|job| job["spec"]["template"]["spec"]["containers"][0]["args"][0].as_str())
            .map(str::to_owned)
            .collect()
    }

    /// Waits until at least `count` attempts of queued requests have had this outcome.
    pub fn wait_for_attempts(&self, outcome: &str, count: u64) -> Result<()> {
        let label = format!("outcome=\"{outcome}\"");
        wait_until(&format!("{count} attempts with {label}"), TIMEOUT, || {
            Ok(self
                .gateway
                .metric("slimfaas_async_attempts_total", &[&label])?
                >= count)
        })
    }

    pub fn remove_replica(&self) -> Result<()> {
        self.api.delete("pods", &format!("pod-{APP}"));
        self.wait_for_status("app", |status| status.text().contains(r#""NumberReady":0"#))
    }

    pub fn add_replica(&self) {
        self.api
            .add_object("pods", replica("app", APP, &self.backend));
    }

    /// Gives the replica of `app` the address of its node.
    pub fn move_replica_to_host_network(&self) {
        let mut replica = replica("app", APP, &self.backend);
        replica["spec"]["hostNetwork"] = json!(true);
        self.api.add_object("pods", replica);
    }

    /// Replaces the entries of `SlimFaas/CallbackUrls` of `source`.
    pub fn revoke_callbacks(&self) -> Result<()> {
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
        .with_context(|| {
            let status = self.send_with_token(&line).map(|status| status.text());
            format!("{status:?}\n{}", self.gateway.log())
        })
    }

    pub fn address(&self, port: Port) -> SocketAddr {
        match port {
            Port::Gateway => self.gateway.address,
            Port::Dashboard => self.gateway.dashboard,
            Port::ProxiedService => loopback(self.first_service_port),
            Port::SwitchedService => loopback(self.first_service_port + 1),
        }
    }

    /// Sends an HTTP/1.1 request, and leaves its response unread. `rest` follows the request line
    /// and the credentials: further header lines, the empty line, and any body.
    pub fn begin(
        &self,
        caller: Caller,
        port: Port,
        role: Role,
        line: &str,
        rest: &str,
    ) -> Result<Connection> {
        let credentials = credentials(caller, port, role);
        let mut connection = Connection::open_from(caller.address(), self.address(port))?;
        connection.send(format!("{line} HTTP/1.1\r\n{credentials}{rest}"))?;
        Ok(connection)
    }

    /// Sends a request without a token to the gateway's port.
    pub fn send(&self, caller: Caller, line: &str, headers: &str) -> Result<Answer> {
        let rest = format!("{headers}\r\n");
        self.begin(caller, Port::Gateway, Role::Anonymous, line, &rest)?
            .answer()
    }

    /// Sends a request for a `path` of `app`, and leaves its response unread.
    pub fn begin_call(&self, caller: Caller, way: &Way, path: &str) -> Result<PendingCall> {
        let credentials = credentials(caller, way.port, way.role);
        let server = format!("http://{}", self.server.address);
        let headers = way.headers.replace("{path}", path);
        let parts = CallParts {
            method: way.method,
            target: &format!("{}{path}", way.prefix),
            host: way.host,
            headers: &(credentials + &headers.replace("{server}", &server)),
            body: &way.body.replace("{path}", path),
        };

        let connection = Connection::open_from(caller.address(), self.address(way.port))?;
        PendingCall::send(connection, way.protocol, &parts, path)
    }

    /// Applies [`Way::admits`] with the role that this gateway grants on the way.
    pub fn admits(&self, caller: Caller, way: &Way, rules: Rules) -> bool {
        let role = self.setting.granted_role(way.port, way.role);
        way.with_role(role).admits(caller, rules)
    }

    /// Sends a request for a `path` of `app`, and returns whether it succeeds.
    pub fn call(&self, caller: Caller, way: &Way, path: &str) -> Result<bool> {
        self.begin_call(caller, way, path)?.succeeds()
    }

    fn send_with_token(&self, line: &str) -> Result<Answer> {
        let credentials = credentials(Caller::Outside, Port::Gateway, Role::Administrator);
        self.send(
            Caller::Outside,
            line,
            &format!("Host: slimfaas\r\n{credentials}"),
        )
    }

    /// Sends a request with the admin token, which must succeed.
    pub fn administer(&self, line: &str) -> Result<Answer> {
        let answer = self.send_with_token(line)?;
        ensure!(answer.status < 300, "{line}: {}", answer.head);
        Ok(answer)
    }

    pub fn queue(&self, name: &str) -> Result<Value> {
        let answer = self.administer(&format!("GET /async-functions/{name}/queue"))?;
        Ok(serde_json::from_slice(&answer.body)?)
    }

    /// Waits until each request of a queue has succeeded or is a dead letter.
    pub fn wait_until_empty(&self, name: &str) -> Result<()> {
        const PHASES: [&str; 6] = [
            "Ready", "Running", "Accepted", "Waiting", "Delayed", "Blocked",
        ];

        wait_until(&format!("an empty queue of {name}"), TIMEOUT, || {
            let queue = self.queue(name)?;
            ensure!(queue["Postponed"] == 0, "a denial is no failure: {queue}");
            Ok(PHASES.iter().all(|phase| queue[phase] == 0))
        })
        .with_context(|| format!("{:?}", self.queue(name)))
    }

    /// Returns the paths of the requests that have reached `app`. The query of a request for the
    /// root counts as its path.
    pub fn reached(&self) -> BTreeSet<String> {
        let requests = self.backend.requests();
        requests
            .iter()
            .map(|request| request.target().trim_start_matches("/?").to_owned())
            .collect()
    }
}
