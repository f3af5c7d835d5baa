//! The checks that `.ci/run` adds to the quick tier. All use the debug build, since a release build
//! would take a third of the presubmit's time.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use xtask::cargo::target_dir;

use super::debug_build::{self, DebugBuild, TestExecutable};
use super::steps::{Step, Steps};
use super::suites::SuiteRunner;
use super::targets::{COMPAT, E2E, KERNEL, LOOPBACK, MANIFESTS, Targets};
use super::{lints, quick, simulation};

const BUILD: DebugBuild = DebugBuild::Workspace;

/// The tests of this tier among those that need more than a gateway, as a nextest filterset. The
/// excluded tests of the kernel suite boot other kernels in an emulator.
const TESTS: &str = "binary(=manifests) \
    | (binary(=kernel) - test(/^kernel::(older::|paging::|layouts::.*only_cgroup_v2)/)) \
    | test(/^e2e::(quick_start|cluster_test)::/)";

/// The tests of the loopback suite that run against both builds of the gateway.
const LOCAL_MODE_TESTS: [&str; 2] = ["loopback::commands::", "the_readme_works_as_written"];

/// The tests of the loopback suite that occupy a CPU. Beside a compiler and a cluster, they would
/// run into timeouts, so they come last.
const CPU_BOUND_TESTS: [&str; 2] = ["two_gibibytes", "documents_are_kept_up_to_their_limit"];

/// Returns `None` if a build fails. `steps` has the results of the tests.
pub(super) fn run(steps: &Steps, targets: &Targets, runner: &SuiteRunner) -> Option<()> {
    // Both builds write the same file, so this one comes before any test runs the other.
    let local_gateway = steps.run("build without Kubernetes", build_without_kubernetes)?;

    let loopback = steps.run("build of loopback", |step| {
        step.check(&mut BUILD.build(&["--bin=slimfaas", "--test", LOOPBACK]))?;
        BUILD.suite(LOOPBACK)
    })?;
    let gateway = debug_build::gateway();

    // The black-box tests mostly wait, so the other steps run beside them.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let skips = CPU_BOUND_TESTS.map(|name| format!("--skip={name}"));
            steps.run(LOOPBACK, |step| {
                step.tests(loopback.against(&gateway).args(skips))
            })
        });

        lints::clippy_and_rustdoc(steps)?;

        scope.spawn(|| {
            lints::run(steps);
            steps.run("further seeds", simulation::presubmit);
            steps.run("other unit tests", |step| {
                run_other_unit_tests(step, targets)
            });
            steps.run("without Kubernetes", |step| {
                test_local_mode(step, &loopback, &local_gateway)
            });
        });
        steps.run("manifests, kernel and cluster", |step| {
            let selection = [format!("--filterset={TESTS}")];
            runner.run(step, &gateway, &[MANIFESTS, KERNEL, E2E], &selection)?;
            step.ensure_executed(&["e2e::quick_start::", "e2e::cluster_test::"])
        });
        Some(())
    })?;

    steps.run("CPU-bound loopback tests", |step| {
        step.tests(loopback.against(&gateway).args(CPU_BOUND_TESTS))
    });
    Some(())
}

/// Builds the gateway of the README's first command, and returns the path of a copy.
fn build_without_kubernetes(step: &Step) -> Result<PathBuf> {
    step.check(&mut BUILD.build(&["--bin=slimfaas", "--no-default-features"]))?;

    let dir = target_dir().join("without-kubernetes");
    let copy = dir.join("slimfaas");
    fs::create_dir_all(&dir)
        .and_then(|()| fs::copy(debug_build::binary("slimfaas"), &copy))
        .with_context(|| format!("cannot write {}", copy.display()))?;
    Ok(copy)
}

fn test_local_mode(step: &Step, loopback: &TestExecutable, gateway: &Path) -> Result<()> {
    step.tests(&mut BUILD.suite(COMPAT)?.against(gateway))?;
    step.tests(loopback.against(gateway).args(LOCAL_MODE_TESTS))?;
    step.ensure_executed(&LOCAL_MODE_TESTS)
}

/// Runs the unit tests that the quick tier leaves out, such as those of the Kafka connector.
fn run_other_unit_tests(step: &Step, targets: &Targets) -> Result<()> {
    let mut commands = Vec::new();
    for executable in BUILD.test_executables(&["--tests"])? {
        let mut command = executable.command();
        if !targets.other_manifests.contains(&executable.manifest) {
            command.args(quick::LEFT_TO_PRESUBMIT);
        }
        commands.push(command);
    }
    step.tests_in_parallel(commands)
}
