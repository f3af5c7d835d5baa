//! Host names: their syntax, and which of them belong to the gateway and which to functions.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Maximum length of a domain name, in bytes (RFC 1035 §2.3.4).
const NAME_BYTES_MAX: usize = 253;

/// Domains that only contain a cluster's Services. The first one is not a public top-level domain.
const SERVICE_DOMAINS: [&str; 2] = ["svc", "svc.cluster.local"];

const END_OF_NAME: u8 = 0;
const DOT: u8 = 1;
const UPPER: u8 = 2;
const OTHER: u8 = 4;

/// The class of each byte in a name.
const CLASSES: [u8; 256] = {
    let mut classes = [END_OF_NAME; 256];
    let mut byte = 0;
    while byte < 128_u8 {
        classes[byte as usize] = match byte {
            b'.' => DOT,
            b'A'..=b'Z' => UPPER,
            b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' => OTHER,
            _ => END_OF_NAME,
        };
        byte += 1;
    }
    classes
};

/// The value of `Host` or `:authority`: a host and an optional port (RFC 9110 §7.2).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host<'a> {
    /// The name or IP address in lower case, without a trailing dot. An IPv6 address keeps its
    /// brackets.
    pub name: Cow<'a, str>,
    /// The port, if one is given.
    pub port: Option<u16>,
}

impl<'a> Host<'a> {
    /// Parses and normalizes a host. Returns `None` if it is malformed; the empty host is valid.
    pub fn parse(text: &'a str) -> Option<Self> {
        let scan = if text.starts_with('[') {
            scan_ipv6_literal(text.as_bytes())?
        } else {
            scan_name(text.as_bytes())?
        };
        let (name, port_suffix) = text.split_at(scan.length);

        // An empty port is valid. The first digit is checked because `parse` would accept a `+`.
        let port = match port_suffix.as_bytes() {
            [] | [b':'] => None,
            [b':', b'0'..=b'9', ..] => {
                let number = port_suffix[1..].parse().ok()?;
                Some(number)
            }
            _ => return None,
        };

        // A trailing dot only marks the name as fully qualified.
        let name = name.strip_suffix('.').unwrap_or(name);
        if name.len() > NAME_BYTES_MAX {
            return None;
        }

        let name = if scan.may_have_upper_case {
            Cow::Owned(name.to_ascii_lowercase())
        } else {
            Cow::Borrowed(name)
        };
        Some(Self { name, port })
    }

    /// Returns the IP address, if the host is one.
    pub fn address(&self) -> Option<IpAddr> {
        address(&self.name)
    }
}

/// The part of a host before its port.
struct ScannedName {
    length: usize,
    may_have_upper_case: bool,
}

/// Scans `[address]`. Returns `None` if the closing bracket is missing.
fn scan_ipv6_literal(bytes: &[u8]) -> Option<ScannedName> {
    let address_length = bytes
        .iter()
        .skip(1)
        .take_while(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b':' | b'.' | b'%'))
        .count();

    let close = 1 + address_length;
    if bytes.get(close) != Some(&b']') {
        return None;
    }
    Some(ScannedName {
        length: close + 1,
        may_have_upper_case: true,
    })
}

/// Scans a domain name or an IPv4 address. Returns `None` if a label is empty.
///
/// Every request passes here, so one lookup per byte finds the end, upper case and empty labels.
#[inline]
fn scan_name(bytes: &[u8]) -> Option<ScannedName> {
    let mut length = 0;
    // Each class is one bit. These sets hold the classes that occur, and that occur twice in a row.
    let mut seen_classes = 0;
    let mut repeated_classes = 0;
    // A leading dot counts as a repeated one.
    let mut previous_class = DOT;

    while let Some(&byte) = bytes.get(length) {
        let class = CLASSES[usize::from(byte)];
        if class == END_OF_NAME {
            break;
        }
        seen_classes |= class;
        repeated_classes |= class & previous_class;
        previous_class = class;
        length += 1;
    }

    let has_empty_label = repeated_classes & DOT != 0;
    if has_empty_label {
        return None;
    }
    Some(ScannedName {
        length,
        may_have_upper_case: seen_classes & UPPER != 0,
    })
}

/// Parses a domain name without a port, and normalizes it like [`Host::name`].
pub fn domain_name(text: &str) -> Option<String> {
    if text.contains([':', '[']) {
        return None;
    }

    let host = Host::parse(text)?;
    if host.name.is_empty() || host.address().is_some() {
        return None;
    }
    Some(host.name.into_owned())
}

fn is_address(name: &str) -> bool {
    // The last character rules out most names without parsing them.
    name.ends_with(|last: char| last.is_ascii_digit() || last == ']') && address(name).is_some()
}

fn address(name: &str) -> Option<IpAddr> {
    name.strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(name)
        .parse()
        .ok()
}

/// Returns the labels of `name` in front of `domain`: none for the domain itself, `None` for a name
/// outside it.
pub fn subdomain<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    let rest = name.strip_suffix(domain)?;
    if rest.is_empty() {
        Some(rest)
    } else {
        rest.strip_suffix('.')
    }
}

