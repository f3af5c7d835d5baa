//! Objects that the tests of several crates share.
//!
//! They are not behind a feature, which would make Cargo compile this crate and its dependents a
//! second time for tests.

pub mod ports;
pub mod requests;
