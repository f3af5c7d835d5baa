//! `/async-functions/{name}/…`: shows and changes the queue of a function and its dead letters.

pub(super) mod read;
pub(super) mod views;

use std::time::Duration;

use http::{Method, Response};
use slimfaas_api::history::HistoryKind;
use slimfaas_api::queue::ChangedCount;
use slimfaas_dispatch::queue::store_rejection;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::allow;
use slimfaas_proxy::{ApiRequest, visibility};
use slimfaas_store::Store;
use slimfaas_store::state::queue::command::{Command, Reply};

use super::blocking::BlockingWork;
use super::message::{json, no_content, parameter};
use super::state::{Api, catch_up};
use crate::history::History;

/// Maximum number of requests that one command changes, so that no log entry takes long to apply.
const BATCH_SIZE: u32 = 1000;

const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A request for `/async-functions/{name}/…`, open to callers that may call the function's private
/// paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QueueRoute<'a> {
    pub(super) name: &'a str,
    pub(super) action: QueueAction<'a>,
}

/// An operation on one queue. Unnamed values are request ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::IntoStaticStr, strum::VariantNames))]
pub(super) enum QueueAction<'a> {
    Status,
    /// Deletes the requests that wait for a slot, the retry budget, a start time or an ordering key.
    Purge,
    /// Lists the clients that hold most of the queue.
    Clients,
    /// Deletes everything that one client holds.
    PurgeClient(ClientId),
    /// Deletes all requests, dead letters, results and idempotency keys.
    PurgeAll,
    /// Lists the first requests that wait for a start time or an ordering key.
    Deferred,
    QueuedRequest(&'a str),
    Cancel(&'a str),
    DeadLetters {
        query: Option<&'a str>,
    },
    DeadLetter(&'a str),
    ReplayDeadLetter(&'a str),
    ReplayAllDeadLetters,
    DeleteDeadLetter(&'a str),
    DeleteAllDeadLetters,
    Pause,
    Resume,
}

/// Parses the path segments after `/async-functions/{name}`.
pub(super) fn route<'a>(
    method: &Method,
    name: &'a str,
    rest: &[&'a str],
    query: Option<&'a str>,
) -> Result<QueueRoute<'a>, Rejection> {
    const READ_OR_DELETE: &str = "GET, HEAD, DELETE";
    let is_delete = method == Method::DELETE;

    let (allowed_methods, action) = match *rest {
        ["queue"] if is_delete => (READ_OR_DELETE, QueueAction::Purge),
        ["queue"] => (READ_OR_DELETE, QueueAction::Status),
        ["clients"] if is_delete => (READ_OR_DELETE, QueueAction::PurgeAll),
        ["clients"] => (READ_OR_DELETE, QueueAction::Clients),
        ["clients", client] => ("DELETE", QueueAction::PurgeClient(parse_client(client)?)),
        ["deferred"] => ("GET, HEAD", QueueAction::Deferred),
        ["elements", id] if is_delete => (READ_OR_DELETE, QueueAction::Cancel(id)),
        ["elements", id] => (READ_OR_DELETE, QueueAction::QueuedRequest(id)),
        ["dead-letters"] if is_delete => (READ_OR_DELETE, QueueAction::DeleteAllDeadLetters),
        ["dead-letters"] => (READ_OR_DELETE, QueueAction::DeadLetters { query }),
        ["dead-letters", "replay"] => ("POST", QueueAction::ReplayAllDeadLetters),
        ["dead-letters", id] if is_delete => (READ_OR_DELETE, QueueAction::DeleteDeadLetter(id)),
        ["dead-letters", id] => (READ_OR_DELETE, QueueAction::DeadLetter(id)),
        ["dead-letters", id, "replay"] => ("POST", QueueAction::ReplayDeadLetter(id)),
        ["pause"] => ("POST", QueueAction::Pause),
        ["resume"] => ("POST", QueueAction::Resume),
        _ => return Err(Rejection::NotFound),
    };

    allow(method, allowed_methods)?;
    Ok(QueueRoute { name, action })
}

/// Parses a percent-encoded address, or a client as the API shows it.
fn parse_client(segment: &str) -> Result<ClientId, Rejection> {
    let text = percent_encoding::percent_decode_str(segment).decode_utf8_lossy();
    text.parse().map_err(|_not_an_address| Rejection::NotFound)
}

impl QueueAction<'_> {
    /// Returns whether the action changes the queue, or shows the content or the sender of a
    /// request.
    pub(super) fn needs_administrator(self) -> bool {
        !matches!(
            self,
            Self::Status | Self::Deferred | Self::QueuedRequest(_) | Self::DeadLetters { .. }
        )
    }
}

/// Checks that the caller may see and change the function's queue. Only operators may once the
/// function is removed. `NAME~callbacks` is the queue of its callbacks to other servers.
pub(super) async fn authorize(
    api: &Api,
    request: &ApiRequest<'_>,
    name: &str,
) -> Result<FunctionId, Rejection> {
    let suffix = StoredPart::Callbacks.suffix();
    let function_name = name.replacen(suffix, "", 1);

    let was_listed = api
        .registry
        .view()
        .covers_name(&request.home(), &function_name);
    let function = match authorize_function(api, request, &function_name).await {
        Err(Rejection::NotFound) if !was_listed => return Err(Rejection::NotListed),
        decision => decision?,
    };

    if name.contains(suffix) {
        Ok(function.part(StoredPart::Callbacks))
    } else {
        Ok(function)
    }
}

async fn authorize_function(
    api: &Api,
    request: &ApiRequest<'_>,
    name: &str,
) -> Result<FunctionId, Rejection> {
    if api.tokens.is_authorized(request.head) {
        return match api
            .registry
            .view()
            .function_or_member(&request.home(), name)
        {
            Some(function) => Ok(function.id.clone()),
            None => find_queue(api, name).ok_or(Rejection::NotFound),
        };
    }

    let function = api
        .registry
        .view()
        .route_from(&request.home(), name)
        .cloned();
    let caller = request.caller().await;
    let function = visibility::authorize_private(&caller, function)?;
    request.origin_policy().check_administration(request.head)?;
    request.warn_if_forwarded(&caller, &function.id);
    Ok(function.id.clone())
}

/// Finds a stored queue by the name of its function, which may no longer exist.
fn find_queue(api: &Api, name: &str) -> Option<FunctionId> {
    let view = api.registry.view();
    let queues = api.store.as_ref()?.queues();
    queues
        .into_iter()
        .map(|queue| queue.id.owner())
        .find(|id| view.name_of(id) == name || id.qualified_name() == name)
}

/// Answers a caller that is already authorized.
pub(super) async fn handle(
    api: &Api,
    function: &FunctionId,
    action: QueueAction<'_>,
) -> Result<Response<Body>, Rejection> {
    let store = api.store()?;
    catch_up(store).await?;

    let handler = QueueHandler {
        store,
        read_threads: &api.threads.read,
        function,
    };
    let response = handler.perform(action).await?;

    record_action(&api.history, function, action);
    Ok(response)
}

/// Records a successful action in the function's history.
fn record_action(history: &History, id: &FunctionId, action: QueueAction<'_>) {
    let (text, request) = match action {
        QueueAction::PurgeClient(_) => ("The data of one client deleted by an operator", None),
        QueueAction::PurgeAll => ("The data of all clients deleted by an operator", None),
        QueueAction::ReplayDeadLetter(request) => ("Dead letter replayed", Some(request)),
        QueueAction::ReplayAllDeadLetters => ("All dead letters replayed", None),
        QueueAction::DeleteDeadLetter(request) => ("Dead letter deleted", Some(request)),
        QueueAction::Cancel(request) => ("Queued request cancelled by an operator", Some(request)),
        QueueAction::DeleteAllDeadLetters => ("All dead letters deleted", None),
        QueueAction::Purge => ("Queue emptied by an operator", None),
        QueueAction::Pause => ("Queue paused by an operator", None),
        QueueAction::Resume => ("Queue resumed by an operator", None),
        QueueAction::Status
        | QueueAction::Clients
        | QueueAction::Deferred
        | QueueAction::QueuedRequest(_)
        | QueueAction::DeadLetters { .. }
        | QueueAction::DeadLetter(_) => return,
    };

    tracing::info!(function = %id, request, "{}", text.to_lowercase());
    history.note(id, HistoryKind::Operator, text, request.map(str::to_owned));
}

/// Finds a queued request of any function by id, for a caller that is already authorized.
pub(super) async fn find_anywhere(api: &Api, id: &str) -> Result<Response<Body>, Rejection> {
    let store = api.store()?.clone();
    let id = parse_id(id)?;
    catch_up(&store).await?;

    let request = api
        .threads
        .read
        .run(move || read::find_anywhere(&store, id))
        .await?;
    Ok(json(&request))
}

pub(super) fn parse_id(id: &str) -> Result<RequestId, Rejection> {
    RequestId::parse(id).ok_or(Rejection::NotFound)
}

/// Parses the pagination cursor `?after=`.
pub(super) fn parse_cursor(query: Option<&str>) -> Result<u64, Rejection> {
    let Some(text) = parameter(query, "after") else {
        return Ok(0);
    };
    text.parse()
        .map_err(|_not_a_number| Rejection::BadRequest("after= must be a number that Next gave"))
}

/// Reads and changes the queue of one function.
struct QueueHandler<'a> {
    store: &'a Store,
    read_threads: &'a BlockingWork,
    function: &'a FunctionId,
}

impl QueueHandler<'_> {
    /// Performs an authorized action. A queued request is looked up before it is changed, because
    /// the store's commands take only an id, which might belong to another function.
    async fn perform(&self, action: QueueAction<'_>) -> Result<Response<Body>, Rejection> {
        let function = self.function.clone();
        let max = BATCH_SIZE;

        match action {
            QueueAction::Status => Ok(json(&self.read(read::queue_status).await?)),
            QueueAction::Clients => Ok(json(&self.read(read::clients).await?)),
            QueueAction::Deferred => Ok(json(&self.read(read::deferred).await?)),
            QueueAction::DeadLetters { query } => {
                let cursor = parse_cursor(query)?;
                let page = self.read(move |store, id| read::dead_letters(store, id, cursor));
                Ok(json(&page.await?))
            }
            QueueAction::DeadLetter(id) => {
                Ok(json(&self.read_request(id, read::dead_letter).await?))
            }
            QueueAction::QueuedRequest(id) => {
                let record = self.read_request(id, read::find).await?;
                Ok(json(&views::request_status(&record)))
            }

            QueueAction::Cancel(id) => self.cancel(id).await,
            QueueAction::ReplayDeadLetter(id) => {
                let record = self.read_request(id, read::find_dead).await?;
                self.change_one(Command::Replay(record.id)).await
            }
            QueueAction::DeleteDeadLetter(id) => {
                let record = self.read_request(id, read::find_dead).await?;
                self.change_one(Command::Delete(record.id)).await
            }

            QueueAction::Purge => self.change_all(Command::Purge { function, max }).await,
            QueueAction::PurgeClient(client) => self.purge_holdings(Some(client)).await,
            QueueAction::PurgeAll => self.purge_holdings(None).await,
            QueueAction::ReplayAllDeadLetters => {
                self.change_all(Command::ReplayAll { function, max }).await
            }
            QueueAction::DeleteAllDeadLetters => {
                self.change_all(Command::DeleteDead { function, max }).await
            }
            QueueAction::Pause | QueueAction::Resume => {
                let paused = action == QueueAction::Pause;
                self.propose(Command::Pause { function, paused }).await?;
                Ok(no_content())
            }
        }
    }

    async fn cancel(&self, id: &str) -> Result<Response<Body>, Rejection> {
        let record = self.read_request(id, read::find).await?;

        // A dead letter has already ended.
        let command = if record.is_dead() {
            Command::Delete(record.id)
        } else {
            Command::Cancel(record.id)
        };
        self.change_one(command).await
    }

    /// Changes one queued request, unless another request has just done so.
    async fn change_one(&self, command: Command) -> Result<Response<Body>, Rejection> {
        match self.propose(command).await? {
            Reply::Stale => Err(Rejection::NotFound),
            Reply::Refused(limit) => Err(Rejection::QueueFull {
                limit: limit.as_str(),
            }),
            _ => Ok(no_content()),
        }
    }

    /// Deletes the requests, results and idempotency keys of one client, or of all.
    async fn purge_holdings(&self, client: Option<ClientId>) -> Result<Response<Body>, Rejection> {
        let forget = Command::Forget {
            function: self.function.clone(),
            client,
            max: BATCH_SIZE,
        };
        let mut changed = self.repeat(forget.clone()).await?;
        changed += self.delete_requests(client).await?;

        // The deleted calls have left results and keys, which are not counted again.
        self.repeat(forget).await?;
        Ok(json(&ChangedCount { changed }))
    }

    /// Deletes the requests in all phases, and returns their number. Requests that arrive meanwhile
    /// stay, so that a flood cannot prolong this.
    async fn delete_requests(&self, client: Option<ClientId>) -> Result<u64, Rejection> {
        let started_ms = self.store.time_ms();
        let mut deleted = 0;
        let mut next_page = Some(RequestId([0; 16]));

        while let Some(from) = next_page {
            let (page, next) = self
                .read(move |store, function| {
                    let functions = std::slice::from_ref(function);
                    let page = store.requests(functions, from, BATCH_SIZE as usize);
                    page.map_err(store_rejection)
                })
                .await?;
            next_page = next;

            let ids: Vec<_> = page
                .iter()
                .filter(|record| record.queued.enqueued_ms <= started_ms)
                .filter(|record| client.is_none_or(|client| client == record.queued.client))
                .map(|record| record.id)
                .collect();
            if !ids.is_empty() {
                deleted += self.repeat(Command::DeleteMany(ids)).await?;
            }
        }
        Ok(deleted)
    }

    async fn change_all(&self, batch: Command) -> Result<Response<Body>, Rejection> {
        let changed = self.repeat(batch).await?;
        Ok(json(&ChangedCount { changed }))
    }

    /// Repeats the command for one batch until nothing is left. Returns the number of changes.
    async fn repeat(&self, batch: Command) -> Result<u64, Rejection> {
        let mut changed = 0;
        while let Reply::Changed { count, more } = self.propose(batch.clone()).await? {
            changed += u64::from(count);
            if !more {
                break;
            }
        }
        Ok(changed)
    }

    async fn propose(&self, command: Command) -> Result<Reply, Rejection> {
        self.store
            .propose(command, COMMIT_TIMEOUT)
            .await
            .map_err(store_rejection)
    }

    /// Runs `read` on a blocking thread.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Store, &FunctionId) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, Rejection> {
        let store = self.store.clone();
        let function = self.function.clone();
        self.read_threads.run(move || read(&store, &function)).await
    }

    /// Parses a request id, and runs `read` for it on a blocking thread.
    async fn read_request<T: Send + 'static>(
        &self,
        id: &str,
        read: fn(&Store, &FunctionId, RequestId) -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        let id = parse_id(id)?;
        self.read(move |store, function| read(store, function, id))
            .await
    }
}
