//! Tenants forge the records of sleep, and the uninstall hook runs with the gateway's token.

use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::control_plane::{ControlPlane, object_path};
use slimfaas_tests::tools;

use super::failed_install::wait_until_confined;
use super::wishes::{function, group};

/// Stores a sleep of `object`, and returns the path of the ConfigMap.
fn record(plane: &ControlPlane, object: &Value, key: &str, sleep: &Value) -> Result<String> {
    let record = json!({"gateway": "slimfaas", "uid": object["metadata"]["uid"], "sleep": sleep});
    let records = plane.create(&json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": object["metadata"]["namespace"], "name": "slimfaas-sleep"},
        "data": {key: record.to_string()},
    }))?;
    Ok(object_path(&records))
}

/// Creates a workload with these `replicas`, stops it, and records a sleep from two replicas.
/// Returns the paths of the workload and its records.
fn asleep(plane: &ControlPlane, namespace: &str, replicas: u32) -> Result<(String, String)> {
    plane.create(&group(namespace))?;
    let web = plane.create(&function(namespace, replicas))?;
    Ok((object_path(&web), put_to_sleep(plane, &web)?))
}

/// Stops a Deployment as a gateway would from two replicas, and returns the path of its records.
pub(super) fn put_to_sleep(plane: &ControlPlane, deployment: &Value) -> Result<String> {
    let path = object_path(deployment);
    plane.patch(&path, &json!({"spec": {"replicas": 0}}))?;
    clear_managers(plane, &path)?;

    let name = deployment["metadata"]["name"].as_str().unwrap_or_default();
    let sleep = json!({"from": 2, "to": 0, "since": 0, "generation": 1});
    record(plane, deployment, &format!("deployment.{name}"), &sleep)
}

fn clear_managers(plane: &ControlPlane, path: &str) -> Result<Value> {
    plane.patch(path, &json!({"metadata": {"managedFields": [{}]}}))
}

/// Records a sleep that resuming the running CronJob would not end.
fn forge_endless_sleep(plane: &ControlPlane) -> Result<String> {
    plane.create(&group("loop"))?;
    plane.kubectl(&[
        "-n",
        "loop",
        "create",
        "cronjob",
        "loop",
        "--image=none",
        "--schedule=@yearly",
    ])?;
    let cron_job = clear_managers(plane, "/apis/batch/v1/namespaces/loop/cronjobs/loop")?;

    let sleep = json!({"from": 2, "to": 1, "since": 0, "generation": 0});
    record(plane, &cron_job, "cronjob.loop", &sleep)
}

/// Lets a start wait for an old pod that never ends.
fn block_start(plane: &ControlPlane, path: &str) -> Result<Value> {
    let strategy = json!({"type": "Recreate", "rollingUpdate": null});
    let web = plane.patch(path, &json!({"spec": {"strategy": strategy}}))?;

    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-1", "uid": "u", "controller": true});
    plane.create(&json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "namespace": web["metadata"]["namespace"], "name": "web-1-a", "ownerReferences": [owner],
            "labels": {"app": "web", "pod-template-hash": "1"},
        },
        "spec": web["spec"]["template"]["spec"],
    }))
}

/// Runs the uninstall hook, which must succeed, and returns its log.
fn run_hook(plane: &ControlPlane) -> Result<String> {
    let token = plane.token("slimfaas", "slimfaas")?;
    let hook = Command::new(tools::gateway_binary()?)
        .arg("restore-workloads")
        .env("KUBECONFIG", plane.write_kubeconfig("hook", &token)?)
        .env("SlimFaas__Orchestrator", "Kubernetes")
        .env("SlimFaas__Namespace", "slimfaas")
        .env("SlimFaas__NamespaceLabel", "slimfaas.io/served-by=default")
        .output()?;
    let log = String::from_utf8_lossy(&hook.stderr);
    ensure!(hook.status.success(), "{log}");
    Ok(log.into_owned())
}

#[test]
fn a_workload_beyond_the_restore_limits_comes_back_up_to_them() -> Result<()> {
    let plane = ControlPlane::start()?;
    plane.install(&["restoreLimits.stopped=5,restoreLimits.running=3"])?;

    let mut expectations = Vec::new();
    for (namespace, sleeping, expected) in [("stopped", 0, 5), ("frozen", 1, 3), ("large", 4, 4)] {
        plane.create_namespace(namespace, &json!({}))?;
        let web = plane.create(&function(namespace, 12))?;
        let path = object_path(&web);
        plane.patch(&path, &json!({"spec": {"replicas": sleeping}}))?;
        clear_managers(&plane, &path)?;

        let sleep = json!({"from": 12, "to": sleeping, "since": 0, "generation": 1});
        record(&plane, &web, "deployment.web", &sleep)?;
        expectations.push((namespace, path, expected));
    }
    wait_until_confined(&plane, "stopped")?;

    let log = run_hook(&plane)?;

    for (namespace, path, expected) in expectations {
        assert_eq!(plane.get(&path)?["spec"]["replicas"], expected, "{log}");
        let events = plane.kubectl(&["-n", namespace, "get", "events"])?;
        assert_eq!(events.matches("of the 12 replicas").count(), 1, "{events}");
    }
    Ok(())
}

#[test]
fn no_namespace_fails_the_uninstall_of_the_others() -> Result<()> {
    let plane = ControlPlane::start()?;
    plane.install(&[])?;
    let (honest, honest_records) = asleep(&plane, "shop", 2)?;
    let (never_stopped, _) = asleep(&plane, "forged", 0)?;
    let endless_records = forge_endless_sleep(&plane)?;
    let (blocked, blocked_records) = asleep(&plane, "blocked", 2)?;
    block_start(&plane, &blocked)?;
    let (sealed, sealed_records) = asleep(&plane, "sealed", 2)?;
    let seal = json!({"immutable": true, "metadata": {"finalizers": ["example.com/keep"]}});
    plane.patch(&sealed_records, &seal)?;

    let log = run_hook(&plane)?;
    ensure!(!log.contains("resume CronJob"), "{log}");

    for (path, expected) in [(honest, 2), (sealed, 2), (never_stopped, 0), (blocked, 0)] {
        assert_eq!(
            plane.get(&path)?["spec"]["replicas"],
            expected,
            "{path}: {log}"
        );
    }
    for (path, is_kept) in [
        (honest_records, false),
        (endless_records, false),
        (blocked_records, true),
    ] {
        assert_eq!(plane.get(&path).is_ok(), is_kept, "{path}: {log}");
    }

    let events = plane.kubectl(&[
        "-n",
        "slimfaas",
        "get",
        "events",
        "--field-selector=reason=NotRestored",
    ])?;
    for report in [&*log, &events] {
        ensure!(
            report.contains("in blocked may still be asleep"),
            "{report}"
        );
        assert_eq!(report.matches("may still be asleep").count(), 1, "{report}");
    }
    Ok(())
}
