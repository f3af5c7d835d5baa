//! Cost of many functions: CPU time of the control thread per changed workload, time to decide a
//! cold start, and the size of `/metrics`.
//!
//! `cargo bench --bench functions`, or `-- 1000 20000` for other numbers of functions. The
//! orchestrator is scripted: nothing runs, so what remains is the gateway's own work. Linux only:
//! CPU times come from `/proc`.

#![expect(
    clippy::disallowed_methods,
    reason = "the spawned tasks end with the runtime of each measurement"
)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_dispatch::queue::stats::AsyncStats;
use slimfaas_dispatch::queue::worker::{QueueWorker, QueueWorkerOptions};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, ScaleError, Scaling};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::metrics::Instruments;
use slimfaas_proxy::TrafficStats;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use slimfaas_registry::{FunctionReport, Registry};
use slimfaas_scaler::decide::Reason;
use slimfaas_scaler::{Leadership, ScaleObserver, Scaler, WakeHandle};
use slimfaas_store::bodies::{self, Bodies};
use slimfaas_store::volume::Volume;
use slimfaas_store::{Storage, Store, StoreOptions};
use slimfaas_telemetry::metrics::Metrics;
use tokio::sync::{mpsc, watch};

const NAMESPACE: &str = "default";

const CHANGES: u32 = 100;

/// Interval between changes, long enough that no worker handles two in one pass.
const CHANGE_INTERVAL: Duration = Duration::from_millis(20);

const COLD_STARTS: usize = 100;

const ACTIVE_FUNCTIONS: usize = 100;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A fake orchestrator that accepts every scale request but never starts pods.
struct FakeOrchestrator {
    registry: Arc<Registry>,
    scaled: mpsc::UnboundedSender<()>,
}

impl Orchestrator for FakeOrchestrator {
    fn scale<'a>(
        &'a self,
        scaling: &'a Scaling,
    ) -> OrchestratorFuture<'a, std::result::Result<(), ScaleError>> {
        self.scaled
            .send(())
            .expect("the benchmark waits for scalings");
        self.registry
            .put(report(&scaling.function.name, scaling.to, &Arc::default()));
        Box::pin(std::future::ready(Ok(())))
    }

    fn dependency_ready(&self, _function: &FunctionId, _name: &Dependency) -> Option<bool> {
        None
    }
}

struct Noop;

impl ScaleObserver for Noop {
    fn decided(&self, _function: &FunctionId, _from: u32, _to: u32, _reason: &Reason) {}
}

impl Wake for Noop {
    fn called(&self, _function: &Function, _at: Tick) {}

    fn wake(&self, _function: &Function, _at: Tick) {}
}

fn report(name: &str, replicas: u32, spec: &Arc<FunctionSpec>) -> FunctionReport {
    FunctionReport {
        id: FunctionId::new(NAMESPACE, name),
        kind: WorkloadKind::Deployment,
        created: 0,
        spec: Arc::clone(spec),
        problems: Arc::default(),
        image: None,
        replicas_requested: replicas,
        autoscaler: None,
        workload: Default::default(),
        pods: Vec::new(),
    }
}

fn name(number: usize) -> String {
    format!("function-{number}")
}

/// Starts a queue worker on a single-node store in `dir`. It delivers nothing, but handles every
/// change of the registry, which is part of the measured cost.
async fn spawn_queue_worker(dir: &Path, registry: &Arc<Registry>) -> Result<()> {
    let no_peers = watch::Sender::new(Arc::from([])).subscribe();
    let name: Arc<str> = "node".into();
    let (store, store_worker, effects) =
        Store::new(StoreOptions::alone(&name, Storage::Volume(Volume::at(dir))))?;
    tokio::spawn(store_worker.run(Box::pin(std::future::pending())));
    store.role().wait_for(|role| role.leads).await?;

    // No request is ever queued, so bodies need neither disk space nor memory.
    let options = bodies::BodiesOptions {
        name,
        dir: dir.join("bodies"),
        quota: 0,
        store: store.clone(),
        client: None,
        peers: no_peers,
    };
    let (bodies, _) = Bodies::new(options);

    let stats = Arc::new(AsyncStats::new(&Instruments::default()));
    let worker = QueueWorker::new(QueueWorkerOptions {
        store,
        bodies,
        memory: Arc::new(slimfaas_proxy::budget::body::BodyMemory::new(0)),
        registry: Arc::clone(registry),
        wake: Arc::new(Noop),
        cores: Vec::new(),
        stats,
    });

    tokio::spawn(async move {
        // The triggers must live as long as the worker.
        let (_leaving_trigger, leaving) = drain::channel();
        let (_end_trigger, end) = drain::channel();
        worker.run(effects, leaving, end).await;
    });
    Ok(())
}

/// Returns the CPU time used by this thread.
fn cpu_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanos = stat.split(' ').next().ok_or("no schedstat")?.parse()?;
    Ok(Duration::from_nanos(nanos))
}

