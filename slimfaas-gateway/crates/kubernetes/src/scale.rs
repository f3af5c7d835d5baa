//! Changes replicas by the scale subresource, which is the same for all kinds of workloads.

use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{Api, DynamicObject, Patch, PatchParams};
use serde_json::json;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_orchestrator::{ScaleError, Scaling};
use slimfaas_platform::clock;
use slimfaas_registry::start::StartPhase;

use crate::client::{CONFLICT, FORBIDDEN, NOT_FOUND, RequestError, UNPROCESSABLE};
use crate::kinds::KindInfo;
use crate::object::{FIELD_MANAGER, Uid};
use crate::state::KubeOrchestrator;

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
        let function = &scaling.function;

        // Before the last pod stops, its Services must route to the gateways, which hold the
        // function's requests until the permit is dropped.
        let _stop_permit = if scaling.to == 0 && self.wakes_on_service(function) {
            Some(self.switches.acquire_stop_permit(function).await?)
        } else {
            None
        };
        let Some(target) = self.scale_target(function) else {
            return Err(ScaleError::Unknown(function.clone()));
        };

        // These phases time a cold start; the registry ignores them if the function has endpoints.
        self.registry
            .note_start(function, StartPhase::Requested, clock::now());
        if let Err(error) = self.send_scale(target.kind, scaling).await {
            return Err(self.report_scale_failure(target, scaling, &error));
        }
        self.registry
            .note_start(function, StartPhase::Accepted, clock::now());

        self.publish_replicas(&target, scaling);
        self.event_sender
            .scaled(target.reference, scaling.from, scaling.to, &scaling.reason);
        Ok(())
    }

    fn wakes_on_service(&self, id: &FunctionId) -> bool {
        let view = self.registry.view();
        view.function(id)
            .is_some_and(|function| function.spec.wakes_on_service)
    }

    fn scale_target(&self, function: &FunctionId) -> Option<ScaleTarget> {
        let index = self.index();
        let workload = index.function_workload(function)?;

        Some(ScaleTarget {
            uid: Uid::clone(&workload.uid),
            generation: workload.generation,
            kind: workload.kind,
            reference: workload.reference(),
        })
    }

    async fn send_scale(&self, kind: WorkloadKind, scaling: &Scaling) -> Result<(), RequestError> {
        let FunctionId { namespace, name } = &scaling.function;
        let resource = KindInfo::of(kind).api_resource();
        let api = Api::<DynamicObject>::namespaced_with(self.client.clone(), namespace, &resource);

        let params = PatchParams {
            field_manager: Some(FIELD_MANAGER.to_owned()),
            ..PatchParams::default()
        };
        let patch = compare_and_set(scaling.from, scaling.to);
        self.request(api.patch_scale(name, &params, &patch)).await?;
        Ok(())
    }

    /// Classifies a failure, and creates an Event unless it is an ordinary race.
    fn report_scale_failure(
        &self,
        target: ScaleTarget,
        scaling: &Scaling,
        error: &RequestError,
    ) -> ScaleError {
        let failure = classify(error, &scaling.function);
        if let ScaleError::Denied(message) | ScaleError::Refused(message) = &failure {
            self.event_sender
                .not_scaled(target.reference, scaling.to, message);
        }
        failure
    }

    /// Shows the accepted replicas in the registry, ahead of the watch.
    fn publish_replicas(&self, target: &ScaleTarget, scaling: &Scaling) {
        let report = {
            let mut index = self.index();
            index.set_requested(&target.uid, target.generation, scaling.to);
            index.report(&scaling.function)
        };
        if let Some(report) = report {
            self.registry.put(report);
        }
    }
}

fn compare_and_set(from: u32, to: u32) -> Patch<()> {
    // A Scale object omits zero, which the patch's test sees as null.
    let expected = if from == 0 { json!(null) } else { json!(from) };
    let operations = json!([
        {"op": "test", "path": "/spec/replicas", "value": expected},
        {"op": "add", "path": "/spec/replicas", "value": to},
    ]);
    Patch::Json(serde_json::from_value(operations).expect("a JSON patch"))
}

fn classify(error: &RequestError, function: &FunctionId) -> ScaleError {
    let Some(status) = error.status() else {
        return ScaleError::Refused(error.to_string());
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
