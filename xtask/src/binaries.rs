//! The gateway, agent and Kafka connector for tests, benchmarks and images: named by [`BINARY`], or
//! built on demand.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use crate::architecture::Architecture;
use crate::cargo::{BINARY, CONNECTOR_BINARY, build_optimized, optimized_build, target_dir};
use crate::dist;
use crate::packages::{path_variable, run};

const ALL: [&str; 3] = ["slimfaas", "slimfaas-agent", "slimfaas-kafka"];

/// The profile with which binaries are built.
#[derive(Clone, Copy)]
pub enum Build {
    /// The profile for tests: optimized, in a fifth of the build time of `Dist`.
    Release,
    /// The profile for images and benchmarks; see [`dist`].
    Dist,
}

impl Build {
    fn cargo_profile(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::Dist => dist::DIST,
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
        None => build_optimized("release", &["slimfaas", "slimfaas-agent"], ""),
    }
}

/// Builds the gateway, the agent and the Kafka connector for a release, and returns their
/// directory. It uses neither a binary that a variable names, nor an earlier PGO profile.
pub fn build_all(build: Build, architecture: Architecture) -> Result<PathBuf> {
    let profile = build.cargo_profile();

    // A PGO profile fits only the architecture that recorded it.
    if architecture != Architecture::HOST {
        let mut command = optimized_build(profile, &ALL, "");
        architecture.select(&mut command);
        run(&mut command)?;
        return Ok(target_dir().join(architecture.rust_target()).join(profile));
    }

    match build {
        Build::Release => {
            build_optimized(profile, &ALL, "")?;
        }
        Build::Dist => {
            let [gateway, others @ ..] = ALL;
            dist::discard_profile()?;
            dist::build(gateway)?;
            build_optimized(profile, &others, "")?;
        }
    }
    Ok(target_dir().join(profile))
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
    match build {
        Build::Release => build_optimized("release", &[name], ""),
        Build::Dist => dist::build(name),
    }
}
