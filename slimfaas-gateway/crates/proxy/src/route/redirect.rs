//! Decides where a delivery is repeated after a redirect. Pure.
//!
//! The result is a path on the replica that sent the redirect, so no `Location` can steer the
//! gateway to another host.

use http::Uri;
use slimfaas_model::access::path::{self, RequestPath};
use slimfaas_model::function::FunctionId;

use super::router::{ASYNC_PREFIX, FUNCTION_PREFIX};

/// Maximum number of redirects in one attempt. Each sends the body again.
pub(crate) const REDIRECTS_MAX: usize = 5;

/// The reason why a redirect is not followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RedirectError {
    #[error(
        "the handler may not have run (call the final path, or respond with 2xx or 303 when done)"
    )]
    NotRepeatable,
    #[error("more than {REDIRECTS_MAX} redirects (check the function for a redirect loop)")]
    TooMany,
    #[error("the redirect is not a valid URL")]
    Invalid,
    #[error("the redirect leaves the function (call its target directly)")]
    LeavesFunction,
    #[error("the redirect leads to a private path, and the caller was not internal")]
    Private,
}

/// A predicate for the function's paths that the original caller may call.
pub(crate) type MayCall<'a> = &'a dyn Fn(&RequestPath<'_>) -> bool;

/// The locations to which a delivery may be redirected.
pub(crate) struct RedirectScope<'a> {
    /// The called function; `None` for an external subscriber.
    pub(crate) function: Option<&'a FunctionId>,
    /// The request's `Host` and `X-Forwarded-Host`, from which frameworks build their own URLs.
    pub(crate) hosts: [Option<&'a str>; 2],
    /// The endpoint's base path, which may be empty.
    pub(crate) base_path: &'a str,
    pub(crate) may_call: MayCall<'a>,
}

impl RedirectScope<'_> {
    /// Resolves `location` against the path that was requested (RFC 3986 §5.2), and returns the
    /// next request target. Both include the base path.
    pub(crate) fn resolve(&self, requested: &str, location: &str) -> Result<Uri, RedirectError> {
        let (location, _fragment) = split_before(location, '#');
        if location.is_empty() {
            return Err(RedirectError::Invalid);
        }
        let (reference, query) = split_before(location, '?');
        let path = remove_dot_segments(&self.absolute_path(requested, reference)?);

        let inner = match self.inner_path(&path) {
            Some(inner) if !path::climbs_above(0, inner) => inner,
            _ => return Err(RedirectError::LeavesFunction),
        };
        if !(self.may_call)(&RequestPath::new(or_root(inner))) {
            return Err(RedirectError::Private);
        }

        let path = format!("{}{inner}", self.base_path);
        Uri::try_from(format!("{}{query}", or_root(&path)))
            .map_err(|_invalid| RedirectError::Invalid)
    }

    /// Returns the path of a URI reference without a query, unless it names another host.
    fn absolute_path(&self, requested: &str, reference: &str) -> Result<String, RedirectError> {
        // Behind an ingress, frameworks take `https` from `X-Forwarded-Proto`.
        let mut schemes = ["http://", "https://", "//"].into_iter();
        if let Some(rest) = schemes.find_map(|scheme| reference.strip_prefix(scheme)) {
            let (host, path) = split_before(rest, '/');
            if !self.has_host(host) {
                return Err(RedirectError::LeavesFunction);
            }
            return Ok(or_root(path).to_owned());
        }

        match split_before(reference, '/') {
            ("", "") => Ok(requested.to_owned()),
            ("", path) => Ok(path.to_owned()),
            (scheme, _) if scheme.contains(':') => Err(RedirectError::LeavesFunction),
            _ => {
                let (directory, _file) = requested.rsplit_once('/').unwrap_or_default();
                Ok(format!("{directory}/{reference}"))
            }
        }
    }

    fn has_host(&self, host: &str) -> bool {
        let host = without_default_port(host);
        let mut allowed = self.hosts.into_iter().flatten().map(without_default_port);
        allowed.any(|allowed| allowed.eq_ignore_ascii_case(host))
    }

    /// Removes the base path, or the function's prefix on the gateway. `None`: the path is outside
    /// the function.
    fn inner_path<'p>(&self, path: &'p str) -> Option<&'p str> {
        let below_base = path
            .strip_prefix(self.base_path)
            .filter(|rest| rest.is_empty() || rest.starts_with('/'));
        let routed = path
            .strip_prefix(FUNCTION_PREFIX)
            .or_else(|| path.strip_prefix(ASYNC_PREFIX));
        let (Some(routed), Some(function)) = (routed, self.function) else {
            return below_base;
        };

        let (name, inner) = split_before(routed, '/');
        let is_same_function = name == &*function.name
            || name.rsplit_once('.') == Some((&*function.name, &*function.namespace));
        is_same_function.then_some(inner)
    }
}

