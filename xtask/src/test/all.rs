//! `cargo xtask test --all`: every test that is not left to `--soak`, in parts of under an hour.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use clap::ValueEnum;
use xtask::binaries::gateway_and_agent;
use xtask::cargo::{BINARY, CONNECTOR_BINARY, cargo, repository, target_dir};
use xtask::interrupts;
use xtask::packages::path_variable;
use xtask::terminal::line;
use xtask::tools::ensure_prebuilt;

use super::debug_build::{self, DebugBuild};
use super::records::PartRecords;
use super::steps::{Step, Steps};
use super::suites::SuiteRunner;
use super::targets::{COMPAT, COMPOSE, E2E, KERNEL, SUITES, Targets};
use super::{audit, presubmit, quick, simulation};

/// Upper limit for the instructions per call of the release build, with 3 % to spare. Lower it
/// after an improvement.
const INSTRUCTIONS_MAX: &str = "18680";

/// A part of `--all`. Parts are independent of each other, and those after `simulation` test the
/// release build.
#[derive(Clone, Copy, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum TestPart {
    /// The tests of `cargo xtask test`
    Quick,
    /// Lints, loopback, manifests, eBPF on this kernel, the quick start and `slimfaas test`
    Presubmit,
    /// More seeds, planted bugs, doc tests, the fuzz targets, and the client for macOS and Windows
    Simulation,
    /// Hostile clients on both HTTP paths, protocol conformance, and instructions per call
    Proxy,
    /// Real browsers, web applications, Prometheus, Docker Compose, and other kernels
    Ecosystem,
    /// Crashes, partitions, disk faults, outages and full queues, for the store and the Kafka connector
    Durability,
    /// The end-to-end tests on a Kubernetes cluster
    Cluster,
}

impl TestPart {
    fn name(self) -> &'static str {
        self.into()
    }

    /// Runs the part's steps, which report their results to `steps`.
    fn run(self, steps: &Steps, targets: &Targets, runner: &SuiteRunner) {
        match self {
            Self::Quick => {
                quick::run(steps, targets, DebugBuild::Linted);
            }
            Self::Presubmit => {
                presubmit::run(steps, targets, runner);
            }
            Self::Simulation => {
                steps.run("fuzz targets", |step| build_fuzz_targets(step, targets));
                steps.run("doc tests", |step| {
                    step.tests(&mut DebugBuild::Workspace.test(&["--doc"]))
                });
                steps.run("client for macOS and Windows", check_client);
                steps.run("long simulations", simulation::long);
            }
            Self::Proxy => {
                if let Some(gateway) = steps.run("release build", |_| gateway_and_agent()) {
                    steps.run("instructions per call", |step| {
                        count_instructions(step, &gateway)
                    });
                    self.run_suites(steps, runner, &[COMPAT, "hostile", "protocol"]);
                }
            }
            Self::Ecosystem => {
                let suites = [
                    "applications",
                    "dashboard",
                    "fastapi",
                    "promql",
                    COMPOSE,
                    KERNEL,
                ];
                self.run_suites(steps, runner, &suites);
            }
            Self::Durability => self.run_suites(steps, runner, &["crash", "kafka", "queue"]),
            Self::Cluster => self.run_suites(steps, runner, &[E2E]),
        }
    }

    fn run_suites(self, steps: &Steps, runner: &SuiteRunner, suites: &[&str]) {
        steps.run(&format!("{} suites", self.name()), |step| {
            runner.run(step, &gateway_and_agent()?, suites, &[])
        });
    }
}

/// Runs the parts that have not passed for the present files. If none fails, it verifies that
/// together they have run every test.
pub(super) fn run_remaining(steps: &Steps, targets: &Targets) -> Result<()> {
    let records = open_records()?;

    let mut remaining = Vec::new();
    for &part in TestPart::value_variants() {
        if records.passed_tests(part.name()).is_some() {
            line(&format!("{} has passed for these files", part.name()));
        } else {
            remaining.push(part);
        }
    }
    run_parts(steps, targets, &remaining)?;

    steps.run("every test passed", |_| audit::check(all_passed_tests()?));
    Ok(())
}

