//! Definitions of jobs, requests for runs, and the state of runs. Values only.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::callback::CallbackUrl;
use crate::access::visibility::Visibility;
use crate::time::cron::ConcurrencyPolicy;

/// The name of the definition for dynamic jobs. No job can have it.
pub const DEFAULT_JOB: &str = "default";

/// The annotation of [`JobSpec::environments_whitelist`].
pub const ENVIRONMENTS_WHITELIST: &str = "SlimFaas/JobEnvironmentsWhitelist";

/// Common binaries that run what their arguments say, without the version as in `python3.12`.
const INTERPRETERS: &[&str] = &[
    "ash", "bash", "bun", "busybox", "dash", "deno", "dotnet", "env", "java", "node", "perl",
    "php", "pwsh", "python", "ruby", "sh", "zsh",
];

/// The definition of a job.
#[derive(Clone, Debug, PartialEq)]
pub struct JobSpec {
    /// Default container image. If it is empty, each run must specify one.
    pub image: String,
    /// Further images that runs may use, as patterns with `*`.
    pub images_whitelist: Vec<String>,
    /// Default resources, which are also the maximum that a run may request.
    pub resources: Resources,
    /// Functions and other workloads that must be ready before a run starts.
    pub depends_on: Vec<String>,
    /// Environment variables of every run.
    pub environments: Vec<EnvVar>,
    /// Names of variables that external callers may set.
    pub environments_whitelist: Vec<String>,
    /// Prefixes of the URLs to which a run may report its end.
    pub callback_urls: Vec<CallbackUrl>,
    /// The reason why external callers may set no arguments.
    pub argument_risk: Option<ArgumentRisk>,
    /// Retries of a failed run.
    pub backoff_limit: u32,
    /// Callers that may start runs.
    pub visibility: Visibility,
    /// Maximum number of concurrent runs.
    pub concurrency: u32,
    /// Retention of a finished run and its pod, in seconds.
    pub ttl_seconds: u32,
    /// Restart policy of the run's pods.
    pub restart_policy: RestartPolicy,
    /// Cron schedules that are part of the definition.
    pub schedules: Vec<ConfiguredSchedule>,
}

impl Default for JobSpec {
    /// Returns the defaults of SlimFaas (.NET).
    fn default() -> Self {
        let quantities = BTreeMap::from([
            ("cpu".to_owned(), "100m".to_owned()),
            ("memory".to_owned(), "100Mi".to_owned()),
        ]);

        Self {
            image: String::new(),
            images_whitelist: Vec::new(),
            resources: Resources {
                requests: quantities.clone(),
                limits: quantities,
            },
            depends_on: Vec::new(),
            environments: Vec::new(),
            environments_whitelist: Vec::new(),
            callback_urls: Vec::new(),
            argument_risk: None,
            backoff_limit: 1,
            visibility: Visibility::Private,
            concurrency: 1,
            ttl_seconds: 60,
            restart_policy: RestartPolicy::Never,
            schedules: Vec::new(),
        }
    }
}

/// The reason why the arguments of a run could select what runs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArgumentRisk {
    /// The definition has arguments, which may name its script or restrict its program.
    #[error("this job has args of its own, which a run would replace; move those to its command")]
    ReplacesArgs,
    /// The command ends with this word, such as the `-c` of `sh -c`, or an interpreter.
    #[error("this job's command ends with {0:?}, so the first argument could be code")]
    AwaitsCode(String),
}

impl ArgumentRisk {
    /// Returns the risk of a definition with this `command` and these default `args`.
    pub fn of(command: &[String], args: &[String]) -> Option<Self> {
        if !args.is_empty() {
            return Some(Self::ReplacesArgs);
        }

        // Without a command, the arguments go to the image's entry point, which is not known here.
        let last = command.last()?;
        let is_option = last.starts_with('-') && last != "--";
        (is_option || lacks_script(command)).then(|| Self::AwaitsCode(last.clone()))
    }

    /// Returns whether a run with these `args` has the risk. An empty list removes the default ones.
    pub fn applies_to(&self, args: Option<&[String]>) -> bool {
        args.is_some_and(|args| !args.is_empty() || *self == Self::ReplacesArgs)
    }
}

