//! Sums the CPU and memory requests of a function's pods, and holds the resizer's view of them.

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::pod_spec::resource_requests::PodRequests;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::ReleaseConflict;
use slimfaas_model::resources::FunctionResources;

use super::Index;
use super::tracked::ResizeState;

impl Index {
    /// Returns the state of a function's requests.
    pub(crate) fn resources(&self, id: &FunctionId) -> FunctionResources {
        let Some(workload) = self.function_workload(id) else {
            return FunctionResources::default();
        };

        let per_replica = workload.function.as_ref().map(|parts| parts.requests);
        let released = self.resizable(id).map(|(_, requests)| requests.released());
        let mut serving = self.pods_of(workload).filter(|pod| pod.facts.can_serve());

        FunctionResources {
            per_replica: per_replica.unwrap_or_default(),
            released: released.sum(),
            has_starved_pod: serving.any(|pod| pod.resize.replacement.is_some()),
        }
    }

    /// Returns the function's serving pods that may release their requests, or have.
    pub(crate) fn resizable(
        &self,
        id: &FunctionId,
    ) -> impl Iterator<Item = (&PodFacts, &PodRequests)> {
        self.pods_of_function(id)
            .filter(|pod| pod.facts.can_serve())
            .filter_map(|pod| Some((&pod.facts, pod.facts.requests.as_deref()?)))
    }

    /// Records the resizer's view of a pod, and returns whether it has changed.
    pub(crate) fn set_resize_state(&mut self, pod: &Uid, state: ResizeState) -> bool {
        match self.pods.get_mut(pod) {
            Some(pod) if pod.resize != state => {
                pod.resize = state;
                true
            }
            _ => false,
        }
    }

    /// Returns why one of a function's running pods keeps its requests.
    pub(super) fn pod_release_conflict(&self, id: &FunctionId) -> Option<ReleaseConflict> {
        let conflict = self
            .resizable(id)
            .find_map(|(_, requests)| requests.conflict.clone());
        let rejection = self
            .pods_of_function(id)
            .find_map(|pod| pod.resize.rejection.clone());
        conflict.or(rejection.map(ReleaseConflict::Rejected))
    }
}
