//! Connects to servers whose URL a function or a caller has chosen: metric sources and the
//! receivers of result callbacks.
//!
//! To prevent server-side request forgery (SSRF), these connections carry no identity, and go to
//! the very address that was checked, so that DNS cannot change it in between.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::net::address::Address;

use super::{TcpStream, connect_anonymously, resolve};
use crate::shared_permits::{PermitHolder, SharedPermits};

/// Concurrent DNS lookups of all namespaces. A runtime has 512 blocking threads.
const LOOKUPS_MAX: usize = 128;

/// Limits the concurrent DNS lookups, and divides them among namespaces.
///
/// A lookup blocks a thread for as long as the name's server is silent, and the same threads read
/// and write the body files of all namespaces.
pub struct LookupLimiter {
    permits: Arc<SharedPermits>,
    /// The namespaces that have a running or waiting lookup.
    holders: Mutex<BTreeMap<String, Weak<PermitHolder>>>,
}

impl Default for LookupLimiter {
    fn default() -> Self {
        Self {
            permits: SharedPermits::new(LOOKUPS_MAX),
            holders: Mutex::default(),
        }
    }
}

impl LookupLimiter {
    /// Resolves a server that `namespace` has chosen, after waiting for one of its permits.
    ///
    /// # Errors
    ///
    /// Fails if the DNS lookup fails.
    pub async fn resolve(&self, namespace: &str, server: &Address) -> io::Result<Vec<SocketAddr>> {
        match server.clone() {
            Address::Socket(address) => Ok(vec![address]),
            Address::Host(host, port) => {
                let lookup = move || (&*host, port).to_socket_addrs();
                let addresses = self.run(namespace, lookup).await??;
                Ok(addresses.collect())
            }
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        namespace: &str,
        lookup: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.holder_of(namespace).acquire_owned().await;

        // The thread holds the permit, since a timeout of the caller does not end the lookup.
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            lookup()
        });
        task.await.map_err(io::Error::other)
    }

    fn holder_of(&self, namespace: &str) -> Arc<PermitHolder> {
        let mut holders = self.holders.lock();
        if let Some(holder) = holders.get(namespace).and_then(Weak::upgrade) {
            return holder;
        }

        holders.retain(|_, holder| holder.strong_count() > 0);
        let holder = Arc::new(self.permits.holder());
        holders.insert(namespace.to_owned(), Arc::downgrade(&holder));
        holder
    }
}

/// The decision on one address of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressVerdict {
    /// The address may be used.
    Allow,
    /// The address must not be used, but another one of the server may.
    Skip,
    /// Neither this address nor a later one may be used.
    Deny,
}

/// The reason why no connection was opened.
#[derive(Debug, thiserror::Error)]
pub enum EgressError {
    /// The name has no address, or all were skipped.
    #[error("the server has no allowed address")]
    NoAddress,
    /// The verdict on this address was [`AddressVerdict::Deny`].
    #[error("the address {0} is not allowed")]
    Denied(IpAddr),
    /// Name resolution failed, or the last connection attempt did.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Resolves `host_and_port`, and connects like [`connect_to_any`].
///
/// # Errors
///
/// Fails if the name does not resolve, an address is denied, or no allowed one accepts.
pub async fn connect<F: Future<Output = AddressVerdict>>(
    host_and_port: &str,
    attempt_timeout: Duration,
    check: impl Fn(SocketAddr) -> F,
) -> Result<TcpStream, EgressError> {
    let addresses = resolve(host_and_port).await?;
    connect_to_any(addresses, attempt_timeout, check).await
}

/// Connects to the first of `addresses` that `check` allows and that accepts within
/// `attempt_timeout`.
///
/// # Errors
///
/// Fails if an address is denied, or no allowed one accepts.
pub async fn connect_to_any<F: Future<Output = AddressVerdict>>(
    addresses: Vec<SocketAddr>,
    attempt_timeout: Duration,
    check: impl Fn(SocketAddr) -> F,
) -> Result<TcpStream, EgressError> {
    let mut failure = EgressError::NoAddress;
    for mut address in addresses {
        address.set_ip(address.ip().to_canonical());
        match check(address).await {
            AddressVerdict::Allow => {}
            AddressVerdict::Skip => continue,
            AddressVerdict::Deny => return Err(EgressError::Denied(address.ip())),
        }

        let error = match tokio::time::timeout(attempt_timeout, connect_anonymously(address)).await
        {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error,
            Err(_elapsed) => io::Error::new(io::ErrorKind::TimedOut, "connect timed out"),
        };
        failure = EgressError::Io(error);
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[test]
    fn abandoned_lookups_of_some_namespaces_leave_threads_for_others() {
        const HOSTILE: [&str; 8] = ["evil", "b", "c", "d", "e", "f", "g", "h"];

        // The first lookup of each namespace may exceed the limit.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(LOOKUPS_MAX + HOSTILE.len())
            .build()
            .unwrap();

        runtime.block_on(async {
            let limiter = LookupLimiter::default();
            let patience = Duration::from_secs(30);

            // Each lookup hangs until its sender is dropped.
            let mut senders = Vec::new();
            for namespace in HOSTILE {
                for _ in 0..LOOKUPS_MAX {
                    let (sender, receiver) = std::sync::mpsc::channel::<()>();
                    senders.push(sender);
                    let hanging = limiter.run(namespace, move || receiver.recv());
                    assert!(timeout(Duration::ZERO, hanging).await.is_err());
                }
            }

            let of_other = timeout(patience, limiter.run("shop", || 7)).await;
            assert_eq!(of_other.unwrap().unwrap(), 7);

            drop(senders);
            let of_same = timeout(patience, limiter.run("evil", || 8)).await;
            assert_eq!(of_same.unwrap().unwrap(), 8);
        });
    }
}
