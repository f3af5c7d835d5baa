//! The reconciler that keeps sleep reversible: it maintains the records of workloads, restores
//! former functions, follows rollouts, and suspends the CronJobs of sleeping groups.
//!
//! Every gateway observes, and aborts the replacements of drained pods. Only the leader writes
//! anything else. The decisions are in `record_rules`, `rollout_rules`, `batch`, `grace_period`,
//! `overlap` and the trackers.

mod echo_tracker;
mod queues;
mod rollout_tracker;
pub(crate) mod stop_tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, SelectAll, StreamExt};
use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::RwLockWriteGuard;
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::client::RequestError;
use slimfaas_kube_objects::kinds::{self, SleepKind};
use slimfaas_kube_objects::object::{JOB, PodOwner, Uid};
use slimfaas_kube_objects::watches;
use slimfaas_kube_objects::watches::WatchNotice;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::TemplateRecord;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_model::scaling::workload::Rollout;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_platform::clock;
use slimfaas_platform::drain::Watch;
use slimfaas_registry::view::Function;
use tokio::time::MissedTickBehavior;

use self::echo_tracker::EchoTrackers;
use self::queues::SleepQueues;
use self::rollout_tracker::RolloutTracker;
use self::stop_tracker::StopTracker;
use super::autoscalers::{self, AutoscalerGoal};
use super::batch::{self, BatchObject, CronJobFacts, CronJobGroup, UnfinishedJob};
use super::client::{OrphanedRecords, SleepClient};
use super::grace_period;
use super::overlap::{self, Overlap};
use super::writes::SleepWrite;
use crate::failed_writes::FailureReporter;
use crate::index::records::{GroupJobs, ReconcilerFindings, WriteSubject};
use crate::index::{Index, operators};
use crate::intake::{Charged, FactPurpose};
use crate::record_rules::{self, Echo, RecordAction, SleepObject};
use crate::rollout_rules;
use crate::state::KubeOrchestrator;
use crate::write_queue::FinishedWrite;

/// Interval of passes while nothing changes. Deadlines and the phases of groups are polled.
const PERIOD: Duration = Duration::from_secs(1);
/// Delay from a change to the next pass, which visits all workloads.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// Delay before a write is repeated, unless its object has changed.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Delay before a write is repeated after a denial.
const DENIED_DELAY: Duration = Duration::from_mins(1);
/// Time for which a record outlasts its object, in seconds. A forced replacement deletes the object
/// first, and the restore of a backup creates it last.
const ORPHAN_SECONDS: i64 = 60;
/// Maximum length of the API server's message in a status, in bytes.
const MESSAGE_BYTES_MAX: usize = 600;
/// Maximum number of skipped CronJobs that the history of a group names at a time.
const SKIPPED_NAMES_MAX: usize = 8;

enum BatchChange {
    UnfinishedJob(BatchObject),
    CronJob(Box<CronJobFacts>),
    Notice(WatchNotice),
}

impl Charged for BatchChange {
    fn purpose(&self) -> FactPurpose {
        match self {
            Self::CronJob(facts) => {
                FactPurpose::of_sleeper(SleepKind::CronJob, &facts.object.id.name)
            }
            Self::UnfinishedJob(_) | Self::Notice(_) => FactPurpose::Evaluation,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::UnfinishedJob(job) => bounds::weight(job),
            Self::CronJob(facts) => bounds::weight(facts),
            Self::Notice(_) => 0,
        }
    }
}

