//! The gateway, agent and Kafka connector for tests, benchmarks and images: named by [`BINARY`], or
//! built on demand.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use crate::cargo::{BINARY, CONNECTOR_BINARY, build_optimized};
use crate::packages::path_variable;

/// The profile with which binaries are built.
#[derive(Clone, Copy)]
pub enum Build {
    /// The profile for tests: optimized, and faster to build than `Dist`.
    Release,
    /// The profile for releases and benchmarks, with full link-time optimization.
    Dist,
}

impl Build {
    fn cargo_profile(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::Dist => "dist",
        }
    }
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

/// Returns the gateway that [`BINARY`] names, or builds one with the agent beside it.
pub fn gateway_and_agent() -> Result<PathBuf> {
    match path_variable(BINARY) {
        Some(_) => gateway_binary(Build::Release),
        None => build_optimized("release", &["slimfaas", "slimfaas-agent"]),
    }
}

/// Returns the agent beside the gateway that [`BINARY`] names, or builds one.
pub fn agent_binary(build: Build) -> Result<PathBuf> {
    binary_beside("slimfaas-agent", build)
}

/// Returns the Kafka connector that [`CONNECTOR_BINARY`] names or that is beside [`BINARY`], or
/// builds one.
pub fn connector_binary(build: Build) -> Result<PathBuf> {
    match path_variable(CONNECTOR_BINARY) {
        Some(named) => Ok(std::path::absolute(named)?),
        None => binary_beside("slimfaas-kafka", build),
    }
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
    build_optimized(build.cargo_profile(), &[name])
}
