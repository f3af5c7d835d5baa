//! Jobs: work that callers request over HTTP or that a schedule starts, and that the orchestrator
//! executes.
//!
//! The log decides which run starts ([`slimfaas_store::state::jobs`]), so that no run starts twice
//! and no schedule fires twice. The node that leads the store compares the log's state with the
//! orchestrator (`actions`, pure) and executes what follows (`worker`, `executor`). `reasons`
//! explains why runs do not start.

pub(crate) mod actions;
pub mod definitions;
mod executor;
pub mod handle;
mod origin;
pub(crate) mod reasons;
pub(crate) mod resolve;
pub mod stats;
mod trace;
pub mod worker;

#[cfg(test)]
mod tests;
