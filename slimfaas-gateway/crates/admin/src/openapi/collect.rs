//! Fetches the API documents of running functions, and stores them.
//!
//! A gateway starts fetching at its first request for documents. If documents are already stored,
//! the store's leader fetches too, which keeps them current after a restart. A document is fetched
//! again once all replicas from the time of its last fetch are gone: after an update, and after
//! each scale to zero.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use slimfaas_model::function::FunctionId;
use slimfaas_model::share::Tally;
use slimfaas_model::stats::BudgetState;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::net::upstream::UpstreamConnector;
use slimfaas_platform::workers;
use slimfaas_registry::view::Function;
use slimfaas_store::state::documents::command::{DocumentCommand, DocumentPart, PART_BYTES};
use slimfaas_store::state::queue::command::{Command, Reply};
use slimfaas_store::{Store, StoreError};
use tokio::runtime;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::fetch::{self, FetchError};
use super::{ApiDocuments, digest};

/// Maximum number of concurrent fetches.
const FETCH_CONCURRENCY: usize = 4;

/// Minimum delay before a request for documents retries a failed fetch.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Maximum wait for fetches before a request is answered without their documents.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

const STORE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const ASLEEP: &str =
    "the function has not run since document collection began: call it once";

/// The last fetch of a function's document.
struct LastFetch {
    /// IDs of the function's endpoints at the time of the fetch.
    endpoints: Vec<u64>,
    failed: Option<Instant>,
}

impl LastFetch {
    fn is_outdated(&self, function: &Function) -> bool {
        let replica_remains = function
            .endpoints
            .iter()
            .any(|endpoint| self.endpoints.contains(&endpoint.id));
        let retry_is_due = self.failed.is_some_and(|at| at.elapsed() >= RETRY_AFTER);

        !replica_remains || retry_is_due
    }
}

/// A fetch that waits for its start. Retries are ordered last, so that functions which never answer
/// cannot starve the others.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DueFetch {
    last_failure: Option<Instant>,
    function: FunctionId,
}

struct FinishedFetch {
    function: FunctionId,
    text: Result<Vec<u8>, FetchError>,
}

/// The state of [`ApiDocuments::collect`].
#[derive(Default)]
struct Collector {
    last_fetches: BTreeMap<FunctionId, LastFetch>,
    due: BTreeSet<DueFetch>,
    running_fetches: JoinSet<FinishedFetch>,
    /// Generation of the registry whose changes have been examined.
    generation: u64,
    /// Number of refreshes that had been requested at the last examination.
    refreshes: u64,
    /// Id of the store's node, once the store is open.
    store_node: Option<u64>,
    /// The store had documents when it was opened.
    had_documents: bool,
}

impl Collector {
    /// Starts over if the node's id is new: a restore or a reset has replaced the stored documents.
    async fn reset_if_store_replaced(&mut self, store: &Store) {
        let node = Some(store.me().node);
        if node == self.store_node {
            return;
        }

        if let Ok(totals) = store.read_async(Store::document_totals).await {
            self.store_node = node;
            self.had_documents = totals.generation > 0;
            self.last_fetches.clear();
        }
    }

    /// Queues the fetches that are due: among all functions for a new refresh, and otherwise among
    /// the changed ones. `refreshes` is the number of refreshes requested so far.
    fn queue_fetches(&mut self, documents: &ApiDocuments, refreshes: u64) {
        let changed_ids = documents.registry.changed_since(&mut self.generation);
        let is_new_refresh = refreshes != self.refreshes;
        self.refreshes = refreshes;

        // Until a client asks for documents, only the leader fetches, to update the stored ones.
        let maintains_documents = self.had_documents && documents.store.role().borrow().leads;
        if refreshes == 0 && !maintains_documents {
            return;
        }

        if !is_new_refresh && let Some(changed_ids) = changed_ids {
            let view = documents.registry.view();
            for function in changed_ids.iter().filter_map(|id| view.function(id)) {
                self.queue_if_due(function);
            }
        } else {
            self.examine_all_functions(documents);
        }
    }

    /// Queues the due fetches of all functions, and forgets the deleted functions.
    fn examine_all_functions(&mut self, documents: &ApiDocuments) {
        let view = documents.registry.view();
        for function in view.iter() {
            self.queue_if_due(function);
        }

        self.last_fetches
            .retain(|id, _| view.function(id).is_some());
        documents
            .failures
            .lock()
            .retain(|id, _| view.function(id).is_some());
    }

    fn queue_if_due(&mut self, function: &Function) {
        let last = self.last_fetches.get(&function.id);
        if last.is_none_or(|last| last.is_outdated(function)) && can_fetch(function) {
            self.due.insert(DueFetch {
                last_failure: last.and_then(|last| last.failed),
                function: function.id.clone(),
            });
        }
    }

