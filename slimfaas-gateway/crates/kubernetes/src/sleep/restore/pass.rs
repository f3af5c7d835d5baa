//! One pass of a restore: reads the records and their objects, and takes the next step for each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::stream;
use futures::stream::StreamExt;
use kube::api::{DynamicObject, ListParams};
use kube::{Client, ResourceExt};
use serde_json::json;
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::client::{NOT_FOUND, RequestError, with_timeout};
use slimfaas_kube_objects::decode::Decode;
use slimfaas_kube_objects::kinds::SleepKind;
use slimfaas_kube_objects::namespaces::WatchScope;
use slimfaas_kube_objects::watches;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::claims::SharedClaim;
use slimfaas_kube_objects::workload::record::{NamespaceRecords, ObjectRecord, RECORDS};
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock;

use crate::index::claims::SharedClaims;
use crate::record_rules::{Echo, SleepObject};
use crate::sleep::batch::{CronJobFacts, CronJobGroup};
use crate::sleep::client::{OrphanedRecords, SleepClient, visit_all};
use crate::sleep::overlap::Overlap;
use crate::sleep::writes::{self, SleepWrite};

/// Maximum number of concurrent writes.
const WRITES_MAX: usize = 16;

/// An object lacks a field that its kind needs.
struct UnreadableObject;

pub(super) struct RestorePass<'a> {
    client: Client,
    gateway: &'a str,
    kinds: &'a [SleepKind],
    writes: Vec<SleepWrite>,
    claims: SharedClaims,
    pending_stops: Vec<FunctionId>,
    pub(super) failures: Vec<String>,
    /// The removals of records that were denied. Their objects are restored or gone, and any tenant
    /// can make its ConfigMap immutable, so these fail nothing.
    pub(super) denied_removals: Vec<String>,
}

impl<'a> RestorePass<'a> {
    pub(super) fn new(client: &Client, gateway: &'a str, kinds: &'a [SleepKind]) -> Self {
        Self {
            client: client.clone(),
            gateway,
            kinds,
            writes: Vec::new(),
            claims: SharedClaims::default(),
            pending_stops: Vec::new(),
            failures: Vec::new(),
            denied_removals: Vec::new(),
        }
    }

    /// Plans for the namespaces with these `names`, which needs no ClusterRole.
    pub(super) async fn plan_in(&mut self, names: &BTreeSet<Arc<str>>) {
        for name in names {
            let scope = WatchScope::Namespace(Arc::clone(name));
            for records in self.list_records(&scope).await {
                self.plan_namespace(&records).await;
            }
        }
    }

    /// Plans for all namespaces except those with these `names`.
    pub(super) async fn plan_outside(&mut self, names: &BTreeSet<Arc<str>>) {
        for records in self.list_records(&WatchScope::Cluster).await {
            if !names.contains(&records.namespace) {
                self.plan_namespace(&records).await;
            }
        }
    }

    async fn plan_namespace(&mut self, records: &NamespaceRecords) {
        self.list_claims(&records.namespace).await;
        for &kind in self.kinds {
            self.plan_kind(records, kind).await;
        }
    }

    /// Describes what is left to do, in the imperative.
    pub(super) fn describe_steps(&self) -> Vec<String> {
        let writes = self.writes.iter().map(SleepWrite::describe);
        let waits = self
            .pending_stops
            .iter()
            .map(|id| format!("await the stop of {id}"));
        writes.chain(waits).collect()
    }

    async fn list_records(&mut self, scope: &WatchScope) -> Vec<NamespaceRecords> {
        let api = watches::api(&self.client, scope);
        let params = ListParams::default().fields(&format!("metadata.name={RECORDS}"));

        let mut all = Vec::new();
        let listed = visit_all(&api, params, |object| {
            all.extend(NamespaceRecords::of(object))
        })
        .await;
        if let Err(error) = listed {
            let action = format!("read the ConfigMap {RECORDS} in {scope}");
            self.failures
                .push(describe_failure(&action, &RequestError::Failed(error)));
        }
        all
    }

    async fn list_claims(&mut self, namespace: &str) {
        let api = Api::namespaced(self.client.clone(), namespace);

        // After a failure, more workloads wait for their old pods, which only costs time.
        let _ = visit_all(&api, ListParams::default(), |object| {
            if let Some(claim) = SharedClaim::of(&object) {
                self.claims.insert(claim);
            }
        })
        .await;
    }

