//! Connects to servers whose URL a function or a caller has chosen: metric sources and the
//! receivers of result callbacks.
//!
//! To prevent server-side request forgery (SSRF), these connections carry no identity, and go to
//! the very address that was checked, so that DNS cannot change it in between.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::{TcpStream, connect_anonymously, resolve};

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

/// Connects to the first address of `host_and_port` that `check` allows and that accepts within
/// `attempt_timeout`.
///
/// # Errors
///
/// Fails if the name does not resolve, an address is denied, or no allowed one accepts.
pub async fn connect<F: Future<Output = AddressVerdict>>(
    host_and_port: &str,
    attempt_timeout: Duration,
    check: impl Fn(SocketAddr) -> F,
) -> Result<TcpStream, EgressError> {
    let mut failure = EgressError::NoAddress;
    for mut address in resolve(host_and_port).await? {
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
