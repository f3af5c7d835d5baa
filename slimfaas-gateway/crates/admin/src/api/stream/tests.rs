use std::net::Ipv4Addr;

use http_body_util::BodyExt;
use slimfaas_api::stream::{
    Age, CallEdge, ChangesEvent, GatewayOverview, GatewayPhase, GatewayRole, QueueOverview,
    StateEvent, StatusSummary, StreamMessage,
};
use slimfaas_model::access::path::PathPrefix;
use slimfaas_model::access::visibility::{
    EventSubscription, PathRule, SubscriptionMode, Visibility,
};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, ScaleError, Scaling};
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::view::{Address, BaseUrl};
use slimfaas_registry::{FunctionReport, Registry};
use slimfaas_scaler::explain::{Explanation, FunctionState};
use tokio::task::unconstrained;

use super::rates::RequestRates;
use super::reading::{FunctionRow, GatewayRow};
use super::*;
use crate::history::{History, ReplicaStep};
use crate::peers::ReplyPage;

/// 2026-01-01, in milliseconds.
const NOW: u64 = 1_767_225_600_000;

/// An orchestrator that knows no workloads.
struct EmptyOrchestrator;

impl Orchestrator for EmptyOrchestrator {
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(async { Err(ScaleError::Unknown(scaling.function.clone())) })
    }

    fn dependency_ready(&self, _function: &FunctionId, _name: &Dependency) -> Option<bool> {
        None
    }
}

fn pod(name: &str, state: PodState, message: Option<&str>) -> Pod {
    let url = Some(BaseUrl::http(Address::Socket(([10, 1, 2, 3], 8080).into())));
    Pod {
        name: name.into(),
        url,
        direct_url: None,
        instance: Default::default(),
        state,
        message: message.map(Into::into),
    }
}

fn report(
    name: &str,
    visibility: Visibility,
    replicas_requested: u32,
    pods: Vec<Pod>,
) -> FunctionReport {
    let spec = FunctionSpec {
        default_visibility: visibility,
        depends_on: vec![Dependency::Workload("stock".to_owned())],
        subscribe_events: vec![EventSubscription {
            event: "paid".to_owned(),
            mode: SubscriptionMode::Broadcast,
            visibility: Visibility::Private,
        }],
        path_rules: vec![PathRule {
            prefix: PathPrefix::new("/admin"),
            visibility: Visibility::Private,
        }],
        ..FunctionSpec::default()
    };

    FunctionReport {
        id: FunctionId::new("shop", name),
        kind: WorkloadKind::Deployment,
        created: 0,
        spec: Arc::new(spec),
        problems: Arc::default(),
        image: Some(format!("example/{name}:2.4").into()),
        replicas_requested,
        autoscaler: None,
        workload: Default::default(),
        pods,
    }
}

#[tokio::test]
async fn the_traffic_of_many_functions_reaches_a_peer_in_replies_of_the_allowed_size() {
    let registry = Registry::new("shop");
    for number in 0..6000 {
        let name = format!("{number:x>250}");
        registry.put(report(&name, Visibility::Public, 0, Vec::new()));
    }
    for function in registry.view().iter() {
        function.live.direct.relayed.enter();
    }
    let traffic = OwnTraffic::new(&registry);
    let reply_bytes_max = slimfaas_peer::CallKind::Status.limits().reply;
    assert!(serde_json::to_vec(&traffic.report()).unwrap().len() > reply_bytes_max);

    let received = ReplyPage::<TrafficReport>::join(|from| {
        let reply = serde_json::to_vec(&traffic.page(from)).unwrap();
        assert!(reply.len() <= reply_bytes_max);
        std::future::ready(serde_json::from_slice(&reply))
    });
    let received = received.await.unwrap();

    for function in registry.view().iter() {
        assert_eq!(
            received.function(&function.id).unwrap().relayed_connections,
            1
        );
    }
}

