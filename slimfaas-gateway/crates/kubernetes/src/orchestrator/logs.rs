//! Streams the logs of the pods of functions and runs.

use bytes::Bytes;
use futures::io::{AsyncRead, AsyncReadExt};
use futures::stream;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, LogParams};
use kube::{Api, ResourceExt};
use slimfaas_kube_objects::client::{BAD_REQUEST, NOT_FOUND, with_timeout};
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::jobs::JobError;
use slimfaas_orchestrator::logs;
use slimfaas_orchestrator::logs::{LogError, LogInterrupted, LogStream, ReplicaLog};
use slimfaas_orchestrator::run_name::RunName;

use crate::consent::NamespaceConsent;
use crate::jobs::object;
use crate::state::KubeOrchestrator;

const LOG_CHUNK: usize = 16 * 1024;

impl KubeOrchestrator {
    /// Opens the log of a pod, provided that the pod belongs to the function.
    pub(crate) async fn open_replica_log(
        &self,
        function: &FunctionId,
        query: &ReplicaLog,
    ) -> Result<LogStream, LogError> {
        let pod_name = self
            .replica_name(function, query)
            .ok_or(LogError::Unknown)?;
        let pods: Api<Pod> = Api::namespaced(self.clients.background.clone(), &function.namespace);
        let params = LogParams {
            container: query.container.clone(),
            follow: query.follow,
            previous: query.previous,
            tail_lines: query.tail.map(i64::from),
            ..LogParams::default()
        };

        let error = match with_timeout(pods.log_stream(&pod_name, &params)).await {
            Ok(log) => return Ok(in_chunks(log)),
            Err(error) => error,
        };

        let namespace = &function.namespace;
        if let Some(remedy) = self.missing_consent(NamespaceConsent::Logs, namespace, &error) {
            return Err(LogError::Refused(remedy));
        }
        Err(match error.code() {
            Some(NOT_FOUND) => LogError::Unknown,
            // The server's message names the containers, or says that there is no earlier run.
            Some(BAD_REQUEST) => LogError::Refused(error.message()),
            _ => LogError::Unavailable(error.message()),
        })
    }

    fn replica_name(&self, function: &FunctionId, query: &ReplicaLog) -> Option<String> {
        let view = self.registry.view();
        let pods = &view.function(function)?.pods;

        let pod = match &query.pod {
            Some(name) => pods.iter().find(|pod| *pod.name == **name),
            None => logs::most_relevant_pod(pods),
        };
        Some(pod?.name.to_string())
    }

    /// Opens the log of a run's latest attempt.
    pub(crate) async fn open_run_log(
        &self,
        run: &RunName,
        follow: bool,
    ) -> Result<LogStream, JobError> {
        let pods: Api<Pod> = Api::namespaced(self.clients.background.clone(), &run.job.namespace);
        let name = self.latest_attempt(&pods, run).await?;
        let container = Some(object::container_name(&run.job));
        let params = LogParams {
            container,
            follow,
            ..LogParams::default()
        };

        let log = self.request(pods.log_stream(&name, &params)).await;
        log.map(in_chunks).map_err(|error| match error.code() {
            // The pod has no running container yet.
            Some(BAD_REQUEST | NOT_FOUND) => JobError::Unknown,
            _ => JobError::Unavailable(error.message()),
        })
    }

    /// Returns the name of a run's newest pod.
    async fn latest_attempt(&self, pods: &Api<Pod>, run: &RunName) -> Result<String, JobError> {
        let of_run = ListParams::default().labels(&format!("{}={}", object::RUN_ID, run.id));
        let mut latest = None;
        let attempts = pods.collection().visit(of_run, |pod| {
            let attempt = (pod.creation_timestamp(), pod.name_any());
            latest = latest.take().max(Some(attempt));
        });
        self.request(attempts)
            .await
            .map_err(|error| JobError::Unavailable(error.message()))?;

        let (_, name) = latest.ok_or(JobError::Unknown)?;
        Ok(name)
    }
}

fn in_chunks(log: impl AsyncRead + Send + 'static) -> LogStream {
    Box::pin(stream::try_unfold(Box::pin(log), |mut log| async move {
        let mut chunk = vec![0; LOG_CHUNK];
        match log.read(&mut chunk).await {
            Ok(0) => Ok(None),
            Ok(read) => {
                chunk.truncate(read);
                Ok(Some((Bytes::from(chunk), log)))
            }
            Err(error) => {
                tracing::debug!(%error, "failed to read a log to its end");
                Err(LogInterrupted)
            }
        }
    }))
}
