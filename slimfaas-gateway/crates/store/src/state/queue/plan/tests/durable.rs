//! Tests of idempotency keys, start times, ordering keys, results and callbacks.

use slimfaas_model::function::StoredPart;
use slimfaas_model::queue::call::CallSecret;
use slimfaas_model::queue::request::{QueuedBody, RequestPayload};
use strum::VariantArray;

use super::*;
use crate::state::queue::call::{
    CallOptions, CallOutcome, CallResponse, CallbackTarget, IdempotencyKey, ResponseContent,
    ResultRetention, Start,
};
use crate::state::queue::command::NewCall;
use crate::state::queue::command::PodSuccessor;

/// The result of a command that starts or releases nothing.
const NONE: [u8; 0] = [];

const SECRET: CallSecret = CallSecret { bytes: [7; 16] };
/// The latest time of the retry after a failure at time zero, with its jitter.
const RETRY_MS: u64 = 240;
const TTL_MS: u64 = 10_000;
const FILE: BodyFile = BodyFile {
    digest: [1; 32],
    bytes: 100_000,
};

fn machine(slots: u32) -> Machine {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", slots));
    machine
}

fn submit(number: u8, options: CallOptions) -> Command {
    let Command::Enqueue(enqueue) = enqueue(number, "a") else {
        unreachable!()
    };
    Command::Submit {
        enqueue,
        options: Box::new(options),
    }
}

fn kept() -> CallOptions {
    CallOptions {
        result: Some(ResultRetention {
            secret: SECRET,
            ttl_ms: TTL_MS,
        }),
        ..CallOptions::default()
    }
}

fn keyed(key: u8, fingerprint: u8) -> CallOptions {
    let key = IdempotencyKey {
        digest: [key; 16],
        fingerprint: [fingerprint; 16],
        retention_ms: TTL_MS,
    };
    CallOptions {
        key: Some(key),
        ..kept()
    }
}

fn ordered(key: u8) -> CallOptions {
    CallOptions {
        ordering: Some([key; 16]),
        ..kept()
    }
}

fn starting(start: Start, options: CallOptions) -> CallOptions {
    CallOptions { start, ..options }
}

const HOUR_MS: u64 = 3_600_000;

#[test]
fn a_start_time_follows_the_wall_clocks_while_the_log_is_ahead() {
    let mut machine = machine(9);
    let at = Start::At(HOUR_MS);
    machine.apply(0, submit(1, starting(at, kept())));
    machine.apply(0, submit(2, ordered(1)));
    machine.apply(0, submit(3, starting(at, ordered(1))));
    machine.apply(0, submit(4, starting(Start::After(HOUR_MS), kept())));

    // A correction that was itself wrong is undone by the next one.
    machine.apply(0, Command::ClockAhead(99 * HOUR_MS));
    machine.apply(0, Command::ClockAhead(2 * HOUR_MS));
    machine.apply(0, complete(2, 1, 200));

    assert_eq!(machine.assigned(HOUR_MS, Command::Due), [(4, 1, false)]);
    machine.apply(HOUR_MS, complete(4, 1, 200));
    assert_eq!(machine.assigned(3 * HOUR_MS - 1, Command::Due), []);
    assert_eq!(
        machine.assigned(3 * HOUR_MS, Command::Due),
        [(1, 1, false), (3, 1, false)]
    );
}

