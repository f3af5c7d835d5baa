//! The commands for daily work: what the dashboard shows and does.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use http::Method;
use serde_json::{Value, json};
use slimfaas_scaler::explain::span;

use crate::connection::{GatewayConnection, GatewayOptions, encoded};
use crate::output::{OutputOptions, cell, items, note, print};
use crate::why;

/// The arguments of a command that addresses a gateway.
#[derive(Args)]
pub(super) struct Remote<T: Args> {
    #[command(flatten)]
    own: T,
    #[command(flatten)]
    output: OutputOptions,
    #[command(flatten)]
    gateway: GatewayOptions,
}

#[derive(Subcommand)]
pub(super) enum DailyCommand {
    /// List the functions, each with its state and the reason for it.
    Status(Remote<NoArguments>),
    /// Explain why a function is awake, asleep or failing, and show its recent history.
    Why(Remote<FunctionName>),
    /// Start a function without calling it.
    Wake(Remote<FunctionName>),
    /// Print the output of a function's replica.
    Logs(Remote<LogArguments>),
    /// List the queues of asynchronous calls, or inspect and change one.
    Queue(Remote<QueueArguments>),
    /// List the jobs, or start, inspect and stop their runs.
    Job(Remote<JobArguments>),
    /// List who calls which function.
    Callers(Remote<NoArguments>),
    /// List the gateways, with their roles in the store.
    Gateways(Remote<NoArguments>),
    /// Print a link to the dashboard; for a cluster, forward it until Ctrl-C.
    Dashboard(GatewayOptions),
}

#[derive(Args)]
pub(super) struct NoArguments;

#[derive(Args)]
pub(super) struct FunctionName {
    /// The function: NAME, or NAME.NAMESPACE.
    function: String,
}

#[derive(Args)]
pub(super) struct LogArguments {
    #[command(flatten)]
    name: FunctionName,
    /// Keep printing new lines.
    #[arg(short, long)]
    follow: bool,
    /// Print only this many past lines.
    #[arg(long, value_name = "LINES", default_value_t = 200)]
    tail: u32,
    /// The replica; by default a failing one or else any, and in local mode all.
    #[arg(long)]
    pod: Option<String>,
    /// The container; by default the one that receives calls.
    #[arg(short, long)]
    container: Option<String>,
    /// Print the output from before the container's last restart.
    #[arg(short, long)]
    previous: bool,
}

#[derive(Args)]
pub(super) struct QueueArguments {
    #[command(subcommand)]
    command: Option<QueueCommand>,
}

#[derive(Subcommand)]
enum QueueCommand {
    /// Stop delivering a function's requests; new ones are still accepted.
    Pause(FunctionName),
    /// Deliver a function's requests again.
    Resume(FunctionName),
    /// Show a queued request or a dead letter, with its attempts.
    Show(QueuedRequest),
    /// Cancel a queued request.
    Cancel(QueuedRequest),
    /// List the requests whose attempts have all failed.
    DeadLetters(FunctionName),
    /// Deliver dead letters again.
    Replay(DeadLetters),
    /// Delete dead letters.
    Delete(DeadLetters),
    /// Delete all requests that wait for their first attempt.
    Purge {
        #[command(flatten)]
        name: FunctionName,
        /// Confirm that these requests are never delivered.
        #[arg(long, required = true)]
        yes: bool,
    },
}

#[derive(Args)]
struct QueuedRequest {
    #[command(flatten)]
    name: FunctionName,
    /// The SlimFaas-Element-Id of its 202.
    id: String,
}

#[derive(Args)]
struct DeadLetters {
    #[command(flatten)]
    name: FunctionName,
    /// The dead letter.
    #[arg(required_unless_present = "all")]
    id: Option<String>,
    /// All dead letters of the function.
    #[arg(long, conflicts_with = "id")]
    all: bool,
}

#[derive(Args)]
pub(super) struct JobArguments {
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
        run: JobPart,
        /// Keep printing until the run ends.
        #[arg(short, long)]
        follow: bool,
    },
    /// Stop a run, or remove it from the queue.
    Stop(JobPart),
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
    Unschedule(JobPart),
}

#[derive(Args)]
struct JobName {
    /// The job: NAME, or NAME.NAMESPACE.
    job: String,
}

#[derive(Args)]
struct JobPart {
    #[command(flatten)]
    name: JobName,
    /// The id of the run or schedule.
    id: String,
}

