//! Tests of the retries of a request whose pod was frozen or cordoned. Time is paused.

mod ejections;
mod recent_callers;
mod redirects;
mod tenants;
mod wakes;

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use futures::future::BoxFuture;
use http::{HeaderName, HeaderValue, StatusCode};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::scaling::freeze::{FreezeState, MayFreeze};
use slimfaas_model::spec::Dependency;
use slimfaas_model::spec::{AffinityKey, FunctionSpec};
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, ScaleError, Scaling};
use slimfaas_platform::drain;
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::net::upstream::UpstreamConnector;
use slimfaas_platform::net::{TcpListener, TcpStream};
use slimfaas_registry::cordon::{Cordon, CordonChange};
use slimfaas_registry::decision::Decision;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::view::{Address, BaseUrl, Endpoint};
use slimfaas_registry::wake::Wake;
use slimfaas_registry::{CallerIndex, FunctionReport, Registry};
use tokio::sync::Semaphore;

use super::*;
use crate::authorize::origin_policy::OriginPolicy;
use crate::budget::body::BodyMemory;
use crate::client::admission::Admission;
use crate::client::timeouts::ConnectionActivity;
use crate::context::gateway::{Core, Gateway};
use crate::context::proxy_warnings::ProxyWarnings;
use crate::context::shutdown::ShutdownState;
use crate::context::stats::TrafficStats;
use crate::forward::web::affinity::Session;
use crate::forward::web::no_wake::{PassiveReason, dormant_response, names_endpoint};
use crate::upstream::pool::Pool;
use crate::upstream::slot::{AfterCordon, wait_for_cordon};

const WAKE_TIMEOUT: Duration = Duration::from_secs(60);
const FROZEN: &str = "frozen";
const REPLACEMENT: &str = "replacement";
const SESSION_ID: HeaderName = HeaderName::from_static("mcp-session-id");

/// The surroundings of a gateway, which these tests do not use.
struct Inert;

impl Wake for Inert {
    fn called(&self, _: &Function, _: Tick) {}

    fn wake(&self, _: &Function, _: Tick) {}
}

impl CallerIndex for Inert {
    fn identify(&self, _: SocketAddr, _: SocketAddr) -> BoxFuture<'_, Caller> {
        Box::pin(std::future::ready(Caller::Outside))
    }
}

impl Orchestrator for Inert {
    fn scale<'a>(&'a self, _: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn dependency_ready(&self, _: &FunctionId, _: &Dependency) -> Option<bool> {
        None
    }
}

/// The behaviour of the frozen pod. Its replacement always answers.
#[derive(Clone, Copy)]
enum FrozenPod {
    Unreachable,
    /// The pod receives the request, and closes the connection.
    Crashes,
}

struct Request<'a> {
    frozen_pod: FrozenPod,
    /// Number of times that any pod has received the request.
    received: &'a Cell<u32>,
}

impl Offer for Request<'_> {
    type Response = ();

    fn set_header(&mut self, _: HeaderName, _: HeaderValue) {}

    async fn send(
        self,
        _: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<(), ForwardFailure<Self>> {
        let result = match (&*endpoint.pod, self.frozen_pod) {
            (FROZEN, FrozenPod::Unreachable) => return Err(ForwardFailure::Unsent(self)),
            (FROZEN, FrozenPod::Crashes) => Err(Rejection::ResponseFailed.into()),
            _ => Ok(()),
        };
        self.received.set(self.received.get() + 1);
        result
    }

    fn status((): &()) -> StatusCode {
        StatusCode::OK
    }
}

fn gateway(registry: &Arc<Registry>) -> Gateway {
    let mut config = slimfaas_config::env::load([]).unwrap().config;
    config.limits.wake_timeout = Some(WAKE_TIMEOUT);

    Gateway {
        admission: Admission::new(100, false),
        registry: Arc::clone(registry),
        callers: Arc::new(Inert),
        identities: None,
        jobs: None,
        wake: Arc::new(Inert),
        callback_networks: Default::default(),
        identity_headers: Vec::new(),
        body_memory: Arc::new(BodyMemory::new(0)),
        connector: Arc::new(UpstreamConnector::new(false)),
        origin_policy: OriginPolicy::new(&config, None),
        guarded_port: None,
        limits: config.limits,
        h2_windows: Arc::new(Semaphore::new(0)),
        trusted_proxies: Vec::new(),
        proxy_warnings: ProxyWarnings::new(Arc::new(Inert)),
        tenancy: Arc::default(),
        waiting_page: None,
        stats: TrafficStats::register(&Instruments::default(), registry),
        tracer: None,
        shutdown: ShutdownState::default(),
    }
}

