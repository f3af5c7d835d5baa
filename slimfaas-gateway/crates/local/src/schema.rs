//! The keys of `slimfaas.local.yaml` with their documentation, and the merging of several files.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use slimfaas_config::suggest;

use self::KeyShape::{Anything, Keys, List, Named, Scalar};
use crate::document::{ManifestReport, YamlNode, YamlValue};

/// Name, shape and description of a key.
type Key = (&'static str, KeyShape, &'static str);

pub(crate) enum KeyShape {
    Scalar,
    List,
    /// A map with only these keys, ignoring case.
    Keys(&'static [Key]),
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

pub(crate) static ROOT: KeyShape = Keys(&[
    ("schemaVersion", Scalar, "Version of this format: `1`."),
    (
        "name",
        Scalar,
        "Name of the state directory. Default: `slimfaas-local`.",
    ),
    ("cluster", Keys(CLUSTER), "The gateways."),
    (
        "processPorts",
        Keys(PORT_POOL),
        "The range from which replicas and processes get their ports.",
    ),
    (
        "state",
        Keys(STATE),
        "The storage of queued requests, job runs and the admin token.",
    ),
    (
        "functions",
        Named(&FUNCTION),
        "Functions by name: 3 to 63 lower-case letters, digits, `_` and `-`.",
    ),
    (
        "jobs",
        Named(&JOB),
        "Jobs by name: 3 to 30 such characters.",
    ),
    (
        "processes",
        Named(&PROCESS),
        "Processes that always run, such as a database or a front end, by name.",
    ),
]);

const CLUSTER: &[Key] = &[
    (
        "nodes",
        Scalar,
        "Number of gateways, from 1 to 3. Default: 1.",
    ),
    (
        "entrypointPort",
        Scalar,
        "A second HTTP port of the first gateway, with the same routes. To open only one port, \
         give it the value of `nodeHttpPortBase`. Default: 30020.",
    ),
    (
        "nodeHttpPortBase",
        Scalar,
        "The HTTP port that you call, and that `local up` prints. Further gateways use the \
         following ports. Default: 30021.",
    ),
    (
        "raftPortBase",
        Scalar,
        "Peer port of the first gateway, if there are several. Default: 3262.",
    ),
    (
        "nodeLogLevel",
        Scalar,
        "`Trace`, `Debug`, `Information`, `Warning`, `Error` or `None`.",
    ),
    (
        "exposeLogs",
        Anything,
        "Ignored: logs are always available with the admin token.",
    ),
    (
        "allowedHosts",
        List,
        "Further host names of the gateway, such as `host.docker.internal`.",
    ),
    (
        "allowedOrigins",
        List,
        "Origins of web pages that may call functions, such as `http://localhost:5173`.",
    ),
];

const PORT_POOL: &[Key] = &[
    ("from", Scalar, "First port. Default: 5000."),
    ("to", Scalar, "Last port. Default: 5999."),
];

const STATE: &[Key] = &[
    (
        "mode",
        Scalar,
        "`persistent` (the default), or `ephemeral` to delete the state at exit.",
    ),
    (
        "directory",
        Scalar,
        "Path, relative to the first manifest file. Default: `${SLIMFAAS_STATE}.NAME`, outside of \
         the project.",
    ),
];

const COMMAND: Key = (
    "command",
    List,
    "The binary and its arguments, run without a shell.",
);
const DIRECTORY: Key = (
    "workingDirectory",
    Scalar,
    "Path, relative to the first manifest file. Default: its directory.",
);
const ENVIRONMENT: Key = (
    "environment",
    Named(&Scalar),
    "Variables in addition to those of the gateway's environment.",
);

static FUNCTION: KeyShape = Keys(&[
    COMMAND,
    DIRECTORY,
    ENVIRONMENT,
    (
        "watch",
        List,
        "Files, directories and globs whose changes restart the function, relative to its \
         working directory.",
    ),
    (
        "debugUrl",
        Scalar,
        "URL of a server that you start yourself, as in a debugger. It replaces `command`.",
    ),
    (
        "annotations",
        Named(&Scalar),
        "The same as on Kubernetes. `SlimFaas/Function: \"true\"` is required.",
    ),
    (
        "health",
        Keys(HEALTH),
        "An HTTP health check. Without one, a replica is ready once it accepts connections.",
    ),
    (
        "shutdown",
        Keys(SHUTDOWN),
        "A POST request that asks a replica to exit, before SIGTERM.",
    ),
]);

const HEALTH: &[Key] = &[
    (
        "path",
        Scalar,
        "Path that must answer 2xx or 3xx. Default: `/health`.",
    ),
    (
        "periodSeconds",
        Scalar,
        "Interval of checks once the replica is ready; three failures make it unready. Default: 1.",
    ),
    (
        "timeoutSeconds",
        Scalar,
        "Timeout of one check. Default: 2.",
    ),
    (
        "startupTimeoutSeconds",
        Scalar,
        "Time after which a replica that was never ready is restarted. Default: 120.",
    ),
];

const SHUTDOWN: &[Key] = &[
    ("path", Scalar, "Path of the request. Default: `/shutdown`."),
    ("timeoutSeconds", Scalar, "Time until SIGKILL. Default: 5."),
];

static JOB: KeyShape = Keys(&[
    COMMAND,
    DIRECTORY,
    ENVIRONMENT,
    (
        "annotations",
        Named(&Scalar),
        "The same as on a CronJob. `SlimFaas/Job: \"true\"` is required.",
    ),
    (
        "ttlSecondsAfterFinished",
        Scalar,
        "Retention of a finished run. Default: 60.",
    ),
    (
        "backoffLimit",
        Scalar,
        "Number of retries of a failed run. Default: 1.",
    ),
    (
        "restartPolicy",
        Scalar,
        "`Never` (the default) or `OnFailure`.",
    ),
    ("resources", Anything, "Ignored."),
]);

static PROCESS: KeyShape = Keys(&[
    COMMAND,
    DIRECTORY,
    ENVIRONMENT,
    (
        "port",
        Scalar,
        "A number, or `auto` for a port of the range. The process is ready once that accepts \
         connections.",
    ),
    (
        "restartPolicy",
        Scalar,
        "`always` (the default), `onFailure` or `never`.",
    ),
]);

/// Returns the JSON Schema (draft 7) of the manifest.
pub fn json_schema() -> Value {
    let mut schema = schema_of(&ROOT);
    schema["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    schema["title"] = json!("slimfaas.local.yaml");
    schema
}

/// Any value may be a string with a variable, or null to remove that of an earlier file.
fn schema_of(shape: &KeyShape) -> Value {
    match shape {
        Scalar => json!({"type": ["string", "number", "boolean", "null"]}),
        List => json!({"type": ["array", "null"], "items": schema_of(&Scalar)}),
        Keys(keys) => {
            let properties: Value = keys.iter().map(property).collect();
            json!({
                "type": ["object", "null"],
                "properties": properties,
                "additionalProperties": false,
            })
        }
        Named(inner) => {
            json!({"type": ["object", "null"], "additionalProperties": schema_of(inner)})
        }
        Anything => json!({}),
    }
}

fn property((name, shape, description): &Key) -> (&'static str, Value) {
    let mut schema = schema_of(shape);
    schema["description"] = json!(description);
    (name, schema)
}

/// Changes keys to their canonical spelling; reports and removes unknown ones.
pub(crate) fn conform(
    node: YamlNode,
    shape: &KeyShape,
    path: &str,
    report: &ManifestReport,
) -> YamlNode {
    let at = node.at;
    let value = match (node.value, shape) {
        (value, Anything) => value,
        (YamlValue::Null, _) => YamlValue::Null,
        (YamlValue::Text(text), Scalar) => YamlValue::Text(text),
        (YamlValue::List(items), List) => conform_list(items, path, report),
        (YamlValue::Map(entries), Named(inner)) => conform_named(entries, inner, path, report),
        (YamlValue::Map(entries), Keys(keys)) => conform_keys(entries, keys, path, report),
        (YamlValue::Invalid, _) => YamlValue::Invalid,
        (YamlValue::Text(_) | YamlValue::List(_) | YamlValue::Map(_), _) => {
            report.problem(at, path, format!("must be {}", shape.allowed()));
            YamlValue::Invalid
        }
    };
    YamlNode { at, value }
}

fn conform_list(items: Vec<YamlNode>, path: &str, report: &ManifestReport) -> YamlValue {
    let conformed = items
        .into_iter()
        .enumerate()
        .map(|(index, item)| conform(item, &Scalar, &format!("{path}[{index}]"), report));
    YamlValue::List(conformed.collect())
}

fn conform_named(
    entries: BTreeMap<String, YamlNode>,
    shape: &KeyShape,
    path: &str,
    report: &ManifestReport,
) -> YamlValue {
    let mut conformed = BTreeMap::new();
    for (name, entry) in entries {
        let entry = conform(entry, shape, &join(path, &name), report);
        conformed.insert(name, entry);
    }
    YamlValue::Map(conformed)
}

fn conform_keys(
    entries: BTreeMap<String, YamlNode>,
    keys: &'static [Key],
    path: &str,
    report: &ManifestReport,
) -> YamlValue {
    let mut conformed = BTreeMap::new();
    for (spelling, entry) in entries {
        let Some((key, shape, _)) = find_key(keys, &spelling) else {
            report.problem(entry.at, &join(path, &spelling), unknown(&spelling, keys));
            continue;
        };
        if conformed.contains_key(*key) {
            let message = format!("the same key as another spelling of {key}; keep one");
            report.problem(entry.at, &join(path, &spelling), message);
            continue;
        }

        let entry = conform(entry, shape, &join(path, key), report);
        conformed.insert((*key).to_owned(), entry);
    }
    YamlValue::Map(conformed)
}

fn find_key(keys: &'static [Key], spelling: &str) -> Option<&'static Key> {
    keys.iter()
        .find(|(key, ..)| key.eq_ignore_ascii_case(spelling))
}

fn unknown(written: &str, keys: &[Key]) -> String {
    let names: Vec<&str> = keys.iter().map(|(key, ..)| *key).collect();
    let hint = suggest::did_you_mean(written, names.iter().copied());
    format!("unknown key; allowed: {}{hint}", names.join(", "))
}

pub(crate) fn join(path: &str, key: &str) -> String {
    if path.is_empty() {
        key.to_owned()
    } else {
        format!("{path}.{key}")
    }
}

/// Merges `overlay` into `base`: maps merge, scalars and lists replace, null removes.
pub(crate) fn merge(base: &mut YamlNode, overlay: YamlNode) {
    let YamlValue::Map(changes) = overlay.value else {
        *base = overlay;
        return;
    };

    // Even a new map is merged, into an empty one, which removes the nulls inside.
    if !matches!(base.value, YamlValue::Map(_)) {
        *base = YamlNode::empty_map(overlay.at);
    }
    if let YamlValue::Map(entries) = &mut base.value {
        merge_entries(entries, changes);
    }
}

fn merge_entries(entries: &mut BTreeMap<String, YamlNode>, changes: BTreeMap<String, YamlNode>) {
    for (key, change) in changes {
        if change.value == YamlValue::Null {
            entries.remove(&key);
        } else {
            let entry = entries.entry(key).or_insert(YamlNode::empty_map(change.at));
            merge(entry, change);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::document::{SourcePosition, parse};
    use super::*;

    static INNER: KeyShape = Keys(&[COMMAND, DIRECTORY]);
    static SCHEMA: KeyShape = Keys(&[("name", Scalar, ""), ("functions", Named(&INNER), "")]);

    fn layered(sources: &[&str]) -> (YamlNode, Vec<String>) {
        let report = ManifestReport::new(["one.yaml", "two.yaml"].map(str::to_owned).to_vec());
        let mut base = YamlNode::empty_map(SourcePosition { file: 0, line: 1 });
        for (file, source) in sources.iter().enumerate() {
            merge(
                &mut base,
                conform(parse(source, file).unwrap(), &SCHEMA, "", &report),
            );
        }

        let problems = report.finish(()).err().unwrap_or_default();
        (base, problems.iter().map(ToString::to_string).collect())
    }

    fn check(sources: &[&str], expected: &str) {
        let (merged, problems) = layered(sources);
        assert_eq!(problems, Vec::<String>::new());
        let (expected, _) = layered(&[expected]);
        assert_eq!(plain(&merged), plain(&expected));
    }

    /// Converts a tree to JSON without the positions, which differ between files.
    fn plain(node: &YamlNode) -> Value {
        match &node.value {
            YamlValue::Map(entries) => entries
                .iter()
                .map(|(key, node)| (key.clone(), plain(node)))
                .collect(),
            YamlValue::List(nodes) => nodes.iter().map(plain).collect(),
            YamlValue::Text(text) => text.value.clone().into(),
            YamlValue::Null | YamlValue::Invalid => Value::Null,
        }
    }

    fn row((name, shape, description): &Key, parent: &str) -> String {
        let path = join(parent, name);
        format!("| `{path}` | {description} |\n{}", rows(shape, &path))
    }

    fn rows(shape: &KeyShape, path: &str) -> String {
        match shape {
            Keys(keys) => keys.iter().map(|key| row(key, path)).collect(),
            Named(inner) => rows(inner, &join(path, "NAME")),
            Scalar | List | Anything => String::new(),
        }
    }

    #[test]
    fn the_reference_page_lists_all_keys() {
        const HEAD: &str = "| key | description |\n|---|---|\n";
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/reference/local-manifest.md"
        );
        let current = std::fs::read_to_string(path).expect("the page exists");
        let expected = format!(
            "{}{HEAD}{}",
            current.split(HEAD).next().unwrap_or_default(),
            rows(&ROOT, "")
        );

        if std::env::var_os("UPDATE_DOCS").is_some() {
            return std::fs::write(path, expected).expect("written");
        }
        assert!(
            current == expected,
            "docs/reference/local-manifest.md is out of date: run the tests once with UPDATE_DOCS=1"
        );
    }

    #[test]
    fn maps_merge_and_other_values_replace() {
        check(&["name: a", "name: b"], "name: b");
        check(
            &[
                "functions: {f: {command: [x, y]}}",
                "functions: {f: {command: [z]}}",
            ],
            "functions: {f: {command: [z]}}",
        );

        check(
            &[
                "functions: {f: {command: [x]}}",
                "functions: {f: {workingDirectory: w}, g: {}}",
            ],
            "functions: {f: {command: [x], workingDirectory: w}, g: {}}",
        );

        check(
            &[
                "name: a\nfunctions: {f: {}, g: {}}",
                "name: ~\nfunctions: {f: null}",
            ],
            "functions: {g: {}}",
        );
        check(
            &["functions: {f: {workingDirectory: ~}}"],
            "functions: {f: {}}",
        );

        check(&["NAME: a", "Name: b"], "name: b");
    }

    #[test]
    fn reports_what_the_schema_does_not_allow() {
        #[track_caller]
        fn check(sources: &[&str], expected: &str) {
            let (_, problems) = layered(sources);
            assert_eq!(problems, [expected]);
        }

        check(
            &["functions: {f: {comand: [x]}}"],
            "one.yaml:1 functions.f.comand: unknown key; allowed: command, workingDirectory; did \
             you mean command?",
        );
        check(
            &["name: a", "\nzzz: 1"],
            "two.yaml:2 zzz: unknown key; allowed: name, functions",
        );
        check(&["functions: 3"], "one.yaml:1 functions: must be a map");
        check(
            &["functions: {f: {command: [[x]]}}"],
            "one.yaml:1 functions.f.command[0]: must be one value",
        );
        check(
            &["name: a\nNAME: b"],
            "one.yaml:1 name: the same key as another spelling of name; keep one",
        );
    }
}
