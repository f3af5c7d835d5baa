use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_model::scaling::freeze::FreezeState;
use slimfaas_platform::clock;
use slimfaas_registry::pod::Pod;
use slimfaas_registry::{FunctionReport, Registry};
use slimfaas_scaler::decide::Reason;

use super::*;
use crate::merge::MERGED_WITHIN_MS;

/// One function and its record, with a simulated clock.
struct Fixture {
    registry: Arc<Registry>,
    report: FunctionReport,
    record: FunctionRecord,
    now: ScalerPass,
}

impl Fixture {
    fn new() -> Self {
        let report = FunctionReport {
            id: FunctionId::new("shop", "catalog"),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::default(),
            problems: Arc::default(),
            image: Some("catalog:1".into()),
            replicas_requested: 0,
            autoscaler: None,
            workload: Default::default(),
            pods: Vec::new(),
        };
        let now = ScalerPass {
            unix_ms: 1_000_000_000,
            is_leader: true,
        };

        Self {
            registry: Registry::new("shop"),
            report,
            record: FunctionRecord::default(),
            now,
        }
    }

    /// Advances the clock by one second, then records a scaler pass with these pods.
    fn pass(&mut self, requested: u32, pods: &[PodState], decision: Decision) {
        self.now.unix_ms += 1000;

        self.report.replicas_requested = requested;
        self.report.pods = pods
            .iter()
            .enumerate()
            .map(|(index, state)| pod(index, state))
            .collect();
        self.registry.put(self.report.clone());

        self.record.observe(&self.function(), &decision, self.now);
    }

    fn function(&self) -> Arc<Function> {
        Arc::clone(self.registry.view().function(&self.report.id).unwrap())
    }

    /// Returns the recorded texts, oldest first.
    fn texts(&self) -> Vec<String> {
        self.record.entries.iter().map(full_text).collect()
    }
}

fn full_text(entry: &HistoryEntry) -> String {
    match &entry.details {
        Some(details) => format!("{} ({details})", entry.text),
        None => entry.text.clone(),
    }
}

fn pod(number: usize, state: &PodState) -> Pod {
    Pod {
        name: format!("catalog-{number}").into(),
        url: Some(BaseUrl::http(Address::Socket(([127, 0, 0, 1], 1).into()))),
        direct_url: None,
        instance: Default::default(),
        state: state.clone(),
        message: None,
    }
}

fn wants(replicas: u32, reason: Reason) -> Decision {
    Decision {
        replicas,
        reason,
        is_needed: replicas > 0,
        ..Decision::default()
    }
}

/// The gateway that receives the operator's request records it.
#[test]
fn an_observed_pause_of_the_queue_adds_no_second_entry() {
    let mut record = FunctionRecord::default();
    for paused in [false, true, false] {
        let queue = FunctionQueue {
            paused,
            ..FunctionQueue::default()
        };
        record.observe_queue(Some(&queue), 1000);
    }

    assert!(record.is_empty());
}

#[test]
fn records_the_skipped_runs_of_a_suspension_once() {
    let mut fixture = Fixture::new();
    fixture.report.workload.skipped_cron_jobs = vec!["sync".into()];
    fixture.pass(0, &[], Decision::default());
    fixture.pass(0, &[], Decision::default());

    assert_eq!(fixture.texts(), ["Skipping runs of the CronJob sync"]);
    assert_eq!(fixture.record.entries[0].count, 1);
}

