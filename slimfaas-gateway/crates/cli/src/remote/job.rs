//! `slimfaas job`: lists jobs, and manages their runs and schedules.

use anyhow::Result;
use clap::{Args, Subcommand};
use http::Method;
use serde::Serialize;
use slimfaas_api::jobs::{CreatedId, JobStatus, RunRow, RunStatus, ScheduleRow};
use slimfaas_model::job::{RunRequest, ScheduleRequest};

use crate::connection::{GatewayConnection, RequestedResource, encoded};
use crate::output::{OutputOptions, cell};
use crate::received::Received;

const RUNS: JobCollection = JobCollection {
    route: "job",
    noun: "run",
};

const SCHEDULES: JobCollection = JobCollection {
    route: "job-schedules",
    noun: "schedule",
};

/// The runs or the schedules of a job.
#[derive(Clone, Copy)]
struct JobCollection {
    /// The first path segment.
    route: &'static str,
    /// The word for one item in error messages.
    noun: &'static str,
}

#[derive(Args)]
pub(crate) struct JobArguments {
    #[command(subcommand)]
    command: Option<JobCommand>,
}

#[derive(Subcommand)]
enum JobCommand {
    /// Start a run, and print its id.
    Run {
        #[command(flatten)]
        name: JobName,
        /// Arguments of the run, after `--`.
        #[arg(last = true)]
        arguments: Vec<String>,
    },
    /// List a job's runs.
    Runs(JobName),
    /// Print the output of a run.
    Logs {
        #[command(flatten)]
        run: JobItem,
        /// Keep printing until the run ends.
        #[arg(short, long)]
        follow: bool,
    },
    /// Stop a run, or remove it from the queue.
    Stop(JobItem),
    /// List the schedules that were added to a job.
    Schedules(JobName),
    /// Add a schedule, and print its id.
    Schedule {
        #[command(flatten)]
        name: JobName,
        /// A cron expression, such as "0 4 * * *".
        cron: String,
        /// An IANA time zone; by default UTC.
        #[arg(long)]
        time_zone: Option<String>,
        /// Arguments of each run, after `--`.
        #[arg(last = true)]
        arguments: Vec<String>,
    },
    /// Remove a schedule.
    Unschedule(JobItem),
}

#[derive(Args)]
struct JobName {
    /// The job: NAME, or NAME.NAMESPACE.
    job: String,
}

#[derive(Args)]
struct JobItem {
    #[command(flatten)]
    name: JobName,
    /// The id of the run or schedule.
    id: String,
}

impl JobName {
    /// Names the job in an error message.
    fn resource(&self) -> RequestedResource {
        let name = self.job.as_str();
        RequestedResource::new(format!("job {name:?}"), Some(name))
            .with_remedy("see `slimfaas job`")
    }
}

impl JobItem {
    fn path(&self, gateway: &GatewayConnection, collection: JobCollection) -> String {
        let job = gateway.path(collection.route, &self.name.job);
        format!("{job}/{}", encoded(&self.id))
    }

    /// Names the run or schedule in an error message.
    fn resource(&self, collection: JobCollection) -> RequestedResource {
        let item = format!("{} {}", collection.noun, self.id);
        self.name.resource().part(&item)
    }
}

/// Runs a subcommand of `slimfaas job`, or lists the jobs if there is none.
pub(super) async fn run(
    job: JobArguments,
    gateway: &GatewayConnection,
    output: &OutputOptions,
) -> Result<()> {
    let client = JobClient { gateway, output };
    let Some(command) = job.command else {
        return client.list_jobs().await;
    };

    match command {
        JobCommand::Runs(name) => client.list_runs(&name).await,
        JobCommand::Schedules(name) => client.list_schedules(&name).await,
        JobCommand::Stop(run) => client.delete(RUNS, &run).await,
        JobCommand::Unschedule(schedule) => client.delete(SCHEDULES, &schedule).await,
        JobCommand::Run { name, arguments } => {
            client.create(RUNS, &name, &run_request(arguments)).await
        }
        JobCommand::Schedule {
            name,
            cron,
            time_zone,
            arguments,
        } => {
            let request = ScheduleRequest {
                schedule: cron,
                time_zone,
                concurrency_policy: None,
                run: run_request(arguments),
            };
            client.create(SCHEDULES, &name, &request).await
        }
        JobCommand::Logs { run, follow } => {
            let path = format!("{}/logs?follow={follow}", run.path(gateway, RUNS));
            let resource = run.resource(RUNS).part("the output");
            gateway.copy_to_stdout(&path, &resource).await
        }
    }
}

