//! Finds the limits of a function that lack permits, and applies transfers to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::MutexGuard;
use slimfaas_model::spec::ConcurrencyLimits;
use slimfaas_platform::clock::{self, Instant};

use crate::counter::{ExhaustedLimit, FunctionPermits, Permits};
use crate::ledger::{Borrowed, PermitLedger, PermitScope, ReservationId, UnreturnedPermits};

/// A pod to which the per-pod limit applies.
pub trait LimitedPod {
    /// Returns the id of the pod's endpoint, which is unique within this process.
    fn id(&self) -> u64;

    /// Returns the name by which peers know the pod.
    fn name(&self) -> &str;

    /// Returns this gateway's permits for the pod.
    fn permits(&self) -> &Permits;

    /// Returns whether the pod gets no new requests for now. It keeps its permits.
    fn is_avoided(&self) -> bool;

    /// Returns whether requests wait for this particular pod.
    fn has_waiters(&self) -> bool;

    /// Notifies those requests that a permit may be available.
    fn notify_waiters(&self);
}

/// The permit that a waiting request lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage<'a> {
    /// The limit without a free permit.
    pub limit: ExhaustedLimit,
    /// Pod that the request must go to; `None` allows any.
    pub pod: Option<&'a str>,
}

/// The permits that may be reserved for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reservation {
    /// Only permits that no request uses.
    FreeOnly,
    /// Also permits of in-flight requests; see [`LedgerGuard::is_draining`].
    IncludingUsed,
}

/// The concurrency limits of a function and of its current pods.
pub struct FunctionLimits<'a, P> {
    pub(crate) concurrency: ConcurrencyLimits,
    pub(crate) function: &'a FunctionPermits,
    pub(crate) pods: &'a [Arc<P>],
}

impl<'a, P: LimitedPod> FunctionLimits<'a, P> {
    /// Combines a function's configured limits with its counters.
    pub fn new(
        concurrency: ConcurrencyLimits,
        function: &'a FunctionPermits,
        pods: &'a [Arc<P>],
    ) -> Self {
        Self {
            concurrency: concurrency.needing_permits(),
            function,
            pods,
        }
    }

