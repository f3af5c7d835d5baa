//! The pool of ports for processes.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_platform::net;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Poll interval while the pool is exhausted.
const RECHECK: Duration = Duration::from_secs(1);

pub(crate) struct Ports {
    pool: RangeInclusive<u16>,
    /// First candidate of the next search, so that ports are not reused while old connections to
    /// them may exist.
    next: Mutex<u16>,
    /// Signals that a port was returned.
    freed: Notify,
}

/// Returns its port to the pool when dropped.
pub(crate) struct PortLease {
    ports: Arc<Ports>,
    port: u16,
    reservation: Option<UnixDatagram>,
}

impl Ports {
    pub(crate) fn new(pool: RangeInclusive<u16>) -> Arc<Self> {
        Arc::new(Self {
            next: Mutex::new(*pool.start()),
            pool,
            freed: Notify::new(),
        })
    }

    /// Leases a port that no process uses at the moment.
    pub(crate) fn lease(self: &Arc<Self>) -> Option<PortLease> {
        let mut next = self.next.lock();
        let first = *self.pool.start();
        let last = *self.pool.end();

        for port in (*next..=last).chain(first..*next) {
            let Some(reservation) = reserve(port) else {
                continue;
            };
            if !is_unused(port) {
                continue;
            }

            *next = if port == last { first } else { port + 1 };
            return Some(PortLease {
                ports: Arc::clone(self),
                port,
                reservation: Some(reservation),
            });
        }
        None
    }

    /// Waits for a port; calls `exhausted` if none is free at first.
    pub(crate) async fn wait(self: &Arc<Self>, exhausted: impl FnOnce()) -> PortLease {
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
            let _ = timeout(RECHECK, freed).await;
        }
    }
}

/// Reserves a port among all leases of this machine, whose processes may not listen on theirs yet.
/// The kernel releases the name of an abstract socket however its owner ends.
fn reserve(port: u16) -> Option<UnixDatagram> {
    let address = UnixAddress::from_abstract_name(format!("slimfaas-port-{port}")).ok()?;
    UnixDatagram::bind_addr(&address).ok()
}

fn is_unused(port: u16) -> bool {
    net::check_unused(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).is_ok()
}

impl PortLease {
    pub(crate) fn port(&self) -> u16 {
        self.port
    }
}

impl Drop for PortLease {
    fn drop(&mut self) {
        // Before the signal, or the woken caller could find the port still reserved.
        self.reservation = None;
        self.ports.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// A range of ports that are free now.
    fn free_range(test: u16, length: u16) -> RangeInclusive<u16> {
        let first = (0..50)
            .map(|i| 21_000 + std::process::id() as u16 % 5_000 + i * 64 + test * 16)
            .find(|first| (*first..first + length).all(is_unused));
        let first = first.expect("some free ports");
        first..=first + length - 1
    }

    #[test]
    fn skips_ports_in_use_and_reuses_ports_last() {
        let pool = free_range(0, 3);
        let first = *pool.start();
        let other = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, first + 1)).unwrap();
        let ports = Ports::new(pool);

        let lower = ports.lease().unwrap();
        let upper = ports.lease().unwrap();
        assert_eq!(lower.port(), first);
        assert_eq!(upper.port(), first + 2);
        assert!(ports.lease().is_none());

        drop(other);
        drop(lower);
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
        let lease = timeout(Duration::from_secs(60), ports.wait(|| drop(other)))
            .await
            .expect("found");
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
        timeout(Duration::from_secs(60), &mut waiting)
            .await
            .expect("woken");
        drop(waiting);
        assert!(exhausted);
    }
}
