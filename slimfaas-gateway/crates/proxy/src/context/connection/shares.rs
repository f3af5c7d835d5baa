//! Applies the shares of [`crate::client::shares`] to the requests of a connection.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use slimfaas_model::client::account_of;
use slimfaas_registry::view::Function;

use super::Connection;
use crate::client::shares::{self, ConnectionUsage, CountedRequest, Destination};
use crate::rejection::Rejection;

/// The guard that counts an admitted request in the shares; `None` if it began under a light load. Boxed to
/// keep the future of a call small.
pub(crate) type RequestShare = Option<Box<CountedRequest>>;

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
        if self.usage().is_light() && function.live.calls.waiting.get() == 0 {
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
        let destination = Destination::Call(function.id.clone());
        let (counted, others) = gateway
            .admission
            .shares()
            .count(account_of(client), destination);

        if !self.admits_client(client, others.of_client)
            || !self.admits_function(function, pending_events)
        {
            gateway.admission.count_refusal();
            return Err(Rejection::TooManyConnections);
        }

        let limit = gateway.limits.waiting_per_function;
        if !shares::admits_waiting(others.of_client, function.live.calls.waiting.get(), limit) {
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
        let (counted, others) = admission.shares().count(account_of(client), destination);

        if !self.admits_client(client, others.of_client)
            || !admission.admits_destination(usage, others.of_destination, self.peer.ip())
        {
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
        if usage.admits_destination(u64::MAX) {
            return true;
        }

        let held = u64::from(function.live.calls.local_requests()) + pending_events() as u64;
        let admission = &self.gateway().admission;
        admission.admits_destination(usage, held, self.peer.ip())
    }

    /// Returns whether a client that has `held` other requests is within its share. The peer itself
    /// always is: it may be an undeclared ingress, and its connections are evicted for other peers.
    fn admits_client(&self, client: IpAddr, held: u64) -> bool {
        client == self.peer.ip() || self.usage().admits_client(held)
    }

    #[inline]
    fn usage(&self) -> ConnectionUsage {
        let gateway = self.gateway();
        let requests = gateway.stats.in_progress.load(Ordering::Relaxed);
        gateway.admission.usage(requests.unsigned_abs())
    }
}

/// Returns the rejection of a request that exceeds a share. Senders of work back off on a 429.
fn overload_rejection(destination: &Destination) -> Rejection {
    match destination {
        Destination::Queue(_) => Rejection::TooManyAsyncConnections,
        Destination::Event(_) => Rejection::EventsFull {
            limit: "share of the connections",
        },
        Destination::Call(_) | Destination::LongPoll(_) | Destination::GatewayApi => {
            Rejection::TooManyConnections
        }
    }
}
