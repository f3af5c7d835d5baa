//! Jobs and their schedules, checked byte for byte.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::fixture::{NOT_FOUND, not_allowed};

const LIMIT: Duration = Duration::from_secs(60);
const TOKEN: &str = "compat-jobs-compat-jobs-compat-jobs";

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\ndate: \r\n\r\n";

/// Manifest with the public job `open`, which never ends and runs one at a time, and the private
/// job `closed`.
const JOBS: &str = "\
schemaVersion: 1
name: compat
jobs:
  closed:
    command: [/bin/true]
    annotations: { SlimFaas/Job: \"true\" }
  open:
    command: [/bin/sh, -c, \"echo begun; exec sleep 1000\"]
    ttlSecondsAfterFinished: 600
    annotations:
      SlimFaas/Job: \"true\"
      SlimFaas/DefaultVisibility: Public
      SlimFaas/JobImagesWhitelist: \"repo/open:*\"
      SlimFaas/Schedules: '[{\"Schedule\": \"0 4 1 1 *\", \"Args\": [\"yearly\"]}]'
";

struct Fixture {
    gateway: Gateway,
    _token: Scratch,
}

impl Fixture {
    fn start() -> Result<Self> {
        let scratch = Scratch::new("compat-jobs")?;
        let file = scratch.path().join("token");
        std::fs::write(&file, TOKEN)?;
        let environment = [
            ("SlimFaas__AdminTokenFile", file.to_str().context("a path")?),
            ("SlimFaas__Jobs__WaitingPerJob", "2"),
            ("SlimFaas__Jobs__SchedulesPerJob", "1"),
        ];
        Ok(Self {
            gateway: Gateway::local_manifest(JOBS, &environment)?,
            _token: scratch,
        })
    }

    fn send_as(&self, authorization: &str, method: &str, path: &str, body: &str) -> Result<Answer> {
        let mut connection = Connection::open(self.gateway.address)?;
        let length = body.len();
        let headers = format!("host: compat\r\n{authorization}content-length: {length}\r\n");
        connection.send(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n{body}"))?;
        connection.answer()
    }

    /// Sends a request as an administrator, with the permissions of an internal caller.
    fn send_as_admin(&self, method: &str, path: &str, body: &str) -> Result<Answer> {
        self.send_as(
            &format!("authorization: Bearer {TOKEN}\r\n"),
            method,
            path,
            body,
        )
    }

    fn send(&self, method: &str, path: &str, body: &str) -> Result<Answer> {
        self.send_as("", method, path, body)
    }

    /// Returns the whole response, with placeholders for the values that vary between runs.
    fn exact(&self, method: &str, path: &str, body: &str) -> Result<String> {
        Ok(masked(&self.send(method, path, body)?.without_date()))
    }

    fn id(&self, method: &str, path: &str, body: &str) -> Result<String> {
        id_of(&self.send(method, path, body)?)
    }

    fn wait_running(&self) -> Result<()> {
        eventually("a run runs", LIMIT, || {
            Ok(self
                .gateway
                .get("/job/open")?
                .text()
                .contains(r#""Status":"Running""#)
                .then_some(()))
        })
    }
}

fn id_of(answer: &Answer) -> Result<String> {
    let id: Value = serde_json::from_slice(&answer.body).with_context(|| answer.head.clone())?;
    Ok(id["Id"].as_str().context("an Id")?.to_owned())
}

/// Replaces ids, .NET ticks, Unix timestamps and the suffix of a run's name with placeholders.
fn masked(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        let is_id = rest.get(..36).is_some_and(|id| {
            let dashes = |at: usize| matches!(at, 8 | 13 | 18 | 23);
            id.bytes().enumerate().all(|(at, byte)| {
                if dashes(at) {
                    byte == b'-'
                } else {
                    byte.is_ascii_hexdigit()
                }
            })
        });
        let (length, shown) = match digits {
            _ if is_id => (36, "<id>"),
            _ if rest.starts_with("slimfaas-job-") => (13 + 12, "slimfaas-job-<run>"),
            18 => (18, "<ticks>"),
            10 => (10, "<seconds>"),
            0 => (first.len_utf8(), &rest[..first.len_utf8()]),
            _ => (digits, &rest[..digits]),
        };
        out.push_str(shown);
        rest = &rest[length..];
    }
    out
}

/// Returns the expected JSON response; `length` is the body's size in bytes before masking.
fn json(status: &str, length: usize, body: &str) -> String {
    let head = "content-type: application/json; charset=utf-8";
    format!("HTTP/1.1 {status}\r\n{head}\r\ncontent-length: {length}\r\ndate: \r\n\r\n{body}")
}

fn problem(status: &str, name: &str, more: &str, detail: &str) -> String {
    let (code, title) = status.split_once(' ').unwrap_or_default();
    let detail = Value::from(detail);
    let body = format!(
        r#"{{"detail":{detail},"status":{code},"title":"{title}","type":"urn:slimfaas:problem:{name}"}}"#
    );
    let head = format!(
        "content-type: application/problem+json\r\n{more}content-length: {}",
        body.len()
    );
    format!("HTTP/1.1 {status}\r\n{head}\r\ndate: \r\n\r\n{body}")
}

fn invalid(detail: &str) -> String {
    problem("400 Bad Request", "invalid-request", "", detail)
}

fn full(limit: &str) -> String {
    let detail = format!("too many requests are queued: the limit is {limit}");
    problem(
        "429 Too Many Requests",
        "queue-full",
        "retry-after: 5\r\n",
        &detail,
    )
}

#[test]
fn creates_lists_and_deletes_runs() -> Result<()> {
    let fixture = Fixture::start()?;
    assert_eq!(
        fixture.exact("GET", "/job/open", "")?,
        json("200 OK", 2, "[]")
    );
    assert_eq!(
        fixture.exact("POST", "/job/open", "{}")?,
        json("202 Accepted", 45, r#"{"Id":"<id>"}"#)
    );
    fixture.wait_running()?;
    // Names have no case.
    let second = id_of(&fixture.send_as_admin(
        "POST",
        "/job/OPEN",
        r#"{"Args": ["1"], "Image": "repo/open:2"}"#,
    )?)?;
    fixture.send("POST", "/job/open", "{}")?;
    let running = r#"{"Name":"open-slimfaas-job-<run>","Status":"Running","Id":"<id>","PositionInQueue":-1,"InQueueTimestamp":<ticks>,"StartTimestamp":<ticks>}"#;
    let queued = |position: u32| {
        format!(
            r#"{{"Name":"open","Status":"Queued","Id":"<id>","PositionInQueue":{position},"InQueueTimestamp":<ticks>,"StartTimestamp":-1}}"#
        )
    };
    let all = format!("[{running},{},{}]", queued(0), queued(1));
    let listed = fixture.send("GET", "/job/open", "")?;
    assert_eq!(
        masked(&listed.without_date()),
        json("200 OK", listed.body.len(), &all)
    );
    // Differs: SlimFaas (.NET) has no limit.
    assert_eq!(fixture.exact("POST", "/job/open", "{}")?, full("job_runs"));
    assert_eq!(
        fixture.exact("DELETE", &format!("/job/open/{second}"), "")?,
        OK
    );
    assert_eq!(
        fixture.exact("DELETE", &format!("/job/open/{second}"), "")?,
        NOT_FOUND
    );
    assert_eq!(fixture.exact("DELETE", "/job/open/1", "")?, NOT_FOUND);
    let all = format!("[{running},{}]", queued(0));
    let listed = fixture.send("GET", "/job/open", "")?;
    assert_eq!(
        masked(&listed.without_date()),
        json("200 OK", listed.body.len(), &all)
    );
    Ok(())
}

#[test]
fn reports_the_state_of_all_jobs() -> Result<()> {
    let fixture = Fixture::start()?;
    fixture.send("POST", "/job/open", "{}")?;
    fixture.wait_running()?;
    assert_eq!(fixture.send("POST", "/job/open", "{}")?.status, 202);
    let body = r#"{"Schedule": "30 2 * * *", "TimeZone": "Europe/Paris", "Image": "repo/open:3"}"#;
    assert_eq!(
        fixture
            .send_as_admin("POST", "/job-schedules/open", body)?
            .status,
        201
    );
    let closed = r#"{"Name":"closed","Visibility":"Private","Image":"","ImagesWhitelist":[],"NumberParallelJob":1,"Resources":{},"DependsOn":[],"Schedules":[],"RunningJobs":[],"QueueLength":0}"#;
    let yearly = r#"{"Id":"<id>","Schedule":"0 4 1 1 *","Image":"","NextExecutionTimestamp":<seconds>,"Resources":{},"DependsOn":[]}"#;
    let daily = r#"{"Id":"<id>","Schedule":"30 2 * * *","TimeZone":"Europe/Paris","Image":"repo/open:3","NextExecutionTimestamp":<seconds>,"Resources":{},"DependsOn":[]}"#;
    let running = r#"{"Name":"open-slimfaas-job-<run>","Status":"Running","ElementId":"<id>","InQueueTimestamp":<ticks>,"StartTimestamp":<ticks>}"#;
    let open = format!(
        r#"{{"Name":"open","Visibility":"Public","Image":"","ImagesWhitelist":["repo/open:*"],"NumberParallelJob":1,"Resources":{{}},"DependsOn":[],"Schedules":[{yearly},{daily}],"RunningJobs":[{running}],"QueueLength":1}}"#
    );
    for path in ["/jobs/status", "/status-jobs"] {
        let answer = fixture.send("GET", path, "")?;
        let expected = json("200 OK", answer.body.len(), &format!("[{closed},{open}]"));
        assert_eq!(masked(&answer.without_date()), expected);
    }
    Ok(())
}

#[test]
fn schedules_are_made_listed_and_deleted() -> Result<()> {
    let fixture = Fixture::start()?;
    assert_eq!(
        fixture.exact("GET", "/job-schedules/open", "")?,
        json("200 OK", 2, "[]"),
        "the owner's are not here"
    );
    let id = fixture.id(
        "POST",
        "/job-schedules/open",
        r#"{"Schedule": "*/5 * * * 1-5", "Args": ["42"]}"#,
    )?;
    let row = r#"[{"Id":"<id>","Schedule":"*/5 * * * 1-5","Args":["42"],"Image":"","BackoffLimit":1,"TtlSecondsAfterFinished":600,"RestartPolicy":"Never"}]"#;
    let listed = fixture.send("GET", "/job-schedules/open", "")?;
    assert_eq!(
        masked(&listed.without_date()),
        json("200 OK", listed.body.len(), row)
    );
    let body = r#"{"Schedule": "* * * * *"}"#;
    assert_eq!(
        fixture.exact("POST", "/job-schedules/open", body)?,
        full("job_schedules")
    );
    let gone = "HTTP/1.1 204 No Content\r\ndate: \r\n\r\n";
    assert_eq!(
        fixture.exact("DELETE", &format!("/job-schedules/open/{id}"), "")?,
        gone
    );
    assert_eq!(
        fixture.exact("DELETE", &format!("/job-schedules/open/{id}"), "")?,
        NOT_FOUND
    );
    assert_eq!(
        fixture.exact("POST", "/job-schedules/open", body)?,
        json("201 Created", 45, r#"{"Id":"<id>"}"#)
    );
    Ok(())
}

#[test]
fn returns_the_log_of_a_run() -> Result<()> {
    let fixture = Fixture::start()?;
    let id = fixture.id("POST", "/job/open", "{}")?;
    fixture.wait_running()?;
    let head = "HTTP/1.1 200 OK\r\ncontent-type: text/plain; charset=utf-8\r\ntransfer-encoding: chunked\r\ndate: \r\n\r\n";
    eventually("its words", LIMIT, || {
        let log = fixture
            .send("GET", &format!("/job/open/{id}/logs"), "")?
            .without_date();
        Ok((log == format!("{head}begun\n")).then_some(()))
    })?;
    assert_eq!(
        fixture.exact(
            "GET",
            "/job/open/0190a6b0-0000-7000-8000-000000000001/logs",
            ""
        )?,
        NOT_FOUND
    );
    Ok(())
}

#[test]
fn unauthorized_callers_get_404() -> Result<()> {
    let fixture = Fixture::start()?;
    // Differs: SlimFaas (.NET) answers 400 to unauthorized callers, and 202 for undefined jobs.
    for name in ["closed", "absent"] {
        let schedule = r#"{"Schedule": "* * * * *"}"#;
        assert_eq!(
            fixture.exact("POST", &format!("/job/{name}"), "{}")?,
            NOT_FOUND
        );
        assert_eq!(
            fixture.exact("POST", &format!("/job-schedules/{name}"), schedule)?,
            NOT_FOUND
        );
        assert_eq!(
            fixture.exact("GET", &format!("/job-schedules/{name}"), "")?,
            NOT_FOUND
        );
        let some = "0190a6b0-0000-7000-8000-000000000001";
        assert_eq!(
            fixture.exact("DELETE", &format!("/job/{name}/{some}"), "")?,
            NOT_FOUND
        );
        assert_eq!(
            fixture.exact("DELETE", &format!("/job-schedules/{name}/{some}"), "")?,
            NOT_FOUND
        );
        assert_eq!(
            fixture.exact("GET", &format!("/job/{name}/{some}/logs"), "")?,
            NOT_FOUND
        );
    }
    assert_eq!(
        fixture.exact("GET", "/job/closed", "")?,
        json("200 OK", 2, "[]"),
        "local mode hides no list from its own machine"
    );
    assert_eq!(fixture.exact("GET", "/job/absent", "")?, NOT_FOUND);
    assert_eq!(
        fixture.send_as_admin("POST", "/job/closed", "{}")?.status,
        202
    );
    for path in [
        "/job",
        "/job/",
        "/job/open/1/2",
        "/job-schedules/",
        "/job-schedules/open/1/2",
        "/jobs",
        "/jobs/x",
    ] {
        assert_eq!(fixture.exact("GET", path, "")?, NOT_FOUND, "{path}");
    }
    Ok(())
}

#[test]
#[expect(clippy::too_many_lines, reason = "a list of cases")]
fn invalid_requests_get_the_reason() -> Result<()> {
    let fixture = Fixture::start()?;
    let check = |method: &str, path: &str, body: &str, detail: &str| {
        assert_eq!(
            fixture.exact(method, path, body)?,
            invalid(detail),
            "{path} {body}"
        );
        anyhow::Ok(())
    };
    let must = r#"the body must be a JSON object such as {"Args": ["42"]}: "#;
    let name = |name: &str| {
        format!("{name:?} is not a valid job name: use 3 to 30 letters, digits, '_' and '-'")
    };
    check("POST", "/job/ab", "{}", &name("ab"))?;
    check("GET", "/job/a%20b", "", &name("a%20b"))?;
    check("DELETE", "/job/ab/1", "", &name("ab"))?;
    check(
        "POST",
        "/job/open",
        "",
        &format!("{must}it is empty; {{}} is enough"),
    )?;
    check(
        "POST",
        "/job/open",
        "null",
        &format!("{must}it is not an object"),
    )?;
    check(
        "POST",
        "/job/open",
        "{",
        &format!("{must}EOF while parsing an object at line 1 column 1"),
    )?;
    let image =
        r#"Image: "repo/other:1" is neither this job's image nor matched by its ImagesWhitelist"#;
    check("POST", "/job/open", r#"{"Image": "repo/other:1"}"#, image)?;
    let quantity = r#"Resources: cpu: "lots" is not a quantity such as 500m or 128Mi"#;
    check(
        "POST",
        "/job/open",
        r#"{"Resources": {"Requests": {"cpu": "lots"}}}"#,
        quantity,
    )?;
    let reference = r#"{"Environments": [{"Name": "S", "SecretRef": {"Name": "s", "Key": "k"}}]}"#;
    let inside =
        r#"Environments: "S" is a reference, which only callers from inside the cluster may use"#;
    check("POST", "/job/open", reference, inside)?;
    // Differs: in SlimFaas (.NET), every caller that may start runs may set all of these.
    let variable = r#"{"Environments": [{"Name": "LD_PRELOAD", "Value": "x"}]}"#;
    let unlisted = r#"Environments: "LD_PRELOAD" cannot be set by callers from outside, unless the job's owner lists it in the annotation SlimFaas/JobEnvironmentsWhitelist"#;
    check("POST", "/job/open", variable, unlisted)?;
    check(
        "POST",
        "/job/open",
        r#"{"Image": "repo/open:2"}"#,
        "Image: callers from outside cannot change it",
    )?;
    check(
        "POST",
        "/job/open",
        r#"{"DependsOn": ["x"]}"#,
        "DependsOn: callers from outside cannot change it",
    )?;
    let fields = "Schedule: a schedule has five fields (minute hour day month weekday), found 0";
    check("POST", "/job-schedules/open", "{}", fields)?;
    let minute = r#"Schedule: minute: found "x"; allowed: 0 to 59, *, lists, ranges and steps such as */5 or 1-5"#;
    check(
        "POST",
        "/job-schedules/open",
        r#"{"Schedule": "x * * * *"}"#,
        minute,
    )?;
    let zone =
        r#"Schedule: found the time zone "Mars"; allowed: an IANA name such as Europe/Paris"#;
    check(
        "POST",
        "/job-schedules/open",
        r#"{"Schedule": "* * * * *", "TimeZone": "Mars"}"#,
        zone,
    )?;

    // Exactly as large as may be, and a byte more.
    let padded = |bytes: usize| format!("{{{}}}", " ".repeat(bytes - 2));
    assert_eq!(
        fixture.send("POST", "/job/open", &padded(65_536))?.status,
        202
    );
    let large = problem(
        "413 Payload Too Large",
        "body-too-large",
        "connection: close\r\n",
        "the request's body is larger than 65536 bytes",
    );
    assert_eq!(fixture.exact("POST", "/job/open", &padded(65_537))?, large);
    let unknown = fixture.send(
        "POST",
        "/job/open",
        r#"{"args": [], "Resources": {"Request": {"cpu": "1"}}}"#,
    )?;
    assert_eq!(
        (unknown.status, unknown.header("slimfaas-ignored-fields")),
        (202, Some("Resources.Request, args"))
    );
    for method in ["PUT", "PATCH"] {
        assert_eq!(
            fixture.exact(method, "/job/open", "{}")?,
            not_allowed("GET, HEAD, POST")
        );
        assert_eq!(
            fixture.exact(method, "/job-schedules/open", "{}")?,
            not_allowed("GET, HEAD, POST")
        );
    }
    assert_eq!(
        fixture.exact("GET", "/job/open/1", "")?,
        not_allowed("DELETE")
    );
    assert_eq!(
        fixture.exact("POST", "/jobs/status", "")?,
        not_allowed("GET, HEAD")
    );
    Ok(())
}
