//! The pool of ports for processes.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_runtime::net;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Poll interval while the pool is exhausted.
const RECHECK: Duration = Duration::from_secs(1);

pub(super) struct Ports {
    pool: RangeInclusive<u16>,
    state: Mutex<PoolState>,
    /// Signals that a port was returned.
    freed: Notify,
}

struct PoolState {
    taken: BTreeSet<u16>,
    /// First candidate of the next search, so that ports are not reused while old connections to them may exist.
    next: u16,
}

/// Returns its port to the pool when dropped.
pub(super) struct PortLease {
    ports: Arc<Ports>,
    port: u16,
    _claim: UnixDatagram,
}

impl Ports {
    pub(super) fn new(pool: RangeInclusive<u16>) -> Arc<Self> {
        let state = PoolState { taken: BTreeSet::new(), next: *pool.start() };
        Arc::new(Self { pool, state: Mutex::new(state), freed: Notify::new() })
    }

    /// Leases a port that no process uses at the moment.
    pub(super) fn lease(self: &Arc<Self>) -> Option<PortLease> {
        let mut state = self.state.lock();
        let (first, last) = (*self.pool.start(), *self.pool.end());
        let candidates = (state.next..=last).chain(first..state.next);
        let free = |port: &u16| net::check_unused(SocketAddr::from((Ipv4Addr::LOCALHOST, *port))).is_ok();
        let mut candidates = candidates.filter(|port| !state.taken.contains(port));
        let (port, claim) = candidates.find_map(|port| Some((port, claim(port)?)).filter(|_| free(&port)))?;
        state.taken.insert(port);
        state.next = if port == last { first } else { port + 1 };
        Some(PortLease { ports: Arc::clone(self), port, _claim: claim })
    }

    /// Waits for a port; calls `exhausted` if none is free at first.
    pub(super) async fn wait(self: &Arc<Self>, exhausted: impl FnOnce()) -> PortLease {
        if let Some(lease) = self.lease() {
            return lease;
        }
        exhausted();
        loop {
            let freed = self.freed.notified();
            if let Some(lease) = self.lease() {
                return lease;
            }
            // A process outside of the pool may also free a port.
            timeout(RECHECK, freed).await.ok();
        }
    }
}

/// Claims a port among all gateways of this machine, whose processes may not listen on theirs yet. The kernel releases
/// the name of an abstract socket however its owner ends.
fn claim(port: u16) -> Option<UnixDatagram> {
    UnixDatagram::bind_addr(&UnixAddress::from_abstract_name(format!("slimfaas-port-{port}")).ok()?).ok()
}

impl PortLease {
    pub(super) fn port(&self) -> u16 {
        self.port
    }
}

impl Drop for PortLease {
    fn drop(&mut self) {
        self.ports.state.lock().taken.remove(&self.port);
        self.ports.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// A range of ports that are free now.
    fn free_range(test: u16, length: u16) -> RangeInclusive<u16> {
        let first = (0..50).map(|i| 21_000 + std::process::id() as u16 % 5_000 + i * 64 + test * 16).find(|first| {
            (*first..first + length)
                .all(|port| net::check_unused(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).is_ok())
        });
        let first = first.expect("some free ports");
        first..=first + length - 1
    }

    #[test]
    fn skips_ports_in_use_and_reuses_ports_last() {
        let pool = free_range(0, 3);
        let first = *pool.start();
        let other = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, first + 1)).unwrap();
        let ports = Ports::new(pool);
        let (a, b) = (ports.lease().unwrap(), ports.lease().unwrap());
        assert_eq!((a.port(), b.port()), (first, first + 2));
        assert!(ports.lease().is_none());
        drop(other);
        drop(a);
        assert_eq!(ports.lease().unwrap().port(), first);
        assert_eq!(ports.lease().unwrap().port(), first + 1);
    }

    #[test]
    fn two_gateways_never_lease_the_same_port() {
        let pool = free_range(3, 1);
        let _lease = Ports::new(pool.clone()).lease().unwrap();
        assert!(Ports::new(pool).lease().is_none());
    }

    #[tokio::test]
    async fn finds_a_port_that_another_process_frees() {
        let pool = free_range(1, 1);
        let other = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, *pool.start())).unwrap();
        let ports = Ports::new(pool);
        let lease = timeout(Duration::from_secs(60), ports.wait(|| drop(other))).await.expect("found");
        assert!(ports.lease().is_none());
        drop(lease);
    }

    #[tokio::test]
    async fn returned_port_wakes_waiting_callers() {
        let ports = Ports::new(free_range(2, 1));
        let lease = ports.lease().unwrap();
        let mut exhausted = false;
        let mut waiting = Box::pin(ports.wait(|| exhausted = true));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(lease);
        timeout(Duration::from_secs(60), &mut waiting).await.expect("woken");
        drop(waiting);
        assert!(exhausted);
    }
}