fn split_before(text: &str, separator: char) -> (&str, &str) {
    text.split_at(text.find(separator).unwrap_or(text.len()))
}

fn or_root(path: &str) -> &str {
    if path.is_empty() { "/" } else { path }
}

fn without_default_port(host: &str) -> &str {
    host.strip_suffix(":80")
        .or_else(|| host.strip_suffix(":443"))
        .unwrap_or(host)
}

/// Resolves `.` and `..` in a path that starts with a slash (RFC 3986 §5.2.4).
fn remove_dot_segments(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path[1..].split_inclusive('/') {
        match segment {
            "." | "./" => {}
            ".." | "../" => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    format!("/{}", segments.concat())
}

#[cfg(test)]
mod tests {
    use slimfaas_model::access::path::PathPrefix;

    use super::RedirectError::{Invalid, LeavesFunction, Private};
    use super::*;

    /// Redirects a request for `/v1/items` of the function `app`, whose caller may not call
    /// `/admin`.
    #[track_caller]
    fn check(base_path: &str, location: &str, expected: Result<&str, RedirectError>) {
        let function = FunctionId::new("shop", "app");
        let hosts = [Some("10.0.0.7:80"), Some("api.example.com")];
        let scope = RedirectScope {
            function: Some(&function),
            hosts,
            base_path,
            may_call: &|path| !path.may_be_below(&PathPrefix::new("/admin")),
        };

        let target = scope.resolve(&format!("{base_path}/v1/items"), location);
        assert_eq!(
            target.map(|target| target.to_string()),
            expected.map(str::to_owned),
            "{location}"
        );
    }

    #[test]
    fn resolves_locations_within_the_function() {
        check("", "/v1/items/?a=/../b#top", Ok("/v1/items/?a=/../b"));
        check("", "items/", Ok("/v1/items/"));
        check("", "../v2/./items", Ok("/v2/items"));
        check("", "../../..", Ok("/"));
        check("", "?page=1", Ok("/v1/items?page=1"));
        check("", "http://10.0.0.7:80/x", Ok("/x"));
        check("", "//10.0.0.7?a", Ok("/?a"));
        check("", "https://API.example.com/x", Ok("/x"));
        check("", "https://api.example.com/function/app/x", Ok("/x"));
        check("", "/async-function/app.shop", Ok("/"));
        check("/base", "items/", Ok("/base/v1/items/"));
        check("/base", "/base", Ok("/base"));
        check("/base", "/function/app/x", Ok("/base/x"));
    }

    #[test]
    fn rejects_locations_outside_the_function() {
        check("", "http://169.254.169.254/", Err(LeavesFunction));
        check("", "//10.0.0.7:81/x", Err(LeavesFunction));
        check("", "http://10.0.0.7:80@evil.example/", Err(LeavesFunction));
        check("", "file:///etc/passwd", Err(LeavesFunction));
        check("", "/function/app.bank/x", Err(LeavesFunction));
        check("", "/function/app/../other/x", Err(LeavesFunction));
        check("/base", "/basement", Err(LeavesFunction));
        check("/base", "../../other", Err(LeavesFunction));
        check("/base", "/base/%2e%2e/other", Err(LeavesFunction));
        check("", "", Err(Invalid));
        check("", "/a b", Err(Invalid));
    }

    #[test]
    fn rejects_private_paths_in_any_spelling() {
        for location in [
            "/admin",
            "../admin/x",
            "/%61dmin",
            "/x/%2e%2e/admin",
            "/function/app/ADMIN",
        ] {
            check("", location, Err(Private));
        }
        check("/base", "/base/admin", Err(Private));
    }
}
