//! Finds the service meshes that the pods of gateways and functions are in.

use slimfaas_kube_objects::object::{PodOwner, Uid};
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::Mesh;

use super::Index;
use super::callers::ThisGateway;

impl Index {
    /// Returns the mesh whose sidecar runs in the pod of this gateway itself. Scans all pods.
    pub(crate) fn own_sidecar(&self, gateway: ThisGateway<'_>) -> Option<Mesh> {
        let pods = self.pods.values().map(|pod| &pod.facts);
        pods.filter(|pod| gateway.is_own_pod(pod))
            .filter_map(|pod| pod.mesh)
            .find(|mesh| mesh.is_sidecar())
    }

    /// Looks for a gateway in a mesh after pods have changed. Returns the workloads whose plans may
    /// change.
    pub(crate) fn update_gateway_mesh(&mut self) -> Vec<FunctionId> {
        let gateways = self.gateway_workload.as_ref();
        let mesh = gateways.and_then(|owner| self.current_mesh(owner));
        if mesh == self.gateway_mesh {
            return Vec::new();
        }

        self.gateway_mesh = mesh;
        self.ids()
    }

    /// Updates the mesh of a workload after a change of one of its pods, which is in `pod_mesh`.
    pub(super) fn update_workload_mesh(&mut self, owner: &PodOwner, pod_mesh: Option<Mesh>) {
        let Some(tracked) = self.workload_of(owner) else {
            return;
        };
        let uid = Uid::clone(&tracked.workload.uid);
        if pod_mesh.is_none() && !self.meshes.contains_key(&uid) {
            return;
        }

        if let Some(mesh) = self.current_mesh(owner) {
            self.meshes.insert(uid, mesh);
        } else if self.owned_by(owner).any(PodFacts::can_serve) {
            // Only a pod with an address shows that the workload has left: Istio's ambient mode
            // marks a pod while its network is set up.
            self.meshes.remove(&uid);
        }
    }

    fn current_mesh(&self, owner: &PodOwner) -> Option<Mesh> {
        self.owned_by(owner)
            .filter(|pod| pod.stage != Stage::Ended)
            .find_map(|pod| pod.mesh)
    }
}
