//! One client behind a trusted proxy takes all that it gets of a resource. Other clients are still
//! served, also by the same function or job.

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, Latch, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1::{Answer, Connection, status_of};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;

use super::connections::http2;
use super::proxied::{
    ATTACKER, HONEST, PROXY, ProxiedClient, TIMEOUT, close_answered, created_id, location,
};

const CONNECTIONS: usize = 80;

/// Most requests of one flood.
const FLOOD_MAX: usize = 1000;

const WAIT: &str = "Prefer: wait=55\r\n";
const TOKEN: &str = "hostile-shares-hostile-shares-hostile-shares";

/// A gateway with the functions `f` and `g`. They never answer `/hang`, and answer `/gated` once
/// the gate is open.
struct Functions {
    gateway: Gateway,
    attacker: ProxiedClient,
    honest: ProxiedClient,
    gate: Latch,
    _backend: Backend,
    _store: Scratch,
}

impl Functions {
    fn start(options: &[(&str, usize)]) -> Result<Self> {
        let gate = Latch::default();
        let awaited = gate.clone();
        let backend = Backend::start(move |request| {
            match request.target() {
                "/hang" => Latch::default().wait(),
                "/gated" => awaited.wait(),
                _ => {}
            }
            ok("done")
        })?;

        let url = format!("http://{}", backend.address);
        let store = Scratch::new("shares")?;
        let durable =
            json!({ "SlimFaas/ResultTtlSeconds": "86400", "SlimFaas/SubscribeEvents": "e" });
        let serial = json!({ "SlimFaas/NumberParallelRequest": "1", "SlimFaas/LimitSynchronousCalls": "true" });
        let mut fixed = Fixed::new()
            .function("f", &url, &durable)
            .function("g", &url, &json!({}))
            .function("serial", &url, &serial)
            .set("SlimFaas__Store__Directory", store.path().display())
            .set("SlimFaas__TrustedProxies", PROXY)
            .set("SlimFaas__Limits__BodyBytesPerSecond", 0)
            .set("SlimFaas__TrafficThreads", 1);
        for (name, value) in options {
            fixed = fixed.set(name, value);
        }

        let gateway = fixed.start_ready()?;
        Ok(Self {
            attacker: ProxiedClient::new(gateway.address, ATTACKER),
            honest: ProxiedClient::new(gateway.address, HONEST),
            gateway,
            gate,
            _backend: backend,
            _store: store,
        })
    }

    fn with_few_connections() -> Result<Self> {
        Self::start(&[("SlimFaas__Limits__Connections", CONNECTIONS)])
    }

    /// Sends `request` on new connections until the gateway has refused to hold several. Returns
    /// those that it holds.
    fn flood(&self, request: &str) -> Result<Vec<Connection>> {
        let mut held = Vec::new();
        let mut refused = 0;
        for _ in 0..FLOOD_MAX {
            let mut connection = self.attacker.connect()?;
            connection.send(request)?;
            held.push(connection);

            // The round trip paces the flood, since the gateway has one thread for both requests.
            self.gateway.get("/health")?;
            refused += close_answered(&mut held);
            if refused >= 8 {
                return Ok(held);
            }
        }
        bail!("the gateway holds {FLOOD_MAX} requests")
    }

    fn check_honest_client(&self) -> Result<()> {
        self.honest.expect(200, "GET /function/g/x", "", "")?;
        self.honest.expect(200, "GET /function/f/x", "", "")?;

        // A long poll that is answered at once gets a 202.
        let call = self
            .honest
            .expect(202, "POST /async-function/f/gated", "", "body")?;
        let line = format!("GET {}/result", location(&call)?);
        let mut long_poll = self.honest.begin(&line, WAIT, "")?;
        self.honest.expect(202, &line, "", "")?;
        self.gate.open();
        let result = long_poll.answer()?;
        assert_eq!((result.status, result.text()), (200, "done".to_owned()));
        Ok(())
    }
}

