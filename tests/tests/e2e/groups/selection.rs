//! The chart's policy selects namespaces by a label. The scenario has its own cluster-wide gateway,
//! whose policy the shared agents learn while they run.

use anyhow::{Result, ensure};
use slimfaas_tests::manifests::Renderer;

use super::application::{Application, IDLE};
use super::installation::create_namespace;
use super::site::{Site, wait_asleep};
use crate::e2e::fixture::Fixture;
use crate::e2e::labelled_release::LabelledRelease;

pub(super) fn a_label_is_enough_to_sleep(scenario: &Application<'_>) -> Result<()> {
    let gateway = create_namespace(scenario.name, "gateway")?;
    let label = format!("preview-of={}", gateway.namespace);
    let release = LabelledRelease::of(&gateway);
    let values = format!(
        "{},persistence.enabled=false,\
         policy.enabled=true,policy.matchLabels.{label},\
         policy.annotations.SlimFaas/TimeoutSecondBeforeSetReplicasMin={}",
        release.values(),
        IDLE.as_secs()
    );
    let gateway = gateway.with_chart(1, &values)?;

    let outcome = check_selection(scenario, &gateway.namespace, &label);
    drop(release);
    outcome
}

fn check_selection(scenario: &Application<'_>, gateway: &str, label: &str) -> Result<()> {
    let unlabelled = create_namespace(scenario.name, "unlabelled")?;
    let opted_out = create_namespace(scenario.name, "out")?;
    let selected = create_namespace(scenario.name, "selected")?;
    set_labels(&opted_out, &[label, "slimfaas.io/served-by=none"])?;
    set_labels(&selected, &[label])?;
    let others = [
        deploy(scenario, &unlabelled)?,
        deploy(scenario, &opted_out)?,
    ];
    let app = deploy(scenario, &selected)?;
    wait_asleep(&app)?;

    // Each way out of a sleep restores the workloads.
    app.annotate(&["SlimFaas/DryRun=true"])?;
    Site::FIRST.wait_restored(&app)?;
    app.annotate(&["SlimFaas/DryRun-"])?;
    wait_asleep(&app)?;

    set_labels(&selected, &["preview-of-"])?;
    Site::FIRST.wait_restored(&app)?;
    set_labels(&selected, &[label])?;
    wait_asleep(&app)?;

    let upgrade = [
        "upgrade",
        "slimfaas",
        "--reuse-values",
        "--namespace",
        gateway,
    ];
    Renderer::find()?.helm(&upgrade, &["clusterWide=true,policy.dryRun=true"])?;
    Site::FIRST.wait_restored(&app)?;

    // The other namespaces have been idle throughout these three sleeps.
    for other in &others {
        Site::FIRST.wait_restored(other)?;
        let web = other.fixture.get("deployment", "web")?;
        ensure!(web["metadata"]["generation"] == 1, "was scaled: {web}");
    }
    Ok(())
}

fn set_labels(fixture: &Fixture, changes: &[&str]) -> Result<()> {
    let label = ["label", "--overwrite", "namespace", &fixture.namespace];
    fixture.kubectl(&[&label, changes].concat())?;
    Ok(())
}

fn deploy<'a>(scenario: &Application<'a>, fixture: &'a Fixture) -> Result<Application<'a>> {
    let app = Application {
        fixture,
        ..*scenario
    };
    fixture.apply(&Site::FIRST.yaml(&app))?;
    Ok(app)
}