#[test]
fn everything_keeps_its_remaining_time_when_the_clocks_are_set_forward() {
    let mut machine = machine(9);
    machine.apply(0, submit(1, keyed(1, 1)));
    machine.apply(0, complete(1, 1, 200));
    machine.apply(0, submit(2, ordered(1)));
    machine.apply(0, complete(2, 1, 500));
    machine.apply(0, submit(3, starting(Start::After(500), ordered(1))));
    machine.apply(0, submit(4, starting(Start::At(600), kept())));

    let step = Command::ClockStep {
        now_ms: HOUR_MS,
        since_ms: 0,
    };
    assert_eq!(machine.reply(0, step.clone()), Reply::Done);
    assert_eq!(machine.reply(0, step), Reply::Stale);
    // The clocks return, which must not postpone the start time twice.
    machine.apply(HOUR_MS, Command::ClockAhead(HOUR_MS));

    let retry_ms = with_jitter(200, id(2), 1);
    for (after_ms, number, attempt) in [(retry_ms, 2, 2), (500, 3, 1), (600, 4, 1)] {
        let due_ms = HOUR_MS + after_ms;
        assert_eq!(machine.assigned(due_ms - 1, Command::Due), []);
        assert_eq!(
            machine.assigned(due_ms, Command::Due),
            [(number, attempt, false)]
        );
        machine.apply(due_ms, complete(number, attempt, 200));
    }

    for (after_ms, keys, results) in [(TTL_MS - 1, 1, 4), (TTL_MS, 0, 3)] {
        machine.apply(HOUR_MS + after_ms, Command::Due);
        let retained = machine.of("a").retained;
        assert_eq!((retained.keys, retained.results), (keys, results));
    }
}

fn with_callback(number: u8, options: CallOptions) -> CallOptions {
    let callback = CallbackTarget {
        id: id(number),
        queue: function("a").part(StoredPart::Callbacks),
        target: "http://hooks.test/done".to_owned(),
        is_internal: false,
        context: Vec::new(),
    };
    CallOptions {
        callback: Some(callback),
        ..options
    }
}

fn finish(number: u8, attempt: u32, status: u16, body: ResponseContent) -> Command {
    let response = CallResponse {
        status,
        headers: Vec::new(),
        body,
    };
    Command::Finish {
        id: id(number),
        attempt,
        end: AttemptEnd::Status(status),
        response,
    }
}

impl Machine {
    fn started(&mut self, now_ms: u64, command: Command) -> Vec<u8> {
        self.assigned(now_ms, command)
            .into_iter()
            .map(|(number, ..)| number)
            .collect()
    }

    fn outcome(&self, number: u8) -> Option<CallOutcome> {
        result(&self.tables, id(number))
            .unwrap()
            .map(|result| result.outcome)
    }

    fn released(&mut self, now_ms: u64, command: Command) -> Vec<u8> {
        let (_, effects) = self.apply(now_ms, command);
        let released = effects.into_iter().filter_map(|effect| match effect {
            StateEffect::BodyReleased { id, .. } => Some(id.0[15]),
            _ => None,
        });
        released.collect()
    }
}

#[test]
fn key_is_remembered_until_its_retention_after_the_end() {
    let mut machine = machine(1);
    let duplicate = Reply::Duplicate {
        id: id(1).0,
        secret: Some(SECRET),
    };
    assert_eq!(machine.reply(0, submit(1, keyed(1, 1))), Reply::Done);
    assert_eq!(machine.reply(0, submit(2, keyed(1, 2))), Reply::KeyReused);

    machine.apply(50_000, complete(1, 1, 200));
    machine.apply(50_000 + TTL_MS - 1, Command::Due);
    assert_eq!(machine.reply(0, submit(3, keyed(1, 1))), duplicate);

    machine.apply(50_000 + TTL_MS, Command::Due);
    assert_eq!(machine.queue.totals(), (0, 0));
    assert_eq!(machine.outcome(1), None);
    assert_eq!(machine.reply(0, submit(4, keyed(1, 2))), Reply::Done);
}

#[test]
fn delayed_call_is_not_pending_and_holds_its_ordering_key() {
    let mut machine = machine(5);
    let first = submit(1, starting(Start::After(500), ordered(1)));
    let second = submit(2, starting(Start::At(900), ordered(1)));

    assert_eq!(machine.started(100, first), NONE);
    assert_eq!(machine.started(100, second), NONE);
    assert_eq!(machine.of("a").pending(), 0);
    assert_eq!(machine.of("a").deferred(), 2);

    assert_eq!(machine.started(599, Command::Due), NONE);
    assert_eq!(machine.started(600, Command::Due), [1]);
    assert_eq!(machine.started(700, complete(1, 1, 200)), NONE);
    assert_eq!(machine.started(900, Command::Due), [2]);
}

