//! The worker against an orchestrator in memory, on paused time: every instant asserted here is
//! exact.

mod groups;
mod mornings;

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use parking_lot::Mutex;
use slimfaas_model::function::WorkloadKind;
use slimfaas_model::scaling::autoscaler::Autoscaler;
use slimfaas_model::scaling::freeze::FreezeState;
use slimfaas_model::scaling::schedule::Schedule;
use slimfaas_model::scaling::workload::{GitOpsTool, WorkloadState};
use slimfaas_model::spec::{Dependency, FunctionSpec, Pause};
use slimfaas_orchestrator::OrchestratorFuture;
use slimfaas_registry::FunctionReport;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::view::{Address, BaseUrl, Function};
use slimfaas_registry::wake::Wake;
use tokio::task;

use super::*;
use crate::agenda::dependency_problems;

/// An orchestrator that records scale requests; pods start only when a test says so.
struct MemoryOrchestrator {
    registry: Arc<Registry>,
    began: Instant,
    /// Scale requests so far: milliseconds since the start, function, replicas.
    asked: Mutex<Vec<(u64, String, u32)>>,
    /// Number of scale requests still to refuse.
    refusals: AtomicU32,
    /// The fault to inject when the named function is scaled.
    fault: Option<(&'static str, ScaleFault)>,
    /// Readiness of the dependencies that are not functions.
    others: Mutex<BTreeMap<String, bool>>,
    /// The autoscaler of all functions.
    autoscaler: Mutex<Option<Arc<Autoscaler>>>,
    workloads: Mutex<BTreeMap<&'static str, WorkloadState>>,
    /// The names of the running Jobs.
    jobs: Mutex<Vec<&'static str>>,
}

#[derive(Clone, Copy)]
enum ScaleFault {
    Unsupported,
    Panics,
    /// Accepts after this time.
    Slow(Duration),
    /// Accepts the request without applying it.
    Ignores,
}

impl Orchestrator for MemoryOrchestrator {
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        let name = &*scaling.function.name;
        let at = slimfaas_model::time::duration::millis(clock::now() - self.began);
        self.asked.lock().push((at, name.to_owned(), scaling.to));

        let fault = self.fault.filter(|(faulty, _)| *faulty == name);
        Box::pin(async move {
            match fault {
                Some((_, ScaleFault::Unsupported)) => return Err(ScaleError::Unsupported),
                Some((_, ScaleFault::Panics)) => panic!("as asked"),
                Some((_, ScaleFault::Slow(time))) => tokio::time::sleep(time).await,
                Some((_, ScaleFault::Ignores)) => return Ok(()),
                None => {}
            }

            if self.refusals.load(Ordering::SeqCst) > 0 {
                self.refusals.fetch_sub(1, Ordering::SeqCst);
                return Err(ScaleError::Refused("quota".to_owned()));
            }

            self.put(name, scaling.to, 0);
            Ok(())
        })
    }

    fn dependency_ready(&self, _function: &FunctionId, name: &Dependency) -> Option<bool> {
        let (Dependency::Workload(name) | Dependency::Process(name)) = name;
        self.others.lock().get(name).copied()
    }

    fn is_running_job(&self, job: &FunctionId) -> bool {
        self.jobs.lock().contains(&&*job.name)
    }
}

impl MemoryOrchestrator {
    fn put(&self, name: &str, requested: u32, ready: u32) {
        let function = self.function(name);
        self.report(name, &function.spec, requested, ready);
    }

    fn report(&self, name: &str, spec: &Arc<FunctionSpec>, requested: u32, ready: u32) {
        let mut pods: Vec<Pod> = (0..requested)
            .map(|number| starting_pod(name, number))
            .collect();
        for pod in &mut pods[..ready as usize] {
            pod.state = PodState::Ready;
        }

        self.registry.put(FunctionReport {
            id: FunctionId::new("default", name),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::clone(spec),
            problems: Arc::new([]),
            image: None,
            replicas_requested: requested,
            autoscaler: self.autoscaler.lock().clone(),
            workload: self.workloads.lock().get(name).cloned().unwrap_or_default(),
            pods,
        });
    }

