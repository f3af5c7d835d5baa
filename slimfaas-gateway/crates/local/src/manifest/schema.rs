//! The keys of `slimfaas.local.yaml`. The doc comments of the fields are their descriptions in the
//! JSON Schema and on the reference page.
//!
//! Every scalar arrives as a string, in which variables are expanded. An error does not quote that
//! string: it continues a sentence that starts with the text as it was written.

use std::collections::BTreeMap;

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use slimfaas_config::suggest;
use slimfaas_model::job::RestartPolicy;

use super::{DEFAULT_FILE, ProcessRestart};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ManifestKeys {
    /// Version of this format: `1`.
    _schema_version: Option<Bounded<u32, 1, 1>>,
    /// Name of the state directory. Default: `slimfaas-local`.
    pub(super) name: Option<String>,
    /// The gateways.
    pub(super) cluster: ClusterKeys,
    /// The range from which replicas and processes get their ports.
    pub(super) process_ports: PoolKeys,
    /// The storage of queued requests, job runs and the admin token.
    pub(super) state: StateKeys,
    /// Functions by name: 3 to 63 lower-case letters, digits, `_` and `-`.
    pub(super) functions: BTreeMap<String, FunctionKeys>,
    /// Jobs by name: 3 to 30 such characters.
    pub(super) jobs: BTreeMap<String, JobKeys>,
    /// Processes that always run, such as a database or a front end, by name.
    pub(super) processes: BTreeMap<String, ProcessKeys>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClusterKeys {
    /// Number of gateways, from 1 to 3. Default: 1.
    pub(super) nodes: Option<Bounded<u16, 1, 3>>,
    /// A second HTTP port of the first gateway, with the same routes. To open only one port, give
    /// it the value of `nodeHttpPortBase`. Default: 30020.
    pub(super) entrypoint_port: Option<AnyPort>,
    /// The HTTP port that you call, and that `local up` prints. Further gateways use the following
    /// ports. Default: 30021.
    pub(super) node_http_port_base: Option<AnyPort>,
    /// Peer port of the first gateway, if there are several. Default: 3262.
    pub(super) raft_port_base: Option<AnyPort>,
    /// `Trace`, `Debug`, `Information`, `Warning`, `Error` or `None`.
    #[serde(deserialize_with = "log_level")]
    #[schemars(with = "String")]
    pub(super) node_log_level: Option<LogDirective>,
    /// Ignored: logs are always available with the admin token.
    _expose_logs: Value,
    /// Further host names of the gateway, such as `host.docker.internal`.
    pub(super) allowed_hosts: Vec<String>,
    /// Origins of web pages that may call functions, such as `http://localhost:5173`.
    pub(super) allowed_origins: Vec<String>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PoolKeys {
    /// First port. Default: 5000.
    pub(super) from: Option<UnprivilegedPort>,
    /// Last port. Default: 5999.
    pub(super) to: Option<UnprivilegedPort>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StateKeys {
    /// `persistent` (the default), or `ephemeral` to delete the state at exit.
    #[serde(deserialize_with = "state_mode")]
    #[schemars(with = "String")]
    pub(super) mode: StateMode,
    /// Path, relative to the first manifest file. Default: `${SLIMFAAS_STATE}.NAME`, outside of the
    /// project.
    pub(super) directory: Option<String>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LaunchKeys {
    /// The binary and its arguments, run without a shell.
    pub(super) command: Vec<String>,
    /// Path, relative to the first manifest file. Default: its directory.
    pub(super) working_directory: Option<String>,
    /// Variables in addition to those of the gateway's environment.
    pub(super) environment: BTreeMap<String, String>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct FunctionKeys {
    #[serde(flatten)]
    pub(super) launch: LaunchKeys,
    /// Files, directories and globs whose changes restart the function, relative to its working
    /// directory.
    pub(super) watch: Vec<String>,
    /// URL of a server that you start yourself, as in a debugger. It replaces `command`.
    pub(super) debug_url: Option<String>,
    /// The same as on Kubernetes. `SlimFaas/Function: "true"` is required.
    pub(super) annotations: BTreeMap<String, String>,
    /// An HTTP health check. Without one, a replica is ready once it accepts connections.
    pub(super) health: Option<HealthKeys>,
    /// A POST request that asks a replica to exit, before SIGTERM.
    pub(super) shutdown: Option<ShutdownKeys>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct HealthKeys {
    /// Path that must answer 2xx or 3xx. Default: `/health`.
    #[serde(deserialize_with = "url_path")]
    #[schemars(with = "String")]
    pub(super) path: Option<String>,
    /// Interval of checks once the replica is ready; three failures make it unready. Default: 1.
    pub(super) period_seconds: Option<SecondsUpToDay>,
    /// Timeout of one check. Default: 2.
    pub(super) timeout_seconds: Option<SecondsUpToDay>,
    /// Time after which a replica that was never ready is restarted. Default: 120.
    pub(super) startup_timeout_seconds: Option<SecondsUpToDay>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ShutdownKeys {
    /// Path of the request. Default: `/shutdown`.
    #[serde(deserialize_with = "url_path")]
    #[schemars(with = "String")]
    pub(super) path: Option<String>,
    /// Time until SIGKILL. Default: 5.
    pub(super) timeout_seconds: Option<SecondsUpToDay>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct JobKeys {
    #[serde(flatten)]
    pub(super) launch: LaunchKeys,
    /// The same as on a CronJob. `SlimFaas/Job: "true"` is required.
    pub(super) annotations: BTreeMap<String, String>,
    /// Retention of a finished run. Default: 60.
    pub(super) ttl_seconds_after_finished: Option<AnyCount>,
    /// Number of retries of a failed run. Default: 1.
    pub(super) backoff_limit: Option<AnyCount>,
    /// `Never` (the default) or `OnFailure`.
    #[serde(deserialize_with = "job_restart")]
    #[schemars(with = "String")]
    pub(super) restart_policy: RestartPolicy,
    /// Ignored.
    _resources: Value,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ProcessKeys {
    #[serde(flatten)]
    pub(super) launch: LaunchKeys,
    /// A number, or `auto` for a port of the range. The process is ready once that accepts
    /// connections.
    pub(super) port: Option<String>,
    /// `always` (the default), `onFailure` or `never`.
    #[serde(deserialize_with = "process_restart")]
    #[schemars(with = "String")]
    pub(super) restart_policy: ProcessRestart,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum StateMode {
    #[default]
    Persistent,
    Ephemeral,
}

type LogDirective = &'static str;
type AnyPort = Bounded<u16, 1, 65_535>;
type UnprivilegedPort = Bounded<u16, 1024, 65_535>;
type AnyCount = Bounded<u32, 0, { u32::MAX }>;
pub(super) type SecondsUpToDay = Bounded<u64, 1, 86_400>;

/// A whole number from `MIN` to `MAX`.
#[derive(Clone, Copy, JsonSchema)]
#[schemars(with = "String")]
pub(super) struct Bounded<T, const MIN: u32, const MAX: u32>(T);

impl<T, const MIN: u32, const MAX: u32> Bounded<T, MIN, MAX> {
    pub(super) fn get(self) -> T {
        self.0
    }
}

impl<'de, T: TryFrom<u32>, const MIN: u32, const MAX: u32> Deserialize<'de>
    for Bounded<T, MIN, MAX>
{
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        if let Ok(number) = String::deserialize(input)?.parse::<u32>()
            && (MIN..=MAX).contains(&number)
            && let Ok(number) = T::try_from(number)
        {
            return Ok(Self(number));
        }

        let message = format!("is not a whole number from {MIN} to {MAX}");
        Err(D::Error::custom(message))
    }
}

/// Reads an absolute URL path, which may contain placeholders.
fn url_path<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    let path = String::deserialize(input)?;
    let is_printable = path.bytes().all(|byte| byte.is_ascii_graphic());
    if path.starts_with('/') && is_printable && !path.contains('#') {
        return Ok(Some(path));
    }

    Err(D::Error::custom(
        "is not a URL path: start it with / and percent-encode what is not ASCII",
    ))
}

/// Translates the log level names of SlimFaas (.NET) to filters.
fn log_level<'de, D: Deserializer<'de>>(input: D) -> Result<Option<LogDirective>, D::Error> {
    let levels = [
        ("Trace", "trace"),
        ("Debug", "debug"),
        ("Information", "info"),
        ("Warning", "warn"),
        ("Error", "error"),
        ("Critical", "error"),
        ("None", "off"),
    ];
    one_of(input, &levels).map(Some)
}

fn state_mode<'de, D: Deserializer<'de>>(input: D) -> Result<StateMode, D::Error> {
    let modes = [
        ("persistent", StateMode::Persistent),
        ("ephemeral", StateMode::Ephemeral),
    ];
    one_of(input, &modes)
}

fn job_restart<'de, D: Deserializer<'de>>(input: D) -> Result<RestartPolicy, D::Error> {
    let policies = [
        ("Never", RestartPolicy::Never),
        ("OnFailure", RestartPolicy::OnFailure),
    ];
    one_of(input, &policies)
}

fn process_restart<'de, D: Deserializer<'de>>(input: D) -> Result<ProcessRestart, D::Error> {
    let policies = [
        ("always", ProcessRestart::Always),
        ("onFailure", ProcessRestart::OnFailure),
        ("never", ProcessRestart::Never),
    ];
    one_of(input, &policies)
}

/// Reads one of `choices`, ignoring case.
fn one_of<'de, D: Deserializer<'de>, T: Copy>(
    input: D,
    choices: &[(&str, T)],
) -> Result<T, D::Error> {
    let text = String::deserialize(input)?;
    for (name, value) in choices {
        if name.eq_ignore_ascii_case(&text) {
            return Ok(*value);
        }
    }

    let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
    let allowed = names.join(", ");
    let hint = suggest::did_you_mean(&text, names);
    Err(D::Error::custom(format!("is not one of {allowed}{hint}")))
}

/// Returns the JSON Schema (draft 7) of the manifest.
pub fn json_schema() -> Value {
    generate(SchemaSettings::draft07())
}

fn generate(mut settings: SchemaSettings) -> Value {
    settings.inline_subschemas = true;
    let settings = settings.with_transform(RecursiveTransform(describe_as_written));

    let mut schema = settings
        .into_generator()
        .into_root_schema_for::<ManifestKeys>();
    schema.insert("title".to_owned(), DEFAULT_FILE.into());
    schema.into()
}

/// Adapts a derived schema to a single file, in which a scalar needs no quotes, and null removes
/// the value of an earlier file.
fn describe_as_written(schema: &mut Schema) {
    let Some(schema) = schema.as_object_mut() else {
        return;
    };

    if schema.contains_key("properties") {
        schema.insert("additionalProperties".to_owned(), false.into());
    }
    if let Some(types) = schema.get_mut("type") {
        // The type of an `Option` is a list already.
        *types = match types.get(0).unwrap_or(types).as_str() {
            Some("string") => json!(["string", "number", "boolean", "null"]),
            collection => json!([collection, "null"]),
        };
    }

    // The descriptions state the defaults.
    schema.remove("default");
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.replace('\n', " ");
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::{ROOT_KEY, child_key};
    use super::*;

    /// Lists the keys below `parent`. In a schema for serialization, `required` has all fields in
    /// the order of their declaration.
    fn rows(schema: &Value, parent: &str) -> String {
        if let entry @ Value::Object(_) = &schema["additionalProperties"] {
            return rows(entry, &child_key(parent, "NAME"));
        }

        let mut table = String::new();
        for name in schema["required"].as_array().into_iter().flatten() {
            let name = name.as_str().unwrap();
            let key = child_key(parent, name);
            let property = &schema["properties"][name];
            let description = property["description"].as_str().unwrap();
            table += &format!("| `{key}` | {description} |\n{}", rows(property, &key));
        }
        table
    }

    #[test]
    fn the_reference_page_lists_all_keys() {
        const HEAD: &str = "| key | description |\n|---|---|\n";
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/reference/local-manifest.md"
        );
        let current = std::fs::read_to_string(path).expect("the page exists");
        let schema = generate(SchemaSettings::draft07().for_serialize());
        let expected = format!(
            "{}{HEAD}{}",
            current.split(HEAD).next().unwrap_or_default(),
            rows(&schema, ROOT_KEY)
        );

        if std::env::var_os("UPDATE_DOCS").is_some() {
            return std::fs::write(path, expected).expect("written");
        }
        assert!(
            current == expected,
            "docs/reference/local-manifest.md is out of date: run the tests once with UPDATE_DOCS=1"
        );
    }
}
