//! Reads the files of a manifest as JSON values, and merges them.
//!
//! The manifest's JSON Schema guides the reading, for two reasons. Its keys ignore case, unlike the
//! names that the user chooses. And scalars keep their text (`1.10` stays `1.10`), since most of
//! them become environment variables, annotations and arguments.

use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value, json};
use serde_saphyr::{Spanned, UserMessageFormatter};
use slimfaas_config::suggest;
use slimfaas_model::problem::Problem;

use super::report::{ManifestReport, ROOT_KEY, child_key};

pub(super) struct ManifestSource {
    /// Name of the file in messages.
    pub(super) name: String,
    pub(super) text: String,
}

/// Merges `sources` in order. In the result, keys are spelled as in `schema`, and all scalars are
/// strings. Unknown keys are reported and left out.
pub(super) fn read_all(
    sources: &[ManifestSource],
    schema: &Value,
    report: &mut ManifestReport,
) -> Result<Value, Problem> {
    let mut merged = json!({});
    for source in sources {
        let overlay = read(source, schema, report)?;
        // An empty file is null, but removes nothing.
        if !overlay.is_null() {
            // RFC 7396: maps merge, other values replace, and null removes.
            json_patch::merge(&mut merged, &overlay);
        }
    }
    Ok(merged)
}

fn read(
    source: &ManifestSource,
    schema: &Value,
    report: &mut ManifestReport,
) -> Result<Value, Problem> {
    let file = &source.name;
    report
        .positions
        .insert(ROOT_KEY.to_owned(), format!("{file}:1"));

    let options = serde_saphyr::options! {
        // Any number of functions may share one anchor. The limit of nodes stops alias bombs.
        budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false, max_nodes: 250_000 },
    };
    let mut expectation = None;
    let root = ValueReader {
        file,
        key: ROOT_KEY,
        schema,
        report,
        expectation: &mut expectation,
    };
    let result =
        serde_saphyr::with_deserializer_from_str_with_options(&source.text, options, |yaml| {
            root.deserialize(yaml)
        });

    result.map_err(|error| match (error.without_snippet(), expectation) {
        (serde_saphyr::Error::Unexpected { .. }, Some(expectation)) => expectation,
        (error, _) => {
            let line = error.location().map_or(1, |location| location.line());
            let reason = error.render_with_formatter(&UserMessageFormatter);
            Problem::new(
                format!("{file}:{line}"),
                format!("not valid YAML: {reason}"),
            )
        }
    })
}

/// Reads the value of one key, which is null or has the type that `schema` lists first.
struct ValueReader<'a> {
    file: &'a str,
    key: &'a str,
    schema: &'a Value,
    report: &'a mut ManifestReport,
    /// After an error, says which type the innermost value must have.
    expectation: &'a mut Option<Problem>,
}

impl<'de> DeserializeSeed<'de> for ValueReader<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(mut self, yaml: D) -> Result<Value, D::Error> {
        yaml.deserialize_option(&mut self)
    }
}

impl<'de> Visitor<'de> for &mut ValueReader<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, yaml: D) -> Result<Value, D::Error> {
        let (expected, result) = match self.schema["type"][0].as_str() {
            Some("object") => ("a map", yaml.deserialize_map(&mut *self)),
            Some("array") => (
                "a list of values",
                Vec::<String>::deserialize(yaml).map(Value::from),
            ),
            Some(_) => ("one value", String::deserialize(yaml).map(Value::from)),
            None => return IgnoredAny::deserialize(yaml).map(|_| Value::Null),
        };

        if result.is_err() && self.expectation.is_none() {
            *self.expectation = Some(self.report.locate(self.key, format!("must be {expected}")));
        }
        result
    }

    fn visit_map<A: MapAccess<'de>>(self, mut yaml: A) -> Result<Value, A::Error> {
        let mut entries = Map::new();
        while let Some(spelling) = yaml.next_key::<Spanned<String>>()? {
            let (name, schema) = find_property(self.schema, &spelling.value);
            let key = child_key(self.key, name);
            let position = format!("{}:{}", self.file, spelling.referenced.line());
            self.report.positions.insert(key.clone(), position);

            // The schema `false` allows no value.
            if *schema == false {
                self.report.problem(&key, unknown_key(self.schema, name));
            } else if entries.contains_key(name) {
                let message = format!("the same key as another spelling of {name}; keep one");
                self.report.problem(&key, message);
            }

            let value = yaml.next_value_seed(ValueReader {
                file: self.file,
                key: &key,
                schema,
                report: self.report,
                expectation: self.expectation,
            })?;
            entries.insert(name.to_owned(), value);
        }
        Ok(entries.into())
    }
}

/// Returns the canonical spelling and the schema of a key in a map.
fn find_property<'a>(map: &'a Value, spelling: &'a str) -> (&'a str, &'a Value) {
    match property_names(map).find(|name| name.eq_ignore_ascii_case(spelling)) {
        Some(name) => (name, &map["properties"][name]),
        None => (spelling, &map["additionalProperties"]),
    }
}

fn property_names(map: &Value) -> impl Iterator<Item = &str> {
    let properties = map["properties"].as_object();
    properties
        .into_iter()
        .flat_map(Map::keys)
        .map(String::as_str)
}

