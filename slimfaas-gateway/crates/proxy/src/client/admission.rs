//! Limits client connections, and concurrent requests on HTTP/2 connections. Each may need a file
//! descriptor for a function, so all come out of one budget with fair shares.
//!
//! When the budget is exhausted, connections are accepted in a small reserve, which serves health
//! probes only. So probes always succeed, and other clients get a 503 instead of a reset.
//!
//! One peer, such as an ingress, may have many clients and call many functions. [`super::shares`]
//! divides the budget among those.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use http::request;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use slimfaas_model::net::client::Payer;
use slimfaas_model::share::Share;
use slimfaas_model::stats::BudgetState;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::resources::CONNECTION_BYTES;
use tokio::task::AbortHandle;

use super::shares::{RequestConnection, RequestShares};
use super::timeouts::ConnectionActivity;
use crate::budget::{Budget, Exhausted, Grant, Holding, Priority};

/// Number of connections accepted beyond the budget. A new one evicts the oldest, so this many may
/// arrive between a probe's connection and its request.
const RESERVE: u64 = 64;

/// Size in bytes of the largest head that the budget of its connection covers.
pub(crate) const SMALL_HEAD_BYTES: usize = 16 << 10;

/// The budget of one connection or request, released when dropped.
pub(crate) type Admitted = Grant<(), BudgetHolder>;

/// The connection budget of a gateway. Clones share it.
#[derive(Clone)]
pub struct Admission {
    open: Arc<Budget<(), BudgetHolder>>,
    reserve: Arc<Budget<(), BudgetHolder>>,
    /// The part of `open` that large heads hold.
    large_heads: Arc<AtomicU64>,
    /// Open HTTP/1.1 connections to functions, including those of queued requests and events.
    upstreams: Arc<AtomicU64>,
    shares: RequestShares,
    has_several_namespaces: bool,
}

/// Adds an amount to a gauge until it is dropped.
pub(crate) struct GaugeGuard {
    gauge: Arc<AtomicU64>,
    amount: u64,
}

