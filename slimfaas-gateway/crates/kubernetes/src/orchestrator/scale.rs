//! Changes replicas as the scaler has decided, in the same steps for all kinds of workloads.
//!
//! A scale-down for sleep has further steps: the Services are switched, the replicas are recorded,
//! and the pods get their drain time. A gateway may die after any of them: the workload then keeps
//! its replicas, and the next leader starts over.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::PatchParams;
use parking_lot::Mutex;
use slimfaas_kube_objects::client::{CONFLICT, FORBIDDEN, NOT_FOUND, RequestError, UNPROCESSABLE};
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::{SleepRecord, UNINSTALLING};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::spec::Pause;
use slimfaas_orchestrator::{ScaleError, Scaling};
use slimfaas_platform::clock;
use slimfaas_registry::decision::Reason;
use slimfaas_registry::start::StartPhase;
use slimfaas_registry::view::Function;

use crate::record_rules;
use crate::record_rules::RecordAction;
use crate::sleep::grace_period::PodDeletion;
use crate::sleep::writes::{ScalePrecondition, SleepWrite};
use crate::sleep::{grace_period, writes};
use crate::state::KubeOrchestrator;

/// Maximum rounds of deletions in a drain. Only with a slow API server does a replacement start
/// during a round.
const DRAIN_ROUNDS_MAX: usize = 3;

/// Interval at which a wake checks whether the controller has seen the last scale-down.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Keeps a workload in the set of those that are being stopped.
struct StoppingGuard<'a> {
    stopping: &'a Mutex<BTreeSet<Uid>>,
    uid: &'a Uid,
}

impl<'a> StoppingGuard<'a> {
    fn new(stopping: &'a Mutex<BTreeSet<Uid>>, uid: &'a Uid) -> Self {
        stopping.lock().insert(Uid::clone(uid));
        Self { stopping, uid }
    }
}

impl Drop for StoppingGuard<'_> {
    fn drop(&mut self) {
        self.stopping.lock().remove(self.uid);
    }
}

/// The version of a workload to which a scale request is sent.
struct ScaleTarget {
    uid: Uid,
    generation: Option<i64>,
    kind: WorkloadKind,
    reference: ObjectReference,
}

impl KubeOrchestrator {
    /// Sets the replicas if they are still those that the decision was based on, so that concurrent
    /// changes by users or autoscalers are kept.
    pub(crate) async fn patch_scale(&self, scaling: &Scaling) -> Result<(), ScaleError> {
        let function = self.registry.view().function(&scaling.function).cloned();
        match function {
            Some(function) if is_for_sleep(&function, scaling) => {
                self.put_to_sleep(&function, scaling).await
            }
            Some(function) if function.plan.sleep.drain_time.is_some() => {
                while self.is_drain_settling(&function.id) {
                    tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
                }
                self.set_replicas(scaling).await
            }
            _ => self.set_replicas(scaling).await,
        }
    }

    fn is_drain_settling(&self, function: &FunctionId) -> bool {
        let now = clock::utc().timestamp();
        self.index()
            .workloads
            .function_workload(function)
            .is_some_and(|workload| grace_period::is_settling(workload, now))
    }

    async fn put_to_sleep(&self, function: &Function, scaling: &Scaling) -> Result<(), ScaleError> {
        let spec = &function.spec;
        let decided = self.workload_to_stop(scaling)?;
        let _guard = StoppingGuard::new(&self.stopping, &decided.uid);

        // Before the last pod stops, its Services must route to the gateways, which hold the
        // function's requests until the permit is dropped.
        let must_wake = spec.wakes_on_service && spec.pause != Some(Pause::Stopped);
        let _stop_permit = if scaling.to == 0 && must_wake {
            Some(self.switches.acquire_stop_permit(&function.id).await?)
        } else {
            None
        };

        // A rollout may have begun during that wait.
        let workload = self.workload_to_stop(scaling)?;
        if workload.uid != decided.uid || workload.template != decided.template {
            return Err(ScaleError::ReplicasChanged);
        }

        self.record_sleep(function, &workload, scaling).await?;
        if let Some(drain_time) = function.plan.sleep.drain_time {
            self.drain_pods(&workload, scaling, drain_time).await?;
        }
        self.set_replicas(scaling).await
    }

