//! Jobs of a local manifest: real processes, started over HTTP and by schedules.

mod callbacks;

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::{eventually, wait_until};

use super::client::{self, Answer, Connection};
use super::gateway::Gateway;

/// Timeout for a process to start and exit on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// Blocks shell scripts until the test opens it.
struct ScriptGate(Scratch);

impl ScriptGate {
    fn new() -> Result<Self> {
        Scratch::new("gate").map(Self)
    }

    /// Returns a shell command that waits until the gate is open.
    fn wait(&self) -> String {
        format!(
            "while [ -d '{}' ]; do sleep 0.1; done",
            self.0.path().display()
        )
    }

    fn open(self) {
        drop(self.0);
    }
}

/// Returns the manifest entry of a job that runs the shell `script` with the arguments `$0`, `$1`,
/// ….
fn job(name: &str, script: &str, more: &str) -> String {
    // Manifests interpolate `$`.
    let command = json!(["/bin/sh", "-c", script.replace('$', "$$")]);
    format!(
        "  {name}:\n    command: {command}\n    annotations: {{ SlimFaas/Job: \"true\", SlimFaas/DefaultVisibility: Public{more}\n"
    )
}

fn gateway(jobs: &str) -> Result<Gateway> {
    gateway_with("", jobs, &[])
}

fn gateway_with(functions: &str, jobs: &str, environment: &[(&str, &str)]) -> Result<Gateway> {
    let manifest = format!("schemaVersion: 1\nname: jobs\n{functions}jobs:\n{jobs}");
    Gateway::local_manifest(&manifest, environment)
}

pub(super) fn send(gateway: &Gateway, method: &str, path: &str, body: &str) -> Result<Answer> {
    let mut connection = Connection::open(gateway.address)?;
    let length = body.len();
    connection.send(format!(
        "{method} {path} HTTP/1.1\r\nhost: jobs\r\ncontent-length: {length}\r\n\r\n{body}"
    ))?;
    connection.answer()
}

fn run(gateway: &Gateway, name: &str, body: &str) -> Result<String> {
    let answer = send(gateway, "POST", &format!("/job/{name}"), body)?;
    assert_eq!(answer.status, 202, "{}{}", answer.head, answer.text());
    let id: Value = serde_json::from_slice(&answer.body)?;
    Ok(id["Id"].as_str().context("an Id")?.to_owned())
}

fn rows(gateway: &Gateway, name: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_slice(
        &gateway.get(format!("/job/{name}"))?.body,
    )?)
}

fn wait_status(gateway: &Gateway, name: &str, id: &str, status: &str) -> Result<Value> {
    let mut last = Vec::new();
    let seen = eventually(&format!("{status} of {name}"), LIMIT, || {
        last = rows(gateway, name)?;
        Ok(last
            .iter()
            .find(|row| row["Id"] == id && row["Status"] == status)
            .cloned())
    });
    seen.with_context(|| format!("{last:?}\n{}", gateway.log()))
}

fn wait_gone(gateway: &Gateway, name: &str, id: &str) -> Result<()> {
    eventually("the run is forgotten", LIMIT, || {
        Ok(rows(gateway, name)?
            .iter()
            .all(|row| row["Id"] != id)
            .then_some(()))
    })
}

fn logs(gateway: &Gateway, name: &str, id: &str) -> Result<String> {
    Ok(gateway.get(format!("/job/{name}/{id}/logs"))?.text())
}

#[test]
fn a_run_is_a_process_with_its_arguments_and_variables_and_is_forgotten_later() -> Result<()> {
    let gate = ScriptGate::new()?;
    let script = format!(
        "echo \"$0 $1 $WORD $SLIMFAAS_JOB_NAME\"; {}; echo done >&2",
        gate.wait()
    );
    let more = ", SlimFaas/JobEnvironmentsWhitelist: WORD }\n    environment: { WORD: manifest }\n    \
        ttlSecondsAfterFinished: 6";
    let gateway = gateway(&job("report", &script, more))?;
    let body =
        r#"{"Args": ["one", "two words"], "Environments": [{"Name": "WORD", "Value": "asked"}]}"#;
    let id = run(&gateway, "REPORT", body)?;
    let row = wait_status(&gateway, "report", &id, "Running")?;
    assert_eq!(row["PositionInQueue"], -1);
    assert!(
        row["Name"]
            .as_str()
            .is_some_and(|name| name.starts_with("report-slimfaas-job-")),
        "{row}"
    );
    gate.open();
    let row = wait_status(&gateway, "report", &id, "Succeeded")?;
    assert!(
        row["StartTimestamp"].as_i64() >= row["InQueueTimestamp"].as_i64(),
        "{row}"
    );
    assert_eq!(
        logs(&gateway, "report", &id)?,
        "one two words asked report\ndone\n"
    );
    wait_gone(&gateway, "report", &id)?;
    assert_eq!(gateway.get(format!("/job/report/{id}/logs"))?.status, 404);
    Ok(())
}

