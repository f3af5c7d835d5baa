//! `cargo xtask dist`: the binaries of releases and benchmarks, built with profile-guided optimization (PGO). An instrumented
//! gateway records the profile under the load of the benchmarks.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;

use crate::cargo::{BINARY, build_optimized, cargo, target_dir};
use crate::packages::{find, output, run};
use crate::terminal::{line, progress};

/// The training workload: calls of all sizes, and queued requests on one gateway and on three.
const TRAINING: &[&str] = &[
    "sync --only gateway --connections 1,16 --seconds 1 --rounds 1",
    "queue --only gateway --nodes 1,3 --callers 1,64 --seconds 1 --rounds 1 --calls 50",
];

#[derive(Args)]
pub struct DistOptions {
    /// Record a new PGO profile even if one exists
    #[arg(long)]
    train: bool,
    /// Binaries to build
    #[arg(default_values = ["slimfaas", "slimfaas-agent"])]
    binaries: Vec<String>,
}

/// Builds the requested binaries and prints their paths.
pub fn run_command(options: &DistOptions) -> Result<()> {
    if options.train && profile_file().is_file() {
        std::fs::remove_file(profile_file())?;
    }
    for binary in &options.binaries {
        line(&build(binary)?.display().to_string());
    }
    Ok(())
}

/// Builds one binary and returns its path. Records a profile first if there is none.
pub fn build(binary: &str) -> Result<PathBuf> {
    let profile = profile_file();
    if !profile.is_file() {
        train(&profile)?;
    }
    build_optimized("dist", &[binary], &format!("-Cprofile-use={}", profile.display()))
}

/// Returns the path of the profile. It is reused until removed; code changed since has no profile data.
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
    progress("building an instrumented gateway to record a profile: takes as long as a release build");
    // Build scripts and macros are instrumented too, and write their counts elsewhere.
    let elsewhere = format!("-Cprofile-generate={}", dir.join("other-counts").display());
    let gateway = build_optimized("instrumented", &["slimfaas"], &elsewhere)?;
    for load in TRAINING {
        progress(&format!("profiling: bench {load}"));
        let mut bench = cargo(&["run", "--quiet", "--package", "slimfaas-bench", "--"]);
        bench.args(load.split(' ')).env(BINARY, &gateway);
        run(bench.env("LLVM_PROFILE_FILE", counts.join("%p-%m.profraw")))?;
    }
    run(Command::new(merge).arg("merge").arg("--output").arg(profile).arg(&counts))
}

/// Finds `llvm-profdata`, which must not be older than the compiler's LLVM.
fn profdata() -> Result<PathBuf> {
    let text = |arguments: &[&str]| output(Command::new("rustc").args(arguments));
    let version = text(&["-vV"])?;
    let field = |name| version.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let llvm = field("LLVM version:").and_then(|version| version.split('.').next()).context("rustc has no LLVM")?;
    let bundled = format!("lib/rustlib/{}/bin/llvm-profdata", field("host:").context("rustc has no host")?);
    let bundled = Some(Path::new(text(&["--print", "sysroot"])?.trim()).join(bundled)).filter(|path| path.is_file());
    bundled
        .or_else(|| find(&format!("llvm-profdata-{llvm}")))
        .with_context(|| format!("llvm-profdata is missing: rustup component add llvm-tools, or install llvm-{llvm}"))
}
