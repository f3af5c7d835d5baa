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
mod reasons;
pub mod resolve;
pub mod stats;
mod trace;
pub mod worker;

pub use self::actions::{in_order, queued_in_start_order};
pub use self::reasons::dependency_failure;

#[cfg(test)]
mod tests;
