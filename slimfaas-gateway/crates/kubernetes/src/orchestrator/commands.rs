//! Answers the commands in the [`mailbox`] of each namespace, on the leader.
//!
//! Namespaces take turns, with one command each, so a tenant that floods its mailbox gets only
//! one permit. A command whose reply cannot be stored may run again.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::client::{RequestError, UNPROCESSABLE};
use slimfaas_kube_objects::mailbox;
use slimfaas_kube_objects::object::FIELD_MANAGER;
use slimfaas_kube_objects::workload::record::RECORDS;
use slimfaas_orchestrator::CommandHandler;
use slimfaas_platform::clock;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::state::KubeOrchestrator;

/// Maximum number of namespaces whose commands run at once.
const CONCURRENCY: usize = 4;

/// Pause after each command, which limits the load on the API server.
const COMMAND_SPACING: Duration = Duration::from_millis(200);

/// Delay before a mailbox is read again after a failure, or by a new leader.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl KubeOrchestrator {
    pub(super) async fn serve_mailboxes(&self, handler: &dyn CommandHandler) -> Infallible {
        let permits = Semaphore::new(CONCURRENCY);
        let mut turns = FuturesUnordered::new();
        let mut with_turn = BTreeSet::new();

        loop {
            for namespace in self.namespaces_with_commands() {
                if with_turn.insert(Arc::clone(&namespace)) {
                    turns.push(self.take_turn(namespace, &permits, handler));
                }
            }

            tokio::select! {
                Some(namespace) = turns.next() => {
                    with_turn.remove(&namespace);
                }
                () = self.command_seen.notified() => {}
                () = sleep(RETRY_DELAY) => {}
            }
        }
    }

    /// Answers one command, and returns the namespace once it may have another turn.
    async fn take_turn(
        &self,
        namespace: Arc<str>,
        permits: &Semaphore,
        handler: &dyn CommandHandler,
    ) -> Arc<str> {
        // The semaphore serves its waiters in order.
        let permit = permits.acquire().await;
        let result = self.answer_next(&namespace, handler).await;
        sleep(COMMAND_SPACING).await;
        drop(permit);

        if let Err(error) = result {
            tracing::warn!(%error, %namespace, "failed to answer a command; will retry");
            sleep(RETRY_DELAY).await;
        }
        namespace
    }

    fn namespaces_with_commands(&self) -> Vec<Arc<str>> {
        if !self.is_leader() {
            return Vec::new();
        }

        let index = self.index();
        index
            .records
            .iter()
            .filter(|records| records.has_commands && index.namespaces.serves(&records.namespace))
            .map(|records| Arc::clone(&records.namespace))
            .collect()
    }

    async fn answer_next(
        &self,
        namespace: &str,
        handler: &dyn CommandHandler,
    ) -> Result<(), RequestError> {
        // The watch may still show a command that was answered.
        let api = Api::<ConfigMap>::namespaced(self.clients.background.clone(), namespace);
        let object = self.request(api.get(RECORDS)).await?;
        let Some(command) = mailbox::next_command(object.annotations()) else {
            return Ok(());
        };

        let reply = handler.answer(namespace, command.text).await;
        self.commands_run.fetch_add(1, Ordering::Relaxed);

        let now = clock::utc().timestamp();
        let params = PatchParams::apply(FIELD_MANAGER);
        let patch = Patch::Merge(mailbox::reply_patch(
            object.annotations(),
            command.id,
            &reply,
            now,
        ));
        match self
            .request(api.patch(RECORDS, &params, &patch))
            .await
            .map(drop)
        {
            // The annotations are full. The command must not block those after it.
            Err(error) if error.code() == Some(UNPROCESSABLE) => {
                let removal = Patch::Merge(mailbox::removal_patch(command.id));
                self.request(api.patch(RECORDS, &params, &removal))
                    .await
                    .map(drop)
            }
            result => result,
        }
    }
}
