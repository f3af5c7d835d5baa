//! Templates for the addresses of functions: `http://{pod_ip}:{pod_port}/base`. Pure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::uri::PathAndQuery;
use slimfaas_model::net::address::{Address, BaseUrl};

use crate::text::quoted;

/// A valid template. It is split before values are inserted, so that values cannot change its
/// structure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlTemplate {
    is_https: bool,
    host: String,
    port: Option<String>,
    path: String,
}

/// The values of the placeholders.
#[derive(Clone, Copy, Debug, Default)]
pub struct UrlValues<'a> {
    /// Name of the function.
    pub function_name: &'a str,
    /// Namespace of the function.
    pub namespace: &'a str,
    /// Name of the function's Service, if there is one.
    pub service_name: Option<&'a str>,
    /// Name of the pod, if the URL is for one.
    pub pod_name: Option<&'a str>,
    /// IP address of the pod, once assigned.
    pub pod_ip: Option<IpAddr>,
    /// The port that receives calls, if the URL is for a pod.
    pub pod_port: Option<u16>,
    /// The ports that the pod declares, in order.
    pub pod_ports: &'a [u16],
}

/// The templates for the calls of a function, and for requests to one of its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlTemplates {
    pub(crate) calls: UrlTemplate,
    pub(crate) pods: Option<UrlTemplate>,
}

/// The URLs of a Kubernetes pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodUrls {
    /// URL for calls.
    pub calls: BaseUrl,
    /// URL for requests that must reach this pod, if it differs.
    pub direct: Option<BaseUrl>,
}

impl UrlTemplates {
    /// Returns the port of a template such as `http://{pod_ip}:5000`, which is the same for all
    /// pods.
    pub fn fixed_pod_port(&self) -> Option<u16> {
        let direct = [&self.calls]
            .into_iter()
            .chain(&self.pods)
            .find(|template| template.host == "{pod_ip}")?;
        direct.port.as_ref()?.parse().ok()
    }

    /// Returns whether all requests go to the addresses of pods, and none to a name.
    pub(crate) fn uses_pod_addresses(&self) -> bool {
        let mut templates = [&self.calls].into_iter().chain(&self.pods);
        templates.all(|template| template.host == "{pod_ip}")
    }

    /// Parses `SlimFaas__BaseFunctionUrl` and `SlimFaas__BaseFunctionPodUrl`.
    ///
    /// # Errors
    ///
    /// Fails if either is invalid.
    pub fn parse(calls: &str, pods: Option<&str>) -> Result<Self, UrlError> {
        Ok(Self {
            calls: UrlTemplate::parse(calls)?,
            pods: pods.map(UrlTemplate::parse).transpose()?,
        })
    }

    /// Expands both templates for a Kubernetes pod.
    ///
    /// # Errors
    ///
    /// Fails if either template cannot be expanded.
    pub fn pod_urls(&self, values: &UrlValues<'_>) -> Result<PodUrls, UrlError> {
        let calls = self.calls.target_in_kubernetes(values)?;
        let pod_url = match &self.pods {
            Some(template) => template.target_in_kubernetes(values)?,
            None if self.calls.names_pod() => calls.clone(),
            // All pods share the URL for calls, so only its address reaches this one.
            None => {
                let mut template = UrlTemplate::parse(POD_URL)?;
                template.is_https = calls.is_https;
                template.target_in_kubernetes(values)?
            }
        };

        let direct = if pod_url == calls {
            None
        } else {
            Some(pod_url)
        };
        Ok(PodUrls { calls, direct })
    }
}

/// The default template: a pod's own address.
pub(crate) const POD_URL: &str = "http://{pod_ip}:{pod_port}";

