//! The lists that come from the status stream: functions, queues, callers and gateways.

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use slimfaas_api::group::GroupOverview;
use slimfaas_api::stream::{
    Age, CallEdge, FunctionOverview, GatewayOverview, QueueOverview, StateEvent, StreamMessage,
};
use slimfaas_model::access::caller::Access;
use slimfaas_model::function::StoredPart;
use slimfaas_scaler::explain::span;

use crate::connection::GatewayConnection;
use crate::output::{EMPTY_CELL, OutputOptions, cell, note, table};
use crate::received::Received;
use crate::why;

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
        functions, groups, ..
    } = fetch_state(gateway).await?;

    // Each group is followed by its members, and the other functions come last.
    let mut rows = Vec::new();
    for group in &groups {
        rows.push(group_row(group, &functions));
        for member in functions
            .iter()
            .filter(|function| is_member(function, group))
        {
            rows.push(function_row(
                member,
                format!("  {}", display_name(member, &functions)),
            ));
        }
    }
    for function in &functions {
        if !groups.iter().any(|group| is_member(function, group)) {
            rows.push(function_row(function, display_name(function, &functions)));
        }
    }

    let titles = [
        "NAME",
        "STATE",
        "READY",
        "REQUESTS/S",
        "QUEUED",
        "DELAYED",
        "REASON",
    ];
    output.print(&functions, || table(titles, rows.into_iter()))
}

fn is_member(function: &ReceivedFunction, group: &GroupOverview) -> bool {
    let own_group = function.group.as_ref();
    function.namespace == group.namespace && own_group.is_some_and(|own| own.name == group.name)
}

fn group_row(group: &GroupOverview, list: &[ReceivedFunction]) -> [String; 7] {
    let ready = group
        .members
        .iter()
        .filter(|member| member.number_ready > 0);
    [
        format!("group/{}", qualified(&group.name, &group.namespace, list)),
        group.displayed_phase().to_string(),
        format!("{}/{}", ready.count(), group.members.len()),
        EMPTY_CELL.to_owned(),
        EMPTY_CELL.to_owned(),
        EMPTY_CELL.to_owned(),
        why::group_summary(group),
    ]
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
    let functions = fetch_state(gateway).await?.functions;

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

pub(super) async fn list_callers(
    gateway: &GatewayConnection,
    output: &OutputOptions,
) -> Result<()> {
    let edges = fetch_state(gateway).await?.edges;

    let titles = ["CALLER", "FUNCTION", "REQUESTS/S", "ERROR RATIO", "LAST"];
    output.list(&edges, titles, |edge| {
        [
            cell(&edge.source),
            cell(&edge.target),
            cell(&edge.requests_per_second),
            cell(&edge.error_ratio),
            format_age(edge.last_seconds),
        ]
    })
}

pub(super) async fn list_gateways(
    gateway: &GatewayConnection,
    output: &OutputOptions,
) -> Result<()> {
    let members = fetch_state(gateway).await?.gateways;

    let titles = ["NAME", "ROLE", "BEHIND", "SILENT (S)", "STORE PROBLEMS"];
    output.list(&members, titles, |member| {
        let problems = if member.store_problems.is_empty() {
            EMPTY_CELL.to_owned()
        } else {
            cell(&member.store_problems)
        };
        [
            cell(&member.name),
            member.role.to_string(),
            cell(&member.behind),
            cell(&member.silent_seconds),
            problems,
        ]
    })
}

/// Returns the first event of the status stream, which is always a whole state.
async fn fetch_state(gateway: &GatewayConnection) -> Result<ReceivedState> {
    let message: StreamMessage<ReceivedState> = gateway.first_status_event().await?;

    if message.access == Access::None {
        let advice = gateway.token_advice();
        note(&format!(
            "Only public functions are shown. To see more, {advice}."
        ));
    }
    Ok(message.event)
}

fn display_name(function: &ReceivedFunction, list: &[ReceivedFunction]) -> String {
    qualified(&function.name, &function.namespace, list)
}

/// Returns a name, with its namespace if the list has several.
fn qualified(name: &str, namespace: &str, list: &[ReceivedFunction]) -> String {
    if list.iter().all(|other| other.namespace == namespace) {
        name.to_owned()
    } else {
        format!("{name}.{namespace}")
    }
}

fn format_age(age: Age) -> String {
    span(Duration::from_secs(age.seconds()))
}
