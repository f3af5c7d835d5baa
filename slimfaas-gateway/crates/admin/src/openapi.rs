//! One API document for all functions: `/openapi.json`.
//!
//! `collect` fetches and stores the documents of running functions, so that every gateway has them
//! while the functions sleep. A request merges those that its caller may use. Reading order:
//! `parts` (typed traversal), `memory`, `document` (the normal form), `filter`, `expansion`,
//! `merge`, `convert` (other versions); these are pure.
//!
//! `gateway` is the separate document of the gateway's own routes. `durable` adds those of a call
//! to the merged one.

mod collect;
mod convert;
mod document;
mod durable;
mod expansion;
mod fetch;
mod filter;
pub(crate) mod gateway;
mod memory;
mod merge;
mod parts;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_config::Config;
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_platform::net::upstream::UpstreamConnector;
use slimfaas_platform::resources::ProcessBudget;
use slimfaas_proxy::visibility;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_store::{Store, StoreError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use self::collect::ASLEEP;
use self::document::ApiDocument;
use self::merge::MergeInput;

/// Maximum number of cached merged documents; callers with different permissions get different
/// ones.
const CACHE_ENTRIES: usize = 16;

/// Maximum size of a merged document in bytes, however much memory there is.
const MERGED_BYTES_MAX: usize = 16 << 20;

/// The OpenAPI documents of all functions.
pub struct ApiDocuments {
    registry: Arc<Registry>,
    store: Store,
    limits: ProcessBudget,
    connector: Arc<UpstreamConnector>,
    /// Number of refreshes requested so far.
    requested_refreshes: watch::Sender<u64>,
    /// Number of refreshes that `collect` has completed.
    completed_refreshes: watch::Sender<u64>,
    /// Reason for each function that has no document.
    failures: Mutex<BTreeMap<FunctionId, Arc<str>>>,
    /// Merged documents, most recently used first.
    cache: Mutex<VecDeque<CacheEntry>>,
    /// A permit for each KiB of merged documents, including those that clients are still
    /// downloading.
    memory_kib: Arc<Semaphore>,
}

/// The treatment of references in a merged document.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum References {
    Complete,
    /// Without those that would hang the dashboard's viewer.
    Bounded,
}

/// A serialized merged document, ready to send.
#[derive(Clone)]
pub(crate) struct MergedDocument {
    pub text: Bytes,
    /// Entity tag, including its quotes.
    pub etag: String,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum DocumentsError {
    /// The function does not exist or is hidden from the caller.
    #[error("there is no such function")]
    NoFunction,
    #[error("clients are still downloading too many other documents")]
    NoMemory,
    #[error(transparent)]
    Store(#[from] StoreError),
}

struct CacheEntry {
    selection: Selection,
    document: MergedDocument,
}

/// The cache key: all inputs of a merged document.
#[derive(PartialEq)]
struct Selection {
    /// Id of the store's node. After a restore or a reset it is new, and generations repeat.
    node: u64,
    /// Generation of the stored documents.
    generation: u64,
    functions: Vec<SelectedFunction>,
    references: References,
}

struct SelectedFunction {
    /// Name of the function as it appears in paths.
    name: String,
    id: FunctionId,
    spec: Arc<FunctionSpec>,
    /// Whether the caller may also call private paths.
    is_internal: bool,
    /// Reason to report if there is no document.
    problem: Arc<str>,
}

impl SelectedFunction {
    fn may_call(&self, path: &str) -> bool {
        self.is_internal
            || visibility::of_path(&self.spec, &RequestPath::new(path)) == Visibility::Public
    }
}

impl PartialEq for SelectedFunction {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
            && self.name == other.name
            && self.is_internal == other.is_internal
            && self.problem == other.problem
            && self.spec.default_visibility == other.spec.default_visibility
            && self.spec.path_rules == other.spec.path_rules
    }
}

impl ApiDocuments {
    /// Creates the handle. No document is fetched before [`Self::collect`] runs.
    pub fn new(
        config: &Config,
        registry: Arc<Registry>,
        store: Store,
        limits: ProcessBudget,
    ) -> Arc<Self> {
        Arc::new(Self {
            registry,
            store,
            limits,
            connector: Arc::new(UpstreamConnector::new(config.skips_tls_verification)),
            requested_refreshes: watch::Sender::new(0),
            completed_refreshes: watch::Sender::new(0),
            failures: Mutex::default(),
            cache: Mutex::default(),
            memory_kib: Arc::new(Semaphore::new(limits.merged_documents >> 10)),
        })
    }

    /// Merges the operations that a caller may use, from the functions in `names`, or else from
    /// each namespace that `is_listed`. Plain names mean the namespace `home`.
    /// `is_internal` tells whether the caller may use a function's private paths. Blocks the
    /// calling thread.
    pub(crate) fn merged(
        &self,
        home: &str,
        names: Option<&BTreeSet<&str>>,
        references: References,
        is_listed: impl Fn(&str) -> bool,
        is_internal: impl Fn(&Function) -> bool,
    ) -> Result<MergedDocument, DocumentsError> {
        self.store.check_responsive()?;

        let mut functions = match names {
            Some(names) => self.select_named(home, names, is_internal)?,
            None => self.select_all(home, is_listed, is_internal),
        };
        functions.retain(|function| function.spec.has_api_document());

        let selection = Selection {
            node: self.store.me().node,
            generation: self.store.document_totals()?.generation,
            functions,
            references,
        };
        if let Some(document) = self.cached(&selection) {
            return Ok(document);
        }

        let text = self.merge(&selection.functions, references)?;
        self.add_to_cache(selection, text)
    }