    /// Returns the present version of the workload, if the decision still applies to it.
    fn workload_to_stop(&self, scaling: &Scaling) -> Result<Box<Workload>, ScaleError> {
        let index = self.index();
        if index.is_uninstalling() {
            return Err(ScaleError::Refused(format!(
                "SlimFaas is being uninstalled; if not, remove {UNINSTALLING} from its StatefulSet"
            )));
        }

        let workload = index
            .workloads
            .function_workload(&scaling.function)
            .ok_or(ScaleError::FunctionRemoved)?;
        if workload.replicas_requested != scaling.from {
            return Err(ScaleError::ReplicasChanged);
        }
        Ok(Box::new(workload.clone()))
    }

    async fn record_sleep(
        &self,
        function: &Function,
        workload: &Workload,
        scaling: &Scaling,
    ) -> Result<(), ScaleError> {
        let spec = &function.spec;
        let step = SleepRecord {
            from: scaling.from,
            to: scaling.to,
            since: clock::utc().timestamp(),
        };
        let record = record_rules::record_for_sleep(workload, spec, &self.options.namespace, step);

        let write = SleepWrite::to_workload(workload, RecordAction::Write(record.clone()));
        let Err(error) = self.send_write(write).await else {
            // The index gets the record before the replicas, or the owner would seem to have
            // stopped the workload.
            let version = workload.resource_version.as_deref();
            self.index()
                .workloads
                .set_record(&workload.uid, version, Some(record));
            return Ok(());
        };

        if record_rules::sleep_needs_record(workload, spec) || error.code() == Some(CONFLICT) {
            return Err(self.report_scale_failure(workload.reference(), scaling, &error));
        }
        tracing::debug!(%error, function = %function.id, "failed to record a sleep; stopping anyway");
        Ok(())
    }

    /// Deletes the pods that `scaling` removes, with `drain_time` as their grace period.
    async fn drain_pods(
        &self,
        workload: &Workload,
        scaling: &Scaling,
        drain_time: Duration,
    ) -> Result<(), ScaleError> {
        let report = |error| self.report_scale_failure(workload.reference(), scaling, &error);
        let mut deleted = BTreeSet::new();

        for _ in 0..DRAIN_ROUNDS_MAX {
            let deletions = self.plan_drain(workload, scaling.to, drain_time, &deleted);
            if deletions.is_empty() {
                return Ok(());
            }

            // If the scale-down is denied, each attempt would otherwise replace all pods.
            if deleted.is_empty() {
                let dry_run = writes::patch_params().dry_run();
                self.send_scale(workload.kind, scaling, &dry_run)
                    .await
                    .map_err(report)?;
            }

            deleted.extend(deletions.iter().map(|pod| Uid::clone(&pod.uid)));
            let requests = deletions
                .into_iter()
                .map(|pod| self.send_write(SleepWrite::Pod(pod)));
            try_join_all(requests).await.map_err(report)?;
        }

        let message = "new pods start faster than the API server deletes them";
        Err(ScaleError::Refused(message.to_owned()))
    }

    fn plan_drain(
        &self,
        workload: &Workload,
        kept: u32,
        drain_time: Duration,
        deleted: &BTreeSet<Uid>,
    ) -> Vec<PodDeletion> {
        let index = self.index();
        let owner = workload.as_owner();
        let pods = index
            .pods
            .owned_by(&owner)
            .filter(|pod| !deleted.contains(&pod.uid));
        grace_period::plan_drain(pods, kept, drain_time)
    }

    async fn send_write(&self, write: SleepWrite) -> Result<(), RequestError> {
        let request = write.send(
            self.clients.background.clone(),
            self.options.namespace.clone(),
        );
        self.request(Box::pin(request)).await
    }

