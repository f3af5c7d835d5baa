use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::keep_up::KeepUp;
use slimfaas_model::scaling::group::RunMode;
use slimfaas_model::scaling::workload::WorkloadState;
use slimfaas_model::status::WakingRequest;
use slimfaas_registry::{FunctionReport, Registry};
use tokio::time::advance;

use super::ReasonDetail::{Callers, Lasting, Requests};
use super::*;
use slimfaas_platform::clock;

const TIMEOUT: Duration = Duration::from_secs(300);

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn now() -> Tick {
    Tick::of(clock::now())
}

fn up(reason: Reason, scope: ReasonScope, term: ReasonTerm) -> UpReason {
    UpReason {
        reason,
        effect: ReasonEffect::Keep,
        scope,
        age: None,
        term,
    }
}

/// Returns a running function, for which the scaler has just listed these `reasons`.
fn function(name: &str, spec: FunctionSpec, replicas: u32, reasons: &[UpReason]) -> Arc<Function> {
    with_ready_replicas(name, spec, (replicas, replicas), reasons)
}

fn with_ready_replicas(
    name: &str,
    spec: FunctionSpec,
    (ready, replicas): (u32, u32),
    reasons: &[UpReason],
) -> Arc<Function> {
    let decision = Decision {
        reasons: reasons.to_vec(),
        at: now(),
        idle_timeout: TIMEOUT,
        keep_up: KeepUp::unscheduled(&spec),
        ..Decision::default()
    };

    let registry = Registry::new("slimfaas");
    registry.put(FunctionReport {
        id: FunctionId::new("shop", name),
        kind: WorkloadKind::Deployment,
        created: 0,
        spec: Arc::new(spec),
        problems: Arc::default(),
        image: None,
        replicas_requested: replicas,
        autoscaler: None,
        workload: WorkloadState {
            replicas_routable: Some(ready),
            ..WorkloadState::default()
        },
        pods: Vec::new(),
    });
    let function = Arc::clone(&registry.view().functions()[0]);
    function.live.publish_decision(decision);
    function
}

fn plain(name: &str, reasons: &[UpReason]) -> Arc<Function> {
    function(name, FunctionSpec::default(), 1, reasons)
}

/// Lets a request end after the last decision.
async fn call(function: &Function, request: &str) {
    advance(secs(1)).await;
    function.live.calls.note_call(now());
    let example = UseExample::new(UseState::Ended, clock::unix_millis(), request, "edge/nginx");
    function.live.examples.report_peers(Some(example));
}

fn text(function: &Function, detail: ReasonDetail) -> String {
    let summary = ReasonList::of_function(function, reading_time()).summarize(detail);
    summary.map(|summary| summary.text).unwrap_or_default()
}