/// The reason why a URL template cannot be parsed or expanded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The scheme is missing or unknown.
    #[error("it must start with http:// or https://")]
    Scheme,
    /// The URL contains credentials.
    #[error("a user name or password in it is not supported")]
    UserInfo,
    /// A brace is unmatched.
    #[error("unmatched brace")]
    Brace,
    /// The named placeholder is unknown.
    #[error("unknown placeholder {{{0}}}: use {PLACEHOLDERS}")]
    Placeholder(String),
    /// The named placeholder has no value for this function or pod.
    #[error("{{{0}}} has no value here")]
    NoValue(String),
    /// The host is neither a DNS name nor an IP address.
    #[error("{} is not a host name or an address (IPv6 addresses need brackets)", quoted(.0))]
    Host(String),
    /// The port is not a number from 1 to 65535. The message omits it, since it may be the start of
    /// a password.
    #[error("its port is not a number from 1 to 65535")]
    Port(String),
    /// The path is malformed, or has a query or a fragment. The message omits it, since the path of
    /// a webhook is a secret.
    #[error("what follows its host is not a path (a query or a fragment cannot be part of it)")]
    Path(String),
}

pub(crate) const PLACEHOLDERS: &str = "{function_name}, {namespace}, {service_name}, {pod_name}, \
                                       {pod_ip}, {pod_port} or {pod_port_N}";

/// Sample values for validating a template.
const SAMPLE_VALUES: UrlValues<'_> = UrlValues {
    function_name: "f",
    namespace: "n",
    service_name: Some("s"),
    pod_name: Some("p"),
    pod_ip: Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
    pod_port: Some(1),
    pod_ports: &[1; 64],
};

impl UrlTemplate {
    /// Parses and validates a template.
    ///
    /// # Errors
    ///
    /// Fails unless the text is an HTTP(S) URL with known placeholders and without credentials,
    /// query or fragment.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").ok_or(UrlError::Scheme)?;
        let is_https = match scheme.to_ascii_lowercase().as_str() {
            "http" => false,
            "https" => true,
            _ => return Err(UrlError::Scheme),
        };

        let (authority, path) = match rest.find('/') {
            Some(slash) => rest.split_at(slash),
            None => (rest, ""),
        };
        if authority.contains('@') {
            return Err(UrlError::UserInfo);
        }
        let Some((host, port)) = split_authority(authority) else {
            return Err(UrlError::Host(authority.to_owned()));
        };

        let path = path.trim_end_matches('/').to_owned();
        let template = Self {
            is_https,
            host: host.to_owned(),
            port: port.map(str::to_owned),
            path,
        };

        // Expanding the template once finds unknown placeholders and malformed parts.
        template.target(&SAMPLE_VALUES)?;
        Ok(template)
    }

    /// Expands the template with `values`.
    ///
    /// # Errors
    ///
    /// Fails if a placeholder has no value, or if the resulting host, port or path is invalid.
    pub fn target(&self, values: &UrlValues<'_>) -> Result<BaseUrl, UrlError> {
        let host = fill(&self.host, values)?;
        let port = self.expand_port(values)?;
        let address = match host.parse::<IpAddr>() {
            Ok(ip) => Address::Socket(SocketAddr::new(ip, port)),
            Err(_) if is_host_name(&host) => Address::Host(host.into(), port),
            Err(_) => return Err(UrlError::Host(host)),
        };

        Ok(BaseUrl {
            path: self.expand_path(values)?,
            is_https: self.is_https,
            ..BaseUrl::http(address)
        })
    }

    /// Expands the template for Kubernetes, where a host name is that of a Service.
    fn target_in_kubernetes(&self, values: &UrlValues<'_>) -> Result<BaseUrl, UrlError> {
        let mut url = self.target(values)?;
        url.is_service = matches!(url.address, Address::Host(..));
        Ok(url)
    }

    fn expand_port(&self, values: &UrlValues<'_>) -> Result<u16, UrlError> {
        let Some(template) = &self.port else {
            return Ok(if self.is_https { 443 } else { 80 });
        };

        let text = fill(template, values)?;
        match text.parse() {
            Ok(0) | Err(_) => Err(UrlError::Port(text)),
            Ok(port) => Ok(port),
        }
    }

    fn expand_path(&self, values: &UrlValues<'_>) -> Result<Option<Arc<str>>, UrlError> {
        let path = fill(&self.path, values)?;
        if path.is_empty() {
            return Ok(None);
        }
        if path.contains(['?', '#']) || PathAndQuery::try_from(path.as_str()).is_err() {
            return Err(UrlError::Path(path));
        }
        Ok(Some(path.into()))
    }

    /// Returns whether each pod gets a URL of its own.
    fn names_pod(&self) -> bool {
        ["{pod_ip}", "{pod_name}"]
            .into_iter()
            .any(|name| self.host.contains(name) || self.path.contains(name))
    }
}

