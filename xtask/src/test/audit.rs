//! Compares the tests in the sources with those that a run has executed. This finds the tests that
//! Cargo's targets do not reveal: in a file that no module declares, behind a `cfg`, or in a target
//! without a harness.

use anyhow::{Context, Result, ensure};
use xtask::cargo::repository;
use xtask::terminal::line;

/// Fails unless every test function is among the paths in `executed`, or is reserved for `--soak`.
pub(super) fn check(mut executed: Vec<String>) -> Result<()> {
    let root = repository();
    let mut missing = Vec::new();
    for file in crate::tidy::tracked_files(&root)?
        .iter()
        .filter(|file| file.ends_with(".rs"))
    {
        let text = std::fs::read_to_string(root.join(file))
            .with_context(|| format!("cannot read {file}"))?;
        for (name, is_soak) in test_functions(&text) {
            if is_soak {
                line(&format!("left to --soak: {name} in {file}"));
            } else if let Some(at) = executed
                .iter()
                .position(|path| path.rsplit("::").next() == Some(name))
            {
                // One execution accounts for one function, even if several have this name.
                executed.swap_remove(at);
            } else {
                missing.push(format!("{name} in {file}"));
            }
        }
    }
    ensure!(
        missing.is_empty(),
        "these tests did not run:\n  {}",
        missing.join("\n  ")
    );
    Ok(())
}

/// Returns the name of each test function in a Rust file, and whether its `#[ignore]` refers to
/// `--soak`.
fn test_functions(text: &str) -> Vec<(&str, bool)> {
    let mut tests = Vec::new();
    let (mut is_test, mut is_soak) = (false, false);
    for line in text
        .lines()
        .map(str::trim_start)
        .filter(|line| !line.starts_with("//"))
    {
        is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
        is_soak |= line.starts_with("#[ignore") && line.contains("--soak");
        if let Some((name, _)) = line
            .split_once("fn ")
            .and_then(|(_, rest)| rest.split_once('('))
        {
            // The names that a macro generates are unknown.
            tests.extend((is_test && !name.starts_with('$')).then_some((name, is_soak)));
            (is_test, is_soak) = (false, false);
        }
    }
    tests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_test_functions() {
        let source = [
            "#[test]\nfn plain() {}\nfn helper() {}",
            "#[tokio::test(start_paused = true)]\n#[ignore]\nasync fn forgotten() {}",
            "#[test]\n#[ignore = \"takes an hour: cargo xtask test --soak\"]\nfn long() {}",
        ];
        assert_eq!(
            test_functions(&source.join("\n")),
            [("plain", false), ("forgotten", false), ("long", true)]
        );
    }

    #[test]
    fn reports_tests_that_did_not_run() {
        let report = check(vec!["test::audit::tests::finds_test_functions".to_owned()])
            .unwrap_err()
            .to_string();
        assert!(
            report.contains("reports_tests_that_did_not_run")
                && !report.contains("finds_test_functions")
        );
    }
}
