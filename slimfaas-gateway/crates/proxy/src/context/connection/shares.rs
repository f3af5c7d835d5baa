//! Applies the shares of [`crate::client::shares`] to the requests of a connection.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use slimfaas_model::net::client::ClientId;
use slimfaas_model::share::Share;
use slimfaas_registry::view::Function;

use super::Connection;
use crate::client::admission::BudgetHolder;
use crate::client::shares::{
    self, CountedRequest, DESTINATION_HEADROOM, Destination, Evictable, OtherRequests, RequestLoad,
};
use crate::context::warnings::SubjectWarnings;
use crate::rejection::{ConnectionLimit, Rejection};

/// Requests are counted once one part in this many of a limit is in use. Below that, no share can be
/// exceeded soon, and they take no lock.
const COUNTED_DIVISOR: u64 = 8;

/// The same for a peer's own synchronous calls, which have no share as a client.
const OWN_CALLS_COUNTED_DIVISOR: u64 = 4;

/// The guard that counts an admitted request in the shares; `None` if it began under a light load. Boxed to
/// keep the future of a call small.
pub(crate) type RequestShare = Option<Box<CountedRequest>>;

thread_local! {
    static CLIENT_WARNINGS: SubjectWarnings = const { SubjectWarnings::new() };
}

impl Connection {
    /// Admits a synchronous call or a tunnel into the shares of its namespace, client and function.
    /// The function's undelivered events count as calls, since their publishers may be waiting.
    #[inline]
    pub(crate) fn admit_call(
        &self,
        function: &Function,
        client: impl FnOnce() -> IpAddr,
        pending_events: impl FnOnce() -> usize,
    ) -> Result<RequestShare, Rejection> {
        if self.is_load_below(COUNTED_DIVISOR) && self.has_few_waiting(function) {
            return Ok(None);
        }
        self.count_call_in_shares(function, client(), pending_events)
    }

    #[inline(never)]
    fn count_call_in_shares(
        &self,
        function: &Function,
        client: IpAddr,
        pending_events: impl FnOnce() -> usize,
    ) -> Result<RequestShare, Rejection> {
        if client == self.peer.ip()
            && self.is_load_below(OWN_CALLS_COUNTED_DIVISOR)
            && self.has_few_waiting(function)
        {
            return Ok(None);
        }

        let namespace = Some(&*function.id.namespace);
        let held = || u64::from(function.live.calls.local_requests()) + pending_events() as u64;
        let (counted, others) = self
            .count(client, namespace, None, held)
            .map_err(Rejection::TooManyConnections)?;

        // Calls that wait for a retry must not keep out one that would be sent at once.
        let may_wait = !function.is_serving || function.spec.concurrency.includes_synchronous;
        let waiting = function.live.calls.waiting.get();
        let limit = self.gateway().limits.waiting_per_function;
        if may_wait && !shares::admits_waiting(others.of_client, waiting, limit) {
            warn_of_client(client, others.of_client);
            return Err(Rejection::TooManyWaiting { limit });
        }
        Ok(Some(Box::new(counted)))
    }

    /// Admits any other request into the shares of its namespace, client and destination.
    pub(crate) fn admit_to(
        &self,
        destination: impl FnOnce() -> Destination,
        client: impl FnOnce() -> IpAddr,
    ) -> Result<RequestShare, Rejection> {
        if self.is_load_below(COUNTED_DIVISOR) {
            return Ok(None);
        }

        let destination = destination();
        let namespace = match &destination {
            Destination::Queue(id) | Destination::LongPoll(id) => Some(&*id.namespace),
            Destination::Event(_) | Destination::GatewayApi => None,
        };
        match self.count(client(), namespace, Some(destination.clone()), || 0) {
            Ok((counted, _)) => Ok(Some(Box::new(counted))),
            Err(limit) => Err(overload_rejection(&destination, limit)),
        }
    }

    /// Returns whether a subscriber's calls and undelivered events are within its share.
    pub(crate) fn admits_event(&self, function: &Function, pending_events: usize) -> bool {
        let held = u64::from(function.live.calls.local_requests()) + pending_events as u64;
        shares::admits(self.usage(), DESTINATION_HEADROOM, held) || self.is_small_peer()
    }

