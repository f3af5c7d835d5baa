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
    docs/operations/uninstall.md#restoring-workloads";

#[derive(Args)]
pub(super) struct RestoreArguments {
    /// Prepare an upgrade: restore only what the installed gateways can wake, and gateways with
    /// the options of this process cannot.
    #[arg(long)]
    dropped: bool,
    /// The gateways' namespace, in the cluster of the kubeconfig. Only their own pods and
    /// the chart's hooks can omit it, and read the options from the environment.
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

    // On a laptop, the default options would find nothing to restore.
    let is_configured = ["SlimFaas__Namespace", "KUBERNETES_SERVICE_HOST"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    if !is_configured {
        let advice = "nothing was restored: name the gateways' namespace with --installation";
        return Err(anyhow!(advice).into());
    }

    let Loaded { config, .. } = env::from_process().map_err(CliFailure::invalid_config)?;
    let client = client::connect().await.context(FAILURE)?;
    if arguments.dropped {
        let unrestored = restore::run_before_upgrade(client, &config, note)
            .await
            .context(FAILURE)?;
        if unrestored.is_empty() {
            note("The upgrade can proceed.");
        }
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
    let unrestored = Box::pin(run).await.context("the restore is incomplete")?;
    if !unrestored.is_empty() {
        return Err(anyhow!(FAILURE).into());
    }

    note(
        "Restored. Remaining gateways put nothing to sleep until you remove the annotation \
         slimfaas.io/uninstalling from their StatefulSet.",
    );
    Ok(())
}
