//! The tools that build eBPF programs with the toolchain of `rust-toolchain.toml`. It has no core
//! library for their target, so Cargo compiles one from the component `rust-src`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::cargo::{cargo, in_repository};
use crate::packages::{output, run};
use crate::terminal::progress;
use crate::tools;

const LINKER_VERSION: &str = "0.13.0";
/// The start of the file name of rustc's LLVM, as in `libLLVM.so.23.1-rust-1.100.1-stable`.
const LLVM_LIBRARY: &str = "libLLVM.so.";

pub(super) struct Toolchain {
    linker: PathBuf,
    objcopy: PathBuf,
    /// The directory of rustc's LLVM.
    libraries: PathBuf,
}

impl Toolchain {
    /// Installs what is missing: the source of the core library, and bpf-linker.
    pub(super) fn install() -> Result<Self> {
        let sysroot = rustc_path("sysroot")?;
        if !sysroot.join("lib/rustlib/src/rust/library").is_dir() {
            run(in_repository(Path::new("rustup")).args(["component", "add", "rust-src"]))
                .context("the eBPF programs need rustup's component rust-src")?;
        }

        let host_tools = rustc_path("target-libdir")?.with_file_name("bin");
        let libraries = sysroot.join("lib");
        Ok(Self {
            linker: install_linker(&libraries)?,
            objcopy: host_tools.join("rust-objcopy"),
            libraries,
        })
    }

    /// Returns a command that builds for `bpfel-unknown-none`.
    pub(super) fn cargo_build(&self) -> Command {
        let mut command = cargo(&["build", "-Zbuild-std=core"]);
        command
            // Lets a stable release use unstable features.
            .env("RUSTC_BOOTSTRAP", "1")
            .env("CARGO_TARGET_BPFEL_UNKNOWN_NONE_LINKER", &self.linker);
        command
    }

    /// Returns a command for LLVM's `objcopy`.
    pub(super) fn objcopy(&self) -> Command {
        let mut command = Command::new(&self.objcopy);
        command.env("LD_LIBRARY_PATH", &self.libraries);
        command
    }
}

fn rustc_path(name: &str) -> Result<PathBuf> {
    let path = output(in_repository(Path::new("rustc")).args(["--print", name]))?;
    Ok(PathBuf::from(path.trim()))
}

/// Installs bpf-linker if it is missing, and returns its path. It reads the compiler's bitcode, so
/// it links the compiler's own LLVM from `libraries`.
fn install_linker(libraries: &Path) -> Result<PathBuf> {
    let llvm = llvm_version(libraries)?;
    let root = tools::dir()?.join(format!("bpf-linker-{LINKER_VERSION}-llvm-{llvm}"));
    let linker = root.join("bin/bpf-linker");

    // bpf-linker is built with the first name, and loads the second.
    let library = format!("{LLVM_LIBRARY}{llvm}");
    fs::create_dir_all(root.join("lib"))?;
    for name in ["libLLVM.so", &library] {
        let link = root.join("lib").join(name);
        if !link.try_exists()? {
            // The link dangles if the toolchain has moved, and is absent at first.
            let _ = fs::remove_file(&link);
            symlink(libraries.join(&library), link)?;
        }
    }
    if linker.is_file() {
        return Ok(linker);
    }

    progress(&format!(
        "installing bpf-linker {LINKER_VERSION} for LLVM {llvm}; takes about a minute"
    ));
    let major = llvm.split('.').next().unwrap_or_default();
    let build_dir = root.join("build");
    let mut command = cargo(&["install", "bpf-linker", "--locked"]);
    // A debug build is enough: the linker spends its time in LLVM, which is prebuilt.
    command
        .args(["--version", LINKER_VERSION])
        .args(["--debug", "--no-default-features"])
        .arg(format!("--features=llvm-{major}"))
        .arg("--root")
        .arg(&root)
        .env("LLVM_PREFIX", &root)
        .env("CARGO_TARGET_DIR", &build_dir);
    run(&mut command).context("cannot build bpf-linker")?;

    fs::remove_dir_all(build_dir).context("cannot remove the linker's build directory")?;
    Ok(linker)
}

/// Returns the version of the LLVM in `libraries`, such as `23.1-rust-1.100.1-stable`.
fn llvm_version(libraries: &Path) -> Result<String> {
    let version = fs::read_dir(libraries)?.flatten().find_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        name.strip_prefix(LLVM_LIBRARY).map(str::to_owned)
    });

    version.with_context(|| {
        format!(
            "{} has no libLLVM: build the eBPF programs on Linux with a toolchain from rustup",
            libraries.display()
        )
    })
}
