//! Checks that the documents describe the tree as it is, and that the compiler sees every Rust
//! file.

use std::collections::BTreeMap;

use super::Finding;

const MAP: &str = "ARCHITECTURE.md";
const BOOK: &str = "docs/SUMMARY.md";
const DOCUMENTS: &[&str] = &["README.md", MAP, "CHANGELOG.md"];

/// Checks `files`, which maps paths to contents.
pub(super) fn check(files: &BTreeMap<&str, String>, findings: &mut Vec<Finding>) {
    let missing = DOCUMENTS
        .iter()
        .filter(|document| !files.contains_key(*document));
    findings.extend(missing.map(|document| Finding::of(document, "is missing")));
    // Documents may omit leading directories, and a crate's `src`.
    let paths: Vec<String> = files
        .keys()
        .flat_map(|file| {
            [
                format!("/{file}"),
                format!("/{}", file.replace("/src/", "/")),
            ]
        })
        .collect();
    let exists = |path: &str| {
        paths
            .iter()
            .any(|file| file.ends_with(path) || path.ends_with('/') && file.contains(path))
    };
    for (file, text) in files {
        if *file == MAP || file.starts_with("docs/internals/") {
            let stale = text
                .split('`')
                .skip(1)
                .step_by(2)
                .filter(|span| is_path(span) && !exists(&format!("/{span}")));
            findings
                .extend(stale.map(|path| {
                    Finding::of(file, format!("names `{path}`, which does not exist"))
                }));
        }
        if let Some(page) = file
            .strip_prefix("docs/")
            .filter(|page| page.ends_with(".md") && *file != BOOK)
            && files
                .get(BOOK)
                .is_some_and(|book| !book.contains(&format!("({page})")))
        {
            findings.push(Finding::of(BOOK, format!("does not list {page}")));
        }
        if let Some(part) = part_of_map(file)
            && files
                .get(MAP)
                .is_some_and(|map| !map.contains(&format!("`{part}`")))
        {
            findings.push(Finding::of(MAP, format!("does not name `{part}`")));
        }
        if is_undeclared(file, files) {
            findings.push(Finding::of(
                file,
                "is never compiled: declare it with `mod` in its parent",
            ));
        }
    }
}

/// Returns the name of the crate, or of the gateway's top-level module, that `file` defines.
fn part_of_map(file: &str) -> Option<&str> {
    let module = || {
        file.strip_prefix("slimfaas-gateway/src/")?
            .strip_suffix(".rs")
    };
    let name = file
        .strip_prefix("slimfaas-gateway/crates/")
        .and_then(|rest| rest.strip_suffix("/Cargo.toml"));
    name.or_else(module)
        .filter(|name| !name.contains('/') && *name != "lib")
}

/// Returns whether `file` has a parent module that does not declare it. Its tests would silently
/// not run.
fn is_undeclared(file: &str, files: &BTreeMap<&str, String>) -> bool {
    let Some((dir, name)) = file
        .strip_suffix(".rs")
        .and_then(|path| path.rsplit_once('/'))
    else {
        return false;
    };
    let parents = [".rs", "/lib.rs", "/main.rs"].map(|end| files.get(&*format!("{dir}{end}")));
    let declares = |text: &&String| text.contains(&format!("mod {name};"));
    !["lib", "main"].contains(&name)
        && parents.iter().any(Option::is_some)
        && !parents.iter().flatten().any(declares)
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
    fn the_map_names_all_crates_and_only_existing_paths() {
        check_tree(
            &[(
                MAP,
                "`proxy`, `proxy/`, `proxy/slot.rs`; GET `/health/`, `{name}/x/`",
            )],
            &[],
        );
        check_tree(&[(MAP, "")], &["ARCHITECTURE.md: does not name `proxy`"]);
        check_tree(
            &[(MAP, "`proxy`, `jobs/`")],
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
            (MAP, "`proxy`"),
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
