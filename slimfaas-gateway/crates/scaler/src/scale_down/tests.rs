//! Scale-downs on a leader and a follower, on paused time.

use parking_lot::Mutex;
use slimfaas_model::function::WorkloadKind;
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_orchestrator::OrchestratorFuture;
use slimfaas_registry::FunctionReport;
use slimfaas_registry::pod::{Pod, PodInstance};
use slimfaas_registry::usage::QueueCounts;
use slimfaas_registry::view::{Address, BaseUrl, Endpoint};
use tokio::task::JoinSet;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// Two gateways, and an orchestrator that only records its requests.
struct TestCluster {
    leader: Arc<Registry>,
    follower: Arc<Registry>,
    order: RemovalOrder,
    may_mark: bool,
    marks: Mutex<Vec<BTreeSet<Arc<str>>>>,
    may_scale: bool,
    scale_takes: Duration,
    scaled: Mutex<Vec<String>>,
    /// The follower begins a call on this pod just before it gets the next cordon.
    racing_pod: Mutex<Option<&'static str>>,
    racing_call: Mutex<Option<TestCall>>,
}

impl Orchestrator for TestCluster {
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        let victims: Vec<&str> = scaling.victims.iter().map(|pod| &**pod).collect();
        let request = format!("{} {victims:?}", scaling.to).replace('"', "");
        self.scaled.lock().push(request);
        Box::pin(async {
            sleep(self.scale_takes).await;
            if self.may_scale {
                Ok(())
            } else {
                Err(ScaleError::ReplicasChanged)
            }
        })
    }

    fn removal_order(&self, _function: &Function, _scaling: &Scaling) -> Option<RemovalOrder> {
        Some(self.order.clone())
    }

    fn mark_victims<'a>(
        &'a self,
        _function: &'a FunctionId,
        victims: &'a BTreeSet<Arc<str>>,
    ) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        self.marks.lock().push(victims.clone());
        let result = if self.may_mark {
            Ok(())
        } else {
            Err(ScaleError::Refused("timeout".to_owned()))
        };
        Box::pin(std::future::ready(result))
    }

    fn dependency_ready(&self, _function: &FunctionId, _name: &Dependency) -> Option<bool> {
        None
    }
}

impl CordonPeers for TestCluster {
    fn change_cordon<'a>(
        &'a self,
        function: &'a FunctionId,
        change: &'a CordonChange,
    ) -> BoxFuture<'a, Result<BusyPods, ScaleError>> {
        if matches!(change, CordonChange::Set(_))
            && let Some(pod) = self.racing_pod.lock().take()
        {
            *self.racing_call.lock() = Some(self.call(pod));
        }
        let busy = self.follower.change_cordon(function, change);
        Box::pin(std::future::ready(Ok(busy)))
    }
}

/// A call through the follower, which ends when dropped.
struct TestCall {
    function: Arc<Function>,
    endpoint: Arc<Endpoint>,
}

impl Drop for TestCall {
    fn drop(&mut self) {
        self.endpoint.in_flight.leave();
        self.function.live.calls.in_flight.leave();
    }
}

fn id() -> FunctionId {
    FunctionId::new("demo", "f")
}

fn marked() -> RemovalOrder {
    let first = BTreeSet::new();
    let costs = BTreeMap::new();
    RemovalOrder::Marked { first, costs }
}

impl TestCluster {
    /// Starts with the ready pods `f-0` to `f-2`.
    fn new(order: RemovalOrder) -> Self {
        let cluster = Self {
            leader: Registry::new("demo"),
            follower: Registry::new("demo"),
            order,
            may_mark: true,
            marks: Mutex::default(),
            may_scale: true,
            scale_takes: Duration::ZERO,
            scaled: Mutex::default(),
            racing_pod: Mutex::default(),
            racing_call: Mutex::default(),
        };
        cluster.report(3, &[PodState::Ready, PodState::Ready, PodState::Ready]);
        cluster
    }

    fn report(&self, replicas_requested: u32, states: &[PodState]) {
        let pods = states.iter().zip(0..).map(|(state, number)| Pod {
            name: format!("f-{number}").into(),
            url: Some(BaseUrl::http(Address::Socket(([127, 0, 0, 1], 1).into()))),
            direct_url: None,
            instance: PodInstance {
                id: number,
                last_exit: None,
                since_ms: None,
            },
            state: state.clone(),
            message: None,
        });
        let mut spec = FunctionSpec::default();
        spec.async_calls.http_timeout = 30 * MINUTE;

        let report = FunctionReport {
            id: id(),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(spec),
            problems: Arc::default(),
            image: None,
            replicas_requested,
            autoscaler: None,
            workload: Default::default(),
            pods: pods.collect(),
        };
        self.leader.put(report.clone());
        self.follower.put(report);
    }

