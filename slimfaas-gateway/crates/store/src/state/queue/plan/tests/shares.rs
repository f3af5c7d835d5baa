//! Clients and functions that compete for the store, with the limits of a volume of 2 GiB.

use std::net::Ipv4Addr;

use slimfaas_model::function::StoredPart;
use slimfaas_model::queue::call::CallSecret;
use slimfaas_model::share::largest_share;
use slimfaas_model::spec::WhenFull;
use strum::VariantArray;

use super::*;
use crate::state::queue::call::{
    CallOptions, CallResponse, CallbackTarget, DropReason, IdempotencyKey, KEY_BYTES,
    ResponseContent, ResultRetention, Start,
};
use crate::state::queue::command::NewCall;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const DAY_MS: u64 = 24 * 3600 * 1000;

const ATTACKER: u32 = 1;
const HONEST: u32 = 2;
/// The pods of the namespace `blog`, as a client of other namespaces.
const BLOG: u32 = 0;

/// The options of a call, and the response of its function.
#[derive(Clone, Copy, Debug)]
enum Call {
    /// Waits for 30 days.
    Delayed,
    /// Never gets a response.
    Hanging,
    /// Becomes a dead letter with this status.
    Failing(u16),
    /// Becomes a dead letter, and leaves a result whose body has this size.
    FailingKept(u64),
    /// Succeeds, and leaves a key.
    Keyed,
    /// Succeeds, and leaves a key and a result whose body has this size.
    Kept(u64),
    /// Succeeds, and leaves a callback that hangs, whose body has this size.
    CalledBack(u64),
}

struct Store {
    machine: Machine,
    calls: u128,
    when_full: WhenFull,
}

