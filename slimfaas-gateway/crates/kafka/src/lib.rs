//! The Kafka connector: delivers the records of Kafka topics to functions through the gateway, at
//! least once.
//!
//! Read `options` and `connector`, then follow a record: `consumer` receives it, `request` and
//! `record` convert it to HTTP, `partition` orders it by key (`lanes`), `gateway` sends it,
//! `verdict` classifies the response, and `progress` tracks the offset to commit. `monitor`
//! measures lag and wakes functions that consume a topic themselves (`wake`).
#![deny(missing_docs, clippy::missing_errors_doc)]

mod client;
mod connector;
mod consumer;
mod gateway;
mod lanes;
mod metrics;
mod monitor;
mod options;
mod partition;
mod progress;
mod record;
mod request;
mod verdict;
mod wake;

pub use connector::{load_options, run};
pub use options::KafkaOptions;
