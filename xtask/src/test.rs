//! `cargo xtask test`: shows within minutes whether a change is sound. With `--all`, everything that this machine can
//! run, cheapest first.
//!
//! A suite is one file of `tests/tests`, named for what it needs (`loopback`, `protocol`, `kernel`, `e2e`). Tests that
//! cannot run print `SKIP <suite>/<name>: <reason>`.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::Args;
use xtask::cargo::{BINARY, Build, all_binaries, cargo, gateway_binary, target_dir};
use xtask::ebpf::{self, EbpfVariant};
use xtask::packages::{path_variable, run as run_command};
use xtask::terminal::line;
use xtask::{interrupts, tools};

use crate::steps::{Steps, Tally, cargo_test, check};
use crate::{repository, tidy};

/// Suites that must not skip tests: `all`, or names separated by commas. `slimfaas_tests::require` reads it too.
pub(crate) const REQUIRE: &str = "SLIMFAAS_REQUIRE";
/// Why the kernel suite has no eBPF programs.
const NO_PROGRAMS: &str = "SLIMFAAS_NO_PROGRAMS";
/// The suites in the order in which they run; what needs least comes first.
const ORDER: &[&str] = &[QUICK, "compat", "protocol", "dashboard", KAFKA, "hostile", "crash", KERNEL, E2E];
/// The suite that runs by default.
const QUICK: &str = "loopback";
/// Runs the Kafka connector.
const KAFKA: &str = "kafka";
/// What is hostile or malformed, and how fast it comes. Both ways in which the gateway serves calls must pass it.
const BOTH_WAYS: &[(&str, &[&str])] =
    &[("hostile", &[]), (QUICK, &["smuggling", "slowness", "failures", "visibility", "streaming"])];
/// Of each attack in `tests/tests/hostile/storm.rs`.
pub(crate) const STORM_SECONDS: &str = "SLIMFAAS_STORM_SECONDS";
/// `false`: the suites' gateways serve all calls with hyper.
const DIRECT_CALLS: &str = "SLIMFAAS_DIRECT_CALLS";
/// Loads eBPF programs.
const KERNEL: &str = "kernel";
/// Runs on Kubernetes.
const E2E: &str = "e2e";

/// Programs that need crates of their own; only `--all` builds them.
const TOOLS: &[&str] = &["--package", "slimfaas-test-cluster", "--package", "slimfaas-bench"];
/// Everything else. Cargo resolves features for each selection of packages, so all commands use the same one:
/// another would build most dependencies again.
const PACKAGES: &[&str] = &["--workspace", "--exclude", "slimfaas-test-cluster", "--exclude", "slimfaas-bench"];

/// Seeds of the simulation: about 20 seconds on two cores, and with `--all` four minutes. It uses the unoptimized build of the
/// other tests: that of [`simulation`], where a failed seed can be reproduced, takes more than ten minutes.
const QUICK_SEEDS: &str = "6";
const ALL_SEEDS: &str = "80";
/// Of the simulation, which are too long without `--all`.
const LONG_TESTS: &[&str] = &["limits_hold_over_all_gateways", "no_load_is_served_worse_than_by_the_design"];

#[derive(Args)]
pub(crate) struct TestOptions {
    /// Run everything that this machine can run; takes more than an hour
    #[arg(long, conflicts_with = "suites")]
    all: bool,
    /// Run only these black-box suites (`loopback`, `protocol`, …), without the checks
    suites: Vec<String>,
}

/// Returns whether everything passed.
pub(crate) fn run(options: &TestOptions) -> Result<bool> {
    let is_quick = !options.all && options.suites.is_empty();
    let suites = if is_quick { vec![QUICK.to_owned()] } else { suites(&options.suites)? };
    let mut steps = Steps::default();
    if options.suites.is_empty() {
        checks(&mut steps, options.all)?;
    }
    if options.all {
        long_checks(&mut steps);
    }
    let mut gateway = None;
    if is_quick {
        steps.run("build", || {
            let programs = ["--bin", "slimfaas", "--bin", "slimfaas-sim", "--test", QUICK];
            run_command(&mut linted("build", PACKAGES, &programs))?;
            gateway = Some(path_variable(BINARY).unwrap_or_else(|| target_dir().join("debug/slimfaas")));
            Ok(Tally::default())
        });
        steps.run("short simulation", || simulate(QUICK_SEEDS));
    } else if suites.iter().any(|suite| suite != KERNEL) {
        steps.run("build", || {
            let needs_all = suites.iter().any(|suite| [KAFKA, E2E].contains(&&**suite));
            gateway = Some(if needs_all { all_binaries()? } else { gateway_binary(Build::Release)? });
            Ok(Tally::default())
        });
    }
    for suite in &suites {
        let mut tests = linted("test", PACKAGES, &["--test", suite]);
        steps.run(suite, || match suite.as_str() {
            KERNEL => with_programs(&mut tests),
            E2E => on_a_cluster(&tests, gateway.as_ref().context("there is no gateway to test")?),
            _ => {
                let gateway = gateway.as_ref().context("there is no gateway to test")?;
                cargo_test(tests.env(BINARY, gateway).env(tools::DIR, tools::dir()?))
            }
        });
    }
    if options.all {
        steps.run("instructions of a call", || instructions(gateway.as_deref()));
        for (suite, filters) in BOTH_WAYS {
            steps.run(&format!("{suite}, without direct calls"), || {
                let gateway = gateway.as_ref().context("there is no gateway to test")?;
                let mut tests = linted("test", PACKAGES, &["--test", suite]);
                tests.arg("--").args(*filters).env(DIRECT_CALLS, "false").env_remove(STORM_SECONDS);
                cargo_test(tests.env(BINARY, gateway).env(tools::DIR, tools::dir()?))
            });
        }
    }
    Ok(steps.summarize())
}

