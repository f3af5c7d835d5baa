//! A skipped test is a failed test where it should run.

use std::fmt::Display;
use std::io::Write;

/// Suites that must not skip: `all`, or a comma-separated list.
const REQUIRE: &str = "SLIMFAAS_REQUIRE";
/// Names the file from which `cargo xtask test` reads the skipped tests for its summary.
const SKIP_LOG: &str = "SLIMFAAS_SKIP_LOG";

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

    let line = format!("{suite}/{name}: {reason}").replace('\n', " ") + "\n";
    // A closed stderr is no reason to fail.
    let _ = write!(std::io::stderr().lock(), "SKIP {line}");

    if let Some(log) = std::env::var_os(SKIP_LOG) {
        let file = std::fs::File::options().append(true).open(log);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("the log of skipped tests is writable");
    }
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