fn function_row(report: FunctionReport, state: FunctionState, text: &str) -> FunctionRow {
    let registry = Registry::new("shop");
    registry.put(report);
    let function = Arc::clone(&registry.view().functions()[0]);

    FunctionRow {
        function,
        now_ms: NOW,
        explanation: Explanation {
            state,
            concern: None,
            text: text.to_owned(),
            since: Some(NOW - 60_000),
            until: None,
        },
        unmet_dependencies: vec![Problem::new("SlimFaas/DependsOn", "there is no stock")],
        protection: 0,
        in_flight: 5,
        waiting: 0,
        rates: RequestRates {
            per_second: 118.2,
            error_ratio: 0.001,
            p95_ms: Some(41),
        },
        cold_start: None,
        steps: vec![ReplicaStep {
            at: u32::try_from(NOW / 1000 - 60).expect("32 bits"),
            requested: 1,
            ready: 1,
            failing: false,
        }],
        queue: Some(queue()),
    }
}

fn queue() -> QueueOverview {
    QueueOverview {
        ready: 3,
        running: 1,
        waiting: 0,
        dead: 2,
        oldest_seconds: Some(Age::new(NOW - 42_000, NOW)),
        bytes: 4096,
        delayed: 4,
        ..QueueOverview::default()
    }
}

fn busy_public_function() -> FunctionRow {
    let pods = vec![pod("catalog-7c9d", PodState::Ready, None)];
    let report = report("catalog", Visibility::Public, 1, pods);
    function_row(report, FunctionState::Awake, "Busy: 5 requests in flight.")
}

fn failing_private_function() -> FunctionRow {
    let failed = PodState::Failed("ImagePullBackOff".to_owned());
    let pods = vec![pod("reports-5f6b", failed, Some("not found"))];
    let report = report("reports", Visibility::Private, 1, pods);
    let reason = "Cannot start for 1 min: image example/reports:2.4 not found.";
    function_row(report, FunctionState::Attention, reason)
}

fn leader() -> GatewayRow {
    let overview = GatewayOverview {
        name: "slimfaas-0".into(),
        role: GatewayRole::Leader,
        is_self: true,
        log: Some(48_201),
        behind: Some(0),
        disk_used: Some(0.21),
        callers: Some("kernel".to_owned()),
        port: None,
        silent_seconds: Some(0),
        store_problems: vec!["disk_full".to_owned()],
    };
    GatewayRow {
        overview,
        is_ready: true,
    }
}

fn reading() -> StatusReading {
    let edge = CallEdge {
        source: "shop/web".to_owned(),
        target: "shop/catalog".to_owned(),
        requests_per_second: 96.0,
        error_ratio: 0.0,
        last_seconds: Age::new(NOW - 1000, NOW),
    };
    let summary = StatusSummary {
        functions: 2,
        ready: 1,
        attention: 1,
        requests: vec![118.2],
        ..StatusSummary::default()
    };

    StatusReading {
        functions: vec![busy_public_function(), failing_private_function()],
        groups: Vec::new(),
        edges: vec![edge],
        gateways: vec![leader()],
        jobs: Arc::from([]),
        summary,
        has_pages: true,
        tenancy: Arc::default(),
    }
}

#[test]
fn state_has_dotnet_and_dashboard_fields() {
    insta::assert_snapshot!(serde_json::to_string_pretty(&reading().state()).unwrap());
}

#[test]
fn a_gateway_that_does_not_answer_is_not_running() {
    let mut reading = reading();
    assert_eq!(
        reading.state().slim_faas_nodes[0].status,
        GatewayPhase::Running
    );

    reading.summary.missing_gateways = vec!["slimfaas-0".to_owned()];

    assert_eq!(
        reading.state().slim_faas_nodes[0].status,
        GatewayPhase::Starting
    );
}

#[test]
fn clients_can_parse_every_field_of_the_state() {
    let sent = serde_json::to_string(&reading().state()).unwrap();

    let parsed: StateEvent = serde_json::from_str(&sent).unwrap();

    assert_eq!(serde_json::to_string(&parsed).unwrap(), sent);
}

#[test]
fn anonymous_state_has_public_functions_and_nothing_of_the_cluster() {
    let text = serde_json::to_string_pretty(&reading().public_state()).unwrap();

    for hidden in [
        "reports",
        "10.1.2.3",
        "example/",
        "7c9d",
        "slimfaas-0",
        "stock",
        "paid",
        "admin",
        "web",
    ] {
        assert!(!text.contains(hidden), "{hidden}: {text}");
    }
    insta::assert_snapshot!(text);
}

