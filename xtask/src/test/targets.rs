//! Assigns every target of `cargo metadata` to the step that runs it, so that no test can be
//! forgotten.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use xtask::cargo::cargo;
use xtask::packages::output;

/// The black-box suites in `tests/tests`. Their scheduling rules are in `.config/nextest.toml`.
pub(super) const SUITES: &[&str] = &[
    LOOPBACK,
    COMPAT,
    "protocol",
    "fastapi",
    "applications",
    "dashboard",
    MANIFESTS,
    COMPOSE,
    "promql",
    "kafka",
    "hostile",
    "crash",
    "queue",
    KERNEL,
    E2E,
    KIND,
];
/// The suite that needs nothing but the gateway.
pub(super) const COMPAT: &str = "compat";
/// The suite that renders the charts.
pub(super) const MANIFESTS: &str = "manifests";
/// The suite that needs Docker and the gateway's image.
pub(super) const COMPOSE: &str = "compose";
/// The largest suite without a cluster.
pub(super) const LOOPBACK: &str = "loopback";
/// The suite that loads eBPF programs.
pub(super) const KERNEL: &str = "kernel";
/// The suite that needs Kubernetes.
pub(super) const E2E: &str = "e2e";
/// The suite that needs Docker, kind and the internet. Only `nightly.yml` runs it.
pub(super) const KIND: &str = "kind";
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
        ("test", "slimfaas-sim" | "slimfaas-sleep-sim") if target.name == SIMULATION => {
            Some(Owner::Simulation)
        }
        ("test", "slimfaas-tests" | "slimfaas-sim") => None,
        ("test", _) => Some(Owner::IntegrationTests),
        _ => None,
    }
}

/// The targets that steps have to select by name.
pub(super) struct Targets {
    /// The `Cargo.toml` of each package that is not a default member.
    pub(super) other_manifests: Vec<PathBuf>,
    /// The integration tests of the default members.
    integration_tests: Vec<String>,
    pub(super) fuzz_targets: Vec<String>,
}

impl Targets {
    /// Returns the Cargo options that select the unit and integration tests of the default members.
    pub(super) fn unit_tests(&self) -> Vec<&str> {
        let mut options = vec!["--lib", "--bins"];
        for name in &self.integration_tests {
            options.extend(["--test", name]);
        }
        options
    }

    /// Fails if any target belongs to no step.
    pub(super) fn read() -> Result<Self> {
        let metadata = Metadata::read()?;
        let mut targets = Self {
            other_manifests: Vec::new(),
            integration_tests: Vec::new(),
            fuzz_targets: Vec::new(),
        };
        let mut unassigned = Vec::new();

        for package in &metadata.packages {
            let is_default = metadata.workspace_default_members.contains(&package.id);
            if !is_default {
                targets.other_manifests.push(package.manifest_path.clone());
            }

            for target in &package.targets {
                let contains_tests = has_tests(&target.src_path)?;
                match owner(&package.name, target, contains_tests) {
                    Some(Owner::IntegrationTests) if is_default => {
                        targets.integration_tests.push(target.name.clone())
                    }
                    Some(Owner::Fuzzing) => targets.fuzz_targets.push(target.name.clone()),
                    // The other steps find their targets without a list of names.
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
