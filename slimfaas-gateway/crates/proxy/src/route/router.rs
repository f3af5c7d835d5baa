//! Maps host, method and path to the routes that involve a function. Pure.

use http::uri::PathAndQuery;
use http::{Method, Uri, Version, header, request};
use slimfaas_model::access::path::{self, RequestPath};
use slimfaas_model::net::host::{Host, HostRules};

use crate::rejection::Rejection;

/// Methods that a function may be called with below a prefix. On its own host, only `CONNECT` is
/// rejected.
pub(crate) const FUNCTION_METHODS: &str = "GET, POST, PUT, DELETE, PATCH, HEAD, OPTIONS";

/// Path prefix of synchronous calls.
pub(crate) const FUNCTION_PREFIX: &str = "/function/";
pub(crate) const ASYNC_PREFIX: &str = "/async-function/";
const COMPLETION_PREFIX: &str = "/async-function-callback/";
const EVENT_PREFIX: &str = "/publish-event/";
/// Path for events that carry their name in the headers or the body.
const EVENTS_PATH: &str = "/events";

const MALFORMED_HOST: Rejection =
    Rejection::BadRequest("the host is malformed: send a name or an address, and a port");

const NO_PATH: Rejection =
    Rejection::BadRequest("the request's target has no path: start it with a slash");

/// The destination of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route<'a> {
    /// A synchronous call.
    Function(FunctionCall<'a>),
    /// A call that is queued and delivered later.
    Async(FunctionCall<'a>),
    /// A function's report on a queued request that it had accepted with 202.
    Completion(CompletionReport<'a>),
    /// An event for all subscribers.
    Event(EventCall<'a>),
    /// Any other path. [`crate::GatewayApi`] answers or rejects it.
    GatewayApi,
}

/// A call of `/function/{name}{path}{?query}`, the same below `/async-function`, or any request for
/// a function's host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FunctionCall<'a> {
    /// The function, as `name` or `name.namespace`, or its host name.
    pub name: &'a str,
    /// `name` is a host name.
    pub is_by_host: bool,
    /// The path that the function receives, without the query.
    pub path: RequestPath<'a>,
    /// Byte offset of `path` in the request's path.
    pub path_offset: usize,
}

/// A request for `/async-function-callback/{name}/{id}/{status}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompletionReport<'a> {
    /// The function, as `name` or `name.namespace`.
    pub name: &'a str,
    /// Id of the queued request.
    pub id: &'a str,
    /// The result: `success`, or anything else for a failure.
    pub status: &'a str,
}

/// A request for `/publish-event/{event}{path}{?query}` or `/events{?query}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventCall<'a> {
    /// The percent-encoded event name; `None` if the CloudEvent's type is the name.
    pub event: Option<&'a str>,
    /// The path that subscribers receive, without the query.
    pub path: RequestPath<'a>,
    /// Byte offset of `path` in the request's path.
    pub path_offset: usize,
}

/// Leading segments that no `..` may leave: the kind of route and the function. Otherwise a path
/// that an ingress allowed for one function could reach another one.
const ROOT_SEGMENTS: usize = 2;

/// Returns the normalized host name of a request, if it belongs to functions. `X-Forwarded-Host`
/// has no effect.
///
/// # Errors
///
/// Rejects a missing or malformed host, hosts that two servers could interpret differently, and a
/// target that is only a host.
pub fn function_host(
    head: &request::Parts,
    rules: &HostRules,
) -> Result<Option<String>, Rejection> {
    let in_header = host_header(head)?;
    let in_target = match head.uri.authority() {
        // Only `CONNECT` may have this form (RFC 9112 §3.2.3), but hyper accepts any method.
        Some(_) if head.uri.path_and_query().is_none() && head.method != Method::CONNECT => {
            return Err(NO_PATH);
        }
        Some(authority) => Some(Host::parse(authority.as_str()).ok_or(MALFORMED_HOST)?),
        None => None,
    };

    // If the two names differ, an ingress may have checked one while the gateway routes by the
    // other. That is harmless among the gateway's own names, which all have the same routes, so
    // there the target outranks `Host` (RFC 9112 §3.2.2).
    if let (Some(header), Some(target)) = (&in_header, &in_target)
        && header.name != target.name
        && (belongs_to_functions(header, rules) || belongs_to_functions(target, rules))
    {
        return Err(Rejection::BadRequest(
            "the Host header and the request's target name different hosts",
        ));
    }

    match in_target.or(in_header) {
        Some(host) if belongs_to_functions(&host, rules) => Ok(Some(host.name.into_owned())),
        _ => Ok(None),
    }
}