#[test]
fn anonymous_state_has_no_group_and_no_member_without_routes() {
    let mut reading = reading();
    for (name, has_routes) in [("storefront", true), ("postgres", false)] {
        let mut member = report(name, Visibility::Public, 0, Vec::new());
        let spec = Arc::make_mut(&mut member.spec);
        spec.group = Some("staging".into());
        spec.has_routes = has_routes;
        reading
            .functions
            .push(function_row(member, FunctionState::Asleep, "Asleep."));
    }

    let public = serde_json::to_string(&reading.public_state()).unwrap();
    let full = serde_json::to_string(&reading.state()).unwrap();

    assert!(public.contains("storefront"), "{public}");
    for hidden in ["postgres", "staging"] {
        assert!(!public.contains(hidden), "{public}");
        assert!(full.contains(hidden), "{full}");
    }
}

/// A status that can be changed, and its viewers.
struct Scene {
    registry: Arc<Registry>,
    stream: StatusStream,
    joining: mpsc::UnboundedReceiver<Viewer>,
    broadcast: Box<Broadcast>,
}

impl Scene {
    fn new(functions: usize) -> Self {
        let registry = Registry::new("shop");
        for number in 0..functions {
            let name = format!("f{number:04}");
            registry.put(report(&name, Visibility::Public, 0, Vec::new()));
        }

        let sources = StatusSources {
            history: History::new(&registry, None, usize::MAX),
            orchestrator: Arc::new(EmptyOrchestrator),
            registry: Arc::clone(&registry),
            store: None,
            jobs: None,
            name: "slimfaas-0".into(),
            peers: None,
            silence: None,
            callers: "none",
            browser_port: None,
            volume_bytes: None,
            has_pages: true,
            tenancy: Arc::default(),
        };

        let options = DashboardOptions {
            viewers: 100,
            interval: Duration::from_secs(1),
            ..DashboardOptions::default()
        };
        let (stream, worker) = status_channel(sources, None, &options);

        Self {
            registry,
            stream,
            joining: worker.joining,
            broadcast: worker.broadcast,
        }
    }

    fn open(&mut self, access: Access, updates: UpdateMode) -> Body {
        let client = Payer::new(None, Ipv4Addr::new(192, 0, 2, 1).into());
        let response = self.stream.open(client, access, updates).unwrap();
        self.join();
        response.into_body()
    }

    fn join(&mut self) {
        while let Ok(viewer) = self.joining.try_recv() {
            self.broadcast.viewers.push(viewer);
        }
    }

    fn change(&mut self, name: &str, replicas: u32) {
        self.registry
            .put(report(name, Visibility::Public, replicas, Vec::new()));
        self.tick();
    }

    fn tick(&mut self) {
        self.broadcast.update_viewers(PeerReplies::default());
    }
}

/// Returns the chunks that were sent and not read yet.
async fn unread(body: &mut Body) -> Vec<Bytes> {
    let mut chunks = Vec::new();
    while let Ok(Some(frame)) =
        tokio::time::timeout(Duration::ZERO, unconstrained(body.frame())).await
    {
        chunks.push(frame.unwrap().into_data().unwrap());
    }
    chunks
}

struct SentEvent {
    kind: String,
    data: String,
}

impl SentEvent {
    fn parse(block: &str) -> Option<Self> {
        let (kind, data) = block.strip_prefix("event: ")?.split_once("\ndata: ")?;
        Some(Self {
            kind: kind.to_owned(),
            data: data.to_owned(),
        })
    }

    fn state(&self) -> StreamMessage<StateEvent> {
        serde_json::from_str(&self.data).unwrap()
    }

    fn changes(&self) -> StreamMessage<ChangesEvent> {
        serde_json::from_str(&self.data).unwrap()
    }
}

fn events(chunks: &[Bytes]) -> Vec<SentEvent> {
    let text = String::from_utf8(chunks.concat()).expect("UTF-8");
    text.split("\n\n").filter_map(SentEvent::parse).collect()
}

fn kinds(events: &[SentEvent]) -> Vec<&str> {
    events.iter().map(|event| event.kind.as_str()).collect()
}

