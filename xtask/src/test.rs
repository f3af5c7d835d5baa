//! `cargo xtask test`: the checks and tests at three depths. `docs/internals/testing.md` describes
//! them.
//!
//! `targets` assigns every Cargo target to a step, `suites` runs the black-box suites, `steps`
//! counts the results, `cgroup` shares the CPUs with the test cluster, `dockerfile` builds and tests
//! the images, and `audit` verifies that no test was left out.

mod audit;
mod cgroup;
mod dockerfile;
mod steps;
mod suites;
mod targets;

use std::cell::OnceCell;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};
use rustix::process::{Resource, getrlimit, setrlimit};
use xtask::architecture::Architecture;
use xtask::binaries::{Build, agent_binary, connector_binary, gateway_and_agent, gateway_binary};
use xtask::cargo::{BINARY, cargo, in_repository, repository, target_dir};
use xtask::packages::{self, path_variable};
use xtask::{interrupts, tools};

pub(crate) use self::steps::REQUIRE;
use self::steps::{Step, Steps};
use self::suites::SuiteRunner;
use self::targets::{LOOPBACK, SIMULATION, SUITES, Targets};
use crate::debug_build::{self, Members};
use crate::tidy;

/// The seeds of simulated clusters: those of every run, and those that `--all` adds. Each takes a
/// few seconds of CPU time.
const QUICK_SEEDS: RangeInclusive<u32> = 1..=6;
const FURTHER_SEEDS: RangeInclusive<u32> = 7..=80;
/// The same for simulated groups. Each takes less than a second of CPU time.
const QUICK_SLEEP_SEEDS: RangeInclusive<u32> = 1..=20;
const FURTHER_SLEEP_SEEDS: RangeInclusive<u32> = 21..=120;
/// The number of seeds of each simulation with `--soak`.
const SOAK_SEEDS: &str = "2000";
/// The binary that simulates clusters.
const SIM: &str = "slimfaas-sim";
/// The binary that simulates groups.
const SLEEP_SIM: &str = "slimfaas-sleep-sim";
/// Upper limit for the instructions per call of the release build, with 3 % to spare. Lower it
/// after an improvement.
const INSTRUCTIONS_MAX: &str = "18680";
/// Tests that run at once for each CPU. Most tests wait for timers or other processes.
const TESTS_PER_CPU: usize = 3;
/// Executables of unit tests that run at once. Each spends its end waiting for a few slow tests.
const TEST_EXECUTABLES_AT_ONCE: usize = 3;

