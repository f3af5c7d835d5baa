//! Startup errors and graceful shutdown.

use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::process::{Scratch, Server, Signal, run};
use slimfaas_tests::tools;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, ok};
use super::client::{Connection, status_of};
use super::gateway::{Fixed, start_example};

const LIMIT: Duration = Duration::from_secs(60);

/// Runs the binary to completion, and returns its exit code and output.
fn outcome(
    arguments: &[&str],
    environment: &[(&str, &str)],
    manifest: Option<&str>,
) -> Result<(i32, String)> {
    let scratch = Scratch::new("ending")?;
    if let Some(manifest) = manifest {
        std::fs::write(scratch.path().join("slimfaas.local.yaml"), manifest)?;
    }
    let code = scratch.path().join("code");
    let mut command = Command::new("sh");
    command
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .envs(environment.iter().copied())
        .current_dir(scratch.path());
    command
        .args(["-c", r#""$@"; echo $? >code"#, "sh"])
        .arg(tools::gateway_binary()?)
        .args(arguments);
    let (_, text) = run("gateway", &mut command, LIMIT, scratch.path())?;
    Ok((std::fs::read_to_string(code)?.trim().parse()?, text))
}

#[test]
fn reports_all_configuration_errors_at_once() -> Result<()> {
    let environment = [
        ("SLIMFAAS_PORTS", "1,x"),
        ("SlimFaas__Limits__HeaderBytes", "1"),
        ("SlimFaas__TrafficThreads", "none"),
        ("MOCK_KUBERNETES_FUNCTIONS", r#"{"Functions":[]}"#),
    ];
    let (code, text) = outcome(&["gateway"], &environment, None)?;
    assert_eq!(code, 64, "{text}");
    for name in [
        "SLIMFAAS_PORTS",
        "SlimFaas__Limits__HeaderBytes",
        "SlimFaas__TrafficThreads",
    ] {
        assert!(text.contains(name), "{name} is not in {text}");
    }
    let (code, text) = outcome(&["gateway"], &[("MOCK_KUBERNETES_FUNCTIONS", "{")], None)?;
    assert_eq!(code, 64, "{text}");
    assert!(text.contains("MOCK_KUBERNETES_FUNCTIONS"), "{text}");
    Ok(())
}

/// Without a handler, the signal kills this process, but is lost on the first one of a container.
#[test]
fn handles_sigterm_while_it_waits_for_the_api_server() -> Result<()> {
    let silent_api = TcpListener::bind("127.0.0.1:0")?;
    silent_api.set_nonblocking(true)?;
    let address = silent_api.local_addr()?;

    let scratch = Scratch::new("early-signal")?;
    let kubeconfig = scratch.path().join("kubeconfig");
    let config = json!({
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": format!("http://{address}")}}],
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
    });
    std::fs::write(&kubeconfig, config.to_string())?;

    let mut command = Command::new(tools::gateway_binary()?);
    command
        .arg("gateway")
        .env_clear()
        .env("SlimFaas__Store__Directory", "none")
        .env("KUBECONFIG", kubeconfig)
        .env("SlimFaas__Orchestrator", "Kubernetes")
        .env("SlimFaas__Namespace", "demo");
    let mut gateway = Server::start("gateway", &mut command, address, scratch.path())?;

    // `Server::start` has made one of the connections.
    let mut connections = Vec::new();
    eventually("the gateway calls the API server", LIMIT, || {
        gateway.check_alive()?;
        connections.extend(silent_api.accept());
        Ok((connections.len() > 1).then_some(()))
    })?;

    let status = gateway.terminate(LIMIT)?;
    assert!(status.success(), "{status}: {}", gateway.output());
    Ok(())
}

#[test]
fn rejects_an_invalid_manifest_before_startup() -> Result<()> {
    let manifest = "schemaVersion: 1\nfunctions:\n  one: { command: [], annotations: { SlimFaas/Function: \"true\" } }\n  \
        two: { comand: [x] }\n";
    for command in ["up", "validate"] {
        let (code, text) = outcome(&["local", command], &[], Some(manifest))?;
        assert_eq!(code, 2, "{text}");
        assert!(
            text.contains("functions.one") && text.contains("functions.two"),
            "{text}"
        );
    }
    let (code, text) = outcome(&["local", "up"], &[], None)?;
    assert_eq!(code, 2, "{text}");
    assert!(text.contains("slimfaas.local.yaml"), "{text}");
    Ok(())
}

#[test]
fn a_port_in_use_is_an_error() -> Result<()> {
    let other = TcpListener::bind("127.0.0.1:0")?;
    let port = other.local_addr()?.port().to_string();
    let environment = [
        ("SLIMFAAS_PORTS", port.as_str()),
        ("SlimFaas__Store__Directory", "none"),
        ("SlimFaas__Listen__Address", "127.0.0.1"),
        ("MOCK_KUBERNETES_FUNCTIONS", r#"{"Functions":[]}"#),
    ];
    let (code, text) = outcome(&["gateway"], &environment, None)?;
    assert_eq!(code, 1, "{text}");
    assert!(
        text.contains(&format!("cannot listen on 127.0.0.1:{port}")),
        "{text}"
    );
    Ok(())
}

#[test]
fn options_without_effect_are_warned_of() -> Result<()> {
    let backend = Backend::start(|_| ok("x"))?;
    let gateway = Fixed::at(backend.address)
        .set("SLIMFAAS_PORT", 1)
        .set("SLIMDATA_CONFIGURATION", "{}")
        .start()?;
    let log = gateway.log();
    let warned = |name: &str| {
        log.lines()
            .any(|line| line.contains(" WARN ") && line.contains(name))
    };
    assert!(
        warned("SLIMFAAS_PORT") && warned("SLIMDATA_CONFIGURATION"),
        "{log}"
    );
    Ok(())
}

#[test]
fn unused_connections_do_not_keep_the_process_alive() -> Result<()> {
    let backend = Backend::start(|_| ok("x"))?;
    // Neither timeout can be what closes the connections.
    let mut gateway = Fixed::at(backend.address)
        .set("SlimFaas__DrainTimeoutSeconds", 3600)
        .set("SlimFaas__Limits__HeadersTimeoutSeconds", 3600)
        .start()?;
    let mut used = Connection::open(gateway.address)?;
    used.send("GET /function/f/x HTTP/1.1\r\nHost: h\r\n\r\n")?;
    assert_eq!(used.answer()?.status, 200);
    let mut fresh = Connection::open(gateway.address)?;
    // The third connection is the one that reads the metric.
    gateway.wait_for_metric("slimfaas_client_connections", &[], 3)?;

    assert_eq!(gateway.terminate()?.code(), Some(0), "{}", gateway.log());

    for connection in [&mut used, &mut fresh] {
        assert_eq!(connection.rest()?, b"");
    }
    Ok(())
}

#[test]
fn aborts_requests_after_the_drain_timeout() -> Result<()> {
    let (function, _scratch) = start_example("f")?;
    let mut gateway = Fixed::at(function.address)
        .set("SlimFaas__DrainTimeoutSeconds", 1)
        .start()?;
    let mut connection = Connection::open(gateway.address)?;
    connection
        .send("GET /function/f/stream?chunks=1000&delay_ms=100 HTTP/1.1\r\nHost: h\r\n\r\n")?;
    assert_eq!(status_of(&connection.head()?)?, 200);
    let begin = Instant::now();
    gateway.terminate()?;
    let took = begin.elapsed();
    // The upper bound is the default timeout, which would apply if the option were ignored.
    assert!(
        (Duration::from_secs(1)..Duration::from_secs(30)).contains(&took),
        "{took:?}"
    );
    assert!(
        !connection.rest()?.ends_with(b"0\r\n\r\n"),
        "the response ends as if it were whole"
    );
    gateway.wait_for_log("drain timeout exceeded")?;
    Ok(())
}

#[test]
fn a_draining_gateway_answers_with_connection_close() -> Result<()> {
    let (function, latch) = Backend::blocked()?;
    let mut gateway = Fixed::at(function.address).start()?;
    let address = gateway.address;
    let mut connection = Connection::open(address)?;
    connection.send("GET /function/f/ HTTP/1.1\r\nHost: h\r\n\r\n")?;
    function.wait_for_requests(1)?;
    gateway.signal(Signal::TERM)?;
    gateway.wait_until_draining()?;
    latch.open();
    assert_eq!(gateway.wait()?.code(), Some(0), "{}", gateway.log());
    let answer = connection.answer()?;
    assert_eq!((answer.status, answer.text().as_str()), (200, "done"));
    assert_eq!(answer.header("connection"), Some("close"));
    Ok(())
}

#[test]
fn fails_readiness_but_serves_during_the_drain_delay() -> Result<()> {
    let (function, _scratch) = start_example("f")?;
    let gateway = Fixed::at(function.address)
        .set("SlimFaas__DrainDelaySeconds", 3600)
        .start_ready()?;
    let address = gateway.address;
    let mut kept = Connection::open(address)?;
    kept.send("GET /function/f/hello/x HTTP/1.1\r\nHost: h\r\n\r\n")?;
    assert_eq!(kept.answer()?.header("connection"), None);
    gateway.signal(Signal::TERM)?;
    eventually("not ready any more", LIMIT, || {
        Ok((super::client::get(address, "/ready")?.status == 503).then_some(()))
    })?;
    // New and old connections are served, with `Connection: close`.
    let answer = super::client::get(address, "/function/f/hello/x")?;
    assert_eq!(
        (answer.status, answer.header("connection")),
        (200, Some("close"))
    );
    kept.send("GET /function/f/hello/x HTTP/1.1\r\nHost: h\r\n\r\n")?;
    let answer = kept.answer()?;
    assert_eq!(
        (answer.status, answer.header("connection")),
        (200, Some("close"))
    );
    // The process exits once the delay is over.
    let mut gateway = Fixed::at(function.address)
        .set("SlimFaas__DrainDelaySeconds", 1)
        .start_ready()?;
    assert_eq!(gateway.terminate()?.code(), Some(0), "{}", gateway.log());
    Ok(())
}

#[test]
fn a_worker_that_panics_ends_the_process_once_running_requests_are_done() -> Result<()> {
    let (function, latch) = Backend::blocked()?;
    let binary = env!("CARGO_BIN_EXE_failing-gateway");
    let mut gateway = Fixed::at(function.address)
        .binary(binary)
        .set("SlimFaas__DrainDelaySeconds", 5)
        .start_ready()?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send("GET /function/f/ HTTP/1.1\r\nHost: h\r\n\r\n")?;
    function.wait_for_requests(1)?;
    gateway.signal(Signal::USR1)?;
    eventually("not ready any more", LIMIT, || {
        Ok((gateway.get("/ready")?.status == 503).then_some(()))
    })?;
    latch.open();
    let answer = connection.answer()?;
    assert_eq!((answer.status, answer.text().as_str()), (200, "done"));
    assert_eq!(gateway.wait()?.code(), Some(1), "{}", gateway.log());
    let log = gateway.log();
    let named = log.lines().any(|line| {
        line.contains(" ERROR ") && line.contains("cluster") && line.contains("panicked")
    });
    assert!(named, "{log}");
    Ok(())
}
