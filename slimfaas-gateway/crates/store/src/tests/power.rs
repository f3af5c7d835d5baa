//! Cuts the power at each sync of a run in turn: those of the log, and the checkpoints that let it be purged.
//! Everything acknowledged before must be there afterwards.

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
    stored: BTreeSet<u64>,
    done: BTreeSet<u64>,
    /// Requests whose completion was proposed, with or without a reply.
    perhaps_done: BTreeSet<u64>,
}

const REQUESTS: u64 = 14;

/// Proposes until everything is done or the store fails.
async fn run(node: &mut SingleNode, acknowledged: &mut Acknowledged) {
    for number in 1..=REQUESTS {
        if node.store.propose(enqueue(number, "f"), WAIT).await != Ok(Reply::Done) {
            return;
        }
        acknowledged.stored.insert(number);
        if number == REQUESTS / 2 && node.store.propose(budget("f", 2), WAIT).await.is_err() {
            return;
        }
    }
    for _ in 0..REQUESTS / 3 {
        let Ok(Some(effect)) = tokio::time::timeout(WAIT, node.effects.recv()).await else { return };
        let crate::Effect::Deliver(delivery) = effect else { return };
        let (id, attempt) = (delivery.assignment.id, delivery.assignment.attempt);
        let number = u128::from_be_bytes(id.0) as u64;
        acknowledged.perhaps_done.insert(number);
        let complete = Command::Complete { id, attempt, end: AttemptEnd::Status(200) };
        if node.store.propose(complete, WAIT).await != Ok(Reply::Done) {
            return;
        }
        acknowledged.done.insert(number);
    }
}

async fn check(disk: &SimulatedDisk, acknowledged: &Acknowledged, context: &str) {
    let node = SingleNode::on(disk, DiskWriter::Inline).await.unwrap_or_else(|error| panic!("{context}: {error}"));
    // The log is applied as soon as the node leads again.
    assert_eq!(node.store.propose(enqueue(99, "f"), WAIT).await, Ok(Reply::Done), "{context}");
    for number in &acknowledged.stored {
        let found = node.store.queued_request(id(*number)).unwrap();
        if acknowledged.done.contains(number) {
            assert_eq!(found, None, "{context}: {number} was done");
        } else if !acknowledged.perhaps_done.contains(number) {
            assert!(found.is_some(), "{context}: {number} was acknowledged and is lost");
            let request = node.store.request(id(*number)).unwrap().unwrap();
            assert_eq!(request, number.to_be_bytes().repeat(128), "{context}");
        }
    }
    let running = node.store.queue(&function("f")).unwrap().running;
    let held = (1..=REQUESTS).filter(|number| {
        let found = node.store.queued_request(id(*number)).unwrap();
        found.is_some_and(|found| matches!(found.queued.phase, RequestPhase::Running { .. }))
    });
    let held = held.count() as u64
        + u64::from(matches!(
            node.store.queued_request(id(99)).unwrap().unwrap().queued.phase,
            RequestPhase::Running { .. }
        ));
    assert_eq!(held, running, "{context}");
    assert_eq!(node.store.check_accepting(), Ok(()), "{context}");
}

#[tokio::test]
async fn nothing_acknowledged_is_lost_at_any_sync() {
    let steps = lose_power_at_every_sync(DiskWriter::Inline).await;
    assert!(steps as u64 >= REQUESTS + REQUESTS / 3, "each step was the last of some run: {steps}");
}

/// Thread scheduling decides how writes are batched here, so the number of syncs varies between runs.
#[tokio::test]
async fn nothing_acknowledged_is_lost_at_any_sync_of_a_thread() {
    let steps = lose_power_at_every_sync(DiskWriter::Thread).await;
    assert!(steps as u64 >= REQUESTS / 2, "{steps}");
}

/// Returns the number of distinct steps after which the power was cut.
async fn lose_power_at_every_sync(writer: DiskWriter) -> usize {
    let whole = SimulatedDisk::default();
    let mut acknowledged = Acknowledged::default();
    let mut node = SingleNode::on(&whole, writer.clone()).await.unwrap();
    run(&mut node, &mut acknowledged).await;
    let copied = node.store.state().unwrap().value(StateTable::Requests, &id(REQUESTS / 3 + 1).0).unwrap();
    assert!(copied.is_some() && node.store.first_log() > 0, "entries of queued requests are purged on the way");
    assert_eq!(acknowledged.done.len() as u64, REQUESTS / 3, "the script runs to its end while there is power");
    let syncs = whole.syncs();
    let mut steps = BTreeSet::new();
    for sync in 1..=syncs {
        let disk = SimulatedDisk::default();
        disk.fail_at(sync);
        let mut acknowledged = Acknowledged::default();
        if let Ok(mut node) = SingleNode::on(&disk, writer.clone()).await {
            run(&mut node, &mut acknowledged).await;
        }
        steps.insert((acknowledged.stored.len(), acknowledged.done.len()));
        let parts = [
            SurvivingWrites::Some(0),
            SurvivingWrites::Some(1),
            SurvivingWrites::Some(2),
            SurvivingWrites::Torn(Half::First),
            SurvivingWrites::Torn(Half::Second),
        ];
        for surviving in [SurvivingWrites::Nothing, SurvivingWrites::Everything].into_iter().chain(parts) {
            let found = disk.after_power_failure(surviving);
            check(
                &found,
                &acknowledged,
                &format!("power lost at sync {sync} of {syncs}, {surviving:?} of the rest written"),
            )
            .await;
        }
    }
    steps.len()
}

#[tokio::test]
async fn a_disk_that_fails_is_never_answered_with_success() {
    for writer in [DiskWriter::Thread, DiskWriter::Inline] {
        let disk = SimulatedDisk::default();
        let node = SingleNode::on(&disk, writer).await.unwrap();
        assert_eq!(node.store.propose(enqueue(1, "f"), WAIT).await, Ok(Reply::Done));
        disk.fail_at(1);
        let refused = node.store.propose(enqueue(2, "f"), WAIT).await;
        assert!(refused.is_err(), "{refused:?}");
        let message = until_problem(&node.store, ProblemKind::Failed).await;
        assert!(message.contains("the disk has no power"), "{message}");
        assert!(node.store.propose(enqueue(3, "f"), Duration::from_secs(1)).await.is_err());
    }
}
