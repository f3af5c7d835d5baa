//! Jobs as suspended CronJobs, and their runs as Jobs of `batch/v1`. They have watches of their
//! own, so that functions work even if the gateway lacks the permissions for jobs.

pub(crate) mod object;
mod seen;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::io::{AsyncRead, AsyncReadExt};
use futures::stream::{self, StreamExt};
use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec as KubeJobSpec};
use k8s_openapi::api::core::v1::{Namespace, ObjectReference, Pod};
use kube::api::{Api, DeleteParams, ListParams, LogParams, PatchParams, PostParams};
use kube::runtime::watcher as watch;
use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::{RunSpec, RunState};
use slimfaas_orchestrator::OrchestratorFuture;
use slimfaas_orchestrator::jobs::{
    ClusterJob, ClusterJobs, JobError, JobRunner, RunName, RunToStart,
};
use slimfaas_orchestrator::logs::{self, LogError, LogStream, ReplicaLog};
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::drain;
use tokio::sync::watch as channel;
use tokio::time::timeout;

use crate::watches::{self, WatchNotice};
use crate::{KubeOrchestrator, Uid};

/// Timeout of a request to the API server; the caller retries later.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const LOG_CHUNK: usize = 16 * 1024;

/// Maximum number of watch events that are applied together.
const BATCH: usize = 256;

pub(crate) struct KubeJobs {
    state: Mutex<JobsState>,
    definitions: channel::Sender<Arc<ClusterJobs>>,
    runs: channel::Sender<Option<Arc<SeenRuns>>>,
    pods: channel::Sender<u64>,
}

#[derive(Default)]
struct JobsState {
    definitions: BTreeMap<Uid, JobDefinition>,
    runs: BTreeMap<Uid, seen::ObservedRun>,
    /// Watches without a complete first list: the namespace's number, and whether it is the watch
    /// of runs.
    unlisted: BTreeSet<(usize, bool)>,
}

struct JobDefinition {
    id: FunctionId,
    job: ClusterJob,
    /// The template for the Jobs of its runs.
    template: KubeJobSpec,
}

enum JobEvent {
    Definition(Uid, Box<JobDefinition>),
    Run(Uid, seen::ObservedRun),
    Gone(Uid),
    Listed { runs: bool },
    Failed(&'static str, watch::Error),
}

impl KubeJobs {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::default(),
            definitions: channel::Sender::default(),
            runs: channel::Sender::new(None),
            pods: channel::Sender::new(0),
        }
    }

    /// A pod that a Job controls has changed.
    pub(crate) fn pod_changed(&self) {
        self.pods.send_modify(|generation| *generation += 1);
    }
}

fn follow(client: &kube::Client, namespace: &str) -> stream::BoxStream<'static, JobEvent> {
    let definitions = watches::into_changes(
        watch(
            Api::<CronJob>::namespaced(client.clone(), namespace),
            watches::config(),
        ),
        |object: CronJob| {
            let uid: Uid = object.metadata.uid.as_deref()?.into();
            let (id, job, template) = object::definition(object)?;
            Some(JobEvent::Definition(
                uid,
                Box::new(JobDefinition { id, job, template }),
            ))
        },
        |notice| match notice {
            WatchNotice::Gone(uid) => JobEvent::Gone(uid),
            WatchNotice::Listed => JobEvent::Listed { runs: false },
            WatchNotice::Failed(error) => JobEvent::Failed("cronjobs", error),
        },
    );
    let runs = watches::into_changes(
        watch(
            Api::<Job>::namespaced(client.clone(), namespace),
            watches::config().labels(object::RUN_ID),
        ),
        |object: Job| {
            let uid: Uid = object.metadata.uid.as_deref()?.into();
            Some(JobEvent::Run(uid, seen::ObservedRun::of(&object)?))
        },
        |notice| match notice {
            WatchNotice::Gone(uid) => JobEvent::Gone(uid),
            WatchNotice::Listed => JobEvent::Listed { runs: true },
            WatchNotice::Failed(error) => JobEvent::Failed("jobs", error),
        },
    );
    stream::select(definitions, runs).boxed()
}

