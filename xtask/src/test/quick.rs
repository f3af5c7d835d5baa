//! `cargo xtask test`, the README's command: unit tests, short simulations, and the black-box suite
//! `compat`. It needs only Rust, a C compiler and Git.

use std::process::Command;

use super::debug_build::{self, DebugBuild, TestExecutable};
use super::simulation;
use super::steps::Steps;
use super::targets::{COMPAT, Targets};

/// Parts of the names of unit tests that compute for long. The presubmit runs them, and a test of the
/// same code stays here.
pub(super) const LEFT_TO_PRESUBMIT: [&str; 2] = [
    "tests::power::nothing_acknowledged_is_lost_at_any_sync_of_a_thread",
    "observed::authority::tests::a_tenant_",
];

/// Returns `None` if a build fails. `steps` has the results of the tests.
pub(super) fn run(steps: &Steps, targets: &Targets, build: DebugBuild) -> Option<()> {
    let compat = steps.run("build of the gateway", |step| {
        let mut command = build.build(&["--bin=slimfaas", "--test", COMPAT]);
        step.check(command.args(simulation::BINARIES))?;
        build.suite(COMPAT)
    })?;
    let mut compat = compat.against(&debug_build::gateway());

    // The black-box tests mostly wait, so the unit tests compile beside them.
    std::thread::scope(|scope| {
        scope.spawn(|| steps.run(COMPAT, |step| step.tests(&mut compat)));

        let executables = steps.run("build of the unit tests", |step| {
            let unit_tests = targets.unit_tests();
            step.check(build.test(&unit_tests).arg("--no-run"))?;
            build.test_executables(&unit_tests)
        })?;

        scope.spawn(|| steps.run("short simulations", simulation::short));
        steps.run("unit tests", |step| {
            step.tests_in_parallel(executables.iter().map(quick_tests))
        });
        Some(())
    })
}

fn quick_tests(executable: &TestExecutable) -> Command {
    let mut command = executable.command();
    for name in LEFT_TO_PRESUBMIT {
        command.args(["--skip", name]);
    }
    command
}
