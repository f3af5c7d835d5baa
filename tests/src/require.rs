//! A skipped test is a failed test where it should run.

use std::fmt::Display;
use std::io::Write;

/// Suites that must not skip: `all`, or a comma-separated list.
const REQUIRE: &str = "SLIMFAAS_REQUIRE";

/// Reports that the test `name` of `suite` is skipped. `reason` should say how to fix that.
///
/// Writes to stderr directly, since the test harness captures the output of passing tests.
///
/// # Panics
/// When the environment requires the suite (`SLIMFAAS_REQUIRE=all` or a list with its name).
pub fn skip_or_fail(suite: &str, name: &str, reason: impl Display) {
    let required = std::env::var(REQUIRE).is_ok_and(|list| requires(&list, suite));
    assert!(
        !required,
        "{suite}/{name} is required, but cannot run: {reason}"
    );

    // A closed stderr is no reason to fail.
    let _ = writeln!(std::io::stderr().lock(), "SKIP {suite}/{name}: {reason}");
}

fn requires(list: &str, suite: &str) -> bool {
    list.split(',')
        .map(str::trim)
        .any(|name| name == suite || name == "all")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suites_are_required_by_name_or_all_together() {
        assert!(requires("all", "kernel"));
        assert!(requires("loopback, kernel", "kernel"));
        assert!(!requires("loopback", "kernel"));
        assert!(!requires("", "kernel"));
        assert!(!requires("kernel2", "kernel"));
    }
}
