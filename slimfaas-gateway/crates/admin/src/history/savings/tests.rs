use parking_lot::Mutex;
use slimfaas_model::agent::{PodConnections, WorkKind};
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::resources::{FunctionResources, Resources};
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_orchestrator::{ScaleError, Scaling};
use slimfaas_registry::decision::{
    Decision, GroupDecision, Reason, ReasonEffect, ReasonScope, ReasonTerm, UpReason,
};
use slimfaas_registry::listing::{Excess, ListState, Listing};
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::{FunctionReport, Registry};
use slimfaas_scaler::ScaleObserver;

use super::*;

#[derive(Default)]
struct MemoryOrchestrator(Mutex<Option<Vec<u8>>>);

impl Orchestrator for MemoryOrchestrator {
    fn scale<'a>(&'a self, _: &'a Scaling) -> BoxFuture<'a, Result<(), ScaleError>> {
        unreachable!("a report scales nothing")
    }

    fn dependency_ready(&self, _: &FunctionId, _: &Dependency) -> Option<bool> {
        None
    }

    fn oversized_objects(&self) -> BTreeMap<Arc<str>, Arc<str>> {
        let namespaces = ["huge", "shop"].into_iter();
        namespaces
            .map(|name| (name.into(), "Deployment web".into()))
            .collect()
    }

    fn load_savings(&self) -> BoxFuture<'_, io::Result<Option<Vec<u8>>>> {
        Box::pin(std::future::ready(Ok(self.0.lock().clone())))
    }

    fn store_savings(&self, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        *self.0.lock() = Some(bytes);
        Box::pin(std::future::ready(Ok(())))
    }
}

fn cluster() -> Arc<MemoryOrchestrator> {
    clock::simulate_utc(clock::now(), "2027-01-04T00:00:00Z".parse().unwrap());
    Arc::default()
}

/// Returns a gateway whose one member requests a CPU, and is asleep unless it has a `reason`.
fn gateway(run_mode: RunMode, reason: Option<Reason>) -> Arc<History> {
    let id = FunctionId::new("shop", "db");
    let replicas = u32::from(reason.is_some());
    let registry = Registry::new("slimfaas");
    registry.put(FunctionReport {
        id: id.clone(),
        kind: WorkloadKind::Deployment,
        created: 0,
        spec: Arc::new(FunctionSpec {
            group: Some("shop".into()),
            run_mode,
            ..FunctionSpec::default()
        }),
        problems: Arc::default(),
        image: None,
        replicas_requested: if run_mode.is_dry() { 1 } else { replicas },
        autoscaler: None,
        workload: Default::default(),
        pods: Vec::new(),
    });
    let per_replica = Resources {
        cpu_millis: 1000,
        memory_bytes: 0,
    };
    registry.set_resources(
        &id,
        FunctionResources {
            per_replica,
            ..FunctionResources::default()
        },
    );

    let group = GroupDecision {
        phase: if replicas == 0 {
            GroupPhase::Asleep
        } else {
            GroupPhase::Awake
        },
        reason: None,
        awaited: Vec::new(),
    };
    let live = Arc::clone(&registry.view().functions()[0].live);
    if reason == Some(Reason::Busy) {
        live.calls.in_flight.enter();
    }
    let reasons = reason.map(|reason| UpReason {
        reason,
        effect: ReasonEffect::Keep,
        scope: ReasonScope::Group,
        age: None,
        term: ReasonTerm::Indefinite,
    });
    let mut decision = Decision {
        replicas,
        reasons: Vec::from_iter(reasons),
        group: Some(Arc::new(group)),
        ..Decision::default()
    };
    if run_mode.is_dry() {
        decision = Decision {
            dry_run: Some(Arc::new(decision)),
            ..Decision::default()
        };
    }

    live.publish_decision(decision);
    live.examples
        .report_peers(Some(UseExample::new(UseState::Open, 1, "", "bank/pool")));
    History::new(&registry, None, usize::MAX)
}

/// Runs a gateway until it crashes, just after `minutes`, and returns its last report.
async fn run(
    history: &Arc<History>,
    cluster: &Arc<MemoryOrchestrator>,
    minutes: u64,
) -> GroupReport {
    let (_trigger, end) = drain::channel();
    let orchestrator = Arc::<MemoryOrchestrator>::clone(cluster);
    let worker = Arc::clone(history).record_savings(orchestrator, end);
    timeout(Duration::from_secs(60 * minutes + 1), worker)
        .await
        .unwrap_err();
    history
        .report(&ReportScope::All, 30, &**cluster)
        .groups
        .remove(0)
}

