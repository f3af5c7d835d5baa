//! Rules for every file: length, module documentation, whitespace and `unsafe`.

use super::Finding;
use super::source::tokens;

/// Maximum length of a Rust file with its tests, in lines.
const LINES_MAX: usize = 1500;

/// Paths in which `unsafe` is allowed, each with the reason.
const UNSAFE_ALLOWED: &[(&str, &str)] = &[
    (
        "tests/fuzz/src/objects/allocator.rs",
        "a counting allocator",
    ),
    (
        "slimfaas-gateway/crates/agent/src/kernel/bpf.rs",
        "two calls of bpf(2) that no crate offers for all our programs",
    ),
    (
        "slimfaas-gateway/crates/kafka/src/record.rs",
        "the safe API of rdkafka panics on a header name that is not UTF-8",
    ),
    (
        "slimfaas-gateway/crates/platform/src/net/socket_options.rs",
        "two socket options that no crate offers",
    ),
    (
        "slimfaas-gateway/crates/platform/src/resources/allocator.rs",
        "mallopt(3) has no safe wrapper",
    ),
    (
        "slimfaas-ebpf/src/programs",
        "eBPF programs call the kernel's helpers",
    ),
];

/// Files in which trailing whitespace is significant: Markdown's two-space line break, snapshots,
/// and other tools' formats.
const WHITESPACE_EXEMPT: &[&str] = &[".md", ".snap", ".patch", "go.sum"];

/// The crates and modules that work with Kubernetes objects.
const KUBERNETES_PATHS: &[&str] = &[
    "agent/",
    "cli/src/manifests",
    "kube-objects/",
    "kubernetes/",
];

pub(crate) fn check(file: &str, text: &str, findings: &mut Vec<Finding>) {
    let keeps_whitespace = WHITESPACE_EXEMPT
        .iter()
        .any(|ending| file.ends_with(ending));
    if !keeps_whitespace {
        whitespace_problems(file, text, findings);
    }

    if file.ends_with(".rs") {
        rust_problems(file, text, findings);
        doc_comment_problems(file, text, findings);
        unsafe_problems(file, text, findings);
        deserializer_problems(file, text, findings);
    }
}

/// Reports entries of [`UNSAFE_ALLOWED`] that do not exist.
pub(crate) fn check_unsafe_list(files: &[String], findings: &mut Vec<Finding>) {
    for (path, _) in UNSAFE_ALLOWED {
        if !files.iter().any(|file| file.starts_with(path)) {
            findings.push(Finding::of(
                "xtask/src/tidy/style.rs",
                format!("names `{path}`, which does not exist"),
            ));
        }
    }
}

fn whitespace_problems(file: &str, text: &str, findings: &mut Vec<Finding>) {
    for (index, line) in text.lines().enumerate() {
        if line.ends_with([' ', '\t', '\r']) {
            findings.push(Finding::at(
                file,
                index + 1,
                "has trailing whitespace".to_owned(),
            ));
        }
    }

    if !text.is_empty() && !text.ends_with('\n') {
        findings.push(Finding::of(file, "has no line break at its end"));
    }
}

fn rust_problems(file: &str, text: &str, findings: &mut Vec<Finding>) {
    let lines = text.lines().count();
    if lines > LINES_MAX {
        findings.push(Finding::of(
            file,
            format!("has {lines} lines, more than {LINES_MAX}: split it by topic"),
        ));
    }

    if !text.starts_with("//!") && !is_test_module(file) {
        findings.push(Finding::at(
            file,
            1,
            "does not start with `//!`: say what the module is".to_owned(),
        ));
    }

    for (index, line) in text.lines().enumerate() {
        if line.contains('\t') {
            findings.push(Finding::at(file, index + 1, "contains a tab".to_owned()));
        }
    }
}

