//! The keys of `slimfaas.local.yaml` (`manifest` describes their meaning), and the merging of several files.

use std::collections::BTreeMap;

use slimfaas_config::suggest;

use super::document::{ManifestReport, YamlNode, YamlValue};

pub(super) enum KeyShape {
    Scalar,
    List,
    /// A map with only these keys, ignoring case.
    Keys(&'static [(&'static str, KeyShape)]),
    /// A map whose case-sensitive keys the user chooses.
    Named(&'static KeyShape),
    /// A value that is accepted but ignored.
    Anything,
}

impl KeyShape {
    fn allowed(&self) -> &'static str {
        match self {
            Self::Scalar => "one value",
            Self::List => "a list of values",
            Self::Keys(_) | Self::Named(_) => "a map",
            Self::Anything => "anything",
        }
    }
}

pub(super) static ROOT: KeyShape = KeyShape::Keys(&[
    ("schemaVersion", KeyShape::Scalar),
    ("name", KeyShape::Scalar),
    (
        "cluster",
        KeyShape::Keys(&[
            ("nodes", KeyShape::Scalar),
            ("entrypointPort", KeyShape::Scalar),
            ("nodeHttpPortBase", KeyShape::Scalar),
            ("raftPortBase", KeyShape::Scalar),
            ("nodeLogLevel", KeyShape::Scalar),
            // Logs are always available, and always need the admin token.
            ("exposeLogs", KeyShape::Anything),
            ("allowedHosts", KeyShape::List),
            ("allowedOrigins", KeyShape::List),
        ]),
    ),
    ("processPorts", KeyShape::Keys(&[("from", KeyShape::Scalar), ("to", KeyShape::Scalar)])),
    ("state", KeyShape::Keys(&[("mode", KeyShape::Scalar), ("directory", KeyShape::Scalar)])),
    ("functions", KeyShape::Named(&FUNCTION)),
    ("jobs", KeyShape::Named(&JOB)),
    ("processes", KeyShape::Named(&PROCESS)),
]);

static FUNCTION: KeyShape = KeyShape::Keys(&[
    ("command", KeyShape::List),
    ("workingDirectory", KeyShape::Scalar),
    ("debugUrl", KeyShape::Scalar),
    ("annotations", KeyShape::Named(&KeyShape::Scalar)),
    ("environment", KeyShape::Named(&KeyShape::Scalar)),
    (
        "health",
        KeyShape::Keys(&[
            ("path", KeyShape::Scalar),
            ("periodSeconds", KeyShape::Scalar),
            ("timeoutSeconds", KeyShape::Scalar),
            ("startupTimeoutSeconds", KeyShape::Scalar),
        ]),
    ),
    ("shutdown", KeyShape::Keys(&[("path", KeyShape::Scalar), ("timeoutSeconds", KeyShape::Scalar)])),
]);

static JOB: KeyShape = KeyShape::Keys(&[
    ("command", KeyShape::List),
    ("workingDirectory", KeyShape::Scalar),
    ("annotations", KeyShape::Named(&KeyShape::Scalar)),
    ("environment", KeyShape::Named(&KeyShape::Scalar)),
    ("ttlSecondsAfterFinished", KeyShape::Scalar),
    ("backoffLimit", KeyShape::Scalar),
    ("restartPolicy", KeyShape::Scalar),
    ("resources", KeyShape::Anything),
]);

static PROCESS: KeyShape = KeyShape::Keys(&[
    ("command", KeyShape::List),
    ("workingDirectory", KeyShape::Scalar),
    ("environment", KeyShape::Named(&KeyShape::Scalar)),
    ("port", KeyShape::Scalar),
    ("restartPolicy", KeyShape::Scalar),
]);

/// Changes keys to their canonical spelling; reports and removes unknown ones.
pub(super) fn conform(node: YamlNode, shape: &KeyShape, path: &str, report: &ManifestReport) -> YamlNode {
    let at = node.at;
    let value = match (node.value, shape) {
        (value, KeyShape::Anything) => value,
        (YamlValue::Null, _) => YamlValue::Null,
        (YamlValue::Text(text), KeyShape::Scalar) => YamlValue::Text(text),
        (YamlValue::List(nodes), KeyShape::List) => {
            let conformed = nodes.into_iter().enumerate();
            let conformed =
                conformed.map(|(i, item)| conform(item, &KeyShape::Scalar, &format!("{path}[{i}]"), report));
            YamlValue::List(conformed.collect())
        }
        (YamlValue::Map(entries), KeyShape::Named(inner)) => YamlValue::Map(
            entries
                .into_iter()
                .map(|(name, entry)| {
                    let entry = conform(entry, inner, &join(path, &name), report);
                    (name, entry)
                })
                .collect(),
        ),
        (YamlValue::Map(entries), KeyShape::Keys(keys)) => YamlValue::Map(conform_keys(entries, keys, path, report)),
        (YamlValue::Bad, _) => YamlValue::Bad,
        (YamlValue::Text(_) | YamlValue::List(_) | YamlValue::Map(_), _) => {
            report.problem(at, path, format!("must be {}", shape.allowed()));
            YamlValue::Bad
        }
    };
    YamlNode { at, value }
}