fn text_of_group(members: &[Arc<Function>]) -> String {
    let summary = ReasonList::of_group(members, reading_time()).summarize(Requests);
    summary.map(|summary| summary.text).unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn a_call_after_the_decision_replaces_its_reason() {
    let left = ReasonTerm::Left(secs(60));
    let web = plain("web", &[up(Reason::FoundRunning, ReasonScope::Group, left)]);
    let expected = "No request yet. Sleeps in 1 min unless called.";
    assert_eq!(text(&web, Requests), expected);

    call(&web, "POST /").await;
    advance(secs(180)).await;

    for (detail, expected) in [
        (
            Requests,
            "Last request 3 min ago: POST /, by edge/nginx. Sleeps in 2 min unless called.",
        ),
        (
            Callers,
            "Last request 3 min ago. Sleeps in 2 min unless called.",
        ),
        (Lasting, "Sleeps after 5 min without use."),
    ] {
        assert_eq!(text(&web, detail), expected);
    }

    advance(secs(120)).await;
    assert_eq!(text(&web, Requests), "");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_the_decision_has_dismissed_is_no_reason() {
    let web = plain("web", &[]);
    call(&web, "GET /").await;
    let mut decision = Decision::clone(&web.live.decision());

    decision.calendar.mode = WakeMode::Off;
    web.live.publish_decision(decision.clone());
    assert_eq!(text(&web, Requests), "");

    // As after `slimfaas sleep`.
    decision.calendar.mode = WakeMode::OnDemand;
    decision.at = now();
    web.live.publish_decision(decision);
    assert_eq!(text(&web, Requests), "");
}

#[tokio::test(start_paused = true)]
async fn counts_the_present_traffic() {
    let web = plain("web", &[]);
    let calls = &web.live.calls;

    calls.waiting.enter();
    assert_eq!(text(&web, Callers), "In use: 1 request not finished yet.");

    calls.in_flight.enter();
    let expected = "Busy: 1 request in flight, 1 more waits for a slot.";
    assert_eq!(text(&web, Callers), expected);
    assert_eq!(text(&web, Lasting), "Sleeps after 5 min without use.");

    let relay = UseExample::new(UseState::Open, clock::unix_millis(), "", "bank/web");
    web.live.examples.report_peers(Some(relay));
    assert_eq!(text(&web, Callers), "In use: 1 relayed connection open.");
    let expected = "web is in use: 1 relayed connection open. Open for a few seconds: a \
                    connection from bank/web. Sleep waits until it ends or is closed.";
    assert_eq!(text_of_group(&[web]), expected);
}

#[tokio::test(start_paused = true)]
async fn names_the_client_of_an_open_connection_by_the_wake_that_it_has_caused() {
    let members = [plain("db", &[])];
    let live = &members[0].live;
    let woken_at = clock::unix_millis();
    live.calls.in_flight.enter();
    live.record_waking_request(WakingRequest::new(
        woken_at,
        "a TCP connection from tools/psql",
    ));

    for (delay_ms, is_named) in [(60_000, false), (1, true)] {
        let relay = UseExample::new(UseState::Open, woken_at + delay_ms, "", "");
        live.examples.report_peers(Some(relay));

        let text = text_of_group(&members);
        let sentence = "It was woken by a TCP connection from tools/psql.";
        assert_eq!(text.contains(sentence), is_named, "{text}");
    }
    assert!(!text(&members[0], Callers).contains("tools"));
}

#[tokio::test(start_paused = true)]
async fn a_group_names_one_request_and_promises_no_sleep_that_a_job_prevents() {
    let job = Reason::RunningJob("backup".into());
    let running = up(job, ReasonScope::Workload, ReasonTerm::Indefinite);
    let harmful = up(
        Reason::HarmfulStop,
        ReasonScope::Workload,
        ReasonTerm::Indefinite,
    );

    for (of_database, outlook) in [
        (harmful, "Sleeps in 4 min unless called."),
        (running, "Stays up because the Job backup is unfinished."),
    ] {
        let members = [plain("db", &[of_database]), plain("web", &[])];
        call(&members[0], "").await;
        call(&members[1], "POST /").await;
        advance(secs(10)).await;

        let expected = format!("Last request 10 s ago: POST / to web, by edge/nginx. {outlook}");
        assert_eq!(text_of_group(&members), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn says_for_how_long_work_delays_the_stop() {
    let term = ReasonTerm::AtMost(secs(3600));
    let work = up(Reason::Working(WorkKind::Cpu), ReasonScope::Group, term);
    let spec = FunctionSpec {
        run_mode: RunMode::Dry,
        ..FunctionSpec::default()
    };
    let real = plain("worker", std::slice::from_ref(&work));
    let dry = function("worker", spec, 1, &[work]);
    advance(secs(1200)).await;

    let expected = "Stays up for at most 40 min, because it needs more than 0.1 CPU.";
    assert_eq!(text(&real, Callers), expected);
    let expected = "Stays up because it needs more than 0.1 CPU.";
    assert_eq!(text(&real, Lasting), expected);
    let expected = "Would stay up for at most 40 min, because worker needs more than 0.1 CPU.";
    assert_eq!(text_of_group(&[dry]), expected);
}

#[tokio::test(start_paused = true)]
async fn a_call_matters_only_above_the_minimum() {
    let spec = FunctionSpec {
        replicas_min: 1,
        ..FunctionSpec::default()
    };
    let minimum = Reason::KeptUp(KeepUpSetting::Minimum);
    let reasons = [up(minimum, ReasonScope::Workload, ReasonTerm::Indefinite)];

    for (replicas, expected) in [
        (1, "Always up: SlimFaas/ReplicasMin is 1."),
        (
            2,
            "Last request a few seconds ago. Goes back to 1 replica in 5 min unless called.",
        ),
    ] {
        let web = function("web", spec.clone(), replicas, &reasons);
        call(&web, "GET /").await;
        assert_eq!(text(&web, Callers), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn time_to_sleep_excludes_the_deadline_of_a_start() {
    let term = ReasonTerm::Left(secs(600) + TIMEOUT);
    let web = plain("web", &[up(Reason::RecentStart, ReasonScope::Group, term)]);

    let expected = "Up because it was woken or scaled up recently. Sleeps in 5 min unless called.";
    assert_eq!(text(&web, Callers), expected);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_not_ready_stays_until_the_deadline_of_its_start() {
    let term = ReasonTerm::Left(secs(600) + TIMEOUT);
    let reasons = [up(Reason::RecentStart, ReasonScope::Group, term)];
    let web = with_ready_replicas("web", FunctionSpec::default(), (0, 1), &reasons);

    let text = text_of_group(&[web]);
    assert!(text.ends_with("Sleeps in 15 min unless called."), "{text}");
}

#[tokio::test(start_paused = true)]
async fn what_is_broken_has_a_next_step_and_no_earlier_time_of_sleep() {
    let hour = ReasonTerm::AtMost(secs(3600));
    for (broken, step) in [
        (Reason::FailedRollout, "or roll back."),
        (Reason::StuckJob("migrate".into()), "job-name=migrate"),
    ] {
        let rollout = up(
            Reason::Rollout,
            ReasonScope::Group,
            ReasonTerm::Left(secs(20)),
        );
        let web = plain("web", &[rollout, up(broken, ReasonScope::Workload, hour)]);

        let own_text = text(&web, Requests);
        assert!(own_text.contains(step), "{own_text}");
        for text in [own_text, text_of_group(&[web])] {
            assert!(!text.contains("Sleeps in"), "{text}");
        }
    }
}

fn reading_time() -> ReadingTime {
    ReadingTime {
        tick: Tick::of(clock::now()),
        unix_millis: clock::unix_millis(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_text_does_not_name_the_caller_behind_a_counted_call() {
    let reason = Reason::CalledForJobOrHold(FunctionId::new("bank", "migrate"));
    let web = plain(
        "web",
        &[up(reason, ReasonScope::Group, ReasonTerm::Left(TIMEOUT))],
    );

    assert!(text(&web, Requests).contains("The caller is bank/migrate."));
    assert!(!text(&web, Callers).contains("bank"));
    assert!(!text(&web, Lasting).contains("bank"));
}

#[tokio::test(start_paused = true)]
async fn a_wake_by_hand_is_not_described_as_a_call() {
    let web = plain("web", &[]);
    call(&web, WAKE_UP).await;

    let reasons = ReasonList::of_function(&web, reading_time());
    assert_eq!(reasons.entries()[0].clause(), "it got a wake-up");
    for detail in [Requests, Callers] {
        let text = text(&web, detail);
        assert!(
            text.starts_with("It got a wake-up a few seconds ago."),
            "{text}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_time_of_frozen_pods_counts_down_between_decisions() {
    let left = ReasonTerm::Left(secs(600));
    let web = plain("web", &[up(Reason::Frozen, ReasonScope::Workload, left)]);
    advance(secs(100)).await;

    let reasons = ReasonList::of_function(&web, reading_time());
    let summary = reasons.summarize(Requests).unwrap();

    assert_eq!(summary.stops_in, Some(secs(500)));
    assert_eq!(summary.sleeps_in, None);
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_members_all_stay_up_is_promised_no_sleep() {
    let left = ReasonTerm::Left(secs(20));
    let found = up(Reason::FoundRunning, ReasonScope::Group, left);

    for reason in [Reason::HarmfulStop, Reason::KeptUp(KeepUpSetting::Minimum)] {
        let staying = up(reason, ReasonScope::Workload, ReasonTerm::Indefinite);
        let members = [plain("db", &[found.clone(), staying])];

        let expected = format!("No request yet. {ALL_STAY_UP}");
        assert_eq!(text_of_group(&members), expected);
        let reasons = ReasonList::of_group(&members, reading_time());
        assert_eq!(reasons.summarize(Lasting).unwrap().text, ALL_STAY_UP);
    }
}

#[tokio::test(start_paused = true)]
async fn a_period_that_begins_before_the_end_of_the_timeout_replaces_it() {
    for (mode, begins_in, expected) in [
        (
            "Off",
            90,
            "In 1 min, its schedule changes to Off, which stops",
        ),
        (
            "OnClick",
            90,
            "its schedule changes to OnClick, which stops",
        ),
        (
            "Awake",
            90,
            "its schedule changes to Awake, which keeps it up.",
        ),
        ("OnDemand", 90, "Sleeps in 4 min unless called."),
        ("Off", 600, "Sleeps in 4 min unless called."),
    ] {
        let schedule = format!(r#"{{"TimeZoneID": "UTC", "Periods": [{{"Mode": "{mode}"}}]}}"#);
        let annotations = [
            ("SlimFaas/Function".to_owned(), "true".to_owned()),
            ("SlimFaas/Schedule".to_owned(), schedule),
        ];
        let (spec, _) = slimfaas_config::annotations::parse(&annotations.into());
        let left = ReasonTerm::Left(secs(240));
        let found = up(Reason::FoundRunning, ReasonScope::Group, left);
        let web = function("web", spec, 1, &[found]);
        let mut decision = Decision::clone(&web.live.decision());
        decision.calendar.until = Some(clock::utc() + secs(begins_in));
        web.live.publish_decision(decision);

        for text in [text(&web, Callers), text_of_group(&[web])] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
