//! The URL at which clients see a function: tells the function about it, and translates the
//! function's redirects.
//!
//! Bodies are never rewritten. An application with absolute links needs a host name of its own.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode, request};
use slimfaas_model::address::{Address, BaseUrl};
use slimfaas_model::host::Host;

use crate::response::body::Body;
use crate::route::router::{ASYNC_PREFIX, FUNCTION_PREFIX};

pub(crate) const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The host and path at which a client has called a function.
pub struct Mount {
    /// The path in front of the function's own paths, including that of an outer proxy; `None` with
    /// host routing.
    prefix: Option<HeaderValue>,
    /// The host that the client has asked for, with its port.
    host: Option<HeaderValue>,
    preserves_host: bool,
}

impl Mount {
    /// Describes a request whose function's own path starts at byte `path_offset`, which is 0 with
    /// host routing.
    pub fn of(head: &request::Parts, path_offset: usize, preserves_host: bool) -> Self {
        let authority = head
            .uri
            .authority()
            .and_then(|authority| HeaderValue::from_str(authority.as_str()).ok());
        let host = authority.or_else(|| head.headers.get(header::HOST).cloned());
        let own = &head.uri.path()[..path_offset];
        let outer = head
            .headers
            .get(X_FORWARDED_PREFIX)
            .and_then(|outer| outer.to_str().ok());
        match outer.filter(|outer| path_offset > 0 && is_outer_prefix(outer)) {
            Some(outer) => Self::new(
                &format!("{}{own}", outer.trim_end_matches('/')),
                host,
                preserves_host,
            ),
            None => Self::new(own, host, preserves_host),
        }
    }

    /// Creates a mount at `prefix`, which is empty with host routing.
    pub(crate) fn new(prefix: &str, host: Option<HeaderValue>, preserves_host: bool) -> Self {
        let preserves_host = preserves_host || prefix.is_empty();
        let prefix = (!prefix.is_empty())
            .then(|| HeaderValue::from_str(prefix).ok())
            .flatten();
        Self {
            prefix,
            host,
            preserves_host,
        }
    }

    /// Returns the `Host` for the function, if it is not the replica's address.
    pub fn preserved_host(&self) -> Option<&HeaderValue> {
        self.host
            .as_ref()
            .filter(|host| self.preserves_host && !host.is_empty())
    }

    /// Sets `X-Forwarded-Prefix` in the headers for the function.
    pub fn announce(&self, headers: &mut HeaderMap) {
        if let Some(prefix) = &self.prefix {
            headers.insert(X_FORWARDED_PREFIX, prefix.clone());
        }
    }

    /// Redirects to the prefix with a trailing slash, against which the relative links of a page
    /// resolve.
    pub(crate) fn redirect_to_root(&self, query: Option<&str>) -> Option<Response<Body>> {
        let query = query.map(|query| format!("?{query}")).unwrap_or_default();
        let location = [self.prefix.as_ref()?.as_bytes(), b"/", query.as_bytes()].concat();
        let response = Response::builder()
            .status(StatusCode::TEMPORARY_REDIRECT)
            .header(header::LOCATION, location);
        response.body(Body::empty()).ok()
    }

    /// Rewrites the URLs in a response of the replica at `replica`, so that the client stays at the
    /// gateway.
    pub(crate) fn relocate(&self, headers: &mut HeaderMap, replica: &BaseUrl) {
        for name in [header::LOCATION, header::CONTENT_LOCATION] {
            let Some(value) = headers.get_mut(name) else {
                continue;
            };
            let public = std::str::from_utf8(value.as_bytes())
                .ok()
                .and_then(|url| self.public_url(url, replica));
            if let Some(public) = public.and_then(|public| HeaderValue::try_from(public).ok()) {
                *value = public;
            }
        }
    }

