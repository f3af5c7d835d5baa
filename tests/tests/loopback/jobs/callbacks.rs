//! The callbacks of runs: their content, their durability, and the receivers that they must not reach.

use slimfaas_tests::backend::{Backend, ok};

use super::*;

fn submit(gateway: &Gateway, path: &str, url: &str, body: &Value) -> Result<Answer> {
    let length = body.to_string().len();
    let headers = format!("Host: jobs\r\nX-Callback-Url: {url}\r\nContent-Length: {length}\r\n");
    client::request(
        gateway.address,
        &format!("POST {path} HTTP/1.1\r\n{headers}\r\n{body}"),
    )
}

/// Starts a run of `report` that executes a shell `command`, and returns its id.
fn run_calling(gateway: &Gateway, url: &str, command: &str) -> Result<String> {
    let answer = submit(gateway, "/job/report", url, &json!({"Args": [command]}))?;
    assert_eq!(answer.status, 202, "{}", answer.text());
    assert_eq!(answer.header("slimfaas-ignored-headers"), None);

    let created: Value = serde_json::from_slice(&answer.body)?;
    Ok(created["Id"].as_str().context("an Id")?.to_owned())
}

fn report_job(urls: &str) -> String {
    job(
        "report",
        "eval \"$0\"",
        &format!(", SlimFaas/CallbackUrls: \"{urls}\" }}"),
    )
}

#[test]
fn each_end_of_a_run_causes_one_callback() -> Result<()> {
    let receiver = Backend::start(|_| ok(""))?;
    let url = format!("http://{}/done", receiver.address);
    let gateway = gateway(&report_job(&url))?;
    let gate = ScriptGate::new()?;

    let succeeded = run_calling(&gateway, &url, "true")?;
    let failed = run_calling(&gateway, &url, "false")?;
    let started = run_calling(&gateway, &url, &gate.wait())?;
    let queued = run_calling(&gateway, &url, "true")?;
    wait_status(&gateway, "report", &started, "Running")?;
    for id in [&succeeded, &queued, &started] {
        send(&gateway, "DELETE", &format!("/job/report/{id}"), "")?;
    }

    let callbacks = receiver.wait_for_requests(4)?;
    for (id, state) in [
        (succeeded, "Succeeded"),
        (failed, "Failed"),
        (started, "Cancelled"),
        (queued, "Cancelled"),
    ] {
        let callback = callbacks
            .iter()
            .find(|callback| callback.header("x-call-id") == Some(&id))
            .context(state)?;
        assert_eq!(callback.line(), "POST /done HTTP/1.1");
        assert_eq!(callback.header("slimfaas-call-state"), Some(state));
        assert_eq!(callback.header("x-function-name"), Some("report"));
    }
    Ok(())
}

#[test]
fn a_callback_survives_a_crash_of_the_gateway() -> Result<()> {
    let (receiver, is_up) = Backend::blocked()?;
    let url = format!("http://{}/done", receiver.address);
    let dir = Scratch::new("store")?;
    let store = dir.path().display().to_string();
    let mut gateway = gateway_with(
        "",
        &report_job(&url),
        &[("SlimFaas__Store__Directory", &store)],
    )?;
    let gate = ScriptGate::new()?;

    let ended = run_calling(&gateway, &url, "true")?;
    let unfinished = run_calling(&gateway, &url, &gate.wait())?;
    receiver.wait_for_requests(1)?;
    gateway.restart()?;
    gate.open();
    is_up.open();

    let callbacks = receiver.wait_for_requests(3)?;
    for id in [ended, unfinished] {
        assert!(
            callbacks[1..]
                .iter()
                .any(|callback| callback.header("x-call-id") == Some(&id))
        );
    }
    Ok(())
}

#[test]
fn a_run_calls_only_the_receivers_that_a_call_could() -> Result<()> {
    let function = |visibility| {
        json!({
            "command": ["${SLIMFAAS_EXE}", "example-function"],
            "annotations": {"SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": visibility},
        })
    };
    let functions = format!(
        "functions:\n  open: {}\n  closed: {}\n",
        function("Public"),
        function("Private")
    );
    let jobs = report_job("/function/open,/function/closed,http://169.254.169.254")
        + &job("plain", "true", " }");
    let gateway = gateway_with(&functions, &jobs, &[])?;

    for (path, url, reason) in [
        ("/job/report", "http://a.test/", "SlimFaas/CallbackUrls"),
        ("/job/report", "/function/closed", "no such function"),
        ("/job/report", "http://169.254.169.254/", "CallbackNetworks"),
        ("/job/plain", "/function/open", "SlimFaas/CallbackUrls"),
        (
            "/job-schedules/report",
            "/function/open",
            "not to a schedule",
        ),
    ] {
        let answer = submit(&gateway, path, url, &json!({}))?;
        assert_eq!(answer.status, 400, "{path} {url}");
        assert!(answer.text().contains(reason), "{}", answer.text());
    }
    assert!(rows(&gateway, "report")?.is_empty());

    run_calling(&gateway, "/function/open/echo", "true")?;
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[r#"function="open""#], 1)
}
