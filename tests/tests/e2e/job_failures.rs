//! Runs that cannot start are explained, and configured jobs run in restricted namespaces.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::objects;

use super::cluster::{TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::Workload;
use super::jobs::{Definition, rows, run, wait_status};

/// Waits until the `Reason` of a run, an Event and a log line contain `cause`.
fn wait_explained(fixture: &Fixture, job: &str, cause: &str) -> Result<()> {
    let has = |text: &Value, part: &str| text.as_str().is_some_and(|text| text.contains(part));
    wait(&format!("{job} is explained by {cause:?}"), TIMEOUT, || {
        let runs = rows(fixture, job)?;
        ensure!(
            runs.iter().any(|row| has(&row["Reason"], cause)),
            "no such Reason: {runs:?}"
        );
        let mut events = fixture.list("events", "")?;
        events.retain(|event| {
            event["reportingController"] == "slimfaas" && has(&event["regarding"]["name"], job)
        });
        ensure!(
            events.iter().any(|event| has(&event["note"], cause)),
            "no such Event: {events:?}"
        );
        let log = fixture.kubectl(&["logs", "slimfaas-0"])?;
        ensure!(
            log.lines()
                .any(|line| line.contains(job) && line.contains(cause)),
            "no such log line"
        );
        Ok(Some(()))
    })
}

#[test]
fn runs_that_cannot_start_are_explained() -> Result<()> {
    let Some(fixture) = Fixture::install("job-failures", &Install::default())? else {
        return Ok(());
    };
    let container = |name: &str, field: &str, value: Value| {
        let mut container =
            json!({"name": name, "image": "slimfaas-example:dev", "imagePullPolicy": "Never"});
        container[field] = value;
        json!([container])
    };
    let main = |field: &str, value: Value| json!({"containers": container("main", field, value)});
    let mut mount = main(
        "volumeMounts",
        json!([{"name": "keys", "mountPath": "/keys"}]),
    );
    mount["volumes"] = json!([{"name": "keys", "secret": {"secretName": "absent-secret"}}]);
    let init = json!({"initContainers": container("setup", "command", json!(["/absent-binary"]))});
    let cases = [
        (
            "no-account",
            json!({"serviceAccountName": "absent-account"}),
            "absent-account",
        ),
        (
            "no-node",
            json!({"nodeSelector": {"absent": "label"}}),
            "node affinity/selector",
        ),
        (
            "no-image",
            main("image", json!("absent-image:1")),
            "absent-image",
        ),
        (
            "no-config",
            main("envFrom", json!([{"configMapRef": {"name": "absent-map"}}])),
            "absent-map",
        ),
        ("no-mount", mount, "absent-secret"),
        ("no-init", init, "absent-binary"),
        ("no-dependency", json!({}), "absent-function"),
    ];
    fixture.apply(
        &Workload::default()
            .yaml()
            .replace("slimfaas-example", "absent-function"),
    )?;
    fixture.wait_known("fibonacci")?;
    let mut definitions = Vec::new();
    for (name, fields, _) in &cases {
        let more = if *name == "no-dependency" {
            "    SlimFaas/DependsOn: fibonacci\n"
        } else {
            ""
        };
        let mut job = objects(
            &Definition {
                name,
                more,
                backoff: 9,
                ..Definition::default()
            }
            .yaml(),
        )?
        .remove(0);
        for (field, value) in fields.as_object().context("fields of a pod")? {
            job["spec"]["jobTemplate"]["spec"]["template"]["spec"][field] = value.clone();
        }
        definitions.push(job);
    }
    fixture
        .apply(&json!({"apiVersion": "v1", "kind": "List", "items": definitions}).to_string())?;
    for (name, ..) in &cases {
        run(&fixture, name, "{}")?;
    }
    let failed = cases
        .iter()
        .filter_map(|(name, _, cause)| wait_explained(&fixture, name, cause).err());
    let failed: Vec<_> = failed.map(|error| format!("{error:#}")).collect();
    ensure!(
        failed.is_empty(),
        "{}\n{}",
        failed.join("\n"),
        fixture.gateway_logs()
    );
    Ok(())
}

#[test]
fn configured_jobs_run_under_pod_security_and_quotas() -> Result<()> {
    let jobs = r#"{"Configurations": {"report":
        {"Image": "slimfaas:dev", "Visibility": "Public", "TtlSecondsAfterFinished": 600}}}"#;
    let install = Install {
        env: &[("SLIMFAAS_JOBS_CONFIGURATION", jobs)],
        ..Install::default()
    };
    let Some(fixture) = Fixture::install("job-admission", &install)? else {
        return Ok(());
    };
    let start = || run(&fixture, "report", r#"{"Args": ["example-job", "done"]}"#);
    let restrict = |mode: &str| {
        let label = format!("pod-security.kubernetes.io/{mode}=restricted");
        fixture
            .cluster
            .kubectl(&["label", "namespace", &fixture.namespace, &label])
    };

    // Without enforcement, the image keeps its user, which may be root.
    restrict("warn")?;
    wait_status(&fixture, "report", &start()?, "Succeeded")?;
    let job = fixture.list("jobs", "")?.remove(0);
    assert_eq!(
        job["spec"]["template"]["spec"]["containers"][0]["securityContext"],
        Value::Null
    );

    restrict("enforce")?;
    let resources = "--hard=requests.cpu=9,requests.memory=9Gi,limits.cpu=9,limits.memory=9Gi";
    fixture.kubectl(&["create", "quota", "resources", resources])?;
    fixture.kubectl(&["create", "quota", "no-jobs", "--hard=count/jobs.batch=0"])?;
    wait("the quota is enforced", TIMEOUT, || {
        let probe =
            fixture.kubectl(&["create", "job", "probe", "--image=none", "--dry-run=server"]);
        Ok(probe
            .is_err_and(|error| error.to_string().contains("exceeded quota"))
            .then_some(()))
    })?;
    let id = start()?;
    wait_explained(&fixture, "report", "exceeded quota: no-jobs")
        .with_context(|| fixture.gateway_logs())?;
    fixture.kubectl(&["delete", "quota", "no-jobs"])?;
    assert_eq!(
        wait_status(&fixture, "report", &id, "Succeeded")?["Reason"],
        Value::Null
    );

    // The template of a CronJob is not changed.
    fixture.apply(
        &Definition {
            name: "insecure",
            ..Definition::default()
        }
        .yaml(),
    )?;
    run(&fixture, "insecure", "{}")?;
    wait_explained(&fixture, "insecure", "violates PodSecurity")
        .with_context(|| fixture.gateway_logs())
}
