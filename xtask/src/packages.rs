//! Binaries that the tools need: found on the path, installed from Debian packages, or built from
//! pinned Go modules.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::terminal::progress;

/// System binary directories, which are not on every user's `PATH`.
const SYSTEM_DIRS: &[&str] = &["/usr/local/sbin", "/usr/sbin", "/sbin"];

/// The keys that sign Debian's releases.
pub const DEBIAN_KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// Finds a binary on `PATH` or in the system directories.
pub fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(SYSTEM_DIRS.iter().map(PathBuf::from));
    dirs.map(|dir| dir.join(name))
        .find(|binary| binary.is_file())
}

/// Returns the Debian packages of the missing binaries, given pairs of binary and package.
pub fn missing(binaries: &[(&str, &'static str)]) -> Vec<&'static str> {
    let missing = binaries.iter().filter(|(binary, _)| find(binary).is_none());
    missing.map(|(_, package)| *package).collect()
}

/// Installs the Debian packages that `find_missing` returns, and calls it again to verify the
/// result. `purpose` names their user in the error for systems without apt.
pub fn install(purpose: &str, find_missing: impl Fn() -> Vec<&'static str>) -> Result<()> {
    let packages = find_missing();
    if packages.is_empty() {
        return Ok(());
    }

    let names = packages.join(" ");
    let Some(apt) = find("apt-get") else {
        bail!("{purpose}: install the equivalents of these Debian packages: {names}")
    };

    progress(&format!("installing {names}"));
    let mut arguments = vec!["install", "--yes", "--no-install-recommends"];
    arguments.extend(packages);
    if run_apt(&apt, &arguments).is_err() {
        // The package lists may be absent or outdated.
        run_apt(&apt, &["update"])?;
        run_apt(&apt, &arguments)?;
    }

    let still_missing = find_missing();
    ensure!(
        still_missing.is_empty(),
        "packages are installed, but their binaries were not found: {}",
        still_missing.join(", ")
    );
    Ok(())
}

/// Returns the URL of the Debian mirror that this machine uses.
pub fn debian_mirror() -> Result<String> {
    let sites = output(Command::new("apt-get").args(["indextargets", "--format", "$(SITE)"]))?;
    sites
        .lines()
        .find(|site| site.ends_with("/debian"))
        .map(str::to_owned)
        .context("apt has no Debian mirror configured")
}

fn run_apt(apt: &Path, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new(apt);
    command
        .arg("--quiet")
        .args(arguments)
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdout(Stdio::null());
    run(&mut command)
}

/// The optimization of a Go binary.
#[derive(Clone, Copy)]
pub enum GoBuild {
    /// For a peer in a benchmark, or a checker that computes for long.
    Optimized,
    /// Without inlining and optimization, for a tool that compiles for longer than it runs.
    Quick,
}

/// Builds `package` of the Go module in `module`, whose `go.sum` pins all dependencies. `toolchain`
/// overrides the installed Go version.
pub fn build_go(
    module: &Path,
    package: &str,
    build: GoBuild,
    linker_flags: &str,
    binary: &Path,
    toolchain: Option<&str>,
) -> Result<()> {
    ensure!(
        find("go").is_some(),
        "go is not installed: get version 1.27 or newer from go.dev/dl"
    );

    // Debug info takes time to compile and link, and Go's stack traces do not need it. All binaries
    // share one optimized build of the standard library.
    let compiler_flags: &[&str] = match build {
        GoBuild::Optimized => &["-gcflags=all=-dwarf=false"],
        GoBuild::Quick => &[
            "-gcflags=all=-dwarf=false -N -l",
            "-gcflags=std=-dwarf=false",
        ],
    };

    // An interrupted build must not leave a file with the binary's name.
    let partial = binary.with_extension("partial");
    let mut go = Command::new("go");
    go.args(["build", "-mod=readonly", "-trimpath", "-buildvcs=false"])
        .args(compiler_flags)
        .arg(format!("-ldflags=-w {linker_flags}"))
        .arg("-o")
        .arg(&partial)
        .arg(package)
        .current_dir(module)
        // The compiler then collects garbage less often.
        .env("GOGC", "400")
        .env("CGO_ENABLED", "0");
    if let Some(version) = toolchain {
        go.env("GOTOOLCHAIN", version);
    }
    run(&mut go)?;

    std::fs::rename(&partial, binary).with_context(|| format!("cannot write {}", binary.display()))
}

/// Runs a command without input, and fails on a non-zero exit status.
pub fn run(command: &mut Command) -> Result<()> {
    let binary = command.get_program().display().to_string();
    let status = command
        .stdin(Stdio::null())
        .status()
        .with_context(|| format!("cannot run {binary}"))?;
    ensure!(status.success(), "{command:?} failed: {status}");
    Ok(())
}

/// Runs a command without input and returns its standard output; an error contains its standard
/// error.
pub fn output(command: &mut Command) -> Result<String> {
    let binary = command.get_program().display().to_string();
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {binary}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        errors.trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Reads a path from an environment variable. Returns `None` if it is unset or empty.
pub fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
}

/// Creates and returns a cache directory outside `target/`: the value of `variable`, or `name` in
/// the user's cache.
pub fn cache_dir(variable: &str, name: &str) -> Result<PathBuf> {
    let dir = if let Some(dir) = path_variable(variable) {
        dir
    } else if let Some(cache) = path_variable("XDG_CACHE_HOME") {
        cache.join(name)
    } else if let Some(home) = path_variable("HOME") {
        home.join(".cache").join(name)
    } else {
        bail!("no cache directory: set {variable} or HOME")
    };

    let dir = std::path::absolute(dir)?;
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    Ok(dir)
}
