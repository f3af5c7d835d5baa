//! Makes the directory match the state: fetches missing bodies, and removes files without a
//! request.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::peer::Peer;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_peer::{CallError, CallKind, NotDone, PeerClient};
use slimfaas_platform::clock::{self, Instant};

use super::BodiesShared;
use super::dir::Directory;
use super::fetch::{self, Missing};
use super::wire::{ReadCall, ReadReply};
use crate::raft::Store;

const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);

/// Delay after a failed fetch: the peers that have the body may be restarting.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Delay after a report of a missing body, to batch further reports.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// Age at which a file without a request is removed. While there is a leader, a file precedes its
/// request by at most 90 seconds: the last sync and the proposal.
pub(super) const ORPHAN_AGE: Duration = Duration::from_secs(15 * 60);

/// Replaces [`ORPHAN_AGE`] while such files take more than an eighth of the quota, and so crowd out
/// uploads.
const CROWDING_ORPHAN_AGE: Duration = Duration::from_secs(2 * 60);

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent fetches. It is low so that deliveries get most of the bandwidth.
const FETCHES: usize = 2;

/// Rows of the state that are read at once.
const PAGE: usize = 1024;

/// Maximum wait to catch up with the log when a peer asks how many bodies this node lacks.
const MISSING_TIMEOUT: Duration = Duration::from_secs(2);

const HAND_OVER_INTERVAL: Duration = Duration::from_millis(250);

/// Runs until it is dropped.
pub(super) async fn run(shared: Arc<BodiesShared>) {
    tokio::join!(clean(&shared), reconcile(&shared), catch_up(&shared));
}

async fn clean(shared: &BodiesShared) {
    loop {
        if let Err(error) = shared.on_disk(|dir| dir.clean()).await {
            tracing::warn!(
                %error,
                "failed to prepare the directory of request bodies; will retry: check the volume"
            );
        }
        shared.dir.dirty.notified().await;
    }
}

/// Keeps the directory in line with the state: periodically removes files without a request, and
/// fetches the bodies that are missing.
async fn reconcile(shared: &Arc<BodiesShared>) {
    let mut orphans = Orphans::default();
    // After a restart, the state may not name the newest bodies yet. Catching up fails without a
    // leader; the loop then starts with the state that this node has.
    let _ = shared.store.catch_up(CATCH_UP_TIMEOUT).await;

    loop {
        shared.drop_stalled_transfers();
        let pause = match sweep_and_list_missing(shared, &mut orphans).await {
            Ok(missing) => {
                let failures = repair(shared, missing).await;
                if failures.is_empty() {
                    RECONCILE_INTERVAL
                } else {
                    RETRY_INTERVAL
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to compare request bodies with queued requests");
                RECONCILE_INTERVAL
            }
        };

        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            // A repair was requested. The delay lets further requests share the next run.
            () = shared.repair_requested.notified() => tokio::time::sleep(REPORT_DELAY).await,
        }
    }
}

/// Files without a queued request, and when each was first seen.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Orphans(BTreeMap<RequestId, Instant>);

impl Orphans {
    /// Replaces the files without a request, and returns those that have had none for `age`.
    pub(super) fn update(
        &mut self,
        files: impl IntoIterator<Item = RequestId>,
        now: Instant,
        age: Duration,
    ) -> Vec<RequestId> {
        let former = std::mem::take(&mut self.0);
        self.0 = files
            .into_iter()
            .map(|id| (id, former.get(&id).copied().unwrap_or(now)))
            .collect();

        let old = self
            .0
            .iter()
            .filter(|(_, since)| now.saturating_duration_since(**since) >= age);
        old.map(|(id, _)| *id).collect()
    }
}

/// Differences between the state and the directory.
#[derive(Default)]
struct Differences {
    /// Bodies of queued requests that are not in the directory.
    missing: Vec<(RequestId, BodyFile)>,
    /// Files that no queued request refers to, with their sizes.
    orphans: BTreeMap<RequestId, u64>,
}

