//! Stores the calls of functions' cron schedules, while this node leads the store. The schedules
//! are rows of the state of jobs, which lets each fire once for an instant, whichever leader
//! proposes it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, SecondsFormat, Utc};
use futures::StreamExt as _;
use slimfaas_config::jobs::schedule_id;
use slimfaas_model::cron::ConcurrencyPolicy;
use slimfaas_model::function::StoredPart;
use slimfaas_model::id::ScheduleId;
use slimfaas_model::request::{PayloadHead, QueuedBody};
use slimfaas_model::spec::ScheduledCall;
use slimfaas_platform::workers::changed_or_pending;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_store::state::jobs::command::JobCommand;
use slimfaas_store::state::queue::command::{Command, Enqueue, Reply, ScheduledWork};
use slimfaas_store::state::queue::request::LogPosition;
use slimfaas_store::state::version::VERSION_DURABLE_CALLS;
use slimfaas_store::{Store, StoreError};

use super::options::{new_id, policy};
use super::stats::AsyncStats;
use crate::jobs::actions::instants;
use crate::jobs::worker::{SLEEP_MAX, schedule_time};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Pause after a failure, and minimum time between two passes for changes of the functions.
const PASS_SPACING: Duration = Duration::from_secs(1);

/// Maximum number of concurrent proposals.
const PROPOSALS_MAX: usize = 256;

/// Runs until it is aborted.
pub(crate) async fn run(store: Store, registry: Arc<Registry>, stats: Arc<AsyncStats>) {
    let (mut role, mut changes) = (store.role(), registry.changes());
    // The store has a leader only after the cluster's functions were listed.
    while role.wait_for(|role| role.leads).await.is_ok() {
        let sleep = reconcile(&store, &registry, &stats).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to reconcile the schedules of functions; will retry");
            PASS_SPACING
        });
        let changed = async {
            tokio::time::sleep(PASS_SPACING).await;
            changed_or_pending(&mut changes).await;
        };
        let _due = tokio::time::timeout(sleep, changed).await.is_err();
    }
}

/// Adds, removes and fires schedules. Returns the time until the next pass.
async fn reconcile(
    store: &Store,
    registry: &Registry,
    stats: &AsyncStats,
) -> Result<Duration, StoreError> {
    if store.version() < VERSION_DURABLE_CALLS || !store.is_time_settled() {
        return Ok(PASS_SPACING);
    }
    let mut known = store.read_async(Store::jobs).await?.schedules;
    known.retain(|_, schedule| schedule.job.is_part(StoredPart::Schedules));
    let (view, now) = (Arc::clone(&registry.view()), schedule_time(store));
    let mut configured = BTreeMap::new();
    for function in view.iter() {
        let id = |call| ScheduleId(schedule_id(&function.id.to_string(), call));
        configured.extend(
            function
                .spec
                .durable
                .schedules
                .iter()
                .map(|call| (id(call), (function, call))),
        );
    }
    let removed = known.keys().filter(|id| !configured.contains_key(id));
    let mut commands: Vec<_> = removed
        .map(|id| Command::Job(JobCommand::Unschedule { id: *id }))
        .collect();
    let mut sleep = SLEEP_MAX;
    for (id, (function, call)) in configured {
        let Some(schedule) = known.get(&id) else {
            commands.push(Command::Job(JobCommand::See {
                id,
                job: function.id.part(StoredPart::Schedules),
            }));
            sleep = sleep.min(PASS_SPACING);
            continue;
        };
        let (due, next) = instants(
            &call.schedule,
            call.time_zone.as_deref(),
            schedule.last_ms,
            now,
        );
        commands.extend(due.map(|planned_ms| tick(id, planned_ms, function, call)));
        sleep = sleep.min(next.map_or(SLEEP_MAX, |next| (next - now).to_std().unwrap_or_default()));
    }
    let proposals = futures::stream::iter(commands).map(|command| propose(store, stats, command));
    let is_done = proposals
        .buffer_unordered(PROPOSALS_MAX)
        .fold(true, async |all, one| all && one)
        .await;
    let spent = (schedule_time(store) - now).to_std().unwrap_or_default();
    Ok(if is_done {
        sleep.saturating_sub(spent).max(Duration::from_millis(1))
    } else {
        sleep.min(TIMEOUT)
    })
}

/// Returns false if the command must be proposed again.
async fn propose(store: &Store, stats: &AsyncStats, command: Command) -> bool {
    let function = match &command {
        Command::Tick {
            work: ScheduledWork::Call(call),
            ..
        } => Some(call.function.clone()),
        _ => None,
    };
    let Ok(reply) = store.propose(command, TIMEOUT).await else {
        return false;
    };
    match (function, reply) {
        (Some(_), Reply::Done) => stats.count_scheduled("stored"),
        (Some(function), Reply::Skipped) => {
            stats.count_scheduled("skipped");
            tracing::info!(%function, "skipped a scheduled call: the last one is unfinished");
        }
        (Some(function), Reply::Refused(limit)) => {
            stats.count_scheduled("refused");
            tracing::warn!(%function, limit = limit.as_str(), "the queue is full; will retry the scheduled call");
            return false;
        }
        _ => {}
    }
    true
}

/// Returns the command that stores the call of one instant. The function's owner has written it, so
/// it is internal.
fn tick(
    schedule: ScheduleId,
    planned_ms: u64,
    function: &Function,
    call: &ScheduledCall,
) -> Command {
    let planned: DateTime<Utc> = DateTime::UNIX_EPOCH + Duration::from_millis(planned_ms);
    let planned = planned.to_rfc3339_opts(SecondsFormat::Secs, true);
    let body = call.body.clone().unwrap_or_default();
    let is_json = || serde_json::from_str::<serde::de::IgnoredAny>(&body).is_ok();
    let guessed = (!body.is_empty()).then(|| {
        if is_json() {
            "application/json"
        } else {
            "text/plain; charset=utf-8"
        }
    });
    let length = body.len().to_string();
    let mut headers = vec![
        ("slimfaas-scheduled-at", planned.as_bytes()),
        ("content-length", length.as_bytes()),
    ];
    headers.extend(
        call.content_type
            .as_deref()
            .or(guessed)
            .map(|kind| ("content-type", kind.as_bytes())),
    );
    let head = PayloadHead::new(
        call.method.as_deref().unwrap_or("POST"),
        call.path.as_deref().unwrap_or("/"),
        &headers,
    );
    let work = ScheduledWork::Call(Enqueue {
        id: new_id(),
        function: function.id.clone(),
        policy: policy(&function.spec.async_calls),
        request: head
            .internal(true)
            .with_body(&QueuedBody::Inline(body.into())),
        position: LogPosition::default(),
        body_file: None,
    });
    Command::Tick {
        schedule,
        planned_ms,
        is_exclusive: call.concurrency_policy == Some(ConcurrencyPolicy::Forbid),
        work,
    }
}
