//! Process infrastructure for all binaries: clocks, sockets, signals, task supervision and graceful shutdown.
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod clock;
pub mod drain;
pub mod net;
pub mod readiness;
pub mod resources;
pub mod signal;
pub mod workers;
