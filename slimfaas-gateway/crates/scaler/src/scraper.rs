//! Scrapes the metrics that the triggers of `SlimFaas/Scale` name, and evaluates them. Only the
//! leader does; its scaler acts on the result. Queries and metrics are untrusted: the worker runs
//! on its own thread, within a `budget`.

mod budget;
mod fetch;
mod memory;
pub mod reader;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use http::Uri;
use parking_lot::Mutex;
use slimfaas_model::access::visibility::Trust;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_model::problem::Problem;
use slimfaas_model::scaling::trigger::TriggerResult;
use slimfaas_model::spec::{FunctionSpec, PodMetrics, ScaleSpec};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::workers;
use slimfaas_registry::Registry;
use slimfaas_registry::pod::Pod;
use slimfaas_registry::view::Function;
use tokio::task::JoinSet;

use crate::leadership::Leadership;
use crate::scraper::budget::{TriggerBudget, TriggerMember, TriggerShare};
use crate::scraper::fetch::{MetricsClient, MetricsFetchError, TIMEOUT};
use crate::scraper::memory::{MetricsOrigin, TriggerError, TriggerMemory};
use crate::scraper::reader::SampleReader;
use crate::triggers::samples::{SamplesFull, ScrapeError, ScrapeParser};
use crate::wake::WakeHandle;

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
    leadership: Leadership,
    wake: WakeHandle,
    options: ScraperOptions,
    client: MetricsClient,
    budget: TriggerBudget,
    reader: SampleReader,
}

/// A source or a pod.
struct ScrapeTarget<'a> {
    origin: MetricsOrigin<'a>,
    url: Uri,
}

/// One task for each function whose triggers are evaluated.
#[derive(Default)]
struct Evaluators {
    tasks: JoinSet<FunctionId>,
    functions: BTreeSet<FunctionId>,
    /// Registry generation up to which tasks were started.
    generation: u64,
}

impl Evaluators {
    /// Forgets a task that has ended because its function had no triggers any more.
    fn remove(&mut self, id: &FunctionId) {
        self.functions.remove(id);
        // The triggers may have come back meanwhile, so all functions are checked again.
        self.generation = 0;
    }
}

/// The state of a function's triggers, which is valid for one version of its annotations.
struct TriggerState {
    spec: Arc<FunctionSpec>,
    memory: Arc<Mutex<TriggerMemory>>,
}

/// Lists the triggers of a function whose queries cannot be parsed.
pub fn query_problems(function: &Function) -> Vec<Problem> {
    let Some(scale) = &function.spec.scale else {
        return Vec::new();
    };

    let mut problems = Vec::new();
    for (index, trigger) in scale.triggers.iter().enumerate() {
        if let Err(error) = memory::parse(&function.id, trigger) {
            let message = format!("correct Triggers[{index}].Query: {error}");
            problems.push(Problem::new("SlimFaas/Scale", message));
        }
    }
    problems
}