#[test]
fn names_the_decision_that_scaled() {
    let mut fixture = Fixture::new();

    fixture.pass(0, &[], wants(0, Reason::Idle));
    fixture.pass(0, &[], wants(1, Reason::WaitingRequests));
    fixture.pass(1, &[PodState::Starting], wants(1, Reason::WaitingRequests));
    fixture.pass(1, &[PodState::Ready], wants(1, Reason::Call));
    fixture.pass(1, &[PodState::Ready], wants(0, Reason::Idle));
    fixture.pass(0, &[], wants(0, Reason::Idle));

    let expected = [
        "Scaled from 0 to 1 (a request waits for it)",
        "Replica ready",
        "Scaled from 1 to 0 (it is not in use)",
    ];
    assert_eq!(fixture.texts(), expected);

    let steps: Vec<_> = fixture
        .record
        .steps()
        .iter()
        .map(|step| (step.requested, step.ready))
        .collect();
    assert_eq!(steps, [(0, 0), (1, 0), (1, 1), (0, 0)]);
    assert_eq!(fixture.record.unchanged_since(), Some(fixture.now.unix_ms));
}

#[test]
fn only_the_leader_attributes_scaling_to_other_clients() {
    for (is_leader, from, expected) in [
        (true, 1, "Scaled from 1 to 3 (by another client)"),
        (true, 0, "Scaled from 0 to 3 (by another gateway or client)"),
        (false, 0, "Scaled from 0 to 3"),
    ] {
        let mut fixture = Fixture::new();
        fixture.now.is_leader = is_leader;

        fixture.pass(from, &[], wants(0, Reason::Idle));
        fixture.pass(3, &[], wants(0, Reason::Idle));

        assert_eq!(fixture.texts(), [expected]);
    }
}

#[test]
fn names_the_reason_for_its_own_request_although_the_decision_has_changed() {
    let mut fixture = Fixture::new();
    let call = Reason::Call;
    let waiting = Reason::WaitingRequests;

    // The registry shows the change before the request is answered.
    fixture.record.record_request(1, 2, &call);
    fixture.pass(1, &[], wants(4, waiting.clone()));
    fixture.pass(2, &[], wants(4, waiting.clone()));
    fixture.record.record_acceptance(1, 2, &call);

    // The registry lags behind the answer, and the next request.
    fixture.record.record_request(2, 4, &waiting);
    fixture.record.record_acceptance(2, 4, &waiting);
    fixture.record.record_request(2, 5, &call);
    fixture.pass(2, &[], wants(5, call.clone()));

    // The pass that sees the change sends a further request.
    fixture.record.record_request(4, 6, &call);
    fixture.pass(4, &[], wants(7, waiting.clone()));
    fixture.pass(6, &[], wants(6, waiting.clone()));
    fixture.pass(9, &[], wants(6, waiting));

    let expected = [
        "Scaled from 1 to 2 (it was called)",
        "Scaled from 2 to 4 (a request waits for it)",
        "Scaled from 4 to 6 (it was called)",
        "Scaled from 6 to 9 (by another client)",
    ];
    assert_eq!(fixture.texts(), expected);
}

#[test]
fn a_scale_down_explains_fewer_replicas_unless_it_was_abandoned() {
    for (is_abandoned, to, expected) in [
        (false, 1, "Scaled from 5 to 1 (it is not in use)"),
        (false, 3, "Scaled from 5 to 3 (it is not in use)"),
        (false, 0, "Scaled from 5 to 0 (by another client)"),
        (true, 1, "Scaled from 5 to 1 (by another client)"),
    ] {
        let mut fixture = Fixture::new();
        fixture.record.record_request(5, 1, &Reason::Idle);
        if is_abandoned {
            fixture.record.forget_request();
        }

        fixture.pass(5, &[], wants(5, Reason::Call));
        fixture.pass(to, &[], wants(5, Reason::Call));

        assert_eq!(fixture.texts(), [expected]);
    }
}

#[test]
fn knows_why_a_peer_has_woken_the_function_in_a_burst() {
    let mut fixture = Fixture::new();

    fixture.pass(0, &[], wants(0, Reason::Idle));
    fixture.pass(1, &[], wants(4, Reason::WaitingRequests));

    let expected = "Scaled from 0 to 1 (a request waits for it)";
    assert_eq!(fixture.texts(), [expected]);
}

