//! Shares of the connection budget for requests in progress, on every route and both HTTP paths.
//!
//! [`super::admission`] accounts a connection to its peer, and evicts those of the largest peer.
//! That does not help if the peer is an ingress, whose connections serve many clients and
//! functions. So parts of the budget are kept free by rejecting requests:
//!
//! - the last quarter is for those clients of a known proxy that have few requests;
//! - the last eighth is for [`Destination`]s with few requests.
//!
//! A single client therefore stops before its function does, and the function's other clients are
//! still served. If those need the last eighth too, the largest client's requests are evicted.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::fair_share;

/// Number of concurrent requests that a client or a destination may have as long as any connection
/// is free.
const REQUESTS_MIN: u64 = 8;

/// One part in this many of the budget is kept for clients with few requests.
const CLIENT_HEADROOM_DIVISOR: u64 = 4;

/// One part in this many of the budget is kept for destinations with few requests.
const DESTINATION_HEADROOM_DIVISOR: u64 = 8;

/// Requests are counted once one part in this many of the budget is in use. Below that, they take
/// no lock.
const COUNTED_DIVISOR: u64 = 8;

/// The part of the gateway for which a request holds its connection. Each has a share of its own,
/// as have the synchronous calls of each function, which the function counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    /// An asynchronous call of this function that is being received or stored, or a report of its
    /// completion.
    Queue(FunctionId),
    /// A long poll for a call of the function with this number in the store.
    LongPoll(u64),
    /// An event, with its name unless that is in the body.
    Event(Option<Box<str>>),
    /// Any other request that the gateway answers itself.
    GatewayApi,
}

/// The usage of the connection budget by requests. Idle connections count as free, since they can
/// be evicted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionUsage {
    pub(crate) used: u64,
    pub(crate) limit: u64,
}

impl ConnectionUsage {
    /// Returns whether so few requests are in progress that no share can be exceeded soon.
    #[inline]
    pub(crate) fn is_light(self) -> bool {
        self.used < self.limit / COUNTED_DIVISOR
    }

    /// Returns whether the part that is kept for destinations with few requests is in use.
    pub(crate) fn is_nearly_full(self) -> bool {
        !self.admits_destination(u64::MAX)
    }

    /// Returns whether a client of a known proxy that has `held` requests gets another one.
    pub(crate) fn admits_client(self, held: u64) -> bool {
        self.admits(held, CLIENT_HEADROOM_DIVISOR)
    }

    /// Returns whether a destination that has `held` requests gets another one.
    pub(crate) fn admits_destination(self, held: u64) -> bool {
        self.admits(held, DESTINATION_HEADROOM_DIVISOR)
    }

    /// Within the headroom, a holder may not have more than remains free.
    fn admits(self, held: u64, headroom_divisor: u64) -> bool {
        let free = self.limit.saturating_sub(self.used);
        free >= self.limit / headroom_divisor || held < free.max(REQUESTS_MIN)
    }
}

/// Returns whether so few requests wait for a function that no share can be exceeded soon.
#[inline]
pub(crate) fn are_few_waiting(waiting: u32, waiting_max: u32) -> bool {
    u64::from(waiting) <= u64::from(waiting_max) / COUNTED_DIVISOR
}

/// Returns whether a client with `held` requests may call a function for which `waiting` of at most
/// `waiting_max` requests wait. All of its requests are taken to be among those.
pub(crate) fn admits_waiting(held: u64, waiting: u32, waiting_max: u32) -> bool {
    let free = u64::from(waiting_max.saturating_sub(waiting));
    held.min(u64::from(waiting)) <= fair_share(free)
}

/// The requests in progress, by client and by destination. Clones share the counts.
#[derive(Clone, Default)]
pub(crate) struct RequestShares(Arc<Mutex<RequestCounts>>);

#[derive(Default)]
struct RequestCounts {
    /// The requests of each client, by their numbers.
    by_client: BTreeMap<IpAddr, BTreeMap<u64, Evictable>>,
    by_destination: BTreeMap<Destination, u64>,
    next_number: u64,
}

/// A connection that can be closed to evict its request.
pub(crate) trait RequestConnection: Send + Sync {
    /// Returns whether it has several requests in progress.
    fn is_shared(&self) -> bool;

    /// Closes it, which aborts its requests.
    fn close(&self);
}

/// The connection to close in order to evict a request. It is `None` if the client is the peer,
/// whose connections the budget evicts.
pub(crate) type Evictable = Option<Arc<dyn RequestConnection>>;

