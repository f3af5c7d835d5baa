//! The documents that a newcomer looks for exist, and the maps of the tree are true: each module stands in
//! ARCHITECTURE.md, and each file and directory that a map names exists.

use super::Finding;
use super::imports::GATEWAY_SOURCE;

const MAP: &str = "ARCHITECTURE.md";
const DOCUMENTS: &[&str] = &["README.md", MAP, "CHANGELOG.md"];

/// Files that describe where things are.
pub(crate) fn is_map(file: &str) -> bool {
    file == MAP || file.starts_with("docs/internals/")
}

pub(crate) fn check_documents(files: &[String], findings: &mut Vec<Finding>) {
    let missing = DOCUMENTS.iter().filter(|document| !files.iter().any(|file| file == *document));
    findings.extend(missing.map(|document| Finding::of(document, "is missing")));
}

/// Checks the text of one map against `files`, all of the repository.
pub(crate) fn check_map(map: &str, text: &str, files: &[String], findings: &mut Vec<Finding>) {
    let named: Vec<&str> = text.split('`').skip(1).step_by(2).collect();
    // Names may leave out the first directories.
    let files: Vec<String> = files.iter().map(|file| format!("/{file}")).collect();
    let is_there =
        |path: &str| files.iter().any(|file| file.ends_with(path) || path.ends_with('/') && file.contains(path));
    for path in named.iter().filter(|span| is_path(span)) {
        if !is_there(&format!("/{path}")) {
            findings.push(Finding::of(map, format!("names `{path}`, which does not exist")));
        }
    }
    let modules = files.iter().filter_map(|file| file[1..].strip_prefix(GATEWAY_SOURCE));
    for module in modules.filter(|file| map == MAP && !file.contains('/') && *file != "lib.rs") {
        if !named.contains(&module) {
            findings.push(Finding::of(map, format!("does not name the module `{module}`")));
        }
    }
}

/// Routes, globs and commands are none.
fn is_path(span: &str) -> bool {
    (span.ends_with('/') || span.ends_with(".rs"))
        && !span.starts_with('/')
        && !span.contains([' ', '*', ':', '<', '{'])
}

#[cfg(test)]
mod tests {
    use super::*;

    const TREE: &[&str] =
        &["README.md", MAP, "CHANGELOG.md", "xtask/src/main.rs", "slimfaas-gateway/src/proxy/slot.rs"];

    #[track_caller]
    fn check_text(file: &str, text: &str, expected: &[&str]) {
        let files: Vec<String> = TREE.iter().map(|file| (*file).to_owned()).collect();
        let files = [files, vec!["slimfaas-gateway/src/proxy.rs".to_owned()]].concat();
        let mut findings = Vec::new();
        check_map(file, text, &files, &mut findings);
        let found: Vec<String> = findings.iter().map(ToString::to_string).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn a_map_names_all_modules_and_only_what_exists() {
        check_text(MAP, "`proxy.rs`, `proxy/`, `proxy/slot.rs`, `xtask/`; GET `/health/`, `{name}/x/`", &[]);
        check_text(MAP, "`xtask/`", &["ARCHITECTURE.md: does not name the module `proxy.rs`"]);
        check_text(
            "docs/internals/tour.md",
            "`jobs/`, `proxy/wake.rs`",
            &[
                "docs/internals/tour.md: names `jobs/`, which does not exist",
                "docs/internals/tour.md: names `proxy/wake.rs`, which does not exist",
            ],
        );
    }

    #[test]
    fn a_missing_document_is_found() {
        let mut findings = Vec::new();
        check_documents(&["README.md".to_owned(), "CHANGELOG.md".to_owned()], &mut findings);
        assert_eq!(findings, [Finding::of(MAP, "is missing")]);
    }
}