#[tokio::test]
async fn all_viewers_get_the_same_bytes() {
    let mut scene = Scene::new(1000);
    let mut viewers: Vec<Body> = (0..100)
        .map(|_| scene.open(Access::Viewer, UpdateMode::Changes))
        .collect();

    scene.tick();
    scene.change("f0001", 1);

    let first = unread(&mut viewers[0]).await;
    let events = events(&first);
    assert_eq!(kinds(&events), ["state", "changes"]);
    assert_eq!(events[0].state().event.functions.len(), 1000);
    assert_eq!(events[1].changes().event.functions.len(), 1);

    for viewer in &mut viewers[1..] {
        let chunks = unread(viewer).await;
        assert_eq!(chunks, first);
        // Greeting, then the beginning and the shared rest of each event.
        assert_eq!(chunks[2].as_ptr(), first[2].as_ptr());
        assert_eq!(chunks[4].as_ptr(), first[4].as_ptr());
    }
}

#[tokio::test]
async fn viewers_get_what_they_may_see() {
    let mut scene = Scene::new(1);
    let mut anonymous = scene.open(Access::None, UpdateMode::Changes);
    let mut compatible = scene.open(Access::Administrator, UpdateMode::States);

    scene.tick();
    scene.tick();
    scene.change("f0000", 1);

    let public = events(&unread(&mut anonymous).await);
    assert_eq!(
        kinds(&public),
        ["state", "state"],
        "nothing is sent without a change"
    );
    let message = public[1].state();
    assert_eq!(message.access, Access::None);
    assert_eq!(message.event.functions[0].image, None);

    let full = events(&unread(&mut compatible).await);
    assert_eq!(kinds(&full), ["state", "state"]);
    let message = full[1].state();
    assert_eq!(message.access, Access::Administrator);
    assert_eq!(
        message.event.functions[0].image.as_deref(),
        Some("example/f0000:2.4")
    );
}

#[tokio::test]
async fn slow_viewer_gets_the_whole_state_once_it_reads_again() {
    let mut scene = Scene::new(2);
    let mut viewer = scene.open(Access::Viewer, UpdateMode::Changes);
    for replicas in 1..=50 {
        scene.change("f0000", replicas);
    }
    let missed = events(&unread(&mut viewer).await);
    assert_eq!(
        missed.len(),
        BUFFERED_MESSAGES_MAX - 1,
        "the greeting uses capacity too"
    );

    scene.change("f0001", 7);
    scene.change("f0001", 8);

    let events = events(&unread(&mut viewer).await);
    assert_eq!(kinds(&events), ["state", "changes"]);
    let state = events[0].state().event;
    assert_eq!(state.functions[0].number_requested, 50);
    assert_eq!(state.functions[1].number_requested, 7);
    assert_eq!(events[1].changes().event.functions[0].number_requested, 8);
}

#[tokio::test]
async fn viewers_without_a_token_do_not_displace_others() {
    let mut scene = Scene::new(1);
    let client = Payer::new(None, Ipv4Addr::new(192, 0, 2, 9).into());
    let mut crowd = Vec::new();
    for _ in 0..100 {
        let opened = scene.stream.open(client, Access::None, UpdateMode::States);
        crowd.push(opened.unwrap());
    }

    let refused = scene.stream.open(client, Access::None, UpdateMode::States);
    assert_eq!(
        refused.err(),
        Some(Rejection::TooManyViewers { limit: 100 })
    );

    // A viewer with a token has another budget, and another anonymous client evicts one stream.
    let mut viewer = scene.open(Access::Viewer, UpdateMode::States);
    let mut other = scene.open(Access::None, UpdateMode::States);
    scene.tick();
    assert_eq!(events(&unread(&mut viewer).await).len(), 1);
    assert_eq!(events(&unread(&mut other).await).len(), 1);

    let [anonymous, authenticated] = scene.stream.viewers();
    assert_eq!(anonymous.used, 100);
    assert_eq!(anonymous.refused, 1);
    assert_eq!(anonymous.revoked, 1);
    assert_eq!(authenticated.used, 1);
    assert_eq!(authenticated.refused, 0);
    assert_eq!(authenticated.revoked, 0);

    drop(crowd);
    scene.tick();
    assert_eq!(scene.stream.viewers().map(|state| state.used), [1, 1]);
}

#[tokio::test]
async fn nothing_is_serialized_without_viewers() {
    let mut scene = Scene::new(10);
    drop(scene.open(Access::Viewer, UpdateMode::Changes));

    scene.tick();

    assert!(scene.broadcast.last_reading.is_none());
    assert!(scene.broadcast.viewers.is_empty());
}
