//! Parses a stream of YAML or JSON documents into objects, and reports every document that is none.
//!
//! Any document may be a Secret, so messages name positions and quote no text.

use std::fmt::Display;

use serde_json::{Value, json};
use serde_saphyr::{Error as YamlError, Options, Spanned};

use super::finding::{Finding, Severity};
use super::manifest::{kind, text};

/// Maximum nesting, which bounds all recursion over an object. Schemas in CRDs are the deepest.
const DEPTH_MAX: usize = 128;

/// The values and the bytes of text that aliases may add to a stream.
const ALIASED_NODES_MAX: usize = 250_000;
const ALIASED_BYTES_MAX: usize = 64 << 20;

/// The objects of some manifests, and findings about the input that is not among them.
#[derive(Debug, Default)]
pub(crate) struct Manifests {
    /// The objects, each with a kind and a name.
    pub(crate) objects: Vec<Value>,
    /// The input that cannot be examined.
    pub(crate) unread: Vec<Finding>,
}

/// The reason why a stream cannot be parsed.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error("is not valid YAML or JSON: {0}")]
    Syntax(String),
    #[error("is not valid YAML or JSON; if it is a template, render it first")]
    Template,
    #[error("repeats a key; keep one of them")]
    DuplicateKey,
    #[error("is nested deeper than {DEPTH_MAX} levels, or its aliases expand to too many values")]
    TooComplex,
    #[error("has a key, a value, a tag or an alias that JSON cannot represent")]
    NotJson,
}

/// The reason why a document or an item of a list is not an object.
#[derive(Debug, PartialEq, thiserror::Error)]
enum DocumentError {
    #[error("is not a Kubernetes object, so it was not examined; name only manifests with --file")]
    Foreign,
    #[error("was not examined: {0} is missing or not a string; check its indentation")]
    Field(&'static str),
    #[error("was not examined: its items are not a list; check their indentation")]
    Items,
}

impl Manifests {
    /// Adds the documents of a `stream`, and unpacks lists. Findings refer to it as `source`.
    pub(crate) fn parse(&mut self, source: &str, stream: &str) {
        let parsed = serde_saphyr::from_multiple_with_options(stream, options(stream.len()));
        let documents: Vec<Spanned<Value>> = match parsed {
            Ok(documents) => documents,
            Err(error) => {
                let position = match error.location() {
                    Some(at) => format!("{source}, line {}, column {}", at.line(), at.column()),
                    None => source.to_owned(),
                };
                return self.skip(position, classify(&error, stream));
            }
        };

        for document in documents {
            let position = format!("{source}, line {}", document.referenced.line());
            self.add(document.value, position);
        }
    }

    /// Reports input that is not examined.
    pub(crate) fn skip(&mut self, source: String, reason: impl Display) {
        self.unread.push(Finding {
            severity: Severity::Error,
            object: source,
            message: reason.to_string(),
        });
    }

    fn add(&mut self, mut document: Value, position: String) {
        if let Value::Array(items) = document {
            return self.add_items(items, &position);
        }

        let outcome = if is_list(&document) {
            unpack(document).map(|items| self.add_items(items, &position))
        } else {
            identify(&mut document).map(|()| self.objects.push(document))
        };
        if let Err(error) = outcome {
            self.skip(position, error);
        }
    }

