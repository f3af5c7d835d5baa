//! Restores workloads and CronJobs before the gateways lose the means to wake them: all before an
//! uninstallation, and the `dropped` ones before an upgrade. This needs no running gateway.

mod dropped;
mod pass;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{ListParams, Patch};
use kube::{Client, ResourceExt};
use serde_json::json;
use slimfaas_config::Config;
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::client::{FORBIDDEN, NOT_FOUND, RequestError, with_timeout};
use slimfaas_kube_objects::kinds::{self, SleepKind};
use slimfaas_kube_objects::namespaces::effective_labels;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::uninstall::{MarkedChange, UNINSTALLING, UninstallMarker};

use self::dropped::{DroppedWorkloads, LabelsByNamespace, installed_config, selection};
use self::pass::{RestorePass, describe_failure};
use super::client::{patch_params, visit_all};
use crate::uninstall_marker::{GATEWAYS, read_gateways};

/// Delay before each pass, in which the last writes of the gateways arrive.
const PASS_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of passes; enough to outlast a scale-down that never arrives.
const PASSES_MAX: usize = 100;
/// Maximum number of passes with a failed request.
const FAILED_PASSES_MAX: usize = 5;
/// Maximum time for namespaces that are not served, whose tenants can forge any number of records.
const UNLABELLED_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why workloads or CronJobs may still be asleep.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Requests kept failing, as described by these lines.
    #[error("{}", .0.join("\n"))]
    Requests(Vec<String>),
    /// The passes did not converge, and these steps are left.
    #[error("some workloads are still stopping, or keep going to sleep; try again to {}", .0.join(", "))]
    NotConverged(Vec<String>),
}

impl RestoreError {
    fn of_request(action: &str, error: &RequestError) -> Self {
        Self::Requests(vec![describe_failure(action, error)])
    }
}

/// Keeps the gateways with this `config` from putting anything to sleep, and undoes their
/// scale-downs and suspensions. Passes a description of each change to `report`. It skips the
/// namespaces in which the gateways have no permissions, since a deleted one looks the same.
///
/// # Errors
/// Fails if anything else may be left asleep, after it has restored all that it can.
pub async fn run(client: Client, config: &Config, report: fn(&str)) -> Result<(), RestoreError> {
    let restorer = Restorer {
        client,
        config,
        report,
    };
    restorer.mark_gateways(Some(UninstallMarker::All)).await?;

    let served = restorer.served_namespaces().await?.into_keys().collect();
    let served = restorer.permitted(served).await;
    let outcome = restorer.restore(&served, &restorer.all_kinds()).await;

    if config.namespace_label.is_some() {
        let attempt = restorer.restore_unlabelled(&served);
        if tokio::time::timeout(UNLABELLED_TIMEOUT, attempt)
            .await
            .is_err()
        {
            report("timed out in the namespaces without the label; ignored the rest of them");
        }
    }
    outcome
}

/// Like [`run`], for what the installed gateways can wake, and gateways with the `next` options
/// cannot.
///
/// # Errors
/// Fails if any other dropped workload may be left asleep.
pub async fn run_before_upgrade(
    client: Client,
    next: &Config,
    report: fn(&str),
) -> Result<(), RestoreError> {
    let gateways = match with_timeout(read_gateways(&client, &next.namespace)).await {
        Ok(Some(gateways)) => gateways,
        Err(error) if error.code() != Some(FORBIDDEN) => {
            return Err(RestoreError::of_request("read the gateways", &error));
        }
        // Argo CD also runs the hook before it first creates the Role and the gateways.
        Ok(None) | Err(_) => return Ok(()),
    };
    let Some(config) = &installed_config(&gateways) else {
        return Ok(());
    };

    let restorer = Restorer {
        client,
        config,
        report,
    };
    let served = restorer.served_namespaces().await?;
    let dropped = DroppedWorkloads::between(config, next, &served);
    let affected = if dropped.kinds.is_empty() {
        dropped.namespaces.clone()
    } else {
        served.into_keys().collect()
    };
    if affected.is_empty() {
        return restorer.remove_unused_marker(gateways).await;
    }

    let marker = UninstallMarker::Upgrade {
        generation: gateways.metadata.generation.unwrap_or(0),
        namespaces: affected.iter().map(ToString::to_string).collect(),
    };
    restorer.mark_gateways(Some(marker)).await?;

    let permitted = restorer.permitted(affected).await;
    let (whole, partial) = permitted
        .into_iter()
        .partition(|name| dropped.namespaces.contains(name));
    restorer.restore(&whole, &restorer.all_kinds()).await?;

    let kinds = dropped.kinds.into_iter();
    let kinds: Vec<_> = kinds.map(|kind| SleepKind::Workload(kind.leak())).collect();
    restorer.restore(&partial, &kinds).await
}

struct Restorer<'a> {
    client: Client,
    /// The options of the installed gateways.
    config: &'a Config,
    report: fn(&str),
}

