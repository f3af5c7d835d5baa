//! Expands `${VAR}` in the manifest when it is loaded, and `{port}` and `{replica}` at each start
//! of a process.

use std::collections::BTreeMap;

use crate::document::{ManifestReport, YamlNode, YamlValue};
use crate::env_file::is_name;
use crate::schema::join;

/// Expands every text below `node`. The first of the `layers` that defines a variable wins.
pub(crate) fn expand_all(
    node: &mut YamlNode,
    layers: &[&BTreeMap<String, String>],
    path: &str,
    report: &ManifestReport,
) {
    match &mut node.value {
        YamlValue::Text(text) => match expand(&text.value, layers) {
            Ok(value) => text.value = value,
            Err(message) => {
                report.problem(node.at, path, message);
                node.value = YamlValue::Bad;
            }
        },
        YamlValue::List(nodes) => {
            for (i, item) in nodes.iter_mut().enumerate() {
                expand_all(item, layers, &format!("{path}[{i}]"), report);
            }
        }
        YamlValue::Map(entries) => {
            for (key, entry) in entries {
                expand_all(entry, layers, &join(path, key), report);
            }
        }
        YamlValue::Null | YamlValue::Bad => {}
    }
}

/// Replaces `${NAME}`, and `$$` by a dollar sign; other dollar signs are kept.
fn expand(text: &str, layers: &[&BTreeMap<String, String>]) -> Result<String, String> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(dollar) = rest.find('$') {
        out.push_str(&rest[..dollar]);
        let after = &rest[dollar + 1..];
        if let Some(tail) = after.strip_prefix('$') {
            out.push('$');
            rest = tail;
        } else if let Some(inner) = after.strip_prefix('{') {
            let Some((name, tail)) = inner.split_once('}') else {
                return Err("${ without }; write $$ for a dollar sign".to_owned());
            };
            if !is_name(name) {
                return Err(format!(
                    "${{{name}}} is not a variable's name; write $$ for a dollar sign"
                ));
            }
            let value = layers.iter().find_map(|layer| layer.get(name)).ok_or_else(|| {
                format!("variable {name} is not set: set it in the environment or in a file given with --env-file")
            })?;
            out.push_str(value);
            rest = tail;
        } else {
            out.push('$');
            rest = after;
        }
    }
    out.push_str(rest);
    Ok(out)
}

#[derive(Clone, Copy, Debug)]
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
        let (strong, weak) = (
            map(&[("A", "1"), ("E", "")]),
            map(&[("A", "2"), ("B", "${A}")]),
        );
        let variables = [&strong, &weak];
        let check = |text: &str, expected: Result<&str, &str>| {
            let expected = expected.map(str::to_owned).map_err(str::to_owned);
            assert_eq!(expand(text, &variables), expected, "{text}");
        };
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
            "${}",
            Err("${} is not a variable's name; write $$ for a dollar sign"),
        );
        check(
            "${NO}",
            Err(
                "variable NO is not set: set it in the environment or in a file given with --env-file",
            ),
        );
    }

    #[test]
    fn fills_placeholders() {
        let check = |text: &str, expected: &str| {
            assert_eq!(
                Placeholders {
                    port: Some(5001),
                    replica: 2
                }
                .fill(text),
                expected
            );
        };
        check("--port={port} {replica}", "--port=5001 2");
        check("{\"a\":{}}", "{\"a\":{}}");
        assert_eq!(
            Placeholders {
                port: None,
                replica: 0
            }
            .fill("{port}"),
            "{port}"
        );
    }
}
