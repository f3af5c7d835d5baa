//! The queue of asynchronous calls: a deterministic state machine (`plan`). Every gateway applies
//! the same commands, so the gateway to which a call is assigned starts it without asking its
//! peers.
//!
//! `docs/reference/queue-rules.md` states its four rules. [`admission`] decides who may store what,
//! `flow` whose turn it is, and `retry` what follows an attempt.

pub mod admission;
mod attempt;
pub mod call;
pub mod command;
mod flow;
pub mod function;
pub(crate) mod ledger;
pub(crate) mod plan;
pub mod request;
pub(crate) mod retry;
pub mod share;
