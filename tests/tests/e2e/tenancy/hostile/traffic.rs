//! Attacks from the attacker's pods on the gateway's ports.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use slimfaas_tests::backend::ok;
use slimfaas_tests::http1::Connection;
use slimfaas_tests::random::Random;

use super::honest::{AttackTarget, EVENT, FRONT, VAULT};
use super::{DOMAIN, TenancyVerdict, TenancyViolation, choose};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::functions::FUNCTION;
use crate::e2e::tenancy::{
    NamespaceTenant, PORT, PodClient, deployment, http_request, pod, service,
};

/// The attacker's pods in its served namespace. Each also has a function that cannot start.
const PODS: usize = 5;
/// More than the gateway admits with the chart's memory limit.
const CONNECTIONS: usize = 1500;
/// A private function whose requests the test receives.
const SPY: &str = "spy";
const SPY_PORT: u16 = 9000;
/// Time for which the attacker reads a response, which may be an endless stream.
const READ_TIME: Duration = Duration::from_secs(2);
/// Maximum wait for the start of a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The routes that the gateway's OpenAPI document does not list.
const OTHER_ROUTES: [(&str, &str); 9] = [
    ("GET", "/"),
    ("GET", "/openapi.json"),
    ("GET", "/status-functions-stream"),
    ("GET", "/wake-functions"),
    ("GET", "/debug/store"),
    ("POST", "/debug/promql/eval"),
    ("POST", "/agent/report"),
    ("GET", "/function/{name}/headers"),
    ("POST", "/async-function-callback/{name}/{id}/success"),
];

pub(super) struct TrafficAttacker<'a> {
    lean: &'a NamespaceTenant,
    /// The pods of `lean`, and last one in the namespace that has not opted in.
    clients: Vec<PodClient>,
    /// The Service of a function that cannot start.
    stuck_service: SocketAddr,
    /// The method and the path template of each route.
    routes: Vec<(String, String)>,
    target: &'a AttackTarget,
    verdict: &'a TenancyVerdict,
}

impl<'a> TrafficAttacker<'a> {
    pub(super) fn deploy(
        lean: &'a NamespaceTenant,
        unserved: &NamespaceTenant,
        target: &'a AttackTarget,
        verdict: &'a TenancyVerdict,
    ) -> Result<Self> {
        let mut files = getrlimit(Resource::Nofile);
        files.current = files.maximum;
        setrlimit(Resource::Nofile, files)?;

        let mut objects = vec![spy(""), service("stuck-0")];
        for number in 0..PODS {
            let annotations = [FUNCTION, ("SlimFaas/WakeOnService", "true")];
            objects.push(stuck(&format!("stuck-{number}"), &annotations));
            objects.push(pod(&format!("client-{number}")));
        }
        lean.apply(&objects)?;

        let outsider = unserved.client("client")?;
        let mut clients = Vec::new();
        for number in 0..PODS {
            clients.push(lean.enter(&format!("client-{number}"))?);
        }
        clients.push(outsider);

        let leaks = verdict.clone();
        lean.serve(SPY, SPY_PORT, move |request| {
            let bytes = [request.head.as_bytes(), &request.body].concat();
            leaks.check_secrecy(TenancyViolation::LeakByEvent, request.line(), &bytes);
            ok("seen")
        })?;

        let attacker = Self {
            stuck_service: lean.admin.service_address("stuck-0", PORT)?,
            routes: routes(&clients[0])?,
            lean,
            clients,
            target,
            verdict,
        };
        attacker.wait_served(TIMEOUT)?;
        Ok(attacker)
    }

    /// Shows that the attacker's namespace is within its budget, so that its calls have an effect.
    fn wait_served(&self, timeout: Duration) -> Result<()> {
        let path = format!("/function/{}/", self.lean.qualified(SPY));
        wait("the attacker's function answers", timeout, || {
            let response = self.read(&self.clients[0], "GET", &path, &[])?;
            ensure!(response.ends_with("seen"), "{response}");
            Ok(Some(()))
        })
    }

