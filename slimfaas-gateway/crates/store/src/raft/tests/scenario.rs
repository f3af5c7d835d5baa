//! The log that `replay` records for a new cluster version. It takes every branch of the apply
//! rules, on both sides of each limit. Changing it does not affect the logs that are already
//! recorded.

use bytes::Bytes;
use openraft::EntryPayload;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::{RequestId, RunId, ScheduleId};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::call::CallSecret;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_model::spec::WhenFull;

use crate::raft::conflict::EPOCHS_KEPT;
use crate::raft::types::{EntryContent, LeaderId, LogEntry, LogId, Membership};
use crate::state::documents::command::{DocumentCommand, DocumentPart};
use crate::state::entry::{Batch, encode_entry};
use crate::state::jobs::command::{JobCommand, JobShare, NewRun, NewSchedule, RunEnd};
use crate::state::jobs::plan::AHEAD_MAX_MS;
use crate::state::queue::call::{
    CallOptions, CallResponse, CallbackTarget, DropReason, IdempotencyKey, ResponseContent,
    ResultRetention, Start,
};
use crate::state::queue::command::{
    Command, Enqueue, NewCall, PodSuccessor, QueueQuota, ScheduledWork,
};
use crate::state::queue::plan::{DUE_MAX, REQUEST_OVERHEAD_BYTES};
use crate::state::queue::request::{
    ATTEMPTS_KEPT, AttemptEnd, LogPosition, PeerRun, Policy, ReportedOutcome,
};
use crate::state::queue::retry::LOSSES_FREE;
use crate::state::version::VERSION_MAX;
use crate::test_util::cluster::{function, id, job_share};

const A: PeerRun = PeerRun {
    node: 1,
    incarnation: 1,
};
const B: PeerRun = PeerRun {
    node: 2,
    incarnation: 1,
};
const C: PeerRun = PeerRun {
    node: 3,
    incarnation: 1,
};

const TIMEOUT_MS: u64 = 1000;
const DELAY_MS: u64 = 50;
const DAY_MS: u64 = 24 * 3600 * 1000;
/// A limit of which one client's share holds two requests.
const TWO_REQUESTS_BYTES: u64 = 3 * (1 + REQUEST_OVERHEAD_BYTES) - 1;

pub(super) fn entries() -> Vec<LogEntry> {
    let mut log = ScenarioLog {
        entries: Vec::new(),
        term: 1,
        now_ms: 10 * DAY_MS,
        last_id: 0,
    };
    log.push(EntryPayload::Membership(Membership::new_with_defaults(
        vec![[A.node].into()],
        [],
    )));
    log.each([
        Command::Version(VERSION_MAX),
        Command::Version(VERSION_MAX),
        Command::Due,
    ]);

    for part in [
        limits,
        dead_letters,
        peers,
        attempts,
        phases,
        timers,
        sessions,
        run_limits,
        run_phases,
        schedules,
        documents,
        durable,
        ticks,
        events,
        retry_budgets,
        shares,
        wrong_clocks,
        evictions,
        job_shares,
    ] {
        part(&mut log);
    }

    for _ in 0..EPOCHS_KEPT {
        log.term += 1;
        log.push(EntryPayload::Blank);
    }
    log.entries
}

struct ScenarioLog {
    entries: Vec<LogEntry>,
    term: u64,
    now_ms: u64,
    last_id: u64,
}

impl ScenarioLog {
    fn push(&mut self, payload: EntryPayload<EntryContent, Membership>) {
        let log_id = LogId::new(
            LeaderId {
                term: self.term,
                node_id: A.node,
            },
            self.entries.len() as u64,
        );
        self.entries.push(LogEntry { log_id, payload });
    }

    fn batches(&mut self, batches: &[Batch]) {
        let batches: Vec<Bytes> = batches.iter().map(Batch::encode).collect();
        self.push(EntryPayload::Normal(EntryContent(encode_entry(
            self.now_ms,
            &batches,
        ))));
    }

    fn entry(&mut self, commands: impl IntoIterator<Item = Command>) {
        self.batches(&[Batch {
            from: A,
            number: 0,
            commands: Vec::from_iter(commands),
        }]);
    }

