//! Parses the values of options. Errors say what is allowed.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr as _;
use std::time::Duration;

use slimfaas_model::access::callback::CallbackNetworks;
use slimfaas_model::access::visibility::CallerSelector;
use slimfaas_model::net::address::Address;
use slimfaas_model::net::host;
use slimfaas_model::net::network::{IpNetwork, NotANetwork};
use slimfaas_model::problem::Problem;

use crate::annotations;
use crate::event_targets::EventTargetError;
use crate::jobs::JobsConfigError;
use crate::namespace_label::NamespaceLabel;
use crate::namespace_policy::NamespacePolicy;
use crate::policy_kinds::PluginPolicyKindError;
use crate::settings::{CorsOrigins, PeerNode};
use crate::text::{entries, quoted};
use crate::url_template::{UrlError, is_host_byte};
use crate::waiting_page::WaitingPageError;
use crate::workload_kinds::WorkloadKindError;

/// Maximum listeners per core; each is a socket and a task.
const PORTS_MAX: usize = 64;

/// Maximum number of gateways. A larger Raft quorum waits for more disks.
const NODES_MAX: usize = 9;

/// Unprivileged ports below those that Linux gives to outgoing connections.
const SERVICE_PORTS: RangeInclusive<u16> = 1024..=32_767;

const ORIGINS: &str = "* or origins such as https://app.example.com";

