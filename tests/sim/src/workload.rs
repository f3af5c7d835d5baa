//! The requests of callers and operators.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::id::{RequestId, RunId};
use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::call::CallSecret;
use slimfaas_model::queue::request::{PayloadHead, QueuedBody};
use slimfaas_model::queue::retry_budget::POSTPONEMENT_DEFAULT;
use slimfaas_model::spec::{ConcurrencyLimits, FunctionSpec, WhenFull};
use slimfaas_model::time::duration::millis;
use slimfaas_registry::FunctionReport;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_store::state::jobs::command::{JobCommand, JobShare, NewRun};
use slimfaas_store::state::queue::call::{CallOptions, IdempotencyKey, ResultRetention};
use slimfaas_store::state::queue::command::{Command, Enqueue, QueueQuota};
use slimfaas_store::state::queue::request::{LogPosition, ReportedOutcome};

use crate::rng::SharedRng;

/// Name of the only job.
pub const JOB: &str = "report";

/// Names of the functions. The last one's queued requests are occasionally deleted in bulk.
pub const FUNCTIONS: [&str; 4] = ["a", "b", EVICTING, BULK_TARGET];
/// The only function with `WhenFull: DropOldest`.
const EVICTING: &str = "lossy";
/// The only function that bulk deletions and bulk replays target.
const BULK_TARGET: &str = "scratch";

const ATTEMPT_TIMEOUT_MS: RangeInclusive<u64> = 300..=2000;
const RETRY_DELAY_MS: RangeInclusive<u64> = 0..=400;
/// Pairs of a weight and a number of retries.
const RETRY_COUNT_WEIGHTS: &[(u32, usize)] = &[(2, 0), (4, 1), (4, 3)];
/// Retention of keys and results, which ends within a run.
const RETENTION_MS: RangeInclusive<u64> = 500..=5000;

/// Bytes of a function's queue in a small store. About eight calls fill it.
const SMALL_QUEUE_BYTES: u64 = 12 << 10;

/// A sender of requests, by the last byte of its address.
#[derive(Clone, Copy)]
pub struct Sender(pub u8);

/// The senders of plain calls with their weights. The first two also send durable calls.
const SENDERS: &[(u32, Sender)] = &[
    (5, Sender(1)),
    (3, Sender(2)),
    (1, Sender(3)),
    (1, Sender(4)),
    (1, Sender(5)),
];

/// The effect of an operation, as the oracle needs to know it.
#[derive(Clone, Debug)]
pub enum OperationKind {
    Enqueue {
        number: u64,
        /// Whether bulk deletions and bulk replays may affect the request.
        is_bulk_target: bool,
        /// Number of retries of its function.
        retries: usize,
    },
    Callback {
        succeeded: bool,
    },
    /// Deletes or cancels the request.
    Delete,
    Replay,
    ReadResult,
    /// Requests a run of the job.
    Run(RunId),
    DeleteRun(RunId),
    /// Concerns no single request.
    Other,
    /// Concerns no single request, and is retried until it succeeds.
    Retried,
}

#[derive(Clone, Debug)]
pub struct Operation {
    pub request_id: RequestId,
    pub kind: OperationKind,
    pub command: Command,
    pub timeout: Duration,
}

/// Generates operations.
pub struct Workload {
    rng: SharedRng,
    /// Operations per second.
    pub rate: f64,
    count: u64,
    /// The settings of each function, without its concurrency.
    pub specs: BTreeMap<FunctionId, FunctionSpec>,
    /// Recent requests, for further operations.
    recent: Vec<Operation>,
    recent_runs: Vec<RunId>,
    /// The latest durable calls, whose callers may cancel them or read their results.
    recent_durable: Vec<RequestId>,
}

/// The number of recent requests that are remembered.
const RECENT: usize = 64;
const RECENT_DURABLE: usize = 3;

const NO_REQUEST: RequestId = RequestId([0; 16]);

#[derive(Clone, Copy)]
enum Kind {
    Enqueue,
    Submit,
    RepeatRecent,
    Cancel,
    ReadResult,
    Release,
    Delete,
    Replay,
    ReplayAll,
    Pause,
    BulkDelete,
    ChangeQuota,
    Run,
    DeleteRun,
}