/// Checks and tests that need no running gateway.
fn checks(steps: &mut Steps, all: bool) -> Result<()> {
    let gateway = test_files("slimfaas-gateway/tests")?;
    let units: Vec<&str> =
        ["--lib", "--bins"].into_iter().chain(gateway.iter().flat_map(|name| ["--test", name])).collect();
    let build = if all { &["--all-targets"][..] } else { &[&*units, &["--test", QUICK]].concat() };
    steps.run("format", || check(&mut cargo(&["fmt", "--all", "--check"])));
    steps.run("tidy", tidy_step);
    steps.run("build and lints", || check(linted("test", PACKAGES, build).arg("--no-run")));
    steps.run("unit and property tests", || cargo_test(linted("test", PACKAGES, &units).arg("--no-fail-fast")));
    Ok(())
}

/// A cargo command that compiles the workspace with clippy, and fails on a warning. `cargo clippy` would check all
/// dependencies a second time, which takes minutes. Cargo keeps these builds apart from those without clippy.
fn linted(verb: &str, packages: &[&str], rest: &[&str]) -> Command {
    const CLIPPY: &[&str] = &[
        "--config=build.rustc-workspace-wrapper='clippy-driver'",
        // As `cargo clippy -- --deny warnings` passes it on.
        "--config=env.CLIPPY_ARGS='--deny__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__'",
    ];
    cargo(&[CLIPPY, &[verb], packages, rest].concat())
}

fn long_checks(steps: &mut Steps) {
    steps.run("lints and tests of the tools", || cargo_test(&mut linted("test", TOOLS, &[])));
    steps.run("long tests of the simulation", || {
        let ignored = [&["--lib", "--", "--ignored"], LONG_TESTS].concat();
        cargo_test(&mut linted("test", PACKAGES, &ignored))
    });
    steps.run("simulation", || simulate(ALL_SEEDS));
    let mut docs = cargo(&["doc", "--workspace", "--no-deps", "--document-private-items"]);
    steps.run("documentation", || check(docs.env("RUSTDOCFLAGS", "--deny warnings")));
    steps.run("dependencies", dependencies);
    steps.run("fuzzing", fuzzing);
}

fn simulate(seeds: &str) -> Result<Tally> {
    run_command(&mut linted("build", PACKAGES, &["--bin", "slimfaas-sim"]))?;
    check(Command::new(target_dir().join("debug/slimfaas-sim")).args(["--seeds", seeds]))
}

/// The simulation in a build of its own: with optimisations for many seeds, and with a flag that seeds tokio's `select!`, so
/// that a failed seed can be reproduced.
pub(crate) fn simulation() -> Command {
    let mut command = cargo(&["run", "--quiet", "--profile", "sim", "--package", "slimfaas-sim", "--"]);
    let flags = std::env::var("RUSTFLAGS").unwrap_or_default();
    command.env("RUSTFLAGS", format!("{flags} --cfg tokio_unstable"));
    command
}

/// `cargo xtask tidy`. Returns whether there are no findings.
pub(crate) fn tidy() -> Result<bool> {
    tidy_step().map(|tally| tally.failed == 0)
}

fn tidy_step() -> Result<Tally> {
    let findings = tidy::check(&repository())?;
    findings.iter().for_each(|finding| line(&finding.to_string()));
    line(&format!("{} finding(s)", findings.len()));
    Ok(Tally::single(findings.is_empty()))
}

