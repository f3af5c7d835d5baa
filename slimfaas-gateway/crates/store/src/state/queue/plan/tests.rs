mod durable;
mod model;

use proptest::prelude::*;
use slimfaas_model::request::BodyFile;

use super::*;
use crate::state::queue::command::Assignment;
use crate::state::queue::request::{LogPosition, PeerRun, Policy};
use crate::state::tables::pair;
use crate::state::tables::tests::MemoryTables;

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

fn function(name: &str) -> FunctionId {
    FunctionId::new("demo", name)
}

fn id(number: u8) -> RequestId {
    let mut bytes = [0; 16];
    bytes[15] = number;
    RequestId(bytes)
}

fn enqueue(number: u8, name: &str) -> Command {
    let policy = Policy {
        timeout_ms: 1000,
        retry_delays_ms: vec![200, 400],
        retry_statuses: vec![500],
    };
    let request = vec![number; 100].into();
    Command::Enqueue(Enqueue {
        id: id(number),
        function: function(name),
        policy,
        request,
        position: LogPosition::default(),
        body_file: None,
    })
}

fn complete(number: u8, attempt: u32, status: u16) -> Command {
    Command::Complete {
        id: id(number),
        attempt,
        end: AttemptEnd::Status(status),
    }
}

fn up(node: u64) -> Command {
    Command::PeerUp(PeerRun {
        node,
        incarnation: 1,
    })
}

fn budget(name: &str, slots: u32) -> Command {
    Command::Budget {
        function: function(name),
        slots,
    }
}

#[test]
fn retries_until_dead_and_replays() {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));
    assert_eq!(machine.assigned(0, enqueue(1, "a")), [(1, 1, false)]);
    assert_eq!(machine.assigned(10, complete(1, 1, 500)), []);
    assert_eq!(machine.assigned(209, Command::Due), []);
    assert_eq!(machine.assigned(210, Command::Due), [(1, 2, false)]);
    machine.apply(220, complete(1, 2, 500));
    assert_eq!(machine.assigned(620, Command::Due), [(1, 3, true)]);
    machine.apply(630, complete(1, 3, 500));
    assert_eq!((machine.of("a").dead, machine.of("a").pending()), (1, 0));
    let dead = queued_request(&machine.tables, id(1)).unwrap().unwrap();
    let history: Vec<_> = dead
        .history
        .iter()
        .map(|attempt| (attempt.try_number, attempt.ended_ms))
        .collect();
    assert_eq!(history, [(1, 10), (2, 220), (3, 630)]);
    assert_eq!(
        machine.assigned(700, Command::Replay(id(1))),
        [(1, 1, false)]
    );
    assert_eq!(machine.apply(701, complete(1, 3, 200)).0, Reply::Stale);
    assert_eq!(machine.apply(701, complete(1, 4, 200)).0, Reply::Done);
    assert_eq!(machine.queue.totals(), (0, 0));
    assert_eq!(machine.tables.count(StateTable::QueuedRequests), 0);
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

#[test]
fn accepted_requests_hold_their_slot_until_the_callback() {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));
    for number in 1..=3 {
        machine.apply(0, enqueue(number, "a"));
    }
    assert_eq!(machine.assigned(5, complete(1, 1, 202)), []);
    assert_eq!(
        (
            machine.of("a").accepted,
            machine.of("a").running,
            machine.of("a").ready
        ),
        (1, 0, 2)
    );
    let called_back = Command::CompletionReport {
        id: id(1),
        succeeded: true,
    };
    assert_eq!(machine.assigned(7, called_back.clone()), [(2, 1, false)]);
    assert_eq!(machine.apply(7, called_back).0, Reply::Stale);
    // The second is never called back: that is a failed attempt, and frees the slot. The wait for
    // the response does not count.
    machine.apply(500, complete(2, 1, 202));
    assert_eq!(machine.assigned(1499, Command::Due), []);
    assert_eq!(machine.assigned(1500, Command::Due), [(3, 1, false)]);
    assert_eq!(machine.of("a").waiting, 1);
    machine.apply(1501, complete(3, 1, 200));
    assert_eq!(machine.assigned(1700, Command::Due), [(2, 2, false)]);
}

