//! Finds a compiler for eBPF programs. The toolchain of `rust-toolchain.toml` has no core library
//! for their target.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::TARGET;
use crate::packages::{output, path_variable};

/// Environment variable that overrides the compiler.
const COMPILER: &str = "SLIMFAAS_BPF_RUSTC";

/// Debian 12 packages for the compiler and the linker's build dependencies.
pub(super) const DEBIAN_PACKAGES: &[&str] = &[
    "rustc-web",
    "libstd-rust-web-dev-bpf",
    "llvm-22-dev",
    "libpolly-22-dev",
    "libzstd-dev",
    "zlib1g-dev",
];

const ADVICE: &str = "\
no compiler for eBPF programs found. Install one of:
  Debian 12:  apt-get install rustc-web libstd-rust-web-dev-bpf llvm-22-dev libpolly-22-dev libzstd-dev zlib1g-dev
  elsewhere:  rustup toolchain install nightly --profile minimal --component rust-src, and LLVM of nightly's major
              version with its headers
or set SLIMFAAS_BPF_RUSTC to a rustc with a core library for bpfel-unknown-none";

pub(super) struct Toolchain {
    kind: CompilerKind,
    /// The major version of the compiler's LLVM.
    pub(super) llvm: u32,
}

enum CompilerKind {
    /// A stable release with a core library for the target.
    Prebuilt(PathBuf),
    /// rustup's nightly, which builds the core library from source.
    Nightly,
}

impl fmt::Display for Toolchain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            CompilerKind::Prebuilt(rustc) => write!(f, "{} (LLVM {})", rustc.display(), self.llvm),
            CompilerKind::Nightly => write!(f, "rustup's nightly (LLVM {})", self.llvm),
        }
    }
}

impl Toolchain {
    pub(super) fn find() -> Result<Self> {
        if let Some(rustc) = path_variable(COMPILER) {
            return prebuilt(&rustc)
                .with_context(|| format!("{COMPILER} has no core library for {TARGET}"));
        }

        // The distribution's compiler: `rustc` on the path is usually rustup's, which has no such
        // library.
        match prebuilt(Path::new("/usr/bin/rustc")).or_else(nightly) {
            Some(toolchain) => Ok(toolchain),
            None => bail!("{ADVICE}"),
        }
    }

    /// Returns a cargo command that compiles with this toolchain.
    pub(super) fn cargo(&self) -> Command {
        match &self.kind {
            CompilerKind::Prebuilt(rustc) => {
                let mut command = crate::cargo::cargo(&[]);
                // Lets a stable release use unstable features.
                command.env("RUSTC", rustc).env("RUSTC_BOOTSTRAP", "1");
                command
            }
            CompilerKind::Nightly => {
                let mut command = Command::new("rustup");
                command.args(["run", "nightly", "cargo", "-Zbuild-std=core"]);
                // Set by the cargo that runs this tool; they would select its toolchain.
                command
                    .env_remove("CARGO")
                    .env_remove("RUSTC")
                    .env_remove("RUSTUP_TOOLCHAIN");
                command
            }
        }
    }

    /// Finds `llvm-strip`, preferring the compiler's LLVM version.
    pub(super) fn strip(&self) -> Option<PathBuf> {
        let own = llvm_prefix(self.llvm).join("bin/llvm-strip");
        if own.is_file() {
            Some(own)
        } else {
            crate::packages::find("llvm-strip")
        }
    }
}

/// Returns the installation directory of an LLVM version: `LLVM_PREFIX`, or Debian's default.
pub(super) fn llvm_prefix(version: u32) -> PathBuf {
    path_variable("LLVM_PREFIX")
        .unwrap_or_else(|| PathBuf::from(format!("/usr/lib/llvm-{version}")))
}

fn prebuilt(rustc: &Path) -> Option<Toolchain> {
    let dir =
        output(Command::new(rustc).args(["--print", "target-libdir", "--target", TARGET])).ok()?;
    let mut files = std::fs::read_dir(dir.trim()).ok()?.flatten();
    let has_core = files.any(|entry| entry.file_name().to_string_lossy().starts_with("libcore-"));
    if !has_core {
        return None;
    }

    let version = output(Command::new(rustc).arg("-vV")).ok()?;
    let llvm = llvm_version(&version)?;
    Some(Toolchain {
        kind: CompilerKind::Prebuilt(rustc.to_owned()),
        llvm,
    })
}

fn nightly() -> Option<Toolchain> {
    let sysroot = nightly_rustc(&["--print", "sysroot"])?;
    let core = Path::new(sysroot.trim()).join("lib/rustlib/src/rust/library/core/src/lib.rs");
    if !core.is_file() {
        return None;
    }

    let llvm = llvm_version(&nightly_rustc(&["-vV"])?)?;
    Some(Toolchain {
        kind: CompilerKind::Nightly,
        llvm,
    })
}

/// Returns the output of rustup's nightly compiler, if it is installed.
fn nightly_rustc(arguments: &[&str]) -> Option<String> {
    let mut rustup = Command::new("rustup");
    output(rustup.args(["run", "nightly", "rustc"]).args(arguments)).ok()
}

/// Parses the major version from a line such as `LLVM version: 22.1.8`.
fn llvm_version(verbose: &str) -> Option<u32> {
    let version = verbose
        .lines()
        .find_map(|line| line.strip_prefix("LLVM version: "))?;
    version.split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_major_version_of_llvm() {
        let check = |text: &str, expected: Option<u32>| {
            assert_eq!(llvm_version(text), expected, "{text:?}")
        };
        check(
            "rustc 1.96.0\nbinary: rustc\nrelease: 1.96.0\nLLVM version: 22.1.8\n",
            Some(22),
        );
        check("LLVM version: 23.0", Some(23));
        check("LLVM version: x", None);
        check("rustc 1.96.0", None);
    }
}
