//! Sums the requests of a function's pods, and explains why they cannot be released.

use slimfaas_config::annotations::RELEASE_REQUESTS;
use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::FunctionResources;

use super::{Index, Tracked};
use crate::Uid;
use crate::pod::PodFacts;
use crate::requests::PodRequests;

/// The stage in the replacement of a thawed pod that does not get its requests back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replacement {
    /// The pod serves until another one is ready.
    Starved,
    /// The pod gets no new requests, and is evicted once its connections have ended.
    Draining,
}

/// The part of a pod's state that the resizer determines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResizeState {
    pub(crate) replacement: Option<Replacement>,
    /// The API server's reason for rejecting the last release; only the leader knows it.
    pub(crate) rejection: Option<String>,
}

impl Index {
    /// Returns the state of a function's requests.
    pub(crate) fn resources(&self, id: &FunctionId) -> FunctionResources {
        let Some(workload) = self.function_workload(id) else {
            return FunctionResources::default();
        };
        FunctionResources {
            per_replica: workload
                .function
                .as_ref()
                .map(|function| function.requests)
                .unwrap_or_default(),
            released: self
                .resizable(id)
                .map(|(_, requests)| requests.released())
                .sum(),
            has_starved_pod: self
                .pods_of(workload)
                .any(|pod| pod.resize.replacement.is_some() && pod.facts.can_serve()),
        }
    }

    /// Returns the function's serving pods that may release their requests, or have.
    pub(crate) fn resizable(
        &self,
        id: &FunctionId,
    ) -> impl Iterator<Item = (&PodFacts, &PodRequests)> {
        let pods = self
            .function_workload(id)
            .into_iter()
            .flat_map(|workload| self.pods_of(workload));
        pods.filter(|pod| pod.facts.can_serve())
            .filter_map(|pod| Some((&pod.facts, pod.facts.requests.as_deref()?)))
    }

    /// Returns the percentage of their requests that the function's frozen pods release.
    pub(crate) fn release_percent(&self, id: &FunctionId) -> u8 {
        let releases = |tracked: &Tracked| {
            tracked.asks_to_release() && self.release_obstacle(tracked).is_none()
        };
        if self.chosen(id).is_some_and(releases) {
            self.release_percent
        } else {
            0
        }
    }

    /// Records the resizer's view of a pod, and returns whether it has changed.
    pub(crate) fn set_resize_state(&mut self, pod: &Uid, state: &ResizeState) -> bool {
        self.pods
            .get_mut(pod)
            .is_some_and(|pod| std::mem::replace(&mut pod.resize, state.clone()) != *state)
    }

    pub(super) fn release_problem(&self, tracked: &Tracked) -> Option<Problem> {
        let of_pods = || {
            self.resizable(&tracked.workload.id)
                .find_map(|(_, requests)| requests.obstacle)
        };
        let rejected = || {
            self.pods_of(&tracked.workload)
                .find_map(|pod| pod.resize.rejection.as_deref())
        };
        let obstacle = tracked.asks_to_release().then(|| {
            self.release_obstacle(tracked)
                .or_else(of_pods)
                .or_else(rejected)
        })??;
        Some(Problem::new(
            RELEASE_REQUESTS,
            format!("requests are not released: {obstacle}"),
        ))
    }

    fn release_obstacle(&self, Tracked { workload, .. }: &Tracked) -> Option<&'static str> {
        if self.release_percent == 0 {
            Some("the gateway may not resize pods; set the chart's value releaseRequests.enabled")
        } else if !workload.can_surge {
            Some(
                "replacing a pod needs a second one; use a Deployment with the strategy RollingUpdate and a maxSurge",
            )
        } else if self.autoscalers.of(&workload.as_owner()).is_some() {
            Some(
                "an autoscaler sets the replicas, and would misread the utilization of a thawed pod",
            )
        } else {
            workload.function.as_ref()?.resize_obstacle
        }
    }
}

impl Tracked {
    fn asks_to_release(&self) -> bool {
        self.parsed
            .as_ref()
            .is_some_and(|parsed| parsed.spec.releases_requests)
    }
}

impl Replacement {
    /// Describes the pod's state for the status.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Starved => {
                "runs with reduced requests until it is replaced; its node or quota has no room for more"
            }
            Self::Draining => {
                "replaced, since it did not get its requests back; waits for its connections to end"
            }
        }
    }
}
