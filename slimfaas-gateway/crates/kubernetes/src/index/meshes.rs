//! Remembers the service meshes that the pods of gateways and workloads are in, or will join.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_kube_objects::mesh::MeshSettings;
use slimfaas_kube_objects::object::{PodOwner, Uid};
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::plan::Mesh;

use super::pods::PodIndex;
use super::workloads::WorkloadIndex;

#[derive(Default)]
pub(super) struct Meshes {
    /// The mesh that some pods of the gateways are in.
    gateways: Option<Mesh>,
    /// An entry is kept while its workload has no pods.
    by_workload: BTreeMap<Uid, Mesh>,
    /// The Namespaces that have any settings.
    by_namespace: BTreeMap<Arc<str>, MeshSettings>,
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

    /// Stores the settings of a Namespace, and returns whether they have changed.
    pub(super) fn set_namespace(&mut self, name: &str, settings: MeshSettings) -> bool {
        let former = if settings == MeshSettings::default() {
            self.by_namespace.remove(name)
        } else {
            self.by_namespace.insert(name.into(), settings)
        };
        former.unwrap_or_default() != settings
    }

    pub(super) fn remove_workload(&mut self, uid: &Uid) {
        self.by_workload.remove(uid);
    }

    pub(super) fn of_gateways(&self) -> Option<Mesh> {
        self.gateways
    }

    /// Returns the mesh of a workload's latest pods, or else the one that its next pods will join.
    pub(super) fn of_workload(&self, workload: &Workload) -> Option<Mesh> {
        if let Some(mesh) = self.by_workload.get(&workload.uid) {
            return Some(*mesh);
        }

        let namespace = self.by_namespace.get(&workload.id.namespace).copied();
        let template = workload.function.as_ref()?.mesh;
        template.mesh_in(namespace.unwrap_or_default())
    }
}

fn current_mesh(pods: &PodIndex, owner: &PodOwner) -> Option<Mesh> {
    pods.owned_by(owner)
        .filter(|pod| pod.stage != Stage::Ended)
        .find_map(|pod| pod.mesh)
}