fn conform_keys(
    entries: BTreeMap<String, YamlNode>,
    keys: &'static [(&'static str, KeyShape)],
    path: &str,
    report: &ManifestReport,
) -> BTreeMap<String, YamlNode> {
    let mut known: BTreeMap<String, YamlNode> = BTreeMap::new();
    for (written, entry) in entries {
        let here = join(path, &written);
        match keys.iter().find(|(key, _)| key.eq_ignore_ascii_case(&written)) {
            None => report.problem(entry.at, &here, unknown(&written, keys)),
            Some((key, _)) if known.contains_key(*key) => {
                report.problem(entry.at, &here, format!("the same key as another spelling of {key}; keep one"));
            }
            Some((key, shape)) => {
                let entry = conform(entry, shape, &join(path, key), report);
                known.insert((*key).to_owned(), entry);
            }
        }
    }
    known
}

fn unknown(written: &str, keys: &[(&'static str, KeyShape)]) -> String {
    let names: Vec<&str> = keys.iter().map(|(key, _)| *key).collect();
    let hint = suggest::did_you_mean(written, names.iter().copied());
    format!("unknown key; allowed: {}{hint}", names.join(", "))
}

pub(super) fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// Merges `over` into `base`: maps merge, scalars and lists replace, null removes.
pub(super) fn merge(base: &mut YamlNode, over: YamlNode) {
    let YamlValue::Map(new) = over.value else {
        *base = over;
        return;
    };
    if !matches!(base.value, YamlValue::Map(_)) {
        *base = YamlNode::empty_map(over.at);
    }
    let YamlValue::Map(entries) = &mut base.value else { return };
    for (key, node) in new {
        if node.value == YamlValue::Null {
            entries.remove(&key);
            continue;
        }
        // Merging into an empty map removes the nulls inside.
        let at = node.at;
        merge(entries.entry(key).or_insert_with(|| YamlNode::empty_map(at)), node);
    }
}

#[cfg(test)]
mod tests {
    use super::super::document::{SourcePosition, parse};
    use super::*;

    static INNER: KeyShape = KeyShape::Keys(&[("command", KeyShape::List), ("workingDirectory", KeyShape::Scalar)]);
    static SCHEMA: KeyShape = KeyShape::Keys(&[("name", KeyShape::Scalar), ("functions", KeyShape::Named(&INNER))]);

    fn layered(sources: &[&str]) -> (YamlNode, Vec<String>) {
        let report = ManifestReport::new(["one.yaml", "two.yaml"].map(str::to_owned).to_vec());
        let mut base = YamlNode::empty_map(SourcePosition { file: 0, line: 1 });
        for (file, source) in sources.iter().enumerate() {
            merge(&mut base, conform(parse(source, file).unwrap(), &SCHEMA, "", &report));
        }
        (base, report.finish(()).err().unwrap_or_default().iter().map(ToString::to_string).collect())
    }

    fn check(sources: &[&str], expected: &str) {
        let (merged, problems) = layered(sources);
        assert_eq!(problems, Vec::<String>::new());
        let (expected, _) = layered(&[expected]);
        assert_eq!(plain(&merged), plain(&expected));
    }

    /// Converts a tree to JSON without the positions, which differ between files.
    fn plain(node: &YamlNode) -> serde_json::Value {
        match &node.value {
            YamlValue::Map(entries) => entries.iter().map(|(key, node)| (key.clone(), plain(node))).collect(),
            YamlValue::List(nodes) => nodes.iter().map(plain).collect(),
            YamlValue::Text(text) => text.value.clone().into(),
            YamlValue::Null | YamlValue::Bad => serde_json::Value::Null,
        }
    }

    #[test]
    fn maps_merge_and_other_values_replace() {
        check(&["name: a", "name: b"], "name: b");
        check(
            &["functions: {f: {command: [x, y]}}", "functions: {f: {command: [z]}}"],
            "functions: {f: {command: [z]}}",
        );
        check(
            &["functions: {f: {command: [x]}}", "functions: {f: {workingDirectory: w}, g: {}}"],
            "functions: {f: {command: [x], workingDirectory: w}, g: {}}",
        );
        check(&["name: a\nfunctions: {f: {}, g: {}}", "name: ~\nfunctions: {f: null}"], "functions: {g: {}}");
        check(&["functions: {f: {workingDirectory: ~}}"], "functions: {f: {}}");
        check(&["NAME: a", "Name: b"], "name: b");
    }

    #[test]
    fn reports_what_the_schema_does_not_allow() {
        let check = |sources: &[&str], expected: &str| assert_eq!(layered(sources).1, [expected]);
        check(
            &["functions: {f: {comand: [x]}}"],
            "one.yaml:1 functions.f.comand: unknown key; allowed: command, workingDirectory; did you mean command?",
        );
        check(&["name: a", "\nzzz: 1"], "two.yaml:2 zzz: unknown key; allowed: name, functions");
        check(&["functions: 3"], "one.yaml:1 functions: must be a map");
        check(&["functions: {f: {command: [[x]]}}"], "one.yaml:1 functions.f.command[0]: must be one value");
        check(&["name: a\nNAME: b"], "one.yaml:1 name: the same key as another spelling of name; keep one");
    }
}