impl FunctionName {
    fn subject(&self) -> String {
        format!("function {:?}", self.function)
    }

    fn path(&self, route: &str, rest: &str) -> String {
        format!("/{route}/{}{rest}", encoded(&self.function))
    }
}

pub(super) async fn run(command: DailyCommand) -> Result<()> {
    match command {
        DailyCommand::Status(Remote {
            output, gateway, ..
        }) => status(&gateway.connect().await?.state().await?, &output),
        DailyCommand::Why(Remote {
            own,
            output,
            gateway,
        }) => {
            let history = gateway
                .connect()
                .await?
                .get(&own.path("status-function", "/history"), &own.subject())
                .await?;
            let text = why::render(&own.function, &history)?;
            output.print(&history, || text)
        }
        DailyCommand::Wake(Remote {
            own,
            output,
            gateway,
        }) => {
            gateway
                .connect()
                .await?
                .send(
                    Method::POST,
                    &own.path("wake-function", ""),
                    None,
                    &own.subject(),
                )
                .await?;
            output.print(&json!({}), || {
                format!(
                    "waking {0}; `slimfaas why {0}` shows the progress\n",
                    own.function
                )
            })
        }
        DailyCommand::Logs(Remote {
            own:
                LogArguments {
                    name,
                    follow,
                    tail,
                    pod,
                    container,
                    previous,
                },
            gateway,
            ..
        }) => {
            let named = [("pod", pod), ("container", container)].into_iter();
            let named: String = named
                .filter_map(|(key, value)| Some(format!("&{key}={}", encoded(&value?))))
                .collect();
            let query = format!("/logs?follow={follow}&tail={tail}&previous={previous}{named}");
            gateway
                .connect()
                .await?
                .copy(
                    &name.path("status-function", &query),
                    &format!("a replica of {}", name.subject()),
                )
                .await
        }
        DailyCommand::Queue(Remote {
            own,
            output,
            gateway,
        }) => queue(own.command, &gateway.connect().await?, &output).await,
        DailyCommand::Job(Remote {
            own,
            output,
            gateway,
        }) => job(own.command, &gateway.connect().await?, &output).await,
        DailyCommand::Callers(Remote {
            output, gateway, ..
        }) => {
            let titles = ["CALLER", "FUNCTION", "REQUESTS/S", "ERROR RATIO", "LAST"];
            output.list(
                &gateway.connect().await?.state().await?["Edges"],
                titles,
                |it| {
                    let [source, target, rate, errors] =
                        cells(it, ["Source", "Target", "RequestsPerSecond", "ErrorRatio"]);
                    [source, target, rate, errors, age(&it["LastSeconds"])]
                },
            )
        }
        DailyCommand::Gateways(Remote {
            output, gateway, ..
        }) => {
            let titles = ["NAME", "ROLE", "BEHIND", "SILENT (S)", "STORE PROBLEMS"];
            let fields = ["Name", "Role", "Behind", "SilentSeconds", "StoreProblems"];
            output.list(
                &gateway.connect().await?.state().await?["Gateways"],
                titles,
                |it| cells(it, fields),
            )
        }
        DailyCommand::Dashboard(options) => dashboard(&options).await,
    }
}

fn cells<const N: usize>(object: &Value, fields: [&str; N]) -> [String; N] {
    fields.map(|field| cell(&object[field]))
}

fn age(seconds: &Value) -> String {
    seconds.as_u64().map_or_else(
        || "-".to_owned(),
        |seconds| span(Duration::from_secs(seconds)),
    )
}

/// Returns a function's name, with its namespace if the list has several.
fn name_in(functions: &Value, function: &Value) -> String {
    let [name, namespace] = cells(function, ["Name", "Namespace"]);
    if items(functions).all(|other| other["Namespace"] == function["Namespace"]) {
        name
    } else {
        format!("{name}.{namespace}")
    }
}

fn status(state: &Value, output: &OutputOptions) -> Result<()> {
    let functions = &state["Functions"];
    output.list(
        functions,
        ["NAME", "STATE", "READY", "REQUESTS/S", "QUEUED", "REASON"],
        |it| {
            let queued: u64 = ["Ready", "Running", "Waiting"]
                .iter()
                .filter_map(|field| it["Queue"][field].as_u64())
                .sum();
            let [state, ready, requested, rate, reason] = cells(
                it,
                [
                    "State",
                    "NumberReady",
                    "NumberRequested",
                    "RequestsPerSecond",
                    "Reason",
                ],
            );
            [
                name_in(functions, it),
                state,
                format!("{ready}/{requested}"),
                rate,
                queued.to_string(),
                reason,
            ]
        },
    )
}

