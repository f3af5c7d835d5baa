//! Jobs as suspended CronJobs, and their runs as Jobs of `batch/v1`. They have watches of their
//! own, so that functions work even if the gateway lacks the permissions for jobs.

pub(crate) mod object;
mod seen;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{BoxStream, SelectAll};
use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec as KubeJobSpec};
use kube::{Client, ResourceExt};
use parking_lot::Mutex;
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::namespaces::WatchScope;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::rbac::MissingPermissions;
use slimfaas_kube_objects::watches;
use slimfaas_kube_objects::watches::WatchNotice;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::jobs::DiscoveredJobs;
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::workers::send_if_changed;
use slimfaas_registry::listing::{Excess, ListState, Listing, NAMESPACE_SCHEDULES_MAX};
use tokio::sync::{Notify, watch};

use self::object::CronJobDefinition;
use self::seen::ObservedRun;
use crate::index::Index;
use crate::index::namespaces::ServedNamespaces;
use crate::intake::{Charged, FactIntake, FactPurpose};

/// The jobs and runs that the watches have reported.
pub(crate) struct KubeJobs {
    state: Mutex<JobsState>,
    pub(crate) definitions: watch::Sender<Arc<DiscoveredJobs>>,
    /// `None` until the Jobs are listed. A run that is missing here is looked up directly.
    pub(crate) runs: watch::Sender<Option<Arc<SeenRuns>>>,
    /// Counts the changes of pods, which refine the states of runs.
    pub(crate) pods: watch::Sender<u64>,
    served_namespaces_changed: Notify,
}

struct JobsState {
    definitions: BTreeMap<Uid, CronJobDefinition>,
    runs: BTreeMap<Uid, ObservedRun>,
    are_definitions_listed: bool,
    are_runs_listed: bool,
    /// A copy from the index, so that definitions are published without its lock.
    served: ServedNamespaces,
    /// The gateway's namespace, which has no budget.
    own_namespace: Arc<str>,
}

#[derive(Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum JobResource {
    CronJobs,
    Jobs,
}

pub(crate) enum JobEvent {
    Definition(Uid, Box<CronJobDefinition>),
    Run(Uid, Box<ObservedRun>),
    Notice(JobResource, WatchNotice),
}

impl Charged for JobEvent {
    fn purpose(&self) -> FactPurpose {
        FactPurpose::Evaluation
    }

    /// Both kinds are copied when they are published.
    fn bytes(&self) -> usize {
        match self {
            Self::Definition(_, definition) => 2 * bounds::weight(definition),
            Self::Run(_, run) => 2 * bounds::weight(run),
            Self::Notice(..) => 0,
        }
    }
}

impl KubeJobs {
    pub(crate) fn new(own_namespace: &str) -> Self {
        let state = JobsState {
            definitions: BTreeMap::new(),
            runs: BTreeMap::new(),
            are_definitions_listed: false,
            are_runs_listed: false,
            served: ServedNamespaces::NONE,
            own_namespace: own_namespace.into(),
        };

        Self {
            state: Mutex::new(state),
            definitions: watch::Sender::default(),
            runs: watch::Sender::default(),
            pods: watch::Sender::default(),
            served_namespaces_changed: Notify::new(),
        }
    }

    /// A pod that a Job controls has changed.
    pub(crate) fn pod_changed(&self) {
        self.pods.send_modify(|generation| *generation += 1);
    }

    /// A namespace has joined or left, or the state of its lists has changed.
    pub(crate) fn namespaces_changed(&self) {
        self.served_namespaces_changed.notify_one();
    }

    /// Waits for a call of [`Self::namespaces_changed`].
    pub(crate) async fn notified(&self) {
        self.served_namespaces_changed.notified().await;
    }

    /// Applies watch events, and publishes the definitions if they have changed.
    pub(crate) fn apply(&self, events: Vec<JobEvent>, permissions: &MissingPermissions) {
        let mut state = self.state.lock();
        let mut definitions_changed = false;
        for event in events {
            let has_changed = state.apply(event, permissions);
            definitions_changed = definitions_changed || has_changed;
        }

        if definitions_changed {
            self.publish_definitions(&state);
        }
    }

    /// Publishes the definitions of these namespaces from now on.
    pub(crate) fn set_served(&self, served: ServedNamespaces) {
        let mut state = self.state.lock();
        if state.served != served {
            state.served = served;
            self.publish_definitions(&state);
        }
    }

