//! The bytes of entries, replies and rows: stores and peers of the same format version read what
//! any of them wrote.

use std::fmt::Write as _;

use bytes::Bytes;
use slimfaas_model::codec::{Codec, hex};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RequestId, RunId, ScheduleId};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::{BodyFile, PayloadHead, QueuedBody, RequestPayload};
use strum::VariantArray;

use super::ReplicatedState;
use crate::state::documents::command::{DocumentCommand, DocumentPart};
use crate::state::entry::{Batch, BatchReply, decode_entry, encode_entry};
use crate::state::jobs::command::{self as job, JobCommand, NewRun, NewSchedule};
use crate::state::queue::command::{Command, Enqueue, Limit, QueueQuota, Reply, ScheduledWork};
use crate::state::queue::request::{AttemptEnd, LogPosition, PeerRun, Policy, ReportedOutcome};
use crate::test_util::cluster::job_share;
use crate::test_util::tables::MemoryTables;

const ME: PeerRun = PeerRun {
    node: 0x0102_0304_0506_0708,
    incarnation: 300,
};
const OTHER: PeerRun = PeerRun {
    node: 9,
    incarnation: u64::MAX,
};

fn id(number: u8) -> RequestId {
    RequestId([number; 16])
}

fn run_id(number: u8) -> RunId {
    RunId([number; 16])
}

fn schedule_id(number: u8) -> ScheduleId {
    ScheduleId([number; 16])
}

fn function() -> FunctionId {
    FunctionId::new("demo", "a")
}

fn enqueue(number: u8, body_file: Option<BodyFile>) -> Command {
    Command::Enqueue(Enqueue {
        id: id(number),
        function: function(),
        request: Bytes::from_static(b"request"),
        position: LogPosition::default(),
        body_file,
        client: ClientId::Gateway,
    })
}

fn complete(number: u8, attempt: u32, end: AttemptEnd) -> Command {
    Command::Complete {
        id: id(number),
        attempt,
        end,
    }
}

fn new_run(number: u8) -> NewRun {
    let spec = Bytes::from_static(b"{}");
    NewRun {
        id: run_id(number),
        job: function(),
        spec,
        ttl_ms: 60_000,
        job_max: 4,
        total_max: u32::MAX,
        share: job_share(),
        callback: None,
    }
}

fn part() -> DocumentPart {
    let content = Bytes::from_static(b"{}");
    DocumentPart {
        function: function(),
        version: 0x0102_0304_0506_0708,
        number: 0,
        count: 300,
        content,
    }
}

/// The log time of an entry, and its commands.
type Entry = (u64, Vec<Command>);

/// Every command, so that requests and runs of every phase are left.
fn entries() -> Vec<Entry> {
    let mut entries = [delivery_entries(), admin_entries(), job_entries()].concat();

    let remove = Command::Document(DocumentCommand::Remove {
        function: function(),
    });
    let put = Command::Document(DocumentCommand::Put(part()));
    entries.push((8000, vec![remove, put]));

    let expire = Command::Expire {
        function: function(),
        max: 0,
    };
    entries.push((9000, vec![expire]));
    entries
}

fn delivery_entries() -> Vec<Entry> {
    let file = BodyFile {
        digest: [3; 32],
        bytes: 1 << 30,
    };
    let budget = Command::Configure {
        function: function(),
        slots: 2,
        policy: Policy {
            timeout_ms: 120_000,
            retry_delays_ms: vec![2000, 4000],
            retry_statuses: vec![500, 502],
            ..Policy::default()
        },
    };
    let limits = Command::Limits(QueueQuota::default());

    let startup = vec![Command::PeerUp(ME), Command::PeerUp(OTHER), limits];
    let running = vec![budget, enqueue(1, None), enqueue(2, Some(file))];
    let mut backlog: Vec<_> = (3..=6).map(|number| enqueue(number, None)).collect();
    backlog.push(Command::Due);
    let first_ends = vec![
        complete(1, 1, AttemptEnd::Status(202)),
        complete(2, 1, AttemptEnd::Failed("refused".to_owned())),
    ];
    let second_ends = vec![
        complete(3, 1, AttemptEnd::Status(404)),
        complete(4, 1, AttemptEnd::TimedOut),
        Command::PeerDraining(OTHER),
    ];

    vec![
        (1000, startup),
        (2000, running),
        (2500, backlog),
        (3000, first_ends),
        (3100, second_ends),
    ]
}

fn admin_entries() -> Vec<Entry> {
    let restart = vec![
        Command::Replay(id(9)),
        Command::Delete(id(9)),
        Command::PeerDown(OTHER),
        Command::PeerUp(OTHER),
    ];
    let pause = Command::Pause {
        function: function(),
        paused: true,
    };
    let report = Command::CompletionReport {
        id: id(9),
        report: ReportedOutcome::Success,
    };
    let purge = Command::Purge {
        function: function(),
        max: 1,
    };
    let delete_dead = Command::DeleteDead {
        function: function(),
        max: 0,
    };
    let replay_all = Command::ReplayAll {
        function: function(),
        max: 0,
    };
    let clock = Command::Clock {
        now_ms: 4000,
        since_ms: 3000,
    };

    vec![
        (3200, restart),
        (3300, vec![pause, complete(6, 1, AttemptEnd::Returned)]),
        (3400, vec![report, enqueue(7, None), enqueue(8, None)]),
        (3500, vec![purge, delete_dead]),
        (3600, vec![replay_all, clock]),
    ]
}