#[test]
fn knows_why_a_peer_has_woken_the_function() {
    let mut fixture = Fixture::new();

    fixture.pass(0, &[], wants(0, Reason::Idle));
    // The registry shows the replicas before this gateway knows of the request.
    fixture.pass(1, &[], wants(1, Reason::WaitingRequests));

    let expected = "Scaled from 0 to 1 (a request waits for it)";
    assert_eq!(fixture.texts(), [expected]);
}

#[test]
fn keeps_the_cause_of_a_failed_start_until_a_replica_is_ready() {
    let mut fixture = Fixture::new();
    fixture.pass(1, &[PodState::Starting], wants(1, Reason::Call));
    let cause = StartFailure::new(FailureSeverity::Broken, "ErrImagePull", "not found");
    fixture
        .record
        .observe_failure(Some(cause), fixture.now.unix_ms);

    fixture.pass(0, &[], wants(0, Reason::Idle));
    let kept = fixture.record.last_failure();
    assert_eq!(kept, Some("ErrImagePull: not found."));

    fixture.pass(1, &[PodState::Ready], wants(1, Reason::Call));
    assert_eq!(fixture.record.last_failure(), None);
}

#[test]
fn only_lasting_failures_reject_calls() {
    use FailureSeverity::{Broken, Delayed, Slow};
    let mut fixture = Fixture::new();
    fixture.pass(1, &[PodState::Starting], wants(1, Reason::Call));

    for (seconds, severity, is_broken) in [
        (0, Some(Slow), false),
        (100, Some(Delayed), false),
        (100, Some(Broken), false),
        (4, Some(Broken), false),
        (1, Some(Broken), true),
        // The container is restarted, and exits again.
        (1, Some(Delayed), false),
        (1, Some(Broken), true),
        (1, None, false),
        (1, Some(Broken), false),
        (5, Some(Broken), true),
    ] {
        fixture.now.unix_ms += seconds * 1000;
        let cause = severity.map(|severity| StartFailure::new(severity, "Error", "exit code 1"));
        fixture.record.observe_failure(cause, fixture.now.unix_ms);

        assert_eq!(
            fixture.record.is_broken(fixture.now.unix_ms),
            is_broken,
            "{severity:?} after {seconds} s"
        );
    }
    assert_eq!(fixture.texts(), ["Error: exit code 1."]);

    fixture.pass(0, &[], wants(0, Reason::Idle));
    assert!(!fixture.record.is_broken(fixture.now.unix_ms));
}

#[test]
fn calls_wait_for_a_failed_start_that_may_recover() {
    use FailureSeverity::{Broken, CrashLoop};
    use Rollout::{Complete, Failed, Unfinished};

    // Another function was starting `other_start` seconds before the failure.
    for (rollout, has_fallback, severity, other_start, seconds, is_broken) in [
        (Unfinished, false, CrashLoop, 0, 5, true),
        (Complete, false, Broken, 0, 5, true),
        (Complete, false, CrashLoop, 31, 5, true),
        (Complete, false, CrashLoop, 30, 599, false),
        (Complete, false, CrashLoop, 0, 600, true),
        (Failed, true, Broken, 31, 599, false),
    ] {
        let mut fixture = Fixture::new();
        fixture.report.workload.rollout = rollout;
        fixture.report.workload.has_fallback = has_fallback;
        fixture.pass(1, &[PodState::Starting], wants(1, Reason::Call));

        let function = fixture.function();
        let began = fixture.now.unix_ms + other_start * 1000;
        fixture
            .record
            .observe_other_starts(Some(fixture.now.unix_ms));
        let cause = StartFailure::new(severity, "Error", "");
        fixture.record.observe_failure(Some(cause), began);
        fixture
            .record
            .publish_failure(&function, began + seconds * 1000);

        let progress = function.live.start.progress();
        assert_eq!(progress.is_broken, is_broken, "{rollout:?}, {severity:?}");
        assert!(progress.has_failed, "monitors learn of every failure");
    }
}