    /// Appends an entry per command, so that the state after each is compared.
    fn each(&mut self, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            self.entry([command]);
        }
    }

    fn id(&mut self) -> RequestId {
        self.last_id += 1;
        id(self.last_id)
    }

    fn enqueue(&mut self, name: &str) -> RequestId {
        let id = self.id();
        self.entry([Command::Enqueue(request(id, name))]);
        id
    }
}

fn policy(delays_ms: &[u64]) -> Policy {
    Policy {
        timeout_ms: TIMEOUT_MS,
        retry_delays_ms: delays_ms.to_vec(),
        retry_statuses: vec![201, 202, 308, 429, 500, 503],
        ..Policy::default()
    }
}

fn configure(name: &str, slots: u32, policy: Policy) -> Command {
    Command::Configure {
        function: function(name),
        slots,
        policy,
    }
}

fn budget(name: &str, slots: u32) -> Command {
    configure(name, slots, policy(&[DELAY_MS]))
}

fn request(id: RequestId, name: &str) -> Enqueue {
    Enqueue {
        id,
        function: function(name),
        request: Bytes::from_static(b"r"),
        position: LogPosition::default(),
        body_file: None,
        client: ClientId::Gateway,
    }
}

fn complete(id: RequestId, attempt: u32, status: u16) -> Command {
    Command::Complete {
        id,
        attempt,
        end: AttemptEnd::Status(status),
    }
}

fn limits(log: &mut ScenarioLog) {
    // Each admits two requests. Where several limits are reached, the reply shows their order.
    let total_bytes = QueueQuota {
        total_bytes: 3 * TWO_REQUESTS_BYTES / 2,
        ..QueueQuota::default()
    };
    let total_requests = QueueQuota {
        total_requests: 2,
        ..total_bytes
    };
    let function_bytes = QueueQuota {
        function_bytes: TWO_REQUESTS_BYTES,
        ..total_requests
    };

    let function_requests = QueueQuota {
        function_requests: 2,
        ..function_bytes
    };
    for quota in [
        total_bytes,
        total_requests,
        function_bytes,
        function_requests,
    ] {
        log.entry([Command::Limits(quota)]);
        for name in ["full", "full", "full", "unknown"] {
            log.enqueue(name);
        }
        log.each([1, 5, 1].map(|max| Command::Purge {
            function: function("full"),
            max,
        }));
    }
}

fn dead_letters(log: &mut ScenarioLog) {
    let large = QueueQuota::default();
    let for_ever = QueueQuota {
        dead_age_ms: 0,
        ..large
    };
    for quota in [for_ever, large] {
        log.entry([Command::Limits(quota)]);
        for _ in 0..3 {
            log.enqueue("dead");
        }
        log.each([
            Command::Expire {
                function: function("dead"),
                max: 3,
            },
            Command::ReplayAll {
                function: function("dead"),
                max: 1,
            },
            Command::DeleteDead {
                function: function("dead"),
                max: 1,
            },
        ]);
    }
}

fn pause(name: &str) -> Command {
    Command::Pause {
        function: function(name),
        paused: true,
    }
}

fn resume(name: &str) -> Command {
    Command::Pause {
        function: function(name),
        paused: false,
    }
}

fn peers(log: &mut ScenarioLog) {
    log.entry([configure("lost", 1, policy(&[0])), budget("unknown", 0)]);
    let lost = log.enqueue("lost");
    let restarts = 2..u64::from(LOSSES_FREE) + 5;
    log.each(restarts.map(|incarnation| Command::PeerUp(PeerRun { incarnation, ..A })));
    log.each([
        Command::PeerDraining(A),
        Command::PeerDown(A),
        Command::Replay(lost),
    ]);
    log.each([A, B, C, C].map(Command::PeerUp));

    log.each([resume("unknown"), pause("spread"), budget("spread", 4)]);
    let ids = [(); 8].map(|()| log.enqueue("spread"));

    log.each([
        resume("spread"),
        complete(ids[1], 1, 200),
        Command::PeerDraining(B),
        budget("spread", 6),
    ]);

    log.each([
        Command::PeerDown(C),
        budget("spread", 1),
        Command::PeerDown(B),
        Command::PeerUp(B),
    ]);
}

