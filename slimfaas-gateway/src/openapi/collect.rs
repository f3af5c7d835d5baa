//! Fetches the API documents of running functions, and stores them.
//!
//! A gateway starts fetching at its first request for documents. If documents are already stored,
//! the store's leader fetches too, which keeps them current after a restart. A document is fetched
//! again once all replicas from the time of its last fetch are gone: after an update, and after
//! each scale to zero.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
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

use super::ApiDocuments;
use super::fetch::{self, FetchError};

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

#[derive(Debug, thiserror::Error)]
enum CollectError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(
        "the stored documents would exceed their budget: give the gateways more memory or larger volumes"
    )]
    Full,
    #[error("the document could not be stored")]
    Store(#[from] StoreError),
}

impl ApiDocuments {
    /// Triggers the fetches that are due, and waits briefly for them.
    pub(crate) async fn refresh(&self) {
        // Reading the documents reports a failure.
        timeout(REFRESH_TIMEOUT, self.store.opened()).await.ok();
        let mut request = 0;
        self.wanted.send_modify(|count| {
            *count += 1;
            request = *count;
        });
        let mut handled = self.handled.subscribe();
        // Slow functions appear in a later response.
        timeout(
            REFRESH_TIMEOUT,
            handled.wait_for(|handled| *handled >= request),
        )
        .await
        .ok();
    }

