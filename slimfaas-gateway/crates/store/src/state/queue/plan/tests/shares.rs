//! Clients and functions that compete for the store, with the limits of a volume of 2 GiB.

use std::net::Ipv4Addr;

use slimfaas_model::function::StoredPart;
use slimfaas_model::queue::call::CallSecret;

use super::*;
use crate::state::queue::call::{
    CallOptions, CallResponse, CallbackTarget, DropReason, IdempotencyKey, ResponseContent,
    ResultRetention, Start,
};
use crate::state::queue::command::NewCall;
use crate::state::queue::eviction;
use crate::state::queue::share::EvictableAmounts;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const DAY_MS: u64 = 24 * 3600 * 1000;

const ATTACKER: u32 = 1;
const HONEST: u32 = 2;

/// The options of a call, and the response of its function.
#[derive(Clone, Copy, Debug)]
enum Call {
    /// Waits for 30 days.
    Delayed,
    /// Never gets a response.
    Hanging,
    /// Becomes a dead letter with this status.
    Failing(u16),
    /// Succeeds, and leaves a key and a result whose body has this size.
    Kept(u64),
    /// Succeeds, and leaves a callback that hangs, whose body has this size.
    CalledBack(u64),
}

struct Store {
    machine: Machine,
    calls: u128,
}

fn client(number: u32) -> ClientId {
    ClientId::of(Ipv4Addr::from_bits(number).into())
}

fn file(bytes: u64) -> BodyFile {
    BodyFile {
        digest: [1; 32],
        bytes,
    }
}

impl Store {
    fn new(total_bytes: u64) -> Self {
        let mut machine = Machine::default();
        machine.set_limits(|limits| {
            limits.total_bytes = total_bytes;
            limits.function_bytes = total_bytes / 2;
            limits.dead_bytes = total_bytes / 2;
        });
        machine.apply(0, up(1));
        Self { machine, calls: 0 }
    }

    fn next_id(&mut self) -> RequestId {
        self.calls += 1;
        RequestId(self.calls.to_be_bytes())
    }

    /// Sends a call with a body of `bytes`, and lets the function answer it.
    fn send(
        &mut self,
        sender: u32,
        name: &str,
        bytes: u64,
        call: Call,
    ) -> std::result::Result<RequestId, Limit> {
        self.machine.apply(0, budget(name, u32::MAX));
        let enqueue = self.request(sender, name, bytes);
        let id = enqueue.id;
        let options = Box::new(self.options(id, name, call));
        if let Reply::Refused(limit) = self.machine.reply(0, Command::Submit { enqueue, options }) {
            return Err(limit);
        }

        match call {
            Call::Delayed | Call::Hanging => {}
            Call::Failing(status) => self.answer(id, status, 0),
            Call::Kept(bytes) | Call::CalledBack(bytes) => self.answer(id, 200, bytes),
        }
        Ok(id)
    }

    fn request(&mut self, sender: u32, name: &str, bytes: u64) -> Enqueue {
        Enqueue {
            id: self.next_id(),
            function: function(name),
            policy: Policy {
                timeout_ms: 1000,
                ..Policy::default()
            },
            request: Bytes::new(),
            position: LogPosition::default(),
            body_file: (bytes > 0).then(|| file(bytes)),
            client: client(sender),
        }
    }

    fn options(&mut self, id: RequestId, name: &str, call: Call) -> CallOptions {
        let mut options = CallOptions::default();
        match call {
            Call::Hanging | Call::Failing(_) => {}
            Call::Delayed => options.start = Start::After(30 * DAY_MS),
            Call::Kept(_) => {
                options.key = Some(key_of(id));
                options.result = Some(ResultRetention {
                    secret: CallSecret { bytes: [7; 16] },
                    ttl_ms: DAY_MS,
                });
            }
            Call::CalledBack(_) => {
                options.callback = Some(CallbackTarget {
                    id: self.next_id(),
                    queue: function(name).part(StoredPart::Callbacks),
                    target: "http://hooks.test/".to_owned(),
                    policy: Policy::default(),
                    is_internal: false,
                    context: Vec::new(),
                });
            }
        }
        options
    }

    fn answer(&mut self, id: RequestId, status: u16, body_bytes: u64) {
        let body = if body_bytes == 0 {
            ResponseContent::Inline(Bytes::new())
        } else {
            ResponseContent::Files {
                ids: vec![self.next_id()],
                file: file(body_bytes),
            }
        };
        let finish = Command::Finish {
            id,
            attempt: 1,
            end: AttemptEnd::Status(status),
            response: CallResponse {
                status,
                headers: Vec::new(),
                body,
            },
        };
        self.machine.apply(0, finish);
    }