#[test]
fn retry_blocks_an_ordering_key_and_a_dead_letter_releases_it() {
    let mut machine = machine(5);
    let started = [(1, 1), (2, 1), (3, 2), (4, 1)]
        .map(|(number, key)| machine.started(0, submit(number, ordered(key))));
    assert_eq!(started, [vec![1], vec![], vec![3], vec![]]);

    assert_eq!(machine.started(0, complete(1, 1, 500)), NONE);
    assert_eq!(machine.started(RETRY_MS, Command::Due), [1]);
    assert_eq!(machine.started(RETRY_MS, complete(1, 2, 400)), [2]);

    // A replay goes to the end of the line, and has a new result.
    assert_eq!(machine.outcome(1), Some(CallOutcome::Failed));
    assert_eq!(machine.started(RETRY_MS, Command::Replay(id(1))), NONE);
    assert_eq!(machine.started(RETRY_MS, complete(2, 1, 200)), [4]);
    assert_eq!(machine.started(RETRY_MS, complete(4, 1, 200)), [1]);
    assert_eq!(machine.outcome(1), None);
    machine.apply(RETRY_MS, complete(1, 3, 200));
    assert_eq!(machine.outcome(1), Some(CallOutcome::Succeeded));
}

#[test]
fn a_replayed_call_sends_another_callback() {
    let mut machine = machine(1);
    machine.apply(0, submit(1, with_callback(9, CallOptions::default())));
    machine.apply(0, complete(1, 1, 400));
    machine.apply(0, Command::Replay(id(1)));
    machine.apply(0, complete(1, 2, 200));

    let callbacks = function("a").part(StoredPart::Callbacks);
    assert_eq!(machine.queue.function(&callbacks).unwrap().running, 2);
    check_drains(&mut machine);
}

#[test]
fn a_key_never_confirms_a_call_that_was_discarded() {
    let fail = complete(1, 1, 400);
    let purge = Command::Purge {
        function: function("a"),
        max: 9,
    };
    let week_ms = QueueQuota::default().dead_age_ms;

    // Each case has the slots, and the commands with their times.
    for (slots, commands) in [
        (0, vec![(0, purge)]),
        (0, vec![(0, Command::Cancel(id(1)))]),
        (1, vec![(0, Command::Cancel(id(1)))]),
        (1, vec![(0, fail.clone()), (0, Command::Delete(id(1)))]),
        (
            1,
            vec![
                (0, fail),
                (week_ms - 1, Command::Due),
                (week_ms, Command::Due),
            ],
        ),
    ] {
        let mut machine = machine(slots);
        machine.apply(0, submit(1, keyed(1, 1)));
        for (now_ms, command) in commands {
            let repeat = machine.reply(0, submit(2, keyed(1, 1)));
            assert!(matches!(repeat, Reply::Duplicate { .. }), "{command:?}");
            machine.apply(now_ms, command);
        }

        assert_eq!(machine.reply(0, submit(2, keyed(1, 1))), Reply::Done);
    }
}

#[test]
fn callbacks_to_different_servers_take_turns() {
    let mut machine = machine(1);
    for number in 1..=50 {
        let mut options = with_callback(100 + number, CallOptions::default());
        if number == 50 {
            options.callback.as_mut().unwrap().target = "https://other.test/done".to_owned();
        }
        machine.apply(0, submit(number, options));
        machine.apply(0, complete(number, 1, 200));
    }

    assert_eq!(machine.started(0, complete(101, 1, 200)), [150]);
}

#[test]
fn cancelled_attempt_keeps_its_slot_and_is_not_retried() {
    let mut machine = machine(1);
    machine.apply(0, submit(1, kept()));
    machine.apply(0, submit(2, kept()));

    assert_eq!(machine.started(0, Command::Cancel(id(1))), NONE);
    assert_eq!(machine.started(0, complete(1, 1, 500)), [2]);
    assert_eq!(machine.outcome(1), Some(CallOutcome::Cancelled));
    assert_eq!(machine.of("a").waiting, 0);
}

