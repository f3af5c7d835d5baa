//! Carries the permissions of the original caller to a delivery and its redirects. Pure.

use slimfaas_model::caller::Caller;
use slimfaas_model::path::RequestPath;
use slimfaas_model::visibility::Visibility;
use slimfaas_registry::view::Function;

use super::call::AuthorizedCall;
use super::visibility;

/// Proof that a queued request or an event may be delivered. It also decides to which paths a
/// redirect may lead.
#[derive(Clone, Copy)]
pub(crate) struct AuthorizedDelivery<'a>(DeliveryScope<'a>);

#[derive(Clone, Copy)]
enum DeliveryScope<'a> {
    Queued {
        function: &'a Function,
        is_internal: bool,
    },
    Event {
        function: &'a Function,
        publisher: &'a Caller,
    },
    External,
}

impl<'a> AuthorizedDelivery<'a> {
    /// Restores the permissions of a queued request. Its path was authorized before it was stored,
    /// and the store has recorded whether its caller `is_internal`.
    pub(crate) fn queued(function: &'a Function, is_internal: bool) -> Self {
        Self(DeliveryScope::Queued {
            function,
            is_internal,
        })
    }

    /// Extends the result of [`AuthorizedCall::event`] to the deliveries of the event.
    pub(crate) fn event(subscriber: &'a AuthorizedCall, publisher: &'a Caller) -> Self {
        Self(DeliveryScope::Event {
            function: subscriber.function(),
            publisher,
        })
    }

    /// Authorizes an event for an external subscriber. A private one accepts the internal callers
    /// of the gateway's namespace.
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
            DeliveryScope::Queued { function, .. } | DeliveryScope::Event { function, .. } => {
                Some(function)
            }
            DeliveryScope::External => None,
        }
    }

    /// Returns whether the original caller could have sent its request to `path` directly.
    pub(crate) fn allows_redirect(self, path: &RequestPath<'_>) -> bool {
        match self.0 {
            DeliveryScope::Queued {
                function,
                is_internal,
            } => is_internal || visibility::of_path(&function.spec, path) == Visibility::Public,
            DeliveryScope::Event {
                function,
                publisher,
            } => {
                // If the subscription is private, the publisher is internal and may reach every
                // path.
                let required = visibility::of_event(&function.spec, Visibility::Public, path);
                visibility::allows(required, publisher, &function.id, &function.spec)
            }
            DeliveryScope::External => true,
        }
    }
}