struct SleepReconciler {
    kube: Arc<KubeOrchestrator>,
    unfinished_jobs: BTreeMap<Uid, UnfinishedJob>,
    cron_jobs: BTreeMap<Uid, CronJobFacts>,
    /// The state of each group that has members and CronJobs, in this pass.
    groups: BTreeMap<GroupId, CronJobGroup>,
    rollouts: BTreeMap<Uid, RolloutTracker>,
    echoes: EchoTrackers,
    stops: StopTracker,
    /// The kinds that the gateway watches.
    kinds: Vec<SleepKind>,
    /// The time since which the object of a record is missing, by its kind and name.
    orphans: BTreeMap<(&'static str, FunctionId), i64>,
    writes: SleepQueues,
    /// Registry generation up to which pods were checked for an abort.
    generation: u64,
}

/// Reconciles until `end`, in the namespaces that the index has listed.
pub(crate) async fn run(kube: Arc<KubeOrchestrator>, mut end: Watch) {
    let mut batch_changes = watch_batch(&kube);
    let mut function_changes = kube.registry.changes();
    let mut reconciler = SleepReconciler {
        kinds: watched_kinds(&kube),
        kube,
        echoes: EchoTrackers::default(),
        stops: StopTracker::default(),
        orphans: BTreeMap::new(),
        unfinished_jobs: BTreeMap::new(),
        cron_jobs: BTreeMap::new(),
        groups: BTreeMap::new(),
        rollouts: BTreeMap::new(),
        writes: SleepQueues::new(),
        generation: 0,
    };

    let mut timer = tokio::time::interval(PERIOD);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_changes = false;

    loop {
        tokio::select! {
            biased;
            () = end.signaled() => return,
            _ = timer.tick() => {
                reconciler.reconcile();
                // However long a pass takes, the other tasks get the thread before the next one.
                timer.reset();
                has_changes = false;
                continue;
            }
            Some(finished) = reconciler.writes.next_finished() => reconciler.finish_write(finished),
            Some(change) = batch_changes.next() => reconciler.apply(change),
            Ok(()) = function_changes.changed() => reconciler.abort_pods_of_changed(),
        }

        if !has_changes {
            has_changes = true;
            timer.reset_after(DEBOUNCE);
        }
    }
}

fn watched_kinds(kube: &KubeOrchestrator) -> Vec<SleepKind> {
    let workloads = kinds::all(&kube.options.workload_kinds).into_iter();
    let mut kinds: Vec<_> = workloads.map(SleepKind::Workload).collect();
    if kube.options.service_ports.is_some() {
        kinds.push(SleepKind::CronJob);
    }
    kinds
}

/// Watches the Jobs and CronJobs, if groups can sleep.
fn watch_batch(kube: &KubeOrchestrator) -> SelectAll<BoxStream<'static, BatchChange>> {
    let mut changes = SelectAll::new();
    if kube.options.service_ports.is_none() {
        return changes;
    }

    let scope = kube.namespaces.scope();
    changes.push(kube.intake.follow(
        watches::api(&kube.clients.background, &scope),
        watches::config(),
        |job| BatchObject::of_unfinished_job(&job).map(BatchChange::UnfinishedJob),
        BatchChange::Notice,
    ));

    changes.push(kube.intake.follow(
        watches::api(&kube.clients.background, &scope),
        watches::config(),
        |cron_job| {
            CronJobFacts::of(&cron_job)
                .map(Box::new)
                .map(BatchChange::CronJob)
        },
        BatchChange::Notice,
    ));
    changes
}

impl SleepReconciler {
    fn apply(&mut self, change: BatchChange) {
        match change {
            BatchChange::UnfinishedJob(job) if self.would_be_skipped(&job) => {}
            BatchChange::UnfinishedJob(job) => {
                if let Some(known) = self.unfinished_jobs.get_mut(&job.uid) {
                    known.object = job;
                } else {
                    let uid = Uid::clone(&job.uid);
                    self.unfinished_jobs.insert(uid, UnfinishedJob::new(job));
                }
            }
            BatchChange::CronJob(facts) => {
                self.cron_jobs.insert(Uid::clone(&facts.object.uid), *facts);
            }
            BatchChange::Notice(WatchNotice::Gone(uid)) => {
                self.unfinished_jobs.remove(&uid);
                self.cron_jobs.remove(&uid);
            }
            // The watches in `jobs` report the failures for the same resources.
            BatchChange::Notice(WatchNotice::Listed | WatchNotice::Failed(_)) => {}
        }
    }

