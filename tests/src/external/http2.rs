//! h2spec: conformance to RFC 9113 and RFC 7541.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::process::run;

/// Timeout for the whole run; each case has two seconds.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Result of one h2spec run.
#[derive(Debug, PartialEq, Eq)]
pub struct Report {
    pub passed: u32,
    pub skipped: u32,
    /// The failed cases, as h2spec names them within their section.
    pub failed: Vec<String>,
    /// Complete output of h2spec.
    pub text: String,
}

/// Runs every generic, HTTP/2 and HPACK case of `h2spec` against `path` of the cleartext server at
/// `server`.
///
/// # Errors
/// When h2spec does not finish.
pub fn check(h2spec: &Path, server: SocketAddr, path: &str, dir: &Path) -> Result<Report> {
    let mut command = Command::new(h2spec);
    command
        .args(["generic", "http2", "hpack"])
        .args(["--timeout", "2", "--path", path])
        .args(["--host", &server.ip().to_string()])
        .args(["--port", &server.port().to_string()]);

    let (_, text) = run("h2spec", &mut command, TIMEOUT, dir)?;
    parse(text)
}

/// Reads the closing line (`146 tests, 145 passed, 1 skipped, 0 failed`), and the failed cases
/// above it.
fn parse(text: String) -> Result<Report> {
    let summary = text.lines().rev().find(|line| line.contains(" tests, "));
    let summary = summary.with_context(|| format!("h2spec printed no summary: {text}"))?;
    let passed = parse_count(summary, " passed")?;
    let skipped = parse_count(summary, " skipped")?;
    let failed_count = parse_count(summary, " failed")?;

    let failures_section = text
        .split_once("\nFailures:")
        .map_or("", |(_, failures)| failures);
    let failed: Vec<String> = failures_section
        .lines()
        .filter_map(|line| line.trim().strip_prefix("× "))
        .map(str::to_owned)
        .collect();
    ensure!(
        failed.len() == usize::try_from(failed_count)?,
        "h2spec counts {failed_count} failures, but lists {failed:?}: {text}"
    );

    Ok(Report {
        passed,
        skipped,
        failed,
        text,
    })
}

fn parse_count(closing: &str, suffix: &str) -> Result<u32> {
    closing
        .split(", ")
        .find_map(|part| part.strip_suffix(suffix))
        .and_then(|number| number.trim().parse().ok())
        .with_context(|| format!("no number{suffix} in {closing}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_read() {
        let closing = "Finished in 0.1 seconds\n146 tests, 144 passed, 1 skipped, 1 failed\n";
        let report = parse(format!(
            "  × 9: A\nFailures: \n\n  3.5. B\n      × 2: C\n        -> D\n{closing}"
        ))
        .unwrap();

        assert_eq!(report.passed, 144);
        assert_eq!(report.skipped, 1);
        assert_eq!(report.failed, ["2: C"]);
        assert!(
            parse(closing.to_owned()).is_err(),
            "the failed case is not named"
        );
        assert!(parse("Error: connection refused".into()).is_err());
    }
}
