//! The binary form of Raft's values on the disk, and of its calls between peers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use slimfaas_model::codec::{DecodeError, Reader, Result, Writer};

use super::types::{
    EntryContent, LeaderId, LogEntry, LogId, Membership, RaftMember, SnapshotMeta,
    StoredMembership, Types, Vote,
};

pub(super) fn write_log_id(writer: &mut Writer, id: &LogId) {
    writer.number(id.leader_id.term);
    writer.fixed(id.leader_id.node_id);
    writer.number(id.index);
}

pub(super) fn read_log_id(reader: &mut Reader) -> Result<LogId> {
    let leader = LeaderId {
        term: reader.number()?,
        node_id: reader.fixed()?,
    };
    Ok(LogId::new(leader, reader.number()?))
}

pub(super) fn write_vote(writer: &mut Writer, vote: &Vote) {
    writer.number(vote.leader_id.term);
    writer.fixed(vote.leader_id.node_id);
    writer.flag(vote.committed);
}

pub(super) fn read_vote(reader: &mut Reader) -> Result<Vote> {
    let mut vote = Vote::new(reader.number()?, reader.fixed()?);
    vote.committed = reader.flag()?;
    Ok(vote)
}

fn write_membership(writer: &mut Writer, membership: &Membership) {
    writer.list(membership.get_joint_config().iter(), |writer, config| {
        writer.list(config.iter(), |writer, id| writer.fixed(*id));
    });
    let nodes: Vec<_> = membership.nodes().collect();
    writer.list(nodes.into_iter(), |writer, (id, member)| {
        writer.fixed(*id);
        writer.text(&member.name);
    });
}

fn read_membership(reader: &mut Reader) -> Result<Membership> {
    let configs = reader.list(|reader| reader.list(Reader::fixed).map(BTreeSet::from_iter))?;
    let nodes = reader.list(|reader| {
        let id = reader.fixed()?;
        let name = reader.text()?;
        Ok((id, RaftMember { name }))
    })?;
    Membership::new(configs, BTreeMap::from_iter(nodes))
        .map_err(|_missing| DecodeError("has a voter that is not a member"))
}

pub(super) fn write_stored_membership(writer: &mut Writer, stored: &StoredMembership) {
    writer.option(stored.log_id().as_ref(), write_log_id);
    write_membership(writer, stored.membership());
}

pub(super) fn read_stored_membership(reader: &mut Reader) -> Result<StoredMembership> {
    Ok(StoredMembership::new(
        reader.option(read_log_id)?,
        read_membership(reader)?,
    ))
}

pub(super) fn write_entry(writer: &mut Writer, entry: &LogEntry) {
    write_log_id(writer, &entry.log_id);
    match &entry.payload {
        EntryPayload::Blank => writer.byte(0),
        EntryPayload::Normal(content) => {
            writer.byte(1);
            writer.bytes(&content.0);
        }
        EntryPayload::Membership(membership) => {
            writer.byte(2);
            write_membership(writer, membership);
        }
    }
}

pub(super) fn read_entry(reader: &mut Reader) -> Result<LogEntry> {
    let log_id = read_log_id(reader)?;
    let payload = match reader.byte()? {
        0 => EntryPayload::Blank,
        1 => EntryPayload::Normal(EntryContent(reader.bytes()?)),
        2 => EntryPayload::Membership(read_membership(reader)?),
        _ => return Err(DecodeError("has an unknown kind of entry")),
    };
    Ok(LogEntry { log_id, payload })
}

/// Returns the approximate size of an entry in bytes, including its key and checksum in the
/// database.
pub(super) fn entry_size(entry: &LogEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(content) => content.0.len() + 64,
        EntryPayload::Blank | EntryPayload::Membership(_) => 256,
    }
}

pub(super) fn encoded(size: usize, write: impl FnOnce(&mut Writer)) -> Bytes {
    let mut writer = Writer::with_capacity(size);
    write(&mut writer);
    writer.0.into()
}

pub(super) fn append_request(rpc: &AppendEntriesRequest<Types>) -> Bytes {
    let size: usize = rpc.entries.iter().map(entry_size).sum();
    encoded(size + 96, |writer| {
        write_vote(writer, &rpc.vote);
        writer.option(rpc.prev_log_id.as_ref(), write_log_id);
        writer.option(rpc.leader_commit.as_ref(), write_log_id);
        writer.list(rpc.entries.iter(), write_entry);
    })
}

