//! Tests of the record of who calls a function that is too busy to sample each call.

use std::sync::atomic::{AtomicU32, Ordering};

use slimfaas_ebpf::contract::NameDigest;
use slimfaas_model::access::visibility::Trust;
use slimfaas_registry::PeerPod;
use slimfaas_registry::waits::RENEWAL_INTERVAL;

use super::*;
use crate::forward::recent_caller::record_if_due;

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
