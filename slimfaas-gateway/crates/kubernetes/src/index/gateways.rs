//! Finds the pods of the workload that runs the gateways.

use std::net::SocketAddr;
use std::sync::Arc;

use slimfaas_kube_objects::object::{BARE_POD, PodOwner};
use slimfaas_kube_objects::pod::Stage;
use slimfaas_kube_objects::services::slice::{PodReference, SliceEndpoint};
use slimfaas_model::peer::{DesiredNodes, NOWHERE, Peer};

use super::Index;

/// The gateways to which Services can send connections.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadyGateways {
    /// Their addresses in order, each with its node.
    pub(crate) endpoints: Vec<SliceEndpoint>,
    /// The gateways' primary addresses are IPv6, whether they are ready or not.
    pub(crate) is_ipv6: bool,
    pub(crate) is_dual_stack: bool,
}

impl Index {
    /// Returns the controller of a pod, or `None` if the pod does not exist or has no controller.
    pub(crate) fn owner_of_pod(&self, namespace: &str, name: &str) -> Option<&PodOwner> {
        let mut pods = self.pods.values().map(|pod| &pod.facts);
        let pod = pods.find(|pod| &*pod.namespace == namespace && &*pod.name == name)?;
        Some(&pod.owner).filter(|owner| &*owner.kind != BARE_POD)
    }

    pub(crate) fn ready_gateways(&self, workload: &PodOwner) -> ReadyGateways {
        let ready = self.owned_by(workload).filter(|pod| pod.is_routable());
        let mut endpoints = Vec::new();
        for pod in ready {
            endpoints.extend(pod.addresses().map(|address| SliceEndpoint {
                address,
                node: pod.node.clone(),
                hostname: None,
                target: Some(PodReference {
                    namespace: Arc::clone(&pod.namespace),
                    name: Arc::clone(&pod.name),
                }),
            }));
        }
        endpoints.sort();

        let mut addresses = self.owned_by(workload).filter_map(|pod| pod.ip);
        let is_ipv6 = addresses.any(|ip| ip.is_ipv6());
        let is_dual_stack = self
            .owned_by(workload)
            .any(|pod| pod.secondary_ip.is_some());
        ReadyGateways {
            endpoints,
            is_ipv6,
            is_dual_stack,
        }
    }

    /// Returns the gateways other than `this_pod`, ordered by name. Terminating ones are included,
    /// since they still work on requests.
    pub(crate) fn peers(&self, workload: &PodOwner, this_pod: &str, peer_port: u16) -> Vec<Peer> {
        let mut peers = Vec::new();
        for pod in self.owned_by(workload) {
            if *pod.name == *this_pod || pod.stage == Stage::Ended {
                continue;
            }

            let address = match (pod.ip, &pod.stage) {
                (Some(ip), Stage::Running | Stage::Terminating) => SocketAddr::new(ip, peer_port),
                _ => NOWHERE,
            };
            peers.push(Peer {
                name: Arc::clone(&pod.name),
                address,
                ready: pod.is_routable(),
            });
        }

        peers.sort_by(|a, b| a.name.cmp(&b.name));
        peers
    }

    /// Returns the names of the pods that `owner` requests. They are unknown while it is scaled to
    /// zero or being deleted, since all pods may come back.
    pub(crate) fn desired_pods(&self, owner: &PodOwner) -> DesiredNodes {
        if owner.has_stable_pods() {
            let tracked = self.workload_of(owner).into_iter();
            return DesiredNodes::named(tracked.flat_map(|tracked| tracked.workload.pod_names()));
        }

        // Pods of other controllers never come back under their names.
        let staying = self
            .owned_by(owner)
            .filter(|pod| !matches!(pod.stage, Stage::Terminating | Stage::Ended));
        DesiredNodes::named(staying.map(|pod| Arc::clone(&pod.name)))
    }
}
