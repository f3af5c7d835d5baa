use std::net::Ipv4Addr;

use crate::fixed::FixedOrchestrator;
use http_body_util::BodyExt;
use serde_json::Value;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::path::PathPrefix;
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_model::visibility::{EventSubscription, PathRule};
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::view::{Address, BaseUrl};
use slimfaas_registry::{FunctionReport, Registry};
use slimfaas_scaler::explain::{Explanation, FunctionState};
use tokio::task::unconstrained;

use super::object::{Age, EdgeRow, GatewayRow, QueueRow, Summary};
use super::rates::RequestRates;
use super::*;
use crate::history::{History, ReplicaStep};

/// 2026-01-01, in milliseconds.
const NOW: u64 = 1_767_225_600_000;

fn pod(name: &str, state: PodState, message: Option<&str>) -> Pod {
    let url = Some(BaseUrl::http(Address::Socket(([10, 1, 2, 3], 8080).into())));
    Pod {
        name: name.into(),
        url,
        direct_url: None,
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
        pods,
    }
}

/// A public function that is up, and a private one that cannot start.
fn reading() -> StatusReading {
    let registry = Registry::new("shop");
    registry.put(report(
        "catalog",
        Visibility::Public,
        1,
        vec![pod("catalog-7c9d", PodState::Ready, None)],
    ));
    let failed = PodState::Failed("ImagePullBackOff".to_owned());
    registry.put(report(
        "reports",
        Visibility::Private,
        1,
        vec![pod("reports-5f6b", failed, Some("not found"))],
    ));
    let row = |name: &str, state, text: &str| FunctionRow {
        function: registry.view().route(name).cloned().expect("it was put"),
        now: NOW,
        verdict: Explanation {
            state,
            concern: None,
            text: text.to_owned(),
            since: Some(NOW - 60_000),
            until: None,
        },
        unmet: vec![Problem::new("SlimFaas/DependsOn", "there is no stock")],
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
        queue: Some(QueueRow {
            ready: 3,
            running: 1,
            waiting: 0,
            dead: 2,
            oldest_seconds: Some(Age {
                at: NOW - 42_000,
                now: NOW,
            }),
            bytes: 4096,
            delayed: 4,
            ..QueueRow::default()
        }),
    };
    StatusReading {
        functions: vec![
            row(
                "catalog",
                FunctionState::Awake,
                "Busy: 5 requests in flight.",
            ),
            row(
                "reports",
                FunctionState::Attention,
                "Cannot start for 1 min: image example/reports:2.4 not found.",
            ),
        ],
        edges: vec![EdgeRow {
            source: "shop/web".to_owned(),
            target: "shop/catalog".to_owned(),
            requests_per_second: 96.0,
            error_ratio: 0.0,
            last_seconds: Age {
                at: NOW - 1000,
                now: NOW,
            },
        }],
        gateways: vec![GatewayRow {
            name: "slimfaas-0".into(),
            role: "Leader",
            is_self: true,
            log: Some(48_201),
            behind: Some(0),
            disk_used: Some(0.21),
            callers: Some("kernel"),
            port: None,
            silent_seconds: Some(0),
            store_problems: vec!["disk_full"],
            is_ready: true,
        }],
        jobs: Arc::from([]),
        summary: Summary {
            functions: 2,
            ready: 1,
            attention: 1,
            requests: vec![118.2],
            ..Summary::default()
        },
    }
}

#[test]
fn state_has_dotnet_and_dashboard_fields() {
    insta::assert_snapshot!(
        serde_json::to_string_pretty(&reading().state(true)).expect("it serializes")
    );
}

#[test]
fn anonymous_state_has_public_functions_and_nothing_of_the_cluster() {
    let text = serde_json::to_string_pretty(&reading().public_state(true)).expect("it serializes");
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
            registry.put(report(
                &format!("f{number:04}"),
                Visibility::Public,
                0,
                Vec::new(),
            ));
        }
        let sources = StatusSources {
            history: History::new(&registry, usize::MAX),
            cluster: Arc::new(FixedOrchestrator::new(Vec::new(), "shop", &registry)),
            registry: Arc::clone(&registry),
            store: None,
            jobs: None,
            name: "slimfaas-0".into(),
            peers: None,
            silence: None,
            callers: "none",
            port: None,
            volume_bytes: None,
            has_pages: true,
        };
        let options = DashboardOptions {
            viewers: 100,
            interval: Duration::from_secs(1),
            ..DashboardOptions::default()
        };
        let (
            stream,
            StatusWorker {
                joining, broadcast, ..
            },
        ) = channel(sources, &options);
        Self {
            registry,
            stream,
            joining,
            broadcast,
        }
    }

    fn open(&mut self, access: Access, changes: bool) -> Body {
        let client = Ipv4Addr::new(192, 0, 2, 1).into();
        let response = self
            .stream
            .open(client, access, changes)
            .expect("there is room");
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
        self.broadcast.step(true);
    }
}