    fn start_fetches(&mut self, documents: &ApiDocuments) {
        while self.running_fetches.len() < FETCH_CONCURRENCY
            && let Some(due) = self.due.pop_first()
        {
            let Some(function) = documents.registry.view().function(&due.function).cloned() else {
                continue;
            };

            let endpoints = function.endpoints.iter().map(|endpoint| endpoint.id);
            let fetch = LastFetch {
                endpoints: endpoints.collect(),
                failed: None,
            };
            self.last_fetches.insert(due.function, fetch);

            let connector = Arc::clone(&documents.connector);
            let memory = documents.limits.parsed_document;
            self.running_fetches
                .spawn(fetch_document(connector, function, memory));
        }
    }

    /// Stores a fetched document, or records the failure.
    async fn store_result(&mut self, documents: &ApiDocuments, fetch: FinishedFetch) {
        let FinishedFetch { function, text } = fetch;
        let stored = match text {
            Ok(text) => documents.store_document(&function, text).await,
            Err(error) => Err(error.into()),
        };
        let Err(error) = stored else {
            documents.failures.lock().remove(&function);
            return;
        };

        tracing::debug!(
            %function,
            error = &error as &dyn std::error::Error,
            "failed to get an API document"
        );
        if let Some(last) = self.last_fetches.get_mut(&function) {
            last.failed = Some(clock::now());
        }
        documents.record_failure(function, &error);
    }
}

/// Returns whether a function has a document, and can send it without being woken or thawed.
fn can_fetch(function: &Function) -> bool {
    if function.endpoints.is_empty() || !function.spec.has_api_document() {
        return false;
    }

    !function.plan.sleep.freezes || function.frozen_pods().frozen == 0
}

#[derive(Debug, thiserror::Error)]
enum CollectError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(
        "the stored documents would exceed their budget: give the gateways more memory or larger \
         volumes"
    )]
    Full,
    #[error("the document could not be stored")]
    Store(#[from] StoreError),
}

impl ApiDocuments {
    /// Triggers the fetches that are due, and waits briefly for them.
    pub(crate) async fn refresh(&self) {
        // Reading the documents reports a failure.
        let _ = timeout(REFRESH_TIMEOUT, self.store.opened()).await;

        let mut request = 0;
        self.requested_refreshes.send_modify(|count| {
            *count += 1;
            request = *count;
        });

        // Slow functions appear in a later response.
        let mut completed_refreshes = self.completed_refreshes.subscribe();
        let fetched = completed_refreshes.wait_for(|completed| *completed >= request);
        let _ = timeout(REFRESH_TIMEOUT, fetched).await;
    }

    /// Returns the size and limit of the stored documents in bytes, for metrics.
    pub fn budget(&self) -> BudgetState {
        let used = self
            .store
            .try_read(Store::document_totals)
            .map_or(0, |totals| totals.bytes);
        BudgetState {
            used,
            limit: self.limits.stored_documents,
            ..BudgetState::default()
        }
    }

    /// Fetches and stores documents for as long as it is polled.
    ///
    /// `refresh` increments `requested_refreshes`, and waits until this loop has raised
    /// `completed_refreshes` to the same number.
    pub fn collect(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(self.collect_forever())
    }

    async fn collect_forever(self: Arc<Self>) {
        // The senders live as long as `self`, so waiting for a change never fails.
        let mut requested_refreshes = self.requested_refreshes.subscribe();
        let mut function_changes = self.registry.changes();
        let mut store_problems = self.store.problems();
        let mut collector = Collector::default();

        loop {
            collector.reset_if_store_replaced(&self.store).await;

            let latest_refresh = *requested_refreshes.borrow_and_update();
            collector.queue_fetches(&self, latest_refresh);
            collector.start_fetches(&self);
            // With no fetch running, none is queued either, so all refreshes so far are complete.
            if collector.running_fetches.is_empty() {
                self.completed_refreshes.send_replace(latest_refresh);
            }

            tokio::select! {
                Some(result) = collector.running_fetches.join_next() => {
                    // Documents are stored one by one, so that their total stays within the limit.
                    if let Some(fetch) = workers::unless_panicked(result) {
                        collector.store_result(&self, fetch).await;
                    }
                }
                // The store's problems change when it has opened, also after a restore.
                _ = store_problems.changed() => {}
                _ = requested_refreshes.changed() => {}
                _ = function_changes.changed() => {}
            }
        }
    }

    fn record_failure(&self, function: FunctionId, error: &CollectError) {
        self.failures
            .lock()
            .insert(function, error.to_string().into());
    }

    async fn store_document(
        &self,
        function: &FunctionId,
        text: Vec<u8>,
    ) -> Result<(), CollectError> {
        let id = function.clone();
        let previous = self
            .store
            .read_async(move |store| store.document(&id))
            .await?;
        if previous.as_ref() == Some(&text) {
            return Ok(());
        }

        let replaced_bytes = previous.map_or(0, |previous| previous.len());
        if !self.has_room(text.len(), replaced_bytes).await? {
            self.remove_orphans().await?;
            while !self.has_room(text.len(), replaced_bytes).await? {
                self.evict_larger(function, text.len()).await?;
            }
        }

        Ok(self.propose_parts(function, text.into()).await?)
    }

    async fn has_room(&self, bytes: usize, replaced_bytes: usize) -> Result<bool, StoreError> {
        let totals = self.store.read_async(Store::document_totals).await?;
        let other_bytes = totals.bytes.saturating_sub(replaced_bytes as u64);
        Ok(other_bytes + bytes as u64 <= self.limits.stored_documents)
    }