#[test]
fn requests_of_a_removed_function_become_dead_letters() {
    let mut machine = Machine::default();
    for number in 1..=3 {
        machine.apply(u64::from(number), enqueue(number, "a"));
    }
    let expire = |max| Command::Expire {
        function: function("a"),
        max,
    };
    assert_eq!(
        machine.apply(5, expire(2)).0,
        Reply::Changed {
            count: 2,
            more: true
        }
    );
    assert_eq!((machine.of("a").ready, machine.of("a").dead), (1, 2));
    assert_eq!(
        machine.apply(5, expire(2)).0,
        Reply::Changed {
            count: 1,
            more: false
        }
    );
    // The function returns, and an administrator requeues them.
    machine.apply(6, up(1));
    machine.apply(6, budget("a", 1));
    assert_eq!(
        machine.assigned(
            7,
            Command::ReplayAll {
                function: function("a"),
                max: 9
            }
        ),
        [(1, 1, false)]
    );
}

#[test]
fn callbacks_may_be_early_or_late() {
    cov_mark::check!(callback_overtakes_its_attempt);
    cov_mark::check!(late_success_spares_an_attempt);
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));
    machine.apply(0, enqueue(1, "a"));
    let called_back = |number, succeeded| Command::CompletionReport {
        id: id(number),
        succeeded,
    };
    assert_eq!(machine.apply(1, called_back(1, true)).0, Reply::Done);
    assert_eq!(machine.apply(2, complete(1, 1, 202)).0, Reply::Stale);
    machine.apply(3, enqueue(2, "a"));
    machine.apply(4, complete(2, 1, 500));
    assert_eq!(machine.apply(5, called_back(2, false)).0, Reply::Stale);
    assert_eq!(machine.apply(6, called_back(2, true)).0, Reply::Done);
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
    let (reply, effects) = machine.apply(
        1,
        Command::PeerDown(PeerRun {
            node: 1,
            incarnation: 1,
        }),
    );
    assert_eq!(reply, Reply::Done);
    let StateEffect::Assigned(assignment) = &effects[1] else {
        panic!("{effects:?}")
    };
    assert_eq!(
        (
            assignment.to.node,
            assignment.attempt,
            assignment.try_number
        ),
        (2, 2, 1)
    );
    // The node returns with a new process; a late report of the old one is stale.
    machine.apply(
        2,
        Command::PeerUp(PeerRun {
            node: 1,
            incarnation: 2,
        }),
    );
    assert_eq!(machine.apply(3, complete(1, 1, 200)).0, Reply::Stale);
}

#[test]
fn a_new_process_releases_the_requests_of_its_predecessor() {
    let mut machine = Machine::default();
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 1));
    machine.apply(0, enqueue(1, "a"));
    let (_, effects) = machine.apply(
        1,
        Command::PeerUp(PeerRun {
            node: 1,
            incarnation: 2,
        }),
    );
    let StateEffect::Assigned(assignment) = &effects[0] else {
        panic!("{effects:?}")
    };
    assert_eq!((assignment.to.incarnation, assignment.attempt), (2, 2));
    assert_eq!(
        machine.apply(1, up(1)).1.len(),
        1,
        "an older registration replaces again: incarnations have no order"
    );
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
    assert_eq!(machine.apply(0, enqueue(1, "a")).0, Reply::Done);
    assert_eq!(
        machine.apply(0, enqueue(2, "a")).0,
        Reply::Refused(Limit::FunctionRequests)
    );
    assert_eq!(
        machine.apply(0, enqueue(1, "a")).0,
        Reply::Done,
        "what is stored already is not refused"
    );
    machine.apply(0, enqueue(3, "b"));
    assert_eq!(
        machine.apply(0, enqueue(4, "c")).0,
        Reply::Refused(Limit::TotalRequests)
    );
    assert_eq!(machine.of("a").totals.refused, 1);
    let bytes = machine.queue.totals().1;
    assert_eq!(bytes, 2 * (100 + REQUEST_OVERHEAD_BYTES));
    machine.apply(
        0,
        Command::Limits(QueueQuota {
            total_bytes: bytes + 355,
            ..QueueQuota::default()
        }),
    );
    assert_eq!(
        machine.apply(0, enqueue(4, "c")).0,
        Reply::Refused(Limit::TotalBytes)
    );
    machine.apply(
        0,
        Command::Limits(QueueQuota {
            function_bytes: 711,
            ..QueueQuota::default()
        }),
    );
    assert_eq!(
        machine.apply(0, enqueue(4, "a")).0,
        Reply::Refused(Limit::FunctionBytes)
    );
}

