//! The operations of `slimfaas store`, in a running gateway or on the files of a stopped one.
//!
//! `checks` decides whether an operation is safe, `export` writes a backup, and `import` builds a
//! store from one.

mod checks;
mod export;
mod import;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::{CommittedLeaderId, EntryPayload, LogIdOptionExt};
use rand::RngCore;
use slimfaas_model::peer::RecordedStore;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

pub use self::checks::ClusterStatus;
use self::checks::{SafetyCheck, StoreContent, StoreSurvey};
pub use self::export::Backup;
use super::files::{self, StoreFiles};
use super::links::PeerLinks;
use super::log_database::{NodeIdentity, SavedLog};
use super::snapshot::SnapshotSource;
use super::types::{Entropy, LogEntry, LogId, Membership, RaftMember, Vote};
use super::worker::StoreWorker;
use crate::backup::{BackupError, BackupReader};
use crate::bodies::{Bodies, BodyHold};
use crate::state::ReplicatedState;
use crate::state::tables::{self, TableError};
use crate::status::{MemberStatus, ProblemKind, StoreProblem, UNSET};
use crate::volume::Volume;
use crate::{Store, StoreOptions, filesystem};

/// Maximum wait for a leader to confirm that it has a majority; several elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait before a reset for the peers to fetch the bodies that they lack.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why an operation of [`StoreAdmin`] failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The operation is unsafe or impossible now. The text names the next step.
    #[error("{0}")]
    Refused(String),
    /// The backup is unusable, or its transfer failed.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The files cannot be read or written.
    #[error(transparent)]
    Files(#[from] TableError),
}

impl From<io::Error> for AdminError {
    fn from(error: io::Error) -> Self {
        Self::Files(error.into())
    }
}

/// Inspects, backs up and repairs one member's store. Cheap to clone. Its operations block: see
/// [`StoreAdmin::spawn`].
#[derive(Clone)]
pub struct StoreAdmin {
    store: Store,
    bodies: Bodies,
    volume: Volume,
    runtime: Handle,
    /// One permit, as operations on the files exclude each other.
    exclusive: Arc<Semaphore>,
    /// The worker of a store that does not run. It holds the lock on the directory.
    offline: Option<Arc<StoreWorker>>,
}

impl StoreAdmin {
    /// Administers a store that runs on the current runtime, and removes the rest of an interrupted
    /// restore.
    ///
    /// # Errors
    ///
    /// Fails if the store has no directory.
    pub fn new(store: Store, bodies: Bodies) -> io::Result<Self> {
        let volume = store
            .inner
            .volume()
            .ok_or(io::ErrorKind::Unsupported)?
            .clone();
        if let Err(error) =
            filesystem::if_exists(std::fs::remove_dir_all(volume.dir.join(files::STAGING_DIR)))
        {
            tracing::warn!(%error, "failed to remove the rest of an interrupted restore");
        }
        let exclusive = Arc::new(Semaphore::new(1));
        Ok(Self {
            store,
            bodies,
            volume,
            runtime: Handle::current(),
            exclusive,
            offline: None,
        })
    }

    /// Takes the store's worker, so that the store never runs and its files stay closed.
    #[must_use]
    pub fn offline(self, worker: StoreWorker) -> Self {
        Self {
            offline: Some(Arc::new(worker)),
            ..self
        }
    }

