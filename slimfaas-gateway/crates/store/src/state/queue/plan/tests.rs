//! The state machine of the queue: examples, and arbitrary commands against a model.

mod durable;
mod model;
mod retries;
mod shares;

use proptest::prelude::*;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_model::queue::wait::WaitReason;

use super::*;
use crate::state::queue::command::{Assignment, Enqueue, Limit};
use crate::state::queue::flow::ReadyClass;
use crate::state::queue::request::{LogPosition, PeerRun, ReportedOutcome};
use crate::state::queue::retry::with_jitter;
use crate::state::queue::share::Amount;
use crate::state::tables::{Row, pair};
use crate::test_util::tables::MemoryTables;

/// The state machine with its tables, as a log drives it.
#[derive(Default)]
struct Machine {
    queue: Queue,
    tables: MemoryTables,
}

impl Machine {
    /// One log entry of one command.
    fn apply(&mut self, now_ms: u64, command: Command) -> (Reply, Vec<StateEffect>) {
        let mut effects = Vec::new();
        self.queue.advance(now_ms);
        let reply = self
            .queue
            .apply(command, &mut self.tables, &mut effects)
            .unwrap();
        self.queue.save(&mut self.tables).unwrap();
        (reply, effects)
    }

    fn reply(&mut self, now_ms: u64, command: Command) -> Reply {
        let (reply, _) = self.apply(now_ms, command);
        reply
    }

    /// Replaces the limits by the defaults with some changes.
    fn set_limits(&mut self, change: impl FnOnce(&mut QueueQuota)) {
        let mut limits = QueueQuota::default();
        change(&mut limits);
        self.apply(0, Command::Limits(limits));
    }

    fn total_bytes(&self) -> u64 {
        let (_, bytes) = self.queue.totals();
        bytes
    }

    /// Returns the request's number, `try_number` and `is_last_try` of each new assignment.
    fn assigned(&mut self, now_ms: u64, command: Command) -> Vec<(u8, u32, bool)> {
        let (_, effects) = self.apply(now_ms, command);
        let assigned = effects.into_iter().filter_map(|effect| match effect {
            StateEffect::Assigned(Assignment {
                id,
                try_number,
                is_last_try,
                ..
            }) => Some((id.0[15], try_number, is_last_try)),
            _ => None,
        });
        assigned.collect()
    }

    fn of(&self, name: &str) -> FunctionQueue {
        self.queue.function(&function(name)).unwrap().clone()
    }
}

/// Parses `namespace/name`, or a name in the namespace `demo`.
fn function(name: &str) -> FunctionId {
    let (namespace, name) = name.split_once('/').unwrap_or(("demo", name));
    FunctionId::new(namespace, name)
}

fn id(number: u8) -> RequestId {
    let mut bytes = [0; 16];
    bytes[15] = number;
    RequestId(bytes)
}

fn enqueue(number: u8, name: &str) -> Command {
    let request = vec![number; 100].into();
    Command::Enqueue(Enqueue {
        id: id(number),
        function: function(name),
        request,
        position: LogPosition::default(),
        body_file: None,
        client: ClientId::Gateway,
    })
}

fn complete(number: u8, attempt: u32, status: u16) -> Command {
    Command::Complete {
        id: id(number),
        attempt,
        end: AttemptEnd::Status(status),
    }
}

fn process(node: u64, incarnation: u64) -> PeerRun {
    PeerRun { node, incarnation }
}

fn up(node: u64) -> Command {
    Command::PeerUp(process(node, 1))
}

fn report(number: u8, report: ReportedOutcome) -> Command {
    Command::CompletionReport {
        id: id(number),
        report,
    }
}

fn report_success(number: u8) -> Command {
    report(number, ReportedOutcome::Success)
}

fn report_failure(number: u8) -> Command {
    report(number, ReportedOutcome::Failure)
}

fn any_report() -> impl Strategy<Value = ReportedOutcome> {
    prop_oneof![
        Just(ReportedOutcome::Failure),
        (1..3_u32).prop_map(ReportedOutcome::FailureOf),
        Just(ReportedOutcome::AnonymousSuccess),
        Just(ReportedOutcome::Success),
    ]
}

