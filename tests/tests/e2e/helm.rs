//! Helm, as the owner of an application uses it.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;

use super::fixture::Fixture;

/// Runs Helm in the fixture's namespace.
pub(super) fn helm(fixture: &Fixture, arguments: &[&str]) -> Result<()> {
    let output = Command::new(tools::find("helm")?)
        .args(arguments)
        .args(["--namespace", &fixture.namespace])
        .output()?;
    ensure!(output.status.success(), "helm {arguments:?}: {output:?}");
    Ok(())
}

/// Installs or upgrades the release `web` from a chart with one manifest.
pub(super) fn release(fixture: &Fixture, manifest: &str, flags: &[&str]) -> Result<()> {
    let scratch = Scratch::new("chart")?;
    let chart = scratch.path();
    fs::create_dir(chart.join("templates"))?;
    fs::write(chart.join("templates/web.yaml"), manifest)?;
    fs::write(
        chart.join("Chart.yaml"),
        "{apiVersion: v2, name: web, version: 1.0.0}",
    )?;

    let chart = chart.to_str().context("the path is not UTF-8")?;
    helm(
        fixture,
        &[&["upgrade", "--install", "web", chart], flags].concat(),
    )
}
