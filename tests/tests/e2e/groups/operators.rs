//! A Cluster sleeps by the chart's row for CloudNativePG. The test plays the part of the operator.

use anyhow::{Result, ensure};
use serde_json::json;

use super::application::{Application, IDLE};
use crate::e2e::cluster::{TIMEOUT, wait};

/// The gateways start before the kind exists.
pub(super) const CHART_VALUE: &str = "operators={cloudnative-pg}";

const CLUSTERS: &str = "clusters.postgresql.cnpg.io";

pub(super) fn a_cluster_hibernates_and_wakes(app: &Application<'_>) -> Result<()> {
    app.fixture
        .apply(include_str!("manifests/cluster-definition.yaml"))?;
    wait("the API server knows the kind", TIMEOUT, || {
        app.fixture
            .apply(include_str!("manifests/cluster.yaml"))
            .map(Some)
    })?;

    hibernate_despite_status_checks(app)?;
    wake_by_the_primarys_service(app)?;

    wait_hibernation(app, Some("on"))?;
    app.annotate(&["SlimFaas/Group-"])?;
    wait_hibernation(app, None)?;

    app.fixture.kubectl(&["delete", CLUSTERS, "pg"])?;
    Ok(())
}

fn hibernate_despite_status_checks(app: &Application<'_>) -> Result<()> {
    start_instance(app, "primary")?;
    let address = app.ready_pod("primary")?.address.to_string();

    std::thread::scope(|scope| {
        let checks = scope.spawn(|| run_client(app, "poll", &address));
        app.form_group(IDLE)?;
        wait_hibernation(app, Some("on"))?;
        ensure!(!checks.is_finished(), "the status checks ended too early");

        app.fixture.kubectl(&["delete", "pod", "pg-primary"])?;
        app.wait_asleep()
    })
}

/// The replica is ready first, and must not get the connection.
fn wake_by_the_primarys_service(app: &Application<'_>) -> Result<()> {
    std::thread::scope(|scope| {
        let client = scope.spawn(|| run_client(app, "ask", &app.dns_name("pg-rw")));
        wait_hibernation(app, None)?;
        start_instance(app, "replica")?;
        start_instance(app, "primary")?;

        let role = client.join().expect("the client does not panic")?;
        ensure!(role.trim() == "primary", "pg-rw led to {role:?}");
        Ok(())
    })
}

fn run_client(app: &Application<'_>, action: &str, host: &str) -> Result<String> {
    app.installation
        .run_client(&["python-groups", "instance.py", action, host])
}

fn wait_hibernation(app: &Application<'_>, expected: Option<&str>) -> Result<()> {
    wait(&format!("hibernation is {expected:?}"), TIMEOUT, || {
        let cluster = app.fixture.get("cluster", "pg")?;
        let found = cluster["metadata"]["annotations"]["cnpg.io/hibernation"].as_str();
        ensure!(found == expected, "{cluster}");
        Ok(Some(()))
    })
}

/// Creates a pod of the Cluster, and waits until it is ready.
fn start_instance(app: &Application<'_>, role: &str) -> Result<()> {
    let cluster = app.fixture.get("cluster", "pg")?;
    let owner = json!({
        "apiVersion": cluster["apiVersion"], "kind": "Cluster", "name": "pg",
        "uid": cluster["metadata"]["uid"], "controller": true,
    });
    let container = json!({
        "name": "postgres", "image": "host",
        "command": ["python-groups", "instance.py", "serve", role],
        "ports": [{"name": "postgresql", "containerPort": 5432}],
        "readinessProbe": {"tcpSocket": {"port": 8000}, "periodSeconds": 2, "timeoutSeconds": 10},
    });
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": format!("pg-{role}"),
            "labels": {"app": role, "cnpg.io/cluster": "pg", "cnpg.io/instanceRole": role},
            "ownerReferences": [owner],
        },
        "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]},
    });
    app.installation.programs.mount_into(&mut pod["spec"])?;

    wait("the pod is created", TIMEOUT, || {
        app.fixture.apply(&pod.to_string()).map(Some)
    })?;
    wait("the pod is ready", TIMEOUT, || {
        app.ready_pod(role).map(Some)
    })?;
    Ok(())
}
