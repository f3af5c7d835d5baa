//! Restores workloads and CronJobs before the gateways lose the means to wake them: all before an
//! uninstallation, and the `dropped` ones before an upgrade. This needs no running gateway.
//!
//! Tenants can write the records, so the `schedule` shares a fixed time among the namespaces. One
//! that needs more keeps its records, and is reported. No single one but the gateways' own can fail
//! a restore. If there are too many for that time, it fails, and the next one continues.

mod dropped;
mod pass;
mod schedule;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ObjectReference};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, ListParams, ObjectMeta, Patch};
use kube::runtime::events::{Event, EventType, Recorder};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use slimfaas_config::Config;
use slimfaas_kube_objects::client::{FORBIDDEN, NOT_FOUND, RequestError, with_timeout};
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_kube_objects::kinds::{self, SleepKind};
use slimfaas_kube_objects::namespaces::NamespaceSelection;
use slimfaas_kube_objects::services::slice;
use slimfaas_kube_objects::wishes::STATUS;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::{NamespaceRecords, RECORDS};
use slimfaas_kube_objects::workload::uninstall::{MarkedChange, UNINSTALLING, UninstallMarker};
use slimfaas_platform::clock::{self, Instant};
use tokio::time::timeout;

use self::dropped::{
    DroppedWorkloads, MetadataByNamespace, default_config, installed_config, may_sleep,
};
use self::pass::{RestorePass, describe_failure};
use self::schedule::{CONCURRENCY, NamespaceRank, ScheduleOutcome};
use crate::patches::patch_params;
use crate::slice_owner::SliceOwner;
use crate::status;
use crate::uninstall_marker::{GATEWAYS, read_gateways};

/// Time for all namespaces. With the report and the cleanup, it leaves the chart's Job 50 of its
/// 240 seconds to start.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(160);
/// Time for removing the statuses. One that stays does no harm, and expires.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum attempts to remove one status.
const CLEANUP_ATTEMPTS_MAX: usize = 5;
/// Maximum number of namespaces that the Event names; its note is limited to 1 KiB.
const NAMED_MAX: usize = 10;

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
/// namespaces that were not restored.
///
/// # Errors
/// Fails if the API server is unavailable, the gateways' own namespace was not restored, or the
/// time has ended before each namespace has had its turn.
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
    let outcome = restorer.restore(&all, &served, |_| &kinds).await;
    restorer.finish(outcome, &all).await
}

/// Like [`run`], with the options of the gateways in `namespace`. If none of them is ready, it also
/// takes them out of all Services, since their addresses may pass to other pods.
///
/// # Errors
/// Fails as [`run`] does, or if EndpointSlices cannot be listed or deleted. Also fails if it finds
/// neither the gateways nor a record of theirs, since `namespace` is then probably mistyped.
pub async fn run_from_outside(
    client: Client,
    namespace: &str,
    report: fn(&str),
) -> Result<NamespaceNames, RestoreError> {
    let gateways = with_timeout(read_gateways(&client, namespace))
        .await
        .map_err(|error| RestoreError::of_request("read the gateways", &error))?;
    let config = gateways.as_ref().and_then(installed_config);
    if gateways.is_some() && config.is_none() {
        report("cannot read the gateways' options; assuming those of a default installation");
    }
    let config = config.or_else(|| default_config(namespace));
    let config = config.ok_or_else(|| RestoreError(format!("{namespace} is no namespace")))?;

    // A hook may lack this permission, but a user who lacks it would miss all tenants.
    if config.namespace_label.is_some() {
        let namespaces = Api::<Namespace>::all(client.clone());
        with_timeout(
            namespaces
                .collection()
                .list(&ListParams::default().limit(1)),
        )
        .await
        .map_err(|error| RestoreError::of_request("list the namespaces", &error))?;
    }

    let restored = if gateways.is_some() {
        run(client.clone(), &config, report).await
    } else if has_records(&client, namespace).await? {
        report("the gateways are gone; assuming the options of a default installation");
        run(client.clone(), &config, report).await
    } else {
        Err(RestoreError(format!(
            "found no gateways in the namespace {namespace}, and no workload that they have put to \
             sleep; `kubectl get statefulsets --all-namespaces --selector \
             app.kubernetes.io/name=slimfaas` lists the installations"
        )))
    };

    let ready = gateways.and_then(|gateways| gateways.status?.ready_replicas);
    if config.service_ports.is_some() && ready.unwrap_or(0) == 0 {
        delete_slices(client, &config, report).await?;
    }
    restored
}

