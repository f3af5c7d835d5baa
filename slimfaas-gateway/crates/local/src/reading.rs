//! Typed access to a manifest's tree: each accessor reports problems and returns the default.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use slimfaas_config::{quoted, suggest};

use crate::document::{ManifestReport, SourcePosition, Text, YamlNode, YamlValue};
use crate::schema::join;

/// A position in the tree; the node may be missing.
#[derive(Clone)]
pub(crate) struct Cursor<'a> {
    node: Option<&'a YamlNode>,
    /// Position of the node, or of its closest existing ancestor.
    at: SourcePosition,
    path: String,
    report: &'a ManifestReport,
}

impl<'a> Cursor<'a> {
    pub(crate) fn root(node: &'a YamlNode, report: &'a ManifestReport) -> Self {
        Self {
            node: Some(node),
            at: node.at,
            path: String::new(),
            report,
        }
    }

    pub(crate) fn is_present(&self) -> bool {
        self.node.is_some()
    }

    pub(crate) fn problem(&self, message: impl Into<String>) {
        self.report.problem(self.at, &self.path, message);
    }

    pub(crate) fn warning(&self, message: impl Into<String>) {
        self.report.warning(self.at, &self.path, message);
    }

    /// Returns a parser's `message` about this node. If variables were expanded in the node, the
    /// message may quote their values, and is replaced.
    pub(crate) fn without_variables(&self, message: String) -> String {
        let Some(written) = self.expanded_text() else {
            return message;
        };

        format!(
            "{} is invalid or has no effect with the values of its variables, which are not shown",
            quoted(written)
        )
    }

    /// Returns the written form of the node, or of an item, that its variables have changed.
    fn expanded_text(&self) -> Option<&'a str> {
        match &self.node?.value {
            YamlValue::Text(text) if text.value != text.written => Some(&text.written),
            YamlValue::List(_) => self.items().iter().find_map(Self::expanded_text),
            _ => None,
        }
    }

    pub(crate) fn child(&self, key: &str) -> Self {
        let node = match self.node.map(|node| &node.value) {
            Some(YamlValue::Map(entries)) => entries.get(key),
            // The children of an invalid node are invalid too, so that it is reported only once.
            Some(YamlValue::Invalid) => self.node,
            _ => None,
        };

        Self {
            node,
            at: node.map_or(self.at, |node| node.at),
            path: join(&self.path, key),
            report: self.report,
        }
    }

    pub(crate) fn entries(&self) -> Vec<(&'a str, Self)> {
        match self.node.map(|node| &node.value) {
            Some(YamlValue::Map(entries)) => entries
                .keys()
                .map(|name| (name.as_str(), self.child(name)))
                .collect(),
            _ => Vec::new(),
        }
    }

    fn scalar(&self) -> Option<&'a Text> {
        match self.node.map(|node| &node.value)? {
            YamlValue::Text(text) => Some(text),
            YamlValue::Invalid => None,
            YamlValue::Null | YamlValue::List(_) | YamlValue::Map(_) => {
                self.problem("must be one value");
                None
            }
        }
    }

    pub(crate) fn text(&self) -> Option<String> {
        self.scalar().map(|text| text.value.clone())
    }

    pub(crate) fn number<T: FromStr + PartialOrd + Display>(
        &self,
        allowed: &RangeInclusive<T>,
        default: T,
    ) -> T {
        let Some(text) = self.scalar() else {
            return default;
        };

        match text.value.parse::<T>() {
            Ok(number) if allowed.contains(&number) => number,
            _ => {
                let from = allowed.start();
                let to = allowed.end();
                self.problem(format!(
                    "{} is not a whole number from {from} to {to}",
                    quoted(&text.written)
                ));
                default
            }
        }
    }

    /// Parses one of `choices`, ignoring case.
    pub(crate) fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Option<T> {
        let text = self.scalar()?;
        for (name, value) in choices {
            if name.eq_ignore_ascii_case(&text.value) {
                return Some(*value);
            }
        }

        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        let allowed = names.join(", ");
        let hint = suggest::did_you_mean(&text.written, names);
        self.problem(format!(
            "{} is not one of {allowed}{hint}",
            quoted(&text.written)
        ));
        None
    }

    /// Reads an absolute URL path, which may contain placeholders.
    pub(crate) fn url_path(&self, default: &str) -> String {
        let Some(text) = self.scalar() else {
            return default.to_owned();
        };

        let is_printable = text.value.bytes().all(|byte| byte.is_ascii_graphic());
        if text.value.starts_with('/') && is_printable && !text.value.contains('#') {
            return text.value.clone();
        }

        self.problem(format!(
            "{} is not a URL path: start it with / and percent-encode what is not ASCII",
            quoted(&text.written)
        ));
        default.to_owned()
    }

    pub(crate) fn texts(&self) -> Vec<String> {
        self.items().iter().filter_map(Self::text).collect()
    }

    fn items(&self) -> Vec<Self> {
        let Some(YamlValue::List(nodes)) = self.node.map(|node| &node.value) else {
            return Vec::new();
        };

        nodes
            .iter()
            .enumerate()
            .map(|(index, node)| Self {
                node: Some(node),
                at: node.at,
                path: format!("{}[{index}]", self.path),
                report: self.report,
            })
            .collect()
    }

    fn is_reported(&self) -> bool {
        self.node
            .is_some_and(|node| node.value == YamlValue::Invalid)
    }

    pub(crate) fn text_map(&self) -> BTreeMap<String, String> {
        self.entries()
            .into_iter()
            .filter_map(|(name, entry)| Some((name.to_owned(), entry.text()?)))
            .collect()
    }

    /// Reads a command, which must at least name a binary.
    pub(crate) fn command(&self) -> Vec<String> {
        let already_reported = self.is_reported() || self.items().iter().any(Self::is_reported);
        let command = self.texts();
        if command.first().is_none_or(String::is_empty) && !already_reported {
            self.problem(
                "a command is required: a list of the binary and its arguments, run without a \
                 shell",
            );
        }
        command
    }
}