impl Scraper {
    /// Creates the worker.
    pub fn new(
        registry: Arc<Registry>,
        leadership: Leadership,
        wake: WakeHandle,
        options: ScraperOptions,
    ) -> Self {
        let client = MetricsClient::new(options.allows_loopback);
        let budget = TriggerBudget::new(options.sample_bytes);
        Self {
            registry,
            leadership,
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

    /// Evaluates triggers until `stop` resolves, while this gateway is the leader.
    pub fn run(self, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(self.run_until(stop))
    }

    async fn run_until(self, mut stop: BoxFuture<'static, ()>) {
        let mut leadership = self.leadership.clone();
        let mut changes = self.registry.changes();
        let mut evaluators = Evaluators::default();
        let scraper = Arc::new(self);

        loop {
            // This precedes the read of the registry, so that no later change is missed.
            changes.mark_unchanged();
            if leadership.is_leader() {
                scraper.start_evaluators(&mut evaluators);
            } else if !evaluators.functions.is_empty() {
                scraper.stop_evaluators(&mut evaluators).await;
            }

            tokio::select! {
                biased; // a stream of changes must not delay the shutdown
                () = &mut stop => return,
                () = leadership.changed() => {}
                Some(task_result) = evaluators.tasks.join_next() => {
                    if let Some(id) = workers::unless_panicked(task_result) {
                        evaluators.remove(&id);
                    }
                }
                _ = changes.changed() => {}
            }
        }
    }

    /// Starts a task for each changed function that has triggers and no task yet.
    fn start_evaluators(self: &Arc<Self>, evaluators: &mut Evaluators) {
        let changed = self.registry.changed_since(&mut evaluators.generation);
        let view = self.registry.view();
        let changed =
            changed.unwrap_or_else(|| view.iter().map(|function| function.id.clone()).collect());

        for function in changed.iter().filter_map(|id| view.function(id)) {
            let id = &function.id;
            if function.plan.load.has_triggers && !evaluators.functions.contains(id) {
                evaluators.functions.insert(id.clone());
                let member = self.budget.join(&id.namespace);
                evaluators
                    .tasks
                    .spawn(Arc::clone(self).evaluate_function(id.clone(), member));
            }
        }
    }

    /// Stops all tasks, and withdraws their results.
    async fn stop_evaluators(&self, evaluators: &mut Evaluators) {
        let mut stopped = std::mem::take(evaluators);
        stopped.tasks.shutdown().await;

        let view = self.registry.view();
        for function in stopped.functions.iter().filter_map(|id| view.function(id)) {
            function.live.publish_triggers(TriggerResult::default());
        }
    }

    fn function_with_triggers(&self, id: &FunctionId) -> Option<Arc<Function>> {
        let view = self.registry.view();
        view.function(id)
            .filter(|function| function.plan.load.has_triggers)
            .cloned()
    }

    /// Evaluates one function's triggers periodically. Returns its id once it has no triggers.
    async fn evaluate_function(
        self: Arc<Self>,
        id: FunctionId,
        member: TriggerMember,
    ) -> FunctionId {
        let mut previous_state: Option<TriggerState> = None;
        while let Some(function) = self.function_with_triggers(&id)
            && let Some(scale) = &function.spec.scale
        {
            // Subscribe first, so that a change during this iteration ends the wait below.
            let mut function_changed = pin!(function.live.changed());
            function_changed.as_mut().enable();

            // New annotations invalidate the samples and the scaling history.
            let state = match previous_state.take() {
                Some(state) if Arc::ptr_eq(&state.spec, &function.spec) => state,
                _ => self.new_state(&function, scale),
            };
            let memory = &state.memory;

            // Without pods, only external sources have metrics.
            let can_start_function = scale.from_zero && memory.lock().has_external_sources();
            if function.replicas_requested > 0 || can_start_function {
                let next_round = clock::now() + self.interval(scale);
                let share = self.budget.share(&member);
                self.run_round(&function, scale, memory, share).await;
                tokio::time::sleep_until(next_round).await;
            } else {
                // There is nothing to scrape until the function wakes, so its result and its memory
                // budget are withdrawn.
                function.live.publish_triggers(TriggerResult::default());
                memory.lock().set_limit(0);
                function_changed.await;
            }
            previous_state = Some(state);
        }
        id
    }

    fn interval(&self, scale: &ScaleSpec) -> Duration {
        scale.scrape_interval.unwrap_or(self.options.interval)
    }

    fn new_state(&self, function: &Function, scale: &ScaleSpec) -> TriggerState {
        let memory = TriggerMemory::new(&function.id, scale, self.interval(scale));
        TriggerState {
            spec: Arc::clone(&function.spec),
            memory: self.reader.share(&function.id, memory),
        }
    }

    /// Scrapes and evaluates a function's triggers once, within its share of the budget.
    async fn run_round(
        &self,
        function: &Function,
        scale: &ScaleSpec,
        memory: &Mutex<TriggerMemory>,
        share: TriggerShare<'_>,
    ) {
        memory.lock().set_limit(share.sample_bytes);
        let targets = self.targets(function, scale, &mut memory.lock());
        self.scrape_all(function, targets, memory, share).await;

        let now = Tick::of(clock::now());
        let mut work_left = share.work;
        let result = memory.lock().evaluate(function, scale, now, &mut work_left);
        self.publish(function, result);

        self.budget.throttle(share.work - work_left).await;
    }

    /// Publishes a result, and notifies the scaler if it may have to act.
    fn publish(&self, function: &Function, result: TriggerResult) {
        let wanted = result.replicas;
        let previous = function.live.publish_triggers(result);

        let is_unmet = wanted.is_some_and(|replicas| replicas != function.replicas_requested);
        if is_unmet || previous.replicas != wanted {
            self.wake.notify(function);
        }
    }

    /// Lists the pods and sources that a function's triggers read. Records an error for each source
    /// if the function may not have any.
    fn targets<'a>(
        &self,
        function: &'a Function,
        scale: &'a ScaleSpec,
        memory: &mut TriggerMemory,
    ) -> Vec<ScrapeTarget<'a>> {
        let mut targets = pod_targets(function, memory);

        // The gateway fetches sources under its own network policies, not the function's.
        let may_have_sources = function.id.namespace == self.options.namespace
            && function.spec.trust != Trust::Untrusted;
        for source in &scale.sources {
            let origin = MetricsOrigin::Source(&source.name);
            if !may_have_sources {
                let error = TriggerError::Unavailable(FOREIGN_SOURCE.to_owned());
                memory.record(origin, Tick::of(clock::now()), Err(error));
            } else if !memory.metrics(origin.source()).is_empty() {
                let url = source.url.clone();
                targets.push(ScrapeTarget { origin, url });
            }
        }
        targets
    }