/// The reply to a bulk command that has left nothing to do.
fn changed_all(count: u32) -> Reply {
    Reply::Changed { count, more: false }
}

fn policy() -> Policy {
    Policy {
        timeout_ms: 1000,
        retry_delays_ms: vec![200, 400],
        retry_statuses: vec![500],
        ..Policy::default()
    }
}

fn configure(name: &str, slots: u32, policy: Policy) -> Command {
    Command::Configure {
        function: function(name),
        slots,
        policy,
    }
}

fn budget(name: &str, slots: u32) -> Command {
    configure(name, slots, policy())
}

#[test]
fn retries_and_replays_use_the_present_policy() {
    for (status, restart) in [(500, Command::Due), (404, Command::Replay(id(1)))] {
        let mut machine = Machine::default();
        for command in [
            up(1),
            budget("a", 1),
            enqueue(1, "a"),
            complete(1, 1, status),
        ] {
            machine.apply(0, command);
        }
        let repaired = Policy {
            timeout_ms: 60_000,
            retry_statuses: vec![404],
            ..policy()
        };
        machine.apply(0, configure("a", 1, repaired));

        let (_, effects) = machine.apply(1000, restart);
        assert!(matches!(
            effects[..],
            [StateEffect::Assigned(Assignment {
                timeout_ms: 60_000,
                ..
            })]
        ));
        machine.apply(1000, complete(1, 2, 404));
        assert_eq!(machine.of("a").waits(), [(WaitReason::RetryDelay, 1)]);
    }
}

#[test]
fn retries_until_dead_and_replays() {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));

    assert_eq!(machine.assigned(0, enqueue(1, "a")), [(1, 1, false)]);
    assert_eq!(machine.assigned(10, complete(1, 1, 500)), []);
    let second_ms = 10 + with_jitter(200, id(1), 1);
    assert_eq!(machine.assigned(second_ms - 1, Command::Due), []);
    assert_eq!(machine.assigned(second_ms, Command::Due), [(1, 2, false)]);
    machine.apply(260, complete(1, 2, 500));
    let third_ms = 260 + with_jitter(400, id(1), 2);
    assert_eq!(machine.assigned(third_ms, Command::Due), [(1, 3, true)]);
    machine.apply(750, complete(1, 3, 500));

    assert_eq!(machine.of("a").dead, 1);
    assert_eq!(machine.of("a").pending(), 0);
    let dead = queued_request(&machine.tables, id(1)).unwrap().unwrap();
    let history: Vec<_> = dead
        .history
        .iter()
        .map(|attempt| (attempt.try_number, attempt.ended_ms))
        .collect();
    assert_eq!(history, [(1, 10), (2, 260), (3, 750)]);

    assert_eq!(
        machine.assigned(800, Command::Replay(id(1))),
        [(1, 1, false)]
    );
    assert_eq!(machine.reply(801, complete(1, 3, 200)), Reply::Stale);
    assert_eq!(machine.reply(801, complete(1, 4, 200)), Reply::Done);
    assert_eq!(machine.queue.totals(), (0, 0));
    assert_eq!(machine.tables.count(StateTable::QueuedRequests), 0);
}

#[test]
fn a_replay_resets_the_counters_of_a_dead_letter_and_keeps_its_history() {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));
    machine.apply(0, enqueue(1, "a"));
    assert_eq!(machine.reply(0, Command::Replay(id(1))), Reply::Stale);
    machine.apply(0, complete(1, 1, 422));

    let mut dead = queued_request(&machine.tables, id(1)).unwrap().unwrap();
    dead.losses = 2;
    dead.denials = 3;
    dead.failures = 4;
    dead.last_response_start = "invalid".into();
    let mut txn = Txn {
        tables: &mut machine.tables,
        effects: &mut Vec::new(),
    };
    txn.put_request(id(1), &dead).unwrap();

    // Without a slot, no new attempt changes the counters.
    machine.apply(0, budget("a", 0));
    assert_eq!(machine.reply(0, Command::Replay(id(1))), Reply::Done);

    let ready = queued_request(&machine.tables, id(1)).unwrap().unwrap();
    let counters = [ready.tries, ready.losses, ready.denials, ready.failures];
    assert_eq!(counters, [0; 4]);
    assert!(ready.last_response_start.is_empty());
    assert_eq!(ready.attempts, 1);
    assert_eq!(ready.history.len(), 1);
}