fn client(number: u32) -> ClientId {
    if number == BLOG {
        return "namespace:blog".parse().unwrap();
    }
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
        });
        machine.apply(0, up(1));
        Self {
            machine,
            calls: 0,
            when_full: WhenFull::Reject,
        }
    }

    fn configure(&mut self, name: &str, slots: u32) {
        let policy = Policy {
            when_full: self.when_full,
            retry_statuses: vec![503],
            ..policy()
        };
        self.machine.apply(0, configure(name, slots, policy));
    }

    /// Returns a store in which the results of `HONEST` fill its share of `f`, with its 100 calls.
    fn with_unread_results() -> (Self, Vec<RequestId>) {
        let mut store = Self::new(256 * MIB);
        let ids = (0..100)
            .map(|_| store.send(HONEST, "f", 0, Call::Kept(MIB)).unwrap())
            .collect();
        assert_eq!(
            store.machine.of("f").waits(),
            [(WaitReason::UnreadResults, 43)]
        );
        (store, ids)
    }

    /// Answers all attempts with `bytes`, and reads each result at once. Returns the attempts.
    fn drain(&mut self, bytes: u64) -> usize {
        let mut attempts = 0;
        while let Some(&id) = ids_in(&self.machine.tables, StateTable::Held)
            .unwrap()
            .first()
        {
            self.answer(id, 200, bytes);
            self.propose(Command::ResultRead(id));
            attempts += 1;
        }
        attempts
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
        self.configure(name, u32::MAX);
        let enqueue = self.request(sender, name, bytes);
        let id = enqueue.id;
        let options = Box::new(self.options(id, name, call));
        if let Reply::Refused(limit) = self.propose(Command::Submit { enqueue, options }) {
            return Err(limit);
        }

        match call {
            Call::Delayed | Call::Hanging => {}
            Call::Keyed => self.answer(id, 200, 0),
            Call::Failing(status) => self.answer(id, status, 0),
            Call::FailingKept(bytes) => self.answer(id, 404, bytes),
            Call::Kept(bytes) | Call::CalledBack(bytes) => self.answer(id, 200, bytes),
        }
        Ok(id)
    }

    fn request(&mut self, sender: u32, name: &str, bytes: u64) -> Enqueue {
        Enqueue {
            id: self.next_id(),
            function: function(name),
            request: Bytes::new(),
            position: LogPosition::default(),
            body_file: (bytes > 0).then(|| file(bytes)),
            client: client(sender),
        }
    }

    fn options(&mut self, id: RequestId, name: &str, call: Call) -> CallOptions {
        let mut options = CallOptions::default();
        match call {
            Call::Hanging => {}
            Call::Keyed | Call::Failing(_) => options.key = Some(key_of(id)),
            Call::Delayed => options.start = Start::After(30 * DAY_MS),
            Call::Kept(_) | Call::FailingKept(_) => {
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
                    is_internal: false,
                    context: Vec::new(),
                });
            }
        }
        options
    }

    /// Ends the attempt of a call, if it has one.
    fn answer(&mut self, id: RequestId, status: u16, body_bytes: u64) {
        let finish = self.finish(id, status, body_bytes);
        self.propose(finish);
    }

    /// Applies a command as often as the store would propose it.
    fn propose(&mut self, command: Command) -> Reply {
        loop {
            let reply = self.machine.reply(0, command.clone());
            if reply != Reply::Evicting {
                return reply;
            }
        }
    }

    fn finish(&mut self, id: RequestId, status: u16, body_bytes: u64) -> Command {
        let queued = queued_request(&self.machine.tables, id).unwrap();
        let attempt = queued.map_or(0, |queued| queued.attempts);
        let body = if body_bytes == 0 {
            ResponseContent::Inline(Bytes::new())
        } else {
            ResponseContent::Files {
                ids: vec![self.next_id()],
                file: file(body_bytes),
            }
        };
        Command::Finish {
            id,
            attempt,
            end: AttemptEnd::Status(status),
            response: CallResponse {
                status,
                headers: Vec::new(),
                body,
            },
        }
    }

    /// Stores a call without answering it. `call` selects its options.
    fn submit(&mut self, sender: u32, name: &str, bytes: u64, call: Call) -> Option<RequestId> {
        let enqueue = self.request(sender, name, bytes);
        let id = enqueue.id;
        let options = Box::new(self.options(id, name, call));

        match self.propose(Command::Submit { enqueue, options }) {
            Reply::Refused(_) => None,
            _ => Some(id),
        }
    }

    /// Fills a client's share of a function without slots. Returns the calls.
    fn backlog(&mut self, sender: u32, name: &str, bytes: u64, call: Call) -> Vec<RequestId> {
        self.configure(name, 0);
        std::iter::from_fn(|| self.submit(sender, name, bytes, call)).collect()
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
        let bytes = 256 * KIB;
        let kept = self.send(HONEST, name, bytes, Call::Kept(bytes)).unwrap();
        self.send(HONEST, name, bytes, Call::Delayed).unwrap();
        self.send(HONEST, name, 0, Call::CalledBack(bytes)).unwrap();

        assert!(self.has_whole_result(kept));

        // A callback that has kept its body takes the id of the body's file, which is the newest.
        let file_id = RequestId(self.calls.to_be_bytes());
        let callback = queued_request(&self.machine.tables, file_id).unwrap();
        assert_eq!(callback.unwrap().body_file, Some(file(bytes)));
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
fn whatever_fills_a_share_is_kept_and_rejects_only_its_client() {
    for call in [
        Call::Delayed,
        Call::Hanging,
        Call::Failing(404),
        Call::Failing(500),
        Call::Keyed,
        Call::Kept(KIB),
    ] {
        let mut store = Store::new(2 * MIB);
        let mut ids = Vec::new();
        let limit = loop {
            match store.send(ATTACKER, "f", 0, call) {
                Ok(id) => ids.push(id),
                Err(limit) => break limit,
            }
        };

        assert_eq!(limit, Limit::ClientShare, "{call:?}");
        assert!(
            ids.iter()
                .all(|id| store.has_request(*id) || store.has_key(*id))
        );
        let honest = store.send(HONEST, "f", KIB, Call::Kept(KIB)).unwrap();
        assert!(store.has_whole_result(honest), "{call:?}");
        store.send(ATTACKER, "g", KIB, Call::Keyed).unwrap();
    }
}

#[test]
fn a_share_of_the_default_volume_holds_a_million_keys() {
    assert!(1_100_000 * KEY_BYTES < largest_share(128 * MIB));

    // The rows of a key are not much larger than it counts.
    let mut store = Store::new(256 * MIB);
    for _ in 0..100 {
        store.send(HONEST, "f", 0, Call::Keyed).unwrap();
    }
    let tables = [StateTable::Keys, StateTable::Timers, StateTable::Finished];
    let rows = tables
        .iter()
        .flat_map(|table| rows_in(&store.machine.tables, *table));
    let bytes: usize = rows.map(|(key, value)| key.len() + value.len()).sum();
    assert!(bytes as u64 <= 100 * KEY_BYTES * 3 / 2, "{bytes}");
}

#[test]
fn callbacks_of_one_client_do_not_close_their_queue() {
    let mut store = Store::new(256 * MIB);
    for _ in 0..200 {
        store.send(ATTACKER, "f", 0, Call::CalledBack(MIB)).unwrap();
    }

    let queue = store.machine.of("f");
    assert_eq!(queue.retained.dropped_bodies, 0);
    assert!(queue.awaiting_room > 100, "{queue:?}");
    store.assert_open("f");
}

#[test]
fn the_results_of_dead_letters_do_not_close_their_queue() {
    for (call_bytes, response_bytes) in [(0, 0), (20 * KIB, 8 * KIB)] {
        let mut store = Store::new(2 * MIB);
        let ids = store.backlog(ATTACKER, "f", call_bytes, Call::Kept(0));

        store.configure("f", 1);
        store.answer(ids[0], 200, 0);
        for id in &ids[1..] {
            store.answer(*id, 404, response_bytes);
        }

        assert_eq!(store.machine.of("f").dead, ids.len() as u64 - 1);
        store.send(HONEST, "f", 10 * KIB, Call::Keyed).unwrap();

        let max = u32::MAX;
        let function = function("f");
        store.machine.apply(0, Command::ReplayAll { function, max });
        check_accounts(&store.machine);
    }
}

#[test]
fn a_response_evicts_only_results_and_none_if_it_can_never_fit() {
    for (bytes, fits) in [(60 * MIB, true), (120 * MIB, false)] {
        let mut store = Store::new(256 * MIB);
        store.when_full = WhenFull::DropOldest;
        let old = store.send(HONEST, "f", 0, Call::Kept(60 * MIB)).unwrap();
        let new = store.send(HONEST, "f", 0, Call::Kept(bytes)).unwrap();

        assert!(store.has_key(old));
        assert_eq!(
            [old, new].map(|id| store.has_whole_result(id)),
            [!fits, fits]
        );
    }
}

#[test]
fn large_calls_do_not_fill_the_queue_of_their_callbacks() {
    let mut store = Store::new(256 * MIB);
    for _ in 0..200 {
        store
            .send(ATTACKER, "f", MIB + KIB, Call::CalledBack(MIB))
            .ok();
    }

    store.assert_open("f");
}

#[test]
fn cancellations_do_not_fill_the_queue_of_their_callbacks() {
    let mut store = Store::new(2 * MIB);
    for id in store.backlog(ATTACKER, "f", 0, Call::CalledBack(0)) {
        let before = store.machine.total_bytes();
        assert_eq!(store.propose(Command::Cancel(id)), Reply::Done);
        assert!(store.machine.total_bytes() <= before);
    }

    store.send(HONEST, "f", KIB, Call::CalledBack(KIB)).unwrap();
}

#[test]
fn full_shares_drain_with_one_attempt_and_a_whole_result_for_each_call() {
    for (clients, call_bytes, response_bytes) in [(1, MIB, 12 * MIB), (3, 250_000, MIB)] {
        let mut store = Store::new(256 * MIB);
        let mut calls = 0;
        for sender in 1..=clients {
            calls += store.backlog(sender, "f", call_bytes, Call::Kept(0)).len();
        }
        store.configure("f", 10);

        assert_eq!(store.drain(response_bytes), calls);
        let queue = store.machine.of("f");
        assert_eq!((queue.pending(), queue.retained.dropped_bodies), (0, 0));
    }
}

#[test]
fn dead_letters_take_no_room_from_responses() {
    let mut store = Store::new(256 * MIB);
    store
        .send(HONEST, "f", 110 * MIB, Call::Failing(404))
        .unwrap();
    let id = store.send(HONEST, "f", 0, Call::Kept(15 * MIB)).unwrap();
    assert!(store.has_whole_result(id));
}

#[test]
fn the_oldest_read_results_make_room_for_anyone() {
    let mut store = Store::new(256 * MIB);
    let mut ids = Vec::new();
    for (user, name) in (1..200).rev().zip(["f", "blog/g"].into_iter().cycle()) {
        let id = store.send(user, name, 0, Call::Kept(2 * MIB)).unwrap();
        assert!(store.has_whole_result(id));
        store.propose(Command::ResultRead(id));
        ids.push(id);
    }

    let kept: Vec<_> = ids.iter().map(|id| store.has_whole_result(*id)).collect();
    assert!(kept.is_sorted() && !kept[0] && kept[150]);
    check_accounts(&store.machine);
}

#[test]
fn a_delivered_callback_counts_as_reading() {
    let mut store = Store::new(256 * MIB);
    store.configure("f", 1);
    let enqueue = store.request(HONEST, "f", 0);
    let id = enqueue.id;
    let mut options = Box::new(store.options(id, "f", Call::Kept(0)));
    options.callback = store.options(id, "f", Call::CalledBack(0)).callback;
    store.propose(Command::Submit { enqueue, options });
    store.answer(id, 200, 0);
    assert_eq!(store.machine.of("f").held.read_results.count, 0);

    assert_eq!(store.drain(0), 1);
    assert_eq!(store.machine.of("f").held.read_results.count, 1);
}

#[test]
fn retries_plain_calls_and_other_clients_pass_the_calls_that_await_room() {
    let (mut store, ids) = Store::with_unread_results();
    store.configure("f", 2);
    store.propose(Command::ResultRead(ids[0]));
    store.answer(ids[58], 200, MIB);
    store.answer(ids[57], 503, 0);

    store.machine.apply(1000, Command::Due);
    store.submit(HONEST, "f", 0, Call::Keyed).unwrap();
    store.submit(3, "f", 0, Call::Kept(0)).unwrap();

    assert_eq!(store.drain(MIB), 3);
    assert!(store.has_whole_result(ids[57]));
}

#[test]
fn calls_await_room_without_waking_their_function_until_a_remedy() {
    let drop_oldest = Policy {
        when_full: WhenFull::DropOldest,
        ..policy()
    };
    let forget = Command::Forget {
        function: function("f"),
        client: None,
        max: 10,
    };

    for remedy in [
        configure("f", 0, drop_oldest),
        forget,
        Command::ResultRead(id(1)),
    ] {
        let (mut store, _) = Store::with_unread_results();
        store.configure("f", 0);
        for second in 0..60 {
            store.machine.apply(second * 1000, Command::Due);
            assert_eq!(store.machine.of("f").active(), 0);
        }

        store.propose(remedy);
        store.machine.apply(65_000, Command::Due);
        assert_eq!(store.machine.of("f").active(), 43);
    }
}

/// Returns a store with three calls to `name` that have become due, but only after the results of
/// later calls to `f` had filled their client's share.
fn with_overtaken_calls(name: &str, ordering: Option<[u8; 16]>) -> (Store, [RequestId; 3]) {
    let mut store = Store::new(256 * MIB);
    store.configure(name, u32::MAX);
    let ids = [(); 3].map(|()| {
        let enqueue = store.request(HONEST, name, 0);
        let id = enqueue.id;
        let options = Box::new(CallOptions {
            start: Start::After(1000),
            ordering,
            ..store.options(id, name, Call::Kept(0))
        });
        store.propose(Command::Submit { enqueue, options });
        id
    });

    store.configure("f", u32::MAX);
    let later = [(); 8].map(|()| store.submit(HONEST, "f", 0, Call::Kept(0)).unwrap());
    for id in later {
        store.answer(id, 200, 11 * MIB);
    }
    store.machine.apply(1000, Command::Due);
    (store, ids)
}

#[test]
fn a_client_can_read_its_results_in_the_order_of_its_calls() {
    for (name, ordering) in [("f", None), ("f", Some([1; 16])), ("g", None)] {
        let (mut store, ids) = with_overtaken_calls(name, ordering);

        for id in ids {
            assert_eq!(store.machine.of(name).running, 1, "{name} {ordering:?}");
            store.answer(id, 200, 12 * MIB);
            assert!(store.has_whole_result(id));

            // A client that does not read gets no further result.
            let now_ms = store.machine.queue.clock_ms();
            store.machine.apply(now_ms + 60_000, Command::Due);
            assert_eq!(store.machine.of(name).running, 0);
            store.propose(Command::ResultRead(id));
        }
        check_drains(&mut store.machine);
    }
}

#[test]
fn the_earliest_unread_call_waits_if_its_response_might_not_fit() {
    let (mut store, ids) = with_overtaken_calls("f", None);
    store.answer(ids[0], 200, MIB);
    store.machine.set_limits(|limits| {
        limits.total_bytes = 200 * MIB;
        limits.function_bytes = 100 * MIB;
    });

    store.propose(Command::ResultRead(ids[0]));

    let waits = store.machine.of("f").waits();
    assert_eq!(waits, [(WaitReason::UnreadResults, 2)]);
}

#[test]
fn a_cancelled_call_does_not_hold_back_the_next_one() {
    let (mut store, ids) = with_overtaken_calls("f", None);
    store.propose(Command::Cancel(ids[1]));
    store.answer(ids[0], 200, MIB);

    store.propose(Command::ResultRead(ids[0]));

    assert_eq!(store.machine.of("f").running, 1);
}

#[test]
fn each_full_namespace_leaves_half_of_the_rest() {
    let mut store = Store::new(256 * MIB);
    for (tenant, free_mib) in [48, 24, 12, 6].into_iter().enumerate() {
        for pod in 0..10 {
            let sender = 100 * u32::try_from(tenant + 1).unwrap() + pod;
            store.fill(sender, &format!("t{tenant}/f{pod}"), Call::Hanging);
        }
        assert_eq!((192 * MIB - store.machine.total_bytes()) / MIB, free_mib);
    }
    store.assert_open("f");
}

#[test]
fn the_responses_of_other_namespaces_stop_no_call() {
    let mut store = Store::new(256 * MIB);
    store.send(HONEST, "f", 0, Call::Kept(MIB)).unwrap();
    for tenant in 100..300 {
        let bytes = (16 * MIB) >> ((tenant - 100) / 20);
        store
            .send(tenant, &format!("t{tenant}/f"), 0, Call::Kept(bytes))
            .unwrap();
    }

    let id = store.send(HONEST, "f", 0, Call::Kept(MIB)).unwrap();
    assert_eq!(
        store.body_of(id),
        Some(ResponseContent::Dropped(DropReason::Quota))
    );
}

#[test]
fn a_large_call_evicts_more_keys_than_one_log_entry_may() {
    let mut store = Store::new(2 * MIB);
    store.when_full = WhenFull::DropOldest;
    for _ in 0..9000 {
        store.send(HONEST, "f", 0, Call::Keyed).unwrap();
    }

    let large = Command::Enqueue(store.request(HONEST, "f", 800 * KIB));
    assert_eq!(store.machine.reply(0, large.clone()), Reply::Evicting);
    assert_eq!(store.propose(large), Reply::Done);
    assert_eq!(store.machine.of("f").totals.refused, 0);
}

#[test]
fn one_client_cannot_fill_the_store_through_many_functions() {
    let mut store = Store::new(256 * MIB);
    for number in 0..20 {
        store.fill(ATTACKER, &format!("f{number}"), Call::Hanging);
    }

    let more = store.send(ATTACKER, "g", 0, Call::Hanging);
    assert_eq!(more, Err(Limit::ClientStoreShare));
    store.assert_open("f0");
    store.assert_open("g");
}

#[test]
fn the_copies_of_an_event_count_together_against_the_share_of_the_store() {
    let mut store = Store::new(256 * MIB);
    store.send(ATTACKER, "f", 26 * MIB, Call::Hanging).unwrap();

    let mut event = |bytes| {
        let calls = (0..5).map(|number| NewCall {
            enqueue: store.request(ATTACKER, &format!("f{number}"), bytes),
            options: None,
        });
        let command = Command::Publish(calls.collect());
        store.machine.reply(0, command)
    };
    let refusal = Reply::EventRefused {
        call: 4,
        limit: Limit::ClientStoreShare,
    };
    assert_eq!(event(21 * MIB), refusal);
    assert_eq!(event(20 * MIB), changed_all(5));
}

#[test]
fn the_backlog_of_another_function_does_not_close_a_flooded_one() {
    let mut store = Store::new(256 * MIB);
    store.fill(ATTACKER, "f", Call::Hanging);
    store.send(3, "g", 25 * MIB, Call::Hanging).unwrap();
    store.assert_open("f");
}

#[test]
fn functions_with_many_clients_leave_room_to_others() {
    let mut store = Store::new(256 * MIB);
    for name in ["f0", "f1"] {
        for sender in (100..150).cycle().take(2000) {
            // The function is full long before the end.
            let _ = store.send(sender, name, 100 * KIB, Call::Hanging);
        }
    }

    let held = ["f0", "f1"].map(|name| store.machine.of(name).held.total().bytes / MIB);
    assert_eq!(held, [127, 14]);
    store.assert_open("g");
}

#[test]
fn many_functions_and_clients_of_one_namespace_leave_room_to_another() {
    let mut store = Store::new(256 * MIB);
    for pod in 100..120 {
        store.fill(pod, &format!("blog/f{pod}"), Call::Hanging);
    }

    assert_eq!(store.machine.total_bytes() / MIB, 143);
    for (sender, name) in [(200, "blog/new"), (BLOG, "f")] {
        let more = store.send(sender, name, KIB, Call::Hanging);
        assert_eq!(more, Err(Limit::NamespaceShare), "{name}");
    }
    store.send(HONEST, "f", 20 * MIB, Call::Hanging).unwrap();
    store.assert_open("f");
}

#[test]
fn accepted_calls_finish_after_another_namespace_has_shrunk_their_share() {
    let mut store = Store::new(256 * MIB);
    let id = store.submit(HONEST, "f", 0, Call::Kept(0)).unwrap();
    for name in ["g", "h"] {
        store.send(HONEST, name, 60 * MIB, Call::Delayed).unwrap();
    }
    for pod in 100..105 {
        store.fill(pod, &format!("blog/f{pod}"), Call::Hanging);
    }
    let more = store.send(HONEST, "f", 0, Call::Hanging);
    assert_eq!(more, Err(Limit::NamespaceShare));

    store.answer(id, 200, MIB);

    assert!(store.has_whole_result(id));
}

#[test]
fn callbacks_to_another_namespace_are_charged_to_their_source() {
    let mut store = Store::new(256 * MIB);
    store.configure("blog/f", u32::MAX);
    for pod in 100..400 {
        let enqueue = store.request(pod, "blog/f", 0);
        let id = enqueue.id;
        let mut options = Box::new(store.options(id, "blog/f", Call::CalledBack(0)));
        options.callback.as_mut().unwrap().queue = function("f");
        store.propose(Command::Submit { enqueue, options });
        store.answer(id, 200, MIB);
    }

    let queue = store.machine.of("f");
    assert!(queue.pending() > 50);
    assert_eq!(queue.holders.holding(client(BLOG)), queue.held);
    store.assert_open("f");
}

#[test]
fn calls_wait_until_their_client_has_read_enough_results() {
    for (calls, bytes) in [(200, MIB), (30, 5 * MIB)] {
        let mut store = Store::new(256 * MIB);
        store.configure("f", 10);
        let mut unread = Vec::new();
        for _ in 0..calls {
            let enqueue = store.request(HONEST, "f", 0);
            let options = Box::new(store.options(enqueue.id, "f", Call::Kept(bytes)));
            unread.push(enqueue.id);
            store.machine.apply(0, Command::Submit { enqueue, options });
        }

        let mut rounds = 0;
        while !unread.is_empty() {
            for id in unread.clone() {
                store.answer(id, 200, bytes);
            }
            assert_eq!(store.machine.of("f").retained.dropped_bodies, 0);

            for id in unread
                .extract_if(.., |id| store.has_whole_result(*id))
                .collect::<Vec<_>>()
            {
                store.machine.apply(0, Command::ResultRead(id));
            }
            rounds += 1;
            assert!(rounds < 20, "{} calls are left", unread.len());
        }
        assert!(rounds > 1);
    }
}

#[test]
fn a_success_is_final_although_its_response_has_no_room() {
    let mut store = Store::new(256 * MIB);
    store.configure("f", 10);
    let mut ids = Vec::new();
    for _ in 0..10 {
        let enqueue = store.request(HONEST, "f", 0);
        let options = Box::new(store.options(enqueue.id, "f", Call::Kept(0)));
        ids.push(enqueue.id);
        store.machine.apply(0, Command::Submit { enqueue, options });
    }
    for id in &ids {
        store.answer(*id, 200, 16 * MIB);
    }

    assert!(store.has_whole_result(ids[0]));
    let dropped = ResponseContent::Dropped(DropReason::Quota);
    assert_eq!(store.body_of(ids[9]), Some(dropped));
    assert_eq!(store.machine.of("f").totals.succeeded, 10);
}

#[test]
fn drop_oldest_evicts_only_the_oldest_finished_data_of_the_same_client() {
    let mut store = Store::new(MIB);
    store.when_full = WhenFull::DropOldest;
    let honest = store.send(HONEST, "f", 0, Call::Kept(KIB)).unwrap();
    let delayed = store.send(ATTACKER, "f", 0, Call::Delayed).unwrap();

    let kinds = [Call::Failing(404), Call::Keyed, Call::Kept(KIB)];
    let calls = kinds.into_iter().cycle().take(3000);
    let ids: Vec<_> = calls
        .map(|call| store.send(ATTACKER, "f", 0, call).unwrap())
        .collect();

    let kept: Vec<_> = ids.iter().map(|id| store.has_key(*id)).collect();
    assert!(kept.is_sorted() && !kept[0] && kept[2500]);
    assert!(!store.has_request(ids[0]));
    assert!(store.has_whole_result(honest) && store.has_request(delayed));

    // A call that can never fit evicts nothing.
    let bytes = store.machine.total_bytes();
    assert!(store.send(ATTACKER, "f", MIB / 2, Call::Keyed).is_err());
    assert_eq!(store.machine.total_bytes(), bytes);
    check_drains(&mut store.machine);
}

#[test]
fn drop_oldest_evicts_nothing_from_a_function_that_receives_callbacks() {
    let mut store = Store::new(MIB);
    let oldest = store.send(HONEST, "g", 0, Call::Keyed).unwrap();
    store.when_full = WhenFull::DropOldest;

    let mut ids = Vec::new();
    store.configure("f", u32::MAX);
    for _ in 0..10 {
        let enqueue = store.request(HONEST, "f", 0);
        let mut options = Box::new(store.options(enqueue.id, "f", Call::CalledBack(0)));
        options.callback.as_mut().unwrap().queue = function("g");
        ids.push(enqueue.id);
        store.machine.apply(0, Command::Submit { enqueue, options });
    }

    // Together, the responses exceed the queue of `g`.
    for id in &ids {
        store.answer(*id, 200, 100 * KIB);
    }
    assert!(!store.has_request(ids[9]));
    assert!(store.has_key(oldest));
}

/// Lets a call to `f` succeed with a body of `bytes`. Returns the id of its callback in `queue`.
fn call_back(store: &mut Store, queue: &FunctionId, bytes: u64) -> RequestId {
    store.configure("f", u32::MAX);
    let enqueue = store.request(HONEST, "f", 0);
    let id = enqueue.id;
    let mut options = Box::new(store.options(id, "f", Call::CalledBack(0)));
    options.callback.as_mut().unwrap().queue = queue.clone();
    store.propose(Command::Submit { enqueue, options });

    store.answer(id, 200, bytes);
    // A callback has the newest id, which is that of its body file if it has one.
    RequestId(store.calls.to_be_bytes())
}

#[test]
fn drop_oldest_evicts_a_dead_callback_only_if_that_makes_room() {
    for (queue, pending_bytes, is_evicted) in [
        (function("f").part(StoredPart::Callbacks), MIB, true),
        (function("f").part(StoredPart::Callbacks), 60 * MIB, false),
        (function("g"), MIB, true),
        (function("g"), 60 * MIB, false),
    ] {
        let mut store = Store::new(256 * MIB);
        store.when_full = WhenFull::DropOldest;
        store.configure("g", u32::MAX);
        let dead = call_back(&mut store, &queue, 61 * MIB - pending_bytes);
        store.answer(dead, 404, 0);
        call_back(&mut store, &queue, pending_bytes);

        let new = call_back(&mut store, &queue, 60 * MIB);

        assert_eq!(store.has_request(dead), !is_evicted);
        assert_eq!(store.has_request(new), is_evicted);
        check_accounts(&store.machine);
    }
}

#[test]
fn drop_oldest_evicts_no_result_for_the_room_that_callbacks_take() {
    let mut store = Store::new(256 * MIB);
    store.when_full = WhenFull::DropOldest;
    let old = store.send(HONEST, "g", 0, Call::Kept(MIB)).unwrap();
    call_back(&mut store, &function("g"), 60 * MIB);

    store.send(HONEST, "g", 0, Call::Kept(60 * MIB)).unwrap();

    assert!(store.has_whole_result(old));
}

#[test]
fn drop_oldest_evicts_no_result_without_a_body_for_a_response() {
    let mut store = Store::new(256 * MIB);
    store.when_full = WhenFull::DropOldest;
    let empty = store.send(HONEST, "f", 0, Call::Kept(0)).unwrap();
    let old = store.send(HONEST, "f", 0, Call::Kept(60 * MIB)).unwrap();

    let new = store.send(HONEST, "f", 0, Call::Kept(60 * MIB)).unwrap();

    assert!(store.has_whole_result(empty));
    assert!(!store.has_whole_result(old));
    assert!(store.has_whole_result(new));
    check_accounts(&store.machine);
}

#[test]
fn a_result_without_a_body_gives_way_to_a_call_and_can_be_forgotten() {
    let mut store = Store::new(256 * MIB);
    store.when_full = WhenFull::DropOldest;
    let evicted = store.send(HONEST, "f", 0, Call::Kept(0)).unwrap();
    for _ in 0..2 {
        let call = Call::Failing(404);
        store.send(HONEST, "f", 60 * MIB, call).unwrap();
    }
    assert_eq!(store.body_of(evicted), None);

    let forgotten = store.send(HONEST, "f", 0, Call::Kept(0)).unwrap();
    store.propose(Command::Forget {
        function: function("f"),
        client: None,
        max: 10,
    });
    assert_eq!(store.body_of(forgotten), None);
}

#[test]
fn drop_oldest_evicts_no_dead_callback_for_a_call_whose_queue_is_full() {
    let mut store = Store::new(256 * MIB);
    store.when_full = WhenFull::DropOldest;
    store.configure("g", u32::MAX);
    let callback = call_back(&mut store, &function("g"), MIB);
    store.answer(callback, 404, 0);
    let old = store
        .send(HONEST, "g", 60 * MIB, Call::Failing(404))
        .unwrap();

    store.send(HONEST, "g", 60 * MIB, Call::Hanging).unwrap();

    assert!(!store.has_request(old));
    assert!(store.has_request(callback));
}

#[test]
fn drop_oldest_evicts_a_dead_callback_for_a_call_whose_share_of_the_store_is_full() {
    for response_bytes in [0, KIB] {
        let mut store = Store::new(256 * MIB);
        // The namespace can have 15 of these requests, and one client 14.
        store
            .machine
            .set_limits(|limits| limits.total_requests = 20);
        store.when_full = WhenFull::DropOldest;
        store.configure("g", u32::MAX);
        let mut dead = Vec::new();
        for _ in 0..14 {
            let callback = call_back(&mut store, &function("g"), response_bytes);
            store.answer(callback, 404, 0);
            dead.push(callback);
        }
        assert_eq!(store.machine.of("g").dead, 14);

        store.send(HONEST, "g", 0, Call::Hanging).unwrap();

        assert!(!store.has_request(dead[0]));
        assert_eq!(store.machine.of("g").dead, 13);
        check_accounts(&store.machine);
    }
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

    let mut total = Amount::default();
    for (number, queue) in &machine.queue.functions {
        let mut held = Amount::default();
        holdings_of(&machine.tables, *number, |_, holding| {
            held = held + holding.total()
        })
        .unwrap();
        assert_eq!(held, queue.held.total());
        total = total + held;
    }

    assert_eq!((total.count, total.bytes), machine.queue.totals());
    let held = machine.queue.ledger.store;
    assert!(held.calls.bytes.max(held.responses.bytes) <= machine.queue.limits().room_bytes());
}

/// Lets all timers run, and checks that no row is left.
fn check_drains(machine: &mut Machine) {
    while let Some(due_ms) = next_due_ms(&machine.tables).unwrap() {
        // Smaller steps would visit each check of a flow that waits for room.
        machine.apply(due_ms + DAY_MS, Command::Due);
    }
    for name in ["f", "g", "h"] {
        machine.apply(0, budget(name, 0));
    }

    assert_eq!(machine.queue.totals(), (0, 0));
    for &table in StateTable::VARIANTS {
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
        Just(Call::Keyed),
        Just(Call::Failing(404)),
        Just(Call::Failing(500)),
        size().prop_map(Call::FailingKept),
        size().prop_map(Call::Kept),
        size().prop_map(Call::CalledBack),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn no_calls_of_one_namespace_harm_another(
        attack in prop::collection::vec(
            (
                prop::sample::select(vec!["blog/a", "blog/b", "blog/c", "blog/d", "f", "g"]),
                100..120_u32,
                prop_oneof![size(), 0..128 * MIB],
                any_call(),
            ),
            1..300,
        ),
    ) {
        let mut store = Store::new(256 * MIB);
        for (name, pod, bytes, call) in attack {
            let sender = if name.starts_with("blog/") { pod } else { BLOG };
            // The attacker is often rejected.
            let _ = store.send(sender, name, bytes, call);
            check_accounts(&store.machine);
        }

        store.assert_open("f");
        store.assert_open("g");
        prop_assert!(store.send(HONEST, "h", 8 * MIB, Call::Hanging).is_ok());
    }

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
            results.push(store.send(HONEST, name, 0, Call::Kept(MIB / 2)).unwrap());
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

#[test]
fn callbacks_to_another_namespace_cannot_fill_the_senders_namespace() {
    let mut store = Store::new(4 * MIB);
    loop {
        let enqueue = store.request(ATTACKER, "f", 0);
        let id = enqueue.id;
        let mut options = Box::new(store.options(id, "f", Call::CalledBack(0)));
        options.callback.as_mut().unwrap().queue = function("blog/paused");
        if store.propose(Command::Submit { enqueue, options }) != Reply::Done {
            break;
        }
        store.propose(Command::Cancel(id));
    }

    assert!(store.send(HONEST, "g", 64 * KIB, Call::Keyed).is_ok());
}

#[test]
fn unread_results_of_other_functions_make_calls_wait_instead_of_losing_their_bodies() {
    let mut store = Store::new(256 * MIB);
    let started: Vec<_> = (0..9)
        .map(|_| {
            store.configure("f", 10);
            store.submit(HONEST, "f", 0, Call::Kept(0)).unwrap()
        })
        .collect();
    for id in started {
        store.answer(id, 200, 12 * MIB);
    }

    for name in ["g", "h"] {
        store.send(HONEST, name, 0, Call::Kept(12 * MIB)).unwrap();
    }

    assert_eq!(
        store.machine.of("h").waits(),
        [(WaitReason::UnreadResults, 1)]
    );
}