const KIND_WEIGHTS: &[(u32, Kind)] = &[
    (55, Kind::Enqueue),
    (25, Kind::Submit),
    (5, Kind::RepeatRecent),
    (3, Kind::Cancel),
    (10, Kind::ReadResult),
    (1, Kind::Release),
    (3, Kind::Delete),
    (3, Kind::Replay),
    (1, Kind::ReplayAll),
    (2, Kind::Pause),
    (2, Kind::BulkDelete),
    (2, Kind::ChangeQuota),
    (8, Kind::Run),
    (1, Kind::DeleteRun),
];

impl Workload {
    pub fn new(rng: SharedRng) -> Self {
        let specs = FUNCTIONS
            .into_iter()
            .map(|name| (id(name), draw_spec(&rng, name)))
            .collect();

        Self {
            rng,
            rate: 0.0,
            count: 0,
            specs,
            recent: Vec::new(),
            recent_runs: Vec::new(),
            recent_durable: Vec::new(),
        }
    }

    /// Draws the operation of this millisecond. Returns `None` if none is due, or if the drawn kind
    /// needs an earlier request or run and there is none.
    pub fn next_operation(&mut self) -> Option<Operation> {
        let operations_per_ms = self.rate / 1000.0;
        if !self.rng.chance(operations_per_ms) {
            return None;
        }

        let operation = match self.rng.weighted(KIND_WEIGHTS) {
            Kind::Enqueue => self.enqueue(),
            Kind::Submit => self.submit(),
            Kind::RepeatRecent => self.repeat_recent()?,
            Kind::Cancel => self.on_durable_call(OperationKind::Delete, Command::Cancel)?,
            Kind::ReadResult => {
                self.on_durable_call(OperationKind::ReadResult, Command::ResultRead)?
            }
            Kind::Release => self.other(Command::Released(self.function())),
            Kind::Delete => self.on_recent_request(OperationKind::Delete, Command::Delete)?,
            Kind::Replay => self.on_recent_request(OperationKind::Replay, Command::Replay)?,
            Kind::ReplayAll => self.other(Command::ReplayAll {
                function: id(BULK_TARGET),
                max: 10,
            }),
            Kind::Pause => self.other(Command::Pause {
                function: self.function(),
                paused: self.rng.chance(0.5),
            }),
            Kind::BulkDelete => self.delete_in_bulk(),
            Kind::ChangeQuota => self.change_quota(),
            Kind::Run => self.run(),
            Kind::DeleteRun => self.delete_run()?,
        };
        Some(operation)
    }

    /// Returns an operation on one of the recent requests, if there is any.
    fn on_recent_request(
        &self,
        kind: OperationKind,
        command: fn(RequestId) -> Command,
    ) -> Option<Operation> {
        let request_id = self.rng.one_of(&self.recent)?.request_id;
        Some(self.new_operation(request_id, kind, command(request_id)))
    }

    /// Returns an operation on one of the latest durable calls, if there is any.
    fn on_durable_call(
        &self,
        kind: OperationKind,
        command: fn(RequestId) -> Command,
    ) -> Option<Operation> {
        let request_id = *self.rng.one_of(&self.recent_durable)?;
        Some(self.new_operation(request_id, kind, command(request_id)))
    }

    /// Repeats a recent request: a plain call with its id, and a durable one with its key.
    fn repeat_recent(&self) -> Option<Operation> {
        let mut operation = self.rng.one_of(&self.recent)?.clone();
        if let Command::Submit { enqueue, .. } = &mut operation.command {
            enqueue.id = RequestId::new(self.count, self.rng.sample(|rng| rng.random()));
            operation.request_id = enqueue.id;
        }
        Some(operation)
    }

    fn delete_in_bulk(&self) -> Operation {
        let function = id(BULK_TARGET);
        if self.rng.chance(0.5) {
            self.other(Command::Purge { function, max: 5 })
        } else {
            self.other(Command::DeleteDead { function, max: 5 })
        }
    }

