//! Tenants forge the records of sleep, and the uninstall hook runs with the gateway's token.

use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use slimfaas_platform::clock;
use slimfaas_tests::control_plane::{ControlPlane, object_path};
use slimfaas_tests::{manifests, tools};

use super::failed_install::wait_until_confined;
use super::wishes::{function, group, wait};

const HIBERNATION: &str = "cnpg.io/hibernation";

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
    run_hook_with(plane, &json!([]))
}

fn run_hook_with(plane: &ControlPlane, workload_kinds: &Value) -> Result<String> {
    let token = plane.token("slimfaas", "slimfaas")?;
    let hook = Command::new(tools::gateway_binary()?)
        .arg("restore-workloads")
        .env("KUBECONFIG", plane.write_kubeconfig("hook", &token)?)
        .env("SlimFaas__Orchestrator", "Kubernetes")
        .env("SlimFaas__Namespace", "slimfaas")
        .env("SlimFaas__NamespaceLabel", "slimfaas.io/served-by=default")
        .env("SlimFaas__WorkloadKinds", workload_kinds.to_string())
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

/// Creates a Cluster of CloudNativePG that a gateway has hibernated at `since`, in a namespace of
/// that name. Returns its path.
fn hibernated_cluster(plane: &ControlPlane, namespace: &str, since: i64) -> Result<String> {
    let cluster = plane.create(&json!({
        "apiVersion": "postgresql.cnpg.io/v1", "kind": "Cluster",
        "metadata": {"namespace": namespace, "name": "pg", "annotations": {HIBERNATION: "on"}},
    }))?;
    let path = object_path(&cluster);
    clear_managers(plane, &path)?;

    let sleep = json!({"from": 1, "to": 0, "since": since, "generation": 1});
    record(plane, &cluster, "clusters.postgresql.cnpg.io_pg", &sleep)?;
    Ok(path)
}

fn is_hibernated(plane: &ControlPlane, path: &str) -> Result<bool> {
    Ok(plane.get(path)?["metadata"]["annotations"][HIBERNATION] == "on")
}

fn with_clusters() -> Result<ControlPlane> {
    let plane = ControlPlane::start()?;
    let definition = include_str!("../e2e/groups/manifests/cluster-definition.yaml");
    plane.create(&manifests::objects(definition)?.remove(0))?;
    wait("the API server knows the kind", || {
        plane.kubectl(&["get", "clusters"]).map(|_| true)
    })?;
    Ok(plane)
}

#[test]
fn a_resource_without_a_group_is_restored_after_its_operator_has_stopped_it() -> Result<()> {
    let plane = with_clusters()?;
    let release = plane.install(&["operators={cloudnative-pg}"])?;
    plane.create_namespace("stopping", &json!({}))?;
    plane.create_namespace("stopped", &json!({}))?;

    let owner = json!({
        "apiVersion": "postgresql.cnpg.io/v1", "kind": "Cluster", "name": "pg", "uid": "u",
        "controller": true,
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": "stopping", "name": "pg-1", "ownerReferences": [owner]},
        "spec": {"containers": [{"name": "postgres", "image": "none"}]},
    });
    plane.create_ready_pod(&pod, "10.9.0.1")?;
    let delete = ["-n", "stopping", "delete", "pod", "pg-1", "--wait=false"];
    plane.kubectl(&delete)?;
    let stopping = hibernated_cluster(&plane, "stopping", 0)?;
    let _gateway = release.start_gateway(&[], None)?;

    // The pass that restores this resource has also seen the older one.
    let stopped = hibernated_cluster(&plane, "stopped", 0)?;
    wait("a restore", || Ok(!is_hibernated(&plane, &stopped)?))?;
    ensure!(is_hibernated(&plane, &stopping)?, "its pod still runs");

    plane.kubectl(&[&delete[..], &["--force"]].concat())?;
    wait("a restore", || Ok(!is_hibernated(&plane, &stopping)?))
}

#[test]
fn an_uninstall_gives_an_operator_a_minute_for_its_stop() -> Result<()> {
    let plane = with_clusters()?;
    plane.install(&["operators={cloudnative-pg}"])?;
    plane.create(&group("shop"))?;
    let since = clock::utc().timestamp() - 40;
    let cluster = hibernated_cluster(&plane, "shop", since)?;

    let row = json!([{
        "group": "postgresql.cnpg.io", "version": "v1", "kind": "Cluster", "resource": "clusters",
        "stop": {"annotation": HIBERNATION, "value": "on"},
    }]);
    std::thread::scope(|scope| {
        let hook = scope.spawn(|| run_hook_with(&plane, &row));
        wait("a restore", || Ok(!is_hibernated(&plane, &cluster)?))?;
        ensure!(clock::utc().timestamp() >= since + 60, "restored too early");
        hook.join().expect("the hook does not panic").map(drop)
    })
}
