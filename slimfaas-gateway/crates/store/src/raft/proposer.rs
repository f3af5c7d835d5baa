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
use super::types::{EntryContent, EntryReplies, Types};
use super::writer::{Job, LogChange, WriterHandle, WriterStopped};
use crate::state::entry::{Batch, BatchReply, encode_entry};
use crate::state::queue::command::{Command, Reply};
use crate::state::queue::request::PeerRun;
use crate::types::StoreError;

/// Maximum number of commands that wait for a batch.
pub(super) const PROPOSALS_MAX: usize = 8192;

/// Maximum number of batches that the leader has not answered yet.
const BATCHES_IN_FLIGHT: usize = 2;

const BATCH_COMMANDS: usize = 1024;

/// Timeout of the first attempt, which may have been lost. It doubles, as the disks may be slow.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(4);

const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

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
    pub(super) done: oneshot::Sender<Result<ProposalEnd, StoreError>>,
}

/// The outcome of a command that has reached the state machine.
pub(super) enum ProposalEnd {
    Replied(Reply),
    /// The command must be proposed again; see [`Reply::Evicting`].
    Unfinished(Box<Command>),
}

/// Records whether a command was sent, or abandoned by its proposer before that.
#[derive(Default)]
pub(super) struct ProposalState(AtomicU8);

impl ProposalState {
    const WAITING: u8 = 0;
    const SENT: u8 = 1;
    const ABANDONED: u8 = 2;

    /// Marks the command as sent. Returns false if it was abandoned, and must not be sent.
    fn send(&self) -> bool {
        self.leave_waiting(Self::SENT)
    }

    /// Marks the command as abandoned. Returns false if it was sent, and may be applied.
    pub(super) fn try_abandon(&self) -> bool {
        self.leave_waiting(Self::ABANDONED)
    }

    fn leave_waiting(&self, next: u8) -> bool {
        self.0
            .compare_exchange(Self::WAITING, next, Ordering::AcqRel, Ordering::Acquire)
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
    pub(super) fn is_leader(&self) -> bool {
        self.raft.metrics().borrow().current_leader == Some(self.links.node)
    }

    /// The leader's id and name, if known.
    pub(super) fn leader(&self) -> Option<(u64, String)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leader = metrics.current_leader?;
        let member = metrics.membership_config.membership().get_node(&leader)?;
        Some((leader, member.name.clone()))
    }

    /// The voters that this node knows, with their names.
    pub(super) fn voters(&self) -> BTreeMap<u64, String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let members = metrics.membership_config.membership();

