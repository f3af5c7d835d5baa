//! The gateway's logs, metrics and traces, and their export over OTLP.
//!
//! [`log`] sets up logging. Requests are counted in [`traffic`] and [`events`], which [`metrics`] reads at each scrape.
//! [`trace`] has the W3C trace context and sampling, and [`tracer`] records the timing of each request. Read [`otlp`]
//! last: it exports all three signals, takes traces and logs from an `outbox`, and counts losses in `export_stats`.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod events;
mod export_stats;
pub mod log;
pub mod metrics;
pub mod otlp;
mod outbox;
pub mod trace;
pub mod tracer;
pub mod traffic;
