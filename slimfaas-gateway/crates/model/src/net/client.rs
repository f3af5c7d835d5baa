//! The holders of a [`share`](crate::share): the client, which is the sender of a request as far as
//! its address tells, and the namespace that is charged for it.
//!
//! A pod's requests are charged to its own namespace, so that a tenant cannot use up the share of
//! another one by calling its functions. All other requests are charged to the function's namespace.

use std::fmt;
use std::net::{AddrParseError, IpAddr, Ipv6Addr};
use std::str::FromStr;

use crate::codec::{Codec, DecodeError, Reader, Result, Writer};
use crate::function::FunctionId;

/// Number of bits that identify an IPv6 client. A host can choose the others freely (RFC 8981).
const IPV6_PREFIX_BITS: u32 = 64;

/// Maximum length of a namespace's name, which is a DNS label (RFC 1123).
const NAMESPACE_BYTES_MAX: usize = 63;

/// Precedes the name of a namespace that is displayed as a client.
const TENANT_PREFIX: &str = "namespace:";

/// A namespace as the holder of a share. The name is inline, so that requests copy it without an
/// allocation or a reference count that all cores write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Tenant([u8; NAMESPACE_BYTES_MAX]);

impl Tenant {
    /// Returns the tenant that owns `namespace`.
    pub fn of(namespace: &str) -> Self {
        let length = namespace.len().min(NAMESPACE_BYTES_MAX);
        let mut name = [0; NAMESPACE_BYTES_MAX];
        name[..length].copy_from_slice(&namespace.as_bytes()[..length]);
        Self(name)
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(String::from_utf8_lossy(&self.0).trim_end_matches('\0'))
    }
}

/// The namespace and the address that are charged for a request. They grant no permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Payer {
    /// `None` if the address is not that of a known pod, and the request has no function.
    pub tenant: Option<Tenant>,
    /// An IPv4 address, or the first address of an IPv6 /64 network.
    pub address: IpAddr,
}

impl Payer {
    /// Describes the sender at `address`, which is a pod of `tenant` if that is given.
    pub fn new(tenant: Option<Tenant>, address: IpAddr) -> Self {
        let address = account_of(address);
        Self { tenant, address }
    }

    /// Returns the payer of this sender's request to a function of `namespace`.
    #[must_use]
    pub fn calling(mut self, namespace: &str) -> Self {
        self.tenant.get_or_insert_with(|| Tenant::of(namespace));
        self
    }

    /// Returns the client that this sender is to the functions of `namespace`.
    pub fn client_in(self, namespace: &str) -> ClientId {
        match self.tenant {
            Some(tenant) if tenant != Tenant::of(namespace) => ClientId::Tenant(tenant),
            _ => ClientId::Address(self.address),
        }
    }
}

/// The client to which stored work is accounted. It grants no permission.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ClientId {
    /// The gateway created the work, as for a schedule.
    #[default]
    Gateway,
    /// An IPv4 address, or the first address of an IPv6 /64 network.
    Address(IpAddr),
    /// All pods of another namespace than the function's, since a tenant can have any number.
    Tenant(Tenant),
}

impl ClientId {
    /// Returns the client to which `address` belongs.
    pub fn of(address: IpAddr) -> Self {
        Self::Address(account_of(address))
    }

    /// Returns the client of the work that this client's call of `source` causes for `receiver`, as
    /// a result callback does. The same tenant is charged for both.
    #[must_use]
    pub fn passed_on(self, source: &FunctionId, receiver: &FunctionId) -> Self {
        if source.namespace == receiver.namespace {
            return self;
        }
        Self::Tenant(self.tenant(&source.namespace))
    }

    /// Returns the tenant that is charged for this client's work for a function of `namespace`.
    pub fn tenant(self, namespace: &str) -> Tenant {
        match self {
            Self::Tenant(tenant) => tenant,
            Self::Gateway | Self::Address(_) => Tenant::of(namespace),
        }
    }
}

/// Returns the address under which a client is accounted: all of an IPv6 /64 network count as one.
fn account_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let mask = u128::MAX << (Ipv6Addr::BITS - IPV6_PREFIX_BITS);
            IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & mask))
        }
        address @ IpAddr::V4(_) => address,
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gateway => formatter.write_str("gateway"),
            Self::Tenant(tenant) => write!(formatter, "{TENANT_PREFIX}{tenant}"),
            Self::Address(IpAddr::V4(address)) => address.fmt(formatter),
            Self::Address(IpAddr::V6(address)) => write!(formatter, "{address}/{IPV6_PREFIX_BITS}"),
        }
    }
}

/// Parses any address of a client, or the client as it is displayed.
impl FromStr for ClientId {
    type Err = AddrParseError;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        if let Some(namespace) = text.strip_prefix(TENANT_PREFIX) {
            return Ok(Self::Tenant(Tenant::of(namespace)));
        }
        match text.strip_suffix(&format!("/{IPV6_PREFIX_BITS}")) {
            Some(network) => Ok(Self::of(network.parse::<Ipv6Addr>()?.into())),
            None => Ok(Self::of(text.parse()?)),
        }
    }
}

impl Codec for ClientId {
    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Gateway => writer.byte(0),
            Self::Tenant(tenant) => {
                writer.byte(1);
                writer.text(&tenant.to_string());
            }
            Self::Address(IpAddr::V4(address)) => {
                writer.byte(4);
                writer.raw(&address.octets());
            }
            Self::Address(IpAddr::V6(address)) => {
                writer.byte(6);
                writer.raw(&address.octets());
            }
        }
    }

    fn read(reader: &mut Reader) -> Result<Self> {
        match reader.byte()? {
            0 => Ok(Self::Gateway),
            1 => Ok(Self::Tenant(Tenant::of(&reader.text()?))),
            4 => Ok(Self::Address(reader.array::<4>()?.into())),
            6 => Ok(Self::Address(reader.array::<16>()?.into())),
            _ => Err(DecodeError("has an unknown kind of ClientId")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_charged_to_its_namespace_and_any_other_sender_to_the_function() {
        for (namespace, shown, charged) in [
            (None, "10.1.2.3", "shop"),
            (Some("shop"), "10.1.2.3", "shop"),
            (Some("blog"), "namespace:blog", "blog"),
        ] {
            let sender = Payer::new(namespace.map(Tenant::of), [10, 1, 2, 3].into());
            let client = sender.client_in("shop");

            assert_eq!(sender.calling("shop").tenant, Some(Tenant::of(charged)));
            assert_eq!(client.tenant("shop"), Tenant::of(charged));
            assert_eq!(client.to_string(), shown);
            assert_eq!(shown.parse(), Ok(client));
            assert_eq!(ClientId::from_row(client.to_row().into()), Ok(client));
        }
    }

    #[test]
    fn an_ipv6_network_is_one_client_and_a_mapped_address_is_ipv4() {
        for (address, expected) in [
            ("10.1.2.3", "10.1.2.3"),
            ("::ffff:10.1.2.3", "10.1.2.3"),
            ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ] {
            let client = ClientId::of(address.parse().unwrap());

            assert_eq!(client.to_string(), expected);
            assert_eq!(expected.parse(), Ok(client));
            assert_eq!(ClientId::from_row(client.to_row().into()), Ok(client));
        }
    }
}