impl GaugeGuard {
    fn add(gauge: &Arc<AtomicU64>, amount: u64) -> Self {
        gauge.fetch_add(amount, Ordering::Relaxed);
        Self {
            gauge: Arc::clone(gauge),
            amount,
        }
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.gauge.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

impl Admission {
    /// Creates a budget of `connections`. Each request beyond the first on a connection counts as
    /// one.
    pub fn new(connections: u64, has_several_namespaces: bool) -> Self {
        Self {
            open: Budget::new(connections),
            reserve: Budget::new(RESERVE),
            large_heads: Arc::default(),
            upstreams: Arc::default(),
            shares: RequestShares::default(),
            has_several_namespaces,
        }
    }

    /// Returns the usage of the budget.
    pub fn state(&self) -> BudgetState {
        self.open.state()
    }

    /// Returns the usage of the reserve for health probes.
    pub fn reserve_state(&self) -> BudgetState {
        self.reserve.state()
    }

    /// Admits an accepted connection, into the reserve if the budget is exhausted.
    pub(crate) fn connection(
        &self,
        client: Payer,
        activity: &Arc<ConnectionActivity>,
    ) -> Result<Admitted, Exhausted> {
        let holder = BudgetHolder::starting(HolderKind::Connection(Arc::clone(activity)));
        if let Ok(admitted) = self.open.take(client, (), 1, holder) {
            return Ok(admitted);
        }

        let holder = BudgetHolder::starting(HolderKind::Reserve(Tick::of(clock::now())));
        self.reserve.take(client, (), 1, holder)
    }

    /// Admits a request's head. A large one counts as further connections: it is in memory as
    /// received and as sent.
    pub(crate) fn admit_head(
        &self,
        connection: &Admitted,
        head: &request::Parts,
    ) -> Result<Option<(Admitted, GaugeGuard)>, Exhausted> {
        let bytes = head_bytes(head);
        if bytes <= SMALL_HEAD_BYTES {
            return Ok(None);
        }

        let amount = (2 * bytes as u64).div_ceil(CONNECTION_BYTES);
        let admitted = self.open.take(
            connection.client(),
            (),
            amount,
            Arc::clone(connection.holding()),
        )?;
        Ok(Some((admitted, GaugeGuard::add(&self.large_heads, amount))))
    }

    /// Returns the usage of the budget while `requests` are in progress. Idle connections count as
    /// free, since they can be evicted.
    #[inline]
    pub(crate) fn usage(&self, requests: u64) -> Share {
        let large_heads = self.large_heads.load(Ordering::Relaxed);
        Share::new(self.open.limit(), requests + large_heads)
    }

    /// Returns the share of a namespace that has `held` of `all` requests. The only namespace of an
    /// installation needs none.
    pub(crate) fn of_tenant(&self, all: Share, held: u64) -> Option<Share> {
        self.has_several_namespaces.then(|| all.of(held))
    }

    pub(crate) fn shares(&self) -> &RequestShares {
        &self.shares
    }

    /// Returns whether `peer` has few connections, compared with the others of its namespace.
    pub(crate) fn is_small_peer(&self, peer: Payer) -> bool {
        !self.open.is_among_largest(peer)
    }

    /// Counts a request that exceeds its share in the metrics of the budget.
    pub(crate) fn count_refusal(&self) {
        self.open.count_refusal();
    }

    /// Counts an HTTP/1.1 connection to a function.
    pub(crate) fn upstream(&self) -> GaugeGuard {
        GaugeGuard::add(&self.upstreams, 1)
    }

    /// Returns whether large read buffers would exceed the budget if all transfers stalled, with
    /// three buffers each.
    pub(crate) fn needs_small_buffers(&self) -> bool {
        self.upstreams.load(Ordering::Relaxed) > self.open.limit() / 4
    }

    /// Admits a further concurrent request on a connection.
    pub(crate) fn request(&self, client: Payer, task: AbortHandle) -> Result<Admitted, Exhausted> {
        let holder = BudgetHolder {
            kind: HolderKind::Request,
            task: Mutex::new(HolderTask::Running(task)),
        };
        self.open.take(client, (), 1, Arc::new(holder))
    }
}

/// Returns the size of a request's target and headers in bytes.
pub(crate) fn head_bytes(head: &request::Parts) -> usize {
    let headers: usize = head
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    let target = head.uri.path_and_query().map_or("", PathAndQuery::as_str);
    headers + target.len()
}

/// A connection or request that holds budget. Revoking it aborts its task, which closes the
/// connection or resets the stream.
pub(crate) struct BudgetHolder {
    kind: HolderKind,
    task: Mutex<HolderTask>,
}

enum HolderKind {
    Connection(Arc<ConnectionActivity>),
    /// A connection beyond the budget, and when it was accepted.
    Reserve(Tick),
    Request,
}

enum HolderTask {
    Starting,
    Running(AbortHandle),
    Revoked,
}

impl BudgetHolder {
    fn starting(kind: HolderKind) -> Arc<Self> {
        Arc::new(Self {
            kind,
            task: Mutex::new(HolderTask::Starting),
        })
    }

    /// Sets the task to abort on revocation. An upgraded connection gets a new task.
    pub(crate) fn served_by(&self, task: AbortHandle) {
        let mut current = self.task.lock();
        match *current {
            // Another core revoked it before the task started.
            HolderTask::Revoked => task.abort(),
            HolderTask::Starting | HolderTask::Running(_) => *current = HolderTask::Running(task),
        }
    }

    /// Returns whether the connection is in the reserve, which serves only health probes.
    pub(crate) fn is_reserve(&self) -> bool {
        matches!(self.kind, HolderKind::Reserve(_))
    }

    pub(crate) fn is_revoked(&self) -> bool {
        matches!(*self.task.lock(), HolderTask::Revoked)
    }
}

impl RequestConnection for BudgetHolder {
    fn can_evict(&self) -> bool {
        !matches!(&self.kind, HolderKind::Connection(activity) if activity.is_shared())
    }

    fn close(&self) {
        self.revoke();
    }
}

impl Holding for BudgetHolder {
    fn priority(&self, amount: u64) -> Priority {
        match &self.kind {
            // Its requests hold budget of their own, and are revoked before it.
            HolderKind::Connection(activity) if activity.is_shared() => Priority::InUse(0),
            HolderKind::Connection(activity) => match activity.unused_since() {
                Some(since) => unused_priority(since),
                None => Priority::InUse(amount),
            },
            HolderKind::Reserve(since) => unused_priority(*since),
            HolderKind::Request => Priority::InUse(amount),
        }
    }

    fn revoke(&self) {
        let mut state = self.task.lock();
        if let HolderTask::Running(task) = &*state {
            task.abort();
        }
        *state = HolderTask::Revoked;
    }
}

/// Returns a priority by which the connection that was unused for longest is revoked first.
fn unused_priority(since: Tick) -> Priority {
    Priority::Unused(u64::MAX - since.0)
}