fn run_commands() -> Vec<JobCommand> {
    let queue = [31, 32, 33, 35].map(|number| JobCommand::Run(new_run(number)));
    let start = [31, 32, 33].map(|number| JobCommand::Start {
        id: run_id(number),
        concurrency: 300,
    });
    let advance = [
        JobCommand::Created { id: run_id(31) },
        JobCommand::Refused {
            id: run_id(31),
            end: job::RunEnd::failed("exceeded quota"),
        },
        JobCommand::Finish {
            id: run_id(32),
            end: job::RunEnd::Succeeded,
        },
        JobCommand::Finish {
            id: run_id(33),
            end: job::RunEnd::failed("exit code 3"),
        },
        JobCommand::Adopt {
            id: run_id(34),
            job: function(),
            queued_ms: 1,
            started_ms: 2,
            ttl_ms: 3,
        },
        JobCommand::Delete { id: run_id(34) },
        JobCommand::Forget { id: run_id(32) },
    ];

    queue.into_iter().chain(start).chain(advance).collect()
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

fn job_entries() -> Vec<Entry> {
    let schedule = JobCommand::Schedule(NewSchedule {
        id: schedule_id(41),
        job: function(),
        spec: "{}".into(),
        job_max: 1,
        total_max: 1000,
        share: job_share(),
    });

    let mut first = run_commands();
    first.push(schedule.clone());
    for number in [42, 43] {
        first.push(JobCommand::RegisterSchedule {
            id: schedule_id(number),
            job: function(),
        });
    }
    first.push(JobCommand::Unschedule {
        id: schedule_id(43),
    });

    let mut first: Vec<_> = first.into_iter().map(Command::Job).collect();
    first.push(fire(41, 6000, Some(new_run(36))));
    first.push(fire(42, 6000, None));

    let second = vec![Command::Job(schedule), fire(41, 6500, None)];
    vec![(5000, first), (7000, second)]
}

#[test]
fn entries_and_rows_have_their_format() {
    let mut state = ReplicatedState::default();
    let mut tables = MemoryTables::default();
    let mut text = String::new();

    for (index, (now_ms, commands)) in (1..).zip(entries()) {
        // The first registers the process: only then its batches can be counted.
        let batch = Batch {
            from: ME,
            number: index - 1,
            commands,
        };
        let entry = encode_entry(now_ms, &[batch.encode()]);
        writeln!(text, "entry {index} {}", hex(&entry)).unwrap();
        let (_, batches) = decode_entry(entry.clone()).unwrap();
        assert_eq!(batches[0].encode(), batch.encode());

        let replies = state
            .apply(index, entry, &mut tables, &mut Vec::new())
            .unwrap();
        assert!(
            matches!(replies[..], [BatchReply::Applied(_)]),
            "{replies:?}"
        );

        state.save(&mut tables).unwrap();
        assert_eq!(
            ReplicatedState::load(&tables, state.supported).unwrap(),
            state
        );
    }

    for (table, key, value) in tables.rows() {
        writeln!(text, "{} {} {}", table.as_str(), hex(key), hex(value)).unwrap();
    }
    insta::assert_snapshot!(text);
}

#[test]
fn replies_have_their_format() {
    let limits = Limit::VARIANTS.iter().copied().map(Reply::Refused);
    let others = [
        Reply::Done,
        Reply::Stale,
        Reply::Changed {
            count: 1000,
            more: true,
        },
    ];
    let durable = [
        Reply::Duplicate {
            id: [1; 16],
            secret: None,
        },
        Reply::KeyReused,
        Reply::Skipped,
        Reply::EventRefused {
            call: 1,
            limit: Limit::ClientShare,
        },
        Reply::Evicting,
    ];
    let replies = limits.chain(others).chain(durable).collect();

    let mut text = String::new();
    for reply in [
        BatchReply::Applied(replies),
        BatchReply::NotUp,
        BatchReply::Settled,
    ] {
        let row = reply.to_row();
        writeln!(text, "{}", hex(&row)).unwrap();
        assert_eq!(BatchReply::from_row(row.into()), Ok(reply));
    }
    insta::assert_snapshot!(text);
}

#[test]
fn requests_have_their_format() {
    let mut text = String::new();
    for body in [
        QueuedBody::Inline(Bytes::from_static(b"body")),
        QueuedBody::File(BodyFile {
            digest: [7; 32],
            bytes: 1 << 40,
        }),
    ] {
        let headers = [("x-a", &b"\xff"[..]), ("x-a", b"2")];
        let request = RequestPayload {
            method: "POST".to_owned(),
            path_and_query: "/a?b=c".to_owned(),
            headers: headers
                .map(|(name, value)| (name.to_owned(), Bytes::from_static(value)))
                .into(),
            is_internal: false,
            body,
        };

        let encoded = PayloadHead::new(&request.method, &request.path_and_query, &headers)
            .with_body(&request.body);
        writeln!(text, "{}", hex(&encoded)).unwrap();

        assert!(RequestPayload::decode(encoded.slice(..encoded.len() - 1)).is_err());
        assert_eq!(RequestPayload::decode(encoded), Ok(request));
    }

    insta::assert_snapshot!(text);
}
