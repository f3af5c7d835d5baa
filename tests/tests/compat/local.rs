//! The local mode, as the tour scripts and front ends of SlimFaas (.NET) use it: without a token.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::http1::{self, Connection};
use slimfaas_tests::wait::eventually;

use super::fixture::LIMIT;

/// `scaled` runs and has a trigger; `asleep` never had a queue, and does not count `scaled` as
/// internal.
const MANIFEST: &str = r#"
schemaVersion: 1
name: compat
cluster: { exposeLogs: true }
functions:
  asleep:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/ExcludeDeploymentsFromVisibilityPrivate: scaled }
  scaled:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/ReplicasMin: "1"
      SlimFaas/Scale: '{"ReplicaMax":3,"Triggers":[{"Query":"slimfaas_function_queue_ready_items","Threshold":9}]}'
processes:
  automatic: { command: [/bin/sh, -c, "echo front=$0=; exec sleep 1000", "{port}"], port: auto }
  fixed: { command: [/bin/sleep, "1000"], port: 5173 }
"#;

fn first_state(gateway: &Gateway, headers: &str) -> Result<Value> {
    let mut stream = Connection::open(gateway.address)?;
    stream.send(format!(
        "GET /status-functions-stream?activity=false HTTP/1.1\r\nHost: h\r\n{headers}\r\n"
    ))?;
    stream.head()?;
    let mut text = String::new();
    while !text.ends_with("}\n\n") {
        text.push_str(std::str::from_utf8(&stream.chunk()?.context("an event")?)?);
    }
    Ok(serde_json::from_str(
        text.split_once("data: ").context("data")?.1,
    )?)
}

#[test]
fn the_local_user_sees_every_queue_and_setting() -> Result<()> {
    let gateway = Gateway::local_manifest(MANIFEST, &[])?;
    let state = first_state(&gateway, "")?;
    assert_eq!(
        state["Queues"],
        json!([{"Name": "asleep", "Length": 0}, {"Name": "scaled", "Length": 0}])
    );
    let scaled = &state["Functions"][1];
    assert_eq!(
        (&scaled["ReplicasAtStart"], &scaled["Scale"]["ReplicaMax"]),
        (&json!(1), &json!(3))
    );
    assert_eq!(
        scaled["Scale"]["Triggers"][0]["Query"],
        "slimfaas_function_queue_ready_items"
    );
    assert!(
        scaled["Scale"]["Behavior"]["ScaleDown"]["StabilizationWindowSeconds"].is_u64(),
        "{scaled}"
    );
    for relayed in [
        "X-Forwarded-For: 127.0.0.1\r\n",
        "Origin: http://localhost:5173\r\n",
    ] {
        assert_eq!(
            first_state(&gateway, relayed)?["Access"],
            "None",
            "{relayed}"
        );
    }
    Ok(())
}

#[test]
fn dead_letters_are_listed_only_for_internal_callers_of_their_function() -> Result<()> {
    let gateway = Gateway::local_manifest(MANIFEST, &[])?;
    assert_eq!(gateway.get("/data/dead-letters")?.status, 404);
    let listed = gateway
        .get(format!(
            "/function/scaled/call?url=http://{}/data/dead-letters",
            gateway.address
        ))?
        .text();
    assert!(
        listed.contains(r#""Function":"scaled""#) && !listed.contains("asleep"),
        "{listed}"
    );
    Ok(())
}

#[test]
fn evaluates_queries_over_the_samples_of_triggers() -> Result<()> {
    let gateway = Gateway::local_manifest(MANIFEST, &[])?;
    let evaluate = |body: &Value| {
        http1::post(
            gateway.address,
            "/debug/promql/eval",
            body.to_string().as_bytes(),
        )
    };
    assert_eq!(
        evaluate(&json!({"Query": "1 + 1"}))?.text(),
        r#"{"value":2}"#
    );
    assert_eq!(
        evaluate(&json!({"query": "1 - 1.5"}))?.text(),
        r#"{"value":-0.5}"#
    );
    let gauge = "slimfaas_function_queue_ready_items";
    let own = format!("{gauge}{{function=\"${{app}}\"}}");
    for body in [
        json!({"query": gauge}),
        json!({"query": own, "deployment": "scaled"}),
    ] {
        eventually(&body.to_string(), LIMIT, || {
            Ok((evaluate(&body)?.text() == r#"{"value":0}"#).then_some(()))
        })?;
    }
    for (body, error) in [
        (json!({"Query": ""}), "the end of the query"),
        (json!([]), "JSON object"),
        (json!({"query": "1 / 0"}), "finite"),
        (json!({"query": "unused"}), "no series"),
        (json!({"query": gauge, "deployment": "asleep"}), "no series"),
        (
            json!({"query": "1", "deployment": "absent"}),
            "names no function",
        ),
        (json!({"query": "1", "source": "jobs"}), "needs deployment"),
        (
            json!({"query": "1", "deployment": "scaled", "source": "jobs"}),
            "no such source",
        ),
        (
            json!({"query": "x{a=~\"b{500}\"} + ".repeat(9) + "1"}),
            "regular expressions",
        ),
    ] {
        let answer = evaluate(&body)?;
        assert!(
            answer.status == 400 && answer.text().contains(error),
            "{body}: {}",
            answer.without_date()
        );
    }
    let too_large = "POST /debug/promql/eval HTTP/1.1\r\nHost: h\r\nContent-Length: 2049\r\n\r\n";
    assert_eq!(http1::request(gateway.address, too_large)?.status, 413);
    // Differs: SlimFaas (.NET) would scrape `unused` from now on.
    let store: Value = serde_json::from_slice(&gateway.get("/debug/store")?.body)?;
    assert_eq!(
        (&store["requestedMetricNames"], &store["seriesCount"]),
        (&json!([gauge]), &json!(1))
    );
    Ok(())
}

#[test]
fn pages_of_the_manifests_processes_may_call() -> Result<()> {
    let gateway = Gateway::local_manifest(MANIFEST, &[])?;
    let printed = |log: &str| {
        log.split_once("front=")?
            .1
            .split_once('=')?
            .0
            .parse::<u16>()
            .ok()
    };
    let automatic = eventually("the port", LIMIT, || Ok(printed(&gateway.log())))
        .with_context(|| gateway.log())?;
    for (host, port, status) in [
        ("localhost", automatic, 200),
        ("127.0.0.1", 5173, 200),
        ("localhost", 5174, 403),
        ("evil.example", 5173, 403),
    ] {
        let origin = format!("http://{host}:{port}");
        let headers = format!(
            "Host: h\r\nOrigin: {origin}\r\nSec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: empty\r\n"
        );
        let answer = http1::request(
            gateway.address,
            &format!("GET /status-functions HTTP/1.1\r\n{headers}\r\n"),
        )?;
        let allowed = (status == 200).then_some(origin.as_str());
        assert_eq!(
            (answer.status, answer.header("access-control-allow-origin")),
            (status, allowed),
            "{origin}"
        );
    }
    Ok(())
}
