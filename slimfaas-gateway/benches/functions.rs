//! Cost of many functions: CPU time of the control thread per changed workload, time to decide a
//! cold start, and the size of `/metrics`.
//!
//! `cargo bench --bench functions`, or `-- 1000 20000` for other numbers of functions. The cluster
//! is scripted: nothing runs, so what remains is the gateway's own work. Linux only: CPU times come
//! from `/proc`.

#![expect(
    clippy::disallowed_methods,
    reason = "the spawned tasks end with the runtime of each measurement"
)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_gateway::queue::stats::AsyncStats;
use slimfaas_gateway::queue::worker::QueueWorker;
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
use slimfaas_scaler::{Authority, ScaleObserver, Scaler, WakeHandle};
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

/// A fake cluster that accepts every scale request but never starts pods.
struct FakeOrchestrator {
    registry: Arc<Registry>,
    scaled: mpsc::UnboundedSender<()>,
}

impl Orchestrator for FakeOrchestrator {
    fn scale<'a>(
        &'a self,
        scaling: &'a Scaling,
    ) -> OrchestratorFuture<'a, std::result::Result<(), ScaleError>> {
        let closed = self.scaled.send(()).is_err();
        assert!(!closed, "the benchmark waits for scalings");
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
        pods: Vec::new(),
    }
}

fn name(number: usize) -> String {
    format!("function-{number}")
}

async fn spawn_queue_worker(dir: &Path, registry: &Arc<Registry>) -> Result<()> {
    let peers = watch::Sender::new(Arc::from([])).subscribe();
    let name: Arc<str> = "node".into();
    let (store, running, effects) =
        Store::new(StoreOptions::alone(&name, Storage::Volume(Volume::at(dir))))?;
    tokio::spawn(running.run(std::future::pending()));
    store.role().wait_for(|role| role.leads).await?;
    let options = bodies::BodiesOptions {
        name,
        dir: dir.join("bodies"),
        quota: 0,
        store: store.clone(),
        client: None,
        peers,
    };
    let bodies = Bodies::new(options).0;
    let stats = Arc::new(AsyncStats::new(&Instruments::default()));
    let worker = QueueWorker::new(
        store,
        bodies,
        Arc::new(slimfaas_proxy::budget::body::BodyMemory::new(0)),
        Arc::clone(registry),
        Arc::new(Noop),
        Vec::new(),
        stats,
    );
    tokio::spawn(async move {
        // The triggers must live as long as the worker.
        let ((_leaving, leaving), (_end, end)) = (drain::channel(), drain::channel());
        worker.run(effects, leaving, end).await;
    });
    Ok(())
}

/// Returns the CPU time used by this thread.
fn cpu_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(Duration::from_nanos(
        stat.split(' ').next().ok_or("no schedstat")?.parse()?,
    ))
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

async fn measure(functions: usize) -> Result<()> {
    let registry = Registry::new(NAMESPACE);
    registry.update(
        (0..functions)
            .map(|number| report(&name(number), 0, &Arc::default()))
            .collect(),
        &[],
    );
    let (scaled, mut scalings) = mpsc::unbounded_channel();
    let cluster = Arc::new(FakeOrchestrator {
        registry: Arc::clone(&registry),
        scaled,
    });
    let wake = WakeHandle::default();
    let scaler = Scaler::new(
        Arc::clone(&registry),
        cluster,
        Arc::new(Noop),
        Authority::sole(),
        wake.clone(),
        false,
    );
    tokio::spawn(scaler.run(std::future::pending()));
    let dir = tempfile::tempdir()?;
    spawn_queue_worker(dir.path(), &registry).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;

    let idle = cpu_per(|_| {}).await?;
    let change = cpu_per(|number| {
        let spec = FunctionSpec {
            idle_timeout: Duration::from_secs(u64::from(number) + 1),
            ..FunctionSpec::default()
        };
        registry.put(report(
            &name(number as usize * 7 % functions),
            0,
            &Arc::new(spec),
        ));
    });
    let change = change.await?.saturating_sub(idle);

    let mut decisions = Vec::new();
    for number in 0..COLD_STARTS {
        let function = Arc::clone(
            registry
                .view()
                .route(&name(number))
                .ok_or("the function is in the registry")?,
        );
        let began = clock::now();
        wake.wake(&function, Tick::of(began));
        scalings.recv().await.ok_or("the scaler has ended")?;
        decisions.push(clock::now().duration_since(began));
        tokio::time::sleep(CHANGE_INTERVAL).await;
    }
    decisions.sort();

    let view = registry.view();
    let metrics = Metrics::new(None, |_| true);
    let stats = TrafficStats::register(&metrics.instruments());
    slimfaas_registry::metrics::register(&metrics.instruments(), &registry);
    for function in (0..ACTIVE_FUNCTIONS).filter_map(|number| view.route(&name(number))) {
        stats.ended(
            Some(function),
            &http::Method::GET,
            200,
            Duration::from_millis(3),
        );
        stats.started_cold(
            function,
            &function.live.start.receipt(clock::now(), clock::now()),
        );
    }
    let began = clock::now();
    let text = metrics.render();
    let rendered = clock::now().duration_since(began);
    #[expect(clippy::print_stdout, reason = "a benchmark's result")]
    {
        println!(
            "{functions:>9} {change:>12.1?} {:>12.1?} {:>12.1?} {:>9} KiB {rendered:>10.1?}",
            decisions[COLD_STARTS / 2],
            decisions[COLD_STARTS - 1],
            text.len() >> 10,
        );
    }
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
