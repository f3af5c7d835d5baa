//! Authorizes the receiver that a caller names for the result of its call. Pure.
//!
//! A callback to a function is an ordinary queued request with the permissions of the original
//! caller. The URL alone decides what the receiver is: a path names a function of this gateway, and
//! an absolute URL another server. The request's `Host` has no part in it.

use std::sync::Arc;

use http::uri::PathAndQuery;
use http::{Method, request};
use slimfaas_model::access::callback::{CallbackNetworks, CallbackUrl};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_registry::view::Function;

use super::visibility;
use crate::rejection::Rejection;
use crate::route::router::{self, FunctionCall, Route};
use crate::wire::headers::CALLBACK;

/// An authorized target of a callback.
pub enum CallbackReceiver {
    /// A function of this gateway.
    Function {
        /// The function.
        function: Arc<Function>,
        /// The start of the named path, such as `/function/ship`.
        route: String,
        /// The path and query that it receives.
        target: String,
        /// The original caller is internal to it.
        is_internal: bool,
    },
    /// Another server, by its URL.
    Server(String),
}

/// The reason why a value of `X-Callback-Url` is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallbackDenied {
    #[error("the URL is not below an entry of SlimFaas/CallbackUrls")]
    NotListed,
    #[error("there is no such function")]
    UnknownFunction,
    #[error("a path must start with /function/NAME")]
    NotAFunctionPath,
    #[error("the address is not allowed: see SlimFaas__Queue__CallbackNetworks")]
    Address,
}

impl From<CallbackDenied> for Rejection {
    fn from(reason: CallbackDenied) -> Self {
        Self::Invalid(format!("X-Callback-Url: {reason}"))
    }
}

/// The facts that decide which receivers a call may name.
pub(crate) struct CallbackPolicy<'a> {
    pub(crate) caller: &'a Caller,
    /// The `SlimFaas/CallbackUrls` of the called function or job.
    pub(crate) prefixes: &'a [CallbackUrl],
    pub(crate) networks: &'a CallbackNetworks,
}

impl CallbackPolicy<'_> {
    /// Authorizes the value of `X-Callback-Url`. `lookup` finds a function by its name.
    pub(crate) fn authorize(
        &self,
        url: &CallbackUrl,
        lookup: impl FnOnce(&str) -> Option<Arc<Function>>,
    ) -> Result<CallbackReceiver, CallbackDenied> {
        if !is_listed(url, self.prefixes) {
            return Err(CallbackDenied::NotListed);
        }

        if let Some(origin) = &url.origin {
            if !may_connect(origin, self.networks) {
                return Err(CallbackDenied::Address);
            }
            return Ok(CallbackReceiver::Server(url.to_string()));
        }

        let target = router::target_of(&url.uri);
        let function_host = None;
        let route = router::route(&Method::POST, function_host, &target);
        let Ok(Route::Function(call) | Route::Async(call)) = route else {
            return Err(CallbackDenied::NotAFunctionPath);
        };
        let function = lookup(call.name).ok_or(CallbackDenied::UnknownFunction)?;
        self.authorize_function(function, &call, &target)
    }

    fn authorize_function(
        &self,
        function: Arc<Function>,
        call: &FunctionCall<'_>,
        target: &PathAndQuery,
    ) -> Result<CallbackReceiver, CallbackDenied> {
        let is_internal = visibility::is_internal(self.caller, &function.id, &function.spec);
        if !is_internal && visibility::of_path(&function.spec, &call.path) == Visibility::Private {
            // A private function must look like one that does not exist.
            return Err(CallbackDenied::UnknownFunction);
        }

        let (route, inner) = target.as_str().split_at(call.path_offset);
        let target = if inner.starts_with('/') {
            inner.to_owned()
        } else {
            format!("/{inner}")
        };
        Ok(CallbackReceiver::Function {
            function,
            route: route.to_owned(),
            target,
            is_internal,
        })
    }
}

/// Returns whether `url` is below an entry of `SlimFaas/CallbackUrls`.
pub(super) fn is_listed(url: &CallbackUrl, prefixes: &[CallbackUrl]) -> bool {
    prefixes.iter().any(|prefix| url.is_below(prefix))
}

/// Returns false if `origin` has an IP address that is not allowed. A host name is checked each
/// time it is resolved.
pub(crate) fn may_connect(origin: &BaseUrl, networks: &CallbackNetworks) -> bool {
    match origin.address {
        Address::Socket(address) => networks.allows(address.ip()),
        Address::Host(..) => true,
    }
}

/// Rejects a request that is itself a result callback, unless it is for a function.
pub(crate) fn confine<'a>(head: &request::Parts, route: Route<'a>) -> Result<Route<'a>, Rejection> {
    let is_for_gateway = matches!(route, Route::GatewayApi | Route::Completion(_));
    if is_for_gateway && head.headers.contains_key(CALLBACK) {
        return Err(Rejection::NotFound);
    }
    Ok(route)
}
