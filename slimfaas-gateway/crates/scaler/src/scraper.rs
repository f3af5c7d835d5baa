//! Scrapes the metrics that the triggers of `SlimFaas/Scale` name, and evaluates them. Only the
//! leader does; its scaler acts on the result. Queries and metrics are untrusted: the worker runs
//! on its own thread, within a `budget`.

mod budget;
mod fetch;
mod memory;
pub mod reader;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::Uri;
use parking_lot::Mutex;
use slimfaas_model::address::{Address, BaseUrl};
use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{FunctionSpec, PodMetrics, ScaleSpec};
use slimfaas_model::trigger::TriggerResult;
use slimfaas_model::visibility::Trust;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::workers;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use tokio::task::{AbortHandle, JoinSet};

use crate::scraper::budget::{TriggerBudget, TriggerShare};
use crate::scraper::fetch::{MetricsClient, MetricsFetchError, TIMEOUT};
use crate::scraper::memory::{TriggerError, TriggerMemory};
use crate::scraper::reader::SampleReader;
use crate::triggers::samples::{SamplesFull, ScrapeError, ScrapeParser};
use crate::{Authority, WakeHandle};

const FOREIGN_SOURCE: &str =
    "only trusted functions in the gateway's own namespace may have sources";

/// Minimum timeout of a scrape. Consecutive scrapes share [`TIMEOUT`], so that the first values are
/// fresh at the end.
const TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Settings of the [`Scraper`].
pub struct ScraperOptions {
    /// The gateway's own namespace. Functions of others may have no sources, since other network
    /// policies apply there.
    pub namespace: Arc<str>,
    /// Scrape interval of functions whose annotation names none.
    pub interval: Duration,
    /// Memory for the stored samples of all functions, in bytes.
    pub sample_bytes: usize,
    /// Sources may have loopback addresses. In a pod, those belong to the gateway and its sidecars.
    pub allows_loopback: bool,
}

/// The worker that scrapes and evaluates the triggers of all functions.
pub struct Scraper {
    registry: Arc<Registry>,
    authority: Authority,
    wake: WakeHandle,
    options: ScraperOptions,
    client: MetricsClient,
    budget: TriggerBudget,
    reader: SampleReader,
}

/// A source or a pod.
struct ScrapeTarget<'a> {
    source: Option<&'a str>,
    pod: &'a str,
    url: Uri,
}

/// Lists the triggers of a function whose queries cannot be parsed.
pub fn query_problems(function: &Function) -> Vec<Problem> {
    let triggers = function
        .spec
        .scale
        .iter()
        .flat_map(|scale| &scale.triggers)
        .enumerate();
    let errors = triggers
        .filter_map(|(index, trigger)| Some((index, memory::parse(&function.id, trigger).err()?)));
    errors
        .map(|(index, error)| {
            Problem::new(
                "SlimFaas/Scale",
                format!("correct Triggers[{index}].Query: {error}"),
            )
        })
        .collect()
}

impl Scraper {
    /// Creates the worker.
    pub fn new(
        registry: Arc<Registry>,
        authority: Authority,
        wake: WakeHandle,
        options: ScraperOptions,
    ) -> Self {
        let (client, budget) = (
            MetricsClient::new(options.allows_loopback),
            TriggerBudget::new(options.sample_bytes),
        );
        Self {
            registry,
            authority,
            wake,
            options,
            client,
            budget,
            reader: SampleReader::default(),
        }
    }

    /// Returns a handle that reads the scraped samples.
    pub fn reader(&self) -> SampleReader {
        self.reader.clone()
    }

    /// Evaluates triggers until `stop` resolves, while this gateway leads.
    pub async fn run(self, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let (mut authority, mut changes) = (self.authority.clone(), self.registry.changes());
        let scraper = Arc::new(self);
        let mut tasks: JoinSet<FunctionId> = JoinSet::new();
        let mut followed: BTreeMap<FunctionId, AbortHandle> = BTreeMap::new();
        let mut generation = 0;
        loop {
            changes.mark_unchanged();
            if authority.leads() {
                let changed = scraper.registry.changed_since(&mut generation);
                let view = scraper.registry.view();
                let changed = changed
                    .unwrap_or_else(|| view.iter().map(|function| function.id.clone()).collect());
                for id in changed.iter().filter(|id| {
                    view.function(id)
                        .is_some_and(|function| function.spec.has_triggers())
                }) {
                    followed
                        .entry(id.clone())
                        .or_insert_with(|| tasks.spawn(Arc::clone(&scraper).follow(id.clone())));
                }
            } else if !followed.is_empty() {
                tasks.shutdown().await;
                let view = scraper.registry.view();
                for function in std::mem::take(&mut followed)
                    .keys()
                    .filter_map(|id| view.function(id))
                {
                    function.live.publish_triggers(TriggerResult::default());
                }
                generation = 0;
            }
            scraper.budget.divide_among(followed.len());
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
            let changed_function = self.registry.view().function(&id).cloned();
            let Some(function) = changed_function.filter(|function| function.spec.has_triggers())
            else {
                return id;
            };
            let Some(scale) = &function.spec.scale else {
                return id;
            };
            let changed = function.live.changed();
            let mut changed = pin!(changed);
            changed.as_mut().enable();
            let interval = scale.scrape_interval.unwrap_or(self.options.interval);
            if known
                .as_ref()
                .is_none_or(|(spec, _)| !Arc::ptr_eq(spec, &function.spec))
            {
                let memory = self
                    .reader
                    .share(&id, TriggerMemory::new(&id, scale, interval));
                known = Some((Arc::clone(&function.spec), memory));
            }
            let Some((_, memory)) = &known else { return id };
            let began = clock::now();
            if function.replicas_requested == 0 && !(scale.from_zero && memory.lock().has_sources())
            {
                function.live.publish_triggers(TriggerResult::default());
                memory.lock().set_limit(0);
                changed.await;
                continue;
            }
            let share = self.budget.share();
            memory.lock().set_limit(share.sample_bytes);
            self.scrape_all(self.targets(&function, scale, memory), memory, share)
                .await;
            let mut work = share.work;
            let result =
                memory
                    .lock()
                    .evaluate(&function, scale, Tick::of(clock::now()), &mut work);
            self.publish(&function, result);
            self.budget.throttle(share.work - work).await;
            tokio::time::sleep_until(began + interval).await;
        }
    }

