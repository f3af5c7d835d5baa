//! Addresses of functions and peers.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Serialize, Serializer};

/// The destination of a TCP connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Address {
    /// An IP address and a port.
    Socket(SocketAddr),
    /// A host name, resolved for each connection (docker-compose, a Service).
    Host(Arc<str>, u16),
}

impl Address {
    /// Returns the TCP port.
    pub fn port(&self) -> u16 {
        match self {
            Self::Socket(address) => address.port(),
            Self::Host(_, port) => *port,
        }
    }
}

impl Serialize for Address {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(address) => address.fmt(f),
            Self::Host(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

/// The base URL of a function, of one of its pods, or of an event target.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BaseUrl {
    /// Address to connect to.
    pub address: Address,
    /// Prefix of request paths, with a leading and no trailing slash; `None` is the root.
    pub path: Option<Arc<str>>,
    /// Connections use TLS.
    pub is_https: bool,
    /// The host is a DNS name of a Kubernetes Service, whose routes lag behind the readiness of its
    /// pods.
    pub is_service: bool,
}

impl BaseUrl {
    /// Creates the URL `http://{address}`.
    pub fn http(address: Address) -> Self {
        Self {
            address,
            path: None,
            is_https: false,
            is_service: false,
        }
    }

    /// Returns the value of the `Host` header. It omits the default port of HTTPS, which some
    /// virtual hosts reject.
    pub fn authority(&self) -> String {
        let address = self.address.to_string();
        match address.strip_suffix(":443") {
            Some(host) if self.is_https => host.to_owned(),
            _ => address,
        }
    }

    /// Returns the URL without its path, which may be a secret.
    pub fn origin(&self) -> String {
        let scheme = if self.is_https { "https" } else { "http" };
        format!("{scheme}://{}", self.authority())
    }
}

impl Serialize for BaseUrl {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.origin())
    }
}
