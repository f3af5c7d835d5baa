//! Changes to a gateway's release that take sleeping workloads away from it. Each scenario has its
//! own gateway.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::manifests::{Renderer, charts};

use super::application::{Application, IDLE};
use super::argo_cd::{ArgoApplication, ArgoConfig};
use super::installation::create_namespace;
use super::site::{Site, is_asleep, wait_asleep};
use crate::e2e::fixture::Fixture;
use crate::e2e::helm::helm;
use crate::e2e::labelled_release::LabelledRelease;

pub(super) fn helm_restores_what_a_release_drops(scenario: &Application<'_>) -> Result<()> {
    let gateway = create_namespace(scenario.name, "gateway")?;
    let release = LabelledRelease::of(&gateway);
    let fixture = create_namespace(scenario.name, "site")?;
    release.join(&fixture)?;
    let app = deploy(scenario, &fixture)?;

    let cluster_wide = release.values();
    upgrade(&gateway, &[&cluster_wide])?;
    wait_asleep(&app)?;

    // Without their ClusterRole, the new gateways could not restore the namespace themselves.
    upgrade(&gateway, &["clusterWide=false,agent.enabled=false"])?;
    Site::FIRST.wait_restored(&app)?;

    upgrade(&gateway, &[&cluster_wide])?;
    wait_asleep(&app)?;
    helm(&gateway, &["rollback", "slimfaas"])?;
    Site::FIRST.wait_restored(&app)
}

pub(super) fn argo_cd_restores_what_it_drops_or_deletes(scenario: &Application<'_>) -> Result<()> {
    let gateway = create_namespace(scenario.name, "gateway")?;
    let first = create_namespace(scenario.name, "dropped")?;
    let second = create_namespace(scenario.name, "kept")?;

    // Both namespaces have the label of the first commit, and one also that of the second.
    let release = LabelledRelease::of(&gateway);
    release.join(&first)?;
    release.join(&second)?;
    let next_label = format!("kept-by={}", gateway.namespace);
    second.kubectl(&["label", "namespace", &second.namespace, &next_label])?;
    let dropped = deploy(scenario, &first)?;
    let kept = deploy(scenario, &second)?;

    let spec = json!({"source": {"helm": {"valueFiles": ["own.json"]}}});
    let argo = ArgoApplication::create(ArgoConfig::Documented, &gateway.namespace, spec)?;
    let [chart, _agent] = charts();
    let mut copy = Command::new("cp");
    copy.arg("-RLT").arg(chart).arg(argo.dir());
    ensure!(copy.status()?.success(), "failed to copy the chart");

    commit_label(&argo, &release.label())?;
    wait_asleep(&dropped)?;
    wait_asleep(&kept)?;

    commit_label(&argo, &next_label)?;
    ensure!(
        is_asleep(&kept)?,
        "the hook has woken a namespace that stays"
    );
    Site::FIRST.wait_restored(&dropped)?;

    argo.delete().with_context(|| gateway.logs())?;
    Site::FIRST.wait_restored(&kept)
}

/// Deploys the site as a group, in a namespace that the shared gateways do not serve.
fn deploy<'a>(scenario: &Application<'a>, fixture: &'a Fixture) -> Result<Application<'a>> {
    let app = Application {
        fixture,
        ..*scenario
    };
    fixture.apply(&Site::FIRST.yaml(&app))?;
    app.form_group(IDLE)?;
    Ok(app)
}

fn upgrade(gateway: &Fixture, values: &[&str]) -> Result<()> {
    let common = ["image.tag=dev,image.pullPolicy=Never,services.enabled=true"];
    Renderer::find()?.install(&gateway.namespace, &[&common, values].concat())
}

fn commit_label(argo: &ArgoApplication, label: &str) -> Result<()> {
    let values = json!({
        "image": {"tag": "dev", "pullPolicy": "Never"},
        "replicas": 1,
        "agent": {"enabled": false},
        "namespaceLabel": label,
    });
    argo.commit("own.json", &values.to_string())
}
