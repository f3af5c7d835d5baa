//! Shares of the connection budget for requests in progress, on every route and both HTTP paths.
//!
//! [`super::admission`] accounts a connection to its peer, and evicts those of the largest peer.
//! That does not help if the peer is an ingress, whose connections serve many clients and
//! functions. So each namespace has a [`Share`], parts of which are kept free by rejecting requests:
//!
//! - the last quarter is for those clients of a known proxy that have few requests;
//! - the last eighth is for [`Destination`]s with few requests.
//!
//! A single client therefore stops before its function does, and the function's other clients are
//! still served. If those need the last eighth too, the largest client's requests are evicted.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::{ClientId, Tenant};
use slimfaas_model::share::{Headroom, Share, Tally};
use tokio::task::AbortHandle;

use crate::rejection::ConnectionLimit;

/// Number of concurrent requests that a client or a destination may have as long as any connection
/// is free.
const REQUESTS_MIN: u64 = 8;

/// The part of a namespace's share that is kept for clients with few requests.
const CLIENT_HEADROOM: Headroom = Headroom::Quarter;

/// The part of a namespace's share that is kept for destinations with few requests.
pub(crate) const DESTINATION_HEADROOM: Headroom = Headroom::Eighth;

/// The part of the gateway for which a request holds its connection. Each has a share of its own,
/// as have the synchronous calls of each function, which the function counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    /// An asynchronous call of this function that is being received or stored, or a report of its
    /// completion.
    Queue(FunctionId),
    /// A long poll for a call of this function.
    LongPoll(FunctionId),
    /// An event, with its name unless that is in the body.
    Event(Option<Box<str>>),
    /// Any other request that the gateway answers itself.
    GatewayApi,
}

/// Returns whether all holders of `share` together have reached into its `headroom`.
fn is_nearly_full(share: Share, headroom: Headroom) -> bool {
    share.leaving(headroom, share.used()).is_exceeded()
}

/// Returns whether a holder of `held` other requests may keep a new one, which `share` includes.
/// Within the headroom, a holder may not have more than remains free.
pub(crate) fn admits(share: Share, headroom: Headroom, held: u64) -> bool {
    !is_nearly_full(share, headroom)
        || held < REQUESTS_MIN
        || share.leaving(Headroom::Half, held).admits(1)
}

/// Returns whether a client with `held` requests may call a function for which `waiting` of at most
/// `waiting_max` requests wait. All of its requests are taken to be among those.
pub(crate) fn admits_waiting(held: u64, waiting: u32, waiting_max: u32) -> bool {
    let all = Share::new(waiting_max.into(), waiting.into());
    !all.of(held.min(all.used())).is_exceeded()
}

/// The requests in progress, by namespace, client and destination. Clones share the counts.
#[derive(Clone, Default)]
pub(crate) struct RequestShares(Arc<Mutex<RequestCounts>>);

#[derive(Default)]
struct RequestCounts {
    by_tenant: Tally<Option<Tenant>>,
    /// The requests of each client by their numbers, with the namespaces that are charged.
    by_client: BTreeMap<ClientId, BTreeMap<u64, HeldRequest>>,
    by_destination: Tally<(Option<Tenant>, Destination)>,
    next_number: u64,
}

/// An HTTP/1 connection or an HTTP/2 stream, which can be closed to evict its request.
pub(crate) trait RequestConnection: Send + Sync {
    /// Returns whether closing it would end that request, and no other.
    fn can_evict(&self) -> bool;

    /// Closes it, which aborts its requests.
    fn close(&self);
}

/// The task of an HTTP/2 stream.
impl RequestConnection for AbortHandle {
    fn can_evict(&self) -> bool {
        !self.is_finished()
    }

    fn close(&self) {
        self.abort();
    }
}

/// The connection to close in order to evict a request. It is `None` if the client is the peer,
/// whose connections the budget evicts.
pub(crate) type Evictable = Option<Arc<dyn RequestConnection>>;

/// A request in the share of its client.
struct HeldRequest {
    tenant: Option<Tenant>,
    connection: Evictable,
}

impl HeldRequest {
    /// Returns the connection to close in order to free room in the share of `tenant`.
    fn connection_to_evict(&self, tenant: Option<Tenant>) -> Option<Arc<dyn RequestConnection>> {
        let connection = self.connection.as_ref()?;
        if self.tenant != tenant || !connection.can_evict() {
            return None;
        }
        Some(Arc::clone(connection))
    }
}

/// The numbers of other requests that were in progress when a request was counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OtherRequests {
    pub(crate) of_tenant: u64,
    pub(crate) of_client: u64,
    pub(crate) of_destination: u64,
}

/// The load that a new request meets. Both shares include the request.
pub(crate) struct RequestLoad {
    pub(crate) all: Share,
    /// `None` if the installation has only one namespace.
    pub(crate) of_tenant: Option<Share>,
    pub(crate) others: OtherRequests,
    /// A proxy has named the client. The peer itself has no share as a client: it may be an
    /// undeclared ingress, and its connections are evicted for other peers.
    pub(crate) is_proxied: bool,
}

impl RequestLoad {
    /// Returns the share that the clients and destinations of the namespace divide.
    pub(crate) fn share(&self) -> Share {
        self.of_tenant.unwrap_or(self.all)
    }

    /// Returns whether the request may take the place of one of a larger client.
    pub(crate) fn may_evict(&self) -> bool {
        self.is_proxied && is_nearly_full(self.share(), DESTINATION_HEADROOM)
    }

