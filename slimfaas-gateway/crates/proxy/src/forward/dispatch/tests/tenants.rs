//! Tests of the calls that a pod of another namespace sends to a cluster-wide gateway.

use std::net::IpAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use futures::FutureExt as _;
use slimfaas_model::net::client::Tenant;
use slimfaas_platform::clock::Instant;
use slimfaas_registry::{PolicyQuery, PolicyVerdict};

use super::*;
use crate::authorize::tenancy::Tenancy;
use crate::context::connection::IDENTIFY_TIMEOUT;
use crate::response::outcome::RequestOutcome;
use crate::route::Home;

/// A cluster in which every peer is a Job of the namespace `bank`.
#[derive(Default)]
struct BankJob {
    denies_egress: AtomicBool,
    lookups: AtomicU32,
}

impl CallerIndex for BankJob {
    fn identify(&self, peer: SocketAddr, _: SocketAddr) -> BoxFuture<'_, Caller> {
        Box::pin(std::future::ready(self.identify_now(peer).unwrap()))
    }

    fn identify_now(&self, _: SocketAddr) -> Option<Caller> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let job = FunctionId::new("bank", "import");
        Some(Caller::Job { job })
    }

    fn tenant_at(&self, _: IpAddr) -> Option<Tenant> {
        Some(Tenant::of("bank"))
    }

    fn check_policies(&self, _: PolicyQuery<'_>) -> PolicyVerdict {
        if self.denies_egress.load(Ordering::Relaxed) {
            PolicyVerdict::DENY
        } else {
            PolicyVerdict::ALLOW
        }
    }
}

/// A cluster whose only peer is no pod, and in which a tenant's pod never gets an address.
#[derive(Default)]
struct StuckPod {
    first_call: OnceLock<Instant>,
}

impl CallerIndex for StuckPod {
    fn identify(&self, _: SocketAddr, _: SocketAddr) -> BoxFuture<'_, Caller> {
        Box::pin(std::future::ready(Caller::Outside))
    }

    fn record_unknown_call(&self, _: IpAddr, now: Instant) -> Instant {
        *self.first_call.get_or_init(|| now)
    }

    fn awaits_tenant_addresses(&self) -> bool {
        true
    }
}

fn cluster_wide_config() -> slimfaas_config::Config {
    let options = [
        ("SlimFaas__Orchestrator", "Kubernetes"),
        ("SlimFaas__Namespace", "own"),
        ("SlimFaas__NamespaceLabel", "served=yes"),
    ];
    let options = options.map(|(name, value)| (name.into(), value.into()));
    slimfaas_config::env::load(options).unwrap().config
}

async fn connect_job() -> (Arc<BankJob>, Connection, Arc<Function>) {
    let config = cluster_wide_config();
    let job = Arc::new(BankJob::default());
    let registry = Registry::new("own");
    let gateway = Gateway {
        callers: Arc::<BankJob>::clone(&job),
        tenancy: Tenancy::of(&config),
        ..gateway(&registry)
    };
    let (_signal, drain) = drain::channel();
    let connection = connect(gateway, drain).await;
    (job, connection, put_function(&registry, "pod"))
}

#[tokio::test(start_paused = true)]
async fn egress_policies_apply_although_the_target_has_no_policy() {
    let (job, connection, function) = connect_job().await;
    assert!(!function.workload.has_network_policies);

    for _ in 0..3 {
        assert!(connection.passes_policies(&function));
    }
    assert_eq!(job.lookups.load(Ordering::Relaxed), 1);

    job.denies_egress.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!connection.passes_policies(&function));
}

#[tokio::test(start_paused = true)]
async fn a_held_call_of_a_bystander_is_rarely_checked() {
    let (job, connection, function) = connect_job().await;

    let checks = held_caller::until_circular(&connection, &function.id);
    let result = tokio::time::timeout(Duration::from_secs(8), checks).await;

    assert!(result.is_err());
    assert_eq!(job.lookups.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_connected_before_it_was_identified_is_asked_to_reconnect() {
    for (rejection, reconnects) in [
        (Rejection::UntaggedPod, true),
        (Rejection::UnknownPod, true),
        (Rejection::NotListed, false),
    ] {
        let (_job, connection, _function) = connect_job().await;
        let connection = Rc::new(connection);
        let (head, ()) = http::Request::new(()).into_parts();

        let response = RequestOutcome::begin(&connection, &head, "/").reject(rejection);

        let has_goaway = connection.goaway.notified().now_or_never().is_some();
        assert_eq!(has_goaway, reconnects);
        assert_eq!(response.headers().contains_key("connection"), reconnects);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stuck_pod_delays_no_external_caller_and_a_node_only_once() {
    for (host, other_header, waits) in [
        ("faas.example.com", "accept", false),
        ("192.0.2.7:30021", "accept", false),
        ("localhost:5000", "accept", false),
        ("slimfaas.own:5000", "x-forwarded-for", false),
        ("slimfaas.own:5000", "accept", true),
        ("slimfaas.own.svc.cluster.local", "accept", true),
        ("slimfaas.own.svc.corp.example", "accept", true),
    ] {
        let config = cluster_wide_config();
        let registry = Registry::with_hosts("own", config.host_rules());
        let gateway = Gateway {
            callers: Arc::new(StuckPod::default()),
            tenancy: Tenancy::of(&config),
            ..gateway(&registry)
        };
        let (_signal, drain) = drain::channel();
        let connection = connect(gateway, drain).await;
        let request = http::Request::builder()
            .header("host", host)
            .header(other_header, "any");
        let (head, ()) = request.body(()).unwrap().into_parts();

        // The first caller gives up before the wait ends.
        let first = connection.home(&head, || true).now_or_never();
        assert_eq!(first.is_none(), waits, "{host} {other_header}");

        tokio::time::sleep(IDENTIFY_TIMEOUT).await;
        let second = connection.home(&head, || true).now_or_never();
        assert!(matches!(second, Some(Ok(Home::Gateway))), "{host}");
    }
}
