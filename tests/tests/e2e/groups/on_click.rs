//! `OnClick` refuses visitors, but not the calls of Jobs and held groups. A login check is no visitor.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::tools;

use super::application::{Application, IDLE};
use super::cron::OFF;
use super::installation::create_namespace;
use super::shop::POSTGRES;
use super::tabs::{NAVIGATION, ON_CLICK, PRESS, ensure_pressed};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::helm;

/// An inactivity timeout that no test waits for.
const LONG_IDLE: Duration = Duration::from_hours(1);

pub(super) fn a_press_starts_the_namespaces_behind_a_preview(
    preview: &Application<'_>,
) -> Result<()> {
    let api_namespace = preview.installation.add_namespace(preview.name, "api")?;
    let db_namespace = preview.installation.add_namespace(preview.name, "db")?;
    let [api, db] = [&api_namespace, &db_namespace].map(|fixture| Application {
        fixture,
        ..*preview
    });
    db.deploy(&[&link("db", "")])?;
    api.deploy(&[&link("api", &db.dns_name("db"))])?;
    preview.deploy(&[&link("web", &api.dns_name("api"))])?;

    let chain = [(preview, "web"), (&api, "api"), (&db, "db")];
    for (app, _) in chain {
        app.form_group(IDLE)?;
        app.annotate(&[ON_CLICK])?;
    }
    for (app, name) in chain {
        app.wait_asleep()?;
        app.form_group(LONG_IDLE)?;
        let answer = get(app.fixture, name, "")?;
        ensure!(answer.status == 503, "a visitor has woken {name}");
    }

    ensure_pressed(&send(preview.fixture, "web", "HEAD", PRESS)?.head()?)?;
    preview.wait_awake(&[("web".to_owned(), 1)].into())?;
    let answer = get(preview.fixture, "web", "")?.text();
    ensure!(answer == "web api db", "{answer}");

    // The hour of the hold ends early, long before the timeouts of the others.
    let group = format!("group/{}.{}", preview.name, preview.fixture.namespace);
    preview
        .installation
        .slimfaas(&["wake", &group, "--for=5s", "--no-wait"])?;
    for (app, _) in chain {
        app.wait_asleep()?;
    }
    Ok(())
}

pub(super) fn a_helm_upgrade_runs_its_migration(app: &Application<'_>) -> Result<()> {
    const SETTINGS: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}}";

    app.deploy(&[POSTGRES])?;
    helm::release(app.fixture, SETTINGS, &[])?;
    app.form_group(IDLE)?;

    // The Job connects at once, does not retry, and outlasts any grace period of the wake.
    let migration = "--command=create table if not exists orders (); select pg_sleep(20)";
    let command = ["psql", "--host=postgres", "--username=postgres", migration];
    let container = json!({"name": "migrate", "image": "host", "command": command});
    let mut pod = json!({"restartPolicy": "Never", "containers": [container]});
    app.installation.programs.mount_into(&mut pod)?;
    let hook =
        json!({"helm.sh/hook": "pre-upgrade", "helm.sh/hook-delete-policy": "hook-succeeded"});
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "migrate", "annotations": hook},
        "spec": {"backoffLimit": 0, "template": {"spec": pod}},
    });

    // During `Off`, the start for a hook lasts for a whole timeout, like that for any release.
    for (schedule, timeout) in [(OFF, IDLE), (ON_CLICK, LONG_IDLE)] {
        app.annotate(&[schedule])?;
        app.wait_asleep()?;
        app.form_group(timeout)?;

        helm::release(app.fixture, &format!("{SETTINGS}\n---\n{job}"), &[])?;
        app.wait_asleep()?;
    }
    Ok(())
}

pub(super) fn a_visitor_passes_a_login_check(app: &Application<'_>) -> Result<()> {
    app.deploy(&[&link("login", ""), &link("web", "")])?;
    app.form_group(IDLE)?;

    let outside = create_namespace(app.name, "proxy")?;
    let proxy = include_str!("manifests/login-proxy.yaml")
        .replace(
            "${NGINX}",
            &tools::find("nginx")?.canonicalize()?.to_string_lossy(),
        )
        .replace("${LOGIN}", &app.dns_name("login"))
        .replace("${WEB}", &app.dns_name("web"));
    let fixture = &outside;
    Application { fixture, ..*app }.deploy(&[&proxy])?;
    wait("nginx answers", TIMEOUT, || {
        Ok((get(&outside, "login-proxy", "")?.status == 200).then_some(()))
    })?;

    app.wait_asleep()?;
    let answer = get(&outside, "login-proxy", NAVIGATION)?;
    ensure!(
        answer.text() == "web",
        "{} {}",
        answer.status,
        answer.text()
    );
    Ok(())
}

/// Returns a workload that listens after two seconds, and calls the host `next` if there is one.
fn link(name: &str, next: &str) -> String {
    include_str!("manifests/link.yaml")
        .replace("${NAME}", name)
        .replace("${NEXT}", next)
}

fn send(fixture: &Fixture, service: &str, method: &str, headers: &str) -> Result<Connection> {
    let mut connection = Connection::open_within(fixture.service_address(service, 80)?, TIMEOUT)?;
    connection.send(format!(
        "{method} / HTTP/1.1\r\nhost: {service}\r\n{headers}\r\n"
    ))?;
    Ok(connection)
}

fn get(fixture: &Fixture, service: &str, headers: &str) -> Result<Answer> {
    send(fixture, service, "GET", headers)?.answer()
}