impl KubeOrchestrator {
    /// Watches the jobs of all namespaces until the drain.
    pub(crate) async fn watch_jobs(self: Arc<Self>, mut end: drain::Watch) {
        let namespaces: Vec<&str> = self.namespaces().collect();
        self.jobs.state.lock().unlisted = (0..namespaces.len())
            .flat_map(|number| [(number, false), (number, true)])
            .collect();
        let numbered = |(number, namespace): (usize, &&str)| {
            follow(&self.client, namespace)
                .map(move |change| (number, change))
                .boxed()
        };
        let changes = stream::select_all(namespaces.iter().enumerate().map(numbered));
        let mut changes = changes.ready_chunks(BATCH);
        let mut pods = self.jobs.pods.subscribe();
        loop {
            tokio::select! {
                biased;
                () = end.signaled() => return,
                Some(changes) = changes.next() => self.apply_job_changes(changes),
                Ok(()) = pods.changed() => self.publish_runs(),
            }
        }
    }

    fn apply_job_changes(&self, changes: Vec<(usize, JobEvent)>) {
        let mut definitions_changed = false;
        {
            let mut state = self.jobs.state.lock();
            for (number, change) in changes {
                match change {
                    JobEvent::Definition(uid, definition) => {
                        for problem in &definition.job.problems {
                            tracing::warn!(job = %definition.id, key = problem.key, "{}", problem.message);
                        }
                        state.definitions.insert(uid, *definition);
                        definitions_changed = true;
                    }
                    JobEvent::Run(uid, run) => {
                        state.runs.insert(uid, run);
                    }
                    JobEvent::Gone(uid) => {
                        state.runs.remove(&uid);
                        definitions_changed |= state.definitions.remove(&uid).is_some();
                    }
                    JobEvent::Listed { runs } => {
                        definitions_changed |= state.unlisted.remove(&(number, runs));
                    }
                    JobEvent::Failed(kind, error) => {
                        if !self.permissions.explain_watch(&error) {
                            let error = format_args!("{error:#}");
                            tracing::warn!(kind, %error, "watch failed; will retry, and start no jobs meanwhile");
                        }
                    }
                }
            }
            if definitions_changed {
                let listed = !state.unlisted.iter().any(|(_, is_of_runs)| !is_of_runs);
                let jobs = state
                    .definitions
                    .values()
                    .map(|known| (known.id.clone(), known.job.clone()))
                    .collect();
                self.jobs
                    .definitions
                    .send_replace(Arc::new(ClusterJobs { listed, jobs }));
            }
        }
        self.publish_runs();
    }

    fn publish_runs(&self) {
        let state = self.jobs.state.lock();
        if state.unlisted.iter().any(|(_, is_of_runs)| *is_of_runs) {
            return;
        }
        let index = self.index();
        let shown: SeenRuns = state
            .runs
            .iter()
            .map(|(uid, run)| {
                let mut seen = run.seen.clone();
                seen.failure = index.job_failure(uid, &run.owner);
                // Only the pods show what a run waits for.
                if seen.state == RunState::Pending || seen.state == RunState::Running {
                    seen.state = seen::with_pods(seen.state, index.owned_by(&run.owner));
                }
                (run.id, seen)
            })
            .collect();
        let shown = Some(Arc::new(shown));
        self.jobs
            .runs
            .send_if_modified(|known| std::mem::replace(known, shown.clone()) != shown);
    }

    fn jobs_of(&self, run: &RunName) -> Api<Job> {
        Api::namespaced(self.client.clone(), &run.job.namespace)
    }

    fn template(&self, job: &FunctionId) -> Option<KubeJobSpec> {
        let state = self.jobs.state.lock();
        state
            .definitions
            .values()
            .find(|known| known.id == *job)
            .map(|known| known.template.clone())
    }