    /// Counts a request for a function of `namespace`, unless it exceeds a share. `calls` returns
    /// the requests of the destination that the function counts itself, and may take a lock.
    fn count(
        &self,
        address: IpAddr,
        namespace: Option<&str>,
        destination: Option<Destination>,
        calls: impl FnOnce() -> u64,
    ) -> Result<(CountedRequest, OtherRequests), ConnectionLimit> {
        let admission = &self.gateway().admission;
        let sender = self.gateway().payer(address);
        let (tenant, client) = match namespace {
            Some(name) => (sender.calling(name).tenant, sender.client_in(name)),
            None => (sender.tenant, ClientId::Address(sender.address)),
        };

        let is_proxied = address != self.peer.ip();
        let evictable: Evictable = if !is_proxied {
            None
        } else if let Some(stream) = self.streams.current_task() {
            Some(Arc::new(stream))
        } else {
            Some(Arc::<BudgetHolder>::clone(self.admitted.holding()))
        };
        let requests = admission.shares();
        let (counted, others) = requests.count(tenant, client, destination, evictable);

        let all = self.usage();
        let load = RequestLoad {
            all,
            of_tenant: admission.of_tenant(all, others.of_tenant + 1),
            others,
            is_proxied,
        };
        let exceeded = load.exceeded_limit(calls);

        if exceeded == Some(ConnectionLimit::Client) {
            warn_of_client(address, others.of_client);
        } else if load.may_evict()
            && let Some(largest) = requests.evict_for(tenant, load.share(), others.of_client)
        {
            warn_of_eviction(largest);
            return Ok((counted, others));
        }

        match exceeded {
            None => Ok((counted, others)),
            Some(ConnectionLimit::Destination) if self.is_small_peer() => Ok((counted, others)),
            Some(limit) => {
                admission.count_refusal();
                Err(limit)
            }
        }
    }

    /// Peers with few connections are exempt from the share of a destination, so that an attacker
    /// cannot lock them out.
    fn is_small_peer(&self) -> bool {
        let admission = &self.gateway().admission;
        admission.is_small_peer(self.admitted.client())
    }

    /// Returns whether less than one part in `divisor` of the budget is in use.
    #[inline]
    fn is_load_below(&self, divisor: u64) -> bool {
        let usage = self.usage();
        usage.used() < usage.limit() / divisor
    }

    #[inline]
    fn has_few_waiting(&self, function: &Function) -> bool {
        let waiting = function.live.calls.waiting.get();
        let limit = self.gateway().limits.waiting_per_function;
        u64::from(waiting) <= u64::from(limit) / COUNTED_DIVISOR
    }

    #[inline]
    fn usage(&self) -> Share {
        let gateway = self.gateway();
        let requests = gateway.stats.in_progress.load(Ordering::Relaxed);
        gateway.admission.usage(requests.unsigned_abs())
    }
}

/// Names a client that exceeds its share. The warning about the rejection names only its proxy.
fn warn_of_client(client: IpAddr, requests: u64) {
    if CLIENT_WARNINGS.with(|warnings| warnings.is_due(ClientId::of(client))) {
        tracing::warn!(%client, requests, "client has too many requests in progress");
    }
}

fn warn_of_eviction(client: ClientId) {
    if CLIENT_WARNINGS.with(|warnings| warnings.is_due(client)) {
        tracing::warn!(%client, "evicting requests of the largest client");
    }
}

/// Returns the rejection of a request that exceeds a share. Senders of work back off on a 429.
fn overload_rejection(destination: &Destination, limit: ConnectionLimit) -> Rejection {
    match destination {
        Destination::Queue(_) => Rejection::TooManyAsyncConnections(limit),
        Destination::Event(_) => Rejection::EventsFull {
            limit: "share of the connections",
        },
        Destination::LongPoll(_) | Destination::GatewayApi => Rejection::TooManyConnections(limit),
    }
}
