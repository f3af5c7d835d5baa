//! The gateway's token suffices for sleep, but takes over no address, and needs a consent for jobs
//! and logs. `hostile::token` tries each of its permissions.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{ClusterWide, NamespaceTenant, PORT, deployment, http_request, pod, service};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::functions::FUNCTION;
use crate::e2e::jobs;
use crate::e2e::phases::Phases;

const IDLE: (&str, &str) = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "2");

#[test]
fn the_token_takes_over_no_address_and_needs_consent_for_jobs_and_logs() -> Result<()> {
    ClusterWide::test("token", &[], |installation| {
        let gateway = &installation.gateway;
        let shop = installation.served_tenant("shop")?;

        let mut phases = Phases::start();
        phases.record("logs", logs_need_consent(installation, &shop), gateway);
        phases.record("jobs", jobs_need_consent(gateway, &shop), gateway);
        phases.record("privileges", a_privileged_run_fails(gateway), gateway);
        phases.record("addresses", no_address_is_taken_over(installation), gateway);
        phases.finish()
    })
}

fn logs_need_consent(installation: &ClusterWide, shop: &NamespaceTenant) -> Result<()> {
    shop.apply(&[deployment("orders", 1, &[FUNCTION])])?;
    shop.enter("orders")?;
    let read_log = || installation.slimfaas(&["logs", &shop.qualified("orders")]);

    let refusal = read_log().err().context("the gateway reads the log")?;
    follow_remedy(shop, &refusal.to_string())?;

    wait("the log can be read", TIMEOUT, || read_log().map(Some))?;
    Ok(())
}

fn jobs_need_consent(gateway: &Fixture, shop: &NamespaceTenant) -> Result<()> {
    shop.apply(&[job_definition("report", &job_pod())])?;
    let name = shop.qualified("report");

    follow_remedy(shop, &failure_of_run(gateway, &name)?)?;

    let id = jobs::run(gateway, &name, "{}")?;
    jobs::wait_status(gateway, &name, &id, "Succeeded")?;
    Ok(())
}

/// The gateway's namespace enforces no Pod Security, as after the README's installation.
fn a_privileged_run_fails(gateway: &Fixture) -> Result<()> {
    let mut spec = job_pod();
    spec["hostPID"] = json!(true);
    gateway.apply(&job_definition("escape", &spec).to_string())?;

    let reason = failure_of_run(gateway, "escape")?;
    ensure!(reason.contains("baseline forbids host"), "{reason}");
    Ok(())
}

fn no_address_is_taken_over(installation: &ClusterWide) -> Result<()> {
    let gateway = &installation.gateway;
    let bank = installation.unserved_tenant("bank")?;
    bank.apply(&[deployment("ledger", 1, &[]), service("ledger")])?;
    let ledger = bank.admin.service_address("ledger", PORT)?;
    let client = bank.client("client")?;

    let annotations = [FUNCTION, ("SlimFaas/WakeOnService", "true")];
    gateway.apply(&deployment("decoy", 0, &annotations).to_string())?;
    gateway.apply(&service("decoy").to_string())?;
    let forgery = forge_pod_address(gateway, "decoy", &ledger.ip().to_string())?;

    // The agents confirm their redirects before a sleep, so they know the pod by then.
    a_group_sleeps_and_is_restored(installation)?;
    bank.enter("ledger")?;
    let request = http_request("GET", "/hello/x", &[], "");
    let answer = client.send(ledger, &request)?.answer()?;

    ensure!(answer.status == 200, "{}", answer.head);
    ensure!(
        gateway.replicas("Deployment", "decoy")? == 0,
        "a call to the bank's Service has reached the gateway's function"
    );
    ensure!(forgery.contains("forbidden"), "{forgery}");
    Ok(())
}

