//! The network between nodes: packets are delayed, lost, duplicated, reordered and partitioned. A
//! call is one packet, and its answer another.
//!
//! turmoil is not used because the store calls a `Transport` instead of opening sockets, and
//! because turmoil can neither suspend hosts (SIGSTOP), nor give them wall clocks of their own, nor
//! duplicate packets. It also takes several times as long per step.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_peer::{CallError, CallKind, Lost, NotDone};
use slimfaas_store::test_util::forge_append_answer;
use slimfaas_store::transport::{Calling, Transport};
use tokio::sync::oneshot;

use crate::rng::SharedRng;

#[derive(Clone, Debug)]
pub struct Packet {
    pub from: SocketAddr,
    pub to: SocketAddr,
    pub call: u64,
    pub content: Content,
}

impl Packet {
    /// Returns a packet of the same call in the opposite direction.
    pub fn reply(&self, content: Content) -> Self {
        Self {
            from: self.to,
            to: self.from,
            call: self.call,
            content,
        }
    }
}

#[derive(Clone, Debug)]
pub enum Content {
    Call(Bytes),
    Answer(Bytes),
    /// The connection was refused.
    Refused,
}

/// The peer port closes a connection after five seconds without data, and fails the calls on it.
/// Simulated calls that take this long wait for a lost packet.
const SILENCE_MAX: Duration = Duration::from_secs(6);

/// One node's transport.
pub struct Port {
    at: SocketAddr,
    /// Packets that the node has sent and the network has not taken yet.
    outbox: Mutex<Vec<Packet>>,
    calls: Mutex<Calls>,
}

/// Calls that wait for their answer.
#[derive(Default)]
struct Calls {
    next: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Content>>,
}

impl Calls {
    fn register(&mut self, waiter: oneshot::Sender<Content>) -> u64 {
        self.next += 1;
        self.waiting.insert(self.next, waiter);
        self.next
    }
}

impl Port {
    pub fn new(at: SocketAddr) -> Self {
        Self {
            at,
            outbox: Mutex::default(),
            calls: Mutex::default(),
        }
    }

    pub fn send(&self, packet: Packet) {
        self.outbox.lock().push(packet);
    }

    pub fn take_sent(&self) -> Vec<Packet> {
        std::mem::take(&mut self.outbox.lock())
    }

    /// Completes the call that `answer` belongs to, unless its caller has given up.
    pub fn complete(&self, answer: Packet) {
        if let Some(waiter) = self.calls.lock().waiting.remove(&answer.call) {
            let _ = waiter.send(answer.content);
        }
    }
}

impl Transport for Port {
    fn call(
        &self,
        to: SocketAddr,
        _lane: CallKind,
        payload: Bytes,
        timeout: Duration,
    ) -> Calling<'_> {
        let (waiter, answered) = oneshot::channel();
        let call = self.calls.lock().register(waiter);
        self.send(Packet {
            from: self.at,
            to,
            call,
            content: Content::Call(payload),
        });

        Box::pin(async move {
            let answer = tokio::time::timeout(timeout.min(SILENCE_MAX), answered).await;
            match answer {
                Ok(Ok(Content::Answer(bytes))) => Ok(bytes),
                Ok(Ok(_)) => Err(CallError::NotDone(NotDone::NotRunning)),
                Ok(Err(_)) | Err(_) => {
                    self.calls.lock().waiting.remove(&call);
                    Err(CallError::Unknown(Lost::Deadline))
                }
            }
        })
    }
}

/// The present quality of the network.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConditions {
    pub loss: f64,
    pub duplication: f64,
    /// Delay of most packets.
    pub delay_ms: (u64, u64),
    /// Delay of one packet in twenty.
    pub tail_ms: (u64, u64),
}

impl NetworkConditions {
    pub const HEALTHY: Self = Self {
        loss: 0.0,
        duplication: 0.0,
        delay_ms: (1, 2),
        tail_ms: (1, 5),
    };
}

/// Carries packets between addresses.
pub struct Network {
    rng: SharedRng,
    pub conditions: NetworkConditions,
    /// Packets in transit by their millisecond of arrival, in random order within it.
    travelling: BTreeMap<(u64, u64, u64), Packet>,
    sent: u64,
    /// Blocked pairs of sender and receiver.
    cut: BTreeSet<(SocketAddr, SocketAddr)>,
    /// A planted bug: a lost call to append to the log is answered with success.
    pub invents_answers: bool,
}

impl Network {
    pub fn new(rng: SharedRng) -> Self {
        Self {
            rng,
            conditions: NetworkConditions::HEALTHY,
            travelling: BTreeMap::new(),
            sent: 0,
            cut: BTreeSet::new(),
            invents_answers: false,
        }
    }

    pub fn cut(&mut self, from: SocketAddr, to: SocketAddr) {
        self.cut.insert((from, to));
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    pub fn send(&mut self, now_ms: u64, packet: Packet) {
        let copies = 1 + u64::from(self.rng.chance(self.conditions.duplication));
        for _ in 0..copies {
            let is_lost = self.rng.chance(self.conditions.loss);
            if !is_lost {
                self.schedule(now_ms, packet.clone());
            } else if let Some(answer) = self.invented_answer(&packet) {
                self.schedule(now_ms, answer);
            }
        }
    }

    /// Returns the answer that the planted bug gives to a lost packet.
    fn invented_answer(&self, lost: &Packet) -> Option<Packet> {
        match &lost.content {
            Content::Call(call) if self.invents_answers => {
                let success = forge_append_answer(call.clone())?;
                Some(lost.reply(Content::Answer(success)))
            }
            _ => None,
        }
    }

    fn schedule(&mut self, now_ms: u64, packet: Packet) {
        let (least, most) = if self.rng.chance(0.05) {
            self.conditions.tail_ms
        } else {
            self.conditions.delay_ms
        };
        let due = now_ms + self.rng.within(least..=most);

        self.sent += 1;
        let order = self.rng.within(0..=u64::MAX);
        self.travelling.insert((due, order, self.sent), packet);
    }

    /// Packets that have arrived by now. A partition also drops packets that were sent before it.
    pub fn arrived(&mut self, now_ms: u64) -> Vec<Packet> {
        let later = self.travelling.split_off(&(now_ms + 1, 0, 0));
        let arrived = std::mem::replace(&mut self.travelling, later).into_values();
        arrived
            .filter_map(|packet| {
                if self.cut.contains(&(packet.from, packet.to)) {
                    self.invented_answer(&packet)
                } else {
                    Some(packet)
                }
            })
            .collect()
    }
}
