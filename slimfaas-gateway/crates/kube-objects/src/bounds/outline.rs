//! Extracts the outline from the JSON of an object of any size, in constant memory. Pure.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use slimfaas_config::annotations::is_ours;

use super::lexer::Lexer;
use super::{OMITS_SETTINGS, OUTLINE_MARK, parse_json};

/// Fields of an outline that have the same limit, within one top-level field of its object.
struct OutlineSection {
    name: &'static str,
    fields: &'static [&'static str],
    /// A field with longer JSON is left out.
    field_bytes_max: usize,
}

/// The fields that identify an object, attribute a pod's connections, end a sleep, and tell which
/// pods or Services the object concerns.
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
            "policyTypes",
        ],
        field_bytes_max: 512,
    },
    OutlineSection {
        name: "spec",
        fields: &["podSelector", "conversion"],
        field_bytes_max: 16 << 10,
    },
    OutlineSection {
        name: "status",
        fields: &["phase", "podIP", "podIPs"],
        field_bytes_max: 512,
    },
];

/// Maximum length of the JSON of a section's name, with its indentation.
const NAME_BYTES_MAX: usize = 64;

/// Maximum length of the JSON of all `SlimFaas/…` annotations that an outline keeps.
const SETTINGS_BYTES_MAX: usize = 16 << 10;

/// Finds the `SlimFaas/…` annotations one by one, so that no large neighbour can hide them.
#[derive(Default)]
struct SettingFinder {
    /// The start of the key and the value that are being read.
    entry: Vec<u8>,
    kept: Map<String, Value>,
    kept_bytes: usize,
    has_omitted: bool,
}

impl SettingFinder {
    fn extend_entry(&mut self, run: &[u8]) {
        let room = SETTINGS_BYTES_MAX.saturating_sub(self.entry.len());
        self.entry.extend_from_slice(&run[..run.len().min(room)]);
    }

    /// Ends an entry of a map within this `field` of the outline.
    fn end_entry(&mut self, field: Option<&str>) {
        let mut parts = self.entry.split(|byte| *byte == b'"');
        let key = parts.nth(1).and_then(|key| str::from_utf8(key).ok());
        if !key.is_some_and(is_ours) {
            return;
        }

        let fits = self.kept_bytes + self.entry.len() < SETTINGS_BYTES_MAX;
        if fits
            && field == Some("annotations")
            && let Some(Value::Object(mut setting)) = parse_entry(&self.entry)
        {
            self.kept_bytes += self.entry.len();
            self.kept.append(&mut setting);
        } else {
            self.has_omitted = true;
        }
    }
}

/// Nesting of the fields of a `clientConfig` in a webhook configuration.
const CLIENT_CONFIG_DEPTH: usize = 4;

/// Maximum length of the JSON of all webhooks that an outline keeps.
const WEBHOOKS_BYTES_MAX: usize = 16 << 10;

/// Finds the `service` or `url` of each webhook, between rules and certificates of any size.
#[derive(Default)]
struct WebhookFinder {
    /// The start of the key and the value that are being read.
    entry: Vec<u8>,
    /// The JSON of each distinct webhook, reduced to its destination.
    kept: BTreeSet<String>,
    kept_bytes: usize,
}

impl WebhookFinder {
    /// Reads a `run` within the field `webhooks`, which begins at `depth` and ends with `mark`.
    fn scan(&mut self, depth: usize, run: &[u8], mark: Option<u8>) {
        if depth < CLIENT_CONFIG_DEPTH {
            self.entry.clear();
            return;
        }

        let room = WEBHOOKS_BYTES_MAX.saturating_sub(self.entry.len());
        self.entry.extend_from_slice(&run[..run.len().min(room)]);
        if depth > CLIENT_CONFIG_DEPTH || !matches!(mark, Some(b',' | b'}')) {
            return;
        }

        if let Some(webhook) = self.reduced_webhook()
            && self.kept_bytes + webhook.len() <= WEBHOOKS_BYTES_MAX
            && !self.kept.contains(&webhook)
        {
            self.kept_bytes += webhook.len();
            self.kept.insert(webhook);
        }
        self.entry.clear();
    }

    fn reduced_webhook(&self) -> Option<String> {
        let key = self.entry.split(|byte| *byte == b'"').nth(1)?;
        if key != b"service" && key != b"url" {
            return None;
        }

        let mut config = parse_entry(&self.entry)?;
        // Many webhooks differ only in their paths.
        if let Some(Value::Object(service)) = config.get_mut("service") {
            service.remove("path");
        }
        Some(json!({"clientConfig": config}).to_string())
    }
}

/// Parses a key with its value and the mark after it, as an object.
fn parse_entry(entry: &[u8]) -> Option<Value> {
    let (_mark, entry) = entry.split_last()?;
    parse_json(&format!("{{{}}}", str::from_utf8(entry).ok()?))
}

#[derive(Default)]
pub(super) struct OutlineBuilder {
    lexer: Lexer,
    section: Option<&'static OutlineSection>,
    field: Option<&'static str>,
    /// The start of the key or the value that is being read.
    text: Vec<u8>,
    settings: SettingFinder,
    is_in_webhooks: bool,
    webhooks: WebhookFinder,
    outline: Value,
}

impl OutlineBuilder {
    /// Reads the next part of the object.
    pub(super) fn scan(&mut self, mut input: &[u8]) {
        while !input.is_empty() {
            let depth = self.lexer.depth;
            let is_in_value = self.lexer.last_mark == b':';
            let (run, mark) = self.lexer.take_run(&mut input);

            self.settings.extend_entry(run);
            if mark.is_some_and(|mark| mark != b':') {
                if is_in_value {
                    self.settings.end_entry(self.field);
                }
                self.settings.entry.clear();
            }

            if self.is_in_webhooks {
                self.webhooks.scan(depth, run, mark);
            }

            let room = self.text_bytes_max().saturating_sub(self.text.len());
            self.text.extend_from_slice(&run[..run.len().min(room)]);

            match (depth, mark) {
                (1, Some(b':')) => {
                    self.is_in_webhooks = self.is_key("webhooks");
                    self.section = SECTIONS.iter().find(|section| self.is_key(section.name));
                }
                (2, Some(b':')) => self.begin_field(),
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

    fn begin_field(&mut self) {
        let name = self.section.map(|section| section.name);
        for section in SECTIONS.iter().filter(|section| Some(section.name) == name) {
            if let Some(field) = section.fields.iter().find(|field| self.is_key(field)) {
                self.section = Some(section);
                self.field = Some(field);
                return;
            }
        }
        self.field = None;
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

        for (key, value) in self.settings.kept {
            annotations[key] = value;
        }
        annotations[OUTLINE_MARK] = if self.settings.has_omitted {
            json!(OMITS_SETTINGS)
        } else {
            json!("")
        };

        if !self.webhooks.kept.is_empty() {
            let webhooks = self.webhooks.kept.iter();
            self.outline["webhooks"] = webhooks.filter_map(|text| parse_json(text)).collect();
        }
        self.outline.to_string()
    }
}
