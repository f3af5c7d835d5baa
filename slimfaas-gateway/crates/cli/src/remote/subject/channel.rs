//! Sends a command for a function or a group: over HTTP, or through the mailbox of its namespace if
//! the user has no admin token.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use http::Method;
use serde::de::DeserializeOwned;
use slimfaas_api::command::{CommandReply, SubjectCommand, SubjectKind, SubjectVerb};

use crate::connection::{GatewayConnection, GatewayLocation, GatewayOptions, NotFound, encoded};
use crate::mailbox::Mailbox;
use crate::output::printable;

pub(super) enum CommandChannel {
    Http(GatewayConnection),
    Mailbox(Mailbox),
}

impl CommandChannel {
    pub(super) async fn open(options: &GatewayOptions, subject: &str) -> Result<Self> {
        let cluster = match options.locate().await? {
            GatewayLocation::Url(url) => return options.connect_directly(url).map(Self::Http),
            GatewayLocation::Cluster(cluster) => cluster,
        };

        let forwarded = options.forward_port(&cluster, "http").await;
        let has_token = forwarded
            .as_ref()
            .is_ok_and(|gateway| gateway.token.is_some());
        if !has_token && let Some(mailbox) = cluster.mailbox(subject).await? {
            return Ok(Self::Mailbox(mailbox));
        }

        forwarded.map(Self::Http).context(
            "found neither a gateway, nor functions in a namespace that you may edit; check \
             --namespace",
        )
    }

    /// Returns whether an unknown name may be that of a Kubernetes object that is just being created.
    pub(super) fn may_lag(&self) -> bool {
        match self {
            Self::Http(gateway) => gateway.is_forwarded_with_token(),
            Self::Mailbox(_) => true,
        }
    }

    pub(super) fn poll_interval(&self) -> Duration {
        match self {
            Self::Http(_) => Duration::from_millis(500),
            // Each poll takes three writes to the API server.
            Self::Mailbox(_) => Duration::from_secs(2),
        }
    }

    /// Fails with [`NotFound`] if the subject does not exist.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        verb: SubjectVerb,
        kind: SubjectKind,
        name: &str,
    ) -> Result<T> {
        let command = SubjectCommand {
            verb,
            kind,
            name: name.to_owned(),
        };
        let subject = described(name);

        match self {
            Self::Http(gateway) => {
                let (method, path) = route(&command);
                gateway.send(method, &path, &subject).await
            }
            Self::Mailbox(mailbox) => match mailbox.send(&command).await? {
                CommandReply::Done(body) => Ok(serde_json::from_value(body)?),
                CommandReply::Failed(reason) => bail!(printable(&reason)),
                CommandReply::NotFound => bail!(NotFound(format!(
                    "{subject} does not exist in the namespace {}; name one of its workloads",
                    mailbox.namespace
                ))),
            },
        }
    }
}

fn route(command: &SubjectCommand) -> (Method, String) {
    let name = encoded(&command.name);
    let (kind, status_suffix) = match command.kind {
        SubjectKind::Function => ("function", "/history"),
        SubjectKind::Group => ("group", ""),
    };

    match command.verb {
        SubjectVerb::Why => (Method::GET, format!("/status-{kind}/{name}{status_suffix}")),
        SubjectVerb::Wake => (Method::POST, format!("/wake-{kind}/{name}")),
        SubjectVerb::Hold(secs) => (
            Method::POST,
            format!("/wake-{kind}/{name}?holdSeconds={secs}"),
        ),
        SubjectVerb::Sleep => (Method::POST, format!("/sleep-{kind}/{name}")),
    }
}

/// Names the subject in a message.
pub(super) fn described(name: &str) -> String {
    format!("function or group {name:?}")
}
