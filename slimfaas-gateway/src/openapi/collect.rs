//! Asks running functions for their API documents, and stores them.
//!
//! Nothing is asked before the first request for documents. From then on, each gateway that had such a request asks. Once
//! there are documents, the leader of the store also asks, so that they are current after a restart. A function is asked
//! again when none of the replicas remains that ran when it was asked: after an update, and after each sleep.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::ApiDocumentPath;
use slimfaas_model::stats::BudgetState;
use slimfaas_runtime::clock::{self, Instant};
use slimfaas_runtime::workers;
use slimfaas_store::state::documents::{DocumentCommand, DocumentPart, PART_BYTES};
use slimfaas_store::state::queue::command::{Command, Reply};
use slimfaas_store::{Store, StoreError};
use slimfaas_table::view::Function;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::ApiDocuments;
use super::fetch::{self, FetchError};

/// Functions that are asked at once.
const AT_ONCE: usize = 4;

/// Of all stored documents.
const TOTAL_BYTES_MAX: u64 = 64 << 20;

/// After a failure, a request for documents asks the function again.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// For functions to answer before a request is answered without them.
const ANSWER_AFTER: Duration = Duration::from_secs(2);

const STORE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const ASLEEP: &str = "the function has not run since documents are collected: call it once";

/// How a function was asked.
struct Asked {
    /// The endpoints at that time.
    endpoints: Vec<u64>,
    failed: Option<Instant>,
}

#[derive(Debug, thiserror::Error)]
enum CollectError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("the documents of all functions have more than {} MiB", TOTAL_BYTES_MAX >> 20)]
    Full,
    #[error("the document could not be stored")]
    Store(#[from] StoreError),
}

impl ApiDocuments {
    /// Has running functions asked that were not, and waits for a moment until they have answered.
    pub(crate) async fn refresh(&self) {
        let mut request = 0;
        self.wanted.send_modify(|count| {
            *count += 1;
            request = *count;
        });
        let mut handled = self.handled.subscribe();
        // Functions that are late appear in a later answer.
        timeout(ANSWER_AFTER, handled.wait_for(|handled| *handled >= request)).await.ok();
    }

    /// Bytes of the stored documents, for metrics.
    pub(crate) fn budget(&self) -> BudgetState {
        let used = self.store.document_totals().map_or(0, |totals| totals.bytes);
        BudgetState { used, limit: TOTAL_BYTES_MAX, ..BudgetState::default() }
    }

    /// Collects documents for as long as it is polled.
    pub(crate) async fn collect(self: Arc<Self>) {
        let (mut wanted, mut changes) = (self.wanted.subscribe(), self.table.changes());
        let (mut asked, mut due) = (BTreeMap::<FunctionId, Asked>::new(), BTreeSet::new());
        let mut running = JoinSet::new();
        let (mut generation, mut former) = (0, 0);
        let had_documents = self.store.document_totals().is_ok_and(|totals| totals.generation > 0);
        loop {
            let request = *wanted.borrow_and_update();
            let changed = self.table.changed_since(&mut generation).filter(|_| request == former);
            former = request;
            if request > 0 || had_documents && self.store.role().borrow().leads {
                due.extend(self.find_due(changed, &mut asked));
            }
            while running.len() < AT_ONCE
                && let Some(id) = due.pop_first()
            {
                let Some(function) = self.table.view().function(&id).cloned() else { continue };
                let endpoints = function.endpoints.iter().map(|endpoint| endpoint.id).collect();
                asked.insert(id, Asked { endpoints, failed: None });
                running.spawn(ask(function));
            }
            if running.is_empty() {
                self.handled.send_replace(request);
            }
            tokio::select! {
                Some(ended) = running.join_next() => {
                    // Stored one after the other, so that together they stay within the limit.
                    if let Some((id, fetched)) = workers::unless_panicked(ended)
                        && !self.finish(&id, fetched).await
                        && let Some(asked) = asked.get_mut(&id)
                    {
                        asked.failed = Some(clock::now());
                    }
                }
                // Both senders live as long as this.
                _ = wanted.changed() => {}
                _ = changes.changed() => {}
            }
        }
    }

