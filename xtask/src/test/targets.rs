//! Assigns every target of `cargo metadata` to the step that runs it, so that no test can be
//! forgotten.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use xtask::cargo::{cargo, repository};
use xtask::packages::output;

use crate::debug_build::Members;

/// The black-box suites in `tests/tests`. Their scheduling rules are in `.config/nextest.toml`.
pub(super) const SUITES: &[&str] = &[
    LOOPBACK,
    "compat",
    "protocol",
    "fastapi",
    "applications",
    "dashboard",
    "manifests",
    "promql",
    "kafka",
    "hostile",
    "crash",
    KERNEL,
    E2E,
];
/// The suite that needs nothing but the gateway.
pub(super) const LOOPBACK: &str = "loopback";
/// The suite that loads eBPF programs.
pub(super) const KERNEL: &str = "kernel";
/// The suite that needs Kubernetes.
pub(super) const E2E: &str = "e2e";
/// The tests of `tests/sim` that take minutes of CPU time.
pub(super) const SIMULATION: &str = "simulation";

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    workspace_default_members: Vec<String>,
}

impl Metadata {
    fn read() -> Result<Self> {
        let json = output(&mut cargo(&["metadata", "--no-deps", "--format-version=1"]))?;
        serde_json::from_str(&json).context("unexpected output of cargo metadata")
    }

    /// Describes each package of the repository that is outside the workspace.
    fn missing_members(&self) -> Result<Vec<String>> {
        let files = crate::tidy::tracked_files(&repository())?;

        let mut missing = Vec::new();
        for file in files.iter().filter(|file| file.ends_with("/Cargo.toml")) {
            let mut manifests = self.packages.iter().map(|package| &package.manifest_path);
            if !manifests.any(|manifest| manifest.ends_with(file)) {
                missing.push(format!("{file}, which is not a member of the workspace"));
            }
        }
        Ok(missing)
    }
}

#[derive(Deserialize)]
struct Package {
    id: String,
    name: String,
    manifest_path: PathBuf,
    targets: Vec<CargoTarget>,
}

#[derive(Deserialize)]
struct CargoTarget {
    name: String,
    kind: Vec<String>,
    src_path: PathBuf,
    #[serde(default, rename = "required-features")]
    required_features: Vec<String>,
}

/// The step that is responsible for a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    /// Libraries and binaries, selected by `--lib --bins`.
    UnitTests,
    /// Integration tests of a crate, which run with the unit tests.
    IntegrationTests,
    Simulation,
    Suites,
    Fuzzing,
    /// Benchmarks, build scripts and the eBPF programs, which are only compiled.
    Build,
}

/// Returns `None` if no step would run the tests of the target. `has_tests`: its root file contains
/// a test.
fn owner(package: &str, target: &CargoTarget, has_tests: bool) -> Option<Owner> {
    let needs_features = !target.required_features.is_empty();
    match (target.kind.first()?.as_str(), package) {
        ("bin", "slimfaas-fuzz") if !has_tests => Some(Owner::Fuzzing),
        ("bin", "slimfaas-ebpf") if !has_tests => Some(Owner::Build),
        _ if needs_features => None,
        ("bench" | "custom-build", _) if !has_tests => Some(Owner::Build),
        ("lib" | "bin", _) => Some(Owner::UnitTests),
        ("test", "slimfaas-tests") if SUITES.contains(&&*target.name) => Some(Owner::Suites),
        ("test", "slimfaas-sim") if target.name == SIMULATION => Some(Owner::Simulation),
        ("test", "slimfaas-tests" | "slimfaas-sim") => None,
        ("test", _) => Some(Owner::IntegrationTests),
        _ => None,
    }
}

/// The targets that steps have to select by name.
pub(super) struct Targets {
    pub(super) members: Members,
    pub(super) integration_tests: Vec<String>,
    pub(super) fuzz_targets: Vec<String>,
}

impl Targets {
    /// Reads the targets of `members`.
    ///
    /// Fails if any target belongs to no step, or if the repository has a package outside the
    /// workspace.
    pub(super) fn read(members: Members) -> Result<Self> {
        let metadata = Metadata::read()?;
        let mut targets = Self {
            members,
            integration_tests: Vec::new(),
            fuzz_targets: Vec::new(),
        };
        let mut unassigned = metadata.missing_members()?;

        for package in &metadata.packages {
            let is_selected =
                members == Members::All || metadata.workspace_default_members.contains(&package.id);

            for target in &package.targets {
                let contains_tests = has_tests(&target.src_path)?;
                match owner(&package.name, target, contains_tests) {
                    Some(Owner::IntegrationTests) if is_selected => {
                        targets.integration_tests.push(target.name.clone())
                    }
                    Some(Owner::Fuzzing) => targets.fuzz_targets.push(target.name.clone()),
                    // Unselected integration tests are left out, and the other steps find their
                    // targets without a list of names.
                    Some(_) => {}
                    None => unassigned.push(format!(
                        "{} `{}` of {}",
                        target.kind.join(" "),
                        target.name,
                        package.name
                    )),
                }
            }
        }

        ensure!(
            unassigned.is_empty(),
            "no step runs these targets; assign them in {}:\n  {}",
            file!(),
            unassigned.join("\n  ")
        );
        Ok(targets)
    }
}

fn has_tests(file: &Path) -> Result<bool> {
    let text =
        std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok(["#[test]", "#[tokio::test", "#[cfg(test)]"]
        .iter()
        .any(|attribute| text.contains(attribute)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(kind: &str, name: &str) -> CargoTarget {
        CargoTarget {
            name: name.into(),
            kind: vec![kind.into()],
            src_path: PathBuf::new(),
            required_features: vec![],
        }
    }

    #[test]
    fn new_tests_of_a_crate_run_without_registration() {
        assert_eq!(
            owner("slimfaas-peer", &target("test", "new"), true),
            Some(Owner::IntegrationTests)
        );
        assert_eq!(
            owner("slimfaas-new", &target("lib", "new"), true),
            Some(Owner::UnitTests)
        );
    }

    #[test]
    fn rejects_targets_that_no_step_selects() {
        let gated = CargoTarget {
            required_features: vec!["extra".into()],
            ..target("test", "planted")
        };
        for (package, target) in [
            ("slimfaas-tests", target("test", "planted")),
            ("slimfaas-sim", target("test", "planted")),
            ("slimfaas-peer", target("example", "planted")),
            ("slimfaas-peer", target("bench", "planted")),
            ("slimfaas-peer", gated),
        ] {
            assert_eq!(
                owner(package, &target, true),
                None,
                "{:?} of {package}",
                target.kind
            );
        }
    }
}
