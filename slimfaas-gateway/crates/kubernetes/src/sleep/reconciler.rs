//! The reconciler that keeps sleep reversible: it maintains the records of workloads, restores
//! former functions, follows rollouts, and suspends the CronJobs of sleeping groups.
//!
//! Every gateway observes, and aborts the replacements of drained pods. Only the leader writes
//! anything else. The decisions are in `record_rules`,
//! `batch`, `grace_period` and `rollout_tracker`.

mod rollout_tracker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, SelectAll, StreamExt};
use slimfaas_kube_objects::client::{FORBIDDEN, RequestError};
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::watches;
use slimfaas_kube_objects::watches::WatchNotice;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_model::scaling::workload::Rollout;
use slimfaas_platform::clock;
use slimfaas_platform::drain::Watch;
use slimfaas_registry::view::Function;
use tokio::time::MissedTickBehavior;

use self::rollout_tracker::{RolloutPods, RolloutTracker};
use super::batch::{BatchObject, CronJobFacts, CronJobGroup};
use super::grace_period;
use super::writes::{SleepWrite, is_superseded};
use crate::index::Index;
use crate::index::records::ReconcilerFindings;
use crate::record_rules;
use crate::record_rules::{RecordAction, TemplateVerdict};
use crate::state::KubeOrchestrator;
use crate::write_queue::{FinishedWrite, WriteQueue};

/// Interval of passes while nothing changes. Deadlines and the phases of groups are polled.
const PERIOD: Duration = Duration::from_secs(1);
/// Delay from a change to the next pass, which visits all workloads.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// Maximum number of concurrent writes.
const WRITES_MAX: usize = 16;
/// Delay before a write is repeated, unless its object has changed.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Delay before a write is repeated after an RBAC denial.
const DENIED_DELAY: Duration = Duration::from_mins(1);

enum BatchChange {
    RunningJob(BatchObject),
    CronJob(CronJobFacts),
    Notice(WatchNotice),
}

struct SleepReconciler {
    kube: Arc<KubeOrchestrator>,
    running_jobs: BTreeMap<Uid, BatchObject>,
    cron_jobs: BTreeMap<Uid, CronJobFacts>,
    rollouts: BTreeMap<Uid, RolloutTracker>,
    writes: WriteQueue<Uid, SleepWrite>,
    /// Registry generation up to which pods were checked for an abort.
    generation: u64,
}