#[derive(Args)]
pub(crate) struct TestOptions {
    /// Run every check and suite, as CI does; takes one to two hours on two cores after
    /// `cargo xtask tools`
    #[arg(long, conflicts_with_all = ["suites", "soak"])]
    all: bool,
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

/// A part of `--soak`. Parts are independent of each other.
#[derive(Clone, Copy, ValueEnum)]
enum SoakPart {
    /// Security advisories of all dependencies
    Advisories,
    /// Every image of the Dockerfile, for amd64; needs root
    DockerfileAmd64,
    /// Every image of the Dockerfile, for arm64; needs root
    DockerfileArm64,
    /// libFuzzer, for five minutes per target
    Fuzzing,
    /// 2,000 simulated clusters, and as many groups
    Simulation,
    /// The black-box suites at greater lengths, against the `dist` build
    Suites,
    /// The `#[ignore]` tests, against the `dist` build
    Ignored,
    /// A node with systemd, only cgroup v2, and AppArmor, in a virtual machine; needs root
    VmNode,
}

/// Runs the checks and tests that `options` select, and prints a summary. Returns whether
/// everything passed.
pub(crate) fn run(options: &TestOptions) -> Result<bool> {
    let members = if options.all {
        Members::All
    } else {
        Members::Default
    };
    let targets = Targets::read(members)?;

    // Ctrl-C reaches the child processes too. Catching it lets them clean up before this one exits.
    interrupts::catch()?;
    raise_open_file_limit()?;

    let steps = Steps::new();
    if options.all {
        run_all(&steps, &targets)?;
    } else if let Some(parts) = &options.soak {
        run_soak(&steps, &targets, parts)?;
    } else if options.suites.is_empty() {
        run_quick(&steps, &targets);
    } else {
        run_selected_suites(&steps, options)?;
    }

    interrupts::check()?;
    Ok(steps.print_summary())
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

/// Needs only Rust and a C compiler.
fn run_quick(steps: &Steps, targets: &Targets) {
    std::thread::scope(|scope| {
        scope.spawn(|| source_checks(steps));
        test_debug_build(steps, targets);
    });
}

/// Builds and runs the loopback suite, the unit tests and a short simulation. Returns `None` if a
/// build fails.
///
/// The loopback suite mostly waits, so it starts first, and the rest compiles and runs beside it.
fn test_debug_build(steps: &Steps, targets: &Targets) -> Option<()> {
    let members = targets.members;
    let mut loopback = steps.run("build of the gateway", |step| {
        step.check(debug_build::build(members, &["--bin=slimfaas"]).args(["--test", LOOPBACK]))?;
        loopback_tests(members)
    })?;

    std::thread::scope(|scope| {
        scope.spawn(|| steps.run(LOOPBACK, |step| step.tests(&mut loopback)));

        steps.run("build of the other tests", |step| match members {
            Members::Default => {
                let simulations = ["--bin", SIM, "--bin", SLEEP_SIM];
                step.check(&mut debug_build::build(members, &simulations))?;
                step.check(unit_tests(targets).arg("--no-run"))
            }
            Members::All => step.check(&mut debug_build::build(members, &["--all-targets"])),
        })?;

        scope.spawn(|| {
            steps.run("simulation", |step| {
                simulate(step, SIM, QUICK_SEEDS)?;
                simulate(step, SLEEP_SIM, QUICK_SLEEP_SEEDS)
            })
        });
        steps.run("unit tests", |step| run_unit_tests(step, targets));
        Some(())
    })
}

/// Returns the command that runs the loopback suite against the debug build, unless [`BINARY`]
/// names another.
fn loopback_tests(members: Members) -> Result<Command> {
    let gateway = path_variable(BINARY).unwrap_or_else(|| debug_build::binary("slimfaas"));

    let mut executables =
        debug_build::test_executables(cargo_test(members).args(["--test", LOOPBACK]))?;
    let mut command = executables.remove(0);
    command.env(BINARY, gateway);
    set_test_threads(&mut command);
    Ok(command)
}

/// Runs every check and suite, a superset of [`run_quick`].
fn run_all(steps: &Steps, targets: &Targets) -> Result<()> {
    let runner = SuiteRunner::new()?;
    source_checks(steps);
    steps.run("dependencies", |step| {
        deny(step, &["bans", "licenses", "sources"])
    });
    steps.run("book, links and workflows", book_and_workflows);

    // After a failed build, the audit would only list the tests that could not run.
    if build_and_test(steps, targets, &runner).is_some() {
        steps.run("every test ran", |_| audit::check(steps.executed()));
    }
    Ok(())
}

/// Tests the debug and release builds. Most tests wait, so steps overlap, and the CPU-bound ones
/// that do not depend on timing run in the background. Returns `None` if a build fails.
fn build_and_test(steps: &Steps, targets: &Targets, runner: &SuiteRunner) -> Option<()> {
    std::thread::scope(|scope| {
        let release_build = scope.spawn(|| steps.run("release build", |_| gateway_and_agent()));
        test_debug_build(steps, targets)?;
        steps.run("fuzz targets", |step| {
            build_fuzz_targets(step, &targets.fuzz_targets)
        });

        scope.spawn(|| {
            steps.run_in_background("long simulation", long_simulation);
            steps.run_in_background("doc tests", |step| {
                step.tests(cargo_test(Members::All).arg("--doc"))
            })
        });

        let gateway = release_build.join().expect("the build does not panic")?;
        steps.run("suites without the fast path", |step| {
            runner.run_without_fast_path(step, &gateway)
        });

        // The count of instructions needs a quiet machine.
        steps.run("instructions per call", |step| {
            count_instructions(step, &gateway)
        });

        // The loopback suite has run on the debug build.
        let mut suites = SUITES.to_vec();
        suites.retain(|suite| *suite != LOOPBACK);
        steps.run("suites", |step| runner.run(step, &gateway, &suites, &[]));
        Some(())
    })
}

fn count_instructions(step: &Step, gateway: &Path) -> Result<()> {
    if packages::find("valgrind").is_none() {
        return step.skip("Valgrind is not installed");
    }

    let mut bench = Command::new(debug_build::binary("slimfaas-bench"));
    bench.args(["instructions", "--at-most", INSTRUCTIONS_MAX]);
    step.check(bench.env(BINARY, gateway))
}

fn simulate(step: &Step, binary: &str, seeds: RangeInclusive<u32>) -> Result<()> {
    let mut command = Command::new(debug_build::binary(binary));
    command.arg(format!("--seed={}", seeds.start()));
    command.arg(format!("--seeds={}", seeds.count()));
    step.check(&mut command)
}

fn long_simulation(step: &Step) -> Result<()> {
    step.tests(cargo_test(Members::All).args(["--test", SIMULATION]))?;
    simulate(step, SIM, FURTHER_SEEDS)?;
    simulate(step, SLEEP_SIM, FURTHER_SLEEP_SEEDS)
}

/// Builds the entry points of libFuzzer, which only `--soak` runs.
fn build_fuzz_targets(step: &Step, targets: &[String]) -> Result<()> {
    let mut build = debug_build::build(Members::All, &["--features=slimfaas-fuzz/libfuzzer"]);
    step.check(build.args(targets.iter().flat_map(|target| ["--bin", target])))
}

fn book_and_workflows(step: &Step) -> Result<()> {
    let files = tidy::tracked_files(&repository())?;

    let mut mdbook = in_repository(&tools::ensure_prebuilt("mdbook")?);
    mdbook.args(["build", "docs", "--dest-dir"]);
    step.check(mdbook.arg(target_dir().join("book")))?;

    // Files in `src` are parts of generated pages.
    let pages = files
        .iter()
        .filter(|file| file.ends_with(".md") && !file.contains("/src/"));
    let mut lychee = in_repository(&tools::ensure_prebuilt("lychee")?);
    lychee.args(["--offline", "--include-fragments", "--no-progress"]);
    step.check(lychee.args(pages))?;

    let workflows = files
        .iter()
        .filter(|file| file.starts_with(".github/workflows/"));
    let mut actionlint = in_repository(&tools::ensure_prebuilt("actionlint")?);
    step.check(actionlint.args(workflows))
}

/// Runs the given parts of the long tests, or all of them if `parts` is empty.
fn run_soak(steps: &Steps, targets: &Targets, parts: &[SoakPart]) -> Result<()> {
    let parts = if parts.is_empty() {
        SoakPart::value_variants()
    } else {
        parts
    };

    let runner = SuiteRunner::new()?;
    let dist_build = OnceCell::new();

    // `steps` records each result for the summary, so a failed part does not stop the others.
    for part in parts {
        match part {
            SoakPart::Advisories => {
                steps.run("advisories", |step| deny(step, &["advisories"]));
            }
            SoakPart::DockerfileAmd64 => {
                steps.run("Dockerfile for amd64", |step| {
                    dockerfile::check(step, &runner, Architecture::Amd64)
                });
            }
            SoakPart::DockerfileArm64 => {
                steps.run("Dockerfile for arm64", |step| {
                    dockerfile::check(step, &runner, Architecture::Arm64)
                });
            }
            SoakPart::Fuzzing => {
                steps.run("fuzzing", |step| fuzz(step, &targets.fuzz_targets));
            }
            SoakPart::Simulation => {
                steps.run("simulation", |step| {
                    step.check(simulation().args(["--seeds", SOAK_SEEDS]))?;
                    step.check(sleep_simulation()?.args(["--seeds", SOAK_SEEDS]))
                });
            }
            SoakPart::Suites => {
                if let Some(gateway) = build_dist_once(steps, &dist_build) {
                    steps.run("long suites", |step| runner.run_long(step, gateway));
                }
            }
            SoakPart::Ignored => {
                if let Some(gateway) = build_dist_once(steps, &dist_build) {
                    steps.run("ignored tests", |step| runner.run_ignored(step, gateway));
                }
            }
            SoakPart::VmNode => {
                steps.run("virtual machine node", |step| {
                    runner.run_with_vm(step, &gateway_and_agent()?)
                });
            }
        }
    }
    Ok(())
}

/// Runs the slow distribution build as a step, unless `cache` has its outcome. Returns the
/// gateway's path, or `None` if the build failed.
fn build_dist_once<'a>(steps: &Steps, cache: &'a OnceCell<Option<PathBuf>>) -> Option<&'a Path> {
    cache
        .get_or_init(|| steps.run("dist build", |_| build_dist_binaries()))
        .as_deref()
}