    /// Returns whether a Job runs only because a dry run has not suspended its CronJob.
    fn would_be_skipped(&self, job: &BatchObject) -> bool {
        let index = self.kube.index();
        if index.namespaces.is_dry(&job.id.namespace)
            && let Some(owner) = &job.controller
            && let Some(cron_job) = self.cron_jobs.get(owner)
            && let Some(state) = group_of(job, &index).and_then(|group| self.groups.get(&group))
        {
            return cron_job.may_run(*state) == Some(false);
        }
        false
    }

    fn reconcile(&mut self) {
        let kube = Arc::clone(&self.kube);
        let now = clock::utc().timestamp();

        let outcomes = self.follow_rollouts(&kube.index(), now);
        self.stops.observe(&kube.index(), now);
        self.observe_jobs(&kube.index());
        self.observe_cron_jobs(&kube.index());
        self.publish_findings(&outcomes, now);

        for function in kube.registry.view().iter() {
            self.abort_pods(function);
        }

        let index = kube.index();
        if !kube.is_leader() {
            return;
        }

        self.echoes.begin_pass();
        let mut writes = self.plan_cron_job_writes(&index, now);
        for (workload, spec) in index.workloads.with_specs() {
            match self.plan_workload_write(&index, workload, spec, now) {
                Some(SleepWrite::Start(..)) if self.stops.is_stopping(workload, now) => {}
                Some(write) => writes.push((Uid::clone(&workload.uid), write)),
                None => {}
            }
        }
        writes.extend(self.plan_pruning(&index, now));
        writes.retain(|(_, write)| {
            !(write.needs_restore() && index.is_uninstalling(write.namespace()))
        });
        drop(index);

        for (uid, write) in writes {
            self.offer(uid, write);
        }
    }

    fn offer(&mut self, uid: Uid, write: SleepWrite) {
        let gateway = self.kube.options.namespace.clone();
        let client = match write {
            SleepWrite::PostponeStart(_) => &self.kube.clients.scale_up,
            _ => &self.kube.clients.background,
        };
        let client = SleepClient::new(client, &self.kube.records);
        let request = write.clone().send(client, gateway);
        let namespace = write.namespace().to_owned();
        self.writes
            .queue_of(&write)
            .offer(&namespace, uid, write, request);
    }

    /// Returns the new outcomes of rollouts, by workload.
    fn follow_rollouts(&mut self, index: &Index, now: i64) -> Vec<(Uid, TemplateRecord)> {
        let mut former = std::mem::take(&mut self.rollouts);
        let mut outcomes = Vec::new();

        for (workload, spec) in index.workloads.with_specs() {
            if workload.replicas_requested == 0 && workload.observed_template.no_fallback {
                let outcome = TemplateRecord {
                    no_fallback: false,
                    ..workload.observed_template
                };
                outcomes.push((Uid::clone(&workload.uid), outcome));
            }
            if spec.is_none() || !RolloutTracker::is_needed(workload) {
                continue;
            }

            let mut tracker = former
                .remove(&workload.uid)
                .filter(|tracker| tracker.template == workload.template)
                .unwrap_or_else(|| RolloutTracker::new(workload, now));
            let failure = index.start_failure(&workload.id, now);
            let outcome = tracker.observe(workload, failure.as_ref(), now);
            if outcome != workload.observed_template {
                outcomes.push((Uid::clone(&workload.uid), outcome));
            }

            let has_failed = outcome.failed == Some(workload.template);
            if has_failed && !tracker.is_failure_reported && self.kube.is_leader() {
                tracker.is_failure_reported = true;
                tracing::warn!(function = %workload.id, "rollout failed");
                self.kube
                    .events
                    .rollout_failed(workload.reference(), failure.as_ref());
            }
            self.rollouts.insert(Uid::clone(&workload.uid), tracker);
        }
        outcomes
    }

