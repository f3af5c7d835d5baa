//! The modules of the workspace outside tests, with the paths that each of them names.

use std::collections::BTreeMap;

use super::source::{Token, paths, production_tokens};

/// A module that has a file of its own.
pub(super) struct SourceModule<'a> {
    /// Path of the file, relative to the repository's root.
    pub(super) file: &'a str,
    pub(super) text: &'a str,
    /// Path of the module, such as `slimfaas_scaler::decide`.
    pub(super) path: String,
    /// The tokens outside `#[cfg(test)]` items.
    pub(super) tokens: Vec<Token>,
    pub(super) imports: Vec<Import>,
}

/// A path in a `use` declaration or in the code.
pub(super) struct Import {
    /// The path with `crate`, `self`, `super` and the names of submodules resolved.
    pub(super) path: String,
    pub(super) line: usize,
}

/// Returns the modules among `files`, which maps paths to contents.
pub(super) fn read<'a>(files: &'a BTreeMap<&str, String>) -> Vec<SourceModule<'a>> {
    let mut modules = Vec::new();

    for (file, text) in files {
        let Some(path) = module_path(file) else {
            continue;
        };
        let tokens = production_tokens(text);
        let imports = imports(&path, &tokens);
        modules.push(SourceModule {
            file,
            text,
            path,
            tokens,
            imports,
        });
    }

    modules
}

/// Returns the module path of a source file, or `None` for tests and other files.
fn module_path(file: &str) -> Option<String> {
    // The eBPF programs are a crate of their own inside a library's directory.
    let file = file.replace("/src/programs/", "/programs/src/");
    let (package, path) = file.strip_suffix(".rs")?.split_once("/src/")?;
    if path.split('/').any(|part| part.ends_with("tests")) {
        return None;
    }

    let name = package.rsplit('/').next()?.trim_start_matches("slimfaas-");
    let name = name.replace('-', "_");
    match path {
        "lib" | "main" => Some(format!("slimfaas_{name}")),
        _ => Some(format!("slimfaas_{name}::{}", path.replace('/', "::"))),
    }
}

fn imports(module: &str, tokens: &[Token]) -> Vec<Import> {
    let submodules: Vec<&str> = tokens
        .windows(2)
        .filter(|pair| pair[0].text == "mod")
        .map(|pair| pair[1].text.as_str())
        .collect();

    paths(tokens)
        .into_iter()
        .map(|named| Import {
            path: absolute(module, &submodules, &named.segments),
            line: named.line,
        })
        .collect()
}

/// Resolves a path that `module` names.
fn absolute(module: &str, submodules: &[&str], segments: &[String]) -> String {
    let first = segments[0].as_str();
    let mut path = Vec::new();
    if matches!(first, "crate" | "self" | "super") || submodules.contains(&first) {
        path.extend(module.split("::"));
    }

    for segment in segments {
        match segment.as_str() {
            "crate" => path.truncate(1),
            "super" => {
                path.pop();
            }
            "self" => {}
            name => path.push(name),
        }
    }

    path.join("::")
}