/// Creates a Job that imitates `function` and never runs, and tries to give its pod the address
/// `ip`, both as the gateway. Returns the API server's response to the latter.
fn forge_pod_address(gateway: &Fixture, function: &str, ip: &str) -> Result<String> {
    let namespace = &gateway.namespace;
    let as_gateway = format!("--as=system:serviceaccount:{namespace}:slimfaas");

    let mut spec = job_pod();
    spec["nodeName"] = json!("absent");
    let labels = json!({"slimfaas-job-element-id": "forged"});
    let metadata = json!({"annotations": {FUNCTION.0: FUNCTION.1}});
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"namespace": namespace, "name": function, "labels": labels},
        "spec": {"template": {"metadata": metadata, "spec": spec}},
    });
    let create = ["create", "--validate=false", "--filename=-", &as_gateway];
    gateway.cluster.run(&create, Some(&job.to_string()))?;
    let pod = wait("the Job has a pod", TIMEOUT, || {
        Ok(gateway.list("pods", &format!("job-name={function}"))?.pop())
    })?;

    // Unlike `kubectl patch`, a server-side apply needs no permission to get the pod.
    let status = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": namespace, "name": pod["metadata"]["name"]},
        "status": {"podIP": ip, "podIPs": [{"ip": ip}]},
    });
    let apply = [
        "apply",
        "--server-side",
        "--field-manager=thief",
        "--subresource=status",
        "--validate=false",
        "--filename=-",
        &as_gateway,
    ];
    let response = gateway.cluster.run(&apply, Some(&status.to_string()));
    Ok(response.unwrap_or_else(|error| error.to_string()))
}

/// Checks that the admission policy admits each write of a sleep, and of the restore after the
/// namespace has left.
fn a_group_sleeps_and_is_restored(installation: &ClusterWide) -> Result<()> {
    let staging = installation.unserved_tenant("staging")?;
    let mut headless = service("web");
    headless["spec"]["clusterIP"] = json!("None");
    let nightly = cron_job("nightly", &job_pod());
    staging.apply(&[deployment("web", 2, &[IDLE]), headless, nightly])?;

    let admin = &staging.admin;
    for (annotation, replicas, services) in
        [("SlimFaas/Group=staging", 0, 2), ("SlimFaas/Group-", 2, 1)]
    {
        admin.kubectl(&["annotate", "namespace", staging.namespace(), annotation])?;

        admin.wait_replicas("Deployment", "web", replicas, TIMEOUT)?;
        wait("the other objects follow", TIMEOUT, || {
            let is_asleep = replicas == 0;
            ensure!(admin.get("cronjob", "nightly")?["spec"]["suspend"] == is_asleep);
            ensure!(admin.get("configmap", "slimfaas-sleep").is_ok() == is_asleep);
            ensure!(admin.list("services", "")?.len() == services);
            Ok(Some(()))
        })?;
    }
    Ok(())
}

/// Runs the kubectl command that an error quotes.
fn follow_remedy(tenant: &NamespaceTenant, error: &str) -> Result<()> {
    let quoted = error
        .split('`')
        .find_map(|part| part.strip_prefix("kubectl "));
    let command = quoted.with_context(|| format!("no remedy in {error}"))?;

    let arguments: Vec<_> = command.split(' ').collect();
    tenant.admin.cluster.kubectl(&arguments).map(drop)
}

/// Runs a job, and returns the reason why it has failed.
fn failure_of_run(gateway: &Fixture, job: &str) -> Result<String> {
    let id = jobs::run(gateway, job, "{}")?;
    let run = wait("the run ends", TIMEOUT, || {
        let run = jobs::rows(gateway, job)?
            .into_iter()
            .find(|run| run["Id"] == id);
        Ok(run.filter(|run| run["Status"] == "Failed" || run["Status"] == "Succeeded"))
    })?;

    ensure!(run["Status"] == "Failed", "{run}");
    Ok(run["Reason"].to_string())
}

fn job_pod() -> Value {
    let mut spec = pod("job")["spec"].take();
    spec["restartPolicy"] = json!("Never");
    spec["containers"][0]["command"] = json!(["/usr/bin/slimfaas", "example-job"]);
    spec["containers"][0]["readinessProbe"] = Value::Null;
    spec
}

/// Returns a CronJob that is due twice on each leap day.
fn cron_job(name: &str, pod: &Value) -> Value {
    json!({
        "apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": name},
        "spec": {"schedule": "0,30 0 29 2 *", "jobTemplate": {"spec": {"template": {"spec": pod}}}},
    })
}

fn job_definition(name: &str, pod: &Value) -> Value {
    let mut definition = cron_job(name, pod);
    definition["metadata"]["annotations"] =
        json!({"SlimFaas/Job": "true", "SlimFaas/DefaultVisibility": "Public"});
    definition["spec"]["suspend"] = json!(true);
    definition
}