#[test]
fn a_replica_reports_a_success_before_or_after_a_failed_response() {
    for commands in [
        [report_success(1), complete(1, 1, 500)],
        [complete(1, 1, 500), report_success(1)],
    ] {
        let mut machine = machine(1);
        machine.apply(0, submit(1, kept()));
        for command in commands {
            machine.apply(0, command);
        }

        assert_eq!(machine.outcome(1), Some(CallOutcome::Succeeded));
    }
}

#[test]
fn a_report_does_not_end_a_call_that_has_never_started() {
    let mut machine = machine(0);
    machine.apply(0, submit(1, kept()));

    assert_eq!(machine.reply(0, report_success(1)), Reply::Stale);
}

#[test]
fn the_end_of_a_pod_fails_only_its_own_attempts_and_a_late_success_counts() {
    let mut machine = machine(3);
    for (number, pod) in [(1, 7), (2, 8), (3, 7)] {
        machine.apply(0, submit(number, kept()));
        let accepted = Command::Complete {
            id: id(number),
            attempt: 1,
            end: AttemptEnd::AcceptedBy(pod),
        };
        machine.apply(0, accepted);
    }
    machine.apply(0, submit(4, kept()));
    let ended = Command::PodEnded {
        function: function("a"),
        pod: 7,
        reason: "evicted".to_owned(),
        successor: None,
    };

    assert_eq!(machine.started(0, ended.clone()), [4]);
    assert_eq!(machine.of("a").waiting, 2);
    assert_eq!(machine.of("a").accepted, 1);
    assert_eq!(machine.reply(0, ended), changed_all(0));

    machine.apply(0, report(1, ReportedOutcome::AnonymousSuccess));
    assert_eq!(machine.outcome(1), Some(CallOutcome::Succeeded));
}

#[test]
fn an_attempt_that_started_after_an_exit_ends_only_with_the_next_instance() {
    let mut machine = machine(3);
    machine.apply(0, Command::ClockAhead(50));
    for (number, now_ms) in [(1, 149), (2, 150)] {
        machine.apply(now_ms, submit(number, kept()));
        let accepted = Command::Complete {
            id: id(number),
            attempt: 1,
            end: AttemptEnd::AcceptedBy(7),
        };
        machine.apply(now_ms, accepted);
    }
    let ended = |pod, successor| Command::PodEnded {
        function: function("a"),
        pod,
        reason: "exited".to_owned(),
        successor,
    };

    let successor = PodSuccessor {
        pod: 8,
        since_ms: 100,
    };
    machine.apply(200, ended(7, Some(successor)));
    assert_eq!(machine.of("a").waiting, 1);
    let kept = queued_request(&machine.tables, id(2)).unwrap().unwrap();
    assert_eq!((kept.accepted_by, kept.timer_ms), (Some(8), Some(1150)));

    machine.apply(200, ended(8, None));
    assert_eq!(machine.of("a").waiting, 2);
}

#[test]
fn a_pod_is_awaited_until_its_last_report_whatever_becomes_of_the_gateway() {
    let mut machine = machine(3);
    for (number, pod) in [(1, 7), (2, 8), (3, 7)] {
        machine.apply(0, enqueue(number, "a"));
        let accepted = Command::Complete {
            id: id(number),
            attempt: 1,
            end: AttemptEnd::AcceptedBy(pod),
        };
        machine.apply(0, accepted);
    }

    for (command, expected) in [
        (Command::PeerUp(process(1, 2)), &[7, 8][..]),
        (report_success(1), &[7, 8]),
        (report_failure(2), &[7]),
        (Command::Delete(id(3)), &[]),
    ] {
        machine.apply(0, command);

        let loaded = Queue::load(&machine.tables).unwrap();
        let awaited = &loaded.function(&function("a")).unwrap().awaited_pods;
        assert_eq!(Vec::from_iter(awaited.keys().copied()), expected);
    }
}