/// Removes old orphans, and returns the missing bodies.
pub(super) async fn sweep_and_list_missing(
    shared: &Arc<BodiesShared>,
    orphans: &mut Orphans,
) -> io::Result<Vec<(RequestId, BodyFile)>> {
    let mut found = differences(shared).await?;

    // The proposal of a response is retried for as long as there is no leader, so its file must not
    // age meanwhile.
    if !found.orphans.is_empty() && shared.store.catch_up(CATCH_UP_TIMEOUT).await.is_err() {
        found.orphans.clear();
    }

    let is_crowded = found.orphans.values().sum::<u64>() > shared.dir.quota / 8;
    let age = if is_crowded {
        CROWDING_ORPHAN_AGE
    } else {
        ORPHAN_AGE
    };
    let old = orphans.update(found.orphans.into_keys(), clock::now(), age);
    if !old.is_empty() {
        sweep(shared, old).await;
    }

    shared.stats.set_missing(found.missing.len());
    Ok(found.missing)
}

async fn differences(shared: &Arc<BodiesShared>) -> io::Result<Differences> {
    let store = shared.store.clone();
    shared
        .on_disk(move |dir| find_differences(dir, &store))
        .await
}

/// Compares the directory with the state. Blocks.
fn find_differences(dir: &Directory, store: &Store) -> io::Result<Differences> {
    // The files are listed first: a body that arrives meanwhile is only looked for again, and one
    // that is removed is not missing.
    let files = dir.list()?;
    let mut orphans = dir.list_corrupt()?;
    orphans.extend(&files);

    let mut missing = Vec::new();
    let mut next = Some(RequestId([0; 16]));
    while let Some(from) = next {
        let page = store.bodies(from, PAGE).map_err(io::Error::other)?;
        next = next_page(&page);
        for (id, file) in page {
            orphans.remove(&id);
            if files.get(&id) != Some(&file.bytes) {
                missing.push((id, file));
            }
        }
    }
    Ok(Differences { missing, orphans })
}

/// Returns the id after the last one of a full page.
fn next_page(page: &[(RequestId, BodyFile)]) -> Option<RequestId> {
    let (last, _) = page.get(PAGE - 1)?;
    let next = u128::from_be_bytes(last.0).checked_add(1)?;
    Some(RequestId(next.to_be_bytes()))
}

/// Removes files without a request, once the state includes everything that was acknowledged.
pub(super) async fn sweep(shared: &Arc<BodiesShared>, old: Vec<RequestId>) {
    if shared.store.catch_up(CATCH_UP_TIMEOUT).await.is_err() {
        return;
    }

    for id in old {
        if shared.named(id).await == Ok(None) {
            tracing::info!(request = %id, "removing a request body without a queued request");
            shared.release(id).await;
        }
    }
}