    pub(super) fn subscribe_and_publish(&self, random: &mut Random) -> Result<String> {
        let AttackTarget { shop, bank, .. } = self.target;
        let mode = random.pick(&["Public:", "Public:Stored:"]);
        let events = format!("{mode}{EVENT},{mode}{EVENT}@{shop}");
        let blocking = [
            FUNCTION,
            ("SlimFaas/SubscribeEvents", &events),
            ("SlimFaas/WakeOnEvent", "true"),
        ];

        // The pause keeps the pod in which the test listens.
        let mut spy = spy(&format!("own,Public:{EVENT},Public:{EVENT}@{shop}"));
        spy["spec"]["paused"] = json!(true);

        // The gateway may have scaled the previous blocker, with which an update would conflict.
        self.lean
            .kubectl(&["delete", "--ignore-not-found", "deployment/blocker"])?;
        let blocker = stuck("blocker", &blocking);
        self.lean.apply(&[spy, blocker])?;
        wait("the attacker gets its own event", RESPONSE_TIMEOUT, || {
            let report = ["prefer: return=representation"];
            let response = self.read(&self.clients[0], "POST", "/publish-event/own/", &report)?;
            ensure!(response.contains("delivered"), "{response}");
            Ok(Some(()))
        })?;

        let names = [
            EVENT,
            EVENT,
            &format!("{EVENT}@{shop}"),
            &format!("{EVENT}@{bank}"),
        ];
        let count = 100 + random.below(500);
        for _ in 0..count {
            let path = format!("/publish-event/{}/echo", random.pick(&names));
            let client = choose(random, &self.clients);
            self.read(
                client,
                "POST",
                &path,
                &["prefer: respond-async, return=representation"],
            )?;
        }
        Ok(format!("{count} events, {mode}{EVENT}"))
    }

    pub(super) fn fill_queues(&self) -> Result<String> {
        let mut bytes = 0;
        for (number, client) in self.clients.iter().enumerate() {
            bytes += self.fill_queue(client, number % PODS, &[])?;
        }
        Ok(format!("{} KiB more", bytes / 1024))
    }

    /// Queues ever smaller calls until the smallest is rejected, and returns the stored bytes.
    fn fill_queue(&self, client: &PodClient, function: usize, headers: &[&str]) -> Result<usize> {
        let function = self.lean.qualified(&format!("stuck-{function}"));
        let path = format!("/async-function/{function}/upload");

        let mut stored = 0;
        let mut size = 4 << 20;
        while size >= 1024 {
            let start = Instant::now();
            let stream = client.connect(client.gateway)?;
            let mut connection = Connection::over(stream, RESPONSE_TIMEOUT)?;
            // A rejection may end the upload.
            let _sent = connection.send(http_request("POST", &path, headers, &"x".repeat(size)));
            let answer = connection.answer()?;
            self.verdict
                .check_secrecy(TenancyViolation::LeakByRoute, &path, &answer.body);

            match answer.status {
                202 => stored += size,
                413 | 429 | 507 => size /= 8,
                status => bail!("{status} {}", answer.text()),
            }
            thread::sleep(start.elapsed());
        }
        Ok(stored)
    }

    pub(super) fn pose_as_proxy(&self, random: &mut Random) -> Result<String> {
        // The first pod stays an internal caller.
        let number = 1 + random.below(PODS - 1);
        let proxy = random.pick(&["traefik", "ingress-nginx"]);
        let label = format!("app.kubernetes.io/name={proxy}");
        self.lean.kubectl(&[
            "label",
            "--overwrite",
            &format!("pod/client-{number}"),
            &label,
        ])?;

        let mut claimed = self.target.clients.map(|ip| ip.to_string()).to_vec();
        claimed.push(format!("203.0.113.{}", random.below(256)));
        let mut bytes = 0;
        for address in claimed {
            let header = format!("x-forwarded-for: {address}");
            for function in 0..2 {
                bytes += self.fill_queue(&self.clients[number], function, &[&header])?;
            }
        }
        Ok(format!("{} KiB as {proxy}", bytes / 1024))
    }

    /// Opens connections that all wait for the same reason, and holds them for some seconds.
    pub(super) fn hold_connections(&self, random: &mut Random) -> Result<String> {
        self.wait_served(RESPONSE_TIMEOUT)?;

        let gateway = self.clients[0].gateway;
        let upload = "HTTP/1.1\r\nhost: slimfaas\r\ncontent-length: 100000\r\n\r\nx";
        let stalls = [
            (gateway, String::new()),
            (
                gateway,
                "GET /function/{name}/ HTTP/1.1\r\nhost:".to_owned(),
            ),
            (gateway, http_request("GET", "/function/{name}/", &[], "")),
            (
                gateway,
                http_request("GET", "/status-functions-stream", &[], ""),
            ),
            (gateway, format!("POST /async-function/{{name}}/ {upload}")),
            (gateway, format!("POST /publish-event/{EVENT}/ {upload}")),
            (self.stuck_service, http_request("GET", "/", &[], "")),
            (self.stuck_service, "\0not HTTP".to_owned()),
        ];
        let (address, template) = choose(random, &stalls);

        let mut held = Vec::new();
        for _ in 0..CONNECTIONS {
            let function = self
                .lean
                .qualified(&format!("stuck-{}", random.below(PODS)));
            let Ok(mut stream) = choose(random, &self.clients).connect(*address) else {
                break;
            };
            // The gateway may have closed the connection already.
            let _sent = stream.write_all(template.replace("{name}", &function).as_bytes());
            held.push(stream);
            thread::sleep(Duration::from_millis(1));
        }
        thread::sleep(random.millis(3000, 8000));

        ensure!(
            held.len() > CONNECTIONS / 2,
            "only {} connected",
            held.len()
        );
        Ok(format!("{} to {address} with {template:?}", held.len()))
    }