    fn publish(&self, function: &Function, result: TriggerResult) {
        let differs = result
            .replicas
            .is_some_and(|replicas| replicas != function.replicas_requested);
        let replicas = result.replicas;
        let former = function.live.publish_triggers(result);
        if differs || former.replicas != replicas {
            self.wake.notify(function);
        }
    }

    /// Lists the pods and sources that a function's triggers read, and records those that they must
    /// not read.
    fn targets<'a>(
        &self,
        function: &'a Function,
        scale: &'a ScaleSpec,
        memory: &Mutex<TriggerMemory>,
    ) -> Vec<ScrapeTarget<'a>> {
        let mut memory = memory.lock();
        let reads_pods = !memory.metrics(None).is_empty();
        let pods = function
            .pods
            .iter()
            .filter(|pod| reads_pods && pod.is_ready())
            .filter_map(|pod| {
                let url = pod.direct_url.as_ref().or(pod.url.as_ref())?;
                Some(ScrapeTarget {
                    source: None,
                    pod: &pod.name,
                    url: pod_url(url, &function.spec.metrics)?,
                })
            });
        let mut targets: Vec<ScrapeTarget<'a>> = pods.collect();
        for source in &scale.sources {
            let name = Some(&*source.name);
            if function.id.namespace != self.options.namespace
                || function.spec.trust == Trust::Untrusted
            {
                let error = TriggerError::Unavailable(FOREIGN_SOURCE.to_owned());
                memory.record(name, "", Tick::of(clock::now()), Err(error));
            } else if !memory.metrics(name).is_empty() {
                targets.push(ScrapeTarget {
                    source: name,
                    pod: "",
                    url: source.url.clone(),
                });
            }
        }
        targets
    }

    /// Scrapes the targets of one function within its share.
    async fn scrape_all(
        &self,
        targets: Vec<ScrapeTarget<'_>>,
        memory: &Mutex<TriggerMemory>,
        share: TriggerShare,
    ) {
        let concurrency = targets.len().clamp(1, share.requests);
        let timeout = TIMEOUT
            .div_f64(targets.len().div_ceil(concurrency).max(1) as f64)
            .max(TIMEOUT_MIN);
        let mut running = FuturesUnordered::new();
        for target in targets {
            if running.len() == concurrency {
                running.next().await;
            }
            running.push(self.scrape(target, memory, share.sample_bytes / concurrency, timeout));
        }
        while running.next().await.is_some() {}
    }

    /// Scrapes one target with at most `bytes` of memory, and records the result at once.
    async fn scrape(
        &self,
        target: ScrapeTarget<'_>,
        memory: &Mutex<TriggerMemory>,
        bytes: usize,
        timeout: Duration,
    ) {
        let ScrapeTarget { source, pod, url } = target;
        let _permit = self.budget.requests.acquire().await;
        let metrics = memory.lock().metrics(source);
        let fetch = self.client.fetch(
            &url,
            source.is_some(),
            ScrapeParser::with_limit(&metrics, bytes),
            &self.budget,
        );
        let values = tokio::time::timeout(timeout, Box::pin(fetch)).await;
        let values = values
            .unwrap_or(Err(MetricsFetchError::Timeout(timeout)))
            .map_err(|error| {
                tracing::debug!(source, pod, %error, "failed to read metrics");
                match error {
                    MetricsFetchError::Content(ScrapeError::Full) => {
                        TriggerError::Full(SamplesFull)
                    }
                    error => TriggerError::Unavailable(error.to_string()),
                }
            });
        memory
            .lock()
            .record(source, pod, Tick::of(clock::now()), values);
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
    let scheme = if metrics.is_https || (url.is_https && address == url.address) {
        "https"
    } else {
        "http"
    };
    Uri::builder()
        .scheme(scheme)
        .authority(address.to_string())
        .path_and_query(&*metrics.path)
        .build()
        .ok()
}