/// Without `arguments`, the run keeps those of its job, which an empty list would remove.
fn run_request(arguments: Vec<String>) -> RunRequest {
    RunRequest {
        args: (!arguments.is_empty()).then_some(arguments),
        ..RunRequest::default()
    }
}

/// Sends requests about jobs, and prints the responses.
struct JobClient<'a> {
    gateway: &'a GatewayConnection,
    output: &'a OutputOptions,
}

impl JobClient<'_> {
    async fn list_jobs(&self) -> Result<()> {
        let resource = RequestedResource::new("the list of jobs", None);
        let mut jobs: Vec<Received<JobStatus>> =
            self.gateway.get("/jobs/status", &resource).await?;
        if let Some(scope) = self.gateway.scope() {
            jobs.retain(|job| job.name.ends_with(&format!(".{scope}")));
        }

        let titles = ["NAME", "VISIBILITY", "RUNNING", "QUEUED", "SCHEDULES"];
        self.output.list(&jobs, titles, |job| {
            [
                cell(&job.name),
                cell(&job.visibility),
                active_runs(job).to_string(),
                job.queue_length.to_string(),
                job.schedules.len().to_string(),
            ]
        })
    }

    async fn list_runs(&self, name: &JobName) -> Result<()> {
        let path = self.gateway.path(RUNS.route, &name.job);
        let runs: Vec<Received<RunRow>> = self.gateway.get(&path, &name.resource()).await?;

        let titles = ["ID", "STATUS", "NAME", "REASON"];
        self.output.list(&runs, titles, |run| {
            [
                cell(&run.id),
                run.status.to_string(),
                cell(&run.name),
                cell(&run.reason),
            ]
        })
    }

    async fn list_schedules(&self, name: &JobName) -> Result<()> {
        let path = self.gateway.path(SCHEDULES.route, &name.job);
        let schedules: Vec<Received<ScheduleRow>> =
            self.gateway.get(&path, &name.resource()).await?;

        let titles = ["ID", "SCHEDULE", "TIME ZONE", "ARGUMENTS"];
        self.output.list(&schedules, titles, |row| {
            [
                cell(&row.id),
                cell(&row.schedule),
                cell(&row.time_zone),
                cell(&row.args),
            ]
        })
    }

    async fn create(
        &self,
        collection: JobCollection,
        name: &JobName,
        request: &impl Serialize,
    ) -> Result<()> {
        let path = self.gateway.path(collection.route, &name.job);
        let created: Received<CreatedId> =
            self.gateway.post(&path, request, &name.resource()).await?;

        self.output.print(&created, || format!("{}\n", created.id))
    }

    async fn delete(&self, collection: JobCollection, item: &JobItem) -> Result<()> {
        let path = item.path(self.gateway, collection);
        let resource = item.resource(collection);
        self.gateway
            .send::<()>(Method::DELETE, &path, &resource)
            .await?;

        self.output.print(&(), || "done\n".to_owned())
    }
}

fn active_runs(job: &JobStatus) -> usize {
    job.running_jobs
        .iter()
        .filter(|run| matches!(run.status, RunStatus::Running | RunStatus::Pending))
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_without_arguments_keeps_those_of_its_job() {
        let words = vec!["march".to_owned()];

        assert_eq!(run_request(Vec::new()).args, None);
        assert_eq!(run_request(words.clone()).args, Some(words));
    }
}
