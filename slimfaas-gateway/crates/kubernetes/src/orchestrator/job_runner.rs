//! Creates, starts and deletes the Jobs of runs, and keeps the state in `jobs` current.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::StreamExt;
use k8s_openapi::api::batch::v1::{Job, JobSpec as KubeJobSpec};
use k8s_openapi::api::core::v1::{Namespace, ObjectReference};
use kube::Api;
use kube::api::{DeleteParams, PatchParams, PostParams};
use slimfaas_kube_objects::client::{
    BAD_REQUEST, CONFLICT, FORBIDDEN, NOT_FOUND, RequestError, UNPROCESSABLE, with_timeout,
};
use slimfaas_kube_objects::object::JOB;
use slimfaas_model::function::FunctionId;
use slimfaas_model::job::RunSpec;
use slimfaas_orchestrator::OrchestratorFuture;
use slimfaas_orchestrator::jobs::{
    DiscoveredJobs, JobError, JobRunner, RunToStart, UnsupportedRun,
};
use slimfaas_orchestrator::logs::LogStream;
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::{clock, drain};
use tokio::sync::watch;

use crate::consent::NamespaceConsent;
use crate::jobs;
use crate::jobs::object;
use crate::state::KubeOrchestrator;
use crate::turns::TIME_SLICE;

/// Maximum number of watch events that are applied together.
const WATCH_BATCH_MAX: usize = 256;

/// Maximum pause after a long pass over the runs.
const PAUSE_MAX: Duration = Duration::from_secs(1);

impl KubeOrchestrator {
    /// Watches the jobs of all namespaces until the drain.
    pub(crate) async fn watch_jobs(self: Arc<Self>, mut end: drain::Watch) {
        let changes = jobs::watch_all(
            &self.intake,
            &self.clients.background,
            &self.namespaces.scope(),
        );
        let mut changes = changes.ready_chunks(WATCH_BATCH_MAX);
        let mut pods = self.jobs.pods.subscribe();

        loop {
            tokio::select! {
                biased;
                () = end.signaled() => return,
                Some(changes) = changes.next() => {
                    self.update_served_jobs();
                    self.jobs.apply(changes, &self.permissions);
                }
                () = self.jobs.notified() => self.update_served_jobs(),
                Ok(()) = pods.changed() => {}
            }

            // Each change of any pod causes a pass over all runs, whose number tenants choose.
            let started_at = clock::now();
            self.jobs.publish_runs(&self.index(), &self.namespaces.own);
            if started_at.elapsed() >= TIME_SLICE {
                tokio::time::sleep((3 * started_at.elapsed()).min(PAUSE_MAX)).await;
            }
        }
    }

    /// The ledger may be ahead of the index, and a job that it has dropped must not pass for deleted.
    fn update_served_jobs(&self) {
        let mut served = self.index().namespaces.served().clone();
        let ledger = self.intake.ledger();
        served.listing = served
            .listing
            .intersection(&ledger.listing())
            .intersection(&ledger.readable_listing());
        drop(ledger);

        self.jobs.set_served(served);
    }

    fn jobs_of(&self, run: &RunName) -> Api<Job> {
        Api::namespaced(self.clients.background.clone(), &run.job.namespace)
    }

    /// Returns the template that Pod Security admission requires for a job without a CronJob, if
    /// any.
    async fn required_template(&self, namespace: &str) -> Result<Option<KubeJobSpec>, JobError> {
        let namespaces = Api::<Namespace>::all(self.clients.background.clone());
        // The gateway's own user id is known to be allowed in its namespace.
        let user = cfg_select! {
            unix => rustix::process::geteuid().as_raw(),
            // Only the client is built for other systems, and it starts no job.
            _ => 0,
        };

        match self.request(namespaces.get(namespace)).await {
            Ok(found) => Ok(object::restricted_template(&found.metadata, user)),
            // The permission is optional.
            Err(error) if error.code() == Some(FORBIDDEN) => Ok(None),
            Err(error) => Err(unavailable(error)),
        }
    }

    /// Returns the subject of Events about a run. Until its Job exists, the run's id stands in for
    /// the UID.
    fn run_reference(&self, run: &RunName) -> ObjectReference {
        let uid = match self.jobs.job_uid(run) {
            Some(uid) => uid.to_string(),
            None => run.id.to_string(),
        };

        ObjectReference {
            api_version: Some("batch/v1".to_owned()),
            kind: Some(JOB.to_owned()),
            namespace: Some(run.job.namespace.to_string()),
            name: Some(run.text()),
            uid: Some(uid),
            ..ObjectReference::default()
        }
    }

