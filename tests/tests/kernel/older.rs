//! The verifiers of older kernels, asked by booting them in an emulator: what one version takes, another may find too
//! large or too unclear.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::emulator::{self, Machine};
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools::{agent_binary, kernels};

#[test]
fn older_kernels_take_the_programs() {
    let found = emulator::check().and_then(|()| Ok((programs()?, kernels()?)));
    match found {
        Ok((object, kernels)) => boot_all(&object, &kernels).unwrap_or_else(|error| panic!("{error:#}")),
        Err(reason) => skip_or_fail("kernel", "older_kernels_take_the_programs", format!("{reason:#}")),
    }
}

fn programs() -> Result<PathBuf> {
    let object = std::env::var_os("SLIMFAAS_PROGRAMS");
    object.map(PathBuf::from).context("there is no object of eBPF programs: cargo xtask test kernel builds one")
}

fn boot_all(object: &Path, kernels: &[PathBuf]) -> Result<()> {
    let machine = Machine::new()?;
    machine.add_program(&agent_binary()?, "slimfaas-agent")?;
    machine.add(object, "slimfaas-programs.o")?;
    for kernel in kernels {
        // In the emulator, these need minutes for the program that freezing needs.
        let is_slow = ["vmlinuz-5.10.", "vmlinuz-6.1."].iter().any(|name| kernel.to_string_lossy().contains(name));
        let options = if is_slow { "" } else { "--freezing" };
        let said = machine.boot(kernel, &format!("/bin/slimfaas-agent verify {options}\necho verified: $?"))?;
        ensure!(said.contains("verified: 0"), "{}: {said}", kernel.display());
        let guard = said.lines().find(|line| line.starts_with("guard_ingress")).unwrap_or_default();
        report::line(format_args!("{}: {}", kernel.display(), guard.trim_end()));
    }
    Ok(())
}
