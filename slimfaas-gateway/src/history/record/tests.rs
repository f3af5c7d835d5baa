use slimfaas_model::address::{Address, BaseUrl};
use slimfaas_model::freeze::FreezeState;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_platform::clock;
use slimfaas_registry::pod::Pod;
use slimfaas_registry::{FunctionReport, Registry};
use slimfaas_scaler::decide::Reason;

use super::*;

/// One function and its record, with a simulated clock.
struct Fixture {
    registry: Arc<Registry>,
    report: FunctionReport,
    record: FunctionRecord,
    now: HistoryTime,
    leads: bool,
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
            pods: Vec::new(),
        };
        let now = HistoryTime {
            at: clock::now(),
            millis: 1_000_000_000,
        };
        Self {
            registry: Registry::new("shop"),
            report,
            record: FunctionRecord::default(),
            now,
            leads: true,
        }
    }

    /// Advances the clock by one second, then records a scaler pass with these pods.
    fn pass(&mut self, requested: u32, pods: &[PodState], decision: Decision) {
        self.now = HistoryTime {
            at: self.now.at + Duration::from_secs(1),
            millis: self.now.millis + 1000,
        };
        self.report.replicas_requested = requested;
        let pod = |(number, state): (usize, &PodState)| Pod {
            name: format!("catalog-{number}").into(),
            url: Some(BaseUrl::http(Address::Socket(([127, 0, 0, 1], 1).into()))),
            direct_url: None,
            state: state.clone(),
            message: None,
        };
        self.report.pods = pods.iter().enumerate().map(pod).collect();
        self.registry.put(self.report.clone());
        let function = self
            .registry
            .view()
            .function(&self.report.id)
            .cloned()
            .unwrap();
        self.record
            .observe(&function, &decision, self.leads, self.now);
    }

    /// Returns the recorded texts, oldest first.
    fn texts(&self) -> Vec<String> {
        let text = |entry: &HistoryEntry| match &entry.details {
            Some(details) => format!("{} ({details})", entry.text),
            None => entry.text.clone(),
        };
        self.record.entries.iter().map(text).collect()
    }
}

fn wants(replicas: u32, reason: Reason) -> Decision {
    let needed_for = (replicas > 0).then_some(Duration::from_secs(300));
    Decision {
        replicas,
        reason,
        needed_for,
        ..Decision::default()
    }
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
    assert_eq!(fixture.record.unchanged_since(), Some(fixture.now.millis));
}

#[test]
fn only_the_leader_attributes_scaling_to_other_clients() {
    for (leads, expected) in [
        (true, "Scaled from 0 to 3 (by another client)"),
        (false, "Scaled from 0 to 3"),
    ] {
        let mut fixture = Fixture {
            leads,
            ..Fixture::new()
        };
        fixture.pass(0, &[], wants(0, Reason::Idle));
        fixture.pass(3, &[], wants(0, Reason::Idle));
        assert_eq!(fixture.texts(), [expected]);
        assert_eq!(fixture.record.seen().unwrap().scaled_by_others, leads);
    }
}

#[test]
fn follower_knows_why_the_leader_scaled() {
    let mut fixture = Fixture {
        leads: false,
        ..Fixture::new()
    };
    fixture.pass(0, &[], wants(0, Reason::Idle));
    // The registry shows the replicas before this gateway knows of the request.
    fixture.pass(1, &[], wants(1, Reason::WaitingRequests));
    let ends = Decision {
        needed_for: Some(Duration::from_millis(1500)),
        ..wants(1, Reason::Call)
    };
    fixture.pass(1, &[PodState::Ready], ends.clone());
    fixture.pass(0, &[], ends);
    let texts = fixture.texts();
    assert_eq!(
        texts.first().unwrap(),
        "Scaled from 0 to 1 (a request waits for it)"
    );
    assert_eq!(
        texts.last().unwrap(),
        "Scaled from 1 to 0 (it is not in use)"
    );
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
        fixture.now.millis += seconds * 1000;
        let cause = severity.map(|severity| StartFailure::new(severity, "Error", "exit code 1"));
        fixture.record.follow_failure(cause, fixture.now.millis);
        assert_eq!(
            fixture.record.is_broken(fixture.now.millis),
            is_broken,
            "{severity:?} after {seconds} s"
        );
    }
    assert_eq!(fixture.texts(), ["Error: exit code 1."]);
    fixture.pass(0, &[], wants(0, Reason::Idle));
    assert!(!fixture.record.is_broken(fixture.now.millis));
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
    let mut add = |at, text: &str| record.add(at, HistoryKind::Errors, text.to_owned(), None, 2);
    add(1000, "a");
    add(2000, "a");
    add(3000, "b");
    // This entry arrives out of order.
    add(2500, "a");
    add(3000 + MERGED_WITHIN_MS + 1, "b");
    let entries = record
        .entries
        .iter()
        .map(|entry| (entry.first, entry.at, entry.count, &*entry.text));
    let later = 3000 + MERGED_WITHIN_MS + 1;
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
    for at in 0..1000 {
        record.add(
            at * 1000,
            HistoryKind::Job,
            format!("{at}{}", "é".repeat(TEXT_MAX)),
            None,
            1,
        );
        record.step(at * 1000, u32::try_from(at).unwrap(), 0, false);
    }
    assert_eq!(
        (record.entries.len(), record.steps.len()),
        (ENTRIES_MAX, STEPS_MAX)
    );
    assert!(
        record
            .entries
            .iter()
            .all(|entry| entry.text.len() <= TEXT_MAX + '…'.len_utf8())
    );
    let costs: usize = record.costs().map(|(_, bytes)| bytes).sum();
    assert_eq!(record.bytes(), costs);
    record.forget_until(u64::MAX);
    assert_eq!((record.entries.len(), record.steps.len()), (0, 1));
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
    let function = fixture
        .registry
        .view()
        .function(&fixture.report.id)
        .cloned()
        .unwrap();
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