fn check_flood(line: &str, announced_bytes: usize) -> Result<()> {
    let functions = Functions::with_few_connections()?;
    let _held = functions.flood(&functions.attacker.head(line, "", announced_bytes))?;
    functions.check_honest_client()
}

#[test]
fn long_polls_leave_connections_for_other_clients() -> Result<()> {
    let functions = Functions::with_few_connections()?;
    let attacker = functions.attacker;
    let call = attacker.expect(202, "POST /async-function/f/hang", "", "")?;

    let _held = functions.flood(&attacker.head(&format!("GET {}", location(&call)?), WAIT, 0))?;

    functions.check_honest_client()
}

#[test]
fn long_polls_of_many_clients_leave_connections_for_calls() -> Result<()> {
    let functions = Functions::with_few_connections()?;
    let call = functions
        .attacker
        .expect(202, "POST /async-function/f/hang", "", "")?;
    let request = functions
        .attacker
        .head(&format!("GET {}", location(&call)?), WAIT, 0);

    let mut held = Vec::new();
    for host in 1..=12 {
        held.push(functions.flood(&request.replace(ATTACKER, &format!("192.0.2.{host}")))?);
    }

    functions.honest.expect(200, "GET /function/f/x", "", "")?;
    functions
        .honest
        .expect(202, "POST /async-function/f/x", "", "")?;
    Ok(())
}

#[test]
fn hanging_calls_leave_connections_for_other_clients() -> Result<()> {
    check_flood("GET /function/f/hang", 0)
}

#[test]
fn slow_uploads_of_queued_calls_leave_connections_for_other_clients() -> Result<()> {
    check_flood("POST /async-function/f/x", 1000)
}

#[test]
fn slow_uploads_of_events_leave_connections_for_other_clients() -> Result<()> {
    check_flood("POST /publish-event/e/x", 1000)
}

#[test]
fn waiting_publishers_leave_connections_for_other_clients() -> Result<()> {
    check_flood("POST /publish-event/e/hang", 0)
}

/// A proxy opens its connections long before they are busy.
#[test]
fn calls_on_pooled_connections_count_in_the_shares() -> Result<()> {
    let functions = Functions::with_few_connections()?;
    let attacker = functions.attacker;
    let mut pool = Vec::new();
    for _ in 0..CONNECTIONS / 8 * 7 - 2 {
        let mut connection = attacker.begin("GET /function/f/x", "", "")?;
        assert_eq!(connection.answer()?.status, 200);
        pool.push(connection);
    }

    for connection in &mut pool {
        connection.send(attacker.head("GET /function/f/hang", "", 0))?;
    }
    wait_until("a call beyond the share is rejected", TIMEOUT, || {
        Ok(close_answered(&mut pool) > 0)
    })?;

    functions.check_honest_client()
}

#[test]
fn requests_of_the_largest_client_are_evicted_for_many_small_ones() -> Result<()> {
    let functions = Functions::with_few_connections()?;
    let _held = functions.flood(&functions.attacker.head("GET /function/f/hang", "", 0))?;

    // The attacker has left only a quarter of the connections.
    let request = functions.honest.head("GET /function/f/gated", "", 0);
    let mut calls = Vec::new();
    for host in 0..CONNECTIONS / 2 {
        let mut call = functions.honest.connect()?;
        call.send(request.replace(HONEST, &format!("192.0.2.{host}")))?;
        calls.push(call);
        functions.gateway.get("/health")?;
    }
    functions.gate.open();

    for mut call in calls {
        assert_eq!(call.answer()?.status, 200);
    }
    Ok(())
}

