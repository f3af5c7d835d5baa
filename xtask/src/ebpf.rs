//! `cargo xtask build-ebpf`: builds the eBPF object file that the node agent loads.

mod kernels;
mod toolchain;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;

use self::toolchain::Toolchain;
use crate::cargo::{cargo, repository, run_package, target_dir};
use crate::packages::{self, run};
use crate::terminal::{line, progress};
use crate::tools::{self, ToolSet};

/// The object's name, in the target directory and beside the agent in its image.
pub const OBJECT: &str = "slimfaas-programs.o";
/// Environment variable that passes the object's path to tests and benchmarks.
pub const OBJECT_VARIABLE: &str = "SLIMFAAS_PROGRAMS";
const TARGET: &str = "bpfel-unknown-none";

#[derive(Args)]
pub struct EbpfOptions {
    /// Do not load the programs into this machine's kernel to verify them
    #[arg(long)]
    no_verify: bool,
}

/// Builds the object, and loads it into this machine's kernel if the options and privileges allow.
pub fn build_and_verify(options: &EbpfOptions) -> Result<()> {
    let object = build()?;
    let size_kib = fs::metadata(&object)?.len() as f64 / 1024.0;
    line(&format!("{} {size_kib:.1} KiB", object.display()));

    if options.no_verify {
        return Ok(());
    }
    if !rustix::process::geteuid().is_root() {
        line("not root: skipped the verification by this machine's kernel");
        return Ok(());
    }

    let mut agent = run_package("slimfaas-agent");
    agent.args(["verify", "--freezing"]).arg(&object);
    run(&mut agent).context("this machine's kernel rejects the programs")
}

/// Installs the compiler and the linker for eBPF programs, and for [`ToolSet::All`] the kernels of
/// the emulator, as root on Debian. Elsewhere the tests that need them report what is missing.
pub fn install_toolchain(set: ToolSet) -> Result<()> {
    if !rustix::process::geteuid().is_root() || packages::find("apt-get").is_none() {
        return Ok(());
    }

    packages::install("eBPF programs", || match Toolchain::find() {
        Ok(_) => Vec::new(),
        Err(_) => toolchain::DEBIAN_PACKAGES.to_vec(),
    })?;
    install_linker(Toolchain::find()?.llvm)?;

    if set == ToolSet::All {
        packages::install("other kernels", || packages::missing(kernels::BINARIES))?;
        kernels::install()?;
    }
    Ok(())
}

/// Builds the object and returns its path. Without a toolchain, the error lists what to install.
pub fn build() -> Result<PathBuf> {
    let toolchain = Toolchain::find()?;
    line(&format!("building eBPF programs with {toolchain}"));
    let linker = install_linker(toolchain.llvm)?;

    let build_dir = target_dir().join("kernel-programs");
    let rustflags = [
        // Selects the architecture of aya's kernel bindings. They differ only in the CPU's
        // registers, which no program reads, so the object also serves arm64.
        "--cfg=bpf_target_arch=\"x86_64\"",
        // The linker derives the BTF type information from the debug information.
        "-Cdebuginfo=2",
        "-Clink-arg=--btf",
        // Otherwise structures are zeroed and moved by functions that loop over their bytes.
        "-Clink-arg=--disable-expand-memcpy-in-order",
    ];
    let mut command = toolchain.cargo();
    command
        .args(["build", "--profile", "kernel", "--target", TARGET])
        .args(["--package", "slimfaas-ebpf", "--features", "programs"])
        .args(["--bin", "slimfaas-programs"])
        .arg("--target-dir")
        .arg(&build_dir)
        // Cargo splits this variable at the ASCII unit separator.
        .env("CARGO_ENCODED_RUSTFLAGS", rustflags.join("\x1f"))
        .env("CARGO_TARGET_BPFEL_UNKNOWN_NONE_LINKER", &linker)
        .current_dir(repository());
    run(&mut command)?;

    let unstripped_object = build_dir.join(TARGET).join("kernel/slimfaas-programs");
    let object = build_dir.join(OBJECT);
    strip(&toolchain, &unstripped_object, &object)?;
    Ok(object)
}

/// Strips debug information, which is ten times the size of the rest. BTF is kept.
fn strip(toolchain: &Toolchain, built: &Path, object: &Path) -> Result<()> {
    let partial = object.with_extension("partial");
    match toolchain.strip() {
        Some(binary) => run(Command::new(binary)
            .args(["--strip-debug", "-o"])
            .arg(&partial)
            .arg(built))?,
        None => {
            progress("llvm-strip not found: the object keeps its debug information");
            fs::copy(built, &partial)?;
        }
    }
    fs::rename(&partial, object).with_context(|| format!("cannot write {}", object.display()))
}

/// Installs bpf-linker if it is missing, and returns its path. `llvm` is the major version of the
/// compiler's LLVM, which the linker must share to read the compiler's output.
fn install_linker(llvm: u32) -> Result<PathBuf> {
    const VERSION: &str = "0.13.0";
    let root = tools::dir()?.join(format!("bpf-linker-{VERSION}-llvm-{llvm}"));
    let linker = root.join("bin/bpf-linker");
    if linker.is_file() {
        return Ok(linker);
    }

    progress(&format!(
        "installing bpf-linker {VERSION} for LLVM {llvm}; takes about a minute"
    ));
    let build_dir = root.join("build");
    let mut command = cargo(&["install", "bpf-linker", "--locked", "--version", VERSION]);
    // A debug build is enough: the linker spends its time in LLVM, which is prebuilt.
    command
        .args(["--debug", "--no-default-features"])
        .arg(format!("--features=llvm-{llvm}"))
        .arg("--root")
        .arg(&root)
        .env("LLVM_PREFIX", toolchain::llvm_prefix(llvm))
        .env("CARGO_TARGET_DIR", &build_dir);
    run(&mut command).with_context(|| {
        format!(
            "cannot build bpf-linker: it needs LLVM {llvm} with its headers (Debian: \
             llvm-{llvm}-dev libpolly-{llvm}-dev libzstd-dev zlib1g-dev)"
        )
    })?;

    fs::remove_dir_all(build_dir).context("cannot remove the linker's build directory")?;
    Ok(linker)
}
