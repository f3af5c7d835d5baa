//! Explanations of a function's state, from the history API and from `slimfaas why`.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use slimfaas_tests::process::{Scratch, run};
use slimfaas_tests::tools;
use slimfaas_tests::wait::eventually;

use super::client;
use super::gateway::Gateway;

const TOKEN: &str = "a-token-of-the-tests-that-everybody-may-know";

const LIMIT: Duration = Duration::from_secs(60);

const FUNCTIONS: &str = r#"  fun:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/TimeoutSecondBeforeSetReplicasMin: "3" }
  broken:
    command: ["false"]
    annotations: { SlimFaas/Function: "true" }
"#;

/// A gateway that keeps its files in `dir`.
pub(super) fn gateway(dir: &Scratch, functions: &str) -> Result<Gateway> {
    let store = dir.path().join("store").display().to_string();
    let token = dir.path().join("token").display().to_string();
    std::fs::write(&token, TOKEN)?;

    Gateway::local_with(
        functions,
        &[
            ("SlimFaas__Store__Directory", &store),
            ("SlimFaas__AdminTokenFile", &token),
        ],
    )
}

pub(super) fn history(gateway: &Gateway, function: &str) -> Result<Value> {
    let head = format!(
        "GET /status-function/{function}/history HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
    );
    let answer = client::request(gateway.address, &head)?;
    assert_eq!(answer.status, 200, "{}", answer.text());
    Ok(serde_json::from_slice(&answer.body)?)
}

pub(super) fn texts(history: &Value) -> Vec<&str> {
    history["Entries"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|entry| entry["Text"].as_str())
        .collect()
}

#[test]
fn history_says_why() -> Result<()> {
    let dir = Scratch::new("why")?;
    let mut gateway = gateway(&dir, FUNCTIONS)?;
    assert_eq!(
        gateway.get("/status-function/fun/history")?.status,
        404,
        "only for callers inside and administrators"
    );
    assert_eq!(history(&gateway, "fun")?["State"], "Asleep");

    // On a busy machine, the start may not be recorded yet, or the function may be idle again.
    let awake = eventually("the history of a recently called function", LIMIT, || {
        assert_eq!(gateway.get("/function/fun/hello/there")?.status, 200);
        let history = history(&gateway, "fun")?;
        let was_called = history["Reason"]
            .as_str()
            .is_some_and(|reason| reason.starts_with("Last request"));
        let is_recorded =
            texts(&history).contains(&"Scaled from 0 to 1") && history["ColdStart"].is_object();
        Ok((was_called && is_recorded).then_some(history))
    })?;
    assert_eq!(awake["State"], "Awake");
    assert_eq!(
        awake["Reason"],
        "Last request a few seconds ago: GET /hello/there. Sleeps in a few seconds unless called."
    );
    let parts = awake["ColdStart"]["Parts"]
        .as_array()
        .context("a cold start")?;
    let sum: f64 = parts
        .iter()
        .filter_map(|part| part["Milliseconds"].as_f64())
        .sum();
    let total = awake["ColdStart"]["Milliseconds"]
        .as_f64()
        .context("a total")?;
    assert!(total > 0.0 && (sum - total).abs() < 0.01, "{awake}");

    // The scaler records the end of the replica a moment after the table shows it.
    let asleep = eventually("asleep", LIMIT, || {
        let history = history(&gateway, "fun")?;
        let is_recorded = history["Entries"][0]["Text"] == "Scaled from 1 to 0";
        Ok((history["State"] == "Asleep" && is_recorded).then_some(history))
    })?;
    let because = "Just fell asleep. Wakes on the next request.";
    assert_eq!(asleep["Reason"], because);
    assert_eq!(asleep["Until"], Value::Null);

    gateway.terminate()?;
    let next = self::gateway(&dir, FUNCTIONS)?;
    let kept = history(&next, "fun")?;
    assert_eq!(texts(&kept), texts(&asleep), "{}", next.log());
    Ok(())
}

#[test]
fn broken_function_says_what_to_check() -> Result<()> {
    let dir = Scratch::new("why-broken")?;
    let gateway = gateway(&dir, FUNCTIONS)?;
    assert_eq!(
        client::request(
            gateway.address,
            "POST /wake-function/broken HTTP/1.1\r\nHost: h\r\n\r\n"
        )?
        .status,
        204
    );
    let broken = eventually("attention", LIMIT, || {
        let history = history(&gateway, "broken")?;
        Ok((history["State"] == "Attention").then_some(history))
    })?;
    let reason =
        "Cannot start for 10 s: its process ended with exit code 1; see `slimfaas logs broken`.";
    // The duration in the reason keeps growing.
    let (before, after) = reason.split_once("10 s").context("a duration")?;
    assert!(
        broken["Reason"]
            .as_str()
            .is_some_and(|text| text.starts_with(before) && text.ends_with(after)),
        "{broken}"
    );

    let mut why = Command::new(tools::gateway_binary()?);
    why.args([
        "why",
        "broken",
        "--url",
        &format!("http://{}", gateway.address),
    ]);
    why.arg("--token-file").arg(dir.path().join("token"));
    let (succeeded, text) = run("why", &mut why, LIMIT, dir.path())?;
    assert!(
        succeeded && text.starts_with(&format!("▲ broken attention\n  {before}")),
        "{text}"
    );
    assert!(text.replace("\n  ", " ").contains(after), "{text}");
    assert!(
        text.lines().all(|line| line.chars().count() <= 80),
        "{text}"
    );
    Ok(())
}