/// Splits an authority into host (without brackets) and port.
fn split_authority(authority: &str) -> Option<(&str, Option<&str>)> {
    let (host, after_host) = match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?,
        None => authority.split_at(authority.find(':').unwrap_or(authority.len())),
    };
    if after_host.is_empty() {
        return Some((host, None));
    }

    // A second colon means an IPv6 address without brackets.
    let port = after_host.strip_prefix(':')?;
    if port.contains(':') {
        return None;
    }
    Some((host, Some(port)))
}

/// Replaces the placeholders in one part of a template.
fn fill(part: &str, values: &UrlValues<'_>) -> Result<String, UrlError> {
    let mut filled = String::with_capacity(part.len());
    let mut rest = part;
    while let Some(brace) = rest.find(['{', '}']) {
        let inside = rest[brace..].strip_prefix('{').ok_or(UrlError::Brace)?;
        let (name, after) = inside.split_once('}').ok_or(UrlError::Brace)?;

        filled.push_str(&rest[..brace]);
        filled.push_str(&placeholder_value(name, values)?);
        rest = after;
    }

    filled.push_str(rest);
    Ok(filled)
}

fn placeholder_value(name: &str, values: &UrlValues<'_>) -> Result<String, UrlError> {
    let value = match name {
        "function_name" => Some(values.function_name.to_owned()),
        "namespace" => Some(values.namespace.to_owned()),
        "service_name" => values.service_name.map(str::to_owned),
        "pod_name" => values.pod_name.map(str::to_owned),
        "pod_ip" => values.pod_ip.map(|ip| ip.to_string()),
        "pod_port" => values.pod_port.map(|port| port.to_string()),
        _ => {
            let index = port_index(name).ok_or_else(|| UrlError::Placeholder(name.to_owned()))?;
            values.pod_ports.get(index).map(u16::to_string)
        }
    };
    value.ok_or_else(|| UrlError::NoValue(name.to_owned()))
}

/// Returns the index in `pod_port_N`, which counts from 0.
fn port_index(name: &str) -> Option<usize> {
    name.strip_prefix("pod_port_")?.parse().ok()
}

/// Maximum length of a domain name, in bytes (RFC 1035 §2.3.4).
const HOST_BYTES_MAX: usize = 253;

pub(crate) fn is_host_name(host: &str) -> bool {
    (1..=HOST_BYTES_MAX).contains(&host.len()) && host.bytes().all(is_host_byte)
}

