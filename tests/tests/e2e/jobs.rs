//! Runs of jobs are executed as Kubernetes Jobs.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::report;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};

/// Approximate time from starting kubectl until the pod is killed.
const KUBECTL: Duration = Duration::from_millis(340);

/// A suspended CronJob of the example job, which prints its arguments.
pub(super) struct Definition<'a> {
    pub(super) name: &'a str,
    /// Further annotations, each a line of YAML.
    pub(super) more: &'a str,
    /// The default arguments, separated by commas. With any, external callers may set none.
    pub(super) args: &'a str,
    /// Pause after each printed argument, in milliseconds.
    pub(super) pause: u32,
    pub(super) exit_code: u8,
    pub(super) backoff: u32,
    pub(super) ttl: u32,
    /// Another controller starts its runs.
    pub(super) suspend: bool,
}

impl Default for Definition<'_> {
    fn default() -> Self {
        Self {
            name: "report",
            more: "",
            args: "done",
            pause: 0,
            exit_code: 0,
            backoff: 0,
            ttl: 60,
            suspend: false,
        }
    }
}

impl Definition<'_> {
    pub(super) fn yaml(&self) -> String {
        let Self {
            name,
            more,
            args,
            pause,
            exit_code,
            backoff,
            ttl,
            suspend,
        } = self;
        format!(
            "apiVersion: batch/v1\nkind: CronJob\nmetadata:\n  name: {name}\n  annotations:\n    SlimFaas/Job: \"true\"\n    \
             SlimFaas/DefaultVisibility: Public\n{more}spec:\n  schedule: \"0 0 31 2 *\"\n  suspend: true\n  jobTemplate:\n    \
             spec:\n      backoffLimit: {backoff}\n      ttlSecondsAfterFinished: {ttl}\n      suspend: {suspend}\n      template:\n        spec:\n          \
             restartPolicy: Never\n          terminationGracePeriodSeconds: 1\n          automountServiceAccountToken: false\n          \
             containers:\n          - name: main\n            image: slimfaas-example:dev\n            \
             imagePullPolicy: Never\n            command: [/usr/bin/slimfaas, example-job]\n            args: [{args}]\n            \
             env:\n            - {{name: PAUSE_MS, value: \"{pause}\"}}\n            - {{name: EXIT_CODE, value: \"{exit_code}\"}}\n            \
             resources: {{requests: {{cpu: 10m, memory: 16Mi}}}}\n---\n"
        )
    }
}

/// Starts a run, retrying until the gateway knows the job. Returns the run's ID.
pub(super) fn run(fixture: &Fixture, name: &str, body: &str) -> Result<String> {
    wait(
        &format!("the gateway knows the job {name}"),
        TIMEOUT,
        || {
            let answer = fixture.request("POST", &format!("/job/{name}"), body)?;
            ensure!(
                matches!(answer.status, 202 | 404 | 503),
                "{}{}",
                answer.head,
                answer.text()
            );
            if answer.status != 202 {
                return Ok(None);
            }
            let id: Value = serde_json::from_slice(&answer.body)?;
            Ok(id["Id"].as_str().map(str::to_owned))
        },
    )
    .with_context(|| fixture.gateway_logs())
}

pub(super) fn rows(fixture: &Fixture, name: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_slice(
        &fixture.call(&format!("/job/{name}"))?.body,
    )?)
}

pub(super) fn wait_status(fixture: &Fixture, name: &str, id: &str, status: &str) -> Result<Value> {
    let mut last = Vec::new();
    let seen = wait(&format!("{status} of {name}"), TIMEOUT, || {
        last = rows(fixture, name)?;
        Ok(last
            .iter()
            .find(|row| row["Id"] == id && row["Status"] == status)
            .cloned())
    });
    seen.with_context(|| format!("{last:?}\n{}", fixture.gateway_logs()))
}

fn object(fixture: &Fixture, id: &str) -> Result<Option<Value>> {
    Ok(fixture
        .list("jobs", &format!("slimfaas-job-element-id={id}"))?
        .into_iter()
        .next())
}

fn logs(fixture: &Fixture, name: &str, id: &str) -> Result<String> {
    Ok(fixture.call(&format!("/job/{name}/{id}/logs"))?.text())
}

