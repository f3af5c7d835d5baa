//! Decides whether the store has room for a client's new call, and for the response to it.
//!
//! Pure. A namespace has a [`Share`] of the store. Each function and each client has a share of
//! that, and a client also has one of a function's queue. All that a client holds counts, since lack
//! of room removes nothing. A gateway applies the shares before it proposes a call, and the state
//! machine applies them again.

use slimfaas_model::net::client::{ClientId, Tenant};
use slimfaas_model::share::{Headroom, Share};
use slimfaas_model::spec::WhenFull;

use crate::state::queue::command::{Limit, QueueQuota};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::ledger::{StoreLedger, ledger_key};
use crate::state::queue::share::{Amount, QueueHolding};
use crate::state::share::AmountUnit;

/// Maximum size of a kept response body, in a store of any size.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// A response may take one in this many bytes of a function's queue.
const QUEUE_BYTES_PER_RESPONSE_BYTE: u64 = 3;

/// Until a client's first response, each one is expected to take one in this many free bytes.
const FREE_BYTES_PER_UNKNOWN_BYTE: u64 = 32;

/// The stored data, from the view of one client of one function.
#[derive(Clone, Copy, Debug)]
pub struct StoreUsage {
    /// The data of all functions.
    pub store: Amount,
    /// The data of the namespace that is charged for the client's calls.
    pub tenant: QueueHolding,
    /// The data of the function.
    pub queue: QueueHolding,
    /// The data of the client in the function's queue.
    pub client: QueueHolding,
    /// The data of the client in other queues.
    pub elsewhere: QueueHolding,
    /// The data of the queue's largest holder.
    largest: Amount,
}

impl StoreUsage {
    /// Describes a client of `queue`, which may not exist yet. The client's data in it counts only
    /// if it is one of the largest holders.
    pub(crate) fn new(
        store: Amount,
        ledger: &StoreLedger,
        queue: Option<&FunctionQueue>,
        tenant: Tenant,
        client: ClientId,
    ) -> Self {
        let holders = queue.iter().flat_map(|queue| queue.holders.iter());
        let amounts = holders.map(|(_, holding)| holding.total());
        let largest = amounts.max_by_key(|amount| amount.bytes);
        let holding = queue.map(|queue| queue.holders.holding(client));
        let everywhere = ledger.clients.held(&ledger_key(client, tenant));

        Self {
            store,
            tenant: ledger.tenants.held(&tenant),
            queue: queue.map(|queue| queue.held).unwrap_or_default(),
            client: holding.unwrap_or_default(),
            elsewhere: everywhere - holding.unwrap_or_default(),
            largest: largest.unwrap_or_default(),
        }
    }

    /// Returns the usage after the client has lost all that may be evicted from the queue.
    #[must_use]
    pub fn after_eviction(&self, when_full: WhenFull) -> Self {
        let evictable = self.client.evictable(when_full);
        Self {
            store: self.store - evictable.total(),
            tenant: self.tenant - evictable,
            queue: self.queue - evictable,
            client: self.client - evictable,
            ..*self
        }
    }

    fn of_tenant(&self, limits: &QueueQuota, unit: AmountUnit) -> Share {
        let store = Share::new(unit.of(limits.of_store()), unit.of(self.store));
        store.of(unit.of(self.tenant.total()))
    }

    /// Returns the room that the clients of the function divide.
    fn of_queue(&self, limits: &QueueQuota, unit: AmountUnit) -> Share {
        let held = unit.of(self.queue.total());
        let available = held + self.of_tenant(limits, unit).free();
        Share::new(unit.of(limits.of_function()), held).at_most(available)
    }

    fn of_client(&self, limits: &QueueQuota, unit: AmountUnit) -> Share {
        self.of_queue(limits, unit).of(unit.of(self.client.total()))
    }

    /// Returns the bytes that responses may still take in the queue. A namespace's responses have a
    /// share of their own, so that its accepted calls can finish after others have shrunk its share.
    pub(super) fn free_for_responses(&self, limits: &QueueQuota) -> u64 {
        let held = self.tenant.results().bytes + self.tenant.callbacks.bytes;
        let store = Share::new(limits.total_bytes, self.store.bytes);
        let of_responses = store.leaving(Headroom::Half, held).free();
        let of_tenant = self.of_tenant(limits, AmountUnit::Bytes).free();

        let in_queue = limits.of_function() - self.queue.total();
        of_tenant.max(of_responses).min(in_queue.bytes)
    }