/// Runs `parts`, and records those that pass. A failed part does not stop the others.
pub(super) fn run_parts(steps: &Steps, targets: &Targets, parts: &[TestPart]) -> Result<()> {
    let runner = SuiteRunner::new()?;

    for part in parts {
        let records = open_records()?;
        records.forget(part.name())?;

        let part_steps = Steps::without_skipping();
        part.run(&part_steps, targets, &runner);
        // An interrupted part has left out steps, none of which counts as failed.
        interrupts::check()?;

        if open_records()? != records {
            line(&format!(
                "files have changed meanwhile, so --all will repeat {}",
                part.name()
            ));
        } else if part_steps.have_passed() {
            records.record(part.name(), &part_steps.executed())?;
        }
        steps.append(part_steps);
    }
    Ok(())
}

/// Returns the records for the working tree. Tests also read the documentation, so every file counts.
fn open_records() -> Result<PartRecords> {
    let root = repository();
    let names = crate::tidy::tracked_files(&root)?;
    let mut files: Vec<_> = names.iter().map(|name| root.join(name)).collect();
    files.extend(path_variable(BINARY));
    files.extend(path_variable(CONNECTOR_BINARY));

    PartRecords::open(&target_dir().join("passed"), files, std::env::vars_os())
}

fn all_passed_tests() -> Result<Vec<String>> {
    let records = open_records()?;

    let mut tests = Vec::new();
    for part in TestPart::value_variants() {
        let name = part.name();
        let passed = records.passed_tests(name).with_context(|| {
            format!("the part {name} has not passed; --all repeats only such parts")
        })?;
        tests.extend(passed);
    }

    // Some suites run in several parts, and a surplus run could hide another test of the same name.
    // Unit tests with equal paths belong to different crates.
    tests.sort();
    tests.dedup_by(|test, previous| test == previous && is_in_suite(test));
    Ok(tests)
}

fn is_in_suite(test: &str) -> bool {
    let Some((first_module, _)) = test.split_once("::") else {
        return false;
    };
    SUITES.contains(&first_module) && !test.contains("tests::")
}

fn count_instructions(step: &Step, gateway: &Path) -> Result<()> {
    const BENCH: &str = "slimfaas-bench";
    step.check(&mut DebugBuild::Workspace.build(&["--bin", BENCH]))?;

    let mut bench = Command::new(debug_build::binary(BENCH));
    bench.args(["instructions", "--at-most", INSTRUCTIONS_MAX]);
    step.check(bench.env(BINARY, gateway))
}

/// Type-checks the client for the systems whose binaries cannot be linked here. One command for both
/// shares their build scripts and macros.
fn check_client(step: &Step) -> Result<()> {
    let c_tool = repository().join("xtask/empty-object.sh");

    let mut check = cargo(&["check", "--package=kubectl-slimfaas"]);
    check
        .arg("--target=aarch64-apple-darwin")
        .arg("--target=x86_64-pc-windows-msvc")
        .env("CARGO_TARGET_DIR", target_dir().join("client"))
        .env("RUSTC", ensure_prebuilt("cross-rustc")?)
        .env("TARGET_CC", &c_tool)
        .env("TARGET_AR", &c_tool);
    step.check(&mut check)
}

/// Builds the entry points of libFuzzer, which only `--soak` runs.
fn build_fuzz_targets(step: &Step, targets: &Targets) -> Result<()> {
    let mut build = DebugBuild::Workspace.build(&["--features=slimfaas-fuzz/libfuzzer"]);
    for target in &targets.fuzz_targets {
        build.args(["--bin", target]);
    }
    step.check(&mut build)
}