fn attempt_ends() -> Vec<AttemptEnd> {
    let statuses = (199..=206)
        .chain(299..=308)
        .chain([399, 400, 404, 408, 429])
        .chain(499..=504);
    let mut ends: Vec<AttemptEnd> = statuses.map(AttemptEnd::Status).collect();

    let delayed = [
        (500, 1),
        (500, DELAY_MS + 1),
        (500, u64::MAX),
        (200, 70),
        (202, 70),
        (429, 70),
    ];
    ends.extend(delayed.map(|(status, delay_ms)| AttemptEnd::RetryAfter { status, delay_ms }));
    ends.extend([303, 307, 308].map(|status| AttemptEnd::Redirected {
        status,
        error: "loop".to_owned(),
    }));

    ends.extend([
        AttemptEnd::TimedOut,
        AttemptEnd::Failed("e".repeat(300)),
        AttemptEnd::Returned,
        AttemptEnd::BodyUnavailable,
        AttemptEnd::Denied("private".to_owned()),
        AttemptEnd::Undecided,
        AttemptEnd::PeerLost,
        AttemptEnd::ReportTimedOut,
        AttemptEnd::ReportedFailure,
        AttemptEnd::ReportedSuccess,
        AttemptEnd::AcceptedAsSuccess,
        AttemptEnd::AcceptedBy(1),
        AttemptEnd::AcceptedBy(2),
        AttemptEnd::PodEnded("evicted".to_owned()),
    ]);
    ends
}

/// Ends an attempt in every way, with a retry left and without.
fn attempts(log: &mut ScenarioLog) {
    for delays_ms in [&[DELAY_MS][..], &[]] {
        log.entry([configure("ends", u32::MAX, policy(delays_ms))]);
        for end in attempt_ends() {
            let id = log.enqueue("ends");
            log.entry([Command::Complete {
                id,
                attempt: 1,
                end,
            }]);
        }
    }

    log.entry([Command::PodEnded {
        function: function("ends"),
        pod: 1,
        reason: "evicted".to_owned(),
        successor: Some(PodSuccessor {
            pod: 2,
            since_ms: 0,
        }),
    }]);
    log.entry([Command::PodEnded {
        function: function("ends"),
        pod: 2,
        reason: "evicted".to_owned(),
        successor: None,
    }]);

    let delays_ms = [vec![0; ATTEMPTS_KEPT], vec![DELAY_MS]].concat();
    log.entry([configure("ends", u32::MAX, policy(&delays_ms))]);
    let id = log.enqueue("ends");
    let attempts = (1..).take(delays_ms.len());
    log.entry(attempts.map(|attempt| complete(id, attempt, 500)));
}

/// Applies each command about one request in each of its phases, while another request waits for
/// its slot.
fn phases(log: &mut ScenarioLog) {
    let commands: [fn(RequestId) -> Command; 9] = [
        |id| Command::Enqueue(request(id, "duplicate")),
        |id| complete(id, 1, 200),
        |id| complete(id, 2, 200),
        |id| Command::CompletionReport {
            id,
            report: ReportedOutcome::Success,
        },
        |id| Command::CompletionReport {
            id,
            report: ReportedOutcome::Failure,
        },
        |id| Command::CompletionReport {
            id,
            report: ReportedOutcome::AnonymousSuccess,
        },
        |id| Command::CompletionReport {
            id,
            report: ReportedOutcome::FailureOf(2),
        },
        Command::Replay,
        Command::Delete,
    ];

    // Ready, running, accepted, waiting, dead, and done.
    for (slots, status) in [
        (0, None),
        (1, None),
        (1, Some(202)),
        (1, Some(500)),
        (1, Some(400)),
        (1, Some(200)),
    ] {
        for command in commands {
            let id = enqueue_pair(log, slots);

            log.now_ms += 1;
            if let Some(status) = status {
                log.entry([complete(id, 1, status)]);
            }
            log.entry([command(id)]);
        }
    }
}