#[tokio::test(start_paused = true)]
async fn a_crash_loses_only_the_time_since_the_last_save_and_says_so() {
    let cluster = cluster();
    *cluster.0.lock() = Some(b"corrupt".to_vec());
    run(&gateway(RunMode::Real, None), &cluster, 12).await;
    sleep(Duration::from_hours(48)).await;

    let report = run(&gateway(RunMode::Real, Some(Reason::Busy)), &cluster, 1).await;

    assert_eq!(report.asleep_seconds, 600);
    assert_eq!(report.observed_seconds, 660);
    assert_eq!(report.unobserved_seconds, 48 * 3600 + 121);
    assert_eq!(report.wakes, 1);
}

#[tokio::test(start_paused = true)]
async fn names_the_unread_namespaces_of_its_scope_that_have_no_group() {
    let cluster = cluster();
    let history = gateway(RunMode::Real, None);
    history
        .registry
        .set_listing(Listing::AllExcept(BTreeMap::from([
            ("busy".into(), ListState::NotEvaluable(Excess::Churn)),
            ("new".into(), ListState::Partial),
        ])));

    for (scope, expected) in [
        (ReportScope::All, &["busy", "huge"][..]),
        (ReportScope::Namespace("huge".into()), &["huge"]),
        (ReportScope::Tenant("shop".into()), &[]),
    ] {
        let unread = history.report(&scope, 30, &*cluster).unread_namespaces;
        let names: Vec<_> = unread.iter().map(|namespace| &*namespace.name).collect();
        assert_eq!(names, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_is_no_wake_of_a_dry_run() {
    let cluster = cluster();
    run(&gateway(RunMode::Dry, None), &cluster, 12).await;

    let report = run(&gateway(RunMode::Dry, Some(Reason::Busy)), &cluster, 1).await;

    assert_eq!(report.asleep_seconds, 600);
    assert_eq!(report.wakes, 0);
}

#[tokio::test(start_paused = true)]
async fn the_first_timeout_of_a_new_gateway_is_unobserved_only_in_a_dry_run() {
    for (mode, awake_seconds) in [(RunMode::Dry, 0), (RunMode::Real, 240)] {
        let cluster = cluster();
        run(&gateway(mode, None), &cluster, 12).await;

        let report = run(&gateway(mode, Some(Reason::FoundRunning)), &cluster, 4).await;

        assert_eq!(report.asleep_seconds, 600);
        assert_eq!(report.observed_seconds, 600 + awake_seconds);
    }

    let new_dry_run = gateway(RunMode::Dry, Some(Reason::FoundRunning));
    assert_eq!(run(&new_dry_run, &cluster(), 4).await.observed_seconds, 240);
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_counts_neither_in_metrics_nor_in_the_real_report() {
    let cluster = cluster();
    for (mode, metric) in [(RunMode::Dry, 0.0), (RunMode::Real, 1800.0)] {
        let history = gateway(mode, None);
        let report = run(&history, &cluster, 30).await;

        assert_eq!(report.mode, mode);
        assert_eq!(report.released.cpu_hours, 0.5);
        assert_eq!(report.remaining.cpu_hours, 0.0);
        let (_, group) = history.savings.lock().present.pop_first().unwrap();
        assert_eq!(group.cpu_core_seconds, metric);
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_that_changes_to_a_dry_run_keeps_its_savings_and_is_not_deleted() {
    let cluster = cluster();
    run(&gateway(RunMode::Real, None), &cluster, 30).await;
    let history = gateway(RunMode::Dry, None);
    run(&history, &cluster, 1).await;

    let report = history.report(&ReportScope::All, 30, &*cluster);

    assert_eq!(report.removed.count, 0);
    assert_eq!(report.removed.released.cpu_hours, 0.5);
}

#[tokio::test(start_paused = true)]
async fn names_the_cause_and_its_remedy_but_no_other_namespace_to_a_tenant() {
    for (reason, cause, remedy) in [
        (
            Reason::Busy,
            "db is used by a connection from bank/pool",
            Some("OnClick"),
        ),
        (
            Reason::NotOff,
            "db cannot sleep when idle",
            Some("the mode Off"),
        ),
        (
            Reason::DailyJob("backup-29984160".into()),
            "the Job backup-* is unfinished",
            None,
        ),
    ] {
        let cluster = cluster();
        let history = gateway(RunMode::Dry, Some(reason));
        let found = run(&history, &cluster, 1).await.kept_awake_by.remove(0);

        assert_eq!((found.cause.as_str(), found.seconds), (cause, 60));
        assert_eq!(found.remedy.is_some(), remedy.is_some());
        assert!(
            found
                .remedy
                .unwrap_or_default()
                .contains(remedy.unwrap_or_default())
        );
        let of_tenant = history.report(&ReportScope::Tenant("shop".into()), 30, &*cluster);
        assert_eq!(of_tenant.groups[0].kept_awake_by.len(), 1);
        assert!(!format!("{of_tenant:?}").contains("bank"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_whose_agent_falls_silent_does_not_count_as_asleep() {
    let history = gateway(RunMode::Dry, None);
    let mut member = Arc::clone(&history.registry.view().functions()[0]);
    Arc::make_mut(&mut member).pods.push(Pod {
        name: "db-0".into(),
        url: None,
        direct_url: None,
        instance: Default::default(),
        state: PodState::Ready,
        message: None,
    });
    let report = PodConnections {
        pod: "db-0".into(),
        ..PodConnections::default()
    };
    let now = clock::Tick::of(clock::now());
    member.live.direct.report(report, &member.pods, now);

    let members = [member];
    assert!(sample::read(&members, false).is_some());
    sleep(Duration::from_mins(1)).await;
    assert!(sample::read(&members, false).is_none());
}

#[tokio::test(start_paused = true)]
async fn time_without_an_agent_is_unobserved() {
    let history = gateway(RunMode::Real, Some(Reason::UnknownConnections));
    let report = run(&history, &cluster(), 1).await;
    assert_eq!(
        (report.observed_seconds, report.unobserved_seconds),
        (0, 60)
    );
}

#[tokio::test(start_paused = true)]
async fn the_savings_of_a_deleted_group_stay_in_the_total_but_not_in_a_tenants() {
    let cluster = cluster();
    let history = gateway(RunMode::Real, None);
    run(&history, &cluster, 30).await;
    assert_eq!(
        history
            .report(&ReportScope::All, 30, &*cluster)
            .removed
            .count,
        0
    );

    history.registry.remove(&FunctionId::new("shop", "db"));

    for (scope, cpu_hours) in [
        (ReportScope::All, 0.5),
        (ReportScope::Namespace("shop".into()), 0.5),
        (ReportScope::Namespace("bank".into()), 0.0),
        (ReportScope::Tenant("shop".into()), 0.0),
    ] {
        let report = history.report(&scope, 30, &*cluster);
        assert_eq!(report.removed.released.cpu_hours, cpu_hours);
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_requests_get_the_advice_on_monitors_but_one_long_request_does_not() {
    let minute = Duration::from_mins(1);
    let _cluster = cluster();

    for (term, has_advice) in [(ReasonTerm::Left(minute), true), (ReasonTerm::InUse, false)] {
        let history = gateway(RunMode::Real, Some(Reason::Call));
        let function = Arc::clone(&history.registry.view().functions()[0]);
        let mut decision = Decision::clone(&function.live.decision());
        decision.idle_timeout = 5 * minute;
        decision.reasons[0].term = term;
        function.live.publish_decision(decision.clone());
        let awake_since_ms = clock::unix_millis();

        sleep(60 * minute).await;
        history.explained(&[(Arc::clone(&function), decision)], true);
        sleep(9 * minute).await;

        let advice = history.remedy_for_function(&function, awake_since_ms);
        assert_eq!(advice.is_some(), has_advice, "{term:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn work_counts_in_a_dry_run_only_after_the_new_gateway_has_seen_a_use() {
    let cluster = cluster();
    run(&gateway(RunMode::Dry, None), &cluster, 12).await;
    let history = gateway(RunMode::Dry, Some(Reason::FoundRunning));
    let live = Arc::clone(&history.registry.view().functions()[0].live);
    let mut observed_seconds = run(&history, &cluster, 1).await.observed_seconds;

    for (reason, is_observed) in [
        (Reason::Working(WorkKind::Cpu), false),
        (Reason::Rollout, true),
        (Reason::Working(WorkKind::Cpu), true),
    ] {
        let mut planned = Decision::clone(&live.planned());
        planned.reasons[0].reason = reason;
        live.publish_decision(Decision {
            dry_run: Some(Arc::new(planned)),
            ..Decision::default()
        });

        let before = observed_seconds;
        observed_seconds = run(&history, &cluster, 1).await.observed_seconds;
        assert_eq!(observed_seconds > before, is_observed);
    }
}

#[tokio::test(start_paused = true)]
async fn advice_names_the_time_observed_and_ends_when_the_group_sleeps() {
    let cluster = cluster();
    let history = gateway(RunMode::Real, Some(Reason::Busy));
    let members = history.registry.view().functions().to_vec();
    let monitor = UseExample::new(UseState::Open, 1, "GET /health", "");
    members[0].live.examples.report_peers(Some(monitor));
    run(&history, &cluster, 2).await;

    let advice = history.remedy_for(&members).unwrap();
    assert!(advice.starts_with("In 2 min of observation"), "{advice}");

    let asleep = GroupDecision {
        phase: GroupPhase::Asleep,
        reason: None,
        awaited: Vec::new(),
    };
    members[0].live.publish_decision(Decision {
        group: Some(Arc::new(asleep)),
        ..Decision::default()
    });
    assert_eq!(history.remedy_for(&members), None);
}
