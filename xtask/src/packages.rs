//! Programs that the tools need: found on the path, installed from Debian packages, or built from pinned Go modules.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::terminal::progress;

/// Directories of administration programs, which are not on every user's path.
const SYSTEM_DIRS: &[&str] = &["/usr/local/sbin", "/usr/sbin", "/sbin"];

pub fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(SYSTEM_DIRS.iter().map(PathBuf::from));
    dirs.map(|dir| dir.join(name)).find(|program| program.is_file())
}

/// The packages of those programs that are not installed. `programs`: each with its Debian package.
pub fn missing(programs: &[(&str, &'static str)]) -> Vec<&'static str> {
    let missing = programs.iter().filter(|(program, _)| find(program).is_none());
    missing.map(|(_, package)| *package).collect()
}

/// Installs the Debian packages that `missing` returns.
pub fn install(purpose: &str, missing: impl Fn() -> Vec<&'static str>) -> Result<()> {
    let wanted = missing();
    if wanted.is_empty() {
        return Ok(());
    }
    let names = wanted.join(" ");
    let Some(apt) = find("apt-get") else {
        bail!("{purpose}: install the equivalents of these Debian packages: {names}")
    };
    progress(&format!("installing {names}"));
    let install = || run_apt(&apt, &[&["install", "--yes", "--no-install-recommends"], &*wanted].concat());
    // The package lists may be absent or outdated.
    if install().is_err() {
        run_apt(&apt, &["update"])?;
        install()?;
    }
    let missing = missing();
    ensure!(missing.is_empty(), "packages are installed, but their programs were not found: {}", missing.join(", "));
    Ok(())
}

fn run_apt(apt: &Path, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new(apt);
    command.arg("--quiet").args(arguments).env("DEBIAN_FRONTEND", "noninteractive").stdout(Stdio::null());
    run(&mut command)
}

/// Builds the program `package` of the Go module in `module`, whose `go.sum` pins all dependencies. `toolchain` names
/// another version of Go than the installed one.
pub fn build_go(
    module: &Path,
    package: &str,
    linker_flags: &str,
    program: &Path,
    toolchain: Option<&str>,
) -> Result<()> {
    ensure!(find("go").is_some(), "go is not installed: get version 1.26 or newer from go.dev/dl");
    let partial = program.with_extension("partial");
    let mut go = Command::new("go");
    go.args(["build", "-mod=readonly", "-trimpath", "-buildvcs=false", "-ldflags", linker_flags]);
    // Builds Prometheus without the SDKs of cloud providers. Other modules do not know this tag.
    go.args(["-tags", "remove_all_sd", "-o"]);
    go.arg(&partial).arg(package).current_dir(module).env("CGO_ENABLED", "0");
    go.envs(toolchain.map(|version| ("GOTOOLCHAIN", version)));
    run(&mut go)?;
    std::fs::rename(&partial, program).with_context(|| format!("cannot write {}", program.display()))
}

/// Runs a command without input; fails if it does.
pub fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().display().to_string();
    let status = command.stdin(Stdio::null()).status().with_context(|| format!("cannot run {program}"))?;
    ensure!(status.success(), "{command:?} failed: {status}");
    Ok(())
}

/// Runs a command without input and returns its standard output; an error contains its standard error.
pub fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The value of an environment variable that names a path; `None` if it is unset or empty.
pub fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// A directory for built programs outside `target/`: the one that `variable` names, or `name` in the user's cache.
pub fn cache_dir(variable: &str, name: &str) -> Result<PathBuf> {
    let cache = || path_variable("XDG_CACHE_HOME").or_else(|| Some(path_variable("HOME")?.join(".cache")));
    let dir = path_variable(variable).or_else(|| Some(cache()?.join(name)));
    let dir = std::path::absolute(dir.with_context(|| format!("no cache directory: set {variable} or HOME"))?)?;
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    Ok(dir)
}
