//! Maps host, method and path to the routes that involve a function. Pure.

use http::uri::PathAndQuery;
use http::{Method, Version, header, request};
use slimfaas_model::host::{Host, HostRules};
use slimfaas_model::path::{self, RequestPath};

use crate::rejection::Rejection;

/// Methods that a function may be called with below a prefix. On its own host, only `CONNECT` is
/// rejected.
pub(crate) const FUNCTION_METHODS: &str = "GET, POST, PUT, DELETE, PATCH, HEAD, OPTIONS";

/// Path prefix of synchronous calls.
pub(crate) const FUNCTION_PREFIX: &str = "/function/";
pub(crate) const ASYNC_PREFIX: &str = "/async-function/";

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
/// Rejects a missing or malformed host, and hosts that two servers could interpret differently.
pub fn function_host(
    head: &request::Parts,
    rules: &HostRules,
) -> Result<Option<String>, Rejection> {
    const MALFORMED: Rejection =
        Rejection::BadRequest("the host is malformed: send a name or an address, and a port");
    let mut headers = head.headers.get_all(header::HOST).iter();
    let named = match (headers.next(), headers.next()) {
        (_, Some(_)) => return Err(Rejection::BadRequest("more than one Host header")),
        (None, None) if head.version == Version::HTTP_11 => {
            return Err(Rejection::BadRequest("no Host header"));
        }
        (value, None) => value
            .map(|value| value.to_str().ok().and_then(Host::parse).ok_or(MALFORMED))
            .transpose()?,
    };
    let target = head
        .uri
        .authority()
        .map(|authority| Host::parse(authority.as_str()).ok_or(MALFORMED))
        .transpose()?;
    let is_functions = |host: &Host<'_>| rules.function_labels(&host.name).is_some();
    // Among the gateway's own names the target outranks `Host` (RFC 9112 §3.2.2), since both lead
    // to the same routes.
    if let (Some(named), Some(target)) = (&named, &target)
        && named.name != target.name
        && (is_functions(named) || is_functions(target))
    {
        return Err(Rejection::BadRequest(
            "the Host header and the request's target name different hosts",
        ));
    }
    Ok(target
        .or(named)
        .filter(is_functions)
        .map(|host| host.name.into_owned()))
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
    host: Option<&'a str>,
    target: &'a PathAndQuery,
) -> Result<Route<'a>, Rejection> {
    let path = target.path();
    // Most paths are plain, and so are all their parts: one scan is enough.
    let is_plain = path::is_plain(path);
    if !is_plain && leaves_function(path, host.is_some()) {
        return Err(Rejection::NotFound);
    }
    if let Some(name) = host {
        check_host_call(method, path)?;
        let path = if is_plain {
            RequestPath::plain(path)
        } else {
            RequestPath::new(path)
        };
        return Ok(Route::Function(FunctionCall {
            name,
            is_by_host: true,
            path,
            path_offset: 0,
        }));
    }
    if let Some(rest) = path.strip_prefix(FUNCTION_PREFIX) {
        return function_call(method, path, rest, is_plain).map(Route::Function);
    }
    if let Some(rest) = path.strip_prefix(ASYNC_PREFIX) {
        return function_call(method, path, rest, is_plain).map(Route::Async);
    }
    if let Some(rest) = path.strip_prefix("/async-function-callback/") {
        let mut parts = rest.split('/');
        let (Some(name), Some(id), Some(status), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(Rejection::NotFound);
        };
        return allow(method, "POST")
            .map(|()| Route::Completion(CompletionReport { name, id, status }));
    }
    if let Some(rest) = path.strip_prefix("/publish-event/") {
        let FunctionCall {
            name,
            path,
            path_offset,
            ..
        } = function_call(method, path, rest, is_plain)?;
        return Ok(Route::Event(EventCall {
            event: Some(name),
            path,
            path_offset,
        }));
    }
    if path == "/events" {
        let call = EventCall {
            event: None,
            path: RequestPath::ROOT,
            path_offset: path.len(),
        };
        return allow(method, "POST").map(|()| Route::Event(call));
    }
    Ok(Route::GatewayApi)
}

/// Parses a function call. `rest` is the suffix of `path` that starts with the function's name.
pub(crate) fn function_call<'a>(
    method: &Method,
    path: &'a str,
    rest: &'a str,
    is_plain: bool,
) -> Result<FunctionCall<'a>, Rejection> {
    let name_end = rest.find('/').unwrap_or(rest.len());
    let (name, inner) = rest.split_at(name_end);
    if name.is_empty() {
        return Err(Rejection::NotFound);
    }
    // The methods of `FUNCTION_METHODS`, without searching the text for each request.
    if !matches!(
        *method,
        Method::GET
            | Method::POST
            | Method::PUT
            | Method::DELETE
            | Method::PATCH
            | Method::HEAD
            | Method::OPTIONS
    ) {
        return Err(Rejection::MethodNotAllowed {
            allow: FUNCTION_METHODS,
        });
    }
    let path_offset = path.len() - inner.len();
    let inner = if inner.is_empty() { "/" } else { inner };
    let path = if is_plain {
        RequestPath::plain(inner)
    } else {
        RequestPath::new(inner)
    };
    Ok(FunctionCall {
        name,
        is_by_host: false,
        path,
        path_offset,
    })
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