    fn collect_findings(&self, index: &Index, now: i64) -> ReconcilerFindings {
        ReconcilerFindings {
            unmanaged_owners: index.unmanaged_owners(),
            stalled_stops: self.stops.stalled(now),
            jobs: self.collect_jobs(index, now),
            assumed_suspensions: self.collect_assumed_suspensions(index),
            failed_writes: self.collect_failed_writes(index),
        }
    }

    /// Describes a failed write for each function or group that has one.
    fn collect_failed_writes(&self, index: &Index) -> BTreeMap<WriteSubject, Arc<str>> {
        let mut texts = BTreeMap::new();
        for (uid, failure) in self.kube.failed_writes.current() {
            let FailureReporter::Reconciler(text) = failure.reporter else {
                continue;
            };

            let group = match self.cron_jobs.get(&uid) {
                Some(cron_job) => group_of(&cron_job.object, index),
                None => None,
            };
            let autoscaled = index
                .workloads
                .with_uid(&uid)
                .and_then(operators::pausable_target);
            let subject = match (group, autoscaled) {
                (Some(group), _) => WriteSubject::Group(group),
                (None, Some(target)) => WriteSubject::Function(target.id()),
                (None, None) => WriteSubject::Function(failure.object),
            };
            texts.insert(subject, text);
        }
        texts
    }

    /// Shows the outcomes of rollouts and the running Jobs in the registry.
    fn publish_findings(&self, outcomes: &[(Uid, TemplateRecord)], now: i64) {
        for (uid, outcome) in outcomes {
            self.kube.index_mut().workloads.note_rollout(uid, *outcome);
        }

        let findings = self.collect_findings(&self.kube.index(), now);
        let mut index = self.kube.index_mut();
        if index.findings == findings && outcomes.is_empty() {
            return;
        }
        index.findings = findings;
        let index = RwLockWriteGuard::downgrade(index);

        let mut reports = Vec::new();
        for function in self.kube.registry.view().iter() {
            // A new spec awaits its turn, in which it is published together with its plan.
            if let Some(report) = index.report(&function.id)
                && report.spec == function.spec
                && report.workload != function.workload
            {
                reports.push(report);
            }
        }
        drop(index);
        self.kube.registry.update(reports, &[]);
    }

    /// Races the kubelet, and so does not wait for the next pass.
    fn abort_pods_of_changed(&mut self) {
        let registry = Arc::clone(&self.kube.registry);
        let changed = registry
            .changed_since(&mut self.generation)
            .unwrap_or_default();

        let view = registry.view();
        for function in changed.iter().filter_map(|id| view.function(id)) {
            self.abort_pods(function);
            self.postpone_early_start(function);
        }
    }

    fn postpone_early_start(&mut self, function: &Function) {
        if function.workload.terminating_until.is_none() || !self.kube.is_leader() {
            return;
        }

        let kube = Arc::clone(&self.kube);
        let index = kube.index();
        if let Some(workload) = index.workloads.function_workload(&function.id)
            && !index.is_uninstalling(&function.id.namespace)
            && !function.spec.run_mode.is_dry()
            && is_started_early(&index, workload)
        {
            let write = SleepWrite::PostponeStart(SleepObject::of_workload(workload));
            self.offer(Uid::clone(&workload.uid), write);
        }
    }

    fn abort_pods(&mut self, function: &Function) {
        if !function.may_drain() || function.spec.run_mode.is_dry() {
            return;
        }

        let kube = Arc::clone(&self.kube);
        let index = kube.index();
        let Some(workload) = index.workloads.function_workload(&function.id) else {
            return;
        };

        let now = clock::utc().timestamp();
        for pod in index.pods.owned_by(&workload.as_owner()) {
            if let Some(deletion) = grace_period::plan_abort(pod, workload, now) {
                self.offer(Uid::clone(&pod.uid), SleepWrite::DeletePod(deletion));
            }
        }
    }

