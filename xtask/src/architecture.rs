//! The CPU architectures of a release, and how one machine builds for the other with Debian's
//! cross compilers.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::packages::{self, run};

/// An architecture for which a release has binaries and images.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    pub const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

    /// The architecture of this machine.
    pub const HOST: Self = if cfg!(target_arch = "aarch64") {
        Self::Arm64
    } else {
        Self::Amd64
    };

    /// Returns the name that OCI images, Kubernetes and Debian use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns the name that Rust, QEMU and `uname -m` use.
    pub fn cpu(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    pub(crate) fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.cpu())
    }

    /// Returns the name of a program of GCC or binutils, such as `strip`, for this architecture.
    pub fn tool(self, name: &str) -> String {
        if self == Self::HOST {
            name.to_owned()
        } else {
            format!("{}-linux-gnu-{name}", self.cpu())
        }
    }

    /// Returns the name of QEMU's user-mode emulator.
    pub fn emulator(self) -> String {
        format!("qemu-{}", self.cpu())
    }

    /// Returns a command that lists the shared libraries of `binary` in the format of `ldd`.
    pub fn list_libraries(self, binary: &Path) -> Command {
        let loader = match self {
            Self::Amd64 => "/lib64/ld-linux-x86-64.so.2",
            Self::Arm64 => "/lib/ld-linux-aarch64.so.1",
        };

        let mut command;
        if self == Self::HOST {
            command = Command::new("ldd");
        } else {
            command = Command::new(self.emulator());
            command.args([loader, "--list"]);
        }
        command.arg(binary);
        command
    }

    /// Makes a `cargo build` cross-compile for this architecture. `deploy/docker/Dockerfile` has the
    /// same settings.
    pub(crate) fn select(self, build: &mut Command) {
        let target = self.rust_target();
        let linker = format!("CARGO_TARGET_{target}_LINKER")
            .to_uppercase()
            .replace('-', "_");
        let libraries = format!("/usr/lib/{}-linux-gnu/pkgconfig", self.cpu());

        // librdkafka's configure script reads only `CC` and `CXX`. Macros and build scripts that
        // contain C still need the host's compiler.
        build
            .args(["--target", &target])
            .env(linker, self.tool("gcc"))
            .env("CC", self.tool("gcc"))
            .env("CXX", self.tool("g++"))
            .env("HOST_CC", "gcc")
            .env("HOST_CXX", "g++")
            .env("PKG_CONFIG_ALLOW_CROSS", "1")
            .env("PKG_CONFIG_LIBDIR", libraries);
    }

    /// Installs the compilers, libraries and emulator for this architecture, unless it is the
    /// host's.
    ///
    /// # Errors
    /// Fails if a Debian package is missing and the user is not root, or the system has no apt.
    pub fn install_cross_tools(self) -> Result<()> {
        if self == Self::HOST {
            return Ok(());
        }

        run(Command::new("rustup").args(["target", "add", &self.rust_target()]))?;

        let missing = self.missing_packages();
        if missing.is_empty() {
            return Ok(());
        }

        let name = self.name();
        let advice = format!(
            "cannot build for {name}; on Debian, run as root: dpkg --add-architecture {name} && \
             apt-get update && apt-get install {}",
            missing.join(" ")
        );
        run(Command::new("dpkg").args(["--add-architecture", name]))
            .and_then(|()| packages::install("cross-compilation", || self.missing_packages()))
            .context(advice)
    }

    fn missing_packages(self) -> Vec<&'static str> {
        let [compiler, openssl, curl] = match self {
            Self::Amd64 => [
                "crossbuild-essential-amd64",
                "libssl-dev:amd64",
                "libcurl4-openssl-dev:amd64",
            ],
            Self::Arm64 => [
                "crossbuild-essential-arm64",
                "libssl-dev:arm64",
                "libcurl4-openssl-dev:arm64",
            ],
        };
        let mut missing = packages::missing(&[
            (&self.tool("g++"), compiler),
            (&self.emulator(), "qemu-user"),
        ]);

        for (library, package) in [("libssl.so", openssl), ("libcurl.so", curl)] {
            let file = format!("/usr/lib/{}-linux-gnu/{library}", self.cpu());
            if !Path::new(&file).is_file() {
                missing.push(package);
            }
        }
        missing
    }
}
