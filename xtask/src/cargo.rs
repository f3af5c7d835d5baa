//! Cargo, and the binaries that it builds of this repository.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

use crate::dist;
use crate::packages::{path_variable, run};
use crate::terminal::coloured;

/// Names a gateway binary to use instead of building one. Black-box suites read it too.
pub const BINARY: &str = "SLIMFAAS_BIN";

/// The profile of the gateway's binaries.
#[derive(Clone, Copy)]
pub enum Build {
    /// Optimized, in a fifth of the build time of `Dist`: for tests.
    Release,
    /// As images contain it and benchmarks measure it: [`dist`].
    Dist,
}

/// The root of the repository that this tool was built from.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is a directory of the repository").to_owned()
}

pub fn target_dir() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| repository().join("target"), |dir| repository().join(dir))
}

/// The cargo that runs this tool, in the repository's root.
pub fn cargo(arguments: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(repository()).stdin(Stdio::null());
    // `cargo run` describes its package to this tool. ring's build script would take that for a change, and most of the
    // gateway's dependencies would be built again.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    if coloured() {
        command.env("CARGO_TERM_COLOR", "always");
    }
    command
}

/// The gateway that [`BINARY`] names, or one built now.
pub fn gateway_binary(build: Build) -> Result<PathBuf> {
    let Some(named) = path_variable(BINARY) else { return build_binary("slimfaas", build, &[]) };
    ensure!(named.is_file(), "{BINARY} is not a file: {}", named.display());
    Ok(std::path::absolute(named)?)
}

/// The gateway that [`BINARY`] names, or an optimized one that is built now together with the agent and the Kafka connector,
/// which are beside it then. One after the other, they would take twice as long.
pub fn all_binaries() -> Result<PathBuf> {
    if path_variable(BINARY).is_none() {
        run(&mut cargo(&["build", "--release", "--package", "slimfaas-gateway", "--features", "kafka", "--bins"]))?;
        return Ok(target_dir().join("release/slimfaas"));
    }
    gateway_binary(Build::Release)
}

/// The agent beside the gateway that [`BINARY`] names, or one built now.
pub fn agent_binary(build: Build) -> Result<PathBuf> {
    binary_beside("slimfaas-agent", build, &[])
}

/// The Kafka connector beside the gateway that [`BINARY`] names, or one built now.
pub fn connector_binary(build: Build) -> Result<PathBuf> {
    binary_beside("slimfaas-kafka", build, &["--features", "kafka"])
}

fn binary_beside(name: &str, build: Build, features: &[&str]) -> Result<PathBuf> {
    let named = path_variable(BINARY).map(|gateway| gateway.with_file_name(name)).filter(|path| path.is_file());
    named.map_or_else(|| build_binary(name, build, features), |path| Ok(std::path::absolute(path)?))
}

fn build_binary(name: &str, build: Build, features: &[&str]) -> Result<PathBuf> {
    match build {
        Build::Release => {
            run(cargo(&["build", "--release", "--package", "slimfaas-gateway", "--bin", name]).args(features))?;
            Ok(target_dir().join("release").join(name))
        }
        Build::Dist => dist::build(name, features),
    }
}
