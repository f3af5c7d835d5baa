//! Changes replicas as the scaler has decided, in the same steps for all kinds of workloads.
//!
//! A scale-down for sleep has further steps: the Services are switched, the replicas are recorded,
//! and the pods get their drain time. A gateway may die after any of them: the workload then keeps
//! its replicas, and the next leader starts over. A wake is a single request, unless it depends on
//! the record or on the end of the old pods.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::ObjectReference;
use slimfaas_kube_objects::client::{CONFLICT, NOT_FOUND, RequestError, UNPROCESSABLE};
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::rbac;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::TemplateRecord;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::group::ForcedStop;
use slimfaas_model::scaling::workload::RESTORE_NOTICE;
use slimfaas_model::spec::{FunctionSpec, Pause};
use slimfaas_orchestrator::{ScaleError, Scaling};
use slimfaas_platform::clock;
use slimfaas_registry::decision::Reason;
use slimfaas_registry::start::StartPhase;
use slimfaas_registry::view::Function;

use crate::failed_writes::FailureReporter;
use crate::patches::patch_params;
use crate::record_rules::{self, SleepObject};
use crate::rollout_rules;
use crate::sleep::client::SleepClient;
use crate::sleep::grace_period::{self, PodDeletion};
use crate::sleep::overlap::Overlap;
use crate::state::KubeOrchestrator;

/// Maximum rounds of deletions in a drain. Only with a slow API server does a replacement start
/// during a round.
const DRAIN_ROUNDS_MAX: usize = 3;

/// Interval at which a wake checks whether the controller has seen the last scale-down.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum wait for the watch to show the patch of an operator's resource.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);

impl KubeOrchestrator {
    /// Sets the replicas if they are still those that the decision was based on, so that concurrent
    /// changes by users or autoscalers are kept.
    pub(crate) async fn patch_scale(&self, scaling: &Scaling) -> Result<(), ScaleError> {
        let function = self.registry.view().function(&scaling.function).cloned();
        let function = function.ok_or_else(|| ScaleError::Unknown(scaling.function.clone()))?;
        if is_for_sleep(&function, scaling) {
            return self.put_to_sleep(&function, scaling).await;
        }

        while function.may_drain() && self.is_drain_settling(&function.id) {
            tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
        }

        let workload = self.workload_to_scale(scaling)?;
        let response = if scaling.to > scaling.from {
            self.scale_up(&function, &workload, scaling).await
        } else {
            let client = self.background_client();
            let object = SleepObject::of_workload(&workload);
            self.request(client.compare_and_scale(&object, scaling.to, &patch_params()))
                .await
        };
        self.finish_scaling(&workload, scaling, response).await
    }

    /// Unlike a scale-down, this does not become wrong with time, so its wait is not limited.
    async fn scale_up(
        &self,
        function: &Function,
        workload: &Workload,
        scaling: &Scaling,
    ) -> Result<(), RequestError> {
        let client = SleepClient::new(&self.clients.scale_up, &self.records);
        let object = SleepObject::of_workload(workload);
        let overlap = Overlap::of(workload, &self.index().claims);
        let is_wake = scaling.from == 0 || function.workload.sleep.is_some();
        let needs_checks =
            overlap == Overlap::Excluded || record_rules::wake_needs_record(&function.spec);

        // These phases time a cold start; the registry ignores them if the function has endpoints.
        self.registry
            .note_start(&function.id, StartPhase::Requested, clock::now());
        let response = if is_wake && needs_checks {
            Box::pin(client.start(&object, scaling.to, overlap)).await
        } else {
            Box::pin(client.compare_and_scale(&object, scaling.to, &patch_params())).await
        };

        if let Err(error) = response {
            self.permissions.report_if_request_denied(&error);
            return Err(error);
        }
        self.registry
            .note_start(&function.id, StartPhase::Accepted, clock::now());
        Ok(())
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

        // Its pods may have been ready for less time than the reconciler waits.
        if rollout_rules::is_rolled_out(&decided) && !function.workload.rollout.is_open() {
            self.index_mut()
                .workloads
                .note_rollout(&decided.uid, TemplateRecord::of_ready(decided.template));
        }

        // Before the last pod stops, its Services must route to the gateways, which hold the
        // function's requests until the permit is dropped.
        let forced = function.live.decision().forced_stop;
        let must_wake = spec.wakes_on_service && spec.pause != Some(Pause::Stopped);
        let _stop_permit = if scaling.to == 0 && must_wake && forced.is_none() {
            Some(self.switches.acquire_stop_permit(&function.id).await?)
        } else {
            None
        };

        // A rollout may have begun during that wait.
        let workload = self.workload_to_stop(scaling)?;
        if workload.uid != decided.uid || workload.template != decided.template {
            return Err(ScaleError::ReplicasChanged);
        }

        if function.drain_time().is_some() && self.would_drain_miss_pod(&workload, scaling.to) {
            let message = "a pod that would stay is not running, so the others cannot be drained";
            return Err(ScaleError::Refused(message.to_owned()));
        }

        self.record_sleep(function, &workload, scaling, forced)
            .await?;
        let drained_pods = match function.drain_time() {
            Some(time) => self.drain_pods(function, &workload, scaling, time).await?,
            None => 0,
        };

        // A call cancels the stop, unless its pods are terminating already.
        let is_wanted = || drained_pods > 0 || is_still_decided(function, scaling);
        let client = self.background_client();
        let object = SleepObject::of_workload(&workload);
        let response = self
            .request(client.stop(&object, scaling.to, &is_wanted))
            .await;
        self.finish_scaling(&workload, scaling, response).await
    }