        let mut voters = BTreeMap::new();
        for id in members.voter_ids() {
            let member = members.get_node(&id).cloned().unwrap_or_default();
            voters.insert(id, member.name);
        }
        voters
    }

    /// Returns when this node last heard from the leader or, if it leads, from a majority.
    pub(super) fn last_quorum_contact(&self) -> Option<Instant> {
        if !self.is_leader() {
            return self.links.elections.last_contact();
        }

        let mut contacts = Vec::new();
        for voter in self.voters().into_keys() {
            if voter == self.links.node {
                contacts.push(Some(clock::now()));
            } else {
                contacts.push(self.links.last_seen(voter));
            }
        }

        // A majority has answered at or after the lower median.
        contacts.sort_unstable();
        let median = contacts.len().saturating_sub(1) / 2;
        let majority = contacts.get(median).copied().flatten();
        self.links.elections.heard_from_quorum(majority)
    }

    /// Makes this node a part of a cluster.
    pub(super) async fn join(&self, cluster: u64) -> Result<(), WriterStopped> {
        // Set first, in case this call is cancelled. The writer stores it before any entry.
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

        // This only saves time: applied entries become readable soon anyway.
        let _ = self.disk.make_readable(&self.shared).await;
        let mut visible = self.shared.log.visible.subscribe();
        wait_or_pending(&mut visible, |visible| *visible >= Some(index)).await;
    }

    /// Returns the index of the last entry that was committed before this call.
    async fn read_index(&self) -> Option<u64> {
        let (leader, name) = self.leader()?;
        if leader == self.links.node {
            return self.read_index_as_leader().await;
        }

        let answer = self
            .links
            .call(leader, &name, kind::READ_INDEX, &[], READ_INDEX_TIMEOUT)
            .await
            .ok()?;
        Reader::new(answer).number().ok()
    }

    /// Returns the commit index once a majority has confirmed that this node leads.
    pub(super) async fn read_index_as_leader(&self) -> Option<u64> {
        let (committed, _applied) = self.raft.get_read_log_id().await.ok()?;
        Some(committed.map_or(0, |committed| committed.index))
    }

    /// Sends a batch to the current leader until it is answered or `deadline` passes. Fails with
    /// [`StoreError::Unknown`] if an attempt may have been applied, and otherwise with
    /// [`StoreError::NotAccepted`].
    async fn send_until_answered(
        &self,
        batch: &Bytes,
        deadline: Instant,
    ) -> Result<BatchReply, StoreError> {
        // The error to give up with. It becomes `Unknown` once an attempt has gone unanswered.
        let mut final_error = StoreError::NotAccepted;
        let mut allowed_time = ATTEMPT_TIMEOUT;

        loop {
            let until_deadline = deadline.saturating_duration_since(clock::now());
            let attempt_timeout = until_deadline.min(allowed_time);
            let outcome = self
                .attempt_with_current_leader(batch, attempt_timeout)
                .await;

            match outcome {
                // An earlier attempt without an answer may have been applied before this process
                // was declared dead.
                ProposeAttempt::Answered(BatchReply::NotUp)
                    if matches!(final_error, StoreError::Unknown) =>
                {
                    return Err(final_error);
                }
                ProposeAttempt::Answered(reply) => return Ok(reply),
                // The leader's release cannot decode the batch, so a retry would not help.
                ProposeAttempt::Unsupported => return Err(final_error),
                // Nothing was stored, so the batch is simply sent again.
                ProposeAttempt::NotAccepted => {}
                ProposeAttempt::Unknown => {
                    final_error = StoreError::Unknown;
                    // The disks may be slow, so the next attempt gets more time.
                    allowed_time = (2 * allowed_time).min(ATTEMPT_TIMEOUT_MAX);
                }
            }

            if clock::now() >= deadline {
                return Err(final_error);
            }
            // A new leader ends the pause early.
            let _ = tokio::time::timeout(RETRY_INTERVAL, self.leader_changed()).await;
        }
    }

    /// Sends a batch once. Stops waiting when the leader changes, as a former one may never answer.
    async fn attempt_with_current_leader(
        &self,
        batch: &Bytes,
        timeout: Duration,
    ) -> ProposeAttempt {
        tokio::select! {
            biased;
            outcome = self.attempt(batch, timeout) => outcome,
            () = self.leader_changed() => ProposeAttempt::Unknown,
        }
    }

    async fn attempt(&self, batch: &Bytes, left: Duration) -> ProposeAttempt {
        let Some((leader, name)) = self.leader() else {
            return ProposeAttempt::NotAccepted;
        };
        if leader == self.links.node {
            return self.attempt_as_leader(batch, left).await;
        }

        let call = self.links.call(leader, &name, kind::PROPOSE, batch, left);
        match call.await {
            Ok(answer) => match BatchReply::read(&mut Reader::new(answer)) {
                Ok(reply) => ProposeAttempt::Answered(reply),
                Err(_malformed) => ProposeAttempt::Unknown,
            },
            Err(error) if error.was_not_served() => ProposeAttempt::NotAccepted,
            Err(RaftCallError::Unsupported(_)) => ProposeAttempt::Unsupported,
            Err(_) => ProposeAttempt::Unknown,
        }
    }

    async fn attempt_as_leader(&self, batch: &Bytes, left: Duration) -> ProposeAttempt {
        let Some(reply) = self.submit(batch.clone()) else {
            return ProposeAttempt::NotAccepted;
        };
        match tokio::time::timeout(left, reply).await {
            Ok(Ok(reply)) => ProposeAttempt::Answered(reply),
            _ => ProposeAttempt::Unknown,
        }
    }

    /// Queues a batch for the leader's log. Returns `None` if the queue is full.
    pub(super) fn submit(&self, batch: Bytes) -> Option<oneshot::Receiver<BatchReply>> {
        let (done, reply) = oneshot::channel();
        self.sequencer.try_send(Submission { batch, done }).ok()?;
        Some(reply)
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
        let from = *self.shared.process.id.borrow();
        let batch = Batch {
            from,
            number: Batch::NOT_DEDUPLICATED,
            settled: 0,
            commands: vec![command],
        };

        match self
            .send_until_answered(&batch.encode(), clock::now() + timeout)
            .await?
        {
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

/// Identifies a batch among those of all processes.
struct BatchId {
    from: PeerRun,
    number: u64,
}

/// Gathers this node's proposals into batches, and sends them to the leader.
pub(super) async fn run(context: StoreContext, mut proposals_rx: mpsc::Receiver<Proposal>) {
    let mut peers = context.shared.peers.subscribe();
    let mut session = ProposerSession::new(*context.shared.process.id.borrow());
    let mut batches_in_flight: JoinSet<BatchId> = JoinSet::new();

    loop {
        while batches_in_flight.len() >= BATCHES_IN_FLIGHT {
            session.complete_batch(batches_in_flight.join_next().await);
        }

        let Some(first) =
            next_proposal(&mut proposals_rx, &mut batches_in_flight, &mut session).await
        else {
            return;
        };

        // The state machine rejects the batches of a process that is not registered.
        if !wait_until_registered(&context, &mut peers, first.deadline).await {
            let _ = first.done.send(Err(StoreError::NotAccepted));
            continue;
        }

        let proposals = gather(first, &mut proposals_rx, context.shared.budget.entry);
        if proposals.is_empty() {
            // All of them were abandoned by their proposers.
            continue;
        }
        let (batch, waiters) = session.begin_batch(*context.shared.process.id.borrow(), proposals);
        batches_in_flight.spawn(send(context.clone(), batch, waiters));
    }
}

/// Receives the next proposal, and records the batches that complete meanwhile. Returns `None` if
/// the channel is closed.
async fn next_proposal(
    proposals_rx: &mut mpsc::Receiver<Proposal>,
    batches: &mut JoinSet<BatchId>,
    session: &mut ProposerSession,
) -> Option<Proposal> {
    loop {
        // Completed batches are recorded first, so that the next batch tells the state machine to
        // drop their stored replies.
        tokio::select! {
            biased;
            Some(result) = batches.join_next() => session.complete_batch(Some(result)),
            proposal = proposals_rx.recv() => return proposal,
        }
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

    /// Numbers a new batch, and returns it with the proposers that wait for its replies.
    fn begin_batch(&mut self, process: PeerRun, proposals: Vec<Proposal>) -> (Batch, Vec<Waiter>) {
        // A new incarnation of the process counts its batches from 1 again.
        if self.from != process {
            *self = Self::new(process);
        }

        let number = self.next;
        self.next += 1;
        self.in_flight.insert(number);
        // Batches below the oldest one in flight are never sent again, so the state machine can
        // drop the replies that it keeps for their deduplication.
        let settled = self.in_flight.first().copied().unwrap_or(number);

        let mut batch = Batch {
            from: process,
            number,
            settled,
            commands: Vec::with_capacity(proposals.len()),
        };
        let mut waiters = Vec::with_capacity(proposals.len());
        for proposal in proposals {
            batch.commands.push(proposal.command);
            waiters.push(Waiter {
                deadline: proposal.deadline,
                done: proposal.done,
            });
        }
        (batch, waiters)
    }

    fn complete_batch(&mut self, ended: Option<Result<BatchId, tokio::task::JoinError>>) {
        if let Some(BatchId { from, number }) = ended.and_then(workers::unless_panicked)
            && from == self.from
        {
            self.in_flight.remove(&number);
        }
    }
}

/// The proposer of one command in a batch.
struct Waiter {
    deadline: Instant,
    done: oneshot::Sender<Result<ProposalEnd, StoreError>>,
}

/// Takes waiting proposals up to about `bytes`, and marks them as sent. Skips abandoned ones.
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
async fn wait_until_registered(
    context: &StoreContext,
    peers: &mut watch::Receiver<Arc<[PeerRun]>>,
    deadline: Instant,
) -> bool {
    let registered = peers.wait_for(|peers| peers.contains(&context.shared.process.id.borrow()));
    matches!(
        tokio::time::timeout_at(deadline, registered).await,
        Ok(Ok(_))
    )
}

/// Sends a batch until its last proposer's deadline, and answers all of them.
async fn send(context: StoreContext, batch: Batch, waiters: Vec<Waiter>) -> BatchId {
    let latest = waiters.iter().map(|waiter| waiter.deadline).max();
    let deadline = latest.unwrap_or_else(clock::now);
    let result = match context.send_until_answered(&batch.encode(), deadline).await {
        Ok(BatchReply::Applied(replies)) => Ok(replies),
        Ok(BatchReply::NotUp) => Err(StoreError::NotAccepted),
        Ok(BatchReply::Settled) => Err(StoreError::Unknown),
        Err(error) => Err(error),
    };

    for (index, (waiter, command)) in waiters.into_iter().zip(batch.commands).enumerate() {
        let end = match result.as_ref().map(|replies| replies.get(index)) {
            Ok(Some(Reply::Evicting)) => Ok(ProposalEnd::Unfinished(Box::new(command))),
            Ok(Some(reply)) => Ok(ProposalEnd::Replied(*reply)),
            Ok(None) => Err(StoreError::Unknown),
            Err(error) => Err(error.clone()),
        };
        // The proposer may have timed out.
        let _ = waiter.done.send(end);
    }

    BatchId {
        from: batch.from,
        number: batch.number,
    }
}

/// A batch for the leader's log.
pub(super) struct Submission {
    batch: Bytes,
    /// Reply channel, which is dropped if the outcome is unknown.
    done: oneshot::Sender<BatchReply>,
}

/// Combines the submitted batches into log entries, and gives those to Raft. Runs on every node,
/// but only the leader receives submissions. Returns when Raft or the channel has ended.
pub(super) async fn run_sequencer(
    raft: Raft<Types>,
    shared: Arc<StoreShared>,
    mut submissions_rx: mpsc::Receiver<Submission>,
) {
    let mut entries_in_flight: JoinSet<()> = JoinSet::new();
    let mut previous_batch_count = 0;

    loop {
        // Waits before receiving, so that what arrives meanwhile joins the next entry.
        while entries_in_flight.len() >= ENTRIES_IN_FLIGHT {
            entries_in_flight.join_next().await;
        }

        // The proposers that were just answered probably submit again within the delay.
        let expected_batches = previous_batch_count + submissions_rx.len();
        let deadline = clock::now() + COMMIT_DELAY;
        let Some(first) = submissions_rx.recv().await else {
            return;
        };
        wait_for_slow_followers(&shared).await;

        let bytes_max = shared.budget.entry;
        let submissions = gather_submissions(
            first,
            &mut submissions_rx,
            bytes_max,
            expected_batches,
            deadline,
        )
        .await;
        previous_batch_count = submissions.len();
        if submissions.is_empty() {
            // All proposers have stopped waiting.
            continue;
        }

        let Some(send_replies) = append_entry(&raft, shared.time_ms(), submissions).await else {
            return;
        };
        entries_in_flight.spawn(send_replies);
    }
}

/// Delays the next entry while a follower is about to fall behind the retained log.
async fn wait_for_slow_followers(shared: &StoreShared) {
    let deadline = clock::now() + CONGESTION_DELAY_MAX;
    while shared.retention.lock().is_congested(clock::now()) && clock::now() < deadline {
        tokio::time::sleep(CONGESTION_POLL_INTERVAL).await;
    }
}

/// Gives batches to Raft as one entry. Returns the future that answers their proposers once it is
/// applied, or `None` if Raft has ended.
async fn append_entry(
    raft: &Raft<Types>,
    now_ms: u64,
    submissions: Vec<Submission>,
) -> Option<impl Future<Output = ()> + use<>> {
    let (batches, proposers): (Vec<_>, Vec<_>) = submissions
        .into_iter()
        .map(|submission| (submission.batch, submission.done))
        .unzip();
    let content = EntryContent(encode_entry(now_ms, &batches));
    let write_receiver = raft.client_write_ff(content).await.ok()?;
    let leadership_ended = leadership_end(raft.clone());

    Some(async move {
        let write_result = tokio::select! {
            biased;
            result = write_receiver => result,
            // openraft may never answer for an entry of a former leadership.
            () = leadership_ended => return,
        };
        // Dropping the channels tells the proposers that the outcome is unknown.
        let Ok(Ok(response)) = write_result else {
            return;
        };

        // There is one reply for each batch, in order. A proposer may have stopped waiting.
        let EntryReplies(replies) = response.data;
        for (proposer, reply) in proposers.into_iter().zip(replies) {
            let _ = proposer.send(reply);
        }
    })
}

/// Takes waiting batches up to about `bytes_max`. If fewer than `expected_batches` are there, it
/// may wait until `deadline` for more, so that they share one sync.
async fn gather_submissions(
    first: Submission,
    submissions_rx: &mut mpsc::Receiver<Submission>,
    bytes_max: usize,
    expected_batches: usize,
    deadline: Instant,
) -> Vec<Submission> {
    let mut total_bytes = 0;
    let mut submissions = Vec::new();
    let mut next = Some(first);
    while let Some(submission) = next {
        // A proposer that timed out submits the batch again.
        if !submission.done.is_closed() {
            total_bytes += submission.batch.len();
            submissions.push(submission);
        }

        if total_bytes >= bytes_max {
            break;
        }

        next = submissions_rx.try_recv().ok();
        // With few concurrent proposers, waiting would add latency and save little.
        let expects_more =
            expected_batches >= COMMIT_SIBLINGS && submissions.len() < expected_batches;
        if next.is_none() && expects_more {
            // A timeout, like a closed channel, completes the entry.
            next = tokio::time::timeout_at(deadline, submissions_rx.recv())
                .await
                .unwrap_or(None);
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
        // An error means that Raft has ended, and the leadership with it.
        let _ = changed.await;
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
                let batch = Bytes::from_static(b"x");
                sender.try_send(Submission { batch, done }).unwrap();
            }

            let first = waiting.try_recv().unwrap();
            let began = clock::now();
            let gathered =
                gather_submissions(first, &mut waiting, bytes, concurrent, began + COMMIT_DELAY)
                    .await;

            let case = format!("{arrived} of {concurrent}");
            assert_eq!(gathered.len(), arrived, "{case}");
            assert_eq!(clock::now() > began, is_delayed, "{case}");
        }
    }
}
