//! `cargo xtask test --all`: every test that is not left to `--soak`, in independent parts.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::ValueEnum;
use xtask::binaries::gateway_and_agent;
use xtask::cargo::{BINARY, cargo, in_repository, repository, target_dir};
use xtask::packages;

use super::debug_build::{self, DebugBuild};
use super::nextest::{Nextest, Provision};
use super::steps::Steps;
use super::{presubmit, quick, simulation};

/// Upper limit for the instructions per call of the release build, with 3 % to spare. Lower it
/// after an improvement.
const INSTRUCTIONS_MAX: &str = "46300";

/// A part of `--all`. Parts are independent of each other, and those after `simulation` test the
/// release build. All but `quick` have a profile of their name in `.config/nextest.toml`.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum TestPart {
    /// The tests of `cargo xtask test`
    Quick,
    /// Lints, loopback, manifests, eBPF on this kernel, the quick start and `slimfaas test`
    Presubmit,
    /// More seeds, planted bugs, doc tests, the fuzz targets, and the client for macOS and Windows
    Simulation,
    /// Hostile clients, protocol conformance, and instructions per call
    Proxy,
    /// Real browsers, web applications, Prometheus, Docker Compose, and other kernels
    Ecosystem,
    /// Crashes, partitions, disk faults, outages and full queues, for the store and the Kafka connector
    Durability,
    /// The end-to-end tests on a Kubernetes cluster
    Cluster,
    /// Upgrades, drains and releases on a Kubernetes cluster, while clients call
    Operations,
}

/// Runs `parts`. A failed part does not stop the others.
pub(super) fn run(steps: &Steps, parts: &[TestPart]) -> Result<()> {
    let nextest = Nextest::new()?;

    for part in parts {
        match part {
            TestPart::Quick => {
                quick::run(steps, DebugBuild::Linted);
            }
            TestPart::Presubmit => {
                presubmit::run(steps, &nextest);
            }
            TestPart::Simulation => {
                steps.run("fuzz targets", build_fuzz_targets);
                steps.run("doc tests", || {
                    packages::run(&mut DebugBuild::Workspace.test(&["--doc"]))
                });
                steps.run("client for macOS and Windows", check_client);
                steps.run("long simulations", || simulation::long(&nextest));
            }
            TestPart::Proxy => {
                run_profile(steps, &nextest, "proxy", &[Provision::EbpfPrograms]);
                steps.run("instructions per call", count_instructions);
            }
            TestPart::Ecosystem => {
                let provisions = [Provision::EbpfPrograms, Provision::Image];
                run_profile(steps, &nextest, "ecosystem", &provisions);
            }
            TestPart::Durability => {
                run_profile(steps, &nextest, "durability", &[Provision::Connector]);
            }
            TestPart::Cluster => {
                let provisions = [Provision::Connector, Provision::Cluster(&[])];
                run_profile(steps, &nextest, "cluster", &provisions);
            }
            TestPart::Operations => {
                run_profile(steps, &nextest, "operations", &[Provision::Cluster(&[])]);
            }
        }
    }
    Ok(())
}

/// Runs the suites of a nextest profile against the release build.
fn run_profile(steps: &Steps, nextest: &Nextest, profile: &str, provisions: &[Provision<'_>]) {
    steps.run(&format!("{profile} suites"), || {
        let arguments = ["--test=*", "--profile", profile];
        nextest.run(&gateway_and_agent()?, &arguments, provisions)
    });
}

fn count_instructions() -> Result<()> {
    const BENCH: &str = "slimfaas-bench";
    packages::run(&mut DebugBuild::Workspace.build(&["--bin", BENCH]))?;

    let mut bench = Command::new(debug_build::binary(BENCH));
    bench.args(["instructions", "--at-most", INSTRUCTIONS_MAX]);
    packages::run(bench.env(BINARY, gateway_and_agent()?))
}

/// Type-checks the client for the systems whose binaries cannot be linked here. One command for both
/// shares their build scripts and macros.
fn check_client() -> Result<()> {
    const TARGETS: [&str; 2] = ["aarch64-apple-darwin", "x86_64-pc-windows-msvc"];
    let mut rustup = in_repository(Path::new("rustup"));
    packages::run(rustup.args(["target", "add"]).args(TARGETS))?;

    let c_tool = repository().join("xtask/empty-object.sh");
    let mut check = cargo(&["check", "--package=kubectl-slimfaas"]);
    check
        .args(TARGETS.map(|target| format!("--target={target}")))
        .env("CARGO_TARGET_DIR", target_dir().join("client"))
        .env("TARGET_CC", &c_tool)
        .env("TARGET_AR", &c_tool);
    packages::run(&mut check)
}

/// Builds the entry points of libFuzzer, which only `--soak` runs.
fn build_fuzz_targets() -> Result<()> {
    let targets = ["--bins", "--features=slimfaas-fuzz/libfuzzer"];
    packages::run(&mut DebugBuild::Workspace.build(&targets))
}
