//! Decides whether the store has room for a client's new call, and for the response to it.
//!
//! Pure. Calls and responses each have a [`Room`], so that neither can block the other. A namespace
//! has a [`Share`] of each. Its functions and clients have shares of that, and a client also has one
//! of a function's queue. A gateway applies the shares before it proposes a call, and the state
//! machine applies them again.

use std::cmp::max_by_key;

use slimfaas_model::net::client::{ClientId, Tenant};
use slimfaas_model::share::{self, Headroom, Share};
use slimfaas_model::spec::WhenFull;

use crate::state::queue::command::{Limit, QueueQuota};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::ledger::{StoreLedger, ledger_key};
use crate::state::queue::share::{Amount, FinishedKind, QueueHolding};
use crate::state::share::AmountUnit;

/// Maximum size of a kept response body, in a store of any size.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// A response may take one in this many bytes of a function's queue.
const QUEUE_BYTES_PER_RESPONSE_BYTE: u64 = 3;

/// A client with less than one in this many bytes of a queue never waits for room, so that others
/// cannot stop its calls by shrinking its share.
const QUEUE_BYTES_PER_GUARANTEED_BYTE: u64 = 128;

/// A part of the store with limits of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// See [`QueueHolding::calls`].
    Calls,
    /// See [`QueueHolding::responses`].
    Responses,
}

impl Room {
    fn in_store(self, holding: &QueueHolding) -> Amount {
        match self {
            Self::Calls => holding.calls,
            Self::Responses => holding.responses,
        }
    }

    /// A callback is never rejected, so it must not close the queue that receives it.
    fn in_queue(self, holding: &QueueHolding) -> Amount {
        match self {
            Self::Calls => holding.calls - holding.callbacks,
            Self::Responses => holding.responses,
        }
    }
}

/// The stored data, from the view of one client of one function.
#[derive(Clone, Copy, Debug)]
pub struct StoreUsage {
    /// The room to which the methods refer.
    room: Room,
    /// The data of all functions.
    pub store: QueueHolding,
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
    /// The data of the queue's largest holder apart from the client.
    largest_other: Amount,
    when_full: WhenFull,
}

impl StoreUsage {
    /// Describes a client of `queue`, which may not exist yet. The client's data in it counts only
    /// if it is one of the largest holders.
    pub(crate) fn new(
        room: Room,
        ledger: &StoreLedger,
        queue: Option<&FunctionQueue>,
        tenant: Tenant,
        client: ClientId,
    ) -> Self {
        let mut holding = QueueHolding::default();
        let mut largest = Amount::default();
        let mut largest_other = Amount::default();
        for (holder, held) in queue.iter().flat_map(|queue| queue.holders.iter()) {
            let amount = room.in_queue(held);
            largest = max_by_key(largest, amount, |amount| amount.bytes);
            if *holder == client {
                holding = *held;
            } else {
                largest_other = max_by_key(largest_other, amount, |amount| amount.bytes);
            }
        }

        let everywhere = ledger.clients.held(&ledger_key(client, tenant));

        Self {
            room,
            store: ledger.store,
            tenant: ledger.tenants.held(&tenant),
            queue: queue.map(|queue| queue.held).unwrap_or_default(),
            client: holding,
            elsewhere: everywhere - holding,
            largest,
            largest_other,
            when_full: queue.map_or(WhenFull::Reject, |queue| queue.policy.when_full),
        }
    }

    /// Returns the usage after the client has lost all that the function lets it evict.
    #[must_use]
    pub fn after_eviction(&self) -> Self {
        if self.when_full == WhenFull::Reject {
            return *self;
        }

        let own = &self.client;
        let dead_calls = own.dead_letters - own.dead_callbacks + own.dead_callback_calls;
        let evictable = QueueHolding {
            calls: dead_calls + own.statuses() + Amount::bytes(own.keys.bytes),
            callbacks: own.dead_callback_calls,
            responses: own.finished_responses,
            ..QueueHolding::default()
        };

        let client = self.client - evictable;
        let remaining = self.room.in_queue(&client);
        let stays_largest = remaining.bytes.min(self.largest.bytes) > self.largest_other.bytes;
        let largest = if stays_largest {
            remaining
        } else {
            self.largest_other
        };

        Self {
            store: self.store - evictable,
            tenant: self.tenant - evictable,
            queue: self.queue - evictable,
            client,
            largest,
            ..*self
        }
    }

    /// Returns the kinds of data whose eviction helps a new call or response of `bytes` to fit.
    pub(super) fn evictable_kinds(
        &self,
        limits: &QueueQuota,
        bytes: u64,
    ) -> &'static [FinishedKind] {
        use FinishedKind::{
            DeadCallback, DeadLetter, EmptyDeadCallback, EmptyResult, Key, UnreadResult,
        };

