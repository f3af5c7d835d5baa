//! `cargo xtask dist`: the binaries of releases and benchmarks, built with profile-guided
//! optimization (PGO). An instrumented gateway records the profile under the load of the
//! benchmarks.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::cargo::{BINARY, build_optimized, run_package, target_dir};
use crate::ebpf::llvm_version;
use crate::packages::{find, output, run};
use crate::terminal::{line, progress};

const GATEWAY: &str = "slimfaas";
/// The Cargo profile of both builds. Its settings are hashed into the symbols by which a PGO
/// profile names functions.
pub(crate) const DIST: &str = "dist";

/// The training workload: calls of all sizes, and queued requests on one gateway and on three.
const TRAINING: &[&str] = &[
    "sync --only gateway --connections 1,16 --seconds 1 --rounds 1",
    "queue --only gateway,gateway-keyed --nodes 1,3 --callers 1,64 --seconds 1 --rounds 1 \
     --calls 50",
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
    if options.train {
        discard_profile()?;
    }
    for binary in &options.binaries {
        line(&build(binary)?.display().to_string());
    }
    Ok(())
}

/// Makes the next build of the gateway record a new PGO profile.
pub(crate) fn discard_profile() -> Result<()> {
    let profile = profile_file();
    if profile.is_file() {
        std::fs::remove_file(profile)?;
    }
    Ok(())
}

/// Builds one binary and returns its path. Only the gateway has a profile, which is recorded first
/// if there is none.
pub fn build(binary: &str) -> Result<PathBuf> {
    if binary != GATEWAY {
        return build_optimized(DIST, &[binary], "");
    }

    let profile = profile_file();
    if !profile.is_file() {
        train(&profile)?;
    }
    let flags = format!("-Cprofile-use={}", profile.display());
    let gateway = build_optimized(DIST, &[GATEWAY], &flags)?;

    // The compiler silently ignores a profile of other symbols, such as those of another version.
    let mut show = Command::new(find_llvm_profdata()?);
    let hottest = output(show.args(["show", "--topn=1000"]).arg(&profile))?;
    let symbols = output(Command::new("nm").arg(&gateway))?;
    ensure!(
        share_a_function(&hottest, &symbols),
        "the profile does not match this build: run cargo xtask dist --train"
    );
    Ok(gateway)
}

/// Returns whether `symbols`, the output of `nm`, has one of this project's functions that
/// `llvm-profdata show --topn` lists in `hottest`. Most of those are inlined.
fn share_a_function(hottest: &str, symbols: &str) -> bool {
    // Local functions are prefixed with their codegen unit.
    let names = hottest
        .lines()
        .filter_map(|line| line.split_once(", max count")?.0.trim().rsplit(';').next());
    names
        .filter(|name| name.contains(GATEWAY))
        .any(|name| symbols.contains(name))
}

/// Returns the path of the profile. It is reused until removed; code changed since has no profile
/// data.
fn profile_file() -> PathBuf {
    target_dir().join("training/gateway.profdata")
}

/// Records the `profile` for profile-guided optimization, by running [`TRAINING`] against an
/// instrumented gateway.
fn train(profile: &Path) -> Result<()> {
    // A missing tool should fail now, not after the long build.
    let llvm_profdata = find_llvm_profdata()?;
    let dir = profile.parent().context("the profile is in a directory")?;

    // Counts from an earlier run would be merged into the new profile.
    let counts_dir = dir.join("counts");
    if counts_dir.is_dir() {
        std::fs::remove_dir_all(&counts_dir)?;
    }
    std::fs::create_dir_all(&counts_dir)
        .with_context(|| format!("cannot create {}", counts_dir.display()))?;

    let gateway = build_instrumented_gateway(dir)?;

    // LLVM expands `%p` to the process id. With `%m`, a killed gateway would leave no file.
    let counts_pattern = counts_dir.join("%p.profraw");
    for load in TRAINING {
        progress(&format!("profiling: bench {load}"));
        let mut bench = run_package("slimfaas-bench");
        bench
            .args(load.split(' '))
            .env(BINARY, &gateway)
            .env("LLVM_PROFILE_FILE", &counts_pattern);
        // The queue's benchmark needs a disk, and `/tmp` may be a tmpfs.
        run(bench.env("TMPDIR", dir))?;
    }
    check_counts(&counts_dir)?;

    run(Command::new(llvm_profdata)
        .arg("merge")
        .arg("--output")
        .arg(profile)
        .arg(&counts_dir))
}

/// Fails if a gateway was killed before it wrote its counts, which leaves an empty file in `dir`.
/// The compiler would take the code that it ran for unused.
fn check_counts(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        ensure!(
            entry.metadata()?.len() > 0,
            "{} is empty: a gateway did not exit in time; try again on a quiet machine",
            entry.path().display()
        );
    }
    Ok(())
}

/// Builds a gateway that counts its branches, and moves it into `dir`.
fn build_instrumented_gateway(dir: &Path) -> Result<PathBuf> {
    progress(
        "building an instrumented gateway to record a profile: takes as long as the final build",
    );
    // Build scripts and macros are instrumented too. Their counts must stay out of the profile.
    let flags = format!("-Cprofile-generate={}", dir.join("other-counts").display());
    let binary = build_optimized(DIST, &[GATEWAY], &flags)?;

    // If a later step fails, no instrumented binary must remain in the place of the final one.
    let gateway = dir.join(GATEWAY);
    std::fs::rename(binary, &gateway)?;
    Ok(gateway)
}

/// Finds `llvm-profdata`, which must not be older than the compiler's LLVM.
fn find_llvm_profdata() -> Result<PathBuf> {
    let sysroot = output(Command::new("rustc").args(["--print", "sysroot"]))?;
    let host = output(Command::new("rustc").args(["--print", "host-tuple"]))?;
    let host_tools = Path::new(sysroot.trim())
        .join("lib/rustlib")
        .join(host.trim());
    let bundled = host_tools.join("bin/llvm-profdata");
    if bundled.is_file() {
        return Ok(bundled);
    }

    let version = output(Command::new("rustc").arg("-vV"))?;
    let llvm = llvm_version(&version).context("rustc has no LLVM")?;
    find(&format!("llvm-profdata-{llvm}")).with_context(|| {
        format!("llvm-profdata is missing: rustup component add llvm-tools, or install llvm-{llvm}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_the_counts_of_a_killed_gateway() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(dir.path().join("1.profraw"), "counts").expect("a file");
        check_counts(dir.path()).expect("all counts are there");

        std::fs::write(dir.path().join("2.profraw"), "").expect("a file");
        let error = check_counts(dir.path()).expect_err("one file is empty");
        assert!(error.to_string().contains("2.profraw is empty"), "{error}");
    }

    #[test]
    fn a_profile_matches_only_symbols_with_the_same_hash() {
        let hottest = "Top 2 functions with the largest internal block counts:
  _ZN8httparse5parse17h0123456789abcdefE, max count = 900
  slimfaas.4f2a-cgu.0;_ZN14slimfaas_proxy4call17h1bd5c4ce01c6d154E, max count = 80";
        let symbols = |hash| {
            format!(
                "f100 t _ZN8httparse5parse17h0123456789abcdefE\nf140 t _ZN14slimfaas_proxy4call17h{hash}E"
            )
        };
        assert!(share_a_function(hottest, &symbols("1bd5c4ce01c6d154")));
        assert!(!share_a_function(hottest, &symbols("0c84764d77e13873")));
    }
}