/// Stores two requests of a new function, and returns the first, whose body is a file.
fn enqueue_pair(log: &mut ScenarioLog, slots: u32) -> RequestId {
    let id = log.id();
    let next_id = log.id();
    let name = log.last_id.to_string();

    let mut first = request(id, &name);
    first.body_file = Some(BodyFile {
        digest: [7; 32],
        bytes: 1 << 20,
    });
    let second = request(next_id, &name);
    log.entry([
        Command::Enqueue(first),
        Command::Enqueue(second),
        budget(&name, slots),
    ]);
    id
}

/// Fires the timers that the former parts have left in every phase.
fn timers(log: &mut ScenarioLog) {
    log.entry([budget("ends", u32::MAX)]);
    let id = log.enqueue("ends");
    log.entry([complete(id, 1, 500)]);
    for step_ms in [DELAY_MS - 1, 1, TIMEOUT_MS, DAY_MS, 7 * DAY_MS] {
        log.now_ms += step_ms;
        log.entry([Command::Due]);
    }

    log.enqueue("ends");
    let now_ms = log.now_ms;
    log.each(
        [now_ms, now_ms + 5000, now_ms].map(|now_ms| Command::Clock {
            now_ms,
            since_ms: 0,
        }),
    );

    // Enough timers to fill one `Due`, of requests that are as small as possible.
    let function = FunctionId::new("", "");
    let mut many = Vec::new();
    for _ in 0..DUE_MAX {
        many.push(Command::Enqueue(Enqueue {
            function: function.clone(),
            ..request(log.id(), "")
        }));
    }
    log.entry(many);
    log.entry([Command::Expire {
        function,
        max: DUE_MAX,
    }]);

    log.now_ms += 8 * DAY_MS;
    log.each([Command::Due, Command::Due]);
}

/// Appends an entry that has the same batch twice.
fn send(log: &mut ScenarioLog, from: PeerRun, number: u64) {
    let commands = vec![Command::Enqueue(request(log.id(), "sessions"))];
    let batch = Batch {
        from,
        number,
        commands,
    };
    log.batches(&[batch.clone(), batch]);
}

fn sessions(log: &mut ScenarioLog) {
    let restarted = PeerRun {
        incarnation: 2,
        ..B
    };

    for (from, number) in [(B, 2), (B, 1), (A, 1), (A, 2), (B, 3), (B, 3), (B, 2)] {
        send(log, from, number);
    }

    for command in [
        Command::Due,
        Command::PeerUp(restarted),
        Command::PeerDown(restarted),
    ] {
        log.entry([command]);
        send(log, restarted, 1);
        send(log, B, 4);
    }
}

fn new_run(id: RunId, name: &str, job_max: u32, total_max: u32) -> NewRun {
    NewRun {
        id,
        job: function(name),
        spec: "{}".into(),
        ttl_ms: 60_000,
        job_max,
        total_max,
        share: job_share(),
        callback: None,
    }
}

fn run_with_callback(id: RunId) -> JobCommand {
    let mut run = new_run(id, "c", 99, 99);
    run.callback = Some(Box::new(CallbackTarget {
        id: RequestId(id.0),
        queue: function("runs"),
        target: "/done".to_owned(),
        is_internal: false,
        context: Vec::new(),
    }));
    JobCommand::Run(run)
}

fn start_run(id: RunId) -> JobCommand {
    JobCommand::Start { id, concurrency: 1 }
}

/// Reaches the limits of queued and of concurrent runs.
fn run_limits(log: &mut ScenarioLog) {
    let limited = ["a", "a", "a", "b", "b"].map(|name| new_run(RunId(log.id().0), name, 2, 3));
    let first = limited[0].id;
    let second = limited[1].id;
    log.each(limited.map(JobCommand::Run).map(Command::Job));

    let commands = [
        start_run(first),
        start_run(second),
        JobCommand::Delete { id: first },
        start_run(second),
        JobCommand::Forget { id: first },
        start_run(second),
    ];
    log.each(commands.map(Command::Job));
}

