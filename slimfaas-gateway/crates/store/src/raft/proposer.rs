//! The path of a command into the log.
//!
//! On every node, [`run`] gathers pending commands into a batch and sends it to the leader until
//! its outcome is known. On the leader, [`run_sequencer`] gathers the batches of all nodes into one
//! log entry.
//!
//! Each node has one batch in flight, and the leader one entry. With two, they were half as large,
//! which cost more than the idle time between them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{Instant as _, ReadPolicy};
use slimfaas_model::codec::{Codec, Reader};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::wait_or_pending;
use tokio::sync::{mpsc, oneshot};

use super::batcher::Batcher;
use super::links::{CallRefusal, PeerLinks, RaftCallError, kind};
use super::log_database::NodeIdentity;
use super::machine::Raft;
use super::shared::StoreShared;
use super::types::{EntryContent, EntryReplies};
use super::writer::{Job, LogChange, WriterHandle, WriterStopped};
use crate::state::entry::{Batch, BatchReply, encode_entry};
use crate::state::queue::command::{Command, Reply};
use crate::types::StoreError;

/// Maximum number of commands that wait for a batch.
pub(super) const PROPOSALS_MAX: usize = 8192;

/// Timeout of the first attempt, which may have been lost. It doubles, as the disks may be slow.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(4);

const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between two attempts while the leader stays the same.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum waits of the [`Batcher`]s. An entry waits longer than its batches, which would otherwise
/// miss it.
const BATCH_WAIT_PERCENT: u32 = 50;
const ENTRY_WAIT_PERCENT: u32 = 100;