#[test]
fn names_denied_callers_and_ignores_forged_agent_reports() -> Result<()> {
    let functions = r#"  secret:
    command: ["false"]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/DefaultVisibility: Private
      SlimFaas/SubscribeEvents: "Private:e"
  shady:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/DefaultTrust: Untrusted }
"#;
    let dir = Scratch::new("why-denied")?;
    let gateway = gateway(&dir, functions)?;
    let body = r#"{"denials":[{"namespace":"default","function":"secret","caller":"a/b","reason":"","count":1}]}"#;
    for path in [
        "/function/secret",
        "/async-function/secret",
        "/publish-event/e/x",
        "/agent/report",
    ] {
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        assert_eq!(
            client::request(gateway.address, &request)?.status,
            404,
            "{path}"
        );
    }
    let call = format!(
        "/function/shady/call?url=http://{}/function/secret",
        gateway.address
    );
    gateway.get(&call)?;
    let history = history(&gateway, "secret")?;
    let denied = history["Denied"].as_array().context("no denied callers")?;
    let denied: Vec<_> = denied
        .iter()
        .map(|one| (one["Caller"].as_str(), one["Count"].as_u64()))
        .collect();
    assert_eq!(
        denied,
        [
            (Some("default/shady"), Some(1)),
            (Some("127.0.0.1"), Some(3))
        ],
        "{history}"
    );

    let mut why = Command::new(tools::gateway_binary()?);
    why.args([
        "why",
        "secret",
        "--url",
        &format!("http://{}", gateway.address),
    ]);
    why.arg("--token-file").arg(dir.path().join("token"));
    let (succeeded, text) = run("why", &mut why, LIMIT, dir.path())?;
    assert!(
        succeeded && text.contains("default/shady: rejected by the gateway: untrusted"),
        "{text}"
    );
    Ok(())
}

#[test]
fn a_server_on_another_port_is_told_the_right_one() -> Result<()> {
    const DEAF: &str = r#"  deaf:
    command: [sleep, "600"]
    health: { startupTimeoutSeconds: 1 }
    annotations: { SlimFaas/Function: "true", SlimFaas/ReplicasMin: "1" }
"#;
    let dir = Scratch::new("why-deaf")?;
    let gateway = gateway(&dir, DEAF)?;

    eventually("the reason names the port", LIMIT, || {
        let reason = history(&gateway, "deaf")?["Reason"].to_string();
        Ok(reason
            .contains("nothing has listened on port")
            .then_some(()))
    })
}

#[test]
fn why_names_a_missing_dependency_before_any_call() -> Result<()> {
    const LONELY: &str = r#"  lonely:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/DependsOn: absent }
"#;
    let dir = Scratch::new("why")?;
    let gateway = gateway(&dir, LONELY)?;

    let mut why = Command::new(tools::gateway_binary()?);
    why.args(["why", "lonely", "--url"])
        .arg(format!("http://{}", gateway.address))
        .arg("--token-file")
        .arg(dir.path().join("token"));
    let (succeeded, text) = run("why", &mut why, LIMIT, dir.path())?;

    assert!(
        succeeded && text.contains("Check DependsOn: no workload absent"),
        "{text}"
    );
    Ok(())
}

#[test]
fn a_function_with_a_missing_dependency_is_promised_no_wake() -> Result<()> {
    const DEPENDENTS: &str = r#"  lonely:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/DependsOn: "fun, absent" }
  sound:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: { SlimFaas/Function: "true", SlimFaas/DependsOn: fun }
"#;
    let dir = Scratch::new("why")?;
    let gateway = gateway(&dir, &format!("{FUNCTIONS}{DEPENDENTS}"))?;

    let lonely = eventually("the function needs attention", LIMIT, || {
        let history = history(&gateway, "lonely")?;
        Ok((history["State"] == "Attention").then_some(history))
    })?;

    assert_eq!(
        lonely["Reason"],
        "Cannot start: it depends on absent, which does not exist. Check SlimFaas/DependsOn."
    );
    assert_eq!(history(&gateway, "sound")?["State"], "Asleep");
    Ok(())
}
