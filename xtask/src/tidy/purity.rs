//! Checks modules whose header contains the sentence "Pure.", and their submodules: they compute
//! the same result on every gateway and in every simulation. Cargo cannot enforce this, because
//! they share crates with their I/O.

use std::collections::BTreeMap;

use super::Finding;
use super::source::{paths, production_tokens};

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
    "slimfaas_kubernetes::Uid",
    "slimfaas_kubernetes::readiness::ProbeResult",
    "slimfaas_kubernetes::readiness::ProbeTarget",
    "slimfaas_ebpf",
    "slimfaas_proxy::pages::Untrusted",
    "slimfaas_proxy::rejection::Rejection",
    "slimfaas_platform::clock::Instant",
    "slimfaas_platform::clock::Tick",
    "slimfaas_registry::FunctionReport",
    "slimfaas_orchestrator::jobs::ClusterJob",
    "slimfaas_orchestrator::jobs::RunToStart",
    "slimfaas_registry::start::StartPhase",
    "slimfaas_registry::view::Function",
];

/// Checks all pure modules in `files`, which maps paths to contents.
pub(super) fn check(files: &BTreeMap<&str, String>, findings: &mut Vec<Finding>) {
    let modules = || {
        files
            .iter()
            .filter_map(|(file, text)| Some((*file, module_of(file)?, text)))
    };
    let is_marked = |text: &str| {
        text.lines()
            .take_while(|line| line.starts_with("//!"))
            .any(|line| line.contains(" Pure."))
    };
    let pure: Vec<String> = modules()
        .filter(|(.., text)| is_marked(text))
        .map(|(_, module, _)| module)
        .collect();
    for (file, module, text) in modules().filter(|(_, module, _)| is_within(module, &pure)) {
        let tokens = production_tokens(text);
        for token in &tokens {
            if let Some((word, advice)) = IMPURE_WORDS.iter().find(|(word, _)| *word == token.text)
            {
                findings.push(Finding::at(
                    file,
                    token.line,
                    format!("pure module contains `{word}`: {advice}"),
                ));
            }
        }
        for path in paths(&tokens) {
            let named = absolute(&module, &path.segments);
            let is_impure_import = named.starts_with("slimfaas_")
                && !is_within(&named, &pure)
                && !is_within(&named, VALUES);
            if is_impure_import || is_within(&named, IMPURE_PATHS) || named.ends_with("::now") {
                findings.push(Finding::at(
                    file,
                    path.line,
                    format!("pure module uses `{named}`, which is not pure"),
                ));
            }
        }
    }
}

/// Returns the module path of a gateway source file, such as `slimfaas_proxy::slot`; `None` for
/// tests and other files.
fn module_of(file: &str) -> Option<String> {
    let (package, path) = file
        .strip_prefix("slimfaas-gateway")?
        .strip_suffix(".rs")?
        .split_once("/src/")?;
    let root = format!(
        "slimfaas_{}",
        package.strip_prefix("/crates/").unwrap_or("gateway")
    );
    let is_test = path.split('/').any(|part| part.ends_with("tests"));
    (!is_test).then(|| {
        if path == "lib" {
            root
        } else {
            format!("{root}::{}", path.replace('/', "::"))
        }
    })
}

/// Resolves `crate`, `self` and `super` in a path that `module` names.
fn absolute(module: &str, segments: &[String]) -> String {
    let is_relative = matches!(&*segments[0], "crate" | "self" | "super");
    let mut path: Vec<&str> = if is_relative {
        module.split("::").collect()
    } else {
        Vec::new()
    };
    for segment in segments {
        match &**segment {
            "crate" => path.truncate(1),
            "super" => _ = path.pop(),
            "self" => {}
            name => path.push(name),
        }
    }
    path.join("::")
}

/// Returns whether `path` is one of `modules` or below one.
fn is_within(path: &str, modules: &[impl AsRef<str>]) -> bool {
    modules
        .iter()
        .filter_map(|module| path.strip_prefix(module.as_ref()))
        .any(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use super::*;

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
        check(&files, &mut findings);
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