    fn function(&self) -> Arc<Function> {
        Arc::clone(self.follower.view().function(&id()).unwrap())
    }

    fn call(&self, pod: &str) -> TestCall {
        let function = self.function();
        let mut endpoints = function.endpoints.iter();
        let endpoint = Arc::clone(endpoints.find(|endpoint| &*endpoint.pod == pod).unwrap());
        assert!(!endpoint.is_retired(), "{pod} is cordoned");

        function.live.calls.in_flight.enter();
        endpoint.in_flight.enter();
        TestCall { function, endpoint }
    }

    /// Returns the pods to which the follower sends new calls.
    fn serving(&self) -> Vec<String> {
        let function = self.function();
        if !function.is_serving {
            return Vec::new();
        }
        let endpoints = function.endpoints.iter();
        endpoints.map(|endpoint| endpoint.pod.to_string()).collect()
    }

    fn scale_down(self: &Arc<Self>, to: u32) -> RunningScaleDown {
        let wanted = watch::Sender::new(to);
        let scale_down = ScaleDown {
            registry: Arc::clone(&self.leader),
            orchestrator: Arc::<Self>::clone(self),
            peers: Some(Arc::<Self>::clone(self)),
            wanted: wanted.subscribe(),
        };
        let mut scaling = Scaling {
            function: id(),
            from: 3,
            to,
            reason: String::new(),
            victims: BTreeSet::new(),
        };

        let mut task = JoinSet::new();
        task.spawn(async move { scale_down.run(&mut scaling).await });
        RunningScaleDown { wanted, task }
    }

    async fn scaled_after(&self, time: Duration) -> Vec<String> {
        sleep(time).await;
        self.scaled.lock().clone()
    }
}

struct RunningScaleDown {
    wanted: watch::Sender<u32>,
    task: JoinSet<Result<(), ScaleError>>,
}