async fn queue(
    command: Option<QueueCommand>,
    gateway: &GatewayConnection,
    output: &OutputOptions,
) -> Result<()> {
    let letter = |id: &Option<String>| {
        id.iter().fold("/dead-letters".to_owned(), |path, id| {
            format!("{path}/{}", encoded(id))
        })
    };
    let (method, name, rest, done) = match &command {
        None => return queues(&gateway.state().await?["Functions"], output),
        Some(QueueCommand::DeadLetters(name)) => return dead_letters(name, gateway, output).await,
        Some(QueueCommand::Show(QueuedRequest { name, id })) => {
            let path = name.path("async-functions", &format!("/elements/{}", encoded(id)));
            let request = gateway
                .get(&path, &format!("request {id} of {}", name.subject()))
                .await?;
            if !output.is_json() {
                let [state, since] = cells(&request, ["State", "EnqueuedAt"]);
                print(&format!("{state}, accepted at {since}\n"))?;
            }
            let fields = ["TryNumber", "StartedAt", "Outcome", "Status", "Error"];
            let attempts = items(&request["Attempts"]).map(|it| cells(it, fields));
            return output.print(&request, || {
                crate::output::table(
                    ["ATTEMPT", "STARTED", "OUTCOME", "STATUS", "ERROR"],
                    attempts,
                )
            });
        }
        Some(QueueCommand::Pause(name)) => (Method::POST, name, "/pause".to_owned(), "paused"),
        Some(QueueCommand::Resume(name)) => (Method::POST, name, "/resume".to_owned(), "resumed"),
        Some(QueueCommand::Cancel(it)) => (
            Method::DELETE,
            &it.name,
            format!("/elements/{}", encoded(&it.id)),
            "cancelled",
        ),
        Some(QueueCommand::Replay(it)) => (
            Method::POST,
            &it.name,
            letter(&it.id) + "/replay",
            "replayed",
        ),
        Some(QueueCommand::Delete(it)) => (Method::DELETE, &it.name, letter(&it.id), "deleted"),
        Some(QueueCommand::Purge { name, .. }) => {
            (Method::DELETE, name, "/queue".to_owned(), "deleted")
        }
    };
    // An empty id would address all dead letters.
    ensure!(
        !rest.ends_with('/') && !rest.contains("//"),
        "the id is empty"
    );
    let subject = format!("{} or that request", name.subject());
    let result = gateway
        .send(method, &name.path("async-functions", &rest), None, &subject)
        .await?;
    output.print(&result, || {
        result["Changed"]
            .as_u64()
            .map_or(format!("{done}\n"), |count| format!("{done} {count}\n"))
    })
}

fn queues(functions: &Value, output: &OutputOptions) -> Result<()> {
    let named = |function: &Value| {
        let mut queue = function
            .get("Queue")
            .filter(|queue| queue.is_object())?
            .clone();
        queue["Name"] = json!(name_in(functions, function));
        Some(queue)
    };
    let titles = [
        "FUNCTION", "READY", "RUNNING", "RETRYING", "DELAYED", "DEAD", "PAUSED", "OLDEST",
    ];
    output.list(
        &items(functions).filter_map(named).collect(),
        titles,
        |it| {
            let mut row = cells(
                it,
                [
                    "Name",
                    "Ready",
                    "Running",
                    "Waiting",
                    "Delayed",
                    "Dead",
                    "Paused",
                    "OldestSeconds",
                ],
            );
            row[7] = age(&it["OldestSeconds"]);
            row
        },
    )
}

async fn dead_letters(
    name: &FunctionName,
    gateway: &GatewayConnection,
    output: &OutputOptions,
) -> Result<()> {
    let (mut all, mut query) = (Vec::new(), Some(String::new()));
    while let Some(after) = query {
        let page = gateway
            .get(
                &name.path("async-functions", &format!("/dead-letters{after}")),
                &name.subject(),
            )
            .await?;
        all.extend(items(&page["DeadLetters"]).cloned());
        query = page
            .get("Next")
            .filter(|next| !next.is_null())
            .map(|next| format!("?after={}", encoded(&cell(next))));
    }
    output.list(
        &all.into(),
        ["ID", "ACCEPTED", "ATTEMPTS", "LAST RESULT"],
        |it| {
            let [id, accepted, tries] = cells(it, ["Id", "EnqueuedAt", "Tries"]);
            let last = items(&it["Attempts"])
                .last()
                .and_then(|last| last.get("Status").or(last.get("Error")));
            [id, accepted, tries, cell(last.unwrap_or(&Value::Null))]
        },
    )
}