    /// Makes the store so small that it fills up, by number or by size, or large again.
    fn change_quota(&self) -> Operation {
        let large = QueueQuota::default();
        let few_requests = QueueQuota {
            function_requests: 20,
            ..large
        };
        let few_bytes = QueueQuota {
            function_bytes: SMALL_QUEUE_BYTES,
            total_bytes: 2 * SMALL_QUEUE_BYTES,
            ..large
        };

        let limits = [(3, large), (1, few_requests), (2, few_bytes)];
        self.other(Command::Limits(self.rng.weighted(&limits)))
    }

    fn delete_run(&self) -> Option<Operation> {
        let id = *self.rng.one_of(&self.recent_runs)?;
        let command = Command::Job(JobCommand::Delete { id });
        Some(self.new_operation(NO_REQUEST, OperationKind::DeleteRun(id), command))
    }

    /// A caller without a successful reply may repeat its request.
    pub fn retries(&self) -> bool {
        self.rng.chance(0.5)
    }

    pub fn callback(&self, request_id: RequestId, succeeded: bool) -> Operation {
        self.new_operation(
            request_id,
            OperationKind::Callback { succeeded },
            Command::CompletionReport {
                id: request_id,
                report: if succeeded {
                    ReportedOutcome::Success
                } else {
                    ReportedOutcome::Failure
                },
            },
        )
    }

    pub fn other(&self, command: Command) -> Operation {
        self.new_operation(NO_REQUEST, OperationKind::Other, command)
    }

    pub fn retried(&self, command: Command) -> Operation {
        self.new_operation(NO_REQUEST, OperationKind::Retried, command)
    }

    /// Returns the operation that stores a new request.
    pub fn enqueue(&mut self) -> Operation {
        let operation = self.new_call(self.function(), self.rng.weighted(SENDERS));
        remember(&mut self.recent, operation.clone(), RECENT);
        operation
    }

    /// Returns the operation that stores a new call with an idempotency key and a result.
    fn submit(&mut self) -> Operation {
        let mut operation = self.new_call(self.function(), self.rng.weighted(&SENDERS[..2]));
        let Command::Enqueue(enqueue) = operation.command else {
            unreachable!("`new_call` returns an `Enqueue`");
        };
        let options = Box::new(durable_options(self.count, self.rng.within(RETENTION_MS)));
        operation.command = Command::Submit { enqueue, options };

        remember(&mut self.recent, operation.clone(), RECENT);
        remember(
            &mut self.recent_durable,
            operation.request_id,
            RECENT_DURABLE,
        );
        operation
    }

    /// Returns an operation that enqueues a new request for `function`. The request is not recorded
    /// as a target for later operations.
    pub fn new_call(&mut self, function: FunctionId, sender: Sender) -> Operation {
        self.count += 1;
        let number = self.count;
        let entropy = self.rng.sample(|rng| rng.random());
        let request_id = RequestId::new(number, entropy);

        let retries = self.specs[&function].async_calls.retry_delays.len();

        let body = QueuedBody::Inline(body_of(number));
        let request = PayloadHead::new("POST", &format!("/{number}"), &[]).with_body(&body);
        let is_bulk_target = &*function.name == BULK_TARGET;
        let enqueue = Enqueue {
            id: request_id,
            function,
            request,
            position: LogPosition::default(),
            body_file: None,
            client: ClientId::of([10, 0, 0, sender.0].into()),
        };

        let kind = OperationKind::Enqueue {
            number,
            is_bulk_target,
            retries,
        };
        self.new_operation(request_id, kind, Command::Enqueue(enqueue))
    }

    fn run(&mut self) -> Operation {
        self.count += 1;
        let id = RunId::new(self.count, self.rng.sample(|rng| rng.random()));
        remember(&mut self.recent_runs, id, RECENT);

        // All runs use the job's own specification.
        let spec = Bytes::from_static(b"{}");
        let run = NewRun {
            id,
            job: self::id(JOB),
            spec,
            ttl_ms: 2000,
            job_max: 20,
            total_max: 1000,
            share: JobShare {
                client: ClientId::Gateway,
                total_bytes: 1 << 20,
                turns_of: ClientId::Gateway,
            },
            callback: None,
        };
        self.new_operation(
            NO_REQUEST,
            OperationKind::Run(id),
            Command::Job(JobCommand::Run(run)),
        )
    }