/// Reports the paragraphs of doc comments that start without a subject.
fn doc_comment_problems(file: &str, text: &str, findings: &mut Vec<Finding>) {
    let mut is_in_paragraph = false;

    for (index, line) in text.lines().enumerate() {
        let mut words = line.split_whitespace();
        let first_word = match words.next() {
            Some("///" | "//!") => words.next(),
            _ => None,
        };

        if !is_in_paragraph && let Some(word @ ("Of" | "What" | "Who")) = first_word {
            let message = format!("doc comment starts with {word:?}: name its subject");
            findings.push(Finding::at(file, index + 1, message));
        }
        is_in_paragraph = first_word.is_some();
    }
}

/// Reports a second deserializer in the files that work with Kubernetes objects. It would compile
/// the code that decodes them once more.
fn deserializer_problems(file: &str, text: &str, findings: &mut Vec<Finding>) {
    let Some(path) = file.strip_prefix("slimfaas-gateway/crates/") else {
        return;
    };
    if !KUBERNETES_PATHS.iter().any(|dir| path.starts_with(dir)) {
        return;
    }

    for (index, line) in text.lines().enumerate() {
        if line.contains("serde_json::from_value") {
            let message = "compiles another deserializer: use `Decode` or `fixtures::decoded`";
            findings.push(Finding::at(file, index + 1, message.to_owned()));
        }
    }
}

fn unsafe_problems(file: &str, text: &str, findings: &mut Vec<Finding>) {
    let is_allowed = UNSAFE_ALLOWED
        .iter()
        .any(|(path, _)| file.starts_with(path));
    if is_allowed {
        return;
    }

    for token in tokens(text).iter().filter(|token| token.text == "unsafe") {
        let message = "`unsafe` is not allowed here".to_owned();
        findings.push(Finding::at(file, token.line, message));
    }
}

/// Returns whether the file holds the tests of its parent module, and so needs no header.
fn is_test_module(file: &str) -> bool {
    file.ends_with("/tests.rs") || file.ends_with("_tests.rs")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_text(file: &str, text: &str, expected: &[&str]) {
        let mut findings = Vec::new();
        check(file, text, &mut findings);
        let found: Vec<String> = findings.iter().map(ToString::to_string).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn rust_files_have_a_shape() {
        check_text("a.rs", "//! A.\n\nfn f() {}\n", &[]);
        check_text(
            "a.rs",
            "fn f() {}\n",
            &["a.rs:1: does not start with `//!`: say what the module is"],
        );
        check_text("a/tests.rs", "fn f() {}\n", &[]);
        check_text("a.rs", "//! A. \n", &["a.rs:1: has trailing whitespace"]);
        check_text("a.rs", "//! A.\n\tfn f() {}\n", &["a.rs:2: contains a tab"]);
        check_text("a.rs", "//! A.", &["a.rs: has no line break at its end"]);
        check_text("a.md", "two blanks break the line  \n", &[]);
        check_text("Makefile", "all:\n\ttrue\n", &[]);
    }

    #[test]
    fn doc_comments_start_with_their_subject() {
        check_text("a.rs", "//! A.\n\n/// Offset in bytes.\n", &[]);
        let fragment = ["//! A.\n\n///", "Of the file.\n"].join(" ");
        check_text(
            "a.rs",
            &fragment,
            &["a.rs:3: doc comment starts with \"Of\": name its subject"],
        );
    }

    #[test]
    fn a_long_file_is_found() {
        let fits = format!("//! A.\n{}", "fn f() {}\n".repeat(LINES_MAX - 1));
        check_text("a.rs", &fits, &[]);
        check_text(
            "a.rs",
            &format!("{fits}\n"),
            &["a.rs: has 1501 lines, more than 1500: split it by topic"],
        );
    }

    #[test]
    fn unsafe_is_allowed_only_in_listed_files() {
        let code = "//! A.\nunsafe fn f() {}\n";
        check_text("a.rs", code, &["a.rs:2: `unsafe` is not allowed here"]);
        check_text("slimfaas-gateway/crates/agent/src/kernel/bpf.rs", code, &[]);
        check_text(
            "a.rs",
            "//! No unsafe.\n#![deny(unsafe_code)]\nconst A: &str = \"unsafe\";\n",
            &[],
        );
    }
}
