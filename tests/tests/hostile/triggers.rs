//! Functions whose triggers and annotations attack the gateway, or use it to reach other servers.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, keep, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::hostile::triggers::{HostileTriggers, scaled_by};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;
use slimfaas_tests::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Starts the gateway with a store, and an administrator's token for `slimfaas why`.
fn start(gateway: Fixed<'_>, dir: &Scratch) -> Result<Gateway> {
    let token = dir.path().join("token");
    std::fs::write(&token, "0123456789abcdef".repeat(4))?;
    let gateway = gateway.set(
        "SlimFaas__Store__Directory",
        dir.path().join("store").display(),
    );
    gateway
        .set("SlimFaas__AdminTokenFile", token.display())
        .start_ready()
}

fn wait_for_why(gateway: &Gateway, dir: &Scratch, function: &str, expected: &str) -> Result<()> {
    let mut why = Command::new(tools::gateway_binary()?);
    why.args([
        "why",
        function,
        "--url",
        &format!("http://{}", gateway.address),
    ]);
    why.arg("--token-file").arg(dir.path().join("token"));
    let mut last = String::new();
    let shown = eventually(expected, TIMEOUT, || {
        let output = why.output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        last = Vec::from_iter(text.split_whitespace()).join(" ");
        Ok(last.contains(expected).then_some(()))
    });
    shown.with_context(|| format!("why {function}: {last}"))
}

#[test]
fn hostile_triggers_exhaust_only_their_own_budget() -> Result<()> {
    // With much memory the 10,000 series fit, and their evaluation is the attack.
    for (memory_mib, series_problem) in [(256_u64, "memory budget"), (4096, "evaluation budget")] {
        let (hostile, healthy) = (HostileTriggers::start()?, Backend::start(|_| ok("m 7\n"))?);
        let (url, dir) = (
            format!("http://{}", healthy.address),
            Scratch::new("triggers")?,
        );
        let gateway = Fixed::new().function(
            "healthy",
            &url,
            &scaled_by(&format!("{url}/metrics"), 1, 1, "m"),
        );
        let gateway = start(
            hostile
                .add_to(gateway)
                .set("SlimFaas__Limits__MemoryBytes", memory_mib << 20),
            &dir,
        )?;
        for (function, problem) in [
            ("triggers-series", series_problem),
            ("triggers-labels", "memory budget"),
            ("triggers-regex", "evaluation budget"),
        ] {
            gateway
                .wait_for_metric("slimfaas_scaler_trigger_over_budget", &[function], 1)
                .context(function)?;
            wait_for_why(&gateway, &dir, function, problem)?;
        }
        wait_for_why(&gateway, &dir, "triggers-interim", "100 Continue")?;
        let raft_before = gateway.thread_cpu_time("raft")?;
        // Behind the silent sources, each of these would take 20 s.
        healthy.wait_for_requests(healthy.requests().len() + 5)?;
        let (raft, triggers) = (
            gateway.thread_cpu_time("raft")? - raft_before,
            gateway.thread_cpu_time("triggers")?,
        );
        ensure!(
            raft < triggers,
            "Raft's thread used {raft:?} of CPU time, that of the triggers {triggers:?}"
        );
        gateway.wait_for_metric("slimfaas_scaler_trigger_value", &["\"healthy\""], 7)?;
        assert_eq!(
            gateway.get("/async-function/healthy/x")?.status,
            202,
            "{}",
            gateway.log()
        );
        let peak_mib = gateway.peak_memory()? >> 10;
        ensure!(
            peak_mib < 128,
            "{peak_mib} MiB with a limit of {memory_mib} MiB"
        );
    }
    Ok(())
}

#[test]
fn sources_cannot_steer_the_gateway() -> Result<()> {
    let victim = Backend::start(|_| ok("m 1\n"))?;
    let redirect = format!(
        "HTTP/1.1 307 Moved\r\nlocation: http://{}/\r\ncontent-length: 0\r\n\r\n",
        victim.address
    );
    let source = Backend::start(move |_| keep(&redirect))?;
    let (victim_host, source_host) = (victim.address.to_string(), source.address.to_string());
    let cases = [
        ("metadata", "169.254.169.254", "Trusted", "link-local"),
        ("mapped", "[::ffff:a9fe:a9fe]", "Trusted", "link-local"),
        ("resolved", "2852039166", "Trusted", "link-local"),
        ("redirect", source_host.as_str(), "Trusted", "status 307"),
        (
            "untrusted",
            victim_host.as_str(),
            "Untrusted",
            "only trusted functions",
        ),
    ];
    let gateway = cases
        .iter()
        .fold(Fixed::new(), |gateway, (name, host, trust, _)| {
            let mut annotations = scaled_by(&format!("http://{host}/metrics"), 1, 1, "m");
            annotations["SlimFaas/DefaultTrust"] = Value::from(*trust);
            gateway.function(name, "http://127.0.0.1:1", &annotations)
        });
    let dir = Scratch::new("sources")?;
    let gateway = start(gateway, &dir)?;
    cases
        .iter()
        .try_for_each(|(name, _, _, problem)| wait_for_why(&gateway, &dir, name, problem))?;
    assert_eq!(victim.accepted(), 0);
    // A gateway treats such a request as external.
    let request = source.wait_for_requests(1)?.remove(0);
    assert_eq!(
        (request.header("origin"), request.header("authorization")),
        (Some("null"), None)
    );
    Ok(())
}

#[test]
fn oversized_annotations_fail_closed_and_keep_the_function() -> Result<()> {
    let backend = Backend::start(|_| ok("x"))?;
    let (url, long) = (format!("http://{}", backend.address), "a".repeat(40_000));
    let gateway = Fixed::new()
        .function(
            "paths",
            &url,
            &json!({"SlimFaas/PathsStartWithVisibility": format!("Private:/{long}")}),
        )
        .function("events", &url, &json!({"SlimFaas/SubscribeEvents": long}))
        .start_ready()?;
    assert_eq!(
        (
            gateway.get("/function/paths/x")?.status,
            gateway.get("/function/events/x")?.status
        ),
        (404, 200)
    );
    Ok(())
}