    /// Scrapes the targets of one function within its share.
    async fn scrape_all(
        &self,
        function: &Function,
        targets: Vec<ScrapeTarget<'_>>,
        memory: &Mutex<TriggerMemory>,
        share: TriggerShare<'_>,
    ) {
        let concurrency = targets.len().clamp(1, share.requests);
        let batches = targets.len().div_ceil(concurrency).max(1);
        let timeout = TIMEOUT.div_f64(batches as f64).max(TIMEOUT_MIN);

        let mut running = FuturesUnordered::new();
        for target in targets {
            if running.len() == concurrency {
                running.next().await;
            }
            running.push(async move {
                // The wait for the permit does not count towards `timeout`.
                let _permit = share.namespace_requests.acquire().await;
                if !self.is_current(function, &target) {
                    return;
                }

                let bytes_max = share.sample_bytes / concurrency;
                self.scrape(target, memory, bytes_max, timeout).await;
            });
        }
        while running.next().await.is_some() {}
    }

    /// Returns whether a target still belongs to its function. Slow scrapes can make a round last for
    /// minutes, after which another tenant's pod may have the address.
    fn is_current(&self, function: &Function, target: &ScrapeTarget<'_>) -> bool {
        let Some(name) = target.origin.pod() else {
            return true;
        };
        let view = self.registry.view();
        let Some(current) = view.function(&function.id) else {
            return false;
        };

        let mut ready_pods = current.pods.iter().filter(|pod| pod.is_ready());
        ready_pods
            .find(|pod| &*pod.name == name)
            .and_then(|pod| pod_target(pod, &function.spec.metrics))
            .is_some_and(|listed| listed.url == target.url)
    }

    /// Scrapes one target with at most `bytes_max` of memory, and records the result at once.
    async fn scrape(
        &self,
        target: ScrapeTarget<'_>,
        memory: &Mutex<TriggerMemory>,
        bytes_max: usize,
        timeout: Duration,
    ) {
        let ScrapeTarget { origin, url } = target;
        let metric_names = memory.lock().metrics(origin.source());
        let parser = ScrapeParser::with_limit(&metric_names, bytes_max);
        let fetch = self.client.fetch(&url, origin, parser, &self.budget);
        let result = tokio::time::timeout(timeout, Box::pin(fetch))
            .await
            .unwrap_or(Err(MetricsFetchError::Timeout(timeout)));
        if let Err(error) = &result {
            let pod = origin.pod().unwrap_or_default();
            tracing::debug!(source = origin.source(), pod, %error, "failed to read metrics");
        }

        let now = Tick::of(clock::now());
        let result = result.map_err(trigger_error);
        memory.lock().record(origin, now, result);
    }
}

