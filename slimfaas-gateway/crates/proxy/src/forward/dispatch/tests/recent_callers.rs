//! Tests of the record of who calls a function that is too busy to sample each call.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use slimfaas_ebpf::contract::NameDigest;
use slimfaas_model::access::visibility::Trust;
use slimfaas_registry::PeerPod;
use slimfaas_registry::waits::RENEWAL_INTERVAL;
use tokio::time::timeout;

use super::*;
use crate::forward::recent_caller::{record_for_stop_order, record_if_due};
use crate::forward::waking_request::{WakingConnection, record_once_identified};

fn job() -> FunctionId {
    FunctionId::new("shop", "migrate")
}

/// Takes every caller for one pod.
#[derive(Default)]
struct OnePod {
    job: Option<FunctionId>,
    lookups: AtomicU32,
}

impl CallerIndex for OnePod {
    fn identify(&self, _: SocketAddr, _: SocketAddr) -> BoxFuture<'_, Caller> {
        Box::pin(std::future::ready(Caller::Job { job: job() }))
    }

    fn peer_pod(&self, _: std::net::IpAddr, _: Option<NameDigest>) -> Option<PeerPod> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        Some(PeerPod {
            workload: job(),
            job: self.job.clone(),
            trust: Trust::Trusted,
            is_ingress: false,
        })
    }
}

#[tokio::test(start_paused = true)]
async fn an_unsampled_call_of_a_job_is_recorded_once_in_each_interval() {
    let registry = Registry::new("shop");
    let targets = ["orders", "ledger"]
        .map(|name| put_named(&registry, name, FunctionSpec::default(), &["pod"], 1));
    let callers = Arc::new(OnePod {
        job: Some(job()),
        ..OnePod::default()
    });
    let gateway = Gateway {
        callers: Arc::<OnePod>::clone(&callers),
        ..gateway(&registry)
    };
    let (_trigger, drain) = drain::channel();
    let connection = connect(gateway, drain).await;

    for target in [&targets[0], &targets[1], &targets[1]] {
        let now = Tick::of(clock::now());
        callers.lookups.store(0, Ordering::Relaxed);

        for _ in 0..100 {
            record_if_due(&connection, target, now);
        }

        assert_eq!(target.live.recent_callers.last_call(&job()), Some(now));
        assert_eq!(callers.lookups.load(Ordering::Relaxed), 1);
        tokio::time::advance(RENEWAL_INTERVAL).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_visitor_is_looked_up_once_for_all_functions() {
    let registry = Registry::new("shop");
    let targets = ["orders", "ledger"]
        .map(|name| put_named(&registry, name, FunctionSpec::default(), &["pod"], 1));
    let callers = Arc::new(OnePod::default());
    let gateway = Gateway {
        callers: Arc::<OnePod>::clone(&callers),
        ..gateway(&registry)
    };
    let (_trigger, drain) = drain::channel();
    let connection = connect(gateway, drain).await;
    callers.lookups.store(0, Ordering::Relaxed);

    for target in targets.iter().cycle().take(100) {
        record_if_due(&connection, target, Tick::of(clock::now()));
    }

    assert_eq!(callers.lookups.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn each_view_knows_whether_a_schedule_has_an_on_click_period() {
    let registry = Registry::new("shop");

    for (mode, expected) in [("Off", false), ("OnClick", true), ("Off", false)] {
        let schedule = format!(r#"{{"TimeZoneID": "UTC", "Periods": [{{"Mode": "{mode}"}}]}}"#);
        let annotations = [
            ("SlimFaas/Function".to_owned(), "true".to_owned()),
            ("SlimFaas/Schedule".to_owned(), schedule),
        ];
        let (spec, _problems) = slimfaas_config::annotations::parse(&annotations.into());
        put_pods(&registry, spec, &["pod"], 1);

        assert_eq!(registry.view().has_on_click_period(), expected, "{mode}");
    }
}

/// Takes every caller for a pod of `web`.
struct WebPod;

impl CallerIndex for WebPod {
    fn identify(&self, _: SocketAddr, _: SocketAddr) -> BoxFuture<'_, Caller> {
        Box::pin(std::future::ready(Caller::Outside))
    }

    fn identify_now(&self, _: SocketAddr) -> Option<Caller> {
        Some(Caller::Pod {
            workload: FunctionId::new("shop", "web"),
            trust: Trust::Trusted,
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_members_call_only_orders_the_stop_unless_it_needs_the_scaler() {
    let member = FunctionSpec {
        group: Some("shop".into()),
        ..FunctionSpec::default()
    };
    let with_minimum = FunctionSpec {
        replicas_min: 1,
        ..member.clone()
    };
    let freezing = FunctionSpec {
        freeze_for: Some(Duration::from_secs(600)),
        ..member.clone()
    };
    let outsider = FunctionSpec::default();

    for (case, caller, target, replicas, expected) in [
        ("two members", &member, &member, 1, true),
        ("the target stops", &member, &member, 0, false),
        ("the target freezes", &member, &freezing, 1, false),
        ("the caller freezes", &freezing, &member, 1, false),
        ("the caller stays up", &with_minimum, &member, 1, false),
        ("the caller is no member", &outsider, &member, 1, false),
    ] {
        let registry = Registry::new("shop");
        put_named(&registry, "web", caller.clone(), &["web"], 1);
        let target = put_pods(&registry, target.clone(), &["pod"], 1);
        target.live.publish_decision(Decision {
            replicas,
            ..Decision::default()
        });
        let gateway = Gateway {
            callers: Arc::new(WebPod),
            ..gateway(&registry)
        };
        let (_trigger, drain) = drain::channel();
        let connection = connect(gateway, drain).await;

        let is_recorded = record_for_stop_order(&connection, &target, Tick::of(clock::now()));

        assert_eq!(is_recorded, expected, "{case}");
        let callers = target.live.direct.retain_members(|_| true);
        assert_eq!(callers.contains("web"), expected, "{case}");
    }
}

/// Takes every caller for a new pod, once its address is reported.
#[derive(Default)]
struct NewPod {
    is_reported: AtomicBool,
}

impl CallerIndex for NewPod {
    fn identify(&self, _: SocketAddr, _: SocketAddr) -> BoxFuture<'_, Caller> {
        Box::pin(std::future::ready(Caller::Outside))
    }

    fn identify_now(&self, _: SocketAddr) -> Option<Caller> {
        if !self.is_reported.load(Ordering::Relaxed) {
            return Some(Caller::Outside);
        }
        Some(Caller::Pod {
            workload: FunctionId::new("tools", "psql"),
            trust: Trust::Trusted,
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_waking_connection_names_a_pod_that_is_reported_late_or_else_its_address() {
    for (is_reported, client) in [(true, "tools/psql"), (false, "127.0.0.1")] {
        let registry = Registry::new("shop");
        let db = put_named(&registry, "db", FunctionSpec::default(), &[], 0);
        let callers = Arc::new(NewPod::default());
        let gateway = Gateway {
            callers: Arc::<NewPod>::clone(&callers),
            ..gateway(&registry)
        };
        let (_trigger, drain) = drain::channel();
        let connection = connect(gateway, drain).await;

        let waking = WakingConnection::of(&connection, &db);
        let mut recording = Box::pin(record_once_identified(waking));
        let _ = timeout(Duration::from_secs(1), &mut recording).await;
        callers.is_reported.store(is_reported, Ordering::Relaxed);
        let _ = timeout(WAKE_TIMEOUT, &mut recording).await;

        let request = db.live.waking_request().unwrap();
        assert_eq!(request.text(), format!("a TCP connection from {client}"));
    }
}
