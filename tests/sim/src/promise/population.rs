//! The limits, functions, clients and calls that a seed chooses.
//!
//! Each seed leaves most features out, and has much of the rest. That reaches extreme states which
//! an even mix never does (Groce et al., "Swarm Testing", 2012).

use std::net::IpAddr;

use bytes::Bytes;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::{ClientId, Tenant};
use slimfaas_model::queue::call::CallSecret;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_model::spec::WhenFull;
use slimfaas_store::state::queue::call::{
    CallOptions, CallbackTarget, IdempotencyKey, ResultRetention, Start,
};
use slimfaas_store::state::queue::command::{Enqueue, NewCall, QueueQuota};
use slimfaas_store::state::queue::request::{LogPosition, Policy};

use crate::rng::SharedRng;

pub(super) const MIB: u64 = 1 << 20;
pub(super) const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

/// Duration of the phase in which calls arrive and faults happen.
pub(super) const FAULTS_MS: u64 = 300_000;

/// The work of a slow call lies between these timeouts.
pub(super) const SHORT_TIMEOUT_MS: u64 = 3000;
pub(super) const LONG_TIMEOUT_MS: u64 = 60_000;
const SLOW_WORK_MS: u64 = 6000;

pub(super) fn quota(rng: &SharedRng) -> QueueQuota {
    let function_bytes = rng.weighted(&[(4, 128 * MIB), (2, 16 * MIB), (1, MIB / 16)]);
    QueueQuota {
        function_bytes,
        total_bytes: function_bytes * rng.weighted(&[(2, 1), (2, 2), (1, 8)]),
        function_requests: rng.weighted(&[(5, 1_000_000), (1, 30)]),
        ..QueueQuota::default()
    }
}

fn default_policy() -> Policy {
    Policy {
        timeout_ms: LONG_TIMEOUT_MS,
        retry_delays_ms: vec![2000, 4000, 8000],
        retry_statuses: vec![429, 500, 502, 503],
        postponement_ms: HOUR_MS,
        when_full: WhenFull::Reject,
        ..Policy::default()
    }
}

/// A function, with its present settings and health.
pub(super) struct QueuedFunction {
    pub id: FunctionId,
    pub policy: Policy,
    pub slots: u32,
    /// It answers 202, and reports the end of its work.
    pub reports: bool,
    /// Probability that an attempt fails. The servers that receive its callbacks fail with it.
    pub failure_rate: f64,
    pub is_awake: bool,
    /// It is about to wake or to sleep.
    pub is_scaling: bool,
}

pub(super) fn functions(rng: &SharedRng) -> Vec<QueuedFunction> {
    let mut functions = Vec::new();
    for number in 0..rng.weighted(&[(3, 1), (2, 2), (2, 5)]) {
        let namespace = rng.weighted(&[(3, "shop"), (1, "lab")]);
        functions.push(QueuedFunction {
            id: FunctionId::new(namespace, &format!("f{number}")),
            policy: Policy {
                result_ttl_ms: rng.weighted(&[(4, DAY_MS), (1, 0)]),
                ..default_policy()
            },
            slots: rng.weighted(&[(1, 1), (3, 10), (1, 40)]),
            reports: rng.chance(0.15),
            failure_rate: 0.0,
            is_awake: false,
            is_scaling: false,
        });
    }
    functions
}

/// The way in which a client collects the responses to its calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Collection {
    /// Reads each result within this many milliseconds, and thus in any order.
    Within(u64),
    /// Reads no result before those of its earlier calls.
    OldestFirst,
    /// Reads no result before those of its later calls.
    NewestFirst,
    /// Reads nothing for hours.
    Absent,
    /// Asks for a callback to the function with this index, and never reads.
    FunctionCallback(usize),
    /// Asks for a callback to one of two servers, and never reads.
    ServerCallback,
    /// Publishes events to several functions, which have no results.
    Publisher,
}

/// A client, whose calls resemble each other.
pub(super) struct Producer {
    pub id: ClientId,
    pub collection: Collection,
    /// The times at which it sends a call.
    pub send_times_ms: Vec<u64>,
    /// The index of the function that gets most of them.
    function: usize,
    request_bytes: u64,
    response_bytes: u64,
    mix: CallMix,
}

/// The probability of each trait of a call.
#[derive(Clone, Copy)]
struct CallMix {
    keyed: f64,
    ordered: f64,
    delayed: f64,
    slow: f64,
    bad: f64,
    /// Another function, and a response of any size.
    unusual: f64,
}

pub(super) fn producers(rng: &SharedRng, quota: &QueueQuota, functions: usize) -> Vec<Producer> {
    let probability = || rng.weighted(&[(6, 0.0), (3, 0.1), (1, 0.8)]);
    let mix = CallMix {
        keyed: probability(),
        ordered: probability(),
        delayed: probability(),
        slow: probability(),
        bad: probability(),
        unusual: probability(),
    };
    let all_collections = [
        Collection::Within(100),
        Collection::Within(60_000),
        Collection::OldestFirst,
        Collection::NewestFirst,
        Collection::Absent,
        Collection::FunctionCallback(rng.index(functions)),
        Collection::ServerCallback,
        Collection::Publisher,
    ];
    let collections = rng.subset(&all_collections, 0.35);

    let count: u8 = rng.weighted(&[(2, 1), (3, 3), (2, 8), (1, 80)]);
    let calls_each = rng.within(30..=100).div_ceil(count.into());
    let last_start_ms = rng.weighted(&[(1, 0), (1, FAULTS_MS / 2)]);

    let mut producers = Vec::new();
    for number in 0..count {
        let id = if rng.chance(0.1) {
            ClientId::Tenant(Tenant::of(&format!("tenant-{number}")))
        } else {
            ClientId::Address(IpAddr::from([10, 0, 0, number]))
        };
        let start_ms = rng.within(0..=last_start_ms);
        let end_ms = start_ms + rng.weighted(&[(2, 100), (1, FAULTS_MS / 3)]);
        let send_times = (0..calls_each).map(|_| rng.within(start_ms..=end_ms));

        producers.push(Producer {
            id,
            collection: *rng.one_of(&collections).unwrap_or(&Collection::OldestFirst),
            send_times_ms: send_times.collect(),
            function: rng.index(functions),
            request_bytes: body_bytes(rng, quota),
            response_bytes: body_bytes(rng, quota),
            mix,
        });
    }
    producers
}

