//! `cargo xtask ci`: installs the missing tools, then runs `cargo xtask test --all` with skipping
//! disabled.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use xtask::terminal::line;
use xtask::tools;

use crate::test;

/// Returns whether everything passed.
pub(crate) fn run() -> Result<bool> {
    let start = Instant::now();
    tools::install_all()?;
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
    Ok(command
        .args(["test", "--all"])
        .status()
        .context("cannot run the tests")?
        .success())
}