/// Applies each command in each phase of a run.
fn run_phases(log: &mut ScenarioLog) {
    let commands: [fn(RunId) -> JobCommand; 9] = [
        run_with_callback,
        |id| JobCommand::Start {
            id,
            concurrency: 99,
        },
        |id| JobCommand::Created { id },
        |id| JobCommand::Finish {
            id,
            end: RunEnd::Succeeded,
        },
        |id| JobCommand::Delete { id },
        |id| JobCommand::Forget { id },
        |id| JobCommand::Finish {
            id,
            end: RunEnd::failed("exit code 3"),
        },
        |id| JobCommand::Refused {
            id,
            end: RunEnd::failed("exceeded quota"),
        },
        |id| JobCommand::Adopt {
            id,
            job: function("c"),
            queued_ms: 1,
            started_ms: 2,
            ttl_ms: 3,
        },
    ];

    // The first five commands lead from one phase to the next.
    for phase in 0..=5 {
        let ids = commands.map(|_| RunId(log.id().0));
        for step in &commands[..phase] {
            log.entry(ids.map(step).map(Command::Job));
            log.now_ms += 1;
        }
        for (command, id) in commands.into_iter().zip(ids) {
            log.entry([Command::Job(command(id))]);
        }
    }
}

fn schedule_id(number: u8) -> ScheduleId {
    ScheduleId([number; 16])
}

fn fire(number: u8, planned_ms: u64, run: Option<NewRun>) -> Command {
    let schedule = schedule_id(number);
    match run {
        Some(run) => Command::Tick {
            schedule,
            planned_ms,
            is_exclusive: false,
            work: ScheduledWork::Run(run),
        },
        None => Command::Job(JobCommand::Skip {
            schedule,
            planned_ms,
        }),
    }
}

fn schedules(log: &mut ScenarioLog) {
    let created_ms = log.now_ms;
    let register = Command::Job(JobCommand::RegisterSchedule {
        id: schedule_id(9),
        job: function("a"),
    });
    log.each([register.clone(), register]);

    for (number, name) in [(1, "a"), (1, "a"), (2, "a"), (3, "b"), (4, "c")] {
        log.entry([Command::Job(JobCommand::Schedule(NewSchedule {
            id: schedule_id(number),
            job: function(name),
            spec: "{}".into(),
            job_max: 1,
            total_max: 2,
            share: job_share(),
        }))]);
    }

    log.now_ms += 10;
    let firings = [
        (2, 5, None),
        (1, 0, None),
        (1, 11, None),
        (1, 5, Some(0)),
        (1, 5, Some(9)),
        (9, 10, None),
    ];
    for (number, after_ms, job_max) in firings {
        let run = job_max.map(|job_max| new_run(RunId(log.id().0), "a", job_max, 99));
        log.entry([fire(number, created_ms + after_ms, run)]);
    }

    let clocks = [
        created_ms + 8,
        created_ms + 9 - AHEAD_MAX_MS,
        created_ms - AHEAD_MAX_MS,
    ];
    log.each(clocks.map(|now_ms| Command::Clock {
        now_ms,
        since_ms: created_ms,
    }));

    let unschedule = Command::Job(JobCommand::Unschedule { id: schedule_id(1) });
    log.each([unschedule.clone(), unschedule]);
}

fn documents(log: &mut ScenarioLog) {
    for (version, number) in [(1, 1), (1, 0), (1, 1), (1, 1), (2, 1), (2, 0), (2, 2)] {
        let part = DocumentPart {
            function: function("a"),
            version,
            number,
            count: 3,
            content: "{}".into(),
        };
        log.entry([Command::Document(DocumentCommand::Put(part))]);
    }

    log.each(["a", "a"].map(|name| {
        Command::Document(DocumentCommand::Remove {
            function: function(name),
        })
    }));
}

fn key(digest: [u8; 16], fingerprint: u8) -> IdempotencyKey {
    IdempotencyKey {
        digest,
        fingerprint: [fingerprint; 16],
        retention_ms: 2 * TIMEOUT_MS,
    }
}

