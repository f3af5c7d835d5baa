use super::*;

/// A midnight.
const START: u64 = 20_000 * DAY_SECS;
const REQUESTS: Resources = Resources {
    cpu_millis: 2000,
    memory_bytes: 4 << 30,
};

fn asleep() -> GroupSample {
    GroupSample {
        phase: GroupPhase::Asleep,
        cause: None,
        may_be_asleep: false,
        was_called: false,
        requests: REQUESTS,
        released: REQUESTS,
    }
}

fn awake(caller: &str) -> GroupSample {
    GroupSample {
        phase: GroupPhase::Awake,
        cause: Some(RecordedCause {
            kind: CauseKind::Client,
            subject: "web".to_owned(),
            caller: caller.to_owned(),
            example: String::new(),
        }),
        may_be_asleep: false,
        was_called: true,
        requests: REQUESTS,
        released: Resources::default(),
    }
}

fn spend(record: &mut GroupRecord, sample: &GroupSample, secs: u64) {
    for _ in 0..secs / GAP_SECS_MAX {
        record.observe(Some(sample), record.sampled_at + GAP_SECS_MAX);
    }
}

/// Returns the record of a group that is used for eight hours a day, until 20:00 on its last day.
fn office(days: u64) -> GroupRecord {
    let mut record = GroupRecord::new(START - 4 * HOUR_SECS);
    for _ in 0..days {
        spend(&mut record, &asleep(), 16 * HOUR_SECS);
        spend(&mut record, &awake("people"), 8 * HOUR_SECS);
    }
    record
}

fn report(record: &GroupRecord, days: u64) -> GroupReport {
    record.report(days, record.sampled_at)
}

#[test]
fn adds_up_the_requested_days_and_forgets_those_before_the_thirtieth() {
    let record = office(35);
    assert_eq!(record.days.len(), 30);

    for days in [1, 7, 30] {
        let report = report(&record, days);
        let hours_asleep = 16 * days - 4;
        assert_eq!(report.asleep_seconds, hours_asleep * HOUR_SECS);
        assert_eq!(report.observed_seconds, (24 * days - 4) * HOUR_SECS);
        assert_eq!(report.unobserved_seconds, 0);
        assert_eq!(report.wakes, days);
        assert_eq!(report.released.cpu_hours, (2 * hours_asleep) as f64);
        assert_eq!(report.remaining.memory_gib_hours, (4 * 8 * days) as f64);
        let (_, seconds) = record.causes(days, record.sampled_at)[0];
        assert_eq!(seconds, 8 * days * HOUR_SECS);
        assert_eq!(report.timeline.find('-'), Some(167));
        assert!(report.timeline.ends_with("9900000000-"));
    }
}

#[test]
fn an_outage_is_neither_sleep_nor_use() {
    let mut record = GroupRecord::new(START);
    spend(&mut record, &asleep(), HOUR_SECS);
    record.observe(Some(&asleep()), START + 3 * HOUR_SECS);
    record.observe(None, START + 3 * HOUR_SECS + 10);
    spend(&mut record, &asleep(), 60);

    let report = report(&record, DAYS_MAX);
    assert_eq!(report.asleep_seconds, HOUR_SECS + 60);
    assert_eq!(report.unobserved_seconds, 2 * HOUR_SECS + 10);
    assert_eq!(report.wakes, 0);
    assert!(report.timeline.ends_with("-9--9"));
}

#[test]
fn a_new_monitor_is_found_among_a_thousand_callers() {
    let mut record = GroupRecord::new(START);
    for number in 0..CAUSES_MAX {
        spend(&mut record, &awake(&format!("early/{number}")), 600);
    }
    for number in 0..1000 {
        spend(&mut record, &awake("monitor"), 10);
        spend(&mut record, &awake(&format!("late/{number}")), 10);
    }

    let causes = record.causes(DAYS_MAX, record.sampled_at);
    assert_eq!(causes.len(), CAUSES_MAX);
    assert_eq!(
        (causes[0].0.caller.as_str(), causes[0].1),
        ("monitor", 10_000)
    );
}

