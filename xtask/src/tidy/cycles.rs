//! Rejects import cycles between sibling modules, so that every directory can be read in one order.
//! The imports of a module include those of its submodules.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use super::modules::SourceModule;

/// An import from one module into its sibling.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Edge {
    from: String,
    to: String,
}

/// Reports one import for each edge that is part of a cycle.
pub(super) fn check(modules: &[SourceModule<'_>], findings: &mut Vec<Finding>) {
    let by_path: BTreeMap<&str, &SourceModule<'_>> = modules
        .iter()
        .map(|module| (module.path.as_str(), module))
        .collect();

    let mut edges = BTreeMap::new();
    for module in modules {
        for import in &module.imports {
            let target = reexported_from(&import.path, &by_path).unwrap_or(&import.path);
            if let Some(edge) = sibling_edge(&module.path, target) {
                let message = format!("`{target}` is part of an import cycle");
                edges.insert(edge, Finding::at(module.file, import.line, message));
            }
        }
    }

    for (edge, finding) in &edges {
        if is_in_cycle(edge, &edges) {
            findings.push(finding.clone());
        }
    }
}

/// Returns `a::b::Item` for the path `a::Item`, if the module `a` imports it from there.
fn reexported_from<'a>(
    path: &str,
    modules: &BTreeMap<&str, &'a SourceModule<'_>>,
) -> Option<&'a String> {
    if modules.contains_key(path) {
        return None;
    }

    let (parent, name) = path.rsplit_once("::")?;
    let suffix = format!("::{name}");
    let mut imported = modules
        .get(parent)?
        .imports
        .iter()
        .map(|import| &import.path);
    imported.find(|origin| {
        origin
            .strip_suffix(&suffix)
            .is_some_and(|module| modules.contains_key(module))
    })
}

/// Returns the siblings at which two paths of one crate diverge.
fn sibling_edge(from: &str, to: &str) -> Option<Edge> {
    let from: Vec<&str> = from.split("::").collect();
    let to: Vec<&str> = to.split("::").collect();

    let depth = from.iter().zip(&to).position(|(from, to)| from != to)?;
    if depth == 0 {
        // Cargo rejects cycles between crates.
        return None;
    }

    Some(Edge {
        from: from[..=depth].join("::"),
        to: to[..=depth].join("::"),
    })
}

fn is_in_cycle(edge: &Edge, edges: &BTreeMap<Edge, Finding>) -> bool {
    let mut reached = BTreeSet::new();
    let mut pending = vec![&edge.to];

    while let Some(module) = pending.pop() {
        if reached.insert(module) {
            let outgoing = edges.keys().filter(|next| next.from == *module);
            pending.extend(outgoing.map(|next| &next.to));
        }
    }

    reached.contains(&edge.from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::modules;

    #[track_caller]
    fn check_crate(files: &[(&str, &str)], files_in_cycles: &[&str]) {
        let files = files
            .iter()
            .map(|(file, code)| (*file, (*code).to_owned()))
            .collect();

        let mut findings = Vec::new();
        check(&modules::read(&files), &mut findings);

        let reported: Vec<&str> = findings.iter().map(|finding| &*finding.file).collect();
        assert_eq!(reported, files_in_cycles);
    }

    #[test]
    fn finds_a_cycle_through_a_submodule() {
        check_crate(
            &[
                ("x/src/a.rs", "use crate::b::B;"),
                ("x/src/b/inner.rs", "fn f() { crate::c::g() }"),
                ("x/src/c.rs", "use super::a;"),
                ("x/src/d.rs", "use crate::a::A;"),
            ],
            &["x/src/a.rs", "x/src/b/inner.rs", "x/src/c.rs"],
        );
    }

    #[test]
    fn finds_a_cycle_behind_a_reexport() {
        check_crate(
            &[
                ("x/src/lib.rs", "mod a; mod b; pub use a::A;"),
                ("x/src/a.rs", "use crate::b::B;"),
                ("x/src/b.rs", "use crate::A;"),
            ],
            &["x/src/a.rs", "x/src/b.rs"],
        );
    }

    #[test]
    fn tests_may_import_in_any_direction() {
        check_crate(
            &[
                ("x/src/a.rs", "use crate::b::B;"),
                ("x/src/b.rs", "#[cfg(test)] mod tests { use crate::a::A; }"),
                ("x/src/b/tests.rs", "use crate::a::A;"),
            ],
            &[],
        );
    }
}