/// Returns the chunks that were sent and not read yet.
async fn unread(body: &mut Body) -> Vec<Bytes> {
    let mut chunks = Vec::new();
    while let Ok(Some(frame)) =
        tokio::time::timeout(Duration::ZERO, unconstrained(body.frame())).await
    {
        chunks.extend(frame.expect("it does not fail").into_data());
    }
    chunks
}

/// The events with their data.
fn events(chunks: &[Bytes]) -> Vec<(String, Value)> {
    let text = String::from_utf8(chunks.concat()).expect("UTF-8");
    let event = |block: &str| {
        let (event, data) = block.strip_prefix("event: ")?.split_once("\ndata: ")?;
        Some((
            event.to_owned(),
            serde_json::from_str(data).expect("one line of JSON"),
        ))
    };
    text.split("\n\n").filter_map(event).collect()
}

fn kinds(events: &[(String, Value)]) -> Vec<&str> {
    events.iter().map(|(event, _)| event.as_str()).collect()
}

#[tokio::test]
async fn all_viewers_get_the_same_bytes() {
    let mut scene = Scene::new(1000);
    let mut viewers: Vec<Body> = (0..100).map(|_| scene.open(Access::Viewer, true)).collect();
    scene.broadcast.step(true);
    scene.change("f0001", 1);
    let mut first: Option<Vec<*const u8>> = None;
    for viewer in &mut viewers {
        let chunks = unread(viewer).await;
        let events = events(&chunks);
        assert_eq!(kinds(&events), ["state", "changes"]);
        assert_eq!(
            events[0].1["Functions"].as_array().map(Vec::len),
            Some(1000)
        );
        assert_eq!(events[1].1["Functions"].as_array().map(Vec::len), Some(1));
        // Greeting, then the beginning and the shared rest of each event.
        let shared = vec![chunks[2].as_ptr(), chunks[4].as_ptr()];
        assert_eq!(*first.get_or_insert_with(|| shared.clone()), shared);
    }
}

#[tokio::test]
async fn viewers_get_what_they_may_see() {
    let mut scene = Scene::new(1);
    let mut anonymous = scene.open(Access::None, true);
    let mut compatible = scene.open(Access::Administrator, false);
    scene.broadcast.step(true);
    scene.broadcast.step(true);
    scene.change("f0000", 1);
    let public = events(&unread(&mut anonymous).await);
    assert_eq!(
        kinds(&public),
        ["state", "state"],
        "nothing is sent without a change"
    );
    assert_eq!(
        (
            &public[1].1["Access"],
            &public[1].1["Functions"][0]["Image"]
        ),
        (&"None".into(), &Value::Null)
    );
    let full = events(&unread(&mut compatible).await);
    assert_eq!(kinds(&full), ["state", "state"]);
    assert_eq!(full[1].1["Functions"][0]["Image"], "example/f0000:2.4");
    assert_eq!(full[1].1["Access"], "Administrator");
}

#[tokio::test]
async fn slow_viewer_gets_the_whole_state_once_it_reads_again() {
    let mut scene = Scene::new(2);
    let mut viewer = scene.open(Access::Viewer, true);
    for replicas in 1..=50 {
        scene.change("f0000", replicas);
    }
    let missed = events(&unread(&mut viewer).await);
    assert_eq!(missed.len(), MESSAGES - 1, "the greeting uses capacity too");
    scene.change("f0001", 7);
    scene.change("f0001", 8);
    let events = events(&unread(&mut viewer).await);
    assert_eq!(kinds(&events), ["state", "changes"]);
    let requested = |name: usize| &events[0].1["Functions"][name]["NumberRequested"];
    assert_eq!((requested(0), requested(1)), (&50.into(), &7.into()));
    assert_eq!(events[1].1["Functions"][0]["NumberRequested"], 8);
}

#[tokio::test]
async fn viewers_without_a_token_do_not_displace_others() {
    let mut scene = Scene::new(1);
    let client = Ipv4Addr::new(192, 0, 2, 9).into();
    let crowd: Vec<_> = (0..100)
        .map(|_| {
            scene
                .stream
                .open(client, Access::None, false)
                .expect("room")
        })
        .collect();
    let refused = scene.stream.open(client, Access::None, false).err();
    assert_eq!(refused, Some(Rejection::TooManyViewers { limit: 100 }));
    let mut viewer = scene.open(Access::Viewer, false);
    // Another client evicts one of them.
    let mut other = scene.open(Access::None, false);
    scene.broadcast.step(true);
    assert_eq!(events(&unread(&mut viewer).await).len(), 1);
    assert_eq!(events(&unread(&mut other).await).len(), 1);
    assert_eq!(
        scene
            .stream
            .viewers()
            .map(|state| (state.used, state.refused, state.revoked)),
        [(100, 1, 1), (1, 0, 0)]
    );
    drop(crowd);
    scene.broadcast.step(true);
    assert_eq!(scene.stream.viewers().map(|state| state.used), [1, 1]);
}

#[tokio::test]
async fn nothing_is_serialized_without_viewers() {
    let mut scene = Scene::new(10);
    drop(scene.open(Access::Viewer, true));
    scene.broadcast.step(true);
    assert!(scene.broadcast.last.is_none() && scene.broadcast.viewers.is_empty());
}
