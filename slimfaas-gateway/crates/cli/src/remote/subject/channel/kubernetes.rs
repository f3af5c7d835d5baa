//! The channels to a gateway in a cluster.

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use slimfaas_api::command::{CommandReply, SubjectCommand};

use super::CommandChannel;
use crate::cluster::RemoteCluster;
use crate::connection::{GatewayOptions, NotFound};
use crate::mailbox::Mailbox;
use crate::output::printable;

/// Opens a port-forward, or the mailbox of `subject` if the user has no admin token.
pub(super) async fn open(
    options: &GatewayOptions,
    cluster: &RemoteCluster,
    subject: &str,
) -> Result<CommandChannel> {
    let forwarded = options.forward_port(cluster, "http").await;
    let has_token = forwarded
        .as_ref()
        .is_ok_and(|gateway| gateway.token.is_some());
    if !has_token && let Some(mailbox) = cluster.mailbox(subject).await? {
        return Ok(CommandChannel::Mailbox(mailbox));
    }

    forwarded.map(CommandChannel::Http).context(
        "found neither a gateway, nor functions in a namespace that you may edit; check \
         --namespace",
    )
}

pub(super) async fn send<T: DeserializeOwned>(
    mailbox: &Mailbox,
    command: &SubjectCommand,
    subject: &str,
) -> Result<T> {
    match mailbox.send(command).await? {
        CommandReply::Done(body) => Ok(serde_json::from_value(body)?),
        CommandReply::Failed(reason) => bail!(printable(&reason)),
        CommandReply::NotFound => bail!(NotFound(format!(
            "{subject} does not exist in the namespace {}; name one of its workloads",
            mailbox.namespace
        ))),
    }
}