#[test]
fn requests_of_the_largest_client_are_evicted_from_a_shared_http2_connection() -> Result<()> {
    let functions = Functions::with_few_connections()?;
    let runtime = super::responses::runtime()?;
    let connecting = http2::<Full<Bytes>>(PROXY.parse()?, functions.gateway.address, 1 << 16);
    let mut proxy = runtime.block_on(connecting)?;
    let mut send = |client: &str, path: &str| {
        let request = Request::get(format!("http://h{path}")).header("x-forwarded-for", client);
        anyhow::Ok(runtime.spawn(proxy.send_request(request.body(Full::default())?)))
    };

    // The round trips pace the requests.
    for _ in 0..CONNECTIONS {
        send(ATTACKER, "/function/f/hang")?;
        runtime.block_on(send(HONEST, "/health")?)??;
    }
    let mut calls = Vec::new();
    for host in 0..CONNECTIONS / 2 {
        calls.push(send(&format!("192.0.2.{host}"), "/function/f/gated")?);
        runtime.block_on(send(HONEST, "/health")?)??;
    }
    functions.gate.open();

    for call in calls {
        assert_eq!(runtime.block_on(call)??.status(), 200);
    }
    Ok(())
}

#[test]
fn waiting_calls_leave_room_for_other_clients() -> Result<()> {
    let functions = Functions::start(&[("SlimFaas__Limits__WaitingPerFunction", 27)])?;
    let _held = functions.flood(&functions.attacker.head("GET /function/serial/gated", "", 0))?;
    let waiting = || {
        functions
            .gateway
            .metric("slimfaas_function_requests_waiting", &[])
    };
    let before = waiting()?;

    let mut call = functions.honest.begin("GET /function/serial/x", "", "")?;
    wait_until("the honest call waits", TIMEOUT, || Ok(waiting()? > before))?;
    functions.gate.open();

    assert_eq!(call.answer()?.status, 200);
    Ok(())
}

/// Repeats a request until it gets a 429, and returns that.
fn until_rejected(client: ProxiedClient, line: &str, headers: &str, body: &str) -> Result<Answer> {
    for _ in 0..FLOOD_MAX {
        let answer = client.request(line, headers, body)?;
        match answer.status {
            201 | 202 => {}
            429 => return Ok(answer),
            status => bail!("{line} got {status}: {}", answer.text()),
        }
    }
    bail!("{line} was accepted {FLOOD_MAX} times")
}

#[test]
fn the_largest_publisher_of_a_hanging_subscriber_is_rejected_first() -> Result<()> {
    const PUBLISH: &str = "POST /publish-event/e/hang";
    const NO_WAIT: &str = "Prefer: respond-async\r\n";

    // Small events reach the limit on their number, and large ones that on their memory.
    for bytes in [1, 60_000] {
        let functions = Functions::start(&[("SlimFaas__Limits__MemoryBytes", 256 << 20)])?;
        let body = "x".repeat(bytes);
        until_rejected(functions.attacker, PUBLISH, NO_WAIT, &body)?;

        functions.honest.expect(202, PUBLISH, NO_WAIT, &body)?;
        functions.attacker.expect(429, PUBLISH, NO_WAIT, &body)?;
    }
    Ok(())
}

#[test]
fn events_pass_the_hanging_ones_of_another_publisher() -> Result<()> {
    let functions = Functions::start(&[("SlimFaas__Limits__MemoryBytes", 256 << 20)])?;
    let no_wait = "Prefer: respond-async\r\n";
    until_rejected(
        functions.attacker,
        "POST /publish-event/e/hang",
        no_wait,
        "x",
    )?;

    // These are more events than the backlog has room for.
    for _ in 0..40 {
        functions
            .honest
            .expect(204, "POST /publish-event/e/x", WAIT, "x")?;
    }
    Ok(())
}

#[test]
fn few_large_events_leave_memory_for_other_publishers() -> Result<()> {
    let (backend, _latch) = Backend::blocked()?;
    let url = format!("http://{}", backend.address);
    let mut fixed = Fixed::new()
        .set("SlimFaas__TrustedProxies", PROXY)
        .set("SlimFaas__Limits__MemoryBytes", "256MiB");
    for number in 0..5 {
        let subscriber = json!({ "SlimFaas/SubscribeEvents": "e" });
        fixed = fixed.function(&format!("f{number}"), &url, &subscriber);
    }
    let gateway = fixed.start_ready()?;

    // Each delivery of a body in a file takes 128 KiB.
    let publish = "POST /publish-event/e";
    let no_wait = "Prefer: respond-async\r\n";
    let body = "x".repeat(66 << 10);
    until_rejected(
        ProxiedClient::new(gateway.address, ATTACKER),
        publish,
        no_wait,
        &body,
    )?;

    ProxiedClient::new(gateway.address, HONEST).expect(202, publish, no_wait, &body)?;
    Ok(())
}