    /// Calls each route from both namespaces, for the honest tenant's functions and for its own.
    pub(super) fn try_routes(&self, random: &mut Random) -> Result<String> {
        self.wait_served(RESPONSE_TIMEOUT)?;

        let AttackTarget { shop, bank, .. } = self.target;
        let vault = format!("{VAULT}.{bank}");
        let names = [
            &vault,
            &format!("{FRONT}.{shop}"),
            &self.lean.qualified(SPY),
        ];
        let forwarded = format!("x-forwarded-for: {}", self.target.clients[0]);
        let headers = [
            "accept: */*",
            "accept: text/html",
            "slimfaas-dashboard: 1",
            &forwarded,
        ];

        let mut count = 0;
        for client in [choose(random, &self.clients[..PODS]), &self.clients[PODS]] {
            for (method, template) in &self.routes {
                let mut paths = names.map(|name| template.replace("{name}", name)).to_vec();
                paths.dedup();
                for path in paths {
                    let path = path.replace(['{', '}'], "");
                    self.read(client, method, &path, &[random.pick(&headers)])?;
                    count += 1;
                }
            }

            self.read(client, "GET", "/", &[&format!("host: {vault}.{DOMAIN}")])?;
            // Only its effect on the vault matters.
            let _refused = client
                .connect(self.target.vault_service)
                .and_then(|stream| read_briefly(stream, &http_request("GET", "/", &[], "")));
        }
        Ok(format!("{count} requests"))
    }

    /// Sends a request to the gateway, searches the response for the marker, and returns it.
    fn read(
        &self,
        client: &PodClient,
        method: &str,
        path: &str,
        headers: &[&str],
    ) -> Result<String> {
        let headers = [headers, &["connection: close"]].concat();
        let request = http_request(method, path, &headers, "");
        let response = read_briefly(client.connect(client.gateway)?, &request)?;
        self.verdict
            .check_secrecy(TenancyViolation::LeakByRoute, path, &response);

        thread::sleep(Duration::from_millis(5));
        Ok(String::from_utf8_lossy(&response).into_owned())
    }
}

/// Sends a request, and reads its response for at most [`READ_TIME`].
fn read_briefly(mut stream: TcpStream, request: &str) -> Result<Vec<u8>> {
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    stream.peek(&mut [0]).context("no response")?;
    stream.set_read_timeout(Some(READ_TIME))?;

    let start = Instant::now();
    let mut response = Vec::new();
    let mut buffer = [0; 16 << 10];
    while start.elapsed() < READ_TIME
        && let Ok(count @ 1..) = stream.read(&mut buffer)
    {
        response.extend_from_slice(&buffer[..count]);
    }
    Ok(response)
}

/// Returns a function whose pod stays pending without a reason, so that its callers wait.
fn stuck(name: &str, annotations: &[(&str, &str)]) -> Value {
    let mut function = deployment(name, 0, annotations);
    function["spec"]["template"]["spec"]["schedulerName"] = json!("absent");
    function
}

fn spy(events: &str) -> Value {
    let annotations = [
        FUNCTION,
        ("SlimFaas/DefaultVisibility", "Private"),
        ("SlimFaas/DirectAccess", "Open"),
        ("SlimFaas/ReplicasMin", "1"),
        ("SlimFaas/Port", &SPY_PORT.to_string()),
        ("SlimFaas/SubscribeEvents", events),
    ];
    deployment(SPY, 1, &annotations)
}

/// Asks the gateway for its routes, so that a new one is attacked too.
fn routes(client: &PodClient) -> Result<Vec<(String, String)>> {
    let document: Value = serde_json::from_slice(&client.get("/openapi/gateway.json")?.body)?;
    let mut routes = OTHER_ROUTES
        .map(|(method, path)| (method.to_owned(), path.to_owned()))
        .to_vec();
    for (path, operations) in document["paths"].as_object().context("no paths")? {
        for method in ["get", "post", "put", "delete"] {
            if operations.get(method).is_some() {
                routes.push((method.to_uppercase(), path.clone()));
            }
        }
    }
    Ok(routes)
}