#[test]
fn assigns_in_order_of_arrival_to_all_peers() {
    let mut machine = Machine::default();
    for number in 1..=5 {
        assert_eq!(machine.assigned(0, enqueue(number, "a")), []);
    }

    machine.apply(0, up(1));
    machine.apply(0, up(2));
    let (_, effects) = machine.apply(0, budget("a", 4));

    let to: Vec<_> = effects
        .into_iter()
        .map(|effect| match effect {
            StateEffect::Assigned(assignment) => (assignment.id.0[15], assignment.to.node),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(to, [(1, 1), (2, 2), (3, 1), (4, 2)]);

    assert_eq!(machine.assigned(1, complete(2, 1, 200)), [(5, 1, false)]);
}

/// Returns a queue of two requests, of which the first has the only slot.
fn with_one_request_waiting() -> Machine {
    let mut machine = Machine::default();
    for command in [
        up(1),
        up(2),
        budget("a", 1),
        enqueue(1, "a"),
        enqueue(2, "a"),
    ] {
        machine.apply(0, command);
    }
    machine
}

/// After a cold start, a peer may get a request before it knows the new replica.
#[test]
fn a_returned_request_is_not_overtaken() {
    let mut machine = with_one_request_waiting();

    for (attempt, next_node) in [(1, 2), (2, 1), (3, 2)] {
        let returned = Command::Complete {
            id: id(1),
            attempt,
            end: AttemptEnd::Returned,
        };
        let (_, effects) = machine.apply(0, returned);

        let [StateEffect::Assigned(next)] = &effects[..] else {
            panic!("{effects:?}");
        };
        assert_eq!(
            (next.id, next.try_number, next.to.node),
            (id(1), 1, next_node)
        );
    }
    assert_eq!(machine.assigned(0, complete(1, 4, 200)), [(2, 1, false)]);
}

#[test]
fn a_request_without_its_body_lets_the_next_one_start() {
    let mut machine = with_one_request_waiting();

    let unavailable = Command::Complete {
        id: id(1),
        attempt: 1,
        end: AttemptEnd::BodyUnavailable,
    };
    assert_eq!(machine.assigned(0, unavailable), [(2, 1, false)]);

    machine.apply(0, complete(2, 1, 200));
    assert_eq!(machine.assigned(500, Command::Due), [(1, 1, false)]);
}

#[test]
fn accepted_requests_hold_their_slot_until_the_completion_report() {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));
    for number in 1..=3 {
        machine.apply(0, enqueue(number, "a"));
    }

    assert_eq!(machine.assigned(5, complete(1, 1, 202)), []);
    assert_eq!(machine.of("a").accepted, 1);
    assert_eq!(machine.of("a").running, 0);
    assert_eq!(machine.of("a").ready, 2);

    assert_eq!(machine.assigned(7, report_success(1)), [(2, 1, false)]);
    assert_eq!(machine.reply(7, report_success(1)), Reply::Stale);

    // The second is never reported: that is a failed attempt, and frees the slot. The wait for
    // the response does not count.
    machine.apply(500, complete(2, 1, 202));
    assert_eq!(machine.assigned(1499, Command::Due), []);
    assert_eq!(machine.assigned(1500, Command::Due), [(3, 1, false)]);
    assert_eq!(machine.of("a").waiting, 1);
    machine.apply(1501, complete(3, 1, 200));
    let retry_ms = 1500 + with_jitter(200, id(2), 1);
    assert_eq!(machine.assigned(retry_ms, Command::Due), [(2, 2, false)]);
}

#[test]
fn requests_of_a_removed_function_become_dead_letters() {
    let mut machine = Machine::default();
    for number in 1..=3 {
        machine.apply(u64::from(number), enqueue(number, "a"));
    }

    let expire = Command::Expire {
        function: function("a"),
        max: 2,
    };
    let incomplete = Reply::Changed {
        count: 2,
        more: true,
    };
    assert_eq!(machine.reply(5, expire.clone()), incomplete);
    assert_eq!(machine.of("a").ready, 1);
    assert_eq!(machine.of("a").dead, 2);
    assert_eq!(machine.reply(5, expire), changed_all(1));

    // The function returns, and an administrator requeues them.
    machine.apply(6, up(1));
    machine.apply(6, budget("a", 1));
    let replay = Command::ReplayAll {
        function: function("a"),
        max: 9,
    };
    assert_eq!(machine.assigned(7, replay), [(1, 1, false)]);
}