/// Stores a call with all options, and returns its id.
fn submit(log: &mut ScenarioLog, start: Start) -> RequestId {
    let id = log.id();
    let duplicate = CallOptions {
        key: Some(key(id.0, 1)),
        start,
        ordering: Some([1; 16]),
        result: Some(ResultRetention {
            secret: CallSecret { bytes: id.0 },
            ttl_ms: TIMEOUT_MS,
        }),
        callback: None,
    };

    let mut original = duplicate.clone();
    original.callback = Some(CallbackTarget {
        id: log.id(),
        queue: function("durable").part(StoredPart::Callbacks),
        target: "http://a/".to_owned(),
        is_internal: false,
        context: vec![("traceparent".to_owned(), "t".into())],
    });

    let mut reused_key = duplicate.clone();
    reused_key.key = Some(key(id.0, 2));

    let all = [original, duplicate, reused_key];
    log.entry(all.map(|options| Command::Submit {
        enqueue: request(id, "durable"),
        options: Box::new(options),
    }));
    id
}

/// Stored events, and the response that a dead letter keeps.
fn events(log: &mut ScenarioLog) {
    log.entry([Command::PeerUp(A), budget("plain", 9), budget("keyed", 9)]);

    // The smaller quota rejects the event as a whole.
    for function_requests in [99, 1] {
        log.entry([Command::Limits(QueueQuota {
            function_requests,
            ..QueueQuota::default()
        })]);

        let keyed = log.id();
        for fingerprint in [1, 1, 2] {
            let options = CallOptions {
                key: Some(key(keyed.0, fingerprint)),
                ..CallOptions::default()
            };
            let calls = vec![
                NewCall {
                    enqueue: request(keyed, "keyed"),
                    options: Some(Box::new(options)),
                },
                NewCall {
                    enqueue: request(log.id(), "plain"),
                    options: None,
                },
            ];
            log.entry([Command::Publish(calls)]);
        }

        log.entry([Command::Finish {
            id: keyed,
            attempt: 1,
            end: AttemptEnd::Status(422),
            response: CallResponse {
                status: 422,
                headers: Vec::new(),
                body: ResponseContent::Inline("b".repeat(600).into()),
            },
        }]);
    }
}

fn durable(log: &mut ScenarioLog) {
    let file = BodyFile {
        digest: [1; 32],
        bytes: 1000,
    };
    log.entry([Command::PeerUp(A), configure("durable", 2, policy(&[0]))]);

    // The smaller quotas drop bodies, and then reject calls.
    for (function_requests, function_bytes) in [(99, 1 << 20), (99, 9000), (99, 3000), (2, 1 << 20)]
    {
        log.entry([Command::Limits(QueueQuota {
            function_requests,
            function_bytes,
            ..QueueQuota::default()
        })]);

        let files = ResponseContent::Files {
            ids: vec![log.id(), log.id()],
            file,
        };
        end_calls(log, 200, files);
        end_calls(log, 404, ResponseContent::Inline("body".into()));
        end_calls(log, 500, ResponseContent::Dropped(DropReason::TooLarge));

        for _ in 0..3 {
            log.now_ms += DAY_MS;
            log.entry([Command::Due]);
        }
    }
}

/// Corrects the time while calls, results and keys wait.
fn wrong_clocks(log: &mut ScenarioLog) {
    submit(log, Start::At(log.now_ms + DAY_MS));
    submit(log, Start::After(DELAY_MS));

    let since_ms = log.now_ms;
    let now_ms = since_ms + DAY_MS;
    let step = Command::ClockStep { now_ms, since_ms };
    log.each([
        Command::ClockAhead(DELAY_MS),
        step.clone(),
        step,
        Command::ClockAhead(0),
    ]);
    log.now_ms = now_ms;
}

/// Ends three ordered calls: by this response, by an early completion report, and by a purge.
fn end_calls(log: &mut ScenarioLog, status: u16, body: ResponseContent) {
    let first = submit(log, Start::Now);
    let second = submit(log, Start::After(DELAY_MS));
    submit(log, Start::At(log.now_ms + DAY_MS));

    let response = CallResponse {
        status,
        headers: vec![("content-type".to_owned(), "a/b".into())],
        body,
    };
    let finish = Command::Finish {
        id: first,
        attempt: 1,
        end: AttemptEnd::Status(status),
        response,
    };
    log.each([finish.clone(), finish]);
    log.each([Command::Cancel(first), complete(first, 2, 500)]);

    log.now_ms += DELAY_MS;
    log.each([Command::Due, Command::Replay(first)]);
    let report = Command::CompletionReport {
        id: second,
        report: ReportedOutcome::Success,
    };
    log.each([report, complete(second, 1, 202)]);

    log.entry([Command::Purge {
        function: function("durable"),
        max: 9,
    }]);
}