    async fn create_run(&self, run: &RunToStart) -> Result<(), JobError> {
        let definition = &run.name.job;
        if self.index().namespaces.is_foreign(&definition.namespace) {
            let reason = format!("the namespace {} is no longer served", definition.namespace);
            return Err(JobError::Refused(reason));
        }

        if self.index().namespaces.is_dry(&definition.namespace) {
            let reason = format!("the namespace {} is in a dry run", definition.namespace);
            return Err(JobError::Refused(reason));
        }

        let template = match self.jobs.template(definition) {
            Some(template) => Some(template),
            None if self.may_have_unlisted_template(definition) => {
                let reason = format!("the CronJobs of {} are not listed", definition.namespace);
                return Err(JobError::Unavailable(reason));
            }
            None => Box::pin(self.required_template(&definition.namespace)).await?,
        };

        let job = object::run(run, template);
        let api = self.jobs_of(&run.name);
        match with_timeout(api.create(&PostParams::default(), &job)).await {
            Ok(_) => Ok(()),
            Err(error) => self.handle_creation_error(&run.name, error),
        }
    }

    /// Returns whether a CronJob that is not listed yet may define `job`. Only the gateway's own
    /// namespace has jobs without a CronJob.
    fn may_have_unlisted_template(&self, job: &FunctionId) -> bool {
        let is_listed = self
            .jobs
            .definitions
            .borrow()
            .listing
            .covers(&job.namespace);
        !is_listed && *job.namespace != *self.options.namespace
    }

    fn handle_creation_error(&self, run: &RunName, error: RequestError) -> Result<(), JobError> {
        let namespace = &run.job.namespace;
        if let Some(remedy) = self.missing_consent(NamespaceConsent::Jobs, namespace, &error) {
            return Err(JobError::Refused(remedy));
        }

        let Some(status) = error.status() else {
            return Err(unavailable(error));
        };
        // An earlier leader has created the Job.
        if status.code == CONFLICT && status.reason == "AlreadyExists" {
            return Ok(());
        }

        // All gateways learn the message by watching this Event.
        self.events
            .not_created(self.run_reference(run), &status.message);
        match status.code {
            BAD_REQUEST | UNPROCESSABLE => Err(JobError::Refused(error.message())),
            _ => Err(unavailable(error)),
        }
    }

    async fn unsuspend_run(&self, run: &RunName, held: &str) -> Result<(), JobError> {
        let suspend = self
            .jobs
            .template(&run.job)
            .and_then(|template| template.suspend)
            .unwrap_or(false);
        let patch = object::unsuspend(held, suspend);

        let api = self.jobs_of(run);
        self.request(api.patch(&run.text(), &PatchParams::default(), &patch))
            .await
            .map_err(unknown_or_unavailable)?;
        Ok(())
    }

    async fn run_exists(&self, run: &RunName) -> Result<bool, JobError> {
        // The watches report no run of a namespace that has left, so its runs must end.
        if self.index().namespaces.is_foreign(&run.job.namespace) {
            return Ok(false);
        }

        let job = self.request(self.jobs_of(run).get_opt(&run.text())).await;
        Ok(job.map_err(unavailable)?.is_some())
    }

    async fn delete_run(&self, run: &RunName) -> Result<(), JobError> {
        // In the foreground, so that the run's slot is free only when its pods are gone.
        let params = DeleteParams::foreground();
        self.request(self.jobs_of(run).delete(&run.text(), &params))
            .await
            .map_err(unknown_or_unavailable)?;
        Ok(())
    }
}

impl JobRunner for KubeOrchestrator {
    fn jobs(&self) -> watch::Receiver<Arc<DiscoveredJobs>> {
        self.jobs.definitions.subscribe()
    }

    fn runs(&self) -> watch::Receiver<Option<Arc<SeenRuns>>> {
        self.jobs.runs.subscribe()
    }

    fn check(&self, _job: &FunctionId, spec: &RunSpec) -> Result<(), UnsupportedRun> {
        if spec.image.is_empty() {
            return Err(UnsupportedRun::MissingImage);
        }
        Ok(())
    }

    fn create<'a>(&'a self, run: &'a RunToStart) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(self.create_run(run))
    }

    fn unsuspend<'a>(
        &'a self,
        run: &'a RunName,
        held: &'a str,
    ) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(self.unsuspend_run(run, held))
    }

    fn exists<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<bool, JobError>> {
        Box::pin(self.run_exists(run))
    }

    fn delete<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(self.delete_run(run))
    }

    fn logs<'a>(
        &'a self,
        run: &'a RunName,
        follow: bool,
    ) -> OrchestratorFuture<'a, Result<LogStream, JobError>> {
        Box::pin(self.open_run_log(run, follow))
    }

    fn creation_failure(&self, run: &RunName) -> Option<String> {
        self.index()
            .failures
            .events
            .about(&run.job.namespace, &run.id.to_string())
            .map(ToString::to_string)
    }

    fn report_failure(&self, run: &RunName, reason: &str) {
        self.events.attention(self.run_reference(run), reason);
    }
}

fn unavailable(error: RequestError) -> JobError {
    JobError::Unavailable(error.message())
}

fn unknown_or_unavailable(error: RequestError) -> JobError {
    match error.code() {
        Some(NOT_FOUND) => JobError::Unknown,
        _ => unavailable(error),
    }
}