/// Returns a size of which few, dozens or any number of bodies fill a queue.
fn body_bytes(rng: &SharedRng, quota: &QueueQuota) -> u64 {
    let bodies = rng.weighted(&[(1, 3), (3, 8), (4, 32), (2, 128), (3, MIB)]);
    let bytes_max = quota.function_bytes / bodies;
    rng.within(bytes_max / 2..=bytes_max)
}

/// A call as its client and its function see it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedCall {
    pub number: CallNumber,
    /// The indices of its client and its function.
    pub producer: usize,
    pub function: usize,
    pub work_ms: u64,
    pub response_bytes: u64,
    /// The status with which each attempt fails, until the function is fixed.
    pub bad_status: Option<u16>,
}

impl Producer {
    /// Chooses the next call of this client, which has the index `producer`.
    pub(super) fn plan(
        &self,
        rng: &SharedRng,
        number: CallNumber,
        producer: usize,
        quota: &QueueQuota,
        functions: usize,
    ) -> PlannedCall {
        let mut call = PlannedCall {
            number,
            producer,
            function: self.function,
            work_ms: rng.within(10..=500),
            response_bytes: self.response_bytes,
            bad_status: None,
        };

        if rng.chance(self.mix.unusual) {
            call.function = rng.index(functions);
            call.response_bytes = body_bytes(rng, quota);
        }
        if rng.chance(self.mix.slow) {
            call.work_ms = SLOW_WORK_MS;
        }
        if rng.chance(self.mix.bad) {
            call.bad_status = Some(rng.weighted(&[(4, 422), (2, 500), (1, 429)]));
        }
        call
    }

    /// Returns what a gateway proposes for a call.
    pub(super) fn request(
        &self,
        rng: &SharedRng,
        call: PlannedCall,
        functions: &[QueuedFunction],
    ) -> NewCall {
        let function = &functions[call.function];
        let id = call.number.id();
        let mut options = CallOptions {
            callback: self.callback(call, functions),
            ..CallOptions::default()
        };

        if function.policy.result_ttl_ms > 0 && self.collection != Collection::Publisher {
            options.result = Some(ResultRetention {
                secret: CallSecret { bytes: id.0 },
                ttl_ms: function.policy.result_ttl_ms,
            });
        }
        if rng.chance(self.mix.keyed) {
            options.key = Some(IdempotencyKey {
                digest: id.0,
                fingerprint: id.0,
                retention_ms: DAY_MS,
            });
        }
        // Each bad call may hold up its ordering key for an hour.
        if call.bad_status.is_none() && rng.chance(self.mix.ordered) {
            let key = call.producer * functions.len() + call.function;
            options.ordering = Some((key as u128).to_be_bytes());
        }
        if rng.chance(self.mix.delayed) {
            options.start = Start::After(rng.within(1..=FAULTS_MS));
        }

        let enqueue = Enqueue {
            id,
            function: function.id.clone(),
            request: Bytes::from_static(b"head"),
            position: LogPosition::default(),
            body_file: Some(body_file(self.request_bytes)),
            client: self.id,
        };
        let is_durable = options != CallOptions::default();
        let options = is_durable.then(|| Box::new(options));
        NewCall { enqueue, options }
    }

    fn callback(&self, call: PlannedCall, functions: &[QueuedFunction]) -> Option<CallbackTarget> {
        let (queue, target) = match self.collection {
            Collection::FunctionCallback(receiver) => {
                (functions[receiver].id.clone(), "/done".to_owned())
            }
            Collection::ServerCallback => (
                functions[call.function].id.part(StoredPart::Callbacks),
                format!("https://server-{}.example/done", call.producer % 2),
            ),
            _ => return None,
        };
        Some(CallbackTarget {
            id: call.number.callback_id(),
            queue,
            target,
            is_internal: true,
            context: Vec::new(),
        })
    }
}

pub(super) fn body_file(bytes: u64) -> BodyFile {
    let digest = [0; 32];
    BodyFile { digest, bytes }
}

/// The number of a call, which ends the ids of the call, its callbacks and its response's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallNumber(pub u32);

impl CallNumber {
    pub(super) fn of(id: RequestId) -> Self {
        let number = id.0.last_chunk().expect("an id has 16 bytes");
        Self(u32::from_be_bytes(*number))
    }

    pub(super) fn is_callback(id: RequestId) -> bool {
        id != Self::of(id).id()
    }

    pub(super) fn id(self) -> RequestId {
        self.with_prefix(0)
    }

    fn callback_id(self) -> RequestId {
        self.with_prefix(1)
    }

    pub(super) fn file_id(self, attempt: u32, copy: usize) -> RequestId {
        self.with_prefix((u64::from(attempt) << 8) + copy as u64)
    }

    fn with_prefix(self, prefix: u64) -> RequestId {
        RequestId(((u128::from(prefix) << 64) + u128::from(self.0)).to_be_bytes())
    }
}