fn ticks(log: &mut ScenarioLog) {
    log.entry([Command::Limits(QueueQuota::default())]);
    let run = new_run(RunId(log.id().0), "keyed", 99, 99);
    for fingerprint in [1, 1, 2] {
        log.entry([Command::KeyedJob {
            key: key([9; 16], fingerprint),
            command: JobCommand::Run(run.clone()),
        }]);
    }

    let schedule = schedule_id(7);
    log.entry([Command::Job(JobCommand::RegisterSchedule {
        id: schedule,
        job: function("keyed"),
    })]);

    for is_call in [false, true] {
        for is_exclusive in [true, true, false] {
            log.now_ms += 2 * TIMEOUT_MS;
            let work = if is_call {
                ScheduledWork::Call(request(log.id(), "ticks"))
            } else {
                ScheduledWork::Run(new_run(RunId(log.id().0), "keyed", 99, 99))
            };
            let tick = Command::Tick {
                schedule,
                planned_ms: log.now_ms,
                is_exclusive,
                work,
            };
            log.each([tick.clone(), tick, Command::Due]);
        }
        log.entry([Command::Job(JobCommand::Delete { id: run.id })]);
    }
}

/// Stores a request of the client with this number.
fn enqueue_from(log: &mut ScenarioLog, name: &str, client: u8) -> RequestId {
    let id = log.id();
    let mut enqueue = request(id, name);
    enqueue.client = ClientId::of([10, 0, 0, client].into());

    log.entry([Command::Enqueue(enqueue)]);
    id
}

/// Lets time pass, and ends the attempts in flight with `status`.
fn answer_all(log: &mut ScenarioLog, ids: &[RequestId], status: u16) {
    const ATTEMPTS_MAX: u32 = 5;

    log.now_ms += 700;
    log.entry([Command::Due]);

    // The attempt numbers are unknown here, and the wrong ones are ignored.
    log.now_ms += 1;
    let attempts = (1..=ATTEMPTS_MAX).rev();
    log.entry(
        attempts.flat_map(|attempt| ids.iter().map(move |id| complete(*id, attempt, status))),
    );
}

fn retry_budgets(log: &mut ScenarioLog) {
    log.each([Command::Limits(QueueQuota::default()), Command::PeerUp(A)]);

    // Each case has the calls, their clients, the rate limit, and the status of each round.
    let cases: [(u8, u8, u64, &[u16]); 4] = [
        (12, 5, 0, &[500, 503, 503, 404, 200, 200, 200]),
        (
            20,
            1,
            0,
            &[503, 503, 503, 503, 503, 200, 503, 503, 503, 503],
        ),
        (6, 2, 0, &[429, 429, 200, 429, 429, 429, 429, 200, 200]),
        (3, 1, 300_000, &[200, 200, 200]),
    ];
    for (calls, clients, interval_us, statuses) in cases {
        let name = format!("retries-{calls}-{interval_us}");
        let policy = Policy {
            interval_us,
            postponement_ms: 5000,
            ..policy(&[DELAY_MS, DELAY_MS])
        };
        log.entry([configure(&name, 3, policy)]);

        let ids: Vec<RequestId> = (0..calls)
            .map(|call| enqueue_from(log, &name, call % clients))
            .collect();
        for status in statuses {
            answer_all(log, &ids, *status);
        }
        log.entry([Command::Released(function(&name))]);
    }
}