#[test]
fn shows_what_changed_in_the_template() {
    let mut fixture = Fixture::new();
    fixture.pass(0, &[], wants(0, Reason::Idle));

    fixture.report.image = Some("catalog:2".into());
    fixture.report.spec = Arc::new(FunctionSpec {
        replicas_min: 1,
        ..FunctionSpec::default()
    });
    fixture.pass(0, &[], wants(0, Reason::Idle));

    let expected = [
        "Image changed (from catalog:1 to catalog:2)",
        "Annotations changed (ReplicasMin from 0 to 1)",
    ];
    assert_eq!(fixture.texts(), expected);
}

#[test]
fn merges_equal_entries() {
    let mut record = FunctionRecord::default();
    let later = 3000 + MERGED_WITHIN_MS + 1;

    // The entry at 2500 arrives out of order.
    for (at, text) in [
        (1000, "a"),
        (2000, "a"),
        (3000, "b"),
        (2500, "a"),
        (later, "b"),
    ] {
        record.add_repeated(at, HistoryKind::Errors, text, 2);
    }

    let entries = record
        .entries
        .iter()
        .map(|entry| (entry.first, entry.at, entry.count, &*entry.text));
    let expected = [
        (1000, 2500, 6, "a"),
        (3000, 3000, 2, "b"),
        (later, later, 2, "b"),
    ];
    assert_eq!(entries.collect::<Vec<_>>(), expected);
}

#[test]
fn enforces_its_limits() {
    let mut record = FunctionRecord::default();
    for second in 0..1000_u16 {
        let text = format!("{second}{}", "é".repeat(TEXT_MAX));
        record.add(u64::from(second) * 1000, HistoryKind::Job, &text, None);
        record.push_step(ReplicaStep {
            at: second.into(),
            requested: second,
            ready: 0,
            failing: false,
        });
    }

    assert_eq!(record.entries.len(), ENTRIES_MAX);
    assert_eq!(record.steps.len(), STEPS_MAX);
    for entry in &record.entries {
        assert!(entry.text.len() <= TEXT_MAX + '…'.len_utf8());
    }

    let costs: usize = record.costs().map(|(_, bytes)| bytes).sum();
    assert_eq!(record.bytes(), costs);

    record.forget_until(u64::MAX);
    assert_eq!(record.entries.len(), 0);
    assert_eq!(record.steps.len(), 1);
    assert_eq!(record.bytes(), size_of::<ReplicaStep>());
}

#[test]
fn keeps_why_a_pod_was_not_frozen() {
    let mut fixture = Fixture::new();
    fixture.report.spec = Arc::new(FunctionSpec {
        freeze_for: Some(Duration::MAX),
        ..FunctionSpec::default()
    });
    fixture.pass(1, &[PodState::Ready], wants(1, Reason::Frozen));

    let function = fixture.function();
    let unfit = FreezeState::Unfit("it uses devices".to_owned());
    function
        .live
        .freezing
        .report("catalog-0", unfit, clock::Tick::of(clock::now()));
    fixture.pass(1, &[PodState::Ready], wants(0, Reason::Idle));
    fixture.pass(0, &[], wants(0, Reason::Idle));

    assert_eq!(
        fixture.texts(),
        [
            "Not frozen (it uses devices)",
            "Scaled from 1 to 0 (it is not in use)"
        ]
    );
}

#[test]
fn a_peers_steps_fill_the_time_in_which_the_gateway_was_down() {
    let steps = |changes: &[(u32, u16)]| -> Vec<ReplicaStep> {
        let steps = changes
            .iter()
            .map(|&(at, replicas)| (at, replicas, replicas, false));
        steps.map(ReplicaStep::from).collect()
    };
    let mut record = FunctionRecord::default();
    for step in steps(&[(10, 1), (21, 0), (500, 2)]) {
        record.push_step(step);
    }

    record.adopt_steps(&steps(&[(20, 0), (100, 1), (200, 2)]));

    assert_eq!(
        record.steps(),
        steps(&[(10, 1), (20, 0), (100, 1), (200, 2)])
    );
}
