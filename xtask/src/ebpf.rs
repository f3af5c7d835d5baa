//! `cargo xtask build-ebpf`: builds the eBPF object file that the node agent loads.

mod kernels;
mod toolchain;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;

use self::toolchain::Toolchain;
use crate::cargo::{run_package, target_dir};
use crate::packages::{self, run};
use crate::terminal::line;
use crate::tools::ToolSet;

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

/// Installs the tools that build eBPF programs. For [`ToolSet::All`], root on Debian also gets the
/// kernels of the emulator; elsewhere the tests that need them report what is missing.
pub fn install_toolchain(set: ToolSet) -> Result<()> {
    Toolchain::install()?;

    let can_use_apt = rustix::process::geteuid().is_root() && packages::find("apt-get").is_some();
    if set == ToolSet::All && can_use_apt {
        packages::install("other kernels", || packages::missing(kernels::BINARIES))?;
        kernels::install()?;
    }
    Ok(())
}

/// Builds the object and returns its path. Installs the tools first if they are missing.
pub fn build() -> Result<PathBuf> {
    let toolchain = Toolchain::install()?;
    line("building eBPF programs");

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
    let mut command = toolchain.cargo_build();
    command
        .args(["--profile", "kernel", "--target", TARGET])
        .args(["--package", "slimfaas-ebpf", "--features", "programs"])
        .args(["--bin", "slimfaas-programs"])
        .arg("--target-dir")
        .arg(&build_dir)
        // Cargo splits this variable at the ASCII unit separator.
        .env("CARGO_ENCODED_RUSTFLAGS", rustflags.join("\x1f"));
    run(&mut command)?;

    let unstripped_object = build_dir.join(TARGET).join("kernel/slimfaas-programs");
    let object = build_dir.join(OBJECT);
    strip(&toolchain, &unstripped_object, &object)?;
    Ok(object)
}

/// Strips debug information, which is ten times the size of the rest. BTF is kept.
fn strip(toolchain: &Toolchain, built: &Path, object: &Path) -> Result<()> {
    let partial = object.with_extension("partial");
    run(toolchain
        .objcopy()
        .arg("--strip-debug")
        .arg(built)
        .arg(&partial))?;
    fs::rename(&partial, object).with_context(|| format!("cannot write {}", object.display()))
}
