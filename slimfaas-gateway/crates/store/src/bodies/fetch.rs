//! Fetches bodies that this node lacks from its peers.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::peer::Peer;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_peer::{CallKind, PeerClient};
use slimfaas_platform::clock;

use super::dir::{FileCheck, PartialBody, Transfer, is_full};
use super::wire::{PART_BYTES, ReadCall, ReadReply};
use super::{BodiesShared, increment};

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

impl From<io::Error> for Missing {
    fn from(error: io::Error) -> Self {
        if is_full(&error) {
            Self::Full
        } else {
            Self::Failed(error.to_string())
        }
    }
}

/// The outcome of fetching from one peer.
enum FetchOutcome {
    Fetched,
    Absent,
    Unreachable,
    /// The peer's copy did not match the digest.
    Corrupt,
}

/// The verified file of a body, at its beginning.
pub(super) async fn open(
    shared: &Arc<BodiesShared>,
    id: RequestId,
    file: BodyFile,
) -> Result<std::fs::File, Missing> {
    loop {
        match shared.on_disk(move |dir| dir.verify(id, file)).await? {
            FileCheck::Intact(opened) => return Ok(opened),
            FileCheck::Corrupt => set_aside(shared, id).await?,
            FileCheck::Absent => {}
        }

        if let Err(missing) = obtain(shared, id, file).await {
            // A read error may have been temporary, and the file may be the only copy.
            return match shared.on_disk(move |dir| dir.reinstate(id, file)).await {
                Ok(FileCheck::Intact(opened)) => Ok(opened),
                Ok(FileCheck::Absent | FileCheck::Corrupt) | Err(_) => Err(missing),
            };
        }
    }
}

/// Renames a corrupt file, so that the body is fetched again.
pub(super) async fn set_aside(shared: &Arc<BodiesShared>, id: RequestId) -> io::Result<()> {
    increment(&shared.stats.corrupt);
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
        // Subscribed first, so that a transfer that ends during the checks is noticed.
        let settled = shared.transfer_finished.notified();
        if shared.on_disk(move |dir| dir.has(id, file)).await? {
            return Ok(());
        }

        if !shared.is_incoming(id)
            && let Some(_guard) = FetchGuard::acquire(shared, id)
        {
            return fetch(shared, id, file).await;
        }
        // Another task is receiving the body. It may stall without a signal.
        let _ = tokio::time::timeout(POLL_INTERVAL, settled).await;
    }
}

/// The exclusive right to fetch a body, released on drop.
pub(super) struct FetchGuard<'a> {
    shared: &'a BodiesShared,
    id: RequestId,
}

impl<'a> FetchGuard<'a> {
    pub(super) fn acquire(shared: &'a BodiesShared, id: RequestId) -> Option<Self> {
        // The lock must be released first: dropping a guard takes it.
        let is_free = shared.fetching.lock().insert(id);
        if is_free {
            Some(Self { shared, id })
        } else {
            None
        }
    }
}

impl Drop for FetchGuard<'_> {
    fn drop(&mut self) {
        self.shared.fetching.lock().remove(&self.id);
        self.shared.transfer_finished.notify_waiters();
    }
}

/// Fetches a body from the first peer that has an intact copy.
async fn fetch(shared: &Arc<BodiesShared>, id: RequestId, file: BodyFile) -> Result<(), Missing> {
    shared.check_room(file.bytes)?;

    // The nodes that are known to have no intact copy.
    let mut without_copy = BTreeSet::from([Arc::clone(&shared.name)]);
    for peer in in_fetch_order(shared.other_peers(), id) {
        // A node without a peer port cannot call anyone.
        let Some(client) = &shared.client else { break };
        match fetch_from(shared, client, &peer, id, file).await? {
            FetchOutcome::Fetched => {
                increment(&shared.stats.repaired);
                tracing::debug!(
                    request = %id,
                    from = %peer.name,
                    "fetched the body of a queued request"
                );
                return Ok(());
            }
            FetchOutcome::Absent => {
                without_copy.insert(peer.name);
            }
            FetchOutcome::Corrupt => {
                increment(&shared.stats.corrupt);
                report_corruption(client, &peer, id, file).await;
                without_copy.insert(peer.name);
            }
            // The peer may still have a copy.
            FetchOutcome::Unreachable => {}
        }
    }

    // The body counts as lost only if every voter is known to lack it.
    let voters = shared.store.voters();
    if voters.values().all(|name| without_copy.contains(&**name)) {
        Err(Missing::Nowhere)
    } else {
        Err(Missing::Unreachable)
    }
}

/// Puts ready peers first, rotated by the request's id to spread the load.
fn in_fetch_order(mut peers: Vec<Peer>, id: RequestId) -> Vec<Peer> {
    peers.sort_by_key(|peer| !peer.ready);
    let ready = peers.iter().filter(|peer| peer.ready).count();
    if ready > 0 {
        let RequestId([.., last_byte]) = id;
        peers[..ready].rotate_left(usize::from(last_byte) % ready);
    }
    peers
}

/// Asks a peer to verify the file that it has sent.
async fn report_corruption(client: &PeerClient, peer: &Peer, id: RequestId, file: BodyFile) {
    tracing::warn!(
        request = %id,
        from = %peer.name,
        "received a corrupt body of a queued request; trying the next peer"
    );
    call(client, peer, ReadCall::Suspect { id, file }).await;
}

/// Fetches a body from one peer, part by part, and keeps it if its digest matches. The peer's
/// failures are outcomes; an error means that this node's disk has failed.
async fn fetch_from(
    shared: &Arc<BodiesShared>,
    client: &PeerClient,
    peer: &Peer,
    id: RequestId,
    file: BodyFile,
) -> io::Result<FetchOutcome> {
    let mut partial_body = shared
        .on_disk(move |dir| PartialBody::create(dir, id, Transfer::Fetched))
        .await?;

    while partial_body.written() < file.bytes {
        let offset = partial_body.written();
        let requested_bytes = (file.bytes - offset).min(PART_BYTES as u64);
        let max = u32::try_from(requested_bytes).expect("a part is smaller than 4 GiB");

        let data = match call(client, peer, ReadCall::Part { id, offset, max }).await {
            Some(ReadReply::Part(data)) => data,
            Some(ReadReply::Absent) => return Ok(FetchOutcome::Absent),
            // `Missing` answers another kind of call, so it counts as no answer.
            Some(ReadReply::Missing(_)) | None => return Ok(FetchOutcome::Unreachable),
        };
        // An empty part means that the peer's file is shorter than the body.
        if data.is_empty() || data.len() as u64 > requested_bytes {
            return Ok(FetchOutcome::Corrupt);
        }

        // The file moves to the blocking thread and back.
        partial_body = shared
            .on_disk(move |_| partial_body.append(&data).map(|()| partial_body))
            .await?;
    }

    if partial_body.length_and_digest() != file {
        return Ok(FetchOutcome::Corrupt);
    }
    shared.on_disk(move |_| partial_body.finish()).await?;
    Ok(FetchOutcome::Fetched)
}

async fn call(client: &PeerClient, peer: &Peer, read: ReadCall) -> Option<ReadReply> {
    let payload = read.to_message();
    for _ in 0..CALLS_MAX {
        let deadline = clock::now() + CALL_TIMEOUT;
        let call = client.call(peer.address, CallKind::BodyRead, payload.clone(), deadline);
        match call.await {
            Ok(answer) => return ReadReply::from_row(answer).ok(),
            Err(error) => {
                tracing::debug!(peer = %peer.name, %error, "failed to fetch a body from a peer")
            }
        }
    }
    None
}