#[test]
fn report_by_id_counts_only_if_the_function_answers_202() {
    let mut machine = machine(2);
    for (number, status, expected) in [(1, 202, Some(CallOutcome::Succeeded)), (2, 500, None)] {
        machine.apply(0, submit(number, kept()));
        machine.apply(0, report(number, ReportedOutcome::AnonymousSuccess));
        machine.apply(0, complete(number, 1, status));
        machine.apply(0, report(number, ReportedOutcome::AnonymousSuccess));

        assert_eq!(machine.outcome(number), expected);
    }
}

#[test]
fn a_late_success_ends_a_dead_letter_with_a_new_result_and_callback() {
    for (status, reply, outcome, callbacks) in [
        (202, Reply::Done, CallOutcome::Succeeded, 2),
        (500, Reply::Stale, CallOutcome::Failed, 1),
    ] {
        let mut machine = machine(1);
        let no_retries = Policy {
            retry_delays_ms: Vec::new(),
            ..policy()
        };
        machine.apply(0, configure("a", 1, no_retries));
        machine.apply(0, submit(1, with_callback(9, keyed(1, 1))));
        machine.apply(0, complete(1, 1, status));
        machine.apply(1000, Command::Due);
        assert_eq!(machine.of("a").dead, 1);

        assert_eq!(
            machine.reply(1000, report(1, ReportedOutcome::AnonymousSuccess)),
            reply
        );

        assert_eq!(machine.outcome(1), Some(outcome));
        assert_eq!(machine.of("a").dead == 0, reply == Reply::Done);
        assert_eq!(machine.of("a~callbacks").running, callbacks);

        // The callback of the failure does not deliver the result of the success.
        machine.apply(1000, complete(9, 1, 200));
        assert_eq!(machine.of("a").held.unread_results.count, callbacks - 1);
        check_drains(&mut machine);
    }
}

#[test]
fn a_late_success_outlasts_the_failure_of_the_next_attempt() {
    let mut machine = machine(1);
    machine.apply(0, submit(1, kept()));
    machine.apply(0, complete(1, 1, 202));
    machine.apply(1000, Command::Due);
    assert_eq!(machine.started(2000, Command::Due), [1]);

    machine.apply(2000, report(1, ReportedOutcome::AnonymousSuccess));
    machine.apply(2000, complete(1, 2, 500));

    assert_eq!(machine.outcome(1), Some(CallOutcome::Succeeded));
}

#[test]
fn a_result_has_the_retention_that_applies_when_its_call_ends() {
    let mut machine = machine(1);
    machine.apply(0, submit(1, kept()));
    let shorter = Policy {
        result_ttl_ms: 500,
        ..policy()
    };
    machine.apply(0, configure("a", 1, shorter));
    machine.apply(0, complete(1, 1, 200));

    assert_eq!(next_due_ms(&machine.tables).unwrap(), Some(500));
}

fn files(first: u8) -> ResponseContent {
    ResponseContent::Files {
        ids: vec![id(first), id(first + 1)],
        file: FILE,
    }
}

#[test]
fn result_and_callback_each_own_a_file() {
    let mut machine = machine(1);
    machine.apply(0, submit(1, with_callback(9, kept())));
    assert_eq!(machine.released(0, finish(1, 1, 500, files(10))), [10, 11]);

    machine.apply(RETRY_MS, Command::Due);
    assert_eq!(
        machine.started(RETRY_MS, finish(1, 2, 201, files(20))),
        [21]
    );
    assert_eq!(
        machine.released(RETRY_MS, finish(1, 2, 201, files(20))),
        NONE,
        "a repeated command"
    );

    let queued = queued_request(&machine.tables, id(21)).unwrap().unwrap();
    let payload =
        RequestPayload::decode(request(&machine.tables, id(21), &queued).unwrap()).unwrap();
    let status = ("x-function-status".to_owned(), "201".into());
    assert!(payload.headers.contains(&status));
    assert_eq!(payload.body, QueuedBody::File(FILE));

    assert_eq!(machine.released(RETRY_MS, complete(21, 1, 202)), [21]);
    assert_eq!(machine.released(60_000, Command::Due), [20]);
}

