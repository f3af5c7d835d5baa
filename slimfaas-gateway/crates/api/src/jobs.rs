//! Jobs, runs and schedules in the format of SlimFaas (.NET).
//!
//! The request bodies are [`slimfaas_model::job::RunRequest`] and
//! [`slimfaas_model::job::ScheduleRequest`], which annotations and the store use too.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::job::{EnvVar, Resources, RestartPolicy};
use slimfaas_model::problem::Problem;
use slimfaas_model::time::cron::ConcurrencyPolicy;
use strum::Display;

/// The response of `POST /job/{name}` and `POST /job-schedules/{name}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct CreatedId {
    /// Id of the new run or schedule.
    pub id: String,
}

/// The state of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, Serialize, Deserialize, JsonSchema)]
pub enum RunStatus {
    /// Waits for a slot or a dependency.
    Queued,
    /// Has left the queue, and does not run yet.
    Pending,
    /// Its process runs.
    Running,
    /// Its image cannot be pulled.
    ImagePullBackOff,
    /// Has ended successfully.
    Succeeded,
    /// Has ended without success.
    Failed,
}

/// An item of `GET /job/{name}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct RunRow {
    /// Name of the run's Kubernetes Job; the job's name while the run is queued.
    pub name: String,
    /// The current state.
    pub status: RunStatus,
    /// Id of the run.
    pub id: String,
    /// Position from 0 for queued runs; -1, -2, … for others, newest first.
    pub position_in_queue: i64,
    /// Time at which the run was queued, in units of 100 ns since 0001-01-01 UTC.
    pub in_queue_timestamp: i64,
    /// Start time in units of 100 ns since 0001-01-01 UTC, or -1 before the start.
    pub start_timestamp: i64,
    /// The reason why the run has failed or does not start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The client to which the run is accounted; only for administrators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
}

/// An item of `GET /jobs/status`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct JobStatus {
    /// Name of the job.
    pub name: String,
    /// The callers that may start runs.
    pub visibility: Visibility,
    /// The default image.
    pub image: String,
    /// Patterns of the images that a caller may choose.
    pub images_whitelist: Vec<String>,
    /// Maximum number of concurrent runs.
    pub number_parallel_job: u32,
    /// Default resources of a run.
    pub resources: Resources,
    /// Workloads that must be ready before a run starts.
    pub depends_on: Vec<String>,
    /// The schedules of the definition, then those created over HTTP.
    pub schedules: Vec<ScheduleStatus>,
    /// The runs that have left the queue, including finished ones.
    pub running_jobs: Vec<RunningJob>,
    /// Number of queued runs.
    pub queue_length: usize,
    /// Mistakes in the definition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
}

/// A schedule within a [`JobStatus`], with the job's defaults applied.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ScheduleStatus {
    /// Id of the schedule.
    pub id: String,
    /// The cron expression.
    pub schedule: String,
    /// IANA time zone; UTC if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Image of each run.
    pub image: String,
    /// Time of the next run, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_execution_timestamp: Option<i64>,
    /// Resources of each run.
    pub resources: Resources,
    /// Workloads that must be ready before a run starts.
    pub depends_on: Vec<String>,
}

/// A run within a [`JobStatus`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct RunningJob {
    /// Name of the run's Kubernetes Job.
    pub name: String,
    /// The current state.
    pub status: RunStatus,
    /// Id of the run.
    pub element_id: String,
    /// Time at which the run was queued, in units of 100 ns since 0001-01-01 UTC.
    pub in_queue_timestamp: i64,
    /// Start time in units of 100 ns since 0001-01-01 UTC, or -1 before the start.
    pub start_timestamp: i64,
}

/// An item of `GET /job-schedules/{name}`: a schedule that was created over HTTP.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ScheduleRow {
    /// Id of the schedule.
    pub id: String,
    /// The cron expression.
    pub schedule: String,
    /// IANA time zone; UTC if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Whether runs of the schedule may overlap.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency_policy: Option<ConcurrencyPolicy>,
    /// Arguments of each run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub args: Option<Vec<String>>,
    /// The requested image; empty for the job's default.
    pub image: String,
    /// Retries of a failed run, from the job's definition.
    pub backoff_limit: u32,
    /// Retention of a finished run, from the job's definition.
    pub ttl_seconds_after_finished: u32,
    /// Restart policy, from the job's definition.
    pub restart_policy: RestartPolicy,
    /// The requested resources.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    /// The requested environment variables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub environments: Option<Vec<EnvVar>>,
    /// The requested dependencies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub depends_on: Option<Vec<String>>,
    /// The client that has created the schedule; only for administrators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
}