pub(crate) fn is_host_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUES: UrlValues<'_> = UrlValues {
        function_name: "fib",
        namespace: "demo",
        service_name: None,
        pod_name: Some("fib-0"),
        pod_ip: Some(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 7))),
        pod_port: Some(5000),
        pod_ports: &[5000, 9000],
    };

    fn target(text: &str, values: &UrlValues<'_>) -> Result<(String, Option<String>), UrlError> {
        let target = UrlTemplate::parse(text)?.target(values)?;
        Ok((
            target.address.to_string(),
            target.path.map(|path| path.to_string()),
        ))
    }

    #[track_caller]
    fn check(text: &str, expected: Result<(&str, Option<&str>), UrlError>) {
        let expected =
            expected.map(|(address, path)| (address.to_owned(), path.map(str::to_owned)));
        assert_eq!(target(text, &VALUES), expected, "{text}");
    }

    #[test]
    fn targets() {
        check("http://{pod_ip}:{pod_port}", Ok(("10.0.0.7:5000", None)));
        check("HTTP://{pod_ip}:{pod_port_1}/", Ok(("10.0.0.7:9000", None)));
        check("http://[{pod_ip}]:5000", Ok(("10.0.0.7:5000", None)));
        check(
            "http://{function_name}.{namespace}.svc.cluster.local:5000",
            Ok(("fib.demo.svc.cluster.local:5000", None)),
        );
        check(
            "http://gateway/base/{function_name}//",
            Ok(("gateway:80", Some("/base/fib"))),
        );
        check("http://[::1]:81/a", Ok(("[::1]:81", Some("/a"))));
        check("http://[::1]", Ok(("[::1]:80", None)));
        check("http://{pod_name}", Ok(("fib-0:80", None)));
    }

    fn describe(url: BaseUrl) -> String {
        let suffix = if url.is_service { " (Service)" } else { "" };
        format!("{}{suffix}", url.origin())
    }

    #[test]
    fn pods_behind_a_shared_url_get_a_direct_url() {
        for (calls, pods, expected) in [
            ("http://{pod_ip}:81", None, &["http://10.0.0.7:81"][..]),
            (
                POD_URL,
                Some("http://{pod_ip}:5000"),
                &["http://10.0.0.7:5000"],
            ),
            (
                "http://{pod_name}.fib",
                None,
                &["http://fib-0.fib:80 (Service)"],
            ),
            (
                "http://{function_name}",
                Some("http://{pod_ip}:81"),
                &["http://fib:80 (Service)", "http://10.0.0.7:81"],
            ),
            (
                "https://{function_name}",
                None,
                &["https://fib (Service)", "https://10.0.0.7:5000"],
            ),
        ] {
            let templates = UrlTemplates::parse(calls, pods).unwrap();

            let urls = templates.pod_urls(&VALUES).unwrap();

            let both = std::iter::once(urls.calls).chain(urls.direct);
            assert_eq!(both.map(describe).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn an_ipv6_pod_needs_no_brackets_in_the_template() {
        let values = UrlValues {
            pod_ip: Some("fd00::7".parse().expect("an address")),
            ..VALUES
        };
        for text in ["http://{pod_ip}:{pod_port}", "http://[{pod_ip}]:{pod_port}"] {
            assert_eq!(
                target(text, &values),
                Ok(("[fd00::7]:5000".to_owned(), None))
            );
        }
    }

    #[test]
    fn rejects_invalid_templates() {
        let text = str::to_owned;
        check("{pod_ip}:5000", Err(UrlError::Scheme));
        check("ftp://x", Err(UrlError::Scheme));

        check("http://{pod_ip:5000", Err(UrlError::Brace));
        check("http://pod_ip}:5000", Err(UrlError::Brace));
        check("http://{pod}:5000", Err(UrlError::Placeholder(text("pod"))));
        check(
            "http://{pod_ip}:{pod_port_x}",
            Err(UrlError::Placeholder(text("pod_port_x"))),
        );
        check(
            "http://{pod_ip}:{pod_port_2}",
            Err(UrlError::NoValue(text("pod_port_2"))),
        );
        check(
            "http://{service_name}",
            Err(UrlError::NoValue(text("service_name"))),
        );

        check("http://", Err(UrlError::Host(String::new())));
        check("http://user:password@host", Err(UrlError::UserInfo));
        check("http://a/b", Ok(("a:80", Some("/b"))));
        check("http://ho st", Err(UrlError::Host(text("ho st"))));
        check("http://::1:5000", Err(UrlError::Host(text("::1:5000"))));
        check("http://[::1", Err(UrlError::Host(text("[::1"))));
        check("http://[::1]5", Err(UrlError::Host(text("[::1]5"))));

        check("http://host:0", Err(UrlError::Port(text("0"))));
        check("http://host:65536", Err(UrlError::Port(text("65536"))));
        check("http://host/a?b", Err(UrlError::Path(text("/a?b"))));
        check("http://host/a b", Err(UrlError::Path(text("/a b"))));

        assert_eq!(
            UrlError::Placeholder(text("pod")).to_string(),
            "unknown placeholder {pod}: use {function_name}, {namespace}, {service_name}, \
             {pod_name}, {pod_ip}, {pod_port} or {pod_port_N}"
        );
    }

    #[test]
    fn values_cannot_change_the_structure() {
        let values = UrlValues {
            function_name: "evil/x:1",
            ..VALUES
        };
        assert_eq!(
            target("http://{function_name}:80", &values),
            Err(UrlError::Host("evil/x:1".to_owned()))
        );
    }
}
