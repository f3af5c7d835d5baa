//! What the gateway says of itself: logs, metrics and traces, and their export.
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod events;
pub mod log;
pub mod metrics;
pub mod otlp;
pub mod trace;
pub mod tracer;
pub mod traffic;
