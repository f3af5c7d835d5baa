//! Boots each supported long-term kernel in an emulator and loads all eBPF programs, including the
//! one for freezing. A program that one verifier accepts may be too complex for another.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::external::emulator::{self, Machine};
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools::agent_binary;

/// Half of the instructions that a verifier processes before it rejects a program. Linux 6.12 and
/// 6.18 process up to 120,000 for `guard_ingress` and 360,000 for `count_arrivals`.
const PROCESSED_MAX: u32 = 500_000;
const LARGE_PROGRAMS: [&str; 4] = [
    "guard_ingress",
    "count_arrivals",
    "track_requests",
    "track_responses",
];

#[test]
fn linux_5_10_accepts_the_programs() {
    check("5.10");
}

#[test]
fn linux_6_1_accepts_the_programs() {
    check("6.1");
}

#[test]
fn linux_6_12_accepts_the_programs() {
    check("6.12");
}

#[test]
fn linux_6_18_accepts_the_programs() {
    check("6.18");
}

fn check(version: &str) {
    match emulator::kernel(version).and_then(|kernel| Ok((object_file()?, kernel))) {
        Ok((object, kernel)) => {
            verify(&object, &kernel).unwrap_or_else(|error| panic!("{error:#}"))
        }
        Err(reason) => skip_or_fail("kernel", &format!("Linux {version}"), format!("{reason:#}")),
    }
}

fn object_file() -> Result<PathBuf> {
    let object = std::env::var_os("SLIMFAAS_PROGRAMS");
    object
        .map(PathBuf::from)
        .context("there is no eBPF object file: cargo xtask test kernel builds one")
}

fn verify(object: &Path, kernel: &Path) -> Result<()> {
    let machine = Machine::new()?;
    machine.add_binary(&agent_binary()?, "slimfaas-agent")?;
    machine.add(object, "slimfaas-programs.o")?;
    let console = machine.boot(
        kernel,
        "/bin/slimfaas-agent verify --freezing\necho verified: $?",
    )?;
    ensure!(
        console.contains("verified: 0") && !console.contains("will not keep"),
        "{}: {console}",
        kernel.display()
    );
    for line in console
        .lines()
        .filter(|line| LARGE_PROGRAMS.iter().any(|name| line.starts_with(name)))
    {
        report::line(format_args!("{}: {}", kernel.display(), line.trim_end()));
        // Linux 5.10 does not report the number.
        let processed = line
            .split_whitespace()
            .next_back()
            .and_then(|count| count.parse::<u32>().ok());
        ensure!(
            processed.is_none_or(|count| count < PROCESSED_MAX),
            "too complex for the verifier: {line}"
        );
    }
    Ok(())
}