    fn add_items(&mut self, items: Vec<Value>, position: &str) {
        for (item, number) in items.into_iter().zip(1_usize..) {
            self.add(item, format!("{position}, item {number}"));
        }
    }
}

/// Returns limits that grow with the stream's `bytes`, so that only aliases can exceed them.
fn options(bytes: usize) -> Options {
    // A value and its separator take at least two bytes.
    let nodes = bytes / 2 + ALIASED_NODES_MAX;

    serde_saphyr::options! {
        // kubectl reads YAML 1.1, in which a file mode such as 0644 is octal.
        legacy_octal_numbers: true,
        with_snippet: false,
        budget: serde_saphyr::budget! {
            max_depth: DEPTH_MAX,
            max_nodes: nodes,
            max_events: 3 * nodes,
            max_recorded_anchor_events: 3 * nodes,
            max_total_scalar_bytes: bytes + ALIASED_BYTES_MAX,
            max_documents: usize::MAX,
            max_aliases: usize::MAX,
            max_anchors: usize::MAX,
            max_merge_keys: usize::MAX,
            enforce_alias_anchor_ratio: false,
        },
    }
}

/// Replaces the parser's error, whose message may quote keys and values.
fn classify(error: &YamlError, stream: &str) -> StreamError {
    let line = error.location().and_then(|at| {
        let index = usize::try_from(at.line()).ok()?.checked_sub(1)?;
        stream.lines().nth(index)
    });

    match error {
        YamlError::AliasError { error, .. } => classify(error, stream),
        YamlError::Budget { .. }
        | YamlError::AliasReplayLimitExceeded { .. }
        | YamlError::AliasReplayStackDepthExceeded { .. } => StreamError::TooComplex,
        _ if line.is_some_and(|line| line.contains("{{")) => StreamError::Template,
        YamlError::DuplicateMappingKey { .. } => StreamError::DuplicateKey,
        // The scanner's messages are constant, except for a character that follows a colon.
        YamlError::ExternalMessage { msg, .. } => {
            let constant = msg.split_once(": ").map_or(&**msg, |(start, _)| start);
            StreamError::Syntax(constant.to_owned())
        }
        _ => StreamError::NotJson,
    }
}

/// Returns whether a document is a list. The kind of a named object may end in `List` too.
fn is_list(document: &Value) -> bool {
    let has_items = document.get("items").is_some();
    has_items && kind(document).ends_with("List")
}

/// Returns the items of a list. Those of a `DeploymentList` may leave out their kind and version.
fn unpack(mut list: Value) -> Result<Vec<Value>, DocumentError> {
    let mut items = match list["items"].take() {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        _ => return Err(DocumentError::Items),
    };
    // A misindented item becomes a part of the list itself.
    if list.get("spec").is_some() {
        return Err(DocumentError::Items);
    }

    let item_kind = kind(&list).strip_suffix("List").unwrap_or_default();
    if !item_kind.is_empty() {
        for item in items.iter_mut().filter_map(Value::as_object_mut) {
            item.entry("kind").or_insert_with(|| json!(item_kind));
            item.entry("apiVersion")
                .or_insert_with(|| list["apiVersion"].clone());
        }
    }
    Ok(items)
}

/// Checks that a document has the fields by which findings name an object.
fn identify(document: &mut Value) -> Result<(), DocumentError> {
    let fields = ["apiVersion", "kind", "metadata", "spec", "items"];
    let resembles_object = fields.iter().any(|field| document.get(field).is_some());
    if !resembles_object {
        return Err(DocumentError::Foreign);
    }

    for field in ["kind", "apiVersion"] {
        if text(&document[field]).is_empty() {
            return Err(DocumentError::Field(field));
        }
    }

    let metadata = &mut document["metadata"];
    if metadata["name"].is_null() && metadata["generateName"].is_string() {
        metadata["name"] = metadata["generateName"].clone();
    }
    if text(&metadata["name"]).is_empty() {
        return Err(DocumentError::Field("metadata.name"));
    }
    if !metadata["namespace"].is_null() && !metadata["namespace"].is_string() {
        return Err(DocumentError::Field("metadata.namespace"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: a}}";

    fn parse(stream: &str) -> Manifests {
        let mut manifests = Manifests::default();
        manifests.parse("file", stream);
        manifests
    }

    #[test]
    fn unpacks_all_kinds_of_lists() {
        for (stream, objects) in [
            (format!("---\n# empty\n---\n{POD}\n---\n{POD}"), 2),
            (format!("[{POD}, {POD}]"), 2),
            (
                format!("{{kind: List, items: [{{kind: List, items: [{POD}]}}, {POD}]}}"),
                2,
            ),
            (
                "{apiVersion: v1, kind: PodList, items: [{metadata: {name: a}}]}".into(),
                1,
            ),
            (
                "{apiVersion: a/v1, kind: AccessList, metadata: {name: a}}".into(),
                1,
            ),
            (
                "{apiVersion: v1, kind: Pod, metadata: {name: a}, items: []}".into(),
                1,
            ),
            (
                "{apiVersion: v1, kind: Pod, metadata: {generateName: a-}}".into(),
                1,
            ),
            ("{kind: List, items: null}".into(), 0),
        ] {
            let manifests = parse(&stream);
            assert_eq!(manifests.unread, [], "{stream}");
            assert_eq!(manifests.objects.len(), objects, "{stream}");
        }
    }

    #[test]
    fn reports_what_it_cannot_read_without_quoting_it() {
        for (stream, expected) in [
            (
                "apiVersion: v1\nkind: Pod\nmetadata:\nname: hunter2",
                "metadata.name",
            ),
            (
                "{apiVersion: v1, kind: Pod, metadata: hunter2}",
                "metadata.name",
            ),
            (
                "{apiVersion: v1, kind: Pod, metadata: {name: 1}}",
                "metadata.name",
            ),
            (
                "{apiVersion: v1, kind: Pod, metadata: {name: a, namespace: 1}}",
                "namespace",
            ),
            ("{kind: Pod, metadata: {name: a}}", "apiVersion"),
            ("{kind: List, items: [{metadata: {name: a}}]}", "item 1"),
            ("{kind: List, items: {a: hunter2}}", "not a list"),
            ("hunter2", "not a Kubernetes object"),
            (
                "a: b\nhunter2: 1\nhunter2: 2",
                "line 3, column 1: repeats a key",
            ),
            ("a: hunter2\nb: [", "not valid YAML"),
            ("a: *hunter2", "alias"),
            ("a: !!int hunter2", "line 1"),
            ("a: b\n{{- if .Values.hunter2 }}\nc: d", "render it"),
        ] {
            let [finding] = &parse(stream).unread[..] else {
                panic!("{stream}: expected one finding");
            };
            let shown = format!("{}: {}", finding.object, finding.message);
            assert!(shown.contains(expected), "{stream}: {shown}");
            assert!(!shown.contains("hunter2"), "{stream}: {shown}");
        }
    }
}
