//! Allocates the permits of a function and of its endpoints, and applies transfers to them.

use std::sync::Arc;

use slimfaas_platform::clock;

use crate::permits::{Borrowed, Gateways, PermitLedger, PermitScope, Permits, Shortage};
use crate::view::{Endpoint, Function};

/// The allocation of concurrency limits to gateways.
#[derive(Debug)]
pub(crate) struct Allocation {
    pub(crate) gateways: Gateways,
    /// All peers agree on the set of gateways, so no peer uses this gateway's permits for a new
    /// function or pod.
    pub(crate) is_agreed: bool,
}

impl Allocation {
    pub(crate) fn sole() -> Self {
        Self {
            gateways: Gateways::new(&"".into(), []),
            is_agreed: true,
        }
    }

    /// Divides the limits of a function that appeared or changed, or after a change of the
    /// gateways.
    pub(crate) fn apply(&self, function: &Function) {
        let mut ledger = function.live.ledger.lock();
        if !self.is_agreed && function.is_limited() {
            // Their owners may have left.
            function.release_borrowed(&mut ledger, None);
            // Any peer may hold a part of the new share. Reclaims and transfers in progress are
            // cancelled.
            ledger.borrowers = self.gateways.others().cloned().collect();
            ledger.transferred += 1;
            ledger.reclaimed += 1;
        } else if !function.is_limited() {
            ledger.borrowed.clear();
            ledger.borrowers.clear();
        }
        let concurrency = function.spec.concurrency.needing_permits();
        self.resize(
            &function.live.permits,
            concurrency.per_function,
            &function.id.name,
        );
        for endpoint in &*function.endpoints {
            self.resize(&endpoint.permits, concurrency.per_pod, &endpoint.pod);
        }
    }

    fn resize(&self, permits: &Permits, limit: Option<u32>, key: &str) {
        let own = limit.map_or(0, |limit| self.gateways.share(limit, key));
        let former = permits.replace_own(own);
        let usable = permits.usable();
        permits.set_usable(if self.is_agreed {
            (usable + own).saturating_sub(former)
        } else {
            usable.min(own)
        });
    }
}

/// Permit transfers. Every `ledger` argument must be the function's own.
impl Function {
    /// Returns whether the function has a concurrency limit that needs permits.
    pub fn is_limited(&self) -> bool {
        self.spec.concurrency.needing_permits().is_set()
    }

    /// Returns whether requests are waiting for a permit.
    pub fn awaits_permit(&self) -> bool {
        !self.live.slot_queue.is_empty()
            || self
                .endpoints
                .iter()
                .any(|endpoint| endpoint.deliveries.is_slot_awaited())
    }

    /// Notifies waiting requests that a permit may be available.
    pub fn notify_permit_waiters(&self) {
        self.live.slot_queue.notify_head();
        self.endpoints
            .iter()
            .for_each(|endpoint| endpoint.deliveries.slot_freed());
    }