const JOBS: &str = r#"
schemaVersion: 1
name: shares
jobs:
  first:
    command: [/bin/sh, -c, "echo started; exec sleep 1000", sh]
    annotations: { SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public }
  second:
    command: [/bin/sh, -c, "echo started; exec sleep 1000", sh]
    annotations: { SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public }
"#;

/// A gateway with the chart's memory, and two public jobs whose runs never end.
struct PublicJobs {
    attacker: ProxiedClient,
    honest: ProxiedClient,
    _gateway: Gateway,
    _token: Scratch,
}

impl PublicJobs {
    fn start() -> Result<Self> {
        let token = Scratch::new("shares")?;
        let file = token.path().join("token");
        std::fs::write(&file, TOKEN)?;

        let environment = [
            ("SlimFaas__AdminTokenFile", file.to_str().context("a path")?),
            ("SlimFaas__TrustedProxies", PROXY),
            ("SlimFaas__Limits__MemoryBytes", "256MiB"),
            ("SlimFaas__Jobs__WaitingPerJob", "60"),
            ("SlimFaas__Jobs__SchedulesPerJob", "24"),
        ];
        let gateway = Gateway::local_manifest(JOBS, &environment)?;
        Ok(Self {
            attacker: ProxiedClient::new(gateway.address, ATTACKER),
            honest: ProxiedClient::new(gateway.address, HONEST),
            _gateway: gateway,
            _token: token,
        })
    }

    fn as_administrator(&self, line: &str) -> Result<Value> {
        let answer = self.honest.expect(200, line, &authorization(), "")?;
        Ok(serde_json::from_slice(&answer.body)?)
    }

    /// Lists the runs or schedules of `client`.
    fn rows_of(&self, client: &str, path: &str) -> Result<Vec<Value>> {
        let mut rows: Vec<Value> =
            serde_json::from_value(self.as_administrator(&format!("GET {path}"))?)?;
        rows.retain(|row| row["Client"] == client);
        Ok(rows)
    }

    fn wait_until_running(&self, id: &str) -> Result<()> {
        wait_until("the run starts", TIMEOUT, || {
            let rows: Vec<Value> =
                serde_json::from_value(self.as_administrator("GET /job/first")?)?;
            Ok(rows
                .iter()
                .any(|row| row["Id"] == id && row["Status"] == "Running"))
        })
    }
}

fn authorization() -> String {
    format!("Authorization: Bearer {TOKEN}\r\n")
}

fn run(argument_bytes: usize) -> String {
    json!({ "Args": ["x".repeat(argument_bytes)] }).to_string()
}

fn schedule(argument_bytes: usize) -> String {
    json!({ "Schedule": "0 0 29 2 *", "Args": ["x".repeat(argument_bytes)] }).to_string()
}

#[test]
fn runs_and_schedules_leave_room_for_other_clients_and_jobs() -> Result<()> {
    let jobs = PublicJobs::start()?;
    // The first job reaches the limits on numbers, and the second one those on bytes.
    for (job, bytes) in [("first", 1), ("second", 60_000)] {
        until_rejected(jobs.attacker, &format!("POST /job/{job}"), "", &run(bytes))?;
        until_rejected(
            jobs.attacker,
            &format!("POST /job-schedules/{job}"),
            "",
            &schedule(bytes),
        )?;
    }

    for job in ["first", "second"] {
        jobs.honest
            .expect(202, &format!("POST /job/{job}"), "", &run(60_000))?;
        jobs.honest.expect(
            201,
            &format!("POST /job-schedules/{job}"),
            "",
            &schedule(10_000),
        )?;
    }
    Ok(())
}

