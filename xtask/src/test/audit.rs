//! Compares the tests in the sources with those that a run has executed. This finds the tests that
//! Cargo's targets do not reveal: in a file that no module declares, behind a `cfg`, or in a target
//! without a harness.

use anyhow::{Context, Result, ensure};
use xtask::cargo::repository;
use xtask::terminal::line;

/// The kind of run that must execute a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Depth {
    All,
    /// The test's `#[ignore]` refers to `--soak`, or to the workflow `nightly.yml`.
    Separate,
}

/// Fails unless every test function is among the paths in `executed_tests`, or is reserved for
/// a separate run.
pub(super) fn check(mut executed_tests: Vec<String>) -> Result<()> {
    let root = repository();
    let files = crate::tidy::tracked_files(&root)?;

    let mut missing_tests = Vec::new();
    for file in files.iter().filter(|file| file.ends_with(".rs")) {
        let text = std::fs::read_to_string(root.join(file))
            .with_context(|| format!("cannot read {file}"))?;

        for (name, depth) in test_functions(&text) {
            // The scan does not know a function's module, so only the last segment is compared.
            let executed_index = executed_tests
                .iter()
                .position(|path| path.rsplit("::").next() == Some(name));

            if depth == Depth::Separate {
                line(&format!("left to a separate run: {name} in {file}"));
            } else if let Some(index) = executed_index {
                // One execution accounts for one function, even if several have this name.
                executed_tests.swap_remove(index);
            } else {
                missing_tests.push(format!("{name} in {file}"));
            }
        }
    }

    ensure!(
        missing_tests.is_empty(),
        "these tests did not run:\n  {}",
        missing_tests.join("\n  ")
    );
    Ok(())
}

/// Returns the name of each test function in a Rust file, and whether `--all` must run it.
fn test_functions(text: &str) -> Vec<(&str, Depth)> {
    let mut tests = Vec::new();
    // The attributes seen since the last function, which apply to the next one.
    let mut is_test = false;
    let mut depth = Depth::All;

    for line in text.lines().map(str::trim_start) {
        if line.starts_with("#[test]") || line.starts_with("#[tokio::test") {
            is_test = true;
        }
        let names_other_run = line.contains("--soak") || line.contains("nightly.yml");
        if line.starts_with("#[ignore") && names_other_run {
            depth = Depth::Separate;
        }

        let Some(name) = function_name(line) else {
            continue;
        };
        // The names that a macro generates are unknown.
        if is_test && !name.starts_with('$') {
            tests.push((name, depth));
        }
        is_test = false;
        depth = Depth::All;
    }

    tests
}

fn function_name(line: &str) -> Option<&str> {
    if line.starts_with("//") {
        return None;
    }

    let (_, signature) = line.split_once("fn ")?;
    let (name, _) = signature.split_once('(')?;
    Some(name)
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
            [
                ("plain", Depth::All),
                ("forgotten", Depth::All),
                ("long", Depth::Separate)
            ]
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
