//! The seeds that each tier simulates. `docs/internals/simulation.md` describes the simulations.

use std::ops::RangeInclusive;
use std::process::Command;

use anyhow::Result;
use xtask::cargo::cargo;
use xtask::packages;

use super::debug_build::{self, DebugBuild};
use super::nextest::Nextest;

/// The binary that simulates clusters. A seed takes several seconds of CPU time.
const CLUSTERS: &str = "slimfaas-sim";
/// The binary that simulates groups. A seed takes less than a second of CPU time.
const GROUPS: &str = "slimfaas-sleep-sim";
/// The Cargo options that select both binaries.
pub(super) const BINARIES: [&str; 4] = ["--bin", CLUSTERS, "--bin", GROUPS];

/// Runs the seeds of the quick tier. [`BINARIES`] must have been built.
pub(super) fn short() -> Result<()> {
    // Every fourth seed has keyed, ordered and delayed calls.
    simulate(CLUSTERS, 4..=5)?;
    simulate_promise(1..=50)?;
    simulate(GROUPS, 1..=10)
}

/// Runs the seeds that the presubmit adds. [`BINARIES`] must have been built.
pub(super) fn presubmit() -> Result<()> {
    simulate(CLUSTERS, 1..=3)?;
    simulate(GROUPS, 11..=20)
}

/// Runs the seeds that `--all` adds, and the tests that search for planted bugs.
pub(super) fn long(nextest: &Nextest) -> Result<()> {
    // These make a seed more than twice as fast, which pays for their compilation only here.
    const OPTIMIZATIONS: [&str; 2] = [
        "--config=profile.dev.package.redb.opt-level=1",
        "--config=profile.dev.package.slimfaas-sim.opt-level=2",
    ];
    let mut arguments = vec!["--profile=simulation", "--test=simulation"];
    arguments.extend(OPTIMIZATIONS);
    nextest.run(&debug_build::gateway(), &arguments, &[])?;

    packages::run(DebugBuild::Workspace.build(&BINARIES).args(OPTIMIZATIONS))?;
    simulate(CLUSTERS, 6..=80)?;
    simulate_promise(51..=2000)?;
    simulate(GROUPS, 21..=120)
}

pub(super) fn soak() -> Result<()> {
    const SEEDS: &str = "--seeds=2000";
    packages::run(of_clusters().arg(SEEDS))?;
    packages::run(of_clusters().args(["--promise", "--seeds=100000"]))?;
    packages::run(of_groups().arg(SEEDS))
}

/// Returns the command of `cargo xtask sim`, which is optimized for many seeds.
pub(crate) fn of_clusters() -> Command {
    cargo(&["run", "--profile", "sim", "--package", CLUSTERS, "--"])
}

/// Returns the command of `cargo xtask sleep-sim`. An optimized build of the Kubernetes crates would
/// take longer than it saves.
pub(crate) fn of_groups() -> Command {
    cargo(&["run", "--bin", GROUPS, "--"])
}

fn simulate(binary: &str, seeds: RangeInclusive<u32>) -> Result<()> {
    packages::run(&mut with_seeds(binary, seeds))
}

/// Simulates only the queue's state machine. A seed takes less than 0.1 seconds of CPU time.
fn simulate_promise(seeds: RangeInclusive<u32>) -> Result<()> {
    packages::run(with_seeds(CLUSTERS, seeds).arg("--promise"))
}

fn with_seeds(binary: &str, seeds: RangeInclusive<u32>) -> Command {
    let mut command = Command::new(debug_build::binary(binary));
    command.arg(format!("--seed={}", seeds.start()));
    command.arg(format!("--seeds={}", seeds.count()));
    command
}