    fn function(&self, name: &str) -> Arc<Function> {
        let view = self.registry.view();
        Arc::clone(
            view.function_or_member(view.own_namespace(), name)
                .expect("a function of the test"),
        )
    }

    fn requested(&self, name: &str) -> u32 {
        self.function(name).replicas_requested
    }
}

fn starting_pod(function: &str, number: u32) -> Pod {
    Pod {
        name: format!("{function}-{number}").into(),
        url: Some(BaseUrl::http(Address::Socket(([127, 0, 0, 1], 1).into()))),
        direct_url: None,
        instance: Default::default(),
        state: PodState::Starting,
        message: None,
    }
}

#[derive(Default)]
struct Counts {
    passes: AtomicUsize,
    refusals: AtomicUsize,
    abandoned: AtomicUsize,
    requested: Mutex<Vec<String>>,
    decided: Mutex<Vec<String>>,
}

impl ScaleObserver for Counts {
    fn requested(&self, function: &FunctionId, from: u32, to: u32, reason: &Reason) {
        self.requested
            .lock()
            .push(format!("{} {from} -> {to} {reason}", function.name));
    }

    fn abandoned(&self, _function: &FunctionId) {
        self.abandoned.fetch_add(1, Ordering::Relaxed);
    }

    fn decided(&self, function: &FunctionId, from: u32, to: u32, reason: &Reason) {
        self.decided
            .lock()
            .push(format!("{} {from} -> {to} {reason}", function.name));
    }

    fn refused(&self, _function: &FunctionId, _error: &ScaleError) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }

    fn passed(&self, _functions: usize, _took: Duration) {
        self.passes.fetch_add(1, Ordering::Relaxed);
    }
}

/// A running scaler, which stops when dropped.
struct Running {
    orchestrator: Arc<MemoryOrchestrator>,
    counts: Arc<Counts>,
    wake: WakeHandle,
    worker: JoinSet<()>,
    stop: tokio::sync::oneshot::Sender<()>,
}

const IDLE: Duration = Duration::from_secs(60);

/// An instant at which the wall clock of UTC shows 11:59:00.
const WALL_START: &str = "2026-06-01T11:59:00Z";

fn spec(depends_on: &str) -> FunctionSpec {
    let depends_on = depends_on
        .split_whitespace()
        .map(|name| Dependency::Workload(name.to_owned()))
        .collect();
    FunctionSpec {
        idle_timeout: IDLE,
        depends_on,
        ..FunctionSpec::default()
    }
}

fn with_minimum(replicas_min: u32, depends_on: &str) -> FunctionSpec {
    FunctionSpec {
        replicas_min,
        ..spec(depends_on)
    }
}

fn starting_with(replicas_at_start: u32) -> FunctionSpec {
    FunctionSpec {
        replicas_at_start,
        ..spec("")
    }
}

fn start(functions: &[(&str, FunctionSpec)]) -> Running {
    start_with_fault(functions, None)
}