    /// Returns the limits that block the next waiting request, if any.
    pub fn shortage(&self) -> Option<Shortage<'_>> {
        let concurrency = self.spec.concurrency.needing_permits();
        let is_awaited = |endpoint: &&Arc<Endpoint>| endpoint.deliveries.is_slot_awaited();
        let pod = self
            .live
            .slot_queue
            .is_empty()
            .then(|| self.endpoints.iter().find(is_awaited))
            .flatten();
        let pod = pod.map(|endpoint| &*endpoint.pod);
        let per_function = concurrency.per_function.is_some() && self.live.permits.is_exhausted();
        let per_pod = concurrency.per_pod.is_some()
            && self
                .endpoints_at(pod)
                .all(|endpoint| endpoint.permits.is_exhausted());
        (per_function || per_pod).then_some(Shortage {
            per_function,
            per_pod,
            pod,
        })
    }

    /// Returns whether this gateway has no permit at all, free or in use, under one of the
    /// exhausted limits.
    pub fn is_starved(&self, shortage: &Shortage<'_>) -> bool {
        shortage.per_function && self.live.permits.usable() == 0
            || shortage.per_pod
                && self
                    .endpoints_at(shortage.pod)
                    .all(|endpoint| endpoint.permits.usable() == 0)
    }

    fn endpoints_at(&self, pod: Option<&str>) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints
            .iter()
            .filter(move |endpoint| pod.is_none_or(|pod| *endpoint.pod == *pod))
    }

    /// Yields the permits and (for a per-pod limit) the endpoint id of each limit.
    fn limits(&self) -> impl Iterator<Item = (&Permits, Option<u64>)> {
        let concurrency = self.spec.concurrency.needing_permits();
        let whole = concurrency.per_function.map(|_| (&self.live.permits, None));
        let pods = self
            .endpoints
            .iter()
            .filter(move |_| concurrency.per_pod.is_some());
        whole
            .into_iter()
            .chain(pods.map(|endpoint| (&endpoint.permits, Some(endpoint.id))))
    }

    /// Returns whether more requests are in flight than there are permits, because permits in use
    /// were given up.
    pub fn is_overcommitted(&self) -> bool {
        self.limits()
            .any(|(permits, _)| permits.used() > permits.usable())
    }

    /// Returns whether in-flight requests use borrowed permits.
    pub fn needs_borrowed(&self, ledger: &PermitLedger) -> bool {
        self.limits()
            .any(|(permits, at)| permits.used() + ledger.borrowed_at(at) > permits.usable())
    }

    /// Returns whether peers may be using permits that this gateway owns.
    pub fn has_transferred(&self, ledger: &PermitLedger) -> bool {
        !ledger.borrowers.is_empty()
            || self
                .limits()
                .any(|(permits, at)| permits.usable() < permits.own() + ledger.borrowed_at(at))
    }

    /// Makes all owned permits usable again. Every borrower must have confirmed that it uses none
    /// of them.
    pub fn reclaim(&self, ledger: &mut PermitLedger) {
        ledger.reclaimed += 1;
        ledger.borrowers.clear();
        ledger.received = Some(clock::now());
        self.limits()
            .for_each(|(permits, at)| permits.set_usable(permits.own() + ledger.borrowed_at(at)));
    }

    /// Stops using all permits, because peers may hold them.
    pub fn suspend(&self) {
        let _exchange = self.live.ledger.lock();
        self.limits().for_each(|(permits, _)| permits.set_usable(0));
    }

    /// Reserves an owned permit for a transfer, or returns `None` if none is available. Unless
    /// `is_free` is set, an in-flight request may still be using the permit; see
    /// [`Self::is_overcommitted`].
    pub fn reserve(
        &self,
        ledger: &PermitLedger,
        wanted: &Shortage<'_>,
        is_free: bool,
    ) -> Option<PermitScope> {
        let spare = |(permits, at): (&Permits, Option<u64>)| {
            let used = if is_free { permits.used() } else { 0 };
            permits
                .usable()
                .saturating_sub(ledger.borrowed_at(at).max(used))
        };
        if wanted.per_function && spare((&self.live.permits, None)) == 0 {
            return None;
        }
        let spare_at = |endpoint: &Endpoint| spare((&endpoint.permits, Some(endpoint.id)));
        let endpoint = match wanted.per_pod {
            true => Some(
                self.endpoints_at(wanted.pod)
                    .max_by_key(|at| spare_at(at))
                    .filter(|at| spare_at(at) > 0)?,
            ),
            false => None,
        };
        let scope = PermitScope {
            per_function: wanted.per_function,
            endpoint: endpoint.map(|endpoint| endpoint.id),
        };
        self.permits(scope)
            .for_each(|permits| permits.set_usable(permits.usable() - 1));
        Some(scope)
    }

    /// Adds a permit that the peer `from` has transferred to this gateway.
    pub fn borrow(&self, ledger: &mut PermitLedger, from: &Arc<str>, scope: PermitScope) {
        ledger.borrowed.push(Borrowed {
            from: Arc::clone(from),
            scope,
        });
        ledger.received = Some(clock::now());
        self.permits(scope)
            .for_each(|permits| permits.set_usable(permits.usable() + 1));
    }

    /// Releases the permits borrowed from `gateway`, or from all peers if it is `None`.
    pub fn release_borrowed(&self, ledger: &mut PermitLedger, gateway: Option<&str>) {
        for borrowed in ledger.borrowed.extract_if(.., |borrowed| {
            gateway.is_none_or(|from| *borrowed.from == *from)
        }) {
            self.permits(borrowed.scope)
                .for_each(|permits| permits.set_usable(permits.usable().saturating_sub(1)));
        }
    }

    fn permits(&self, scope: PermitScope) -> impl Iterator<Item = &Permits> {
        let endpoint = self
            .endpoints
            .iter()
            .find(|endpoint| Some(endpoint.id) == scope.endpoint);
        scope
            .per_function
            .then_some(&self.live.permits)
            .into_iter()
            .chain(endpoint.map(|endpoint| &endpoint.permits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resizing_a_limit_preserves_transfers() {
        let permits = Permits::default();
        let mut allocation = Allocation::sole();
        allocation.resize(&permits, Some(4), "");
        permits.set_usable(3);
        allocation.resize(&permits, Some(6), "");
        assert_eq!((permits.usable(), permits.own()), (5, 6));
        allocation.resize(&permits, Some(2), "");
        assert_eq!((permits.usable(), permits.own()), (1, 2));
        allocation.is_agreed = false;
        allocation.resize(&permits, Some(5), "");
        assert_eq!(
            (permits.usable(), permits.own()),
            (1, 5),
            "others may use the additional ones"
        );
    }
}