    /// Returns the URL for the client, or `None` if `url` is not one of the function's own.
    fn public_url(&self, url: &str, replica: &BaseUrl) -> Option<String> {
        let (scheme, rest) = url.split_once("//")?;
        let default_port = match &*scheme.to_ascii_lowercase() {
            "https:" => 443,
            "http:" | "" => 80,
            _ => return None,
        };
        let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let named = Host::parse(authority)?;
        let client = self
            .host
            .as_ref()
            .and_then(|host| Host::parse(host.to_str().ok()?));
        // Some servers name the address on which they listen. A pod's `localhost` could mean the
        // client's machine.
        let (ip, is_localhost) = (named.address(), named.name == "localhost");
        let is_loopback = is_localhost || ip.is_some_and(|ip| ip.is_loopback());
        let (is_replica_host, replica_port) = match &replica.address {
            Address::Socket(own) => (
                ip == Some(own.ip()) || is_loopback && own.ip().is_loopback(),
                own.port(),
            ),
            Address::Host(name, port) => (name.eq_ignore_ascii_case(&named.name), *port),
        };
        let is_replica_host = is_replica_host || ip.is_some_and(|ip| ip.is_unspecified());
        // nginx and Apache combine the name in `Host` with the port on which they listen.
        let is_client_name = client
            .as_ref()
            .is_some_and(|client| client.name == named.name && *client != named);
        let prefix = self
            .prefix
            .as_ref()
            .and_then(|prefix| prefix.to_str().ok())
            .unwrap_or_default();
        if named.port.unwrap_or(default_port) == replica_port && (is_replica_host || is_client_name)
        {
            let public = with_prefix(prefix, replica, target)?;
            // Browsers would take what follows two slashes for a host.
            let is_ambiguous = public[1..]
                .trim_start_matches('\t')
                .starts_with(['/', '\\']);
            return Some(if is_ambiguous {
                format!("/.{public}")
            } else {
                public
            });
        }
        // With the client's `Host`, the function builds its own URLs from that.
        let is_gateway_route = [FUNCTION_PREFIX, ASYNC_PREFIX]
            .iter()
            .any(|route| target.starts_with(route));
        let is_own =
            self.preserves_host && !prefix.is_empty() && client == Some(named) && !is_gateway_route;
        is_own.then(|| {
            Some(format!(
                "{scheme}//{authority}{}",
                with_prefix(prefix, replica, target)?
            ))
        })?
    }
}

/// Puts `prefix` in front of a target of the replica, unless the function has done so. `None`: the
/// target is outside the replica's base path.
fn with_prefix(prefix: &str, replica: &BaseUrl, target: &str) -> Option<String> {
    // A function that is configured with its prefix does not know that of an outer proxy.
    let own = &prefix[prefix.rfind(FUNCTION_PREFIX).unwrap_or(0)..];
    let known = [prefix, own].into_iter().filter(|start| !start.is_empty());
    let mut starts = known.chain([replica.path.as_deref().unwrap_or_default()]);
    let is_boundary = |rest: &&str| rest.is_empty() || rest.starts_with(['/', '?', '#']);
    let rest = starts.find_map(|start| target.strip_prefix(start).filter(is_boundary))?;
    Some(format!(
        "{prefix}{}{rest}",
        if rest.starts_with('/') { "" } else { "/" }
    ))
}

