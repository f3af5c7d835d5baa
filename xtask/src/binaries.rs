//! The gateway, agent and Kafka connector for tests, benchmarks and images: named by [`BINARY`], or
//! built on demand.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use crate::cargo::{BINARY, build_optimized};
use crate::dist;
use crate::packages::path_variable;

/// The profile with which binaries are built.
#[derive(Clone, Copy)]
pub enum Build {
    /// The profile for tests: optimized, in a fifth of the build time of `Dist`.
    Release,
    /// The profile for images and benchmarks; see [`dist`].
    Dist,
}

/// Returns the gateway that [`BINARY`] names, or builds one.
pub fn gateway_binary(build: Build) -> Result<PathBuf> {
    let Some(named) = path_variable(BINARY) else {
        return build_binary("slimfaas", build);
    };
    ensure!(
        named.is_file(),
        "{BINARY} is not a file: {}",
        named.display()
    );
    Ok(std::path::absolute(named)?)
}

/// Returns the gateway that [`BINARY`] names, or builds one with the agent and the Kafka connector
/// beside it.
pub fn all_binaries() -> Result<PathBuf> {
    match path_variable(BINARY) {
        Some(_) => gateway_binary(Build::Release),
        None => build_optimized(
            "release",
            &["slimfaas", "slimfaas-agent", "slimfaas-kafka"],
            "",
        ),
    }
}

/// Returns the agent beside the gateway that [`BINARY`] names, or builds one.
pub fn agent_binary(build: Build) -> Result<PathBuf> {
    binary_beside("slimfaas-agent", build)
}

/// Returns the Kafka connector beside the gateway that [`BINARY`] names, or builds one.
pub fn connector_binary(build: Build) -> Result<PathBuf> {
    binary_beside("slimfaas-kafka", build)
}

fn binary_beside(name: &str, build: Build) -> Result<PathBuf> {
    if let Some(gateway) = path_variable(BINARY) {
        let beside = gateway.with_file_name(name);
        if beside.is_file() {
            return Ok(std::path::absolute(beside)?);
        }
    }

    build_binary(name, build)
}

fn build_binary(name: &str, build: Build) -> Result<PathBuf> {
    match build {
        Build::Release => build_optimized("release", &[name], ""),
        Build::Dist => dist::build(name),
    }
}