    fn plan_cron_job_writes(&mut self, index: &Index, now: i64) -> Vec<(Uid, SleepWrite)> {
        let mut writes = Vec::new();
        for (uid, cron_job) in &self.cron_jobs {
            let echo = self.echoes.observe(&cron_job.state, now);

            let namespace = &cron_job.object.id.namespace;
            let group = group_of(&cron_job.object, index);
            let state = match group.and_then(|group| self.groups.get(&group)) {
                _ if index.namespaces.is_dry(namespace) => CronJobGroup::None,
                Some(state) => *state,
                None if index.knows(namespace) => CronJobGroup::None,
                None => CronJobGroup::Unknown,
            };

            if let Some(action) = cron_job.decide(state, &self.kube.options.namespace, echo, now) {
                let write = SleepWrite::of_cron_job(cron_job.state.clone(), action);
                writes.push((Uid::clone(uid), write));
            }
        }
        writes
    }

    fn observe_jobs(&mut self, index: &Index) {
        let now = clock::utc().timestamp();
        for job in self.unfinished_jobs.values_mut() {
            let id = &job.object.id;
            let owner = PodOwner::new(&id.namespace, JOB, &id.name);
            job.observe(index.pods.owned_by(&owner), now);
        }
    }

    /// Reads the record of each CronJob, and the state of its group.
    fn observe_cron_jobs(&mut self, index: &Index) {
        let mut unread = self.kube.registry.view().groups();
        self.groups.clear();

        for cron_job in self.cron_jobs.values_mut() {
            let record = index.records.get(SleepKind::CronJob, &cron_job.object.id);
            cron_job.state.record = record.cloned();
            if let Some(group) = group_of(&cron_job.object, index)
                && let Some(members) = unread.remove(&group)
            {
                let state = group_state(&members).unwrap_or(CronJobGroup::Unknown);
                self.groups.insert(group, state);
            }
        }
    }

    fn collect_assumed_suspensions(&self, index: &Index) -> BTreeSet<FunctionId> {
        let mut in_dry_runs = Vec::new();
        for cron_job in self.cron_jobs.values() {
            if index.namespaces.is_dry(&cron_job.object.id.namespace)
                && let Some(group) = group_of(&cron_job.object, index)
                && let Some(state) = self.groups.get(&group)
            {
                in_dry_runs.push((cron_job, *state));
            }
        }
        batch::without_runs(&in_dry_runs, self.unfinished_jobs.values())
    }

    fn collect_jobs(&self, index: &Index, now: i64) -> BTreeMap<GroupId, GroupJobs> {
        let mut groups = BTreeMap::<_, GroupJobs>::new();
        for unfinished in self.unfinished_jobs.values() {
            let job = &unfinished.object;
            let Some(group) = group_of(job, index) else {
                continue;
            };
            let jobs = groups.entry(group).or_default();
            if unfinished.is_stuck(now) {
                jobs.stuck = Some(Arc::clone(&job.id.name));
                continue;
            }
            jobs.running = Some(Arc::clone(&job.id.name));
            jobs.release = jobs.release.take().max(job.as_release_job());

            let owner = job
                .controller
                .as_ref()
                .and_then(|uid| self.cron_jobs.get(uid));
            if owner.is_some_and(|cron_job| cron_job.timing.is_daily) {
                jobs.daily = Some(Arc::clone(&job.id.name));
            }
        }

        for cron_job in self.cron_jobs.values() {
            if let Some(group) = group_of(&cron_job.object, index)
                && let Some(state @ CronJobGroup::InPhase(..)) = self.groups.get(&group)
                && cron_job.has_missed_run(*state, now)
            {
                let skipped = &mut groups.entry(group).or_default().skipped;
                skipped.push(Arc::clone(&cron_job.object.id.name));
                skipped.truncate(SKIPPED_NAMES_MAX);
            }
        }
        groups
    }