async fn connect(gateway: Gateway, drain: drain::Watch) -> Connection {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let local = listener.local_addr().unwrap();
    let _client = TcpStream::connect(local).await.unwrap();
    let (stream, peer) = listener.accept().await.unwrap();

    let activity = ConnectionActivity::accepted(Tick::of(clock::now()));
    let payer = gateway.payer(peer.ip());
    let admitted = gateway.admission.connection(payer, &activity).unwrap();
    let core = Rc::new(Core::new(Arc::new(gateway), 0));
    Connection::new(&core, &stream, peer, local, drain, activity, admitted)
}

/// Makes the pod of this name the function's only one.
fn put_function(registry: &Registry, pod: &str) -> Arc<Function> {
    put_pods(registry, FunctionSpec::default(), &[pod], 1)
}

fn put_pods(
    registry: &Registry,
    spec: FunctionSpec,
    pods: &[&str],
    requested: u32,
) -> Arc<Function> {
    put_named(registry, "orders", spec, pods, requested)
}

fn put_named(
    registry: &Registry,
    name: &str,
    spec: FunctionSpec,
    pods: &[&str],
    requested: u32,
) -> Arc<Function> {
    let id = FunctionId::new("shop", name);
    let url = BaseUrl::http(Address::Socket("10.0.0.1:80".parse().unwrap()));
    let ready_pod = |name: &&str| Pod {
        name: (*name).into(),
        url: Some(url.clone()),
        direct_url: None,
        instance: Default::default(),
        state: PodState::Ready,
        message: None,
    };

    registry.put(FunctionReport {
        id: id.clone(),
        kind: WorkloadKind::Deployment,
        created: 0,
        spec: Arc::new(spec),
        problems: Arc::default(),
        image: None,
        replicas_requested: requested,
        autoscaler: None,
        workload: Default::default(),
        pods: pods.iter().map(ready_pod).collect(),
    });
    Arc::clone(registry.view().function(&id).unwrap())
}

/// Calls a function whose pod was last reported in `state`, and is replaced after `replaced_after`.
/// Returns whether the call is answered, and how often pods have received it.
async fn call(state: FreezeState, frozen_pod: FrozenPod, replaced_after: Duration) -> (bool, u32) {
    let registry = Registry::new("shop");
    let (_trigger, drain) = drain::channel();
    let connection = connect(gateway(&registry), drain).await;

    let now = Tick::of(clock::now());
    let function = put_function(&registry, FROZEN);
    function.live.freezing.report(FROZEN, state, now);
    function.live.publish_decision(Decision {
        may_freeze: MayFreeze::No,
        ..Decision::default()
    });

    let authorized = AuthorizedCall::public(&function, || unreachable!("no private paths"));
    let authorized = authorized.unwrap();
    let received = Cell::new(0);
    let request = Request {
        frozen_pod,
        received: &received,
    };
    let mut placement = Placement::ANY;
    let trace = &mut None;
    let forwarding = forward(&connection, authorized, request, &mut placement, now, trace);
    let replacing = async {
        tokio::time::sleep(replaced_after).await;
        put_function(&registry, REPLACEMENT);
    };

    let (result, ()) = futures::future::join(forwarding, replacing).await;
    (result.is_ok(), received.get())
}

