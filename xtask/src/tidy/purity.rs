//! Checks modules whose header contains the sentence "Pure.", and their submodules: they compute
//! the same result on every gateway and in every simulation. Cargo cannot enforce this, because
//! they share crates with their I/O.

use super::Finding;
use super::modules::SourceModule;

/// Words that no pure module contains, each with advice.
const IMPURE_WORDS: &[(&str, &str)] = &[
    ("async", "move the waiting to the caller"),
    ("await", "move the waiting to the caller"),
    ("HashMap", "use BTreeMap, whose order is deterministic"),
    ("HashSet", "use BTreeSet, whose order is deterministic"),
    ("tokio", "move the I/O to the caller"),
    ("hyper", "move the I/O to the caller"),
    ("rand", "take random values as arguments"),
];

/// Prefixes of the standard library's paths that no pure module names.
const IMPURE_PATHS: &[&str] = &[
    "std::fs",
    "std::env",
    "std::process",
    "std::thread",
    "std::net::TcpStream",
    "std::net::TcpListener",
];

/// Data types that pure modules may use although they are defined beside impure code.
const VALUES: &[&str] = &[
    "slimfaas_kubernetes::readiness::InitialDelay",
    "slimfaas_kubernetes::readiness::ProbeResult",
    "slimfaas_kubernetes::readiness::ProbeState",
    "slimfaas_kubernetes::readiness::ProbeTarget",
    "slimfaas_config::describe_json_error",
    "slimfaas_ebpf",
    "slimfaas_proxy::rejection::OptionDenied",
    "slimfaas_proxy::rejection::Rejection",
    "slimfaas_proxy::rejection::Untrusted",
    "slimfaas_platform::clock::Instant",
    "slimfaas_platform::clock::Tick",
    "slimfaas_registry::FunctionReport",
    "slimfaas_orchestrator::jobs::JobDefinition",
    "slimfaas_orchestrator::jobs::RunToStart",
    "slimfaas_registry::start::StartPhase",
    "slimfaas_registry::view::Function",
    "slimfaas_registry::view::View",
    "slimfaas_registry::Entrance",
    "slimfaas_registry::PolicyOutcome",
    "slimfaas_registry::PolicyQuery",
    "slimfaas_registry::PolicyVerdict",
];

/// Checks the pure modules among `modules`.
pub(super) fn check(modules: &[SourceModule<'_>], findings: &mut Vec<Finding>) {
    let pure: Vec<&str> = modules
        .iter()
        .filter(|module| is_marked_pure(module.text))
        .map(|module| module.path.as_str())
        .collect();

    for module in modules {
        if is_within(&module.path, &pure) {
            check_words(module, findings);
            check_imports(module, &pure, findings);
        }
    }
}

fn is_marked_pure(text: &str) -> bool {
    let mut header = text.lines().take_while(|line| line.starts_with("//!"));
    header.any(|line| line.contains(" Pure."))
}

fn check_words(module: &SourceModule<'_>, findings: &mut Vec<Finding>) {
    for token in &module.tokens {
        if let Some((word, advice)) = IMPURE_WORDS.iter().find(|(word, _)| *word == token.text) {
            let message = format!("pure module contains `{word}`: {advice}");
            findings.push(Finding::at(module.file, token.line, message));
        }
    }
}

fn check_imports(module: &SourceModule<'_>, pure: &[&str], findings: &mut Vec<Finding>) {
    for import in &module.imports {
        if is_impure(&import.path, pure) {
            let message = format!("pure module uses `{}`, which is not pure", import.path);
            findings.push(Finding::at(module.file, import.line, message));
        }
    }
}

fn is_impure(path: &str, pure: &[&str]) -> bool {
    if path.ends_with("::now") {
        true
    } else if path.starts_with("slimfaas_") {
        !is_within(path, pure) && !is_within(path, VALUES)
    } else {
        is_within(path, IMPURE_PATHS)
    }
}

/// Returns whether `path` is one of `modules` or below one.
fn is_within(path: &str, modules: &[&str]) -> bool {
    modules
        .iter()
        .filter_map(|module| path.strip_prefix(module))
        .any(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::tidy::modules;

    /// Returns the findings about `code` in a module of the scaler, whose `decide` is pure.
    fn findings(module: &str, code: &str) -> Vec<String> {
        let file = format!("slimfaas-gateway/crates/scaler/src/{module}.rs");
        let files = BTreeMap::from([
            (
                "slimfaas-gateway/crates/model/src/lib.rs",
                "//! Values. Pure.".to_owned(),
            ),
            (
                "slimfaas-gateway/crates/scaler/src/decide.rs",
                "//! Decisions. Pure.".to_owned(),
            ),
            (&*file, code.to_owned()),
        ]);
        let mut findings = Vec::new();
        check(&modules::read(&files), &mut findings);
        findings
            .into_iter()
            .map(|finding| finding.message)
            .collect()
    }

    #[test]
    fn rejects_io_clocks_and_impure_imports() {
        for (code, named) in [
            ("use std::collections::HashMap;", "`HashMap`"),
            ("async fn f() {}", "`async`"),
            (
                "use slimfaas_registry::Registry;",
                "`slimfaas_registry::Registry`",
            ),
            (
                "use slimfaas_platform::clock::{self, Tick};",
                "`slimfaas_platform::clock`",
            ),
            (
                "use super::super::scraper::Scraper;",
                "`slimfaas_scaler::scraper::Scraper`",
            ),
            ("use crate::Scaler;", "`slimfaas_scaler::Scaler`"),
            ("fn f() { std::fs::read(p); }", "`std::fs::read`"),
            ("fn f() { Instant::now(); }", "`Instant::now`"),
        ] {
            let found = findings("decide/part", code);
            assert!(
                matches!(&found[..], [finding] if finding.contains(named)),
                "{code}: {found:?}"
            );
        }
    }

    #[test]
    fn accepts_pure_imports_tests_and_unmarked_modules() {
        for (module, code) in [
            (
                "decide/part",
                "use slimfaas_model::spec::Spec; use slimfaas_platform::clock::Tick; use super::Reason;",
            ),
            (
                "decide/part",
                "#[cfg(test)]\nmod tests { async fn f() {} } // HashMap",
            ),
            ("decide/tests", "async fn f() {}"),
            ("scraper", "async fn f() {}"),
        ] {
            assert_eq!(findings(module, code), [""; 0], "{code}");
        }
    }
}