    /// Returns a cached document, and marks it as the most recently used.
    fn cached(&self, selection: &Selection) -> Option<MergedDocument> {
        let mut cache = self.cache.lock();
        let at = cache
            .iter()
            .position(|entry| entry.selection == *selection)?;

        let entry = cache.remove(at)?;
        let document = entry.document.clone();
        cache.push_front(entry);
        Some(document)
    }

    /// Caches a merged document, and evicts the least recently used ones until its memory is
    /// available.
    fn add_to_cache(
        &self,
        selection: Selection,
        text: String,
    ) -> Result<MergedDocument, DocumentsError> {
        let etag = format!("\"{:016x}\"", digest(text.as_bytes()));
        // A size that overflows exceeds the budget anyway, and is rejected below.
        let size_kib = u32::try_from(text.len().div_ceil(1024)).unwrap_or(u32::MAX);

        let mut cache = self.cache.lock();
        // The most recently used entry is at the front. Leave room for the new one.
        cache.truncate(CACHE_ENTRIES - 1);
        let permit = loop {
            if let Ok(permit) = Arc::clone(&self.memory_kib).try_acquire_many_owned(size_kib) {
                break permit;
            }
            // Evicting a document releases its permits, unless a client is still downloading it.
            if cache.pop_back().is_none() {
                return Err(DocumentsError::NoMemory);
            }
        };

        let text = Bytes::from_owner(AccountedText {
            text,
            _permit: permit,
        });
        let document = MergedDocument { text, etag };
        cache.push_front(CacheEntry {
            selection,
            document: document.clone(),
        });
        Ok(document)
    }

    /// Selects the functions in `names`. Fails if one does not exist or is hidden from the caller.
    fn select_named(
        &self,
        home: &str,
        names: &BTreeSet<&str>,
        is_internal: impl Fn(&Function) -> bool,
    ) -> Result<Vec<SelectedFunction>, DocumentsError> {
        let view = self.registry.view();

        let mut functions = Vec::new();
        for name in names {
            let function = view
                .route_from(home, name)
                .ok_or(DocumentsError::NoFunction)?;
            let visible = self.select_if_visible(name, function, &is_internal);
            functions.push(visible.ok_or(DocumentsError::NoFunction)?);
        }
        Ok(functions)
    }

    /// Selects all functions that are visible to the caller.
    fn select_all(
        &self,
        home: &str,
        is_listed: impl Fn(&str) -> bool,
        is_internal: impl Fn(&Function) -> bool,
    ) -> Vec<SelectedFunction> {
        let view = self.registry.view();

        let mut functions = Vec::new();
        for function in view.functions() {
            let name = function.id.name_from(home);
            // The name may route to another function, which the paths would then lead to.
            let owns_name = view
                .route_from(home, &name)
                .is_some_and(|routed| routed.id == function.id);
            if owns_name
                && is_listed(&function.id.namespace)
                && let Some(visible) = self.select_if_visible(&name, function, &is_internal)
            {
                functions.push(visible);
            }
        }
        functions
    }

    fn select_if_visible(
        &self,
        name: &str,
        function: &Function,
        is_internal: impl Fn(&Function) -> bool,
    ) -> Option<SelectedFunction> {
        let is_internal = is_internal(function);
        if !is_internal && !function.spec.has_paths(Visibility::Public) {
            return None;
        }

        let failure = self.failures.lock().get(&function.id).cloned();
        Some(SelectedFunction {
            name: name.to_owned(),
            id: function.id.clone(),
            spec: Arc::clone(&function.spec),
            is_internal,
            problem: failure.unwrap_or_else(|| ASLEEP.into()),
        })
    }

    fn merge(
        &self,
        functions: &[SelectedFunction],
        references: References,
    ) -> Result<String, StoreError> {
        let names: Vec<&str> = functions.iter().map(|function| &*function.name).collect();
        // A quarter remains for the lists of functions, and for downloads of other documents.
        let bytes_max = MERGED_BYTES_MAX.min(self.limits.merged_documents / 4 * 3);

        let _parsing = fetch::PARSING.lock();
        merge::merge(&names, bytes_max, |index| {
            self.read(&functions[index], references)
        })
    }

    /// Reads a function's stored document, restricted to the paths that the caller may use.
    fn read(
        &self,
        function: &SelectedFunction,
        references: References,
    ) -> Result<MergeInput, StoreError> {
        let Some(text) = self.store.document(&function.id)? else {
            return Ok(MergeInput::Missing(function.problem.to_string()));
        };
        let mut document = match ApiDocument::read(&text, self.limits.parsed_document) {
            Ok(document) => document,
            // A gateway with more memory has stored it.
            Err(invalid) => return Ok(MergeInput::Missing(invalid.to_string())),
        };

        filter::retain(&mut document, |path| function.may_call(path));
        if references == References::Bounded {
            expansion::bound(&mut document);
        }
        document.has_results = !function.spec.durable.result_ttl.is_zero();
        Ok(MergeInput::Document(document))
    }
}

/// Returns a hash that identifies a version of a document.
fn digest(text: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(text);
    hasher.finish()
}

/// Text that holds its memory permits until the last client has read it.
struct AccountedText {
    text: String,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for AccountedText {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}