/// Returns whether any namespace has a record of the gateways in the namespace `gateway`.
async fn has_records(client: &Client, gateway: &str) -> Result<bool, RestoreError> {
    let params = ListParams::default().fields(&format!("metadata.name={RECORDS}"));
    let mut is_found = false;

    Api::<ConfigMap>::all(client.clone())
        .collection()
        .visit(params, |object| {
            if let Some(records) = NamespaceRecords::of(object) {
                is_found |= records
                    .by_key
                    .values()
                    .any(|record| record.gateway == gateway);
            }
        })
        .await
        .map_err(|error| {
            let action = format!("find the records of {gateway}, which has no gateways");
            RestoreError::of_request(&action, &error.into())
        })?;
    Ok(is_found)
}

/// Deletes the EndpointSlices of the gateways with this `config`. One failure stops no other.
async fn delete_slices(
    client: Client,
    config: &Config,
    report: fn(&str),
) -> Result<(), RestoreError> {
    let served = NamespaceSelection::of(config);
    let api = Api::<EndpointSlice>::all(client.clone());

    let mut slices = Vec::new();
    api.collection()
        .visit(ListParams::default().labels(slice::SELECTOR), |slice| {
            let namespace: Arc<str> = slice.namespace().unwrap_or_default().into();
            let owner = SliceOwner::of(&served, &namespace);
            if owner.accepts(slice.owner_references()) {
                slices.push((namespace, slice.name_any()));
            }
        })
        .await
        .map_err(|error| RestoreError::of_request("list the EndpointSlices", &error.into()))?;

    let params = DeleteParams::default();
    let mut outcome = Ok(());
    for (namespace, name) in slices {
        let api = Api::<EndpointSlice>::namespaced(client.clone(), &namespace);
        let action = format!("delete the EndpointSlice {namespace}/{name}");
        match with_timeout(api.delete(&name, &params)).await {
            Ok(_deleted) => report(&action),
            Err(error) => outcome = Err(RestoreError::of_request(&action, &error)),
        }
    }
    outcome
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
        served.keys().cloned().collect()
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
    let kinds_in = |name: &str| {
        if dropped.namespaces.contains(name) {
            all_kinds.as_slice()
        } else {
            kinds.as_slice()
        }
    };
    let outcome = restorer.restore(&affected, &served, kinds_in).await;
    restorer.finish(outcome, &dropped.namespaces).await
}

struct Restorer<'a> {
    client: Client,
    /// The options of the installed gateways.
    config: &'a Config,
    report: fn(&str),
    deadline: Instant,
}

