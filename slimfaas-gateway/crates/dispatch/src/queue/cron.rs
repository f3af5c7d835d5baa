//! Stores the calls of functions' cron schedules, while this node leads the store. The schedules
//! are rows of the state of jobs, which lets each fire once for an instant, whichever leader
//! proposes it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, SecondsFormat, Utc};
use futures::StreamExt as _;
use slimfaas_config::jobs::schedule_id;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::ScheduleId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::{PayloadHead, QueuedBody};
use slimfaas_model::spec::ScheduledCall;
use slimfaas_model::time::cron::ConcurrencyPolicy;
use slimfaas_platform::workers::changed_or_pending;
use slimfaas_registry::Registry;
use slimfaas_registry::view::{Function, View};
use slimfaas_store::state::jobs::command::JobCommand;
use slimfaas_store::state::jobs::plan::JobSchedule;
use slimfaas_store::state::queue::command::{Command, Enqueue, Reply, ScheduledWork};
use slimfaas_store::state::queue::request::LogPosition;
use slimfaas_store::{Store, StoreError};

use super::stats::AsyncStats;
use crate::jobs::actions::{belongs_to_function, instants};
use crate::jobs::worker::{SLEEP_MAX, SLEEP_MIN, schedule_time};
use crate::random::new_id;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause after a failure, and minimum time between two passes for changes of the functions.
const PASS_SPACING: Duration = Duration::from_secs(1);

/// Maximum wait before a failed proposal is repeated.
const RETRY_DELAY_MAX: Duration = PROPOSE_TIMEOUT;

/// Maximum number of concurrent proposals.
const PROPOSALS_MAX: usize = 256;

/// Runs until it is aborted.
pub(crate) async fn run(store: Store, registry: Arc<Registry>, stats: Arc<AsyncStats>) {
    let mut role = store.role();
    let mut changes = registry.changes();

    while role.wait_for(|role| role.leads).await.is_ok() {
        let result = reconcile(&store, &registry, &stats).await;
        let sleep = result.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to reconcile the schedules of functions; will retry");
            PASS_SPACING
        });

        // The next pass follows a change of the functions, or the end of the sleep.
        let changed = async {
            tokio::time::sleep(PASS_SPACING).await;
            changed_or_pending(&mut changes).await;
        };
        let _ = tokio::time::timeout(sleep, changed).await;
    }
}

/// Adds, removes and fires schedules. Returns the time until the next pass.
async fn reconcile(
    store: &Store,
    registry: &Registry,
    stats: &AsyncStats,
) -> Result<Duration, StoreError> {
    // After a start, the log time may still jump.
    if !store.is_time_settled() {
        return Ok(PASS_SPACING);
    }

    let mut stored_schedules = store.read_async(Store::jobs).await?.schedules;
    stored_schedules.retain(|_, schedule| belongs_to_function(schedule));
    let now = schedule_time(store);
    let CronPass { commands, sleep } = decide(&registry.view(), &stored_schedules, now);

    let outcomes: Vec<Proposal> = futures::stream::iter(commands)
        .map(|command| propose(store, stats, command))
        .buffer_unordered(PROPOSALS_MAX)
        .collect()
        .await;
    if outcomes.contains(&Proposal::Retry) {
        return Ok(sleep.min(RETRY_DELAY_MAX));
    }

    // The time until the next instant was computed before the proposals.
    let elapsed = (schedule_time(store) - now).to_std().unwrap_or_default();
    Ok(sleep.saturating_sub(elapsed).max(SLEEP_MIN))
}

struct CronPass {
    commands: Vec<Command>,
    /// Time until the next pass.
    sleep: Duration,
}

/// Compares the schedules in the functions' annotations with the stored ones. Returns the commands
/// that remove, add and fire schedules, and the time until the next instant.
fn decide(
    view: &View,
    stored_schedules: &BTreeMap<ScheduleId, JobSchedule>,
    now: DateTime<Utc>,
) -> CronPass {
    let configured_schedules = configured_schedules(view);
    let mut commands = Vec::new();
    let mut sleep = SLEEP_MAX;

    for (&id, schedule) in stored_schedules {
        // Only a complete list of its namespace proves that the schedule was removed.
        let is_listed = view.listing().covers(&schedule.job.namespace);
        if is_listed && !configured_schedules.contains_key(&id) {
            commands.push(Command::Job(JobCommand::Unschedule { id }));
        }
    }

    for (id, (function, call)) in configured_schedules {
        let Some(schedule) = stored_schedules.get(&id) else {
            // The next pass evaluates the new schedule. The store keeps it with
            // the schedules of jobs, under an id derived from the function.
            let job = function.id.part(StoredPart::Schedules);
            commands.push(Command::Job(JobCommand::RegisterSchedule { id, job }));
            sleep = sleep.min(PASS_SPACING);
            continue;
        };

        let zone = call.time_zone.as_deref();
        let instants = instants(&call.schedule, zone, schedule.last_ms, now);
        if let Some(planned_ms) = instants.due_ms {
            commands.push(tick_command(id, planned_ms, function, call));
        }
        if let Some(next) = instants.next {
            let until_next = (next - now).to_std().unwrap_or(Duration::ZERO);
            sleep = sleep.min(until_next);
        }
    }

    CronPass { commands, sleep }
}

