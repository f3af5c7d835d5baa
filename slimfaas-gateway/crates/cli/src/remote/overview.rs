//! The lists that come from the status stream: functions and queues.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Serialize;
use slimfaas_api::group::GroupOverview;
use slimfaas_api::stream::{
    Age, CallEdge, FunctionOverview, GatewayOverview, QueueOverview, StateEvent, StreamMessage,
};
use slimfaas_config::plural::counted;
use slimfaas_model::access::caller::Access;
use slimfaas_model::function::StoredPart;
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::{GroupPhase, RunMode};
use slimfaas_model::status::FunctionState;
use slimfaas_scaler::explain::span;

use crate::connection::GatewayConnection;
use crate::output::{
    OutputOptions, cell, describe_missing_gateways, describe_unread, format_bytes, note, table,
};
use crate::received::Received;

type ReceivedFunction = Received<FunctionOverview<Received<QueueOverview>>>;
type ReceivedState = StateEvent<ReceivedFunction, Received<CallEdge>, Received<GatewayOverview>>;

/// An item of `slimfaas queue`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NamedQueue<'a> {
    name: String,
    #[serde(flatten)]
    queue: &'a Received<QueueOverview>,
}

pub(super) async fn list_functions(
    gateway: &GatewayConnection,
    output: &OutputOptions,
) -> Result<()> {
    let ReceivedState {
        functions,
        groups,
        summary,
        ..
    } = fetch_state(gateway).await?;

    for namespace in summary
        .iter()
        .flat_map(|summary| &summary.unread_namespaces)
    {
        if gateway.shows(&namespace.name) {
            note(&describe_unread(namespace));
        }
    }

    // A group's line stands for its members, except for those that need attention.
    let rows: Vec<_> = functions
        .iter()
        .filter(|function| function.group.is_none() || function.state == FunctionState::Attention)
        .map(|function| function_row(function, display_name(function, &functions)))
        .collect();
    let titles = [
        "NAME",
        "STATE",
        "READY",
        "REQUESTS/S",
        "QUEUED",
        "DELAYED",
        "REASON",
    ];

    let mut sections = Vec::new();
    if !groups.is_empty() {
        sections.push(group_table(groups));
    }
    if !rows.is_empty() || sections.is_empty() {
        sections.push(table(titles, rows.into_iter()));
    }
    output.print(&functions, || sections.join("\n"))
}

/// Lists the groups with those that sleep last, and adds the totals.
fn group_table(mut groups: Vec<GroupOverview>) -> String {
    groups.sort_by_key(is_asleep);
    let titles = ["GROUP", "STATE", "READY", "FREES NOW", "REASON"];
    let mut text = table(titles, groups.iter().map(group_row)) + "\n";

    for (mode, sleep, free) in [
        (RunMode::Real, "asleep", "frees"),
        (RunMode::Dry, "in a dry run would sleep", "would free"),
    ] {
        let in_mode: Vec<_> = groups
            .iter()
            .filter(|group| group.run_mode == mode)
            .collect();
        if in_mode.is_empty() {
            continue;
        }

        let asleep = in_mode.iter().filter(|group| is_asleep(group)).count();
        text += &format!("{asleep} of {} {sleep}", counted(in_mode.len(), "group"));
        let freed: Resources = in_mode.iter().map(|group| group.saved_requests).sum();
        if !freed.is_zero() {
            text += &format!(", which {free} {}", format_requests(freed));
        }
        text += ".\n";
    }
    text + "`slimfaas report` has the history.\n"
}

fn is_asleep(group: &GroupOverview) -> bool {
    match group.run_mode {
        RunMode::Real => group.state == FunctionState::Asleep,
        RunMode::Dry => group.phase == GroupPhase::Asleep,
    }
}

fn group_row(group: &GroupOverview) -> [String; 5] {
    let ready = group
        .members
        .iter()
        .filter(|member| member.number_ready > 0);
    [
        group_name(&group.name, &group.namespace),
        group.state_label().to_owned(),
        format!("{}/{}", ready.count(), group.members.len()),
        format_requests(group.saved_requests),
        cell(&group.reason),
    ]
}

/// Returns the name of a group, with its namespace if that has another name.
pub(super) fn group_name(name: &str, namespace: &str) -> String {
    if name == namespace {
        name.to_owned()
    } else {
        format!("{name}.{namespace}")
    }
}

pub(super) fn format_requests(requests: Resources) -> String {
    if requests.is_zero() {
        return "none".to_owned();
    }
    let cpus = requests.cpu_millis as f64 / 1000.0;
    format!("{cpus} CPU, {}", format_bytes(requests.memory_bytes))
}

