//! Retries of synchronous calls after a dead replica or a stale connection. The suite `compat` has
//! those of the function's policy.

use std::net::TcpStream;
use std::sync::Barrier;
use std::thread::scope;
use std::time::Duration;

use anyhow::{Result, anyhow};
use serde_json::json;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, Reply, ok};
use super::client::Connection;
use super::gateway::{Fixed, Gateway, loopback};

const LIMIT: Duration = Duration::from_secs(60);

/// A replica that refuses connections while the gateway still lists it as ready.
#[test]
fn a_dead_address_costs_no_call() -> Result<()> {
    let mut gateway = Gateway::local(
        "  fun:\n    command: [\"/bin/sh\", \"-c\", '\"$0\" example-function --port {port} --name fun; /bin/sleep 1000', \
         \"${SLIMFAAS_EXE}\"]\n    annotations:\n      SlimFaas/Function: \"true\"\n      \
         SlimFaas/ReplicasAtStart: \"2\"\n    health: { path: /health, periodSeconds: 3600 }\n",
    )?;
    assert_eq!(gateway.get("/function/fun/hello/you")?.status, 200);
    let ready = || gateway.metric("slimfaas_autoscaler_ready_replicas", &[]);
    eventually("two replicas", LIMIT, || Ok((ready()? == 2).then_some(())))?;
    assert_eq!(gateway.get("/function/fun/crash")?.status, 503);
    eventually("one address dead", LIMIT, || {
        let log = gateway.log();
        let ports = log
            .lines()
            .filter(|line| line.contains("started pod="))
            .filter_map(|line| line.rsplit('=').next());
        let refuses = |port: &u16| TcpStream::connect(loopback(*port)).is_err();
        Ok((ports
            .filter_map(|port| port.parse().ok())
            .filter(refuses)
            .count()
            == 1)
            .then_some(()))
    })?;
    for _ in 0..12 {
        // Concurrent calls use both replicas; the rounds outlast the time for which the dead one is
        // avoided.
        scope(|scope| {
            let calls: Vec<_> = (0..10)
                .map(|_| scope.spawn(|| gateway.get("/function/fun/slow?ms=50")))
                .collect();
            for call in calls {
                let answer = call.join().map_err(|_panic| anyhow!("a call panicked"))??;
                assert_eq!(
                    (answer.status, answer.text().as_str()),
                    (200, "waited 50 ms\n")
                );
            }
            Ok::<_, anyhow::Error>(())
        })?;
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(
        ready()?,
        2,
        "the gateway still lists the dead replica, so it was tried too"
    );
    // A graceful shutdown also stops the processes that the replicas started.
    assert_eq!(gateway.terminate()?.code(), Some(0));
    Ok(())
}

/// Answers one request per connection, and closes it on the next.
fn start_closing_on_reuse() -> Result<Backend> {
    let served = std::sync::Mutex::new(std::collections::BTreeSet::new());
    Backend::start(move |request| {
        let is_first = served
            .lock()
            .expect("no thread panics with it")
            .insert(request.connection);
        if is_first {
            ok("fine")
        } else {
            Reply::Close(Vec::new())
        }
    })
}

#[test]
fn a_call_that_ends_one_replica_is_not_offered_to_another() -> Result<()> {
    let gateway = Gateway::local(
        "  fun:\n    command: [\"${SLIMFAAS_EXE}\", example-function]\n    annotations:\n      \
         SlimFaas/Function: \"true\"\n      SlimFaas/ReplicasAtStart: \"3\"\n",
    )?;
    assert_eq!(gateway.get("/function/fun/hello/you")?.status, 200);
    let ready = || gateway.metric("slimfaas_autoscaler_ready_replicas", &[]);
    eventually(
        "three replicas",
        LIMIT,
        || Ok((ready()? == 3).then_some(())),
    )?;
    let mut client = Connection::open(gateway.address)?;
    for path in ["hello/1", "hello/2", "hello/3", "crash"] {
        // On one connection, so that the last call goes over a kept one to its function.
        client.send(format!(
            "GET /function/fun/{path} HTTP/1.1\r\nhost: h\r\n\r\n"
        ))?;
        assert_eq!(
            client.answer()?.status,
            if path == "crash" { 503 } else { 200 }
        );
    }
    eventually("the replica is restarted", LIMIT, || {
        Ok((gateway.log().matches("started pod=").count() > 3).then_some(()))
    })?;
    assert_eq!(
        gateway.log().matches("process exited unexpectedly").count(),
        1,
        "{}",
        gateway.log()
    );
    Ok(())
}

#[test]
fn retries_idempotent_requests_on_a_stale_connection() -> Result<()> {
    let backend = start_closing_on_reuse()?;
    let gateway = Fixed::new()
        .function("f", format!("http://{}", backend.address), &json!({}))
        .set("SlimFaas__Limits__IdleUpstreamTimeoutSeconds", 3600)
        .start()?;
    // One connection of the client's, so that one core and its connections serve all of it.
    let mut client = Connection::open(gateway.address)?;
    let mut call = |request: &str| -> Result<u16> {
        client.send(format!(
            "{request} HTTP/1.1\r\nhost: h\r\ncontent-length: 0\r\n\r\n"
        ))?;
        Ok(client.answer()?.status)
    };
    assert_eq!(call("GET /function/f/1")?, 200);
    assert_eq!(
        call("GET /function/f/2")?,
        200,
        "sent again on a new connection"
    );
    let seen: Vec<(usize, String)> = backend
        .requests()
        .iter()
        .map(|r| (r.connection, r.line().to_owned()))
        .collect();
    let line = |n: u32| format!("GET /{n} HTTP/1.1");
    assert_eq!(seen, [(1, line(1)), (1, line(2)), (2, line(2))]);
    // Sent twice, a POST could do its work twice.
    assert_eq!(call("POST /function/f/3")?, 503);
    assert_eq!(backend.requests().len(), 4);
    Ok(())
}

#[test]
fn does_not_retry_a_request_whose_response_has_begun() -> Result<()> {
    let backend = Backend::start(|request| match request.target() {
        "/first" => ok(""),
        _ => Reply::Close(b"HTTP/1.1 200 OK\r\ncontent-le".to_vec()),
    })?;
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__TrafficThreads", 1)
        .set("SlimFaas__Limits__IdleUpstreamTimeoutSeconds", 3600)
        .start()?;
    gateway.get("/function/f/first")?;

    assert_eq!(gateway.get("/function/f/second")?.status, 503);
    assert_eq!(backend.requests().len(), 2);
    Ok(())
}

/// By then, another pod may have the address.
#[test]
fn does_not_retry_a_request_whose_connection_closes_after_the_connect_timeout() -> Result<()> {
    let backend = Backend::start(|request| {
        if request.target() == "/first" {
            return ok("");
        }
        std::thread::sleep(Duration::from_secs(3));
        Reply::Close(Vec::new())
    })?;
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__TrafficThreads", 1)
        .set("SlimFaas__Limits__ConnectTimeoutSeconds", 2)
        .set("SlimFaas__Limits__IdleUpstreamTimeoutSeconds", 3600)
        .start()?;
    gateway.get("/function/f/first")?;

    assert_eq!(gateway.get("/function/f/second")?.status, 503);
    assert_eq!(backend.requests().len(), 2);
    Ok(())
}

#[test]
fn retries_on_a_new_connection() -> Result<()> {
    const KEPT: usize = 3;

    // The first calls overlap, so that each leaves a connection. All of those turn out to be stale.
    let overlap = Barrier::new(KEPT);
    let backend = Backend::start(move |request| {
        if request.target() == "/first" {
            overlap.wait();
        } else if request.connection <= KEPT {
            return Reply::Close(Vec::new());
        }
        ok("")
    })?;
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__TrafficThreads", 1)
        .set("SlimFaas__Limits__IdleUpstreamTimeoutSeconds", 3600)
        .start()?;

    let mut clients = Vec::new();
    for _ in 0..KEPT {
        let mut client = Connection::open(gateway.address)?;
        client.send("GET /function/f/first HTTP/1.1\r\nHost: h\r\n\r\n")?;
        clients.push(client);
    }
    for client in &mut clients {
        client.answer()?;
    }

    assert_eq!(gateway.get("/function/f/second")?.status, 200);
    Ok(())
}