/// Builds the agent, the connector and the gateway for distribution. Returns the gateway's path.
fn build_dist_binaries() -> Result<PathBuf> {
    agent_binary(Build::Dist)?;
    connector_binary(Build::Dist)?;
    gateway_binary(Build::Dist)
}

fn source_checks(steps: &Steps) {
    steps.run("format", |step| {
        step.check(&mut cargo(&["fmt", "--all", "--check"]))
    });
    steps.run("tidy", |_| tidy::run());
}

fn cargo_test(members: Members) -> Command {
    let mut command = debug_build::test(members);
    set_test_threads(&mut command);
    command
}

fn set_test_threads(command: &mut Command) {
    const THREADS: &str = "RUST_TEST_THREADS";
    if std::env::var_os(THREADS).is_none() {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        command.env(THREADS, (TESTS_PER_CPU * cpus).min(16).to_string());
    }
}

fn run_unit_tests(step: &Step, targets: &Targets) -> Result<()> {
    let mut executables = debug_build::test_executables(&mut unit_tests(targets))?;
    for executable in &mut executables {
        set_test_threads(executable);
    }
    step.tests_in_parallel(executables, TEST_EXECUTABLES_AT_ONCE)
}

fn unit_tests(targets: &Targets) -> Command {
    let mut command = cargo_test(targets.members);
    command.args(["--lib", "--bins"]);
    for name in &targets.integration_tests {
        command.args(["--test", name]);
    }
    command
}

