//! Merges the API documents of several functions.
//!
//! Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::document::{ApiDocument, Dialect};
use super::parts::{Object, Part, references};

/// Maximum size of a merged document in bytes. Functions that do not fit are listed as missing.
pub(super) const MERGED_BYTES_MAX: usize = 16 << 20;

const FULL: &str = "the merged document is too large: request this function with ?function=";

/// Returns the merged document as JSON. `read` returns a function's document, or the reason why it has none. Documents
/// are read one at a time, so that only one parsed tree is in memory.
pub(super) fn merge<E>(
    functions: &[&str],
    read: impl Fn(usize) -> Result<Result<ApiDocument, String>, E>,
) -> Result<String, E> {
    let (mut merged, mut next) = (Merged::new(Dialect::V3_0), 0);
    while let Some(name) = functions.get(next) {
        match read(next)? {
            Ok(document) if document.paths.is_empty() => {}
            // A single document with a newer version upgrades all of them, so start over.
            Ok(document) if document.dialect > merged.dialect => {
                (merged, next) = (Merged::new(document.dialect), 0);
                continue;
            }
            Ok(document) => merged.add(name, document),
            Err(reason) => merged.miss(name, &reason),
        }
        next += 1;
    }
    Ok(merged.into_text())
}

struct Merged {
    dialect: Dialect,
    tags: Vec<Value>,
    missing: Object,
    /// Serialized members of the `paths` object, one string per function.
    paths: Vec<String>,
    components: BTreeMap<String, Vec<String>>,
    bytes: usize,
}

impl Merged {
    fn new(dialect: Dialect) -> Self {
        let (tags, missing, paths, components) = Default::default();
        Self { dialect, tags, missing, paths, components, bytes: 0 }
    }

    /// Adds a function's operations under its route on the gateway.
    fn add(&mut self, name: &str, mut document: ApiDocument) {
        if self.dialect == Dialect::V3_1 {
            document.upgrade();
        }
        rename(name, &mut document);
        let paths = document.paths.into_iter().map(|(path, item)| (format!("/function/{name}{path}"), item));
        let paths = members(paths.collect::<Object>());
        let components = document.components.into_iter().filter_map(|(section, content)| {
            let Value::Object(content) = content else { return None };
            let named = content.into_iter().map(|(component, value)| (component_name(name, &component), value));
            Some((section, members(named.collect::<Object>())))
        });
        let components: Vec<(String, String)> = components.collect();
        let bytes = paths.len() + components.iter().map(|(_, text)| text.len()).sum::<usize>();
        if self.bytes + bytes > MERGED_BYTES_MAX {
            return self.miss(name, FULL);
        }
        self.bytes += bytes;
        self.tags.push(json!({"name": name, "description": document.title}));
        self.paths.push(paths);
        for (section, text) in components {
            self.components.entry(section).or_default().push(text);
        }
    }

    fn miss(&mut self, name: &str, reason: &str) {
        self.missing.insert(name.to_owned(), reason.into());
    }

    fn into_text(self) -> String {
        let version = match self.dialect {
            Dialect::V3_0 => "3.0.3",
            Dialect::V3_1 => "3.1.1",
        };
        let mut rest = json!({
            "info": {"title": "Functions", "version": env!("CARGO_PKG_VERSION")},
            "servers": [{"url": "/"}],
            "tags": self.tags,
        });
        if !self.missing.is_empty() {
            rest["x-slimfaas-missing"] = self.missing.into();
        }
        let sections = self.components.into_iter().map(|(section, all)| format!("\"{section}\":{{{}}}", all.join(",")));
        format!(
            "{{\"openapi\":\"{version}\",{},\"paths\":{{{}}},\"components\":{{{}}}}}",
            members(rest),
            self.paths.join(","),
            sections.collect::<Vec<_>>().join(",")
        )
    }
}

/// Serializes a JSON object without its outer braces.
fn members(object: impl Into<Value>) -> String {
    let mut text = object.into().to_string();
    text.pop();
    text.remove(0);
    text
}

/// Makes all names in a function's document unique among functions.
fn rename(function: &str, document: &mut ApiDocument) {
    let mut operations = BTreeSet::new();
    document.walk(&mut |object, part| {
        references(object, part, &mut |component| component.name = component_name(function, &component.name));
        if part == Part::Operation {
            object.insert("tags".to_owned(), json!([function]));
        }
        if matches!(part, Part::Operation | Part::Link)
            && let Some(id) = object.remove("operationId").as_ref().and_then(Value::as_str)
        {
            let id = format!("{function}_{id}");
            // A duplicate operation ID would make the whole document invalid.
            if part == Part::Link || operations.insert(id.clone()) {
                object.insert("operationId".to_owned(), id.into());
            }
        }
        true
    });
}

/// Prefixes a component name with its function. Kubernetes names contain no underscore, so prefixes are unambiguous.
fn component_name(function: &str, component: &str) -> String {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || matches!(character, '.' | '-' | '_');
    let component: String = component.chars().map(|one| if is_allowed(one) { one } else { '_' }).collect();
    format!("{function}_{component}")
}
