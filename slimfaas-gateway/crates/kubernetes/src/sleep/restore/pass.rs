//! One pass of a restore: reads the records of a namespace, and takes the next step for each.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream;
use futures::stream::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use slimfaas_kube_objects::client::{NOT_FOUND, RequestError, with_timeout};
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_kube_objects::decode::Decode;
use slimfaas_kube_objects::kinds::SleepKind;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::claims::ClaimFacts;
use slimfaas_kube_objects::workload::record::{NamespaceRecords, ObjectRecord, RECORDS};
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock;

use super::schedule::{NamespaceRank, PassOutcome};
use crate::index::claims::ClaimIndex;
use crate::record_rules::{Echo, SleepObject};
use crate::record_store::RecordStore;
use crate::sleep::batch::{CronJobFacts, CronJobGroup};
use crate::sleep::client::{OrphanedRecords, SleepClient};
use crate::sleep::overlap::Overlap;
use crate::sleep::reconciler::stop_tracker;
use crate::sleep::restore_limit;
use crate::sleep::writes::SleepWrite;

/// Maximum number of concurrent writes, so that those of all running passes fit the client's limit
/// on requests in flight.
const WRITES_MAX: usize = 3;
/// Maximum number of problems that are reported for a namespace.
const PROBLEMS_MAX: usize = 10;

/// An object lacks a field that its kind needs.
struct UnreadableObject;

pub(super) struct RestorePass<'a> {
    client: Client,
    gateway: &'a str,
    kinds: &'a [SleepKind],
    rank: NamespaceRank,
    writes: Vec<SleepWrite>,
    claims: ClaimIndex,
    /// The steps after which another pass is needed.
    unfinished: Vec<String>,
    /// The steps that will fail again, until a person changes something.
    failures: Vec<String>,
}

impl<'a> RestorePass<'a> {
    pub(super) fn new(
        client: &Client,
        gateway: &'a str,
        kinds: &'a [SleepKind],
        rank: NamespaceRank,
    ) -> Self {
        Self {
            client: client.clone(),
            gateway,
            kinds,
            rank,
            writes: Vec::new(),
            claims: ClaimIndex::default(),
            unfinished: Vec::new(),
            failures: Vec::new(),
        }
    }

    pub(super) async fn run(mut self, namespace: Arc<str>, report: fn(&str)) -> PassOutcome {
        self.take_steps(&namespace, report).await;

        let problems = self.failures.iter().chain(&self.unfinished);
        let problems: Vec<_> = problems.take(PROBLEMS_MAX).cloned().collect();
        if problems.is_empty() {
            PassOutcome::Restored
        } else if self.unfinished.is_empty() {
            PassOutcome::Failed(problems)
        } else {
            PassOutcome::Unfinished(problems)
        }
    }

    async fn take_steps(&mut self, namespace: &Arc<str>, report: fn(&str)) {
        let api = Api::<ConfigMap>::namespaced(self.client.clone(), namespace);
        let object = match with_timeout(api.get_opt(RECORDS)).await {
            Ok(object) => object,
            Err(error) => return self.note_failure(&format!("read {RECORDS}"), &error),
        };
        let Some(records) = object.and_then(NamespaceRecords::of) else {
            return;
        };

        // Any write deletes a ConfigMap without a valid record. Nothing depends on its success.
        if records.by_key.is_empty() {
            let store = RecordStore::default();
            let _ = store.swap(self.client.clone(), namespace, Vec::new()).await;
        }

        self.list_claims(namespace).await;
        for &kind in self.kinds {
            self.plan_kind(&records, kind).await;
        }
        self.send_writes(report).await;
    }

    fn note_failure(&mut self, action: &str, error: &RequestError) {
        if error.is_denied() {
            self.failures.push(describe_failure(action, error));
        } else {
            self.unfinished.push(describe_failure(action, error));
        }
    }

    async fn list_claims(&mut self, namespace: &str) {
        let api = Api::namespaced(self.client.clone(), namespace);

        // After a failure, more workloads wait for their old pods, which only costs time.
        let _ = api
            .collection()
            .visit(ListParams::default(), |object| {
                if let Some(claim) = ClaimFacts::of(&object) {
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
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), namespace, &kind.api_resource());
        let list = api.collection().visit(ListParams::default(), |object| {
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
        });

        match list.await.map_err(RequestError::Failed) {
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
                self.note_failure(&action, &error);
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
            None => self
                .unfinished
                .push(format!("the stop of {id} may not be over")),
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
        match SleepWrite::of(object, action, overlap) {
            SleepWrite::Start(..) if self.awaits_operator(workload, now) => None,
            write => Some(write),
        }
    }

    /// An unserved namespace gets only a few passes, so a wait would leave its resource stopped.
    fn awaits_operator(&self, workload: &Workload, now: i64) -> bool {
        self.rank != NamespaceRank::Unserved && stop_tracker::is_recent_stop(workload, now)
    }

    async fn send_writes(&mut self, report: fn(&str)) {
        // The pass may time out, and a record that stays does no harm.
        self.writes.sort_by_key(SleepWrite::removes_records);

        let client = SleepClient::new(&self.client, &Arc::default());
        let gateway = self.gateway;
        let requests = std::mem::take(&mut self.writes).into_iter().map(|write| {
            let request = write.clone().send(client.clone(), gateway.to_owned());
            async move { (write, with_timeout(request).await) }
        });

        let mut responses = stream::iter(requests).buffer_unordered(WRITES_MAX);
        while let Some((write, response)) = responses.next().await {
            let action = write.describe();
            match response {
                Ok(()) => {
                    report(&action);
                    self.unfinished.push(format!("still had to {action}"));
                }
                // Its object is restored or gone, and a tenant can make the ConfigMap immutable.
                Err(error) if error.is_denied() && write.removes_records() => {
                    let failure = describe_failure(&action, &error);
                    report(&format!("ignored, since nothing is asleep: {failure}"));
                }
                Err(error) if error.is_superseded() => self.unfinished.push(format!(
                    "cannot {action} while it changes, or its old pods terminate"
                )),
                Err(error) => {
                    // After a start up to the limit, the next pass finds nothing to report.
                    if restore_limit::named_in(&error).is_some() {
                        report(&describe_failure(&action, &error));
                    }
                    self.note_failure(&action, &error);
                }
            }
        }
    }
}

pub(super) fn describe_failure(action: &str, error: &RequestError) -> String {
    format!("failed to {action}: {}", error.message())
}
