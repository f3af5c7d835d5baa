//! The files of `deploy/` that are copies: the plain manifests, and a template of both charts.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::manifests::{charts, deploy, objects};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;

use crate::{assert_same, renderer, without_labels};

fn read_manifest(dir: &Path, name: &str) -> Result<String> {
    Ok(fs::read_to_string(dir.join(format!("{name}.yaml")))?)
}

#[test]
fn the_plain_manifests_are_up_to_date() -> Result<()> {
    if renderer("the_plain_manifests_are_up_to_date").is_none() {
        return Ok(());
    }
    let committed = deploy().join("manifests");
    let scratch = Scratch::new("manifests")?;
    let helm = tools::find("helm")?;
    let helm_dir = helm.parent().context("Helm is in a directory")?;

    let output = Command::new(committed.join("render.sh"))
        .arg(scratch.path())
        .env("PATH", format!("{}:/usr/bin:/bin", helm_dir.display()))
        .output()?;

    ensure!(output.status.success(), "{output:?}");
    for name in ["admission-policy", "slimfaas", "ingress"] {
        ensure!(
            read_manifest(&committed, name)? == read_manifest(scratch.path(), name)?,
            "{name}.yaml is outdated: run `deploy/manifests/render.sh deploy/manifests`"
        );
    }
    Ok(())
}

#[test]
fn the_plain_manifests_are_the_default_installation_with_its_policy_apart() -> Result<()> {
    let Some(renderer) = renderer("the_plain_manifests_are_the_default_installation") else {
        return Ok(());
    };
    let dir = deploy().join("manifests");
    let policy = objects(&read_manifest(&dir, "admission-policy")?)?;
    let rest = objects(&read_manifest(&dir, "slimfaas")?)?;

    let kinds: Vec<_> = policy.iter().map(|object| &object["kind"]).collect();
    assert_eq!(
        kinds,
        [
            "ValidatingAdmissionPolicy",
            "ValidatingAdmissionPolicyBinding"
        ]
    );

    let chart = objects(&renderer.chart("slimfaas", &["clusterWide=true,replicas=3"])?)?;
    assert_same(
        &without_labels([policy, rest].concat())?,
        &without_labels(chart)?,
    );
    Ok(())
}

#[test]
fn both_charts_have_the_same_admission_templates() -> Result<()> {
    let [gateway, agent] = charts().map(|chart| chart.join("templates/_admission.tpl"));
    assert_eq!(fs::read_to_string(gateway)?, fs::read_to_string(agent)?);
    Ok(())
}

/// Git on Windows checks a link out as a text file, and Argo CD and Flux reject some links.
#[test]
fn the_chart_has_no_symbolic_link() -> Result<()> {
    let mut dirs = vec![deploy().join("helm")];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            ensure!(!path.is_symlink(), "{} is a link", path.display());
            if path.is_dir() {
                dirs.push(path);
            }
        }
    }
    Ok(())
}
