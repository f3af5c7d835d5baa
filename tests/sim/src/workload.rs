//! The requests of callers and operators.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::Rng;
use slimfaas_model::address::Address;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::id::RequestId;
use slimfaas_model::request::{QueuedBody, StoredHead};
use slimfaas_model::spec::{FunctionSpec, ParallelLimits};
use slimfaas_store::state::jobs::command::{JobCommand, NewRun};
use slimfaas_store::state::queue::command::{Command, Enqueue, QueueQuota};
use slimfaas_store::state::queue::element::{Policy, RequestLocation};
use slimfaas_table::FunctionReport;
use slimfaas_table::view::{Pod, PodState};

use crate::jobs::JOB;
use crate::node::body_of;
use crate::rng::SharedRng;

/// The last function's elements are deleted in bulk now and then.
pub const FUNCTIONS: [&str; 3] = ["a", "b", "scratch"];

/// What an operation does with its element.
#[derive(Clone, Debug)]
pub enum What {
    Enqueue {
        number: u64,
        retries: usize,
        deletable: bool,
    },
    Callback {
        succeeded: bool,
    },
    Delete,
    Replay,
    /// A run of the job; its id stands for the element's.
    Run,
    DeleteRun,
    /// It concerns no single element.
    Other,
    /// The same, and it is repeated until it succeeds.
    Insisted,
}

#[derive(Clone, Debug)]
pub struct Operation {
    pub element: RequestId,
    pub what: What,
    pub command: Command,
    pub timeout: Duration,
}

/// Generates operations.
pub struct Workload {
    rng: SharedRng,
    /// Operations per second.
    pub rate: f64,
    count: u64,
    /// Recent elements, for further operations.
    recent: Vec<Operation>,
    recent_runs: Vec<RequestId>,
}

/// The number of recent elements that are remembered.
const RECENT: usize = 64;

const NO_ELEMENT: RequestId = RequestId([0; 16]);

#[derive(Clone, Copy)]
enum Kind {
    New,
    Again,
    Delete,
    Replay,
    ReplayAll,
    Pause,
    Bulk,
    Limits,
    Run,
    DeleteRun,
}

impl Workload {
    pub fn new(rng: SharedRng) -> Self {
        Self { rng, rate: 0.0, count: 0, recent: Vec::new(), recent_runs: Vec::new() }
    }

    /// The operation of this millisecond, if any.
    pub fn next_operation(&mut self) -> Option<Operation> {
        if !self.rng.chance(self.rate / 1000.0) {
            return None;
        }
        let kind = self.rng.weighted(&[
            (80, Kind::New),
            (5, Kind::Again),
            (3, Kind::Delete),
            (3, Kind::Replay),
            (1, Kind::ReplayAll),
            (2, Kind::Pause),
            (2, Kind::Bulk),
            (1, Kind::Limits),
            (8, Kind::Run),
            (1, Kind::DeleteRun),
        ]);
        let operation = match kind {
            Kind::New => self.enqueue(),
            Kind::Again => self.rng.one_of(&self.recent).cloned()?,
            Kind::Delete => {
                let element = self.rng.one_of(&self.recent)?.element;
                self.about(element, What::Delete, Command::Delete(element))
            }
            Kind::Replay => {
                let element = self.rng.one_of(&self.recent)?.element;
                self.about(element, What::Replay, Command::Replay(element))
            }
            Kind::ReplayAll => self.other(Command::ReplayAll { function: id("scratch"), max: 10 }),
            Kind::Pause => self.other(Command::Pause { function: self.function(), paused: self.rng.chance(0.5) }),
            Kind::Bulk if self.rng.chance(0.5) => self.other(Command::Purge { function: id("scratch"), max: 5 }),
            Kind::Bulk => self.other(Command::DeleteDead { function: id("scratch"), max: 5 }),
            Kind::Limits => {
                let function_elements = if self.rng.chance(0.5) { 20 } else { 1000 };
                self.other(Command::Limits(QueueQuota { function_elements, ..QueueQuota::default() }))
            }
            Kind::Run => self.run(),
            Kind::DeleteRun => {
                let run = *self.rng.one_of(&self.recent_runs)?;
                self.about(run, What::DeleteRun, Command::Job(JobCommand::Delete { id: run }))
            }
        };
        Some(operation)
    }

