//! Decides whether a workload's new pods may run while its old ones terminate.

use std::collections::BTreeMap;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::claims::{ClaimAccess, ClaimFacts};
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::ClaimRisk;
use slimfaas_model::spec::FunctionSpec;

use crate::record_rules;

/// The claims that have a [`ClaimAccess`]. Any other one counts as `ReadWriteOnce`.
#[derive(Default)]
pub(crate) struct ClaimIndex(BTreeMap<FunctionId, ClaimFacts>);

impl ClaimIndex {
    pub(crate) fn insert(&mut self, claim: ClaimFacts) {
        self.0.insert(claim.id.clone(), claim);
    }

    /// Removes a claim, and returns its namespace and name.
    pub(super) fn remove(&mut self, uid: &Uid) -> Option<FunctionId> {
        let (id, _) = self.0.extract_if(.., |_, known| known.uid == *uid).next()?;
        Some(id)
    }

    /// Returns whether the gateway must keep a start from overlapping a stop. A pod with a stable
    /// name waits for its predecessor anyway.
    pub(crate) fn excludes_overlap(&self, workload: &Workload) -> bool {
        let mut modes = self.access_modes(workload);
        let has_exclusive_claim = modes.any(|mode| mode != Some(ClaimAccess::ReadWriteMany));
        !workload.lifecycle.has_stable_pods && (workload.recreates || has_exclusive_claim)
    }

    /// Returns the risk for a workload that runs `pods` while it is awake and without load.
    pub(super) fn risk(&self, workload: &Workload, spec: &FunctionSpec, pods: u32) -> ClaimRisk {
        // A risk would start a sleeping member, although its claim may merely be unlisted.
        if workload.replicas_requested == 0 && record_rules::current_sleep(workload, spec).is_some()
        {
            return ClaimRisk::None;
        }

        let modes: Vec<_> = self.access_modes(workload).collect();
        let has_read_write_once = modes.contains(&None);
        let is_prevented = workload.lifecycle.has_stable_pods
            || workload.lifecycle.stops_by_operator
            || modes.contains(&Some(ClaimAccess::ReadWriteOncePod));

        let scale = spec.scale.as_ref();
        let shares_claim = pods > 1 || scale.is_some_and(|scale| scale.replicas_max != Some(1));

        if !has_read_write_once || is_prevented || shares_claim {
            ClaimRisk::None
        } else {
            ClaimRisk::Possible
        }
    }

    fn access_modes(&self, workload: &Workload) -> impl Iterator<Item = Option<ClaimAccess>> {
        workload.writable_claims.iter().map(|name| {
            let claim = self.0.get(&FunctionId::new(&workload.id.namespace, name))?;
            Some(claim.access)
        })
    }
}