/// Returns whether a command is an interpreter with nothing but options, such as `bash -c --`.
fn lacks_script(command: &[String]) -> bool {
    let Some((path, rest)) = command.split_first() else {
        return false;
    };
    let binary = path.rsplit('/').next().unwrap_or_default();
    let name = binary.trim_end_matches(|symbol: char| symbol.is_ascii_digit() || symbol == '.');

    INTERPRETERS.contains(&name) && rest.iter().all(|word| word.starts_with('-'))
}

/// Container resources, as Kubernetes quantities by resource name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "ContainerResources")]
pub struct Resources {
    /// Amounts that the scheduler reserves.
    #[serde(
        default,
        skip_serializing_if = "BTreeMap::is_empty",
        deserialize_with = "or_default"
    )]
    pub requests: BTreeMap<String, String>,
    /// Amounts that the container may not exceed.
    #[serde(
        default,
        skip_serializing_if = "BTreeMap::is_empty",
        deserialize_with = "or_default"
    )]
    pub limits: BTreeMap<String, String>,
}

/// An environment variable: a value, or a reference that Kubernetes resolves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct EnvVar {
    /// Name of the variable.
    pub name: String,
    /// Literal value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Reference to a key of a Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<KeyRef>,
    /// Reference to a key of a ConfigMap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_map_ref: Option<KeyRef>,
    /// Reference to a field of the pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field_ref: Option<FieldRef>,
    /// Reference to a container's resource request or limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource_field_ref: Option<ResourceFieldRef>,
}

impl EnvVar {
    /// Counts the values and references that are set. A valid variable has one.
    pub fn sources(&self) -> usize {
        let used = [
            self.value.is_some(),
            self.secret_ref.is_some(),
            self.config_map_ref.is_some(),
            self.field_ref.is_some(),
            self.resource_field_ref.is_some(),
        ];
        used.into_iter().filter(|used| *used).count()
    }

    /// Returns whether Kubernetes resolves the value.
    pub fn is_reference(&self) -> bool {
        self.value.is_none() && self.sources() > 0
    }
}

/// A key of a Secret or ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct KeyRef {
    /// Name of the Secret or ConfigMap.
    pub name: String,
    /// Key within the object's data.
    pub key: String,
}

/// A pod field, exposed through the downward API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct FieldRef {
    /// Path of the field, such as `metadata.name`.
    pub field_path: String,
}

/// A container's resource request or limit, exposed through the downward API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ResourceFieldRef {
    /// Name of the container; defaults to the one with the variable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_name: Option<String>,
    /// Selected resource, such as `limits.cpu`.
    pub resource: String,
    /// Unit of the exposed value, such as `1Mi`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub divisor: Option<String>,
}

/// The Kubernetes restart policy of a run's pods.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    JsonSchema,
    strum::IntoStaticStr,
)]
pub enum RestartPolicy {
    /// Each attempt has a pod of its own.
    #[default]
    Never,
    /// A failed container restarts in the same pod.
    OnFailure,
}

impl RestartPolicy {
    /// Returns the value of the pod's `restartPolicy`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The body of `POST /job/{name}`, with the field names of SlimFaas (.NET). The job's definition
/// supplies the defaults.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RunRequest {
    /// Container arguments.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub args: Option<Vec<String>>,
    /// Container image, which the job must allow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Maximum retries after a failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backoff_limit: Option<u32>,
    /// Retention of the finished run, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_seconds_after_finished: Option<u32>,
    /// Restart policy of the run's pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart_policy: Option<RestartPolicy>,
    /// Container resources, at most those of the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    /// Additional environment variables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub environments: Option<Vec<EnvVar>>,
    /// Workloads that must be ready before the run starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub depends_on: Option<Vec<String>>,
}