    /// Sends calls of decreasing size until even an empty one is rejected.
    fn fill(&mut self, sender: u32, name: &str, call: Call) {
        let mut bytes = self.machine.queue.limits().function_bytes;
        while bytes > 0 {
            if self.send(sender, name, bytes, call).is_err() {
                bytes /= 2;
            }
        }
        while self.send(sender, name, 0, call).is_ok() {}
    }

    fn has_request(&self, id: RequestId) -> bool {
        queued_request(&self.machine.tables, id).unwrap().is_some()
    }

    fn has_key(&self, id: RequestId) -> bool {
        let known = known_key(&self.machine.tables, &key_of(id));
        known.unwrap().is_some()
    }

    fn body_of(&self, id: RequestId) -> Option<ResponseContent> {
        let result = result(&self.machine.tables, id).unwrap()?;
        Some(result.response?.body)
    }

    fn has_whole_result(&self, id: RequestId) -> bool {
        let body = self.body_of(id);
        self.has_key(id) && body.is_some_and(|body| !matches!(body, ResponseContent::Dropped(_)))
    }

    /// Checks that a function takes and completes every kind of call from the honest client.
    #[track_caller]
    fn assert_open(&mut self, name: &str) {
        let kept = self.send(HONEST, name, MIB, Call::Kept(MIB)).unwrap();
        self.send(HONEST, name, MIB, Call::Delayed).unwrap();
        self.send(HONEST, name, 0, Call::CalledBack(MIB)).unwrap();

        assert!(self.has_whole_result(kept));

        // A callback that has kept its body takes the id of the body's file, which is the newest.
        let file_id = RequestId(self.calls.to_be_bytes());
        let callback = queued_request(&self.machine.tables, file_id).unwrap();
        assert_eq!(callback.unwrap().body_file, Some(file(MIB)));
    }
}

fn key_of(id: RequestId) -> IdempotencyKey {
    IdempotencyKey {
        digest: id.0,
        fingerprint: [0; 16],
        retention_ms: DAY_MS,
    }
}

#[test]
fn delayed_calls_and_dead_letters_of_one_client_do_not_close_a_queue() {
    let mut store = Store::new(256 * MIB);
    store.fill(ATTACKER, "f", Call::Delayed);
    store
        .send(ATTACKER, "f", 50 * MIB, Call::Failing(404))
        .unwrap();
    store.assert_open("f");

    store.fill(ATTACKER, "f", Call::Hanging);
    store.assert_open("f");
}

#[test]
fn callbacks_of_one_client_do_not_close_their_queue() {
    let mut store = Store::new(256 * MIB);
    for _ in 0..200 {
        // Some of these may be rejected.
        let _ = store.send(ATTACKER, "f", 0, Call::CalledBack(MIB));
    }
    assert!(store.machine.of("f").retained.dropped_bodies > 0);
    store.assert_open("f");
}

#[test]
fn one_client_cannot_fill_the_store_through_many_functions() {
    let mut store = Store::new(256 * MIB);
    let results: Vec<_> = (0..35)
        .map(|_| store.send(HONEST, "g", 0, Call::Kept(MIB)).unwrap())
        .collect();

    let names: Vec<_> = (0..20).map(|number| format!("f{number}")).collect();
    for name in &names {
        store.fill(ATTACKER, name, Call::Hanging);
    }

    assert!(results.iter().all(|id| store.has_whole_result(*id)));
    store.assert_open("f0");
    store.assert_open("g");
    // Behind an undeclared proxy, this client is everybody.
    let bytes = 100 * KIB;
    store.send(ATTACKER, "g", bytes, Call::Kept(0)).unwrap();
    assert!(store.machine.queue.work().bytes < 170 * MIB);
}

#[test]
fn large_calls_and_events_count_against_the_share_of_the_store() {
    let mut store = Store::new(256 * MIB);
    store.send(ATTACKER, "f", 71 * MIB, Call::Hanging).unwrap();
    let second = store.send(ATTACKER, "g", 113 * MIB, Call::Hanging);
    assert_eq!(second, Err(Limit::ClientShare));

    let mut event = |bytes| {
        let calls = (0..5).map(|number| NewCall {
            enqueue: store.request(ATTACKER, &format!("f{number}"), bytes),
            options: None,
        });
        let command = Command::Publish(calls.collect());
        store.machine.reply(0, command)
    };
    assert_eq!(event(22 * MIB), Reply::Refused(Limit::ClientShare));
    assert_eq!(event(11 * MIB), changed_all(5));
}

