//! The operations of `slimfaas store`, in a running gateway or on the files of a stopped one.
//!
//! `checks` decides whether an operation is safe, `export` writes a backup, and `import` builds a
//! store from one.

mod checks;
mod error;
mod export;
mod import;

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::net::peer::RecordedStore;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

pub use self::checks::{ClusterStatus, UnsafeOperation};
use self::checks::{SafetyCheck, StoreContent, StoreSurvey};
pub use self::error::AdminError;
pub use self::export::Backup;
use crate::backup::BackupReader;
use crate::bodies::{Bodies, BodyHold};
use crate::filesystem;
use crate::raft::files::{self, StoreFiles};
use crate::raft::rebuild::bootstrap_successor;
use crate::raft::{SnapshotSource, Store, StoreOptions, StoreWorker, inheritance};
use crate::state::inventory::Inventory;
use crate::state::{ReplicatedState, tables};
use crate::status::{MemberStatus, ProblemKind, StoreProblem};
use crate::volume::Volume;

/// Maximum wait for a leader to confirm that it has a majority; several elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait before a reset for the peers to fetch the bodies that they lack.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(60);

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
        let volume = store.inner.volume().cloned();
        let volume = volume.ok_or(io::ErrorKind::Unsupported)?;

        let removed = std::fs::remove_dir_all(volume.dir.join(files::STAGING_DIR));
        if let Err(error) = filesystem::if_exists(removed) {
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

    /// Asks all members for their status, and counts this member's content. In a running gateway,
    /// it waits for the disk for at most a second.
    pub fn status(&self) -> ClusterStatus {
        if self.offline.is_none() {
            return ClusterStatus {
                inventory: self.count_open_store(),
                ..self.poll_members()
            };
        }

        let mut survey = self.survey();
        if let StoreContent::Counted(inventory) = survey.content {
            survey.status.inventory = Some(inventory);
        }
        survey.status
    }

    /// Counts the content of a running store, unless it is closed or its disk is slow.
    fn count_open_store(&self) -> Option<Inventory> {
        if self.store.status().can_store() {
            return Some(self.store.try_read(Store::inventory)?.total);
        }

        // Without a leader, the end of the log stays unapplied, although it may be acknowledged.
        let files = self.store.open_files()?.files;
        self.store.try_read(move |_| Ok(files.inventory().ok()))?
    }

    /// Replaces the store by a backup, as the only voter of a new cluster. Returns what was
    /// discarded.
    ///
    /// # Errors
    ///
    /// Fails without a change if the backup is unusable or does not fit; and, unless `force` is
    /// set, if anything would be lost.
    pub fn restore(&self, input: impl Read, force: bool) -> Result<Inventory, AdminError> {
        let _permit = self.begin_exclusive()?;
        let mut reader = BackupReader::new(input)?;

        // The check runs before the transfer, to fail early, and again after it, because requests
        // may have arrived meanwhile.
        self.approve(checks::restore, force)?;
        let staged = import::stage(&mut reader, &self.volume, self.options())?;
        let approval = self.approve(checks::restore, force)?;

        // Members of the replaced clusters, which include the backup's, will join the new one.
        let mut replaced_clusters = self.known_clusters(&approval.survey);
        replaced_clusters.insert(reader.summary.header.cluster);

        // The operator has given up this member's content. Without a leader's confirmation, the
        // other members may have more, so each of them needs its own reset.
        let discarded_cluster = if force && approval.survey.has_leader {
            Some(approval.survey.status.me.cluster)
        } else {
            None
        };
        let discarded = approval.survey.loss();

        let inherited = inheritance::of_restore(&staged.files, &reader.summary.header)?;
        bootstrap_successor(
            &staged.files,
            &self.options().name,
            replaced_clusters,
            discarded_cluster,
            inherited,
        )?;
        staged.files.close();

        // The hold keeps the sweep from removing the backup's bodies before its state is in place.
        let hold = BodyHold::all(&self.bodies);
        self.change(approval, move |admin| {
            hold.replace(staged.dir.path(), &staged.bodies, || {
                files::commit_restore(&admin.volume.dir)
            })?;
            Ok(())
        })?;

        tracing::warn!(
            force,
            requests = reader.summary.header.requests,
            %discarded,
            "restored a backup as a new cluster"
        );
        Ok(discarded)
    }

    /// Makes this member the only voter of a new cluster that has its whole log, like etcd's
    /// `--force-new-cluster`.
    ///
    /// # Errors
    ///
    /// Fails if the files are unusable; and, unless `force` is set, if the cluster works or a peer
    /// has a better copy.
    pub fn recover(&self, force: bool) -> Result<(), AdminError> {
        let _permit = self.begin_exclusive()?;
        let approval = self.approve(checks::recover, force)?;

        let replaced = self.known_clusters(&approval.survey);
        self.change(approval, move |admin| {
            let store = admin.open_files()?;
            let inherited = inheritance::of_recovery(&store)?;
            bootstrap_successor(&store, &admin.options().name, replaced, None, inherited)?;
            drop(store);

            files::unmark(&admin.volume.dir)?;
            Ok(filesystem::sync_dir(&admin.volume.dir)?)
        })?;

        tracing::warn!(force, "recovered the store as a new cluster");
        Ok(())
    }

    /// Deletes this member's store and bodies, so that it starts as a new node. Returns what was
    /// discarded, unless the peers have it too.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be deleted; and, unless `force` is set, if any content or the
    /// quorum would be lost.
    pub fn reset(&self, force: bool) -> Result<Inventory, AdminError> {
        self.reset_within(HAND_OVER_TIMEOUT, force)
    }

    /// Resets this member, after waiting at most `limit` for the peers to fetch its bodies.
    fn reset_within(&self, limit: Duration, force: bool) -> Result<Inventory, AdminError> {
        let _permit = self.begin_exclusive()?;
        let mut approval = self.approve(checks::reset, force)?;

        // The peers may lack bodies that only this member has. The wait outdates the approval.
        if approval.survey.has_other_majority(MemberStatus::can_store) {
            let is_handed_over = self.runtime.block_on(self.bodies.try_hand_over(limit));
            if !is_handed_over && !force {
                return Err(UnsafeOperation::PeersLackBodies.into());
            }
            approval = self.approve(checks::reset, force)?;
        }

        let discarded = if approval.survey.is_redundant() {
            Inventory::default()
        } else {
            approval.survey.loss()
        };

        self.change(approval, |admin| {
            let dir = &admin.volume.dir;
            let hold = BodyHold::all(&admin.bodies);
            hold.replace(dir, &BTreeSet::new(), || files::reset(dir))?;
            Ok(())
        })?;

        tracing::warn!(
            force,
            %discarded,
            "deleted this gateway's store on an administrator's request"
        );
        Ok(discarded)
    }

    fn options(&self) -> &StoreOptions {
        &self.store.inner.options
    }

    fn begin_exclusive(&self) -> Result<OwnedSemaphorePermit, AdminError> {
        // The operation would take effect whenever the disk returns, long after its checks.
        if self.store.check_responsive().is_err() {
            return Err(AdminError::DiskStalled);
        }
        let permit = Arc::clone(&self.exclusive).try_acquire_owned();
        permit.map_err(|_taken| AdminError::Busy)
    }

    /// Returns whether a leader has confirmed that reads include all acknowledged requests.
    fn sync_with_leader(&self) -> bool {
        if self.offline.is_some() || self.store.has_problem(ProblemKind::NoLeader) {
            return false;
        }
        let caught_up = self.runtime.block_on(self.store.catch_up(LEADER_TIMEOUT));
        caught_up.is_ok()
    }

    /// Calls the peers. The monitor's reports may predate a command that was just run on one of
    /// them.
    fn poll_members(&self) -> ClusterStatus {
        let me = self.store.status();
        let listed = self.options().peers.borrow().clone();
        let peers = self.runtime.block_on(self.store.poll_peers(&me, &listed));

        let mut silent: BTreeSet<_> = listed.iter().map(|peer| peer.name.to_string()).collect();
        silent.extend(self.store.voters().into_values());
        for member in peers.iter().chain([&me]) {
            silent.remove(&member.name);
        }
        ClusterStatus {
            me,
            peers,
            silent,
            inventory: None,
        }
    }

    /// Collects what the checks need, from the peers and from the open or closed files.
    fn survey(&self) -> StoreSurvey {
        // Without a known leader, the attempt would only wait for its timeout.
        let has_leader = self.store.status().leader.is_some() && self.sync_with_leader();
        let mut survey = StoreSurvey {
            has_leader,
            status: self.poll_members(),
            ..StoreSurvey::default()
        };

        // An offline store has no monitor that would report its problems and its free space.
        if self.offline.is_some() {
            let advice = "no gateway runs in this directory: start it";
            survey.status.me.problems = vec![StoreProblem::new(ProblemKind::NoLeader, advice)];
            survey.status.me.free_bytes = self.volume.free().ok();
        }

        // Unreadable files are a finding of the survey, since `--force` may still replace them.
        let partial_survey = survey.clone();
        let read_result = self.read_files(move |admin, source| {
            Ok(admin.complete_survey(&source.files, partial_survey)?)
        });
        match read_result {
            Ok(full_survey) => full_survey,
            Err(error) => {
                if let AdminError::Files(files_error) = &error {
                    survey.status.me.problems.push(files_error.into());
                }
                survey.content = StoreContent::Unreadable(error.to_string());
                survey
            }
        }
    }

    /// Adds what only the files tell to a survey: the voters, the content and, if
    /// the store is closed, this member's progress.
    fn complete_survey(
        &self,
        files: &StoreFiles,
        mut survey: StoreSurvey,
    ) -> tables::Result<StoreSurvey> {
        let image = files.image()?;
        let progress = image.progress()?;
        let state = ReplicatedState::load(&image, self.store.version_supported())?;
        survey.voters = progress.membership.voter_ids().collect();

        let me = &mut survey.status.me;
        if self.store.open_files().is_some() {
            *me = self.store.status();
        } else {
            // A closed store reports nothing about its content, so that is read here.
            if let Some(problem) = files::recorded_problem(&self.volume.dir)? {
                me.problems.push(problem);
            }
            files.describe_log(&progress, me)?;
            me.version = state.version();
            (me.requests, me.request_bytes) = state.queue.totals();
        }

        survey.content = match me.problem(ProblemKind::Corrupt) {
            Some(corruption) => StoreContent::Unreadable(corruption.message.clone()),
            None => StoreContent::Counted(files.inventory()?),
        };
        Ok(survey)
    }

    /// Returns the clusters that a new one replaces: those of the members, and the one on the
    /// orchestrator's record.
    fn known_clusters(&self, survey: &StoreSurvey) -> BTreeSet<u64> {
        let mut clusters: BTreeSet<u64> = survey.status.clusters().collect();
        if let RecordedStore::Found(record) = &self.options().desired.borrow().store {
            clusters.insert(record.cluster);
        }
        clusters
    }

    fn approve(&self, check: SafetyCheck, force: bool) -> Result<Approval, AdminError> {
        let approval = Approval {
            survey: self.survey(),
            check: if force { None } else { Some(check) },
        };
        approval.check()?;
        Ok(approval)
    }

    /// Changes the closed files, unless a request that arrived since the approval forbids it.
    fn change(
        &self,
        mut approval: Approval,
        work: impl FnOnce(&Self) -> Result<(), AdminError> + Send + 'static,
    ) -> Result<(), AdminError> {
        self.with_closed_files(move |admin| {
            if approval.check.is_some()
                && let StoreContent::Counted(inventory) = &mut approval.survey.content
            {
                *inventory = admin.open_files()?.inventory()?;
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
        if let Some(source) = self.store.open_files()
            && self.runtime.block_on(self.store.make_readable()).is_ok()
        {
            return read(self, &source);
        }

        self.with_closed_files(|admin| {
            let source = SnapshotSource {
                files: Arc::new(admin.open_files()?),
                volume: Some(admin.volume.clone()),
            };
            read(admin, &source)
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
        if self.offline.is_some() {
            files::finish_restore(&self.volume.dir)?;
            return work(self);
        }

        let admin = self.clone();
        let done = self.store.inner.with_closed_files(move |volume| {
            files::finish_restore(&volume.dir)?;
            work(&admin)
        });
        self.runtime.block_on(done)?
    }
}

/// A survey with the check that it has passed; `None` if the operation is forced.
struct Approval {
    survey: StoreSurvey,
    check: Option<SafetyCheck>,
}

impl Approval {
    fn check(&self) -> Result<(), UnsafeOperation> {
        match self.check {
            Some(check) => check(&self.survey),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