#[test]
fn completion_reports_may_be_early_or_late() {
    cov_mark::check!(late_success_spares_an_attempt);
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));

    machine.apply(0, enqueue(1, "a"));
    assert_eq!(machine.reply(1, report_success(1)), Reply::Done);
    assert_eq!(machine.reply(2, complete(1, 1, 202)), Reply::Stale);

    machine.apply(3, enqueue(2, "a"));
    machine.apply(4, complete(2, 1, 500));
    assert_eq!(machine.reply(5, report_failure(2)), Reply::Stale);
    assert_eq!(machine.reply(6, report_success(2)), Reply::Done);
    assert_eq!(machine.queue.totals(), (0, 0));
}

#[test]
fn reassigns_requests_of_a_lost_peer_without_using_a_retry() {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 2));
    machine.apply(0, enqueue(1, "a"));
    machine.apply(0, up(2));
    machine.apply(0, enqueue(2, "a"));

    let (reply, effects) = machine.apply(1, Command::PeerDown(process(1, 1)));
    assert_eq!(reply, Reply::Done);
    let StateEffect::Assigned(assignment) = &effects[1] else {
        panic!("{effects:?}")
    };
    assert_eq!(assignment.to.node, 2);
    assert_eq!(assignment.attempt, 2);
    assert_eq!(assignment.try_number, 1);

    // The node returns with a new process; a late report of the old one is stale.
    machine.apply(2, Command::PeerUp(process(1, 2)));
    assert_eq!(machine.reply(3, complete(1, 1, 200)), Reply::Stale);
}

#[test]
fn a_new_process_releases_the_requests_of_its_predecessor() {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));
    machine.apply(0, enqueue(1, "a"));

    let (_, effects) = machine.apply(1, Command::PeerUp(process(1, 2)));
    let StateEffect::Assigned(assignment) = &effects[0] else {
        panic!("{effects:?}")
    };
    assert_eq!(assignment.to.incarnation, 2);
    assert_eq!(assignment.attempt, 2);

    // Incarnations have no order, so an older registration replaces the process again.
    let (_, effects) = machine.apply(1, up(1));
    assert_eq!(effects.len(), 1);
}

#[test]
fn rejects_requests_over_each_limit() {
    let mut machine = Machine::default();
    let limits = QueueQuota {
        function_requests: 1,
        function_bytes: 800,
        total_requests: 2,
        ..QueueQuota::default()
    };
    machine.apply(0, Command::Limits(limits));

    assert_eq!(machine.reply(0, enqueue(1, "a")), Reply::Done);
    assert_eq!(
        machine.reply(0, enqueue(2, "a")),
        Reply::Refused(Limit::FunctionRequests)
    );
    assert_eq!(
        machine.reply(0, enqueue(1, "a")),
        Reply::Done,
        "what is stored already is not refused"
    );

    machine.apply(0, enqueue(3, "b"));
    assert_eq!(
        machine.reply(0, enqueue(4, "c")),
        Reply::Refused(Limit::TotalRequests)
    );
    assert_eq!(machine.of("a").totals.refused, 1);

    let bytes = machine.total_bytes();
    assert_eq!(bytes, 2 * (100 + REQUEST_OVERHEAD_BYTES));
    // These limits are one byte short of another request.
    machine.set_limits(|limits| limits.total_bytes = (bytes + 355) * 4 / 3);
    assert_eq!(
        machine.reply(0, enqueue(4, "c")),
        Reply::Refused(Limit::TotalBytes)
    );

    machine.set_limits(|limits| limits.function_bytes = 711);
    assert_eq!(
        machine.reply(0, enqueue(4, "a")),
        Reply::Refused(Limit::FunctionBytes)
    );
}

