//! Merges the API documents of several functions.
//!
//! Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::document::{ApiDocument, Dialect};
use super::durable;
use super::parts::{Object, Part, references};

const FULL: &str = "the merged document is too large: request this function with ?function=";

/// Returns the merged document as JSON. `read` returns a function's document, or the reason why it
/// has none. Documents are read one at a time, so that only one parsed tree is in memory. While
/// operations and components exceed `bytes_max`, the function with the most is listed as missing.
pub(super) fn merge<E>(
    functions: &[&str],
    bytes_max: usize,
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
            Ok(document) => merged.add(name, document, bytes_max),
            Err(reason) => merged.miss(name, &reason),
        }
        next += 1;
    }
    Ok(merged.into_text())
}

struct Merged {
    dialect: Dialect,
    functions: Vec<Contribution>,
    missing: Object,
    has_results: bool,
    bytes: usize,
}

/// One function's part of a merged document.
struct Contribution {
    name: String,
    title: String,
    /// Serialized members of the `paths` object.
    paths: String,
    /// Serialized members of each section of `components`.
    components: BTreeMap<String, String>,
    bytes: usize,
}

impl Merged {
    fn new(dialect: Dialect) -> Self {
        Self {
            dialect,
            functions: Vec::new(),
            missing: Object::new(),
            has_results: false,
            bytes: 0,
        }
    }

    /// Adds a function's operations under its route on the gateway.
    fn add(&mut self, name: &str, mut document: ApiDocument, bytes_max: usize) {
        if self.dialect == Dialect::V3_1 {
            document.upgrade();
        }
        rename(name, &mut document);
        self.has_results |= document.has_results;
        // One at a time, since the parsed document may take all the memory that it is allowed.
        let paths = document.paths.into_iter().map(|(path, item)| {
            let queued = document.has_results.then(|| {
                (
                    format!("/async-function/{name}{path}"),
                    durable::queued(&item),
                )
            });
            members(
                queued
                    .into_iter()
                    .chain([(format!("/function/{name}{path}"), item)])
                    .collect::<Object>(),
            )
        });
        let paths = paths.collect::<Vec<_>>().join(",");
        let components = document
            .components
            .into_iter()
            .filter_map(|(section, content)| {
                let Value::Object(content) = content else {
                    return None;
                };
                let named = content
                    .into_iter()
                    .map(|(component, value)| (component_name(name, &component), value));
                Some((section, members(named.collect::<Object>())))
            });
        let components: BTreeMap<String, String> = components.collect();
        let bytes = paths.len() + components.values().map(String::len).sum::<usize>();
        self.bytes += bytes;
        self.functions.push(Contribution {
            name: name.to_owned(),
            title: document.title,
            paths,
            components,
            bytes,
        });
        if self.bytes > bytes_max
            && let Some(largest) =
                (0..self.functions.len()).max_by_key(|at| self.functions[*at].bytes)
        {
            let largest = self.functions.remove(largest);
            self.bytes -= largest.bytes;
            self.miss(&largest.name, FULL);
        }
    }

    fn miss(&mut self, name: &str, reason: &str) {
        self.missing.insert(name.to_owned(), reason.into());
    }

    fn into_text(mut self) -> String {
        if self.has_results {
            let (paths, sections) = durable::shared();
            let components = sections
                .into_iter()
                .map(|(section, content)| (section, members(content)))
                .collect();
            let (name, title) = (
                durable::TAG.to_owned(),
                "Status and results of asynchronous calls".to_owned(),
            );
            self.functions.push(Contribution {
                name,
                title,
                paths: members(paths),
                components,
                bytes: 0,
            });
        }
        let tags = self
            .functions
            .iter()
            .map(|function| json!({"name": function.name, "description": function.title}));
        let mut rest = json!({
            "info": {"title": "Functions", "version": env!("CARGO_PKG_VERSION")},
            "servers": [{"url": "/"}],
            "tags": tags.collect::<Value>(),
        });
        if !self.missing.is_empty() {
            rest["x-slimfaas-missing"] = self.missing.into();
        }
        let head = format!(
            "{{\"openapi\":\"{}\",{},",
            self.dialect.version(),
            members(rest)
        );
        // The pieces are borrowed, so that the text is allocated once.
        let mut pieces = vec![head.as_str()];
        push_object(
            &mut pieces,
            "paths",
            self.functions.iter().map(|function| &function.paths),
        );
        pieces.push(",\"components\":{");
        let sections: BTreeSet<_> = self
            .functions
            .iter()
            .flat_map(|function| function.components.keys())
            .collect();
        for (at, section) in sections.into_iter().enumerate() {
            pieces.extend((at > 0).then_some(","));
            push_object(
                &mut pieces,
                section,
                self.functions
                    .iter()
                    .filter_map(|one| one.components.get(section)),
            );
        }
        pieces.push("}}");
        pieces.concat()
    }
}

/// Appends the pieces of `"name":{members}`.
fn push_object<'a>(
    pieces: &mut Vec<&'a str>,
    name: &'a str,
    members: impl Iterator<Item = &'a String>,
) {
    pieces.extend(["\"", name, "\":{"]);
    pieces.extend(members.flat_map(|members| [",", members.as_str()]).skip(1));
    pieces.push("}");
}

/// Serializes a JSON object without its outer braces.
fn members(object: impl Into<Value>) -> String {
    let mut text = object.into().to_string();
    text.pop();
    text.remove(0);
    text.shrink_to_fit();
    text
}

/// Makes all names in a function's document unique among functions.
fn rename(function: &str, document: &mut ApiDocument) {
    let mut operations = BTreeSet::new();
    document.walk(&mut |object, part| {
        references(object, part, &mut |component| {
            component.name = component_name(function, &component.name)
        });
        if part == Part::Operation {
            object.insert("tags".to_owned(), json!([function]));
        }
        if matches!(part, Part::Operation | Part::Link)
            && let Some(id) = object
                .remove("operationId")
                .as_ref()
                .and_then(Value::as_str)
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

/// Prefixes a component name with its function. Kubernetes names contain no underscore, so prefixes
/// are unambiguous.
fn component_name(function: &str, component: &str) -> String {
    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || matches!(character, '.' | '-' | '_');
    let component: String = component
        .chars()
        .map(|one| if is_allowed(one) { one } else { '_' })
        .collect();
    format!("{function}_{component}")
}