#[test]
fn a_client_that_spreads_its_data_over_functions_loses_first() {
    for sizes in [vec![34, 60], vec![34, 26, 26, 26], vec![0, 24, 24, 24, 24]] {
        let mut store = Store::new(256 * MIB);
        let results: Vec<_> = (0..35)
            .map(|_| store.send(HONEST, "f0", 0, Call::Kept(MIB)).unwrap())
            .collect();

        for (number, size) in sizes.iter().enumerate() {
            let name = format!("f{number}");
            store
                .send(ATTACKER, &name, size * MIB, Call::Failing(404))
                .unwrap();
        }
        assert!(results.iter().all(|id| store.has_whole_result(*id)));
        assert!(store.machine.total_bytes() <= 128 * MIB);
    }
}

#[test]
fn many_clients_of_one_function_do_not_evict_the_data_of_a_smaller_function() {
    let mut store = Store::new(256 * MIB);
    let results: Vec<_> = (0..35)
        .map(|_| store.send(HONEST, "g", 0, Call::Kept(MIB)).unwrap())
        .collect();

    for sender in 100..400 {
        store.send(sender, "f", MIB, Call::Failing(404)).unwrap();
    }
    assert!(results.iter().all(|id| store.has_whole_result(*id)));
}

#[test]
fn a_large_client_does_not_evict_the_small_clients_of_a_larger_function() {
    let mut store = Store::new(256 * MIB);
    let results: Vec<_> = (100..190)
        .map(|sender| store.send(sender, "g", 0, Call::Kept(MIB)).unwrap())
        .collect();

    for _ in 0..50 {
        store.send(ATTACKER, "f", 0, Call::Kept(4 * MIB)).unwrap();
    }
    assert!(results.iter().all(|id| store.has_whole_result(*id)));
}

#[test]
fn slow_calls_of_one_client_leave_slots_to_others() {
    fn send(store: &mut Store, sender: u32) -> RequestId {
        let enqueue = store.request(sender, "f", 0);
        let id = enqueue.id;
        assert_eq!(
            store.machine.reply(0, Command::Enqueue(enqueue)),
            Reply::Done
        );
        id
    }
    fn is_running(store: &Store, id: RequestId) -> bool {
        let queued = queued_request(&store.machine.tables, id).unwrap();
        queued.unwrap().holds_slot()
    }

    // Alone, a client uses all slots.
    let mut store = Store::new(256 * MIB);
    store.machine.apply(0, budget("f", 10));
    let slow: Vec<_> = (0..1000).map(|_| send(&mut store, ATTACKER)).collect();
    assert_eq!(store.machine.of("f").running, 10);

    // Another client gets the next free slot, once the search has passed the backlog.
    let first = send(&mut store, HONEST);
    store.answer(slow[0], 200, 0);
    for now_ms in 1..=4 {
        store.machine.apply(now_ms, Command::Due);
    }
    assert!(is_running(&store, first));
    store.answer(first, 200, 0);

    // That slot stays free for it.
    for _ in 0..3 {
        send(&mut store, ATTACKER);
        assert_eq!(store.machine.of("f").running, 9);
        let next = send(&mut store, HONEST);
        assert!(is_running(&store, next));
        store.answer(next, 200, 0);
    }

    store.machine.apply(61_000, Command::Due);
    assert_eq!(store.machine.of("f").running, 10);

    // The free slot is not lost behind a client that has less than half of all.
    let mut store = Store::new(256 * MIB);
    store.machine.apply(0, budget("f", 30));
    for sender in [[3; 15], [ATTACKER; 15]].concat() {
        send(&mut store, sender);
    }
    assert_eq!(store.machine.of("f").running, 29);
    let honest = send(&mut store, HONEST);
    assert!(is_running(&store, honest));
}

#[test]
fn a_queue_with_one_slot_keeps_the_order_of_all_clients() {
    let mut store = Store::new(256 * MIB);
    store.machine.apply(0, budget("f", 1));
    let calls = [ATTACKER, ATTACKER, ATTACKER, HONEST, ATTACKER].map(|sender| {
        let enqueue = store.request(sender, "f", 0);
        let id = enqueue.id;
        store.machine.apply(0, Command::Enqueue(enqueue));
        id
    });

    for id in calls {
        store.answer(id, 200, 0);
        assert!(!store.has_request(id));
    }
}