#[test]
fn deletes_dead_letters_over_their_limits() {
    cov_mark::check!(oldest_dead_letter_makes_room);
    let mut machine = Machine::default();
    machine.apply(
        0,
        Command::Limits(QueueQuota {
            dead_letters: 2,
            dead_age_ms: 1000,
            ..QueueQuota::default()
        }),
    );
    machine.apply(0, up(1));
    machine.apply(0, budget("a", 10));
    for number in 1..=3 {
        machine.apply(u64::from(number), enqueue(number, "a"));
        machine.apply(u64::from(number), complete(number, 1, 400));
    }
    assert_eq!(
        (machine.of("a").dead, machine.of("a").totals.dead_dropped),
        (2, 1)
    );
    assert_eq!(queued_request(&machine.tables, id(1)).unwrap(), None);
    assert_eq!(
        machine.apply(1002, Command::Due).0,
        Reply::Changed {
            count: 1,
            more: false
        }
    );
    assert_eq!(queued_request(&machine.tables, id(2)).unwrap(), None);
    assert_eq!(machine.of("a").dead, 1);
}

#[test]
fn dead_letters_of_all_functions_leave_half_of_the_queue_free() {
    let mut machine = Machine::default();
    let total_bytes = 6 * (100 + REQUEST_OVERHEAD_BYTES);
    machine.apply(
        0,
        Command::Limits(QueueQuota {
            total_bytes,
            ..QueueQuota::default()
        }),
    );
    machine.apply(0, up(1));
    for (number, name) in (1..).zip(["a", "b", "b", "c"]) {
        machine.apply(0, budget(name, 1));
        machine.apply(0, enqueue(number, name));
        machine.apply(0, complete(number, 1, 400));
    }
    assert_eq!(["a", "b", "c"].map(|name| machine.of(name).dead), [1, 1, 1]);
    assert_eq!(machine.of("b").totals.dead_dropped, 1);
}

