//! Cargo commands, and the directories that they use.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::packages::{path_variable, run};
use crate::terminal::coloured;

/// Names a gateway binary to use instead of building one. Black-box suites read it too.
pub const BINARY: &str = "SLIMFAAS_BIN";
/// Names a Kafka connector that is not beside [`BINARY`]. Black-box suites read it too.
pub const CONNECTOR_BINARY: &str = "SLIMFAAS_KAFKA_BIN";

/// The root of the repository that this tool was built from.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("xtask is a directory of the repository")
        .to_owned()
}

/// Returns Cargo's target directory.
pub fn target_dir() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR")
        .map_or_else(|| repository().join("target"), |dir| repository().join(dir))
}

/// Returns a command for the Cargo that runs this tool.
pub fn cargo(arguments: &[&str]) -> Command {
    let mut command = in_repository(&path_variable("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments);
    command
}

/// Returns a command that runs a package's binary. Arguments that are added go to the binary.
pub fn run_package(name: &str) -> Command {
    cargo(&["run", "--quiet", "--package", name, "--"])
}

/// Returns a command for Cargo or one of its plugins, to run in the repository's root.
pub fn in_repository(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command.current_dir(repository()).stdin(Stdio::null());

    // `cargo run` describes its package to this tool. ring's build script would take that for a
    // change, and most of the gateway's dependencies would be built again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command.env_remove("OUT_DIR");

    if coloured() {
        command.env("CARGO_TERM_COLOR", "always");
    }
    command
}

/// Builds `binaries` with a Cargo profile; returns the path of the first.
///
/// # Errors
/// When the build fails.
pub fn build_optimized(profile: &str, binaries: &[&str]) -> Result<PathBuf> {
    let mut build = cargo(&["build", "--profile", profile]);
    for binary in binaries {
        let package = match *binary {
            "slimfaas" => "slimfaas-gateway",
            "bare-proxy" => "slimfaas-bench",
            other => other,
        };
        build.args(["--package", package, "--bin", binary]);
    }

    // The variable replaces the flags of `.cargo/config.toml`, which only tests need.
    let inherited = std::env::var_os("RUSTFLAGS").unwrap_or_default();
    run(build.env("RUSTFLAGS", inherited))?;

    Ok(target_dir().join(profile).join(binaries[0]))
}