impl Restorer<'_> {
    /// Marks the gateways instead of stopping them: they still hold the calls to sleeping
    /// workloads, and a scale-down may delete their volumes.
    async fn mark_gateways(&self, marker: Option<UninstallMarker>) -> Result<(), RestoreError> {
        let api = Api::<StatefulSet>::namespaced(self.client.clone(), &self.config.namespace);
        let value = marker.map(|marker| json!(marker).to_string());
        let patch = Patch::Merge(json!({"metadata": {"annotations": {UNINSTALLING: value}}}));

        match with_timeout(api.patch_status(GATEWAYS, &patch_params(), &patch)).await {
            Err(error) if error.code() != Some(NOT_FOUND) => {
                Err(RestoreError::of_request("annotate the gateways", &error))
            }
            _ => Ok(()),
        }
    }

    /// Removes the marker of a change that is complete or was given up.
    async fn remove_unused_marker(&self, gateways: StatefulSet) -> Result<(), RestoreError> {
        if let Some(gateways) = Workload::of_stateful_set(gateways)
            && let Some(marker) = &gateways.uninstall_marker
            && marker.progress(gateways.generation, gateways.rollout) != MarkedChange::RollingOut
        {
            self.mark_gateways(None).await?;
        }
        Ok(())
    }

    async fn served_namespaces(&self) -> Result<LabelsByNamespace, RestoreError> {
        let selection = selection(self.config);
        let mut served = LabelsByNamespace::new();
        for name in &selection.names {
            served.insert(Arc::clone(name), BTreeMap::new());
        }
        if selection.label.is_none() {
            return Ok(served);
        }

        let api = Api::<Namespace>::all(self.client.clone());
        let listed = visit_all(&api, ListParams::default(), |namespace| {
            let name = namespace.name_any();
            let labels = effective_labels(&namespace.metadata);
            if selection.includes(&name, &labels) {
                served.insert(name.into(), labels);
            }
        })
        .await;

        match listed.map_err(RequestError::Failed) {
            Ok(()) => Ok(served),
            // Without their ClusterRole, the gateways serve no namespace by its label.
            Err(error) if error.code() == Some(FORBIDDEN) => Ok(served),
            Err(error) => Err(RestoreError::of_request("list the namespaces", &error)),
        }
    }

    /// Returns those `namespaces` in which the gateways have their permissions.
    async fn permitted(&self, namespaces: BTreeSet<Arc<str>>) -> BTreeSet<Arc<str>> {
        let mut permitted = BTreeSet::new();
        for name in namespaces {
            let probe = with_timeout(read_gateways(&self.client, &name)).await;
            if probe.is_err_and(|error| error.code() == Some(FORBIDDEN)) {
                (self.report)(&format!(
                    "skipped {name}: the namespace or its Role is gone"
                ));
            } else {
                permitted.insert(name);
            }
        }
        permitted
    }

    fn all_kinds(&self) -> Vec<SleepKind> {
        let workloads = kinds::all(&self.config.workload_kinds).into_iter();
        workloads
            .map(SleepKind::Workload)
            .chain([SleepKind::CronJob])
            .collect()
    }

    /// Restores the namespaces that have lost their label while no gateway ran. They get one
    /// attempt, since any tenant could otherwise fail the uninstallation with a forged record.
    async fn restore_unlabelled(&self, served: &BTreeSet<Arc<str>>) {
        let kinds = self.all_kinds();
        let mut pass = RestorePass::new(&self.client, &self.config.namespace, &kinds);
        pass.plan_outside(served).await;
        pass.send_writes(self.report).await;

        for failure in pass.failures.iter().chain(&pass.denied_removals) {
            (self.report)(&format!(
                "ignored in a namespace without the label: {failure}"
            ));
        }
    }

    /// Repeats passes until these `kinds` have no record in the namespaces with these `names`,
    /// except for those whose removal is denied.
    async fn restore(
        &self,
        names: &BTreeSet<Arc<str>>,
        kinds: &[SleepKind],
    ) -> Result<(), RestoreError> {
        let mut failed_passes = 0;
        let mut steps = Vec::new();
        for _ in 0..PASSES_MAX {
            tokio::time::sleep(PASS_DELAY).await;

            let mut pass = RestorePass::new(&self.client, &self.config.namespace, kinds);
            pass.plan_in(names).await;
            steps = pass.describe_steps();
            pass.send_writes(self.report).await;

            if steps.len() == pass.denied_removals.len() && pass.failures.is_empty() {
                for removal in &pass.denied_removals {
                    (self.report)(&format!("ignored, since nothing is asleep: {removal}"));
                }
                return Ok(());
            }

            if !pass.failures.is_empty() {
                failed_passes += 1;
            }
            if failed_passes == FAILED_PASSES_MAX {
                return Err(RestoreError::Requests(pass.failures));
            }
        }
        Err(RestoreError::NotConverged(steps))
    }
}