#[test]
fn bodies_are_released_with_their_request() {
    let mut machine = Machine::default();
    let file = BodyFile {
        digest: [1; 32],
        bytes: 1 << 20,
    };
    let Command::Enqueue(enqueue) = enqueue(1, "a") else {
        unreachable!()
    };
    machine.apply(
        0,
        Command::Enqueue(Enqueue {
            body_file: Some(file),
            ..enqueue
        }),
    );
    assert_eq!(
        machine.queue.totals().1,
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
    assert_eq!(
        effects,
        [StateEffect::Revoked {
            id: id(1),
            attempt: 1,
            from: PeerRun {
                node: 1,
                incarnation: 1
            }
        }]
    );
    assert_eq!(machine.of("a").waiting, 1);
}

#[test]
fn running_attempts_keep_their_time_when_the_clock_jumps() {
    const WEEK: u64 = 7 * 24 * 3600 * 1000;
    let mut machine = Machine::default();
    machine.apply(
        0,
        Command::PeerUp(PeerRun {
            node: 1,
            incarnation: 1,
        }),
    );
    machine.apply(
        0,
        Command::Budget {
            function: function("a"),
            slots: 1,
        },
    );
    assert_eq!(machine.assigned(0, enqueue(1, "a")), [(1, 1, false)]);
    assert_eq!(
        machine
            .apply(
                500,
                Command::Clock {
                    now_ms: WEEK,
                    since_ms: 0
                }
            )
            .0,
        Reply::Done
    );
    assert_eq!(
        machine.apply(WEEK + 1000, Command::Due).0,
        Reply::Changed {
            count: 0,
            more: false
        }
    );
    assert_eq!(machine.of("a").running, 1);
    let lease = 1000 + attempt::LEASE_GRACE_MS - 500;
    assert_eq!(
        machine.apply(WEEK + lease - 1, Command::Due).0,
        Reply::Changed {
            count: 0,
            more: false
        }
    );
    assert_eq!(
        machine.apply(WEEK + lease, Command::Due).0,
        Reply::Changed {
            count: 1,
            more: false
        }
    );
    check_rows(&machine);
}

#[test]
fn the_clock_never_goes_back() {
    let mut machine = Machine::default();
    machine.apply(1000, Command::Due);
    machine.apply(10, enqueue(1, "a"));
    assert_eq!(
        queued_request(&machine.tables, id(1))
            .unwrap()
            .unwrap()
            .enqueued_ms,
        1000
    );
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

/// Every index has exactly the rows of the requests' phases, and the counters match.
fn check_rows(machine: &Machine) {
    let mut expected = MemoryTables::default();
    let mut functions: BTreeMap<u64, [u64; 7]> = BTreeMap::new();
    let rows: Vec<_> = machine
        .tables
        .rows()
        .filter(|(table, ..)| *table == StateTable::QueuedRequests)
        .collect();
    for (_, key, value) in &rows {
        let queued = QueuedRequest::from_row((*value).clone()).unwrap();
        let counts = functions.entry(queued.function).or_default();
        let (at, bytes_at) = match queued.phase {
            RequestPhase::Ready => (0, 5),
            RequestPhase::Running { .. } => (1, 5),
            RequestPhase::Accepted { .. } => (2, 5),
            RequestPhase::Waiting => (3, 5),
            RequestPhase::Dead { .. } => (4, 6),
            RequestPhase::Delayed | RequestPhase::Blocked => {
                unreachable!("the model has no durable calls")
            }
        };
        counts[at] += 1;
        counts[bytes_at] += queued.bytes;
        match queued.phase {
            RequestPhase::Ready => expected
                .put(StateTable::Ready, &pair(queued.function, queued.order), key)
                .unwrap(),
            RequestPhase::Running { by, .. } => expected
                .put(StateTable::Held, &pair(by.node, queued.order), key)
                .unwrap(),
            RequestPhase::Dead { order, .. } => expected
                .put(StateTable::Dead, &pair(queued.function, order), key)
                .unwrap(),
            _ => {}
        }
        if let Some(file) = queued.body_file {
            expected
                .put(StateTable::Bodies, key, &file.to_row())
                .unwrap();
        }
        if let Some(time) = queued.timer_ms {
            expected
                .put(StateTable::Timers, &pair(time, queued.order), key)
                .unwrap();
        }
    }
    for table in [
        StateTable::Ready,
        StateTable::Held,
        StateTable::Dead,
        StateTable::Timers,
        StateTable::Bodies,
    ] {
        let of = |tables: &MemoryTables| {
            let rows = tables.rows().filter(|(of, ..)| *of == table);
            rows.map(|(_, key, value)| (key.to_vec(), value.clone()))
                .collect::<Vec<_>>()
        };
        assert_eq!(of(&machine.tables), of(&expected), "{table:?}");
    }
    for (number, queue) in &machine.queue.functions {
        let counted = [
            queue.ready,
            queue.running,
            queue.accepted,
            queue.waiting,
            queue.dead,
        ];
        let expected = functions.remove(number).unwrap_or_default();
        assert_eq!(counted, expected[..5]);
        assert_eq!([queue.bytes, queue.dead_bytes], expected[5..]);
    }
    assert!(
        functions.is_empty(),
        "requests of forgotten functions: {functions:?}"
    );
    assert_eq!(machine.queue.totals().0, rows.len() as u64);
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
            prop_assert_eq!(model.counts(), machine.queue.functions()
                .map(|queue| (queue.id.clone(), [queue.ready, queue.running, queue.accepted, queue.waiting, queue.dead]))
                .collect::<Vec<_>>());
        }
        check_rows(&machine);
        prop_assert_eq!(Queue::load(&machine.tables).unwrap(), machine.queue);
    }
}