    fn plan_workload_write(
        &mut self,
        index: &Index,
        workload: &Workload,
        spec: Option<&FunctionSpec>,
        now: i64,
    ) -> Option<SleepWrite> {
        // The writes to such a resource are planned for its member.
        if let Some(member) = index.operators.member_of(&workload.uid) {
            return self.plan_unused_record(index, member);
        }

        let object = SleepObject::of_workload(workload);
        let echo = self.echoes.observe(&object, now);
        if workload.record.is_some()
            && let Some(write) = SleepWrite::disowning(workload)
        {
            return Some(write);
        }

        let goal = self.autoscaler_goal(workload);
        if goal == Some(AutoscalerGoal::Paused) && object.replicas > 0 {
            return Some(SleepWrite::Suspend(object));
        }

        let is_dry = index.namespaces.is_dry(&workload.id.namespace);
        let follows_owner = match spec {
            Some(spec) => !record_rules::starts_without_record(workload, spec),
            None => goal.is_some(),
        };
        if object.has_unsent_zero(now) && follows_owner && !is_dry {
            return Some(SleepWrite::Suspend(object));
        }
        if object.is_stop_pending(now) {
            return None;
        }

        let gateway = &self.kube.options.namespace;
        let overlap = Overlap::of(workload, &index.claims);
        if is_dry {
            let action = object.decide_restore(gateway, echo)?;
            return Some(SleepWrite::of(object, action, overlap));
        }

        if spec.is_some() && is_started_early(index, workload) {
            return Some(SleepWrite::PostponeStart(object));
        }

        let action = match spec {
            Some(spec) => record_rules::decide_update(workload, spec, gateway, echo, now),
            None if goal.is_some() => object.decide_resume(gateway, echo, now),
            None if index.knows(&workload.id.namespace) => object.decide_restore(gateway, echo),
            None => None,
        };
        if let Some(action) = action {
            let stays_paused = goal.is_some_and(|goal| goal != AutoscalerGoal::Running);
            if stays_paused && matches!(action, RecordAction::Restore(_)) {
                return None;
            }
            return Some(SleepWrite::of(object, action, overlap));
        }

        let needs_fallback = self
            .rollouts
            .get(&workload.uid)?
            .needs_fallback(workload, now);
        let has_old_pods = workload.rollout != Some(Rollout::Complete);
        if !needs_fallback || has_old_pods || overlap == Overlap::Excluded {
            return None;
        }
        let template = rollout_rules::former_version(workload)?;
        Some(SleepWrite::StartFormerVersion(object, template))
    }

    /// Returns `None` unless `resource` is the autoscaler of a member that can really sleep.
    fn autoscaler_goal(&self, resource: &Workload) -> Option<AutoscalerGoal> {
        let target = operators::pausable_target(resource)?;
        let view = self.kube.registry.view();
        let function = view.function(&target.id())?;
        let can_sleep = function.spec.group.is_some() && !function.spec.run_mode.is_dry();
        if !can_sleep || *function.kind.as_str() != *target.kind {
            return None;
        }
        Some(autoscalers::decide_goal(function))
    }

    /// Plans the removal of the record that a member had before it stopped through its operator.
    fn plan_unused_record(&self, index: &Index, member: &Workload) -> Option<SleepWrite> {
        let mut object = SleepObject::of_workload(member);
        object.record = index.records.get(object.kind, &object.id).cloned();

        let action = object.decide_restore(&self.kube.options.namespace, Echo::RuledOut)?;
        Some(SleepWrite::of(
            object,
            action,
            Overlap::of(member, &index.claims),
        ))
    }

    /// Plans the removal of the records whose objects are gone. Tenants can forge thousands, so the
    /// ConfigMap of a namespace gets one write for all of them.
    fn plan_pruning(&mut self, index: &Index, now: i64) -> Vec<(Uid, SleepWrite)> {
        let cron_jobs: BTreeSet<_> = self
            .cron_jobs
            .values()
            .map(|facts| &facts.object.id)
            .collect();
        let former = std::mem::take(&mut self.orphans);
        let gateway = &self.kube.options.namespace;

        let mut writes = Vec::new();
        for records in index.records.iter() {
            let mut orphans = OrphanedRecords::new(&records.namespace);
            for (kind, id, record) in records.of_installation(gateway, &self.kinds) {
                let exists = match kind {
                    SleepKind::Workload(kind) => index.workloads.contains(kind, &id),
                    SleepKind::CronJob => cron_jobs.contains(&id),
                };
                if exists {
                    continue;
                }

                let key = (kind.as_str(), id.clone());
                let missing_since = former.get(&key).copied().unwrap_or(now);
                self.orphans.insert(key, missing_since);
                if now - missing_since >= ORPHAN_SECONDS {
                    orphans.add(kind, id, record.clone());
                }
            }

            if !orphans.is_empty() {
                writes.push((Uid::clone(&records.uid), SleepWrite::Prune(orphans)));
            }
        }
        writes
    }

