//! The normal form of a function's API document: OpenAPI 3 in which each reference resolves, whatever the function sent.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use slimfaas_model::path;

use super::convert;
use super::parts::{ComponentId, METHODS, Object, Part, SECTIONS, walk};

/// What a function answers instead of a usable document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unusable {
    #[error("the document is not JSON")]
    NotJson,
    #[error("the document is neither OpenAPI 3 nor Swagger 2")]
    UnknownVersion,
    #[error("the document has too many parts, or too many levels")]
    TooComplex,
}

/// Memory of a document as a tree. A common one takes 20 times the size of its text.
const TREE_BYTES_MAX: usize = 64 << 20;

/// The least that an object takes in a tree.
const OBJECT_BYTES: usize = 640;

/// Some readers of JSON accept no more than 64 levels, and would fail on the document of all functions.
const LEVELS_MAX: usize = 56;

/// The longest path of a server: it is added to each path.
const BASE_PATH_BYTES_MAX: usize = 256;

/// The version decides how schemas are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Dialect {
    V3_0,
    V3_1,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ApiDocument {
    pub(super) dialect: Dialect,
    pub(super) title: String,
    /// By the path that the function gets. Path items have operations, parameters and texts only.
    pub(super) paths: Object,
    pub(super) components: Object,
}

impl ApiDocument {
    pub(super) fn read(text: &[u8]) -> Result<Self, Unusable> {
        parse(text).and_then(Self::new)
    }

    pub(super) fn new(mut document: Value) -> Result<Self, Unusable> {
        let copies = Copies(Cell::new(TREE_BYTES_MAX / 4));
        if document["swagger"] == "2.0" {
            document = convert::from_swagger(document, &copies);
        }
        let dialect = match document["openapi"].as_str() {
            Some(version) if version.starts_with("3.0") => Dialect::V3_0,
            Some(version) if version.starts_with("3.") => Dialect::V3_1,
            _ => return Err(Unusable::UnknownVersion),
        };
        let title = document["info"]["title"].as_str().unwrap_or_default().chars().take(100).collect();
        let mut components = object(document["components"].take());
        components.retain(|name, section| SECTIONS.iter().any(|(known, _)| known == name) && section.is_object());
        let base = base_path(&document["servers"]);
        let mut paths = Object::new();
        for (path, item) in object(document["paths"].take()) {
            let full = format!("{base}{path}");
            // A document must not describe paths of other functions.
            if path.starts_with('/') && !path::climbs_above(0, &full) {
                paths.insert(full, path_item(item, &components, &document["security"], &copies));
            }
        }
        if copies.is_exhausted() {
            return Err(Unusable::TooComplex);
        }
        let mut document = Self { dialect, title, paths, components };
        document.name_subtypes();
        document.resolve();
        document.paths.retain(|_, item| METHODS.iter().any(|method| item.get(method).is_some()));
        Ok(document)
    }

    /// Adds the mapping of each discriminator that relies on the names of the schemas derived from its own.
    fn name_subtypes(&mut self) {
        let Some(Value::Object(schemas)) = self.components.get_mut("schemas") else { return };
        let mut subtypes: BTreeMap<String, Object> = BTreeMap::new();
        for (name, schema) in schemas.iter() {
            for base in schema["allOf"].as_array().into_iter().flatten() {
                if let Some(base) = base["$ref"].as_str().and_then(|base| ComponentId::parse(base, Part::Schema)) {
                    subtypes.entry(base.name).or_default().insert(name.clone(), schema_reference(name));
                }
            }
        }
        for (name, mapping) in subtypes {
            let schema = schemas.get_mut(&name).filter(|schema| !is_composed(schema));
            if let Some(Value::Object(discriminator)) = schema.and_then(|schema| schema.get_mut("discriminator")) {
                discriminator.entry("mapping").or_insert(Value::Object(mapping));
            }
        }
    }