async fn job(
    command: Option<JobCommand>,
    gateway: &GatewayConnection,
    output: &OutputOptions,
) -> Result<()> {
    let send =
        async |method, route: &str, name: &JobName, id: Option<&str>, body: Option<Value>| {
            let rest = id.map(|id| format!("/{}", encoded(id))).unwrap_or_default();
            let part = if route == "job" { "run" } else { "schedule" };
            let subject = format!(
                "{}job {:?}",
                id.map(|id| format!("{part} {id} of ")).unwrap_or_default(),
                name.job
            );
            gateway
                .send(
                    method,
                    &format!("/{route}/{}{rest}", encoded(&name.job)),
                    body.as_ref(),
                    &subject,
                )
                .await
        };
    let changed = match command {
        None => {
            let titles = ["NAME", "VISIBILITY", "RUNNING", "QUEUED", "SCHEDULES"];
            return output.list(
                &gateway.get("/jobs/status", "the list of jobs").await?,
                titles,
                |it| {
                    let [name, visibility, queued] =
                        cells(it, ["Name", "Visibility", "QueueLength"]);
                    let running = items(&it["RunningJobs"]).filter(|run| {
                        matches!(run["Status"].as_str(), Some("Running" | "Pending"))
                    });
                    [
                        name,
                        visibility,
                        running.count().to_string(),
                        queued,
                        items(&it["Schedules"]).count().to_string(),
                    ]
                },
            );
        }
        Some(JobCommand::Runs(name)) => {
            let runs = send(Method::GET, "job", &name, None, None).await?;
            return output.list(&runs, ["ID", "STATUS", "NAME", "REASON"], |it| {
                cells(it, ["Id", "Status", "Name", "Reason"])
            });
        }
        Some(JobCommand::Schedules(name)) => {
            let schedules = send(Method::GET, "job-schedules", &name, None, None).await?;
            return output.list(
                &schedules,
                ["ID", "SCHEDULE", "TIME ZONE", "ARGUMENTS"],
                |it| cells(it, ["Id", "Schedule", "TimeZone", "Args"]),
            );
        }
        Some(JobCommand::Logs {
            run: JobPart { name, id },
            follow,
        }) => {
            let path = format!(
                "/job/{}/{}/logs?follow={follow}",
                encoded(&name.job),
                encoded(&id)
            );
            return gateway
                .copy(
                    &path,
                    &format!("the output of run {id} of job {:?}", name.job),
                )
                .await;
        }
        Some(JobCommand::Run { name, arguments }) => {
            send(
                Method::POST,
                "job",
                &name,
                None,
                Some(json!({"Args": arguments})),
            )
            .await?
        }
        Some(JobCommand::Stop(run)) => {
            send(Method::DELETE, "job", &run.name, Some(&run.id), None).await?
        }
        Some(JobCommand::Schedule {
            name,
            cron,
            time_zone,
            arguments,
        }) => {
            let schedule = json!({"Schedule": cron, "TimeZone": time_zone, "Args": arguments});
            send(Method::POST, "job-schedules", &name, None, Some(schedule)).await?
        }
        Some(JobCommand::Unschedule(it)) => {
            send(
                Method::DELETE,
                "job-schedules",
                &it.name,
                Some(&it.id),
                None,
            )
            .await?
        }
    };
    output.print(&changed, || {
        changed.get("Id").map_or("done".to_owned(), cell) + "\n"
    })
}

async fn dashboard(options: &GatewayOptions) -> Result<()> {
    if let Some(local) = options.local() {
        return print(&format!(
            "{}\n",
            local.dashboard.context("the dashboard is disabled")?
        ));
    }
    let mut gateway = options.connect_to("dashboard").await?;
    ensure!(
        !gateway.forwarding.is_empty(),
        "run this where the gateway was started, or select a cluster with --namespace"
    );
    print(&format!(
        "{}#token={}\n",
        gateway.url,
        gateway.token.as_deref().context(gateway.no_token())?
    ))?;
    note("Forwarding until Ctrl-C.");
    gateway.forwarding.join_next().await;
    Ok(())
}
