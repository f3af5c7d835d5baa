//! Cuts the power at each sync of a run in turn: those of the log, and the checkpoints that let it
//! be purged. Everything acknowledged before must be there afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use super::SingleNode;
use super::disk::{Half, SurvivingWrites};
use crate::DiskWriter;
use crate::state::queue::command::{Command, Reply};
use crate::state::queue::request::{AttemptEnd, RequestPhase};
use crate::state::tables::{StateTable, TableReader};
use crate::status::ProblemKind;
use crate::test_util::cluster::{WAIT, budget, enqueue, function, id, until_problem};
use crate::test_util::disk::SimulatedDisk;

/// Operations that the store acknowledged before the power failure.
#[derive(Debug, Default)]
struct Acknowledged {
    /// Number of finished steps. The first one opens the store, and each of the others is a
    /// proposal.
    steps: u64,
    stored: BTreeSet<u64>,
    done: BTreeSet<u64>,
    /// Requests whose completion was proposed, with or without a reply.
    perhaps_done: BTreeSet<u64>,
}

const REQUESTS: u64 = 14;

/// The request that a restarted store must accept.
const PROBE: u64 = 99;

/// Opens a store and proposes until everything is done. Calls `before_step` with each step's index.
/// Returns `None` if the store fails.
async fn run(
    disk: &SimulatedDisk,
    writer: DiskWriter,
    acknowledged: &mut Acknowledged,
    before_step: impl Fn(u64),
) -> Option<SingleNode> {
    before_step(0);
    let mut node = SingleNode::on(disk, writer).await.ok()?;
    acknowledged.steps += 1;

    let mut propose = async |command| {
        before_step(acknowledged.steps);
        assert_eq!(node.store.propose(command, WAIT).await.ok()?, Reply::Done);
        acknowledged.steps += 1;
        Some(())
    };

    for number in 1..=REQUESTS {
        propose(enqueue(number, "f")).await?;
        acknowledged.stored.insert(number);
        if number == REQUESTS / 2 {
            propose(budget("f", 2)).await?;
        }
    }

    for _ in 0..REQUESTS / 3 {
        let effect = tokio::time::timeout(WAIT, node.effects.recv())
            .await
            .ok()??;
        let crate::Effect::Deliver(delivery) = effect else {
            return None;
        };
        let id = delivery.assignment.id;
        let attempt = delivery.assignment.attempt;
        let number = u128::from_be_bytes(id.0) as u64;

        acknowledged.perhaps_done.insert(number);
        propose(Command::Complete {
            id,
            attempt,
            end: AttemptEnd::Status(200),
        })
        .await?;
        acknowledged.done.insert(number);
    }
    Some(node)
}

async fn check(disk: &SimulatedDisk, acknowledged: &Acknowledged, context: &str) {
    let node = SingleNode::on(disk, DiskWriter::Inline)
        .await
        .unwrap_or_else(|error| panic!("{context}: {error}"));
    // The log is applied as soon as the node leads again.
    assert_eq!(
        node.store.propose(enqueue(PROBE, "f"), WAIT).await,
        Ok(Reply::Done),
        "{context}"
    );

    for number in &acknowledged.stored {
        let found = node.store.queued_request(id(*number)).unwrap();
        if acknowledged.done.contains(number) {
            assert_eq!(found, None, "{context}: {number} was done");
        } else if !acknowledged.perhaps_done.contains(number) {
            assert!(
                found.is_some(),
                "{context}: {number} was acknowledged and is lost"
            );
            let request = node.store.request(id(*number)).unwrap().unwrap();
            assert_eq!(request, number.to_be_bytes().repeat(128), "{context}");
        }
    }

    assert!(node.store.queued_request(id(PROBE)).unwrap().is_some());
    let running = node.store.queue(&function("f")).unwrap().running;
    assert_eq!(running_rows(&node), running, "{context}");
    assert_eq!(node.store.check_accepting(), Ok(()), "{context}");
}

/// Counts the requests whose row says that they are running.
fn running_rows(node: &SingleNode) -> u64 {
    let numbers = (1..=REQUESTS).chain([PROBE]);
    numbers
        .filter_map(|number| node.store.queued_request(id(number)).unwrap())
        .filter(|record| matches!(record.queued.phase, RequestPhase::Running { .. }))
        .count() as u64
}

#[tokio::test]
async fn nothing_acknowledged_is_lost_at_any_sync() {
    lose_power_at_every_sync(DiskWriter::Inline).await;
}

#[tokio::test]
async fn nothing_acknowledged_is_lost_at_any_sync_of_a_thread() {
    lose_power_at_every_sync(DiskWriter::Thread).await;
}

const OUTCOMES: [SurvivingWrites; 7] = [
    SurvivingWrites::Nothing,
    SurvivingWrites::Everything,
    SurvivingWrites::Some(0),
    SurvivingWrites::Some(1),
    SurvivingWrites::Some(2),
    SurvivingWrites::Torn(Half::First),
    SurvivingWrites::Torn(Half::Second),
];

/// Runs without a failure, and returns the number of steps.
async fn count_steps(writer: DiskWriter) -> u64 {
    let mut whole = Acknowledged::default();
    let node = run(&SimulatedDisk::default(), writer, &mut whole, |_| {}).await;
    let node = node.expect("the script runs to its end while there is power");

    // Entries of queued requests are purged on the way.
    let state = node.store.state().unwrap();
    let oldest_queued = id(REQUESTS / 3 + 1);
    let copied = state.value(StateTable::Requests, &oldest_queued.0).unwrap();
    assert!(copied.is_some());
    assert!(node.store.first_log() > 0);
    whole.steps
}

/// Cuts the power at one sync, checks all outcomes, and returns the number of finished steps.
async fn lose_power_at(writer: DiskWriter, step: u64, sync: u64) -> u64 {
    let disk = SimulatedDisk::default();
    let mut acknowledged = Acknowledged::default();
    run(&disk, writer, &mut acknowledged, |next| {
        if next == step {
            disk.fail_at(sync);
        }
    })
    .await;
    let finished = acknowledged.steps;
    assert!(
        finished >= step,
        "step {finished} failed while there was power"
    );

    for surviving in OUTCOMES {
        let context =
            format!("power lost at sync {sync} of step {step}, {surviving:?} of the rest written");
        let restarted = disk.after_power_failure(surviving);
        check(&restarted, &acknowledged, &context).await;
    }
    finished
}

/// Counts syncs from the start of each step, because timers and batching make their number vary
/// between runs.
async fn lose_power_at_every_sync(writer: DiskWriter) {
    for step in 0..count_steps(writer.clone()).await {
        for sync in 1.. {
            let finished = lose_power_at(writer.clone(), step, sync).await;
            if finished > step {
                assert!(sync > 1, "step {step} was acknowledged without a sync");
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_disk_that_fails_is_never_answered_with_success() {
    for writer in [DiskWriter::Thread, DiskWriter::Inline] {
        let disk = SimulatedDisk::default();
        let node = SingleNode::on(&disk, writer).await.unwrap();
        assert_eq!(
            node.store.propose(enqueue(1, "f"), WAIT).await,
            Ok(Reply::Done)
        );

        disk.fail_at(1);
        let refused = node.store.propose(enqueue(2, "f"), WAIT).await;
        assert!(refused.is_err(), "{refused:?}");
        let message = until_problem(&node.store, ProblemKind::Failed).await;
        assert!(message.contains("the disk has no power"), "{message}");

        let later = node.store.propose(enqueue(3, "f"), Duration::from_secs(1));
        assert!(later.await.is_err());
    }
}