/// Returns whether the `X-Forwarded-Prefix` of an outer proxy is a plain path, which can start a
/// URL of the same host.
fn is_outer_prefix(text: &str) -> bool {
    let is_plain =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'/' | b'-' | b'_' | b'.' | b'~');
    text.starts_with('/')
        && text.bytes().all(is_plain)
        && !text.contains("//")
        && !text.contains("/.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(address: &str, base_path: Option<&str>) -> BaseUrl {
        let address = Address::Socket(address.parse().expect("an address"));
        BaseUrl {
            path: base_path.map(Into::into),
            ..BaseUrl::http(address)
        }
    }

    #[track_caller]
    fn check(
        prefix: &str,
        preserves_host: bool,
        replica: &BaseUrl,
        cases: &[(&str, Option<&str>)],
    ) {
        let mount = Mount::new(
            prefix,
            Some(HeaderValue::from_static("shop.example:30021")),
            preserves_host,
        );
        for (url, expected) in cases {
            assert_eq!(
                mount.public_url(url, replica).as_deref(),
                *expected,
                "{url}"
            );
        }
    }

    #[test]
    fn redirects_to_the_replica_get_the_prefix_once() {
        let cases = [
            (
                "http://10.0.0.7:8080/items/?a=b",
                Some("/function/app/items/?a=b"),
            ),
            ("HTTPS://10.0.0.7:8080", Some("/function/app/")),
            ("//10.0.0.7:8080?a#b", Some("/function/app/?a#b")),
            (
                "http://10.0.0.7:8080/function/app/items/",
                Some("/function/app/items/"),
            ),
            (
                "http://10.0.0.7:8080/function/apple",
                Some("/function/app/function/apple"),
            ),
            ("http://0.0.0.0:8080/a", Some("/function/app/a")),
            ("http://localhost:8080/callback", None),
            ("http://10.0.0.7:8081/", None),
            ("http://10.0.0.7:8080@evil.example/", None),
            ("http://shop.example:30021/login", None),
            ("https://accounts.example/?next=http://10.0.0.7:8080/", None),
            ("/login?next=//10.0.0.7:8080/", None),
            ("items/", None),
        ];
        check(
            "/function/app",
            false,
            &replica("10.0.0.7:8080", None),
            &cases,
        );
        let outer = [(
            "http://[fd00::7]/function/app/a",
            Some("/api/function/app/a"),
        )];
        check(
            "/api/function/app",
            false,
            &replica("[fd00::7]:80", None),
            &outer,
        );
        let based = [
            ("http://10.0.0.7/v1/a", Some("/function/app/a")),
            ("http://10.0.0.7/v2/a", None),
        ];
        check(
            "/function/app",
            false,
            &replica("10.0.0.7:80", Some("/v1")),
            &based,
        );
    }

    #[test]
    fn redirects_to_the_preserved_host_get_the_prefix() {
        let cases = [
            (
                "https://shop.example:30021/items/",
                Some("https://shop.example:30021/function/app/items/"),
            ),
            ("http://shop.example:30021/function/app/items/", None),
            ("http://shop.example:30021/function/other/", None),
        ];
        check(
            "/function/app",
            true,
            &replica("10.0.0.7:8080", None),
            &cases,
        );
    }

    #[test]
    fn host_routing_changes_only_the_replicas_address_and_port() {
        let cases = [
            ("http://shop.example:30021/a", None),
            ("https://shop.example/a", None),
            ("http://shop.example:8080/docs/", Some("/docs/")),
            ("http://10.0.0.7:8080/function/app", Some("/function/app")),
            (
                "http://10.0.0.7:8080//evil.example",
                Some("/.//evil.example"),
            ),
            (
                "http://10.0.0.7:8080/\\evil.example",
                Some("/./\\evil.example"),
            ),
        ];
        check("", false, &replica("10.0.0.7:8080", None), &cases);
        let local = [
            ("http://localhost:5000/a", Some("/a")),
            ("http://[::1]:5000/a", Some("/a")),
        ];
        check("", false, &replica("127.0.0.1:5000", None), &local);
    }

    #[test]
    fn only_plain_outer_prefixes_are_kept() {
        for (outer, expected) in [
            ("/api/", "/api/function/app"),
            ("/", "/function/app"),
            ("//evil.example", "/function/app"),
            ("/\\evil.example", "/function/app"),
            ("https://evil.example", "/function/app"),
            ("/a/../b", "/function/app"),
        ] {
            let request = http::Request::get("/function/app/x").header(X_FORWARDED_PREFIX, outer);
            let head = request.body(()).expect("a request").into_parts().0;
            assert_eq!(
                Mount::of(&head, "/function/app".len(), false)
                    .prefix
                    .expect("a prefix"),
                expected
            );
        }
    }
}
