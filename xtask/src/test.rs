//! `cargo xtask test`: the tests in four tiers. `docs/internals/testing.md` describes them.
//!
//! The tiers are `quick`, `presubmit`, `all` and `soak`. They share `debug_build`, `lints`,
//! `simulation`, and `nextest`, which runs the black-box suites. `steps` prints the summary, `cgroup`
//! shares the CPUs with the test cluster, and `dockerfile` builds and tests the images.

mod all;
mod cgroup;
mod debug_build;
mod dockerfile;
mod lints;
mod nextest;
mod presubmit;
mod quick;
pub(crate) mod simulation;
mod soak;
mod steps;

use anyhow::Result;
use clap::{Args, ValueEnum};
use xtask::binaries::gateway_and_agent;
use xtask::interrupts;

use self::all::TestPart;
use self::debug_build::DebugBuild;
use self::nextest::{Nextest, Provision};
use self::soak::SoakPart;
use self::steps::Steps;

#[derive(Args)]
pub(crate) struct TestOptions {
    /// Run every part; takes over three hours on two cores, as root, after `cargo xtask tools`
    #[arg(long, conflicts_with_all = ["suites", "soak", "parts"])]
    all: bool,
    /// Run these parts of `--all`
    #[arg(long = "part", value_name = "PART", num_args = 1..)]
    #[arg(conflicts_with_all = ["suites", "soak"])]
    parts: Vec<TestPart>,
    /// Run the long tests: these parts, or all of them, which takes several hours
    #[arg(long, value_name = "PART", num_args = 0.., conflicts_with = "suites")]
    soak: Option<Vec<SoakPart>>,
    /// Run only these black-box suites, which are the files in `tests/tests`
    suites: Vec<String>,
    /// Further arguments for cargo-nextest, such as parts of test names
    #[arg(last = true, requires = "suites")]
    nextest: Vec<String>,
}

/// Runs the checks and tests that `options` select, and prints a summary. Returns whether
/// everything passed.
pub(crate) fn run(options: &TestOptions) -> Result<bool> {
    // Ctrl-C reaches the child processes too. Catching it lets them clean up before this one exits.
    interrupts::catch()?;

    let steps = Steps::new();
    if options.all {
        all::run(&steps, TestPart::value_variants())?;
    } else if !options.parts.is_empty() {
        all::run(&steps, &options.parts)?;
    } else if let Some(parts) = &options.soak {
        soak::run(&steps, parts)?;
    } else if options.suites.is_empty() {
        quick::run(&steps, DebugBuild::Plain);
    } else {
        steps.run(&options.suites.join(", "), || run_suites(options));
    }

    interrupts::check()?;
    Ok(steps.print_summary())
}

/// Runs the lints of the presubmit, which need no root. Returns whether all passed.
pub(crate) fn lint() -> bool {
    let steps = Steps::new();
    lints::run(&steps);
    lints::clippy_and_rustdoc(&steps);
    steps.print_summary()
}

/// Runs the suites that `options` name against the release build.
fn run_suites(options: &TestOptions) -> Result<()> {
    let mut arguments = Vec::new();
    let mut provisions = vec![Provision::Connector];

    for suite in &options.suites {
        arguments.extend(["--test", suite]);
        match suite.as_str() {
            "hostile" | "kernel" => provisions.push(Provision::EbpfPrograms),
            "compose" => provisions.push(Provision::Image),
            "e2e" => provisions.push(Provision::Cluster(&[])),
            _ => {}
        }
    }
    arguments.extend(options.nextest.iter().map(String::as_str));

    Nextest::new()?.run(&gateway_and_agent()?, &arguments, &provisions)
}
