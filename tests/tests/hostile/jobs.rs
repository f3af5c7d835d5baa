//! Code injection into jobs by external callers, and cross-origin requests from web pages.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

/// Timeout for a run to start and finish on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

const TOKEN: &str = "hostile-jobs-hostile-jobs-hostile-jobs";
const PAGE: &str = "Origin: https://evil.example\r\n";

/// Environment variable that makes bash replace its builtin `echo`.
const FOREIGN_CODE: &str = "BASH_FUNC_echo%%";

/// The jobs under attack. `report` is a shell script. `browser` stands for a pod that renders web
/// pages: it sends the given request from inside the cluster and prints the response. `closed` is
/// private.
const MANIFEST: &str = r#"
schemaVersion: 1
name: hostile
cluster: { allowedOrigins: ["http://frontend.example:5173"] }
functions:
  private:
    command: ["${SLIMFAAS_EXE}", example-function]
    environment: { FUNCTION_NAME: private }
    annotations: { SlimFaas/Function: "true", SlimFaas/DefaultVisibility: Private }
jobs:
  report:
    command: [/bin/bash, -c, "echo month $$MONTH of $$0"]
    environment: { MONTH: june }
    annotations:
      SlimFaas/Job: "true"
      SlimFaas/DefaultVisibility: Public
      SlimFaas/JobEnvironmentsWhitelist: MONTH
  slow:
    command: [/bin/sleep, "1000"]
    annotations: { SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public }
  shell:
    command: [/bin/bash, -c]
    annotations: { SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public }
  browser:
    command: [/bin/bash, -c, "exec 3<>/dev/tcp/127.0.0.1/$$0; printf %s \"$$1\" >&3; cat <&3"]
    annotations: { SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public, SlimFaas/NumberParallelJob: "9" }
  closed:
    command: [/bin/true]
    annotations: { SlimFaas/Job: "true" }
"#;

fn start(environment: &[(&str, &str)]) -> Result<Gateway> {
    Gateway::local_manifest(MANIFEST, environment)
}

/// Sends one request with the host `localhost`, which no page can forge. Each of `headers` ends
/// with a line break.
fn send(gateway: &Gateway, method: &str, path: &str, headers: &str, body: &str) -> Result<Answer> {
    send_to(gateway, "localhost", method, path, headers, body)
}