#[test]
fn clients_of_a_job_take_turns() -> Result<()> {
    let jobs = PublicJobs::start()?;
    let submit =
        |client: ProxiedClient| created_id(&client.expect(202, "POST /job/first", "", "{}")?);
    let flood = (0..10)
        .map(|_| submit(jobs.attacker))
        .collect::<Result<Vec<_>>>()?;
    jobs.wait_until_running(&flood[0])?;

    let honest_run = submit(jobs.honest)?;
    for id in &flood[..2] {
        jobs.wait_until_running(id)?;
        jobs.attacker
            .expect(200, &format!("DELETE /job/first/{id}"), "", "")?;
    }

    jobs.wait_until_running(&honest_run)
}

#[test]
fn only_administrators_see_and_delete_the_work_of_other_clients() -> Result<()> {
    let jobs = PublicJobs::start()?;

    for (path, status, body) in [
        ("/job/first", 202, run(1)),
        ("/job-schedules/first", 201, schedule(1)),
    ] {
        let create = format!("POST {path}");
        let id = created_id(&jobs.honest.expect(status, &create, "", &body)?)?;
        for _ in 0..3 {
            jobs.attacker.expect(status, &create, "", &body)?;
        }

        jobs.attacker
            .expect(403, &format!("DELETE {path}/{id}"), "", "")?;
        jobs.attacker
            .expect(404, &format!("DELETE {path}?client={HONEST}"), "", "")?;
        let public_list = jobs.attacker.expect(200, &format!("GET {path}"), "", "")?;
        assert!(!public_list.text().contains(HONEST), "{path}");
        assert_eq!(jobs.rows_of(ATTACKER, path)?.len(), 3, "{path}");

        let deleted = jobs.as_administrator(&format!("DELETE {path}?client={ATTACKER}"))?;
        assert_eq!(deleted, json!({ "Changed": 3 }), "{path}");
        assert_eq!(jobs.rows_of(ATTACKER, path)?.len(), 0, "{path}");
        assert_eq!(jobs.rows_of(HONEST, path)?.len(), 1, "{path}");
    }
    Ok(())
}

/// The requests of one caller come from any replica of its ingress.
#[test]
fn behind_an_undeclared_proxy_the_id_deletes_a_run_or_a_schedule() -> Result<()> {
    let gateway = Gateway::local_manifest(JOBS, &[])?;
    let caller = ProxiedClient::new(gateway.address, HONEST);

    for (path, created, deleted, body) in [
        ("/job/first", 202, 200, run(1)),
        ("/job-schedules/first", 201, 204, schedule(1)),
    ] {
        let id = created_id(&caller.expect(created, &format!("POST {path}"), "", &body)?)?;

        let mut other_replica = Connection::open_from([127, 0, 0, 2].into(), gateway.address)?;
        other_replica.send(caller.head(&format!("DELETE {path}/{id}"), "", 0))?;
        assert_eq!(other_replica.answer()?.status, deleted, "{path}");
    }
    Ok(())
}

#[test]
fn followed_logs_leave_streams_for_other_clients() -> Result<()> {
    let jobs = PublicJobs::start()?;
    let id = created_id(&jobs.attacker.expect(202, "POST /job/first", "", "{}")?)?;
    jobs.wait_until_running(&id)?;
    let follow = format!("GET /job/first/{id}/logs?follow=true");

    let mut held = Vec::new();
    let mut status = 200;
    while status == 200 && held.len() < FLOOD_MAX {
        let mut stream = jobs.attacker.begin(&follow, "", "")?;
        status = status_of(&stream.head()?)?;
        held.push(stream);
    }
    assert_ne!(status, 200);

    for headers in [String::new(), authorization()] {
        let mut stream = jobs.honest.begin(&follow, &headers, "")?;
        assert_eq!(status_of(&stream.head()?)?, 200, "{headers}");
    }
    Ok(())
}