    fn workload_to_stop(&self, scaling: &Scaling) -> Result<Box<Workload>, ScaleError> {
        if self.index().is_uninstalling(&scaling.function.namespace) {
            return Err(ScaleError::Refused(RESTORE_NOTICE.to_owned()));
        }
        self.workload_to_scale(scaling)
    }

    /// Returns the present version of the workload, if the decision still applies to it.
    fn workload_to_scale(&self, scaling: &Scaling) -> Result<Box<Workload>, ScaleError> {
        let index = self.index();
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
        forced: Option<ForcedStop>,
    ) -> Result<(), ScaleError> {
        let spec = &function.spec;
        let gateway = &self.options.namespace;
        let now = clock::utc().timestamp();
        let mut record =
            record_rules::record_for_sleep(workload, spec, gateway, scaling.to, forced, now);
        if let Some(sleep) = &mut record.sleep {
            sleep.requests = function.resources.per_replica;
        }

        let client = self.background_client();
        let object = SleepObject::of_workload(workload);
        let Err(error) = self.request(client.set_record(&object, Some(record))).await else {
            return Ok(());
        };

        if !may_stop_without_record(spec, &error) {
            return Err(self.report_scale_failure(workload.reference(), scaling, &error));
        }
        tracing::debug!(%error, function = %function.id, "failed to record a sleep; stopping anyway");
        Ok(())
    }

    /// Deletes the pods that `scaling` removes, with `drain_time` as their grace period. Returns
    /// their number.
    async fn drain_pods(
        &self,
        function: &Function,
        workload: &Workload,
        scaling: &Scaling,
        drain_time: Duration,
    ) -> Result<usize, ScaleError> {
        let report = |error| self.report_scale_failure(workload.reference(), scaling, &error);
        let client = self.background_client();
        let mut deleted = BTreeSet::new();

        for _ in 0..DRAIN_ROUNDS_MAX {
            let deletions = self.plan_drain(workload, scaling.to, drain_time, &deleted);
            if deletions.is_empty() {
                return Ok(deleted.len());
            }

            // If the scale-down is denied, each attempt would otherwise replace all pods.
            if deleted.is_empty() {
                let dry_run = patch_params().dry_run();
                let object = SleepObject::of_workload(workload);
                self.request(client.compare_and_scale(&object, scaling.to, &dry_run))
                    .await
                    .map_err(report)?;
                if !is_still_decided(function, scaling) {
                    return Err(ScaleError::CalledMeanwhile);
                }
            }

            deleted.extend(deletions.iter().map(|pod| Uid::clone(&pod.uid)));
            let requests = deletions
                .iter()
                .map(|pod| self.request(client.delete_pod(pod)));
            try_join_all(requests).await.map_err(report)?;
        }

        let message = "new pods start faster than the API server deletes them";
        Err(ScaleError::Refused(message.to_owned()))
    }