/// Reconciles until `end`, in the namespaces that the index has listed.
pub(crate) async fn run(kube: Arc<KubeOrchestrator>, mut end: Watch) {
    let mut batch_changes = watch_batch(&kube);
    let mut function_changes = kube.registry.changes();
    let mut reconciler = SleepReconciler {
        kube,
        running_jobs: BTreeMap::new(),
        cron_jobs: BTreeMap::new(),
        rollouts: BTreeMap::new(),
        writes: WriteQueue::new(WRITES_MAX),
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

/// Watches the Jobs and CronJobs, if groups can sleep.
fn watch_batch(kube: &KubeOrchestrator) -> SelectAll<BoxStream<'static, BatchChange>> {
    let mut changes = SelectAll::new();
    if kube.options.service_ports.is_none() {
        return changes;
    }

    for scope in kube.namespaces.scopes() {
        changes.push(watches::follow(
            watches::api(&kube.clients.background, &scope),
            watches::config(),
            |job| BatchObject::of_running_job(&job).map(BatchChange::RunningJob),
            BatchChange::Notice,
        ));

        let gateway = kube.options.namespace.clone();
        changes.push(watches::follow(
            watches::api(&kube.clients.background, &scope),
            watches::config(),
            move |cron_job| CronJobFacts::of(&cron_job, &gateway).map(BatchChange::CronJob),
            BatchChange::Notice,
        ));
    }
    changes
}

impl SleepReconciler {
    fn apply(&mut self, change: BatchChange) {
        match change {
            BatchChange::RunningJob(job) => {
                self.running_jobs.insert(Uid::clone(&job.uid), job);
            }
            BatchChange::CronJob(facts) => {
                self.cron_jobs.insert(Uid::clone(&facts.object.uid), facts);
            }
            BatchChange::Notice(WatchNotice::Gone(uid)) => {
                self.running_jobs.remove(&uid);
                self.cron_jobs.remove(&uid);
            }
            // The watches in `jobs` report the failures for the same resources.
            BatchChange::Notice(WatchNotice::Listed | WatchNotice::Failed(_)) => {}
        }
    }

    fn reconcile(&mut self) {
        let kube = Arc::clone(&self.kube);
        let now = clock::utc().timestamp();

        self.follow_rollouts(&kube.index(), now);
        self.publish_findings();

        // The most urgent writes come first, since the queue declines those beyond its limit.
        for function in kube.registry.view().iter() {
            self.abort_pods(function);
        }

        let index = kube.index();
        if !kube.is_leader() || index.is_uninstalling() {
            return;
        }

        let mut writes = self.plan_cron_job_writes(&index);
        writes.extend(self.plan_workload_writes(&index, now));
        drop(index);

        for (uid, write) in writes {
            self.offer(uid, write);
        }
    }

    fn offer(&mut self, uid: Uid, write: SleepWrite) {
        let gateway = self.kube.options.namespace.clone();
        let request = write
            .clone()
            .send(self.kube.clients.background.clone(), gateway);
        self.writes.offer(uid, write, request);
    }

    fn follow_rollouts(&mut self, index: &Index, now: i64) {
        let mut former = std::mem::take(&mut self.rollouts);

        for (workload, spec) in index.workloads.with_specs() {
            let Some(spec) = spec else {
                continue;
            };
            let rollout = record_rules::rollout(workload, spec);
            let Some(pods) = rollout_pods(workload, rollout) else {
                continue;
            };

            let mut tracker = former
                .remove(&workload.uid)
                .filter(|tracker| tracker.template == workload.template)
                .unwrap_or_else(|| RolloutTracker::new(workload.template, now));
            let failure = index.start_failure(&workload.id, now);
            tracker.observe(pods, failure.as_ref(), now);

            let has_failed = tracker.has_failed || rollout == Rollout::Failed;
            if has_failed && !tracker.is_failure_reported && self.kube.is_leader() {
                tracker.is_failure_reported = true;
                tracing::warn!(function = %workload.id, "rollout failed; keeping the workload up");
                self.kube
                    .event_sender
                    .rollout_failed(workload.reference(), failure.as_ref());
            }
            self.rollouts.insert(Uid::clone(&workload.uid), tracker);
        }
    }

    fn collect_findings(&self, index: &Index) -> ReconcilerFindings {
        let mut findings = ReconcilerFindings::default();
        for (uid, tracker) in self
            .rollouts
            .iter()
            .filter(|(_, tracker)| tracker.has_failed)
        {
            findings
                .failed_rollouts
                .insert(Uid::clone(uid), tracker.template);
        }
        for job in self.running_jobs.values() {
            if let Some(group) = job.group(index.namespaces.annotations(&job.id.namespace)) {
                findings
                    .running_jobs
                    .insert(group, Arc::clone(&job.id.name));
            }
        }
        findings
    }

    /// Shows failed rollouts and running Jobs in the registry.
    fn publish_findings(&self) {
        let mut index = self.kube.index();
        let findings = self.collect_findings(&index);
        if index.findings == findings {
            return;
        }
        index.findings = findings;

        let mut reports = Vec::new();
        for function in self.kube.registry.view().iter() {
            let report = index.report(&function.id);
            reports.extend(report.filter(|report| report.workload != function.workload));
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
        }
    }

    fn abort_pods(&mut self, function: &Function) {
        if function.plan.sleep.drain_time.is_none() {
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
                self.offer(Uid::clone(&pod.uid), SleepWrite::Pod(deletion));
            }
        }
    }

    fn plan_cron_job_writes(&self, index: &Index) -> Vec<(Uid, SleepWrite)> {
        let states = self.group_states();

        let mut writes = Vec::new();
        for (uid, cron_job) in &self.cron_jobs {
            let namespace = &cron_job.object.id.namespace;
            let group = cron_job
                .object
                .group(index.namespaces.annotations(namespace));
            let state = match group.and_then(|group| states.get(&group)) {
                Some(state) => *state,
                None if index.namespaces.knows(namespace) => CronJobGroup::None,
                None => CronJobGroup::Unknown,
            };

            if let Some(action) = cron_job.decide(state) {
                writes.push((Uid::clone(uid), SleepWrite::to_cron_job(cron_job, action)));
            }
        }
        writes
    }

    /// Returns the state of each group that has members.
    fn group_states(&self) -> BTreeMap<GroupId, CronJobGroup> {
        let mut states = BTreeMap::new();
        for function in self.kube.registry.view().iter() {
            if let Some(group) = function.group() {
                let phase = function.group_phase();
                states.insert(
                    group,
                    phase.map_or(CronJobGroup::Unknown, CronJobGroup::InPhase),
                );
            }
        }
        states
    }

    fn plan_workload_writes(&self, index: &Index, now: i64) -> Vec<(Uid, SleepWrite)> {
        let gateway = &self.kube.options.namespace;
        let stopping = self.kube.stopping.lock();

        let mut writes = Vec::new();
        for (workload, spec) in index.workloads.with_specs() {
            if stopping.contains(&workload.uid) || record_rules::is_stop_pending(workload, now) {
                continue;
            }

            let tracker = self.rollouts.get(&workload.uid);
            let verdict = tracker.map_or(TemplateVerdict::Pending, |tracker| tracker.verdict(now));
            let action = match spec {
                Some(spec) => record_rules::decide_update(workload, spec, gateway, verdict),
                None if index.namespaces.knows(&workload.id.namespace) => {
                    record_rules::decide_restore(workload, gateway)
                }
                None => None,
            };

            if let Some(action) = action {
                let write = SleepWrite::to_workload(workload, action);
                writes.push((Uid::clone(&workload.uid), write));
            }
        }
        writes
    }

    fn finish_write(&mut self, finished: FinishedWrite<Uid, SleepWrite>) {
        let FinishedWrite { key, write, result } = finished;
        if let Err(error) = &result {
            self.report_failure(&write, error);
        } else if let SleepWrite::Workload {
            version,
            action: action @ (RecordAction::Write(_) | RecordAction::Remove),
            ..
        } = &write
        {
            let version = version.resource_version.as_deref();
            self.kube
                .index()
                .workloads
                .set_record(&key, version, action.record().cloned());
        } else {
            tracing::info!(action = write.describe(), "reconciled");
        }

        let delay = match result {
            Err(error) if error.code() == Some(FORBIDDEN) => DENIED_DELAY,
            _ => RETRY_DELAY,
        };
        self.writes.postpone(key, write, delay);
    }

    fn report_failure(&self, write: &SleepWrite, error: &RequestError) {
        if !is_superseded(error) && !self.kube.permissions.report_if_request_denied(error) {
            tracing::warn!(%error, "failed to {}; will retry", write.describe());
        }
    }
}

/// Returns the state of a workload's pods, or `None` if there is no rollout to track.
fn rollout_pods(workload: &Workload, rollout: Rollout) -> Option<RolloutPods> {
    if record_rules::is_rolled_out(workload) && record_rules::has_new_template(workload) {
        Some(RolloutPods::RolledOut)
    } else if rollout == Rollout::Complete || workload.replicas_requested == 0 {
        None
    } else if workload.replicas_ready == 0 {
        Some(RolloutPods::NoneReady)
    } else {
        Some(RolloutPods::SomeReady)
    }
}
