//! Fetches bodies that this node lacks from its peers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::id::RequestId;
use slimfaas_model::peer::Peer;
use slimfaas_model::request::BodyFile;
use slimfaas_peer::{CallKind, PeerClient};
use slimfaas_platform::clock;

use super::dir::{FileCheck, PartialBody, Transfer, is_full};
use super::wire::{PART_BYTES, ReadCall, ReadReply};
use super::{BodiesShared, add};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum attempts to fetch one part before the next peer is tried.
const CALLS_MAX: u32 = 2;

/// Poll interval while another task receives the body.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Reason why a body is unavailable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Missing {
    /// No voter has the body, so a retry cannot succeed.
    #[error("no gateway has the body")]
    Nowhere,
    /// A voter that may have the body did not answer.
    #[error("the gateways that may have the body cannot be reached")]
    Unreachable,
    /// This node's disk has no room for the fetched body.
    #[error("the disk is nearly full")]
    Full,
    /// This node's disk failed with the given error.
    #[error("the body cannot be read: {0}")]
    Failed(String),
}

/// The outcome of fetching from one peer.
enum FetchOutcome {
    Got,
    Absent,
    Unreachable,
    /// The peer's copy did not match the digest.
    Corrupt,
    Failed(io::Error),
}

/// The verified file of a body, at its beginning.
pub(super) async fn open(
    shared: &Arc<BodiesShared>,
    id: RequestId,
    file: BodyFile,
) -> Result<std::fs::File, Missing> {
    loop {
        match shared
            .on_disk(move |dir| dir.verify(id, file))
            .await
            .map_err(|error| failed(&error))?
        {
            FileCheck::Intact(opened) => return Ok(opened),
            FileCheck::Corrupt => set_aside(shared, id)
                .await
                .map_err(|error| failed(&error))?,
            FileCheck::Absent => {}
        }
        obtain(shared, id, file).await?;
    }
}

/// Renames a corrupt file, so that the body is fetched again.
pub(super) async fn set_aside(shared: &Arc<BodiesShared>, id: RequestId) -> io::Result<()> {
    add(&shared.stats.corrupt);
    tracing::warn!(
        request = %id,
        "the body of a queued request is corrupt on this node's disk; fetching it from a peer"
    );
    shared.on_disk(move |dir| dir.set_aside(id)).await
}

/// Returns once the file is in the directory.
pub(super) async fn obtain(
    shared: &Arc<BodiesShared>,
    id: RequestId,
    file: BodyFile,
) -> Result<(), Missing> {
    loop {
        let settled = shared.settled.notified();
        if shared
            .on_disk(move |dir| dir.has(id, file))
            .await
            .map_err(|error| failed(&error))?
        {
            return Ok(());
        }
        if !shared.is_incoming(id)
            && let Some(_claim) = Claim::on(shared, id)
        {
            return fetch(shared, id, file).await;
        }
        let _unsettled = tokio::time::timeout(POLL_INTERVAL, settled).await.is_err();
    }
}

/// An exclusive claim on fetching a body, released on drop.
pub(super) struct Claim<'a> {
    shared: &'a BodiesShared,
    id: RequestId,
}

impl<'a> Claim<'a> {
    pub(super) fn on(shared: &'a BodiesShared, id: RequestId) -> Option<Self> {
        // The lock must be released first: dropping a claim takes it.
        let is_free = shared.fetching.lock().insert(id);
        is_free.then(|| Self { shared, id })
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.shared.fetching.lock().remove(&self.id);
        self.shared.settled.notify_waiters();
    }
}