/// Maximum delay of an entry while a follower is about to fall behind the retained log, and its
/// poll interval.
const CONGESTION_DELAY_MAX: Duration = Duration::from_millis(500);
const CONGESTION_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum wait for the commit of an entry. Its proposers then submit their batches again.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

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
    pub(super) raft: Raft,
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
    /// Returns whether this node leads, as far as it knows. `current_leader` would still name a
    /// leader that has removed itself.
    pub(super) fn is_leader(&self) -> bool {
        self.raft.metrics().borrow_watched().state.is_leader()
    }

    /// The leader's id and name, if known.
    pub(super) fn leader(&self) -> Option<(u64, String)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let member = metrics.membership_config.membership().get_node(&leader)?;
        Some((leader, member.name.clone()))
    }

    /// The voters that this node knows, with their names.
    pub(super) fn voters(&self) -> BTreeMap<u64, String> {
        self.voter_sets().into_iter().flatten().collect()
    }

    /// Returns those voters as one set, or as the former and the future set of a joint membership.
    pub(super) fn voter_sets(&self) -> Vec<BTreeMap<u64, String>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();

        let with_name = |id: &u64| {
            let member = members.get_node(id).cloned().unwrap_or_default();
            (*id, member.name)
        };
        let sets = members.get_joint_config().iter();
        sets.map(|ids| ids.iter().map(with_name).collect())
            .collect()
    }

    /// Returns when this node last heard from the leader or, if it leads, from a majority.
    pub(super) fn last_quorum_contact(&self) -> Option<Instant> {
        let at = if self.is_leader() && self.voters().len() == 1 {
            Some(clock::now())
        } else {
            let acknowledged = self.raft.metrics().borrow_watched().last_quorum_acked;
            acknowledged.map(|at| clock::now() - at.elapsed())
        };
        self.links.record_quorum_contact(at)
    }

    /// Asks the eligible voter with the longest log to become the leader, if this node leads.
    /// Returns whether there is such a voter.
    pub(super) async fn transfer_leadership(&self, is_eligible: impl Fn(u64) -> bool) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let matched = metrics.replication.unwrap_or_default();
        // Among equal logs, the last answer tells a running voter from one that has stopped.
        let successor = metrics
            .membership_config
            .voter_ids()
            .filter(|voter| *voter != self.links.node && matched.contains_key(voter))
            .filter(|voter| is_eligible(*voter))
            .max_by_key(|voter| (matched[voter], self.links.last_seen(*voter)));

        match successor {
            Some(successor) => self.raft.trigger().transfer_leader(successor).await.is_ok(),
            None => false,
        }
    }

    /// Makes this node a part of a cluster.
    pub(super) async fn join(&self, cluster: u64) -> Result<(), WriterStopped> {
        // Set first, in case this call is cancelled. The writer stores it before any entry.
        self.links.set_cluster(cluster);
        let identity = NodeIdentity {
            node: self.links.node,
            cluster,
            ..NodeIdentity::default()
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
        let confirmed = self.raft.get_read_log_id(ReadPolicy::ReadIndex).await;
        let (committed, _applied) = confirmed.ok()?;
        Some(committed.index())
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
            Err(RaftCallError::Refused(_, CallRefusal::Malformed)) => ProposeAttempt::Unsupported,
            Err(_) => ProposeAttempt::Unknown,
        }
    }

    async fn attempt_as_leader(&self, batch: &Bytes, left: Duration) -> ProposeAttempt {
        let Some(reply) = self.submit(batch.clone()) else {
            return ProposeAttempt::NotAccepted;
        };
        match tokio::time::timeout(left, reply).await {
            Ok(Ok(Ok(reply))) => ProposeAttempt::Answered(reply),
            Ok(Ok(Err(NotAppended))) => ProposeAttempt::NotAccepted,
            _ => ProposeAttempt::Unknown,
        }
    }

    /// Queues a batch for the leader's log. Returns `None` if the queue is full.
    pub(super) fn submit(&self, batch: Bytes) -> Option<oneshot::Receiver<SubmissionResult>> {
        let (done, reply) = oneshot::channel();
        self.sequencer.try_send(Submission { batch, done }).ok()?;
        Some(reply)
    }

    /// Resolves when another leader than the present one is known.
    async fn leader_changed(&self) {
        let before = self.raft.metrics().borrow_watched().current_leader;
        let mut metrics = self.raft.server_metrics();
        let changed =
            metrics.wait_until(|now| now.current_leader.is_some() && now.current_leader != before);
        if changed.await.is_err() {
            std::future::pending().await
        }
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

/// Gathers this node's proposals into batches, and sends them to the leader.
pub(super) async fn run(context: StoreContext, proposals_rx: mpsc::Receiver<Proposal>) {
    let shared = &context.shared;
    let mut peers = shared.peers.subscribe();
    let mut batcher = Batcher::new(proposals_rx, shared.budget.entry, BATCH_WAIT_PERCENT);
    let mut number = 0;

    while let Some(mut proposals) = batcher.next(|proposal| proposal.command.size_hint()).await {
        // The state machine rejects the batches of a process that is not registered. At the
        // deadline, all proposers have given up.
        let registered = peers.wait_for(|peers| peers.contains(&shared.process.id.borrow()));
        let deadline = last_deadline(&proposals);
        if tokio::time::timeout_at(deadline, registered).await.is_err() {
            continue;
        }

        proposals.retain(|proposal| proposal.state.send());
        if !proposals.is_empty() {
            number += 1;
            send(&context, number, proposals).await;
        }
    }
}

fn last_deadline(proposals: &[Proposal]) -> Instant {
    let deadlines = proposals.iter().map(|proposal| proposal.deadline);
    deadlines.max().unwrap_or_else(clock::now)
}

/// Sends a batch until its last proposer's deadline, and answers all of them.
async fn send(context: &StoreContext, number: u64, proposals: Vec<Proposal>) {
    let deadline = last_deadline(&proposals);
    let (commands, proposers): (Vec<_>, Vec<_>) = proposals
        .into_iter()
        .map(|proposal| (proposal.command, proposal.done))
        .unzip();
    let batch = Batch {
        from: *context.shared.process.id.borrow(),
        number,
        commands,
    };

    let result = match context.send_until_answered(&batch.encode(), deadline).await {
        Ok(BatchReply::Applied(replies)) => Ok(replies),
        Ok(BatchReply::NotUp) => Err(StoreError::NotAccepted),
        Ok(BatchReply::Settled) => Err(StoreError::Unknown),
        Err(error) => Err(error),
    };

    for (index, (proposer, command)) in proposers.into_iter().zip(batch.commands).enumerate() {
        let end = match result.as_ref().map(|replies| replies.get(index)) {
            Ok(Some(Reply::Evicting)) => Ok(ProposalEnd::Unfinished(Box::new(command))),
            Ok(Some(reply)) => Ok(ProposalEnd::Replied(*reply)),
            Ok(None) => Err(StoreError::Unknown),
            Err(error) => Err(error.clone()),
        };
        // The proposer may have timed out.
        let _ = proposer.send(end);
    }
}

/// Raft has rejected an entry: this node does not lead, or has not heard from a majority lately.
pub(super) struct NotAppended;

pub(super) type SubmissionResult = Result<BatchReply, NotAppended>;

/// A batch for the leader's log.
pub(super) struct Submission {
    batch: Bytes,
    /// Reply channel, which is dropped if the outcome is unknown.
    done: oneshot::Sender<SubmissionResult>,
}

/// Combines the submitted batches into log entries, and gives those to Raft. Runs on every node,
/// but only the leader receives submissions. Returns when the channel is closed.
pub(super) async fn run_sequencer(
    context: StoreContext,
    submissions_rx: mpsc::Receiver<Submission>,
) {
    let shared = &context.shared;
    let mut batcher = Batcher::new(submissions_rx, shared.budget.entry, ENTRY_WAIT_PERCENT);

    while let Some(mut submissions) = batcher.next(|submission| submission.batch.len()).await {
        wait_for_slow_followers(shared).await;

        // A proposer that timed out submits the batch again.
        submissions.retain(|submission| !submission.done.is_closed());
        if !submissions.is_empty() {
            commit_entry(&context, submissions).await;
        }
    }
}

/// Delays the next entry while a follower is about to fall behind the retained log.
async fn wait_for_slow_followers(shared: &StoreShared) {
    let deadline = clock::now() + CONGESTION_DELAY_MAX;
    while shared.retention.lock().is_congested(clock::now()) && clock::now() < deadline {
        tokio::time::sleep(CONGESTION_POLL_INTERVAL).await;
    }
}

/// Gives batches to Raft as one entry, and answers their proposers once it is applied. After a
/// failure, dropping their channels tells them that the outcome is unknown.
async fn commit_entry(context: &StoreContext, submissions: Vec<Submission>) {
    let (batches, proposers): (Vec<_>, Vec<_>) = submissions
        .into_iter()
        .map(|submission| (submission.batch, submission.done))
        .unzip();
    let content = EntryContent(encode_entry(context.shared.time_ms(), &batches));
    drop(batches);

    let Ok(written) =
        tokio::time::timeout(COMMIT_TIMEOUT, context.raft.client_write(content)).await
    else {
        return;
    };

    // A proposer may have stopped waiting.
    match written {
        Ok(response) => {
            // There is one reply for each batch, in order.
            let EntryReplies(replies) = response.data;
            for (proposer, reply) in proposers.into_iter().zip(replies) {
                let _ = proposer.send(Ok(reply));
            }
        }
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
            for proposer in proposers {
                let _ = proposer.send(Err(NotAppended));
            }
        }
        Err(_unknown) => {}
    }
}
