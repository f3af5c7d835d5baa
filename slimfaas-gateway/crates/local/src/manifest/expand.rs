//! Expands `${VAR}` in the manifest when it is loaded, and `{port}` and `{replica}` at each start
//! of a process.

use std::collections::BTreeMap;

use serde_json::Value;
use slimfaas_model::problem::Problem;

use super::env_file::is_name;
use super::report::{ManifestReport, WrittenText, child_key, item_key};

#[derive(Debug, thiserror::Error)]
enum ExpandError {
    #[error("${{ without }}; write $$ for a dollar sign")]
    Unclosed,
    /// The text is not quoted: in `${NAME:-default}` it contains a value.
    #[error("${{…}} must contain only a variable's name; write $$ for a dollar sign")]
    InvalidName,
    #[error(
        "variable {0} is not set: set it in the environment or in a file given with --env-file"
    )]
    Unset(String),
}

/// Expands every string in the `value` of `key`. The first of the `layers` that defines a variable
/// wins.
pub(super) fn expand_all(
    value: &mut Value,
    key: &str,
    layers: &[&BTreeMap<String, String>],
    report: &mut ManifestReport,
) -> Result<(), Problem> {
    match value {
        Value::String(text) => {
            let expanded =
                expand(text, layers).map_err(|error| report.locate(key, error.to_string()))?;
            let written = WrittenText {
                has_variables: expanded != *text,
                text: std::mem::replace(text, expanded),
            };
            report.written.insert(key.to_owned(), written);
        }
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                expand_all(item, &item_key(key, index), layers, report)?;
            }
        }
        Value::Object(entries) => {
            for (name, entry) in entries {
                expand_all(entry, &child_key(key, name), layers, report)?;
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
    Ok(())
}

/// Replaces `${NAME}`, and `$$` by a dollar sign; other dollar signs are kept.
fn expand(text: &str, layers: &[&BTreeMap<String, String>]) -> Result<String, ExpandError> {
    let mut expanded = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);

        if let Some(reference) = after.strip_prefix('{') {
            let (name, tail) = reference.split_once('}').ok_or(ExpandError::Unclosed)?;
            expanded.push_str(look_up(name, layers)?);
            rest = tail;
        } else {
            expanded.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }

    expanded.push_str(rest);
    Ok(expanded)
}

fn look_up<'a>(
    name: &str,
    layers: &[&'a BTreeMap<String, String>],
) -> Result<&'a str, ExpandError> {
    if !is_name(name) {
        return Err(ExpandError::InvalidName);
    }
    match layers.iter().find_map(|layer| layer.get(name)) {
        Some(value) => Ok(value),
        None => Err(ExpandError::Unset(name.to_owned())),
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Placeholders {
    /// Value of `{port}`; with `None` the placeholder is not replaced.
    pub(crate) port: Option<u16>,
    pub(crate) replica: u32,
}

impl Placeholders {
    pub(crate) fn fill(self, text: &str) -> String {
        if !text.contains('{') {
            return text.to_owned();
        }

        let text = text.replace("{replica}", &self.replica.to_string());
        match self.port {
            Some(port) => text.replace("{port}", &port.to_string()),
            None => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn expands_variables() {
        #[track_caller]
        fn check(text: &str, expected: Result<&str, &str>) {
            let first = map(&[("A", "1"), ("E", "")]);
            let second = map(&[("A", "2"), ("B", "${A}")]);

            let expanded = expand(text, &[&first, &second]).map_err(|error| error.to_string());

            let expected = expected.map(str::to_owned).map_err(str::to_owned);
            assert_eq!(expanded, expected, "{text}");
        }

        check("plain", Ok("plain"));
        check("x${A}y${E}z", Ok("x1yz"));
        check("${B}", Ok("${A}"));
        check("$$", Ok("$"));
        check("$${A}", Ok("${A}"));
        check("$A $", Ok("$A $"));
        check("{port}", Ok("{port}"));
        check("é${A}é", Ok("é1é"));

        check("${A", Err("${ without }; write $$ for a dollar sign"));
        check(
            "${A:-hunter2}",
            Err("${…} must contain only a variable's name; write $$ for a dollar sign"),
        );
        check(
            "${NO}",
            Err(
                "variable NO is not set: set it in the environment or in a file given with \
                 --env-file",
            ),
        );
    }

    #[test]
    fn fills_placeholders() {
        let values = Placeholders {
            port: Some(5001),
            replica: 2,
        };

        assert_eq!(values.fill("--port={port} {replica}"), "--port=5001 2");
        assert_eq!(values.fill("{\"a\":{}}"), "{\"a\":{}}");
        assert_eq!(Placeholders::default().fill("{port}"), "{port}");
    }
}