    /// Returns the first limit that the request exceeds. `calls` returns further requests of its
    /// destination, and is called only if they matter.
    pub(crate) fn exceeded_limit(&self, calls: impl FnOnce() -> u64) -> Option<ConnectionLimit> {
        let share = self.share();
        // A client that calls many namespaces must not get a new share in each.
        let admits_client = admits(share, CLIENT_HEADROOM, self.others.of_client)
            && admits(self.all, CLIENT_HEADROOM, self.others.of_client);

        if self.is_proxied && !admits_client {
            Some(ConnectionLimit::Client)
        } else if self.of_tenant.is_some_and(Share::is_exceeded) {
            Some(ConnectionLimit::Namespace)
        } else if is_nearly_full(share, DESTINATION_HEADROOM)
            && !admits(
                share,
                DESTINATION_HEADROOM,
                self.others.of_destination + calls(),
            )
        {
            Some(ConnectionLimit::Destination)
        } else {
            None
        }
    }
}

impl RequestShares {
    /// Counts a request until the returned guard is dropped. A synchronous call has no `destination`.
    pub(crate) fn count(
        &self,
        tenant: Option<Tenant>,
        client: ClientId,
        destination: Option<Destination>,
        evictable: Evictable,
    ) -> (CountedRequest, OtherRequests) {
        let mut counts = self.0.lock();
        let number = counts.next_number;
        counts.next_number += 1;

        let mut others = OtherRequests {
            of_tenant: counts.by_tenant.held(&tenant),
            of_client: counts.by_client.get(&client).map_or(0, BTreeMap::len) as u64,
            of_destination: 0,
        };
        counts.by_tenant.add(tenant, 1);
        let requests = counts.by_client.entry(client).or_default();
        let request = HeldRequest {
            tenant,
            connection: evictable,
        };
        requests.insert(number, request);

        if let Some(destination) = &destination {
            let key = (tenant, destination.clone());
            others.of_destination = counts.by_destination.held(&key);
            counts.by_destination.add(key, 1);
        }

        let counted = CountedRequest {
            shares: self.clone(),
            tenant,
            client,
            number,
            destination,
        };
        (counted, others)
    }

    /// Evicts the newest request of the largest client from the `share` of `tenant`, if that client
    /// exceeds its part and has more than twice the `held` requests of the client that needs the room.
    /// Returns the largest client then.
    ///
    /// The factor keeps two clients of similar size from evicting each other's requests in turn.
    pub(crate) fn evict_for(
        &self,
        tenant: Option<Tenant>,
        share: Share,
        held: u64,
    ) -> Option<ClientId> {
        let mut counts = self.0.lock();
        let clients = counts.by_client.iter_mut();
        let (client, requests) = clients.max_by_key(|(_, requests)| requests.len())?;

        let largest = requests.len() as u64;
        if admits(share, CLIENT_HEADROOM, largest) || largest <= 2 * held {
            return None;
        }

        let mut newest_first = requests.iter().rev();
        let (number, connection) = newest_first
            .find_map(|(number, request)| Some((*number, request.connection_to_evict(tenant)?)))?;
        requests.remove(&number);
        let client = *client;
        drop(counts);

        connection.close();
        Some(client)
    }
}

/// Keeps a request in the shares of its namespace, client and destination until it is dropped.
pub(crate) struct CountedRequest {
    shares: RequestShares,
    tenant: Option<Tenant>,
    client: ClientId,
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

        counts.by_tenant.remove(&self.tenant, 1);
        if let Some(destination) = self.destination.take() {
            counts.by_destination.remove(&(self.tenant, destination), 1);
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
            let usage = Share::new(800, used);

            assert_eq!(
                admits(usage, CLIENT_HEADROOM, held),
                client,
                "{used} {held}"
            );
            assert_eq!(
                admits(usage, DESTINATION_HEADROOM, held),
                destination,
                "{used} {held}"
            );
        }
    }

    #[test]
    fn names_the_first_limit_that_a_request_exceeds() {
        use ConnectionLimit::{Client, Destination, Namespace};

        for (used, of_client, calls, is_proxied, expected) in [
            (600, 599, 599, true, None),
            (601, 600, 600, true, Some(Client)),
            (601, 600, 600, false, None),
            (701, 0, 700, true, Some(Destination)),
            (800, 0, 0, true, None),
            (801, 0, 0, false, Some(Namespace)),
            (801, 800, 800, true, Some(Client)),
        ] {
            let all = Share::new(900, used);
            let load = RequestLoad {
                all,
                of_tenant: Some(all.of(used)),
                others: OtherRequests {
                    of_tenant: used - 1,
                    of_client,
                    of_destination: 0,
                },
                is_proxied,
            };
            assert_eq!(load.exceeded_limit(|| calls), expected, "{used}");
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
        let count = |host: u8, function: u8| {
            let destination = Some(Destination::LongPoll(FunctionId::new(
                "shop",
                &function.to_string(),
            )));
            shares.count(
                None,
                ClientId::of([10, 0, 0, host].into()),
                destination,
                None,
            )
        };
        let others = |of_client, of_destination| OtherRequests {
            of_tenant: 3,
            of_client,
            of_destination,
        };

        let held = [count(1, 7), count(1, 8), count(2, 7)];
        assert_eq!(count(1, 7).1, others(2, 2));
        assert_eq!(count(2, 9).1, others(1, 0));

        drop(held);
        let counts = shares.0.lock();
        assert!(counts.by_client.is_empty());
        assert_eq!(counts.by_tenant, Tally::default());
        assert_eq!(counts.by_destination, Tally::default());
    }
}
