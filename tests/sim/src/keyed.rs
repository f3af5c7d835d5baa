//! Clients of durable calls. Each sends its call again, with a new request id and to any node,
//! until it is acknowledged, and reads results from all nodes. The shared [`Ledger`] checks what
//! they see.

use std::collections::BTreeMap;

use slimfaas_model::call::CallSecret;
use slimfaas_model::id::RequestId;
use slimfaas_proxy::queued::Delivered;
use slimfaas_store::CallRecord;
use slimfaas_store::state::queue::call::{
    CallOptions, CallOutcome, IdempotencyKey, ResultRetention, Start,
};
use slimfaas_store::state::queue::command::{Command, Reply};
use slimfaas_tests::ledger::Ledger;

use crate::invariants::Violation;
use crate::journal::Event;
use crate::node::{Node, wall_clock_origin};
use crate::oracle::Oracle;
use crate::planted::Planted;
use crate::rng::SharedRng;
use crate::workload::{FUNCTIONS, Operation, OperationKind, Workload, id};

/// Retention of keys and results: longer than any run.
const RETENTION_MS: u64 = 3_600_000;

/// Mean interval between the calls of one client, in milliseconds.
const PAUSE_MS: u64 = 100;

pub struct KeyedClients {
    pub ledger: Ledger,
    /// A wall clock was wrong, so the log time may be ahead.
    pub has_skew: bool,
    /// Clients begin no new calls.
    pub is_ending: bool,
    clients: Vec<KeyedClient>,
    /// The stored call of each key.
    stored: BTreeMap<u64, RequestId>,
    rng: SharedRng,
    planted: Option<Planted>,
}

#[derive(Default)]
struct KeyedClient {
    /// The call that is not acknowledged yet, with its key.
    call: Option<(u64, Operation)>,
    next_ms: u64,
}

impl KeyedClients {
    pub fn new(rng: SharedRng, planted: Option<Planted>) -> Self {
        let (ledger, clients, stored) = Default::default();
        Self {
            ledger,
            has_skew: false,
            is_ending: false,
            clients,
            stored,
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
            if self.clients[number].next_ms > now_ms
                || self.is_ending && self.clients[number].call.is_none()
            {
                continue;
            }
            let (key, mut operation) = match self.clients[number].call.take() {
                Some(call) => call,
                None => self.begin(number as u64, now_ms, workload),
            };
            if let Command::Submit { enqueue, .. } = &mut operation.command
                && self.planted != Some(Planted::ResurrectedCalls)
            {
                enqueue.id = RequestId::new(now_ms, self.rng.sample(rand::Rng::r#gen));
                operation.request_id = enqueue.id;
            }
            operations.push(operation.clone());
            // Some clients give up before the answer of a healthy cluster.
            let patience = self.rng.weighted(&[(1, 5), (4, 300), (4, 3000)]);
            self.clients[number] = KeyedClient {
                call: Some((key, operation)),
                next_ms: now_ms + patience,
            };
        }
        operations
    }

    fn begin(&mut self, client: u64, now_ms: u64, workload: &mut Workload) -> (u64, Operation) {
        let mut operation = workload.call(id(FUNCTIONS[usize::from(client % 4 < 2)]));
        let (OperationKind::Enqueue { number, .. }, Command::Enqueue(enqueue)) =
            (&operation.what, operation.command)
        else {
            unreachable!("it is a call");
        };
        let (number, line) = (*number, client.is_multiple_of(2).then_some(client));
        let not_before_ms = if self.rng.chance(0.2) {
            now_ms + self.rng.within(1..=1500)
        } else {
            0
        };
        self.ledger.begin(number, not_before_ms, line);
        let (digest, is) = (
            |value: u64| u128::from(value).to_be_bytes(),
            |bug| self.planted == Some(bug),
        );
        let is_short_lived = is(Planted::ShortLivedKeys) || is(Planted::ResurrectedCalls);
        let retention_ms = if is_short_lived { 0 } else { RETENTION_MS };
        let origin_ms =
            u64::try_from(wall_clock_origin().timestamp_millis()).expect("it is after 1970");
        let options = CallOptions {
            key: Some(IdempotencyKey {
                digest: digest(number),
                fingerprint: [0; 16],
                retention_ms,
            }),
            start: if not_before_ms == 0 || is(Planted::IgnoredDelays) {
                Start::Now
            } else {
                Start::At(origin_ms + not_before_ms)
            },
            ordering: line.filter(|_| !is(Planted::IgnoredOrder)).map(digest),
            result: Some(ResultRetention {
                secret: CallSecret { bytes: [0; 16] },
                ttl_ms: RETENTION_MS,
            }),
            callback: None,
        };
        operation.command = Command::Submit {
            enqueue,
            options: Box::new(options),
        };
        (number, operation)
    }

    /// Records an event, before the oracle has learned of it.
    pub fn observe(&mut self, now_ms: u64, event: &Event, oracle: &Oracle) {
        let key_of = |id: &RequestId| oracle.histories.get(id).map_or(0, |history| history.number);
        match event {
            Event::Called { request_id, .. } => {
                let at_ms = if self.has_skew { u64::MAX } else { now_ms };
                self.ledger
                    .delivered(key_of(request_id), &request_id.to_string(), at_ms);
            }
            Event::Answered {
                request_id,
                delivered: Delivered::Response(response),
                ..
            } if response.status == 200 => {
                self.ledger.processed(key_of(request_id));
            }
            Event::CallsBack {
                request_id,
                succeeded: true,
                ..
            } => self.ledger.processed(key_of(request_id)),
            Event::Replied {
                operation,
                reply: Ok(reply),
                ..
            } => {
                let Some((
                    _,
                    Operation {
                        command: Command::Submit { enqueue, .. },
                        ..
                    },
                )) = oracle.pending.get(operation)
                else {
                    return;
                };
                let stored = match reply {
                    Reply::Done => enqueue.id,
                    Reply::Duplicate { id, .. } => RequestId(*id),
                    _ => return,
                };
                self.acknowledged(now_ms, key_of(&enqueue.id), stored);
            }
            _ => {}
        }
    }

    fn acknowledged(&mut self, now_ms: u64, key: u64, id: RequestId) {
        self.ledger.acknowledged(key, &id.to_string());
        self.stored.insert(key, id);
        // The response may be lost on its way to the client.
        let waits =
            |client: &&mut KeyedClient| client.call.as_ref().is_some_and(|(own, _)| *own == key);
        if let Some(client) = self
            .clients
            .iter_mut()
            .find(waits)
            .filter(|_| self.rng.chance(0.9))
        {
            *client = KeyedClient {
                call: None,
                next_ms: now_ms + self.rng.within(1..=2 * PAUSE_MS),
            };
        }
    }

    /// Reads the results of up to `count` of the latest calls on a node.
    pub fn read(&mut self, node: &Node, count: usize) {
        for (key, id) in self.stored.iter().rev().take(count) {
            if let Ok(Some(CallRecord::Ended(result))) = node.store.call(*id) {
                self.ledger.result(
                    *key,
                    result.outcome == CallOutcome::Succeeded,
                    format!("{result:?}"),
                );
            }
        }
    }

    pub fn end(&mut self, nodes: &[&Node]) -> Result<(), Violation> {
        nodes.iter().for_each(|node| self.read(node, usize::MAX));
        let first = self
            .ledger
            .violations()
            .into_iter()
            .min_by_key(|(guarantee, _)| *guarantee == "lost");
        first.map_or(Ok(()), |(invariant, problem)| {
            Err(Violation { invariant, problem })
        })
    }
}