#[test]
fn dead_letters_count_against_the_limits_until_they_expire() {
    let mut machine = Machine::default();
    machine.set_limits(|limits| {
        limits.function_requests = 2;
        limits.dead_age_ms = 1000;
    });
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 10));

    for number in 1..=2 {
        machine.apply(u64::from(number), enqueue(number, "a"));
        machine.apply(u64::from(number), complete(number, 1, 400));
    }
    assert_eq!(
        machine.reply(3, enqueue(3, "a")),
        Reply::Refused(Limit::FunctionRequests)
    );

    assert_eq!(machine.reply(1001, Command::Due), changed_all(1));
    assert_eq!(queued_request(&machine.tables, id(1)).unwrap(), None);
    assert_eq!(machine.reply(1001, enqueue(3, "a")), Reply::Done);
}

#[test]
fn bodies_are_released_with_their_request() {
    let mut machine = Machine::default();
    let file = BodyFile {
        digest: [1; 32],
        bytes: 1 << 20,
    };
    let mut command = enqueue(1, "a");
    command.enqueued().next().unwrap().body_file = Some(file);

    machine.apply(0, command);
    assert_eq!(
        machine.total_bytes(),
        (1 << 20) + 100 + REQUEST_OVERHEAD_BYTES
    );

    let (_, effects) = machine.apply(0, Command::Delete(id(1)));
    assert_eq!(effects, [StateEffect::BodyReleased { id: id(1), file }]);
}

#[test]
fn lost_attempts_time_out() {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));
    machine.apply(0, enqueue(1, "a"));
    let lease = 1000 + attempt::LEASE_GRACE_MS;
    assert_eq!(next_due_ms(&machine.tables).unwrap(), Some(lease));

    let (_, effects) = machine.apply(lease, Command::Due);

    let revoked = StateEffect::Revoked {
        id: id(1),
        attempt: 1,
        from: process(1, 1),
    };
    assert_eq!(effects, [revoked]);
    assert_eq!(machine.of("a").waiting, 1);
}

#[test]
fn running_attempts_keep_their_time_when_the_clock_jumps() {
    const WEEK: u64 = 7 * 24 * 3600 * 1000;
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));
    assert_eq!(machine.assigned(0, enqueue(1, "a")), [(1, 1, false)]);

    let jump = Command::Clock {
        now_ms: WEEK,
        since_ms: 0,
    };
    assert_eq!(machine.reply(500, jump), Reply::Done);
    assert_eq!(machine.reply(WEEK + 1000, Command::Due), changed_all(0));
    assert_eq!(machine.of("a").running, 1);

    let lease_end = WEEK + 1000 + attempt::LEASE_GRACE_MS - 500;
    assert_eq!(machine.reply(lease_end - 1, Command::Due), changed_all(0));
    assert_eq!(machine.reply(lease_end, Command::Due), changed_all(1));
    check_rows(&machine);
}

#[test]
fn the_clock_never_goes_back() {
    let mut machine = Machine::default();
    machine.apply(1000, Command::Due);
    machine.apply(10, enqueue(1, "a"));

    let queued = queued_request(&machine.tables, id(1)).unwrap().unwrap();
    assert_eq!(queued.enqueued_ms, 1000);
}

#[test]
fn removes_empty_functions() {
    let mut machine = Machine::default();
    machine.apply(0, budget("a", 1));
    machine.apply(0, budget("a", 0));
    assert_eq!(machine.queue.function(&function("a")), None);
    assert_eq!(machine.tables.count(StateTable::Functions), 0);
}

#[test]
fn reports_dangling_index_rows_as_corruption() {
    let mut machine = Machine::default();
    machine
        .tables
        .put(StateTable::Timers, &pair(1, 1), &id(1).0)
        .unwrap();

    machine.queue.advance(5);
    let error = machine
        .queue
        .apply(Command::Due, &mut machine.tables, &mut Vec::new())
        .unwrap_err();

    let key = "00000000000000010000000000000001";
    assert_eq!(
        error.to_string(),
        format!("table timers is corrupt at key {key}: names a missing request")
    );
}

/// The number of a function's requests in each phase.
#[derive(Debug, Default, PartialEq, Eq)]
struct PhaseCounts {
    ready: u64,
    running: u64,
    accepted: u64,
    waiting: u64,
    dead: u64,
}

