//! Slow starts, and requests to running or frozen functions whose dependencies sleep.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::client::{self, Connection};
use super::gateway::Gateway;
use super::why::{gateway, history, texts};

const LIMIT: Duration = Duration::from_secs(60);

/// Returns the manifest of a function with an inactivity timeout of one second.
fn function(name: &str, start_millis: u32, annotations: &str) -> String {
    format!(
        r#"  {name}:
    command: ["${{SLIMFAAS_EXE}}", example-function]
    environment: {{ START_DELAY_MS: "{start_millis}" }}
    annotations: {{ {annotations} SlimFaas/Function: "true", SlimFaas/TimeoutSecondBeforeSetReplicasMin: "1" }}
"#
    )
}

fn wait_until_stopped(gateway: &Gateway, name: &str) -> Result<()> {
    eventually(&format!("{name} is stopped"), LIMIT, || {
        Ok((texts(&history(gateway, name)?).first() == Some(&"Scaled from 1 to 0")).then_some(()))
    })
}

/// Wakes a function until `dependency` starts: on a busy machine, a wake may time out before the
/// scaler runs.
fn wake(gateway: &Gateway, name: &str, dependency: &str) -> Result<()> {
    eventually(&format!("{dependency} starts"), LIMIT, || {
        ensure!(
            gateway.get(format!("/wake-function/{name}"))?.status == 204,
            "{name} was not woken"
        );
        Ok(texts(&history(gateway, dependency)?)
            .contains(&"Scaled from 0 to 1")
            .then_some(()))
    })
}

#[test]
fn starts_that_outlast_the_inactivity_timeout_finish() -> Result<()> {
    let dir = Scratch::new("slow-starts")?;
    let gateway = gateway(
        &dir,
        &(function("sql", 3000, "") + &function("shop", 3000, "SlimFaas/DependsOn: sql,")),
    )?;
    wake(&gateway, "shop", "sql")?;
    for name in ["shop", "sql"] {
        wait_until_stopped(&gateway, name).with_context(|| gateway.log())?;
        let history = history(&gateway, name)?;
        ensure!(texts(&history).contains(&"Replica ready"), "{history}");
    }
    Ok(())
}

#[test]
fn frozen_and_running_functions_wait_for_a_sleeping_dependency() -> Result<()> {
    let dir = Scratch::new("thaw")?;
    let shop = r#"SlimFaas/DependsOn: api, SlimFaas/FreezeSeconds: "3600", SlimFaas/SubscribeEvents: sold,"#;
    let api = r#"SlimFaas/DependsOn: sql, SlimFaas/MinIdleReplicas: "1","#;
    let gateway = gateway(
        &dir,
        &[
            function("sql", 500, ""),
            function("api", 0, api),
            function("shop", 0, shop),
        ]
        .concat(),
    )?;
    gateway.wait_until_ready()?;
    ensure!(
        gateway.get("/function/shop/hello/you")?.status == 200,
        "{}",
        gateway.log()
    );
    for route in [
        "function/api",
        "function/shop",
        "async-function/shop",
        "publish-event/sold",
    ] {
        check_held(&gateway, route).with_context(|| format!("{route}\n{}", gateway.log()))?;
    }
    Ok(())
}

/// Sends a request while `sql` sleeps, and checks that `sql` is ready when the function handles the
/// request.
fn check_held(gateway: &Gateway, route: &str) -> Result<()> {
    wait_until_stopped(gateway, "sql")?;
    eventually("shop is frozen", LIMIT, || {
        Ok(history(gateway, "shop")?["Reason"]
            .as_str()
            .is_some_and(|text| text.starts_with("Frozen"))
            .then_some(()))
    })?;
    let witness = TcpListener::bind("127.0.0.1:0")?;
    witness.set_nonblocking(true)?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send(format!(
        "POST /{route}/call?url=http://{}/ HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n",
        witness.local_addr()?
    ))?;
    let (mut call, _) = eventually("the function handles the request", LIMIT, || {
        Ok(witness.accept().ok())
    })?;
    let status = client::get(gateway.address, "/status-function/sql")?.text();
    ensure!(status.contains(r#""NumberReady":1"#), "{status}");
    // A response must follow its request, and unread bytes would reset the connection.
    call.set_read_timeout(Some(LIMIT))?;
    for line in BufReader::new(&call).lines() {
        if line?.is_empty() {
            break;
        }
    }
    call.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")?;
    let answer = connection.answer()?;
    ensure!(answer.status < 300, "{}", answer.without_date());
    Ok(())
}
