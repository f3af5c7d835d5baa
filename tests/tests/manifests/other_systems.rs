//! A build for macOS or Windows stops before it compiles a dependency, and says what to do.

use std::process::Command;

use anyhow::{Result, ensure};
use slimfaas_tests::manifests::deploy;
use slimfaas_tests::process::Scratch;

/// The standard libraries of these targets need not be installed, since nothing is compiled for
/// them.
#[test]
fn the_gateway_and_xtask_stop_at_once_with_one_message() -> Result<()> {
    let target_dir = Scratch::new("other-systems")?;

    for target in ["aarch64-apple-darwin", "x86_64-pc-windows-msvc"] {
        for selection in ["--package=slimfaas-gateway", "--package=xtask"] {
            let output = Command::new(env!("CARGO"))
                .args(["build", "--offline", "--color=never", selection])
                .args(["--target", target, "--target-dir"])
                .arg(target_dir.path())
                .current_dir(deploy())
                .output()?;

            let errors = String::from_utf8_lossy(&output.stderr);
            ensure!(!output.status.success(), "{errors}");
            ensure!(errors.matches("Compiling ").count() == 1, "{errors}");
            ensure!(errors.matches("only on Linux").count() == 1, "{errors}");
        }
    }
    Ok(())
}
