//! Checks that the documents describe the tree as it is, and that the compiler sees every Rust
//! file.

use std::collections::BTreeMap;

use super::Finding;

const ARCHITECTURE: &str = "ARCHITECTURE.md";
const BOOK: &str = "docs/SUMMARY.md";
const DOCUMENTS: &[&str] = &["README.md", ARCHITECTURE, "CHANGELOG.md"];

/// Checks `files`, which maps paths to contents.
pub(super) fn check(files: &BTreeMap<&str, String>, findings: &mut Vec<Finding>) {
    for document in DOCUMENTS {
        if !files.contains_key(document) {
            findings.push(Finding::of(document, "is missing"));
        }
    }

    check_named_paths(files, findings);
    check_book(files, findings);
    check_named_crates(files, findings);

    for file in files.keys().filter(|file| is_undeclared(file, files)) {
        let message = "is never compiled: declare it with `mod` in its parent";
        findings.push(Finding::of(file, message));
    }
}

/// Reports the paths in the architecture page and in the internal documents that do not exist.
fn check_named_paths(files: &BTreeMap<&str, String>, findings: &mut Vec<Finding>) {
    // Documents may omit a crate's `src`.
    let mut spellings = Vec::new();
    for file in files.keys() {
        spellings.push(format!("/{file}"));
        spellings.push(format!("/{}", file.replace("/src/", "/")));
    }

    for (file, text) in files {
        if *file != ARCHITECTURE && !file.starts_with("docs/internals/") {
            continue;
        }

        let code_spans = text.split('`').skip(1).step_by(2);
        for path in code_spans.filter(|span| is_path(span) && !exists(span, &spellings)) {
            let message = format!("names `{path}`, which does not exist");
            findings.push(Finding::of(file, message));
        }
    }
}

/// Returns whether `path`, which may omit leading directories, is one of `files` or a directory of
/// one.
fn exists(path: &str, files: &[String]) -> bool {
    let path = format!("/{path}");
    if path.ends_with('/') {
        files.iter().any(|file| file.contains(&path))
    } else {
        files.iter().any(|file| file.ends_with(&path))
    }
}

/// Reports the pages that the book's table of contents omits.
fn check_book(files: &BTreeMap<&str, String>, findings: &mut Vec<Finding>) {
    let Some(book) = files.get(BOOK) else { return };

    let pages = files
        .keys()
        .filter(|file| file.ends_with(".md") && **file != BOOK)
        .filter_map(|file| file.strip_prefix("docs/"));
    for page in pages {
        if !book.contains(&format!("({page})")) {
            findings.push(Finding::of(BOOK, format!("does not list {page}")));
        }
    }
}

/// Reports the crates that the architecture page omits.
fn check_named_crates(files: &BTreeMap<&str, String>, findings: &mut Vec<Finding>) {
    let Some(page) = files.get(ARCHITECTURE) else {
        return;
    };

    for name in files.keys().filter_map(|file| crate_name(file)) {
        if !page.contains(&format!("`{name}`")) {
            findings.push(Finding::of(ARCHITECTURE, format!("does not name `{name}`")));
        }
    }
}

/// Returns the name of the crate whose manifest is `file`.
fn crate_name(file: &str) -> Option<&str> {
    let components: Vec<&str> = file.split('/').collect();
    match components[..] {
        ["slimfaas-gateway", "crates", name, "Cargo.toml"] => Some(name),
        _ => None,
    }
}

/// Returns whether `file` has a parent module that does not declare it. Its tests would silently
/// not run.
fn is_undeclared(file: &str, files: &BTreeMap<&str, String>) -> bool {
    let Some((dir, file_name)) = file.rsplit_once('/') else {
        return false;
    };
    let declaration = match file_name.strip_suffix(".rs") {
        None | Some("lib" | "main") => return false,
        Some(name) => format!("mod {name};"),
    };

    let parents: Vec<&String> = [".rs", "/lib.rs", "/main.rs"]
        .iter()
        .filter_map(|ending| files.get(&*format!("{dir}{ending}")))
        .collect();
    !parents.is_empty() && !parents.iter().any(|text| text.contains(&declaration))
}

/// Returns whether a code span is a file or directory, and not a route, a glob or a command.
fn is_path(span: &str) -> bool {
    (span.ends_with('/') || span.ends_with(".rs"))
        && !span.starts_with('/')
        && !span.contains([' ', '*', ':', '<', '{'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_tree(more: &[(&str, &str)], expected: &[&str]) {
        let tree = [
            ("README.md", ""),
            ("CHANGELOG.md", ""),
            ("slimfaas-gateway/crates/proxy/Cargo.toml", ""),
            ("slimfaas-gateway/crates/proxy/src/lib.rs", "mod slot;"),
            ("slimfaas-gateway/crates/proxy/src/slot.rs", ""),
        ];
        let mut findings = Vec::new();
        check(
            &tree
                .iter()
                .chain(more)
                .map(|(file, text)| (*file, (*text).to_owned()))
                .collect(),
            &mut findings,
        );
        assert_eq!(
            findings.iter().map(ToString::to_string).collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn the_architecture_names_all_crates_and_only_existing_paths() {
        check_tree(
            &[(
                ARCHITECTURE,
                "`proxy`, `proxy/`, `proxy/slot.rs`; GET `/health/`, `{name}/x/`",
            )],
            &[],
        );
        check_tree(
            &[(ARCHITECTURE, "")],
            &["ARCHITECTURE.md: does not name `proxy`"],
        );
        check_tree(
            &[(ARCHITECTURE, "`proxy`, `jobs/`")],
            &["ARCHITECTURE.md: names `jobs/`, which does not exist"],
        );
    }

    #[test]
    fn reports_a_missing_document() {
        check_tree(&[], &["ARCHITECTURE.md: is missing"]);
    }

    #[test]
    fn reports_a_file_that_no_module_declares() {
        let tree = [
            (ARCHITECTURE, "`proxy`"),
            ("tests/a.rs", "mod b;"),
            ("tests/a/b.rs", ""),
            ("tests/a/c.rs", ""),
        ];
        check_tree(
            &tree,
            &["tests/a/c.rs: is never compiled: declare it with `mod` in its parent"],
        );
    }
}
