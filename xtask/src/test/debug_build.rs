//! The debug build, which the README's two commands and all tiers of tests share.
//!
//! Cargo compiles a crate again if its profile, its features or its compiler differ, so all commands
//! of this build come from here.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use xtask::cargo::{BINARY, cargo, in_repository, target_dir};
use xtask::packages::{output, path_variable};

/// Tests that run at once for each CPU. Most tests wait for timers or other processes.
const TESTS_PER_CPU: usize = 3;
const TESTS_AT_ONCE_MAX: usize = 16;

/// The Cargo option that compiles the workspace's crates with clippy, and checks their
/// documentation. `cargo clippy` and `cargo doc` would check all dependencies a second time.
const LINT: &str = "--config=build.rustc-workspace-wrapper='xtask/clippy-and-rustdoc.sh'";

/// A variant of the debug build. All of them share the compiled dependencies.
#[derive(Clone, Copy)]
pub(super) enum DebugBuild {
    /// The default members, as `cargo build` compiles them. A warning stops nothing.
    Plain,
    /// The default members, with the lints.
    Linted,
    /// All members, with the lints.
    Workspace,
}

impl DebugBuild {
    /// Returns the options that select this build, for Cargo and cargo-nextest.
    pub(super) fn options(self) -> &'static [&'static str] {
        match self {
            Self::Plain => &[],
            Self::Linted => &[LINT],
            Self::Workspace => &[LINT, "--workspace"],
        }
    }

    /// Returns the command that builds `targets`, such as `--bin=slimfaas`.
    pub(super) fn build(self, targets: &[&str]) -> Command {
        // There are no examples, but selecting them enables the features of dev-dependencies, as
        // `cargo test` does.
        let mut command = cargo(&["build", "--examples"]);
        command.args(self.options()).args(targets);
        command
    }

    /// Returns the command that tests `targets`.
    pub(super) fn test(self, targets: &[&str]) -> Command {
        let mut command = cargo(&["test", "--no-fail-fast"]);
        command.args(self.options()).args(targets);
        command
    }

    /// Returns a command for each executable that tests `targets`, and builds them if necessary.
    ///
    /// Unlike Cargo, the caller can run them at the same time, and beside another build.
    pub(super) fn test_commands(self, targets: &[&str]) -> Result<Vec<Command>> {
        let messages = output(
            self.test(targets)
                .args(["--no-run", "--message-format=json"]),
        )?;

        let mut commands = Vec::new();
        for line in messages.lines() {
            let message = serde_json::from_str(line).context("unexpected output of Cargo")?;
            if let CargoMessage {
                manifest_path: Some(manifest),
                executable: Some(path),
                profile: Some(ArtifactProfile { test: true }),
            } = message
            {
                commands.push(test_command(&path, &manifest));
            }
        }

        ensure!(!commands.is_empty(), "{targets:?} has no tests");

        // Cargo's order varies. In this one, the store's long tests are among the first to be popped.
        commands.sort_by(|one, other| one.get_program().cmp(other.get_program()));
        Ok(commands)
    }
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

/// Returns the command that runs a test executable as Cargo would, in the directory of `manifest`.
fn test_command(executable: &Path, manifest: &Path) -> Command {
    const THREADS: &str = "RUST_TEST_THREADS";
    let package_dir = manifest.parent().expect("a manifest has a directory");

    let mut command = in_repository(executable);
    command.current_dir(package_dir);
    command.env("CARGO_MANIFEST_DIR", package_dir);

    if std::env::var_os(THREADS).is_none() {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = (TESTS_PER_CPU * cpus).min(TESTS_AT_ONCE_MAX);
        command.env(THREADS, threads.to_string());
    }
    command
}

/// Returns the path of a binary that has been built.
pub(super) fn binary(name: &str) -> PathBuf {
    target_dir().join("debug").join(name)
}

/// Returns the gateway of this build, unless [`BINARY`] names another.
pub(super) fn gateway() -> PathBuf {
    path_variable(BINARY).unwrap_or_else(|| binary("slimfaas"))
}
