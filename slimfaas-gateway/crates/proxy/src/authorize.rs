//! Stage 3: decides what a caller may call.
//!
//! The decisions are pure functions of the caller, which the connection identifies, and of the
//! function's annotations. Each returns a proof that no other module can construct, and without
//! which [`crate::forward`] sends nothing.
//!
//! | way in | decision | proof |
//! |---|---|---|
//! | call by prefix or host name | [`call`] | `AuthorizedCall` |
//! | asynchronous call, event | [`call`] | `AuthorizedCall` |
//! | completion report | [`call`], then `queued::completion` | `Reporter` |
//! | port of a Service | [`service`] | `ServiceAuthorization`, then `AuthorizedCall` |
//! | delivery of a queued request or an event; redirect | [`delivery`] | `AuthorizedDelivery` |
//! | result callback | [`callback_url`] | stored, then a delivery or a check of the address |
//!
//! Work that has waited is decided again just before it is sent: a call by
//! `forward::dispatch`, and all other work by [`delivery`], for which a stored request keeps its
//! [`provenance`]. `docs/internals/access.md` lists every way in.
//!
//! [`visibility`] has the rules that they share. [`origin_policy`] recognizes cross-site requests,
//! and a [`port_guard`] adds access control to a whole port. [`role`] relates a caller to a group.
//! [`tenancy`] decides what crosses the boundary of a namespace.

pub(crate) mod call;
pub(crate) mod callback_url;
pub(crate) mod delivery;
pub(crate) mod origin_policy;
pub(crate) mod port_guard;
pub(crate) mod provenance;
pub(crate) mod role;
pub(crate) mod service;
pub(crate) mod tenancy;

#[cfg(test)]
mod tests;
pub mod visibility;