/// The operator's division of host names between the gateway and its functions. Methods take
/// normalized names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostRules {
    /// Domains whose names belong to functions (`SlimFaas__FunctionDomains`).
    pub function_domains: Vec<String>,
    /// Further names of the gateway (`SlimFaas__AllowedHosts`); `.example.com` stands for all
    /// subdomains.
    pub gateway_names: Vec<String>,
    /// Namespace of the gateway's Service; `None` in local mode.
    pub namespace: Option<String>,
    /// The namespace to which the operator has granted each name (`SlimFaas__HostNamespaces`).
    /// `None` if every namespace may list every name.
    pub grants: Option<BTreeMap<String, String>>,
}

impl HostRules {
    /// Returns whether clients may reach the gateway itself by this name. No function can take such
    /// a name, since it would receive all calls and tokens.
    pub fn is_gateway(&self, name: &str) -> bool {
        name == "localhost" || self.is_listed(name) || self.is_service(name) || is_address(name)
    }

    /// Returns whether the functions of `namespace` may list a name in `SlimFaas/Hosts`: it is
    /// granted to them, or is below `NAMESPACE.DOMAIN`.
    pub fn is_available_to(&self, name: &str, namespace: &str) -> bool {
        let Some(grants) = &self.grants else {
            return true;
        };
        if let Some(owner) = grants.get(name) {
            return owner == namespace;
        }

        let labels = self.function_labels(name).unwrap_or_default();
        let is_below = labels
            .rsplit_once('.')
            .is_some_and(|(_, last)| last == namespace);
        is_below || self.namespace.as_deref() == Some(namespace)
    }

    fn is_listed(&self, name: &str) -> bool {
        self.gateway_names.iter().any(|listed| {
            if listed.starts_with('.') {
                name.ends_with(listed.as_str())
            } else {
                name == listed
            }
        })
    }

    /// Returns whether only the cluster's DNS resolves this name, as with `slimfaas.slimfaas`. A
    /// single label may come from any network.
    pub fn is_cluster_name(&self, name: &str) -> bool {
        name.contains('.') && (self.is_service(name) || self.resembles_service(name))
    }

    /// Returns whether the name is that of a Service in the cluster's DNS.
    fn is_service(&self, name: &str) -> bool {
        let Some(namespace) = &self.namespace else {
            return false;
        };
        let Some((_service, parent)) = name.split_once('.') else {
            return !name.is_empty();
        };

        parent == namespace
            || SERVICE_DOMAINS
                .iter()
                .any(|domain| subdomain(parent, domain).is_some())
    }

    /// Returns the labels in front of the longest function domain that contains `name`, or `None`
    /// if requests for this name go to the gateway's own routes.
    pub fn function_labels<'a>(&self, name: &'a str) -> Option<&'a str> {
        let labels = self
            .function_domains
            .iter()
            .filter_map(|domain| subdomain(name, domain))
            .min_by_key(|labels| labels.len())?;

        if self.is_gateway(name) {
            return None;
        }
        Some(labels)
    }

    /// Returns whether the name could be that of the gateway's Service, in a cluster with another
    /// domain than `cluster.local`. Clients can make up such names, so they lead neither to a
    /// function nor to the gateway.
    pub fn resembles_service(&self, name: &str) -> bool {
        let Some(namespace) = &self.namespace else {
            return false;
        };

        for (index, byte) in name.bytes().enumerate() {
            if byte != b'.' {
                continue;
            }
            let (start, rest) = name.split_at(index);
            if rest.starts_with(".svc.") && subdomain(start, namespace).is_some() {
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_hosts() {
        for (text, name, port) in [
            ("shop.example", "shop.example", None),
            ("Shop.EXAMPLE.:8080", "shop.example", Some(8080)),
            ("my_upstream:", "my_upstream", None),
            ("10.0.0.1:80", "10.0.0.1", Some(80)),
            ("[::FFFF:1]:80", "[::ffff:1]", Some(80)),
            ("", "", None),
        ] {
            assert_eq!(
                Host::parse(text),
                Some(Host {
                    name: name.into(),
                    port
                }),
                "{text}"
            );
        }
    }

    #[test]
    fn rejects_malformed_hosts() {
        let long = "a".repeat(254);
        for text in [
            "a b", "a,b", "a/b", "user@a", "a..b", ".a", "a..", "a:b", "a:+1", "a:1:2", "a:65536",
            "%61", "é", "[::1", "[::1]x", "[", "::1", "*.a", &long,
        ] {
            assert_eq!(Host::parse(text), None, "{text}");
        }
    }

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn functions_get_the_names_of_their_domains_except_the_gateways() {
        let rules = HostRules {
            function_domains: names(&[
                "example.com",
                "apps.example.com",
                "local",
                "corp",
                "functions",
                "1",
                "localhost",
            ]),
            gateway_names: names(&["faas.example.com", ".ops.example.com"]),
            namespace: Some("functions".to_owned()),
            grants: None,
        };

        for (name, expected) in [
            ("shop.example.com", Some("shop")),
            ("shop.apps.example.com", Some("shop")),
            ("shop.team.apps.example.com", Some("shop.team")),
            ("example.com", Some("")),
            ("shop.localhost", Some("shop")),
            ("badexample.com", None),
            ("example.com.evil.test", None),
            ("faas.example.com", None),
            ("a.ops.example.com", None),
            ("localhost", None),
            ("10.0.0.1", None),
            ("slimfaas.functions", None),
            ("slimfaas.functions.svc.cluster.local", None),
            (
                "slimfaas.functions.svc.example.com",
                Some("slimfaas.functions.svc"),
            ),
            ("", None),
        ] {
            assert_eq!(rules.function_labels(name), expected, "{name}");
        }
    }
}
