//! Decides whether a workload's new pods may run while its old ones terminate.

use std::collections::BTreeMap;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::claims::SharedClaim;
use slimfaas_model::function::FunctionId;

/// The claims that are known to be `ReadWriteMany`. Any other one counts as exclusive.
#[derive(Default)]
pub(crate) struct SharedClaims(BTreeMap<FunctionId, Uid>);

impl SharedClaims {
    pub(crate) fn insert(&mut self, claim: SharedClaim) {
        self.0.insert(claim.id, claim.uid);
    }

    /// Removes a claim, and returns its namespace and name.
    pub(super) fn remove(&mut self, uid: &Uid) -> Option<FunctionId> {
        let (id, _) = self.0.extract_if(.., |_, known| known == uid).next()?;
        Some(id)
    }

    /// Returns whether the gateway must keep a start from overlapping a stop. A pod with a stable
    /// name waits for its predecessor anyway.
    pub(crate) fn excludes_overlap(&self, workload: &Workload) -> bool {
        let has_exclusive_claim = workload.writable_claims.iter().any(|name| {
            let claim = FunctionId::new(&workload.id.namespace, name);
            !self.0.contains_key(&claim)
        });
        !workload.lifecycle.has_stable_pods && (workload.recreates || has_exclusive_claim)
    }
}
