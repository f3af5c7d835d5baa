//! The checks of `cargo xtask lint` and of the presubmit that run no test.

use anyhow::Result;
use xtask::cargo::{cargo, in_repository, repository, target_dir};
use xtask::{packages, tools};

use super::debug_build::DebugBuild;
use super::steps::Steps;
use crate::tidy;

/// Builds all targets, since clippy and rustdoc are part of the debug build. Returns `None` if that
/// fails.
pub(super) fn clippy_and_rustdoc(steps: &Steps) -> Option<()> {
    steps.run("clippy and rustdoc", || {
        packages::run(&mut DebugBuild::Workspace.build(&["--all-targets"]))
    })
}

/// Runs the checks that need no build.
pub(super) fn run(steps: &Steps) {
    steps.run("format", || {
        packages::run(&mut cargo(&["fmt", "--all", "--check"]))
    });
    steps.run("tidy", tidy::run);
    steps.run("dependencies", || deny(&["bans", "licenses", "sources"]));
    steps.run("book, links and workflows", book_and_workflows);
}

/// Runs these `checks` of cargo-deny.
pub(super) fn deny(checks: &[&str]) -> Result<()> {
    let mut deny = in_repository(&tools::ensure_prebuilt("cargo-deny")?);
    packages::run(deny.arg("check").args(checks))
}

fn book_and_workflows() -> Result<()> {
    let files = tidy::tracked_files(&repository())?;

    let mut mdbook = in_repository(&tools::ensure_prebuilt("mdbook")?);
    mdbook.args(["build", "docs", "--dest-dir"]);
    packages::run(mdbook.arg(target_dir().join("book")))?;

    // Files in `src` are parts of generated pages.
    let pages = files
        .iter()
        .filter(|file| file.ends_with(".md") && !file.contains("/src/"));
    let mut lychee = in_repository(&tools::ensure_prebuilt("lychee")?);
    lychee.args(["--offline", "--include-fragments", "--no-progress"]);
    packages::run(lychee.args(pages))?;

    let workflows = files
        .iter()
        .filter(|file| file.starts_with(".github/workflows/"));
    let mut actionlint = in_repository(&tools::ensure_prebuilt("actionlint")?);
    packages::run(actionlint.args(workflows))
}
