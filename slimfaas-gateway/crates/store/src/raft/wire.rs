//! The binary form of Raft's values on the disk, and of its calls between peers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use openraft::{CommittedLeaderId, EntryPayload, LogIdOptionExt};
use slimfaas_model::codec::{DecodeError, Reader, Result, Writer};

use super::types::{
    EntryContent, LogEntry, LogId, Membership, RaftMember, SnapshotMeta, StoredMembership, Types,
    Vote,
};

pub(super) fn write_log_id(writer: &mut Writer, id: &LogId) {
    writer.number(id.leader_id.term);
    writer.fixed(id.leader_id.node_id);
    writer.number(id.index);
}

pub(super) fn read_log_id(reader: &mut Reader) -> Result<LogId> {
    let leader = CommittedLeaderId::new(reader.number()?, reader.fixed()?);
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
    Ok(Membership::new(configs, BTreeMap::from_iter(nodes)))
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

/// Rejects entries with a gap, and entries of a later leader than the sender: openraft would store
/// both.
pub(super) fn read_append_request(reader: &mut Reader) -> Result<AppendEntriesRequest<Types>> {
    let request = AppendEntriesRequest::<Types> {
        vote: read_vote(reader)?,
        prev_log_id: reader.option(read_log_id)?,
        leader_commit: reader.option(read_log_id)?,
        entries: reader.list(read_entry)?,
    };

    let sender = request.vote.leader_id;
    let mut next = request.prev_log_id.next_index();
    for LogId { leader_id, index } in request.entries.iter().map(|entry| entry.log_id) {
        if index != next {
            return Err(DecodeError("has log entries with a gap between them"));
        }
        if (leader_id.term, leader_id.node_id) > (sender.term, sender.node_id) {
            return Err(DecodeError(
                "has log entries of a later leader than its sender",
            ));
        }
        next = next.saturating_add(1);
    }
    Ok(request)
}

pub(super) fn append_response(response: &AppendEntriesResponse<u64>) -> Bytes {
    encoded(32, |writer| match response {
        AppendEntriesResponse::Success => writer.byte(0),
        AppendEntriesResponse::PartialSuccess(matching) => {
            writer.byte(1);
            writer.option(matching.as_ref(), write_log_id);
        }
        AppendEntriesResponse::Conflict => writer.byte(2),
        AppendEntriesResponse::HigherVote(vote) => {
            writer.byte(3);
            write_vote(writer, vote);
        }
    })
}

pub(super) fn read_append_response(reader: &mut Reader) -> Result<AppendEntriesResponse<u64>> {
    Ok(match reader.byte()? {
        0 => AppendEntriesResponse::Success,
        1 => AppendEntriesResponse::PartialSuccess(reader.option(read_log_id)?),
        2 => AppendEntriesResponse::Conflict,
        3 => AppendEntriesResponse::HigherVote(read_vote(reader)?),
        _ => return Err(DecodeError("has an unknown kind of answer")),
    })
}

pub(super) fn vote_request(rpc: &VoteRequest<u64>) -> Bytes {
    encoded(48, |writer| {
        write_vote(writer, &rpc.vote);
        writer.option(rpc.last_log_id.as_ref(), write_log_id);
    })
}

pub(super) fn read_vote_request(reader: &mut Reader) -> Result<VoteRequest<u64>> {
    Ok(VoteRequest::new(
        read_vote(reader)?,
        reader.option(read_log_id)?,
    ))
}

pub(super) fn vote_response(response: &VoteResponse<u64>) -> Bytes {
    encoded(48, |writer| {
        write_vote(writer, &response.vote);
        writer.flag(response.vote_granted);
        writer.option(response.last_log_id.as_ref(), write_log_id);
    })
}

pub(super) fn read_vote_response(reader: &mut Reader) -> Result<VoteResponse<u64>> {
    Ok(VoteResponse {
        vote: read_vote(reader)?,
        vote_granted: reader.flag()?,
        last_log_id: reader.option(read_log_id)?,
    })
}

pub(super) fn write_snapshot_meta(writer: &mut Writer, meta: &SnapshotMeta) {
    writer.option(meta.last_log_id.as_ref(), write_log_id);
    write_stored_membership(writer, &meta.last_membership);
    writer.text(&meta.snapshot_id);
}

pub(super) fn read_snapshot_meta(reader: &mut Reader) -> Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: reader.option(read_log_id)?,
        last_membership: read_stored_membership(reader)?,
        snapshot_id: reader.text()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(3, 7), index)
    }

    /// Returns whether a request with entries of node 7 in term 3 is accepted from this sender.
    fn is_accepted(sender: Vote, previous: Option<u64>, indices: &[u64]) -> bool {
        let entries = indices.iter().map(|index| LogEntry {
            log_id: id(*index),
            payload: EntryPayload::Blank,
        });
        let request = AppendEntriesRequest::<Types> {
            vote: sender,
            prev_log_id: previous.map(id),
            leader_commit: Some(id(2)),
            entries: entries.collect(),
        };

        let Ok(decoded) = read_append_request(&mut Reader::new(append_request(&request))) else {
            return false;
        };
        assert_eq!(format!("{decoded:?}"), format!("{request:?}"));
        true
    }

    #[test]
    fn rejects_entries_with_a_gap_and_of_later_leaders() {
        for (previous, indices, is_taken) in [
            (None, &[][..], true),
            (None, &[0, 1], true),
            (None, &[1], false),
            (Some(4), &[], true),
            (Some(4), &[5, 6, 7], true),
            (Some(4), &[6, 7], false),
            (Some(4), &[5, 7], false),
            (Some(4), &[4, 5], false),
            (Some(4), &[5, 5], false),
        ] {
            assert_eq!(
                is_accepted(Vote::new_committed(3, 7), previous, indices),
                is_taken,
                "{indices:?} after {previous:?}"
            );
        }

        for (term, node, is_taken) in [(3, 8, true), (4, 1, true), (3, 6, false), (2, 9, false)] {
            let sender = Vote::new_committed(term, node);
            assert_eq!(
                is_accepted(sender, Some(4), &[5, 6]),
                is_taken,
                "{sender:?}"
            );
        }
    }
}
