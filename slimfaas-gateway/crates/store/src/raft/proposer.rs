//! The path of a command into the log.
//!
//! On every node, [`run`] gathers pending commands into a batch and sends it to the leader until
//! its outcome is known. On the leader, [`run_sequencer`] gathers the batches of all nodes into one
//! log entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::Raft;
use slimfaas_model::codec::{Codec, Reader};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::{self, wait_or_pending};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::links::{PeerLinks, RaftCallError, kind};
use super::log_database::NodeIdentity;
use super::shared::StoreShared;
use super::types::{EntryContent, Types};
use super::writer::{Job, LogChange, WriterHandle, WriterStopped};
use crate::StoreError;
use crate::state::entry::{Batch, BatchReply, encode_entry};
use crate::state::queue::command::{Command, Reply};
use crate::state::queue::request::PeerRun;

/// Maximum number of commands that wait for a batch.
pub(super) const PROPOSALS_MAX: usize = 8192;

/// Maximum number of batches that the leader has not answered yet.
const BATCHES_IN_FLIGHT: usize = 2;

const BATCH_COMMANDS: usize = 1024;

/// Timeout of the first attempt, which may have been lost. It doubles, as the disks may be slow.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay between two attempts while the leader stays the same.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Log entries that were given to Raft and are not applied yet. With one, everything that arrives
/// while the disks work joins the next entry. With two, entries were half as large, which cost more
/// than the idle time between them.
const ENTRIES_IN_FLIGHT: usize = 1;

/// Maximum wait for more batches once at least [`COMMIT_SIBLINGS`] are concurrent, like
/// PostgreSQL's `commit_delay`. Without it, the callers that an entry has answered just miss the
/// next one, and each sync stores half as much.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
const COMMIT_SIBLINGS: usize = 3;

/// Maximum delay of an entry while a follower is about to fall behind the retained log, and its
/// poll interval.
const CONGESTION_DELAY_MAX: Duration = Duration::from_millis(500);
const CONGESTION_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Batches that wait on the leader, from all nodes; each has about the size of an entry at most.
pub(super) const SUBMISSIONS_MAX: usize = 64;

pub(super) struct Proposal {
    pub(super) command: Command,
    pub(super) state: Arc<ProposalState>,
    pub(super) deadline: Instant,
    pub(super) done: oneshot::Sender<Result<Reply, StoreError>>,
}

/// Records whether a command was sent, or abandoned by its proposer before that.
#[derive(Default)]
pub(super) struct ProposalState(AtomicU8);

impl ProposalState {
    const SENT: u8 = 1;
    const ABANDONED: u8 = 2;

