//! Shares a function's slots among its clients; see [`share`](super::share).
//!
//! Pure. Calls start in the order of their arrival, so the slow calls of one client could hold every
//! slot and keep all later calls waiting. Two rules prevent that:
//!
//! - While a client holds half of the slots, the ready calls of other clients go first.
//! - While other clients use the queue too, a client leaves a ninth of the slots free, since an
//!   attempt cannot be interrupted.
//!
//! Neither rule affects a queue with one slot or with one client.

use slimfaas_model::codec::record;
use slimfaas_model::net::client::{ClientId, fair_share};

/// Time for which a queue counts as shared after calls of two clients.
const SHARED_MS: u64 = 60_000;

record! {
    /// The state by which one function's slots are shared.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct SlotShares {
        /// The client of the latest call.
        last_client: Option<ClientId>,
        /// End of the time in which the queue counts as shared, in milliseconds of log time.
        shared_until_ms: u64,
        /// The client whose calls were last overtaken.
        overtaken: ClientId,
        /// No ready call of another client has a lower order, so a search for one can start here.
        others_from: u64,
    }
}

/// The slots of a function, from the view of one client.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotUsage {
    /// Slots with an attempt of this client.
    pub(super) held: u64,
    pub(super) free: u64,
    pub(super) total: u64,
}

impl SlotUsage {
    /// Returns whether the ready calls of other clients go before those of this one.
    pub(super) fn yields(self) -> bool {
        self.held.saturating_mul(2) >= self.total
    }
}

impl SlotShares {
    pub(super) fn record_arrival(&mut self, client: ClientId, now_ms: u64) {
        if client == ClientId::Gateway {
            return;
        }
        if self.last_client.is_some_and(|last| last != client) {
            self.shared_until_ms = now_ms.saturating_add(SHARED_MS);
        }
        self.last_client = Some(client);
    }

    pub(super) fn shared_until_ms(&self) -> u64 {
        self.shared_until_ms
    }

    /// Returns whether a client may take one of the free slots.
    pub(super) fn admits(&self, usage: SlotUsage, now_ms: u64) -> bool {
        let is_shared = now_ms < self.shared_until_ms;
        !is_shared || usage.held < fair_share(usage.free)
    }

    /// Returns the order from which to search a ready call of another client than `client`.
    pub(super) fn search_start(&self, client: ClientId) -> u64 {
        if self.overtaken == client {
            self.others_from
        } else {
            0
        }
    }

    /// Records that all ready calls below `order` are those of `client`.
    pub(super) fn record_search(&mut self, client: ClientId, order: u64) {
        self.overtaken = client;
        self.others_from = order;
    }

    pub(super) fn record_ready(&mut self, client: ClientId, order: u64) {
        if client != self.overtaken {
            self.others_from = self.others_from.min(order);
        }
    }
}
