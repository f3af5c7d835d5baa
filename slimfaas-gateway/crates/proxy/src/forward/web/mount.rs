//! The URL at which clients see a function: tells the function about it, and translates the
//! function's redirects.
//!
//! Bodies are never rewritten. An application with absolute links needs a host name of its own.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode, request};
use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_model::net::host::Host;

use crate::response::body::Body;
use crate::route::router::{ASYNC_PREFIX, FUNCTION_PREFIX};
use crate::wire::headers;

pub(crate) const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The host and path at which a client has called a function.
pub(crate) struct Mount {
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
    pub(crate) fn of(head: &request::Parts, path_offset: usize, preserves_host: bool) -> Self {
        let authority = head
            .uri
            .authority()
            .and_then(|authority| HeaderValue::from_str(authority.as_str()).ok());
        let host = authority.or_else(|| head.headers.get(header::HOST).cloned());

        let route = &head.uri.path()[..path_offset];
        match headers::text(&head.headers, X_FORWARDED_PREFIX) {
            Some(outer) if !route.is_empty() && is_outer_prefix(outer) => {
                let prefix = format!("{}{route}", outer.trim_end_matches('/'));
                Self::new(&prefix, host, preserves_host)
            }
            _ => Self::new(route, host, preserves_host),
        }
    }

    /// Creates a mount at `prefix`, which is empty with host routing.
    pub(crate) fn new(prefix: &str, host: Option<HeaderValue>, preserves_host: bool) -> Self {
        let preserves_host = preserves_host || prefix.is_empty();
        let prefix = match prefix {
            "" => None,
            prefix => HeaderValue::from_str(prefix).ok(),
        };
        Self {
            prefix,
            host,
            preserves_host,
        }
    }

    /// Returns the `Host` for the function, if it is not the replica's address.
    pub(crate) fn preserved_host(&self) -> Option<&HeaderValue> {
        self.host
            .as_ref()
            .filter(|host| self.preserves_host && !host.is_empty())
    }

    /// Sets `X-Forwarded-Prefix` in the headers for the function.
    pub(crate) fn announce(&self, headers: &mut HeaderMap) {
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
            if let Ok(url) = std::str::from_utf8(value.as_bytes())
                && let Some(public) = self.public_url(url, replica)
                && let Ok(public) = HeaderValue::from_bytes(public.as_bytes())
            {
                *value = public;
            }
        }
    }

    /// Returns the URL for the client, or `None` if `url` is not one of the function's own.
    fn public_url(&self, url: &str, replica: &BaseUrl) -> Option<String> {
        let url = AbsoluteUrl::parse(url)?;
        let client = self.client_host();
        let prefix = self.prefix_text();

        if url.names_replica(&replica.address, client.as_ref()) {
            let path = with_prefix(prefix, replica, url.target)?;
            return Some(disambiguate(path));
        }

        // A function that gets the client's `Host` builds its URLs from that, without the prefix.
        let is_built_from_host = self.preserves_host && client == Some(url.host);
        let is_gateway_route =
            url.target.starts_with(FUNCTION_PREFIX) || url.target.starts_with(ASYNC_PREFIX);
        if !is_built_from_host || is_gateway_route || prefix.is_empty() {
            return None;
        }
        let path = with_prefix(prefix, replica, url.target)?;
        Some(format!("{}{path}", url.origin))
    }

    fn client_host(&self) -> Option<Host<'_>> {
        Host::parse(self.host.as_ref()?.to_str().ok()?)
    }

    fn prefix_text(&self) -> &str {
        match &self.prefix {
            Some(prefix) => prefix.to_str().unwrap_or_default(),
            None => "",
        }
    }
}

/// An HTTP URL with a host. Its scheme may be missing.
struct AbsoluteUrl<'a> {
    /// Scheme and authority, as they are written.
    origin: &'a str,
    host: Host<'a>,
    /// The explicit port, or that of the scheme.
    port: u16,
    /// Path, query and fragment.
    target: &'a str,
}

impl<'a> AbsoluteUrl<'a> {
    fn parse(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.split_once("//")?;
        let default_port = match &*scheme.to_ascii_lowercase() {
            "https:" => 443,
            "http:" | "" => 80,
            _ => return None,
        };

        let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let host = Host::parse(authority)?;
        Some(Self {
            origin: &url[..url.len() - target.len()],
            port: host.port.unwrap_or(default_port),
            host,
            target,
        })
    }

    /// Returns whether the URL means the replica itself, which the client cannot reach.
    fn names_replica(&self, replica: &Address, client: Option<&Host<'_>>) -> bool {
        if self.port != replica.port() {
            return false;
        }
        // nginx and Apache combine the name in `Host` with the port on which they listen.
        if client.is_some_and(|client| client.name == self.host.name && *client != self.host) {
            return true;
        }
        // Some servers name the address on which they listen.
        let ip = self.host.address();
        if ip.is_some_and(|ip| ip.is_unspecified()) {
            return true;
        }

        match replica {
            // From a pod, `localhost` could mean the client's machine instead.
            Address::Socket(socket) if socket.ip().is_loopback() => {
                self.host.name == "localhost" || ip.is_some_and(|ip| ip.is_loopback())
            }
            Address::Socket(socket) => ip == Some(socket.ip()),
            Address::Host(name, _) => name.eq_ignore_ascii_case(&self.host.name),
        }
    }
}

/// Keeps browsers from taking what follows two leading slashes for a host.
fn disambiguate(path: String) -> String {
    let after_slash = path[1..].trim_start_matches('\t');
    if after_slash.starts_with(['/', '\\']) {
        format!("/.{path}")
    } else {
        path
    }
}

/// Puts `prefix` in front of a target of the replica, unless the function has done so. `None`: the
/// target is outside the replica's base path.
fn with_prefix(prefix: &str, replica: &BaseUrl, target: &str) -> Option<String> {
    // A function that is configured with its prefix does not know that of an outer proxy.
    let route = &prefix[prefix.rfind(FUNCTION_PREFIX).unwrap_or(0)..];
    let base_path = replica.path.as_deref().unwrap_or_default();
    let rest = [prefix, route]
        .into_iter()
        .filter(|start| !start.is_empty())
        .chain([base_path])
        .find_map(|start| strip_segments(target, start))?;

    let slash = if rest.starts_with('/') { "" } else { "/" };
    Some(format!("{prefix}{slash}{rest}"))
}

/// Removes `start` from a target, if it ends at the boundary of a segment.
fn strip_segments<'t>(target: &'t str, start: &str) -> Option<&'t str> {
    target
        .strip_prefix(start)
        .filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#']))
}

/// Returns whether the `X-Forwarded-Prefix` of an outer proxy is a plain path, which can start a
/// URL of the same host.
fn is_outer_prefix(text: &str) -> bool {
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte));
    is_plain && text.starts_with('/') && !text.contains("//") && !text.contains("/.")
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
    fn a_location_with_utf_8_is_rewritten() {
        let location = HeaderValue::from_bytes("http://10.0.0.7:8080/café".as_bytes()).unwrap();
        let mut headers = HeaderMap::from_iter([(header::LOCATION, location)]);

        let mount = Mount::new("/function/app", None, false);
        mount.relocate(&mut headers, &replica("10.0.0.7:8080", None));

        assert_eq!(headers[header::LOCATION], "/function/app/café");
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
