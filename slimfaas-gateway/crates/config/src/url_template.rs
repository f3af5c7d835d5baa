//! Templates for the addresses of functions: `http://{pod_ip}:{pod_port}/base`. Pure.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use slimfaas_model::address::{Address, BaseUrl};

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
        let expand = |template: &UrlTemplate| {
            template.target(values).map(|url| BaseUrl {
                is_service: matches!(url.address, Address::Host(..)),
                ..url
            })
        };
        let url = expand(&self.calls)?;
        let direct = match &self.pods {
            Some(template) => expand(template)?,
            None if self.calls.names_pod() => url.clone(),
            None => expand(&UrlTemplate {
                is_https: url.is_https,
                ..UrlTemplate::parse(POD_URL)?
            })?,
        };
        Ok(PodUrls {
            direct: (direct != url).then_some(direct),
            calls: url,
        })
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
    #[error("{0:?} is not a host name or an address (IPv6 addresses need brackets)")]
    Host(String),
    /// The port is not a number from 1 to 65535.
    #[error("{0:?} is not a port from 1 to 65535")]
    Port(String),
    /// The path is malformed, or has a query or a fragment.
    #[error("{0:?} is not a path (a query or a fragment cannot be part of it)")]
    Path(String),
}

pub(crate) const PLACEHOLDERS: &str = "{function_name}, {namespace}, {service_name}, {pod_name}, {pod_ip}, {pod_port} or {pod_port_N}";

/// Sample values for validating a template.
const SAMPLE: UrlValues<'_> = UrlValues {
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
        let (host, port) = split_authority(authority)?;
        let path = path.trim_end_matches('/').to_owned();
        let template = Self {
            is_https,
            host: host.to_owned(),
            port: port.map(str::to_owned),
            path,
        };
        template.target(&SAMPLE)?;
        Ok(template)
    }

    /// Expands the template with `values`.
    ///
    /// # Errors
    ///
    /// Fails if a placeholder has no value, or if the resulting host, port or path is invalid.
    pub fn target(&self, values: &UrlValues<'_>) -> Result<BaseUrl, UrlError> {
        let host = filled(&self.host, values)?;
        let port = match &self.port {
            None if self.is_https => 443,
            None => 80,
            Some(port) => {
                let port = filled(port, values)?;
                port.parse()
                    .ok()
                    .filter(|port| *port != 0)
                    .ok_or(UrlError::Port(port))?
            }
        };
        let address = match host.parse::<IpAddr>() {
            Ok(ip) => Address::Socket(SocketAddr::new(ip, port)),
            Err(_) if is_host_name(&host) => Address::Host(host.into(), port),
            Err(_) => return Err(UrlError::Host(host)),
        };
        let path = filled(&self.path, values)?;
        let url = BaseUrl {
            is_https: self.is_https,
            ..BaseUrl::http(address)
        };
        if path.is_empty() {
            return Ok(url);
        }
        let is_path =
            !path.contains(['?', '#']) && http::uri::PathAndQuery::try_from(path.as_str()).is_ok();
        if is_path {
            Ok(BaseUrl {
                path: Some(path.into()),
                ..url
            })
        } else {
            Err(UrlError::Path(path))
        }
    }

    /// Returns whether each pod gets a URL of its own.
    fn names_pod(&self) -> bool {
        ["{pod_ip}", "{pod_name}"]
            .into_iter()
            .any(|name| self.host.contains(name) || self.path.contains(name))
    }
}

/// Splits an authority into host (without brackets) and port.
fn split_authority(authority: &str) -> Result<(&str, Option<&str>), UrlError> {
    let (host, port) = match authority.strip_prefix('[') {
        Some(rest) => {
            let (host, after) = rest
                .split_once(']')
                .ok_or_else(|| UrlError::Host(authority.to_owned()))?;
            (host, if after.is_empty() { None } else { Some(after) })
        }
        None => match authority.find(':') {
            Some(colon) => (&authority[..colon], Some(&authority[colon..])),
            None => (authority, None),
        },
    };
    match port {
        None => Ok((host, None)),
        Some(port) => match port.strip_prefix(':') {
            Some(port) if !port.contains(':') => Ok((host, Some(port))),
            _ => Err(UrlError::Host(authority.to_owned())),
        },
    }
}

fn filled(part: &str, values: &UrlValues<'_>) -> Result<String, UrlError> {
    let mut out = String::with_capacity(part.len());
    let mut rest = part;
    while let Some(open) = rest.find(['{', '}']) {
        out.push_str(&rest[..open]);
        let inside = rest[open..].strip_prefix('{').ok_or(UrlError::Brace)?;
        let (name, after) = inside.split_once('}').ok_or(UrlError::Brace)?;
        let no_value = || UrlError::NoValue(name.to_owned());
        match name {
            "function_name" => out.push_str(values.function_name),
            "namespace" => out.push_str(values.namespace),
            "service_name" => out.push_str(values.service_name.ok_or_else(no_value)?),
            "pod_name" => out.push_str(values.pod_name.ok_or_else(no_value)?),
            "pod_ip" => write!(out, "{}", values.pod_ip.ok_or_else(no_value)?)
                .expect("writing to a string succeeds"),
            "pod_port" => out.push_str(&values.pod_port.ok_or_else(no_value)?.to_string()),
            _ => {
                let index =
                    port_index(name).ok_or_else(|| UrlError::Placeholder(name.to_owned()))?;
                let port = values.pod_ports.get(index).ok_or_else(no_value)?;
                write!(out, "{port}").expect("writing to a string succeeds");
            }
        }
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

/// Returns the index in `pod_port_N`, which counts from 0.
fn port_index(name: &str) -> Option<usize> {
    name.strip_prefix("pod_port_")?.parse().ok()
}

fn is_host_name(host: &str) -> bool {
    matches!(host.len(), 1..=253)
        && host
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'))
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

    #[test]
    fn pods_behind_a_shared_url_get_a_direct_url() {
        let show = |url: BaseUrl| {
            format!(
                "{}{}",
                url.origin(),
                if url.is_service { " (Service)" } else { "" }
            )
        };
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
            let PodUrls { calls: url, direct } = UrlTemplates::parse(calls, pods)
                .unwrap()
                .pod_urls(&VALUES)
                .unwrap();
            assert_eq!(
                [url]
                    .into_iter()
                    .chain(direct)
                    .map(show)
                    .collect::<Vec<_>>(),
                expected
            );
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
            "unknown placeholder {pod}: use {function_name}, {namespace}, {service_name}, {pod_name}, {pod_ip}, \
             {pod_port} or {pod_port_N}"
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