fn shares(log: &mut ScenarioLog) {
    let quota = QueueQuota {
        function_requests: 9,
        ..QueueQuota::default()
    };
    log.entry([Command::Limits(quota)]);
    let ids = [1, 1, 1, 1, 1, 1, 1, 1, 1, 2].map(|client| enqueue_from(log, "shares", client));

    // Dead letters count like unfinished calls.
    log.entry([Command::Expire {
        function: function("shares"),
        max: 2,
    }]);
    log.entry([budget("shares", 9)]);
    answer_all(log, &ids, 404);
    for client in [1, 2] {
        enqueue_from(log, "shares", client);
    }
    log.entry([Command::Replay(ids[0])]);
}

/// Fills a small store with results, keys, dead letters and delayed calls of several clients.
fn evictions(log: &mut ScenarioLog) {
    const FUNCTION_BYTES: u64 = 16 << 10;

    let quota = QueueQuota {
        function_bytes: FUNCTION_BYTES,
        total_bytes: 2 * FUNCTION_BYTES,
        ..QueueQuota::default()
    };
    log.entry([Command::Limits(quota)]);

    let mut delayed = Vec::new();
    for name in ["evictions", "evictions-2", "evictions-3"] {
        let mut policy = policy(&[]);
        if name == "evictions" {
            policy.when_full = WhenFull::DropOldest;
            policy.result_ttl_ms = 2 * TIMEOUT_MS;
        }
        log.entry([configure(name, 9, policy)]);
        for call in 0..48_u8 {
            // One client dominates at first, and then each call has another one.
            let client = if call < 36 { 0 } else { call };
            let id = submit_from(log, name, client, Start::Now);
            let response = CallResponse {
                status: if call % 6 == 5 { 404 } else { 200 },
                headers: Vec::new(),
                body: ResponseContent::Inline(vec![0; if call < 3 { 2000 } else { 0 }].into()),
            };
            log.entry([Command::Finish {
                id,
                attempt: 1,
                end: AttemptEnd::Status(response.status),
                response,
            }]);
            if call % 4 == 0 {
                log.each([Command::ResultRead(id), Command::ResultRead(id)]);
            }
        }
        for _ in 0..24 {
            delayed.push(submit_from(log, name, 0, Start::After(DAY_MS)));
        }
    }

    log.entry([Command::DeleteMany(delayed)]);
    for client in [Some(ClientId::of([10, 0, 0, 0].into())), None] {
        log.entry([Command::Forget {
            function: function("evictions"),
            client,
            max: 20,
        }]);
    }
    log.now_ms += DAY_MS;
    log.entry([Command::Due]);
}

/// Stores a call of the client with this number, which leaves a result and a key.
fn submit_from(log: &mut ScenarioLog, name: &str, client: u8, start: Start) -> RequestId {
    let id = log.id();
    let mut enqueue = request(id, name);
    enqueue.client = ClientId::of([10, 0, 0, client].into());

    let options = Box::new(CallOptions {
        key: Some(key(id.0, 1)),
        start,
        result: Some(ResultRetention {
            secret: CallSecret { bytes: id.0 },
            ttl_ms: TIMEOUT_MS,
        }),
        ..CallOptions::default()
    });
    log.entry([Command::Submit { enqueue, options }]);
    id
}

/// Lets one client fill its share of a job's runs and schedules, and another one add to them.
fn job_shares(log: &mut ScenarioLog) {
    for number in 0..24_u8 {
        let client = ClientId::of([10, 0, 0, u8::from(number >= 20)].into());
        let share = JobShare {
            client,
            total_bytes: 1 << 20,
            turns_of: client,
        };

        let run = NewRun {
            share,
            ..new_run(RunId(log.id().0), "shared", 18, 999)
        };
        let schedule = NewSchedule {
            id: schedule_id(100 + number),
            job: function("shared"),
            spec: "{}".into(),
            job_max: 18,
            total_max: 999,
            share,
        };
        log.each([
            Command::Job(JobCommand::Run(run)),
            Command::Job(JobCommand::Schedule(schedule)),
        ]);

        log.now_ms += TIMEOUT_MS;
        let run = NewRun {
            share,
            ..new_run(RunId(log.id().0), "shared", 18, 999)
        };
        log.entry([Command::Tick {
            schedule: schedule_id(100 + number),
            planned_ms: log.now_ms,
            is_exclusive: false,
            work: ScheduledWork::Run(run),
        }]);
    }
}