impl PhaseCounts {
    fn of(queue: &FunctionQueue) -> Self {
        Self {
            ready: queue.ready,
            running: queue.running,
            accepted: queue.accepted,
            waiting: queue.waiting,
            dead: queue.dead,
        }
    }
}

/// Counts a request independently of the code under test.
fn count_request(queue: &mut FunctionQueue, queued: &QueuedRequest) {
    match queued.phase {
        RequestPhase::Ready => queue.ready += 1,
        RequestPhase::Running { .. } => queue.running += 1,
        RequestPhase::Accepted { .. } => queue.accepted += 1,
        RequestPhase::Waiting => queue.waiting += 1,
        RequestPhase::Dead { .. } => queue.dead += 1,
        RequestPhase::Delayed | RequestPhase::Blocked | RequestPhase::Postponed => {
            unreachable!("the model has no durable calls, and no retry budget")
        }
    }

    queue.held.calls.add_item(queued.bytes);
    if queued.is_dead() {
        queue.held.dead_letters.add_item(queued.bytes);
    } else {
        queue.held.pending.add_item(queued.bytes);
    }
}

/// Adds the index rows that a request should have.
fn index_request(tables: &mut MemoryTables, id: &[u8], queued: &QueuedRequest) -> Result<()> {
    let function = queued.function;
    let arrival = queued.order;
    match queued.phase {
        RequestPhase::Ready => {
            let mut key = queued.flow().ready_prefix(ReadyClass::Unconditional);
            key.extend(queued.ready_order.unwrap().to_be_bytes());
            tables.put(StateTable::Ready, &key, id)?
        }
        RequestPhase::Dead { order, .. } => {
            tables.put(StateTable::Dead, &pair(function, order), id)?
        }
        _ => {}
    }

    if let Some(file) = queued.body_file {
        tables.put(StateTable::Bodies, id, &file.to_row())?;
    }
    if let Some(time) = queued.timer_ms {
        tables.put(index::timer_table(queued), &pair(time, arrival), id)?;
    }
    Ok(())
}

fn rows_in(tables: &MemoryTables, table: StateTable) -> Vec<Row> {
    tables.scan(table, &[]).map(Result::unwrap).collect()
}

/// Every index has exactly the rows of the requests' phases, and the counters match.
fn check_rows(machine: &Machine) {
    let mut expected = MemoryTables::default();
    let mut functions: BTreeMap<u64, FunctionQueue> = BTreeMap::new();
    let rows = rows_in(&machine.tables, StateTable::QueuedRequests);
    for (key, value) in &rows {
        let queued = QueuedRequest::from_row(value.clone()).unwrap();
        count_request(functions.entry(queued.function).or_default(), &queued);
        index_request(&mut expected, key, &queued).unwrap();
    }

    for table in [
        StateTable::Ready,
        StateTable::Held,
        StateTable::Dead,
        StateTable::Timers,
        StateTable::Bodies,
    ] {
        let found = rows_in(&machine.tables, table);
        assert_eq!(found, rows_in(&expected, table), "{table:?}");
    }

    for (number, queue) in &machine.queue.functions {
        let counted = functions.remove(number).unwrap_or_default();
        assert_eq!(PhaseCounts::of(queue), PhaseCounts::of(&counted));
        assert_eq!(queue.held, counted.held);
    }
    assert!(
        functions.is_empty(),
        "requests of forgotten functions: {functions:?}"
    );

    let (requests, _) = machine.queue.totals();
    assert_eq!(requests, rows.len() as u64);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]

    /// Replies and effects equal those of a model without indexes.
    #[test]
    fn agrees_with_the_model(steps in prop::collection::vec(model::step(), 1..80)) {
        let mut machine = Machine::default();
        let mut model = model::Model::default();

        for step in steps {
            let (now_ms, command) = model.concrete(step);
            let expected = model.apply(now_ms, &command);
            let found = machine.apply(now_ms, command.clone());
            prop_assert_eq!(&found, &expected, "{:?}", command);

            let queues = machine.queue.functions();
            let counts = queues.map(|queue| (queue.id.clone(), PhaseCounts::of(queue)));
            prop_assert_eq!(model.counts(), counts.collect::<Vec<_>>());
        }

        check_rows(&machine);
        prop_assert_eq!(Queue::load(&machine.tables).unwrap(), machine.queue);
    }
}