    /// Locks the function's ledger, to read or apply transfers.
    pub fn lock(&self) -> LedgerGuard<'a, P> {
        LedgerGuard {
            limits: Self { ..*self },
            ledger: self.function.ledger.lock(),
        }
    }

    /// Returns whether requests are waiting for a permit.
    pub fn has_waiters(&self) -> bool {
        !self.function.queue.is_empty() || self.pods.iter().any(|pod| pod.has_waiters())
    }

    /// Notifies waiting requests that a permit may be available.
    pub fn notify_waiters(&self) {
        self.function.queue.notify_head();
        for pod in self.pods {
            pod.notify_waiters();
        }
    }

    /// Yields the kinds of limit that are set.
    pub fn kinds(&self) -> impl Iterator<Item = ExhaustedLimit> + use<P> {
        let per_function = self
            .concurrency
            .per_function
            .and(Some(ExhaustedLimit::Function));
        let per_pod = self.concurrency.per_pod.and(Some(ExhaustedLimit::Pod));
        per_function.into_iter().chain(per_pod)
    }

    /// Returns the permit that the next waiting request lacks, if any. The function's comes first,
    /// so that two gateways never wait for each other with one permit each.
    pub fn shortage(&self) -> Option<Shortage<'a>> {
        let pod = self.awaited_pod();
        self.kinds()
            .map(|limit| Shortage { limit, pod })
            .find(|shortage| {
                self.candidates(shortage)
                    .all(|limit| limit.permits.is_exhausted())
            })
    }

    /// Returns whether this gateway has no such permit at all, free or in use.
    pub fn is_starved(&self, shortage: &Shortage<'_>) -> bool {
        self.candidates(shortage)
            .all(|limit| limit.permits.usable() == 0)
    }

    /// Returns whether local requests would take a free permit of this kind.
    pub fn awaits(&self, kind: ExhaustedLimit) -> bool {
        let lacking = self.shortage().map(|shortage| shortage.limit);
        let is_blocked = kind == ExhaustedLimit::Pod && lacking == Some(ExhaustedLimit::Function);
        self.has_waiters() && !is_blocked
    }

    /// Returns the pod that the next waiting request must go to. The function's queue comes first,
    /// and accepts any pod.
    fn awaited_pod(&self) -> Option<&'a str> {
        if !self.function.queue.is_empty() {
            return None;
        }
        let pod = self.pods.iter().find(|pod| pod.has_waiters())?;
        Some(pod.name())
    }

    /// Yields the limits under which a permit would end a shortage.
    fn candidates(&self, wanted: &Shortage<'_>) -> impl Iterator<Item = ConfiguredLimit<'a, P>> {
        self.configured()
            .filter(move |limit| match (wanted.limit, limit.pod) {
                (ExhaustedLimit::Function, pod) => pod.is_none(),
                (ExhaustedLimit::Pod, None) => false,
                (ExhaustedLimit::Pod, Some(pod)) => match wanted.pod {
                    Some(name) => pod.name() == name,
                    None => !pod.is_avoided(),
                },
            })
    }

    /// Yields each limit that is set.
    fn configured(&self) -> impl Iterator<Item = ConfiguredLimit<'a, P>> {
        let per_function = self.concurrency.per_function.map(|_| ConfiguredLimit {
            scope: PermitScope::Function,
            permits: &self.function.per_function,
            pod: None,
        });

        let limited_pods = match self.concurrency.per_pod {
            Some(_) => self.pods,
            None => &[],
        };
        let per_pod = limited_pods.iter().map(|pod| ConfiguredLimit {
            scope: PermitScope::Endpoint(pod.id()),
            permits: pod.permits(),
            pod: Some(&**pod),
        });

        per_function.into_iter().chain(per_pod)
    }

    /// Returns the counters of a limit, unless its pod is gone.
    fn permits(&self, scope: PermitScope) -> Option<&'a Permits> {
        let PermitScope::Endpoint(id) = scope else {
            return Some(&self.function.per_function);
        };
        let pod = self.pods.iter().find(|pod| pod.id() == id)?;
        Some(pod.permits())
    }

    /// Changes the number of usable permits under a limit. The ledger must be locked.
    fn add_usable(&self, scope: PermitScope, change: i32) {
        if let Some(permits) = self.permits(scope) {
            permits.set_usable(permits.usable().saturating_add_signed(change));
        }
    }
}

/// The limit of the function, or of one pod.
struct ConfiguredLimit<'a, P> {
    scope: PermitScope,
    permits: &'a Permits,
    pod: Option<&'a P>,
}

/// Returns the value of [`UnreturnedPermits::pod`].
fn digest(pod: &impl LimitedPod) -> u32 {
    crc32fast::hash(pod.name().as_bytes())
}

/// Exclusive access to a function's transfers, and to the number of its permits.
pub struct LedgerGuard<'a, P> {
    limits: FunctionLimits<'a, P>,
    ledger: MutexGuard<'a, PermitLedger>,
}