/// The body of `POST /job-schedules/{name}`, and an entry of a configuration's `Schedules`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ScheduleRequest {
    /// Cron expression with five fields.
    pub schedule: String,
    /// IANA time zone; UTC by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Behaviour while the schedule's last run is unfinished; `Allow` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency_policy: Option<ConcurrencyPolicy>,
    /// Parameters of each scheduled run.
    #[serde(flatten)]
    pub run: RunRequest,
}

/// A schedule of a job's definition.
#[derive(Clone, Debug, PartialEq)]
pub struct ConfiguredSchedule {
    /// UUID derived from the job name and the schedule's content.
    pub id: [u8; 16],
    /// Cron expression and run parameters.
    pub request: ScheduleRequest,
}

/// A run with all defaults applied, as it is stored and started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RunSpec {
    /// Container image; empty if the orchestrator does not use images.
    pub image: String,
    /// Container arguments; `None` keeps the default ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub args: Option<Vec<String>>,
    /// Environment variables of the job and of the request.
    pub environments: Vec<EnvVar>,
    /// Container resources.
    pub resources: Resources,
    /// Workloads that must be ready before the run starts.
    pub depends_on: Vec<String>,
    /// Maximum retries after a failure.
    pub backoff_limit: u32,
    /// Retention of the finished run, in seconds.
    pub ttl_seconds: u32,
    /// Restart policy of the run's pods.
    pub restart_policy: RestartPolicy,
}

/// The state of a run, as the orchestrator reports it.
#[derive(Clone, Debug, PartialEq, Eq, strum::IntoStaticStr)]
pub enum RunState {
    /// The run exists, but its container has not started.
    Pending,
    /// The run's container is running.
    Running,
    /// The image cannot be pulled; the orchestrator retries.
    ImagePullBackOff,
    /// The run completed successfully.
    Succeeded,
    /// The run failed, for this user-facing reason.
    Failed(String),
}

impl RunState {
    /// Returns the name used in API responses.
    pub fn as_str(&self) -> &'static str {
        self.into()
    }

    /// Returns whether the state is terminal.
    pub fn is_over(&self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed(_))
    }
}

/// Converts Unix milliseconds to .NET ticks: units of 100 ns since the year 1.
pub fn ticks(unix_ms: u64) -> u64 {
    unix_ms
        .saturating_mul(TICKS_PER_MS)
        .saturating_add(EPOCH_TICKS)
}

/// Converts .NET ticks to Unix milliseconds, saturating at 1970.
pub fn millis_of_ticks(ticks: u64) -> u64 {
    ticks.saturating_sub(EPOCH_TICKS) / TICKS_PER_MS
}

const TICKS_PER_MS: u64 = 10_000;
const EPOCH_TICKS: u64 = 621_355_968_000_000_000;

/// Deserializes `null` as the default value.
fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn finds_definitions_whose_arguments_could_select_what_runs() {
        let awaits_code = |word: &str| Some(ArgumentRisk::AwaitsCode(word.to_owned()));

        for (command, args, expected) in [
            ("npm", "run report", Some(ArgumentRisk::ReplacesArgs)),
            ("tini -- sh", "report.sh", Some(ArgumentRisk::ReplacesArgs)),
            ("", "report", Some(ArgumentRisk::ReplacesArgs)),
            ("sh -c", "", awaits_code("-c")),
            ("/bin/sh", "", awaits_code("/bin/sh")),
            ("/bin/bash -c --", "", awaits_code("--")),
            ("python3.12", "", awaits_code("python3.12")),
            ("", "", None),
            ("/report", "", None),
            ("/report --verbose --", "", None),
            ("python3 -u report.py", "", None),
            ("sh -c script sh", "", None),
        ] {
            let risk = ArgumentRisk::of(&words(command), &words(args));
            assert_eq!(risk, expected, "{command}, {args}");
        }
    }

    #[test]
    fn an_empty_list_is_a_risk_only_if_it_removes_arguments() {
        let empty: &[String] = &[];

        assert!(ArgumentRisk::ReplacesArgs.applies_to(Some(empty)));
        assert!(!ArgumentRisk::ReplacesArgs.applies_to(None));
        assert!(!ArgumentRisk::AwaitsCode("-c".to_owned()).applies_to(Some(empty)));
    }
}