/// Returns the host by which the client has called the gateway.
pub(crate) fn called_host(head: &request::Parts) -> Option<Host<'_>> {
    match head.uri.authority() {
        Some(authority) => Host::parse(authority.as_str()),
        None => host_header(head).ok()?,
    }
}

/// Parses `Host`, which only HTTP/1.1 requires.
fn host_header(head: &request::Parts) -> Result<Option<Host<'_>>, Rejection> {
    let mut values = head.headers.get_all(header::HOST).iter();
    let Some(value) = values.next() else {
        return match head.version {
            Version::HTTP_11 => Err(Rejection::BadRequest("no Host header")),
            _ => Ok(None),
        };
    };
    if values.next().is_some() {
        return Err(Rejection::BadRequest("more than one Host header"));
    }

    let host = value.to_str().ok().and_then(Host::parse);
    host.map(Some).ok_or(MALFORMED_HOST)
}

fn belongs_to_functions(host: &Host<'_>, rules: &HostRules) -> bool {
    rules.function_labels(&host.name).is_some()
}

/// Returns the path and query of a URI; `/` if it has neither.
pub(crate) fn target_of(uri: &Uri) -> PathAndQuery {
    match uri.path_and_query() {
        Some(target) => target.clone(),
        None => PathAndQuery::from_static("/"),
    }
}

/// Returns the path by which a route of the gateway itself is matched: without one trailing slash,
/// as in ASP.NET. The path of a function is never changed.
pub fn own_path(path: &str) -> &str {
    match path.strip_suffix('/') {
        Some(trimmed) if !trimmed.is_empty() && !trimmed.ends_with('/') => trimmed,
        _ => path,
    }
}

/// Returns whether a `..` in a path that is not plain could leave the function, or the base path of
/// its URL.
pub(crate) fn leaves_function(path: &str, is_by_host: bool) -> bool {
    path::climbs_above(if is_by_host { 0 } else { ROOT_SEGMENTS }, path)
}

/// Finds the route of a request, given the result of [`function_host`]. Routes are case sensitive
/// and not percent-decoded.
///
/// # Errors
///
/// Rejects incomplete paths, paths whose `..` leaves the function, and methods that the route does
/// not support.
pub fn route<'a>(
    method: &Method,
    function_host: Option<&'a str>,
    target: &'a PathAndQuery,
) -> Result<Route<'a>, Rejection> {
    let path = target.path();
    // Most paths are plain, meaning that they need no normalization. Their suffixes are too, so
    // `parse_path` need not scan them again.
    let is_plain = path::is_plain(path);
    if !is_plain && leaves_function(path, function_host.is_some()) {
        return Err(Rejection::NotFound);
    }
    let parse_path = if is_plain {
        RequestPath::plain
    } else {
        RequestPath::new
    };

    if let Some(name) = function_host {
        check_host_call(method, path)?;
        if target.as_str().starts_with('?') {
            check_room_for_slash(target)?;
        }
        return Ok(Route::Function(FunctionCall {
            name,
            is_by_host: true,
            path: parse_path(path),
            path_offset: 0,
        }));
    }

    if let Some(rest) = path.strip_prefix(FUNCTION_PREFIX) {
        return function_call(method, path, rest, parse_path).map(Route::Function);
    }
    if let Some(rest) = path.strip_prefix(ASYNC_PREFIX) {
        return function_call(method, path, rest, parse_path).map(Route::Async);
    }
    if let Some(rest) = own_path(path).strip_prefix(COMPLETION_PREFIX) {
        return completion_report(method, rest).map(Route::Completion);
    }

    if let Some(rest) = path.strip_prefix(EVENT_PREFIX) {
        // An event's path has the same form as a call's: a name, and then the path to forward.
        let call = function_call(method, path, rest, parse_path)?;
        return Ok(Route::Event(EventCall {
            event: Some(call.name),
            path: call.path,
            path_offset: call.path_offset,
        }));
    }
    if own_path(path) == EVENTS_PATH {
        // The name of the event is in the headers or the body.
        allow(method, "POST")?;
        return Ok(Route::Event(EventCall {
            event: None,
            path: RequestPath::ROOT,
            path_offset: path.len(),
        }));
    }

    Ok(Route::GatewayApi)
}

