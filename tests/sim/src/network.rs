//! The network between nodes: packets are delayed, lost, duplicated, reordered and partitioned. A
//! call is one packet, and its answer another.
//!
//! turmoil is not used because the store calls a `Transport` instead of opening sockets, and
//! because turmoil can neither suspend hosts (SIGSTOP), nor give them wall clocks of their own, nor
//! duplicate packets. It also takes several times as long per step.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use slimfaas_store::transport::{Calling, Lane, Transport, TransportError};
use tokio::sync::oneshot;

use crate::rng::SharedRng;

#[derive(Clone, Debug)]
pub struct Packet {
    pub from: SocketAddr,
    pub to: SocketAddr,
    pub call: u64,
    pub content: Content,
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

/// Packets that a node has sent and the network has not taken yet.
pub type Outbox = Arc<Mutex<Vec<Packet>>>;

/// One node's transport.
pub struct Port {
    pub at: SocketAddr,
    pub outbox: Outbox,
    pub calls: Arc<Mutex<Calls>>,
}

/// Calls that wait for their answer.
#[derive(Default)]
pub struct Calls {
    next: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Content>>,
}

impl Calls {
    pub fn answer(&mut self, call: u64, content: Content) {
        if let Some(waiting) = self.waiting.remove(&call) {
            let _gave_up = waiting.send(content).is_err();
        }
    }
}

impl Transport for Port {
    fn call(&self, to: SocketAddr, _lane: Lane, payload: Bytes, timeout: Duration) -> Calling<'_> {
        let (done, answered) = oneshot::channel();
        let call = {
            let mut calls = self
                .calls
                .lock()
                .expect("one thread, which does not panic here");
            calls.next += 1;
            let call = calls.next;
            calls.waiting.insert(call, done);
            call
        };
        let packet = Packet {
            from: self.at,
            to,
            call,
            content: Content::Call(payload),
        };
        self.outbox
            .lock()
            .expect("one thread, which does not panic here")
            .push(packet);
        Box::pin(async move {
            let answer = tokio::time::timeout(timeout.min(SILENCE_MAX), answered).await;
            match answer {
                Ok(Ok(Content::Answer(bytes))) => Ok(bytes),
                Ok(Ok(_)) => Err(TransportError::NotSent(format!("{to}: connection refused"))),
                Ok(Err(_)) | Err(_) => {
                    self.calls
                        .lock()
                        .expect("one thread, which does not panic here")
                        .waiting
                        .remove(&call);
                    Err(TransportError::NotAnswered(format!("{to} is silent")))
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

/// First byte of a call that appends to the log, and a peer's answer of success.
const APPEND: u8 = 1;
const APPENDED: [u8; 2] = [0, 0];

impl Network {
    pub fn new(rng: SharedRng) -> Self {
        let (travelling, cut) = (BTreeMap::new(), BTreeSet::new());
        Self {
            rng,
            conditions: NetworkConditions::HEALTHY,
            travelling,
            sent: 0,
            cut,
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
            let mut packet = packet.clone();
            if self.rng.chance(self.conditions.loss) {
                match &packet.content {
                    Content::Call(call)
                        if self.invents_answers && call.first() == Some(&APPEND) =>
                    {
                        let content = Content::Answer(Bytes::from_static(&APPENDED));
                        packet = Packet {
                            from: packet.to,
                            to: packet.from,
                            call: packet.call,
                            content,
                        };
                    }
                    _ => continue,
                }
            }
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
    }

    /// Packets that have arrived by now. A partition also drops packets that were sent before it.
    pub fn arrived(&mut self, now_ms: u64) -> Vec<Packet> {
        let later = self.travelling.split_off(&(now_ms + 1, 0, 0));
        let arrived = std::mem::replace(&mut self.travelling, later).into_values();
        arrived
            .filter(|packet| !self.cut.contains(&(packet.from, packet.to)))
            .collect()
    }
}
