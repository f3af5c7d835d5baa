//! `cargo xtask dist`: the programs as images contain them, optimized for what a gateway does most. A profile says what
//! that is: the benchmarks' calls, counted by an instrumented build.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;

use crate::cargo::{BINARY, cargo, target_dir};
use crate::packages::{find, output, run};
use crate::terminal::{line, progress};

/// The load that is counted: calls of all sizes, and stored ones on one gateway and on three.
const TRAINING: &[&str] = &[
    "sync --only gateway --connections 1,16,64 --seconds 1 --rounds 1",
    "queue --only gateway --nodes 1,3 --callers 1,64 --seconds 1 --rounds 1 --calls 50",
];

#[derive(Args)]
pub struct DistOptions {
    /// Count the calls again, though there is a profile of an earlier build
    #[arg(long)]
    train: bool,
    /// Programs to build
    #[arg(default_values = ["slimfaas", "slimfaas-agent"])]
    programs: Vec<String>,
}

/// Prints the path of each program.
pub fn run_command(options: &DistOptions) -> Result<()> {
    if options.train && profile_file().is_file() {
        std::fs::remove_file(profile_file())?;
    }
    for program in &options.programs {
        let features: &[&str] = if program == "slimfaas-kafka" { &["--features", "kafka"] } else { &[] };
        line(&build(program, features)?.display().to_string());
    }
    Ok(())
}

pub fn build(program: &str, features: &[&str]) -> Result<PathBuf> {
    let profile = profile_file();
    if !profile.is_file() {
        train(&profile)?;
    }
    build_with("dist", program, features, &format!("-Cprofile-use={}", profile.display()))
}

/// It serves until it is removed: code that has changed since counts as unknown.
fn profile_file() -> PathBuf {
    target_dir().join("training/gateway.profdata")
}

fn train(profile: &Path) -> Result<()> {
    let merge = profdata()?;
    let dir = profile.parent().context("the profile is in a directory")?;
    let counts = dir.join("counts");
    if counts.is_dir() {
        std::fs::remove_dir_all(&counts)?;
    }
    std::fs::create_dir_all(&counts).with_context(|| format!("cannot create {}", counts.display()))?;
    progress("building an instrumented gateway, whose calls are counted: takes as long as a release build");
    // Build scripts and macros are instrumented too, and write their counts elsewhere.
    let elsewhere = format!("-Cprofile-generate={}", dir.join("other-counts").display());
    let gateway = build_with("instrumented", "slimfaas", &[], &elsewhere)?;
    for load in TRAINING {
        progress(&format!("counting: bench {load}"));
        let mut bench = cargo(&["run", "--quiet", "--package", "slimfaas-bench", "--"]);
        bench.args(load.split(' ')).env(BINARY, &gateway);
        run(bench.env("LLVM_PROFILE_FILE", counts.join("%p-%m.profraw")))?;
    }
    run(Command::new(merge).arg("merge").arg("--output").arg(profile).arg(&counts))
}

fn build_with(cargo_profile: &str, program: &str, features: &[&str], flags: &str) -> Result<PathBuf> {
    let mut build = cargo(&["build", "--profile", cargo_profile, "--package", "slimfaas-gateway", "--bin", program]);
    let flags = [std::env::var_os("RUSTFLAGS").unwrap_or_default(), flags.into()].join(OsStr::new(" "));
    run(build.args(features).env("RUSTFLAGS", flags))?;
    Ok(target_dir().join(cargo_profile).join(program))
}

/// LLVM's tool for profiles. It must not be older than the compiler's LLVM.
fn profdata() -> Result<PathBuf> {
    let text = |arguments: &[&str]| output(Command::new("rustc").args(arguments));
    let version = text(&["-vV"])?;
    let field = |name| version.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let llvm = field("LLVM version:").and_then(|version| version.split('.').next()).context("rustc has no LLVM")?;
    let of_rustup = format!("lib/rustlib/{}/bin/llvm-profdata", field("host:").context("rustc has no host")?);
    let of_rustup =
        Some(Path::new(text(&["--print", "sysroot"])?.trim()).join(of_rustup)).filter(|path| path.is_file());
    of_rustup
        .or_else(|| find(&format!("llvm-profdata-{llvm}")))
        .with_context(|| format!("llvm-profdata is missing: rustup component add llvm-tools, or install llvm-{llvm}"))
}