/// The numbers of other requests that were in progress when a request was counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OtherRequests {
    pub(crate) of_client: u64,
    pub(crate) of_destination: u64,
}

impl RequestShares {
    /// Counts a request until the returned guard is dropped. `client` is an account. A synchronous
    /// call has no `destination`.
    pub(crate) fn count(
        &self,
        client: IpAddr,
        destination: Option<Destination>,
        evictable: Evictable,
    ) -> (CountedRequest, OtherRequests) {
        let mut counts = self.0.lock();
        let number = counts.next_number;
        counts.next_number += 1;

        let requests = counts.by_client.entry(client).or_default();
        let mut others = OtherRequests {
            of_client: requests.len() as u64,
            of_destination: 0,
        };
        requests.insert(number, evictable);

        if let Some(destination) = &destination {
            let count = counts.by_destination.entry(destination.clone());
            let count = count.or_default();
            others.of_destination = *count;
            *count += 1;
        }

        let counted = CountedRequest {
            shares: self.clone(),
            client,
            number,
            destination,
        };
        (counted, others)
    }

    /// Evicts the newest request of the largest client, if that exceeds its share and has more than
    /// twice the `held` requests of the client that needs the room. Returns the largest client then.
    pub(crate) fn evict_for(&self, held: u64, usage: ConnectionUsage) -> Option<IpAddr> {
        let mut counts = self.0.lock();
        let clients = counts.by_client.iter_mut();
        let (client, requests) = clients.max_by_key(|(_, requests)| requests.len())?;

        let largest = requests.len() as u64;
        if usage.admits_client(largest) || largest <= 2 * held {
            return None;
        }

        // A shared HTTP/2 connection may have the requests of other clients.
        let (number, holder) = requests.iter().rev().find_map(|(number, holder)| {
            let holder = holder.as_ref().filter(|holder| !holder.is_shared())?;
            Some((*number, Arc::clone(holder)))
        })?;
        requests.remove(&number);
        let client = *client;
        drop(counts);

        holder.close();
        Some(client)
    }
}

/// Keeps a request in the shares of its client and its destination until it is dropped.
pub(crate) struct CountedRequest {
    shares: RequestShares,
    client: IpAddr,
    number: u64,
    destination: Option<Destination>,
}

impl Drop for CountedRequest {
    fn drop(&mut self) {
        let mut counts = self.shares.0.lock();
        if let Some(requests) = counts.by_client.get_mut(&self.client) {
            requests.remove(&self.number);
            if requests.is_empty() {
                counts.by_client.remove(&self.client);
            }
        }

        if let Some(destination) = &self.destination
            && let Some(count) = counts.by_destination.get_mut(destination)
        {
            *count -= 1;
            if *count == 0 {
                counts.by_destination.remove(destination);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_stops_before_its_destination() {
        for (used, held, client, destination) in [
            (600, 599, true, true),
            (601, 600, false, true),
            (601, 198, true, true),
            (601, 199, false, true),
            (700, 699, false, true),
            (701, 700, false, false),
            (701, 98, true, true),
            (800, REQUESTS_MIN - 1, true, true),
            (800, REQUESTS_MIN, false, false),
        ] {
            let usage = ConnectionUsage { used, limit: 800 };

            assert_eq!(usage.admits_client(held), client, "{used} {held}");
            assert_eq!(usage.admits_destination(held), destination, "{used} {held}");
        }
    }

    #[test]
    fn a_client_leaves_room_among_the_waiting_requests() {
        for (held, waiting, expected) in [
            (80, 80, true),
            (81, 81, false),
            (1, 89, true),
            (5000, 80, true),
            (5000, 0, true),
            (0, 90, true),
        ] {
            assert_eq!(
                admits_waiting(held, waiting, 90),
                expected,
                "{held} {waiting}"
            );
        }
    }

    #[test]
    fn counts_requests_until_they_end() {
        let shares = RequestShares::default();
        let count = |host: u8, function| {
            let destination = Some(Destination::LongPoll(function));
            shares.count([10, 0, 0, host].into(), destination, None)
        };
        let others = |of_client, of_destination| OtherRequests {
            of_client,
            of_destination,
        };

        let held = [count(1, 7), count(1, 8), count(2, 7)];
        assert_eq!(count(1, 7).1, others(2, 2));
        assert_eq!(count(2, 9).1, others(1, 0));

        drop(held);
        let counts = shares.0.lock();
        assert!(counts.by_client.is_empty() && counts.by_destination.is_empty());
    }
}