    async fn plan_kind(&mut self, records: &NamespaceRecords, kind: SleepKind) {
        let mut unmatched: BTreeMap<_, _> = records
            .of_installation(self.gateway, &[kind])
            .map(|(_, id, record)| (id, record.clone()))
            .collect();
        if unmatched.is_empty() {
            return;
        }

        let namespace = &records.namespace;
        let api = Api::namespaced_with(self.client.clone(), namespace, &kind.api_resource());
        let listed = visit_all(&api, ListParams::default(), |object| {
            let id = FunctionId::new(namespace, &object.name_any());
            if object.metadata.deletion_timestamp.is_some() {
                return;
            }
            let Some(record) = unmatched.remove(&id) else {
                return;
            };

            if let Err(UnreadableObject) = self.plan_object(kind, object, record) {
                let kind = kind.as_str();
                self.failures.push(format!(
                    "cannot read the {kind} {id}; restore it by hand, and remove it from {RECORDS}"
                ));
            }
        })
        .await;

        match listed.map_err(RequestError::Failed) {
            Ok(()) if unmatched.is_empty() => {}
            Ok(()) => {
                let mut orphans = OrphanedRecords::new(namespace);
                for (id, record) in unmatched {
                    orphans.add(kind, id, record);
                }
                self.writes.push(SleepWrite::Prune(orphans));
            }
            // A custom kind is gone, or only this version of it. So its records stay.
            Err(error) if error.code() == Some(NOT_FOUND) => {}
            Err(error) => {
                let action = format!("list each {} in {namespace}", kind.as_str());
                self.failures.push(describe_failure(&action, &error));
            }
        }
    }

    fn plan_object(
        &mut self,
        kind: SleepKind,
        object: DynamicObject,
        record: ObjectRecord,
    ) -> Result<(), UnreadableObject> {
        let now = clock::utc().timestamp();
        let id = FunctionId::new(&object.namespace().unwrap_or_default(), &object.name_any());
        let write = match kind {
            SleepKind::Workload(kind) => {
                let mut workload = Workload::of_object(kind, object).ok_or(UnreadableObject)?;
                workload.record = Some(record);
                self.plan_workload(&workload, now)
            }
            SleepKind::CronJob => {
                let cron_job = Decode::from_value(&json!(object)).ok();
                let facts = cron_job.as_ref().and_then(CronJobFacts::of);
                let mut facts = facts.ok_or(UnreadableObject)?;
                facts.state.record = Some(record);
                let action = facts.decide(CronJobGroup::None, self.gateway, Echo::RuledOut, now);
                action.map(|action| SleepWrite::of_cron_job(facts.state, action))
            }
        };

        match write {
            Some(write) => self.writes.push(write),
            None => self.pending_stops.push(id),
        }
        Ok(())
    }

    fn plan_workload(&self, workload: &Workload, now: i64) -> Option<SleepWrite> {
        if let Some(write) = SleepWrite::disowning(workload) {
            return Some(write);
        }

        let object = SleepObject::of_workload(workload);
        if object.is_stop_pending(now) {
            return None;
        }

        let overlap = Overlap::of(workload, &self.claims);
        let action = object.decide_restore(self.gateway, Echo::RuledOut)?;
        Some(SleepWrite::of(object, action, overlap))
    }

    pub(super) async fn send_writes(&mut self, report: fn(&str)) {
        let client = SleepClient::new(&self.client, &Arc::default());
        let requests = self.writes.drain(..).map(|write| {
            let request = write.clone().send(client.clone(), self.gateway.to_owned());
            async move { (write, with_timeout(request).await) }
        });

        let mut responses = stream::iter(requests).buffer_unordered(WRITES_MAX);
        while let Some((write, response)) = responses.next().await {
            let action = write.describe();
            match response {
                Ok(()) => report(&action),
                // The next pass decides from the newer state.
                Err(error) if writes::is_superseded(&error) => {}
                Err(error) if error.is_denied() && write.removes_records() => {
                    self.denied_removals.push(describe_failure(&action, &error));
                }
                Err(error) => self.failures.push(describe_failure(&action, &error)),
            }
        }
    }
}

pub(super) fn describe_failure(action: &str, error: &RequestError) -> String {
    format!("failed to {action}: {}", error.message())
}
