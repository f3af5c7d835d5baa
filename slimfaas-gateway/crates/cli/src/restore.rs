//! `slimfaas restore-workloads`: starts all sleeping workloads before an uninstall.

use anyhow::Context;
use slimfaas_config::env::{self, Loaded};
use slimfaas_kubernetes::restore;

use crate::exit::CliFailure;
use crate::output::note;

pub(super) async fn run() -> Result<(), CliFailure> {
    let Loaded { config, .. } = env::from_process().map_err(CliFailure::invalid_config)?;

    restore::run(&config, note)
        .await
        .context("workloads may still be asleep; see docs/operations/kubernetes.md#uninstall")?;
    note(&format!(
        "Restored all workloads of the gateways in {}.",
        config.namespace
    ));
    Ok(())
}
