//! Clients of durable calls. Each sends its call again, with a new request id and to any node,
//! until it is acknowledged, and reads results from all nodes. The shared [`Ledger`] checks what
//! they see.

use std::collections::BTreeMap;

use slimfaas_model::id::RequestId;
use slimfaas_proxy::queued::Delivered;
use slimfaas_store::CallRecord;
use slimfaas_store::state::queue::call::{
    CallOptions, CallOutcome, CallResult, FinishedEntry, Start,
};
use slimfaas_store::state::queue::command::{Command, Reply};

use crate::invariants::Violation;
use crate::journal::Event;
use crate::ledger::Ledger;
use crate::node::{Node, wall_clock_origin};
use crate::oracle::Oracle;
use crate::planted::Planted;
use crate::rng::SharedRng;
use crate::workload::{
    FUNCTIONS, Operation, OperationKind, Sender, Workload, digest, durable_options, id,
};

/// Retention of keys and results: longer than any run.
const RETENTION_MS: u64 = 3_600_000;

/// Mean interval between the calls of one client, in milliseconds.
const PAUSE_MS: u64 = 100;

/// Probability that an acknowledgement is not lost on its way to the client.
const RESPONSE_ARRIVES: f64 = 0.9;
/// Probability that a client asks for a delayed delivery.
const DELAY_PROBABILITY: f64 = 0.2;
const DELAY_MAX_MS: u64 = 1500;

pub struct KeyedClients {
    pub ledger: Ledger,
    /// A wall clock was wrong, so the log time may be ahead.
    pub has_skew: bool,
    /// Clients begin no new calls.
    pub is_ending: bool,
    clients: Vec<KeyedClient>,
    /// The keys of these clients, each with its stored call once that is acknowledged.
    stored: BTreeMap<u64, Option<RequestId>>,
    rng: SharedRng,
    planted: Option<Planted>,
}

#[derive(Default)]
struct KeyedClient {
    /// The call that is not acknowledged yet, with its key.
    call: Option<(u64, Operation)>,
    next_ms: u64,
}

impl KeyedClient {
    fn awaits(&self, key: u64) -> bool {
        self.call
            .as_ref()
            .is_some_and(|(pending, _)| *pending == key)
    }
}

/// Returns the idempotency key of a request, which is its number.
fn key_of(oracle: &Oracle, id: &RequestId) -> u64 {
    oracle.histories.get(id).map_or(0, |history| history.number)
}

fn call_options(key: u64, not_before_ms: u64, ordering_key: Option<u64>) -> CallOptions {
    let origin_ms = wall_clock_origin().timestamp_millis().cast_unsigned();
    let start = match not_before_ms {
        0 => Start::Now,
        _ => Start::At(origin_ms + not_before_ms),
    };

    CallOptions {
        start,
        ordering: ordering_key.map(digest),
        ..durable_options(key, RETENTION_MS)
    }
}

/// Describes a result without its expiry, which a step of the clocks postpones.
fn describe(result: &CallResult) -> String {
    let constant = CallResult {
        expires_ms: 0,
        entry: FinishedEntry::default(),
        ..result.clone()
    };
    format!("{constant:?}")
}

fn plant(bug: Planted, options: &mut CallOptions) {
    match bug {
        Planted::ShortLivedKeys | Planted::ResurrectedCalls => {
            if let Some(key) = &mut options.key {
                key.retention_ms = 0;
            }
        }
        Planted::IgnoredDelays => options.start = Start::Now,
        Planted::IgnoredOrder => options.ordering = None,
        _ => {}
    }
}

impl KeyedClients {
    pub fn new(rng: SharedRng, planted: Option<Planted>) -> Self {
        Self {
            ledger: Ledger::default(),
            has_skew: false,
            is_ending: false,
            clients: Vec::new(),
            stored: BTreeMap::new(),
            rng,
            planted,
        }
    }

    /// Starts clients. Every second one has an ordering key.
    pub fn start(&mut self, count: usize) {
        self.clients.resize_with(count, KeyedClient::default);
    }

    pub fn is_idle(&self) -> bool {
        self.clients.iter().all(|client| client.call.is_none())
    }

    /// Returns the proposals of this millisecond.
    pub fn step(&mut self, now_ms: u64, workload: &mut Workload) -> Vec<Operation> {
        let mut operations = Vec::new();
        for number in 0..self.clients.len() {
            let client = &self.clients[number];
            let has_finished = self.is_ending && client.call.is_none();
            if client.next_ms <= now_ms && !has_finished {
                operations.push(self.send(number, now_ms, workload));
            }
        }
        operations
    }

    /// Returns a client's next proposal: its unacknowledged call with a new request id, or a new
    /// call.
    fn send(&mut self, number: usize, now_ms: u64, workload: &mut Workload) -> Operation {
        let (key, mut operation) = match self.clients[number].call.take() {
            Some(call) => call,
            None => self.begin(number as u64, now_ms, workload),
        };
        if let Command::Submit { enqueue, .. } = &mut operation.command
            && self.planted != Some(Planted::ResurrectedCalls)
        {
            enqueue.id = RequestId::new(now_ms, self.rng.sample(rand::RngExt::random));
            operation.request_id = enqueue.id;
        }

        // Some clients give up before the answer of a healthy cluster.
        let timeout_ms = self.rng.weighted(&[(1, 5), (4, 300), (4, 3000)]);
        self.clients[number] = KeyedClient {
            call: Some((key, operation.clone())),
            next_ms: now_ms + timeout_ms,
        };
        operation
    }