    /// A caller without a successful reply may repeat its request.
    pub fn asks_again(&self) -> bool {
        self.rng.chance(0.5)
    }

    pub fn callback(&self, element: RequestId, succeeded: bool) -> Operation {
        self.about(element, What::Callback { succeeded }, Command::Callback { element, succeeded })
    }

    pub fn other(&self, command: Command) -> Operation {
        self.about(NO_ELEMENT, What::Other, command)
    }

    pub fn insisted(&self, command: Command) -> Operation {
        self.about(NO_ELEMENT, What::Insisted, command)
    }

    fn enqueue(&mut self) -> Operation {
        self.count += 1;
        let number = self.count;
        let entropy = self.rng.roll(|rng| rng.r#gen());
        let element = RequestId::new(number, entropy);
        let function = self.function();
        let retries = self.rng.weighted(&[(2, 0), (4, 1), (4, 3)]);
        let policy = Policy {
            timeout_ms: self.rng.within(300..=2000),
            retry_delays_ms: (0..retries).map(|_| self.rng.within(0..=400)).collect(),
            retry_statuses: vec![500],
        };
        let body = QueuedBody::Inline(body_of(number));
        let request = StoredHead::new("POST", &format!("/{number}"), &[]).with_body(&body);
        let deletable = &*function.name == "scratch";
        let enqueue =
            Enqueue { id: element, function, policy, request, place: RequestLocation::default(), body_file: None };
        let what = What::Enqueue { number, retries, deletable };
        let operation = self.about(element, what, Command::Enqueue(enqueue));
        if self.recent.len() == RECENT {
            self.recent.remove(0);
        }
        self.recent.push(operation.clone());
        operation
    }

    fn run(&mut self) -> Operation {
        self.count += 1;
        let id = RequestId::new(self.count, self.rng.roll(|rng| rng.r#gen()));
        if self.recent_runs.len() == RECENT {
            self.recent_runs.remove(0);
        }
        self.recent_runs.push(id);
        // All runs use the job's own specification.
        let spec = Bytes::from_static(b"{}");
        let run = NewRun { id, job: self::id(JOB), spec, ttl_ms: 2000, job_max: 20, total_max: 1000 };
        self.about(id, What::Run, Command::Job(JobCommand::Run(run)))
    }

    fn about(&self, element: RequestId, what: What, command: Command) -> Operation {
        let timeout = Duration::from_millis(self.rng.within(500..=10_000));
        Operation { element, what, command, timeout }
    }

    fn function(&self) -> FunctionId {
        id(self.rng.weighted(&[(4, FUNCTIONS[0]), (3, FUNCTIONS[1]), (1, FUNCTIONS[2])]))
    }
}

pub fn id(name: &str) -> FunctionId {
    FunctionId::new("demo", name)
}

/// A function with this many replicas, and slots of each.
pub fn report(name: &str, replicas: u64, per_pod: u32) -> FunctionReport {
    let pod = |number: u64| Pod {
        name: format!("{name}-{number}").into(),
        address: Some(Address::Host(format!("{name}-{number}").into(), 80)),
        base_path: None,
        state: PodState::Ready,
        message: None,
    };
    let parallel = ParallelLimits { per_function: None, per_pod: Some(per_pod) };
    FunctionReport {
        id: id(name),
        kind: WorkloadKind::Deployment,
        spec: Arc::new(FunctionSpec { parallel, ..FunctionSpec::default() }),
        problems: Arc::new([]),
        image: None,
        replicas_requested: u32::try_from(replicas).expect("a handful"),
        autoscaler: None,
        pods: (0..replicas).map(pod).collect(),
    }
}
