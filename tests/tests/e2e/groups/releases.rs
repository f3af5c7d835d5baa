//! Releases by Helm 4 and kubectl that arrive during sleep.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;

use super::application::{Application, IDLE};
use super::site::{Site, wait_asleep};
use crate::e2e::helm::{helm, release};

const BROKEN: Site = Site {
    web_image: "missing:dev",
    ..Site::FIRST
};

pub(super) fn helm_works_as_without_sleep(app: &Application<'_>) -> Result<()> {
    let fixture = app.fixture;
    app.form_group(IDLE)?;

    // Helm would take a Deployment at zero replicas for ready.
    let error = release(fixture, &BROKEN.yaml(app), &["--wait", "--timeout=60s"])
        .err()
        .context("the broken first release has succeeded")?;
    ensure!(error.to_string().contains("not ready"), "{error}");
    release(fixture, &Site::FIRST.yaml(app), &["--wait"])?;
    wait_asleep(app)?;

    let second = Site {
        web_version: 1,
        db_replicas: 2,
        ..Site::FIRST
    };
    release(fixture, &second.yaml(app), &["--wait"])?;
    second.wake_whole(app)?;
    wait_asleep(app)?;

    helm(fixture, &["rollback", "web", "--wait"])?;
    Site::FIRST.wake_whole(app)?;
    wait_asleep(app)?;

    // Only pods of the former version can answer.
    release(fixture, &BROKEN.yaml(app), &[])?;
    app.wait_serving("/hello/x")?;
    helm(fixture, &["rollback", "web", "--wait"])?;
    Site::FIRST.wake_whole(app)
}

pub(super) fn kubectl_loses_nothing_and_has_the_last_word(app: &Application<'_>) -> Result<()> {
    kubectl(app, "apply", &Site::FIRST.yaml(app))?;
    app.form_group(IDLE)?;
    wait_asleep(app)?;

    // The exported objects have the zeros and the suspension of the sleep.
    let export = ["get", "deployments,statefulsets,cronjobs", "--output=json"];
    let mut exported: Value = serde_json::from_str(&app.fixture.kubectl(&export)?)?;
    for object in exported["items"].as_array_mut().context("a List")? {
        let name = object["metadata"]["name"].take();
        let annotations = json!({"SlimFaas/SafeToStop": "true"});
        object["metadata"] = json!({"name": name, "annotations": annotations});
    }
    kubectl(app, "replace", &exported.to_string())?;
    Site::FIRST.wake_whole(app)?;
    wait_asleep(app)?;

    let reduced = Site {
        db_replicas: 0,
        suspend: true,
        ..Site::FIRST
    };
    kubectl(app, "apply", &reduced.yaml(app))?;
    reduced.wake_whole(app)?;

    // Once the records are gone, no write of a gateway can follow.
    app.annotate(&["SlimFaas/Group-"])?;
    reduced.wait_restored(app)
}

fn kubectl(app: &Application<'_>, verb: &str, manifests: &str) -> Result<()> {
    let scratch = Scratch::new("manifests")?;
    let path = scratch.path().join("site.yaml");
    std::fs::write(&path, manifests)?;

    let file = format!("--filename={}", path.display());
    app.fixture.kubectl(&[verb, "--validate=false", &file])?;
    Ok(())
}