/// Edits the manifest, and waits until the job `report` is private.
fn make_report_private(gateway: &Gateway) -> Result<()> {
    let manifest = gateway.directory().join("slimfaas.local.yaml");
    let private = std::fs::read_to_string(&manifest)?.replace("Public", "Private");
    std::fs::write(&manifest, private)?;
    wait_until("the job is private", LIMIT, || {
        Ok(gateway.get("/job-schedules/report")?.status == 404)
    })
}

#[test]
fn a_schedule_of_an_external_caller_starts_no_run_once_its_job_is_private() -> Result<()> {
    let gateway = gateway(&job("report", "true", " }"))?;
    let body = r#"{"Schedule": "* * * * *"}"#;
    assert_eq!(
        send(&gateway, "POST", "/job-schedules/report", body)?.status,
        201
    );

    make_report_private(&gateway)?;

    wait_until("a skipped run", 2 * LIMIT, || {
        let log = gateway.log();
        Ok(log.contains("skipping a scheduled run") && log.contains("the job is private now"))
    })
}

#[test]
fn a_queued_run_of_an_external_caller_fails_once_its_job_is_private() -> Result<()> {
    let gate = ScriptGate::new()?;
    let marks = Scratch::new("marks")?;
    let script = format!("touch '{}'/$0; {}", marks.path().display(), gate.wait());
    let gateway = gateway(&job("report", &script, " }"))?;
    let first = run(&gateway, "report", r#"{"Args": ["first"]}"#)?;
    wait_status(&gateway, "report", &first, "Running")?;
    let planted = run(&gateway, "report", r#"{"Args": ["planted"]}"#)?;

    make_report_private(&gateway)?;
    gate.open();

    eventually("the end of the queued run", LIMIT, || {
        let rows = rows(&gateway, "report")?;
        let row = rows.iter().find(|row| row["Id"] == planted.as_str());
        let status = row.and_then(|row| row["Status"].as_str());
        Ok(matches!(status, Some("Failed" | "Succeeded")).then_some(()))
    })?;
    assert!(!marks.path().join("planted").exists());
    gateway.wait_for_log("access denied: the job is private now")
}

#[test]
fn retries_a_run_up_to_its_backoff_limit() -> Result<()> {
    let gateway = gateway(&job("flaky", "echo try; exit 3", " }\n    backoffLimit: 2"))?;
    let id = run(&gateway, "flaky", "{}")?;
    let row = wait_status(&gateway, "flaky", &id, "Failed")?;
    let reason = row["Reason"].as_str().context("a reason")?;
    assert!(
        reason.starts_with("exit status: 3") && reason.ends_with("after 3 attempts"),
        "{reason}"
    );
    assert_eq!(logs(&gateway, "flaky", &id)?, "try\ntry\ntry\n");
    Ok(())
}

#[test]
fn a_run_is_deleted_whether_it_waits_or_runs() -> Result<()> {
    let gateway = gateway(&job("long", "echo $$; exec sleep 1000", " }"))?;
    let (first, second) = (run(&gateway, "long", "{}")?, run(&gateway, "long", "{}")?);
    wait_status(&gateway, "long", &first, "Running")?;
    let waiting = wait_status(&gateway, "long", &second, "Queued")?;
    assert_eq!(
        (&waiting["PositionInQueue"], &waiting["StartTimestamp"]),
        (&json!(0), &json!(-1))
    );
    assert_eq!(logs(&gateway, "long", &second)?, "", "it has not started");
    assert_eq!(
        send(&gateway, "DELETE", &format!("/job/long/{second}"), "")?.status,
        200
    );
    assert_eq!(
        send(&gateway, "DELETE", &format!("/job/long/{second}"), "")?.status,
        404
    );
    let pid = eventually("its output", LIMIT, || {
        let text = logs(&gateway, "long", &first)?;
        Ok(text.trim().parse::<u32>().ok())
    })?;
    let is_running = || std::path::Path::new(&format!("/proc/{pid}")).is_dir();
    assert!(is_running());
    assert_eq!(
        send(&gateway, "DELETE", &format!("/job/long/{first}"), "")?.status,
        200
    );
    wait_gone(&gateway, "long", &first)?;
    eventually("its process has ended", LIMIT, || {
        Ok((!is_running()).then_some(()))
    })
}

#[test]
fn limits_concurrent_runs() -> Result<()> {
    // Each run prints the number of concurrent runs.
    let gate = ScriptGate::new()?;
    let script = format!(
        "mkdir -p runs; touch runs/$$; ls runs | wc -l; {}; sleep 0.3; rm runs/$$",
        gate.wait()
    );
    let gateway = gateway(&job(
        "many",
        &script,
        ", SlimFaas/NumberParallelJob: \"3\" }",
    ))?;
    let ids: Vec<String> = (0..20)
        .map(|_| run(&gateway, "many", "{}"))
        .collect::<Result<_>>()?;
    for id in &ids[..3] {
        eventually("the run's output", LIMIT, || {
            Ok(logs(&gateway, "many", id)?.trim().parse::<u32>().ok())
        })?;
    }
    gate.open();
    let mut most = 0;
    eventually("all have succeeded", LIMIT, || {
        let rows = rows(&gateway, "many")?;
        let count = |status: &str| rows.iter().filter(|row| row["Status"] == status).count();
        most = most.max(count("Running") + count("Pending"));
        Ok((count("Succeeded") == ids.len()).then_some(()))
    })?;
    assert!(most <= 3, "{most} ran at once");
    let beside: Vec<u32> = ids
        .iter()
        .map(|id| Ok(logs(&gateway, "many", id)?.trim().parse()?))
        .collect::<Result<_>>()?;
    assert_eq!(beside.iter().max(), Some(&3), "{beside:?}");
    Ok(())
}

#[test]
fn a_log_is_followed_while_it_is_written() -> Result<()> {
    let gate = ScriptGate::new()?;
    let gateway = gateway(&job(
        "talker",
        &format!("echo 1; {}; echo 2; echo 3", gate.wait()),
        " }",
    ))?;
    let id = run(&gateway, "talker", "{}")?;
    wait_status(&gateway, "talker", &id, "Running")?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send(format!(
        "GET /job/talker/{id}/logs?follow=true HTTP/1.1\r\nhost: jobs\r\n\r\n"
    ))?;
    let head = connection.head()?;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let mut chunks = vec![String::from_utf8(
        connection.chunk()?.context("output before the run ends")?,
    )?];
    gate.open();
    while let Some(chunk) = connection.chunk()? {
        chunks.push(String::from_utf8(chunk)?);
    }
    assert_eq!(chunks.concat(), "1\n2\n3\n");

    Ok(())
}

#[test]
fn a_run_waits_for_the_functions_it_depends_on() -> Result<()> {
    let gate = ScriptGate::new()?;
    let command = json!([
        "/bin/sh",
        "-c",
        format!("{}; exec \"$$0\" example-function", gate.wait()),
        "${SLIMFAAS_EXE}"
    ]);
    let functions = format!(
        "functions:\n  fib:\n    command: {command}\n    annotations: {{ SlimFaas/Function: \"true\" }}\n"
    );
    let jobs = job("report", "echo ran", ", SlimFaas/DependsOn: fib }")
        + &job("typo", "true", ", SlimFaas/DependsOn: fob }");
    let gateway = gateway_with(&functions, &jobs, &[])?;
    let (id, never) = (run(&gateway, "report", "{}")?, run(&gateway, "typo", "{}")?);
    gateway.wait_for_log("started pod=fib-0")?;
    wait_status(&gateway, "report", &id, "Queued")?;
    gate.open();
    wait_status(&gateway, "report", &id, "Succeeded")?;
    let status: Value = serde_json::from_slice(&gateway.get("/status-function/fib")?.body)?;
    assert_eq!(status["NumberReady"], 1);
    wait_status(&gateway, "typo", &never, "Queued")?;
    Ok(())
}

#[test]
fn queued_runs_and_schedules_survive_a_restart() -> Result<()> {
    let jobs = job("report", "sleep 1000", " }");
    let mut gateway = gateway(&jobs)?;
    let (running, waiting) = (
        run(&gateway, "report", "{}")?,
        run(&gateway, "report", "{}")?,
    );
    wait_status(&gateway, "report", &running, "Running")?;
    let schedule = send(
        &gateway,
        "POST",
        "/job-schedules/report",
        r#"{"Schedule": "0 4 1 1 *"}"#,
    )?;
    assert_eq!(schedule.status, 201);
    let schedules = gateway.get("/job-schedules/report")?.text();
    gateway.restart()?;
    // The new gateway detects that the process is gone, and starts the queued run.
    let row = wait_status(&gateway, "report", &running, "Failed")?;
    assert!(
        row["Reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("vanished")),
        "{row}"
    );
    wait_status(&gateway, "report", &waiting, "Running")?;
    assert_eq!(gateway.get("/job-schedules/report")?.text(), schedules);
    Ok(())
}

#[test]
fn schedules_of_all_kinds_fire_each_minute() -> Result<()> {
    let minute = || chrono::Utc::now().timestamp().unsigned_abs() / 60;
    let first_minute = minute();
    let annotation =
        r#", SlimFaas/Schedules: '[{"Schedule": "* * * * *", "Args": ["configured"]}]' }"#;
    let gateway = gateway(&job("ticker", "echo $0", annotation))?;
    let body = r#"{"Schedule": "* * * * *", "TimeZone": "Europe/Paris", "Args": ["asked"]}"#;
    assert_eq!(
        send(&gateway, "POST", "/job-schedules/ticker", body)?.status,
        201
    );
    let expected = ["asked\n", "configured\n"].map(str::to_owned);
    let outputs = eventually(
        "a run of each schedule",
        Duration::from_secs(60) + LIMIT,
        || {
            let rows = rows(&gateway, "ticker")?;
            let done = rows.iter().filter(|row| row["Status"] == "Succeeded");
            let output =
                |row: &Value| logs(&gateway, "ticker", row["Id"].as_str().unwrap_or_default());
            let outputs = done.map(output).collect::<Result<Vec<String>>>()?;
            Ok(expected
                .iter()
                .all(|text| outputs.contains(text))
                .then_some(outputs))
        },
    )?;
    let fired = gateway.metric("slimfaas_job_schedules_fired_total", &[])?;
    // Each schedule fires once per minute, and a minute may begin before the second schedule
    // exists.
    let allowed = 2..=2 * (minute() - first_minute);
    assert!(
        allowed.contains(&fired) && allowed.contains(&(outputs.len() as u64)),
        "{fired} fired: {outputs:?}"
    );
    Ok(())
}

#[test]
fn three_nodes_run_each_run_once() -> Result<()> {
    let manifest = format!(
        "schemaVersion: 1\nname: three\ncluster: {{ nodes: 3 }}\njobs:\n{}",
        job("report", "echo $0", ", SlimFaas/NumberParallelJob: \"2\" }")
    );
    let gateway = Gateway::local_manifest(&manifest, &[])?;
    super::nodes::wait_voters(&gateway, 3)?;
    let mut ids = Vec::new();
    for number in 0..6_u16 {
        let address = super::gateway::loopback(gateway.address.port() + number % 3);
        let mut connection = Connection::open(address)?;
        let body = format!(r#"{{"Args": ["{number}"]}}"#);
        let length = body.len();
        connection.send(format!(
            "POST /job/report HTTP/1.1\r\nhost: jobs\r\ncontent-length: {length}\r\n\r\n{body}"
        ))?;
        let id: Value = serde_json::from_slice(&connection.answer()?.body)?;
        ids.push(id["Id"].as_str().context("an Id")?.to_owned());
    }
    for (number, id) in ids.iter().enumerate() {
        wait_status(&gateway, "report", id, "Succeeded")?;
        assert_eq!(logs(&gateway, "report", id)?, format!("{number}\n"));
    }
    assert_eq!(gateway.log().matches("job run attempt started").count(), 6);
    let other = client::get(
        super::gateway::loopback(gateway.address.port() + 2),
        "/job/report",
    )?;
    assert_eq!(serde_json::from_slice::<Vec<Value>>(&other.body)?.len(), 6);
    Ok(())
}

#[test]
fn runs_that_cannot_start_are_explained() -> Result<()> {
    let functions = "functions:\n  fib:\n    command: [/absent-function]\n    annotations: { SlimFaas/Function: \"true\" }\n";
    let jobs = [
        job("failed", "", " }\n    backoffLimit: 0").replace("/bin/sh", "/absent-once"),
        job("retried", "", " }\n    backoffLimit: 20").replace("/bin/sh", "/absent-again"),
        job("blocked", "true", ", SlimFaas/DependsOn: fib }"),
        job("typo", "true", ", SlimFaas/DependsOn: absent-name }"),
    ];
    let gateway = gateway_with(functions, &jobs.concat(), &[])?;
    for (name, status, cause) in [
        ("failed", "Failed", "/absent-once"),
        ("retried", "Pending", "/absent-again"),
        ("blocked", "Queued", "/absent-function"),
        ("typo", "Queued", "absent-name"),
    ] {
        let id = run(&gateway, name, "{}")?;
        let explained = eventually(&format!("{name} is explained by {cause}"), LIMIT, || {
            let row = wait_status(&gateway, name, &id, status)?;
            let is_logged = gateway
                .log()
                .lines()
                .any(|line| line.contains("run cannot start") && line.contains(cause));
            Ok((is_logged
                && row["Reason"]
                    .as_str()
                    .is_some_and(|reason| reason.contains(cause)))
            .then_some(()))
        });
        explained.with_context(|| format!("{:?}\n{}", rows(&gateway, name), gateway.log()))?;
    }
    Ok(())
}
