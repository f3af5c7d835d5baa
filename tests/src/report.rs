//! Prints the measurements of a test.

use std::fmt::Display;
use std::io::Write;

/// Writes to stderr directly, since the test harness captures the output of passing tests.
pub fn line(text: impl Display) {
    // A closed stderr is no reason to fail.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}
