//! The queue of asynchronous calls: a deterministic state machine (`plan`). Every gateway applies
//! the same commands, so the gateway to which a call is assigned starts it without asking its
//! peers.

pub mod admission;
mod attempt;
pub mod backoff;
pub mod call;
pub mod command;
pub mod eviction;
pub mod function;
pub mod pace;
pub(crate) mod plan;
pub mod request;
pub(crate) mod retry;
pub mod share;
pub mod slots;