#[tokio::test(start_paused = true)]
async fn an_unsent_request_waits_for_the_replacement_of_a_frozen_pod() {
    let in_time = WAKE_TIMEOUT / 2;
    let too_late = WAKE_TIMEOUT * 2;

    for (state, replaced_after, expected) in [
        (FreezeState::Frozen, in_time, (true, 1)),
        (FreezeState::Frozen, too_late, (false, 0)),
        // No replacement is expected for a pod that was not frozen.
        (FreezeState::Awake, in_time, (false, 0)),
    ] {
        let outcome = call(state.clone(), FrozenPod::Unreachable, replaced_after).await;
        assert_eq!(outcome, expected, "{state:?}, {replaced_after:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_a_frozen_pod_has_received_is_never_sent_again() {
    let outcome = call(FreezeState::Frozen, FrozenPod::Crashes, WAKE_TIMEOUT / 2).await;

    assert_eq!(outcome, (false, 1));
}

/// Cordons the only pod of a new function, for a scale-down to `replicas`.
fn put_cordoned(registry: &Registry, replicas: u32) -> Arc<Function> {
    let id = put_function(registry, "a").id.clone();
    let cordon = Cordon {
        pods: ["a".into()].into(),
        removals: 1,
        replicas,
        lease: WAKE_TIMEOUT,
    };
    registry.change_cordon(&id, &CordonChange::Set(cordon));
    Arc::clone(registry.view().function(&id).unwrap())
}

#[test]
fn a_cordoned_function_is_asleep_only_if_it_keeps_no_replica() {
    for (replicas, is_asleep) in [(0, true), (1, false)] {
        let function = put_cordoned(&Registry::new("shop"), replicas);

        let response = dormant_response(&function, PassiveReason::ExemptCaller);
        assert_eq!(response.is_some(), is_asleep);
    }
}

#[test]
fn a_scrape_of_the_gateways_endpoint_gets_no_metrics_of_a_pod() {
    for (host, expected) in [
        ("10.0.0.2:20000", true),
        ("[fd00::2]:20000", true),
        ("10.0.0.1:80", false),
        ("orders:20000", false),
    ] {
        let mut headers = http::HeaderMap::new();
        headers.insert(http::header::HOST, HeaderValue::from_static(host));
        assert_eq!(names_endpoint(&headers, 20_000), expected, "{host}");
    }

    let registry = Registry::new("shop");
    let awake = put_function(&registry, "a");
    assert!(dormant_response(&awake, PassiveReason::MonitoredScrape).is_none());

    let asleep = put_named(&registry, "ledger", FunctionSpec::default(), &[], 0);
    for function in [awake, asleep] {
        let response = dormant_response(&function, PassiveReason::EndpointScrape);
        assert!(matches!(response, Some(Ok(response)) if response.status() == StatusCode::OK));
    }
}

#[tokio::test(start_paused = true)]
async fn a_passive_call_waits_for_a_scale_down() {
    let registry = Registry::new("shop");
    let (_trigger, drain) = drain::channel();
    let connection = connect(gateway(&registry), drain).await;
    let function = put_cordoned(&registry, 1);

    let authorized = AuthorizedCall::public(&function, || unreachable!("no private paths"));
    let received = Cell::new(0);
    let request = Request {
        frozen_pod: FrozenPod::Unreachable,
        received: &received,
    };
    let mut placement = Placement::ANY;
    placement.kind = SlotUse::Passive;
    let now = Tick::of(clock::now());
    let trace = &mut None;
    let forwarding = forward(
        &connection,
        authorized.unwrap(),
        request,
        &mut placement,
        now,
        trace,
    );
    let uncordoning = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        registry.change_cordon(&function.id, &CordonChange::Clear);
    };

    let (result, ()) = futures::future::join(forwarding, uncordoning).await;
    assert!(result.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_cordoned_endpoint_is_gone_only_once_its_pod_is() {
    for (next_pod, expected) in [("a", AfterCordon::Serving), ("b", AfterCordon::Gone)] {
        let registry = Registry::new("shop");
        let function = put_cordoned(&registry, 1);

        let waiting = wait_for_cordon(&registry, &function, &function.endpoints[0]);
        let scaling = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            put_function(&registry, next_pod);
            registry.change_cordon(&function.id, &CordonChange::Clear);
        };

        assert_eq!(futures::future::join(waiting, scaling).await.0, expected);
    }
}

/// Returns the pod that gets a request with this session id.
async fn pod_of_session(gateway: &Gateway, id: &FunctionId, session_id: &str) -> String {
    let function = Arc::clone(gateway.registry.view().function(id).unwrap());
    let mut headers = http::HeaderMap::new();
    headers.insert(SESSION_ID, session_id.parse().unwrap());
    let session = Session::extract(&function, &mut headers).unwrap();
    let placement = Placement {
        affinity: Some(session.affinity),
        ..Placement::ANY
    };

    let slot = placement.acquire(gateway, &function, 0, WAKE_TIMEOUT);
    slot.await
        .unwrap()
        .expect("a slot")
        .endpoint
        .pod
        .to_string()
}

#[tokio::test(start_paused = true)]
async fn a_cordoned_pod_serves_only_its_sessions_until_the_scale_down() {
    let registry = Registry::new("shop");
    let gateway = gateway(&registry);
    let mut spec = FunctionSpec::default();
    spec.web.affinity = [AffinityKey::Header(SESSION_ID)].into();
    let function = put_pods(&registry, spec.clone(), &["a", "b"], 2);
    let bound_to_a = format!("id~{:016x}", function.endpoints[0].tag);

    let cordon = Cordon {
        pods: ["a".into()].into(),
        removals: 1,
        replicas: 1,
        lease: WAKE_TIMEOUT,
    };
    registry.change_cordon(&function.id, &CordonChange::Set(cordon));
    assert_eq!(
        pod_of_session(&gateway, &function.id, &bound_to_a).await,
        "a"
    );
    for new_session in ["", "1", "2", "3", "4", "5", "6", "7", "8"] {
        assert_eq!(
            pod_of_session(&gateway, &function.id, new_session).await,
            "b"
        );
    }

    // The controller may now delete the pod at any moment.
    put_pods(&registry, spec, &["a", "b"], 1);
    assert_eq!(
        pod_of_session(&gateway, &function.id, &bound_to_a).await,
        "b"
    );
}
