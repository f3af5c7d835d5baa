//! Many replicas and many large events: a replica that hangs blocks no other, and memory stays
//! bounded.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use slimfaas_tests::report;
use slimfaas_tests::wait::eventually;

use super::super::backend::Backend;
use super::super::gateway::Gateway;
use super::{LIMIT, counted, gateway, publish, subscriber};

const REPLICAS: u64 = 50;
/// Number of events; it exceeds the 16 concurrent deliveries per replica, so that some have to
/// wait.
const EVENTS: u64 = 20;

/// Delivery policy whose timeout the test never reaches.
const HANGING: &str =
    r#"{"DefaultPublish":{"HttpTimeout":3600,"TimeoutRetries":[],"HttpStatusRetries":[]}}"#;

/// Starts a subscriber with [`REPLICAS`] processes, and waits until all are ready.
fn fifty() -> Result<Gateway> {
    let manifest = format!(
        "schemaVersion: 1\nname: test\nfunctions:\n  many:\n    command: [\"${{SLIMFAAS_EXE}}\", example-function]\n    \
         annotations:\n      SlimFaas/Function: \"true\"\n      SlimFaas/ReplicasMin: \"{REPLICAS}\"\n      \
         SlimFaas/SubscribeEvents: reload\n      SlimFaas/Configuration: '{HANGING}'\n    \
         health: {{ path: /health, timeoutSeconds: 60 }}\n"
    );
    let gateway = Gateway::local_manifest_on(
        &manifest,
        &[("SlimFaas__Limits__ConnectTimeoutSeconds", "60")],
        64,
    )?;
    eventually("every replica", Duration::from_secs(120), || {
        let status: Value = serde_json::from_slice(&gateway.get("/status-function/many")?.body)?;
        Ok((status["NumberReady"] == REPLICAS).then_some(()))
    })?;
    Ok(gateway)
}

fn wait_for_deliveries(gateway: &Gateway, count: u64) -> Result<()> {
    gateway.wait_for_metric(
        "slimfaas_event_deliveries_total",
        &[r#"outcome="delivered""#],
        count,
    )
}

/// Checks that all other replicas receive every event while the process `pid` is stopped.
fn publish_while_stopped(gateway: &Gateway, pid: Pid) -> Result<()> {
    eventually("the replica is stopped", LIMIT, || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero()))?;
        Ok(status.contains("\nState:\tT").then_some(()))
    })?;
    for _ in 0..EVENTS {
        ensure!(
            publish(
                gateway,
                "/publish-event/reload",
                "Prefer: respond-async\r\n",
                b"event"
            )?
            .status
                == 202
        );
    }
    wait_for_deliveries(gateway, EVENTS * (REPLICAS - 1))?;
    gateway.wait_for_metric("slimfaas_event_deliveries_in_progress", &[], EVENTS)
}

/// `cargo xtask bench events` measures the latency in this situation.
#[test]
fn one_of_fifty_hangs_and_the_others_do_not_notice() -> Result<()> {
    let gateway = fifty()?;
    let log = gateway.log();
    let line = log
        .lines()
        .find(|line| line.contains("started pod=many-7 "))
        .context("the replica's start")?;
    let pid: i32 = line
        .split_once(" pid=")
        .and_then(|(_, rest)| rest.split(' ').next())
        .context("a pid")?
        .parse()?;
    let pid = Pid::from_raw(pid).context("a pid")?;
    kill_process(pid, Signal::STOP)?;
    let published = publish_while_stopped(&gateway, pid);
    kill_process(pid, Signal::CONT)?;
    published?;
    // The resumed replica receives both the deliveries in flight and those that waited for a
    // permit.
    wait_for_deliveries(&gateway, EVENTS * REPLICAS)
}

#[test]
fn a_hundred_large_events_at_once_take_little_memory() -> Result<()> {
    const EVENTS: usize = 100;
    const BYTES: usize = 10 << 20;
    /// Maximum growth of memory in KiB. The bodies total 1000 MiB; each needs 64 KiB, plus a buffer
    /// per connection.
    const MEMORY_KIB_MAX: u64 = 128 * 1024;
    let count = Backend::raw(|mut stream, head| {
        let length = slimfaas_tests::http1::header(head, "content-length")
            .and_then(|length| length.parse().ok());
        let mut body = std::io::Read::take(&stream, length.unwrap_or(0));
        let read = std::io::copy(&mut body, &mut std::io::sink()).unwrap_or(0);
        let answer = format!(
            "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\nx-read: {read}\r\n\r\n"
        );
        let _gone = std::io::Write::write_all(&mut stream, answer.as_bytes());
    })?;
    // Takes connections and reads nothing from them.
    let hanging = Backend::raw(|_stream, _| std::thread::sleep(Duration::from_secs(100)))?;
    let gateway = gateway(count.address, &subscriber())
        .function(
            "hanging",
            format!("http://{}", hanging.address),
            &subscriber(),
        )
        .set("SlimFaas__Limits__SlotTimeoutSeconds", 3600)
        .set("SlimFaas__Limits__BodyRateGraceSeconds", 3600)
        .set("SlimFaas__Limits__ConnectTimeoutSeconds", 60)
        .start()?;
    let before = gateway.peak_memory()?;
    let body = vec![7; BYTES];
    let began = Instant::now();
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..EVENTS)
            .map(|_| {
                let (gateway, body) = (&gateway, &body);
                scope.spawn(move || {
                    publish(
                        gateway,
                        "/publish-event/reload",
                        "Prefer: respond-async\r\n",
                        body,
                    )
                })
            })
            .collect();
        all.into_iter().try_for_each(|publisher| {
            let answer = publisher.join().expect("no publisher panics")?;
            ensure!(answer.status == 202, "{}{}", answer.head, answer.text());
            Ok(())
        })
    })?;
    let taken = began.elapsed();
    let spooled = gateway.metric("slimfaas_event_body_file_bytes", &[])?;
    eventually(
        "every event at the one that reads",
        Duration::from_secs(120),
        || Ok((counted(&gateway, "delivered")? == EVENTS as u64).then_some(())),
    )?;
    let (delivered, peak) = (began.elapsed(), gateway.peak_memory()?);
    report::line(format_args!(
        "{EVENTS} events of {} MiB at once: taken in {taken:.1?} ({} MiB in files then), delivered in {delivered:.1?}; \
         peak memory {} MiB ({} before)",
        BYTES >> 20,
        spooled >> 20,
        peak / 1024,
        before / 1024
    ));
    ensure!(
        peak < before + MEMORY_KIB_MAX,
        "from {before} to {peak} KiB"
    );
    Ok(())
}
