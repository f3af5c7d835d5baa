//! `slimfaas queue`: inspects and changes the queue of a function.

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use http::Method;
use slimfaas_api::queue::{
    AttemptStatus, ChangedCount, DeadLetterPage, QueueClientStatus, QueueStatus,
    QueuedRequestStatus, RequestState,
};
use slimfaas_config::plural::counted;
use slimfaas_model::net::client::ClientId;

use super::function::FunctionName;
use super::overview;
use crate::connection::{GatewayConnection, RequestedResource, encoded};
use crate::output::{OutputOptions, cell, format_bytes, printable, table};
use crate::received::Received;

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
    /// List the clients that hold most of a function's queue.
    Clients(FunctionName),
    /// Delete the requests that wait for a slot, the retry budget, a start time or an ordering key.
    Purge(PurgeArguments),
}

#[derive(Args)]
struct PurgeArguments {
    #[command(flatten)]
    name: FunctionName,
    /// Also delete all other requests, dead letters, results and idempotency keys.
    #[arg(long)]
    all: bool,
    /// Like --all, but only for this client of `slimfaas queue clients`.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "all")]
    client: Option<ClientId>,
    /// Confirm the loss. Without it, the command only names what would be lost.
    #[arg(long)]
    yes: bool,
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
        QueueCommand::Pause(name) => client.switch(&name, "/pause", "paused").await,
        QueueCommand::Resume(name) => client.switch(&name, "/resume", "resumed").await,
        QueueCommand::Clients(name) => client.list_clients(&name).await,
        QueueCommand::Purge(arguments) => client.purge(&arguments).await,
        QueueCommand::Cancel(request) => {
            let path = client.path(&request.name, &item_path("/elements", &request.id)?);
            client
                .change(Method::DELETE, &path, &request.resource(), "cancelled")
                .await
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

impl RequestArguments {
    /// Names the request in an error message.
    fn resource(&self) -> RequestedResource {
        let request = self.name.resource().part(&format!("request {}", self.id));
        request.with_remedy("it may have succeeded and left the queue, see the function's log")
    }
}

/// Sends requests about queues, and prints the responses.
struct QueueClient<'a> {
    gateway: &'a GatewayConnection,
    output: &'a OutputOptions,
}

impl QueueClient<'_> {
    fn path(&self, name: &FunctionName, rest: &str) -> String {
        self.gateway.path("async-functions", &name.function) + rest
    }

