//! Sends a command for a function or a group: over HTTP, or through the mailbox of its namespace if
//! the user has no admin token.

#[cfg(feature = "kubernetes")]
mod kubernetes;

use std::time::Duration;

use anyhow::Result;
use http::Method;
use serde::de::DeserializeOwned;
use slimfaas_api::command::{SubjectCommand, SubjectKind, SubjectVerb};

use crate::connection::{GatewayConnection, GatewayLocation, GatewayOptions, encoded};

pub(super) enum CommandChannel {
    Http(GatewayConnection),
    #[cfg(feature = "kubernetes")]
    Mailbox(crate::mailbox::Mailbox),
}

impl CommandChannel {
    #[cfg_attr(
        not(feature = "kubernetes"),
        expect(unused_variables, reason = "the subject only selects a mailbox")
    )]
    pub(super) async fn open(options: &GatewayOptions, subject: &str) -> Result<Self> {
        match options.locate().await? {
            GatewayLocation::Url(url) => options.connect_directly(url).map(Self::Http),
            #[cfg(feature = "kubernetes")]
            GatewayLocation::Cluster(cluster) => kubernetes::open(options, &cluster, subject).await,
        }
    }

    /// Returns whether an unknown name may be that of a Kubernetes object that is just being created.
    pub(super) fn may_lag(&self) -> bool {
        match self {
            Self::Http(gateway) => gateway.is_forwarded_with_token(),
            #[cfg(feature = "kubernetes")]
            Self::Mailbox(_) => true,
        }
    }

    pub(super) fn poll_interval(&self) -> Duration {
        match self {
            Self::Http(_) => Duration::from_millis(500),
            // Each poll takes three writes to the API server.
            #[cfg(feature = "kubernetes")]
            Self::Mailbox(_) => Duration::from_secs(2),
        }
    }

    /// Fails with [`NotFound`](crate::connection::NotFound) if the subject does not exist.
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
            #[cfg(feature = "kubernetes")]
            Self::Mailbox(mailbox) => kubernetes::send(mailbox, &command, &subject).await,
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