fn unknown_key(map: &Value, spelling: &str) -> String {
    let allowed: Vec<&str> = property_names(map).collect();
    let hint = suggest::did_you_mean(spelling, property_names(map));
    format!("unknown key; allowed: {}{hint}", allowed.join(", "))
}

#[cfg(test)]
mod tests {
    use super::super::json_schema;
    use super::*;

    /// Returns the merged value, or the only problem.
    fn layered(texts: &[&str]) -> Result<Value, String> {
        let sources: Vec<_> = ["one.yaml", "two.yaml"]
            .into_iter()
            .zip(texts)
            .map(|(name, text)| ManifestSource {
                name: name.to_owned(),
                text: (*text).to_owned(),
            })
            .collect();

        let mut report = ManifestReport::default();
        match (
            read_all(&sources, &json_schema(), &mut report),
            &report.problems[..],
        ) {
            (Ok(merged), []) => Ok(merged),
            (Ok(_), [problem]) => Err(problem.to_string()),
            (Err(problem), []) => Err(problem.to_string()),
            several => panic!("{several:?}"),
        }
    }

    #[track_caller]
    fn check(texts: &[&str], expected: Value) {
        assert_eq!(layered(texts), Ok(expected));
    }

    #[test]
    fn scalars_keep_their_text() {
        check(&[""], json!({}));
        for text in ["1.10", "0o17", "007", "true", "no", ".inf"] {
            check(&[&format!("name: {text}")], json!({"name": text}));
        }
        check(&["name: '~'\nstate: ~\njobs:"], json!({"name": "~"}));
        check(&["name: !!str 1"], json!({"name": "1"}));
        check(&["\u{feff}name: !custom 1"], json!({"name": "1"}));

        let job = json!({"command": ["x", "2", ""]});
        check(
            &["jobs: {12: &x {command: [x, 2, '']}, b: *x}"],
            json!({"jobs": {"12": job, "b": job}}),
        );
    }

    #[test]
    fn errors_name_the_line() {
        #[track_caller]
        fn check(text: &str, line: usize, part: &str) {
            let error = layered(&[text]).unwrap_err();
            assert!(error.starts_with(&format!("one.yaml:{line}")), "{error}");
            assert!(error.contains(part), "{error}");
        }

        check("name: a\njobs: {", 2, "not valid YAML");
        check("name: a\nname: b", 2, "duplicate");
        check("name: a\n---\nname: b", 3, "single YAML document");
        check("? [x]\n: y", 1, "must be a map");

        let nested = format!("{}{}", "[".repeat(100), "]".repeat(100));
        check(
            &format!("cluster: {{exposeLogs: {nested}}}"),
            1,
            "too complex",
        );
    }

    #[test]
    fn rejects_alias_bombs() {
        let mut text = String::from("cluster:\n exposeLogs:\n  a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n");
        for level in 1..9 {
            let aliases = vec![format!("*a{}", level - 1); 10].join(",");
            text.push_str(&format!("  a{level}: &a{level} [{aliases}]\n"));
        }

        let error = layered(&[&text]).unwrap_err();
        assert!(error.contains("too large"), "{error}");
    }

    #[test]
    fn maps_merge_and_other_values_replace() {
        check(&["name: a", "name: b"], json!({"name": "b"}));
        check(&["name: a", "# empty"], json!({"name": "a"}));
        check(
            &[
                "functions: {f: {command: [x, y]}}",
                "functions: {f: {command: [z]}}",
            ],
            json!({"functions": {"f": {"command": ["z"]}}}),
        );

        check(
            &[
                "functions: {f: {command: [x]}}",
                "functions: {f: {workingDirectory: w}, g: {}}",
            ],
            json!({"functions": {"f": {"command": ["x"], "workingDirectory": "w"}, "g": {}}}),
        );

        check(
            &[
                "name: a\nfunctions: {f: {}, g: {}}",
                "name: ~\nfunctions: {f: null}",
            ],
            json!({"functions": {"g": {}}}),
        );
        check(
            &["functions: {f: {workingDirectory: ~}}"],
            json!({"functions": {"f": {}}}),
        );

        check(&["NAME: a", "Name: b"], json!({"name": "b"}));
    }

    #[test]
    fn reports_what_the_schema_does_not_allow() {
        #[track_caller]
        fn check(texts: &[&str], expected: &str) {
            assert_eq!(layered(texts).unwrap_err(), expected);
        }

        check(
            &["functions:\n  f:\n    comand:\n      - x"],
            "one.yaml:3 functions.f.comand: unknown key; allowed: annotations, command, debugUrl, \
             environment, health, shutdown, watch, workingDirectory; did you mean command?",
        );
        check(
            &["name: a", "\nstate: {zzz: 1}"],
            "two.yaml:2 state.zzz: unknown key; allowed: directory, mode",
        );
        check(&["functions: 3"], "one.yaml:1 functions: must be a map");
        check(&["name: [a]"], "one.yaml:1 name: must be one value");
        check(
            &["functions: {f: {command: [[x]]}}"],
            "one.yaml:1 functions.f.command: must be a list of values",
        );
        check(
            &["name: a\nNAME: b"],
            "one.yaml:2 name: the same key as another spelling of name; keep one",
        );
    }
}
