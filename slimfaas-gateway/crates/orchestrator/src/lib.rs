//! The interface to an orchestrator, which discovers functions, writes them to the registry and
//! scales them.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod jobs;
pub mod logs;
pub mod pacer;
pub mod probe;
pub mod run_name;
mod scaling;
pub mod seen_runs;

pub use scaling::{
    DeletedNamespace, Orchestrator, OrchestratorFuture, RemovalOrder, ScaleError, Scaling,
    WishHandler,
};