/// Fetches every body that a peer has, whenever this node may have missed some.
async fn catch_up(shared: &Arc<BodiesShared>) {
    loop {
        let run = shared.store.until_bodies_needed().await;
        let has_all_bodies = fetch_available_bodies(shared).await;

        if has_all_bodies {
            shared.store.mark_bodies_fetched(run);
        } else if shared.store.me() == run {
            // Only a retry is delayed. A new incarnation of the process starts at once.
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Fetches the missing bodies. Returns whether this node now has all that any voter has.
async fn fetch_available_bodies(shared: &Arc<BodiesShared>) -> bool {
    match differences(shared).await {
        Ok(Differences { missing, .. }) => {
            let failures = repair(shared, missing).await;
            failures.iter().all(|failure| *failure == Missing::Nowhere)
        }
        Err(error) => {
            tracing::warn!(
                %error,
                "failed to compare request bodies with queued requests; will retry"
            );
            false
        }
    }
}

async fn repair_body(
    shared: &Arc<BodiesShared>,
    id: RequestId,
    file: BodyFile,
) -> Result<(), Missing> {
    // The request may be done by now.
    let named = shared.named(id).await;
    let named = named.map_err(|error| Missing::Failed(error.to_string()))?;
    if named != Some(file) {
        return Ok(());
    }

    fetch::obtain(shared, id, file).await?;
    // A release may have overtaken the transfer.
    if shared.was_released(id) {
        sweep(shared, vec![id]).await;
    }
    Ok(())
}

/// Fetches missing bodies, and returns why some could not be fetched.
async fn repair(shared: &Arc<BodiesShared>, missing: Vec<(RequestId, BodyFile)>) -> Vec<Missing> {
    let total = missing.len();
    let failures: Vec<Missing> = futures::stream::iter(missing)
        .map(|(id, file)| repair_body(shared, id, file))
        .buffer_unordered(FETCHES)
        .filter_map(|result| std::future::ready(result.err()))
        .collect()
        .await;
    shared.stats.set_missing(failures.len());

    if let Some(failure) = failures.first() {
        tracing::warn!(
            missing = failures.len(),
            %failure,
            "failed to fetch bodies of queued requests; will retry"
        );
    } else if total > 0 {
        tracing::info!(
            fetched = total,
            "fetched all missing bodies of queued requests"
        );
    }
    failures
}

/// Counts the bodies of acknowledged requests that this node lacks, and starts fetching them.
pub(super) async fn missing(shared: &Arc<BodiesShared>) -> io::Result<u64> {
    shared
        .store
        .catch_up(MISSING_TIMEOUT)
        .await
        .map_err(io::Error::other)?;

    let missing = differences(shared).await?.missing;
    if !missing.is_empty() {
        shared.repair_requested.notify_one();
    }
    Ok(missing.len() as u64)
}

/// Waits until all peers that are up have all bodies, which they can fetch from this node.
pub(super) async fn hand_over(shared: &Arc<BodiesShared>) {
    let Some(client) = &shared.client else { return };
    while shared.dir.file_count() > 0 {
        let others = shared.other_peers();
        let asked = others.iter().map(|peer| lacks(client, peer));
        if !futures::future::join_all(asked).await.contains(&true) {
            return;
        }
        tokio::time::sleep(HAND_OVER_INTERVAL).await;
    }
}

/// Returns whether a peer is up and lacks bodies, or does not know.
async fn lacks(client: &PeerClient, peer: &Peer) -> bool {
    let deadline = clock::now() + 2 * MISSING_TIMEOUT;
    let payload = ReadCall::Missing.to_message();
    let call = client.call(peer.address, CallKind::BodyRead, payload, deadline);
    match call.await {
        Ok(answer) => ReadReply::from_row(answer) != Ok(ReadReply::Missing(0)),
        Err(error) => may_answer_later(&error, peer),
    }
}

/// Returns whether a peer should be asked again after a failed call. A slow one is the most likely
/// to lack bodies.
fn may_answer_later(error: &CallError, peer: &Peer) -> bool {
    match error {
        CallError::NotDone(NotDone::NotRunning | NotDone::NoService | NotDone::Closing) => false,
        CallError::NotDone(NotDone::Unreachable(_)) => peer.ready,
        CallError::NotDone(_) | CallError::Unknown(_) | CallError::Failed(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_peer::Lost;

    use super::*;

    #[test]
    fn the_hand_over_waits_for_a_slow_peer_but_not_for_a_stopped_one() {
        let unreachable = CallError::NotDone(NotDone::Unreachable("timed out".into()));

        for (error, ready, expected) in [
            (CallError::Unknown(Lost::Deadline), false, true),
            (CallError::Unknown(Lost::Disconnected), true, true),
            (CallError::NotDone(NotDone::Deadline), true, true),
            (CallError::NotDone(NotDone::Busy), true, true),
            (unreachable.clone(), true, true),
            (unreachable, false, false),
            (CallError::NotDone(NotDone::NotRunning), true, false),
        ] {
            let peer = Peer {
                name: "b".into(),
                address: ([127, 0, 0, 1], 3262).into(),
                ready,
            };
            assert_eq!(may_answer_later(&error, &peer), expected, "{error}");
        }
    }

    #[test]
    fn files_are_removed_after_a_quarter_of_an_hour_without_a_request() {
        let id = |number: u8| RequestId([number; 16]);
        let mut orphans = Orphans::default();
        let start = clock::now();
        let minutes = |minutes: u64| start + Duration::from_secs(60 * minutes);

        assert_eq!(orphans.update([id(1), id(2)], start, ORPHAN_AGE), []);
        assert_eq!(orphans.update([id(1)], minutes(10), ORPHAN_AGE), []);

        // File 2 had a request meanwhile, so its age starts again.
        assert_eq!(orphans.update([id(1), id(2)], minutes(14), ORPHAN_AGE), []);
        assert_eq!(
            orphans.update([id(1), id(2)], minutes(15), ORPHAN_AGE),
            [id(1)]
        );
        assert_eq!(orphans.update([id(2)], minutes(28), ORPHAN_AGE), []);
        assert_eq!(orphans.update([id(2)], minutes(29), ORPHAN_AGE), [id(2)]);
    }
}
