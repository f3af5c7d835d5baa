//! A semaphore whose permits are divided among namespaces by the rule of [`Share`].
//!
//! A few namespaces whose work hangs can take all permits by that rule. So the first permit of each
//! is granted even beyond the limit, which no tenant can multiply, since it cannot add namespaces.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use slimfaas_model::share::Share;
use tokio::sync::{Notify, Semaphore};

/// The permits of all holders.
pub struct SharedPermits {
    limit: u64,
    used: Mutex<u64>,
    released: Notify,
}

impl SharedPermits {
    /// Creates `limit` permits.
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit: limit as u64,
            used: Mutex::new(0),
            released: Notify::new(),
        })
    }

    /// Adds a holder, which has no permit yet.
    pub fn holder(self: &Arc<Self>) -> PermitHolder {
        PermitHolder {
            permits: Arc::clone(self),
            held: AtomicU64::new(0),
            turn: Semaphore::new(1),
        }
    }
}

/// The access of one namespace to [`SharedPermits`].
pub struct PermitHolder {
    permits: Arc<SharedPermits>,
    /// Changes only while `used` is locked.
    held: AtomicU64,
    /// Keeps the holder's waiters in order, so that a release wakes only the first.
    turn: Semaphore,
}

impl PermitHolder {
    /// Waits until the holder has no permit, or its share admits another.
    pub async fn acquire(&self) -> HeldPermit<'_> {
        self.take().await;
        HeldPermit(self)
    }

    /// Like [`Self::acquire`], for a permit that moves to another task or thread.
    pub async fn acquire_owned(self: Arc<Self>) -> OwnedPermit {
        self.take().await;
        OwnedPermit(self)
    }

    /// Takes a permit if the holder may have it now, even ahead of its waiters.
    pub fn try_acquire(&self) -> Option<HeldPermit<'_>> {
        if self.try_take() {
            Some(HeldPermit(self))
        } else {
            None
        }
    }

    async fn take(&self) {
        let _turn = self.turn.acquire().await;
        loop {
            // Subscribe before the attempt, so that no release is missed.
            let released = self.permits.released.notified();
            if self.try_take() {
                return;
            }
            released.await;
        }
    }

    fn try_take(&self) -> bool {
        let mut used = self.permits.used.lock();
        let all = Share::new(self.permits.limit, *used);
        let held = self.held.load(Ordering::Relaxed);
        if held > 0 && !all.of(held).admits(1) {
            return false;
        }

        *used += 1;
        self.held.fetch_add(1, Ordering::Relaxed);
        true
    }

    fn release(&self) {
        let mut used = self.permits.used.lock();
        *used -= 1;
        self.held.fetch_sub(1, Ordering::Relaxed);
        drop(used);

        self.permits.released.notify_waiters();
    }
}

/// A permit, released when dropped.
pub struct HeldPermit<'a>(&'a PermitHolder);

impl Drop for HeldPermit<'_> {
    fn drop(&mut self) {
        self.0.release();
    }
}

/// A [`HeldPermit`] that keeps its holder alive.
pub struct OwnedPermit(Arc<PermitHolder>);

impl Drop for OwnedPermit {
    fn drop(&mut self) {
        self.0.release();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn take_all(holder: &PermitHolder) -> Vec<HeldPermit<'_>> {
        std::iter::from_fn(|| holder.try_acquire()).collect()
    }

    #[test]
    fn each_holder_gets_one_permit_whatever_the_others_hold() {
        let permits = SharedPermits::new(90);
        let holders = [(); 5].map(|()| permits.holder());
        let mut held = holders.each_ref().map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [80, 9, 1, 1, 1]);

        let context = &mut Context::from_waker(Waker::noop());
        let mut second = pin!(holders[4].acquire());
        assert!(second.as_mut().poll(context).is_pending());

        held[4].clear();
        assert!(second.poll(context).is_ready());
    }

    #[test]
    fn a_released_permit_passes_the_waiters_of_a_holder_that_exceeds_its_share() {
        let permits = SharedPermits::new(90);
        let holders = [(); 3].map(|()| permits.holder());
        let mut held = holders.each_ref().map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [80, 9, 1]);

        let context = &mut Context::from_waker(Waker::noop());
        let mut large = pin!(holders[0].acquire());
        let mut small = pin!(holders[2].acquire());
        assert!(large.as_mut().poll(context).is_pending());
        assert!(small.as_mut().poll(context).is_pending());

        held[0].pop();
        assert!(large.poll(context).is_pending());
        assert!(small.poll(context).is_ready());
    }
}