    fn publish_definitions(&self, state: &JobsState) {
        let within_budget = state.listing_by_schedules();
        self.warn_of_excess(&within_budget);

        let jobs = state
            .definitions
            .values()
            .filter(|definition| state.served.includes(&definition.id.namespace))
            .filter(|definition| within_budget.covers(&definition.id.namespace))
            .map(|definition| (definition.id.clone(), definition.job.clone()))
            .collect();

        let listing = if state.are_definitions_listed {
            state.served.listing.intersection(&within_budget)
        } else {
            Listing::Nothing
        };
        send_if_changed(
            &self.definitions,
            Arc::new(DiscoveredJobs { listing, jobs }),
        );
    }

    /// Logs the namespaces that `within_budget` leaves out, unless that is already published.
    fn warn_of_excess(&self, within_budget: &Listing) {
        let published = self.definitions.borrow().listing.clone();
        for namespace in within_budget.unlisted() {
            if published.excess(namespace).is_none() {
                let excess = Excess::Schedules;
                tracing::warn!(%namespace, "stopped serving the jobs of a namespace: {excess}");
            }
        }
    }

    /// Publishes the runs of the served namespaces, with what the `index` knows of their pods.
    pub(crate) fn publish_runs(&self, index: &Index, own_namespace: &str) {
        let state = self.state.lock();
        if !state.are_runs_listed || !index.namespaces.serves(own_namespace) {
            return;
        }

        let runs: SeenRuns = state
            .runs
            .iter()
            .filter(|(_, run)| index.namespaces.serves(&run.name.job.namespace))
            .map(|(uid, run)| (run.name.clone(), run.refined(uid, index)))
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
    pub(crate) fn job_uid(&self, name: &RunName) -> Option<Uid> {
        let state = self.state.lock();
        let (uid, _) = state.runs.iter().find(|(_, run)| run.name == *name)?;
        Some(Uid::clone(uid))
    }
}

impl JobsState {
    /// Applies an event, and returns whether the definitions must be published again.
    fn apply(&mut self, event: JobEvent, permissions: &MissingPermissions) -> bool {
        match event {
            JobEvent::Definition(uid, definition) => self.put_definition(uid, *definition),
            JobEvent::Run(uid, run) => {
                self.runs.insert(uid, *run);
                false
            }
            JobEvent::Notice(_, WatchNotice::Gone(uid)) => {
                self.runs.remove(&uid);
                let removed = self.definitions.remove(&uid);
                removed.is_some_and(|removed| self.served.includes(&removed.id.namespace))
            }
            JobEvent::Notice(JobResource::CronJobs, WatchNotice::Listed) => {
                !std::mem::replace(&mut self.are_definitions_listed, true)
            }
            JobEvent::Notice(JobResource::Jobs, WatchNotice::Listed) => {
                self.are_runs_listed = true;
                false
            }
            JobEvent::Notice(resource, WatchNotice::Failed(error)) => {
                if !permissions.report_if_watch_denied(&error) {
                    let kind = <&str>::from(resource);
                    tracing::warn!(kind, error = %format_args!("{error:#}"), "a watch failed; will retry");
                }
                false
            }
        }
    }

    /// Returns the listing without the served namespaces whose jobs have too many schedules.
    fn listing_by_schedules(&self) -> Listing {
        let mut counts: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
        for definition in self.definitions.values() {
            let count = counts.entry(&definition.id.namespace).or_default();
            *count += definition.job.spec.schedules.len();
        }

        let mut unlisted = BTreeMap::new();
        for (namespace, count) in counts {
            let has_budget = *namespace != self.own_namespace && self.served.includes(namespace);
            if has_budget && count > NAMESPACE_SCHEDULES_MAX {
                let state = ListState::NotEvaluable(Excess::Schedules);
                unlisted.insert(Arc::clone(namespace), state);
            }
        }
        Listing::AllExcept(unlisted)
    }

