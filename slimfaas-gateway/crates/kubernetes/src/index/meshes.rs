//! Remembers the service meshes that the pods of gateways and workloads are in.

use std::collections::BTreeMap;

use slimfaas_kube_objects::object::{PodOwner, Uid};
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_model::plan::Mesh;

use super::pods::PodIndex;
use super::workloads::WorkloadIndex;

#[derive(Default)]
pub(super) struct Meshes {
    /// The mesh that some pods of the gateways are in.
    gateways: Option<Mesh>,
    /// An entry is kept while its workload has no pods.
    by_workload: BTreeMap<Uid, Mesh>,
}

impl Meshes {
    /// Looks for a gateway in a mesh after pods have changed. Returns whether the mesh has changed.
    pub(super) fn update_gateways(&mut self, pods: &PodIndex, owner: Option<&PodOwner>) -> bool {
        let former = self.gateways;
        self.gateways = owner.and_then(|owner| current_mesh(pods, owner));
        self.gateways != former
    }

    /// Updates the mesh of a workload after a change of one of its pods, which is in `pod_mesh`.
    pub(super) fn update_workload(
        &mut self,
        workloads: &WorkloadIndex,
        pods: &PodIndex,
        owner: &PodOwner,
        pod_mesh: Option<Mesh>,
    ) {
        let Some(tracked) = workloads.of_owner(owner) else {
            return;
        };
        let uid = Uid::clone(&tracked.workload.uid);
        if pod_mesh.is_none() && !self.by_workload.contains_key(&uid) {
            return;
        }

        if let Some(mesh) = current_mesh(pods, owner) {
            self.by_workload.insert(uid, mesh);
        } else if pods.owned_by(owner).any(PodFacts::can_serve) {
            // Only a pod with an address shows that the workload has left: Istio's ambient mode
            // marks a pod while its network is set up.
            self.by_workload.remove(&uid);
        }
    }

    pub(super) fn remove_workload(&mut self, uid: &Uid) {
        self.by_workload.remove(uid);
    }

    pub(super) fn of_gateways(&self) -> Option<Mesh> {
        self.gateways
    }

    pub(super) fn of_workload(&self, uid: &Uid) -> Option<Mesh> {
        self.by_workload.get(uid).copied()
    }
}

fn current_mesh(pods: &PodIndex, owner: &PodOwner) -> Option<Mesh> {
    pods.owned_by(owner)
        .filter(|pod| pod.stage != Stage::Ended)
        .find_map(|pod| pod.mesh)
}