/// Returns this thread's mean CPU time per call of `change`.
async fn cpu_per(mut change: impl FnMut(u32)) -> Result<Duration> {
    let began = cpu_time()?;
    for number in 0..CHANGES {
        change(number);
        tokio::time::sleep(CHANGE_INTERVAL).await;
    }
    Ok((cpu_time()? - began) / CHANGES)
}

/// Starts the scaler, and returns a channel with one message for each scale request.
fn spawn_scaler(registry: &Arc<Registry>, wake: &WakeHandle) -> mpsc::UnboundedReceiver<()> {
    let (scaled, scalings) = mpsc::unbounded_channel();
    let orchestrator = Arc::new(FakeOrchestrator {
        registry: Arc::clone(registry),
        scaled,
    });

    let scaler = Scaler::new(
        Arc::clone(registry),
        orchestrator,
        Arc::new(Noop),
        Leadership::sole(),
        wake.clone(),
        false,
    );
    tokio::spawn(scaler.run(Box::pin(std::future::pending())));
    scalings
}

/// Returns the CPU time that the workers spend on a changed annotation.
async fn measure_change(registry: &Registry, functions: usize) -> Result<Duration> {
    /// Spreads the changes over the functions.
    const STRIDE: usize = 7;

    let idle = cpu_per(|_| {}).await?;
    let busy = cpu_per(|number| {
        let spec = Arc::new(FunctionSpec {
            idle_timeout: Duration::from_secs(u64::from(number) + 1),
            ..FunctionSpec::default()
        });
        let function = name(number as usize * STRIDE % functions);
        registry.put(report(&function, 0, &spec));
    })
    .await?;
    Ok(busy.saturating_sub(idle))
}

/// Returns the sorted times from a wake to its scale request.
async fn measure_cold_starts(
    registry: &Registry,
    wake: &WakeHandle,
    scalings: &mut mpsc::UnboundedReceiver<()>,
) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    for number in 0..COLD_STARTS {
        let function = registry
            .view()
            .route(&name(number))
            .cloned()
            .ok_or("the function is not in the registry")?;

        let began = clock::now();
        wake.wake(&function, Tick::of(began));
        scalings.recv().await.ok_or("the scaler has ended")?;
        times.push(clock::now().duration_since(began));

        tokio::time::sleep(CHANGE_INTERVAL).await;
    }
    times.sort();
    Ok(times)
}

/// Records one call with a cold start for each active function.
fn record_calls(registry: &Registry, stats: &TrafficStats) {
    let view = registry.view();
    let took = Duration::from_millis(3);
    for function in (0..ACTIVE_FUNCTIONS).filter_map(|number| view.route(&name(number))) {
        let cold_start = function.live.start.receipt(clock::now(), clock::now());
        stats.record_request(Some(function), &http::Method::GET, 200, took);
        stats.started_cold(function, &cold_start);
    }
}

/// Runs all measurements with this many functions, and prints one row of results.
#[expect(clippy::print_stdout, reason = "a benchmark's result")]
async fn measure(function_count: usize) -> Result<()> {
    let registry = Registry::new(NAMESPACE);
    let replicas = 0;
    let reports =
        (0..function_count).map(|number| report(&name(number), replicas, &Arc::default()));
    registry.update(reports.collect(), &[]);

    let wake = WakeHandle::default();
    let mut scalings = spawn_scaler(&registry, &wake);
    let dir = tempfile::tempdir()?;
    spawn_queue_worker(dir.path(), &registry).await?;
    // The workers' first pass over all functions is not measured.
    tokio::time::sleep(Duration::from_secs(1)).await;

    let change_cpu = measure_change(&registry, function_count).await?;
    let sorted_latencies = measure_cold_starts(&registry, &wake, &mut scalings).await?;
    let median_latency = sorted_latencies[COLD_STARTS / 2];
    let max_latency = sorted_latencies[COLD_STARTS - 1];

    let memory_limit = None;
    let metrics = Metrics::new(memory_limit, |_| true);
    let stats = TrafficStats::register(&metrics.instruments(), &registry);
    slimfaas_registry::metrics::register(&metrics.instruments(), &registry);
    record_calls(&registry, &stats);

    let render_start = clock::now();
    let text = metrics.render();
    let render_time = clock::now().duration_since(render_start);
    let metrics_kib = text.len() / 1024;

    println!(
        "{function_count:>9} {change_cpu:>12.1?} {median_latency:>12.1?} {max_latency:>12.1?} \
         {metrics_kib:>9} KiB {render_time:>10.1?}"
    );
    Ok(())
}

fn main() -> Result<()> {
    let numbers: Vec<usize> = std::env::args()
        .skip(1)
        .filter_map(|argument| argument.parse().ok())
        .collect();
    let numbers = if numbers.is_empty() {
        vec![100, 1_000, 10_000]
    } else {
        numbers
    };

    #[expect(clippy::print_stdout, reason = "a benchmark's result")]
    {
        println!("functions   CPU/change   cold start      slowest      /metrics    rendered");
    }
    for functions in numbers {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(measure(functions))?;
    }
    Ok(())
}