    /// Stores a definition, and returns whether the published ones are outdated. Most updates of
    /// a CronJob change only its status or its template.
    fn put_definition(&mut self, uid: Uid, definition: CronJobDefinition) -> bool {
        let namespace = &definition.id.namespace;
        let former = self.definitions.get(&uid);
        let has_changed = former.is_none_or(|former| former.job != definition.job);
        let is_served = self.served.includes(namespace);

        if has_changed && !self.served.is_foreign(namespace) {
            log_problems(&definition);
        }
        self.definitions.insert(uid, definition);
        has_changed && is_served
    }
}

/// Starts the watches of CronJobs and Jobs.
pub(crate) fn watch_all(
    intake: &Arc<FactIntake>,
    client: &Client,
    scope: &WatchScope,
) -> SelectAll<BoxStream<'static, JobEvent>> {
    let mut events = SelectAll::new();
    events.push(intake.follow(
        watches::api(client, scope),
        watches::config(),
        read_definition,
        |notice| JobEvent::Notice(JobResource::CronJobs, notice),
    ));

    // Only the Jobs that SlimFaas created have a run id label.
    events.push(intake.follow(
        watches::api(client, scope),
        watches::config().labels(object::RUN_ID),
        read_run,
        |notice| JobEvent::Notice(JobResource::Jobs, notice),
    ));
    events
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

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    fn definition(namespace: &str, image: &str) -> JobEvent {
        let pod = json!({"spec": {"containers": [{"name": "main", "image": image}]}});
        let object = json!({
            "metadata": {
                "uid": namespace, "namespace": namespace, "name": "report",
                "annotations": {"SlimFaas/Job": "true"},
            },
            "spec": {"schedule": "0 0 * * *", "suspend": true, "jobTemplate": {"spec": {"template": pod}}},
        });
        read_definition(decoded(&object)).unwrap()
    }

    fn serving(namespace: &str) -> ServedNamespaces {
        ServedNamespaces {
            names: Some([namespace.into()].into()),
            listing: Listing::COMPLETE,
        }
    }

    #[test]
    fn definitions_are_published_again_only_if_a_served_one_has_changed() {
        let jobs = KubeJobs::new("slimfaas");
        jobs.set_served(serving("shop"));

        for (namespace, image, expected) in [
            ("shop", "v1", true),
            ("shop", "v1", false),
            ("shop", "v2", true),
            ("bank", "v1", false),
        ] {
            let event = definition(namespace, image);
            let is_outdated = jobs
                .state
                .lock()
                .apply(event, &MissingPermissions::default());
            assert_eq!(is_outdated, expected, "{namespace} {image}");
        }

        jobs.set_served(serving("bank"));
        let published = Vec::from_iter(jobs.definitions.borrow().jobs.keys().cloned());
        assert_eq!(published, [FunctionId::new("bank", "report")]);
    }

    /// Defines the job with this `number`, which has 500 schedules.
    fn scheduled(namespace: &str, number: usize) -> JobEvent {
        let schedules = json!(vec![json!({"Schedule": "0 4 * * *"}); 500]).to_string();
        let pod = json!({"spec": {"containers": [{"name": "main", "image": "report"}]}});
        let object = json!({
            "metadata": {
                "uid": format!("{namespace}-{number}"),
                "namespace": namespace,
                "name": format!("report-{number}"),
                "annotations": {"SlimFaas/Job": "true", "SlimFaas/Schedules": schedules},
            },
            "spec": {"schedule": "0 0 * * *", "suspend": true, "jobTemplate": {"spec": {"template": pod}}},
        });
        read_definition(decoded(&object)).unwrap()
    }

    #[test]
    fn the_jobs_of_a_tenant_with_too_many_schedules_are_not_listed() {
        let permissions = MissingPermissions::default();
        let jobs = KubeJobs::new("slimfaas");
        jobs.set_served(ServedNamespaces {
            names: None,
            listing: Listing::COMPLETE,
        });

        let mut events = vec![JobEvent::Notice(JobResource::CronJobs, WatchNotice::Listed)];
        for (namespace, count) in [("shop", 4), ("rival", 5), ("slimfaas", 5)] {
            events.extend((0..count).map(|number| scheduled(namespace, number)));
        }
        jobs.apply(events, &permissions);

        let published = Arc::clone(&jobs.definitions.borrow());
        assert_eq!(published.listing.excess("rival"), Some(Excess::Schedules));
        assert_eq!(published.jobs.len(), 4 + 5);

        let gone = WatchNotice::Gone("rival-0".into());
        let events = vec![JobEvent::Notice(JobResource::CronJobs, gone)];
        jobs.apply(events, &permissions);

        let published = Arc::clone(&jobs.definitions.borrow());
        assert_eq!(published.listing, Listing::COMPLETE);
        assert_eq!(published.jobs.len(), 4 + 4 + 5);
    }
}