    /// Sends a request with a timeout, and logs missing permissions.
    async fn request<T>(
        &self,
        request: impl Future<Output = kube::Result<T>>,
    ) -> Result<T, RequestError> {
        let (code, reason, message) = match timeout(RESPONSE_TIMEOUT, request).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(kube::Error::Api(status))) => {
                self.permissions.explain_status(&status);
                (status.code, status.reason, status.message)
            }
            Ok(Err(error)) => (0, String::new(), error.to_string()),
            Err(_elapsed) => (
                0,
                String::new(),
                format!("no response in {} s", RESPONSE_TIMEOUT.as_secs()),
            ),
        };
        Err(RequestError {
            code,
            reason,
            message,
        })
    }

    /// Returns the template that Pod Security admission requires for a job without a CronJob, if
    /// any.
    async fn required_template(&self, namespace: &str) -> Result<Option<KubeJobSpec>, JobError> {
        match self
            .request(Api::<Namespace>::all(self.client.clone()).get(namespace))
            .await
        {
            // The gateway's own user id is known to be allowed in its namespace.
            Ok(found) => Ok(object::restricted_template(
                &found.metadata,
                rustix::process::geteuid().as_raw(),
            )),
            // The permission is optional.
            Err(error) if error.code == 403 => Ok(None),
            Err(error) => Err(error.unavailable()),
        }
    }

    /// Returns the subject of Events about a run. Until its Job exists, the run's id stands in for
    /// the UID.
    fn run_reference(&self, run: &RunName) -> ObjectReference {
        let state = self.jobs.state.lock();
        let job = state.runs.iter().find(|(_, known)| known.id == run.id);
        ObjectReference {
            api_version: Some("batch/v1".to_owned()),
            kind: Some("Job".to_owned()),
            namespace: Some(run.job.namespace.to_string()),
            name: Some(run.text()),
            uid: Some(job.map_or_else(|| run.id.to_string(), |(uid, _)| uid.to_string())),
            ..ObjectReference::default()
        }
    }

    async fn create_run(&self, run: &RunToStart) -> Result<(), JobError> {
        let job = match self.template(&run.name.job) {
            None => object::run(
                run,
                Box::pin(self.required_template(&run.name.job.namespace)).await?,
            ),
            template => object::run(run, template),
        };
        match self
            .request(self.jobs_of(&run.name).create(&PostParams::default(), &job))
            .await
        {
            // An earlier leader created it.
            Err(error) if error.code == 409 && error.reason == "AlreadyExists" => Ok(()),
            Err(error) if error.code != 0 => {
                // All gateways learn the message by watching this Event.
                self.event_sender
                    .not_created(self.run_reference(&run.name), &error.message);
                let is_final = matches!(error.code, 400 | 422);
                Err(if is_final {
                    JobError::Refused(error.message)
                } else {
                    error.unavailable()
                })
            }
            done => done.map(drop).map_err(RequestError::unavailable),
        }
    }

    async fn unsuspend_run(&self, run: &RunName, held: &str) -> Result<(), JobError> {
        let suspend = self
            .template(&run.job)
            .and_then(|template| template.suspend)
            .unwrap_or(false);
        let patch = object::unsuspend(held, suspend);
        let done = self
            .request(
                self.jobs_of(run)
                    .patch(&run.text(), &PatchParams::default(), &patch),
            )
            .await;
        done.map(drop).map_err(RequestError::unknown_or_unavailable)
    }

    async fn delete_run(&self, run: &RunName) -> Result<(), JobError> {
        // In the foreground, so that the run's slot is free only when its pods are gone.
        let done = self
            .request(
                self.jobs_of(run)
                    .delete(&run.text(), &DeleteParams::foreground()),
            )
            .await;
        done.map(drop).map_err(RequestError::unknown_or_unavailable)
    }

    async fn open_log(&self, run: &RunName, follow: bool) -> Result<LogStream, JobError> {
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &run.job.namespace);
        let of_run = ListParams::default().labels(&format!("{}={}", object::RUN_ID, run.id));
        let found = self
            .request(pods.list(&of_run))
            .await
            .map_err(RequestError::unavailable)?;
        let last = found.items.into_iter().max_by_key(|pod| {
            pod.metadata
                .creation_timestamp
                .as_ref()
                .map(|created| created.0.to_string())
        });
        let name = last
            .and_then(|pod| pod.metadata.name)
            .ok_or(JobError::Unknown)?;
        let container = Some(object::container_name(&run.job));
        let params = LogParams {
            container,
            follow,
            ..LogParams::default()
        };
        match self.request(pods.log_stream(&name, &params)).await {
            Ok(log) => Ok(in_chunks(log)),
            // The pod has no running container yet.
            Err(error) if matches!(error.code, 400 | 404) => Err(JobError::Unknown),
            Err(error) => Err(error.unavailable()),
        }
    }

    /// Opens the log of a pod, provided that the pod belongs to the function.
    pub(crate) async fn open_replica_log(
        &self,
        function: &FunctionId,
        wanted: &ReplicaLog,
    ) -> Result<LogStream, LogError> {
        let own = self
            .registry
            .view()
            .function(function)
            .map(|function| function.pods.clone())
            .unwrap_or_default();
        let pod = match &wanted.pod {
            Some(name) => own.iter().find(|pod| *pod.name == **name),
            None => logs::most_relevant_pod(&own),
        };
        let name = &pod.ok_or(LogError::Unknown)?.name;
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &function.namespace);
        let params = LogParams {
            container: wanted.container.clone(),
            follow: wanted.follow,
            previous: wanted.previous,
            tail_lines: wanted.tail.map(i64::from),
            ..LogParams::default()
        };
        match self.request(pods.log_stream(name, &params)).await {
            Ok(log) => Ok(in_chunks(log)),
            Err(error) if error.code == 404 => Err(LogError::Unknown),
            // Its text names the containers, or says that there is no earlier run.
            Err(error) if error.code == 400 => Err(LogError::Refused(error.message)),
            Err(error) => Err(LogError::Unavailable(error.message)),
        }
    }
}

