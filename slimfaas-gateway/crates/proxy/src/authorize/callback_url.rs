//! Authorizes the receiver that a caller names for the result of its call. Pure.
//!
//! A callback to a function is an ordinary queued request with the permissions of the original
//! caller.

use std::sync::Arc;

use http::uri::PathAndQuery;
use http::{Method, request};
use slimfaas_model::address::Address;
use slimfaas_model::callback::{CallbackNetworks, CallbackUrl};
use slimfaas_model::caller::Caller;
use slimfaas_model::visibility::Visibility;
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
    #[error("the URL is not below an entry of the function's SlimFaas/CallbackUrls")]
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
    /// The request's `Host`. A URL with this authority is a path on the gateway.
    pub(crate) host: &'a [u8],
    /// The called function's `SlimFaas/CallbackUrls`.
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
        let target = router::target_of(&url.uri);
        let is_gateway = self.points_to_gateway(url);
        let is_allowed =
            (is_gateway && self.allowlist_has_path(&target)) || self.allowlist_has_url(url);
        if !is_allowed {
            return Err(CallbackDenied::NotListed);
        }

        // A function behind this gateway is recognized by the path alone.
        let function_host = None;
        let route = router::route(&Method::POST, function_host, &target);
        if is_gateway && let Ok(Route::Function(call) | Route::Async(call)) = route {
            let function = lookup(call.name).ok_or(CallbackDenied::UnknownFunction)?;
            return self.authorize_function(function, &call, &target);
        }

        // Any other receiver needs an absolute URL. An IP address is checked here, and a host name
        // each time it is resolved.
        let origin = url
            .origin
            .as_ref()
            .ok_or(CallbackDenied::NotAFunctionPath)?;
        if let Address::Socket(address) = origin.address
            && !self.networks.allows(address.ip())
        {
            return Err(CallbackDenied::Address);
        }
        Ok(CallbackReceiver::Server(url.to_string()))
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

        let inner = &target.as_str()[call.path_offset..];
        let target = if inner.starts_with('/') {
            inner.to_owned()
        } else {
            format!("/{inner}")
        };
        Ok(CallbackReceiver::Function {
            function,
            target,
            is_internal,
        })
    }

    fn points_to_gateway(&self, url: &CallbackUrl) -> bool {
        match url.uri.authority() {
            Some(authority) => self
                .host
                .eq_ignore_ascii_case(authority.as_str().as_bytes()),
            None => true,
        }
    }

    fn allowlist_has_url(&self, url: &CallbackUrl) -> bool {
        self.prefixes.iter().any(|prefix| url.is_below(prefix))
    }

    fn allowlist_has_path(&self, target: &PathAndQuery) -> bool {
        CallbackUrl::parse(target.as_str()).is_some_and(|path| self.allowlist_has_url(&path))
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
