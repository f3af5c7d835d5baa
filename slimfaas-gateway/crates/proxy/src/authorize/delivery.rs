//! Authorizes each attempt to deliver a queued request or an event, and its redirects, by the
//! function's current rules and the identity of the original caller. Pure.

use slimfaas_config::annotations::has_invalid_access_rules;
use slimfaas_model::access::callback::CallbackUrl;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::function::FunctionId;
use slimfaas_registry::view::{Function, View};

use super::visibility;

/// The reason why accepted work is not delivered. Dead letters show the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryDenied {
    /// The caller may not use the path or the subscription.
    #[error("the function, path or subscription is private now, and the caller is not internal")]
    Private,
    /// The function takes no HTTP requests.
    #[error("the function is a TCP function now, and receives no HTTP requests")]
    Tcp,
    /// The function or job that has produced the result does not allow this receiver.
    #[error("the URL is no longer below an entry of SlimFaas/CallbackUrls")]
    CallbackNotListed,
    /// The function or job that has produced the result does not exist.
    #[error("the function or job whose result the callback carries was removed")]
    SourceRemoved,
    /// The gateway cannot tell what the function's owner allows, so the work must wait.
    #[error("the function's access rules are invalid, or are not listed yet")]
    RulesUnknown,
}

impl DeliveryDenied {
    /// Returns this denial by the rules of `function`, unless they may be the fallback for a typo.
    fn unless_mistyped(self, function: &Function) -> Self {
        if has_invalid_access_rules(&function.spec, &function.problems) {
            Self::RulesUnknown
        } else {
            self
        }
    }
}

/// The original sender of a request, and its way in.
#[derive(Clone, Copy)]
pub(crate) struct Originator<'a> {
    pub(crate) caller: &'a Caller,
    /// The name of the event; `None` for a call.
    pub(crate) event: Option<&'a str>,
}

impl Originator<'_> {
    /// Returns whether the caller could send its request to `path` now.
    fn may_reach(self, function: &Function, path: &RequestPath<'_>) -> bool {
        let spec = &function.spec;
        let mut subscriptions = spec
            .subscribe_events
            .iter()
            .filter(|subscription| Some(subscription.event.as_str()) == self.event)
            .peekable();

        // An event whose subscription was removed needs the permission of a call.
        if subscriptions.peek().is_none() {
            let required = visibility::of_path(spec, path);
            return visibility::allows(required, self.caller, &function.id, spec);
        }

        subscriptions.any(|subscription| {
            let required = visibility::of_event(spec, subscription.visibility, path);
            visibility::allows(required, self.caller, &function.id, spec)
        })
    }
}

/// Proof that one attempt may be sent. It also decides to which paths a redirect may lead.
#[derive(Clone, Copy)]
pub(crate) struct AuthorizedDelivery<'a>(DeliveryScope<'a>);

#[derive(Clone, Copy)]
enum DeliveryScope<'a> {
    Function {
        function: &'a Function,
        originator: Originator<'a>,
    },
    External,
}

impl<'a> AuthorizedDelivery<'a> {
    /// Authorizes an attempt. `function` must come from the current view.
    pub(crate) fn new(
        function: &'a Function,
        originator: Originator<'a>,
        path: &RequestPath<'_>,
    ) -> Result<Self, DeliveryDenied> {
        // A database may take parts of an HTTP request for commands.
        if function.spec.is_tcp {
            return Err(DeliveryDenied::Tcp);
        }
        if !originator.may_reach(function, path) {
            return Err(DeliveryDenied::Private.unless_mistyped(function));
        }
        Ok(Self(DeliveryScope::Function {
            function,
            originator,
        }))
    }

    /// Authorizes an event for an external subscriber. A private subscriber accepts only callers
    /// that are internal to the gateway's namespace. These rules are fixed while the gateway runs.
    pub(crate) fn external(
        subscription: Visibility,
        publisher: &Caller,
        gateway_namespace: &str,
    ) -> Option<Self> {
        if subscription == Visibility::Private
            && !visibility::is_inside(publisher, gateway_namespace)
        {
            return None;
        }
        Some(Self(DeliveryScope::External))
    }

    /// Returns the receiving function, or `None` for an external subscriber.
    pub(crate) fn function(self) -> Option<&'a Function> {
        match self.0 {
            DeliveryScope::Function { function, .. } => Some(function),
            DeliveryScope::External => None,
        }
    }

    /// Returns whether the original caller could have sent its request to `path` directly.
    pub(crate) fn allows_redirect(self, path: &RequestPath<'_>) -> bool {
        match self.0 {
            DeliveryScope::Function {
                function,
                originator,
            } => originator.may_reach(function, path),
            DeliveryScope::External => true,
        }
    }
}

/// The current definitions of jobs, which the registry does not have.
pub trait JobRules: Send + Sync {
    /// Parses the receiver of a stored callback of `job`.
    ///
    /// # Errors
    ///
    /// Fails unless the job still lists that receiver.
    fn authorize_callback(
        &self,
        job: &FunctionId,
        receiver: &str,
    ) -> Result<CallbackUrl, DeliveryDenied>;
}

/// Parses the receiver of a stored callback, and checks that `source`, the function that has
/// produced the result, still lists it.
pub(crate) fn authorize_callback(
    view: &View,
    source: &FunctionId,
    receiver: &str,
) -> Result<CallbackUrl, DeliveryDenied> {
    let source = match view.routed_function(source) {
        Some(function) => function,
        None if view.listing().covers(&source.namespace) => {
            return Err(DeliveryDenied::SourceRemoved);
        }
        None => return Err(DeliveryDenied::RulesUnknown),
    };

    match CallbackUrl::parse(receiver) {
        Some(url) if super::callback_url::is_listed(&url, &source.spec.durable.callback_urls) => {
            Ok(url)
        }
        _ => Err(DeliveryDenied::CallbackNotListed.unless_mistyped(source)),
    }
}
