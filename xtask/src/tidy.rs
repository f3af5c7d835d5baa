//! `cargo xtask tidy`: rules that the compiler and clippy cannot enforce. It reads only text, so it
//! needs no build.

mod cycles;
mod layout;
mod modules;
mod purity;
mod source;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::cargo::repository;

/// One broken rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    /// Path relative to the repository's root.
    file: String,
    /// Line number, counted from 1; `None` for the file as a whole.
    line: Option<usize>,
    message: String,
}

impl Finding {
    fn at(file: &str, line: usize, message: String) -> Self {
        Self {
            file: file.to_owned(),
            line: Some(line),
            message,
        }
    }

    fn of(file: &str, message: impl Into<String>) -> Self {
        Self {
            file: file.to_owned(),
            line: None,
            message: message.into(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "{}:{line}: {}", self.file, self.message),
            None => write!(f, "{}: {}", self.file, self.message),
        }
    }
}

/// Checks the repository. The error lists all findings, ordered by file.
pub(crate) fn run() -> Result<()> {
    let root = repository();
    let names = tracked_files(&root)?;
    let mut files = BTreeMap::new();
    for name in &names {
        files.insert(name.as_str(), read_text(&root, name)?);
    }

    let mut findings = Vec::new();
    layout::check(&files, &mut findings);

    let modules = modules::read(&files);
    cycles::check(&modules, &mut findings);
    purity::check(&modules, &mut findings);

    findings.sort_by(|a, b| (&a.file, a.line).cmp(&(&b.file, b.line)));
    let report: Vec<String> = findings.iter().map(Finding::to_string).collect();
    ensure!(
        report.is_empty(),
        "{} finding(s):\n{}",
        report.len(),
        report.join("\n")
    );
    Ok(())
}

/// Reads a file. Images, archives and fuzz inputs are not checked, so their text is empty.
fn read_text(root: &Path, name: &str) -> Result<String> {
    if name.starts_with("tests/fuzz/corpus/") {
        return Ok(String::new());
    }

    let bytes = std::fs::read(root.join(name)).with_context(|| format!("cannot read {name}"))?;
    Ok(String::from_utf8(bytes).unwrap_or_default())
}

/// Returns the existing files that git tracks or would add, relative to `root`.
pub(crate) fn tracked_files(root: &Path) -> Result<Vec<String>> {
    let output = Command::new("git")
        .args([
            "ls-files",
            "-z",
            "--cached",
            "--others",
            "--exclude-standard",
        ])
        .current_dir(root)
        .output()
        .context("cannot run git, which lists the files to check")?;
    ensure!(
        output.status.success(),
        "git ls-files failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );

    let listed = String::from_utf8(output.stdout).context("a file name is not UTF-8")?;
    let files = listed
        .split_terminator('\0')
        .filter(|file| root.join(file).is_file());
    Ok(files.map(str::to_owned).collect())
}
