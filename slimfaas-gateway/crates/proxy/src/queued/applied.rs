//! Decides which options in a request's headers each route applies. Pure.
//!
//! No option is ignored in silence. An event or a job rejects a delay that it cannot apply, since the
//! work would start too early. Every other header of the gateway that had no effect is named in the
//! response. It is not rejected, since it may be meant for the function, or be passed on by one.

use http::{HeaderMap, HeaderName, Response};
use slimfaas_model::spec::{FunctionSpec, IdempotencyScope};

use crate::rejection::Rejection;

const IGNORED: HeaderName = HeaderName::from_static("slimfaas-ignored-headers");

/// Most bytes of names in [`IGNORED`], since proxies limit the size of a response's head.
const IGNORED_BYTES_MAX: usize = 512;

/// The options that a route applies. A handler adds them to its response as an extension, and a
/// response without one has applied none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedOptions {
    /// `Idempotency-Key` and `SlimFaas-Idempotency-Ttl`.
    pub key: bool,
    /// `SlimFaas-Delay` and `SlimFaas-Not-Before`.
    pub delay: bool,
    /// `SlimFaas-Ordering-Key`.
    pub ordering: bool,
    /// `X-Callback-Url`.
    pub callback: bool,
    /// `SlimFaas-Attempt`.
    pub attempt: bool,
}

impl AppliedOptions {
    /// The options of an event for a stored subscriber.
    pub(crate) const STORED_EVENT: Self = Self {
        key: true,
        delay: true,
        ordering: true,
        callback: false,
        attempt: false,
    };

    /// Returns the options of a queued call.
    pub(crate) fn of_queue(spec: &FunctionSpec) -> Self {
        Self {
            key: spec.async_options.key_scope != IdempotencyScope::None,
            callback: !spec.durable.callback_urls.is_empty(),
            ..Self::STORED_EVENT
        }
    }

    /// Returns whether a lower-case name is that of a header for the gateway that has no effect.
    #[inline]
    pub(crate) fn ignores(self, name: &[u8]) -> bool {
        match name {
            b"idempotency-key" | b"slimfaas-idempotency-ttl" => !self.key,
            b"slimfaas-delay" | b"slimfaas-not-before" => !self.delay,
            b"slimfaas-ordering-key" => !self.ordering,
            b"x-callback-url" => !self.callback,
            b"slimfaas-attempt" => !self.attempt,
            // These hold on every route.
            b"slimfaas-discard-result"
            | b"slimfaas-callback"
            | b"slimfaas-dashboard"
            | b"slimfaas-wake" => false,
            // The name is misspelled, or only the gateway may send it.
            _ => name.starts_with(b"slimfaas-"),
        }
    }
}

/// Checks a request whose work starts without a queue's delays.
///
/// # Errors
///
/// Rejects a request that asks for a later start.
pub fn reject_delay(headers: &HeaderMap) -> Result<(), Rejection> {
    for name in headers.keys() {
        if matches!(name.as_str(), "slimfaas-delay" | "slimfaas-not-before") {
            return Err(Rejection::Invalid(format!(
                "{name} applies only to asynchronous calls, and to events with a subscription \
                 Stored:EVENT"
            )));
        }
    }
    Ok(())
}

/// Returns the names of the request's headers that a route may ignore.
pub(crate) fn requested(headers: &HeaderMap) -> Vec<HeaderName> {
    let none = AppliedOptions::default();
    let names = headers.keys().filter(|name| none.ignores(name.as_ref()));
    names.cloned().collect()
}

/// Names those of the `requested` headers that a request has succeeded without.
pub(crate) fn report_ignored<B>(mut requested: Vec<HeaderName>, response: &mut Response<B>) {
    let applied: AppliedOptions = response.extensions().get().copied().unwrap_or_default();
    requested.retain(|name| applied.ignores(name.as_ref()));
    if requested.is_empty() || response.status().as_u16() >= 400 {
        return;
    }

    let mut names = requested.join(", ");
    names.truncate(IGNORED_BYTES_MAX);
    let value = names.trim_end().parse().expect("header names are ASCII");
    response.headers_mut().insert(IGNORED, value);
}