        // Callbacks take room for calls in the store, but not in their queue. If the store or the
        // namespace is full, then so are these shares of it.
        let of_store = [Limit::ClientStoreShare, Limit::FunctionShare];
        match self.room {
            Room::Calls if self.exceeds(limits, bytes, &of_store) => &[
                DeadLetter,
                DeadCallback,
                EmptyDeadCallback,
                Key,
                UnreadResult,
                EmptyResult,
            ],
            Room::Calls => &[DeadLetter, Key, UnreadResult, EmptyResult],
            Room::Responses => &[DeadCallback, UnreadResult],
        }
    }

    /// Returns each limit with its share, the outermost first.
    fn shares(&self, limits: &QueueQuota, unit: AmountUnit) -> [(Limit, Share); 6] {
        let (queue_limit, store_limit) = match unit {
            AmountUnit::Count => (Limit::FunctionRequests, Limit::TotalRequests),
            AmountUnit::Bytes => (Limit::FunctionBytes, Limit::TotalBytes),
        };
        let in_store = |holding| unit.of(self.room.in_store(holding));
        let in_queue = |holding| unit.of(self.room.in_queue(holding));

        let store = Share::new(unit.of(limits.of_store()), in_store(&self.store));
        let tenant = namespace_share(store, in_store(&self.tenant));
        let queue = Share::new(unit.of(limits.of_function()), in_queue(&self.queue));
        let of_clients = queue.at_most(queue.used() + tenant.free());
        let everywhere = in_store(&self.client) + in_store(&self.elsewhere);
        // The largest holder is limited as a client, and must not close its function to others.
        let function = queue.used().saturating_sub(unit.of(self.largest));

        [
            (queue_limit, queue),
            (store_limit, store),
            (Limit::NamespaceShare, tenant),
            (Limit::ClientShare, of_clients.of(in_queue(&self.client))),
            (Limit::ClientStoreShare, tenant.of(everywhere)),
            (Limit::FunctionShare, tenant.of(function)),
        ]
    }

    /// Returns the limit that a new call or response of `bytes` would exceed, or `None` if it fits.
    pub fn limit_reached(&self, limits: &QueueQuota, bytes: u64) -> Option<Limit> {
        for unit in AmountUnit::ALL {
            for (limit, share) in self.shares(limits, unit) {
                if !share.admits(unit.of(Amount::item(bytes))) {
                    return Some(limit);
                }
            }
        }
        None
    }

    /// Returns whether the client's responses take over half of its share, so that its first
    /// attempts must wait. The other half is for the calls that have started.
    pub(super) fn has_too_many_responses(&self, limits: &QueueQuota) -> bool {
        let guaranteed = queue_bytes(limits) / QUEUE_BYTES_PER_GUARANTEED_BYTE;
        let here = self.client.responses.bytes;
        let everywhere = here + self.elsewhere.responses.bytes;

        (here > guaranteed && self.limit_reached(limits, here).is_some())
            || (everywhere > guaranteed && self.exceeds_store_share(limits, everywhere))
    }

    /// Returns whether a further item of `bytes` would exceed the client's share of all queues.
    pub(super) fn exceeds_store_share(&self, limits: &QueueQuota, bytes: u64) -> bool {
        self.exceeds(limits, bytes, &[Limit::ClientStoreShare])
    }

    /// Returns whether a further item of `bytes` would exceed one of the `chosen` limits.
    fn exceeds(&self, limits: &QueueQuota, bytes: u64, chosen: &[Limit]) -> bool {
        AmountUnit::ALL.into_iter().any(|unit| {
            let amount = unit.of(Amount::item(bytes));
            let mut shares = self.shares(limits, unit).into_iter();
            shares.any(|(limit, share)| chosen.contains(&limit) && !share.admits(amount))
        })
    }

    /// Returns how much is used of the fullest share among `chosen`, from 0 to about 1.
    #[expect(clippy::cast_precision_loss, reason = "no decision to store uses it")]
    pub fn used_ratio(&self, limits: &QueueQuota, chosen: &[Limit]) -> f64 {
        let units = AmountUnit::ALL.into_iter();
        units
            .flat_map(|unit| self.shares(limits, unit))
            .filter(|(limit, _)| chosen.contains(limit))
            .map(|(_, share)| share.used() as f64 / share.limit().max(1) as f64)
            .fold(0.0, f64::max)
    }
}

/// Returns the share of a namespace that has `held`. It leaves half of what the others leave, since
/// stored data stays for days, but at most a quarter of the room, since it may be the only one.
fn namespace_share(room: Share, held: u64) -> Share {
    let half = room.leaving(Headroom::Half, held).limit();
    let most = (held + room.free()).saturating_sub(room.limit() / 4);
    Share::new(half.max(most), held)
}

fn queue_bytes(limits: &QueueQuota) -> u64 {
    limits.function_bytes.min(limits.room_bytes())
}

/// Returns the size of the largest call that an empty store admits for each of `copies` functions.
pub fn call_bytes_max(limits: &QueueQuota, copies: u64) -> u64 {
    let tenant = namespace_share(Share::new(limits.room_bytes(), 0), 0);
    let in_store = tenant.of(0).free() / copies.max(1);
    in_store.min(share::largest_share(limits.function_bytes))
}

/// Returns the size of the largest response body that a result or a callback keeps.
pub fn response_bytes_max(limits: &QueueQuota) -> u64 {
    RESPONSE_BYTES_MAX.min(queue_bytes(limits) / QUEUE_BYTES_PER_RESPONSE_BYTE)
}