/// Builds the simulation of groups, and returns its command. An optimized build of the Kubernetes
/// crates would take longer than it saves.
pub(crate) fn sleep_simulation() -> Result<Command> {
    packages::run(&mut debug_build::build(
        Members::Default,
        &["--bin", SLEEP_SIM],
    ))?;
    Ok(Command::new(debug_build::binary(SLEEP_SIM)))
}

/// Returns the command of `cargo xtask sim`: the simulation, optimized for many seeds.
pub(crate) fn simulation() -> Command {
    cargo(&["run", "--profile", "sim", "--package", SIM, "--"])
}

fn deny(step: &Step, checks: &[&str]) -> Result<()> {
    match tools::ensure_prebuilt("cargo-deny") {
        Ok(deny) => step.check(
            Command::new(deny)
                .arg("check")
                .args(checks)
                .current_dir(repository()),
        ),
        Err(error) => step.skip(&error.to_string()),
    }
}

/// Fuzzes each target for five minutes. New inputs accumulate in the target directory.
fn fuzz(step: &Step, targets: &[String]) -> Result<()> {
    let cargo_fuzz = tools::cargo_fuzz()?;
    let dir = target_dir().join("fuzzing");

    for target in targets {
        let found = dir.join(target);
        std::fs::create_dir_all(&found)
            .with_context(|| format!("cannot create {}", found.display()))?;

        let mut fuzz = in_repository(&cargo_fuzz);
        // Optimized, with debug assertions. Sanitizers need a nightly compiler.
        fuzz.args(["run", "--sanitizer=none", "--features=libfuzzer"]);
        fuzz.args(["--fuzz-dir=tests/fuzz", "--target-dir"])
            .arg(dir.join("build"))
            .arg(target)
            .arg(found)
            .arg(format!("tests/fuzz/corpus/{target}"))
            .args(["--", "-max_total_time=300"]);
        step.check(&mut fuzz)?;
    }
    Ok(())
}