/// The side of the gateway that owns permits.
impl<P: LimitedPod> LedgerGuard<'_, P> {
    /// Returns the number of transfers to peers so far. A transfer cancels the reclaims that began
    /// before it.
    pub fn transfer_count(&self) -> u64 {
        self.ledger.transfer_count
    }

    /// Returns the peers that may be using permits of this gateway.
    pub fn borrowers(&self) -> &BTreeSet<Arc<str>> {
        &self.ledger.borrowers
    }

    /// Returns whether peers may be using permits that this gateway owns.
    pub fn has_transferred(&self) -> bool {
        if !self.ledger.borrowers.is_empty() {
            return true;
        }
        self.limits.configured().any(|limit| {
            limit.permits.usable() < self.usable_without(0, limit.scope, limit.permits)
        })
    }

    /// Returns the number of usable permits if peers have `lent` of the owned ones.
    fn usable_without(&self, lent: u32, limit: PermitScope, permits: &Permits) -> u32 {
        let absent = lent.saturating_add(self.ledger.reserved_under(limit));
        permits.owned().saturating_sub(absent) + self.ledger.borrowed_under(limit)
    }

    /// Reserves an owned permit for a transfer, or returns `None` if none is available.
    pub fn reserve(&mut self, wanted: &Shortage<'_>, mode: Reservation) -> Option<ReservationId> {
        let scope = self.with_most_spare(wanted, mode)?;
        self.limits.add_usable(scope, -1);

        self.ledger.reservation_count += 1;
        let id = ReservationId(self.ledger.reservation_count);
        self.ledger.reserved.insert(id, scope);
        Some(id)
    }

    fn with_most_spare(&self, wanted: &Shortage<'_>, mode: Reservation) -> Option<PermitScope> {
        let (scope, _) = self
            .limits
            .candidates(wanted)
            .map(|limit| (limit.scope, self.spare(limit.scope, limit.permits, mode)))
            .filter(|(_, spare)| *spare > 0)
            .max_by_key(|(_, spare)| *spare)?;
        Some(scope)
    }

    /// Counts the permits that may be transferred. Borrowed ones are never passed on.
    fn spare(&self, limit: PermitScope, permits: &Permits, mode: Reservation) -> u32 {
        let borrowed = self.ledger.borrowed_under(limit);
        let kept = match mode {
            Reservation::FreeOnly => borrowed.max(permits.used()),
            Reservation::IncludingUsed => borrowed,
        };
        permits.usable().saturating_sub(kept)
    }

    /// Returns whether a request in flight still needs a reserved permit.
    pub fn is_draining(&self, id: ReservationId) -> bool {
        let scope = self.ledger.reserved.get(&id);
        scope.is_some_and(|scope| self.is_needed(*scope))
    }

    /// Returns whether the requests in flight would exceed the permits without this draining one.
    fn is_needed(&self, scope: PermitScope) -> bool {
        self.limits.permits(scope).is_some_and(|permits| {
            permits.used() >= permits.usable() + self.ledger.draining_under(scope)
        })
    }

    /// Records that a reserved permit is sent to a peer. Returns `None` if it is still draining,
    /// or if a change of the gateways has cancelled the reservation.
    pub fn transfer(&mut self, id: ReservationId, to: &Arc<str>) -> Option<PermitScope> {
        if self.is_draining(id) {
            return None;
        }
        let scope = self.ledger.reserved.remove(&id)?;

        self.ledger.transfer_count += 1;
        self.ledger.borrowers.insert(Arc::clone(to));
        Some(scope)
    }

    /// Moves a reservation to a pod that has a free permit, if there is one.
    pub fn move_to_free_pod(&mut self, id: ReservationId, wanted: &Shortage<'_>) {
        if self.is_draining(id)
            && let Some(free) = self.with_most_spare(wanted, Reservation::FreeOnly)
        {
            self.cancel(id);
            self.limits.add_usable(free, -1);
            self.ledger.reserved.insert(id, free);
        }
    }

    /// Cancels a reservation, unless its permit was transferred.
    pub fn cancel(&mut self, id: ReservationId) {
        // The limit may have been lowered meanwhile.
        if let Some(scope) = self.ledger.reserved.remove(&id)
            && let Some(permits) = self.limits.permits(scope)
            && permits.usable() < self.usable_without(0, scope, permits)
        {
            permits.set_usable(permits.usable() + 1);
        }
    }

    /// Makes the owned permits usable again, except `unreturned`, which must have the replies of
    /// all borrowers.
    pub fn reclaim(&mut self, unreturned: &[UnreturnedPermits]) {
        if unreturned.is_empty() {
            self.ledger.borrowers.clear();
        }
        self.ledger.received_at = Some(clock::now());

        for limit in self.limits.configured() {
            let ConfiguredLimit { scope, permits, .. } = limit;
            let pod = limit.pod.map(digest);
            let of_limit = unreturned.iter().filter(|lent| lent.pod == pod);
            let lent = of_limit.map(|lent| lent.count).fold(0, u32::saturating_add);

            // A concurrent reclaim may have applied newer replies.
            let least = self.usable_without(lent, scope, permits);
            let most = self.usable_without(0, scope, permits);
            permits.set_usable(permits.usable().clamp(least, most));
        }
    }

    /// Stops using all permits, because peers may hold them.
    pub fn suspend(&mut self) {
        for limit in self.limits.configured() {
            limit.permits.set_usable(0);
        }
    }

    /// Forgets all transfers.
    pub(crate) fn clear(&mut self) {
        self.revoke(|_, _| true);
        self.ledger.revoked.clear();
        self.ledger.reserved.clear();
        self.ledger.borrowers.clear();
    }

    /// Starts over after the set of gateways has changed.
    pub(crate) fn restart_with(&mut self, peers: BTreeSet<Arc<str>>) {
        // The owners of borrowed permits may have left.
        self.clear();

        // Any peer may hold a part of the new share. Reclaims and transfers in progress are
        // cancelled.
        self.ledger.borrowers = peers;
        self.ledger.transfer_count += 1;
    }
}