prop_compose! {
    fn submission()(
        number in 0..40_u8,
        key in prop::option::of(0..4_u8),
        line in prop::option::of(0..3_u8),
        start in prop::sample::select(vec![Start::Now, Start::After(300)]),
        has_callback in any::<bool>(),
    ) -> Command {
        let mut options = key.map_or_else(kept, |key| keyed(key, 0));
        options.ordering = line.map(|line| [line; 16]);
        options.start = start;
        if has_callback {
            options = with_callback(100 + number, options);
        }
        submit(number, options)
    }
}

fn step() -> impl Strategy<Value = Command> {
    let status = prop::sample::select(vec![200, 202, 400, 500]);
    prop_oneof![
        6 => submission(),
        8 => (0..40_u8, 1..3_u32, status).prop_map(|(number, attempt, status)| {
            finish(number, attempt, status, ResponseContent::Inline("x".into()))
        }),
        2 => Just(Command::Due),
        2 => (0..40_u8).prop_map(|number| Command::Cancel(id(number))),
        1 => (0..40_u8).prop_map(|number| Command::Delete(id(number))),
        1 => (0..40_u8, any_report()).prop_map(|(number, outcome)| report(number, outcome)),
        1 => Just(Command::ReplayAll { function: function("a"), max: 2 }),
        1 => Just(Command::Purge { function: function("a"), max: 2 }),
        1 => Just(Command::Expire { function: function("a"), max: 2 }),
        1 => (0..4_u32).prop_map(|slots| budget("a", slots)),
    ]
}

/// Checks that no result differs from the one that was seen first, unless a replay has replaced it.
fn check_results(
    machine: &Machine,
    ids: &BTreeSet<RequestId>,
    seen: &mut BTreeMap<RequestId, CallResult>,
) {
    for id in ids {
        if let Some(result) = result(&machine.tables, *id).unwrap()
            && result.outcome != CallOutcome::Failed
        {
            let first = seen.entry(*id).or_insert_with(|| result.clone());
            assert_eq!(*first, result);
        }
    }
}

/// Checks that at most one request of each ordering key is unblocked.
fn check_ordering(machine: &Machine, ids: &BTreeSet<RequestId>) {
    let mut unblocked = BTreeSet::new();
    for id in ids {
        let Some(queued) = queued_request(&machine.tables, *id).unwrap() else {
            continue;
        };
        let is_active = queued.phase != RequestPhase::Blocked && !queued.is_dead();
        if is_active && let Some(key) = queued.ordering() {
            let is_only_one = unblocked.insert(key);
            assert!(is_only_one, "{queued:?}");
        }
    }
}

/// Lets every attempt time out and every dead letter expire, and checks that no row is left.
fn check_drains(machine: &mut Machine) {
    machine.apply(0, budget("a", 99));
    while let Some(due) = next_due_ms(&machine.tables).unwrap() {
        machine.apply(due, Command::Due);
    }
    machine.apply(0, budget("a", 0));

    assert_eq!(machine.queue.totals(), (0, 0));
    for &table in StateTable::VARIANTS {
        if !matches!(table, StateTable::Meta | StateTable::Nodes) {
            assert_eq!(machine.tables.count(table), 0, "{table:?}");
        }
    }
}

proptest! {
    #[test]
    fn every_call_ends_once_and_leaves_nothing_behind(
        steps in prop::collection::vec(step(), 1..80),
    ) {
        let mut machine = machine(2);
        let mut used_ids = BTreeSet::new();
        let mut results = BTreeMap::new();

        for (command, now_ms) in steps.into_iter().zip((0..).step_by(100)) {
            // Gateways use an id once.
            if let Command::Submit { enqueue, .. } = &command {
                let is_new = used_ids.insert(enqueue.id);
                if !is_new {
                    continue;
                }
            }
            machine.apply(now_ms, command);

            check_results(&machine, &used_ids, &mut results);
            check_ordering(&machine, &used_ids);
            for queue in machine.queue.functions() {
                prop_assert!(queue.ready == 0 || !queue.has_free_slot());
            }
        }

        check_drains(&mut machine);
    }
}

