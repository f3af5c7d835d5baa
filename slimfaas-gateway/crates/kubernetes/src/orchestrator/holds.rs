//! Stores a hold in the record of each member, so that it outlasts the gateways and any one member,
//! and leaves with the group.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use slimfaas_kube_objects::api::Api;
use slimfaas_kube_objects::client::RequestError;
use slimfaas_kube_objects::workload::record::{NamespaceRecords, ObjectRecord, RECORDS};
use slimfaas_orchestrator::ScaleError;
use slimfaas_registry::view::Function;

use crate::record_store::RecordSwap;
use crate::sleep::writes::is_superseded;
use crate::state::KubeOrchestrator;

/// Attempts to write a hold while the leader creates or changes the same records.
const ATTEMPTS: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl KubeOrchestrator {
    pub(super) async fn record_hold(
        &self,
        members: &[Arc<Function>],
        until: Option<i64>,
    ) -> Result<(), ScaleError> {
        for _ in 0..ATTEMPTS {
            match self.request(self.swap_holds(members, until)).await {
                Ok(()) => return Ok(()),
                Err(error) if is_superseded(&error) => tokio::time::sleep(RETRY_DELAY).await,
                Err(error) => return Err(ScaleError::Refused(error.message())),
            }
        }

        Err(ScaleError::Refused(format!(
            "its record in the ConfigMap {RECORDS} is missing or keeps changing; try again"
        )))
    }

    fn record_key(&self, member: &Function) -> Option<String> {
        let index = self.index();
        let (kind, id) = index.workloads.function_workload(&member.id)?.recorded_as();
        Some(kind.record_key(&id.name))
    }

    async fn swap_holds(
        &self,
        members: &[Arc<Function>],
        until: Option<i64>,
    ) -> Result<(), RequestError> {
        let Some(first) = members.first() else {
            return Ok(());
        };
        let namespace = &first.id.namespace;
        let client = self.clients.background.clone();

        let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
        let records =
            NamespaceRecords::of(api.get(RECORDS).await?).ok_or(RequestError::Outdated)?;

        let mut swaps = Vec::new();
        for member in members {
            if let Some(key) = self.record_key(member)
                && let Some(record) = records.by_key.get(&key)
            {
                swaps.push(RecordSwap {
                    key,
                    expected: Some(record.clone()),
                    new: Some(ObjectRecord {
                        held_until: until,
                        ..record.clone()
                    }),
                });
            }
        }
        if swaps.is_empty() {
            return Err(RequestError::Outdated);
        }
        self.records.swap(client, namespace, swaps).await
    }
}