    /// Writes a document to the log in parts, and waits until this gateway has applied them.
    async fn propose_parts(&self, function: &FunctionId, text: Bytes) -> Result<(), StoreError> {
        let version = digest(&text);
        let count =
            u32::try_from(text.len().div_ceil(PART_BYTES)).expect("a document has at most 2 MiB");

        for (number, chunk) in (0..count).zip(text.chunks(PART_BYTES)) {
            let content = text.slice_ref(chunk);
            let part = DocumentPart {
                function: function.clone(),
                version,
                number,
                count,
                content,
            };
            if propose(&self.store, DocumentCommand::Put(part)).await? == Reply::Stale {
                // Another gateway is storing its own version.
                break;
            }
        }

        self.store.catch_up(STORE_TIMEOUT).await
    }

    /// Removes one document to make room for `bytes` of `function`; see [`choose_victim`].
    async fn evict_larger(&self, function: &FunctionId, bytes: usize) -> Result<(), CollectError> {
        let sizes = self.store.read_async(document_sizes).await?;
        let evicted = choose_victim(sizes, function, bytes).ok_or(CollectError::Full)?;

        self.record_failure(evicted.clone(), &CollectError::Full);
        propose(&self.store, DocumentCommand::Remove { function: evicted }).await?;
        Ok(self.store.catch_up(STORE_TIMEOUT).await?)
    }

    /// Removes the documents of deleted functions. Runs only when space is short, since a function
    /// may be absent just for the duration of an update.
    async fn remove_orphans(&self) -> Result<(), StoreError> {
        for function in self.store.read_async(Store::document_owners).await? {
            if self.registry.view().function(&function).is_none() {
                propose(&self.store, DocumentCommand::Remove { function }).await?;
            }
        }
        self.store.catch_up(STORE_TIMEOUT).await
    }
}

/// Returns the size of each stored document in bytes.
fn document_sizes(store: &Store) -> Result<BTreeMap<FunctionId, usize>, StoreError> {
    let mut sizes = BTreeMap::new();
    for owner in store.document_owners()? {
        if let Some(text) = store.document(&owner)? {
            sizes.insert(owner, text.len());
        }
    }
    Ok(sizes)
}

/// Chooses the largest document of the largest namespace, unless that would be the `new` one.
fn choose_victim(
    mut sizes: BTreeMap<FunctionId, usize>,
    new: &FunctionId,
    bytes: usize,
) -> Option<FunctionId> {
    sizes.insert(new.clone(), bytes);
    let mut namespaces = Tally::default();
    for (owner, size) in &sizes {
        namespaces.add(Arc::clone(&owner.namespace), *size);
    }

    let rank = |owner: &FunctionId| (namespaces.held(&owner.namespace), sizes[owner]);
    let largest = sizes.keys().max_by_key(|owner| rank(owner))?;
    (rank(largest) > rank(new)).then(|| largest.clone())
}

/// Fetches a document on another thread with its own runtime: this thread runs the scaler, and a
/// function controls the work that its response takes.
async fn fetch_document(
    connector: Arc<UpstreamConnector>,
    function: Arc<Function>,
    memory: usize,
) -> FinishedFetch {
    let id = function.id.clone();

    // Dropped with this future, so that a slow function does not delay the shutdown.
    let (_cancel, cancelled) = oneshot::channel();
    let thread = tokio::task::spawn_blocking(move || {
        fetch_blocking(&connector, &function, memory, cancelled)
    });

    let text = thread
        .await
        .unwrap_or_else(|panic| Err(FetchError::Internal(panic.into())));
    FinishedFetch { function: id, text }
}

fn fetch_blocking(
    connector: &UpstreamConnector,
    function: &Function,
    memory: usize,
    cancelled: oneshot::Receiver<()>,
) -> Result<Vec<u8>, FetchError> {
    let endpoint = function.endpoints.first().ok_or(FetchError::NotFound)?;
    let path = &function.spec.api_document;
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(FetchError::Internal)?;

    let fetched = runtime.block_on(async {
        tokio::select! {
            fetched = fetch::fetch(connector, endpoint.direct(), path, memory) => fetched,
            _ = cancelled => Err(FetchError::Timeout),
        }
    });

    // A DNS lookup may still be running.
    runtime.shutdown_background();
    fetched
}

async fn propose(store: &Store, command: DocumentCommand) -> Result<Reply, StoreError> {
    store
        .propose(Command::Document(command), STORE_TIMEOUT)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_documents_of_one_namespace_never_evict_a_large_one_of_another() {
        let blog = |number: u8| FunctionId::new("blog", &number.to_string());
        let mut sizes: BTreeMap<_, _> = (0..9).map(|number| (blog(number), 10)).collect();
        sizes.insert(FunctionId::new("shop", "orders"), 30);

        assert_eq!(choose_victim(sizes.clone(), &blog(9), 10), None);
        let cart = FunctionId::new("shop", "cart");
        assert_eq!(choose_victim(sizes, &cart, 40), Some(blog(8)));
    }
}
