//! The debug build that `cargo xtask up` and `cargo xtask test` share.
//!
//! Cargo compiles a crate again if its profile, its features or its compiler differ, so all commands
//! of this build come from here.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use serde::Deserialize;
use xtask::cargo::{cargo, target_dir};
use xtask::packages::output;

/// Cargo options with the effect of `cargo clippy -- --deny warnings`. A separate `cargo clippy`
/// would check all dependencies a second time.
const CLIPPY: &[&str] = &[
    "--config=build.rustc-workspace-wrapper='clippy-driver'",
    "--config=env.CLIPPY_ARGS='--deny__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__'",
];

/// A selection of the workspace's members. Cargo resolves features per selection, so all commands of
/// a run use the same one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Members {
    /// All but the Kafka connector.
    Default,
    All,
}

/// A line of Cargo's `--message-format=json`.
#[derive(Deserialize)]
struct CargoMessage {
    executable: Option<PathBuf>,
    profile: Option<ArtifactProfile>,
}

#[derive(Deserialize)]
struct ArtifactProfile {
    test: bool,
}

/// Returns the options that select this build, for Cargo and cargo-nextest.
pub(crate) fn options(members: Members) -> Vec<&'static str> {
    let mut options = CLIPPY.to_vec();
    if members == Members::All {
        options.push("--workspace");
    }
    options
}

/// Returns the command that builds `targets`, such as `--bin=slimfaas`.
pub(crate) fn build(members: Members, targets: &[&str]) -> Command {
    // There are no examples, but selecting them enables the features of dev-dependencies, as
    // `cargo test` does.
    let mut command = cargo(&["build", "--examples"]);
    command.args(options(members)).args(targets);
    command
}

/// Returns the `cargo test` command, without a selection of targets.
pub(crate) fn test(members: Members) -> Command {
    let mut command = cargo(&["test", "--no-fail-fast"]);
    command.args(options(members));
    command
}

/// Returns the path of a binary that has been built.
pub(crate) fn binary(name: &str) -> PathBuf {
    target_dir().join("debug").join(name)
}

/// Returns the executable of the integration test `name`, and builds it if necessary.
pub(crate) fn test_executable(members: Members, name: &str) -> Result<PathBuf> {
    let messages = output(build(members, &["--test", name]).arg("--message-format=json"))?;

    let mut executable = None;
    for line in messages.lines() {
        let message: CargoMessage =
            serde_json::from_str(line).context("unexpected output of cargo build")?;
        if message.profile.is_some_and(|profile| profile.test) {
            executable = message.executable;
        }
    }
    executable.with_context(|| format!("Cargo built no test named {name}"))
}
