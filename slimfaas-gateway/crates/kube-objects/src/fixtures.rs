//! Objects that the tests of several crates share.
//!
//! They are not behind a feature, which would make Cargo compile this crate and its dependents a
//! second time for tests.

pub mod ports;
pub mod requests;

use serde_json::Value;

use crate::bounds::scanner::outline_of;
use crate::decode::Decode;

/// Decodes the manifest of a test.
///
/// # Panics
/// Panics if the manifest is invalid.
#[track_caller]
pub fn decoded<T: Decode>(manifest: &Value) -> T {
    T::from_value(manifest).expect("a valid manifest")
}

/// Returns what a watch would deliver if the manifest exceeded the bounds.
///
/// # Panics
/// Panics if the manifest is invalid.
#[track_caller]
pub fn outlined<T: Decode>(manifest: &Value) -> T {
    T::from_json(&outline_of(manifest.to_string().as_bytes())).expect("a valid manifest")
}