fn start_with_fault(
    functions: &[(&str, FunctionSpec)],
    fault: Option<(&'static str, ScaleFault)>,
) -> Running {
    let registry = Registry::new("default");
    let began = clock::now();
    let orchestrator = Arc::new(MemoryOrchestrator {
        registry: Arc::clone(&registry),
        began,
        asked: Mutex::default(),
        jobs: Mutex::default(),
        refusals: AtomicU32::new(0),
        fault,
        others: Mutex::default(),
        autoscaler: Mutex::default(),
        workloads: Mutex::default(),
    });
    for (name, spec) in functions {
        orchestrator.report(name, &Arc::new(spec.clone()), 0, 0);
    }

    let counts = Arc::new(Counts::default());
    let observer: Arc<dyn ScaleObserver> = Arc::<Counts>::clone(&counts);
    let mut scaler = Scaler::new(
        registry,
        Arc::<MemoryOrchestrator>::clone(&orchestrator),
        observer,
        Leadership::sole(),
        WakeHandle::default(),
        false,
    );
    let wall_start: DateTime<Utc> = WALL_START.parse().expect("an instant");
    scaler.wall_clock = Box::new(move || wall_start + clock::now().duration_since(began));
    let wake = scaler.wake.clone();

    let (stop, stopped) = tokio::sync::oneshot::channel();
    let mut worker = JoinSet::new();
    worker.spawn(scaler.run(Box::pin(async move {
        stopped.await.unwrap_or_default();
    })));

    Running {
        orchestrator,
        counts,
        wake,
        worker,
        stop,
    }
}

impl Running {
    async fn stop(mut self) {
        self.stop.send(()).expect("the worker waits for it");
        let ended = self.worker.join_next().await.expect("one worker");
        ended.expect("no panic");
    }

    /// Sets the readiness of each dependency that is not a function.
    fn set_workloads(&self, readiness: &[(&str, bool)]) {
        let mut others = self.orchestrator.others.lock();
        for (name, is_ready) in readiness {
            others.insert((*name).to_owned(), *is_ready);
        }
    }

    /// Checks the scale requests since the previous check.
    #[track_caller]
    fn check_asked(&self, expected: &[(u64, &str, u32)]) {
        let asked = std::mem::take(&mut *self.orchestrator.asked.lock());
        let actual: Vec<_> = asked
            .iter()
            .map(|(at, name, to)| (*at, name.as_str(), *to))
            .collect();
        assert_eq!(actual, expected);
    }

    /// Records the start of a call as the proxy does, waking the scaler only if it asked for that.
    fn call(&self, name: &str) {
        self.wake
            .called(&self.orchestrator.function(name), Tick::of(clock::now()));
    }

    fn has_conflict(&self, name: &str) -> bool {
        self.orchestrator
            .function(name)
            .live
            .decision()
            .conflict
            .is_some()
    }

    fn passes(&self) -> usize {
        self.counts.passes.load(Ordering::Relaxed)
    }

    #[track_caller]
    fn check_decided(&self, expected: &[&str]) {
        assert_eq!(*self.counts.decided.lock(), expected);
    }
}

/// Sleeps until `millis` after the start.
async fn at(running: &Running, millis: u64) {
    tokio::time::sleep_until(running.orchestrator.began + Duration::from_millis(millis)).await;
}

#[tokio::test(start_paused = true)]
async fn fifty_calls_at_once_scale_once() {
    let running = start(&[("a", spec(""))]);
    at(&running, 100).await;

    let function = running.orchestrator.function("a");
    for _call in 0..50 {
        function.live.calls.waiting.enter();
        running.wake.wake(&function, Tick::of(clock::now()));
        task::yield_now().await;
    }

    at(&running, 200).await;
    running.check_asked(&[(100, "a", 1)]);
    running.check_decided(&["a 0 -> 1 waiting_requests"]);
}

#[tokio::test(start_paused = true)]
async fn scales_down_exactly_at_the_deadline() {
    let running = start(&[("a", starting_with(2))]);
    at(&running, 1_000).await;
    running.call("a");
    at(&running, 1_500).await;
    running.orchestrator.put("a", 2, 2);

    // Calls to a function that is up do not reach the scaler; they move the deadline all the same.
    at(&running, 31_007).await;
    let passes = running.passes();
    running.call("a");
    at(&running, 61_000 - 1).await;
    assert_eq!(running.passes(), passes);

    at(&running, 91_006).await;
    assert_eq!(running.orchestrator.requested("a"), 2);
    at(&running, 91_010).await;
    running.check_asked(&[(1_000, "a", 2), (91_007, "a", 0)]);
    running.check_decided(&["a 0 -> 2 call", "a 2 -> 0 idle"]);
}

#[tokio::test(start_paused = true)]
async fn never_scales_down_during_a_long_request() {
    let running = start(&[("a", spec(""))]);
    at(&running, 1_000).await;
    running.call("a");
    let live = Arc::clone(&running.orchestrator.function("a").live);
    live.calls.in_flight.enter();
    at(&running, 1_001).await;
    running.orchestrator.put("a", 1, 1);

    at(&running, 500_123).await;
    live.calls.in_flight.leave();
    running.call("a");

    at(&running, 700_000).await;
    running.check_asked(&[(1_000, "a", 1), (560_123, "a", 0)]);
}

#[tokio::test(start_paused = true)]
async fn a_start_gets_the_startup_limit_of_its_workload() {
    for (limit, granted) in [(30, 600), (3_600, 3_600), (u64::from(u32::MAX), 86_400)] {
        let running = start(&[("a", spec(""))]);
        let state = WorkloadState {
            startup_limit: Some(Duration::from_secs(limit)),
            ..WorkloadState::default()
        };
        running.orchestrator.workloads.lock().insert("a", state);

        // The pod never becomes ready, and the caller has given up.
        at(&running, 1_000).await;
        running.call("a");

        let stopped_at = (1 + granted + IDLE.as_secs()) * 1_000;
        at(&running, stopped_at + 1_000).await;
        running.check_asked(&[(1_000, "a", 1), (stopped_at, "a", 0)]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_hour_costs_nothing() {
    let names: Vec<String> = (0..20).map(|number| format!("f{number}")).collect();
    let functions: Vec<_> = names.iter().map(|name| (&**name, spec("f0"))).collect();
    let running = start(&functions);

    at(&running, 100).await;
    // The first pass, and one after it subscribed to calls.
    assert_eq!(running.passes(), 2);

    at(&running, 3_600_100).await;
    assert_eq!(running.passes(), 2);
    running.check_asked(&[]);
}

#[tokio::test(start_paused = true)]
async fn a_minimum_is_started_at_once_and_kept() {
    let running = start(&[("a", with_minimum(2, ""))]);
    at(&running, 3_600_000).await;
    running.check_asked(&[(0, "a", 2)]);
    running.check_decided(&["a 0 -> 2 replicas_min"]);
}

#[tokio::test(start_paused = true)]
async fn a_chain_starts_from_its_end() {
    let running = start(&[("a", spec("b")), ("b", spec("c")), ("c", spec(""))]);
    at(&running, 1_000).await;
    running.call("a");
    at(&running, 2_000).await;
    running.check_asked(&[(1_000, "c", 1)]);

    running.orchestrator.put("c", 1, 1);
    at(&running, 3_000).await;
    running.check_asked(&[(2_000, "b", 1)]);

    running.orchestrator.put("b", 1, 1);
    at(&running, 4_000).await;
    running.check_asked(&[(3_000, "a", 1)]);

    running.orchestrator.put("a", 1, 1);
    // A function goes down a timeout after its last use; being waited for by a starting dependent
    // is one.
    at(&running, 200_000).await;
    running.check_asked(&[(64_000, "a", 0), (64_000, "b", 0), (64_000, "c", 0)]);
    running.check_decided(&[
        "c 0 -> 1 dependent_waiting default/a",
        "b 0 -> 1 dependent_waiting default/a",
        "a 0 -> 1 call",
        "a 1 -> 0 idle",
        "b 1 -> 0 idle",
        "c 1 -> 0 idle",
    ]);
}

#[tokio::test(start_paused = true)]
async fn a_dependency_slower_than_its_timeout_is_not_given_up() {
    let slow = FunctionSpec {
        idle_timeout: Duration::from_secs(5),
        ..spec("")
    };
    let running = start(&[("a", spec("b")), ("b", slow)]);

    at(&running, 1_000).await;
    running.call("a");
    at(&running, 40_000).await;
    running.check_asked(&[(1_000, "b", 1)]);

    running.orchestrator.put("b", 1, 1);
    at(&running, 41_000).await;
    running.check_asked(&[(40_000, "a", 1)]);

    running.orchestrator.put("a", 1, 1);
    at(&running, 50_000).await;
    running.check_asked(&[(46_000, "b", 0)]);
}

#[tokio::test(start_paused = true)]
async fn a_dependent_waits_for_no_replica_that_the_gateway_would_not_add() {
    let hpa = Autoscaler {
        name: "b".into(),
        is_keda: false,
        replicas_min: 1,
    };
    let cases = [
        (None, None, ("b", 3)),
        (Some(Arc::new(hpa)), None, ("a", 1)),
        (None, Some(Pause::Up), ("a", 1)),
    ];

    for (autoscaler, pause, (scaled, replicas)) in cases {
        let dependency = FunctionSpec {
            pause,
            ..starting_with(3)
        };
        let running = start(&[("a", spec("b")), ("b", dependency)]);
        *running.orchestrator.autoscaler.lock() = autoscaler;
        running.orchestrator.put("b", 1, 1);

        at(&running, 1_000).await;
        running.call("a");
        at(&running, 2_000).await;
        running.check_asked(&[(1_000, scaled, replicas)]);
    }
}

#[tokio::test(start_paused = true)]
async fn call_to_a_running_function_wakes_its_dependencies() {
    let soon_idle = FunctionSpec {
        idle_timeout: Duration::from_secs(5),
        ..spec("")
    };
    let any = FunctionSpec {
        wakes_with_any: true,
        ..soon_idle.clone()
    };
    let running = start(&[("a", spec("b")), ("any", any), ("b", soon_idle)]);
    running.orchestrator.put("b", 1, 1);
    running.orchestrator.put("a", 1, 1);

    at(&running, 1_000).await;
    running.call("a");
    at(&running, 1_500).await;
    running.orchestrator.put("any", 1, 1);

    at(&running, 10_000).await;
    running.check_asked(&[(1_000, "any", 1), (6_000, "b", 0), (6_500, "any", 0)]);

    // Only the call is noted, as for any request to a function that is up.
    at(&running, 20_000).await;
    running.call("a");
    at(&running, 21_000).await;
    running.check_asked(&[(20_000, "any", 1), (20_000, "b", 1)]);
}

#[tokio::test(start_paused = true)]
async fn functions_in_a_cycle_start() {
    let running = start(&[("a", spec("b")), ("b", spec("c")), ("c", spec("a"))]);
    at(&running, 1_000).await;
    running.call("b");
    at(&running, 2_000).await;
    running.check_asked(&[(1_000, "a", 1), (1_000, "b", 1), (1_000, "c", 1)]);

    for name in ["a", "b", "c"] {
        running.orchestrator.put(name, 1, 1);
    }
    at(&running, 200_000).await;
    running.check_asked(&[(62_000, "a", 0), (62_000, "b", 0), (62_000, "c", 0)]);
}

#[tokio::test(start_paused = true)]
async fn polls_other_workloads_until_they_are_ready() {
    let running = start(&[("a", spec("mysql"))]);
    running.set_workloads(&[("mysql", false)]);

    at(&running, 1_000).await;
    running.call("a");
    at(&running, 2_500).await;
    running.check_asked(&[]);

    running.set_workloads(&[("mysql", true)]);
    at(&running, 3_000).await;
    running.check_asked(&[(2_600, "a", 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_dependency_that_does_not_exist_blocks() {
    let running = start(&[("a", spec("typo"))]);
    at(&running, 1_000).await;
    running.call("a");
    at(&running, 200_000).await;
    running.check_asked(&[]);

    let problems = dependency_problems(
        running.orchestrator.registry.view().functions(),
        &*running.orchestrator,
    );
    let [(_, problem)] = problems.as_slice() else {
        panic!("expected one problem: {problems:?}");
    };
    let text = "DependsOn: no workload typo in namespace default; the function does not start \
                until there is one";
    assert_eq!(problem.to_string(), text);

    // Creating the function recovers from that, without another call within the timeout.
    running.call("a");
    running
        .orchestrator
        .report("typo", &Arc::new(spec("")), 0, 0);
    at(&running, 200_010).await;
    running.check_asked(&[(200_000, "typo", 1)]);
}

#[tokio::test(start_paused = true)]
async fn retries_refusals_with_backoff() {
    let running = start(&[("a", spec("")), ("b", spec(""))]);
    running.orchestrator.refusals.store(7, Ordering::SeqCst);
    let live = Arc::clone(&running.orchestrator.function("a").live);
    live.calls.waiting.enter();
    running.call("a");

    at(&running, 200_000).await;
    let expected = [0, 1, 3, 7, 15, 31, 61, 91].map(|secs| (secs * 1_000, "a", 1));
    running.check_asked(&expected);
    assert_eq!(running.counts.refusals.load(Ordering::Relaxed), 7);
    running.check_decided(&["a 0 -> 1 waiting_requests"]);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_that_no_longer_matters_delays_nothing() {
    let soon_idle = FunctionSpec {
        idle_timeout: Duration::from_secs(16),
        ..spec("")
    };
    let running = start(&[("a", soon_idle)]);
    running.orchestrator.refusals.store(5, Ordering::SeqCst);
    running.call("a");

    // The fifth refusal, at 15 s, backs off until 31 s; at 16 s the function is no longer needed.
    at(&running, 17_000).await;
    running.check_asked(&[0, 1, 3, 7, 15].map(|secs| (secs * 1_000, "a", 1)));

    running.call("a");
    at(&running, 18_000).await;
    running.check_asked(&[(17_000, "a", 1)]);
}

#[tokio::test(start_paused = true)]
async fn slow_or_failed_scaling_does_not_delay_other_functions() {
    for fault in [
        ScaleFault::Slow(Duration::from_secs(40)),
        ScaleFault::Panics,
    ] {
        let running = start_with_fault(&[("a", spec("")), ("b", spec(""))], Some(("a", fault)));
        at(&running, 1_000).await;
        running.call("a");
        at(&running, 1_100).await;
        running.call("b");

        at(&running, 1_500).await;
        running.check_asked(&[(1_000, "a", 1), (1_100, "b", 1)]);

        at(&running, 2_500).await;
        match fault {
            // One at a time for each function.
            ScaleFault::Slow(_) => running.check_asked(&[]),
            _ => running.check_asked(&[(2_000, "a", 1)]),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reports_a_request_when_it_is_sent_and_when_it_is_abandoned() {
    let slow = ScaleFault::Slow(Duration::from_secs(2));
    let running = start_with_fault(&[("a", spec(""))], Some(("a", slow)));
    running.orchestrator.refusals.store(1, Ordering::SeqCst);
    let abandoned = || running.counts.abandoned.load(Ordering::Relaxed);
    at(&running, 1_000).await;
    running.call("a");

    at(&running, 1_500).await;
    assert_eq!(*running.counts.requested.lock(), ["a 0 -> 1 call"]);
    assert_eq!(abandoned(), 0);

    // The first request is refused, and its retry is accepted.
    at(&running, 10_000).await;
    running.check_decided(&["a 0 -> 1 call"]);
    assert_eq!(abandoned(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_orchestrator_that_ignores_what_it_accepts_is_asked_once_a_second() {
    let running = start_with_fault(&[("a", spec(""))], Some(("a", ScaleFault::Ignores)));
    running.call("a");
    at(&running, 3_500).await;
    running.check_asked(&[0, 1, 2, 3].map(|secs| (secs * 1_000, "a", 1)));
}

#[tokio::test(start_paused = true)]
async fn an_orchestrator_that_cannot_scale_is_left_alone() {
    let running = start_with_fault(&[("a", spec(""))], Some(("a", ScaleFault::Unsupported)));
    running.call("a");
    at(&running, 100_000).await;
    running.call("a");
    running.wake.dependencies_changed();

    at(&running, 200_000).await;
    running.check_asked(&[(0, "a", 1)]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_schedule_wakes_at_its_time() {
    let noon = chrono::NaiveTime::from_hms_opt(12, 0, 0).expect("a time");
    let schedule = Schedule {
        zone: chrono_tz::UTC,
        wake_ups: vec![noon],
        periods: Vec::new(),
        entries: Vec::new(),
    };
    let scheduled = FunctionSpec {
        schedule: Some(schedule),
        ..spec("b")
    };
    let running = start(&[("a", scheduled), ("b", spec(""))]);

    at(&running, 60_500).await;
    running.check_asked(&[(60_000, "b", 1)]);

    running.orchestrator.put("b", 1, 1);
    at(&running, 61_000).await;
    running.orchestrator.put("a", 1, 1);
    at(&running, 200_000).await;
    running.check_asked(&[(60_500, "a", 1), (121_000, "a", 0), (121_000, "b", 0)]);

    // A schedule is rechecked every quarter of an hour, to notice a wall clock that was set.
    let passes = running.passes();
    at(&running, 3_800_000).await;
    assert_eq!(running.passes() - passes, 4);
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_spec_is_followed() {
    let running = start(&[("a", spec(""))]);
    at(&running, 1_000).await;
    let raised = Arc::new(with_minimum(3, ""));
    running.orchestrator.report("a", &raised, 0, 0);

    at(&running, 2_000).await;
    let lowered = Arc::new(with_minimum(1, ""));
    running.orchestrator.report("a", &lowered, 3, 3);

    // It was never called, so what runs is kept for one timeout since it was first seen.
    at(&running, 100_000).await;
    running.check_asked(&[(1_000, "a", 3), (60_000, "a", 1)]);

    running
        .orchestrator
        .registry
        .remove(&FunctionId::new("default", "a"));
    at(&running, 200_000).await;
    running.check_asked(&[]);
}

#[tokio::test(start_paused = true)]
async fn stops_on_shutdown() {
    let running = start(&[("a", spec(""))]);
    at(&running, 1_000).await;
    let began = running.orchestrator.began;

    running.stop().await;

    assert_eq!(clock::now() - began, Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn inactivity_counts_from_readiness_within_a_bound() {
    let running = start(&[("a", spec("b")), ("b", spec("")), ("stuck", spec(""))]);
    at(&running, 1_000).await;
    running.call("a");
    running.call("stuck");
    at(&running, 100_000).await;
    running.check_asked(&[(1_000, "b", 1), (1_000, "stuck", 1)]);

    running.orchestrator.put("b", 1, 1);
    at(&running, 200_000).await;
    running.orchestrator.put("a", 1, 1);

    at(&running, 900_000).await;
    running.check_asked(&[
        (100_000, "a", 1),
        (260_000, "a", 0),
        (260_000, "b", 0),
        (661_000, "stuck", 0),
    ]);
}

#[tokio::test(start_paused = true)]
async fn backs_off_from_a_client_that_keeps_scaling_up() {
    for replicas_min in [0, 1] {
        let running = start(&[("a", with_minimum(replicas_min, ""))]);
        running.orchestrator.put("a", replicas_min, replicas_min);

        for millis in [100_000, 200_000, 300_000, 400_000] {
            at(&running, millis).await;
            assert!(!running.has_conflict("a"));
            running.orchestrator.put("a", 2, 2);
        }

        at(&running, 1_000_000).await;
        assert!(running.has_conflict("a"));
        running.check_asked(&[160, 260, 360, 960].map(|secs| (secs * 1_000, "a", replicas_min)));

        at(&running, 1_400_000).await;
        assert!(!running.has_conflict("a"));
    }
}

#[tokio::test(start_paused = true)]
async fn tells_the_syncs_of_argo_cd_from_its_healing() {
    let running = start(&[("a", spec(""))]);
    let state = WorkloadState {
        gitops: Some(GitOpsTool::ArgoCd),
        ..WorkloadState::default()
    };
    running.orchestrator.workloads.lock().insert("a", state);

    for millis in [100_000, 200_000, 300_000, 400_000] {
        at(&running, millis).await;
        running.orchestrator.put("a", 2, 2);
    }

    at(&running, 500_000).await;
    assert!(!running.has_conflict("a"));
    running.check_asked(&[160, 260, 360, 460].map(|secs| (secs * 1_000, "a", 0)));

    // Without its setting, it heals each stop at once.
    for millis in [500_000, 562_000, 624_000, 686_000] {
        at(&running, millis).await;
        running.orchestrator.put("a", 2, 2);
    }
    at(&running, 700_000).await;
    assert!(running.has_conflict("a"));
}

#[tokio::test(start_paused = true)]
async fn backs_off_from_a_client_that_keeps_scaling_down() {
    for lower in [0, 1] {
        let running = start(&[("a", starting_with(2))]);
        running.call("a");

        for millis in [2_000, 4_000, 6_000] {
            at(&running, millis).await;
            running.orchestrator.put("a", lower, lower);
        }

        at(&running, 50_000).await;
        assert!(running.has_conflict("a"));
        running.check_asked(&[0, 2, 4, 34].map(|secs| (secs * 1_000, "a", 2)));
    }
}

#[tokio::test(start_paused = true)]
async fn wakes_by_peers_and_changes_by_autoscalers_are_no_conflict() {
    let running = start(&[("a", spec(""))]);
    let autoscaler = Autoscaler {
        name: "a".into(),
        is_keda: false,
        replicas_min: 1,
    };
    *running.orchestrator.autoscaler.lock() = Some(Arc::new(autoscaler));

    for millis in (1..6).map(|round| round * 100_000) {
        at(&running, millis).await;
        // The peer's scale request is seen before its call.
        running.orchestrator.put("a", 2, 2);
        at(&running, millis + 1_000).await;
        running.call("a");

        at(&running, millis + 2_000).await;
        running.orchestrator.put("a", 1, 1);
        at(&running, millis + 3_000).await;
        running.orchestrator.put("a", 3, 3);

        at(&running, millis + 90_000).await;
        running.check_asked(&[(millis + 61_000, "a", 0)]);
        assert!(!running.has_conflict("a"));
    }
}

#[tokio::test(start_paused = true)]
async fn running_function_waits_for_a_sleeping_dependency_but_not_for_an_outage() {
    let running = start(&[
        ("a", with_minimum(1, "b")),
        ("b", with_minimum(1, "c")),
        ("c", spec("")),
    ]);
    running.orchestrator.put("a", 1, 1);
    running.orchestrator.put("b", 1, 1);
    at(&running, 1_000).await;
    assert!(!running.orchestrator.function("a").is_serving);

    running.call("a");
    at(&running, 2_000).await;
    assert!(
        !running.orchestrator.function("a").is_serving,
        "c is waking"
    );

    running.orchestrator.put("c", 1, 1);
    at(&running, 3_000).await;
    assert!(running.orchestrator.function("a").is_serving);

    running.orchestrator.put("c", 1, 0);
    at(&running, 4_000).await;
    assert!(
        running.orchestrator.function("a").is_serving,
        "c has failed"
    );
    running.check_asked(&[(1_000, "c", 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_thaw_waits_for_a_workload_that_is_not_a_function() {
    let freezable = FunctionSpec {
        freeze_for: Some(IDLE),
        ..with_minimum(1, "mysql")
    };
    let running = start(&[("a", freezable)]);
    running.orchestrator.put("a", 1, 1);
    let freezing = &running.orchestrator.function("a").live.freezing;
    freezing.report("a-0", FreezeState::Frozen, Tick::of(clock::now()));

    for (millis, is_ready, is_called) in [
        (1_000, true, false),
        (2_000, false, false),
        (3_000, false, true),
        (4_000, true, false),
    ] {
        running.set_workloads(&[("mysql", is_ready)]);
        running.wake.dependencies_changed();
        if is_called {
            running.call("a");
        }

        at(&running, millis).await;
        assert_eq!(
            running.orchestrator.function("a").is_serving,
            is_ready,
            "at {millis} ms"
        );
    }
}
