//! The lock-free counters from which requests acquire permits.

use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use slimfaas_model::codec::tagged;
use slimfaas_model::spec::ConcurrencyLimits;

use crate::ledger::PermitLedger;
use crate::queue::SlotQueue;

/// This gateway's permits under one limit. Their number changes only while the function's ledger is
/// locked.
#[derive(Debug, Default)]
pub struct Permits {
    /// Number of requests that may be in flight.
    usable: AtomicU32,
    /// Number of permits that this gateway owns, including those transferred to peers.
    owned: AtomicU32,
    /// Number of requests in flight that count against the limit.
    used: AtomicU32,
}

impl Permits {
    /// Returns whether no permit is free.
    #[inline]
    pub fn is_exhausted(&self) -> bool {
        self.used() >= self.usable()
    }

    pub(crate) fn usable(&self) -> u32 {
        self.usable.load(Ordering::SeqCst)
    }

    pub(crate) fn used(&self) -> u32 {
        self.used.load(Ordering::SeqCst)
    }

    pub(crate) fn owned(&self) -> u32 {
        self.owned.load(Ordering::SeqCst)
    }

    pub(crate) fn replace_owned(&self, owned: u32) -> u32 {
        self.owned.swap(owned, Ordering::SeqCst)
    }

    pub(crate) fn set_usable(&self, usable: u32) {
        self.usable.store(usable, Ordering::SeqCst);
    }

    fn release(&self) {
        self.used.fetch_sub(1, Ordering::SeqCst);
    }
}

tagged! {
    /// The limit that has no free permit for a request.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum ExhaustedLimit {
        /// The limit of all pods together.
        Function = 0,
        /// The limit of the chosen pod.
        Pod = 1,
    }
}

/// The permits of one function, and the requests that wait for them.
#[derive(Debug, Default)]
pub struct FunctionPermits {
    pub(crate) per_function: Permits,
    /// The lock also guards changes to the number of permits, of the function and of its pods.
    pub(crate) ledger: Mutex<PermitLedger>,
    /// Requests that wait for a slot.
    pub queue: SlotQueue,
}

impl FunctionPermits {
    /// Counts a request against the limits of the function and of `pod`, or against neither.
    ///
    /// # Errors
    ///
    /// Returns the first limit without a free permit.
    pub fn try_acquire(
        &self,
        pod: &Permits,
        limits: ConcurrencyLimits,
    ) -> Result<(), ExhaustedLimit> {
        let limits = limits.needing_permits();
        if !self.try_acquire_one(&self.per_function, limits.per_function.is_some()) {
            return Err(ExhaustedLimit::Function);
        }
        if !self.try_acquire_one(pod, limits.per_pod.is_some()) {
            self.per_function.release();
            return Err(ExhaustedLimit::Pod);
        }
        Ok(())
    }

    /// Releases the permits of [`Self::try_acquire`], and notifies the next waiting request.
    pub fn release(&self, pod: &Permits) {
        pod.release();
        self.per_function.release();
        self.queue.notify_head();
    }

    /// Takes one of `permits`, and returns false if none is available.
    fn try_acquire_one(&self, permits: &Permits, is_limited: bool) -> bool {
        // The request counts even without a limit, because one may be set while it is in flight.
        if !is_limited {
            permits.used.fetch_add(1, Ordering::SeqCst);
            return true;
        }

        let update = permits
            .used
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |used| {
                (used < permits.usable()).then_some(used + 1)
            });
        let Ok(used_before) = update else {
            return false;
        };

        // A transfer to a peer lowers `usable` and then reads `used`. Reading `usable` again after
        // the increment ensures that either the transfer sees this request, or the reverse.
        if used_before >= permits.usable() {
            // The increment may have turned away a waiting request, which must try again.
            permits.release();
            self.queue.notify_head();
            return false;
        }
        true
    }
}