#[test]
fn the_backlog_of_another_function_does_not_close_a_flooded_one() {
    let mut store = Store::new(256 * MIB);
    store.fill(ATTACKER, "f", Call::Hanging);
    store.send(3, "g", 70 * MIB, Call::Hanging).unwrap();
    store.assert_open("f");
}

#[test]
fn a_function_with_many_clients_uses_about_as_much_as_it_leaves_free() {
    let mut store = Store::new(256 * MIB);
    for name in ["f0", "f1", "f2", "f3"] {
        for sender in (100..150).cycle().take(2000) {
            // The function is full long before the end.
            let _ = store.send(sender, name, 100 * KIB, Call::Hanging);
        }
    }

    let held = ["f0", "f1", "f2", "f3"].map(|name| store.machine.of(name).bytes / MIB);
    assert_eq!(held, [127, 64, 32, 15]);
    store.send(HONEST, "g", MIB, Call::Kept(MIB)).unwrap();
}

#[test]
fn large_dead_letters_evict_only_those_of_their_client() {
    let mut store = Store::new(256 * MIB);
    let mut honest = Vec::new();
    for name in ["f", "g"] {
        for _ in 0..20 {
            honest.push(store.send(HONEST, name, MIB, Call::Failing(404)).unwrap());
        }
    }

    for bytes in [65 * MIB, 65 * MIB, 113 * MIB, 16 * MIB] {
        store
            .send(ATTACKER, "f", bytes, Call::Failing(404))
            .unwrap();
    }
    assert!(honest.iter().all(|id| store.has_request(*id)));
    assert_eq!(store.machine.of("f").totals.dead_dropped, 3);
}

#[test]
fn many_small_dead_letters_evict_only_those_of_their_client() {
    let mut store = Store::new(256 * MIB);
    let mut honest = Vec::new();
    // These clients hold more bytes than the attacker ever will.
    for sender in 10..30 {
        honest.push(
            store
                .send(sender, "f", 4 * MIB, Call::Failing(404))
                .unwrap(),
        );
    }

    for _ in 0..10_100 {
        store.send(ATTACKER, "f", 0, Call::Failing(404)).unwrap();
    }
    assert!(honest.iter().all(|id| store.has_request(*id)));
    assert_eq!(store.machine.of("f").dead, 10_000);
}

#[test]
fn successful_calls_never_block_new_ones() {
    let mut store = Store::new(MIB);
    let dead_letter = store.send(ATTACKER, "f", 0, Call::Failing(404)).unwrap();
    let honest = store.send(HONEST, "f", 0, Call::Kept(KIB)).unwrap();

    let calls: Vec<_> = (0..5000)
        .map(|_| store.send(ATTACKER, "f", 0, Call::Kept(0)).unwrap())
        .collect();

    assert!(store.machine.total_bytes() <= MIB / 2);
    assert!(store.has_request(dead_letter));
    assert!(store.has_whole_result(honest));
    assert!(!store.has_key(calls[0]));
    assert!(calls[4100..].iter().all(|id| store.has_whole_result(*id)));
    // An evicted item leaves no timer that could delete a later key of the same name.
    assert!(store.machine.tables.count(StateTable::Timers) <= 2048);
}

#[test]
fn clients_of_similar_size_lose_their_oldest_results() {
    let mut store = Store::new(MIB);
    let calls: Vec<_> = (0..1000)
        .map(|number| {
            let call = Call::Kept(u64::from(number));
            store.send(100 + number, "f", 0, call).unwrap()
        })
        .collect();

    let kept = calls.iter().map(|id| store.body_of(*id).is_some());
    assert!(kept.is_sorted());
    assert_eq!(store.body_of(calls[0]), None);
    assert!(store.has_whole_result(calls[999]));
}

#[test]
fn an_evicted_result_loses_its_large_body_first() {
    let mut store = Store::new(256 * MIB);
    let calls: Vec<_> = (0..9)
        .map(|_| store.send(HONEST, "f", 0, Call::Kept(15 * MIB)).unwrap())
        .collect();

    let dropped = ResponseContent::Dropped(DropReason::Quota);
    assert_eq!(store.body_of(calls[0]), Some(dropped));
    assert!(store.has_key(calls[0]));
    assert!(calls[1..].iter().all(|id| store.has_whole_result(*id)));
}

