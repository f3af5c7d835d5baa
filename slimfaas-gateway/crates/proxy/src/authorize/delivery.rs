//! Authorizes each attempt to deliver a queued request or an event, and its redirects, by the
//! function's current rules and the identity of the original caller. Pure.

use slimfaas_model::callback::CallbackUrl;
use slimfaas_model::caller::Caller;
use slimfaas_model::path::RequestPath;
use slimfaas_model::visibility::Visibility;
use slimfaas_registry::view::Function;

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
    /// The function that has produced the result does not allow this receiver.
    #[error("the URL is no longer below an entry of the function's SlimFaas/CallbackUrls")]
    CallbackNotListed,
    /// The operator does not allow the receiver's address.
    #[error("the address is no longer allowed: see SlimFaas__Queue__CallbackNetworks")]
    CallbackAddress,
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
            return Err(DeliveryDenied::Private);
        }
        Ok(Self(DeliveryScope::Function {
            function,
            originator,
        }))
    }

    /// Authorizes an event for an external subscriber. A private one accepts the internal callers
    /// of the gateway's namespace. These rules cannot change while the gateway runs.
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

/// Parses the receiver of a stored callback, and checks that `source`, the function that has
/// produced the result, still lists it. A function that was removed lists nothing.
pub(crate) fn authorize_callback(
    source: Option<&Function>,
    receiver: &str,
) -> Result<CallbackUrl, DeliveryDenied> {
    let (Some(source), Some(url)) = (source, CallbackUrl::parse(receiver)) else {
        return Err(DeliveryDenied::CallbackNotListed);
    };
    if !super::callback_url::is_listed(&url, &source.spec.durable.callback_urls) {
        return Err(DeliveryDenied::CallbackNotListed);
    }
    Ok(url)
}
