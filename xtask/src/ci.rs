//! `cargo xtask ci`: installs the missing tools, then runs `cargo xtask test --all` with skipping
//! disabled.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use xtask::binaries::gateway_and_agent;
use xtask::terminal::{failure, line};
use xtask::{ebpf, tools};

use crate::test;

/// Installs everything that `cargo xtask test --all` needs.
pub(crate) fn install_tools() -> Result<()> {
    // Go's compiler uses the CPUs while the package managers wait for the network and the disk.
    std::thread::scope(|scope| {
        let downloads = scope.spawn(|| {
            tools::install_packages()?;
            ebpf::install_toolchain()
        });

        tools::install_go_tools()?;
        downloads.join().expect("the installation does not panic")
    })
}

/// Returns whether everything passed.
pub(crate) fn run() -> Result<bool> {
    std::thread::scope(|scope| {
        // The release build uses the CPUs while the tools download. Its step in `test --all` waits
        // for Cargo's lock, repeats what has failed here, and reports the result.
        scope.spawn(gateway_and_agent);
        install_and_test()
    })
}

fn install_and_test() -> Result<bool> {
    let start = Instant::now();
    if let Err(error) = install_tools() {
        // A returned error would appear only after the release build.
        failure(&format!("{error:#}"));
        return Ok(false);
    }
    line(&format!(
        "installed the tools in {} s",
        start.elapsed().as_secs()
    ));

    // A child process, because the suites read these settings from the environment.
    let mut command = Command::new(std::env::current_exe()?);
    for (name, value) in [(test::REQUIRE, "all"), ("SLIMFAAS_STORM_SECONDS", "20")] {
        if std::env::var_os(name).is_none() {
            command.env(name, value);
        }
    }

    command.args(["test", "--all"]);
    let status = command.status().context("cannot run the tests")?;
    Ok(status.success())
}