#[test]
fn forgets_the_results_and_keys_of_one_client_or_of_all() {
    let mut store = Store::new(256 * MIB);
    let calls = [ATTACKER, HONEST, ATTACKER]
        .map(|sender| store.send(sender, "f", 0, Call::Kept(MIB)).unwrap());
    let forget = |client, max| Command::Forget {
        function: function("f"),
        client,
        max,
    };

    // This moves the timers, which must still be found.
    let step = Command::ClockStep {
        now_ms: DAY_MS,
        since_ms: 0,
    };
    assert_eq!(store.machine.reply(0, step), Reply::Done);

    let attacker = Some(client(ATTACKER));
    let more = true;
    let reply = store.machine.reply(0, forget(attacker, 3));
    assert_eq!(reply, Reply::Changed { count: 3, more });
    assert_eq!(store.machine.reply(0, forget(attacker, 3)), changed_all(1));
    assert_eq!(calls.map(|id| store.has_key(id)), [false, true, false]);

    assert_eq!(store.machine.reply(0, forget(None, 3)), changed_all(2));
    assert_eq!(store.machine.tables.count(StateTable::Timers), 0);
    check_drains(&mut store.machine);
}

/// Checks that the holdings add up to the counters of their functions, and those to the limits.
fn check_accounts(machine: &Machine) {
    let loaded = Queue::load(&machine.tables).unwrap();
    assert_eq!(loaded, machine.queue);

    for (number, queue) in &machine.queue.functions {
        let mut evictable = EvictableAmounts::default();
        holdings_of(&machine.tables, *number, |_, holding| {
            evictable.dead_letters.bytes += holding.evictable.dead_letters.bytes;
            evictable.keys.bytes += holding.evictable.keys.bytes;
            evictable.results.bytes += holding.evictable.results.bytes;
        })
        .unwrap();
        assert_eq!(evictable.bytes(), queue.evictable().bytes());
    }

    let work_bytes = machine.queue.work().bytes;
    let bytes_max = eviction::bytes_max(&machine.queue.limits(), work_bytes);
    assert!(machine.total_bytes() - work_bytes <= bytes_max);
}

/// Lets all timers run, and checks that no row is left.
fn check_drains(machine: &mut Machine) {
    while let Some(due_ms) = next_due_ms(&machine.tables).unwrap() {
        machine.apply(due_ms, Command::Due);
    }
    for name in ["f", "g", "h"] {
        machine.apply(0, budget(name, 0));
    }

    assert_eq!(machine.queue.totals(), (0, 0));
    for table in StateTable::ALL {
        if !matches!(table, StateTable::Meta | StateTable::Nodes) {
            assert_eq!(machine.tables.count(table), 0, "{table:?}");
        }
    }
}

fn size() -> impl Strategy<Value = u64> + Clone {
    prop_oneof![Just(0), 0..MIB, 0..16 * MIB]
}

fn any_call() -> impl Strategy<Value = Call> {
    prop_oneof![
        Just(Call::Delayed),
        Just(Call::Hanging),
        Just(Call::Failing(404)),
        Just(Call::Failing(500)),
        size().prop_map(Call::Kept),
        size().prop_map(Call::CalledBack),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn no_calls_of_one_client_harm_another(
        attack in prop::collection::vec(
            (
                prop::sample::select(vec!["f", "f", "g", "h"]),
                prop_oneof![size(), 0..128 * MIB],
                any_call(),
            ),
            1..300,
        ),
    ) {
        let mut store = Store::new(256 * MIB);
        let mut dead_letters = Vec::new();
        let mut results = Vec::new();
        for name in ["f", "g"] {
            for call in [Call::Failing(404), Call::Failing(500)] {
                dead_letters.push(store.send(HONEST, name, MIB, call).unwrap());
            }
            results.push(store.send(HONEST, name, 0, Call::Kept(8 * MIB)).unwrap());
        }

        for (name, bytes, call) in attack {
            // The attacker is often rejected.
            let _ = store.send(ATTACKER, name, bytes, call);
            check_accounts(&store.machine);
        }

        store.assert_open("f");
        store.assert_open("g");
        prop_assert!(dead_letters.iter().all(|id| store.has_request(*id)));
        prop_assert!(results.iter().all(|id| store.has_whole_result(*id)));
        check_drains(&mut store.machine);
    }
}
