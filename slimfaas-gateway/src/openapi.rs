//! One API document for all functions: `/openapi.json`.
//!
//! `collect` fetches and stores the documents of running functions, so that every gateway has them
//! while the functions sleep. A request merges those that its caller may use. Reading order:
//! `parts` (typed traversal), `memory`, `document` (the normal form), `filter`, `merge`, `convert`
//! (other versions); these are pure.

mod collect;
mod convert;
mod document;
mod durable;
mod fetch;
mod filter;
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
use slimfaas_model::function::FunctionId;
use slimfaas_model::path::RequestPath;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_model::visibility::Visibility;
use slimfaas_platform::net::upstream::UpstreamConnector;
use slimfaas_platform::resources::ProcessBudget;
use slimfaas_proxy::visibility;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_store::{Store, StoreError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use self::collect::ASLEEP;
use self::document::ApiDocument;

/// Maximum number of cached merged documents; callers with different permissions get different
/// ones.
const CACHE_ENTRIES: usize = 16;

/// Maximum size of a merged document in bytes, however much memory there is.
const MERGED_BYTES_MAX: usize = 16 << 20;

pub(crate) struct ApiDocuments {
    registry: Arc<Registry>,
    store: Store,
    limits: ProcessBudget,
    connector: Arc<UpstreamConnector>,
    /// Number of refreshes requested so far.
    wanted: watch::Sender<u64>,
    /// Number of refreshes that `collect` has completed.
    handled: watch::Sender<u64>,
    /// Reason for each function that has no document.
    failures: Mutex<BTreeMap<FunctionId, Arc<str>>>,
    /// Merged documents, most recently used first.
    cache: Mutex<VecDeque<(Selection, MergedDocument)>>,
    /// A permit for each KiB of merged documents, including those that clients are still
    /// downloading.
    memory: Arc<Semaphore>,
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

/// The cache key: all inputs of a merged document.
#[derive(PartialEq)]
struct Selection {
    /// Id of the store's node. After a restore or a reset it is new, and generations repeat.
    node: u64,
    /// Generation of the stored documents.
    generation: u64,
    functions: Vec<Selected>,
}

struct Selected {
    /// Name of the function as it appears in paths.
    name: String,
    id: FunctionId,
    spec: Arc<FunctionSpec>,
    /// Whether the caller may also call private paths.
    is_internal: bool,
    /// Reason to report if there is no document.
    problem: Arc<str>,
}

impl PartialEq for Selected {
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
    pub(crate) fn new(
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
            wanted: watch::Sender::new(0),
            handled: watch::Sender::new(0),
            failures: Mutex::default(),
            cache: Mutex::default(),
            memory: Arc::new(Semaphore::new(limits.merged_documents >> 10)),
        })
    }

    /// Merges the operations that a caller may use, from all functions or only from `names`.
    /// `is_internal` tells whether the caller may use a function's private paths. Blocks the
    /// calling thread.
    pub(crate) fn merged(
        &self,
        names: Option<&BTreeSet<&str>>,
        is_internal: impl Fn(&Function) -> bool,
    ) -> Result<MergedDocument, DocumentsError> {
        self.store.check_responsive()?;
        let (node, generation) = (
            self.store.me().node,
            self.store.document_totals()?.generation,
        );
        let selection = Selection {
            node,
            generation,
            functions: self.select(names, is_internal)?,
        };
        let mut cache = self.cache.lock();
        if let Some(at) = cache.iter().position(|(known, _)| *known == selection)
            && let Some(found) = cache.remove(at)
        {
            let merged = found.1.clone();
            cache.push_front(found);
            return Ok(merged);
        }
        drop(cache);
        let text = self.merge(&selection.functions)?;
        let mut digest = DefaultHasher::new();
        digest.write(text.as_bytes());
        let etag = format!("\"{:016x}\"", digest.finish());
        let mut cache = self.cache.lock();
        cache.truncate(CACHE_ENTRIES - 1);
        let permit = loop {
            let kib = u32::try_from(text.len().div_ceil(1024)).unwrap_or(u32::MAX);
            match Arc::clone(&self.memory).try_acquire_many_owned(kib) {
                Ok(permit) => break permit,
                Err(_exhausted) => cache.pop_back().ok_or(DocumentsError::NoMemory)?,
            };
        };
        let merged = MergedDocument {
            text: Bytes::from_owner(Accounted {
                text,
                _permit: permit,
            }),
            etag,
        };
        cache.push_front((selection, merged.clone()));
        Ok(merged)
    }

    fn select(
        &self,
        names: Option<&BTreeSet<&str>>,
        is_internal: impl Fn(&Function) -> bool,
    ) -> Result<Vec<Selected>, DocumentsError> {
        let view = self.registry.view();
        let failures = self.failures.lock();
        let select = |name: &str, function: &Arc<Function>| {
            let spec = &function.spec;
            let is_internal = is_internal(function);
            let is_public = |visibility| visibility == Visibility::Public;
            let is_known = is_internal
                || is_public(spec.default_visibility)
                || spec
                    .path_rules
                    .iter()
                    .any(|rule| is_public(rule.visibility));
            is_known.then(|| Selected {
                name: name.to_owned(),
                id: function.id.clone(),
                spec: Arc::clone(spec),
                is_internal,
                problem: failures
                    .get(&function.id)
                    .cloned()
                    .unwrap_or_else(|| ASLEEP.into()),
            })
        };
        let mut selected: Vec<Selected> = match names {
            None => {
                let named = view
                    .functions()
                    .iter()
                    .map(|function| (view.name_of(&function.id), function));
                // Another function may have that name.
                let found = named.filter(|(name, function)| {
                    view.route(name)
                        .is_some_and(|found| found.id == function.id)
                });
                found
                    .filter_map(|(name, function)| select(&name, function))
                    .collect()
            }
            Some(names) => {
                let found = names
                    .iter()
                    .map(|name| view.route(name).and_then(|function| select(name, function)));
                found
                    .collect::<Option<_>>()
                    .ok_or(DocumentsError::NoFunction)?
            }
        };
        selected.retain(|function| function.spec.has_api_document());
        Ok(selected)
    }

    fn merge(&self, functions: &[Selected]) -> Result<String, StoreError> {
        let names: Vec<&str> = functions.iter().map(|function| &*function.name).collect();
        // A quarter remains for the lists of functions, and for downloads of other documents.
        let bytes_max = MERGED_BYTES_MAX.min(self.limits.merged_documents / 4 * 3);
        let _parsing = fetch::PARSING.lock();
        merge::merge(&names, bytes_max, |index| {
            let function = &functions[index];
            let Some(text) = self.store.document(&function.id)? else {
                return Ok(Err(function.problem.to_string()));
            };
            let mut document = match ApiDocument::read(&text, self.limits.parsed_document) {
                Ok(document) => document,
                // A gateway with more memory has stored it.
                Err(invalid) => return Ok(Err(invalid.to_string())),
            };
            let is_public = |path: &str| {
                visibility::of_path(&function.spec, &RequestPath::new(path)) == Visibility::Public
            };
            filter::retain(&mut document, |path| {
                function.is_internal || is_public(path)
            });
            document.has_results = !function.spec.durable.result_ttl.is_zero();
            Ok(Ok(document))
        })
    }
}

/// Text that holds its memory permits until the last client has read it.
struct Accounted {
    text: String,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Accounted {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}
