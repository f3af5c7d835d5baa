//! Limits the requests that one process has in flight at the API server, since more of them do not
//! make a slow server faster, and let all of them time out.
//!
//! Each priority has its own part of the limit, so a wake never waits for a list. A request counts
//! until the head of its response arrives, so an established watch does not.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use slimfaas_platform::metrics::InProgress;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Maximum number of [`ApiPriority::ScaleUp`] requests in flight.
const SCALE_UP_MAX: usize = 20;
/// Maximum number of [`ApiPriority::Background`] requests in flight.
const BACKGROUND_MAX: usize = 12;
/// The permits of each priority that one namespace leaves to the others, even if an admission
/// webhook delays all its requests.
const LEFT_TO_OTHERS: usize = 4;

/// The rank of a request while the API server is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ApiPriority {
    /// The Leases and the peer key. They never wait, since each has one request at a time.
    Coordination,
    /// A request for more replicas, which callers wait for.
    ScaleUp,
    /// Everything else.
    Background,
}

/// The permits for requests to the API server, and the requests that wait for one.
pub struct ApiAdmission {
    scale_up: RequestPool,
    background: RequestPool,
    waiting: AtomicI64,
}

/// The permits of one priority.
struct RequestPool {
    permits: Semaphore,
    share_size: usize,
    /// The shares of the namespaces that have requests.
    shares: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

/// The permission to have one request in flight.
pub(super) struct ApiPermit<'a> {
    _share: OwnedSemaphorePermit,
    _pool: SemaphorePermit<'a>,
}

impl Default for ApiAdmission {
    fn default() -> Self {
        Self {
            scale_up: RequestPool::new(SCALE_UP_MAX),
            background: RequestPool::new(BACKGROUND_MAX),
            waiting: AtomicI64::new(0),
        }
    }
}

impl ApiAdmission {
    /// Waits until a request for `path` may be sent. Returns its permit, if it needs one.
    pub(super) async fn admit(&self, priority: ApiPriority, path: &str) -> Option<ApiPermit<'_>> {
        let pool = match priority {
            ApiPriority::Coordination => return None,
            ApiPriority::ScaleUp => &self.scale_up,
            ApiPriority::Background => &self.background,
        };

        let _waiting = InProgress::count(&self.waiting);
        Some(pool.acquire(namespace_of(path)).await)
    }

    /// Returns the number of requests that wait for a permit.
    pub fn waiting(&self) -> i64 {
        self.waiting.load(Ordering::Relaxed)
    }
}

impl RequestPool {
    fn new(size: usize) -> Self {
        Self {
            permits: Semaphore::new(size),
            share_size: size - LEFT_TO_OTHERS,
            shares: Mutex::default(),
        }
    }

    async fn acquire(&self, namespace: &str) -> ApiPermit<'_> {
        let share = self.share_of(namespace).acquire_owned().await;
        let pool = self.permits.acquire().await;

        ApiPermit {
            _share: share.expect("the semaphore is never closed"),
            _pool: pool.expect("the semaphore is never closed"),
        }
    }

    fn share_of(&self, namespace: &str) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(namespace).and_then(Weak::upgrade) {
            return share;
        }

        shares.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(Semaphore::new(self.share_size));
        shares.insert(namespace.to_owned(), Arc::downgrade(&share));
        share
    }
}

/// Returns the namespace in the path of a request, which is empty for the cluster scope.
fn namespace_of(path: &str) -> &str {
    let mut segments = path.split('/');
    segments.find(|segment| *segment == "namespaces");
    segments.next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::ApiPriority::{Background, Coordination, ScaleUp};
    use super::*;

    const SHOP: &str = "/apis/apps/v1/namespaces/shop/deployments/web/scale";
    const BANK: &str = "/apis/apps/v1/namespaces/bank/deployments/web/scale";
    const CLUSTER: &str = "/api/v1/pods";

    /// Admits requests until one has to wait.
    fn fill<'a>(
        admission: &'a ApiAdmission,
        priority: ApiPriority,
        path: &str,
    ) -> Vec<ApiPermit<'a>> {
        std::iter::from_fn(|| admission.admit(priority, path).now_or_never().flatten()).collect()
    }

    #[test]
    fn lists_delay_neither_wakes_nor_the_lease() {
        let admission = ApiAdmission::default();

        let lists = [SHOP, CLUSTER].map(|path| fill(&admission, Background, path));
        let wakes = [SHOP, BANK].map(|path| fill(&admission, ScaleUp, path));

        assert_eq!(lists.iter().flatten().count(), BACKGROUND_MAX);
        assert_eq!(wakes.iter().flatten().count(), SCALE_UP_MAX);
        assert!(admission.admit(Coordination, SHOP).now_or_never().is_some());
    }

    #[test]
    fn a_namespace_whose_requests_hang_leaves_permits_to_others() {
        let admission = ApiAdmission::default();
        let mut hanging = fill(&admission, ScaleUp, SHOP);
        let mut next = Box::pin(admission.admit(ScaleUp, SHOP));
        assert!(next.as_mut().now_or_never().is_none());
        assert_eq!(admission.waiting(), 1);

        assert_eq!(fill(&admission, ScaleUp, BANK).len(), LEFT_TO_OTHERS);

        hanging.pop();
        assert!(next.now_or_never().is_some());
    }
}