    /// Creates the next call of `client`. Returns its number, which is also its idempotency key,
    /// and the operation that submits it.
    fn begin(&mut self, client: u64, now_ms: u64, workload: &mut Workload) -> (u64, Operation) {
        // Each of two functions has clients with and without an ordering key.
        let function = match client % 4 {
            0 | 1 => FUNCTIONS[1],
            _ => FUNCTIONS[0],
        };
        let ordering_key = client.is_multiple_of(2).then_some(client);
        // The ledger expects every key and result to be kept.
        let sender = Sender(self.rng.weighted(&[(3, 101), (1, 102)]));

        // Start from a plain `Enqueue`, and turn it into a `Submit` with options below.
        let mut operation = workload.new_call(id(function), sender);
        let OperationKind::Enqueue { number, .. } = operation.kind else {
            unreachable!("`new_call` returns an `Enqueue`");
        };
        let Command::Enqueue(enqueue) = operation.command else {
            unreachable!("`new_call` returns an `Enqueue`");
        };

        // Some calls are delayed; the others are due from time zero.
        let not_before_ms = if self.rng.chance(DELAY_PROBABILITY) {
            now_ms + self.rng.within(1..=DELAY_MAX_MS)
        } else {
            0
        };
        self.ledger.begin(number, not_before_ms, ordering_key);
        self.stored.insert(number, None);

        let mut options = call_options(number, not_before_ms, ordering_key);
        if let Some(bug) = self.planted {
            plant(bug, &mut options);
        }
        operation.command = Command::Submit {
            enqueue,
            options: Box::new(options),
        };
        (number, operation)
    }

    /// Records an event, before the oracle has learned of it.
    pub fn observe(&mut self, now_ms: u64, event: &Event, oracle: &Oracle) {
        match event {
            Event::Called { request_id, .. } => {
                // With a skewed wall clock, record the latest possible time, so that no delivery
                // counts as early.
                let at_ms = if self.has_skew { u64::MAX } else { now_ms };
                let key = key_of(oracle, request_id);
                self.ledger.delivered(key, &request_id.to_string(), at_ms);
            }
            // A call is processed once the function answers 200 or reports success by callback.
            Event::Answered {
                request_id,
                delivered: Delivered::Response(response),
                ..
            } if response.status == 200 => self.ledger.processed(key_of(oracle, request_id)),
            Event::CallsBack {
                request_id,
                succeeded: true,
                ..
            } => self.ledger.processed(key_of(oracle, request_id)),
            Event::Replied {
                operation,
                reply: Ok(reply),
                ..
            } => self.observe_reply(now_ms, *operation, reply, oracle),
            _ => {}
        }
    }

    fn observe_reply(&mut self, now_ms: u64, number: u64, reply: &Reply, oracle: &Oracle) {
        let Some(proposal) = oracle.pending.get(&number) else {
            return;
        };
        let Command::Submit { enqueue, .. } = &proposal.operation.command else {
            return;
        };

        let stored = match reply {
            Reply::Done => enqueue.id,
            Reply::Duplicate { id, .. } => RequestId(*id),
            _ => return,
        };
        self.acknowledged(now_ms, key_of(oracle, &enqueue.id), stored);
    }

    fn acknowledged(&mut self, now_ms: u64, key: u64, id: RequestId) {
        let Some(stored) = self.stored.get_mut(&key) else {
            return;
        };
        *stored = Some(id);
        self.ledger.acknowledged(key, &id.to_string());

        let Some(client) = self.clients.iter_mut().find(|client| client.awaits(key)) else {
            return;
        };
        if self.rng.chance(RESPONSE_ARRIVES) {
            client.call = None;
            client.next_ms = now_ms + self.rng.within(1..=2 * PAUSE_MS);
        }
    }

    /// Reads the results of up to `count` of the latest calls on a node. Failures are compared only
    /// at the end, since a late report of success replaces them.
    pub fn read(&mut self, node: &Node, count: usize) {
        self.read_where(node, count, |outcome| outcome != CallOutcome::Failed);
    }

    fn read_where(&mut self, node: &Node, count: usize, is_final: fn(CallOutcome) -> bool) {
        for (key, id) in self.stored.iter().rev().take(count) {
            if let Some(id) = id
                && let Ok(Some(CallRecord::Ended(result))) = node.store.call(*id)
                && is_final(result.outcome)
            {
                let has_succeeded = result.outcome == CallOutcome::Succeeded;
                self.ledger.result(*key, has_succeeded, describe(&result));
            }
        }
    }

    pub fn end(&mut self, nodes: &[&Node]) -> Result<(), Violation> {
        for node in nodes {
            self.read_where(node, usize::MAX, |_| true);
        }

        // Other violations can cause `lost`, so they are reported first.
        let violations = self.ledger.violations().into_iter();
        match violations.min_by_key(|(guarantee, _)| *guarantee == "lost") {
            Some((invariant, problem)) => Err(Violation { invariant, problem }),
            None => Ok(()),
        }
    }
}