    /// Returns the volume of the store.
    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    /// Runs operations on a blocking thread of the store's runtime.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let admin = self.clone();
        self.runtime.spawn_blocking(move || work(&admin))
    }

    /// Asks all members for their status. In a running gateway, it does not wait for the disk.
    pub fn status(&self) -> ClusterStatus {
        if self.offline.is_some() {
            self.survey().status
        } else {
            self.poll_members()
        }
    }

    /// Replaces the store by a backup, as the only voter of a new cluster.
    ///
    /// # Errors
    ///
    /// Fails without a change if the backup is unusable or does not fit; and, unless `force` is
    /// set, if the store holds work.
    pub fn restore(&self, input: impl Read, force: bool) -> Result<(), AdminError> {
        let _permit = self.begin()?;
        let mut reader = BackupReader::new(input)?;
        // Also before the transfer, which may be long.
        self.approve(checks::restore, force)?;
        let staged = import::stage(&mut reader, &self.volume, self.options())?;
        let approval = self.approve(checks::restore, force)?;
        let replaced = self
            .known_clusters(&approval.survey)
            .chain([reader.summary.header.cluster]);
        bootstrap_successor(&staged.files, &self.options().name, replaced.collect())?;
        staged.files.close();
        let hold = BodyHold::all(&self.bodies);
        self.change(approval, move |admin| {
            Ok(hold.replace(staged.dir.path(), &staged.bodies, || {
                files::commit_restore(&admin.volume.dir)
            })?)
        })?;
        tracing::warn!(
            force,
            requests = reader.summary.header.requests,
            "restored a backup as a new cluster"
        );
        Ok(())
    }

    /// Makes this member the only voter of a new cluster that has its whole log, like etcd's
    /// `--force-new-cluster`.
    ///
    /// # Errors
    ///
    /// Fails if the files are unusable; and, unless `force` is set, if the cluster works or a peer
    /// has a better copy.
    pub fn recover(&self, force: bool) -> Result<(), AdminError> {
        let _permit = self.begin()?;
        let approval = self.approve(checks::recover, force)?;
        let replaced = self.known_clusters(&approval.survey).collect();
        self.change(approval, move |admin| {
            bootstrap_successor(&admin.open_files()?, &admin.options().name, replaced)?;
            files::unmark(&admin.volume.dir)?;
            Ok(filesystem::sync_dir(&admin.volume.dir)?)
        })?;
        tracing::warn!(force, "recovered the store as a new cluster");
        Ok(())
    }

    /// Deletes this member's store and bodies, so that it starts as a new node.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be deleted; and, unless `force` is set, if work or the quorum
    /// would be lost.
    pub fn reset(&self, force: bool) -> Result<(), AdminError> {
        let _permit = self.begin()?;
        let mut approval = self.approve(checks::reset, force)?;
        if approval.survey.has_other_majority(MemberStatus::can_store) {
            self.runtime
                .block_on(self.bodies.hand_over(HAND_OVER_TIMEOUT));
            approval = self.approve(checks::reset, force)?;
        }
        self.change(approval, |admin| {
            let dir = &admin.volume.dir;
            Ok(
                BodyHold::all(&admin.bodies)
                    .replace(dir, &BTreeSet::new(), || files::reset(dir))?,
            )
        })?;
        tracing::warn!(
            force,
            "deleted this gateway's store on an administrator's request"
        );
        Ok(())
    }

    fn options(&self) -> &StoreOptions {
        &self.store.inner.options
    }

    fn begin(&self) -> Result<OwnedSemaphorePermit, AdminError> {
        let refused = |reason: &str| AdminError::Refused(reason.to_owned());
        // The operation would take effect whenever the disk returns, long after its checks.
        if self.store.check_responsive().is_err() {
            return Err(refused(
                "this gateway's disk hangs: check its volume, or use another gateway",
            ));
        }
        let permit = Arc::clone(&self.exclusive).try_acquire_owned();
        permit.map_err(|_taken| {
            refused("another backup or repair is in progress on this gateway: try again later")
        })
    }

    /// Returns whether a leader has confirmed that reads include all acknowledged requests.
    fn catch_up(&self) -> bool {
        self.offline.is_none()
            && !self.store.shared().has(ProblemKind::NoLeader)
            && self
                .runtime
                .block_on(self.store.catch_up(LEADER_TIMEOUT))
                .is_ok()
    }

    /// Calls the peers. The monitor's reports may predate a command that was just run on one of
    /// them.
    fn poll_members(&self) -> ClusterStatus {
        let (me, links) = (
            self.store.status(),
            PeerLinks::new(self.options(), UNSET, UNSET),
        );
        let listed = links.peers.borrow().clone();
        let calls = listed
            .iter()
            .filter(|peer| peer.name != links.name)
            .map(|peer| links.hello(peer, me.has_log));
        let peers: Vec<_> = self
            .runtime
            .block_on(join_all(calls))
            .into_iter()
            .flatten()
            .collect();
        let names = listed
            .iter()
            .map(|peer| peer.name.to_string())
            .chain(self.store.voters().into_values());
        let silent = names
            .filter(|name| peers.iter().chain([&me]).all(|member| member.name != *name))
            .collect();
        ClusterStatus { me, peers, silent }
    }

    /// Collects what the checks need, from the peers and from the open or closed files.
    fn survey(&self) -> StoreSurvey {
        let mut survey = StoreSurvey {
            // Not worth the wait if no leader is known.
            has_leader: self.store.status().leader.is_some() && self.catch_up(),
            status: self.poll_members(),
            ..StoreSurvey::default()
        };
        if self.offline.is_some() {
            let advice = "no gateway runs in this directory: start it";
            survey.status.me.problems = vec![StoreProblem::new(ProblemKind::NoLeader, advice)];
            survey.status.me.free_bytes = self.volume.free().ok();
        }
        let known = survey.clone();
        self.read_files(move |admin, source| Ok(admin.describe(&source.files, known)?))
            .unwrap_or_else(|error| {
                if let AdminError::Files(error) = &error {
                    survey.status.me.problems.push(error.into());
                }
                StoreSurvey {
                    content: StoreContent::Unreadable(error.to_string()),
                    ..survey
                }
            })
    }

    /// Completes a survey from the files.
    fn describe(&self, files: &StoreFiles, mut survey: StoreSurvey) -> tables::Result<StoreSurvey> {
        let (image, me) = (files.image()?, &mut survey.status.me);
        let progress = image.progress()?;
        let state = ReplicatedState::load(&image, self.store.shared().version_supported)?;
        survey.voters = progress.membership.voter_ids().collect();
        if self.store.inner.node().is_ok() {
            *me = self.store.status();
        } else {
            me.problems.extend(files::marked(&self.volume.dir)?);
            let SavedLog { identity, last, .. } = files.log.load(progress.purged, |_, _| {})?;
            *me = MemberStatus {
                node: identity.node,
                cluster: identity.cluster,
                replaces: identity.replaces,
                has_log: last.is_some(),
                version: state.version(),
                votes: survey.voters.contains(&identity.node),
                last_term: last.map_or(0, |last| last.leader_id.term),
                last_log: last.map_or(0, |last| last.index),
                applied: progress.applied.map_or(0, |applied| applied.index),
                requests: state.queue.totals().0,
                request_bytes: state.queue.totals().1,
                ..me.clone()
            };
        }
        survey.content = match me
            .problems
            .iter()
            .find(|problem| problem.kind == ProblemKind::Corrupt)
        {
            Some(corruption) => StoreContent::Unreadable(corruption.message.clone()),
            None if files.has_work()? => StoreContent::Work,
            None => StoreContent::Empty,
        };
        Ok(survey)
    }

    /// Returns the clusters that a new one replaces: those of the members, and the one on the
    /// orchestrator's record.
    fn known_clusters(&self, survey: &StoreSurvey) -> impl Iterator<Item = u64> {
        let recorded = match &self.options().desired.borrow().store {
            RecordedStore::Found(record) => Some(record.cluster),
            RecordedStore::Absent | RecordedStore::Unknown => None,
        };
        survey.status.clusters().chain(recorded)
    }

    fn approve(&self, check: SafetyCheck, force: bool) -> Result<Approval, AdminError> {
        let approval = Approval {
            survey: self.survey(),
            check: (!force).then_some(check),
        };
        approval.check().map(|()| approval)
    }

    /// Changes the closed files, unless a request that arrived since the approval forbids it.
    fn change(
        &self,
        mut approval: Approval,
        work: impl FnOnce(&Self) -> Result<(), AdminError> + Send + 'static,
    ) -> Result<(), AdminError> {
        self.with_closed_files(move |admin| {
            if approval.survey.content == StoreContent::Empty && admin.open_files()?.has_work()? {
                approval.survey.content = StoreContent::Work;
            }
            approval.check()?;
            work(admin)
        })
    }

    /// Reads the node's files if it runs, and otherwise opens them for that time.
    fn read_files<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self, &SnapshotSource) -> Result<T, AdminError> + Send + 'static,
    ) -> Result<T, AdminError> {
        if let Ok(node) = self.store.inner.node()
            && self.runtime.block_on(self.store.make_readable()).is_ok()
        {
            return read(self, &node.source);
        }
        self.with_closed_files(|admin| {
            read(
                admin,
                &SnapshotSource {
                    files: Arc::new(admin.open_files()?),
                    volume: Some(admin.volume.clone()),
                },
            )
        })
    }

    fn open_files(&self) -> tables::Result<StoreFiles> {
        StoreFiles::open(
            &self.volume.dir,
            &self.options().name,
            &self.options().budget,
        )
    }

    fn with_closed_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, AdminError> + Send + 'static,
    ) -> Result<T, AdminError> {
        let admin = self.clone();
        let work = move |volume: &Volume| {
            files::finish_restore(&volume.dir)?;
            work(&admin)
        };
        match self.offline {
            Some(_) => work(&self.volume),
            None => self
                .runtime
                .block_on(self.store.inner.with_closed_files(work))?,
        }
    }
}