    /// Returns the limit that a new call of `bytes` would exceed, or `None` if it fits.
    pub fn limit_reached(&self, limits: &QueueQuota, bytes: u64) -> Option<Limit> {
        for unit in AmountUnit::ALL {
            let (amount, queue_limit, store_limit) = match unit {
                AmountUnit::Count => (1, Limit::FunctionRequests, Limit::TotalRequests),
                AmountUnit::Bytes => (bytes, Limit::FunctionBytes, Limit::TotalBytes),
            };
            let tenant = self.of_tenant(limits, unit);
            let queue = self.queue.total();
            let client = self.client.total() + self.elsewhere.total();
            // The largest holder is limited as a client, and must not close its function to others.
            let function = queue - self.largest;

            let rooms = [
                (queue_limit, unit.of(limits.of_function() - queue)),
                (store_limit, unit.of(limits.of_store() - self.store)),
                (Limit::NamespaceShare, tenant.free()),
                (Limit::ClientShare, self.of_client(limits, unit).free()),
                (Limit::ClientStoreShare, tenant.of(unit.of(client)).free()),
                (Limit::FunctionShare, tenant.of(unit.of(function)).free()),
            ];
            if let Some((limit, _)) = rooms.into_iter().find(|(_, free)| amount > *free) {
                return Some(limit);
            }
        }
        None
    }

    /// Returns whether the function's own limit leaves less room than the namespace's share. Of the
    /// number and the bytes, the one with the smaller part of that limit left decides.
    pub fn is_queue_fuller_than_tenant(&self, limits: &QueueQuota) -> bool {
        let free = |unit| u128::from(self.of_queue(limits, unit).free());
        let is_count_scarcer = free(AmountUnit::Count) * u128::from(limits.function_bytes)
            < free(AmountUnit::Bytes) * u128::from(limits.function_requests);
        let unit = if is_count_scarcer {
            AmountUnit::Count
        } else {
            AmountUnit::Bytes
        };

        unit.of(limits.of_function() - self.queue.total()) <= self.of_tenant(limits, unit).free()
    }

    /// Returns how much of its share of the queue the client uses, from 0 to about 1.
    pub fn client_share_used(&self, limits: &QueueQuota) -> f64 {
        used_ratio(|unit| self.of_client(limits, unit))
    }

    /// Returns how much of its share of the store the namespace uses, from 0 to about 1.
    pub fn tenant_share_used(&self, limits: &QueueQuota) -> f64 {
        used_ratio(|unit| self.of_tenant(limits, unit))
    }
}

#[expect(clippy::cast_precision_loss, reason = "the ratio is for a metric")]
fn used_ratio(share_in: impl Fn(AmountUnit) -> Share) -> f64 {
    let ratio = |share: Share| share.used() as f64 / share.limit().max(1) as f64;
    ratio(share_in(AmountUnit::Count)).max(ratio(share_in(AmountUnit::Bytes)))
}

/// Returns the size of the largest response body that a result or a callback keeps.
pub fn response_bytes_max(limits: &QueueQuota) -> u64 {
    let queue_bytes = limits.function_bytes.min(limits.total_bytes);
    RESPONSE_BYTES_MAX.min(queue_bytes / QUEUE_BYTES_PER_RESPONSE_BYTE)
}

/// The room for a client's responses in one queue: its results, or its result callbacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseRoom {
    /// Size of the responses that the client has there, or in all queues if the store is fuller than
    /// this one.
    pub(super) held_bytes: u64,
    /// Room that the queue has left.
    pub(super) free_bytes: u64,
}

impl ResponseRoom {
    /// Returns whether there is room for the responses of `calls` calls, which are `expected_bytes`
    /// each if that is known.
    pub(super) fn may_start(self, calls: u64, expected_bytes: Option<u64>) -> bool {
        let unknown_bytes = RESPONSE_BYTES_MAX.min(self.free_bytes / FREE_BYTES_PER_UNKNOWN_BYTE);
        let bytes = calls.saturating_mul(expected_bytes.unwrap_or(unknown_bytes));

        // No other response of the client will make room, so waiting for a margin could never end.
        if calls == 1 && self.held_bytes == 0 {
            return self.may_keep(bytes);
        }
        // The larger headroom leaves a margin for responses that exceed the expectation.
        self.admits(Headroom::Half, bytes)
    }

    /// Returns whether there is room for a response that has arrived.
    pub(super) fn may_keep(self, bytes: u64) -> bool {
        self.admits(Headroom::Quarter, bytes)
    }

    fn admits(self, headroom: Headroom, bytes: u64) -> bool {
        let share = Share::new(self.free_bytes, 0).leaving(headroom, self.held_bytes);
        !share.is_exceeded() && share.admits(bytes)
    }
}
