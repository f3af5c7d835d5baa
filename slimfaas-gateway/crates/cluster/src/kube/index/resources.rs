//! Sums the requests of a function's pods, and explains why they cannot be released.

use slimfaas_config::annotations::RELEASE_REQUESTS;
use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::FunctionResources;

use super::{Index, Tracked};
use crate::kube::Uid;
use crate::kube::pod::PodFacts;
use crate::kube::requests::PodRequests;

/// The stage in the replacement of a thawed pod that does not get its requests back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::kube) enum Replacement {
    /// The pod serves until another one is ready.
    Starved,
    /// The pod gets no new requests, and is evicted once its connections have ended.
    Draining,
}

impl Index {
    /// Returns the state of a function's requests.
    pub(in crate::kube) fn resources(&self, id: &FunctionId) -> FunctionResources {
        let Some(workload) = self.function_workload(id) else { return FunctionResources::default() };
        FunctionResources {
            per_replica: workload.function.as_ref().map(|function| function.requests).unwrap_or_default(),
            released: self.resizable(id).map(|(_, requests)| requests.released()).sum(),
            has_starved_pod: self.pods_of(workload).any(|pod| pod.replacement.is_some() && pod.facts.can_serve()),
        }
    }

    /// Returns the function's serving pods that may release their requests, or have.
    pub(in crate::kube) fn resizable(&self, id: &FunctionId) -> impl Iterator<Item = (&PodFacts, &PodRequests)> {
        let pods = self.function_workload(id).into_iter().flat_map(|workload| self.pods_of(workload));
        pods.filter(|pod| pod.facts.can_serve()).filter_map(|pod| Some((&pod.facts, pod.facts.requests.as_deref()?)))
    }

    /// Returns the percentage of their requests that the function's frozen pods release.
    pub(in crate::kube) fn release_percent(&self, id: &FunctionId) -> u8 {
        let releases = |tracked: &Tracked| tracked.asks_to_release() && self.release_obstacle(tracked).is_none();
        if self.chosen(id).is_some_and(releases) { self.release_percent } else { 0 }
    }

    /// Sets the stage of a pod's replacement, and returns whether it has changed.
    pub(in crate::kube) fn set_replacement(&mut self, pod: &Uid, stage: Option<Replacement>) -> bool {
        self.pods.get_mut(pod).is_some_and(|pod| std::mem::replace(&mut pod.replacement, stage) != stage)
    }

    pub(super) fn release_problem(&self, tracked: &Tracked) -> Option<Problem> {
        let of_pods = || self.resizable(&tracked.workload.id).find_map(|(_, requests)| requests.obstacle);
        let obstacle = tracked.asks_to_release().then(|| self.release_obstacle(tracked).or_else(of_pods))??;
        Some(Problem::new(RELEASE_REQUESTS, format!("requests are not released: {obstacle}")))
    }

    fn release_obstacle(&self, Tracked { workload, .. }: &Tracked) -> Option<&'static str> {
        if self.release_percent == 0 {
            Some("the gateway may not resize pods; set the chart's value releaseRequests.enabled")
        } else if !workload.can_surge {
            Some("replacing a pod needs a second one; use a Deployment with the strategy RollingUpdate and a maxSurge")
        } else if self.autoscalers.of(&workload.as_owner()).is_some() {
            Some("an autoscaler sets the replicas, and would misread the utilization of a thawed pod")
        } else {
            None
        }
    }
}

impl Tracked {
    fn asks_to_release(&self) -> bool {
        self.parsed.as_ref().is_some_and(|parsed| parsed.spec.releases_requests)
    }
}

impl Replacement {
    /// Describes the pod's state for the status.
    pub(super) fn describe(self, pod: &PodFacts) -> String {
        let cause = pod.requests.as_ref().and_then(|requests| requests.pending.as_deref());
        let cause = cause.unwrap_or("the API server has not accepted the resize");
        match self {
            Self::Starved => format!("runs with reduced requests until it is replaced: {cause}"),
            Self::Draining => {
                "replaced, since it did not get its requests back; waits for its connections to end".into()
            }
        }
    }
}
