//! Restores workloads and CronJobs before the gateways lose the means to wake them: all before an
//! uninstallation, and the `dropped` ones before an upgrade. This needs no running gateway.
//!
//! Tenants can write the records, so namespaces take turns, and each has a deadline. A namespace
//! that misses it keeps its records, and is reported. Only the gateways' own can fail a restore.

mod dropped;
mod pass;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ObjectReference};
use kube::api::{ListParams, Patch};
use kube::runtime::events::{Event, EventType, Recorder};
use kube::{Client, ResourceExt};
use serde_json::json;
use slimfaas_config::Config;
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::client::{FORBIDDEN, NOT_FOUND, RequestError, with_timeout};
use slimfaas_kube_objects::kinds::{self, SleepKind};
use slimfaas_kube_objects::namespaces::effective_labels;
use slimfaas_kube_objects::wishes::STATUS;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::RECORDS;
use slimfaas_kube_objects::workload::uninstall::{MarkedChange, UNINSTALLING, UninstallMarker};
use slimfaas_platform::clock;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::dropped::{DroppedWorkloads, LabelsByNamespace, installed_config, selection};
use self::pass::{RestorePass, describe_failure};
use crate::patches::patch_params;
use crate::status;
use crate::uninstall_marker::{GATEWAYS, read_gateways};

/// Delay before each pass, in which the last writes of the gateways arrive.
const PASS_DELAY: Duration = Duration::from_secs(1);
/// Maximum duration of a pass. The next one continues its work.
const PASS_TIMEOUT: Duration = Duration::from_secs(10);
/// Passes that each namespace gets, however long it waits for its turns.
const PASSES_MIN: usize = 5;
/// Time for a served namespace; enough to outlast a scale-down that never arrives.
const NAMESPACE_TIMEOUT: Duration = Duration::from_secs(100);
/// Maximum number of namespaces that send requests at once.
const CONCURRENCY: usize = 4;
/// Maximum number of problems that are reported for a namespace.
const PROBLEMS_MAX: usize = 10;

/// The reason why workloads or CronJobs may still be asleep.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RestoreError(String);

impl RestoreError {
    fn of_request(action: &str, error: &RequestError) -> Self {
        Self(describe_failure(action, error))
    }
}

/// Names of namespaces.
pub type NamespaceNames = BTreeSet<Arc<str>>;

/// Keeps the gateways with this `config` from putting anything to sleep, and undoes their
/// scale-downs and suspensions. Passes each change and problem to `report`, and returns the
/// namespaces that were not restored. It skips those in which the gateways have no permissions,
/// since a deleted one looks the same.
///
/// # Errors
/// Fails if the API server is unavailable, or the gateways' own namespace was not restored.
pub async fn run(
    client: Client,
    config: &Config,
    report: fn(&str),
) -> Result<NamespaceNames, RestoreError> {
    let restorer = Restorer::new(client, config, report);
    let served = restorer.served_namespaces().await?;
    let mut all = restorer.namespaces_with_config_maps().await?;
    all.extend(served.keys().cloned());
    restorer.mark_gateways(Some(UninstallMarker::All)).await?;

    let kinds = restorer.all_kinds();
    let restores = all
        .iter()
        .map(|name| restorer.restore(name, &kinds, served.contains_key(name)));
    restorer.finish(join_all(restores).await, &all).await
}

/// Like [`run`], for what the installed gateways can wake, and gateways with the `next` options
/// cannot.
///
/// # Errors
/// Fails as [`run`] does.
pub async fn run_before_upgrade(
    client: Client,
    next: &Config,
    report: fn(&str),
) -> Result<NamespaceNames, RestoreError> {
    let gateways = match with_timeout(read_gateways(&client, &next.namespace)).await {
        Ok(Some(gateways)) => gateways,
        Err(error) if error.code() != Some(FORBIDDEN) => {
            return Err(RestoreError::of_request("read the gateways", &error));
        }
        // Argo CD also runs the hook before it first creates the Role and the gateways.
        Ok(None) | Err(_) => return Ok(NamespaceNames::new()),
    };
    let Some(config) = &installed_config(&gateways) else {
        return Ok(NamespaceNames::new());
    };

    let restorer = Restorer::new(client, config, report);
    let served = restorer.served_namespaces().await?;
    let dropped = DroppedWorkloads::between(config, next, &served);
    let affected = if dropped.kinds.is_empty() {
        dropped.namespaces.clone()
    } else {
        served.into_keys().collect()
    };
    if affected.is_empty() {
        restorer.remove_unused_marker(gateways).await?;
        return Ok(NamespaceNames::new());
    }

    let marker = UninstallMarker::Upgrade {
        generation: gateways.metadata.generation.unwrap_or(0),
        namespaces: affected.iter().map(ToString::to_string).collect(),
    };
    restorer.mark_gateways(Some(marker)).await?;

    let all_kinds = restorer.all_kinds();
    let kinds = dropped.kinds.into_iter();
    let kinds: Vec<_> = kinds.map(|kind| SleepKind::Workload(kind.leak())).collect();
    let restores = affected.iter().map(|name| {
        let is_dropped = dropped.namespaces.contains(name);
        restorer.restore(name, if is_dropped { &all_kinds } else { &kinds }, true)
    });
    restorer
        .finish(join_all(restores).await, &dropped.namespaces)
        .await
}