    /// Functions to be asked, of those that have changed. `None`: of all.
    fn find_due(
        &self,
        changed: Option<BTreeSet<FunctionId>>,
        asked: &mut BTreeMap<FunctionId, Asked>,
    ) -> Vec<FunctionId> {
        let view = self.table.view();
        let is_due = |function: &&Arc<Function>| {
            let is_new = asked.get(&function.id).is_none_or(|asked| {
                let remains = function.endpoints.iter().any(|endpoint| asked.endpoints.contains(&endpoint.id));
                !remains || asked.failed.is_some_and(|at| at.elapsed() >= RETRY_AFTER)
            });
            let is_frozen = || function.spec.freeze_for.is_some() && function.frozen_pods().frozen > 0;
            is_new
                && !is_frozen()
                && !function.endpoints.is_empty()
                && function.spec.api_document != ApiDocumentPath::Nowhere
        };
        let due = match &changed {
            Some(changed) => changed.iter().filter_map(|id| view.function(id)).filter(is_due).collect::<Vec<_>>(),
            None => view.iter().filter(is_due).collect(),
        };
        let due = due.into_iter().map(|function| function.id.clone()).collect();
        if changed.is_none() {
            asked.retain(|id, _| view.function(id).is_some());
            self.failures.lock().retain(|id, _| view.function(id).is_some());
        }
        due
    }

    /// Returns whether the function has a document now.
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
        self.failures.lock().insert(id.clone(), error.to_string().into());
        false
    }

    async fn keep(&self, function: &FunctionId, text: Vec<u8>) -> Result<(), CollectError> {
        let former = self.store.document(function)?;
        if former.as_ref() == Some(&text) {
            return Ok(());
        }
        let former_bytes = former.map_or(0, |former| former.len() as u64);
        let has_room = || {
            let others = self.store.document_totals()?.bytes.saturating_sub(former_bytes);
            Ok::<_, StoreError>(others + text.len() as u64 <= TOTAL_BYTES_MAX)
        };
        if !has_room()? {
            self.remove_orphans().await?;
            if !has_room()? {
                return Err(CollectError::Full);
            }
        }
        let mut digest = DefaultHasher::new();
        digest.write(&text);
        let (version, text) = (digest.finish(), Bytes::from(text));
        let count = u32::try_from(text.len().div_ceil(PART_BYTES)).expect("a document has at most 2 MiB");
        for (number, start) in (0..count).zip((0..).step_by(PART_BYTES)) {
            let content = text.slice(start..text.len().min(start + PART_BYTES));
            let part = DocumentPart { function: function.clone(), version, number, count, content };
            if propose(&self.store, DocumentCommand::Put(part)).await? == Reply::Stale {
                // Another gateway stores what it was sent.
                break;
            }
        }
        Ok(self.store.catch_up(STORE_TIMEOUT).await?)
    }

    /// Removes the documents of functions that no longer exist. They are kept until there is no room, since a function may
    /// only be away for an update.
    async fn remove_orphans(&self) -> Result<(), StoreError> {
        for function in self.store.document_owners()? {
            if self.table.view().function(&function).is_none() {
                propose(&self.store, DocumentCommand::Remove { function }).await?;
            }
        }
        self.store.catch_up(STORE_TIMEOUT).await
    }
}

async fn ask(function: Arc<Function>) -> (FunctionId, Result<Vec<u8>, FetchError>) {
    let fetched = match function.endpoints.first() {
        Some(endpoint) => fetch::fetch(endpoint, &function.spec.api_document).await,
        None => Err(FetchError::NotFound),
    };
    (function.id.clone(), fetched)
}

async fn propose(store: &Store, command: DocumentCommand) -> Result<Reply, StoreError> {
    store.propose(Command::Document(command), STORE_TIMEOUT).await
}