    /// Replaces references to what is not in this document: other files and hosts are never read.
    fn resolve(&mut self) {
        let names = |section: &Value| section.as_object().into_iter().flat_map(Object::keys).cloned().collect();
        let known = self.components.iter().map(|(section, content)| (section.clone(), names(content)));
        let known: BTreeMap<String, BTreeSet<String>> = known.collect();
        self.walk(&mut |object, part| repair(object, part, &known));
    }

    /// Calls `visit` for each part, and removes those for which it returns false.
    pub(super) fn walk(&mut self, visit: &mut dyn FnMut(&mut Object, Part) -> bool) {
        self.paths.retain(|_, item| walk(item, Part::PathItem, visit));
        for (section, part) in SECTIONS {
            let Some(Value::Object(components)) = self.components.get_mut(section) else { continue };
            for (name, component) in components {
                if !walk(component, part, visit) {
                    *component = neutral(name, part);
                }
            }
        }
    }
}

pub(super) fn parse(text: &[u8]) -> Result<Value, Unusable> {
    if tree_bytes(text) > TREE_BYTES_MAX {
        return Err(Unusable::TooComplex);
    }
    let document = serde_json::from_slice(text).map_err(|_error| Unusable::NotJson)?;
    if levels(&document) > LEVELS_MAX { Err(Unusable::TooComplex) } else { Ok(document) }
}

/// About the memory that a text takes once it is parsed.
fn tree_bytes(text: &[u8]) -> usize {
    text.len() + text.iter().filter(|byte| matches!(byte, b'{' | b'[')).count() * OBJECT_BYTES
}

fn levels(value: &Value) -> usize {
    let below = match value {
        Value::Array(list) => list.iter().map(levels).max(),
        Value::Object(object) => object.values().map(levels).max(),
        _ => return 0,
    };
    1 + below.unwrap_or_default()
}

/// Memory for copies, which a document implies by using one thing in many places: a small one could become very large.
pub(super) struct Copies(Cell<usize>);

impl Copies {
    /// `Null` if the memory is exhausted; then the document is unusable.
    pub(super) fn of(&self, value: &Value) -> Value {
        if self.is_exhausted() {
            return Value::Null;
        }
        self.0.set(self.0.get().saturating_sub(tree_bytes(value.to_string().as_bytes())));
        if self.is_exhausted() { Value::Null } else { value.clone() }
    }

    fn is_exhausted(&self) -> bool {
        self.0.get() == 0
    }
}

/// A component that stands for one that cannot be used, so that references to it still resolve.
fn neutral(name: &str, part: Part) -> Value {
    match part {
        Part::Response => json!({"description": ""}),
        Part::RequestBody => json!({"content": {}}),
        Part::Header => json!({"schema": {}}),
        Part::Parameter => json!({"name": name, "in": "query", "schema": {}}),
        Part::SecurityScheme => json!({"type": "apiKey", "in": "header", "name": "authorization"}),
        _ => json!({}),
    }
}

fn object(value: Value) -> Object {
    if let Value::Object(object) = value { object } else { Object::new() }
}

fn schema_reference(name: &str) -> Value {
    ComponentId { section: "schemas", name: name.to_owned() }.reference().into()
}

fn is_composed(schema: &Value) -> bool {
    schema.get("oneOf").is_some() || schema.get("anyOf").is_some()
}

/// The path of the first server, without a slash at its end. Empty if it is too long.
fn base_path(servers: &Value) -> String {
    let server = &servers[0];
    let is_short = |text: &&str| text.len() <= BASE_PATH_BYTES_MAX;
    let mut url = server["url"].as_str().filter(is_short).unwrap_or_default().to_owned();
    for (name, variable) in server["variables"].as_object().into_iter().flatten() {
        url = url.replace(&format!("{{{name}}}"), variable["default"].as_str().filter(is_short).unwrap_or_default());
        if !is_short(&&*url) {
            return String::new();
        }
    }
    let path = match url.split_once("://") {
        Some((_scheme, rest)) => rest.find('/').map_or("", |start| &rest[start..]),
        None => &url,
    };
    let path = path.split(['?', '#']).next().unwrap_or_default().trim_matches('/');
    if path.is_empty() || path == "." { String::new() } else { format!("/{path}") }
}

