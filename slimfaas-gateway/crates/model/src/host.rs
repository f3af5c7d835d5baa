//! Host names: their syntax, and which of them belong to the gateway and which to functions.

use std::borrow::Cow;
use std::net::IpAddr;

/// Maximum length of a domain name, in bytes (RFC 1035 §2.3.4).
const NAME_BYTES_MAX: usize = 253;

/// Domains that only contain a cluster's Services. The first one is not a public top-level domain.
const SERVICE_DOMAINS: [&str; 2] = ["svc", "svc.cluster.local"];

const DOT: u8 = 1;
const UPPER: u8 = 2;
const OTHER: u8 = 4;

/// The class of each byte in a name; 0 for bytes that end it.
const CLASSES: [u8; 256] = {
    let (mut classes, mut byte) = ([0; 256], 0);
    while byte < 128_u8 {
        classes[byte as usize] = match byte {
            b'.' => DOT,
            b'A'..=b'Z' => UPPER,
            b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' => OTHER,
            _ => 0,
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
        let bytes = text.as_bytes();
        let (end, is_lower) = if let [b'[', rest @ ..] = bytes {
            let is_address =
                |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b':' | b'.' | b'%');
            let close = 1 + rest.iter().take_while(is_address).count();
            (bytes.get(close) == Some(&b']')).then_some((close + 1, false))?
        } else {
            // Every request passes here, so one lookup per byte finds the end, upper case and empty
            // labels.
            let (mut end, mut previous, mut seen, mut repeated) = (0, DOT, 0, 0);
            while let Some(&class @ 1..) = bytes.get(end).map(|byte| &CLASSES[usize::from(*byte)]) {
                (end, previous, seen, repeated) =
                    (end + 1, class, seen | class, repeated | class & previous);
            }
            (repeated & DOT == 0).then_some((end, seen & UPPER == 0))?
        };
        let (name, port) = text.split_at(end);
        let port = match port.as_bytes() {
            [] | [b':'] => None,
            [b':', b'0'..=b'9', ..] => Some(port[1..].parse().ok()?),
            _ => return None,
        };
        let name = name.strip_suffix('.').unwrap_or(name);
        let name = if is_lower {
            Cow::Borrowed(name)
        } else {
            Cow::Owned(name.to_ascii_lowercase())
        };
        (name.len() <= NAME_BYTES_MAX).then_some(Self { name, port })
    }

    /// Returns the IP address, if the host is one.
    pub fn address(&self) -> Option<IpAddr> {
        address(&self.name)
    }
}

/// Parses a domain name without a port, and normalizes it like [`Host::name`].
pub fn domain_name(text: &str) -> Option<String> {
    let host =
        Host::parse(text).filter(|host| !text.contains([':', '[']) && host.address().is_none())?;
    (!host.name.is_empty()).then(|| host.name.into_owned())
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
}

impl HostRules {
    /// Returns whether clients may reach the gateway itself by this name. No function can take such
    /// a name, since it would receive all calls and tokens.
    pub fn is_gateway(&self, name: &str) -> bool {
        let is_listed = |listed: &String| {
            listed == name || listed.starts_with('.') && name.ends_with(listed.as_str())
        };
        let is_service = |namespace: &String| match name.split_once('.') {
            None => !name.is_empty(),
            Some((_service, rest)) => {
                rest == namespace
                    || SERVICE_DOMAINS
                        .iter()
                        .any(|domain| subdomain(rest, domain).is_some())
            }
        };
        name == "localhost"
            || self.gateway_names.iter().any(is_listed)
            || self.namespace.as_ref().is_some_and(is_service)
            || name.ends_with(|last: char| last.is_ascii_digit() || last == ']')
                && address(name).is_some()
    }

    /// Returns the labels in front of the longest function domain that contains `name`, or `None`
    /// if requests for this name go to the gateway's own routes.
    pub fn function_labels<'a>(&self, name: &'a str) -> Option<&'a str> {
        let labels = self
            .function_domains
            .iter()
            .filter_map(|domain| subdomain(name, domain));
        labels
            .min_by_key(|labels| labels.len())
            .filter(|_| !self.is_gateway(name))
    }

    /// Returns whether the name could be that of the gateway's Service, in a cluster with another
    /// domain than `cluster.local`. Clients can make up such names, so they lead neither to a
    /// function nor to the gateway.
    pub fn resembles_service(&self, name: &str) -> bool {
        let Some(namespace) = &self.namespace else {
            return false;
        };
        let mut dots = name
            .bytes()
            .enumerate()
            .filter(|(_, byte)| *byte == b'.')
            .map(|(at, _)| name.split_at(at));
        dots.any(|(start, rest)| rest.starts_with(".svc.") && subdomain(start, namespace).is_some())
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

    #[test]
    fn functions_get_the_names_of_their_domains_except_the_gateways() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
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
