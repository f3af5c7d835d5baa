//! Tests of the wait for a wake, and of the repeats after it.

use slimfaas_model::scaling::operator::OperatedState;
use slimfaas_model::scaling::workload::WorkloadState;
use slimfaas_model::service::{FunctionServices, ServiceState, ServiceStatus, ServiceTarget};
use slimfaas_model::spec::ConcurrencyLimits;

use super::*;
use crate::authorize::service::leads_to_all_endpoints;

/// A safe request to a proxy that answers 503 until it has noticed its backend.
#[derive(Clone, Copy)]
struct ProxiedRequest {
    noticed_at: Instant,
}

impl Offer for ProxiedRequest {
    type Response = StatusCode;

    fn set_header(&mut self, _: HeaderName, _: HeaderValue) {}

    fn copy_if_safe(&self) -> Option<Self> {
        Some(*self)
    }

    async fn send(
        self,
        _: &Rc<Pool>,
        _: &Arc<Endpoint>,
    ) -> Result<StatusCode, ForwardFailure<Self>> {
        if clock::now() < self.noticed_at {
            return Ok(StatusCode::SERVICE_UNAVAILABLE);
        }
        Ok(StatusCode::OK)
    }

    fn status(status: &StatusCode) -> StatusCode {
        *status
    }
}

fn member() -> FunctionSpec {
    FunctionSpec {
        group: Some("shop".into()),
        ..FunctionSpec::default()
    }
}

