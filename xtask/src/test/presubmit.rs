//! The checks that `.ci/run` adds to the quick tier. All use the debug build, since a release build
//! would take a third of the presubmit's time.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use xtask::cargo::target_dir;
use xtask::packages;

use super::debug_build::{self, DebugBuild};
use super::nextest::{Nextest, Provision};
use super::steps::Steps;
use super::{lints, simulation};

/// Returns `None` if a build fails. `steps` has the results of the tests.
pub(super) fn run(steps: &Steps, nextest: &Nextest) -> Option<()> {
    // Both builds write the same file, so this one comes before any test runs the other.
    let local_gateway = steps.run("build without Kubernetes", build_without_kubernetes)?;
    lints::clippy_and_rustdoc(steps)?;

    lints::run(steps);
    steps.run("further seeds", simulation::presubmit);
    steps.run("without Kubernetes", || {
        nextest.run(&local_gateway, &["--profile=without-kubernetes"], &[])
    });

    // One after the other, since each keeps two cores busy.
    let profiles: [(&str, &[Provision<'_>]); 3] = [
        ("presubmit", &[Provision::EbpfPrograms]),
        ("presubmit-cpu-bound", &[]),
        ("presubmit-cluster", &[Provision::Cluster(&[])]),
    ];
    for (profile, provisions) in profiles {
        steps.run(profile, || {
            nextest.run(&debug_build::gateway(), &["--profile", profile], provisions)
        });
    }
    Some(())
}

/// Builds the gateway of the README's first command, and returns the path of a copy.
fn build_without_kubernetes() -> Result<PathBuf> {
    let targets = ["--bin=slimfaas", "--no-default-features"];
    packages::run(&mut DebugBuild::Workspace.build(&targets))?;

    let dir = target_dir().join("without-kubernetes");
    let copy = dir.join("slimfaas");
    fs::create_dir_all(&dir)
        .and_then(|()| fs::copy(debug_build::binary("slimfaas"), &copy))
        .with_context(|| format!("cannot write {}", copy.display()))?;
    Ok(copy)
}