/// A survey with the check that it has passed; `None` if the operation is forced.
struct Approval {
    survey: StoreSurvey,
    check: Option<SafetyCheck>,
}

impl Approval {
    fn check(&self) -> Result<(), AdminError> {
        self.check
            .map_or(Ok(()), |check| check(&self.survey))
            .map_err(AdminError::Refused)
    }
}

/// Makes closed files those of the only voter of a new cluster, in one transaction. Its membership
/// follows the whole log, and so commits it: a survivor may not know which of its entries were
/// acknowledged.
fn bootstrap_successor(
    files: &StoreFiles,
    name: &str,
    replaced: BTreeSet<u64>,
) -> tables::Result<()> {
    let purged = files.image()?.progress()?.purged;
    let SavedLog {
        vote,
        last,
        committed,
        ..
    } = files.log.load(purged, |_, _| {})?;
    let (cluster, replaces) = (Entropy.next_u64().max(1), Vec::from_iter(replaced));
    let identity = NodeIdentity {
        cluster,
        replaces,
        ..NodeIdentity::new(name)
    };
    let term = vote
        .map(|vote| vote.leader_id.term)
        .max(last.map(|last| last.leader_id.term))
        .unwrap_or(0)
        + 1;
    let log_id = LogId::new(
        CommittedLeaderId::new(term, identity.node),
        last.next_index(),
    );
    let members = BTreeMap::from([(
        identity.node,
        RaftMember {
            name: name.to_owned(),
        },
    )]);
    let payload = EntryPayload::Membership(Membership::new(
        vec![BTreeSet::from([identity.node])],
        members,
    ));
    let log = files.log.begin()?;
    log.save_identity(&identity)?;
    log.save_vote(&Vote::new(term, identity.node))?;
    log.append(&[LogEntry { log_id, payload }], committed)?;
    log.commit()
}

#[cfg(test)]
mod tests;
