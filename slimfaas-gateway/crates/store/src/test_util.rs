//! In-process clusters and a simulated disk for tests, in this crate and, with the feature
//! `test-util`, in others.
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    clippy::new_without_default,
    clippy::unwrap_used,
    reason = "test code"
)]

pub mod bodies;
pub mod cluster;
pub mod disk;
pub mod queue;
pub mod tables;

#[cfg(feature = "test-util")]
pub use crate::raft::forge_append_answer;