    /// Returns the size and limit of the stored documents in bytes, for metrics.
    pub(crate) fn budget(&self) -> BudgetState {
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

    /// Collects documents for as long as it is polled.
    pub(crate) async fn collect(self: Arc<Self>) {
        let (mut wanted, mut changes) = (self.wanted.subscribe(), self.registry.changes());
        let (mut fetches, mut due) = (BTreeMap::<FunctionId, LastFetch>::new(), BTreeSet::new());
        let mut running = JoinSet::new();
        let (mut generation, mut previous) = (0, 0);
        let (mut problems, mut known_node, mut had_documents) =
            (self.store.problems(), None, false);
        loop {
            // The node's id is new after a restore or a reset, which replace the stored documents.
            let node = Some(self.store.me().node);
            if node != known_node
                && let Ok(totals) = self.store.read_async(Store::document_totals).await
            {
                (known_node, had_documents) = (node, totals.generation > 0);
                fetches.clear();
            }
            let request = *wanted.borrow_and_update();
            let changed = self
                .registry
                .changed_since(&mut generation)
                .filter(|_| request == previous);
            previous = request;
            if request > 0 || had_documents && self.store.role().borrow().leads {
                let found = self.find_due(changed, &mut fetches);
                // Retries come last, so that functions which never answer cannot starve the others.
                due.extend(
                    found
                        .into_iter()
                        .map(|id| (fetches.get(&id).and_then(|last| last.failed), id)),
                );
            }
            while running.len() < FETCH_CONCURRENCY
                && let Some((_failed, id)) = due.pop_first()
            {
                let Some(function) = self.registry.view().function(&id).cloned() else {
                    continue;
                };
                let endpoints = function
                    .endpoints
                    .iter()
                    .map(|endpoint| endpoint.id)
                    .collect();
                fetches.insert(
                    id,
                    LastFetch {
                        endpoints,
                        failed: None,
                    },
                );
                running.spawn(fetch_document(
                    Arc::clone(&self.connector),
                    function,
                    self.limits.parsed_document,
                ));
            }
            if running.is_empty() {
                self.handled.send_replace(request);
            }
            tokio::select! {
                Some(ended) = running.join_next() => {
                    // Documents are stored sequentially, so that their total stays within the
                    // limit.
                    if let Some((id, fetched)) = workers::unless_panicked(ended)
                        && !self.finish(&id, fetched).await
                        && let Some(last) = fetches.get_mut(&id)
                    {
                        last.failed = Some(clock::now());
                    }
                }
                // The senders live as long as `self`.
                _ = problems.changed() => {}
                _ = wanted.changed() => {}
                _ = changes.changed() => {}
            }
        }
    }

    /// Finds the functions that are due for a fetch among the changed ones, or among all for
    /// `None`.
    fn find_due(
        &self,
        changed: Option<BTreeSet<FunctionId>>,
        fetches: &mut BTreeMap<FunctionId, LastFetch>,
    ) -> Vec<FunctionId> {
        let view = self.registry.view();
        let is_due = |function: &&Arc<Function>| {
            let is_new = fetches.get(&function.id).is_none_or(|last| {
                let remains = function
                    .endpoints
                    .iter()
                    .any(|endpoint| last.endpoints.contains(&endpoint.id));
                !remains || last.failed.is_some_and(|at| at.elapsed() >= RETRY_AFTER)
            });
            let is_frozen =
                || function.spec.freeze_for.is_some() && function.frozen_pods().frozen > 0;
            is_new
                && !is_frozen()
                && !function.endpoints.is_empty()
                && function.spec.has_api_document()
        };
        let due = match &changed {
            Some(changed) => changed
                .iter()
                .filter_map(|id| view.function(id))
                .filter(is_due)
                .collect::<Vec<_>>(),
            None => view.iter().filter(is_due).collect(),
        };
        let due = due
            .into_iter()
            .map(|function| function.id.clone())
            .collect();
        if changed.is_none() {
            fetches.retain(|id, _| view.function(id).is_some());
            self.failures
                .lock()
                .retain(|id, _| view.function(id).is_some());
        }
        due
    }

    /// Stores a fetched document, or records the failure. Returns true on success.
    async fn finish(&self, id: &FunctionId, fetched: Result<Vec<u8>, FetchError>) -> bool {
        let kept = match fetched {
            Ok(text) => self.keep(id, text).await,
            Err(error) => Err(error.into()),
        };
        let Err(error) = kept else {
            self.failures.lock().remove(id);
            return true;
        };
        tracing::debug!(function = %id, error = &error as &dyn std::error::Error, "failed to get an API document");
        self.failures
            .lock()
            .insert(id.clone(), error.to_string().into());
        false
    }

    async fn keep(&self, function: &FunctionId, text: Vec<u8>) -> Result<(), CollectError> {
        let id = function.clone();
        let previous = self
            .store
            .read_async(move |store| store.document(&id))
            .await?;
        if previous.as_ref() == Some(&text) {
            return Ok(());
        }
        let previous_bytes = previous.map_or(0, |previous| previous.len() as u64);
        let (bytes, limit) = (text.len() as u64, self.limits.stored_documents);
        let has_room = move |store: &Store| {
            store
                .document_totals()
                .map(|totals| totals.bytes.saturating_sub(previous_bytes) + bytes <= limit)
        };
        if !self.store.read_async(has_room).await? {
            self.remove_orphans().await?;
            if !self.store.read_async(has_room).await? {
                self.evict_larger(function, text.len()).await?;
            }
        }
        let mut digest = DefaultHasher::new();
        digest.write(&text);
        let (version, text) = (digest.finish(), Bytes::from(text));
        let count =
            u32::try_from(text.len().div_ceil(PART_BYTES)).expect("a document has at most 2 MiB");
        for (number, start) in (0..count).zip((0..).step_by(PART_BYTES)) {
            let content = text.slice(start..text.len().min(start + PART_BYTES));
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
        Ok(self.store.catch_up(STORE_TIMEOUT).await?)
    }

    /// Makes room for `bytes` of `function` by removing the largest other document. Fails unless
    /// that one is larger.
    async fn evict_larger(&self, function: &FunctionId, bytes: usize) -> Result<(), CollectError> {
        let function = function.clone();
        let find_largest = move |store: &Store| -> Result<_, StoreError> {
            let mut largest: Option<(usize, FunctionId)> = None;
            for owner in store
                .document_owners()?
                .into_iter()
                .filter(|owner| *owner != function)
            {
                largest = largest.max(store.document(&owner)?.map(|text| (text.len(), owner)));
            }
            Ok(largest.filter(|(size, _)| *size > bytes))
        };
        let (_, evicted) = self
            .store
            .read_async(find_largest)
            .await?
            .ok_or(CollectError::Full)?;
        self.failures
            .lock()
            .insert(evicted.clone(), CollectError::Full.to_string().into());
        propose(&self.store, DocumentCommand::Remove { function: evicted }).await?;
        Ok(())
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

/// Fetches a document on another thread with its own runtime: this thread runs the scaler, and a
/// function controls the work that its response takes.
async fn fetch_document(
    connector: Arc<UpstreamConnector>,
    function: Arc<Function>,
    memory: usize,
) -> (FunctionId, Result<Vec<u8>, FetchError>) {
    let id = function.id.clone();
    // Dropped with this future, so that a slow function does not delay the shutdown.
    let (_wanted, cancelled) = oneshot::channel::<()>();
    let thread = tokio::task::spawn_blocking(move || {
        let endpoint = function.endpoints.first().ok_or(FetchError::NotFound)?;
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(FetchError::Internal)?;
        let fetched = runtime.block_on(async {
            tokio::select! {
                fetched = fetch::fetch(&connector, endpoint.direct(), &function.spec.api_document, memory) => fetched,
                _ = cancelled => Err(FetchError::Timeout),
            }
        });
        // A DNS lookup may still be running.
        runtime.shutdown_background();
        fetched
    });
    (
        id,
        thread
            .await
            .unwrap_or_else(|panic| Err(FetchError::Internal(panic.into()))),
    )
}

async fn propose(store: &Store, command: DocumentCommand) -> Result<Reply, StoreError> {
    store
        .propose(Command::Document(command), STORE_TIMEOUT)
        .await
}