/// Tries one peer after the other.
async fn fetch(shared: &Arc<BodiesShared>, id: RequestId, file: BodyFile) -> Result<(), Missing> {
    shared
        .check_room(file.bytes)
        .map_err(|error| failed(&error))?;
    let mut others = shared.others();
    // Ready peers come first, rotated by id to spread the load.
    others.sort_by_key(|peer| !peer.ready);
    if !others.is_empty() {
        let ready = others.iter().filter(|peer| peer.ready).count().max(1);
        others[..ready].rotate_left(usize::from(id.0[15]) % ready);
    }
    let mut denied = Vec::new();
    for peer in &others {
        let Some(client) = &shared.client else { break };
        match ask(shared, client, peer, id, file).await {
            FetchOutcome::Got => {
                add(&shared.stats.repaired);
                tracing::debug!(request = %id, from = %peer.name, "fetched the body of a queued request");
                return Ok(());
            }
            FetchOutcome::Absent => denied.push(Arc::clone(&peer.name)),
            FetchOutcome::Unreachable => {}
            FetchOutcome::Corrupt => {
                denied.push(Arc::clone(&peer.name));
                add(&shared.stats.corrupt);
                tracing::warn!(
                    request = %id,
                    from = %peer.name,
                    "received a corrupt body of a queued request; trying the next peer"
                );
                // Asks the peer to verify its file.
                let _unanswered = call(client, peer, ReadCall::Suspect { id, file })
                    .await
                    .is_none();
            }
            FetchOutcome::Failed(error) => return Err(failed(&error)),
        }
    }
    let voters = shared.store.voters();
    let all_denied = voters
        .values()
        .all(|name| **name == *shared.name || denied.iter().any(|by| **by == **name));
    Err(if all_denied {
        Missing::Nowhere
    } else {
        Missing::Unreachable
    })
}

async fn ask(
    shared: &Arc<BodiesShared>,
    client: &PeerClient,
    peer: &Peer,
    id: RequestId,
    file: BodyFile,
) -> FetchOutcome {
    let created = shared
        .on_disk(move |dir| PartialBody::create(dir, id, Transfer::Fetched))
        .await;
    let mut part = match created {
        Ok(part) => part,
        Err(error) => return FetchOutcome::Failed(error),
    };
    while part.written() < file.bytes {
        let wanted = usize::try_from(file.bytes - part.written())
            .unwrap_or(PART_BYTES)
            .min(PART_BYTES);
        let read = ReadCall::Part {
            id,
            offset: part.written(),
            max: u32::try_from(wanted).unwrap_or(u32::MAX),
        };
        let data = match call(client, peer, read).await {
            Some(ReadReply::Part(data)) if !data.is_empty() && data.len() <= wanted => data,
            Some(ReadReply::Part(_)) => return FetchOutcome::Corrupt,
            Some(ReadReply::Absent) => return FetchOutcome::Absent,
            Some(ReadReply::Missing(_)) | None => return FetchOutcome::Unreachable,
        };
        match shared
            .on_disk(move |_| part.append(&data).map(|()| part))
            .await
        {
            Ok(appended) => part = appended,
            Err(error) => return FetchOutcome::Failed(error),
        }
    }
    if part.content() != file {
        return FetchOutcome::Corrupt;
    }
    match shared.on_disk(move |_| part.finish()).await {
        Ok(_file) => FetchOutcome::Got,
        Err(error) => FetchOutcome::Failed(error),
    }
}

async fn call(client: &PeerClient, peer: &Peer, read: ReadCall) -> Option<ReadReply> {
    let payload = read.encode();
    for _ in 0..CALLS_MAX {
        let deadline = clock::now() + CALL_TIMEOUT;
        match client
            .call(
                peer.address,
                CallKind::BodyRead,
                Bytes::clone(&payload),
                deadline,
            )
            .await
        {
            Ok(answer) => return ReadReply::decode(answer).ok(),
            Err(error) => {
                tracing::debug!(peer = %peer.name, %error, "failed to fetch a body from a peer")
            }
        }
    }
    None
}

fn failed(error: &io::Error) -> Missing {
    if is_full(error) {
        Missing::Full
    } else {
        Missing::Failed(error.to_string())
    }
}
