//! In-process clusters for tests, in this crate and, with the feature `test-util`, in others.

pub mod bodies;
pub mod cluster;