/// Checks licences, banned and duplicate crates, and sources. Advisories would need a network.
fn dependencies() -> Result<Tally> {
    let installed = cargo(&["deny", "--version"]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    if !installed.is_ok_and(|status| status.success()) {
        let reason = "dependencies/deny: cargo-deny is missing: cargo install --locked cargo-deny";
        let required = std::env::var(REQUIRE).unwrap_or_default();
        ensure!(!required.split(',').any(|name| ["dependencies", "all"].contains(&name.trim())), "{reason}");
        return Ok(Tally::skipped(reason.to_owned()));
    }
    check(&mut cargo(&["deny", "--all-features", "check", "bans", "licenses", "sources"]))
}

/// Finds a regression of the data path that measured times would hide.
fn instructions(gateway: Option<&Path>) -> Result<Tally> {
    /// Of the release build, with 3 % to spare. Lower it after an improvement.
    const AT_MOST: &str = "18200";
    if xtask::packages::find("valgrind").is_none() {
        return Ok(Tally::skipped("instructions/all: Valgrind is not installed".to_owned()));
    }
    let mut bench =
        cargo(&["run", "--quiet", "--package", "slimfaas-bench", "--", "instructions", "--at-most", AT_MOST]);
    check(bench.env(BINARY, gateway.context("there is no gateway to test")?))
}

/// Runs each target of `tests/fuzz` for some seconds. Skipped without cargo-fuzz, which builds all dependencies again.
fn fuzzing() -> Result<Tally> {
    let installed = cargo(&["fuzz", "--version"]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    if !installed.is_ok_and(|status| status.success()) {
        return Ok(Tally::skipped("fuzzing/all: cargo-fuzz is missing: cargo install --locked cargo-fuzz".to_owned()));
    }
    let dir = target_dir().join("fuzzing");
    let mut tally = Tally::default();
    for target in test_files("tests/fuzz/fuzz_targets")? {
        let mut fuzz = cargo(&["fuzz", "run", "--dev", "--sanitizer", "none", "--fuzz-dir", "tests/fuzz"]);
        let inputs = dir.join(&target);
        std::fs::create_dir_all(&inputs).with_context(|| format!("cannot create {}", inputs.display()))?;
        fuzz.arg("--target-dir").arg(dir.join("build")).arg(&target).arg(inputs).args(["--", "-max_total_time=20"]);
        let result = check(&mut fuzz)?;
        tally.passed += result.passed;
        tally.failed += result.failed;
    }
    Ok(tally)
}

/// Runs the tests with the eBPF programs. Without them, the suite itself skips its tests or fails.
fn with_programs(tests: &mut Command) -> Result<Tally> {
    if !rustix::process::geteuid().is_root() {
        return cargo_test(tests.env(NO_PROGRAMS, "needs root"));
    }
    match ebpf::build(EbpfVariant::Logging).and_then(|logging| Ok((ebpf::build(EbpfVariant::Silent)?, logging))) {
        Ok((object, logging)) => {
            cargo_test(tests.env(ebpf::OBJECT_VARIABLE, object).env(ebpf::LOGGING_OBJECT_VARIABLE, logging))
        }
        Err(error) => cargo_test(tests.env(NO_PROGRAMS, format!("{error:#}"))),
    }
}

/// Runs the tests through `slimfaas-cluster`, which starts a cluster for them if none runs.
fn on_a_cluster(tests: &Command, gateway: &Path) -> Result<Tally> {
    // The first Ctrl-C reaches the child too; wait until it has removed the cluster.
    interrupts::catch()?;
    let mut command = cargo(&["run", "--quiet", "--package", "slimfaas-test-cluster", "--", "run-tests"]);
    cargo_test(command.arg(tests.get_program()).args(tests.get_args()).env(BINARY, gateway))
}

/// All suites, or the `wanted` ones.
fn suites(wanted: &[String]) -> Result<Vec<String>> {
    let mut names = test_files("tests/tests")?;
    for name in wanted {
        ensure!(names.contains(name), "no suite {name}; available: {}", names.join(", "));
    }
    names.retain(|name| wanted.is_empty() || wanted.contains(name));
    names.sort_by_key(|name| ORDER.iter().position(|known| known == name).unwrap_or(ORDER.len()));
    Ok(names)
}

/// Names of the integration tests in a directory, sorted.
fn test_files(dir: &str) -> Result<Vec<String>> {
    let dir = repository().join(dir);
    let Ok(entries) = std::fs::read_dir(&dir) else { return Ok(Vec::new()) };
    let paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    let is_test = |path: &&std::path::PathBuf| path.extension().is_some_and(|extension| extension == "rs");
    let stem = |path: &Path| path.file_stem().and_then(|stem| stem.to_str()).map(str::to_owned);
    let mut names: Vec<String> = paths.iter().filter(is_test).filter_map(|path| stem(path)).collect();
    names.sort();
    Ok(names)
}
