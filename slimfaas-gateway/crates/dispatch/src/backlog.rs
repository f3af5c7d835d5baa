//! Handles the work that is still stored at shutdown: delivers it if the last copy is about to be
//! deleted, and logs what is left.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::Config;
use slimfaas_model::function::FunctionId;
use slimfaas_registry::Registry;
use slimfaas_store::Store;
use slimfaas_store::state::inventory::{Inventory, StateKind, StoreInventory};
use slimfaas_store::status::ProblemKind;
use tokio::time::{sleep, timeout};

/// Time within which gateways that are terminated together learn it of each other.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum wait for the inventory, so that a hanging disk does not use up the grace period.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The stored work of a gateway that shuts down.
pub struct StoreBacklog {
    store: Store,
    registry: Arc<Registry>,
    is_ephemeral: bool,
}

impl StoreBacklog {
    /// Prepares the shutdown, and warns of an ephemeral volume.
    pub fn new(config: &Config, store: Store, registry: &Arc<Registry>) -> Self {
        if config.store_is_ephemeral {
            tracing::warn!(
                "the store is on ephemeral storage: acknowledged requests and job runs are lost \
                 when the last gateway stops; use a persistent volume to keep them"
            );
        }

        Self {
            store,
            registry: Arc::clone(registry),
            is_ephemeral: config.store_is_ephemeral,
        }
    }

    /// Delays the shutdown while there is work that would be lost with the volume, and can be
    /// delivered, for at most `limit`.
    ///
    /// The gateway must stay ready meanwhile: a Service without other endpoints then still routes
    /// callbacks to it (KEP-1669).
    pub async fn deliver_last_copy(&self, limit: Duration) {
        if !self.is_ephemeral {
            return;
        }

        self.store.announce_volume_loss();
        // `log` reports the work that remains after a timeout.
        let _ = timeout(limit, self.wait_for_deliveries(limit)).await;
    }

    async fn wait_for_deliveries(&self, limit: Duration) {
        // The delay also lets pending proposals commit.
        let delay = if self.store.voters().len() > 1 {
            ANNOUNCE_DELAY
        } else {
            POLL_INTERVAL
        };
        sleep(delay).await;

        if self.store.is_ending() {
            let (requests, _) = self.store.totals();
            tracing::warn!(
                requests,
                timeout = ?limit,
                "terminating with the last copy of the store; rejecting new requests and \
                 delivering queued ones"
            );
        }

        while self.store.is_ending() && self.can_deliver().await {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn can_deliver(&self) -> bool {
        if self.store.status().has(ProblemKind::NoLeader) {
            return false;
        }

        // A slow disk must not end the deliveries.
        let Some(inventory) = self.inventory().await else {
            return true;
        };
        inventory
            .owners
            .iter()
            .any(|(owner, inventory)| self.is_deliverable(owner, inventory))
    }

    fn is_deliverable(&self, owner: &FunctionId, inventory: &Inventory) -> bool {
        let calls_without_receiver = match self.registry.view().function(owner) {
            Some(_) => 0,
            None => inventory.count(StateKind::QueuedCalls),
        };
        inventory.deliverable() > calls_without_receiver
    }

    /// Logs what the store holds for each function and job, and whether it is lost.
    pub async fn log(&self) {
        // The store ends if this gateway loses its volume, and too few voters remain without it.
        let will_be_lost = self.store.is_ending();

        let Some(inventory) = self.inventory().await else {
            if will_be_lost {
                let (requests, _) = self.store.totals();
                tracing::error!(
                    requests,
                    "failed to read the store; its content will be lost with this gateway's \
                     ephemeral volume"
                );
            }
            return;
        };

        for (function, inventory) in inventory.owners {
            // Started runs continue in the orchestrator, and a new store adopts them.
            let stored: Inventory = inventory
                .loss()
                .iter()
                .filter(|(kind, _)| *kind != StateKind::StartedJobRuns)
                .collect();
            if stored.is_empty() {
                continue;
            }

            if will_be_lost {
                tracing::error!(
                    %function, %stored,
                    "unfinished work will be lost with this gateway's ephemeral volume"
                );
            } else {
                tracing::info!(%function, %stored, "data stays stored for the next start");
            }
        }
    }

    /// Returns `None` if the store cannot be read in time, which the store reports.
    async fn inventory(&self) -> Option<StoreInventory> {
        let read = async {
            self.store.make_readable().await?;
            self.store.read_async(Store::inventory).await
        };
        timeout(READ_TIMEOUT, read).await.ok()?.ok()
    }
}