    /// Marks the command as sent. Returns false if it was abandoned, and must not be sent.
    fn send(&self) -> bool {
        self.0
            .compare_exchange(0, Self::SENT, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    /// Marks the command as abandoned. Returns false if it was sent, and may be applied.
    pub(super) fn abandon(&self) -> bool {
        self.0
            .compare_exchange(0, Self::ABANDONED, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }
}

/// State shared by the store's workers.
#[derive(Clone)]
pub(super) struct StoreContext {
    pub(super) raft: Raft<Types>,
    pub(super) links: Arc<PeerLinks>,
    pub(super) shared: Arc<StoreShared>,
    pub(super) disk: Arc<WriterHandle>,
    pub(super) sequencer: mpsc::Sender<Submission>,
}

/// The outcome of sending a batch to the leader once.
enum ProposeAttempt {
    Answered(BatchReply),
    NotAccepted,
    /// The version of the leader does not know one of its commands.
    Unsupported,
    Unknown,
}

impl StoreContext {
    /// Returns whether this node leads, as far as it knows.
    pub(super) fn leads(&self) -> bool {
        self.raft.metrics().borrow().current_leader == Some(self.links.node)
    }

    /// The leader's id and name, if known.
    pub(super) fn leader(&self) -> Option<(u64, String)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leader = metrics.current_leader?;
        let name = metrics
            .membership_config
            .membership()
            .get_node(&leader)?
            .name
            .clone();
        Some((leader, name))
    }

    /// The voters that this node knows, with their names.
    pub(super) fn voters(&self) -> BTreeMap<u64, String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let members = metrics.membership_config.membership();
        let name = |id| {
            members
                .get_node(&id)
                .map(|member| member.name.clone())
                .unwrap_or_default()
        };
        members.voter_ids().map(|id| (id, name(id))).collect()
    }

    /// Returns when this node last heard from the leader or, if it leads, from a majority.
    pub(super) fn last_quorum_contact(&self) -> Option<Instant> {
        if !self.leads() {
            return self.links.elections.last_contact();
        }
        let seen = |node| {
            if node == self.links.node {
                Some(clock::now())
            } else {
                self.links.last_seen(node)
            }
        };
        let mut seen: Vec<_> = self.voters().into_keys().map(seen).collect();
        seen.sort_unstable();
        let majority = seen
            .get(seen.len().saturating_sub(1) / 2)
            .copied()
            .flatten();
        self.links.elections.heard_from_quorum(majority)
    }

    /// Makes this node a part of a cluster.
    pub(super) async fn join(&self, cluster: u64) -> Result<(), WriterStopped> {
        // At once, so that a cancelled call leaves no doubt. The writer stores it before any entry.
        self.links.set_cluster(cluster);
        let identity = NodeIdentity {
            node: self.links.node,
            cluster,
            replaces: Vec::new(),
        };
        self.disk
            .ask(|done| Job::Log(LogChange::SaveIdentity(identity, done)))
            .await
    }

    /// Waits, however long, until reads include everything that any node acknowledged before this
    /// call.
    pub(super) async fn catch_up(&self) {
        let index = loop {
            match self.read_index().await {
                Some(index) => break index,
                None => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        };
        // Entries applied later become readable soon without this.
        let _closed = self.disk.make_readable(&self.shared).await.is_err();
        wait_or_pending(&mut self.shared.visible.subscribe(), |visible| {
            *visible >= Some(index)
        })
        .await;
    }

    /// Returns the index of the last entry that was committed before this call.
    async fn read_index(&self) -> Option<u64> {
        let (leader, name) = self.leader()?;
        if leader == self.links.node {
            return Some(
                self.raft
                    .get_read_log_id()
                    .await
                    .ok()?
                    .0
                    .map_or(0, |read| read.index),
            );
        }
        let answer = self
            .links
            .call(leader, &name, kind::READ_INDEX, &[], 2 * ATTEMPT_TIMEOUT)
            .await
            .ok()?;
        Reader::new(answer).number().ok()
    }

    /// Retries a batch until it is applied, or reports what is known of it at the deadline.
    async fn settle(&self, batch: &Bytes, deadline: Instant) -> Result<BatchReply, StoreError> {
        let (mut was_sent, mut timeout) = (false, ATTEMPT_TIMEOUT);
        loop {
            let left = deadline
                .saturating_duration_since(clock::now())
                .min(timeout);
            let attempt = tokio::select! {
                biased;
                attempt = self.attempt(batch, left) => attempt,
                () = self.leader_changed() => ProposeAttempt::Unknown,
            };
            match attempt {
                // An earlier attempt without an answer may have been applied before this process
                // was declared dead.
                ProposeAttempt::Answered(BatchReply::NotUp) if was_sent => {
                    return Err(StoreError::Unknown);
                }
                ProposeAttempt::Answered(reply) => return Ok(reply),
                ProposeAttempt::Unsupported if was_sent => return Err(StoreError::Unknown),
                ProposeAttempt::Unsupported => return Err(StoreError::NotAccepted),
                ProposeAttempt::NotAccepted => {}
                ProposeAttempt::Unknown => {
                    (was_sent, timeout) = (true, (2 * timeout).min(4 * ATTEMPT_TIMEOUT))
                }
            }
            if clock::now() >= deadline {
                return Err(if was_sent {
                    StoreError::Unknown
                } else {
                    StoreError::NotAccepted
                });
            }
            let _same = tokio::time::timeout(RETRY_INTERVAL, self.leader_changed())
                .await
                .is_err();
        }
    }

    async fn attempt(&self, batch: &Bytes, left: Duration) -> ProposeAttempt {
        let Some((leader, name)) = self.leader() else {
            return ProposeAttempt::NotAccepted;
        };
        if leader == self.links.node {
            let Some(reply) = self.submit(batch.clone()) else {
                return ProposeAttempt::NotAccepted;
            };
            return match tokio::time::timeout(left, reply).await {
                Ok(Ok(reply)) => ProposeAttempt::Answered(reply),
                _ => ProposeAttempt::Unknown,
            };
        }
        match self
            .links
            .call(leader, &name, kind::PROPOSE, batch, left)
            .await
        {
            Ok(answer) => match BatchReply::read(&mut Reader::new(answer)) {
                Ok(reply) => ProposeAttempt::Answered(reply),
                Err(_malformed) => ProposeAttempt::Unknown,
            },
            Err(RaftCallError::NotServed(_)) => ProposeAttempt::NotAccepted,
            Err(RaftCallError::Unsupported(_)) => ProposeAttempt::Unsupported,
            Err(RaftCallError::Unknown(_) | RaftCallError::Failed(_)) => ProposeAttempt::Unknown,
        }
    }

    /// Queues a batch for the leader's log. Returns `None` if the queue is full.
    pub(super) fn submit(&self, batch: Bytes) -> Option<oneshot::Receiver<BatchReply>> {
        let (done, reply) = oneshot::channel();
        self.sequencer
            .try_send(Submission { batch, done })
            .is_ok()
            .then_some(reply)
    }

    async fn leader_changed(&self) {
        let mut metrics = self.raft.server_metrics();
        let before = metrics.borrow_and_update().current_leader;
        wait_or_pending(&mut metrics, |now| {
            now.current_leader.is_some() && now.current_leader != before
        })
        .await;
    }

    /// Proposes an internal command without deduplication, so it may be applied twice.
    pub(super) async fn command(
        &self,
        command: Command,
        timeout: Duration,
    ) -> Result<Reply, StoreError> {
        let from = *self.shared.me.borrow();
        let batch = Batch {
            from,
            number: 0,
            settled: 0,
            commands: vec![command],
        }
        .encode();
        match self.settle(&batch, clock::now() + timeout).await? {
            BatchReply::Applied(replies) => replies.first().copied().ok_or(StoreError::Unknown),
            BatchReply::NotUp | BatchReply::Settled => Err(StoreError::NotAccepted),
        }
    }
}

/// The numbers of this process's batches. They start again with each of its incarnations.
struct ProposerSession {
    from: PeerRun,
    next: u64,
    in_flight: BTreeSet<u64>,
}

pub(super) async fn run(context: StoreContext, mut waiting: mpsc::Receiver<Proposal>) {
    let mut peers = context.shared.peers.subscribe();
    let mut session = ProposerSession::new(*context.shared.me.borrow());
    let mut batches: JoinSet<(PeerRun, u64)> = JoinSet::new();
    loop {
        while batches.len() >= BATCHES_IN_FLIGHT {
            session.end(batches.join_next().await);
        }
        // Completed batches first: the next one reports them as settled.
        let first = tokio::select! {
            biased;
            Some(ended) = batches.join_next() => {
                session.end(Some(ended));
                continue;
            }
            first = waiting.recv() => first,
        };
        let Some(first) = first else { return };
        if !wait_until_up(&context, &mut peers, first.deadline).await {
            let _gone = first.done.send(Err(StoreError::NotAccepted)).is_err();
            continue;
        }
        let proposals = gather(first, &mut waiting, context.shared.budget.entry);
        if proposals.is_empty() {
            continue;
        }
        let (batch, waiters) = session.begin(*context.shared.me.borrow(), proposals);
        let (context, from, number) = (context.clone(), batch.from, batch.number);
        batches.spawn(async move {
            send(&context, batch, waiters).await;
            (from, number)
        });
    }
}

impl ProposerSession {
    fn new(from: PeerRun) -> Self {
        Self {
            from,
            next: 1,
            in_flight: BTreeSet::new(),
        }
    }

    fn begin(&mut self, me: PeerRun, proposals: Vec<Proposal>) -> (Batch, Vec<Waiter>) {
        if self.from != me {
            *self = Self::new(me);
        }
        let number = self.next;
        self.next += 1;
        self.in_flight.insert(number);
        let settled = self.in_flight.first().copied().unwrap_or(number);
        let (commands, waiters) = proposals
            .into_iter()
            .map(|proposal| (proposal.command, (proposal.deadline, proposal.done)))
            .unzip();
        (
            Batch {
                from: me,
                number,
                settled,
                commands,
            },
            waiters,
        )
    }

    fn end(&mut self, ended: Option<Result<(PeerRun, u64), tokio::task::JoinError>>) {
        if let Some((from, number)) = ended.and_then(workers::unless_panicked)
            && from == self.from
        {
            self.in_flight.remove(&number);
        }
    }
}

type Waiter = (Instant, oneshot::Sender<Result<Reply, StoreError>>);

fn gather(first: Proposal, waiting: &mut mpsc::Receiver<Proposal>, bytes: usize) -> Vec<Proposal> {
    let mut size = 0;
    let mut proposals = Vec::new();
    let mut next = Some(first);
    while let Some(proposal) = next {
        if proposal.state.send() {
            size += proposal.command.size_hint();
            proposals.push(proposal);
        }
        if size >= bytes || proposals.len() >= BATCH_COMMANDS {
            break;
        }
        next = waiting.try_recv().ok();
    }
    proposals
}

/// The state machine accepts batches only from processes that are registered in it.
async fn wait_until_up(
    context: &StoreContext,
    peers: &mut watch::Receiver<Arc<[PeerRun]>>,
    deadline: Instant,
) -> bool {
    let known = peers.wait_for(|peers| peers.contains(&context.shared.me.borrow()));
    matches!(tokio::time::timeout_at(deadline, known).await, Ok(Ok(_)))
}

async fn send(context: &StoreContext, batch: Batch, waiters: Vec<Waiter>) {
    let deadline = waiters
        .iter()
        .map(|(deadline, _)| *deadline)
        .max()
        .unwrap_or_else(clock::now);
    let result = match context.settle(&batch.encode(), deadline).await {
        Ok(BatchReply::Applied(replies)) => Ok(replies),
        Ok(BatchReply::NotUp) => Err(StoreError::NotAccepted),
        Ok(BatchReply::Settled) => Err(StoreError::Unknown),
        Err(error) => Err(error),
    };
    let mut replies = result
        .as_ref()
        .map(|replies| replies.iter())
        .unwrap_or_default();
    for (_, done) in waiters {
        let reply = match &result {
            Ok(_) => replies.next().copied().ok_or(StoreError::Unknown),
            Err(error) => Err(error.clone()),
        };
        let _gone = done.send(reply).is_err();
    }
}

/// A batch for the leader's log.
pub(super) struct Submission {
    batch: Bytes,
    /// Reply channel, which is dropped if the outcome is unknown.
    done: oneshot::Sender<BatchReply>,
}

/// Gives batches to Raft. Runs on every node; only the leader gets any.
pub(super) async fn run_sequencer(
    raft: Raft<Types>,
    shared: Arc<StoreShared>,
    mut waiting: mpsc::Receiver<Submission>,
) {
    let mut entries: JoinSet<()> = JoinSet::new();
    let mut answered = 0;
    loop {
        // Before receiving, so that what arrives meanwhile joins the next entry.
        while entries.len() >= ENTRIES_IN_FLIGHT {
            let _ended = entries.join_next().await;
        }
        let (concurrent, deadline) = (answered + waiting.len(), clock::now() + COMMIT_DELAY);
        let Some(first) = waiting.recv().await else {
            return;
        };
        let latest = clock::now() + CONGESTION_DELAY_MAX;
        while shared.retention.lock().is_congested(clock::now()) && clock::now() < latest {
            tokio::time::sleep(CONGESTION_POLL_INTERVAL).await;
        }
        let submissions = gather_submissions(
            first,
            &mut waiting,
            shared.budget.entry,
            concurrent,
            deadline,
        )
        .await;
        answered = submissions.len();
        if submissions.is_empty() {
            continue;
        }
        let (batches, done): (Vec<_>, Vec<_>) = submissions
            .into_iter()
            .map(|next| (next.batch, next.done))
            .unzip();
        let content = EntryContent(encode_entry(shared.time_ms(), &batches));
        let Ok(written) = raft.client_write_ff(content).await else {
            return;
        };
        let leadership_ended = leadership_end(raft.clone());
        entries.spawn(async move {
            tokio::select! {
                biased;
                written = written => {
                    let Ok(Ok(response)) = written else { return };
                    for (done, reply) in done.into_iter().zip(response.data.0) {
                        let _gone = done.send(reply).is_err();
                    }
                }
                // openraft may never answer for an entry of a former leadership.
                () = leadership_ended => {}
            }
        });
    }
}

/// Takes batches up to about `bytes`. Until `deadline`, it waits for as many as were `concurrent`
/// at the last entry.
async fn gather_submissions(
    first: Submission,
    waiting: &mut mpsc::Receiver<Submission>,
    bytes: usize,
    concurrent: usize,
    deadline: Instant,
) -> Vec<Submission> {
    let mut size = 0;
    let mut submissions = Vec::new();
    let mut next = Some(first);
    while let Some(submission) = next {
        // A proposer that timed out submits the batch again.
        if !submission.done.is_closed() {
            size += submission.batch.len();
            submissions.push(submission);
        }
        if size >= bytes {
            break;
        }
        next = waiting.try_recv().ok();
        if next.is_none() && concurrent >= COMMIT_SIBLINGS && submissions.len() < concurrent {
            next = tokio::time::timeout_at(deadline, waiting.recv())
                .await
                .ok()
                .flatten();
        }
    }
    submissions
}

/// Resolves when this node's current leadership is over, even if it leads again.
fn leadership_end(raft: Raft<Types>) -> impl Future<Output = ()> {
    let mut metrics = raft.server_metrics();
    let term = metrics.borrow().vote.leader_id.term;
    async move {
        let changed = metrics
            .wait_for(|now| now.vote.leader_id.term != term || now.current_leader != Some(now.id));
        let _changed_or_ended = changed.await.is_ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_entry_is_delayed_only_for_missing_concurrent_batches() {
        for (arrived, concurrent, bytes, is_delayed) in [
            (1, 1, 9, false),
            (1, 2, 9, false),
            (2, 3, 9, true),
            (3, 3, 9, false),
            (2, 3, 2, false),
        ] {
            let (sender, mut waiting) = mpsc::channel(SUBMISSIONS_MAX);
            let (senders, _replies): (Vec<_>, Vec<_>) =
                (0..arrived).map(|_| oneshot::channel()).unzip();
            for done in senders {
                sender
                    .try_send(Submission {
                        batch: Bytes::from_static(b"x"),
                        done,
                    })
                    .unwrap();
            }
            let (first, began) = (waiting.try_recv().unwrap(), clock::now());
            let gathered =
                gather_submissions(first, &mut waiting, bytes, concurrent, began + COMMIT_DELAY)
                    .await;
            assert_eq!(
                (gathered.len(), clock::now() > began),
                (arrived, is_delayed),
                "{arrived} of {concurrent}"
            );
        }
    }
}