fn send_to(
    gateway: &Gateway,
    host: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> Result<Answer> {
    let mut connection = Connection::open(gateway.address)?;
    connection.send(request(host, method, path, headers, body))?;
    connection.answer()
}

fn request(host: &str, method: &str, path: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{method} {path} HTTP/1.1\r\nHost: {host}\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}

fn variable(name: &str, value: &str) -> Value {
    json!({ "Environments": [{ "Name": name, "Value": value }] })
}

fn assert_refused(answer: &Answer, status: u16, parts: &[&str]) {
    let text = answer.text();
    assert_eq!(answer.status, status, "{}{text}", answer.head);
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}

fn output(gateway: &Gateway, job: &str, body: &Value) -> Result<String> {
    let answer = send(
        gateway,
        "POST",
        &format!("/job/{job}"),
        "",
        &body.to_string(),
    )?;
    assert_eq!(answer.status, 202, "{}{}", answer.head, answer.text());
    let id: Value = serde_json::from_slice(&answer.body)?;
    let id = id["Id"].as_str().context("an Id")?.to_owned();
    eventually("the run has ended", LIMIT, || {
        let rows: Vec<Value> = serde_json::from_slice(&gateway.get(format!("/job/{job}"))?.body)?;
        Ok(rows
            .iter()
            .any(|row| row["Id"] == id && row["Status"] == "Succeeded")
            .then_some(()))
    })?;
    Ok(gateway.get(format!("/job/{job}/{id}/logs"))?.text())
}

#[test]
fn external_callers_cannot_inject_code_through_variables() -> Result<()> {
    let gateway = start(&[])?;
    let scratch = Scratch::new("foreign-code")?;
    let marker = scratch.path().join("ran");
    let code = format!("() {{ : > {}; }}", marker.display());
    let attack = variable(FOREIGN_CODE, &code);
    let annotation = "SlimFaas/JobEnvironmentsWhitelist";
    // Browsers send a simple request without a preflight.
    let simple = format!("Content-Type: text/plain\r\n{PAGE}");
    let mut schedule = attack.clone();
    schedule["Schedule"] = json!("* * * * *");
    for (path, body) in [
        ("/job/report", &attack),
        ("/job-schedules/report", &schedule),
    ] {
        assert_refused(
            &send(&gateway, "POST", path, &simple, &body.to_string())?,
            403,
            &["SlimFaas__CorsAllowOrigin"],
        );
        assert_refused(
            &send(&gateway, "POST", path, "", &body.to_string())?,
            400,
            &[FOREIGN_CODE, annotation],
        );
        for name in ["LD_PRELOAD", "NODE_OPTIONS", "PATH"] {
            let mut body = variable(name, "x");
            body["Schedule"] = json!("* * * * *");
            assert_refused(
                &send(&gateway, "POST", path, "", &body.to_string())?,
                400,
                &[name, annotation],
            );
        }
    }
    assert_eq!(gateway.get("/job/report")?.text(), "[]");
    assert_eq!(gateway.get("/job-schedules/report")?.text(), "[]");

    let mut wanted = variable("MONTH", "july");
    wanted["Args"] = json!(["2026"]);
    assert_eq!(output(&gateway, "report", &wanted)?, "month july of 2026\n");
    assert!(!marker.exists());
    Ok(())
}

#[test]
fn external_callers_cannot_inject_code_through_arguments() -> Result<()> {
    let gateway = start(&[])?;
    let answer = send(&gateway, "POST", "/job/shell", "", r#"{"Args": ["id"]}"#)?;
    assert_refused(&answer, 400, &["Args", "-c"]);
    assert_eq!(gateway.get("/job/shell")?.text(), "[]");
    Ok(())
}

#[test]
fn runs_from_outside_leave_room_for_those_from_inside() -> Result<()> {
    let scratch = Scratch::new("hostile-jobs")?;
    let file = scratch.path().join("token");
    std::fs::write(&file, TOKEN)?;
    let token = [
        ("SlimFaas__AdminTokenFile", file.to_str().context("a path")?),
        ("SlimFaas__Jobs__WaitingPerJob", "8"),
    ];
    let gateway = start(&token)?;
    let admin = format!("Authorization: Bearer {TOKEN}\r\n");
    // An unknown dependency would block the run forever, and a private one would be woken.
    for name in ["unknown", "private"] {
        let body = json!({ "DependsOn": [name] }).to_string();
        assert_refused(
            &send(&gateway, "POST", "/job/slow", "", &body)?,
            400,
            &["DependsOn"],
        );
    }
    let status: Value = serde_json::from_slice(&gateway.get("/status-function/private")?.body)?;
    assert_eq!(status["NumberRequested"], 0);
    assert_eq!(send(&gateway, "POST", "/job/slow", "", "{}")?.status, 202);
    eventually("the first one has a slot", LIMIT, || {
        Ok(gateway
            .get("/job/slow")?
            .text()
            .contains(r#""Status":"Running""#)
            .then_some(()))
    })?;
    let statuses = |headers: &str| -> Result<Vec<u16>> {
        (0..7)
            .map(|_| Ok(send(&gateway, "POST", "/job/slow", headers, "{}")?.status))
            .collect()
    };
    assert_eq!(statuses("")?, [202, 202, 202, 202, 202, 202, 429]);
    assert_eq!(statuses(&admin)?, [202, 202, 429, 429, 429, 429, 429]);
    Ok(())
}

#[test]
fn web_pages_cannot_use_the_gateway_of_a_laptop() -> Result<()> {
    let gateway = start(&[])?;
    let own = format!("localhost:{}", gateway.address.port());
    let embedded =
        "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: no-cors\r\nSec-Fetch-Dest: image\r\n";
    let preflight = format!("{PAGE}Access-Control-Request-Method: POST\r\n");
    for (method, path, headers) in [
        ("POST", "/job/report", PAGE),
        ("GET", "/job/report", PAGE),
        ("GET", "/status-functions", PAGE),
        ("POST", "/wake-functions", "Origin: null\r\n"),
        ("GET", "/wake-functions", embedded),
        ("OPTIONS", "/job/report", &preflight),
    ] {
        let answer = send(&gateway, method, path, headers, "{}")?;
        assert_refused(&answer, 403, &["SlimFaas__CorsAllowOrigin"]);
        assert_eq!(
            answer.header("access-control-allow-origin"),
            None,
            "{method} {path}"
        );
    }
    // DNS rebinding: the domain now resolves to 127.0.0.1, so the browser treats the gateway as the
    // same origin.
    for headers in ["", "Origin: http://evil.example\r\n"] {
        let answer = send_to(
            &gateway,
            "evil.example",
            "POST",
            "/job/report",
            headers,
            "{}",
        )?;
        assert_refused(&answer, 403, &["SlimFaas__AllowedHosts"]);
    }
    assert_eq!(gateway.get("/job/report")?.text(), "[]");
    // A page that a function serves, and one that the manifest names.
    let page = format!("Origin: http://{own}\r\n");
    assert_eq!(
        send_to(&gateway, &own, "POST", "/job/report", &page, "{}")?.status,
        202
    );
    let listed = send(
        &gateway,
        "POST",
        "/job/report",
        "Origin: http://frontend.example:5173\r\n",
        "{}",
    )?;
    let allowed = listed.header("access-control-allow-origin");
    assert_eq!(
        (listed.status, allowed),
        (202, Some("http://frontend.example:5173"))
    );
    // Names below `localhost` belong to functions.
    for (host, status) in [
        ("127.0.0.1:1", 200),
        ("[::1]", 200),
        ("localhost", 200),
        ("app.localhost", 404),
    ] {
        assert_eq!(
            send_to(&gateway, host, "GET", "/status-functions", "", "")?.status,
            status,
            "{host}"
        );
    }
    Ok(())
}

#[test]
fn pages_have_no_permissions_of_the_pod_that_shows_them() -> Result<()> {
    // As a cluster's gateway, which serves pages of any origin.
    let gateway = start(&[("SlimFaas__CorsAllowOrigin", "*")])?;
    let port = gateway.address.port().to_string();
    let from_inside = |method: &str, path: &str, headers: &str| {
        let args = json!({ "Args": [port, request("localhost", method, path, headers, "{}")] });
        output(&gateway, "browser", &args)
    };
    for (method, path, status) in [
        ("GET", "/async-functions/private/queue", "200"),
        ("GET", "/async-functions/private/dead-letters", "200"),
        (
            "POST",
            "/async-functions/private/dead-letters/replay",
            "200",
        ),
        ("GET", "/function/private/hello/you", "200"),
        ("POST", "/function/private/echo", "200"),
        ("POST", "/job/closed", "202"),
        ("GET", "/job-schedules/closed", "200"),
    ] {
        let answer = from_inside(method, path, "")?;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{method} {path}: {answer}"
        );
        let answer = from_inside(method, path, PAGE)?;
        assert!(
            answer.starts_with("HTTP/1.1 403 "),
            "{method} {path}: {answer}"
        );
        assert!(answer.contains("SlimFaas__CorsAllowOrigin"), "{answer}");
    }
    // Cross-origin pages cannot read queued requests, even with credentials.
    let preflight = format!(
        "{PAGE}Access-Control-Request-Method: GET\r\nAccess-Control-Request-Headers: authorization\r\n"
    );
    for (method, headers) in [("OPTIONS", preflight.as_str()), ("GET", PAGE)] {
        let answer = send(
            &gateway,
            method,
            "/async-functions/private/queue",
            headers,
            "",
        )?;
        assert!(!answer.head.contains("access-control-"), "{}", answer.head);
    }
    // Public routes stay open to every origin.
    let public = send(&gateway, "GET", "/job/report", PAGE, "")?;
    assert_eq!(
        (public.status, public.header("access-control-allow-origin")),
        (200, Some("*"))
    );
    Ok(())
}
