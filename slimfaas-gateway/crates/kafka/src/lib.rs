//! What `slimfaas-kafka` decides, without Kafka's client: the program itself is `bin/slimfaas-kafka.rs`, behind the
//! feature `kafka`. The gateway uses nothing of this.
//!
//! Read `options`, then the life of a record: `record` makes a request of it, `verdict` reads the gateway's answer,
//! `progress` says which offset may be committed. `lanes` keeps the order of a key, `wake` is for bindings that consume
//! nothing, and `report` counts.
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod lanes;
pub mod options;
pub mod progress;
pub mod record;
pub mod report;
pub mod verdict;
pub mod wake;