pub(super) fn read_append_request(reader: &mut Reader) -> Result<AppendEntriesRequest<Types>> {
    Ok(AppendEntriesRequest {
        vote: read_vote(reader)?,
        prev_log_id: reader.option(read_log_id)?,
        leader_commit: reader.option(read_log_id)?,
        entries: reader.list(read_entry)?,
    })
}

pub(super) fn append_response(response: &AppendResult<Types>) -> Bytes {
    encoded(32, |writer| match response {
        Ok(matching) => {
            writer.byte(0);
            writer.option(matching.as_ref(), write_log_id);
        }
        Err(AppendError::Conflict { log_id, hint }) => {
            writer.byte(1);
            write_log_id(writer, log_id);
            writer.option(hint.as_ref(), |writer, hint| {
                writer.list(hint.log_ids.iter(), write_log_id);
            });
        }
        Err(AppendError::HigherVote(vote)) => {
            writer.byte(2);
            write_vote(writer, vote);
        }
    })
}

pub(super) fn read_append_response(reader: &mut Reader) -> Result<AppendResult<Types>> {
    Ok(match reader.byte()? {
        0 => Ok(reader.option(read_log_id)?),
        1 => Err(AppendError::Conflict {
            log_id: read_log_id(reader)?,
            hint: reader.option(|reader| reader.list(read_log_id).map(ConflictHint::new))?,
        }),
        2 => Err(AppendError::HigherVote(read_vote(reader)?)),
        _ => return Err(DecodeError("has an unknown kind of answer")),
    })
}

pub(super) fn vote_request(rpc: &VoteRequest<Types>) -> Bytes {
    encoded(48, |writer| {
        write_vote(writer, &rpc.vote);
        writer.option(rpc.last_log_id.as_ref(), write_log_id);
        writer.option(rpc.leadership_transfer_from.as_ref(), write_vote);
    })
}

pub(super) fn read_vote_request(reader: &mut Reader) -> Result<VoteRequest<Types>> {
    Ok(VoteRequest {
        vote: read_vote(reader)?,
        last_log_id: reader.option(read_log_id)?,
        leadership_transfer_from: reader.option(read_vote)?,
    })
}

pub(super) fn vote_response(response: &VoteResponse<Types>) -> Bytes {
    encoded(48, |writer| {
        write_vote(writer, &response.vote);
        writer.flag(response.vote_granted);
        writer.option(response.last_log_id.as_ref(), write_log_id);
    })
}

pub(super) fn read_vote_response(reader: &mut Reader) -> Result<VoteResponse<Types>> {
    Ok(VoteResponse {
        vote: read_vote(reader)?,
        vote_granted: reader.flag()?,
        last_log_id: reader.option(read_log_id)?,
    })
}

pub(super) fn transfer_request(rpc: &TransferLeaderRequest<Types>) -> Bytes {
    encoded(64, |writer| {
        write_vote(writer, rpc.from_leader());
        writer.fixed(*rpc.to_node_id());
        writer.option(rpc.last_log_id(), write_log_id);
    })
}

pub(super) fn read_transfer_request(reader: &mut Reader) -> Result<TransferLeaderRequest<Types>> {
    let from = read_vote(reader)?;
    let to = reader.fixed()?;
    let last_log_id = reader.option(read_log_id)?;
    Ok(TransferLeaderRequest::new(from, to, last_log_id))
}

pub(super) fn transfer_response(response: &TransferLeaderResponse<Types>) -> Bytes {
    encoded(64, |writer| match response {
        Ok(()) => writer.byte(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            writer.byte(1);
            write_vote(writer, expected);
            write_vote(writer, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            writer.byte(2);
            writer.option(expected.as_ref(), write_log_id);
            writer.option(actual.as_ref(), write_log_id);
        }
    })
}

pub(super) fn read_transfer_response(reader: &mut Reader) -> Result<TransferLeaderResponse<Types>> {
    Ok(match reader.byte()? {
        0 => Ok(()),
        1 => Err(TransferLeaderError::VoteChanged {
            expected: read_vote(reader)?,
            actual: read_vote(reader)?,
        }),
        2 => Err(TransferLeaderError::LogNotFlushed {
            expected: reader.option(read_log_id)?,
            actual: reader.option(read_log_id)?,
        }),
        _ => return Err(DecodeError("has an unknown kind of answer")),
    })
}

pub(super) fn write_snapshot_meta(writer: &mut Writer, meta: &SnapshotMeta) {
    writer.option(meta.last_log_id.as_ref(), write_log_id);
    write_stored_membership(writer, &meta.last_membership);
}

pub(super) fn read_snapshot_meta(reader: &mut Reader) -> Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: reader.option(read_log_id)?,
        last_membership: read_stored_membership(reader)?,
    })
}
