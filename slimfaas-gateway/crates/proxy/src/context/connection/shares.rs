//! Applies the shares of [`crate::client::shares`] to the requests of a connection.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use slimfaas_model::net::client::account_of;
use slimfaas_registry::view::Function;

use super::Connection;
use crate::client::admission::BudgetHolder;
use crate::client::shares::{
    self, ConnectionUsage, CountedRequest, Destination, Evictable, OtherRequests,
};
use crate::context::warnings::SubjectWarnings;
use crate::rejection::Rejection;

/// The guard that counts an admitted request in the shares; `None` if it began under a light load. Boxed to
/// keep the future of a call small.
pub(crate) type RequestShare = Option<Box<CountedRequest>>;

thread_local! {
    static CLIENT_WARNINGS: SubjectWarnings = const { SubjectWarnings::new() };
}

impl Connection {
    /// Admits a synchronous call or a tunnel into the shares of its client and its function. The
    /// function's undelivered events count as calls, since their publishers may be waiting.
    #[inline]
    pub(crate) fn admit_call(
        &self,
        function: &Function,
        client: impl FnOnce() -> IpAddr,
        pending_events: impl FnOnce() -> usize,
    ) -> Result<RequestShare, Rejection> {
        if self.usage().is_light() && self.has_few_waiting(function) {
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
        let gateway = self.gateway();

        // The peer's own calls have a share only among the waiting ones. Otherwise they take no lock.
        if client == self.peer.ip() && self.has_few_waiting(function) {
            if self.admits_function(function, pending_events) {
                return Ok(None);
            }
            gateway.admission.count_refusal();
            return Err(Rejection::TooManyConnections);
        }

        let (counted, others) = self.count(client, None);
        let is_within_function_share = || self.admits_function(function, pending_events);
        if !self.admits(client, others.of_client, is_within_function_share) {
            gateway.admission.count_refusal();
            return Err(Rejection::TooManyConnections);
        }

        // Calls that wait for a retry must not keep out one that would be sent at once.
        let may_wait = !function.is_serving || function.spec.concurrency.includes_synchronous;
        let waiting = function.live.calls.waiting.get();
        let limit = gateway.limits.waiting_per_function;
        if may_wait && !shares::admits_waiting(others.of_client, waiting, limit) {
            warn_of_client(client, others.of_client);
            return Err(Rejection::TooManyWaiting { limit });
        }
        Ok(Some(Box::new(counted)))
    }

    /// Admits any other request into the shares of its client and its destination.
    pub(crate) fn admit_to(
        &self,
        destination: impl FnOnce() -> Destination,
        client: impl FnOnce() -> IpAddr,
    ) -> Result<RequestShare, Rejection> {
        let usage = self.usage();
        if usage.is_light() {
            return Ok(None);
        }

        let admission = &self.gateway().admission;
        let client = client();
        let destination = destination();
        let rejection = overload_rejection(&destination);
        let (counted, others) = self.count(client, Some(destination));

        let is_within_destination_share =
            || admission.admits_destination(usage, others.of_destination, self.peer.ip());
        if !self.admits(client, others.of_client, is_within_destination_share) {
            admission.count_refusal();
            return Err(rejection);
        }
        Ok(Some(Box::new(counted)))
    }

    /// Returns whether the function's calls and undelivered events are within its share.
    pub(crate) fn admits_function(
        &self,
        function: &Function,
        pending_events: impl FnOnce() -> usize,
    ) -> bool {
        let usage = self.usage();
        // Counting the events takes a lock, which is needless outside of the headroom.
        if !usage.is_nearly_full() {
            return true;
        }

        let held = u64::from(function.live.calls.local_requests()) + pending_events() as u64;
        let admission = &self.gateway().admission;
        admission.admits_destination(usage, held, self.peer.ip())
    }

    fn count(
        &self,
        client: IpAddr,
        destination: Option<Destination>,
    ) -> (CountedRequest, OtherRequests) {
        let evictable: Evictable = if client == self.peer.ip() {
            None
        } else {
            Some(Arc::<BudgetHolder>::clone(self.admitted.holding()))
        };
        let shares = self.gateway().admission.shares();
        shares.count(account_of(client), destination, evictable)
    }

    /// Returns whether a client that has `held` other requests gets another one, for which one of a
    /// much larger client may be evicted. The peer itself has no share here: it may be an undeclared
    /// ingress, and its connections are evicted for other peers.
    fn admits(
        &self,
        client: IpAddr,
        held: u64,
        is_within_destination_share: impl FnOnce() -> bool,
    ) -> bool {
        if client == self.peer.ip() {
            return is_within_destination_share();
        }

        let usage = self.usage();
        if !usage.admits_client(held) {
            warn_of_client(client, held);
            return false;
        }

        let shares = self.gateway().admission.shares();
        if usage.is_nearly_full()
            && let Some(largest) = shares.evict_for(held, usage)
        {
            if CLIENT_WARNINGS.with(|warnings| warnings.is_due(largest)) {
                tracing::warn!(client = %largest, "evicting requests of the largest client");
            }
            return true;
        }
        is_within_destination_share()
    }

    #[inline]
    fn has_few_waiting(&self, function: &Function) -> bool {
        let waiting = function.live.calls.waiting.get();
        waiting == 0 || shares::are_few_waiting(waiting, self.gateway().limits.waiting_per_function)
    }

    #[inline]
    fn usage(&self) -> ConnectionUsage {
        let gateway = self.gateway();
        let requests = gateway.stats.in_progress.load(Ordering::Relaxed);
        gateway.admission.usage(requests.unsigned_abs())
    }
}

/// Names a client that exceeds its share. The warning about the rejection names only its proxy.
fn warn_of_client(client: IpAddr, requests: u64) {
    if CLIENT_WARNINGS.with(|warnings| warnings.is_due(account_of(client))) {
        tracing::warn!(%client, requests, "client has too many requests in progress");
    }
}

/// Returns the rejection of a request that exceeds a share. Senders of work back off on a 429.
fn overload_rejection(destination: &Destination) -> Rejection {
    match destination {
        Destination::Queue(_) => Rejection::TooManyAsyncConnections,
        Destination::Event(_) => Rejection::EventsFull {
            limit: "share of the connections",
        },
        Destination::LongPoll(_) | Destination::GatewayApi => Rejection::TooManyConnections,
    }
}