#[test]
#[expect(clippy::too_many_lines, reason = "one scenario")]
fn runs_succeed_fail_and_expire_as_jobs() -> Result<()> {
    let Some(fixture) = Fixture::install("jobs", &Install::default())? else {
        return Ok(());
    };
    let whitelist = "    SlimFaas/JobImagesWhitelist: slimfaas-examp*:d*\n    SlimFaas/JobEnvironmentsWhitelist: GREETING\n";
    fixture.apply(
        &Definition {
            more: whitelist,
            args: "",
            pause: 4000,
            ttl: 20,
            ..Definition::default()
        }
        .yaml(),
    )?;
    fixture.apply(
        &Definition {
            name: "flaky",
            exit_code: 3,
            backoff: 1,
            ..Definition::default()
        }
        .yaml(),
    )?;
    fixture.apply(
        &Definition {
            name: "long",
            pause: 100_000,
            ..Definition::default()
        }
        .yaml(),
    )?;

    // A successful run has the requested arguments, variables and labels.
    let body = json!({
        "Args": ["one", "two"], "Image": "slimfaas-example:dev",
        "Environments": [{"Name": "GREETING", "Value": "hello"}],
    });
    let good = run(&fixture, "report", &body.to_string())?;
    wait_status(&fixture, "report", &good, "Running")?;
    let job = object(&fixture, &good)?.context("its Job")?;
    assert_eq!(job["metadata"]["labels"]["slimfaas-job-name"], "report");
    assert_eq!(
        (
            &job["metadata"]["annotations"]["SlimFaas/Held"],
            &job["spec"]["suspend"]
        ),
        (&Value::Null, &json!(false))
    );
    let container = &job["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(
        (&container["name"], &container["args"]),
        (&json!("report"), &json!(["one", "two"]))
    );
    let environment = container["env"].as_array().context("variables")?;
    ensure!(
        environment.contains(&json!({"name": "GREETING", "value": "hello"})),
        "{environment:?}"
    );
    let row = wait_status(&fixture, "report", &good, "Succeeded")?;
    assert_eq!(row["Name"], job["metadata"]["name"]);
    assert_eq!(logs(&fixture, "report", &good)?, "one\ntwo\n");

    // A failing run is retried.
    let failing = run(&fixture, "flaky", "{}")?;
    let row = wait_status(&fixture, "flaky", &failing, "Failed")?;
    ensure!(
        row["Reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("BackoffLimitExceeded")),
        "{row}"
    );
    let pods = fixture.list("pods", &format!("slimfaas-job-element-id={failing}"))?;
    assert_eq!(pods.len(), 2, "one attempt and one retry");

    // A run is deleted while it is running.
    let deleted = run(&fixture, "long", "{}")?;
    wait_status(&fixture, "long", &deleted, "Running")?;
    assert_eq!(
        fixture
            .request("DELETE", &format!("/job/long/{deleted}"), "")?
            .status,
        200
    );
    wait("its Job is gone", TIMEOUT, || {
        Ok(object(&fixture, &deleted)?.is_none().then_some(()))
    })?;
    ensure!(
        fixture
            .list("pods", &format!("slimfaas-job-element-id={deleted}"))?
            .is_empty(),
        "the pod must be deleted before its Job"
    );

    // An image that is not on the list.
    let refused = fixture.request("POST", "/job/report", r#"{"Image": "evil/image:dev"}"#)?;
    assert_eq!(
        (refused.status, refused.header("content-type")),
        (400, Some("application/problem+json"))
    );
    ensure!(
        refused.text().contains("ImagesWhitelist"),
        "{}",
        refused.text()
    );
    assert_eq!(fixture.request("POST", "/job/nothing", "{}")?.status, 404);

    // Arguments that would replace those of the template.
    let refused = fixture.request("POST", "/job/flaky", r#"{"Args": ["other"]}"#)?;
    assert_eq!(refused.status, 400, "{}", refused.text());

    // The TTL of the successful run expires.
    wait("the run is deleted", TIMEOUT, || {
        Ok(
            (rows(&fixture, "report")?.is_empty() && object(&fixture, &good)?.is_none())
                .then_some(()),
        )
    })
}

#[test]
fn late_and_externally_suspended_jobs_do_not_start() -> Result<()> {
    let Some(fixture) = Fixture::install("jobs-late", &Install::default())? else {
        return Ok(());
    };
    fixture.apply(&Definition::default().yaml())?;
    fixture.apply(
        &Definition {
            name: "queued",
            suspend: true,
            ..Definition::default()
        }
        .yaml(),
    )?;

    // Simulates a create request that reaches the API server after its run was deleted.
    let again = |annotations: Value| -> Result<String> {
        let id = run(&fixture, "report", "{}")?;
        wait_status(&fixture, "report", &id, "Succeeded")?;
        let job = object(&fixture, &id)?.context("its Job")?;
        assert_eq!(
            fixture
                .request("DELETE", &format!("/job/report/{id}"), "")?
                .status,
            200
        );
        wait("the run is deleted", TIMEOUT, || {
            let is_forgotten = rows(&fixture, "report")?.iter().all(|row| row["Id"] != id);
            Ok((is_forgotten && object(&fixture, &id)?.is_none()).then_some(()))
        })?;
        let (name, labels) = (&job["metadata"]["name"], &job["metadata"]["labels"]);
        let metadata = json!({"name": name, "labels": labels, "annotations": annotations});
        let container =
            json!({"name": "report", "image": "slimfaas-example:dev", "imagePullPolicy": "Never"});
        let pod = json!({"restartPolicy": "Never", "automountServiceAccountToken": false, "containers": [container]});
        let spec =
            json!({"suspend": true, "template": {"metadata": {"labels": labels}, "spec": pod}});
        let late =
            json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec});
        fixture.apply(&late.to_string())?;
        Ok(id)
    };
    let late = again(json!({"SlimFaas/Held": "true"}))?;
    wait("the late Job is deleted", TIMEOUT, || {
        Ok(object(&fixture, &late)?.is_none().then_some(()))
    })?;
    ensure!(
        rows(&fixture, "report")?.is_empty(),
        "the late Job was adopted as a run"
    );
    // Without the annotation it is a run of a gateway that lost its volume, suspended by another
    // client.
    let lost = again(json!({}))?;
    wait_status(&fixture, "report", &lost, "Pending")?;

    let queued = run(&fixture, "queued", "{}")?;
    let released = wait("the gateway releases the Job", TIMEOUT, || {
        let job = object(&fixture, &queued)?;
        Ok(job.filter(|job| job["metadata"]["annotations"]["SlimFaas/Held"].is_null()))
    })?;
    assert_eq!(released["spec"]["suspend"], json!(true));
    let name = released["metadata"]["name"].as_str().context("its name")?;
    fixture.kubectl(&[
        "patch",
        "job",
        name,
        "--patch",
        r#"{"spec": {"suspend": false}}"#,
    ])?;
    wait_status(&fixture, "queued", &queued, "Succeeded")?;
    for id in [late, lost] {
        let pods = fixture.list("pods", &format!("slimfaas-job-element-id={id}"))?;
        ensure!(pods.is_empty(), "{id} has begun: {pods:?}");
    }
    Ok(())
}

#[test]
fn runs_respect_the_concurrency_limit() -> Result<()> {
    let Some(fixture) = Fixture::install("jobs-parallel", &Install::default())? else {
        return Ok(());
    };
    let concurrency = "    SlimFaas/NumberParallelJob: \"3\"\n";
    fixture.apply(
        &Definition {
            name: "many",
            more: concurrency,
            pause: 1000,
            ttl: 600,
            ..Definition::default()
        }
        .yaml(),
    )?;
    let began = Instant::now();
    let ids: BTreeSet<String> = (0..20)
        .map(|_| run(&fixture, "many", "{}"))
        .collect::<Result<_>>()?;
    assert_eq!(ids.len(), 20);
    let mut most = 0;
    wait("all have succeeded", Duration::from_secs(240), || {
        // As the API server counts them.
        let jobs = fixture.list("jobs", "slimfaas-job-name=many")?;
        let has_ended = |job: &&Value| {
            let conditions = job["status"]["conditions"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            conditions.iter().any(|c| {
                c["status"] == "True" && (c["type"] == "Complete" || c["type"] == "Failed")
            })
        };
        let ended = jobs.iter().filter(has_ended).count();
        most = most.max(jobs.len() - ended);
        Ok((ended == 20).then_some(()))
    })?;
    report::line(format_args!(
        "20 runs of a second, 3 at once: {:?}, at most {most} at once",
        began.elapsed()
    ));
    assert_eq!(most, 3);
    wait("the gateway lists all runs as succeeded", TIMEOUT, || {
        Ok(rows(&fixture, "many")?
            .iter()
            .all(|row| row["Status"] == "Succeeded")
            .then_some(()))
    })
}

#[test]
fn a_configured_job_waits_for_the_function_that_it_depends_on() -> Result<()> {
    let configuration = json!({"Configurations": {"nightly": {
        "Image": "slimfaas-example:dev", "Visibility": "Public", "DependsOn": ["fibonacci"],
        "Resources": {"Requests": {"cpu": "10m", "memory": "16Mi"}, "Limits": {"memory": "64Mi"}},
    }}})
    .to_string();
    let env = [("SLIMFAAS_JOBS_CONFIGURATION", configuration.as_str())];
    let Some(fixture) = Fixture::install(
        "jobs-depends",
        &Install {
            env: &env,
            ..Install::default()
        },
    )?
    else {
        return Ok(());
    };
    fixture.apply(
        &Workload {
            annotations: &[FUNCTION],
            ..Workload::default()
        }
        .yaml(),
    )?;
    fixture.wait_known("fibonacci")?;
    assert_eq!(fixture.replicas("deployment", "fibonacci")?, 0);
    // The image's entrypoint is the example function, which prints its usage and exits.
    let body = r#"{"Args": ["--help"], "Resources": {"Requests": {"cpu": "20"}}}"#;
    let id = run(&fixture, "nightly", body)?;
    wait_status(&fixture, "nightly", &id, "Succeeded")?;
    assert_eq!(
        fixture.status("fibonacci")?["NumberReady"],
        1,
        "it was woken for the run"
    );
    let job = object(&fixture, &id)?.context("its Job")?;
    let container = &job["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(
        container["resources"],
        json!({"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}})
    );
    assert_eq!(
        job["metadata"]["annotations"]["SlimFaas/DependsOn"],
        "fibonacci"
    );
    Ok(())
}

/// Returns the name of the pod that leads the store.
fn leader(fixture: &Fixture) -> Result<String> {
    for pod in fixture.list("pods", "app.kubernetes.io/name=slimfaas")? {
        let (name, ip) = (
            pod["metadata"]["name"].as_str(),
            pod["status"]["podIP"].as_str(),
        );
        let (Some(name), Some(ip)) = (name, ip) else {
            continue;
        };
        let metrics = slimfaas_tests::http1::get(format!("{ip}:5000").parse()?, "/metrics")?.text();
        if slimfaas_tests::metrics::sum(&metrics, "slimfaas_store_leads", &[])? == 1 {
            return Ok(name.to_owned());
        }
    }
    anyhow::bail!("no gateway is the leader")
}

#[test]
fn a_schedule_fires_once_despite_leader_crash() -> Result<()> {
    let Some(fixture) = Fixture::install(
        "jobs-schedule",
        &Install {
            replicas: 3,
            ..Install::default()
        },
    )?
    else {
        return Ok(());
    };
    // Both schedules must be stored within the same minute.
    let now = || {
        std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default()
    };
    wait("a leader, and 20 s left in the minute", TIMEOUT, || {
        leader(&fixture)?;
        Ok((now().as_secs() % 60 < 40).then_some(()))
    })?;
    let schedules = "    SlimFaas/Schedules: '[{\"Schedule\": \"* * * * *\", \"TimeZone\": \"Europe/Paris\", \"Args\": [\"configured\"]}]'\n";
    let more = format!("    SlimFaas/NumberParallelJob: \"4\"\n{schedules}");
    fixture.apply(
        &Definition {
            name: "ticker",
            more: &more,
            args: "",
            ttl: 600,
            ..Definition::default()
        }
        .yaml(),
    )?;
    let asked = json!({"Schedule": "* * * * *", "Args": ["asked"]}).to_string();
    wait("the schedule is stored", TIMEOUT, || {
        Ok((fixture
            .request("POST", "/job-schedules/ticker", &asked)?
            .status
            == 201)
            .then_some(()))
    })?;
    let minute = now().as_secs() / 60 + 1;
    let leader = wait("a leader", TIMEOUT, || leader(&fixture).map(Some))?;
    let at = Duration::from_secs(minute * 60);
    // Starts kubectl early, so that the leader is killed as the minute begins.
    std::thread::sleep(at.saturating_sub(now() + KUBECTL));
    fixture.kubectl(&["delete", "pod", &leader, "--grace-period=0", "--force"])?;
    let killed = now().as_millis().abs_diff(at.as_millis());
    // Any duplicate has fired by the time that the second minute's runs exist.
    let firings = || -> Result<Vec<String>> {
        let jobs = fixture.list("jobs", "slimfaas-job-name=ticker")?;
        let args = |job: &Value| {
            job["spec"]["template"]["spec"]["containers"][0]["args"][0]
                .as_str()
                .map(str::to_owned)
        };
        Ok(jobs.iter().filter_map(args).collect())
    };
    wait(
        "the firings of two minutes",
        Duration::from_secs(130),
        || Ok((firings()?.len() >= 4).then_some(())),
    )?;
    std::thread::sleep(Duration::from_secs(3));
    let mut all = firings()?;
    all.sort();
    report::line(format_args!(
        "{leader} was killed within {killed} ms of the minute's begin; firings of two minutes: {all:?}"
    ));
    assert_eq!(all, ["asked", "asked", "configured", "configured"]);
    Ok(())
}
