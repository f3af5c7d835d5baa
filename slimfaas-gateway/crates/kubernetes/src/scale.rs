//! Changes replicas by the scale subresource.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;
use slimfaas_model::function::WorkloadKind;
use slimfaas_orchestrator::{ScaleError, Scaling};
use slimfaas_platform::clock;
use slimfaas_registry::start::StartPhase;
use tokio::time::timeout;

use crate::workload::FIELD_MANAGER;
use crate::{KubeOrchestrator, Uid};

/// Timeout of a request to the API server; the scaler retries.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

impl KubeOrchestrator {
    /// Sets the replicas if they are still those that the decision was based on, so that concurrent
    /// changes by users or autoscalers are kept.
    pub(crate) async fn patch_scale(&self, scaling: &Scaling) -> Result<(), ScaleError> {
        let Scaling {
            function,
            from,
            to,
            reason,
        } = scaling;
        let has_switch = self
            .registry
            .view()
            .function(function)
            .is_some_and(|function| function.spec.wakes_on_service);
        let _permit = if *to == 0 && has_switch {
            Some(self.switches.close(function).await?)
        } else {
            None
        };
        let found = {
            let index = self.index();
            index.function_workload(function).map(|workload| {
                (
                    Uid::clone(&workload.uid),
                    workload.generation,
                    workload.kind,
                    workload.reference(),
                )
            })
        };
        let (uid, generation, kind, about) =
            found.ok_or_else(|| ScaleError::Unknown(function.clone()))?;
        // A Scale object omits zero, which the patch's test sees as null.
        let expected = if *from == 0 { json!(null) } else { json!(from) };
        let patch = serde_json::from_value(json!([
            {"op": "test", "path": "/spec/replicas", "value": expected},
            {"op": "add", "path": "/spec/replicas", "value": to},
        ]));
        let patch: Patch<()> = Patch::Json(patch.expect("a JSON patch"));
        self.registry
            .note_start(function, StartPhase::Requested, clock::now());
        let answer = timeout(RESPONSE_TIMEOUT, self.send(kind, scaling, &patch)).await;
        match answer {
            Ok(Ok(())) => {}
            // Admission control chooses its own status code; a policy's default is that of a failed
            // test.
            Ok(Err(kube::Error::Api(status)))
                if status.code == 403 || status.message.contains(" denied ") =>
            {
                self.permissions.explain_status(&status);
                self.event_sender.not_scaled(about, *to, &status.message);
                return Err(ScaleError::Denied(status.message));
            }
            Ok(Err(kube::Error::Api(status))) if is_outdated(status.code) => {
                return Err(ScaleError::ReplicasChanged);
            }
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => {
                return Err(ScaleError::Unknown(function.clone()));
            }
            failed => {
                let error = match failed {
                    Ok(Err(error)) => error.to_string(),
                    _ => format!("no response in {} s", RESPONSE_TIMEOUT.as_secs()),
                };
                self.event_sender.not_scaled(about, *to, &error);
                return Err(ScaleError::Refused(error));
            }
        }
        self.registry
            .note_start(function, StartPhase::Accepted, clock::now());
        let report = {
            let mut index = self.index();
            index.set_requested(&uid, generation, *to);
            index.report(function)
        };
        if let Some(report) = report {
            self.registry.put(report);
        }
        self.event_sender.scaled(about, *from, *to, reason);
        Ok(())
    }

    async fn send(
        &self,
        kind: WorkloadKind,
        scaling: &Scaling,
        patch: &Patch<()>,
    ) -> kube::Result<()> {
        let (namespace, name) = (&*scaling.function.namespace, &*scaling.function.name);
        let client = self.client.clone();
        let params = PatchParams {
            field_manager: Some(FIELD_MANAGER.to_owned()),
            ..PatchParams::default()
        };
        match kind {
            WorkloadKind::Deployment => Api::<Deployment>::namespaced(client, namespace)
                .patch_scale(name, &params, patch)
                .await
                .map(drop),
            WorkloadKind::StatefulSet => Api::<StatefulSet>::namespaced(client, namespace)
                .patch_scale(name, &params, patch)
                .await
                .map(drop),
        }
    }
}

/// The patch's test failed (422), or there was a concurrent write (409).
fn is_outdated(code: u16) -> bool {
    matches!(code, 409 | 422)
}