/// Returns the proxy's answer to one call, or `None` after a wake timeout. Times are in seconds.
async fn answer(spec: &FunctionSpec, called: u64, ready: u64, noticed: u64) -> Option<u16> {
    let registry = Registry::new("shop");
    let (_trigger, drain) = drain::channel();
    let mut gateway = gateway(&registry);
    gateway.limits.wake_timeout = None;
    let connection = connect(gateway, drain).await;

    put_named(&registry, "backend", member(), &[], 0);
    let asleep = put_pods(&registry, spec.clone(), &[], 0);
    let request = ProxiedRequest {
        noticed_at: clock::now() + Duration::from_secs(noticed),
    };
    let calling = async {
        tokio::time::sleep(Duration::from_secs(called)).await;
        let function = reload(&connection, &asleep).unwrap();
        let call = AuthorizedCall::public(&function, || unreachable!("no private paths")).unwrap();
        let now = Tick::of(clock::now());
        let mut placement = Placement::ANY;
        forward(&connection, call, request, &mut placement, now, &mut None).await
    };
    let starting = async {
        tokio::time::sleep(Duration::from_secs(ready)).await;
        put_named(&registry, "backend", member(), &["backend"], 1);
        put_pods(&registry, spec.clone(), &["proxy"], 1);
    };

    let (result, ()) = futures::future::join(calling, starting).await;
    match result {
        Ok(forwarded) => Some(forwarded.response.as_u16()),
        Err(ForwardFailure::Final(Rejection::WakeTimeout { .. })) => None,
        Err(_) => panic!("expected a response or a wake timeout"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_until_the_progress_deadline_unless_its_timeout_is_lowered() {
    for (http_timeout, ready, expected) in [
        (120, 590, Some(200)),
        (120, 610, None),
        (900, 890, Some(200)),
        (30, 40, None),
    ] {
        let mut spec = member();
        spec.sync_calls.http_timeout = Duration::from_secs(http_timeout);

        assert_eq!(answer(&spec, 0, ready, 0).await, expected, "{ready} s");
    }
}

#[tokio::test(start_paused = true)]
async fn only_held_requests_and_reloads_are_repeated_for_a_limited_time() {
    for (has_waiting_page, called, noticed, expected) in [
        (false, 0, 230, 200),
        (false, 0, 240, 503),
        (false, 201, 210, 503),
        (true, 201, 230, 200),
        (true, 201, 240, 503),
        (true, 206, 210, 503),
    ] {
        let mut spec = member();
        spec.web.has_waiting_page = has_waiting_page;

        let status = answer(&spec, called, 200, noticed).await;
        assert_eq!(status, Some(expected), "{called} s, {noticed} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_timeout_ends_the_repeats_early() {
    let mut spec = member();
    spec.sync_calls.http_timeout = Duration::from_secs(10);

    assert_eq!(answer(&spec, 0, 5, 12).await, Some(200));
    assert_eq!(answer(&spec, 0, 5, 20).await, Some(503));
}

#[tokio::test(start_paused = true)]
async fn a_function_that_has_woken_without_a_backend_gets_no_repeat() {
    for group in [None, Some("alone".into())] {
        let spec = FunctionSpec { group, ..member() };

        assert_eq!(answer(&spec, 0, 5, 12).await, Some(503));
    }
}

/// Publishes a resource whose Service `db-ro` selects no pod.
fn put_without_replica(registry: &Registry, has_assigned_roles: bool) -> Arc<Function> {
    let function = put_pods(registry, member(), &["primary"], 1);
    let operated = OperatedState {
        is_ready: true,
        has_assigned_roles,
        pods_by_service: [("db-ro".into(), Vec::new())].into(),
    };
    registry.put(FunctionReport {
        id: function.id.clone(),
        kind: function.kind,
        created: 0,
        spec: Arc::clone(&function.spec),
        problems: Arc::default(),
        image: None,
        replicas_requested: 1,
        autoscaler: None,
        workload: WorkloadState {
            operated: Some(Arc::new(operated)),
            ..WorkloadState::default()
        },
        pods: function.pods.clone(),
    });

    let service = ServiceStatus {
        name: "db-ro".to_owned(),
        port: Some(80),
        state: ServiceState::Waking,
        reason: String::new(),
    };
    let services = FunctionServices {
        all: vec![service],
        ..FunctionServices::default()
    };
    registry.set_services(&function.id, services);
    function
}

#[tokio::test(start_paused = true)]
async fn a_call_to_a_role_that_no_pod_has_fails_soon_after_the_resource_is_ready() {
    let registry = Registry::new("shop");
    let (_trigger, drain) = drain::channel();
    let mut connection = connect(gateway(&registry), drain).await;
    let function = put_without_replica(&registry, false);
    connection.service = connection.authorize_service(&ServiceTarget {
        function: function.id.clone(),
        pod_port: Some(80),
        pod: None,
        role_service: Some("db-ro".into()),
        includes_unready_pods: false,
    });
    assert!(connection.service.is_some());

    let mut waiting = std::pin::pin!(wake::wait_as_caller(&connection, &function));
    let pause = Duration::from_secs(30);
    assert!(tokio::time::timeout(pause, &mut waiting).await.is_err());

    put_without_replica(&registry, true);
    let pause = Duration::from_secs(10);
    assert!(tokio::time::timeout(pause, &mut waiting).await.is_err());
    assert!(matches!(waiting.await, Err(Rejection::ConnectFailed)));
}

#[tokio::test(start_paused = true)]
async fn the_port_of_a_service_is_known_as_closed_while_a_call_waits_for_it() {
    let registry = Registry::new("shop");
    let (_trigger, drain) = drain::channel();
    let mut connection = connect(gateway(&registry), drain).await;
    let function = put_without_replica(&registry, false);
    put_pods(&registry, member(), &[FROZEN], 1);
    connection.service = connection.authorize_service(&ServiceTarget {
        function: function.id.clone(),
        pod_port: Some(3000),
        pod: None,
        role_service: None,
        includes_unready_pods: false,
    });
    let function = reload(&connection, &function).unwrap();
    let closed_port = || function.live.direct.closed_port(Tick::of(clock::now()));

    let call = AuthorizedCall::public(&function, || unreachable!("no private paths")).unwrap();
    let request = Request {
        frozen_pod: FrozenPod::Unreachable,
        received: &Cell::new(0),
    };
    let now = Tick::of(clock::now());
    let mut placement = Placement::ANY;
    let mut trace = None;
    let calling = forward(&connection, call, request, &mut placement, now, &mut trace);
    assert!(
        tokio::time::timeout(WAKE_TIMEOUT / 2, calling)
            .await
            .is_err()
    );
    assert_eq!(closed_port(), Some(3000));

    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(closed_port(), None);
}

#[tokio::test(start_paused = true)]
async fn a_delayed_call_by_a_service_is_not_sent_to_a_pod_that_is_gone() {
    let registry = Registry::new("shop");
    let (_trigger, drain) = drain::channel();
    let mut connection = connect(gateway(&registry), drain).await;
    let function = put_without_replica(&registry, false);
    put_pods(&registry, member(), &[FROZEN], 1);
    connection.service = connection.authorize_service(&ServiceTarget {
        function: function.id.clone(),
        pod_port: Some(3000),
        pod: None,
        role_service: None,
        includes_unready_pods: false,
    });
    assert!(connection.service.is_some());
    let function = reload(&connection, &function).unwrap();
    let call = AuthorizedCall::public(&function, || unreachable!("no private paths")).unwrap();

    put_pods(&registry, member(), &[REPLACEMENT], 1);

    let received = Cell::new(0);
    let request = Request {
        frozen_pod: FrozenPod::Crashes,
        received: &received,
    };
    let now = Tick::of(clock::now());
    let mut placement = Placement::ANY;
    let mut trace = None;
    let result = forward(&connection, call, request, &mut placement, now, &mut trace).await;

    assert!(result.is_ok_and(|forwarded| &*forwarded.slot.endpoint.pod == REPLACEMENT));
}

#[tokio::test(start_paused = true)]
async fn a_call_by_a_service_that_waits_for_a_slot_reaches_no_other_port() {
    for (pod_port, expected) in [(80, 1), (3000, 0)] {
        let registry = Registry::new("shop");
        let (_trigger, drain) = drain::channel();
        let mut connection = connect(gateway(&registry), drain).await;

        // Without a lease on permits, the call waits until the limit is removed.
        registry.permits.lease_until(Tick(0));
        let limited = FunctionSpec {
            concurrency: ConcurrencyLimits {
                per_function: Some(1),
                per_pod: None,
                includes_synchronous: true,
            },
            ..FunctionSpec::default()
        };
        let function = put_pods(&registry, limited, &["a"], 1);
        connection.service = connection.authorize_service(&ServiceTarget {
            function: function.id.clone(),
            pod_port: Some(pod_port),
            pod: None,
            role_service: None,
            includes_unready_pods: false,
        });
        assert!(connection.service.is_some());

        let call = AuthorizedCall::public(&function, || unreachable!("no private paths")).unwrap();
        let received = Cell::new(0);
        let request = Request {
            frozen_pod: FrozenPod::Unreachable,
            received: &received,
        };
        let now = Tick::of(clock::now());
        let mut placement = Placement::ANY;
        let mut trace = None;
        let calling = forward(&connection, call, request, &mut placement, now, &mut trace);
        let removing_limit = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            put_function(&registry, "a");
        };
        let (result, ()) = futures::future::join(calling, removing_limit).await;

        assert_eq!(received.get(), expected, "port {pod_port}");
        assert_eq!(result.is_ok(), expected == 1, "port {pod_port}");
    }
}

#[test]
fn a_service_for_a_port_a_pod_or_a_role_does_not_lead_to_all_endpoints() {
    let mut function = Function::clone(&put_function(&Registry::new("shop"), "db-0"));
    Arc::make_mut(&mut function.plan).port = Some(80);

    for (pod_port, pod, role_service, expected) in [
        (80, None, None, true),
        (3000, None, None, false),
        (80, Some("db-0"), None, false),
        (80, None, Some("db-rw"), false),
    ] {
        let target = ServiceTarget {
            function: function.id.clone(),
            pod_port: Some(pod_port),
            pod: pod.map(Arc::from),
            role_service: role_service.map(Arc::from),
            includes_unready_pods: false,
        };
        assert_eq!(leads_to_all_endpoints(&target, &function), expected);
    }
}