/// An event with a call for each of the functions, whose ids start at `first`.
fn publish(first: u8, names: &[&str], options: impl Fn(u8) -> Option<CallOptions>) -> Command {
    let calls = names.iter().zip(0..).map(|(name, index)| {
        let Command::Enqueue(mut enqueue) = enqueue(first + index, name) else {
            unreachable!()
        };
        enqueue.request = vec![first; 100].into();
        NewCall {
            enqueue,
            options: options(index).map(Box::new),
        }
    });
    Command::Publish(calls.collect())
}

#[test]
fn stores_an_event_for_all_functions_or_for_none() {
    type Change = fn(&mut QueueQuota);
    let cases: [(Change, Limit); 3] = [
        (|quota| quota.function_requests = 1, Limit::FunctionRequests),
        // Each of the calls would fit alone.
        (|quota| quota.total_requests = 2, Limit::TotalRequests),
        (|quota| quota.total_bytes = 1800, Limit::NamespaceShare),
    ];

    for (change, limit) in cases {
        let mut machine = machine(0);
        machine.apply(0, enqueue(1, "b"));
        machine.set_limits(change);

        let event = publish(2, &["a", "b"], |_| None);
        let refusal = Reply::EventRefused { call: 1, limit };
        assert_eq!(machine.reply(0, event.clone()), refusal);
        assert_eq!(machine.queue.totals().0, 1);

        machine.set_limits(|_| {});
        assert_eq!(machine.reply(0, event), changed_all(2));
        assert_eq!(machine.of("a").pending(), 1);
        assert_eq!(machine.of("b").pending(), 2);
    }
}

#[test]
fn a_repeated_event_is_stored_only_for_new_subscribers() {
    let mut machine = machine(0);
    let same = |index| Some(keyed(index, 1));

    assert_eq!(machine.reply(0, publish(1, &["a"], same)), changed_all(1));
    assert_eq!(machine.reply(0, publish(2, &["a"], same)), changed_all(0));
    assert_eq!(
        machine.reply(0, publish(3, &["a", "b"], same)),
        changed_all(1)
    );

    let other = publish(5, &["c", "a"], |index| Some(keyed(9 - 9 * index, 2)));
    assert_eq!(machine.reply(0, other), Reply::KeyReused);
    assert_eq!(machine.queue.totals().0, 2);
}

#[test]
fn the_calls_of_an_event_share_their_request_in_the_log() {
    let row = Bytes::from(publish(1, &["a", "b", "c"], |_| None).to_row());
    assert!(row.len() < 300, "{} bytes", row.len());

    let mut decoded = Command::from_row(row.clone()).unwrap();
    let requests: Vec<_> = decoded
        .enqueued()
        .map(|enqueue| (enqueue.request.clone(), enqueue.position.within(&row)))
        .collect();
    let request = Bytes::from(vec![1; 100]);
    assert_eq!(requests, vec![(request.clone(), Some(request)); 3]);
}

#[test]
fn reports_each_dead_letter_once_whatever_its_cause() {
    let mut machine = machine(2);
    for number in 1..=4 {
        machine.apply(0, enqueue(number, "a"));
    }
    let expire = Command::Expire {
        function: function("a"),
        max: 1,
    };

    for (command, expected) in [
        (expire, vec![id(3)]),
        (complete(1, 1, 422), vec![id(1)]),
        (complete(1, 1, 422), vec![]),
        (complete(2, 1, 500), vec![]),
    ] {
        let Machine { queue, tables } = &mut machine;
        queue.apply(command, tables, &mut Vec::new()).unwrap();

        let died: Vec<_> = queue.take_died().iter().map(|dead| dead.id).collect();
        assert_eq!(died, expected);
    }
}
