//! Stage 4: takes an authorized request to an endpoint.
//!
//! - [`sync_call`] serves a synchronous call, with the steps of [`web`] and [`retry`];
//! - [`tcp`] relays a connection that is not HTTP;
//! - [`dispatch`] tries endpoints for both, after [`wake`];
//! - [`accrual`] counts the failures of each endpoint;
//! - [`repeat`] bridges the time in which a woken proxy has not noticed its backend;
//! - [`held_caller`] ends the waits that would prevent a start;
//! - [`recent_caller`] records the Jobs and functions that call, for `OnClick`;
//! - [`waking_request`] records the cause of a wake for the history;
//! - [`exchange`] sends a queued request or an event, whose response no client reads.

pub(crate) mod accrual;
pub(crate) mod dispatch;
pub(crate) mod exchange;
mod held_caller;
pub(crate) mod recent_caller;
mod repeat;
mod retry;
pub(crate) mod sync_call;
pub(crate) mod tcp;
pub(crate) mod wake;
pub(crate) mod waking_request;
pub(crate) mod web;