#[tokio::test(start_paused = true)]
async fn removes_the_pods_that_are_idle_on_all_gateways() {
    let cluster = Arc::new(TestCluster::new(marked()));
    let _call = cluster.call("f-2");

    let _running = cluster.scale_down(1);

    assert_eq!(cluster.scaled_after(MINUTE).await, ["1 [f-0, f-1]"]);
    assert_eq!(cluster.serving(), ["f-2"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_scale_down_unmarks_its_victims() {
    let cluster = Arc::new(TestCluster {
        may_scale: false,
        ..TestCluster::new(marked())
    });

    let _running = cluster.scale_down(2);
    sleep(MINUTE).await;

    let expected = [BTreeSet::from([Arc::<str>::from("f-2")]), BTreeSet::new()];
    assert_eq!(*cluster.marks.lock(), expected);
}

#[tokio::test(start_paused = true)]
async fn spares_a_victim_that_gets_a_call_before_its_cordon() {
    let cluster = Arc::new(TestCluster::new(marked()));
    *cluster.racing_pod.lock() = Some("f-2");

    let _running = cluster.scale_down(2);

    assert_eq!(cluster.scaled_after(MINUTE).await, ["2 [f-1]"]);
    assert_eq!(cluster.serving(), ["f-0", "f-2"]);
}

#[tokio::test(start_paused = true)]
async fn drains_a_victim_while_all_pods_are_busy() {
    let cluster = Arc::new(TestCluster::new(marked()));
    let _others = [cluster.call("f-0"), cluster.call("f-1")];
    let call = cluster.call("f-2");

    let _running = cluster.scale_down(2);
    assert!(cluster.scaled_after(29 * MINUTE).await.is_empty());
    assert_eq!(cluster.serving(), ["f-0", "f-1"]);

    drop(call);
    assert_eq!(cluster.scaled_after(MINUTE / 2).await, ["2 [f-2]"]);
}

#[tokio::test(start_paused = true)]
async fn a_stateful_set_shrinks_down_to_its_highest_busy_pod() {
    for (busy, scaled, serving) in [
        ("", "1 [f-1, f-2]", "f-0"),
        ("f-0", "1 [f-1, f-2]", "f-0"),
        ("f-1", "2 [f-2]", "f-0 f-1"),
        ("f-2", "", "f-0"),
        ("f-1 f-2", "", "f-0"),
    ] {
        let cluster = Arc::new(TestCluster::new(RemovalOrder::HighestOrdinal));
        let _calls: Vec<_> = busy
            .split_whitespace()
            .map(|pod| cluster.call(pod))
            .collect();

        let _running = cluster.scale_down(1);

        let requests = cluster.scaled_after(MINUTE).await;
        assert_eq!(requests.concat(), scaled, "busy: {busy}");
        assert_eq!(cluster.serving().join(" "), serving, "busy: {busy}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_call_causes_no_partial_step() {
    let cluster = Arc::new(TestCluster::new(RemovalOrder::HighestOrdinal));
    let call = cluster.call("f-1");
    let _running = cluster.scale_down(1);

    sleep(PARTIAL_STEP_AFTER / 2).await;
    drop(call);

    assert_eq!(cluster.scaled_after(MINUTE).await, ["1 [f-1, f-2]"]);
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_for_a_stream_until_the_timeout() {
    let cluster = Arc::new(TestCluster::new(marked()));
    let _stream = cluster.call("f-0");

    let _running = cluster.scale_down(0);

    assert!(cluster.scaled_after(29 * MINUTE).await.is_empty());
    assert_eq!(cluster.serving().len(), 3);
    assert_eq!(cluster.scaled_after(2 * MINUTE).await, ["0 []"]);
}

#[tokio::test(start_paused = true)]
async fn a_drain_ends_when_another_writer_changes_the_replicas() {
    let cluster = Arc::new(TestCluster::new(RemovalOrder::HighestOrdinal));
    let _call = cluster.call("f-2");
    let mut running = cluster.scale_down(2);
    sleep(MINUTE).await;

    cluster.report(4, &[PodState::Ready, PodState::Ready, PodState::Ready]);

    let result = running.task.join_next().await.unwrap().unwrap();
    assert!(matches!(result, Err(ScaleError::ReplicasChanged)));
    assert_eq!(cluster.serving().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn waits_for_a_busy_pod_that_is_no_longer_ready_until_the_timeout() {
    let first = BTreeSet::from(["f-0".into()]);
    let costs = BTreeMap::new();
    let cluster = Arc::new(TestCluster::new(RemovalOrder::Marked { first, costs }));
    let _stream = cluster.call("f-0");
    cluster.report(3, &[PodState::Starting, PodState::Ready, PodState::Ready]);

    let _running = cluster.scale_down(2);

    assert!(cluster.scaled_after(29 * MINUTE).await.is_empty());
    assert_eq!(cluster.scaled_after(2 * MINUTE).await, ["2 [f-0]"]);
}

#[tokio::test(start_paused = true)]
async fn waits_for_a_completion_report() {
    let cluster = Arc::new(TestCluster::new(RemovalOrder::HighestOrdinal));
    let call = cluster.call("f-2");
    call.endpoint.accepted.enter();

    let _running = cluster.scale_down(2);
    assert!(cluster.scaled_after(40 * MINUTE).await.is_empty());

    call.endpoint.accepted.leave();
    drop(call);
    assert_eq!(cluster.scaled_after(MINUTE).await, ["2 [f-2]"]);
}

#[tokio::test(start_paused = true)]
async fn waits_for_a_completion_report_that_only_the_store_knows() {
    let cluster = Arc::new(TestCluster::new(RemovalOrder::HighestOrdinal));
    let live = Arc::clone(&cluster.leader.view().function(&id()).unwrap().live);
    live.publish_awaited_pods(BTreeSet::from([0, 2]));

    let _running = cluster.scale_down(2);
    assert!(cluster.scaled_after(40 * MINUTE).await.is_empty());

    live.publish_awaited_pods(BTreeSet::from([0]));
    assert_eq!(cluster.scaled_after(MINUTE).await, ["2 [f-2]"]);
}

#[tokio::test(start_paused = true)]
async fn a_victim_serves_again_with_its_calls_when_the_load_returns() {
    let cluster = Arc::new(TestCluster::new(RemovalOrder::HighestOrdinal));
    let _call = cluster.call("f-2");
    let mut running = cluster.scale_down(2);
    sleep(MINUTE).await;

    running.wanted.send_replace(3);

    let result = running.task.join_next().await.unwrap().unwrap();
    assert!(matches!(result, Err(ScaleError::CalledMeanwhile)));
    assert_eq!(cluster.serving(), ["f-0", "f-1", "f-2"]);
    assert_eq!(cluster.call("f-2").endpoint.in_flight(), 2);
}

#[tokio::test(start_paused = true)]
async fn without_a_choice_calls_wait_from_an_idle_moment_until_a_pod_terminates() {
    let denied = TestCluster {
        may_mark: false,
        ..TestCluster::new(marked())
    };
    for cluster in [denied, TestCluster::new(RemovalOrder::Unknown)] {
        let cluster = Arc::new(cluster);
        let call = cluster.call("f-0");

        let _running = cluster.scale_down(2);
        assert!(cluster.scaled_after(10 * MINUTE).await.is_empty());
        assert_eq!(cluster.serving().len(), 3);

        drop(call);
        assert_eq!(cluster.scaled_after(MINUTE).await, ["2 []"]);
        assert!(cluster.serving().is_empty());

        cluster.report(
            2,
            &[PodState::Ready, PodState::Terminating, PodState::Ready],
        );
        assert_eq!(cluster.serving(), ["f-0", "f-2"]);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_choice_steady_calls_are_paused() {
    let cluster = Arc::new(TestCluster::new(RemovalOrder::Unknown));
    let mut call = cluster.call("f-0");
    let _running = cluster.scale_down(2);

    // Each call begins before the previous one ends.
    for _ in 0..600 {
        sleep(Duration::from_millis(100)).await;
        if cluster.serving().is_empty() {
            break;
        }
        call = cluster.call("f-0");
    }
    assert!(cluster.serving().is_empty(), "calls were never paused");
    drop(call);

    assert_eq!(cluster.scaled_after(MINUTE).await, ["2 []"]);
}

#[tokio::test(start_paused = true)]
async fn a_cordon_expires_unless_the_controller_has_yet_to_remove_its_pod() {
    let cluster = Arc::new(TestCluster::new(marked()));
    let ready = [PodState::Ready, PodState::Ready, PodState::Ready];
    let cordon = cordon_of(BTreeSet::from(["f-2".into()]), 2);

    for (requested, serving) in [(3, 3), (2, 2)] {
        cluster.follower.change_cordon(&id(), &cordon);
        cluster.report(requested, &ready);

        cluster.follower.expire_cordons(clock::now() + LEASE);
        assert_eq!(cluster.serving().len(), serving);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_choice_a_stream_delays_the_scale_down_for_the_timeout() {
    let cluster = Arc::new(TestCluster::new(RemovalOrder::Unknown));
    let live = Arc::clone(&cluster.leader.view().function(&id()).unwrap().live);
    let _stream = cluster.call("f-0");

    let _running = cluster.scale_down(2);

    assert!(cluster.scaled_after(29 * MINUTE).await.is_empty());
    assert!(live.is_draining());
    assert_eq!(cluster.scaled_after(7 * MINUTE).await, ["2 []"]);
    assert!(!live.is_draining());
}

#[tokio::test(start_paused = true)]
async fn without_a_choice_queued_calls_outlast_the_timeout() {
    let cluster = Arc::new(TestCluster::new(RemovalOrder::Unknown));
    let live = Arc::clone(&cluster.leader.view().function(&id()).unwrap().live);
    let _call = cluster.call("f-0");
    live.publish_queue(QueueCounts {
        running: 1,
        ..QueueCounts::default()
    });

    let _running = cluster.scale_down(2);

    assert!(cluster.scaled_after(40 * MINUTE).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn only_a_stop_supersedes_a_drain_with_a_higher_target() {
    let cluster = Arc::new(TestCluster::new(RemovalOrder::HighestOrdinal));
    let _call = cluster.call("f-2");
    let mut running = cluster.scale_down(2);

    running.wanted.send_replace(1);
    sleep(MINUTE).await;
    assert!(running.task.try_join_next().is_none());

    running.wanted.send_replace(0);
    let result = running.task.join_next().await.unwrap().unwrap();
    assert!(result.is_err_and(|error| error.is_superseded()));
}

#[tokio::test(start_paused = true)]
async fn calls_wait_for_as_long_as_the_scale_request_takes() {
    let cluster = Arc::new(TestCluster {
        scale_takes: 3 * PAUSE_LEASE,
        ..TestCluster::new(RemovalOrder::Unknown)
    });
    let _running = cluster.scale_down(2);

    sleep(2 * PAUSE_LEASE).await;
    cluster.follower.expire_cordons(clock::now());
    assert!(cluster.serving().is_empty());
    assert!(cluster.function().is_awake());

    sleep(3 * PAUSE_LEASE).await;
    cluster.follower.expire_cordons(clock::now());
    assert_eq!(cluster.serving().len(), 3);
}