/// The reason why the value of an option is rejected.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    /// The value is not among the described ones.
    #[error("allowed: {0}")]
    Allowed(String),
    /// One entry of a list is invalid.
    #[error("allowed: {allowed}; found {}", quoted(.found))]
    Entry {
        /// Description of the valid entries.
        allowed: &'static str,
        /// The invalid entry.
        found: String,
    },
    /// This entry is not a port.
    #[error("allowed: ports from 0 (any free one) to 65535, separated by commas; {} is not one", quoted(.0))]
    Port(String),
    /// This port is listed twice.
    #[error("port {0} is repeated")]
    RepeatedPort(u16),
    /// This entry does not describe a peer.
    #[error("allowed: name=host:port, separated by commas; {} is not one", quoted(.0))]
    Node(String),
    /// This entry has the name or the address of an earlier peer.
    #[error("the name or the address of {} is repeated", quoted(.0))]
    RepeatedNode(String),
    /// This entry is not an IP network.
    #[error("{entry} {reason}", entry = quoted(.0), reason = .1)]
    Network(String, NotANetwork),
    /// The value selects the Docker orchestrator of SlimFaas (.NET).
    #[error(
        "Docker is not supported: list the containers in MOCK_KUBERNETES_FUNCTIONS, or run \
         functions as processes with `slimfaas local up`"
    )]
    Docker,
    /// The namespace policy is malformed.
    #[error("allowed: the JSON that the chart makes of its value policy; {0}")]
    Policy(serde_json::Error),
    /// A default of the namespace policy is invalid.
    #[error("{0}")]
    PolicyDefault(Problem),
    /// A URL template is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The list of event targets is invalid.
    #[error(transparent)]
    EventTargets(#[from] EventTargetError),
    /// The configuration of jobs is invalid.
    #[error(transparent)]
    Jobs(#[from] JobsConfigError),
    /// The template of the waiting page is invalid.
    #[error(transparent)]
    WaitingPage(#[from] WaitingPageError),
    /// The table of custom kinds is invalid.
    #[error(transparent)]
    WorkloadKinds(#[from] WorkloadKindError),
    /// The list of the kinds of policies is invalid.
    #[error(transparent)]
    PolicyKinds(#[from] PluginPolicyKindError),
}

impl OptionError {
    pub(super) fn allowed(values: &str) -> Self {
        Self::Allowed(values.to_owned())
    }

    fn entry(allowed: &'static str, found: &str) -> Self {
        Self::Entry {
            allowed,
            found: found.to_owned(),
        }
    }
}

pub(super) fn integer(text: &str, range: &RangeInclusive<u64>) -> Option<u64> {
    text.parse().ok().filter(|number| range.contains(number))
}

const UNITS: [(&str, u32); 4] = [("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40)];

/// Parses a size such as `65536`, `64KiB` or `64 KiB`.
pub(super) fn bytes(text: &str, range: &RangeInclusive<u64>) -> Option<u64> {
    for (unit, shift) in UNITS {
        if let Some(number) = text.strip_suffix(unit) {
            let number: u64 = number.trim_end().parse().ok()?;
            let bytes = number.checked_mul(1 << shift);
            return bytes.filter(|bytes| range.contains(bytes));
        }
    }
    integer(text, range)
}

/// Formats a size in the largest unit that divides it.
pub(super) fn show_bytes(bytes: u64) -> String {
    for (unit, shift) in UNITS.into_iter().rev() {
        if bytes != 0 && bytes.is_multiple_of(1 << shift) {
            return format!("{}{unit}", bytes >> shift);
        }
    }
    bytes.to_string()
}

/// Parses a duration, seconds with up to three decimals, or a .NET time span. `range` is in milliseconds.
pub(super) fn duration(text: &str, range: &RangeInclusive<u64>) -> Option<Duration> {
    let millis = if text.contains(':') {
        time_span(text)?
    } else if text.ends_with(char::is_alphabetic) {
        slimfaas_model::time::duration::millis(crate::duration::parse(text).ok()?)
    } else {
        decimal_millis(text)?
    };

    if !range.contains(&millis) {
        return None;
    }
    Some(Duration::from_millis(millis))
}

pub(super) fn show_seconds(millis: u64) -> String {
    if millis.is_multiple_of(1000) {
        (millis / 1000).to_string()
    } else {
        format!("{}.{:03}", millis / 1000, millis % 1000)
    }
}

fn decimal_millis(text: &str) -> Option<u64> {
    let (seconds, decimals) = text.split_once('.').unwrap_or((text, "0"));
    if decimals.is_empty() || !all_digits(decimals) {
        return None;
    }

    // .NET writes seven decimals; beyond milliseconds only zeros.
    let (kept, rest) = decimals.split_at_checked(3).unwrap_or((decimals, ""));
    if rest.bytes().any(|digit| digit != b'0') {
        return None;
    }

    let millis: u64 = format!("{kept:0<3}").parse().ok()?;
    digits(seconds)?.checked_mul(1000)?.checked_add(millis)
}

/// Parses `hh:mm`, `hh:mm:ss`, `d.hh:mm:ss` or `hh:mm:ss.fff` to milliseconds.
fn time_span(text: &str) -> Option<u64> {
    let (day_hour, rest) = text.split_once(':')?;
    let (days, hours) = match day_hour.split_once('.') {
        Some((days, hours)) => (digits(days)?, digits(hours)?),
        None => (0, digits(day_hour)?),
    };

    let (minutes, seconds) = rest.split_once(':').unwrap_or((rest, "0"));
    let minutes = digits(minutes)?;
    let millis = decimal_millis(seconds)?;
    if hours > 23 || minutes > 59 || millis >= 60_000 {
        return None;
    }

    let total_minutes = days
        .checked_mul(24 * 60)?
        .checked_add(hours * 60 + minutes)?;
    total_minutes.checked_mul(60_000)?.checked_add(millis)
}

fn digits(text: &str) -> Option<u64> {
    if all_digits(text) {
        text.parse().ok()
    } else {
        None
    }
}

fn all_digits(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_digit())
}

pub(super) fn boolean(text: &str) -> Result<bool, OptionError> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(OptionError::allowed("true or false")),
    }
}

pub(super) fn address(text: &str) -> Result<IpAddr, OptionError> {
    text.parse()
        .map_err(|_error| OptionError::allowed("an IP address such as :: or 0.0.0.0 or 127.0.0.1"))
}

pub(super) fn ports(text: &str) -> Result<Vec<u16>, OptionError> {
    let mut ports = Vec::new();
    for item in text.split(',') {
        let item = item.trim();
        let Ok(port) = u16::from_str(item) else {
            return Err(OptionError::Port(item.to_owned()));
        };
        if port != 0 && ports.contains(&port) {
            return Err(OptionError::RepeatedPort(port));
        }
        ports.push(port);
    }

    if ports.len() > PORTS_MAX {
        return Err(OptionError::Allowed(format!("at most {PORTS_MAX} ports")));
    }
    Ok(ports)
}

/// Parses `name=host:port,…`; a host is an address or a name.
pub(super) fn nodes(text: &str) -> Result<Vec<PeerNode>, OptionError> {
    let mut nodes: Vec<PeerNode> = Vec::new();
    for item in entries(text) {
        let node = node(item).ok_or_else(|| OptionError::Node(item.to_owned()))?;
        let is_repeated = nodes
            .iter()
            .any(|other| other.name == node.name || other.address == node.address);
        if is_repeated {
            return Err(OptionError::RepeatedNode(item.to_owned()));
        }
        nodes.push(node);
    }

    if nodes.len() > NODES_MAX {
        return Err(OptionError::Allowed(format!("at most {NODES_MAX} nodes")));
    }
    Ok(nodes)
}

fn node(text: &str) -> Option<PeerNode> {
    let (name, address) = text.split_once('=')?;
    let address = host_and_port(address)?;
    if name.is_empty() || address.port() == 0 {
        return None;
    }
    Some(PeerNode {
        name: name.to_owned(),
        address,
    })
}

fn host_and_port(text: &str) -> Option<Address> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some(Address::Socket(address));
    }

    let (host, port) = text.rsplit_once(':')?;
    if host.is_empty() || !host.bytes().all(is_host_byte) {
        return None;
    }
    Some(Address::Host(host.into(), port.parse().ok()?))
}

/// Parses comma-separated IP addresses and networks.
pub(super) fn networks(text: &str) -> Result<Vec<IpNetwork>, OptionError> {
    entries(text).map(network).collect()
}

fn network(text: &str) -> Result<IpNetwork, OptionError> {
    text.parse()
        .map_err(|error| OptionError::Network(text.to_owned(), error))
}

/// Parses a range within [`SERVICE_PORTS`].
pub(super) fn port_range(text: &str) -> Result<RangeInclusive<u16>, OptionError> {
    let (first, last) = text.split_once('-').unwrap_or_default();
    match (service_port(first), service_port(last)) {
        (Some(first), Some(last)) if first <= last => Ok(first..=last),
        _ => Err(OptionError::allowed("FIRST-LAST, from 1024 to 32767")),
    }
}

fn service_port(text: &str) -> Option<u16> {
    let port = text.trim().parse().ok();
    port.filter(|port| SERVICE_PORTS.contains(port))
}

pub(super) fn log_filter(text: &str) -> Result<String, OptionError> {
    match tracing_subscriber::EnvFilter::try_new(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(OptionError::allowed(
            "a level, or part=level, separated by commas",
        )),
    }
}

pub(super) fn callback_networks(text: &str) -> Result<CallbackNetworks, OptionError> {
    let mut allowed = CallbackNetworks::default();
    for item in entries(text).filter(|item| !item.eq_ignore_ascii_case("none")) {
        if item.eq_ignore_ascii_case("public") {
            allowed.has_public = true;
        } else {
            allowed.networks.push(network(item)?);
        }
    }
    Ok(allowed)
}

/// Parses `*` or comma-separated CORS origins.
///
/// # Errors
///
/// Fails if the list is empty or an entry is not an HTTP or HTTPS origin.
pub fn origins(text: &str) -> Result<CorsOrigins, OptionError> {
    let mut origins = Vec::new();
    for item in entries(text) {
        if item == "*" {
            return Ok(CorsOrigins::Any);
        }

        // Browsers send scheme and host in lower case and no path.
        let origin = item.trim_end_matches('/').to_ascii_lowercase();
        if !is_origin(&origin) {
            return Err(OptionError::entry(ORIGINS, item));
        }
        origins.push(origin);
    }

    if origins.is_empty() {
        return Err(OptionError::allowed(ORIGINS));
    }
    Ok(CorsOrigins::Listed(origins))
}

fn is_origin(text: &str) -> bool {
    let Some(("http" | "https", host)) = text.split_once("://") else {
        return false;
    };
    !host.is_empty() && host.is_ascii() && !host.contains(['/', '?', '#', '@', '*'])
}

/// Parses comma-separated host names to lower case.
///
/// # Errors
///
/// Fails if an entry is not a host name, for example because it has a scheme or a port.
pub fn hosts(text: &str) -> Result<Vec<String>, OptionError> {
    entries(text).map(host_name).collect()
}

fn host_name(entry: &str) -> Result<String, OptionError> {
    let name = entry.trim_end_matches('.');
    if name.is_empty() || !name.bytes().all(is_host_byte) {
        let allowed = "names without port such as gateway.example.com";
        return Err(OptionError::entry(allowed, entry));
    }
    Ok(name.to_ascii_lowercase())
}

/// Parses comma-separated names of HTTP headers to lower case.
pub(super) fn header_names(text: &str) -> Result<Vec<String>, OptionError> {
    entries(text).map(header_name).collect()
}

fn header_name(name: &str) -> Result<String, OptionError> {
    let is_valid = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    if !is_valid {
        return Err(OptionError::entry(
            "names of headers such as X-Member",
            name,
        ));
    }
    Ok(name.to_ascii_lowercase())
}

/// Parses comma-separated domains to lower case.
pub(super) fn domains(text: &str) -> Result<Vec<String>, OptionError> {
    let allowed = "domains without port or wildcard such as apps.example.com";
    entries(text)
        .map(|name| host::domain_name(name).ok_or_else(|| OptionError::entry(allowed, name)))
        .collect()
}

/// Parses `HOST=NAMESPACE`.
pub(super) fn host_grant(entry: &str) -> Result<(String, String), OptionError> {
    let invalid = || OptionError::entry("entries such as www.example.com=shop", entry);
    let (name, owner) = entry.split_once('=').ok_or_else(invalid)?;
    Ok((
        host::domain_name(name).ok_or_else(invalid)?,
        namespace(owner)?,
    ))
}

/// Parses `namespace/workload` or `namespace/*`.
pub(super) fn caller(entry: &str) -> Result<CallerSelector, OptionError> {
    CallerSelector::parse(entry)
        .ok_or_else(|| OptionError::entry("namespace/workload or namespace/*", entry))
}

/// Parses a Kubernetes namespace name (an RFC 1123 label).
pub(super) fn namespace(text: &str) -> Result<String, OptionError> {
    let has_valid_bytes = text
        .bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    let has_outer_hyphen = text.starts_with('-') || text.ends_with('-');

    if matches!(text.len(), 1..=63) && has_valid_bytes && !has_outer_hyphen {
        Ok(text.to_owned())
    } else {
        Err(OptionError::allowed(
            "lower-case letters, digits and inner '-', at most 63 of them",
        ))
    }
}

/// Parses `KEY=VALUE`, and rejects the other forms of a label selector.
pub(super) fn namespace_label(text: &str) -> Result<NamespaceLabel, OptionError> {
    match text.split_once('=') {
        Some((key, value)) if key.splitn(2, '/').all(is_label_part) && is_label_part(value) => {
            Ok(NamespaceLabel {
                key: key.to_owned(),
                value: value.to_owned(),
            })
        }
        _ => Err(OptionError::allowed(
            "one label as KEY=VALUE, such as slimfaas.io/served-by=previews",
        )),
    }
}

/// Parses a policy, and rejects an invalid default, which would otherwise affect every group.
pub(super) fn namespace_policy(text: &str) -> Result<NamespacePolicy, OptionError> {
    let policy: NamespacePolicy = serde_json::from_str(text).map_err(OptionError::Policy)?;

    let mut of_namespace = policy.annotations.clone();
    if of_namespace
        .insert(annotations::GROUP.to_owned(), "any".to_owned())
        .is_some()
    {
        let problem = Problem::new(annotations::GROUP, "is always the name of the namespace");
        return Err(OptionError::PolicyDefault(problem));
    }

    let misplaced = annotations::NamespaceAnnotations::problems(&of_namespace);
    let (_, invalid) = annotations::parse(&of_namespace);
    match misplaced.into_iter().chain(invalid).next() {
        Some(problem) => Err(OptionError::PolicyDefault(problem)),
        None => Ok(policy),
    }
}

fn is_label_part(text: &str) -> bool {
    let has_valid_bytes = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
    has_valid_bytes && !text.is_empty()
}

/// Parses a thread count. `auto` considers CPU affinity and the cgroup's CPU quota.
pub(super) fn threads(text: &str) -> Result<usize, OptionError> {
    if text.eq_ignore_ascii_case("auto") {
        return Ok(std::thread::available_parallelism().map_or(1, std::num::NonZero::get));
    }
    integer(text, &(1..=1024))
        .and_then(|number| usize::try_from(number).ok())
        .ok_or_else(|| OptionError::allowed("auto, or a whole number from 1 to 1024"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        let range = 0..=u64::MAX;
        for (text, millis) in [
            ("0", Some(0)),
            ("30", Some(30_000)),
            ("0.5", Some(500)),
            ("1.25", Some(1250)),
            ("1.2340000", Some(1234)),
            ("1.2345", None),
            ("00:05:00", Some(300_000)),
            ("00:05", Some(300_000)),
            ("1.02:03:04.5", Some(93_784_500)),
            ("24:00:00", None),
            ("00:60:00", None),
            ("00:00:60", None),
            ("5m", Some(300_000)),
            ("-1", None),
            ("+1", None),
            ("", None),
            (".", None),
            ("1.", None),
            (":", None),
            ("1e3", None),
            ("99999999999999999999", None),
            ("18446744073709551615", None),
            ("99999999999999999.00:00:00", None),
            ("é.ééé", None),
            ("1.é1234", None),
        ] {
            assert_eq!(
                duration(text, &range),
                millis.map(Duration::from_millis),
                "{text}"
            );
        }

        assert_eq!(duration("2", &(0..=1999)), None);
        assert_eq!(show_seconds(1500), "1.500");
        assert_eq!(show_seconds(3000), "3");
    }

    #[test]
    fn sizes() {
        let range = 1..=u64::MAX;
        for (text, expected) in [
            ("1", Some(1)),
            ("64KiB", Some(65_536)),
            ("16 GiB", Some(17_179_869_184)),
            ("2MiB", Some(2_097_152)),
            ("0", None),
            ("64K", None),
            ("KiB", None),
            ("99999999999TiB", None),
        ] {
            assert_eq!(bytes(text, &range), expected, "{text}");
        }

        for (number, text) in [
            (0, "0"),
            (1, "1"),
            (65_536, "64KiB"),
            (1_536, "1536"),
            (1 << 34, "16GiB"),
        ] {
            assert_eq!(show_bytes(number), text);
        }
    }

    /// Returns a list of `count` entries, in which `#` stands for the entry's number.
    fn numbered_list(entry: &str, count: usize) -> String {
        let entries = (1..=count).map(|number| entry.replace('#', &number.to_string()));
        entries.collect::<Vec<_>>().join(",")
    }

    fn peer(name: &str, address: Address) -> PeerNode {
        PeerNode {
            name: name.to_owned(),
            address,
        }
    }

    #[test]
    fn lists_of_ports() {
        assert_eq!(ports("5000").unwrap(), [5000]);
        assert_eq!(ports("5000, 6000,7000").unwrap(), [5000, 6000, 7000]);
        assert_eq!(ports("0,0").unwrap(), [0, 0]);
        assert_eq!(
            ports("5000,5000").unwrap_err().to_string(),
            "port 5000 is repeated"
        );

        for text in ["", "5000,", "65536", "-1", "http"] {
            assert!(ports(text).is_err(), "{text}");
        }

        assert!(ports(&numbered_list("#", PORTS_MAX)).is_ok());
        assert!(ports(&numbered_list("#", PORTS_MAX + 1)).is_err());
    }

    #[test]
    fn lists_of_origins() {
        assert_eq!(
            hosts("Gateway.Example.com, .corp").unwrap(),
            ["gateway.example.com", ".corp"]
        );
        for bad in ["a:80", "*", "http://a", ".", "a, b c"] {
            assert!(hosts(bad).is_err(), "{bad}");
        }

        assert_eq!(origins("*").unwrap(), CorsOrigins::Any);
        assert_eq!(
            origins("https://App.example.com/, http://localhost:3000").unwrap(),
            CorsOrigins::Listed(vec![
                "https://app.example.com".into(),
                "http://localhost:3000".into()
            ])
        );

        for text in [
            "app.example.com",
            "https://",
            "https://*.example.com",
            "https://a/b",
            "ftp://a",
            ",",
        ] {
            assert!(origins(text).is_err(), "{text}");
        }
    }

    #[test]
    fn lists_of_nodes() {
        assert_eq!(
            nodes("a=127.0.0.1:1, b=[::1]:2,c=gateway-c.local:3").unwrap(),
            [
                peer("a", Address::Socket("127.0.0.1:1".parse().unwrap())),
                peer("b", Address::Socket("[::1]:2".parse().unwrap())),
                peer("c", Address::Host("gateway-c.local".into(), 3)),
            ]
        );

        for text in [
            "a",
            "=b:1",
            "a=b",
            "a=:1",
            "a=b:0",
            "a=b:x",
            "a=::1:1:2",
            "a=b:1,a=c:1",
            "a=b:1,c=b:1",
        ] {
            assert!(nodes(text).is_err(), "{text}");
        }

        assert!(nodes(&numbered_list("n#=h:#", NODES_MAX)).is_ok());
        assert!(nodes(&numbered_list("n#=h:#", NODES_MAX + 1)).is_err());
    }

    #[test]
    fn a_namespace_label_is_one_key_with_a_value() {
        let label = namespace_label("slimfaas.io/served-by=previews").unwrap();
        assert_eq!(label.key, "slimfaas.io/served-by");
        assert_eq!(label.value, "previews");

        for selector in [
            "env", "env=", "=a", "env!=a", "env==a", "a=b,c=d", "a/b/c=d",
        ] {
            assert!(namespace_label(selector).is_err(), "{selector}");
        }
    }

    #[test]
    fn names_of_namespaces() {
        for (text, expected) in [
            ("default", true),
            ("a-1", true),
            ("-a", false),
            ("A", false),
            ("a.b", false),
        ] {
            assert_eq!(namespace(text).is_ok(), expected, "{text}");
        }
        assert!(namespace(&"a".repeat(63)).is_ok());
        assert!(namespace(&"a".repeat(64)).is_err());
    }
}
