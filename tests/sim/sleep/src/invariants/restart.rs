//! A restart of the gateways changes no decision. It wakes nothing that sleeps and stops nothing
//! that is kept up, so it forgets no failure or hold. It may only delay an idle stop.

use std::collections::BTreeMap;

use super::{Checked, violated};
use crate::application::{Component, name_of};
use crate::cluster::SimulatedCluster;
use crate::cluster::kubelet::is_terminating;
use crate::owner::ApplicationOwner;

/// The visible result of the gateways' decisions.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GroupShape {
    replicas: BTreeMap<Component, u64>,
    pods: Vec<String>,
}

impl GroupShape {
    pub(crate) fn of(owner: &ApplicationOwner, cluster: &SimulatedCluster) -> Self {
        let components = owner.declared.keys();
        let mut pods = cluster.api.all("pods");
        pods.retain(|pod| !is_terminating(pod));

        Self {
            replicas: components
                .map(|&component| (component, cluster.replicas(component)))
                .collect(),
            pods: pods.iter().map(|pod| name_of(pod).to_owned()).collect(),
        }
    }

    pub(crate) fn check_unchanged(
        &self,
        owner: &ApplicationOwner,
        cluster: &SimulatedCluster,
    ) -> Checked {
        let present = Self::of(owner, cluster);
        if present == *self {
            return Ok(());
        }
        violated(
            "restart",
            format!("a restart has turned {self:?} into {present:?}"),
        )
    }
}
