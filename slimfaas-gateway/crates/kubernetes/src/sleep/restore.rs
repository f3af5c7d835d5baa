//! Restores the replicas of all workloads and resumes their CronJobs, before an uninstallation.
//! This needs no running gateway.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use futures::stream::StreamExt;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{DynamicObject, ListParams, Patch};
use kube::{Client, ResourceExt};
use serde_json::json;
use slimfaas_config::Config;
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::client::{
    ConnectError, FORBIDDEN, NOT_FOUND, RequestError, with_timeout,
};
use slimfaas_kube_objects::namespaces::{NamespaceSelection, WatchScope};
use slimfaas_kube_objects::watches::{PAGE_SIZE, Watchable};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::{UNINSTALLING, WorkloadRecord};
use slimfaas_kube_objects::{client, kinds, watches};
use slimfaas_model::function::{CustomKind, WorkloadKind};
use slimfaas_platform::clock;

use super::batch::{CronJobFacts, CronJobGroup};
use super::writes;
use super::writes::SleepWrite;
use crate::record_rules;

/// Name of the gateways' StatefulSet.
const GATEWAYS: &str = "slimfaas";
/// Delay before each pass, in which the last writes of the gateways arrive.
const PASS_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of passes; enough to outlast a scale-down that never arrives.
const PASSES_MAX: usize = 100;
/// Maximum number of passes with a failed request.
const FAILED_PASSES_MAX: usize = 5;
/// Maximum number of concurrent writes.
const WRITES_MAX: usize = 16;

/// The reason why workloads or CronJobs may still be asleep.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// There is no client for the API server.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// Requests kept failing, as described by these lines.
    #[error("{}", .0.join("\n"))]
    Requests(Vec<String>),
    /// The passes did not converge.
    #[error("workloads keep going to sleep; stop the gateways, and try again")]
    NotConverged,
}

/// Keeps the gateways with this `config` from putting anything to sleep, and undoes their
/// scale-downs and suspensions. Passes a description of each change to `report`.
///
/// # Errors
/// Fails if anything may be left asleep, after it has restored all that it can.
pub async fn run(config: &Config, report: fn(&str)) -> Result<(), RestoreError> {
    let client = client::connect().await?;
    mark_gateways(client.clone(), &config.namespace).await?;

    let selection = NamespaceSelection::new(
        &config.namespace,
        &config.other_namespaces,
        config.namespace_label.clone(),
    );
    let served = served_namespaces(&client, &selection).await?;
    let scopes = selection.scopes();

    // A namespace may have lost its label while no gateway ran. Such namespaces get one attempt,
    // since any tenant of the cluster could otherwise fail the uninstallation with a forged record.
    if selection.label.is_some() {
        let mut pass = RestorePass::new(&client, config, PassNamespaces::AllExcept(&served));
        pass.plan(&scopes).await;
        pass.send_writes(report).await;
        for failure in &pass.failures {
            report(&format!(
                "ignored in a namespace without the label: {failure}"
            ));
        }
    }

    let mut failed_passes = 0;
    for _ in 0..PASSES_MAX {
        tokio::time::sleep(PASS_DELAY).await;

        let mut pass = RestorePass::new(&client, config, PassNamespaces::Only(&served));
        pass.plan(&scopes).await;
        if pass.has_converged() {
            return Ok(());
        }

        pass.send_writes(report).await;
        if !pass.failures.is_empty() {
            failed_passes += 1;
        }
        if failed_passes == FAILED_PASSES_MAX {
            return Err(RestoreError::Requests(pass.failures));
        }
    }
    Err(RestoreError::NotConverged)
}

/// Marks the gateways instead of stopping them: they still hold the calls to sleeping workloads,
/// and a scale-down may delete their volumes.
async fn mark_gateways(client: Client, namespace: &str) -> Result<(), RestoreError> {
    let api = writes::workloads(client, WorkloadKind::StatefulSet, namespace);
    let patch = Patch::Merge(json!({"metadata": {"annotations": {UNINSTALLING: "true"}}}));

    match with_timeout(api.patch_status(GATEWAYS, &writes::patch_params(), &patch)).await {
        Err(error) if error.code() != Some(NOT_FOUND) => {
            let failure = describe_failure("annotate the gateways", &error);
            Err(RestoreError::Requests(vec![failure]))
        }
        _ => Ok(()),
    }
}

async fn served_namespaces(
    client: &Client,
    selection: &NamespaceSelection,
) -> Result<BTreeSet<Arc<str>>, RestoreError> {
    let mut served = selection.names.clone();
    if selection.label.is_none() {
        return Ok(served);
    }

    let api = Api::<Namespace>::all(client.clone());
    let listed = visit_all(&api, |namespace| {
        let name = namespace.name_any();
        if selection.includes(&name, namespace.labels()) {
            served.insert(name.into());
        }
    })
    .await;

    if let Err(error) = listed {
        let failure = describe_failure("list the namespaces", &error);
        return Err(RestoreError::Requests(vec![failure]));
    }
    Ok(served)
}

