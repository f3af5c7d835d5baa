//! `cargo xtask test`: the tests in four tiers. `docs/internals/testing.md` describes them.
//!
//! The tiers are `quick`, `presubmit`, `all` and `soak`. `all` consists of parts, and `records`
//! remembers which have passed. `targets` assigns every Cargo target to a step, and `audit` verifies
//! that no test was left out.
//!
//! The tiers share `debug_build`, `lints`, `simulation`, and `suites`, which runs the black-box
//! suites. `steps` counts the results, `cgroup` shares the CPUs with the test cluster, and
//! `dockerfile` builds and tests the images.

mod all;
mod audit;
mod cgroup;
mod debug_build;
mod dockerfile;
mod lints;
mod presubmit;
mod quick;
mod records;
pub(crate) mod simulation;
mod soak;
mod steps;
mod suites;
mod targets;

use anyhow::{Context, Result};
use clap::Args;
use clap::builder::PossibleValuesParser;
use rustix::process::{Resource, getrlimit, setrlimit};
use xtask::binaries::gateway_and_agent;
use xtask::interrupts;

use self::all::TestPart;
use self::debug_build::DebugBuild;
use self::soak::SoakPart;
use self::steps::Steps;
use self::suites::SuiteRunner;
use self::targets::{SUITES, Targets};

#[derive(Args)]
pub(crate) struct TestOptions {
    /// Run each part that has not passed for the present files; takes about two hours on two cores,
    /// as root, after `cargo xtask tools`
    #[arg(long, conflicts_with_all = ["suites", "soak", "parts"])]
    all: bool,
    /// Run these parts of `--all`, even if they have passed; each takes less than an hour
    #[arg(long = "part", value_name = "PART", num_args = 1..)]
    #[arg(conflicts_with_all = ["suites", "soak"])]
    parts: Vec<TestPart>,
    /// Run the long tests: these parts, or all of them, which takes several hours
    #[arg(long, value_name = "PART", num_args = 0.., conflicts_with = "suites")]
    soak: Option<Vec<SoakPart>>,
    /// Run only these black-box suites
    #[arg(value_parser = PossibleValuesParser::new(SUITES))]
    suites: Vec<String>,
    /// Further arguments for cargo-nextest, such as parts of test names
    #[arg(last = true, requires = "suites")]
    nextest: Vec<String>,
}

/// Runs the checks and tests that `options` select, and prints a summary. Returns whether
/// everything passed.
pub(crate) fn run(options: &TestOptions) -> Result<bool> {
    let targets = Targets::read()?;

    // Ctrl-C reaches the child processes too. Catching it lets them clean up before this one exits.
    interrupts::catch()?;
    raise_open_file_limit()?;

    let steps = Steps::new();
    if options.all {
        all::run_remaining(&steps, &targets)?;
    } else if !options.parts.is_empty() {
        all::run_parts(&steps, &targets, &options.parts)?;
    } else if let Some(parts) = &options.soak {
        soak::run(&steps, &targets, parts)?;
    } else if options.suites.is_empty() {
        quick::run(&steps, &targets, DebugBuild::Plain);
    } else {
        run_selected_suites(&steps, options)?;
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

/// Raises the soft limit of open files to the hard limit. The loopback suite runs in one process,
/// and needs more than the 1,024 that most users start with.
fn raise_open_file_limit() -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).context("cannot raise the limit of open files")
}

fn run_selected_suites(steps: &Steps, options: &TestOptions) -> Result<()> {
    let runner = SuiteRunner::new()?;
    let suites: Vec<&str> = options.suites.iter().map(String::as_str).collect();

    if let Some(gateway) = steps.run("release build", |_| gateway_and_agent()) {
        steps.run(&suites.join(", "), |step| {
            runner.run(step, &gateway, &suites, &options.nextest)
        });
    }
    Ok(())
}