fn trigger_error(error: MetricsFetchError) -> TriggerError {
    match error {
        MetricsFetchError::Content(ScrapeError::Full) => TriggerError::Full(SamplesFull),
        error => TriggerError::Unavailable(error.to_string()),
    }
}

/// Lists the function's ready pods, if a trigger reads their metrics.
fn pod_targets<'a>(function: &'a Function, memory: &TriggerMemory) -> Vec<ScrapeTarget<'a>> {
    let pod_metrics = memory.metrics(None);
    if pod_metrics.is_empty() {
        return Vec::new();
    }

    let ready_pods = function.pods.iter().filter(|pod| pod.is_ready());
    ready_pods
        .filter_map(|pod| pod_target(pod, &function.spec.metrics))
        .collect()
}

fn pod_target<'a>(pod: &'a Pod, metrics: &PodMetrics) -> Option<ScrapeTarget<'a>> {
    let url = pod.direct_url.as_ref().or(pod.url.as_ref())?;
    Some(ScrapeTarget {
        origin: MetricsOrigin::Pod(&pod.name),
        url: pod_url(url, metrics)?,
    })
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
    let is_tls_port = url.is_https && address == url.address;
    let scheme = if metrics.is_https || is_tls_port {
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

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use slimfaas_config::annotations;
    use slimfaas_model::function::WorkloadKind;
    use slimfaas_registry::FunctionReport;
    use slimfaas_registry::pod::PodState;

    use super::*;

    /// Publishes a function whose trigger reads the metrics of `pods`.
    fn put_function(registry: &Registry, pods: Vec<Pod>) -> Arc<Function> {
        let scale = r#"{"Triggers":[{"MetricName":"rps","Query":"sum(rps)","Threshold":10}]}"#;
        let given = [("SlimFaas/Function", "true"), ("SlimFaas/Scale", scale)];
        let given = given.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let (mut spec, _problems) = annotations::parse(&given.into_iter().collect());
        spec.metrics.is_on = true;

        let id = FunctionId::new("shop", "cart");
        registry.put(FunctionReport {
            id: id.clone(),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(spec),
            problems: Arc::default(),
            image: None,
            replicas_requested: 1,
            autoscaler: None,
            workload: Default::default(),
            pods,
        });
        Arc::clone(registry.view().function(&id).unwrap())
    }

    #[tokio::test]
    async fn a_pod_that_has_left_during_a_round_is_not_scraped() {
        let next_owner = TcpListener::bind("127.0.0.1:0").unwrap();
        next_owner.set_nonblocking(true).unwrap();
        let address = Address::Socket(next_owner.local_addr().unwrap());
        let pod = Pod {
            name: "cart-0".into(),
            url: Some(BaseUrl::http(address)),
            direct_url: None,
            instance: Default::default(),
            state: PodState::Ready,
            message: None,
        };
        let registry = Registry::new("shop");
        let function = put_function(&registry, vec![pod]);

        let interval = Duration::from_secs(5);
        let options = ScraperOptions {
            namespace: "shop".into(),
            interval,
            sample_bytes: 1 << 20,
            allows_loopback: true,
        };
        let wake = WakeHandle::default();
        let scraper = Scraper::new(Arc::clone(&registry), Leadership::sole(), wake, options);
        let scale = function.spec.scale.as_ref().unwrap();
        let mut memory = TriggerMemory::new(&function.id, scale, interval);
        let targets = scraper.targets(&function, scale, &mut memory);
        assert!(scraper.is_current(&function, &targets[0]));

        put_function(&registry, Vec::new());
        let member = scraper.budget.join(&function.id.namespace);
        let share = scraper.budget.share(&member);
        let memory = Mutex::new(memory);
        Box::pin(scraper.scrape_all(&function, targets, &memory, share)).await;

        assert!(next_owner.accept().is_err());
    }
}
