//! Jobs as suspended CronJobs, and their runs as Jobs of `batch/v1`. They have watches of their
//! own, so that functions work even if the gateway lacks the permissions for jobs.

pub(crate) mod object;
mod seen;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::stream::{BoxStream, SelectAll};
use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec as KubeJobSpec};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_orchestrator::jobs::DiscoveredJobs;
use slimfaas_orchestrator::seen_runs::SeenRuns;
use tokio::sync::watch;

use self::object::CronJobDefinition;
use self::seen::ObservedRun;
use crate::channel::send_if_changed;
use crate::index::Index;
use crate::object::Uid;
use crate::rbac::MissingPermissions;
use crate::watches::{self, WatchNotice};

/// The jobs and runs that the watches have reported.
#[derive(Default)]
pub(crate) struct KubeJobs {
    state: Mutex<JobsState>,
    pub(crate) definitions: watch::Sender<Arc<DiscoveredJobs>>,
    /// `None` until the Jobs of all namespaces are listed.
    pub(crate) runs: watch::Sender<Option<Arc<SeenRuns>>>,
    /// Counts the changes of pods, which refine the states of runs.
    pub(crate) pods: watch::Sender<u64>,
}

#[derive(Default)]
struct JobsState {
    definitions: BTreeMap<Uid, CronJobDefinition>,
    runs: BTreeMap<Uid, ObservedRun>,
    /// Watches without a complete first list.
    unlisted: BTreeSet<JobWatch>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct JobWatch {
    resource: JobResource,
    /// Position of the namespace among the watched ones.
    namespace: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum JobResource {
    CronJobs,
    Jobs,
}

pub(crate) enum JobEvent {
    Definition(Uid, Box<CronJobDefinition>),
    Run(Uid, Box<ObservedRun>),
    Notice(JobWatch, WatchNotice),
}

impl KubeJobs {
    /// Starts the watches of CronJobs and Jobs.
    pub(crate) fn watch<'a>(
        &self,
        client: &Client,
        namespaces: impl Iterator<Item = &'a str>,
    ) -> SelectAll<BoxStream<'static, JobEvent>> {
        let mut events = SelectAll::new();
        for (namespace_index, namespace) in namespaces.enumerate() {
            let cron_job_watch = self.register_watch(JobResource::CronJobs, namespace_index);
            events.push(watches::follow(
                Api::namespaced(client.clone(), namespace),
                watches::config(),
                read_definition,
                move |notice| JobEvent::Notice(cron_job_watch, notice),
            ));

            // Only the Jobs that SlimFaas created have a run id label.
            let job_watch = self.register_watch(JobResource::Jobs, namespace_index);
            events.push(watches::follow(
                Api::namespaced(client.clone(), namespace),
                watches::config().labels(object::RUN_ID),
                read_run,
                move |notice| JobEvent::Notice(job_watch, notice),
            ));
        }
        events
    }

    /// Records that a watch's initial list is pending, and returns the watch's key.
    fn register_watch(&self, resource: JobResource, namespace: usize) -> JobWatch {
        let watch = JobWatch {
            resource,
            namespace,
        };
        self.state.lock().unlisted.insert(watch);
        watch
    }

    /// A pod that a Job controls has changed.
    pub(crate) fn pod_changed(&self) {
        self.pods.send_modify(|generation| *generation += 1);
    }

    /// Applies watch events, and publishes the definitions if they may have changed.
    pub(crate) fn apply(&self, events: Vec<JobEvent>, permissions: &MissingPermissions) {
        let mut state = self.state.lock();
        let mut definitions_changed = false;
        for event in events {
            let has_changed = state.apply(event, permissions);
            definitions_changed = definitions_changed || has_changed;
        }

        if definitions_changed {
            self.definitions.send_replace(Arc::new(state.jobs()));
        }
    }

    /// Publishes the runs, with what the `index` knows of their pods.
    pub(crate) fn publish_runs(&self, index: &Index) {
        let state = self.state.lock();
        if !state.is_listed(JobResource::Jobs) {
            return;
        }

        let runs: SeenRuns = state
            .runs
            .iter()
            .map(|(uid, run)| (run.id, run.refined(uid, index)))
            .collect();
        send_if_changed(&self.runs, Some(Arc::new(runs)));
    }

    /// Returns the template for the runs of a job that a CronJob defines.
    pub(crate) fn template(&self, job: &FunctionId) -> Option<KubeJobSpec> {
        let state = self.state.lock();
        let mut definitions = state.definitions.values();
        let definition = definitions.find(|definition| definition.id == *job)?;
        Some(definition.template.clone())
    }

    /// Returns the UID of a run's Job.
    pub(crate) fn job_uid(&self, id: RunId) -> Option<Uid> {
        let state = self.state.lock();
        let (uid, _) = state.runs.iter().find(|(_, run)| run.id == id)?;
        Some(Uid::clone(uid))
    }
}

impl JobsState {
    /// Applies an event, and returns whether the definitions must be published again.
    fn apply(&mut self, event: JobEvent, permissions: &MissingPermissions) -> bool {
        match event {
            JobEvent::Definition(uid, definition) => {
                log_problems(&definition);
                self.definitions.insert(uid, *definition);
                true
            }
            JobEvent::Run(uid, run) => {
                self.runs.insert(uid, *run);
                false
            }
            JobEvent::Notice(_, WatchNotice::Gone(uid)) => {
                self.runs.remove(&uid);
                self.definitions.remove(&uid).is_some()
            }
            JobEvent::Notice(watch, WatchNotice::Listed) => self.unlisted.remove(&watch),
            JobEvent::Notice(watch, WatchNotice::Failed(error)) => {
                watch.report_failure(&error, permissions);
                false
            }
        }
    }

    fn is_listed(&self, resource: JobResource) -> bool {
        self.unlisted.iter().all(|watch| watch.resource != resource)
    }

    fn jobs(&self) -> DiscoveredJobs {
        let listed = self.is_listed(JobResource::CronJobs);
        let jobs = self
            .definitions
            .values()
            .map(|definition| (definition.id.clone(), definition.job.clone()))
            .collect();
        DiscoveredJobs { listed, jobs }
    }
}

impl JobWatch {
    fn report_failure(self, error: &watcher::Error, permissions: &MissingPermissions) {
        let is_denied = permissions.report_if_watch_denied(error);
        if !is_denied {
            tracing::warn!(
                kind = <&str>::from(self.resource),
                error = %format_args!("{error:#}"),
                "watch failed; will retry, and start no jobs meanwhile"
            );
        }
    }
}

fn log_problems(definition: &CronJobDefinition) {
    for problem in &definition.job.problems {
        tracing::warn!(job = %definition.id, key = problem.key, "{}", problem.message);
    }
}

fn read_definition(cron_job: CronJob) -> Option<JobEvent> {
    let uid = cron_job.uid()?.into();
    let definition = object::definition(cron_job)?;
    Some(JobEvent::Definition(uid, Box::new(definition)))
}

fn read_run(job: Job) -> Option<JobEvent> {
    let run = ObservedRun::of(&job)?;
    Some(JobEvent::Run(job.uid()?.into(), Box::new(run)))
}