/// The namespaces in which a pass restores.
#[derive(Clone, Copy)]
enum PassNamespaces<'a> {
    Only(&'a BTreeSet<Arc<str>>),
    AllExcept(&'a BTreeSet<Arc<str>>),
}

impl PassNamespaces<'_> {
    fn contains(self, namespace: &str) -> bool {
        match self {
            Self::Only(names) => names.contains(namespace),
            Self::AllExcept(names) => !names.contains(namespace),
        }
    }
}

struct RestorePass<'a> {
    client: Client,
    gateway: &'a str,
    custom_kinds: &'a [CustomKind],
    namespaces: PassNamespaces<'a>,
    writes: Vec<SleepWrite>,
    has_pending_stop: bool,
    failures: Vec<String>,
}

impl<'a> RestorePass<'a> {
    fn new(client: &Client, config: &'a Config, namespaces: PassNamespaces<'a>) -> Self {
        Self {
            client: client.clone(),
            gateway: &config.namespace,
            custom_kinds: &config.workload_kinds,
            namespaces,
            writes: Vec::new(),
            has_pending_stop: false,
            failures: Vec::new(),
        }
    }

    async fn plan(&mut self, scopes: &[WatchScope]) {
        let kinds = kinds::all(self.custom_kinds);
        for scope in scopes {
            for kind in &kinds {
                self.plan_workloads(scope, *kind).await;
            }
            self.plan_cron_jobs(scope).await;
        }
    }

    fn has_converged(&self) -> bool {
        self.writes.is_empty() && self.failures.is_empty() && !self.has_pending_stop
    }

    async fn plan_workloads(&mut self, scope: &WatchScope, kind: WorkloadKind) {
        let api = watches::workload_api(&self.client, scope, kind);
        let listed = visit_all(&api, |object| self.plan_workload(kind, object)).await;

        // The definition of a custom kind may not be installed.
        if let Err(error) = listed
            && error.code() != Some(NOT_FOUND)
        {
            let action = format!("list each {} in {scope}", kind.as_str());
            self.failures.push(describe_failure(&action, &error));
        }
    }

    fn plan_workload(&mut self, kind: WorkloadKind, object: DynamicObject) {
        let namespace = object.namespace().unwrap_or_default();
        if !self.namespaces.contains(namespace.as_str()) {
            return;
        }

        let name = object.name_any();
        let record = WorkloadRecord::of(object.annotations());
        let is_asleep = object.metadata.deletion_timestamp.is_none()
            && record
                .is_some_and(|record| record.gateway == self.gateway && record.sleep.is_some());
        let Some(workload) = Workload::of_object(kind, object) else {
            if is_asleep {
                let kind = kind.as_str();
                self.failures.push(format!(
                    "cannot read the sleeping {kind} {namespace}/{name}; scale it up by hand"
                ));
            }
            return;
        };
        let Some(action) = record_rules::decide_restore(&workload, self.gateway) else {
            return;
        };

        if record_rules::is_stop_pending(&workload, clock::utc().timestamp()) {
            self.has_pending_stop = true;
        } else {
            self.writes.push(SleepWrite::to_workload(&workload, action));
        }
    }

    async fn plan_cron_jobs(&mut self, scope: &WatchScope) {
        let api = watches::api(&self.client, scope);
        let listed = visit_all(&api, |cron_job| {
            if let Some(facts) = CronJobFacts::of(&cron_job, self.gateway)
                && self.namespaces.contains(&facts.object.id.namespace)
                && let Some(action) = facts.decide(CronJobGroup::None)
            {
                self.writes.push(SleepWrite::to_cron_job(&facts, action));
            }
        })
        .await;

        // Gateways without this optional permission have suspended nothing.
        if let Err(error) = listed
            && error.code() != Some(FORBIDDEN)
        {
            let action = format!("list each CronJob in {scope}");
            self.failures.push(describe_failure(&action, &error));
        }
    }

    async fn send_writes(&mut self, report: fn(&str)) {
        let requests = self.writes.drain(..).map(|write| {
            let action = write.describe();
            let response = with_timeout(write.send(self.client.clone(), self.gateway.to_owned()));
            async move { (action, response.await) }
        });

        let mut responses = stream::iter(requests).buffer_unordered(WRITES_MAX);
        while let Some((action, response)) = responses.next().await {
            match response {
                Ok(()) => report(&action),
                // The next pass decides from the newer state.
                Err(error) if writes::is_superseded(&error) => {}
                Err(error) => self.failures.push(describe_failure(&action, &error)),
            }
        }
    }
}

/// Lists objects page by page.
async fn visit_all<K: Watchable>(
    api: &Api<K>,
    mut visit: impl FnMut(K),
) -> Result<(), RequestError> {
    let mut params = ListParams::default().limit(PAGE_SIZE);
    loop {
        let page = with_timeout(api.list(&params)).await?;
        for object in page.items {
            visit(object);
        }

        match page.metadata.continue_ {
            Some(token) if !token.is_empty() => params.continue_token = Some(token),
            _ => return Ok(()),
        }
    }
}

fn describe_failure(action: &str, error: &RequestError) -> String {
    format!("failed to {action}: {}", error.message())
}
