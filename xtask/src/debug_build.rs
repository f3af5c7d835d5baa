//! The debug build that `cargo xtask up` and `cargo xtask test` share.
//!
//! Cargo compiles a crate again if its profile, its features or its compiler differ, so all commands
//! of this build come from here.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use xtask::cargo::{cargo, in_repository, target_dir};
use xtask::packages::output;

/// The Cargo option that passes `--deny warnings` to clippy.
const DENY_WARNINGS: &str =
    "--config=env.CLIPPY_ARGS='--deny__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__'";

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
    manifest_path: Option<PathBuf>,
    executable: Option<PathBuf>,
    profile: Option<ArtifactProfile>,
}

#[derive(Deserialize)]
struct ArtifactProfile {
    test: bool,
}

/// Returns the options that select this build, for Cargo and cargo-nextest.
///
/// The build is also the lint, since `cargo clippy` would check all dependencies a second time. That
/// of all members checks their documentation too.
pub(crate) fn options(members: Members) -> &'static [&'static str] {
    match members {
        Members::Default => &[
            "--config=build.rustc-workspace-wrapper='clippy-driver'",
            DENY_WARNINGS,
        ],
        Members::All => &[
            "--config=build.rustc-workspace-wrapper='xtask/clippy-and-rustdoc.sh'",
            DENY_WARNINGS,
            "--workspace",
        ],
    }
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

/// Returns a command for each executable that `cargo_test` would run, and builds them if necessary.
///
/// Unlike Cargo, the caller can run them at the same time, and beside another build.
pub(crate) fn test_executables(cargo_test: &mut Command) -> Result<Vec<Command>> {
    let messages = output(cargo_test.args(["--no-run", "--message-format=json"]))?;

    let mut commands = Vec::new();
    for line in messages.lines() {
        let message = serde_json::from_str(line).context("unexpected output of Cargo")?;
        let CargoMessage {
            manifest_path: Some(manifest),
            executable: Some(executable),
            profile: Some(ArtifactProfile { test: true }),
        } = message
        else {
            continue;
        };

        let package_dir = manifest.parent().context("a manifest has a directory")?;
        let mut command = in_repository(&executable);
        command.current_dir(package_dir);
        command.env("CARGO_MANIFEST_DIR", package_dir);
        commands.push(command);
    }

    ensure!(!commands.is_empty(), "{cargo_test:?} built no tests");
    Ok(commands)
}