/// Parses `{name}/{id}/{status}`.
fn completion_report<'a>(
    method: &Method,
    rest: &'a str,
) -> Result<CompletionReport<'a>, Rejection> {
    let mut parts = rest.split('/');
    let (Some(name), Some(id), Some(status), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return Err(Rejection::NotFound);
    };

    allow(method, "POST")?;
    Ok(CompletionReport { name, id, status })
}

/// Parses a function call. `rest` is the suffix of `path` that starts with the function's name.
fn function_call<'a>(
    method: &Method,
    path: &'a str,
    rest: &'a str,
    parse_path: fn(&'a str) -> RequestPath<'a>,
) -> Result<FunctionCall<'a>, Rejection> {
    let name = called_name(method, rest)?;
    let inner = &rest[name.len()..];
    Ok(FunctionCall {
        name,
        is_by_host: false,
        path: parse_path(if inner.is_empty() { "/" } else { inner }),
        path_offset: path.len() - inner.len(),
    })
}

/// Returns the function's name at the start of `rest`, if it may be called with `method`.
pub(crate) fn called_name<'a>(method: &Method, rest: &'a str) -> Result<&'a str, Rejection> {
    let name = &rest[..rest.find('/').unwrap_or(rest.len())];
    if name.is_empty() {
        return Err(Rejection::NotFound);
    }

    // The methods of `FUNCTION_METHODS`, without searching the text for each request.
    match *method {
        Method::GET
        | Method::POST
        | Method::PUT
        | Method::DELETE
        | Method::PATCH
        | Method::HEAD
        | Method::OPTIONS => Ok(name),
        _ => Err(Rejection::MethodNotAllowed {
            allow: FUNCTION_METHODS,
        }),
    }
}

/// Rejects the requests for a function's host that have no path: `CONNECT` and `OPTIONS *`.
pub(crate) fn check_host_call(method: &Method, path: &str) -> Result<(), Rejection> {
    if *method == Method::CONNECT {
        return Err(Rejection::MethodNotAllowed {
            allow: FUNCTION_METHODS,
        });
    }
    if path.starts_with('/') {
        Ok(())
    } else {
        Err(Rejection::NotFound)
    }
}

/// Checks that a target without a path stays valid with the slash that forwarding prepends.
#[cold]
fn check_room_for_slash(target: &PathAndQuery) -> Result<(), Rejection> {
    match PathAndQuery::try_from(format!("/{}", target.as_str())) {
        Ok(_) => Ok(()),
        Err(_too_long) => Err(Rejection::TargetTooLong),
    }
}

/// Checks `method` against a list such as `GET, HEAD`.
///
/// # Errors
///
/// Returns [`Rejection::MethodNotAllowed`] if the method is not listed.
pub fn allow(method: &Method, allowed: &'static str) -> Result<(), Rejection> {
    if allowed.split(", ").any(|name| name == method.as_str()) {
        Ok(())
    } else {
        Err(Rejection::MethodNotAllowed { allow: allowed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_a_target_that_has_no_room_for_its_missing_slash() {
        for (start, bytes, expected) in [
            ("?", 65_533, None),
            ("?", 65_534, Some(Rejection::TargetTooLong)),
            ("/?", 65_534, None),
        ] {
            let target = PathAndQuery::try_from(format!("{start:a<bytes$}")).unwrap();

            let rejection = route(&Method::GET, Some("shop.apps.example"), &target).err();
            assert_eq!(rejection, expected, "{start}, {bytes}");
        }
    }
}