struct Restorer<'a> {
    client: Client,
    /// The options of the installed gateways.
    config: &'a Config,
    report: fn(&str),
    /// Serves the waiting namespaces in order.
    turns: Semaphore,
}

impl<'a> Restorer<'a> {
    fn new(client: Client, config: &'a Config, report: fn(&str)) -> Self {
        Self {
            client,
            config,
            report,
            turns: Semaphore::new(CONCURRENCY),
        }
    }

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
        let listed = api
            .visit(ListParams::default(), |namespace| {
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

    /// Also finds the namespaces that have lost their label while no gateway ran.
    async fn namespaces_with_config_maps(&self) -> Result<NamespaceNames, RestoreError> {
        let mut found = NamespaceNames::new();
        if self.config.namespace_label.is_none() {
            return Ok(found);
        }

        let api = Api::<ConfigMap>::all(self.client.clone());
        for name in [RECORDS, STATUS] {
            let params = ListParams::default().fields(&format!("metadata.name={name}"));
            let list = api.visit(params, |object| {
                found.extend(object.namespace().map(Arc::from))
            });
            if let Err(error) = list.await.map_err(RequestError::Failed)
                && error.code() != Some(FORBIDDEN)
            {
                return Err(RestoreError::of_request(
                    &format!("list each {name}"),
                    &error,
                ));
            }
        }
        Ok(found)
    }

    fn all_kinds(&self) -> Vec<SleepKind> {
        let workloads = kinds::all(&self.config.workload_kinds).into_iter();
        workloads
            .map(SleepKind::Workload)
            .chain([SleepKind::CronJob])
            .collect()
    }

    /// Repeats passes until these `kinds` are restored. Returns the `namespace` if they are not.
    async fn restore(
        &self,
        namespace: &Arc<str>,
        kinds: &[SleepKind],
        is_served: bool,
    ) -> Option<Arc<str>> {
        let deadline = clock::now() + NAMESPACE_TIMEOUT;
        let mut passes = 0;
        loop {
            tokio::time::sleep(PASS_DELAY).await;
            let _turn = self.turns.acquire().await;
            passes += 1;

            let mut pass = RestorePass::new(&self.client, &self.config.namespace, kinds);
            if timeout(PASS_TIMEOUT, Box::pin(pass.run(namespace, self.report)))
                .await
                .is_err()
            {
                pass.unfinished.push("timed out".to_owned());
            }
            if pass.unfinished.is_empty() && pass.failures.is_empty() {
                return None;
            }

            let may_wait = is_served && !pass.unfinished.is_empty() && clock::now() < deadline;
            if passes >= PASSES_MIN && !may_wait {
                for problem in pass
                    .failures
                    .iter()
                    .chain(&pass.unfinished)
                    .take(PROBLEMS_MAX)
                {
                    (self.report)(&format!("gave up in {namespace}: {problem}"));
                }
                return Some(Arc::clone(namespace));
            }
        }
    }

    /// Reports the `unrestored` namespaces, and removes the status from those that are `dropped`.
    async fn finish(
        &self,
        unrestored: Vec<Option<Arc<str>>>,
        dropped: &NamespaceNames,
    ) -> Result<NamespaceNames, RestoreError> {
        let own = self.config.namespace.as_str();
        let unrestored: NamespaceNames = unrestored.into_iter().flatten().collect();
        if unrestored.contains(own) {
            return Err(RestoreError(format!(
                "failed to restore the namespace {own}"
            )));
        }

        // This fails if the cause was an outage of the API server, and not a tenant.
        for namespace in &unrestored {
            with_timeout(self.report_unrestored(namespace))
                .await
                .map_err(|error| RestoreError::of_request("create an Event", &error))?;
        }

        join_all(dropped.iter().map(|name| self.remove_status(name))).await;
        Ok(unrestored)
    }

    async fn remove_status(&self, namespace: &str) {
        for _ in 0..PASSES_MIN {
            let _turn = self.turns.acquire().await;
            let removal = status::remove(&self.client, &self.config.namespace, namespace);
            match with_timeout(removal).await {
                Err(error) if !error.is_denied() => {
                    (self.report)(&describe_failure(
                        &format!("remove {STATUS} from {namespace}"),
                        &error,
                    ));
                }
                _ => return,
            }
        }
    }

    /// Creates an Event, because Helm deletes a successful Job with its log.
    async fn report_unrestored(&self, namespace: &str) -> kube::Result<()> {
        let note = format!(
            "Workloads in {namespace} may still be asleep. Restore them from its ConfigMap \
             {RECORDS}; see docs/operations/kubernetes.md#restore-without-a-gateway."
        );
        (self.report)(&note);

        let event = Event {
            type_: EventType::Warning,
            reason: "NotRestored".to_owned(),
            note: Some(note),
            action: "Restore".to_owned(),
            secondary: None,
        };
        let gateways = ObjectReference {
            kind: Some("StatefulSet".to_owned()),
            namespace: Some(self.config.namespace.clone()),
            name: Some(GATEWAYS.to_owned()),
            ..ObjectReference::default()
        };
        Recorder::new(self.client.clone(), GATEWAYS.into())
            .publish(&event, &gateways)
            .await
    }
}
