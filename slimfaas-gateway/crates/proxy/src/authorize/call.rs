//! Authorizes requests for a function. Pure.
//!
//! Identifying a caller may take milliseconds, so a call is decided in two steps:
//! [`AuthorizedCall::public`] needs no caller, and [`AuthorizedCall::internal`] decides the rest.

use std::sync::Arc;

use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::access::visibility::{SubscriptionMode, Visibility};
use slimfaas_registry::view::Function;

use super::visibility;
use crate::rejection::Rejection;

/// The party for which a connection carries one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestSender {
    /// The workload at the other end of the connection.
    Peer,
    /// A web page of another origin, in a browser of that workload.
    ForeignPage,
    /// The client of a proxy, or the caller behind a result callback. It is external whatever the
    /// connection's identity.
    Relayed,
    /// A user whom the port's guard has authorized.
    Operator,
}

/// Proof that a request may reach its function. It is unrelated to the permits of concurrency
/// limits.
#[derive(Clone)]
pub(crate) struct AuthorizedCall {
    pub(super) function: Arc<Function>,
    /// The sender by which the call is authorized again if the rules change while it waits.
    sender: RequestSender,
}

impl AuthorizedCall {
    /// Authorizes any caller if the path is public. The path is parsed only if the function has
    /// private ones.
    #[inline]
    pub(crate) fn public<'p>(
        function: &Arc<Function>,
        path: impl FnOnce() -> RequestPath<'p>,
    ) -> Option<Self> {
        let spec = &function.spec;
        if spec.has_private_paths() && visibility::of_path(spec, &path()) == Visibility::Private {
            return None;
        }
        Some(Self::new(function))
    }

    /// Authorizes an internal caller for any path. Other callers cannot tell from the rejection
    /// whether the function exists.
    pub(crate) fn internal(
        function: Option<&Arc<Function>>,
        caller: &Caller,
    ) -> Result<Self, Rejection> {
        let function = visibility::authorize_private(caller, function.cloned())?;
        Ok(Self {
            function,
            sender: RequestSender::Relayed,
        })
    }

    /// Authorizes an event if the function subscribes to it, and `publisher` may send it to `path`.
    /// A stored subscription takes precedence over a broadcast one.
    pub(crate) fn event(
        function: &Arc<Function>,
        publisher: &Caller,
        event: &str,
        path: &RequestPath<'_>,
    ) -> Option<(Self, SubscriptionMode)> {
        let spec = &function.spec;
        // A database may take parts of an HTTP request for commands.
        if spec.is_tcp {
            return None;
        }

        let mut mode = None;
        for subscription in &spec.subscribe_events {
            if subscription.event != event || mode == Some(SubscriptionMode::Stored) {
                continue;
            }
            let required = visibility::of_event(spec, subscription.visibility, path);
            if visibility::allows(required, publisher, &function.id, spec) {
                mode = Some(subscription.mode);
            }
        }
        mode.map(|mode| (Self::new(function), mode))
    }

    pub(super) fn new(function: &Arc<Function>) -> Self {
        Self {
            function: Arc::clone(function),
            sender: RequestSender::Relayed,
        }
    }

    /// Records the sender. Without one, the call counts as external once the rules change.
    pub(crate) fn sent_by(self, sender: RequestSender) -> Self {
        Self { sender, ..self }
    }

    pub(crate) fn sender(&self) -> RequestSender {
        self.sender
    }

    /// Returns whether `current` has the rules by which the call was authorized.
    pub(crate) fn has_rules_of(&self, current: &Function) -> bool {
        Arc::ptr_eq(&self.function.spec, &current.spec)
    }

    /// Replaces the function with its state in a later view.
    pub(crate) fn refresh(&mut self, current: Arc<Function>) {
        assert_eq!(current.id, self.function.id, "a proof is for one function");
        self.function = current;
    }

    pub(crate) fn function(&self) -> &Arc<Function> {
        &self.function
    }

    pub(crate) fn into_function(self) -> Arc<Function> {
        self.function
    }
}