/// The side of the gateway that borrows permits.
impl<P: LimitedPod> LedgerGuard<'_, P> {
    /// Returns the time at which this gateway last received or reclaimed permits.
    pub fn received_at(&self) -> Option<Instant> {
        self.ledger.received_at
    }

    /// Returns whether permits are borrowed from any peer.
    pub fn has_borrowed(&self) -> bool {
        !self.ledger.borrowed.is_empty()
    }

    /// Returns whether permits are borrowed from `peer`.
    pub fn has_borrowed_from(&self, peer: &str) -> bool {
        self.ledger
            .borrowed
            .iter()
            .any(|borrowed| *borrowed.from == *peer)
    }

    /// Adds a permit that the peer `from` has transferred to this gateway.
    pub fn add_borrowed(&mut self, from: &Arc<str>, scope: PermitScope) {
        let from = Arc::clone(from);
        self.ledger.borrowed.push(Borrowed { from, scope });
        self.ledger.received_at = Some(clock::now());
        self.limits.add_usable(scope, 1);
    }

    /// Stops admitting requests under the permits of `owner`.
    pub fn revoke_from(&mut self, owner: &str) {
        self.revoke(|_, permit| *permit.from == *owner);
    }

    /// Stops admitting requests under the borrowed permits that are free.
    pub fn revoke_unused(&mut self) {
        self.revoke(|limits, permit| {
            !limits
                .permits(permit.scope)
                .is_some_and(Permits::is_exhausted)
        });
    }

    fn revoke(&mut self, is_chosen: impl Fn(&FunctionLimits<'_, P>, &Borrowed) -> bool) {
        for permit in std::mem::take(&mut self.ledger.borrowed) {
            if is_chosen(&self.limits, &permit) {
                self.limits.add_usable(permit.scope, -1);
                self.ledger.revoked.push(permit);
            } else {
                self.ledger.borrowed.push(permit);
            }
        }
    }

    /// Gives up the revoked permits of `owner` that no request needs, and counts its other ones.
    ///
    /// Requests that began before the gateways or the limits changed may exceed all permits. They
    /// count for each owner, since they may use the permits of any.
    pub fn return_to(&mut self, owner: &str) -> Vec<UnreturnedPermits> {
        for index in (0..self.ledger.revoked.len()).rev() {
            let permit = &self.ledger.revoked[index];
            if *permit.from == *owner && !self.is_needed(permit.scope) {
                self.ledger.revoked.swap_remove(index);
            }
        }

        let mut unreturned = Vec::new();
        for limit in self.limits.configured() {
            let ConfiguredLimit { scope, permits, .. } = limit;
            let all = self.ledger.borrowed.iter().chain(&self.ledger.revoked);
            let of_owner = all.filter(|permit| *permit.from == *owner);
            let covered = permits.usable() + self.ledger.draining_under(scope);
            let excess = permits.used().saturating_sub(covered);

            let count = scope.count(of_owner.map(|permit| permit.scope)) + excess;
            if count > 0 {
                let pod = limit.pod.map(digest);
                unreturned.push(UnreturnedPermits { pod, count });
            }
        }
        unreturned
    }
}