    async fn set_replicas(&self, scaling: &Scaling) -> Result<(), ScaleError> {
        let function = &scaling.function;
        let Some(target) = self.scale_target(function) else {
            return Err(ScaleError::Unknown(function.clone()));
        };

        // These phases time a cold start; the registry ignores them if the function has endpoints.
        self.registry
            .note_start(function, StartPhase::Requested, clock::now());
        let params = writes::patch_params();
        if let Err(error) = self.send_scale(target.kind, scaling, &params).await {
            return Err(self.report_scale_failure(target.reference, scaling, &error));
        }
        self.registry
            .note_start(function, StartPhase::Accepted, clock::now());

        self.publish_replicas(&target, scaling);
        self.event_sender
            .scaled(target.reference, scaling.from, scaling.to, &scaling.reason);
        Ok(())
    }

    fn scale_target(&self, function: &FunctionId) -> Option<ScaleTarget> {
        let index = self.index();
        let workload = index.workloads.function_workload(function)?;

        Some(ScaleTarget {
            uid: Uid::clone(&workload.uid),
            generation: workload.generation,
            kind: workload.kind,
            reference: workload.reference(),
        })
    }

    async fn send_scale(
        &self,
        kind: WorkloadKind,
        scaling: &Scaling,
        params: &PatchParams,
    ) -> Result<(), RequestError> {
        let is_scale_down = scaling.to < scaling.from;
        let client = if is_scale_down {
            &self.clients.background
        } else {
            &self.clients.scale_up
        };
        let request = Box::pin(writes::set_replicas(
            client.clone(),
            kind,
            &scaling.function,
            ScalePrecondition::Replicas(scaling.from),
            scaling.to,
            params,
        ));

        // A scale-down becomes wrong when the function is called again, so its wait is limited.
        if is_scale_down {
            return self.request(request).await;
        }

        if let Err(error) = request.await {
            self.permissions.report_if_denied(&error);
            return Err(RequestError::Failed(error));
        }
        Ok(())
    }

    /// Classifies a failure, and creates an Event unless it is an ordinary race.
    fn report_scale_failure(
        &self,
        about: ObjectReference,
        scaling: &Scaling,
        error: &RequestError,
    ) -> ScaleError {
        let failure = classify(error, &scaling.function);
        if let ScaleError::Denied(message) | ScaleError::Refused(message) = &failure {
            self.event_sender.not_scaled(about, scaling.to, message);
        }
        failure
    }

    /// Shows the accepted replicas in the registry, ahead of the watch.
    fn publish_replicas(&self, target: &ScaleTarget, scaling: &Scaling) {
        let report = {
            let mut index = self.index();
            index
                .workloads
                .set_requested(&target.uid, target.generation, scaling.to);
            index.report(&scaling.function)
        };
        if let Some(report) = report {
            self.registry.put(report);
        }
    }
}

/// Returns whether `scaling` removes replicas that must come back.
pub(crate) fn is_for_sleep(function: &Function, scaling: &Scaling) -> bool {
    if scaling.to == 0 {
        return true;
    }

    // Such a workload has no rule that scales it with its load.
    let has_fixed_replicas = function.spec.restores_replicas() && function.autoscaler.is_none();
    let ends_surge = function.live.decision().reason == Reason::Replacement;
    scaling.to < scaling.from && has_fixed_replicas && !ends_surge
}

fn classify(error: &RequestError, function: &FunctionId) -> ScaleError {
    let Some(status) = error.status() else {
        return ScaleError::Refused(format!("cannot reach the Kubernetes API server: {error}"));
    };

    // Admission control chooses its own status code; a policy's default is that of a failed test.
    if status.code == FORBIDDEN || status.message.contains(" denied ") {
        return ScaleError::Denied(status.message.clone());
    }

    match status.code {
        // The patch's test failed, or there was a concurrent write.
        UNPROCESSABLE | CONFLICT => ScaleError::ReplicasChanged,
        NOT_FOUND => ScaleError::Unknown(function.clone()),
        _ => ScaleError::Refused(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_without_a_response_names_the_api_server() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let error = RequestError::Failed(kube::Error::Service(refused.into()));

        let message = classify(&error, &FunctionId::new("shop", "orders")).to_string();
        assert!(message.contains("Kubernetes API server"), "{message}");
    }
}
