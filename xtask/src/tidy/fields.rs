//! Rejects public fields with interior mutability in the product's crates. Any crate could change
//! such a field, so the fact that it holds would have no owner.

use super::Finding;
use super::modules::SourceModule;
use super::source::Token;

/// Types whose value can be changed through a shared reference, besides the atomics.
const MUTABLE_TYPES: &[&str] = &[
    "ArcSwap",
    "ArcSwapOption",
    "Cell",
    "Mutex",
    "OnceCell",
    "OnceLock",
    "RefCell",
    "RwLock",
];

pub(super) fn check(modules: &[SourceModule<'_>], findings: &mut Vec<Finding>) {
    for module in modules
        .iter()
        .filter(|module| module.file.starts_with("slimfaas-"))
    {
        for at in 0..module.tokens.len() {
            if let Some(name) = public_mutable_field(&module.tokens[at..]) {
                let message = format!("`{}` is public and mutable: use methods", name.text);
                findings.push(Finding::at(module.file, name.line, message));
            }
        }
    }
}

/// Returns the field's name if `tokens` start with a field such as `pub calls: AtomicU64`.
fn public_mutable_field(tokens: &[Token]) -> Option<&Token> {
    let [visibility, name, colon, rest @ ..] = tokens else {
        return None;
    };
    if visibility.text != "pub" || colon.text != ":" {
        return None;
    }

    let words = field_type(rest);
    let is_mutable = words
        .iter()
        .any(|word| word.starts_with("Atomic") || MUTABLE_TYPES.contains(word));
    if is_mutable || words.concat().contains("watch::Sender") {
        Some(name)
    } else {
        None
    }
}

/// Returns the words up to the colon of the next field, or to the end of the struct.
fn field_type(tokens: &[Token]) -> Vec<&str> {
    tokens
        .iter()
        .map(|token| token.text.as_str())
        .take_while(|word| !matches!(*word, ":" | "}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::tidy::modules;

    fn is_rejected(fields: &str) -> bool {
        let code = format!("pub struct Counters {{ {fields} }}");
        let files = BTreeMap::from([("slimfaas-gateway/src/counters.rs", code)]);

        let mut findings = Vec::new();
        check(&modules::read(&files), &mut findings);
        !findings.is_empty()
    }

    #[test]
    fn rejects_public_fields_with_interior_mutability() {
        assert!(is_rejected("pub calls: AtomicU64"));
        assert!(is_rejected("pub calls: BTreeMap<Id, Arc<Mutex<u64>>>"));
        assert!(is_rejected("pub ports: watch::Sender<Ports>"));
    }

    #[test]
    fn accepts_plain_values_and_fields_of_one_crate() {
        assert!(!is_rejected("pub limit: u64, calls: AtomicU64"));
        assert!(!is_rejected("pub(crate) calls: AtomicU64"));
    }
}