    async fn show(&self, arguments: &RequestArguments) -> Result<()> {
        let RequestArguments { name, id } = arguments;
        let path = self.path(name, &format!("/elements/{}", encoded(id)));
        let resource = arguments.resource();
        let mut request: Received<QueuedRequestStatus> = self.gateway.get(&path, &resource).await?;

        // Only administrators may read the content of a dead letter. Others still see its attempts.
        if request.state == RequestState::Dead {
            let path = self.path(name, &format!("/dead-letters/{}", encoded(id)));
            if let Ok(dead_letter) = self.gateway.get(&path, &resource).await {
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

    async fn list_clients(&self, name: &FunctionName) -> Result<()> {
        let clients = self.fetch_clients(name).await?;

        let titles = [
            "CLIENT", "PENDING", "DEFERRED", "DEAD", "RESULTS", "KEYS", "SIZE",
        ];
        self.output.list(&clients, titles, |client| {
            [
                cell(&client.client),
                client.pending.to_string(),
                client.deferred.to_string(),
                client.dead.to_string(),
                client.results.to_string(),
                client.idempotency_keys.to_string(),
                format_bytes(client.bytes),
            ]
        })
    }

    async fn fetch_clients(&self, name: &FunctionName) -> Result<Vec<Received<QueueClientStatus>>> {
        let path = self.path(name, "/clients");
        self.gateway.get(&path, &name.resource()).await
    }

    async fn purge(&self, arguments: &PurgeArguments) -> Result<()> {
        if !arguments.yes {
            let loss = self.describe_purge(arguments).await?;
            bail!("this would delete {loss}: add --yes to confirm");
        }

        let path = match &arguments.client {
            Some(client) => item_path("/clients", &client.to_string())?,
            None if arguments.all => "/clients".to_owned(),
            None => "/queue".to_owned(),
        };
        self.delete(&arguments.name, &path, "deleted").await
    }

    /// Names the data that a purge would delete.
    async fn describe_purge(&self, arguments: &PurgeArguments) -> Result<String> {
        let name = &arguments.name;
        if let Some(client) = arguments.client {
            let address = client.to_string();
            let clients = self.fetch_clients(name).await?;
            let Some(held) = clients.iter().find(|held| held.client == address) else {
                return Ok(format!(
                    "all that {address} holds; it is not among the largest holders"
                ));
            };
            let requests = held.pending + held.deferred;
            let loss = describe_all(requests, held.dead, held.results, held.idempotency_keys);
            return Ok(loss);
        }

        let path = self.path(name, "/queue");
        let queue: Received<QueueStatus> = self.gateway.get(&path, &name.resource()).await?;
        if !arguments.all {
            return Ok(format!(
                "{} ready, {} postponed, {} delayed and {}",
                queue.ready,
                queue.postponed,
                queue.delayed,
                counted(queue.blocked, "blocked request")
            ));
        }

        let pending = queue.ready + queue.running + queue.accepted + queue.waiting;
        let requests = pending + queue.delayed + queue.blocked;
        let loss = describe_all(requests, queue.dead, queue.results, queue.idempotency_keys);
        Ok(loss)
    }

    /// Reads all pages of a function's dead letters.
    async fn fetch_dead_letters(
        &self,
        name: &FunctionName,
    ) -> Result<Vec<Received<QueuedRequestStatus>>> {
        let mut dead_letters = Vec::new();
        let mut path = self.path(name, "/dead-letters");
        loop {
            let mut page: DeadLetterPage<_> = self.gateway.get(&path, &name.resource()).await?;
            dead_letters.append(&mut page.dead_letters);

            let Some(cursor) = page.next else {
                return Ok(dead_letters);
            };
            path = self.path(name, &format!("/dead-letters?after={cursor}"));
        }
    }

    /// Pauses or resumes a queue, and prints `confirmation`.
    async fn switch(&self, name: &FunctionName, rest: &str, confirmation: &str) -> Result<()> {
        let path = self.path(name, rest);
        self.change(Method::POST, &path, &name.resource(), confirmation)
            .await
    }

    async fn post(&self, name: &FunctionName, rest: &str, confirmation: &str) -> Result<()> {
        let path = self.path(name, rest);
        self.change(
            Method::POST,
            &path,
            &function_or_request(name),
            confirmation,
        )
        .await
    }

    async fn delete(&self, name: &FunctionName, rest: &str, confirmation: &str) -> Result<()> {
        let path = self.path(name, rest);
        self.change(
            Method::DELETE,
            &path,
            &function_or_request(name),
            confirmation,
        )
        .await
    }

    /// Changes a queue, and prints `confirmation` with the number of affected requests, if any.
    async fn change(
        &self,
        method: Method,
        path: &str,
        resource: &RequestedResource,
        confirmation: &str,
    ) -> Result<()> {
        let count: Option<Received<ChangedCount>> =
            self.gateway.send(method, path, resource).await?;

        self.output.print(&count, || match &count {
            Some(count) => format!("{confirmation} {}\n", count.changed),
            None => format!("{confirmation}\n"),
        })
    }
}

/// Names what may be missing if a change of requests gets 404.
fn function_or_request(name: &FunctionName) -> RequestedResource {
    let name = name.function.as_str();
    RequestedResource::new(format!("function {name:?} or that request"), Some(name))
}

fn describe_all(requests: u64, dead: u64, results: u64, keys: u64) -> String {
    format!(
        "{}, {}, {} and {}",
        counted(requests, "unfinished request"),
        counted(dead, "dead letter"),
        counted(results, "result"),
        counted(keys, "idempotency key")
    )
}

fn describe_request(request: &QueuedRequestStatus) -> String {
    let mut heading = format!("{}, accepted at {}\n", request.state, request.enqueued_at);
    if let Some(content) = &request.request {
        heading += &printable(&format!("{} {}", content.method, content.path_and_query));
        heading.push('\n');
    }
    if let Some(body) = &request.last_response_body {
        heading.push('\n');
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
    heading + "\n" + &table(titles, attempts)
}

fn status_or_error(attempt: &AttemptStatus) -> Option<String> {
    match attempt.status {
        Some(status) => Some(status.to_string()),
        None => attempt.error.clone(),
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_api::queue::RequestContent;

    use super::*;

    #[test]
    fn shows_the_method_and_the_path_without_control_characters() {
        let dead_letter = QueuedRequestStatus {
            id: "1".to_owned(),
            state: RequestState::Dead,
            enqueued_at: "2027-01-05T03:34:12.308Z".to_owned(),
            not_before: None,
            bytes: 0,
            tries: 0,
            attempts: Vec::new(),
            request: Some(RequestContent {
                method: "POST".to_owned(),
                path_and_query: "/items?a=\x1b[2J".to_owned(),
                headers: Vec::new(),
                body_bytes: 0,
                body: None,
            }),
            last_response_body: None,
        };

        let text = describe_request(&dead_letter);

        assert_eq!(text.lines().nth(1), Some("POST /items?a= [2J"));
    }
}
