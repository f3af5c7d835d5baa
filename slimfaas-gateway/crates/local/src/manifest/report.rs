//! Collects the problems of a manifest, each with the file and line of its key.
//!
//! A key is written as its whole path, such as `functions.shop.command[0]`.

use std::collections::BTreeMap;

use slimfaas_config::quoted;
use slimfaas_model::problem::Problem;

/// The key of the manifest's top level.
pub(super) const ROOT_KEY: &str = "";

#[derive(Default)]
pub(super) struct ManifestReport {
    /// `FILE:LINE` by key, in the last file that has the key.
    pub(super) positions: BTreeMap<String, String>,
    /// The scalars by key.
    pub(super) written: BTreeMap<String, WrittenText>,
    /// The problems that prevent the manifest from running.
    pub(super) problems: Vec<Problem>,
    pub(super) warnings: Vec<Problem>,
}

/// A scalar before the expansion of `${VAR}`. Only this form may appear in messages.
pub(super) struct WrittenText {
    pub(super) text: String,
    pub(super) has_variables: bool,
}

impl ManifestReport {
    pub(super) fn problem(&mut self, key: &str, message: impl Into<String>) {
        self.problems.push(self.locate(key, message));
    }

    pub(super) fn warning(&mut self, key: &str, message: impl Into<String>) {
        self.warnings.push(self.locate(key, message));
    }

    /// Returns a problem with the position of `key`, or else of its closest ancestor in the files.
    pub(super) fn locate(&self, key: &str, message: impl Into<String>) -> Problem {
        let ancestors = key.rmatch_indices(['.', '[']).map(|(end, _)| &key[..end]);
        let mut candidates = [key].into_iter().chain(ancestors).chain([ROOT_KEY]);
        let position = candidates.find_map(|candidate| self.positions.get(candidate));

        let place = format!("{} {key}", position.map_or("", String::as_str));
        Problem::new(place.trim(), message)
    }

    /// Returns a parser's `message` about the scalar or list at `key`. If variables were expanded
    /// there, the message may quote their values, and is replaced.
    pub(super) fn without_variables(&self, key: &str, message: String) -> String {
        let items = (0..).map_while(|index| self.written.get(&item_key(key, index)));
        let mut scalars = self.written.get(key).into_iter().chain(items);
        let Some(written) = scalars.find(|written| written.has_variables) else {
            return message;
        };

        format!(
            "{} is invalid or has no effect with the values of its variables, which are not shown",
            quoted(&written.text)
        )
    }
}

pub(super) fn child_key(parent: &str, name: &str) -> String {
    if parent == ROOT_KEY {
        name.to_owned()
    } else {
        format!("{parent}.{name}")
    }
}

pub(super) fn item_key(list: &str, index: usize) -> String {
    format!("{list}[{index}]")
}