fn configured_schedules(view: &View) -> BTreeMap<ScheduleId, (&Arc<Function>, &ScheduledCall)> {
    let mut schedules = BTreeMap::new();
    // A TCP function is sent no HTTP requests. Its plan reports the conflict.
    for function in view.iter().filter(|function| !function.spec.is_tcp) {
        for call in &function.spec.durable.schedules {
            let id = ScheduleId(schedule_id(&function.id.to_string(), call));
            schedules.insert(id, (function, call));
        }
    }
    schedules
}

#[derive(PartialEq, Eq)]
enum Proposal {
    Done,
    Retry,
}

/// Proposes a command, and logs and counts the outcome of a scheduled call.
async fn propose(store: &Store, stats: &AsyncStats, command: Command) -> Proposal {
    let called_function = match &command {
        Command::Tick {
            work: ScheduledWork::Call(call),
            ..
        } => Some(call.function.clone()),
        _ => None,
    };

    let Ok(reply) = store.propose(command, PROPOSE_TIMEOUT).await else {
        return Proposal::Retry;
    };

    match called_function {
        Some(function) => record_call_reply(stats, &function, reply),
        // Commands that only add or remove a schedule are not counted.
        None => Proposal::Done,
    }
}

/// Logs and counts the reply to a scheduled call, and returns whether to retry the call.
fn record_call_reply(stats: &AsyncStats, function: &FunctionId, reply: Reply) -> Proposal {
    match reply {
        Reply::Done => stats.count_scheduled("stored"),
        Reply::Skipped => {
            stats.count_scheduled("skipped");
            tracing::info!(%function, "skipped a scheduled call: the last one is unfinished");
        }
        Reply::Refused(limit) => {
            stats.count_scheduled("refused");
            let limit = limit.as_str();
            tracing::warn!(%function, limit, "the queue is full; will retry the scheduled call");
            return Proposal::Retry;
        }
        // The command is stale, for example because a former leader has fired this instant.
        _ => {}
    }
    Proposal::Done
}

/// Returns the command that queues a schedule's call for the instant `planned_ms`. The call may use
/// private paths, since the function's owner has configured it.
fn tick_command(
    schedule: ScheduleId,
    planned_ms: u64,
    function: &Function,
    call: &ScheduledCall,
) -> Command {
    let body = call.body.clone().unwrap_or_default();
    let head = request_head(call, &body, planned_ms);
    let request = head
        .internal(true)
        .with_body(&QueuedBody::Inline(body.into()));

    let work = ScheduledWork::Call(Enqueue {
        id: new_id(),
        function: function.id.clone(),
        request,
        // The store sets the position when it reads the command from the log.
        position: LogPosition::default(),
        body_file: None,
        client: ClientId::Gateway,
    });

    Command::Tick {
        schedule,
        planned_ms,
        is_exclusive: call.concurrency_policy == Some(ConcurrencyPolicy::Forbid),
        work,
    }
}

fn request_head(call: &ScheduledCall, body: &str, planned_ms: u64) -> PayloadHead {
    let planned: DateTime<Utc> = DateTime::UNIX_EPOCH + Duration::from_millis(planned_ms);
    let planned = planned.to_rfc3339_opts(SecondsFormat::Secs, true);
    let length = body.len().to_string();

    let mut headers = vec![
        ("slimfaas-scheduled-at", planned.as_bytes()),
        ("content-length", length.as_bytes()),
    ];
    if let Some(content_type) = &call.content_type {
        headers.push(("content-type", content_type.as_bytes()));
    } else if !body.is_empty() {
        headers.push(("content-type", guess_content_type(body).as_bytes()));
    }

    let method = call.method.as_deref().unwrap_or("POST");
    let path = call.path.as_deref().unwrap_or("/");
    PayloadHead::new(method, path, &headers)
}

fn guess_content_type(body: &str) -> &'static str {
    if serde_json::from_str::<serde::de::IgnoredAny>(body).is_ok() {
        "application/json"
    } else {
        "text/plain; charset=utf-8"
    }
}
