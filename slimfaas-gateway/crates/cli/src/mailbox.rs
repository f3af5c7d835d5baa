//! Sends commands to the gateways through the [`mailbox`] of a namespace, with the user's own
//! permissions there.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::{Value, json};
use slimfaas_api::command::{CommandReply, SubjectCommand};
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::client::{FORBIDDEN, NOT_FOUND, RequestError, with_timeout};
use slimfaas_kube_objects::mailbox::{self, CommandState};
use slimfaas_kube_objects::workload::record::RECORDS;
use slimfaas_platform::clock;
use tokio::time::{sleep, timeout};

use crate::received;

/// Maximum wait for a reply. It covers the election of a new leader.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Mailbox {
    pub(crate) namespace: String,
    api: Api<ConfigMap>,
}

impl Mailbox {
    /// Returns `None` unless gateways have functions in `namespace`, and the user may send them commands.
    pub(crate) async fn open(
        client: Client,
        namespace: &str,
    ) -> Result<Option<Self>, RequestError> {
        let mailbox = Self {
            namespace: namespace.to_owned(),
            api: Api::namespaced(client, namespace),
        };

        match mailbox.patch(json!({})).await {
            Ok(()) => Ok(Some(mailbox)),
            Err(error) if matches!(error.code(), Some(FORBIDDEN | NOT_FOUND)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn send(&self, command: &SubjectCommand) -> Result<CommandReply> {
        // The gateway answers in the order of the ids.
        let id = format!("{}-{:08x}", clock::unix_millis(), rand::random::<u32>());
        self.patch(mailbox::command_patch(&id, &json!(command).to_string()))
            .await
            .map_err(|error| anyhow!("failed to send the command: {}", error.message()))?;

        let reply = timeout(REPLY_TIMEOUT, self.receive(&id)).await;
        // If this fails, the gateway removes the reply later.
        let _ = self.patch(mailbox::removal_patch(&id)).await;

        reply.with_context(|| {
            format!(
                "no gateway has answered in the namespace {}; ask an administrator to run \
                 `slimfaas check`",
                self.namespace
            )
        })?
    }

    async fn receive(&self, id: &str) -> Result<CommandReply> {
        loop {
            sleep(POLL_INTERVAL).await;
            let object = self.api.get(RECORDS).await?;

            match mailbox::state_of(object.annotations(), id) {
                CommandState::Pending => {}
                CommandState::Answered(reply) => return received::parse(reply.as_bytes()),
                CommandState::Dropped => bail!(
                    "the ConfigMap {RECORDS} has no room for the command or its reply; try again, \
                     or remove its annotations"
                ),
            }
        }
    }

    async fn patch(&self, patch: Value) -> Result<(), RequestError> {
        let params = PatchParams::default();
        with_timeout(self.api.patch(RECORDS, &params, &Patch::Merge(patch))).await?;
        Ok(())
    }
}