#[test]
fn the_paths_of_one_caller_are_one_cause() {
    let mut record = GroupRecord::new(START);
    for order in 1..=10 {
        let mut sample = awake("shop/client");
        sample.cause.as_mut().unwrap().example = format!("GET /orders/{order}");
        spend(&mut record, &sample, 10);
    }

    let [(cause, seconds)] = record.causes(DAYS_MAX, record.sampled_at)[..] else {
        panic!("several causes");
    };
    assert_eq!((cause.example.as_str(), seconds), ("GET /orders/10", 100));
}

fn ledger_of(record: &GroupRecord) -> SavingsLedger {
    let mut ledger = SavingsLedger::default();
    ledger.entry(&"shop".into(), 0, START).clone_from(record);
    ledger
}

#[test]
fn a_merge_keeps_the_more_complete_record_in_either_order() {
    for (own, stored) in [(1, 2), (2, 1), (2, 2)] {
        let mut ledger = ledger_of(&office(own));
        let stored = ledger_of(&office(stored)).to_message();
        ledger.merge(SavingsLedger::from_row(stored).unwrap());
        assert_eq!(ledger.to_row(), ledger_of(&office(2)).to_row());
    }
}

#[test]
fn a_namespace_with_many_groups_loses_only_its_own_days() {
    let record = office(3);
    let mut ledger = ledger_of(&record);
    for key in 0..10_000 {
        ledger
            .entry(&"rival".into(), key, START)
            .clone_from(&record);
    }

    let size = ledger.trim(record.sampled_at);

    assert!((BYTES_MAX - 1000..=BYTES_MAX).contains(&size), "{size}");
    assert!(ledger.to_row().len().div_ceil(3) * 4 < 1000 << 10);
    assert_eq!(ledger.get("shop", 0).unwrap().to_row(), record.to_row());
    let rival = report(ledger.get("rival", 0).unwrap(), DAYS_MAX);
    assert_eq!(rival.observed_seconds, 20 * HOUR_SECS);
    assert_eq!(rival.unobserved_seconds, 0);
}

#[test]
fn deleted_previews_displace_no_day_of_a_present_group() {
    let present = office(30);
    let mut ledger = ledger_of(&present);
    let preview = office(1);
    for number in 0..20_000 {
        let namespace = format!("pr-{number}").into();
        ledger.entry(&namespace, 0, START).clone_from(&preview);
    }

    assert!(ledger.trim(present.sampled_at) <= BYTES_MAX);

    assert_eq!(ledger.get("shop", 0).unwrap().to_row(), present.to_row());
}

#[test]
fn a_removed_group_keeps_its_real_savings_for_thirty_days() {
    for (is_dry, days, expected_hours) in [(false, 2, 32.0), (true, 2, 0.0), (false, 30, 0.0)] {
        let mut record = office(1);
        record.is_dry = is_dry;
        let now = record.sampled_at + days * DAY_SECS;
        let mut ledger = ledger_of(&record);

        ledger.forget_removed(|_namespace| true, now);

        let removed = ledger.removed(|_namespace, _key| true, &BTreeSet::new(), DAYS_MAX, now);
        assert_eq!(removed.released.cpu_hours, expected_hours);
        assert_eq!(removed.count, u64::from(expected_hours > 0.0));
        assert!(ledger.to_row().len() < 100);
    }
}

#[test]
fn keeps_the_whole_record_for_a_day_or_while_its_namespace_is_unlisted() {
    for (is_listed, hours, is_kept) in [
        (true, 23, true),
        (true, 24, false),
        (false, 24, true),
        (false, 720, false),
    ] {
        let record = office(1);
        let mut ledger = ledger_of(&record);
        ledger.forget_removed(|_| is_listed, record.sampled_at + hours * HOUR_SECS);
        assert_eq!(
            ledger.to_row() == ledger_of(&record).to_row(),
            is_kept,
            "{hours}"
        );
    }
}
