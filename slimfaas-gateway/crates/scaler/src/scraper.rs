//! Scrapes the metrics that the triggers of `SlimFaas/Scale` name, and evaluates them. Only the leader does; its scaler
//! acts on the result.

mod fetch;
mod memory;
pub mod reader;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use http::Uri;
use parking_lot::Mutex;
use slimfaas_model::address::{Address, BaseUrl};
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::{FunctionSpec, PodMetrics, ScaleSpec};
use slimfaas_model::trigger::TriggerResult;
use slimfaas_runtime::clock::{self, Tick};
use slimfaas_runtime::workers;
use slimfaas_table::Table;
use slimfaas_table::view::Function;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use crate::scraper::fetch::MetricsClient;
use crate::scraper::memory::TriggerMemory;
use crate::scraper::reader::SampleReader;
use crate::{Authority, WakeHandle};

const FOREIGN_SOURCE: &str = "only functions in the gateway's own namespace may have sources";

/// Maximum number of concurrent scrapes, over all functions.
const CONCURRENCY_MAX: usize = 8;

/// The worker that scrapes and evaluates the triggers of all functions.
pub struct Scraper {
    table: Arc<Table>,
    authority: Authority,
    wake: WakeHandle,
    /// The gateway's own namespace. Other namespaces are untrusted: their targets are restricted to prevent SSRF.
    namespace: Arc<str>,
    /// Scrape interval of functions whose annotation names none.
    interval: Duration,
    /// The HTTP client; created lazily because it loads the system's CA certificates.
    client: LazyLock<MetricsClient>,
    requests: Semaphore,
    /// Memory for samples in bytes, and the number of functions that share it equally.
    sample_bytes: usize,
    functions: AtomicUsize,
    reader: SampleReader,
}

impl Scraper {
    /// Creates the worker. Only functions in `namespace` may have external sources; `interval` is the default scrape
    /// interval, and `sample_bytes` the memory for the samples of all functions.
    pub fn new(
        table: Arc<Table>,
        authority: Authority,
        wake: WakeHandle,
        namespace: Arc<str>,
        interval: Duration,
        sample_bytes: usize,
    ) -> Self {
        let (client, requests) = (LazyLock::new(MetricsClient::new as fn() -> _), Semaphore::new(CONCURRENCY_MAX));
        let (functions, reader) = (AtomicUsize::new(0), SampleReader::default());
        Self { table, authority, wake, namespace, interval, client, requests, sample_bytes, functions, reader }
    }

    /// Returns a handle that reads the scraped samples.
    pub fn reader(&self) -> SampleReader {
        self.reader.clone()
    }

    /// Evaluates triggers until `stop` resolves, while this gateway leads.
    pub async fn run(self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let (mut authority, mut changes) = (self.authority.clone(), self.table.changes());
        let scraper = Arc::new(self);
        let mut tasks: JoinSet<FunctionId> = JoinSet::new();
        let mut followed: BTreeMap<FunctionId, AbortHandle> = BTreeMap::new();
        let mut generation = 0;
        loop {
            changes.mark_unchanged();
            if authority.leads() {
                let changed = scraper.table.changed_since(&mut generation);
                let view = scraper.table.view();
                let changed = changed.unwrap_or_else(|| view.iter().map(|function| function.id.clone()).collect());
                for id in
                    changed.iter().filter(|id| view.function(id).is_some_and(|function| function.spec.has_triggers()))
                {
                    followed.entry(id.clone()).or_insert_with(|| tasks.spawn(Arc::clone(&scraper).follow(id.clone())));
                }
            } else if !followed.is_empty() {
                tasks.shutdown().await;
                let view = scraper.table.view();
                for function in std::mem::take(&mut followed).keys().filter_map(|id| view.function(id)) {
                    *function.live.triggers.lock() = Arc::default();
                }
                generation = 0;
            }
            scraper.functions.store(followed.len(), Ordering::Relaxed);
            tokio::select! {
                biased; // stopping first
                () = &mut stop => return,
                () = authority.changed() => {}
                Some(ended) = tasks.join_next() => {
                    if let Some(id) = workers::unless_panicked(ended) {
                        followed.remove(&id);
                        // Its triggers may have come back in between.
                        generation = 0;
                    }
                }
                _ = changes.changed() => {}
            }
        }
    }

