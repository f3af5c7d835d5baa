//! The report takes requests from pods, and its dry run says what a consent would cost.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::application::{Application, IDLE};
use crate::e2e::cluster::{TIMEOUT, wait};

const LIMIT_RANGE: &str = "
apiVersion: v1
kind: LimitRange
metadata: {name: defaults}
spec: {limits: [{type: Container, defaultRequest: {memory: 64Mi}}]}";

pub(super) fn the_report_counts_what_a_limit_range_adds(app: &Application<'_>) -> Result<()> {
    app.fixture.apply(LIMIT_RANGE)?;
    app.deploy(&[include_str!("manifests/peer.yaml")])?;

    app.annotate(&["SlimFaas/DryRun=true", "SlimFaas/SafeToStop=true"])?;
    app.form_group(IDLE)?;
    wait("the dry run names the data", TIMEOUT, || {
        let warnings = report(app)?["Warnings"].to_string();
        ensure!(
            warnings.contains("reset its data: it runs redis"),
            "{warnings}"
        );
        Ok(Some(()))
    })?;

    app.annotate(&["SlimFaas/DryRun=false"])?;
    app.wait_asleep()?;
    let requests = report(app)?["Requests"].take();
    ensure!(requests["MemoryBytes"] == 64 << 20, "{requests}");
    Ok(())
}

/// Returns the group's entry in `slimfaas report`.
pub(super) fn report(app: &Application<'_>) -> Result<Value> {
    let output = app.installation.slimfaas(&["report", "--output=json"])?;
    let report: Value = serde_json::from_str(&output)?;

    let mut groups = report["Groups"].as_array().into_iter().flatten();
    let group = groups.find(|group| group["Namespace"] == app.fixture.namespace);
    group.cloned().context("the report lacks the group")
}
