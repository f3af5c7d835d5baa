//! The targets of result callbacks: the URLs that a function allows, and the addresses that the
//! operator allows. Pure.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;

use http::Uri;
use http::uri::Authority;
use serde::Serialize;

use crate::access::path::{PathPrefix, RequestPath};
use crate::net::address::{Address, BaseUrl};
use crate::net::network::{IpNetwork, is_in_any, is_metadata_address, networks};

/// Maximum length of a callback's URL in bytes.
pub const URL_BYTES_MAX: usize = 2048;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// An `http` or `https` URL, or a path on the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallbackUrl {
    /// Scheme, host and port; `None` for a path on the gateway.
    pub origin: Option<BaseUrl>,
    /// The URL as it was written.
    pub uri: Uri,
}

impl CallbackUrl {
    /// The valid inputs of [`Self::parse_prefix`], as messages describe them.
    pub const PREFIX_SYNTAX: &str =
        "a prefix such as https://example.com/hooks or /function/notify, without user, query and *";

    /// Parses an entry of `SlimFaas/CallbackUrls`.
    pub fn parse_prefix(entry: &str) -> Option<Self> {
        if entry.contains(['?', '*']) {
            return None;
        }

        let names_function =
            entry.starts_with("/function/") || entry.starts_with("/async-function/");
        Self::parse(entry).filter(|url| url.origin.is_some() || names_function)
    }

    /// Parses a URL without user information and fragment.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > URL_BYTES_MAX || !text.is_ascii() || text.contains(['#', '\\']) {
            return None;
        }

        let uri: Uri = text.parse().ok()?;
        let origin = match uri.authority() {
            Some(authority) => Some(parse_origin(uri.scheme_str()?, authority)?),
            None if text.starts_with('/') => None,
            None => return None,
        };
        Some(Self { origin, uri })
    }

    /// Returns whether this URL has the origin of `prefix`, and every server resolves its path
    /// below that of `prefix`.
    pub fn is_below(&self, prefix: &Self) -> bool {
        self.origin == prefix.origin
            && RequestPath::new(self.uri.path()).is_below(&PathPrefix::new(prefix.uri.path()))
    }
}

/// Parses the scheme, host and port of a callback URL. Returns `None` unless it is HTTP or HTTPS
/// without user information.
fn parse_origin(scheme: &str, authority: &Authority) -> Option<BaseUrl> {
    let is_https = match scheme {
        "https" => true,
        "http" => false,
        _ => return None,
    };

    let host = authority.host();
    if host.is_empty() {
        return None;
    }

    // Requiring exactly `host` or `host:port` also rejects user information.
    let port_suffix = authority.as_str().strip_prefix(host)?;
    let port = match port_suffix {
        "" if is_https => HTTPS_PORT,
        "" => HTTP_PORT,
        _ => {
            let digits = port_suffix.strip_prefix(':')?;
            digits.parse().ok()?
        }
    };

    // URLs enclose IPv6 addresses in brackets.
    let address = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => Address::Socket(SocketAddr::new(ip, port)),
        Err(_) => Address::Host(host.to_ascii_lowercase().into(), port),
    };
    Some(BaseUrl {
        is_https,
        ..BaseUrl::http(address)
    })
}

impl fmt::Display for CallbackUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.uri.fmt(f)
    }
}

/// The addresses to which the operator allows callbacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CallbackNetworks {
    /// Globally reachable addresses are allowed.
    pub has_public: bool,
    /// Further allowed networks.
    pub networks: Vec<IpNetwork>,
}

/// Networks that cannot be allowed, besides the metadata services: unspecified and multicast
/// addresses.
static FORBIDDEN: LazyLock<Vec<IpNetwork>> =
    LazyLock::new(|| networks("0.0.0.0/8 224.0.0.0/3 :: ff00::/8"));

/// Special-purpose networks (RFC 6890), and all of IPv6 outside `2000::/3`. Some of them embed an
/// IPv4 address.
static NOT_GLOBAL: LazyLock<Vec<IpNetwork>> = LazyLock::new(|| {
    networks(
        "10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 172.16.0.0/12 192.0.0.0/24 192.0.2.0/24 \
         192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 203.0.113.0/24 ::/3 4000::/2 8000::/1 \
         2001::/23 2001:db8::/32 2002::/16",
    )
});

impl CallbackNetworks {
    /// Returns the default: public addresses, and in local mode those of this machine too.
    pub fn default_for(is_local: bool) -> Self {
        let networks = if is_local {
            networks("127.0.0.0/8 ::1")
        } else {
            Vec::new()
        };
        Self {
            has_public: true,
            networks,
        }
    }

    /// Returns whether a callback may connect to `address`.
    pub fn allows(&self, address: IpAddr) -> bool {
        if is_metadata_address(address) || is_in_any(&FORBIDDEN, address) {
            return false;
        }
        if is_in_any(&self.networks, address) {
            return true;
        }
        self.has_public && !is_in_any(&NOT_GLOBAL, address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_covers_whole_segments_of_one_origin() {
        let prefix = CallbackUrl::parse("https://hooks.example.com/done").unwrap();

        for (url, expected) in [
            ("https://hooks.example.com/done", true),
            ("https://HOOKS.example.com:443/done/7?a=b", true),
            ("https://hooks.example.com/done-not", false),
            ("https://hooks.example.com/done/../admin", false),
            ("https://hooks.example.com/done/%2e%2e/admin", false),
            ("https://hooks.example.com.evil.test/done", false),
            ("https://hooks.example.com@evil.test/done", false),
            ("https://hooks.example.com:1@hooks.example.com/done", false),
            ("https://hooks.example.com:99999/done", false),
            ("https://hooks.example.com:8443/done", false),
            ("http://hooks.example.com:443/done", false),
            ("hooks.example.com", false),
            ("/done", false),
        ] {
            assert_eq!(
                CallbackUrl::parse(url).is_some_and(|url| url.is_below(&prefix)),
                expected,
                "{url}"
            );
        }
    }

    #[test]
    fn private_addresses_must_be_listed_and_link_local_ones_cannot_be() {
        let public = CallbackNetworks::default_for(false);
        let all = CallbackNetworks {
            has_public: false,
            networks: networks("0.0.0.0/0 ::/0"),
        };

        for (address, is_public, can_be_listed) in [
            ("93.184.216.34", true, true),
            ("2606:4700::1", true, true),
            ("10.1.2.3", false, true),
            ("::ffff:127.0.0.1", false, true),
            ("::1", false, true),
            ("fd12::1", false, true),
            ("64:ff9b::a9fe:a9fe", false, true),
            ("169.254.169.254", false, false),
            ("::ffff:169.254.169.254", false, false),
            ("fe80::1", false, false),
            ("0.0.0.0", false, false),
            ("fd00:ec2::254", false, false),
        ] {
            let ip = address.parse().unwrap();
            assert_eq!(public.allows(ip), is_public, "{address}");
            assert_eq!(all.allows(ip), can_be_listed, "{address}");
        }
    }
}