impl JobRunner for KubeOrchestrator {
    fn jobs(&self) -> channel::Receiver<Arc<ClusterJobs>> {
        self.jobs.definitions.subscribe()
    }

    fn runs(&self) -> channel::Receiver<Option<Arc<SeenRuns>>> {
        self.jobs.runs.subscribe()
    }

    fn check(&self, _job: &FunctionId, spec: &RunSpec) -> Result<(), String> {
        if spec.image.is_empty() {
            return Err(
                "Image: this job has no default image, so the request must name one".to_owned(),
            );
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
        Box::pin(async move {
            let found = self
                .request(self.jobs_of(run).get_opt(&run.text()))
                .await
                .map_err(RequestError::unavailable)?;
            Ok(found.is_some())
        })
    }

    fn delete<'a>(&'a self, run: &'a RunName) -> OrchestratorFuture<'a, Result<(), JobError>> {
        Box::pin(self.delete_run(run))
    }

    fn logs<'a>(
        &'a self,
        run: &'a RunName,
        follow: bool,
    ) -> OrchestratorFuture<'a, Result<LogStream, JobError>> {
        Box::pin(self.open_log(run, follow))
    }

    fn creation_failure(&self, run: RunId) -> Option<String> {
        self.index()
            .events
            .about(&run.to_string())
            .map(ToString::to_string)
    }

    fn report_failure(&self, run: &RunName, reason: &str) {
        self.event_sender.attention(self.run_reference(run), reason);
    }
}

fn in_chunks(log: impl AsyncRead + Send + 'static) -> LogStream {
    Box::pin(stream::unfold(Box::pin(log), |mut log| async move {
        let mut chunk = vec![0; LOG_CHUNK];
        match log.read(&mut chunk).await {
            Ok(read @ 1..) => {
                chunk.truncate(read);
                Some((Bytes::from(chunk), log))
            }
            Ok(0) | Err(_) => None,
        }
    }))
}

/// A failed request to the API server. `code` is the HTTP status, or 0 if there was no response.
struct RequestError {
    code: u16,
    reason: String,
    message: String,
}

impl RequestError {
    fn unavailable(self) -> JobError {
        JobError::Unavailable(self.message)
    }

    fn unknown_or_unavailable(self) -> JobError {
        if self.code == 404 {
            JobError::Unknown
        } else {
            self.unavailable()
        }
    }
}
