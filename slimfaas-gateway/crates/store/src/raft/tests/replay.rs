//! Replays the recorded log of each cluster version. Replicas of different releases stay equal only
//! if every release derives the same rows and replies from it.

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use openraft::EntryPayload;
use ring::digest::{Context, SHA256};
use slimfaas_model::codec::{Codec, Reader};

use super::{TestFiles, scenario};
use crate::DiskWriter;
use crate::budget::StoreBudget;
use crate::raft::types::LogEntry;
use crate::raft::wire;
use crate::state::entry::decode_entry;
use crate::state::queue::command::Command;
use crate::state::version::{VERSION_FIRST, VERSION_MAX};

const ADVICE: &str = "Gateways of two releases would diverge during an upgrade. Do not record the \
                      log again: gate the change behind a new cluster version (\"Changing an apply \
                      rule\" in docs/internals/store.md)";

#[tokio::test]
async fn recorded_logs_cover_all_commands_and_replay_to_their_digests() {
    let mut commands = Vec::new();
    for version in VERSION_FIRST..=VERSION_MAX {
        let (entries, digests) = recorded(version).await;
        // Unlike the recording, this replica purges its log, which must make no difference.
        let budget = StoreBudget {
            log: 4 << 10,
            ..StoreBudget::largest()
        };
        let replayed = replay(&entries, budget).await;

        for ((entry, expected), found) in entries.iter().zip(digests).zip(replayed) {
            let index = entry.log_id.index;
            let of_entry = commands_of(entry);
            assert!(
                found == expected,
                "an apply rule of version {version} has changed. {ADVICE}. Entry {index} differs \
                 first: {of_entry:?}"
            );
            commands.extend(of_entry);
        }
    }

    check_all_commands_covered(commands);
}

fn check_all_commands_covered(commands: Vec<Command>) {
    check_covered(&commands);

    let mut ends = Vec::new();
    let mut jobs = Vec::new();
    let mut documents = Vec::new();
    for command in commands {
        match command {
            Command::Complete { end, .. } => ends.push(end),
            Command::Job(job) => jobs.push(job),
            Command::Document(document) => documents.push(document),
            _ => {}
        }
    }

    check_covered(&ends);
    check_covered(&jobs);
    check_covered(&documents);
}

/// Reads the entries of a version and their digests. `RECORD_LOG=1` records those of the latest one
/// if they are absent.
async fn recorded(version: u32) -> (Vec<LogEntry>, Vec<u64>) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures");
    let file = dir.join(format!("log-version-{version}.bin"));
    if !file.try_exists().unwrap() {
        let may_record = version == VERSION_MAX && std::env::var_os("RECORD_LOG").is_some();
        assert!(
            may_record,
            "{} is missing: for a new version, run this test once with RECORD_LOG=1",
            file.display()
        );

        let entries = scenario::entries();
        let digests = replay(&entries, StoreBudget::largest()).await;
        let bytes = wire::encoded(0, |writer| {
            writer.list(entries.iter(), wire::write_entry);
            writer.list(digests.into_iter(), |writer, digest| writer.fixed(digest));
        });
        std::fs::create_dir_all(dir).unwrap();
        std::fs::write(&file, bytes).unwrap();
    }

    let mut reader = Reader::new(std::fs::read(file).unwrap().into());
    let entries = reader.list(wire::read_entry).expect(ADVICE);
    let digests = reader.list(Reader::fixed).expect(ADVICE);
    (entries, digests)
}

/// Applies the entries with the real writer. Returns for each a digest of all states and replies up
/// to it.
async fn replay(entries: &[LogEntry], budget: StoreBudget) -> Vec<u64> {
    let files = TestFiles::new(DiskWriter::Inline, budget);
    files.append(entries.to_vec());

    let mut chain = Context::new(&SHA256);
    let mut digests = Vec::new();
    for entry in entries {
        let replies = files.apply(entry.clone()).await;
        chain.update(&replies.0.to_row());
        let state_digest = files.shared.applied.lock().digest_at(entry.log_id.index);
        chain.update(&state_digest.unwrap().to_be_bytes());
        digests.push(Reader::of(chain.clone().finish().as_ref()).fixed().unwrap());
    }
    digests
}

fn commands_of(entry: &LogEntry) -> Vec<Command> {
    let EntryPayload::Normal(content) = &entry.payload else {
        return Vec::new();
    };
    let (_, batches) = decode_entry(content.0.clone()).expect(ADVICE);
    batches
        .into_iter()
        .flat_map(|batch| batch.commands)
        .collect()
}

/// Checks that the values of an enum have every tag that its decoder knows.
fn check_covered<T: Codec>(values: &[T]) {
    let error = |tag: u8| T::from_row(Bytes::from(vec![tag])).err();
    let known: BTreeSet<u8> = (0..u8::MAX)
        .filter(|tag| error(*tag) != error(u8::MAX))
        .collect();
    let recorded: BTreeSet<u8> = values.iter().map(|value| value.to_row()[0]).collect();
    assert_eq!(
        recorded,
        known,
        "a kind of {} is in no recorded log. {ADVICE}",
        std::any::type_name::<T>()
    );
}