fn function_row(function: &ReceivedFunction, name: String) -> [String; 7] {
    let queued = function.queue.as_deref().map_or(0, QueueOverview::length);
    let delayed = function.queue.as_deref().map_or(0, |queue| queue.delayed);
    [
        name,
        function.state.to_string(),
        format!("{}/{}", function.number_ready, function.number_requested),
        cell(&function.requests_per_second),
        queued.to_string(),
        delayed.to_string(),
        cell(&function.reason),
    ]
}

/// Prints a row for each function that has a queue, and one for its result callbacks.
pub(super) async fn list_queues(gateway: &GatewayConnection, output: &OutputOptions) -> Result<()> {
    let ReceivedState {
        functions,
        gateways,
        ..
    } = fetch_state(gateway).await?;

    // A gateway with a store always reports the index of its own log.
    let lacks_store = gateways
        .iter()
        .any(|member| member.is_self && member.log.is_none());
    ensure!(
        !lacks_store,
        "queues need the store, and the gateway runs without one: to add it, follow \
         docs/reference/kubernetes.md#change-the-storage"
    );

    let mut queues = Vec::new();
    for function in &functions {
        if let Some(queue) = &function.queue {
            let name = display_name(function, &functions);
            queues.push(NamedQueue { name, queue });
        }
    }

    // In JSON, the queue of result callbacks is nested in that of its function.
    let mut rows = Vec::new();
    for NamedQueue { name, queue } in &queues {
        rows.push(queue_row(name.clone(), queue));
        if let Some(callbacks) = &queue.callbacks {
            let suffix = StoredPart::Callbacks.suffix();
            rows.push(queue_row(format!("{name}{suffix}"), callbacks));
        }
    }

    let titles = [
        "FUNCTION",
        "READY",
        "RUNNING",
        "RETRYING",
        "POSTPONED",
        "DELAYED",
        "DEAD",
        "PAUSED",
        "OLDEST",
    ];
    output.print(&queues, || table(titles, rows.into_iter()))
}

fn queue_row(name: String, queue: &QueueOverview) -> [String; 9] {
    [
        name,
        queue.ready.to_string(),
        queue.running.to_string(),
        (queue.waiting - queue.postponed).to_string(),
        queue.postponed.to_string(),
        queue.delayed.to_string(),
        queue.dead.to_string(),
        queue.paused.to_string(),
        cell(&queue.oldest_seconds.map(format_age)),
    ]
}

/// Returns the first event of the status stream, which is always a whole state.
pub(super) async fn fetch_state(gateway: &GatewayConnection) -> Result<ReceivedState> {
    let message: StreamMessage<ReceivedState> = gateway.first_status_event().await?;

    if message.access == Access::None {
        let advice = gateway.token_advice();
        note(&format!(
            "Only public functions are shown. To see more, {advice}."
        ));
    }

    let mut state = message.event;
    if let Some(summary) = &state.summary
        && let Some(warning) = describe_missing_gateways(&summary.missing_gateways)
    {
        note(&warning);
    }

    state
        .functions
        .retain(|function| gateway.shows(&function.namespace));
    state.groups.retain(|group| gateway.shows(&group.namespace));
    Ok(state)
}

/// Returns the name of a function, with its namespace if the list has several.
fn display_name(function: &ReceivedFunction, list: &[ReceivedFunction]) -> String {
    if list
        .iter()
        .all(|other| other.namespace == function.namespace)
    {
        function.name.clone()
    } else {
        format!("{}.{}", function.name, function.namespace)
    }
}

fn format_age(age: Age) -> String {
    span(Duration::from_secs(age.seconds()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn group(name: &str, phase: &str, saved: u64) -> GroupOverview {
        let group = json!({
            "Name": name, "Namespace": name, "Phase": phase, "State": phase, "Reason": "Why.",
            "RunMode": RunMode::Real, "Awaited": [], "RelayedConnections": 0,
            "Members": [], "SavedRequests": {"CpuMillis": saved * 250, "MemoryBytes": saved << 30},
        });
        serde_json::from_value(group).unwrap()
    }

    #[test]
    fn status_lists_awake_groups_first_and_ends_with_a_total() {
        let groups = vec![
            group("pr-1", "Asleep", 1),
            group("pr-2", "Asleep", 2),
            group("pr-3", "Awake", 0),
        ];

        let expected = "\
GROUP   STATE    READY   FREES NOW           REASON
pr-3    Awake    0/0     none                Why.
pr-1    Asleep   0/0     0.25 CPU, 1.0 GiB   Why.
pr-2    Asleep   0/0     0.5 CPU, 2.0 GiB    Why.

2 of 3 groups asleep, which frees 0.75 CPU, 3.0 GiB.
`slimfaas report` has the history.
";
        assert_eq!(group_table(groups), expected);
    }
}
