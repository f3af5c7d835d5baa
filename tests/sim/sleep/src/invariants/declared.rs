//! A wake, and the removal of the group or the gateway, reach exactly what the owner last declared.

use super::{Checked, violated};
use crate::application::{BROKER_SIZE, Component, tag_of};
use crate::callers::GroupCallers;
use crate::cluster::SimulatedCluster;
use crate::cluster::kubelet::is_ready;
use crate::oracle::SleepOracle;
use crate::owner::ApplicationOwner;

const NAME: &str = "declared";

pub(crate) fn check(
    owner: &ApplicationOwner,
    cluster: &SimulatedCluster,
    oracle: &SleepOracle,
) -> Checked {
    if let Some(name) = owner.unwritten() {
        return violated(
            NAME,
            format!("{:?} has not finished writing {name}", owner.tool),
        );
    }

    for (&component, state) in &owner.declared {
        let replicas = cluster.replicas(component);
        let declared = state.replicas();
        if replicas != declared && !oracle.excuses_replicas(component, replicas) {
            let tool = owner.tool;
            return violated(
                NAME,
                format!("{component:?} is at {replicas}, but {tool:?} declares {declared}"),
            );
        }

        let mut pods = cluster.pods(component);
        pods.retain(|pod| is_ready(pod));
        let expected_pods = match component {
            Component::Broker => replicas * BROKER_SIZE,
            _ => replicas,
        };
        let is_rolled_out =
            pods.len() as u64 == expected_pods && pods.iter().all(|pod| tag_of(pod) == state.tag);
        if component.has_pods() && !is_rolled_out {
            return violated(NAME, format!("{component:?} does not run {}", state.tag));
        }
    }
    Ok(())
}

/// Checks that the call that woke the group has reached it.
pub(crate) fn check_served(callers: &GroupCallers) -> Checked {
    if callers.is_served() {
        return Ok(());
    }
    violated(NAME, "the group runs, but its caller waits".to_owned())
}