impl<'a> Restorer<'a> {
    fn new(client: Client, config: &'a Config, report: fn(&str)) -> Self {
        Self {
            client,
            config,
            report,
            deadline: clock::now() + RESTORE_TIMEOUT,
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

    async fn served_namespaces(&self) -> Result<MetadataByNamespace, RestoreError> {
        let selection = NamespaceSelection::of(self.config);
        let mut served = MetadataByNamespace::new();
        served.insert(Arc::clone(&selection.own), ObjectMeta::default());
        if !selection.is_cluster_wide() {
            return Ok(served);
        }

        let api = Api::<Namespace>::all(self.client.clone());
        let listed = api
            .collection()
            .visit(ListParams::default(), |namespace| {
                let name = namespace.name_any();
                if may_sleep(&selection, &name, &namespace.metadata) {
                    served.insert(name.into(), namespace.metadata);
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
            let list = api.collection().visit(params, |object| {
                found.extend(object.namespace().map(Arc::from))
            });
            // Tenants choose the size of this list, so its failure must not end the restore.
            if with_timeout(list)
                .await
                .is_err_and(|error| error.code() != Some(FORBIDDEN))
            {
                return self.all_namespaces().await;
            }
        }
        Ok(found)
    }

    async fn all_namespaces(&self) -> Result<NamespaceNames, RestoreError> {
        let mut all = NamespaceNames::new();
        Api::<Namespace>::all(self.client.clone())
            .collection()
            .visit(ListParams::default(), |namespace| {
                all.insert(namespace.name_any().into());
            })
            .await
            .map_err(|error| RestoreError::of_request("list the namespaces", &error.into()))?;
        Ok(all)
    }

    fn all_kinds(&self) -> Vec<SleepKind> {
        let workloads = kinds::all(&self.config.workload_kinds).into_iter();
        workloads
            .map(SleepKind::Workload)
            .chain([SleepKind::CronJob])
            .collect()
    }

    async fn restore<'k>(
        &self,
        namespaces: &NamespaceNames,
        served: &MetadataByNamespace,
        kinds_in: impl Fn(&str) -> &'k [SleepKind],
    ) -> ScheduleOutcome {
        let own = self.config.namespace.as_str();
        let rank_of = |name: &str| {
            if name == own {
                NamespaceRank::Own
            } else if served.contains_key(name) {
                NamespaceRank::Served
            } else {
                NamespaceRank::Unserved
            }
        };
        let ranked = namespaces
            .iter()
            .map(|name| (Arc::clone(name), rank_of(name)))
            .collect();

        schedule::run(ranked, self.deadline, |name| {
            let pass = RestorePass::new(&self.client, own, kinds_in(&name), rank_of(&name));
            Box::pin(pass.run(name, self.report))
        })
        .await
    }

    /// Reports the unrestored namespaces, and removes the status from those that are `dropped`.
    async fn finish(
        &self,
        outcome: ScheduleOutcome,
        dropped: &NamespaceNames,
    ) -> Result<NamespaceNames, RestoreError> {
        for (namespace, problems) in &outcome.unrestored {
            for problem in problems {
                (self.report)(&format!("gave up in {namespace}: {problem}"));
            }
        }

        let own = self.config.namespace.as_str();
        let unrestored: NamespaceNames = outcome.unrestored.into_keys().collect();
        if unrestored.contains(own) {
            return Err(RestoreError(format!(
                "failed to restore the namespace {own}"
            )));
        }

        if !outcome.starved.is_empty() {
            return Err(RestoreError(format!(
                "ran out of time for {} of the namespaces; repeat the command, which continues \
                 with what is left",
                outcome.starved.len()
            )));
        }

        // This fails if the cause was an outage of the API server, and not a tenant.
        if !unrestored.is_empty() {
            with_timeout(self.report_unrestored(&unrestored))
                .await
                .map_err(|error| RestoreError::of_request("create an Event", &error))?;
        }

        // The slow namespaces come last.
        let mut dropped = Vec::from_iter(dropped.iter().cloned());
        dropped.sort_by_key(|name| unrestored.contains(name));
        let cleanup = stream::iter(dropped).for_each_concurrent(CONCURRENCY, |name| async move {
            self.remove_status(&name).await
        });
        if timeout(CLEANUP_TIMEOUT, cleanup).await.is_err() {
            (self.report)(&format!("timed out; some namespaces keep their {STATUS}"));
        }
        Ok(unrestored)
    }

    async fn remove_status(&self, namespace: &str) {
        for _ in 0..CLEANUP_ATTEMPTS_MAX {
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
    async fn report_unrestored(&self, namespaces: &NamespaceNames) -> kube::Result<()> {
        let mut names = Vec::from_iter(namespaces.iter().take(NAMED_MAX).cloned());
        if namespaces.len() > NAMED_MAX {
            names.push(format!("and {} more", namespaces.len() - NAMED_MAX).into());
        }
        let names = names.join(", ");
        let note = format!(
            "Workloads in {names} may still be asleep. Restore them from the ConfigMap \
             {RECORDS}; see docs/operations/uninstall.md#restore-without-a-gateway."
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