    /// Evaluates one function's triggers for as long as it has some.
    async fn follow(self: Arc<Self>, id: FunctionId) -> FunctionId {
        let mut known: Option<(Arc<FunctionSpec>, Arc<Mutex<TriggerMemory>>)> = None;
        loop {
            let changed_function = self.table.view().function(&id).cloned();
            let Some(function) = changed_function.filter(|function| function.spec.has_triggers()) else { return id };
            let Some(scale) = &function.spec.scale else { return id };
            let changed = function.live.changed();
            let mut changed = pin!(changed);
            changed.as_mut().enable();
            let interval = scale.scrape_interval.unwrap_or(self.interval);
            if known.as_ref().is_none_or(|(spec, _)| !Arc::ptr_eq(spec, &function.spec)) {
                let memory = self.reader.share(&id, TriggerMemory::new(&id, scale, interval));
                known = Some((Arc::clone(&function.spec), memory));
            }
            let Some((_, memory)) = &known else { return id };
            let began = clock::now();
            if function.replicas_requested == 0 && !(scale.from_zero && memory.lock().has_sources()) {
                *function.live.triggers.lock() = Arc::default();
                changed.await;
                continue;
            }
            memory.lock().set_limit(self.sample_bytes / self.functions.load(Ordering::Relaxed).max(1));
            self.scrape(&function, scale, memory).await;
            let result = memory.lock().evaluate(&function, scale, Tick::of(clock::now()));
            self.publish(&function, result);
            tokio::time::sleep_until(began + interval).await;
        }
    }

    fn publish(&self, function: &Function, result: TriggerResult) {
        let differs = result.replicas.is_some_and(|replicas| replicas != function.replicas_requested);
        let result = Arc::new(result);
        let former = std::mem::replace(&mut *function.live.triggers.lock(), Arc::clone(&result));
        if differs || former.replicas != result.replicas {
            self.wake.notify(function);
        }
    }

    /// Reads all pods and sources of a function.
    async fn scrape(&self, function: &Function, scale: &ScaleSpec, memory: &Mutex<TriggerMemory>) {
        let may_have_sources = function.id.namespace == self.namespace;
        for source in scale.sources.iter().filter(|_| !may_have_sources) {
            memory.lock().record(Some(&source.name), "", Tick::of(clock::now()), Err(FOREIGN_SOURCE.to_owned()));
        }
        let pods = function.pods.iter().filter(|pod| pod.is_ready());
        let pods = pods.filter_map(|pod| {
            let url = pod.direct_url.as_ref().or(pod.url.as_ref())?;
            Some((None, &*pod.name, pod_url(url, &function.spec.metrics)?))
        });
        let sources = scale
            .sources
            .iter()
            .filter(|_| may_have_sources)
            .map(|source| (Some(&*source.name), "", source.url.clone()));
        let wanted = pods.chain(sources).filter_map(|(source, pod, url)| {
            let metrics = memory.lock().metrics(source);
            (!metrics.is_empty()).then_some((source, pod, url, metrics))
        });
        let requests = wanted.map(|(source, pod, url, metrics)| async move {
            let _permit = self.requests.acquire().await;
            let values = self.client.fetch(url, &metrics).await;
            (source, pod, Tick::of(clock::now()), values)
        });
        for (source, pod, at, values) in futures::future::join_all(requests.collect::<Vec<_>>()).await {
            let values = values.map_err(|error| error.to_string());
            if let Err(error) = &values {
                tracing::debug!(function = %function.id, source, pod, %error, "failed to read metrics");
            }
            memory.lock().record(source, pod, at, values);
        }
    }
}

/// Returns the URL of a pod's metrics; `None`: it serves none.
fn pod_url(url: &BaseUrl, metrics: &PodMetrics) -> Option<Uri> {
    if !metrics.is_on {
        return None;
    }
    let address = match (&url.address, metrics.port) {
        (Address::Socket(address), Some(port)) => Address::Socket((address.ip(), port).into()),
        (Address::Host(host, _), Some(port)) => Address::Host(Arc::clone(host), port),
        (address, None) => address.clone(),
    };
    let scheme = if metrics.is_https || (url.is_https && address == url.address) { "https" } else { "http" };
    Uri::builder().scheme(scheme).authority(address.to_string()).path_and_query(&*metrics.path).build().ok()
}
