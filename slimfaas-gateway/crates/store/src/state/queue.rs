//! The queue of asynchronous calls: a deterministic state machine (`plan`). Every gateway applies the same commands, so the
//! gateway to which a call is assigned starts it without asking its peers.

pub mod command;
pub mod element;
pub mod function;
pub mod plan;
pub(crate) mod retry;
