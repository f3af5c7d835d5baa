//! `slimfaas queue`: inspects and changes the queue of a function.

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use http::Method;
use slimfaas_api::queue::{
    AttemptStatus, ChangedCount, DeadLetterPage, QueuedRequestStatus, RequestState,
};

use super::function::FunctionName;
use super::overview;
use crate::connection::{GatewayConnection, encoded};
use crate::output::{OutputOptions, cell, table};
use crate::received::Received;

const ROUTE: &str = "async-functions";

#[derive(Args)]
pub(crate) struct QueueArguments {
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
    Show(RequestArguments),
    /// Cancel a queued request.
    Cancel(RequestArguments),
    /// List the requests whose attempts have all failed.
    DeadLetters(FunctionName),
    /// Deliver dead letters again.
    Replay(DeadLetterSelection),
    /// Delete dead letters.
    Delete(DeadLetterSelection),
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
struct RequestArguments {
    #[command(flatten)]
    name: FunctionName,
    /// The SlimFaas-Element-Id of its 202.
    id: String,
}

#[derive(Args)]
struct DeadLetterSelection {
    #[command(flatten)]
    name: FunctionName,
    /// The dead letter.
    #[arg(required_unless_present = "all")]
    id: Option<String>,
    /// All dead letters of the function.
    #[arg(long, conflicts_with = "id")]
    all: bool,
}

impl DeadLetterSelection {
    /// Returns the path of the selection, below that of its queue.
    fn path(&self) -> Result<String> {
        match &self.id {
            Some(id) => item_path("/dead-letters", id),
            None => Ok("/dead-letters".to_owned()),
        }
    }
}

/// Returns the path of one request. An empty id could address the whole collection.
fn item_path(collection: &str, id: &str) -> Result<String> {
    ensure!(!id.is_empty(), "the id is empty");
    Ok(format!("{collection}/{}", encoded(id)))
}

/// Runs a subcommand of `slimfaas queue`, or lists the queues if there is none. Each change prints
/// a word of confirmation, such as "paused".
pub(super) async fn run(
    arguments: QueueArguments,
    gateway: &GatewayConnection,
    output: &OutputOptions,
) -> Result<()> {
    let Some(command) = arguments.command else {
        return overview::list_queues(gateway, output).await;
    };

    let client = QueueClient { gateway, output };
    match command {
        QueueCommand::Show(request) => client.show(&request).await,
        QueueCommand::DeadLetters(name) => client.list_dead_letters(&name).await,
        QueueCommand::Pause(name) => client.post(&name, "/pause", "paused").await,
        QueueCommand::Resume(name) => client.post(&name, "/resume", "resumed").await,
        QueueCommand::Purge { name, .. } => client.delete(&name, "/queue", "deleted").await,
        QueueCommand::Cancel(request) => {
            let path = item_path("/elements", &request.id)?;
            client.delete(&request.name, &path, "cancelled").await
        }
        QueueCommand::Replay(selection) => {
            let path = selection.path()? + "/replay";
            client.post(&selection.name, &path, "replayed").await
        }
        QueueCommand::Delete(selection) => {
            let path = selection.path()?;
            client.delete(&selection.name, &path, "deleted").await
        }
    }
}

/// Sends requests about queues, and prints the responses.
struct QueueClient<'a> {
    gateway: &'a GatewayConnection,
    output: &'a OutputOptions,
}

impl QueueClient<'_> {
    async fn show(&self, arguments: &RequestArguments) -> Result<()> {
        let RequestArguments { name, id } = arguments;
        let path = name.path(ROUTE, &format!("/elements/{}", encoded(id)));
        let subject = format!("request {id} of {}", name.subject());
        let mut request: Received<QueuedRequestStatus> = self.gateway.get(&path, &subject).await?;

        // Only administrators may read the content of a dead letter. Others still see its attempts.
        if request.state == RequestState::Dead {
            let path = name.path(ROUTE, &format!("/dead-letters/{}", encoded(id)));
            if let Ok(dead_letter) = self.gateway.get(&path, &subject).await {
                request = dead_letter;
            }
        }

        self.output.print(&request, || describe_request(&request))
    }

    async fn list_dead_letters(&self, name: &FunctionName) -> Result<()> {
        let dead_letters = self.fetch_dead_letters(name).await?;

        let titles = ["ID", "ACCEPTED", "ATTEMPTS", "LAST RESULT"];
        self.output.list(&dead_letters, titles, |request| {
            let last_result = request.attempts.last().and_then(status_or_error);
            [
                cell(&request.id),
                cell(&request.enqueued_at),
                request.tries.to_string(),
                cell(&last_result),
            ]
        })
    }

    /// Reads all pages of a function's dead letters.
    async fn fetch_dead_letters(
        &self,
        name: &FunctionName,
    ) -> Result<Vec<Received<QueuedRequestStatus>>> {
        let mut dead_letters = Vec::new();
        let mut path = name.path(ROUTE, "/dead-letters");
        loop {
            let mut page: DeadLetterPage<_> = self.gateway.get(&path, &name.subject()).await?;
            dead_letters.append(&mut page.dead_letters);

            let Some(cursor) = page.next else {
                return Ok(dead_letters);
            };
            path = name.path(ROUTE, &format!("/dead-letters?after={cursor}"));
        }
    }

    async fn post(&self, name: &FunctionName, rest: &str, confirmation: &str) -> Result<()> {
        self.change(Method::POST, name, rest, confirmation).await
    }

    async fn delete(&self, name: &FunctionName, rest: &str, confirmation: &str) -> Result<()> {
        self.change(Method::DELETE, name, rest, confirmation).await
    }

    /// Changes a queue, and prints `confirmation` with the number of affected requests, if any.
    async fn change(
        &self,
        method: Method,
        name: &FunctionName,
        rest: &str,
        confirmation: &str,
    ) -> Result<()> {
        let path = name.path(ROUTE, rest);
        let subject = format!("{} or that request", name.subject());
        let count: Option<Received<ChangedCount>> =
            self.gateway.send(method, &path, &subject).await?;

        self.output.print(&count, || match &count {
            Some(count) => format!("{confirmation} {}\n", count.changed),
            None => format!("{confirmation}\n"),
        })
    }
}

fn describe_request(request: &QueuedRequestStatus) -> String {
    let mut heading = format!("{}, accepted at {}\n", request.state, request.enqueued_at);
    if let Some(body) = &request.last_response_body {
        heading += &table(["START OF THE LAST RESPONSE"], [[body.clone()]].into_iter());
    }

    let titles = ["ATTEMPT", "STARTED", "OUTCOME", "STATUS", "ERROR"];
    let attempts = request.attempts.iter().map(|attempt| {
        [
            attempt.try_number.to_string(),
            cell(&attempt.started_at),
            attempt.outcome.to_string(),
            cell(&attempt.status),
            cell(&attempt.error),
        ]
    });
    heading + &table(titles, attempts)
}

fn status_or_error(attempt: &AttemptStatus) -> Option<String> {
    match attempt.status {
        Some(status) => Some(status.to_string()),
        None => attempt.error.clone(),
    }
}
