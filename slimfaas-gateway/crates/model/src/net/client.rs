//! Fair shares: the client, which is the sender of a request as far as its address tells, and the
//! rule for how much of a resource one client may hold.

use std::fmt;
use std::net::{AddrParseError, IpAddr, Ipv6Addr};
use std::str::FromStr;

use crate::codec::{Codec, DecodeError, Reader, Result, Writer};

/// Number of bits that identify an IPv6 client. A host can choose the others freely (RFC 8981).
const IPV6_PREFIX_BITS: u32 = 64;

/// A client may hold at most this many times what it leaves free. A single client can therefore use
/// most of a resource, but never all of it. This is the dynamic threshold of shared switch buffers
/// (Choudhury and Hahne, 1998).
pub const HELD_PER_FREE: u64 = 8;

/// Returns how much of a resource one client may hold while `free` of it is unused.
#[inline]
pub fn fair_share(free: u64) -> u64 {
    free.saturating_mul(HELD_PER_FREE)
}

/// The client to which stored work is accounted. It grants no permission.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ClientId {
    /// The gateway created the work, as for a schedule.
    #[default]
    Gateway,
    /// An IPv4 address, or the first address of an IPv6 /64 network.
    Address(IpAddr),
}

impl ClientId {
    /// Returns the client to which `address` belongs.
    pub fn of(address: IpAddr) -> Self {
        Self::Address(account_of(address))
    }
}

/// Returns the address under which a client is accounted: all of an IPv6 /64 network count as one.
pub fn account_of(address: IpAddr) -> IpAddr {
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
            Self::Address(IpAddr::V4(address)) => address.fmt(formatter),
            Self::Address(IpAddr::V6(address)) => write!(formatter, "{address}/{IPV6_PREFIX_BITS}"),
        }
    }
}

/// Parses any address of a client, or the client as it is displayed.
impl FromStr for ClientId {
    type Err = AddrParseError;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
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