    fn would_drain_miss_pod(&self, workload: &Workload, kept: u32) -> bool {
        let index = self.index();
        let owner = workload.as_owner();
        let pods = index.pods.owned_by(&owner);
        grace_period::would_miss_pod(pods, workload, kept)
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

    fn background_client(&self) -> SleepClient {
        SleepClient::new(&self.clients.background, &self.records)
    }

    /// Reports the response to a change of the replicas.
    async fn finish_scaling(
        &self,
        workload: &Workload,
        scaling: &Scaling,
        response: Result<(), RequestError>,
    ) -> Result<(), ScaleError> {
        let about = workload.reference();
        if let Err(error) = response {
            return Err(self.report_scale_failure(about, scaling, &error));
        }

        self.failed_writes.clear(&workload.uid);
        if workload.operator.is_some() {
            self.await_watch(scaling).await;
        } else {
            self.publish_replicas(workload, scaling);
        }
        self.events.scaled(about, scaling);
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
            let uid = about.uid.as_deref().unwrap_or_default().into();
            self.failed_writes
                .note(&uid, &scaling.function, FailureReporter::Scaler);
            self.events.not_scaled(about, scaling.to, message);
        }
        failure
    }

    /// Gives the watch time to show a change. An annotation has no generation, by which the index
    /// could tell older versions from newer ones.
    async fn await_watch(&self, scaling: &Scaling) {
        let deadline = clock::now() + WATCH_TIMEOUT;
        while self.workload_to_scale(scaling).is_ok() && clock::now() < deadline {
            tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
        }
    }

    /// Shows the accepted replicas in the registry, ahead of the watch.
    fn publish_replicas(&self, workload: &Workload, scaling: &Scaling) {
        let report = {
            let mut index = self.index_mut();
            index
                .workloads
                .set_requested(&workload.uid, workload.generation, scaling.to);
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

/// Returns whether the scaler's latest decision still calls for a scale-down.
fn is_still_decided(function: &Function, scaling: &Scaling) -> bool {
    function.live.decision().replicas <= scaling.to
}

/// Returns whether a stop goes ahead although its record has failed with `error`. The Role of
/// SlimFaas (.NET) does not allow records, and its functions wake without one.
fn may_stop_without_record(spec: &FunctionSpec, error: &RequestError) -> bool {
    rbac::is_missing_permission(error) && !record_rules::wake_needs_record(spec)
}

fn classify(error: &RequestError, function: &FunctionId) -> ScaleError {
    if error.is_denied() {
        return ScaleError::Denied(error.message());
    }
    if matches!(error, RequestError::Outdated) {
        return ScaleError::ReplicasChanged;
    }
    let Some(status) = error.status() else {
        return ScaleError::Refused(format!("cannot reach the Kubernetes API server: {error}"));
    };

    match status.code {
        // The patch's test failed, or there was a concurrent write.
        UNPROCESSABLE | CONFLICT => ScaleError::ReplicasChanged,
        NOT_FOUND => ScaleError::Unknown(function.clone()),
        _ => ScaleError::Refused(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use kube::core::Status;
    use slimfaas_kube_objects::client::FORBIDDEN;

    use super::*;

    fn forbidden(message: &str) -> RequestError {
        let status = Status::failure(message, "Forbidden").with_code(FORBIDDEN);
        kube::Error::Api(Box::new(status)).into()
    }

    #[test]
    fn only_a_missing_permission_excuses_the_record_of_a_plain_function() {
        let rbac = r#"User "slimfaas" cannot get resource "configmaps" in API group """#;
        let function = FunctionSpec {
            has_routes: true,
            ..FunctionSpec::default()
        };
        let member = FunctionSpec {
            has_routes: false,
            ..FunctionSpec::default()
        };

        for (spec, error, expected) in [
            (&function, forbidden(rbac), true),
            (&member, forbidden(rbac), false),
            (&function, forbidden("exceeded quota: objects"), false),
            (
                &function,
                RequestError::Unstorable("immutable".to_owned()),
                false,
            ),
        ] {
            assert_eq!(may_stop_without_record(spec, &error), expected, "{error}");
        }
    }

    #[test]
    fn a_request_without_a_response_names_the_api_server() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let error = RequestError::Failed(kube::Error::Service(refused.into()));

        let message = classify(&error, &FunctionId::new("shop", "orders")).to_string();
        assert!(message.contains("Kubernetes API server"), "{message}");
    }
}
