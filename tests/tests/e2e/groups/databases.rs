//! Flask and PostgreSQL in groups whose database must not be scaled to zero.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::objects;

use super::application::{Application, IDLE};
use super::shop::{self, POSTGRES, WEB};
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::pods::is_stopped;

pub(super) fn an_empty_dir_keeps_its_rows(app: &Application<'_>) -> Result<()> {
    stays_up_until_consent(app, |spec| {
        spec["volumeClaimTemplates"] = json!([]);
        spec["template"]["spec"]["volumes"] = json!([{"name": "data", "emptyDir": {}}]);
    })
}

pub(super) fn a_claim_that_scaling_deletes_keeps_its_rows(app: &Application<'_>) -> Result<()> {
    stays_up_until_consent(app, |spec| {
        spec["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
    })
}

/// `edit` changes the spec of PostgreSQL's StatefulSet.
fn stays_up_until_consent(app: &Application<'_>, edit: fn(&mut Value)) -> Result<()> {
    let mut postgres = objects(POSTGRES)?;
    let set = postgres
        .iter_mut()
        .find(|object| object["kind"] == "StatefulSet");
    edit(&mut set.context("PostgreSQL has a StatefulSet")?["spec"]);
    let postgres: Vec<_> = postgres.iter().map(Value::to_string).collect();

    deploy_with_row(app, &postgres.join("\n---\n"))?;
    let database = app.ready_pod("postgres")?;
    app.form_group(IDLE)?;

    wait("the web tier sleeps", TIMEOUT, || {
        Ok(app
            .fixture
            .list("pods", "app=web")?
            .is_empty()
            .then_some(()))
    })?;
    // The database would stop next. An immediate request would cancel that stop, and hide it.
    let web_stopped = Instant::now();
    wait("the stop is over", TIMEOUT, || {
        let is_stopped = app.fixture.replicas("statefulset", "postgres")? == 0;
        Ok((is_stopped || web_stopped.elapsed() > 3 * IDLE).then_some(()))
    })?;
    ensure!(shop::rows(app)?.contains("order"), "the row is lost");
    ensure!(
        app.ready_pod("postgres")?.uid == database.uid,
        "the database was replaced"
    );

    let metadata = json!({"annotations": {"SlimFaas/SafeToStop": "true"}});
    let patch = json!({"spec": {"template": {"metadata": metadata}}}).to_string();
    app.fixture
        .kubectl(&["patch", "statefulset/postgres", "--patch", &patch])?;
    app.wait_asleep()
}

pub(super) fn a_pool_does_not_keep_its_database_from_freezing(app: &Application<'_>) -> Result<()> {
    deploy_with_row(app, POSTGRES)?;
    let pods = [
        ("web", app.ready_pod("web")?),
        ("postgres", app.ready_pod("postgres")?),
    ];
    app.annotate(&["SlimFaas/FreezeSeconds=3600"])?;
    app.form_group(IDLE)?;

    let cluster = &app.installation.gateway.agents().cgroup;
    for _ in 0..2 {
        wait("both pods are frozen", TIMEOUT, || {
            for (member, pod) in &pods {
                ensure!(is_stopped(&pod.cgroup(cluster)?)?, "{member} runs");
            }
            Ok(Some(()))
        })?;
        app.report("frozen");

        // The query uses the pool's open connection, so no new connection thaws the database.
        ensure!(shop::rows(app)?.contains("order"), "the row is lost");
    }

    for (member, before) in &pods {
        let after = app.ready_pod(member)?;
        ensure!(
            after.uid == before.uid && after.restarts == before.restarts,
            "{member} was restarted"
        );
    }
    Ok(())
}

fn deploy_with_row(app: &Application<'_>, postgres: &str) -> Result<()> {
    app.deploy(&[WEB, postgres])?;
    app.wait_serving("/rows")?;
    shop::add_row(app, "order")
}