    fn finish_write(&mut self, finished: FinishedWrite<Uid, SleepWrite>) {
        let FinishedWrite { key, write, result } = finished;
        match (&result, &write) {
            (Err(error), _) => self.report_failure(&write, error),
            (
                Ok(()),
                SleepWrite::WriteRecord(..) | SleepWrite::RemoveRecord(_) | SleepWrite::Prune(_),
            ) => {}
            // The client logs whether it has found that version.
            (Ok(()), SleepWrite::StartFormerVersion(..)) => {}
            (Ok(()), _) => tracing::info!(action = write.describe(), "reconciled"),
        }

        if result.is_ok() && (write.stopped_or_restored().is_some() || write.removes_records()) {
            self.kube.failed_writes.clear(&key);
        }
        if let (Ok(()), SleepWrite::StartFormerVersion(..)) = (&result, &write)
            && let Some(tracker) = self.rollouts.get_mut(&key)
        {
            tracker.fallbacks_left = tracker.fallbacks_left.saturating_sub(1);
        }

        let delay = match result {
            Err(error) if error.is_denied() => DENIED_DELAY,
            _ => RETRY_DELAY,
        };
        self.writes.queue_of(&write).postpone(key, write, delay);
    }

    fn report_failure(&self, write: &SleepWrite, error: &RequestError) {
        if error.is_superseded() {
            return;
        }
        if !self.kube.permissions.report_if_request_denied(error) {
            tracing::warn!(%error, "failed to {}; will retry", write.describe());
        }

        let Some(object) = write.stopped_or_restored() else {
            return;
        };
        // A webhook chooses the length of its message.
        let message = error.message();
        let message =
            message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].trim_end_matches('.');
        let text = format!("Failed to {}, and will retry: {message}.", write.describe());

        let reporter = FailureReporter::Reconciler(text.as_str().into());
        let failures = &self.kube.failed_writes;
        if failures.note(&object.uid, &object.id, reporter) {
            self.kube.events.write_failed(reference_to(object), &text);
        }
    }
}

fn reference_to(object: &SleepObject) -> ObjectReference {
    let resource = object.kind.api_resource();
    ObjectReference {
        api_version: Some(resource.api_version),
        kind: Some(resource.kind),
        namespace: Some(object.id.namespace.to_string()),
        name: Some(object.id.name.to_string()),
        uid: Some(object.uid.to_string()),
        ..ObjectReference::default()
    }
}

fn group_of(object: &BatchObject, index: &Index) -> Option<GroupId> {
    object.group(index.namespaces.annotations(&object.id.namespace))
}

/// Returns `None` until the scaler has decided for the group of these members.
fn group_state(members: &[Arc<Function>]) -> Option<CronJobGroup> {
    let decision = members.first()?.live.planned();
    let specs = members.iter().map(|member| &member.spec);
    let mut schedules: Vec<_> = specs.filter_map(|spec| spec.schedule.as_ref()).collect();
    schedules.dedup();

    let now = clock::utc();
    let phase = decision.group.as_ref()?.phase;
    Some(CronJobGroup::at(now, phase, decision.calendar, &schedules))
}

fn is_started_early(index: &Index, workload: &Workload) -> bool {
    index.claims.excludes_overlap(workload)
        && overlap::is_started_early(workload, index.pods.owned_by(&workload.as_owner()))
}
