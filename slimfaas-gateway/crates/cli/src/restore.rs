//! `slimfaas restore-workloads`: starts sleeping workloads before an uninstall or an upgrade, or
//! after the loss of all gateways.

use anyhow::{Context, anyhow};
use clap::Args;
use slimfaas_config::env::{self, Loaded};
use slimfaas_kube_objects::client;
use slimfaas_kubernetes::restore;

use crate::cluster::RemoteCluster;
use crate::exit::CliFailure;
use crate::output::note;

const FAILURE: &str = "workloads may still be asleep, and the gateways put none to sleep while their \
    StatefulSet has the annotation slimfaas.io/uninstalling; see \
    docs/reference/kubernetes.md#restoring-workloads";

#[derive(Args)]
pub(super) struct RestoreArguments {
    /// Prepare an upgrade: restore only what the installed gateways can wake, and gateways with
    /// the options of this process cannot.
    #[arg(long)]
    dropped: bool,
    /// The gateways' namespace, in the cluster of the kubeconfig. Without it, their options
    /// are read from the environment, as in their own pods.
    #[arg(long, value_name = "NAMESPACE", conflicts_with = "dropped")]
    installation: Option<String>,
    /// The context of the kubeconfig.
    #[arg(long, requires = "installation")]
    context: Option<String>,
}

pub(super) async fn run(arguments: RestoreArguments) -> Result<(), CliFailure> {
    if let Some(namespace) = arguments.installation {
        return from_outside(arguments.context, namespace).await;
    }

    let Loaded { config, .. } = env::from_process().map_err(CliFailure::invalid_config)?;
    let client = client::connect().await.context(FAILURE)?;
    if arguments.dropped {
        restore::run_before_upgrade(client, &config, note)
            .await
            .context(FAILURE)?;
        note("The upgrade can proceed.");
        return Ok(());
    }

    let unrestored = restore::run(client, &config, note).await.context(FAILURE)?;
    if unrestored.is_empty() {
        note(&format!(
            "Restored all workloads of the gateways in {}.",
            config.namespace
        ));
    }
    Ok(())
}

/// Restores with the user's kubeconfig. Unlike a hook, it fails for any namespace that is left.
async fn from_outside(context: Option<String>, namespace: String) -> Result<(), CliFailure> {
    let cluster = RemoteCluster::connect(context, Some(namespace))
        .await
        .context("nothing was restored")?;

    let run = restore::run_from_outside(cluster.client(), cluster.namespace(), note);
    if !Box::pin(run).await.context(FAILURE)?.is_empty() {
        return Err(anyhow!(FAILURE).into());
    }
    note("Restored. To allow sleep again, remove slimfaas.io/uninstalling from the StatefulSet.");
    Ok(())
}
