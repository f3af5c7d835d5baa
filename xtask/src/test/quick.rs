//! `cargo xtask test`, the README's command: unit tests, short simulations, and the black-box suite
//! `compat`. It needs only Rust, a C compiler and Git, so it runs without cargo-nextest.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use xtask::cargo::BINARY;
use xtask::interrupts;
use xtask::packages;
use xtask::terminal::line;

use super::debug_build::{self, DebugBuild};
use super::simulation;
use super::steps::Steps;

const COMPAT: &str = "--test=compat";
const UNIT_TESTS: [&str; 2] = ["--lib", "--bins"];

/// Skips the CPU-bound unit tests, which nextest's profile `presubmit` runs. Shorter tests cover the
/// same code in this tier.
const LEFT_TO_PRESUBMIT: [&str; 3] = [
    "--skip=tests::power::nothing_acknowledged_is_lost_at_any_sync",
    "--skip=timeouts::a_crashed_leader_is_replaced_with_disks_of_any_speed",
    "--skip=observed::authority::tests::a_tenant_",
];

/// Test executables that run at once. Each spends its end waiting for a few slow tests.
const EXECUTABLES_AT_ONCE: usize = 3;

/// Returns `None` if a build fails. `steps` has the results of the tests.
pub(super) fn run(steps: &Steps, build: DebugBuild) -> Option<()> {
    let mut compat = steps.run("build of the gateway", || {
        let mut command = build.build(&["--bin=slimfaas", COMPAT]);
        packages::run(command.args(simulation::BINARIES))?;
        Ok(build.test_commands(&[COMPAT])?.remove(0))
    })?;
    compat.env(BINARY, debug_build::gateway());

    // The black-box tests mostly wait, so the unit tests compile beside them.
    std::thread::scope(|scope| {
        scope.spawn(|| steps.run("compat", || run_executable(&mut compat)));

        let unit_tests = steps.run("build of the unit tests", || {
            packages::run(build.test(&UNIT_TESTS).arg("--no-run"))?;
            build.test_commands(&UNIT_TESTS)
        })?;

        scope.spawn(|| steps.run("short simulations", simulation::short));
        steps.run("unit tests", || run_unit_tests(unit_tests))
    })
}

/// Runs all `executables`, even if one fails. The error has the output of those that failed.
fn run_unit_tests(executables: Vec<Command>) -> Result<()> {
    let pending = Mutex::new(executables);
    let errors = Mutex::new(Vec::new());

    std::thread::scope(|scope| {
        for _ in 0..EXECUTABLES_AT_ONCE {
            scope.spawn(|| run_pending(&pending, &errors));
        }
    });

    let errors = errors.into_inner();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Runs executables from `pending` until none is left or the run is interrupted.
fn run_pending(pending: &Mutex<Vec<Command>>, errors: &Mutex<Vec<String>>) {
    while interrupts::check().is_ok() {
        let Some(mut executable) = pending.lock().pop() else {
            return;
        };
        if let Err(error) = run_executable(executable.args(LEFT_TO_PRESUBMIT)) {
            errors.lock().push(format!("{error:#}"));
        }
    }
}

/// Prints the results of a test executable when it has ended, so that they do not mix with those of
/// the others. If a test fails, the output goes into the error instead.
fn run_executable(executable: &mut Command) -> Result<()> {
    let path = Path::new(executable.get_program());
    let name = path.file_name().unwrap_or_default().display().to_string();

    let output = executable
        .output()
        .with_context(|| format!("cannot run {name}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout);

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("tests of {name} failed\n{stderr}{stdout}");
    }

    // The other lines are the output of tests that have passed.
    let results: Vec<&str> = stdout
        .lines()
        .filter(|text| text.starts_with("test "))
        .collect();
    line(&format!("\n{name}\n{}", results.join("\n")));
    Ok(())
}
