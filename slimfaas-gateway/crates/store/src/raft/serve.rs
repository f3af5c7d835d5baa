//! Answers peers' calls.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use openraft::Snapshot;
use slimfaas_model::codec::{Codec, DecodeError, Reader, Writer};
use slimfaas_runtime::clock;
use tokio::sync::Mutex;

use super::database::row;
use super::links::{CallHeader, CallRefusal, UNSET, kind, refused, served};
use super::members::Departures;
use super::proposer::StoreContext;
use super::snapshot::{IncomingSnapshot, SnapshotImage};
use super::types::Vote;
use super::wire;
use super::writer::{Job, WriterHandle};
use crate::state::entry::Batch;
use crate::state::snapshot::rows_of;

pub(super) struct StoreServer {
    context: StoreContext,
    pub(super) disk: Arc<WriterHandle>,
    pub(super) departures: Departures,
    /// The snapshot that is arriving, one chunk at a time. Locked until it is installed (`ReceivedSnapshot`).
    incoming: Arc<Mutex<Option<IncomingSnapshot>>>,
}

impl StoreServer {
    pub(super) fn new(context: StoreContext, disk: Arc<WriterHandle>) -> Self {
        Self { context, disk, departures: Departures::default(), incoming: Arc::default() }
    }

    pub(super) async fn serve(&self, payload: Bytes) -> Bytes {
        let Ok((header, body)) = CallHeader::read(payload) else { return refused(CallRefusal::Malformed) };
        if let Some(refusal) = self.refusal(&header) {
            return refused(refusal);
        }
        self.context.links.saw(header.from);
        match self.answer(&header, body).await {
            Ok(answer) => answer,
            Err(DecodeError(problem)) => {
                let kind = header.kind;
                tracing::warn!(kind, problem, "malformed call from a peer: check that all peers have the same version");
                refused(CallRefusal::Malformed)
            }
        }
    }

    fn refusal(&self, header: &CallHeader) -> Option<CallRefusal> {
        let own = self.context.links.cluster();
        let is_hello = header.kind == kind::HELLO;
        if header.to != self.context.links.node && !(is_hello && header.to == UNSET) {
            return Some(CallRefusal::NotThisNode);
        }
        let joins = own == UNSET && matches!(header.kind, kind::APPEND | kind::SNAPSHOT);
        (header.cluster != own && !joins && !is_hello).then_some(CallRefusal::OtherCluster)
    }

    async fn answer(&self, header: &CallHeader, body: Bytes) -> Result<Bytes, DecodeError> {
        let StoreContext { raft, links, shared, .. } = &self.context;
        let mut reader = Reader::new(body.clone());
        match header.kind {
            kind::APPEND => {
                let request = wire::read_append_request(&mut reader)?;
                self.join(header.cluster).await;
                // A former leader may not know yet that its term is over.
                if request.vote >= raft.server_metrics().borrow().vote {
                    links.elections.saw_leader();
                }
                let response = raft.append_entries(request).await;
                Ok(response
                    .map_or_else(|_fatal| refused(CallRefusal::Failed), |ok| served(&wire::append_response(&ok))))
            }
            kind::VOTE => {
                let request = wire::read_vote_request(&mut reader)?;
                links.elections.before_vote(&request, *shared.durable.borrow());
                let response = raft.vote(request.clone()).await;
                if let Ok(response) = &response {
                    links.elections.after_vote(&request, response);
                }
                Ok(response.map_or_else(|_fatal| refused(CallRefusal::Failed), |ok| served(&wire::vote_response(&ok))))
            }
            kind::SNAPSHOT => {
                self.join(header.cluster).await;
                self.receive_chunk(header.from, reader).await
            }
            kind::PROPOSE => self.propose(body).await,
            kind::HELLO => {
                links.received_hello(reader.text()?, reader.flag()?);
                let cluster = links.cluster();
                let is_initialized =
                    links.is_bootstrapping.load(Ordering::Acquire) || raft.is_initialized().await.unwrap_or(false);
                Ok(answer(|writer| {
                    writer.fixed(links.node);
                    writer.text(&links.name);
                    writer.fixed(cluster);
                    writer.flag(is_initialized);
                }))
            }
            kind::READ_INDEX => Ok(match raft.get_read_log_id().await {
                Ok((read, _)) => answer(|writer| writer.number(read.map_or(0, |read| read.index))),
                Err(_not_leader) => refused(CallRefusal::NotLeader),
            }),
            kind::LEAVE => {
                self.departures.add(header.from);
                Ok(served(&[]))
            }
            kind::CLOCK => Ok(answer(|writer| writer.number(clock::unix_millis()))),
            _ => Err(DecodeError("is of an unknown kind")),
        }
    }

    async fn propose(&self, batch: Bytes) -> Result<Bytes, DecodeError> {
        // A command of a later version would be committed, and then stop each node that cannot apply it. This node's
        // own batches need no check.
        Batch::from_row(batch.clone())?;
        let submitted = if self.context.leads() { self.context.submit(batch) } else { None };
        Ok(match submitted {
            Some(reply) => match reply.await {
                Ok(reply) => answer(|writer| reply.write(writer)),
                Err(_unknown) => refused(CallRefusal::Failed),
            },
            None => refused(CallRefusal::NotLeader),
        })
    }

    /// A node without a cluster joins that of the first leader that has it as a member.
    async fn join(&self, cluster: u64) {
        if self.context.links.cluster() == UNSET && cluster != UNSET {
            let value = Bytes::copy_from_slice(&cluster.to_be_bytes());
            // An error is reported as the store's failure.
            let _failed = self.disk.ask(|done| Job::SaveRow { name: row::CLUSTER, value, done }).await.is_err();
            self.context.links.set_cluster(cluster);
        }
    }

    async fn receive_chunk(&self, from: u64, mut reader: Reader) -> Result<Bytes, DecodeError> {
        let vote = wire::read_vote(&mut reader)?;
        let meta = wire::read_snapshot_meta(&mut reader)?;
        let (number, is_last) = (reader.number()?, reader.flag()?);
        let rows = rows_of(reader.bytes()?)?;
        let mut incoming = Arc::clone(&self.incoming).lock_owned().await;
        if number == 0 {
            *incoming = Some(IncomingSnapshot { from, id: meta.snapshot_id.clone(), next: 0 });
        }
        let is_expected = |arriving: &&mut IncomingSnapshot| {
            (arriving.from, &arriving.id, arriving.next) == (from, &meta.snapshot_id, number)
        };
        let Some(arriving) = incoming.as_mut().filter(is_expected) else { return Ok(refused(CallRefusal::Failed)) };
        arriving.next += 1;
        self.context.links.elections.saw_leader();
        if self.disk.ask(|done| Job::Receive { rows, fresh: number == 0, done }).await.is_err() {
            return Ok(refused(CallRefusal::Failed));
        }
        if !is_last {
            return Ok(answer_vote(&vote));
        }
        *incoming = None;
        let snapshot = Snapshot { meta, snapshot: Box::new(SnapshotImage::Received(incoming)) };
        match self.context.raft.install_full_snapshot(vote, snapshot).await {
            Ok(response) => Ok(answer_vote(&response.vote)),
            Err(_fatal) => Ok(refused(CallRefusal::Failed)),
        }
    }
}

fn answer(write: impl FnOnce(&mut Writer)) -> Bytes {
    let mut writer = Writer::default();
    write(&mut writer);
    served(&writer.0)
}

fn answer_vote(vote: &Vote) -> Bytes {
    answer(|writer| wire::write_vote(writer, vote))
}
