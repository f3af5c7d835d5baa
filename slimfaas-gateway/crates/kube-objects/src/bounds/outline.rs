//! Extracts the outline from the JSON of an object of any size, in constant memory. Pure.

use serde_json::{Map, Value, json};

use super::lexer::Lexer;
use super::{OUTLINE_MARK, parse_json};

/// The fields of an outline within one top-level field of its object.
struct OutlineSection {
    name: &'static str,
    fields: &'static [&'static str],
    /// A field with longer JSON is left out.
    field_bytes_max: usize,
}

/// The fields that identify an object, attribute a pod's connections, and end a sleep.
const SECTIONS: &[OutlineSection] = &[
    OutlineSection {
        name: "metadata",
        fields: &[
            "name",
            "namespace",
            "uid",
            "resourceVersion",
            "generation",
            "creationTimestamp",
            "deletionTimestamp",
            "labels",
            "annotations",
            "ownerReferences",
        ],
        field_bytes_max: 16 << 10,
    },
    OutlineSection {
        name: "spec",
        fields: &[
            "replicas",
            "suspend",
            "nodeName",
            "hostNetwork",
            "serviceAccountName",
        ],
        field_bytes_max: 512,
    },
    OutlineSection {
        name: "status",
        fields: &["phase", "podIP", "podIPs"],
        field_bytes_max: 512,
    },
];

/// Maximum length of the JSON of a section's name, with its indentation.
const NAME_BYTES_MAX: usize = 64;

#[derive(Default)]
pub(super) struct OutlineBuilder {
    lexer: Lexer,
    section: Option<&'static OutlineSection>,
    field: Option<&'static str>,
    /// The start of the key or the value that is being read.
    text: Vec<u8>,
    outline: Value,
}

impl OutlineBuilder {
    /// Reads the next part of the object.
    pub(super) fn scan(&mut self, mut input: &[u8]) {
        while !input.is_empty() {
            let depth = self.lexer.depth;
            let (run, mark) = self.lexer.take_run(&mut input);

            let room = self.text_bytes_max().saturating_sub(self.text.len());
            self.text.extend_from_slice(&run[..run.len().min(room)]);

            match (depth, mark) {
                (1, Some(b':')) => {
                    self.section = SECTIONS.iter().find(|section| self.is_key(section.name));
                }
                (2, Some(b':')) => {
                    let mut fields = self.section.iter().flat_map(|section| section.fields);
                    self.field = fields.find(|field| self.is_key(field)).copied();
                }
                (2, Some(b',' | b'}')) => self.end_field(),
                (0 | 1, Some(_)) => {}
                _ => continue,
            }
            self.text.clear();
        }
    }

    fn text_bytes_max(&self) -> usize {
        self.section
            .map_or(NAME_BYTES_MAX, |section| section.field_bytes_max)
    }

    /// Returns the key or the value before the last mark, unless it was too long.
    fn complete_text(&self) -> Option<&str> {
        if self.text.len() >= self.text_bytes_max() {
            return None;
        }
        let (_mark, text) = self.text.split_last()?;
        str::from_utf8(text.trim_ascii()).ok()
    }

    fn is_key(&self, name: &str) -> bool {
        let quoted = self.complete_text();
        quoted.and_then(|key| key.strip_prefix('"')?.strip_suffix('"')) == Some(name)
    }

    fn end_field(&mut self) {
        if let Some(field) = self.field.take()
            && let Some(section) = self.section
            && let Some(value) = self.complete_text().and_then(parse_json)
        {
            self.outline[section.name][field] = value;
        }
    }

    /// Returns the JSON of the outline.
    pub(super) fn finish(mut self) -> String {
        let annotations = &mut self.outline["metadata"]["annotations"];
        if !annotations.is_object() {
            *annotations = Map::new().into();
        }
        annotations[OUTLINE_MARK] = json!("");
        self.outline.to_string()
    }
}