    fn new_operation(
        &self,
        request_id: RequestId,
        kind: OperationKind,
        command: Command,
    ) -> Operation {
        let timeout = Duration::from_millis(self.rng.within(500..=10_000));
        Operation {
            request_id,
            kind,
            command,
            timeout,
        }
    }

    fn function(&self) -> FunctionId {
        let weights = [
            (4, FUNCTIONS[0]),
            (3, FUNCTIONS[1]),
            (2, EVICTING),
            (1, BULK_TARGET),
        ];
        id(self.rng.weighted(&weights))
    }
}

fn draw_spec(rng: &SharedRng, name: &str) -> FunctionSpec {
    let retries = rng.weighted(RETRY_COUNT_WEIGHTS);
    let postponements_ms = [(1, 0), (1, 2000), (2, millis(POSTPONEMENT_DEFAULT))];

    let mut spec = FunctionSpec::default();
    spec.async_calls.http_timeout = Duration::from_millis(rng.within(ATTEMPT_TIMEOUT_MS));
    spec.async_calls.retry_delays = (0..retries)
        .map(|_| Duration::from_millis(rng.within(RETRY_DELAY_MS)))
        .collect();
    spec.async_options.postponement = Duration::from_millis(rng.weighted(&postponements_ms));
    spec.async_options.when_full = when_full(&id(name));
    spec
}

pub fn when_full(function: &FunctionId) -> WhenFull {
    if &*function.name == EVICTING {
        WhenFull::DropOldest
    } else {
        WhenFull::Reject
    }
}

/// Appends an item to a list of the last `max` items.
fn remember<T>(recent: &mut Vec<T>, item: T, max: usize) {
    if recent.len() == max {
        recent.remove(0);
    }
    recent.push(item);
}

pub fn digest(value: u64) -> [u8; 16] {
    u128::from(value).to_be_bytes()
}

/// Returns the options of a call whose idempotency key and result are kept for `retention_ms`.
pub fn durable_options(key: u64, retention_ms: u64) -> CallOptions {
    CallOptions {
        key: Some(IdempotencyKey {
            digest: digest(key),
            fingerprint: [0; 16],
            retention_ms,
        }),
        result: Some(ResultRetention {
            secret: CallSecret { bytes: [0; 16] },
            ttl_ms: retention_ms,
        }),
        ..CallOptions::default()
    }
}

/// Returns the body of a simulated request, which functions check.
pub fn body_of(number: u64) -> Bytes {
    number
        .to_be_bytes()
        .repeat(16 + usize::try_from(number % 7).expect("less than seven") * 40)
        .into()
}

pub fn id(name: &str) -> FunctionId {
    FunctionId::new("demo", name)
}

fn pod(function: &str, number: u64) -> Pod {
    let name = format!("{function}-{number}");
    Pod {
        name: name.as_str().into(),
        url: Some(BaseUrl::http(Address::Host(name.into(), 80))),
        direct_url: None,
        instance: Default::default(),
        state: PodState::Ready,
        message: None,
    }
}

/// Describes a function with `replicas` replicas of `per_pod` slots each.
pub fn report(name: &str, spec: &FunctionSpec, replicas: u64, per_pod: u32) -> FunctionReport {
    let concurrency = ConcurrencyLimits {
        per_pod: Some(per_pod),
        ..ConcurrencyLimits::default()
    };

    FunctionReport {
        id: id(name),
        kind: WorkloadKind::Deployment,
        created: 0,
        spec: Arc::new(FunctionSpec {
            concurrency,
            ..spec.clone()
        }),
        problems: Arc::new([]),
        image: None,
        replicas_requested: u32::try_from(replicas).expect("a handful"),
        autoscaler: None,
        workload: Default::default(),
        pods: (0..replicas).map(|number| pod(name, number)).collect(),
    }
}
