//! Ranges of IP addresses: `10.0.0.7`, `10.0.0.0/8`, `fd00::/8`.

use std::net::IpAddr;
use std::str::FromStr;
use std::sync::LazyLock;

use ipnet::IpNet;
use serde::Serialize;

/// An IP network in CIDR notation, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpNetwork(IpNet);

/// The text is neither an IP address nor a CIDR network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is neither an IP address nor a network such as 10.0.0.0/8")]
pub struct NotANetwork;

impl IpNetwork {
    /// Returns whether the network has exactly one address.
    pub fn is_single_address(&self) -> bool {
        self.0.prefix_len() == self.0.max_prefix_len()
    }

    /// Returns whether the network contains `address`. IPv4-mapped IPv6 addresses
    /// (`::ffff:10.0.0.7`) count as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for IpNetwork {
    type Err = NotANetwork;

    fn from_str(text: &str) -> Result<Self, NotANetwork> {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(Self(IpNet::from(address.to_canonical())));
        }
        text.parse().map(Self).map_err(|_error| NotANetwork)
    }
}

impl Serialize for IpNetwork {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// The link-local ranges, and the metadata services outside them: those of Alibaba Cloud, Azure,
/// AWS and Google Cloud.
static METADATA: LazyLock<Vec<IpNetwork>> = LazyLock::new(|| {
    networks("169.254.0.0/16 fe80::/10 100.100.100.200 168.63.129.16 fd00:ec2::/32 fd20:ce::254")
});

/// Returns whether `address` may be a cloud's metadata or credential service, which trusts its
/// clients by their location. No URL that a function or a caller chooses may lead there.
pub fn is_metadata_address(address: IpAddr) -> bool {
    is_in_any(&METADATA, address)
}

pub(crate) fn networks(list: &str) -> Vec<IpNetwork> {
    list.split(' ')
        .map(|network| network.parse().expect("the constants are networks"))
        .collect()
}

pub(crate) fn is_in_any(networks: &[IpNetwork], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_contain_their_addresses() {
        #[track_caller]
        fn check(network: &str, address: &str, expected: bool) {
            let network: IpNetwork = network.parse().unwrap();
            assert_eq!(
                network.contains(address.parse().unwrap()),
                expected,
                "{network:?} {address}"
            );
        }

        check("10.0.0.7", "10.0.0.7", true);
        check("10.0.0.7", "::ffff:10.0.0.7", true);
        check("::ffff:10.0.0.7", "10.0.0.7", true);
        check("10.0.0.7", "10.0.0.70", false);
        check("10.1.0.0/16", "10.1.255.255", true);
        check("10.1.0.0/16", "10.2.0.0", false);
        check("0.0.0.0/0", "192.0.2.1", true);
        check("0.0.0.0/0", "2001:db8::1", false);
        check("2001:db8::/33", "2001:db8:7fff::1", true);
        check("2001:db8::/33", "2001:db8:8000::1", false);
        check("::/0", "2001:db8::1", true);
    }

    #[test]
    fn rejects_invalid_networks() {
        for text in [
            "",
            "10.0.0",
            "10.0.0.0/33",
            "::/129",
            "10.0.0.0/",
            "10.0.0.0/-1",
            "ingress",
            "10.0.0.0/8/8",
        ] {
            assert_eq!(text.parse::<IpNetwork>(), Err(NotANetwork), "{text}");
        }
    }
}
