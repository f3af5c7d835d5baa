//! Value types shared by every other module. No I/O, no clock, no lock.
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod address;
pub mod autoscaler;
pub mod backoff;
pub mod caller;
pub mod codec;
pub mod cron;
pub mod freeze;
pub mod function;
pub mod id;
pub mod identity;
pub mod job;
pub mod network;
pub mod path;
pub mod peer;
pub mod percent;
pub mod problem;
pub mod request;
pub mod schedule;
pub mod spec;
pub mod stats;
pub mod trigger;
pub mod visibility;
pub mod zone;