/// Without servers, and with the document's security requirements in each operation that has none of its own.
fn path_item(mut item: Value, components: &Object, security: &Value, copies: &Copies) -> Value {
    if let Some(component) = item["$ref"].as_str().and_then(|target| ComponentId::parse(target, Part::PathItem)) {
        let target = components.get("pathItems").and_then(|items| items.get(&component.name));
        item = target.map(|item| copies.of(item)).unwrap_or_default();
    }
    let mut item = object(item);
    item.retain(|field, _| METHODS.contains(&&**field) || matches!(&**field, "parameters" | "summary" | "description"));
    for method in METHODS {
        if let Some(Value::Object(operation)) = item.get_mut(method) {
            operation.remove("servers");
            if !security.is_null() {
                operation.entry("security").or_insert_with(|| copies.of(security));
            }
        }
    }
    item.into()
}

/// Whether a value that is no part of a document looks as if it had one: some readers resolve references anywhere.
fn has_reference(value: &Value) -> bool {
    match value {
        Value::Array(list) => list.iter().any(has_reference),
        Value::Object(object) => object.get("$ref").is_some_and(Value::is_string) || object.values().any(has_reference),
        _ => false,
    }
}

/// Makes one object refer to known components only. False: it cannot be used.
fn repair(object: &mut Object, part: Part, known: &BTreeMap<String, BTreeSet<String>>) -> bool {
    let has = |section: &str, name: &str| known.get(section).is_some_and(|names| names.contains(name));
    let resolves = |reference: &str| {
        ComponentId::parse(reference, part).is_some_and(|component| has(component.section, &component.name))
    };
    if let Some(reference) = object.get("$ref") {
        if reference.as_str().is_some_and(resolves) {
            return true;
        }
        object.clear();
        return part == Part::Schema;
    }
    object.retain(|field, value| part.is_known(field) || !has_reference(value));
    match part {
        Part::Schema => {
            let variants = ["oneOf", "anyOf"].iter().filter_map(|field| object.get(*field)?.as_array()).flatten();
            let variants = variants.filter_map(|variant| ComponentId::parse(variant["$ref"].as_str()?, Part::Schema));
            let implied: Object = variants.map(|id| (id.name.clone(), id.reference().into())).collect();
            if let Some(Value::Object(discriminator)) = object.get_mut("discriminator") {
                let mapping = discriminator.entry("mapping").or_insert(Value::Object(implied));
                if let Value::Object(mapping) = mapping {
                    mapping.retain(|_, target| {
                        // A mapping may also contain plain names.
                        if let Some(name) = target.as_str().filter(|name| has("schemas", name)) {
                            *target = schema_reference(name);
                        }
                        target.as_str().is_some_and(resolves)
                    });
                }
                if mapping.as_object().is_none_or(Object::is_empty) {
                    discriminator.remove("mapping");
                }
            }
        }
        Part::Operation => {
            let responses = object.entry("responses").or_insert_with(|| json!({}));
            if responses.as_object().is_none_or(Object::is_empty) {
                *responses = json!({"default": {"description": ""}});
            }
            if let Some(security) = object.get_mut("security") {
                let Value::Array(requirements) = security else { return object.remove("security").is_some() };
                requirements.retain(|requirement| {
                    requirement.as_object().is_some_and(|names| names.keys().all(|name| has("securitySchemes", name)))
                });
            }
        }
        Part::Response => {
            object.entry("description").or_insert_with(|| "".into());
        }
        // Its target would have to be found by a pointer into the paths.
        Part::Link => return object.contains_key("operationId"),
        _ => {}
    }
    true
}
